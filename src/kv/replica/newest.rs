//! Upper bounds on the dots that this process has written to a partition.

use std::sync::atomic::{AtomicU64, Ordering};

use annulus_base::types::Database;
use annulus_model::causality::Time;

/// The bounds of one partition. Its transaction log has its own, because a flush is committed there after its time is
/// chosen, and must still find the keys unchanged to drop them as ranges.
pub(super) struct NewestDots {
    keys: AtomicU64,
    txn_log: AtomicU64,
}

impl NewestDots {
    pub(super) fn new(time: Time) -> NewestDots {
        NewestDots { keys: time.0.into(), txn_log: time.0.into() }
    }

    pub(super) fn reset(&self, time: Time) {
        [&self.keys, &self.txn_log].into_iter().for_each(|bound| bound.store(time.0, Ordering::Release));
    }

    /// Call it under the partition's shard lock, which excludes other writers.
    #[inline]
    pub(super) fn raise(&self, database: Database, time: Time) {
        let bound = if database == Database::TXN_LOGS { &self.txn_log } else { &self.keys };
        if bound.load(Ordering::Relaxed) < time.0 {
            bound.store(time.0, Ordering::Release);
        }
    }

    /// The bound for clients' keys.
    pub(super) fn of_keys(&self) -> Time {
        Time(self.keys.load(Ordering::Acquire))
    }

    /// The bound for all records.
    pub(super) fn of_all(&self) -> Time {
        self.of_keys().max(Time(self.txn_log.load(Ordering::Acquire)))
    }
}
