//! The elements in some places of a tree. Its nodes are only looked at, so they stay at hand for the next command of a streak.

use std::ops::Range;

use smallvec::SmallVec;

use crate::codec::put_varint;
use crate::collection::Unreadable;
use crate::collection::chunks::{Chunks, Lack};
use crate::collection::sorted::SortedSet;
use crate::collection::sorted::branch::{Branch, Found};
use crate::collection::sorted::tree::{Tree, inner, leaf};

/// Neighbouring children of a branch.
type Covering = SmallVec<[Found; 2]>;

/// Elements in their order, as a value of the short form.
#[derive(Debug)]
pub(super) struct Slice {
    pub(super) count: usize,
    pub(super) elements: Vec<u8>,
    /// No further leaf is read once they have so many bytes.
    most: usize,
}

impl Tree {
    /// The elements in some places, as a value of the short form.
    pub(in crate::collection) fn slice(&self, places: Range<usize>, chunks: &mut impl Chunks) -> Result<Vec<u8>, Lack> {
        self.slice_within((places, usize::MAX), chunks)
    }

    /// The same, but no more once they have `most` bytes.
    pub(in crate::collection) fn slice_within(
        &self,
        (places, most): (Range<usize>, usize),
        chunks: &mut impl Chunks,
    ) -> Result<Vec<u8>, Lack> {
        let mut slice = Slice::within(most);
        let children = covering((Branch::read(&self.root)?, self.count()?), &places)?;
        gather((children, self.height), places, &mut slice, chunks)?;
        Ok(slice.into_value())
    }
}

impl Slice {
    pub(super) fn within(most: usize) -> Slice {
        Slice { count: 0, elements: Vec::new(), most }
    }

    pub(super) fn is_full(&self) -> bool {
        self.elements.len() >= self.most
    }

    pub(super) fn into_value(self) -> Vec<u8> {
        let mut value = Vec::with_capacity(self.elements.len() + 10);
        put_varint(&mut value, 2 * self.count as u64);
        value.extend_from_slice(&self.elements);
        value
    }

    fn add(&mut self, set: &SortedSet<'_>, places: Range<usize>) -> Result<(), Unreadable> {
        let (mut elements, mut bytes) = (set.elements(), 0..0);
        for place in 0..places.end {
            bytes.end = elements.next().ok_or(Unreadable)??.end;
            if place < places.start {
                bytes.start = bytes.end;
            }
        }
        self.count += places.len();
        self.elements.extend_from_slice(set.elements.get(bytes).unwrap_or_default());
        Ok(())
    }
}

/// The children of a branch with `count` elements that have some of `places`.
fn covering((branch, count): (Branch<'_>, usize), places: &Range<usize>) -> Result<Covering, Unreadable> {
    let mut children = Covering::new();
    for child in branch.children_from(places.start, count)? {
        match child? {
            child if child.before < places.end => children.push(child),
            _ => break,
        }
    }
    Ok(children)
}

/// Adds the elements in `places` of a branch.
fn gather(
    (children, height): (Covering, u32),
    places: Range<usize>,
    slice: &mut Slice,
    chunks: &mut impl Chunks,
) -> Result<(), Lack> {
    let mut is_cold = false;
    for Found { number, count, before, .. } in children {
        if slice.is_full() {
            break;
        }
        let inside = places.start.max(before) - before..places.end.min(before + count) - before;
        let gathered = match chunks.look(number).and_then(|cell| cell.ok_or(Lack::Unreadable)) {
            Ok(cell) if height == 0 => Ok(slice.add(&leaf(cell)?, inside)?),
            Ok(cell) => gather((covering((inner(cell)?, count), &inside)?, height - 1), inside, slice, chunks),
            Err(lack) => Err(lack),
        };
        match gathered {
            // What is missing is gone through to the end, so that all of it is fetched together.
            Err(Lack::Cold) => is_cold = true,
            gathered => gathered?,
        }
    }
    if is_cold { Err(Lack::Cold) } else { Ok(()) }
}
