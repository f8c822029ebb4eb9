//! A leader is cut off with a write that no other replica has, loses the partition, and returns to hand it over.

use std::time::Duration;

use crate::sim::cluster::Cluster;
use crate::sim::faults::{Fault, node_name};

const SECOND: Duration = Duration::from_secs(1);

/// Runs `setup`, and then `update` only on the leader of the key `k`, which then loses all partitions. Returns that node
/// and another one.
fn strand_an_update(cluster: &mut Cluster, setup: [&str; 2], update: &str) -> (usize, usize) {
    cluster.world.advance(5 * SECOND);
    let place = |cluster: &mut Cluster, asked: usize, node: usize| {
        cluster.ask(asked, "RING KEY k").find(&format!("\n{}\r", node_name(node)))
    };
    let leader = (0..4).min_by_key(|node| place(cluster, 0, *node).unwrap_or(usize::MAX)).unwrap();
    let other = (leader + 1) % 4;
    setup.iter().for_each(|command| assert!(!cluster.ask(leader, command).starts_with('-')));
    let pending = cluster.send(leader, update);
    // With this seed, the leader has then finished its first round, and no other replica has the write.
    cluster.world.advance(Duration::from_millis(6));
    cluster.isolate(leader);
    assert!(cluster.await_reply(&pending).is_some_and(|reply| reply.starts_with("-TIMEOUT write")));
    cluster.world.advance(10 * SECOND);
    cluster.ask(other, &format!("RING WEIGHT {} 0", node_name(leader)));
    cluster.world.advance(40 * SECOND);
    assert_eq!(place(cluster, other, leader), None);
    (leader, other)
}

#[test]
fn unaccepted_edit_of_a_large_collection_does_not_block_the_handover() {
    let mut cluster = Cluster::with_nodes(4, 3903, &[]);
    let push = format!("RPUSH k{}", format!(" {:0>100}", 0).repeat(20));
    let (leader, other) = strand_an_update(&mut cluster, [&push, &push], &push);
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
    let (leader, other) = strand_an_update(&mut cluster, ["SET k 1", "SET k 2"], "SET k 3");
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
