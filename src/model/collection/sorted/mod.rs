//! Inline sorted sets: members with scores, ordered by score and then by member.
//!
//! ```text
//! varint(2 * count)
//! each:   varint(2 * length + whole) | member | score       whole = 1: zigzag varint, 0: 8 bytes of a double, little endian
//! ```
//!
//! Invariant: members are unique. No score is NaN or negative zero; Redis also drops the sign of zero in small sorted
//! sets.

mod branch;
mod combine;
mod edit;
mod large;
mod range;
mod tree;

pub use combine::{Aggregate, Combination, CombineInput, combine};
pub use edit::{AddError, AddOptions, AddOutcome, add, remove, remove_ranks};
pub use large::LargeSortedSet;
pub(super) use large::{ScoreCodec, score_of};
pub use range::{LexBound, LexRange, ScoreRange, SortedRange, apply_limit};
pub(super) use tree::RankTree;

use std::cmp::Ordering;
use std::iter::FusedIterator;

use annulus_base::codec::{Reader, put_varint, varint_len};
use smallvec::SmallVec;

use crate::collection::{ElementSet, Unreadable};

/// A member with its score.
pub type Scored<'a> = (f64, &'a [u8]);

/// A zero-copy view of an inline sorted set.
#[derive(Clone, Copy, Debug)]
pub struct SortedSet<'a> {
    count: usize,
    elements: &'a [u8],
}

/// One element and its byte range within the set.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ScoredElement<'a> {
    /// The member.
    pub member: &'a [u8],
    /// The score.
    pub score: f64,
    start: usize,
    end: usize,
}

impl<'a> SortedSet<'a> {
    /// The empty sorted set.
    pub const EMPTY: SortedSet<'static> = SortedSet { count: 0, elements: &[] };

    /// Decodes the header of `value`. The elements are validated during iteration.
    ///
    /// # Errors
    /// Fails if the header is invalid.
    pub fn read(value: &'a [u8]) -> Result<Self, Unreadable> {
        let mut reader = Reader::new(value);
        let doubled = reader.varint()?;
        let elements = reader.rest();
        // An element takes at least two bytes, so an allocation sized by the count is bounded by the input.
        match usize::try_from(doubled / 2) {
            Ok(count) if doubled % 2 == 0 && count <= elements.len() / 2 => Ok(SortedSet { count, elements }),
            _ => Err(Unreadable),
        }
    }

    /// Number of members.
    #[inline]
    #[must_use]
    pub fn len(&self) -> usize {
        self.count
    }

    /// Iterates over the elements in order. The first error ends the iteration.
    #[inline]
    #[must_use]
    pub fn elements(&self) -> ScoredIter<'a> {
        ScoredIter { reader: Reader::new(self.elements), left: self.count }
    }

    /// Returns the elements in a range of ranks, in order.
    ///
    /// # Errors
    /// Fails if an element cannot be decoded.
    pub fn slice(&self, ranks: std::ops::Range<usize>) -> Result<Vec<ScoredElement<'a>>, Unreadable> {
        let mut found = Vec::with_capacity(ranks.len().min(self.count));
        for element in self.elements().take(ranks.end).skip(ranks.start) {
            found.push(element?);
        }
        Ok(found)
    }

    /// Returns the element, if any, for each name in `wanted`, in the order requested.
    ///
    /// # Errors
    /// Fails if an element cannot be decoded.
    pub fn find(&self, wanted: &ElementSet<'_>) -> Result<SmallVec<Option<ScoredElement<'a>>, 2>, Unreadable> {
        let mut found = SmallVec::from_elem(None, wanted.len());
        let mut missing = wanted.len();
        let mut elements = self.elements();
        while missing > 0
            && let Some(element) = elements.next().transpose()?
        {
            if let Some(position) = wanted.index_of(element.member).and_then(|position| found.get_mut(position)) {
                *position = Some(element);
                missing -= 1;
            }
        }
        Ok(found)
    }

    /// Returns the score of a member.
    ///
    /// # Errors
    /// Fails if an element cannot be decoded.
    #[cfg(test)]
    pub(crate) fn score(&self, member: &[u8]) -> Result<Option<f64>, Unreadable> {
        Ok(self.rank(member)?.map(|(_, score)| score))
    }

    /// Returns the zero-based rank of a member, and its score.
    ///
    /// # Errors
    /// Fails if an element cannot be decoded.
    pub fn rank(&self, member: &[u8]) -> Result<Option<(usize, f64)>, Unreadable> {
        for (position, element) in self.elements().enumerate() {
            let element = element?;
            if element.member == member {
                return Ok(Some((position, element.score)));
            }
        }
        Ok(None)
    }
}

/// An iterator over the elements of a sorted set.
#[derive(Clone, Debug)]
pub struct ScoredIter<'a> {
    reader: Reader<'a>,
    left: usize,
}

impl<'a> ScoredIter<'a> {
    #[inline(always)]
    fn read(&mut self) -> Result<ScoredElement<'a>, Unreadable> {
        let start = self.reader.offset();
        let header = self.reader.varint()?;
        let member = self.reader.bytes(usize::try_from(header / 2).map_err(|_| Unreadable)?)?;
        let score = match header % 2 {
            1 => unzigzag(self.reader.wide_varint()?) as f64,
            _ => f64::from_le_bytes(self.reader.array()?),
        };
        if score.is_nan() {
            Err(Unreadable)
        } else {
            Ok(ScoredElement { member, score, start, end: self.reader.offset() })
        }
    }
}

impl<'a> Iterator for ScoredIter<'a> {
    type Item = Result<ScoredElement<'a>, Unreadable>;

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        if self.left == 0 {
            // Report trailing bytes as an error, once.
            return if self.reader.rest().is_empty() { None } else { Some(Err(Unreadable)) };
        }
        let element = self.read();
        if element.is_ok() {
            self.left -= 1;
        } else {
            self.left = 0;
            self.reader.rest();
        }
        Some(element)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (0, Some(self.left + 1))
    }
}

impl FusedIterator for ScoredIter<'_> {}

/// Compares elements by score, then by member.
#[inline]
#[must_use]
pub fn order(one: Scored<'_>, another: Scored<'_>) -> Ordering {
    one.0.partial_cmp(&another.0).unwrap_or(Ordering::Equal).then_with(|| one.1.cmp(another.1))
}

/// Appends a sorted set of `elements`, which must be in order.
pub fn encode(elements: &[Scored<'_>], out: &mut Vec<u8>) {
    put_varint(out, 2 * elements.len() as u64);
    elements.iter().for_each(|element| put_element(*element, out));
}

fn put_element((score, member): Scored<'_>, out: &mut Vec<u8>) {
    let header = 2 * member.len() as u64;
    let whole = score as i64;
    // Compare numerically, so that a negative zero becomes 0.
    let is_whole = whole as f64 == score;
    put_varint(out, header + u64::from(is_whole));
    out.extend_from_slice(member);
    if is_whole { put_varint(out, zigzag(whole)) } else { out.extend_from_slice(&score.to_le_bytes()) }
}

/// Returns the number of bytes that [`put_element`] appends.
fn element_bytes(&(score, member): &Scored<'_>) -> usize {
    let whole = score as i64;
    let score_bytes = if whole as f64 == score { varint_len(zigzag(whole)) } else { size_of::<f64>() };
    varint_len(2 * member.len() as u64) + member.len() + score_bytes
}

fn zigzag(number: i64) -> u64 {
    (number << 1 ^ number >> 63) as u64
}

#[inline]
fn unzigzag(number: u64) -> i64 {
    (number >> 1) as i64 ^ -((number & 1) as i64)
}

#[cfg(test)]
pub(in crate::collection) mod tests {
    use std::collections::BTreeMap;

    use annulus_base::codec::any_bytes;
    use proptest::collection::btree_map;
    use proptest::prelude::{Strategy, any, prop_oneof};

    use super::{Scored, SortedSet, encode, order};
    use crate::collection::Unreadable;

    /// Members with their scores, as a plain map.
    pub(in crate::collection) type Model = BTreeMap<Vec<u8>, f64>;

    pub(in crate::collection) fn models() -> impl Strategy<Value = Model> {
        let score =
            prop_oneof![(-3..4_i32).prop_map(f64::from), any::<i64>().prop_map(|score| score as f64), -1.0..1.0];
        btree_map(proptest::collection::vec(0..3_u8, 0..4), score, 0..30)
    }

    pub(in crate::collection) fn encoded(model: &Model) -> Vec<u8> {
        let mut elements: Vec<Scored<'_>> = model.iter().map(|(member, score)| (*score, &member[..])).collect();
        elements.sort_by(|one, another| order(*one, *another));
        let mut value = Vec::new();
        encode(&elements, &mut value);
        value
    }

    pub(in crate::collection) fn decoded(value: &[u8]) -> Model {
        let elements = SortedSet::read(value).and_then(|set| set.elements().collect::<Result<Vec<_>, _>>());
        let elements = elements.expect("a sorted set");
        let is_ordered =
            elements.is_sorted_by(|one, next| order((one.score, one.member), (next.score, next.member)).is_lt());
        assert!(is_ordered, "{elements:?}");
        elements.iter().map(|element| (element.member.to_vec(), element.score)).collect()
    }

    #[test]
    fn sorted_set_encoding_is_stable() {
        let elements =
            [(f64::NEG_INFINITY, &b"a"[..]), (-1.0, b"m"), (0.0, b""), (0.0, b"b"), (1.5, b"cd"), (1e15, b"e")];
        let mut value = Vec::new();
        encode(&elements, &mut value);
        let golden: &[&[u8]] = &[
            b"\x0c",
            b"\x02a\x00\x00\x00\x00\x00\x00\xf0\xff",
            b"\x03m\x01",
            b"\x01\x00",
            b"\x03b\x00",
            b"\x04cd\x00\x00\x00\x00\x00\x00\xf8\x3f",
            b"\x03e\x80\x80\xb4\xcc\xd4\xdf\xc6\x03",
        ];
        assert_eq!(value, golden.concat());
        assert_eq!(encoded(&decoded(&value)), value);
    }

    #[test]
    fn scores_round_trip() {
        for score in
            [0.0, 1.0, -1.0, 0.1, 9.2e18, -9.3e18, i64::MAX as f64, i64::MIN as f64, 1e300, f64::INFINITY, 5e-324]
        {
            let mut value = Vec::new();
            encode(&[(score, b"m")], &mut value);
            assert_eq!(SortedSet::read(&value).and_then(|set| set.score(b"m")), Ok(Some(score)));
        }
        let mut value = Vec::new();
        encode(&[(-0.0, b"m")], &mut value);
        let score = SortedSet::read(&value).and_then(|set| set.score(b"m")).expect("readable").expect("there");
        assert!(score == 0.0 && score.is_sign_positive());
    }

    #[test]
    fn malformed_sorted_set_is_refused() {
        let all = |value: &[u8]| SortedSet::read(value).and_then(|set| set.slice(0..usize::MAX)).map(|all| all.len());
        assert_eq!(all(b"\x02\x03m\x02"), Ok(1));
        let bad: [&[u8]; 8] = [
            b"",
            b"\x03\x03m\x02",
            b"\x04\x03m\x02",
            b"\x02\x03m\x02\x00",
            b"\x02\x03m",
            b"\xfe\xff\xff\xff\xff\xff\xff\xff\xff\x01\x03m\x02",
            b"\x02\x02m\x00\x00\x00\x00\x00\x00\xf8\x7f",
            b"\x02\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01m\x02",
        ];
        for value in bad {
            assert_eq!(all(value), Err(Unreadable), "{value:?}");
        }
    }

    #[test]
    fn any_bytes_are_read_without_a_panic() {
        let samples = vec![encoded(&[(b"a".to_vec(), 1.0), (b"bc".to_vec(), 0.5)].into()), b"\x02\x03m\x02".to_vec()];
        any_bytes::check(samples, |bytes| {
            if let Ok(set) = SortedSet::read(bytes) {
                let _ = (set.elements().count(), set.rank(b"a"), set.slice(0..usize::MAX));
            }
        });
    }
}
