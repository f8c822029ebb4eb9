//! Whether a reactor serves a crowd: so many connections at a time that the next request is never far.
//!
//! Then it may nap when it has nothing to do ([`crate::env::Reactors::expect_more`]). It is connections that are counted, not requests: a
//! few clients that wait for each reply, however fast, would wait for each nap too.

use std::cell::Cell;
use std::time::Duration;

/// So many connections are a crowd,
const CONNECTIONS: u32 = 24;
/// if their requests come within this time.
const SPAN: Duration = Duration::from_millis(1);

/// The connections that were served lately.
#[derive(Debug, Default)]
pub(super) struct Crowd {
    /// When the span at hand ends.
    until: Cell<Duration>,
    counted: Cell<u32>,
    /// Whether there was one in the span right before.
    was_there: Cell<bool>,
}

/// The end of the span in which a connection was counted last.
#[derive(Debug, Default)]
pub(super) struct Counted(Duration);

impl Crowd {
    /// Counts a connection that is served `now`; whether there is a crowd.
    #[inline]
    pub(super) fn meets(&self, connection: &mut Counted, now: Duration) -> bool {
        if now >= self.until.get() {
            let ended = self.until.replace(now + SPAN);
            self.was_there.set(self.counted.take() >= CONNECTIONS && now < ended + SPAN);
        }
        if std::mem::replace(&mut connection.0, self.until.get()) != self.until.get() {
            self.counted.set(self.counted.get() + 1);
        }
        self.was_there.get() || self.counted.get() >= CONNECTIONS
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{Counted, Crowd};

    /// Of a thousand requests, one each `apart_us` from `start_us` on, how many meet a crowd.
    fn crowded(crowd: &Crowd, connections: usize, (start_us, apart_us): (u64, u64)) -> usize {
        let mut counted: Vec<_> = std::iter::repeat_with(Counted::default).take(connections).collect();
        let at = |request: usize| Duration::from_micros(start_us + request as u64 * apart_us);
        (0..1000).filter(|request| crowd.meets(&mut counted[request % connections], at(*request))).count()
    }

    #[test]
    fn only_many_who_ask_often_are_a_crowd() {
        for (connections, apart_us, expected) in [(1, 5, 0), (23, 5, 0), (1000, 50, 0), (24, 5, 977), (50, 40, 977)] {
            assert_eq!(crowded(&Crowd::default(), connections, (0, apart_us)), expected, "{connections}, {apart_us}");
        }
    }

    #[test]
    fn a_crowd_that_has_left_is_forgotten() {
        for (start_us, expected) in [(10_000, 100), (11_000, 0)] {
            let crowd = Crowd::default();
            assert_eq!(crowded(&crowd, 50, (0, 10)), 977);
            assert_eq!(crowded(&crowd, 1, (start_us, 10)), expected, "from {start_us} on");
        }
    }
}
