//! Unit tests of the membership rules.

use std::time::Duration;

use annulus_base::types::{Incarnation, NodeId};
use proptest::collection::vec;
use proptest::prelude::{ProptestConfig, any, prop_assert, proptest};

use crate::membership::tests::sim::{GossipSim, INTERVAL, JITTERY, id, members, node};
use crate::membership::{
    DigestEntry, FAN_OUT, GossipDelta, GossipDigest, GossipMessage, GossipMessageError, GossipStateFull, GossipTargets,
    Key, Liveness, MAX_KEYS, MAX_MESSAGE_BYTES, MAX_STATE_BYTES, MAX_VALUE_BYTES, Membership, NON_MEMBER_TTL,
    NodeDelta, VersionedValue,
};

const START: Duration = Duration::ZERO;
const MINUTE: Duration = Duration::from_secs(60);

/// Runs a full exchange started by `one`, encoding and decoding each message.
fn exchange(one: &mut Membership, other: &mut Membership, now: Duration) {
    let deliver = |message: GossipMessage| {
        let bytes = message.encode();
        assert!(bytes.len() <= message.bytes() && message.bytes() <= MAX_MESSAGE_BYTES, "{} bytes", bytes.len());
        GossipMessage::decode(&bytes).expect("it was encoded")
    };
    let reply = other.receive(&deliver(one.open(now)), now).reply.expect("an opening has a reply");
    if let Some(close) = one.receive(&deliver(reply), now).reply {
        assert_eq!(other.receive(&deliver(close), now).reply, None);
    }
}

/// Nodes `0..count` that know the member list and have one heartbeat each.
fn member_nodes(count: usize, zones: usize) -> Vec<Membership> {
    let mut nodes: Vec<Membership> = (0..count).map(|number| node(number, 1, START)).collect();
    for node in &mut nodes {
        node.set_members(&members(count, zones), &[], START);
        node.tick(START);
    }
    nodes
}

fn line(number: usize, incarnation: u64, heartbeat: u64) -> DigestEntry {
    DigestEntry { node: id(number), incarnation: Incarnation(incarnation), heartbeat, version: 0 }
}

/// Delivers these heartbeats to `node`, as relayed by some peer.
fn hear(node: &mut Membership, lines: &[DigestEntry], now: Duration) {
    let _ = node.receive(&GossipMessage::Open(GossipDigest { is_complete: false, entries: lines.to_vec() }), now);
}

fn pair(nodes: &mut [Membership], one: usize, other: usize) -> (&mut Membership, &mut Membership) {
    let [one, other] = nodes.get_disjoint_mut([one, other]).expect("two of them");
    (one, other)
}

#[test]
fn exchange_synchronises_both_sides() {
    let mut nodes = member_nodes(3, 1);
    nodes[0].set(Key::LOAD, b"low").unwrap();
    nodes[1].set(Key::LOAD, b"high").unwrap();
    nodes[1].set(Key(999), b"a key of the future").unwrap();
    let (a, b) = pair(&mut nodes, 0, 1);
    exchange(a, b, START);
    assert_eq!((a.value(id(1), Key::LOAD), b.value(id(0), Key::LOAD)), (Some(&b"high"[..]), Some(&b"low"[..])));
    assert_eq!(a.digest(START).entries, b.digest(START).entries);
    let Some(GossipMessage::Reply { delta, wants }) = b.receive(&a.open(START), START).reply else { panic!("a reply") };
    assert!(delta.nodes.is_empty() && wants.entries.is_empty(), "nothing is told twice");
    let (b, c) = pair(&mut nodes, 1, 2);
    exchange(c, b, START);
    assert_eq!(c.value(id(0), Key::LOAD), Some(&b"low"[..]), "what a told b");
    assert_eq!(c.value(id(1), Key(999)), Some(&b"a key of the future"[..]));
}

#[test]
fn changed_value_replaces_the_old_one_and_is_reported() {
    let mut nodes = member_nodes(2, 1);
    let (a, b) = pair(&mut nodes, 0, 1);
    for text in [&b"one"[..], b"two", b""] {
        a.set(Key::HINTS, text).unwrap();
        a.set(Key::HINTS, text).unwrap();
        let Some(reply) = a.receive(&b.open(START), START).reply else { panic!("a reply") };
        let changes = b.receive(&reply, START).changes;
        assert_eq!(changes.iter().map(|change| (change.node, change.key)).collect::<Vec<_>>(), [(id(0), Key::HINTS)]);
        assert_eq!(b.value(id(0), Key::HINTS), Some(text));
    }
}

#[test]
fn delta_with_a_gap_is_ignored() {
    let mut nodes = member_nodes(2, 1);
    let entry = |version| VersionedValue { key: Key::LOAD, version, value: (&b"x"[..]).into() };
    let update = |since, entries| NodeDelta { node: id(1), incarnation: Incarnation(1), heartbeat: 1, since, entries };
    let apply = |node: &mut Membership, update| node.apply(&GossipDelta { nodes: vec![update] }, START).len();
    assert_eq!(apply(&mut nodes[0], update(3, vec![entry(4)])), 0);
    assert_eq!(nodes[0].value(id(1), Key::LOAD), None);
    assert_eq!(apply(&mut nodes[0], update(0, vec![entry(4)])), 1);
    assert_eq!(apply(&mut nodes[0], update(0, vec![entry(4), entry(3)])), 0, "known already");
    assert_eq!(apply(&mut nodes[0], update(4, vec![entry(5)])), 1);
}

#[test]
fn newer_incarnation_replaces_the_older_permanently() {
    let mut nodes = member_nodes(3, 1);
    nodes[1].set(Key::LOAD, b"old").unwrap();
    let (a, b) = pair(&mut nodes, 0, 1);
    exchange(a, b, START);
    let mut again = node(1, 2, START);
    again.set_members(&members(3, 1), &[], START);
    again.set(Key::EPOCH, b"new").unwrap();
    exchange(&mut nodes[0], &mut again, START);
    let (a, b) = pair(&mut nodes, 0, 1);
    for _ in 0..2 {
        assert_eq!((a.value(id(1), Key::LOAD), a.value(id(1), Key::EPOCH)), (None, Some(&b"new"[..])));
        assert_eq!(a.incarnation(id(1)), Some(Incarnation(2)));
        exchange(b, a, START);
    }
    assert_eq!(b.duplicate(), Some(Incarnation(2)), "the old process hears that it was replaced");
    assert_eq!(again.duplicate(), None);
}

#[test]
fn removed_node_is_ignored_for_ever() {
    let mut nodes = member_nodes(3, 1);
    let rest = members(3, 1)[..2].to_vec();
    nodes[0].set_members(&rest, &[id(2)], START);
    nodes[0].set_members(&members(3, 1)[..2], &[], START);
    hear(&mut nodes[0], &[line(2, 9, 9)], START);
    let (a, c) = pair(&mut nodes, 0, 2);
    c.set(Key::CANDIDATE, b"let me in").unwrap();
    exchange(a, c, START);
    assert_eq!((a.incarnation(id(2)), a.candidates(START).count()), (None, 0));
    assert!(a.digest(START).entries.iter().all(|line| line.node != id(2)));
}

#[test]
fn candidate_is_known_only_while_it_sends_heartbeats() {
    let mut nodes = member_nodes(3, 1);
    let mut non_member = node(7, 1, START);
    non_member.tick(START);
    non_member.set(Key::CANDIDATE, b"zone-1").unwrap();
    exchange(&mut non_member, &mut nodes[0], START);
    let (a, b) = pair(&mut nodes, 0, 1);
    exchange(a, b, START);
    assert_eq!(b.candidates(START).collect::<Vec<_>>(), [(id(7), &b"zone-1"[..])]);
    assert_eq!(b.liveness(id(7), 10 * MINUTE), Liveness::Up, "nobody accuses a stranger");

    // Two nodes that heard of it at different times must not keep it alive between them.
    for second in 1..=300 {
        let now = second * INTERVAL;
        exchange(a, b, now);
        a.tick(now);
        b.tick(now);
        let is_shown = a.candidates(now).count() == 1;
        assert_eq!(is_shown, now <= NON_MEMBER_TTL, "{now:?}");
        assert_eq!(a.incarnation(id(7)).is_some(), now <= 2 * NON_MEMBER_TTL, "{now:?}");
    }
    for number in 100..400 {
        hear(a, &[line(number, 1, 1)], START);
    }
    assert_eq!(a.digest(300 * INTERVAL).entries.len(), 3);
    assert_eq!(a.digest(START).entries.len(), 3 + crate::membership::MAX_NON_MEMBERS);
}

#[test]
fn down_takes_two_accusers_in_two_zones() {
    // Zones by number: 0, 1, 2, 0, 1, 2.
    let mut nodes = member_nodes(6, 3);
    let mut now = START;
    let (silent, far) = (3, 5);
    for beat in 2..40 {
        now += INTERVAL;
        let lines: Vec<DigestEntry> =
            (1..6).filter(|number| *number != silent).map(|number| line(number, 1, beat)).collect();
        hear(&mut nodes[0], &lines, now);
        nodes[0].tick(now);
    }
    assert!(nodes[0].phi(id(silent), now) > 10.0 && nodes[0].phi(id(far), now) < 1.0);
    let suspected = |accusers: &[usize]| {
        let mut accusers: Vec<NodeId> = accusers.iter().copied().map(id).collect();
        accusers.sort();
        accusers
    };
    assert_eq!(nodes[0].liveness(id(silent), now), Liveness::Suspected(suspected(&[0])));
    // A second accuser, and a third of another zone.
    let accuse = |by: usize, heartbeat: u64| {
        let value = postcard::to_vec(&vec![(id(silent), Incarnation(0), heartbeat)]).unwrap();
        let entries = vec![VersionedValue { key: Key::SUSPECTS, version: 1, value: value.into() }];
        GossipDelta {
            nodes: vec![NodeDelta { node: id(by), incarnation: Incarnation(1), heartbeat: 1, since: 0, entries }],
        }
    };
    let mut same_zone = members(6, 3);
    same_zone[1].zone = "zone-0".to_owned();
    nodes[0].set_members(&same_zone, &[], now);
    nodes[0].apply(&accuse(1, 0), now);
    assert_eq!(nodes[0].liveness(id(silent), now), Liveness::Suspected(suspected(&[0, 1])), "one zone");
    nodes[0].apply(&accuse(2, 0), now);
    assert_eq!(nodes[0].liveness(id(silent), now), Liveness::Down(suspected(&[0, 1, 2])));
    assert_eq!(nodes[0].down(now).len(), 1);
    // A newer incarnation voids all accusations at once.
    hear(&mut nodes[0], &[line(silent, 1, 1)], now);
    assert_eq!(nodes[0].liveness(id(silent), now), Liveness::Up);
    assert!(nodes[0].is_reachable(id(silent), now) && nodes[0].down(now).is_empty());
}

#[test]
fn newer_heartbeat_or_incarnation_refutes_accusations() {
    for update in [line(3, 1, 9), line(3, 2, 1)] {
        let mut nodes = member_nodes(4, 1);
        hear(&mut nodes[0], &[line(3, 1, 8)], START);
        for (by, heartbeat) in [(1, 7), (2, 8)] {
            let value = postcard::to_vec(&vec![(id(3), Incarnation(1), heartbeat as u64)]).unwrap();
            let entries = vec![VersionedValue { key: Key::SUSPECTS, version: 1, value: value.into() }];
            let update = NodeDelta { node: id(by), incarnation: Incarnation(1), heartbeat: 1, since: 0, entries };
            nodes[0].apply(&GossipDelta { nodes: vec![update] }, START);
        }
        assert_eq!(nodes[0].liveness(id(3), START), Liveness::Suspected(vec![id(2)]));
        hear(&mut nodes[0], &[update], START);
        assert_eq!(nodes[0].liveness(id(3), START), Liveness::Up);
    }
}

#[test]
fn last_live_node_decides_by_itself() {
    let mut nodes = member_nodes(3, 3);
    let late = 20 * INTERVAL;
    for second in 1..=20 {
        nodes[0].tick(second * INTERVAL);
    }
    assert_eq!(nodes[0].liveness(id(1), late), Liveness::Down(vec![id(0)]));
    assert_eq!(nodes[0].liveness(id(0), late), Liveness::Up);
    let mut single = node(0, 1, START);
    single.set_members(&members(1, 1), &[], START);
    single.tick(late);
    assert!(single.down(late).is_empty());
}

#[test]
fn a_closed_connection_reroutes_at_once_and_accuses_nobody() {
    let mut nodes = member_nodes(3, 1);
    let now = INTERVAL;
    hear(&mut nodes[0], &[line(1, 1, 2)], now);
    assert!(nodes[0].is_reachable(id(1), now));
    nodes[0].connection_closed(id(1));
    nodes[0].tick(now);
    assert!(!nodes[0].is_reachable(id(1), now));
    assert_eq!(nodes[0].liveness(id(1), now), Liveness::Up);
    // It is suspected sooner than a node whose connection is open.
    let later = now + 3 * INTERVAL;
    hear(&mut nodes[0], &[line(2, 1, 2)], now);
    nodes[0].tick(later);
    assert!((3.0..10.0).contains(&nodes[0].phi(id(1), later)));
    assert_eq!(nodes[0].liveness(id(1), later), Liveness::Suspected(vec![id(0)]));
    assert_eq!(nodes[0].liveness(id(2), later), Liveness::Up);
    nodes[0].connection_opened(id(1));
    assert!(nodes[0].is_reachable(id(1), later));
}

#[test]
fn accusation_by_a_silent_node_is_ignored() {
    let mut nodes = member_nodes(4, 1);
    let value = postcard::to_vec(&vec![(id(3), Incarnation(0), 0_u64)]).unwrap();
    let entries = vec![VersionedValue { key: Key::SUSPECTS, version: 1, value: value.into() }];
    let update = NodeDelta { node: id(1), incarnation: Incarnation(1), heartbeat: 1, since: 0, entries };
    nodes[0].apply(&GossipDelta { nodes: vec![update] }, START);
    assert_eq!(nodes[0].liveness(id(3), START), Liveness::Suspected(vec![id(1)]));
    assert_eq!(nodes[0].liveness(id(3), MINUTE), Liveness::Up, "this node has not judged yet, and 1 is silent");
}

#[test]
fn paused_node_suspects_nobody() {
    let mut cluster = GossipSim::new(5, 3, JITTERY);
    cluster.run(20 * INTERVAL);
    let now = cluster.now + MINUTE;
    cluster.nodes[0].tick(now);
    assert!(cluster.nodes[0].is_reachable(id(1), now) && cluster.nodes[0].down(now).is_empty());
    assert!(cluster.nodes[1].phi(id(2), now) > 100.0, "without the excuse");
}

#[test]
fn relayed_heartbeats_keep_a_node_up() {
    let mut cluster = GossipSim::new(6, 4, JITTERY);
    cluster.cut(0, 1);
    for _ in 0..120 {
        cluster.run(INTERVAL);
        assert!(cluster.all_up() && cluster.false_alarms() == 0, "at {:?}", cluster.now);
    }
}

#[test]
fn network_split_heals() {
    let mut cluster = GossipSim::new(7, 20, JITTERY);
    cluster.run(20 * INTERVAL);
    cluster.split(|number| usize::from(number >= 10));
    let split = cluster.run_until(MINUTE, |cluster| {
        (0..10).all(|target| cluster.is_down_for_all(target, 1) && cluster.is_down_for_all(target + 10, 0))
    });
    cluster.run(2 * MINUTE);
    cluster.split(|_| 0);
    let healed = cluster.run_until(MINUTE, GossipSim::all_up);
    println!("20 nodes in halves: the other half is down after {split:.1} s, all are up {healed:.1} s after the heal");
    assert!(split < 15.0 && healed < 10.0);
}

#[test]
fn restarted_node_is_up_at_once() {
    let mut cluster = GossipSim::new(8, 20, JITTERY);
    cluster.run(20 * INTERVAL);
    cluster.kill(4);
    cluster.close_connections(4);
    cluster.run_until(MINUTE, |cluster| cluster.is_down_for_all(4, 0));
    cluster.restart(4, 2);
    let up = cluster.run_until(MINUTE, GossipSim::all_up);
    println!("20 nodes: up everywhere {up:.1} s after its restart");
    assert!(up < 4.0);
    // Liveness spreads through other nodes, but reachability depends on the connection.
    let (now, node) = (cluster.now, &mut cluster.nodes[0]);
    assert!(!node.is_reachable(id(4), now));
    node.connection_opened(id(4));
    assert!(node.is_reachable(id(4), now));
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let run = || {
        let mut cluster = GossipSim::new(9, 10, JITTERY);
        cluster.run(20 * INTERVAL);
        cluster.kill(3);
        cluster.run(20 * INTERVAL);
        (cluster.messages, cluster.bytes, format!("{:?}", cluster.nodes))
    };
    assert_eq!(run(), run());
}

#[test]
fn delta_truncation_is_bounded_and_fair() {
    let count = 40;
    let mut nodes = member_nodes(count, 1);
    for (number, node) in nodes.iter_mut().enumerate() {
        let keys = if number == 0 { 40 } else { 2 };
        for key in 0..keys {
            node.set(Key::floors(key), &vec![number as u8; 1000]).unwrap();
        }
    }
    // Node 0 publishes a lot, and has learned everything that the others publish.
    for other in 1..count {
        let (publisher, other) = pair(&mut nodes, 0, other);
        exchange(publisher, other, START);
    }
    let mut newcomer = node(99, 1, START);
    let known = |node: &Membership| (0..count).filter(|n| node.value(id(*n), Key::floors(1)).is_some()).count();
    exchange(&mut newcomer, &mut nodes[0], START);
    assert!(known(&newcomer) >= 20, "after one message {}", known(&newcomer));
    let mut messages = 1;
    while newcomer.value(id(0), Key::floors(39)).is_none() || known(&newcomer) < count {
        nodes[0].tick(START);
        exchange(&mut newcomer, &mut nodes[0], START);
        messages += 1;
    }
    assert!(messages <= 4, "{messages} messages for 118 KB");
}

#[test]
fn oversized_digest_rotates_through_all_nodes() {
    let count = 2500;
    let mut one = node(0, 1, START);
    one.set_members(&members(count, 1), &[], START);
    let mut seen = std::collections::BTreeSet::new();
    for _ in 0..12 {
        one.tick(START);
        let digest = one.digest(START);
        assert!(!digest.is_complete && GossipMessage::Open(digest.clone()).bytes() <= MAX_MESSAGE_BYTES);
        seen.extend(digest.entries.iter().map(|line| line.node));
    }
    assert_eq!(seen.len(), count);
}

#[test]
fn a_reply_is_bounded_whatever_is_asked() {
    let count = 2500;
    let mut one = node(0, 1, START);
    one.set_members(&members(count, 1), &[], START);
    let far: Vec<DigestEntry> = (1..count).map(|number| line(number, 1, u64::MAX)).collect();
    hear(&mut one, &far, START);
    let ahead = (1..count).map(|number| DigestEntry { version: 1, ..line(number, 1, 0) }).collect();
    let open = GossipMessage::Open(GossipDigest { is_complete: false, entries: ahead });
    let Some(reply) = one.receive(&open, START).reply else { panic!("a reply") };
    assert!(reply.bytes() <= MAX_MESSAGE_BYTES && reply.encode().len() <= MAX_MESSAGE_BYTES);
}

#[test]
fn published_state_has_limits() {
    let mut one = node(0, 1, START);
    let long = vec![1; MAX_VALUE_BYTES + 1];
    assert_eq!(one.set(Key::LOAD, &long), Err(GossipStateFull { key: Key::LOAD, bytes: long.len() }));
    let parts = MAX_STATE_BYTES / MAX_VALUE_BYTES;
    (0..parts).for_each(|part| one.set(Key::floors(part as u8), &long[1..]).unwrap());
    assert!(one.set(Key::LOAD, b"x").is_err());
    assert!(one.set(Key::floors(0), &vec![2; MAX_VALUE_BYTES]).is_ok(), "in the place of the old one");
    let mut many = node(0, 1, START);
    (0..MAX_KEYS).for_each(|key| many.set(Key(key as u16), b"x").unwrap());
    assert!(many.set(Key(MAX_KEYS as u16), b"x").is_err());
    // The same limits apply to values received from other nodes.
    let mut other = node(1, 1, START);
    let entries = (0..=MAX_KEYS as u64).map(|key| VersionedValue {
        key: Key(key as u16),
        version: key + 1,
        value: [1][..].into(),
    });
    let update =
        NodeDelta { node: id(0), incarnation: Incarnation(1), heartbeat: 1, since: 0, entries: entries.collect() };
    assert_eq!(other.apply(&GossipDelta { nodes: vec![update] }, START).len(), MAX_KEYS);
}

#[test]
fn round_picks_live_peers_and_sometimes_dead_or_seed() {
    let mut nodes = member_nodes(6, 1);
    let one = &mut nodes[0];
    one.connection_closed(id(5));
    let (mut dead, mut seeds) = (0, 0);
    for number in 0..600u64 {
        let numbers = std::array::from_fn(|place| (number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15 + 2 * place as u64));
        let GossipTargets { peers, seed } = one.choose_targets(&numbers, 1, START);
        let distinct: std::collections::BTreeSet<_> = peers.iter().collect();
        assert!(distinct.len() == peers.len() && !peers.contains(&id(0)));
        assert_eq!(peers[..FAN_OUT].iter().filter(|peer| **peer == id(5)).count(), 0);
        dead += usize::from(peers.contains(&id(5)));
        seeds += usize::from(seed.is_some());
    }
    assert!((60..150).contains(&dead) && (60..150).contains(&seeds), "{dead} {seeds} of 600");
    let single = node(0, 1, START);
    let far = [u64::MAX; FAN_OUT + 2];
    assert_eq!(single.choose_targets(&far, 3, START), GossipTargets { peers: Vec::new(), seed: Some(2) });
    assert_eq!(single.choose_targets(&far, 0, START), GossipTargets { peers: Vec::new(), seed: None });
    (1..6).for_each(|number| nodes[0].connection_closed(id(number)));
    assert_eq!(nodes[0].choose_targets(&far, 0, START).peers.len(), 1, "one of the dead if there are no others");
}

#[test]
fn malformed_messages_are_rejected() {
    assert_eq!(
        GossipMessage::decode(&vec![0; MAX_MESSAGE_BYTES + 1]),
        Err(GossipMessageError::TooLong(MAX_MESSAGE_BYTES + 1))
    );
    let bytes = GossipMessage::Open(GossipDigest::default()).encode();
    assert_eq!(GossipMessage::decode(&[&bytes[..], &[0]].concat()), Err(GossipMessageError::Malformed));
    let long = VersionedValue { key: Key::LOAD, version: 1, value: vec![0; MAX_VALUE_BYTES + 1].into() };
    let update = NodeDelta { node: id(1), incarnation: Incarnation(1), heartbeat: 1, since: 0, entries: vec![long] };
    let bytes = GossipMessage::Close(GossipDelta { nodes: vec![update] }).encode();
    assert_eq!(GossipMessage::decode(&bytes), Err(GossipMessageError::Malformed));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn any_bytes_are_received_or_refused(tag in 0u8..4, bytes in vec(any::<u8>(), 0..120), damage in 0usize..200) {
        let mut one = node(0, 1, START);
        one.set_members(&members(3, 1), &[], START);
        let mut near = one.open(START).encode();
        if let Some(byte) = near.get_mut(damage) {
            *byte ^= 1 + tag;
        }
        for bytes in [[&[tag], &bytes[..]].concat(), near] {
            if let Ok(message) = GossipMessage::decode(&bytes) {
                let reply = one.receive(&message, START).reply;
                one.tick(INTERVAL);
                prop_assert!(reply.is_none_or(|reply| reply.encode().len() <= MAX_MESSAGE_BYTES));
            }
        }
    }
}
