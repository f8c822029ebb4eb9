//! Hybrid logical timestamps: 48 bits of milliseconds since the Unix epoch, then a 16-bit counter.

use std::fmt;
use std::time::Duration;

/// Bits of the counter below the milliseconds.
const COUNTER_BITS: u32 = 16;
/// The part of the counter that stands for a microsecond.
const COUNTS_PER_US: u64 = (1 << COUNTER_BITS) / 1000;

/// A hybrid logical timestamp. Zero is earlier than every write and means "never".
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(pub u64);

impl Time {
    /// Before every write.
    pub const ZERO: Time = Time(0);

    /// The exclusive upper bound of write timestamps (in the year 4199). Decoders refuse anything at or above it. The
    /// spare high bits keep sums of timestamps from overflowing.
    pub const LIMIT: Time = Time(1 << 62);

    /// Returns the first timestamp of the millisecond `wall_ms`, clamped below [`Time::LIMIT`] in case the clock is
    /// broken.
    #[inline]
    #[must_use]
    pub fn from_ms(wall_ms: u64) -> Time {
        Time(wall_ms.min((Time::LIMIT.0 >> COUNTER_BITS) - 1) << COUNTER_BITS)
    }

    /// Returns the first timestamp for which [`Time::wall_us`] is `wall_us`.
    #[must_use]
    pub fn from_us(wall_us: u64) -> Time {
        Time(Time::from_ms(wall_us / 1000).0 + wall_us % 1000 * COUNTS_PER_US)
    }

    /// Microseconds since the Unix epoch, with the counter as the fraction of the millisecond.
    #[must_use]
    pub fn wall_us(self) -> u64 {
        self.wall_ms() * 1000 + (u64::from(self.counter()) / COUNTS_PER_US).min(999)
    }

    /// Returns the last timestamp that is at most `span` after the millisecond `wall_ms`.
    #[inline]
    #[must_use]
    pub fn bound(wall_ms: u64, span: Duration) -> Time {
        let span_ms = u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
        Time(Time::from_ms(wall_ms.saturating_add(span_ms)).0 | ((1 << COUNTER_BITS) - 1))
    }

    /// Milliseconds since the Unix epoch.
    #[inline]
    #[must_use]
    pub fn wall_ms(self) -> u64 {
        self.0 >> COUNTER_BITS
    }

    /// The counter within the millisecond.
    #[inline]
    #[must_use]
    pub(crate) fn counter(self) -> u16 {
        self.0 as u16
    }

    /// Returns the next greater timestamp.
    #[inline]
    #[must_use]
    pub fn successor(self) -> Time {
        Time(self.0.saturating_add(1))
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.wall_ms(), self.counter())
    }
}

impl fmt::Debug for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Time({self})")
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::Time;

    #[test]
    fn milliseconds_are_above_the_counter() {
        let time = Time(Time::from_ms(1_800_000_000_123).0 + 7);
        assert_eq!((time.wall_ms(), time.counter()), (1_800_000_000_123, 7));
        assert_eq!(time.to_string(), "1800000000123.7");
        assert!(Time::from_ms(u64::MAX) < Time::LIMIT);
        assert_eq!(Time(0xffff).successor(), Time::from_ms(1), "a full counter carries into the milliseconds");
    }

    #[test]
    fn bound_is_last_timestamp_of_its_millisecond() {
        let bound = Time::bound(1000, Duration::from_millis(500));
        assert_eq!((bound.wall_ms(), bound.successor()), (1500, Time::from_ms(1501)));
        assert!(Time::bound(u64::MAX, Duration::MAX) < Time::LIMIT);
    }

    #[test]
    fn microseconds_survive_a_round_trip_and_keep_the_order() {
        assert!((7_000..9_001).all(|us| Time::from_us(us).wall_us() == us));
        let times = Time::from_ms(7).0..Time::from_ms(9).0;
        assert!(times.map(Time).all(|time| time.wall_us() <= time.successor().wall_us()));
    }
}
