//! Tests that an expiry is counted at once and reported once, although the value stays until it is reaped.

use std::sync::Arc;

use annulus_base::types::Database;
use annulus_env::worker::{WorkState, Worker};

use crate::replica::ExpiryMonitor;
use crate::replica::tests::harness::TestReplica;

/// Lets `ms` pass and runs a monitor. Returns the numbers of live keys, stored keys and reported expiries.
fn after(node: &TestReplica, ms: u64) -> (u64, u64, u64) {
    node.advance(ms);
    let mut monitor = ExpiryMonitor::new(Arc::clone(&node.replica));
    while !matches!(monitor.work(), WorkState::Idle(_)) {}
    (node.replica.live_count(Database(0)), node.count(0), node.replica.expiry().expired())
}

#[test]
fn expiry_is_reported_once_by_the_monitor_or_a_write() {
    let mut node = TestReplica::fresh(1);
    let expiry = Some(node.now_ms() + 1000);
    for key in ["reaped", "set early", "set late", "extended"] {
        node.set_until(0, key, (b"v", expiry));
    }
    node.set(0, "extended", b"v");
    assert_eq!(after(&node, 999), (4, 4, 0));
    node.advance(1);
    node.set(0, "set early", b"v");
    assert_eq!(after(&node, 0), (4, 4, 1));
    assert_eq!(after(&node, 100), (2, 4, 3));
    node.set(0, "set late", b"v");
    node.reap();
    assert_eq!(after(&node, 0), (3, 4, 3), "the reaper still waits");
    node.advance(10_000);
    node.reap();
    assert_eq!(after(&node, 60_000), (3, 3, 3));
}

#[test]
fn long_ttls_are_found_ahead_of_time_and_after_a_restart() {
    let mut node = TestReplica::fresh(1);
    let expiry = Some(node.now_ms() + 7_200_000);
    (0..600).for_each(|index| node.set_until(0, &format!("k{index}"), (b"v", expiry)));
    node.compact();
    node = node.restart();
    assert_eq!(after(&node, 0), (600, 600, 0));
    assert_eq!(after(&node, 7_195_000), (600, 600, 0));
    assert_eq!(after(&node, 5_100), (0, 600, 600));
}

#[test]
fn flushed_keys_neither_expire_nor_lower_the_count() {
    let node = TestReplica::fresh(1);
    node.set_until(0, "expired", (b"v", Some(node.now_ms() + 1)));
    node.set_until(0, "upcoming", (b"v", Some(node.now_ms() + 1000)));
    assert_eq!(after(&node, 200), (1, 2, 1));
    node.flush(&[0]).expect("a sound disk");
    node.set(0, "new", b"v");
    assert_eq!(after(&node, 2000), (1, 1, 1));
}
