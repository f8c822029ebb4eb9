//! Computes each node's target share by water-filling, subject to the placement rules.
//!
//! A node stores a partition at most once, and the zone-spread rule bounds the replicas of a partition per zone from
//! above and below. Within these bounds the shares follow the weights as closely as possible: all nodes share one water
//! level, except that a zone at one of its bounds gets a level of its own. The level is found by bisection, which needs
//! no special cases.

use crate::ring::plan::data_centre::DataCentre;

/// The target of a data centre's placement. Its vectors are indexed by node or by zone.
#[derive(Debug)]
pub(super) struct PlacementGoal {
    /// The number of replicas per partition.
    pub(super) per_partition: usize,
    /// The minimum number of replicas of a partition in each zone.
    pub(super) zone_min: Vec<usize>,
    /// The maximum number of replicas of a partition in each zone.
    pub(super) zone_max: Vec<usize>,
    /// Each node's attainable share: the fraction of all partitions that it stores, from 0 to 1.
    pub(super) shares: Vec<f64>,
}

/// The positions of one list that are still open, and the zones that may fill them.
pub(super) struct ZonePositions {
    open: usize,
    /// The open positions that must go to zones below their minimum.
    reserved: usize,
    /// For each zone, the least and the most positions that it has yet to fill.
    bounds: Vec<(usize, usize)>,
}

impl ZonePositions {
    pub(super) fn new(open: usize, bounds: Vec<(usize, usize)>) -> ZonePositions {
        ZonePositions { open, reserved: bounds.iter().map(|(least, _)| least).sum(), bounds }
    }

    /// The positions of an empty list.
    pub(super) fn of(goal: &PlacementGoal) -> ZonePositions {
        let bounds = goal.zone_min.iter().copied().zip(goal.zone_max.iter().copied());
        ZonePositions::new(goal.per_partition, bounds.collect())
    }

    pub(super) fn is_full(&self) -> bool {
        self.open == 0
    }

    pub(super) fn admits(&self, zone: usize) -> bool {
        let (least, most) = self.bounds[zone];
        self.open > 0 && most > 0 && (least > 0 || self.reserved < self.open)
    }

    /// Fills a position with a node of `zone`. Returns false if there is none for it.
    pub(super) fn take(&mut self, zone: usize) -> bool {
        let is_admitted = self.admits(zone);
        if is_admitted {
            let (least, most) = self.bounds[zone];
            self.open -= 1;
            self.reserved -= usize::from(least > 0);
            self.bounds[zone] = (least.saturating_sub(1), most - 1);
        }
        is_admitted
    }
}

/// Computes the goal for `replicas` per partition, or one per node if there are fewer nodes.
pub(super) fn goal(dc: &DataCentre, replicas: usize) -> PlacementGoal {
    let per_partition = replicas.min(dc.len());
    let sizes = dc.zone_sizes();
    let room = |height: usize| sizes.iter().map(|&size| size.min(height)).sum::<usize>();
    let height = (1..=per_partition).find(|&height| room(height) >= per_partition).unwrap_or(per_partition);
    let zone_min: Vec<usize> = sizes.iter().map(|&size| size.min(height.saturating_sub(1))).collect();
    let zone_max: Vec<usize> = sizes.iter().map(|&size| size.min(height)).collect();
    let in_zone = |zone: usize, level: f64| dc.nodes_in(zone).map(|node| share_at_level(dc, node, level)).sum::<f64>();
    let of_zone = |zone: usize, level: f64| in_zone(zone, level).clamp(zone_min[zone] as f64, zone_max[zone] as f64);
    let level = solve_level(per_partition as f64, |level| (0..sizes.len()).map(|zone| of_zone(zone, level)).sum());
    let mut shares = vec![0.0; dc.len()];
    for zone in 0..sizes.len() {
        let own = solve_level(of_zone(zone, level), |level| in_zone(zone, level));
        dc.nodes_in(zone).for_each(|node| shares[node] = share_at_level(dc, node, own));
    }
    PlacementGoal { per_partition, zone_min, zone_max, shares }
}

/// The share of `node` at a water level: proportional to its weight, capped at one replica of every partition.
fn share_at_level(dc: &DataCentre, node: usize, level: f64) -> f64 {
    (level * f64::from(dc.weights[node])).min(1.0)
}

/// Finds by bisection the level between 0 and 1 at which the non-decreasing function `sum` reaches `wanted`.
fn solve_level(wanted: f64, sum: impl Fn(f64) -> f64) -> f64 {
    let (mut low, mut high) = (0.0, 1.0);
    for _ in 0..80 {
        let middle = f64::midpoint(low, high);
        if sum(middle) < wanted { low = middle } else { high = middle }
    }
    high
}

/// Returns each node's quota out of `partitions` partitions, given that it has `current` now. Shares are rounded so that the
/// total is exact, and nodes that already have more are rounded up first.
pub(super) fn quotas(dc: &DataCentre, goal: &PlacementGoal, current: &[usize], partitions: usize) -> Vec<usize> {
    let wanted: Vec<f64> = goal.shares.iter().map(|share| share * partitions as f64).collect();
    let (mut quotas, order) = round_down(&wanted, current);
    let mut in_zone: Vec<usize> = (0..dc.zone_count).map(|z| dc.nodes_in(z).map(|node| quotas[node]).sum()).collect();
    let mut missing = (goal.per_partition * partitions).saturating_sub(quotas.iter().sum());
    // Satisfy the zone minimums first, then fill up to the maximums.
    for limits in [&goal.zone_min, &goal.zone_max] {
        for &node in &order {
            let zone = dc.zones[node];
            let is_down = quotas[node] as f64 <= wanted[node];
            if missing > 0 && is_down && in_zone[zone] < limits[zone] * partitions {
                (quotas[node], in_zone[zone], missing) = (quotas[node] + 1, in_zone[zone] + 1, missing - 1);
            }
        }
    }
    quotas
}

/// Returns the number of partitions that each node should be primary of, given that it is primary of `current` now and
/// stores `quotas`. The result is proportional to the weights, capped at the partitions that the node stores.
pub(super) fn primary_quotas(dc: &DataCentre, quotas: &[usize], current: &[usize]) -> Vec<usize> {
    let partitions: usize = current.iter().sum();
    let filled =
        |node: usize, level: f64| (level * f64::from(dc.weights[node]) * partitions as f64).min(quotas[node] as f64);
    let level = solve_level(partitions as f64, |level| (0..dc.len()).map(|node| filled(node, level)).sum());
    let wanted: Vec<f64> = (0..dc.len()).map(|node| filled(node, level)).collect();
    round(&wanted, current, partitions)
}

/// Rounds `wanted` to integers that sum to `total`. Rounds up first where more is already `current`, then by largest
/// remainder.
fn round(wanted: &[f64], current: &[usize], total: usize) -> Vec<usize> {
    let (mut rounded, order) = round_down(wanted, current);
    let missing = total.saturating_sub(rounded.iter().sum());
    order.iter().take(missing).for_each(|&index| rounded[index] += 1);
    rounded
}

/// Rounds `wanted` down. Also returns the indices that had a remainder, in the order in which they should be rounded
/// up.
fn round_down(wanted: &[f64], current: &[usize]) -> (Vec<usize>, Vec<usize>) {
    /// Tolerance, far larger than the error of the bisection.
    const EPSILON: f64 = 1e-6;
    let rounded: Vec<usize> = wanted.iter().map(|&value| (value + EPSILON) as usize).collect();
    let fraction = |index: usize| (wanted[index] - rounded[index] as f64).max(0.0);
    let has_more = |index: usize| current[index] > rounded[index];
    let mut order: Vec<usize> = (0..wanted.len()).filter(|&index| fraction(index) > EPSILON).collect();
    order.sort_by(|&a, &b| has_more(b).cmp(&has_more(a)).then(fraction(b).total_cmp(&fraction(a))).then(a.cmp(&b)));
    (rounded, order)
}
