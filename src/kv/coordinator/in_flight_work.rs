//! Tracks running work, so that a node can wait for what has begun without waiting for what begins later.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

pub(super) const POLL_PAUSE: Duration = Duration::from_millis(1);

#[derive(Default)]
pub(super) struct InFlightWork(Mutex<Generations>);

#[derive(Default)]
struct Generations {
    current: Arc<()>,
    /// At most one for each guard that is still held.
    earlier: Vec<Weak<()>>,
}

impl InFlightWork {
    /// The work runs until the guard is dropped.
    pub(super) fn begin(&self) -> Arc<()> {
        Arc::clone(&self.0.lock().current)
    }

    /// Waits for the work that is running now, for at most `limit`.
    pub(super) async fn drain(&self, limit: Duration) {
        let running = self.end_generation();
        let until = Instant::now() + limit;
        while running.iter().any(|work| work.strong_count() > 0) && Instant::now() < until {
            sleep(POLL_PAUSE).await;
        }
    }

    fn end_generation(&self) -> Vec<Weak<()>> {
        let mut generations = self.0.lock();
        let ended = Arc::downgrade(&std::mem::take(&mut generations.current));
        generations.earlier.push(ended);
        generations.earlier.retain(|work| work.strong_count() > 0);
        generations.earlier.clone()
    }
}
