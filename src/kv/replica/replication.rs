//! Replication on the replica's side: merges records from other replicas, serves its own to them, and prepares writes
//! for replication.
//!
//! Replicas exchange whole records, never single versions, together with the sender's fence for the partition. A
//! replica that has purged further than the sender rejects versions that it does not know, because they may be stale
//! copies of data that was deleted everywhere.
//!
//! Invariant: a record acknowledged as stored is in this replica's WAL at or before the acknowledged LSN.
//!
//! Invariant: records are merged, never overwritten. A merge that adds nothing writes nothing.
//!
//! Invariant: an operation that finds its work already done, such as a DEL retried after `-TIMEOUT`, still replicates
//! the existing record, because a local copy is not an acknowledgement by the other replicas.
//!
//! Invariant: a replica that is pending, or whose data was salvaged or restored, merges nothing from a record if its
//! fence rejects one of the versions.
//!
//! The coordinator decides which replicas receive a record and how many replies form a quorum.

use std::time::Duration;

use annulus_base::types::{Database, Epoch, Lsn, NodeNumber, PartitionId, slot_of};
use annulus_model::causality::{
    Context, FormatError, PurgeBounds, Record, RecordDraft, RecordView, ReplicaRecord, Time, Version, combine, merge,
    unless_purgeable,
};
use annulus_model::quorum::CellDigest;
use annulus_storage::{Fetched, Read, Verdict, prefetch_all};
use smallvec::SmallVec;

use crate::grace::GRACE_MS;
use crate::planted::Bug;
use crate::replica::cell_op::{CellOp, raw_view};
use crate::replica::cells::{Cells, SingleKeyCells};
use crate::replica::key::{encode_key, key_head};
use crate::replica::large::delta::{is_delta, is_large, put_replicated};
use crate::replica::newest::NewestDots;
use crate::replica::operation::{Fingerprint, Operation, Outcome};
use crate::replica::read::read_outcome;
use crate::replica::{Applied, Failure, KeySet, LOOK_AHEAD, Replica, Workspace, has_unconfirmed_expiry};
use crate::wire;

/// The inputs and output of a write that is replicated.
#[derive(Debug)]
pub(crate) struct Replication<'a> {
    /// The causal context of a majority, which the write supersedes.
    pub context: &'a Context,
    /// The digest of that majority's versions, if a delete must report whether a value existed.
    pub digest: Option<&'a CellDigest>,
    /// The context that a write quorum already stores, and that need not be replicated again.
    pub acknowledged: &'a Context,
    /// Receives the record to replicate: the new one, or the existing one if no write was needed.
    pub record: &'a mut Vec<u8>,
    /// If set, the write happens only if the record has this fingerprint.
    pub expected: Option<Fingerprint>,
    /// The topology epoch that the write was planned in. The write fails if the partition's replica lists have changed
    /// since.
    pub epoch: Epoch,
    /// Whether the write has read a majority first. If so, it fails while a transaction has locked the key.
    pub is_quorum: bool,
}

impl Replication<'_> {
    #[inline]
    pub(crate) fn reborrow(&mut self) -> Replication<'_> {
        Replication { record: self.record, ..*self }
    }
}

/// Describes how an incoming record was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordOrigin {
    /// The sender's fence for the partition, read under the key's lock.
    pub fence: Time,
    /// For a fresh write, the latest dot time that this replica accepts. Repairs are merged regardless of their times.
    pub latest: Option<Time>,
    /// Whether the record may have been delayed for long, as a client write in transit or a hint can be. It must then
    /// be later than the partition's closed time.
    pub may_be_late: bool,
    /// Whether the acknowledgement counts towards a client's quorum.
    pub counts_for_quorum: bool,
    /// The sender, if this replica is bootstrapping the partition from it.
    pub bootstrap_source: Option<NodeNumber>,
    /// Whether the record is committed in a transaction log, so that its ballot no longer matters.
    pub commit: Option<Committed>,
}

impl RecordOrigin {
    /// The origin of a record that `node`, which has `fence`, returns to a sync.
    pub(crate) fn of_sync(node: NodeNumber, fence: Time) -> RecordOrigin {
        RecordOrigin {
            fence,
            latest: None,
            may_be_late: false,
            counts_for_quorum: false,
            bootstrap_source: Some(node),
            commit: None,
        }
    }
}

/// A record from a transaction log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Committed {
    /// Whether this replica has locked the key for it. If so, it is stored even on a full disk.
    pub is_locked: bool,
}

/// The result of merging a record from another replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergeResult {
    /// The whole record is stored once this LSN is durable.
    Stored(Lsn),
    /// The fence rejected a version, and the rest is stored once this LSN is durable. This does not count towards a
    /// quorum. After data loss, while this replica is pending, and if the rest would only remove versions,
    /// nothing was merged.
    Fenced(Lsn),
    /// A fresh write's time is too far in the future. Nothing was done.
    TooFarAhead,
    /// The cell must be fetched from disk first. Nothing was done.
    Cold,
    /// Backpressure: there is no room in memory. Nothing was done.
    Busy,
    /// The record has a version computed under a stale ballot. Nothing was done, and the key must be reproposed first.
    Deposed,
    /// The record has a delta whose base version this replica does not store. Nothing was done. Unless the base is
    /// still in transit, the elements must be fetched first.
    MissingBase,
}

/// The result of reading a record for another replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadResult {
    /// The record was read. It must not be exposed before this LSN is durable.
    Done(Lsn),
    /// The cell must be fetched from disk first.
    Cold,
}

impl Replica {
    /// Returns the engine key of the string cell of `key`.
    #[must_use]
    pub fn cell(database: Database, key: &[u8]) -> Vec<u8> {
        let mut cell = Vec::new();
        Replica::encode_cell(database, key, &mut cell);
        cell
    }

    /// Like [`Replica::cell`], but overwrites the buffer `cell`.
    #[inline]
    pub(crate) fn encode_cell(database: Database, key: &[u8], cell: &mut Vec<u8>) {
        encode_key(database, key, cell);
    }

    /// Prefetches the state of `partition` that every write needs into the CPU cache.
    #[inline]
    pub(crate) fn prefetch_partition(&self, partition: PartitionId) {
        self.engine.prefetch_shard(partition);
        self.partition_state(partition).into_iter().for_each(prefetch_all);
        self.newest.get(usize::from(partition.0)).into_iter().for_each(prefetch_all);
        self.gc.prefetch(partition);
        self.leadership.prefetch(partition);
    }

    /// Prefetches the records of `keys` into the CPU cache. It works in stages over all keys, because each stage
    /// depends on the loads of the previous one.
    pub fn prefetch_keys(&self, keys: &[(Database, &[u8])]) {
        let cells = KeySet::for_reading(keys);
        cells.keys().for_each(|cell| self.prefetch_partition(self.partition_of_cell(cell)));
        let ahead: Vec<_> = cells.keys().map(|cell| self.engine.prefetch_index(cell)).collect();
        ahead.into_iter().for_each(|ahead| self.engine.prefetch_entry(ahead));
    }

    /// Like [`Replica::prefetch_keys`] for the first [`LOOK_AHEAD`] engine keys, if there are several.
    pub(crate) fn prefetch_cells<'a>(&self, cells: impl Iterator<Item = &'a [u8]>) {
        let cells: SmallVec<&[u8], LOOK_AHEAD> = cells.take(LOOK_AHEAD).collect();
        if cells.len() > 1 {
            cells.iter().for_each(|cell| self.prefetch_partition(self.partition_of_cell(cell)));
            self.engine.prefetch_keys(cells.as_slice());
        }
    }

    /// Returns the partition of `key`.
    #[inline]
    #[must_use]
    pub fn partition_of(&self, database: Database, key: &[u8]) -> PartitionId {
        self.options.layout.partition_of(slot_of(database, key))
    }

    /// Returns the partition of an engine key.
    #[inline]
    #[must_use]
    pub(crate) fn partition_of_cell(&self, cell: &[u8]) -> PartitionId {
        self.options.layout.partition_of(key_head(cell).unwrap_or_default().0)
    }

    /// Returns an upper bound on all dots stored or allocated here.
    #[must_use]
    pub fn max_dot_time(&self) -> Time {
        let newest = self.newest.iter().map(NewestDots::of_all).max();
        newest.map_or(self.clock.hlc_now(), |newest| newest.max(self.clock.hlc_now()))
    }

    /// Returns the origin with which a locally written record must be sent. Members reject fresh writes from too far in
    /// the future. A write that supersedes a version from that far ahead must be later still, so it is sent as a
    /// repair.
    #[inline]
    #[must_use]
    pub(crate) fn origin_of(&self, record: &[u8], max_skew: Duration) -> wire::WriteOrigin {
        if self.clock.is_too_far_ahead(record, max_skew) {
            wire::WriteOrigin::ReadRepair
        } else {
            wire::WriteOrigin::Fresh
        }
    }

    /// Returns the outcome of a read-only operation on a record merged from several replicas, or `None` if the
    /// operation is a write. Expiry is evaluated at `work.now`.
    #[must_use]
    pub(crate) fn read_outcome(
        &self,
        operation: &Operation,
        record: &RecordView<'_>,
        work: Workspace<'_>,
    ) -> Option<Result<Outcome, Failure>> {
        read_outcome(operation, record, self.flush_time(operation.database), work)
    }

    /// Returns the engine key `first`, which was found cold, and the cold keys among `others`, without duplicates.
    #[must_use]
    pub(crate) fn cold_cells(&self, first: &[u8], others: impl Iterator<Item = Vec<u8>>) -> Vec<Vec<u8>> {
        if let Some(missing) = self.large_store.missing.take(first) {
            return missing;
        }
        let is_cold = |cell: &Vec<u8>| matches!(self.engine.read(cell, None, &mut |_| ()), Ok(Read::Cold));
        let others = others.filter(|cell| cell != first && is_cold(cell));
        let mut cold: Vec<_> = others.collect();
        cold.sort_unstable();
        cold.dedup();
        // A fetch may stop early, so the key that is needed now comes first.
        cold.insert(0, first.to_vec());
        cold
    }

    /// Merges a record, including any deltas of large collections, into the record at the engine key `cell`.
    ///
    /// # Errors
    /// Fails if the merged record would be too large, or on a storage error. Nothing was done.
    pub fn merge_record(
        &self,
        cell: &[u8],
        theirs: &RecordView<'_>,
        origin: RecordOrigin,
        fetched: &[Fetched],
    ) -> Result<MergeResult, Failure> {
        if origin.latest.is_some_and(|latest| theirs.newest_time() > latest) {
            return Ok(MergeResult::TooFarAhead);
        }
        if !theirs.versions().any(|version| is_delta(&version)) {
            return self.merge_into(&mut SingleKeyCells { engine: &self.engine, fetched }, cell, theirs, origin);
        }
        let result = self.large().merge_large(cell, theirs, origin.commit, fetched, |cells, theirs| {
            self.merge_into(cells, cell, theirs, origin)
        })?;
        if matches!(result, MergeResult::MissingBase) && origin.commit.is_none() {
            return self.refuse_without_base(cell, theirs, origin.fence, fetched);
        }
        Ok(result)
    }

    /// Answers a record that lacks a base here. If the fence rejects all its new versions, their elements may be purged
    /// everywhere, and its sender must not wait for them to arrive.
    fn refuse_without_base(
        &self,
        cell: &[u8],
        theirs: &RecordView<'_>,
        fence: Time,
        fetched: &[Fetched],
    ) -> Result<MergeResult, Failure> {
        let own_fence = self.gc.floors.fence(self.partition_of_cell(cell));
        let mut is_fenced = false;
        let read = self.read_record(cell, fetched, &mut |mine| {
            let mut new_versions = theirs.versions().filter(|version| !mine.covers(version.dot));
            is_fenced = fence < own_fence && new_versions.all(|version| version.dot.time <= own_fence);
        })?;
        Ok(match read {
            ReadResult::Done(position) if is_fenced => MergeResult::Fenced(position),
            _ => MergeResult::MissingBase,
        })
    }

    pub(super) fn merge_into<C: Cells>(
        &self,
        cells: &mut C,
        cell: &[u8],
        theirs: &RecordView<'_>,
        origin: RecordOrigin,
    ) -> Result<MergeResult, Failure> {
        let (slot, database) = key_head(cell).unwrap_or_default();
        let mut op = CellOp::new(self, cells, cell, self.clock.now());
        let mut fenced = 0;
        let mut is_deposed = false;
        let partition = self.options.layout.partition_of(slot);
        let applied = op.update(|op, mine, draft| {
            let is_stale = theirs.may_be_computed()
                && origin.commit.is_none()
                && self.has_stale_ballot(partition, mine, theirs.versions(), origin.bootstrap_source);
            is_deposed = is_stale && origin.counts_for_quorum;
            if is_deposed {
                return Ok((Outcome::Absent, Verdict::Keep));
            }
            let theirs = theirs.after_flush(self.flush_time(database));
            if origin.may_be_late && is_late(mine, &theirs, self.gc.closed_until(partition), op.purge_floor()) {
                fenced = 1;
                return Ok((Outcome::Absent, Verdict::Keep));
            }
            // The context would be stored without its version. It would delete that version everywhere, or the one that
            // the rejected version was to replace.
            let is_rejected = |fenced: usize, plan: &RecordDraft<'_>| {
                fenced > 0 && (self.has_gaps(partition) || only_removes(plan, mine))
            };
            let mut merged = merge(mine, &theirs, op.bounds(origin.fence))?;
            if self.gc.watched_until(partition) > Time::ZERO
                && merged.plan.adds_to(mine)
                && !is_rejected(merged.fenced, &merged.plan)
                && !self.gc.admit_new_versions(partition, mine, &merged.plan)
            {
                merged = merge(mine, &theirs, op.bounds(origin.fence))?;
            }
            // The stale version may already be superseded here, or be dropped in favour of a later one.
            let kept = merged.plan.versions().iter().copied();
            is_deposed = is_stale && self.has_stale_ballot(partition, mine, kept, origin.bootstrap_source);
            if is_deposed {
                return Ok((Outcome::Absent, Verdict::Keep));
            }
            fenced = merged.fenced;
            let is_dropped = Bug::ReplicaDropsTombstone.is_planted() && theirs.is_tombstone();
            if is_dropped || is_rejected(fenced, &merged.plan) || !merged.plan.adds_to(mine) {
                return Ok((Outcome::Absent, Verdict::Keep));
            }
            op.raise_newest(merged.plan.context().newest_time());
            op.store(&merged.plan, draft);
            let is_locked = origin.commit.is_some_and(|commit| commit.is_locked);
            Ok((Outcome::Written, if is_locked { Verdict::Relieve } else { Verdict::Put }))
        })?;
        if database == Database::TXN_LOGS {
            self.txn_log.mark_txn_log_nonempty(partition);
        }
        Ok(match merge_result(applied)? {
            MergeResult::Stored(_) if is_deposed => {
                // A leader that sends a fresh result receives the rejection and reads again.
                if origin.latest.is_none() {
                    self.leadership.queue_reproposal(cell);
                }
                MergeResult::Deposed
            }
            MergeResult::Stored(position) if fenced > 0 => MergeResult::Fenced(position),
            result => result,
        })
    }

    /// Merges from the point of view of `node`, which stores `theirs` and rejects unknown versions up to `fence`. After
    /// data loss, this removes the local versions that have since been deleted and purged everywhere else.
    ///
    /// # Errors
    /// See [`Replica::merge_record`].
    pub(crate) fn defer_to(
        &self,
        cell: &[u8],
        node: NodeNumber,
        theirs: &RecordView<'_>,
        fence: Time,
        fetched: &[Fetched],
    ) -> Result<MergeResult, Failure> {
        let forgotten = self.forget_fenced_overwrite(cell, theirs, fence, fetched)?;
        if !matches!(forgotten, MergeResult::Stored(_)) {
            return Ok(forgotten);
        }
        if !theirs.versions().any(|version| is_delta(&version)) {
            return self.defer_in(&mut SingleKeyCells { engine: &self.engine, fetched }, cell, node, theirs, fence);
        }
        self.large()
            .merge_large(cell, theirs, None, fetched, |cells, theirs| self.defer_in(cells, cell, node, theirs, fence))
    }

    /// Empties the local record if `fence` rejects a version that was to replace one of `theirs`. Otherwise its context
    /// would remain, and delete that version everywhere.
    pub(super) fn forget_fenced_overwrite(
        &self,
        cell: &[u8],
        theirs: &RecordView<'_>,
        fence: Time,
        fetched: &[Fetched],
    ) -> Result<MergeResult, Failure> {
        let (_, database) = key_head(cell).unwrap_or_default();
        let theirs = theirs.after_flush(self.flush_time(database));
        let mut cells = SingleKeyCells { engine: &self.engine, fetched };
        let applied = CellOp::new(self, &mut cells, cell, self.clock.now()).update(|op, mine, draft| {
            let merged = merge(&theirs, mine, PurgeBounds { fence, floor: op.purge_floor() })?;
            if merged.fenced == 0 || !only_removes(&merged.plan, &theirs) {
                return Ok((Outcome::Absent, Verdict::Keep));
            }
            op.store(&RecordDraft::from_record(&RecordView::default()), draft);
            Ok((Outcome::Written, Verdict::Put))
        })?;
        merge_result(applied)
    }

    pub(super) fn defer_in<C: Cells>(
        &self,
        cells: &mut C,
        cell: &[u8],
        node: NodeNumber,
        theirs: &RecordView<'_>,
        fence: Time,
    ) -> Result<MergeResult, Failure> {
        let (slot, database) = key_head(cell).unwrap_or_default();
        let mut is_deposed = false;
        let partition = self.options.layout.partition_of(slot);
        let mut op = CellOp::new(self, cells, cell, self.clock.now());
        let applied = op.update(|op, mine, draft| {
            let theirs = theirs.after_flush(self.flush_time(database));
            let merged = merge(&theirs, mine, PurgeBounds { fence, floor: op.purge_floor() })?;
            // A result that is superseded here is never stored, so it would be refused in every sync.
            let kept = merged.plan.versions().iter().copied();
            is_deposed = theirs.may_be_computed() && self.has_stale_ballot(partition, mine, kept, Some(node));
            if is_deposed || !merged.plan.adds_to(mine) {
                return Ok((Outcome::Absent, Verdict::Keep));
            }
            op.raise_newest(merged.plan.context().newest_time());
            op.store(&merged.plan, draft);
            Ok((Outcome::Written, Verdict::Put))
        })?;
        if database == Database::TXN_LOGS {
            self.txn_log.mark_txn_log_nonempty(partition);
        }
        if is_deposed {
            self.leadership.queue_reproposal(cell);
            return Ok(MergeResult::Deposed);
        }
        merge_result(applied)
    }

    /// Calls `visit` under the key's lock with the record at the engine key `cell`, without flushed versions.
    ///
    /// # Errors
    /// Fails if the record cannot be read.
    pub fn read_record(
        &self,
        cell: &[u8],
        fetched: &[Fetched],
        visit: &mut dyn FnMut(&RecordView<'_>),
    ) -> Result<ReadResult, Failure> {
        let (_, database) = key_head(cell).unwrap_or_default();
        let flushed = self.flush_time(database);
        let mut cells = SingleKeyCells { engine: &self.engine, fetched };
        let mut seen = Ok(());
        let read = cells.read(cell, &mut |bytes| {
            seen = raw_view(bytes).map(|record| visit(&record.after_flush(flushed)));
        })?;
        seen?;
        Ok(match read {
            Read::Done(position) => ReadResult::Done(position),
            Read::Cold => ReadResult::Cold,
        })
    }

    /// Whether `cell` can be read without the disk, and has no value in chunks, above `max_bytes`, or with an expiry that
    /// the leader has yet to confirm.
    pub(crate) fn is_quick_to_read(&self, cell: &[u8], max_bytes: usize) -> bool {
        let mut is_quick = true;
        let read = self.read_record(cell, &[], &mut |record| {
            is_quick = record.versions().all(|version| {
                let needs_leader =
                    version.expiry.is_some() && has_unconfirmed_expiry(&version, self.clock.now().own_ms(), GRACE_MS);
                version.payload.len() <= max_bytes && !is_large(&version) && !needs_leader
            });
        });
        is_quick && matches!(read, Ok(ReadResult::Done(_)))
    }
}

/// Decodes and [`combine`]s replicas' records of one key, each with [`ReplicaRecord::complete_until`]. An empty one stands
/// for none.
pub(crate) fn combine_encoded<'a>(records: impl Iterator<Item = (&'a [u8], Time)>) -> Result<Record, Failure> {
    let mut answers = SmallVec::<ReplicaRecord<'a>, 4>::new();
    for (bytes, complete_until) in records {
        let record = if bytes.is_empty() { Ok(RecordView::default()) } else { RecordView::decode(bytes) };
        answers.push(ReplicaRecord { record: record.map_err(unreadable_record)?, complete_until });
    }
    Ok(combine(&answers)?)
}

/// The failure for a record that a replica has sent.
pub(crate) fn unreadable_record(error: FormatError) -> Failure {
    Failure::Storage(format!("a record cannot be read: {error}").into())
}

/// Whether `plan` lacks some of the versions of `mine`, and has no others.
fn only_removes(plan: &RecordDraft<'_>, mine: &RecordView<'_>) -> bool {
    let is_old = |version: &Version<'_>| mine.versions().any(|own| own.dot == version.dot);
    plan.versions().len() < mine.versions().count() && plan.versions().iter().all(is_old)
}

/// Converts the result of the merge's update.
pub(super) fn merge_result(applied: Applied) -> Result<MergeResult, Failure> {
    match applied {
        Applied::Done { position, .. } => Ok(MergeResult::Stored(position)),
        Applied::Failed { failure, .. } => Err(failure),
        Applied::Cold => Ok(MergeResult::Cold),
        Applied::Busy => Ok(MergeResult::Busy),
    }
}

/// Whether `theirs` has a write that is unknown here and not later than `closed`. Deletes up to `floor` are ignored,
/// because they may be purged here and still stored elsewhere.
fn is_late(mine: &RecordView<'_>, theirs: &RecordView<'_>, closed: Time, floor: Time) -> bool {
    if closed == Time::ZERO {
        return false;
    }
    let theirs = unless_purgeable(theirs, floor);
    if theirs.entries().all(|entry| mine.covers(entry)) {
        return false;
    }
    theirs.newest_time() <= closed
        || theirs.versions().any(|version| version.dot.time <= closed && !mine.covers(version.dot))
}

/// Appends a record to `out` in its replication encoding, without flushed versions. A large collection is represented
/// only by its version; see `LargeOps::put_for_repair`.
#[inline]
pub(crate) fn put_record(record: &RecordView<'_>, out: &mut Vec<u8>) {
    put_replicated(record, None, out);
}
