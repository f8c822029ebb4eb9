//! Parts of a table's index and its filters: decoded once, then pinned to the open table or held by the cache.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::OnceLock;

use crate::storage::cache::Cached;
use crate::storage::table::bloom::Bloom;
use crate::storage::table::entries::EntriesCursor;
use crate::storage::table::fence::Fence;
use crate::storage::table::format::{BlockKind, BlockPlace};
use crate::storage::table::reader::TableContext;

/// A part of a table's index: the places of some data blocks by their first keys.
pub(crate) type IndexPart = Fence<BlockPlace>;

/// A filter or a part of the index: where it lies, and itself once it was read and pinned.
pub(crate) struct Part<T> {
    /// Where it lies.
    pub(crate) place: BlockPlace,
    /// Itself, once it is pinned.
    pub(crate) kept: OnceLock<Arc<T>>,
}

impl<T> Part<T> {
    /// A part that was not read yet.
    pub(crate) fn new(place: BlockPlace) -> Self {
        Part { place, kept: OnceLock::new() }
    }
}

/// All filters of a table, or all parts of its index, by the keys where they begin. What is pinned of them counts until they
/// go.
pub(crate) struct Parts<T: Kept> {
    fence: Fence<Part<T>>,
    context: Arc<TableContext>,
}

impl<T: Kept> Parts<T> {
    /// Parts of which nothing was read yet.
    pub(crate) fn new(fence: Fence<Part<T>>, context: &Arc<TableContext>) -> Self {
        Parts { fence, context: Arc::clone(context) }
    }

    /// Those that are pinned.
    pub(crate) fn pinned(&self) -> impl Iterator<Item = &Arc<T>> {
        self.fence.items().iter().filter_map(|part| part.kept.get())
    }
}

impl<T: Kept> Deref for Parts<T> {
    type Target = Fence<Part<T>>;

    #[inline]
    fn deref(&self) -> &Fence<Part<T>> {
        &self.fence
    }
}

impl<T: Kept> Drop for Parts<T> {
    fn drop(&mut self) {
        let pinned: usize = self.pinned().map(|kept| kept.bytes()).sum();
        if pinned > 0 {
            self.context.cache.unpin(pinned);
        }
    }
}

/// What a [`Part`] may be.
pub(crate) trait Kept: Sized {
    /// What its block holds.
    const KIND: BlockKind;

    /// From a block's contents, or what is wrong with them.
    fn decode(contents: Arc<[u8]>) -> Result<Self, &'static str>;
    /// Bytes of memory, about.
    fn bytes(&self) -> usize;
    /// As the cache holds it.
    fn to_cached(this: &Arc<Self>) -> Cached;
    /// What the cache held, if it is of this kind.
    fn of_cached(cached: Cached) -> Option<Arc<Self>>;
}

impl Kept for Bloom {
    const KIND: BlockKind = BlockKind::Filter;

    fn decode(contents: Arc<[u8]>) -> Result<Self, &'static str> {
        Bloom::decode(&contents)
    }

    fn bytes(&self) -> usize {
        self.bytes()
    }

    fn to_cached(this: &Arc<Self>) -> Cached {
        Cached::Filter(Arc::clone(this))
    }

    fn of_cached(cached: Cached) -> Option<Arc<Self>> {
        if let Cached::Filter(filter) = cached { Some(filter) } else { None }
    }
}

impl Kept for IndexPart {
    const KIND: BlockKind = BlockKind::Index;

    fn decode(contents: Arc<[u8]>) -> Result<Self, &'static str> {
        decode_fence(contents, |place| place)
    }

    fn bytes(&self) -> usize {
        self.bytes()
    }

    fn to_cached(this: &Arc<Self>) -> Cached {
        Cached::Index(Arc::clone(this))
    }

    fn of_cached(cached: Cached) -> Option<Arc<Self>> {
        if let Cached::Index(index) = cached { Some(index) } else { None }
    }
}

/// The items of a fence or an index block.
pub(crate) fn decode_fence<T>(contents: Arc<[u8]>, item: impl Fn(BlockPlace) -> T) -> Result<Fence<T>, &'static str> {
    let mut fence = Fence::new();
    let mut cursor = EntriesCursor::default();
    cursor.open(contents).map_err(|_| "an index holds no entries")?;
    while cursor.advance().map_err(|_| "an index holds no entries")? {
        let place = BlockPlace::decode(cursor.value()).map_err(|_| "an index entry does not decode")?;
        fence.push(cursor.key(), item(place));
    }
    fence.finish();
    Ok(fence)
}

/// A part that is looked into: pinned, or held for this lookup.
pub(crate) enum Held<'a, T> {
    /// By the open table.
    Pinned(&'a T),
    /// By whoever looks.
    Shared(Arc<T>),
}

impl<T> Deref for Held<'_, T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        match self {
            Held::Pinned(part) => part,
            Held::Shared(part) => part,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::decode_fence;
    use crate::codec::any_bytes;
    use crate::storage::table::entries::EntriesBuilder;
    use crate::storage::table::format::BlockPlace;

    #[test]
    fn any_bytes_are_no_index_or_one_that_can_be_searched() {
        let mut entries = EntriesBuilder::default();
        for key in 0..40_u64 {
            let mut place = Vec::new();
            BlockPlace { offset: key * 100, bytes: 100 }.encode(&mut place);
            entries.add(&key.to_be_bytes(), &place);
        }
        any_bytes::check(vec![entries.finish().to_vec()], |bytes| {
            if let Ok(fence) = decode_fence(bytes.into(), |place| place) {
                let found = fence.floor_index(&[0, 0, 0, 0, 0, 0, 0, 7]);
                assert!(found.is_none_or(|index| index < fence.items().len()));
            }
        });
    }
}
