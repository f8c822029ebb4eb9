//! Tests with a replica that has applied a flush, but does not use that topology's epoch yet.

use std::sync::Arc;

use annulus_base::types::Database;
use annulus_model::quorum::ConsistencyLevel::{All, Quorum};
use annulus_model::ring::{Topology, TopologyChange};

use super::{TIMEOUT, TestCluster};
use crate::coordinator::{Batch, ReadSnapshot};

/// Node 3 has missed the last write of `k`, node 2 has flushed it, and node 1 is cut off. Also returns the next topology.
fn half_flushed() -> (TestCluster, Arc<Topology>) {
    let trio = TestCluster::new();
    trio.append(1, "k", "promised").expect("all are there");
    trio.set(1, "k", "old", All).expect("all are there");
    trio.isolate(3);
    trio.set(1, "k", "new", Quorum).expect("a majority");
    trio.quiesce();
    trio.heal();
    trio.isolate(1);
    let flush = TopologyChange::Flush(Database(0), trio.local_record(2, "k").view().newest_time().0);
    let next = Topology::uniform(3, 3).apply(&flush).expect("a valid change");
    trio.members[1].coordinator.replica().adopt_flushes(&next).expect("a sound disk");
    (trio, Arc::new(next))
}

#[test]
fn flushed_replica_forms_no_quorum_with_a_stale_one() {
    for node in [2, 3] {
        let (trio, _) = half_flushed();
        trio.get(node, "k", Quorum).expect_err("a read");
        trio.append(node, "k", "er").expect_err("a leader's read");
        let member = &trio.members[usize::from(node) - 1];
        trio.run(async {
            let keys = [(Database(0), &b"k"[..]), (Database(0), &b"other"[..])];
            let mut snapshot = ReadSnapshot::new(&member.coordinator, Quorum, &keys).expect("it is ready");
            snapshot.read(&mut Batch::default()).await.expect_err("a snapshot");
        });
    }
}

#[test]
fn flushed_replica_piggybacks_no_read() {
    let (trio, _) = half_flushed();
    let member = &trio.members[1];
    assert!(member.coordinator.write_piggyback(Database(0), b"k", &member.queue, &mut Vec::new()).is_none());
}

#[test]
fn read_waits_for_the_epoch_of_the_flush() {
    for node in [2, 3] {
        let (trio, next) = half_flushed();
        let coordinators = [1, 2].map(|index| Arc::clone(&trio.members[index].coordinator));
        trio.runtime.spawn(async move {
            tokio::time::sleep(TIMEOUT / 5).await;
            for coordinator in coordinators {
                coordinator.replica().adopt_flushes(&next).expect("a sound disk");
                coordinator.cluster().expect("a member").adopt(Arc::clone(&next));
            }
        });
        assert_eq!(trio.get(node, "k", Quorum).expect("both have flushed"), None);
    }
}
