//! The expiry index: the engine's due index, in which a key is listed at or before its first
//! [deadline](crate::replica::expiry::deadlines). An entry only says when to check the key's record. A write adds one
//! unless it only postpones the deadline, and never removes one. The timer and the reaper each read the index from a cursor.
//!
//! One cell stores the progress. A store without it has all its partitions [indexed](crate::replica::expiry::indexer) again.
//!
//! ```text
//! key     16639 u16 BE | database 32 u8
//! value   0x80, which starts no record | version u8 = 1 | the reaper's cursor varint | entries varint
//!         | to the end: the partitions that are not indexed yet, each u16
//! ```
//!
//! Invariant: an entry is removed only after the record has been read, and the entry that it still needs has been added; or, if the
//! record is damaged, after its partition has been stored as unindexed.
//!
//! Invariant: the sealed time is never before a cursor, whether in memory or stored.
//!
//! Invariant: once the engine skips a damaged table, no cursor is stored without all partitions as unindexed.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_base::codec::{Reader, put_u16, put_varint};
use annulus_base::types::{Database, PartitionId, SLOTS};
use annulus_model::collection::chunks::CHUNK_TAG;
use annulus_storage::{DueChanges, DueEntry, DueTime, Engine, ScanLimit, TableRepair, Update};
use parking_lot::FairMutex;

use crate::replica::expiry::indexer::PartitionScan;
use crate::replica::{Failure, Replica};

/// The entries that one step reads.
pub(super) const PAGE: ScanLimit = ScanLimit { entries: 256, bytes: 256 << 10 };
/// The timer soon reaches the entries within this time, so it does not matter if many of them are outdated.
pub(super) const NEAR_MS: u64 = 600_000;
/// The progress is stored after this many changes of the index.
const CHANGES_PER_SAVE: u64 = 1024;

/// The time at which a partition with damaged records is scanned: none, until the damage is repaired.
pub(super) const AFTER_REPAIR: Duration = Duration::MAX;

/// The same for a partition whose records are being replaced.
const AFTER_INSTALL: Duration = Duration::from_secs(u64::MAX);

/// The engine key of the progress.
pub(in crate::replica) const PROGRESS_KEY: [u8; 3] = {
    let [high, low] = (SLOTS + 255).to_be_bytes();
    [high, low, Database::TXN_LOGS.0]
};
const PREFIX: [u8; 2] = [CHUNK_TAG, 1];

/// The state of the expiry index.
#[derive(Debug, Default)]
pub(super) struct ExpiryIndex {
    /// Only background work takes this lock, and may hold it while it waits for the disk.
    pub(super) progress: FairMutex<Progress>,
    is_complete: AtomicBool,
}

/// How far the index has been built and read.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The partitions whose keys may have no entries, each with the monotonic time at which it may be scanned.
    pub(super) unindexed: BTreeMap<PartitionId, Duration>,
    pub(super) scan: Option<PartitionScan>,
    /// Number of partitions scanned since startup.
    pub(super) partitions_read: u64,
    /// The estimated number of entries, apart from the changes since startup.
    pub(super) base_entries: i64,
    /// The time up to which each [`IndexReader`] reads.
    read_before_ms: [u64; 2],
    /// The cursor from which both start after a restart.
    stored_ms: u64,
    /// The numbers of changes and of partitions read when the progress was stored; `None` if it has to be stored.
    stored_at: Option<(u64, u64)>,
    /// The number of skipped tables that `unindexed` makes up for.
    skipped_tables: usize,
}

/// A worker that reads all entries.
#[derive(Clone, Copy)]
pub(super) enum IndexReader {
    Timer,
    Reaper,
}

/// The number of entries that `changes` have added, less those that they have removed.
pub(super) fn growth(changes: DueChanges) -> i64 {
    changes.added.wrapping_sub(changes.removed).cast_signed()
}

impl Progress {
    /// Estimates the number of entries.
    pub(super) fn entries(&self, engine: &Engine) -> u64 {
        self.base_entries.saturating_add(growth(engine.due_changes())).max(0).cast_unsigned()
    }

    /// Has `partition` scanned once the store is repaired.
    pub(super) fn scan_after_repair(&mut self, partition: PartitionId) {
        match self.unindexed.get(&partition) {
            // A scan that is under way may have passed the record, so it starts again.
            Some(_) => drop(self.scan.take_if(|scan| scan.partition == partition && !scan.has_met_damage)),
            None => {
                self.unindexed.insert(partition, AFTER_REPAIR);
                self.stored_at = None;
            }
        }
    }

    fn encode(&self, cursor_ms: u64, entries: u64) -> Vec<u8> {
        let mut value = PREFIX.to_vec();
        put_varint(&mut value, cursor_ms);
        put_varint(&mut value, entries);
        self.unindexed.keys().for_each(|partition| put_u16(&mut value, partition.0));
        value
    }

    fn decode(value: &[u8], partitions: u16) -> Option<Progress> {
        let mut reader = Reader::new(value.strip_prefix(&PREFIX)?);
        let stored_ms = reader.varint().ok()?;
        let base_entries = i64::try_from(reader.varint().ok()?).ok()?;
        let mut progress = Progress { base_entries, stored_ms, stored_at: Some((0, 0)), ..Progress::default() };
        while !reader.is_empty() {
            let partition = reader.u16().ok().filter(|partition| *partition < partitions)?;
            progress.unindexed.insert(PartitionId(partition), Duration::ZERO);
        }
        Some(progress)
    }
}

impl ExpiryIndex {
    /// Whether all keys have their entries.
    #[inline]
    pub(super) fn is_complete(&self) -> bool {
        self.is_complete.load(Ordering::Relaxed)
    }

    /// Call it after a change of the unindexed partitions.
    pub(super) fn publish(&self, progress: &Progress) {
        self.is_complete.store(progress.unindexed.is_empty(), Ordering::Relaxed);
    }

    /// Returns a cursor that is before all entries.
    pub(super) fn first_cursor(&self) -> IndexCursor {
        IndexCursor::at(self.progress.lock().stored_ms)
    }

    /// Keeps writes from adding entries before `before_ms`, up to which `reader` is about to read.
    pub(super) fn seal(&self, engine: &Engine, reader: IndexReader, before_ms: u64) {
        let mut progress = self.progress.lock();
        progress.read_before_ms[reader as usize] = before_ms;
        engine.seal_due(progress.read_before_ms.into_iter().fold(progress.stored_ms, u64::max));
    }
}

impl Replica {
    /// Loads the progress of the expiry index. Call it before any write. Blocks on disk.
    pub(in crate::replica) fn open_expiry_index(&self) {
        let index = &self.expiry.index;
        let partitions = self.options.layout.partitions();
        let mut stored = None;
        // An unreadable cell counts as absent. The engine reports the table.
        let fetched = self.fetch(vec![PROGRESS_KEY.to_vec()]).unwrap_or_default();
        drop(self.engine.read(&PROGRESS_KEY, fetched.first(), &mut |value| {
            stored = value.and_then(|value| Progress::decode(value, partitions));
        }));
        let progress = stored.unwrap_or_else(|| Progress { unindexed: self.all_unindexed(), ..Progress::default() });
        // The clock may have been set back.
        let cursor_ms = progress.stored_ms.min(self.clock.now().own_ms());
        index.publish(&progress);
        *index.progress.lock() = progress;
        self.store_index_progress(cursor_ms);
        index.seal(&self.engine, IndexReader::Reaper, cursor_ms);
    }

    fn all_unindexed(&self) -> BTreeMap<PartitionId, Duration> {
        let partitions = (0..self.options.layout.partitions()).map(PartitionId);
        partitions.filter(|it| !self.engine.databases_of(*it).is_empty()).map(|it| (it, Duration::ZERO)).collect()
    }

    /// Has all partitions indexed again if the engine has begun to skip another damaged table.
    pub(super) fn reindex_if_damaged(&self, progress: &mut Progress) {
        let skipped_tables = self.engine.skipped_due_tables();
        if std::mem::replace(&mut progress.skipped_tables, skipped_tables) != skipped_tables {
            tracing::warn!("a part of the expiry index cannot be read; the index is rebuilt");
            progress.unindexed.retain(|_, from| *from == AFTER_INSTALL);
            for (partition, from) in self.all_unindexed() {
                progress.unindexed.entry(partition).or_insert(from);
            }
            progress.scan = None;
            progress.stored_at = None;
            self.expiry.index.publish(progress);
        }
    }

    /// Leaves the records of `partitions` that cannot be read to a scan after their repair. Returns whether a restart would do so too.
    pub(super) fn leave_to_repair(&self, partitions: impl IntoIterator<Item = PartitionId>) -> bool {
        let mut progress = self.expiry.index.progress.lock();
        partitions.into_iter().for_each(|partition| progress.scan_after_repair(partition));
        self.expiry.index.publish(&progress);
        let cursor_ms = progress.stored_ms;
        drop(progress);
        self.store_index_progress(cursor_ms);
        self.is_index_progress_stored()
    }

    /// Runs `install`, which replaces the records of `partitions` without adding their entries, and has those scanned afterwards.
    /// It must fsync the WAL before it does.
    ///
    /// # Errors
    /// Fails without running it if a restart would not scan them too.
    pub(in crate::replica) fn reindex_around<T>(
        &self,
        partitions: &[PartitionId],
        install: impl FnOnce() -> T,
    ) -> Result<T, Failure> {
        let scan_from = |from: Duration| {
            let mut progress = self.expiry.index.progress.lock();
            progress.unindexed.extend(partitions.iter().map(|partition| (*partition, from)));
            progress.scan.take_if(|scan| partitions.contains(&scan.partition));
            progress.stored_at = None;
            self.expiry.index.publish(&progress);
            progress.stored_ms
        };
        self.store_index_progress(scan_from(AFTER_INSTALL));
        let installed = self.is_index_progress_stored().then(install);
        scan_from(Duration::ZERO);
        installed.ok_or(Failure::Busy { waited_ms: 0 })
    }

    fn is_index_progress_stored(&self) -> bool {
        self.expiry.index.progress.lock().stored_at.is_some()
    }

    /// Like [`Replica::store_index_progress`], and then replaces a table in which only the index is damaged.
    pub(super) fn maintain_index(&self, cursor_ms: u64) {
        let examined = self.engine.examine_due_tables();
        self.store_index_progress(cursor_ms);
        let is_stored = self.is_index_progress_stored();
        if let Err(error) = examined.and_then(|()| if is_stored { self.engine.replace_due_table() } else { Ok(()) }) {
            tracing::warn!(%error, "cannot replace an SSTable with a damaged expiry index");
        }
    }

    /// Stores the progress if it has changed enough. No entry may be left before `cursor_ms`. After a failure, the stored
    /// progress is still valid, and the next call tries again. May block on disk.
    fn store_index_progress(&self, cursor_ms: u64) {
        let mut progress = self.expiry.index.progress.lock();
        self.reindex_if_damaged(&mut progress);
        let DueChanges { added, removed } = self.engine.due_changes();
        let is_recent = progress.stored_at.is_some_and(|(changes, partitions_read)| {
            added + removed < changes + CHANGES_PER_SAVE && partitions_read == progress.partitions_read
        });
        if is_recent && progress.stored_ms <= cursor_ms {
            return;
        }
        let value = progress.encode(cursor_ms, progress.entries(&self.engine));
        if matches!(self.engine.overwrite(&PROGRESS_KEY, &[&value]), Ok(Update::Done(_))) {
            progress.stored_ms = cursor_ms;
            progress.stored_at = Some((added + removed, progress.partitions_read));
        }
    }

    /// Has the partitions indexed again in which `repair` may bring back older records, or all if it loses entries. The
    /// indexer waits until the result is dropped, so keep that until the repair is committed.
    pub(in crate::replica) fn reindex_after<'a>(&'a self, repair: &mut TableRepair<'_>) -> impl Sized + use<'a> {
        let index = &self.expiry.index;
        let layout = self.options.layout;
        let entries = DueEntry::range();
        let mut progress = index.progress.lock();
        for partition in (0..layout.partitions()).map(PartitionId) {
            let keys = self.partition_range(partition);
            let is_affected = repair
                .lost()
                .iter()
                .any(|lost| [&keys, &entries].iter().any(|range| lost.from < range.to && range.from < lost.to));
            if is_affected && !self.engine.databases_of(partition).is_empty() {
                progress.unindexed.insert(partition, Duration::ZERO);
            }
        }
        progress.scan = None;
        index.publish(&progress);
        if !repair.lost().is_empty() {
            repair.overwrite(&PROGRESS_KEY, &[], &progress.encode(progress.stored_ms, progress.entries(&self.engine)));
        }
        progress
    }

    /// Adds an entry of the engine key `cell` at `to`, and removes the one at `from`.
    pub(super) fn move_entry(&self, cell: &[u8], from: Option<u64>, to: Option<DueTime>) -> Result<(), Failure> {
        match self.engine.move_due(cell, from, to)? {
            Update::Done(_) => Ok(()),
            Update::Cold | Update::Stalled => Err(Failure::Busy { waited_ms: 0 }),
        }
    }
}

/// A position in the index.
pub(super) struct IndexCursor {
    position: DueEntry,
    /// No entry was left before this time when the engine had added `added` entries.
    next_ms: u64,
    added: u64,
    /// Number of entries that it has passed.
    pub(super) visited: u64,
}

impl IndexCursor {
    pub(super) fn at(at_ms: u64) -> IndexCursor {
        IndexCursor { position: DueEntry { at_ms, key: Vec::new() }, next_ms: 0, added: 0, visited: 0 }
    }

    pub(super) fn at_ms(&self) -> u64 {
        self.position.at_ms
    }

    /// Passes a page of the entries before `before_ms` to `visit`, and stays at one for which that fails. Returns whether
    /// more may follow. Goes back to `before_ms` if it is past that, as after a clock jump. Blocks on disk.
    pub(super) fn advance(
        &mut self,
        engine: &Engine,
        before_ms: u64,
        mut visit: impl FnMut(&DueEntry) -> Result<(), Failure>,
    ) -> Result<bool, Failure> {
        if before_ms < self.position.at_ms {
            *self = IndexCursor { visited: self.visited, ..IndexCursor::at(before_ms) };
        }
        let added = engine.due_changes().added;
        if added == self.added && before_ms <= self.next_ms {
            return Ok(false);
        }
        self.next_ms = 0;
        let page = engine.due_page(&self.position, before_ms, PAGE)?;
        // A cold lookup starts the device read, so the device fetches the records in parallel.
        page.entries.iter().for_each(|entry| drop(engine.read(&entry.key, None, &mut |_| {})));
        for entry in page.entries {
            self.position = entry;
            visit(&self.position)?;
            self.visited += 1;
        }
        let next_ms = page.next.as_ref().map_or(u64::MAX, |next| next.at_ms);
        let next = match page.next {
            Some(next) if next_ms < before_ms => next,
            _ => {
                *self = IndexCursor { next_ms, added, visited: self.visited, ..IndexCursor::at(before_ms) };
                return Ok(false);
            }
        };
        self.position = next;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::codec::any_bytes;
    use annulus_base::types::PartitionId;
    use annulus_storage::DueEntry;

    use super::{PROGRESS_KEY, Progress};
    use crate::replica::large::CHUNK_TOMBSTONE;

    const STORED: &[u8] = b"\x80\x01\xac\x02\x07\x03\x00\x00\x01";

    #[test]
    fn progress_has_a_fixed_format() {
        let progress = Progress::decode(STORED, 1024).expect("it is valid");
        assert!(progress.unindexed.keys().eq(&[PartitionId(3), PartitionId(256)]));
        assert_eq!((progress.stored_ms, progress.base_entries, &progress.encode(300, 7)[..]), (300, 7, STORED));
        assert!(Progress::decode(STORED, 256).is_none() && Progress::decode(CHUNK_TOMBSTONE, 1024).is_none());
        assert_eq!((PROGRESS_KEY, DueEntry::REMOVED), ([0x40, 0xff, 32], CHUNK_TOMBSTONE));
        any_bytes::check(vec![STORED.to_vec()], |bytes| drop(Progress::decode(bytes, 1024)));
    }
}
