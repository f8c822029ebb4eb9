//! Large blocks. Each is a mapping of its own, and the last few that were freed are kept for reuse.
//!
//! The page faults of a new mapping cost several times as much as filling it, and messages between nodes, scans and large
//! values each need such a buffer for a moment. On Linux, the largest blocks grow by remapping, without a copy.
//!
//! Invariant: above [`IDLE_BYTES`], a new mapping replaces cached ones of its size, so the cache does not raise the peak of all blocks.
//! Invariant: a block's mapping has the length [`mapped_bytes`] of its size, so it can serve any size with that length.

use std::alloc::Layout;
use std::ptr::null_mut;
use std::sync::{Mutex, PoisonError};

/// Smaller blocks come from mimalloc.
const MIN_BYTES: usize = (64 << 10) + 1;
/// The alignment of a mapping is that of a page, which is at least this.
const MAX_ALIGN: usize = 4096;
/// A larger block is remapped when it is resized, unless the cache has one of the new size.
const MAX_COPIED_BYTES: usize = 1280 << 10;
/// The cache keeps this much even if nobody uses it.
const IDLE_BYTES: usize = 6 << 20;
/// The limits of the cache.
const MAX_CACHE_BYTES: usize = 128 << 20;
const CACHE_BLOCKS: usize = 512;
/// The cache has room for at least this many of the largest blocks that it takes.
const MIN_CACHE_BLOCKS: usize = 4;
const MAX_CACHED_BYTES: usize = MAX_CACHE_BYTES / MIN_CACHE_BLOCKS;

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
    limit: usize,
    /// How many of the blocks were already there at the last [`release_unused`].
    unused: usize,
}

/// This mutex never allocates a large block, unlike that of `parking_lot`. On macOS it allocates one small block.
static CACHE: Mutex<Cache> = Mutex::new(Cache::new(IDLE_BYTES));

impl Cache {
    const fn new(limit: usize) -> Cache {
        Cache { blocks: [Unused(null_mut(), 0); CACHE_BLOCKS], count: 0, bytes: 0, limit, unused: 0 }
    }

    fn remove(&mut self, index: usize) -> Unused {
        let block = self.blocks[index];
        self.blocks.copy_within(index + 1..self.count, index);
        (self.count, self.bytes) = (self.count - 1, self.bytes - block.1);
        self.unused -= usize::from(index < self.unused);
        block
    }

    fn find(&self, length: usize) -> Option<usize> {
        self.blocks[..self.count].iter().rposition(|block| block.1 == length)
    }

    fn take(&mut self, length: usize) -> Option<*mut u8> {
        self.find(length).map(|index| self.remove(index).0)
    }

    /// Adds `block` if there is room. Otherwise returns a block to unmap: the oldest, or this one if it is too large.
    fn add_or_evict(&mut self, block: Unused) -> Option<Unused> {
        if block.1 > self.limit / MIN_CACHE_BLOCKS {
            return Some(block);
        }
        if self.count == CACHE_BLOCKS || self.bytes + block.1 > self.limit {
            return Some(self.remove(0));
        }
        self.blocks[self.count] = block;
        (self.count, self.bytes) = (self.count + 1, self.bytes + block.1);
        None
    }

    /// Removes the oldest block if the cache has more than it always keeps.
    fn evict_excess(&mut self) -> Option<Unused> {
        (self.bytes > IDLE_BYTES).then(|| self.remove(0))
    }

    /// Like [`Cache::evict_excess`], if that block has not been used since this last returned `None`.
    fn evict_unused(&mut self) -> Option<Unused> {
        let oldest = if self.unused > 0 { self.evict_excess() } else { None };
        if oldest.is_none() {
            self.unused = self.count;
        }
        oldest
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

fn map(length: usize) -> *mut u8 {
    let mut freed = 0;
    while freed < length
        && let Some(oldest) = with_cache(Cache::evict_excess)
    {
        freed += oldest.1;
        unmap(oldest);
    }
    let (access, flags) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
    // SAFETY: a new anonymous mapping affects no existing memory.
    or_null(unsafe { libc::mmap(null_mut(), length, access, flags, -1, 0) })
}

fn unmap(Unused(block, length): Unused) {
    // SAFETY: nobody uses the mapping, and it is no longer in the cache.
    _ = unsafe { libc::munmap(block.cast(), length) };
}

/// Allocates a block of zeros.
pub(super) fn take_zeroed(bytes: usize) -> *mut u8 {
    let length = mapped_bytes(bytes);
    let Some(block) = with_cache(|cache| cache.take(length)) else { return map(length) };
    // SAFETY: the block is at least this long.
    unsafe { block.write_bytes(0, bytes) };
    block
}

/// Allocates a block.
pub(super) fn take(bytes: usize) -> *mut u8 {
    let length = mapped_bytes(bytes);
    with_cache(|cache| cache.take(length)).unwrap_or_else(|| map(length))
}

/// Frees a block.
///
/// # Safety
/// It is from this module, has this size, and is not used again.
pub(super) unsafe fn give(block: *mut u8, bytes: usize) {
    let freed = Unused(block, mapped_bytes(bytes));
    while let Some(evicted) = with_cache(|cache| cache.add_or_evict(freed)) {
        unmap(evicted);
        if evicted.0 == block {
            return;
        }
    }
}

/// Lets the cache grow to about `bytes`. The caller then has to call [`release_unused`] regularly.
pub(super) fn set_cache_limit(bytes: usize) {
    with_cache(|cache| cache.limit = bytes.clamp(IDLE_BYTES, MAX_CACHE_BYTES));
}

/// Returns to the system the blocks that have not been used since the last call.
pub(super) fn release_unused() {
    while let Some(oldest) = with_cache(Cache::evict_unused) {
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
    if new <= MAX_COPIED_BYTES || with_cache(|cache| cache.find(new).is_some()) {
        return None;
    }
    // SAFETY: the caller owns the whole mapping.
    unsafe { annulus_env::os::remap(block, old, new) }
}

#[cfg(test)]
mod tests {
    use super::{CACHE_BLOCKS, Cache, IDLE_BYTES, MAX_CACHED_BYTES, MIN_BYTES, Unused, mapped_bytes};

    const MB: usize = 1 << 20;

    fn address(number: usize) -> *mut u8 {
        std::ptr::without_provenance_mut(number)
    }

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
        for (length, kept) in [(72 << 10, CACHE_BLOCKS), (MB, 64), (16 * MB, 4)] {
            let mut cache = Cache::new(64 * MB);
            for number in 1..=1000 {
                while let Some(Unused(oldest, _)) = cache.add_or_evict(Unused(address(number), length)) {
                    assert_eq!(oldest, address(number - kept));
                }
            }
            assert_eq!(cache.add_or_evict(Unused(address(1), 17 * MB)).map(|it| it.0), Some(address(1)));
            assert_eq!(cache.take(length + 4096), None);
            assert!(std::iter::from_fn(|| cache.take(length)).eq((1001 - kept..=1000).rev().map(address)));
            assert_eq!(cache.bytes, 0);
        }
    }

    #[test]
    fn blocks_leave_the_cache_after_a_whole_period_without_use() {
        let mut cache = Cache::new(64 * MB);
        let release = |cache: &mut Cache| std::iter::from_fn(|| cache.evict_unused()).count();
        (1..=30).for_each(|number| assert!(cache.add_or_evict(Unused(address(number), MB)).is_none()));
        assert_eq!(release(&mut cache), 0);
        let used = Vec::from_iter((0..10).map(|_| cache.take(MB).unwrap()));
        used.into_iter().for_each(|block| assert!(cache.add_or_evict(Unused(block, MB)).is_none()));
        assert_eq!([release(&mut cache), release(&mut cache), release(&mut cache)], [20, 4, 0]);
        assert_eq!(cache.bytes, IDLE_BYTES);
    }
}
