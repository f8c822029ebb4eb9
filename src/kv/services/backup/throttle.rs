//! Limits the rate at which this node returns pages, to all throttled readers together.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use crate::services::backup::Backups;

/// Well below the time for which a reader waits for a reply.
const MAX_DELAY: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Throttle(Mutex<State>);

#[derive(Default)]
struct State {
    /// Bytes per second, or 0 for no limit.
    limit: u64,
    /// The bytes since the limit was set.
    bytes: u64,
    /// When the next page may be returned.
    next: Option<Instant>,
}

impl Throttle {
    /// Waits until a page of this size may be returned.
    pub(super) async fn admit(&self, bytes: usize) {
        let now = Instant::now();
        let due = self.0.lock().reserve(bytes as u64, now);
        if due > now {
            sleep_until(due).await;
        }
    }
}

impl State {
    fn reserve(&mut self, bytes: u64, now: Instant) -> Instant {
        self.bytes += bytes;
        let Some(micros) = (bytes * 1_000_000).checked_div(self.limit) else { return now };
        let due = self.next.unwrap_or(now).clamp(now, now + MAX_DELAY);
        self.next = Some(due + Duration::from_micros(micros));
        due
    }
}

impl Backups {
    /// Limits throttled reads. `choose` gets the bytes since the last call, and returns bytes per second, or 0 for no limit.
    pub fn set_read_limit(&self, choose: impl FnOnce(u64) -> u64) {
        let mut state = self.snapshots.throttle.0.lock();
        state.limit = choose(std::mem::take(&mut state.bytes));
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::State;

    #[test]
    fn pages_share_the_limit_and_wait_a_bounded_time() {
        let now = Instant::now();
        let mut state = State { limit: 1000, ..State::default() };
        let delays = [500, 250, 1_000_000, 1].map(|bytes| (state.reserve(bytes, now) - now).as_millis());
        assert_eq!(delays, [0, 500, 750, 10_000]);
        state.limit = 0;
        assert_eq!(state.reserve(1, now), now);
    }
}
