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
use crate::coordinator::locking::batch::OpenBatch;
use crate::coordinator::locking::txn::LockingTxn;
use crate::replica::Attempt;

/// A transaction joins the queue once it has waited this often for the fetches of others. A walk down a tree takes fewer.
const MAX_SHARED_FETCHES: usize = 3;
/// The queue admits transactions for this part of the request timeout. The rest go to a later batch, so that others are not held up.
const TIME_DIVISOR: u32 = 8;

/// The queue of one batch. The mutex is fair, and has the time at which it was first locked.
#[derive(Default)]
pub(in crate::coordinator::locking) struct FetchQueue(Arc<Mutex<Option<Instant>>>);

/// The first place in a [`FetchQueue`].
pub(in crate::coordinator::locking) type FetchPermit = OwnedMutexGuard<Option<Instant>>;

impl LockingTxn {
    pub(super) fn needs_fetch_permit(&self, attempt: &Attempt) -> bool {
        attempt.missing_listing.is_some()
            || self.shared_fetches >= MAX_SHARED_FETCHES && !attempt.missing_chunks.is_empty()
    }

    /// Returns a permit if the queue of `batch` is empty.
    pub(super) fn try_fetch_permit(&mut self, batch: &OpenBatch) -> Option<FetchPermit> {
        let mut permit = Arc::clone(&batch.fetch_queue.0).try_lock_owned().ok()?;
        permit.get_or_insert_with(Instant::now);
        self.permitted_in = Some(batch.sequence);
        Some(permit)
    }

    /// Waits for a permit. Returns `None` if it has to leave the batch. One that has fetched in this batch stays, or it might
    /// never have all its listings at once.
    pub(super) async fn await_fetch_permit(&mut self, cluster: &Cluster, batch: &OpenBatch) -> Option<FetchPermit> {
        let mut permit = Arc::clone(&batch.fetch_queue.0).lock_owned().await;
        let timeout = cluster.options().timeout;
        self.deadline = Instant::now() + timeout;
        if permit.get_or_insert_with(Instant::now).elapsed() < timeout / TIME_DIVISOR {
            self.permitted_in = Some(batch.sequence);
        }
        (self.permitted_in == Some(batch.sequence)).then_some(permit)
    }
}
