//! Placement in groups: N nodes of a data centre store the same partitions. A cluster then has few replica sets, so that a
//! batch of commands needs few messages.

use std::collections::BTreeSet;

use annulus_base::types::NodeNumber;

use crate::ring::{PartitionPlacement, Topology};

/// The groups of all data centres. After those of each comes a list of its spare nodes, if it has any.
///
/// They are the planner's memory, and decide only where it sends partitions. It checks them each time, so any value is valid.
pub(super) type Groups = Vec<Vec<NodeNumber>>;

impl Topology {
    /// Whether the planner places partitions in groups. They may not have moved there yet.
    #[must_use]
    pub fn is_grouped(&self) -> bool {
        self.groups.is_some()
    }

    /// The value of the setting `placement` that describes this cluster.
    #[must_use]
    pub fn placement_name(&self) -> &'static str {
        if self.is_grouped() { "groups" } else { "spread" }
    }

    /// Counts the distinct sets of nodes that store a partition once the current moves have finished.
    #[must_use]
    pub fn replica_sets(&self) -> usize {
        let nodes = |placement: &PartitionPlacement| BTreeSet::from_iter(placement.target().iter().map(|it| it.node));
        self.partitions.iter().map(nodes).collect::<BTreeSet<_>>().len()
    }

    /// Has the planner form groups from its next run on.
    pub(super) fn enable_groups(&mut self) {
        self.groups.get_or_insert_default();
    }
}
