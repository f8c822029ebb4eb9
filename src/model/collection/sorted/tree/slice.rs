//! Reads a range of ranks from a tree. Nodes are only borrowed, so they stay cached for the next of several coalesced
//! operations.

use std::ops::Range;

use annulus_base::codec::put_varint;
use smallvec::SmallVec;

use crate::collection::Unreadable;
use crate::collection::chunks::{ChunkAccess, MissingChunk};
use crate::collection::sorted::SortedSet;
use crate::collection::sorted::branch::{Branch, ChildRef};
use crate::collection::sorted::tree::{RankTree, decode_branch, decode_leaf};

/// Adjacent children of a branch.
type ChildRange = SmallVec<ChildRef, 2>;

/// Collects elements in order into an inline value.
#[derive(Debug)]
pub(super) struct SliceBuilder {
    pub(super) count: usize,
    pub(super) elements: Vec<u8>,
    /// No further leaf is read once the elements reach this size.
    max_bytes: usize,
}

impl RankTree {
    /// Returns the elements in a range of ranks, as an inline value.
    pub(in crate::collection) fn slice(
        &self,
        ranks: Range<usize>,
        chunks: &mut impl ChunkAccess,
    ) -> Result<Vec<u8>, MissingChunk> {
        self.slice_within((ranks, usize::MAX), chunks)
    }

    /// Like [`RankTree::slice`], but stops once the result reaches the size limit.
    pub(in crate::collection) fn slice_within(
        &self,
        (ranks, max_bytes): (Range<usize>, usize),
        chunks: &mut impl ChunkAccess,
    ) -> Result<Vec<u8>, MissingChunk> {
        let mut slice = SliceBuilder::with_limit(max_bytes);
        let children = children_in_range((Branch::read(&self.root)?, self.count()?), &ranks)?;
        collect_range((children, self.height), ranks, &mut slice, chunks)?;
        Ok(slice.into_value())
    }
}

impl SliceBuilder {
    pub(super) fn with_limit(max_bytes: usize) -> SliceBuilder {
        SliceBuilder { count: 0, elements: Vec::new(), max_bytes }
    }

    pub(super) fn is_full(&self) -> bool {
        self.elements.len() >= self.max_bytes
    }

    pub(super) fn into_value(self) -> Vec<u8> {
        let mut value = Vec::with_capacity(self.elements.len() + 10);
        put_varint(&mut value, 2 * self.count as u64);
        value.extend_from_slice(&self.elements);
        value
    }

    fn add(&mut self, set: &SortedSet<'_>, ranks: Range<usize>) -> Result<(), Unreadable> {
        let (mut elements, mut bytes) = (set.elements(), 0..0);
        for rank in 0..ranks.end {
            bytes.end = elements.next().ok_or(Unreadable)??.end;
            if rank < ranks.start {
                bytes.start = bytes.end;
            }
        }
        self.count += ranks.len();
        self.elements.extend_from_slice(set.elements.get(bytes).unwrap_or_default());
        Ok(())
    }
}

/// Returns the children that overlap a range of ranks, in a branch of `count` elements.
fn children_in_range((branch, count): (Branch<'_>, usize), ranks: &Range<usize>) -> Result<ChildRange, Unreadable> {
    let mut children = ChildRange::new();
    for child in branch.children_from(ranks.start, count)? {
        match child? {
            child if child.before < ranks.end => children.push(child),
            _ => break,
        }
    }
    Ok(children)
}

/// Adds a branch's elements in a range of ranks.
fn collect_range(
    (children, height): (ChildRange, u32),
    ranks: Range<usize>,
    slice: &mut SliceBuilder,
    chunks: &mut impl ChunkAccess,
) -> Result<(), MissingChunk> {
    let mut is_missing = false;
    for ChildRef { number, count, before, .. } in children {
        if slice.is_full() {
            break;
        }
        let inside = ranks.start.max(before) - before..ranks.end.min(before + count) - before;
        let gathered = match chunks.get(number).and_then(|cell| cell.ok_or(MissingChunk::Unreadable)) {
            Ok(cell) if height == 0 => Ok(slice.add(&decode_leaf(cell)?, inside)?),
            Ok(cell) => collect_range(
                (children_in_range((decode_branch(cell)?, count), &inside)?, height - 1),
                inside,
                slice,
                chunks,
            ),
            Err(error) => Err(error),
        };
        match gathered {
            // Continue past a missing chunk, so that all missing chunks are fetched together.
            Err(MissingChunk::Missing) => is_missing = true,
            gathered => gathered?,
        }
    }
    if is_missing { Err(MissingChunk::Missing) } else { Ok(()) }
}
