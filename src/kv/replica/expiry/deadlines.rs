//! A lower bound on the next expiry in each partition, so that the reaper scans a partition only when something is due.
//!
//! The bounds are kept only in memory. After a restart they are unknown, and the engine's expiry counters determine
//! which partitions to scan. Writes lower a bound under the partition's shard lock. The partition's only scanner raises
//! it, by taking the bound first and then reporting what it found: the scan sees earlier writes, and later writes lower
//! the bound themselves.
//!
//! Invariant: no reapable version in the partition expires before the bound, except while the scanner has taken it,
//! or if it is the greatest version of a key in the [schedule](crate::replica::expiry::schedule).
//! Values hidden by a delete marker are not tracked; they are removed when something else is due, or with the marker.

use std::sync::atomic::{AtomicU64, Ordering};

use annulus_base::types::PartitionId;

use crate::replica::expiry::fields::DueHashes;
use crate::replica::expiry::schedule::ExpirySchedule;

/// A lower bound on the earliest expiry in each partition, in milliseconds since the Unix epoch.
#[derive(Debug)]
pub(crate) struct ExpiryDeadlines {
    bounds: Box<[AtomicU64]>,
}

/// An unknown bound, which counts as always due.
pub(crate) const UNKNOWN: u64 = 0;
/// Nothing expires.
const NEVER: u64 = u64::MAX;

impl ExpiryDeadlines {
    /// Creates bounds that are all unknown.
    pub(super) fn unknown(partitions: u16) -> Self {
        ExpiryDeadlines { bounds: (0..partitions).map(|_| AtomicU64::new(UNKNOWN)).collect() }
    }

    /// Creates bounds for partitions in which nothing expires.
    pub(super) fn never(partitions: u16) -> Self {
        ExpiryDeadlines { bounds: (0..partitions).map(|_| AtomicU64::new(NEVER)).collect() }
    }

    /// Something in `partition` may expire at `at_ms`.
    #[inline]
    pub(crate) fn lower(&self, partition: PartitionId, at_ms: u64) {
        // A load is cheaper than a store, and most writes do not have the earliest expiry.
        if let Some(bound) =
            self.bounds.get(usize::from(partition.0)).filter(|bound| bound.load(Ordering::Relaxed) > at_ms)
        {
            bound.fetch_min(at_ms, Ordering::Relaxed);
        }
    }

    pub(crate) fn get(&self, partition: PartitionId) -> u64 {
        self.bounds.get(usize::from(partition.0)).map_or(NEVER, |bound| bound.load(Ordering::Relaxed))
    }

    /// Resets the bound of `partition`. The caller must then scan the partition and report its earliest expiry, or lower the
    /// bound to [`UNKNOWN`].
    pub(crate) fn take(&self, partition: PartitionId) {
        if let Some(bound) = self.bounds.get(usize::from(partition.0)) {
            bound.store(NEVER, Ordering::Relaxed);
        }
    }
}

/// Tracks when keys and hash fields expire next, and counts what has expired.
#[derive(Debug)]
pub struct ExpiryTracker {
    // Earliest expiry of hash fields per partition. Covers only fields seen since startup.
    pub(crate) field_deadlines: ExpiryDeadlines,
    pub(crate) schedule: ExpirySchedule,
    pub(crate) due_hashes: DueHashes,
    // Number of versions and flushed records removed.
    pub(crate) reaped: AtomicU64,
    pub(crate) expired: AtomicU64,
    // When the exclusive lock was last taken, in own time.
    pub(crate) locked_at_ms: AtomicU64,
}

impl ExpiryTracker {
    pub(crate) fn new(partitions: u16) -> ExpiryTracker {
        ExpiryTracker {
            field_deadlines: ExpiryDeadlines::never(partitions),
            schedule: ExpirySchedule::new(partitions),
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
