//! A per-thread LIFO cache of freed small blocks.
//!
//! mimalloc reuses a freed block only after all others in its page, so commands that allocate a few dozen blocks each
//! cycle through megabytes and miss the CPU cache at every step. The block freed last is still in the core's cache.
//!
//! Invariant: a small block always has the full size of its class, so it can serve any request of that class. The
//! classes are mimalloc's, so this wastes no memory.

use std::alloc::Layout;
use std::cell::Cell;
use std::ptr::null_mut;

use libmimalloc_sys::{mi_free, mi_malloc};

/// Larger blocks are not cached.
const SHORT_BYTES: usize = 8 << 10;
/// The alignment of all small blocks, and the step between the smallest classes.
const ALIGN: usize = 16;
const CLASSES: usize = Class::of_bytes(SHORT_BYTES).0 + 1;
/// Maximum number and total size of cached blocks per class and thread.
const KEPT_BLOCKS: usize = 256;
const KEPT_BYTES: usize = 128 << 10;

/// A size class: 16, 32, 48, 64, and then four per doubling.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Class(usize);

/// The free list of one class. Each block starts with the address of the next.
struct Stack {
    top: Cell<*mut u8>,
    count: Cell<usize>,
}

struct Recent([Stack; CLASSES]);

thread_local! {
    static RECENT: Recent = const { Recent([const { Stack { top: Cell::new(null_mut()), count: Cell::new(0) } }; CLASSES]) };
}

impl Class {
    /// The class of a layout, if it is small.
    #[inline]
    pub(super) fn of(layout: Layout) -> Option<Class> {
        (layout.size() <= SHORT_BYTES && layout.align() <= ALIGN).then(|| Class::of_bytes(layout.size()))
    }

    #[inline]
    const fn of_bytes(bytes: usize) -> Class {
        let steps = bytes.saturating_sub(1) / ALIGN;
        let doublings = (steps | 4).ilog2() as usize - 2;
        Class(4 * doublings + (steps >> doublings))
    }

    #[inline]
    pub(super) fn bytes(self) -> usize {
        let doublings = (self.0 / 4).saturating_sub(1);
        ((self.0 - 4 * doublings + 1) * ALIGN) << doublings
    }

    /// Allocates a block of this class; null if there is no memory.
    #[inline]
    pub(super) fn take(self) -> *mut u8 {
        match RECENT.try_with(|recent| recent.0[self.0].pop()) {
            Ok(Some(block)) => block,
            // Do not pass an alignment: mimalloc 3 would then use the next larger class unless the size is a power of
            // two.
            //
            // SAFETY: like malloc(3), it aligns to 16 bytes any size that is a multiple of 16.
            _ => unsafe { mi_malloc(self.bytes()) }.cast(),
        }
    }

    /// Frees a block.
    ///
    /// # Safety
    /// The block must come from [`Class::take`] of this class, on any thread, and must no longer be used.
    #[inline]
    pub(super) unsafe fn give(self, block: *mut u8) {
        let keep = |recent: &Recent| {
            let Stack { top, count } = &recent.0[self.0];
            let has_room = count.get() < KEPT_BLOCKS && count.get() * self.bytes() < KEPT_BYTES;
            if has_room {
                // SAFETY: we own the block now, and it is large and aligned enough for a pointer.
                unsafe { block.cast::<*mut u8>().write(top.replace(block)) };
                count.set(count.get() + 1);
            }
            has_room
        };
        if RECENT.try_with(keep) != Ok(true) {
            // SAFETY: mimalloc allocated it.
            unsafe { mi_free(block.cast()) }
        }
    }
}

impl Stack {
    #[inline]
    fn pop(&self) -> Option<*mut u8> {
        self.count.set(self.count.get().checked_sub(1)?);
        // SAFETY: the list has `count` blocks, and `give` wrote the address of the next into each.
        Some(self.top.replace(unsafe { self.top.get().cast::<*mut u8>().read() }))
    }
}

/// An exiting thread frees its cache; later frees bypass it.
impl Drop for Recent {
    fn drop(&mut self) {
        for stack in &self.0 {
            while let Some(block) = stack.pop() {
                // SAFETY: as in `give`.
                unsafe { mi_free(block.cast()) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus::env::os::usage;

    use super::{CLASSES, Class, SHORT_BYTES};

    #[test]
    fn each_length_has_the_least_class_that_holds_it() {
        for bytes in 1..=SHORT_BYTES {
            let class = Class::of_bytes(bytes);
            assert!(class.0 < CLASSES && class.bytes() >= bytes, "{bytes}");
            assert!(class.0 == 0 || Class(class.0 - 1).bytes() < bytes, "{bytes}");
        }
        assert_eq!([0, 3, 4, 7, 8].map(|class| Class(class).bytes()), [16, 64, 80, 128, 160]);
    }

    #[test]
    fn a_block_is_aligned_and_no_longer_than_its_class() {
        let _alone = crate::allocator::MEMORY_TESTS.lock();
        for class in (0..CLASSES).map(Class) {
            let blocks: Vec<_> = (0..1000).map(|_| vec![1_u8; class.bytes()]).collect();
            for block in blocks.iter().map(Vec::as_ptr) {
                // SAFETY: mimalloc allocated it.
                let bytes = unsafe { libmimalloc_sys::mi_usable_size(block.cast()) };
                assert_eq!((bytes, block.addr() % super::ALIGN), (class.bytes(), 0));
            }
        }
    }

    #[test]
    fn the_block_that_was_freed_last_is_taken_first() {
        let blocks = [vec![1_u8; 100], vec![2; 100]];
        let last = blocks[1].as_ptr();
        drop(blocks);
        let next = std::hint::black_box(vec![0_u8; 110]);
        assert!(next.as_ptr() == last && next.iter().all(|byte| *byte == 0));
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "it is about threads themselves")]
    fn threads_that_end_leave_nothing_behind() {
        let _alone = crate::allocator::MEMORY_TESTS.lock();
        let fill = || (1..=64).flat_map(|steps| (0..16).map(move |_| vec![1_u8; 128 * steps])).collect::<Vec<_>>();
        let before = usage().resident_bytes;
        for _ in 0..500 {
            std::thread::spawn(move || drop(std::hint::black_box(fill()))).join().expect("it ends");
        }
        // Each thread cached more than a megabyte.
        let held = usage().resident_bytes.saturating_sub(before);
        assert!(held < 300 << 20, "{held}");
    }
}
