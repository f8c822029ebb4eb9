//! Turns: how long a connection has the reactor to itself while others are ready.
//!
//! A pipeline of 64 writes to keys that lie on disk takes a millisecond, and a `GET` that arrives meanwhile would wait for
//! all of it. So whoever had its turn lets the reactor look at its sockets and run what is ready, then goes on.
//!
//! Invariant: others run between two commands, or between the parts of one that is done in parts; what has to be one step is one
//! command, or one part.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

/// Length of a turn. Giving it up costs a microsecond or two, a hundredth of it.
const TURN: Duration = Duration::from_micros(100);
/// Commands between two looks at the clock, which is as dear as a tenth of the shortest.
pub(super) const LOOK_COMMANDS: usize = 8;

/// A connection's turn.
#[derive(Debug, Default)]
pub(super) struct Turn {
    /// When it began; `None`: with the next command.
    begun: Option<Duration>,
}

impl Turn {
    /// Takes note that others could run.
    pub(super) fn end(&mut self) {
        self.begun = None;
    }

    /// Whether no others could run since it began.
    pub(super) fn has_begun(&self) -> bool {
        self.begun.is_some()
    }

    /// Whether others come first at `now`. The first question of a turn begins it.
    pub(super) fn is_over(&mut self, now: Duration) -> bool {
        now.saturating_sub(*self.begun.get_or_insert(now)) >= TURN
    }
}

/// Lets those run that are ready. `yield_now` would look for new requests first: a system call, and more to wait for.
pub(super) async fn go_last() {
    let mut is_last = false;
    poll_fn(|context| {
        if std::mem::replace(&mut is_last, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    use super::{TURN, Turn};
    use std::time::Duration;

    #[test]
    fn a_turn_is_as_long_for_whoever_waited_before_it() {
        let (mut turn, start) = (Turn::default(), Duration::from_secs(7));
        assert!(!turn.is_over(start), "it begins with the first question");
        assert!(!turn.is_over(start + TURN / 2));
        assert!(turn.is_over(start + TURN));
        assert!(turn.has_begun());
        turn.end();
        assert!(!turn.has_begun());
        assert!(!turn.is_over(start + TURN * 9), "time in which others could run is nobody's turn");
        assert!(turn.is_over(start + TURN * 10));
    }
}
