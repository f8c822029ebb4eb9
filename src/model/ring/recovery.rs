//! Disaster recovery: a single survivor builds a topology without the permanently lost members, because no majority is
//! left to agree on one.
//!
//! Invariant: its epoch is higher than any that other nodes can have decided meanwhile, and differs from the one that
//! another survivor would choose. Every node that sees it therefore adopts it, and of two recoveries one wins.
//!
//! Invariant: a surviving node keeps its `since` on every list that it was on, and therefore its data of the partition.

use std::collections::{BTreeMap, BTreeSet};

use annulus_base::types::{NodeId, NodeNumber};

use crate::ring::placement::is_listed;
use crate::ring::plan::plan;
use crate::ring::{ChangeError, PartitionPlacement, PreferenceList, ReplicaEntry, Topology};

/// Node numbers to skip, because they may have been assigned without the survivor's knowledge.
const SKIPPED_NUMBERS: u16 = 64;

impl Topology {
    /// Returns whether the cluster can continue without `lost`: it still has a majority of voters, and a quorum for
    /// the global log and for every partition.
    #[must_use]
    pub fn has_majorities_without(&self, lost: &BTreeSet<NodeNumber>) -> bool {
        let survives = |node: &&NodeNumber| !lost.contains(*node) && self.member(**node).is_some();
        let has_majority = |nodes: &[NodeNumber]| 2 * nodes.iter().filter(survives).count() > nodes.len();
        has_majority(&self.voters)
            && self.global_log().is_none_or(|log| has_majority(&log.acceptors))
            && self.partitions_without_quorum(lost) == 0
    }

    /// Returns whether a recovery since `known` removed the node `id`, which was not leaving in `known`.
    #[must_use]
    pub fn recovery_dropped(&self, known: &Topology, id: NodeId) -> bool {
        let stays = |topology: &Topology| topology.member_by_id(id).is_some_and(|member| !member.is_leaving);
        self.epoch.is_recovered_since(known.epoch) && self.was_removed(id) && stays(known)
    }

    /// Counts the partitions by the number of complete replicas that they have without `lost`.
    #[must_use]
    pub fn replica_counts_without(&self, lost: &BTreeSet<NodeNumber>) -> BTreeMap<usize, u32> {
        let mut partitions = BTreeMap::new();
        for partition in &self.partitions {
            let copies = partition.replicas.iter().filter(|replica| !lost.contains(&replica.node)).count();
            *partitions.entry(copies).or_default() += 1;
        }
        partitions
    }

    /// Returns the topology that `survivor` builds without `lost`. The lost nodes can never rejoin. Partitions without
    /// a surviving replica restart empty.
    ///
    /// # Errors
    /// [`ChangeError::LastDataNode`] if no node that may store data is left.
    pub fn recover_without(&self, lost: &BTreeSet<NodeNumber>, survivor: NodeNumber) -> Result<Topology, ChangeError> {
        let mut next = self.clone();
        next.epoch = self.epoch.after_recovery_by(survivor);
        next.next_number = self.next_number.saturating_add(SKIPPED_NUMBERS);
        next.members.retain(|member| !lost.contains(&member.number));
        next.removed.extend(self.members.iter().filter(|member| lost.contains(&member.number)).map(|member| member.id));
        next.check_has_data_node()?;
        for index in 0..next.partitions.len() {
            let partition = &self.partitions[index];
            if partition.nodes().any(|node| lost.contains(&node)) {
                next.partitions[index] = next.surviving_placement(partition, lost);
            }
        }
        if next.partitions.iter().any(|partition| partition.replicas.is_empty()) {
            let (planned, since) =
                (plan(&next.members, &next.replicas, &mut next.groups, &next.partitions), next.epoch);
            for (partition, list) in
                next.partitions.iter_mut().zip(planned).filter(|(partition, _)| partition.replicas.is_empty())
            {
                partition.replicas = list.into_iter().map(|node| ReplicaEntry { node, since }).collect();
            }
        }
        // The survivor is the only node known to be up.
        next.voters = next.choose_voters(&[survivor].into());
        next.recover_global_log();
        next.validated()
    }

    /// Returns a partition's placement without `lost`. Pending replicas keep the data that they have received, which
    /// may exist nowhere else. An outgoing replica stays on the list if its successor was lost.
    fn surviving_placement(&self, partition: &PartitionPlacement, lost: &BTreeSet<NodeNumber>) -> PartitionPlacement {
        let keep = |list: &PreferenceList| -> PreferenceList {
            list.iter().filter(|replica| !lost.contains(&replica.node)).copied().collect()
        };
        let (id, replicas, changed) = (partition.id, keep(&partition.replicas), self.epoch);
        let incoming = partition.next.as_ref().map(keep).unwrap_or_default();
        if replicas.is_empty() {
            return PartitionPlacement { id, replicas: incoming, next: None, changed };
        }
        if incoming.iter().all(|replica| is_listed(&replicas, replica.node)) {
            return PartitionPlacement { id, replicas, next: None, changed };
        }
        let dc = |replica: &ReplicaEntry| self.member(replica.node).map_or("", |member| member.dc.as_str());
        let mut next = incoming;
        for replica in &replicas {
            let in_dc = next.iter().filter(|other| dc(other) == dc(replica)).count();
            if !is_listed(&next, replica.node) && in_dc < usize::from(self.replicas_in(dc(replica))) {
                next.push(*replica);
            }
        }
        next.sort_by(|one, other| dc(one).cmp(dc(other)));
        PartitionPlacement { id, replicas, next: Some(next), changed }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use annulus_base::types::NodeNumber;

    use crate::ring::fixtures::{apply_and_place, finish_moves};
    use crate::ring::tests::{bootstrapped, candidate, node_id};
    use crate::ring::{ChangeError, Topology, TopologyChange};

    fn set(nodes: &[u16]) -> BTreeSet<NodeNumber> {
        nodes.iter().copied().map(NodeNumber).collect()
    }

    fn cluster_of(nodes: usize) -> Topology {
        bootstrapped((0..nodes).map(|index| candidate(index, 0, index)).collect(), 3)
    }

    /// Recovers `topology` and checks that surviving nodes keep their partitions.
    fn recovered(topology: &Topology, lost: &[u16], survivor: u16) -> Topology {
        let (lost, survivor) = (set(lost), NodeNumber(survivor));
        let next = topology.recover_without(&lost, survivor).expect("somebody is left");
        for (before, after) in topology.partitions().iter().zip(next.partitions()) {
            assert!(after.nodes().all(|node| !lost.contains(&node)));
            for node in before.nodes().filter(|node| !lost.contains(node)) {
                assert_eq!(after.since(node), before.since(node), "it keeps what it has: {before:?} {after:?}");
            }
        }
        assert!(next.epoch().is_recovered_since(topology.epoch()) && next.voters().contains(&survivor));
        assert_eq!(Topology::decode(&next.encode()), Ok(next.clone()));
        next
    }

    #[test]
    fn single_survivor_recovers_and_admits_new_nodes() {
        let three = cluster_of(3);
        assert!(three.has_majorities_without(&set(&[2])) && !three.has_majorities_without(&set(&[2, 3])));
        assert_eq!(three.replica_counts_without(&set(&[2, 3])), [(1, 1024)].into());
        let one = recovered(&three, &[2, 3], 1);
        assert_eq!((one.members().len(), one.voters()), (1, &[NodeNumber(1)][..]));
        assert!(
            one.was_removed(node_id(1))
                && one.recovery_dropped(&three, node_id(2))
                && !one.recovery_dropped(&three, node_id(0))
        );
        assert_eq!(one.apply(&TopologyChange::Present(candidate(1, 0, 1))), Err(ChangeError::Removed(node_id(1))));
        let two = apply_and_place(&one, &TopologyChange::Present(candidate(7, 0, 1)));
        assert!(finish_moves(&two).partitions().iter().all(|partition| partition.replicas.len() == 2));
        assert!(two.members()[1].number > NodeNumber(60), "the lost may have taken others in");
        assert_eq!(three.recover_without(&set(&[1, 2, 3]), NodeNumber(1)), Err(ChangeError::LastDataNode));
    }

    #[test]
    fn partitions_without_survivors_restart_empty() {
        let five = cluster_of(5);
        assert!(!five.has_majorities_without(&set(&[4, 5])), "of some arcs one copy is left");
        assert_eq!(five.replica_counts_without(&set(&[4, 5])).into_keys().collect::<Vec<_>>(), [1, 2, 3]);
        let gone = five.replica_counts_without(&set(&[3, 4, 5]))[&0];
        let two = recovered(&five, &[3, 4, 5], 2);
        let recreated = two
            .partitions()
            .iter()
            .filter(|partition| partition.replicas.iter().all(|replica| replica.since == two.epoch()));
        assert!(gone > 50 && recreated.count() == gone as usize);
        assert_eq!(two.voters(), [NodeNumber(2)], "the other one may be lost too");
    }

    #[test]
    fn pending_replica_keeps_its_data() {
        let joining = apply_and_place(&cluster_of(4), &TopologyChange::Present(candidate(9, 0, 9)));
        let (moving, new) =
            (|topology: &Topology| topology.partitions().iter().filter(|partition| partition.is_moving()).count(), 5);
        let next = recovered(&joining, &[1, 2], 3);
        assert!(moving(&next) > 0 && moving(&next) <= moving(&joining));
        assert!(next.partitions_of(NodeNumber(new)).eq(joining.partitions_of(NodeNumber(new))));
        assert!(
            next.partitions().iter().all(|partition| partition.target().len() >= partition.replicas.len()),
            "nobody gives anything up"
        );
        // Only the pending replica survives, so its data is all that is left.
        let last = recovered(&joining, &[1, 2, 3, 4], new);
        assert_eq!((moving(&last), last.members().len()), (0, 1));
    }

    #[test]
    fn concurrent_recoveries_get_disjoint_epochs() {
        let five = cluster_of(5);
        let (one, other) = (recovered(&five, &[3, 4, 5], 1), recovered(&five, &[3, 4, 5], 2));
        assert!(other.epoch().0 - one.epoch().0 > 60_000);
        assert!(!other.epoch().is_recovered_since(one.epoch()));
        let again = recovered(&other, &[1], 2);
        assert!(again.epoch().is_recovered_since(other.epoch()));
    }
}
