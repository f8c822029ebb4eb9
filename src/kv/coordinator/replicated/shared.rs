//! Shared rounds: plain writes that several connections of a reactor start at the same moment run as one segment, like a
//! pipeline. Each replica then gets one query and one write message for all of them.
//!
//! The first connection lets the other ready ones add their writes, runs the segment, and wakes them. It never waits for
//! more requests to arrive. The writes of a round complete together, so a write that may take longer than the others runs
//! alone: one that is large, whose key is locked or on disk, or whose replicas differ. Only the local replica is checked
//! for that, so a round whose query is slow is abandoned, and any slow round suspends sharing for a while.
//!
//! Invariant: a round is closed before its query is sent, so that query is not older than any of its writes.
//! Invariant: a write without an outcome has had no effect, and its connection runs it alone.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use annulus_base::types::{NodeNumber, PartitionId};
use annulus_env::yield_to_ready;
use annulus_model::quorum::ConsistencyLevel;
use smallvec::SmallVec;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::coordinator::cluster::ClusterStats;
use crate::coordinator::replicated::SegmentRun;
use crate::coordinator::replicated::segment::BatchSegment;
use crate::coordinator::{Batch, Coordinator};
use crate::replica::{Action, Failure, Operation, ReadResult, Replica};

/// Maximum size of the key and value of a shared write.
const MAX_WRITE_BYTES: usize = 2 << 10;
/// A round accepts no further write once it has this many, or this many bytes.
const MAX_ROUND_WRITES: usize = 64;
const MAX_ROUND_BYTES: usize = 24 << 10;
/// Maximum number of rounds that accept writes at a time.
const MAX_OPEN_ROUNDS: usize = 32;
/// A round that takes this long may have delayed unrelated writes.
const SLOW_THRESHOLD: Duration = Duration::from_millis(250);
/// How long sharing stays suspended after a slow round.
const SUSPENSION: Duration = Duration::from_secs(10);

/// Error text for a write whose round was cancelled while it ran.
const CANCELLED_MESSAGE: &str = "the write was interrupted; it may still take effect";

/// The shared rounds of one reactor.
#[derive(Default)]
pub struct SharedRounds {
    open: RefCell<Vec<Rc<Round>>>,
    /// The start times of the running rounds, oldest first.
    running: RefCell<Vec<Instant>>,
    suspended_until: Cell<Option<Instant>>,
}

/// Writes share a round only if they agree on all of this.
#[derive(PartialEq, Eq)]
struct RoundKey {
    /// Sorted by node number.
    replicas: SmallVec<[NodeNumber; 8]>,
    level: ConsistencyLevel,
}

struct Round {
    key: RoundKey,
    /// The writes and, afterwards, their outcomes. `None` until a second connection joins, while they run, and if
    /// that was cancelled.
    batch: RefCell<Option<Batch>>,
    ended: Notify,
}

/// Ends a round when it is dropped, even if its connection is cancelled.
struct RoundGuard<'a> {
    rounds: &'a SharedRounds,
    round: Rc<Round>,
    running_since: Option<Instant>,
}

impl SharedRounds {
    fn is_suspended(&self, now: Instant) -> bool {
        self.suspended_until.get().is_some_and(|until| now < until)
            || self.running.borrow().first().is_some_and(|since| now - *since >= SLOW_THRESHOLD)
    }

    fn find_open(&self, key: &RoundKey) -> Option<Rc<Round>> {
        self.open.borrow().iter().find(|round| round.key == *key).cloned()
    }

    fn open(&self, key: RoundKey) -> Option<RoundGuard<'_>> {
        let mut open = self.open.borrow_mut();
        (open.len() < MAX_OPEN_ROUNDS).then(|| {
            let round = Rc::new(Round { key, batch: RefCell::new(None), ended: Notify::new() });
            open.push(Rc::clone(&round));
            RoundGuard { rounds: self, round, running_since: None }
        })
    }

    fn close(&self, round: &Rc<Round>) {
        self.open.borrow_mut().retain(|other| !Rc::ptr_eq(other, round));
    }
}

impl Drop for RoundGuard<'_> {
    fn drop(&mut self) {
        self.rounds.close(&self.round);
        if let Some(since) = self.running_since {
            let (mut running, now) = (self.rounds.running.borrow_mut(), Instant::now());
            if let Some(index) = running.iter().position(|other| *other == since) {
                running.remove(index);
            }
            if now - since >= SLOW_THRESHOLD {
                self.rounds.suspended_until.set(Some(now + SUSPENSION));
            }
        }
        self.round.ended.notify_waiters();
    }
}

impl Coordinator {
    /// If the only operation of `batch` is a plain write in a cluster, executes it together with those of the other
    /// connections that use `rounds`. It may instead leave the operation to [`Coordinator::execute`].
    pub async fn share_write(&self, rounds: &SharedRounds, batch: &mut Batch, input: &[u8]) {
        let is_write = matches!(batch.cell(0), Some(Operation { action: Action::Write { .. }, .. }));
        if let Some(cluster) = self.cluster.as_ref().filter(|_| is_write && batch.len() == 1 && batch.done() == 0) {
            Box::pin(SegmentRun::new(self, cluster, batch, input).run_shared(rounds)).await;
        }
    }
}

impl<'a> SegmentRun<'a> {
    async fn run_shared(mut self, rounds: &SharedRounds) {
        let Some(key) = self.round_key().filter(|_| !rounds.is_suspended(self.begun)) else { return };
        if let Some(round) = rounds.find_open(&key) {
            let index = self.join(rounds, &round);
            round.ended.notified().await;
            self.take_outcome(&round, index);
        } else if let Some(guard) = rounds.open(key) {
            self.lead(guard).await;
        }
        // Keeps the deadline, which has been running meanwhile.
        if self.batch.done() == 0 {
            Box::pin(self.run(1)).await;
        }
    }

    /// Returns which writes this one may share a round with, or `None` if it has to run alone.
    fn round_key(&self) -> Option<RoundKey> {
        let Operation { database, key, action: Action::Write { value, .. } } = self.batch.cell(0)? else { return None };
        let (batch, replica) = (&*self.batch, &self.coordinator.replica);
        let (key, value) = (batch.operand(key, self.input), batch.operand(value, self.input));
        let is_plain = batch.receipt().is_none() && batch.expected.is_none() && !batch.prefers_leaders;
        if !is_plain || !batch.is_routed || key.len() + value.len() > MAX_WRITE_BYTES {
            return None;
        }
        let cell = Replica::cell(database, key);
        let is_in_memory = matches!(replica.read_record(&cell, &[], &mut |_| ()), Ok(ReadResult::Done(_)));
        if !is_in_memory || self.coordinator.blockers(&cell).is_some() {
            return None;
        }
        let replicas = self.stable_replicas(replica.partition_of_cell(&cell))?;
        Some(RoundKey { replicas, level: batch.levels(0).write })
    }

    /// Returns the sorted replicas of `partition`, unless it is moving and so needs two quorums.
    fn stable_replicas(&self, partition: PartitionId) -> Option<SmallVec<[NodeNumber; 8]>> {
        let view = self.cluster.view();
        let placement = Some(view.placement(partition)).filter(|placement| !placement.is_moving())?;
        let mut replicas: SmallVec<_> = placement.nodes().collect();
        replicas.sort_unstable();
        Some(replicas)
    }

    /// Copies the write into `round`, and returns its index there.
    fn join(&self, rounds: &SharedRounds, round: &Rc<Round>) -> usize {
        let Some(Operation { database, key, action: Action::Write { value, expiry } }) = self.batch.cell(0) else {
            unreachable!("only plain writes have a round key");
        };
        let mut shared = round.batch.borrow_mut();
        let shared = shared.get_or_insert_with(|| self.new_shared_batch());
        let [key, value] = [key, value].map(|operand| shared.store(self.batch.operand(operand, self.input)));
        let index = shared.push(database, key, Action::Write { value, expiry });
        // The first connection's write is added last.
        if shared.len() + 1 >= MAX_ROUND_WRITES || shared.arena_bytes() >= MAX_ROUND_BYTES {
            rounds.close(round);
        }
        index
    }

    fn new_shared_batch(&self) -> Batch {
        let mut shared = Batch::default();
        shared.clear(self.batch.now());
        shared.set_levels(self.batch.levels(0));
        shared.allow_rerouting();
        if let Some(commit) = self.batch.commit_queue() {
            shared.set_commit_queue(commit);
        }
        shared
    }

    /// Lets the other ready connections join the round, and runs it if any has.
    async fn lead(&mut self, mut guard: RoundGuard<'_>) {
        let (rounds, round) = (guard.rounds, Rc::clone(&guard.round));
        yield_to_ready().await;
        if round.batch.borrow().is_none() {
            return;
        }
        // Polls the sockets once more. That costs a system call, which a single client is spared.
        tokio::task::yield_now().await;
        rounds.close(&round);
        let index = self.join(rounds, &round);
        let Some(mut shared) = round.batch.take() else { return };
        guard.running_since = Some(self.begun);
        rounds.running.borrow_mut().push(self.begun);
        let run = SegmentRun::new(self.coordinator, self.cluster, &mut shared, &[]);
        let mut run = SegmentRun { begun: self.begun, begun_ms: self.begun_ms, is_shared: true, ..run };
        Box::pin(run.run(index + 1)).await;
        drop(run);
        ClusterStats::add(&self.cluster.stats().shared_writes, shared.len() as u64);
        round.batch.replace(Some(shared));
        self.take_outcome(&round, index);
    }

    /// Runs the query of a round. Returns `None` if it is slow, so that each write still has time to run alone: a replica
    /// answers for all keys at once, and one of them may be locked there. The query has no side effects.
    pub(super) async fn prepare_shared(&mut self, operations: Range<usize>) -> Option<BatchSegment<'a>> {
        let until = self.begun + SLOW_THRESHOLD.min(self.cluster.options().timeout / 2);
        Box::pin(timeout_at(until, self.prepare(operations))).await.ok()
    }

    /// Copies the outcome of the write at `index` of an ended round, if it has one.
    fn take_outcome(&mut self, round: &Round, index: usize) {
        let mut shared = round.batch.borrow_mut();
        let Some(shared) = shared.as_mut() else {
            return self.batch.fail_operation(Failure::TimedOut(CANCELLED_MESSAGE.into()));
        };
        if index < shared.done() {
            let failure = shared.failure(index, index + 1).cloned();
            self.batch.push_outcome(failure.map_or_else(|| Ok(shared.outcome(index)), Err));
            self.batch.raise_position(shared.position());
            self.batch.traces().adopt(0, (shared.traces(), index));
        }
    }
}
