//! The plan of a batch: its requests in order, their consistency levels, and an arena for bytes that are not in the
//! client's input.

use std::ops::Range;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_base::codec::put_item;
use annulus_base::types::{Database, Span};
use annulus_model::quorum::ConsistencyLevel;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use crate::coordinator::request::{BatchRequest, GlobalRequest, cell_operations};
use crate::replica::{Action, Failure, Fingerprint, Moment, Operand, Operation, Replica};

/// The arena keeps at most this much capacity between batches.
const ARENA_KEPT_BYTES: usize = 64 << 10;

/// The consistency levels of operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConsistencyLevels {
    /// The level of reads.
    pub read: ConsistencyLevel,
    /// The level of writes.
    pub write: ConsistencyLevel,
}

impl Default for ConsistencyLevels {
    fn default() -> Self {
        ConsistencyLevels { read: ConsistencyLevel::Quorum, write: ConsistencyLevel::Quorum }
    }
}

/// State that a multi-phase command keeps between its phases. The command resets it when it starts.
#[derive(Debug, Default)]
pub struct PhaseState {
    /// The command's progress, or any other number.
    pub number: usize,
    /// How many operations the last phase planned.
    pub planned: usize,
    /// A running count.
    pub count: usize,
    /// Accumulated bytes.
    pub bytes: Vec<u8>,
}

/// A future for work outside the coordinator, which starts when it is awaited.
pub type ExternalFuture = Pin<Box<dyn Future<Output = Result<(), Failure>> + Send>>;

/// An external future, and the bytes that it may return.
type ExternalWork = Pin<Box<dyn Future<Output = Result<Option<Vec<u8>>, Failure>> + Send>>;

/// The requests of a batch. This is all that a command sees while it is planned.
#[derive(Default)]
pub struct BatchPlan {
    pub(in crate::coordinator) requests: Vec<BatchRequest>,
    /// Operands that are not in the client's input, and values that were read.
    pub(in crate::coordinator) arena: Vec<u8>,
    /// The fingerprint that the first write must find. Cleared once it has matched.
    pub(in crate::coordinator) expected: Option<Fingerprint>,
    /// Whether updates may be rerouted if another replica has become the leader.
    pub(in crate::coordinator) is_routed: bool,
    pub(super) may_build: bool,
    /// Each entry gives the levels from an operation index on.
    levels: Vec<(usize, ConsistencyLevels)>,
    /// Pub/sub messages to publish once the enclosing transaction has taken effect, as three items each.
    deferred_messages: Vec<u8>,
    phase_state: PhaseState,
    /// The future of the only [`GlobalRequest::External`]. The mutex is never locked; it only makes the plan `Sync`.
    external: Option<Mutex<ExternalWork>>,
    /// Whether any dropped operation was a write.
    pub(super) has_written: bool,
    pub(super) now: Moment,
    /// What `TIME` has returned in the running execution unit of a transaction, in own time.
    pub(super) unit_us: Option<u64>,
    /// The values of `TIME` that the attempt has used, if an executor has assigned the first.
    pub(in crate::coordinator) assigned_us: Option<Range<u64>>,
    /// The indexes of the operations whose expiry counts from `now`, in ascending order.
    relative_ttls: Vec<usize>,
    /// During an attempt at a transaction, the counter that random numbers are derived from.
    pub(super) draws: Option<AtomicU64>,
}

impl BatchPlan {
    /// Clears the plan. New operations are evaluated at the time `now`.
    pub(super) fn reset(&mut self, now: Moment) {
        self.requests.clear();
        self.set_now(now);
        self.relative_ttls.clear();
        self.draws = None;
        self.levels.clear();
        self.deferred_messages.clear();
        self.expected = None;
        self.has_written = false;
        self.is_routed = false;
        self.phase_state = PhaseState::default();
        self.arena.clear();
        self.shrink_arena();
    }

    /// Whether commands may ask for an [`Action::Build`].
    #[must_use]
    pub fn may_build(&self) -> bool {
        self.may_build
    }

    #[inline]
    pub(super) fn shrink_arena(&mut self) {
        if self.arena.capacity() > ARENA_KEPT_BYTES {
            self.arena.shrink_to(ARENA_KEPT_BYTES);
        }
    }

    pub(super) fn set_now(&mut self, now: Moment) {
        (self.now, self.unit_us, self.assigned_us) = (now, None, None);
    }

    /// The wall clock in microseconds. It stands still during an execution unit of a transaction, and otherwise increases.
    pub fn now_us(&mut self, replica: &Replica) -> u64 {
        let own_us = match (self.unit_us, &mut self.assigned_us) {
            (Some(own_us), _) if self.now.is_fixed() => own_us,
            (_, Some(assigned)) => {
                assigned.end += 1;
                assigned.end - 1
            }
            (_, None) => replica.clock().next_us(self.now),
        };
        self.unit_us = Some(own_us);
        self.now.to_wall_us(own_us)
    }

    /// Adds an operation on `key` and returns the index of its outcome.
    #[inline]
    pub fn push(&mut self, database: Database, key: Operand, action: Action) -> usize {
        self.requests.push(BatchRequest::Cell(Operation { database, key, action }));
        self.requests.len() - 1
    }

    /// Adds a request about `database` or all databases, and returns the index of its outcome.
    pub fn push_global(&mut self, database: Database, global: GlobalRequest) -> usize {
        self.requests.push(BatchRequest::GlobalRequest(database, global));
        self.requests.len() - 1
    }

    /// Adds a request that awaits an external future, and returns the index of its outcome. Only for unbatched
    /// commands.
    pub fn wait_for(&mut self, awaited: ExternalFuture) -> usize {
        self.external = Some(Mutex::new(Box::pin(async { awaited.await.map(|()| None) })));
        self.push_global(Database(0), GlobalRequest::External)
    }

    /// Like [`BatchPlan::wait_for`], and leaves the future's result in [`PhaseState::bytes`].
    pub fn wait_for_bytes(
        &mut self,
        awaited: impl Future<Output = Result<Vec<u8>, Failure>> + Send + 'static,
    ) -> usize {
        self.external = Some(Mutex::new(Box::pin(async { awaited.await.map(Some) })));
        self.push_global(Database(0), GlobalRequest::External)
    }

    /// Takes the future last given to [`BatchPlan::wait_for`].
    pub(in crate::coordinator) fn take_external(&mut self) -> Option<ExternalWork> {
        self.external.take().map(Mutex::into_inner)
    }

    /// Makes the write conditional on the key's record being unchanged; otherwise it fails with
    /// [`crate::replica::Failure::Changed`].
    pub fn expect_unchanged(&mut self, seen: Fingerprint) {
        self.expected = Some(seen);
    }

    /// Makes updates fail with [`crate::replica::Failure::NotFirst`] if another replica has become the leader.
    pub fn allow_rerouting(&mut self) {
        self.is_routed = true;
    }

    /// Sets the levels of the operations added from now on.
    pub fn set_levels(&mut self, levels: ConsistencyLevels) {
        if self.levels(self.requests.len()) != levels {
            self.levels.push((self.requests.len(), levels));
        }
    }

    /// Restores the default levels for the operations added from now on.
    #[inline]
    pub fn reset_levels(&mut self) {
        if !self.levels.is_empty() {
            self.set_levels(ConsistencyLevels::default());
        }
    }

    /// Whether all operations use the default levels.
    #[inline]
    #[must_use]
    pub fn has_default_levels(&self) -> bool {
        self.levels.is_empty()
    }

    /// Whether operation `index` is a read-modify-write.
    #[must_use]
    pub fn is_update(&self, index: usize) -> bool {
        self.cell(index).is_some_and(|operation| matches!(operation.action, Action::Change(..)))
    }

    /// The levels of operation `index`.
    #[must_use]
    pub fn levels(&self, index: usize) -> ConsistencyLevels {
        let set = self.levels.iter().rev().find(|(first, _)| *first <= index);
        set.map_or_else(ConsistencyLevels::default, |(_, levels)| *levels)
    }

    /// Removes the operations from `first` on.
    pub(super) fn truncate(&mut self, first: usize) {
        self.requests.truncate(first);
        self.relative_ttls.truncate(self.relative_ttls.partition_point(|index| *index < first));
        self.levels.retain(|(from, _)| *from <= first);
    }

    /// The database of operation `index`, if it is on one cell.
    #[must_use]
    pub fn database(&self, index: usize) -> Option<Database> {
        self.cell(index).map(|operation| operation.database)
    }

    /// Number of operations so far.
    #[must_use]
    pub fn len(&self) -> usize {
        self.requests.len()
    }

    /// Whether one of the operations may change something.
    #[must_use]
    pub fn writes(&self) -> bool {
        self.has_written || cell_operations(&self.requests).any(|operation| operation.action.is_write())
    }

    /// Records whether operations that another batch executed for this one have written.
    pub fn record_written(&mut self, has_written: bool) {
        self.has_written |= has_written;
    }

    /// Operation `index`, if it is on one cell.
    #[inline]
    pub fn cell(&self, index: usize) -> Option<Operation> {
        self.requests.get(index).and_then(BatchRequest::cell).copied()
    }

    /// The bytes of an operand.
    pub(in crate::coordinator) fn operand<'a>(&'a self, operand: Operand, input: &'a [u8]) -> &'a [u8] {
        match operand {
            Operand::Input(span) => span.of(input),
            Operand::Arena(span) => span.of(&self.arena),
        }
    }

    /// The time at which all operations are evaluated, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        self.now.wall_ms
    }

    /// The time at which all operations are evaluated, in the replica's representation.
    #[must_use]
    pub fn now(&self) -> Moment {
        self.now
    }

    /// Returns the time from which the TTL of the next operation counts. If that operation waits, its expiry is postponed. An
    /// update must have the expiry as its first number.
    pub fn begin_ttl(&mut self) -> u64 {
        self.relative_ttls.push(self.requests.len());
        self.now_ms()
    }

    pub(in crate::coordinator) fn has_relative_ttl(&self, index: usize) -> bool {
        self.relative_ttls.binary_search(&index).is_ok()
    }

    /// Runs the operations from `first` on at the present time, unless they belong to a transaction.
    pub(in crate::coordinator) fn refresh_time_from(&mut self, replica: &Replica, first: usize) {
        self.advance_time(replica.clock().now(), first);
    }

    /// Runs the operations from `first` on at `now`, if that is later and they belong to no transaction.
    pub(super) fn advance_time(&mut self, now: Moment, first: usize) {
        if self.now.is_fixed() || now.own_ms() <= self.now.own_ms() {
            return;
        }
        let passed_ms = now.wall_ms.wrapping_sub(self.now.wall_ms) as i64;
        self.now = now;
        for index in self.relative_ttls.iter().rev().take_while(|index| **index >= first) {
            let Some(BatchRequest::Cell(operation)) = self.requests.get_mut(*index) else { continue };
            match &mut operation.action {
                Action::Write { expiry: Some(at_ms), .. }
                | Action::Store { expiry: Some(at_ms), .. }
                | Action::ReplaceCovered { expiry: Some(at_ms), .. } => {
                    *at_ms = (*at_ms as i64).saturating_add(passed_ms) as u64;
                }
                Action::Change(_, params) => params.numbers[0] = params.numbers[0].saturating_add(passed_ms),
                _ => {}
            }
        }
    }

    /// A random number for a command. All attempts at a transaction get the same sequence, so that they use the same keys.
    #[must_use]
    pub fn next_random(&self, replica: &Replica) -> u64 {
        self.next_draw().unwrap_or_else(|| replica.next_random())
    }

    pub(super) fn next_draw(&self) -> Option<u64> {
        Some(xxh3_64(&self.draws.as_ref()?.fetch_add(1, Ordering::Relaxed).to_le_bytes()))
    }

    /// Defers a pub/sub message (command name, channel, payload) until the enclosing transaction has taken effect.
    pub fn defer_message(&mut self, message: [&[u8]; 3]) {
        message.into_iter().for_each(|item| put_item(&mut self.deferred_messages, item));
    }

    /// Removes and returns the deferred messages, encoded as [`annulus_base::codec::Items`].
    pub fn take_deferred(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.deferred_messages)
    }

    /// The deferred messages, encoded as [`annulus_base::codec::Items`].
    #[must_use]
    pub fn deferred(&self) -> &[u8] {
        &self.deferred_messages
    }

    /// The size of the deferred messages, for [`BatchPlan::truncate_deferred`].
    #[must_use]
    pub fn deferred_bytes(&self) -> usize {
        self.deferred_messages.len()
    }

    /// Discards the deferred messages after the first `bytes`, because their commands did not take effect.
    pub fn truncate_deferred(&mut self, bytes: usize) {
        self.deferred_messages.truncate(bytes);
    }

    /// Appends the deferred messages of another batch.
    pub fn extend_deferred(&mut self, announced: &[u8]) {
        self.deferred_messages.extend_from_slice(announced);
    }

    /// The state that the current command keeps between its phases.
    pub fn phase_state(&mut self) -> &mut PhaseState {
        &mut self.phase_state
    }

    /// Copies `bytes` into the arena, for an operand that is not in the client's input.
    pub fn store(&mut self, bytes: &[u8]) -> Operand {
        let start = self.arena.len();
        self.arena.extend_from_slice(bytes);
        Operand::Arena(Span::new(start, bytes.len()))
    }

    /// The bytes at `span` in the arena.
    #[must_use]
    pub fn bytes(&self, span: Span) -> &[u8] {
        span.of(&self.arena)
    }

    /// The length of the arena.
    #[must_use]
    pub fn arena_bytes(&self) -> usize {
        self.arena.len()
    }

    /// Truncates the arena to `bytes`. Outcomes that point beyond that must already have been used.
    pub fn truncate_arena(&mut self, bytes: usize) {
        self.arena.truncate(bytes);
    }

    pub(super) fn kept_bytes(&self) -> usize {
        self.requests.capacity() * size_of::<BatchRequest>() + self.arena.capacity()
    }
}
