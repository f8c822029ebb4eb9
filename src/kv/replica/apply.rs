//! Applies one operation to one cell.
//!
//! A read returns the greatest version by (time, actor), unless it has expired. A plain write supersedes everything
//! that the record's context covers. A delete is a write without a value (a delete marker). An update computes its
//! value from the winner under the key's lock.

use std::borrow::Cow;
use std::collections::BTreeSet;

use annulus_base::codec::Reader;
use annulus_base::types::{Database, Lsn, ValueKind};
use annulus_model::causality::{Context, Dot, FormatError};
use annulus_model::collection::has_chunks;
use annulus_storage::{Fetched, Read};

use crate::replica::cell_op::CellOp;
use crate::replica::cells::{Cells, SingleKeyCells};
use crate::replica::changes::WriteTraces;
use crate::replica::key::{encode_key, is_key_of};
use crate::replica::large::delta::ElementChange;
use crate::replica::large::long::{WorkLimit, WorkMeter};
use crate::replica::large::{CellAccess, LargeError};
use crate::replica::leader::{LeaderContext, Repropose};
use crate::replica::operation::{Action, Change, Inputs, Operand, Operation, Outcome, Params, Reach};
use crate::replica::replication::Replication;
use crate::replica::{Failure, Moment, Replica, Retry};

/// Buffers that operations reuse.
#[derive(Default)]
pub(crate) struct Scratch {
    key: Vec<u8>,
    /// Engine keys encoded during prefetch, in reverse order of use.
    ahead: Vec<Vec<u8>>,
    /// Number of keys in `ahead` that are still unused.
    ahead_left: usize,
    value: Vec<u8>,
    /// The key of the last operation on a large collection. The next operation on that key goes directly to the chunked
    /// path.
    large_key: Vec<u8>,
    /// Chunk keys that the last operation needs from disk, in addition to its record.
    pub(super) missing: Vec<Vec<u8>>,
    /// The changes that the last operation made to a large collection.
    pub(super) delta: ElementChange,
    /// The greatest version that such an operation found under its lock.
    pub(super) base_dot: Option<Dot>,
    /// If set, a read of a large hash must not hide a field that has expired after this time.
    pub(super) confirmed_ms: Option<u64>,
    pub(crate) traces: WriteTraces,
    pub(crate) work_limit: WorkLimit,
}

impl Scratch {
    /// Frees the buffer for values.
    pub(crate) fn shrink(&mut self) {
        self.value = Vec::new();
    }

    /// Takes the key buffer, filled with the engine key of `key`.
    #[inline]
    fn take_key(&mut self, database: Database, key: &[u8]) -> Vec<u8> {
        let mut cell = std::mem::take(&mut self.key);
        match self.next_prefetched_key(database, key) {
            Some(made) => std::mem::swap(made, &mut cell),
            None => encode_key(database, key, &mut cell),
        }
        cell
    }

    /// Consumes the next prefetched engine key if it belongs to `key`.
    #[inline]
    pub(super) fn next_prefetched_key(&mut self, database: Database, key: &[u8]) -> Option<&mut Vec<u8>> {
        let next = self.ahead_left.checked_sub(1)?;
        let made = self.ahead.get_mut(next).filter(|made| is_key_of(made, database, key))?;
        self.ahead_left = next;
        Some(made)
    }

    /// Remembers the key of a large collection. An empty key clears it.
    pub(super) fn set_large_key(&mut self, key: &[u8]) {
        self.large_key.clear();
        self.large_key.extend_from_slice(key);
    }

    /// Converts the error of an operation that did nothing into its result. `missing` lists the chunks that it needs of
    /// the collection at `key`.
    pub(super) fn abort(&mut self, error: LargeError, key: &[u8], mut missing: Vec<Vec<u8>>) -> Applied {
        match error {
            LargeError::Failed(failure) => Applied::Failed { failure, position: Lsn(0) },
            LargeError::Cold => {
                missing.push(key.to_vec());
                // The key sorts before its chunks.
                missing.sort_unstable();
                missing.dedup();
                self.missing = missing;
                Applied::Cold
            }
        }
    }

    /// Takes the keys that the last operation needs from disk, if any.
    #[must_use]
    pub(crate) fn take_missing(&mut self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.missing)
    }

    /// Returns the memory that the buffers retain, which depends on the longest keys and the longest computed value.
    #[must_use]
    pub(crate) fn capacity_bytes(&self) -> usize {
        [&self.key, &self.value, &self.large_key].into_iter().chain(&self.ahead).map(Vec::capacity).sum()
    }
}

/// The buffers and context of an operation.
pub(crate) struct Workspace<'a> {
    /// The buffer that `Operand::Input` points into.
    pub input: &'a [u8],
    /// The buffer that `Operand::Arena` points into. Values that are read are appended to it.
    pub arena: &'a mut Vec<u8>,
    /// Buffers for the operation's own use.
    pub scratch: &'a mut Scratch,
    /// The records fetched from disk for this batch, sorted by key.
    pub fetched: &'a [Fetched],
    /// The time of the operation.
    pub now: Moment,
    /// Set if the write is replicated to other nodes.
    pub replication: Option<Replication<'a>>,
    /// The leader's authority to compute from existing values, if the other replicas have promised its ballot.
    pub leader: Option<LeaderContext<'a>>,
}

/// The result of applying an operation.
#[derive(Debug)]
pub(crate) enum Applied {
    /// The operation was applied.
    Done {
        /// Its outcome.
        outcome: Outcome,
        /// The LSN that must be durable before the outcome is returned.
        position: Lsn,
    },
    /// The operation was rejected. It has an LSN if the rejection depends on stored data.
    Failed {
        /// The reason.
        failure: Failure,
        /// The LSN that must be durable before the failure is returned.
        position: Lsn,
    },
    /// The key must be fetched from disk first. Nothing was done.
    Cold,
    /// Backpressure: there is no room in memory. Nothing was done.
    Busy,
}

/// An update function with its arguments and buffers.
pub(super) struct UpdateCall<'a> {
    pub(super) change: Change,
    pub(super) params: Params,
    pub(super) operand: &'a [u8],
    pub(super) meter: &'a WorkMeter,
    /// Receives the new value.
    pub(super) value: &'a mut Vec<u8>,
    /// Receives reply data.
    pub(super) arena: &'a mut Vec<u8>,
}

/// Number of operations prefetched at a time, chosen so that their data fits in the L1 cache.
pub const LOOK_AHEAD: usize = 16;

impl Replica {
    /// Prefetches the records of up to [`LOOK_AHEAD`] upcoming operations into the CPU cache, so that their cache
    /// misses overlap.
    pub(crate) fn prefetch<'a>(
        &self,
        operations: impl Iterator<Item = &'a Operation>,
        input: &[u8],
        arena: &[u8],
        scratch: &mut Scratch,
    ) {
        scratch.ahead.resize_with(LOOK_AHEAD, Vec::new);
        scratch.ahead_left = LOOK_AHEAD;
        let mut first = LOOK_AHEAD;
        for (cell, operation) in scratch.ahead.iter_mut().rev().zip(operations) {
            encode_key(operation.database, operand_bytes(operation.key, input, arena), cell);
            first -= 1;
        }
        self.engine.prefetch_keys(&scratch.ahead[first..]);
    }

    /// Applies `operation`, holding the key's lock for its duration.
    #[inline]
    pub(crate) fn apply(&self, operation: &Operation, work: Workspace<'_>) -> Applied {
        let Workspace { input, arena, scratch, fetched, now, mut replication, leader } = work;
        let mut cells = SingleKeyCells { engine: &self.engine, fetched };
        let key = scratch.take_key(operation.database, operand_bytes(operation.key, input, arena));
        let is_reproposal = leader.is_some_and(|leader| leader.repropose != Repropose::IfNeeded);
        let is_known_large = key == scratch.large_key
            && replication.is_none()
            && leader.is_none()
            && operation.action.accesses_elements();
        if !is_reproposal && !is_known_large {
            let replication = replication.as_mut().map(Replication::reborrow);
            let arena = &mut *arena;
            let buffers = &mut *scratch;
            let work = Workspace { input, arena, scratch: buffers, fetched, now, replication, leader };
            let applied = self.apply_at_key(&mut cells, &key, operation, work);
            if !needs_chunks(&applied) {
                scratch.key = key;
                return applied;
            }
        }
        let work = Workspace { input, arena, scratch: &mut *scratch, fetched, now, replication, leader };
        let applied = self.large().apply_large(&key, operation, work);
        scratch.key = key;
        applied
    }

    /// Like [`Replica::apply`], for keys that are already locked together with their chunks.
    #[inline]
    pub(super) fn apply_with_chunks<S: CellAccess>(
        &self,
        access: &mut S,
        operation: &Operation,
        work: Workspace<'_>,
    ) -> Applied {
        let Workspace { input, arena, scratch, fetched, now, replication, leader } = work;
        let work = Workspace { input, arena: &mut *arena, scratch: &mut *scratch, fetched, now, replication, leader };
        let applied = self.apply_to_cells(access, operation, work);
        if !needs_chunks(&applied) {
            return applied;
        }
        let key = std::mem::take(&mut scratch.key);
        let work = Workspace { input, arena, scratch: &mut *scratch, fetched, now, replication: None, leader: None };
        let applied = self.large().apply_large_locked(access, &key, operation, work);
        scratch.key = key;
        applied
    }

    #[inline]
    pub(super) fn apply_to_cells<C: Cells>(
        &self,
        cells: &mut C,
        operation: &Operation,
        work: Workspace<'_>,
    ) -> Applied {
        let scratch = work.scratch;
        let mut engine_key = std::mem::take(&mut scratch.key);
        encode_key(operation.database, operand_bytes(operation.key, work.input, work.arena), &mut engine_key);
        let applied = self.apply_at_key(cells, &engine_key, operation, Workspace { scratch: &mut *scratch, ..work });
        scratch.key = engine_key;
        applied
    }

    /// Applies `operation` to the cell at `engine_key`.
    #[inline]
    pub(super) fn apply_at_key<C: Cells>(
        &self,
        cells: &mut C,
        engine_key: &[u8],
        operation: &Operation,
        work: Workspace<'_>,
    ) -> Applied {
        let Workspace { input, arena, scratch, now, replication, leader, .. } = work;
        let Scratch { value: scratch, traces, work_limit, .. } = scratch;
        if C::IS_STAGED
            && let Err(failure) = work_limit.check_total()
        {
            return Applied::Failed { failure, position: Lsn(0) };
        }
        let arena_len = arena.len();
        let key_bytes = operand_bytes(operation.key, input, arena).len();
        let mut op = CellOp::new(self, cells, engine_key, now)
            .with_replication(replication)
            .with_leader(leader)
            .with_traces(traces);
        let result = match operation.action {
            Action::Read => op.read(arena),
            Action::ReadAny => op.read_any(arena),
            Action::Stat => op.stat(),
            Action::Fingerprint => op.fingerprint(),
            Action::Write { value, expiry } => {
                let value = operand_bytes(value, input, arena);
                self.check_pair_size(key_bytes + value.len()).and_then(|()| op.write(ValueKind::String, value, expiry))
            }
            Action::Store { kind, value, expiry } => {
                let value = operand_bytes(value, input, arena);
                if self.large_store.should_split(kind, value.len()) && !has_chunks(kind, value) {
                    return Applied::Failed { failure: Failure::Retry(Retry::Large), position: Lsn(0) };
                }
                self.check_pair_size(key_bytes + value.len()).and_then(|()| op.store_kind(kind, value, expiry))
            }
            Action::Build(..) => Ok(Applied::Done { outcome: Outcome::Absent, position: Lsn(0) }),
            Action::Delete => op.delete(),
            Action::Versions => op.versions(arena),
            Action::ReplaceCovered { token, value, expiry } => {
                let token = read_token(operand_bytes(token, input, arena));
                let value = &*detached_operand(value, input, arena);
                let fits = self.check_pair_size(key_bytes + value.len());
                fits.and(token).and_then(|token| op.replace_covered(&token, value, expiry, arena))
            }
            Action::RemoveCovered { token, .. } => {
                read_token(operand_bytes(token, input, arena)).and_then(|token| op.remove_covered(&token))
            }
            Action::Change(_, Params { has_uploads: true, .. }) => Err(Failure::Retry(Retry::Large)),
            Action::Change(change, params) => {
                let operand = &*detached_operand(params.operand, input, arena);
                let call = |meter: &WorkMeter| {
                    op.run_update(UpdateCall { change, params, operand, meter, value: scratch, arena }, key_bytes)
                };
                work_limit.metered(call)
            }
            Action::Examine(examine, params) => {
                let operand = &*detached_operand(params.operand, input, arena);
                let inputs = Inputs::at(now, params.numbers, operand);
                work_limit.metered(|meter| op.examine(examine, params.kind, params.reach, &inputs.with(meter), arena))
            }
        };
        if C::IS_STAGED {
            work_limit.add_to_total(&operation.action, op.processed_bytes + arena.len().saturating_sub(arena_len));
        }
        result.unwrap_or_else(|failure| Applied::Failed { failure, position: Lsn(0) })
    }

    /// Returns the engine key of the first operation, which was found cold, and those of the other cold operations, in
    /// order and without duplicates.
    #[must_use]
    pub(crate) fn cold_keys<'a>(
        &self,
        operations: impl Iterator<Item = &'a Operation>,
        input: &[u8],
        arena: &[u8],
    ) -> Vec<Vec<u8>> {
        let mut cold = Vec::new();
        let mut known = BTreeSet::new();
        let mut key = Vec::new();
        for operation in operations {
            encode_key(operation.database, operand_bytes(operation.key, input, arena), &mut key);
            // Always fetch the first key: it may be warm now and cold again on the retry.
            let is_cold = || matches!(self.engine.read(&key, None, &mut |_| ()), Ok(Read::Cold));
            if !known.contains(&key) && (cold.is_empty() || is_cold()) {
                known.insert(key.clone());
                cold.push(key.clone());
            }
        }
        cold
    }

    pub(super) fn check_pair_size(&self, bytes: usize) -> Result<(), Failure> {
        check_pair_size(self.max_pair_bytes(), bytes)
    }
}

/// Fails if a key and a value of `bytes` together exceed `limit`.
#[inline]
pub(super) fn check_pair_size(limit: usize, bytes: usize) -> Result<(), Failure> {
    if bytes > limit { Err(Failure::PairTooLarge { bytes, limit }) } else { Ok(()) }
}

impl Action {
    /// Returns the parameters of an update or examination, and defaults for other actions.
    pub(crate) fn params(&self) -> Params {
        match self {
            Action::Examine(_, params) | Action::Change(_, params) => *params,
            Action::Read => Params::default(),
            _ => Params { kind: None, ..Params::default() },
        }
    }

    /// Whether the action accesses elements of a set, hash, sorted set or stream, which may be stored in chunks. Hash
    /// reads are excluded: they start at the key's cell, which records when fields expire.
    #[inline]
    fn accesses_elements(&self) -> bool {
        let (kind, reach) = match self {
            Action::Examine(_, params) if params.kind != Some(ValueKind::Hash) => (params.kind, params.reach),
            Action::Change(_, params) => (params.kind, params.reach),
            _ => return false,
        };
        matches!(kind, Some(ValueKind::Set | ValueKind::Hash | ValueKind::SortedSet | ValueKind::Stream))
            && reach != Reach::Nothing
    }

    /// Whether the action returns value bytes, so that many such actions may produce more output than should be
    /// buffered at once.
    #[must_use]
    pub(crate) fn returns_value(&self) -> bool {
        matches!(self, Action::Read | Action::ReadAny | Action::Examine(..) | Action::Versions)
    }

    /// Whether the action may change its cell.
    #[must_use]
    pub fn is_write(&self) -> bool {
        let supersedes = matches!(self, Action::ReplaceCovered { .. } | Action::RemoveCovered { .. });
        let sets = matches!(self, Action::Write { .. } | Action::Store { .. });
        supersedes || sets || matches!(self, Action::Delete | Action::Change(..))
    }
}

/// Whether the operation must be retried with access to the collection's chunks.
#[inline]
pub(super) fn needs_chunks(applied: &Applied) -> bool {
    matches!(applied, Applied::Failed { failure: Failure::Retry(Retry::Large), .. })
}

/// Decodes the causal context in a token. The operation's creator has validated the token, so this does not fail in
/// practice.
fn read_token(bytes: &[u8]) -> Result<Context, Failure> {
    let unreadable = |error: FormatError| Failure::Storage(format!("a token cannot be read: {error}").into());
    Context::decode(&mut Reader::new(bytes)).map_err(unreadable)
}

#[inline]
pub(super) fn operand_bytes<'a>(operand: Operand, input: &'a [u8], arena: &'a [u8]) -> &'a [u8] {
    match operand {
        Operand::Input(span) => span.of(input),
        Operand::Arena(span) => span.of(arena),
    }
}

/// Returns an operand's bytes without borrowing the arena, so that replies can be appended to it. An operand in the
/// arena is copied.
pub(super) fn detached_operand<'a>(operand: Operand, input: &'a [u8], arena: &[u8]) -> Cow<'a, [u8]> {
    match operand {
        Operand::Input(span) => Cow::Borrowed(span.of(input)),
        Operand::Arena(span) => Cow::Owned(span.of(arena).to_vec()),
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::Database;

    use super::Scratch;
    use crate::replica::Replica;

    #[test]
    fn prefetched_key_is_used_only_for_its_own_key() {
        let cell = |(database, key): (u8, &str)| Replica::cell(Database(database), key.as_bytes());
        let ahead = [(0, "c"), (0, "b"), (0, "a")].map(cell).into();
        let mut scratch = Scratch { ahead, ahead_left: 3, ..Scratch::default() };
        for (wanted, left) in
            [((1, "a"), 3), ((0, "a"), 2), ((0, "a"), 2), ((0, "c"), 2), ((0, "bb"), 2), ((0, "b"), 1)]
        {
            scratch.key = scratch.take_key(Database(wanted.0), wanted.1.as_bytes());
            assert_eq!((&scratch.key, scratch.ahead_left), (&cell(wanted), left));
        }
    }
}
