//! Placement in groups: splits the quotas into few replica sets, and gives each partition the set that is closest to its
//! current replicas.
//!
//! The groups take turns to receive a partition. Once a node has as much quota left as there are partitions left, it takes
//! a member's place in every turn. Spare nodes thus get a slice of each group, and the shares stay exact.
//!
//! Invariant: the sets and their sizes depend only on the groups, weights and zones, not on the current placement or on node
//! numbers. Every step of a rebalance therefore has the same goal, and replacing a node moves no other replica.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::ring::plan::data_centre::DataCentre;
use crate::ring::plan::draft::{Draft, NodeIndices};
use crate::ring::plan::groups::Grouping;
use crate::ring::plan::share::{self, PlacementGoal, ZonePositions};

/// Sets the lists of all partitions that are not moving.
pub(super) fn place(draft: &mut Draft<'_>, grouping: &Grouping) {
    let (sets, mut room): (Vec<NodeIndices>, Vec<usize>) = split_quotas(draft, grouping).into_iter().unzip();
    let mut sets_of = vec![Vec::new(); draft.dc.len()];
    for (index, set) in sets.iter().enumerate() {
        set.iter().for_each(|&node| sets_of[node].push(index));
    }
    let (moving, mut open): (Vec<usize>, Vec<usize>) = (0..draft.lists.len()).partition(|&it| draft.is_frozen[it]);
    for partition in moving {
        let mut list = draft.lists[partition].clone();
        list.sort_unstable();
        if let Ok(set) = sets.binary_search(&list) {
            room[set] = room[set].saturating_sub(1);
        }
    }
    // Adjacent partitions have the same replicas, and would use up the room that others need too.
    open.sort_by_key(|&partition| draft.dc.tie_breaker(0, partition));
    for least in (0..=draft.goal.per_partition).rev() {
        open.retain(|&partition| {
            let current = &draft.original[partition];
            let kept = |set: usize| sets[set].iter().filter(|node| current.contains(node)).count();
            let near = current.iter().flat_map(|&node| sets_of[node].iter().copied());
            let candidates = near.chain(0..if least == 0 { sets.len() } else { 0 });
            let fitting = candidates.filter(|&set| room[set] > 0 && kept(set) >= least);
            let Some(set) = fitting.max_by_key(|&set| room[set]) else { return true };
            room[set] -= 1;
            draft.assign(partition, &sets[set]);
            false
        });
    }
}

/// Returns the replica sets, each sorted, with their numbers of partitions.
fn split_quotas(draft: &Draft<'_>, grouping: &Grouping) -> BTreeMap<NodeIndices, usize> {
    // In this order each group is a chunk, and quotas are rounded up group by group.
    let order: Vec<usize> = grouping.groups.iter().flatten().chain(&grouping.spares).copied().collect();
    let dc = draft.dc.reordered(&order);
    let goal = share::goal(&dc, draft.goal.per_partition);
    let nodes = share::quotas(&dc, &goal, &vec![0; dc.len()], draft.lists.len());
    let mut zones = vec![0; dc.zone_count];
    (0..dc.len()).for_each(|node| zones[dc.zones[node]] += nodes[node]);
    let grouped = dc.len() - grouping.spares.len();
    let mut left = QuotasLeft { dc: &dc, goal, grouped, partitions: draft.lists.len(), nodes, zones };
    let mut sets = BTreeMap::new();
    while left.partitions > 0 {
        let mut set: NodeIndices = left.take_set().into_iter().map(|node| order[node]).collect();
        set.sort_unstable();
        *sets.entry(set).or_insert(0) += 1;
    }
    sets
}

/// The quotas that are not yet in a set.
///
/// Invariant: no node has more than one replica for each partition that is left, and each zone has as many as its bounds allow
/// for them. That suffices for all of them to get a valid set.
struct QuotasLeft<'a> {
    dc: &'a DataCentre,
    goal: PlacementGoal,
    /// The number of nodes in groups. They precede the spares.
    grouped: usize,
    partitions: usize,
    nodes: Vec<usize>,
    zones: Vec<usize>,
}

impl QuotasLeft<'_> {
    /// Chooses the set of one partition: the nodes that it must have, then the group whose turn it is, then any others.
    fn take_set(&mut self) -> NodeIndices {
        let (size, later) = (self.goal.per_partition, self.partitions - 1);
        let bounds = |zone: usize| {
            let (least, most, left) = (self.goal.zone_min[zone], self.goal.zone_max[zone], self.zones[zone]);
            (least.max(left.saturating_sub(most * later)), most.min(left.saturating_sub(least * later)))
        };
        let mut positions = ZonePositions::new(size, (0..self.zones.len()).map(bounds).collect());
        let groups = self.nodes[..self.grouped].chunks(size).enumerate();
        let turn = groups.min_by_key(|(_, left)| Reverse((left.iter().min(), left.iter().sum::<usize>())));
        let mut members = turn.map_or_else(NodeIndices::new, |(group, _)| (group * size..(group + 1) * size).collect());
        members.sort_by_key(|&node| Reverse(self.nodes[node]));
        let required = (0..self.nodes.len()).filter(|&node| self.nodes[node] > later);
        let mut set = NodeIndices::new();
        for node in required.chain(members).chain(self.grouped..self.nodes.len()).chain(0..self.grouped) {
            if self.nodes[node] > 0 && !set.contains(&node) && positions.take(self.dc.zones[node]) {
                set.push(node);
            }
            if positions.is_full() {
                break;
            }
        }
        for &node in &set {
            self.nodes[node] -= 1;
            self.zones[self.dc.zones[node]] -= 1;
        }
        self.partitions = later;
        set
    }
}
