//! Transactions under the replica's exclusive lock, for work that key locks cannot cover: scanning keys, counting them
//! or flushing databases. See [`ExclusiveLock`] for how the changes commit atomically.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use annulus_base::types::{Database, Lsn, Slot};
use annulus_model::causality::Time;
use annulus_storage::{ExclusiveLock, Fetched};
use parking_lot::Mutex;

use crate::replica::Action;
use crate::replica::apply::{Applied, Workspace, operand_bytes};
use crate::replica::cells::ExclusiveCells;
use crate::replica::changes::FeedItem;
use crate::replica::gc::chunks::SparedSet;
use crate::replica::large::long_cells::LongCells;
use crate::replica::newest::NewestDots;
use crate::replica::operation::Operation;
use crate::replica::{Failure, KeySet, Replica};

/// A transaction that owns the exclusive lock. Dropping it without [`Replica::commit_exclusive`] discards its changes.
pub(crate) struct ExclusiveTxn {
    pub(super) lock: ExclusiveLock,
    /// The databases to flush at commit, with their flush times.
    flushed: Mutex<BTreeMap<Database, Time>>,
    /// The chunk sets that it has written ahead of its commit.
    spared: Mutex<Vec<Arc<SparedSet>>>,
    drops_all_chunks: AtomicBool,
}

impl ExclusiveTxn {
    /// Whether its commit drops everything that is stored by then.
    pub(super) fn drops_all_chunks(&self) -> bool {
        self.drops_all_chunks.load(Ordering::Relaxed)
    }

    /// Keeps a new chunk set until the commit.
    pub(super) fn keep(&self, set: Arc<SparedSet>) {
        self.spared.lock().push(set);
    }

    /// Number of keys in a database, as the transaction sees it.
    #[must_use]
    pub(crate) fn live_count(&self, replica: &Replica, database: Database) -> u64 {
        let expired = if self.flushed.lock().contains_key(&database) { 0 } else { replica.expired_count(database) };
        self.lock.database_count(database).saturating_sub(expired)
    }

    /// Number of keys of a database in one slot, as the transaction sees it.
    #[must_use]
    pub(crate) fn live_count_in(&self, replica: &Replica, slot: Slot, database: Database) -> u64 {
        let is_flushed = self.flushed.lock().contains_key(&database);
        let expired = if is_flushed { 0 } else { replica.expired_count_in(slot, database) };
        self.lock.key_count(slot, database).saturating_sub(expired)
    }
}

impl Replica {
    /// Takes the exclusive lock, which blocks all other writers until the result is dropped. Returns `None` if the lock
    /// is taken.
    #[must_use]
    pub(crate) fn lock_exclusive(&self) -> Option<ExclusiveTxn> {
        self.engine.lock_exclusive().map(|lock| self.begin_exclusive(lock))
    }

    /// Like [`Replica::lock_exclusive`], but blocks only the writers of `keys`. The transaction's operations on collections block on disk.
    #[must_use]
    pub(crate) fn lock_keys(&self, keys: &KeySet) -> Option<ExclusiveTxn> {
        self.engine.lock_keys(keys.keys()).map(|lock| self.begin_exclusive(lock))
    }

    fn begin_exclusive(&self, lock: ExclusiveLock) -> ExclusiveTxn {
        self.expiry.locked_at_ms.store(self.clock.now().own_ms(), Ordering::Release);
        ExclusiveTxn {
            lock,
            flushed: Mutex::default(),
            spared: Mutex::default(),
            drops_all_chunks: AtomicBool::new(false),
        }
    }

    /// Whether `cell` has expired since the exclusive lock was taken. Its holder still sees the key, and may extend the TTL.
    #[cold]
    pub(crate) fn is_expiry_undecided(&self, cell: &[u8], fetched: &[Fetched]) -> bool {
        let locked_at_ms = self.expiry.locked_at_ms.load(Ordering::Acquire);
        let mut expiry = None;
        // A cold record is checked again once it is fetched, and an unreadable one fails its operation.
        drop(
            self.read_record(cell, fetched, &mut |record| {
                expiry = record.winner(locked_at_ms).and_then(|it| it.expiry)
            }),
        );
        expiry.is_some_and(|at_ms| at_ms <= self.clock.now().own_ms())
            && self.engine.locked_keys().is_none_or(|locked| locked.contains(cell))
    }

    /// Whether the exclusive lock is taken.
    #[must_use]
    pub fn is_locked_exclusively(&self) -> bool {
        self.engine.is_locked_exclusively()
    }

    /// Whether the exclusive lock is taken for the whole store.
    #[must_use]
    pub fn is_store_locked(&self) -> bool {
        self.is_locked_exclusively() && self.engine.locked_keys().is_none()
    }

    /// Whether a long command has locked `key`.
    #[must_use]
    pub fn is_locked_by_long_command(&self, database: Database, key: &[u8]) -> bool {
        self.engine.locked_keys().is_some_and(|locked| locked.contains(&Replica::cell(database, key)))
    }

    /// Whether a long command has locked one of `keys`.
    pub(crate) fn is_any_locked_by_long_command(&self, keys: &KeySet) -> bool {
        self.engine.locked_keys().is_some_and(|locked| keys.keys().any(|key| locked.contains(key)))
    }

    /// Like [`Replica::apply`], within the transaction and on top of its staged changes.
    pub(crate) fn apply_exclusive(&self, txn: &ExclusiveTxn, operation: &Operation, work: Workspace<'_>) -> Applied {
        let mut cells = ExclusiveCells { lock: &txn.lock, fetched: work.fetched };
        if txn.lock.covers_all_keys() && !work.scratch.work_limit.may_build {
            return self.apply_with_chunks(&mut cells, operation, work);
        }
        if !txn.lock.covers(&Replica::cell(operation.database, operand_bytes(operation.key, work.input, work.arena))) {
            let failure = Failure::Refused("the operation cannot run under per-key locks".into());
            return Applied::Failed { failure, position: Lsn(0) };
        }
        let cells = &mut LongCells { replica: self, cells, txn };
        match operation.action {
            Action::Build(recipe, params) => self.large().apply_build(cells, operation, recipe, params, work),
            _ => self.apply_with_chunks(cells, operation, work),
        }
    }

    /// Flushes `databases` within the transaction; others see the flush at commit. Can be slow, so call it on the
    /// blocking pool.
    pub(crate) fn flush_exclusive(&self, txn: &ExclusiveTxn, databases: &[Database]) {
        // There are no other writers, so this time is after every existing dot and before the transaction's later ones.
        let newest = self.newest.iter().map(NewestDots::of_all).max().unwrap_or(Time::ZERO);
        let time = Time::from_ms(self.clock.system_time_ms()).max(self.clock.hlc().last()).max(newest).successor();
        self.clock.hlc().raise_floor(time);
        for database in databases {
            let previous = txn.flushed.lock().get(database).copied().unwrap_or_else(|| self.flush_time(*database));
            self.advance_watches(*database, previous, time, Some(txn));
        }
        let (ranges, has_chunks) = self.database_ranges(databases);
        txn.drops_all_chunks.fetch_or(has_chunks, Ordering::Relaxed);
        txn.lock.empty(databases, ranges);
        txn.flushed.lock().extend(databases.iter().map(|database| (*database, time)));
    }

    /// Commits the transaction atomically and returns the LSN that must be durable before the reply. Blocks on disk, so
    /// call it only on the blocking pool.
    ///
    /// # Errors
    /// Returns storage errors. Once the changes are in the WAL they persist, even if a later step fails.
    pub(crate) fn commit_exclusive(&self, txn: &ExclusiveTxn) -> Result<Lsn, Failure> {
        let flushed = std::mem::take(&mut *txn.flushed.lock());
        // The flush time hides versions from reads that race with the drop, so all versions disappear at the same
        // moment.
        let position = txn.lock.commit(&mut || {
            if !flushed.is_empty() {
                self.expiry.schedule.forget(|_, database| flushed.contains_key(&database));
            }
            for (database, time) in &flushed {
                self.flush_times[usize::from(database.0)].store(time.0, Ordering::Release);
            }
        })?;
        self.large_store.list_scans.end_exclusive();
        flushed.keys().for_each(|database| self.waiting.signal_flushed(*database));
        if !flushed.is_empty() {
            self.changes.append(&FeedItem::flushed());
            // Salvage needs this, because it sees the SSTables but not the dropped ranges. The flush is complete either
            // way.
            let recorded = self.ledger.update(|facts| {
                for (database, time) in &flushed {
                    facts.start_flush(*database, *time);
                    facts.finish_flush(*database, *time);
                }
            });
            if let Err(failure) = recorded {
                tracing::warn!(%failure, "a flush was applied, but cannot be recorded in the ledger");
            }
        }
        Ok(position)
    }
}
