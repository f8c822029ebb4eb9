//! `Engine::update`: a read-modify-write of one key, computed and logged under its shard lock.
//!
//! Invariant: an update that returned `Put` is in the WAL buffer and in the memtable before the lock is released.

use std::sync::atomic::Ordering;

use annulus_base::types::Lsn;
use smallvec::SmallVec;

use crate::count_delta::CountDelta;
use crate::engine::{Engine, EngineShared};
use crate::error::Error;
use crate::key_counts::SlotDb;
use crate::memtable::{ENTRY_OVERHEAD, EntryIndex, HashedKey, MemtableEntry, MemtableLookup, Shard};
use crate::types::{Draft, Fetched, Update, Verdict};
use crate::wal::{Admission, Appended, DiskSpace, MemtableGrowth};

/// An update function: reads the current record and writes the new one into the draft.
pub type Change<'a> = &'a mut dyn FnMut(Option<&[u8]>, &mut Draft<'_>) -> Verdict;

impl Engine {
    /// Checks that the disk has space for a [`Verdict::Put`].
    ///
    /// # Errors
    /// `Full` if it has none.
    pub fn check_space(&self) -> Result<(), Error> {
        self.shared.admit(Verdict::Put)
    }

    /// Runs `change` on the current record of `key`, under its lock. Unless the result is `Done`, the caller may run it
    /// again.
    ///
    /// # Errors
    /// `Full` if the disk has no space for the write, `Poisoned` if writes have stopped; nothing was changed, although
    /// `change` may have run. Also if a table could not be read.
    #[inline]
    pub fn update(&self, key: &[u8], fetched: Option<&Fetched>, change: Change<'_>) -> Result<Update, Error> {
        self.write::<true>(key, fetched, change)
    }

    /// Sets `key` to the concatenation of `parts` without reading it, so that neither a cold nor a damaged table is in the way. The key
    /// must be part of no count, hash or size. It is admitted on a full disk, like a delete, and never `Cold`.
    ///
    /// # Errors
    /// `Poisoned` if writes have stopped, or `Full` if even deletes have.
    pub fn overwrite(&self, key: &[u8], parts: &[&[u8]]) -> Result<Update, Error> {
        self.write::<false>(key, None, &mut |_, draft| {
            let value = draft.value(parts.iter().map(|part| part.len()).sum());
            parts.iter().for_each(|part| value.extend_from_slice(part));
            Verdict::Relieve
        })
    }

    #[inline]
    fn write<const READS_TABLES: bool>(
        &self,
        key: &[u8],
        fetched: Option<&Fetched>,
        change: Change<'_>,
    ) -> Result<Update, Error> {
        let shared = &*self.shared;
        let is_open = shared.wal.is_open();
        if !is_open && let Some(rejection) = shared.check_backpressure() {
            return rejection;
        }
        let probe = HashedKey::new(key);
        let mut shard = shared.shard(shared.shard_index(key)).lock();
        if shard.is_write_blocked(key) {
            return Ok(Update::Stalled);
        }
        let MemtableLookup { found, record } = shard.lookup(&probe);
        let mut draft = Draft::new(key, !is_open);
        let in_tables;
        let (current, read_lsn) = match record {
            Some(Some(entry)) => (Some(entry.value()), entry.lsn()),
            Some(None) => (None, Lsn(0)),
            None if !READS_TABLES => (None, Lsn(0)),
            None => {
                in_tables = shared.lookup_in_tables(key, fetched)?;
                let Some(record) = in_tables.record() else { return Ok(Update::Cold) };
                (record, Lsn(0))
            }
        };
        let verdict = change(current, &mut draft);
        if verdict == Verdict::Keep {
            return Ok(Update::Done(read_lsn));
        }
        let due_ms = draft.due_ms();
        let (bytes, delta) = draft.into_entry();
        if !is_open {
            shared.admit(verdict)?;
        }
        if let Some(replaced) = shard.live_bytes.as_ref().map(|live| live.size(key, current)) {
            shard.count_bytes(replaced, &bytes);
        }
        let found = if let Some(due_ms) = due_ms {
            shared.index_write(Some(&mut *shard), key, due_ms);
            shard.find(&probe)
        } else {
            found
        };
        let growth = growth(&shard, found, bytes.len());
        let appended = shared.wal.append(&delta, &bytes, growth);
        let old = shared.insert(&mut shard, PendingInsert { probe, found, bytes, delta, appended });
        drop(shard);
        drop(old);
        if appended.rotated {
            shared.wake_flush();
        }
        Ok(Update::Done(Lsn(appended.lsn)))
    }
}

/// Changes in the number of keys, per database.
#[derive(Default)]
pub(crate) struct DatabaseDeltas(SmallVec<(u8, i64), 2>);

impl DatabaseDeltas {
    /// Adds `keys` to the delta of `database`. For most updates it is zero.
    #[inline]
    pub(crate) fn add(&mut self, (database, keys): (u8, i64)) {
        match self.0.iter_mut().find(|(counted, _)| *counted == database) {
            Some((_, count)) => *count += keys,
            None if keys != 0 => self.0.push((database, keys)),
            None => {}
        }
    }
}

/// An entry that was appended to the WAL and is about to be inserted into the memtable.
pub(crate) struct PendingInsert<'a> {
    pub(crate) probe: HashedKey<'a>,
    pub(crate) found: Option<EntryIndex>,
    pub(crate) bytes: Box<[u8]>,
    pub(crate) delta: CountDelta,
    pub(crate) appended: Appended,
}

/// The memtable growth caused by an entry of `len` bytes that replaces `found`.
#[inline]
pub(crate) fn growth(shard: &Shard, found: Option<EntryIndex>, len: usize) -> MemtableGrowth {
    let (replaced, generation) = (shard.footprint_at(found), shard.generation());
    MemtableGrowth { bytes: len as u64 + ENTRY_OVERHEAD, replaced, generation, reusable_lsn: 0 }
}

impl EngineShared {
    /// Backpressure: returns `Stalled` or an error if the WAL admits no writes at all, else `None`. Called when the WAL
    /// is not fully open.
    #[cold]
    pub(crate) fn check_backpressure(&self) -> Option<Result<Update, Error>> {
        if matches!(self.wal.admission(), Admission::Open | Admission::DeletesOnly) {
            return None;
        }
        self.stalls.fetch_add(1, Ordering::Relaxed);
        // Whatever the cause, one of these two threads resolves it.
        self.wake_flush();
        self.wake_commit();
        Some(self.wal.rejection().or_else(|| self.blocked_error()).map_or(Ok(Update::Stalled), Err))
    }

    /// Admits or rejects an update that began while the WAL was not fully open.
    #[cold]
    pub(crate) fn admit(&self, verdict: Verdict) -> Result<(), Error> {
        let is_admitted = match self.wal.admission() {
            Admission::DeletesOnly | Admission::Full => verdict == Verdict::Relieve,
            // A stall may mask a full disk.
            Admission::Stalled => {
                verdict == Verdict::Relieve
                    || self.wal.with_buffer(|buffer| buffer.stall_causes().space == DiskSpace::Ample)
            }
            // Either there is space by now, or the commit will report the failure.
            Admission::Open | Admission::Poisoned => true,
        };
        if is_admitted { Ok(()) } else { Err(self.wal.full_error()) }
    }

    /// Inserts an appended entry, applies its count delta and returns the entry it replaced.
    #[inline]
    pub(crate) fn insert(&self, shard: &mut Shard, insert: PendingInsert<'_>) -> Option<MemtableEntry> {
        let (database, keys) = insert.key_delta();
        let old = insert.into_shard(shard);
        self.count_keys(database, keys);
        old
    }

    /// Updates the per-database key counts. They are read without a lock, so each changes in one step per commit.
    pub(crate) fn apply_deltas(&self, counts: &DatabaseDeltas) {
        counts.0.iter().for_each(|(database, change)| self.count_keys(*database, *change));
    }
}

impl PendingInsert<'_> {
    /// The entry's database and the change in its key count.
    #[inline]
    pub(crate) fn key_delta(&self) -> (u8, i64) {
        (SlotDb::from_key(self.probe.key()).database, i64::from(self.delta.keys))
    }

    /// Inserts the entry and applies its delta to the partition's key counts and range hashes. The caller updates the
    /// store-wide count.
    #[inline]
    pub(crate) fn into_shard(self, shard: &mut Shard) -> Option<MemtableEntry> {
        let PendingInsert { probe, found, bytes, delta, appended } = self;
        let entry = MemtableEntry::new(bytes, Lsn(appended.lsn));
        // Insert first: the entry may start a new generation, and the frozen counts must not include its delta.
        let old = shard.put(appended.generation, found, entry);
        if delta.changes_counts() {
            shard.key_counts_mut().apply(SlotDb::from_key(probe.key()), &delta);
        }
        if let Some(hashes) = shard.range_hashes() {
            hashes.apply(probe.key(), delta.sum);
        }
        old
    }
}
