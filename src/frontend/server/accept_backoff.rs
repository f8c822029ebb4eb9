//! Backoff for accept loops after an error, which usually means that the process is out of file descriptors.
//!
//! Retrying immediately would spin, so each error is followed by a pause. The first error is logged; later ones are
//! logged once a minute with a count, because ten lines a second would flood the log.

use std::io;
use std::time::Duration;

use tokio::time::{Instant, sleep};

/// Delay before the next accept attempt.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Minimum time between two log lines of one accept loop.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Backoff and log rate limiting for one accept loop.
pub struct AcceptBackoff {
    label: &'static str,
    last_logged: Option<Instant>,
    unlogged_errors: u64,
}

impl AcceptBackoff {
    /// Creates the backoff for one accept loop. `whose` names its connections in log lines.
    #[must_use]
    pub fn new(whose: &'static str) -> Self {
        AcceptBackoff { label: whose, last_logged: None, unlogged_errors: 0 }
    }

    /// Logs `error`, rate-limited, and sleeps until the next attempt is due.
    pub async fn pause(&mut self, error: &io::Error) {
        if let Some(attempts) = self.count_error() {
            let whose = self.label;
            tracing::warn!(%error, attempts, "cannot accept connections ({whose}); retrying");
        }
        sleep(RETRY_DELAY).await;
    }

    /// Counts an error. If a log line is due, returns the number of errors since the last one.
    fn count_error(&mut self) -> Option<u64> {
        self.unlogged_errors += 1;
        let now = Instant::now();
        if self.last_logged.is_some_and(|logged| now.duration_since(logged) < LOG_INTERVAL) {
            return None;
        }
        self.last_logged = Some(now);
        Some(std::mem::take(&mut self.unlogged_errors))
    }
}

#[cfg(test)]
mod tests {
    use super::{AcceptBackoff, LOG_INTERVAL};

    #[tokio::test(start_paused = true)]
    async fn logs_first_error_then_a_count() {
        let mut backoff = AcceptBackoff::new("clients");
        let logged: Vec<_> = (0..100).filter_map(|_| backoff.count_error()).collect();
        assert_eq!(logged, [1]);
        tokio::time::advance(LOG_INTERVAL).await;
        assert_eq!((backoff.count_error(), backoff.count_error()), (Some(100), None));
    }
}
