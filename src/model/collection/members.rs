//! Reads and writes the members of sets and sorted sets in ranges of their hashes, so that a result of any size can be
//! computed one range at a time. All collections use the same hash function. A member of a set has the score 1.

use std::ops::{Range, RangeInclusive};

use annulus_base::codec::varint_len;
use annulus_base::types::ValueKind;

use crate::collection::chunks::{ChunkAccess, MissingChunk};
use crate::collection::large::map_header;
use crate::collection::map::large::{MapWriter, decode_bucket};
use crate::collection::scan::hash;
use crate::collection::sorted::{CombineInput, LargeSortedSet, ScoreCodec, Scored, SortedSet, score_of};
use crate::collection::{Element, LargeMap, Set, SetCodec, Unreadable};

/// The members whose hashes lie in a range.
#[derive(Clone, Debug)]
pub struct HashRange(Range<u64>);

impl HashRange {
    /// Divides all hashes into about `count` equal ranges, in ascending order.
    pub fn divide(count: usize) -> impl Iterator<Item = HashRange> {
        let count = (count as u64).clamp(1, 1 << 24);
        (0..count).map(move |index| HashRange((index << 32) / count..((index + 1) << 32) / count))
    }

    /// Returns the numbers of the chunks in which the large collection with this `header` has the members.
    ///
    /// # Errors
    /// Fails if the header cannot be decoded.
    pub fn buckets(&self, header: &[u8]) -> Result<RangeInclusive<i64>, Unreadable> {
        Ok(map_header(header)?.bucket_at(self.0.start as u32)..=self.0.end as i64 - 1)
    }

    /// Appends the members that it has of the inline `value`.
    ///
    /// # Errors
    /// Fails if the value cannot be decoded.
    pub fn select<'a>(&self, kind: ValueKind, value: &'a [u8], out: &mut Vec<Scored<'a>>) -> Result<(), Unreadable> {
        let input = match kind {
            ValueKind::Set => CombineInput::Set(Set::decode_or_empty(Some(value))?),
            _ => CombineInput::SortedSet(SortedSet::read(value)?),
        };
        input.for_each(|member, score| self.add((score, member), out))
    }

    /// Appends the members that it has of a bucket's `cell`.
    ///
    /// # Errors
    /// Fails if the cell cannot be decoded.
    pub fn select_in_bucket<'a>(
        &self,
        kind: ValueKind,
        cell: &'a [u8],
        out: &mut Vec<Scored<'a>>,
    ) -> Result<(), Unreadable> {
        if kind == ValueKind::Set {
            let mut members = decode_bucket::<SetCodec>(Some(cell))?.elements();
            return members.try_for_each(|member| member.map(|member| self.add((1.0, member.name), out)));
        }
        let mut members = decode_bucket::<ScoreCodec>(Some(cell))?.elements();
        members.try_for_each(|member| member.map(|member| self.add((score_of(member), member.name), out)))
    }

    fn add<'a>(&self, member: Scored<'a>, out: &mut Vec<Scored<'a>>) {
        if self.0.contains(&u64::from(hash(member.1))) {
            out.push(member);
        }
    }
}

/// How many members a new collection will have, and their size.
#[derive(Clone, Copy, Debug, Default)]
pub struct MemberCount {
    /// The number of members.
    pub count: usize,
    bytes: usize,
}

impl MemberCount {
    /// Counts more members.
    pub fn add(&mut self, members: &[Scored<'_>]) {
        self.count += members.len();
        self.bytes += members.iter().map(|(_, name)| varint_len(name.len() as u64) + name.len()).sum::<usize>();
    }
}

fn by_hash<'a>(members: &[Scored<'a>]) -> impl Iterator<Item = (u32, Scored<'a>)> + use<'a> {
    let mut hashed = Vec::from_iter(members.iter().map(|member| (hash(member.1), *member)));
    hashed.sort_unstable_by_key(|(hash, _)| *hash);
    hashed.into_iter()
}

/// Writes a new large set.
pub struct SetWriter(MapWriter<SetCodec>);

impl SetWriter {
    /// Begins a set of this `size`. `layout` is its chunk set and its inline limit.
    #[must_use]
    pub fn new(layout: (u64, usize), size: MemberCount) -> SetWriter {
        SetWriter(MapWriter::new(layout, size.count, size.bytes))
    }

    /// Adds the members of the next [`HashRange`].
    pub fn add(&mut self, members: &[Scored<'_>], chunks: &mut impl ChunkAccess) {
        by_hash(members).for_each(|(hash, (_, name))| self.0.add(hash, Element::named(name), chunks));
    }

    /// Returns the set.
    pub fn finish(self, chunks: &mut impl ChunkAccess) -> LargeMap<SetCodec> {
        self.0.finish(chunks)
    }
}

/// Writes the buckets of a new large sorted set.
pub struct SortedSetWriter(MapWriter<ScoreCodec>);

impl SortedSetWriter {
    /// As [`SetWriter::new`].
    #[must_use]
    pub fn new(layout: (u64, usize), size: MemberCount) -> SortedSetWriter {
        SortedSetWriter(MapWriter::new(layout, size.count, size.bytes + size.count * size_of::<f64>()))
    }

    /// Adds the members of the next [`HashRange`].
    pub fn add(&mut self, members: &[Scored<'_>], chunks: &mut impl ChunkAccess) {
        for (hash, (score, name)) in by_hash(members) {
            self.0.add(hash, Element { name, value: &score.to_le_bytes(), expiry: None, external: None }, chunks);
        }
    }

    /// Ends the buckets. The same members then have to be added in their order.
    pub fn finish(self, chunks: &mut impl ChunkAccess) -> TreeWriter {
        TreeWriter(LargeSortedSet::without_tree(self.0.finish(chunks)))
    }
}

/// Writes the tree of a new large sorted set.
pub struct TreeWriter(LargeSortedSet);

impl TreeWriter {
    /// Adds the next members in order.
    ///
    /// # Errors
    /// Fails if a node that was written earlier is unavailable.
    pub fn add(&mut self, members: &[Scored<'_>], chunks: &mut impl ChunkAccess) -> Result<(), MissingChunk> {
        self.0.extend_tree(members, chunks)
    }

    /// Returns the sorted set.
    ///
    /// # Errors
    /// Fails if the tree has not got as many members as the buckets.
    pub fn finish(self) -> Result<LargeSortedSet, Unreadable> {
        self.0.check_count().map(|()| self.0)
    }
}
