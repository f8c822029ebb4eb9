//! Tests of read-only transactions, which run on the client's node without locks.

use annulus_env::sim::Cached;

use crate::scenarios::anti_entropy::coordinator_counter;
use crate::scenarios::key_locks_cluster::{MS, SECOND};
use crate::sim::cluster::Cluster;
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::{CrashKind, PauseKind};

const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
const READ_ALL: &str = "MULTI\nGET a\nGET b\nMGET c d e f\nEXEC";
const READ_UNDECLARED: &str = "EVAL_RO \"return redis.call('mget', 'a', 'b', 'c', 'd', 'e', 'f')\" 1 a";

/// A cluster in which each of [`KEYS`] is 100.
fn found(nodes: usize, seed: u64) -> Cluster {
    let mut cluster = Cluster::with_nodes(nodes, seed, &[]);
    cluster.world.advance(SETTLE_TIME);
    KEYS.iter().for_each(|key| cluster.expect_ok(0, &format!("SET {key} 100")));
    cluster.world.advance(SECOND / 2);
    cluster
}

fn sum(reply: &str) -> u64 {
    reply.lines().filter_map(|line| line.parse::<u64>().ok()).sum()
}

fn total(cluster: &mut Cluster, counter: &str) -> u64 {
    cluster.nodes().into_iter().map(|node| coordinator_counter(cluster, node, counter)).sum()
}

fn delay_links(cluster: &mut Cluster, ms: u64) {
    [(0, 1), (0, 2), (1, 2)].into_iter().for_each(|(one, other)| cluster.inject(Fault::Delay(one, other, ms)));
}

#[test]
fn reads_without_locks_see_no_half_of_a_transfer() {
    for nodes in [3, 5] {
        let mut cluster = found(nodes, 5340);
        // A whole transfer fits between the answers of a near replica and those of a far one.
        (2..nodes).for_each(|far| cluster.inject(Fault::Delay(0, far, 12)));
        let mut reads = Vec::new();
        for round in 0..12 {
            let transfer = format!("MULTI\nDECR {}\nINCR {}\nEXEC", KEYS[round % 6], KEYS[(round + 1 + round / 6) % 6]);
            for step in 0..10 {
                if step == 4 {
                    cluster.send(round % nodes, &transfer);
                }
                let node = if step % 2 == 0 { 0 } else { (round + step) % nodes };
                reads.push(cluster.send(node, if step % 3 == 0 { READ_UNDECLARED } else { READ_ALL }));
                cluster.world.advance(3 * MS);
            }
            cluster.world.advance(150 * MS);
        }
        for read in &reads {
            let reply = cluster.await_reply(read).unwrap();
            assert_eq!(sum(&reply), 600, "{nodes} nodes: {reply}");
        }
        assert!(total(&mut cluster, "read_only_txns") > 60, "{nodes} nodes");
    }
}

#[test]
fn read_only_transaction_needs_no_fsync_and_no_log() {
    for nodes in [3, 5] {
        let mut cluster = found(nodes, 5341);
        let batches = total(&mut cluster, "txn_batches");
        (0..nodes).for_each(|node| cluster.world.slow_down(node_name(node), 20 * SECOND));
        for node in 0..nodes {
            assert_eq!(sum(&cluster.ask(node, READ_ALL)), 600);
            assert_eq!(sum(&cluster.ask(node, READ_UNDECLARED)), 600);
            assert_eq!(cluster.ask(node, "SINTER s t"), "*0\r\n");
        }
        assert_eq!(total(&mut cluster, "txn_batches"), batches);
        assert_eq!(total(&mut cluster, "read_only_txns"), 3 * nodes as u64);
    }
}

#[test]
fn read_only_transaction_takes_one_round_trip_on_three_nodes() {
    let mut cluster = found(3, 5342);
    delay_links(&mut cluster, 9);
    // Some reads are hedged, because the links used to be faster.
    let times = (0..20).map(|_| {
        let begun = cluster.world.elapsed();
        assert_eq!(sum(&cluster.ask(0, READ_ALL)), 600);
        cluster.world.elapsed() - begun
    });
    assert!(times.min().unwrap() < 36 * MS);
}

#[test]
fn frozen_or_dead_replica_stalls_no_read_only_transaction() {
    for nodes in [3, 5] {
        let mut cluster = found(nodes, 5343);
        for frozen in 1..nodes {
            cluster.inject(Fault::Pause(frozen, PauseKind::Process));
            let begun = cluster.world.elapsed();
            assert_eq!(sum(&cluster.ask(0, READ_ALL)), 600);
            assert!(cluster.world.elapsed() - begun < 300 * MS, "node {frozen} of {nodes}");
            cluster.inject(Fault::GoOn(frozen));
            cluster.world.advance(SECOND / 2);
        }
        cluster.inject(Fault::Die(1, CrashKind::Kill));
        assert_eq!(sum(&cluster.ask(0, READ_ALL)), 600);
        assert_eq!(coordinator_counter(&mut cluster, 0, "read_only_txns"), nodes as u64);
    }
}

#[test]
fn read_only_transaction_meets_a_level_above_quorum() {
    let mut cluster = found(3, 5344);
    assert_eq!(sum(&cluster.ask(0, &format!("CONSISTENCY READ ALL\n{READ_ALL}"))), 600);
    cluster.inject(Fault::Die(1, CrashKind::Kill));
    cluster.world.advance(SECOND);
    for level in ["ALL", "THREE"] {
        let reply = cluster.ask(0, &format!("CONSISTENCY READ {level}\n{READ_ALL}"));
        assert_eq!(reply.matches("-UNAVAILABLE").count(), 3, "{reply}");
    }
}

#[test]
fn read_only_transaction_repairs_a_stale_local_replica() {
    let mut cluster = found(3, 5345);
    cluster.inject(Fault::Hold(0, 1));
    cluster.expect_ok(1, "SET b 101");
    assert_eq!(sum(&cluster.ask(0, READ_ALL)), 601);
    assert_eq!(cluster.local_get(0, "b").as_deref(), Some("101"));
    assert_eq!(coordinator_counter(&mut cluster, 0, "read_only_txns"), 1);
}

#[test]
fn read_only_transaction_has_an_expiry_confirmed() {
    let mut cluster = found(3, 5346);
    cluster.expect_ok(0, "SET a 100 PX 50");
    cluster.world.advance(100 * MS);
    let writes = total(&mut cluster, "writes");
    assert_eq!(sum(&cluster.ask(0, READ_ALL)), 500);
    assert!(total(&mut cluster, "writes") > writes, "the leader has written no delete marker");
    assert_eq!(total(&mut cluster, "read_only_txns"), 1);
}

#[test]
fn replicas_read_large_collections_without_locks_and_count_them_once() {
    let mut cluster = found(5, 5347);
    let fields = String::from_iter((0..500).map(|field| format!(" field-{field} {field:020}")));
    assert_eq!(cluster.ask(0, &format!("HSET {{h}}{fields}")), ":500\r\n");
    // These push the hash out of the memtable.
    for filler in 0..6 {
        cluster
            .ask(0, &format!("EVAL \"redis.call('setrange', KEYS[1], 0, string.rep('x', 900001))\" 1 {{h}}{filler}"));
    }
    cluster.world.advance(SECOND);
    for node in 0..5 {
        cluster.world.machine(node_name(node)).disk().set_cached(Cached::Never);
        cluster.expect_ok(node, "CONFIG RESETSTAT");
        let reply = cluster.ask(node, "MULTI\nGET a\nLLEN a\nHGET {h} field-7\nHGET {h} field-400\nGET none\nEXEC");
        assert_eq!(sum(&reply), 507, "{reply}");
        if coordinator_counter(&mut cluster, node, "read_only_txns") == 1 {
            let info = cluster.ask(node, "INFO everything");
            for line in ["keyspace_hits:3", "keyspace_misses:1", "errorstat_WRONGTYPE:count=1"] {
                assert!(info.lines().any(|other| other == line), "{line}: {info}");
            }
        }
    }
    assert_eq!(total(&mut cluster, "read_only_txns"), 3);
    assert_eq!(total(&mut cluster, "read_only_fallbacks"), 2);
}
