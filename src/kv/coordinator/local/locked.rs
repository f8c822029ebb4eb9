//! Operations under the locks of a set of keys, which commit together.
//!
//! On a standalone node, operations with a receipt also run here, so that the receipt reports exactly the records they
//! saw.

use std::sync::Arc;

use annulus_storage::Access;

use crate::coordinator::batch::NextRequest;
use crate::coordinator::receipt::{ReplicaAnswer, newest_dot};
use crate::coordinator::request::BatchRequest;
use crate::coordinator::{Batch, Coordinator, StallTimer, TxnView};
use crate::replica::{
    Applied, Failure, KeySet, LockResult, LockedKeys, MAX_TXN_BYTES, Moment, Operation, Replica, WatchState, WatchedKey,
};

impl TxnView for LockedKeys<'_> {
    #[inline]
    fn try_apply(&mut self, coordinator: &Coordinator, batch: &mut Batch, input: &[u8]) -> bool {
        // In a cluster the quorum rounds write the receipt.
        match batch.receipt().is_some() && coordinator.cluster.is_none() {
            true => coordinator.try_apply_with_receipt(self, batch, input),
            false => coordinator.try_apply_plain(self, batch, input),
        }
    }

    fn check_watched(&mut self, replica: &Replica, watched: WatchedKey<'_>, now: Moment) -> WatchState {
        replica.check_watched(self, watched, now)
    }

    fn has_missing_chunks(&self) -> bool {
        LockedKeys::has_missing_chunks(self)
    }
}

impl Coordinator {
    /// Locks all of `keys`, after fetching their cold records. Returns `None` if the records are too large to keep in
    /// memory at once.
    ///
    /// # Errors
    /// Fails on a storage error, or if backpressure lasts too long.
    pub async fn lock<'a>(&'a self, keys: &'a KeySet) -> Result<Option<LockedKeys<'a>>, Failure> {
        let mut fetched = Vec::new();
        let mut backoff = StallTimer::default();
        loop {
            let cold = match self.replica.lock(keys, &fetched)? {
                LockResult::Ready(locked) => return Ok(Some(locked)),
                LockResult::TooLarge => return Ok(None),
                LockResult::Cold(cold) => Some(cold),
                LockResult::Busy => None,
            };
            let Some(cold) = cold else {
                self.await_capacity(&mut backoff, self.replica.is_any_locked_by_long_command(keys)).await?;
                continue;
            };
            let replica = Arc::clone(&self.replica);
            let count = cold.len();
            fetched = self.io.on_pool(move || replica.fetch_within(&cold, MAX_TXN_BYTES)).await?;
            if fetched.len() < count {
                return Ok(None);
            }
        }
    }

    /// Implements [`ExecMode::Receipt`](crate::coordinator::ExecMode::Receipt).
    pub(in crate::coordinator) async fn execute_with_receipt(&self, batch: &mut Batch, input: &[u8], until: usize) {
        let next = batch.requests.get(batch.done()..until).unwrap_or(&[]);
        if next.is_empty() || next.iter().any(|request| matches!(request, BatchRequest::GlobalRequest(..))) {
            return;
        }
        let is_write = |request: &BatchRequest| request.cell().is_some_and(|operation| operation.action.is_write());
        let access = if next.iter().any(is_write) { Access::Change } else { Access::Look };
        // The caller runs what is left undone here, without locks. The operations then report a failure themselves, and
        // can wait for chunks on disk.
        let keys = batch.take_keys(access, input, until);
        let first = batch.done();
        let kept = batch.arena_bytes();
        let Ok(Some(mut locked)) = self.lock(&keys).await else { return };
        batch.refresh_time(&self.replica);
        self.advance_locked(&mut locked, batch, input, until);
        if locked.has_missing_chunks() {
            return batch.roll_back(first, kept);
        }
        commit_since(locked, batch, first);
    }

    /// Locks the keys of the operations before `until`, runs them and commits. Returns `false`, with nothing done, if
    /// their records are too large.
    pub(super) async fn lock_and_commit(
        &self,
        access: Access,
        batch: &mut Batch,
        input: &[u8],
        until: usize,
    ) -> Result<bool, Failure> {
        let keys = batch.take_keys(access, input, until);
        let locked = self.lock(&keys).await?;
        batch.refresh_time(&self.replica);
        Ok(locked.map(|locked| self.apply_and_commit(locked, batch, input, until)).is_some())
    }

    /// Runs the reads before `until` under the locks of all their keys, which gives access to chunked strings. Returns
    /// `false`, with nothing done, if their cells cannot be in memory at once.
    pub(super) async fn read_with_chunks(&self, batch: &mut Batch, input: &[u8], until: usize) -> bool {
        /// A fetch is in vain if the SSTables change before the read.
        const SPARE_FETCHES: usize = 8;
        let keys = batch.take_keys(Access::Look, input, until);
        let first = batch.done();
        let kept = batch.arena_bytes();
        let mut cold = Vec::new();
        for _ in first..until + SPARE_FETCHES {
            {
                let Ok(Some(mut locked)) = self.lock(&keys).await else { return false };
                batch.refresh_time(&self.replica);
                while batch.done() < until && self.try_apply_plain(&mut locked, batch, input) {}
                if batch.done() == until {
                    commit_since(locked, batch, first);
                    return true;
                }
                cold.append(&mut locked.take_missing());
            }
            batch.roll_back(first, kept);
            cold.sort_unstable();
            cold.dedup();
            let Ok(fetched) = self.io.fetch_some(cold.clone()).await else { return false };
            batch.fetched = fetched;
        }
        false
    }

    pub(super) fn apply_and_commit(&self, mut locked: LockedKeys<'_>, batch: &mut Batch, input: &[u8], until: usize) {
        let first = batch.done();
        self.advance_locked(&mut locked, batch, input, until);
        commit_since(locked, batch, first);
    }

    #[inline]
    fn try_apply_plain(&self, locked: &mut LockedKeys<'_>, batch: &mut Batch, input: &[u8]) -> bool {
        let NextRequest { request, work, .. } = batch.next_request(input);
        let applied = match request {
            BatchRequest::Cell(operation) => self.replica.apply_locked(locked, operation, work),
            BatchRequest::GlobalRequest(..) => Applied::Busy,
        };
        batch.record_applied(applied).is_none()
    }

    fn try_apply_with_receipt(&self, locked: &mut LockedKeys<'_>, batch: &mut Batch, input: &[u8]) -> bool {
        let index = batch.done();
        let Some((receipt, operation)) = batch.receipt_of(index).map(Arc::clone).zip(batch.cell(index)) else {
            return self.try_apply_plain(locked, batch, input);
        };
        let Operation { database, key, action } = operation;
        let key = batch.operand(key, input).to_vec();
        let levels = batch.levels(index);
        let at_ms = batch.now().own_ms();
        let entry = receipt.begin_key(database, &key, if action.is_write() { levels.write } else { levels.read });
        let cell = Replica::cell(database, &key);
        let mut before = None;
        // If the record cannot be read, the operation fails too.
        drop(self.replica.read_locked(locked, &cell, &mut |record| before = newest_dot(record)));
        if !self.try_apply_plain(locked, batch, input) {
            return false;
        }
        let Some(entry) = entry else { return true };
        let read = self.replica.read_locked(locked, &cell, &mut |record| {
            if newest_dot(record) != before {
                return receipt.record_write(entry, record, &[]);
            }
            let exists = record.winner(at_ms).is_some();
            receipt.record_local_answer(entry);
            receipt.finish_read(entry, before, if exists { ReplicaAnswer::Value } else { ReplicaAnswer::Nothing });
        });
        if let Ok(position) = read {
            batch.raise_position(position);
        }
        true
    }
}

/// Commits `locked`. If that fails, so do the operations from `first` on.
fn commit_since(locked: LockedKeys<'_>, batch: &mut Batch, first: usize) {
    match locked.commit() {
        Ok(position) => batch.raise_position(position),
        Err(failure) => batch.fail_since(first, failure),
    }
}
