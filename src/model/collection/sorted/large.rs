//! Large sorted sets. The members and their scores are stored in hash buckets, like the fields of a large hash, and a
//! second time in a B-tree, in score order.
//!
//! ```text
//! header of the large map | header of the tree
//! ```

use std::ops;

use annulus_base::codec::{MAX_VARINT_LEN, Reader, put_bytes};
use smallvec::SmallVec;

use crate::collection::chunks::{ChunkAccess, MissingChunk};
use crate::collection::map::large::BucketWalk;
use crate::collection::sorted::range::resolve_ranks;
use crate::collection::sorted::tree::{RankTree, TreeEdit};
use crate::collection::sorted::{Scored, ScoredElement, SortedRange, SortedSet, encode, order};
use crate::collection::{self, ElementCodec, ElementSet, LargeMap, MapView, Sampler, Unreadable};

/// This many staged edits are applied to the tree without waiting for a flush.
const MAX_STAGED_EDITS: usize = 64;
/// The maximum size of a leaf. Each change logs a whole leaf, but smaller ones split more often and slow down ranges.
const LEAF_BYTES: usize = 640;

/// The element encoding in buckets: the member, then its 8-byte score.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ScoreCodec {}

impl ElementCodec for ScoreCodec {
    const MAY_EXPIRE: bool = false;

    #[inline]
    fn read<'a>(reader: &mut Reader<'a>) -> Result<collection::Element<'a>, Unreadable> {
        let (name, value) = (reader.prefixed()?, reader.bytes(size_of::<f64>())?);
        Ok(collection::Element { value, ..collection::Element::named(name) })
    }

    fn put(out: &mut Vec<u8>, element: collection::Element<'_>) {
        put_bytes(out, element.name);
        out.extend_from_slice(element.value);
    }
}

/// A sorted set whose elements are stored in chunks.
#[derive(Clone, Debug)]
pub struct LargeSortedSet {
    members: LargeMap<ScoreCodec>,
    tree: RankTree,
    /// Edits that the buckets have and the tree does not, oldest first: score, member, and whether it is added.
    staged: Vec<(f64, SmallVec<u8, 32>, bool)>,
}

/// The edits of one command, which are usually one or two.
type Edits<'a> = SmallVec<TreeEdit<'a>, 2>;

impl LargeSortedSet {
    /// Converts the inline `value` to a large sorted set in a new chunk set.
    ///
    /// # Errors
    /// Fails if the value cannot be decoded.
    pub fn from_inline(
        (chunk_set, inline_max): (u64, usize),
        value: &[u8],
        chunks: &mut impl ChunkAccess,
    ) -> Result<LargeSortedSet, MissingChunk> {
        let elements = decode_all(value)?;
        let members = LargeMap::from_inline((chunk_set, inline_max), &encode_for_buckets(&elements), chunks)?;
        let mut set = LargeSortedSet::without_tree(members);
        set.extend_tree(&elements, chunks).map(|()| set)
    }

    /// Decodes the value in the key's cell.
    ///
    /// # Errors
    /// Fails if it has another format.
    pub fn read(value: &[u8], inline_max: usize) -> Result<LargeSortedSet, Unreadable> {
        let mut reader = Reader::new(value);
        let (members, tree) = (LargeMap::decode(&mut reader, inline_max)?, RankTree::decode(&mut reader, inline_max)?);
        let set = LargeSortedSet { members, tree: tree.with_leaf_limit(LEAF_BYTES), staged: Vec::new() };
        set.check_count().map(|()| set)
    }

    /// Returns a set that is complete once [`LargeSortedSet::extend_tree`] has got all `members`.
    pub(crate) fn without_tree(members: LargeMap<ScoreCodec>) -> LargeSortedSet {
        let tree = RankTree::new(members.inline_max()).with_leaf_limit(LEAF_BYTES);
        LargeSortedSet { members, tree, staged: Vec::new() }
    }

    /// Adds `elements`, which are in order, to the tree alone.
    pub(crate) fn extend_tree(
        &mut self,
        elements: &[Scored<'_>],
        chunks: &mut impl ChunkAccess,
    ) -> Result<(), MissingChunk> {
        self.tree.edit(&elements.iter().map(|element| (*element, true)).collect::<Vec<_>>(), chunks)
    }

    /// Fails unless the buckets and the tree have the same number of members.
    pub(crate) fn check_count(&self) -> Result<(), Unreadable> {
        if self.members.len() == self.tree.count()? { Ok(()) } else { Err(Unreadable) }
    }

    /// Appends the value for the key's cell.
    pub fn encode(&self, out: &mut Vec<u8>) {
        debug_assert!(self.staged.is_empty(), "staged edits were not flushed");
        self.members.encode(out);
        self.tree.encode(out);
    }

    /// Number of elements.
    #[must_use]
    pub fn len(&self) -> usize {
        self.members.len()
    }

    /// Returns the approximate size of the members and their scores.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.members.size().0
    }

    /// Returns the requested members as an inline value.
    ///
    /// # Errors
    /// Fails if a chunk is unavailable.
    pub fn get_many(&self, wanted: &ElementSet<'_>, chunks: &mut impl ChunkAccess) -> Result<Vec<u8>, MissingChunk> {
        match wanted.elements() {
            [only] => Ok(encode_one(self.get(only.name, chunks)?)),
            _ => Ok(to_sorted_set(&self.members.get_many(wanted, 0, chunks)?)?),
        }
    }

    fn get<'a>(&self, member: &'a [u8], chunks: &mut impl ChunkAccess) -> Result<Option<Scored<'a>>, MissingChunk> {
        Ok(self.members.get(member, chunks)?.map(|found| (score_of(found), member)))
    }

    /// As [`LargeMap::bucket_of`].
    #[must_use]
    pub fn bucket_of(&self, member: &[u8]) -> i64 {
        self.members.bucket_of(member)
    }

    /// As [`LargeMap::verify_bucket`].
    pub(crate) fn verify_bucket(
        &self,
        walk: &mut BucketWalk,
        chunks: &mut impl ChunkAccess,
        mut visit: impl FnMut(f64, &[u8]),
    ) -> Result<(), MissingChunk> {
        self.members.verify_bucket(walk, chunks, |member| visit(score_of(member), member.name))
    }

    /// As [`LargeMap::sample`].
    ///
    /// # Errors
    /// Fails if a chunk is unavailable.
    pub fn sample(
        &self,
        drawn: (i64, Sampler),
        chunks: &mut impl ChunkAccess,
    ) -> Result<Option<Vec<u8>>, MissingChunk> {
        Ok(self.members.sample(drawn, 0, chunks)?.map(|part| to_sorted_set(&part)).transpose()?)
    }

    /// As [`LargeMap::page`].
    ///
    /// # Errors
    /// Fails if a chunk is unavailable.
    pub fn page(&self, page: (u64, usize), chunks: &mut impl ChunkAccess) -> Result<Option<Vec<u8>>, MissingChunk> {
        Ok(self.members.page(page, 0, chunks)?.map(|part| to_sorted_set(&part)).transpose()?)
    }

    /// Returns the elements in a range of ranks, as an inline value.
    ///
    /// # Errors
    /// Fails if a chunk is unavailable.
    pub fn slice(&self, ranks: ops::Range<usize>, chunks: &mut impl ChunkAccess) -> Result<Vec<u8>, MissingChunk> {
        self.tree.slice(ranks, chunks)
    }

    /// Like [`LargeSortedSet::slice`], but stops once the result has the given size.
    ///
    /// # Errors
    /// Fails if a chunk is unavailable.
    pub fn slice_within(
        &self,
        bounds: (ops::Range<usize>, usize),
        chunks: &mut impl ChunkAccess,
    ) -> Result<Vec<u8>, MissingChunk> {
        self.tree.slice_within(bounds, chunks)
    }

    /// Returns the ranks of the elements in `range`. A lexicographic range assumes that the members are in order.
    ///
    /// # Errors
    /// Fails if a chunk is unavailable.
    pub fn rank_range(
        &self,
        range: &SortedRange<'_>,
        chunks: &mut impl ChunkAccess,
    ) -> Result<ops::Range<usize>, MissingChunk> {
        if let SortedRange::Ranks(first, last) = *range {
            return Ok(resolve_ranks(self.len(), first, last));
        }
        let start = self.tree.rank(|scored| range.begins_after(&element(scored)), chunks)?;
        let end = self.tree.rank(|scored| !range.ends_before(&element(scored)), chunks)?;
        Ok(start..end.max(start))
    }

    /// Returns a member and its score as an inline value, and its rank.
    ///
    /// # Errors
    /// Fails if a chunk is unavailable.
    pub fn rank(&self, member: &[u8], chunks: &mut impl ChunkAccess) -> Result<Option<(Vec<u8>, usize)>, MissingChunk> {
        let Some(found) = self.get(member, chunks)? else { return Ok(None) };
        let rank = self.tree.rank(|scored| order(scored, found).is_lt(), chunks)?;
        Ok(Some((encode_one(Some(found)), rank)))
    }

    /// Replaces the elements of `before`, which was read earlier, with those of `after`. Both are inline values.
    ///
    /// # Errors
    /// Fails if a chunk is unavailable.
    pub fn apply_diff(
        &mut self,
        before: &[u8],
        after: &[u8],
        chunks: &mut impl ChunkAccess,
    ) -> Result<(), MissingChunk> {
        let edits = diff(before, after)?;
        self.edit_buckets(&edits, chunks)?;
        self.tree.edit(&edits, chunks)
    }

    /// Like [`LargeSortedSet::apply_diff`], but leaves the tree to [`LargeSortedSet::flush`], which edits it once for
    /// many commands. Until then, members may be accessed only by name.
    ///
    /// # Errors
    /// Fails if a chunk is unavailable.
    pub fn stage_diff(
        &mut self,
        before: &[u8],
        after: &[u8],
        chunks: &mut impl ChunkAccess,
    ) -> Result<(), MissingChunk> {
        let edits = diff(before, after)?;
        self.edit_buckets(&edits, chunks)?;
        let owned = |&((score, member), is_present): &TreeEdit<'_>| (score, SmallVec::from(member), is_present);
        self.staged.extend(edits.iter().map(owned));
        if self.staged.len() < MAX_STAGED_EDITS { Ok(()) } else { self.flush(chunks) }
    }

    /// Applies the staged edits to the tree.
    ///
    /// # Errors
    /// Fails if a chunk is unavailable.
    pub fn flush(&mut self, chunks: &mut impl ChunkAccess) -> Result<(), MissingChunk> {
        if self.staged.is_empty() {
            return Ok(());
        }
        let staged = std::mem::take(&mut self.staged);
        let mut edits: Vec<TreeEdit<'_>> =
            staged.iter().map(|(score, member, is)| ((*score, &member[..]), *is)).collect();
        edits.sort_by(|(one, _), (other, _)| order(*one, *other));
        // The edits of one element alternate between adding and removing it, so they cancel in pairs.
        let by_element = edits.chunk_by(|(one, _), (next, _)| order(*one, *next).is_eq());
        let net: Vec<TreeEdit<'_>> = by_element.filter(|all| all.len() % 2 == 1).map(|all| all[0]).collect();
        self.tree.edit(&net, chunks)
    }

    fn edit_buckets(&mut self, edits: &[TreeEdit<'_>], chunks: &mut impl ChunkAccess) -> Result<(), MissingChunk> {
        let part =
            |is_present| edits.iter().filter(move |(_, there)| *there == is_present).map(|(element, _)| *element);
        if part(false).nth(1).is_some() || part(true).nth(1).is_some() {
            let [gone, new] = [false, true].map(|is_present| encode_for_buckets(&part(is_present).collect::<Vec<_>>()));
            self.members.apply_diff(&gone, &new, chunks)
        } else {
            let new = part(true).next().map(|(score, name)| (name, score.to_le_bytes()));
            let new =
                new.as_ref().map(|(name, value)| collection::Element { name, value, expiry: None, external: None });
            self.members.apply_one(part(false).next().map(|(_, name)| collection::Element::named(name)), new, chunks)
        }
    }

    /// If the set has become small, deletes its chunks and returns it as an inline value.
    ///
    /// # Errors
    /// Fails if a chunk is unavailable.
    pub fn try_inline(&mut self, chunks: &mut impl ChunkAccess) -> Result<Option<Vec<u8>>, MissingChunk> {
        let Some(short) = self.members.try_inline(0, chunks)? else { return Ok(None) };
        self.tree.clear(chunks)?;
        Ok(Some(to_sorted_set(&short)?))
    }
}

/// Returns the edits that turn the inline value `before` into `after`, in order.
fn diff<'a>(before: &'a [u8], after: &'a [u8]) -> Result<Edits<'a>, Unreadable> {
    let (mut old, mut edits) = (SortedSet::read(before)?.elements(), Edits::new());
    let mut next_old = || old.next().transpose().map(|old| old.map(|old| (old.score, old.member)));
    let mut first = next_old()?;
    for new in SortedSet::read(after)?.elements() {
        let new = new.map(|new| (new.score, new.member))?;
        while let Some(gone) = first.filter(|old| order(*old, new).is_lt()) {
            edits.push((gone, false));
            first = next_old()?;
        }
        if first.is_some_and(|old| order(old, new).is_eq()) {
            first = next_old()?;
        } else {
            edits.push((new, true));
        }
    }
    while let Some(gone) = first {
        edits.push((gone, false));
        first = next_old()?;
    }
    Ok(edits)
}

fn element((score, member): Scored<'_>) -> ScoredElement<'_> {
    ScoredElement { member, score, start: 0, end: 0 }
}

pub(crate) fn score_of(member: collection::Element<'_>) -> f64 {
    member.value.try_into().map(f64::from_le_bytes).unwrap_or_default()
}

/// Encodes at most one element as an inline value.
fn encode_one(element: Option<Scored<'_>>) -> Vec<u8> {
    let mut value = Vec::with_capacity(element.map_or(0, |(_, member)| member.len()) + 2 * MAX_VARINT_LEN);
    encode(element.as_slice(), &mut value);
    value
}

fn decode_all(value: &[u8]) -> Result<Vec<Scored<'_>>, Unreadable> {
    SortedSet::read(value)?.elements().map(|element| element.map(|element| (element.score, element.member))).collect()
}

/// Encodes members and scores in the bucket format.
fn encode_for_buckets(elements: &[Scored<'_>]) -> Vec<u8> {
    let scores: Vec<[u8; 8]> = elements.iter().map(|(score, _)| score.to_le_bytes()).collect();
    let members = elements.iter().zip(&scores);
    let members = members.map(|((_, name), value)| collection::Element { value, ..collection::Element::named(name) });
    let mut value = Vec::new();
    MapView::<ScoreCodec>::put_all(&mut value, &members.collect::<Vec<_>>());
    value
}

/// Converts members in the bucket format to an inline sorted set.
fn to_sorted_set(members: &[u8]) -> Result<Vec<u8>, Unreadable> {
    let members = MapView::<ScoreCodec>::decode_or_empty(Some(members))?.elements();
    let elements: Result<Vec<Scored<'_>>, _> = members.map(|member| member.map(|it| (score_of(it), it.name))).collect();
    let (mut elements, mut value) = (elements?, Vec::new());
    elements.sort_by(|one, another| order(*one, *another));
    encode(&elements, &mut value);
    Ok(value)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::{ProptestConfig, any, prop_assert_eq, proptest};

    use super::LargeSortedSet;
    use crate::collection::ElementSet;
    use crate::collection::chunks::tests::MemoryChunks;
    use crate::collection::sorted::tests::{Model, decoded, encoded, models};
    use crate::collection::sorted::{ScoreRange, SortedRange, SortedSet};

    #[test]
    fn large_sorted_set_encoding_is_stable() {
        let model: Model = (0..9_u8).map(|number| (vec![b'a' + number; 9], f64::from(number / 2))).collect();
        let mut cells = MemoryChunks::default();
        let large = LargeSortedSet::from_inline((7, 64), &encoded(&model), &mut cells).expect("readable");
        let mut head = Vec::new();
        large.encode(&mut head);
        assert_eq!(LargeSortedSet::read(&head, 64).expect("a large one").len(), 9);
        let golden: &[&[u8]] = &[
            b"\x01\x07\0\0\0\0\0\0\0\x09\xaa\x01\x05\0\0",
            b"\x00\x86\x80\x80\x80\x10",
            b"\x0c\x01\x00\x01\x02\x01\x04\x03f\x04\x03h\x06\x01\x08",
            b"\x00\x02\x01\x02\x02\x01\x03\x02\x04\x01\x05\x01\x0f\0\0\0",
        ];
        assert_eq!(head, golden.concat());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(200))]

        #[cfg(feature = "slow-tests")]
        #[test]
        fn staged_edits_give_the_same_set(
            begin in models(), acts in vec((0..40_u8, proptest::option::of(0..4_u8), 0..30_u8), 1..400), inline_max in 64..600_usize,
        ) {
            let (mut model, mut cells) = (begin, MemoryChunks::default());
            let mut large = LargeSortedSet::from_inline((7, inline_max), &encoded(&model), &mut cells).expect("readable");
            for (name, score, until_flush) in acts {
                let member = vec![name; 9];
                let before = large.get_many(&ElementSet::from_names(std::iter::once(&member[..])), &mut cells).expect("there");
                let after: Model = score.map(|score| (member.clone(), f64::from(score))).into_iter().collect();
                large.stage_diff(&before, &encoded(&after), &mut cells).expect("there");
                model.remove(&member);
                model.extend(after);
                if until_flush == 0 {
                    large.flush(&mut cells).expect("there");
                    prop_assert_eq!(large.slice(0..usize::MAX, &mut cells), Ok(encoded(&model)));
                    for (member, rank) in model.keys().map(|member| (member, large.rank(member, &mut cells))) {
                        let expected = SortedSet::read(&encoded(&model)).and_then(|set| set.rank(member)).expect("readable");
                        prop_assert_eq!(rank.expect("there").map(|(_, rank)| rank), expected.map(|(rank, _)| rank));
                    }
                }
            }
        }

        #[cfg(feature = "slow-tests")]
        #[test]
        fn a_large_sorted_set_is_one(
            begin in models(), acts in vec((models(), any::<bool>()), 1..20), inline_max in 64..600_usize, score in -3..4_i32,
        ) {
            let (mut model, mut cells) = (begin, MemoryChunks::default());
            let mut large = LargeSortedSet::from_inline((7, inline_max), &encoded(&model), &mut cells).expect("readable");
            for (given, is_present) in acts {
                let members = ElementSet::from_names(given.keys().map(|member| &member[..]));
                let before = large.get_many(&members, &mut cells).expect("there");
                let known: Model = model.iter().filter(|(member, _)| given.contains_key(*member))
                    .map(|(member, score)| (member.clone(), *score)).collect();
                prop_assert_eq!(&decoded(&before), &known);
                let after = if is_present { given.clone() } else { Model::new() };
                large.apply_diff(&before, &encoded(&after), &mut cells).expect("there");
                model.retain(|member, _| !given.contains_key(member));
                model.extend(after);

                let value = encoded(&model);
                let set = SortedSet::read(&value).expect("a sorted set");
                prop_assert_eq!((large.len(), &large.slice(0..usize::MAX, &mut cells).expect("there")), (model.len(), &value));
                let (min, max) = (f64::from(score), f64::from(score + 2));
                for range in [
                    SortedRange::Scores(ScoreRange { min, max, is_min_exclusive: false, is_max_exclusive: true }),
                    SortedRange::Scores(ScoreRange { min, max, is_min_exclusive: true, is_max_exclusive: false }),
                    SortedRange::Ranks(i64::from(score), -2),
                ] {
                    let (ranks, expected) = (large.rank_range(&range, &mut cells).expect("there"), set.rank_range(&range).expect("readable"));
                    prop_assert_eq!(ranks.len(), expected.len());
                    if !expected.is_empty() {
                        prop_assert_eq!(ranks, expected);
                    }
                }
                if let Some(member) = model.keys().nth(model.len() / 2) {
                    let (shown, rank) = large.rank(member, &mut cells).expect("there").expect("a member");
                    prop_assert_eq!((decoded(&shown).len(), Ok(Some((rank, model[member])))), (1, set.rank(member)));
                }
                let mut head = Vec::new();
                large.encode(&mut head);
                large = LargeSortedSet::read(&head, inline_max).expect("a large sorted set");
            }
            if let Some(short) = large.try_inline(&mut cells).expect("there") {
                prop_assert_eq!((decoded(&short), cells.0.len()), (model, 0));
            }
        }
    }
}
