//! Tests that the script caches of all nodes act as one.

use std::time::Duration;

use crate::scenarios::wakeups::{info, total};
use crate::sim::cluster::Cluster;
use crate::sim::faults::Fault;
use crate::sim::machine::{CrashKind, PauseKind};

const SECOND: Duration = Duration::from_secs(1);
const SCRIPT: &str = "\"return KEYS[1]\"";
const SHA: &str = "4a2267357833227dd98abdedb8cf24b15a986445";
const UNKNOWN_SHA: &str = "0000000000000000000000000000000000000000";
const RESULT: &str = "$1\r\nk\r\n";
const NO_SCRIPT: &str = "-NOSCRIPT No matching script. Please use EVAL.\r\n";

fn start_cluster(nodes: usize, seed: u64) -> Cluster {
    Cluster::with_nodes(nodes, seed, &[])
}

fn run(cluster: &mut Cluster, node: usize) -> String {
    cluster.ask(node, &format!("EVALSHA {SHA} 1 k"))
}

#[test]
fn script_cached_through_one_node_is_known_on_all_until_flushed() {
    let mut cluster = start_cluster(5, 3641);
    let loads =
        [format!("SCRIPT LOAD {SCRIPT}"), format!("EVAL {SCRIPT} 0"), format!("MULTI\nSCRIPT LOAD {SCRIPT}\nEXEC")];
    let uses = [
        (format!("EVALSHA {SHA} 1 k"), RESULT),
        (format!("evalsha_ro {} 1 k", SHA.to_uppercase()), RESULT),
        (format!("MULTI\nSET k 1\nEVALSHA {SHA} 1 k\nEXEC"), "*2\r\n+OK\r\n$1\r\nk\r\n"),
        (format!("SCRIPT EXISTS {UNKNOWN_SHA} {SHA} short"), "*3\r\n:0\r\n:1\r\n:0\r\n"),
        (format!("MULTI\nSCRIPT EXISTS {SHA}\nEXEC"), "*1\r\n*1\r\n:1\r\n"),
    ];
    let cases = loads.iter().flat_map(|load| uses.iter().map(move |used| (load, used)));
    for (round, (load, (command, expected))) in cases.enumerate() {
        cluster.ask(round % 5, load);
        for node in 0..5 {
            let reply = cluster.ask(node, command);
            assert!(reply.ends_with(expected), "{load:?}, then {command:?} at {node}: {reply}");
        }
        if round % 2 == 0 {
            cluster.expect_ok((round + 1) % 5, "SCRIPT FLUSH");
        } else {
            cluster.ask((round + 1) % 5, "MULTI\nSCRIPT FLUSH ASYNC\nEXEC");
            cluster.world.advance(SECOND / 100);
        }
        (0..5).for_each(|node| assert_eq!(run(&mut cluster, node), NO_SCRIPT, "round {round}, node {node}"));
    }
}

#[test]
fn loaded_script_outlives_its_node_and_reaches_absent_and_new_ones() {
    let mut cluster = start_cluster(3, 3642);
    cluster.inject(Fault::Die(2, CrashKind::Kill));
    cluster.world.advance(SECOND);
    assert_eq!(cluster.ask(0, &format!("SCRIPT LOAD {SCRIPT}")), format!("$40\r\n{SHA}\r\n"));
    cluster.inject(Fault::Die(0, CrashKind::Kill));
    cluster.inject(Fault::Start(0));
    cluster.inject(Fault::Start(2));
    cluster.world.advance(5 * SECOND);
    let new = cluster.join(1);
    cluster.world.advance(10 * SECOND);
    for node in [2, new, 0] {
        assert_eq!([run(&mut cluster, node), run(&mut cluster, node)], [RESULT; 2], "node {node}");
        assert_eq!(info(&mut cluster, node, "coordinated_script_lookups"), 1);
    }
    assert_eq!(total(&mut cluster, "coordinated_scripts_fetched"), 3);
}

#[test]
fn hanging_node_delays_script_commands_only_briefly() {
    let mut cluster = start_cluster(3, 3643);
    cluster.ask(0, &format!("EVAL {SCRIPT} 0"));
    cluster.inject(Fault::Pause(2, PauseKind::Process));
    for (command, expected, limit) in [
        (format!("SCRIPT EXISTS {SHA}"), "*1\r\n:1\r\n", SECOND / 20),
        (format!("EVALSHA {UNKNOWN_SHA} 0"), NO_SCRIPT, SECOND / 2),
        // By now the node is known to hang.
        (format!("EVALSHA {UNKNOWN_SHA} 0"), NO_SCRIPT, SECOND / 20),
        ("SCRIPT FLUSH".to_owned(), "+OK\r\n", SECOND / 20),
    ] {
        let begun = cluster.world.elapsed();
        assert_eq!(cluster.ask(1, &command), expected);
        assert!(cluster.world.elapsed() - begun < limit, "{command}: {:?}", cluster.world.elapsed() - begun);
    }
}

#[test]
fn many_clients_that_miss_one_script_cause_few_lookups() {
    let mut cluster = start_cluster(3, 3644);
    cluster.ask(0, &format!("EVAL {SCRIPT} 0"));
    cluster.inject(Fault::Delay(0, 1, 10));
    let calls: Vec<_> = (0..100).map(|_| cluster.send(1, &format!("EVALSHA {SHA} 0"))).collect();
    assert!(calls.iter().all(|call| cluster.await_reply(call).as_deref() == Some("$-1\r\n")));
    assert!((1..=8).contains(&info(&mut cluster, 1, "coordinated_script_lookups")));
}

#[test]
fn source_is_forwarded_only_to_a_leader_that_lacks_it() {
    const PADDING: usize = 50_000;
    let mut cluster = start_cluster(3, 3644);
    // Its own NOSCRIPT error must not be taken for the leader's, or it would run twice.
    let body = format!("redis.call('INCR', KEYS[1]) return redis.error_reply('{}')", NO_SCRIPT[1..].trim_end());
    let load = format!("SCRIPT LOAD \"{body} --{}\"", "x".repeat(PADDING));
    let sha = cluster.ask(0, &load).lines().nth(1).unwrap().to_owned();
    let bytes_of_call = |cluster: &mut Cluster, node: usize| {
        let before = cluster.world.network.sent_bytes();
        assert_eq!(cluster.ask(node, &format!("EVALSHA {sha} 1 k")), NO_SCRIPT);
        cluster.world.network.sent_bytes() - before
    };
    (0..3).for_each(|node| assert!(bytes_of_call(&mut cluster, node) < PADDING / 2, "node {node}"));
    for restarted in 0..3 {
        cluster.ask(0, &load);
        cluster.inject(Fault::Die(restarted, CrashKind::Kill));
        cluster.inject(Fault::Start(restarted));
        cluster.world.advance(10 * SECOND);
        let entry = (restarted + 1) % 3;
        bytes_of_call(&mut cluster, entry);
        assert!(bytes_of_call(&mut cluster, entry) < PADDING / 2, "node {restarted}");
    }
    assert_eq!(cluster.ask(0, "GET k"), "$1\r\n9\r\n");
}
