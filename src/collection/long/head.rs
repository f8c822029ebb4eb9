//! The cell of a long list's key, read where it lies: enough for most changes at an end.

use std::ops::Range;

use crate::codec::{Reader, put_bytes, put_u64, put_varint};
use crate::collection::Unreadable;
use crate::collection::list::End;
use crate::collection::long::{count_of, unzigzag, zigzag};

/// The elements of an edge times its bytes are so many pieces at most. Each change logs the edges, and to cut one costs about as much as
/// logging some thousand bytes: so edges of short elements have few bytes, and those of long ones few elements.
const EDGE_PIECES: usize = 4;
/// What stands before the edges in a head, at most.
const HEAD_BYTES: usize = 56;
/// What is taken for the length of elements of which none is seen.
const LONG_BYTES: usize = 1024;

/// What lies in the cell of a long list's key, as it lies there.
#[derive(Clone, Debug)]
pub struct Head<'a> {
    pub(super) count: usize,
    pub(super) edition: u64,
    pub(super) first: i64,
    pub(super) chunks: Range<i64>,
    pub(super) left: &'a [u8],
    pub(super) right: &'a [u8],
}

/// Some neighbouring elements that lie in the key's cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part<'a> {
    /// The elements.
    pub value: &'a [u8],
    /// Those that lie before them.
    pub before: usize,
    /// Those that lie behind them.
    pub after: usize,
}

/// How many elements a long list has; `None` if `value` is no long list.
#[inline]
#[must_use]
pub fn long_count(value: &[u8]) -> Option<usize> {
    // The lowest bit of the number stands in its first byte.
    if value.first().is_none_or(|byte| byte % 2 == 0) {
        return None;
    }
    Reader::new(value).varint().ok().and_then(|count| usize::try_from(count / 2).ok())
}

/// The edition of a long list.
///
/// # Errors
/// The value is none.
pub fn edition(value: &[u8]) -> Result<u64, Unreadable> {
    let mut reader = Reader::new(value);
    if reader.varint()? % 2 == 1 { Ok(reader.u64()?) } else { Err(Unreadable) }
}

impl<'a> Head<'a> {
    /// The head that a value is.
    ///
    /// # Errors
    /// It is none.
    #[inline]
    pub fn read(value: &'a [u8]) -> Result<Head<'a>, Unreadable> {
        let mut reader = Reader::new(value);
        let doubled = reader.varint()?;
        let (edition, first, start) = (reader.u64()?, unzigzag(reader.varint()?), unzigzag(reader.varint()?));
        let end = i64::try_from(reader.varint()?).ok().and_then(|count| start.checked_add(count)).ok_or(Unreadable)?;
        let (left, right) = (reader.prefixed()?, reader.rest());
        let count = usize::try_from(doubled / 2).map_err(|_| Unreadable)?;
        let head = Head { count, edition, first, chunks: start..end, left, right };
        if doubled % 2 == 1 && count_of(left)? + count_of(right)? <= count { Ok(head) } else { Err(Unreadable) }
    }

    /// Number of elements.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    /// About how many bytes lie in chunks, going by the elements that lie here, and the number of chunks.
    #[must_use]
    pub fn hidden_bytes(&self) -> (usize, u64) {
        let chunks = self.chunks.end.abs_diff(self.chunks.start);
        let shown = self.shown();
        let bytes = match (self.left.len() + self.right.len()).checked_div(shown) {
            Some(each) => self.count.saturating_sub(shown).saturating_mul(each),
            // Each of them is too long for an edge.
            None => usize::try_from(chunks).unwrap_or(usize::MAX).saturating_mul(LONG_BYTES),
        };
        (bytes, chunks)
    }

    /// How many elements lie here.
    #[must_use]
    pub fn shown(&self) -> usize {
        [self.left, self.right].map(|edge| count_of(edge).unwrap_or_default()).iter().sum()
    }

    fn edge(&self, end: End) -> &'a [u8] {
        if end == End::Left { self.left } else { self.right }
    }

    /// The elements that lie here at an end, if `wanted` do.
    ///
    /// # Errors
    /// The edge cannot be read.
    #[inline]
    pub fn outermost(&self, end: End, wanted: usize) -> Result<Option<Part<'a>>, Unreadable> {
        let value = self.edge(end);
        let found = count_of(value)?;
        let hidden = self.count - found;
        let (before, after) = if end == End::Left { (0, hidden) } else { (hidden, 0) };
        Ok((found >= wanted).then_some(Part { value, before, after }))
    }

    /// The edge in which all of `places` lie.
    ///
    /// # Errors
    /// An edge cannot be read.
    pub fn around(&self, places: &Range<usize>) -> Result<Option<Part<'a>>, Unreadable> {
        let left = self.outermost(End::Left, places.end)?;
        if left.is_some() {
            return Ok(left);
        }
        Ok(self.outermost(End::Right, 0)?.filter(|right| right.before <= places.start))
    }

    /// Makes of `value`, which takes the place of the edge at an end, what takes the place of the head; or says that this is about
    /// chunks, or about all that is left.
    ///
    /// # Errors
    /// An edge cannot be read.
    #[inline]
    pub fn enclose(&self, end: End, piece: usize, value: &mut Vec<u8>) -> Result<bool, Unreadable> {
        let (before, now, len) = (count_of(self.edge(end))?, count_of(value)?, value.len());
        let count = self.count - before + now;
        let beside = if end == End::Left { self.right.len() } else { self.left.len() };
        if !is_edge((now, len), piece) || is_short(&self.chunks, len + beside, piece) {
            return Ok(false);
        }
        value.reserve(len + beside + HEAD_BYTES);
        let first = if end == End::Left { self.first + before as i64 - now as i64 } else { self.first };
        put_head(&Head { count, first, chunks: self.chunks.clone(), ..*self }, value);
        if end == End::Left {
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

/// Whether so many elements and bytes are an edge.
#[inline]
pub(super) fn is_edge((count, bytes): (usize, usize), piece: usize) -> bool {
    count.saturating_mul(bytes) <= EDGE_PIECES * piece && bytes <= 2 * piece
}

/// About how many elements are an edge, if they are like so many that have `bytes`.
pub(super) fn edge_count((count, bytes): (usize, usize), piece: usize) -> usize {
    (EDGE_PIECES * piece / bytes.div_ceil(count.max(1)).max(1)).isqrt()
}

/// Whether so many elements and bytes are a chunk.
pub(super) fn is_chunk((count, bytes): (usize, usize), piece: usize) -> bool {
    bytes <= chunk_bytes(piece) || is_edge((count, bytes), piece)
}

/// Bytes of a chunk of many elements, at most.
pub(super) fn chunk_bytes(piece: usize) -> usize {
    piece / 4 * 3
}

/// Whether a list with these chunks, and edges of so many bytes, lies in one cell as a short list.
#[inline]
pub(super) fn is_short(chunks: &Range<i64>, edges: usize, piece: usize) -> bool {
    chunks.is_empty() && edges <= piece / 2
}

/// Appends a head without its edges.
#[inline]
pub(super) fn put_head(head: &Head<'_>, out: &mut Vec<u8>) {
    put_varint(out, 2 * head.count as u64 + 1);
    put_u64(out, head.edition);
    put_varint(out, zigzag(head.first));
    put_varint(out, zigzag(head.chunks.start));
    put_varint(out, head.chunks.end.abs_diff(head.chunks.start));
}
