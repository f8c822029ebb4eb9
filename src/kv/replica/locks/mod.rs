//! Key locks: the keys that transactions have locked on this replica (`docs/architecture/transactions.md`).
//!
//! Locks belong to a batch of one transaction log. Any log may lock any key.
//!
//! Invariant: a key is granted to one log at a time. The global log queues behind the others, and they
//! never wait, so there is no deadlock.
//! Invariant: locks are checked under the key's shard lock. A lock is added before the key is read for its transaction,
//! and removed after the transaction's record is merged. If that record cannot be merged, the lock passes to the log's next batch.

mod mark;
mod store;

pub(crate) use mark::Mark;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use annulus_base::codec::{Reader, put_bytes};
use annulus_base::types::{Database, PartitionId, ScriptKind};
use annulus_model::causality::Ballot;
use annulus_storage::ScanRange;
use foldhash::fast::RandomState;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::grace::MAX_REQUEST_TIMEOUT;
use crate::planted::Bug;
use crate::replica::key::key_head;
use crate::replica::{Failure, Replica};

/// The transaction log for keys of several partitions, and for whole databases. It is no partition: the voters store it.
pub const GLOBAL_LOG: PartitionId = PartitionId(u16::MAX);
/// The log that took its place up to release 0.2.0. Its locks and records may still be on disk.
pub(crate) const LEVEL_1_GLOBAL_LOG: PartitionId = PartitionId(0);
/// How many logs the voters store: the global one, and the auxiliary ones for spread transactions. Their numbers count down.
/// All members must agree on it, because a change of the voters moves these logs.
pub(crate) const VOTER_LOGS: u16 = 7;

/// The table keeps room for this many keys after a larger batch.
const KEPT_CAPACITY: usize = 8192;

/// Whether `log` may lock databases, and queues behind other logs.
pub(crate) fn is_global_log(log: PartitionId) -> bool {
    log == GLOBAL_LOG || log == LEVEL_1_GLOBAL_LOG
}

/// The logs that the voters store, starting with the global one.
pub(crate) fn voter_logs() -> impl Iterator<Item = PartitionId> {
    (0..VOTER_LOGS).map(|index| PartitionId(GLOBAL_LOG.0 - index))
}

/// The position of `log` among [`voter_logs`].
pub(crate) fn voter_log_index(log: PartitionId) -> u16 {
    GLOBAL_LOG.0 - log.0
}

pub(crate) fn is_voter_log(log: PartitionId) -> bool {
    voter_log_index(log) < VOTER_LOGS
}

/// The position of `log` in a table of the voters' logs and those of all partitions.
pub(crate) fn log_index(log: PartitionId) -> usize {
    usize::from(log.0.wrapping_add(VOTER_LOGS))
}

/// Orders the batches, or the messages, of one log's executors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Sequence {
    /// The executor's ballot for the log's partition.
    pub ballot: Ballot,
    pub number: u64,
}

/// A set of databases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DatabaseSet(pub u64);

impl DatabaseSet {
    pub(crate) fn of(databases: impl IntoIterator<Item = Database>) -> DatabaseSet {
        DatabaseSet(databases.into_iter().fold(0, |bits, database| bits | 1 << (database.0 % 64)))
    }

    pub(crate) fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(crate) fn union(self, other: DatabaseSet) -> DatabaseSet {
        DatabaseSet(self.0 | other.0)
    }

    pub(crate) fn includes(self, other: DatabaseSet) -> bool {
        self.union(other) == self
    }

    pub(crate) fn has_cell(self, cell: &[u8]) -> bool {
        !self.is_empty() && key_head(cell).is_some_and(|(_, database)| self.includes(DatabaseSet::of([database])))
    }
}

/// What clients are told about a batch whose locks they have waited for.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct LockHolder {
    pub text: String,
    /// The kind of its script, if that has exceeded `busy-reply-threshold`.
    pub overdue: Option<ScriptKind>,
}

/// The locked engine keys whose committed records this replica cannot merge.
pub(crate) type Unmerged = BTreeMap<Box<[u8]>, UnmergedRecords>;

/// The committed records of one key that this replica cannot merge.
#[derive(Clone)]
pub(crate) struct UnmergedRecords {
    /// Why the first of them has failed.
    pub failure: Failure,
    /// In commit order. Syncs pass them on.
    pub records: Vec<Arc<[u8]>>,
}

/// The locks of one batch on this replica, as seen by those who wait for them.
pub(crate) struct BatchLocks {
    pub log: PartitionId,
    pub batch: Sequence,
    /// When they were granted, or restored after a restart.
    pub since: Instant,
    /// What the batch runs, once its executor has been asked about the locks.
    pub description: Mutex<Option<LockHolder>>,
    /// When the batch was last known to make progress. Set only if it is long.
    pub progress: Mutex<Option<Instant>>,
    /// The latest time at which the batch is known to have had nothing in its log.
    pub uncommitted_at: Mutex<Option<Instant>>,
    /// Cancelled when the locks are gone.
    pub released: CancellationToken,
    /// Whether a waiter is already asking the log's leader about these locks.
    pub is_resolving: AtomicBool,
    /// The keys whose locks it has inherited. Waiting for them is of no use.
    pub unmerged: Unmerged,
    /// The longest pause that was asked for each engine key.
    pauses: Mutex<BTreeMap<Box<[u8]>, Duration>>,
    has_databases: AtomicBool,
    /// Calls of [`KeyLocks::age`] that have found these locks.
    age: AtomicU32,
    waiters: AtomicUsize,
    no_waiters: Notify,
}

impl BatchLocks {
    fn new(log: PartitionId, batch: Sequence, unmerged: Unmerged) -> Arc<BatchLocks> {
        let (released, is_resolving, has_databases, age, waiters, no_waiters) = Default::default();
        Arc::new(BatchLocks {
            log,
            batch,
            since: Instant::now(),
            description: Mutex::default(),
            progress: Mutex::default(),
            uncommitted_at: Mutex::default(),
            unmerged,
            pauses: Mutex::default(),
            released,
            is_resolving,
            has_databases,
            age,
            waiters,
            no_waiters,
        })
    }

    /// Whether the batch has locked whole databases.
    pub(crate) fn has_databases(&self) -> bool {
        self.has_databases.load(Ordering::Acquire)
    }

    /// Records a request to leave `cell` unlocked for `length` after this batch, unless an earlier one was nearly as long.
    pub(crate) fn raise_pause(&self, cell: &[u8], length: Duration) -> bool {
        let mut pauses = self.pauses.lock();
        let is_longer = pauses.get(cell).is_none_or(|earlier| length > *earlier * 3 / 2);
        if is_longer {
            pauses.insert(cell.into(), length);
        }
        is_longer
    }

    /// Waits until all that waited for these locks have had their turn.
    pub(crate) async fn await_waiters(&self) {
        loop {
            let notified = self.no_waiters.notified();
            if self.waiters.load(Ordering::Acquire) == 0 {
                return;
            }
            notified.await;
        }
    }
}

/// Delays the log's next batch until dropped, so that back-to-back transactions cannot starve other commands.
pub(crate) struct LockWaiter(Arc<BatchLocks>);

impl LockWaiter {
    pub(crate) fn new(locks: &Arc<BatchLocks>) -> LockWaiter {
        locks.waiters.fetch_add(1, Ordering::AcqRel);
        LockWaiter(Arc::clone(locks))
    }
}

impl Drop for LockWaiter {
    fn drop(&mut self) {
        if self.0.waiters.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.0.no_waiters.notify_waiters();
        }
    }
}

/// The batches that have locked something.
pub(crate) type Blockers = SmallVec<Arc<BatchLocks>, 2>;

/// What one log has locked.
struct Held {
    locks: Arc<BatchLocks>,
    /// Engine keys, each prefixed.
    cells: Vec<u8>,
    databases: DatabaseSet,
    /// Whether all of this is in the WAL.
    is_stored: bool,
}

impl Held {
    fn cells(&self) -> impl Iterator<Item = &[u8]> {
        let mut reader = Reader::new(&self.cells);
        std::iter::from_fn(move || reader.prefixed().ok())
    }
}

/// An engine key that needs no allocation unless it is long.
type InlineCell = SmallVec<u8, 48>;

/// What a long batch had locked. A command that has waited for it may have too little time left.
struct Released {
    log: PartitionId,
    at: Instant,
    cells: HashSet<Box<[u8]>, RandomState>,
    databases: DatabaseSet,
}

/// The result of [`KeyLocks::acquire`].
pub(crate) struct Acquired {
    /// For each key, whether no other log has locked it.
    pub cells: Vec<bool>,
    /// The same for the databases.
    pub databases: bool,
}

#[derive(Default)]
struct LockTable {
    held: BTreeMap<PartitionId, Held>,
    /// The logs that have locked, or queue for, each engine key.
    logs_by_cell: HashMap<InlineCell, Logs, RandomState>,
    /// The batches that this node's executors are running.
    executing: BTreeMap<PartitionId, Sequence>,
    /// Oldest first.
    released: Vec<Released>,
    /// The marks that are in the WAL.
    marks: BTreeMap<PartitionId, Arc<Mark>>,
    /// Those that a restart has turned into locks.
    restored_marks: BTreeMap<PartitionId, Arc<Mark>>,
}

type Logs = SmallVec<PartitionId, 4>;

impl LockTable {
    /// The logs that have locked `cell`, its database or its partition.
    fn logs_at(&self, cell: &[u8]) -> Logs {
        let mut logs = self.logs_by_cell.get(cell).cloned().unwrap_or_default();
        for log in [GLOBAL_LOG, LEVEL_1_GLOBAL_LOG] {
            let has_database = self.held.get(&log).is_some_and(|held| held.databases.has_cell(cell));
            if has_database && !logs.contains(&log) && !Bug::FlushLocksNothing.is_planted() {
                logs.push(log);
            }
        }
        for (log, mark) in &self.restored_marks {
            if mark.covers(cell) && !logs.contains(log) {
                logs.push(*log);
            }
        }
        logs
    }
}

/// The locks of all transaction logs on this replica.
pub struct KeyLocks {
    /// The number of logs that hold locks. Without transactions, a command loads only this.
    holders: AtomicUsize,
    table: Mutex<LockTable>,
    /// For each log, the last message applied. Locked while one is applied.
    applied: Box<[tokio::sync::Mutex<Option<Sequence>>]>,
    /// Until when executors may count the answers of this node's previous process, in monotonic milliseconds.
    old_answers_until_ms: AtomicU64,
}

impl KeyLocks {
    pub(super) fn new(partitions: u16) -> KeyLocks {
        let applied = (0..partitions + VOTER_LOGS).map(|_| tokio::sync::Mutex::default()).collect();
        KeyLocks { holders: AtomicUsize::new(0), table: Mutex::default(), applied, old_answers_until_ms: 0.into() }
    }

    /// The last message of `log` that was applied, or `None` if there is no such log.
    pub(crate) fn applied(&self, log: PartitionId) -> Option<&tokio::sync::Mutex<Option<Sequence>>> {
        self.applied.get(log_index(log))
    }

    /// The number of logs that hold locks here.
    #[inline]
    #[must_use]
    pub fn holders(&self) -> usize {
        self.holders.load(Ordering::Acquire)
    }

    /// The batches that have locked the engine key `cell`.
    ///
    /// Unless `is_quorum`, only this node's own batches count. *Breaks otherwise:* this node coordinates a write that its
    /// executor has not read, and the executor's later dot covers that write on all replicas.
    #[inline]
    pub(crate) fn blockers(&self, cell: &[u8], is_quorum: bool) -> Option<Blockers> {
        if self.holders() == 0 { None } else { self.find_blockers(cell, is_quorum) }
    }

    #[cold]
    fn find_blockers(&self, cell: &[u8], is_quorum: bool) -> Option<Blockers> {
        let table = self.table.lock();
        let is_own = |held: &Held| table.executing.get(&held.locks.log) == Some(&held.locks.batch);
        let held = table.logs_at(cell).into_iter().filter_map(|log| table.held.get(&log));
        let blocking = held.filter(|held| is_quorum || is_own(held));
        Some(blocking.map(|held| Arc::clone(&held.locks)).collect::<Blockers>()).filter(|all| !all.is_empty())
    }

    /// Why `cell` stays locked until it is repaired, if it does.
    pub(crate) fn unmerged(&self, cell: &[u8]) -> Option<Failure> {
        self.blockers(cell, true)?.iter().find_map(|locks| Some(locks.unmerged.get(cell)?.failure.clone()))
    }

    /// The number of committed records that this replica cannot merge, and passes on in syncs.
    #[must_use]
    pub fn unmerged_records(&self) -> usize {
        self.all().iter().flat_map(|locks| locks.unmerged.values()).map(|it| it.records.len()).sum()
    }

    /// The first engine key in `range` that stays locked until it is repaired.
    pub(crate) fn first_unmerged(&self, range: &ScanRange) -> Option<(Vec<u8>, UnmergedRecords)> {
        let all = self.all();
        let unmerged = all.iter().flat_map(|locks| &locks.unmerged);
        let in_range = unmerged.filter(|(cell, _)| range.from[..] <= cell[..] && cell[..] < range.to[..]);
        in_range.min_by_key(|(cell, _)| *cell).map(|(cell, records)| (cell.to_vec(), records.clone()))
    }

    /// All batches that hold locks here.
    pub(crate) fn all(&self) -> Blockers {
        if self.holders() == 0 {
            return Blockers::new();
        }
        self.table.lock().held.values().map(|held| Arc::clone(&held.locks)).collect()
    }

    /// For each of `cells`, whether `log` has locked it.
    pub(crate) fn are_locked_by<'a>(&self, log: PartitionId, cells: impl Iterator<Item = &'a [u8]>) -> Vec<bool> {
        let table = self.table.lock();
        let has_locks = table.held.contains_key(&log);
        let has_key_lock = |cell: &[u8]| table.logs_by_cell.get(cell).is_some_and(|logs| logs.contains(&log));
        cells.map(|cell| has_locks && (has_key_lock(cell) || table.logs_at(cell).contains(&log))).collect()
    }

    /// Whether `batch` of `log` has locked `cell`.
    pub(crate) fn is_locked_by(&self, log: PartitionId, batch: Sequence, cell: &[u8]) -> bool {
        let table = self.table.lock();
        table.held.get(&log).is_some_and(|held| held.locks.batch == batch) && table.logs_at(cell).contains(&log)
    }

    /// Whether `log` has locked whole databases.
    pub(crate) fn has_databases(&self, log: PartitionId) -> bool {
        self.table.lock().held.get(&log).is_some_and(|held| !held.databases.is_empty())
    }

    /// Whether `batch` of the global log has locked `databases`, and no other log has locked anything.
    pub(crate) fn is_sole_holder(&self, batch: Sequence, databases: DatabaseSet) -> bool {
        let table = self.table.lock();
        table.held.len() == 1
            && table.held.values().all(|held| held.locks.batch == batch && held.databases.includes(databases))
    }

    /// Counts one more period for all locks, and returns those that have lasted `periods` or more.
    pub(crate) fn age(&self, periods: u32) -> Blockers {
        self.table.lock().released.retain(|released| released.at.elapsed() < MAX_REQUEST_TIMEOUT);
        self.all().into_iter().filter(|locks| locks.age.fetch_add(1, Ordering::Relaxed) >= periods).collect()
    }

    /// When a long batch of another log than `own_log` has last released `cell`, or any key, if that was recently.
    pub(crate) fn last_release(&self, cell: Option<&[u8]>, own_log: Option<PartitionId>) -> Option<Instant> {
        let had_cell = |it: &Released| cell.is_none_or(|cell| it.cells.contains(cell) || it.databases.has_cell(cell));
        self.table.lock().released.iter().rfind(|it| Some(it.log) != own_log && had_cell(it)).map(|it| it.at)
    }

    /// Whether all locks of `log` are in the WAL.
    pub(crate) fn is_stored(&self, log: PartitionId) -> bool {
        self.table.lock().held.get(&log).is_none_or(|held| held.is_stored)
    }

    /// Records which batch of `log` this node is running, if any.
    pub(crate) fn set_executing(&self, log: PartitionId, batch: Option<Sequence>) {
        let executing = &mut self.table.lock().executing;
        match batch {
            Some(batch) => executing.insert(log, batch),
            None => executing.remove(&log),
        };
    }

    /// Removes the locks of `log` unless they belong to the batch `next`, and returns them. Those of the `unmerged` keys pass to `next`.
    pub(crate) fn release(&self, log: PartitionId, next: Sequence, unmerged: &Unmerged) -> Option<Arc<BatchLocks>> {
        let mut table = self.table.lock();
        table.held.get(&log).filter(|held| held.locks.batch != next)?;
        let held = table.held.remove(&log)?;
        table.restored_marks.remove(&log);
        if held.locks.progress.lock().is_some() {
            let cells = held.cells().map(Box::from).collect();
            table.released.push(Released { log, at: Instant::now(), cells, databases: held.databases });
        }
        for cell in held.cells() {
            if let Some((cell, mut logs)) = table.logs_by_cell.remove_entry(cell).filter(|(_, logs)| logs.len() > 1) {
                logs.retain(|other| *other != log);
                table.logs_by_cell.insert(cell, logs);
            }
        }
        if !unmerged.is_empty() {
            let mut cells = Vec::new();
            for cell in unmerged.keys() {
                put_bytes(&mut cells, cell);
                table.logs_by_cell.entry(InlineCell::from(&cell[..])).or_default().push(log);
            }
            let locks = BatchLocks::new(log, next, unmerged.clone());
            table.held.insert(log, Held { locks, cells, databases: DatabaseSet::default(), is_stored: false });
        }
        table.logs_by_cell.shrink_to(KEPT_CAPACITY);
        self.holders.store(table.held.len(), Ordering::Release);
        drop(table);
        held.locks.released.cancel();
        Some(held.locks)
    }

    /// Adds locks for `batch`. Those of the log's earlier batches must have been released.
    pub(crate) fn acquire<'a>(
        &self,
        log: PartitionId,
        batch: Sequence,
        cells: impl Iterator<Item = &'a [u8]>,
        databases: DatabaseSet,
    ) -> Acquired {
        let table = &mut *self.table.lock();
        let new = || Held {
            locks: BatchLocks::new(log, batch, Unmerged::new()),
            cells: Vec::new(),
            databases,
            is_stored: false,
        };
        let mut own = table.held.remove(&log).unwrap_or_else(new);
        own.is_stored &= own.databases.includes(databases);
        let taken = table.held.values().fold(DatabaseSet::default(), |taken, held| taken.union(held.databases));
        let mut grant = |cell: &[u8]| {
            let logs = table.logs_by_cell.get(cell).map_or(&[][..], Logs::as_slice);
            let is_free = logs.iter().all(|other| *other == log)
                && !table.restored_marks.values().any(|mark| mark.covers(cell))
                && (!taken.has_cell(cell) || Bug::FlushLocksNothing.is_planted());
            let is_free = is_free || Bug::LockGrantedTwice.is_planted();
            if logs.contains(&log) {
                return is_free || !is_global_log(log);
            }
            if is_free || is_global_log(log) {
                table.logs_by_cell.entry(InlineCell::from(cell)).or_default().push(log);
                put_bytes(&mut own.cells, cell);
                own.is_stored = false;
            }
            is_free
        };
        let cells = cells.map(&mut grant).collect();
        own.databases = own.databases.union(databases);
        own.locks.has_databases.store(!own.databases.is_empty(), Ordering::Release);
        let others = || table.held.values().flat_map(Held::cells);
        let databases = !databases.is_empty()
            && taken.0 & databases.0 == 0
            && table.restored_marks.is_empty()
            && !others().any(|cell| databases.has_cell(cell));
        if !own.cells.is_empty() || !own.databases.is_empty() {
            table.held.insert(log, own);
        }
        self.holders.store(table.held.len(), Ordering::Release);
        Acquired { cells, databases }
    }
}

impl Replica {
    /// The locks of transactions on this replica.
    #[inline]
    pub fn locks(&self) -> &KeyLocks {
        &self.locks
    }

    /// The batches that have locked keys of `partition`. A sync of the partition waits for them.
    ///
    /// *Breaks otherwise:* the partition moves, and its new replicas have neither the locks nor the records; or tombstone
    /// collection fences off one half of a transaction.
    pub(crate) fn partition_blockers(&self, partition: PartitionId) -> Blockers {
        self.blockers_among(partition, |_, _| true)
    }

    /// Like [`Replica::partition_blockers`], without the locks that only a repair can end. The caller has to pass on their records.
    pub(crate) fn blockers_except_unmerged(&self, partition: PartitionId) -> Blockers {
        self.blockers_among(partition, |locks, cell| !locks.unmerged.contains_key(cell))
    }

    fn blockers_among(&self, partition: PartitionId, is_awaited: impl Fn(&BatchLocks, &[u8]) -> bool) -> Blockers {
        if self.locks.holders() == 0 {
            return Blockers::new();
        }
        let table = self.locks.table.lock();
        let has_keys = |held: &&Held| {
            !held.databases.is_empty()
                || table.restored_marks.get(&held.locks.log).is_some_and(|mark| mark.partitions.contains(&partition))
                || held.cells().any(|cell| self.partition_of_cell(cell) == partition && is_awaited(&held.locks, cell))
        };
        table.held.values().filter(has_keys).map(|held| Arc::clone(&held.locks)).collect()
    }

    /// Whether an executor may still count a lock that this node granted before it lost data. A sync that is to end its
    /// quarantine must not begin until then, because the other replicas may get their locks only later.
    pub(crate) fn may_have_lost_locks(&self) -> bool {
        let until = Duration::from_millis(self.locks.old_answers_until_ms.load(Ordering::Relaxed));
        self.clock.monotonic() < until && self.data_loss().is_some()
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{Database, Epoch, NodeNumber, PartitionId};
    use annulus_model::causality::Ballot;

    use super::{DatabaseSet, GLOBAL_LOG, KeyLocks, Sequence, Unmerged};
    use crate::replica::Replica;

    const OWN: PartitionId = PartitionId(3);

    fn batch(number: u64) -> Sequence {
        Sequence { ballot: Ballot::after(None, Epoch(1), NodeNumber(1)).expect("a first ballot"), number }
    }

    fn acquire(locks: &KeyLocks, log: PartitionId, cell: &[u8]) -> bool {
        locks.acquire(log, batch(1), [cell].into_iter(), DatabaseSet(0)).cells == [true]
    }

    #[test]
    fn the_global_log_queues_and_a_partitions_log_does_not() {
        let locks = KeyLocks::new(4);
        let cell = Replica::cell(Database(0), b"k");
        assert!(acquire(&locks, OWN, &cell) && !acquire(&locks, GLOBAL_LOG, &cell));
        assert!(acquire(&locks, OWN, &cell), "asking again keeps a lock");
        assert_eq!(locks.blockers(&cell, true).map(|all| all.len()), Some(2));
        assert!(
            locks.release(OWN, batch(1), &Unmerged::new()).is_none()
                && locks.release(OWN, batch(99), &Unmerged::new()).is_some()
        );
        assert!(!acquire(&locks, OWN, &cell) && acquire(&locks, GLOBAL_LOG, &cell));
        locks.release(GLOBAL_LOG, batch(2), &Unmerged::new());
        assert!(locks.holders() == 0, "a refused lock was not recorded");
    }

    #[test]
    fn the_logs_of_two_partitions_do_not_share_a_key() {
        let locks = KeyLocks::new(4);
        let cell = Replica::cell(Database(0), b"k");
        assert!(acquire(&locks, OWN, &cell) && !acquire(&locks, PartitionId(2), &cell));
        locks.release(OWN, batch(99), &Unmerged::new());
        assert!(locks.blockers(&cell, true).is_none() && acquire(&locks, PartitionId(2), &cell));
    }

    #[test]
    fn a_database_lock_conflicts_with_the_locks_of_its_keys() {
        let locks = KeyLocks::new(4);
        let cell = Replica::cell(Database(5), b"k");
        let lock = |database| locks.acquire(GLOBAL_LOG, batch(1), [].into_iter(), DatabaseSet::of([database]));
        assert!(acquire(&locks, OWN, &cell) && lock(Database(4)).databases && !lock(Database(5)).databases);
        locks.release(OWN, batch(99), &Unmerged::new());
        assert!(lock(Database(5)).databases && !acquire(&locks, OWN, &cell));
        assert!(locks.blockers(&Replica::cell(Database(6), b"k"), true).is_none());
    }

    #[test]
    fn below_a_quorum_only_the_own_executor_blocks() {
        let locks = KeyLocks::new(4);
        let cell = Replica::cell(Database(0), b"k");
        acquire(&locks, OWN, &cell);
        assert!(locks.blockers(&cell, false).is_none());
        locks.set_executing(OWN, Some(batch(1)));
        assert!(locks.blockers(&cell, false).is_some());
    }
}
