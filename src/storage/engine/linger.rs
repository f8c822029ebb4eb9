//! How long the commit thread waits for the clients of the last group to come back with their next writes.
//!
//! Clients that were answered together write again together, if they are waited for: fifty of three nodes that share two cores
//! need three milliseconds for it. Groups that fall apart cost more syncs and wake-ups, for everybody. So a group lingers until
//! about 90 % of the last one are back, for at most as many syncs as there were writers: each that comes alone costs one. A lone
//! client is a group of one and never waits; writes that come whenever they like are as many during a sync as the last group had, so
//! they do not wait either.
//!
//! Invariant: whoever writes much and little in turn waits in vain, and does so less and less often.

use std::time::Duration;

/// Longest wait, in syncs and in any case.
const SYNCS: u64 = 16;
const LONG: Duration = Duration::from_millis(5);
/// Longest wait where longer ones were in vain.
const SHORT: Duration = Duration::from_micros(500);
/// After so many waits in vain their number grows no more: 2 to this power of short waits follow each.
const MOST_MISSES: u32 = 8;

/// What was synced together.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Group {
    pub(crate) records: u64,
    /// About how many have written them: some send many at once.
    pub(crate) writers: u64,
}

/// What was learnt from the last groups.
#[derive(Debug, Default)]
pub(crate) struct Linger {
    /// Records of the last group.
    group: u64,
    until: Duration,
    /// Whether a wait was begun since it was looked last.
    is_waiting: bool,
    /// Whether somebody was let wait since the last group.
    has_waited: bool,
    /// Long waits in vain, one after the other.
    misses: u32,
    /// How many waits are short from now on.
    short: u32,
}

impl Linger {
    /// How many records a group should have that begins at `now`.
    pub(crate) fn wanted(&self, now: Duration) -> u64 {
        if now < self.until { self.expected() } else { 1 }
    }

    fn expected(&self) -> u64 {
        (self.group * 9 / 10).max(1)
    }

    /// How long to wait for more.
    pub(crate) fn wait(&mut self, now: Duration) -> Duration {
        self.is_waiting = true;
        self.until.saturating_sub(now)
    }

    /// So many records are there now. A wait in which nobody came has held up nobody.
    pub(crate) fn sees(&mut self, records: u64) {
        self.has_waited |= std::mem::take(&mut self.is_waiting) && records > 0;
    }

    /// A group of `records` was synced, which took from `begun` to `now`, and its clients are answered.
    pub(crate) fn answered(&mut self, Group { records, writers }: Group, (begun, now): (Duration, Duration)) {
        let was_short = self.short > 0;
        self.short = self.short.saturating_sub(1);
        if std::mem::take(&mut self.has_waited) && !was_short {
            let is_miss = records < self.expected();
            self.misses = if is_miss { (self.misses + 1).min(MOST_MISSES) } else { 0 };
            self.short = if is_miss { 1 << self.misses } else { 0 };
        }
        self.group = records;
        let long = (now.saturating_sub(begun) * writers.min(SYNCS) as u32).clamp(SHORT, LONG);
        self.until = now + if self.short > 0 { SHORT } else { long };
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::storage::engine::linger::{Group, LONG, Linger, SHORT};

    /// Longer than any wait is for.
    const SYNC: Duration = Duration::from_millis(10);

    fn group(writers: u64) -> Group {
        Group { records: writers, writers }
    }

    /// How long a group waits of which so many records are there at once, and no more come.
    fn wait(linger: &mut Linger, now: &mut Duration, records: u64) -> Duration {
        let begun = *now;
        if linger.wanted(*now) > records {
            *now += linger.wait(*now);
        }
        linger.sees(records);
        let waited = *now - begun;
        linger.answered(group(records), (*now, *now + SYNC));
        *now += SYNC;
        waited
    }

    #[test]
    fn a_group_is_waited_for_until_nine_in_ten_are_back() {
        let (mut linger, now) = (Linger::default(), Duration::from_secs(1));
        assert_eq!(linger.wanted(now), 1, "nobody was answered yet");
        linger.answered(group(50), (now - SYNC, now));
        assert_eq!(linger.wanted(now), 45);
        assert_eq!(linger.wanted(now + LONG), 1, "but not for ever");
        linger.answered(group(50), (now - SHORT, now));
        let quick = SHORT / 5;
        linger.answered(group(50), (now - quick, now));
        assert_eq!((linger.wanted(now + 15 * quick), linger.wanted(now + 16 * quick)), (45, 1), "nor for many syncs");
        linger.answered(Group { records: 50, writers: 6 }, (now - quick, now));
        assert_eq!(
            (linger.wanted(now + 5 * quick), linger.wanted(now + 6 * quick)),
            (45, 1),
            "nor for more than it saves"
        );
    }

    #[test]
    fn who_writes_alone_never_waits() {
        let (mut linger, mut now) = (Linger::default(), Duration::from_secs(1));
        assert!((0..100).all(|_| wait(&mut linger, &mut now, 1).is_zero()));
    }

    #[test]
    fn who_writes_much_and_little_in_turn_seldom_waits_long() {
        let (mut linger, mut now) = (Linger::default(), Duration::from_secs(1));
        let waits: Vec<_> =
            (0..2_000).map(|turn| wait(&mut linger, &mut now, if turn % 2 == 0 { 20 } else { 1 })).collect();
        let long = waits.iter().filter(|wait| **wait > SHORT).count();
        assert!((1..20).contains(&long), "{long}");
    }

    #[test]
    fn a_group_that_comes_back_is_given_time_again() {
        let (mut linger, mut now) = (Linger::default(), Duration::from_secs(1));
        for records in [20, 1] {
            wait(&mut linger, &mut now, records);
        }
        for _ in 0..3 {
            linger.answered(group(50), (now - SYNC, now));
        }
        assert_eq!(linger.wanted(now + 2 * SHORT), 45);
    }
}
