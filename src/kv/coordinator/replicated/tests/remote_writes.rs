//! Tests of forwarded writes to keys that the coordinator does not store.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_base::types::{Database, NodeNumber};
use annulus_model::causality::Time;
use annulus_model::quorum::ConsistencyLevel;

use super::{TIMEOUT, TestCluster, WRITE};
use crate::coordinator::cluster::NodeOrder;
use crate::coordinator::replicated::SegmentRun;
use crate::replica::{Action, Existed, Failure, Fingerprint, Outcome};
use crate::wire::CommandVerdict;

#[test]
fn remote_writes_are_batched_and_concurrent() {
    let trio = TestCluster::with_size(5, 3);
    *trio.links[0].delay.lock() = TIMEOUT / 20;
    let keys: Vec<String> = (0..500).map(|number| format!("key-{number}")).collect();
    let sets: Vec<_> = keys.iter().map(|key| (&**key, WRITE, &**key, ConsistencyLevel::Quorum)).collect();
    // Sent one after another, they would exceed the deadline of the local writes.
    trio.pipeline(1, &sets);
    let forwarded = trio.links[0].forwarded.lock().clone();
    assert_eq!(forwarded.iter().sum::<usize>() + trio.links[0].records.load(Ordering::Relaxed) / 2, keys.len());
    // Four other nodes give four sets of three replicas, each in six orders.
    assert!(forwarded.len() <= 4 * 6, "{forwarded:?}");
}

#[test]
fn write_forwarded_to_self_is_handed_back() {
    let trio = TestCluster::new();
    let (mut batch, input) = trio.batch(1, "k", WRITE, b"v", ConsistencyLevel::Quorum);
    // This node was no replica when the write was planned, but is the first one when it is sent.
    let members = NodeOrder::from([NodeNumber(1), NodeNumber(2)]);
    let coordinator = &*trio.members[0].coordinator;
    let cluster = coordinator.cluster().expect("one of three");
    let outcomes = trio.run(async {
        let replicating = SegmentRun::new(coordinator, cluster, &mut batch, &input);
        replicating.forward_writes(vec![(0, members)], cluster.view().topology.epoch()).await
    });
    assert!(matches!(outcomes[..], [(0, Err(Failure::NotFirst))]), "{outcomes:?}");
    assert!(trio.links[0].forwarded.lock().is_empty(), "nobody was told");
}

/// Returns those of `count` keys that `node` does not store.
fn foreign_keys(trio: &TestCluster, node: usize, count: usize) -> Vec<String> {
    let coordinator = &trio.members[node - 1].coordinator;
    let keys = (0..count).map(|number| format!("key-{number}"));
    keys.filter(|key| !coordinator.coordinates_key(Database(0), key.as_bytes())).collect()
}

/// All nodes but the coordinator use the new topology until it learns of it too. Each key has one replica.
#[test]
fn only_rejected_writes_are_rerouted_after_a_move() {
    let trio = TestCluster::with_size(4, 1);
    let cluster = |node: usize| trio.members[node - 1].coordinator.cluster().expect("one of four");
    let keys = foreign_keys(&trio, 1, 500);
    let moved = Arc::new(cluster(1).view().topology.with_partitions_moved(NodeNumber(2), 50));
    (2..=4).for_each(|node| cluster(node).adopt(Arc::clone(&moved)));
    let sets: Vec<_> = keys.iter().map(|key| (&**key, WRITE, &**key, ConsistencyLevel::Quorum)).collect();
    let mut batch = trio.batch_of(1, &sets);
    trio.run(async {
        tokio::join!(trio.members[0].coordinator.execute_until(&mut batch, b"", keys.len()), async {
            tokio::time::sleep(Duration::from_millis(20)).await;
            cluster(1).adopt(Arc::clone(&moved));
        });
    });
    assert_eq!(batch.failure(0, keys.len()).map(ToString::to_string), None);
    let mut taken = trio.links[0].accepted.lock().clone();
    let sent = trio.links[0].forwarded.lock().iter().sum::<usize>();
    let count = taken.len();
    taken.sort();
    taken.dedup();
    assert_eq!(taken.len(), count, "none was taken twice");
    assert!(sent > count && count < keys.len(), "{sent} sent, {count} of {} taken, the rest is held here", keys.len());
}

#[test]
fn verdict_decides_outcome_and_errors_pass_through() {
    let trio = TestCluster::with_size(4, 3);
    let key = &foreign_keys(&trio, 4, 100)[0];
    let act = |action, verdict, reply| {
        *trio.links[3].replies.lock() = (verdict, reply);
        trio.execute(4, key, action, b"v", ConsistencyLevel::Quorum).0
    };
    let words = &b"words for people"[..];
    assert!(matches!(act(WRITE, CommandVerdict::Done, words), Ok(Outcome::Written)));
    assert!(matches!(act(Action::Delete, CommandVerdict::Done, words), Ok(Outcome::Deleted(Existed::Yes))));
    assert!(matches!(act(Action::Delete, CommandVerdict::Nothing, words), Ok(Outcome::Deleted(Existed::No))));
    let busy = act(WRITE, CommandVerdict::Busy, b"-BUSY the disk cannot keep up\r\n");
    assert!(
        matches!(&busy, Err(Failure::Remote(error)) if error.line() == b"BUSY the disk cannot keep up"),
        "{busy:?}"
    );
}

#[test]
fn moved_watched_write_returns_to_sender() {
    let trio = TestCluster::with_size(4, 3);
    let key = &foreign_keys(&trio, 4, 100)[0];
    let (mut batch, input) = trio.batch(4, key, WRITE, b"v", ConsistencyLevel::Quorum);
    batch.is_routed = true;
    batch.expected = Some(Fingerprint { hash: 7, newest: Time(7) });
    trio.run(trio.members[3].coordinator.execute_until(&mut batch, &input, 1));
    assert!(matches!(batch.failure(0, 1), Some(Failure::NotFirst)), "{:?}", batch.failure(0, 1));
    assert!(trio.links[3].forwarded.lock().is_empty(), "nobody else may write it whatever it is");
}
