//! Damage in the [due index](crate::engine::due_index), whose entries the owner can add again from its records.
//!
//! Readers of the index *skip* a table that they cannot read. A table that has lost nothing else is also replaced, so
//! that it does not block compaction.
//!
//! Invariant: a table is skipped before it is replaced. The owner thus learns of every loss from
//! [`Engine::skipped_due_tables`], and can record it durably while a restart would still find the damage.

use std::collections::BTreeSet;
use std::path::PathBuf;

use crate::cursor::Cursor;
use crate::engine::{DueEntry, Engine, EngineShared};
use crate::error::Error;
use crate::table::{KeyBounds, verify};
use crate::table_set::RewrittenTables;
use crate::types::ScanRange;
use crate::view::{Replacements, TableView};

/// The corrupt tables that have entries of the index.
#[derive(Debug, Default)]
pub(crate) struct DueDamage {
    skipped: BTreeSet<PathBuf>,
    /// Those that were read to find out what they have lost.
    examined: BTreeSet<PathBuf>,
    /// Those that have lost only entries of the index, and are not replaced yet.
    replaceable: BTreeSet<PathBuf>,
}

fn is_in_index(lost: &[ScanRange]) -> bool {
    let index = DueEntry::range();
    !lost.is_empty() && lost.iter().all(|range| index.from <= range.from && range.to <= index.to)
}

impl Engine {
    /// The number of tables whose entries have gone missing from the due index since the engine was opened.
    #[must_use]
    pub fn skipped_due_tables(&self) -> usize {
        self.shared.corrupt_tables.due.lock().skipped.len()
    }

    /// Reads each newly found corrupt table with entries of the due index, and skips it if it has lost only those.
    /// Blocks, so call it only on the pool.
    ///
    /// # Errors
    /// A table cannot be opened. It is not examined again.
    pub fn examine_due_tables(&self) -> Result<(), Error> {
        let (shared, corrupt) = (&*self.shared, &self.shared.corrupt_tables);
        if corrupt.errors.lock().is_empty() {
            return Ok(());
        }
        let (view, index) = (shared.view(), DueEntry::range());
        for table in view.runs().flat_map(|run| run.overlapping(KeyBounds { from: &index.from, to: Some(&index.to) })) {
            let path = table.file.path();
            let is_corrupt = corrupt.errors.lock().contains_key(path);
            if is_corrupt
                && corrupt.due.lock().examined.insert(path.to_owned())
                && is_in_index(&verify(&*shared.env.disk, path, &mut |_, _| Ok(()))?.lost_ranges(&table.info))
            {
                let mut damage = corrupt.due.lock();
                damage.skipped.insert(path.to_owned());
                damage.replaceable.insert(path.to_owned());
            }
        }
        Ok(())
    }

    /// Replaces a table that [`Engine::examine_due_tables`] has skipped with its readable entries, after an fsync of the WAL.
    /// Does nothing while the disk is full, or another repair runs. Blocks, so call it only on the pool.
    ///
    /// # Errors
    /// The disk failed. The table stays, and is not tried again.
    pub fn replace_due_table(&self) -> Result<(), Error> {
        let (shared, corrupt) = (&*self.shared, &self.shared.corrupt_tables);
        if corrupt.due.lock().replaceable.is_empty() || self.check_space().is_err() {
            return Ok(());
        }
        let Some(_one) = corrupt.repair_lock.try_lock() else { return Ok(()) };
        let Some(path) = corrupt.due.lock().replaceable.pop_first() else { return Ok(()) };
        let mut tables = RewrittenTables::new(&shared.tables);
        // The table may have decayed further.
        if !is_in_index(&tables.add(&path)?) {
            return Ok(());
        }
        shared.sync_wal()?;
        if tables.commit()? {
            corrupt.errors.lock().remove(&path);
            shared.wakers.get().inspect(|wakes| wakes.compaction.wake());
            tracing::warn!(table = %path.display(), "replaced an SSTable in which only the expiry index was damaged");
        } else {
            corrupt.due.lock().replaceable.insert(path);
        }
        Ok(())
    }
}

impl EngineShared {
    /// A cursor over a part of the index, without the skipped tables.
    pub(super) fn due_cursor(&self, view: &TableView, from: &[u8], to: &[u8]) -> Box<dyn Cursor> {
        let paths = self.corrupt_tables.due.lock().skipped.clone();
        let tables = view.runs().flat_map(|run| run.overlapping(KeyBounds { from, to: Some(to) }));
        let skipped = tables.filter(|table| paths.contains(table.file.path()));
        let replacements: Replacements = skipped.map(|table| (table.info.number, Vec::new())).collect();
        view.cursor_replacing(from, to, &replacements)
    }

    /// Skips the table that a reader of the index has failed to read.
    pub(super) fn skip_due_table(&self, error: &Error) {
        self.corrupt_tables.due.lock().skipped.extend(error.unreadable_path().map(PathBuf::from));
    }
}
