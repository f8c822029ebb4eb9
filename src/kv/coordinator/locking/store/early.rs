//! The write of a log in an early commit. The executor only drafts it. It travels with a lock request, and the replicas that agree store it.
//!
//! Invariant: every later write of the term supersedes a draft, whether or not this node has stored that.

use annulus_base::types::{Database, NodeNumber};
use annulus_model::causality::{Ballot, Context, Dot, RecordView, Time, Version, overwrite};
use serde::{Deserialize, Serialize};

use crate::coordinator::ClusterView;
use crate::coordinator::cell_loader::CellLoader;
use crate::coordinator::locking::store::message::Entry;
use crate::coordinator::locking::store::votes::NodeList;
use crate::coordinator::locking::store::{LogAccess, LogImage};
use crate::replica::{Failure, MergeResult, RecordOrigin, Replica, Sequence, is_voter_log};
use crate::wire::Blob;

/// A new head of a log, without new pieces.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::coordinator::locking) enum EarlyEntry {
    Voters(Entry),
    /// The record of the head's key.
    Partition(Blob),
}

impl LogAccess<'_> {
    /// The nodes that store the log, unless it is moving or waits for copies elsewhere.
    pub(in crate::coordinator::locking) fn fixed_nodes(self, view: &ClusterView, ballot: Ballot) -> Option<NodeList> {
        if !is_voter_log(self.log) {
            let placement = view.placement(self.log);
            return (!placement.is_moving()).then(|| placement.nodes().collect());
        }
        let [acceptors, voters] = self.voter_log().proposer.lock().term(ballot).ok()?.sets.clone();
        (acceptors == voters && view.topology.remote_log_copies().is_empty()).then_some(acceptors)
    }

    /// Returns `None` if `image` needs an ordinary write, as when its pieces have changed.
    pub(in crate::coordinator::locking) fn draft(self, ballot: Ballot, image: &LogImage) -> Option<EarlyEntry> {
        if !is_voter_log(self.log) {
            return self.draft_record(ballot, &self.head_with_same_pieces(image)?).map(EarlyEntry::Partition);
        }
        let mut proposer = self.voter_log().proposer.lock();
        let term = proposer.term.as_mut().filter(|term| term.entry.sequence.ballot == ballot)?;
        let pieces = image.pieces.keys().map(|id| Some((*id, *term.entry.pieces.get(id)?))).collect::<Option<_>>()?;
        term.last_number += 1;
        let sequence = Sequence { ballot, number: term.last_number };
        Some(EarlyEntry::Voters(Entry { sequence, pieces, head: Blob::from(&image.head[..]) }))
    }

    fn draft_record(self, ballot: Ballot, payload: &[u8]) -> Option<Blob> {
        let replica = &self.txns.replica;
        let earlier = self.drafted();
        let mut drafted = None;
        let draft = &mut |old: &RecordView<'_>| {
            let Some(last) = old.greatest().filter(|it| it.derivation.is_some_and(|it| it.ballot == ballot)) else {
                return;
            };
            let clock = replica.clock();
            let time = clock.hlc().next(clock.now().own_ms(), old.newest_time().max(earlier.newest_time()));
            let dot = Dot::new(replica.actor(), time);
            let plan = overwrite(old, &earlier, replica.gc().floor(self.log), Version { dot, payload, ..last });
            drafted = plan.ok().map(|plan| (dot, Blob::from(plan.to_record().as_bytes())));
        };
        replica.read_record(&self.head_cell(), &[], draft).ok()?;
        let (dot, record) = drafted?;
        self.stores().drafts.lock().insert(self.log, dot);
        Some(record)
    }

    /// The context of this node's last draft of a partition's head.
    pub(super) fn drafted(self) -> Context {
        let dot = self.stores().drafts.lock().get(&self.log).copied();
        Context::join_of(dot.into_iter(), std::iter::empty()).expect("one dot fits")
    }

    fn head_cell(self) -> Vec<u8> {
        Replica::cell(Database::TXN_LOGS, &self.head_key())
    }

    /// Appends `entry` to the WAL and returns `true`, unless this node refuses it.
    pub(in crate::coordinator::locking) async fn append(self, entry: &EarlyEntry) -> Result<bool, Failure> {
        match entry {
            EarlyEntry::Voters(entry) if is_voter_log(self.log) => Ok(self.append_entry(entry, &[]).await?.is_ok()),
            EarlyEntry::Partition(Blob(record)) if !is_voter_log(self.log) => {
                let record = RecordView::decode(record).map_err(|error| Failure::Refused(error.to_string().into()))?;
                let origin = RecordOrigin {
                    fence: Time::ZERO,
                    latest: None,
                    may_be_late: true,
                    counts_for_quorum: true,
                    bootstrap_source: None,
                    commit: None,
                };
                let mut loader = CellLoader::new(&self.txns.io, self.cluster);
                let cell = self.head_cell();
                let merged = loader.merge(&cell, &Vec::new, &record, origin).await?;
                // A reproposal of the previous head may have superseded it.
                let mut greatest = None;
                loader.read(&cell, &Vec::new, &mut |stored| greatest = stored.greatest().map(|it| it.dot)).await?;
                Ok(matches!(merged, MergeResult::Stored(_)) && greatest == record.greatest().map(|it| it.dot))
            }
            _ => Err(Failure::Refused("the entry belongs to another kind of log".into())),
        }
    }

    /// Records that the majority `nodes` stores `entry`, the draft of `image`. Returns `false` if they no longer count.
    pub(in crate::coordinator::locking) fn confirm_early(
        self,
        entry: &EarlyEntry,
        image: &LogImage,
        nodes: &[NodeNumber],
    ) -> bool {
        let EarlyEntry::Voters(entry) = entry else { return true };
        let sets = self.voter_log().proposer.lock().term(entry.sequence.ballot).map(|term| term.sets.clone());
        let Some(sets) = sets.ok().filter(|sets| self.check_acceptors(sets).is_ok()) else { return false };
        let behind = sets[0].iter().copied().filter(|node| !nodes.contains(node)).collect();
        self.record_write(sets, entry.clone(), &image.pieces, behind);
        true
    }
}
