//! The counted B-tree that orders a large sorted set. Its leaves are inline sorted sets, and its branches store each
//! child's element count. A rank is therefore found from a score or member, and the reverse, in a few lookups.
//!
//! ```text
//! varint height of the root above the lowest branches | varint number of the next node | root, a branch
//! a chunk: a leaf or a branch
//! ```
//!
//! Most edits fit into their leaves (`in_place.rs`). [`RankTree::edit_many`] applies the others, and splits and merges
//! nodes. `branch.rs` has the branch format.
//!
//! Invariant: no node is empty. A node that underflows in a change is merged with the one before it.

mod append;
mod in_place;
mod keyed;
mod slice;

use annulus_base::codec::{Reader, put_varint};

use crate::collection::Unreadable;
use crate::collection::chunks::{CHUNK_TAG, ChunkAccess, MissingChunk};
use crate::collection::sorted::branch::{Bound, Branch, Child, FIRST_NODE_NUMBER, encode_branch};
use crate::collection::sorted::{Scored, ScoredElement, SortedSet, element_bytes, encode, order};

/// The maximum size of a node, unless it has a single large element.
const NODE_BYTES: usize = 1024;
/// A node underflows below the maximum size divided by this number.
const UNDERFLOW_DIVISOR: usize = 8;
/// The minimum average number of children per branch, however long their bounds are. Otherwise the height could grow
/// without limit.
const MIN_FANOUT: usize = 4;
/// The least size that an element counts for in its leaf, besides its member.
const ELEMENT_OVERHEAD: usize = 6;
/// The size that a child counts for in its branch, besides the member of its bound.
const CHILD_OVERHEAD: usize = 14;
/// More edits than this are not tried in place.
const MAX_IN_PLACE_EDITS: usize = 128;

/// A counted B-tree of all elements in order.
#[derive(Clone, Debug, PartialEq)]
pub(in crate::collection) struct RankTree {
    max_node_bytes: usize,
    max_leaf_bytes: usize,
    height: u32,
    next_number: i64,
    /// The encoded root branch.
    root: Vec<u8>,
}

/// An element, and whether it is present after the edit.
pub(in crate::collection) type TreeEdit<'a> = (Scored<'a>, bool);

impl RankTree {
    /// Creates an empty tree for a collection with the given inline size limit.
    pub(in crate::collection) fn new(inline_max: usize) -> RankTree {
        let mut root = Vec::new();
        encode_branch(&[], &mut root);
        let max_node_bytes = NODE_BYTES.min(inline_max / 2);
        RankTree { max_node_bytes, max_leaf_bytes: max_node_bytes, height: 0, next_number: FIRST_NODE_NUMBER, root }
    }

    /// Lowers the size at which an edit splits a leaf.
    pub(super) fn with_leaf_limit(self, bytes: usize) -> RankTree {
        RankTree { max_leaf_bytes: self.max_leaf_bytes.min(bytes), ..self }
    }

    /// Reads what [`RankTree::encode`] wrote.
    pub(in crate::collection) fn decode(reader: &mut Reader<'_>, inline_max: usize) -> Result<RankTree, Unreadable> {
        let height = u32::try_from(reader.varint()?).map_err(|_| Unreadable)?;
        let next = i64::try_from(reader.varint()?).map_err(|_| Unreadable)?;
        let (max_node_bytes, root) = (NODE_BYTES.min(inline_max / 2), reader.rest().to_vec());
        Ok(RankTree { max_node_bytes, max_leaf_bytes: max_node_bytes, height, next_number: next, root })
    }

    /// Appends the part that is stored in the key's cell.
    pub(in crate::collection) fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, u64::from(self.height));
        put_varint(out, self.next_number as u64);
        out.extend_from_slice(&self.root);
    }

    /// Returns the number of elements.
    ///
    /// # Errors
    /// Fails if the root cannot be decoded.
    pub(in crate::collection) fn count(&self) -> Result<usize, Unreadable> {
        Branch::read(&self.root)?.count()
    }

    /// Returns the number of leading elements that satisfy `is_before`, which must be false for all later ones.
    pub(in crate::collection) fn rank(
        &self,
        is_before: impl Fn(Scored<'_>) -> bool,
        chunks: &mut impl ChunkAccess,
    ) -> Result<usize, MissingChunk> {
        let (mut rank, mut height) = (0, self.height);
        // Only the last child that starts before the boundary can contain it.
        let mut found = Branch::read(&self.root)?.search(&is_before)?;
        while let Some(child) = found {
            rank += child.before;
            let cell = chunks.get(child.number)?.ok_or(MissingChunk::Unreadable)?;
            if height == 0 {
                for element in decode_leaf(cell)?.elements() {
                    let ScoredElement { score, member, .. } = element?;
                    if !is_before((score, member)) {
                        break;
                    }
                    rank += 1;
                }
                break;
            }
            (found, height) = (decode_branch(cell)?.search(&is_before)?, height - 1);
        }
        Ok(rank)
    }

    /// Applies edits, which must be in order. Those of one leaf are applied together, so no separator falls between an
    /// element that is removed and one that is added.
    pub(in crate::collection) fn edit(
        &mut self,
        edits: &[TreeEdit<'_>],
        chunks: &mut impl ChunkAccess,
    ) -> Result<(), MissingChunk> {
        let edited = if edits.len() > MAX_IN_PLACE_EDITS || Branch::read(&self.root)?.len() == 0 {
            self.edit_many(edits, chunks)
        } else {
            let left = self.edit_in_place(edits, chunks);
            left.and_then(|left| if left.is_empty() { Ok(()) } else { self.edit_many(&left, chunks) })
        };
        if edited == Err(MissingChunk::Missing) {
            request_nodes(&Branch::read(&self.root)?.decode()?, self.height, edits, chunks)?;
        }
        edited
    }

    fn edit_many(&mut self, edits: &[TreeEdit<'_>], chunks: &mut impl ChunkAccess) -> Result<(), MissingChunk> {
        let root = self.edit_branch((Branch::read(&self.root)?.decode()?, self.height), edits, chunks)?;
        self.set_root(root, chunks)
    }

    /// Makes these children the root. Adds levels while there are too many, and removes levels while there is only one.
    fn set_root(&mut self, mut root: Vec<Child>, chunks: &mut impl ChunkAccess) -> Result<(), MissingChunk> {
        while size_of_branch(&root) > self.max_node_bytes / 2 && root.len() >= 2 * MIN_FANOUT {
            root = self.write_branches((None, 2), &root, chunks);
            self.height += 1;
        }
        while self.height > 0 && root.len() < 2 {
            let Some(only) = root.pop() else {
                self.height = 0;
                break;
            };
            root = decode_branch(&chunks.read(only.number)?)?.decode()?;
            chunks.remove(only.number);
            self.height -= 1;
        }
        self.root.clear();
        encode_branch(&root, &mut self.root);
        Ok(())
    }

    fn edit_branch(
        &mut self,
        (children, height): (Vec<Child>, u32),
        edits: &[TreeEdit<'_>],
        chunks: &mut impl ChunkAccess,
    ) -> Result<Vec<Child>, MissingChunk> {
        if children.is_empty() {
            let elements: Vec<Scored<'_>> =
                edits.iter().filter(|(_, is_present)| *is_present).map(|(it, _)| *it).collect();
            return Ok(self.write_leaves(None, &elements, chunks));
        }
        let mut edited: Vec<Child> = Vec::with_capacity(children.len() + 1);
        for (child, here) in edits_by_child(&children, edits) {
            if here.is_empty() {
                edited.push(child.clone());
                continue;
            }
            let cell = chunks.read(child.number)?;
            let made = match height {
                0 => self.edit_leaf((child, &cell), here, &mut edited, chunks)?,
                _ => {
                    let inside = self.edit_branch((decode_branch(&cell)?.decode()?, height - 1), here, chunks)?;
                    self.replace_branch(child, inside, &mut edited, chunks)?
                }
            };
            edited.extend(made);
        }
        Ok(edited)
    }

    /// Returns the nodes that replace an edited leaf, and also the leaf before it if the edited one underflows.
    fn edit_leaf(
        &mut self,
        (child, cell): (&Child, &[u8]),
        edits: &[TreeEdit<'_>],
        before: &mut Vec<Child>,
        chunks: &mut impl ChunkAccess,
    ) -> Result<Vec<Child>, MissingChunk> {
        let elements = apply_to_leaf(&decode_leaf(cell)?, edits)?;
        let is_underfull = !elements.is_empty() && size_of_leaf(&elements) < self.max_node_bytes / UNDERFLOW_DIVISOR;
        let Some(previous) = before.last().filter(|_| is_underfull).cloned() else {
            chunks.remove(child.number);
            return Ok(self.write_leaves(Some(child), &elements, chunks));
        };
        let cell = chunks.read(previous.number)?;
        let mut all = apply_to_leaf(&decode_leaf(&cell)?, &[])?;
        all.extend(elements);
        [child, &previous].into_iter().for_each(|child| chunks.remove(child.number));
        before.pop();
        Ok(self.write_leaves(Some(&previous), &all, chunks))
    }

    /// Like `edit_leaf`, for a branch whose remaining children are `inside`.
    fn replace_branch(
        &mut self,
        child: &Child,
        mut inside: Vec<Child>,
        before: &mut Vec<Child>,
        chunks: &mut impl ChunkAccess,
    ) -> Result<Vec<Child>, MissingChunk> {
        let is_underfull = !inside.is_empty() && size_of_branch(&inside) < self.max_node_bytes / UNDERFLOW_DIVISOR;
        let Some(previous) = before.last().filter(|_| is_underfull).cloned() else {
            chunks.remove(child.number);
            return Ok(self.write_branches((Some(child), 1), &inside, chunks));
        };
        let mut all = decode_branch(&chunks.read(previous.number)?)?.decode()?;
        // A branch's first child may have elements below its own bound, but none below the branch's bound.
        inside.iter_mut().take(1).for_each(|first| (first.score, first.member) = (child.score, child.member.clone()));
        all.append(&mut inside);
        [child, &previous].into_iter().for_each(|child| chunks.remove(child.number));
        before.pop();
        Ok(self.write_branches((Some(&previous), 1), &all, chunks))
    }

    /// Writes `elements` into leaves, the first of which replaces `old`.
    fn write_leaves(
        &mut self,
        old: Option<&Child>,
        elements: &[Scored<'_>],
        chunks: &mut impl ChunkAccess,
    ) -> Vec<Child> {
        let (mut children, mut last) = (Vec::new(), None);
        for elements in split_evenly(elements, (self.max_leaf_bytes, 1, 1), size_of_element) {
            let mut cell = Vec::with_capacity(self.max_leaf_bytes);
            cell.push(CHUNK_TAG);
            encode(elements, &mut cell);
            let bound = elements.first().map(|first| separator(last, *first)).unwrap_or_default();
            children.push(self.write_node(old.filter(|_| last.is_none()), (elements.len(), bound), cell, chunks));
            last = elements.last().copied();
        }
        children
    }

    /// Writes the children `inside` into at least `least` branches, the first of which replaces `old`.
    fn write_branches(
        &mut self,
        (old, least): (Option<&Child>, usize),
        inside: &[Child],
        chunks: &mut impl ChunkAccess,
    ) -> Vec<Child> {
        let mut children: Vec<Child> = Vec::new();
        for inside in split_evenly(inside, (self.max_node_bytes, MIN_FANOUT, least), size_of_child) {
            let mut cell = vec![CHUNK_TAG];
            encode_branch(inside, &mut cell);
            let count = inside.iter().map(|child| child.count).sum();
            let bound = inside.first().map(|first| (first.score, first.member.clone())).unwrap_or_default();
            children.push(self.write_node(old.filter(|_| children.is_empty()), (count, bound), cell, chunks));
        }
        children
    }

    /// Writes a node. If it replaces `old`, it keeps that node's number and bound.
    fn write_node(
        &mut self,
        old: Option<&Child>,
        (count, (score, member)): (usize, (f64, Bound)),
        cell: Vec<u8>,
        chunks: &mut impl ChunkAccess,
    ) -> Child {
        let child = match old {
            Some(old) => Child { count, ..old.clone() },
            None => {
                self.next_number += 1;
                Child { number: self.next_number - 1, count, score, member }
            }
        };
        chunks.write(child.number, cell);
        child
    }

    /// Deletes all nodes.
    pub(in crate::collection) fn clear(&mut self, chunks: &mut impl ChunkAccess) -> Result<(), MissingChunk> {
        let mut below = Branch::read(&self.root)?.decode()?;
        for height in (0..=self.height).rev() {
            for child in std::mem::take(&mut below) {
                if height > 0 {
                    below.extend(decode_branch(&chunks.read(child.number)?)?.decode()?);
                }
                chunks.remove(child.number);
            }
        }
        self.height = 0;
        self.root.clear();
        encode_branch(&[], &mut self.root);
        Ok(())
    }
}

/// Pairs each child with the edits that belong to it.
fn edits_by_child<'a, 'b>(
    children: &'a [Child],
    edits: &'b [TreeEdit<'b>],
) -> impl Iterator<Item = (&'a Child, &'b [TreeEdit<'b>])> {
    let mut rest = edits;
    children.iter().enumerate().map(move |(index, child)| {
        let end = children
            .get(index + 1)
            .map_or(rest.len(), |next| rest.partition_point(|(scored, _)| order(*scored, next.bound()).is_lt()));
        let (here, later) = rest.split_at(end);
        rest = later;
        (child, here)
    })
}

/// Touches all nodes that the edits need, so that the missing ones are fetched together.
fn request_nodes(
    children: &[Child],
    height: u32,
    edits: &[TreeEdit<'_>],
    chunks: &mut impl ChunkAccess,
) -> Result<(), MissingChunk> {
    for (child, here) in edits_by_child(children, edits).filter(|(_, here)| !here.is_empty()) {
        let result = chunks.get_owned(child.number).and_then(|cell| match cell {
            Some(cell) if height > 0 => request_nodes(&decode_branch(&cell)?.decode()?, height - 1, here, chunks),
            _ => Ok(()),
        });
        match result {
            Err(MissingChunk::Missing) => {}
            result => result?,
        }
    }
    Ok(())
}

/// Returns the elements of a leaf with the edits applied.
fn apply_to_leaf<'a>(set: &SortedSet<'a>, edits: &[TreeEdit<'a>]) -> Result<Vec<Scored<'a>>, Unreadable> {
    let mut merged = Vec::with_capacity(set.len() + edits.len());
    let mut edits = edits.iter().peekable();
    for element in set.elements() {
        let ScoredElement { score, member, .. } = element?;
        while let Some((scored, _)) = edits.next_if(|(scored, _)| order(*scored, (score, member)).is_lt()) {
            merged.push(*scored);
        }
        match edits.next_if(|(scored, _)| order(*scored, (score, member)).is_eq()) {
            Some((_, false)) => {}
            _ => merged.push((score, member)),
        }
    }
    merged.extend(edits.map(|(scored, _)| *scored));
    Ok(merged)
}

/// Splits `items` into parts of about equal size, with at least `few` items on average, and into `least` parts if there
/// are enough items. Returns no parts for no items.
fn split_evenly<T>(items: &[T], (full, few, least): (usize, usize, usize), size: impl Fn(&T) -> usize) -> Vec<&[T]> {
    let bytes: usize = items.iter().map(&size).sum();
    // Fill the parts of an overflowing node to three quarters at most, so that each has room again.
    let count = if bytes <= full { least } else { (bytes * 4).div_ceil(full * 3).max(2) };
    let count = count.min(items.len() / few).max(1);
    let each = bytes.div_ceil(count).max(1);
    let (mut parts, mut rest, mut done, mut end) = (Vec::with_capacity(count), items, 0, 0);
    while !rest.is_empty() {
        end += each;
        let inside = rest.iter().take_while(|item| {
            let is_inside = done < end;
            done += if is_inside { size(item) } else { 0 };
            is_inside
        });
        let (part, later) = rest.split_at(inside.count());
        // A large item may extend past the end of the next part.
        parts.extend(Some(part).filter(|part| !part.is_empty()));
        rest = later;
    }
    parts
}

/// Returns the shortest separator between the last element of one node and the first of the next.
fn separator(last: Option<Scored<'_>>, (score, member): Scored<'_>) -> (f64, Bound) {
    let Some((_, before)) = last.filter(|(before, _)| *before == score) else { return (score, Bound::new()) };
    let common = before.iter().zip(member).take_while(|(one, other)| one == other).count();
    (score, member.get(..=common).unwrap_or(member).into())
}

fn size_of_element(element: &Scored<'_>) -> usize {
    element_bytes(element).max(element.1.len() + ELEMENT_OVERHEAD)
}

fn size_of_leaf(elements: &[Scored<'_>]) -> usize {
    elements.iter().map(size_of_element).sum()
}

fn size_of_child(child: &Child) -> usize {
    child.member.len() + CHILD_OVERHEAD
}

fn size_of_branch(children: &[Child]) -> usize {
    children.iter().map(size_of_child).sum()
}

/// Like [`size_of_branch`], without decoding. It is exact if each bound has two bytes besides its member, as in streams.
fn size_of_encoded_branch(branch: Branch<'_>) -> usize {
    branch.bounds_bytes() + branch.len() * (CHILD_OVERHEAD - 2)
}

fn decode_branch(cell: &[u8]) -> Result<Branch<'_>, Unreadable> {
    match cell {
        [CHUNK_TAG, value @ ..] => Branch::read(value),
        _ => Err(Unreadable),
    }
}

fn decode_leaf(cell: &[u8]) -> Result<SortedSet<'_>, Unreadable> {
    match cell {
        [CHUNK_TAG, value @ ..] => SortedSet::read(value),
        _ => Err(Unreadable),
    }
}

#[cfg(test)]
mod tests;
