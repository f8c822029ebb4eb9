//! What is left of a table that nobody can read any more: its file, and its blocks in the cache.
//!
//! The cache would keep those for long, for they were in use until a moment ago, and blocks of the tables that take their place would
//! have to be read several times before they may stay.

use std::sync::Arc;

use crate::storage::cache::BlockKey;
use crate::storage::table::part::IndexPart;
use crate::storage::table::reader::{TableContext, table_path};

/// Such a table.
pub(crate) struct Garbage {
    pub(super) number: u64,
    /// The parts of its index that were pinned. Blocks that only others name are pushed out in time.
    pub(super) index: Vec<Arc<IndexPart>>,
}

impl TableContext {
    /// Takes one away: `false` if there is none. An error leaves an orphan, which the next open removes.
    pub(crate) fn sweep(&self) -> bool {
        let Some(Garbage { number, index }) = self.garbage.lock().pop() else { return false };
        for place in index.iter().flat_map(|part| part.items()) {
            self.cache.remove(&BlockKey { table: number, offset: place.offset });
        }
        let _ = self.disk.remove(&table_path(&self.dir, number));
        true
    }
}
