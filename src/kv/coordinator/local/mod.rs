//! Runs the operations of a batch on this node's replica, without quorum rounds.
//!
//! This file runs each operation independently. The submodules make several operations atomic:
//!
//! - `atomic`: one multi-key command, such as MSET;
//! - `coalesced`: several such commands of a pipeline;
//! - `locked`: operations under the locks of a known set of keys;
//! - `exclusive`: operations under the exclusive lock of the whole store.

mod atomic;
mod coalesced;
mod exclusive;
mod locked;

use annulus_base::types::Lsn;
use annulus_model::causality::RecordView;

use crate::coordinator::batch::NextRequest;
use crate::coordinator::request::BatchRequest;
use crate::coordinator::{Batch, BatchProgress, Coordinator, FETCH_KEYS, StallTimer, TxnView, WaitReason};
use crate::replica::Replica;

/// How many operations run before the task yields to other connections.
const OPERATIONS_PER_YIELD: usize = 1024;

/// The data that a script's operations run on.
pub enum ScriptView<'a> {
    /// The locked keys. Stops at an operation that they do not cover.
    Locked(&'a mut dyn TxnView),
    /// The whole store, whose exclusive lock the batch has. Never stops, but blocks on disk reads: not for a reactor's
    /// thread.
    Exclusive,
    /// An empty store, used to discover which keys a script accesses. Stops at the first write.
    Empty,
}

impl Coordinator {
    /// Runs a script's operations before `until`. Returns `Waiting` if it stops at one that `view` does not allow.
    pub fn advance_script(&self, view: ScriptView<'_>, batch: &mut Batch, input: &[u8], until: usize) -> BatchProgress {
        match view {
            ScriptView::Locked(locked) => while batch.done() < until && locked.try_apply(self, batch, input) {},
            ScriptView::Exclusive => self.apply_blocking(batch, input, until),
            ScriptView::Empty => self.apply_to_empty(batch, input, until),
        }
        if batch.done() < until { BatchProgress::Waiting } else { BatchProgress::Done }
    }

    /// Runs operations in order until `until`, or until one has to wait.
    #[inline]
    pub(super) fn advance_each(&self, batch: &mut Batch, input: &[u8], until: usize) -> BatchProgress {
        if self.cluster.is_some() || until > batch.done() + OPERATIONS_PER_YIELD {
            return if batch.done() < until { BatchProgress::Waiting } else { BatchProgress::Done };
        }
        if self.apply_ready(batch, input, until).is_none() { BatchProgress::Done } else { BatchProgress::Waiting }
    }

    /// Runs operations in order until `until`, waiting for the disk or for backpressure where needed.
    pub(crate) async fn execute_local(&self, batch: &mut Batch, input: &[u8], until: usize) {
        let mut backoff = StallTimer::default();
        while batch.done() < until {
            let next = until.min(batch.done() + OPERATIONS_PER_YIELD);
            let Some(want) = self.apply_ready(batch, input, next) else {
                if next < until {
                    tokio::task::yield_now().await;
                    batch.refresh_time(&self.replica);
                }
                continue;
            };
            match want {
                WaitReason::Global(database, global) => self.run_global(batch, input, database, global).await,
                WaitReason::Record => self.fetch_cold(batch, input).await,
                WaitReason::Capacity => {
                    backoff.reset_for(batch.done());
                    let is_key_locked = batch
                        .key_of(batch.done(), input)
                        .is_some_and(|(database, key)| self.replica.is_locked_by_long_command(database, key));
                    if let Err(failure) = self.await_capacity(&mut backoff, is_key_locked).await {
                        batch.fail_operation(failure);
                    }
                }
            }
            batch.refresh_time(&self.replica);
        }
    }

    /// Applies operations in order until `until`. If one has to wait, stops there and returns the reason.
    #[inline]
    fn apply_ready(&self, batch: &mut Batch, input: &[u8], until: usize) -> Option<WaitReason> {
        while batch.done() < until {
            if self.has_undecided_expiry(batch, input, batch.done() + 1) {
                return Some(WaitReason::Capacity);
            }
            let NextRequest { request, exclusive: held, work } = batch.next_request(input);
            let applied = match (request, held) {
                (BatchRequest::Cell(operation), None) => self.replica.apply(operation, work),
                (BatchRequest::Cell(operation), Some(held)) => self.replica.apply_exclusive(held, operation, work),
                (BatchRequest::GlobalRequest(database, global), _) => {
                    return Some(WaitReason::Global(*database, *global));
                }
            };
            if let Some(want) = batch.record_applied(applied) {
                return Some(want);
            }
        }
        None
    }

    /// Whether an operation before `until` has to wait for another batch; see [`Replica::is_expiry_undecided`].
    #[inline]
    fn has_undecided_expiry(&self, batch: &Batch, input: &[u8], until: usize) -> bool {
        if !self.replica.is_locked_exclusively() || batch.is_exclusive() {
            return false;
        }
        (batch.done()..until).any(|index| {
            batch.key_of(index, input).is_some_and(|(database, key)| {
                self.replica.is_expiry_undecided(&Replica::cell(database, key), &batch.fetched)
            })
        })
    }

    /// Reads the next operation's record from disk, together with those of later operations that are cold too.
    async fn fetch_cold(&self, batch: &mut Batch, input: &[u8]) {
        let cold = batch.cold_keys(&self.replica, input, batch.done()..batch.done() + FETCH_KEYS);
        match self.io.fetch_first(cold).await {
            Ok(fetched) => batch.fetched = fetched,
            Err(failure) => batch.fail_operation(failure),
        }
    }

    fn apply_to_empty(&self, batch: &mut Batch, input: &[u8], until: usize) {
        while batch.done() < until {
            let NextRequest { request, work, .. } = batch.next_request(input);
            let answered =
                request.cell().and_then(|operation| self.replica.read_outcome(operation, &RecordView::default(), work));
            let Some(Ok(outcome)) = answered else { return };
            batch.finish_operation(outcome, Lsn::default());
        }
    }
}
