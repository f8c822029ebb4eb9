//! Commits a transaction log entry, from pending to applied at its keys. One of the entry's commands drives the commit,
//! and the others wait for it.
//!
//! Invariant: a log contains one entry, which the next replaces only once a majority has stored all its records at
//! their keys.
//! Invariant: a majority has a log, even if empty, before the first entry is written. A leader that finds none thus has
//! nothing to write, and partitions without multi-key commands pay one read per ballot. *Breaks otherwise:* an entry
//! that only a deposed leader has is found much later, and applied to those of its keys that have not changed since.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use annulus_base::types::{Lsn, PartitionId};
use annulus_model::causality::Ballot;
use annulus_model::quorum::ConsistencyLevel;
use annulus_storage::{Access, Fetched};
use tokio::time::{Instant, sleep};

use crate::coordinator::cluster::{Cluster, ClusterStats};
use crate::coordinator::replicated::RETRY_PAUSE;
use crate::coordinator::replicated::write_round::{LocalWrite, WriteRound};
use crate::coordinator::{CommitQueue, Coordinator, StallTimer};
use crate::peer::CallContext;
use crate::replica::{
    Applied, Failure, KeySet, LeaderContext, LockedKeys, Retry, TxnEntry, TxnHistory, TxnLogCell, TxnOutcome,
    TxnRecords, decode_key,
};

/// Maximum number of element fetches for one change.
const MAX_FETCHES: usize = 256;

/// Writes a partition's transaction log and keys on behalf of its leader.
#[derive(Clone, Copy)]
pub(in crate::coordinator) struct TxnLogWriter<'a> {
    pub(in crate::coordinator) coordinator: &'a Coordinator,
    pub(in crate::coordinator) cluster: &'a Cluster,
    /// The reactor's commit queue, if a client is waiting.
    pub(in crate::coordinator) queue: Option<&'a Arc<CommitQueue>>,
    pub(in crate::coordinator) partition: PartitionId,
    pub(in crate::coordinator) ballot: Ballot,
}

/// Makes the leader resign when dropped, unless disarmed. This also covers a cancelled task.
struct ResignGuard<'a>(Option<TxnLogWriter<'a>>);

impl ResignGuard<'_> {
    fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for ResignGuard<'_> {
    fn drop(&mut self) {
        if let Some(writer) = self.0 {
            writer.resign();
        }
    }
}

impl Coordinator {
    /// Waits for the outcome of `entry`, to which a command has just been added.
    pub(in crate::coordinator::replicated) async fn commit_entry(
        &self,
        cluster: &Cluster,
        (entry, deadline): (&TxnEntry, Instant),
        queue: Option<&Arc<CommitQueue>>,
    ) -> TxnOutcome {
        let writer =
            TxnLogWriter { coordinator: self, cluster, queue, partition: entry.partition, ballot: entry.ballot };
        let guard = ResignGuard(Some(writer));
        let outcome = *entry.outcome.get_or_init(|| Box::pin(writer.decide(entry, deadline))).await;
        guard.disarm();
        outcome
    }
}

impl TxnLogWriter<'_> {
    async fn decide(self, entry: &TxnEntry, deadline: Instant) -> TxnOutcome {
        let Err(failure) = self.commit(entry, deadline).await else { return TxnOutcome::Committed };
        tracing::debug!(arc = self.partition.0, %failure, "left a transaction log entry for the next leader");
        if !entry.is_written.load(Ordering::Acquire) {
            return TxnOutcome::Aborted;
        }
        while Instant::now() < deadline {
            let history = self.coordinator.request_history(self.cluster, self.partition).await;
            match history.map(|history| history.is_committed(entry.ballot, entry.number)) {
                Some(Some(true)) => return TxnOutcome::Committed,
                Some(Some(false)) => return TxnOutcome::Aborted,
                Some(None) => break,
                None => sleep(RETRY_PAUSE).await,
            }
        }
        TxnOutcome::Unknown
    }

    async fn commit(self, entry: &TxnEntry, deadline: Instant) -> Result<(), Failure> {
        let replica = &self.coordinator.replica;
        let term = self.cluster.txn_logs().term(self.partition, self.ballot).ok_or(Failure::Deposed)?;
        let mut history = term.history.lock().await;
        // Dropped before the lock is released, because the next entry may depend on this one.
        let unfinished = ResignGuard(Some(self));
        if history.is_none() {
            self.write_log(&TxnHistory::default(), &TxnRecords::default()).await?;
        }
        let history = history.get_or_insert_default();
        let made = replica.txn_log().seal_entry(entry).ok_or(Failure::Deposed)?;
        self.notify_shrunk();
        if !made.bases.is_empty() {
            self.replicate(made.bases.iter(), replica.visible_lsn()).await?;
        }
        if Instant::now() >= deadline {
            return Err(Failure::TimedOut("the transaction's deadline has passed".into()));
        }
        history.record(entry.ballot, entry.number);
        entry.is_written.store(true, Ordering::Release);
        self.write_log(history, &made.changes).await?;
        let apply = |locked: &mut LockedKeys<'_>, fetched: &[Fetched]| {
            replica.apply_entry(locked, (entry, &made.changes), fetched)
        };
        let ((), position) =
            self.apply_locked(&KeySet::from_cells(Access::Change, made.changes.cells()), apply).await?;
        self.notify_shrunk();
        replica.signal_blocked(&made.changes);
        self.replicate(made.changes.iter(), position).await?;
        unfinished.disarm();
        Ok(())
    }

    /// Writes the transaction log to a majority.
    pub(super) async fn write_log(self, history: &TxnHistory, changes: &TxnRecords) -> Result<(), Failure> {
        let cell = self.coordinator.replica.txn_log().txn_log_cell(self.partition);
        let leader = LeaderContext::without_quorum(self.ballot);
        let (record, position) = self.store_log((&cell, leader), &TxnLogCell::encode(history, changes)).await?;
        self.replicate([(&cell[..], &record[..])], position).await
    }

    /// Writes `value` to the local copy of the log at `cell`. Returns the record to replicate, and its WAL position.
    pub(in crate::coordinator) async fn store_log(
        self,
        (cell, leader): (&[u8], LeaderContext<'_>),
        value: &[u8],
    ) -> Result<(Vec<u8>, Lsn), Failure> {
        let (mut record, mut fetched, mut stall_timer) = (Vec::new(), Vec::new(), StallTimer::default());
        loop {
            match self.coordinator.replica.write_txn_log((cell, leader), value, &fetched, &mut record)? {
                Applied::Done { position, .. } => return Ok((record, position)),
                Applied::Failed { failure, .. } => return Err(failure),
                Applied::Cold => fetched = self.coordinator.fetch_some(vec![cell.to_vec()]).await?,
                Applied::Busy => stall_timer.wait().await?,
            }
        }
    }

    /// Gives up the ballot, so that the next one recovers the partition's logs.
    pub(in crate::coordinator) fn resign(self) {
        self.coordinator.replica.txn_log().resign(self.partition, self.ballot);
        self.notify_shrunk();
    }

    /// Runs `stage` under the locks of `keys` and commits it, fetching any missing elements first.
    pub(super) async fn apply_locked<T>(
        self,
        keys: &KeySet,
        stage: impl Fn(&mut LockedKeys<'_>, &[Fetched]) -> Result<T, Failure>,
    ) -> Result<(T, Lsn), Failure> {
        let mut fetched = Vec::new();
        for _ in 0..MAX_FETCHES {
            let missing = {
                let mut locked = self.coordinator.lock(keys).await?.ok_or(Failure::ReadTooLarge)?;
                match stage(&mut locked, &fetched) {
                    Err(Failure::Retry(_) | Failure::ReadTooLarge) if locked.has_missing_chunks() => {
                        locked.take_missing()
                    }
                    staged => return Ok((staged?, locked.commit()?)),
                }
            };
            self.coordinator.fetch_more(&mut fetched, missing).await?;
        }
        Err(Failure::Retry(Retry::Fetch))
    }

    /// Replicates `records`, each given with its engine key, to a majority. They are in the local WAL up to `position`.
    pub(in crate::coordinator) fn replicate<'r>(
        self,
        records: impl IntoIterator<Item = (&'r [u8], &'r [u8])>,
        position: Lsn,
    ) -> impl Future<Output = Result<(), Failure>> {
        let TxnLogWriter { coordinator, cluster, queue, partition, .. } = self;
        let (replica, view, now) = (&coordinator.replica, cluster.view(), Instant::now());
        let deadline = now + cluster.options().timeout;
        let terms = CallContext { epoch: view.topology.epoch(), time: replica.clock().hlc_now(), now, deadline };
        let (mut writes, level, fence) =
            (WriteRound::new(cluster, terms), ConsistencyLevel::Quorum, replica.gc().fence(partition));
        for (index, (cell, record)) in records.into_iter().enumerate() {
            let cell = decode_key(cell).expect("txn logs contain engine keys");
            let (database, key, before) = (cell.database, cell.key, writes.records().len());
            writes.records().extend_from_slice(record);
            let origin = replica.origin_of(record, cluster.options().max_skew);
            let written = LocalWrite {
                index,
                cell: index,
                database,
                key,
                offset: before,
                level,
                fence,
                origin,
                has_queried: true,
            };
            writes.add(&written, || view.requirement(level, partition));
            ClusterStats::add(&cluster.stats().writes, 1);
        }
        async move {
            let (undone, durable) = tokio::join!(biased; writes.finish(), coordinator.await_durable(position, queue));
            if !undone.deposed.is_empty() {
                return Err(Failure::Deposed);
            }
            undone.failed.into_iter().next().map_or(durable, |(_, failure)| Err(failure))
        }
    }

    pub(super) fn notify_shrunk(self) {
        self.cluster.txn_logs().partition(self.partition).shrunk.notify_waiters();
    }
}
