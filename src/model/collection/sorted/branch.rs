//! Branch nodes of a large sorted set's B-tree. Each child has a lower bound and an element count. Branches are
//! searched, and their counts updated, in place.
//!
//! ```text
//! inline sorted set with one bound per child | per child: varints chunk number, element count | sorted set's length u32
//! ```
//!
//! No element of a child sorts before its bound, and all elements of the previous child do.

use std::ops::Range;

use annulus_base::codec::{MAX_VARINT_LEN, Reader, put_varint, varint_len};
use smallvec::SmallVec;

use crate::collection::Unreadable;
use crate::collection::sorted::{Scored, ScoredElement, SortedSet, order, put_element};

/// Tree nodes are numbered from here, above all bucket numbers.
pub(super) const FIRST_NODE_NUMBER: i64 = 1 << 32;

/// The member of a bound. Most are short, because only a prefix is needed.
pub(super) type Bound = SmallVec<u8, 32>;

/// A decoded child entry of a branch.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Child {
    pub(super) number: i64,
    pub(super) count: usize,
    pub(super) score: f64,
    pub(super) member: Bound,
}

impl Child {
    pub(super) fn bound(&self) -> Scored<'_> {
        (self.score, &self.member)
    }

    fn put_entry(&self, out: &mut Vec<u8>) {
        put_varint(out, (self.number - FIRST_NODE_NUMBER) as u64);
        put_varint(out, self.count as u64);
    }
}

/// A zero-copy view of a branch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Branch<'a> {
    bounds: SortedSet<'a>,
    /// The children's chunk numbers and counts, and the offset at which they start.
    entries: &'a [u8],
    start: usize,
}

/// A child entry without its bound.
#[derive(Clone, Debug)]
pub(super) struct ChildRef {
    pub(super) number: i64,
    pub(super) count: usize,
    /// The number of elements in the preceding children.
    pub(super) before: usize,
}

/// A child entry whose count can be overwritten.
#[derive(Clone, Debug)]
pub(super) struct ChildEntry {
    pub(super) number: i64,
    pub(super) count: usize,
    /// The byte range of its count within the branch.
    count_range: Range<usize>,
}

impl<'a> Branch<'a> {
    pub(super) fn read(value: &'a [u8]) -> Result<Branch<'a>, Unreadable> {
        let (value, len) = value.split_last_chunk::<4>().ok_or(Unreadable)?;
        let start = u32::from_le_bytes(*len) as usize;
        let (bounds, numbers) = value.split_at_checked(start).ok_or(Unreadable)?;
        Ok(Branch { bounds: SortedSet::read(bounds)?, entries: numbers, start })
    }

    /// Number of children.
    pub(super) fn len(self) -> usize {
        self.bounds.len()
    }

    /// Returns the size of the encoded bounds.
    pub(super) fn bounds_bytes(self) -> usize {
        self.bounds.elements.len()
    }

    /// Returns the total length of the members of the bounds.
    pub(super) fn member_bytes(self) -> Result<usize, Unreadable> {
        self.bounds.elements().map(|bound| bound.map(|bound| bound.member.len())).sum()
    }

    /// Iterates over the children in order. An error ends the iteration.
    pub(super) fn children(self) -> impl Iterator<Item = Result<ChildRef, Unreadable>> {
        self.iter_from(Reader::new(self.entries), 0)
    }

    /// Iterates from the child that contains a given rank, in a branch of `count` elements. Searches from the nearer
    /// end.
    pub(super) fn children_from(
        self,
        rank: usize,
        count: usize,
    ) -> Result<impl Iterator<Item = Result<ChildRef, Unreadable>>, Unreadable> {
        let (reader, before) = if rank <= count / 2 { self.seek(rank)? } else { self.seek_back(rank, count)? };
        Ok(self.iter_from(reader, before))
    }

    /// Returns a reader at the child that contains a given rank, and the number of elements before that child.
    fn seek(self, rank: usize) -> Result<(Reader<'a>, usize), Unreadable> {
        let (mut reader, mut before) = (Reader::new(self.entries), 0_usize);
        while !reader.is_empty() {
            let mut behind = reader;
            let end = before.saturating_add(Self::skip_children(&mut behind, 1)?);
            if end > rank {
                break;
            }
            (reader, before) = (behind, end);
        }
        Ok((reader, before))
    }

    fn seek_back(self, rank: usize, count: usize) -> Result<(Reader<'a>, usize), Unreadable> {
        let (mut front, mut before) = (self.entries, count);
        while before > rank && !front.is_empty() {
            // A child is two varints, and only the last byte of a varint has its top bit clear.
            let mut ends = front.iter().enumerate().rev().filter(|(_, byte)| **byte < 0x80);
            let (others, last) = front.split_at(ends.nth(2).map_or(0, |(end, _)| end + 1));
            before = before.checked_sub(Self::skip_children(&mut Reader::new(last), 1)?).ok_or(Unreadable)?;
            front = others;
        }
        let mut reader = Reader::new(self.entries);
        reader.bytes(front.len())?;
        Ok((reader, before))
    }

    fn iter_from(
        self,
        mut reader: Reader<'a>,
        mut before: usize,
    ) -> impl Iterator<Item = Result<ChildRef, Unreadable>> {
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

    /// Reads the next child, which is preceded by `before` elements.
    #[inline(always)]
    fn child(&self, reader: &mut Reader<'a>, before: usize) -> Result<ChildRef, Unreadable> {
        self.entry(reader).map(|ChildEntry { number, count, .. }| ChildRef { number, count, before })
    }

    #[inline(always)]
    fn entry(&self, reader: &mut Reader<'a>) -> Result<ChildEntry, Unreadable> {
        let number = i64::try_from(reader.wide_varint()?).ok().and_then(|number| number.checked_add(FIRST_NODE_NUMBER));
        let start = reader.offset();
        let count = usize::try_from(reader.wide_varint()?).map_err(|_| Unreadable)?;
        let count_range = self.start + start..self.start + reader.offset();
        Ok(ChildEntry { number: number.ok_or(Unreadable)?, count, count_range })
    }

    /// Skips up to `children` children and returns their total element count.
    #[inline(always)]
    fn skip_children(reader: &mut Reader<'a>, children: usize) -> Result<usize, Unreadable> {
        let (mut count, mut left) = (0_u64, children);
        while left > 0 && !reader.is_empty() {
            reader.wide_varint()?;
            count = count.saturating_add(reader.wide_varint()?);
            left -= 1;
        }
        usize::try_from(count).map_err(|_| Unreadable)
    }

    /// Returns the total element count of all children.
    pub(super) fn count(self) -> Result<usize, Unreadable> {
        Self::skip_children(&mut Reader::new(self.entries), usize::MAX)
    }

    /// Returns the last child whose bound satisfies `is_before`, or else the first child, which may contain elements
    /// below its own bound.
    pub(super) fn search(self, is_before: impl Fn(Scored<'_>) -> bool) -> Result<Option<ChildRef>, Unreadable> {
        let mut index = 0_usize;
        let mut bounds = self.bounds.elements();
        bounds.next().transpose()?;
        for bound in bounds {
            let ScoredElement { score, member, .. } = bound?;
            if !is_before((score, member)) {
                break;
            }
            index += 1;
        }
        let mut reader = Reader::new(self.entries);
        let before = Self::skip_children(&mut reader, index)?;
        if reader.is_empty() { Ok(None) } else { self.child(&mut reader, before).map(Some) }
    }

    /// Divides sorted edits among the children. Visits each child that gets some, with their number.
    pub(super) fn route(
        self,
        edits: &[(Scored<'_>, bool)],
        mut visit: impl FnMut(ChildEntry, usize),
    ) -> Result<(), Unreadable> {
        let (mut bounds, mut reader, mut rest) = (self.bounds.elements(), Reader::new(self.entries), edits);
        bounds.next().transpose()?;
        // The bound of the child after the one that `reader` is at.
        let mut next = bounds.next().transpose()?;
        while let Some(&(first, _)) = rest.first() {
            let mut passed = 0;
            while next.is_some_and(|bound| order((bound.score, bound.member), first).is_le()) {
                (next, passed) = (bounds.next().transpose()?, passed + 1);
            }
            pass_children(&mut reader, passed)?;
            let is_inside = |scored| next.is_none_or(|bound| order(scored, (bound.score, bound.member)).is_lt());
            let taken = rest.iter().take_while(|(scored, _)| is_inside(*scored)).count();
            visit(self.entry(&mut { reader })?, taken);
            rest = &rest[taken..];
        }
        Ok(())
    }

    /// Returns the last child.
    pub(super) fn last(self) -> Result<ChildEntry, Unreadable> {
        let mut reader = Reader::new(self.entries);
        pass_children(&mut reader, self.len().saturating_sub(1))?;
        self.entry(&mut reader)
    }

    /// Appends the branch with `more` children after its own, and optionally with a new count for its last child.
    pub(super) fn put_extended(self, last: Option<(&ChildEntry, usize)>, more: &[Child], out: &mut Vec<u8>) {
        let added: usize = more.iter().map(|child| child.member.len() + 3 * MAX_VARINT_LEN).sum();
        out.reserve(self.start + self.entries.len() + added + 2 * MAX_VARINT_LEN);
        let start = out.len();
        put_varint(out, 2 * (self.len() + more.len()) as u64);
        out.extend_from_slice(self.bounds.elements);
        more.iter().for_each(|child| put_element(child.bound(), out));
        let len = out.len() - start;
        match last {
            Some((last, count)) => {
                out.extend_from_slice(&self.entries[..last.count_range.start - self.start]);
                put_varint(out, count as u64);
            }
            None => out.extend_from_slice(self.entries),
        }
        more.iter().for_each(|child| child.put_entry(out));
        // The length comes last, because the decoder reads it from the end.
        out.extend_from_slice(&(len as u32).to_le_bytes());
    }

    /// Appends the branch with `more` children after the one with the chunk number `after`.
    pub(super) fn put_inserted(self, after: i64, more: &[Child], out: &mut Vec<u8>) -> Result<(), Unreadable> {
        let (mut bounds, mut reader) = (self.bounds.elements(), Reader::new(self.entries));
        let (bounds_before, bounds_after) = loop {
            let bound = bounds.next().ok_or(Unreadable)??;
            if self.entry(&mut reader)?.number == after {
                break self.bounds.elements.split_at(bound.end);
            }
        };
        let (entries_before, entries_after) = self.entries.split_at(reader.offset());
        let start = out.len();
        put_varint(out, 2 * (self.len() + more.len()) as u64);
        out.extend_from_slice(bounds_before);
        more.iter().for_each(|child| put_element(child.bound(), out));
        out.extend_from_slice(bounds_after);
        let len = out.len() - start;
        out.extend_from_slice(entries_before);
        more.iter().for_each(|child| child.put_entry(out));
        out.extend_from_slice(entries_after);
        out.extend_from_slice(&(len as u32).to_le_bytes());
        Ok(())
    }

    /// Decodes all children with their bounds.
    pub(super) fn decode(self) -> Result<Vec<Child>, Unreadable> {
        let (mut children, mut found) = (Vec::with_capacity(self.bounds.len()), self.children());
        for bound in self.bounds.elements() {
            let ScoredElement { score, member, .. } = bound?;
            let ChildRef { number, count, .. } = found.next().ok_or(Unreadable)??;
            children.push(Child { number, count, score, member: Bound::from(member) });
        }
        if found.next().is_none() { Ok(children) } else { Err(Unreadable) }
    }
}

impl ChildEntry {
    /// Overwrites this child's count in its branch, which starts at `start` in `cell`.
    pub(super) fn write_count(&self, count: usize, (cell, start): (&mut Vec<u8>, usize)) {
        let (range, len) = (start + self.count_range.start..start + self.count_range.end, varint_len(count as u64));
        let more = |index: usize| if index + 1 < len { 0x80 } else { 0 };
        let varint = (0..len).map(|index| (count >> (7 * index)) as u8 & 0x7f | more(index));
        if range.len() == len {
            cell[range].iter_mut().zip(varint).for_each(|(old, new)| *old = new);
        } else {
            cell.splice(range, varint);
        }
    }
}

/// Skips children without decoding them. A child is two varints, and only the last byte of a varint has its top bit
/// clear, so they are counted eight bytes at a time.
#[inline]
fn pass_children(reader: &mut Reader<'_>, children: usize) -> Result<(), Unreadable> {
    const TOP_BITS: u64 = u64::from_ne_bytes([0x80; 8]);
    let mut varints = 2 * children;
    while varints >= 8 {
        varints -= (!reader.u64()? & TOP_BITS).count_ones() as usize;
    }
    while varints > 0 {
        varints -= usize::from(reader.u8()? < 0x80);
    }
    Ok(())
}

/// Appends a branch with these children.
pub(super) fn encode_branch(children: &[Child], out: &mut Vec<u8>) {
    Branch { bounds: SortedSet::EMPTY, entries: &[], start: 0 }.put_extended(None, children, out);
}
