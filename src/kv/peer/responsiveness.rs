//! Stall detection: distinguishes a peer that hangs from one that is only slow.
//!
//! A peer is stalled if requests are pending and it has sent no response for much longer than its median round trip.
//! Other replicas are then asked, which costs little if it was only slow. Concluding that its process is not running
//! has graver consequences, so a peer with responses due is also pinged: a ping waits for no disk and no other node.

use std::time::Duration;

use tokio::time::Instant;

/// A response within this time is never a stall.
const MIN_STALL_TIMEOUT: Duration = Duration::from_millis(20);
/// A pong within this time never makes a peer unresponsive: a process may wait to be scheduled, or a machine may pause
/// briefly.
const MIN_LIVENESS_TIMEOUT: Duration = Duration::from_millis(300);

/// How quickly a peer responds, and for how long it has not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Responsiveness {
    /// The median of recent round trips, or `None` before the first.
    pub median: Option<Duration>,
    /// Their 10th percentile.
    pub p10: Option<Duration>,
    /// Their 99th percentile.
    pub p99: Option<Duration>,
    /// Time since anything arrived from the peer.
    pub silence: Duration,
    /// How long it has sent no response although requests are pending; zero if none are.
    pub overdue: Duration,
    /// How long a ping has been unanswered.
    pub ping_overdue: Duration,
    /// Time since a long transfer to or from the peer last made progress, if there has been one.
    pub since_progress: Option<Duration>,
    /// When the connection was established.
    pub connected_at: Option<Instant>,
}

impl Responsiveness {
    /// Returns how long the peer may be silent with requests pending before it counts as stalled.
    #[must_use]
    pub(crate) fn stall_timeout(&self) -> Duration {
        self.median.map_or(MIN_STALL_TIMEOUT, |median| MIN_STALL_TIMEOUT.max(2 * median))
    }

    /// Whether responses are overdue beyond the stall timeout.
    #[must_use]
    pub(crate) fn is_stalled(&self) -> bool {
        self.overdue > self.stall_timeout()
    }

    /// Whether anything arrived from the peer within the stall timeout.
    #[must_use]
    pub(crate) fn is_active(&self) -> bool {
        self.silence <= self.stall_timeout()
    }

    /// Returns how long a ping may be unanswered before the peer counts as unresponsive. A ping is among the fastest
    /// requests. The median would not do: most requests may have waited for a disk, or for the peer when it was last frozen.
    #[must_use]
    pub(crate) fn liveness_timeout(&self) -> Duration {
        MIN_LIVENESS_TIMEOUT.max(2 * self.p10.unwrap_or_default())
    }

    /// Returns how long a live peer may take for an ordinary request.
    #[must_use]
    pub(crate) fn response_timeout(&self) -> Duration {
        MIN_LIVENESS_TIMEOUT.max(self.stall_timeout())
    }

    /// Whether a long request or response is on its way and making progress. Asking again would only queue behind it.
    #[must_use]
    pub fn is_transferring(&self) -> bool {
        self.since_progress.is_some_and(|time| time < self.response_timeout())
    }

    /// Whether its process is not running or cannot be reached.
    #[must_use]
    pub(crate) fn is_unresponsive(&self) -> bool {
        self.ping_overdue >= self.liveness_timeout()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{MIN_LIVENESS_TIMEOUT, MIN_STALL_TIMEOUT, Responsiveness};

    #[test]
    fn timeouts_scale_with_the_median_round_trip() {
        let check = |median_ms: Option<u64>, silent: Duration, expected: (bool, bool)| {
            let median = median_ms.map(Duration::from_millis);
            let responsiveness = Responsiveness {
                median,
                p10: median,
                p99: median,
                silence: silent,
                overdue: silent,
                ping_overdue: silent,
                since_progress: None,
                connected_at: None,
            };
            assert_eq!(
                (responsiveness.is_stalled(), responsiveness.is_unresponsive()),
                expected,
                "{median:?} {silent:?}"
            );
            assert_eq!(responsiveness.is_active(), !responsiveness.is_stalled());
        };
        let more = Duration::from_millis(1);
        check(None, MIN_STALL_TIMEOUT, (false, false));
        check(Some(1), MIN_STALL_TIMEOUT, (false, false));
        check(Some(1), MIN_STALL_TIMEOUT + more, (true, false));
        check(Some(1), MIN_LIVENESS_TIMEOUT + more, (true, true));
        check(Some(100), 10 * MIN_STALL_TIMEOUT, (false, false));
        check(Some(100), 10 * MIN_STALL_TIMEOUT + more, (true, false));
        check(Some(400), MIN_LIVENESS_TIMEOUT + more, (false, false));
    }
}
