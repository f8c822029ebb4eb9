//! Tests that a standalone node keeps TTLs correct when the system clock is stepped.

use annulus_env::sim::SeededRandom;
use annulus_env::{Clock as _, Random as _};

use crate::replica::Action;
use crate::replica::operation::Outcome;
use crate::replica::tests::harness::{APPEND, TestReplica};

const HOUR: u64 = 3_600_000;

impl TestReplica {
    /// Sets `key` with a TTL of `lifetime_ms`.
    fn set_for(&self, key: &str, lifetime_ms: u64) {
        self.set_until(0, key, b"v", Some(self.now_ms() + lifetime_ms));
    }

    /// Returns the expiry of `key` as a client sees it.
    fn expiry(&self, key: &str) -> Option<u64> {
        match self.apply(0, key, Action::Stat, b"").0 {
            Outcome::Found(found) => found.expiry,
            _ => None,
        }
    }

    fn step_clock(&self, by_ms: i64) {
        self.set_clock(self.machine.clock.wall_ms().wrapping_add_signed(by_ms));
    }
}

#[test]
fn ttls_survive_a_one_hour_clock_step() {
    for by_ms in [-(HOUR as i64), HOUR as i64] {
        let node = TestReplica::fresh(1);
        node.set_for("lock", 2_000);
        node.set_for("session", 10 * HOUR);
        node.step_clock(by_ms);
        let half_past = node.now_ms() + HOUR / 2;
        node.set_until(0, "named", b"v", Some(half_past));
        node.set_for("new lock", 2_000);
        let shown = node.expiry("named").expect("it lies ahead");
        assert!((half_past - 1..=half_past).contains(&shown) && node.get(0, "lock").is_some(), "{by_ms}");
        node.advance(1_900);
        assert!(node.get(0, "lock").is_some() && node.get(0, "new lock").is_some(), "{by_ms}");
        node.advance(101);
        assert!(node.get(0, "new lock").is_none(), "{by_ms}");
        node.advance(50);
        assert!(node.get(0, "lock").is_none(), "{by_ms}: it was given for two seconds");
        node.advance(HOUR / 2 - 2_051 - 2);
        assert!(node.get(0, "named").is_some(), "{by_ms}");
        node.advance(2);
        assert!(node.get(0, "named").is_none(), "{by_ms}");
        assert!(node.get(0, "session").is_some(), "{by_ms}");
    }
}

#[test]
fn ttls_survive_random_clock_steps_and_restarts() {
    for seed in 0..5 {
        let random = SeededRandom::new(seed);
        let below = |limit: u64| random.next_u64() % limit;
        let mut node = TestReplica::fresh(seed);
        let mut passed = 0_u64;
        let mut starts = 0;
        let mut keys = Vec::new();
        for round in 0..60 {
            match below(6) {
                0 => node.step_clock(below(4 * HOUR) as i64 - 2 * HOUR as i64),
                // Step back only: a forward step during downtime is indistinguishable from elapsed time.
                1 => {
                    node.reap();
                    node.step_clock(-(below(2 * HOUR) as i64));
                    node = node.restart();
                    starts += 1;
                }
                _ => {}
            }
            let lifetime = 1_000 + below(600_000);
            node.set_for(&format!("key{round}"), lifetime);
            keys.push((format!("key{round}"), passed, lifetime));
            let pause = below(60_000);
            node.advance(pause);
            passed += pause;
            for (key, since, lifetime) in &keys {
                let age = passed - since;
                // The clock reading saved before a restart may be a second old.
                let slack = lifetime / 90 + 20 + 1_000 * starts;
                let is_there = node.get(0, key).is_some();
                assert!(
                    is_there || age + slack >= *lifetime,
                    "seed {seed}: {key} is gone after {age} of {lifetime} ms"
                );
                assert!(
                    !is_there || age <= lifetime + slack,
                    "seed {seed}: {key} is there after {age} of {lifetime} ms"
                );
            }
        }
    }
}

#[test]
fn repeated_updates_keep_the_expiry() {
    let node = TestReplica::fresh(1);
    node.set_for("counter", HOUR);
    node.step_clock(-(HOUR as i64));
    node.advance(12_345);
    let expiry = node.expiry("counter");
    for _ in 0..200 {
        node.change(0, "counter", APPEND, b"x");
    }
    assert_eq!(node.expiry("counter"), expiry);
}

/// A node of an earlier release, whose clock was ahead, flushed a database up to that future time.
#[test]
fn member_ignores_a_far_future_time_for_expiry() {
    let node = TestReplica::fresh(1);
    node.replica.join_cluster();
    node.replica.clock().set_max_skew(std::time::Duration::from_millis(500));
    node.replica.clock.hlc().raise_floor(annulus_model::causality::Time::from_ms(node.now_ms() + HOUR));
    node.set_for("session", HOUR / 2);
    assert!(node.expiry("session").is_some(), "it was given half an hour");
}
