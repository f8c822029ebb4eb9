//! CPU cache prefetch hints.
//!
//! A lookup in a large memtable takes three dependent cache misses, which is most of the cost of a pipelined command.
//! Prefetching overlaps the misses of several keys. Plain loads would not, because the CPU completes them before it
//! passes a lock. The same applies to the entries of a cached block.

use std::sync::Arc;

/// Size of a cache line.
const LINE_BYTES: usize = 64;
/// Cache lines prefetched for one entry. The hardware prefetcher loads the rest during a sequential read.
const ENTRY_LINES: usize = 4;
/// Cache lines prefetched for a block: its 4 KB, plus part of the entry that overflows them.
const BLOCK_LINES: usize = 72;

/// Prefetches the first cache line of a value.
#[inline]
pub(super) fn prefetch<T>(target: &T) {
    prefetch_line(address_of(target));
}

/// The address to pass to [`prefetch_line`].
#[inline]
pub(super) fn address_of<T>(target: &T) -> *const i8 {
    std::ptr::from_ref(target).cast()
}

/// Prefetches a whole value.
#[inline]
pub fn prefetch_all<T>(target: &T) {
    let start = std::ptr::from_ref(target).cast::<i8>();
    (0..size_of::<T>()).step_by(LINE_BYTES).for_each(|offset| prefetch_line(start.wrapping_add(offset)));
}

/// Prefetches all of `shared` and the reference counts before it.
#[inline]
pub(super) fn prefetch_shared<T>(shared: &Arc<T>) {
    prefetch_line(Arc::as_ptr(shared).cast::<i8>().wrapping_sub(size_of::<[usize; 2]>()));
    prefetch_all(&**shared);
}

#[inline]
pub(super) fn prefetch_line(target: *const i8) {
    #[cfg(target_arch = "x86_64")]
    #[expect(
        unsafe_code,
        reason = "there is no safe way yet; a pipelined `GET` takes a third less time, a `SET` a fifth"
    )]
    // SAFETY: a prefetch has no observable effect and does not fault on an invalid address.
    unsafe {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        _mm_prefetch::<_MM_HINT_T0>(target);
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = target;
}

/// Prefetches the first few cache lines of `bytes`.
#[inline]
pub(super) fn prefetch_bytes(bytes: &[u8]) {
    first_lines(bytes).for_each(prefetch_line);
}

/// Addresses in the first few cache lines of `bytes`, which may start anywhere in a line.
#[inline]
pub(super) fn first_lines(bytes: &[u8]) -> impl Iterator<Item = *const i8> {
    let first = &bytes[..bytes.len().min(ENTRY_LINES * LINE_BYTES)];
    first.iter().step_by(LINE_BYTES).chain(first.last()).map(address_of)
}

/// Prefetches a block before a search, which finds each entry only by reading the previous one.
#[inline]
pub(super) fn prefetch_block(block: &[u8]) {
    block.iter().step_by(LINE_BYTES).take(BLOCK_LINES).for_each(prefetch);
}
