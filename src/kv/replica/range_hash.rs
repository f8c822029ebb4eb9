//! Per-partition range hashes for anti-entropy. Replicas with the same values have the same hashes.

use std::sync::atomic::Ordering;

use annulus_base::types::PartitionId;
use annulus_model::causality::{RecordDraft, RecordView};
use annulus_storage::{HashDelta, LeafHashes, ScanLimit, ScanRange, leaf_range};

use crate::replica::cell_op::raw_view;
use crate::replica::{Failure, Replica, range_hash_file};

impl Replica {
    /// Starts maintaining range hashes, for a cluster member. The records of partitions without valid saved hashes must
    /// be added with [`Replica::build_range_hash`]. Blocks on disk.
    pub(crate) fn enable_range_hashes(&self) {
        // Set this first, so that a writer that takes a shard lock after the engine did sees it.
        self.keeps_range_hashes.store(true, Ordering::Relaxed);
        self.engine.enable_range_hashes();
        let (disk, dir) = self.ledger.place();
        if self.is_repairing_all() {
            // The LSN in the file may be that of another store.
            if let Err(error) = range_hash_file::remove(&**disk, dir) {
                tracing::warn!(%error, "cannot remove the outdated range hashes");
            }
            return;
        }
        if let Some(saved) = range_hash_file::load(&**disk, dir, self.layout()) {
            self.engine.restore_range_hashes(saved);
        }
        self.engine.recover_range_hashes(&entry_hash);
    }

    /// Saves the range hashes for the next start, which otherwise has to read the records that are not flushed. Blocks on disk.
    pub fn save_range_hashes(&self) {
        if !self.keeps_range_hashes() {
            return;
        }
        let (disk, dir) = self.ledger.place();
        // A failed store is reported elsewhere.
        if let Ok(saved) = self.engine.save_range_hashes()
            && let Err(error) = range_hash_file::save(&self.engine, &**disk, dir, &saved)
        {
            tracing::debug!(%error, "cannot save the range hashes");
        }
    }

    /// Hashes more of the existing records of `partition`. Returns the bytes read, or `None` when done. Blocks on disk, so
    /// call it only from a worker.
    ///
    /// # Errors
    /// Returns storage errors.
    pub(crate) fn build_range_hash(&self, partition: PartitionId, limit: ScanLimit) -> Result<Option<usize>, Failure> {
        Ok(self.engine.hash_existing(partition, limit, &entry_hash)?)
    }

    /// Returns the hash of all records of `partition`, or `None` while it is being built.
    #[must_use]
    pub(crate) fn range_hash(&self, partition: PartitionId) -> Option<u64> {
        self.engine.range_hash(partition)
    }

    /// Returns the hash of each leaf of `partition`, or `None` while they are being built.
    #[must_use]
    pub(crate) fn leaf_hashes(&self, partition: PartitionId) -> Option<LeafHashes> {
        self.engine.leaf_hashes(partition)
    }

    /// Returns the key range of the leaf at index `index` of a database in `partition`.
    #[must_use]
    pub(crate) fn leaf_key_range(&self, partition: PartitionId, database: u8, index: usize) -> ScanRange {
        leaf_range(partition.0 * self.options.layout.slots_per_partition(), database, index)
    }

    /// Whether range hashes are maintained.
    #[inline]
    pub(super) fn keeps_range_hashes(&self) -> bool {
        self.keeps_range_hashes.load(Ordering::Relaxed)
    }

    /// Returns the effect on the partition's hashes of changing the record at the engine key `key`.
    #[inline]
    pub(super) fn range_hash_delta(&self, key: &[u8], old: &RecordView<'_>, new: &RecordDraft<'_>) -> HashDelta {
        if !self.keeps_range_hashes() {
            return HashDelta::default();
        }
        let hash = stored_key_hash(key);
        HashDelta { before: old.range_hash(hash), after: new.range_hash(hash) }
    }
}

fn entry_hash(key: &[u8], value: &[u8]) -> u64 {
    raw_view(Some(value)).map_or(0, |record| record.range_hash(stored_key_hash(key)))
}

/// Returns the key hash embedded in an engine key.
fn stored_key_hash(key: &[u8]) -> u32 {
    key.get(3..7).and_then(|hash| hash.try_into().ok()).map_or(0, u32::from_be_bytes)
}
