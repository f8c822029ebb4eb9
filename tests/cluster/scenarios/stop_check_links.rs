//! Tests that `RING CHECK` and `RING CHECK STOP` consider the links between all nodes.

use std::time::Duration;

use crate::sim::cluster::Cluster;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;

const SECOND: Duration = Duration::from_secs(1);
const PASSED: &str = "ok\r\n:1\r\n";
const PERMANENT: &str = "permanent\r\n:1\r\n";

#[track_caller]
fn wait_until_healthy(cluster: &mut Cluster, node: usize) {
    let end = cluster.world.elapsed() + 90 * SECOND;
    loop {
        let reply = cluster.try_ask(node, "RING CHECK").unwrap_or_default();
        if reply.contains(PASSED) {
            return;
        }
        assert!(cluster.world.elapsed() < end, "{reply}");
        cluster.world.advance(SECOND / 4);
    }
}

fn check_stop(cluster: &mut Cluster, asked: usize, stopping: usize) -> String {
    cluster.ask(asked, &format!("RING CHECK STOP {}", node_name(stopping)))
}

/// The first check comes before any node has noticed the cut by itself.
#[test]
fn cut_link_between_other_nodes_fails_both_checks() {
    for count in [3, 5] {
        for cut in [Fault::Cut(0, 1), Fault::CutOneWay(0, 1), Fault::CutOneWay(1, 0)] {
            let mut cluster = Cluster::with_nodes(count, 6701, &[]);
            let asked = count - 1;
            wait_until_healthy(&mut cluster, asked);
            cluster.inject(cut);
            for pause in [Duration::ZERO, 15 * SECOND] {
                cluster.world.advance(pause);
                let reply = check_stop(&mut cluster, asked, 2);
                assert!(reply.contains(": QUORUM would fail") && !reply.contains(PERMANENT), "{cut:?}: {reply}");
                let reply = cluster.ask(asked, "RING CHECK");
                assert!(reply.contains("one: the node cannot reach two"), "{cut:?}: {reply}");
                assert!(reply.contains("two: the node cannot reach one"), "{cut:?}: {reply}");
                for end in [0, 1] {
                    let reply = check_stop(&mut cluster, asked, end);
                    assert!(reply.contains(PASSED), "{cut:?}: {reply}");
                }
            }
            cluster.inject(Fault::Heal);
            wait_until_healthy(&mut cluster, asked);
            assert!(check_stop(&mut cluster, asked, 2).contains(PASSED));
        }
    }
}

#[test]
fn dead_node_is_not_reported_as_cut_links() {
    let mut cluster = Cluster::with_nodes(5, 6702, &[]);
    wait_until_healthy(&mut cluster, 0);
    cluster.inject(Fault::Die(4, CrashKind::Kill));
    let reply = cluster.ask(0, "RING CHECK");
    assert!(reply.contains("five: the node does not answer") && !reply.contains("cannot reach"), "{reply}");
    assert!(check_stop(&mut cluster, 0, 4).contains(PASSED));
}

#[test]
fn cut_link_that_no_quorum_needs_allows_a_stop() {
    let mut cluster = Cluster::with_nodes(5, 6703, &[("replicas", "5")]);
    wait_until_healthy(&mut cluster, 4);
    cluster.inject(Fault::Cut(0, 1));
    cluster.world.advance(15 * SECOND);
    let reply = check_stop(&mut cluster, 4, 3);
    assert!(reply.contains(PASSED), "{reply}");
    cluster.inject(Fault::Cut(0, 2));
    let reply = check_stop(&mut cluster, 4, 3);
    assert!(reply.contains("one: QUORUM would fail for 1024 of 1024") && !reply.contains("two: QUORUM"), "{reply}");
}

/// Whenever the check allows a stop, every remaining node serves reads, updates and transactions after it.
#[test]
fn allowed_stop_fails_no_command() {
    let cases: [(usize, &[Fault]); 4] = [
        (3, &[Fault::Cut(0, 1)]),
        (3, &[Fault::CutOneWay(1, 0)]),
        (5, &[Fault::CutOneWay(0, 1)]),
        (5, &[Fault::Cut(0, 1), Fault::CutOneWay(2, 1)]),
    ];
    for (count, cuts) in cases {
        let mut cluster = Cluster::with_nodes(count, 6704, &[]);
        let asked = count - 1;
        wait_until_healthy(&mut cluster, asked);
        cuts.iter().for_each(|cut| cluster.inject(*cut));
        cluster.world.advance(15 * SECOND);
        let stopped = (0..count).rev().find(|node| check_stop(&mut cluster, asked, *node).contains(PASSED));
        let stopped = stopped.expect("the node at the end of all cuts may stop");
        cluster.inject(Fault::Die(stopped, CrashKind::Kill));
        cluster.world.advance(10 * SECOND);
        for node in (0..count).filter(|node| *node != stopped) {
            for key in 0..10 {
                for command in [format!("INCR n{key}"), format!("GET n{key}"), format!("MSET a{key} 1 b{key} 2")] {
                    let reply = cluster.ask(node, &command);
                    assert!(!reply.starts_with('-'), "{cuts:?} without {stopped}, {command} at {node}: {reply}");
                }
            }
        }
    }
}
