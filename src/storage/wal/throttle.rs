//! Write throttling: converts the backlog of background work into a delay for writes.
//!
//! Writes that are delayed early and slightly arrive as fast as they can be flushed, whereas writes that only stall at
//! the limit all wait long at once. The delay doubles between the slowdown point and the stall point, so it converges
//! where the two rates are equal.
//!
//! A delay per batch does not limit many clients with deep pipelines, and a stall at the limit lasts for a whole merge,
//! which is longer than a request may take. So from the slowdown point on, memtables also grow only in proportion to the
//! bytes that compaction merges.
//!
//! Invariant: nothing here waits. The delay is returned, and a caller further up waits with no lock held.

use std::time::Duration;

/// Debt at which writes stall.
const STOP: usize = 255;
/// The longest delay is 2 to this power, in milliseconds.
const DOUBLINGS: u32 = 5;
/// Bytes that compaction merges for each byte written, at the slowdown point. Each further run adds one: a replica
/// that slows down abruptly falls behind the others, and its own clients time out behind their queued writes.
const MERGED_PER_BYTE: u64 = 4;
/// Paced writes resume with this many bytes at once, so that the first writer to retry leaves some for the others.
const MAX_GRANT_BYTES: u64 = 1 << 20;

/// How far background work is behind: 0 up to the slowdown point, 255 at the stall point.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WriteDebt(pub(crate) u8);

impl WriteDebt {
    /// The debt for a backlog of `behind`, if writes are delayed above `slow` and stalled at `stop`.
    #[inline]
    pub(crate) fn from_backlog(behind: usize, slow: usize, stop: usize) -> Self {
        let (past, way) = (behind.saturating_sub(slow), stop.saturating_sub(slow).max(1));
        WriteDebt((past.min(way) * STOP / way) as u8)
    }

    /// How long to delay the reply to a batch of writes; `None` if there is no debt.
    #[inline]
    pub(crate) fn delay(self) -> Option<Duration> {
        let doublings = u32::from(self.0) * DOUBLINGS / STOP as u32;
        (self.0 > 0).then(|| Duration::from_millis(1 << doublings))
    }
}

/// A token bucket for memtable growth, which compaction refills.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WriteBudget {
    grant_bytes: u64,
    available: u64,
    /// Bytes merged since the last grant.
    merged: u64,
}

impl WriteBudget {
    pub(crate) fn new(memtable_bytes: u64) -> Self {
        let grant_bytes = (memtable_bytes / 4).clamp(1, MAX_GRANT_BYTES);
        WriteBudget { grant_bytes, available: grant_bytes, merged: 0 }
    }

    /// Accounts for `bytes` that were merged while the backlog was `excess_runs` above the slowdown point.
    pub(crate) fn refill(&mut self, bytes: u64, excess_runs: usize) {
        self.merged += bytes;
        if self.merged >= self.grant_bytes * (MERGED_PER_BYTE + excess_runs as u64) {
            (self.available, self.merged) = (self.grant_bytes, 0);
        }
    }

    #[inline]
    pub(crate) fn spend(&mut self, bytes: u64) {
        self.available = self.available.saturating_sub(bytes);
    }

    #[inline]
    pub(crate) fn is_spent(self) -> bool {
        self.available == 0
    }
}

#[cfg(test)]
mod tests {
    use super::{WriteBudget, WriteDebt};

    #[test]
    fn admitted_writes_decrease_gradually_with_the_backlog() {
        let admitted = |excess_runs| {
            let mut budget = WriteBudget::new(4);
            let grants = (0..120).filter(|_| {
                budget.spend(1);
                budget.refill(1, excess_runs);
                !budget.is_spent()
            });
            grants.count()
        };
        assert_eq!([0, 1, 2, 16].map(admitted), [30, 24, 20, 6]);
    }

    #[test]
    fn delay_grows_from_slowdown_to_stall() {
        let pauses = |slow, stop| -> Vec<_> {
            (0..=stop + 1)
                .map(|behind| WriteDebt::from_backlog(behind, slow, stop).delay().map_or(0, |pause| pause.as_millis()))
                .collect()
        };
        assert_eq!(pauses(2, 4), [0, 0, 0, 4, 32, 32]);
        assert_eq!(pauses(8, 12), [0, 0, 0, 0, 0, 0, 0, 0, 0, 2, 4, 8, 32, 32]);
        assert_eq!(pauses(1, 1), [0, 0, 32], "where there is no way between them, a pause is better than none");
    }
}
