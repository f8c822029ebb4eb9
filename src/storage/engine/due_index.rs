//! The due index: keys ordered by a time that the owner of their records chooses, so that it finds them without a scan.
//!
//! ```text
//! key     16640 u16 BE | 2^45 + the time in milliseconds, 48 bits BE | the indexed key
//! value   empty, or 0x80 once the entry is removed
//! ```
//!
//! The entries sort after all slots. So they belong to no partition, change no count or hash, and lie in the last shard,
//! which the holder of any other may lock. The owner's [`Filter`](crate::Filter) drops the removed ones.
//!
//! Invariant: the entry that a write asks for with [`Draft::set_due_ms`] is in the WAL no later
//! than its record.
//!
//! Invariant: no write adds an entry before the sealed time, so a reader that has passed that time misses nothing.

use std::sync::atomic::{AtomicU64, Ordering};

use annulus_base::types::{Lsn, SLOTS};

use crate::engine::{Engine, EngineShared, PendingInsert, growth};
use crate::error::Error;
use crate::memtable::{HashedKey, Shard};
use crate::types::{Draft, ScanLimit, ScanRange, Update};
use crate::view::TableView;

const SLOT: u16 = SLOTS + 256;
/// Later times are stored as this one, which is in the year 3084.
const MAX_MS: u64 = (1 << 45) - 1;
/// The start of a key without its time. The bit after the slot keeps the third byte from naming a client's database.
const HEAD: u64 = ((SLOT as u64) << 48) | (MAX_MS + 1);

/// An entry of the due index, or a position in it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DueEntry {
    /// The time in milliseconds.
    pub at_ms: u64,
    /// The indexed key.
    pub key: Vec<u8>,
}

impl DueEntry {
    /// The value of a removed entry.
    pub const REMOVED: &[u8] = &[0x80];

    /// The engine keys of all entries.
    #[must_use]
    pub fn range() -> ScanRange {
        ScanRange { from: encode(&[], 0), to: (SLOT + 1).to_be_bytes().to_vec() }
    }

    /// Decodes the engine key of an entry.
    #[must_use]
    pub fn decode(cell: &[u8]) -> Option<DueEntry> {
        let (head, key) = cell.split_first_chunk()?;
        let at_ms = u64::from_be_bytes(*head).checked_sub(HEAD).filter(|at_ms| *at_ms <= MAX_MS)?;
        Some(DueEntry { at_ms, key: key.to_vec() })
    }
}

fn encode(key: &[u8], at_ms: u64) -> Vec<u8> {
    [&(HEAD | at_ms.min(MAX_MS)).to_be_bytes()[..], key].concat()
}

/// The time of an entry to add.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DueTime {
    /// This time, or the sealed time if that is later.
    Unsealed(u64),
    /// This time, even if readers have passed it.
    Exact(u64),
}

/// A page of the due index.
#[derive(Debug, Default)]
pub struct DuePage {
    /// The entries, in order.
    pub entries: Vec<DueEntry>,
    /// The position of what follows them, unless nothing does.
    pub next: Option<DueEntry>,
}

/// The changes of the due index since the engine was opened. An entry that is added again may count twice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DueChanges {
    /// Number of entries added.
    pub added: u64,
    /// Number of entries removed.
    pub removed: u64,
}

/// Written under the lock of the last shard, and padded to its own cache lines.
#[derive(Default)]
#[repr(align(128))]
pub(crate) struct DueIndex {
    sealed_ms: AtomicU64,
    added: AtomicU64,
    removed: AtomicU64,
}

impl Engine {
    /// Sets the sealed time. All entries that writes have added before it are visible on return.
    pub fn seal_due(&self, before_ms: u64) {
        let _shard = self.shared.shard(self.shared.due_shard()).lock();
        self.shared.due.sealed_ms.store(before_ms, Ordering::Relaxed);
    }

    /// The time before which writes add no entries.
    #[inline]
    #[must_use]
    pub fn due_sealed_ms(&self) -> u64 {
        self.shared.due.sealed_ms.load(Ordering::Relaxed)
    }

    /// How the due index has changed.
    #[must_use]
    pub fn due_changes(&self) -> DueChanges {
        let DueIndex { added, removed, .. } = &self.shared.due;
        DueChanges { added: added.load(Ordering::Relaxed), removed: removed.load(Ordering::Relaxed) }
    }

    /// Reads a page of the entries that start at `from` and lie before `before_ms`. It may be empty although more follow.
    /// Blocks, so call it only on the pool.
    ///
    /// # Errors
    /// A table could not be read. Later calls skip it; see [`Engine::skipped_due_tables`].
    pub fn due_page(&self, from: &DueEntry, before_ms: u64, limit: ScanLimit) -> Result<DuePage, Error> {
        let range = ScanRange { from: encode(&from.key, from.at_ms), ..DueEntry::range() };
        let mut page = DuePage::default();
        let tables = |view: &TableView, from: &[u8], to: &[u8]| self.shared.due_cursor(view, from, to);
        let rest = self.scan_with(&range, limit, &tables, &mut |cell, value| {
            let Some(entry) = page.next.is_none().then(|| DueEntry::decode(cell)).flatten() else { return };
            if entry.at_ms >= before_ms {
                page.next = Some(entry);
            } else if value != DueEntry::REMOVED {
                page.entries.push(entry);
            }
        });
        if page.next.is_none() {
            let rest = rest.inspect_err(|error| self.shared.skip_due_table(error))?;
            page.next = rest.and_then(|cell| DueEntry::decode(&cell));
        }
        Ok(page)
    }

    /// Adds an entry of `key` at `to`, and then removes the one at `from`. It is admitted on a full disk, like a delete.
    ///
    /// # Errors
    /// As [`Engine::update`].
    pub fn move_due(&self, key: &[u8], from: Option<u64>, to: Option<DueTime>) -> Result<Update, Error> {
        let shared = &*self.shared;
        if !shared.wal.is_open()
            && let Some(rejection) = shared.check_backpressure()
        {
            return rejection;
        }
        let mut shard = shared.shard(shared.due_shard()).lock();
        if shard.is_write_blocked(&HEAD.to_be_bytes()) {
            return Ok(Update::Stalled);
        }
        let added = to.map(|to| shared.due_cell(key, to));
        let removed = from.map(|from| encode(key, from)).filter(|cell| Some(cell) != added.as_ref());
        added.iter().for_each(|cell| shared.add_due(&mut shard, cell));
        if let Some(cell) = removed {
            shared.due.removed.fetch_add(1, Ordering::Relaxed);
            shared.put_due(&mut shard, &cell, DueEntry::REMOVED);
        }
        Ok(Update::Done(Lsn(shared.wal.appended())))
    }
}

impl EngineShared {
    /// Index of the shard that has the due index.
    pub(crate) fn due_shard(&self) -> usize {
        self.shards.len() - 1
    }

    /// Returns the engine key of an entry that the caller adds itself. It holds the lock of the last shard until then.
    pub(crate) fn new_due_cell(&self, key: &[u8], due_ms: u64) -> Vec<u8> {
        self.due.added.fetch_add(1, Ordering::Relaxed);
        self.due_cell(key, DueTime::Unsealed(due_ms))
    }

    /// Adds the entry for a write of `key` that has been admitted. `locked` is the key's shard, if the caller holds its
    /// lock. Positions in that shard become invalid.
    #[inline(never)]
    pub(super) fn index_write(&self, locked: Option<&mut Shard>, key: &[u8], due_ms: u64) {
        let add = |shard: &mut Shard| self.add_due(shard, &self.due_cell(key, DueTime::Unsealed(due_ms)));
        match locked.filter(|_| self.shard_index(key) == self.due_shard()) {
            Some(shard) => add(shard),
            None => add(&mut self.shard(self.due_shard()).lock()),
        }
    }

    fn due_cell(&self, key: &[u8], time: DueTime) -> Vec<u8> {
        match time {
            DueTime::Unsealed(at_ms) => encode(key, at_ms.max(self.due.sealed_ms.load(Ordering::Relaxed))),
            DueTime::Exact(at_ms) => encode(key, at_ms),
        }
    }

    fn add_due(&self, shard: &mut Shard, cell: &[u8]) {
        let probe = HashedKey::new(cell);
        let active = shard.find(&probe).and_then(|found| shard.lookup_at(Some(found), &probe).record.flatten());
        if active.is_none_or(|entry| entry.value() == DueEntry::REMOVED) {
            self.due.added.fetch_add(1, Ordering::Relaxed);
            self.put_due(shard, cell, &[]);
        }
    }

    fn put_due(&self, shard: &mut Shard, cell: &[u8], value: &[u8]) {
        let (probe, (bytes, delta)) = (HashedKey::new(cell), Draft::companion(cell, value, 0).into_entry());
        let found = shard.find(&probe);
        let appended = self.wal.append(&delta, &bytes, growth(shard, found, bytes.len()));
        self.insert(shard, PendingInsert { probe, found, bytes, delta, appended });
        if appended.rotated {
            self.wake_flush();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{DueEntry, MAX_MS, encode};

    #[test]
    fn entries_sort_by_time_within_their_range() {
        let cells = [0, 1, 1_800_000_000_000, u64::MAX].map(|at_ms| encode(b"key", at_ms));
        let range = DueEntry::range();
        assert!(cells.is_sorted() && range.from <= cells[0] && cells[3] < range.to);
        assert_eq!(cells[2], b"\x41\x00\x21\xa3\x18\x5c\x50\x00key");
        assert_eq!(DueEntry::decode(&cells[3]), Some(DueEntry { at_ms: MAX_MS, key: b"key".to_vec() }));
        assert_eq!([&b"short"[..], &[0; 9], &[0xff; 9]].map(DueEntry::decode), [None, None, None]);
    }
}
