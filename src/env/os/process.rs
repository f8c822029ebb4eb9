//! Process information and limits: memory, CPU time, open files, huge pages and the system's name.

use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::os::platform::native;

/// The resource usage of this process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Resident memory in bytes.
    pub resident_bytes: u64,
    /// Peak resident memory in bytes.
    pub resident_peak_bytes: u64,
    /// CPU time in user mode.
    pub cpu_user: Duration,
    /// CPU time in kernel mode.
    pub cpu_system: Duration,
    /// Number of open file descriptors.
    pub open_files: u64,
    /// The limit on open file descriptors.
    pub open_files_limit: u64,
}

/// Reads the current resource usage.
#[must_use]
pub fn usage() -> Usage {
    let open_files_limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    Usage { open_files_limit, ..native::usage() }
}

/// The number of cores that this process may use. On Linux, those in its affinity mask, capped by its cgroup quota.
#[must_use]
pub fn cores() -> f64 {
    native::cores()
}

/// Name and release of the operating system, and the architecture.
#[must_use]
pub fn system_name() -> String {
    let name = rustix::system::uname();
    let parts = [name.sysname(), name.release(), name.machine()];
    parts.map(|part| part.to_string_lossy().into_owned()).join(" ")
}

/// Raises the open file limit to `wanted`, as far as the system allows, and returns the resulting limit.
pub fn raise_open_files(wanted: u64) -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let ceiling = native::max_open_files().unwrap_or(u64::MAX);
    let wanted = wanted.min(ceiling);
    let current = limit.current.unwrap_or(u64::MAX).min(ceiling);
    if current >= wanted {
        return current;
    }
    let raised = limit.maximum.map_or(wanted, |maximum| wanted.min(maximum));
    let asked = Rlimit { current: Some(raised), maximum: limit.maximum };
    if setrlimit(Resource::Nofile, asked).is_ok() { raised } else { current }
}

/// Disables transparent huge pages for this process.
///
/// The first access to a huge page waits until all its 2 MB are zeroed. On a virtual machine whose host also has to
/// allocate that memory, this blocked a reactor for 5 to 8 ms whenever a memtable grew, and dominated the p99 latency
/// of GET under writes. Without huge pages, lookups use about 5 % more CPU time, and the process a third less memory.
pub fn refuse_huge_pages() {
    native::refuse_huge_pages();
}
