//! Writes the readable entries of corrupt tables to new ones, which replace them in one manifest edit.

use std::path::Path;
use std::sync::Arc;

use annulus_base::types::Lsn;

use crate::error::Error;
use crate::manifest::{ManifestEdit, PlacedTable};
use crate::table::{Compression, Table, TableFile, table_path, verify};
use crate::table_set::{LiveManifest, TableSet};
use crate::types::ScanRange;
use crate::view::Replacements;

/// New tables that are not in the manifest yet. Dropping this removes their files.
pub(crate) struct RewrittenTables {
    set: TableSet,
    corrupt: Vec<PlacedTable>,
    edit: ManifestEdit,
    pub(crate) replacements: Replacements,
}

impl RewrittenTables {
    pub(crate) fn new(set: &TableSet) -> RewrittenTables {
        let (edit, replacements) = (ManifestEdit::default(), Replacements::new());
        RewrittenTables { set: set.clone(), corrupt: Vec::new(), edit, replacements }
    }

    /// Rewrites the table at `path`, unless it is no longer live. Returns key ranges that contain its lost entries.
    pub(crate) fn add(&mut self, path: &Path) -> Result<Vec<ScanRange>, Error> {
        let shared = &*self.set.shared;
        let is_wanted = |placed: &&PlacedTable| table_path(&shared.context.dir, placed.info.number) == path;
        let found = shared.manifest.lock().state.tables.values().find(is_wanted).cloned();
        let Some(old) = found else { return Ok(Vec::new()) };
        shared.manifest.lock().repaired.insert(old.info.number);
        let mut writer = shared.run_writer((old.level, Compression::Zstd(1)), old.info.age());
        let report = verify(&*shared.context.disk, path, &mut |key, value| match key >= old.info.first.as_slice() {
            true => writer.add(key, value),
            false => Ok(()),
        })?;
        let mut tables = Vec::new();
        for info in writer.finish()? {
            let file = Arc::new(TableFile::new(&shared.context, info.number, info.bytes));
            tables.push(Arc::new(Table { info: info.clone(), file }));
            self.edit.added.push(PlacedTable { level: old.level, run: old.run, info });
        }
        let lost = report.lost_ranges(&old.info);
        self.replacements.insert(old.info.number, tables);
        self.edit.removed.push(old.info.number);
        self.corrupt.push(old);
        Ok(lost)
    }

    pub(crate) fn max_lsn(&self) -> Lsn {
        self.corrupt.iter().map(|table| table.info.max_lsn).max().unwrap_or(Lsn(0))
    }

    /// Replaces the corrupt tables. Returns `false` and changes nothing if compaction has moved, trimmed or removed one.
    pub(crate) fn commit(&mut self) -> Result<bool, Error> {
        let is_unchanged = |manifest: &LiveManifest| {
            self.corrupt.iter().all(|old| {
                let place = |it: &PlacedTable| (it.level, it.run, it.info.first.clone());
                manifest.state.tables.get(&old.info.number).map(place) == Some(place(old))
            })
        };
        self.replacements.clear();
        let edit = std::mem::take(&mut self.edit);
        if self.corrupt.is_empty() { Ok(true) } else { self.set.shared.commit_if(edit, &is_unchanged) }
    }
}

impl Drop for RewrittenTables {
    fn drop(&mut self) {
        self.replacements.clear();
        self.set.shared.discard(&self.edit);
        // A repair that has not replaced its tables is repeated from the start.
        let mut manifest = self.set.shared.manifest.lock();
        let LiveManifest { repaired, state, .. } = &mut *manifest;
        repaired.retain(|number| !state.tables.contains_key(number));
    }
}
