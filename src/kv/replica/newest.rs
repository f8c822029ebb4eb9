//! Upper bounds on the dots that a partition stores.

use std::sync::atomic::{AtomicU64, Ordering};

use annulus_base::types::{DATABASES, Database};
use annulus_model::causality::Time;

/// The bounds of one partition. Each database and the transaction log have their own, because they are written after the time of a flush is
/// chosen, which must still find its database unchanged to drop that as ranges.
///
/// Each write raises two bounds. For the first databases they share a cache line, and no two partitions do.
#[repr(C, align(64))]
pub(super) struct NewestDots {
    /// The greatest of `databases` and `recovered`.
    keys: AtomicU64,
    txn_log: AtomicU64,
    /// Only what this process has written.
    databases: [AtomicU64; DATABASES as usize],
    /// The bound for what earlier processes have written, which can be a minute too late.
    recovered: AtomicU64,
}

impl NewestDots {
    pub(super) fn new(time: Time) -> NewestDots {
        let databases = std::array::from_fn(|_| AtomicU64::new(0));
        NewestDots { keys: time.0.into(), txn_log: time.0.into(), databases, recovered: time.0.into() }
    }

    /// Replaces the bound for earlier processes. Call it before any write.
    pub(super) fn reset(&self, time: Time) {
        for bound in [&self.keys, &self.txn_log, &self.recovered] {
            bound.store(time.0, Ordering::Release);
        }
    }

    /// Call it under the partition's shard lock, which excludes other writers.
    #[inline]
    pub(super) fn raise(&self, database: Database, time: Time) {
        let raise = |bound: &AtomicU64| {
            if bound.load(Ordering::Relaxed) < time.0 {
                bound.store(time.0, Ordering::Release);
            }
        };
        raise(if database == Database::TXN_LOGS { &self.txn_log } else { &self.keys });
        self.databases.get(usize::from(database.0)).into_iter().for_each(raise);
    }

    /// Raises every bound but that for earlier processes. Call it while the partition's writes stall.
    pub(super) fn raise_all(&self, time: Time) {
        for bound in self.databases.iter().chain([&self.keys, &self.txn_log]) {
            bound.fetch_max(time.0, Ordering::AcqRel);
        }
    }

    /// The bound for what earlier processes have written.
    pub(super) fn recovered(&self) -> Time {
        Time(self.recovered.load(Ordering::Acquire))
    }

    /// The bound for what this process has written to one of the clients' databases.
    pub(super) fn of_database(&self, database: Database) -> Time {
        Time(self.databases[usize::from(database.0)].load(Ordering::Acquire))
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
