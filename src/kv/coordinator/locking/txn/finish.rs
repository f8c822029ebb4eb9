//! The end of a transaction's turn: it joins the batch and waits for the commit, or obtains what it has lacked.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep};

use crate::coordinator::cluster::ClusterStats;
use crate::coordinator::locking::TxnTurn;
use crate::coordinator::locking::batch::{Admission, BatchOutcome, OpenBatch, Ticket, TurnRequest, TxnOutcome};
use crate::coordinator::locking::completions::Completion;
use crate::coordinator::locking::long::LogRole;
use crate::coordinator::locking::outcome::timed_out;
use crate::coordinator::locking::txn::{FetchPermit, LockError, LockingTxn, Position, TurnEnd, TurnResult};
use crate::coordinator::locking::values::FetchedValues;
use crate::coordinator::replicated::is_at_most_a_majority;
use crate::coordinator::{Batch, Cluster, Transactions, TxnMessages};
use crate::planted::Bug;
use crate::replica::{Attempt, Failure, MAX_TXN_BYTES, Overlay, Replica, ValueFetches};
use crate::thresholds::Threshold;
use crate::wire::Blob;

const UNDECIDED: &str = "too few replicas of the transaction log answered in time; the command may still take effect, entirely or not at all";
/// How many changes of executor a transaction goes through before it returns to its origin.
const MAX_ABORTS: usize = 2;
const MAX_FAILED_COPIES: usize = 3;
const NOT_COPIED: &str = "a large value could not be copied between the replicas; the command was not executed";
/// A shared batch fetches as many strings as this many transactions may before they are long.
const SHORT_TXNS_PER_BATCH: usize = 4;
const READ_AHEAD_GROWTH: usize = 4;

impl LockingTxn {
    /// Leaves the transaction to another executor if this node's store or links may be the cause of `failure`.
    pub(super) fn reroute_or_fail(&self, txns: &Transactions, failure: Failure) -> LockError {
        let cluster = &txns.cluster;
        let has_substitute = match failure {
            Failure::Storage(_) => {
                txns.leader.report_store_failure();
                !txns.may_lead_log(self.log)
            }
            // Only the origin of a forwarded attempt has other links.
            _ if self.id.is_none() => false,
            Failure::Unavailable(_) => {
                cluster.has_cut_links() && !txns.is_log_leader(self.log) || self.has_origin_just_connected(cluster)
            }
            // Cut links are reported only a little later.
            _ if failure.is_timeout() => {
                self.has_missed_release(txns)
                    || cluster.view().topology.members().iter().any(|it| cluster.is_hung(it.number))
            }
            _ => false,
        };
        LockError::Failed(if has_substitute { Failure::NotFirst } else { failure })
    }

    /// After a cut, the other links may need a moment to return, or to be reported as cut.
    fn has_origin_just_connected(&self, cluster: &Cluster) -> bool {
        let inbound = self.id.and_then(|id| cluster.members().last_inbound(id.origin));
        inbound.is_some_and(|inbound| inbound.at.elapsed() < cluster.options().timeout)
    }

    /// Whether this replica keeps one of the keys locked for a batch that its executor, when asked, no longer runs.
    fn has_missed_release(&self, txns: &Transactions) -> bool {
        let mut blockers = self.cells().filter_map(|cell| txns.blockers(&cell.0)).flatten();
        blockers.any(|locks| {
            let is_old = locks.since.elapsed() >= txns.cluster.options().timeout;
            is_old && locks.log != self.log && locks.description.lock().is_none()
        })
    }

    /// Retries an aborted attempt here, or returns the transaction to its client's node. A retry takes the log back, so
    /// two executors with a slow script each would depose each other for ever.
    fn after_abort(&mut self, txns: &Transactions) -> Result<TurnResult, LockError> {
        self.aborts += 1;
        if self.aborts > MAX_ABORTS || !txns.is_log_leader(self.log) {
            return Err(Failure::NotFirst.into());
        }
        Ok(TurnResult::Retry)
    }

    /// Ends a valid attempt without effect.
    async fn roll_back(
        &mut self,
        txns: &Transactions,
        mut overlay: OwnedMutexGuard<Overlay>,
        ticket: Ticket,
        end: TurnEnd,
    ) -> Result<TurnResult, LockError> {
        if end == TurnEnd::Reply && overlay.own_grants.is_some() {
            // What it has read holds only once another replica has agreed.
            overlay.attempt = Attempt::default();
            overlay.finished += 1;
            let open = Arc::clone(&ticket.0);
            drop((overlay, ticket));
            return match txns.await_commit(&open, self, &[]).await {
                Ok(TurnResult::Committed) => Ok(TurnResult::RolledBack),
                Err(LockError::Unknown(_)) => self.after_abort(txns),
                result => result,
            };
        }
        self.position = Position::Admitted(Admission::unordered(ticket));
        // A watched key may expire only at the attempt's time, which can lie ahead.
        let now_ms = txns.replica.clock().txn_time().own_ms().max(overlay.time.chosen_ms());
        let early_ms = overlay.time.own_ms().saturating_sub(now_ms);
        drop(overlay);
        if early_ms > 0 {
            sleep(Duration::from_millis(early_ms)).await;
        }
        Ok(TurnResult::RolledBack)
    }

    /// Retries in another batch, which may have other lock holders, after a source or a result could not be copied.
    fn after_failed_copy(&mut self, cluster: &Cluster, cause: Option<Failure>) -> Result<TurnResult, LockError> {
        self.failed_copies += 1;
        self.deadline = Instant::now() + cluster.options().timeout;
        if self.failed_copies > MAX_FAILED_COPIES {
            return Err(cause.unwrap_or_else(|| Failure::Unavailable(NOT_COPIED.into())).into());
        }
        Ok(TurnResult::Retry)
    }

    /// The engine keys of `attempt` that have to reach more than a majority.
    fn unconfirmed(&self, attempt: &Attempt) -> Vec<Blob> {
        if is_at_most_a_majority(self.level) { Vec::new() } else { attempt.written().map(Blob::from).collect() }
    }

    /// Takes what its batch needs if the current `attempt` finishes.
    fn take_result(&mut self, attempt: &Attempt, used_us: Range<u64>) -> AttemptResult {
        let reply = std::mem::take(&mut self.reply);
        let id = if attempt.has_written() || self.messages.is_some() { self.id } else { None };
        AttemptResult {
            completion: id.map(|id| Completion { id, reply: reply[..].into(), unconfirmed: self.unconfirmed(attempt) }),
            messages: self.messages.take(),
            used_us,
        }
    }

    /// Plans the fetch of the `missing` strings, and takes room for them in `overlay`. Returns `None` if it needs another batch.
    fn plan_value_fetches(
        &mut self,
        overlay: &mut Overlay,
        missing: &BTreeSet<Vec<u8>>,
    ) -> Result<Option<ValueFetches>, LockError> {
        if missing.is_empty() {
            return Ok(Some(ValueFetches::default()));
        }
        // A script that fails on each guess runs again for every fetch.
        let read_ahead = READ_AHEAD_GROWTH.saturating_pow(self.value_fetches.saturating_sub(1)) - 1;
        let fetches = overlay.plan_value_fetches(missing.iter().map(Vec::as_slice), read_ahead);
        let short = Threshold::ShortTxnBytes.get();
        let is_apart = self.runs_alone || self.role == LogRole::Long;
        let room = if is_apart { MAX_TXN_BYTES } else { SHORT_TXNS_PER_BATCH * short };
        let fits = overlay.value_bytes + fetches.bytes <= room;
        if fetches.bytes > MAX_TXN_BYTES || !fits && self.runs_alone {
            return Err(LockError::TooLarge);
        }
        let needs_own_batch = if is_apart { !fits } else { self.fetched_bytes + fetches.bytes > short };
        if needs_own_batch {
            self.run_alone();
            return Ok(None);
        }
        if fits {
            overlay.value_bytes += fetches.bytes;
            self.fetched_bytes += fetches.bytes;
            self.value_fetches += 1;
        }
        Ok(fits.then_some(fetches))
    }
}

/// What a finished attempt adds to its batch, apart from its writes.
struct AttemptResult {
    completion: Option<Completion>,
    messages: Option<TxnMessages>,
    used_us: Range<u64>,
}

impl AttemptResult {
    /// Like [`Replica::finish_attempt`], and adds the result in the same step. The transaction's task may be gone by the time
    /// this has run, and writes without their reply would be repeated.
    fn join_batch(
        self,
        replica: &Replica,
        overlay: &mut Overlay,
        open: &OpenBatch,
    ) -> Result<Option<Attempt>, Failure> {
        let Some(attempt) = replica.finish_attempt(overlay)? else { return Ok(None) };
        overlay.micros.record_finished(&self.used_us);
        open.completions.lock().extend(self.completion);
        open.messages.lock().extend(self.messages);
        Ok(Some(attempt))
    }
}

impl Transactions {
    /// Ends a turn. If the attempt had all that it needs, commits it or rolls it back, as `end` says.
    ///
    /// # Errors
    /// Why the transaction cannot go on here, or was not acknowledged.
    pub async fn end_turn(
        &self,
        txn: &mut LockingTxn,
        turn: TxnTurn,
        end: TurnEnd,
        batch: &Batch,
    ) -> Result<TurnResult, LockError> {
        match self.finish_turn(txn, turn, end, batch).await {
            // Other transactions of the batch may have used up the room.
            Err(LockError::Failed(failure)) if failure.is_txn_too_large() && !txn.runs_alone => {
                txn.run_alone();
                Ok(TurnResult::Retry)
            }
            Err(LockError::Failed(failure)) => Err(txn.reroute_or_fail(self, failure)),
            result => result,
        }
    }

    async fn finish_turn(
        &self,
        txn: &mut LockingTxn,
        TxnTurn { mut overlay, ticket, .. }: TxnTurn,
        end: TurnEnd,
        batch: &Batch,
    ) -> Result<TurnResult, LockError> {
        let Position::Admitted(mut admission) = std::mem::replace(&mut txn.position, Position::Outside) else {
            return Ok(TurnResult::Retry);
        };
        let permit = admission.fetch_permit.take();
        drop(admission);
        txn.deadline = Instant::now() + self.cluster.options().timeout;
        let is_valid = !overlay.attempt.is_speculative && !overlay.attempt.has_missing_data();
        let has_guessed = overlay.attempt.is_speculative || !overlay.attempt.missing_values.is_empty();
        if let Some(failure) = overlay.attempt.refusal.take()
            && !has_guessed
        {
            return Err(failure.into());
        }
        let used_us = batch.assigned_us.clone().unwrap_or_default();
        overlay.micros.record_attempt(&used_us);
        if is_valid && end == TurnEnd::Commit {
            let written_bytes = overlay.attempt.written_bytes() + overlay.rewritten_bytes();
            if written_bytes > Threshold::ShortTxnBytes.get() && overlay.attempt.databases.is_empty() {
                txn.leave_ordinary_log(self).inspect_err(|_| overlay.attempt = Attempt::default())?;
            }
            for version in overlay.built_versions() {
                let staged = Box::pin(self.stage(&ticket.0, version)).await;
                if !matches!(staged, Ok(true)) {
                    overlay.attempt = Attempt::default();
                    return match staged {
                        Ok(_) | Err(Failure::Storage(_)) => txn.after_failed_copy(&self.cluster, staged.err()),
                        Err(failure) => Err(failure.into()),
                    };
                }
            }
            let result = txn.take_result(&overlay.attempt, used_us);
            let finished;
            (overlay, finished) = self.finish_attempt(overlay, &ticket.0, result).await?;
            if let Some(attempt) = finished {
                self.fill_receipt(batch, &overlay, &attempt, txn.level);
                let open = Arc::clone(&ticket.0);
                let unconfirmed = txn.unconfirmed(&attempt);
                drop((overlay, ticket, attempt, permit));
                return self.await_commit(&open, txn, &unconfirmed).await;
            }
        } else if is_valid {
            self.fill_receipt(batch, &overlay, &overlay.attempt, txn.level);
            drop(permit);
            return txn.roll_back(self, overlay, ticket, end).await;
        }
        self.prepare_rerun(txn, overlay, ticket, permit).await.map(|()| TurnResult::Retry)
    }

    /// Ends an attempt that has lacked keys or data, and obtains them.
    async fn prepare_rerun(
        &self,
        txn: &mut LockingTxn,
        mut overlay: OwnedMutexGuard<Overlay>,
        ticket: Ticket,
        mut permit: Option<FetchPermit>,
    ) -> Result<(), LockError> {
        let cluster = &self.cluster;
        ClusterStats::add(&cluster.stats().txn_reruns, 1);
        let last_turn = Some(ticket.0.turns.fetch_add(1, Ordering::Relaxed));
        let mut attempt = overlay.abandon();
        if permit.is_none() && !attempt.is_speculative && txn.needs_fetch_permit(&attempt) {
            permit = txn.try_fetch_permit(&ticket.0);
            if permit.is_none() {
                drop((overlay, attempt));
                // What it has lacked may have arrived by then.
                if let permit @ Some(_) = txn.await_fetch_permit(cluster, &ticket.0).await {
                    txn.position = Position::Admitted(Admission::again(ticket, permit));
                }
                return Ok(());
            }
        }
        let chunks = overlay.plan_fetches(std::mem::take(&mut attempt.missing_chunks), &mut txn.fetches);
        txn.shared_fetches += usize::from(!chunks.awaited.is_empty());
        let values = txn.plan_value_fetches(&mut overlay, &attempt.missing_values)?;
        drop(overlay);
        let last = std::mem::replace(&mut txn.used, attempt.cells().map(<[u8]>::to_vec).collect());
        (txn.has_replaced_keys, txn.databases) = (!last.is_subset(&txn.used), txn.databases.union(attempt.databases));
        txn.replacements += usize::from(txn.has_replaced_keys);
        if attempt.flushes_after_read && !txn.reads_all_replicas {
            // This batch has read only majorities, so the transaction leaves it.
            txn.reads_all_replicas = true;
            return Ok(());
        }
        let Some(values) = values else { return Ok(()) };
        txn.fetched_chunks += chunks.own.iter().map(|fetch| fetch.request.chunks.len()).sum::<usize>();
        if txn.fetched_chunks > Threshold::ShortTxnChunks.get() {
            txn.leave_ordinary_log(self)?;
        }
        let FetchedValues { replaced, is_unanswered } = Box::pin(self.fetch_values(&ticket.0, values)).await?;
        let has_values = replaced.is_empty() && !is_unanswered;
        txn.whole_cells.extend(replaced);
        if !has_values || !self.fetch_missing(&ticket.0, chunks).await? {
            return Ok(());
        }
        let needs_sources = !attempt.missing_sources.is_empty() && !attempt.is_speculative;
        if needs_sources && !Box::pin(self.copy_sources(&ticket.0, attempt.missing_sources)).await? {
            return txn.after_failed_copy(cluster, None).map(drop);
        }
        if let Some(listing) = attempt.missing_listing {
            // Not before its chunks have arrived, for which the holder of the permit may be waiting.
            if permit.is_none() {
                permit = txn.await_fetch_permit(cluster, &ticket.0).await;
            }
            if permit.is_none() {
                return Ok(());
            }
            Box::pin(self.fetch_listing(&ticket.0, listing)).await?;
        }
        if attempt.is_speculative {
            let request = txn.request(&self.replica, cluster)?;
            match txn.reserve(self, &request) {
                None => ticket.0.retries.lock().push(TurnRequest { last_turn, ..request }),
                Some(_) => txn.position = Position::Outside,
            }
        } else {
            txn.position = Position::Admitted(Admission::again(ticket, permit));
        }
        Ok(())
    }

    /// Runs [`AttemptResult::join_batch`], on the pool if the overlay is large.
    async fn finish_attempt(
        &self,
        mut overlay: OwnedMutexGuard<Overlay>,
        open: &Arc<OpenBatch>,
        mut result: AttemptResult,
    ) -> Result<(OwnedMutexGuard<Overlay>, Option<Attempt>), Failure> {
        if !overlay.is_large() {
            return result.join_batch(&self.replica, &mut overlay, open).map(|attempt| (overlay, attempt));
        }
        let replica = Arc::clone(&self.replica);
        let ticket = Ticket::new(open);
        let late_reply = result.completion.take_if(|_| Bug::ReplyJoinsBatchLate.is_planted());
        let join = move || result.join_batch(&replica, &mut overlay, &ticket.0).map(|attempt| (overlay, attempt));
        let (overlay, attempt) = self.io.on_pool(join).await?;
        if attempt.is_some()
            && let Some(completion) = late_reply
        {
            open.completions.lock().push(completion);
        }
        Ok((overlay, attempt))
    }

    async fn await_commit(
        &self,
        open: &OpenBatch,
        txn: &mut LockingTxn,
        unconfirmed: &[Blob],
    ) -> Result<TurnResult, LockError> {
        let outcome = match open.outcome.wait().await {
            BatchOutcome::Committed => TxnOutcome::Committed,
            BatchOutcome::Aborted => TxnOutcome::Aborted,
            BatchOutcome::GivenUp => {
                txn.deadline = Instant::now() + self.cluster.options().timeout;
                return Ok(TurnResult::Retry);
            }
            BatchOutcome::Undecided if Bug::UndecidedBatchRetried.is_planted() => TxnOutcome::Aborted,
            BatchOutcome::Undecided if Bug::UndecidedBatchAcked.is_planted() => TxnOutcome::Committed,
            BatchOutcome::Undecided => self.decide_batch(open).await,
            BatchOutcome::Incomplete(failure) => return Err(LockError::Unknown(failure.clone())),
            BatchOutcome::Failed(failure) => return Err(failure.clone().into()),
        };
        match outcome {
            TxnOutcome::Aborted => {
                txn.deadline = Instant::now() + self.cluster.options().timeout;
                txn.after_abort(self)
            }
            TxnOutcome::Unknown => Err(LockError::Unknown(timed_out(&self.cluster, UNDECIDED))),
            TxnOutcome::Committed => {
                self.confirm_level(unconfirmed, txn.level).await.map_err(LockError::Unknown)?;
                Ok(TurnResult::Committed)
            }
        }
    }
}
