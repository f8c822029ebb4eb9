//! Placement in groups: N nodes of a data centre store the same partitions. A cluster then has few replica sets, so that a
//! batch of commands needs few messages.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use annulus_base::types::NodeNumber;

use crate::ring::{MetadataEdit, PartitionPlacement, Topology, TopologyChange};

/// The groups of all data centres. After those of each comes a list of its spare nodes, if it has any.
///
/// They are the planner's memory, and decide only where it sends partitions. It checks them each time, so any value is valid.
pub(super) type Groups = Vec<Vec<NodeNumber>>;

/// The metadata key of the setting `cluster-mode`. Its value is a revision, a space and the mode.
const CLUSTER_MODE_KEY: &[u8] = b"setting/cluster-mode";
/// The metadata key that is present once all members let one node lead a cluster of three.
const ONE_LEADER_KEY: &[u8] = b"one-leader";

fn one_leader_edit() -> MetadataEdit {
    MetadataEdit { key: ONE_LEADER_KEY.to_vec(), expected: None, value: Some(b"yes".to_vec()) }
}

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

    /// For each partition, the replica to which other nodes should forward plain writes. Partitions with the same replicas
    /// in the first data centre have the same one, so that their writes share messages. Empty if there is no preference,
    /// because the cluster has no groups or only one such set.
    #[must_use]
    pub fn preferred_coordinators(&self) -> Vec<NodeNumber> {
        let dc = |node: NodeNumber| self.member(node).map(|member| &member.dc);
        let mut sets = BTreeMap::<Vec<NodeNumber>, Vec<usize>>::new();
        for (index, placement) in self.partitions.iter().enumerate().filter(|_| self.is_grouped()) {
            let first = placement.replicas.chunk_by(|one, next| dc(one.node) == dc(next.node)).next();
            let mut nodes: Vec<NodeNumber> = first.into_iter().flatten().map(|replica| replica.node).collect();
            nodes.sort_unstable();
            sets.entry(nodes).or_default().push(index);
        }
        if sets.len() < 2 {
            return Vec::new();
        }
        // The groups are usually the largest sets. They share no node, so a change of the others does not affect them.
        let mut sets = Vec::from_iter(sets);
        sets.sort_by_key(|(_, partitions)| Reverse(partitions.len()));
        let mut preferred = vec![NodeNumber(0); self.partitions.len()];
        let mut counts = BTreeMap::<NodeNumber, usize>::new();
        for (nodes, partitions) in sets {
            let load = |node: &NodeNumber| {
                let weight = self.member(*node).map_or(1, |member| member.weight.max(1));
                (counts.get(node).copied().unwrap_or(0) + partitions.len()) as u64 * 1_000_000 / u64::from(weight)
            };
            let Some(node) = nodes.into_iter().min_by_key(load) else { continue };
            *counts.entry(node).or_default() += partitions.len();
            partitions.into_iter().for_each(|partition| preferred[partition] = node);
        }
        preferred
    }

    /// For each partition, the replica that should lead it instead of the first on its list. Empty if there is no preference.
    ///
    /// If the same three nodes store everything, that is the executor of the global log, which can then commit early.
    ///
    /// Otherwise there is a preference only if the cluster-wide settings rule out cluster clients, which send an update to the first on
    /// the list. A node's own setting does not count, because all must choose the same leader.
    #[must_use]
    pub fn preferred_leaders(&self) -> Vec<NodeNumber> {
        if let Some(leader) = self.sole_leader() {
            return vec![leader; self.partitions.len()];
        }
        match self.metadata().get(CLUSTER_MODE_KEY).is_some_and(|value| value.ends_with(b" no")) {
            true => self.preferred_coordinators(),
            false => Vec::new(),
        }
    }

    /// The node that should lead all partitions, if the same three nodes store them.
    #[must_use]
    pub fn sole_leader(&self) -> Option<NodeNumber> {
        let [first, _, _] = &self.partitions.first()?.replicas[..] else { return None };
        (self.metadata().contains_key(ONE_LEADER_KEY) && self.is_grouped() && self.replica_sets() == 1)
            .then_some(first.node)
    }

    /// The change that lets one node lead a cluster of three, unless it has been made. Release 0.4.0 would choose other leaders.
    #[must_use]
    pub fn change_to_one_leader(&self) -> Option<TopologyChange> {
        (!self.metadata().contains_key(ONE_LEADER_KEY)).then(|| TopologyChange::Metadata(vec![one_leader_edit()]))
    }

    /// Returns a cluster's first topology with [`Topology::change_to_one_leader`] made.
    #[must_use]
    pub fn with_one_leader(mut self) -> Topology {
        self.edit_metadata(&[one_leader_edit()]).expect("a first topology has no metadata");
        self
    }

    /// Has the planner form groups from its next run on.
    pub(super) fn enable_groups(&mut self) {
        self.groups.get_or_insert_default();
    }
}
