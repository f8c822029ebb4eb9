//! As many nodes as the load takes: asked for, and let go.

use std::path::Path;
use std::time::Duration;

use annulus::env::Disk as _;

use crate::cluster::Cluster;
use crate::faults::{Fault, name};
use crate::machine::Death;

const SECOND: Duration = Duration::from_secs(1);

/// A number that `RING SCALE` tells of the data centre.
fn told(cluster: &mut Cluster, by: usize, field: &str) -> Option<u32> {
    let answer = cluster.ask(by, "RING SCALE");
    let mut lines = answer.lines().skip_while(|line| *line != field);
    lines.nth(1)?.strip_prefix(':')?.parse().ok()
}

#[track_caller]
fn until(cluster: &mut Cluster, limit: u32, is_over: impl Fn(&mut Cluster) -> bool) {
    for _ in 0..limit {
        if is_over(cluster) {
            return;
        }
        cluster.world.pass(SECOND);
    }
    panic!("{}\n{}", cluster.ask(0, "RING SCALE"), cluster.world.events.text());
}

#[test]
fn a_busy_cluster_asks_for_a_node_and_an_idle_one_lets_one_go() {
    let chosen = &[("autoscale", "on"), ("autoscale-max", "4"), ("autoscale-patience", "1s")];
    let mut cluster = Cluster::of(3, 970, chosen);
    until(&mut cluster, 10, |cluster| (0..3).all(|node| told(cluster, node, "wanted") == Some(3)));
    (0..3).for_each(|node| cluster.world.machine(name(node)).keep_busy(90));
    // Each node says so, whichever decides.
    until(&mut cluster, 20, |cluster| (0..3).all(|node| told(cluster, node, "wanted") == Some(4)));
    let answer = cluster.ask(1, "RING SCALE");
    let why = "add 1 node in dc1: busiest reactor 90 % for 1 s on average of 3 nodes, 4 would be at 68 %";
    assert!(answer.contains(why), "{answer}");
    let new = cluster.join(0);
    until(&mut cluster, 60, |cluster| told(cluster, 0, "nodes") == Some(4));
    (0..3).for_each(|node| cluster.world.machine(name(node)).keep_busy(5));
    until(&mut cluster, 60, |cluster| cluster.ask(0, "RING").contains("progress\r\n*0\r\n"));
    // Who begins anew does not rest after the last change.
    for mode in ["off", "on"] {
        (0..4).for_each(|node| assert_eq!(cluster.ask(node, &format!("CONFIG SET autoscale {mode}")), "+OK\r\n"));
        cluster.world.pass(2 * SECOND);
    }
    until(&mut cluster, 120, |cluster| cluster.world.events.count(name(new), "ended: Left") == 1);
    until(&mut cluster, 10, |cluster| (0..3).all(|node| told(cluster, node, "wanted") == Some(3)));
}

const POD: usize = 3;
const SCALING: &[(&str, &str)] = &[("autoscale", "on"), ("autoscale-max", "4"), ("autoscale-patience", "6s")];

fn restart_pod(cluster: &mut Cluster, death: Death) {
    cluster.strike(Fault::Die(POD, death));
    cluster.strike(Fault::Start(POD));
}

fn set_minimum(cluster: &mut Cluster, nodes: u32) {
    (0..3).for_each(|node| cluster.tell(node, &format!("CONFIG SET autoscale-min {nodes}")));
}

/// Waits until the pod has served `times` times, then has it leave.
fn serve_and_leave(cluster: &mut Cluster, times: usize) {
    until(cluster, 120, |cluster| cluster.world.events.count(name(POD), "serves") == times);
    assert_eq!(cluster.get(POD, "k").as_deref(), Some("v"));
    set_minimum(cluster, 3);
    // The request for a fourth node counts as met once the controller has seen that node's data in place.
    until(cluster, 120, |cluster| cluster.ask(0, "RING").contains("progress\r\n*0\r\n"));
    cluster.world.pass(3 * SECOND);
    cluster.leave(0, &[POD]);
    until(cluster, 120, |cluster| cluster.world.events.count(name(POD), "ended: Left") == times);
}

/// Three nodes, and a fourth that has left and whose settings still say `join`.
fn shrunk(seed: u64) -> Cluster {
    let mut cluster = Cluster::of(3, seed, SCALING);
    cluster.tell(0, "SET k v");
    cluster.join(0);
    serve_and_leave(&mut cluster, 1);
    cluster
}

fn set_aside(cluster: &mut Cluster) -> Vec<String> {
    let disk = cluster.world.machine(name(POD)).disk();
    let mut names = disk.list(Path::new("/data")).unwrap();
    names.retain(|name| name.starts_with("left-"));
    for name in &names {
        assert!(disk.files().iter().any(|file| file.ends_with(format!("{name}/store/CURRENT"))), "{name}");
    }
    names
}

#[test]
fn a_node_that_has_left_rejoins_only_when_a_node_is_wanted_and_keeps_one_old_copy() {
    let mut cluster = shrunk(973);
    restart_pod(&mut cluster, Death::Kill);
    cluster.world.pass(20 * SECOND);
    let reply = cluster.ask(POD, "GET k");
    assert!(reply.starts_with("-LOADING this node has left its cluster"), "{reply}");
    assert_eq!((told(&mut cluster, 0, "nodes"), set_aside(&mut cluster).len()), (Some(3), 0));

    set_minimum(&mut cluster, 4);
    serve_and_leave(&mut cluster, 2);
    let first = set_aside(&mut cluster);
    // This time the node is wanted before it starts, as when a StatefulSet grows.
    set_minimum(&mut cluster, 4);
    until(&mut cluster, 120, |cluster| told(cluster, 0, "wanted") == Some(4));
    restart_pod(&mut cluster, Death::Power);
    until(&mut cluster, 30, |cluster| told(cluster, 0, "nodes") == Some(4));
    let second = set_aside(&mut cluster);
    assert!(first.len() == 1 && second.len() == 1 && first != second, "{first:?}, then {second:?}");
}

#[test]
fn a_crash_while_old_data_is_moved_aside_does_not_keep_the_node_from_joining() {
    let mut cluster = shrunk(974);
    set_minimum(&mut cluster, 4);
    until(&mut cluster, 120, |cluster| told(cluster, 0, "wanted") == Some(4));
    cluster.strike(Fault::Die(POD, Death::Kill));
    // Each start gets one change of the disk further than the last, on what the last has left.
    for changes in 1.. {
        let disk = cluster.world.machine(name(POD)).disk();
        disk.crash_at(disk.changes() + changes);
        cluster.strike(Fault::Start(POD));
        cluster.world.pass(SECOND / 2);
        cluster.strike(Fault::Die(POD, Death::Power));
        if told(&mut cluster, 0, "nodes") == Some(4) {
            break;
        }
        assert!(changes < 50, "{}", cluster.world.events.text());
    }
    cluster.strike(Fault::Start(POD));
    until(&mut cluster, 30, |cluster| cluster.world.events.count(name(POD), "serves") == 2);
    assert_eq!((cluster.get(POD, "k").as_deref(), set_aside(&mut cluster).len()), (Some("v"), 1));
}
