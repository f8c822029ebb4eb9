//! The gossip driver: runs the [`annulus_model::membership`] state machine over the network, and gives the rest of the node a
//! view of which members are up and what they publish.
//!
//! Reading order: `values.rs` (the published values), `view.rs` (what the rest of the node sees), `listener.rs` (callbacks
//! and events), `driver.rs` (rounds, incoming messages and connections), `publish.rs` (builds views and events).
//!
//! An exchange is a request and a response, both cold messages of one topic: `Open` is answered with `Reply`, and
//! `Poll` with `Changes`. A `Close`, if needed, is a separate request whose empty response is not awaited. Each
//! response starts with the responder's wall clock as 8 little-endian bytes, and its header contains the responder's
//! cluster time, or zero while it is unsure of it. From these each node estimates the time and its own clock skew; see
//! [`annulus_model::membership::PeerClocks`].
//!
//! Invariant: the topology defines the members and their addresses. Every member is tried in turn, however long it has
//! been silent, so no seeds are needed.
//!
//! Invariant: reading a [`GossipView`] never blocks. A single task emits every [`GossipEvent`], so events are ordered.
//! A change between rounds, such as a connection or an accusation, is visible as soon as that task runs.
//!
//! Invariant: a node is reported down once, and reported back once it is up with no accuser.
//!
//! Lock order: the state lock is innermost, and is released before the owner is called.
//!
//! Connections are made by [`crate::peer`], and the owner decides how to react to a node that is down.

mod driver;
mod level;
mod listener;
mod publish;
mod stats;
#[cfg(test)]
mod tests;
mod values;
mod view;

pub use driver::{Gossip, GossipContext, GossipParts};

#[cfg(test)]
pub(crate) use driver::INTERVAL;
pub use level::{UpgradeReadiness, ask_level};
pub use listener::{GossipEvent, GossipListener};
pub use stats::GossipStats;
pub use values::{DiskUsage, HintBacklog, HintsForNode, NodeAddresses, NodeLoad, NodeMeasurements};

pub use view::{GossipMetrics, GossipView, NodeView};
