//! TTL expiry. Writes add their keys to an index that is ordered by time, and two workers follow it: the timer, which
//! notices when keys expire, and the reaper, which removes expired keys and hash fields.

pub(crate) mod buckets;
mod deadlines;
pub(crate) mod fields;
pub(super) mod index;
mod indexer;
pub(crate) mod reaper;
mod scans;
mod schedule;
pub(crate) mod timer;

use std::sync::atomic::{AtomicU64, Ordering};

use annulus_base::types::PartitionLayout;
use parking_lot::Mutex;

use crate::replica::expiry::fields::DueHashes;
use crate::replica::expiry::index::ExpiryIndex;
use crate::replica::expiry::scans::Scans;
use crate::replica::expiry::schedule::ExpirySchedule;

/// Tracks when keys and hash fields expire next, and counts what has expired.
#[derive(Debug)]
pub struct ExpiryTracker {
    index: ExpiryIndex,
    scans: Mutex<Scans>,
    pub(super) schedule: ExpirySchedule,
    pub(crate) due_hashes: DueHashes,
    // Number of versions and flushed records removed.
    pub(super) reaped: AtomicU64,
    expired: AtomicU64,
    // When the exclusive lock was last taken, in own time.
    pub(super) locked_at_ms: AtomicU64,
}

impl ExpiryTracker {
    pub(super) fn new(layout: PartitionLayout) -> ExpiryTracker {
        ExpiryTracker {
            index: ExpiryIndex::default(),
            scans: Mutex::default(),
            schedule: ExpirySchedule::new(layout),
            due_hashes: DueHashes::default(),
            reaped: AtomicU64::new(0),
            expired: AtomicU64::new(0),
            locked_at_ms: AtomicU64::new(0),
        }
    }

    /// Number of keys expired since startup.
    #[must_use]
    pub fn expired(&self) -> u64 {
        self.expired.load(Ordering::Relaxed)
    }

    /// Number of versions and flushed records removed since startup.
    #[must_use]
    pub(crate) fn reaped(&self) -> u64 {
        self.reaped.load(Ordering::Relaxed)
    }
}
