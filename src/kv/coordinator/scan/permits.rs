//! Limits how many parts of scans one node runs at a time. A crowd of them would otherwise share the members' CPUs, and all time
//! out together.

use tokio::sync::{Semaphore, SemaphorePermit};

/// Parts of up to this many keys have a queue of their own, so that a SCAN does not wait for a crowd of KEYS.
pub(super) const SHORT_PART_KEYS: usize = 4096;
/// However short a part is, it may have to skip many tombstones.
const SHORT_PARTS: usize = 16;
const LONG_PARTS: usize = 2;

pub(in crate::coordinator) struct ScanPermits {
    short: Semaphore,
    long: Semaphore,
}

impl Default for ScanPermits {
    fn default() -> Self {
        ScanPermits { short: Semaphore::new(SHORT_PARTS), long: Semaphore::new(LONG_PARTS) }
    }
}

impl ScanPermits {
    /// Waits until members may be asked to examine this many `keys` each.
    pub(super) async fn acquire(&self, keys: usize) -> SemaphorePermit<'_> {
        let queue = if keys <= SHORT_PART_KEYS { &self.short } else { &self.long };
        queue.acquire().await.expect("the semaphore is never closed")
    }
}
