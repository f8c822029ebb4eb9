//! Opens and updates the parts of large lists that operations need.

use annulus_base::codec::put_item;
use annulus_base::types::ValueKind;
use annulus_model::collection::chunks::{ChunkAccess, MissingChunk};
use annulus_model::collection::edits::{CollectionEdit, put_removal};
use annulus_model::collection::list::large::{LargeList, ListWindow, has_large_elements};
use annulus_model::collection::list::{List, ListEnd, ListSearch, concat, push};

use crate::replica::LargeStore;
use crate::replica::large::LargeError;
use crate::replica::large::chunk_store::ChunkStore;
use crate::replica::large::replicate::native_edits;
use crate::replica::large::value::{EMPTY_VALUE, ElementQuery, LargeValue};
use crate::replica::operation::{Answer, Reach};

/// A trim that would delete more chunks than this rewrites the rest instead, if that is a small part of the list.
const MAX_TRIMMED_CHUNKS: u64 = 1 << 14;
const REWRITTEN_SHARE: usize = 16;
const MAX_REWRITTEN_BYTES: usize = 8 << 20;

/// The answer of an operation that a collection has run directly, and its edits unless it has changed nothing.
pub(super) type NativeResult = (Answer, Option<Vec<u8>>);

impl LargeStore {
    /// Opens a large collection from its header, in order to change it.
    pub(super) fn open_large(&self, kind: ValueKind, header: &[u8]) -> Result<LargeValue, LargeError> {
        let mut large = LargeValue::read(kind, header, self.inline_limit(kind))?;
        if let LargeValue::List(list) = &mut large {
            list.allow_index();
        }
        Ok(large)
    }

    /// Whether the result of updating a value of `old_bytes` must be split into chunks. A list that shrinks stays
    /// inline, because a full disk would refuse its chunks.
    #[inline]
    pub(in crate::replica) fn should_split_result(&self, kind: ValueKind, value: &[u8], old_bytes: usize) -> bool {
        let is_cheaper = || has_large_elements(value, self.inline_limit(kind));
        self.should_split(kind, value.len()) || kind == ValueKind::List && value.len() > old_bytes && is_cheaper()
    }

    /// Runs an operation that the collection implements directly. Returns `None` for other operations.
    pub(super) fn run_native(
        &self,
        large: &mut LargeValue,
        query: &ElementQuery<'_>,
        arena: &mut Vec<u8>,
        store: &mut ChunkStore<'_>,
    ) -> Result<Option<NativeResult>, LargeError> {
        let result = match (query.reach, large) {
            (Reach::Find, LargeValue::List(list)) => {
                let search = ListSearch::new(query.inputs.operand, query.inputs.numbers);
                let indexes = self.search_list(list, search, query.own_ms, store);
                indexes.map(|indexes| Some((Answer::indexes(&indexes, arena), None)))
            }
            (Reach::Remove, LargeValue::List(list)) => {
                let search = ListSearch::new(query.inputs.operand, query.inputs.numbers);
                self.remove_matches(list, search, query, store).map(Some)
            }
            (Reach::Insert { is_after }, LargeValue::List(list)) => {
                self.insert_at_pivot(list, is_after, query, store).map(Some)
            }
            (Reach::Trim, LargeValue::List(list)) if keeps_little(list, query.inputs.numbers) => Ok(None),
            (_, large) => {
                let answer = large.run_native(query, arena, store);
                answer.map(|answer| answer.map(|answer| (answer, Some(native_edits(query, answer, arena)))))
            }
        };
        result.map_err(|miss| store.error_for(miss))
    }

    fn remove_matches(
        &self,
        list: &mut LargeList,
        search: ListSearch<'_>,
        query: &ElementQuery<'_>,
        store: &mut ChunkStore<'_>,
    ) -> Result<NativeResult, MissingChunk> {
        let mut indexes = self.search_list(list, search, query.own_ms, store)?;
        let mut edits = Vec::new();
        if indexes.is_empty() {
            return Ok((Answer::Integer(0), None));
        }
        indexes.sort_unstable();
        list.remove(&indexes, store)?;
        put_removal(&indexes, &mut edits);
        Ok((Answer::Integer(indexes.len() as i64), Some(edits)))
    }

    fn insert_at_pivot(
        &self,
        list: &mut LargeList,
        is_after: bool,
        query: &ElementQuery<'_>,
        store: &mut ChunkStore<'_>,
    ) -> Result<NativeResult, MissingChunk> {
        let mut items = query.inputs.items();
        let mut edits = Vec::new();
        let search = ListSearch::new(items.next_bytes(), [1, 1, 0]);
        let element = items.next_bytes();
        let Some(pivot) = self.search_list(list, search, query.own_ms, store)?.pop() else {
            return Ok((Answer::Integer(-1), None));
        };
        let index = pivot + usize::from(is_after);
        list.insert(index, element, store)?;
        CollectionEdit::Insert(index, element).encode(&mut edits);
        Ok((Answer::Integer(list.count() as i64), Some(edits)))
    }
}

impl Answer {
    /// Appends list indexes to the arena, as items of 8 bytes in little endian, and returns them as an answer.
    #[must_use]
    pub fn indexes(indexes: &[usize], arena: &mut Vec<u8>) -> Answer {
        let start = arena.len();
        indexes.iter().for_each(|index| put_item(arena, &(*index as u64).to_le_bytes()));
        Answer::list_from(start, arena)
    }
}

/// Splits the inline list `value` into a new chunk set.
pub(super) fn split(
    value: &[u8],
    chunk_set: u64,
    inline_limit: usize,
    chunks: &mut impl ChunkAccess,
) -> Result<LargeList, MissingChunk> {
    let mut list = LargeList::from_inline((chunk_set, inline_limit), List::default(), chunks)?;
    list.allow_index();
    list.write_end(ListEnd::Right, value.to_vec(), chunks)?;
    Ok(list)
}

/// Whether a trim to the elements between two indexes had better rewrite them, and leave the chunks to compaction.
fn keeps_little(list: &LargeList, [start, stop, _]: [i64; 3]) -> bool {
    let kept = List::index_range_of(list.count(), start, stop).len();
    let (bytes, chunks) = list.chunk_sizes();
    chunks > MAX_TRIMMED_CHUNKS
        && (1..list.count() / REWRITTEN_SHARE).contains(&kept)
        && (bytes / list.count()).saturating_mul(kept) <= MAX_REWRITTEN_BYTES
}

/// Returns how many elements of a list [`Reach::End`] needs.
#[inline]
pub(in crate::replica) fn elements_needed([_, count, _]: [i64; 3]) -> usize {
    usize::try_from(count).unwrap_or(1).max(1)
}

/// Returns the part of a list that an operation needs.
pub(super) fn open(
    list: &mut LargeList,
    query: &ElementQuery<'_>,
    chunks: &mut impl ChunkAccess,
) -> Result<ListWindow, MissingChunk> {
    let numbers @ [start, stop, _] = query.inputs.numbers;
    match query.reach {
        Reach::End { end } => list.read_end(end, elements_needed(numbers), chunks),
        Reach::Edge { end } => list.read_end(end, 0, chunks),
        Reach::Index => list.read_range(List::index_range_of(list.count(), start, start), chunks),
        Reach::IndexRange | Reach::Trim => list.read_range(List::index_range_of(list.count(), start, stop), chunks),
        Reach::All | Reach::Remove | Reach::Insert { .. } => list.read_range(0..list.count(), chunks),
        _ => Ok(ListWindow { value: EMPTY_VALUE.to_vec(), before: list.count(), after: 0 }),
    }
}

/// Replaces the opened window with `part`.
pub(super) fn close(
    list: &mut LargeList,
    query: &ElementQuery<'_>,
    window: &ListWindow,
    part: Vec<u8>,
    chunks: &mut impl ChunkAccess,
) -> Result<(), MissingChunk> {
    match query.reach.end() {
        Some(end) => list.write_end(end, part, chunks),
        None => list.replace(window.before, part, chunks),
    }
}

/// Trims the list to the elements between two indexes.
pub(super) fn trim(
    list: &mut LargeList,
    [start, stop, _]: [i64; 3],
    chunks: &mut impl ChunkAccess,
) -> Result<Answer, MissingChunk> {
    match List::index_range_of(list.count(), start, stop) {
        range if range.is_empty() => list.clear(),
        range => list.trim(range, chunks)?,
    }
    Ok(Answer::Ok)
}

/// Moves an element from one end to the other, or the same, end, and returns it.
pub(super) fn rotate(
    list: &mut LargeList,
    from: ListEnd,
    to: ListEnd,
    arena: &mut Vec<u8>,
    chunks: &mut impl ChunkAccess,
) -> Result<Answer, MissingChunk> {
    let mut taken = Vec::new();
    let mut rest = Vec::new();
    let mut more = Vec::new();
    let window = list.read_end(from, 1, chunks)?;
    let opened = List::read(&window.value)?;
    let (outermost, others) = match from {
        ListEnd::Left => opened.split_at(1)?,
        ListEnd::Right => {
            opened.split_at(opened.count().saturating_sub(1)).map(|(others, outermost)| (outermost, others))?
        }
    };
    outermost.elements().next().transpose()?.into_iter().for_each(|element| taken.extend_from_slice(element));
    concat(&[others], &mut rest);
    list.write_end(from, rest, chunks)?;
    let window = list.read_end(to, 0, chunks)?;
    push(List::read(&window.value)?, to, std::iter::once(&taken[..]), &mut more);
    list.write_end(to, more, chunks)?;
    Ok(Answer::bytes(&taken, arena))
}
