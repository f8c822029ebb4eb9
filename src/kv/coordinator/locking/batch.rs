//! One batch of an executor: locks the keys of the waiting transactions, gives each its turn, and commits them together.
//!
//! Invariant: no record leaves the executor before a majority stores it in the log.
//! Invariant: a batch that only reads confirms its ballot afterwards. *Breaks otherwise:* the executor reads x and is deposed; its
//! successor releases x; a client sets x, then y; the old executor reads y and replies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use annulus_base::types::{Database, PartitionId};
use annulus_model::causality::Time;
use futures_util::future::{BoxFuture, FutureExt as _};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, OwnedMutexGuard, Semaphore, SetOnce, oneshot};
use tokio::task::coop::unconstrained;
use tokio::time::Instant;

use crate::coordinator::TxnMessages;
use crate::coordinator::cluster::ClusterStats;
use crate::coordinator::large_copy::pause_after_keys;
use crate::coordinator::locking::completions::{AttemptId, Completion};
use crate::coordinator::locking::delivery::Delivery;
use crate::coordinator::locking::early::EarlyBatch;
use crate::coordinator::locking::executor::{BatchStage, Executor, ExecutorTask, RESEND_PAUSE};
use crate::coordinator::locking::lagging::LaggingKey;
use crate::coordinator::locking::locker::{BatchKeys, StringNeed};
use crate::coordinator::locking::log::{LoggedRecord, Section};
use crate::coordinator::locking::message::KeyRecord;
use crate::coordinator::locking::turn::CHUNKS_IN_FLIGHT;
use crate::coordinator::locking::txn::{FetchPermit, FetchQueue};
use crate::planted::Bug;
use crate::replica::{DatabaseSet, Failure, FeedTopics, Moment, Overlay, Replica, Sequence};
use crate::thresholds::Threshold;
use crate::wire::Blob;

/// Rounds of locking after which finished transactions no longer wait for those that keep finding keys.
const MAX_SHARED_ROUNDS: usize = 4;
/// How many request timeouts the reply to a large batch waits for the replicas to apply it.
const LARGE_RELEASE_TIMEOUTS: u32 = 15;
/// How long the executor sleeps while transactions run, if nothing wakes it.
const TURN_POLL: Duration = Duration::from_secs(1);

/// Why a transaction cannot run in a batch.
#[derive(Clone, Debug)]
pub(super) enum Refusal {
    /// A key could not be locked now.
    Later,
    /// Another log has locked a key, or this one cannot be read.
    Conflict,
    /// Too few replicas have the current versions of these large collections.
    Lagging(Vec<Arc<LaggingKey>>),
    /// Reading a key would have delayed the batch.
    Deferred,
    TooLarge,
    Failed(Failure),
}

/// The answer to a transaction that cannot run.
pub(super) struct Refused {
    pub(super) cause: Refusal,
    /// When the batch began that has tried to lock its keys, if one has.
    pub(super) batch_begun: Option<Instant>,
}

/// A transaction that waits for its locks.
pub(super) struct TurnRequest {
    pub(super) cells: Vec<(PartitionId, Blob)>,
    pub(super) databases: DatabaseSet,
    pub(super) strings: StringNeed,
    /// The keys whose strings it needs in their grants.
    pub(super) whole_cells: BTreeSet<Blob>,
    /// Whether it leaves the batch if a key is slow to read.
    pub(super) may_defer: bool,
    /// Set if another node has forwarded it.
    pub(super) id: Option<AttemptId>,
    /// Whether it needs a batch of its own.
    pub(super) runs_alone: bool,
    /// Whether it flushes what it has read, so that a majority does not suffice.
    pub(super) reads_all_replicas: bool,
    /// Whether its last attempt has used other keys instead of some that the one before it used.
    pub(super) has_replaced_keys: bool,
    /// Whether it is refused while a copy of one of its keys cannot keep up with the writers.
    pub(super) waits_for_copies: bool,
    /// The number of its last turn in this batch, if that has guessed keys.
    pub(super) last_turn: Option<u64>,
    pub(super) reply: oneshot::Sender<Result<Admission, Refused>>,
}

impl TurnRequest {
    pub(super) fn refuse(self, cause: Refusal) {
        drop(self.reply.send(Err(Refused { cause, batch_begun: None })));
    }
}

/// The final outcome of a batch's transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TxnOutcome {
    Committed,
    /// None of them ever takes effect.
    Aborted,
    /// The outcome could not be determined in time.
    Unknown,
}

/// How the commit of a batch has ended.
#[derive(Clone, Debug)]
pub(super) enum BatchOutcome {
    Committed,
    /// Nothing of it takes effect.
    Aborted,
    /// Like `Aborted`, because it could not commit early. The executor stays.
    GivenUp,
    /// The write of the log has failed, and the next executor decides.
    Undecided,
    /// It is committed, but its flushes are not complete.
    Incomplete(Failure),
    /// Like `Aborted`, and a retry would not help.
    Failed(Failure),
}

/// What the transactions of a batch share.
pub(super) struct OpenBatch {
    pub(super) executor: Arc<Executor>,
    pub(super) sequence: Sequence,
    begun: Instant,
    pub(super) overlay: Arc<tokio::sync::Mutex<Overlay>>,
    /// One for each chunk that may be requested from a replica now.
    pub(super) chunk_permits: Semaphore,
    pub(super) fetch_queue: FetchQueue,
    /// The number of turns that have to be repeated.
    pub(super) turns: AtomicU64,
    /// The number of turns whose scripts have used up their time.
    pub(super) slow_turns: AtomicUsize,
    /// The transactions that need more locks.
    pub(super) retries: Mutex<Vec<TurnRequest>>,
    /// The pub/sub messages of the finished transactions, in the order of their turns.
    pub(super) messages: Mutex<Vec<TxnMessages>>,
    /// The replies of the finished transactions that were forwarded and have an effect.
    pub(super) completions: Mutex<Vec<Completion>>,
    tickets: AtomicUsize,
    pub(super) outcome: SetOnce<BatchOutcome>,
    /// What the next executor says of an undecided batch.
    pub(super) decision: OnceCell<TxnOutcome>,
}

/// A transaction's right to run. The batch goes on once all tickets are dropped.
pub(super) struct Ticket(pub(super) Arc<OpenBatch>);

impl Ticket {
    pub(super) fn new(batch: &Arc<OpenBatch>) -> Ticket {
        batch.tickets.fetch_add(1, Ordering::AcqRel);
        Ticket(Arc::clone(batch))
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if self.0.tickets.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.0.executor.wake.notify_one();
        }
    }
}

/// A ticket, perhaps with a place in the queue for the overlay.
pub(super) struct Admission {
    pub(super) ticket: Ticket,
    place: Option<BoxFuture<'static, OwnedMutexGuard<Overlay>>>,
    pub(super) fetch_permit: Option<FetchPermit>,
}

impl Admission {
    /// Its turn comes whenever its task asks for it.
    pub(super) fn unordered(ticket: Ticket) -> Admission {
        Admission { ticket, place: None, fetch_permit: None }
    }

    /// Its turn comes after those of the earlier admissions of this kind, on whichever reactors they wait.
    fn ordered(ticket: Ticket) -> Admission {
        // The mutex is fair, and a future joins its queue when it is first polled.
        let mut place = unconstrained(Arc::clone(&ticket.0.overlay).lock_owned()).boxed();
        if let Some(overlay) = (&mut place).now_or_never() {
            place = std::future::ready(overlay).boxed();
        }
        Admission { ticket, place: Some(place), fetch_permit: None }
    }

    /// Like [`Admission::unordered`], for the next attempt in the same round.
    pub(super) fn again(ticket: Ticket, fetch_permit: Option<FetchPermit>) -> Admission {
        Admission { ticket, place: None, fetch_permit }
    }

    pub(super) async fn lock_overlay(&mut self) -> OwnedMutexGuard<Overlay> {
        match self.place.take() {
            Some(place) => place.await,
            None => Arc::clone(&self.ticket.0.overlay).lock_owned().await,
        }
    }
}

/// What a batch adds to its log: its records, their number, and its flushes.
type SealedBatch = (Section, usize, BTreeMap<Database, Time>);

/// Encodes the results of a batch, and frees its overlay.
fn seal(replica: &Replica, mut overlay: Overlay) -> Result<SealedBatch, Failure> {
    let flushes = replica.seal_overlay(&mut overlay)?;
    let to_logged = |(cell, record, holders)| LoggedRecord { key: KeyRecord { cell, record }, holders };
    // Replicas store records, and report them to tracking clients, in the order of the log.
    let records = Vec::from_iter(overlay.records(replica.changes().active().has(FeedTopics::KEYS)).map(to_logged));
    Ok((Section::of_records(&records), records.len(), flushes))
}

impl ExecutorTask {
    fn open_batch(&self, sequence: Sequence) -> Arc<OpenBatch> {
        Arc::new(OpenBatch {
            executor: Arc::clone(&self.executor),
            sequence,
            begun: Instant::now(),
            overlay: Arc::new(Overlay::new(sequence.ballot).into()),
            chunk_permits: Semaphore::new(CHUNKS_IN_FLIGHT),
            fetch_queue: FetchQueue::default(),
            turns: 0.into(),
            slow_turns: 0.into(),
            retries: Mutex::default(),
            messages: Mutex::default(),
            completions: Mutex::default(),
            tickets: 0.into(),
            outcome: SetOnce::new(),
            decision: OnceCell::new(),
        })
    }

    pub(super) async fn run_batch(&mut self) {
        let Some(ballot) = self.state.term.as_ref().map(|term| term.ballot) else { return };
        self.state.counter += 1;
        let sequence = Sequence { ballot, number: self.state.counter };
        let log = self.executor.log;
        let batch = self.open_batch(sequence);
        let epoch = self.cluster.view().topology.epoch();
        // A leader that steps down waits briefly for this guard.
        let batch_guard = self.txns.leader.batch_guard();
        let mut keys = BatchKeys::default();
        self.txns.replica.locks().set_executing(log, Some(sequence));
        *self.executor.stage.lock() = Some(BatchStage::Open(sequence));
        let early = self.run_transactions(&batch, &mut keys).await;
        if batch.overlay.lock().await.finished > 0 {
            self.await_planned_time(sequence, &keys).await;
            self.await_unseen_writes(sequence, &keys).await;
        }
        let is_large = batch.overlay.lock().await.is_large();
        // Queued transactions wait for a large commit without a timeout, as they do for a long turn.
        self.executor.is_running_turns.store(is_large, Ordering::Relaxed);
        if Bug::ReleaseBeforeCommit.is_planted() {
            self.state.dirty.extend(&keys.asked);
            self.release();
        }
        *self.executor.stage.lock() = Some(BatchStage::Committing);
        let mut outcome = self.commit(&batch, early).await;
        *self.executor.stage.lock() = None;
        self.txns.replica.locks().set_executing(log, None);
        drop(batch_guard);
        if let Some(term) = self.state.term.as_mut().filter(|term| term.checked_epoch != Some(epoch)) {
            // Some of the batch's lock holders may be those of an earlier topology.
            term.checked_epoch = None;
        }
        self.state.dirty.extend(keys.asked);
        if !keys.databases.is_empty() && matches!(outcome, BatchOutcome::Committed) {
            match self.complete_flushes().await {
                Ok(()) => self.await_release(1, u32::MAX).await,
                Err(failure) => outcome = BatchOutcome::Incomplete(failure),
            }
        } else if is_large && matches!(outcome, BatchOutcome::Committed) {
            // Otherwise the client's next command would wait for the locks, and might time out.
            self.await_release(LARGE_RELEASE_TIMEOUTS, LARGE_RELEASE_TIMEOUTS).await;
        }
        self.executor.is_running_turns.store(false, Ordering::Relaxed);
        if matches!(outcome, BatchOutcome::Undecided) && !batch.messages.lock().is_empty() {
            // The tasks of its transactions may be gone, while their origins learn of the commit by a lookup.
            let txns = Arc::clone(&self.txns);
            let batch = Arc::clone(&batch);
            drop(self.cluster.background().spawn(async move { txns.decide_batch(&batch).await }));
        }
        drop(batch.outcome.set(outcome));
    }

    /// Takes the next transactions from the queue, and gives them their turns. Returns the batch if it is an early one.
    async fn run_transactions(&mut self, batch: &Arc<OpenBatch>, keys: &mut BatchKeys) -> Option<EarlyBatch> {
        let mut requests = Vec::new();
        requests.extend(self.executor.queue.lock().waiting.pop_front_if(|request| request.runs_alone));
        keys.is_shared = requests.is_empty();
        if keys.is_shared {
            self.admit(&mut requests, 0);
            if let Some(early) = self.begin_early(batch, &requests, &mut keys.asked).await {
                let now = self.txns.replica.clock().txn_time();
                let retries = self.run_turns(batch, keys, requests, now).await;
                self.leave_to_next_batch(retries);
                return Some(early);
            }
        }
        self.run_rounds(batch, keys, requests).await;
        None
    }

    fn leave_to_next_batch(&self, requests: Vec<TurnRequest>) {
        let mut queue = self.executor.queue.lock();
        requests.into_iter().rev().for_each(|request| queue.waiting.push_front(request));
    }

    /// Locks keys on a majority and runs transactions until none needs further keys.
    async fn run_rounds(&mut self, batch: &Arc<OpenBatch>, keys: &mut BatchKeys, mut requests: Vec<TurnRequest>) {
        let is_shared = keys.is_shared;
        for round in 1.. {
            // Scripts may have found paused keys.
            self.executor.queue.lock().pause.hold_back(&mut requests);
            if is_shared && round == 2 {
                self.admit(&mut requests, keys.len());
            }
            requests.iter().for_each(|request| keys.want(request));
            let begun = Instant::now();
            let locked = self.lock(batch.sequence, keys).await;
            let mut overlay = batch.overlay.lock().await;
            overlay.add_keys(locked.into_iter().map(|(cell, key)| (cell.0, key)));
            overlay.add_databases(keys.databases);
            overlay.coverage = keys.coverage;
            self.txns.replica.write_overlay_after(&mut overlay, keys.closed_until);
            drop(overlay);
            pause_after_keys(keys.len()).await;
            if is_shared && round <= MAX_SHARED_ROUNDS {
                // The locks cover these late arrivals too: a write that they did not see is not acknowledged yet.
                let mut queue = self.executor.queue.lock();
                let (ready, rest) =
                    queue.waiting.drain(..).partition(|request| !request.runs_alone && keys.has_all(request));
                queue.waiting = rest;
                requests.extend::<std::collections::VecDeque<_>>(ready);
            }
            requests = self.run_round(batch, keys, requests, round, begun).await;
            if requests.is_empty() || round >= MAX_SHARED_ROUNDS && batch.overlay.lock().await.finished > 0 {
                return self.leave_to_next_batch(requests);
            }
        }
    }

    /// Moves waiting transactions to `requests` while the batch, which has this many `keys`, has room for theirs.
    fn admit(&self, requests: &mut Vec<TurnRequest>, mut keys: usize) {
        let mut queue = self.executor.queue.lock();
        while let Some(request) =
            queue.waiting.pop_front_if(|next| !next.runs_alone && keys < Threshold::TxnBatchKeys.get())
        {
            if !request.reply.is_closed() {
                keys += request.cells.len();
                requests.push(request);
            }
        }
    }

    /// Lets the transactions run at `time` unless their keys were refused. Returns those that need more locks.
    pub(super) async fn run_turns(
        &mut self,
        batch: &Arc<OpenBatch>,
        keys: &BatchKeys,
        requests: Vec<TurnRequest>,
        time: Moment,
    ) -> Vec<TurnRequest> {
        let mut overlay = batch.overlay.lock().await;
        overlay.clear_speculation();
        overlay.time = time;
        overlay.micros.begin_round(time, self.txns.replica.clock().earliest_us(time));
        drop(overlay);
        let is_shared = requests.len() > 1;
        for (index, request) in requests.into_iter().enumerate() {
            let answer = match keys.refusal(&request) {
                _ if request.id.is_some_and(|id| self.is_fenced(id)) => Err(Refusal::Failed(Failure::NotFirst)),
                // In another order, scripts that take ids from a counter would need other keys than they have guessed.
                None if request.last_turn.is_some() => Ok(Admission::ordered(Ticket::new(batch))),
                None => Ok(Admission::unordered(Ticket::new(batch))),
                // The keys of the transactions before it have used up the room.
                Some(Refusal::TooLarge) if is_shared && index > 0 => Err(Refusal::Later),
                Some(refusal) => Err(refusal),
            };
            drop(request.reply.send(answer.map_err(|cause| Refused { cause, batch_begun: Some(batch.begun) })));
        }
        self.executor.is_running_turns.store(true, Ordering::Relaxed);
        while batch.tickets.load(Ordering::Acquire) > 0 {
            self.next_event(Instant::now() + TURN_POLL).await;
            self.resolve_stale(batch.sequence);
        }
        self.executor.is_running_turns.store(false, Ordering::Relaxed);
        let mut retries = std::mem::take(&mut *batch.retries.lock());
        retries.sort_by_key(|request| request.last_turn);
        retries
    }

    async fn commit(&mut self, batch: &OpenBatch, early: Option<EarlyBatch>) -> BatchOutcome {
        let mut overlay = batch.overlay.lock().await;
        if overlay.finished == 0 {
            return BatchOutcome::Aborted;
        }
        if let Some(last_us) = overlay.micros.last_us() {
            self.txns.replica.clock().observe_us(last_us, self.cluster.options().max_skew);
        }
        let unchecked = early.map(|early| self.unchecked_grants(early, &overlay));
        let spent = std::mem::replace(&mut *overlay, Overlay::new(batch.sequence.ballot));
        drop(overlay);
        let finished = spent.finished;
        let sealed = if spent.is_large() {
            let replica = Arc::clone(&self.txns.replica);
            Box::pin(self.txns.io.on_pool(move || seal(&replica, spent))).await
        } else {
            seal(&self.txns.replica, spent)
        };
        let outcome = match (sealed, unchecked) {
            (Ok((section, count, _)), Some(unchecked)) => self.commit_early(batch, unchecked, section, count).await,
            (Ok(sealed), None) => self.log_batch(batch, sealed).await,
            (Err(failure), _) => BatchOutcome::Failed(failure),
        };
        if matches!(outcome, BatchOutcome::Committed) {
            ClusterStats::add(&self.cluster.stats().txn_logged, finished as u64);
            ClusterStats::add(&self.cluster.stats().txn_batches, 1);
            // Before the release, so that no later transaction on these keys can publish first, on any executor.
            let messages = std::mem::take(&mut *batch.messages.lock());
            self.coordinator.publish(messages).await;
        }
        outcome
    }

    /// Writes a batch to the log and queues its records, or only confirms the ballot if it has no effect.
    async fn log_batch(&mut self, batch: &OpenBatch, (section, count, flushes): SealedBatch) -> BatchOutcome {
        let Sequence { ballot, number } = batch.sequence;
        let completions = std::mem::take(&mut *batch.completions.lock());
        self.drop_replies();
        let Some(term) = &mut self.state.term else { return BatchOutcome::Aborted };
        let is_read = count == 0 && flushes.is_empty() && completions.is_empty();
        // Otherwise a steady stream of reads would keep deleted values in the log.
        if is_read && !term.log.has_shrunk() {
            return self.log().confirm(ballot).await.map_or(BatchOutcome::Aborted, |()| BatchOutcome::Committed);
        }
        term.log.history.record(ballot, number);
        term.log.flushes = flushes;
        term.log.completions.add(completions);
        self.write_batch(self.address(section, None), count, is_read).await
    }

    /// Writes the log with the `count` records of `delivery`, and queues those.
    pub(super) async fn write_batch(&mut self, mut delivery: Delivery, count: usize, is_read: bool) -> BatchOutcome {
        let Err(error) = self.write_log(Some(&mut delivery)).await else {
            ClusterStats::add(&self.cluster.stats().writes, count as u64);
            self.deliver(delivery);
            return BatchOutcome::Committed;
        };
        // What is left of the term only releases the locks.
        self.state.term.iter_mut().for_each(|term| term.log.flushes.clear());
        match error.failure {
            _ if error.may_be_written && !is_read => BatchOutcome::Undecided,
            Failure::Deposed | Failure::Moved | Failure::TimedOut(_) => BatchOutcome::Aborted,
            _ if !self.txns.is_log_leader(self.executor.log) => BatchOutcome::Aborted,
            // If the log itself is damaged, its next recovery sends the transactions elsewhere.
            Failure::Storage(_) if self.has_substitute_log() && self.txns.replica.engine().check_space().is_ok() => {
                BatchOutcome::Aborted
            }
            failure => BatchOutcome::Failed(failure),
        }
    }

    /// Releases the locks, and waits until the replicas that are up have confirmed that. Gives up after this many request
    /// timeouts or failed requests.
    async fn await_release(&mut self, timeouts: u32, mut failures: u32) {
        let deadline = Instant::now() + self.cluster.options().timeout * timeouts;
        let mut silent = self.state.dirty.clone();
        let first = self.state.counter + 1;
        let mut next_send = Instant::now();
        while silent.iter().any(|node| self.cluster.is_responsive(*node)) && Instant::now() < deadline && failures > 0 {
            if Instant::now() >= next_send {
                let due = self.state.dirty.clone();
                let sent = self.release();
                // A node that is away gets no message, so it would not answer if it came back meanwhile.
                silent.retain(|node| sent.contains(node) || !due.contains(node));
                next_send = Instant::now() + RESEND_PAUSE;
            }
            let answer = self.next_event(next_send).await;
            failures -= u32::from(answer.as_ref().is_some_and(|answer| answer.response.is_none()));
            if let Some(answer) = answer.filter(|answer| answer.message >= first && answer.response.is_some()) {
                silent.remove(&answer.node);
            }
        }
    }
}
