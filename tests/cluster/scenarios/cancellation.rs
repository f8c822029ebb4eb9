//! Tests that a request which is dropped half way, as when its sender's connection closes, leaves nothing half done.

use tokio::time::timeout;

use crate::scenarios::key_locks_cluster::{KEY_IN_FIRST_SLOT, MS, SECOND, preference_list};
use crate::scenarios::notifications;
use crate::sim::cluster::Cluster;
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;

/// Makes each round trip of `node` take 20 ms, so that a fault can come between any two.
fn slow_down_links(cluster: &mut Cluster, node: usize) {
    for other in (0..3).filter(|other| *other != node) {
        cluster.inject(Fault::Delay(node, other, 10));
    }
}

#[test]
fn committed_transaction_publishes_its_events_although_its_request_was_dropped() {
    // The subscriber is on the third node.
    let mut cluster = notifications::start(1, "PSUBSCRIBE __keyspace@0__:*\r\n");
    let executor = 0;
    let origin = 1;
    let mut keys = (0..).map(|number| format!("k{number}"));
    let key = keys.find(|key| preference_list(&mut cluster, key)[0] == executor).unwrap();
    let increment = format!("EVAL \"return redis.call('incr',KEYS[1])\" 1 {key}");
    slow_down_links(&mut cluster, executor);
    let mut answered = 0;
    for delay_ms in (10..90).step_by(8) {
        assert!(cluster.ask(origin, &increment).starts_with(':'));
        let pending = cluster.send(origin, &increment);
        cluster.world.advance(delay_ms * MS);
        cluster.inject(Fault::Die(origin, CrashKind::Kill));
        answered += 1 + usize::from(cluster.await_reply(&pending).is_some());
        cluster.world.advance(SECOND);
        cluster.inject(Fault::Start(origin));
        cluster.world.advance(4 * SECOND);
    }
    let committed: usize = cluster.get(executor, &key).unwrap().parse().unwrap();
    assert!(committed > answered, "no request was dropped during its commit");
    assert_eq!(notifications::heard(&cluster), vec!["incrby"; committed]);
}

#[test]
fn evictions_are_reported_although_their_request_was_dropped() {
    const KEYS: u64 = 100;
    for delay_ms in (0..90).step_by(15) {
        let mut cluster = Cluster::with_nodes(3, 1, &[]);
        cluster.world.advance(SETTLE_TIME);
        let [leader, sender, _] = preference_list(&mut cluster, "tag");
        for number in 0..KEYS {
            cluster.expect_ok(leader, &format!("SETEX {{tag}}{number} 1000 {}", "x".repeat(8 << 10)));
        }
        slow_down_links(&mut cluster, leader);
        cluster.expect_ok(leader, "RING CONFIG SET max-data-bytes 300KB maxmemory-policy allkeys-random");
        while evicted_keys(&mut cluster, leader) == 0 {
            assert!(cluster.world.elapsed() < 60 * SECOND, "nothing is evicted");
        }
        cluster.world.advance(delay_ms * MS);
        cluster.inject(Fault::Die(sender, CrashKind::Kill));
        let evicted_before = evicted_keys(&mut cluster, leader);
        cluster.world.advance(5 * SECOND);
        let evicted = evicted_keys(&mut cluster, leader);
        assert!(evicted_before < evicted, "eviction had ended after {delay_ms} ms");
        assert_eq!(cluster.ask(leader, "DBSIZE"), format!(":{}\r\n", KEYS - evicted), "after {delay_ms} ms");
    }
}

fn evicted_keys(cluster: &mut Cluster, node: usize) -> u64 {
    let info = cluster.ask(node, "INFO stats");
    info.lines().find_map(|line| line.strip_prefix("evicted_keys:")).unwrap().parse().unwrap()
}

#[test]
fn dropped_start_of_a_backup_leaves_no_snapshot_open() {
    let mut cluster = Cluster::with_nodes(3, 1, &[]);
    cluster.world.advance(SETTLE_TIME);
    let [executor, ..] = preference_list(&mut cluster, KEY_IN_FIRST_SLOT);
    slow_down_links(&mut cluster, executor);
    for delay_ms in (0..).step_by(4) {
        let started = cluster
            .world
            .with_backups(node_name(executor), |backups| async move { timeout(delay_ms * MS, backups.start()).await });
        if let Ok(start) = started {
            start.unwrap();
            return;
        }
        cluster.world.advance(SECOND);
        for node in 0..3 {
            let stats = cluster.world.with_backups(node_name(node), |backups| async move { backups.stats() });
            assert_eq!(stats.open, 0, "on {} after {delay_ms} ms", node_name(node));
        }
    }
}
