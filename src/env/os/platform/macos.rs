//! The calls of the portable platform that only macOS has. CI type-checks them, but cannot run them.

use std::ffi::CStr;
use std::ptr::null_mut;
use std::time::Duration;

use annulus_base::codec::crc64;

/// The clock of `Instant`, and so of tokio's timers. Unlike on Linux, `CLOCK_MONOTONIC` runs during a suspend.
pub(crate) const CLOCK_WITHOUT_SUSPEND: libc::clockid_t = libc::CLOCK_UPTIME_RAW;
/// Neither clock is adjusted, so they differ only by the time suspended.
pub(crate) const CLOCK_WITH_SUSPEND: libc::clockid_t = libc::CLOCK_MONOTONIC_RAW;

/// Bytes per unit of `ru_maxrss`.
pub(crate) const MAX_RSS_UNIT: u64 = 1;

/// `OPEN_MAX`, which setrlimit(2) recommends as the highest soft limit.
const DEFAULT_MAX_OPEN_FILES: u32 = 10_240;

fn sysctl<'a>(name: &CStr, buffer: &'a mut [u8]) -> Option<&'a [u8]> {
    let mut length = buffer.len();
    // SAFETY: the call writes at most `length` bytes, and sets no value.
    let status =
        unsafe { libc::sysctlbyname(name.as_ptr(), buffer.as_mut_ptr().cast(), &raw mut length, null_mut(), 0) };
    buffer.get(..length).filter(|_| status == 0)
}

/// Zero if unknown. `kern.boottime` would not do, because it changes when the clock is set.
pub(crate) fn boot() -> u64 {
    sysctl(c"kern.bootsessionuuid", &mut [0; 64]).map_or(0, crc64)
}

/// The kernel enforces this limit even if the hard limit is infinite, as it is by default.
pub(crate) fn max_open_files() -> Option<u64> {
    let limit = sysctl(c"kern.maxfilesperproc", &mut [0; 4]).and_then(|bytes| bytes.try_into().ok());
    Some(limit.map_or(DEFAULT_MAX_OPEN_FILES, u32::from_ne_bytes).into())
}

pub(crate) fn resident_bytes() -> u64 {
    // SAFETY: the struct consists of integers.
    let mut info: libc::proc_taskinfo = unsafe { std::mem::zeroed() };
    let size = size_of_val(&info) as libc::c_int;
    // SAFETY: the call writes at most `size` bytes.
    let written =
        unsafe { libc::proc_pidinfo(libc::getpid(), libc::PROC_PIDTASKINFO, 0, (&raw mut info).cast(), size) };
    if written == size { info.pti_resident_size } else { 0 }
}

/// The Mach port of the calling thread. Unlike that from `mach_thread_self`, it need not be released.
pub(crate) fn thread_id() -> u32 {
    // SAFETY: the calling thread exists.
    unsafe { libc::pthread_mach_thread_np(libc::pthread_self()) }
}

pub(crate) fn thread_cpu_time(thread: u32) -> Duration {
    // SAFETY: the struct consists of integers.
    let mut info: libc::thread_basic_info = unsafe { std::mem::zeroed() };
    let mut count = libc::THREAD_BASIC_INFO_COUNT;
    let flavor = libc::THREAD_BASIC_INFO as libc::thread_flavor_t;
    // SAFETY: the call writes at most `count` integers, and fails if the port is not that of a thread.
    let status = unsafe { libc::thread_info(thread, flavor, (&raw mut info).cast(), &raw mut count) };
    let duration = |time: libc::time_value_t| Duration::new(time.seconds as u64, time.microseconds as u32 * 1000);
    if status == libc::KERN_SUCCESS { duration(info.user_time) + duration(info.system_time) } else { Duration::ZERO }
}

/// A nice value would apply to the whole process, and the background class would throttle compaction's I/O too much.
pub(crate) fn lower_thread_priority() {
    // SAFETY: the call has no preconditions. A failure affects only latency.
    unsafe { libc::pthread_set_qos_class_self_np(libc::qos_class_t::QOS_CLASS_UTILITY, 0) };
}

#[cfg(test)]
pub(crate) fn has_low_priority() -> bool {
    let mut class = 0_u32;
    // SAFETY: a class is a `u32`, and the relative priority is optional.
    unsafe { libc::pthread_get_qos_class_np(libc::pthread_self(), (&raw mut class).cast(), null_mut()) };
    class == libc::qos_class_t::QOS_CLASS_UTILITY as u32
}
