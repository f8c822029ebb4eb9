//! Clock slew: converts between the wall clock, which users and time servers may step, and the node time in which
//! expiries are stored.
//!
//! A step of the wall clock means that the clock was or is wrong, not that time has passed. Node time therefore
//! continues smoothly across a step, and absorbs the offset slowly, at one part in [`SLEW_DIVISOR`]. An absolute time
//! from a client refers to the wall clock as it is now, and is converted. A TTL set after the step is thus exact, and
//! one set before it is off by at most one percent, or two after steps in opposite directions.
//!
//! Invariant: node time never goes backwards unless the wall clock does.
//! Invariant: a time converted to node time and back is unchanged or one millisecond earlier, and loses no more however
//! often this is repeated.

/// The offset shrinks by the elapsed time divided by this number.
const SLEW_DIVISOR: u64 = 100;

/// The mapping between wall time and node time since the wall clock was last stepped. The default is the identity, for
/// a clock that was never stepped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockSlew {
    /// The wall time right after the step.
    wall_ms: u64,
    /// The node time at that moment.
    node_ms: u64,
}

impl ClockSlew {
    /// Creates the mapping that starts from these simultaneous wall and node times.
    #[must_use]
    pub const fn new(wall_ms: u64, node_ms: u64) -> Self {
        ClockSlew { wall_ms, node_ms }
    }

    /// Returns the wall time and the node time at the start of the slew.
    #[must_use]
    pub fn start(self) -> (u64, u64) {
        (self.wall_ms, self.node_ms)
    }

    /// Converts wall time to node time.
    #[inline]
    #[must_use]
    pub fn to_node_ms(self, wall_ms: u64) -> u64 {
        if self.node_ms == self.wall_ms { wall_ms } else { self.slewed(wall_ms) }
    }

    /// Converts node time to wall time.
    #[inline]
    #[must_use]
    pub fn to_wall_ms(self, node_ms: u64) -> u64 {
        if self.node_ms == self.wall_ms { node_ms } else { self.unslewed(node_ms) }
    }

    /// Returns how far node time is ahead of the wall clock at `wall_ms`.
    #[must_use]
    pub fn ahead_ms(self, wall_ms: u64) -> i64 {
        self.to_node_ms(wall_ms).wrapping_sub(wall_ms) as i64
    }

    #[cold]
    fn slewed(self, wall_ms: u64) -> u64 {
        let absorbed = wall_ms.saturating_sub(self.wall_ms) / SLEW_DIVISOR;
        let left = self.offset().saturating_sub(absorbed);
        if self.is_ahead() { wall_ms.saturating_add(left) } else { wall_ms.saturating_sub(left) }
    }

    #[cold]
    fn unslewed(self, node_ms: u64) -> u64 {
        let Some(passed) = node_ms.checked_sub(self.node_ms) else {
            return self.wall_ms.saturating_sub(self.node_ms - node_ms);
        };
        // While the wall clock advances by `SLEW_DIVISOR`, node time advances by one less or one more.
        let pace = if self.is_ahead() { SLEW_DIVISOR - 1 } else { SLEW_DIVISOR + 1 };
        if passed > self.offset().saturating_mul(pace) {
            return node_ms;
        }
        let (whole, rest) = (passed / pace, passed % pace);
        let late = if self.is_ahead() && rest == 0 && whole > 0 { 1 } else { 0 };
        self.wall_ms.saturating_add(whole * SLEW_DIVISOR + rest - late)
    }

    fn offset(self) -> u64 {
        self.node_ms.abs_diff(self.wall_ms)
    }

    fn is_ahead(self) -> bool {
        self.node_ms > self.wall_ms
    }
}

#[cfg(test)]
mod tests {
    use super::{ClockSlew, SLEW_DIVISOR};

    const NOW: u64 = 1_800_000_000_000;
    const HOUR: u64 = 3_600_000;

    #[test]
    fn offset_is_slewed_away_gradually() {
        for (own, hundredth) in [(NOW + HOUR, -1), (NOW - HOUR, 1)] {
            let slew = ClockSlew::new(NOW, own);
            assert_eq!(slew.to_node_ms(NOW), own);
            assert_eq!(slew.to_node_ms(NOW + 10_000) as i64 - own as i64, 10_000 + 100 * hundredth);
            let end = NOW + HOUR * SLEW_DIVISOR;
            assert_eq!((slew.to_node_ms(end), slew.ahead_ms(end), slew.to_node_ms(end + 7)), (end, 0, end + 7));
            let times = (0..5 * SLEW_DIVISOR).map(|passed| slew.to_node_ms(NOW + passed));
            assert!(times.is_sorted());
        }
        assert_eq!(ClockSlew::default().to_node_ms(NOW), NOW);
    }

    #[test]
    fn conversion_round_trips() {
        for difference in [1, 7, 300, HOUR, 50 * 365 * 24 * HOUR] {
            for own in [NOW + difference, NOW - difference] {
                let slew = ClockSlew::new(NOW, own);
                let around = |from: u64| (from - 300..from + 300).chain([from + 7 * HOUR]);
                for wall in around(NOW).chain(around(NOW + difference.min(HOUR) * SLEW_DIVISOR)) {
                    let back = slew.to_wall_ms(slew.to_node_ms(wall));
                    assert!(back == wall || back + 1 == wall, "{difference} {own}: {wall} became {back}");
                    assert_eq!(slew.to_node_ms(back), slew.to_node_ms(wall), "{difference} {own} {wall}");
                }
            }
        }
    }

    #[test]
    fn extreme_values_do_not_panic() {
        for (wall, own) in [(0, u64::MAX), (u64::MAX, 0), (u64::MAX, u64::MAX - 1), (0, 1)] {
            let slew = ClockSlew::new(wall, own);
            for time in [0, 1, NOW, i64::MAX as u64, u64::MAX] {
                let _ = (slew.to_node_ms(time), slew.to_wall_ms(time), slew.ahead_ms(time));
            }
        }
    }
}
