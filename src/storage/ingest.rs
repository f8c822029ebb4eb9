//! The entries of an ingest, before they are in tables: see [`crate::Engine::ingest`].

use std::sync::atomic::{AtomicBool, Ordering};

use annulus_base::types::PartitionId;

use crate::count_delta::CountDelta;
use crate::key_counts::{KeyCounts, SlotDb};
use crate::memtable::{ENTRY_OVERHEAD, split_entry};
use crate::types::Draft;
use crate::view::Replacements;

/// New keys of one partition, in ascending order. They are neither visible nor durable.
#[derive(Debug)]
pub struct IngestBuffer {
    partition: PartitionId,
    entries: Vec<IngestEntry>,
    bytes: u64,
    /// How often ranges had been dropped when the first entry was added.
    drops: u64,
    is_last: bool,
}

/// A key and its record in an [`IngestBuffer`].
#[derive(Debug)]
pub struct IngestEntry {
    /// The key's length, the key and the record.
    bytes: Box<[u8]>,
    pub(crate) delta: CountDelta,
    pub(crate) due_ms: Option<u64>,
    /// Whether the running ingest leaves it out.
    is_refused: AtomicBool,
}

/// The contents of a buffer while an ingest runs. Its shard has it too, to stall the writers of its keys.
#[derive(Debug)]
pub(crate) struct IngestPart {
    pub(crate) shard: usize,
    pub(crate) entries: Vec<IngestEntry>,
    pub(crate) drops: u64,
    /// Whether no later ingest is expected to bring keys of the partition.
    pub(crate) is_last: bool,
}

/// The tables that some ingests have written, for [`crate::Engine::scan_except`].
#[derive(Clone, Default)]
pub struct IngestedTables(pub(crate) Replacements);

impl IngestBuffer {
    /// An empty buffer for the keys of `partition`.
    #[must_use]
    pub fn new(partition: PartitionId) -> IngestBuffer {
        IngestBuffer { partition, entries: Vec::new(), bytes: 0, drops: 0, is_last: false }
    }

    /// The partition of its keys.
    #[must_use]
    pub fn partition(&self) -> PartitionId {
        self.partition
    }

    /// The memory that its entries take.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether it has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Declares that no more keys of the partition will follow, so that a table may continue with the next one.
    pub fn mark_last(&mut self) {
        self.is_last = true;
    }

    /// Returns the entries in key order.
    #[must_use]
    pub fn into_entries(self) -> Vec<IngestEntry> {
        self.entries
    }

    pub(crate) fn ends_before(&self, key: &[u8]) -> bool {
        self.entries.last().is_none_or(|last| last.key() < key)
    }

    /// Appends a draft whose key [`IngestBuffer::ends_before`] accepts. `drops` is how often ranges have been dropped.
    pub(crate) fn push(&mut self, draft: Draft<'_>, drops: u64) {
        if self.entries.is_empty() {
            self.drops = drops;
        }
        let due_ms = draft.due_ms();
        let (bytes, delta) = draft.into_entry();
        self.append(IngestEntry { bytes, delta, due_ms, is_refused: AtomicBool::new(false) });
    }

    fn append(&mut self, entry: IngestEntry) {
        self.bytes += entry.bytes.len() as u64 + ENTRY_OVERHEAD;
        self.entries.push(entry);
    }

    /// Moves the entries out.
    pub(crate) fn take_part(&mut self) -> IngestPart {
        self.bytes = 0;
        let entries = std::mem::take(&mut self.entries);
        IngestPart { shard: usize::from(self.partition.0), entries, drops: self.drops, is_last: self.is_last }
    }

    /// Takes back the entries of `part` that are not stored: the refused ones if it `was_installed`, otherwise all.
    pub(crate) fn put_back(&mut self, part: IngestPart, was_installed: bool) {
        for entry in part.entries.into_iter().filter(|entry| !was_installed || !entry.is_accepted()) {
            self.append(IngestEntry { is_refused: AtomicBool::new(false), ..entry });
        }
    }
}

impl IngestEntry {
    /// The key.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        split_entry(&self.bytes).0
    }

    /// The record.
    #[must_use]
    pub fn record(&self) -> &[u8] {
        split_entry(&self.bytes).1
    }

    /// Leaves the entry out of the running ingest. Its key can be written from now on.
    pub(crate) fn refuse(&self) {
        self.is_refused.store(true, Ordering::Relaxed);
    }

    fn is_accepted(&self) -> bool {
        !self.is_refused.load(Ordering::Relaxed)
    }
}

impl IngestPart {
    /// The entries that have not been refused.
    pub(crate) fn accepted(&self) -> impl DoubleEndedIterator<Item = &IngestEntry> {
        self.entries.iter().filter(|entry| entry.is_accepted())
    }

    /// The first and the last of their keys.
    pub(crate) fn bounds(&self) -> Option<(&[u8], &[u8])> {
        Some((self.accepted().next()?.key(), self.accepted().next_back()?.key()))
    }

    /// What they add to the key counts.
    pub(crate) fn key_counts(&self) -> KeyCounts {
        let mut counts = KeyCounts::default();
        self.accepted().for_each(|entry| counts.apply(SlotDb::from_key(entry.key()), &entry.delta));
        counts
    }

    /// Whether `key` is one of their keys.
    #[cold]
    pub(crate) fn has_key(&self, key: &[u8]) -> bool {
        self.entries.binary_search_by(|entry| entry.key().cmp(key)).is_ok_and(|index| self.entries[index].is_accepted())
    }
}

impl IngestedTables {
    /// Adds the tables of another ingest.
    pub fn extend(&mut self, other: &IngestedTables) {
        self.0.extend(other.0.keys().map(|number| (*number, Vec::new())));
    }
}
