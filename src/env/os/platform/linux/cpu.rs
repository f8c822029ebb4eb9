//! CPU time used by this process and its threads, and the number of cores it may use under its affinity mask and cgroup
//! quota.

use std::time::Duration;

use crate::os::platform::linux::cgroups::{CgroupVersion, ReadFileFn, cgroup_dirs};
use crate::os::platform::linux::process::cpu_times;

/// CPU time of all threads of this process.
pub(crate) fn process_cpu_time() -> Duration {
    read_cpu_time("/proc/self/stat")
}

/// CPU time of one thread of this process.
pub(crate) fn thread_cpu_time(thread: u32) -> Duration {
    read_cpu_time(&format!("/proc/self/task/{thread}/stat"))
}

fn read_cpu_time(stat: &str) -> Duration {
    let (user, system) = cpu_times(&std::fs::read_to_string(stat).unwrap_or_default());
    user + system
}

/// The number of cores that this process may use: those in its affinity mask, capped by its cgroup quota.
pub(crate) fn cores() -> f64 {
    let allowed = rustix::thread::sched_getaffinity(None).map_or(1, |cores| cores.count().max(1));
    let quota = quota(&|path| std::fs::read_to_string(path).ok());
    quota.map_or(f64::from(allowed), |quota| quota.min(f64::from(allowed)))
}

/// The lowest CPU quota among this process's cgroups, in cores.
fn quota(read: ReadFileFn<'_>) -> Option<f64> {
    let limits = cgroup_dirs("cpu", read).into_iter().filter_map(|(dir, version)| {
        let text = match version {
            CgroupVersion::V1 => {
                format!("{} {}", read(&dir.join("cpu.cfs_quota_us"))?, read(&dir.join("cpu.cfs_period_us"))?)
            }
            CgroupVersion::V2 => read(&dir.join("cpu.max"))?,
        };
        let mut numbers = text.split_ascii_whitespace().map(str::parse::<f64>);
        // `max` and -1 mean no limit.
        let (quota, period) = (numbers.next()?.ok()?, numbers.next()?.ok()?);
        (quota > 0.0 && period > 0.0).then_some(quota / period)
    });
    limits.min_by(f64::total_cmp)
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use super::{cores, process_cpu_time, quota};

    fn check(files: &[(&str, &str)], wanted: Option<f64>) {
        let read =
            |path: &Path| files.iter().find(|(name, _)| Path::new(name) == path).map(|(_, text)| (*text).to_owned());
        assert_eq!(quota(&read), wanted, "{files:?}");
    }

    #[test]
    fn cgroup_quota_may_be_a_fraction_of_a_core() {
        let second = ("/proc/self/mountinfo", "30 23 0:26 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n");
        let group = ("/proc/self/cgroup", "0::/pod/one\n");
        let own = ("/sys/fs/cgroup/pod/one/cpu.max", "max 100000\n");
        let pod = ("/sys/fs/cgroup/pod/cpu.max", "150000 100000\n");
        check(&[second, group, own, pod], Some(1.5));
        check(&[second, group, own], None);
        check(&[], None);
        let first = ("/proc/self/mountinfo", "36 32 0:33 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu,cpuacct\n");
        let group = ("/proc/self/cgroup", "4:cpu,cpuacct:/docker/7\n");
        let period = ("/sys/fs/cgroup/cpu/docker/7/cpu.cfs_period_us", "100000\n");
        check(&[first, group, period, ("/sys/fs/cgroup/cpu/docker/7/cpu.cfs_quota_us", "25000\n")], Some(0.25));
        check(&[first, group, period, ("/sys/fs/cgroup/cpu/docker/7/cpu.cfs_quota_us", "-1\n")], None);
    }

    #[test]
    fn this_machine_reports_cores_and_cpu_time() {
        assert!(cores() > 0.0);
        let before = process_cpu_time();
        while process_cpu_time() == before {
            std::hint::black_box((0..10_000).sum::<u64>());
        }
        assert!(process_cpu_time() > Duration::ZERO);
    }
}
