//! Opens the parts of large sorted sets that operations need.

use annulus_model::collection::Sampler;
use annulus_model::collection::chunks::{ChunkAccess, MissingChunk};
use annulus_model::collection::list::ListEnd;
use annulus_model::collection::list::large::ListWindow;
use annulus_model::collection::sorted::{LargeSortedSet, SortedRange, apply_limit};

use crate::replica::large::value::{EMPTY_VALUE, ElementQuery, SMALL_COLLECTION_BYTES, wanted_names};
use crate::replica::operation::{Answer, Reach};

/// Up to this many elements, a lexicographic range reads the whole set, to match Redis when members are not in
/// lexicographic order.
pub const MAX_FULL_SCAN: usize = 512;

/// Returns the part of a sorted set that an operation needs.
pub(super) fn open(
    set: &LargeSortedSet,
    query: &ElementQuery<'_>,
    chunks: &mut impl ChunkAccess,
) -> Result<ListWindow, MissingChunk> {
    let count = set.len();
    let [first, second, _] = query.inputs.numbers;
    let wanted = usize::try_from(second).unwrap_or(usize::MAX);
    // For scattered elements, the window indicates only that others exist.
    let some = |value| ListWindow { value, before: count.max(1), after: 0 };
    let part = match query.reach {
        Reach::Nothing | Reach::StreamSeek | Reach::SortedSeek => {
            return Ok(ListWindow { value: EMPTY_VALUE.to_vec(), before: count, after: 0 });
        }
        Reach::AllIfSmall if set.bytes() > SMALL_COLLECTION_BYTES => Some(EMPTY_VALUE.to_vec()),
        Reach::Name | Reach::Names | Reach::Pairs => {
            Some(set.get_many(&wanted_names(query.reach, &query.inputs), chunks)?)
        }
        Reach::Random => set.sample((first, Sampler::new(second as u64)), chunks)?,
        Reach::Page => set.page((first as u64, wanted), chunks)?,
        Reach::Rank => {
            return Ok(match set.rank(query.inputs.operand, chunks)? {
                Some((value, before)) => ListWindow { value, before, after: count.saturating_sub(before + 1) },
                None => some(EMPTY_VALUE.to_vec()),
            });
        }
        _ => None,
    };
    if let Some(value) = part {
        return Ok(some(value));
    }
    let ranks = match query.reach {
        Reach::End { end: ListEnd::Left } => 0..wanted.min(count),
        Reach::End { end: ListEnd::Right } => count - wanted.min(count)..count,
        Reach::Range { .. } => selected_ranks(set, query, chunks)?.unwrap_or(0..count),
        _ => 0..count,
    };
    let before = ranks.start;
    let after = count.saturating_sub(ranks.end);
    Ok(ListWindow { value: set.slice(ranks, chunks)?, before, after })
}

/// Returns the number of elements in a range, or `None` if that requires all elements.
pub(super) fn count_range(
    set: &LargeSortedSet,
    query: &ElementQuery<'_>,
    chunks: &mut impl ChunkAccess,
) -> Result<Option<Answer>, MissingChunk> {
    Ok(selected_ranks(set, query, chunks)?.map(|ranks| Answer::Integer(ranks.len() as i64)))
}

/// Returns the ranks that an operation selects, or `None` if that requires all elements.
pub(super) fn selected_ranks(
    set: &LargeSortedSet,
    query: &ElementQuery<'_>,
    chunks: &mut impl ChunkAccess,
) -> Result<Option<std::ops::Range<usize>>, MissingChunk> {
    let range = SortedRange::decode(query.inputs.operand)?;
    if matches!(range, SortedRange::Lex(_)) && set.len() <= MAX_FULL_SCAN {
        return Ok(None);
    }
    let mut ranks = set.rank_range(&range, chunks)?;
    let Reach::Range { is_reverse } = query.reach else { return Ok(Some(ranks)) };
    let [_, offset, limit] = query.inputs.numbers;
    if is_reverse && matches!(range, SortedRange::Ranks(..)) {
        ranks = set.len() - ranks.end..set.len() - ranks.start;
    }
    Ok(Some(apply_limit(ranks, is_reverse, (offset, limit))))
}
