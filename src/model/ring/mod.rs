//! The ring: cluster membership and partition placement as an epoch-numbered value, and the rules that derive the next
//! one.
//!
//! Layer 2: plain values, no clock, no IO. Consensus on the current topology happens elsewhere. This module only
//! computes the result of applying a [`TopologyChange`] to a topology, and computes the same result on every node.
//!
//! Reading order:
//!
//! - `member.rs`, `placement.rs`, `topology.rs`: the value and its queries. `metadata.rs`: users and settings.
//! - `change.rs`: the possible changes. `apply.rs`: how they are applied.
//! - `moves.rs`: how partitions move between preference lists. `catch_up.rs`: when a move is complete.
//! - `replication.rs`: the replication factor of each data centre.
//! - `voters.rs`: the choice of voters. `global_log.rs`: the transaction log that follows them.
//! - `plan/`: the target placement of partitions. `groups.rs`: placement in groups of nodes.
//! - `diff.rs`: the moves between two topologies. `progress.rs`: rebalance progress. `forecast.rs`: dry runs.
//! - `recovery.rs`: the topology that a single survivor builds.
//! - `epochs.rs`: when nodes at different epochs are compatible. `broadcast.rs`: who passes a topology on to whom.
//! - `format.rs`, `validate.rs`: the encoding and its validation.

mod apply;
mod broadcast;
mod catch_up;
mod change;
mod diff;
mod epochs;
#[cfg(any(test, feature = "fixtures"))]
mod fixtures;
mod forecast;
mod format;
mod global_log;
mod groups;
mod member;
mod member_index;
mod metadata;
mod moves;
mod placement;
mod plan;
mod predecessors;
mod progress;
mod recovery;
mod replication;
mod topology;
mod validate;
mod voters;

#[cfg(test)]
mod tests;

#[cfg(test)]
pub(crate) use apply::MAX_MEMBERS;
pub use change::{ChangeError, MoveId, TopologyChange};

pub use epochs::EpochRange;
pub use forecast::{ForecastChange, ForecastError};
pub use format::TopologyDecodeError;
pub use global_log::LogPlacement;

#[cfg(test)]
pub(crate) use format::MAX_TOPOLOGY_BYTES;
pub use member::{Candidate, MAX_NAME_BYTES, Member};
pub use metadata::{MAX_METADATA_BYTES, Metadata, MetadataEdit};

pub use moves::RebalanceStep;
pub(crate) use placement::MAX_PARTITION_NODES;
pub use placement::{PartitionPlacement, PreferenceList, ReplicaEntry};
pub use progress::{NodeProgress, RebalanceProgress};
pub use replication::MAX_REPLICAS;

pub use topology::{NodeShare, Topology};
