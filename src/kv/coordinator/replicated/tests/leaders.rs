//! Tests of updates while nodes disagree about the leader.

use std::time::Duration;

use annulus_env::worker::Worker as _;
use annulus_model::quorum::ConsistencyLevel;

use super::{APPEND, TIMEOUT, TestCluster};
use crate::coordinator::leader::NOOP_UPDATE;
use crate::replica::{Action, Params};

/// Has node 1, with its clock ahead, append `text` to `k` without any other replica receiving it.
fn append_unreplicated(trio: &TestCluster, text: &str) {
    trio.members[0].machine.clock.advance(Duration::from_millis(300));
    let append = Action::Change(APPEND, Params::default());
    let (mut batch, input) = trio.batch(1, "k", append, text.as_bytes(), ConsistencyLevel::One);
    *trio.links[0].delay.lock() = Duration::from_millis(10);
    trio.run(async {
        tokio::join!(trio.members[0].coordinator.execute_until(&mut batch, &input, 1), async {
            // The other replicas have been asked for the transaction log and then for the key, and their answers are in
            // flight.
            while trio.members[1]
                .coordinator
                .replica()
                .leadership()
                .promised(key_partition(trio))
                .is_none_or(|ballot| ballot.node().0 == 0)
            {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            tokio::time::sleep(Duration::from_millis(22)).await;
            trio.lossy.lock().extend([(1, 2), (1, 3)]);
        });
    });
    *trio.links[0].delay.lock() = Duration::ZERO;
    trio.quiesce();
    assert_eq!(batch.failure(0, 1).map(ToString::to_string), None);
    assert!([2, 3].into_iter().all(|node| trio.local_record(node, "k").view().versions().next().is_none()));
    assert_eq!(trio.local_record(1, "k").view().winner(0).map(|version| version.payload.to_vec()), Some(text.into()));
}

fn key_partition(trio: &TestCluster) -> annulus_base::types::PartitionId {
    trio.members[0].coordinator.replica().partition_of(annulus_base::types::Database(0), b"k")
}

fn read_on_all_nodes(trio: &TestCluster) -> Vec<Option<String>> {
    (1..=3).map(|node| trio.get(node, "k", ConsistencyLevel::Quorum).expect("all are there")).collect()
}

#[test]
fn deposed_leaders_write_does_not_hide_successors() {
    let trio = TestCluster::new();
    append_unreplicated(&trio, "a");
    trio.isolate(1);
    trio.append(2, "k", "b").expect("two of three");
    trio.heal();
    assert_eq!(read_on_all_nodes(&trio), [Some("b".to_owned()), Some("b".to_owned()), Some("b".to_owned())]);
    trio.append(1, "k", "c").expect("all are there");
    assert_eq!(trio.get(3, "k", ConsistencyLevel::Quorum).expect("all are there").as_deref(), Some("bc"));
    trio.quiesce();
    assert_eq!(
        (trio.local_record(1, "k"), trio.local_record(2, "k")),
        (trio.local_record(2, "k"), trio.local_record(3, "k")),
        "the replicas converge"
    );
}

#[test]
fn refused_read_repair_does_not_wait_for_a_replica_that_hangs() {
    let trio = TestCluster::new();
    append_unreplicated(&trio, "a");
    trio.isolate(1);
    let (updated, _) =
        trio.execute(2, "k", Action::Change(NOOP_UPDATE, Params::default()), b"", ConsistencyLevel::Quorum);
    updated.expect("two of three");
    trio.heal();
    for node in [1, 2] {
        trio.lossy.lock().insert((node, 3));
        *trio.links[usize::from(node) - 1].hung.lock() = Some(annulus_base::types::NodeNumber(3));
    }
    assert_eq!(trio.get(2, "k", ConsistencyLevel::Quorum).expect("two of three").as_deref(), Some("a"));
}

#[test]
fn refused_read_repair_is_reproposed_before_reply() {
    let trio = TestCluster::new();
    append_unreplicated(&trio, "a");
    trio.isolate(1);
    // Another node now leads and has found no value.
    trio.execute(2, "k", Action::Change(NOOP_UPDATE, Params::default()), b"", ConsistencyLevel::Quorum)
        .0
        .expect("two of three");
    trio.heal();
    let first = trio.get(1, "k", ConsistencyLevel::Quorum).expect("all are there");
    assert_eq!(read_on_all_nodes(&trio), [first.clone(), first.clone(), first]);
}

#[test]
fn competing_leaders_alternate_without_duplicates() {
    let trio = TestCluster::new();
    trio.cuts.lock().extend([(1, 2), (2, 1)]);
    let mut expected = String::new();
    for (piece, node) in ["a", "b", "c", "d", "e", "f"].into_iter().zip([1, 2].into_iter().cycle()) {
        trio.append(node, "k", piece).expect("each sees the third");
        expected.push_str(piece);
    }
    assert_eq!(trio.get(3, "k", ConsistencyLevel::Quorum).expect("it sees both"), Some(expected));
}

#[test]
fn leader_deposed_mid_write_learns_the_outcome() {
    let trio = TestCluster::new();
    trio.append(1, "k", "a").expect("all are there");
    let append = Action::Change(APPEND, Params::default());
    let (mut one, of_one) = trio.batch(1, "k", append, b"b", ConsistencyLevel::Quorum);
    let (mut two, of_two) = trio.batch(2, "k", append, b"c", ConsistencyLevel::Quorum);
    trio.run(async {
        tokio::join!(
            trio.members[0].coordinator.execute_until(&mut one, &of_one, 1),
            trio.members[1].coordinator.execute_until(&mut two, &of_two, 1),
        );
    });
    assert_eq!((one.failure(0, 1).map(ToString::to_string), two.failure(0, 1).map(ToString::to_string)), (None, None));
    let shown = trio.get(3, "k", ConsistencyLevel::Quorum).expect("all are there").unwrap_or_default();
    assert!(["abc", "acb"].contains(&&*shown), "{shown}");
    trio.run(async { tokio::time::sleep(TIMEOUT).await });
}

#[test]
fn hint_from_deposed_leader_is_reproposed() {
    let trio = TestCluster::new();
    let mut handoff = trio.enable_handoff(1);
    append_unreplicated(&trio, "a");
    trio.heal();
    for key in ["x", "y"] {
        trio.isolate(3);
        trio.append(1, key, "1").expect("two of three");
        trio.quiesce();
        trio.heal();
    }
    trio.isolate(1);
    for key in ["k", "x"] {
        trio.append(2, key, "2").expect("two of three");
    }
    trio.quiesce();
    trio.heal();
    trio.run(async {
        for _ in 0..2000 {
            handoff.work();
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    });
    assert!(trio.members[0].hints.store.get().expect("a store").nodes().is_empty(), "all was brought");
    for (key, expected) in [("k", "2"), ("x", "12"), ("y", "1")] {
        assert_eq!(trio.get(2, key, ConsistencyLevel::All).expect("all are there").as_deref(), Some(expected), "{key}");
        trio.quiesce();
        assert_eq!(
            (trio.local_record(1, key), trio.local_record(2, key)),
            (trio.local_record(2, key), trio.local_record(3, key)),
            "{key}"
        );
    }
}
