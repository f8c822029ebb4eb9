//! Tests of membership operations on a running cluster: removing, replacing and reweighting nodes, and their progress
//! reports.

use std::time::Duration;

use crate::scenarios::tombstone_gc::{now_ms, parse_purge_floor};
use crate::sim::cluster::Cluster;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;

const SECOND: Duration = Duration::from_secs(1);
/// How long nodes may take to hand over all their data.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(120);
const KEYS: usize = 100;

/// A cluster whose nodes have stored each other's incarnations.
fn ready_cluster(nodes: usize, seed: u64) -> Cluster {
    let mut cluster = Cluster::with_nodes(nodes, seed, &[]);
    cluster.world.advance(5 * SECOND);
    cluster
}

/// Such a cluster in which every key has its number as its value.
fn filled(nodes: usize, seed: u64) -> Cluster {
    let mut cluster = ready_cluster(nodes, seed);
    let sets: Vec<String> = (0..KEYS).map(|key| format!("SET k{key} {key}")).collect();
    assert_eq!(cluster.ask(0, &sets.join("\n")), "+OK\r\n".repeat(KEYS));
    cluster
}

fn check(cluster: &mut Cluster) {
    let nodes = cluster.nodes();
    for key in 0..KEYS {
        let by = nodes[key % nodes.len()];
        assert_eq!(cluster.get(by, &format!("k{key}")), Some(key.to_string()), "k{key} by way of {}", node_name(by));
    }
}

#[test]
fn removed_nodes_exit_after_handing_over_data() {
    let mut cluster = filled(5, 960);
    cluster.leave(0, &[3, 4]);
    let reply = cluster.ask(1, "RING");
    assert!(reply.contains("four is leaving: 6") && reply.contains("five is leaving: 6"), "{reply}");
    for leaver in [3, 4] {
        cluster.wait_until_ended(leaver, LEAVE_TIMEOUT);
        assert_eq!(cluster.world.events.count(node_name(leaver), "ended: Left"), 1, "{}", cluster.world.events.text());
    }
    cluster.wait_for_all();
    check(&mut cluster);
    let moves = cluster.ask(0, "RING MOVES");
    assert!(moves.contains("\r\nfour\r\n") && moves.contains("\r\narrived\r\n"), "{moves}");
    // A restarted node reports that it is no longer a member.
    cluster.inject(Fault::Start(3));
    cluster.world.advance_until(10 * SECOND, |events| events.count("four", "this node has left its cluster") == 1);
}

/// All replicas of a key leave, while it is accessed through a node that learns of each change a little later than they
/// do.
#[test]
fn commands_find_keys_while_all_replicas_leave() {
    const LEAVERS: [usize; 3] = [3, 4, 5];
    let mut cluster = filled(6, 967);
    let is_left = |cluster: &mut Cluster, key: &String| {
        let reply = cluster.ask(0, &format!("RING KEY {key}"));
        LEAVERS.iter().all(|leaver| reply.contains(&format!("\r\n{}\r\n", node_name(*leaver))))
    };
    let key = (0..).map(|number| format!("n{number}")).find(|key| is_left(&mut cluster, key)).unwrap();
    (1..6).for_each(|other| cluster.inject(Fault::Delay(0, other, 20)));
    cluster.leave(1, &LEAVERS);
    let (mut asked, end) = (Vec::new(), cluster.world.elapsed() + LEAVE_TIMEOUT);
    while is_left(&mut cluster, &key) {
        assert!(cluster.world.elapsed() < end, "{}", cluster.world.events.text());
        for command in ["GET", "INCR", "EXISTS"].iter().cycle().take(60) {
            asked.push(cluster.send(0, &format!("{command} {key}")));
            cluster.world.advance(SECOND / 100);
        }
    }
    for asked in asked {
        let answer = cluster.await_reply(&asked);
        assert!(answer.is_some_and(|answer| !answer.starts_with('-')), "{}", cluster.world.events.text());
    }
}

#[test]
fn node_removed_while_down_exits_on_return() {
    let mut cluster = filled(4, 961);
    cluster.inject(Fault::Die(3, CrashKind::Kill));
    cluster.world.advance(10 * SECOND);
    cluster.leave(0, &[3]);
    let is_gone = |cluster: &mut Cluster| cluster.ask(0, "INFO cluster").contains("cluster_nodes:3\r");
    let end = cluster.world.elapsed() + LEAVE_TIMEOUT;
    while !is_gone(&mut cluster) {
        assert!(cluster.world.elapsed() < end, "{}", cluster.world.events.text());
        cluster.world.advance(SECOND);
    }
    cluster.inject(Fault::Start(3));
    cluster.wait_until_ended(3, LEAVE_TIMEOUT);
    assert_eq!(cluster.world.events.count("four", "ended: Left"), 1, "{}", cluster.world.events.text());
    check(&mut cluster);
}

#[test]
fn zero_weight_node_serves_but_stores_nothing() {
    let mut cluster = filled(4, 962);
    cluster.expect_ok(0, "RING WEIGHT four 0");
    let end = cluster.world.elapsed() + LEAVE_TIMEOUT;
    while cluster.ask(3, "INFO keyspace").contains("keys=") {
        assert!(cluster.world.elapsed() < end, "{}", cluster.world.events.text());
        cluster.world.advance(SECOND);
    }
    assert_eq!(cluster.get(3, "k1").as_deref(), Some("1"));
    check(&mut cluster);
}

#[test]
fn lost_replacement_is_replaced_again() {
    let mut cluster = filled(3, 966);
    let mut disks = Vec::new();
    for served in [1, 2] {
        disks.push(cluster.lose_disk(2, 0));
        cluster.inject(Fault::Start(2));
        cluster.world.advance_until(LEAVE_TIMEOUT, |events| events.count("three", "serves") > served);
    }
    let end = cluster.world.elapsed() + LEAVE_TIMEOUT;
    while !cluster.ask(2, "INFO keyspace").contains(&format!("keys={KEYS},")) {
        assert!(cluster.world.elapsed() < end, "{}", cluster.world.events.text());
        cluster.world.advance(SECOND);
    }
    check(&mut cluster);
    let old = cluster.revive(disks.swap_remove(0), 0);
    cluster.wait_until_ended(old, LEAVE_TIMEOUT);
    assert_eq!(cluster.world.events.count(node_name(old), "ended: Left"), 1, "{}", cluster.world.events.text());
}

/// Waits until the reply of `node` to `command` satisfies the predicate.
#[track_caller]
fn wait(cluster: &mut Cluster, (node, command): (usize, &str), is_so: impl Fn(&str) -> bool) {
    let end = cluster.world.elapsed() + LEAVE_TIMEOUT;
    while !is_so(&cluster.ask(node, command)) {
        assert!(cluster.world.elapsed() < end, "{}", cluster.world.events.text());
        cluster.world.advance(SECOND / 10);
    }
}

fn is_balanced(ring: &str) -> bool {
    ring.contains("moving-arcs\r\n:0\r\n")
}

#[test]
fn controller_dies_during_a_rebalance() {
    let mut cluster = filled(4, 968);
    cluster.leave(1, &[0]);
    wait(&mut cluster, (1, "RING"), |ring| !is_balanced(ring));
    cluster.inject(Fault::Die(0, CrashKind::Power));
    wait(&mut cluster, (1, "INFO cluster"), |reply| reply.contains("cluster_nodes:3\r"));
    for node in 1..4 {
        assert!((0..KEYS).all(|key| cluster.local_get(node, &format!("k{key}")) == Some(key.to_string())), "{node}");
    }
}

#[test]
fn a_deleted_key_stays_deleted_through_join_leave_and_purge() {
    let mut cluster = Cluster::with_nodes(3, 969, &[("purge-interval", "1s")]);
    let keys: Vec<String> = (0..10).map(|key| format!("k{key}")).collect();
    keys.iter().for_each(|key| cluster.expect_ok(0, &format!("SET {key} v")));
    cluster.world.advance(5 * SECOND);
    // The third node keeps the values while a new node takes its place and the tombstones are purged.
    let new = cluster.join(0);
    cluster.world.advance_until(LEAVE_TIMEOUT, |events| events.count(node_name(new), "serves") == 1);
    cluster.inject(Fault::Die(2, CrashKind::Kill));
    cluster.world.advance(6 * SECOND);
    assert_eq!(cluster.ask(0, &format!("DEL {}", keys.join(" "))), ":10\r\n");
    let deleted_ms = now_ms(&mut cluster) + 1000;
    cluster.leave(0, &[2]);
    for key in &keys {
        wait(&mut cluster, (new, &format!("RING KEY {key}")), |reply| parse_purge_floor(reply) >= Some(deleted_ms));
    }
    cluster.inject(Fault::Start(2));
    cluster.wait_until_ended(2, LEAVE_TIMEOUT);
    for node in cluster.nodes() {
        assert!(keys.iter().all(|key| cluster.local_get(node, key).is_none()), "{node}");
    }
}

/// Restarts a node that has exited because it is no longer standalone.
fn restart_as_member(cluster: &mut Cluster, node: usize) {
    cluster.world.advance_until(10 * SECOND, |events| events.count(node_name(node), "ended: Accompanied") == 1);
    cluster.inject(Fault::Die(node, CrashKind::Kill));
    cluster.inject(Fault::Start(node));
}

#[test]
fn standalone_node_grows_to_three() {
    let mut cluster = filled(1, 964);
    assert_eq!(cluster.ask(0, "DEL k0"), ":1\r\n");
    cluster.expect_ok(0, "SET k0 0");
    let second = cluster.join(0);
    restart_as_member(&mut cluster, 0);
    let third = cluster.join(0);
    cluster.world.advance_until(LEAVE_TIMEOUT, |events| {
        [second, third].iter().all(|node| events.count(node_name(*node), "serves") == 1)
    });
    let end = cluster.world.elapsed() + LEAVE_TIMEOUT;
    while (0..3).any(|node| !cluster.ask(node, "INFO keyspace").contains(&format!("keys={KEYS},"))) {
        assert!(cluster.world.elapsed() < end, "{}", cluster.world.events.text());
        cluster.world.advance(SECOND);
    }
    // Now any two of the three suffice.
    cluster.inject(Fault::Die(0, CrashKind::Power));
    cluster.world.advance(10 * SECOND);
    for key in 0..KEYS {
        assert_eq!(cluster.get(1 + key % 2, &format!("k{key}")), Some(key.to_string()), "k{key}");
    }
}

#[test]
fn standalone_node_replicates_its_large_lists() {
    let mut cluster = filled(1, 966);
    let element = |number: usize| format!("{number}-{}", "x".repeat(7000));
    for number in 0..200 {
        assert_eq!(cluster.ask(0, &format!("RPUSH list {}", element(number))), format!(":{}\r\n", number + 1));
    }
    let second = cluster.join(0);
    restart_as_member(&mut cluster, 0);
    cluster.world.advance_until(LEAVE_TIMEOUT, |events| events.count(node_name(second), "serves") == 1);
    cluster.wait_for_all();
    assert_eq!(cluster.ask(second, &format!("RPUSH list {}", element(200))), ":201\r\n");
    cluster.world.advance(30 * SECOND);
    for node in [0, second] {
        let answer = cluster.ask_at(node, "ONE", "LRANGE list 199 -1");
        let [last, new] = [199, 200].map(element).map(|element| format!("${}\r\n{element}\r\n", element.len()));
        assert!(answer == format!("*2\r\n{last}{new}"), "{node}");
    }
}

#[test]
fn dead_newcomer_does_not_block_standalone_node() {
    let mut cluster = filled(1, 965);
    let second = cluster.join(0);
    cluster.world.advance_until(10 * SECOND, |events| events.count("one", "ended: Accompanied") == 1);
    cluster.inject(Fault::Die(second, CrashKind::Power));
    cluster.inject(Fault::Die(0, CrashKind::Power));
    cluster.inject(Fault::Start(0));
    cluster.world.advance_until(10 * SECOND, |events| events.count("one", "serves") == 2);
    for key in 0..KEYS {
        assert_eq!(cluster.get(0, &format!("k{key}")), Some(key.to_string()), "k{key}");
    }
    cluster.expect_ok(0, "SET k 1");
    cluster.expect_ok(0, "RING REMOVE two FORCE");
    cluster.world.advance(20 * SECOND);
    assert!(cluster.ask(0, "INFO cluster").contains("cluster_nodes:1\r"));
}

/// The remaining node has none of the keys, and their hints have expired.
#[test]
fn fewer_replicas_lose_nothing_acknowledged() {
    for (seed, removals) in [(970, &["two three"][..]), (971, &["two", "three"])] {
        let mut cluster = Cluster::with_nodes(3, seed, &[("hints-max-age", "1m"), ("repair-bandwidth", "1MB")]);
        cluster.world.advance(5 * SECOND);
        cluster.isolate(0);
        cluster.world.advance(5 * SECOND);
        (0..KEYS).for_each(|key| cluster.expect_ok(1 + key % 2, &format!("SET k{key} {key}")));
        cluster.world.advance(70 * SECOND);
        cluster.expect_ok(1, &format!("RING REMOVE {} FORCE", removals[0]));
        cluster.world.advance(2 * SECOND);
        cluster.inject(Fault::Heal);
        cluster.wait_until_ended(1, LEAVE_TIMEOUT);
        removals[1..].iter().for_each(|name| cluster.expect_ok(0, &format!("RING REMOVE {name} FORCE")));
        cluster.wait_until_ended(2, LEAVE_TIMEOUT);
        check(&mut cluster);
    }
}

/// The leaving node has acknowledged writes at ONE that no other node has; the others take over its partitions before
/// they learn of them.
#[test]
fn a_leaver_hands_over_its_last_write() {
    let mut cluster = ready_cluster(4, 972);
    cluster.leave(0, &[3]);
    cluster.isolate(3);
    let is_taken = |key: &usize| cluster.ask_at(3, "ONE", &format!("SET k{key} {key}")) == "+OK\r\n";
    let written: Vec<usize> = (0..8).filter(is_taken).collect();
    assert!(written.len() > 3, "{written:?}");
    cluster.world.advance(30 * SECOND);
    cluster.inject(Fault::Heal);
    cluster.wait_until_ended(3, LEAVE_TIMEOUT);
    for key in written {
        assert_eq!(cluster.get(key % 3, &format!("k{key}")), Some(key.to_string()));
    }
}

/// The hints are for a dead node, so they go to all replicas of their keys, one of which the leaver cannot reach for a minute.
#[test]
fn a_leaver_delivers_its_hints_soon_after_the_network_heals() {
    let mut cluster = ready_cluster(5, 975);
    // The controller must reach all nodes: it would cancel moves to an unreachable one, and retry them only after a
    // minute.
    let members = cluster.ask(0, "RING NODES");
    let controller = members.lines().skip_while(|line| *line != "name").nth(2).unwrap();
    let others: Vec<usize> = (0..5).filter(|node| node_name(*node) != controller).collect();
    let [asked, cut_off, leaver, dead] = others[..] else { panic!("{members}") };
    cluster.inject(Fault::Die(dead, CrashKind::Kill));
    cluster.world.advance(10 * SECOND);
    (0..30).for_each(|key| cluster.expect_ok(leaver, &format!("SET k{key} {key}")));
    cluster.inject(Fault::Cut(leaver, cut_off));
    cluster.world.advance(5 * SECOND);
    cluster.leave(asked, &[leaver, dead]);
    cluster.world.advance(66 * SECOND);
    assert!(!cluster.ask(leaver, "INFO cluster").contains("hints_bytes:0\r"));
    cluster.inject(Fault::Heal);
    let healed = cluster.world.elapsed();
    cluster.wait_until_ended(leaver, LEAVE_TIMEOUT);
    let took = cluster.world.elapsed() - healed;
    assert!(took < 25 * SECOND, "{took:?} of simulated time");
}

#[test]
fn removal_below_replica_count_is_refused_with_advice() {
    let mut cluster = ready_cluster(3, 963);
    let refused = cluster.ask(0, "RING REMOVE three");
    let expected =
        "-ERR 2 of 3 nodes would be left in data centre dc1, where the replication factor is 3; add a node first";
    assert!(refused.starts_with(expected), "{refused}");
    assert!(cluster.ask(0, "RING REMOVE four").starts_with("-ERR no node is called four; there are one, three, two"));
    assert!(cluster.ask(0, "RING REMOVE one two three FORCE").starts_with("-ERR no node would be left"));
    assert!(cluster.ask(0, "RING WEIGHT three much").starts_with("-ERR the weight of three must be a number"));
    assert!(cluster.ask(0, "MULTI\nRING REMOVE three FORCE\nDISCARD").contains("-ERR Command not allowed inside"));
    cluster.expect_ok(0, "RING REMOVE three FORCE");
    cluster.wait_until_ended(2, LEAVE_TIMEOUT);
    cluster.expect_ok(1, "SET k v");
    assert_eq!(cluster.get(0, "k").as_deref(), Some("v"));
}
