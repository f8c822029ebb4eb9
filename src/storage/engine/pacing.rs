//! Paces bulk writes by the progress of flushes and compaction.
//!
//! A stall stops all writers for as long as a whole flush takes, and a few large writes can cause one. So while any flush is due,
//! the reply to a bulk write waits until background work has processed a multiple of its size, in order of arrival. Small writes
//! then find room in the memtables.
//!
//! Invariant: nothing here waits. A caller further up does, with no lock held.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::engine::Engine;

/// Background work earns credit up to this fraction of a memtable, so that an occasional bulk write does not wait.
const CREDIT_DIVISOR: u64 = 8;
/// One write waits for at most the work of this many memtables.
const MAX_MEMTABLES: u64 = 4;

/// The bytes of entries that flushes and compaction have processed, and those that bulk writes wait for.
#[derive(Default)]
pub(super) struct BackgroundWork {
    done: AtomicU64,
    awaited: AtomicU64,
}

impl BackgroundWork {
    pub(super) fn add(&self, bytes: u64) {
        self.done.fetch_add(bytes, Ordering::Relaxed);
    }

    fn done(&self) -> u64 {
        self.done.load(Ordering::Relaxed)
    }

    /// Whether a bulk write is waiting for more work.
    pub(super) fn is_awaited(&self) -> bool {
        self.awaited.load(Ordering::Relaxed) > self.done()
    }

    /// Queues a wait for `bytes` of work, and returns the total at which it ends.
    fn enqueue(&self, bytes: u64, credit: u64) -> u64 {
        self.awaited.fetch_max(self.done().saturating_sub(credit), Ordering::Relaxed);
        self.awaited.fetch_add(bytes, Ordering::Relaxed) + bytes
    }
}

impl Engine {
    /// The bytes of entries that flushes and compaction have processed since the store was opened.
    #[must_use]
    pub fn background_bytes(&self) -> u64 {
        self.shared.background.done()
    }

    /// Accounts for a bulk write of `bytes`. If its reply has to wait, returns the argument for [`Engine::is_paced`].
    #[must_use]
    pub fn pace(&self, bytes: usize) -> Option<u64> {
        let memtable_bytes = self.shared.options.memtable_bytes;
        let work = (bytes as u64 * self.work_per_bulk_byte()?).min(MAX_MEMTABLES * memtable_bytes);
        let goal = self.shared.background.enqueue(work, memtable_bytes / CREDIT_DIVISOR);
        (self.background_bytes() < goal).then_some(goal)
    }

    /// Whether a bulk write still has to wait for its `goal`.
    #[must_use]
    pub fn is_paced(&self, goal: u64) -> bool {
        self.background_bytes() < goal && self.work_per_bulk_byte().is_some()
    }

    /// Returns `None`, and forgets the queue, if there is no backlog.
    fn work_per_bulk_byte(&self) -> Option<u64> {
        let backlog = self.shared.wal.with_buffer(|buffer| buffer.backlog());
        if backlog == 0 {
            self.shared.background.awaited.store(0, Ordering::Relaxed);
        }
        // It rises steeply, because every node of a cluster admits writes for this store.
        (backlog > 0).then_some(backlog * backlog)
    }
}

#[cfg(test)]
mod tests {
    use super::BackgroundWork;

    #[test]
    fn waits_add_up_and_credit_is_limited() {
        let work = BackgroundWork::default();
        work.add(1000);
        assert_eq!([60, 60, 60].map(|bytes| work.enqueue(bytes, 100)), [960, 1020, 1080]);
        work.add(1000);
        assert_eq!(work.enqueue(150, 100), 2050);
    }
}
