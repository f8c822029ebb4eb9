//! The placement of one partition: its current preference list and, during a move, the next one.

use annulus_base::types::{Epoch, NodeNumber, PartitionId};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

/// Maximum number of nodes per partition, across all data centres and including the targets of a move. Acknowledgements
/// are counted as the bits of one integer.
pub(crate) const MAX_PARTITION_NODES: usize = 64;

/// A node's entry in a preference list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaEntry {
    /// The node.
    pub node: NodeNumber,
    /// The epoch since which the node has been on the partition's list without a break. Data that it stored for the
    /// partition before then is invalid: a node that remembers a different epoch drops the partition's range and starts
    /// as a pending member.
    pub since: Epoch,
}

/// A preference list of distinct nodes, grouped by data centre in name order. The first node of each data centre is
/// shown to Redis clients as the master.
pub type PreferenceList = SmallVec<ReplicaEntry, 3>;

/// The nodes that store a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionPlacement {
    /// The partition.
    pub id: PartitionId,
    /// The preference list. During a move, this is the old list.
    pub replicas: PreferenceList,
    /// During a move, the new list, which may share nodes with the old one.
    pub next: Option<PreferenceList>,
    /// The last epoch that changed the nodes on the lists. During a move, this is the epoch that started it.
    pub changed: Epoch,
}

impl PartitionPlacement {
    /// Returns whether the partition is moving to another list.
    #[must_use]
    pub fn is_moving(&self) -> bool {
        self.next.is_some()
    }

    /// Returns the list that applies once any move has finished.
    #[must_use]
    pub fn target(&self) -> &PreferenceList {
        self.next.as_ref().unwrap_or(&self.replicas)
    }

    /// Returns whether `node` is on the list or, during a move, on either list.
    #[inline]
    #[must_use]
    pub fn includes(&self, node: NodeNumber) -> bool {
        self.since(node).is_some()
    }

    /// Returns the epoch since which `node` has been on either list, or `None` if it is on neither.
    #[inline]
    #[must_use]
    pub fn since(&self, node: NodeNumber) -> Option<Epoch> {
        let both = self.replicas.iter().chain(self.next.iter().flatten());
        both.into_iter().find(|replica| replica.node == node).map(|replica| replica.since)
    }

    /// Returns whether `node` is on the new list but not on the old one.
    #[must_use]
    pub fn is_pending(&self, node: NodeNumber) -> bool {
        self.includes(node) && !is_listed(&self.replicas, node)
    }

    /// Returns whether `node` is on the old list but not on the new one.
    #[must_use]
    pub fn is_leaving(&self, node: NodeNumber) -> bool {
        is_listed(&self.replicas, node) && !is_listed(self.target(), node)
    }

    /// Returns whether the partition has more nodes than acknowledgements can be counted for.
    pub(super) fn has_too_many_nodes(&self) -> bool {
        self.nodes().count() > MAX_PARTITION_NODES
    }

    /// Returns each node on either list once, those of the old list first.
    pub fn nodes(&self) -> impl Iterator<Item = NodeNumber> + '_ {
        let incoming = self.next.iter().flatten().filter(|replica| !is_listed(&self.replicas, replica.node));
        self.replicas.iter().chain(incoming).map(|replica| replica.node)
    }
}

pub(super) fn is_listed(list: &[ReplicaEntry], node: NodeNumber) -> bool {
    list.iter().any(|replica| replica.node == node)
}
