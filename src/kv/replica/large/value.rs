//! A large collection of any type. An operation receives the part that it needs as an inline value, and its result is
//! written back to the chunks.

use annulus_base::types::ValueKind;
use annulus_model::collection::chunks::{ChunkAccess, MissingChunk};
use annulus_model::collection::list::large::{LargeList, ListWindow};
use annulus_model::collection::sorted::LargeSortedSet;
use annulus_model::collection::stream::{LargeStream, StreamChanges};
use annulus_model::collection::string::ChunkedString;
use annulus_model::collection::{
    ElementCodec, ElementSet, HashCodec, LargeMap, MapView, Sampler, SetCodec, Unreadable,
};

use crate::replica::large::{lists, sorted, sorted_reader, strings};
use crate::replica::operation::{Answer, Inputs, Reach};

/// Size above which `Reach::AllIfSmall` returns only the element count. Does not apply to lists.
pub(super) const SMALL_COLLECTION_BYTES: usize = 64 << 10;

/// Describes the elements that an operation needs.
#[derive(Clone, Copy)]
pub(super) struct ElementQuery<'a> {
    pub(super) reach: Reach,
    pub(super) inputs: Inputs<'a>,
    /// The own time at which expiry is evaluated.
    pub(super) own_ms: u64,
}

/// An open large collection.
pub(super) enum LargeValue {
    List(LargeList),
    Set(LargeMap<SetCodec>),
    Hash(LargeMap<HashCodec>),
    SortedSet(LargeSortedSet),
    Stream(LargeStream),
    String(ChunkedString),
}

impl LargeValue {
    /// Opens a large collection from its header. `inline_limit` is the size above which values are split.
    pub(super) fn read(kind: ValueKind, value: &[u8], inline_limit: usize) -> Result<LargeValue, Unreadable> {
        Ok(match kind {
            ValueKind::List => LargeValue::List(LargeList::read(value, inline_limit)?),
            ValueKind::Set => LargeValue::Set(LargeMap::read(value, inline_limit)?),
            ValueKind::SortedSet => LargeValue::SortedSet(LargeSortedSet::read(value, inline_limit)?),
            ValueKind::Stream => LargeValue::Stream(LargeStream::read(value, inline_limit)?),
            ValueKind::Hash => LargeValue::Hash(LargeMap::read(value, inline_limit)?),
            ValueKind::ChunkedString => LargeValue::String(ChunkedString::read(value)?),
            ValueKind::String | ValueKind::Json => return Err(Unreadable),
        })
    }

    /// Splits `value` into a new chunk set.
    pub(super) fn split(
        kind: ValueKind,
        value: &[u8],
        chunk_set: u64,
        inline_limit: usize,
        chunks: &mut impl ChunkAccess,
    ) -> Result<LargeValue, MissingChunk> {
        let layout = (chunk_set, inline_limit);
        Ok(match kind {
            ValueKind::List => LargeValue::List(lists::split(value, chunk_set, inline_limit, chunks)?),
            ValueKind::Set => LargeValue::Set(LargeMap::from_inline(layout, value, chunks)?),
            ValueKind::SortedSet => LargeValue::SortedSet(LargeSortedSet::from_inline(layout, value, chunks)?),
            ValueKind::Stream => LargeValue::Stream(LargeStream::from_inline(layout, value, chunks)?),
            ValueKind::Hash => LargeValue::Hash(LargeMap::from_inline(layout, value, chunks)?),
            ValueKind::ChunkedString => LargeValue::String(ChunkedString::split(chunk_set, value, chunks)?),
            ValueKind::String | ValueKind::Json => return Err(Unreadable.into()),
        })
    }

    /// Number of elements.
    pub(super) fn len(&self) -> usize {
        match self {
            LargeValue::List(list) => list.count(),
            LargeValue::Set(set) => set.len(),
            LargeValue::Hash(hash) => hash.len(),
            LargeValue::SortedSet(set) => set.len(),
            LargeValue::Stream(stream) => stream.element_count(),
            LargeValue::String(string) => string.bytes(),
        }
    }

    /// Returns the chunk that an operation reads first, if it names an element.
    pub(super) fn first_chunk(&self, query: &ElementQuery<'_>) -> Option<i64> {
        let name = match query.reach {
            Reach::Name | Reach::Rank => query.inputs.operand,
            Reach::Names | Reach::Pairs => query.inputs.items().next()??,
            _ => return None,
        };
        match self {
            LargeValue::List(_) | LargeValue::Stream(_) | LargeValue::String(_) => None,
            LargeValue::Set(set) => Some(set.bucket_of(name)),
            LargeValue::Hash(hash) => Some(hash.bucket_of(name)),
            LargeValue::SortedSet(set) => Some(set.bucket_of(name)),
        }
    }

    /// Returns the part that an operation needs.
    pub(super) fn open(
        &mut self,
        query: &ElementQuery<'_>,
        chunks: &mut impl ChunkAccess,
    ) -> Result<ListWindow, MissingChunk> {
        match self {
            LargeValue::String(string) => strings::open(string, query.reach, chunks),
            _ if matches!(query.reach, Reach::Bytes | Reach::ByteScan) => {
                Ok(ListWindow { value: EMPTY_VALUE.to_vec(), before: self.len(), after: 0 })
            }
            LargeValue::List(list) => lists::open(list, query, chunks),
            LargeValue::Set(set) => open_map(set, query, chunks),
            LargeValue::Hash(hash) => open_map(hash, query, chunks),
            LargeValue::SortedSet(set) => sorted::open(set, query, chunks),
            LargeValue::Stream(stream) => Ok(match query.reach {
                Reach::All => ListWindow { value: stream.to_inline(chunks)?, before: 0, after: 0 },
                _ => stream.edge().map(|(edge, before)| ListWindow { value: edge.to_vec(), before, after: 0 })?,
            }),
        }
    }

    /// Runs an operation that the collection implements directly, and returns its answer. Returns `None` for other
    /// operations.
    pub(super) fn run_native(
        &mut self,
        query: &ElementQuery<'_>,
        arena: &mut Vec<u8>,
        chunks: &mut impl ChunkAccess,
    ) -> Result<Option<Answer>, MissingChunk> {
        match (query.reach, self) {
            (Reach::Trim, LargeValue::List(list)) => lists::trim(list, query.inputs.numbers, chunks).map(Some),
            (Reach::Rotate { from, to }, LargeValue::List(list)) => {
                lists::rotate(list, from, to, arena, chunks).map(Some)
            }
            (Reach::Size, LargeValue::Set(set)) => Ok(Some(Answer::Integer(set.size().0 as i64))),
            (Reach::Size, LargeValue::SortedSet(set)) => Ok(Some(Answer::Integer(set.bytes() as i64))),
            (Reach::RangeCount, LargeValue::SortedSet(set)) => sorted::count_range(set, query, chunks),
            (Reach::SweepExpired, LargeValue::Hash(hash)) => {
                let [from_hash, until_ms, _] = query.inputs.numbers;
                let next = hash.sweep(from_hash as u32, until_ms as u64, chunks)?;
                Ok(Some(next.map_or(Answer::Nil, |next| Answer::Integer(i64::from(next)))))
            }
            _ => Ok(None),
        }
    }

    /// Replaces the opened window with `part`.
    pub(super) fn close(
        &mut self,
        query: &ElementQuery<'_>,
        window: &ListWindow,
        part: &[u8],
        chunks: &mut impl ChunkAccess,
    ) -> Result<(), MissingChunk> {
        match self {
            LargeValue::List(list) => lists::close(list, query, window, part.to_vec(), chunks),
            LargeValue::Set(set) => set.apply_diff(&window.value, part, chunks),
            LargeValue::Hash(hash) => hash.apply_diff(&window.value, part, chunks),
            LargeValue::SortedSet(set) => set.apply_diff(&window.value, part, chunks),
            LargeValue::Stream(stream) => stream.apply(&StreamChanges::read(part)?, chunks),
            LargeValue::String(_) => Err(MissingChunk::Unreadable),
        }
    }

    /// Encodes the new value of the key's cell, or returns `None` if the collection is empty.
    pub(super) fn encode(
        &mut self,
        own_ms: u64,
        chunks: &mut impl ChunkAccess,
    ) -> Result<Option<Vec<u8>>, MissingChunk> {
        let mut value = Vec::with_capacity(HEAD_BYTES);
        match self {
            LargeValue::List(list) => list.encode(&mut value)?,
            LargeValue::Stream(stream) => stream.encode(&mut value)?,
            LargeValue::String(string) => string.encode(&mut value),
            LargeValue::Set(set) => match set.try_inline(own_ms, chunks)? {
                Some(short) => value = short,
                None => set.encode(&mut value),
            },
            LargeValue::Hash(hash) => match hash.try_inline(own_ms, chunks)? {
                Some(short) => value = short,
                None => hash.encode(&mut value),
            },
            LargeValue::SortedSet(set) => match set.try_inline(chunks)? {
                Some(short) => value = short,
                None => set.encode(&mut value),
            },
        }
        Ok(Some(value).filter(|value| value != EMPTY_VALUE))
    }
}

/// An upper bound on the header size of a large set or hash.
const HEAD_BYTES: usize = 64;
/// An empty inline collection.
pub(super) const EMPTY_VALUE: &[u8] = &[0];

/// Runs an operation's function, with access to the chunks that it reads by itself.
pub(super) fn with_inputs<T>(
    large: Option<&LargeValue>,
    query: &ElementQuery<'_>,
    chunks: &mut impl ChunkAccess,
    run: impl FnOnce(&Inputs<'_>) -> T,
) -> Result<T, MissingChunk> {
    match large {
        Some(LargeValue::Stream(stream)) if query.reach == Reach::StreamSeek => {
            stream.with_rows(chunks, |rows| run(&Inputs { rows: Some(rows), ..query.inputs }))
        }
        Some(LargeValue::SortedSet(set)) if query.reach == Reach::SortedSeek => {
            sorted_reader::with_reader(set, chunks, |set| run(&Inputs { sorted_set: Some(set), ..query.inputs }))
        }
        Some(LargeValue::String(string)) => {
            strings::with_reader(Some(string), chunks, |it| run(&Inputs { string_chunks: Some(it), ..query.inputs }))
        }
        Some(LargeValue::Hash(hash)) if hash.has_external_values() => {
            strings::with_reader(None, chunks, |it| run(&Inputs { string_chunks: Some(it), ..query.inputs }))
        }
        _ => Ok(run(&query.inputs)),
    }
}

/// Returns the element names that an operation refers to.
pub(super) fn wanted_names<'a>(reach: Reach, inputs: &Inputs<'a>) -> ElementSet<'a> {
    match reach {
        Reach::Name => ElementSet::from_names(std::iter::once(inputs.operand)),
        Reach::Pairs => ElementSet::from_names(inputs.items().step_by(2).flatten()),
        _ => ElementSet::from_names(inputs.items().flatten()),
    }
}

/// Returns the part of a set or hash that an operation needs.
fn open_map<F: ElementCodec>(
    map: &LargeMap<F>,
    query: &ElementQuery<'_>,
    chunks: &mut impl ChunkAccess,
) -> Result<ListWindow, MissingChunk> {
    let [first, second, _] = query.inputs.numbers;
    let now_ms = query.own_ms;
    let part = match query.reach {
        Reach::Nothing | Reach::StreamSeek => Some(EMPTY_VALUE.to_vec()),
        Reach::AllIfSmall if map.size().0 > SMALL_COLLECTION_BYTES => Some(EMPTY_VALUE.to_vec()),
        Reach::Name | Reach::Names | Reach::Pairs => {
            Some(map.get_many(&wanted_names(query.reach, &query.inputs), now_ms, chunks)?)
        }
        Reach::Random => map.sample((first, Sampler::new(second as u64)), now_ms, chunks)?,
        Reach::Page => map.page((first as u64, usize::try_from(second).unwrap_or(usize::MAX)), now_ms, chunks)?,
        Reach::ExpiredFields => Some(map.expired(first as u32, second as u32, now_ms, chunks)?),
        _ => None,
    };
    let Some(value) = part else {
        return Ok(ListWindow { value: map.to_inline(now_ms, chunks)?, before: 0, after: 0 });
    };
    // At least 1, even if elements were drawn twice: the window only has to be marked as partial.
    let hidden = map.len().saturating_sub(MapView::<F>::decode_or_empty(Some(&value))?.len()).max(1);
    Ok(ListWindow { value, before: hidden, after: 0 })
}
