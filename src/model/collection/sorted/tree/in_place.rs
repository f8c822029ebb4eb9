//! Edits that fit into their leaves, or that split a leaf whose parent has room. Above that, only counts change.
//!
//! The edits descend together, one level at a time: a branch is searched once for all of them, and the nodes of a level
//! are prefetched together.

use std::ops::Range;

use smallvec::SmallVec;

use crate::collection::Unreadable;
use crate::collection::chunks::{CHUNK_TAG, ChunkAccess, MissingChunk};
use crate::collection::sorted::branch::{Bound, Branch, Child, ChildEntry};
use crate::collection::sorted::edit::edit_one;
use crate::collection::sorted::tree::{
    CHILD_OVERHEAD, RankTree, TreeEdit, UNDERFLOW_DIVISOR, apply_to_leaf, decode_branch, decode_leaf,
};
use crate::collection::sorted::{SortedSet, encode};

/// A node that some of the edits pass through.
struct PathNode {
    /// The index of its parent among the visited nodes; `None` below the root.
    parent: Option<usize>,
    entry: ChildEntry,
    edits: Range<usize>,
    /// Its element count after the edits.
    count: usize,
    /// The cell of a branch, and whether a count in it has changed.
    cell: Vec<u8>,
    is_changed: bool,
    /// The number of a child that was split, and the new leaves that follow it.
    split: Option<(i64, Vec<Child>)>,
}

/// The visited nodes, level by level and in order within a level.
type Paths = SmallVec<PathNode, 4>;

impl RankTree {
    /// Applies sorted edits to a tree that is not empty. Returns those that are left to [`RankTree::edit_many`].
    pub(super) fn edit_in_place<'e>(
        &mut self,
        edits: &[TreeEdit<'e>],
        chunks: &mut impl ChunkAccess,
    ) -> Result<Vec<TreeEdit<'e>>, MissingChunk> {
        let mut paths = Paths::new();
        descend((Branch::read(&self.root)?, None), (edits, 0..edits.len()), &mut paths)?;
        let mut level = 0..paths.len();
        for _ in 0..self.height {
            prefetch(&paths[level.clone()], chunks);
            for index in level.clone() {
                let (cell, here) = (chunks.read(paths[index].entry.number)?, paths[index].edits.clone());
                descend((decode_branch(&cell)?, Some(index)), (edits, here), &mut paths)?;
                paths[index].cell = cell;
            }
            level = level.end..paths.len();
        }
        prefetch(&paths[level.clone()], chunks);
        let mut left = Vec::new();
        let (branches, leaves) = paths.split_at_mut(level.start);
        for node in leaves {
            let (number, here) = (node.entry.number, &edits[node.edits.clone()]);
            let leaf = decode_leaf(chunks.get(number)?.ok_or(Unreadable)?)?;
            if let Some(cell) = self.edited_leaf(&leaf, here)? {
                node.count = decode_leaf(&cell)?.len();
                chunks.replace(number, cell);
            } else if let ([(_, true)], Some(parent)) = (here, node.parent)
                && self.has_room(&branches[parent])?
            {
                let old = chunks.read(number)?;
                let elements = apply_to_leaf(&decode_leaf(&old)?, here)?;
                chunks.remove(number);
                // The first part keeps the entry of the old leaf, so its bound is not needed.
                let first = Child { number, count: 0, score: 0.0, member: Bound::new() };
                let mut parts = self.write_leaves(Some(&first), &elements, chunks);
                node.count = parts.remove(0).count;
                let parent = &mut branches[parent];
                parent.count = parts.iter().fold(parent.count, |count, part| count.saturating_add(part.count));
                parent.split = Some((number, parts));
            } else {
                left.extend_from_slice(here);
            }
        }
        self.write_counts(paths, chunks)?;
        Ok(left)
    }

    /// Whether a child of `node` may be split. A long bound can overfill it, and then the next split divides it.
    fn has_room(&self, node: &PathNode) -> Result<bool, Unreadable> {
        let branch = decode_branch(&node.cell)?;
        Ok(node.split.is_none() && branch.member_bytes()? + (branch.len() + 1) * CHILD_OVERHEAD <= self.max_node_bytes)
    }

    /// Returns the cell of a leaf after its edits, unless it overflows or underflows.
    fn edited_leaf<'a>(&self, leaf: &SortedSet<'a>, edits: &[TreeEdit<'a>]) -> Result<Option<Vec<u8>>, Unreadable> {
        let mut cell = Vec::with_capacity(self.max_leaf_bytes);
        cell.push(CHUNK_TAG);
        match edits {
            [only] if !edit_one(leaf, *only, &mut cell)? => return Ok(None),
            [_] => {}
            _ => encode(&apply_to_leaf(leaf, edits)?, &mut cell),
        }
        let count = decode_leaf(&cell)?.len();
        let underflows = count == 0 || count < leaf.len() && cell.len() < self.max_node_bytes / UNDERFLOW_DIVISOR;
        Ok((cell.len() <= self.max_leaf_bytes && !underflows).then_some(cell))
    }

    /// Carries the new counts up to the root. It goes backwards, because a count of another length moves those after it.
    fn write_counts(&mut self, mut paths: Paths, chunks: &mut impl ChunkAccess) -> Result<(), Unreadable> {
        while let Some(PathNode { parent, entry, count, cell, is_changed, split, .. }) = paths.pop() {
            if let Some((after, leaves)) = split {
                let mut extended = Vec::with_capacity(self.max_node_bytes);
                extended.push(CHUNK_TAG);
                decode_branch(&cell)?.put_inserted(after, &leaves, &mut extended)?;
                chunks.replace(entry.number, extended);
            } else if is_changed {
                chunks.replace(entry.number, cell);
            }
            match parent.map(|index| &mut paths[index]) {
                _ if count == entry.count => {}
                Some(parent) => {
                    entry.write_count(count, (&mut parent.cell, 1));
                    parent.count = parent.count.saturating_add(count).saturating_sub(entry.count);
                    parent.is_changed = true;
                }
                None => entry.write_count(count, (&mut self.root, 0)),
            }
        }
        Ok(())
    }
}

/// Adds the children of a branch that the edits in `here` pass through.
fn descend(
    (branch, parent): (Branch<'_>, Option<usize>),
    (edits, here): (&[TreeEdit<'_>], Range<usize>),
    paths: &mut Paths,
) -> Result<(), Unreadable> {
    let mut next = here.start;
    branch.route(&edits[here], |entry, taken| {
        let (edits, count) = (next..next + taken, entry.count);
        next = edits.end;
        paths.push(PathNode { parent, entry, edits, count, cell: Vec::new(), is_changed: false, split: None });
    })
}

fn prefetch(level: &[PathNode], chunks: &mut impl ChunkAccess) {
    if level.len() > 1 {
        chunks.prefetch(level.iter().map(|node| node.entry.number));
    }
}
