//! Decides for which members a salvage waits.
//!
//! Invariant: a salvage forgets a large collection only while all other replicas of its partition are reachable and not
//! quarantined. *Breaks otherwise:* all replicas forget the same collection, or the last readable copy of a write.
//!
//! Invariant: any other salvage, which removes only what is unreadable, leaves a complete replica if there
//! was one. *Breaks otherwise:* no replica can tell a lost record from a deleted one that has reappeared.

use std::collections::BTreeSet;

use annulus_base::types::{NodeNumber, PartitionId};
use annulus_kv::coordinator::{Members, Quarantine};
use annulus_kv::repair::is_replaced;
use annulus_kv::replica::{Damage, LostRecords, SalvageWait};
use annulus_model::ring::{PartitionPlacement, Topology};

/// A salvage that this node intends.
pub(super) struct SalvagePlan {
    pub(super) me: NodeNumber,
    pub(super) damage: Damage,
    /// What this node will be missing afterwards, if that is known.
    pub(super) loss: Option<LostRecords>,
    /// The partitions for which this node was quarantined before.
    pub(super) quarantined: BTreeSet<PartitionId>,
    /// The members that an operator has told it not to wait for.
    pub(super) waived: BTreeSet<NodeNumber>,
}

impl SalvagePlan {
    /// Returns the members that hold it up. `others` has the reports of the other members.
    pub(super) fn wait(&self, topology: &Topology, others: &Quarantine, members: &dyn Members) -> SalvageWait {
        let mut wait = SalvageWait::default();
        for placement in self.placements(topology) {
            let (reachable, absent): (Vec<NodeNumber>, Vec<NodeNumber>) =
                placement.nodes().filter(|node| *node != self.me).partition(|node| members.is_reachable(*node));
            let is_complete =
                |node: &NodeNumber| !placement.is_pending(*node) && !others.may_have_gaps(*node, placement);
            let may_hurry = !self.damage.has_collections && reachable.iter().any(is_complete);
            if !(may_hurry && self.damage.blocks_syncs) {
                wait.quarantined.extend(reachable.iter().filter(|node| others.contains(**node, placement)));
            }
            let can_do_without = |node: NodeNumber| {
                let is_covered =
                    |loss: &LostRecords| loss.needs_one_replica(placement.id) || is_replaced(topology, node);
                may_hurry && members.is_down(node) && self.loss.as_ref().is_some_and(is_covered)
            };
            wait.absent.extend(absent.into_iter().filter(|node| !can_do_without(*node)));
        }
        if self.quarantined.is_empty() && self.placements(topology).next().is_some() {
            wait.quarantined.extend(self.others_if_none_is_ready(topology, others, members));
        }
        wait.absent.retain(|node| !self.waived.contains(node));
        wait.quarantined.retain(|node| !self.waived.contains(node));
        wait
    }

    /// The damaged partitions in which others may depend on this replica. No quorum relies on a pending or former one.
    fn placements<'a>(&'a self, topology: &'a Topology) -> impl Iterator<Item = &'a PartitionPlacement> {
        self.damage.partitions.iter().map(|partition| topology.partition(*partition)).filter(|placement| {
            let has_more_to_lose = self.damage.has_collections || !self.quarantined.contains(&placement.id);
            placement.includes(self.me) && !placement.is_pending(self.me) && has_more_to_lose
        })
    }

    /// Returns the other members if they are all quarantined, because a load balancer would then find no ready node.
    fn others_if_none_is_ready(
        &self,
        topology: &Topology,
        others: &Quarantine,
        members: &dyn Members,
    ) -> Vec<NodeNumber> {
        let nodes =
            Vec::from_iter(topology.members().iter().map(|member| member.number).filter(|node| *node != self.me));
        let is_quarantined = |node: &NodeNumber| {
            others.suspects.contains_key(node)
                && members.is_reachable(*node)
                && topology.partitions().iter().any(|placement| others.contains(*node, placement))
        };
        if nodes.iter().all(is_quarantined) { nodes } else { Vec::new() }
    }
}
