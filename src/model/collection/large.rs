//! Size and identity queries on large collections of any type, answered from the key's own cell.

use annulus_base::codec::Reader;
use annulus_base::types::ValueKind;

use crate::collection::list::large::{self, ListHead, large_list_len};
use crate::collection::map::large::LARGE_TAG;
use crate::collection::sorted::SortedSet;
use crate::collection::stream::{self, large_stream_size};
use crate::collection::string::ChunkedString;
use crate::collection::{ElementCodec, HashCodec, LargeMap, MapView, SetCodec, Unreadable};

/// The reported memory overhead of one chunk.
const CHUNK_OVERHEAD_BYTES: usize = 100;
const TYPICAL_CHUNK_BYTES: usize = 1024;
/// The approximate size of one chunk of a stream.
const LEAF_BYTES: usize = 700;

/// Returns the element count of a large collection, or `None` if `value` is inline.
#[inline]
#[must_use]
pub fn large_count(kind: ValueKind, value: &[u8]) -> Option<usize> {
    match kind {
        ValueKind::Json => None,
        ValueKind::List => large_list_len(value),
        ValueKind::ChunkedString => Some(ChunkedString::read(value).map_or(0, |string| string.bytes())),
        ValueKind::Stream => large_stream_size(value).ok().map(|(count, _)| count),
        ValueKind::String | ValueKind::Set | ValueKind::Hash | ValueKind::SortedSet => {
            has_chunks(kind, value).then(|| map_header(value).map_or(0, |map| map.len()))
        }
    }
}

/// Returns whether the elements are stored in chunks.
#[inline]
#[must_use]
pub fn has_chunks(kind: ValueKind, value: &[u8]) -> bool {
    match kind {
        ValueKind::List => large_list_len(value).is_some(),
        ValueKind::Set | ValueKind::Hash | ValueKind::SortedSet | ValueKind::Stream | ValueKind::ChunkedString => {
            value.first() == Some(&LARGE_TAG)
        }
        ValueKind::String | ValueKind::Json => false,
    }
}

/// Returns whether `value` is the header of a hash with [external values](crate::collection::ExternalValue).
#[must_use]
pub fn has_external_values(kind: ValueKind, value: &[u8]) -> bool {
    kind == ValueKind::Hash && LargeMap::<HashCodec>::read(value, 0).is_ok_and(|hash| hash.has_external_values())
}

/// Returns the id of the collection's chunk set.
///
/// # Errors
/// Fails if the collection is inline.
pub fn chunk_set_id(kind: ValueKind, value: &[u8]) -> Result<u64, Unreadable> {
    if kind == ValueKind::List {
        return large::list_chunk_set(value);
    }
    let mut reader = Reader::new(value);
    if reader.u8()? == LARGE_TAG { Ok(reader.u64()?) } else { Err(Unreadable) }
}

/// Makes a header refer to another chunk set, which must contain the same chunks.
///
/// # Errors
/// Fails if the collection is inline.
pub fn set_chunk_set_id(kind: ValueKind, value: &mut [u8], id: u64) -> Result<(), Unreadable> {
    chunk_set_id(kind, value)?;
    let mut reader = Reader::new(value);
    if kind == ValueKind::List {
        reader.varint()?;
    } else {
        reader.u8()?;
    }
    let offset = reader.offset();
    value[offset..offset + size_of::<u64>()].copy_from_slice(&id.to_le_bytes());
    Ok(())
}

/// Returns the approximate size of the collection, including its chunks.
#[must_use]
pub fn large_bytes(kind: ValueKind, value: &[u8]) -> usize {
    // A sorted set stores every member a second time, in score order.
    let times = if kind == ValueKind::SortedSet { 2 } else { 1 };
    let (bytes, count) = chunk_sizes(kind, value);
    let overhead = usize::try_from(times as u64 * count).unwrap_or(usize::MAX).saturating_mul(CHUNK_OVERHEAD_BYTES);
    bytes.saturating_mul(times).saturating_add(overhead).saturating_add(value.len())
}

/// Returns the approximate size of the elements, whether inline or in chunks.
#[must_use]
pub fn element_bytes(kind: ValueKind, value: &[u8]) -> usize {
    chunk_sizes(kind, value).0.saturating_add(value.len())
}

/// Like [`element_bytes`], but neither the gaps in a string nor small elements at the edges of a list make it seem small.
#[must_use]
pub fn generous_element_bytes(kind: ValueKind, value: &[u8]) -> usize {
    let bytes = if kind == ValueKind::List {
        usize::try_from(chunk_sizes(kind, value).1).unwrap_or(usize::MAX).saturating_mul(TYPICAL_CHUNK_BYTES)
    } else if kind == ValueKind::ChunkedString {
        ChunkedString::read(value).map_or(0, |string| string.bytes())
    } else {
        0
    };
    bytes.max(element_bytes(kind, value))
}

/// Returns whether `new` is smaller than `old`, which has the same type. The size of a large list is estimated from its
/// edges, so a pop may raise it and a push may lower it. Two versions of the same large list are therefore compared by
/// element count first.
#[must_use]
pub fn is_smaller(kind: ValueKind, new: &[u8], old: &[u8]) -> bool {
    let is_changed = kind == ValueKind::List
        && large::list_chunk_set(new).is_ok_and(|chunk_set| large::list_chunk_set(old) == Ok(chunk_set));
    let size = |value| (large_list_len(value).filter(|_| is_changed), element_bytes(kind, value));
    size(new) < size(old)
}

/// Returns the approximate size of the elements in chunks, and the number of chunks.
fn chunk_sizes(kind: ValueKind, value: &[u8]) -> (usize, u64) {
    let chunks = match kind {
        ValueKind::Json => Ok((0, 0)),
        ValueKind::List => ListHead::read(value).map(|head| head.chunk_sizes()),
        ValueKind::ChunkedString => ChunkedString::read(value).map(|string| string.stored()),
        ValueKind::Hash => LargeMap::<HashCodec>::read(value, 0).map(|hash| hash.size()),
        ValueKind::Stream => large_stream_size(value).map(|(_, bytes)| (bytes, (bytes / LEAF_BYTES) as u64)),
        ValueKind::String | ValueKind::Set | ValueKind::SortedSet => map_header(value).map(|map| map.size()),
    };
    chunks.unwrap_or_default()
}

/// Returns the size of the longest named element or stream entry in an inline value.
///
/// # Errors
/// Fails if the value cannot be decoded.
pub fn longest_element(kind: ValueKind, value: &[u8]) -> Result<usize, Unreadable> {
    fn longest_in<F: ElementCodec>(value: &[u8]) -> Result<usize, Unreadable> {
        let mut elements = MapView::<F>::decode_or_empty(Some(value))?.elements();
        elements.try_fold(0, |longest, element| {
            element.map(|element| longest.max(element.name.len() + element.value.len()))
        })
    }
    match kind {
        ValueKind::Set => longest_in::<SetCodec>(value),
        ValueKind::Hash => longest_in::<HashCodec>(value),
        ValueKind::SortedSet => {
            let mut elements = SortedSet::read(value)?.elements();
            elements.try_fold(0, |longest, element| element.map(|element| longest.max(element.member.len())))
        }
        ValueKind::Stream => stream::longest_row(value),
        ValueKind::String | ValueKind::ChunkedString | ValueKind::List => Ok(0),
        ValueKind::Json => Ok(value.len()),
    }
}

/// Decodes the header, which is the same for large sets, sorted sets and hashes.
pub(super) fn map_header(value: &[u8]) -> Result<LargeMap<HashCodec>, Unreadable> {
    LargeMap::decode(&mut Reader::new(value), 0)
}
