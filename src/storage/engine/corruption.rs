//! Tracks corrupt SSTables, so that operators learn of corruption early, whichever operation finds it.
//!
//! A corrupt table does not stop the engine: reads that need the corrupt part fail, and everything else continues.
//! Writes are rejected, with the reason, only when the table blocks compaction for so long that they would stall.
//!
//! A caller that can restore the lost keys from elsewhere replaces the table with its readable entries; see `repair`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{FairMutex, Mutex};

use crate::engine::due_damage::DueDamage;
use crate::engine::{Engine, EngineShared, VisitEntry};
use crate::error::Error;
use crate::run::Run;
use crate::table::{Table, verify};
use crate::types::{Read, ScanLimit, ScanRange, TableDamage};
use crate::view::Replacements;

/// Maximum number of files tracked.
const MAX_FILES: usize = 1000;

/// The corrupt tables found since startup.
#[derive(Debug, Default)]
pub(crate) struct CorruptTables {
    /// The first error for each file.
    pub(super) errors: Mutex<BTreeMap<PathBuf, String>>,
    /// The unreadable table that blocks the only remaining compactions.
    blocking_table: Mutex<Option<PathBuf>>,
    pub(super) due: Mutex<DueDamage>,
    /// Held while corrupt tables are rewritten and replaced.
    pub(super) repair_lock: FairMutex<()>,
}

impl EngineShared {
    /// Records the file that `error` refers to.
    #[cold]
    pub(crate) fn record_corruption(&self, error: &Error) {
        let Some(path) = error.unreadable_path() else { return };
        let mut found = self.corrupt_tables.errors.lock();
        if found.len() < MAX_FILES && !found.contains_key(path) {
            found.insert(path.to_owned(), error.to_string());
            drop(found);
            self.record_error(error);
        }
    }

    /// Records the table that blocks compaction, or `None` if there is none.
    pub(crate) fn set_blocking_table(&self, path: Option<&Path>) {
        *self.corrupt_tables.blocking_table.lock() = path.map(Path::to_owned);
    }

    /// The error for writes that are stalled on a blocked compaction.
    pub(crate) fn blocked_error(&self) -> Option<Error> {
        let is_behind = self.wal.with_buffer(|buffer| buffer.stall_causes().tables_behind);
        let path = self.corrupt_tables.blocking_table.lock().clone().filter(|_| is_behind)?;
        Some(Error::Blocked { path })
    }
}

impl Engine {
    /// Reads the corrupt tables, and returns key ranges that contain what their repair would lose. Blocks, so call it
    /// only on the pool.
    ///
    /// # Errors
    /// A table cannot be opened.
    pub fn damaged_ranges(&self) -> Result<Vec<ScanRange>, Error> {
        Ok(self.verify_corrupt_tables(&mut |_, _| ())?.into_iter().flat_map(|table| table.lost).collect())
    }

    /// Reads the corrupt tables, and passes their readable entries to `visit`. Blocks, so call it only on the pool.
    ///
    /// # Errors
    /// A table cannot be opened.
    pub fn verify_corrupt_tables(&self, visit: VisitEntry<'_>) -> Result<Vec<TableDamage>, Error> {
        let corrupt = self.shared.corrupt_tables.errors.lock().clone();
        let view = self.shared.view();
        let mut damage = Vec::new();
        for table in view.runs().flat_map(Run::tables).filter(|table| corrupt.contains_key(table.file.path())) {
            let report = verify(&*self.shared.env.disk, table.file.path(), &mut |key, value| {
                visit(key, value);
                Ok(())
            })?;
            damage.push(TableDamage {
                table: table.info.number,
                lost: report.lost_ranges(&table.info),
                max_lsn: table.info.max_lsn,
                is_metadata_corrupt: report.is_metadata_corrupt,
            });
        }
        Ok(damage)
    }

    /// Like [`Engine::scan`], as if the `corrupt` tables did not exist. So it may yield entries that those supersede.
    ///
    /// # Errors
    /// Another table could not be read.
    pub fn scan_without(
        &self,
        corrupt: &[TableDamage],
        range: &ScanRange,
        limit: ScanLimit,
        visit: VisitEntry<'_>,
    ) -> Result<Option<Vec<u8>>, Error> {
        let left_out: Replacements = corrupt.iter().map(|damage| (damage.table, Vec::new())).collect();
        self.scan_replacing(range, limit, &left_out, visit)
    }

    /// Like [`Engine::scan`], for a range that lies within a lost range of each `corrupt` table. It leaves out the keys
    /// that a point read cannot find without a corrupt block, and so yields only current entries.
    ///
    /// # Errors
    /// Another table could not be read.
    pub fn scan_lost_range(
        &self,
        corrupt: &[TableDamage],
        range: &ScanRange,
        limit: ScanLimit,
        visit: VisitEntry<'_>,
    ) -> Result<Option<Vec<u8>>, Error> {
        let mut keys = BTreeSet::new();
        let next = self.scan_without(corrupt, range, limit, &mut |key, _| _ = keys.insert(key.to_vec()))?;
        let page = range.from.as_slice()..next.as_deref().unwrap_or(&range.to);
        for lost in corrupt.iter().flat_map(|damage| &damage.lost) {
            let ends = [lost.from.as_slice(), lost.to.strip_suffix(&[0]).unwrap_or(&lost.to)];
            keys.extend(ends.into_iter().filter(|key| page.contains(key)).map(<[u8]>::to_vec));
        }
        let view = self.shared.view();
        let is_corrupt = |table: &&Arc<Table>| corrupt.iter().any(|damage| damage.table == table.info.number);
        let paths = Vec::from_iter(view.runs().flat_map(Run::tables).filter(is_corrupt).map(|table| table.file.path()));
        for key in keys {
            match self.read_blocking(&key) {
                Ok(Some(value)) => visit(&key, &value),
                Ok(None) => {}
                Err(error) if error.unreadable_path().is_some_and(|path| paths.contains(&path)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(next)
    }

    fn read_blocking(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let mut fetched = Vec::new();
        let mut value = None;
        while let Read::Cold = self.read(key, fetched.first(), &mut |found| value = found.map(<[u8]>::to_vec))? {
            fetched = self.fetch(&mut vec![key.to_vec()])?;
        }
        Ok(value)
    }

    /// One message, including the file, for each live table that could not be read since startup.
    #[must_use]
    pub fn damage(&self) -> Vec<String> {
        let found = self.shared.corrupt_tables.errors.lock();
        if found.is_empty() {
            return Vec::new();
        }
        let view = self.shared.view();
        let tables = view.runs().flat_map(Run::tables);
        tables.filter_map(|table| found.get(table.file.path()).cloned()).collect()
    }
}
