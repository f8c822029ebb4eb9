//! Limits how many keys the scans of one node examine at a time. A crowd of them would otherwise share the members' CPUs, and
//! all time out together.

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::coordinator::scan::PART_KEYS;

/// Parts of up to this many keys have a queue of their own, so that a SCAN does not wait for a crowd of KEYS.
const SHORT_PART_KEYS: usize = 4096;
/// The least that a part counts for.
const MIN_PART_KEYS: usize = 64;
const KEYS_PER_QUEUE: usize = 2 * PART_KEYS;

/// One permit for each key.
pub(in crate::coordinator) struct ScanPermits {
    short: Semaphore,
    long: Semaphore,
}

impl Default for ScanPermits {
    fn default() -> Self {
        ScanPermits { short: Semaphore::new(KEYS_PER_QUEUE), long: Semaphore::new(KEYS_PER_QUEUE) }
    }
}

impl ScanPermits {
    /// Waits until members may be asked to examine this many `keys` each.
    pub(super) async fn acquire(&self, keys: usize) -> SemaphorePermit<'_> {
        let queue = if keys <= SHORT_PART_KEYS { &self.short } else { &self.long };
        queue.acquire_many(keys.clamp(MIN_PART_KEYS, PART_KEYS) as u32).await.expect("the semaphore is never closed")
    }
}
