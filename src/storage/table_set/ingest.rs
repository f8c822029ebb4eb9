//! Writes the tables of an ingest, and places them.
//!
//! No other table has an ingested key, so the order of runs does not matter and any run with room will do. A table goes to
//! the deepest level if it overlaps nothing there, and then compaction need not rewrite it. Otherwise it goes to level 0.

use std::sync::Arc;

use crate::error::Error;
use crate::filter::Filter;
use crate::ingest::{IngestPart, IngestedTables};
use crate::key_counts::{self, SavedCounts};
use crate::manifest::{ManifestEdit, PlacedTable, counts_path, read_counts};
use crate::range_drop::TableAge;
use crate::saved_hashes::SavedHashes;
use crate::table::{Compression, RunWriter, TableInfo};
use crate::table_set::TableSet;
use crate::view::TableView;

/// Each pass of level 1 rewrites level 2, so ingested tables go below that.
const FIRST_DEEP_LEVEL: usize = 3;

impl TableSet {
    /// Writes and syncs the accepted entries of `parts`, which ascend. The tables get the LSN of the last flush.
    pub(crate) fn write_ingest(&self, parts: &[Arc<IngestPart>], filter: &dyn Filter) -> Result<RunWriter, Error> {
        let view = self.view();
        let level = deep_level(&view);
        let age = TableAge { max_lsn: self.flushed_to(), cleaned: 0 };
        let mut writer = self.shared.run_writer((level as u8, Compression::Zstd(1)), age);
        // The last key so far, if its table has room in the deep level.
        let mut deep_end = None;
        // Whether a later ingest needs room after that key.
        let mut needs_gap = false;
        for part in parts {
            if let Some((first, last)) = part.bounds() {
                let is_deep = has_room(&view, level, first, last);
                let continues_table = deep_end.map_or(!is_deep, |end| !needs_gap && has_room(&view, level, end, last));
                if !continues_table {
                    writer.end_table()?;
                }
                part.accepted()
                    .try_for_each(|entry| writer.add_counting_expiring(entry.key(), entry.record(), filter))?;
                deep_end = is_deep.then_some(last);
                needs_gap = false;
            }
            needs_gap |= !part.is_last;
        }
        writer.end_table()?;
        Ok(writer)
    }

    /// Reads the key counts of the last flush. There must have been one, and none may end meanwhile.
    pub(crate) fn saved_counts(&self) -> Result<SavedCounts, Error> {
        let number = self.shared.manifest.lock().state.key_counts.unwrap_or_default();
        let path = counts_path(&self.shared.context.dir, number);
        let bytes = read_counts(&*self.shared.context.disk, &path)?;
        key_counts::decode(&bytes).ok_or_else(|| Error::corrupt(&path, 0, key_counts::INVALID_COUNTS))
    }

    /// Installs the tables of `writer` together with the encoded `counts` and the `hashes`, which replace those of the last flush. Returns
    /// `None`, and changes nothing, if a compaction has just taken the place of a table.
    pub(crate) fn commit_ingest(
        &self,
        writer: RunWriter,
        counts: &[u8],
        hashes: &SavedHashes,
    ) -> Result<Option<IngestedTables>, Error> {
        let shared = &*self.shared;
        let tables = writer.finish()?;
        let ingested = IngestedTables(tables.iter().map(|info| (info.number, Vec::new())).collect());
        let number = shared.next_number();
        let written = shared.write_counts(number, counts, hashes);
        let edit = ManifestEdit { added: self.place(tables), key_counts: Some(number), ..ManifestEdit::default() };
        written.inspect_err(|_| shared.discard(&edit))?;
        Ok(shared.commit(edit)?.then_some(ingested))
    }

    fn place(&self, tables: Vec<TableInfo>) -> Vec<PlacedTable> {
        let view = self.view();
        let level = deep_level(&view);
        let (deep, upper): (Vec<_>, Vec<_>) =
            tables.into_iter().partition(|info| has_room(&view, level, &info.first, &info.last));
        // Compaction counts runs, so those of ingests must not be smaller than those of flushes.
        let newest = view.levels[0].first().filter(|run| {
            run.bytes() < self.shared.options.memtable_bytes * 3 / 4
                && upper.iter().all(|info| !run.overlaps(&info.first, &info.last))
        });
        let run = newest.map_or_else(|| self.shared.next_number(), |run| run.number());
        let deep = deep.into_iter().map(|info| PlacedTable { level: level as u8, run: 0, info });
        deep.chain(upper.into_iter().map(|info| PlacedTable { level: 0, run, info })).collect()
    }
}

fn deep_level(view: &TableView) -> usize {
    view.levels.iter().rposition(|runs| !runs.is_empty()).unwrap_or(0).max(FIRST_DEEP_LEVEL)
}

/// Whether no table of `level` overlaps the keys from `first` to `last`.
fn has_room(view: &TableView, level: usize, first: &[u8], last: &[u8]) -> bool {
    view.levels[level].iter().all(|run| !run.overlaps(first, last))
}
