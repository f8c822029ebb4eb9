//! The executor of one transaction log: its queue, and the task that serves the queue while there is work.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use annulus_base::types::{Epoch, NodeNumber, PartitionId};
use annulus_model::causality::Ballot;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep_until, timeout};

use crate::coordinator::cluster::ClusterStats;
use crate::coordinator::locking::batch::{Refusal, TurnRequest};
use crate::coordinator::locking::completions::{Acknowledgement, AttemptId, Lookup};
use crate::coordinator::locking::condition::Condition;
use crate::coordinator::locking::delivery::{DeliveryResult, DueRecords, NextStep, Nodes};
use crate::coordinator::locking::fairness::KeyPause;
use crate::coordinator::locking::holder::LastTurn;
use crate::coordinator::locking::message::{
    Exceptions, KeyRecord, KeyRequest, LockRequest, LockResponse, ReadLimits, TxnRequest,
};
use crate::coordinator::locking::outcome::extend_for_recovery;
use crate::coordinator::locking::term::Term;
use crate::coordinator::{Cluster, ClusterView, CommitQueue, Coordinator, Transactions};
use crate::replica::{DatabaseSet, Failure, Sequence, TxnHistory, decode_key, is_voter_log, without_elements};
use crate::thresholds::Threshold;
use crate::wire::{Blob, PeerMessage};

/// How long the task stays after its last batch. It then removes the delivered records from the log.
const LINGER: Duration = Duration::from_millis(200);
/// Pause before a message is sent again.
pub(super) const RESEND_PAUSE: Duration = Duration::from_millis(3);

/// The entry point for the transactions of one log.
#[derive(Default)]
pub(super) struct Executor {
    pub(super) log: PartitionId,
    pub(super) queue: Mutex<Queue>,
    /// Wakes the task.
    pub(super) wake: Notify,
    /// Whether transactions are running or a large batch is being locked, committed or delivered. Queued transactions do not time out then.
    pub(super) is_running_turns: AtomicBool,
    pub(super) last_turn: Mutex<Option<LastTurn>>,
    pub(super) stage: Mutex<Option<BatchStage>>,
    /// The ballot of its last recovery, and what that has found. It is final for all earlier ballots.
    pub(super) recovered: Mutex<Option<(Ballot, TxnHistory)>>,
}

/// How far the executor's current batch has got.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BatchStage {
    /// Nothing of this batch has been sent to the log.
    Open(Sequence),
    Committing,
}

#[derive(Default)]
pub(super) struct Queue {
    pub(super) waiting: VecDeque<TurnRequest>,
    pub(super) pause: KeyPause,
    inquiries: Inquiries,
    pub(super) acknowledgements: Vec<Acknowledgement>,
    pub(super) is_running: bool,
    /// The first reactor that has submitted work to the running task, with its commit queue.
    reactor: Option<(Handle, Arc<CommitQueue>)>,
    /// What the last task has left.
    state: Option<ExecutorState>,
}

/// The requests that need a recovered log, but no batch.
#[derive(Default)]
struct Inquiries {
    /// Replicas that have asked about their locks, with the batch of those.
    stale: BTreeMap<NodeNumber, Sequence>,
    histories: Vec<oneshot::Sender<TxnHistory>>,
    lookups: Vec<(AttemptId, oneshot::Sender<Lookup>)>,
    wants_recovery: bool,
}

impl Inquiries {
    fn is_empty(&self) -> bool {
        self.stale.is_empty() && self.histories.is_empty() && self.lookups.is_empty() && !self.wants_recovery
    }
}

impl Queue {
    fn has_work(&self) -> bool {
        !self.waiting.is_empty() || !self.inquiries.is_empty()
    }

    /// Whether no task is running, although replies can be removed from the log.
    fn needs_clean_up(&self) -> bool {
        let expiry = self.state.as_ref().and_then(|state| state.term.as_ref()?.log.completions.next_expiry());
        !self.is_running && (!self.acknowledgements.is_empty() || expiry.is_some_and(|at| at <= Instant::now()))
    }
}

#[derive(Default)]
pub(super) struct ExecutorState {
    pub(super) term: Option<Term>,
    /// The nodes that are due a message.
    pub(super) dirty: BTreeSet<NodeNumber>,
    /// The last number given to a message or a batch.
    pub(super) counter: u64,
    /// The last epoch in which a lock request has failed, perhaps because it carried an older one.
    failed_epoch: Option<Epoch>,
}

/// A key to lock.
pub(super) struct AskedKey {
    pub(super) cell: Blob,
    pub(super) replicas: Nodes,
    pub(super) leader: Option<NodeNumber>,
    pub(super) promise: Option<Ballot>,
    pub(super) limits: ReadLimits,
}

/// What one message asks these nodes for.
#[derive(Default)]
pub(super) struct LockRound {
    pub(super) nodes: BTreeSet<NodeNumber>,
    pub(super) keys: Arc<[AskedKey]>,
    pub(super) databases: DatabaseSet,
    pub(super) condition: Option<Condition>,
}

/// A lock request that shares its keys with the others of its message, and its records with the log.
pub(super) struct Outgoing {
    header: LockRequest<'static>,
    keys: Arc<[AskedKey]>,
    records: DueRecords,
}

impl Outgoing {
    fn request(&self, node: NodeNumber) -> LockRequest<'_> {
        let mut keys = Vec::with_capacity(self.keys.len());
        let mut limits = Vec::with_capacity(self.keys.len());
        for key in self.keys.iter().filter(|key| key.replicas.contains(&node)) {
            keys.push(KeyRequest { cell: &key.cell.0, is_leader: key.leader == Some(node), promise: key.promise });
            limits.extend(self.header.condition.is_none().then_some(key.limits));
        }
        LockRequest {
            records: self.records.to_vec(),
            keys,
            limits,
            condition: self.header.condition.clone(),
            ..self.header
        }
    }
}

/// A replica's response, if it has sent one.
pub(super) struct Answer {
    pub(super) node: NodeNumber,
    pub(super) message: u64,
    pub(super) response: Option<LockResponse>,
}

/// The task of an executor.
pub(super) struct ExecutorTask {
    pub(super) txns: Arc<Transactions>,
    pub(super) coordinator: Arc<Coordinator>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) executor: Arc<Executor>,
    pub(super) queue: Option<Arc<CommitQueue>>,
    pub(super) state: ExecutorState,
    pub(super) in_flight: FuturesUnordered<BoxFuture<'static, Answer>>,
}

impl Executor {
    pub(super) fn new(log: PartitionId) -> Arc<Executor> {
        Arc::new(Executor { log, ..Executor::default() })
    }

    /// Whether the transactions that wait for it should not time out. A commit may be waiting for a transfer or a stall, and fails
    /// by itself once that makes no progress.
    pub(super) fn is_working(&self, cluster: &Cluster) -> bool {
        let is_committing = || *self.stage.lock() == Some(BatchStage::Committing);
        self.is_running_turns.load(Ordering::Relaxed)
            || is_committing()
                && cluster.last_progress().is_some_and(|last| last.elapsed() < cluster.options().timeout / 2)
    }

    /// Adds work to the queue, and starts the task unless it is running.
    pub(super) fn submit(
        self: &Arc<Self>,
        txns: &Transactions,
        commit: Option<&Arc<CommitQueue>>,
        add: impl FnOnce(&mut Queue),
    ) {
        let Ok(coordinator) = txns.coordinator() else { return };
        let mut queue = self.queue.lock();
        add(&mut queue);
        if queue.reactor.is_none() || !queue.is_running {
            queue.reactor = commit.map(|commit| (Handle::current(), Arc::clone(commit)));
        }
        if std::mem::replace(&mut queue.is_running, true) {
            return self.wake.notify_one();
        }
        let state = queue.state.take().unwrap_or_default();
        let executor = Arc::clone(self);
        let in_flight = FuturesUnordered::new();
        drop(queue);
        let owned = txns.owned();
        let cluster = Arc::clone(&txns.cluster);
        let queue = commit.cloned();
        let task = ExecutorTask { txns: owned, coordinator, cluster, executor, queue, state, in_flight };
        txns.cluster.background().spawn(task.run());
    }
}

impl Transactions {
    /// Has the executor of `log` send its state to `node`, which holds the locks of `batch`.
    pub(super) fn resend_state(
        &self,
        log: PartitionId,
        node: NodeNumber,
        batch: Sequence,
        commit: Option<&Arc<CommitQueue>>,
    ) {
        let Some(executor) = self.executor(log) else { return };
        self.observe_log_ballot(log, batch.ballot);
        executor.submit(self, commit, |queue| _ = queue.inquiries.stale.insert(node, batch));
    }

    /// Returns which batches of `log` are committed, once it is recovered under a ballot greater than `after`.
    pub(super) async fn log_history(
        &self,
        log: PartitionId,
        after: Ballot,
        commit: Option<&Arc<CommitQueue>>,
    ) -> Result<TxnHistory, Failure> {
        let executor = self.executor(log).ok_or(Failure::Moved)?;
        let (sender, receiver) = oneshot::channel();
        // The running batch may take longer than the asker waits.
        if let Some((_, history)) = executor.recovered.lock().as_ref().filter(|(ballot, _)| *ballot > after) {
            return Ok(history.clone());
        }
        if after.node() == self.cluster.me() {
            self.resign_log(log, after);
        }
        self.observe_log_ballot(log, after);
        executor.submit(self, commit, |queue| queue.inquiries.histories.push(sender));
        receiver.await.map_err(|_| Failure::Deposed)
    }

    /// Has the executor of `log` find the reply to an attempt, or fence it.
    pub(super) async fn serve_lookup(
        &self,
        log: PartitionId,
        id: AttemptId,
        commit: Option<&Arc<CommitQueue>>,
    ) -> Result<Lookup, Failure> {
        let cluster = &self.cluster;
        let executor = self.executor(log).ok_or(Failure::Moved)?;
        let (sender, receiver) = oneshot::channel();
        executor.submit(self, commit, |queue| {
            queue.inquiries.lookups.retain(|(_, earlier)| !earlier.is_closed());
            queue.inquiries.lookups.push((id, sender));
        });
        let is_recovering = || {
            let now = Instant::now();
            extend_for_recovery(cluster, log, now) > now
        };
        match timeout(cluster.options().timeout * 3 / 4, receiver).await {
            Ok(Ok(lookup)) => Ok(lookup),
            Err(_) if executor.is_working(cluster) || is_recovering() => Ok(Lookup::Pending),
            _ => Err(Failure::Deposed),
        }
    }

    /// Has the executor of `log` recover it, unless it has a current ballot.
    pub(super) fn wake_executor(&self, log: PartitionId) {
        if let Some(executor) = self.executor(log) {
            executor.submit(self, None, |queue| queue.inquiries.wants_recovery = true);
        }
    }

    /// Starts the idle executors that can remove replies from their logs.
    pub(super) fn clean_up_logs(&self) {
        for executor in self.executors.iter().filter_map(OnceLock::get) {
            if executor.queue.lock().needs_clean_up() {
                executor.submit(self, None, |_| ());
            }
        }
    }
}

impl ExecutorTask {
    /// Continues on a reactor. A task that maintenance has started would otherwise serve clients from its thread.
    fn move_to(mut self, runtime: &Handle, commit: Arc<CommitQueue>) {
        self.queue = Some(commit);
        self.cluster.background().clone().spawn_on(self.run(), runtime);
    }

    async fn run(mut self) {
        let mut last_batch = Instant::now();
        let mut next_send = Instant::now();
        loop {
            let (has_work, end_of_pause) = {
                let mut queue = self.executor.queue.lock();
                queue.update_pause();
                (queue.has_work(), queue.pause.end())
            };
            if has_work {
                let reactor = if self.queue.is_none() { self.executor.queue.lock().reactor.clone() } else { None };
                if let Some((runtime, commit)) = reactor {
                    return self.move_to(&runtime, commit);
                }
                self.serve_queue().await;
                // Acknowledgements keep arriving even if no batch commits.
                self.drop_replies();
                (last_batch, next_send) = (Instant::now(), Instant::now());
                continue;
            }
            let now = Instant::now();
            let end = end_of_pause.unwrap_or(last_batch + LINGER);
            if now >= next_send && now < end {
                self.release();
                next_send = now + RESEND_PAUSE;
            }
            let is_over = end_of_pause.is_none() && (now >= end || self.cluster.background().is_closed());
            if is_over && self.in_flight.is_empty() {
                self.clean_up().await;
                let mut queue = self.executor.queue.lock();
                if !queue.has_work() && queue.pause.end().is_none() {
                    (queue.is_running, queue.state) = (false, Some(self.state));
                    return;
                }
                continue;
            }
            let has_dirty = self.state.term.is_some() && !self.state.dirty.is_empty();
            self.next_event(if is_over {
                now + LINGER
            } else if has_dirty {
                next_send
            } else {
                end
            })
            .await;
        }
    }

    async fn serve_queue(&mut self) {
        // Taken before the ballot is checked, which must be greater than the ones that they ask about.
        let inquiries = std::mem::take(&mut self.executor.queue.lock().inquiries);
        if !self.txns.may_lead_log(self.executor.log) {
            return self.fail_waiting(&Failure::NotFirst);
        }
        self.end_term_if_deposed();
        if inquiries.is_empty() && self.executor.queue.lock().waiting.is_empty() {
            return;
        }
        match self.begin_term().await {
            Ok(()) => {}
            // A damaged copy of the log must not fail the keys that share it.
            Err(Failure::Storage(_)) if self.has_substitute_log() => return self.refuse_waiting(&Refusal::Conflict),
            Err(failure) => return self.fail_waiting(&failure),
        }
        if let Some(term) = &self.state.term {
            self.state.dirty.extend(inquiries.stale.into_keys());
            inquiries.histories.into_iter().for_each(|sender| drop(sender.send(term.log.history.clone())));
        }
        if !inquiries.lookups.is_empty() {
            self.release();
            Box::pin(self.answer_lookups(inquiries.lookups)).await;
        }
        if self.is_leading() && !self.executor.queue.lock().waiting.is_empty() {
            self.recover_older_log().await;
            Box::pin(self.run_batch()).await;
        }
        if self.executor.queue.lock().waiting.is_empty() {
            self.release();
        }
    }

    /// Whether the global log, which is stored elsewhere, can take its transactions.
    pub(super) fn has_substitute_log(&self) -> bool {
        !is_voter_log(self.executor.log)
    }

    pub(super) fn fail_waiting(&self, failure: &Failure) {
        self.refuse_waiting(&Refusal::Failed(failure.clone()));
    }

    fn refuse_waiting(&self, refusal: &Refusal) {
        let mut queue = self.executor.queue.lock();
        queue.end_pause();
        let waiting = std::mem::take(&mut queue.waiting);
        drop(queue);
        waiting.into_iter().for_each(|request| request.refuse(refusal.clone()));
    }

    /// Sends the log's state, without a batch, to the nodes that are due a message. Returns its recipients.
    pub(super) fn release(&mut self) -> BTreeSet<NodeNumber> {
        if self.state.dirty.is_empty() {
            return BTreeSet::new();
        }
        self.send(&self.cluster.view(), None, LockRound::default()).1
    }

    /// Sends the state of the running `batch` to the replicas that have asked about the locks of an earlier one.
    pub(super) fn resolve_stale(&mut self, batch: Sequence) {
        let mut queue = self.executor.queue.lock();
        // A greater ballot is left for the next term.
        let stale: Vec<_> = queue.inquiries.stale.extract_if(.., |_, held| held.ballot <= batch.ballot).collect();
        drop(queue);
        let nodes = BTreeSet::from_iter(stale.iter().filter(|(_, held)| *held != batch).map(|(node, _)| *node));
        if !nodes.is_empty() {
            self.send(&self.cluster.view(), Some(batch.number), LockRound { nodes, ..LockRound::default() });
        }
    }

    /// Sends one message to each node that is asked for locks or is due one. Returns its number and its recipients.
    pub(super) fn send(
        &mut self,
        view: &ClusterView,
        batch: Option<u64>,
        LockRound { nodes: asked, keys, databases, condition }: LockRound,
    ) -> (u64, BTreeSet<NodeNumber>) {
        let cluster = Arc::clone(&self.cluster);
        self.give_up(|node| !cluster.is_responsive(node) || node != cluster.me() && cluster.has_slow_disk(node));
        self.state.counter += 1;
        let message = self.state.counter;
        let Some(term) = self.state.term.as_mut().filter(|term| term.log.flushes.is_empty()) else {
            return (message, BTreeSet::new());
        };
        if term.checked_epoch.replace(view.topology.epoch()) != Some(view.topology.epoch()) {
            let replica = &self.txns.replica;
            term.log
                .deliveries
                .retain_replicas(|cell, node| view.placement(replica.partition_of_cell(cell)).includes(node));
        }
        let mut nodes = std::mem::take(&mut self.state.dirty);
        nodes.extend(&asked);
        // A frozen node would apply all of them when it returns. It asks about the locks that it still has.
        let is_transferring = |node| {
            term.log.deliveries.held_bytes(node) <= Threshold::RepeatedReleaseBytes.get()
                && cluster.members().pace_if_reachable(node).is_some_and(|pace| pace.is_transferring())
        };
        nodes.retain(|node| cluster.is_responsive(*node) || is_transferring(*node));
        let log = self.executor.log;
        let sequence = Sequence { ballot: term.ballot, number: message };
        // This node comes last, so that the others work while it does.
        for node in nodes.iter().filter(|node| **node != cluster.me()).chain(nodes.get(&cluster.me())).copied() {
            let condition = if asked.contains(&node) { condition.clone() } else { None };
            let header = LockRequest { batch, databases, condition, ..LockRequest::new(log, sequence) };
            let request = Outgoing { header, keys: Arc::clone(&keys), records: DueRecords::default() };
            self.dispatch(node, request, view.topology.epoch());
        }
        (message, nodes)
    }

    /// Whether `node` is being sent records that its next answer depends on, and that makes progress.
    pub(super) fn is_catching_up(&self, node: NodeNumber) -> bool {
        let Some(term) = &self.state.term else { return false };
        let is_transferring = || {
            term.log.deliveries.held_bytes(node) > Threshold::RepeatedReleaseBytes.get()
                && self.cluster.members().pace(node).is_transferring()
        };
        (term.deferred.contains_key(&node) || is_transferring())
            && !term.log.deliveries.has_failed(node)
            && self.cluster.is_responsive(node)
    }

    /// Keeps transactions from timing out while a round of locking waits only for nodes that are catching up.
    pub(super) fn note_catch_ups(&self, awaited: impl Iterator<Item = NodeNumber>) {
        let mut awaited = awaited.peekable();
        if awaited.peek().is_some() && awaited.all(|node| self.is_catching_up(node)) {
            self.executor.is_running_turns.store(true, Ordering::Relaxed);
        }
    }

    /// Sends `request` with the records that `node` is due, or defers it until the rest of them fit. It replaces a deferred one,
    /// which is then as good as lost.
    fn dispatch(&mut self, node: NodeNumber, mut request: Outgoing, epoch: Epoch) {
        let Some(term) = self.state.term.as_mut() else { return };
        let message = request.header.sequence.number;
        match term.log.deliveries.next_step(node) {
            NextStep::Send => {
                term.deferred.remove(&node);
                request.records = term.log.deliveries.take_for(node, message);
                self.start_call(node, message, request, epoch);
            }
            NextStep::SendPage => {
                self.state.counter += 1;
                let page = page_request(request.header.log, term.log.deliveries.take_page(node, self.state.counter));
                term.deferred.insert(node, (request, epoch));
                self.start_call(node, self.state.counter, page, epoch);
            }
            NextStep::Wait => drop(term.deferred.insert(node, (request, epoch))),
        }
    }

    fn start_call(&mut self, node: NodeNumber, message: u64, request: Outgoing, epoch: Epoch) {
        let may_use_older_epoch =
            self.cluster.topology_is_recent(Instant::now()) && self.state.failed_epoch != Some(epoch);
        let response = call(&self.txns, self.queue.as_ref(), epoch, node, request, may_use_older_epoch);
        self.in_flight.push(Box::pin(async move { Answer { node, message, response: response.await } }));
    }

    /// Waits for the next answer, for new work or until `until`. Returns the answer to a lock request, with its records
    /// accounted for.
    pub(super) async fn next_event(&mut self, until: Instant) -> Option<Answer> {
        let answer = tokio::select! {
            biased;
            Some(answer) = self.in_flight.next() => answer,
            () = self.executor.wake.notified() => return None,
            () = sleep_until(until) => return None,
        };
        let term = self.state.term.as_mut()?;
        let node = answer.node;
        let result = match &answer.response {
            Some(response) => {
                self.txns.observe_log_ballot(self.executor.log, response.ballot);
                if response.counts { DeliveryResult::Stored } else { DeliveryResult::NotCounted }
            }
            None => {
                self.state.dirty.insert(node);
                self.state.failed_epoch = Some(self.cluster.epoch());
                DeliveryResult::Failed
            }
        };
        let is_page = term.log.deliveries.is_page(node, answer.message);
        let partial = answer.response.as_ref().filter(|response| !response.counts);
        match partial.and_then(|response| response.counted_grants()?.exceptions) {
            Some(Exceptions { quarantined, unmerged }) => {
                term.log.deliveries.on_partial_result(node, answer.message, |cell| {
                    quarantined.contains(&self.txns.replica.partition_of_cell(cell))
                        || unmerged.contains(&Blob::from(cell))
                });
                // Once a move has raised the ballot, the other replicas take such a record only from the log.
                let view = self.cluster.view();
                self.state.dirty.extend(term.log.deliveries.repeat_held(node, |cell| {
                    let placement = view.placement(self.txns.replica.partition_of_cell(cell));
                    let is_needed = placement.is_moving() && unmerged.contains(&Blob::from(cell));
                    placement.nodes().filter(|other| is_needed && self.cluster.is_responsive(*other)).collect()
                }));
            }
            None => term.log.deliveries.on_result(node, answer.message, result),
        }
        if let Some((request, epoch)) = term.deferred.remove(&node) {
            if is_page && (result == DeliveryResult::Failed || self.cluster.background().is_closed()) {
                return Some(Answer { node, message: request.header.sequence.number, response: None });
            }
            if term.log.flushes.is_empty() {
                self.dispatch(node, request, epoch);
            } else {
                self.state.dirty.insert(node);
            }
        }
        (!is_page).then_some(answer)
    }

    /// Stores hints for the replicas without a lock that are away.
    pub(super) fn give_up(&mut self, is_away: impl Fn(NodeNumber) -> bool) {
        let Some(term) = &mut self.state.term else { return };
        term.log.deliveries.give_up(is_away, |node, KeyRecord { cell, record }| {
            let Some(key) = decode_key(cell) else { return };
            if node == self.cluster.me() {
                return;
            }
            ClusterStats::add(&self.cluster.stats().hinted, 1);
            self.cluster.hints().keep(
                node,
                key.database,
                key.key,
                without_elements(record).as_deref().unwrap_or(record),
            );
        });
    }
}

/// A request that only delivers `records`. It is older than any other, so a replica of any release leaves its locks as they are.
fn page_request(log: PartitionId, records: DueRecords) -> Outgoing {
    let sequence = Sequence { ballot: Ballot::initial(Epoch(1)).expect("the epoch is not zero"), number: 0 };
    Outgoing { header: LockRequest::new(log, sequence), keys: Arc::default(), records }
}

/// Records whose request timed out would be sent again. Grants still count only within one timeout, which `locker.rs` measures.
fn to_message(request: LockRequest<'_>) -> PeerMessage {
    let has_records = !request.records.is_empty();
    let message = TxnRequest::Lock(request).to_message();
    if has_records { message.timed_by_progress() } else { message }
}

/// Starts a lock request, on this node or on another.
fn call(
    txns: &Arc<Transactions>,
    queue: Option<&Arc<CommitQueue>>,
    epoch: Epoch,
    node: NodeNumber,
    outgoing: Outgoing,
    may_use_older_epoch: bool,
) -> BoxFuture<'static, Option<LockResponse>> {
    // A quarantined replica gets all its records at once.
    let cluster = &txns.cluster;
    let limit = cluster.options().timeout * (1 + outgoing.records.len() / Threshold::LockedKeysPerMessage.get()) as u32;
    let is_local = node == cluster.me();
    if !is_local
        && let request = outgoing.request(node)
        && request.records.iter().map(|it| it.record.len()).sum::<usize>() <= Threshold::LargeBodyBytes.get()
    {
        let message = to_message(request);
        let epoch = if may_use_older_epoch { cluster.epoch_to_send(&message, epoch) } else { epoch };
        let answer = txns.call_txn(node, epoch, limit, &message);
        return Box::pin(async move { LockResponse::decode(&answer.await.ok()?) });
    }
    let txns = Arc::clone(txns);
    let queue = queue.cloned();
    let deadline = Instant::now() + limit;
    let task = cluster.background().spawn(async move {
        if is_local {
            let request = outgoing.request(node);
            let response = txns.apply_lock_request(&request, queue.as_ref(), epoch, deadline).await;
            return response.ok().map(Bytes::from);
        }
        // Later messages may overtake it meanwhile, as they may on the connection.
        let message = txns.io.on_pool(move || Ok(to_message(outgoing.request(node)))).await.ok()?;
        let answer = txns.call_txn(node, epoch, limit, &message);
        drop(message);
        answer.await.ok()
    });
    Box::pin(async move { LockResponse::decode(&task.await.ok()??) })
}
