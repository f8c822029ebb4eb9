//! Where the global transaction log is stored. It follows the voters: while they differ from its acceptors, the log is
//! *moving*, and needs a majority of both.

use annulus_base::types::{Epoch, NodeNumber, PartitionId};
use serde::{Deserialize, Serialize};

use crate::ring::Topology;

/// The placement of the global transaction log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPlacement {
    /// A majority of these nodes has the log. Sorted. After a forced recovery, a minority may no longer be members.
    pub acceptors: Vec<NodeNumber>,
    /// The epoch in which they or the voters last changed. The log's ballots carry it.
    pub changed: Epoch,
}

impl Topology {
    /// The placement of the global log, once the cluster has one.
    #[must_use]
    pub fn global_log(&self) -> Option<&LogPlacement> {
        self.global_log.as_ref()
    }

    /// Returns a cluster's first topology with an empty global log. Older releases cannot read it.
    #[must_use]
    pub fn with_global_log(mut self) -> Topology {
        self.create_global_log();
        self
    }

    /// The epoch in which the log began to move to the current voters, unless it is there.
    #[must_use]
    pub fn global_log_move(&self) -> Option<Epoch> {
        self.global_log().filter(|log| log.acceptors != self.voters).map(|log| log.changed)
    }

    /// Whether `node` is an acceptor of the global log, which keeps it from leaving the cluster.
    #[must_use]
    pub fn is_log_acceptor(&self, node: NodeNumber) -> bool {
        self.global_log().is_some_and(|log| log.acceptors.contains(&node))
    }

    /// Whether the global log is written to `node`.
    #[must_use]
    pub fn stores_global_log(&self, node: NodeNumber) -> bool {
        self.global_log.is_some()
            && (self.is_log_acceptor(node) || self.voters.contains(&node) || self.remote_log_copies().contains(&node))
    }

    /// If one node or data centre has a majority of the voters but not of a key's replicas, returns the nodes elsewhere
    /// that get the log. A write waits for one of them, so that it survives the same losses as a write of a key.
    #[must_use]
    pub fn remote_log_copies(&self) -> Vec<NodeNumber> {
        let replicas: Vec<NodeNumber> =
            self.partition(PartitionId(0)).replicas.iter().map(|replica| replica.node).collect();
        if let [voter] = self.voters[..] {
            return replicas.iter().copied().filter(|node| *node != voter && replicas.len() > 1).collect();
        }
        let dc_of = |node: NodeNumber| self.member(node).map(|member| member.dc.as_str());
        let has_majority = |nodes: &[NodeNumber], near: NodeNumber| {
            2 * nodes.iter().filter(|node| dc_of(**node) == dc_of(near)).count() > nodes.len()
        };
        match self.voters.iter().copied().find(|voter| has_majority(&self.voters, *voter)) {
            Some(near) if !has_majority(&replicas, near) => {
                self.voters.iter().copied().filter(|voter| dc_of(*voter) != dc_of(near)).collect()
            }
            _ => Vec::new(),
        }
    }

    pub(super) fn create_global_log(&mut self) {
        if self.global_log.is_none() {
            self.global_log = Some(LogPlacement { acceptors: self.voters.clone(), changed: self.epoch });
        }
    }

    pub(super) fn end_log_move(&mut self, started: Epoch) {
        if self.global_log_move() == Some(started) {
            self.global_log = Some(LogPlacement { acceptors: self.voters.clone(), changed: self.epoch });
        }
    }

    /// Gives the log's ballots this epoch if the voters have changed since `before`.
    pub(super) fn track_voters(&mut self, before: &Topology) {
        if self.voters != before.voters
            && let Some(log) = &mut self.global_log
        {
            log.changed = self.epoch;
        }
    }

    /// Drops just enough lost acceptors for the others to be a majority. *Breaks otherwise:* two of five are lost with
    /// the last write, and a majority of the three survivors leaves out the only one that has it.
    pub(super) fn recover_global_log(&mut self) {
        let Some(log) = self.global_log.take() else { return };
        let (mut acceptors, lost): (Vec<_>, Vec<_>) =
            log.acceptors.into_iter().partition(|node| self.member(*node).is_some());
        match acceptors.len().checked_sub(1) {
            Some(minority) => acceptors.extend(lost.into_iter().take(minority)),
            None => acceptors.clone_from(&self.voters),
        }
        acceptors.sort_unstable();
        self.global_log = Some(LogPlacement { acceptors, changed: self.epoch });
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{Epoch, NodeNumber};

    use crate::ring::fixtures::{apply_and_place, finish_moves};
    use crate::ring::tests::{bootstrapped, candidate};
    use crate::ring::{Topology, TopologyChange};

    fn numbers(nodes: &[u16]) -> Vec<NodeNumber> {
        nodes.iter().copied().map(NodeNumber).collect()
    }

    fn with_voters(topology: &Topology, voters: &[u16]) -> Topology {
        topology.apply(&TopologyChange::Voters(numbers(voters))).unwrap()
    }

    #[test]
    fn only_the_latest_move_can_end() {
        let first = Topology::uniform(4, 3).with_global_log();
        assert_eq!(first.apply(&TopologyChange::LogCreated), Ok(first.clone()));
        let moving = with_voters(&with_voters(&first, &[4]), &[3]);
        assert_eq!((first.global_log_move(), moving.global_log_move()), (None, Some(Epoch(3))));
        assert_eq!(moving.apply(&TopologyChange::LogMoved(Epoch(2))), Ok(moving.clone()));
        let moved = moving.propose(&TopologyChange::LogMoved(Epoch(3)), &[].into()).unwrap();
        let log = moved.global_log().unwrap();
        assert_eq!((&log.acceptors, log.changed, moved.global_log_move()), (&numbers(&[3]), Epoch(4), None));
    }

    #[test]
    fn acceptor_leaves_only_after_the_log() {
        let first = with_voters(&Topology::uniform(4, 3), &[1, 2, 3]).with_global_log();
        let id = first.members()[0].id;
        let drained = finish_moves(&apply_and_place(&first, &TopologyChange::Absent(id)));
        let moving = with_voters(&drained, &[2, 3, 4]);
        assert!(moving.apply(&TopologyChange::Gone(id)).is_err());
        let moved = moving.apply(&TopologyChange::LogMoved(moving.epoch())).unwrap();
        assert!(moved.apply(&TopologyChange::Gone(id)).unwrap().was_removed(id));
    }

    #[test]
    fn forced_recovery_reads_all_survivors() {
        let acceptors = |nodes: u8, lost: &[u16]| {
            let lost = numbers(lost).into_iter().collect();
            let next = Topology::uniform(nodes, 3).with_global_log().recover_without(&lost, NodeNumber(2)).unwrap();
            assert_eq!(Topology::decode(&next.encode()), Ok(next.clone()));
            next.global_log().unwrap().acceptors.clone()
        };
        assert_eq!(acceptors(5, &[4, 5]), numbers(&[1, 2, 3, 4, 5]));
        assert_eq!(acceptors(5, &[3, 4, 5]), numbers(&[1, 2, 3]));
        assert_eq!(acceptors(3, &[1, 3]), numbers(&[2]));
        assert_eq!(acceptors(2, &[1]), numbers(&[2]));
    }

    #[test]
    fn two_nodes_or_data_centres_need_a_remote_copy() {
        let copies = |nodes: usize, dcs: usize| {
            let candidates = (0..nodes).map(|index| candidate(index, index % dcs, index)).collect();
            bootstrapped(candidates, 3).remote_log_copies().len()
        };
        assert_eq!([copies(1, 1), copies(2, 1), copies(7, 1), copies(6, 2), copies(9, 3)], [0, 1, 0, 2, 0]);
    }
}
