//! The `Engine` type, which is the storage API that `replica` calls, and the state shared by its operations. Each
//! operation has its own file.
//!
//! Reads check the memtables first, then the tables. A flush installs its tables in the view before it releases the
//! memtable, so a lookup in memory followed by a fresh view never misses a key.
//!
//! Invariant: nothing waits for a device under a shard lock. `read`, `update`, `begin` and `commit` never wait for one at
//! all; they return `Cold` or `Stalled` instead. Nor does `write_out`, in the modes in which reactors call it.
//!
//! Lock order: the flush and drop locks, then shards in ascending order, then the WAL's locks (see `log`).
//!
//! The engine knows nothing of versions, expiry or partition ownership.

mod changed_ranges;
mod commit;
mod commit_delay;
mod corruption;
mod disk_probe;
mod drop_ranges;
mod due_damage;
mod due_index;
mod exclusive;
mod flush;
mod hash_recovery;
mod idle_flush;
mod image;
mod ingest;
mod live_bytes;
mod look_ahead;
mod open;
mod pacing;
mod range_hash;
mod range_view;
mod read;
mod read_view;
mod readable;
mod recent;
mod rejection;
mod repair;
mod reserve;
mod scan;
mod scrub;
mod snapshot;
mod stats;
#[cfg(test)]
mod tests;
mod wal_keys;
mod write;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use annulus_base::types::{Database, Lsn, PartitionId, Slot};
use annulus_env::{Env, FileLock, Wake};
use parking_lot::{FairMutex, Mutex, RwLock};

use crate::count_delta::Bucket;
use crate::engine::commit::WalRequest;
use crate::engine::corruption::CorruptTables;
use crate::engine::due_index::DueIndex;
use crate::engine::flush::Flusher;
use crate::engine::hash_recovery::HashRecovery;
use crate::engine::wal_keys::UnloggedChanges;
use crate::error::Error;
use crate::filter::Filter;
use crate::key_counts::SlotDb;
use crate::live_bytes::EntrySize;
use crate::memtable::Shard;
use crate::options::{Durability, Options};
use crate::table::KeyBounds;
use crate::table_set::{PartQueue, TableSet};
use crate::types::{Fetched, ScanRange};
use crate::view::{BlockValue, TableLookup, TableView};
use crate::wal::Wal;

pub(crate) use crate::engine::open::LOCK;
pub(crate) use crate::engine::reserve::NAME as RESERVE_FILE;

pub use crate::engine::changed_ranges::ChangedRanges;
pub use crate::engine::disk_probe::DiskProbe;
pub use crate::engine::drop_ranges::SelectRanges;
pub use crate::engine::due_index::{DueChanges, DueEntry, DuePage, DueTime};
pub use crate::engine::exclusive::ExclusiveLock;
pub use crate::engine::range_view::RangeView;
pub use crate::engine::read::{PrefetchHandle, Visit};
pub use crate::engine::read_view::ReadView;
pub use crate::engine::readable::ReadablePage;
pub use crate::engine::repair::TableRepair;
pub use crate::engine::reserve::release_reserve;
pub use crate::engine::scan::VisitEntry;
pub use crate::engine::scrub::TableScrub;
pub use crate::engine::stats::Stats;
pub use crate::engine::wal_keys::WalMark;
pub use crate::engine::write::Change;
pub(crate) use crate::engine::write::{DatabaseDeltas, PendingInsert, growth};

/// Called after each fsync with the new durable LSN.
pub type DurableHook = Arc<dyn Fn(Lsn) + Send + Sync>;

/// Delay before background work retries after running out of space.
const RETRY: Duration = Duration::from_millis(250);

/// A store in one directory. Close it with [`Engine::close`]. Dropping it instead acts like a crash, which loses
/// nothing durable.
pub struct Engine {
    shared: Arc<EngineShared>,
}

/// State shared by the engine's API and its background threads.
pub(crate) struct EngineShared {
    // Fixed after construction.
    env: Env,
    options: Options,
    slot_shift: u32,
    filter: Arc<dyn Filter>,
    _lock: Box<dyn FileLock>,
    wakers: OnceLock<Wakers>,
    // Internally synchronised.
    pub(crate) wal: Wal,
    tables: TableSet,
    compaction_queue: Arc<PartQueue>,
    database_keys: Box<[AtomicI64]>,
    closing: AtomicBool,
    /// Whether a [`ExclusiveLock`] exists.
    is_locked_exclusively: AtomicBool,
    /// Its keys, unless it covers all. A leaf lock.
    locked_keys: Mutex<Option<Arc<BTreeSet<Vec<u8>>>>>,
    /// Set before any shard counts its size, and kept afterwards.
    pub(crate) entry_size: OnceLock<EntrySize>,
    wal_requests: SyncSender<WalRequest>,
    /// Whether the commit thread was woken for more than those requests.
    is_commit_wanted: AtomicBool,
    /// The record count at which the commit thread wants to be woken.
    commit_target: AtomicU64,
    /// The record count at the last request for an fsync.
    requested: AtomicU64,
    /// The LSN up to which an fsync waits for no further writers.
    expedited: AtomicU64,
    /// Number of writers that have requested an fsync.
    writers: AtomicU64,
    /// Bytes staged by all running transactions.
    pub(crate) staged_bytes: Arc<AtomicUsize>,
    stalls: AtomicU64,
    slow_downs: AtomicU64,
    /// See [`Engine::take_longest_disk_wait`].
    longest_fetch_us: AtomicU64,
    background: pacing::BackgroundWork,
    due: DueIndex,
    /// How often a range drop has blocked writes. It changes only while they are blocked.
    drops: AtomicU64,
    /// The last result of [`Engine::mark_lsn`], or a bound on those of earlier runs. Used under the drop lock.
    marked_lsn: AtomicU64,
    // Guarded.
    shards: Box<[PaddedShard]>,
    hook: RwLock<Option<DurableHook>>,
    flusher: FairMutex<Flusher>,
    /// Held by range drops and ingests, and by whatever must not see one half done.
    drop_lock: FairMutex<()>,
    /// Held across lookups in the tables, and taken before the drop lock. No write needs it.
    hash_recovery: FairMutex<Option<HashRecovery>>,
    /// A leaf lock.
    unlogged: Mutex<UnloggedChanges>,
    last_error: Mutex<Option<String>>,
    corrupt_tables: CorruptTables,
}

/// A shard padded to its own cache lines.
#[repr(align(128))]
struct PaddedShard(Mutex<Shard>);

struct Wakers {
    commit: Arc<dyn Wake>,
    flush: Arc<dyn Wake>,
    compaction: Arc<dyn Wake>,
}

/// The result of a non-blocking lookup in the tables.
pub(crate) enum TableAnswer<'a> {
    /// A previously fetched record that is still valid.
    Fetched(Option<&'a [u8]>),
    /// Found in a cached block.
    Cached(BlockValue),
    /// No table contains the key.
    Absent,
    /// The lookup needs a disk read.
    Cold,
}

impl TableAnswer<'_> {
    /// The record; the outer `None` means that it needs a disk read.
    pub(crate) fn record(&self) -> Option<Option<&[u8]>> {
        match self {
            TableAnswer::Fetched(value) => Some(*value),
            TableAnswer::Cached(value) => Some(Some(value)),
            TableAnswer::Absent => Some(None),
            TableAnswer::Cold => None,
        }
    }
}

impl EngineShared {
    /// Index of the shard of `key`. Keys past the last slot map to the last shard.
    #[inline]
    pub(crate) fn shard_index(&self, key: &[u8]) -> usize {
        (usize::from(SlotDb::from_key(key).slot) >> self.slot_shift).min(self.shards.len() - 1)
    }

    #[inline]
    pub(crate) fn shard(&self, index: usize) -> &Mutex<Shard> {
        &self.shards[index].0
    }

    pub(crate) fn view(&self) -> Arc<TableView> {
        self.tables.view()
    }

    /// Looks up a key that is not in the memtables, without blocking. Must be called after the memtable lookup.
    pub(crate) fn lookup_in_tables<'a>(
        &self,
        key: &[u8],
        fetched: Option<&'a Fetched>,
    ) -> Result<TableAnswer<'a>, Error> {
        let view = self.tables.borrow_view();
        if let Some(fetched) = fetched
            && fetched.view == view.id()
            && fetched.key == key
        {
            return Ok(TableAnswer::Fetched(fetched.value.as_deref()));
        }
        Ok(match view.get_cached(key)? {
            TableLookup::Found(value) => TableAnswer::Cached(value),
            TableLookup::Absent => TableAnswer::Absent,
            TableLookup::Cold => TableAnswer::Cold,
        })
    }

    pub(crate) fn wake_flush(&self) {
        if let Some(wakes) = self.wakers.get() {
            wakes.flush.wake();
        }
    }

    /// Wakes the flush thread to preallocate WAL space before the segment runs out, so that a full disk is detected
    /// before an append fails.
    #[inline]
    pub(crate) fn preallocate_if_needed(&self) {
        if self.wal.wants_preallocation() {
            self.wake_flush();
        }
    }

    fn wake_commit(&self) {
        if let Some(wakes) = self.wakers.get() {
            self.is_commit_wanted.store(true, Ordering::Release);
            wakes.commit.wake();
        }
    }

    fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Acquire)
    }

    /// Stops all writes permanently and records the reason.
    pub(crate) fn poison(&self, error: &Error) {
        self.record_error(error);
        self.wal.poison(error);
    }

    fn record_error(&self, error: &Error) {
        *self.last_error.lock() = Some(error.to_string());
    }

    #[inline]
    pub(crate) fn count_keys(&self, database: u8, change: i64) {
        if change != 0 {
            self.database_keys[usize::from(database)].fetch_add(change, Ordering::Relaxed);
        }
    }

    fn durable(&self) -> Lsn {
        Lsn(if self.options.durability == Durability::Sync { self.wal.synced() } else { self.wal.written() })
    }
}

impl Engine {
    pub(crate) fn shared(&self) -> &EngineShared {
        &self.shared
    }

    /// LSN of the last appended record.
    #[must_use]
    pub fn appended(&self) -> Lsn {
        Lsn(self.shared.wal.appended())
    }

    /// The LSN up to which writes can be acknowledged: fsynced with [`Durability::Sync`], written to the operating
    /// system otherwise.
    #[must_use]
    pub fn durable(&self) -> Lsn {
        self.shared.durable()
    }

    /// Number of keys in a slot and database.
    #[must_use]
    pub fn key_count(&self, slot: Slot, database: Database) -> u64 {
        let head = SlotDb { slot: slot.0, database: database.0 };
        self.shared.shard(self.shared.shard_index(&head.first_key())).lock().key_counts().keys(head)
    }

    /// Number of keys in a database.
    #[must_use]
    pub fn database_count(&self, database: Database) -> u64 {
        let count = self.shared.database_keys[usize::from(database.0)].load(Ordering::Relaxed);
        count.max(0).cast_unsigned()
    }

    /// Number of keys per expiry bucket, for a database in a partition.
    ///
    /// # Panics
    /// If the layout has no such partition.
    #[must_use]
    pub fn expiry_counts(&self, partition: PartitionId, database: Database) -> Vec<(Bucket, u64)> {
        self.shared.shard(usize::from(partition.0)).lock().key_counts().expiries(database.0)
    }

    /// The databases that have keys in a partition.
    ///
    /// # Panics
    /// If the layout has no such partition.
    #[must_use]
    pub fn databases_of(&self, partition: PartitionId) -> Vec<Database> {
        self.shared.shard(usize::from(partition.0)).lock().key_counts().databases().into_keys().map(Database).collect()
    }

    /// Whether at least a quarter of the bytes in the tables that overlap `range` are entries that the filter will
    /// eventually drop.
    #[must_use]
    pub fn is_spent(&self, range: &ScanRange) -> bool {
        let (view, span) = (self.shared.view(), KeyBounds { from: &range.from, to: Some(&range.to) });
        let tables = || view.runs().flat_map(|run| run.overlapping(span));
        let expiring: u64 = tables().map(|table| table.info.expiring_bytes).sum();
        expiring > 0 && 4 * expiring >= tables().map(|table| table.info.bytes).sum()
    }

    /// Why writes have stopped permanently, if they have: a write or an fsync failed.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.shared.wal.failure().map(str::to_owned)
    }

    /// Backpressure: how long to delay the reply to a batch of writes because background work is behind, or `None`.
    /// Call it once per batch; each delay is counted.
    #[inline]
    #[must_use]
    pub fn slow_down(&self) -> Option<Duration> {
        let pause = self.shared.wal.debt().delay();
        if pause.is_some() {
            self.shared.slow_downs.fetch_add(1, Ordering::Relaxed);
        }
        pause
    }
}

impl Drop for Engine {
    /// Signals the background threads to stop, without waiting for them.
    fn drop(&mut self) {
        self.shared.closing.store(true, Ordering::Release);
        self.shared.threads().iter().for_each(|thread| thread.wake());
    }
}
