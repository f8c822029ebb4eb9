//! Forms the groups of a data centre. A group has one node for each replica of a partition, and obeys the zone rules. It
//! lasts until it loses a member or breaks a rule. The nodes that complete no group are spares.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use annulus_base::types::NodeNumber;

use crate::ring::groups::Groups;
use crate::ring::plan::draft::{Draft, NodeIndices};
use crate::ring::plan::share::ZonePositions;

/// The nodes of a data centre, each in one list.
pub(super) struct Grouping {
    pub(super) groups: Vec<NodeIndices>,
    pub(super) spares: Vec<usize>,
}

impl Grouping {
    /// Keeps those of `known` that are still groups, and forms as many as possible from the other nodes.
    pub(super) fn new(draft: &Draft<'_>, known: &Groups) -> Grouping {
        let mut grouping = Grouping { groups: Vec::new(), spares: Vec::new() };
        let mut seen = BTreeSet::new();
        for list in known {
            let nodes = list.iter().filter_map(|number| draft.dc.index(*number));
            let nodes: NodeIndices = nodes.filter(|node| seen.insert(*node)).collect();
            let mut positions = ZonePositions::of(&draft.goal);
            match nodes.iter().all(|&node| positions.take(draft.dc.zones[node])) && positions.is_full() {
                true => grouping.groups.push(nodes),
                false => grouping.spares.extend(nodes),
            }
        }
        grouping.spares.extend((0..draft.dc.len()).filter(|node| !seen.contains(node)));
        while let Some(group) = form_group(draft, &grouping.spares) {
            grouping.spares.retain(|node| !group.contains(node));
            grouping.groups.push(group);
        }
        grouping
    }

    /// Returns the lists in the form that the topology stores.
    pub(super) fn to_stored(&self, numbers: &[NodeNumber]) -> Groups {
        let lists = self.groups.iter().map(NodeIndices::as_slice).chain([self.spares.as_slice()]);
        lists.filter(|list| !list.is_empty()).map(|list| list.iter().map(|&node| numbers[node]).collect()).collect()
    }
}

/// Forms a group of `free` nodes. It takes the largest shares, so that those of a group are similar. Among equal ones it
/// prefers zones with many free nodes, which leaves the most groups possible, and then nodes that store the same partitions.
fn form_group(draft: &Draft<'_>, free: &[usize]) -> Option<NodeIndices> {
    let zones = &draft.dc.zones;
    let mut free_in_zone = vec![0_usize; draft.dc.zone_count];
    free.iter().for_each(|&node| free_in_zone[zones[node]] += 1);
    // The shares of equal nodes in different zones differ by the error of their computation.
    let share = |node: usize| (draft.goal.shares[node] * 1e6 + 0.5) as u32;
    let (mut group, mut positions) = (NodeIndices::new(), ZonePositions::of(&draft.goal));
    let mut shared = vec![0_usize; draft.dc.len()];
    while !positions.is_full() {
        let eligible = free.iter().copied().filter(|node| !group.contains(node) && positions.admits(zones[*node]));
        let node = eligible.min_by_key(|&node| Reverse((share(node), free_in_zone[zones[node]], shared[node])))?;
        positions.take(zones[node]);
        group.push(node);
        draft.original.iter().filter(|list| list.contains(&node)).flatten().for_each(|&other| shared[other] += 1);
    }
    Some(group)
}
