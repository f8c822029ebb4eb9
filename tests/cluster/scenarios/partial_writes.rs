//! Tests that the error of a command that runs key by key tells whether it has changed any.

use std::time::Duration;

use crate::scenarios::key_locks_cluster::{find_key, replicas_first};
use crate::scenarios::ordering::BY_SLOT;
use crate::sim::cluster::Cluster;
use crate::sim::faults::Fault;
use crate::sim::machine::CrashKind;

const SECOND: Duration = Duration::from_secs(1);

/// Five nodes, with the replicas of the key `lost` first, and a key of the fourth that has a majority without the second
/// and third.
fn found(seed: u64) -> (Cluster, [usize; 5], String) {
    let mut cluster = Cluster::with_nodes(5, seed, BY_SLOT);
    let nodes = replicas_first(&mut cluster, "lost");
    let available = find_key(&mut cluster, |replicas| {
        replicas.contains(&nodes[3]) && !nodes[1..3].iter().all(|node| replicas.contains(node))
    });
    cluster.expect_ok(0, &format!("MSET {available} old lost old"));
    (cluster, nodes, available)
}

/// Commands that write `available`. The last one runs in parts, and reaches `lost` in a part of its own.
fn commands(available: &str) -> [String; 4] {
    [
        format!("MSET {available} new lost new"),
        format!("DEL lost {available}"),
        format!("UNLINK {available} lost"),
        format!("DEL {}lost", format!("{available} ").repeat(4096)),
    ]
}

#[test]
fn command_with_an_unavailable_key_changes_no_key() {
    let (mut cluster, [first, second, third, outside, _], available) = found(5201);
    [second, third].into_iter().for_each(|node| cluster.inject(Fault::Die(node, CrashKind::Kill)));
    cluster.world.advance(SECOND);
    for command in commands(&available) {
        for node in [first, outside] {
            let reply = cluster.ask(node, &command);
            assert!(reply.starts_with("-UNAVAILABLE write needs 2 of 3"), "{reply}");
            assert_eq!(cluster.get(outside, &available).as_deref(), Some("old"));
        }
    }
    assert_eq!(cluster.ask_at(outside, "ONE", &format!("MSET {available} new lost new")), "+OK\r\n");
}

/// The client's node reaches all replicas, but the one that it forwards a key to does not.
#[test]
fn command_that_has_changed_some_keys_says_so() {
    let (mut cluster, [first, second, third, outside, _], available) = found(5202);
    cluster.suppress_health_reports();
    [second, third].into_iter().for_each(|node| cluster.inject(Fault::Cut(first, node)));
    for command in commands(&available) {
        cluster.expect_ok(outside, &format!("SET {available} old"));
        let reply = cluster.ask(outside, &command);
        assert!(reply.starts_with("-TIMEOUT") && reply.ends_with("on some of its keys\r\n"), "{reply}");
        assert!(!reply.contains("not executed"), "{reply}");
        assert_ne!(cluster.get(outside, &available).as_deref(), Some("old"));
        cluster.world.advance(3 * SECOND);
    }
}
