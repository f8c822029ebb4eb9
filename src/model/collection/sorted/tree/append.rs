//! Appends elements after the last one of a tree, as a stream does. They go into new leaves, so no leaf is read or
//! rewritten, and a branch is decoded only when it is split.

use crate::collection::chunks::{CHUNK_TAG, ChunkAccess, MissingChunk};
use crate::collection::sorted::branch::{Bound, Branch, Child};
use crate::collection::sorted::tree::{
    RankTree, decode_branch, size_of_element, size_of_encoded_branch, size_of_leaf, split_evenly,
};
use crate::collection::sorted::{Scored, encode};

/// An appended leaf may exceed the node size to take this many elements, because a cell costs more than its bytes.
const LEAF_ELEMENTS: usize = 12;
/// It stays below this many times the node size, unless it has a single large element.
const MAX_LEAF_FACTOR: usize = 6;

impl RankTree {
    /// Appends sorted elements. `key_of` returns a prefix of a member that sorts after all earlier members.
    pub(in crate::collection) fn append(
        &mut self,
        elements: &[Scored<'_>],
        key_of: fn(&[u8]) -> &[u8],
        chunks: &mut impl ChunkAccess,
    ) -> Result<(), MissingChunk> {
        let Some(average) = size_of_leaf(elements).checked_div(elements.len()) else { return Ok(()) };
        let full = (average * LEAF_ELEMENTS).clamp(self.max_node_bytes, MAX_LEAF_FACTOR * self.max_node_bytes);
        let (root, mut leaves) = (self.root.clone(), Vec::new());
        let root = Branch::read(&root)?;
        for elements in split_evenly(elements, (full, 1, 1), size_of_element) {
            let mut cell = Vec::with_capacity(size_of_leaf(elements) + 4);
            cell.push(CHUNK_TAG);
            encode(elements, &mut cell);
            let (score, member) = elements[0];
            let bound = if leaves.is_empty() && root.len() == 0 { Bound::new() } else { key_of(member).into() };
            leaves.push(self.write_node(None, (elements.len(), (score, bound)), cell, chunks));
        }
        let mut extended = Vec::new();
        self.append_leaves((root, self.height), &leaves, &mut extended, chunks)?;
        let root = Branch::read(&extended)?;
        if size_of_encoded_branch(root) > self.max_node_bytes / 2 {
            return self.set_root(root.decode()?, chunks);
        }
        self.root = extended;
        Ok(())
    }

    /// Appends to `out` the branch with `leaves` after its last leaf. The result may be too large for a node.
    fn append_leaves(
        &mut self,
        (branch, height): (Branch<'_>, u32),
        leaves: &[Child],
        out: &mut Vec<u8>,
        chunks: &mut impl ChunkAccess,
    ) -> Result<(), MissingChunk> {
        if height == 0 {
            branch.put_extended(None, leaves, out);
            return Ok(());
        }
        let last = branch.last()?;
        let (old, mut cell) = (chunks.read(last.number)?, vec![CHUNK_TAG]);
        self.append_leaves((decode_branch(&old)?, height - 1), leaves, &mut cell, chunks)?;
        let below = decode_branch(&cell)?;
        if size_of_encoded_branch(below) <= self.max_node_bytes {
            let count = leaves.iter().fold(last.count, |count, leaf| count.saturating_add(leaf.count));
            branch.put_extended(Some((&last, count)), &[], out);
            chunks.replace(last.number, cell);
            return Ok(());
        }
        chunks.remove(last.number);
        // The first part keeps the entry of the old node, so its bound is not needed.
        let old = Child { number: last.number, count: last.count, score: 0.0, member: Bound::new() };
        let parts = self.write_branches((Some(&old), 1), &below.decode()?, chunks);
        let (first, others) = parts.split_first().ok_or(MissingChunk::Unreadable)?;
        branch.put_extended(Some((&last, first.count)), others, out);
        Ok(())
    }
}
