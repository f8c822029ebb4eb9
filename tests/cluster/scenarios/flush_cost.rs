//! Tests what a flush costs, since test suites send one before every test.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use annulus_env::sim::OperationKind;

use crate::sim::cluster::Cluster;
use crate::sim::faults::NAMES;

const FLUSHES: usize = 20;

#[test]
fn repeated_flush_writes_the_ledger_only_to_vote_and_to_adopt() {
    for nodes in [3, 5] {
        let mut cluster = Cluster::with_nodes(nodes, 95, &[]);
        cluster.expect_ok(0, "FLUSHALL");
        let writes = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&writes);
        cluster.world.machine(NAMES[0]).disk().fail_where(move |operation| {
            let is_write = operation.kind == OperationKind::Rename && operation.path.ends_with("ledger.next");
            counter.fetch_add(usize::from(is_write), Ordering::Relaxed);
            None
        });
        for round in 0..FLUSHES {
            let replies = cluster.ask(round % nodes, "SET k v\nFLUSHALL\nEXISTS k");
            assert_eq!(replies, "+OK\r\n+OK\r\n:0\r\n");
        }
        // Background work writes it now and then.
        let writes = writes.load(Ordering::Relaxed);
        assert!((FLUSHES..3 * FLUSHES).contains(&writes), "{writes} writes with {nodes} nodes");
    }
}
