//! The local replica: applies operations to the records in the storage engine, serves reads and scans, reaps expired
//! values and garbage-collects tombstones.
//!
//! Engine values are encoded records ([`annulus_model::causality`]) and engine keys are cell addresses (see `key`). A write
//! allocates its dot, plans the new record from the old one and encodes it, all under the key's lock inside
//! `Engine::update`.
//!
//! [`Replica`] owns the engine and runs everything that locks keys. Its parts own the state of one job each:
//! [`NodeClock`], [`Leadership`], [`TxnLog`], [`KeyLocks`], [`ExpiryTracker`], [`Gc`] and [`LargeStore`]. [`LargeOps`] has the
//! operations on large values. For background work, see [`Replica::workers`].
//!
//! Expiry uses a time that advances evenly when wall clocks are stepped (see `clock`). In a cluster, a replica uses the
//! later of that time and the hybrid clock, so that it never falls behind a time that another replica has seen.
//!
//! Invariant: a reply's LSN covers everything the reply exposes, versions and tombstones alike.
//! Invariant: dots are allocated under their shard's lock and are later than every time in the record's context.
//! Invariant: versions at or below their database's flush time are never visible, even if they are still stored.

mod absent_watches;
mod anti_entropy;
mod apply;
mod blocked_clients;
mod cell_op;
mod cells;
mod changes;
mod contexts;
mod damage;
mod eviction;
mod exclusive;
pub(crate) mod expiry;
mod failure;
mod flush_db;
pub(crate) mod gc;
mod images;
mod in_place;
mod key;
mod large;
mod leader;
mod locked;
mod locks;
mod newest;
mod operation;
mod outline;
mod overlay;
mod ownership;
mod quarantine;
mod range_hash;
mod range_hash_file;
mod read;
mod recount;
mod replication;
mod salvage;
mod scan;
mod siblings;
mod snapshot;
mod sync_requests;
mod txn_log;
mod view;
mod write;

pub(crate) use crate::clock::NodeClock;
pub use crate::clock::{Moment, OwnTime, TimeSource};
pub use absent_watches::AbsentWatch;
pub use apply::LOOK_AHEAD;
pub(crate) use apply::{Applied, Scratch, Workspace};
pub(crate) use blocked_clients::{Awaited, BlockedClients, Candidate, Demand, DueReason, Interest, InterestState};
pub use blocked_clients::{WaitTicket, Wakes};
pub use changes::{ChangeFeed, FeedItem, FeedPage, FeedPoll, FeedTopics, Reported, WriteTrace, WriteTraces};
pub(crate) use contexts::{ContextKey, ContextPage, key_position, slot_position};
pub use damage::{Damage, LostRecords};
pub use eviction::{CacheLimit, Eviction, EvictionOrder, EvictionStats, IMPORT_CHECKPOINT_KEY, RESTORE_MARKER_KEY};
pub(crate) use eviction::{KeyAccess, Sample, SampleCursors, SampledKey, access_hash};
pub(crate) use exclusive::ExclusiveTxn;
pub(crate) use expiry::ExpiryTracker;
pub(crate) use expiry::buckets::bucket_of;
pub(crate) use expiry::fields::{has_unconfirmed_field, shows_unconfirmed_field};
pub(crate) use expiry::reaper::Reaper;
pub(crate) use expiry::timer::ExpiryTimer;
pub(crate) use failure::Retry;
pub use failure::{Failure, Timeout, split_cause};
pub(crate) use gc::chunks::SparedSet;
pub use gc::floors::PurgeFloors;
pub(crate) use gc::purger::Purger;
pub(crate) use gc::rounds::{Gc, PurgeStep};
#[cfg(test)]
pub(crate) use images::SourcePartition;
pub(crate) use images::{
    ImageSource, Installation, InstalledImage, MAX_PIECES_IN_FLIGHT, MovingRange, ReceivedImage, to_failure,
};
pub use key::{CellKey, decode_key};
pub(crate) use key::{cursor_for_key, encode_key, is_chunk_key, is_valid_key};
pub use large::MAX_FULL_SCAN;
pub(crate) use large::audit::{AUDIT_STEP_BYTES, AuditGoal, AuditResult, AuditedDot, AuditedVersion, CollectionAudit};
pub use large::build::Recipe;
pub(crate) use large::build::SourcePage;
pub(crate) use large::catch_up_requests::{MAX_SYNC_CATCH_UPS, SyncCatchUp};
pub(crate) use large::copy_source::{ChunkPage, EditPage};
pub(crate) use large::copy_target::Preparation;
pub use large::damaged::DamagedCollections;
pub(crate) use large::damaged::{DamagedCopy, display_key};
pub(crate) use large::delta::{
    Coalesced, coalesce, fetch_bytes, has_delta, is_small, lacks_elements, without_elements,
};
pub(crate) use large::edit_log::EditStep;
pub use large::edit_log::MAX_EDIT_LOG_BYTES;
pub(crate) use large::local_edits::is_followed_by_edits;
pub use large::long::WorkMeter;
pub(crate) use large::merge::missing_versions;
pub use large::offline::{affected_collections, amend_collections, inconsistent_collections};
pub(crate) use large::omitted::{OmittedString, put_omitting};
pub use large::snapshot::CollectionSnapshot;
pub use large::sorted_reader::SortedSetReader;
pub(crate) use large::staged::{StagedEnd, StagedId};
pub use large::strings::StringReader;
pub(crate) use large::uploads::upload_lost;
pub use large::uploads::{UPLOAD_PAGE_BYTES, Upload};
pub(crate) use large::{LargeOps, LargeStore};
pub(crate) use leader::{BaseRule, LeaderContext, Leadership, MajorityRead, Repropose, has_unconfirmed_expiry};
pub(crate) use locked::LockResult;
pub use locked::{KeySet, LockedKeys, MAX_TXN_BYTES, WatchState, WatchedKey};
pub(crate) use locks::{
    Acquired, BatchLocks, Blockers, DatabaseSet, LockHolder, LockWaiter, Mark, Sequence, Unmerged, UnmergedRecords,
};
pub use locks::{GLOBAL_LOG, KeyLocks};
pub(crate) use locks::{
    LEVEL_1_GLOBAL_LOG, VOTER_LOGS, is_global_log, is_voter_log, log_index, voter_log_index, voter_logs,
};
pub use operation::{
    Action, Answer, AnswerError, Change, Current, Draft, Effect, Examine, Existed, Fingerprint, Found, Inputs, Operand,
    Operation, Outcome, PageLimit, PageRequest, Params, Reach, StringView,
};
pub(crate) use outline::put_limited;
pub(crate) use overlay::{
    Attempt, ChunkFetch, ChunkFetches, ChunkRequest, FirstMicro, KeyListing, LockedKey, MissingListing, Overlay,
    ReadCoverage, ValueFetches, large_versions_hash,
};
pub(crate) use overlay::{BuiltVersion, ChunkSetKey, SourceRequest};
pub use quarantine::{RepairProgress, SalvageWait};
pub(crate) use read::chunked_string_len;
pub use recount::recount;
pub use replication::{Committed, MergeResult, ReadResult, RecordOrigin};
pub(crate) use replication::{Replication, combine_encoded, put_record, unreadable_record};
pub(crate) use scan::{Page, PageConsumer, PageQuery};
pub use snapshot::write_snapshot;
pub(crate) use txn_log::{TxnHistory, TxnLog, TxnLogCell, TxnRecords};
pub(crate) use view::ReplicaView;
pub use view::ViewChunks;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use annulus_base::types::{DATABASES, Database, Lsn, PartitionLayout, Slot, ValueKind};
use annulus_env::worker::Worker;
use annulus_env::{Clock, Random};
use annulus_model::causality::{Actor, Hlc, Time};
use annulus_storage::{Engine, Fetched};

use crate::clock::StartBounds;
use crate::ledger::Ledger;
use crate::replica::large::ChunkLimits;
use crate::replica::large::edit_log::EditLog;
use crate::replica::ownership::PartitionState;

/// Number of keys that one engine call fetches.
const FETCH_BATCH_KEYS: usize = 64;
/// A batch fetch stops once its values reach this many bytes.
const FETCH_BYTES: usize = 4 << 20;

/// Settings of a replica.
pub struct ReplicaOptions {
    /// The actor that this incarnation initially writes as.
    pub actor: Actor,
    /// The mapping from slots to partitions.
    pub layout: PartitionLayout,
    /// Maximum size of a key plus its value, in bytes.
    pub max_pair_bytes: usize,
}

/// The records that one node stores, and the operations on them.
pub struct Replica {
    engine: Arc<Engine>,
    ledger: Ledger,
    clock: NodeClock,
    leadership: Leadership,
    txn_log: TxnLog,
    locks: KeyLocks,
    expiry: ExpiryTracker,
    eviction: Eviction,
    gc: Gc,
    large_store: LargeStore,
    // Whether this replica is the only one. The clock and the large store each keep a copy.
    is_standalone: AtomicBool,
    quarantine: parking_lot::Mutex<quarantine::QuarantineState>,
    // Whether range hashes are maintained for anti-entropy.
    keeps_range_hashes: AtomicBool,
    random: Arc<dyn Random>,
    options: ReplicaOptions,
    // The packed actor of new dots. Changes only while no write is in progress.
    actor: AtomicU64,
    // Per partition: this node's role according to the topology.
    ownership: Vec<PartitionState>,
    // Per database: versions at or below this time were flushed. Written under `flushing`, read without a lock.
    flush_times: [AtomicU64; DATABASES as usize],
    // The last epoch whose adoption has raised one of them in this process. Written before them.
    flush_epoch: AtomicU64,
    // The times of the flushes that a topology has, unlike those of a standalone node. Written before `flush_times`.
    agreed_flush_times: [AtomicU64; DATABASES as usize],
    // By partition.
    newest: Vec<newest::NewestDots>,
    // An upper bound, from the saved clock state, on the dots that earlier incarnations allocated or received.
    recovered_time_bound: Time,
    // Number of records that went from one version to several.
    siblings: AtomicU64,
    siblings_resolved: AtomicU64,
    // Greatest number of actors in a record written here.
    actors: AtomicU64,
    flushing: parking_lot::FairMutex<flush_db::DroppedFlushes>,
    waiting: BlockedClients,
    changes: Arc<ChangeFeed>,
    absent_watches: absent_watches::AbsentWatches,
    image_exports: images::ImageExports,
    pub(crate) sync_requests: sync_requests::SyncRequests,
}

/// The components that a replica depends on.
pub struct ReplicaParts {
    /// Stores the records.
    pub engine: Arc<Engine>,
    /// Stores flush times and purge floors.
    pub ledger: Ledger,
    /// The purge floors that the compaction filter uses, loaded from this ledger.
    pub floors: Arc<PurgeFloors>,
    /// The hybrid logical clock for dots.
    pub hlc: Arc<Hlc>,
    /// The system clock.
    pub clock: Arc<dyn Clock>,
    /// Randomness for RANDOMKEY.
    pub random: Arc<dyn Random>,
}

impl Replica {
    /// Opens the replica over an engine that has recovered.
    #[must_use]
    pub fn open(parts: ReplicaParts, options: ReplicaOptions) -> Replica {
        let partitions = options.layout.partitions();
        let facts = parts.ledger.facts();
        let (disk, dir) = parts.ledger.place();
        let (clock, StartBounds { now, noted }) =
            NodeClock::open(parts.clock, Arc::clone(&parts.hlc), facts.hlc_floor, disk, dir);
        let leadership = Leadership::new(parts.ledger.clone(), partitions);
        let replica = Replica {
            clock,
            txn_log: TxnLog::new(options.layout),
            locks: KeyLocks::new(partitions),
            leadership,
            expiry: ExpiryTracker::new(options.layout),
            eviction: Eviction::default(),
            gc: Gc::new(parts.ledger.clone(), parts.floors, partitions),
            large_store: LargeStore::new(parts.hlc, options.max_pair_bytes, &facts.secret),
            is_standalone: AtomicBool::new(true),
            quarantine: parking_lot::Mutex::new(quarantine::QuarantineState::new(&facts)),
            keeps_range_hashes: AtomicBool::new(false),
            flush_epoch: AtomicU64::new(0),
            agreed_flush_times: std::array::from_fn(|_| AtomicU64::new(0)),
            flush_times: std::array::from_fn(|database| AtomicU64::new(facts.flush(Database(database as u8)).time.0)),
            newest: (0..partitions).map(|_| newest::NewestDots::new(now)).collect(),
            recovered_time_bound: noted,
            siblings: AtomicU64::new(0),
            siblings_resolved: AtomicU64::new(0),
            actors: AtomicU64::new(0),
            changes: ChangeFeed::new(now.0),
            engine: parts.engine,
            ledger: parts.ledger,
            random: parts.random,
            actor: AtomicU64::new(options.actor.bits()),
            ownership: (0..partitions).map(|_| PartitionState::default()).collect(),
            options,
            flushing: parking_lot::FairMutex::default(),
            waiting: BlockedClients::default(),
            absent_watches: absent_watches::AbsentWatches::default(),
            image_exports: images::ImageExports::default(),
            sync_requests: sync_requests::SyncRequests::default(),
        };
        // Compaction keeps all chunks until it is attached. `load_locks` reports an error.
        drop(replica.restore_staged_versions());
        replica.gc.floors.chunk_gc.attach(&replica.engine);
        replica.open_expiry_index();
        replica
    }

    /// The feed of changed keys and keyspace events.
    #[inline]
    #[must_use]
    pub fn changes(&self) -> &Arc<ChangeFeed> {
        &self.changes
    }

    /// Sets the size above which collections are split into chunks. Lists are split sooner.
    #[must_use]
    pub fn with_inline_limit(mut self, inline_bytes: usize) -> Replica {
        self.large_store.chunk_limits = ChunkLimits::new(inline_bytes, self.options.max_pair_bytes);
        self
    }

    /// Lets strings and the values of hash fields have up to `bytes`, even if that exceeds the limit for pairs.
    #[must_use]
    pub fn with_string_limit(mut self, bytes: usize) -> Replica {
        self.large_store.max_string_bytes = if bytes > self.options.max_pair_bytes { bytes } else { 0 };
        self
    }

    /// Lowers the memory for the recent edits of large collections to `bytes`.
    #[must_use]
    pub fn with_edit_log_limit(mut self, bytes: usize) -> Replica {
        self.large_store.edit_log = EditLog::new(bytes);
        self
    }

    /// Returns the background workers: the reaper, the expiry timer, and the purger if
    /// `purge_interval` is set. Only a standalone node may run the purger, because a cluster member cannot know by
    /// itself that all replicas have stored a delete.
    #[must_use]
    pub fn workers(replica: &Arc<Replica>, purge_interval: Option<Duration>) -> Vec<Box<dyn Worker>> {
        let mut workers: Vec<Box<dyn Worker>> = vec![Box::new(Reaper::new(Arc::clone(replica)))];
        workers.push(Box::new(ExpiryTimer::new(Arc::clone(replica))));
        if let Some(interval) = purge_interval {
            workers.push(Box::new(Purger::new(Arc::clone(replica), interval)));
        }
        workers
    }

    /// Switches to cluster mode, in which replicas must agree on the time. Call before any write.
    pub(crate) fn join_cluster(&self) {
        self.is_standalone.store(false, Ordering::Relaxed);
        self.clock.join_cluster();
        self.large_store.join_cluster();
        self.waiting.join_cluster();
        // Do not impose this machine's clock reading on the other nodes.
        self.newest.iter().for_each(|newest| newest.reset(self.recovered_time_bound));
    }

    /// The node's clocks.
    #[inline]
    #[must_use]
    pub fn clock(&self) -> &NodeClock {
        &self.clock
    }

    /// The ballots of each partition.
    #[inline]
    #[must_use]
    pub(crate) fn leadership(&self) -> &Leadership {
        &self.leadership
    }

    /// The transactions that wait for the txn log.
    #[inline]
    #[must_use]
    pub(crate) fn txn_log(&self) -> &TxnLog {
        &self.txn_log
    }

    /// The counters and due times of expiry.
    #[inline]
    #[must_use]
    pub fn expiry(&self) -> &ExpiryTracker {
        &self.expiry
    }

    /// The state of tombstone garbage collection.
    #[inline]
    #[must_use]
    pub fn gc(&self) -> &Gc {
        &self.gc
    }

    /// The storage of large collections.
    #[inline]
    #[must_use]
    pub fn large_store(&self) -> &LargeStore {
        &self.large_store
    }

    /// The operations on large values.
    #[inline]
    pub(crate) fn large(&self) -> LargeOps<'_> {
        LargeOps::new(self)
    }

    /// The operations on images of moving partitions.
    pub(crate) fn images(&self) -> images::Images<'_> {
        images::Images(self)
    }

    /// Returns the registry of clients blocked on a key.
    #[inline]
    #[must_use]
    pub fn waiting(&self) -> &BlockedClients {
        &self.waiting
    }

    #[inline]
    pub(super) fn is_clustered(&self) -> bool {
        !self.is_standalone.load(Ordering::Relaxed)
    }

    /// Returns the storage engine, for its statistics.
    #[must_use]
    pub fn engine(&self) -> &Arc<Engine> {
        &self.engine
    }

    /// Returns the node's durable metadata.
    #[must_use]
    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// Returns the mapping from slots to partitions.
    #[must_use]
    pub fn layout(&self) -> PartitionLayout {
        self.options.layout
    }

    /// Returns the reason the node must stop, if any: the engine failed, or the ledger's state on disk is unknown.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        let ledger_failure = || self.ledger.is_poisoned().then(|| "a ledger write failed partway".to_owned());
        self.engine.failure().or_else(ledger_failure)
    }

    /// Maximum size of a key plus its value, in bytes.
    #[must_use]
    pub fn max_pair_bytes(&self) -> usize {
        self.options.max_pair_bytes
    }

    /// Maximum size of a value of `kind` stored in one operation, in bytes. Each element of a chunked collection must
    /// also fit the pair limit.
    #[must_use]
    pub fn max_value_bytes(&self, kind: ValueKind) -> usize {
        if self.large_store.should_split(kind, usize::MAX) { MAX_TXN_BYTES } else { self.max_pair_bytes() }
    }

    /// Returns an LSN that covers everything this replica has exposed so far.
    #[must_use]
    pub fn visible_lsn(&self) -> Lsn {
        self.engine.appended()
    }

    /// Number of keys that gained a second sibling since startup.
    #[must_use]
    pub fn siblings(&self) -> u64 {
        self.siblings.load(Ordering::Relaxed)
    }

    /// Number of keys whose siblings were resolved to one value, or none, since startup.
    #[must_use]
    pub fn siblings_resolved(&self) -> u64 {
        self.siblings_resolved.load(Ordering::Relaxed)
    }

    /// The incarnation of this node's new dots.
    pub(crate) fn incarnation(&self) -> annulus_base::types::Incarnation {
        self.actor().incarnation()
    }

    /// Greatest number of actors (node incarnations) in any record written here since startup; see
    /// [`annulus_model::causality::MAX_ACTORS`].
    #[must_use]
    pub fn actors(&self) -> u64 {
        self.actors.load(Ordering::Relaxed)
    }

    /// Number of keys of a database, expired ones included until they are reaped.
    #[must_use]
    pub fn count(&self, database: Database) -> u64 {
        self.engine.database_count(database)
    }

    /// Number of keys of a database in one slot, expired ones included until they are reaped.
    #[must_use]
    pub(crate) fn count_in(&self, slot: Slot, database: Database) -> u64 {
        self.engine.key_count(slot, database)
    }

    /// Returns a random number.
    #[must_use]
    pub fn next_random(&self) -> u64 {
        self.random.next_u64()
    }

    /// Reads the engine keys `keys` from the SSTables and returns the results sorted by key. May block on disk, so call
    /// it only on the blocking pool.
    ///
    /// # Errors
    /// Returns storage errors.
    pub(crate) fn fetch(&self, mut keys: Vec<Vec<u8>>) -> Result<Vec<Fetched>, Failure> {
        Ok(self.engine.fetch(&mut keys)?)
    }

    /// Like [`Replica::fetch`], but stops at a size limit. Fetches a prefix of `keys` that includes at least the first
    /// key. The keys must be distinct.
    ///
    /// # Errors
    /// Returns the storage error of any key.
    pub(crate) fn fetch_batch(&self, keys: &[Vec<u8>]) -> Result<Vec<Fetched>, Failure> {
        self.large().run_list_scans(keys);
        // An operation needs all of its chunks at once, and has its own size limit.
        let are_elements = keys.iter().any(|key| is_chunk_key(key));
        let max_bytes = if are_elements { 2 * (MAX_TXN_BYTES + self.options.max_pair_bytes) } else { FETCH_BYTES };
        self.fetch_within(keys, max_bytes)
    }

    /// Like [`Replica::fetch_batch`], with an explicit size limit in bytes.
    ///
    /// # Errors
    /// Returns the storage error of any key.
    pub(crate) fn fetch_within(&self, keys: &[Vec<u8>], max_bytes: usize) -> Result<Vec<Fetched>, Failure> {
        let mut fetched = Vec::new();
        let mut bytes = 0;
        for chunk in keys.chunks(FETCH_BATCH_KEYS) {
            let some = self.engine.fetch_prefix(chunk, max_bytes - bytes)?;
            bytes += some.iter().map(Fetched::value_bytes).sum::<usize>();
            fetched.extend(some);
            if bytes >= max_bytes {
                break;
            }
        }
        fetched.sort_unstable_by(|a, b| a.key().cmp(b.key()));
        fetched.dedup_by(|a, b| a.key() == b.key());
        Ok(fetched)
    }

    #[inline]
    pub(crate) fn flush_time(&self, database: Database) -> Time {
        // Txn logs are never flushed.
        self.flush_times.get(usize::from(database.0)).map_or(Time::ZERO, |time| Time(time.load(Ordering::Acquire)))
    }
}

#[cfg(test)]
mod tests;
