//! A consistent snapshot of some keys, taken without locks, on which a read-only transaction runs.
//!
//! Every key is read from a quorum, and then *validated*: a quorum reports that it is unchanged (`validate.rs`). Quorum reads
//! wait for the locks of transactions, so all keys had these values at the moment between the two steps.
//!
//! Of a key whose value no command needs, the snapshot keeps an outline. If its records get no memory, it drops all of them,
//! waits for a reservation, and starts again.
//!
//! Invariant: every read ends before any validation begins, and all happen in one epoch and within one request timeout.
//! Invariant: no key has an unconfirmed expiry at the snapshot's time.

mod validate;
mod view;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use annulus_base::types::{Database, Lsn, PartitionId, Span};
use annulus_model::causality::{RecordView, Time};
use annulus_model::quorum::{CellDigest, ConsistencyLevel};
use foldhash::fast::FixedState;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::coordinator::cell_loader::CellLoader;
use crate::coordinator::cluster::{Cluster, ClusterStats, ClusterView};
use crate::coordinator::locking::HolderQuery;
use crate::coordinator::replicated::SegmentRun;
use crate::coordinator::replicated::quorum_read::QuorumResult;
use crate::coordinator::replicated::segment::{LocalOp, OpPlan};
use crate::coordinator::{Batch, ConsistencyLevels, Coordinator, NoMemory};
use crate::grace::GRACE_MS;
use crate::replica::{Action, Failure, MAX_TXN_BYTES, Moment, Replica, has_unconfirmed_expiry};
use crate::thresholds::Threshold;

/// Maximum memory for the keys of a snapshot.
const MAX_KEY_BYTES: usize = 16 << 20;
/// Keys that fail this many validations change too often to be read without locks.
const MAX_VALIDATIONS: usize = 2;

/// Why a transaction cannot run on a snapshot.
#[derive(Clone, Debug)]
pub enum ReadSnapshotError {
    /// An executor has to run it: its keys keep changing, or it needs more than a snapshot offers.
    NeedsLocks,
    /// It needs too much memory, or would keep other clients waiting.
    TooLarge,
    /// It needs more values than an executor would read either.
    TooManyValues,
    /// A key cannot be read at the requested level.
    Failed(Failure),
}

impl From<Failure> for ReadSnapshotError {
    fn from(failure: Failure) -> Self {
        ReadSnapshotError::Failed(failure)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyState {
    /// No quorum is known to store its record.
    Unread,
    /// It has expired at the snapshot's time, and its leader has yet to confirm that.
    Expired,
    /// A quorum has stored its record.
    Read,
    /// It has not changed since all keys were read.
    Valid,
}

struct SnapshotKey {
    database: Database,
    /// The engine key, in [`ReadSnapshot::cells`].
    cell: Span,
    /// The client's key, which is the end of `cell`.
    name: Span,
    partition: PartitionId,
    level: ConsistencyLevel,
    state: KeyState,
    /// Otherwise its record may be an outline.
    needs_value: bool,
    /// In [`ReadSnapshot::records`].
    record: Span,
    /// That of the record, with the greatest purge floor of the replicas that were read.
    digest: CellDigest,
    /// The number of peers that have yet to validate it.
    awaited_peers: usize,
    /// Whether the local replica has to validate it too.
    awaits_local: bool,
}

impl SnapshotKey {
    fn forget_record(&mut self) {
        self.state = KeyState::Unread;
        self.record = Span::default();
    }

    /// Whether `later` shows the same record. Under a greater floor, a write and its delete may have been purged meanwhile.
    fn is_unchanged(&self, later: &CellDigest) -> bool {
        later.floor <= self.digest.floor && later.matches(&self.digest)
    }
}

/// The keys that a round of quorum reads has found new or changed.
#[derive(Default)]
struct Changes {
    count: usize,
    /// The index of the last one.
    last: usize,
    /// Whether there is more to them than confirmed expiries.
    has_writes: bool,
}

/// The records of a read-only transaction's keys, as they all were at one moment.
pub struct ReadSnapshot<'a> {
    coordinator: &'a Coordinator,
    cluster: &'a Cluster,
    view: Arc<ClusterView>,
    level: ConsistencyLevel,
    begun: Instant,
    /// The same in the node's own time, which includes suspends.
    begun_ms: u64,
    /// The time at which the commands run.
    time: Moment,
    keys: Vec<SnapshotKey>,
    /// Indexes into `keys`, by a hash of database and key.
    indexes: HashMap<u64, usize, FixedState>,
    cells: Vec<u8>,
    /// In the replication encoding, without the elements of large collections.
    records: Vec<u8>,
    max_record_bytes: usize,
    scratch: Vec<u8>,
    loader: CellLoader<'a>,
    /// The local position that must be durable before the records are revealed.
    position: Lsn,
    has_unread_keys: bool,
    /// The cells that the running command has needed from disk.
    cold_cells: BTreeSet<Vec<u8>>,
    /// Whether it still lacks some of them.
    is_cold: bool,
    /// The bytes that it has copied or scanned.
    work_bytes: usize,
    error: Option<ReadSnapshotError>,
}

impl<'a> ReadSnapshot<'a> {
    /// Creates a snapshot that is to read `keys` from a majority, or at `level` if that needs more. Returns `None` if this node
    /// may not coordinate.
    #[must_use]
    pub fn new(coordinator: &'a Coordinator, level: ConsistencyLevel, keys: &[(Database, &[u8])]) -> Option<Self> {
        let cluster: &Cluster = coordinator.cluster().filter(|cluster| cluster.is_ready())?;
        let time = coordinator.replica.clock().txn_time();
        let capacity = keys.len().min(Threshold::SegmentOperations.get());
        let mut snapshot = ReadSnapshot {
            coordinator,
            cluster,
            view: cluster.view(),
            level,
            begun: Instant::now(),
            begun_ms: time.own_ms(),
            time,
            keys: Vec::with_capacity(capacity),
            indexes: HashMap::with_capacity_and_hasher(capacity, FixedState::default()),
            cells: Vec::new(),
            records: Vec::new(),
            max_record_bytes: MAX_TXN_BYTES,
            scratch: Vec::new(),
            loader: CellLoader::new(&coordinator.io, cluster),
            position: Lsn(0),
            has_unread_keys: false,
            cold_cells: BTreeSet::new(),
            is_cold: false,
            work_bytes: 0,
            error: None,
        };
        for (database, name) in keys {
            let Some(index) = snapshot.find_or_add(*database, name) else { break };
            snapshot.keys[index].needs_value = true;
        }
        Some(snapshot)
    }

    /// Adds keys whose values are read only if a command turns out to need them.
    pub fn add_without_values(&mut self, keys: &[(Database, &[u8])]) {
        for (database, name) in keys {
            if self.find_or_add(*database, name).is_none() {
                break;
            }
        }
    }

    /// Lowers the limit on the size of the records, which is that of a transaction.
    pub fn limit_records(&mut self, bytes: usize) {
        self.max_record_bytes = bytes;
    }

    /// Whether commands have used keys that [`ReadSnapshot::read`] has not read yet. They have seen them as absent.
    #[must_use]
    pub fn has_unread_keys(&self) -> bool {
        self.has_unread_keys
    }

    /// Checks that the snapshot could serve all operations so far.
    ///
    /// # Errors
    /// The reason why it could not.
    pub fn check(&self) -> Result<(), ReadSnapshotError> {
        self.error.clone().map_or(Ok(()), Err)
    }

    /// Reads and validates all keys, and sets the snapshot's time. `batch` gets the receipt, the reservation and the
    /// position to wait for.
    ///
    /// # Errors
    /// Fails if the keys keep changing, are too large, get no memory or cannot be read.
    pub async fn read(&mut self, batch: &mut Batch) -> Result<(), ReadSnapshotError> {
        let mut has_met_lock = false;
        loop {
            let unlocked = if has_met_lock { Box::pin(self.await_local_locks()).await } else { Ok(()) };
            let result = if unlocked.is_ok() { self.read_until_valid(batch).await } else { unlocked };
            if let Some(bytes) = batch.missing_values()
                && result.is_err()
            {
                Box::pin(self.await_memory(batch, bytes)).await.map_err(Failure::from)?;
            } else if let Err(ReadSnapshotError::Failed(failure)) = result {
                self.free_records();
                batch.release_read_memory();
                let query = HolderQuery::of_cells(self.keys.iter().map(|key| key.cell.of(&self.cells)));
                self.coordinator.roles().txns.check_progress(query, self.begun, failure).await?;
                has_met_lock = true;
            } else {
                return result;
            }
            self.time = self.coordinator.replica.clock().txn_time();
            self.begun = Instant::now();
            self.begun_ms = self.time.own_ms();
        }
    }

    /// Drops all records, and waits for enough memory, given that those up to the first unread one take `bytes`.
    async fn await_memory(&mut self, batch: &mut Batch, bytes: usize) -> Result<(), NoMemory> {
        let read_keys = 1 + self.keys.iter().filter(|key| key.state != KeyState::Unread || key.record.len > 0).count();
        let expected_bytes = (bytes / read_keys).saturating_mul(self.keys.len()).min(self.max_record_bytes);
        batch.set_missing_values(Some(expected_bytes.max(bytes)));
        self.free_records();
        self.coordinator.await_reservation(batch).await
    }

    /// Waits for the transactions that have locked keys on this node, before other keys' records take memory.
    async fn await_local_locks(&mut self) -> Result<(), ReadSnapshotError> {
        let deadline = self.deadline();
        for key in &self.keys {
            self.coordinator.roles().txns.await_readable(key.cell.of(&self.cells), deadline).await?;
        }
        Ok(())
    }

    fn free_records(&mut self) {
        self.forget_records();
        self.records.shrink_to_fit();
        self.loader.drop_large_fetch();
    }

    fn forget_records(&mut self) {
        self.records.clear();
        self.keys.iter_mut().for_each(SnapshotKey::forget_record);
    }

    async fn read_until_valid(&mut self, batch: &mut Batch) -> Result<(), ReadSnapshotError> {
        self.check()?;
        if batch.receipt().is_none()
            && let Some(peer) = self.sole_peer()
        {
            self.read_with_peer(peer, batch).await?;
        }
        for _ in 0..MAX_VALIDATIONS {
            if !self.is_valid() {
                Box::pin(self.read_and_validate(batch)).await?;
            }
        }
        let passed_ms = u128::from(self.time.own_ms().saturating_sub(self.begun_ms));
        let is_late = Instant::now() >= self.deadline() || passed_ms > self.cluster.options().timeout.as_millis();
        let epoch = self.view.topology.epoch();
        let is_outdated = self.coordinator.epoch() != epoch || self.coordinator.replica.has_flushed_after(epoch);
        if !self.is_valid() || is_late || is_outdated {
            return Err(ReadSnapshotError::NeedsLocks);
        }
        self.has_unread_keys = false;
        batch.raise_position(self.position);
        Ok(())
    }

    /// Counts a transaction that has been answered from this snapshot.
    pub fn count_success(&self) {
        ClusterStats::add(&self.cluster.stats().read_only_txns, 1);
        self.cluster.stats().quorums.record_met_reads(self.keys.iter().map(|key| key.level));
    }

    /// Counts a transaction that goes to an executor instead.
    pub fn count_fallback(&self) {
        ClusterStats::add(&self.cluster.stats().read_only_fallbacks, 1);
    }

    /// Returns the index of a key, or sets `error`.
    fn find_or_add(&mut self, database: Database, name: &[u8]) -> Option<usize> {
        let hash = key_hash(database, name);
        if let Some(&index) = self.indexes.get(&hash) {
            let key = &self.keys[index];
            if key.database == database && key.name.of(&self.cells) == name {
                return Some(index);
            }
            self.error = Some(ReadSnapshotError::NeedsLocks);
            return None;
        }
        if size_of_val(&self.keys[..]) + self.cells.len() + name.len() > MAX_KEY_BYTES {
            self.error = Some(ReadSnapshotError::TooLarge);
            return None;
        }
        Replica::encode_cell(database, name, &mut self.scratch);
        let cell = Span::new(self.cells.len(), self.scratch.len());
        self.cells.extend_from_slice(&self.scratch);
        let partition = self.coordinator.replica.partition_of_cell(&self.scratch);
        let level = self.level_of(partition);
        let index = self.keys.len();
        self.keys.push(SnapshotKey {
            database,
            cell,
            name: Span::new(self.cells.len() - name.len(), name.len()),
            partition,
            level,
            state: KeyState::Unread,
            needs_value: false,
            record: Span::default(),
            digest: CellDigest::default(),
            awaited_peers: 0,
            awaits_local: false,
        });
        self.indexes.insert(hash, index);
        self.has_unread_keys = true;
        Some(index)
    }

    /// The client's level if that needs more than a majority of the replicas of `partition`, and otherwise `QUORUM`.
    fn level_of(&self, partition: PartitionId) -> ConsistencyLevel {
        use ConsistencyLevel::{All, EachQuorum, Number, Quorum, Three, Two};
        let responses = |level| self.view.read_requirement(level, partition).min_responses();
        match self.level {
            All | EachQuorum => self.level,
            Two | Three | Number(_) if responses(self.level) > responses(Quorum) => self.level,
            _ => Quorum,
        }
    }

    /// Checks that a further record of `bytes` may follow at offset `start`.
    fn check_record_room(&self, start: usize, bytes: usize) -> Result<(), ReadSnapshotError> {
        if start + bytes <= self.max_record_bytes {
            return Ok(());
        }
        // The records of keys that have changed take room twice.
        let current_bytes = bytes + self.keys.iter().map(|key| key.record.len as usize).sum::<usize>();
        Err(if current_bytes > MAX_TXN_BYTES { ReadSnapshotError::TooManyValues } else { ReadSnapshotError::TooLarge })
    }

    fn deadline(&self) -> Instant {
        self.begun + self.cluster.options().timeout
    }

    fn is_valid(&self) -> bool {
        self.keys.iter().all(|key| key.state == KeyState::Valid)
    }

    /// Reads the keys that are not valid. That validates those that are unchanged; if any is not, all are validated again.
    async fn read_and_validate(&mut self, batch: &mut Batch) -> Result<(), ReadSnapshotError> {
        let pending = Vec::from_iter((0..self.keys.len()).filter(|index| self.keys[*index].state != KeyState::Valid));
        let mut changes = Changes::default();
        let mut done = 0;
        while done < pending.len() {
            if done > 0 && Instant::now() >= self.deadline() {
                return Err(ReadSnapshotError::NeedsLocks);
            }
            let end = pending.len().min(done + Threshold::SegmentOperations.get());
            done += self.read_quorums(&pending[done..end], batch, &mut changes).await?;
        }
        if changes.count == 0 {
            return Ok(());
        }
        self.keys.iter_mut().for_each(|key| key.state = KeyState::Read);
        // A key that was read after all others needs no validation: its read is the moment of the snapshot.
        if changes.count == 1 {
            self.keys[changes.last].state = KeyState::Valid;
        }
        // At a later time, each round could find further expired keys.
        if changes.has_writes {
            self.time = self.coordinator.replica.clock().txn_time();
        }
        self.mark_expired();
        self.validate().await
    }

    /// Runs ordinary quorum reads for a prefix of the keys at `indexes`, and returns its length.
    async fn read_quorums(
        &mut self,
        indexes: &[usize],
        batch: &mut Batch,
        changes: &mut Changes,
    ) -> Result<usize, ReadSnapshotError> {
        let mut reads = self.plan_reads(indexes, batch);
        reads.set_memory(batch.take_memory());
        let mut run = SegmentRun::new(self.coordinator, self.cluster, &mut reads, &[]);
        let segment = Box::pin(run.prepare(0..indexes.len())).await;
        batch.set_memory(run.batch.take_memory());
        if batch.missing_values().is_some() {
            return Err(Failure::from(NoMemory).into());
        }
        for (index, plan) in indexes.iter().zip(&segment.plans) {
            let read = match plan {
                Ok(OpPlan::Local(LocalOp { read: Some(read), .. })) => &segment.reads[*read],
                // An executor may reach replicas that this node does not, but it reads only a majority.
                Err(failure) if self.keys[*index].level != ConsistencyLevel::Quorum => {
                    return Err(ReadSnapshotError::Failed(failure.clone()));
                }
                _ => return Err(ReadSnapshotError::NeedsLocks),
            };
            let QuorumResult::Record(record, _) = read.result()? else {
                return Err(ReadSnapshotError::NeedsLocks);
            };
            let digest = CellDigest::from_record(&record.view(), read.floor(), Time::ZERO);
            let key = &mut self.keys[*index];
            let state = std::mem::replace(&mut key.state, KeyState::Valid);
            if state == KeyState::Read && key.is_unchanged(&digest) {
                continue;
            }
            changes.count += 1;
            changes.last = *index;
            changes.has_writes |= state != KeyState::Expired || record.view().winner(self.time.own_ms()).is_some();
            key.digest = digest;
            key.record = Span::default();
            self.check_record_room(self.records.len(), record.as_bytes().len())?;
            self.keys[*index].record = Span::new(self.records.len(), record.as_bytes().len());
            self.records.extend_from_slice(record.as_bytes());
        }
        self.position = self.position.max(run.batch.position());
        if segment.is_late { Err(ReadSnapshotError::NeedsLocks) } else { Ok(segment.plans.len()) }
    }

    fn plan_reads(&self, indexes: &[usize], batch: &Batch) -> Batch {
        let mut reads = Batch::default();
        let has_expired = indexes.iter().any(|index| self.keys[*index].state == KeyState::Expired);
        reads.clear(if has_expired { self.time } else { self.coordinator.replica.clock().now() });
        reads.use_client_memory();
        reads.kept_value_bytes = self.records.len();
        if let Some(receipt) = batch.receipt() {
            reads.set_receipt(0, Arc::clone(receipt));
        }
        for key in indexes.iter().map(|index| &self.keys[*index]) {
            reads.set_levels(ConsistencyLevels { read: key.level, ..ConsistencyLevels::default() });
            let name = reads.store(key.name.of(&self.cells));
            reads.push(key.database, name, if key.needs_value { Action::ReadAny } else { Action::Stat });
        }
        reads
    }

    /// Finds the keys that must not be shown as expired yet. Their next quorum read asks their leaders.
    fn mark_expired(&mut self) {
        let now_ms = self.time.own_ms();
        for key in self.keys.iter_mut().filter(|key| key.state != KeyState::Unread) {
            if key.digest.live.iter().any(|live| live.is_expired(now_ms))
                && let Some(version) = record_at(key.record, &self.records).greatest()
                && has_unconfirmed_expiry(&version, now_ms, GRACE_MS)
            {
                key.state = KeyState::Expired;
            }
        }
    }
}

fn key_hash(database: Database, name: &[u8]) -> u64 {
    xxh3_64_with_seed(name, u64::from(database.0))
}

/// The record of an unread key is empty. All others have been decoded before.
fn record_at(span: Span, records: &[u8]) -> RecordView<'_> {
    RecordView::decode(span.of(records)).unwrap_or_default()
}
