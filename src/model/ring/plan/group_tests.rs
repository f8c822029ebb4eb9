//! Tests of placement in groups. To print the figures, run
//! `cargo test --profile full --all-features -p annulus-model group_tests -- --nocapture`.

use std::collections::{BTreeMap, BTreeSet};

use annulus_base::types::{ClusterId, NodeNumber, PartitionLayout};
use proptest::prelude::{ProptestConfig, proptest};

use crate::ring::fixtures::{apply_and_place, finish_moves};
use crate::ring::plan::tests::{count_moves, count_runs, fewest_moves, nodes, quality};
use crate::ring::tests::{bootstrapped, candidate, node_id};
use crate::ring::{Candidate, ForecastChange, MetadataEdit, MoveId, RebalanceStep, Topology, TopologyChange};

fn founded(candidates: Vec<Candidate>, replicas: u8) -> Topology {
    Topology::bootstrap_in_groups(ClusterId([9; 20]), PartitionLayout::default(), replicas, candidates)
        .expect("a good cluster")
}

fn equal_nodes(count: usize, zones: usize) -> Vec<Candidate> {
    (0..count).map(|index| candidate(index, 0, index % zones)).collect()
}

/// Checks the zones, that each share is within one partition, and that the plan is final.
#[track_caller]
fn check_placed(topology: &Topology) {
    let figures = quality(topology);
    assert!(figures.zone_violations == 0 && figures.share_error < 1e-6, "{figures:?}");
    assert!(figures.primary_error <= 0.05, "{figures:?}");
    assert!(topology.is_placed() && !topology.is_moving());
    assert_eq!(Topology::decode(&topology.encode()).as_ref(), Ok(topology));
}

/// Completes every other move and starts others, as the controller would. Returns the replicas that were copied too.
fn step(topology: &Topology) -> (Topology, usize) {
    let done: Vec<_> = topology.partitions().iter().filter(|partition| partition.is_moving()).step_by(2).collect();
    let copied = done.iter().map(|it| it.nodes().filter(|node| it.is_pending(*node)).count()).sum();
    let done = done.iter().map(|partition| MoveId { partition: partition.id, started: partition.changed }).collect();
    let step = RebalanceStep { done, max_moves_per_node: 256, ..RebalanceStep::default() };
    (topology.apply(&TopologyChange::Step(step)).expect("a step is always allowed"), copied)
}

/// Applies `change` and steps through the rebalance. Returns the result, and the replicas that were copied.
fn rebalance(topology: &Topology, change: &TopologyChange) -> (Topology, usize) {
    let (mut topology, mut copied) = (topology.apply(change).expect("the change is allowed"), 0);
    for _ in 0..100 {
        let (next, more) = step(&topology);
        if next == topology {
            let done = finish_moves(&next);
            check_placed(&done);
            return (done, copied);
        }
        (topology, copied) = (next, copied + more);
    }
    panic!("the rebalance after {change:?} does not end");
}

/// The most replica sets of equal nodes: the groups, three slices of each for spares, and a few for the rounding of quotas.
fn max_sets(nodes: usize) -> usize {
    if nodes.is_multiple_of(3) { nodes / 3 } else { nodes / 3 * 4 + 3 }
}

#[test]
fn new_clusters_have_few_sets_and_short_slot_maps() {
    for zones in [1, 3] {
        for nodes in 3..=24 {
            let topology = founded(equal_nodes(nodes, zones), 3);
            let (sets, runs) = (topology.replica_sets(), count_runs(&topology));
            println!("{nodes} nodes in {zones} zones: {sets} sets, {runs} runs");
            check_placed(&topology);
            assert!(sets <= max_sets(nodes) && runs <= 2 * nodes * nodes, "{nodes} nodes: {sets} sets, {runs} runs");
        }
    }
}

#[test]
fn joins_and_removals_keep_few_sets_and_move_little() {
    for zones in [1, 3] {
        let mut topology = founded(equal_nodes(3, zones), 3);
        let joins = equal_nodes(24, zones).into_iter().skip(3).map(|node| (TopologyChange::Present(node), 1.5));
        // Each removal takes the next zone, and breaks another group. Merging two broken groups moves the most.
        let removals = (0..21).map(|index| (TopologyChange::Absent(node_id(index * 7 % 24)), 3.0));
        for (change, limit) in joins.chain(removals) {
            let (next, copied) = rebalance(&topology, &change);
            let (nodes, sets, least) = (next.members().len(), next.replica_sets(), fewest_moves(&topology, &next));
            let ratio = copied as f64 / least as f64;
            println!(
                "{} to {nodes} nodes in {zones} zones: {sets} sets, {ratio:.2} times the least moves",
                topology.members().len()
            );
            assert!(sets <= max_sets(nodes) && ratio <= limit, "{change:?}: {sets} sets, {ratio}");
            topology = next;
        }
    }
}

#[test]
fn regrouping_moves_what_its_forecast_says() {
    for (nodes, zones) in [(3, 1), (4, 1), (5, 1), (6, 1), (9, 1), (9, 3), (10, 1), (11, 3), (24, 1), (24, 3)] {
        let spread = bootstrapped(equal_nodes(nodes, zones), 3);
        assert!(spread.is_placed() && !spread.is_grouped());
        let forecast = count_moves(&spread, &spread.forecast(&[ForecastChange::Regroup]).expect("it is allowed"));
        let (grouped, copied) = rebalance(&spread, &TopologyChange::Grouped);
        let (before, after) = (spread.replica_sets(), grouped.replica_sets());
        println!(
            "{nodes} nodes in {zones} zones: from {before} to {after} sets, {copied} of 3072 moves, {forecast} forecast"
        );
        assert!(after <= max_sets(nodes) && copied.abs_diff(forecast) <= forecast / 20, "{nodes} nodes");
        assert!(copied <= if nodes <= 4 { 0 } else { 3072 * 2 / 3 }, "{nodes} nodes");
        assert_eq!(grouped.apply(&TopologyChange::Grouped), Ok(grouped.clone()));
    }
}

#[test]
fn groups_have_similar_weights_and_stay_in_their_data_centre() {
    let node =
        |index: usize| Candidate { weight: [100, 300, 150][index / 2 % 3], ..candidate(index, index % 2, index / 6) };
    let topology = founded((0..18).map(node).collect(), 3);
    check_placed(&topology);
    let groups = topology.groups.as_ref().expect("it has groups");
    let kind = |number: &NodeNumber| topology.member(*number).map(|member| (&member.dc, member.weight));
    assert!(groups.len() == 6 && groups.iter().all(|group| group.iter().all(|node| kind(node) == kind(&group[0]))));
    let (next, copied) = rebalance(&topology, &TopologyChange::Weight(NodeNumber(1), 200));
    assert!(copied <= 2 * fewest_moves(&topology, &next), "{copied}");
    assert_eq!(next.groups, topology.groups);
    assert!(topology.moves_to(&next).iter().all(|moved| moved.from.is_some_and(|node| node.0 % 2 == 1)), "only in dc0");
}

#[test]
fn replacement_takes_the_place_of_the_lost_node_and_nothing_else_moves() {
    let node = |index: usize| Candidate { weight: 100 + 10 * index as u32, ..candidate(index, 0, index % 4) };
    let topology = founded((0..11).map(node).collect(), 3);
    for lost in [0, 5, 10] {
        let (next, copied) = rebalance(&topology, &TopologyChange::Replaced { lost: node_id(lost), by: node(11) });
        assert_eq!(
            (copied, next.replica_sets()),
            (topology.shares()[lost].partitions as usize, topology.replica_sets())
        );
    }
}

#[test]
fn groups_are_formed_again_after_a_recovery_and_from_nonsense() {
    let topology = founded(equal_nodes(9, 3), 3);
    let recovered = topology.recover_without(&[1, 2, 3].map(NodeNumber).into(), NodeNumber(4)).expect("six are left");
    let nonsense = Some(vec![vec![], [1, 1, 1].map(NodeNumber).to_vec(), [4, 7, 99].map(NodeNumber).to_vec()]);
    for (damaged, sets) in [(recovered, 2), (Topology { groups: nonsense, ..topology }, 3)] {
        let next = finish_moves(&apply_and_place(&damaged, &TopologyChange::Grouped));
        assert_eq!((next.replica_sets(), quality(&next).zone_violations), (sets, 0));
    }
}

#[test]
fn each_replica_set_has_one_preferred_coordinator() {
    assert!(founded(equal_nodes(3, 1), 3).preferred_coordinators().is_empty());
    assert!(bootstrapped(equal_nodes(9, 1), 3).preferred_coordinators().is_empty());
    for (nodes, most) in [(4, 256), (5, 410), (9, 342), (10, 260), (24, 128)] {
        let topology = founded(equal_nodes(nodes, 1), 3);
        let preferred = topology.preferred_coordinators();
        let mut by_set = BTreeMap::new();
        for (partition, node) in topology.partitions().iter().zip(&preferred) {
            assert!(partition.includes(*node));
            assert_eq!(*by_set.entry(BTreeSet::from_iter(partition.nodes())).or_insert(node), node);
        }
        let count = |node: &NodeNumber| preferred.iter().filter(|other| *other == node).count();
        let busiest = by_set.values().map(|node| count(node)).max().expect("there are sets");
        assert!(busiest <= most, "{nodes} nodes: {busiest}");
    }
}

#[test]
fn one_node_leads_a_replica_set_only_without_cluster_clients() {
    let topology = founded(equal_nodes(6, 1), 3);
    let with_mode = |value: &str| {
        let edit = MetadataEdit { key: "setting/cluster-mode".into(), expected: None, value: Some(value.into()) };
        topology.apply(&TopologyChange::Metadata(vec![edit])).expect("it is allowed")
    };
    assert!(topology.preferred_leaders().is_empty() && with_mode("1 sharded").preferred_leaders().is_empty());
    assert_eq!(BTreeSet::from_iter(with_mode("2 no").preferred_leaders()).len(), 2);
}

#[test]
fn one_node_leads_a_cluster_of_three_once_all_members_agree() {
    let leaders = |topology: &Topology| BTreeSet::from_iter(topology.preferred_leaders());
    let three = founded(equal_nodes(3, 1), 3);
    assert!(leaders(&three).is_empty());
    let agreed = three.apply(&three.change_to_one_leader().expect("it is due")).expect("it is allowed");
    assert_eq!(leaders(&agreed), BTreeSet::from([three.partitions()[0].replicas[0].node]));
    assert!(agreed.change_to_one_leader().is_none());
    assert!(leaders(&founded(equal_nodes(4, 1), 3).with_one_leader()).is_empty());
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 24,
        rng_seed: proptest::test_runner::RngSeed::Fixed(11),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn any_cluster_is_grouped_within_the_rules(nodes in nodes(), replicas in 1..6_u8, change in 0..5_usize, weight in 1..500_u32) {
        let of = |(index, &(dc, zone, weight)): (usize, &(usize, usize, u32))| Candidate { weight, ..candidate(index, dc, zone) };
        let candidates: Vec<Candidate> = nodes.iter().enumerate().map(of).collect();
        let topology = founded(candidates.clone(), replicas);
        assert_eq!(topology, founded(candidates.iter().rev().cloned().collect(), replicas));
        let change = match change {
            0 => TopologyChange::Weight(NodeNumber(1), weight),
            1 if nodes.len() > 1 => TopologyChange::Absent(node_id(nodes.len() / 2)),
            2 => TopologyChange::Replicas { dc: None, replicas: replicas % 5 + 1 },
            _ => TopologyChange::Present(candidate(nodes.len(), change % 2, change)),
        };
        // The same change also arrives in the middle of a regrouping.
        let regrouping = bootstrapped(candidates, replicas).apply(&TopologyChange::Grouped).expect("it is allowed");
        assert!(rebalance(&topology, &change).0.replica_sets() <= 4 * nodes.len());
        rebalance(&step(&step(&regrouping).0).0, &change);
    }
}
