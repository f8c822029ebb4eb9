//! Tests of the delivery of hints.

use std::time::Duration;

use annulus_env::worker::Worker;
use annulus_model::quorum::ConsistencyLevel;

use super::TestCluster;
use crate::replica::Existed;

#[test]
fn hinted_handoff_restores_replica_without_reads() {
    let trio = TestCluster::new();
    let mut handoff = trio.enable_handoff(1);
    let keys: Vec<String> = (0..50).map(|number| format!("key-{number}")).collect();
    for key in &keys {
        trio.set(1, key, "before", ConsistencyLevel::All).expect("all are there");
    }
    trio.isolate(3);
    for key in &keys {
        trio.set(1, key, "after", ConsistencyLevel::Quorum).expect("a majority is there");
    }
    trio.set(1, "new", "after", ConsistencyLevel::Quorum).expect("a majority is there");
    assert_eq!(trio.delete(1, "key-0"), Existed::Yes);
    trio.quiesce();
    trio.heal();
    assert_eq!(
        trio.local_record(3, "key-1").view().winner(0).map(|winner| winner.payload.to_vec()),
        Some(b"before".to_vec())
    );
    trio.run(async {
        for _ in 0..2000 {
            handoff.work();
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    });
    for key in keys.iter().map(String::as_str).chain(["new"]) {
        assert_eq!(trio.local_record(3, key), trio.local_record(1, key), "{key}");
    }
    assert!(trio.members[0].hints.store.get().expect("a store").nodes().is_empty());
    trio.isolate(1);
    assert_eq!(trio.get(3, "key-0", ConsistencyLevel::One).expect("held here"), None);
    assert_eq!(trio.get(3, "new", ConsistencyLevel::One).expect("held here").as_deref(), Some("after"));
}
