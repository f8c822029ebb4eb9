//! The replica's part of cache mode: its limit and state, the size of its data, and the recent accesses to keys.
//!
//! The limit is compared with *live* data: the engine counts [`entry_size`] of each key's current record, so a delete
//! frees its bytes at once, long before compaction frees the disk space. The deletes are in `services/eviction.rs`.

mod access;
mod sample;

pub(crate) use access::{KeyAccess, access_hash};
pub(crate) use sample::{Sample, SampleCursors, SampledKey};

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use annulus_base::types::{DATABASES, Database, PartitionId};
use annulus_model::causality::{RecordView, Version};
use annulus_model::collection::{has_chunks, large_bytes};
use annulus_storage::ScanLimit;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::replica::eviction::access::AccessTable;
use crate::replica::key::{decode_key, key_head};
use crate::replica::{Failure, Replica};

/// The key in database 0 in which an unfinished restore records its progress. It is never evicted.
pub const RESTORE_MARKER_KEY: &[u8] = b"annulus:unfinished-restore";
/// The same for the checkpoint of a live import.
pub const IMPORT_CHECKPOINT_KEY: &[u8] = b"annulus:unfinished-import";

/// What a key counts for beside its name and its values: about the size of its version metadata.
const KEY_OVERHEAD_BYTES: u64 = 64;
/// One page of the scan that measures existing data.
const MEASURE_PAGE: ScanLimit = ScanLimit { entries: 4096, bytes: 1 << 20 };
/// One step of that scan ends after this many bytes.
const MEASURE_STEP_BYTES: usize = 4 << 20;
/// A writer checks the size once the WAL has grown by this fraction of the ceiling, and at least [`MIN_CHECK_BYTES`].
const CHECK_DIVISOR: u64 = 100;
const MIN_CHECK_BYTES: u64 = 256 << 10;
const THROTTLE_POLL: Duration = Duration::from_millis(2);

/// Which keys are evicted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionOrder {
    /// The least recently used.
    Lru,
    /// The least frequently used.
    Lfu,
    /// Any.
    Random,
    /// Those that expire soonest.
    Ttl,
}

/// The settings of cache mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheLimit {
    /// The most live data on one node.
    pub max_bytes: u64,
    /// Which keys are evicted first.
    pub order: EvictionOrder,
    /// Whether only keys with a TTL are evicted.
    pub is_volatile: bool,
    /// Whether it is known to be the choice of the whole cluster. Otherwise data is measured, but nothing is evicted.
    pub is_agreed: bool,
}

/// A snapshot of cache mode on one node.
#[derive(Clone, Copy, Debug, Default)]
pub struct EvictionStats {
    /// The limit in force, or zero if nothing is evicted.
    pub max_bytes: u64,
    /// The live data, as far as it has been measured. Zero outside cache mode.
    pub data_bytes: u64,
    /// Whether existing data is still being measured.
    pub is_measuring: bool,
    /// Whether the data exceeds the limit, and the policy allows no key to be evicted.
    pub has_no_candidates: bool,
    /// The keys that this node has evicted as their leader.
    pub evicted_keys: u64,
    /// The total time that writers have waited for eviction.
    pub throttled: Duration,
    /// The memory of the table of accesses.
    pub table_bytes: u64,
}

/// The state of cache mode.
#[derive(Default)]
pub struct Eviction {
    tracks_access: AtomicBool,
    /// Whether data grows faster than it is evicted.
    is_behind: AtomicBool,
    /// The size above which writers wait, or zero if they never do.
    ceiling: AtomicU64,
    /// The end of the WAL when a writer last checked the size.
    checked_lsn: AtomicU64,
    limit: watch::Sender<Option<CacheLimit>>,
    accesses: OnceLock<AccessTable>,
    data_bytes: AtomicU64,
    is_measured: AtomicBool,
    has_no_candidates: AtomicBool,
    evicted_keys: AtomicU64,
    throttled_us: AtomicU64,
}

impl Eviction {
    /// Whether the policy needs [`Eviction::touch`].
    #[inline]
    #[must_use]
    pub fn tracks_access(&self) -> bool {
        self.tracks_access.load(Ordering::Relaxed)
    }

    /// Records that a client of this node has used `key`. The time is on the scale of versions and expiries.
    pub fn touch(&self, database: Database, key: &[u8], now_ms: u64) {
        if let Some(accesses) = self.accesses.get() {
            accesses.touch(access_hash(database, key), now_ms);
        }
    }

    /// Returns what this node knows of the use of the key with this [`access_hash`].
    pub(crate) fn access(&self, hash: u64, now_ms: u64) -> Option<KeyAccess> {
        self.accesses.get()?.get(hash, now_ms)
    }

    /// Whether the data exceeded the ceiling at the last check.
    pub(crate) fn is_behind(&self) -> bool {
        self.ceiling.load(Ordering::Relaxed) > 0 && self.is_behind.load(Ordering::Relaxed)
    }

    /// Backpressure: delays a writer until eviction has caught up, but at most for `limit`.
    pub async fn throttle(&self, limit: Duration) {
        let begun = Instant::now();
        while self.is_behind() && begun.elapsed() < limit {
            sleep(THROTTLE_POLL).await;
        }
        self.throttled_us.fetch_add(begun.elapsed().as_micros() as u64, Ordering::Relaxed);
    }

    /// Returns the current statistics.
    #[must_use]
    pub fn stats(&self) -> EvictionStats {
        let limit = self.limit();
        EvictionStats {
            max_bytes: limit.filter(|limit| limit.is_agreed).map_or(0, |limit| limit.max_bytes),
            data_bytes: limit.map_or(0, |_| self.data_bytes.load(Ordering::Relaxed)),
            is_measuring: limit.is_some() && !self.is_measured.load(Ordering::Relaxed),
            has_no_candidates: limit.is_some() && self.has_no_candidates.load(Ordering::Relaxed),
            evicted_keys: self.evicted_keys.load(Ordering::Relaxed),
            throttled: Duration::from_micros(self.throttled_us.load(Ordering::Relaxed)),
            table_bytes: self.accesses.get().map_or(0, AccessTable::bytes),
        }
    }

    pub(crate) fn limit(&self) -> Option<CacheLimit> {
        *self.limit.borrow()
    }

    /// Returns the limit, once there is one.
    pub(crate) async fn wait_for_limit(&self) -> CacheLimit {
        let mut changes = self.limit.subscribe();
        let limit = changes.wait_for(Option::is_some).await.ok().and_then(|limit| *limit);
        limit.expect("the sender outlives this call")
    }

    pub(crate) fn set_ceiling(&self, ceiling: Option<u64>) {
        self.ceiling.store(ceiling.unwrap_or(0), Ordering::Relaxed);
    }

    pub(crate) fn set_behind(&self, is_behind: bool) {
        self.is_behind.store(is_behind, Ordering::Relaxed);
    }

    pub(crate) fn set_no_candidates(&self, has_none: bool) {
        self.has_no_candidates.store(has_none, Ordering::Relaxed);
    }

    pub(crate) fn count_evicted(&self) {
        self.evicted_keys.fetch_add(1, Ordering::Relaxed);
    }
}

impl Replica {
    /// The state of cache mode.
    #[inline]
    #[must_use]
    pub fn eviction(&self) -> &Eviction {
        &self.eviction
    }

    /// Whether writers have to call [`Eviction::throttle`]. The caller must hold no shard's lock.
    #[inline]
    #[must_use]
    pub fn is_eviction_behind(&self) -> bool {
        let ceiling = self.eviction.ceiling.load(Ordering::Relaxed);
        ceiling > 0 && self.exceeds_ceiling(ceiling)
    }

    /// Writers check the size themselves, because any amount can be written before the evictor's thread runs again.
    #[inline(never)]
    fn exceeds_ceiling(&self, ceiling: u64) -> bool {
        let eviction = &self.eviction;
        let lsn = self.engine.appended().0;
        let written = lsn.saturating_sub(eviction.checked_lsn.load(Ordering::Relaxed));
        if written >= (ceiling / CHECK_DIVISOR).max(MIN_CHECK_BYTES) {
            eviction.checked_lsn.store(lsn, Ordering::Relaxed);
            eviction.set_behind(self.data_bytes() > ceiling);
        }
        eviction.is_behind()
    }

    /// Enters, changes or leaves cache mode. The table of accesses gets `table_bytes` when it is first needed. Calls
    /// must not overlap.
    pub fn set_cache_limit(&self, limit: Option<CacheLimit>, table_bytes: usize) {
        let eviction = &self.eviction;
        match (eviction.limit(), limit) {
            (None, Some(_)) => {
                eviction.is_measured.store(false, Ordering::Relaxed);
                eviction.data_bytes.store(0, Ordering::Relaxed);
                self.engine.enable_live_bytes(entry_size);
            }
            (Some(_), None) => self.engine.disable_live_bytes(),
            _ => {}
        }
        let tracks = limit.is_some_and(|limit| matches!(limit.order, EvictionOrder::Lru | EvictionOrder::Lfu));
        if tracks {
            eviction.accesses.get_or_init(|| AccessTable::new(table_bytes));
        }
        eviction.tracks_access.store(tracks, Ordering::Relaxed);
        eviction.limit.send_replace(limit);
    }

    /// Returns the live data of this node's partitions. It is a lower bound until all of them have been measured.
    pub(crate) fn data_bytes(&self) -> u64 {
        let sizes = self.owned_partitions().map(|partition| self.engine.live_bytes(partition));
        let (bytes, is_measured) = sizes.fold((0, true), |all, one| (all.0 + one.0, all.1 && one.1));
        self.eviction.data_bytes.store(bytes, Ordering::Relaxed);
        self.eviction.is_measured.store(is_measured, Ordering::Relaxed);
        bytes
    }

    /// Returns the same for each partition.
    pub(crate) fn partition_bytes(&self) -> Vec<(PartitionId, u64)> {
        self.owned_partitions().map(|partition| (partition, self.engine.live_bytes(partition).0)).collect()
    }

    /// Whether the size still includes flushed keys, which the reaper is about to remove.
    pub(crate) fn has_flushed_data(&self) -> bool {
        self.unfinished_flush().is_some()
    }

    /// Measures some more of the existing data. Blocks on disk, so call it only on the blocking pool.
    ///
    /// # Errors
    /// Returns storage errors.
    pub(crate) fn measure_data(&self) -> Result<(), Failure> {
        let mut bytes = 0;
        for partition in self.owned_partitions() {
            while let Some(read) = self.engine.measure_existing(partition, MEASURE_PAGE)? {
                bytes += read;
                if bytes >= MEASURE_STEP_BYTES {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// The partitions that this node stores or is receiving. Data that it is about to drop does not count.
    fn owned_partitions(&self) -> impl Iterator<Item = PartitionId> {
        let is_owned = |partition: &PartitionId| {
            !self.is_clustered()
                || self.partition_state(*partition).is_some_and(|state| state.is_owned.load(Ordering::Acquire))
        };
        (0..self.options.layout.partitions()).map(PartitionId).filter(is_owned)
    }
}

/// The bytes that an engine entry counts for. Chunks count with their key; tombstones and internal records do not count.
fn entry_size(cell: &[u8], record: &[u8]) -> u64 {
    if key_head(cell).is_none_or(|(_, database)| database.0 >= DATABASES) {
        return 0;
    }
    match (decode_key(cell), RecordView::decode(record)) {
        (Some(cell), Ok(record)) if record.presence().is_live => record_size(cell.key, &record),
        _ => 0,
    }
}

fn record_size(key: &[u8], record: &RecordView<'_>) -> u64 {
    let size = |Version { kind, payload, .. }: Version<'_>| {
        if has_chunks(kind, payload) { large_bytes(kind, payload) as u64 } else { payload.len() as u64 }
    };
    record.values().map(size).fold(KEY_OVERHEAD_BYTES + key.len() as u64, u64::saturating_add)
}
