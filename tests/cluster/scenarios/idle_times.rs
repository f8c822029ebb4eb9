//! The idle times of keys, consumers and pending entries, on which clean-up jobs and XREADGROUP CLAIM act.

use crate::scenarios::key_locks_cluster::SECOND;
use crate::sim::cluster::Cluster;
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::Fault;
use crate::sim::machine::CrashKind;

fn start(nodes: usize) -> Cluster {
    let mut cluster = Cluster::with_nodes(nodes, 9700, &[]);
    cluster.world.advance(SETTLE_TIME);
    cluster.expect_ok(0, "XGROUP CREATE jobs g $ MKSTREAM");
    cluster
}

fn idle_seconds(cluster: &mut Cluster, node: usize, key: &str) -> u64 {
    cluster.ask(node, &format!("OBJECT IDLETIME {key}"))[1..].trim_end().parse().unwrap()
}

#[test]
fn a_read_through_any_node_counts_as_a_use() {
    for nodes in [1, 3, 5] {
        let mut cluster = start(nodes);
        cluster.expect_ok(0, "MSET read 1 unread 1");
        for node in 0..nodes {
            cluster.world.advance(5 * SECOND);
            cluster.ask_at(node, "ONE", "GET read");
            cluster.ask(node, "TTL unread");
            cluster.world.advance(3 * SECOND);
            assert!((2..=3).contains(&idle_seconds(&mut cluster, 0, "read")), "through {node} of {nodes}");
        }
        assert!(idle_seconds(&mut cluster, 0, "unread") >= 8 * nodes as u64 - 1);
    }
}

#[test]
fn a_lookup_by_sort_counts_as_a_use() {
    let mut cluster = start(3);
    cluster.expect_ok(0, "SET weight1 1");
    cluster.ask(0, "RPUSH list 1");
    cluster.world.advance(20 * SECOND);
    cluster.ask(1, "SORT list BY weight*");
    assert!(idle_seconds(&mut cluster, 0, "weight1") <= 1);
}

#[test]
fn uses_that_cannot_be_known_count() {
    let mut cluster = start(4);
    cluster.expect_ok(0, "SET key 1");
    cluster.world.advance(60 * SECOND);
    assert!(idle_seconds(&mut cluster, 0, "key") >= 59);
    assert!(cluster.ask(0, "MULTI\nOBJECT IDLETIME key\nEXEC").ends_with("*1\r\n:0\r\n"));
    cluster.inject(Fault::Die(3, CrashKind::Kill));
    assert_eq!(idle_seconds(&mut cluster, 0, "key"), 0);
    cluster.inject(Fault::Start(3));
    cluster.world.advance(20 * SECOND);
    assert!((1..=20).contains(&idle_seconds(&mut cluster, 0, "key")));
    cluster.get(3, "key");
    cluster.leave(0, &[3]);
    cluster.wait_until_ended(3, 600 * SECOND);
    cluster.world.advance(SECOND);
    assert_eq!(idle_seconds(&mut cluster, 0, "key"), 0);
}

/// The times of the only consumer, in milliseconds.
fn consumer_time(cluster: &mut Cluster, field: &str) -> i64 {
    let info = cluster.ask(0, "XINFO CONSUMERS jobs g");
    let (_, rest) = info.split_once(&format!("\r\n{field}\r\n:")).unwrap();
    rest.lines().next().unwrap().parse().unwrap()
}

#[test]
fn a_consumer_that_only_polls_is_not_idle() {
    let polls = [
        "XREADGROUP GROUP g c STREAMS jobs >",
        "XREADGROUP GROUP g c BLOCK 100 STREAMS jobs >",
        "XAUTOCLAIM jobs g c 1000 0",
    ];
    for nodes in [1, 3] {
        let mut cluster = start(nodes);
        for poll in polls {
            cluster.ask(0, "XGROUP DELCONSUMER jobs g c");
            for round in 0..15 {
                assert!(cluster.ask(round % nodes, poll).starts_with('*'), "{poll}");
                assert!(consumer_time(&mut cluster, "idle") < 6000, "{poll}");
                cluster.world.advance(SECOND);
            }
            assert_eq!(consumer_time(&mut cluster, "inactive"), -1);
        }
    }
}

#[test]
fn most_polls_write_nothing() {
    for nodes in [1, 3] {
        let mut cluster = start(nodes);
        for _ in 0..3 {
            cluster.ask(0, "XREADGROUP GROUP g c BLOCK 100 STREAMS jobs >");
            cluster.world.advance(SECOND);
        }
        assert!(consumer_time(&mut cluster, "idle") > 3000);
    }
}

#[test]
fn a_blocked_consumer_claims_an_entry_once_it_is_idle() {
    for nodes in [1, 3, 5] {
        let mut cluster = start(nodes);
        cluster.ask(0, "XADD jobs 1 f v");
        cluster.ask(0, "XREADGROUP GROUP g crashed STREAMS jobs >");
        let blocked = cluster.send_blocking(nodes - 1, "XREADGROUP GROUP g heir BLOCK 0 CLAIM 5000 STREAMS jobs >");
        cluster.world.advance(4 * SECOND);
        assert!(!blocked.is_answered());
        cluster.world.advance(2 * SECOND);
        assert!(blocked.is_answered());
        let reply = cluster.await_reply(&blocked).unwrap();
        assert!(
            reply.contains("*4\r\n$3\r\n1-0\r\n") && reply.contains("v\r\n:5") && reply.ends_with(":1\r\n"),
            "{reply}"
        );
        let pending = cluster.ask(0, "XPENDING jobs g - + 9");
        assert!(pending.contains("heir") && pending.ends_with(":2\r\n"), "{pending}");
    }
}
