//! Reads the resource usage of this process from `/proc`. Without it, the numbers are zero.

use std::path::Path;
use std::time::Duration;

use crate::Disk as _;
use crate::os::{OsDisk, Usage};

/// Ticks per second in `/proc/self/stat` (USER_HZ), which is the same on every Linux architecture that Rust supports.
const TICKS_PER_SECOND: u64 = 100;

/// All but the limit on open files.
pub(crate) fn usage() -> Usage {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let usage = parse(&read("/proc/self/status"), &read("/proc/self/stat"));
    Usage { open_files: open_files(), ..usage }
}

fn open_files() -> u64 {
    let dir = "/proc/self/fd";
    // Since 6.2, Linux reports the count as the directory's size.
    match std::fs::metadata(dir).map_or(0, |metadata| metadata.len()) {
        0 => OsDisk.list(Path::new(dir)).map_or(0, |names| names.len() as u64),
        count => count,
    }
}

fn parse(status: &str, stat: &str) -> Usage {
    let kilobytes = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name));
        line.and_then(|rest| rest.split_ascii_whitespace().next()?.parse::<u64>().ok()).unwrap_or(0) << 10
    };
    let (cpu_user, cpu_system) = cpu_times(stat);
    Usage {
        resident_bytes: kilobytes("VmRSS:"),
        resident_peak_bytes: kilobytes("VmHWM:"),
        cpu_user,
        cpu_system,
        ..Usage::default()
    }
}

/// The user and system CPU time from the `stat` file of a process or thread.
pub(super) fn cpu_times(stat: &str) -> (Duration, Duration) {
    // The second field, the program's name, may contain spaces and parentheses; later fields do not.
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_ascii_whitespace().collect();
    let ticks = |index: usize| fields.get(index).and_then(|field| field.parse::<u64>().ok()).unwrap_or(0);
    let time = |index: usize| Duration::from_millis(ticks(index) * 1000 / TICKS_PER_SECOND);
    (time(11), time(12))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::parse;
    use crate::os::usage;

    #[test]
    fn usage_is_read_from_proc() {
        let status = "Name:\ta b)\nVmHWM:\t    2048 kB\nVmRSS:\t    1024 kB\n";
        let stat = "7 (a) b) S 1 2 3 4 5 6 7 8 9 10 250 130 0 0";
        let usage_parsed = parse(status, stat);
        assert_eq!((usage_parsed.resident_bytes, usage_parsed.resident_peak_bytes), (1 << 20, 2 << 20));
        assert_eq!(usage_parsed.cpu_user, Duration::from_millis(2500));
        assert_eq!(usage_parsed.cpu_system, Duration::from_millis(1300));
        let now = usage();
        assert!(now.resident_bytes > 1 << 20, "this test takes more than a megabyte");
        assert!((3..=now.open_files_limit).contains(&now.open_files), "{now:?}");
    }
}
