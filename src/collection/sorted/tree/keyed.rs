//! What a tree can do whose members begin with keys, none of which begins with another: many are found in one pass, and a range goes
//! without its leaves being read.

use std::ops::Range;

use crate::collection::Unreadable;
use crate::collection::chunks::{CHUNK, Chunks, Lack};
use crate::collection::sorted::branch::{Branch, Child, encode_branch};
use crate::collection::sorted::tree::slice::Slice;
use crate::collection::sorted::tree::{Edit, Tree, inner, leaf, merged};
use crate::collection::sorted::{Element, Scored, SortedSet, encode, order};

impl Tree {
    /// Has new nodes numbered behind those of `other`, which lie among the same chunks.
    pub(in crate::collection) fn number_behind(&mut self, other: &Tree) {
        self.next = self.next.max(other.next);
    }

    /// The elements whose members begin with one of `keys`, which are named in their order, as a value of the short form; no more once
    /// they have `most` bytes.
    pub(in crate::collection) fn pick(
        &self,
        (keys, most): (&[Scored<'_>], usize),
        chunks: &mut impl Chunks,
    ) -> Result<Vec<u8>, Lack> {
        let mut slice = Slice::within(most);
        pick((Branch::read(&self.root)?, self.height), keys, &mut slice, chunks)?;
        Ok(slice.into_value())
    }

    /// As [`Tree::edit`], one by one if they are no more than `few`. Those that go come first then: else the old and the new member of a
    /// key might get a border between them, and the key would lead to the wrong side of it.
    pub(in crate::collection) fn edit_keyed(
        &mut self,
        (edits, few): (&[Edit<'_>], usize),
        chunks: &mut impl Chunks,
    ) -> Result<(), Lack> {
        let those = |wanted| edits.iter().filter(move |(_, is_there)| *is_there == wanted);
        let edited = match edits.len() > few {
            true => self.edit_many(edits, chunks),
            false => those(false).chain(those(true)).try_for_each(|edit| self.edit(std::slice::from_ref(edit), chunks)),
        };
        self.having_looked(edited, edits, chunks)
    }

    /// Takes the elements in some places away.
    pub(in crate::collection) fn cut(&mut self, places: Range<usize>, chunks: &mut impl Chunks) -> Result<(), Lack> {
        if places.is_empty() {
            return Ok(());
        }
        let root = cut((Branch::read(&self.root)?.decode()?, self.height), places, chunks)?;
        self.crown(root, chunks)
    }
}

/// What is missing is gone through to the end, so that all of it is fetched together.
fn or_cold<T>(result: Result<T, Lack>, is_cold: &mut bool) -> Result<Option<T>, Lack> {
    *is_cold |= matches!(result, Err(Lack::Cold));
    match result {
        Err(Lack::Cold) => Ok(None),
        result => result.map(Some),
    }
}

fn pick(
    (branch, height): (Branch<'_>, u32),
    keys: &[Scored<'_>],
    slice: &mut Slice,
    chunks: &mut impl Chunks,
) -> Result<(), Lack> {
    let child_of = |key: &Scored<'_>| -> Result<_, Unreadable> {
        Ok(branch.search(|bound| order(bound, *key).is_le())?.map(|child| child.number))
    };
    let (mut rest, mut is_cold) = (keys, false);
    while let Some((first, others)) = rest.split_first().filter(|_| !slice.is_full())
        && let Some(number) = child_of(first)?
    {
        let (here, later) = rest.split_at(1 + others.partition_point(|key| child_of(key) == Ok(Some(number))));
        let picked = match height {
            0 => chunks.look(number).and_then(|cell| Ok(pick_of(&leaf(cell.ok_or(Unreadable)?)?, here, slice)?)),
            _ => chunks.read(number).and_then(|cell| pick((inner(&cell)?, height - 1), here, slice, chunks)),
        };
        or_cold(picked, &mut is_cold)?;
        rest = later;
    }
    if is_cold { Err(Lack::Cold) } else { Ok(()) }
}

fn pick_of(set: &SortedSet<'_>, keys: &[Scored<'_>], slice: &mut Slice) -> Result<(), Unreadable> {
    for element in set.elements() {
        let Element { score, member, start, end } = element?;
        let (before, _) = keys.split_at(keys.partition_point(|key| order(*key, (score, member)).is_le()));
        if before.last().is_some_and(|(class, key)| *class == score && member.starts_with(key)) {
            slice.count += 1;
            slice.elements.extend_from_slice(set.elements.get(start..end).unwrap_or_default());
        }
    }
    Ok(())
}

/// The children that are left of a branch.
fn cut(
    (children, height): (Vec<Child>, u32),
    places: Range<usize>,
    chunks: &mut impl Chunks,
) -> Result<Vec<Child>, Lack> {
    let (mut left, mut before, mut is_cold) = (Vec::with_capacity(children.len()), 0_usize, false);
    for child in children {
        let within = |place: usize| place.saturating_sub(before).min(child.count);
        let inside = within(places.start)..within(places.end);
        before = before.saturating_add(child.count);
        if inside.is_empty() {
            left.push(child);
            continue;
        }
        let count = child.count - inside.len();
        match or_cold(cut_child((&child, height), inside, chunks), &mut is_cold)? {
            Some(_) if count == 0 => chunks.remove(child.number),
            Some(cell) => {
                chunks.replace(child.number, cell);
                left.push(Child { count, ..child });
            }
            None => {}
        }
    }
    if is_cold { Err(Lack::Cold) } else { Ok(left) }
}

/// The cell of a node without the elements in some of its places.
fn cut_child((child, height): (&Child, u32), places: Range<usize>, chunks: &mut impl Chunks) -> Result<Vec<u8>, Lack> {
    if height == 0 && places.len() == child.count {
        return Ok(Vec::new());
    }
    let (old, mut cell) = (chunks.read(child.number)?, vec![CHUNK]);
    if height > 0 {
        encode_branch(&cut((inner(&old)?.decode()?, height - 1), places, chunks)?, &mut cell);
        return Ok(cell);
    }
    let mut elements = merged(&leaf(&old)?, &[])?;
    if elements.len() != child.count {
        return Err(Lack::Unreadable);
    }
    elements.drain(places);
    encode(&elements, &mut cell);
    Ok(cell)
}
