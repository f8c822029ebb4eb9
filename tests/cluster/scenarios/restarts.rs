//! A restarted node that the other members reach before it reaches them.

use std::time::Duration;

use crate::sim::cluster::Cluster;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;
use crate::sim::net::ip;
use crate::sim::trio::Trio;

const SECOND: Duration = Duration::from_secs(1);
/// Longer than a starting node waits for its peers.
const CONNECT_DELAY: Duration = Duration::from_millis(1800);

/// Starts a dead node whose own connections are slow to open, and returns when they begin to.
fn start_with_slow_connects(cluster: &mut Cluster, node: usize) -> Duration {
    cluster.world.network.delay_connects(ip(node_name(node)), CONNECT_DELAY);
    cluster.inject(Fault::Start(node));
    cluster.world.elapsed() + CONNECT_DELAY
}

#[test]
fn starting_node_fails_no_forwarded_command() {
    let mut trio = Trio::found(4101);
    trio.world.advance(3 * SECOND);
    trio.inject(Fault::Die(0, CrashKind::Kill));
    trio.world.advance(SECOND / 10);
    let end = start_with_slow_connects(&mut trio, 0) + SECOND;
    for key in 0.. {
        assert_eq!(trio.ask(2, &format!("INCR count{key}")), ":1\r\n", "{}", trio.world.events.text());
        if trio.world.elapsed() > end {
            break;
        }
    }
}

#[test]
fn starting_node_answers_no_quorum_read_from_restored_data() {
    let mut trio = Trio::found(4102);
    trio.expect_ok(0, "SET k old");
    trio.world.advance(2 * SECOND);
    trio.inject(Fault::Die(0, CrashKind::Kill));
    let copy = trio.world.machine(node_name(0)).copy_disk();
    trio.inject(Fault::Start(0));
    trio.wait_for_all();
    trio.world.advance(3 * SECOND);
    // The third node misses this write, and its hint is lost with the first node's data.
    trio.inject(Fault::Die(2, CrashKind::Kill));
    trio.expect_ok(0, "SET k new");
    trio.inject(Fault::Die(0, CrashKind::Kill));
    trio.inject(Fault::Die(1, CrashKind::Kill));
    trio.world.machine(node_name(0)).set_disk(copy);
    trio.inject(Fault::Start(2));
    trio.world.advance(SECOND / 5);
    let end = start_with_slow_connects(&mut trio, 0) + SECOND;
    while trio.world.elapsed() < end {
        let reply = trio.ask(2, "GET k");
        assert!(reply.starts_with('-'), "{reply}\n{}", trio.world.events.text());
        trio.world.advance(SECOND / 100);
    }
}

/// The node knows the time of its last write only to within a minute, so it cannot tell whether the flush is later.
#[test]
fn node_that_missed_a_flush_counts_no_flushed_key() {
    for (nodes, death) in [(3, CrashKind::Kill), (5, CrashKind::Power)] {
        let mut cluster = Cluster::with_nodes(nodes, 9209, &[]);
        let writes = Vec::from_iter((0..1500).map(|key| format!("SET k{key} v EX {}", 1000 + key))).join("\n");
        assert_eq!(cluster.ask(2, &writes), "+OK\r\n".repeat(1500));
        cluster.ask(2, "SELECT 1\nSET kept v");
        cluster.world.advance(Duration::from_secs(2));
        cluster.inject(Fault::Die(2, death));
        cluster.retry_until_ok(0, "QUORUM", "FLUSHDB");
        cluster.world.advance(Duration::from_secs(2));
        cluster.inject(Fault::Start(2));
        cluster.wait_for_all();
        let keyspace = cluster.ask(2, "INFO keyspace");
        assert!(!keyspace.contains("db0:"), "{keyspace}");
        for node in cluster.nodes() {
            assert_eq!(cluster.ask(node, "DBSIZE\nSELECT 1\nDBSIZE"), ":0\r\n+OK\r\n:1\r\n", "through {node}");
        }
        assert_eq!(cluster.ask_at(2, "ALL", "SET k1 new"), "+OK\r\n");
        assert_eq!(cluster.ask(2, "DBSIZE"), ":1\r\n");
    }
}
