//! The tree along which a new topology reaches the members. Its size grows with the cluster, so no node can send it to
//! all of them: with a thousand, that would be hundreds of megabytes.

use std::ops::Range;

use annulus_base::types::NodeId;

use crate::ring::Topology;

/// The members that get the topology from its proposer. That is all of a small cluster.
const ROOTS: usize = 16;
/// The members that get it from each other member.
const CHILDREN: usize = 8;

fn children(position: usize) -> Range<usize> {
    ROOTS + position * CHILDREN..ROOTS + (position + 1) * CHILDREN
}

impl Topology {
    /// Returns the members that get this topology from the member `from`, or from its proposer if that is `None`. A member
    /// that is not live is replaced by those that would get it from that member.
    #[must_use]
    pub fn broadcast_targets(&self, from: Option<NodeId>, is_live: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        let below = |id| self.by_id.position(&self.members, id).map_or(0..0, children);
        let mut pending = vec![from.map_or(0..ROOTS, below)];
        let mut targets = Vec::new();
        while let Some(positions) = pending.pop() {
            for (position, member) in positions.filter_map(|at| Some((at, self.members.get(at)?))) {
                if is_live(member.id) { targets.push(member.id) } else { pending.push(children(position)) }
            }
        }
        targets
    }
}
