//! Reads the entries of a store that no process has open, without changing any file.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use annulus_env::{Disk, FileLock};

use crate::error::Error;
use crate::manifest::ManifestState;
use crate::offline::inspection::lock_to_read;
use crate::offline::salvage::assess::Assessment;
use crate::table::TableContext;
use crate::table_set::build_view;
use crate::view::TableView;

const CACHE_BYTES: u64 = 8 << 20;
const OPEN_TABLES: usize = 128;

/// A callback that receives a key and its record, and may fail.
type TryVisitEntry<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<(), Error>;

/// The newest entry of each key.
pub struct StoreContents {
    pub(super) tables: TableView,
    logged: BTreeMap<Vec<u8>, Vec<u8>>,
    _lock: Option<Box<dyn FileLock>>,
}

/// Creates what the tables in `dir` need to be read and written without an engine.
pub(super) fn table_context(disk: &Arc<dyn Disk>, dir: &Path) -> Arc<TableContext> {
    TableContext::new(Arc::clone(disk), dir.to_owned(), CACHE_BYTES, OPEN_TABLES)
}

impl StoreContents {
    /// Opens the store in `dir`, in which [`crate::inspect`] has found no damage. Its WAL is read into memory.
    ///
    /// # Errors
    /// As [`crate::inspect`].
    pub fn open(disk: &Arc<dyn Disk>, dir: &Path) -> Result<StoreContents, Error> {
        let lock = lock_to_read(&**disk, dir)?;
        let found = Assessment::of_intact(&**disk, dir)?;
        let mut logged = BTreeMap::new();
        found.visit_wal(&**disk, dir, &mut |write| drop(logged.insert(write.key.to_vec(), write.value.to_vec())))?;
        let tables = found.tables.into_iter().map(|placed| (placed.info.number, placed)).collect();
        let state = ManifestState { tables, drops: found.drops, ..ManifestState::default() };
        Ok(StoreContents { logged, _lock: lock, ..StoreContents::of_tables(&state, &table_context(disk, dir))? })
    }

    pub(super) fn of_tables(state: &ManifestState, context: &Arc<TableContext>) -> Result<StoreContents, Error> {
        let tables = build_view(state, context)?;
        Ok(StoreContents { tables, logged: BTreeMap::new(), _lock: None })
    }

    /// Returns the record of `key`.
    ///
    /// # Errors
    /// A table could not be read.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        match self.logged.get(key) {
            Some(value) => Ok(Some(value.clone())),
            None => Ok(self.tables.get(key)?.map(|value| value.to_vec())),
        }
    }

    /// Passes every key and its record to `visit`, in no particular order.
    ///
    /// # Errors
    /// A table could not be read, or `visit` has failed.
    pub fn for_each(&self, visit: TryVisitEntry<'_>) -> Result<(), Error> {
        let mut cursor = self.tables.cursor(&[], &[u8::MAX; 3]);
        while cursor.advance()? {
            if !self.logged.contains_key(cursor.key()) {
                visit(cursor.key(), cursor.value())?;
            }
        }
        self.logged.iter().try_for_each(|(key, value)| visit(key, value))
    }
}
