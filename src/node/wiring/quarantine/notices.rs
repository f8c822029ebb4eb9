//! Tells the operator how far the repair of lost or damaged data has come, and what to do if it cannot go on.

use annulus_base::types::NodeNumber;
use annulus_frontend::status::HintsStatus;
use annulus_kv::coordinator::Cluster;
use annulus_kv::ledger::SuspectData;
use annulus_kv::replica::Replica;
use annulus_model::quorum::NodeNames as _;

/// Returns the warnings to show while this node or other members are known to be missing writes.
pub(crate) fn notices(replica: &Replica, cluster: &Cluster, hints: &HintsStatus) -> Vec<String> {
    let view = cluster.view();
    let pending = hints.anti_entropy.pending.iter();
    let each = pending.map(|(node, left)| format!("{} ({left} partitions left)", view.quorum_topology.node(*node)));
    let left = match each.collect::<Vec<_>>().join(", ") {
        none if none.is_empty() => "anti-entropy starts when they are reachable".to_owned(),
        left => format!("anti-entropy pending with {left}"),
    };
    let suspect = replica.data_loss().map(|loss| loss_notice(replica, cluster, hints, loss, &left));
    let is_behind = hints.store.dirty_partitions > 0;
    let behind =
        is_behind.then(|| format!("some members are missing writes for which no hints could be stored; {left}"));
    suspect.into_iter().chain(salvage_notice(replica, cluster)).chain(behind).collect()
}

pub(super) fn names(cluster: &Cluster, nodes: impl IntoIterator<Item = NodeNumber>) -> String {
    let view = cluster.view();
    nodes.into_iter().map(|node| view.quorum_topology.node(node)).collect::<Vec<_>>().join(", ")
}

fn start_or_give_up(absent: &str) -> String {
    format!("start {absent}, or accept the loss of acknowledged writes with RING UNQUARANTINE on this node")
}

fn loss_notice(replica: &Replica, cluster: &Cluster, hints: &HintsStatus, loss: SuspectData, left: &str) -> String {
    let cause = loss.cause.description();
    let view = cluster.view();
    let quarantine = cluster.quarantine();
    let quarantined =
        Vec::from_iter(view.topology.partitions().iter().filter(|it| quarantine.contains(cluster.me(), it)));
    let minutes = hints.anti_entropy.repair_time_left.map(|time| time.as_secs().div_ceil(60).max(1));
    let time = minutes.map_or_else(String::new, |minutes| format!("; about {minutes} min left"));
    if quarantined.is_empty() {
        return format!(
            "this node's data {cause} and may be missing writes, but it counts towards quorums: reads may be stale until \
             anti-entropy completes; {left}{time}"
        );
    }
    let is_absent = |node: &NodeNumber| {
        !cluster.members().is_reachable(*node) && quarantined.iter().any(|placement| placement.includes(*node))
    };
    let absent = names(cluster, hints.anti_entropy.pending.keys().copied().filter(is_absent));
    let outlook = if !absent.is_empty() {
        format!("; {}", start_or_give_up(&absent))
    } else if replica.is_repair_stalled() {
        "; these syncs keep failing: if a replica reports damage that is not being repaired, \
         accept the loss of what none can read with RING UNQUARANTINE FORCE on this node"
            .to_owned()
    } else {
        time
    };
    format!(
        "this node's data {cause} and may be missing writes: it is quarantined and joins no quorum of {} partitions until \
         they have been compared with the other replicas, or until RING UNQUARANTINE; {left}{outlook}",
        quarantined.len()
    )
}

fn salvage_notice(replica: &Replica, cluster: &Cluster) -> Option<String> {
    let wait = replica.salvage_wait();
    if !wait.absent.is_empty() {
        let absent = names(cluster, wait.absent);
        return Some(format!(
            "the repair of this node's damaged data waits for {absent}, which may have the only other copy of a write: \
             unless a replacement is making progress, {}",
            start_or_give_up(&absent)
        ));
    }
    (!wait.quarantined.is_empty()).then(|| {
        let quarantined = names(cluster, wait.quarantined);
        format!("the repair of this node's damaged data begins when the quarantine of {quarantined} has ended")
    })
}
