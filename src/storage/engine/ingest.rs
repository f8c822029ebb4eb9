//! `Engine::ingest`: stores many new keys in SSTables at once, without the WAL and the memtable.
//!
//! 1. [`Engine::update_or_buffer`] collects the first records of keys that are absent.
//! 2. Writes of those keys stall. An entry whose key has been written meanwhile is refused, and returned to the caller.
//! 3. The entries for the expiry index are logged and fsynced, and the tables are written.
//! 4. One manifest edit installs the tables, and adds their keys to the counts of the last flush.
//! 5. The counts, hashes and sizes in memory are updated, and the writes resume.
//!
//! Invariant: when a table is installed, no memtable and no other table has one of its keys. So it hides nothing, nothing
//! hides it, and its counts are simply added.
//!
//! Invariant: the entries count as part of the last flush, and have its LSN. That flush is later than every range drop and
//! every [`Engine::mark_lsn`]. *Breaks otherwise:* the drop hides the tables, and clears their counts when it is replayed.
//!
//! An ingest is not supported during an exclusive lock, which only standalone nodes take.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use annulus_base::types::Lsn;

use crate::engine::{Change, DueTime, Engine, EngineShared, VisitEntry};
use crate::error::Error;
use crate::ingest::{IngestBuffer, IngestPart, IngestedTables};
use crate::memtable::HashedKey;
use crate::table::RunWriter;
use crate::types::{Draft, Fetched, ScanLimit, ScanRange, Update, Verdict};

/// The keys that are looked up under one lock of a shard.
const LOCKED_LOOKUPS: usize = 256;

impl Engine {
    /// Like [`Engine::update`], but the first record of a key goes to `buffer` if the key is in its partition and after its
    /// last one. The result is then that of a [`Verdict::Keep`].
    ///
    /// # Errors
    /// As [`Engine::update`].
    pub fn update_or_buffer(
        &self,
        key: &[u8],
        fetched: Option<&Fetched>,
        buffer: &mut IngestBuffer,
        change: Change<'_>,
    ) -> Result<Update, Error> {
        let shared = &*self.shared;
        let fits = shared.shard_index(key) == usize::from(buffer.partition().0) && buffer.ends_before(key);
        self.update(key, fetched, &mut |current, draft| {
            let verdict = change(current, draft);
            if verdict != Verdict::Put || current.is_some() || !fits || draft.is_disk_full() {
                return verdict;
            }
            let empty = Draft::new(draft.key(), false);
            buffer.push(std::mem::replace(draft, empty), shared.drops.load(Ordering::Relaxed));
            Verdict::Keep
        })
    }

    /// The size of the buffers that should be ingested together. One such batch can fill while another is written, in the
    /// memory of one memtable.
    #[must_use]
    pub fn ingest_bytes(&self) -> u64 {
        self.shared.options.memtable_bytes / 2
    }

    /// Stores the entries of `buffers`, durably and atomically, and removes them from there. It leaves those whose keys have
    /// been written since they were added, and all that are older than a range drop. It may leave others too. The caller
    /// has to write what is left with [`Engine::update`]. Blocks, so call it only on the pool.
    ///
    /// # Errors
    /// The disk is full or failed, or a table could not be read. All entries are left.
    ///
    /// # Panics
    /// If the partitions of the buffers do not ascend.
    pub fn ingest(&self, buffers: &mut [IngestBuffer]) -> Result<IngestedTables, Error> {
        assert!(buffers.is_sorted_by(|one, next| one.partition() < next.partition()), "partitions ascend");
        let shared = &*self.shared;
        // A repair replaces the key counts with what it has scanned.
        let Some(_no_repair) = shared.corrupt_tables.repair_lock.try_lock() else {
            return Ok(IngestedTables::default());
        };
        let _no_drop = shared.drop_lock.lock();
        shared.prepare_ingest()?;
        let parts: Vec<_> = buffers.iter_mut().map(|buffer| Arc::new(buffer.take_part())).collect();
        parts.iter().for_each(|part| shared.shard(part.shard).lock().ingest = Some(Arc::clone(part)));
        let installed = self.install_parts(&parts);
        parts.iter().for_each(|part| shared.shard(part.shard).lock().ingest = None);
        for (buffer, part) in buffers.iter_mut().zip(parts) {
            let part = Arc::into_inner(part).expect("the shard has released the part");
            buffer.put_back(part, matches!(installed, Ok(Some(_))));
        }
        installed.map(Option::unwrap_or_default)
    }

    /// Like [`Engine::appended`], but every entry that is stored afterwards has a greater LSN, an ingested one too. Blocks,
    /// so call it only on the pool.
    #[must_use]
    pub fn mark_lsn(&self) -> Lsn {
        let _no_ingest = self.shared.drop_lock.lock();
        let lsn = self.appended();
        self.shared.marked_lsn.store(lsn.0, Ordering::Relaxed);
        lsn
    }

    /// Like [`Engine::scan`], but leaves out the entries of `tables`, unless compaction has rewritten them.
    ///
    /// # Errors
    /// A table could not be read.
    pub fn scan_except(
        &self,
        tables: &IngestedTables,
        range: &ScanRange,
        limit: ScanLimit,
        visit: VisitEntry<'_>,
    ) -> Result<Option<Vec<u8>>, Error> {
        self.scan_replacing(range, limit, &tables.0, visit)
    }

    /// Runs steps 2 to 5. Returns `None` if nothing was stored.
    fn install_parts(&self, parts: &[Arc<IngestPart>]) -> Result<Option<IngestedTables>, Error> {
        let shared = &*self.shared;
        parts.iter().try_for_each(|part| shared.refuse_present(part))?;
        self.index_parts(parts)?;
        if parts.iter().all(|part| part.bounds().is_none()) {
            return Ok(None);
        }
        let writer = shared.tables.write_ingest(parts, &*shared.filter);
        shared.commit_ingest(writer.inspect_err(|error| shared.ingest_failed(error))?, parts)
    }

    /// Adds the keys with a TTL to the expiry index, durably. If one expires before its table is installed, its removal stalls until then.
    fn index_parts(&self, parts: &[Arc<IngestPart>]) -> Result<(), Error> {
        let mut has_due = false;
        for entry in parts.iter().flat_map(|part| part.accepted()) {
            let Some(due_ms) = entry.due_ms else { continue };
            let add = || self.move_due(entry.key(), None, Some(DueTime::Unsealed(due_ms)));
            if add()? == Update::Stalled {
                // No client may be waiting for the WAL's buffer to be written.
                self.await_written()?;
                if add()? == Update::Stalled {
                    entry.refuse();
                }
            }
            has_due = true;
        }
        if has_due { self.sync_to(self.appended()) } else { Ok(()) }
    }
}

impl EngineShared {
    /// Checks for disk space, and flushes if the last flush is too old to take the entries. The caller holds the drop lock.
    fn prepare_ingest(&self) -> Result<(), Error> {
        self.update_space_state(&mut self.flusher.lock());
        self.wal.rejection().map_or_else(|| self.admit(Verdict::Put), Err)?;
        let flushed_to = self.tables.flushed_to();
        let has_later_drop = self.view().drops.ranges().iter().any(|numbered| numbered.drop.lsn > flushed_to);
        if has_later_drop || flushed_to.0 <= self.marked_lsn.load(Ordering::Relaxed) {
            self.save_key_counts()?;
        }
        // Callers take an unchanged end of the WAL for an unchanged store.
        self.wal.append_marker();
        Ok(())
    }

    /// Refuses the entries whose keys are not absent any more, or whose records may depend on what a drop has changed.
    fn refuse_present(&self, part: &IngestPart) -> Result<(), Error> {
        let is_outdated = part.drops != self.drops.load(Ordering::Relaxed);
        for entries in part.entries.chunks(LOCKED_LOOKUPS) {
            let shard = self.shard(part.shard).lock();
            for entry in entries {
                let key = entry.key();
                // Even an entry that a drop hides would hide the table.
                if is_outdated || shard.is_locked(key) || shard.lookup(&HashedKey::new(key)).record.is_some() {
                    entry.refuse();
                }
            }
        }
        // The memtables come first, because a flush moves entries from them to the tables.
        let view = self.view();
        for entry in part.accepted() {
            if view.get(entry.key())?.is_some() {
                entry.refuse();
            }
        }
        Ok(())
    }

    /// Runs steps 4 and 5. No flush may begin or end in between, or it would save counts without the new keys.
    fn commit_ingest(&self, writer: RunWriter, parts: &[Arc<IngestPart>]) -> Result<Option<IngestedTables>, Error> {
        let added: Vec<_> = parts.iter().map(|part| (part.shard, part.key_counts())).collect();
        let mut flusher = self.flusher.lock();
        if let Some(error @ Error::Poisoned { .. }) = self.wal.rejection() {
            return Err(error);
        }
        let counts = self.tables.saved_counts()?.encode_with(&added);
        let hashes = self.hashes_with_ingested(parts);
        let committed =
            self.tables.commit_ingest(writer, &counts, &hashes).inspect_err(|error| self.ingest_failed(error))?;
        let Some(tables) = committed else { return Ok(None) };
        for (part, (_, counts)) in parts.iter().zip(&added) {
            self.shard(part.shard).lock().count_ingested(part, counts);
            self.record_unlogged([part.shard]);
            counts.databases().into_iter().for_each(|(database, keys)| self.count_keys(database, keys));
        }
        self.renew_flush_counts(&mut flusher);
        self.update_space_state(&mut flusher);
        self.update_backpressure();
        if let Some(wakes) = self.wakers.get() {
            wakes.compaction.wake();
        }
        Ok(Some(tables))
    }

    /// A full disk only fails the ingest, which has no claim on the reserve.
    fn ingest_failed(&self, error: &Error) {
        if !matches!(error, Error::Full { .. }) {
            self.poison(error);
        }
    }
}
