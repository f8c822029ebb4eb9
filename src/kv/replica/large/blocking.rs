//! Reads of cells that wait for the disk instead of reporting a cold cell. For the blocking pool only.

use annulus_base::types::Lsn;
use annulus_storage as storage;
use annulus_storage::{Access, Begin, Engine, Fetched, Read, Transaction, Update};

use crate::replica::cells::{Cells, ReadFn, UpdateFn};
use crate::replica::large::{CellAccess, ChunkReads};
use crate::replica::{Failure, MAX_TXN_BYTES};

/// Read-only access to any cell. No lock is held between two reads.
pub(in crate::replica) struct BlockingCells<'a>(pub(in crate::replica) &'a Engine);

impl<'a> BlockingCells<'a> {
    /// Returns the contents of `cell`, and the LSN that must be durable before they are revealed.
    pub(in crate::replica) fn get(&self, cell: &[u8]) -> Result<(Option<Vec<u8>>, Lsn), storage::Error> {
        let mut found = None;
        let mut fetched = Vec::new();
        loop {
            match self.0.read(cell, fetched.first(), &mut |bytes| found = bytes.map(<[u8]>::to_vec))? {
                Read::Done(position) => return Ok((found, position)),
                Read::Cold => fetched = self.0.fetch(&mut vec![cell.to_vec()])?,
            }
        }
    }

    /// Locks the key `cell`. Returns `None` during a write stall.
    pub(super) fn lock(&self, cell: &'a [u8], access: Access) -> Result<Option<Transaction<'a>>, Failure> {
        let mut fetched = Vec::new();
        loop {
            match self.0.begin(&[cell], &fetched, (access, MAX_TXN_BYTES))? {
                Begin::Ready(transaction) => return Ok(Some(transaction)),
                Begin::Cold => fetched = self.0.fetch(&mut vec![cell.to_vec()])?,
                Begin::Stalled => return Ok(None),
                Begin::Large => return Err(Failure::ReadTooLarge),
            }
        }
    }
}

impl Cells for BlockingCells<'_> {
    fn read(&mut self, key: &[u8], visit: ReadFn<'_>) -> Result<Read, storage::Error> {
        let (found, position) = self.get(key)?;
        visit(found.as_deref());
        Ok(Read::Done(position))
    }

    fn update(&mut self, _: &[u8], _: UpdateFn<'_>) -> Result<Update, storage::Error> {
        Ok(Update::Stalled)
    }
}

impl ChunkReads for BlockingCells<'_> {
    fn read_chunk(&mut self, cell: &[u8], _: &[Fetched], visit: ReadFn<'_>) -> Result<Read, storage::Error> {
        self.read(cell, visit)
    }
}

impl CellAccess for BlockingCells<'_> {
    fn put_chunk(&mut self, _: Vec<u8>, _: &[u8], _: i8) {
        unreachable!("changes to chunks are buffered and written under the key's lock");
    }
}
