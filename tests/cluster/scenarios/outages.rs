//! What clients see while their node reaches no majority.

use crate::scenarios::key_locks_cluster::SECOND;
use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::Fault;
use crate::sim::machine::{CrashKind, PauseKind};

const AS_REDIS: Overrides = &[("redis-replies", "yes")];

/// Each blocking command, with the write that serves it with an `x`.
const BLOCKING_COMMANDS: [(&str, &str); 6] = [
    ("BLPOP list 0", "RPUSH list x"),
    ("BRPOP first second 0", "RPUSH second x"),
    ("BLMOVE source target LEFT LEFT 0", "RPUSH source x"),
    ("BZPOPMIN sorted 0", "ZADD sorted 1 x"),
    ("XREAD BLOCK 0 STREAMS stream 0", "XADD stream * f x"),
    ("XREADGROUP GROUP g c COUNT 1 BLOCK 0 STREAMS jobs >", "XADD jobs * f x"),
];

fn start(nodes: usize, overrides: Overrides) -> Cluster {
    let mut cluster = Cluster::with_nodes(nodes, 9400, overrides);
    cluster.world.advance(SETTLE_TIME);
    cluster.expect_ok(0, "XGROUP CREATE jobs g $ MKSTREAM");
    cluster
}

fn kill(cluster: &mut Cluster, nodes: &[usize]) {
    nodes.iter().for_each(|node| cluster.inject(Fault::Die(*node, CrashKind::Kill)));
}

fn error_stats(cluster: &mut Cluster, node: usize) -> Vec<String> {
    let info = cluster.ask(node, "INFO errorstats");
    info.lines().filter_map(|line| Some(line.strip_prefix("errorstat_")?.to_owned())).collect()
}

/// The number of slots that `node` shows as its own.
fn own_slots(cluster: &mut Cluster, node: usize, level: &str) -> usize {
    let nodes = cluster.ask_at(node, level, "CLUSTER NODES");
    let own = nodes.lines().find(|line| line.contains("myself")).unwrap();
    let ranges = own.split(' ').skip(8).map(|range| range.split_once('-').unwrap());
    ranges.map(|(first, last)| last.parse::<usize>().unwrap() - first.parse::<usize>().unwrap() + 1).sum()
}

#[test]
fn cut_off_node_claims_no_further_slots() {
    for nodes in [3, 5] {
        let mut cluster = start(nodes, &[]);
        let before = own_slots(&mut cluster, 0, "QUORUM");
        cluster.isolate(0);
        cluster.world.advance(10 * SECOND);
        assert_eq!(own_slots(&mut cluster, 0, "QUORUM"), before);
        assert!(own_slots(&mut cluster, 0, "ONE") > before, "it still serves clients at ONE");
        let served: usize = (1..nodes).map(|node| own_slots(&mut cluster, node, "QUORUM")).sum();
        assert_eq!(served, 16384);
    }
}

#[test]
fn removal_without_a_majority_advises_recovery() {
    let mut cluster = start(3, &[]);
    kill(&mut cluster, &[1, 2]);
    cluster.world.advance(10 * SECOND);
    let refusal = cluster.ask(0, "RING REMOVE two");
    assert!(refusal.contains("annulus recover") && !refusal.contains("FORCE"), "{refusal}");
}

#[test]
fn blocked_clients_wait_through_a_short_outage() {
    let kinds: [fn(usize) -> (Fault, Fault); 3] = [
        |node| (Fault::Die(node, CrashKind::Kill), Fault::Start(node)),
        |node| (Fault::Pause(node, PauseKind::Process), Fault::GoOn(node)),
        |node| (Fault::Cut(0, node), Fault::Heal),
    ];
    for (nodes, kind) in [3, 5].into_iter().flat_map(|nodes| kinds.map(|kind| (nodes, kind))) {
        let mut cluster = start(nodes, &[]);
        let earlier = BLOCKING_COMMANDS.map(|(command, _)| cluster.send_blocking(0, command));
        cluster.world.advance(SECOND);
        (1..nodes).for_each(|node| cluster.inject(kind(node).0));
        cluster.world.advance(SECOND);
        let later = BLOCKING_COMMANDS.map(|(command, _)| cluster.send_blocking(0, command));
        let timed = cluster.send_blocking(0, "BLPOP empty 0.5");
        cluster.world.advance(3 * SECOND);
        assert!(!timed.is_finished(), "nobody knows whether the list is empty: {nodes} nodes, {:?}", kind(1).0);
        (1..nodes).for_each(|node| cluster.inject(kind(node).1));
        cluster.world.advance(12 * SECOND);
        for (_, write) in BLOCKING_COMMANDS.iter().chain(&BLOCKING_COMMANDS) {
            assert!(!cluster.ask(1, write).starts_with('-'), "{write}");
        }
        for pending in earlier.iter().chain(&later) {
            let reply = cluster.await_reply(pending).unwrap();
            assert!(reply.contains("\r\nx\r\n"), "{nodes} nodes, {:?}: {reply}", kind(1).0);
        }
        assert_eq!(cluster.await_reply(&timed).unwrap(), "*-1\r\n");
        assert_eq!(error_stats(&mut cluster, 0), [""; 0]);
    }
}

#[test]
fn blocked_clients_learn_of_a_long_outage_and_their_errors_count() {
    let mut cluster = start(3, &[]);
    let earlier = BLOCKING_COMMANDS.map(|(command, _)| cluster.send_blocking(0, command));
    cluster.world.advance(SECOND);
    kill(&mut cluster, &[1, 2]);
    cluster.world.advance(SECOND);
    let later = BLOCKING_COMMANDS.map(|(command, _)| cluster.send_blocking(0, command));
    for pending in earlier.iter().chain(&later) {
        let reply = cluster.await_reply(pending).unwrap();
        assert!(reply.starts_with("-UNAVAILABLE"), "{reply}");
    }
    assert_eq!(error_stats(&mut cluster, 0), ["UNAVAILABLE:count=12"]);
    let calls = cluster.ask(0, "INFO commandstats");
    let line = calls.lines().find(|line| line.starts_with("cmdstat_blpop:")).unwrap();
    assert!(line.contains(":calls=2,") && line.ends_with("failed_calls=2"), "{line}");
}

#[test]
fn client_that_leaves_during_an_outage_pops_nothing() {
    let mut cluster = start(3, &[]);
    assert_eq!(cluster.ask(0, "RPUSH list x"), ":1\r\n");
    kill(&mut cluster, &[1, 2]);
    cluster.world.advance(SECOND);
    let waiting = cluster.send_blocking(0, "BLPOP list 0");
    cluster.world.advance(SECOND);
    assert_eq!(cluster.ask(0, "CLIENT KILL TYPE normal"), ":1\r\n");
    [1, 2].into_iter().for_each(|node| cluster.inject(Fault::Start(node)));
    cluster.world.advance(10 * SECOND);
    assert_eq!(cluster.await_reply(&waiting), None);
    assert_eq!(cluster.ask(0, "LLEN list"), ":1\r\n");
}

#[test]
fn with_redis_replies_an_outage_closes_connections() {
    let mut cluster = start(3, AS_REDIS);
    let blocked = cluster.send_blocking(0, "BLPOP list 0");
    cluster.world.advance(SECOND);
    kill(&mut cluster, &[1, 2]);
    cluster.world.advance(SECOND);
    let failing = [
        "GET a",
        "SET a 1",
        "INCR a",
        "MGET a b",
        "WATCH a",
        "SET a 1\nGET b\nPING",
        "MULTI\nINCR a\nINCR b\nEXEC",
        "MULTI\nINCR a\nEXEC\nMULTI\nINCR b\nEXEC",
        "EVAL \"return redis.call('incr', KEYS[1])\" 1 a",
        "XREAD STREAMS stream 0",
    ];
    for commands in failing {
        assert_eq!(cluster.try_ask(0, commands), None, "{commands}");
    }
    assert!(error_stats(&mut cluster, 0)[0].starts_with("UNAVAILABLE:"));
    assert_eq!(cluster.ask(0, "PING"), "+PONG\r\n");
    assert!(cluster.ask(0, "GET").starts_with("-ERR wrong number"));
    assert!(cluster.ask(0, "RING CONFIG SET redis-replies no").starts_with('-'), "an operator needs the cause");
    assert!(cluster.ask_at(0, "QUORUM", "GET a").starts_with("-UNAVAILABLE"));
    assert_eq!(cluster.await_reply(&blocked), None);
}

#[test]
fn with_redis_replies_no_acknowledgement_is_dropped() {
    let mut cluster = start(5, &[("redis-replies", "yes"), ("ordering", "slot")]);
    kill(&mut cluster, &[3, 4]);
    cluster.world.advance(5 * SECOND);
    let mut find = |is_served: bool| {
        let mut keys = (0..1000).map(|number| format!("k{number}"));
        keys.find(|key| cluster.ask_at(0, "QUORUM", &format!("GET {key}")).starts_with('$') == is_served).unwrap()
    };
    let lost = find(false);
    let served = find(true);
    let replies = cluster.ask(0, &format!("SET {lost} 1\nINCR {served}"));
    assert!(replies.starts_with("-UNAVAILABLE") && replies.ends_with("\r\n:1\r\n"), "{replies}");
    assert_eq!(cluster.try_ask(0, &format!("CONFIG SET ordering global\nSET {lost} 1\nINCR {served}")), None);
    assert_eq!(cluster.get(0, &served).unwrap(), "1", "no command runs after the one that has failed");
}

#[test]
fn a_script_cannot_close_its_connection_with_an_error() {
    let mut cluster = start(3, AS_REDIS);
    for node in 0..3 {
        let reply = cluster.ask(node, "EVAL \"redis.call('incr', KEYS[1]) return {err='TIMEOUT of my own'}\" 1 a");
        assert_eq!(reply, "-TIMEOUT of my own\r\n");
    }
}

#[test]
fn with_redis_replies_only_an_error_that_is_due_closes_a_connection() {
    let mut cluster = start(3, AS_REDIS);
    kill(&mut cluster, &[1, 2]);
    cluster.world.advance(SECOND);
    for (commands, expected) in [
        ("CLIENT REPLY SKIP\nINCR a\nCLIENT GETNAME\nGET a\nECHO never", "$-1\r\n"),
        ("ECHO before\nCLIENT REPLY SKIP\nGET a\nGET a\nECHO never", "$6\r\nbefore\r\n"),
        ("CLIENT REPLY OFF\nINCR a\nMULTI\nINCR a\nEXEC\nCLIENT REPLY ON\nINCR a\nECHO never", "+OK\r\n"),
    ] {
        let pending = cluster.converse(0, commands);
        assert_eq!(cluster.await_reply(&pending).as_deref(), Some(expected), "{commands}");
    }
}

#[test]
fn with_redis_replies_push_messages_arrive_whole_before_the_close() {
    const MESSAGE: &str = ">3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$12\r\n-TIMEOUT not\r\n";
    let mut cluster = start(3, AS_REDIS);
    let blocked = cluster.converse(0, "HELLO 3\nSUBSCRIBE c\nBLPOP list 0\nECHO never");
    cluster.world.advance(SECOND);
    kill(&mut cluster, &[1, 2]);
    cluster.world.advance(SECOND);
    let publisher = cluster.converse(0, "HELLO 3\nSUBSCRIBE c\nPUBLISH c '-TIMEOUT not'\nGET a\nECHO never");
    let published = cluster.await_reply(&publisher).unwrap();
    assert!(published.ends_with(&format!("{MESSAGE}:2\r\n")), "{published}");
    let received = cluster.await_reply(&blocked).unwrap();
    assert!(received.ends_with(MESSAGE), "{received}");
}
