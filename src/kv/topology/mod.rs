//! The cluster's current topology: this node's copy of it, consensus on the next one, and cluster bootstrap.
//!
//! Each epoch is one instance of [`annulus_model::paxos`], and the voters named in a topology decide the next one. Reading
//! order:
//!
//! - `current.rs`: the shared value. `message.rs`: the messages. `agreement.rs`: voting and adoption.
//! - `propose.rs`: proposing a change. `open_rounds.rs`: finishing abandoned rounds. `follow.rs`: catching up with the
//!   others. `metadata.rs`: changing and observing the cluster-wide metadata.
//! - `controller.rs`: the controller, which proposes changes by itself. `scaling/`: how many nodes there should be.
//!   `move_history.rs`: the log of observed moves.
//! - `candidates.rs`, `bootstrap.rs`, `join.rs`, `admission.rs`: how a candidate becomes a member.
//!
//! Invariant: the topology in [`CurrentTopology`] is decided and durable, and its epoch only increases.
//!
//! Invariant: a vote is durable before it is sent ([`crate::ledger`]), and is discarded with the topology that it was
//! about.
//!
//! Invariant: a node adopts a topology first on disk, then in its store ([`TopologyAdopter`]), and only then visibly to
//! others.
//!
//! Not in this module: the effect of a change on the ring ([`annulus_model::ring`]), moving data between nodes, and failure
//! detection. Only connections count here; the failure detector is consulted only for replacing a lost member.

mod admission;
mod agreement;
mod bootstrap;
mod candidates;
mod controller;
mod current;
mod error;
mod follow;
mod join;
mod message;
mod metadata;
mod move_history;
mod open_rounds;
mod propose;
mod scaling;
#[cfg(test)]
mod tests;

pub use agreement::{Agreement, AgreementParts, TopologyAdopter};
pub use bootstrap::PendingBootstrap;

pub use controller::{Controller, ControllerView, MoveStatus, controller};
pub use current::CurrentTopology;
pub use error::{Error, NO_MAJORITY_REMEDY};
pub use join::{JoinError, JoinState, join};
pub use message::{JoinGrant, JoinRequest, JoinResponse, TopologyRequest, TopologyResponse};
pub use metadata::{MetadataListener, MetadataUpdate};
pub use move_history::{FinishedMove, MoveHistory, ObservedMove};

pub use scaling::{
    AutoscaleMode, AutoscaleRules, Autoscaler, ClientTraffic, ClusterObservation, NodeLoad, NodeObservation,
    ScaleInPolicy, ScalingAssessment, ScalingDecision,
};
