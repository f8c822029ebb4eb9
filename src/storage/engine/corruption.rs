//! Tracks corrupt SSTables, so that operators learn of corruption early, whichever operation finds it.
//!
//! A corrupt table does not stop the engine: reads that need the corrupt part fail, and everything else continues.
//! Writes are rejected, with the reason, only when the table blocks compaction for so long that they would stall.
//!
//! A caller that can restore the lost keys from elsewhere replaces the table with its readable entries; see `repair`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::engine::due_damage::DueDamage;
use crate::engine::{Engine, EngineShared};
use crate::error::Error;
use crate::run::Run;
use crate::table::verify;
use crate::types::ScanRange;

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
    pub(super) repair_lock: Mutex<()>,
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
        let (corrupt, view) = (self.shared.corrupt_tables.errors.lock().clone(), self.shared.view());
        let mut ranges = Vec::new();
        for table in view.runs().flat_map(Run::tables).filter(|table| corrupt.contains_key(table.file.path())) {
            let report = verify(&*self.shared.env.disk, table.file.path(), &mut |_, _| Ok(()))?;
            ranges.extend(report.lost_ranges(&table.info));
        }
        Ok(ranges)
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
