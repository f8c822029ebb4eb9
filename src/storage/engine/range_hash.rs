//! The engine's API for per-partition range hashes: see [`crate::range_hash`].

use std::path::Path;

use annulus_base::types::{PartitionId, SLOTS};

use crate::engine::{Engine, EngineShared};
use crate::error::Error;
use crate::range_hash::{LeafHashes, RangeHashes};
use crate::saved_hashes::SavedHashes;
use crate::table::write_file;
use crate::types::{ScanLimit, ScanRange};

impl EngineShared {
    /// The keys that count for the hashes of a shard. The last one also has those beyond all slots.
    pub(super) fn hashed_range(&self, index: usize) -> ScanRange {
        let bound = |index: usize| ((index << self.slot_shift).min(usize::from(SLOTS)) as u16).to_be_bytes().to_vec();
        ScanRange { from: bound(index), to: bound(index + 1) }
    }
}

impl Engine {
    /// Enables range hashes. From now on every update must supply its hash delta, and [`Engine::hash_existing`] must be called
    /// to hash the existing entries.
    pub fn enable_range_hashes(&self) {
        let slots = 1 << self.shared.slot_shift;
        for (partition, shard) in self.shared.shards.iter().enumerate() {
            *shard.0.lock().range_hashes() = Some(RangeHashes::new((partition * slots) as u16, slots));
        }
    }

    /// Copies the range hashes, and fsyncs the writes that they include. Blocks, so call it only on the pool.
    ///
    /// # Errors
    /// As [`Engine::sync_to`].
    pub fn save_range_hashes(&self) -> Result<SavedHashes, Error> {
        let lsn = self.mark_lsn();
        // Until then a write may replace a record in the WAL buffer, and keep its LSN.
        self.sync_to(lsn)?;
        let copy = |(partition, index)| {
            let mut shard = self.shared.shard(index).lock();
            // A range drop or a table repair changes the hashes only when it unblocks the writes.
            let is_current = !shard.is_write_blocked(&[]);
            Some((PartitionId(partition), shard.range_hashes().as_ref().filter(|_| is_current)?.leaves()?))
        };
        let partitions = (0..).zip(0..self.shared.shards.len()).filter_map(copy).collect();
        self.sync_to(self.appended())?;
        Ok(SavedHashes { lsn, partitions })
    }

    /// Creates and fsyncs a file with `saved`, through the disk queue. Blocks, so call it only on the pool.
    ///
    /// # Errors
    /// The file exists, or the disk is full or failed.
    pub fn write_range_hashes(&self, path: &Path, saved: &SavedHashes) -> Result<(), Error> {
        write_file(self.shared.tables.context(), path, saved.encode())
    }

    /// Restores the hashes of the partitions that are unchanged since they were saved. Call it right after
    /// [`Engine::enable_range_hashes`].
    pub fn restore_range_hashes(&self, SavedHashes { lsn, partitions }: SavedHashes) {
        for (partition, leaves) in partitions {
            let Some(shard) = self.shared.shards.get(usize::from(partition.0)) else { continue };
            let mut shard = shard.0.lock();
            if !shard.has_entries_after(lsn)
                && let Some(hashes) = shard.range_hashes()
            {
                hashes.restore(leaves);
            }
        }
        // Checked last, because a flush may have emptied the memtables meanwhile. A table repair flushes too,
        // and so does the first ingest after a save.
        let has_drops = self.shared.view().drops.ranges().iter().any(|numbered| numbered.drop.lsn > lsn);
        if has_drops || self.shared.tables.flushed_to() > lsn || self.appended() < lsn {
            self.enable_range_hashes();
        }
    }

    /// Hashes the next page of a partition's initial scan with the given hash function, or continues
    /// [`Engine::recover_range_hashes`]. Returns the bytes read, or `None` if the partition's hashes are complete.
    /// Blocks, so call it only on the pool.
    ///
    /// # Errors
    /// A table could not be read; the next call reads the page again.
    ///
    /// # Panics
    /// If the layout has no such partition.
    pub fn hash_existing(
        &self,
        partition: PartitionId,
        limit: ScanLimit,
        hash: &dyn Fn(&[u8], &[u8]) -> u64,
    ) -> Result<Option<usize>, Error> {
        let shard = self.shared.shard(usize::from(partition.0));
        if shard.lock().range_hashes().as_ref().is_none_or(RangeHashes::is_complete) {
            return Ok(None);
        }
        // The recovery of any partition precedes all scans, because it keeps replaced tables on disk.
        if let Some(bytes) = self.shared.continue_hash_recovery(limit, hash) {
            return Ok(Some(bytes));
        }
        let Some(from) = shard.lock().range_hashes().as_mut().and_then(RangeHashes::begin_page) else {
            return Ok(None);
        };
        let range = ScanRange { from, ..self.shared.hashed_range(usize::from(partition.0)) };
        let (mut found, mut bytes) = (Vec::new(), 0);
        let next = self.scan(&range, limit, &mut |key, value| {
            bytes += key.len() + value.len();
            let hash = hash(key, value);
            if hash != 0 {
                found.push((key.to_vec(), hash));
            }
        })?;
        let mut shard = shard.lock();
        // An ingest may have installed entries that it has yet to add to the hashes. The page is then read again.
        if shard.ingest.is_none()
            && let Some(hashes) = shard.range_hashes()
        {
            hashes.end_page(next, &found);
        }
        Ok(Some(bytes))
    }

    /// The hash of a whole partition; `None` until its initial scan is complete.
    ///
    /// # Panics
    /// If the layout has no such partition.
    #[must_use]
    pub fn range_hash(&self, partition: PartitionId) -> Option<u64> {
        self.shared.shard(usize::from(partition.0)).lock().range_hashes().as_ref().and_then(RangeHashes::total)
    }

    /// The leaf hashes of a partition; `None` until its initial scan is complete.
    ///
    /// # Panics
    /// If the layout has no such partition.
    #[must_use]
    pub fn leaf_hashes(&self, partition: PartitionId) -> Option<LeafHashes> {
        self.shared.shard(usize::from(partition.0)).lock().range_hashes().as_ref().and_then(RangeHashes::leaves)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use annulus_base::types::PartitionId;
    use annulus_env::sim::SimMachine;

    use crate::{
        Depth, Draft, Durability, Engine, Filter, FilterDecision, Options, ScanLimit, ScanRange, Update, Verdict,
    };

    struct KeepAll;

    impl Filter for KeepAll {
        fn judge(&self, _key: &[u8], _value: &[u8], _depth: Depth) -> FilterDecision {
            FilterDecision::Keep
        }
    }

    fn open(machine: &SimMachine) -> Engine {
        let options = Options::new("data".into(), Durability::None);
        let engine = Engine::open(&machine.env(), options, Arc::new(KeepAll)).expect("a sound disk");
        engine.enable_range_hashes();
        engine
    }

    /// Writes a new key, whose hash is its value.
    fn put(engine: &Engine, partition: u8, value: u8) {
        let mut change = |_: Option<&[u8]>, draft: &mut Draft<'_>| {
            draft.value(1).push(value);
            draft.note.sum.after = value.into();
            Verdict::Put
        };
        assert!(matches!(engine.update(&[0, 16 * partition, 0, value], None, &mut change), Ok(Update::Done(_))));
    }

    /// Completes the initial scans of the first two partitions, and returns their hashes.
    fn scan(engine: &Engine) -> [Option<u64>; 2] {
        let limit = ScanLimit { entries: 100, bytes: 1000 };
        [0, 1].map(PartitionId).map(|partition| {
            while engine.hash_existing(partition, limit, &|_, value| value[0].into()).expect("a sound disk").is_some() {
            }
            engine.range_hash(partition)
        })
    }

    /// Returns the hashes that a restart finds if `change` follows the save, and those after its scans.
    fn restart_after(change: impl FnOnce(&Engine)) -> [[Option<u64>; 2]; 2] {
        let machine = SimMachine::new(1);
        let engine = open(&machine);
        scan(&engine);
        put(&engine, 0, 1);
        put(&engine, 1, 2);
        let saved = engine.save_range_hashes().expect("a sound disk");
        change(&engine);
        engine.sync_to(engine.appended()).expect("a sound disk");
        let machine = machine.kill();
        let restarted = open(&machine);
        restarted.restore_range_hashes(saved);
        [[0, 1].map(|partition| restarted.range_hash(PartitionId(partition))), scan(&restarted)]
    }

    #[test]
    fn saved_hashes_are_restored_only_for_unchanged_partitions() {
        assert_eq!(restart_after(|_| ()), [[Some(1), Some(2)]; 2]);
        assert_eq!(restart_after(|engine| put(engine, 1, 4)), [[Some(1), None], [Some(1), Some(6)]]);
        let flushed = restart_after(|engine| {
            put(engine, 1, 4);
            engine.freeze().expect("a sound disk");
        });
        assert_eq!(flushed, [[None, None], [Some(1), Some(6)]]);
        let dropped = restart_after(|engine| {
            engine.drop_ranges(&mut || vec![ScanRange { from: vec![0, 0], to: vec![0, 16] }]).expect("a sound disk");
        });
        assert_eq!(dropped, [[None, None], [Some(0), Some(2)]]);
    }
}
