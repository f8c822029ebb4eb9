//! The completion condition of a move: the new list may take over once its replicas have every write that the old list
//! acknowledged.
//!
//! *Breaks otherwise:* two of three members are removed at once. A write is on {b, c}, and the new list {a} reads only
//! a. Removing them one at a time does not help: going from three to two leaves the write on b only. Likewise, a write
//! at `LOCAL_QUORUM` is on two members of one data centre, and a new replica that takes its majority from the other
//! data centre never asks them.

use std::collections::BTreeSet;

use annulus_base::types::NodeNumber;

use crate::ring::{PartitionPlacement, ReplicaEntry, Topology};

impl Topology {
    /// Returns the members that must sync a moving partition with its old list: the incoming replicas and, if a data
    /// centre ends up with fewer replicas, the remaining ones too. Empty if the partition is not moving.
    #[must_use]
    pub fn nodes_to_catch_up(&self, partition: &PartitionPlacement) -> Vec<NodeNumber> {
        let Some(next) = &partition.next else { return Vec::new() };
        let in_dc = |list: &[ReplicaEntry], dc: &str| {
            list.iter().filter(|replica| self.dc_of(replica.node) == Some(dc)).count()
        };
        let mut dcs = partition.replicas.iter().filter_map(|replica| self.dc_of(replica.node));
        let shrinks = dcs.any(|dc| in_dc(next, dc) < in_dc(&partition.replicas, dc));
        next.iter().map(|replica| replica.node).filter(|node| shrinks || partition.is_pending(*node)).collect()
    }

    /// Returns whether `node` has synced a moving partition with enough of its old list: with every replica that is not
    /// `absent`, and with enough replicas to intersect every majority, both of the list and of its own data centre. It
    /// need not sync with itself.
    ///
    /// A node is absent if it is down or may have lost acknowledged writes; this can be `node` itself. An absent node
    /// is not waited for and counts towards no majority. *Breaks otherwise:* a write is on {a, c}, and a loses it; c is
    /// down, and {a, b} fill the new list without the write.
    #[must_use]
    pub fn is_caught_up(
        &self,
        (partition, node): (&PartitionPlacement, NodeNumber),
        synced: &BTreeSet<NodeNumber>,
        absent: &BTreeSet<NodeNumber>,
    ) -> bool {
        let is_intact = !absent.contains(&node);
        let has = |replica: &&ReplicaEntry| replica.node == node && is_intact || synced.contains(&replica.node);
        let is_same_dc = |replica: &&ReplicaEntry| self.in_same_dc(replica.node, node);
        let in_dc = partition.replicas.iter().filter(is_same_dc);
        partition.replicas.iter().all(|replica| has(&replica) || absent.contains(&replica.node))
            && 2 * partition.replicas.iter().filter(has).count() >= partition.replicas.len()
            && 2 * in_dc.clone().filter(has).count() >= in_dc.count()
    }

    /// Returns whether two members are in the same data centre.
    #[must_use]
    pub fn in_same_dc(&self, one: NodeNumber, other: NodeNumber) -> bool {
        self.dc_of(one) == self.dc_of(other)
    }

    fn dc_of(&self, node: NodeNumber) -> Option<&str> {
        self.member(node).map(|member| member.dc.as_str())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use annulus_base::types::{Epoch, NodeNumber, PartitionId};

    use crate::ring::tests::{bootstrapped, candidate};
    use crate::ring::{PartitionPlacement, PreferenceList, ReplicaEntry, Topology};

    fn list(nodes: &[u16]) -> PreferenceList {
        nodes.iter().map(|node| ReplicaEntry { node: NodeNumber(*node), since: Epoch(1) }).collect()
    }

    fn moving(old: &[u16], new: &[u16]) -> PartitionPlacement {
        PartitionPlacement { id: PartitionId(0), replicas: list(old), next: Some(list(new)), changed: Epoch(2) }
    }

    /// Nodes 1 to 3 in one data centre, 4 to 6 in another.
    fn six_nodes() -> Topology {
        bootstrapped((0..6).map(|index| candidate(index, index / 3, index)).collect(), 3)
    }

    fn set(nodes: &[u16]) -> BTreeSet<NodeNumber> {
        nodes.iter().copied().map(NodeNumber).collect()
    }

    #[test]
    fn remaining_replicas_catch_up_when_the_list_shrinks() {
        let topology = six_nodes();
        let check = |old: &[u16], new: &[u16], expected: &[u16]| {
            let fillers: BTreeSet<NodeNumber> = topology.nodes_to_catch_up(&moving(old, new)).into_iter().collect();
            assert_eq!(fillers, set(expected), "{old:?} to {new:?}");
        };
        check(&[1, 2], &[1, 3], &[3]);
        check(&[1, 2], &[1, 2, 3], &[3]);
        check(&[1, 2, 3], &[1], &[1]);
        check(&[1, 2, 3], &[1, 2], &[1, 2]);
        check(&[1, 2, 4], &[1, 4, 5], &[1, 4, 5]);
        assert!(topology.nodes_to_catch_up(&PartitionPlacement { next: None, ..moving(&[1], &[1]) }).is_empty());
    }

    #[test]
    fn new_replica_syncs_with_live_nodes_and_every_majority() {
        let topology = six_nodes();
        let check = |(old, node): (&[u16], u16), synced: &[u16], absent: &[u16], expected| {
            let partition = moving(old, &[node]);
            let is_caught_up = topology.is_caught_up((&partition, NodeNumber(node)), &set(synced), &set(absent));
            assert_eq!(is_caught_up, expected, "{node} of {old:?}: {synced:?}, {absent:?}");
        };
        check((&[1, 2], 3), &[1, 2], &[], true);
        check((&[1, 2], 3), &[1], &[], false);
        check((&[1, 2], 3), &[1], &[2], true);
        check((&[1, 2], 3), &[], &[1, 2], false);
        check((&[1, 2, 4], 3), &[1, 2], &[4], true);
        check((&[1, 2, 3, 4], 3), &[1], &[2, 4], true);
        check((&[1, 2, 3, 4], 5), &[4], &[1, 2, 3], false);
        check((&[1, 4, 5], 3), &[4, 5], &[1], false);
        check((&[1, 2, 3], 1), &[2, 3], &[], true);
        check((&[1, 2, 3], 1), &[2], &[3], true);
        check((&[1, 2, 3], 1), &[], &[2, 3], false);
        check((&[4, 5, 6], 1), &[4, 5], &[6], true);
        // The remaining replica may have lost writes.
        check((&[1, 2, 3], 1), &[2], &[1, 3], false);
        check((&[1, 2, 3], 1), &[2, 3], &[1], true);
    }
}
