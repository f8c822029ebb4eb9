//! Writes the chunks that an operation has changed, together with the cell of their key.
//!
//! Invariant: nothing is written until it is certain that everything can be.

use annulus_base::types::ValueKind;

use crate::replica::apply::{Applied, check_pair_size};
use crate::replica::cell_op::CellOp;
use crate::replica::key::chunk_key;
use crate::replica::large::chunk_store::ChunkWrites;
use crate::replica::large::{CELL_OVERHEAD_BYTES, CHUNK_TOMBSTONE, CellAccess, LargeError};
use crate::replica::{Failure, LargeStore};

impl LargeStore {
    /// Writes the key's cell with `step`, and then its chunks.
    pub(super) fn write_large<S: CellAccess>(
        &self,
        mut op: CellOp<'_, S>,
        written: ChunkWrites,
        step: impl FnOnce(&mut CellOp<'_, S>) -> Result<Applied, Failure>,
    ) -> Result<Applied, LargeError> {
        let is_list = written.kind == ValueKind::List;
        let cells = chunk_cells(op.cells_and_key().1, written);
        if is_list {
            for (chunk_cell, _, cell) in &cells {
                let bytes = chunk_cell.len() + cell.as_ref().map_or(0, Vec::len);
                check_pair_size(self.max_pair_bytes, bytes.saturating_sub(CELL_OVERHEAD_BYTES))?;
            }
        }
        op.changes_chunks = true;
        let applied = step(&mut op)?;
        if matches!(applied, Applied::Done { .. }) {
            self.put_chunks(op.cells_and_key().0, cells);
        }
        Ok(applied)
    }

    /// Writes changed chunks of one collection, whose key is locked.
    pub(super) fn put_chunks(&self, access: &mut impl CellAccess, cells: Vec<ChunkCell>) {
        self.sources.mark(&cells);
        if access.is_exclusive() {
            self.list_scans.mark_exclusive(&cells, self.scan_time_ms(0));
        } else if self.list_scans.has_any() {
            self.list_scans.mark(&cells, self.scan_time_ms(0));
        }
        for (chunk_cell, keys, cell) in cells {
            access.put_chunk(chunk_cell, cell.as_deref().unwrap_or(CHUNK_TOMBSTONE), keys);
        }
    }
}

/// Returns the cells of the changed chunks.
pub(super) fn chunk_cells(key: &[u8], ChunkWrites { chunk_set, changed, .. }: ChunkWrites) -> Vec<ChunkCell> {
    let mut cells = Vec::with_capacity(changed.len());
    let changed = changed.into_iter().filter(|(_, (was_there, cell))| *was_there || cell.is_some());
    let cell_of = |(number, (was_there, cell)): (i64, (bool, Option<Vec<u8>>))| {
        (chunk_key(key, chunk_set, number), i8::from(cell.is_some()) - i8::from(was_there), cell)
    };
    cells.extend(changed.map(cell_of));
    cells
}

/// A chunk's engine key, the change in the chunk count, and the new contents (`None` if it is deleted).
pub(super) type ChunkCell = (Vec<u8>, i8, Option<Vec<u8>>);
