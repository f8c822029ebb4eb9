//! Chunked strings: when a string is split, and how commands read and edit its chunks.
//!
//! An edit of a part ([`Reach::Bytes`]) splits a string, and an upload arrives in chunks. Any other write stores it whole again.
//!
//! Invariant: commands never see [`ValueKind::ChunkedString`].

use std::cell::{Cell, RefCell};
use std::fmt;
use std::ops::Range;

use annulus_base::types::ValueKind;
use annulus_model::collection::ExternalValue;
use annulus_model::collection::chunks::{ChunkAccess, MissingChunk};
use annulus_model::collection::edits::CollectionEdit;
use annulus_model::collection::list::large::ListWindow;
use annulus_model::collection::string::{CHUNK_BYTES, ChunkedString, MAX_SPLIT_BYTES, overwrite};

use crate::replica::apply::check_pair_size;
use crate::replica::key::decode_key;
use crate::replica::large::chunk_store::{ChunkStore, ChunkWrites};
use crate::replica::large::delta::ElementChange;
use crate::replica::large::merge::decode_edits;
use crate::replica::large::value::{ElementQuery, LargeValue, with_inputs};
use crate::replica::large::{InitialState, LargeError, UpdateResult, current_value, open_window};
use crate::replica::operation::{Change, Draft, Effect, Inputs, Patch, Reach};
use crate::replica::{Failure, LargeStore, Moment, Wakes};

/// The inline limit of strings is larger than that of collections by this factor, because they are often read whole.
const STRING_FACTOR: usize = 16;

/// Shorter padding is stored, which is cheaper than a directory.
const MIN_GAP_BYTES: usize = 4 * CHUNK_BYTES;
/// The longest key whose value may exceed the limit for pairs. Each chunk repeats its key.
const MAX_LONG_VALUE_KEY_BYTES: usize = 4 << 10;

/// Reads from chunks for an operation's function. If one is unavailable it returns no bytes, and the result is discarded.
pub trait StringReader: fmt::Debug {
    /// Returns the bytes in `range` of a chunked string.
    fn slice(&self, range: Range<usize>) -> Vec<u8>;
    /// Returns an external value of a hash.
    fn external(&self, value: ExternalValue) -> Vec<u8>;
}

struct ChunkReader<'a, C> {
    string: Option<&'a ChunkedString>,
    chunks: RefCell<&'a mut C>,
    miss: Cell<Option<MissingChunk>>,
}

impl<C> fmt::Debug for ChunkReader<'_, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.string, f)
    }
}

impl<C> ChunkReader<'_, C> {
    /// Reads go on after a missing chunk, so that all are fetched together.
    fn read(&self, read: impl FnOnce(&mut C) -> Result<Vec<u8>, MissingChunk>) -> Vec<u8> {
        if self.miss.get() == Some(MissingChunk::Unreadable) {
            return Vec::new();
        }
        read(&mut self.chunks.borrow_mut()).inspect_err(|miss| self.miss.set(Some(*miss))).unwrap_or_default()
    }
}

impl<C: ChunkAccess> StringReader for ChunkReader<'_, C> {
    fn slice(&self, range: Range<usize>) -> Vec<u8> {
        self.read(|chunks| self.string.ok_or(MissingChunk::Unreadable)?.slice(range, chunks))
    }

    fn external(&self, value: ExternalValue) -> Vec<u8> {
        self.read(|chunks| value.slice(0..value.bytes(), chunks))
    }
}

/// Calls `run` with a reader of `string`, or else of external values, and fails if any read has failed.
pub(super) fn with_reader<T>(
    string: Option<&ChunkedString>,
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
        let (offset, bytes) = match edit? {
            CollectionEdit::Overwrite(offset, bytes) => {
                result = result.and_then(|()| string.overwrite(offset, bytes, chunks));
                (offset, bytes)
            }
            CollectionEdit::Extend(len) => {
                result = result.and_then(|()| string.extend(len, chunks));
                (len, &[][..])
            }
            _ => return Err(MissingChunk::Unreadable),
        };
        if result == Err(MissingChunk::Missing) {
            string.request_for_overwrite(offset, bytes, chunks);
        }
    }
    result
}

impl LargeStore {
    /// The limit for a string or a field's value, if that may exceed the limit for pairs.
    #[must_use]
    pub fn max_string_bytes(&self) -> Option<usize> {
        (self.max_string_bytes > 0).then_some(self.max_string_bytes)
    }

    /// Like [`LargeStore::max_string_bytes`], for a key with a name of `key_bytes`.
    #[must_use]
    pub fn max_string_bytes_for(&self, key_bytes: usize) -> Option<usize> {
        if key_bytes <= MAX_LONG_VALUE_KEY_BYTES { self.max_string_bytes() } else { None }
    }

    /// Checks the length that an edit gives to the string of a key with a name of `key_bytes`.
    ///
    /// # Errors
    /// Fails if it exceeds the limit.
    pub fn check_string_size(&self, key_bytes: usize, bytes: usize) -> Result<(), Failure> {
        match self.max_string_bytes_for(key_bytes) {
            Some(limit) if bytes > limit => Err(Failure::StringTooLarge { bytes, limit }),
            Some(_) => check_pair_size(self.max_pair_bytes, key_bytes),
            None => check_pair_size(self.max_pair_bytes, key_bytes + bytes),
        }
    }

    /// Whether an edit that changes the length of a whole string from `old` to `new` splits it.
    #[inline]
    pub(in crate::replica) fn should_split_string(&self, old: usize, new: usize) -> bool {
        let inline_limit = match self.max_string_bytes() {
            Some(_) => (STRING_FACTOR * self.chunk_limits.other).min(self.max_pair_bytes / 2),
            None => STRING_FACTOR * self.chunk_limits.other,
        };
        new > inline_limit && old <= MAX_SPLIT_BYTES
    }

    /// Applies `patches` to `string`, and returns them as edits.
    fn patch_chunks(
        &self,
        string: &mut ChunkedString,
        patches: &[Patch],
        store: &mut ChunkStore<'_>,
    ) -> Result<Vec<u8>, MissingChunk> {
        let mut edits = Vec::new();
        for Patch { offset, bytes } in patches {
            if *offset >= string.bytes() + MIN_GAP_BYTES {
                string.extend(*offset, store)?;
                CollectionEdit::Extend(*offset).encode(&mut edits);
            }
            string.overwrite(*offset, bytes, store)?;
            CollectionEdit::Overwrite(*offset, bytes).encode(&mut edits);
        }
        Ok(edits)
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
        let window = open_window(current.as_ref(), large.as_mut(), query, store)?;
        let current = current_value(current.as_ref(), &window);
        let expiry = current.and_then(|current| current.expiry);
        let mut unused = Vec::new();
        let mut patches = Vec::new();
        let mut draft = Draft::new(ValueKind::String, expiry, &mut unused, arena);
        draft.patches = Some(&mut patches);
        let run = |inputs: &Inputs<'_>| change(current, inputs, &mut draft);
        let effect = with_inputs(large.as_ref(), query, store, run).map_err(|miss| store.error_for(miss))?;
        query.inputs.check_steps()?;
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
        let key_bytes = decode_key(store.key).map_or(0, |cell| cell.key.len());
        self.check_string_size(key_bytes, len)?;
        let mut whole = window.value;
        if large.is_none() && self.should_split_string(whole.len(), len) {
            // Other replicas would take an empty base for a whole string.
            whole.resize(whole.len().max(1), 0);
            large = Some(self.start_large(store, result.kind, &whole, now, newest)?);
        }
        if let Some(LargeValue::String(mut string)) = large {
            let edits = self.patch_chunks(&mut string, &patches, store).map_err(|miss| store.error_for(miss))?;
            string.encode(&mut result.value);
            let delta = if whole.is_empty() { ElementChange::Edits(edits) } else { ElementChange::Split(whole, edits) };
            return Ok(UpdateResult { chunks: store.finish(result.kind), delta, ..result });
        }
        check_pair_size(self.max_pair_bytes, key_bytes + len)?;
        patches.iter().for_each(|patch| overwrite(&mut whole, patch.offset, &patch.bytes));
        Ok(UpdateResult { kind: ValueKind::String, value: whole, ..result })
    }
}
