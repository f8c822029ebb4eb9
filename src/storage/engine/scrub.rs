//! Reads live SSTables only to verify their checksums, so that damage to rarely read data is found in time.

use std::sync::Arc;

use crate::engine::Engine;
use crate::run::Run;
use crate::table::{ChecksumScan, Table};

/// The verification of one SSTable, whose file stays until this is dropped.
pub struct TableScrub {
    table: Arc<Table>,
    scan: Option<ChecksumScan>,
}

impl Engine {
    /// The numbers of the live SSTables, ascending. A later table has a greater number.
    #[must_use]
    pub fn table_numbers(&self) -> Vec<u64> {
        let mut numbers = Vec::from_iter(self.shared.view().runs().flat_map(Run::tables).map(|it| it.info.number));
        numbers.sort_unstable();
        numbers
    }

    /// Begins to verify the SSTable `number`. Returns `None` if it no longer exists.
    #[must_use]
    pub fn scrub_table(&self, number: u64) -> Option<TableScrub> {
        let view = self.shared.view();
        let table = view.runs().flat_map(Run::tables).find(|table| table.info.number == number)?;
        Some(TableScrub { table: Arc::clone(table), scan: None })
    }
}

impl TableScrub {
    /// Verifies about `max_bytes` more, and returns how many. Returns `None` at the end of the table, or at damage,
    /// which [`Engine::damage`] then reports. Blocks, so call it only on the pool.
    pub fn step(&mut self, engine: &Engine, max_bytes: u64) -> Option<u64> {
        let shared = &*engine.shared;
        let queue = shared.tables.context().queue.load_full();
        let step = match &mut self.scan {
            Some(scan) => scan.step(&queue, max_bytes),
            None => ChecksumScan::open(&*shared.env.disk, &queue, self.table.file.path())
                .and_then(|scan| self.scan.insert(scan).step(&queue, max_bytes)),
        };
        step.inspect_err(|error| shared.record_corruption(error)).ok()?
    }
}
