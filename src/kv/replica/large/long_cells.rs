//! Access to cells from the thread of a long command or a script, on a standalone node.

use std::sync::Arc;

use annulus_base::types::Lsn;
use annulus_storage as storage;
use annulus_storage::{EditStaged, ExclusiveLock, Fetched, Read, Update};

use crate::replica::cells::{Cells, ExclusiveCells, ReadFn, UpdateFn};
use crate::replica::gc::chunks::SparedSet;
use crate::replica::large::build::{BuildScope, ChunkSource, chunk_range};
use crate::replica::large::chunk_store::ChunkWrites;
use crate::replica::large::rewrite::Rewrite;
use crate::replica::large::uploads::UploadId;
use crate::replica::large::{CellAccess, ChunkReads, LargeError};
use crate::replica::{ExclusiveTxn, Failure, Replica, Upload, upload_lost};

/// The cells under an exclusive lock, whose holder may wait for the disk.
pub(in crate::replica) struct LongCells<'a> {
    pub(in crate::replica) replica: &'a Replica,
    pub(in crate::replica) cells: ExclusiveCells<'a>,
    pub(in crate::replica) txn: &'a ExclusiveTxn,
}

impl Cells for LongCells<'_> {
    const IS_STAGED: bool = true;

    fn edit_staged(&mut self, key: &[u8], edit: EditStaged<'_>) {
        self.cells.edit_staged(key, edit);
    }

    fn read(&mut self, key: &[u8], visit: ReadFn<'_>) -> Result<Read, storage::Error> {
        self.cells.read(key, visit)
    }

    fn update(&mut self, key: &[u8], change: UpdateFn<'_>) -> Result<Update, storage::Error> {
        self.cells.update(key, change)
    }
}

impl ChunkReads for LongCells<'_> {
    /// Waits for the disk, because the operation would have to start again after a fetch.
    fn read_chunk(&mut self, cell: &[u8], _: &[Fetched], visit: ReadFn<'_>) -> Result<Read, storage::Error> {
        let mut fetched = Vec::new();
        loop {
            match self.cells.read_chunk(cell, &fetched, visit)? {
                Read::Cold => fetched = self.replica.engine.fetch(&mut vec![cell.to_vec()])?,
                done => return Ok(done),
            }
        }
    }
}

impl CellAccess for LongCells<'_> {
    fn is_exclusive(&self) -> bool {
        self.cells.is_exclusive()
    }

    fn put_chunk(&mut self, cell: Vec<u8>, record: &[u8], keys: i8) {
        self.cells.put_chunk(cell, record, keys);
    }

    fn build_scope(&mut self) -> Option<&mut dyn BuildScope> {
        Some(self)
    }

    fn write_ahead(&mut self, key: &[u8], header: &mut [u8], chunks: &mut ChunkWrites) {
        if !self.allows_builds() {
            return;
        }
        let changes: Vec<_> = chunks.changed.iter().map(|(number, (_, chunk))| (*number, chunk.as_deref())).collect();
        match self.replica.large().rewrite(key, Some(self.cells.lock), chunks.kind, header, &changes) {
            Rewrite::InPlace => return,
            Rewrite::Unneeded => {}
            Rewrite::Done(set) => self.txn.keep(Arc::new(set)),
        }
        chunks.changed.clear();
    }
}

impl BuildScope for LongCells<'_> {
    /// After such a flush, no key has chunks and no upload exists, so nothing needs a build.
    fn allows_builds(&self) -> bool {
        !self.txn.drops_all_chunks()
    }

    fn check_space(&self, _: &[u8]) -> Result<(), Failure> {
        Ok(self.replica.engine.check_space()?)
    }

    fn source_record(&mut self, cell: &[u8]) -> Result<(Vec<u8>, Lsn), LargeError> {
        let mut record = Vec::new();
        match self.read_chunk(cell, &[], &mut |found| record.extend_from_slice(found.unwrap_or_default()))? {
            Read::Done(position) => Ok((record, position)),
            Read::Cold => Err(LargeError::Cold),
        }
    }

    fn open_source(&mut self, cell: &[u8], chunk_set: u64) -> Option<ChunkSource> {
        let mut source = ChunkSource::new(cell, chunk_set);
        let range = chunk_range(cell, chunk_set, i64::MIN..=i64::MAX);
        self.cells.lock.scan_staged(&range, &mut |cell, chunk| source.replace(cell, chunk));
        Some(source)
    }

    fn remote_upload(&mut self, _: &[u8], _: UploadId) -> Result<Option<Arc<Upload>>, Failure> {
        Err(upload_lost())
    }

    fn exclusive_lock(&self) -> Option<&ExclusiveLock> {
        Some(self.cells.lock)
    }

    fn keep(&mut self, _: &[u8], set: Arc<SparedSet>) {
        self.txn.keep(set);
    }
}
