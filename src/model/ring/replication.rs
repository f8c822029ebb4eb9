//! The replication factor of each data centre. A change only sets the planner's goal; the lists then grow or shrink by
//! ordinary moves.

use std::collections::BTreeMap;

use crate::ring::member::is_valid_name;
use crate::ring::{ChangeError, PartitionPlacement, ReplicaEntry, Topology};

/// Maximum number of replicas per data centre.
pub const MAX_REPLICAS: u8 = 15;

/// Maximum number of data centres with a factor of their own.
const MAX_OVERRIDES: usize = 64;

/// The number of replicas of each key in each data centre.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ReplicationFactors {
    pub(super) default: u8,
    /// The data centres whose factor differs from the default. They need not have members.
    pub(super) overrides: BTreeMap<String, u8>,
}

impl ReplicationFactors {
    pub(super) fn uniform(default: u8) -> Self {
        ReplicationFactors { default, overrides: BTreeMap::new() }
    }

    pub(super) fn of(&self, dc: &str) -> u8 {
        self.overrides.get(dc).copied().unwrap_or(self.default)
    }

    /// Returns the reason why these factors are invalid, if they are.
    pub(super) fn validation_error(&self) -> Option<&'static str> {
        if !self.overrides.values().chain([&self.default]).all(|factor| (1..=MAX_REPLICAS).contains(factor)) {
            Some("the replication factor must be from 1 to 15")
        } else if !self.overrides.keys().all(|dc| is_valid_name(dc)) {
            Some("the name of a data centre is empty, longer than 64 bytes or has white space in it")
        } else if self.overrides.len() > MAX_OVERRIDES {
            Some("at most 64 data centres can have a replication factor of their own")
        } else if self.overrides.values().any(|factor| *factor == self.default) {
            Some("a data centre repeats the default replication factor")
        } else {
            None
        }
    }
}

impl Topology {
    /// The replication factor of data centres that have none of their own; see [`Topology::replicas_in`].
    #[must_use]
    pub fn replicas(&self) -> u8 {
        self.replicas.default
    }

    /// N, the replication factor of the data centre `dc`. It has fewer replicas if it has fewer nodes, and any number
    /// until the moves after a change have finished.
    #[must_use]
    pub fn replicas_in(&self, dc: &str) -> u8 {
        self.replicas.of(dc)
    }

    /// The factor of each data centre that has members or a factor of its own.
    #[must_use]
    pub fn replicas_by_dc(&self) -> BTreeMap<&str, u8> {
        let dcs = self.dcs().into_iter().chain(self.replicas.overrides.keys().map(String::as_str));
        dcs.map(|dc| (dc, self.replicas_in(dc))).collect()
    }

    /// The number of replicas of a key in all data centres, once each has enough nodes.
    #[must_use]
    pub fn total_replicas(&self) -> usize {
        self.dcs().into_iter().map(|dc| usize::from(self.replicas_in(dc))).sum()
    }

    /// Counts the partitions that have more replicas in a data centre than its factor, because that was lowered.
    pub(super) fn overreplicated_partitions(&self) -> usize {
        let dc = |replica: &ReplicaEntry| self.member(replica.node).map_or("", |member| member.dc.as_str());
        let is_long = |list: &[ReplicaEntry]| {
            let mut by_dc = list.chunk_by(|one, next| dc(one) == dc(next));
            by_dc.any(|replicas| replicas.len() > usize::from(self.replicas_in(dc(&replicas[0]))))
        };
        let has_long_list =
            |partition: &&PartitionPlacement| is_long(&partition.replicas) || is_long(partition.target());
        self.partitions.iter().filter(has_long_list).count()
    }

    /// Sets the factor of `dc`, or of all present and future data centres.
    pub(super) fn set_replicas(&mut self, dc: Option<&str>, factor: u8) -> Result<(), ChangeError> {
        match dc {
            None => self.replicas = ReplicationFactors::uniform(factor),
            Some(dc) if factor == self.replicas.default => drop(self.replicas.overrides.remove(dc)),
            Some(dc) => drop(self.replicas.overrides.insert(dc.to_owned(), factor)),
        }
        self.replicas.validation_error().map_or(Ok(()), |reason| Err(ChangeError::Invalid(reason)))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use annulus_base::types::{Epoch, NodeNumber, PartitionId};

    use crate::ring::fixtures::{apply_and_place, finish_moves};
    use crate::ring::tests::{bootstrapped, candidate};
    use crate::ring::{ChangeError, PartitionPlacement, ReplicaEntry, Topology, TopologyChange};

    fn factor(dc: Option<&str>, replicas: u8) -> TopologyChange {
        TopologyChange::Replicas { dc: dc.map(str::to_owned), replicas }
    }

    /// Nodes 1 to 5 in `dc0`, 6 to 10 in `dc1`.
    fn ten_nodes(replicas: u8) -> Topology {
        bootstrapped((0..10).map(|index| candidate(index, index / 5, index)).collect(), replicas)
    }

    #[test]
    fn factor_is_set_for_one_data_centre_or_all() {
        let three = ten_nodes(3);
        let mixed = three.apply(&factor(Some("dc1"), 5)).unwrap().apply(&factor(Some("later"), 1)).unwrap();
        assert_eq!(mixed.replicas_by_dc(), [("dc0", 3), ("dc1", 5), ("later", 1)].into());
        assert_eq!((mixed.total_replicas(), mixed.partitions()), (8, three.partitions()));
        assert_eq!(mixed.apply(&factor(Some("dc0"), 3)), Ok(mixed.clone()));
        assert_eq!(mixed.apply(&factor(None, 4)).unwrap().replicas_by_dc(), [("dc0", 4), ("dc1", 4)].into());
        for invalid in [factor(None, 0), factor(Some("dc0"), 16), factor(Some("a b"), 2)] {
            assert!(matches!(three.apply(&invalid), Err(ChangeError::Invalid(_))), "{invalid:?}");
        }
    }

    #[test]
    fn second_format_is_needed_while_lists_are_longer_than_the_factor() {
        let lowered = ten_nodes(3).apply(&factor(None, 2)).unwrap();
        assert_eq!(lowered.progress_lines(&[].into()), ["1024 partitions have yet to drop surplus replicas"]);
        let moving = lowered.apply(&TopologyChange::Placed).unwrap();
        let recovered = moving.recover_without(&[NodeNumber(1)].into(), NodeNumber(2)).unwrap();
        for (topology, version) in [(&lowered, 2), (&moving, 2), (&recovered, 2), (&finish_moves(&moving), 1)] {
            assert_eq!((topology.encode()[0], Topology::decode(&topology.encode()).as_ref()), (version, Ok(topology)));
        }
        let mixed = finish_moves(&apply_and_place(&ten_nodes(3), &factor(Some("dc1"), 1)));
        assert_eq!((mixed.encode()[0], Topology::decode(&mixed.encode())), (2, Ok(mixed)));
    }

    fn subsets(nodes: &[NodeNumber]) -> impl Iterator<Item = BTreeSet<NodeNumber>> {
        let subset = |bits: u32| nodes.iter().enumerate().filter(move |(index, _)| bits >> index & 1 == 1);
        (0..1 << nodes.len()).map(move |bits| subset(bits).map(|(_, node)| *node).collect())
    }

    /// Checks that every majority of `new` has each write that a majority of `old` acknowledged, whichever old replicas
    /// are down. Likewise for the majorities within each data centre.
    fn check_move(topology: &Topology, old: &[NodeNumber], new: &[NodeNumber]) {
        let list = |nodes: &[NodeNumber]| nodes.iter().map(|&node| ReplicaEntry { node, since: Epoch(1) }).collect();
        let partition =
            PartitionPlacement { id: PartitionId(0), replicas: list(old), next: Some(list(new)), changed: Epoch(2) };
        let syncing = topology.nodes_to_catch_up(&partition);
        for down in subsets(old) {
            let live: BTreeSet<NodeNumber> = old.iter().copied().filter(|node| !down.contains(node)).collect();
            if !syncing.iter().all(|node| topology.is_caught_up((&partition, *node), &live, &down)) {
                assert!(!down.is_empty(), "{old:?} never moves to {new:?}");
                continue;
            }
            for scope in [1..=10, 1..=5, 6..=10] {
                let [old, new] =
                    [old, new].map(|list| Vec::from_iter(list.iter().copied().filter(|node| scope.contains(&node.0))));
                for written in subsets(&old).filter(|written| written.len() == old.len() / 2 + 1) {
                    let is_copied = !written.is_disjoint(&live);
                    let has = |node: &&NodeNumber| written.contains(node) || is_copied && syncing.contains(node);
                    let holders = new.iter().filter(has).count();
                    assert!(2 * holders >= new.len(), "{old:?} to {new:?}: on {written:?}, {down:?} down");
                }
            }
        }
    }

    #[test]
    fn moves_between_lists_of_any_length_keep_acknowledged_writes() {
        let topology = ten_nodes(3);
        let list =
            |first: &[u16], second: u16| Vec::from_iter(first.iter().copied().chain(6..6 + second).map(NodeNumber));
        let all = [1, 2, 3, 4, 5];
        for (old, new) in (1..=5).flat_map(|old| (1..=5).map(move |new| (old, new))) {
            // The new list overlaps the old one as much, or as little, as possible.
            for new in [&all[..new], &all[5 - new..]] {
                for (old_remote, new_remote) in [(0, 0), (1, 3), (3, 1), (2, 2)] {
                    check_move(&topology, &list(&all[..old], old_remote), &list(new, new_remote));
                }
            }
        }
    }
}
