//! Tests of topology queries, changes and encoding. Placement planning is tested in `plan/tests.rs`.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use annulus_base::types::{ClusterId, Database, Epoch, NodeId, NodeNumber, PartitionId, PartitionLayout, Slot};
use proptest::collection::vec;
use proptest::prelude::{prop_assert_eq, proptest};

use crate::ring::fixtures::{apply_and_place, finish_moves};
use crate::ring::{
    Candidate, ChangeError, MAX_MEMBERS, MAX_TOPOLOGY_BYTES, MetadataEdit, MoveId, PartitionPlacement, RebalanceStep,
    ReplicaEntry, Topology, TopologyChange, TopologyDecodeError, validate,
};

const GOLDEN: &str = include_str!("../../../tests/data/topology-1.txt");
const GOLDEN_2: &str = include_str!("../../../tests/data/topology-2.txt");
const GOLDEN_3: &str = include_str!("../../../tests/data/topology-3.txt");
const GOLDEN_4: &str = include_str!("../../../tests/data/topology-4.txt");

/// The id of the node with this index.
pub(super) fn node_id(index: usize) -> NodeId {
    let mut id = [7; 20];
    id[..8].copy_from_slice(&(index as u64).to_be_bytes());
    NodeId(id)
}

/// A node of weight 100.
pub(super) fn candidate(index: usize, dc: usize, zone: usize) -> Candidate {
    let address = |port: u16| ([10, 0, (index / 250) as u8, (index % 250) as u8], port).into();
    Candidate {
        id: node_id(index),
        name: format!("node-{index}"),
        dc: format!("dc{dc}"),
        zone: format!("zone-{zone}"),
        weight: 100,
        peer: address(16379),
        clients: address(6379),
        http: Some(address(8379)),
    }
}

/// A cluster of these nodes with 1,024 partitions.
pub(super) fn bootstrapped(candidates: Vec<Candidate>, replicas: u8) -> Topology {
    Topology::bootstrap(ClusterId([9; 20]), PartitionLayout::default(), replicas, candidates).expect("a good cluster")
}

#[cfg(feature = "slow-tests")]
#[test]
fn more_than_64_replicas_are_rejected() {
    let nodes = |dcs: usize| (0..dcs * 15).map(|index| candidate(index, index / 15, index)).collect::<Vec<_>>();
    let layout = PartitionLayout::default();
    let refused = Topology::bootstrap(ClusterId([9; 20]), layout, 15, nodes(5)).expect_err("75 replicas of each key");
    assert!(refused.to_string().starts_with("a key would have more than 64 replicas"), "{refused}");
    let mut full = bootstrapped(nodes(5), 12);
    full.replicas.default = 15;
    assert!(matches!(full.apply(&TopologyChange::Placed), Err(ChangeError::Invalid(_))), "as many by way of a move");
    full.partitions[0].replicas =
        (1..=75).map(|node| ReplicaEntry { node: NodeNumber(node), since: Epoch(1) }).collect();
    assert_eq!(
        Topology::decode(&full.encode()),
        Err(TopologyDecodeError::Invalid("a partition has more than 64 replicas"))
    );
}

fn three_nodes() -> Topology {
    bootstrapped((0..3).map(|index| candidate(index, 0, index)).collect(), 3)
}

fn six_nodes() -> Topology {
    bootstrapped((0..6).map(|index| candidate(index, index % 2, index / 2)).collect(), 2)
}

fn applied(topology: &Topology, change: TopologyChange) -> Topology {
    topology.apply(&change).expect("the change is allowed")
}

/// A topology that uses every feature: two data centres, a leaving node, a removed node, moves and flushes.
fn full_featured() -> Topology {
    let gone = finish_moves(&apply_and_place(&six_nodes(), &TopologyChange::Absent(node_id(1))));
    let flushed =
        applied(&applied(&gone, TopologyChange::Flush(Database(0), 77)), TopologyChange::Flush(Database(15), 1 << 40));
    let joining = apply_and_place(&flushed, &TopologyChange::Present(Candidate { http: None, ..candidate(300, 1, 0) }));
    apply_and_place(&joining, &TopologyChange::Absent(node_id(0)))
}

#[test]
fn bootstrap_ignores_candidate_order() {
    let topology = three_nodes();
    let mut candidates: Vec<Candidate> = (0..3).map(|index| candidate(index, 0, index)).collect();
    candidates.rotate_left(1);
    assert_eq!(topology, bootstrapped(candidates, 3));
    assert_eq!((topology.epoch(), topology.voters().len(), topology.is_moving()), (Epoch(1), 3, false));
    assert!((0..1024).all(|partition| topology.preference_list(PartitionId(partition)).len() == 3));
    assert!(
        topology.partitions().iter().flat_map(|partition| &partition.replicas).all(|replica| replica.since == Epoch(1))
    );
    assert_eq!(topology.members()[0].number, NodeNumber(1));
}

#[test]
fn invalid_bootstrap_is_rejected() {
    let found = |replicas, candidates| {
        Topology::bootstrap(ClusterId([9; 20]), PartitionLayout::default(), replicas, candidates)
    };
    let one = candidate(1, 0, 0);
    assert_eq!(found(3, vec![]), Err(ChangeError::LastDataNode));
    assert_eq!(found(3, vec![Candidate { weight: 0, ..one.clone() }]), Err(ChangeError::LastDataNode));
    assert_eq!(found(3, vec![one.clone(), one.clone()]), Err(ChangeError::DuplicateId(one.id)));
    assert!(matches!(found(0, vec![one.clone()]), Err(ChangeError::Invalid(_))));
    for bad in [Candidate { zone: String::new(), ..one.clone() }, Candidate { weight: 10_001, ..one.clone() }] {
        assert!(matches!(found(3, vec![bad]), Err(ChangeError::InvalidNode { .. })));
    }
    let many = (0..=MAX_MEMBERS).map(|index| candidate(index, 0, 0)).collect();
    assert!(matches!(found(3, many), Err(ChangeError::Full(_))));
}

#[test]
fn changes_are_idempotent() {
    let all = applied(&three_nodes(), TopologyChange::FlushAll(16, 400));
    assert_eq!((all.flushed_to(Database(0)), all.flushed_to(Database(15)), all.flushes().len()), (400, 400, 16));
    let topology = applied(&three_nodes(), TopologyChange::Flush(Database(3), 500));
    let no_ops = [
        TopologyChange::Present(candidate(1, 0, 1)),
        TopologyChange::Absent(node_id(50)),
        TopologyChange::Weight(NodeNumber(2), 100),
        TopologyChange::Flush(Database(3), 499),
        TopologyChange::Voters(topology.voters().to_vec()),
        TopologyChange::Placed,
        TopologyChange::Moved(vec![MoveId { partition: PartitionId(4), started: Epoch(1) }]),
        TopologyChange::Cancelled(vec![MoveId { partition: PartitionId(60_000), started: Epoch(1) }]),
        TopologyChange::Ordered,
    ];
    for change in no_ops {
        assert_eq!(topology.apply(&change), Ok(topology.clone()), "{change:?}");
    }
    for change in [
        TopologyChange::Present(candidate(9, 0, 0)),
        TopologyChange::Absent(node_id(0)),
        TopologyChange::Flush(Database(3), 501),
    ] {
        let next = applied(&topology, change.clone());
        assert_eq!(next.epoch(), Epoch(topology.epoch().0 + 1), "{change:?}");
        assert_eq!(next.apply(&change), Ok(next.clone()), "{change:?}");
    }
}

#[test]
fn member_can_be_updated_but_not_change_data_centre() {
    let renamed = Candidate { name: "other".to_owned(), http: None, weight: 5, ..candidate(1, 0, 1) };
    let next = applied(&three_nodes(), TopologyChange::Present(renamed.clone()));
    let member = next.member_by_id(renamed.id).expect("still a member");
    assert_eq!((member.name.as_str(), member.http, member.weight), ("other", None, 100));
    assert!(!next.is_moving());
    let other_dc = TopologyChange::Present(candidate(1, 1, 1));
    assert!(matches!(three_nodes().apply(&other_dc), Err(ChangeError::InvalidNode { .. })));
    let duplicate = Candidate { name: "node-2".to_owned(), ..candidate(1, 0, 1) };
    let refused = Err(ChangeError::DuplicateName("node-2".into()));
    assert_eq!(three_nodes().apply(&TopologyChange::Present(duplicate.clone())), refused);
    assert_eq!(three_nodes().apply(&TopologyChange::Present(Candidate { id: node_id(9), ..duplicate })), refused);
}

#[test]
fn zone_change_moves_nothing_until_placement() {
    let five = bootstrapped((0..5).map(|index| candidate(index, 0, 0)).collect(), 3);
    let next = applied(&five, TopologyChange::Present(candidate(4, 0, 1)));
    assert_eq!(next.member_by_id(node_id(4)).map(|member| member.zone.as_str()), Some("zone-1"));
    assert_eq!((next.partitions() == five.partitions(), next.is_placed()), (true, false));
    assert!(applied(&next, TopologyChange::Placed).is_moving());
}

#[test]
fn removed_node_cannot_rejoin_and_numbers_are_not_reused() {
    let topology = apply_and_place(&three_nodes(), &TopologyChange::Present(candidate(3, 0, 0)));
    let leaving = apply_and_place(&finish_moves(&topology), &TopologyChange::Absent(node_id(3)));
    assert!(
        leaving.apply(&TopologyChange::Gone(node_id(3))).is_err()
            && leaving.apply(&TopologyChange::Gone(node_id(0))).is_err()
    );
    assert!(leaving.is_member(node_id(3)) && leaving.is_moving(), "it holds its arcs until they have moved");
    let gone = finish_moves(&leaving);
    assert!(!gone.is_member(node_id(3)) && gone.was_removed(node_id(3)));
    assert_eq!(gone.apply(&TopologyChange::Present(candidate(3, 0, 0))), Err(ChangeError::Removed(node_id(3))));
    let again = applied(&gone, TopologyChange::Present(candidate(4, 0, 0)));
    assert_eq!(again.member_by_id(node_id(4)).map(|member| member.number), Some(NodeNumber(5)));
    let single = bootstrapped(vec![candidate(0, 0, 0)], 3);
    assert_eq!(single.apply(&TopologyChange::Absent(node_id(0))), Err(ChangeError::LastDataNode));
    assert_eq!(single.apply(&TopologyChange::Weight(NodeNumber(1), 0)), Err(ChangeError::LastDataNode));
}

#[test]
fn move_records_incoming_and_outgoing_replicas() {
    let old = three_nodes();
    let member = applied(&old, TopologyChange::Present(candidate(3, 0, 0)));
    assert!(!member.is_moving(), "it is a member, no more");
    let moving = applied(&member, TopologyChange::Placed);
    let fresh = NodeNumber(4);
    let (partition, placement) =
        moving.placements().find(|(_, placement)| placement.is_moving()).expect("it gets arcs");
    assert_eq!(placement.replicas.len(), 3);
    assert_eq!((placement.since(fresh), placement.changed), (Some(Epoch(3)), Epoch(3)));
    let leaver = placement.nodes().find(|&node| placement.is_leaving(node)).expect("one goes");
    assert!(placement.is_pending(fresh) && !placement.is_pending(leaver) && placement.nodes().count() == 4);
    let wrong = TopologyChange::Moved(vec![MoveId { partition, started: Epoch(2) }]);
    assert_eq!(moving.apply(&wrong), Ok(moving.clone()), "that was another move");
    let ended = applied(&moving, TopologyChange::Moved(vec![MoveId { partition, started: Epoch(3) }]));
    assert_eq!(ended.partition(partition).since(fresh), Some(Epoch(3)));
    assert!(!ended.partition(partition).includes(leaver) && ended.partition(partition).changed == Epoch(4));
    let cancelled = applied(&moving, TopologyChange::Cancelled(vec![MoveId { partition, started: Epoch(3) }]));
    assert_eq!(cancelled.partition(partition).replicas, placement.replicas);
    assert!(!cancelled.is_placed());
    assert_eq!(
        applied(&cancelled, TopologyChange::Placed).partition(partition).since(fresh),
        Some(Epoch(5)),
        "it starts anew"
    );
}

#[test]
fn leaving_node_does_not_cancel_other_pending_replicas() {
    let founded = bootstrapped((0..2).map(|index| candidate(index, 0, index)).collect(), 3);
    let three = applied(&founded, TopologyChange::Present(candidate(2, 0, 2)));
    let joining = apply_and_place(&three, &TopologyChange::Present(candidate(3, 0, 3)));
    let (stays, leaver) = (NodeNumber(3), NodeNumber(4));
    let has_both = |partition: &&PartitionPlacement| partition.is_pending(stays) && partition.is_pending(leaver);
    let both: Vec<usize> =
        (0..joining.partitions.len()).filter(|index| has_both(&&joining.partitions[*index])).collect();
    assert!(both.len() > 100);
    let next = applied(&joining, TopologyChange::Absent(node_id(3)));
    for index in both {
        let (before, after) = (&joining.partitions[index], &next.partitions[index]);
        assert!(!after.includes(leaver) && after.is_moving() && after.target().len() == 3);
        assert_eq!(after.since(stays), before.since(stays), "it keeps what it has");
    }
    assert!(next.partitions().iter().all(|partition| !partition.includes(leaver)));
    let gone = applied(&next, TopologyChange::Gone(node_id(3)));
    assert!(gone.was_removed(node_id(3)) && gone.apply(&TopologyChange::Gone(node_id(3))) == Ok(gone.clone()));
    let four = finish_moves(&apply_and_place(&founded, &TopologyChange::Present(candidate(2, 0, 2))));
    let leaving = apply_and_place(&four, &TopologyChange::Absent(node_id(0)));
    assert!(
        leaving
            .partitions()
            .iter()
            .all(|partition| !partition.target().iter().any(|replica| replica.node == NodeNumber(1)))
    );
}

#[test]
fn step_respects_move_limit_and_down_nodes() {
    let five = bootstrapped((0..5).map(|index| candidate(index, 0, index)).collect(), 3);
    let joined = applied(&five, TopologyChange::Present(candidate(5, 0, 5)));
    let step = |most, down: &[u16], full: &[u16]| {
        let of = |nodes: &[u16]| nodes.iter().map(|node| NodeNumber(*node)).collect();
        TopologyChange::Step(RebalanceStep {
            done: Vec::new(),
            max_moves_per_node: most,
            down: of(down),
            full: of(full),
        })
    };
    let first = applied(&joined, step(64, &[], &[]));
    let moving = |topology: &Topology, node: u16| {
        topology
            .partitions
            .iter()
            .filter(|partition| partition.is_moving() && partition.includes(NodeNumber(node)))
            .count()
    };
    assert!((1..=6).all(|node| moving(&first, node) <= 64) && moving(&first, 6) > 32, "{}", moving(&first, 6));
    assert_eq!(first.apply(&step(64, &[], &[])), Ok(first.clone()), "asking twice is asking once");
    assert_eq!(joined.apply(&step(64, &[], &[6])), Ok(joined.clone()), "it has no room");
    assert_eq!(joined.apply(&step(64, &[6], &[])), Ok(joined.clone()), "it is down");
    let without = applied(&joined, step(u32::MAX, &[2], &[]));
    assert!(without.is_moving());
    for partition in without.partitions.iter().filter(|partition| partition.is_moving()) {
        assert!(
            !partition.target().iter().any(|replica| replica.node == NodeNumber(2)),
            "it would wait for one that is down"
        );
    }
    // Rebalancing in steps takes no more moves than rebalancing at once.
    let (mut topology, mut moves) = (first, 0);
    while topology.is_moving() {
        moves += topology.partitions.iter().filter(|partition| partition.is_moving()).count();
        let ended = topology.placements().filter(|(_, partition)| partition.is_moving());
        let done = ended.map(|(partition, placement)| MoveId { partition, started: placement.changed }).collect();
        topology = applied(
            &topology,
            TopologyChange::Step(RebalanceStep { done, max_moves_per_node: 64, ..RebalanceStep::default() }),
        );
    }
    assert!(topology.is_placed());
    assert!(
        moves
            <= applied(&joined, TopologyChange::Placed)
                .partitions
                .iter()
                .filter(|partition| partition.is_moving())
                .count()
    );
}

#[test]
fn replacement_takes_over_every_list_of_lost_node() {
    let four = bootstrapped((0..4).map(|index| candidate(index, 0, index)).collect(), 3);
    let by = Candidate { name: "whatever".into(), weight: 7, ..candidate(9, 0, 7) };
    let replaced = TopologyChange::Replaced { lost: node_id(1), by: by.clone() };
    let next = applied(&four, replaced.clone());
    let (old, new) = (NodeNumber(2), NodeNumber(5));
    let member = next.member_by_id(by.id).expect("a member");
    assert_eq!((member.name.as_str(), member.zone.as_str(), member.weight), ("node-1", "zone-1", 100));
    assert_eq!(
        next.member_by_id(node_id(1)).map(|lost| (lost.name.as_str(), lost.is_leaving)),
        Some(("node-1-lost-2", true))
    );
    for (before, after) in four.partitions.iter().zip(&next.partitions) {
        assert_eq!(before.includes(old), after.is_pending(new));
        assert_eq!(before.includes(old), after.is_leaving(old));
        assert_eq!(after.since(new), before.includes(old).then_some(Epoch(2)));
    }
    assert_eq!(next.apply(&replaced), Ok(next.clone()));
    let done = finish_moves(&next);
    assert!(done.was_removed(node_id(1)) && done.is_placed() && done.apply(&replaced) == Ok(done.clone()));
    let unknown = TopologyChange::Replaced { lost: node_id(77), by: candidate(8, 0, 0) };
    assert!(done.apply(&unknown).is_err());
}

#[cfg(feature = "slow-tests")]
#[test]
fn nodes_without_partitions_do_not_vote() {
    let single = bootstrapped(vec![candidate(0, 0, 0)], 3);
    let two = applied(&single, TopologyChange::Present(candidate(1, 0, 1)));
    let three = applied(&two, TopologyChange::Present(candidate(2, 0, 2)));
    assert_eq!(three.voters(), [NodeNumber(1)], "two that never start must not outvote it");
    let filled = finish_moves(&applied(&three, TopologyChange::Placed));
    let all = filled.members().iter().map(|member| member.number).collect();
    assert_eq!(filled.choose_voters(&all).len(), 3);
    // A node of weight 0 may vote when there are too few others, for example as a witness at a third site.
    let witness = applied(
        &finish_moves(&apply_and_place(&single, &TopologyChange::Present(candidate(1, 0, 1)))),
        TopologyChange::Present(Candidate { weight: 0, ..candidate(2, 0, 2) }),
    );
    assert_eq!(witness.voters().len(), 3);
}

#[test]
fn voters_are_odd_spread_and_alive() {
    for (nodes, expected) in [(1, 1), (2, 1), (3, 3), (4, 3), (5, 5), (19, 5), (20, 7), (100, 7)] {
        let topology = bootstrapped((0..nodes).map(|index| candidate(index, 0, index * 3 / nodes)).collect(), 3);
        assert_eq!(topology.voters().len(), expected, "{nodes} nodes");
        let zone = |voter: &NodeNumber| topology.member(*voter).map(|member| member.zone.clone());
        let zones: BTreeSet<_> = topology.voters().iter().map(zone).collect();
        assert_eq!(zones.len(), expected.min(3), "{nodes} nodes");
        let dead = topology.voters()[0];
        let live: BTreeSet<_> =
            topology.members().iter().map(|member| member.number).filter(|&node| node != dead).collect();
        let next = topology.propose(&TopologyChange::Flush(Database(0), 9), &live).expect("flushing is allowed");
        assert_eq!(next.voters().contains(&dead), nodes == expected, "{nodes} nodes");
        let kept = topology.voters().iter().filter(|voter| next.voters().contains(voter)).count();
        assert!(kept + 1 >= expected, "the living stay");
    }
    let three = three_nodes();
    for bad in [vec![], vec![NodeNumber(1), NodeNumber(2)], vec![NodeNumber(1); 3], vec![NodeNumber(9)]] {
        assert!(three.apply(&TopologyChange::Voters(bad.clone())).is_err(), "{bad:?}");
    }
}

#[test]
fn slots_lists_and_diffs_match_placements() {
    let topology = six_nodes();
    assert_eq!(three_nodes().slots_of(NodeNumber(2)), vec![0..=16_383]);
    for member in topology.members() {
        let slots: usize = topology.slots_of(member.number).iter().map(|range| range.len()).sum();
        assert_eq!(slots, 16 * topology.partitions_of(member.number).count());
    }
    assert!(topology.placement_at(Slot(16)) == topology.partition(PartitionId(1)) && topology.dcs().len() == 2);
    let dcs =
        |dc| topology.preference_list_for_dc(PartitionId(7), dc).map(|member| member.dc.as_str()).collect::<Vec<_>>();
    assert_eq!((dcs("dc0"), dcs("dc1")), (vec!["dc0", "dc0", "dc1", "dc1"], vec!["dc1", "dc1", "dc0", "dc0"]));
    let next = apply_and_place(&topology, &TopologyChange::Present(candidate(6, 0, 0)));
    let flows = topology.flows_to(&next);
    let dc_of = |node: Option<NodeNumber>| node.and_then(|node| next.member(node)).map(|member| member.dc.as_str());
    assert!(flows.keys().all(|&(from, to)| to == Some(NodeNumber(7)) && dc_of(from) == Some("dc0")), "{flows:?}");
    let given: u32 = flows.values().sum();
    assert_eq!(given, next.shares()[6].partitions);
    assert_eq!(given as usize, topology.moves_to(&next).len());
}

#[cfg(feature = "slow-tests")]
#[test]
fn encoding_round_trips() {
    for topology in [three_nodes(), six_nodes(), full_featured()] {
        assert_eq!(Topology::decode(&topology.encode()), Ok(topology));
    }
    let size = |nodes: usize, partitions: u16| {
        let layout = PartitionLayout::new(partitions).expect("a power of two");
        let candidates = (0..nodes).map(|index| candidate(index, 0, index % 3)).collect();
        Topology::bootstrap(ClusterId([9; 20]), layout, 3, candidates).expect("a good cluster").encode().len()
    };
    for (nodes, partitions, limit) in [(3, 1024, 10_000), (100, 1024, 17_000), (100, 16_384, 160_000)] {
        println!("{nodes} nodes, {partitions} arcs: {} bytes", size(nodes, partitions));
        assert!(size(nodes, partitions) < limit);
    }
}

#[test]
fn released_format_stays_readable() {
    let bytes: Vec<u8> = GOLDEN.trim().as_bytes().chunks(2).map(parse_hex_byte).collect();
    let released = Topology::decode(&bytes).expect("a topology of the first release");
    assert_eq!((released.layout().partitions(), released.replicas(), released.members().len()), (256, 2, 3));
    assert_eq!((released.flushed_to(Database(2)), released.was_removed(node_id(1))), (1 << 50, true));
    assert!(
        released.is_moving() && released.member_by_id(node_id(3)).is_some_and(|member| member.number == NodeNumber(4))
    );
    assert_eq!(released.encode(), bytes, "a change of the format needs a new version and a golden file of its own");
}

#[test]
fn second_format_is_written_only_if_needed() {
    let [first, second] = [GOLDEN, GOLDEN_2].map(|hex| hex.trim().as_bytes().chunks(2).map(parse_hex_byte));
    let (first, second): (Vec<u8>, Vec<u8>) = (first.collect(), second.collect());
    let mut topology = Topology::decode(&second).expect("a topology of format 2");
    assert_eq!(topology.encode(), second, "a change of the format needs a new version and a golden file of its own");
    assert_eq!(topology.metadata()[&b"setting/timeout"[..]], b"300");
    assert_eq!(topology.metadata()[&b"user/app"[..]], [0, 255]);
    assert_eq!((topology.replicas(), topology.replicas_in("west")), (2, 5));
    topology.set_replicas(None, 2).expect("a valid factor");
    topology.edit_metadata(&MetadataEdit::between(topology.metadata(), &[].into())).expect("no conflict");
    assert_eq!(topology.encode(), first);
}

#[test]
fn third_format_adds_the_global_log() {
    let [second, third]: [Vec<u8>; 2] =
        [GOLDEN_2, GOLDEN_3].map(|hex| hex.trim().as_bytes().chunks(2).map(parse_hex_byte).collect());
    let topology = Topology::decode(&second).expect("a topology of format 2").with_global_log();
    assert_eq!(topology.encode(), third, "a change of the format needs a new version and a golden file of its own");
    assert_eq!(Topology::decode(&third), Ok(topology));
}

#[test]
fn fourth_format_adds_the_groups() {
    let [third, fourth]: [Vec<u8>; 2] =
        [GOLDEN_3, GOLDEN_4].map(|hex| hex.trim().as_bytes().chunks(2).map(parse_hex_byte).collect());
    let groups = Some(vec![vec![NodeNumber(1), NodeNumber(3)], vec![NodeNumber(4)]]);
    let topology = Topology { groups, ..Topology::decode(&third).expect("a topology of format 3") };
    assert_eq!(topology.encode(), fourth, "a change of the format needs a new version and a golden file of its own");
    assert_eq!(Topology::decode(&fourth), Ok(topology));
}

fn parse_hex_byte(digits: &[u8]) -> u8 {
    let digits = std::str::from_utf8(digits).expect("digits");
    u8::from_str_radix(digits, 16).expect("two hexadecimal digits")
}

#[test]
fn newer_version_is_distinguished_from_corruption() {
    let mut bytes = three_nodes().encode();
    bytes[0] = 5;
    assert_eq!(Topology::decode(&bytes), Err(TopologyDecodeError::NewerVersion { version: 5 }));
    assert!(Topology::decode(&bytes).expect_err("later").to_string().contains("upgrade this node"));
    assert!(matches!(Topology::decode(&[]), Err(TopologyDecodeError::Malformed(_))));
    let mut long = three_nodes().encode();
    long.push(0);
    assert!(matches!(Topology::decode(&long), Err(TopologyDecodeError::Malformed(_))));
    assert!(matches!(Topology::decode(&vec![1; MAX_TOPOLOGY_BYTES + 1]), Err(TopologyDecodeError::Malformed(_))));
}

type Corruption = fn(&mut Topology);

#[test]
fn invalid_topologies_fail_to_decode() {
    let replica = |node, since| ReplicaEntry { node: NodeNumber(node), since: Epoch(since) };
    let cases: [(&str, Corruption); 13] = [
        ("members are not in order", |t| t.members.swap(0, 1)),
        ("two members have the same id", |t| t.members[0].id = t.members[1].id),
        ("a member's number was never assigned", |t| t.next_number = 3),
        ("a member was removed", |t| t.removed = [node_id(1)].into()),
        ("the weight is above 10000", |t| t.members[2].weight = 10_001),
        ("the number of voters must be 1, 3, 5 or 7", |t| t.voters.truncate(2)),
        ("a voter is not a member", |t| t.voters = vec![NodeNumber(9)]),
        ("there is no such database", |t| t.flushes = [(Database(32), 1)].into()),
        ("partitions are missing", |t| t.partitions.truncate(9)),
        ("a partition has no replica", |t| t.partitions[3].replicas.clear()),
        ("a list has a node twice", |t| t.partitions[3].replicas[0] = t.partitions[3].replicas[1]),
        ("a replica was added in an unknown epoch", |t| t.partitions[3].replicas[0].since = Epoch(2)),
        ("the epoch is 0", |t| t.epoch = Epoch(0)),
    ];
    for (error, corrupt) in cases {
        let mut topology = three_nodes();
        corrupt(&mut topology);
        assert_eq!(Topology::decode(&topology.encode()), Err(TopologyDecodeError::Invalid(error)));
    }
    let lists = [
        ("a replica is not a member", vec![replica(9, 1)]),
        ("its version does not match its contents", vec![replica(1, 1), replica(3, 1), replica(5, 1)]),
    ];
    for (error, list) in lists {
        let mut topology = six_nodes();
        topology.partitions[8].next = Some(list.into());
        // The first format has no extension, and allows no list that is longer than the replication factor.
        let mut bytes = topology.encode();
        if std::mem::replace(&mut bytes[0], 1) == 2 {
            bytes.truncate(bytes.len() - 2);
        }
        assert_eq!(Topology::decode(&bytes), Err(TopologyDecodeError::Invalid(error)));
    }
}

proptest! {
    #[test]
    fn damaged_bytes_never_panic(cuts in vec((0..20_000_usize, 0..=255_u8), 1..4), end in 0..20_000_usize) {
        static BYTES: LazyLock<Vec<u8>> = LazyLock::new(|| full_featured().encode());
        let mut bytes = BYTES.clone();
        bytes.truncate(end.max(1));
        for (place, byte) in cuts {
            let place = place % bytes.len();
            bytes[place] = byte;
        }
        if let Ok(topology) = Topology::decode(&bytes) {
            prop_assert_eq!(validate::topology_error(&topology), None);
        }
    }
}
