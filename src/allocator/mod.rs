//! The global allocator: mimalloc, with a separate mapping for each large block (`large`). Small blocks are reused through a
//! per-thread cache (`recent`).
//!
//! mimalloc 3 packs blocks of up to 512 KB into 4 MB areas, and returns an area to the system only when all of it is
//! free. Values of 100 KB arrive by the hundred, and each one that stayed in the block cache retained an area: 460 MB
//! on top of 530 MB in use.
//!
//! Invariant: a block is freed and resized by the part that allocated it, because its layout alone chooses the part.

#![expect(unsafe_code, reason = "an allocator needs unsafe code; the measurements above justify it")]

mod large;
mod recent;

use std::alloc::{GlobalAlloc, Layout};
use std::time::Duration;

use annulus_env::os::{memory_limit, repeat_in_background};
use mimalloc::MiMalloc;

use crate::allocator::recent::Class;

/// Freed large blocks take at most this fraction of the memory limit, of which the node's budgets leave a tenth.
const CACHE_DIVISOR: u64 = 16;
/// How long such a block stays without being used, at least.
const CACHE_PERIOD: Duration = Duration::from_secs(1);

/// Keeps more freed large blocks for as long as they are reused, which halves the CPU time of requests with large values.
pub(crate) fn enlarge_cache() {
    if let Some(limit) = memory_limit()
        && repeat_in_background("allocator", CACHE_PERIOD, large::release_unused).is_ok()
    {
        large::set_cache_limit((limit.bytes() / CACHE_DIVISOR) as usize);
    }
}

/// The program's global allocator.
pub(crate) struct Allocator;

// SAFETY: each part serves only layouts whose size and alignment it can provide.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        match Class::of(layout) {
            Some(class) => class.take(),
            None if large::has(layout) => large::take(layout.size()),
            // SAFETY: the caller's guarantee.
            None => unsafe { MiMalloc.alloc(layout) },
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if large::has(layout) {
            return large::take_zeroed(layout.size());
        }
        // SAFETY: the caller's guarantee.
        let Some(class) = Class::of(layout) else { return unsafe { MiMalloc.alloc_zeroed(layout) } };
        let block = class.take();
        if !block.is_null() {
            // SAFETY: the block is at least this long.
            unsafe { block.write_bytes(0, layout.size()) };
        }
        block
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the block was allocated with the same layout.
        unsafe {
            match Class::of(layout) {
                Some(class) => class.give(block),
                _ if large::has(layout) => large::give(block, layout.size()),
                _ => MiMalloc.dealloc(block, layout),
            }
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that `bytes` is a valid size for this alignment.
        let wanted = unsafe { Layout::from_size_align_unchecked(bytes, layout.align()) };
        match (Class::of(layout), Class::of(wanted)) {
            (Some(old), Some(new)) if old == new => return block,
            (None, None) if large::has(layout) && large::has(wanted) => {
                // SAFETY: the block is large, and has this size.
                if let Some(resized) = unsafe { large::resize(block, layout.size(), bytes) } {
                    return resized;
                }
            }
            (None, None) if !large::has(layout) && !large::has(wanted) => {
                // SAFETY: the caller's guarantee; the old and the new block both belong to mimalloc.
                return unsafe { MiMalloc.realloc(block, layout, bytes) };
            }
            _ => {}
        }
        // SAFETY: the blocks do not overlap, and both are long enough for the copy.
        unsafe {
            let grown = self.alloc(wanted);
            if !grown.is_null() {
                grown.copy_from_nonoverlapping(block, layout.size().min(bytes));
                self.dealloc(block, layout);
            }
            grown
        }
    }
}

/// Serialises the tests that measure the process's memory or allocate megabytes.
#[cfg(test)]
static MEMORY_TESTS: parking_lot::Mutex<()> = parking_lot::Mutex::new(());

#[cfg(test)]
mod tests {
    use annulus::env::os::usage;

    #[test]
    fn surviving_large_block_retains_only_its_own_memory() {
        const BLOCK: usize = 100_000;
        let _alone = crate::allocator::MEMORY_TESTS.lock();
        let before = usage().resident_bytes;
        let mut blocks: Vec<Vec<u8>> = (0..2000).map(|index| vec![index as u8 | 1; BLOCK]).collect();
        assert!(usage().resident_bytes > before + 1900 * BLOCK as u64);
        let mut index = 0;
        blocks.retain(|_| {
            index += 1;
            index % 20 == 0
        });
        let held = usage().resident_bytes.saturating_sub(before);
        assert!(held < 2 * (blocks.len() * BLOCK) as u64, "{held} bytes are held for {} blocks", blocks.len());
    }

    #[test]
    fn blocks_keep_their_bytes_as_they_grow_and_shrink() {
        let _alone = crate::allocator::MEMORY_TESTS.lock();
        let mut block = Vec::new();
        for round in 0..20_000_u32 {
            block.extend_from_slice(&round.to_le_bytes());
        }
        (0..9).for_each(|_| block.extend_from_slice(&vec![7; 1 << 20]));
        block.truncate(3_000_001);
        block.shrink_to_fit();
        assert!(block[80_000..].iter().all(|byte| *byte == 7));
        block.truncate(80_000);
        block.shrink_to_fit();
        assert!(block.chunks(4).zip(0..).all(|(bytes, round): (_, u32)| *bytes == round.to_le_bytes()));
        block.truncate(40_000);
        block.shrink_to_fit();
        assert!(block.chunks(4).zip(0..).all(|(bytes, round): (_, u32)| *bytes == round.to_le_bytes()));
        // The freed blocks of this size were not zero.
        assert!(vec![0_u8; 1 << 20].iter().all(|byte| *byte == 0));
    }
}
