//! A memtable shard: one partition's active entries, frozen entries awaiting a flush, and key counts.
//!
//! Rotation is lazy. The WAL starts a new generation for all shards at once, but a shard freezes its entries only when
//! the first record of the new generation reaches it, or when the flush visits it. At that point it also keeps a copy
//! of its key counts and range hashes, which the flush saves.
//!
//! The entries of the last flushed generation are kept as long as memory allows. They equal the newest table's, and a
//! tree lookup costs a fraction of a lookup through filter, index and block.
//!
//! Invariant: an entry of a newer generation is newer, and an entry in memory is at least as new as any in a table.
//!
//! Invariant: entries below a drop's LSN are removed from `active` at once; frozen ones are hidden until they are
//! released.
//!
//! The caller handles locking and the WAL.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use annulus_base::types::Lsn;

use crate::change_map::ChangeMap;
use crate::ingest::IngestPart;
use crate::key_counts::KeyCounts;
use crate::live_bytes::LiveBytes;
use crate::memtable::hash_index::{EntryIndex, HashTag};
use crate::memtable::saved_range::SavedRanges;
use crate::memtable::tree::{HashedKey, MemtableEntry, MemtableTree, split_entry};
use crate::prefetch::{address_of, prefetch_bytes, prefetch_line, prefetch_shared};
use crate::range_hash::{LeafHashes, RangeHashes};
use crate::table_set::RangeDrop;
use crate::types::ScanRange;

#[cfg(test)]
use crate::memtable::tree::TreePosition;

/// A shard's entries of one finished generation.
#[derive(Clone, Debug)]
pub(crate) struct FrozenShard {
    pub(crate) generation: u64,
    pub(crate) tree: Arc<MemtableTree>,
    /// The key counts at the end of the generation.
    pub(crate) key_counts: Arc<KeyCounts>,
}

/// One partition's part of the memtable.
#[derive(Debug, Default)]
pub(crate) struct Shard {
    generation: u64,
    active: MemtableTree,
    frozen: VecDeque<FrozenShard>,
    /// The last flushed generation, kept only to speed up lookups.
    kept: Option<Arc<MemtableTree>>,
    key_counts: Arc<KeyCounts>,
    /// Range hashes for anti-entropy, if enabled.
    range_hashes: Option<RangeHashes>,
    /// The size of the current entries, if it is counted.
    pub(crate) live_bytes: Option<Box<LiveBytes>>,
    /// What has changed since each read view, once there has been one. Whatever adds or removes entries must record it.
    pub(crate) changes: Option<Box<ChangeMap>>,
    drops: Vec<(u64, Arc<RangeDrop>)>,
    /// Number of operations that currently block writes.
    write_blockers: u32,
    /// Whether a table repair is about to remove entries that the range hashes include.
    pub(crate) is_losing_entries: bool,
    /// The keys that only the holder of the exclusive lock may write.
    pub(crate) locked_keys: BTreeSet<Vec<u8>>,
    /// The entries that are being ingested, whose keys nobody may write.
    pub(crate) ingest: Option<Arc<IngestPart>>,
    /// The ranges that views are reading.
    pub(crate) saved: SavedRanges,
}

/// Whether to keep a flushed generation in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeepFlushed {
    /// Keep the newest one for lookups.
    Last,
    /// Keep none, because the memory is needed.
    Nothing,
}

/// The result of a lookup in a shard.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemtableLookup<'a> {
    /// Position of the key's active entry, which the next write replaces.
    pub(crate) found: Option<EntryIndex>,
    /// The newest entry in memory; `Some(None)` if a drop hides it, `None` if the key is not in memory.
    pub(crate) record: Option<Option<&'a MemtableEntry>>,
}

impl Shard {
    /// Looks `probe` up in all generations.
    #[inline]
    pub(crate) fn lookup(&self, probe: &HashedKey<'_>) -> MemtableLookup<'_> {
        self.lookup_at(self.active.find(probe), probe)
    }

    /// Prefetches the hash buckets for `tag` in all generations.
    #[inline]
    pub(crate) fn prefetch_index(&self, tag: HashTag) {
        self.index_addresses(tag, prefetch_line);
    }

    /// Visits the addresses that [`Shard::prefetch_index`] prefetches.
    #[inline]
    pub(crate) fn index_addresses(&self, tag: HashTag, mut visit: impl FnMut(*const i8)) {
        self.active.index_addresses(tag, &mut visit);
        self.older().for_each(|tree| tree.index_addresses(tag, &mut visit));
    }

    /// Prefetches the leaf hash that an update of `key` changes.
    #[inline]
    pub(crate) fn prefetch_range_hash(&self, key: &[u8]) {
        self.range_hash_address(key).into_iter().for_each(prefetch_line);
    }

    /// The address that [`Shard::prefetch_range_hash`] prefetches.
    #[inline]
    pub(crate) fn range_hash_address(&self, key: &[u8]) -> Option<*const i8> {
        self.range_hashes.as_ref()?.leaf(key).map(address_of)
    }

    /// Prefetches the key counts, which an insert or delete changes.
    #[inline]
    pub(crate) fn prefetch_key_counts(&self) {
        prefetch_shared(&self.key_counts);
    }

    /// Prefetches the newest entry with `tag`.
    #[inline]
    pub(crate) fn prefetch_entry(&self, tag: HashTag) {
        self.bytes_with_tag(tag).into_iter().for_each(prefetch_bytes);
    }

    /// The bytes of the newest entry with `tag`, found without reading them.
    #[inline]
    pub(crate) fn bytes_with_tag(&self, tag: HashTag) -> Option<&[u8]> {
        self.active.bytes_with_tag(tag).or_else(|| self.older().find_map(|tree| tree.bytes_with_tag(tag)))
    }

    /// Position of the key's active entry.
    #[inline]
    pub(crate) fn find(&self, probe: &HashedKey<'_>) -> Option<EntryIndex> {
        self.active.find(probe)
    }

    /// Like [`Shard::lookup`], when the position of the key's active entry, or its absence, is already known.
    #[inline]
    pub(crate) fn lookup_at(&self, found: Option<EntryIndex>, probe: &HashedKey<'_>) -> MemtableLookup<'_> {
        let entry = match found {
            Some(position) => self.active.entry(position),
            None => self.older().find_map(|tree| tree.get(probe)),
        };
        MemtableLookup { found, record: entry.map(|entry| (!self.is_dropped(entry)).then_some(entry)) }
    }

    /// Stores an entry of `generation` at the position that a lookup found. Returns the replaced entry of the same
    /// generation, so that the caller can free it outside the lock.
    #[inline]
    pub(crate) fn put(
        &mut self,
        generation: u64,
        found: Option<EntryIndex>,
        entry: MemtableEntry,
    ) -> Option<MemtableEntry> {
        if let Some(changes) = &mut self.changes {
            changes.record(entry.key());
        }
        if generation == self.generation {
            if !self.saved.is_empty() {
                self.saved.save(entry.key(), found.and_then(|found| self.active.entry(found)));
            }
            return self.active.put(found, entry);
        }
        self.rotate(generation);
        let found = self.active.find(&HashedKey::new(entry.key()));
        self.active.put(found, entry)
    }

    /// Advances to `generation`, freezing the entries of older ones.
    pub(crate) fn rotate(&mut self, generation: u64) {
        while self.generation < generation {
            let tree = Arc::new(std::mem::take(&mut self.active));
            self.saved.freeze(&tree);
            self.frozen.push_back(FrozenShard {
                generation: self.generation,
                tree,
                key_counts: self.key_counts.clone(),
            });
            if let Some(hashes) = self.range_hashes.as_mut().filter(|_| !self.is_losing_entries) {
                hashes.freeze(self.generation);
            }
            self.generation += 1;
        }
    }

    /// Assigns the current entries to `generation`. Replayed entries all belong to the first generation after recovery.
    pub(crate) fn set_generation(&mut self, generation: u64) {
        self.generation = generation;
    }

    /// The generation of the active entries.
    #[inline]
    pub(crate) fn generation(&self) -> u64 {
        self.generation
    }

    /// A value that changes whenever [`Shard::put`] invalidates the positions of active entries.
    #[inline]
    pub(crate) fn layout(&self) -> (u64, usize) {
        (self.generation, self.active.buckets())
    }

    /// Memory used by the active entry at `found`.
    #[inline]
    pub(crate) fn footprint_at(&self, found: Option<EntryIndex>) -> u64 {
        found.and_then(|position| self.active.entry(position)).map_or(0, MemtableEntry::footprint)
    }

    /// LSN of the active entry at `found`, or 0.
    #[inline]
    pub(crate) fn lsn_at(&self, found: Option<EntryIndex>) -> Lsn {
        found.and_then(|position| self.active.entry(position)).map_or(Lsn(0), MemtableEntry::lsn)
    }

    /// The frozen entries of `generation`.
    pub(crate) fn frozen(&self, generation: u64) -> Option<&FrozenShard> {
        self.frozen.iter().find(|frozen| frozen.generation == generation)
    }

    /// The frozen trees, newest first.
    pub(crate) fn frozen_trees(&self) -> impl Iterator<Item = &Arc<MemtableTree>> {
        self.frozen.iter().rev().map(|frozen| &frozen.tree)
    }

    /// The frozen and kept trees, newest first.
    #[inline]
    fn older(&self) -> impl Iterator<Item = &MemtableTree> {
        self.frozen.iter().rev().map(|frozen| &frozen.tree).chain(&self.kept).map(Arc::as_ref)
    }

    /// The trees of all unflushed generations, newest first.
    pub(crate) fn trees(&self) -> impl Iterator<Item = &MemtableTree> {
        std::iter::once(&self.active).chain(self.frozen.iter().rev().map(|frozen| frozen.tree.as_ref()))
    }

    /// The unflushed entries, newest generation first.
    pub(crate) fn entries(&self) -> impl Iterator<Item = &MemtableEntry> {
        self.trees().flat_map(|tree| tree.iter_from(tree.seek(&HashedKey::new(&[]))))
    }

    /// Whether an unflushed entry was written after `lsn`.
    pub(crate) fn has_entries_after(&self, lsn: Lsn) -> bool {
        self.entries().any(|entry| entry.lsn() > lsn)
    }

    /// Removes the flushed generations up to `generation`, optionally keeping the newest for lookups. Returns the trees
    /// to free.
    pub(crate) fn remove_flushed(&mut self, generation: u64, keep: KeepFlushed) -> Vec<Arc<MemtableTree>> {
        let flushed = self.frozen.iter().take_while(|frozen| frozen.generation <= generation).count();
        // Entries that a drop hides must not reappear once the drop is removed.
        let may_keep = keep == KeepFlushed::Last && self.drops.is_empty();
        self.range_hashes.iter_mut().for_each(|hashes| hashes.remove_flushed(generation));
        let oldest = generation + 1;
        self.drops.retain(|(of, _)| *of > oldest);
        let mut removed: Vec<_> = self.frozen.drain(..flushed).map(|frozen| frozen.tree).collect();
        let kept = removed.pop_if(|_| may_keep);
        removed.extend(std::mem::replace(&mut self.kept, kept));
        removed
    }

    /// Releases the generation that was kept for lookups.
    pub(crate) fn release_kept(&mut self) -> Option<Arc<MemtableTree>> {
        self.kept.take()
    }

    pub(crate) fn active_entries(&self) -> usize {
        self.active.len()
    }

    /// Memory used by all entries, summed one by one.
    #[cfg(test)]
    pub(crate) fn footprint(&self) -> u64 {
        let trees = std::iter::once(&self.active).chain(self.older());
        let entries = trees.flat_map(|tree| tree.iter_from(TreePosition::BEFORE.next()));
        entries.map(MemtableEntry::footprint).sum()
    }

    #[inline]
    pub(crate) fn key_counts(&self) -> &KeyCounts {
        &self.key_counts
    }

    /// The partition's range hashes, if enabled.
    #[inline]
    pub(crate) fn range_hashes(&mut self) -> &mut Option<RangeHashes> {
        &mut self.range_hashes
    }

    /// Counts the encoded `entry`, which is about to replace one of `replaced` bytes, in the partition's size.
    #[inline(never)]
    pub(crate) fn count_bytes(&mut self, replaced: u64, entry: &[u8]) {
        if let Some(live) = &mut self.live_bytes {
            let (key, record) = split_entry(entry);
            live.apply(key, replaced, record);
        }
    }

    /// Accounts for the installed entries of `part`, which have these `counts`. They precede all unflushed generations.
    pub(crate) fn count_ingested(&mut self, part: &IngestPart, counts: &KeyCounts) {
        self.add_flushed_counts(counts);
        for entry in part.accepted() {
            let key = entry.key();
            if let Some(hashes) = &mut self.range_hashes {
                hashes.apply_ingested(key, entry.delta.sum);
            }
            if let Some(live) = &mut self.live_bytes {
                live.apply(key, 0, entry.record());
            }
            if let Some(changes) = &mut self.changes {
                changes.record(key);
            }
        }
    }

    /// Accounts for an installed image of `range`, which has these `counts` and `leaves` in this shard.
    pub(crate) fn count_image(&mut self, range: &ScanRange, counts: &KeyCounts, leaves: Option<LeafHashes>) {
        self.add_flushed_counts(counts);
        if let Some(hashes) = &mut self.range_hashes {
            match leaves {
                Some(leaves) => hashes.restore_image(&leaves),
                None => hashes.restart_scan(),
            }
        }
        if let Some(live) = &mut self.live_bytes {
            live.restart_scan();
        }
        if let Some(changes) = &mut self.changes {
            changes.record_range(&range.from, &range.to);
        }
    }

    fn add_flushed_counts(&mut self, counts: &KeyCounts) {
        self.key_counts_mut().add_all(counts);
        self.frozen.iter_mut().for_each(|frozen| Arc::make_mut(&mut frozen.key_counts).add_all(counts));
    }

    /// Clears the key counts and range hashes of `[from, to)`. Returns the number of keys removed per database.
    pub(crate) fn clear_counts(&mut self, from: &[u8], to: &[u8]) -> BTreeMap<u8, i64> {
        if let Some(hashes) = &mut self.range_hashes {
            hashes.clear_range(from, to);
        }
        self.key_counts_mut().clear_range(from, to)
    }

    #[inline]
    pub(crate) fn key_counts_mut(&mut self) -> &mut KeyCounts {
        Arc::make_mut(&mut self.key_counts)
    }

    /// Whether writes of `key` must stall.
    #[inline]
    pub(crate) fn is_write_blocked(&self, key: &[u8]) -> bool {
        self.is_locked(key) || self.ingest.as_ref().is_some_and(|part| part.has_key(key))
    }

    /// Whether they must for another reason than an ingest.
    #[inline]
    pub(crate) fn is_locked(&self, key: &[u8]) -> bool {
        self.write_blockers > 0 || !self.locked_keys.is_empty() && self.locked_keys.contains(key)
    }

    /// Blocks writes until [`Shard::unblock_writes`].
    pub(crate) fn block_writes(&mut self) {
        self.write_blockers += 1;
    }

    /// How many operations block all writes.
    pub(crate) fn write_blockers(&self) -> usize {
        self.write_blockers as usize
    }

    /// Undoes one block; writes resume when none is left.
    pub(crate) fn unblock_writes(&mut self) {
        self.write_blockers -= 1;
    }

    /// Applies a range drop, and returns the active entries it removed.
    pub(crate) fn apply_drop(&mut self, drop: &Arc<RangeDrop>) -> Vec<MemtableEntry> {
        let mut removed = Vec::new();
        let first = self.active.iter_from(self.active.seek(&HashedKey::new(&drop.from))).next();
        if first.is_some_and(|entry| entry.key() < drop.to.as_slice()) {
            self.active.retain(|entry| !covers(drop, entry.key(), entry.lsn()), &mut removed);
        }
        if !self.saved.is_empty() {
            removed.iter().for_each(|entry| self.saved.save(entry.key(), Some(entry)));
        }
        self.kept = None;
        if let Some(changes) = &mut self.changes {
            changes.record_range(&drop.from, &drop.to);
        }
        if let Some(live) = &mut self.live_bytes {
            live.restart_scan();
        }
        if !self.frozen.is_empty() {
            self.drops.push((self.generation, drop.clone()));
        }
        removed
    }

    /// Drops that frozen entries may fall under.
    pub(crate) fn drops(&self) -> impl Iterator<Item = &Arc<RangeDrop>> {
        self.drops.iter().map(|(_, drop)| drop)
    }

    /// Whether a range drop hides the entry.
    #[inline]
    pub(crate) fn is_dropped(&self, entry: &MemtableEntry) -> bool {
        !self.drops.is_empty() && self.drops().any(|drop| covers(drop, entry.key(), entry.lsn()))
    }
}

/// Whether `drop` hides an entry of `key` written at the given LSN.
pub(crate) fn covers(drop: &RangeDrop, key: &[u8], lsn: Lsn) -> bool {
    lsn < drop.lsn && key >= drop.from.as_slice() && key < drop.to.as_slice()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use annulus_base::types::Lsn;

    use super::{KeepFlushed, Shard};
    use crate::memtable::{HashedKey, MemtableEntry};
    use crate::table_set::RangeDrop;

    fn put(shard: &mut Shard, generation: u64, lsn: u64) {
        let probe = HashedKey::new(b"k");
        let found = shard.lookup(&probe).found;
        shard.put(generation, found, MemtableEntry::from_parts(b"k", b"v", Lsn(lsn)));
    }

    /// LSN of the entry that a lookup finds in memory.
    fn look(shard: &Shard) -> Option<u64> {
        shard.lookup(&HashedKey::new(b"k")).record.flatten().map(|entry| entry.lsn().0)
    }

    #[test]
    fn last_flushed_generation_is_kept_until_replaced_or_released() {
        let mut shard = Shard::default();
        put(&mut shard, 0, 1);
        put(&mut shard, 1, 2);
        shard.rotate(2);
        assert!(shard.remove_flushed(0, KeepFlushed::Last).is_empty());
        assert_eq!(look(&shard), Some(2), "a frozen entry is newer than a kept one");
        assert_eq!(shard.remove_flushed(1, KeepFlushed::Last).len(), 1, "what was kept before goes");
        assert_eq!((look(&shard), shard.trees().count()), (Some(2), 1), "scans read it from the tables");
        assert!(shard.release_kept().is_some());
        assert_eq!(look(&shard), None);
        put(&mut shard, 2, 3);
        shard.rotate(3);
        assert_eq!((shard.remove_flushed(2, KeepFlushed::Nothing).len(), look(&shard)), (1, None));
    }

    #[test]
    fn dropped_entries_do_not_reappear_from_the_kept_memtable() {
        let drop = Arc::new(RangeDrop { from: b"a".to_vec(), to: b"z".to_vec(), lsn: Lsn(9) });
        let mut shard = Shard::default();
        put(&mut shard, 0, 1);
        shard.rotate(1);
        shard.apply_drop(&drop);
        shard.remove_flushed(0, KeepFlushed::Last);
        assert_eq!(look(&shard), None, "dropped while it was frozen");
        put(&mut shard, 1, 2);
        shard.rotate(2);
        shard.remove_flushed(1, KeepFlushed::Last);
        assert_eq!(look(&shard), Some(2));
        shard.apply_drop(&drop);
        assert_eq!(look(&shard), None, "dropped while it was kept");
    }
}
