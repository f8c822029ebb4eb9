//! `drop_ranges`: deletes whole key ranges at once, with no cost per key.
//!
//! 1. All writes stall (`Stalled`), in other ranges too, and the caller's callback selects the ranges with no write in
//!    progress. Every later write sees its decision, and no earlier write can finish after it.
//! 2. A WAL marker provides the drop's LSN. The WAL is fsynced up to it, so that no later record can get a lower LSN
//!    after a crash.
//! 3. One durable manifest edit records all the drops.
//! 4. The memtables drop their entries below the LSN, the key counts of the ranges are zeroed, and writes resume.
//! 5. The tables that the drops cover are deleted.
//!
//! Invariant: before step 3 nothing has changed; after it, both replay and the tables apply the drop. A write that saw
//! an empty range is therefore never durable without the drop.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use annulus_base::types::{Lsn, PartitionId};
use parking_lot::FairMutexGuard;

use crate::engine::flush::Flusher;
use crate::engine::{Engine, EngineShared};
use crate::error::Error;
use crate::memtable::{MemtableEntry, Shard};
use crate::table_set::RangeDrop;
use crate::types::ScanRange;
use crate::wal::DiskSpace;

/// Returns the ranges to drop, each a union of whole (slot, database) ranges. Called once, while no write is in
/// progress.
pub type SelectRanges<'a> = &'a mut dyn FnMut() -> Vec<ScanRange>;

impl Engine {
    /// Drops all earlier writes in the ranges that the callback returns, and zeroes their key counts. Durable on
    /// return. Blocks, so call it only on the pool.
    ///
    /// # Errors
    /// The disk is full or failed; nothing was dropped, unless writes have stopped permanently.
    pub fn drop_ranges(&self, select_ranges: SelectRanges<'_>) -> Result<(), Error> {
        self.drop_hidden_ranges(&mut || self.shared.recorded_as_unlogged(select_ranges()))
    }

    /// Like [`Engine::drop_ranges`], for entries that readers ignore anyway. [`Engine::unlogged_since`] does not report it.
    ///
    /// # Errors
    /// As [`Engine::drop_ranges`].
    pub fn drop_hidden_ranges(&self, select_ranges: SelectRanges<'_>) -> Result<(), Error> {
        let _one = self.shared.drop_lock.lock();
        self.drop_in_shards(&Vec::from_iter(0..self.shared.shards.len()), select_ranges).map(drop)
    }

    /// Like [`Engine::drop_ranges`], for ranges within the ascending `partitions`. The writes of other partitions go on, unless
    /// the last partition is among these.
    ///
    /// # Errors
    /// As [`Engine::drop_ranges`].
    pub fn drop_in_partitions(&self, partitions: &[PartitionId], select_ranges: SelectRanges<'_>) -> Result<(), Error> {
        let _one = self.shared.drop_lock.lock();
        let shards = Vec::from_iter(partitions.iter().map(|partition| usize::from(partition.0)));
        self.drop_in_shards(&shards, &mut || self.shared.recorded_as_unlogged(select_ranges())).map(drop)
    }

    /// Like [`Engine::drop_in_partitions`]. Returns the LSN of the drop, if there was a range. The caller holds the drop lock.
    pub(super) fn drop_in_shards(
        &self,
        shards: &[usize],
        select_ranges: SelectRanges<'_>,
    ) -> Result<Option<Lsn>, Error> {
        let shared = &*self.shared;
        if let Some(refusal @ Error::Poisoned { .. }) = shared.wal.rejection() {
            return Err(refusal);
        }
        // Any write may add to the due index, and so freeze the last shard's entries before the drop has removed them.
        let all = Vec::from_iter(0..shared.shards.len());
        let shards = if shards.contains(&shared.due_shard()) { &all } else { shards };
        shared.make_room_for_drop(&mut shared.flusher.lock());
        shards.iter().for_each(|index| shared.shard(*index).lock().block_writes());
        shared.drops.fetch_add(1, Ordering::Relaxed);
        let ranges = select_ranges();
        // Keep flushes from freezing dropped entries before the shards apply the drop. Not earlier, because the
        // callback may take the ledger's lock.
        let mut no_flush = shared.flusher.lock();
        let done = if ranges.is_empty() { Ok(None) } else { shared.drop_durably(&ranges).map(Some) };
        // The last shard comes first, because writes to all others add to its due index.
        for &index in shards.iter().rev() {
            let mut shard = shared.shard(index).lock();
            let removed = done.as_ref().ok().and_then(Option::as_ref).map(|(drops, generation)| {
                // Freeze finished generations first, so that their saved key counts do not include the drop.
                shard.rotate(*generation);
                let of_shard = drops.iter().filter(|(from, to, _)| (*from..=*to).contains(&index));
                let apply = |(_, _, drop): &ShardedDrop| {
                    shared.zero_counters(&mut shard, drop);
                    shard.apply_drop(drop)
                };
                (*generation, of_shard.flat_map(apply).collect::<Vec<_>>())
            });
            shard.unblock_writes();
            // Free the removed entries outside the lock.
            std::mem::drop(shard);
            if let Some((generation, removed)) = removed {
                shared.free(generation, removed);
            }
        }
        if let Ok(Some((_, generation))) = &done {
            shared.keep_from(*generation);
            FairMutexGuard::unlocked(&mut no_flush, || shared.tables.remove_obsolete_tables());
        }
        // A full disk may have space now, and the caller is likely to write next.
        shared.update_space_state(&mut no_flush);
        std::mem::drop(no_flush);
        shared.wake_flush();
        if let Some(wakes) = shared.wakers.get() {
            wakes.compaction.wake();
        }
        done.map(|done| done.map(|(drops, _)| drops[0].2.lsn))
    }
}

/// A drop with the indices of its first and last shard.
type ShardedDrop = (usize, usize, Arc<RangeDrop>);

impl EngineShared {
    /// Releases the reserve if space is low. A drop writes a little (in the callback, the marker and the edit) before
    /// it frees much.
    pub(super) fn make_room_for_drop(&self, flusher: &mut FairMutexGuard<'_, Flusher>) {
        self.update_space_state(flusher);
        if flusher.reserve.space() == DiskSpace::Critical {
            flusher.reserve.release();
        }
    }

    pub(super) fn shards_of(&self, drop: &RangeDrop) -> std::ops::RangeInclusive<usize> {
        self.shard_index(&drop.from)..=self.shard_index(&drop.to)
    }

    fn recorded_as_unlogged(&self, ranges: Vec<ScanRange>) -> Vec<ScanRange> {
        for range in &ranges {
            let end = self.shard_index(&range.to);
            let ends_before_shard = range.to[..] == ((end << self.slot_shift) as u16).to_be_bytes();
            self.record_unlogged(self.shard_index(&range.from)..end + usize::from(!ends_before_shard));
        }
        ranges
    }

    fn drop_durably(&self, ranges: &[ScanRange]) -> Result<(Vec<ShardedDrop>, u64), Error> {
        let marker = self.wal.append_marker();
        self.sync_wal()?;
        let dropped =
            |range: &ScanRange| RangeDrop { from: range.from.clone(), to: range.to.clone(), lsn: Lsn(marker.lsn) };
        let drops: Vec<RangeDrop> = ranges.iter().map(dropped).collect();
        self.tables.drop_ranges(&drops).inspect_err(|error| {
            if !matches!(error, Error::Full { .. }) {
                self.poison(error);
            }
        })?;
        let numbered = |drop| {
            let shards = self.shards_of(&drop);
            (*shards.start(), *shards.end(), Arc::new(drop))
        };
        let drops = drops.into_iter().map(numbered).collect();
        Ok((drops, marker.generation))
    }

    /// Frees the active entries of `generation` that a drop removed.
    pub(super) fn free(&self, generation: u64, removed: Vec<MemtableEntry>) {
        if !removed.is_empty() {
            let bytes = removed.iter().map(MemtableEntry::footprint).sum();
            self.wal.with_buffer(|buffer| buffer.on_freed(generation, bytes));
        }
    }

    /// Releases the flushed memtables older than `generation` that were kept for lookups. A drop removed part of them,
    /// so their size is no longer known.
    pub(super) fn keep_from(&self, generation: u64) {
        self.wal.with_buffer(|buffer| buffer.keep_from(generation));
        self.release_kept();
    }

    fn zero_counters(&self, shard: &mut Shard, drop: &RangeDrop) {
        for (database, keys) in shard.clear_counts(&drop.from, &drop.to) {
            self.count_keys(database, -keys);
        }
    }
}
