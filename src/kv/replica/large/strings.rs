//! Chunked strings: when a string is split, and how commands read and edit its chunks.
//!
//! Only an edit of a part ([`Reach::Bytes`]) splits a string. Any other write stores it whole again.
//!
//! Invariant: commands never see [`ValueKind::ChunkedString`].

use std::cell::{Cell, RefCell};
use std::fmt;
use std::ops::Range;
use std::sync::atomic::Ordering;

use annulus_base::types::{Span, ValueKind};
use annulus_model::causality::{RecordDraft, Time, reap};
use annulus_model::collection::chunk_set_id;
use annulus_model::collection::chunks::{ChunkAccess, MissingChunk};
use annulus_model::collection::edits::CollectionEdit;
use annulus_model::collection::list::large::ListWindow;
use annulus_model::collection::string::{ChunkedString, MAX_CHUNKED_BYTES, overwrite};
use annulus_storage::Read;

use crate::replica::apply::{Applied, Workspace, check_pair_size};
use crate::replica::cell_op::view;
use crate::replica::key::{decode_key, key_head};
use crate::replica::large::chunk_store::{ChunkStore, ChunkWrites};
use crate::replica::large::delta::ElementChange;
use crate::replica::large::merge::decode_edits;
use crate::replica::large::value::{ElementQuery, LargeValue, with_inputs};
use crate::replica::large::{CellAccess, InitialState, LargeError, UpdateResult, current_value, open_window};
use crate::replica::operation::{Change, Draft, Effect, Inputs, Outcome, Patch, Reach};
use crate::replica::{LargeStore, MAX_TXN_BYTES, Moment, Replica, Wakes};

/// The inline limit of strings is larger than that of collections by this factor, because they are often read whole.
const STRING_FACTOR: usize = 16;

/// Reads parts of a chunked string.
pub trait StringReader: fmt::Debug {
    /// Returns the bytes in `range`. If a chunk is unavailable it returns none, and the operation's result is discarded.
    fn slice(&self, range: Range<usize>) -> Vec<u8>;
}

struct ChunkReader<'a, C> {
    string: &'a ChunkedString,
    chunks: RefCell<&'a mut C>,
    miss: Cell<Option<MissingChunk>>,
}

impl<C> fmt::Debug for ChunkReader<'_, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.string, f)
    }
}

impl<C: ChunkAccess> StringReader for ChunkReader<'_, C> {
    fn slice(&self, range: Range<usize>) -> Vec<u8> {
        let slice = self.string.slice(range, &mut **self.chunks.borrow_mut());
        slice.inspect_err(|miss| self.miss.set(Some(*miss))).unwrap_or_default()
    }
}

/// Calls `run` with a reader of `string`, and fails if any read has failed.
pub(super) fn with_reader<T>(
    string: &ChunkedString,
    chunks: &mut impl ChunkAccess,
    run: impl FnOnce(&dyn StringReader) -> T,
) -> Result<T, MissingChunk> {
    let reader = ChunkReader { string, chunks: RefCell::new(chunks), miss: Cell::new(None) };
    let result = run(&reader);
    reader.miss.get().map_or(Ok(result), Err)
}

/// Returns all of the string if the operation needs that, and otherwise only its length.
pub(super) fn open(
    string: &ChunkedString,
    reach: Reach,
    chunks: &mut impl ChunkAccess,
) -> Result<ListWindow, MissingChunk> {
    let value = if reach.needs_whole_string() { string.slice(0..string.bytes(), chunks)? } else { Vec::new() };
    Ok(ListWindow { before: string.bytes() - value.len(), value, after: 0 })
}

/// Applies received edits. If a chunk is cold, those of all later edits are fetched with it.
pub(super) fn apply_edits(
    string: &mut ChunkedString,
    edits: &[u8],
    chunks: &mut impl ChunkAccess,
) -> Result<(), MissingChunk> {
    let mut result = Ok(());
    for edit in decode_edits(edits) {
        let CollectionEdit::Overwrite(offset, bytes) = edit? else { return Err(MissingChunk::Unreadable) };
        result = result.and_then(|()| string.overwrite(offset, bytes, chunks));
        if result == Err(MissingChunk::Missing) {
            string.request_for_overwrite(offset, bytes, chunks);
        }
    }
    result
}

impl LargeStore {
    /// Whether strings may be split, and stream consumers may have two timestamps.
    #[must_use]
    pub fn has_chunked_strings(&self) -> bool {
        self.has_chunked_strings.load(Ordering::Relaxed)
    }

    /// Allows those two formats. Call it once all members can read them.
    pub fn allow_chunked_strings(&self) {
        self.has_chunked_strings.store(true, Ordering::Relaxed);
    }

    /// Whether an edit that leaves a string of this length splits it.
    #[inline]
    pub(in crate::replica) fn should_split_string(&self, bytes: usize) -> bool {
        bytes > STRING_FACTOR * self.chunk_limits.other && bytes <= MAX_CHUNKED_BYTES && self.has_chunked_strings()
    }

    /// Runs an update that writes only through [`Draft::overwrite`].
    pub(super) fn edit_string(
        &self,
        state: InitialState,
        change: Change,
        query: &ElementQuery<'_>,
        arena: &mut Vec<u8>,
        now: Moment,
        store: &mut ChunkStore<'_>,
    ) -> Result<UpdateResult, LargeError> {
        let InitialState { current, mut large, newest, .. } = state;
        let window = open_window((current.as_ref(), large.as_mut()), query, store)?;
        let current = current_value(current.as_ref(), &window);
        let expiry = current.and_then(|current| current.expiry);
        let mut unused = Vec::new();
        let mut patches = Vec::new();
        let mut draft = Draft::new((ValueKind::String, expiry), &mut unused, arena);
        draft.patches = Some(&mut patches);
        let run = |inputs: &Inputs<'_>| change(current, inputs, &mut draft);
        let effect = with_inputs(large.as_ref(), query, store, run).map_err(|miss| store.error_for(miss))?;
        let mut result = UpdateResult {
            effect,
            kind: ValueKind::ChunkedString,
            value: Vec::new(),
            expiry,
            answer: draft.answer,
            has_shrunk: false,
            has_side_effect: false,
            wakes: Wakes::Nobody,
            chunks: ChunkWrites::default(),
            delta: ElementChange::Nothing,
        };
        if effect == Effect::Keep {
            return Ok(result);
        }
        let ends = patches.iter().map(|patch| patch.offset + patch.bytes.len());
        let len = ends.fold(window.before + window.value.len(), usize::max);
        check_pair_size(self.max_pair_bytes, decode_key(store.key).map_or(0, |cell| cell.key.len()) + len)?;
        let mut whole = match large {
            Some(LargeValue::String(mut string)) if len <= MAX_CHUNKED_BYTES => {
                let mut edits = Vec::new();
                for Patch { offset, bytes } in &patches {
                    string.overwrite(*offset, bytes, store).map_err(|miss| store.error_for(miss))?;
                    CollectionEdit::Overwrite(*offset, bytes).encode(&mut edits);
                }
                string.encode(&mut result.value);
                let chunks = store.finish(result.kind);
                return Ok(UpdateResult { chunks, delta: ElementChange::Edits(edits), ..result });
            }
            Some(LargeValue::String(string)) => string.slice(0..len, store).map_err(|miss| store.error_for(miss))?,
            _ => window.value,
        };
        patches.iter().for_each(|patch| overwrite(&mut whole, patch.offset, &patch.bytes));
        if !self.should_split_string(len) {
            return Ok(UpdateResult { kind: ValueKind::String, value: whole, ..result });
        }
        let (value, chunks) = self.split_unchecked(store, (result.kind, &whole), (now, newest))?;
        Ok(UpdateResult { value, chunks, delta: ElementChange::Replaced(whole), ..result })
    }
}

impl Replica {
    /// Copies the record at the locked `key` to the arena, with whole strings in place of the chunked ones.
    pub(super) fn read_whole_versions<S: CellAccess>(
        &self,
        access: &mut S,
        key: &[u8],
        work: Workspace<'_>,
        missing: &mut Vec<Vec<u8>>,
    ) -> Result<Applied, LargeError> {
        let Workspace { arena, scratch, fetched, now, .. } = work;
        let flushed = key_head(key).map_or(Time::ZERO, |(_, database)| self.flush_time(database));
        let mut bytes = None;
        let Read::Done(position) = access.read(key, &mut |record| bytes = record.map(<[u8]>::to_vec))? else {
            return Err(LargeError::Cold);
        };
        let record = view(bytes.as_deref(), flushed)?;
        scratch.base_dot = record.greatest().map(|version| version.dot);
        let mut strings = Vec::new();
        let at_ms = self.clock.expiry_time(now).own_ms();
        let mut plan = reap(&record, at_ms).unwrap_or_else(|| RecordDraft::from_record(&record));
        let mut room = MAX_TXN_BYTES + MAX_CHUNKED_BYTES;
        for version in plan.versions().iter().filter(|version| version.kind == ValueKind::ChunkedString) {
            let chunk_set = chunk_set_id(version.kind, version.payload)?;
            let mut store = ChunkStore::new((&mut *access, fetched, &mut *missing), (key, chunk_set), room);
            let whole = ChunkedString::read(version.payload)?.slice(0..usize::MAX, &mut store);
            strings.push((version.dot, whole.map_err(|miss| store.error_for(miss))?));
            room = store.read_budget();
        }
        for (dot, whole) in &strings {
            plan.replace_with_string(*dot, whole);
        }
        let start = arena.len();
        plan.encode(arena);
        Ok(Applied::Done { outcome: Outcome::Record(Span::new(start, arena.len() - start)), position })
    }
}
