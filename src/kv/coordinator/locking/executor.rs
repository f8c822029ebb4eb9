//! The executor of one transaction log: its queue, and the task that serves the queue while there is work.
//!
//! Invariant: no message is sent for a term before its log is recovered and its flushes are in the topology.
//! Invariant: after a failed write of the log the term is over, and nothing is released. The next executor decides.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use annulus_base::types::{Database, NodeNumber, PartitionId};
use annulus_model::causality::{Ballot, Time};
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep_until};

use crate::coordinator::cluster::ClusterStats;
use crate::coordinator::locking::batch::TurnRequest;
use crate::coordinator::locking::delivery::{CommittedRecord, Deliveries, Nodes};
use crate::coordinator::locking::log::{LogAccess, LogContents};
use crate::coordinator::locking::message::{KeyRequest, LockRequest, LockResponse, TxnRequest};
use crate::coordinator::{Cluster, ClusterView, CommitQueue, Coordinator};
use crate::planted::Bug;
use crate::replica::{DatabaseSet, Failure, Sequence, TxnHistory, decode_key, without_elements};
use crate::wire::LARGE_BODY_BYTES;

/// How long the task stays after its last batch. It then removes the delivered records from the log.
const LINGER: Duration = Duration::from_millis(200);
/// Pause before a message is sent again.
pub(super) const RESEND_PAUSE: Duration = Duration::from_millis(3);

/// The entry point for the transactions of one log.
pub(super) struct Executor {
    pub(super) log: PartitionId,
    pub(super) queue: Mutex<Queue>,
    /// Wakes the task.
    pub(super) wake: Notify,
    /// Whether transactions are running or a large batch is being committed. Queued transactions do not time out then.
    pub(super) is_running_turns: AtomicBool,
}

#[derive(Default)]
pub(super) struct Queue {
    pub(super) waiting: VecDeque<TurnRequest>,
    /// Replicas that have asked about their locks, with the batch of those.
    stale: BTreeMap<NodeNumber, Sequence>,
    history_requests: Vec<oneshot::Sender<TxnHistory>>,
    is_running: bool,
    /// What the last task has left.
    state: Option<ExecutorState>,
}

impl Queue {
    fn has_work(&self) -> bool {
        !self.waiting.is_empty() || !self.stale.is_empty() || !self.history_requests.is_empty()
    }
}

#[derive(Default)]
pub(super) struct ExecutorState {
    pub(super) term: Option<Term>,
    /// The nodes that are due a message.
    pub(super) dirty: BTreeSet<NodeNumber>,
    /// The last number given to a message or a batch.
    pub(super) counter: u64,
}

/// The period in which this node writes a log under one ballot.
pub(super) struct Term {
    pub(super) ballot: Ballot,
    pub(super) history: TxnHistory,
    pub(super) flushes: BTreeMap<Database, Time>,
    pub(super) deliveries: Deliveries,
    /// The number of records in the log.
    pub(super) logged_records: usize,
}

/// A replica's response, if it has sent one.
pub(super) struct Answer {
    pub(super) node: NodeNumber,
    pub(super) message: u64,
    pub(super) response: Option<LockResponse>,
}

/// The task of an executor.
pub(super) struct ExecutorTask {
    pub(super) coordinator: Arc<Coordinator>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) executor: Arc<Executor>,
    queue: Option<Arc<CommitQueue>>,
    pub(super) state: ExecutorState,
    pub(super) in_flight: FuturesUnordered<BoxFuture<'static, Answer>>,
}

impl Executor {
    pub(super) fn new(log: PartitionId) -> Arc<Executor> {
        Arc::new(Executor { log, queue: Mutex::default(), wake: Notify::new(), is_running_turns: false.into() })
    }

    /// Adds work to the queue, and starts the task unless it is running.
    pub(super) fn submit(
        self: &Arc<Self>,
        cluster: &Cluster,
        commit: Option<&Arc<CommitQueue>>,
        add: impl FnOnce(&mut Queue),
    ) {
        let Some((coordinator, cluster)) = cluster.owned() else { return };
        let mut queue = self.queue.lock();
        add(&mut queue);
        if std::mem::replace(&mut queue.is_running, true) {
            return self.wake.notify_one();
        }
        let (state, executor, in_flight) =
            (queue.state.take().unwrap_or_default(), Arc::clone(self), FuturesUnordered::new());
        drop(queue);
        let background = cluster.background().clone();
        background
            .spawn(ExecutorTask { coordinator, cluster, executor, queue: commit.cloned(), state, in_flight }.run());
    }
}

impl Coordinator {
    /// Has the executor of `log` send its state to `node`, which holds the locks of `batch`.
    pub(super) fn resend_state(
        &self,
        cluster: &Cluster,
        log: PartitionId,
        (node, batch): (NodeNumber, Sequence),
        commit: Option<&Arc<CommitQueue>>,
    ) {
        let Some(executor) = cluster.executors().get(log) else { return };
        self.replica.leadership().observe_ballot(log, batch.ballot);
        executor.submit(cluster, commit, |queue| _ = queue.stale.insert(node, batch));
    }

    /// Returns which batches of `log` are committed, once it is recovered under a ballot greater than `after`.
    pub(super) async fn log_history(
        &self,
        cluster: &Cluster,
        (log, after): (PartitionId, Ballot),
        commit: Option<&Arc<CommitQueue>>,
    ) -> Result<TxnHistory, Failure> {
        let (executor, (sender, receiver)) = (cluster.executors().get(log).ok_or(Failure::Moved)?, oneshot::channel());
        if after.node() == cluster.me() {
            self.replica.leadership().resign(log, after);
        }
        self.replica.leadership().observe_ballot(log, after);
        executor.submit(cluster, commit, |queue| queue.history_requests.push(sender));
        receiver.await.map_err(|_| Failure::Deposed)
    }
}

impl ExecutorTask {
    pub(super) fn log(&self) -> LogAccess<'_> {
        let ExecutorTask { coordinator, cluster, executor, queue, .. } = self;
        LogAccess { coordinator, cluster, queue: queue.as_ref(), log: executor.log }
    }

    async fn run(mut self) {
        let (mut last_batch, mut next_send) = (Instant::now(), Instant::now());
        loop {
            if self.executor.queue.lock().has_work() {
                self.serve_queue().await;
                (last_batch, next_send) = (Instant::now(), Instant::now());
                continue;
            }
            let (now, end) = (Instant::now(), last_batch + LINGER);
            if now >= next_send && now < end {
                self.release();
                next_send = now + RESEND_PAUSE;
            }
            let is_over = now >= end || self.cluster.background().is_closed();
            if is_over && self.in_flight.is_empty() {
                self.clean_up().await;
                let mut queue = self.executor.queue.lock();
                if !queue.has_work() {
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
        let (stale, history_requests) = {
            let mut queue = self.executor.queue.lock();
            (std::mem::take(&mut queue.stale), std::mem::take(&mut queue.history_requests))
        };
        if let Err(failure) = self.begin_term().await {
            let waiting = std::mem::take(&mut self.executor.queue.lock().waiting);
            return waiting.into_iter().for_each(|request| request.fail(failure.clone()));
        }
        if let Some(term) = &self.state.term {
            self.state.dirty.extend(stale.into_keys());
            history_requests.into_iter().for_each(|sender| drop(sender.send(term.history.clone())));
        }
        if !self.executor.queue.lock().waiting.is_empty() {
            self.recover_older_log().await;
            Box::pin(self.run_batch()).await;
        }
        if self.executor.queue.lock().waiting.is_empty() {
            self.release();
        }
    }

    /// Recovers the log unless this node still leads under the ballot that has.
    async fn begin_term(&mut self) -> Result<(), Failure> {
        let ballot = self.coordinator.ballot(&self.cluster, self.executor.log);
        if self.state.term.as_ref().is_none_or(|term| Some(term.ballot) != ballot) {
            self.release();
            self.end_term();
            let (ballot, LogContents { history, flushes, records }) = Box::pin(self.log().recover()).await?;
            ClusterStats::add(&self.cluster.stats().txn_recovered, records.len() as u64);
            let (deliveries, logged_records) = (Deliveries::default(), records.len());
            self.state.term = Some(Term { ballot, history, flushes, deliveries, logged_records });
            self.deliver(if Bug::RecoveryDropsRecords.is_planted() { Vec::new() } else { records });
        }
        self.complete_flushes().await
    }

    /// Recovers the partition's older log, without which this node grants no lock as leader. That reads the logged keys,
    /// so earlier locks are released first, and no batch has locked them again yet.
    async fn recover_older_log(&mut self) {
        let log = self.executor.log;
        if self.coordinator.is_ready_leader(&self.cluster, log) {
            return;
        }
        self.state.dirty.extend(self.cluster.view().placement(log).nodes());
        self.release();
        if let Err(failure) = self.coordinator.recover(&self.cluster, vec![log], self.queue.as_ref()).await {
            tracing::debug!(%failure, "cannot recover the previous leader's transaction log now");
        }
    }

    /// Leaves the undelivered records to the next executor, and to hints.
    pub(super) fn end_term(&mut self) {
        self.give_up(|_| true);
        self.state.term = None;
    }

    /// Queues committed records for their replicas.
    pub(super) fn deliver(&mut self, records: Vec<(CommittedRecord, Nodes)>) {
        let (Some(term), view) = (&mut self.state.term, self.cluster.view()) else { return };
        for (record, holders) in records {
            let partition = self.coordinator.replica.partition_of_cell(&record.0.0);
            term.deliveries.add((partition, record), &holders, view.placement(partition).nodes());
        }
        self.state.dirty.extend(term.deliveries.recipients());
    }

    /// Sends the log's state, without a batch, to the nodes that are due a message.
    pub(super) fn release(&mut self) {
        self.send(&self.cluster.view(), None, (BTreeMap::new(), DatabaseSet::default()));
    }

    /// Sends the state of the running `batch` to the replicas that have asked about the locks of an earlier one.
    pub(super) fn resolve_stale(&mut self, batch: Sequence) {
        let mut queue = self.executor.queue.lock();
        // A greater ballot is left for the next term.
        let stale: Vec<_> = queue.stale.extract_if(.., |_, held| held.ballot <= batch.ballot).collect();
        drop(queue);
        let nodes: BTreeMap<_, _> =
            stale.iter().filter(|(_, held)| *held != batch).map(|(node, _)| (*node, vec![])).collect();
        if !nodes.is_empty() {
            self.send(&self.cluster.view(), Some(batch.number), (nodes, DatabaseSet::default()));
        }
    }

    /// Sends one message to each node that is asked for locks or is due one. Returns its number and its recipients.
    pub(super) fn send(
        &mut self,
        view: &ClusterView,
        batch: Option<u64>,
        (mut keys, databases): (BTreeMap<NodeNumber, Vec<KeyRequest>>, DatabaseSet),
    ) -> (u64, BTreeSet<NodeNumber>) {
        let cluster = Arc::clone(&self.cluster);
        self.give_up(|node| is_away(&cluster, node));
        self.state.counter += 1;
        let message = self.state.counter;
        let Some(term) = self.state.term.as_mut().filter(|term| term.flushes.is_empty()) else {
            return (message, BTreeSet::new());
        };
        term.deliveries.retain_replicas(|partition, node| view.placement(partition).includes(node));
        let mut nodes = std::mem::take(&mut self.state.dirty);
        nodes.extend(keys.keys());
        nodes.retain(|node| cluster.is_reachable(*node));
        let (log, sequence) = (self.executor.log, Sequence { ballot: term.ballot, number: message });
        for node in nodes.iter().copied() {
            let (records, keys) = (term.deliveries.take_for(node, message), keys.remove(&node).unwrap_or_default());
            let request = LockRequest { log, sequence, records, batch, keys, databases };
            let response = call((&self.coordinator, &cluster, self.queue.as_ref()), view, (node, request));
            self.in_flight.push(Box::pin(async move { Answer { node, message, response: response.await } }));
        }
        (message, nodes)
    }

    /// Waits for the next answer, for new work or until `until`. Returns the answer, with its records accounted for.
    pub(super) async fn next_event(&mut self, until: Instant) -> Option<Answer> {
        let answer = tokio::select! {
            biased;
            Some(answer) = self.in_flight.next() => answer,
            () = self.executor.wake.notified() => return None,
            () = sleep_until(until) => return None,
        };
        let term = self.state.term.as_mut()?;
        match &answer.response {
            Some(response) => {
                self.coordinator.replica.leadership().observe_ballot(self.executor.log, response.ballot);
                match response.counts {
                    true => term.deliveries.on_stored(answer.node, answer.message),
                    false => term.deliveries.on_failed(answer.node, answer.message),
                }
            }
            None => {
                term.deliveries.on_failed(answer.node, answer.message);
                self.state.dirty.insert(answer.node);
            }
        }
        Some(answer)
    }

    /// Stores hints for the replicas without a lock that are away.
    fn give_up(&mut self, is_away: impl Fn(NodeNumber) -> bool) {
        let Some(term) = &mut self.state.term else { return };
        term.deliveries.give_up(is_away, |node, (cell, record)| {
            let Some(key) = decode_key(&cell.0).filter(|_| node != self.cluster.me()) else { return };
            ClusterStats::add(&self.cluster.stats().hinted, 1);
            let short = without_elements(&record.0);
            self.cluster.hints().keep(node, key.database, key.key, short.as_deref().unwrap_or(&record.0));
        });
    }

    /// Removes the delivered records from the log, so that it keeps no deleted values.
    async fn clean_up(&mut self) {
        self.give_up(|_| true);
        let Some(term) = self.state.term.as_ref().filter(|_| !self.cluster.background().is_closed()) else { return };
        let records: Vec<_> = term.deliveries.unacknowledged().collect();
        let (ballot, count) = (term.ballot, records.len());
        if count == term.logged_records || self.coordinator.ballot(&self.cluster, self.executor.log) != Some(ballot) {
            return;
        }
        let contents = LogContents { history: term.history.clone(), flushes: term.flushes.clone(), records };
        let written = self.log().write(ballot, &contents).await;
        match (written, &mut self.state.term) {
            (Ok(()), Some(term)) => term.logged_records = count,
            _ => self.end_term(),
        }
    }
}

/// Whether `node` cannot be expected to answer.
pub(super) fn is_away(cluster: &Cluster, node: NodeNumber) -> bool {
    node != cluster.me() && cluster.members().pace_if_reachable(node).is_none_or(|pace| pace.is_unresponsive())
}

/// Starts a lock request, on this node or on another.
fn call(
    (coordinator, cluster, queue): (&Arc<Coordinator>, &Arc<Cluster>, Option<&Arc<CommitQueue>>),
    view: &ClusterView,
    (node, request): (NodeNumber, LockRequest),
) -> BoxFuture<'static, Option<LockResponse>> {
    let (limit, is_local) = (cluster.options().timeout, node == cluster.me());
    let target = (node, view.topology.epoch(), limit);
    if !is_local && request.records.iter().map(|(_, record)| record.0.len()).sum::<usize>() <= LARGE_BODY_BYTES {
        let answer = coordinator.call_txn(cluster, target, &TxnRequest::Lock(request).to_message());
        return Box::pin(async move { answer.await.ok() });
    }
    let (coordinator, owned, queue) = (Arc::clone(coordinator), Arc::clone(cluster), queue.cloned());
    let deadline = Instant::now() + limit;
    let task = cluster.background().spawn(async move {
        if is_local {
            return coordinator.apply_lock_request(&owned, &request, (queue.as_ref(), deadline)).await.ok();
        }
        // Later messages may overtake it meanwhile, as they may on the connection.
        let message = coordinator.on_pool(move || Ok(TxnRequest::Lock(request).to_message())).await.ok()?;
        let answer = coordinator.call_txn(&owned, target, &message);
        drop(message);
        answer.await.ok()
    });
    Box::pin(async move { task.await.ok()? })
}
