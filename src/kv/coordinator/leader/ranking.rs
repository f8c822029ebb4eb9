//! The order in which a partition's replicas are asked to lead or to coordinate.
//!
//! All nodes should choose the same leader. The order therefore depends only on the topology, on the health that
//! the members publish, and on whether a process answers at all. A member that is merely slow keeps its place.

use annulus_base::types::NodeNumber;
use annulus_model::ring::PartitionPlacement;
use smallvec::SmallVec;

use crate::coordinator::cluster::{Cluster, NodeOrder, coordinates};
use crate::coordinator::leader::health::{DiskRank, is_majority};
use crate::peer::Responsiveness;

impl Cluster {
    /// The reachable ones of `nodes`, and this node only if it is ready. Unfit and then unresponsive ones come last.
    pub(in crate::coordinator) fn rank_leaders(&self, nodes: impl Iterator<Item = NodeNumber>) -> NodeOrder {
        self.rank(&nodes.collect::<NodeOrder>(), self.is_ready(), Responsiveness::is_unresponsive)
    }

    /// The members that may lead a partition, in the order of [`Cluster::rank_leaders`]. Quarantined ones come last.
    pub(crate) fn leader_candidates(&self, placement: &PartitionPlacement) -> NodeOrder {
        let nodes = in_order(placement, &self.borrow_view().preferred_leaders);
        let mut order = self.rank_leaders(nodes.into_iter());
        order.retain(|node| *node != self.me() || self.coordinates(placement));
        // Such a member refuses to lead, and the next would refuse because it is not the first.
        if let Some(quarantine) = self.quarantine.if_active()
            && !quarantine.needs_all_replicas(placement)
        {
            order.sort_by_key(|node| quarantine.contains(*node, placement));
        }
        order
    }

    /// Whether this node is the first of [`Cluster::leader_candidates`].
    pub(in crate::coordinator) fn is_first_candidate(&self, placement: &PartitionPlacement) -> bool {
        self.is_preferred_leader(placement) || self.leader_candidates(placement).first() == Some(&self.me())
    }

    /// Whether this node is the first leader candidate regardless of the state of the other members.
    pub(in crate::coordinator) fn is_preferred_leader(&self, placement: &PartitionPlacement) -> bool {
        first_replica(placement, &self.borrow_view().preferred_leaders) == Some(self.me())
            && self.coordinates(placement)
            && self.unfit_nodes().is_none_or(|unfit| !unfit.contains(self.me()))
    }

    /// The reachable members that may coordinate for a partition. Unfit and then stalled ones come last.
    pub(in crate::coordinator) fn coordinators(&self, placement: &PartitionPlacement) -> NodeOrder {
        self.rank(&in_order(placement, &[]), self.coordinates(placement), Responsiveness::is_stalled)
    }

    /// Like [`Cluster::coordinators`], and prefers the one that gets the plain writes of all partitions with these replicas.
    pub(in crate::coordinator) fn write_coordinators(&self, placement: &PartitionPlacement) -> NodeOrder {
        let nodes = in_order(placement, &self.borrow_view().preferred_coordinators);
        self.rank(&nodes, self.coordinates(placement), Responsiveness::is_stalled)
    }

    fn rank(&self, nodes: &[NodeNumber], includes_me: bool, is_last: fn(&Responsiveness) -> bool) -> NodeOrder {
        let mut ranked = SmallVec::<(bool, NodeNumber), 4>::new();
        for node in nodes.iter().copied() {
            if node == self.me() {
                ranked.extend(includes_me.then_some((false, node)));
            } else if let Some(pace) = self.members().pace_if_reachable(node) {
                self.ping_if_idle(node, &pace);
                ranked.push((is_last(&pace), node));
            }
        }
        if let Some(unfit) = self.unfit_nodes() {
            ranked.sort_by_key(|(_, node)| {
                let disk_rank = unfit.disk_rank(*node);
                // Without a majority of better disks, another leader would only turn refusals into timeouts.
                let disk_counts = is_majority(nodes, |other| unfit.disk_rank(other) < disk_rank);
                (if disk_counts { disk_rank } else { DiskRank::Good }, unfit.health(*node).cut_links)
            });
        }
        ranked.sort_by_key(|(is_last, _)| *is_last);
        ranked.into_iter().map(|(_, node)| node).collect()
    }
}

/// The replicas that may coordinate for a partition: its entry in `preferred`, if it has one, and then the others in list order.
fn in_order(placement: &PartitionPlacement, preferred: &[NodeNumber]) -> NodeOrder {
    let mut nodes: NodeOrder = placement.nodes().filter(|node| coordinates(placement, *node)).collect();
    if let Some(first) = preferred.get(usize::from(placement.id.0)) {
        nodes.sort_by_key(|node| node != first);
    }
    nodes
}

/// The first of [`in_order`].
pub(super) fn first_replica(placement: &PartitionPlacement, preferred: &[NodeNumber]) -> Option<NodeNumber> {
    let first = preferred.get(usize::from(placement.id.0)).copied().filter(|node| coordinates(placement, *node));
    first.or_else(|| placement.nodes().next())
}
