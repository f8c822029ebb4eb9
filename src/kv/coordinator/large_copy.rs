//! Pauses between the copies of a large value.
//!
//! Each copy blocks the reactor for milliseconds, and a write or a transaction makes several. Without a pause they would
//! delay other clients, and pings for so long that the other members take over this node's partitions.

use crate::wire::LARGE_BODY_BYTES;

/// Lets the reactor serve its sockets if `bytes`, which were just copied, are many.
#[inline]
pub(super) async fn yield_after_copy(bytes: usize) {
    if bytes > LARGE_BODY_BYTES {
        tokio::task::yield_now().await;
    }
}
