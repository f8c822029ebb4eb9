//! The exclusive lock: its holder works on the whole store while all other writes stall, and its changes take effect
//! atomically.
//!
//! It serves operations that key locks cannot cover: scans, key counts and range drops. No mutex is held meanwhile, so
//! the holder may block on a device. Other writers get `Stalled`, and readers see the store as it was. The holder's
//! writes and drops are staged and visible only to its own reads. Then [`ExclusiveLock::commit`]:
//!
//! 1. appends the drops and records as one WAL frame. A frame with drops is fsynced, or rolled back if there is no
//!    space. A crash before this step keeps nothing, and after it everything;
//! 2. locks all shards at once, so that key counts, records and the caller's own state change in one moment;
//! 3. records the drops in the manifest, and frees the memtable entries they cover.
//!
//! Invariant: no flush runs during steps 1 to 3, because it would treat the frame as already stored in tables.
//!
//! [`Engine::lock_keys`] takes the same lock for some keys only (`key_lock.rs`).
//!
//! `drop_ranges` is not supported during an exclusive lock. It is used by cluster nodes, which never take the lock, and
//! for hints.

mod key_lock;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use annulus_base::types::{Database, Lsn, Slot};
use parking_lot::{Mutex, MutexGuard};

use crate::count_delta::CountDelta;
use crate::engine::{Change, DatabaseDeltas, Engine, EngineShared, PendingInsert, Visit, VisitEntry, growth};
use crate::error::Error;
use crate::key_counts::SlotDb;
use crate::memtable::{HashedKey, MemtableEntry, Shard};
use crate::staging::{self, EditStaged, StagingQuota};
use crate::table_set::RangeDrop;
use crate::types::{Draft, Fetched, Read, ScanLimit, ScanRange, Update, Verdict};
use crate::wal::{Admission, Appended};

/// An exclusive write lock on the whole store. Dropping it without `commit` changes nothing.
pub struct ExclusiveLock {
    engine: Arc<Engine>,
    staged: Mutex<StagedWrites>,
    /// The keys that it covers, unless it covers all.
    keys: Option<Arc<BTreeSet<Vec<u8>>>>,
}

#[derive(Default)]
struct StagedWrites {
    /// The staged entry of each key.
    entries: BTreeMap<Vec<u8>, staging::StagedEntry>,
    /// The earliest time at which the updates of a key ask for an entry in the due index.
    due_ms: BTreeMap<Vec<u8>, u64>,
    /// The resulting changes in the key counts.
    keys: BTreeMap<SlotDb, i64>,
    /// The sizes of the stored entries that staged updates replace, if partitions are measured.
    replaced: BTreeMap<Vec<u8>, u64>,
    /// Whether an update was staged before they were.
    has_unknown_sizes: bool,
    /// Databases that were cleared, and contain only later staged writes.
    emptied: BTreeSet<u8>,
    /// The key ranges of the cleared databases.
    drops: Vec<ScanRange>,
    quota: StagingQuota,
    /// The error that prevents the commit.
    error: Option<Error>,
}

impl Engine {
    /// Stalls all other writers until the lock is dropped. Returns `None` if the lock is already taken.
    #[must_use]
    pub fn lock_exclusive(self: &Arc<Self>) -> Option<ExclusiveLock> {
        if self.shared.is_locked_exclusively.swap(true, Ordering::AcqRel) {
            return None;
        }
        self.shared.shards.iter().for_each(|shard| shard.0.lock().block_writes());
        Some(ExclusiveLock { engine: Arc::clone(self), staged: Mutex::default(), keys: None })
    }

    /// Whether the exclusive lock is taken.
    #[must_use]
    pub fn is_locked_exclusively(&self) -> bool {
        self.shared.is_locked_exclusively.load(Ordering::Acquire)
    }
}

impl Drop for ExclusiveLock {
    fn drop(&mut self) {
        match &self.keys {
            Some(keys) => self.engine.shared.unlock_keys(keys),
            None => self.engine.shared.shards.iter().for_each(|shard| shard.0.lock().unblock_writes()),
        }
        self.engine.shared.is_locked_exclusively.store(false, Ordering::Release);
    }
}

impl ExclusiveLock {
    /// Like [`Engine::read`], including staged writes.
    ///
    /// # Errors
    /// A table could not be read.
    pub fn read(&self, key: &[u8], fetched: Option<&Fetched>, visit: Visit<'_>) -> Result<Read, Error> {
        match self.staged.lock().record(key) {
            Some(record) => {
                visit(record);
                Ok(Read::Done(Lsn(0)))
            }
            None => self.engine.read(key, fetched, visit),
        }
    }

    /// Like [`Engine::update`], but stages the write.
    ///
    /// # Errors
    /// A table could not be read. If writes have stopped or the disk is full, the commit reports it.
    pub fn update(&self, key: &[u8], fetched: Option<&Fetched>, change: Change<'_>) -> Result<Update, Error> {
        let shared = &self.engine.shared;
        // Never return `Stalled`: abandoning one update while the others take effect could lose a value that a client
        // is moving.
        let is_open = shared.wal.is_open();
        let mut staged = self.staged.lock();
        let mut draft = Draft::new(key, !is_open);
        let mut verdict = Verdict::Keep;
        let mut read_lsn = Lsn(0);
        let (size_of, mut replaced) = (shared.entry_size.get(), 0);
        let mut run = |record: Option<&[u8]>| {
            replaced = size_of.zip(record).map_or(0, |(size_of, record)| size_of(key, record));
            verdict = change(record, &mut draft);
        };
        match staged.record(key) {
            Some(record) => run(record),
            None => match self.engine.read(key, fetched, &mut run)? {
                Read::Done(lsn) => read_lsn = lsn,
                Read::Cold => return Ok(Update::Cold),
            },
        }
        if let Some(due_ms) = draft.due_ms().filter(|_| staged.error.is_none()) {
            let earliest = staged.due_ms.entry(key.to_vec()).or_insert(due_ms);
            *earliest = due_ms.min(*earliest);
        }
        if verdict != Verdict::Keep {
            assert!(self.covers(key), "only locked keys are written");
            if staged.error.is_none() && !is_open {
                staged.error = shared.admit(verdict).err();
            }
            staged.has_unknown_sizes |= size_of.is_none();
            if size_of.is_some() && staged.error.is_none() {
                staged.replaced.entry(key.to_vec()).or_insert(replaced);
            }
            staged.stage(shared, draft);
        }
        Ok(Update::Done(read_lsn))
    }

    /// Like [`Transaction::edit_staged`](crate::Transaction::edit_staged).
    pub fn edit_staged(&self, key: &[u8], min_bytes: usize, edit: EditStaged<'_>) {
        let shared = &self.engine.shared;
        let StagedWrites { entries, keys, quota, error, .. } = &mut *self.staged.lock();
        let Some(staged) = entries.get_mut(key) else { return };
        let before = staged.entry.len();
        if before < min_bytes || error.is_some() || shared.admit(Verdict::Put).is_err() {
            return;
        }
        if let Some(delta) = staged.edit(edit) {
            *keys.entry(SlotDb::from_key(key)).or_insert(0) += i64::from(delta.keys);
            *error = quota.stage(&shared.staged_bytes, staged.entry.len(), before).err();
        }
    }

    /// Like [`Transaction::put_companion`](crate::Transaction::put_companion). It reads nothing, so it never needs a
    /// fetch.
    pub fn put_companion(&self, cell: &[u8], record: &[u8], keys: i8) {
        self.staged.lock().stage(&self.engine.shared, Draft::companion(cell, record, keys));
    }

    /// Visits the staged writes in `range`.
    pub fn scan_staged(&self, range: &ScanRange, visit: VisitEntry<'_>) {
        let bounds = (Bound::Included(range.from.as_slice()), Bound::Excluded(range.to.as_slice()));
        self.staged.lock().entries.range::<[u8], _>(bounds).for_each(|(key, staged)| visit(key, staged.record()));
    }

    /// Like [`Engine::scan`], including staged writes, which do not count towards the limit.
    ///
    /// # Errors
    /// A table could not be read.
    pub fn scan(&self, range: &ScanRange, limit: ScanLimit, visit: VisitEntry<'_>) -> Result<Option<Vec<u8>>, Error> {
        if range.from >= range.to {
            return Ok(None);
        }
        let staged = self.staged.lock();
        let bounds = (Bound::Included(range.from.as_slice()), Bound::Excluded(range.to.as_slice()));
        let mut own = staged.entries.range::<[u8], _>(bounds).peekable();
        let next = self.engine.scan(range, limit, &mut |key, record| {
            while let Some((own, staged)) = own.next_if(|(own, _)| own.as_slice() < key) {
                visit(own, staged.record());
            }
            match own.next_if(|(own, _)| own.as_slice() == key) {
                Some((_, staged)) => visit(key, staged.record()),
                None if staged.is_emptied(key) => {}
                None => visit(key, record),
            }
        })?;
        while let Some((own, staged)) = own.next_if(|(own, _)| next.as_ref().is_none_or(|next| *own < next)) {
            visit(own, staged.record());
        }
        Ok(next)
    }

    /// Number of keys in a slot and database, including staged writes.
    #[must_use]
    pub fn key_count(&self, slot: Slot, database: Database) -> u64 {
        let staged = self.staged.lock();
        let head = SlotDb { slot: slot.0, database: database.0 };
        let below = if staged.emptied.contains(&database.0) { 0 } else { self.engine.key_count(slot, database) };
        below.saturating_add_signed(staged.keys.get(&head).copied().unwrap_or(0))
    }

    /// Number of keys in a database, including staged writes.
    #[must_use]
    pub fn database_count(&self, database: Database) -> u64 {
        let staged = self.staged.lock();
        let below = if staged.emptied.contains(&database.0) { 0 } else { self.engine.database_count(database) };
        let of_database = staged.keys.iter().filter(|(head, _)| head.database == database.0);
        below.saturating_add_signed(of_database.map(|(_, keys)| keys).sum())
    }

    /// Stages the deletion of all keys in `databases`. `ranges` must cover all their stored entries, and no live entry
    /// of any other database.
    pub fn empty(&self, databases: &[Database], ranges: Vec<ScanRange>) {
        let mut staged = self.staged.lock();
        let is_other = |head: SlotDb| databases.iter().all(|database| database.0 != head.database);
        let removed = staged.entries.extract_if(.., |key, _| !is_other(SlotDb::from_key(key)));
        let bytes: usize = removed.map(|(_, staged)| staged.entry.len()).sum();
        staged.quota.release(bytes);
        staged.keys.retain(|head, _| is_other(*head));
        staged.emptied.extend(databases.iter().map(|database| database.0));
        staged.drops.extend(ranges);
    }

    /// Commits everything staged and returns its end LSN. The callback runs at the moment the changes become visible.
    /// Blocks, so call it only on the pool.
    ///
    /// # Errors
    /// The disk is full or failed; nothing has changed, unless writes have stopped permanently.
    pub fn commit(&self, on_commit: &mut dyn FnMut()) -> Result<Lsn, Error> {
        let staged = std::mem::take(&mut *self.staged.lock());
        let shared = &*self.engine.shared;
        if let Some(refusal) = staged.error {
            return Err(refusal);
        }
        if staged.entries.is_empty() && staged.emptied.is_empty() {
            // Each read has already returned the LSN of the record it saw.
            return Ok(Lsn(0));
        }
        for (key, due_ms) in staged.due_ms.iter().filter(|(key, _)| staged.entries.contains_key(*key)) {
            shared.index_write(None, key, *due_ms);
        }
        if self.keys.is_some() {
            return shared.commit_locked_keys(staged);
        }
        let one = shared.drop_lock.lock();
        let mut no_flush = shared.flusher.lock();
        if !staged.drops.is_empty() {
            shared.make_room_for_drop(&mut no_flush);
        }
        let appended = shared.append_atomically(&staged)?;
        let (dropped, written) = appended.split_at(staged.drops.len());
        let drops = dropped.last().map_or_else(Vec::new, |last| range_drops(staged.drops, Lsn(last.lsn)));
        let mut shards: Vec<_> = shared.shards.iter().map(|shard| shard.0.lock()).collect();
        let generation = appended.last().map_or(0, |last| last.generation);
        if !drops.is_empty() {
            // Freeze finished generations first, so that their saved key counts do not include the drops.
            shards.iter_mut().for_each(|shard| shard.rotate(generation));
        }
        let mut counts = DatabaseDeltas::default();
        for drop in &drops {
            for shard in shards.get_mut(shared.shards_of(drop)).unwrap_or_default() {
                let removed = shard.clear_counts(&drop.from, &drop.to);
                removed.into_iter().for_each(|(database, keys)| counts.add((database, -keys)));
            }
        }
        on_commit();
        for (key, staging::StagedEntry { entry, .. }) in &staged.entries {
            let shard = &mut *shards[shared.shard_index(key)];
            if let Some(live) = shard.live_bytes.as_mut().filter(|_| staged.has_unknown_sizes) {
                live.restart_scan();
            } else if let Some(replaced) = staged.replaced.get(key) {
                shard.count_bytes(*replaced, entry);
            }
        }
        let removed = shared.insert_all((&mut shards[..], &mut counts), staged.entries, written);
        shared.apply_deltas(&counts);
        std::mem::drop(shards);
        std::mem::drop(removed);
        shared.tables.drop_logged(&drops).inspect_err(|error| shared.poison(error))?;
        for drop in drops.into_iter().map(Arc::new) {
            for shard in shared.shards.get(shared.shards_of(&drop)).unwrap_or_default() {
                let removed = shard.0.lock().apply_drop(&drop);
                shared.free(generation, removed);
            }
        }
        if !dropped.is_empty() {
            shared.keep_from(generation);
        }
        shared.update_space_state(&mut no_flush);
        std::mem::drop((no_flush, one));
        shared.wake_flush();
        if let Some(wakes) = shared.wakers.get() {
            wakes.compaction.wake();
        }
        Ok(Lsn(appended.last().map_or(0, |last| last.lsn)))
    }
}

impl StagedWrites {
    /// The staged record of `key`. The outer `None` defers to the store; the inner `None` means that its database was
    /// cleared.
    fn record(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        let staged = self.entries.get(key).map(|staged| Some(staged.record()));
        staged.or_else(|| self.is_emptied(key).then_some(None))
    }

    fn is_emptied(&self, key: &[u8]) -> bool {
        self.emptied.contains(&SlotDb::from_key(key).database)
    }

    /// Stages a write, unless it exceeds the limit or an earlier write was rejected.
    fn stage(&mut self, shared: &EngineShared, draft: Draft<'_>) {
        if self.error.is_some() {
            return;
        }
        let (key, (entry, delta)) = (draft.key(), draft.into_entry());
        let replaced = self.entries.get(key).map_or(0, |staged| staged.entry.len());
        self.error = self.quota.stage(&shared.staged_bytes, entry.len(), replaced).err();
        if self.error.is_none() {
            self.put(key, (entry, delta));
        }
    }

    fn put(&mut self, key: &[u8], (entry, delta): (Box<[u8]>, CountDelta)) {
        *self.keys.entry(SlotDb::from_key(key)).or_insert(0) += i64::from(delta.keys);
        match self.entries.get_mut(key) {
            Some(staged) => drop(staged.replace((entry, delta))),
            None => drop(self.entries.insert(key.to_vec(), staging::StagedEntry { entry: entry.into_vec(), delta })),
        }
    }
}

fn range_drops(ranges: Vec<ScanRange>, lsn: Lsn) -> Vec<RangeDrop> {
    ranges.into_iter().map(|ScanRange { from, to }| RangeDrop { from, to, lsn }).collect()
}

impl EngineShared {
    /// Appends everything as one frame. If it contains drops, it is durable on return.
    fn append_atomically(&self, staged: &StagedWrites) -> Result<Vec<Appended>, Error> {
        let has_drops = !staged.drops.is_empty();
        // Drops free space, and each write was already admitted when it was staged.
        let is_admitted = has_drops || self.wal.admission() != Admission::Full;
        if let Some(refusal) = self.wal.rejection()
            && (!is_admitted || matches!(refusal, Error::Poisoned { .. }))
        {
            return Err(refusal);
        }
        if has_drops {
            // Earlier records must not share a frame that may be rolled back.
            self.sync_wal()?;
        }
        let mut appended = Vec::new();
        // No other writer is active, so the current entries are the ones that will be replaced.
        let grown = staged.entries.iter().map(|(key, staging::StagedEntry { entry, .. })| {
            let shard = self.shard(self.shard_index(key)).lock();
            growth(&shard, shard.find(&HashedKey::new(key)), entry.len())
        });
        let grown: Vec<_> = grown.collect();
        let changes =
            staged.entries.values().zip(&grown).map(|(staged, growth)| (&staged.delta, &*staged.entry, *growth));
        self.wal.append_all((&staged.drops, staged.quota.bytes()), changes, |each| appended.push(each));
        while has_drops && let Err(error) = self.sync_wal() {
            if !matches!(error, Error::Full { .. }) {
                return Err(error);
            }
            if self.wal.void_unwritten_frame() {
                self.wal.with_buffer(|buffer| buffer.undo_growth(&grown));
                return Err(error);
            }
        }
        Ok(appended)
    }

    /// Inserts the appended entries into the memtable and returns the replaced ones.
    fn insert_all(
        &self,
        (shards, counts): (&mut [MutexGuard<'_, Shard>], &mut DatabaseDeltas),
        entries: BTreeMap<Vec<u8>, staging::StagedEntry>,
        appended: &[Appended],
    ) -> Vec<MemtableEntry> {
        let mut old = Vec::new();
        for ((key, staging::StagedEntry { entry, delta }), appended) in entries.into_iter().zip(appended) {
            let shard = &mut *shards[self.shard_index(&key)];
            let probe = HashedKey::new(&key);
            let insert =
                PendingInsert { probe, found: shard.find(&probe), bytes: entry.into(), delta, appended: *appended };
            let (database, keys) = insert.key_delta();
            counts.add((database, keys));
            old.extend(insert.into_shard(shard));
        }
        old
    }
}
