//! Tracks and repairs corrupt SSTables, so that operators learn of corruption early, whichever operation finds it.
//!
//! A corrupt table does not stop the engine: reads that need the corrupt part fail, and everything else continues.
//! Writes are rejected, with the reason, only when the table blocks compaction for so long that they would stall.
//!
//! A caller that can restore the lost keys from elsewhere calls [`Engine::rewrite_corrupt_tables`], which replaces the table with its
//! readable entries.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use annulus_base::types::{PartitionId, SLOTS};
use parking_lot::Mutex;

use crate::engine::{DatabaseDeltas, Engine, EngineShared};
use crate::error::Error;
use crate::key_counts::{KeyCounts, SlotDb};
use crate::run::Run;
use crate::types::{ScanLimit, ScanRange};

/// Maximum number of files tracked.
const MAX_FILES: usize = 1000;

/// The corrupt tables found since startup.
#[derive(Debug, Default)]
pub(crate) struct CorruptTables {
    /// The first error for each file.
    errors: Mutex<BTreeMap<PathBuf, String>>,
    /// The unreadable table that blocks the only remaining compactions.
    blocking_table: Mutex<Option<PathBuf>>,
}

impl EngineShared {
    /// Records the file that `error` refers to.
    #[cold]
    pub(crate) fn record_corruption(&self, error: &Error) {
        let Some(path) = error.unreadable_path() else { return };
        let mut found = self.corrupt_tables.errors.lock();
        if found.len() < MAX_FILES && !found.contains_key(path) {
            found.insert(path.to_owned(), error.to_string());
            drop(found);
            self.record_error(error);
        }
    }

    /// Records the table that blocks compaction, or `None` if there is none.
    pub(crate) fn set_blocking_table(&self, path: Option<&Path>) {
        *self.corrupt_tables.blocking_table.lock() = path.map(Path::to_owned);
    }

    /// The error for writes that are stalled on a blocked compaction.
    pub(crate) fn blocked_error(&self) -> Option<Error> {
        let is_behind = self.wal.with_buffer(|buffer| buffer.stall_causes().tables_behind);
        let path = self.corrupt_tables.blocking_table.lock().clone().filter(|_| is_behind)?;
        Some(Error::Blocked { path })
    }
}

impl Engine {
    /// One message, including the file, for each live table that could not be read since startup.
    #[must_use]
    pub fn damage(&self) -> Vec<String> {
        let found = self.shared.corrupt_tables.errors.lock();
        if found.is_empty() {
            return Vec::new();
        }
        let view = self.shared.view();
        let tables = view.runs().flat_map(Run::tables);
        tables.filter_map(|table| found.get(table.file.path()).cloned()).collect()
    }
}

impl Engine {
    /// Replaces corrupt tables with their readable entries, and returns the partitions that lost data. Blocks, so call
    /// it only on the pool.
    ///
    /// # Errors
    /// The disk is full or failed; tables not yet repaired are unchanged.
    pub fn rewrite_corrupt_tables(&self) -> Result<BTreeSet<PartitionId>, Error> {
        let (shared, mut partitions) = (&*self.shared, BTreeSet::new());
        let paths: Vec<PathBuf> = shared.corrupt_tables.errors.lock().keys().cloned().collect();
        for path in paths {
            for (first, last) in shared.tables.repair_table(&path)? {
                partitions.extend(
                    (shared.shard_index(&first)..=shared.shard_index(&last))
                        .map(|partition| PartitionId(partition as u16)),
                );
            }
            shared.corrupt_tables.errors.lock().remove(&path);
        }
        partitions.iter().try_for_each(|partition| self.recount(*partition))?;
        Ok(partitions)
    }

    /// Recomputes the key counts of a partition. Its writes stall meanwhile.
    fn recount(&self, partition: PartitionId) -> Result<(), Error> {
        let (shared, index) = (&*self.shared, usize::from(partition.0));
        let bound =
            |partition: usize| ((partition << shared.slot_shift).min(usize::from(SLOTS)) as u16).to_be_bytes().to_vec();
        let mut range = ScanRange { from: bound(index), to: bound(index + 1) };
        shared.shard(index).lock().block_writes();
        let mut key_counts = KeyCounts::default();
        let counted = loop {
            let limit = ScanLimit { entries: 4096, bytes: 1 << 20 };
            let page = self.scan(&range, limit, &mut |key, value| {
                key_counts.apply(SlotDb::from_key(key), &shared.filter.count(key, value))
            });
            match page {
                Ok(Some(next)) => range.from = next,
                Ok(None) => break Ok(()),
                Err(error) => break Err(error),
            }
        };
        let mut shard = shared.shard(index).lock();
        if counted.is_ok() {
            let mut changes = DatabaseDeltas::default();
            key_counts.databases().into_iter().for_each(|keys| changes.add(keys));
            shard.key_counts().databases().into_iter().for_each(|(database, keys)| changes.add((database, -keys)));
            shared.apply_deltas(&changes);
            *shard.key_counts_mut() = key_counts;
            if let Some(hashes) = shard.range_hashes() {
                hashes.restart_scan();
            }
            if let Some(live) = &mut shard.live_bytes {
                live.restart_scan();
            }
        }
        shard.unblock_writes();
        counted
    }
}
