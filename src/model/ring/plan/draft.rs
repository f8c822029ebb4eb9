//! The draft placement of one data centre during planning, and the rules that every planning step preserves.
//!
//! Invariant: no list ever contains a node twice, or more replicas in a zone than the goal allows, and every list can
//! be completed to one that has the minimum for each zone. Lists of moving partitions are counted but never changed.

use smallvec::SmallVec;

use crate::ring::PartitionPlacement;
use crate::ring::plan::data_centre::DataCentre;
use crate::ring::plan::share::{self, PlacementGoal};

/// Nodes by index.
pub(super) type NodeIndices = SmallVec<usize, 4>;

/// The cost of a planning step, relative to the placement before planning.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MoveCost {
    /// One move fewer: a partition returns to a node that had it.
    Saves,
    /// No extra move: a move that is needed anyway gets another target.
    Free,
    /// One more move.
    Move,
}

/// A placement being planned. Its vectors are indexed by node or by partition.
pub(super) struct Draft<'a> {
    pub(super) dc: &'a DataCentre,
    pub(super) goal: PlacementGoal,
    /// Each partition's replicas before planning, limited to the nodes that may store data.
    pub(super) original: Vec<NodeIndices>,
    pub(super) is_frozen: Vec<bool>,
    pub(super) lists: Vec<NodeIndices>,
    /// The number of partitions that each node has.
    pub(super) counts: Vec<usize>,
    /// The number of partitions that each node should have.
    pub(super) quotas: Vec<usize>,
}

impl<'a> Draft<'a> {
    /// Starts from the current placement and removes the replicas that violate the rules.
    pub(super) fn new(dc: &'a DataCentre, goal: PlacementGoal, partitions: &[PartitionPlacement]) -> Draft<'a> {
        let known = |partition: &PartitionPlacement| {
            partition.target().iter().filter_map(|replica| dc.index(replica.node)).collect::<NodeIndices>()
        };
        let original: Vec<NodeIndices> = partitions.iter().map(known).collect();
        let mut held = vec![0; dc.len()];
        original.iter().flatten().for_each(|&node| held[node] += 1);
        let quotas = share::quotas(dc, &goal, &held, partitions.len());
        let is_frozen = partitions.iter().map(PartitionPlacement::is_moving).collect();
        let mut draft = Draft { dc, goal, lists: original.clone(), original, is_frozen, counts: held, quotas };
        for partition in (0..draft.lists.len()).filter(|&partition| !partitions[partition].is_moving()) {
            while let Some(node) = draft.offender(partition) {
                draft.take(partition, node);
            }
        }
        draft
    }

    /// Returns a node that must leave the list of `partition`: of those whose removal helps, the one with the largest
    /// surplus.
    fn offender(&self, partition: usize) -> Option<usize> {
        let list = &self.lists[partition];
        let is_full = |zone: usize| self.in_zone(partition, zone) > self.goal.zone_max[zone];
        let is_above_minimum = |zone: usize| self.in_zone(partition, zone) > self.goal.zone_min[zone];
        let is_long = list.len() > self.goal.per_partition || self.shortfall(partition) > self.vacancies(partition);
        let over_limit = list.iter().copied().filter(|&node| is_full(self.dc.zones[node]));
        let removable = list.iter().copied().filter(|&node| is_long && is_above_minimum(self.dc.zones[node]));
        over_limit.max_by_key(|&node| self.surplus(node)).or_else(|| removable.max_by_key(|&node| self.surplus(node)))
    }

    /// The number of partitions that `node` has above its quota; negative if it is below.
    pub(super) fn surplus(&self, node: usize) -> i64 {
        self.counts[node] as i64 - self.quotas[node] as i64
    }

    /// The number of unfilled positions on the list of `partition`.
    pub(super) fn vacancies(&self, partition: usize) -> usize {
        self.goal.per_partition.saturating_sub(self.lists[partition].len())
    }

    fn in_zone(&self, partition: usize, zone: usize) -> usize {
        self.lists[partition].iter().filter(|&&node| self.dc.zones[node] == zone).count()
    }

    /// The number of positions of `partition` that must go to zones below their minimum.
    fn shortfall(&self, partition: usize) -> usize {
        self.goal
            .zone_min
            .iter()
            .enumerate()
            .map(|(zone, &least)| least.saturating_sub(self.in_zone(partition, zone)))
            .sum()
    }

    /// Returns whether `node` may fill a vacancy of `partition`.
    pub(super) fn may_join(&self, partition: usize, node: usize) -> bool {
        if self.lists[partition].contains(&node) {
            return false;
        }
        let (zone, least, most) = (self.dc.zones[node], &self.goal.zone_min, &self.goal.zone_max);
        let there = self.in_zone(partition, zone);
        there < most[zone] && (there < least[zone] || self.shortfall(partition) < self.vacancies(partition))
    }

    /// Returns whether `new` may replace `old`, which must be on the list of `partition`.
    pub(super) fn may_replace(&self, partition: usize, old: usize, new: usize) -> bool {
        if self.is_frozen[partition] || self.lists[partition].contains(&new) {
            return false;
        }
        let (from, to) = (self.dc.zones[old], self.dc.zones[new]);
        from == to
            || (self.in_zone(partition, to) < self.goal.zone_max[to]
                && self.in_zone(partition, from) > self.goal.zone_min[from])
    }

    /// The cost of replacing `old` with `new` on `partition`.
    pub(super) fn cost(&self, partition: usize, old: usize, new: usize) -> MoveCost {
        match (self.original[partition].contains(&old), self.original[partition].contains(&new)) {
            (false, true) => MoveCost::Saves,
            (true, false) => MoveCost::Move,
            _ => MoveCost::Free,
        }
    }

    /// Adds `node` to the list of `partition`.
    pub(super) fn put(&mut self, partition: usize, node: usize) {
        self.lists[partition].push(node);
        self.counts[node] += 1;
    }

    /// Removes `node` from the list of `partition`.
    fn take(&mut self, partition: usize, node: usize) {
        self.lists[partition].retain(|held| *held != node);
        self.counts[node] -= 1;
    }

    /// Replaces `old` with `new` on the list of `partition`.
    pub(super) fn replace(&mut self, partition: usize, old: usize, new: usize) {
        self.take(partition, old);
        self.put(partition, new);
    }

    /// Replaces the whole list of `partition`.
    pub(super) fn assign(&mut self, partition: usize, nodes: &[usize]) {
        std::mem::take(&mut self.lists[partition]).into_iter().for_each(|node| self.counts[node] -= 1);
        nodes.iter().for_each(|&node| self.put(partition, node));
    }

    /// Makes partitions with the same nodes adjacent. Valid only before any node stores data, while partitions are
    /// interchangeable.
    pub(super) fn group_equal_lists(&mut self) {
        self.lists.iter_mut().for_each(|list| list.sort_unstable());
        self.lists.sort_unstable();
    }
}
