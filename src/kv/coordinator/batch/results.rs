//! The results of a batch: an outcome for each executed operation, and the data that the outcomes refer to.
//!
//! Invariant: outcome `i` belongs to operation `i`, and there is one outcome for each operation processed so far.

use std::ops::{AddAssign, Deref, DerefMut};
use std::sync::Arc;

use annulus_base::types::{Database, Lsn, Span};

use crate::coordinator::WaitReason;
use crate::coordinator::batch::BatchPlan;
use crate::coordinator::request::cell_operations;
use crate::replica::{Answer, Applied, ExclusiveTxn, Existed, Failure, Found, Outcome, Page, Replica};

/// Keyspace hits and misses of reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LookupCounts {
    /// Reads that found a value.
    pub hits: u64,
    /// Reads that found none.
    pub misses: u64,
}

impl AddAssign for LookupCounts {
    fn add_assign(&mut self, other: LookupCounts) {
        self.hits += other.hits;
        self.misses += other.misses;
    }
}

/// A plan and its outcomes so far. This is all that a command sees while it writes its reply or plans further
/// operations.
#[derive(Default)]
pub struct BatchResults {
    pub(super) plan: BatchPlan,
    pub(super) outcomes: Vec<Outcome>,
    page_keys: Vec<Span>,
    failures: Vec<Failure>,
    position: Lsn,
    /// The exclusive lock with its staged writes, if the batch holds it.
    pub(in crate::coordinator) exclusive: Option<Arc<ExclusiveTxn>>,
}

impl Deref for BatchResults {
    type Target = BatchPlan;

    fn deref(&self) -> &BatchPlan {
        &self.plan
    }
}

impl DerefMut for BatchResults {
    fn deref_mut(&mut self) -> &mut BatchPlan {
        &mut self.plan
    }
}

impl BatchResults {
    pub(super) fn reset(&mut self) {
        self.outcomes.clear();
        self.page_keys.clear();
        self.failures.clear();
        self.position = Lsn(0);
        self.exclusive = None;
    }

    pub(super) fn kept_bytes(&self) -> usize {
        let of_keys = self.page_keys.capacity() * size_of::<Span>();
        self.plan.kept_bytes() + self.outcomes.capacity() * size_of::<Outcome>() + of_keys
    }

    /// The number of operations processed so far.
    #[inline]
    #[must_use]
    pub fn done(&self) -> usize {
        self.outcomes.len()
    }

    /// Removes the operations from `first` on and their outcomes, which must already have been used.
    pub fn discard_from(&mut self, first: usize) {
        self.plan.truncate(first);
        self.outcomes.truncate(first);
    }

    /// Removes the executed and answered operations from `first` on, but remembers whether they wrote.
    pub fn drop_done(&mut self, first: usize) {
        self.plan.has_written |=
            cell_operations(&self.plan.requests[first..]).any(|operation| operation.action.is_write());
        self.discard_from(first);
    }

    /// Outcome of operation `index`.
    #[must_use]
    pub fn outcome(&self, index: usize) -> Outcome {
        self.outcomes[index]
    }

    /// Replaces what the read function of operation `index` has answered.
    pub fn replace_answer(&mut self, index: usize, new: Answer) {
        if let Outcome::Examined(answer, _) = &mut self.outcomes[index] {
            *answer = new;
        }
    }

    /// Resets the outcomes from `index` on to pending, because their operations are planned again.
    pub fn reset_outcomes_from(&mut self, index: usize) {
        self.outcomes[index..].fill(Outcome::Pending);
    }

    /// Counts the hits and misses of the operations `from..to`.
    #[inline]
    #[must_use]
    pub fn lookups(&self, from: usize, to: usize) -> LookupCounts {
        let mut lookups = LookupCounts::default();
        for outcome in &self.outcomes[from..to] {
            match outcome.looked_up() {
                Some(Existed::Yes) => lookups.hits += 1,
                Some(Existed::No) => lookups.misses += 1,
                None => {}
            }
        }
        lookups
    }

    /// The value that operation `index` read, if there was one.
    #[must_use]
    pub fn found(&self, index: usize) -> Option<Found> {
        match self.outcomes[index] {
            Outcome::Found(found) => Some(found),
            _ => None,
        }
    }

    /// The bytes of the value that operation `index` read.
    #[inline]
    #[must_use]
    pub fn value(&self, index: usize) -> Option<&[u8]> {
        self.found(index).map(|found| self.bytes(found.value))
    }

    /// The keys of a page.
    #[must_use]
    pub fn page_keys(&self, first: usize, count: usize) -> &[Span] {
        &self.page_keys[first..first + count]
    }

    /// The first failure among the outcomes `from..to`.
    #[inline]
    #[must_use]
    pub fn failure(&self, from: usize, to: usize) -> Option<&Failure> {
        if self.failures.is_empty() {
            return None;
        }
        self.outcomes[from..to].iter().find_map(|outcome| match outcome {
            Outcome::Failed(index) => self.failures.get(*index),
            _ => None,
        })
    }

    /// The log position that must be durable before any reply of this batch is sent.
    #[must_use]
    pub fn position(&self) -> Lsn {
        self.position
    }

    /// Raises the position that must be durable.
    #[inline]
    pub fn raise_position(&mut self, position: Lsn) {
        self.position = self.position.max(position);
    }

    /// Whether this batch holds the exclusive lock.
    #[must_use]
    pub fn is_exclusive(&self) -> bool {
        self.exclusive.is_some()
    }

    /// The number of keys in a database including staged writes, or 0 without the exclusive lock.
    #[must_use]
    pub fn exclusive_key_count(&self, replica: &Replica, database: Database) -> u64 {
        self.exclusive.as_ref().map_or(0, |held| held.live_count(replica, database))
    }

    /// Releases the exclusive lock and discards everything done since
    /// [`crate::coordinator::Coordinator::lock_exclusive`].
    pub fn release_exclusive(&mut self) {
        self.exclusive = None;
    }
}

/// Recording methods for the coordinator.
impl BatchResults {
    /// Records the result of the next operation, or returns what it has to wait for.
    #[inline]
    pub(in crate::coordinator) fn record_applied(&mut self, applied: Applied) -> Option<WaitReason> {
        match applied {
            Applied::Done { outcome, position } => self.finish_operation(outcome, position),
            Applied::Failed { failure, position } => {
                self.raise_position(position);
                self.fail_operation(failure);
            }
            Applied::Cold => return Some(WaitReason::Record),
            Applied::Busy => return Some(WaitReason::Capacity),
        }
        None
    }

    /// Records the outcome of the next operation.
    #[inline]
    pub(in crate::coordinator) fn finish_operation(&mut self, outcome: Outcome, position: Lsn) {
        self.raise_position(position);
        self.outcomes.push(outcome);
    }

    /// Records that the next operation failed.
    pub(in crate::coordinator) fn fail_operation(&mut self, failure: Failure) {
        self.push_outcome(Err(failure));
    }

    /// Records a result for the next operation, which may be replaced later.
    pub(in crate::coordinator) fn push_outcome(&mut self, outcome: Result<Outcome, Failure>) {
        let outcome = outcome.unwrap_or_else(|failure| self.store_failure(failure));
        self.outcomes.push(outcome);
    }

    /// Replaces the outcome of an operation that was already processed.
    pub(in crate::coordinator) fn set_outcome(&mut self, index: usize, outcome: Result<Outcome, Failure>) {
        self.outcomes[index] = outcome.unwrap_or_else(|failure| self.store_failure(failure));
    }

    /// Marks the executed operations from `first` on as failed.
    pub(in crate::coordinator) fn fail_since(&mut self, first: usize, failure: Failure) {
        let failed = self.store_failure(failure);
        self.outcomes[first..].fill(failed);
    }

    /// Fails all unprocessed operations before `until`.
    pub(in crate::coordinator) fn fail_until(&mut self, until: usize, failure: Failure) {
        let failed = self.store_failure(failure);
        self.outcomes.resize(until, failed);
    }

    /// Skips the operations before `until`, leaving their outcomes pending.
    pub(in crate::coordinator) fn skip(&mut self, until: usize) {
        self.outcomes.resize(until, Outcome::Pending);
    }

    /// Removes the outcomes of the operations from `first` on, which had no effect, and the values that they read.
    pub(in crate::coordinator) fn roll_back(&mut self, first: usize, arena_bytes: usize) {
        self.outcomes.truncate(first);
        self.truncate_arena(arena_bytes);
    }

    pub(in crate::coordinator) fn store_page(&mut self, page: &Page) -> Outcome {
        let first = self.page_keys.len();
        let base = self.arena.len() as u32;
        self.arena.extend_from_slice(&page.bytes);
        self.page_keys.extend(page.keys.iter().map(|key| Span { start: base + key.start, len: key.len }));
        Outcome::Page { first, count: page.keys.len(), cursor: page.cursor }
    }

    fn store_failure(&mut self, failure: Failure) -> Outcome {
        self.failures.push(failure);
        Outcome::Failed(self.failures.len() - 1)
    }
}
