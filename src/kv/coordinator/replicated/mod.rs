//! Replicated execution: runs the operations of a batch in a cluster, in rounds of messages that all of them share.
//!
//! ```text
//! 1  read     query a majority's context (QUORUM-family writes), or the records of R replicas (reads and updates)
//! 2  answer   reads, from the merged record, once R replicas store it
//! 3  write    locally, under the key's lock, covering that context; then send the records to all other replicas, and in
//!             parallel forward writes of keys that this node does not store
//! 4  wait     until W replicas have acknowledged each write; replicas that never do get a hint
//! ```
//!
//! A batch runs in *segments*. A read that follows a write of its key starts a new segment, so that the operations
//! on one key take effect in order. Those on different keys have no order. A segment also ends before a plain
//! write that follows a read-modify-write of the same key, which a majority has to accept first.
//! One query per key serves all of a segment's writes to it, because all were received
//! before it began. A segment also ends early once it has read [`Threshold::SegmentReadBytes`] or written
//! [`Threshold::SegmentWrittenBytes`]; the next one queries the remaining keys again.
//!
//! Operations of several callers may share a segment (`coordinator/replicated/shared`).
//!
//! Writes that had no effect because the cluster changed meanwhile, and only those, are planned again
//! (`coordinator/replicated/replan.rs`). Operations that time out behind work that makes progress start again
//! (`coordinator/replicated/restart.rs`).
//!
//! A read-modify-write merges the majority's record with the local one and computes its result under the key's lock, so
//! updates on one coordinator never lose each other's effect.
//!
//! Invariant: an outcome is returned only once its local part is durable too: the batch's position covers it.
//! Invariant: all requests that become due together go to each member in at most one message at a time.
//!
//! Requests about whole databases are in `coordinator/scan/mod.rs` and `coordinator/global.rs`; forwarding of whole
//! commands is in `coordinator/forward/mod.rs`.

mod expiry;
mod in_flight;
mod large;
mod quorum_read;
mod read_round;
mod read_set;
mod read_snapshot;
mod receipt_recorder;
mod relay;
mod remote_writes;
mod replan;
mod restart;
mod segment;
mod shared;
mod strings;
#[cfg(test)]
pub(super) mod tests;
mod txn_log;
mod write_round;

use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Database, Epoch, PartitionId, slot_of};
use annulus_model::causality::{Context, Dot, RecordView};
use annulus_model::quorum::{ConsistencyLevel, QueryResult};
use futures_util::future::join;
use tokio::time::{Instant, sleep, timeout};

use crate::coordinator::cluster::{Cluster, ClusterStats, NodeOrder};
use crate::coordinator::large_copy::yield_after_copy;
use crate::coordinator::large_transfer::TransferPermit;
use crate::coordinator::leader::{MIN_TERM, OwnedKey};
use crate::coordinator::replicated::quorum_read::{CellRead, QuorumResult};
use crate::coordinator::replicated::read_round::RoundEnd;
use crate::coordinator::replicated::segment::{BatchSegment, LocalOp, OpPlan, segment_end};
use crate::coordinator::replicated::shared::{ALONE, LockedWrites};
use crate::coordinator::replicated::write_round::{LocalWrite, WriteRound};
use crate::coordinator::request::BatchRequest;
use crate::coordinator::{Batch, Coordinator, FETCH_KEYS, StallTimer};
use crate::peer::CallContext;
use crate::replica::{
    Action, Applied, Failure, LeaderContext, LockWaiter, Operation, Outcome, Replica, Replication, Repropose, Retry,
};
use crate::thresholds::Threshold;

pub(super) use read_round::decode_digest;
pub(super) use read_set::LeaderRead;
pub use read_snapshot::{ReadSnapshot, ReadSnapshotError};
pub(super) use relay::RelayedWrites;
pub(super) use segment::add_majority_hint;
pub(super) use shared::SharedRounds;
pub(super) use txn_log::TxnLogStates;

/// Error text for a write that other replicas may or may not have stored.
const DEPOSED_MESSAGE: &str = "the key's leader changed during the write; it may still take effect";

/// Pause before retrying members that failed while there is still time.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

impl Coordinator {
    /// Executes operations in order up to index `until`.
    pub(super) async fn replicate(&self, cluster: &Cluster, batch: &mut Batch, input: &[u8], until: usize) {
        while batch.done() < until {
            self.replicate_some(cluster, batch, input, until).await;
        }
    }

    /// Executes the next segment of the operations before `until`.
    pub(super) async fn replicate_some(&self, cluster: &Cluster, batch: &mut Batch, input: &[u8], until: usize) {
        if let Some(BatchRequest::GlobalRequest(database, global)) = batch.requests.get(batch.done()).copied() {
            return Box::pin(self.run_cluster_global(cluster, batch, input, database, global)).await;
        }
        let begun = batch.done();
        if batch.missing_values().is_some() {
            Box::pin(self.await_memory(batch, until)).await;
            if batch.done() > begun {
                return;
            }
            // The caller first checks whether later writes are still wanted.
            batch.segment_limit = Some(1);
        }
        // A write with the time at which a long batch has arrived would be older than the replicas accept.
        batch.refresh_time(&self.replica);
        let limit = batch.segment_limit.unwrap_or(Threshold::SegmentOperations.get());
        let end = segment_end(batch, input, until.min(begun + limit));
        self.replicate_segment(cluster, batch, input, end).await;
        // Without this limit, all remaining operations would be planned again for each large value.
        let fitting = if batch.done() < end { batch.done() - begun } else { limit };
        batch.segment_limit = Some((2 * fitting).clamp(1, Threshold::SegmentOperations.get()));
    }

    /// Executes the operations before `end` until their values are too large: at least one, unless that has to wait for memory.
    pub(in crate::coordinator) async fn replicate_segment(
        &self,
        cluster: &Cluster,
        batch: &mut Batch,
        input: &[u8],
        end: usize,
    ) {
        if let Some(progress) = &batch.progress {
            progress.record(Instant::now());
        }
        SegmentRun::new(self, cluster, batch, input).run(end).await;
    }
}

/// The execution of one segment of a batch in a cluster.
struct SegmentRun<'a> {
    coordinator: &'a Coordinator,
    cluster: &'a Cluster,
    batch: &'a mut Batch,
    /// The buffer that the requests arrived in.
    input: &'a [u8],
    begun: Instant,
    /// The machine's clock at the start.
    begun_ms: u64,
    tentative_read: Option<large::TentativeRead>,
    /// Large collections that this run has fetched itself.
    collections: Vec<(OwnedKey, TransferPermit)>,
    /// When a list scan that it waits for last made progress, or slow reads have ended, if that was after `begun`.
    own_progress: Option<Instant>,
    /// Whether a timeout has turned out to be final.
    has_given_up: bool,
    /// Whether it has waited for followers to catch up.
    has_repaired: bool,
    /// Whether an operation that needs a locked key or a list scan ends the segment instead of waiting, because earlier writes are not sent yet.
    stops_at_lock: bool,
    /// Whether this is a shared round, whose callers finish what it leaves.
    is_shared: bool,
    /// The writes that have met a lock in a shared message.
    locked_writes: Option<Box<LockedWrites>>,
    /// Keeps the next transaction from locking a key that this run has waited for.
    lock_waiter: Option<LockWaiter>,
    /// Makes a leader that steps down wait for the results that this run has computed.
    update_guard: Option<Arc<()>>,
}

/// The operation being executed.
#[derive(Clone, Copy)]
struct CurrentOp {
    index: usize,
    operation: Operation,
    local: LocalOp,
}

impl<'a> SegmentRun<'a> {
    fn new(coordinator: &'a Coordinator, cluster: &'a Cluster, batch: &'a mut Batch, input: &'a [u8]) -> Self {
        let begun = Instant::now();
        let begun_ms = coordinator.replica.clock().system_time_ms();
        let collections = Vec::new();
        SegmentRun {
            coordinator,
            cluster,
            batch,
            input,
            begun,
            begun_ms,
            tentative_read: None,
            collections,
            own_progress: None,
            has_given_up: false,
            has_repaired: false,
            stops_at_lock: false,
            is_shared: false,
            locked_writes: None,
            lock_waiter: None,
            update_guard: None,
        }
    }

    /// Executes the operations before `end`: at least one, unless that has to wait for memory.
    async fn run(&mut self, end: usize) {
        let first = self.batch.done();
        while let Some(epoch) = self.run_in_epoch(end).await
            && self.batch.done() == first
        {
            if self.is_past_deadline() && !Box::pin(self.restart(first..end)).await {
                let failure = self.deadline_error();
                self.batch.push_outcome(Err(failure));
                break;
            }
            if self.tentative_read.is_none() {
                self.cluster.await_view_after(epoch).await;
            }
        }
        self.finish(first).await;
    }

    /// Completes the operations from `first` on that have outcomes.
    async fn finish(&mut self, first: usize) {
        if let Some(locked) = self.locked_writes.take_if(|_| !self.is_shared) {
            Box::pin(self.finish_locked_writes(*locked)).await;
        }
        if self.batch.failure(first, self.batch.done()).is_some() && !self.batch.is_recovery {
            Box::pin(self.coordinator.roles().txns.explain_timeouts(self.batch, self.input, first)).await;
        }
    }

    /// Executes the operations before `end`. If a partition's placement changes meanwhile, or they start again, returns the epoch
    /// that they were planned in; the rest must then be planned again.
    async fn run_in_epoch(&mut self, end: usize) -> Option<Epoch> {
        let mut segment = self.prepare(self.batch.done()..end).await;
        let mut moved = None;
        let mut writes = WriteRound::new(self.cluster, segment.terms);
        writes.is_shared = self.isolates(&segment);
        let mut elsewhere = Vec::new();
        let first = self.batch.done();
        let held = self.batch.arena_bytes();
        for (index, plan) in (first..).zip(std::mem::take(&mut segment.plans)) {
            if index < self.batch.done() {
                continue;
            }
            // One answer may serve many reads of a key.
            let has_read_enough = self.batch.arena_bytes() - held >= Threshold::SegmentReadBytes.get();
            if index > first && (has_read_enough || writes.records().len() >= Threshold::SegmentWrittenBytes.get()) {
                break;
            }
            let Some(operation) = self.batch.cell(index) else { break };
            self.stops_at_lock = index > first || writes.is_shared;
            let outcome = match plan {
                Ok(OpPlan::Remote(_)) if segment.is_late => Err(self.deadline_error()),
                Ok(OpPlan::Remote(members)) => {
                    elsewhere.push((index, members));
                    Ok(Outcome::Pending)
                }
                Ok(OpPlan::Local(local)) => {
                    let outcome = self.execute_op(&segment, CurrentOp { index, operation, local }, &mut writes).await;
                    outcome.map_err(|failure| self.reroute_or_fail(&operation, local.partition, failure))
                }
                Err(failure) => Err(failure),
            };
            let outcome = match self.fallback_coordinators(&segment, &operation, &outcome) {
                Some(members) => {
                    elsewhere.push((index, members));
                    Ok(Outcome::Pending)
                }
                None => outcome,
            };
            let outcome = match outcome {
                Err(Failure::Deposed) if self.is_past_deadline() => Err(self.deadline_error()),
                Err(Failure::Locked | Failure::Retry(Retry::Alone)) if writes.is_shared => {
                    self.batch.skip_caller();
                    continue;
                }
                Err(Failure::Locked) if self.stops_at_lock => break,
                outcome => outcome,
            };
            let has_waited = outcome.as_ref().is_err_and(Failure::is_timeout) && !writes.is_shared;
            let is_outdated = matches!(outcome, Err(Failure::Moved | Failure::Deposed)) && !segment.is_late;
            // This operation and the following ones are planned again with the current placement and ballot.
            if is_outdated || has_waited && Box::pin(self.restart(index..end)).await {
                moved = Some(segment.terms.epoch);
                break;
            }
            // Later operations must not overtake it.
            let is_rerouted = matches!(outcome, Err(Failure::NotFirst | Failure::Retry(Retry::Long)));
            self.batch.push_outcome(outcome);
            if is_rerouted {
                break;
            }
        }
        self.end_segment(first, writes, elsewhere).await;
        moved
    }

    /// Replicates or forwards the writes of the operations from `first` on.
    async fn end_segment(&mut self, first: usize, writes: WriteRound<'_>, elsewhere: Vec<(usize, NodeOrder)>) {
        let epoch = writes.epoch();
        let passed: Vec<usize> = elsewhere.iter().map(|(index, _)| *index).collect();
        if !writes.is_empty() {
            self.record_start_of_writes();
        }
        let unfinished = self.replicate_writes(writes, elsewhere).await;
        if !unfinished.is_empty() {
            Box::pin(self.replan_writes(epoch, unfinished)).await;
        }
        // Forwarded operations are counted by the node that executes them.
        let own = (first..self.batch.done()).filter(|index| !passed.contains(index));
        self.cluster.stats().quorums.record(self.batch, own);
    }

    /// Returns the members to forward a plain write to after the local store has failed it. The local record may be
    /// corrupt.
    fn fallback_coordinators(
        &self,
        segment: &BatchSegment<'_>,
        operation: &Operation,
        outcome: &Result<Outcome, Failure>,
    ) -> Option<NodeOrder> {
        let is_plain = matches!(operation.action, Action::Write { .. } | Action::Delete);
        if !matches!(outcome, Err(Failure::Storage(_))) || !is_plain || self.batch.is_routed {
            return None;
        }
        let placement = segment
            .view
            .topology
            .placement_at(slot_of(operation.database, self.batch.operand(operation.key, self.input)));
        let mut members = self.cluster.coordinators(placement);
        members.retain(|node| *node != self.cluster.me());
        Some(members).filter(|members| !members.is_empty())
    }

    /// Plans the operations, which are either the next ones or earlier ones being retried, and runs their read round.
    async fn prepare(&mut self, operations: impl ExactSizeIterator<Item = usize> + Clone) -> BatchSegment<'a> {
        let is_replan = operations.clone().next().is_some_and(|first| first < self.batch.done());
        let mut deposed = 0;
        let mut has_failed = false;
        let mut expiry_time = None;
        let mut confirm_until = None;
        loop {
            let mut segment = self.plan_segment(operations.clone(), deposed > 0, has_failed, is_replan);
            if segment.has_updates && self.cluster.handover().is_pending() {
                drop(segment);
                Box::pin(self.cluster.await_handover()).await;
                continue;
            }
            if let Some(partition) = segment.needs_leadership
                && !self.is_past_deadline()
                && !self.batch.is_recovery
            {
                drop(segment);
                Box::pin(self.take_leadership(partition)).await;
                continue;
            }
            if !segment.unrecovered.is_empty() && !self.is_past_deadline() {
                let partitions = std::mem::take(&mut segment.unrecovered);
                drop(segment);
                Box::pin(self.recover(partitions, &mut deposed)).await;
                continue;
            }
            // The read round has no side effects, so it can be restarted.
            let end = self.read_replicas(&mut segment).await;
            if end == RoundEnd::Answered && segment.reads.iter().any(CellRead::is_deposed) && !self.is_past_deadline() {
                drop(segment);
                self.back_off(&mut deposed).await;
                continue;
            }
            if end == RoundEnd::Answered && self.may_need_transfer(&segment) {
                let Some(left) = Box::pin(self.await_transfers(segment)).await else { continue };
                segment = left;
            }
            self.isolate_slow_reads(&mut segment);
            let stale_keys = self.keys_to_repropose(&segment);
            if !stale_keys.is_empty() && !self.is_past_deadline() {
                drop(segment);
                self.repropose(stale_keys).await;
                continue;
            }
            let expired_keys = self.unconfirmed_expiries(&mut segment, &mut expiry_time);
            if !expired_keys.is_empty()
                && let Some(until) = self.confirmation_deadline(&mut confirm_until)
            {
                drop(segment);
                Box::pin(self.confirm_expiries(expired_keys, until)).await;
                continue;
            }
            // A member that refused or lost its connection may answer shortly.
            if segment.reads.iter().any(CellRead::has_timed_out) && Instant::now() + RETRY_PAUSE < self.deadline() {
                has_failed = true;
                drop(segment);
                sleep(RETRY_PAUSE).await;
                continue;
            }
            if end == RoundEnd::Answered {
                self.finish_read_round(&mut segment, &expired_keys);
                return segment;
            }
        }
    }

    /// Plans one attempt at `operations`. `has_failed` indicates that a read of an earlier one has timed out.
    fn plan_segment(
        &mut self,
        operations: impl ExactSizeIterator<Item = usize>,
        was_deposed: bool,
        has_failed: bool,
        is_replan: bool,
    ) -> BatchSegment<'a> {
        let mut segment = self.new_segment();
        segment.was_deposed = was_deposed;
        // A refusal does not name the promised ballot, so after repeated refusals all replicas are asked for theirs.
        segment.reads_all_replicas =
            (self.batch.repropose == Repropose::Always || self.batch.refusals > 1) && !has_failed;
        segment.is_replan = is_replan;
        segment.plan(self.coordinator, self.batch, self.input, operations);
        segment
    }

    /// Runs the read round, unless the segment has to be planned again with other replicas.
    async fn read_replicas(&mut self, segment: &mut BatchSegment<'a>) -> RoundEnd {
        if segment.awaits_connection {
            self.cluster.await_view_after(segment.terms.epoch).await;
            return RoundEnd::Outdated;
        }
        if !segment.reads_all_replicas {
            return self.run_read_round(segment).await;
        }
        let cluster = self.cluster;
        let awaited = segment.working_replicas();
        let mut round = Box::pin(self.run_read_round(segment));
        loop {
            match timeout(RETRY_PAUSE, &mut round).await {
                Ok(end) => return end,
                Err(_) if awaited.iter().any(|node| cluster.is_hung(*node)) => return RoundEnd::Outdated,
                Err(_) => {}
            }
        }
    }

    fn finish_read_round(&self, segment: &mut BatchSegment<'a>, expired_keys: &[OwnedKey]) {
        if !expired_keys.is_empty() {
            self.fail_unconfirmed(segment);
        }
        // After a process pause the answers may be outdated.
        segment.is_late = !segment.reads.is_empty() && self.is_past_deadline();
    }

    fn new_segment(&self) -> BatchSegment<'a> {
        let view = self.cluster.view();
        let time = self.coordinator.replica.clock().hlc_now();
        let terms = CallContext { epoch: view.topology.epoch(), time, now: self.begun, deadline: self.deadline() };
        BatchSegment::new(self.cluster, view, terms)
    }

    /// Has the leaders of `keys` repropose them, or pauses if that fails.
    async fn repropose(&self, keys: Vec<OwnedKey>) {
        if let Err(failure) = self.coordinator.repropose(self.cluster, keys).await {
            tracing::debug!(%failure, "cannot reconcile keys that differ between replicas now");
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Takes over the leadership of partition `partition`, or pauses if that fails.
    async fn take_leadership(&self, partition: PartitionId) {
        if let Err(failure) = self.coordinator.roles().leader.take_leadership(partition).await {
            tracing::warn!(%failure, "cannot become the leader of a partition");
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Recovers the transaction logs of `partitions`, or pauses if that fails.
    async fn recover(&self, mut partitions: Vec<PartitionId>, deposed: &mut usize) {
        partitions.sort_unstable();
        partitions.dedup();
        match self.coordinator.recover(self.cluster, partitions, self.batch.commit_queue()).await {
            Ok(()) => {}
            Err(Failure::Deposed) => self.back_off(deposed).await,
            Err(failure) => {
                tracing::debug!(%failure, "cannot recover the previous leader's transaction log now");
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Counts that this node was `deposed`, and backs off from the second time on, so that two competing leaders each
    /// make progress.
    async fn back_off(&self, deposed: &mut usize) {
        *deposed += 1;
        if *deposed > 1 {
            sleep(MIN_TERM + Duration::from_millis(self.coordinator.replica.next_random() % 100)).await;
        }
    }

    /// The keys whose merged record some replicas refuse, or whose elements are missing locally.
    fn keys_to_repropose(&self, segment: &BatchSegment<'_>) -> Vec<(Database, Vec<u8>)> {
        let is_unsettled =
            |read: &&CellRead| read.has_missing_elements || read.needs_reproposal && read.has_timed_out();
        let stale_keys = segment.reads.iter().filter(is_unsettled);
        stale_keys.map(|read| (read.database, self.batch.operand(read.key, self.input).to_vec())).collect()
    }

    fn deadline(&self) -> Instant {
        self.begun + self.cluster.options().timeout
    }

    /// Whether the deadline has passed, after which nothing more may be written. Also checks the machine's clock,
    /// because timers do not count time spent suspended.
    fn is_past_deadline(&self) -> bool {
        let options = self.cluster.options();
        Instant::now() >= self.deadline() || self.wall_elapsed() > options.timeout + options.max_skew
    }

    /// The elapsed time by the machine's clock.
    fn wall_elapsed(&self) -> Duration {
        Duration::from_millis(self.coordinator.replica.clock().system_time_ms().saturating_sub(self.begun_ms))
    }

    /// The error for an operation that was not executed because its deadline had passed.
    #[cold]
    fn deadline_error(&self) -> Failure {
        let waited = self.begun.elapsed().max(self.wall_elapsed()).as_millis();
        Failure::not_executed(format!("the command could not start within {waited} ms; it was not executed"))
    }

    /// Replicates the written records and forwards the writes of keys stored `elsewhere`, while the local WAL is
    /// written. Returns the operations that have to be executed again.
    async fn replicate_writes(&mut self, mut writes: WriteRound<'_>, elsewhere: Vec<(usize, NodeOrder)>) -> Vec<usize> {
        (self.stops_at_lock, self.lock_waiter) = (false, None);
        let update_guard = self.update_guard.take();
        if writes.is_empty() && elsewhere.is_empty() {
            return Vec::new();
        }
        self.batch.drop_unreserved_fetch(self.coordinator.client_memory());
        yield_after_copy(writes.records().len()).await;
        if let Some(commit) = self.batch.commit_queue() {
            commit.start_commit(self.batch.position());
        }
        let as_of = writes.epoch();
        let (mut unfinished, passed) = match elsewhere.is_empty() {
            true => (writes.finish().await, Vec::new()),
            false => Box::pin(join(writes.finish(), self.forward_writes(elsewhere, as_of))).await,
        };
        if unfinished.late.is_some() {
            Box::pin(self.resend_late_writes(&mut unfinished)).await;
        }
        if let Some(mut locked) = unfinished.locked {
            locked.update_guard.clone_from(&update_guard);
            self.locked_writes = Some(locked);
        }
        drop(update_guard);
        for (index, failure) in unfinished.failed {
            self.batch.set_outcome(index, Err(failure));
        }
        for write in unfinished.deposed {
            if !Box::pin(self.repropose_write(&write)).await {
                let failure = Failure::TimedOut(DEPOSED_MESSAGE.into());
                write.indexes.iter().for_each(|index| self.batch.set_outcome(*index, Err(failure.clone())));
            }
        }
        let mut again = unfinished.flushed;
        for (index, outcome) in passed {
            match outcome {
                Err(Failure::NotFirst) => self.defer_retry(index, &mut again),
                outcome => self.batch.set_outcome(index, outcome),
            }
        }
        if let Some(commit) = self.batch.commit_queue() {
            commit.throttle().await;
        }
        again
    }

    /// Executes one operation after its read round, and adds any written record to the write round.
    async fn execute_op(
        &mut self,
        segment: &BatchSegment<'_>,
        turn: CurrentOp,
        writes: &mut WriteRound<'_>,
    ) -> Result<Outcome, Failure> {
        let CurrentOp { index, operation, local: LocalOp { read, .. } } = turn;
        let replica = &self.coordinator.replica;
        let learned = read.map(|read| segment.reads[read].result()).transpose();
        let is_update = self.batch.is_routed && matches!(operation.action, Action::Change(..));
        let learned = learned.map_err(|failure| if is_update { as_not_executed(failure) } else { failure })?;
        // Late data must reach neither the client nor the command's next phase, which might write it.
        if segment.is_late && Instant::now() >= self.deadline() {
            return Err(self.deadline_error());
        }
        if let Some(QuorumResult::Record(record, time)) = learned {
            let mut work = self.batch.workspace(self.input);
            work.now = replica.clock().expiry_time_at(work.now, time);
            match replica.read_outcome(&operation, &record.view(), work) {
                // Like a lock, it would make the other callers wait.
                Some(Err(Failure::Retry(Retry::Large))) if self.is_shared => return Err(ALONE),
                // It would hold up the writes that are not sent yet.
                Some(Err(Failure::Retry(Retry::Large))) if !writes.is_empty() => return Err(Failure::Locked),
                // The elements are stored in separate cells.
                Some(Err(Failure::Retry(Retry::Large))) => {
                    let confirms_expiry = read.is_some_and(|read| segment.reads[read].confirms_expiry);
                    return Box::pin(self.read_large(turn, &record.view(), confirms_expiry)).await;
                }
                Some(outcome) => return outcome,
                None => {}
            }
        }
        if segment.is_late {
            return Err(self.deadline_error());
        }
        let nothing = Context::new();
        let level = self.batch.levels(index).write;
        let deletes = matches!(operation.action, Action::Delete);
        let (context, acknowledged, digest) = match learned {
            // This node is among those that answered, so nothing new is written unless a write has arrived since.
            Some(QuorumResult::Contexts(contexts)) if contexts.is_already_deleted && deletes => {
                (&nothing, &nothing, Some(contexts.merged))
            }
            Some(QuorumResult::Contexts(contexts)) => (contexts.context, &nothing, deletes.then_some(contexts.merged)),
            // A majority, including this node, already stores what was read.
            Some(QuorumResult::Record(record, _)) if is_at_most_a_majority(level) => {
                (&nothing, &record.view().context(), None)
            }
            // An operation with a context token supplies its own context.
            Some(QuorumResult::Record(..)) | None => (&nothing, &nothing, None),
        };
        let leadership = read.and_then(|read| segment.reads[read].leadership(self.batch.repropose));
        let offset = writes.records().len();
        let expected = self.batch.expected;
        let epoch = segment.terms.epoch;
        let record = writes.records();
        let is_quorum = read.is_some() || level.has_query();
        let replication = Replication { context, digest, acknowledged, record, expected, epoch, is_quorum };
        let outcome = self.apply_locally(turn, replication, leadership).await;
        if deletes {
            drop_redundant_delete(learned, level, writes.records(), offset);
        }
        if writes.records().len() > offset {
            self.add_write(segment, turn, level, offset, writes);
        }
        outcome
    }

    /// Adds the record that an operation has appended at `offset` to the write round.
    fn add_write(
        &self,
        segment: &BatchSegment<'_>,
        turn: CurrentOp,
        level: ConsistencyLevel,
        offset: usize,
        writes: &mut WriteRound<'_>,
    ) {
        let CurrentOp { index, operation, local: LocalOp { cell, partition, read } } = turn;
        let replica = &self.coordinator.replica;
        ClusterStats::add(&self.cluster.stats().writes, 1);
        let key = self.batch.operand(operation.key, self.input);
        let fence = replica.gc().fence(partition);
        let has_queried = read.is_some();
        let record = writes.records().get(offset..).unwrap_or_default();
        let origin = replica.origin_of(record, self.cluster.options().max_skew);
        let database = operation.database;
        let written = LocalWrite { index, cell, database, key, offset, level, fence, origin, has_queried };
        writes.add(&written, || segment.view.requirement(level, partition));
        if let Some(receipt) = self.batch.receipt_of(index) {
            writes.track_in_receipt(receipt, index);
        }
    }

    /// Applies one operation to the local replica, and appends the record to replicate.
    async fn apply_locally(
        &mut self,
        turn: CurrentOp,
        mut replication: Replication<'_>,
        leadership: Option<LeaderContext<'_>>,
    ) -> Result<Outcome, Failure> {
        let mut stall_timer = StallTimer::default();
        loop {
            if self.batch.has_relative_ttl(turn.index) {
                // Earlier operations may still be forwarded or planned again.
                self.batch.refresh_time_from(&self.coordinator.replica, 0);
            }
            if leadership.is_some() && self.update_guard.is_none() {
                self.update_guard = Some(self.coordinator.roles().leader.update_guard());
            }
            let operation = self.batch.cell(turn.index).unwrap_or(turn.operation);
            let mut work = self.batch.workspace(self.input);
            work.replication = Some(replication.reborrow());
            work.leader = leadership;
            work.scratch.traces.current = turn.index;
            let applied = self.coordinator.replica.apply(&operation, work);
            match applied {
                Applied::Done { outcome, position } => {
                    self.batch.expected = None;
                    self.batch.raise_position(position);
                    return Ok(outcome);
                }
                Applied::Failed { failure: Failure::Locked, .. } if !self.stops_at_lock => {
                    // The transaction may be waiting for this node to step down.
                    self.update_guard = None;
                    Box::pin(self.await_unlock(&turn.operation, replication.is_quorum)).await?;
                }
                Applied::Failed { failure, position } => {
                    self.batch.raise_position(position);
                    return Err(failure);
                }
                Applied::Cold => self.fetch_cold_from(turn.index).await?,
                Applied::Busy if self.leaves_stall_to_callers() => return Err(ALONE),
                Applied::Busy => self.coordinator.io.await_admission(&mut stall_timer).await?,
            }
            if self.is_past_deadline() {
                return Err(self.deadline_error());
            }
        }
    }

    /// Leaves an operation to another replica if this node's store has failed it, and others coordinate in its place.
    #[cold]
    fn reroute_or_fail(&self, operation: &Operation, partition: PartitionId, failure: Failure) -> Failure {
        if !matches!(failure, Failure::Storage(_)) {
            return failure;
        }
        self.coordinator.roles().leader.report_store_failure();
        if !self.batch.is_routed || !self.cluster.avoids_own_disk(self.cluster.view().placement(partition)) {
            return failure;
        }
        // A read would be planned for this node again.
        if operation.action.is_write() { Failure::Moved } else { Failure::NotFirst }
    }

    /// Waits for the transaction that has locked the key of `operation`.
    async fn await_unlock(&mut self, operation: &Operation, is_quorum: bool) -> Result<(), Failure> {
        let cell = Replica::cell(operation.database, self.batch.operand(operation.key, self.input));
        self.lock_waiter = None;
        self.lock_waiter = self.coordinator.roles().txns.await_unlock(&cell, is_quorum, self.deadline()).await?;
        Ok(())
    }

    /// Fetches the record of operation `index`, together with the cold records of the operations after it.
    async fn fetch_cold_from(&mut self, index: usize) -> Result<(), Failure> {
        let cold = self.batch.cold_keys(&self.coordinator.replica, self.input, index..index + FETCH_KEYS);
        self.batch.fetched = match self.coordinator.replica.large_store().has_list_scan_for(&cold) {
            true => Box::pin(self.await_list_scan(cold)).await?,
            false => self.coordinator.io.fetch_first(cold).await?,
        };
        Ok(())
    }
}

/// Adds to the timeout of an update's read that it has had no effect.
fn as_not_executed(failure: Failure) -> Failure {
    match failure {
        Failure::TimedOut(timeout) if !timeout.has_no_effect => {
            Failure::not_executed(format!("{timeout}; the command was not executed"))
        }
        other => other,
    }
}

/// Drops the record of a delete, which starts at offset `before`, if a majority already knows all of it. A replica that
/// is still receiving the key would mistake the old record for a late one and refuse it.
fn drop_redundant_delete(
    learned: Option<QuorumResult<'_>>,
    level: ConsistencyLevel,
    records: &mut Vec<u8>,
    before: usize,
) {
    let Some(QuorumResult::Contexts(QueryResult { context: seen, merged: reported, is_already_deleted: true })) =
        learned
    else {
        return;
    };
    let is_known = |entry: Dot| entry.time <= reported.floor || seen.covers(entry);
    let record = RecordView::decode(records.get(before..).unwrap_or_default());
    if is_at_most_a_majority(level) && record.is_ok_and(|record| record.entries().all(is_known)) {
        records.truncate(before);
    }
}

/// Whether a majority always satisfies `level`, whatever the replication factor.
pub(super) fn is_at_most_a_majority(level: ConsistencyLevel) -> bool {
    matches!(
        level,
        ConsistencyLevel::One | ConsistencyLevel::LocalOne | ConsistencyLevel::Two | ConsistencyLevel::Quorum
    )
}
