//! Tests that restored replicas never outvote an intact one, and that only their own partitions wait for it.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use annulus_env::sim::SimDisk;
use annulus_kv::ledger::Ledger;

use crate::scenarios::key_locks_cluster::{find_key, incr_both, replicas_first};
use crate::sim::cluster::Cluster;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;

const SECOND: Duration = Duration::from_secs(1);

const COUNTER: &str = "{n}";

pub(super) fn snapshot(cluster: &mut Cluster, node: usize) -> SimDisk {
    let disk = cluster.world.machine(node_name(node)).copy_disk();
    Ledger::open(Arc::new(disk.clone()), Path::new("/data")).unwrap().mark_restored(1).unwrap();
    disk
}

/// Returns five nodes, with the replicas of a counter first. Only the second has its value of 20. The third is down, and
/// so are those at `restored_positions`, which have older snapshots.
fn lose_increments(seed: u64, restored_positions: &[usize]) -> (Cluster, [usize; 5]) {
    let mut cluster = Cluster::with_nodes(5, seed, &[]);
    let nodes = replicas_first(&mut cluster, COUNTER);
    let [_, intact, stale, ..] = nodes;
    let restored: Vec<_> = restored_positions.iter().map(|position| nodes[*position]).collect();
    cluster.expect_ok(intact, &format!("SET {COUNTER} 0"));
    cluster.world.advance(2 * SECOND);
    let disks: Vec<_> = restored.iter().map(|node| snapshot(&mut cluster, *node)).collect();
    cluster.inject(Fault::Die(stale, CrashKind::Kill));
    cluster.world.advance(SECOND);
    assert_eq!(cluster.ask(intact, &format!("INCRBY {COUNTER} 20")), ":20\r\n");
    for (&node, disk) in restored.iter().zip(disks) {
        if node != stale {
            cluster.inject(Fault::Die(node, CrashKind::Kill));
        }
        cluster.world.machine(node_name(node)).set_disk(disk);
    }
    (cluster, nodes)
}

fn start(cluster: &mut Cluster, nodes: &[usize]) {
    nodes.iter().for_each(|node| cluster.inject(Fault::Start(*node)));
    cluster.world.advance(10 * SECOND);
}

#[track_caller]
fn assert_unavailable(cluster: &mut Cluster, nodes: &[usize]) {
    let script = incr_both(COUNTER, &format!("{COUNTER}other"));
    for &node in nodes {
        for command in ["GET #", "INCR #", "SET # 5", "MGET # #", &script] {
            let reply = cluster.ask(node, &command.replace('#', COUNTER));
            let names_remedy = reply.contains("RING UNQUARANTINE on ");
            assert!(reply.starts_with("-UNAVAILABLE") && names_remedy, "{command} on {node}: {reply}");
        }
        assert_eq!(cluster.local_get(node, COUNTER).as_deref(), Some("0"));
    }
}

#[track_caller]
fn wait_until_repaired(cluster: &mut Cluster) {
    cluster.wait_for_all();
    let end = cluster.world.elapsed() + 90 * SECOND;
    for node in cluster.nodes() {
        while !cluster.ask(node, "INFO persistence").contains("data_setback:none") {
            assert!(cluster.world.elapsed() < end, "{}", cluster.ask(node, "RING"));
            cluster.world.advance(SECOND);
        }
    }
}

#[test]
fn restored_replica_does_not_count_in_a_minority() {
    let (mut cluster, [restored, intact, stale, fourth, fifth]) = lose_increments(5211, &[0]);
    for other in [intact, fourth, fifth] {
        [restored, stale].into_iter().for_each(|node| cluster.inject(Fault::Cut(node, other)));
    }
    start(&mut cluster, &[restored, stale]);
    assert_unavailable(&mut cluster, &[restored, stale]);
    cluster.inject(Fault::Heal);
    wait_until_repaired(&mut cluster);
    assert_eq!(cluster.ask(stale, &format!("INCR {COUNTER}")), ":21\r\n");
}

#[test]
fn quarantine_ends_for_each_partition_separately() {
    let (mut cluster, [restored, intact, stale, fourth, fifth]) = lose_increments(5212, &[0, 3]);
    cluster.inject(Fault::Die(intact, CrashKind::Kill));
    start(&mut cluster, &[restored, stale, fourth]);
    assert_unavailable(&mut cluster, &[restored, stale, fifth]);
    let compared = find_key(&mut cluster, |replicas| replicas.contains(&restored) && !replicas.contains(&intact));
    let other = replicas_first(&mut cluster, &compared).into_iter().find(|node| *node != restored).unwrap();
    cluster.inject(Fault::Die(other, CrashKind::Kill));
    cluster.world.advance(SECOND);
    assert_eq!(cluster.ask(restored, &format!("INCR {compared}")), ":1\r\n");
}

#[test]
fn restored_majority_waits_for_the_intact_replica() {
    let (mut cluster, [restored, intact, stale, _, fifth]) = lose_increments(5213, &[0, 2]);
    cluster.inject(Fault::Die(intact, CrashKind::Kill));
    start(&mut cluster, &[restored, stale]);
    assert_unavailable(&mut cluster, &[restored, stale, fifth]);
    // The restored replicas answer first, and their comparison takes long.
    [restored, stale].into_iter().for_each(|node| cluster.inject(Fault::Delay(node, intact, 20)));
    cluster.inject(Fault::Start(intact));
    cluster.wait_for_all();
    cluster.world.advance(SECOND);
    assert_eq!(cluster.ask(stale, &format!("INCR {COUNTER}")), ":21\r\n");
    assert!(cluster.ask(stale, "RING UNQUARANTINE").starts_with("-ERR all other replicas are reachable"));
    assert_eq!(cluster.ask(stale, "RING UNQUARANTINE NOW"), "-ERR syntax error\r\n");
    cluster.expect_ok(stale, "RING UNQUARANTINE FORCE");
}

#[test]
fn operator_accepts_the_loss_and_removes_the_dead_replica() {
    let (mut cluster, [restored, intact, stale, ..]) = lose_increments(5214, &[0]);
    cluster.inject(Fault::Die(intact, CrashKind::Kill));
    start(&mut cluster, &[restored, stale]);
    assert_eq!(cluster.ask(stale, "RING UNQUARANTINE"), "-ERR this node is not quarantined\r\n");
    (0..2).for_each(|_| cluster.expect_ok(restored, "RING UNQUARANTINE"));
    cluster.world.advance(SECOND / 4);
    assert_eq!(cluster.ask(stale, &format!("INCR {COUNTER}")), ":1\r\n");
    assert!(cluster.ask(restored, "RING").contains("reads may be stale"));
    cluster.leave(stale, &[intact]);
    let is_repaired = (0..90).any(|_| {
        cluster.world.advance(SECOND);
        cluster.ask(restored, "INFO persistence").contains("data_setback:none")
    });
    assert!(is_repaired, "{}", cluster.ask(restored, "RING"));
    assert_eq!(cluster.get(restored, COUNTER).as_deref(), Some("1"));
}

#[test]
fn isolated_snapshot_serves_level_one() {
    let (mut cluster, [restored, ..]) = lose_increments(5215, &[0]);
    cluster.isolate(restored);
    start(&mut cluster, &[restored]);
    assert_eq!(cluster.local_get(restored, COUNTER).as_deref(), Some("0"));
    assert_eq!(cluster.ask_at(restored, "ONE", &format!("SET {COUNTER}other v")), "+OK\r\n");
    assert!(cluster.ask(restored, &format!("GET {COUNTER}")).starts_with("-UNAVAILABLE"));
}

/// Each snapshot has more of a large list, which only a leader can pass on, and is taken during a transaction.
#[test]
fn all_nodes_are_restored_from_snapshots_of_different_ages() {
    let mut cluster = Cluster::with_nodes(3, 5216, &[]);
    cluster.world.advance(2 * SECOND);
    let push = format!("RPUSH list{}", format!(" {}", "x".repeat(200)).repeat(200));
    let disks = [0, 1, 2].map(|node| {
        assert_eq!(cluster.ask_at(0, "ALL", &push), format!(":{}\r\n", 200 * (node + 1)));
        assert_eq!(cluster.ask_at(0, "ALL", "INCR count"), format!(":{}\r\n", node + 1));
        let pending = cluster.send(0, &incr_both("a", "b"));
        cluster.world.advance(SECOND / 100);
        let disk = snapshot(&mut cluster, node);
        cluster.await_reply(&pending);
        disk
    });
    for (node, disk) in disks.into_iter().enumerate() {
        cluster.inject(Fault::Die(node, CrashKind::Kill));
        cluster.world.machine(node_name(node)).set_disk(disk);
    }
    (0..3).for_each(|node| cluster.inject(Fault::Start(node)));
    cluster.wait_for_all();
    assert_eq!(cluster.ask(0, "INCR count"), ":4\r\n");
    assert_eq!(cluster.ask(0, &incr_both("c", "d")), ":1\r\n");
    assert_eq!(cluster.ask(0, "KEYS count"), "*1\r\n$5\r\ncount\r\n");
    wait_until_repaired(&mut cluster);
    cluster.world.advance(SECOND);
    cluster.inject(Fault::Die(2, CrashKind::Kill));
    assert_eq!(cluster.ask(0, "LLEN list"), ":600\r\n");
    assert_eq!(cluster.get(0, "a"), cluster.get(0, "b"));
}

#[test]
fn quarantine_between_data_centres_repairs_many_partitions_per_round_trip() {
    const PARTITIONS: u128 = 1024;
    const DELAY_MS: u64 = 30;
    let mut cluster = Cluster::in_data_centres(&["east", "north", "west"], 5217, &[]);
    cluster.world.advance(5 * SECOND);
    let disk = snapshot(&mut cluster, 0);
    let keys: Vec<_> = (0..100).map(|key| format!("k{key}")).collect();
    keys.iter().for_each(|key| assert_eq!(cluster.ask_at(1, "ALL", &format!("SET {key} v")), "+OK\r\n"));
    cluster.inject(Fault::Die(0, CrashKind::Kill));
    cluster.world.machine(node_name(0)).set_disk(disk);
    [1, 2].into_iter().for_each(|other| cluster.inject(Fault::Delay(0, other, DELAY_MS)));
    let started = cluster.world.elapsed();
    cluster.inject(Fault::Start(0));
    wait_until_repaired(&mut cluster);
    let round_trips = (cluster.world.elapsed() - started).as_millis() / u128::from(2 * DELAY_MS);
    assert!(round_trips < PARTITIONS / 2, "{round_trips} round trips");
    keys.iter().for_each(|key| assert_eq!(cluster.local_get(0, key).as_deref(), Some("v"), "{key}"));
}
