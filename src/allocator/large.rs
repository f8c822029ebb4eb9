//! Large blocks. Each is a mapping of its own, and the last few that were freed are kept for reuse.
//!
//! The page faults of a new mapping cost several times as much as filling it, and messages between nodes, scans and large
//! values each need such a buffer for a moment. On Linux, blocks too large to keep grow by remapping, without a copy.
//!
//! Invariant: a block's mapping has the length [`mapped_bytes`] of its size, so it can serve any size with that length.

use std::alloc::Layout;
use std::ptr::null_mut;
use std::sync::{Mutex, PoisonError};

/// Smaller blocks come from mimalloc.
const MIN_BYTES: usize = (64 << 10) + 1;
/// The alignment of a mapping is that of a page, which is at least this.
const MAX_ALIGN: usize = 4096;
/// The limits of the cache: one block, all blocks, and their number.
const MAX_CACHED_BYTES: usize = 1280 << 10;
const CACHE_BYTES: usize = 6 << 20;
const CACHE_BLOCKS: usize = 24;

/// A mapping that nobody uses: its address and its length.
#[derive(Clone, Copy)]
struct Unused(*mut u8, usize);

// SAFETY: a mapping belongs to the process, not to a thread.
unsafe impl Send for Unused {}

/// The freed blocks, oldest first.
struct Cache {
    blocks: [Unused; CACHE_BLOCKS],
    count: usize,
    bytes: usize,
}

/// This mutex never allocates a large block, unlike that of `parking_lot`. On macOS it allocates one small block.
static CACHE: Mutex<Cache> = Mutex::new(Cache { blocks: [Unused(null_mut(), 0); CACHE_BLOCKS], count: 0, bytes: 0 });

impl Cache {
    fn remove(&mut self, index: usize) -> Unused {
        let block = self.blocks[index];
        self.blocks.copy_within(index + 1..self.count, index);
        (self.count, self.bytes) = (self.count - 1, self.bytes - block.1);
        block
    }

    fn take(&mut self, length: usize) -> Option<*mut u8> {
        let index = self.blocks[..self.count].iter().rposition(|block| block.1 == length)?;
        Some(self.remove(index).0)
    }

    /// Adds `block` if there is room. Otherwise removes and returns the oldest block.
    fn add_or_evict(&mut self, block: Unused) -> Option<Unused> {
        if self.count == CACHE_BLOCKS || self.bytes + block.1 > CACHE_BYTES {
            return Some(self.remove(0));
        }
        self.blocks[self.count] = block;
        (self.count, self.bytes) = (self.count + 1, self.bytes + block.1);
        None
    }
}

fn with_cache<T>(change: impl FnOnce(&mut Cache) -> T) -> T {
    change(&mut CACHE.lock().unwrap_or_else(PoisonError::into_inner))
}

/// Whether a block is large.
#[inline]
pub(super) fn has(layout: Layout) -> bool {
    layout.size() >= MIN_BYTES && layout.align() <= MAX_ALIGN
}

/// Rounds the size of a block that may be cached up by at most an eighth, so that there are few different lengths.
fn mapped_bytes(bytes: usize) -> usize {
    if bytes > MAX_CACHED_BYTES { bytes } else { bytes.next_multiple_of(bytes.next_power_of_two() / 16) }
}

fn or_null(mapping: *mut libc::c_void) -> *mut u8 {
    if mapping == libc::MAP_FAILED { null_mut() } else { mapping.cast() }
}

/// Allocates a block of zeros.
pub(super) fn take_zeroed(bytes: usize) -> *mut u8 {
    let (access, flags) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
    // SAFETY: a new anonymous mapping affects no existing memory.
    or_null(unsafe { libc::mmap(null_mut(), mapped_bytes(bytes), access, flags, -1, 0) })
}

/// Allocates a block.
pub(super) fn take(bytes: usize) -> *mut u8 {
    with_cache(|cache| cache.take(mapped_bytes(bytes))).unwrap_or_else(|| take_zeroed(bytes))
}

/// Frees a block.
///
/// # Safety
/// It is from this module, has this size, and is not used again.
pub(super) unsafe fn give(block: *mut u8, bytes: usize) {
    // SAFETY: the caller, or the cache, has given up the whole mapping.
    let unmap = |Unused(block, length)| _ = unsafe { libc::munmap(block.cast(), length) };
    let block = Unused(block, mapped_bytes(bytes));
    if bytes > MAX_CACHED_BYTES {
        return unmap(block);
    }
    while let Some(oldest) = with_cache(|cache| cache.add_or_evict(block)) {
        unmap(oldest);
    }
}

/// Resizes a block to another large size without a copy. Returns `None`, with the block unchanged, if that fails or if a
/// copy into a cached block may be cheaper.
///
/// # Safety
/// It is from this module, and has the size `old`.
pub(super) unsafe fn resize(block: *mut u8, old: usize, new: usize) -> Option<*mut u8> {
    let (old, new) = (mapped_bytes(old), mapped_bytes(new));
    if old == new {
        return Some(block);
    }
    // SAFETY: the caller owns the whole mapping.
    if new > MAX_CACHED_BYTES { unsafe { annulus_env::os::remap(block, old, new) } } else { None }
}

#[cfg(test)]
mod tests {
    use std::ptr::null_mut;

    use super::{CACHE_BLOCKS, CACHE_BYTES, Cache, MAX_CACHED_BYTES, MIN_BYTES, Unused, mapped_bytes};

    #[test]
    fn lengths_waste_at_most_an_eighth() {
        for bytes in (MIN_BYTES..2 * MAX_CACHED_BYTES).step_by(997).chain([MAX_CACHED_BYTES]) {
            let length = mapped_bytes(bytes);
            assert!((bytes..=bytes + bytes / 8).contains(&length) && mapped_bytes(length) == length, "{bytes}");
            assert_eq!(length > MAX_CACHED_BYTES, bytes > MAX_CACHED_BYTES);
        }
    }

    #[test]
    fn cache_keeps_the_newest_blocks_within_its_limits() {
        for (length, kept) in [(72 << 10, CACHE_BLOCKS), (1 << 20, CACHE_BYTES >> 20)] {
            let mut cache = Cache { blocks: [Unused(null_mut(), 0); CACHE_BLOCKS], count: 0, bytes: 0 };
            let address = |number: usize| std::ptr::without_provenance_mut::<u8>(number);
            for number in 1..=100 {
                while let Some(Unused(oldest, _)) = cache.add_or_evict(Unused(address(number), length)) {
                    assert_eq!(oldest, address(number - kept));
                }
            }
            assert_eq!(cache.take(length + 4096), None);
            assert!(std::iter::from_fn(|| cache.take(length)).eq((101 - kept..=100).rev().map(address)));
            assert_eq!(cache.bytes, 0);
        }
    }
}
