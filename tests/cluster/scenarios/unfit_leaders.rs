//! Tests that a node with a bad disk or a cut link leaves leading to the other replicas, and takes it back.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use annulus_kv::ledger::Ledger;

use crate::scenarios::key_locks_cluster::{KEY_IN_FIRST_SLOT, replicas_first};
use crate::sim::application::{Application, assert_served};
use crate::sim::cluster::Cluster;
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::{CrashKind, PauseKind};
use crate::sim::trio::preference_list;

const SECOND: Duration = Duration::from_secs(1);

/// Returns three or five nodes, and the preference list of one of the application's counters.
fn found(nodes: usize, seed: u64) -> (Cluster, [usize; 3]) {
    let mut cluster = Cluster::with_nodes(nodes, seed, &[]);
    cluster.world.advance(SETTLE_TIME);
    let list = match nodes {
        3 => preference_list(&mut cluster, "count0"),
        _ => replicas_first(&mut cluster, "count0").to_vec(),
    };
    assert_eq!(cluster.ask(list[0], "INCR {count0}first"), ":1\r\n");
    (cluster, [list[0], list[1], list[2]])
}

fn info(cluster: &mut Cluster, node: usize, name: &str) -> String {
    let info = cluster.ask(node, "INFO cluster");
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).unwrap().to_owned()
}

pub(super) fn info_of_all(cluster: &mut Cluster, name: &str) -> Vec<String> {
    cluster.nodes().into_iter().map(|node| info(cluster, node, name)).collect()
}

/// Whether an update of the counter's partition makes `node` take over.
fn takes_over(cluster: &mut Cluster, node: usize) -> bool {
    let before = info(cluster, node, "coordinated_takeovers");
    let reply = cluster.ask(node, "INCR {count0}other");
    assert!(reply.starts_with(':'), "{reply}");
    info(cluster, node, "coordinated_takeovers") != before
}

/// Writes through `node` until it has noticed that its disk is full, and returns the replies.
pub(super) fn fill_disk(cluster: &mut Cluster, node: usize) -> String {
    let disk = cluster.world.machine(node_name(node)).disk();
    disk.set_capacity(Some(disk.used_bytes()));
    let fill = format!("SET {{count0}}filler {}", "x".repeat(30_000));
    let mut replies = String::new();
    for _ in 0..300 {
        if info(cluster, node, "cluster_disk_state") == "full" {
            return replies;
        }
        replies += &cluster.ask_at(node, "ONE", &fill);
    }
    panic!("the disk does not fill up: {replies}");
}

#[test]
fn full_disk_fails_no_call_through_any_node() {
    for (nodes, home) in [(3, 0), (3, 2), (5, 1)] {
        let (mut cluster, replicas @ [full, ..]) = found(nodes, 5340);
        let replies = fill_disk(&mut cluster, full);
        assert!(!replies.contains('-'), "{replies}");
        let application = Application::start(&mut cluster, replicas[home]);
        assert_served(application.finish(&mut cluster), SECOND / 2);
        cluster.world.machine(node_name(full)).disk().set_capacity(None);
        cluster.world.advance(5 * SECOND);
        assert!(!takes_over(&mut cluster, full), "it has recovered only just now");
        let before = info(&mut cluster, full, "coordinated_takeovers");
        cluster.world.advance(20 * SECOND);
        takes_over(&mut cluster, full);
        assert_ne!(info(&mut cluster, full, "coordinated_takeovers"), before);
    }
}

#[test]
fn full_cluster_refuses_new_values_and_deletes_keys() {
    let (mut cluster, _) = found(3, 5341);
    cluster.expect_ok(0, "MSET a 1 b 2 c 3");
    (0..3).for_each(|node| drop(fill_disk(&mut cluster, node)));
    cluster.world.advance(SECOND / 2);
    for (node, key) in ["a", "b", "c"].into_iter().enumerate() {
        assert!(cluster.ask(node, "INCR new").starts_with("-MISCONF"));
        assert_eq!(cluster.ask(node, &format!("GETDEL {key}")), format!("$1\r\n{}\r\n", node + 1));
    }
}

#[test]
fn hung_disk_fails_no_call_once_it_is_noticed() {
    for (nodes, home) in [(3, 0), (3, 2), (5, 1)] {
        let (mut cluster, replicas @ [hung, other, _]) = found(nodes, 5342);
        cluster.world.slow_down(node_name(hung), 60 * SECOND);
        cluster.world.advance(SECOND / 100);
        cluster.expect_ok(other, "SET {count0}unsynced 1");
        cluster.world.advance(3 * SECOND / 2);
        assert_eq!(info(&mut cluster, hung, "cluster_disk_state"), "slow");
        let application = Application::start(&mut cluster, replicas[home]);
        assert_served(application.finish(&mut cluster), SECOND / 2);
    }
}

#[test]
fn busy_or_paused_node_stays_fit() {
    let (mut cluster, [busy, other, _]) = found(3, 5343);
    cluster.world.slow_down(node_name(busy), SECOND / 2);
    for pause in [0, 0, 2, 0] {
        cluster.expect_ok(other, "SET k v");
        cluster.world.advance(SECOND / 5);
        cluster.inject(Fault::Pause(busy, PauseKind::Process));
        cluster.world.advance(pause * SECOND);
        cluster.inject(Fault::GoOn(busy));
    }
    assert_eq!(info_of_all(&mut cluster, "cluster_disk_state"), ["ok"; 3]);
    assert_eq!(info_of_all(&mut cluster, "cluster_cut_links"), ["0"; 3]);
}

/// Each end of the link would take itself for the first live replica.
#[test]
fn replica_that_reaches_both_ends_of_a_cut_link_leads() {
    for nodes in [3, 5] {
        let (mut cluster, replicas @ [first, second, _]) = found(nodes, 5344);
        cluster.inject(Fault::Cut(first, second));
        cluster.world.advance(5 * SECOND);
        assert_eq!(replicas.map(|node| info(&mut cluster, node, "cluster_cut_links")), ["1", "1", "0"]);
        let application = Application::start(&mut cluster, second);
        let takeovers = info_of_all(&mut cluster, "coordinated_takeovers");
        for _ in 0..20 {
            assert!(!takes_over(&mut cluster, first));
        }
        assert_eq!(info_of_all(&mut cluster, "coordinated_takeovers"), takeovers);
        assert_served(application.finish(&mut cluster), SECOND / 2);
        cluster.inject(Fault::Heal);
        cluster.wait_for_all();
        cluster.world.advance(5 * SECOND);
        takes_over(&mut cluster, first);
        assert_ne!(info(&mut cluster, first, "coordinated_takeovers"), takeovers[first]);
    }
}

#[test]
fn transaction_leaves_an_executor_that_reaches_only_its_origin() {
    let (mut five, _) = found(5, 5349);
    let [executor, origin, others @ ..]: [usize; 5] = replicas_first(&mut five, KEY_IN_FIRST_SLOT);
    assert_eq!(five.ask(origin, "MSETNX a 1 b 2 c 3"), ":1\r\n");
    others.into_iter().for_each(|other| five.inject(Fault::Cut(executor, other)));
    assert_eq!(five.ask(origin, "MSETNX d 1 e 2 f 3"), ":1\r\n");
}

#[test]
fn absent_node_makes_no_other_unfit() {
    for fault in [Fault::Die(0, CrashKind::Kill), Fault::Pause(0, PauseKind::Process)] {
        let (mut cluster, _) = found(3, 5345);
        cluster.inject(fault);
        for _ in 0..8 {
            cluster.world.advance(SECOND);
            assert_eq!([1, 2].map(|node| info(&mut cluster, node, "cluster_cut_links")), ["0"; 2], "{fault:?}");
        }
    }
}

/// For some seconds after each change of leaders, only the first candidate runs a partition's updates.
#[test]
fn quarantined_first_replica_fails_no_update_during_a_join() {
    let mut cluster = Cluster::with_nodes(3, 5217, &[]);
    cluster.inject(Fault::Die(2, CrashKind::Kill));
    let disk = Arc::new(cluster.world.machine(node_name(2)).disk());
    Ledger::open(disk, Path::new("/data")).unwrap().mark_restored(1).unwrap();
    // The quarantine lasts, because each partition takes a round trip.
    [0, 1].into_iter().for_each(|node| cluster.inject(Fault::Delay(node, 2, 20)));
    cluster.inject(Fault::Start(2));
    cluster.wait_for_all();
    cluster.join(0);
    while cluster.ask(0, "RING").contains("moving-arcs\r\n:0\r\n") {
        cluster.world.advance(SECOND / 4);
    }
    for key in 0..60 {
        assert_eq!(cluster.ask(key % 2, &format!("INCR key{key}")), ":1\r\n", "key{key}");
        cluster.world.advance(SECOND / 20);
    }
    assert!(!cluster.ask(2, "INFO persistence").contains("data_setback:none"));
}
