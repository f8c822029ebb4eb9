//! Quantiles of a peer's recent round-trip times, for hedged requests and for status output.
//!
//! The histogram has exponential buckets. After enough samples all counts are halved, so that old samples decay. The
//! two quantiles that every batch needs are cached and refreshed periodically.

use std::time::Duration;

/// Buckets per doubling of the time.
const STEPS_PER_DOUBLING: u32 = 4;
/// Doublings from one microsecond, which reach more than an hour.
const DOUBLINGS: usize = 32;
/// Number of samples at which all counts are halved.
const DECAY_AFTER: u32 = 2048;
/// Samples between refreshes of the cached quantiles. With fewer samples than this, each one refreshes them.
const REFRESH_AFTER: u32 = 32;

/// Recent round-trip times of one peer.
#[derive(Clone, Debug)]
pub(crate) struct LatencyHistogram {
    counts: [u32; DOUBLINGS * STEPS_PER_DOUBLING as usize],
    total: u32,
    p10: Option<Duration>,
    median: Option<Duration>,
    p99: Option<Duration>,
}

impl Default for LatencyHistogram {
    fn default() -> Self {
        let counts = [0; DOUBLINGS * STEPS_PER_DOUBLING as usize];
        LatencyHistogram { counts, total: 0, p10: None, median: None, p99: None }
    }
}

impl LatencyHistogram {
    /// Records a round trip.
    pub(crate) fn record(&mut self, round_trip: Duration) {
        let micros = u32::try_from(round_trip.as_micros()).unwrap_or(u32::MAX).max(1);
        let doubling = micros.ilog2();
        // The two bits below the highest one select the quarter within the doubling.
        let quarter = (u64::from(micros) << 2 >> doubling) as u32 & (STEPS_PER_DOUBLING - 1);
        if let Some(count) = self.counts.get_mut((doubling * STEPS_PER_DOUBLING + quarter) as usize) {
            *count += 1;
            self.total += 1;
        }
        if self.total >= DECAY_AFTER {
            self.counts.iter_mut().for_each(|count| *count /= 2);
            self.total = self.counts.iter().sum();
        }
        if self.total < REFRESH_AFTER || self.total.is_multiple_of(REFRESH_AFTER) {
            [self.p10, self.median, self.p99] = [100, 500, 990].map(|permille| self.quantile(permille));
        }
    }

    /// Returns the cached 10th percentile, which may be a few samples old.
    #[must_use]
    pub(crate) fn p10(&self) -> Option<Duration> {
        self.p10
    }

    /// Returns the cached median, which may be a few samples old.
    #[must_use]
    pub(crate) fn median(&self) -> Option<Duration> {
        self.median
    }

    /// Returns the cached 99th percentile, which may be a few samples old.
    #[must_use]
    pub(crate) fn p99(&self) -> Option<Duration> {
        self.p99
    }

    /// Returns the quantile `permille`, overestimated by at most a quarter, or `None` without samples.
    #[must_use]
    pub(crate) fn quantile(&self, permille: u32) -> Option<Duration> {
        let rank = (u64::from(self.total) * u64::from(permille)).div_ceil(1000).max(1);
        let mut cumulative = 0;
        let reached = self.counts.iter().position(|count| {
            cumulative += u64::from(*count);
            cumulative >= rank
        })?;
        let doubling = reached as u32 / STEPS_PER_DOUBLING;
        let quarter = reached as u64 % u64::from(STEPS_PER_DOUBLING);
        Some(Duration::from_micros(((5 + quarter) << doubling) / 4))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::LatencyHistogram;

    #[test]
    fn quantiles_are_at_most_a_quarter_too_long() {
        for micros in [1u64, 3, 7, 100, 999, 4_000, 123_456, 9_999_999] {
            let mut latency = LatencyHistogram::default();
            assert_eq!(latency.quantile(990), None);
            latency.record(Duration::from_micros(micros));
            let reported = latency.quantile(990).expect("one").as_micros() as u64;
            assert!(reported >= micros && reported <= micros + micros.div_ceil(4), "{micros} told as {reported}");
        }
        let mut latency = LatencyHistogram::default();
        latency.record(Duration::MAX);
        latency.record(Duration::ZERO);
        assert!(latency.quantile(1000) > Some(Duration::from_secs(3600)));
    }

    #[test]
    fn tail_is_separate_from_the_median_and_decays() {
        let mut latency = LatencyHistogram::default();
        for index in 0..1000 {
            latency.record(Duration::from_micros(if index % 50 == 0 { 20_000 } else { 200 }));
        }
        assert!(latency.quantile(500) < Some(Duration::from_micros(300)));
        assert_eq!((latency.median(), latency.p99()), (latency.quantile(500), latency.quantile(990)));
        assert!(latency.quantile(990) >= Some(Duration::from_millis(20)));
        for _ in 0..20_000 {
            latency.record(Duration::from_micros(200));
        }
        assert!(latency.quantile(990) < Some(Duration::from_micros(300)), "what was slow long ago is forgotten");
    }
}
