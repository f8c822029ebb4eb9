//! Writes the records of the older txn log to their keys.
//!
//! Any majority can reconstruct a key's value from them: a delta of a large collection was logged only if a majority
//! stored its base version.

use annulus_base::types::Lsn;
use annulus_model::causality::{Dot, RecordView, Time, merge};
use annulus_storage::{Fetched, Verdict};

use crate::replica::cell_op::{CellOp, raw_view};
use crate::replica::key::key_head;
use crate::replica::large::LargeError;
use crate::replica::large::delta::{Delta, DeltaBase};
use crate::replica::large::merge::{Localized, OnMissingBase};
use crate::replica::large::replicate::ChunkSupply;
use crate::replica::replication::merge_result;
use crate::replica::{Failure, LeaderContext, LockedKeys, MergeResult, Outcome, Replica, Repropose, Retry, TxnRecords};

impl Replica {
    /// Merges the majority's record of a locked cell with its `records` from the txn log, and stages the result under
    /// the ballot of `leader`, so that every replica accepts it. Returns the record.
    ///
    /// # Errors
    /// Returns [`Retry::Fetch`] if chunks must be fetched first. Otherwise fails like an update.
    pub(crate) fn roll_forward(
        &self,
        locked: &mut LockedKeys<'_>,
        cell: &[u8],
        records: &[Vec<u8>],
        leader: LeaderContext<'_>,
        fetched: &[Fetched],
    ) -> Result<Vec<u8>, Failure> {
        let found = leader.quorum.ok_or(Failure::Moved)?;
        let MergeResult::Stored(_) = self.merge_locked(locked, cell, &found.record.view(), found.fence, fetched)?
        else {
            return Err(Failure::Moved);
        };
        for record in records {
            // A delta whose base is missing has been applied or superseded already.
            self.merge_locked(locked, cell, &raw_view(Some(record))?, Time::ZERO, fetched)?;
        }
        self.merge_quorum_locked(locked, cell, LeaderContext { repropose: Repropose::ForTxnLog, ..leader })?;
        let mut record = Vec::new();
        self.encode_locked(locked, cell, &mut record)?;
        Ok(record)
    }

    /// Like [`Replica::merge_record`], without checking the record's ballot.
    fn merge_locked(
        &self,
        locked: &mut LockedKeys<'_>,
        cell: &[u8],
        theirs: &RecordView<'_>,
        fence: Time,
        fetched: &[Fetched],
    ) -> Result<MergeResult, Failure> {
        let LockedKeys { transaction, missing, .. } = locked;
        let now = self.clock.now();
        let (_, database) = key_head(cell).unwrap_or_default();
        let theirs = theirs.after_flush(self.flush_time(database));
        let local = self
            .large()
            .localize_record(transaction, cell, &theirs, ChunkSupply { fetched, missing }, now, OnMissingBase::Refuse)
            .map_err(to_failure)?;
        // The list also contains chunks that were available.
        missing.clear();
        let local = match local {
            Localized::Unchanged => None,
            Localized::Record(record) => Some(record),
            Localized::MissingBase => return Ok(MergeResult::MissingBase),
        };
        let theirs = local.as_ref().map_or(theirs, |record| record.view());
        let mut fenced = 0;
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

    /// Wakes the clients blocked on the keys of `changes`, because readers saw no elements while the records were
    /// only in the log.
    pub(crate) fn signal_blocked(&self, changes: &TxnRecords) {
        for (cell, record) in changes.iter() {
            let kind = RecordView::decode(record).ok().and_then(|record| Some(record.greatest()?.kind));
            kind.filter(|kind| kind.is_collection()).into_iter().for_each(|kind| self.waiting.signal(cell, kind));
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
