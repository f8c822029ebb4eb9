//! A leader's majority read of several keys, for the recovery of a transaction log.

use std::sync::Arc;

use annulus_base::types::Database;
use annulus_model::causality::{Ballot, Context, Record, Time};

use crate::coordinator::cluster::Cluster;
use crate::coordinator::large_transfer::TransferPermit;
use crate::coordinator::leader::{NOOP_UPDATE, OwnedKey};
use crate::coordinator::replicated::SegmentRun;
use crate::coordinator::replicated::quorum_read::QuorumResult;
use crate::coordinator::replicated::segment::OpPlan;
use crate::coordinator::{Batch, Coordinator};
use crate::replica::{Action, Failure, LeaderContext, MajorityRead, Params, Repropose};
use crate::thresholds::Threshold;

/// The results of the majority reads, in the order of the keys.
pub(super) struct ReadSet {
    pub(super) keys: Vec<ReadSetKey>,
    /// Large collections fetched for a transaction log recovery. Their permits are held until they are stored.
    pub(super) collections: Vec<(OwnedKey, TransferPermit)>,
}

/// The result of a key's majority read.
pub(super) struct ReadSetKey {
    pub(super) majority_context: Context,
    /// The ballot and the record that was read under it. If `None`, the local replica already has the record.
    pub(super) leader_read: Option<LeaderRead>,
}

/// A majority read under a ballot, to be merged into the local record under the key's lock.
pub(in crate::coordinator) struct LeaderRead {
    pub(in crate::coordinator) record: Record,
    fence: Time,
    is_in_sync: bool,
    pub(in crate::coordinator) ballot: Ballot,
    floor: Time,
    complete_until: Time,
}

impl LeaderRead {
    fn from_leadership(leadership: &LeaderContext<'_>) -> Option<LeaderRead> {
        let LeaderContext { ballot, floor, complete_until, quorum: found, .. } = *leadership;
        let MajorityRead { record, fence, is_in_sync } = found?;
        Some(LeaderRead { record: record.clone(), fence, is_in_sync, ballot, floor, complete_until })
    }

    pub(in crate::coordinator) fn leadership(&self) -> LeaderContext<'_> {
        let LeaderRead { record, fence, is_in_sync, ballot, floor, complete_until } = self;
        let found = MajorityRead { record, fence: *fence, is_in_sync: *is_in_sync };
        LeaderContext {
            floor: *floor,
            complete_until: *complete_until,
            quorum: Some(found),
            ..LeaderContext::without_quorum(*ballot)
        }
    }
}

impl Coordinator {
    /// Reads `keys` from a majority of their replicas.
    pub(super) async fn read_majority(
        &self,
        cluster: &Cluster,
        batch: &mut Batch,
        keys: &[(Database, Vec<u8>)],
    ) -> Result<ReadSet, Failure> {
        let levels = batch.levels(batch.done());
        let mut known = Vec::with_capacity(keys.len());
        let mut collections = Vec::new();
        loop {
            let some = keys[known.len()..]
                .iter()
                .take(Threshold::SegmentOperations.get())
                .map(|(database, key)| (*database, &key[..]));
            let mut reads = Batch::for_keys(
                batch.now(),
                levels,
                some,
                Action::Change(NOOP_UPDATE, Params { kind: None, ..Params::default() }),
            );
            reads.is_recovery = batch.is_recovery;
            if !batch.is_recovery {
                reads.allow_rerouting();
            }
            batch.commit_queue().into_iter().for_each(|queue| reads.set_commit_queue(queue));
            if let Some(receipt) = batch.receipt() {
                reads.set_receipt(0, Arc::clone(receipt));
            }
            let end = reads.len();
            let mut run = SegmentRun::new(self, cluster, &mut reads, &[]);
            run.collections = collections;
            let segment = run.prepare(run.batch.done()..end).await;
            collections = std::mem::take(&mut run.collections);
            // The answers for a log do not become outdated: only leaders write it, and they come with a promise.
            let has_read_logs =
                !segment.reads.is_empty() && segment.reads.iter().all(|it| it.database == Database::TXN_LOGS);
            if !has_read_logs && (segment.is_late || run.is_past_deadline()) {
                return Err(run.deadline_error());
            }
            for plan in &segment.plans {
                let read = match plan {
                    Ok(OpPlan::Local(here)) => here.read.and_then(|read| segment.reads.get(read)),
                    Ok(OpPlan::Remote(_)) => None,
                    Err(failure) => return Err(failure.clone()),
                };
                let Some(QuorumResult::Record(record, _)) = read.map(|read| read.result()).transpose()? else {
                    return Err(Failure::NotFirst);
                };
                let leadership = read.and_then(|read| read.leadership(Repropose::IfNeeded));
                let leader_read = leadership.as_ref().and_then(LeaderRead::from_leadership);
                let is_held = leader_read.as_ref().is_none_or(|leader_read| leader_read.is_in_sync);
                let held = if is_held { record.view().context() } else { Context::new() };
                known.push(ReadSetKey { majority_context: held, leader_read });
            }
            batch.raise_position(reads.position());
            if known.len() == keys.len() {
                return Ok(ReadSet { keys: known, collections });
            }
        }
    }
}
