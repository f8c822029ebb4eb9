//! Detects that a connection is busy with a transfer, so that a slow link is not taken for a peer that hangs.
//!
//! A node sees that itself for responses. For requests, the receiver reports it with a pong that no ping has asked for.
//! It also reports the requests that it has had for their whole timeout, because no transfer explains those.
//! A write stall whose flushes make progress is reported like a transfer.

use std::time::Duration;

use tokio::time::Instant;

/// The request ID of those pongs. No request has it, so releases that do not know it count them only as a sign of life.
pub(super) const PROGRESS_ID: u64 = u64::MAX - 1;
/// Likewise for the pongs that report an overdue request. Its ID takes the place of their epoch.
pub(super) const OVERDUE_ID: u64 = u64::MAX - 2;

/// How long input has to be incomplete before it counts as a transfer, and the time between two reports.
pub(super) const INTERVAL: Duration = Duration::from_millis(50);

/// Watches the input of one connection.
#[derive(Default)]
pub(super) struct InputProgress {
    incomplete_since: Option<Instant>,
}

impl InputProgress {
    /// Takes the time of the last read, and whether that ended within a message. Returns whether to report progress.
    pub(super) fn observe(&mut self, read_at: Instant, is_incomplete: bool) -> bool {
        let is_due = self.incomplete_since.take_if(|since| read_at >= *since + INTERVAL).is_some();
        self.incomplete_since = is_incomplete.then(|| self.incomplete_since.unwrap_or(read_at));
        is_due && is_incomplete
    }
}
