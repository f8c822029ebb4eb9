//! How other commands wait at a locked key, and how a replica gets rid of locks whose executor has gone.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::coordinator::cluster::ClusterStats;
use crate::coordinator::leader::FlagGuard;
use crate::coordinator::locking::holder::HolderReport;
use crate::coordinator::locking::message::TxnRequest;
use crate::coordinator::{Cluster, Transactions};
use crate::planted::Bug;
use crate::replica::{BatchLocks, Blockers, Failure, LockHolder, LockWaiter};

/// How long a command waits for a lock before it asks the log's leader about it, and again between two such requests.
const RESOLVE_AFTER: Duration = Duration::from_millis(50);
/// How many calls of [`Transactions::resolve_old_locks`] a lock lasts before the leader is asked without a waiter.
const OLD_LOCK_PERIODS: u32 = 2;
/// A batch is long once its locks have lasted for this part of the request timeout. A shorter one explains no timeout.
const LONG_BATCH_DIVISOR: u32 = 4;

impl Transactions {
    /// Waits for the batch that has locked `cell`, if one has. The caller has to check again, and keeps the result until
    /// it has, so that the next batch lets it go first.
    pub(in crate::coordinator) async fn await_unlock(
        &self,
        cell: &[u8],
        is_quorum: bool,
        deadline: Instant,
    ) -> Result<Option<LockWaiter>, Failure> {
        let blockers = || self.replica.locks().blockers(cell, is_quorum);
        let Some(locks) = blockers().and_then(|blockers| blockers.into_iter().next()) else { return Ok(None) };
        if let Some(failure) = self.replica.locks().unmerged(cell) {
            return Err(failure);
        }
        let waiter = LockWaiter::new(&locks);
        self.request_pause_if_starved(&locks, cell, deadline);
        self.await_batch(&locks, deadline, || blockers().is_none() || self.cluster.is_stopping()).await?;
        // The executor sends no release to a node that has announced its stop.
        if self.cluster.is_stopping() && !locks.released.is_cancelled() && blockers().is_some() {
            return Err(Failure::NotFirst);
        }
        Ok(Some(waiter))
    }

    /// Waits until no transaction has locked `cell`, which is about to be read. The caller keeps the result until it has
    /// read, and then waits for the [`Transactions::blockers`] that have appeared meanwhile.
    pub(in crate::coordinator) async fn await_readable(
        &self,
        cell: &[u8],
        deadline: Instant,
    ) -> Result<Option<LockWaiter>, Failure> {
        let mut waiter = None;
        while self.blockers(cell).is_some() {
            drop(waiter);
            waiter = self.await_unlock(cell, true, deadline).await?;
        }
        Ok(waiter)
    }

    /// The batches that have locked the engine key `cell`.
    #[inline]
    pub(in crate::coordinator) fn blockers(&self, cell: &[u8]) -> Option<Blockers> {
        if Bug::ReadIgnoresLock.is_planted() {
            return None;
        }
        self.replica.locks().blockers(cell, true)
    }

    /// Waits until all `blockers` have released their locks. Later batches do not matter: they see what is stored now.
    pub(in crate::coordinator) async fn await_release(
        &self,
        blockers: Blockers,
        deadline: Instant,
    ) -> Result<(), Failure> {
        for locks in blockers {
            self.await_batch(&locks, deadline, || false).await?;
        }
        Ok(())
    }

    /// Waits for the records of those `blockers` that may have been acknowledged, as before keys are listed or counted.
    ///
    /// A batch that has locked whole databases is exempt, because it may be the one that lists the keys. It is
    /// acknowledged only after its release. So is one that its executor has not begun to commit since this call.
    pub(crate) async fn await_key_locks(&self, blockers: Blockers) -> Result<(), Failure> {
        let begun = Instant::now();
        for locks in blockers.iter().filter(|locks| !locks.has_databases()) {
            let is_exempt = || locks.has_databases() || *locks.uncommitted_at.lock() > Some(begun);
            self.await_batch(locks, begun + self.cluster.options().timeout, is_exempt).await?;
        }
        Ok(())
    }

    async fn await_batch(
        &self,
        locks: &Arc<BatchLocks>,
        deadline: Instant,
        is_over: impl Fn() -> bool,
    ) -> Result<(), Failure> {
        ClusterStats::add(&self.cluster.stats().lock_waits, 1);
        let mut resolving = None;
        while timeout_at(deadline.min(Instant::now() + RESOLVE_AFTER), locks.released.cancelled()).await.is_err() {
            if is_over() {
                break;
            }
            if Instant::now() >= deadline {
                return Err(Failure::Locked);
            }
            if resolving.is_none() && !locks.is_resolving.swap(true, Ordering::AcqRel) {
                resolving = Some(FlagGuard(&locks.is_resolving));
            }
            if resolving.is_some() {
                self.resolve_locks(locks);
            }
        }
        Ok(())
    }

    /// Asks about the locks that have lasted for several calls, and tidies up the logs. Call it every few hundred milliseconds.
    pub fn resolve_old_locks(&self) {
        self.replica.locks().age(OLD_LOCK_PERIODS).iter().for_each(|locks| self.resolve_locks(locks));
        self.acknowledge_idle_logs();
        self.clean_up_logs();
        self.maintain_logs();
    }

    /// Asks the leader of the locks' log for its state. It recovers the log first if the executor has changed.
    fn resolve_locks(&self, locks: &Arc<BatchLocks>) {
        let cluster = &self.cluster;
        let log = locks.log;
        let node = cluster.me();
        let batch = locks.batch;
        let is_merging_release = self.replica.locks().applied(log).is_some_and(|applied| applied.try_lock().is_err());
        if is_merging_release {
            record_progress(cluster, locks);
        }
        let txns = self.owned();
        let locks = Arc::clone(locks);
        cluster.background().spawn(async move {
            let limit = txns.cluster.options().timeout;
            let request = TxnRequest::Resolve { log, node, batch };
            let asked_at = Instant::now();
            let report = match txns.ask_leader::<HolderReport>(log, limit, &request).await {
                Some(answer) => answer.unwrap_or_default(),
                None => {
                    txns.resend_state(log, node, batch, None);
                    txns.describe_batch(log, batch)
                }
            };
            if report.is_open {
                *locks.uncommitted_at.lock() = Some(asked_at);
            }
            if report.idle.is_some() {
                record_progress(&txns.cluster, &locks);
            }
            // The script of an executor that does not answer cannot be killed.
            let mut known = locks.description.lock();
            *known = report.holder.or_else(|| known.take().map(|holder| LockHolder { overdue: None, ..holder }));
        });
    }
}

/// Records that the batch of `locks` makes progress, unless this node's disk may keep it from releasing them.
fn record_progress(cluster: &Cluster, locks: &BatchLocks) {
    let is_long = locks.since.elapsed() >= cluster.options().timeout / LONG_BATCH_DIVISOR;
    if is_long && !cluster.may_have_hung_disk() {
        *locks.progress.lock() = Some(Instant::now());
    }
}
