//! The release of a large batch, for which its clients and all queued transactions wait.

use std::time::Duration;

use crate::sim::cluster::Cluster;
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;

#[test]
fn node_that_returns_during_a_release_delays_no_transaction() {
    let mut cluster = Cluster::with_nodes(3, 6701, &[]);
    // The leader of this key executes the transactions that span partitions.
    let placement = cluster.ask(0, "RING KEY 06S");
    let mut nodes = [0, 1, 2];
    nodes.sort_by_key(|node| placement.find(&format!("\r\n{}\r\n", node_name(*node))));
    let [executor, distant, restarted] = nodes;
    for key in ["first", "second"] {
        let set = cluster.send_long(executor, &format!("SET {key} {}", "x".repeat(600_000)));
        assert_eq!(cluster.await_reply(&set).unwrap(), "+OK\r\n");
    }
    cluster.inject(Fault::Delay(executor, distant, 100));
    for down_ms in (200..=1000).step_by(100) {
        cluster.world.advance(SETTLE_TIME);
        let began = cluster.world.elapsed();
        let pending = cluster.send(executor, "MULTI\nEXISTS first second\nINCR counter\nEXEC");
        cluster.inject(Fault::Hold(executor, restarted));
        cluster.world.advance(Duration::from_millis(10));
        cluster.inject(Fault::Die(restarted, CrashKind::Kill));
        cluster.inject(Fault::Release(executor, restarted));
        cluster.world.advance(Duration::from_millis(down_ms));
        cluster.inject(Fault::Start(restarted));
        let reply = cluster.await_reply(&pending);
        let elapsed = cluster.world.elapsed() - began;
        let expected = format!("*2\r\n:2\r\n:{}\r\n", down_ms / 100 - 1);
        assert!(reply.as_ref().is_some_and(|reply| reply.ends_with(&expected)), "down for {down_ms} ms: {reply:?}");
        assert!(elapsed < Duration::from_secs(3), "down for {down_ms} ms: {elapsed:?}");
    }
}
