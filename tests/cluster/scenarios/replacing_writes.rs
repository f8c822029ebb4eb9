//! Tests which writes win over a `SET` that reached only its coordinator, and that no acknowledged `SET` is hidden in error.

use crate::scenarios::key_locks_cluster::{MS, SECOND, preference_list};
use crate::scenarios::ordering::BY_SLOT;
use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;

const STRANDED: &str = "$8\r\nstranded\r\n";
const NEW: &str = "$3\r\nnew\r\n";
const NIL: &str = "$-1\r\n";

/// Commands on the key `@`, and what `GET @` has to return in the end.
type Case<'a> = (&'a str, &'a str);

fn key(index: usize) -> String {
    format!("{{k}}{index}")
}

/// Leaves `command` for each of `count` keys on `node` alone, and kills it.
fn strand(cluster: &mut Cluster, node: usize, command: &str, count: usize) {
    let others = Vec::from_iter(cluster.nodes().into_iter().filter(|other| *other != node));
    others.iter().for_each(|other| cluster.inject(Fault::Delay(node, *other, 40)));
    let read = |cluster: &mut Cluster, index| cluster.ask(node, &format!("CONSISTENCY READ ONE\nGET {}", key(index)));
    let before = Vec::from_iter((0..count).map(|index| read(cluster, index)));
    let pending = Vec::from_iter((0..count).map(|index| cluster.send(node, &command.replace('@', &key(index)))));
    // The first round has been answered, and the second not yet sent.
    cluster.world.advance(60 * MS);
    others.iter().for_each(|other| cluster.world.hold_one_way(node_name(node), node_name(*other)));
    cluster.world.advance(100 * MS);
    if command.starts_with("SET") {
        assert!((0..count).all(|index| read(cluster, index) != before[index]), "the node has stored its writes");
    }
    assert!(!pending.iter().any(|reply| reply.is_answered()));
    cluster.isolate(node);
    cluster.inject(Fault::Die(node, CrashKind::Kill));
    cluster.inject(Fault::Heal);
    cluster.world.advance(3 * SECOND);
}

fn bring_back(cluster: &mut Cluster, node: usize) {
    cluster.inject(Fault::Start(node));
    cluster.wait_for_all();
    cluster.world.advance(10 * SECOND);
}

/// Runs each case on its own key, which had `first` and then a stranded `SET`.
fn check_after_stranded_set(nodes: usize, overrides: Overrides, first: &str, cases: &[Case<'_>]) {
    let mut cluster = Cluster::with_nodes(nodes, 6703, overrides);
    cluster.world.advance(SETTLE_TIME);
    let [leader, follower, absent] = preference_list(&mut cluster, &key(0));
    (0..cases.len()).for_each(|index| drop(cluster.ask(leader, &first.replace('@', &key(index)))));
    strand(&mut cluster, absent, "SET @ stranded", cases.len());
    // The last one is no replica of the keys, if there are enough nodes.
    let origin = cluster.nodes().into_iter().rfind(|node| ![leader, follower, absent].contains(node));
    for (index, (commands, _)) in cases.iter().enumerate() {
        let reply = cluster.ask(origin.unwrap_or(follower), &commands.replace('@', &key(index)));
        assert!(!reply.lines().any(|line| line.starts_with('-')), "{commands}: {reply}");
    }
    bring_back(&mut cluster, absent);
    let mut wrong = Vec::new();
    for (index, (commands, expected)) in cases.iter().enumerate() {
        let reply = cluster.ask(absent, &format!("CONSISTENCY READ ALL\nGET {}", key(index)));
        if !reply.strip_prefix("+OK\r\n").is_some_and(|reply| reply.starts_with(expected)) {
            wrong.push(format!("{commands:?}: {reply:?}"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn write_that_does_not_use_the_value_wins_over_a_stranded_set() {
    let members = Vec::from_iter((0..900).map(|number| format!("member{number}"))).join(" ");
    let large_store = format!("SADD source@ {members}\nSUNIONSTORE @ source@");
    let cases = [
        ("SET @ new", NEW),
        ("SET @ new\nSET other 1", NEW),
        ("SETEX @ 1000 new\nSET other 1", NEW),
        ("MSET @ new other 1", NEW),
        ("MSETEX 1 @ new EX 1000", NEW),
        ("GET @\nSET @ new\nGET other", NEW),
        ("MULTI\nGET @\nEXEC\nMULTI\nSET @ new\nEXEC\nSET other 1", NEW),
        ("MULTI\nGET other\nSET @ n\nAPPEND @ ew\nEXEC", NEW),
        ("EVAL \"redis.call('set', KEYS[1], 'new')\" 1 @", NEW),
        ("SET source@ new\nRENAME source@ @", NEW),
        ("SET source@ new\nCOPY source@ @ REPLACE", NEW),
        (
            "SET source@ new\nEVAL \"redis.call('restore', KEYS[1], 0, redis.call('dump', KEYS[2]), 'replace')\" 2 @ source@",
            NEW,
        ),
        (&large_store, "-WRONGTYPE"),
        ("DEL @", NIL),
        ("UNLINK @", NIL),
        ("DELEX @", NIL),
        ("DEL @ other", NIL),
        ("MULTI\nDEL @\nSET other 1\nEXEC", NIL),
        ("DEL @\nAPPEND @ new", NEW),
    ];
    for nodes in [3, 5] {
        check_after_stranded_set(nodes, &[], "SET @ first", &cases);
    }
}

#[test]
fn delete_wins_over_a_stranded_set_under_slot_ordering() {
    check_after_stranded_set(
        5,
        BY_SLOT,
        "SET @ first",
        &[("DEL @", NIL), ("DEL @ other", NIL), ("DEL @\nDEL other", NIL)],
    );
}

#[test]
fn write_of_an_absent_key_wins_over_a_stranded_set() {
    check_after_stranded_set(3, &[], "PING", &[("MSET @ new other 1", NEW)]);
}

/// The `SET` might instead have been on its way to an acknowledgement, and these replies would then contradict hiding it.
#[test]
fn write_that_has_used_the_value_is_ordered_before_an_unseen_set() {
    let cases = [
        ("APPEND @ new", STRANDED),
        ("MULTI\nGET @\nSET @ new\nEXEC", STRANDED),
        ("SET other 1\nMULTI\nGET @\nSET @ new\nEXEC\nSET other 2", STRANDED),
        ("SET other 1\nEVAL \"redis.call('exists', KEYS[1]) redis.call('del', KEYS[1])\" 1 @", STRANDED),
        ("WATCH @\nMULTI\nSET @ new\nEXEC", STRANDED),
        ("MULTI\nDBSIZE\nSET @ new\nEXEC", STRANDED),
        ("MULTI\nDEL @\nSET @ new\nEXEC", STRANDED),
    ];
    check_after_stranded_set(3, &[], "SET @ first", &cases);
    check_after_stranded_set(3, &[], "PING", &[("DEL @", STRANDED)]);
}

#[test]
fn write_after_a_delete_and_a_flush_in_one_transaction_stays() {
    let mut cluster = Cluster::with_nodes(3, 6704, &[]);
    cluster.expect_ok(0, "SET k first");
    let reply = cluster.ask(1, "MULTI\nDEL k\nFLUSHDB\nSET k new\nEXEC");
    assert!(reply.ends_with(":1\r\n+OK\r\n+OK\r\n"), "{reply}");
    assert_eq!(cluster.get(2, "k").as_deref(), Some("new"));
}

#[test]
fn delete_that_its_leader_could_not_finish_hides_no_later_update() {
    let mut cluster = Cluster::with_nodes(3, 6705, &[]);
    cluster.world.advance(SETTLE_TIME);
    let [leader, follower, _] = preference_list(&mut cluster, &key(0));
    assert_eq!(cluster.ask(leader, &format!("HSET {} old 1", key(0))), ":1\r\n");
    strand(&mut cluster, leader, "DEL @", 1);
    assert_eq!(cluster.ask(follower, &format!("HSET {} new 1", key(0))), ":1\r\n");
    bring_back(&mut cluster, leader);
    assert_eq!(cluster.ask_at(leader, "ALL", &format!("HGET {} new", key(0))), "$1\r\n1\r\n");
}
