//! The node's hybrid logical clock (HLC): one shared atomic value. Callers pass in the wall-clock time.
//!
//! Invariant: each result of [`Hlc::next`] is greater than its `after` argument and than the floor.
//! Invariant: the clock never runs further ahead of the wall clock than its bound, whatever timestamps it sees. A write
//! that covers a timestamp beyond the bound gets a later one, for that record only; other writes are unaffected.
//!
//! Two records may therefore get the same timestamp. A dot is still unique within its record, because the record covers
//! all earlier writes of its actor and the result exceeds everything covered. Dots are only ever compared within one
//! record (contexts, tokens, `WATCH`).
//!
//! The clock is not persisted here. The ledger stores the timestamps that the node has closed, and they set the floor
//! at startup.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::causality::Time;

/// A clock this far beyond its bound was advanced by a wrong wall clock, and is reset.
const RESET_THRESHOLD_MS: u64 = 60_000;

/// The source of a node's dot timestamps. It is lock-free and callable from any thread.
#[derive(Debug)]
pub struct Hlc {
    last: AtomicU64,
    // Every result is above this, however far ahead it is.
    floor: AtomicU64,
    // How far the clock may run ahead, as a timestamp difference.
    max_ahead: AtomicU64,
    // Whether a timestamp beyond the bound was ever issued.
    has_exceeded_bound: AtomicBool,
}

impl Hlc {
    /// Creates a clock whose first result is above `floor`, the greatest timestamp that this node has ever closed. It
    /// is unbounded until [`Hlc::set_max_skew`] is called.
    #[must_use]
    pub fn new(floor: Time) -> Self {
        let (last, floor) = (AtomicU64::new(floor.0), AtomicU64::new(floor.0));
        Hlc { last, floor, max_ahead: AtomicU64::new(u64::MAX), has_exceeded_bound: AtomicBool::new(false) }
    }

    /// Limits the clock to at most `max_skew` ahead of the wall-clock time passed in.
    pub fn set_max_skew(&self, max_skew: Duration) {
        self.max_ahead.store(Time::bound(0, max_skew).0, Ordering::Relaxed);
    }

    /// Returns a timestamp for a new write: at least `now_ms`, and greater than `after`, the greatest timestamp that
    /// the write covers. It also exceeds all earlier results, unless `after` or the clock is beyond the bound.
    #[inline]
    pub fn next(&self, now_ms: u64, after: Time) -> Time {
        let now = Time::from_ms(now_ms);
        let (least, bound) = (now.max(after.successor()), self.bound(now));
        // Relaxed suffices: only this value is shared, and its modification order makes the results distinct.
        let step = |last: u64| (Time(last) <= bound && after <= bound).then(|| Time(last).successor().max(least).0);
        match self.last.try_update(Ordering::Relaxed, Ordering::Relaxed, step) {
            Ok(last) => Time(last).successor().max(least),
            Err(last) => self.next_out_of_bound(Time(last), (now, least), bound),
        }
    }

    /// Returns a timestamp without advancing the clock, because the clock or the covered timestamp is beyond `bound`.
    #[cold]
    fn next_out_of_bound(&self, last: Time, (now, least): (Time, Time), bound: Time) -> Time {
        // The caller's wall-clock reading may be slightly stale, which is no reason to reset the clock.
        if last.wall_ms() > bound.wall_ms() + RESET_THRESHOLD_MS {
            let right = now.max(self.floor());
            let _ = self.last.compare_exchange(last.0, right.0, Ordering::Relaxed, Ordering::Relaxed);
        }
        let time = self.floor().successor().max(least);
        if time > bound {
            self.has_exceeded_bound.store(true, Ordering::Relaxed);
        }
        time
    }

    /// Returns whether a timestamp beyond the bound was ever issued.
    #[inline]
    #[must_use]
    pub fn has_exceeded_bound(&self) -> bool {
        self.has_exceeded_bound.load(Ordering::Relaxed)
    }

    /// Advances the clock to a timestamp from another node, so that later local writes sort after it. Returns `false`
    /// and leaves the clock unchanged if it is more than `max_skew` ahead of `now_ms`.
    pub fn observe(&self, now_ms: u64, time: Time, max_skew: Duration) -> bool {
        let is_within = time <= Time::bound(now_ms, max_skew);
        if is_within {
            self.last.fetch_max(time.0, Ordering::Relaxed);
        }
        is_within
    }

    /// Permanently makes every later result of [`Hlc::next`] greater than `time`.
    #[inline]
    pub fn raise_floor(&self, time: Time) {
        self.floor.fetch_max(time.0, Ordering::Relaxed);
        self.last.fetch_max(time.0, Ordering::Relaxed);
    }

    /// Returns the greatest timestamp issued, observed or set as the floor so far.
    #[inline]
    #[must_use]
    pub fn last(&self) -> Time {
        Time(self.last.load(Ordering::Relaxed))
    }

    /// Returns the current time without issuing a timestamp. Expiry checks and message headers use it.
    #[inline]
    #[must_use]
    pub fn reading(&self, now_ms: u64) -> Time {
        let (now, last) = (Time::from_ms(now_ms), self.last());
        if last <= self.bound(now) { last.max(now) } else { self.floor().max(now) }
    }

    /// Returns the latest timestamp that a fresh write from another node may have at local time `now_ms`.
    #[must_use]
    pub fn latest(&self, now_ms: u64, max_skew: Duration) -> Time {
        // All nodes have raised their floor to the same time.
        Time::bound(now_ms.max(self.floor().wall_ms()), max_skew)
    }

    /// Returns whether `time` is within the clock's bound at `now_ms`.
    #[must_use]
    pub fn is_within(&self, now_ms: u64, time: Time) -> bool {
        time <= self.bound(Time::from_ms(now_ms))
    }

    #[inline]
    fn bound(&self, now: Time) -> Time {
        Time(now.0.saturating_add(self.max_ahead.load(Ordering::Relaxed)))
    }

    fn floor(&self) -> Time {
        Time(self.floor.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::Hlc;
    use crate::causality::Time;

    const SKEW: Duration = Duration::from_millis(500);

    #[test]
    fn times_increase_whatever_wall_clock_does() {
        let hlc = Hlc::new(Time::from_ms(50));
        let mut last = Time::from_ms(50);
        for now_ms in [100, 100, 40, 0, 101, 101, u64::MAX, 5] {
            let time = hlc.next(now_ms, Time::ZERO);
            assert!(time > last && time >= Time::from_ms(now_ms), "{now_ms}");
            last = time;
        }
        let hlc = Hlc::new(Time::ZERO);
        assert_eq!(hlc.next(100, Time::from_ms(300)), Time::from_ms(300).successor());
        assert_eq!(hlc.next(100, Time::ZERO), Time::from_ms(300).successor().successor());
        assert_eq!(hlc.next(400, Time::ZERO), Time::from_ms(400));
        hlc.raise_floor(Time::from_ms(900));
        assert!(hlc.next(400, Time::ZERO) > Time::from_ms(900));
    }

    #[test]
    fn clock_never_exceeds_bound() {
        let hlc = Hlc::new(Time::ZERO);
        hlc.set_max_skew(SKEW);
        let far = Time::from_ms(3_600_000);
        assert!(hlc.observe(1000, Time::bound(1000, SKEW), SKEW) && !hlc.observe(1000, Time::from_ms(1501), SKEW));
        assert_eq!(hlc.last(), Time::bound(1000, SKEW));
        // Writes that cover a far timestamp keep sorting after it, and other writes are unaffected.
        let first = hlc.next(1000, far);
        assert!(first > far && hlc.next(1000, first) > first);
        assert_eq!(hlc.last(), Time::bound(1000, SKEW));
        assert_eq!((hlc.reading(2000), hlc.reading(1001)), (Time::from_ms(2000), hlc.last()));
    }

    #[test]
    fn corrected_clock_follows_wall_time_but_respects_floor() {
        for ahead_ms in [10_000, 3_600_000] {
            let hlc = Hlc::new(Time::ZERO);
            hlc.set_max_skew(SKEW);
            hlc.raise_floor(Time::from_ms(5_000));
            assert_eq!(hlc.next(10_000 + ahead_ms, Time::ZERO), Time::from_ms(10_000 + ahead_ms));
            for now_ms in [10_000, 10_001] {
                let now = Time::from_ms(now_ms);
                assert_eq!((hlc.next(now_ms, Time::ZERO), hlc.reading(now_ms)), (now, now));
            }
            assert!(!hlc.has_exceeded_bound());
            assert!(
                hlc.next(1_000, Time::ZERO) > Time::from_ms(5_000) && hlc.latest(1_000, SKEW) > Time::from_ms(5_499)
            );
        }
    }

    #[test]
    fn concurrent_timestamps_are_unique() {
        let hlc = Hlc::new(Time::ZERO);
        let draw = || (0..5_000).map(|_| hlc.next(7, Time::ZERO)).collect::<Vec<_>>();
        let (mut all, other) = std::thread::scope(|scope| {
            let other = scope.spawn(draw);
            (draw(), other.join().expect("the thread only draws times"))
        });
        assert!(all.is_sorted() && other.is_sorted());
        all.extend(other);
        all.sort_unstable();
        all.dedup();
        assert_eq!(all.len(), 10_000);
    }
}
