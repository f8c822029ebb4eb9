//! Waits for a store whose flushes or compactions are behind.

use std::sync::Arc;
use std::time::Duration;

use annulus_storage::Engine;
use tokio::time::{Instant, sleep, timeout};

use crate::coordinator::Coordinator;
use crate::replica::Failure;

/// How long a stalled write waits for flushes and compaction to make progress before it fails.
const BUSY_LIMIT: Duration = Duration::from_secs(10);
/// Pause before a stalled write is retried.
const BUSY_PAUSE: Duration = Duration::from_millis(2);
/// A write is retried this often during a stall. Other causes may hold it up too, and it may have become obsolete.
const STALL_RETRY: Duration = Duration::from_millis(100);
/// A page of a transfer waits this long at most for flushes and compaction.
pub(super) const MAX_PACE_PAUSE: Duration = Duration::from_secs(2);

/// Limits the total time that a stalled operation is retried.
#[derive(Default)]
pub(super) struct StallTimer {
    waited: Duration,
    operation: usize,
    background_bytes: u64,
    /// Makes flow control wait for the operation.
    pub(super) stalled_write: Option<Arc<()>>,
}

impl StallTimer {
    /// Restarts the timer if `operation` is a new one: each operation gets the full time.
    pub(super) fn reset_for(&mut self, operation: usize) {
        if self.operation != operation {
            *self = StallTimer { operation, ..StallTimer::default() };
        }
    }

    /// Restarts the timer if the store is stalled, and its background work has advanced.
    fn reset_on_progress(&mut self, engine: &Engine) {
        let done = engine.background_bytes();
        if std::mem::replace(&mut self.background_bytes, done) < done && engine.is_stalled() {
            self.waited = Duration::ZERO;
        }
    }

    /// Sleeps before the next retry, or fails once the time is used up.
    pub(super) async fn wait(&mut self) -> Result<(), Failure> {
        if self.waited >= BUSY_LIMIT {
            return Err(Failure::Busy { waited_ms: BUSY_LIMIT.as_millis() as u64 });
        }
        sleep(BUSY_PAUSE).await;
        self.waited += BUSY_PAUSE;
        Ok(())
    }
}

impl Coordinator {
    /// Pauses before a write is retried. Of the writes that wait for the end of a stall, only the first polls the store:
    /// their retries would take the CPU from the work that they wait for.
    pub(super) async fn await_store(&self, timer: &mut StallTimer) -> Result<(), Failure> {
        let engine = self.replica.engine();
        timer.reset_on_progress(engine);
        timer.wait().await?;
        if engine.is_stalled() {
            let begun = Instant::now();
            let poll = async {
                let _poller = self.stall_poller.lock().await;
                while engine.is_stalled() {
                    sleep(BUSY_PAUSE).await;
                }
            };
            _ = Box::pin(timeout(STALL_RETRY, poll)).await;
            timer.waited += begun.elapsed();
        }
        Ok(())
    }

    /// Waits for flushes and compaction after a transfer has written `bytes`, because a write stall would affect all keys.
    pub(super) async fn pace_transfer(&self, bytes: usize, latest: Instant) {
        let engine = self.replica.engine();
        let goal = engine.pace(bytes);
        while goal.is_some_and(|goal| engine.is_paced(goal)) && Instant::now() < latest {
            sleep(BUSY_PAUSE).await;
        }
    }
}
