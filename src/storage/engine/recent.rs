//! Scans of what was written after an LSN, which skip the older tables.
//!
//! Invariant: such a scan yields only current entries. A table's LSN is that of its newest input, so a deeper table can
//! have a greater one than a table that hides its entries. That table is then read too.

use annulus_base::types::Lsn;

use crate::engine::{Engine, VisitEntry};
use crate::error::Error;
use crate::table::{KeyBounds, TableInfo};
use crate::types::{ScanLimit, ScanRange};
use crate::view::{Replacements, TableView};

impl Engine {
    /// Like [`Engine::scan`], but may leave out entries that were written up to `lsn`.
    ///
    /// # Errors
    /// A table could not be read.
    pub fn scan_after(
        &self,
        lsn: Lsn,
        range: &ScanRange,
        limit: ScanLimit,
        visit: VisitEntry<'_>,
    ) -> Result<Option<Vec<u8>>, Error> {
        if lsn == Lsn(0) {
            return self.scan(range, limit, visit);
        }
        let tables = |view: &TableView, from: &[u8], to: &[u8]| {
            let overlapping = view.runs().map(|run| run.overlapping(KeyBounds { from, to: Some(to) }));
            let runs: Vec<Vec<_>> =
                overlapping.map(|tables| tables.iter().map(|table| &table.info).collect()).collect();
            view.cursor_replacing(from, to, &skipped_tables(&runs, lsn))
        };
        self.scan_with(range, limit, &tables, visit)
    }

    /// Whether `range`, which must lie in one partition, may have an entry that was written after `lsn`. Reads no table.
    #[must_use]
    pub fn may_have_entries_after(&self, lsn: Lsn, range: &ScanRange) -> bool {
        // The memtables come first, because a flush moves entries from them to the tables.
        if self.shared.shard(self.shared.shard_index(&range.from)).lock().has_entries_after(lsn) {
            return true;
        }
        let (view, span) = (self.shared.view(), KeyBounds { from: &range.from, to: Some(&range.to) });
        view.runs().flat_map(|run| run.overlapping(span)).any(|table| lsn == Lsn(0) || table.info.max_lsn > lsn)
    }
}

/// Replaces the tables that need not be read with nothing. `runs` has the newest first.
pub(super) fn skipped_tables(runs: &[Vec<&TableInfo>], lsn: Lsn) -> Replacements {
    let (mut read, mut skipped) = (Vec::<&TableInfo>::new(), Replacements::new());
    for run in runs.iter().rev() {
        let deeper = read.len();
        for &table in run {
            let overlaps = |other: &&TableInfo| other.first <= table.last && table.first <= other.last;
            if table.max_lsn > lsn || read[..deeper].iter().any(overlaps) {
                read.push(table);
            } else {
                skipped.insert(table.number, Vec::new());
            }
        }
    }
    skipped
}

#[cfg(test)]
mod tests {
    use annulus_base::types::Lsn;

    use super::skipped_tables;
    use crate::table::TableInfo;

    #[test]
    fn old_table_is_read_only_if_it_may_hide_an_entry_that_is_read() {
        let table = |number, (first, last), max_lsn| TableInfo {
            number,
            bytes: 1,
            keys: 1,
            expiring_bytes: 0,
            max_lsn: Lsn(max_lsn),
            cleaned: 0,
            first: vec![first],
            last: vec![last],
        };
        let runs = [
            vec![table(1, (0, 1), 5), table(2, (5, 6), 5), table(3, (8, 9), 6)],
            vec![table(4, (3, 5), 5), table(5, (7, 9), 5)],
            vec![table(6, (2, 3), 6), table(7, (4, 9), 5)],
        ];
        let runs = runs.each_ref().map(|run| run.iter().collect::<Vec<_>>());
        assert_eq!(skipped_tables(&runs, Lsn(5)).into_keys().collect::<Vec<_>>(), [1, 5, 7]);
    }
}
