//! Pauses between the copies of a large value, and among the keys of a large transaction.
//!
//! Each copy blocks the reactor for milliseconds, and a write or a transaction makes several. Without a pause they would
//! delay other clients, and pings for so long that the other members take over this node's partitions.

use std::time::Duration;

use crate::thresholds::Threshold;

/// This many keys take a few milliseconds.
const KEYS_PER_YIELD: usize = 1024;

/// Lets the reactor serve its sockets if `bytes`, which were just copied, are many.
#[inline]
pub(super) async fn yield_after_copy(bytes: usize) {
    if bytes > Threshold::LargeBodyBytes.get() {
        tokio::task::yield_now().await;
    }
}

/// Like [`yield_after_copy`] for the records of a request, which add up.
#[derive(Default)]
pub(super) struct CopyPacer {
    records: usize,
    bytes: usize,
}

impl CopyPacer {
    #[inline]
    pub(super) async fn after_record(&mut self, bytes: usize) {
        (self.records, self.bytes) = (self.records + 1, self.bytes + bytes);
        if self.bytes > Threshold::LargeBodyBytes.get() || self.records >= KEYS_PER_YIELD {
            *self = CopyPacer::default();
            tokio::task::yield_now().await;
        }
    }
}

/// Separates two passes over the keys of a transaction, if they are many. Answering a ping takes more than one yield.
#[inline]
pub(super) async fn pause_after_keys(count: usize) {
    if count > Threshold::ShortTxnKeys.get() {
        Box::pin(tokio::time::sleep(Duration::from_millis(1))).await;
    }
}
