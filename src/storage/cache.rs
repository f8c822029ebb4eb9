//! The block cache: decompressed data blocks, index blocks and Bloom filters read from SSTables.
//!
//! Every lookup consults filters and indexes, so these are *pinned* to their table as long as they take at most three
//! quarters of the limit. A pinned entry needs no cache lookup and is never evicted by a data block (measured: this
//! saves a tenth of the cost of an absent key, and half that of a hot one). Beyond that share, they compete with data
//! blocks. Indexes leave room for all filters: a lookup needs a filter of each run but only one index block, which is
//! also much smaller.
//!
//! Keys are ordered by hash, so the neighbours of a hot record are cold. A lookup therefore caches a record of medium
//! size without the rest of its block, which lets four times as many records of 1 KB stay in memory.
//!
//! A table's list of filter blocks counts as a filter. Its list of index blocks saves a read for all its keys, so those
//! lists may take an eighth of the limit even after indexes have filled their share.
//!
//! Invariant: the cache is bounded in bytes, including pinned entries, which leave about an eighth to the others.
//!
//! Invariant: a table number is never reused within a process, so an entry cannot be mistaken for another table's.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_base::metrics::StripedCounter;
use foldhash::fast::FixedState;
use parking_lot::Mutex;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};

use crate::table::{Bloom, IndexBlock, KeyHash};

/// Overhead of an entry in bytes, on top of its contents.
const ENTRY_BYTES: u64 = 96;
/// Expected size of an entry, used to size the cache's hash table.
const TYPICAL_BYTES: u64 = 2048;
/// Number of cache keys for the records of one data block. Every stored data block is longer than this.
const RECORD_KEYS: u64 = 16;

/// Identifies a block by table number and file offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct BlockKey {
    pub(crate) table: u64,
    pub(crate) offset: u64,
}

impl BlockKey {
    /// The cache key for a record of this data block: an offset inside the block. Two records may have the same.
    #[inline]
    pub(crate) fn record(self, hash: KeyHash) -> BlockKey {
        self.inside(hash.index(RECORD_KEYS))
    }

    /// All cache keys that records of this data block can have.
    pub(crate) fn records(self) -> impl Iterator<Item = BlockKey> {
        (0..RECORD_KEYS).map(move |index| self.inside(index))
    }

    fn inside(self, index: u64) -> BlockKey {
        BlockKey { offset: self.offset.wrapping_add(1 + index), ..self }
    }
}

/// A cached block, by kind.
#[derive(Clone, Debug)]
pub(crate) enum CacheEntry {
    /// Contents of a data block.
    Block(Arc<[u8]>),
    /// One entry of a data block: its key, followed by its value.
    Record { bytes: Arc<[u8]>, key_len: u32 },
    /// An index block, or a table's list of filter or index blocks.
    Index(Arc<IndexBlock>),
    /// A Bloom filter.
    Filter(Arc<Bloom>),
}

#[derive(Clone)]
struct ByteWeighter;

impl Weighter<BlockKey, CacheEntry> for ByteWeighter {
    fn weight(&self, _: &BlockKey, cached: &CacheEntry) -> u64 {
        let contents = match cached {
            CacheEntry::Block(bytes) | CacheEntry::Record { bytes, .. } => bytes.len(),
            CacheEntry::Index(index) => index.bytes(),
            CacheEntry::Filter(filter) => filter.bytes(),
        };
        contents as u64 + ENTRY_BYTES
    }
}

/// What a table pins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PinKind {
    /// The list of a table's index blocks.
    IndexList,
    /// A filter block, or the list of them.
    Filter,
    Index,
}

/// Bytes of pinned entries.
#[derive(Debug, Default)]
struct PinnedBytes {
    total: u64,
    index_lists: u64,
    filters: u64,
    /// The size of the filters of all live tables, whether pinned or not.
    all_filters: u64,
    /// What the capacity for other entries was last reduced by. At least `total`.
    reserved: u64,
}

impl PinnedBytes {
    fn update(&mut self, kind: PinKind, change: impl Fn(u64) -> u64) {
        self.total = change(self.total);
        match kind {
            PinKind::IndexList => self.index_lists = change(self.index_lists),
            PinKind::Filter => self.filters = change(self.filters),
            PinKind::Index => {}
        }
    }
}

/// The memory that the Bloom filters of a store need. Lookups read filters from disk if it exceeds the limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FilterMemory {
    /// The size of the filters of all SSTables.
    pub needed_bytes: u64,
    /// The part of the block cache that filters may take.
    pub limit_bytes: u64,
}

/// The block cache, shared by all tables of an engine.
pub(crate) struct BlockCache {
    // Clients cannot choose table numbers or offsets, so a fixed hash seed is safe.
    cache: Cache<BlockKey, CacheEntry, ByteWeighter, FixedState>,
    limit: u64,
    pinned: Mutex<PinnedBytes>,
    hits: StripedCounter,
    misses: AtomicU64,
    waits: AtomicU64,
}

/// Hit and miss counts of data block lookups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheStats {
    /// Blocks found in the cache.
    pub hits: u64,
    /// Blocks read from a file.
    pub misses: u64,
    /// Misses that also missed the OS page cache, so that the lookup waited for the device.
    pub waits: u64,
}

impl BlockCache {
    pub(crate) fn new(bytes: u64) -> Self {
        let options = OptionsBuilder::new()
            .estimated_items_capacity((bytes / TYPICAL_BYTES).max(16) as usize)
            .weight_capacity(bytes)
            .build()
            .expect("both capacities are set");
        let cache = Cache::with_options(options, ByteWeighter, FixedState::default(), DefaultLifecycle::default());
        BlockCache {
            cache,
            limit: bytes,
            pinned: Mutex::default(),
            hits: StripedCounter::default(),
            misses: AtomicU64::new(0),
            waits: AtomicU64::new(0),
        }
    }

    /// Reserves `bytes` of the limit for data that a table pins. Returns `false` if there is no room for that kind.
    pub(crate) fn pin(&self, kind: PinKind, bytes: usize) -> bool {
        let mut pinned = self.pinned.lock();
        let unpinned_filters = pinned.all_filters.saturating_sub(pinned.filters);
        let room = match kind {
            PinKind::IndexList => (self.limit / 8).saturating_sub(pinned.index_lists),
            PinKind::Filter => self.pin_limit().saturating_sub(pinned.total - pinned.index_lists),
            PinKind::Index => self.pin_limit().saturating_sub(pinned.total + unpinned_filters),
        };
        if bytes as u64 > room {
            return false;
        }
        pinned.update(kind, |sum| sum + bytes as u64);
        self.resize(&mut pinned);
        true
    }

    /// Releases pinned bytes.
    pub(crate) fn unpin(&self, kind: PinKind, bytes: usize) {
        let mut pinned = self.pinned.lock();
        pinned.update(kind, |sum| sum.saturating_sub(bytes as u64));
        self.resize(&mut pinned);
    }

    /// Sets the size of the filters of all live tables.
    pub(crate) fn expect_filters(&self, bytes: u64) {
        self.pinned.lock().all_filters = bytes;
    }

    pub(crate) fn filter_memory(&self) -> FilterMemory {
        FilterMemory { needed_bytes: self.pinned.lock().all_filters, limit_bytes: self.pin_limit() }
    }

    fn pin_limit(&self) -> u64 {
        self.limit / 4 * 3
    }

    /// Resizes in steps, because each resize locks every shard and rounds down its number of ghost entries.
    fn resize(&self, pinned: &mut PinnedBytes) {
        let step = self.limit / 256;
        if !(pinned.total..=pinned.total + 2 * step).contains(&pinned.reserved) {
            pinned.reserved = pinned.total + step;
            self.cache.set_capacity(self.limit.saturating_sub(pinned.reserved));
        }
    }

    #[inline]
    pub(crate) fn get(&self, key: &BlockKey) -> Option<CacheEntry> {
        self.cache.get(key)
    }

    /// Inserts an entry, which may be evicted later.
    pub(crate) fn insert(&self, key: BlockKey, cached: CacheEntry) {
        self.cache.insert(key, cached);
    }

    /// Removes an entry that will not be requested again.
    pub(crate) fn remove(&self, key: &BlockKey) {
        self.cache.remove(key);
    }

    /// Counts a data block found in the cache.
    #[inline]
    pub(crate) fn record_hit(&self) {
        self.hits.add(1);
    }

    /// Counts a data block read from a file, and whether the read waited for the device.
    pub(crate) fn record_miss(&self, has_waited: bool) {
        self.misses.fetch_add(1, Ordering::Relaxed);
        self.waits.fetch_add(u64::from(has_waited), Ordering::Relaxed);
    }

    pub(crate) fn stats(&self) -> CacheStats {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        CacheStats { hits: self.hits.read(), misses: load(&self.misses), waits: load(&self.waits) }
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.cache.weight() + self.pinned.lock().total
    }

    pub(crate) fn limit_bytes(&self) -> u64 {
        self.limit
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::{BlockCache, BlockKey, CacheEntry, FilterMemory, PinKind};

    #[test]
    fn the_cache_stays_below_its_limit() {
        let cache = BlockCache::new(1 << 20);
        for offset in 0..2000 {
            cache.insert(BlockKey { table: 1, offset }, CacheEntry::Block(Arc::from([7; 4000])));
            assert!(cache.used_bytes() <= cache.limit_bytes());
        }
        let kept = (0..2000).filter(|&offset| cache.get(&BlockKey { table: 1, offset }).is_some()).count();
        assert!((100..=262).contains(&kept), "{kept} blocks of 4000 bytes are in 1 MB");
        assert!(cache.get(&BlockKey { table: 2, offset: 0 }).is_none());
    }

    #[test]
    fn pinned_bytes_use_at_most_three_quarters_of_the_limit() {
        let cache = BlockCache::new(1 << 20);
        let fill = || {
            (0..2000)
                .for_each(|offset| cache.insert(BlockKey { table: 1, offset }, CacheEntry::Block([7; 4000].into())))
        };
        fill();
        assert!(cache.used_bytes() > 900_000);
        assert!(cache.pin(PinKind::Filter, 400_000));
        assert!(!cache.pin(PinKind::Filter, 400_000), "more than three quarters");
        assert!(cache.used_bytes() <= cache.limit_bytes() + 16, "{}", cache.used_bytes());
        fill();
        assert!(cache.used_bytes() <= cache.limit_bytes() + 16, "{}", cache.used_bytes());
        cache.unpin(PinKind::Filter, 400_000);
        assert!(cache.pin(PinKind::Filter, 500_000));
    }

    #[test]
    fn small_pins_rarely_resize_the_cache() {
        let cache = BlockCache::new(1 << 20);
        assert!(cache.pin(PinKind::Filter, 100));
        let capacity = cache.cache.capacity();
        assert!(cache.pin(PinKind::Filter, 4000));
        cache.unpin(PinKind::Filter, 100);
        assert_eq!(cache.cache.capacity(), capacity);
        assert!(cache.pin(PinKind::Filter, 4000));
        assert!(cache.cache.capacity() < capacity);
    }

    #[test]
    fn indexes_leave_room_for_all_filters() {
        let cache = BlockCache::new(1000);
        cache.expect_filters(600);
        assert!(cache.pin(PinKind::IndexList, 50) && cache.pin(PinKind::Filter, 200));
        assert!(!cache.pin(PinKind::Index, 101) && cache.pin(PinKind::Index, 100));
        assert!(!cache.pin(PinKind::IndexList, 76) && cache.pin(PinKind::IndexList, 75));
        assert!(cache.pin(PinKind::Filter, 450) && !cache.pin(PinKind::Filter, 1));
        assert_eq!(cache.filter_memory(), FilterMemory { needed_bytes: 600, limit_bytes: 750 });
    }
}
