//! Replaces corrupt tables with their readable entries.
//!
//! Surviving entries may depend on lost ones. Their owner therefore sees the store as it will be, and overwrites such
//! entries, before the tables are replaced.
//!
//! Invariant: the partitions that lose data accept no writes from the first scan until the replacement. *Breaks
//! otherwise:* a write reads a lost entry from the block cache, and stores a dependent one that the scan has missed.
//!
//! Invariant: the new key counts and the overwrites are durable before the replacement. After a crash in between, the
//! corrupt table is found and repaired again.

use std::collections::BTreeSet;
use std::path::PathBuf;

use annulus_base::types::{Lsn, PartitionId, SLOTS};
use parking_lot::FairMutexGuard;

use crate::count_delta::CountDelta;
use crate::engine::{DatabaseDeltas, Engine, PendingInsert, VisitEntry, growth};
use crate::error::Error;
use crate::key_counts::{KeyCounts, SlotDb};
use crate::memtable::HashedKey;
use crate::table_set::RewrittenTables;
use crate::types::{Draft, ScanLimit, ScanRange};

const RECOUNT_PAGE: ScanLimit = ScanLimit { entries: 4096, bytes: 1 << 20 };

/// A repair that has not replaced the corrupt tables yet. Dropping it lets writes continue.
pub struct TableRepair<'a> {
    engine: &'a Engine,
    paths: BTreeSet<PathBuf>,
    tables: RewrittenTables,
    lost: Vec<ScanRange>,
    blocked: BTreeSet<usize>,
    _one: FairMutexGuard<'a, ()>,
}

impl Engine {
    /// Replaces corrupt tables with their readable entries, and returns the partitions that lost data. Blocks, so call
    /// it only on the pool.
    ///
    /// # Errors
    /// The disk is full or failed; the tables are unchanged.
    pub fn rewrite_corrupt_tables(&self) -> Result<BTreeSet<PartitionId>, Error> {
        self.begin_repair()?.commit()
    }

    /// Copies the readable entries of the corrupt tables, and blocks writes to the partitions that will lose data.
    /// Blocks, so call it only on the pool.
    ///
    /// # Errors
    /// The disk is full or failed.
    pub fn begin_repair(&self) -> Result<TableRepair<'_>, Error> {
        let mut repair = TableRepair {
            engine: self,
            paths: BTreeSet::new(),
            tables: RewrittenTables::new(&self.shared.tables),
            lost: Vec::new(),
            blocked: BTreeSet::new(),
            _one: self.shared.corrupt_tables.repair_lock.lock(),
        };
        let mut counted = Ok(());
        // Counting may find further corrupt tables.
        while repair.rewrite_tables()? {
            counted = repair.recount();
        }
        counted?;
        if !repair.blocked.is_empty() {
            self.shared.save_key_counts()?;
        }
        Ok(repair)
    }
}

impl TableRepair<'_> {
    /// Key ranges that contain all lost entries.
    #[must_use]
    pub fn lost(&self) -> &[ScanRange] {
        &self.lost
    }

    /// An upper bound on the LSNs of the corrupt tables' entries.
    #[must_use]
    pub fn max_lsn(&self) -> Lsn {
        self.tables.max_lsn()
    }

    /// Treats `range` like a lost one, although its entries are readable.
    pub fn add_lost(&mut self, range: ScanRange) {
        let shared = &*self.engine.shared;
        for index in shared.shard_index(&range.from)..=shared.shard_index(&range.to) {
            if self.blocked.insert(index) {
                let mut shard = shared.shard(index).lock();
                shard.block_writes();
                shard.is_losing_entries = true;
            }
        }
        self.lost.push(range);
    }

    /// Like [`Engine::scan`], for the store as it will be after the repair.
    ///
    /// # Errors
    /// A table could not be read.
    pub fn scan(&self, range: &ScanRange, limit: ScanLimit, visit: VisitEntry<'_>) -> Result<Option<Vec<u8>>, Error> {
        self.engine.scan_replacing(range, limit, &self.tables.replacements, visit)
    }

    /// Replaces the record `old`, which a scan has found at `key` in a partition that loses data, with `new`. It ignores
    /// write stalls, because a corrupt table may be their cause.
    pub fn overwrite(&mut self, key: &[u8], old: &[u8], new: &[u8]) {
        let shared = &*self.engine.shared;
        let (before, after) = (shared.filter.count(key, old), shared.filter.count(key, new));
        let mut draft = Draft::new(key, false);
        draft.value(new.len()).extend_from_slice(new);
        draft.note = CountDelta { keys: after.keys - before.keys, expiry_out: before.expiry_in, ..after };
        let (bytes, delta) = draft.into_entry();
        let probe = HashedKey::new(key);
        let mut shard = shared.shard(shared.shard_index(key)).lock();
        let found = shard.find(&probe);
        let appended = shared.wal.append(&delta, &bytes, growth(&shard, found, bytes.len()));
        shared.insert(&mut shard, PendingInsert { probe, found, bytes, delta, appended });
        drop(shard);
        if appended.rotated {
            shared.wake_flush();
        }
    }

    /// Replaces the corrupt tables, and returns the partitions that lost data. If compaction has changed one of the
    /// tables meanwhile, they stay in [`Engine::damage`].
    ///
    /// # Errors
    /// The disk is full or failed; the tables are unchanged.
    pub fn commit(mut self) -> Result<BTreeSet<PartitionId>, Error> {
        let shared = &*self.engine.shared;
        shared.sync_wal()?;
        if self.tables.commit()? {
            shared.corrupt_tables.errors.lock().retain(|path, _| !self.paths.contains(path));
        }
        Ok(self.blocked.iter().map(|index| PartitionId(*index as u16)).collect())
    }

    /// Rewrites the corrupt tables that were found since the last call, and returns whether there were any.
    fn rewrite_tables(&mut self) -> Result<bool, Error> {
        let mut found: Vec<PathBuf> = self.engine.shared.corrupt_tables.errors.lock().keys().cloned().collect();
        found.retain(|path| self.paths.insert(path.clone()));
        for path in &found {
            self.tables.add(path)?.into_iter().for_each(|range| self.add_lost(range));
        }
        Ok(!found.is_empty())
    }

    /// Sets the key counts of the blocked partitions to what they will be after the repair.
    fn recount(&self) -> Result<(), Error> {
        let shared = &*self.engine.shared;
        for index in self.blocked.iter().copied() {
            let bound = |index: usize| ((index << shared.slot_shift).min(usize::from(SLOTS)) as u16).to_be_bytes();
            let mut range = ScanRange { from: bound(index).to_vec(), to: bound(index + 1).to_vec() };
            let mut key_counts = KeyCounts::default();
            while let Some(next) = self.scan(&range, RECOUNT_PAGE, &mut |key, value| {
                key_counts.apply(SlotDb::from_key(key), &shared.filter.count(key, value));
            })? {
                range.from = next;
            }
            let mut shard = shared.shard(index).lock();
            let mut changes = DatabaseDeltas::default();
            key_counts.databases().into_iter().for_each(|keys| changes.add(keys));
            shard.key_counts().databases().into_iter().for_each(|(database, keys)| changes.add((database, -keys)));
            shared.apply_deltas(&changes);
            *shard.key_counts_mut() = key_counts;
        }
        Ok(())
    }
}

impl Drop for TableRepair<'_> {
    fn drop(&mut self) {
        self.engine.shared.record_unlogged(self.blocked.iter().copied());
        for index in &self.blocked {
            let mut shard = self.engine.shared.shard(*index).lock();
            if let Some(hashes) = shard.range_hashes() {
                hashes.restart_scan();
            }
            if let Some(live) = &mut shard.live_bytes {
                live.restart_scan();
            }
            if let Some(changes) = &mut shard.changes {
                changes.record_range(&[], &SLOTS.to_be_bytes());
            }
            shard.is_losing_entries = false;
            shard.unblock_writes();
        }
    }
}
