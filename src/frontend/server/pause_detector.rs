//! Pause detector: notices that a reactor did not run for a while. After the process or its machine was suspended, the
//! sockets contain requests that their clients have given up on. Executed now, they would overwrite newer writes.
//!
//! For a while after a pause, each connection therefore reads its pending input first and is not served if the client
//! has closed it. Requests that were already executing during the pause are bounded by their deadline instead
//! (`coordinator`).

use std::cell::Cell;
use std::time::Duration;

use annulus_env::Clock;

/// A longer interval between two clock readings can only be a pause.
const PAUSE_THRESHOLD: Duration = Duration::from_secs(1);
/// How often an idle reactor reads the clock.
const TICK: Duration = Duration::from_millis(500);
/// How long after a pause requests may still date from before it.
const SUSPECT_TIME: Duration = Duration::from_secs(5);

/// Tracks a reactor's clock readings to detect pauses.
pub(super) struct PauseDetector {
    last: Cell<Duration>,
    suspect_until: Cell<Duration>,
}

impl PauseDetector {
    pub(super) fn new(now: Duration) -> PauseDetector {
        PauseDetector { last: Cell::new(now), suspect_until: Cell::new(Duration::ZERO) }
    }

    /// Records a clock reading, and returns whether requests may date from before a pause.
    #[inline]
    pub(super) fn recently_paused(&self, now: Duration) -> bool {
        if now.saturating_sub(self.last.replace(now)) >= PAUSE_THRESHOLD {
            self.suspect_until.set(now + SUSPECT_TIME);
        }
        now < self.suspect_until.get()
    }

    /// Reads the clock periodically, forever.
    pub(super) async fn run(&self, clock: &dyn Clock) {
        loop {
            tokio::time::sleep(TICK).await;
            self.recently_paused(clock.monotonic());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{PAUSE_THRESHOLD, PauseDetector, SUSPECT_TIME, TICK};

    #[test]
    fn pause_is_reported_for_a_limited_time() {
        let start = 100 * PAUSE_THRESHOLD;
        let detector = PauseDetector::new(start);
        assert!((1..20).all(|tick| !detector.recently_paused(start + tick * TICK)));
        let back = start + 20 * TICK + PAUSE_THRESHOLD;
        assert!(detector.recently_paused(back) && detector.recently_paused(back + TICK));
        assert!(
            (1..=20)
                .map(|tick| back + tick * TICK)
                .all(|now| detector.recently_paused(now) == (now < back + SUSPECT_TIME))
        );
    }
}
