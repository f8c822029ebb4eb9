//! Times out forwarded commands at their receiver, which alone knows whether they make progress. The sender waits
//! for as long as the receiver shows signs of life.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use crate::coordinator::cluster::Cluster;
use crate::grace::MAX_REQUEST_TIMEOUT;
use crate::wire::FrameHeader;

/// Extra time that the forwarding node waits, so that the coordinator's own timeout error can arrive.
pub const TIMEOUT_MARGIN: Duration = Duration::from_millis(250);

/// When the commands of one message, or the work that they wait for, last made progress.
#[derive(Clone, Debug)]
pub struct CommandProgress(Arc<Mutex<Instant>>);

impl CommandProgress {
    /// For commands that start now.
    #[must_use]
    pub fn start() -> CommandProgress {
        CommandProgress(Arc::new(Mutex::new(Instant::now())))
    }

    /// Like [`CommandProgress::start`], unless the sender of the message with `header` gives up at a fixed deadline.
    #[must_use]
    pub fn start_if_awaited(header: &FrameHeader) -> Option<CommandProgress> {
        let time_left = Duration::from_millis(header.time_left_ms.into());
        (time_left > MAX_REQUEST_TIMEOUT + TIMEOUT_MARGIN).then(CommandProgress::start)
    }

    /// Records progress at `time`.
    pub fn record(&self, time: Instant) {
        let mut last = self.0.lock();
        *last = time.max(*last);
    }

    /// Awaits `work`. Returns `None` if it has made no progress for a request timeout and has not failed by itself, as on a hung disk.
    pub async fn watch<T>(&self, cluster: &Cluster, mut work: Pin<&mut impl Future<Output = T>>) -> Option<T> {
        let timeout = cluster.options().timeout;
        let deadline = || *self.0.lock() + timeout + TIMEOUT_MARGIN;
        loop {
            if let Ok(result) = timeout_at(deadline(), &mut work).await {
                return Some(result);
            }
            // Its writes may be waiting for a transfer or a stall, and time out by themselves.
            if let Some(progress) = cluster.last_progress() {
                self.record(progress);
            }
            if Instant::now() >= deadline() {
                return None;
            }
        }
    }
}
