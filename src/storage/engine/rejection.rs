//! Reports whether and why writes are rejected, and logs when rejection starts and ends.
//!
//! A permanent write failure is not logged here: the node stops and reports it.

use std::time::Duration;

use crate::engine::flush::Flusher;
use crate::engine::reserve::resume_free_bytes;
use crate::engine::{Engine, EngineShared};
use crate::error::Error;
use crate::wal::{Admission, DiskSpace};

/// How long writes must be admitted before the recovery is logged. On a shared disk, free space may come and go.
const RECOVERY_DELAY: Duration = Duration::from_secs(2);

/// The rejection state that was last logged.
#[derive(Debug, Default)]
pub(crate) struct RejectionLog {
    /// When writes were first rejected.
    since: Option<Duration>,
    /// When writes were admitted again.
    admitted_since: Option<Duration>,
}

impl Engine {
    /// Checks that writes are admitted. All writes, or those that need space, are rejected when the disk is full, an
    /// unreadable table blocks compaction, or writes have stopped permanently. Reads are unaffected.
    ///
    /// # Errors
    /// The reason for the rejection.
    pub fn writable(&self) -> Result<(), Error> {
        self.shared.writable()
    }

    /// Whether writes have to wait for the WAL, a flush or a compaction.
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        self.shared.wal.admission() == Admission::Stalled
    }

    /// The total time for which writes have been stalled.
    #[must_use]
    pub fn stalled_time(&self) -> Duration {
        self.shared.wal.stalled().time
    }

    /// Whether writes are delayed or paced, because flushes or compaction are behind.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.shared.wal.with_buffer(|buffer| buffer.is_behind())
    }
}

impl EngineShared {
    fn writable(&self) -> Result<(), Error> {
        // Writes that are stalled on background work will be rejected once it finishes.
        let is_short = || self.wal.with_buffer(|buffer| buffer.stall_causes().space != DiskSpace::Ample);
        let refusal = self.wal.rejection().or_else(|| is_short().then(|| self.wal.full_error()));
        refusal.or_else(|| self.blocked_error()).map_or(Ok(()), Err)
    }

    /// Logs the start and the end of write rejection, once each. Returns whether to keep polling for the end.
    pub(crate) fn log_rejection(&self, flusher: &mut Flusher) -> bool {
        let now = self.env.clock.monotonic();
        let state = &mut flusher.rejection_log;
        match (self.writable(), state.since) {
            (Ok(()), None) => return false,
            (Err(error), None) => {
                state.since = Some(now);
                self.warn(&error);
            }
            (Err(_), Some(_)) => state.admitted_since = None,
            (Ok(()), Some(since)) if now.saturating_sub(*state.admitted_since.get_or_insert(now)) >= RECOVERY_DELAY => {
                let seconds = now.saturating_sub(since).as_secs();
                *state = RejectionLog::default();
                tracing::info!(dir = %self.options.dir.display(), "new values are accepted again, after {seconds} s");
            }
            (Ok(()), Some(_)) => {}
        }
        true
    }

    fn warn(&self, error: &Error) {
        if !matches!(error, Error::Full { .. }) {
            tracing::warn!("new values are refused: {error}");
            return;
        }
        let needed = resume_free_bytes(self.options.unit_bytes());
        let left = match self.env.disk.free_bytes(&self.options.dir) {
            Ok(free) if free < needed => format!("{} MB free, {} MB needed", free >> 20, needed >> 20),
            // The disk reports free space, or reports nothing.
            _ => "a quota may have been reached".to_owned(),
        };
        tracing::warn!(
            "new values are refused: {error} ({left}); reads and deletes still work; free disk space, or delete keys"
        );
    }
}
