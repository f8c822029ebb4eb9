//! Estimates the cluster time and detects clock skew, from this node's clock and samples of its peers' clocks.
//!
//! A sample's error depends on its round trip: the peer read its clock at some moment between request and response. It
//! is stored as an offset from this node's monotonic time, so it keeps advancing, and a wall clock that jumps affects
//! only one sample. It stays valid until the monotonic clocks may have drifted apart, so a node that has died still
//! counts.
//!
//! The estimate is the *median* of all wall clocks. If the two middle clocks agree, it is their mean. Otherwise it is
//! the one nearer to the current cluster time, which is the same for all nodes, or at first start the earlier one,
//! because a slow clock expires nothing too soon.
//!
//! A clock is *skewed* if more than half of all clocks, counting itself in the total, are on the same side of it and
//! certainly further away than the bound; then so is their median. Two clocks alone cannot show which is wrong, but any
//! two clocks can be *apart*.
//!
//! Besides its wall clock, each node reports the cluster time that it uses, see [`ClockEstimate::time_ms`]. A node
//! resumes from that after a pause, an absence or a restart.
//!
//! Invariant: at most half of the nodes consider their clocks skewed, however wrong all of them are.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_base::types::NodeId;

/// Samples older than this are discarded.
const MAX_SAMPLE_AGE: Duration = Duration::from_secs(1800);
/// How long a peer's cluster time is used. A peer that was cut off may have diverged.
const MAX_TIME_AGE: Duration = Duration::from_secs(30);
/// Two monotonic clocks may drift apart by one part in this many.
const DRIFT_PARTS: u128 = 10_000;
/// While it slews, the cluster time deviates from a monotonic clock by one part in this many.
const SLEW_PARTS: u128 = 100;
/// A sample whose error is at most this much greater than the last one's always replaces it.
const JITTER_MS: i64 = 20;

/// One sample of a peer's clocks.
#[derive(Clone, Copy, Debug)]
struct PeerClock {
    /// When it was taken, in this node's monotonic time.
    at: Duration,
    /// Offset of the peer's wall clock from this node's monotonic time, in milliseconds.
    wall_ms: i64,
    /// Offset of the peer's cluster time, if the peer is sure of it.
    time_ms: Option<i64>,
    /// Error bound of both offsets.
    error_ms: i64,
}

impl PeerClock {
    /// Whether this sample is much more precise than `later`, which does not contradict it. A node that is paused during a round
    /// trip would otherwise find all peers off by half the pause, and step its time.
    fn is_better_than(&self, later: &PeerClock) -> bool {
        let error_ms = self.error_ms + (later.at.saturating_sub(self.at).as_millis() / SLEW_PARTS) as i64;
        let agree = |one: i64, other: i64| one.abs_diff(other) <= (error_ms + later.error_ms).unsigned_abs();
        let times_agree = self.time_ms.zip(later.time_ms).map_or(self.time_ms == later.time_ms, |it| agree(it.0, it.1));
        error_ms + JITTER_MS < later.error_ms && agree(self.wall_ms, later.wall_ms) && times_agree
    }
}

/// A node's clocks at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClockReading {
    /// The machine's wall clock.
    pub wall_ms: u64,
    /// The cluster time that the node uses, if it is sure of it.
    pub time_ms: Option<u64>,
}

/// The latest clock sample of each peer, and the current skew state.
#[derive(Clone, Debug, Default)]
pub struct PeerClocks {
    readings: BTreeMap<NodeId, PeerClock>,
    is_skewed: bool,
    is_skewed_overall: bool,
}

/// The skew of a node's clock relative to the others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockSkew {
    /// Milliseconds by which it is ahead of the median; negative if it is behind.
    pub ahead_ms: i64,
    /// Whether that exceeds the bound.
    pub is_skewed: bool,
    /// The largest difference between any two clocks, in milliseconds.
    pub skew_ms: u64,
    /// Whether that difference exceeds the bound.
    pub is_skewed_overall: bool,
}

/// The combined result of all known clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockEstimate {
    /// The skew of this node's clock, and the spread of all clocks.
    pub skew: ClockSkew,
    /// Number of clocks used, including this node's.
    pub clocks: usize,
    /// The median of all wall clocks.
    pub wall_ms: u64,
    /// The cluster time according to the nodes that are sure of theirs, if any are.
    pub time_ms: Option<u64>,
}

impl PeerClocks {
    /// Records that the clocks of `node` showed `read` at some moment between `asked` and `answered`.
    pub fn record(&mut self, node: NodeId, read: ClockReading, (asked, answered): (Duration, Duration)) {
        let round_trip = answered.saturating_sub(asked);
        let then_ms = (asked + round_trip / 2).as_millis() as i64;
        let offset = |ms: u64| signed(ms).saturating_sub(then_ms);
        // Half the round trip, plus the sub-millisecond truncation of both clocks.
        let error_ms = (round_trip / 2).as_millis() as i64 + 2;
        let (wall_ms, time_ms) = (offset(read.wall_ms), read.time_ms.map(offset));
        let sample = PeerClock { at: answered, wall_ms, time_ms, error_ms };
        if !self.readings.get(&node).is_some_and(|known| known.is_better_than(&sample)) {
            self.readings.insert(node, sample);
        }
    }

    /// Discards the samples of nodes that are not members.
    pub fn retain(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.readings.retain(|node, _| is_member(*node));
    }

    /// Whether there is a sample from `node`.
    #[must_use]
    pub fn knows(&self, node: NodeId) -> bool {
        self.readings.contains_key(&node)
    }

    /// Combines all samples at `now` with this node's `own` reading. `bound` is the allowed skew.
    ///
    /// Hysteresis: a skewed clock counts as correct again only once it is a fifth below the bound.
    pub fn estimate(&mut self, (now, own): (Duration, ClockReading), bound: Duration) -> ClockEstimate {
        self.readings.retain(|_, reading| now.saturating_sub(reading.at) <= MAX_SAMPLE_AGE);
        let now_ms = now.as_millis() as i64;
        let own_ms = signed(own.wall_ms).saturating_sub(now_ms);
        let bound_ms = i64::try_from(bound.as_millis()).unwrap_or(i64::MAX);
        let allowed = |is_beyond: bool| if is_beyond { bound_ms - bound_ms / 5 } else { bound_ms };
        let drift = |reading: &PeerClock| (now.saturating_sub(reading.at).as_millis() / DRIFT_PARTS) as i64;
        // How far each peer's clock is ahead of this node's, and the error bound.
        let others: Vec<(i64, i64)> = self
            .readings
            .values()
            .map(|reading| (reading.wall_ms.saturating_sub(own_ms), reading.error_ms + drift(reading)))
            .collect();

        let far = allowed(self.is_skewed);
        let behind_us = others.iter().filter(|(ahead, error)| ahead + error < -far).count();
        let before_us = others.iter().filter(|(ahead, error)| ahead - error > far).count();
        self.is_skewed = 2 * behind_us.max(before_us) > others.len() + 1;

        let earliest = others.iter().map(|(ahead, error)| ahead + error).fold(0, i64::min);
        let latest = others.iter().map(|(ahead, error)| ahead - error).fold(0, i64::max);
        let skew_ms = latest.saturating_sub(earliest);
        self.is_skewed_overall = skew_ms > allowed(self.is_skewed_overall);

        let is_fresh = |reading: &&PeerClock| now.saturating_sub(reading.at) <= MAX_TIME_AGE;
        let times = self.readings.values().filter(is_fresh).filter_map(|reading| reading.time_ms);
        let own_time_ms = own.time_ms.map(|time| signed(time).saturating_sub(now_ms));
        let time_ms = converge_time(own_time_ms, times.collect(), bound_ms);
        let mut walls: Vec<i64> = others.iter().map(|(ahead, _)| *ahead).chain([0]).collect();
        let median = median_offset(&mut walls, bound_ms, time_ms.map(|time| time.saturating_sub(own_ms)));
        let absolute = |offset: i64| u64::try_from(offset.saturating_add(now_ms)).unwrap_or(0);
        ClockEstimate {
            skew: ClockSkew {
                ahead_ms: -median,
                is_skewed: self.is_skewed,
                skew_ms: skew_ms.unsigned_abs(),
                is_skewed_overall: self.is_skewed_overall,
            },
            clocks: walls.len(),
            wall_ms: absolute(own_ms.saturating_add(median)),
            time_ms: time_ms.map(absolute),
        }
    }
}

/// This node's next cluster time, given its `own` and its peers' `times`. It is the median if `own` is further than
/// `bound_ms` from it, and otherwise the mean of the times near `own`. All nodes that are connected, even indirectly,
/// thus converge.
fn converge_time(own: Option<i64>, mut times: Vec<i64>, bound_ms: i64) -> Option<i64> {
    let mean = own.map(|own| {
        let near = times.iter().map(|time| time.saturating_sub(own)).filter(|by| by.abs() <= bound_ms);
        own + near.clone().sum::<i64>() / (1 + near.count() as i64)
    });
    times.extend(own);
    times.sort_unstable();
    // Of two middle values take the earlier, so that nothing expires too soon.
    let median = times.get(times.len().saturating_sub(1) / 2).copied();
    let is_near = own.zip(median).is_some_and(|(own, median)| median.saturating_sub(own).abs() <= bound_ms);
    if is_near { mean } else { median }
}

/// The median of `clocks`, which must not be empty. If the two middle values differ by more than `bound_ms`, returns
/// the one nearer to `known`, or else the earlier one.
fn median_offset(clocks: &mut [i64], bound_ms: i64, known: Option<i64>) -> i64 {
    clocks.sort_unstable();
    let (low, high) = (clocks[(clocks.len() - 1) / 2], clocks[clocks.len() / 2]);
    if high.saturating_sub(low) <= bound_ms {
        return low + (high - low) / 2;
    }
    let is_high = known.is_some_and(|known| known.abs_diff(high) < known.abs_diff(low));
    if is_high { high } else { low }
}

fn signed(ms: u64) -> i64 {
    i64::try_from(ms).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use annulus_base::types::NodeId;

    use super::{ClockEstimate, ClockReading, MAX_SAMPLE_AGE, PeerClocks};

    const BOUND: Duration = Duration::from_millis(500);
    const WALL_MS: u64 = 1_767_225_600_000;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn read(now: u64, ahead: i64) -> ClockReading {
        ClockReading { wall_ms: (WALL_MS + now).saturating_add_signed(ahead), time_ms: None }
    }

    /// Samples of peers whose clocks are ahead by `others`, each taken with the given round trip.
    fn clocks(others: &[i64], round_trip_ms: u64) -> PeerClocks {
        let mut clocks = PeerClocks::default();
        for (number, ahead) in (1..).zip(others) {
            clocks.record(
                NodeId([number; 20]),
                read(1000 + round_trip_ms / 2, *ahead),
                (ms(1000), ms(1000 + round_trip_ms)),
            );
        }
        clocks
    }

    #[test]
    fn median_of_all_clocks_decides() {
        let check = |others: &[i64], round_trip_ms: u64, ahead_ms: i64, is_skewed: bool| {
            let ClockEstimate { skew, wall_ms, .. } =
                clocks(others, round_trip_ms).estimate((ms(3000), read(3000, 0)), BOUND);
            assert_eq!((skew.ahead_ms, skew.is_skewed), (ahead_ms, is_skewed), "{others:?} over {round_trip_ms} ms");
            assert_eq!(wall_ms, (WALL_MS + 3000).saturating_add_signed(-ahead_ms));
        };
        check(&[], 0, 0, false);
        // With two clocks it is unknown which is wrong; the earlier one does less harm.
        check(&[-9000], 0, 9000, false);
        check(&[9000], 0, 0, false);
        check(&[300], 0, -150, false);
        check(&[-900, -900], 2, 900, true);
        check(&[900, 900], 2, -900, true);
        check(&[0, 9000], 2, 0, false);
        check(&[-9000, 9000], 2, 0, false);
        check(&[-400, -9000], 2, 400, false);
        check(&[-900, -900, 0], 2, 900, false);
        check(&[-900, -800, -700, 0], 2, 700, true);
        // A long round trip widens the error bound.
        check(&[-900, -900], 700, 900, true);
        check(&[-900, -900], 900, 900, false);
    }

    #[test]
    fn tie_is_broken_by_the_cluster_time() {
        for (time, other, ahead_ms) in [(0, -9000, 0), (-9000, -9000, 9000), (8000, 9000, -9000), (0, 9000, 0)] {
            let mut clocks = clocks(&[other], 0);
            let own = ClockReading { time_ms: Some(read(3000, time).wall_ms), ..read(3000, 0) };
            assert_eq!(clocks.estimate((ms(3000), own), BOUND).skew.ahead_ms, ahead_ms, "{time} {other}");
        }
    }

    #[test]
    fn clocks_can_be_apart_without_any_being_skewed() {
        let estimate = |others: &[i64]| clocks(others, 2).estimate((ms(3000), read(3000, 0)), BOUND).skew;
        for (others, is_skewed_overall) in
            [(&[350, -350][..], true), (&[200, -200], false), (&[600], true), (&[0, 0, 0], false)]
        {
            let skew = estimate(others);
            assert_eq!((skew.is_skewed_overall, skew.is_skewed), (is_skewed_overall, false), "{others:?}");
        }
        assert!((690..=700).contains(&estimate(&[350, -350]).skew_ms));
    }

    #[test]
    fn cluster_time_converges_with_peers() {
        let mut clocks = PeerClocks::default();
        let estimate = |clocks: &mut PeerClocks, time: Option<i64>| {
            let own = ClockReading { time_ms: time.map(|ahead| read(3000, ahead).wall_ms), ..read(3000, 0) };
            clocks.estimate((ms(3000), own), BOUND).time_ms.map(|time| time as i64 - (WALL_MS + 3000) as i64)
        };
        assert_eq!((estimate(&mut clocks, None), estimate(&mut clocks, Some(5))), (None, Some(5)));
        for (number, ahead) in [(1, 7000), (2, 9000)] {
            let read = ClockReading { time_ms: Some(read(1000, ahead).wall_ms), ..read(1000, 0) };
            clocks.record(NodeId([number; 20]), read, (ms(1000), ms(1000)));
        }
        for (own, common) in [(None, 7000), (Some(0), 7000), (Some(8000), 8000), (Some(9900), 9000), (Some(7100), 7050)]
        {
            assert_eq!(estimate(&mut clocks, own), Some(common), "{own:?}");
        }
    }

    #[test]
    fn clock_jump_is_detected_and_recovers_with_hysteresis() {
        let mut clocks = clocks(&[0, 0], 2);
        let mut estimate = |now: u64, ahead: i64| clocks.estimate((ms(now), read(now, ahead)), BOUND).skew.is_skewed;
        let jumps = [(2000, 450, false), (2001, 510, true), (2002, 450, true), (2003, 390, false), (2004, -600, true)];
        for (now, ahead, is_skewed) in jumps {
            assert_eq!(estimate(now, ahead), is_skewed, "{ahead}");
        }
        let later = 1002 + MAX_SAMPLE_AGE.as_millis() as u64 + 1;
        assert!(estimate(later - 1, -700) && !estimate(later, -700), "nobody was heard for long");
    }

    #[test]
    fn slow_round_trip_moves_the_time_only_if_it_contradicts_the_last_sample() {
        let (at, reading) = (Duration::from_millis, |ms| ClockReading { wall_ms: ms, time_ms: Some(ms) });
        for (read_ms, expected_ms) in [(2000, 6000), (6000, 6000), (50_000, 52_000)] {
            let mut clocks = PeerClocks::default();
            for peer in [NodeId([1; 20]), NodeId([2; 20])] {
                clocks.record(peer, reading(1000), (at(1000), at(1000)));
                clocks.record(peer, reading(read_ms), (at(2000), at(6000)));
            }
            let estimate = clocks.estimate((at(6000), reading(6000)), at(500));
            assert_eq!((estimate.wall_ms, estimate.time_ms), (expected_ms, Some(expected_ms)), "{read_ms}");
        }
    }
}
