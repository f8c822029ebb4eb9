//! Reads that leave the page cache as it is.
//!
//! `RWF_NOWAIT` cannot tell what is cached, because a miss starts the kernel's read-ahead. `RWF_DONTCACHE` needs Linux 6.14,
//! and also reads ahead. `POSIX_FADV_DONTNEED` after a read would drop the pages that clients had brought in.

use std::cell::RefCell;
use std::fs::{File, OpenOptions};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::ptr::null_mut;

/// A multiple of the alignment that common devices need for direct IO.
const ALIGNMENT: usize = 4096;

thread_local! {
    static BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Returns `false` if that is unknown. For another user's read-only file, the kernel reports all pages as cached.
pub(crate) fn is_cached(file: &File, offset: u64, bytes: usize) -> bool {
    // SAFETY: `sysconf` has no preconditions.
    let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
    let skipped = offset % page_bytes as u64;
    let length = skipped as usize + bytes;
    let mut pages = vec![0; length.div_ceil(page_bytes)];
    // SAFETY: the mapping is new, never accessed, and removed here. `pages` has a byte for each of its pages.
    let is_known = unsafe {
        let start = (offset - skipped) as libc::off_t;
        let mapping = libc::mmap(null_mut(), length, libc::PROT_NONE, libc::MAP_SHARED, file.as_raw_fd(), start);
        if mapping == libc::MAP_FAILED {
            return false;
        }
        let status = libc::mincore(mapping, length, pages.as_mut_ptr());
        libc::munmap(mapping, length);
        status == 0
    };
    is_known && pages.iter().all(|page| page & 1 == 1)
}

/// Fills `bytes` with direct IO. Returns `false` after any failure; an ordinary read then succeeds or reports it.
pub(crate) fn read_direct(file: &File, bytes: &mut [u8], offset: u64) -> bool {
    // The flag would apply to all users of `file`, and a second descriptor that stays open would double the number of those.
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    let Ok(direct) = OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(path) else { return false };
    let skipped = (offset % ALIGNMENT as u64) as usize;
    let end = skipped + bytes.len();
    let length = end.next_multiple_of(ALIGNMENT);
    BUFFER.with_borrow_mut(|buffer| {
        buffer.resize(buffer.len().max(length + ALIGNMENT), 0);
        let start = buffer.as_ptr().addr().wrapping_neg() % ALIGNMENT;
        let aligned = &mut buffer[start..start + length];
        let is_read = direct.read_at(aligned, offset - skipped as u64).is_ok_and(|count| count >= end);
        if is_read {
            bytes.copy_from_slice(&aligned[skipped..end]);
        }
        is_read
    })
}
