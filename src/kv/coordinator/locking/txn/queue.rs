//! A transaction's wait for its turn: in the executor's queue, behind reservations, and after its locks were refused.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::coordinator::large_copy::pause_after_keys;
use crate::coordinator::locking::TxnTurn;
use crate::coordinator::locking::batch::{Refusal, Refused, Ticket};
use crate::coordinator::locking::executor::Executor;
use crate::coordinator::locking::long::LogRole;
use crate::coordinator::locking::txn::{LockError, LockingTxn, Position};
use crate::coordinator::{Batch, Cluster, Transactions};
use crate::replica::{Attempt, Failure, MAX_TXN_BYTES};
use crate::thresholds::Threshold;

const LOCK_TIMEOUT: &str = "the keys could not be locked in time; the command was not executed";
const IN_TRANSFER: &str =
    "a collection is being copied to a replica that has missed changes; the command was not executed";
const RETRY_PAUSE: Duration = Duration::from_millis(5);
/// How long a transaction on a long log waits for the batches that had its keys before it reserved them.
const LONG_LOG_CONFLICT_TIMEOUT: Duration = Duration::from_millis(100);
/// After this many slow turns, the remaining scripts of a batch move to the long log, or there to a thread. One slow turn may be due
/// to a pause of the process.
const MAX_SLOW_TURNS: usize = 2;
/// After how long a waiting transaction checks whether a script holds up the executor.
const BUSY_POLL: Duration = Duration::from_millis(100);

/// When a queued transaction with this `deadline` times out. While others have their turns, the queue only takes long.
fn end_of_wait(cluster: &Cluster, executor: &Executor, deadline: Instant) -> Instant {
    if Instant::now() < deadline {
        return deadline;
    }
    executor.last_turn_time().map_or(deadline, |turn| deadline.max(turn + cluster.options().timeout))
}

impl LockingTxn {
    /// Gives back the time that it has spent in a moving queue before it was `refused`.
    fn discount_queue(&mut self, executor: &Executor, refused: &Refused) {
        let (queued_at, time_left) = self.queued;
        if let Some(begun) = refused.batch_begun
            && executor.last_turn_time() > Some(queued_at)
        {
            self.deadline = self.deadline.max(begun + time_left);
        }
    }
}

impl Transactions {
    /// Waits until the known keys of `txn` are locked and it may run. End the turn with [`Transactions::end_turn`].
    ///
    /// # Errors
    /// Why it cannot run here. Nothing was done.
    pub async fn await_turn(&self, txn: &mut LockingTxn, batch: &Batch) -> Result<TxnTurn, LockError> {
        let cluster = &self.cluster;
        let executor = self.executor(txn.log).ok_or(Failure::Moved)?;
        loop {
            match &mut txn.position {
                Position::Outside => {
                    pause_after_keys(txn.declared.len()).await;
                    if txn.runs_alone {
                        txn.leave_ordinary_log(self)?;
                    }
                    let request = txn.request(&self.replica, cluster)?;
                    match txn.reserve(self, &request) {
                        None => executor.submit(self, batch.commit_queue(), |queue| queue.push(request)),
                        Some(end) => Box::pin(self.await_earlier(txn, &end)).await?,
                    }
                }
                Position::Queued(receiver) => {
                    // Under overload thousands wait here, and their checks must not take the time that the executor needs.
                    let pause = txn.begun.elapsed().min(cluster.options().timeout / 4).max(BUSY_POLL);
                    let end = end_of_wait(cluster, executor, txn.deadline);
                    let answer = timeout_at(end.min(Instant::now() + pause), receiver).await;
                    if answer.is_err() && executor.is_working(cluster) {
                        if let Some(kind) = self.coordinator()?.overdue_script() {
                            return Err(Failure::ScriptBusy(kind).into());
                        }
                        txn.deadline = Instant::now() + cluster.options().timeout;
                    }
                    match answer {
                        Ok(Ok(Err(refused))) => {
                            txn.discount_queue(executor, &refused);
                            Box::pin(self.on_refusal(txn, refused.cause)).await?;
                        }
                        late if Instant::now() >= end_of_wait(cluster, executor, txn.deadline) => {
                            drop(late);
                            self.on_timeout(txn, LOCK_TIMEOUT).await?;
                        }
                        Ok(Ok(Ok(admission))) => txn.position = Position::Admitted(admission),
                        Ok(Err(_)) => return Err(Failure::Stopping.into()),
                        Err(_) => {}
                    }
                }
                Position::Admitted(admission) => {
                    let mut overlay = admission.lock_overlay().await;
                    // It has its locks, but may yet go back to the queue.
                    txn.deadline = Instant::now() + cluster.options().timeout;
                    let open = Arc::clone(&admission.ticket.0);
                    if txn.has_scripts && open.slow_turns.load(Ordering::Relaxed) >= MAX_SLOW_TURNS {
                        txn.leave_ordinary_log(self)?;
                        if txn.role == LogRole::Long && !txn.runs_alone {
                            txn.run_alone();
                            continue;
                        }
                    }
                    let is_full = overlay.record_bytes() >= Threshold::TxnBatchRecordBytes.get()
                        || overlay.bytes() >= MAX_TXN_BYTES;
                    if !is_full || overlay.finished == 0 {
                        // A cancelled transaction may have left its attempt.
                        overlay.attempt = Attempt::default();
                        executor.record_turn(open.sequence, &txn.label);
                        let first = txn.first_micro.insert(overlay.micros.first(txn.first_micro));
                        return Ok(TxnTurn { overlay, first_us: first.own_us, ticket: Ticket::new(&open) });
                    }
                    txn.position = Position::Outside;
                }
            }
        }
    }

    /// Waits for the `end` of a transaction that has reserved a key of `txn`. As in a queue, that takes none of its time.
    async fn await_earlier(&self, txn: &mut LockingTxn, end: &CancellationToken) -> Result<(), LockError> {
        txn.position = Position::Outside;
        while timeout(BUSY_POLL, end.cancelled()).await.is_err() {
            if let Some(kind) = self.coordinator()?.overdue_script() {
                return Err(Failure::ScriptBusy(kind).into());
            }
        }
        txn.deadline = Instant::now() + self.cluster.options().timeout;
        Ok(())
    }

    /// Fails, or prepares the next request for the locks.
    async fn on_refusal(&self, txn: &mut LockingTxn, refusal: Refusal) -> Result<(), LockError> {
        let cluster = &self.cluster;
        tracing::debug!(log = txn.log.0, ?refusal, "a transaction has not got its locks");
        txn.position = Position::Outside;
        // Slow replicas may still be sending the strings.
        txn.reads_values &= matches!(refusal, Refusal::Deferred);
        let text = match refusal {
            Refusal::Deferred if !txn.has_prefetched => {
                txn.has_prefetched = true;
                let cells = txn.cells().collect();
                if self.prefetch_on_replicas(cells).await {
                    txn.leave_ordinary_log(self)?;
                }
                txn.deadline = Instant::now() + cluster.options().timeout;
                return Ok(());
            }
            // Another transaction was the first to ask for that key.
            Refusal::Deferred => LOCK_TIMEOUT,
            Refusal::Conflict
                if txn.role == LogRole::Long
                    && txn.first_conflict.get_or_insert_with(Instant::now).elapsed() < LONG_LOG_CONFLICT_TIMEOUT =>
            {
                sleep(RETRY_PAUSE).await;
                txn.deadline = Instant::now() + cluster.options().timeout;
                return Ok(());
            }
            Refusal::Conflict => return Err(LockError::NeedsGlobalLog),
            Refusal::TooLarge => return Err(LockError::TooLarge),
            // It may still have a ballot, under which it cannot recover the log.
            Refusal::Failed(Failure::Moved) if !self.is_log_leader(txn.log) => return Err(Failure::NotFirst.into()),
            Refusal::Failed(Failure::TimedOut(_) | Failure::Deposed) | Refusal::Later
                if self.log_ballot(txn.log).is_none() && !self.is_log_leader(txn.log) =>
            {
                return Err(Failure::NotFirst.into());
            }
            // Only the next recovery of the log has failed, which is no reason to say that this transaction may have run.
            Refusal::Failed(Failure::TimedOut(_) | Failure::Deposed | Failure::Moved) | Refusal::Later => LOCK_TIMEOUT,
            Refusal::Failed(failure) => return Err(txn.reroute_or_fail(self, failure)),
            Refusal::Lagging(keys) => {
                timeout_at(txn.deadline, self.repair_lagging(&keys)).await.unwrap_or(());
                IN_TRANSFER
            }
        };
        if txn.declared.len() + txn.used.len() > Threshold::LockedKeysPerMessage.get() {
            // Otherwise the locks of its first keys would extend the deadline in every attempt.
            txn.deadline = *txn.first_refusal.get_or_insert_with(Instant::now) + cluster.options().timeout;
        }
        sleep(RETRY_PAUSE).await;
        if Instant::now() >= txn.deadline { self.on_timeout(txn, text).await } else { Ok(()) }
    }

    /// Fails, unless the work that `txn` waits for has made progress.
    async fn on_timeout(&self, txn: &mut LockingTxn, text: &str) -> Result<(), LockError> {
        // A ticket would hold up its batch meanwhile.
        txn.position = Position::Outside;
        let progress = self.check_progress(txn.holder_query(), txn.begun, Failure::not_executed(text)).await;
        let progress = progress.map_err(|failure| txn.reroute_or_fail(self, failure))?;
        txn.deadline = progress + self.cluster.options().timeout;
        txn.first_refusal = None;
        Ok(())
    }
}
