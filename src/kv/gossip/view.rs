//! An immutable snapshot of the gossip state for the rest of the node. It is rebuilt on each round and change, and can
//! be read at any time.

use std::collections::BTreeMap;

use annulus_base::types::{Epoch, Incarnation, NodeId};
use annulus_model::membership::{ClockSkew, Liveness};

use crate::gossip::{GossipStats, NodeAddresses, NodeMeasurements};

/// The gossip state of one member.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeView {
    /// Whether it is up, suspected or down.
    pub liveness: Liveness,
    /// Whether to send to it: its connection is open and this node does not suspect it.
    pub is_reachable: bool,
    /// Its suspicion level.
    pub phi: f64,
    /// Its latest known incarnation, if it was ever heard from.
    pub incarnation: Option<Incarnation>,
    /// The epoch of its topology, if known.
    pub epoch: Option<Epoch>,
    /// By how many milliseconds its clock is ahead, if it considers it skewed; negative if it is behind.
    pub clock_skew_ms: Option<i64>,
    /// Its published addresses.
    pub addresses: Option<NodeAddresses>,
    /// Its published measurements.
    pub measurements: NodeMeasurements,
}

/// A snapshot of all members, including this node, and of the candidates for membership.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct GossipView {
    pub(super) nodes: BTreeMap<NodeId, NodeView>,
    pub(super) candidates: BTreeMap<NodeId, Vec<u8>>,
    pub(super) duplicate: Option<Incarnation>,
    pub(super) clock: ClockSkew,
}

/// Member counts by liveness, and the gossip counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GossipMetrics {
    /// Members that are up, this node included.
    pub up: u64,
    /// Members that are suspected but not down.
    pub suspected: u64,
    /// Members that are down.
    pub down: u64,
    /// Reachable members, including this node.
    pub reachable: u64,
    /// The gossip counters.
    pub stats: GossipStats,
}

impl GossipView {
    /// The state of `node`, if it is a member.
    #[must_use]
    pub fn node(&self, node: NodeId) -> Option<&NodeView> {
        self.nodes.get(&node)
    }

    /// The liveness of `node`, if it is a member.
    #[must_use]
    pub fn liveness(&self, node: NodeId) -> Option<&Liveness> {
        self.nodes.get(&node).map(|node| &node.liveness)
    }

    /// Whether `node` is a reachable member.
    #[must_use]
    pub fn is_reachable(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.is_reachable)
    }

    /// All members, sorted by id.
    pub fn nodes(&self) -> impl Iterator<Item = (NodeId, &NodeView)> {
        self.nodes.iter().map(|(&id, node)| (id, node))
    }

    /// Members that require no password from clients, if any other member does.
    pub(crate) fn passwordless_members(&self) -> impl Iterator<Item = NodeId> {
        let asks = |asked: bool| move |(_, node): &(&NodeId, &NodeView)| node.measurements.asks_password == Some(asked);
        let is_mixed = self.nodes.iter().any(|node| asks(true)(&node));
        self.nodes.iter().filter(move |node| is_mixed && asks(false)(node)).map(|(id, _)| *id)
    }

    /// Nodes that want to join, with their published requests.
    #[cfg(test)]
    pub(crate) fn candidates(&self) -> impl Iterator<Item = (NodeId, &[u8])> {
        self.candidates.iter().map(|(&id, published)| (id, &published[..]))
    }

    /// The incarnation of another process that uses this node's id, if one was detected.
    #[must_use]
    #[cfg(test)]
    pub(crate) fn duplicate(&self) -> Option<Incarnation> {
        self.duplicate
    }

    /// The skew of this node's clock.
    #[must_use]
    pub fn clock(&self) -> ClockSkew {
        self.clock
    }

    pub(super) fn metrics(&self, stats: GossipStats) -> GossipMetrics {
        let mut metrics = GossipMetrics { stats, ..GossipMetrics::default() };
        for node in self.nodes.values() {
            match node.liveness {
                Liveness::Up => metrics.up += 1,
                Liveness::Suspected(_) => metrics.suspected += 1,
                Liveness::Down(_) => metrics.down += 1,
            }
            metrics.reachable += u64::from(node.is_reachable);
        }
        metrics
    }
}
