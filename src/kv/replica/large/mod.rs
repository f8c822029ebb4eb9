//! Large collections, whose elements are stored in chunks with their own cells (`collection/chunks.rs`).
//!
//! A collection is split once it exceeds [`INLINE_BYTES`]. A single-cell operation that finds or would create a large
//! collection fails with [`Retry::Large`] and restarts here in a transaction; the chunks are in the same shard as their
//! key. The part that the command needs is assembled as an ordinary inline collection, so the command treats it like
//! any other.
//!
//! Invariant: the key's cell and its chunks change in one WAL frame.
//! Invariant: chunks that no version of their key references are garbage, and compaction drops them
//! (`replica/gc/chunks.rs`).

mod access;
pub(super) mod audit;
pub(super) mod blocking;
pub(super) mod build;
pub(super) mod catch_up_requests;
mod chunk_changes;
mod chunk_store;
mod coalesce;
pub(super) mod contents;
pub(super) mod copy_source;
pub(super) mod copy_target;
pub(super) mod damaged;
pub(super) mod delta;
pub(super) mod edit_log;
mod error;
mod export;
mod list_scans;
mod list_search;
mod lists;
pub(super) mod local_edits;
pub(super) mod long;
pub(super) mod long_cells;
mod long_merge;
pub(super) mod merge;
mod missing;
mod number_ranges;
pub(super) mod offline;
pub(super) mod omitted;
mod replaced;
pub(super) mod replicate;
mod rewrite;
pub(super) mod snapshot;
mod sorted;
pub(super) mod sorted_reader;
pub(super) mod staged;
pub(super) mod strings;
pub(super) mod uploads;
mod value;
mod versions;
mod write;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use annulus_base::types::{Database, Lsn, Span, ValueKind};
use annulus_model::causality::{Dot, Hlc, Time};
use annulus_model::collection::chunks::CHUNK_TAG;
use annulus_model::collection::list::large::ListWindow;
use annulus_model::collection::{chunk_set_id, has_chunks, has_field_expired, longest_element};
use annulus_storage::{Access, Begin, Read};

use crate::ledger::Secret;
use crate::replica::apply::{Applied, Workspace, check_pair_size, detached_operand, operand_bytes};
use crate::replica::cell_op::{CellOp, view};
use crate::replica::key::CHUNK_DATABASE_OFFSET;
use crate::replica::large::audit::AuditSessions;
use crate::replica::large::build::LargeUpdate;
use crate::replica::large::catch_up_requests::CatchUpRequests;
use crate::replica::large::chunk_store::{ChunkStore, ChunkWrites};
use crate::replica::large::copy_source::CopySources;
use crate::replica::large::copy_target::CopyTargets;
use crate::replica::large::damaged::DamagedCollections;
use crate::replica::large::delta::ElementChange;
use crate::replica::large::edit_log::{EditLog, MAX_EDIT_LOG_BYTES};
use crate::replica::large::list_scans::ListScans;
use crate::replica::large::long_merge::PreparedMerges;
use crate::replica::large::missing::MissingChunks;
use crate::replica::large::replaced::ReplacedValues;
use crate::replica::large::replicate::ChunkSupply;
use crate::replica::large::snapshot::OpenSnapshots;
use crate::replica::large::staged::StagedVersions;
use crate::replica::large::uploads::Uploads;
use crate::replica::large::value::{ElementQuery, LargeValue, with_inputs};
use crate::replica::operation::{
    Action, Answer, Current, Draft, Effect, Examine, Existed, Found, Inputs, Operation, Outcome, Reach,
};
use crate::replica::read::{OwnedValue, owned_value};
use crate::replica::write::NewValue;
use crate::replica::{Failure, MAX_TXN_BYTES, Moment, Replica, Retry, Wakes};

pub(super) use access::{CellAccess, ChunkReads};
pub(super) use error::LargeError;
pub(super) use lists::elements_needed;
pub use sorted::MAX_FULL_SCAN;

/// The default size above which a collection is split.
const INLINE_BYTES: usize = 4096;
/// The inline limit of lists and streams is smaller by this factor, because every change rewrites their ends.
const LIST_DIVISOR: usize = 4;
/// Lists below this size are not split.
const MIN_LIST_INLINE_BYTES: usize = 64;
/// The extra bytes that a cell may contain besides an element of maximum size.
pub(super) const CELL_OVERHEAD_BYTES: usize = 8 << 10;
/// The value of a deleted chunk's cell.
pub(super) const CHUNK_TOMBSTONE: &[u8] = &[CHUNK_TAG];

/// The sizes above which collections are split.
#[derive(Clone, Copy, Debug)]
pub(super) struct ChunkLimits {
    list: usize,
    other: usize,
}

impl ChunkLimits {
    /// Splits collections larger than `inline_bytes`, and always those that would not fit a pair of `pair_bytes`.
    pub(super) fn new(inline_bytes: usize, pair_bytes: usize) -> ChunkLimits {
        let list = (inline_bytes / LIST_DIVISOR).max(MIN_LIST_INLINE_BYTES);
        ChunkLimits { list: list.min(pair_bytes / 2), other: inline_bytes.min(pair_bytes / 2) }
    }
}

/// The state of the key at the start of an operation.
struct InitialState {
    current: Option<OwnedValue>,
    /// The current value, if it is stored in chunks.
    large: Option<LargeValue>,
    /// Its chunk set.
    chunk_set: u64,
    /// The newest time in the record's context.
    newest: Time,
    greatest: Option<Dot>,
    position: Lsn,
}

/// The result of an update.
struct UpdateResult {
    effect: Effect,
    kind: ValueKind,
    value: Vec<u8>,
    /// In wall clock time.
    expiry: Option<u64>,
    answer: Answer,
    /// Whether the collection has fewer elements than before.
    has_shrunk: bool,
    has_side_effect: bool,
    wakes: Wakes,
    chunks: ChunkWrites,
    /// The change, for the other replicas.
    delta: ElementChange,
}

impl UpdateResult {
    /// A result that has no value and no chunks yet.
    fn new(effect: Effect, kind: ValueKind, expiry: Option<u64>, answer: Answer) -> Self {
        UpdateResult {
            effect,
            kind,
            value: Vec::new(),
            expiry,
            answer,
            has_shrunk: false,
            has_side_effect: false,
            wakes: Wakes::All,
            chunks: ChunkWrites::default(),
            delta: ElementChange::Nothing,
        }
    }
}

/// Splits large collections into chunks and updates these. It works on cells that [`Replica`] has locked.
pub struct LargeStore {
    // Chunk sets are numbered by this clock.
    hlc: Arc<Hlc>,
    // The limit on what clients write. Records from other replicas are stored whatever their size.
    max_pair_bytes: usize,
    // The greater limit for a string or a field's value, or 0 if there is none.
    pub(super) max_string_bytes: usize,
    // Size limits above which collections are split into chunks.
    pub(super) chunk_limits: ChunkLimits,
    is_replicated: AtomicBool,
    // Whether a follower takes steps, for which a standalone node logs edits too.
    is_followed: AtomicBool,
    pub(crate) uploads: Uploads,
    built_bytes: AtomicU64,
    // Chunks that waiting operations need from disk.
    pub(super) missing: MissingChunks,
    pub(super) list_scans: ListScans,
    merges: PreparedMerges,
    snapshots: OpenSnapshots,
    pub(crate) edit_log: EditLog,
    pub(crate) sources: CopySources,
    targets: CopyTargets,
    replaced: ReplacedValues,
    pub(crate) staged: StagedVersions,
    pub(crate) audits: AuditSessions,
    damaged: DamagedCollections,
    pub(crate) requests: CatchUpRequests,
}

/// The operations on large values that need the rest of the replica: its engine, locks, clock and flush times. [`Replica::large`]
/// returns it.
#[derive(Clone, Copy)]
pub(crate) struct LargeOps<'a> {
    replica: &'a Replica,
    large_store: &'a LargeStore,
}

impl<'a> LargeOps<'a> {
    #[inline]
    pub(super) fn new(replica: &'a Replica) -> Self {
        LargeOps { replica, large_store: &replica.large_store }
    }
}

impl LargeStore {
    pub(super) fn new(hlc: Arc<Hlc>, max_pair_bytes: usize, secret: &Secret) -> LargeStore {
        LargeStore {
            hlc,
            max_pair_bytes,
            chunk_limits: ChunkLimits::new(INLINE_BYTES, max_pair_bytes),
            is_replicated: AtomicBool::new(false),
            is_followed: AtomicBool::new(false),
            max_string_bytes: 0,
            built_bytes: AtomicU64::new(0),
            uploads: Uploads::new(secret),
            missing: MissingChunks::default(),
            list_scans: ListScans::default(),
            merges: PreparedMerges::default(),
            snapshots: OpenSnapshots::default(),
            edit_log: EditLog::new(MAX_EDIT_LOG_BYTES),
            sources: CopySources::default(),
            targets: CopyTargets::default(),
            replaced: ReplacedValues::default(),
            staged: StagedVersions::default(),
            audits: AuditSessions::default(),
            damaged: DamagedCollections::default(),
            requests: CatchUpRequests::default(),
        }
    }

    /// From now on other replicas store these collections too.
    pub(super) fn join_cluster(&self) {
        self.is_replicated.store(true, Ordering::Relaxed);
    }

    #[inline]
    fn is_replicated(&self) -> bool {
        self.is_replicated.load(Ordering::Relaxed)
    }

    /// Returns the size above which values of `kind` are split.
    #[inline]
    pub(super) fn inline_limit(&self, kind: ValueKind) -> usize {
        match kind {
            ValueKind::List | ValueKind::Stream => self.chunk_limits.list,
            ValueKind::Set | ValueKind::Hash | ValueKind::SortedSet => self.chunk_limits.other,
            ValueKind::String | ValueKind::Json => usize::MAX,
            ValueKind::ChunkedString => 0,
        }
    }

    /// Whether a value of this type and size must be split into chunks.
    #[inline]
    pub(super) fn should_split(&self, kind: ValueKind, bytes: usize) -> bool {
        bytes > self.inline_limit(kind)
    }

    /// Returns the bytes that the edit log uses, and their limit.
    #[must_use]
    pub fn edit_log_usage(&self) -> (usize, usize) {
        self.edit_log.usage()
    }

    /// The bytes of chunks that long commands have written to new chunk sets on this node.
    #[must_use]
    pub fn built_bytes(&self) -> u64 {
        self.built_bytes.load(Ordering::Relaxed)
    }

    /// Runs an examination on the part that it needs.
    fn examine_large(
        &self,
        state: InitialState,
        examine: Examine,
        query: &ElementQuery<'_>,
        arena: &mut Vec<u8>,
        store: &mut ChunkStore<'_>,
    ) -> Result<Answer, LargeError> {
        let InitialState { current, mut large, .. } = state;
        if let Some(large) = &mut large
            && let Some((answer, _)) = self.run_native(large, query, &mut *arena, store)?
        {
            return Ok(answer);
        }
        let window = open_window(current.as_ref(), large.as_mut(), query, store)?;
        let run = |inputs: &Inputs<'_>| examine(current_value(current.as_ref(), &window), inputs, arena);
        let answer = with_inputs(large.as_ref(), query, store, run).map_err(|miss| store.error_for(miss))?;
        query.inputs.check_steps()?;
        Ok(answer)
    }

    /// Runs an update on the part that it needs, and replaces that part with the result.
    fn update_large(
        &self,
        LargeUpdate { state, change, params, query: request, now, .. }: LargeUpdate<'_>,
        mut large: Option<LargeValue>,
        arena: &mut Vec<u8>,
        store: &mut ChunkStore<'_>,
    ) -> Result<UpdateResult, LargeError> {
        let current = state.current.as_ref();
        let expiry = current.and_then(|current| current.expiry);
        if let (Some(current), Some(large)) = (current, &mut large) {
            let before = large.len();
            if let Some((answer, edits)) = self.run_native(large, request, arena, store)? {
                let effect = if edits.is_some() { Effect::Write } else { Effect::Keep };
                let delta = edits.map_or(ElementChange::Nothing, ElementChange::Edits);
                let result = UpdateResult { delta, ..UpdateResult::new(effect, current.kind, expiry, answer) };
                if effect == Effect::Keep {
                    return Ok(result);
                }
                return self.finish_update(result, large, before, request.own_ms, store);
            }
        }
        let window = open_window(current, large.as_mut(), request, store)?;
        let mut value = Vec::new();
        let kind = params.kind.unwrap_or_default();
        let mut draft = Draft::new(kind, expiry, &mut value, arena);
        let run = |inputs: &Inputs<'_>| change(current_value(current, &window), inputs, &mut draft);
        let effect = with_inputs(large.as_ref(), request, store, run).map_err(|miss| store.error_for(miss))?;
        request.inputs.check_steps()?;
        let Draft { kind, expiry, answer, has_side_effect, wakes, .. } = draft;
        let mut result =
            UpdateResult { value, has_side_effect, wakes, ..UpdateResult::new(effect, kind, expiry, answer) };
        match (effect, large) {
            (Effect::Keep | Effect::Touch, _) => {}
            // The update received a part and returns its replacement.
            (Effect::Write | Effect::Remove, Some(mut large)) if params.reach.writes_part() => {
                let part = if effect == Effect::Write {
                    std::mem::take(&mut result.value)
                } else {
                    value::EMPTY_VALUE.to_vec()
                };
                self.check_element_sizes(store.key, kind, &part)?;
                let before = large.len();
                result.delta = self.edit_change(kind, request, &window, &part)?;
                large.close(request, &window, &part, store).map_err(|miss| store.error_for(miss))?;
                return self.finish_update(result, &mut large, before, request.own_ms, store);
            }
            (Effect::Write | Effect::Replace, _)
                if self.should_split_result(kind, &result.value, window.value.len()) =>
            {
                let value = std::mem::take(&mut result.value);
                (result.value, result.chunks) = self.split(store, kind, &value, now, state.newest)?;
                result.delta = ElementChange::Replaced(value);
            }
            _ => {}
        }
        Ok(result)
    }

    /// Splits `value` into a new chunk set, and returns the header for the key's cell and the chunks. `newest` is the
    /// newest time in the record's context.
    fn split(
        &self,
        store: &mut ChunkStore<'_>,
        kind: ValueKind,
        value: &[u8],
        now: Moment,
        newest: Time,
    ) -> Result<(Vec<u8>, ChunkWrites), LargeError> {
        self.check_element_sizes(store.key, kind, value)?;
        self.split_unchecked(store, kind, value, now, newest)
    }

    /// Like [`LargeStore::split`], and sets `delta` to the whole value. Returns a small value as it is.
    fn split_if_large(
        &self,
        store: &mut ChunkStore<'_>,
        kind: ValueKind,
        value: &[u8],
        now: Moment,
        newest: Time,
        delta: &mut ElementChange,
    ) -> Result<(Vec<u8>, ChunkWrites), LargeError> {
        if !self.should_split(kind, value.len()) {
            return Ok((value.to_vec(), ChunkWrites::default()));
        }
        *delta = self.full_change(value);
        self.split(store, kind, value, now, newest)
    }

    /// Splits without size limits: a value that another replica accepted must be accepted here too.
    fn split_unchecked(
        &self,
        store: &mut ChunkStore<'_>,
        kind: ValueKind,
        value: &[u8],
        now: Moment,
        newest: Time,
    ) -> Result<(Vec<u8>, ChunkWrites), LargeError> {
        let mut large = self.start_large(store, kind, value, now, newest)?;
        // Nothing that was visible, or is being stored, has expired yet.
        let header = large.encode(0, store).map_err(|miss| store.error_for(miss))?;
        Ok((header.unwrap_or_default(), store.finish(kind)))
    }

    /// Splits `value` into a new chunk set, and leaves the collection open.
    fn start_large(
        &self,
        store: &mut ChunkStore<'_>,
        kind: ValueKind,
        value: &[u8],
        now: Moment,
        newest: Time,
    ) -> Result<LargeValue, LargeError> {
        let chunk_set = self.hlc.next(now.own_ms(), self.hlc.last().max(newest)).0;
        store.start_chunk_set(chunk_set);
        LargeValue::split(kind, value, chunk_set, self.inline_limit(kind), store).map_err(|miss| store.error_for(miss))
    }

    /// Rejects a value with an element that exceeds the pair limit.
    fn check_element_sizes(&self, key: &[u8], kind: ValueKind, value: &[u8]) -> Result<(), Failure> {
        let check = |bytes| check_pair_size(self.max_pair_bytes, key.len() + bytes);
        check(value.len()).or_else(|_| check(longest_element(kind, value)?))
    }

    /// Encodes the result of updating a collection that had `before` elements.
    fn finish_update(
        &self,
        result: UpdateResult,
        large: &mut LargeValue,
        before: usize,
        own_ms: u64,
        store: &mut ChunkStore<'_>,
    ) -> Result<UpdateResult, LargeError> {
        let value = large.encode(own_ms, store).map_err(|miss| store.error_for(miss))?;
        let effect = if value.is_some() { Effect::Write } else { Effect::Remove };
        let has_shrunk = large.len() < before;
        let value = value.unwrap_or_default();
        let chunks = store.finish(result.kind);
        Ok(UpdateResult { effect, value, has_shrunk, chunks, ..result })
    }
}

impl LargeOps<'_> {
    /// Applies an operation that needs more than the key's cell.
    #[cold]
    pub(super) fn apply_large(&self, key: &[u8], operation: &Operation, work: Workspace<'_>) -> Applied {
        let is_write = operation.action.is_write() || work.leader.is_some();
        let access = if is_write { Access::Change } else { Access::Look };
        let failed = |failure| Applied::Failed { failure, position: Lsn(0) };
        let keys = [key];
        let mut transaction = match self.replica.engine.begin(&keys, work.fetched, (access, MAX_TXN_BYTES)) {
            Ok(Begin::Ready(transaction)) => transaction,
            Ok(Begin::Cold) => return Applied::Cold,
            Ok(Begin::Stalled) => return Applied::Busy,
            Ok(Begin::Large) => return failed(Failure::ReadTooLarge),
            Err(error) => return failed(error.into()),
        };
        let applied = match work.replication.is_some() {
            true => self.apply_large_replicated(&mut transaction, key, operation, work),
            false => self.apply_large_locked(&mut transaction, key, operation, work),
        };
        match applied {
            Applied::Done { outcome, position } => match transaction.commit() {
                Ok(lsn) => Applied::Done { outcome, position: position.max(lsn) },
                Err(error) => failed(error.into()),
            },
            // The value that the error is based on may have been reproposed.
            Applied::Failed { failure: Failure::WrongKind, position } => match transaction.commit() {
                Ok(lsn) => Applied::Failed { failure: Failure::WrongKind, position: position.max(lsn) },
                Err(error) => failed(error.into()),
            },
            applied => applied,
        }
    }

    /// Like `LargeOps::apply_large`, for cells that are already locked.
    pub(super) fn apply_large_locked<S: CellAccess>(
        &self,
        access: &mut S,
        key: &[u8],
        operation: &Operation,
        work: Workspace<'_>,
    ) -> Applied {
        let mut missing = std::mem::take(&mut work.scratch.missing);
        missing.clear();
        let Workspace { input, arena, scratch, fetched, now, replication, leader } = work;
        let arena_len = arena.len();
        let work = Workspace { input, arena: &mut *arena, scratch: &mut *scratch, fetched, now, replication, leader };
        let applied = match operation.action {
            Action::Versions => self.read_whole_versions(&mut *access, key, work, &mut missing),
            _ => self.try_large(&mut *access, key, operation, work, &mut missing),
        };
        applied.unwrap_or_else(|error| {
            arena.truncate(arena_len);
            if scratch.work_limit.is_cause_of(&operation.action, &error) {
                // A streamed reply cannot wait for a confirmation once it has begun.
                if scratch.confirmed_ms.is_some() {
                    return scratch.abort(Failure::Retry(Retry::Confirm).into(), key, missing);
                }
                let work = Workspace { input, arena, scratch, fetched, now, replication: None, leader: None };
                return self.refuse_long(access, key, operation, work);
            }
            scratch.abort(error, key, missing)
        })
    }

    fn try_large<S: CellAccess>(
        &self,
        access: &mut S,
        key: &[u8],
        operation: &Operation,
        work: Workspace<'_>,
        missing: &mut Vec<Vec<u8>>,
    ) -> Result<Applied, LargeError> {
        let Workspace { input, arena, scratch, fetched, now, replication, leader } = work;
        let expiry_time = self.replica.clock.expiry_time(now);
        let mut state = self.load_initial_state(&mut *access, key, operation, expiry_time)?;
        let InitialState { chunk_set, newest, greatest, position, .. } = state;
        scratch.base_dot = greatest;
        scratch.set_large_key(if state.large.is_some() { key } else { &[] });
        let params = operation.action.params();
        let room = MAX_TXN_BYTES + self.replica.max_pair_bytes();
        let room = scratch.work_limit.read_budget(&operation.action, state.current.as_ref(), room)?;
        let operand = &*detached_operand(params.operand, input, arena);
        let meter = scratch.work_limit.meter();
        let inputs = Inputs::at(now, params.numbers, operand).with(&meter);
        let request = ElementQuery { reach: params.reach, inputs, own_ms: expiry_time.own_ms() };
        let built = match (operation.action, scratch.work_limit.may_build) {
            (Action::Change(change, _), true) => {
                let update = LargeUpdate { key, state: &state, change, params, query: &request, now };
                self.build_update(access, update, ChunkSupply { fetched, missing: &mut *missing }, arena)?
            }
            _ if params.has_uploads => return Err(Failure::Retry(Retry::Long).into()),
            _ => None,
        };
        let mut store = ChunkStore::new(&mut *access, fetched, &mut *missing, key, chunk_set, room);
        self.large_store.limit_work(&mut store, scratch, &operation.action, &state);
        let outcome = match operation.action {
            Action::Examine(examine, _) => {
                let existed = if state.current.is_some() { Existed::Yes } else { Existed::No };
                let answer = self.large_store.examine_large(state, examine, &request, arena, &mut store)?;
                scratch.work_limit.add_steps(&meter);
                scratch.work_limit.add_answer(&operation.action, answer);
                Outcome::Examined(answer, existed)
            }
            Action::Read | Action::ReadAny => read_whole(state, &request, &mut store, arena)?,
            Action::Store { kind, value, expiry } => {
                let value = operand_bytes(value, input, arena);
                let (mut value, mut chunks) =
                    self.large_store.split_if_large(&mut store, kind, value, now, newest, &mut scratch.delta)?;
                access.write_ahead(key, &mut value, &mut chunks);
                let step = |op: &mut CellOp<'_, S>| op.store_kind(kind, &value, expiry);
                let op = CellOp::new(self.replica, access, key, now).with_replication(replication).with_leader(leader);
                return self.large_store.write_large(op.with_traces(&mut scratch.traces), chunks, step);
            }
            Action::Change(change, _) => {
                let result = if let Some(result) = built {
                    Ok(result)
                } else if params.reach == Reach::Bytes {
                    self.large_store.edit_string(state, change, &request, arena, now, &mut store)
                } else {
                    let large = state.large.take();
                    let update = LargeUpdate { key, state: &state, change, params, query: &request, now };
                    self.large_store.update_large(update, large, arena, &mut store)
                };
                let mut new = scratch.work_limit.check_changes(&operation.action, result?)?;
                scratch.work_limit.add_steps(&meter);
                access.write_ahead(key, &mut new.value, &mut new.chunks);
                scratch.delta = self.take_delta(&mut new);
                let op = CellOp::new(self.replica, access, key, now).with_replication(replication).with_leader(leader);
                return self.store_update(op.with_traces(&mut scratch.traces), params.reach, greatest, new);
            }
            _ => return Err(Failure::Retry(Retry::Large).into()),
        };
        Ok(Applied::Done { outcome, position })
    }

    fn take_delta(&self, result: &mut UpdateResult) -> ElementChange {
        if self.replica.is_clustered() { std::mem::take(&mut result.delta) } else { ElementChange::Nothing }
    }

    /// Stores the result of an update of the version `base`.
    fn store_update<S: CellAccess>(
        &self,
        op: CellOp<'_, S>,
        reach: Reach,
        base: Option<Dot>,
        new: UpdateResult,
    ) -> Result<Applied, LargeError> {
        let UpdateResult { effect, kind, value, expiry, answer, has_shrunk, has_side_effect, wakes, chunks, delta } =
            new;
        let stored = NewValue { kind, payload: &value, expiry };
        let step = |op: &mut CellOp<'_, S>| {
            let applied = match reach == Reach::SweepExpired && self.replica.is_clustered() {
                true => op.sweep(effect, &value, answer),
                false => op.write_large(effect, has_shrunk, stored, answer, has_side_effect, wakes),
            };
            if let (Ok(Applied::Done { .. }), ElementChange::Edits(edits)) = (&applied, &delta) {
                let (access, cell) = op.cells_and_key();
                self.large_store.log_local_edits(access, cell, base, edits);
            }
            applied
        };
        self.large_store.write_large(op, chunks, step)
    }

    /// Reads the key's state, and fails if its value has the wrong type.
    fn load_initial_state<S: CellAccess>(
        &self,
        access: &mut S,
        key: &[u8],
        operation: &Operation,
        expiry_time: Moment,
    ) -> Result<InitialState, LargeError> {
        let flushed = self.replica.flush_time(operation.database);
        let mut found = Ok(None);
        let mut newest = Time::ZERO;
        let mut greatest = None;
        let read = access.read(key, &mut |bytes| {
            found = view(bytes, flushed).and_then(|record| {
                newest = record.newest_time();
                greatest = record.greatest().map(|version| version.dot);
                owned_value(&record, expiry_time)
            });
        })?;
        let Read::Done(position) = read else { return Err(LargeError::Cold) };
        let current = found?;
        let mut large = None;
        let mut chunk_set = 0;
        let wanted = operation.action.params().kind;
        if current.as_ref().is_some_and(|current| wanted.is_some_and(|kind| kind != current.kind.visible())) {
            return Err(Failure::WrongKind.into());
        }
        if let Some(OwnedValue { kind, value, .. }) = current.as_ref().filter(|current| current.is_large()) {
            large = Some(self.large_store.open_large(*kind, value)?);
            chunk_set = chunk_set_id(*kind, value)?;
            self.large_store.damaged.check(key, chunk_set)?;
        }
        Ok(InitialState { current, large, chunk_set, newest, greatest, position })
    }

    /// Number of chunk cells, including garbage that compaction has not dropped yet.
    #[must_use]
    pub(crate) fn chunk_count(&self) -> u64 {
        (CHUNK_DATABASE_OFFSET..=u8::MAX).map(|database| self.replica.engine.database_count(Database(database))).sum()
    }
}

impl OwnedValue {
    /// Whether the value is stored in chunks.
    fn is_large(&self) -> bool {
        has_chunks(self.kind, &self.value)
    }
}

/// Returns the part of the value that the operation needs.
fn open_window(
    current: Option<&OwnedValue>,
    large: Option<&mut LargeValue>,
    request: &ElementQuery<'_>,
    store: &mut ChunkStore<'_>,
) -> Result<ListWindow, LargeError> {
    match large {
        Some(large) => {
            let own_ms = store.confirmed_ms.unwrap_or(request.own_ms);
            let window = large.open(&ElementQuery { own_ms, ..*request }, store);
            let window = window.map_err(|miss| store.error_for(miss))?;
            if own_ms < request.own_ms && has_field_expired(&window.value, own_ms, request.own_ms, &|_| true) {
                return Err(Failure::Retry(Retry::Confirm).into());
            }
            Ok(window)
        }
        None => Ok(ListWindow {
            value: current.map(|current| current.value.clone()).unwrap_or_default(),
            before: 0,
            after: 0,
        }),
    }
}

/// Copies the whole value to the arena.
fn read_whole(
    InitialState { current, mut large, .. }: InitialState,
    query: &ElementQuery<'_>,
    store: &mut ChunkStore<'_>,
    arena: &mut Vec<u8>,
) -> Result<Outcome, LargeError> {
    let mut value = open_window(current.as_ref(), large.as_mut(), query, store)?.value;
    if let Some(LargeValue::Hash(hash)) = large {
        value = hash.with_values(value, store).map_err(|miss| store.error_for(miss))?;
    }
    let span = Span::new(arena.len(), value.len());
    arena.extend_from_slice(&value);
    Ok(current.map_or(Outcome::Absent, |OwnedValue { kind, expiry, written, .. }| {
        Outcome::Found(Found { kind: kind.visible(), value: span, expiry, written })
    }))
}

fn current_value<'a>(current: Option<&OwnedValue>, window: &'a ListWindow) -> Option<Current<'a>> {
    let ListWindow { value, before, after } = window;
    let OwnedValue { kind, expiry, written, .. } = *current?;
    Some(Current { kind: kind.visible(), value, expiry, written, before: *before, after: *after })
}
