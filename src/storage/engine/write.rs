//! `update`: the change of one key, decided and logged under its shard's lock.
//!
//! Invariant: a change that ran and said `Put` is in the log's buffer and in memory before the lock goes.

use std::sync::atomic::Ordering;

use smallvec::SmallVec;

use crate::storage::draft::{Draft, Fetched, Update, Verdict};
use crate::storage::engine::{Engine, Shared};
use crate::storage::error::Error;
use crate::storage::log::{Admission, Appended, Growth, Room};
use crate::storage::memtable::{ENTRY_OVERHEAD, Entry, Look, Position, Probe, Shard};
use crate::storage::note::Note;
use crate::storage::tally::Head;
use crate::types::Stamp;

/// Reads the current record and writes the next one into the draft.
pub type Change<'a> = &'a mut dyn FnMut(Option<&[u8]>, &mut Draft<'_>) -> Verdict;

impl Engine {
    /// Runs `change` on the current record of `key`, under its lock. It may run again if the answer is not `Done`.
    ///
    /// # Errors
    /// `Full` if the disk has no room for what the change wants, `Poisoned` if nothing can be written; nothing was changed,
    /// though the change may have run. A read error of a table.
    #[inline]
    pub fn update(&self, key: &[u8], fetched: Option<&Fetched>, change: Change<'_>) -> Result<Update, Error> {
        let shared = &*self.shared;
        let is_open = shared.log.is_open();
        if !is_open && let Some(held) = shared.hold_back() {
            return held;
        }
        let probe = Probe::new(key);
        let mut shard = shared.shard(shared.shard_index(key)).lock();
        if shard.is_held() {
            return Ok(Update::Stalled);
        }
        let Look { found, record } = shard.look(&probe);
        let mut draft = Draft::new(key, !is_open);
        let (verdict, seen) = match record {
            Some(Some(entry)) => (change(Some(entry.value()), &mut draft), entry.stamp()),
            Some(None) => (change(None, &mut draft), Stamp(0)),
            None => match shared.consult(key, fetched)?.record() {
                Some(record) => (change(record, &mut draft), Stamp(0)),
                None => return Ok(Update::Cold),
            },
        };
        if verdict == Verdict::Keep {
            return Ok(Update::Done(seen));
        }
        let (bytes, note) = draft.into_entry();
        if !is_open {
            shared.judge(verdict)?;
        }
        let growth = growth(&shard, found, bytes.len());
        let appended = shared.log.append(&note, &bytes, growth);
        let old = shared.insert(&mut shard, Insert { probe, found, bytes, note, appended });
        drop(shard);
        drop(old);
        if appended.rotated {
            shared.wake_flush();
        }
        Ok(Update::Done(Stamp(appended.stamp)))
    }
}

/// By how much the numbers of keys change, per database.
#[derive(Default)]
pub(crate) struct Counts(SmallVec<[(u8, i64); 2]>);

impl Counts {
    /// A database has so many `keys` more; most changes have nothing to add.
    #[inline]
    pub(crate) fn add(&mut self, (database, keys): (u8, i64)) {
        match self.0.iter_mut().find(|(counted, _)| *counted == database) {
            Some((_, count)) => *count += keys,
            None if keys != 0 => self.0.push((database, keys)),
            None => {}
        }
    }
}

/// An entry that is in the log and goes into memory.
pub(crate) struct Insert<'a> {
    pub(crate) probe: Probe<'a>,
    pub(crate) found: Option<Position>,
    pub(crate) bytes: Box<[u8]>,
    pub(crate) note: Note,
    pub(crate) appended: Appended,
}

/// How much memory an entry of `len` bytes adds at `found`.
#[inline]
pub(crate) fn growth(shard: &Shard, found: Option<Position>, len: usize) -> Growth {
    let (replaced, generation) = (shard.footprint_at(found), shard.generation());
    Growth { bytes: len as u64 + ENTRY_OVERHEAD, replaced, generation }
}

impl Shared {
    /// The answer to a write that is not let in, whatever it is; asked where the log is not open to all.
    #[cold]
    pub(crate) fn hold_back(&self) -> Option<Result<Update, Error>> {
        if matches!(self.log.admission(), Admission::Open | Admission::Relief) {
            return None;
        }
        self.stalls.fetch_add(1, Ordering::Relaxed);
        // Whatever holds the write back, one of these two ends it.
        self.wake_flush();
        self.wake_commit();
        Some(self.log.refusal().or_else(|| self.obstruction()).map_or(Ok(Update::Stalled), Err))
    }

    /// Whether a change is let in, for a write that began when the log was not open to all.
    #[cold]
    pub(crate) fn judge(&self, verdict: Verdict) -> Result<(), Error> {
        let is_let_in = match self.log.admission() {
            Admission::Relief | Admission::Full => verdict == Verdict::Relieve,
            // Background work is in the way, and may hide that the disk is full too.
            Admission::Stalled => {
                verdict == Verdict::Relieve || self.log.with_buffer(|buffer| buffer.troubles().room == Room::Ample)
            }
            // There is room by now, or the commit will tell.
            Admission::Open | Admission::Poisoned => true,
        };
        if is_let_in { Ok(()) } else { Err(self.log.full()) }
    }

    /// Puts an appended entry into memory and counts its note; gives back the entry that it replaced.
    #[inline]
    pub(crate) fn insert(&self, shard: &mut Shard, insert: Insert<'_>) -> Option<Entry> {
        let (database, keys) = insert.growth();
        let old = insert.into_shard(shard);
        self.count_keys(database, keys);
        old
    }

    /// Changes how many keys there are, which is seen without a lock: in one step for all that takes effect together.
    pub(crate) fn count(&self, counts: &Counts) {
        counts.0.iter().for_each(|(database, change)| self.count_keys(*database, *change));
    }
}

impl Insert<'_> {
    /// The entry's database, and how many more keys that has with it.
    #[inline]
    pub(crate) fn growth(&self) -> (u8, i64) {
        (Head::of(self.probe.key()).database, i64::from(self.note.keys))
    }

    /// Puts the entry into memory and its note into the arc's tally; the whole store's count is left to the caller.
    #[inline]
    pub(crate) fn into_shard(self, shard: &mut Shard) -> Option<Entry> {
        let Insert { probe, found, bytes, note, appended } = self;
        let entry = Entry::new(bytes, Stamp(appended.stamp));
        // First the entry: it may begin a generation, whose tally must not hold the note yet.
        let old = shard.put(appended.generation, found, entry);
        if note.counts() {
            shard.tally_mut().apply(Head::of(probe.key()), &note);
        }
        if let Some(sums) = shard.sums() {
            sums.note(probe.key(), note.sum);
        }
        old
    }
}
