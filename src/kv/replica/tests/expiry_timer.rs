//! Tests that an expiry is counted at once and reported once, although the value stays until it is reaped.

use annulus_base::types::Database;
use annulus_model::causality::Time;

use crate::replica::Action;
use crate::replica::tests::harness::{TestReplica, key_set};

/// Lets `ms` pass and runs the timer. Returns the numbers of live keys, stored keys and reported expiries.
fn after(node: &TestReplica, ms: u64) -> (u64, u64, u64) {
    node.advance(ms);
    node.run_timer();
    (node.replica.live_count(Database(0)), node.count(0), node.replica.expiry().expired())
}

#[test]
fn expiry_is_reported_once_by_the_timer_or_a_write() {
    let mut node = TestReplica::fresh(1);
    let expiry = Some(node.now_ms() + 1000);
    for key in ["reaped", "set early", "set late", "extended"] {
        node.set_until(0, key, b"v", expiry);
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
fn long_ttls_end_on_time_after_a_restart() {
    let mut node = TestReplica::fresh(1);
    let expiry = Some(node.now_ms() + 7_200_000);
    (0..600).for_each(|index| node.set_until(0, &format!("k{index}"), b"v", expiry));
    node.compact();
    node = node.restart();
    assert_eq!(after(&node, 0), (600, 600, 0));
    assert_eq!(after(&node, 7_195_000), (600, 600, 0));
    assert_eq!(after(&node, 5_100), (0, 600, 600));
}

#[test]
fn flushed_keys_neither_expire_nor_lower_the_count() {
    let node = TestReplica::fresh(1);
    node.set_until(0, "expired", b"v", Some(node.now_ms() + 1));
    node.set_until(0, "upcoming", b"v", Some(node.now_ms() + 1000));
    assert_eq!(after(&node, 200), (1, 2, 1));
    node.flush(&[0]).expect("a sound disk");
    node.set(0, "new", b"v");
    assert_eq!(after(&node, 2000), (1, 1, 1));
}

/// Deletes a key in a transaction that does not commit.
fn roll_back_delete(node: &TestReplica, key: &str) {
    let keys = key_set(&[key]);
    node.apply_locked(&mut node.lock(&keys), key, Action::Delete, b"");
}

#[test]
fn a_write_that_is_rolled_back_changes_neither_count_nor_reports() {
    let mut node = TestReplica::fresh(1);
    node.set_until(0, "k", b"v", Some(node.now_ms() + 1000));
    assert_eq!(after(&node, 0), (1, 1, 0));
    roll_back_delete(&node, "k");
    assert_eq!(after(&node, 1100), (0, 1, 1));
    for ms in [0, 15_000, 60_000] {
        node.advance(ms);
        roll_back_delete(&node, "k");
        roll_back_delete(&node, "k");
        assert_eq!(after(&node, 0), (0, 1, 1));
    }
    node.reap();
    assert_eq!(after(&node, 0), (0, 0, 1));
}

#[test]
fn a_key_that_survives_a_late_flush_expires_once() {
    let mut node = TestReplica::fresh(1);
    let flushed = Time::from_ms(node.now_ms());
    node.advance(1000);
    node.set_until(0, "k", b"v", Some(node.now_ms() + 1));
    assert_eq!(after(&node, 200), (0, 1, 1));
    node.replica.apply_flushes([(Database(0), flushed)]).expect("a sound disk");
    assert_eq!(after(&node, 0), (0, 1, 1));
    node.advance(60_000);
    node.reap();
    assert_eq!(after(&node, 0), (0, 0, 1));
}

#[test]
fn a_changed_ttl_is_followed() {
    let node = TestReplica::fresh(1);
    assert_eq!(after(&node, 0), (0, 0, 0));
    for (key, ttl) in [("longer", 1000), ("longer", 5000), ("shorter", 5000), ("shorter", 1000)] {
        node.set_until(0, key, b"v", Some(node.now_ms() + ttl));
    }
    assert_eq!(after(&node, 1100), (1, 2, 1));
    assert_eq!(after(&node, 4000), (0, 2, 2));
}
