//! Removes obsolete tables: deletes the file and evicts its blocks from the cache.
//!
//! The cache would otherwise keep those recently used blocks for a long time, and the blocks of the replacement tables
//! would have to be read several times before they stayed cached.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::cache::BlockKey;
use crate::table::meta_block::IndexBlock;
use crate::table::reader::{TableContext, table_path};

/// A table that no view references any more.
pub(crate) struct ObsoleteTable {
    pub(super) number: u64,
    /// Its pinned index blocks. Data blocks listed only in other index blocks age out of the cache.
    pub(super) index: Vec<Arc<IndexBlock>>,
    pub(super) has_cached_records: bool,
}

impl TableContext {
    /// Removes one obsolete table, or returns `false` if there is none. A failure leaves an orphan, which the next open
    /// removes.
    pub(crate) fn remove_obsolete_table(&self) -> bool {
        let Some(ObsoleteTable { number, index, has_cached_records }) = self.obsolete_tables.lock().pop() else {
            return false;
        };
        for handle in index.iter().flat_map(|block| block.items()) {
            let block = BlockKey { table: number, offset: handle.offset };
            self.cache.remove(&block);
            if has_cached_records {
                block.records().for_each(|record| self.cache.remove(&record));
            }
        }
        let _ = self.disk.remove(&table_path(&self.dir, number));
        self.unremoved_tables.fetch_sub(1, Ordering::Release);
        true
    }
}
