//! The memtable's data structure for one shard and generation: a hash table of entries, plus a two-level sorted index
//! with leaves of at most 32 entries.
//!
//! The cost of a lookup in a large memtable is its chain of dependent cache misses. A hash lookup has two: the bucket
//! and the entry's bytes; see `hash_index.rs`. The leaves and their sorted directory serve scans and flushes, and give the
//! position of a new key. They compare the first 8 bytes of keys, and read the entry only on a tie. Entries are
//! replaced in place and never removed individually, so no inner nodes, rebalancing or holes are needed. A `BTreeSet`
//! could not replace an entry without a second search, and a `BTreeMap` would need separate allocations for key and
//! value.
//!
//! Invariant: the leaves reference each entry once and are never empty, and the directory stores the prefix of each
//! leaf's first entry.
//!
//! The shard handles locking and generations.

use annulus_base::codec::{Reader, put_bytes, varint_len};
use annulus_base::types::Lsn;
use xxhash_rust::xxh3::xxh3_64;

use crate::memtable::hash_index::{EntryIndex, HashIndex, HashTag, Inserted};
use crate::prefetch::{prefetch, prefetch_all, prefetch_bytes};

/// Capacity of a leaf.
const LEAF_ENTRIES: usize = 32;

/// Memory per entry besides its bytes: box, LSN, tag, the prefix and position in a leaf, and the slack of these and of
/// the allocator.
pub(crate) const ENTRY_OVERHEAD: u64 = 72;

/// A key and its record in one allocation: key length (varint), key, record.
#[derive(Debug)]
pub(crate) struct MemtableEntry {
    bytes: Box<[u8]>,
    lsn: Lsn,
}

impl MemtableEntry {
    /// Encodes an entry from a key and its record.
    pub(crate) fn from_parts(key: &[u8], value: &[u8], lsn: Lsn) -> Self {
        let mut bytes = Vec::with_capacity(varint_len(key.len() as u64) + key.len() + value.len());
        put_bytes(&mut bytes, key);
        bytes.extend_from_slice(value);
        MemtableEntry { bytes: bytes.into_boxed_slice(), lsn }
    }

    /// Wraps the bytes that a draft encoded.
    #[inline]
    pub(crate) fn new(bytes: Box<[u8]>, lsn: Lsn) -> Self {
        MemtableEntry { bytes, lsn }
    }

    #[inline]
    pub(crate) fn lsn(&self) -> Lsn {
        self.lsn
    }

    /// Key and record.
    #[inline]
    pub(crate) fn parts(&self) -> (&[u8], &[u8]) {
        split_entry(&self.bytes)
    }

    #[inline]
    pub(crate) fn key(&self) -> &[u8] {
        self.parts().0
    }

    #[inline]
    pub(crate) fn value(&self) -> &[u8] {
        self.parts().1
    }

    /// Memory used by the entry.
    #[inline]
    pub(crate) fn footprint(&self) -> u64 {
        self.bytes.len() as u64 + ENTRY_OVERHEAD
    }
}

/// Key and record of an entry's bytes.
#[inline]
pub(crate) fn split_entry(bytes: &[u8]) -> (&[u8], &[u8]) {
    let mut reader = Reader::new(bytes);
    let key = reader.prefixed().expect("an entry's bytes begin with its key");
    (key, reader.rest())
}

/// A key with its precomputed prefix and hash tag.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HashedKey<'a> {
    prefix: u64,
    tag: HashTag,
    key: &'a [u8],
}

impl<'a> HashedKey<'a> {
    #[inline]
    pub(crate) fn new(key: &'a [u8]) -> Self {
        let prefix = match key.first_chunk::<8>() {
            Some(head) => u64::from_be_bytes(*head),
            None => {
                let mut head = [0; 8];
                head.iter_mut().zip(key).for_each(|(byte, of_key)| *byte = *of_key);
                u64::from_be_bytes(head)
            }
        };
        HashedKey { prefix, tag: HashTag::from_hash(xxh3_64(key)), key }
    }

    #[inline]
    pub(crate) fn tag(&self) -> HashTag {
        self.tag
    }

    #[inline]
    pub(crate) fn key(&self) -> &'a [u8] {
        self.key
    }
}

/// A position in key order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TreePosition {
    leaf: usize,
    index: usize,
}

impl TreePosition {
    /// Before the first entry.
    pub(crate) const BEFORE: TreePosition = TreePosition { leaf: 0, index: usize::MAX };

    /// The next position, to be passed to [`MemtableTree::at`].
    pub(crate) fn next(self) -> Self {
        TreePosition { leaf: self.leaf, index: self.index.wrapping_add(1) }
    }
}

#[derive(Debug)]
struct Leaf {
    count: usize,
    prefixes: [u64; LEAF_ENTRIES],
    positions: [EntryIndex; LEAF_ENTRIES],
}

/// A leaf and its first key prefix in the directory.
#[derive(Debug)]
struct DirectoryEntry {
    first: u64,
    /// A search hint: the [`tail`] of the leaf's first key at its creation, if that key has the same prefix as the
    /// previous leaf.
    tail: u64,
    leaf: Box<Leaf>,
}

/// Entries indexed by hash and in key order.
#[derive(Debug, Default)]
pub(crate) struct MemtableTree {
    entries: HashIndex,
    leaves: Vec<DirectoryEntry>,
    last_insert: InsertHint,
}

/// Where a key was inserted. A split may have moved it since.
#[derive(Clone, Copy, Debug, Default)]
struct InsertHint {
    prefix: u64,
    leaf: u32,
    index: u32,
}

impl Leaf {
    fn new() -> Box<Self> {
        Box::new(Leaf { count: 0, prefixes: [0; LEAF_ENTRIES], positions: [0; LEAF_ENTRIES] })
    }

    fn prefixes(&self) -> &[u64] {
        &self.prefixes[..self.count]
    }

    fn positions(&self) -> &[EntryIndex] {
        &self.positions[..self.count]
    }

    fn insert(&mut self, index: usize, prefix: u64, position: EntryIndex) {
        self.prefixes.copy_within(index..self.count, index + 1);
        self.prefixes[index] = prefix;
        self.positions.copy_within(index..self.count, index + 1);
        self.positions[index] = position;
        self.count += 1;
    }

    /// Updates the positions after the hash table has grown.
    fn remap(&mut self, moved: &[EntryIndex]) {
        self.positions[..self.count].iter_mut().for_each(|position| *position = moved[*position as usize]);
    }

    /// Moves the entries from `keep` on into a new leaf.
    fn split(&mut self, keep: usize) -> Box<Leaf> {
        let mut right = Leaf::new();
        right.count = self.count - keep;
        right.prefixes[..right.count].copy_from_slice(&self.prefixes[keep..self.count]);
        right.positions[..right.count].copy_from_slice(&self.positions[keep..self.count]);
        self.count = keep;
        right
    }
}

impl MemtableTree {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// The size of the hash table. Insertions move other entries only if it changes.
    pub(crate) fn buckets(&self) -> usize {
        self.entries.buckets()
    }

    /// Visits the addresses of the bucket where a search for `tag` starts.
    #[inline]
    pub(crate) fn index_addresses(&self, tag: HashTag, visit: impl FnMut(*const i8)) {
        self.entries.bucket_addresses(tag, visit);
    }

    /// The bytes of an entry with `tag`, found without reading them.
    #[inline]
    pub(crate) fn bytes_with_tag(&self, tag: HashTag) -> Option<&[u8]> {
        Some(&self.entry(self.entries.find(tag, |_| true)?)?.bytes)
    }

    /// The position of a key's entry.
    #[inline]
    pub(crate) fn find(&self, probe: &HashedKey<'_>) -> Option<EntryIndex> {
        self.entries.find(probe.tag, |entry| entry.key() == probe.key)
    }

    #[inline]
    pub(crate) fn entry(&self, position: EntryIndex) -> Option<&MemtableEntry> {
        self.entries.get(position)
    }

    #[inline]
    pub(crate) fn get(&self, probe: &HashedKey<'_>) -> Option<&MemtableEntry> {
        self.entry(self.find(probe)?)
    }

    /// Replaces the entry at `found`, or inserts a new one. Returns the replaced entry.
    #[inline]
    pub(crate) fn put(&mut self, found: Option<EntryIndex>, entry: MemtableEntry) -> Option<MemtableEntry> {
        match found.and_then(|position| self.entries.get_mut(position)) {
            Some(old) => Some(std::mem::replace(old, entry)),
            None => {
                self.insert(entry);
                None
            }
        }
    }

    /// The position of the first entry at or after a key.
    pub(crate) fn seek(&self, probe: &HashedKey<'_>) -> TreePosition {
        let below = self.leaves.partition_point(|dir_entry| dir_entry.first < probe.prefix);
        let rest = &self.leaves[below..];
        if rest.first().is_none_or(|dir_entry| dir_entry.first != probe.prefix) {
            return self.seek_in_leaf(below, probe);
        }
        // The chunks of a collection fill thousands of leaves and differ only in their last bytes, so guessing by those
        // saves three cache misses per search step. A result between two entries of the leaf proves the guess right.
        let is_before = |dir_entry: &DirectoryEntry| {
            dir_entry.first == probe.prefix && !self.is_at_or_after(dir_entry.leaf.positions[0], probe.key)
        };
        let guess =
            rest.partition_point(|dir_entry| dir_entry.first == probe.prefix && dir_entry.tail < tail(probe.key));
        let at = self.seek_in_leaf(below + guess, probe);
        let is_late = guess > 0 && at.index == 0;
        let is_inside = 0 < at.index && at.index < self.leaves[at.leaf].leaf.count;
        if is_late || !is_inside && rest.get(guess).is_some_and(is_before) {
            return self.seek_in_leaf(below + rest.partition_point(is_before), probe);
        }
        at
    }

    /// Seeks within leaf number `leaves - 1`, or within the first leaf if `leaves` is 0.
    fn seek_in_leaf(&self, leaves: usize, probe: &HashedKey<'_>) -> TreePosition {
        let leaf = leaves.saturating_sub(1);
        let Some(DirectoryEntry { leaf: leaf_entries, .. }) = self.leaves.get(leaf) else {
            return TreePosition { leaf: 0, index: 0 };
        };
        // The count, each step of the search, and the positions would miss the cache one after another.
        prefetch_all::<Leaf>(leaf_entries);
        let mut index = leaf_entries.prefixes().partition_point(|prefix| *prefix < probe.prefix);
        let ties = leaf_entries.prefixes()[index..].iter().take_while(|prefix| **prefix == probe.prefix).count();
        if ties > 0 {
            let tied = &leaf_entries.positions()[index..index + ties];
            // Prefetch them together, because the search would miss on one after another.
            self.bytes_at(tied).filter_map(<[u8]>::first).for_each(prefetch);
            index += tied.partition_point(|position| !self.is_at_or_after(*position, probe.key));
        }
        TreePosition { leaf, index }
    }

    /// Prefetches all entries of a leaf, if the given position is its first.
    #[inline]
    pub(crate) fn prefetch_leaf(&self, at: TreePosition) {
        if let Some(dir_entry) = self.leaves.get(at.leaf).filter(|_| at.index == 0) {
            self.bytes_at(dir_entry.leaf.positions()).for_each(prefetch_bytes);
        }
    }

    fn bytes_at(&self, positions: &[EntryIndex]) -> impl Iterator<Item = &[u8]> {
        positions.iter().filter_map(|position| Some(&*self.entry(*position)?.bytes))
    }

    /// The entry at the given position. A position past the end of a leaf is first moved to the start of the next.
    #[inline]
    pub(crate) fn at(&self, at: &mut TreePosition) -> Option<&MemtableEntry> {
        if self.leaves.get(at.leaf)?.leaf.count <= at.index {
            *at = TreePosition { leaf: at.leaf + 1, index: 0 };
        }
        let position = self.leaves.get(at.leaf)?.leaf.positions().get(at.index)?;
        self.entry(*position)
    }

    /// All entries from `at` on.
    pub(crate) fn iter_from(&self, mut at: TreePosition) -> impl Iterator<Item = &MemtableEntry> {
        std::iter::from_fn(move || {
            let entry = self.at(&mut at);
            at = at.next();
            entry
        })
    }

    /// Keeps the entries that `keep` accepts, and moves the rest to `out`.
    pub(crate) fn retain(&mut self, keep: impl Fn(&MemtableEntry) -> bool, out: &mut Vec<MemtableEntry>) {
        let MemtableTree { leaves, mut entries, .. } = std::mem::take(self);
        // In key order. In the order of their buckets, the entries would all collide in a table that is still small.
        for position in leaves.iter().flat_map(|dir_entry| dir_entry.leaf.positions()) {
            match entries.take(*position) {
                Some(entry) if keep(&entry) => self.insert(entry),
                removed => out.extend(removed),
            }
        }
    }

    fn insert(&mut self, entry: MemtableEntry) {
        let probe = HashedKey::new(entry.key());
        let at = self.after_last_insert(&probe).unwrap_or_else(|| self.seek(&probe));
        let HashedKey { prefix, tag, .. } = probe;
        self.last_insert = InsertHint { prefix, leaf: at.leaf as u32, index: at.index as u32 };
        let Inserted { position, moved } = self.entries.insert(tag, entry);
        if let Some(moved) = moved {
            self.leaves.iter_mut().for_each(|dir_entry| dir_entry.leaf.remap(&moved));
        }
        self.insert_in_order(at, prefix, position);
    }

    /// The position for a new key, if it directly follows the last one, as the chunks of a queue do.
    fn after_last_insert(&self, probe: &HashedKey<'_>) -> Option<TreePosition> {
        let InsertHint { prefix, leaf, index } = self.last_insert;
        let mut last = TreePosition { leaf: leaf as usize, index: index as usize };
        if prefix != probe.prefix || self.at(&mut last)?.key() >= probe.key {
            return None;
        }
        self.at(&mut last.next()).is_none_or(|next| next.key() > probe.key).then_some(last.next())
    }

    /// Adds an entry to the sorted index at the given position.
    fn insert_in_order(&mut self, TreePosition { leaf: at, index }: TreePosition, prefix: u64, position: EntryIndex) {
        if self.leaves.is_empty() {
            self.leaves.push(DirectoryEntry { first: prefix, tail: 0, leaf: Leaf::new() });
        }
        let dir_entry = &mut self.leaves[at];
        dir_entry.leaf.insert(index, prefix, position);
        dir_entry.first = dir_entry.leaf.prefixes[0];
        if dir_entry.leaf.count == LEAF_ENTRIES {
            // Split at the end for ascending inserts, which leaves full leaves behind.
            let keep = if index + 1 == LEAF_ENTRIES { LEAF_ENTRIES - 1 } else { LEAF_ENTRIES / 2 };
            let leaf = dir_entry.leaf.split(keep);
            let tied = (leaf.prefixes[0] == dir_entry.first).then_some(leaf.positions[0]);
            let tail = tied.and_then(|position| self.entry(position)).map_or(0, |entry| tail(entry.key()));
            self.leaves.insert(at + 1, DirectoryEntry { first: leaf.prefixes[0], tail, leaf });
        }
    }

    /// Whether the entry's key is at or after `key`.
    fn is_at_or_after(&self, position: EntryIndex, key: &[u8]) -> bool {
        self.entry(position).is_some_and(|entry| entry.key() >= key)
    }
}

/// The last 8 bytes of a key.
fn tail(key: &[u8]) -> u64 {
    key.last_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use annulus_base::types::Lsn;

    use super::{HashedKey, MemtableEntry, MemtableTree, TreePosition};

    fn put(tree: &mut MemtableTree, key: &[u8], value: u64) {
        let probe = HashedKey::new(key);
        let found = tree.find(&probe);
        let old = tree.put(found, MemtableEntry::from_parts(key, &value.to_le_bytes(), Lsn(value)));
        assert_eq!(old.is_some(), found.is_some());
    }

    fn check(make_key: impl Fn(u64) -> Vec<u8>) {
        let (mut tree, mut model) = (MemtableTree::default(), BTreeMap::new());
        let mut state = 7u64;
        for round in 0..5_000 {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let key = make_key(state >> 33);
            put(&mut tree, &key, round);
            model.insert(key, round);
        }
        let start = TreePosition::BEFORE.next();
        let walked: Vec<_> = tree.iter_from(start).map(|entry| (entry.key().to_vec(), entry.lsn().0)).collect();
        assert_eq!(walked, model.clone().into_iter().collect::<Vec<_>>());
        for probe in (0..3_000).map(make_key) {
            assert_eq!(tree.get(&HashedKey::new(&probe)).map(|entry| entry.lsn().0), model.get(&probe).copied());
            let next = model.range(probe.clone()..).next().map(|(key, _)| key.as_slice());
            assert_eq!(tree.at(&mut tree.seek(&HashedKey::new(&probe))).map(MemtableEntry::key), next);
        }
        let mut removed = Vec::new();
        tree.retain(|entry| entry.lsn().0 % 3 == 0, &mut removed);
        model.retain(|_, lsn| *lsn % 3 == 0);
        assert_eq!(
            tree.iter_from(start).map(|entry| entry.lsn().0).collect::<Vec<_>>(),
            model.into_values().collect::<Vec<_>>()
        );
        assert!(removed.iter().all(|entry| entry.lsn().0 % 3 != 0));
    }

    #[test]
    fn ascending_runs_stay_ordered() {
        let next = std::cell::Cell::new(0);
        check(|random| {
            let number = next.replace(if random % 40 == 0 { random % 9_000 } else { next.get() + 1 + random % 3 });
            format!("the same first bytes {number:06}").into_bytes()
        });
    }

    #[test]
    fn behaves_like_an_ordered_map() {
        check(|random| (random % 2_000).to_be_bytes().to_vec());
        check(|random| format!("the same first bytes {}", random % 1_500).into_bytes());
        check(|random| vec![0; (random % 40) as usize]);
        check(|random| random.wrapping_mul(0x9E37_79B9_7F4A_7C15).to_be_bytes()[..(random % 9) as usize].to_vec());
    }

    #[test]
    fn keys_with_equal_prefixes_stay_ordered_despite_tail_hints() {
        let key =
            |number: u64| [*b"the same", (number % 3).to_be_bytes(), (number * 7919 % 5003).to_be_bytes()].concat();
        let (mut tree, mut keys) = (MemtableTree::default(), (0..5000).map(key).collect::<Vec<_>>());
        keys.iter().for_each(|key| drop(tree.put(None, MemtableEntry::from_parts(key, b"", Lsn(0)))));
        keys.sort_unstable();
        assert!(
            tree.iter_from(tree.seek(&HashedKey::new(b""))).map(MemtableEntry::key).eq(keys.iter().map(Vec::as_slice))
        );
    }
}
