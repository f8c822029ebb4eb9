//! Topology changes and their errors. A change describes a target state, so applying it is idempotent.

use annulus_base::types::{Database, Epoch, NodeId, NodeNumber, PartitionId};
use serde::{Deserialize, Serialize};

use crate::ring::{Candidate, MAX_METADATA_BYTES, MetadataEdit, RebalanceStep};

/// A requested state of the next topology.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TopologyChange {
    /// The node is a member with this name, zone and these addresses. The weight applies only to a new member. This
    /// assigns it no partitions: see [`TopologyChange::Step`].
    Present(Candidate),
    /// The node with this id is not a member, or is leaving. A leaving node serves until other nodes have its data.
    Absent(NodeId),
    /// The node has this weight.
    Weight(NodeNumber, u32),
    /// Every version of the database up to this time (the raw value of a hybrid time) is superseded.
    Flush(Database, u64),
    /// Like `Flush`, for all databases below this number.
    FlushAll(u8, u64),
    /// These nodes vote on the next topology.
    Voters(Vec<NodeNumber>),
    /// Every partition is at its planned placement or moving there. All moves start at once.
    Placed,
    /// These moves are complete: only the new list of each partition applies.
    Moved(Vec<MoveId>),
    /// These moves are cancelled: only the old list of each partition applies.
    Cancelled(Vec<MoveId>),
    /// Adjacent partitions with the same nodes list them in the same order, as far as first replicas stay balanced. Has
    /// no effect while partitions are moving, or if it would barely reduce the number of runs. No data moves.
    Ordered,
    /// Completed moves end, and as many new moves start as the limit allows.
    Step(RebalanceStep),
    /// The node with this id is not a member. If it still is one, it must be leaving and have no partitions.
    Gone(NodeId),
    /// `lost` is leaving, and `by` takes over its partitions, name, zone and weight.
    Replaced {
        /// The member that lost its data.
        lost: NodeId,
        /// The empty node that replaces it.
        by: Candidate,
    },
    /// A replacement is undone: the replaced member gets its name and partitions back, and its replacement leaves.
    Reinstated {
        /// The member that was replaced and is still leaving.
        member: NodeId,
        /// The member that took over its name.
        replacement: NodeId,
    },
    /// These metadata keys have their new values. Unless they all do already, each must have its expected value.
    Metadata(Vec<MetadataEdit>),
    /// A data centre has this replication factor. This moves no partitions: see [`TopologyChange::Step`].
    Replicas {
        /// The data centre, or `None` for all present and future ones.
        dc: Option<String>,
        /// The factor.
        replicas: u8,
    },
    /// The cluster has a global transaction log.
    LogCreated,
    /// The move of the global log that began in this epoch is complete: the voters are its acceptors.
    LogMoved(Epoch),
    /// Partitions are placed in groups. This moves none: see [`TopologyChange::Step`].
    Grouped,
}

impl TopologyChange {
    /// Returns whether it changes the metadata, a replication factor or the kind of placement.
    #[must_use]
    pub fn changes_settings(&self) -> bool {
        matches!(self, TopologyChange::Metadata(_) | TopologyChange::Replicas { .. } | TopologyChange::Grouped)
    }

    /// Returns a short description for the log.
    #[must_use]
    pub fn summary(&self) -> String {
        match self {
            TopologyChange::Step(step) => format!("{} moves completed, others started", step.done.len()),
            TopologyChange::Moved(moves) => format!("{} moves completed", moves.len()),
            TopologyChange::Cancelled(moves) => format!("{} moves cancelled", moves.len()),
            TopologyChange::Gone(id) => format!("{id} is no longer a member"),
            TopologyChange::Voters(voters) => format!("voters changed, now {}", voters.len()),
            other => format!("{other:?}"),
        }
    }
}

/// Identifies a move by its partition and the epoch that started it. A later move of the same partition has a different
/// id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveId {
    /// The partition.
    pub partition: PartitionId,
    /// The epoch that started the move, see [`crate::ring::PartitionPlacement::changed`].
    pub started: Epoch,
}

/// The reason why a change was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// The id belongs to a removed member.
    #[error(
        "node {0} was permanently removed from the cluster; start it with an empty data directory to join as a new \
         node"
    )]
    Removed(NodeId),
    /// The node's description of itself is invalid.
    #[error("node {id} cannot be a member: {reason}")]
    InvalidNode {
        /// The node.
        id: NodeId,
        /// The reason.
        reason: &'static str,
    },
    /// Two bootstrap candidates have the same id.
    #[error("two nodes have the id {0}")]
    DuplicateId(NodeId),
    /// Two nodes would have the same name.
    #[error("there is another node called {0}; give each its own --name")]
    DuplicateName(String),
    /// No such member.
    #[error("node {0:?} is not a member of the cluster")]
    UnknownNode(NodeNumber),
    /// No node would be left to store the data.
    #[error("no node would be left to hold the data")]
    LastDataNode,
    /// The change is invalid.
    #[error("{0}")]
    Invalid(&'static str),
    /// A limit on the cluster's size has been reached.
    #[error("the cluster is full: {0}")]
    Full(&'static str),
    /// This metadata key does not have the expected value. The caller may read it again and retry.
    #[error("{0} was changed concurrently; try again")]
    MetadataConflict(String),
    /// The metadata would have this many bytes.
    #[error("users and cluster-wide settings would take {0} bytes; the limit is {MAX_METADATA_BYTES}")]
    MetadataTooLarge(usize),
}
