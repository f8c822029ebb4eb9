//! The microseconds that `TIME` returns. They are counted in own time, so they increase across steps of the wall clock.
//!
//! Invariant: transactions that share a key get increasing values. On one node a counter ensures that. Between nodes the hybrid
//! clock carries the value, from the release of one transaction's locks to the grant of the next one's.

use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_model::causality::Time;

use crate::clock::{Moment, NodeClock, SYSTEM_CLOCK, SYSTEM_SLEWING, TimeSource};

/// An earlier value that is further ahead dates from before a correction of the own time, and is ignored.
const MAX_LEAD_US: u64 = 60_000_000;

impl Moment {
    /// Converts microseconds of own time around this moment to the wall clock.
    pub(crate) fn to_wall_us(self, own_us: u64) -> u64 {
        own_us.wrapping_add(self.wall_ms.wrapping_sub(self.own_ms()).wrapping_mul(1000))
    }
}

impl TimeSource {
    /// How many microseconds of the millisecond `wall_ms` have passed, if it is the present one.
    fn micros_within(&self, wall_ms: u64) -> Option<u64> {
        let wall_us = match self.offset_or_mode.load(Ordering::Acquire) {
            SYSTEM_CLOCK | SYSTEM_SLEWING => self.clock.wall_us(),
            pace => {
                let monotonic_us = self.clock.monotonic().as_micros() as u64;
                self.extrapolate(pace, monotonic_us / 1000).wall_ms.saturating_mul(1000) + monotonic_us % 1000
            }
        };
        (wall_us / 1000 == wall_ms).then_some(wall_us % 1000)
    }
}

impl NodeClock {
    /// The least value for a command that runs at `now`.
    pub(crate) fn earliest_us(&self, now: Moment) -> u64 {
        self.earliest_after(now, self.last_us.load(Ordering::Relaxed))
    }

    fn earliest_after(&self, now: Moment, last_us: u64) -> u64 {
        let start_us = now.own_ms().saturating_mul(1000);
        let mut earliest_us = start_us + self.time_source.micros_within(now.wall_ms).unwrap_or(0);
        if last_us < start_us + MAX_LEAD_US {
            earliest_us = earliest_us.max(last_us + 1);
        }
        if now.is_fixed && !self.is_standalone.load(Ordering::Relaxed) {
            // A transaction's millisecond is already no earlier than the hybrid clock was when it had its locks.
            earliest_us = earliest_us.max(self.hlc.last().wall_us().min(start_us + 999) + 1);
        }
        earliest_us
    }

    /// Returns a value for a command that runs at `now`, greater than all earlier ones of this node.
    pub(crate) fn next_us(&self, now: Moment) -> u64 {
        let mut next_us = 0;
        self.last_us.update(Ordering::Relaxed, Ordering::Relaxed, |last_us| {
            next_us = self.earliest_after(now, last_us);
            next_us
        });
        next_us
    }

    /// Records the greatest value of a batch. Call it before the batch commits.
    pub(crate) fn observe_us(&self, own_us: u64, max_skew: Duration) {
        self.last_us.fetch_max(own_us, Ordering::Relaxed);
        self.observe(Time::from_us(own_us), max_skew);
    }
}
