//! Cooperative time slicing among the connections of a reactor.
//!
//! A pipeline of 64 writes to keys on disk takes a millisecond, and a `GET` that arrives meanwhile would wait for all
//! of it. A connection that has used up its time slice therefore lets the reactor poll its sockets and run the ready
//! tasks before it continues.
//!
//! Invariant: a connection yields only between two commands, or between the parts of a multi-part command. Anything
//! that must be atomic is one command or one part.

use std::time::Duration;

/// Length of a time slice. Yielding costs one or two microseconds, about 1% of it.
const TIME_SLICE: Duration = Duration::from_micros(100);
/// Number of commands between two clock readings, each of which costs a tenth of the shortest command.
pub(super) const COMMANDS_PER_CLOCK_CHECK: usize = 8;

/// A connection's current time slice.
#[derive(Debug, Default)]
pub(super) struct TimeSlice {
    /// When the slice began. `None` means that it begins with the next command.
    begun: Option<Duration>,
}

impl TimeSlice {
    /// Ends the slice, because other connections had a chance to run.
    pub(super) fn end(&mut self) {
        self.begun = None;
    }

    /// Whether a slice is in progress, so that no other connection has run since it began.
    pub(super) fn has_begun(&self) -> bool {
        self.begun.is_some()
    }

    /// Whether the slice is used up at `now`. The first call starts the slice.
    pub(super) fn is_expired(&mut self, now: Duration) -> bool {
        now.saturating_sub(*self.begun.get_or_insert(now)) >= TIME_SLICE
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{TIME_SLICE, TimeSlice};

    #[test]
    fn time_slice_excludes_time_spent_waiting() {
        let mut slice = TimeSlice::default();
        let start = Duration::from_secs(7);
        assert!(!slice.is_expired(start), "it begins with the first question");
        assert!(!slice.is_expired(start + TIME_SLICE / 2));
        assert!(slice.is_expired(start + TIME_SLICE));
        assert!(slice.has_begun());
        slice.end();
        assert!(!slice.has_begun());
        assert!(!slice.is_expired(start + TIME_SLICE * 9), "time in which others could run is nobody's turn");
        assert!(slice.is_expired(start + TIME_SLICE * 10));
    }
}
