//! Short blocks of Lua, in pages of their own.
//!
//! Each script leaves a few strings, which Lua looks at again and again until it collects some thousand of them. Among the entries of the
//! memtable each would lie in another page, and be waited for. Lua is known by its alignment: it asks for that of malloc(3), and
//! hardly anybody else does. Who does gets a block that is as good.

use std::alloc::Layout;
use std::ptr::null_mut;
use std::sync::LazyLock;

use libmimalloc_sys::{mi_heap_malloc, mi_heap_new, mi_heap_t};

use crate::allocator::recent::{ALIGN, Class};

struct Heap(*mut mi_heap_t);

// SAFETY: a heap of mimalloc 3 serves all threads, each from pages of its own, and outlives them.
unsafe impl Send for Heap {}
// SAFETY: as above.
unsafe impl Sync for Heap {}

// SAFETY: it has no conditions, and does not come back to the allocator of the program.
static HEAP: LazyLock<Heap> = LazyLock::new(|| Heap(unsafe { mi_heap_new() }));

/// Whether a short block is one of these.
#[inline]
pub(super) fn has(layout: Layout) -> bool {
    layout.align() == ALIGN
}

/// A block of this class, which is freed as any other of mimalloc; null if there is no memory.
pub(super) fn take(class: Class) -> *mut u8 {
    // SAFETY: the heap is never deleted.
    if HEAP.0.is_null() { null_mut() } else { unsafe { mi_heap_malloc(HEAP.0, class.bytes()) }.cast() }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    #[test]
    fn they_share_no_page_with_others_of_their_length() {
        let pairs: Vec<_> = (0..1000).map(|_| (Box::new([1_u128; 3]), Box::new([2_u64; 6]))).collect();
        let page = |block: *const u8| block.addr() / 4096;
        let own: BTreeSet<_> = pairs.iter().map(|(own, _)| page(own.as_ptr().cast())).collect();
        assert!(pairs.iter().all(|(_, other)| !own.contains(&page(other.as_ptr().cast()))));
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "it is about threads themselves")]
    fn they_outlive_the_thread_that_has_asked() {
        let ask = |value: u128| std::thread::spawn(move || vec![vec![value; 5]; 100]).join().expect("it ends");
        let all: Vec<_> = (0..50).map(ask).collect();
        assert!(all.iter().zip(0..).all(|(blocks, value)| blocks.iter().flatten().all(|found| *found == value)));
    }
}
