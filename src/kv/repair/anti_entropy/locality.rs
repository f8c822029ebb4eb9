//! Data centre locality: orders syncs so that missing data crosses to another data centre only once.
//!
//! ```text
//! a new partition    the first new replica copies it remotely; the others in its data centre copy from that one
//! missing records    the first replicas of two data centres sync first; other pairs wait while the data spreads locally
//! ```
//!
//! Invariant: no sync is skipped. Every required sync with a remote member still happens later, and then transfers
//! hashes rather than records.

use std::collections::BTreeSet;
use std::time::Duration;

use annulus_base::types::NodeNumber;
use annulus_model::ring::{PartitionPlacement, ReplicaEntry, Topology};
use smallvec::SmallVec;

/// How long other cross-DC pairs wait for the preferred pair. Members of one data centre detect their differences
/// within seconds.
pub(crate) const CROSS_DC_DELAY: Duration = Duration::from_secs(60);

/// Number of concurrent syncs with a member of another data centre, since each waits for several slow round trips.
pub(crate) const CROSS_DC_QUEUES: u8 = 8;

/// Returns the members from which the new replica `me` copies a partition before it syncs with others: the existing
/// replicas in its data centre, or else the first new replica there. Empty if that is `me`.
pub(crate) fn local_sources(
    topology: &Topology,
    partition: &PartitionPlacement,
    me: NodeNumber,
    down: &BTreeSet<NodeNumber>,
) -> SmallVec<NodeNumber, 4> {
    let near = |list: &[ReplicaEntry]| -> SmallVec<NodeNumber, 4> {
        let nodes = list.iter().map(|replica| replica.node);
        nodes.filter(|node| !down.contains(node) && topology.in_same_dc(*node, me)).collect()
    };
    let replicas = near(&partition.replicas);
    if !replicas.is_empty() {
        return replicas;
    }
    let first = near(partition.target()).into_iter().find(|node| partition.is_pending(*node));
    first.filter(|first| *first != me).into_iter().collect()
}

/// Whether two replicas may sync without waiting for other pairs: they are in the same data centre, or each is the
/// first reachable replica in its own.
pub(crate) fn is_preferred_pair(
    topology: &Topology,
    partition: &PartitionPlacement,
    one: NodeNumber,
    other: NodeNumber,
    is_reachable: impl Fn(NodeNumber) -> bool,
) -> bool {
    let is_first = |node: NodeNumber| {
        let nodes = partition.replicas.iter().map(|replica| replica.node);
        let before = nodes.take_while(|other| *other != node);
        !before.into_iter().any(|before| topology.in_same_dc(before, node) && is_reachable(before))
    };
    topology.in_same_dc(one, other) || is_first(one) && is_first(other)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use annulus_base::types::{Epoch, NodeNumber, PartitionId};
    use annulus_model::ring::{PartitionPlacement, ReplicaEntry, Topology, TopologyChange};

    use super::{is_preferred_pair, local_sources};

    /// Nodes 1 to 3 in one data centre, 4 to 6 in another.
    fn two_data_centres() -> Topology {
        let mut topology = Topology::uniform(3, 3);
        for member in &Topology::uniform(6, 3).members()[3..] {
            let mut candidate = member.to_candidate();
            candidate.dc = "far".into();
            topology = topology.apply(&TopologyChange::Present(candidate)).expect("it is allowed");
        }
        topology
    }

    fn list(nodes: &[u16]) -> annulus_model::ring::PreferenceList {
        nodes.iter().map(|node| ReplicaEntry { node: NodeNumber(*node), since: Epoch(1) }).collect()
    }

    fn set(nodes: &[u16]) -> BTreeSet<NodeNumber> {
        nodes.iter().copied().map(NodeNumber).collect()
    }

    #[test]
    fn one_member_copies_remotely_and_others_from_it() {
        let topology = two_data_centres();
        let check = |(old, new): (&[u16], &[u16]), me, down: &[u16], expected: &[u16]| {
            let partition = PartitionPlacement {
                id: PartitionId(0),
                replicas: list(old),
                next: Some(list(new)),
                changed: Epoch(2),
            };
            let found: BTreeSet<_> =
                local_sources(&topology, &partition, NodeNumber(me), &set(down)).into_iter().collect();
            assert_eq!(found, set(expected), "{me} of {old:?} to {new:?}");
        };
        let new_dc = (&[1, 2, 3][..], &[1, 2, 3, 5, 4, 6][..]);
        check(new_dc, 5, &[], &[]);
        check(new_dc, 4, &[], &[5]);
        check(new_dc, 6, &[], &[5]);
        check(new_dc, 6, &[5], &[4]);
        check(new_dc, 6, &[4, 5], &[]);
        // A member of the same data centre already has the partition.
        check((&[1, 2, 3, 4], &[1, 2, 3, 4, 5, 6]), 5, &[], &[4]);
        check((&[1, 2, 4, 5], &[1, 3, 4, 5]), 3, &[2], &[1]);
    }

    #[test]
    fn first_replicas_of_each_data_centre_sync_first() {
        let topology = two_data_centres();
        let partition = PartitionPlacement {
            id: PartitionId(0),
            replicas: list(&[2, 1, 3, 6, 5, 4]),
            next: None,
            changed: Epoch(1),
        };
        let check = |pair: (u16, u16), away: &[u16], expected| {
            let away = set(away);
            let is_preferred =
                is_preferred_pair(&topology, &partition, NodeNumber(pair.0), NodeNumber(pair.1), |node| {
                    !away.contains(&node)
                });
            assert_eq!(is_preferred, expected, "{pair:?}");
        };
        check((1, 3), &[], true);
        check((2, 6), &[], true);
        check((6, 2), &[], true);
        check((1, 6), &[], false);
        check((2, 5), &[], false);
        check((1, 5), &[2, 6], true);
    }
}
