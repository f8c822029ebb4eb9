//! Decides whether a node is ready: it serves clients, and counts towards the quorums of its partitions.
//!
//! Invariant: a fault that can affect all nodes while they still serve something, such as full disks or the loss of some
//! partitions, makes no node unready. A load balancer would turn it into a complete outage.

use annulus_base::types::NodeNumber;
use annulus_config::Settings;
use annulus_model::ring::{Member, Topology};

use crate::admin::NodeAdmin;
use crate::status::can_read_some;

/// Returns why the node is not ready, or `None` if it is.
pub(super) fn unready_reason(admin: &NodeAdmin, settings: &Settings) -> Option<String> {
    if let Some(failure) = admin.replica.engine().failure() {
        return Some(failure);
    }
    if !admin.agreement.is_member() {
        return Some("the node is not a member of the cluster".to_owned());
    }
    let cluster = admin.cluster.get()?;
    let reason = if cluster.is_stopping() {
        "the node is stopping"
    } else if !cluster.is_confirmed() {
        "the node waits for other members to confirm its data"
    } else if !cluster.counts_in_quorum() {
        "the node is quarantined until it has been compared with the other replicas"
    } else if !can_read_some(admin, settings) {
        "the node reaches too few members"
    } else {
        let missing = partitions_to_replace(&admin.agreement.current().topology(), cluster.me());
        return (missing > 0).then(|| format!("the node replaces a lost one, and lacks {missing} of its partitions"));
    };
    Some(reason.to_owned())
}

/// Counts the partitions that still list a member that `me` replaces.
fn partitions_to_replace(topology: &Topology, me: NodeNumber) -> usize {
    let is_replaced =
        |old: &&Member| old.is_leaving && topology.replacement_of(old.id).is_some_and(|new| new.number == me);
    topology.members().iter().filter(is_replaced).map(|old| topology.partitions_of(old.number).count()).sum()
}
