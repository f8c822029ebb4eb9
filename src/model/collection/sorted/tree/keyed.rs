//! Tree operations for members that start with prefix-free keys, as stream rows do: looking up many keys in one pass,
//! and removing a range without reading its leaves.

use std::ops::Range;

use crate::collection::Unreadable;
use crate::collection::chunks::{CHUNK_TAG, ChunkAccess, MissingChunk};
use crate::collection::sorted::branch::{Branch, Child, encode_branch};
use crate::collection::sorted::tree::slice::SliceBuilder;
use crate::collection::sorted::tree::{RankTree, apply_to_leaf, decode_branch, decode_leaf};
use crate::collection::sorted::{Scored, ScoredElement, SortedSet, encode, order};

impl RankTree {
    /// Numbers new nodes after those of `other`, which shares the same chunk set.
    pub(in crate::collection) fn number_after(&mut self, other: &RankTree) {
        self.next_number = self.next_number.max(other.next_number);
    }

    /// Returns the elements whose members start with one of the sorted `keys`, as an inline value. Stops once the
    /// result reaches the size limit.
    pub(in crate::collection) fn get_by_keys(
        &self,
        (keys, max_bytes): (&[Scored<'_>], usize),
        chunks: &mut impl ChunkAccess,
    ) -> Result<Vec<u8>, MissingChunk> {
        let mut slice = SliceBuilder::with_limit(max_bytes);
        collect_by_keys((Branch::read(&self.root)?, self.height), keys, &mut slice, chunks)?;
        Ok(slice.into_value())
    }

    /// Removes the elements in a range of ranks.
    pub(in crate::collection) fn remove_range(
        &mut self,
        ranks: Range<usize>,
        chunks: &mut impl ChunkAccess,
    ) -> Result<(), MissingChunk> {
        if ranks.is_empty() {
            return Ok(());
        }
        let root = remove_from_branch((Branch::read(&self.root)?.decode()?, self.height), ranks, chunks)?;
        self.set_root(root, chunks)
    }
}

/// Records a missing chunk and continues, so that all missing chunks are fetched together.
fn defer_missing<T>(result: Result<T, MissingChunk>, is_missing: &mut bool) -> Result<Option<T>, MissingChunk> {
    *is_missing |= matches!(result, Err(MissingChunk::Missing));
    match result {
        Err(MissingChunk::Missing) => Ok(None),
        result => result.map(Some),
    }
}

fn collect_by_keys(
    (branch, height): (Branch<'_>, u32),
    keys: &[Scored<'_>],
    slice: &mut SliceBuilder,
    chunks: &mut impl ChunkAccess,
) -> Result<(), MissingChunk> {
    let child_of = |key: &Scored<'_>| -> Result<_, Unreadable> {
        Ok(branch.search(|bound| order(bound, *key).is_le())?.map(|child| child.number))
    };
    let (mut rest, mut is_missing) = (keys, false);
    while let Some((first, others)) = rest.split_first().filter(|_| !slice.is_full())
        && let Some(number) = child_of(first)?
    {
        let (here, later) = rest.split_at(1 + others.partition_point(|key| child_of(key) == Ok(Some(number))));
        let picked = match height {
            0 => chunks
                .get(number)
                .and_then(|cell| Ok(collect_from_leaf(&decode_leaf(cell.ok_or(Unreadable)?)?, here, slice)?)),
            _ => chunks
                .read(number)
                .and_then(|cell| collect_by_keys((decode_branch(&cell)?, height - 1), here, slice, chunks)),
        };
        defer_missing(picked, &mut is_missing)?;
        rest = later;
    }
    if is_missing { Err(MissingChunk::Missing) } else { Ok(()) }
}

fn collect_from_leaf(set: &SortedSet<'_>, keys: &[Scored<'_>], slice: &mut SliceBuilder) -> Result<(), Unreadable> {
    for element in set.elements() {
        let ScoredElement { score, member, start, end } = element?;
        let (before, _) = keys.split_at(keys.partition_point(|key| order(*key, (score, member)).is_le()));
        if before.last().is_some_and(|(class, key)| *class == score && member.starts_with(key)) {
            slice.count += 1;
            slice.elements.extend_from_slice(set.elements.get(start..end).unwrap_or_default());
        }
    }
    Ok(())
}

/// Removes a range of ranks from a branch, and returns its remaining children.
fn remove_from_branch(
    (children, height): (Vec<Child>, u32),
    ranks: Range<usize>,
    chunks: &mut impl ChunkAccess,
) -> Result<Vec<Child>, MissingChunk> {
    let (mut left, mut before, mut is_missing) = (Vec::with_capacity(children.len()), 0_usize, false);
    for child in children {
        let within = |rank: usize| rank.saturating_sub(before).min(child.count);
        let inside = within(ranks.start)..within(ranks.end);
        before = before.saturating_add(child.count);
        if inside.is_empty() {
            left.push(child);
            continue;
        }
        let count = child.count - inside.len();
        match defer_missing(remove_from_child((&child, height), inside, chunks), &mut is_missing)? {
            Some(_) if count == 0 => chunks.remove(child.number),
            Some(cell) => {
                chunks.replace(child.number, cell);
                left.push(Child { count, ..child });
            }
            None => {}
        }
    }
    if is_missing { Err(MissingChunk::Missing) } else { Ok(left) }
}

/// Returns a node's cell without the elements in a range of its ranks.
fn remove_from_child(
    (child, height): (&Child, u32),
    ranks: Range<usize>,
    chunks: &mut impl ChunkAccess,
) -> Result<Vec<u8>, MissingChunk> {
    if height == 0 && ranks.len() == child.count {
        return Ok(Vec::new());
    }
    let (old, mut cell) = (chunks.read(child.number)?, vec![CHUNK_TAG]);
    if height > 0 {
        encode_branch(&remove_from_branch((decode_branch(&old)?.decode()?, height - 1), ranks, chunks)?, &mut cell);
        return Ok(cell);
    }
    let mut elements = apply_to_leaf(&decode_leaf(&old)?, &[])?;
    if elements.len() != child.count {
        return Err(MissingChunk::Unreadable);
    }
    elements.drain(ranks);
    encode(&elements, &mut cell);
    Ok(cell)
}
