//! The rebalance progress that members gossip, and its summary for the controller.
//!
//! The gossiped value is encoded with postcard and contains, in order: the ranges of adjacent partitions that the node
//! has copied completely (each as the epoch that began their move, first partition, count); the number of partitions
//! still to be copied; the number still stored there although other nodes now own them, plus one if it owns any, and at
//! least one while it serves clients; and whether the node has hints for others.

use std::collections::BTreeSet;

use annulus_base::types::{Epoch, NodeId, NodeNumber, PartitionId, SLOTS};
use annulus_kv::gossip::{Gossip, GossipView};
use annulus_kv::repair::RebalanceProgress;
use annulus_kv::topology;
use annulus_model::membership::{Key, Liveness};
use annulus_model::ring::Topology;
use serde::{Deserialize, Serialize};

/// The most ranges in one report. Further ranges follow when the first moves have finished.
const MAX_RANGES: usize = 1024;
/// The size of the partitions whose moves one node takes part in at once. Ending moves and starting the next ones takes
/// seconds, and the rest must keep the node busy meanwhile.
const MOVING_BYTES: u64 = 1 << 30;
/// The number of moves that one node may take part in at once, however large the partitions are.
const MIN_CONCURRENT_MOVES: u64 = 64;

/// The value that a node gossips under [`Key::REBALANCE`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RebalanceReport {
    filled: Vec<(u64, u16, u16)>,
    unfilled: u32,
    left: u32,
    keeps_hints: bool,
}

impl RebalanceReport {
    pub(crate) fn new(moves: &RebalanceProgress, has_hints: bool) -> RebalanceReport {
        let mut filled: Vec<(u64, u16, u16)> = Vec::new();
        for (Epoch(epoch), PartitionId(partition)) in &moves.filled {
            let runs = filled.len();
            match filled.last_mut() {
                Some((last, first, count)) if last == epoch && *first + *count == *partition => *count += 1,
                _ if runs < MAX_RANGES => filled.push((*epoch, *partition, 1)),
                _ => break,
            }
        }
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        RebalanceReport {
            filled,
            unfilled: count(moves.unfilled),
            // A report from before the node has lost its partitions must not say that it has nothing to hand over.
            left: count(moves.to_hand_over + usize::from(!moves.owns_none)),
            keeps_hints: has_hints,
        }
    }

    /// Keeps the controller from removing a node that may have clients.
    pub(crate) fn with_clients(self, has_clients: bool) -> RebalanceReport {
        RebalanceReport { left: self.left.max(u32::from(has_clients)), ..self }
    }

    /// Encodes the report. An empty report takes no bytes.
    pub(crate) fn encode(&self) -> Vec<u8> {
        if *self == RebalanceReport::default() {
            return Vec::new();
        }
        postcard::to_vec(self).expect("encoding to memory cannot fail")
    }

    /// Decodes a report. Returns `None` if the bytes are malformed.
    pub(crate) fn decode(bytes: &[u8]) -> Option<RebalanceReport> {
        if bytes.is_empty() {
            Some(RebalanceReport::default())
        } else {
            postcard::take_from_bytes(bytes).ok().map(|(report, _)| report)
        }
    }

    /// Returns the report of the member `id`, or `None` if it has sent none in its current incarnation.
    pub(crate) fn from_gossip(gossip: &Gossip, id: NodeId) -> Option<RebalanceReport> {
        RebalanceReport::decode(&gossip.value(id, Key::REBALANCE)?)
    }

    /// Returns the moving partitions that the node has copied completely, each with the epoch that began its move.
    pub(crate) fn copied(&self) -> BTreeSet<(Epoch, PartitionId)> {
        let partitions = |(epoch, first, count): &(u64, u16, u16)| {
            let epoch = Epoch(*epoch);
            (*first..first.saturating_add(*count)).map(move |partition| (epoch, PartitionId(partition)))
        };
        self.filled.iter().flat_map(partitions).take(usize::from(SLOTS)).collect()
    }

    fn has_copied(&self, (partition, begun): (PartitionId, Epoch)) -> bool {
        let has = |(epoch, first, count): &(u64, u16, u16)| {
            *epoch == begun.0 && partition.0.checked_sub(*first).is_some_and(|after| after < *count)
        };
        self.filled.iter().any(has)
    }
}

/// Summarises rebalance progress for the controller. `bytes` is the amount of data stored on this node, `me`.
pub(crate) fn collect_progress(
    gossip: &Gossip,
    topology: &Topology,
    (me, bytes): (NodeNumber, u64),
) -> topology::MoveStatus {
    let view = gossip.view();
    let report = |node: NodeNumber| {
        // Nothing can be assumed about a member that has not reported in its current incarnation.
        RebalanceReport::from_gossip(gossip, topology.member(node)?.id)
    };
    let members = || topology.members().iter();
    let report: Vec<(NodeNumber, Option<RebalanceReport>)> =
        members().map(|member| (member.number, report(member.number))).collect();
    let report_of = |node| report.iter().find(|(number, _)| *number == node).and_then(|(_, report)| report.as_ref());
    let moving = (0..topology.layout().partitions())
        .map(PartitionId)
        .zip(topology.partitions())
        .filter(|(_, partition)| partition.is_moving());
    let is_filled = |partition_move: (PartitionId, Epoch), fillers: Vec<NodeNumber>| {
        fillers.into_iter().all(|node| report_of(node).is_some_and(|report| report.has_copied(partition_move)))
    };
    let synced = moving
        .map(|(id, partition)| ((id, partition.changed), topology.nodes_to_catch_up(partition)))
        .filter(|(partition_move, fillers)| is_filled(*partition_move, fillers.clone()))
        .map(|(partition_move, _)| partition_move);
    let is_drained = |node: NodeNumber| report_of(node).is_some_and(|report| report.left == 0 && !report.keeps_hints);
    let numbers = |is_one: &dyn Fn(&annulus_model::ring::Member) -> bool| -> BTreeSet<NodeNumber> {
        members().filter(|member| is_one(member)).map(|member| member.number).collect()
    };
    let stored = topology.partitions_of(me).filter(|partition| !topology.partition(*partition).is_pending(me));
    topology::MoveStatus {
        synced: synced.collect(),
        down: numbers(&|member| matches!(view.liveness(member.id), Some(Liveness::Down(_)))),
        full: numbers(&|member| is_full(&view, member)),
        drained: numbers(&|member| member.is_leaving && is_drained(member.number)),
        max_moves_per_node: max_concurrent_moves(bytes, stored.count()),
    }
}

/// Returns how many moves a node may take part in at once, given that this one stores `partitions` in `bytes`.
/// Pending partitions must not be counted: they may still be empty.
fn max_concurrent_moves(bytes: u64, partitions: usize) -> u32 {
    u32::try_from((MOVING_BYTES * partitions as u64 / bytes.max(1)).max(MIN_CONCURRENT_MOVES)).unwrap_or(u32::MAX)
}

/// Returns whether less than a tenth of a member's disk is free.
fn is_full(view: &GossipView, member: &annulus_model::ring::Member) -> bool {
    let disk = view.node(member.id).and_then(|node| node.measurements.disk);
    disk.is_some_and(|disk| disk.free_bytes < (disk.used_bytes + disk.free_bytes) / 10)
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{Epoch, PartitionId};
    use annulus_kv::repair::RebalanceProgress;

    use super::{RebalanceReport, max_concurrent_moves};

    #[test]
    fn about_a_gigabyte_moves_at_a_time() {
        let moves = [0, 1, 2, 8, 1000].map(|gigabytes| max_concurrent_moves(gigabytes << 30, 1024));
        assert_eq!(moves, [u32::MAX, 1024, 512, 128, 64]);
        assert_eq!(max_concurrent_moves(1 << 29, 50), 100, "a node with a small share");
        assert_eq!([0, 1 << 20].map(|bytes| max_concurrent_moves(bytes, 0)), [64, 64], "a new node");
    }

    #[test]
    fn rebalance_report_round_trips() {
        let filled =
            [(2, 5), (2, 6), (2, 7), (2, 9), (3, 10)].map(|(epoch, partition)| (Epoch(epoch), PartitionId(partition)));
        let moves = RebalanceProgress { filled: filled.into(), unfilled: 4, to_hand_over: 1, owns_none: false };
        let report = RebalanceReport::new(&moves, false);
        assert_eq!(report.filled, [(2, 5, 3), (2, 9, 1), (3, 10, 1)]);
        assert_eq!(RebalanceReport::decode(&report.encode()), Some(report.clone()));
        for (epoch, partition, expected) in
            [(2, 5, true), (2, 7, true), (2, 8, false), (2, 4, false), (3, 9, false), (3, 10, true)]
        {
            assert_eq!(report.has_copied((PartitionId(partition), Epoch(epoch))), expected, "{partition} of {epoch}");
        }
        let drained = RebalanceProgress { owns_none: true, ..RebalanceProgress::default() };
        assert!(RebalanceReport::new(&drained, false).encode().is_empty());
        assert_eq!(RebalanceReport::new(&RebalanceProgress::default(), false).left, 1);
        assert_eq!(
            (RebalanceReport::decode(&[]), RebalanceReport::decode(&[0xff])),
            (Some(RebalanceReport::default()), None)
        );
    }
}
