//! The `Cursor` trait: iteration in key order over memtables, SSTables and merges of them.
//!
//! Invariant: the keys of a cursor are strictly ascending, so a key appears once per source.
//!
//! Cursors cannot seek or move backwards; each is created for its range.

use crate::error::Error;

/// An iterator over entries in ascending key order. It starts before its first entry.
pub(crate) trait Cursor: Send {
    /// Moves to the next entry, or returns `false` at the end. Must not be called again after `false`, nor after an error unless it
    /// reads a single table.
    ///
    /// # Errors
    /// If a file could not be read or is corrupt.
    fn advance(&mut self) -> Result<bool, Error>;

    /// Key of the current entry.
    fn key(&self) -> &[u8];

    /// Value of the current entry.
    fn value(&self) -> &[u8];
}
