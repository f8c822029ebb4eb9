//! Tests plans against the planner's three goals. To print the figures, run
//! `cargo test --profile full --all-features -p annulus-model ring::plan -- --nocapture`.

use std::collections::{BTreeMap, BTreeSet};

use annulus_base::types::{ClusterId, NodeNumber, PartitionId, PartitionLayout};
use proptest::collection::vec;
use proptest::prelude::{Strategy, prop_assert, prop_assert_eq, proptest};

use crate::ring::fixtures::{apply_and_place, finish_moves};
use crate::ring::plan::data_centre::DataCentre;
use crate::ring::plan::share::goal;
use crate::ring::tests::{bootstrapped, candidate, node_id};
use crate::ring::{Candidate, MoveId, PartitionPlacement, RebalanceStep, Topology, TopologyChange};

/// The quality of a topology's placement.
#[derive(Debug, Default)]
pub(super) struct Quality {
    /// Lists that use fewer zones than possible, or have more replicas in one zone than necessary.
    pub(super) zone_violations: usize,
    /// The largest deviation of a node from its attainable share, beyond one partition, as a fraction of that share.
    pub(super) share_error: f64,
    /// The largest such deviation for the share of primaries.
    pub(super) primary_error: f64,
}

pub(super) fn quality(topology: &Topology) -> Quality {
    let (mut figures, partitions) = (Quality::default(), topology.partitions().len() as f64);
    let shares: BTreeMap<_, _> = topology.shares().into_iter().map(|share| (share.node, share)).collect();
    for dc in DataCentre::all(topology.members()) {
        let goal = goal(&dc, usize::from(topology.replicas_in(&dc.name)));
        for partition in topology.partitions() {
            let mut zones = vec![0_usize; dc.zone_count];
            let nodes: Vec<usize> = partition.target().iter().filter_map(|replica| dc.index(replica.node)).collect();
            nodes.iter().for_each(|&node| zones[dc.zones[node]] += 1);
            let is_spread = (0..zones.len()).all(|z| (goal.zone_min[z]..=goal.zone_max[z]).contains(&zones[z]));
            figures.zone_violations += usize::from(!is_spread || nodes.len() != goal.per_partition);
        }
        let firsts = primary_shares(&dc, &goal.shares);
        for node in 0..dc.len() {
            let (share, wanted) = (shares[&dc.numbers[node]], goal.shares[node] * partitions);
            figures.share_error = figures.share_error.max(relative_error(f64::from(share.partitions), wanted));
            figures.primary_error =
                figures.primary_error.max(relative_error(f64::from(share.primaries), firsts[node] * partitions));
        }
    }
    figures
}

fn relative_error(is: f64, wanted: f64) -> f64 {
    ((is - wanted).abs() - 1.0).max(0.0) / wanted.max(1.0)
}

/// Computes the attainable primary shares by raising the water level in small steps.
fn primary_shares(dc: &DataCentre, shares: &[f64]) -> Vec<f64> {
    let at = |level: f64| (0..dc.len()).map(move |node| (level * f64::from(dc.weights[node])).min(shares[node]));
    let mut level = 1e-6;
    while at(level).sum::<f64>() < 1.0 - 1e-9 && level < 1.0 {
        level *= 1.001;
    }
    let total: f64 = at(level).sum();
    at(level).map(|share| share / total).collect()
}

pub(super) fn count_moves(old: &Topology, new: &Topology) -> usize {
    old.moves_to(new).iter().filter(|moved| moved.to.is_some()).count()
}

/// A lower bound on the replicas that must move to get from `old` to the attainable shares of `new`, in whole
/// partitions: the nodes' total deficit or surplus, or the per-partition bound if that is higher.
pub(super) fn fewest_moves(old: &Topology, new: &Topology) -> usize {
    let held: BTreeMap<_, _> = old.shares().into_iter().map(|share| (share.node, share.partitions as usize)).collect();
    let of_dc = |dc: &DataCentre| {
        let (goal, partitions) = (goal(dc, usize::from(new.replicas_in(&dc.name))), new.partitions().len() as f64);
        let held = |node: usize| held.get(&dc.numbers[node]).copied().unwrap_or(0);
        let sum =
            |step: &dyn Fn(usize, f64) -> usize| (0..dc.len()).map(|n| step(n, goal.shares[n] * partitions)).sum();
        let missing: usize = sum(&|node, wanted| ((wanted + 1e-6) as usize).saturating_sub(held(node)));
        let surplus: usize = sum(&|node, wanted| held(node).saturating_sub((wanted - 1e-6).ceil() as usize));
        let kept: usize = (0..dc.len()).map(held).sum();
        missing.max((surplus + goal.per_partition * new.partitions().len()).saturating_sub(kept))
    };
    DataCentre::all(new.members()).iter().map(of_dc).sum::<usize>().max(forced_moves(old, new))
}

/// A lower bound on moves, summed per partition: moves to nodes whose share is every partition, and to zones that have
/// fewer replicas of the partition than the rules or their share require.
fn forced_moves(old: &Topology, new: &Topology) -> usize {
    let mut forced = 0;
    for dc in DataCentre::all(new.members()) {
        let goal = goal(&dc, usize::from(new.replicas_in(&dc.name)));
        let share_of = |zone: usize| dc.nodes_in(zone).map(|node| goal.shares[node]).sum::<f64>();
        let is_full = |zone: usize| share_of(zone) > goal.zone_max[zone] as f64 - 1e-6;
        let least = |zone: usize| if is_full(zone) { goal.zone_max[zone] } else { goal.zone_min[zone] };
        for partition in old.partitions() {
            let nodes: Vec<usize> = partition.target().iter().filter_map(|replica| dc.index(replica.node)).collect();
            let there = |zone: usize| nodes.iter().filter(|&&node| dc.zones[node] == zone).count();
            let must_join = |node: &usize| goal.shares[*node] > 1.0 - 1e-6 && !nodes.contains(node);
            let joining = |zone: usize| dc.nodes_in(zone).filter(must_join).count();
            forced += (0..dc.zone_count)
                .map(|zone| joining(zone).max(least(zone).saturating_sub(there(zone))))
                .sum::<usize>();
        }
    }
    forced
}

/// Moves that the lower bounds miss: where zones leave no choice, a few partitions move via another node.
const SLACK: f64 = 3.0;

/// A cluster's shape: nodes, zones, data centres, and the weight of each node by its index.
struct Shape {
    name: &'static str,
    nodes: usize,
    zones: usize,
    dcs: usize,
    weight: fn(usize) -> u32,
}

const EQUAL: fn(usize) -> u32 = |_| 100;
const MIXED: fn(usize) -> u32 = |index| [100, 200, 50, 400][index % 4];

const fn shape(name: &'static str, nodes: usize, (zones, dcs): (usize, usize), weight: fn(usize) -> u32) -> Shape {
    Shape { name, nodes, zones, dcs, weight }
}

const SHAPES: &[Shape] = &[
    shape("one node", 1, (1, 1), EQUAL),
    shape("two nodes", 2, (2, 1), EQUAL),
    shape("three nodes", 3, (3, 1), EQUAL),
    shape("three nodes, mixed weights", 3, (1, 1), MIXED),
    shape("four nodes, two zones", 4, (2, 1), EQUAL),
    shape("five nodes, no zones", 5, (1, 1), EQUAL),
    shape("six nodes, three zones, mixed", 6, (3, 1), MIXED),
    shape("seven nodes, three zones", 7, (3, 1), EQUAL),
    shape("ten nodes, four zones, mixed", 10, (4, 1), MIXED),
    shape("twelve nodes, two dcs", 12, (3, 2), EQUAL),
    shape("thirty nodes, three dcs, mixed", 30, (3, 3), MIXED),
    shape("fifty nodes, no zones", 50, (1, 1), EQUAL),
    shape("hundred nodes, no zones", 100, (1, 1), EQUAL),
    shape("hundred nodes, three zones", 100, (3, 1), EQUAL),
    shape("hundred nodes, five zones, mixed", 100, (5, 1), MIXED),
];

impl Shape {
    fn node(&self, index: usize) -> Candidate {
        Candidate { weight: (self.weight)(index), ..candidate(index, index % self.dcs, index / self.dcs % self.zones) }
    }

    fn bootstrap(&self) -> Topology {
        bootstrapped((0..self.nodes).map(|index| self.node(index)).collect(), 3)
    }
}

/// Checks the plan that results from `change`, and prints its moves and their lower bound.
fn check_step(name: &str, old: &Topology, change: &TopologyChange) -> Topology {
    let new = apply_and_place(old, change);
    let figures = quality(&new);
    let (moves, bound) = (count_moves(old, &new), fewest_moves(old, &new));
    println!(
        "{name:>40}: {moves:4} moves, at least {bound:4}; shares {:.3} off, firsts {:.3}",
        figures.share_error, figures.primary_error
    );
    assert_eq!(figures.zone_violations, 0, "{name}: zones");
    assert!(figures.share_error <= 0.05 && figures.primary_error <= 0.05, "{name}: {figures:?}");
    assert!(moves as f64 <= bound as f64 * 1.05 + SLACK, "{name}: {moves} moves, {bound} would do");
    finish_moves(&new)
}

#[test]
fn plans_spread_zones_balance_shares_and_minimise_moves() {
    for shape in SHAPES {
        let first = shape.bootstrap();
        let found = quality(&first);
        println!(
            "{:>40}: founded, shares {:.3} off, firsts {:.3} off",
            shape.name, found.share_error, found.primary_error
        );
        assert_eq!(found.zone_violations, 0, "{}: zones", shape.name);
        assert!(found.share_error <= 0.05 && found.primary_error <= 0.05, "{}: {found:?}", shape.name);
        let grown = check_step("one more", &first, &TopologyChange::Present(shape.node(shape.nodes)));
        let heavy =
            check_step("twice the weight", &grown, &TopologyChange::Weight(NodeNumber(1), 2 * (shape.weight)(0)));
        let light = check_step("back to its weight", &heavy, &TopologyChange::Weight(NodeNumber(1), (shape.weight)(0)));
        check_step("one less", &light, &TopologyChange::Absent(node_id(0)));
    }
}

#[test]
fn cluster_grows_to_a_hundred_nodes_and_shrinks_back() {
    let node = |index: usize| candidate(index, 0, index % 3);
    let (mut topology, mut moves, mut bound) = (bootstrapped(vec![node(0)], 3), 0, 0);
    let mut step = |topology: &Topology, change: TopologyChange| {
        let next = apply_and_place(topology, &change);
        (moves, bound) = (moves + count_moves(topology, &next), bound + fewest_moves(topology, &next));
        if next.members().len() < 12 || next.epoch().0.is_multiple_of(16) {
            let figures = quality(&next);
            assert_eq!(figures.zone_violations, 0, "{change:?}");
            assert!(figures.share_error <= 0.05 && figures.primary_error <= 0.05, "{change:?}: {figures:?}");
        }
        finish_moves(&next)
    };
    (1..100).for_each(|index| topology = step(&topology, TopologyChange::Present(node(index))));
    (0..99).for_each(|index| topology = step(&topology, TopologyChange::Absent(node_id(index * 37 % 100))));
    println!("1 to 100 nodes and back to 1: {moves} moves, at least {bound}");
    assert_eq!(topology.members().len(), 1);
    assert!(moves as f64 <= bound as f64 * 1.05, "{moves} moves, {bound} would do");
}

#[test]
fn replicas_of_a_lost_node_are_spread_widely() {
    let topology = bootstrapped((0..100).map(|index| candidate(index, 0, index % 5)).collect(), 3);
    let lost = NodeNumber(7);
    let partners: BTreeSet<_> = topology
        .partitions_of(lost)
        .flat_map(|partition: PartitionId| topology.preference_list(partition).iter().map(|r| r.node))
        .collect();
    println!("the arcs of one node of 100 have {} nodes for their other replicas", partners.len() - 1);
    assert!(partners.len() > 30, "{}", partners.len());
}

/// The number of lists in a client's slot map: one per run of adjacent partitions with the same nodes in the same
/// order.
pub(super) fn count_runs(topology: &Topology) -> usize {
    let nodes =
        |partition: &PartitionPlacement| partition.target().iter().map(|replica| replica.node).collect::<Vec<_>>();
    topology.partitions().chunk_by(|one, next| nodes(one) == nodes(next)).count()
}

#[test]
fn lists_form_long_runs_with_balanced_primaries() {
    for shape in SHAPES {
        let founded = shape.bootstrap();
        let old = founded.with_rotated_lists();
        let ordered = old.apply(&TopologyChange::Ordered).expect("an order is always allowed");
        println!(
            "{:>40}: {} runs, {} taking turns, {} ordered",
            shape.name,
            count_runs(&founded),
            count_runs(&old),
            count_runs(&ordered)
        );
        assert!(count_runs(&founded) <= 2 * shape.nodes * shape.nodes, "{}", shape.name);
        assert!(count_runs(&ordered) <= count_runs(&founded).max(count_runs(&old) / 2), "{}", shape.name);
        assert!(old.moves_to(&ordered).is_empty() && !ordered.is_moving(), "{}: data would move", shape.name);
        let figures = quality(&ordered);
        let is_unchanged = ordered == old;
        assert!(
            is_unchanged || (figures.zone_violations == 0 && figures.primary_error <= 0.05),
            "{}: {figures:?}",
            shape.name
        );
        assert_eq!(ordered.apply(&TopologyChange::Ordered), Ok(ordered.clone()), "{}", shape.name);
        assert!(is_unchanged || ordered.is_placed(), "{}", shape.name);
    }
}

#[test]
fn primaries_of_a_lost_node_pass_to_all_others() {
    for nodes in [3, 4, 5, 12] {
        let topology = bootstrapped((0..nodes).map(|index| candidate(index, 0, index)).collect(), 3);
        let mut successors = BTreeMap::new();
        for partition in topology.partitions().iter().filter(|partition| partition.replicas[0].node == NodeNumber(1)) {
            *successors.entry(partition.replicas[1].node).or_insert(0_usize) += 1;
        }
        println!("{nodes} nodes: {successors:?}");
        assert_eq!(successors.len(), nodes - 1);
        let most = successors.values().max().expect("there are others");
        assert!(most * (nodes - 1) <= 2 * successors.values().sum::<usize>(), "{successors:?}");
    }
}

#[test]
fn replanning_a_placed_topology_changes_nothing() {
    for shape in SHAPES {
        let topology = shape.bootstrap();
        assert_eq!(topology.apply(&TopologyChange::Placed), Ok(topology.clone()), "{}", shape.name);
        let grown = finish_moves(&apply_and_place(&topology, &TopologyChange::Present(shape.node(shape.nodes))));
        assert!(grown.is_placed(), "{}", shape.name);
    }
}

#[test]
fn replanning_leaves_moving_partitions_unchanged() {
    let topology = bootstrapped((0..5).map(|index| candidate(index, 0, 0)).collect(), 3);
    let first = apply_and_place(&topology, &TopologyChange::Present(candidate(5, 0, 0)));
    let second = apply_and_place(&first, &TopologyChange::Present(candidate(6, 0, 0)));
    for (before, after) in first.partitions().iter().zip(second.partitions()).filter(|(before, _)| before.is_moving()) {
        assert_eq!(before, after);
    }
    assert!(second.shares()[6].partitions > 0, "the others move");
}

#[test]
fn replication_factor_changes_with_few_moves() {
    for shape in SHAPES.iter().filter(|shape| shape.nodes <= 30) {
        let mut topology = shape.bootstrap();
        for (dc, replicas) in [(None, 1), (None, 3), (Some("dc0"), 5), (None, 2)] {
            let change = TopologyChange::Replicas { dc: dc.map(str::to_owned), replicas };
            let next = apply_and_place(&topology, &change);
            let (figures, moves, bound) =
                (quality(&next), count_moves(&topology, &next), fewest_moves(&topology, &next));
            let all: usize = next.partitions().iter().map(|partition| partition.target().len()).sum();
            let case = format!("{}, factor {replicas}: {moves} moves of {all}, at least {bound}", shape.name);
            println!("{case}");
            assert_eq!(figures.zone_violations, 0, "{case}");
            assert!(figures.share_error <= 0.05 && figures.primary_error <= 0.05, "{case}: {figures:?}");
            // The bound is 0 when lists shrink, but some of the remaining replicas move to restore the balance.
            assert!(moves <= if bound == 0 { all / 4 } else { bound + bound / 20 }, "{case}");
            topology = finish_moves(&next);
            assert!(topology.is_placed(), "{}", shape.name);
        }
    }
}

/// Completes every other move, and starts as many as the controller would for large nodes.
fn step(topology: &Topology) -> Topology {
    let moving = topology.placements().filter(|(_, placement)| placement.is_moving());
    let done = moving.step_by(2).map(|(partition, placement)| MoveId { partition, started: placement.changed });
    let step = RebalanceStep { done: done.collect(), max_moves_per_node: 64, ..RebalanceStep::default() };
    topology.apply(&TopologyChange::Step(step)).expect("a step is always allowed")
}

/// Generates nodes as (data centre, zone, weight).
pub(super) fn nodes() -> impl Strategy<Value = Vec<(usize, usize, u32)>> {
    vec((0..2_usize, 0..4_usize, proptest::sample::select(vec![1_u32, 10, 50, 100, 150, 1000])), 1..16)
}

proptest! {
    // A fixed seed: closeness to the lower bound is not guaranteed, so the test must not depend on luck.
    #![proptest_config(proptest::prelude::ProptestConfig {
        cases: 48,
        rng_seed: proptest::test_runner::RngSeed::Fixed(11),
        ..proptest::prelude::ProptestConfig::default()
    })]

    #[test]
    fn rebalance_ends_at_the_last_replication_factors(nodes in nodes(), changes in vec((0..3_usize, 1..6_u8), 1..4)) {
        let of = |(index, &(dc, zone, weight)): (usize, &(usize, usize, u32))| Candidate { weight, ..candidate(index, dc, zone) };
        let layout = PartitionLayout::new(256).expect("a power of two");
        let candidates = nodes.iter().enumerate().map(of).collect();
        let mut topology = Topology::bootstrap(ClusterId([9; 20]), layout, 3, candidates).expect("a good cluster");
        // Each change arrives while partitions are still moving because of the previous one.
        for (dc, replicas) in changes {
            let change = TopologyChange::Replicas { dc: (dc < 2).then(|| format!("dc{dc}")), replicas };
            topology = step(&step(&topology.apply(&change).expect("the factor is valid")));
            prop_assert_eq!(&Topology::decode(&topology.encode()).expect("it was encoded"), &topology);
        }
        let last = topology.epoch().0 + 100;
        while topology.is_moving() || !topology.is_placed() {
            topology = step(&topology);
            prop_assert!(topology.epoch().0 < last, "the rebalance does not end");
        }
        let figures = quality(&topology);
        prop_assert_eq!(figures.zone_violations, 0);
        prop_assert!(figures.share_error <= 0.05 && figures.primary_error <= 0.05, "{:?}", figures);
    }

    #[test]
    fn any_cluster_is_planned_well(nodes in nodes(), replicas in 1..6_u8, change in 0..4_usize, weight in 1..500_u32) {
        let of = |(index, &(dc, zone, weight)): (usize, &(usize, usize, u32))| Candidate { weight, ..candidate(index, dc, zone) };
        let candidates: Vec<Candidate> = nodes.iter().enumerate().map(of).collect();
        let topology = bootstrapped(candidates.clone(), replicas);
        let reversed = bootstrapped(candidates.into_iter().rev().collect(), replicas);
        prop_assert_eq!(&topology, &reversed);
        let change = match change {
            0 => TopologyChange::Weight(NodeNumber(1), weight),
            1 if nodes.len() > 1 => TopologyChange::Absent(node_id(nodes.len() / 2)),
            _ => TopologyChange::Present(candidate(nodes.len(), change % 2, change)),
        };
        let next = apply_and_place(&topology, &change);
        for topology in [&topology, &next, &finish_moves(&next)] {
            let figures = quality(topology);
            prop_assert_eq!(figures.zone_violations, 0);
            prop_assert!(figures.share_error <= 0.05 && figures.primary_error <= 0.05, "{:?}", figures);
            let bytes = topology.encode();
            prop_assert_eq!(&Topology::decode(&bytes).expect("it was encoded"), topology);
        }
        prop_assert_eq!(next.apply(&change).expect("it holds"), next.clone());
        let bound = fewest_moves(&topology, &next);
        let moves = count_moves(&topology, &next);
        // The bound ignores zones, so some clusters cannot reach it. The fixed shapes above must be within 5 %.
        prop_assert!(moves as f64 <= bound as f64 * 1.25 + 4.0 * SLACK, "{} moves, {} would do", moves, bound);
    }
}
