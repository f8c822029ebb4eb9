//! Works out which quorums the cluster would lack if some members stopped.

use std::collections::BTreeSet;

use annulus_base::types::NodeNumber;

use crate::quorum::{ConsistencyLevel, QuorumOp, QuorumTopology};
use crate::ring::{PartitionPlacement, Topology};

/// Describes the quorums that involve a `stopping` member, and that cannot be met without those and the `absent` ones.
/// Local levels count in the data centres of the stopping members.
#[must_use]
pub fn lost_quorums(
    topology: &Topology,
    levels: &[ConsistencyLevel],
    stopping: &BTreeSet<NodeNumber>,
    absent: &BTreeSet<NodeNumber>,
) -> BTreeSet<String> {
    let remains =
        |node: &NodeNumber| !stopping.contains(node) && !absent.contains(node) && topology.member(*node).is_some();
    let members = stopping.iter().filter_map(|node| topology.member(*node));
    let dcs: BTreeSet<&str> = members.map(|member| member.dc.as_str()).collect();
    let views: Vec<_> = dcs.into_iter().map(|dc| QuorumTopology::new(topology.members(), dc)).collect();
    let mut lost = BTreeSet::new();
    for level in levels {
        let is_lost = |placement: &&PartitionPlacement| {
            let is_short = |view: &QuorumTopology| {
                let requirement = view.requirement(*level, placement);
                requirement.shortfall(QuorumOp::Write, requirement.set_of(placement.nodes().filter(remains))).is_some()
            };
            placement.nodes().any(|node| stopping.contains(&node)) && views.iter().any(is_short)
        };
        let count = topology.partitions().iter().filter(is_lost).count();
        if count > 0 {
            lost.insert(format!("{level} would fail for {count} of {} partitions", topology.partitions().len()));
        }
    }
    let loses_majority = |nodes: &[NodeNumber]| {
        nodes.iter().any(|node| stopping.contains(node))
            && 2 * nodes.iter().copied().filter(remains).count() <= nodes.len()
    };
    if loses_majority(topology.voters()) || topology.global_log().is_some_and(|log| loses_majority(&log.acceptors)) {
        lost.insert("no majority of the voters would be left for transactions and topology changes".to_owned());
    }
    lost
}
