//! Lets the transactions of a batch fetch one after the other, if they would otherwise repeat each other's work.
//!
//! That applies to key listings, and to transactions that keep missing the same chunk as others. Pops of one sorted set each need
//! another bucket, so all would run again for every pop.
//!
//! Invariant: a transaction gives up its place before it waits for its batch, whose end waits for all others in this queue.

use std::sync::Arc;

use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::Instant;

use crate::coordinator::Cluster;

/// A transaction joins the queue once it has waited this often for the fetches of others. A walk down a tree takes fewer.
pub(super) const MAX_SHARED_FETCHES: usize = 3;
/// The queue takes at most this part of the request timeout. Its rest goes to a later batch, so that others are not held up.
const TIME_DIVISOR: u32 = 8;

/// The queue of one batch. The mutex is fair, and has the time at which it was first locked.
#[derive(Clone, Default)]
pub(in crate::coordinator::locking) struct FetchQueue(Arc<Mutex<Option<Instant>>>);

/// The first place in a [`FetchQueue`].
pub(in crate::coordinator::locking) type FetchPermit = OwnedMutexGuard<Option<Instant>>;

impl FetchQueue {
    /// Returns a permit if the queue is empty. That has no time limit, or a transaction with several listings might never finish.
    pub(super) fn try_acquire(&self) -> Option<FetchPermit> {
        let mut permit = Arc::clone(&self.0).try_lock_owned().ok()?;
        permit.get_or_insert_with(Instant::now);
        Some(permit)
    }

    /// Waits for a permit. Returns `None` if the transaction has to leave the batch.
    pub(super) async fn acquire(&self, cluster: &Cluster) -> Option<FetchPermit> {
        let mut permit = Arc::clone(&self.0).lock_owned().await;
        let elapsed = permit.get_or_insert_with(Instant::now).elapsed();
        (elapsed < cluster.options().timeout / TIME_DIVISOR).then_some(permit)
    }
}
