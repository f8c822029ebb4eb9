//! The hash table that stores a memtable tree's entries: open addressing with linear probing, and parallel arrays of
//! tags and entries.
//!
//! A tag and its entry have the same index in two arrays. The hash alone thus gives both addresses, and the CPU loads
//! the entry while it waits for the tag; an indirection would serialise the two loads. Tags are four bytes, so a lookup
//! of an absent key rarely misses the cache: the tags of 100,000 keys fit in a core's private cache. An entry is
//! compared only if its tag matches, a false positive once in two billion. With the seven-bit tags of `hashbrown`, one
//! lookup of an absent key in ten would touch a wrong entry. Entries are never removed, which keeps linear probing
//! simple.
//!
//! Invariant: at least a quarter of the buckets are free, so every search terminates.
//!
//! The table is unordered, and the caller compares keys.

use crate::memtable::tree::MemtableEntry;
use crate::prefetch::{address_of, prefetch};

/// Number of buckets in the first allocation.
const INITIAL_BUCKETS: usize = 8;

/// The tag of a free bucket.
const FREE: u32 = 0;

/// Part of a key's hash; never equal to the tag of a free bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HashTag(u32);

impl HashTag {
    #[inline]
    pub(crate) fn from_hash(hash: u64) -> Self {
        HashTag((hash >> 32) as u32 | 1)
    }

    /// The bucket where a search starts, given the number of buckets.
    #[inline]
    fn home_bucket(self, buckets: usize) -> usize {
        ((u64::from(self.0) * buckets as u64) >> 32) as usize
    }
}

/// The bucket of an entry; valid until an insertion grows the table.
pub(crate) type EntryIndex = u32;

/// A hash table of memtable entries.
#[derive(Debug, Default)]
pub(crate) struct HashIndex {
    tags: Box<[u32]>,
    entries: Box<[Option<MemtableEntry>]>,
    used: usize,
}

/// The result of an insertion.
#[derive(Debug)]
pub(crate) struct Inserted {
    pub(crate) position: EntryIndex,
    /// If the table grew: a map from each old position to the new one.
    pub(crate) moved: Option<Vec<EntryIndex>>,
}

impl HashIndex {
    pub(crate) fn is_empty(&self) -> bool {
        self.used == 0
    }

    pub(crate) fn len(&self) -> usize {
        self.used
    }

    pub(crate) fn buckets(&self) -> usize {
        self.tags.len()
    }

    /// Visits the addresses of the bucket where a search for `tag` starts.
    #[inline]
    pub(crate) fn bucket_addresses(&self, tag: HashTag, mut visit: impl FnMut(*const i8)) {
        let bucket = tag.home_bucket(self.tags.len());
        if let Some((tag, entry)) = self.tags.get(bucket).zip(self.entries.get(bucket)) {
            visit(address_of(tag));
            visit(address_of(entry));
            // The entry is often in one of the next buckets.
            self.entries.get(bucket + 2).map(address_of).into_iter().for_each(visit);
        }
    }

    /// The position of the entry with this tag that satisfies the predicate.
    #[inline]
    pub(crate) fn find(&self, tag: HashTag, matches_key: impl Fn(&MemtableEntry) -> bool) -> Option<EntryIndex> {
        if self.tags.is_empty() {
            return None;
        }
        let mut bucket = tag.home_bucket(self.tags.len());
        self.entries.get(bucket).into_iter().for_each(prefetch);
        loop {
            match self.tags.get(bucket) {
                Some(&FREE) => return None,
                Some(other) if *other == tag.0 && self.get(bucket as EntryIndex).is_some_and(&matches_key) => {
                    return Some(bucket as EntryIndex);
                }
                Some(_) => bucket += 1,
                None => bucket = 0,
            }
        }
    }

    #[inline]
    pub(crate) fn get(&self, position: EntryIndex) -> Option<&MemtableEntry> {
        self.entries.get(position as usize)?.as_ref()
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, position: EntryIndex) -> Option<&mut MemtableEntry> {
        self.entries.get_mut(position as usize)?.as_mut()
    }

    /// Inserts an entry whose key is not present yet.
    pub(crate) fn insert(&mut self, tag: HashTag, entry: MemtableEntry) -> Inserted {
        let is_full = (self.used + 1) * 4 > self.tags.len() * 3;
        let moved = is_full.then(|| self.grow());
        self.used += 1;
        Inserted { position: self.insert_unchecked(tag, entry), moved }
    }

    /// Moves an entry out of a table that is not searched any more.
    pub(crate) fn take(&mut self, position: EntryIndex) -> Option<MemtableEntry> {
        self.entries.get_mut(position as usize)?.take()
    }

    /// Grows the table by half, and returns a map from old positions to new ones.
    #[cold]
    fn grow(&mut self) -> Vec<EntryIndex> {
        let buckets = (self.tags.len() + self.tags.len() / 2).max(INITIAL_BUCKETS);
        let larger = HashIndex {
            tags: vec![FREE; buckets].into_boxed_slice(),
            entries: std::iter::repeat_with(|| None).take(buckets).collect(),
            used: self.used,
        };
        let old = std::mem::replace(self, larger);
        let mut enter = |(tag, entry): (&u32, Option<MemtableEntry>)| {
            entry.map_or(0, |entry| self.insert_unchecked(HashTag(*tag), entry))
        };
        old.tags.iter().zip(old.entries).map(&mut enter).collect()
    }

    /// Stores an entry in the first free bucket from its home bucket on, without checking the load factor.
    fn insert_unchecked(&mut self, tag: HashTag, entry: MemtableEntry) -> EntryIndex {
        let mut bucket = tag.home_bucket(self.tags.len());
        while self.tags[bucket] != FREE {
            bucket = if bucket + 1 == self.tags.len() { 0 } else { bucket + 1 };
        }
        self.tags[bucket] = tag.0;
        self.entries[bucket] = Some(entry);
        bucket as EntryIndex
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::Lsn;

    use super::{HashIndex, HashTag};
    use crate::memtable::tree::MemtableEntry;

    #[test]
    fn finds_entries_despite_tag_collisions() {
        let mut entries = HashIndex::default();
        assert_eq!(entries.find(HashTag::from_hash(u64::MAX), |_| true), None, "an empty table");
        // Three entries per tag, and most tags map to the start or the end of the table.
        let tag = |number: u64| {
            let ends = [0, u64::MAX];
            HashTag::from_hash(((number / 3) << 33) ^ ends[(number % 2) as usize])
        };
        let key = |number: u64| number.to_be_bytes();
        let mut positions = Vec::new();
        for number in 0..3_000 {
            assert_eq!(entries.find(tag(number), |entry| entry.key() == key(number)), None);
            let inserted = entries.insert(tag(number), MemtableEntry::from_parts(&key(number), b"", Lsn(number)));
            if let Some(moved) = inserted.moved {
                positions.iter_mut().for_each(|position| *position = moved[*position as usize]);
            }
            positions.push(inserted.position);
        }
        for number in 0..3_000 {
            let found = entries.find(tag(number), |entry| entry.key() == key(number));
            assert_eq!(found, Some(positions[number as usize]), "positions are reported when they change");
            assert_eq!(entries.find(tag(number), |_| false), None, "the search ends");
        }
        assert!(entries.tags.len() < 3_000 * 2 + 8, "at most half is free");
        assert_eq!(entries.len(), 3_000);
    }
}
