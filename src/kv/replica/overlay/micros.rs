//! Hands out the microseconds that `TIME` returns to the transactions of a batch, which share a millisecond.
//!
//! Invariant: the transactions that finish get increasing values. One that runs again at the same time keeps its values if that
//! allows, because it may have made keys from them.

use std::ops::Range;

use crate::replica::Moment;

/// The first microsecond that an attempt was given, at the time of its batch.
#[derive(Clone, Copy)]
pub(crate) struct FirstMicro {
    time: Moment,
    pub(crate) own_us: u64,
}

/// The microseconds of one batch, in own time.
#[derive(Default)]
pub(crate) struct BatchMicros {
    time: Moment,
    /// The least value that a transaction may still use.
    least_us: u64,
    /// The least value that no attempt at `time` has used.
    unused_us: u64,
    /// The greatest value that a finished transaction has used.
    last_us: Option<u64>,
}

impl BatchMicros {
    /// Begins a round of turns at `time`, in which no value is below `earliest_us`.
    pub(crate) fn begin_round(&mut self, time: Moment, earliest_us: u64) {
        self.least_us = earliest_us.max(self.last_us.map_or(0, |last| last + 1));
        self.unused_us = if time == self.time { self.unused_us.max(self.least_us) } else { self.least_us };
        self.time = time;
    }

    /// Where the next attempt of a transaction starts. `earlier` is where its last one did.
    pub(crate) fn first(&self, earlier: Option<FirstMicro>) -> FirstMicro {
        let kept = earlier.filter(|earlier| earlier.time == self.time && earlier.own_us >= self.least_us);
        kept.unwrap_or(FirstMicro { time: self.time, own_us: self.unused_us })
    }

    /// Records the values of an attempt.
    pub(crate) fn record_attempt(&mut self, used: &Range<u64>) {
        self.unused_us = self.unused_us.max(used.end);
    }

    /// Records the values of an attempt that has become part of the batch.
    pub(crate) fn record_finished(&mut self, used: &Range<u64>) {
        if !used.is_empty() {
            self.least_us = used.end;
            self.last_us = Some(used.end - 1);
        }
    }

    /// The greatest value that the batch commits with.
    pub(crate) fn last_us(&self) -> Option<u64> {
        self.last_us
    }
}

#[cfg(test)]
mod tests {
    use super::BatchMicros;
    use crate::replica::Moment;

    #[test]
    fn attempt_keeps_its_values_unless_a_later_one_has_finished() {
        let mut micros = BatchMicros::default();
        micros.begin_round(Moment::from(7), 7_001);
        let [a, b, c] = [2, 1, 1].map(|count| {
            let first = micros.first(None);
            micros.record_attempt(&(first.own_us..first.own_us + count));
            first
        });
        assert_eq!([a.own_us, b.own_us, c.own_us], [7_001, 7_003, 7_004]);
        micros.begin_round(Moment::from(7), 7_001);
        assert_eq!(micros.first(Some(b)).own_us, 7_003);
        micros.record_finished(&(7_003..7_004));
        assert_eq!([a, c].map(|earlier| micros.first(Some(earlier)).own_us), [7_005, 7_004]);
        micros.begin_round(Moment::from(8), 8_000);
        assert_eq!((micros.first(Some(c)).own_us, micros.last_us()), (8_000, Some(7_003)));
    }
}
