//! Shared rounds: small operations that reach a reactor at the same moment, from clients or forwarded by peers, run as one
//! segment, like a pipeline. Each replica then gets one query and one write message for all of them.
//!
//! The operations of a round complete together, so one that may take longer runs alone (`admission.rs`). Only the local
//! replica is checked for that, so one that meets a lock elsewhere leaves the round (`isolation.rs`). Under load, a round of
//! writes waits for the previous one ([`Pacing`]).
//!
//! Invariant: a round is closed before its query is sent, so that query is not older than any of its operations. For the
//! same reason it uses no piggybacked read.
//! Invariant: an operation without an outcome has had no effect, and its caller runs it alone.
//! Invariant: a round has its own task, so that it outlives the connection of the client or peer that opened it.

mod admission;
mod isolation;

use std::sync::Arc;
use std::time::Duration;

use annulus_env::yield_to_ready;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::coordinator::cluster::ClusterStats;
use crate::coordinator::replicated::SegmentRun;
use crate::coordinator::replicated::shared::admission::RoundKey;
use crate::coordinator::{Batch, CommitQueue, Coordinator};
use crate::peer::Pacing;
use crate::replica::Failure;
use crate::thresholds::Threshold;

pub(super) use isolation::{ALONE, LockedWrites};

/// Error text for an operation whose round was cancelled while it ran.
const CANCELLED_MESSAGE: &str = "this node is stopping; the command may still take effect";

/// The shared rounds of one reactor. The mutexes are never contended; they make the futures `Send`.
#[derive(Default)]
pub(in crate::coordinator) struct SharedRounds {
    state: Mutex<State>,
    /// Signals that a round is full, or that no paced round is running any more.
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// At most one for each key.
    open: Vec<Arc<Round>>,
    pacing: Pacing,
}

struct Round {
    key: RoundKey,
    /// The operations and, afterwards, their outcomes. `None` until a caller joins, while they run, and if that was cancelled.
    batch: Mutex<Option<Box<Batch>>>,
    /// The writes that their callers have to finish.
    locked: Mutex<Option<Box<LockedWrites>>>,
    ended: Notify,
}

/// Ends a round when it is dropped.
struct RoundGuard {
    queue: Arc<CommitQueue>,
    round: Arc<Round>,
    running_since: Option<Instant>,
}

impl State {
    fn close(&mut self, round: &Arc<Round>) {
        self.open.retain(|other| !Arc::ptr_eq(other, round));
    }
}

impl RoundGuard {
    fn open(queue: &Arc<CommitQueue>, key: RoundKey) -> Self {
        let round = Arc::new(Round { key, batch: Mutex::new(None), locked: Mutex::new(None), ended: Notify::new() });
        queue.rounds.state.lock().open.push(Arc::clone(&round));
        RoundGuard { queue: Arc::clone(queue), round, running_since: None }
    }

    /// How long the round may wait for the running ones.
    fn delay(&self) -> Option<Duration> {
        let state = self.queue.rounds.state.lock();
        let is_open = || state.open.iter().any(|other| Arc::ptr_eq(other, &self.round));
        let delay = state.pacing.delay()?;
        (self.round.key.is_paced && is_open()).then_some(delay)
    }

    /// Closes the round, and returns its operations if any caller has joined.
    fn start(&mut self) -> Option<Box<Batch>> {
        let batch = self.round.batch.lock().take();
        let mut state = self.queue.rounds.state.lock();
        state.close(&self.round);
        self.running_since = Some(Instant::now());
        if self.round.key.is_paced {
            state.pacing.start();
        }
        batch
    }

    /// Gathers operations, and runs them within the request timeout of the first, which arrived at `begun`.
    async fn run(mut self, coordinator: Arc<Coordinator>, begun: Instant, begun_ms: u64) {
        let Some(cluster) = coordinator.cluster() else { return };
        if let Some(delay) = self.delay() {
            let delay = delay.min(cluster.options().timeout / 8);
            timeout(delay, self.queue.rounds.changed.notified()).await.unwrap_or(());
        }
        // Polls the sockets once more. That costs a system call, which a single client is spared.
        tokio::task::yield_now().await;
        let Some(mut batch) = self.start() else { return };
        let stats = cluster.stats();
        let count = batch.len();
        ClusterStats::add(if self.round.key.writes { &stats.shared_writes } else { &stats.shared_reads }, count as u64);
        let mut run = SegmentRun::new(&coordinator, cluster, &mut batch, &[]);
        (run.begun, run.begun_ms, run.is_shared) = (begun, begun_ms, true);
        Box::pin(run.run(count)).await;
        *self.round.locked.lock() = run.locked_writes.take();
        drop(run);
        *self.round.batch.lock() = Some(batch);
    }
}

impl Drop for RoundGuard {
    fn drop(&mut self) {
        let mut state = self.queue.rounds.state.lock();
        let mut is_idle = false;
        state.close(&self.round);
        if self.round.key.is_paced
            && let Some(since) = self.running_since
        {
            is_idle = state.pacing.finish(Some(since.elapsed()));
        }
        drop(state);
        self.round.ended.notify_waiters();
        if is_idle {
            self.queue.rounds.changed.notify_waiters();
        }
    }
}

impl Coordinator {
    /// In a cluster, executes some leading operations of a new `batch` together with those of this reactor's other callers.
    /// The rest, which may be all, are left to [`Coordinator::execute`].
    pub async fn execute_shared(self: &Arc<Self>, batch: &mut Batch, input: &[u8]) {
        if let Some(cluster) = self.cluster()
            && let Some(key) = self.round_key(cluster, batch, input)
            && let Some(queue) = batch.commit_queue().cloned()
        {
            SegmentRun::new(self, cluster, batch, input).run_shared(self, &queue, key).await;
        }
    }
}

impl<'a> SegmentRun<'a> {
    async fn run_shared(mut self, coordinator: &Arc<Coordinator>, queue: &Arc<CommitQueue>, key: RoundKey) {
        let mut round = queue.rounds.state.lock().open.iter().find(|round| round.key == key).cloned();
        let mut alone = None;
        if round.is_none() {
            let mut guard = RoundGuard::open(queue, key);
            yield_to_ready().await;
            let has_company = guard.round.batch.lock().is_some();
            if has_company || guard.delay().is_some() {
                round = Some(Arc::clone(&guard.round));
                // It starts on this thread, and so not before this caller has joined.
                self.cluster.background().spawn(guard.run(Arc::clone(coordinator), self.begun, self.begun_ms));
            } else {
                guard.start();
                alone = Some(guard);
            }
        }
        if let Some(round) = round {
            let first = self.join(queue, &round);
            round.ended.notified().await;
            match &mut *round.batch.lock() {
                Some(shared) => self.batch.take_outcomes(shared, first),
                None => {
                    let count = self.batch.len();
                    self.batch.fail_until(count, Failure::TimedOut(CANCELLED_MESSAGE.into()));
                }
            }
            self.locked_writes = round.locked.lock().as_ref().and_then(|all| all.select(first, self.batch.done()));
            if self.locked_writes.is_some() {
                Box::pin(self.finish(0)).await;
            }
        }
        // Keeps the deadline, which has been running meanwhile.
        if self.batch.done() == 0 {
            Box::pin(self.run(self.batch.len())).await;
        }
        drop(alone);
    }

    /// Copies the operations into `round`, and returns the index of the first there.
    fn join(&mut self, queue: &CommitQueue, round: &Arc<Round>) -> usize {
        let mut guard = round.batch.lock();
        let shared = guard.get_or_insert_with(|| Box::new(self.batch.for_sharing()));
        let first = shared.len();
        shared.append(self.batch, self.input);
        let is_full = shared.len() >= Threshold::SharedRoundOperations.get()
            || shared.arena_bytes() >= Threshold::SharedRoundBytes.get();
        drop(guard);
        if is_full {
            queue.rounds.state.lock().close(round);
            queue.rounds.changed.notify_waiters();
        }
        first
    }
}
