//! The platform calls without Linux's extensions. The few that have no common form come from `system`.

#![expect(clippy::disallowed_types, clippy::disallowed_methods, reason = "the real machine is built on these calls")]

use std::fs::File;
use std::io::{self, ErrorKind};
use std::num::NonZeroU64;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::parent_id;
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Signal, getpid, kill_process};

#[cfg(target_os = "macos")]
use crate::os::platform::macos as system;
use crate::os::{MemoryLimit, OsRandom, Usage};
use crate::{Advice, Random as _};

/// The counterpart of the `macos` module, with which this one runs on Linux.
#[cfg(target_os = "linux")]
mod system {
    pub(crate) use libc::{CLOCK_BOOTTIME as CLOCK_WITH_SUSPEND, CLOCK_MONOTONIC as CLOCK_WITHOUT_SUSPEND};

    #[cfg(test)]
    pub(crate) use crate::os::platform::linux::has_low_priority;
    pub(crate) use crate::os::platform::linux::{
        boot, lower_thread_priority, max_open_files, thread_cpu_time, thread_id,
    };

    pub(crate) const MAX_RSS_UNIT: u64 = 1024;

    pub(crate) fn resident_bytes() -> u64 {
        crate::os::platform::linux::usage().resident_bytes
    }
}

#[cfg(test)]
pub(crate) use system::has_low_priority;
pub(crate) use system::{lower_thread_priority, max_open_files, thread_cpu_time, thread_id};

pub(crate) const ACCEPT_ERRORS: &[Errno] = &[];

const PARENT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Any read may wait for the device, so the caller has to use the read pool.
pub(crate) fn read_without_waiting(_file: &File, _bytes: &mut [u8], _offset: u64) -> Result<usize, Errno> {
    Err(Errno::OPNOTSUPP)
}

/// Any read may reach the device.
pub(crate) fn is_cached(_file: &File, _offset: u64, _bytes: usize) -> bool {
    false
}

/// The caller reads through the page cache instead.
pub(crate) fn read_direct(_file: &File, _bytes: &mut [u8], _offset: u64) -> bool {
    false
}

/// The caller writes zeros instead. `F_PREALLOCATE` needs an `ftruncate`, which could cut off a concurrent write.
pub(crate) fn preallocate(_file: &File, _bytes: u64) -> Result<(), Errno> {
    Err(Errno::OPNOTSUPP)
}

/// Syncs the whole file, whose earlier ranges are clean already.
pub(crate) fn write_back(file: &File, _offset: u64, _bytes: NonZeroU64) -> io::Result<()> {
    file.sync_data()
}

/// Leaves read-ahead and eviction to the kernel.
pub(crate) fn advise(_file: &File, _offset: u64, _bytes: NonZeroU64, _advice: Advice) -> Result<(), Errno> {
    Ok(())
}

/// Like Linux, reports different mounts rather than a missing file. A node finds mount points that way.
pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    match std::fs::rename(from, to) {
        Err(error) if error.kind() == ErrorKind::NotFound && crosses_devices(from, to) => Err(Errno::XDEV.into()),
        renamed => renamed,
    }
}

fn crosses_devices(from: &Path, to: &Path) -> bool {
    let device = |path: &Path| Some(path.parent()?.metadata().ok()?.dev());
    device(from).zip(device(to)).is_some_and(|(from, to)| from != to)
}

pub(crate) fn monotonic_ns() -> u64 {
    read_clock(system::CLOCK_WITHOUT_SUSPEND).as_nanos() as u64
}

pub(crate) fn up_secs() -> u64 {
    read_clock(system::CLOCK_WITH_SUSPEND).as_secs()
}

pub(crate) fn process_cpu_time() -> Duration {
    read_clock(libc::CLOCK_PROCESS_CPUTIME_ID)
}

fn read_clock(clock: libc::clockid_t) -> Duration {
    // SAFETY: the struct consists of integers.
    let mut now: libc::timespec = unsafe { std::mem::zeroed() };
    // SAFETY: `now` is writable.
    let status = unsafe { libc::clock_gettime(clock, &raw mut now) };
    assert!(status == 0, "cannot read clock {clock}: {}", io::Error::last_os_error());
    Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
}

pub(crate) fn boot() -> u64 {
    static BOOT: LazyLock<u64> = LazyLock::new(|| known_or_random(system::boot()));
    *BOOT
}

/// If a sandbox hides the boot id, each process counts as a new boot. A crash then causes a needless repair, whereas
/// zero would hide the writes lost in a power failure.
fn known_or_random(boot: u64) -> u64 {
    if boot == 0 { OsRandom.next_u64().max(1) } else { boot }
}

pub(crate) fn cores() -> f64 {
    std::thread::available_parallelism().map_or(1, usize::from) as f64
}

pub(crate) fn memory_limit() -> Option<MemoryLimit> {
    // SAFETY: `sysconf` has no preconditions.
    let read = |name| u64::try_from(unsafe { libc::sysconf(name) }).ok();
    read(libc::_SC_PHYS_PAGES)?.checked_mul(read(libc::_SC_PAGESIZE)?).map(MemoryLimit::Machine)
}

/// All but the limit on open files.
pub(crate) fn usage() -> Usage {
    // SAFETY: the struct consists of integers.
    let mut used: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: `used` is writable. The call fails only for invalid arguments.
    unsafe { libc::getrusage(libc::RUSAGE_SELF, &raw mut used) };
    let duration = |time: libc::timeval| Duration::new(time.tv_sec as u64, time.tv_usec as u32 * 1000);
    let resident_bytes = system::resident_bytes();
    Usage {
        resident_bytes,
        resident_peak_bytes: resident_bytes.max(used.ru_maxrss as u64 * system::MAX_RSS_UNIT),
        cpu_user: duration(used.ru_utime),
        cpu_system: duration(used.ru_stime),
        open_files: std::fs::read_dir("/dev/fd").map_or(0, |entries| entries.map_while(Result::ok).count() as u64),
        ..Usage::default()
    }
}

/// An orphan gets a new parent, so a reused process id cannot hide the exit.
pub(crate) fn watch_parent(parent: u32) -> io::Result<()> {
    let watch = move || {
        // Sleep first, so that the caller can report a parent that has already exited.
        std::thread::sleep(PARENT_POLL_INTERVAL);
        while parent_id() == parent {
            std::thread::sleep(PARENT_POLL_INTERVAL);
        }
        kill_process(getpid(), Signal::TERM).expect("a process may signal itself");
    };
    std::thread::Builder::new().name("parent-watch".to_owned()).spawn(watch).map(drop)
}

/// The socket's whole buffer is used.
pub(crate) fn limit_unsent_bytes(_socket: &socket2::Socket, _bytes: u32) {}

/// macOS has no transparent huge pages.
pub(crate) fn refuse_huge_pages() {}

/// The caller copies the block instead.
///
/// # Safety
/// As for [`crate::os::remap`].
pub(crate) unsafe fn remap(_mapping: *mut u8, _old: usize, _new: usize) -> Option<*mut u8> {
    None
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::{crosses_devices, known_or_random};

    #[test]
    fn unknown_boot_counts_as_a_new_one() {
        assert_eq!(known_or_random(7), 7);
        assert_ne!(known_or_random(0), known_or_random(0));
    }

    #[test]
    fn mounts_are_compared_by_the_parent_directories() {
        let temp = tempfile::tempdir().unwrap();
        let absent = temp.path().join("absent");
        assert!(crosses_devices(&absent, Path::new("/dev/null")));
        assert!(!crosses_devices(&absent, &temp.path().join("other")));
        assert!(!crosses_devices(&absent, &absent.join("below")));
    }
}
