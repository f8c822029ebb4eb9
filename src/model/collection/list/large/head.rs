//! The head of a large list: a zero-copy view of the key's cell, which is enough for most pushes and pops.

use std::ops::Range;

use annulus_base::codec::{Reader, put_bytes, put_u64, put_varint};

use crate::collection::Unreadable;
use crate::collection::list::large::{count_of, unzigzag, zigzag};
use crate::collection::list::{List, ListEnd};

/// An edge's element count times its size is at most this multiple of the inline limit. Every change writes the edges
/// to the WAL, and spilling an edge costs about as much as writing a few thousand bytes. Edges of small elements
/// therefore have few bytes, and edges of large elements have few elements.
const EDGE_COST_FACTOR: usize = 4;
/// An element is large if it exceeds the inline limit divided by this number.
const LARGE_ELEMENT_DIVISOR: usize = 4;
/// The maximum size of the header before the edges, without an index.
const HEAD_BYTES: usize = 56;
/// The assumed element size when the edges contain no element to estimate it from.
const ASSUMED_ELEMENT_BYTES: usize = 1024;

/// A zero-copy view of the value in a large list's key cell.
#[derive(Clone, Debug)]
pub struct ListHead<'a> {
    pub(super) count: usize,
    pub(super) chunk_set: u64,
    pub(super) first: i64,
    /// The chunks or, with an index, the numbers in use.
    pub(super) chunks: Range<i64>,
    /// The size of the chunks, and the encoded index.
    pub(super) index: Option<&'a [u8]>,
    pub(super) left: &'a [u8],
    pub(super) right: &'a [u8],
}

/// An edge of a large list, with its position in the list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EdgeWindow<'a> {
    /// The encoded elements.
    pub value: &'a [u8],
    /// The number of elements before them.
    pub before: usize,
    /// The number of elements after them.
    pub after: usize,
}

/// Returns the element count of a large list, or `None` if `value` is not one.
#[inline]
#[must_use]
pub(crate) fn large_list_len(value: &[u8]) -> Option<usize> {
    // The varint's lowest bit is in its first byte.
    if value.first().is_none_or(|byte| byte % 2 == 0) {
        return None;
    }
    Reader::new(value).varint().ok().and_then(|count| usize::try_from(count / 2).ok())
}

/// Returns the id of a large list's chunk set.
///
/// # Errors
/// Fails if the value is not a large list.
pub(crate) fn list_chunk_set(value: &[u8]) -> Result<u64, Unreadable> {
    let mut reader = Reader::new(value);
    if reader.varint()? % 2 == 1 { Ok(reader.u64()?) } else { Err(Unreadable) }
}

impl<'a> ListHead<'a> {
    /// Decodes the head.
    ///
    /// # Errors
    /// Fails if the value is not a large list.
    #[inline]
    pub fn read(value: &'a [u8]) -> Result<ListHead<'a>, Unreadable> {
        let mut reader = Reader::new(value);
        let doubled = reader.varint()?;
        let (chunk_set, first, start) = (reader.u64()?, unzigzag(reader.varint()?), unzigzag(reader.varint()?));
        let end = i64::try_from(reader.varint()?).ok().and_then(|count| start.checked_add(count)).ok_or(Unreadable)?;
        let (index, left) = match reader.prefixed()? {
            [] => (Some(reader.prefixed()?), reader.prefixed()?),
            left => (None, left),
        };
        let right = reader.rest();
        let count = usize::try_from(doubled / 2).map_err(|_| Unreadable)?;
        let head = ListHead { count, chunk_set, first, chunks: start..end, index, left, right };
        if doubled % 2 == 1 && count_of(left)? + count_of(right)? <= count { Ok(head) } else { Err(Unreadable) }
    }

    /// Number of elements.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns the approximate size of the chunks, and their number.
    #[must_use]
    pub(crate) fn chunk_sizes(&self) -> (usize, u64) {
        if let Some(mut reader) = self.index.map(Reader::new) {
            return (reader.varint().unwrap_or_default() as usize, reader.varint().unwrap_or_default());
        }
        let (chunks, inline) = (self.chunks.end.abs_diff(self.chunks.start), self.inline_count());
        let edges = (inline, self.left.len() + self.right.len());
        (estimate_chunk_bytes(edges, (self.count.saturating_sub(inline), chunks)), chunks)
    }

    /// Returns the number of elements in the edges.
    #[must_use]
    pub(crate) fn inline_count(&self) -> usize {
        [self.left, self.right].map(|edge| count_of(edge).unwrap_or_default()).iter().sum()
    }

    fn edge(&self, end: ListEnd) -> &'a [u8] {
        if end == ListEnd::Left { self.left } else { self.right }
    }

    /// Returns the edge at `end` if it has at least `wanted` elements.
    ///
    /// # Errors
    /// Fails if the edge cannot be decoded.
    #[inline]
    pub fn outermost(&self, end: ListEnd, wanted: usize) -> Result<Option<EdgeWindow<'a>>, Unreadable> {
        let value = self.edge(end);
        let found = count_of(value)?;
        let hidden = self.count - found;
        let (before, after) = if end == ListEnd::Left { (0, hidden) } else { (hidden, 0) };
        Ok((found >= wanted).then_some(EdgeWindow { value, before, after }))
    }

    /// Returns the edge that contains the whole range of indexes, if there is one.
    ///
    /// # Errors
    /// Fails if an edge cannot be decoded.
    pub fn edge_containing(&self, range: &Range<usize>) -> Result<Option<EdgeWindow<'a>>, Unreadable> {
        let left = self.outermost(ListEnd::Left, range.end)?;
        if left.is_some() {
            return Ok(left);
        }
        Ok(self.outermost(ListEnd::Right, 0)?.filter(|right| right.before <= range.start))
    }

    /// Turns `value`, the new edge at `end`, into the new head, in place. Returns `false` if the change requires
    /// touching chunks or converting the list to inline form.
    ///
    /// # Errors
    /// Fails if an edge cannot be decoded.
    #[inline]
    pub fn try_replace_edge(&self, end: ListEnd, inline_max: usize, value: &mut Vec<u8>) -> Result<bool, Unreadable> {
        let (before, now, len) = (count_of(self.edge(end))?, count_of(value)?, value.len());
        let count = self.count - before + now;
        let other_edge_len = if end == ListEnd::Left { self.right.len() } else { self.left.len() };
        let limits = Limits { inline_max, has_index: self.index.is_some() };
        if !limits.fits_edge((now, len)) || self.chunks.is_empty() && limits.fits_inline(len + other_edge_len) {
            return Ok(false);
        }
        value.reserve(len + other_edge_len + HEAD_BYTES + self.index.map_or(0, <[u8]>::len));
        let is_first_moved = end == ListEnd::Left && !limits.has_index;
        let first = if is_first_moved { self.first + before as i64 - now as i64 } else { self.first };
        put_head(&ListHead { count, first, chunks: self.chunks.clone(), ..*self }, value);
        if end == ListEnd::Left {
            put_varint(value, len as u64);
            value.extend_from_within(..len);
            value.extend_from_slice(self.right);
        } else {
            put_bytes(value, self.left);
            value.extend_from_within(..len);
        }
        value.drain(..len);
        Ok(true)
    }
}

/// The sizes of a list's edges and chunks. A size is a number of elements and their bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) inline_max: usize,
    /// Whether the head may have an index. Otherwise it needs elements in the edges to estimate the list's size.
    pub(super) has_index: bool,
}

impl Limits {
    /// Returns whether the elements are, on average, too large to be written again with every change of the head.
    #[inline]
    pub(super) fn are_large(self, (count, bytes): (usize, usize)) -> bool {
        self.has_index && count > 0 && bytes / count > self.inline_max / LARGE_ELEMENT_DIVISOR
    }

    #[inline]
    pub(super) fn fits_edge(self, (count, bytes): (usize, usize)) -> bool {
        count.saturating_mul(bytes) <= EDGE_COST_FACTOR * self.inline_max
            && bytes <= 2 * self.inline_max
            && !self.are_large((count, bytes))
    }

    /// Estimates how many elements fit into an edge, from a sample.
    pub(super) fn edge_count(self, (count, bytes): (usize, usize)) -> usize {
        (EDGE_COST_FACTOR * self.inline_max / bytes.div_ceil(count.max(1)).max(1)).isqrt()
    }

    pub(super) fn fits_chunk(self, (count, bytes): (usize, usize)) -> bool {
        bytes <= self.chunk_bytes() || self.fits_edge((count, bytes))
    }

    /// Returns the maximum size of a chunk with many elements.
    pub(super) fn chunk_bytes(self) -> usize {
        self.inline_max / 4 * 3
    }

    /// Returns whether a list without chunks, with edges of this many bytes, should be stored inline.
    #[inline]
    pub(super) fn fits_inline(self, edges: usize) -> bool {
        edges <= self.inline_max / 2
    }
}

/// Returns whether `value` is an inline list of several large elements. With an index, they are cheaper in chunks.
#[must_use]
pub fn has_large_elements(value: &[u8], inline_max: usize) -> bool {
    let limits = Limits { inline_max, has_index: true };
    List::read(value).is_ok_and(|list| list.count() > 1 && limits.are_large((list.count(), list.bytes())))
}

/// Estimates the size of `count` elements in `chunks` from the size of the edges.
pub(super) fn estimate_chunk_bytes((inline, bytes): (usize, usize), (count, chunks): (usize, u64)) -> usize {
    match bytes.checked_div(inline) {
        Some(each) => count.saturating_mul(each),
        // Every element is too large for an edge.
        None => usize::try_from(chunks).unwrap_or(usize::MAX).saturating_mul(ASSUMED_ELEMENT_BYTES),
    }
}

/// Appends a head without its edges.
#[inline]
pub(super) fn put_head(head: &ListHead<'_>, out: &mut Vec<u8>) {
    put_varint(out, 2 * head.count as u64 + 1);
    put_u64(out, head.chunk_set);
    put_varint(out, zigzag(head.first));
    put_varint(out, zigzag(head.chunks.start));
    put_varint(out, head.chunks.end.abs_diff(head.chunks.start));
    if let Some(index) = head.index {
        out.push(0);
        put_bytes(out, index);
    }
}
