//! The callbacks through which gossip queries its node and reports events to it.

use annulus_base::types::{Incarnation, NodeId};

use crate::gossip::NodeMeasurements;

/// A change in membership or clock state, for the log and for components that wait for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GossipEvent {
    /// A member is down.
    Down {
        /// The member.
        node: NodeId,
        /// The members that accuse it.
        accusers: Vec<NodeId>,
    },
    /// A member that was down is up.
    Back {
        /// The member.
        node: NodeId,
    },
    /// A member has become reachable.
    Reachable {
        /// The member.
        node: NodeId,
    },
    /// A member admits clients without a password, although others require one.
    NoPassword {
        /// The member.
        node: NodeId,
    },
    /// This node's clock is skewed beyond the bound, so the node uses the other nodes' time.
    ClockSkewed {
        /// Milliseconds by which it is ahead; negative if it is behind.
        ahead_ms: i64,
    },
    /// This node's clock is no longer skewed.
    ClockRecovered,
    /// Two nodes' clocks differ by more than the bound, whether or not either counts as skewed.
    ClocksDiverged {
        /// The difference in milliseconds.
        skew_ms: u64,
    },
    /// The clocks agree again.
    ClocksAgree,
    /// Another process uses this node's id, so one of the two runs on a copied data directory.
    DuplicateId {
        /// The other process's incarnation.
        incarnation: Incarnation,
    },
}

/// The node's side of gossip. It is called from the gossip task, so no method may block.
pub trait GossipListener: Send + Sync {
    /// Returns the measurements that this node publishes. Called every few seconds.
    fn measure(&self) -> NodeMeasurements;

    /// Reports that `node` has a newer topology. Repeated each round until this node has caught up.
    fn on_newer_topology(&self, node: NodeId);

    /// Reports an event, which has already been logged.
    fn on_event(&self, event: &GossipEvent);
}
