//! Finds this process's memory limit: the machine's physical memory, or its container's cgroup limit.

use std::path::Path;

use crate::os::MemoryLimit;
use crate::os::platform::linux::cgroups::{CgroupVersion, ReadFileFn, cgroup_dirs};

pub(crate) fn memory_limit() -> Option<MemoryLimit> {
    lowest(&|path| std::fs::read_to_string(path).ok())
}

fn lowest(read: ReadFileFn<'_>) -> Option<MemoryLimit> {
    let machine = read(Path::new("/proc/meminfo")).as_deref().and_then(mem_total);
    let group = cgroup_limit(read).filter(|group| machine.is_none_or(|machine| *group < machine));
    group.map(MemoryLimit::Group).or(machine.map(MemoryLimit::Machine))
}

fn mem_total(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    line.split_ascii_whitespace().next()?.parse::<u64>().ok()?.checked_mul(1024)
}

/// The lowest limit among this process's cgroups.
fn cgroup_limit(read: ReadFileFn<'_>) -> Option<u64> {
    let files = cgroup_dirs("memory", read).into_iter().flat_map(|(dir, version)| {
        let names: &[&str] = match version {
            CgroupVersion::V1 => &["memory.limit_in_bytes"],
            CgroupVersion::V2 => &["memory.max", "memory.high"],
        };
        names.iter().map(move |name| dir.join(name))
    });
    // `max` does not parse as a number, and means no limit.
    files.filter_map(|file| read(&file)?.trim().parse().ok()).min()
}

#[cfg(test)]
mod tests {
    use super::{MemoryLimit, lowest, memory_limit};

    const SECOND: &str = "30 23 0:26 / /sys/fs/cgroup rw,nosuid - cgroup2 cgroup2 rw,nsdelegate\n";
    const FIRST: &str = "36 32 0:33 / /sys/fs/cgroup/memory rw,relatime shared:9 - cgroup cgroup rw,memory\n\
                         37 32 0:34 / /sys/fs/cgroup/cpu rw,relatime - cgroup cgroup rw,cpu\n";
    const MACHINE: (&str, &str) = ("/proc/meminfo", "MemTotal:        1024 kB\nMemFree: 7 kB\n");

    fn check(files: &[(&str, &str)], wanted: Option<MemoryLimit>) {
        let read = |path: &std::path::Path| {
            let file = files.iter().find(|(name, _)| std::path::Path::new(name) == path);
            file.map(|(_, text)| (*text).to_owned())
        };
        assert_eq!(lowest(&read), wanted, "{files:?}");
    }

    #[test]
    fn lowest_ancestor_limit_applies() {
        let mounts = ("/proc/self/mountinfo", SECOND);
        let group = ("/proc/self/cgroup", "0::/kube/pod/one\n");
        let own = ("/sys/fs/cgroup/kube/pod/one/memory.max", "max\n");
        let pod = ("/sys/fs/cgroup/kube/pod/memory.max", "500000\n");
        let high = ("/sys/fs/cgroup/kube/memory.high", "400000\n");
        check(&[MACHINE, mounts, group, own, pod], Some(MemoryLimit::Group(500_000)));
        check(&[MACHINE, mounts, group, own, pod, high], Some(MemoryLimit::Group(400_000)));
        check(&[MACHINE, mounts, group, own], Some(MemoryLimit::Machine(1 << 20)));
        check(&[MACHINE], Some(MemoryLimit::Machine(1 << 20)));
        check(&[], None);
    }

    #[test]
    fn a_container_finds_its_limit_at_its_root() {
        let limit = ("/sys/fs/cgroup/memory.max", "300000\n");
        let mounts = ("/proc/self/mountinfo", SECOND);
        for group in ["0::/\n", "0::/../other\n"] {
            check(&[MACHINE, mounts, ("/proc/self/cgroup", group), limit], Some(MemoryLimit::Group(300_000)));
        }
    }

    #[test]
    fn cgroup_v1_limits_are_read() {
        let group = ("/proc/self/cgroup", "5:cpu:/docker/77\n4:hugetlb,memory:/docker/77\n0::/\n");
        let limit = ("/sys/fs/cgroup/memory/docker/77/memory.limit_in_bytes", "200000\n");
        let none = ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n");
        check(&[MACHINE, ("/proc/self/mountinfo", FIRST), group, limit, none], Some(MemoryLimit::Group(200_000)));
        check(&[MACHINE, ("/proc/self/mountinfo", FIRST), group, none], Some(MemoryLimit::Machine(1 << 20)));
        // Inside a container that sees the host's cgroup paths.
        let inside = "36 32 0:33 /docker/77 /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n";
        let limit = ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "100000\n");
        check(&[MACHINE, ("/proc/self/mountinfo", inside), group, limit], Some(MemoryLimit::Group(100_000)));
    }

    #[test]
    fn this_machine_reports_a_limit() {
        assert!(memory_limit().is_some_and(|limit| limit.bytes() > 1 << 20));
    }
}
