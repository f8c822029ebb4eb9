//! Detects whether rebalancing delays clients, by comparing the 99th latency percentile with its baseline.

use std::array;
use std::collections::VecDeque;

use annulus_base::metrics::{BOUNDS_NS, HistogramSnapshot};

/// The fewest commands for which a 99th percentile is computed.
const MIN_SAMPLES: f64 = 100.0;
/// The percentile covers as many recent seconds as it takes to have this many commands, up to the window.
const WANTED_SAMPLES: f64 = 500.0;
const WINDOW_SECONDS: usize = 10;
/// Clients count as delayed above this multiple of the baseline.
const TOLERATED_SLOWDOWN: f64 = 1.5;
/// A percentile that scatters by itself may exceed the baseline by this many standard deviations, up to the multiple below.
/// Otherwise one of the cluster's gauges would report a delay in nearly every second.
const TOLERATED_DEVIATIONS: f64 = 2.5;
const MAX_TOLERATED_SLOWDOWN: f64 = 3.0;
/// The weight of the old baseline after one second, which gives a memory of about half a minute.
const DECAY: f64 = 0.97;
/// Long enough to halve any backup's rate down to the minimum.
const SLOWDOWN_SECONDS: u32 = 10;

/// The effect of rebalancing on a node's clients, ordered from best to worst. Gossiped as one byte.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(super) enum ClientImpact {
    #[default]
    Idle = 0,
    Normal = 1,
    Delayed = 2,
}

impl ClientImpact {
    pub(super) fn decode(bytes: &[u8]) -> ClientImpact {
        [ClientImpact::Normal, ClientImpact::Delayed]
            .into_iter()
            .find(|one| bytes.first() == Some(&(*one as u8)))
            .unwrap_or_default()
    }
}

/// The latency of one family of commands.
#[derive(Default)]
pub(super) struct LatencyGauge {
    total: [u64; BOUNDS_NS.len()],
    /// The histograms of recent seconds, the latest first.
    window: VecDeque<[u64; BOUNDS_NS.len()]>,
    /// The latest percentile, and its mean while no partitions were moving, in nanoseconds.
    last: Option<f64>,
    baseline: Option<f64>,
    /// The variance of the percentile's logarithm in that time.
    variance: f64,
    /// For how long a backup has been slowed to find a baseline.
    slowed_seconds: u32,
}

impl LatencyGauge {
    /// Records the cumulative latency histograms. Must be called once a second.
    pub(super) fn record<'a>(&mut self, waits: impl Iterator<Item = &'a HistogramSnapshot> + Clone) {
        let total = array::from_fn(|bucket| waits.clone().map(|waits| waits.counts[bucket]).sum());
        let before = std::mem::replace(&mut self.total, total);
        if total == before {
            self.window.clear();
        } else {
            self.window.push_front(array::from_fn(|bucket| total[bucket] - before[bucket]));
            self.window.truncate(WINDOW_SECONDS);
        }
        let mut counts = [0.0; BOUNDS_NS.len()];
        for second in &self.window {
            if counts.iter().sum::<f64>() >= WANTED_SAMPLES {
                break;
            }
            counts = array::from_fn(|bucket| counts[bucket] + second[bucket] as f64);
        }
        self.last = p99(counts);
    }

    /// Updates the baseline after a second without moves.
    pub(super) fn update_baseline(&mut self) -> ClientImpact {
        let Some(last) = self.last else {
            (self.baseline, self.variance) = (None, 0.0);
            return ClientImpact::Idle;
        };
        let deviation = (last / self.baseline.unwrap_or(last)).ln().abs().min(MAX_TOLERATED_SLOWDOWN.ln());
        self.variance = DECAY * self.variance + (1.0 - DECAY) * deviation * deviation;
        // Use the geometric mean, so that one stall does not inflate the baseline.
        self.baseline = Some(self.baseline.map_or(last, |baseline| baseline.powf(DECAY) * last.powf(1.0 - DECAY)));
        ClientImpact::Normal
    }

    /// Classifies a second of a backup, which can outlast the clients that set the baseline by hours. Clients that start
    /// later count as delayed until the backup has reached its lowest rate, and then set the baseline.
    pub(super) fn assess_if_active(&mut self) -> ClientImpact {
        let slowed = std::mem::take(&mut self.slowed_seconds);
        match (self.last, self.baseline) {
            (None, _) => ClientImpact::Idle,
            (_, Some(_)) => self.assess(),
            _ if slowed == SLOWDOWN_SECONDS => self.update_baseline(),
            _ => {
                self.slowed_seconds = slowed + 1;
                ClientImpact::Delayed
            }
        }
    }

    /// Classifies a second during which partitions moved.
    pub(super) fn assess(&self) -> ClientImpact {
        let scatter = (TOLERATED_DEVIATIONS * self.variance.sqrt()).exp();
        let tolerated = scatter.clamp(TOLERATED_SLOWDOWN, MAX_TOLERATED_SLOWDOWN);
        match (self.last, self.baseline) {
            (None, None) => ClientImpact::Idle,
            // The move may be the reason why so few commands completed.
            (None, Some(_)) => ClientImpact::Delayed,
            (Some(last), Some(baseline)) if last > tolerated * baseline => ClientImpact::Delayed,
            _ => ClientImpact::Normal,
        }
    }
}

/// Returns the 99th percentile, interpolated within its bucket.
fn p99(counts: [f64; BOUNDS_NS.len()]) -> Option<f64> {
    let count = Some(counts.iter().sum::<f64>()).filter(|count| *count >= MIN_SAMPLES)?;
    let (mut left, mut from) = (0.99 * count, 0.0);
    for (count, to) in counts.into_iter().zip(BOUNDS_NS.map(|bound| bound as f64)) {
        if left <= count {
            return Some(from + (to - from) * left / count);
        }
        (left, from) = (left - count, to);
    }
    None
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use annulus_base::metrics::{BucketedDuration, DurationHistogram};

    use super::{ClientImpact, LatencyGauge};

    #[test]
    fn p99_well_above_baseline_counts_as_delayed() {
        let (waits, mut gauge) = (DurationHistogram::default(), LatencyGauge::default());
        let pass = |gauge: &mut LatencyGauge, fast, slow| {
            waits.add(BucketedDuration::from(Duration::from_millis(1)), fast);
            waits.add(BucketedDuration::from(Duration::from_millis(4)), slow);
            gauge.record([waits.read()].iter());
        };
        pass(&mut gauge, 1000, 0);
        assert_eq!(gauge.update_baseline(), ClientImpact::Normal);
        for (fast, slow, expected) in
            [(980, 20, ClientImpact::Delayed), (995, 5, ClientImpact::Normal), (0, 50, ClientImpact::Delayed)]
        {
            pass(&mut gauge, fast, slow);
            assert_eq!(ClientImpact::decode(&[gauge.assess() as u8]), expected, "{fast} {slow}");
        }
        pass(&mut gauge, 0, 0);
        assert_eq!(gauge.assess(), ClientImpact::Delayed);
        assert_eq!((gauge.update_baseline(), gauge.assess()), (ClientImpact::Idle, ClientImpact::Idle));
    }

    #[test]
    fn usual_scatter_is_no_delay() {
        let (waits, mut gauge) = (DurationHistogram::default(), LatencyGauge::default());
        let second = |gauge: &mut LatencyGauge, ms| {
            waits.add(BucketedDuration::from(Duration::from_millis(ms)), 1000);
            gauge.record([waits.read()].iter());
        };
        for ms in [20, 80].repeat(50) {
            second(&mut gauge, ms);
            gauge.update_baseline();
        }
        for (ms, expected) in [(80, ClientImpact::Normal), (20, ClientImpact::Normal), (400, ClientImpact::Delayed)] {
            second(&mut gauge, ms);
            assert_eq!(gauge.assess(), expected, "{ms}");
        }
    }

    #[test]
    fn light_traffic_is_measured_over_several_seconds() {
        for (per_second, expected) in [(20, ClientImpact::Delayed), (5, ClientImpact::Idle)] {
            let (waits, mut gauge) = (DurationHistogram::default(), LatencyGauge::default());
            for ms in [1; 30].into_iter().chain([20]) {
                gauge.update_baseline();
                waits.add(BucketedDuration::from(Duration::from_millis(ms)), per_second);
                gauge.record([waits.read()].iter());
            }
            assert_eq!(gauge.assess_if_active(), expected);
        }
    }

    #[test]
    fn clients_that_start_during_a_backup_slow_it_and_set_the_baseline() {
        let (waits, mut gauge) = (DurationHistogram::default(), LatencyGauge::default());
        let mut second = |ms| {
            waits.add(BucketedDuration::from(Duration::from_millis(ms)), 1000);
            gauge.record([waits.read()].iter());
            gauge.assess_if_active()
        };
        assert_eq!([20; 10].map(&mut second), [ClientImpact::Delayed; 10]);
        assert_eq!([1, 1, 20].map(second), [ClientImpact::Normal, ClientImpact::Normal, ClientImpact::Delayed]);
    }
}
