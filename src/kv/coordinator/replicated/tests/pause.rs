//! Tests with a process that pauses in the middle of a command for longer than the timeout.

use std::time::Duration;

use annulus_model::quorum::ConsistencyLevel;

use super::{APPEND, TIMEOUT, TestCluster, WRITE};
use crate::replica::{Action, Params};

#[test]
fn no_write_after_pause_past_the_deadline() {
    let trio = TestCluster::new();
    trio.set(1, "k", "old", ConsistencyLevel::All).expect("all are there");
    trio.append(1, "k", "er").expect("it leads the arc from now on");
    trio.quiesce();
    let before = trio.local_record(1, "k");
    *trio.links[0].delay.lock() = TIMEOUT / 5;
    for action in [WRITE, Action::Delete, Action::Change(APPEND, Params::default())] {
        let (mut batch, input) = trio.batch(1, "k", action, b"new", ConsistencyLevel::Quorum);
        trio.run(async {
            tokio::join!(trio.members[0].coordinator.execute_until(&mut batch, &input, 1), async {
                tokio::time::sleep(Duration::from_millis(1)).await;
                tokio::time::advance(8 * TIMEOUT).await;
            });
        });
        let error = batch.failure(0, 1).expect("its time is over").to_string();
        assert!(error.ends_with("it was not executed"), "{action:?}: {error}");
        assert_eq!(trio.local_record(1, "k"), before, "{action:?}");
    }
}
