//! Connects locked keys and the txn log: commands read and extend the pending txns, and logged records are written to
//! their keys.
//!
//! Invariant: any majority can reconstruct a key's value from its records in the txn log. A delta of a large collection
//! is therefore based on a version that a majority stores and that the same ballot wrote; otherwise the record carries
//! all elements. *Breaks otherwise:* only the leader had the base version, or a deposed leader's write has replaced it
//! on one member; an element is then popped from one list and cannot be pushed onto the other.

use std::sync::Arc;

use annulus_base::types::{Lsn, PartitionId, ValueKind};
use annulus_model::causality::{Ballot, Context, Dot, RecordView, Time, merge};
use annulus_storage::{Fetched, Verdict};

use crate::replica::cell_op::{CellOp, raw_view};
use crate::replica::key::key_head;
use crate::replica::large::LargeError;
use crate::replica::large::delta::{Delta, DeltaBase, is_large};
use crate::replica::large::merge::Localized;
use crate::replica::replication::merge_result;
use crate::replica::{
    Failure, LeaderContext, LockedKeys, MergeResult, Outcome, Replica, Repropose, Retry, TxnEntry, TxnRecords,
    put_record,
};

/// The records that commands have produced for the txn log.
#[derive(Debug, Default)]
pub(crate) struct TxnWrites {
    /// The records written, and those read that a majority may not store.
    pub changes: TxnRecords,
    /// The stored records that deltas are based on, which a majority must store first.
    pub bases: TxnRecords,
}

/// A key's state before a command ran.
#[derive(Debug, Default)]
pub(crate) struct KeyBaseline {
    /// Whether pending txns contributed to it.
    pub has_pending: bool,
    /// For a large collection: its dot, the ballot that wrote it, and its record in the replication encoding.
    large: Option<(Dot, Option<Ballot>, Vec<u8>)>,
}

impl Replica {
    /// Stages a locked cell's records from the pending txns. If there are any, the locks must not be committed.
    ///
    /// # Errors
    /// Returns [`Retry::Fetch`] if chunks must be fetched first. Also fails if the record cannot be read.
    pub(crate) fn stage_pending(
        &self,
        locked: &mut LockedKeys<'_>,
        (partition, cell): (PartitionId, &[u8]),
        fetched: &[Fetched],
    ) -> Result<KeyBaseline, Failure> {
        let records = self.txn_log.pending_records(partition, cell);
        self.redo(locked, (cell, &records), fetched)?;
        let mut baseline = KeyBaseline { has_pending: !records.is_empty(), large: None };
        self.read_locked(locked, cell, &mut |record| {
            baseline.large = record.greatest().filter(is_large).map(|version| {
                let mut encoded = Vec::new();
                put_record(record, &mut encoded);
                (version.dot, version.derivation.map(|source| source.ballot), encoded)
            });
        })?;
        Ok(baseline)
    }

    /// Adds the record of a locked cell to `writes`, unless the majority's context `acknowledged` covers it. Returns
    /// `false` if the large collection that it is based on must first be reproposed under the locks' ballot.
    ///
    /// # Errors
    /// Returns [`Failure::Retry`] if chunks must be fetched first. Also fails if the record cannot be read.
    pub(crate) fn collect_txn_record(
        &self,
        locked: &mut LockedKeys<'_>,
        (cell, baseline, acknowledged): (Vec<u8>, KeyBaseline, &Context),
        fetched: &[Fetched],
        writes: &mut TxnWrites,
    ) -> Result<bool, Failure> {
        let mut record = Vec::new();
        self.encode_locked(locked, &cell, &|found| found.entries().all(|dot| acknowledged.covers(dot)), &mut record)?;
        if record.is_empty() {
            return Ok(true);
        }
        match (&delta_bases(&raw_view(Some(&record))?)[..], baseline.large) {
            ([], _) => {}
            ([base], Some((dot, ballot, encoded))) if *base == dot => {
                if ballot != locked.leadership.map(|(ballot, _)| ballot) {
                    return Ok(false);
                }
                if !baseline.has_pending && !acknowledged.covers(dot) {
                    writes.bases.push(cell.clone(), encoded);
                }
            }
            _ => record = self.full_record_locked(locked, &cell, fetched)?,
        }
        writes.changes.push(cell, record);
        Ok(true)
    }

    /// Adds `writes` to the pending txns, and releases the locks without writing anything.
    ///
    /// # Errors
    /// Fails if the engine would reject the writes, or with [`Failure::Deposed`].
    pub(crate) fn defer_txn(
        &self,
        mut locked: LockedKeys<'_>,
        partition: PartitionId,
        writes: TxnWrites,
    ) -> Result<Arc<TxnEntry>, Failure> {
        locked.transaction.check()?;
        let (ballot, _) = locked.leadership.ok_or(Failure::Deposed)?;
        self.txn_log.add_pending_txn(partition, ballot, writes)
    }

    /// Stages the records of the sealed `entry` at their locked keys, and removes it from the pending txns.
    ///
    /// # Errors
    /// Returns [`Retry::Fetch`] if chunks must be fetched first. After any other error, the next leader applies
    /// the entry.
    pub(crate) fn apply_entry(
        &self,
        locked: &mut LockedKeys<'_>,
        (entry, changes): (&TxnEntry, &TxnRecords),
        fetched: &[Fetched],
    ) -> Result<(), Failure> {
        for cell in changes.cells() {
            if !self.redo(locked, (cell, changes.get(cell)), fetched)? {
                return Err(Failure::Changed);
            }
        }
        locked.transaction.check()?;
        self.txn_log.end_sealed(entry)
    }

    /// Merges the majority's record of a locked cell with its `records` from the txn log, and stages the result under
    /// the ballot of `leader`, so that every replica accepts it. Returns the record, with all elements unless
    /// [`crate::replica::LargeStore::sends_headers`].
    ///
    /// # Errors
    /// Returns [`Retry::Fetch`] if chunks must be fetched first. Otherwise fails like an update.
    pub(crate) fn roll_forward(
        &self,
        locked: &mut LockedKeys<'_>,
        (cell, records): (&[u8], &[Vec<u8>]),
        leader: LeaderContext<'_>,
        fetched: &[Fetched],
    ) -> Result<Vec<u8>, Failure> {
        let found = leader.quorum.ok_or(Failure::Moved)?;
        let MergeResult::Stored(_) = self.merge_locked(locked, cell, (&found.record.view(), found.fence), fetched)?
        else {
            return Err(Failure::Moved);
        };
        self.redo(locked, (cell, records), fetched)?;
        self.merge_quorum_locked(locked, cell, LeaderContext { repropose: Repropose::ForTxnLog, ..leader })?;
        if !self.large_store.sends_headers() {
            return self.full_record_locked(locked, cell, fetched);
        }
        let mut record = Vec::new();
        self.encode_locked(locked, cell, &|_| false, &mut record)?;
        Ok(record)
    }

    /// Merges logged or pending records. Returns `false` if the base version of one is missing here.
    fn redo(
        &self,
        locked: &mut LockedKeys<'_>,
        (cell, records): (&[u8], &[Vec<u8>]),
        fetched: &[Fetched],
    ) -> Result<bool, Failure> {
        let mut is_complete = true;
        for record in records {
            let result = self.merge_locked(locked, cell, (&raw_view(Some(record))?, Time::ZERO), fetched)?;
            is_complete &= matches!(result, MergeResult::Stored(_));
        }
        Ok(is_complete)
    }

    /// Like [`Replica::merge_record`], without checking the record's ballot.
    fn merge_locked(
        &self,
        locked: &mut LockedKeys<'_>,
        cell: &[u8],
        (theirs, fence): (&RecordView<'_>, Time),
        fetched: &[Fetched],
    ) -> Result<MergeResult, Failure> {
        let (LockedKeys { transaction, missing, .. }, now) = (locked, self.clock.now());
        let (_, database) = key_head(cell).unwrap_or_default();
        let theirs = theirs.after_flush(self.flush_time(database));
        let local = self.localize_record((transaction, cell), &theirs, (fetched, missing), now).map_err(to_failure)?;
        // The list also contains chunks that were available.
        missing.clear();
        let local = match local {
            Localized::Unchanged => None,
            Localized::Record(record) => Some(record),
            Localized::MissingBase => return Ok(MergeResult::MissingBase),
        };
        let (theirs, mut fenced) = (local.as_ref().map_or(theirs, |record| record.view()), 0);
        let applied = CellOp::new(self, transaction, cell, now).update(|ctx, mine, draft| {
            let merged = merge(mine, &theirs, ctx.bounds(fence))?;
            fenced = merged.fenced;
            if !merged.plan.adds_to(mine) {
                return Ok((Outcome::Absent, Verdict::Keep));
            }
            ctx.raise_newest(merged.plan.context().newest_time());
            ctx.store(&merged.plan, draft);
            // The write was admitted when it was computed, so it may use the reserve if the disk has filled up since.
            Ok((Outcome::Written, Verdict::Relieve))
        })?;
        merge_result(applied).map(|result| if fenced > 0 { MergeResult::Fenced(Lsn(0)) } else { result })
    }

    fn full_record_locked(
        &self,
        locked: &mut LockedKeys<'_>,
        cell: &[u8],
        fetched: &[Fetched],
    ) -> Result<Vec<u8>, Failure> {
        let (LockedKeys { transaction, missing, .. }, mut record) = (locked, Vec::new());
        self.put_full_record((transaction, cell), (fetched, missing), &mut record).map_err(to_failure)?;
        Ok(record)
    }

    /// Wakes the clients blocked on the keys of `changes`, because readers saw no elements while the records were
    /// pending.
    pub(crate) fn signal_blocked(&self, changes: &TxnRecords) {
        for (cell, record) in changes.iter() {
            let kind = RecordView::decode(record).ok().and_then(|record| Some(record.greatest()?.kind));
            kind.filter(|kind| *kind != ValueKind::String).into_iter().for_each(|kind| self.waiting.signal(cell, kind));
        }
    }
}

/// Returns the base versions that a receiver of `record` must store.
pub(in crate::replica) fn delta_bases(record: &RecordView<'_>) -> Vec<Dot> {
    let deltas = record.versions().filter_map(|version| Delta::parse(version.kind, version.payload)?.ok());
    deltas.filter_map(|delta| if let DeltaBase::Version(dot) = delta.base { Some(dot) } else { None }).collect()
}

fn to_failure(error: LargeError) -> Failure {
    match error {
        LargeError::Cold => Failure::Retry(Retry::Fetch),
        LargeError::Failed(failure) => failure,
    }
}
