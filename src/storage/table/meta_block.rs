//! A table's index blocks and filter blocks: decoded on first use, then pinned to the table or stored in the block
//! cache.

use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use crate::cache::{CacheEntry, PinKind};
use crate::table::bloom::Bloom;
use crate::table::entries::BlockCursor;
use crate::table::fence::Fence;
use crate::table::format::{BlockHandle, BlockKind};
use crate::table::reader::TableContext;

/// A decoded index block: handles of data blocks by their first keys.
pub(crate) type IndexBlock = Fence<BlockHandle>;

/// A lazily loaded filter or index block.
pub(crate) struct LazyBlock<T> {
    pub(crate) handle: BlockHandle,
    /// The decoded block, once it is pinned.
    pub(crate) pinned: OnceLock<Arc<T>>,
}

impl<T> LazyBlock<T> {
    /// A block that is not loaded yet.
    pub(crate) fn new(handle: BlockHandle) -> Self {
        LazyBlock { handle, pinned: OnceLock::new() }
    }
}

/// All filter blocks or all index blocks of a table, by first key. This list and its pinned blocks count against the
/// cache limit until it is dropped.
pub(crate) struct LazyBlocks<T: MetaBlock> {
    fence: Fence<LazyBlock<T>>,
    context: Arc<TableContext>,
}

impl<T: MetaBlock> LazyBlocks<T> {
    /// Wraps a fence of blocks that are not loaded yet.
    pub(crate) fn new(fence: Fence<LazyBlock<T>>, context: &Arc<TableContext>) -> Self {
        context.cache.pin(PinKind::Fence, fence.bytes());
        LazyBlocks { fence, context: Arc::clone(context) }
    }

    /// The pinned blocks.
    pub(crate) fn pinned(&self) -> impl Iterator<Item = &Arc<T>> {
        self.fence.items().iter().filter_map(|block| block.pinned.get())
    }
}

impl<T: MetaBlock> Deref for LazyBlocks<T> {
    type Target = Fence<LazyBlock<T>>;

    #[inline]
    fn deref(&self) -> &Fence<LazyBlock<T>> {
        &self.fence
    }
}

impl<T: MetaBlock> Drop for LazyBlocks<T> {
    fn drop(&mut self) {
        let pinned: usize = self.pinned().map(|block| block.bytes()).sum();
        if pinned > 0 {
            self.context.cache.unpin(T::PIN, pinned);
        }
        self.context.cache.unpin(PinKind::Fence, self.fence.bytes());
    }
}

/// A decoded filter or index block that a [`LazyBlock`] can load.
pub(crate) trait MetaBlock: Sized {
    /// The kind of the stored block.
    const KIND: BlockKind;
    /// How the cache counts it once it is pinned.
    const PIN: PinKind;

    /// Decodes a block's contents, or describes the corruption.
    fn decode(contents: Arc<[u8]>) -> Result<Self, &'static str>;
    /// Approximate memory use in bytes.
    fn bytes(&self) -> usize;
    /// Converts it to a cache entry.
    fn to_cached(this: &Arc<Self>) -> CacheEntry;
    /// Extracts it from a cache entry of this kind.
    fn from_cached(cached: CacheEntry) -> Option<Arc<Self>>;
}

impl MetaBlock for Bloom {
    const KIND: BlockKind = BlockKind::Filter;
    const PIN: PinKind = PinKind::Filter;

    fn decode(contents: Arc<[u8]>) -> Result<Self, &'static str> {
        Bloom::decode(&contents)
    }

    fn bytes(&self) -> usize {
        self.bytes()
    }

    fn to_cached(this: &Arc<Self>) -> CacheEntry {
        CacheEntry::Filter(Arc::clone(this))
    }

    fn from_cached(cached: CacheEntry) -> Option<Arc<Self>> {
        if let CacheEntry::Filter(filter) = cached { Some(filter) } else { None }
    }
}

impl MetaBlock for IndexBlock {
    const KIND: BlockKind = BlockKind::Index;
    const PIN: PinKind = PinKind::Index;

    fn decode(contents: Arc<[u8]>) -> Result<Self, &'static str> {
        decode_fence(contents, |handle| handle)
    }

    fn bytes(&self) -> usize {
        self.bytes()
    }

    fn to_cached(this: &Arc<Self>) -> CacheEntry {
        CacheEntry::Index(Arc::clone(this))
    }

    fn from_cached(cached: CacheEntry) -> Option<Arc<Self>> {
        if let CacheEntry::Index(index) = cached { Some(index) } else { None }
    }
}

/// Decodes a fence or index block.
pub(crate) fn decode_fence<T>(contents: Arc<[u8]>, item: impl Fn(BlockHandle) -> T) -> Result<Fence<T>, &'static str> {
    let mut fence = Fence::new();
    let mut cursor = BlockCursor::default();
    cursor.open(contents).map_err(|_| "empty index block")?;
    while cursor.advance().map_err(|_| "empty index block")? {
        let handle = BlockHandle::decode(cursor.value()).map_err(|_| "cannot decode an index entry")?;
        fence.push(cursor.key(), item(handle));
    }
    fence.finish();
    Ok(fence)
}

/// A reference to a filter or index block for the duration of a lookup.
pub(crate) enum BlockRef<'a, T> {
    /// Borrowed from the table.
    Pinned(&'a T),
    /// Shared with the cache.
    Shared(Arc<T>),
}

impl<T> Deref for BlockRef<'_, T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        match self {
            BlockRef::Pinned(block) => block,
            BlockRef::Shared(block) => block,
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::codec::any_bytes;

    use super::decode_fence;
    use crate::table::entries::BlockBuilder;
    use crate::table::format::BlockHandle;

    #[test]
    fn arbitrary_bytes_are_rejected_or_searchable() {
        let mut entries = BlockBuilder::default();
        for key in 0..40_u64 {
            let mut handle = Vec::new();
            BlockHandle { offset: key * 100, bytes: 100 }.encode(&mut handle);
            entries.add(&key.to_be_bytes(), &handle);
        }
        any_bytes::check(vec![entries.finish().to_vec()], |bytes| {
            if let Ok(fence) = decode_fence(bytes.into(), |handle| handle) {
                let found = fence.floor_index(&[0, 0, 0, 0, 0, 0, 0, 7]);
                assert!(found.is_none_or(|index| index < fence.items().len()));
            }
        });
    }
}
