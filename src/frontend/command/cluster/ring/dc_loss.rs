//! Reports the effect of losing a whole data centre, for RING and `annulus status`.

use std::collections::BTreeSet;

use annulus_base::types::NodeNumber;
use annulus_model::ring::{PartitionPlacement, Topology};
use annulus_resp::Reply;

use crate::command::cluster::ring::{number_field, text_field};

/// Writes a map for each data centre, assuming that all nodes of the others are up.
pub(super) fn reply_losses(reply: &mut Reply<'_>, topology: &Topology) {
    let dcs = topology.dcs();
    reply.array(dcs.len());
    for dc in dcs {
        let lost: BTreeSet<NodeNumber> =
            topology.members().iter().filter(|member| member.dc == dc).map(|member| member.number).collect();
        let voters = topology.voters().len();
        let voters_left = topology.voters().iter().filter(|voter| !lost.contains(voter)).count();
        let remedy = if topology
            .partitions()
            .iter()
            .all(|partition| partition.replicas.iter().all(|one| lost.contains(&one.node)))
        {
            "restore a backup".to_owned()
        } else if 2 * voters_left > voters
            && topology.partitions().iter().all(|partition| can_move_without(partition, &lost))
        {
            format!("RING REMOVE DC {dc}")
        } else {
            "annulus recover".to_owned()
        };
        reply.map(5);
        text_field(reply, "dc", dc);
        number_field(reply, "arcs-without-quorum", u64::from(topology.partitions_without_quorum(&lost)));
        number_field(reply, "voters", voters as u64);
        number_field(reply, "voters-left", voters_left as u64);
        text_field(reply, "remedy", &remedy);
    }
}

/// Returns a progress line for moves that cannot finish while the nodes in `down` are down. The voters may have
/// accepted the removal regardless.
pub(super) fn stalled_moves(topology: &Topology, down: &BTreeSet<NodeNumber>) -> Option<String> {
    let stalled = topology
        .partitions()
        .iter()
        .filter(|partition| partition.is_moving() && !can_move_without(partition, down))
        .count();
    (stalled > 0).then(|| {
        format!(
            "{stalled} partitions cannot move because most of their replicas are down: start those nodes or, if they \
             are permanently lost, use `annulus recover`"
        )
    })
}

/// Half of the replicas overlap every write quorum, which is one of the conditions of [`Topology::is_caught_up`].
fn can_move_without(partition: &PartitionPlacement, lost: &BTreeSet<NodeNumber>) -> bool {
    2 * partition.replicas.iter().filter(|replica| !lost.contains(&replica.node)).count() >= partition.replicas.len()
}
