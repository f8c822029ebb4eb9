//! When the new list of a moving arc may hold alone: once those who would answer for it have all that was acknowledged by the old one.
//!
//! *Breaks otherwise:* two of three members are removed at once. A write is on {b, c}; the new list {a} reads a. One after the other is no
//! help: from three to two leaves it on b alone. And a write at `LOCAL_QUORUM` is on two members of one data centre, which a newcomer
//! that takes its majority from the other one never asks.

use std::collections::BTreeSet;

use crate::ring::{ArcPlacement, Replica, Topology};
use crate::types::NodeNumber;

impl Topology {
    /// Members that have to exchange a moving arc with those of its old list: who comes, and where a data centre is left with fewer
    /// replicas, who stays too. Nobody if the arc does not move.
    #[must_use]
    pub fn fillers(&self, arc: &ArcPlacement) -> Vec<NodeNumber> {
        let Some(next) = &arc.next else { return Vec::new() };
        let in_dc =
            |list: &[Replica], dc: &str| list.iter().filter(|replica| self.dc_of(replica.node) == Some(dc)).count();
        let mut dcs = arc.replicas.iter().filter_map(|replica| self.dc_of(replica.node));
        let is_less = dcs.any(|dc| in_dc(next, dc) < in_dc(&arc.replicas, dc));
        next.iter().map(|replica| replica.node).filter(|node| is_less || arc.is_pending(*node)).collect()
    }

    /// Whether `node` has exchanged a moving arc with enough of its old list: with all that are not `absent`, and with so many of the
    /// list, and of those in its own data centre, that each majority has one of them. It need not exchange with itself.
    ///
    /// Absent is who is down, or may have lost what it once acknowledged, be it `node` itself: nobody waits for it, and it stands for no
    /// majority. *Breaks otherwise:* a write is on {a, c}, and a loses it; c is down, and {a, b} fill the new list without it.
    #[must_use]
    pub fn is_filled(
        &self,
        (arc, node): (&ArcPlacement, NodeNumber),
        exchanged: &BTreeSet<NodeNumber>,
        absent: &BTreeSet<NodeNumber>,
    ) -> bool {
        let is_whole = !absent.contains(&node);
        let has = |replica: &&Replica| replica.node == node && is_whole || exchanged.contains(&replica.node);
        let near = |replica: &&Replica| self.are_near(replica.node, node);
        let in_dc = arc.replicas.iter().filter(near);
        arc.replicas.iter().all(|replica| has(&replica) || absent.contains(&replica.node))
            && 2 * arc.replicas.iter().filter(has).count() >= arc.replicas.len()
            && 2 * in_dc.clone().filter(has).count() >= in_dc.count()
    }

    /// Whether two members are of one data centre.
    #[must_use]
    pub fn are_near(&self, one: NodeNumber, other: NodeNumber) -> bool {
        self.dc_of(one) == self.dc_of(other)
    }

    fn dc_of(&self, node: NodeNumber) -> Option<&str> {
        self.member(node).map(|member| member.dc.as_str())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use crate::ring::tests::{candidate, founded};
    use crate::ring::{ArcPlacement, Replica, Replicas, Topology};
    use crate::types::{Epoch, NodeNumber};

    fn list(nodes: &[u16]) -> Replicas {
        nodes.iter().map(|node| Replica { node: NodeNumber(*node), since: Epoch(1) }).collect()
    }

    fn moving(old: &[u16], new: &[u16]) -> ArcPlacement {
        ArcPlacement { replicas: list(old), next: Some(list(new)), changed: Epoch(2) }
    }

    /// Nodes 1 to 3 in one data centre, 4 to 6 in another.
    fn six() -> Topology {
        founded((0..6).map(|index| candidate(index, index / 3, index)).collect(), 3)
    }

    fn set(nodes: &[u16]) -> BTreeSet<NodeNumber> {
        nodes.iter().copied().map(NodeNumber).collect()
    }

    #[test]
    fn who_stays_has_to_hear_of_all_too_where_replicas_are_given_up() {
        let topology = six();
        let check = |old: &[u16], new: &[u16], expected: &[u16]| {
            let fillers: BTreeSet<NodeNumber> = topology.fillers(&moving(old, new)).into_iter().collect();
            assert_eq!(fillers, set(expected), "{old:?} to {new:?}");
        };
        check(&[1, 2], &[1, 3], &[3]);
        check(&[1, 2], &[1, 2, 3], &[3]);
        check(&[1, 2, 3], &[1], &[1]);
        check(&[1, 2, 3], &[1, 2], &[1, 2]);
        check(&[1, 2, 4], &[1, 4, 5], &[1, 4, 5]);
        assert!(topology.fillers(&ArcPlacement { next: None, ..moving(&[1], &[1]) }).is_empty());
    }

    #[test]
    fn a_newcomer_is_filled_by_all_who_are_up_and_one_of_each_majority_even_of_its_data_centre() {
        let topology = six();
        let check = |(old, node): (&[u16], u16), exchanged: &[u16], absent: &[u16], expected| {
            let arc = moving(old, &[node]);
            let is_filled = topology.is_filled((&arc, NodeNumber(node)), &set(exchanged), &set(absent));
            assert_eq!(is_filled, expected, "{node} of {old:?}: {exchanged:?}, {absent:?}");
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
        // Who stays may have lost something.
        check((&[1, 2, 3], 1), &[2], &[1, 3], false);
        check((&[1, 2, 3], 1), &[2, 3], &[1], true);
    }
}
