//! Flushes a frozen memtable to level 0, in small steps.
//!
//! Invariant: the tables, the key counts and the WAL replay position become durable in one manifest edit. Nothing takes
//! effect before that edit. Files left by a failed flush are removed by the flush itself or by the next open.

use std::sync::Arc;

use annulus_base::types::Lsn;

use crate::cursor::Cursor;
use crate::error::Error;
use crate::filter::Filter;
use crate::manifest::{ManifestEdit, PlacedTable};
use crate::memtable::ENTRY_OVERHEAD;
use crate::range_drop::TableAge;
use crate::saved_hashes::SavedHashes;
use crate::table::{Compression, RunWriter};
use crate::table_set::{JobProgress, TableSetShared};

/// Bytes of entries that one step writes.
const STEP_BYTES: u64 = 64 << 10;

/// Metadata about the memtable being flushed.
#[derive(Debug)]
pub(crate) struct FlushInfo {
    /// LSN of the newest entry.
    pub(crate) max_lsn: Lsn,
    /// Where WAL replay may start once the flush is durable.
    pub(crate) flushed_to: Lsn,
    /// The WAL generation that ends at `flushed_to`.
    pub(crate) generation: u64,
    /// The encoded key counts as of `flushed_to`.
    pub(crate) key_counts: Vec<u8>,
}

/// A flush in progress.
pub(crate) struct Flush {
    shared: Arc<TableSetShared>,
    filter: Arc<dyn Filter>,
    run: u64,
    entries: Box<dyn Cursor>,
    writer: Option<RunWriter>,
    info: FlushInfo,
    range_hashes: SavedHashes,
    /// What the entries so far took in the memtable.
    memory_bytes: u64,
}

impl Flush {
    pub(crate) fn new(
        shared: &Arc<TableSetShared>,
        (entries, filter): (Box<dyn Cursor>, &Arc<dyn Filter>),
        end: FlushInfo,
    ) -> Self {
        // The run is numbered before its tables, so that level 0 runs are numbered in flush order.
        let run = shared.next_number();
        let age = TableAge { max_lsn: end.max_lsn, cleaned: 0 };
        let writer = shared.run_writer((0, Compression::FAST), age);
        Flush {
            shared: Arc::clone(shared),
            filter: Arc::clone(filter),
            run,
            entries,
            writer: Some(writer),
            info: end,
            range_hashes: SavedHashes::default(),
            memory_bytes: 0,
        }
    }

    /// Writes about 64 KB. Returns `Done` once the entries are durable and in the view; further calls do nothing.
    pub(crate) fn step(&mut self) -> Result<JobProgress, Error> {
        let Some(writer) = &mut self.writer else { return Ok(JobProgress::Done) };
        let mut bytes = 0;
        while bytes < STEP_BYTES {
            if !self.entries.advance()? {
                return self.finish();
            }
            writer.add_counting_expiring(self.entries.key(), self.entries.value(), &*self.filter)?;
            let len = (self.entries.key().len() + self.entries.value().len()) as u64;
            bytes += len;
            self.memory_bytes += len + ENTRY_OVERHEAD;
        }
        Ok(JobProgress::Again)
    }

    /// Replaces [`FlushInfo::key_counts`].
    pub(crate) fn set_key_counts(&mut self, key_counts: Vec<u8>) {
        self.info.key_counts = key_counts;
    }

    /// Sets the hashes that the tables have after the flush.
    pub(crate) fn set_range_hashes(&mut self, hashes: SavedHashes) {
        self.range_hashes = hashes;
    }

    /// The memory of the entries that it has written.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    fn finish(&mut self) -> Result<JobProgress, Error> {
        let Some(writer) = self.writer.take() else { return Ok(JobProgress::Done) };
        let placed = |info| PlacedTable { level: 0, run: self.run, info };
        let added: Vec<PlacedTable> = writer.finish()?.into_iter().map(placed).collect();
        let bytes = added.iter().map(|placed| placed.info.bytes).sum();
        let number = self.shared.next_number();
        let (flushed_to, generation) = (Some(self.info.flushed_to), Some(self.info.generation));
        let edit = ManifestEdit { added, key_counts: Some(number), flushed_to, generation, ..ManifestEdit::default() };
        if let Err(error) = self.shared.write_counts(number, &self.info.key_counts, &self.range_hashes) {
            self.shared.discard(&edit);
            return Err(error);
        }
        let is_committed = self.shared.commit(edit)?;
        assert!(is_committed, "a flush removes no table, and its run is new");
        self.shared.counters().record_flush(self.memory_bytes, bytes);
        Ok(JobProgress::Done)
    }
}
