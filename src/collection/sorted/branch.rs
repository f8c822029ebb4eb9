//! Branches of the tree of a long sorted set: for each child a bound, and how many elements lie behind it. They are searched, and told
//! of another count, where they lie.
//!
//! ```text
//! sorted set of the short form, with a bound for each child: none of its elements lies before, all of those of the child in front do
//!     | for each child: varints number, count of elements | length of the sorted set u32
//! ```

use std::ops::Range;

use crate::codec::{MAX_VARINT_LEN, Reader, put_varint};
use crate::collection::Unreadable;
use crate::collection::sorted::{Element, Scored, SortedSet, encode};

/// Numbers of nodes lie behind those of buckets.
pub(super) const NUMBERS: i64 = 1 << 32;

/// A node as its branch knows it.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Child {
    pub(super) number: i64,
    pub(super) count: usize,
    pub(super) score: f64,
    pub(super) member: Vec<u8>,
}

impl Child {
    pub(super) fn bound(&self) -> Scored<'_> {
        (self.score, &self.member)
    }
}

/// The children of a branch, read where they lie.
#[derive(Clone, Copy, Debug)]
pub(super) struct Branch<'a> {
    bounds: SortedSet<'a>,
    /// Numbers and counts, and where they begin.
    numbers: &'a [u8],
    start: usize,
}

/// A child without its bound.
#[derive(Clone, Debug)]
pub(super) struct Found {
    pub(super) number: i64,
    pub(super) count: usize,
    /// How many elements the children before it have.
    pub(super) before: usize,
    /// Where its count stands in the branch.
    place: Range<usize>,
}

impl<'a> Branch<'a> {
    /// The branch that a value is.
    pub(super) fn read(value: &'a [u8]) -> Result<Branch<'a>, Unreadable> {
        let (value, len) = value.split_last_chunk::<4>().ok_or(Unreadable)?;
        let start = u32::from_le_bytes(*len) as usize;
        let (bounds, numbers) = value.split_at_checked(start).ok_or(Unreadable)?;
        Ok(Branch { bounds: SortedSet::read(bounds)?, numbers, start })
    }

    /// All children, in their order; an error is the last that comes.
    pub(super) fn children(self) -> impl Iterator<Item = Result<Found, Unreadable>> {
        self.rest(Reader::new(self.numbers), 0)
    }

    /// Those from the one on that has the element at `place`, of `count` in all. It is looked for from the nearer end.
    pub(super) fn children_from(
        self,
        place: usize,
        count: usize,
    ) -> Result<impl Iterator<Item = Result<Found, Unreadable>>, Unreadable> {
        let (reader, before) = if place <= count / 2 { self.seek(place)? } else { self.seek_back(place, count)? };
        Ok(self.rest(reader, before))
    }

    /// Where that child stands, and how many elements lie before it.
    fn seek(self, place: usize) -> Result<(Reader<'a>, usize), Unreadable> {
        let (mut reader, mut before) = (Reader::new(self.numbers), 0_usize);
        while !reader.is_empty() {
            let mut behind = reader;
            let end = before.saturating_add(Self::pass(&mut behind, 1)?);
            if end > place {
                break;
            }
            (reader, before) = (behind, end);
        }
        Ok((reader, before))
    }

    fn seek_back(self, place: usize, count: usize) -> Result<(Reader<'a>, usize), Unreadable> {
        let (mut front, mut before) = (self.numbers, count);
        while before > place && !front.is_empty() {
            // A child is two varints, and only the last byte of a varint lacks the top bit.
            let mut ends = front.iter().enumerate().rev().filter(|(_, byte)| **byte < 0x80);
            let (others, last) = front.split_at(ends.nth(2).map_or(0, |(end, _)| end + 1));
            before = before.checked_sub(Self::pass(&mut Reader::new(last), 1)?).ok_or(Unreadable)?;
            front = others;
        }
        let mut reader = Reader::new(self.numbers);
        reader.bytes(front.len())?;
        Ok((reader, before))
    }

    fn rest(self, mut reader: Reader<'a>, mut before: usize) -> impl Iterator<Item = Result<Found, Unreadable>> {
        std::iter::from_fn(move || {
            if reader.is_empty() {
                return None;
            }
            let found = self.child(&mut reader, before);
            match &found {
                Ok(found) => before = found.before.saturating_add(found.count),
                Err(_) => _ = reader.rest(),
            }
            Some(found)
        })
    }

    /// The next child, if so many elements lie in those before it.
    #[inline(always)]
    fn child(&self, reader: &mut Reader<'a>, before: usize) -> Result<Found, Unreadable> {
        let number = i64::try_from(reader.wide_varint()?).ok().and_then(|number| number.checked_add(NUMBERS));
        let start = reader.offset();
        let count = usize::try_from(reader.wide_varint()?).map_err(|_| Unreadable)?;
        let place = self.start + start..self.start + reader.offset();
        Ok(Found { number: number.ok_or(Unreadable)?, count, before, place })
    }

    /// How many elements the next `children` have, or all that are left.
    #[inline(always)]
    fn pass(reader: &mut Reader<'a>, children: usize) -> Result<usize, Unreadable> {
        let (mut count, mut left) = (0_u64, children);
        while left > 0 && !reader.is_empty() {
            reader.wide_varint()?;
            count = count.saturating_add(reader.wide_varint()?);
            left -= 1;
        }
        usize::try_from(count).map_err(|_| Unreadable)
    }

    /// How many elements all children have.
    pub(super) fn count(self) -> Result<usize, Unreadable> {
        Self::pass(&mut Reader::new(self.numbers), usize::MAX)
    }

    /// The last child whose bound `is_before`, or the first if none is: that one may have elements before its own bound.
    pub(super) fn search(self, is_before: impl Fn(Scored<'_>) -> bool) -> Result<Option<Found>, Unreadable> {
        let mut index = 0_usize;
        let mut bounds = self.bounds.elements();
        bounds.next().transpose()?;
        for bound in bounds {
            let Element { score, member, .. } = bound?;
            if !is_before((score, member)) {
                break;
            }
            index += 1;
        }
        let mut reader = Reader::new(self.numbers);
        let before = Self::pass(&mut reader, index)?;
        if reader.is_empty() { Ok(None) } else { self.child(&mut reader, before).map(Some) }
    }

    /// All children with their bounds.
    pub(super) fn decode(self) -> Result<Vec<Child>, Unreadable> {
        let (mut children, mut found) = (Vec::with_capacity(self.bounds.len()), self.children());
        for bound in self.bounds.elements() {
            let Element { score, member, .. } = bound?;
            let Found { number, count, .. } = found.next().ok_or(Unreadable)??;
            children.push(Child { number, count, score, member: member.to_vec() });
        }
        if found.next().is_none() { Ok(children) } else { Err(Unreadable) }
    }
}

impl Found {
    /// Writes another count into the branch in which the child was found, which begins at `start` of `cell`.
    pub(super) fn recount(&self, count: usize, (cell, start): (&mut Vec<u8>, usize)) {
        let mut number = Vec::with_capacity(MAX_VARINT_LEN);
        put_varint(&mut number, count as u64);
        let place = start + self.place.start..start + self.place.end;
        match cell.get_mut(place.clone()) {
            Some(old) if old.len() == number.len() => old.copy_from_slice(&number),
            _ => drop(cell.splice(place, number)),
        }
    }
}

/// Appends the branch of these children.
pub(super) fn encode_branch(children: &[Child], out: &mut Vec<u8>) {
    let bounds: Vec<Scored<'_>> = children.iter().map(Child::bound).collect();
    let start = out.len();
    encode(&bounds, out);
    let len = out.len() - start;
    for child in children {
        put_varint(out, (child.number - NUMBERS) as u64);
        put_varint(out, child.count as u64);
    }
    // Read from behind.
    out.extend_from_slice(&(len as u32).to_le_bytes());
}
