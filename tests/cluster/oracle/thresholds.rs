//! Shrinks the thresholds of `src/kv/thresholds.rs`, so that the few small values of a round take the paths of large ones.

use annulus_kv::thresholds::{THRESHOLDS, Threshold};

use crate::oracle::mix::{Feature, Mix};
use crate::sim::faults::Rng;

/// With these, a command may take a round trip for each of its keys.
const ROUND_TRIP_THRESHOLDS: [Threshold; 11] = [
    Threshold::FrameBytes,
    Threshold::GrantBytes,
    Threshold::MaxGrantReadBytes,
    Threshold::ReleaseBytes,
    Threshold::SegmentOperations,
    Threshold::SegmentReadBytes,
    Threshold::SegmentWrittenBytes,
    Threshold::FlowWindowBytes,
    Threshold::UnqueuedReadBytes,
    Threshold::UnreservedAnswerBytes,
    Threshold::OutlinedBytes,
];

/// The thresholds that a seed has shrunk on this thread. Dropping it restores them.
#[derive(Debug)]
pub(crate) struct SmallThresholds(Vec<(Threshold, usize)>);

impl SmallThresholds {
    /// Like [`SmallThresholds::draw`], for a test other than the oracle.
    pub(crate) fn of_seed(seed: u64) -> SmallThresholds {
        SmallThresholds::draw(&Mix::focus(seed, 3, &[Feature::SmallThresholds]))
    }

    /// Shrinks exactly these.
    pub(crate) fn of(values: &[(Threshold, usize)]) -> SmallThresholds {
        values.iter().for_each(|(threshold, value)| threshold.set(*value));
        SmallThresholds(values.to_vec())
    }

    /// Shrinks a part of them, because a small threshold can keep work from reaching another.
    pub(crate) fn draw(mix: &Mix) -> SmallThresholds {
        let mut rng = Rng(mix.seed ^ 0x0074_6872);
        let percent = if mix.has(Feature::SmallThresholds) { rng.pick(&[15, 50, 50, 85]) } else { 0 };
        let chosen = std::env::var("ANNULUS_CLUSTER_THRESHOLDS").ok();
        // An MSET of over a thousand keys then fills the memtables.
        let has_many_keys = mix.has(Feature::FullMemtables) && mix.has(Feature::SizeLimits);
        let mut shrunk = Vec::new();
        for &threshold in THRESHOLDS {
            let is_drawn = rng.below(100) < percent && !(has_many_keys && ROUND_TRIP_THRESHOLDS.contains(&threshold));
            // Otherwise few seeds would have both a move and images.
            let is_drawn = is_drawn || percent > 0 && threshold == Threshold::MinImageBytes;
            let value = (threshold.least() * rng.pick(&[1, 1, 2, 4, 16])).min(threshold.production());
            let name = format!("{threshold:?}");
            if is_drawn && chosen.as_ref().is_none_or(|chosen| chosen.split(' ').any(|one| one == name)) {
                threshold.set(value);
                shrunk.push((threshold, value));
            }
        }
        SmallThresholds(shrunk)
    }
}

impl Drop for SmallThresholds {
    fn drop(&mut self) {
        self.0.iter().for_each(|(threshold, _)| threshold.set(threshold.production()));
    }
}
