//! Limits the work that a client's operation does on a large collection under a shard's lock and on a reactor.
//!
//! An operation that exceeds the limit is *long*: it fails with [`Retry::Long`] and has no effect. Its command then runs
//! on another thread. A long read leaves a snapshot of the collection, from which its reply can be streamed.
//!
//! A transaction is also long if its operations together copy or scan too many bytes of large values.
//!
//! A function whose work the chunks do not bound, such as the search of a JSON document, counts its steps with a [`WorkMeter`].

use std::cell::Cell;

use annulus_base::types::{Lsn, ValueKind};
use annulus_model::causality::Version;
use annulus_model::collection::string::MAX_SPLIT_BYTES;
use annulus_model::collection::{element_bytes, has_external_values, large_count};

use crate::replica::apply::{Applied, Scratch, Workspace, detached_operand};
use crate::replica::key::chunk_set_prefix;
use crate::replica::large::chunk_store::ChunkStore;
use crate::replica::large::snapshot::CollectionSnapshot;
use crate::replica::large::{CellAccess, InitialState, LargeError, LargeOps, UpdateResult};
use crate::replica::operation::{Action, Answer, Inputs, Operation, Params, Reach};
use crate::replica::read::OwnedValue;
use crate::replica::{Failure, LargeStore, Retry};
use crate::thresholds::Threshold;

/// The bytes of a collection that an operation may always read. They take a few milliseconds if the elements are small.
const MIN_READ_BYTES: usize = 512 << 10;
/// It may read this many larger elements, up to [`Threshold::ShortReadBytes`].
const READ_ELEMENTS: usize = 8192;
/// It may read this many elements of any size.
const MIN_READ_ELEMENTS: usize = 4;
/// How many elements a read is expected to copy if its parameters do not tell.
const ASSUMED_ELEMENTS: usize = 16;
/// An intersection may probe this many bytes of names, whatever it has to read for them.
const MAX_SHORT_PROBE_BYTES: usize = 16 << 10;
/// The bytes that the operations of a transaction may copy or scan together. They take about a tenth of a second.
const MAX_TOTAL_BYTES: usize = 128 << 20;
/// An operation on fewer bytes does not count towards that: the size of a transaction bounds their number.
const MIN_COUNTED_BYTES: usize = 4 << 10;
/// The functions of a batch may take this many steps together for each of [`Threshold::ShortReadBytes`].
const STEPS_PER_BYTE: usize = 4;

/// The steps that an operation's function may still take. With none left, the operation is long.
#[derive(Debug)]
pub struct WorkMeter(Cell<usize>);

impl WorkMeter {
    #[inline]
    pub(in crate::replica) fn left(&self) -> usize {
        self.0.get()
    }

    pub(in crate::replica) fn spend(&self, steps: usize) -> bool {
        self.0.update(|left| left.saturating_sub(steps));
        self.left() > 0
    }
}

/// Whether the operations of a batch are limited, and what the last long one has left.
#[derive(Default)]
pub(crate) struct WorkLimit {
    pub(crate) is_enabled: bool,
    pub(crate) is_exceeded: bool,
    /// Whether the operations run on a thread of their own.
    pub(crate) may_build: bool,
    pub(crate) snapshot: Option<Box<CollectionSnapshot>>,
    /// The bytes that a transaction's operations have copied or scanned, if those are limited.
    pub(crate) total_bytes: Option<usize>,
    /// A lower limit for the next read, which follows from its reservation. It is cleared if the read's own limit is no higher.
    pub(crate) reserved_limit: Option<usize>,
    /// The steps that functions have counted since the last long command.
    pub(crate) steps: usize,
}

impl WorkLimit {
    /// Returns the meter for the next operation.
    #[inline]
    pub(super) fn meter(&self) -> WorkMeter {
        let limit = if self.is_enabled { STEPS_PER_BYTE * Threshold::ShortReadBytes.get() } else { usize::MAX };
        // An operation that counts no steps is never long because of those of others.
        WorkMeter(Cell::new(limit.saturating_sub(self.steps).max(1)))
    }

    /// Runs an operation with its meter, and adds its steps to those of the batch.
    #[inline]
    pub(in crate::replica) fn metered<T>(&mut self, run: impl FnOnce(&WorkMeter) -> T) -> T {
        let meter = self.meter();
        let result = run(&meter);
        self.add_steps(&meter);
        result
    }

    /// Adds what an operation has spent of the latest [`WorkLimit::meter`] to the steps of the batch.
    #[inline]
    pub(super) fn add_steps(&mut self, meter: &WorkMeter) {
        if self.is_enabled {
            self.steps += self.meter().left() - meter.left();
            self.is_exceeded |= meter.left() == 0;
        }
    }

    /// Fails if the earlier operations of the transaction have used up its limit.
    #[inline]
    pub(in crate::replica) fn check_total(&mut self) -> Result<(), Failure> {
        let is_long = self.total_bytes.is_some_and(|total| total > MAX_TOTAL_BYTES);
        self.is_exceeded |= is_long;
        if is_long { Err(Failure::Retry(Retry::Long)) } else { Ok(()) }
    }

    /// Counts an operation that has processed `bytes`, besides the value that `action` stores.
    #[inline]
    pub(in crate::replica) fn add_to_total(&mut self, action: &Action, bytes: usize) {
        let Some(total) = &mut self.total_bytes else { return };
        let bytes = match action {
            Action::Write { value, .. } | Action::Store { value, .. } => bytes + value.len(),
            _ => bytes,
        };
        if bytes >= MIN_COUNTED_BYTES {
            *total += bytes;
        }
    }

    /// Counts the bytes that `action` has copied from a chunked string into its `answer`.
    #[inline]
    pub(super) fn add_answer(&mut self, action: &Action, answer: Answer) {
        if let (Reach::Bytes, Answer::Bytes(span)) = (action.params().reach, answer) {
            self.add_to_total(action, span.len as usize);
        }
    }

    /// Whether the limit applies to `action`. It does not if the client's arguments bound the work.
    #[inline]
    fn applies_to(&self, action: &Action) -> bool {
        use Reach::{Bytes, Edge, Name, Names, Nothing, Pairs, Rank};
        let Params { reach, kind, operand, .. } = action.params();
        // Only the probes of an intersection accept several types. Their names come from another collection.
        let is_long_probe = || reach == Names && kind.is_none() && operand.len() > MAX_SHORT_PROBE_BYTES;
        self.is_enabled
            && !matches!(action, Action::Versions)
            && (!matches!(reach, Name | Names | Pairs | Rank | Edge { .. } | Nothing | Bytes) || is_long_probe())
    }

    /// Returns the bytes of chunks that `action` may read from `current`, at most `room`.
    ///
    /// # Errors
    /// Fails if the action stores a large value, or is known to need more.
    #[inline]
    pub(super) fn read_budget(
        &mut self,
        action: &Action,
        current: Option<&OwnedValue>,
        room: usize,
    ) -> Result<usize, Failure> {
        let reserved_limit = self.reserved_limit.take();
        // See `LargeStore::short_read_bytes` for the limit of one operation on a chunked string.
        if let Some(OwnedValue { kind: kind @ ValueKind::ChunkedString, value, .. }) = current
            && !matches!(action, Action::Store { .. })
        {
            if action.params().reach.scans_string() {
                self.add_to_total(action, large_count(*kind, value).unwrap_or(0));
            }
            return Ok(room);
        }
        if !self.applies_to(action) {
            return Ok(room);
        }
        if matches!(action, Action::Store { value, .. } if value.len() > Threshold::ShortValueBytes.get()) {
            return Err(Failure::Retry(Retry::Long));
        }
        let Some(OwnedValue { kind, value, .. }) = current else { return Ok(room) };
        let average = element_bytes(*kind, value) / large_count(*kind, value).unwrap_or(1).max(1);
        let budget = average.saturating_mul(READ_ELEMENTS).max(MIN_READ_BYTES).min(Threshold::ShortReadBytes.get());
        let budget = budget.max(average.saturating_mul(MIN_READ_ELEMENTS)).min(room);
        if action.reads_whole(*kind) && element_bytes(*kind, value) > budget {
            return Err(Failure::Retry(Retry::Long));
        }
        self.reserved_limit = reserved_limit.filter(|limit| *limit < budget);
        Ok(self.reserved_limit.unwrap_or(budget))
    }

    /// The number of chunks that `action` may change. Only the result of an update is checked against it.
    #[inline]
    fn short_changes(&self, action: &Action) -> usize {
        let is_limited = matches!(action, Action::Change(..)) && self.applies_to(action);
        if is_limited { Threshold::ShortChangedChunks.get() } else { usize::MAX }
    }

    /// Returns the `result` of `action`, unless it changes too many chunks.
    #[inline]
    pub(super) fn check_changes(&self, action: &Action, result: UpdateResult) -> Result<UpdateResult, Failure> {
        let is_long = result.chunks.changed.len() > self.short_changes(action);
        if is_long { Err(Failure::Retry(Retry::Long)) } else { Ok(result) }
    }

    /// Whether `action` has failed with `error` because it is long.
    pub(super) fn is_cause_of(&self, action: &Action, error: &LargeError) -> bool {
        match error {
            LargeError::Failed(Failure::Retry(Retry::Long)) => self.is_enabled || action.params().has_uploads,
            LargeError::Failed(Failure::ReadTooLarge) => self.applies_to(action),
            _ => false,
        }
    }
}

impl LargeStore {
    /// Whether the value with this header may be too large to be stored again from memory.
    pub(super) fn needs_build(&self, kind: ValueKind, header: &[u8]) -> bool {
        let limit = MAX_SPLIT_BYTES.min(self.max_pair_bytes / 2);
        let is_long_string = kind == ValueKind::ChunkedString && large_count(kind, header) > Some(limit);
        is_long_string && self.max_string_bytes().is_some() || has_external_values(kind, header)
    }

    /// Returns the bytes of a chunked string, or of external values, that `action` may read without being long.
    ///
    /// Except for GET from protocol level 3 on, a string of up to [`MAX_SPLIT_BYTES`] is limited like a whole one, because a node that does not store it cannot stream it for MGET.
    #[inline]
    fn short_read_bytes(&self, limit: &WorkLimit, action: &Action, state: &InitialState) -> usize {
        if !limit.is_enabled {
            return usize::MAX;
        }
        let Some(OwnedValue { kind, value, .. }) = &state.current else { return usize::MAX };
        match action {
            Action::Versions => usize::MAX,
            Action::Read | Action::ReadAny if self.needs_build(*kind, value) => 0,
            Action::Read if self.max_string_bytes().is_some() => Threshold::ShortReadBytes.get(),
            _ if *kind == ValueKind::ChunkedString && large_count(*kind, value) <= Some(MAX_SPLIT_BYTES) => usize::MAX,
            _ => Threshold::ShortReadBytes.get(),
        }
    }

    /// Tells `store` when `action` becomes long, and which expiries it may show.
    #[inline]
    pub(super) fn limit_work(
        &self,
        store: &mut ChunkStore<'_>,
        scratch: &Scratch,
        action: &Action,
        state: &InitialState,
    ) {
        store.short_bytes = self.short_read_bytes(&scratch.work_limit, action, state);
        store.short_changes = scratch.work_limit.short_changes(action);
        store.confirmed_ms = scratch.confirmed_ms;
    }
}

impl Action {
    /// Whether it reads all elements of a collection of this `kind`, and changes none.
    fn reads_whole(&self, kind: ValueKind) -> bool {
        let Action::Examine(_, Params { reach, .. }) = *self else { return false };
        reach == Reach::All || reach == Reach::Members && kind.visible() != ValueKind::List
    }

    /// Estimates the bytes of elements that a read of the stored `version` of a collection copies.
    pub(crate) fn expected_bytes(&self, operand: &[u8], version: &Version<'_>) -> usize {
        let Action::Examine(_, Params { reach, numbers: [first, second, third], .. }) = *self else { return 0 };
        if version.kind == ValueKind::ChunkedString {
            return 0;
        }
        let count = large_count(version.kind, version.payload);
        let Some(count) = count.filter(|count| *count > 0) else { return 0 };
        if has_external_values(version.kind, version.payload) {
            // An average says nothing here, and a read of more than this is streamed.
            return element_bytes(version.kind, version.payload).min(Threshold::ShortReadBytes.get());
        }
        let average = element_bytes(version.kind, version.payload) / count;
        let elements = |number: i64| usize::try_from(number).unwrap_or(ASSUMED_ELEMENTS);
        let wanted = match reach {
            Reach::Nothing | Reach::Size | Reach::AllIfSmall | Reach::RangeCount | Reach::Find => 0,
            Reach::Name | Reach::Rank | Reach::Index => 1,
            // No work limit applies to these.
            Reach::Names => return average * Inputs { operand, ..Inputs::default() }.items().count().min(count),
            Reach::Page => elements(second),
            Reach::Random => elements(first.saturating_abs()),
            Reach::Range { .. } => elements(third),
            Reach::IndexRange => {
                let position = |index: i64| if index < 0 { index.saturating_add(count as i64).max(0) } else { index };
                usize::try_from(position(second) - position(first)).map_or(0, |distance| distance.saturating_add(1))
            }
            _ if self.reads_whole(version.kind) => count,
            _ => ASSUMED_ELEMENTS,
        };
        (average * wanted.min(count)).min(Threshold::ShortReadBytes.get().max(MIN_READ_ELEMENTS * average))
    }
}

impl LargeOps<'_> {
    /// Returns the result of a long operation on the locked `key`.
    #[cold]
    pub(super) fn refuse_long<S: CellAccess>(
        &self,
        access: &mut S,
        key: &[u8],
        operation: &Operation,
        Workspace { input, arena, scratch, now, .. }: Workspace<'_>,
    ) -> Applied {
        let limit = &mut scratch.work_limit;
        let now = self.replica.clock.expiry_time(now);
        let mut position = Lsn(0);
        (limit.is_exceeded, limit.snapshot) = (true, None);
        if !operation.action.is_write()
            && let Ok(InitialState { current: Some(current), chunk_set, position: read, .. }) =
                self.load_initial_state(&mut *access, key, operation, now)
            && let Some(view) = access.range_view(chunk_set_prefix(key, chunk_set))
        {
            let params = operation.action.params();
            let operand = detached_operand(params.operand, input, arena).into_owned();
            let snapshot = CollectionSnapshot::new(key, chunk_set, current, view, params.numbers, operand, now);
            limit.snapshot = Some(Box::new(snapshot));
            position = read;
        }
        Applied::Failed { failure: Failure::Retry(Retry::Long), position }
    }
}
