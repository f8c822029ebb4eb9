//! Lets rounds of writes and batches of forwarded commands grow with the load.
//!
//! A round costs a message and an fsync on each replica that it reaches, so small rounds cost nearly as much per write
//! as single writes. A round therefore waits for the running ones, but no longer than rounds have recently spent
//! in queues. An idle cluster has no such delay, and neither has one that is only far apart.

use std::time::Duration;

/// Shorter waits are below the resolution of timers.
const MIN_DELAY: Duration = Duration::from_millis(1);
const MAX_DELAY: Duration = Duration::from_millis(20);

/// The state of a sequence of paced rounds.
#[derive(Default)]
pub struct Pacing {
    running: usize,
    /// The time of the fastest round. It rises slowly, to follow a lasting change.
    fastest: Option<Duration>,
    /// A moving average of the time that rounds took beyond twice that. Group commit alone can double it.
    queueing: Duration,
}

impl Pacing {
    /// How long a new round waits, unless the running ones end sooner.
    #[must_use]
    pub fn delay(&self) -> Option<Duration> {
        (self.running > 0 && self.queueing >= MIN_DELAY).then_some(self.queueing)
    }

    /// Records the start of a round.
    pub fn start(&mut self) {
        self.running += 1;
    }

    /// Records the end of a round, and its `time` unless that says nothing about the load. Returns whether it was the
    /// last one running.
    pub fn finish(&mut self, time: Option<Duration>) -> bool {
        if let Some(time) = time {
            let fastest =
                self.fastest.map_or(time, |fastest| time.min(fastest + fastest / 4096 + Duration::from_nanos(100)));
            self.fastest = Some(fastest);
            self.queueing = (7 * self.queueing + time.saturating_sub(2 * fastest).min(MAX_DELAY)) / 8;
        }
        self.running -= 1;
        self.running == 0
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::Pacing;

    /// The delay behind a running round, after fifty rounds of each of `times_ms`.
    fn delay_ms(times_ms: &[u64]) -> Option<u128> {
        let mut pacing = Pacing::default();
        for time in times_ms.iter().flat_map(|time| [*time; 50]) {
            assert_eq!(pacing.delay(), None, "nothing to wait for");
            pacing.start();
            assert!(pacing.finish(Some(Duration::from_millis(time))));
        }
        pacing.start();
        pacing.delay().map(|delay| delay.as_millis())
    }

    #[test]
    fn rounds_wait_only_while_they_queue() {
        assert_eq!(delay_ms(&[1, 2]), None);
        assert_eq!(delay_ms(&[80, 120]), None);
        assert_eq!(delay_ms(&[1, 10]), Some(7));
        assert_eq!(delay_ms(&[1, 2000]), Some(19));
        assert_eq!(delay_ms(&[1, 10, 1]), None);
    }
}
