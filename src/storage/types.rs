//! Argument and result types of the engine's read, update and scan methods.

use annulus_base::codec::{put_bytes, varint_len};
use annulus_base::types::Lsn;

use crate::count_delta::CountDelta;

/// The new record of a key, which an update function writes while the key is locked.
pub struct Draft<'a> {
    key: &'a [u8],
    entry: Vec<u8>,
    deletes_only: bool,
    due_ms: Option<u64>,
    /// The write's effect on key counts and range hashes.
    pub note: CountDelta,
}

/// The decision of an update function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The record stays as it is.
    Keep,
    /// The draft replaces the record.
    Put,
    /// Like `Put`, for a delete or another update that removes values. It is admitted even when the disk is full,
    /// because it eventually frees space.
    Relieve,
}

/// The outcome of an update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Update {
    /// The update function ran. Contains the LSN of the record written, or for [`Verdict::Keep`] of the record read.
    Done(Lsn),
    /// The update did not run, because the record has to be read from disk. Fetch it and retry.
    Cold,
    /// Backpressure: background work is behind, and nothing was changed. Retry later.
    Stalled,
}

/// The outcome of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Read {
    /// The record was passed to the callback. Contains its LSN if it is still in a memtable, otherwise 0 (it is
    /// durable).
    Done(Lsn),
    /// The record has to be read from disk. Fetch it and retry.
    Cold,
}

/// A key's record as read from the SSTables. It is valid only while the table view is unchanged.
#[derive(Clone, Debug)]
pub struct Fetched {
    pub(crate) key: Vec<u8>,
    pub(crate) value: Option<Vec<u8>>,
    pub(crate) view: u64,
}

impl Fetched {
    /// The key that was fetched.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// Finds the entry for `key` in `fetched`, which must be sorted.
    #[inline]
    #[must_use]
    pub fn find<'a>(fetched: &'a [Fetched], key: &[u8]) -> Option<&'a Fetched> {
        if fetched.is_empty() {
            return None;
        }
        let found = fetched.binary_search_by(|fetched| fetched.key().cmp(key));
        found.ok().and_then(|index| fetched.get(index))
    }

    /// Length of the record, or 0 if there is none.
    #[must_use]
    pub fn value_bytes(&self) -> usize {
        self.value.as_ref().map_or(0, Vec::len)
    }
}

/// A range of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanRange {
    /// First key.
    pub from: Vec<u8>,
    /// End of the range (exclusive).
    pub to: Vec<u8>,
}

impl ScanRange {
    /// The keys that lie in both ranges, if there can be any.
    #[must_use]
    pub fn intersection(&self, other: &ScanRange) -> Option<ScanRange> {
        let from = self.from.as_slice().max(other.from.as_slice());
        let to = self.to.as_slice().min(other.to.as_slice());
        (from < to).then(|| ScanRange { from: from.to_vec(), to: to.to_vec() })
    }
}

/// What cannot be read of a corrupt table.
#[derive(Clone, Debug)]
pub struct TableDamage {
    pub(crate) table: u64,
    /// Key ranges that contain its lost entries. Only the first and the last key of each can be readable.
    pub lost: Vec<ScanRange>,
    /// An upper bound on the LSNs of its entries.
    pub max_lsn: Lsn,
    /// Whether reads may also fail outside the lost ranges, until the table is rewritten.
    pub is_metadata_corrupt: bool,
}

/// Size limits for one page of a scan. A page always has room for at least one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScanLimit {
    /// Number of entries.
    pub entries: usize,
    /// Bytes of keys and values.
    pub bytes: usize,
}

impl<'a> Draft<'a> {
    /// An empty draft for `key`. `deletes_only` is what [`Draft::is_disk_full`] returns.
    #[inline]
    #[must_use]
    pub fn new(key: &'a [u8], deletes_only: bool) -> Self {
        Draft { key, entry: Vec::new(), deletes_only, due_ms: None, note: CountDelta::default() }
    }

    /// A draft for a companion cell, which is written along with the key it belongs to. `keys` is the change in the
    /// cell count of its slot and database.
    pub(crate) fn companion(cell: &'a [u8], record: &[u8], keys: i8) -> Self {
        let mut draft = Draft::new(cell, false);
        draft.value(record.len()).extend_from_slice(record);
        draft.note.keys = keys;
        draft
    }

    /// The key.
    #[inline]
    #[must_use]
    pub fn key(&self) -> &'a [u8] {
        self.key
    }

    /// Whether the disk is full, so that [`Verdict::Put`] is rejected and only [`Verdict::Relieve`] is admitted.
    #[inline]
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        self.deletes_only
    }

    /// Asks for an entry of the key in the due index. It is added if this update, or another one of the key in the same
    /// transaction, writes a record.
    #[inline]
    pub fn set_due_ms(&mut self, due_ms: Option<u64>) {
        self.due_ms = due_ms;
    }

    /// The time that [`Draft::set_due_ms`] has set.
    #[inline]
    #[must_use]
    pub fn due_ms(&self) -> Option<u64> {
        self.due_ms
    }

    /// Returns the buffer to append a record of exactly `len` bytes to. The buffer already contains the key, so that
    /// key and record share one allocation; only append to it. A second call discards the record.
    #[inline]
    pub fn value(&mut self, len: usize) -> &mut Vec<u8> {
        self.entry = Vec::with_capacity(varint_len(self.key.len() as u64) + self.key.len() + len);
        put_bytes(&mut self.entry, self.key);
        &mut self.entry
    }

    /// The record appended so far; empty before [`Draft::value`].
    #[must_use]
    pub fn record(&self) -> &[u8] {
        let head = varint_len(self.key.len() as u64) + self.key.len();
        self.entry.get(head..).unwrap_or(&[])
    }

    /// Returns the encoded entry (key length, key, record) and its count delta.
    #[inline]
    pub(crate) fn into_entry(mut self) -> (Box<[u8]>, CountDelta) {
        if self.entry.is_empty() {
            self.value(0);
        }
        debug_assert!(self.entry.len() >= varint_len(self.key.len() as u64) + self.key.len(), "the key was cut off");
        (self.entry.into_boxed_slice(), self.note)
    }
}
