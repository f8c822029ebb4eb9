//! A table's index blocks and filter blocks: decoded on first use, then pinned to the table or stored in the block
//! cache.

use std::ops::Deref;
use std::sync::Arc;

use crate::cache::{CacheEntry, PinKind};
use crate::table::bloom::Bloom;
use crate::table::entries::BlockCursor;
use crate::table::fence::Fence;
use crate::table::format::{BlockHandle, BlockKind};

/// A decoded index block or list of blocks: handles by their first keys.
pub(crate) type IndexBlock = Fence<BlockHandle>;

/// A decoded filter or index block.
pub(crate) trait MetaBlock: Sized {
    /// The kind of the stored block.
    const KIND: BlockKind;
    /// How the cache counts it once it is pinned.
    const PIN: PinKind;
    /// How the cache counts a pinned list of such blocks.
    const LIST_PIN: PinKind;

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
    const LIST_PIN: PinKind = PinKind::Filter;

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
    const LIST_PIN: PinKind = PinKind::IndexList;

    fn decode(contents: Arc<[u8]>) -> Result<Self, &'static str> {
        decode_fence(contents)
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
fn decode_fence(contents: Arc<[u8]>) -> Result<IndexBlock, &'static str> {
    let mut fence = Fence::new();
    let mut cursor = BlockCursor::default();
    cursor.open(contents).map_err(|_| "empty index block")?;
    while cursor.advance().map_err(|_| "empty index block")? {
        let handle = BlockHandle::decode(cursor.value()).map_err(|_| "cannot decode an index entry")?;
        fence.push(cursor.key(), handle);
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
            if let Ok(fence) = decode_fence(bytes.into()) {
                let found = fence.floor_index(&[0, 0, 0, 0, 0, 0, 0, 7]);
                assert!(found.is_none_or(|index| index < fence.items().len()));
            }
        });
    }
}
