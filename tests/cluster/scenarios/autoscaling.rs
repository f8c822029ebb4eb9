//! Tests of autoscaling: the cluster requests and releases nodes as its load changes.

use std::path::Path;
use std::time::Duration;

use annulus_env::Disk as _;

use crate::sim::cluster::Cluster;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;

const SECOND: Duration = Duration::from_secs(1);

/// A numeric field of `RING SCALE` for the data centre.
fn scale_field(cluster: &mut Cluster, by: usize, field: &str) -> Option<u32> {
    let answer = cluster.ask(by, "RING SCALE");
    let mut lines = answer.lines().skip_while(|line| *line != field);
    lines.nth(1)?.strip_prefix(':')?.parse().ok()
}

#[track_caller]
fn wait_until(cluster: &mut Cluster, limit: u32, is_over: impl Fn(&mut Cluster) -> bool) {
    for _ in 0..limit {
        if is_over(cluster) {
            return;
        }
        cluster.world.advance(SECOND);
    }
    panic!("{}\n{}", cluster.ask(0, "RING SCALE"), cluster.world.events.text());
}

#[test]
fn scales_up_when_busy_and_down_when_idle() {
    let overrides = &[("autoscale", "on"), ("autoscale-max", "4"), ("autoscale-patience", "1s")];
    let mut cluster = Cluster::with_nodes(3, 970, overrides);
    wait_until(&mut cluster, 10, |cluster| (0..3).all(|node| scale_field(cluster, node, "wanted") == Some(3)));
    (0..3).for_each(|node| cluster.world.machine(node_name(node)).keep_busy(90));
    // Every node reports it, whichever one decides.
    wait_until(&mut cluster, 20, |cluster| (0..3).all(|node| scale_field(cluster, node, "wanted") == Some(4)));
    let answer = cluster.ask(1, "RING SCALE");
    let why = "add 1 node in dc1: busiest reactor 90 % for 1 s averaged over 3 nodes, 4 would be at 68 %";
    assert!(answer.contains(why), "{answer}");
    let new = cluster.join(0);
    wait_until(&mut cluster, 60, |cluster| scale_field(cluster, 0, "nodes") == Some(4));
    (0..3).for_each(|node| cluster.world.machine(node_name(node)).keep_busy(5));
    wait_until(&mut cluster, 60, |cluster| cluster.ask(0, "RING").contains("progress\r\n*0\r\n"));
    // Restarting the autoscaler skips the cooldown after the last change.
    for mode in ["off", "on"] {
        (0..4).for_each(|node| assert_eq!(cluster.ask(node, &format!("CONFIG SET autoscale {mode}")), "+OK\r\n"));
        cluster.world.advance(2 * SECOND);
    }
    wait_until(&mut cluster, 120, |cluster| cluster.world.events.count(node_name(new), "ended: Left") == 1);
    wait_until(&mut cluster, 10, |cluster| (0..3).all(|node| scale_field(cluster, node, "wanted") == Some(3)));
}

const POD: usize = 3;
const SCALING: &[(&str, &str)] = &[("autoscale", "on"), ("autoscale-max", "4"), ("autoscale-patience", "6s")];

fn restart_pod(cluster: &mut Cluster, death: CrashKind) {
    cluster.inject(Fault::Die(POD, death));
    cluster.inject(Fault::Start(POD));
}

fn set_minimum(cluster: &mut Cluster, nodes: u32) {
    (0..3).for_each(|node| cluster.expect_ok(node, &format!("CONFIG SET autoscale-min {nodes}")));
}

/// Waits until the pod has served `times` times, then has it leave.
fn serve_and_leave(cluster: &mut Cluster, times: usize) {
    wait_until(cluster, 120, |cluster| cluster.world.events.count(node_name(POD), "serves") == times);
    assert_eq!(cluster.get(POD, "k").as_deref(), Some("v"));
    set_minimum(cluster, 3);
    // The request for a fourth node counts as met once the controller has seen that node's data in place.
    wait_until(cluster, 120, |cluster| cluster.ask(0, "RING").contains("progress\r\n*0\r\n"));
    cluster.world.advance(3 * SECOND);
    cluster.leave(0, &[POD]);
    wait_until(cluster, 120, |cluster| cluster.world.events.count(node_name(POD), "ended: Left") == times);
}

/// Three nodes, and a fourth that has left and whose settings still say `join`.
fn shrunk_cluster(seed: u64) -> Cluster {
    let mut cluster = Cluster::with_nodes(3, seed, SCALING);
    cluster.expect_ok(0, "SET k v");
    cluster.join(0);
    serve_and_leave(&mut cluster, 1);
    cluster
}

fn old_data_dirs(cluster: &mut Cluster) -> Vec<String> {
    let disk = cluster.world.machine(node_name(POD)).disk();
    let mut names = disk.list(Path::new("/data")).unwrap();
    names.retain(|name| name.starts_with("left-"));
    for name in &names {
        assert!(disk.files().iter().any(|file| file.ends_with(format!("{name}/store/CURRENT"))), "{name}");
    }
    names
}

#[test]
fn departed_node_rejoins_only_when_wanted() {
    let mut cluster = shrunk_cluster(973);
    restart_pod(&mut cluster, CrashKind::Kill);
    cluster.world.advance(20 * SECOND);
    let reply = cluster.ask(POD, "GET k");
    assert!(reply.starts_with("-LOADING this node has left its cluster"), "{reply}");
    assert_eq!((scale_field(&mut cluster, 0, "nodes"), old_data_dirs(&mut cluster).len()), (Some(3), 0));

    set_minimum(&mut cluster, 4);
    serve_and_leave(&mut cluster, 2);
    let first = old_data_dirs(&mut cluster);
    // This time the node is wanted before it starts, as when a StatefulSet grows.
    set_minimum(&mut cluster, 4);
    wait_until(&mut cluster, 120, |cluster| scale_field(cluster, 0, "wanted") == Some(4));
    restart_pod(&mut cluster, CrashKind::Power);
    wait_until(&mut cluster, 30, |cluster| scale_field(cluster, 0, "nodes") == Some(4));
    let second = old_data_dirs(&mut cluster);
    assert!(first.len() == 1 && second.len() == 1 && first != second, "{first:?}, then {second:?}");
}

#[test]
fn rejoin_keeps_earlier_data_that_was_not_handed_over() {
    let mut cluster = shrunk_cluster(975);
    cluster.world.machine(node_name(POD)).disk().remove(Path::new("/data/handed-over")).unwrap();
    restart_pod(&mut cluster, CrashKind::Kill);
    set_minimum(&mut cluster, 4);
    serve_and_leave(&mut cluster, 2);
    set_minimum(&mut cluster, 4);
    restart_pod(&mut cluster, CrashKind::Kill);
    wait_until(&mut cluster, 150, |cluster| scale_field(cluster, 0, "nodes") == Some(4));
    assert_eq!(old_data_dirs(&mut cluster).len(), 2);
}

#[test]
fn crash_while_archiving_data_does_not_block_rejoin() {
    let mut cluster = shrunk_cluster(974);
    set_minimum(&mut cluster, 4);
    wait_until(&mut cluster, 120, |cluster| scale_field(cluster, 0, "wanted") == Some(4));
    cluster.inject(Fault::Die(POD, CrashKind::Kill));
    // Each start gets one disk operation further than the last, on the state that the last one left.
    for changes in 1.. {
        let disk = cluster.world.machine(node_name(POD)).disk();
        disk.crash_at(disk.changes() + changes);
        cluster.inject(Fault::Start(POD));
        cluster.world.advance(SECOND / 2);
        cluster.inject(Fault::Die(POD, CrashKind::Power));
        if scale_field(&mut cluster, 0, "nodes") == Some(4) {
            break;
        }
        assert!(changes < 50, "{}", cluster.world.events.text());
    }
    cluster.inject(Fault::Start(POD));
    wait_until(&mut cluster, 30, |cluster| cluster.world.events.count(node_name(POD), "serves") == 2);
    assert_eq!((cluster.get(POD, "k").as_deref(), old_data_dirs(&mut cluster).len()), (Some("v"), 1));
}
