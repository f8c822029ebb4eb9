//! Inline lists: their encoding and operations.
//!
//! ```text
//! varint 2 * count | for each element, in order: varint length, bytes
//! ```
//!
//! A change splits the list at the affected position and concatenates the parts. Unchanged parts are copied in one
//! piece, and parsed only as far as needed to find a position. Positions are found from the front, because the encoding
//! cannot be read backwards.

pub mod large;

use std::ops::Range;

use annulus_base::codec::{Reader, put_bytes, put_varint};
use smallvec::SmallVec;

use crate::collection::Unreadable;

/// A view of an encoded list, or of a slice of one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct List<'a> {
    count: usize,
    elements: &'a [u8],
}

/// An end of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListEnd {
    /// The head.
    Left,
    /// The tail.
    Right,
}

impl ListEnd {
    /// Returns the other end.
    #[must_use]
    pub fn opposite(self) -> ListEnd {
        if self == ListEnd::Left { ListEnd::Right } else { ListEnd::Left }
    }
}

/// The parameters of a search in a list.
#[derive(Clone, Copy, Debug)]
pub struct ListSearch<'a> {
    /// The element to match.
    pub element: &'a [u8],
    /// The end at which the search starts.
    pub from: ListEnd,
    /// The number of matches to skip.
    pub skip: usize,
    /// The most matches to return.
    pub max_matches: usize,
    /// The most elements to examine.
    pub max_scanned: usize,
}

impl<'a> ListSearch<'a> {
    /// Creates a search from a rank, the most matches and the most elements to examine, as in LPOS. The rank is that of
    /// the first match to return, and is negative to search from the tail. A limit of 0 is no limit.
    #[must_use]
    pub fn new(element: &'a [u8], [rank, max_matches, max_scanned]: [i64; 3]) -> Self {
        let limit = |number: i64| if number == 0 { usize::MAX } else { number.unsigned_abs() as usize };
        let from = if rank < 0 { ListEnd::Right } else { ListEnd::Left };
        let skip = (rank.unsigned_abs() as usize).saturating_sub(1);
        ListSearch { element, from, skip, max_matches: limit(max_matches), max_scanned: limit(max_scanned) }
    }
}

impl<'a> List<'a> {
    /// Decodes a list's header.
    ///
    /// # Errors
    /// Fails if the header is invalid.
    #[inline]
    pub fn read(value: &'a [u8]) -> Result<List<'a>, Unreadable> {
        let mut reader = Reader::new(value);
        let (doubled, elements) = (reader.varint()?, reader.rest());
        // Every element takes at least one byte.
        let count = usize::try_from(doubled / 2).ok().filter(|count| doubled % 2 == 0 && *count <= elements.len());
        count.map(|count| List { count, elements }).ok_or(Unreadable)
    }

    /// Number of elements.
    #[inline]
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    /// The size of the encoded elements.
    #[inline]
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.elements.len()
    }

    /// Splits the list after the first `index` elements, or at its end if it is shorter.
    ///
    /// # Errors
    /// Fails if an element is truncated.
    pub fn split_at(self, index: usize) -> Result<(List<'a>, List<'a>), Unreadable> {
        let count = index.min(self.count);
        let mut reader = Reader::new(self.elements);
        if count == self.count {
            return Ok((self, List::default()));
        }
        for _ in 0..count {
            reader.prefixed()?;
        }
        let (first, rest) = self.elements.split_at(reader.offset());
        Ok((List { count, elements: first }, List { count: self.count - count, elements: rest }))
    }

    /// Returns the elements in a range of positions.
    ///
    /// # Errors
    /// As for [`List::split_at`].
    pub fn slice(self, positions: Range<usize>) -> Result<List<'a>, Unreadable> {
        Ok(self.split_at(positions.start)?.1.split_at(positions.len())?.0)
    }

    /// Iterates over the elements from the head.
    ///
    /// # Errors
    /// The last item is an error if an element is malformed or there are more than announced.
    pub fn elements(self) -> impl Iterator<Item = Result<&'a [u8], Unreadable>> {
        let mut reader = Reader::new(self.elements);
        let mut left = self.count;
        std::iter::from_fn(move || {
            if left == 0 {
                return reader.end().is_err().then(|| {
                    reader.rest();
                    Err(Unreadable)
                });
            }
            let element = reader.prefixed().map_err(Unreadable::from);
            left = if element.is_ok() { left - 1 } else { 0 };
            if element.is_err() {
                reader.rest();
            }
            Some(element)
        })
    }

    /// Converts a command's inclusive, possibly negative `start` and `stop` to a range of positions.
    #[must_use]
    pub fn index_range(&self, start: i64, stop: i64) -> Range<usize> {
        Self::index_range_of(self.count, start, stop)
    }

    /// Like [`List::index_range`], for a list of `count` elements.
    #[must_use]
    pub fn index_range_of(count: usize, start: i64, stop: i64) -> Range<usize> {
        let end = resolve_index(count, stop).saturating_add(1).clamp(0, count as i64) as usize;
        let start = resolve_index(count, start).max(0) as usize;
        if start < end { start..end } else { 0..0 }
    }

    /// Returns the positions of the matches, in the order found.
    ///
    /// # Errors
    /// Fails if the value cannot be decoded.
    pub fn find(self, search: ListSearch<'_>) -> Result<Vec<usize>, Unreadable> {
        let ListSearch { element, from, skip: skipped, max_matches: wanted, max_scanned: examined } = search;
        let first = if from == ListEnd::Right { self.count.saturating_sub(examined) } else { 0 };
        let positions = (first..).zip(self.split_at(first)?.1.elements());
        let matches = positions.filter_map(|(position, found)| match found {
            Ok(found) if found == element => Some(Ok(position)),
            Ok(_) => None,
            Err(error) => Some(Err(error)),
        });
        match from {
            ListEnd::Left => {
                let near = matches
                    .take_while(|position| position.is_err() || position.is_ok_and(|position| position < examined));
                near.skip(skipped).take(wanted).collect()
            }
            ListEnd::Right => {
                let all: Vec<usize> = matches.collect::<Result<_, _>>()?;
                Ok(all.into_iter().rev().skip(skipped).take(wanted).collect())
            }
        }
    }
}

/// Converts an index, which counts from the end if negative, to a position. The result is negative if the list is too
/// short.
fn resolve_index(count: usize, index: i64) -> i64 {
    if index < 0 { index.saturating_add(count as i64) } else { index }
}

/// Appends the concatenation of `parts`.
pub fn concat(parts: &[List<'_>], out: &mut Vec<u8>) {
    let bytes = parts.iter().map(|part| part.elements.len()).sum::<usize>();
    put_header(parts.iter().map(List::count).sum(), bytes, out);
    parts.iter().for_each(|part| out.extend_from_slice(part.elements));
}

/// Appends the list that has `element` between the two parts.
pub fn insert(before: List<'_>, element: &[u8], after: List<'_>, out: &mut Vec<u8>) {
    let bytes = before.elements.len() + element.len() + after.elements.len();
    put_header(before.count + 1 + after.count, bytes, out);
    out.extend_from_slice(before.elements);
    put_bytes(out, element);
    out.extend_from_slice(after.elements);
}

/// Appends the list with `elements` pushed at `end`, one after another.
pub fn push<'e>(list: List<'_>, end: ListEnd, elements: impl Iterator<Item = &'e [u8]>, out: &mut Vec<u8>) {
    let elements: SmallVec<&[u8], 16> = elements.collect();
    let bytes = elements.iter().map(|element| element.len() + 2).sum::<usize>();
    put_header(list.count + elements.len(), list.elements.len() + bytes, out);
    match end {
        ListEnd::Left => {
            elements.iter().rev().for_each(|element| put_bytes(out, element));
            out.extend_from_slice(list.elements);
        }
        ListEnd::Right => {
            out.extend_from_slice(list.elements);
            elements.iter().for_each(|element| put_bytes(out, element));
        }
    }
}

/// Appends the list without the first `limit` occurrences of `element`, counted from one end, and returns how many were
/// removed. Appends nothing if there is no occurrence.
///
/// # Errors
/// Fails if the value cannot be decoded.
pub fn remove(
    list: List<'_>,
    (from, limit): (ListEnd, usize),
    element: &[u8],
    out: &mut Vec<u8>,
) -> Result<usize, Unreadable> {
    let search = ListSearch { element, from, skip: 0, max_matches: limit, max_scanned: usize::MAX };
    let mut positions = list.find(search)?;
    if positions.is_empty() {
        return Ok(0);
    }
    positions.sort_unstable();
    remove_at(list, (&positions, 0), out)?;
    Ok(positions.len())
}

/// Appends the list without the elements at `indexes`, which must be ascending. Its first element has the index `first`.
///
/// # Errors
/// Fails if the value cannot be decoded, or has no such elements.
pub(crate) fn remove_at(
    list: List<'_>,
    (indexes, first): (&[usize], usize),
    out: &mut Vec<u8>,
) -> Result<(), Unreadable> {
    put_header(list.count.checked_sub(indexes.len()).ok_or(Unreadable)?, list.elements.len(), out);
    let (mut rest, mut passed) = (list, first);
    for index in indexes {
        let offset = index.checked_sub(passed).filter(|offset| *offset < rest.count).ok_or(Unreadable)?;
        let (kept, removed) = rest.split_at(offset)?;
        out.extend_from_slice(kept.elements);
        (rest, passed) = (removed.split_at(1)?.1, index + 1);
    }
    out.extend_from_slice(rest.elements);
    Ok(())
}

fn put_header(count: usize, bytes: usize, out: &mut Vec<u8>) {
    out.reserve(bytes + annulus_base::codec::MAX_VARINT_LEN);
    put_varint(out, 2 * count as u64);
}

#[cfg(test)]
mod tests {
    use annulus_base::codec::any_bytes;
    use proptest::collection::vec;
    use proptest::prelude::{ProptestConfig, Strategy, prop_assert, prop_assert_eq, proptest};

    use super::{List, ListEnd, ListSearch, concat, insert, push, remove, resolve_index};
    use crate::collection::Unreadable;

    fn list(elements: &[&str]) -> Vec<u8> {
        let mut out = Vec::new();
        push(List::default(), ListEnd::Right, elements.iter().map(|element| element.as_bytes()), &mut out);
        out
    }

    fn elements(value: &[u8]) -> Vec<String> {
        let elements = List::read(value).expect("a list").elements();
        elements.map(|element| String::from_utf8_lossy(element.expect("readable")).into_owned()).collect()
    }

    fn words(text: &str) -> Vec<&str> {
        text.split_whitespace().collect()
    }

    #[test]
    fn list_encoding_is_stable() {
        assert_eq!(list(&["a", "", "bcd"]), b"\x06\x01a\x00\x03bcd");
        assert_eq!(list(&["x".repeat(200).as_str()])[..4], *b"\x02\xc8\x01x");
    }

    #[test]
    fn malformed_list_is_refused() {
        for value in [&b""[..], b"\x01\x01a", b"\x03\x01a", b"\x04\x01", b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01"] {
            assert_eq!(List::read(value), Err(Unreadable), "{value:?}");
        }
        for value in [&b"\x02\x02a"[..], b"\x02\x01ab", b"\x04\x01ab"] {
            let list = List::read(value).expect("begins well");
            assert_eq!(list.elements().last(), Some(Err(Unreadable)), "{value:?}");
        }
    }

    #[test]
    fn any_bytes_are_read_without_a_panic() {
        any_bytes::check(vec![list(&["a", "b", "a", "cde"])], |bytes| {
            let Ok(list) = List::read(bytes) else { return };
            let mut out = Vec::new();
            let _ = list.split_at(2).map(|(before, after)| insert(before, b"x", after, &mut out));
            let _ = remove(list, (ListEnd::Right, 2), b"a", &mut out);
            let _ = list.elements().count();
        });
    }

    #[test]
    fn negative_indexes_count_from_end() {
        let value = list(&["a", "b", "c"]);
        let list = List::read(&value).expect("a list");
        for (start, stop, expected) in [
            (0, -1, 0..3),
            (-100, 100, 0..3),
            (1, 1, 1..2),
            (-2, -2, 1..2),
            (2, 1, 0..0),
            (3, 5, 0..0),
            (0, -4, 0..0),
            (i64::MIN, i64::MAX, 0..3),
            (i64::MAX, i64::MIN, 0..0),
        ] {
            assert_eq!(list.index_range(start, stop), expected, "{start} {stop}");
        }
        assert_eq!((resolve_index(3, -1), resolve_index(3, -4), resolve_index(3, 7)), (2, -1, 7));
    }

    #[test]
    fn elements_are_found_from_both_ends() {
        let value = list(&words("a b a c a"));
        let list = List::read(&value).expect("a list");
        for (from, skipped, wanted, examined, expected) in [
            (ListEnd::Left, 0, 9, 9, &[0, 2, 4][..]),
            (ListEnd::Left, 1, 1, 9, &[2]),
            (ListEnd::Left, 0, 9, 4, &[0, 2]),
            (ListEnd::Right, 0, 2, 9, &[4, 2]),
            (ListEnd::Right, 1, 9, 3, &[2]),
            (ListEnd::Right, 0, 9, 0, &[]),
        ] {
            let search = ListSearch { element: b"a", from, skip: skipped, max_matches: wanted, max_scanned: examined };
            assert_eq!(list.find(search).as_deref(), Ok(expected), "{search:?}");
        }
    }

    #[test]
    fn remove_starts_at_requested_end() {
        let value = list(&words("a b a c a"));
        let list = List::read(&value).expect("a list");
        for (from, limit, expected) in [
            (ListEnd::Left, 2, "b c a"),
            (ListEnd::Right, 2, "a b c"),
            (ListEnd::Right, 1, "a b a c"),
            (ListEnd::Left, 9, "b c"),
        ] {
            let mut out = Vec::new();
            remove(list, (from, limit), b"a", &mut out).expect("readable");
            assert_eq!(elements(&out), words(expected), "{from:?} {limit}");
        }
        let mut out = Vec::new();
        assert_eq!((remove(list, (ListEnd::Left, 9), b"x", &mut out), out.len()), (Ok(0), 0));
    }

    fn lists() -> impl Strategy<Value = Vec<String>> {
        vec("[a-d]", 0..8)
    }

    fn value(elements: &[String]) -> Vec<u8> {
        list(&elements.iter().map(String::as_str).collect::<Vec<_>>())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(500))]

        #[test]
        fn parts_make_the_whole(all in lists(), position in 0_usize..10) {
            let whole = value(&all);
            let (before, after) = List::read(&whole).expect("a list").split_at(position).expect("readable");
            prop_assert!(before.count() == position.min(all.len()));
            let mut joined = Vec::new();
            concat(&[before, after], &mut joined);
            prop_assert_eq!(joined, whole);
        }
    }
}
