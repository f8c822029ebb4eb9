//! Tests of locking large records while replicas miss pings.

use crate::scenarios::key_locks_cluster::{LockCluster, MS, SECOND, find_key, incr_both, preference_list};
use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::Fault;
use crate::sim::machine::{CrashKind, PauseKind};

const BYTES: usize = 2 << 20;
const SETTINGS: Overrides = &[("memtable-bytes", "64MB")];
const DELETE: &str = "EVAL \"return redis.call('del',unpack(KEYS))\"";

fn set_large(cluster: &mut Cluster, node: usize, key: &str) {
    let script = format!("return redis.call('set',KEYS[1],string.rep('x',{BYTES}),'ex',1000)");
    cluster.expect_ok(node, &format!("EVAL \"{script}\" 1 {key}"));
    cluster.world.advance(3 * SECOND);
}

/// Returns a cluster and the preference list of its large key `k`.
fn with_large_key(nodes: usize) -> (Cluster, [usize; 3]) {
    let mut cluster = Cluster::with_nodes(nodes, 79, SETTINGS);
    cluster.world.advance(SETTLE_TIME);
    set_large(&mut cluster, 0, "k");
    let replicas = preference_list(&mut cluster, "k");
    (cluster, replicas)
}

/// Runs `commands` while the `paused` nodes miss pings. Returns the replies, and how many copies of the record were sent.
fn ask_during_pause(cluster: &mut Cluster, node: usize, commands: &str, paused: &[usize]) -> (String, usize) {
    let before = cluster.world.network.sent_bytes();
    paused.iter().for_each(|node| cluster.inject(Fault::Pause(*node, PauseKind::Process)));
    let pending = cluster.send(node, commands);
    cluster.world.advance(800 * MS);
    paused.iter().for_each(|node| cluster.inject(Fault::GoOn(*node)));
    let replies = cluster.await_reply(&pending).unwrap();
    cluster.world.advance(SECOND);
    (replies, (cluster.world.network.sent_bytes() - before) / BYTES)
}

#[test]
fn two_paused_replicas_send_the_record_once_each() {
    for nodes in [3, 5] {
        let (mut cluster, [leader, b, c]) = with_large_key(nodes);
        let (replies, copies) = ask_during_pause(&mut cluster, leader, &format!("{DELETE} 1 k"), &[b, c]);
        assert_eq!((&*replies, copies), (":1\r\n", 2), "{nodes} nodes");
    }
}

#[test]
fn paused_replica_sends_the_record_once_while_another_is_down() {
    for nodes in [3, 5] {
        let (mut cluster, [leader, b, c]) = with_large_key(nodes);
        cluster.inject(Fault::Die(c, CrashKind::Kill));
        cluster.world.advance(10 * SECOND);
        let (replies, copies) = ask_during_pause(&mut cluster, leader, &format!("{DELETE} 1 k\nINCR k"), &[b]);
        assert_eq!((&*replies, copies), (":1\r\n:1\r\n", 1), "{nodes} nodes");
    }
}

#[test]
fn executor_without_a_copy_asks_paused_replicas_once() {
    let LockCluster { mut cluster, log, replicas, x, y, .. } = LockCluster::found(SETTINGS);
    set_large(&mut cluster, replicas[0], &x);
    let (replies, copies) = ask_during_pause(&mut cluster, log[0], &format!("{DELETE} 2 {x} {y}"), &replicas);
    assert_eq!((&*replies, copies), (":2\r\n", 3));
}

#[test]
fn paused_leader_of_a_large_key_is_not_waited_for() {
    let LockCluster { mut cluster, log, replicas, x, y, .. } = LockCluster::found(SETTINGS);
    set_large(&mut cluster, replicas[0], &x);
    cluster.inject(Fault::Pause(replicas[0], PauseKind::Process));
    let pending = cluster.send(log[0], &format!("{DELETE} 2 {x} {y}"));
    cluster.world.advance(SECOND);
    assert!(pending.is_answered());
    assert_eq!(cluster.await_reply(&pending).unwrap(), ":2\r\n");
}

#[test]
fn hung_replicas_of_a_small_key_fail_no_transaction_on_other_keys() {
    let LockCluster { mut cluster, log, replicas, x, y, .. } = LockCluster::found(SETTINGS);
    let is_healthy = |list: [usize; 3]| list.iter().all(|node| !replicas.contains(node));
    let [a, b] = [log[0], log[1]].map(|leader| find_key(&mut cluster, |list| list[0] == leader && is_healthy(list)));
    assert_eq!(cluster.ask(log[0], &incr_both(&a, &b)), ":1\r\n");
    replicas.into_iter().for_each(|node| cluster.inject(Fault::Pause(node, PauseKind::Process)));
    cluster.send(log[0], &incr_both(&x, &y));
    assert_eq!(cluster.ask(log[0], &incr_both(&a, &b)), ":2\r\n");
}
