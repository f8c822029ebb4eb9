//! Cluster-wide key count (DBSIZE): one live replica of each partition counts its keys, this node where possible.
//!
//! Each member reports its own counters. A member that was down counts only what it has received so far.

use std::collections::BTreeMap;
use std::ops::Range;

use annulus_base::types::{Database, NodeNumber, SLOTS, Slot};
use annulus_model::quorum::{ConsistencyLevel, MemberSet, QuorumOp, QuorumUnavailable};
use annulus_model::ring::PartitionPlacement;

use crate::coordinator::cluster::coordinates;
use crate::coordinator::scan::await_local_locks;
use crate::coordinator::scan::round::ScanRound;
use crate::coordinator::{Batch, Cluster, ClusterView, Coordinator};
use crate::replica::{Failure, Outcome};
use crate::wire::{KeyCountRequest, PeerResponse, SlotSet};

impl Coordinator {
    /// Counts the keys of a database in `slots`, as the next operation of `batch`.
    pub(super) async fn count(
        &self,
        cluster: &Cluster,
        batch: &mut Batch,
        database: Database,
        slots: Range<u16>,
    ) -> Result<(), Failure> {
        let count = self.count_range(cluster, database, slots, batch.levels(batch.done()).read).await?;
        batch.finish_operation(Outcome::Count(count), self.replica.visible_lsn());
        Ok(())
    }

    pub(in crate::coordinator) async fn count_cluster_keys(
        &self,
        cluster: &Cluster,
        database: Database,
    ) -> Result<u64, Failure> {
        self.count_range(cluster, database, 0..SLOTS, ConsistencyLevel::Quorum).await
    }

    async fn count_range(
        &self,
        cluster: &Cluster,
        database: Database,
        range: Range<u16>,
        level: ConsistencyLevel,
    ) -> Result<u64, Failure> {
        let mut round = ScanRound::new(self, cluster);
        loop {
            let view = cluster.view();
            let mut shares = assign_slots(&view, cluster.me(), &range, &mut round.order())
                .map_err(|short| round.shortfall_error(&view, &short))?;
            let own = shares.remove(&cluster.me());
            let is_all_here = shares.is_empty() && range == (0..SLOTS);
            let asks = shares.into_iter().map(|(node, slots)| (node, KeyCountRequest { database, slots }.message()));
            let pending = round.send(&view, asks.collect())?;
            await_local_locks(self, level).await?;
            let count = |slots: SlotSet| slots.iter().map(|slot| self.replica.live_count_in(slot, database)).sum();
            let own = if is_all_here { self.replica.live_count(database) } else { own.map_or(0, count) };
            let read = &mut |_, answer: PeerResponse<'_>| match answer {
                PeerResponse::Count(count) => Some(count),
                _ => None,
            };
            if let Some(counts) = round.collect_answers(pending, read).await? {
                return Ok(counts.into_iter().fold(own, u64::saturating_add));
            }
        }
    }
}

/// Assigns each slot of `range` to the member that counts it.
fn assign_slots(
    view: &ClusterView,
    me: NodeNumber,
    range: &Range<u16>,
    order: &mut dyn FnMut(&PartitionPlacement) -> Vec<NodeNumber>,
) -> Result<BTreeMap<NodeNumber, SlotSet>, QuorumUnavailable> {
    let mut shares: BTreeMap<NodeNumber, SlotSet> = BTreeMap::new();
    let width = view.topology.layout().slots_per_partition();
    let mut first = range.start;
    while first < range.end {
        let placement = view.topology.placement_at(Slot(first));
        let end = range.end.min((first / width + 1) * width);
        let node = if coordinates(placement, me) {
            me
        } else {
            let node = order(placement).into_iter().find(|node| coordinates(placement, *node));
            match node {
                Some(node) => node,
                None => return Err(no_replica_error(view, placement)),
            }
        };
        let share = shares.entry(node).or_default();
        (first..end).for_each(|slot| share.insert(Slot(slot)));
        first = end;
    }
    Ok(shares)
}

#[cold]
fn no_replica_error(view: &ClusterView, placement: &PartitionPlacement) -> QuorumUnavailable {
    let short =
        view.quorum_topology.requirement(ConsistencyLevel::One, placement).shortfall(QuorumOp::Read, MemberSet::EMPTY);
    short.expect("an empty set of replicas meets no level")
}
