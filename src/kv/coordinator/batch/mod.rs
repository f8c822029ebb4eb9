//! The batch: the operations of the commands that one connection had ready, with their bytes and outcomes.
//!
//! It has three nested parts. Commands see the [`BatchPlan`] while they are planned, and the [`BatchResults`] (the plan
//! and its outcomes) while they write their replies. The coordinator sees the whole batch, which also stores its
//! progress.
//!
//! Invariant: every vector here is cleared and reused, so a batch of hot commands allocates nothing in a steady state.
//!
//! Operations are executed in order. Outcomes remain until [`Batch::clear`], so a command that plans more operations
//! after seeing its first outcomes finds all of them.

mod memory;
mod plan;
mod results;
mod sharing;

pub use memory::{BatchMark, BatchMemory};
pub use plan::{BatchPlan, ConsistencyLevels, ExternalFuture, PhaseState};
pub use results::{BatchResults, LookupCounts};

use std::ops::{Deref, DerefMut, Range};
use std::sync::Arc;

use annulus_base::types::{Database, NodeNumber};
use annulus_model::causality::Ballot;
use annulus_model::quorum::CellDigest;
use annulus_storage::{Access, Fetched};

use crate::coordinator::receipt::Receipt;
use crate::coordinator::request::{BatchRequest, cell_operations};
use crate::coordinator::{CommandProgress, CommitQueue, TxnView};
use crate::planted::Bug;
use crate::replica::{
    Action, CollectionSnapshot, ExclusiveTxn, KeySet, Moment, Replica, Repropose, Scratch, Workspace, WriteTraces,
};

/// What a batch does with an update of a collection that has to be transferred first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum OnTransfer {
    /// It waits for the repair, for as long as that makes progress.
    #[default]
    Wait,
    /// It fails with [`NotFirst`](crate::replica::Failure::NotFirst), so that its sender retries it unbatched: other clients'
    /// commands share the batch.
    Reroute,
    /// It fails with [`crate::replica::Retry::Transfer`], as does every update of a large collection. The caller has those repaired.
    Skip,
    /// It fetches the elements itself: the batch is the repair.
    Fetch,
}

/// A read answer that arrived with a forwarded command.
#[derive(Clone, Debug)]
pub(crate) struct PiggybackedRead {
    /// The member that answered.
    pub(crate) node: NodeNumber,
    /// The ballot that it had promised.
    pub(crate) ballot: Ballot,
    pub(crate) digest: CellDigest,
}

/// Maximum memory for keys that a batch retains between commands.
const KEYS_KEPT_BYTES: usize = 64 << 10;

/// Operations, their outcomes, and the coordinator's progress through them.
#[derive(Default)]
pub struct Batch {
    results: BatchResults,
    /// Records read from disk for the next operations.
    pub(super) fetched: Vec<Fetched>,
    /// Maximum number of operations in the next segment. Reduced when recent values were large.
    pub(super) segment_limit: Option<usize>,
    /// The keys of a multi-key command; empty between such commands.
    keys: KeySet,
    scratch: Scratch,
    /// The commit queue of the reactor that executes the batch.
    commit_queue: Option<Arc<CommitQueue>>,
    /// When updated keys are also reproposed.
    pub(super) repropose: Repropose,
    /// How often replicas have refused the reproposal because of its ballot.
    pub(super) refusals: u8,
    /// Whether the batch is part of a transaction log recovery. If so, it neither waits for a recovery nor takes over
    /// leadership.
    pub(super) is_recovery: bool,
    pub(super) on_transfer: OnTransfer,
    /// If several clients share the batch, the index of the first operation of each.
    callers: Vec<usize>,
    /// See [`Batch::prefer_leaders`].
    pub(super) prefers_leaders: bool,
    /// See [`Batch::mark_forwarded`].
    is_forwarded: bool,
    /// Set if the caller waits for as long as the operations make progress, and has to be told of that.
    pub(super) progress: Option<CommandProgress>,
    /// See [`Batch::use_client_memory`].
    pub(super) uses_client_memory: bool,
    /// The bytes of values that its caller keeps from earlier batches, and that its reservation has to cover too.
    pub(super) kept_value_bytes: usize,
    /// See [`Batch::take_read_by_key`].
    pub(super) has_read_by_key: bool,
    /// Reads piggybacked on forwarded commands, by operation index.
    pub(super) piggybacks: Vec<(usize, PiggybackedRead)>,
    /// The receipt, if one was requested, and the index of the first operation that it covers.
    receipt: Option<(usize, Arc<Receipt>)>,
    memory: BatchMemory,
}

/// The next request of a batch.
pub(super) struct NextRequest<'a> {
    pub(super) request: &'a BatchRequest,
    /// The exclusive lock, if the batch holds it.
    pub(super) exclusive: Option<&'a ExclusiveTxn>,
    /// The buffers for executing the request.
    pub(super) work: Workspace<'a>,
}

impl Deref for Batch {
    type Target = BatchResults;

    fn deref(&self) -> &BatchResults {
        &self.results
    }
}

impl DerefMut for Batch {
    fn deref_mut(&mut self) -> &mut BatchResults {
        &mut self.results
    }
}

impl Batch {
    /// Creates an internal batch that applies `action` to each key. The keys are copied into its arena.
    pub(super) fn for_keys<'a>(
        now: Moment,
        levels: ConsistencyLevels,
        keys: impl IntoIterator<Item = (Database, &'a [u8])>,
        action: Action,
    ) -> Batch {
        let mut batch = Batch::default();
        batch.clear(now);
        batch.set_levels(levels);
        for (database, key) in keys {
            let key = batch.store(key);
            batch.push(database, key, action);
        }
        batch
    }

    /// Removes all operations and outcomes. New operations are evaluated at the time `now`.
    pub fn clear(&mut self, now: impl Into<Moment>) {
        self.results.plan.reset(now.into());
        self.results.reset();
        self.fetched.clear();
        self.segment_limit = None;
        self.repropose = Repropose::IfNeeded;
        self.receipt = None;
        self.memory = BatchMemory::default();
        self.piggybacks.clear();
        self.callers.clear();
        self.scratch.traces.clear();
        self.prefers_leaders = false;
        self.is_forwarded = false;
        self.progress = None;
        self.uses_client_memory = false;
        self.kept_value_bytes = 0;
        self.on_transfer = OnTransfer::Wait;
        self.limit_work(false);
    }

    /// Plans and evaluates the operations from now on at `now`.
    pub fn set_time(&mut self, now: Moment) {
        let now = if Bug::keeps_arrival_time() { self.now() } else { now };
        self.results.plan.set_now(now);
    }

    /// Begins the next command or `MULTI` block of a pipeline that runs as one transaction on `view`.
    pub fn begin_unit(&mut self, view: &mut impl TxnView) {
        self.results.plan.unit_us = None;
        view.begin_unit();
    }

    /// Runs the remaining operations at the present time. Call it after a wait: other clients may have seen keys expire.
    pub fn refresh_time(&mut self, replica: &Replica) {
        let first = self.done();
        self.refresh_time_from(replica, first);
    }

    /// Begins an attempt at a transaction, whose random numbers depend only on `seed`.
    pub fn begin_attempt(&mut self, seed: u64) {
        self.results.plan.draws = Some(seed.into());
    }

    /// Ends an attempt at a transaction, during which time has stood still.
    pub fn end_attempt(&mut self, replica: &Replica) {
        self.results.plan.draws = None;
        self.set_time(replica.clock().time_after_txn(self.now()));
    }

    /// Sets whether an operation fails if it would take long ([`crate::replica::Failure::is_long`]), and forgets any that has. Returns the previous setting.
    #[inline]
    pub fn limit_work(&mut self, is_enabled: bool) -> bool {
        let limit = &mut self.scratch.work_limit;
        (limit.is_exceeded, limit.snapshot, limit.total_bytes) = (false, None, None);
        limit.steps = 0;
        std::mem::replace(&mut limit.is_enabled, is_enabled)
    }

    /// Lets operations build large results. They must run on a thread of their own, in a transaction.
    pub fn allow_builds(&mut self, is_allowed: bool) {
        (self.scratch.work_limit.may_build, self.results.plan.may_build) = (is_allowed, is_allowed);
    }

    /// Like [`Batch::limit_work`], and also limits the operations together. Any of them may then fail, so the caller
    /// must be able to roll back all.
    pub fn limit_txn_work(&mut self, is_enabled: bool) -> bool {
        let was_enabled = self.limit_work(is_enabled);
        self.scratch.work_limit.total_bytes = is_enabled.then_some(0);
        was_enabled
    }

    /// Has the next read of a large collection fail as a long one beyond this many bytes of chunks.
    pub(in crate::coordinator) fn begin_limited_read(&mut self, bytes: usize) {
        self.scratch.work_limit.reserved_limit = self.uses_client_memory.then_some(bytes);
    }

    /// Returns whether that read has failed only because of this limit, and then forgets its failure.
    pub(in crate::coordinator) fn end_limited_read(&mut self, is_long: bool) -> bool {
        let limit = &mut self.scratch.work_limit;
        let is_cause = limit.reserved_limit.take().is_some() && is_long;
        if is_cause {
            (limit.is_exceeded, limit.snapshot) = (false, None);
        }
        is_cause
    }

    /// Whether an operation fails if it would take long.
    #[inline]
    #[must_use]
    pub fn limits_work(&self) -> bool {
        self.scratch.work_limit.is_enabled
    }

    /// Whether an operation has failed because it would take long.
    #[inline]
    #[must_use]
    pub fn has_long_operation(&self) -> bool {
        self.scratch.work_limit.is_exceeded
    }

    /// Takes the collection that the last long operation has found, if that only reads. The later operations count their
    /// steps from zero, because its command leaves the reactor.
    pub fn take_snapshot(&mut self) -> Option<Box<CollectionSnapshot>> {
        self.scratch.work_limit.steps = 0;
        self.scratch.work_limit.snapshot.take()
    }

    /// Whether a command has had to read its keys at different instants since the last call.
    pub fn take_read_by_key(&mut self) -> bool {
        std::mem::take(&mut self.has_read_by_key)
    }

    /// Marks the batch as possibly containing commands of several clients. A command that would wait for a collection
    /// transfer is returned to its sender.
    pub fn mark_shared(&mut self) {
        self.on_transfer = OnTransfer::Reroute;
    }

    /// Marks the batch as that of another node's request, which is cancelled if its connection closes. Without `progress`, that
    /// node gives up at a fixed deadline.
    pub fn mark_forwarded(&mut self, progress: Option<CommandProgress>) {
        self.is_forwarded = true;
        self.progress = progress;
    }

    /// Whether [`Batch::mark_forwarded`] has been called.
    #[must_use]
    pub fn is_forwarded(&self) -> bool {
        self.is_forwarded
    }

    /// Sends plain writes to their keys' leaders, which gives them the same order as their keyspace events. Otherwise an
    /// update can have a later time than the concurrent write that hides it.
    pub fn prefer_leaders(&mut self) {
        self.prefers_leaders = true;
    }

    /// The traces of the write operations.
    #[inline]
    pub fn traces(&mut self) -> &mut WriteTraces {
        &mut self.scratch.traces
    }

    /// Whether the batch has messages or keyspace events to publish once it is durable, or keeps other events waiting.
    #[inline]
    #[must_use]
    pub fn has_messages(&self) -> bool {
        (self.deferred_bytes() > 0) | !self.scratch.traces.is_empty()
    }

    /// The database and key of operation `index`, if it is on one cell.
    #[must_use]
    pub fn key_of<'a>(&'a self, index: usize, input: &'a [u8]) -> Option<(Database, &'a [u8])> {
        self.cell(index).map(|operation| (operation.database, self.operand(operation.key, input)))
    }

    /// Records the operations from `first` on in `receipt`.
    pub fn set_receipt(&mut self, first: usize, receipt: Arc<Receipt>) {
        self.receipt = Some((first, receipt));
    }

    /// The receipt, if one was requested.
    #[inline]
    #[must_use]
    pub fn receipt(&self) -> Option<&Arc<Receipt>> {
        self.receipt.as_ref().map(|(_, receipt)| receipt)
    }

    /// The index of the first operation that the receipt covers.
    #[inline]
    #[must_use]
    pub(crate) fn receipt_start(&self) -> Option<usize> {
        self.receipt.as_ref().map(|(first, _)| *first)
    }

    /// The receipt, if it covers operation `index`.
    pub(super) fn receipt_of(&self, index: usize) -> Option<&Arc<Receipt>> {
        if self.receipt_start() <= Some(index) { self.receipt() } else { None }
    }

    /// Sets the reactor's commit queue, which makes the batch's writes durable.
    #[inline]
    pub fn set_commit_queue(&mut self, queue: &Arc<CommitQueue>) {
        if self.commit_queue.is_none() {
            self.commit_queue = Some(Arc::clone(queue));
        }
    }

    pub(super) fn commit_queue(&self) -> Option<&Arc<CommitQueue>> {
        self.commit_queue.as_ref()
    }

    /// Returns the next request. There must be one.
    #[inline]
    pub(super) fn next_request<'a>(&'a mut self, input: &'a [u8]) -> NextRequest<'a> {
        let BatchResults { plan, outcomes, exclusive: held, .. } = &mut self.results;
        self.scratch.traces.current = outcomes.len();
        let arena = &mut plan.arena;
        let scratch = &mut self.scratch;
        let fetched = &*self.fetched;
        let work = Workspace { input, arena, scratch, fetched, now: plan.now, replication: None, leader: None };
        NextRequest { request: &plan.requests[outcomes.len()], exclusive: held.as_deref(), work }
    }

    /// The buffers for executing any operation.
    #[inline]
    pub(super) fn workspace<'a>(&'a mut self, input: &'a [u8]) -> Workspace<'a> {
        let plan = &mut self.results.plan;
        let arena = &mut plan.arena;
        let scratch = &mut self.scratch;
        let fetched = &*self.fetched;
        Workspace { input, arena, scratch, fetched, now: plan.now, replication: None, leader: None }
    }

    /// Prefetches the records of the operations from `first` on into the CPU cache, if there are several.
    pub fn prefetch(&mut self, replica: &Replica, input: &[u8], first: usize) {
        let plan = &self.results.plan;
        let next = plan.requests.get(first..).unwrap_or(&[]);
        if next.len() > 1 {
            replica.prefetch(cell_operations(next), input, &plan.arena, &mut self.scratch);
        }
    }

    /// Executes those of the next operations before `until` that can be coalesced (`LargeOps::apply_coalesced`).
    /// Standalone nodes only.
    pub fn run_coalesced(&mut self, replica: &Replica, input: &[u8], until: usize) {
        let BatchResults { plan, outcomes, .. } = &mut self.results;
        let arena = &mut plan.arena;
        let scratch = &mut self.scratch;
        let fetched = &*self.fetched;
        let work = Workspace { input, arena, scratch, fetched, now: plan.now, replication: None, leader: None };
        let operations = plan.requests[outcomes.len()..until].iter().map_while(BatchRequest::cell);
        let position = replica.large().apply_coalesced(operations, work, outcomes);
        self.raise_position(position);
    }

    /// The keys that the operations in `range` need from disk, always including that of the first. The range may extend
    /// past the batch.
    pub(super) fn cold_keys(&mut self, replica: &Replica, input: &[u8], range: Range<usize>) -> Vec<Vec<u8>> {
        let missing = self.scratch.take_missing();
        if !missing.is_empty() {
            return missing;
        }
        let requests = &self.requests[range.start..range.end.min(self.len())];
        replica.cold_keys(cell_operations(requests), input, &self.arena)
    }

    /// The keys of the next requests before `until`, or `None` if one of them is not on a single key.
    #[must_use]
    pub fn next_keys(&self, input: &[u8], until: usize) -> Option<Vec<(Database, Vec<u8>)>> {
        let key = |request: &BatchRequest| {
            let operation = request.cell()?;
            Some((operation.database, self.operand(operation.key, input).to_vec()))
        };
        self.requests[self.done()..until].iter().map(key).collect()
    }

    /// Creates an empty batch that shares this one's exclusive lock.
    #[must_use]
    pub fn sharing_lock(&self) -> Batch {
        let mut other = Batch::default();
        other.exclusive.clone_from(&self.exclusive);
        other
    }

    /// The keys of the next operations before `until`.
    pub(super) fn take_keys(&mut self, access: Access, input: &[u8], until: usize) -> KeySet {
        let mut keys = std::mem::take(&mut self.keys);
        let done = self.done();
        let plan = &self.results.plan;
        keys.refill(access, cell_operations(&plan.requests[done..until]), input, &plan.arena, &mut self.scratch);
        keys
    }

    /// Takes a key set back to reuse its memory.
    pub(super) fn recycle_keys(&mut self, keys: KeySet) {
        if keys.capacity_bytes() <= KEYS_KEPT_BYTES {
            self.keys = keys;
        }
    }

    /// Frees the memory that only saves work for later operations.
    pub fn shrink(&mut self) {
        self.fetched.clear();
        self.results.plan.shrink_arena();
        self.scratch.shrink();
    }

    /// Bytes of memory retained for later operations.
    #[must_use]
    pub fn kept_bytes(&self) -> usize {
        self.results.kept_bytes() + self.scratch.capacity_bytes()
    }
}
