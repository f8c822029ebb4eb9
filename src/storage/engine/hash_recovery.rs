//! Recovers the range hashes after a crash, without a scan.
//!
//! Each flush and ingest saves the hashes of the tables (see [`crate::saved_hashes`]). After a start, they lack the range
//! drops and the entries that were replayed from the WAL. Both are applied at once. What remains is to remove the hashes of
//! the entries that the replayed ones replace, which takes one lookup in the tables for each key. Hashes are combined by
//! XOR, so new writes need not wait for that.
//!
//! Invariant: the lookups use the tables of the start. *Breaks otherwise:* after a flush they find the replayed entries
//! themselves.
//!
//! Invariant: a partition has no hash until its lookups are done. If they are given up, it is scanned.

use std::collections::VecDeque;
use std::sync::Arc;

use annulus_base::types::{Lsn, PartitionId};

use crate::engine::{Engine, EngineShared};
use crate::error::Error;
use crate::ingest::IngestPart;
use crate::range_hash::{LeafHashes, RangeHashes, apply_to_leaves};
use crate::saved_hashes::SavedHashes;
use crate::types::ScanLimit;
use crate::view::TableView;

/// The hash of a key and its record.
type HashFn<'a> = &'a dyn Fn(&[u8], &[u8]) -> u64;

/// The lookups that are left.
pub(super) struct HashRecovery {
    tables: Arc<TableView>,
    shards: VecDeque<usize>,
}

impl Engine {
    /// Recovers the hashes that [`Engine::restore_range_hashes`] has not restored, from those of the last flush. Call it once,
    /// right after that or [`Engine::enable_range_hashes`]. [`Engine::hash_existing`] then reads only the keys that were not
    /// flushed. Blocks, so call it only on the pool.
    pub fn recover_range_hashes(&self, hash: &dyn Fn(&[u8], &[u8]) -> u64) {
        let shared = &*self.shared;
        let mut recovery = shared.hash_recovery.lock();
        let _no_drop = shared.drop_lock.lock();
        let _no_flush = shared.flusher.lock();
        let SavedHashes { lsn, partitions } = shared.tables.saved_hashes();
        let (tables, mut shards) = (shared.view(), VecDeque::new());
        for (partition, leaves) in partitions {
            let index = usize::from(partition.0);
            if let Some(flushed) = shared.without_later_drops(index, leaves, lsn, &tables)
                && shared.add_unflushed(index, flushed, hash)
            {
                shards.push_back(index);
            }
        }
        if !shards.is_empty() {
            *recovery = Some(HashRecovery { tables, shards });
        }
    }

    /// Starts a flush if all hashes are complete, but the last flush could not save them all. A store with few writes might
    /// not flush for days. Blocks, so call it only on the pool.
    pub fn flush_for_range_hashes(&self) {
        let shared = &*self.shared;
        let is_complete =
            |index| shared.shard(index).lock().range_hashes().as_ref().is_some_and(RangeHashes::is_complete);
        let is_wanted = shared.tables.flushed_to() > Lsn(0)
            && !shared.is_low_on_space()
            && (0..shared.shards.len()).all(is_complete)
            && shared.tables.saved_hashes().partitions.len() < shared.shards.len();
        if is_wanted {
            shared.wal.append_marker();
            if shared.wal.with_buffer(|buffer| buffer.frozen() == 0 && buffer.rotate()) {
                // As after an idle flush, the next segment needs a record.
                shared.wal.append_marker();
                shared.wake_flush();
            }
        }
    }
}

impl EngineShared {
    /// The hashes to save with the flush of `generation`, which ends at `end`. All shards must have frozen it.
    pub(super) fn frozen_hashes(&self, generation: u64, end: Lsn) -> SavedHashes {
        // A nearly full disk flushes often, and needs its space for that.
        let shards = if self.is_low_on_space() { 0 } else { self.shards.len() };
        let frozen = |index| {
            let leaves = self.shard(index).lock().range_hashes().as_ref()?.frozen(generation)?.clone();
            Some((PartitionId(index as u16), leaves))
        };
        SavedHashes { lsn: end, partitions: (0..shards).filter_map(frozen).collect() }
    }

    /// The hashes of the tables once they include `parts`. The caller holds the flusher's lock.
    pub(super) fn hashes_with_ingested(&self, parts: &[Arc<IngestPart>]) -> SavedHashes {
        // Without hashes, the entries have no deltas.
        if self.shard(0).lock().range_hashes().is_none() {
            return SavedHashes::default();
        }
        let mut saved = self.tables.saved_hashes();
        for part in parts {
            if let Some(leaves) = saved.partitions.get_mut(&PartitionId(part.shard as u16)) {
                let slots = 1 << self.slot_shift;
                part.accepted().for_each(|entry| apply_to_leaves(leaves, slots, entry.key(), entry.delta.sum));
            }
        }
        saved
    }

    /// The hashes of a shard's entries in `tables`, from its leaves at `flushed_to`.
    fn without_later_drops(
        &self,
        index: usize,
        leaves: LeafHashes,
        flushed_to: Lsn,
        tables: &TableView,
    ) -> Option<RangeHashes> {
        let mut hashes = RangeHashes::new((index << self.slot_shift) as u16, 1 << self.slot_shift);
        hashes.restore(leaves);
        let range = self.hashed_range(index);
        let drops = tables.drops.ranges()[tables.drops.first_ending_after(&range.from)..].iter();
        for drop in drops.map(|numbered| &numbered.drop).take_while(|drop| drop.from < range.to) {
            if drop.lsn > flushed_to {
                hashes.clear_range(&drop.from, &drop.to);
            }
        }
        (index < self.shards.len() && hashes.is_complete()).then_some(hashes)
    }

    /// Gives a shard the `hashes` of its tables plus its unflushed entries, unless its own are complete. Returns whether they
    /// need lookups.
    fn add_unflushed(&self, index: usize, mut hashes: RangeHashes, hash: HashFn<'_>) -> bool {
        let (mut shard, range) = (self.shard(index).lock(), self.hashed_range(index));
        if shard.range_hashes().as_ref().is_none_or(RangeHashes::is_complete) {
            return false;
        }
        for entry in shard.entries().filter(|entry| entry.key() < &range.to[..] && !shard.is_dropped(entry)) {
            hashes.add_replayed(entry.key(), || hash(entry.key(), entry.value()));
        }
        !shard.range_hashes().insert(hashes).is_complete()
    }

    /// Does the next lookups and returns the bytes that they count as, or `None` if there is no recovery.
    pub(super) fn continue_hash_recovery(&self, limit: ScanLimit, hash: HashFn<'_>) -> Option<usize> {
        let mut recovery = self.hash_recovery.lock();
        let HashRecovery { tables, shards } = recovery.as_mut()?;
        let scan_instead =
            |index| self.shard(index).lock().range_hashes().iter_mut().for_each(RangeHashes::restart_scan);
        // The tables that compaction has replaced must be released before the store refuses writes.
        if self.env.disk.free_bytes(&self.options.dir).is_ok_and(|free| free < 2 * self.options.reserved_disk_bytes()) {
            tracing::info!(partitions = shards.len(), "the disk is nearly full: rebuilding digests by a scan");
            shards.drain(..).for_each(scan_instead);
        }
        let mut bytes = 0;
        if let Some(index) = shards.pop_front() {
            match self.look_up_replaced(index, tables, limit, hash, &mut bytes) {
                Ok(true) => shards.push_front(index),
                Ok(false) => {}
                // These tables stay damaged even if the store is repaired.
                Err(_) => scan_instead(index),
            }
        }
        if shards.is_empty() {
            *recovery = None;
            self.wakers.get().inspect(|wakers| wakers.compaction.wake());
        }
        Some(bytes)
    }

    /// Looks up some replayed keys of a shard, and returns whether it has more.
    fn look_up_replaced(
        &self,
        index: usize,
        tables: &TableView,
        limit: ScanLimit,
        hash: HashFn<'_>,
        bytes: &mut usize,
    ) -> Result<bool, Error> {
        let (shard, block_bytes) = (self.shard(index), self.options.block_bytes);
        let count = (limit.bytes / block_bytes).min(limit.entries).max(1);
        let keys = shard.lock().range_hashes().as_ref().map(|hashes| hashes.replayed_keys(count));
        let mut replaced = Vec::new();
        for key in keys.unwrap_or_default() {
            let record = tables.get(&key)?;
            *bytes += record.as_ref().map_or(0, |record| record.len()).max(block_bytes);
            let before = record.map_or(0, |record| hash(&key, &record));
            replaced.push((key, before));
            if *bytes >= limit.bytes {
                break;
            }
        }
        Ok(shard.lock().range_hashes().as_mut().is_some_and(|hashes| hashes.remove_replaced(&replaced)))
    }
}
