//! Batches under the exclusive lock of the whole store: other writers wait, and the batch commits atomically.
//! Standalone nodes only.
//!
//! The operations run on the reactor or, for a script, on a dedicated thread that may block on the disk.

use std::sync::Arc;

use annulus_base::types::{DATABASES, Database, ScriptKind};
use tokio::sync::RwLockWriteGuard;

use crate::coordinator::global::page_order;
use crate::coordinator::{Batch, Coordinator, FETCH_KEYS, GlobalRequest, StallTimer, WaitReason};
use crate::replica::{ExclusiveTxn, Failure, KeySet, Outcome};

/// While this guard exists, writers fail at once instead of waiting for a long-running script's exclusive lock.
pub struct ScriptOverdueGuard<'a>(&'a Coordinator, ScriptKind);

impl Drop for ScriptOverdueGuard<'_> {
    fn drop(&mut self) {
        self.0.overdue_scripts.lock()[self.1 as usize] -= 1;
    }
}

impl Coordinator {
    /// Takes the exclusive lock for `batch`, until [`Coordinator::commit_exclusive`] or
    /// [`crate::coordinator::BatchResults::release_exclusive`].
    ///
    /// # Errors
    /// Fails if another batch holds the lock too long.
    pub async fn lock_exclusive(&self, batch: &mut Batch) -> Result<(), Failure> {
        batch.exclusive = Some(self.acquire_exclusive().await?);
        Ok(())
    }

    /// Like [`Coordinator::lock_exclusive`], for a long command: only the writers of `keys` wait. Long commands take
    /// turns, and the next begins once the result is dropped.
    ///
    /// # Errors
    /// Fails if another batch holds the lock of the whole store too long.
    pub async fn lock_keys(&self, batch: &mut Batch, keys: &KeySet) -> Result<RwLockWriteGuard<'_, ()>, Failure> {
        let mut backoff = StallTimer::default();
        loop {
            let turn = self.long_commands.write().await;
            if let Some(held) = self.replica.lock_keys(keys) {
                batch.exclusive = Some(Arc::new(held));
                return Ok(turn);
            }
            drop(turn);
            self.await_capacity(&mut backoff, false).await?;
        }
    }

    pub(in crate::coordinator) async fn acquire_exclusive(&self) -> Result<Arc<ExclusiveTxn>, Failure> {
        let mut backoff = StallTimer::default();
        loop {
            let turn = self.long_commands.read().await;
            if let Some(held) = self.replica.lock_exclusive() {
                return Ok(Arc::new(held));
            }
            drop(turn);
            self.await_capacity(&mut backoff, false).await?;
        }
    }

    /// Commits everything done since [`Coordinator::lock_exclusive`] and releases the exclusive lock.
    ///
    /// # Errors
    /// Fails on a storage error. Nothing has changed then, unless the store has permanently stopped accepting writes.
    pub async fn commit_exclusive(&self, batch: &mut Batch) -> Result<(), Failure> {
        let Some(held) = batch.exclusive.take() else { return Ok(()) };
        let replica = Arc::clone(&self.replica);
        let position = self.io.on_pool(move || replica.commit_exclusive(&held)).await?;
        batch.raise_position(position);
        Ok(())
    }

    /// Stops writers from waiting for the script that has the exclusive lock, until the guard is dropped.
    pub fn mark_script_overdue(&self, kind: ScriptKind) -> ScriptOverdueGuard<'_> {
        self.overdue_scripts.lock()[kind as usize] += 1;
        ScriptOverdueGuard(self, kind)
    }

    pub(in crate::coordinator) fn overdue_script(&self) -> Option<ScriptKind> {
        let counts = *self.overdue_scripts.lock();
        [ScriptKind::Eval, ScriptKind::Function].into_iter().find(|kind| counts[*kind as usize] > 0)
    }

    /// Applies the operations before `until` under the batch's exclusive lock, blocking on disk reads.
    pub(super) fn apply_blocking(&self, batch: &mut Batch, input: &[u8], until: usize) {
        if batch.done() < until && !batch.is_exclusive() {
            return batch.fail_until(until, Failure::Stopping);
        }
        while let Some(want) = self.apply_ready(batch, input, until) {
            match want {
                WaitReason::Global(database, global) => self.run_global_blocking(batch, input, database, global),
                WaitReason::Record => self.fetch_blocking(batch, input),
                WaitReason::Capacity => batch.fail_operation(Failure::Busy { waited_ms: 0 }),
            }
        }
    }

    fn fetch_blocking(&self, batch: &mut Batch, input: &[u8]) {
        let cold = batch.cold_keys(&self.replica, input, batch.done()..batch.done() + FETCH_KEYS);
        // The corruption may be at another key, whose own operation will report it.
        let fetched = self.replica.fetch_batch(&cold).or_else(|_| self.replica.fetch_batch(&cold[..1]));
        match fetched {
            Ok(fetched) => batch.fetched = fetched,
            Err(failure) => batch.fail_operation(failure),
        }
    }

    fn run_global_blocking(&self, batch: &mut Batch, input: &[u8], database: Database, global: GlobalRequest) {
        let Some(held) = batch.exclusive.clone() else { return batch.fail_operation(Failure::Stopping) };
        let page = match global {
            GlobalRequest::Page(request) => {
                self.replica.page_in(&page_order(batch, input, database, request), Some(&held))
            }
            GlobalRequest::RandomKey => self.replica.random_key(database, batch.now(), Some(&held)),
            GlobalRequest::Count => {
                return self.finish_global(batch, Outcome::Count(held.live_count(&self.replica, database)));
            }
            GlobalRequest::CountSlot(slot) => {
                return self.finish_global(batch, Outcome::Count(held.live_count_in(&self.replica, slot, database)));
            }
            GlobalRequest::Flush | GlobalRequest::FlushAll => {
                let all = (0..DATABASES).map(Database);
                let is_all = matches!(global, GlobalRequest::FlushAll);
                let databases: Vec<Database> = all.filter(|each| is_all || *each == database).collect();
                self.replica.flush_exclusive(&held, &databases);
                return self.finish_global(batch, Outcome::Written);
            }
            GlobalRequest::Broadcast(..) | GlobalRequest::CountRange { .. } | GlobalRequest::External => {
                Err(Failure::Refused("cannot wait for replicas under the exclusive lock".into()))
            }
            GlobalRequest::Snapshot(_) => {
                Err(Failure::Refused("cannot take a snapshot under the exclusive lock".into()))
            }
        };
        match page {
            Ok(page) => {
                let outcome = batch.store_page(&page);
                self.finish_global(batch, outcome);
            }
            Err(failure) => batch.fail_operation(failure),
        }
    }

    fn finish_global(&self, batch: &mut Batch, outcome: Outcome) {
        batch.finish_operation(outcome, self.replica.visible_lsn());
    }
}
