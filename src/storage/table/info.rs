//! A table's metadata as stored in the manifest, and its handle in a view.
//!
//! Invariant: `first` may be above the file's smallest key; it hides the keys that compaction has already moved down.
//!
//! Bounds of long keys are shortened (see `bounds`) and then lie slightly outside the keys.

use std::sync::Arc;

use annulus_base::types::Lsn;

use crate::range_drop::TableAge;
use crate::table::reader::TableFile;

/// The metadata of a table that is known without opening it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TableInfo {
    /// The file number, which is never reused.
    pub(crate) number: u64,
    /// Length of the file.
    pub(crate) bytes: u64,
    /// Number of keys in the file.
    pub(crate) keys: u64,
    /// Approximate bytes of entries that the compaction filter will eventually drop.
    pub(crate) expiring_bytes: u64,
    /// Upper bound on the LSNs of its entries.
    pub(crate) max_lsn: Lsn,
    /// Number of the newest range drop that was applied when it was written.
    pub(crate) cleaned: u64,
    /// Inclusive lower bound of its live keys.
    pub(crate) first: Vec<u8>,
    /// Inclusive upper bound of its keys.
    pub(crate) last: Vec<u8>,
}

impl TableInfo {
    /// Its age relative to range drops.
    #[inline]
    pub(crate) fn age(&self) -> TableAge {
        TableAge { max_lsn: self.max_lsn, cleaned: self.cleaned }
    }
}

/// A table in a view.
#[derive(Clone)]
pub(crate) struct Table {
    pub(crate) info: TableInfo,
    pub(crate) file: Arc<TableFile>,
}
