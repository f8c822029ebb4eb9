//! Collections whose elements lie in chunks: what the cell of their key tells, whatever kind they are of.

use crate::codec::Reader;
use crate::collection::long::{self, Head, long_count};
use crate::collection::sorted::SortedSet;
use crate::collection::spread::SPREAD;
use crate::collection::stream::{self, long_size};
use crate::collection::{Fields, Form, Members, Named, Spread, Unreadable};
use crate::types::Kind;

/// What a chunk takes in memory besides what is in it, as far as anybody is told.
const CHUNK_BYTES: usize = 100;
/// About so many bytes of a stream lie in one chunk.
const LEAF_BYTES: usize = 700;

/// How many elements there are if they lie in chunks; `None` if `value` has them.
#[inline]
#[must_use]
pub fn large_count(kind: Kind, value: &[u8]) -> Option<usize> {
    match kind {
        Kind::List => long_count(value),
        Kind::Stream => long_size(value).ok().map(|(count, _)| count),
        _ => has_chunks(kind, value).then(|| spread(value).map_or(0, |spread| spread.len())),
    }
}

/// Whether the elements lie in chunks.
#[inline]
#[must_use]
pub fn has_chunks(kind: Kind, value: &[u8]) -> bool {
    match kind {
        Kind::List => long_count(value).is_some(),
        Kind::Set | Kind::Hash | Kind::SortedSet | Kind::Stream => value.first() == Some(&SPREAD),
        Kind::String => false,
    }
}

/// The edition of the chunks.
///
/// # Errors
/// There are none.
pub fn edition(kind: Kind, value: &[u8]) -> Result<u64, Unreadable> {
    if kind == Kind::List {
        return long::edition(value);
    }
    let mut reader = Reader::new(value);
    if reader.u8()? == SPREAD { Ok(reader.u64()?) } else { Err(Unreadable) }
}

/// About how many bytes the collection takes, chunks included.
#[must_use]
pub fn large_bytes(kind: Kind, value: &[u8]) -> usize {
    // All members of a sorted set lie there once more, in their order.
    let times = if kind == Kind::SortedSet { 2 } else { 1 };
    let (bytes, count) = chunks(kind, value);
    let beside = usize::try_from(times as u64 * count).unwrap_or(usize::MAX).saturating_mul(CHUNK_BYTES);
    bytes.saturating_mul(times).saturating_add(beside).saturating_add(value.len())
}

/// About how many bytes its elements have, wherever they lie.
#[must_use]
pub fn element_bytes(kind: Kind, value: &[u8]) -> usize {
    chunks(kind, value).0.saturating_add(value.len())
}

/// Whether `new` takes less than `old`, of the same kind. The bytes of a long list are a guess from its edges, which a pop may raise and a
/// push lower: so one that was only changed goes by its elements first.
#[must_use]
pub fn takes_less(kind: Kind, new: &[u8], old: &[u8]) -> bool {
    let is_changed = kind == Kind::List && long::edition(new).is_ok_and(|edition| long::edition(old) == Ok(edition));
    let size = |value| (long_count(value).filter(|_| is_changed), element_bytes(kind, value));
    size(new) < size(old)
}

/// How many chunks a list has of whose elements none is seen here, because each is too long for that; else none.
#[must_use]
pub fn hidden_chunks(kind: Kind, value: &[u8]) -> u64 {
    let head = if kind == Kind::List && long_count(value).is_some() { Head::read(value).ok() } else { None };
    head.filter(|head| head.shown() == 0).map_or(0, |head| head.hidden_bytes().1)
}

/// About how many bytes of elements lie in chunks, and how many chunks that are.
fn chunks(kind: Kind, value: &[u8]) -> (usize, u64) {
    let chunks = match kind {
        Kind::List => Head::read(value).map(|head| head.hidden_bytes()),
        Kind::Stream => long_size(value).map(|(_, bytes)| (bytes, (bytes / LEAF_BYTES) as u64)),
        _ => spread(value).map(|spread| spread.size()),
    };
    chunks.unwrap_or_default()
}

/// How many bytes the longest element has that is known by its name or its id, in a value of the short form.
///
/// # Errors
/// It cannot be read.
pub fn longest(kind: Kind, value: &[u8]) -> Result<usize, Unreadable> {
    fn of<F: Form>(value: &[u8]) -> Result<usize, Unreadable> {
        let mut elements = Named::<F>::of(Some(value))?.elements();
        elements.try_fold(0, |longest, element| {
            element.map(|element| longest.max(element.name.len() + element.value.len()))
        })
    }
    match kind {
        Kind::Set => of::<Members>(value),
        Kind::Hash => of::<Fields>(value),
        Kind::SortedSet => {
            let mut elements = SortedSet::read(value)?.elements();
            elements.try_fold(0, |longest, element| element.map(|element| longest.max(element.member.len())))
        }
        Kind::Stream => stream::longest(value),
        Kind::String | Kind::List => Ok(0),
    }
}

/// Sets and sorted sets have the same in front as hashes.
fn spread(value: &[u8]) -> Result<Spread<Fields>, Unreadable> {
    Spread::decode(&mut Reader::new(value), 0)
}
