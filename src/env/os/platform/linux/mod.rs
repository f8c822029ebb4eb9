//! The platform calls on Linux.

#![expect(clippy::disallowed_types, clippy::disallowed_methods, reason = "the real disk is built on these calls")]

mod cgroups;
mod cpu;
mod memory_limit;
mod page_cache;
mod process;

use std::fs::File;
use std::io::{self, IoSliceMut};
use std::num::NonZeroU64;
use std::os::fd::AsRawFd as _;
use std::path::Path;

use annulus_base::codec::crc64;
use rustix::fs::{FallocateFlags, fadvise, fallocate};
use rustix::io::{Errno, ReadWriteFlags, preadv2};
use rustix::process::{Signal, set_parent_process_death_signal, setpriority_process};
use rustix::thread::gettid;
use rustix::time::{ClockId, clock_gettime};

use crate::Advice;

pub(crate) use cpu::{cores, process_cpu_time, thread_cpu_time};
pub(crate) use memory_limit::memory_limit;
pub(crate) use page_cache::{is_cached, read_direct};
pub(crate) use process::usage;

/// The errors of one connection that only this system's `accept` returns.
pub(crate) const ACCEPT_ERRORS: &[Errno] = &[Errno::NONET];

/// The nice value for low priority: a tenth of the CPU next to one busy normal thread.
const NICE: i32 = 10;

/// Reads from the page cache only.
#[inline]
pub(crate) fn read_without_waiting(file: &File, bytes: &mut [u8], offset: u64) -> Result<usize, Errno> {
    preadv2(file, &mut [IoSliceMut::new(bytes)], offset, ReadWriteFlags::NOWAIT)
}

/// Allocates the first `bytes` of the file. Never shrinks it.
pub(crate) fn preallocate(file: &File, bytes: u64) -> Result<(), Errno> {
    fallocate(file, FallocateFlags::empty(), 0, bytes)
}

/// Unlike an fsync, it neither commits the filesystem's journal nor flushes the device's cache.
pub(crate) fn write_back(file: &File, offset: u64, bytes: NonZeroU64) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: the descriptor is open, and the call takes no pointer.
    if unsafe { libc::sync_file_range(file.as_raw_fd(), offset as i64, bytes.get() as i64, flags) } == 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    match Errno::from_io_error(&error) {
        // A sandbox or a system call filter lacks the call.
        Some(Errno::NOSYS | Errno::PERM | Errno::OPNOTSUPP) => file.sync_data(),
        _ => Err(error),
    }
}

pub(crate) fn advise(file: &File, offset: u64, bytes: NonZeroU64, advice: Advice) -> Result<(), Errno> {
    let advice = match advice {
        Advice::WillNeed => rustix::fs::Advice::WillNeed,
        Advice::DontNeed => rustix::fs::Advice::DontNeed,
    };
    fadvise(file, offset, Some(bytes), advice)
}

/// Fails with `CrossesDevices` between mounts, even if `from` does not exist.
pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    std::fs::rename(from, to)
}

/// Reads the clock of `Instant` directly: its checked arithmetic costs more than the read, and each batch reads it
/// three times.
#[inline]
pub(crate) fn monotonic_ns() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64
}

/// Unlike the monotonic clock, the uptime from sysinfo(2) includes the time that the machine was suspended.
pub(crate) fn up_secs() -> u64 {
    u64::try_from(rustix::system::sysinfo().uptime).unwrap_or(0)
}

/// A hash of the kernel's random boot id; zero if unknown. Containers see that of their host.
pub(crate) fn boot() -> u64 {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").map_or(0, |id| crc64(id.trim().as_bytes()))
}

/// Identifies the calling thread to [`thread_cpu_time`]; never zero.
pub(crate) fn thread_id() -> u32 {
    gettid().as_raw_nonzero().get() as u32
}

pub(crate) fn lower_thread_priority() {
    // The nice value is per thread. A failure affects only latency.
    let _ = setpriority_process(Some(gettid()), NICE);
}

#[cfg(test)]
pub(crate) fn has_low_priority() -> bool {
    rustix::process::getpriority_process(Some(gettid())) == Ok(NICE)
}

/// Arranges for SIGTERM when the parent exits.
pub(crate) fn watch_parent(_parent: u32) -> io::Result<()> {
    Ok(set_parent_process_death_signal(Some(Signal::TERM))?)
}

/// A limit on open files that applies in addition to the hard limit.
pub(crate) fn max_open_files() -> Option<u64> {
    None
}

/// Makes a socket accept no more once it has `bytes` that are not sent yet. Bytes in flight are not limited.
pub(crate) fn limit_unsent_bytes(socket: &socket2::Socket, bytes: u32) {
    // A failure affects only latency.
    let _ = socket.set_tcp_notsent_lowat(bytes);
}

pub(crate) fn refuse_huge_pages() {
    // A failure affects only latency.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// # Safety
/// As for [`crate::os::remap`].
#[inline]
pub(crate) unsafe fn remap(mapping: *mut u8, old: usize, new: usize) -> Option<*mut u8> {
    // SAFETY: the caller owns the whole mapping.
    let moved = unsafe { libc::mremap(mapping.cast(), old, new, libc::MREMAP_MAYMOVE) };
    (moved != libc::MAP_FAILED).then_some(moved.cast())
}
