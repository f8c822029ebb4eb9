//! A leader is cut off with a write that no other replica has, loses the partition, and returns to hand it over.

use std::time::Duration;

use crate::sim::cluster::Cluster;
use crate::sim::faults::{Fault, node_name};

const SECOND: Duration = Duration::from_secs(1);

/// The latency of the leader's links while its update is under way.
const DELAY: Duration = Duration::from_millis(50);

fn place(cluster: &mut Cluster, asked: usize, node: usize) -> Option<usize> {
    cluster.ask(asked, "RING KEY k").find(&format!("\n{}\r", node_name(node)))
}

/// Runs `setup`, and then `update` only on the leader of the key `k`, which then loses all partitions. `meanwhile` runs there
/// at level ONE, between the update's read and its write. Returns that node and another one.
fn strand_an_update(cluster: &mut Cluster, setup: &[&str], update: &str, meanwhile: Option<&str>) -> (usize, usize) {
    cluster.world.advance(5 * SECOND);
    let leader = (0..4).min_by_key(|node| place(cluster, 0, *node).unwrap_or(usize::MAX)).unwrap();
    let (other, peers) = ((leader + 1) % 4, (0..4).filter(|node| *node != leader));
    setup.iter().for_each(|command| assert!(!cluster.ask(leader, command).starts_with('-')));
    peers.clone().for_each(|node| cluster.world.delay(node_name(leader), node_name(node), Some(DELAY)));
    let pending = cluster.send(leader, update);
    // The answers to the first round are then in flight.
    cluster.world.advance(DELAY + DELAY / 3);
    peers.for_each(|node| cluster.inject(Fault::CutOneWay(leader, node)));
    meanwhile.into_iter().for_each(|command| assert!(!cluster.ask_at(leader, "ONE", command).starts_with('-')));
    cluster.world.advance(DELAY);
    cluster.isolate(leader);
    assert!(cluster.await_reply(&pending).is_some_and(|reply| reply.starts_with("-TIMEOUT write")));
    cluster.world.advance(10 * SECOND);
    cluster.ask(other, &format!("RING WEIGHT {} 0", node_name(leader)));
    cluster.world.advance(40 * SECOND);
    assert_eq!(place(cluster, other, leader), None);
    (leader, other)
}

fn large_push() -> String {
    format!("RPUSH k{}", format!(" {:0>100}", 0).repeat(20))
}

#[test]
fn edit_based_on_an_unreplicated_delete_does_not_block_the_handover() {
    // A fence above the edit would end the handover too.
    let mut cluster = Cluster::with_nodes(4, 3903, &[("purge-interval", "1h")]);
    let push = large_push();
    let (leader, other) = strand_an_update(&mut cluster, &["DEL k", &push, &push], &push, Some("DEL k"));
    cluster.inject(Fault::Heal);
    cluster.world.advance(5 * SECOND);
    cluster.leave(other, &[leader]);
    cluster.wait_until_ended(leader, 60 * SECOND);
    assert_eq!(cluster.ask(other, "LLEN k"), ":40\r\n");
}

#[test]
fn unaccepted_edit_of_a_large_collection_does_not_block_the_handover() {
    let mut cluster = Cluster::with_nodes(4, 3903, &[]);
    let push = large_push();
    let (leader, other) = strand_an_update(&mut cluster, &[&push, &push], &push, None);
    assert_eq!(cluster.ask(other, "RPUSH k later"), ":41\r\n");
    cluster.inject(Fault::Heal);
    cluster.world.advance(5 * SECOND);
    cluster.leave(other, &[leader]);
    cluster.wait_until_ended(leader, 60 * SECOND);
    assert_eq!(cluster.ask(other, "LRANGE k 40 -1"), "*1\r\n$5\r\nlater\r\n");
}

#[test]
fn write_behind_the_fence_does_not_remove_the_value_that_it_replaces() {
    let mut cluster = Cluster::with_nodes(4, 3903, &[]);
    let (leader, other) = strand_an_update(&mut cluster, &["SET k 1", "SET k 2"], "SET k 3", None);
    // A tombstone in the same partition starts a purge round.
    cluster.ask(other, "SET {k}deleted 1\nDEL {k}deleted");
    cluster.world.advance(150 * SECOND);
    assert!(!cluster.ask(other, "RING KEY k").contains("purged-until\r\n:0\r\n"));
    cluster.inject(Fault::Heal);
    for _ in 0..60 {
        cluster.world.advance(SECOND / 4);
        for node in (0..4).filter(|node| *node != leader) {
            assert_eq!(cluster.ask_at(node, "ONE", "GET k"), "$1\r\n2\r\n", "node {node}");
        }
    }
    cluster.leave(other, &[leader]);
    cluster.wait_until_ended(leader, 60 * SECOND);
}
