//! FLUSHDB and FLUSHALL as transactions of the global log. They lock whole databases, commit the flush time in the log,
//! and unlock only once that time is in the topology.
//!
//! *Breaks otherwise:* the time is chosen; `SET y` gets a later one; a transaction changes x and y; the flush then
//! removes its x and keeps its y.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{DATABASES, Database};
use annulus_model::causality::Time;
use annulus_model::quorum::ConsistencyLevel;
use tokio::time::{Instant, sleep, timeout};

use crate::coordinator::cluster::UNSEEN_WRITE_WAIT;
use crate::coordinator::forward::LONGEST_WAIT;
use crate::coordinator::locking::executor::ExecutorTask;
use crate::coordinator::locking::locker::BatchKeys;
use crate::coordinator::locking::message::{FlushResponse, NoAnswer, TxnRequest};
use crate::coordinator::locking::{AttemptId, AttemptOutcome, LockError, LockingTxn, TurnEnd, TurnResult};
use crate::coordinator::{Batch, CommitQueue, Transactions};
use crate::replica::{DatabaseSet, Failure, GLOBAL_LOG, ReadCoverage, Sequence};

const RETRY_PAUSE: Duration = Duration::from_millis(5);
/// Errors do not name the client of a flush.
const NO_CLIENT: u64 = 0;
/// How often the origin checks whether the log has another leader.
const LEADER_POLL: Duration = Duration::from_millis(50);

/// `database`, or all databases.
pub(super) fn flushed_databases(database: Option<Database>) -> Vec<Database> {
    database.map_or_else(|| (0..DATABASES).map(Database).collect(), |one| vec![one])
}

impl Transactions {
    /// Has the leader of the global log flush `database`, or all databases, at `time` or later.
    pub(in crate::coordinator) async fn flush_under_locks(
        &self,
        database: Option<Database>,
        time: Time,
        queue: Option<&Arc<CommitQueue>>,
    ) -> Result<(), Failure> {
        let deadline = Instant::now() + self.cluster.options().timeout;
        loop {
            let response = match Box::pin(self.forward_flush(database, time)).await {
                Some(response) => response,
                None => Ok(self.execute_flush(database, time, None, queue).await),
            };
            match response {
                Ok(FlushResponse::Done) => return Ok(()),
                Ok(FlushResponse::ScriptBusy(kind)) => return Err(Failure::ScriptBusy(kind)),
                Ok(FlushResponse::Unavailable(text)) => return Err(Failure::Unavailable(text.into())),
                Ok(FlushResponse::TimedOut(text)) => return Err(Failure::TimedOut(text.into())),
                Err(NoAnswer::Unknown) => {
                    let text = "the leader of the transaction log did not answer; the flush may still take effect";
                    return Err(Failure::TimedOut(text.into()));
                }
                Err(NoAnswer::CannotLead) => return Err(self.cluster.no_coordinator_error()),
                Ok(FlushResponse::NotLeader) | Err(NoAnswer::Refused) if Instant::now() < deadline => {
                    sleep(RETRY_PAUSE).await;
                }
                Ok(FlushResponse::NotLeader) | Err(NoAnswer::Refused) => return Err(Failure::NotFirst),
            }
        }
    }

    /// Makes one attempt on the leader of the global log, and looks it up if that fails. Returns `None` if this node leads.
    async fn forward_flush(&self, database: Option<Database>, time: Time) -> Option<Result<FlushResponse, NoAnswer>> {
        let leader = || self.log_leaders(GLOBAL_LOG).first().copied();
        let asked = leader();
        if asked == Some(self.cluster.me()) {
            return None;
        }
        let attempt = self.begin_attempt(GLOBAL_LOG, NO_CLIENT);
        let request = TxnRequest::NumberedFlush { database, time: time.0, header: attempt.header() };
        // The leader times it out, unless it waits for a long transaction.
        let mut answer = pin!(self.ask_leader::<FlushResponse>(GLOBAL_LOG, LONGEST_WAIT, &request));
        let response = loop {
            match timeout(LEADER_POLL, &mut answer).await {
                Ok(response) => break response?,
                Err(_) if leader() != asked => break Err(NoAnswer::Unknown),
                Err(_) => {}
            }
        };
        if !matches!(response, Ok(FlushResponse::TimedOut(_)) | Err(NoAnswer::Unknown)) {
            return Some(response);
        }
        Some(match self.look_up(&attempt, ConsistencyLevel::Quorum).await {
            // The executor has put the flush into the topology. It answers again only once this node has adopted that too.
            AttemptOutcome::Committed { .. } => match self.look_up(&attempt, ConsistencyLevel::Quorum).await {
                AttemptOutcome::Committed { .. } => Ok(FlushResponse::Done),
                _ => response,
            },
            AttemptOutcome::NotExecuted if response.is_err() => Err(NoAnswer::Refused),
            AttemptOutcome::NotExecuted | AttemptOutcome::Unconfirmed(_) | AttemptOutcome::Unknown => response,
        })
    }

    /// Runs a flush on the leader of the global log.
    pub(super) async fn execute_flush(
        &self,
        database: Option<Database>,
        time: Time,
        id: Option<AttemptId>,
        queue: Option<&Arc<CommitQueue>>,
    ) -> FlushResponse {
        let databases = flushed_databases(database);
        let mut batch = Batch::default();
        queue.into_iter().for_each(|queue| batch.set_commit_queue(queue));
        let mut txn = LockingTxn::new(self, GLOBAL_LOG, ConsistencyLevel::Quorum, []);
        txn.id = id;
        txn.label.name = "a flush";
        txn.databases = DatabaseSet::of(databases.iter().copied());
        let mut attempt = async || {
            let mut turn = self.await_turn(&mut txn, &batch).await?;
            self.replica.flush_overlay(&mut turn.overlay, &databases, time);
            self.end_turn(&mut txn, turn, TurnEnd::Commit, &batch).await
        };
        match Box::pin(attempt()).await {
            Ok(TurnResult::Committed) => FlushResponse::Done,
            Err(LockError::Failed(failure @ Failure::TimedOut(_)) | LockError::Unknown(failure)) => {
                FlushResponse::TimedOut(failure.to_string())
            }
            Ok(_) | Err(LockError::Failed(Failure::NotFirst | Failure::Deposed | Failure::Moved)) => {
                FlushResponse::NotLeader
            }
            Err(LockError::Failed(Failure::ScriptBusy(kind))) => FlushResponse::ScriptBusy(kind),
            Err(LockError::Failed(failure)) => FlushResponse::Unavailable(failure.to_string()),
            Err(LockError::TooLarge | LockError::NeedsGlobalLog | LockError::NeedsLongLog) => FlushResponse::NotLeader,
        }
    }
}

impl ExecutorTask {
    /// Keeps the locks until no replica that the batch could not read can acknowledge a write that began before them.
    pub(super) async fn await_unseen_writes(&mut self, batch: Sequence, keys: &BatchKeys) {
        if keys.coverage == ReadCoverage::Incomplete {
            self.hold_locks(batch, Instant::now() + UNSEEN_WRITE_WAIT).await;
        }
    }

    /// Has the cluster agree on the flushes in the log. A replica accepts a message only under its sender's topology, so
    /// it has applied them when it unlocks.
    pub(super) async fn complete_flushes(&mut self) -> Result<(), Failure> {
        let cluster = &self.cluster;
        let Some(term) = &mut self.state.term else { return Ok(()) };
        let is_agreed = |database, time: Time| cluster.view().topology.flushed_to(database) >= time.0;
        while let Some((&database, &time)) = term.log.flushes.first_key_value() {
            if !is_agreed(database, time) {
                let is_all = (0..DATABASES).all(|other| term.log.flushes.get(&Database(other)) >= Some(&time));
                let database = (!is_all).then_some(database);
                let agreed = cluster.members().flush(database, time).await;
                agreed.map_err(|failure| {
                    let text =
                        format!("a flush is committed and keeps its keys locked, but is not complete: {failure}");
                    Failure::TimedOut(text.into())
                })?;
            }
            term.log.flushes.remove(&database);
        }
        Ok(())
    }
}
