//! A table's list of filter blocks or index blocks. Like those blocks, it is pinned to the table if there is room, and
//! is otherwise an ordinary entry of the block cache.
//!
//! Invariant: only the blocks of a pinned list are pinned, so evicting a list releases nothing else.

use std::sync::{Arc, OnceLock};

use crate::table::fence::Fence;
use crate::table::format::BlockHandle;
use crate::table::meta_block::{IndexBlock, MetaBlock};
use crate::table::reader::TableContext;

/// A lazily loaded list of blocks.
pub(super) struct BlockList<T: MetaBlock> {
    pub(super) handle: BlockHandle,
    pinned: OnceLock<PinnedList<T>>,
}

/// A list that counts against the cache limit until it is dropped, as do its pinned blocks.
struct PinnedList<T: MetaBlock> {
    fence: Fence<LazyBlock<T>>,
    context: Arc<TableContext>,
}

/// A filter or index block of a pinned list.
pub(super) struct LazyBlock<T> {
    handle: BlockHandle,
    pinned: OnceLock<Arc<T>>,
}

/// A loaded list, for the duration of a lookup.
pub(super) enum ListRef<'a, T> {
    Pinned(&'a Fence<LazyBlock<T>>),
    Shared(Arc<IndexBlock>),
}

/// A block of a list.
pub(super) struct ListedBlock<'a, T> {
    pub(super) handle: BlockHandle,
    /// Where the decoded block is pinned; `None` if its list is not.
    pub(super) slot: Option<&'a OnceLock<Arc<T>>>,
}

impl<T: MetaBlock> BlockList<T> {
    /// A list that is not loaded yet.
    pub(super) fn new(handle: BlockHandle) -> Self {
        BlockList { handle, pinned: OnceLock::new() }
    }

    /// The list, if it is pinned.
    #[inline]
    pub(super) fn pinned(&self) -> Option<ListRef<'_, T>> {
        self.pinned.get().map(|list| ListRef::Pinned(&list.fence))
    }

    /// Where the block that covers `key` is pinned once it is loaded, if the list is pinned.
    #[inline]
    pub(super) fn slot_of(&self, key: &[u8]) -> Option<&OnceLock<Arc<T>>> {
        Some(&self.pinned.get()?.fence.floor(key)?.pinned)
    }

    /// Pins the decoded list. Returns `false` if there is no room.
    pub(super) fn pin(&self, decoded: &IndexBlock, context: &Arc<TableContext>) -> bool {
        let has_room = context.cache.pin(T::LIST_PIN, decoded.bytes_with::<LazyBlock<T>>());
        if has_room {
            let fence = decoded.map(|handle| LazyBlock { handle: *handle, pinned: OnceLock::new() });
            // If another reader was first, dropping this list releases its bytes.
            let _ = self.pinned.set(PinnedList { fence, context: Arc::clone(context) });
        }
        has_room
    }

    pub(super) fn pinned_blocks(&self) -> impl Iterator<Item = &Arc<T>> {
        self.pinned.get().into_iter().flat_map(PinnedList::blocks)
    }
}

impl<T: MetaBlock> PinnedList<T> {
    fn blocks(&self) -> impl Iterator<Item = &Arc<T>> {
        self.fence.items().iter().filter_map(|block| block.pinned.get())
    }
}

impl<T: MetaBlock> Drop for PinnedList<T> {
    fn drop(&mut self) {
        let pinned: usize = self.blocks().map(|block| block.bytes()).sum();
        if pinned > 0 {
            self.context.cache.unpin(T::PIN, pinned);
        }
        self.context.cache.unpin(T::LIST_PIN, self.fence.bytes());
    }
}

impl<'a, T> ListRef<'a, T> {
    pub(super) fn len(&self) -> usize {
        match self {
            ListRef::Pinned(fence) => fence.items().len(),
            ListRef::Shared(fence) => fence.items().len(),
        }
    }

    /// Index of the last block that begins at or before `key`.
    #[inline]
    pub(super) fn floor_index(&self, key: &[u8]) -> Option<usize> {
        match self {
            ListRef::Pinned(fence) => fence.floor_index(key),
            ListRef::Shared(fence) => fence.floor_index(key),
        }
    }

    /// The last block that begins at or before `key`.
    #[inline]
    pub(super) fn floor(&self, key: &[u8]) -> Option<ListedBlock<'a, T>> {
        self.get(self.floor_index(key)?)
    }

    #[inline]
    pub(super) fn get(&self, index: usize) -> Option<ListedBlock<'a, T>> {
        match *self {
            ListRef::Pinned(fence) => {
                fence.items().get(index).map(|block| ListedBlock { handle: block.handle, slot: Some(&block.pinned) })
            }
            ListRef::Shared(ref fence) => {
                fence.items().get(index).map(|handle| ListedBlock { handle: *handle, slot: None })
            }
        }
    }
}
