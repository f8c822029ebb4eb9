//! Access to a key's cell and its chunks, under a transaction's locks or the exclusive lock.

use annulus_storage as storage;
use annulus_storage::{Fetched, PrefetchHandle, RangeView, Read, Transaction};

use crate::replica::cells::{Cells, ExclusiveCells, ReadFn};
use crate::replica::large::build::BuildScope;
use crate::replica::large::chunk_store::ChunkWrites;

/// Reads chunks. It is used as a trait object, so that the code of large collections is compiled only once.
pub(in crate::replica) trait ChunkReads {
    /// Like [`Transaction::prefetch_index`], where prefetching helps.
    fn prefetch_index(&self, _cell: &[u8]) -> Option<PrefetchHandle> {
        None
    }
    /// Like [`Transaction::prefetch_entry`].
    fn prefetch_entry(&self, _ahead: PrefetchHandle) {}
    /// Returns the chunks of the collection at `cell` that are seen through a private copy, or `None` if the others are
    /// not those of the local store.
    fn private_chunks(&self, _cell: &[u8], _chunk_set: u64) -> Option<Vec<i64>> {
        Some(Vec::new())
    }
    fn read_chunk(&mut self, cell: &[u8], fetched: &[Fetched], see: ReadFn<'_>) -> Result<Read, storage::Error>;
}

/// Extends cell access to the chunks of large collections.
pub(in crate::replica) trait CellAccess: Cells + ChunkReads {
    /// Like [`Transaction::has_size_limit`].
    fn has_size_limit(&self) -> bool {
        true
    }
    /// Whether changes are staged under the exclusive lock, which lets others read meanwhile.
    fn is_exclusive(&self) -> bool {
        false
    }
    /// Writes a chunk's cell. `keys` is the change in the slot's chunk count.
    fn put_chunk(&mut self, cell: Vec<u8>, record: &[u8], keys: i8);
    /// Like [`Transaction::range_view`], where that is possible.
    fn range_view(&mut self, _prefix: Vec<u8>) -> Option<RangeView> {
        None
    }
    /// The transaction, if its operations run on a thread of their own.
    fn build_scope(&mut self) -> Option<&mut dyn BuildScope> {
        None
    }
    /// May store `chunks` before their `header` is written, and then takes them and adjusts the header.
    fn write_ahead(&mut self, _key: &[u8], _header: &mut [u8], _chunks: &mut ChunkWrites) {}
}

impl ChunkReads for Transaction<'_> {
    fn prefetch_index(&self, cell: &[u8]) -> Option<PrefetchHandle> {
        Some(Transaction::prefetch_index(self, cell))
    }

    fn prefetch_entry(&self, ahead: PrefetchHandle) {
        Transaction::prefetch_entry(self, ahead);
    }

    fn read_chunk(&mut self, cell: &[u8], fetched: &[Fetched], visit: ReadFn<'_>) -> Result<Read, storage::Error> {
        self.read_companion(cell, fetched, visit)
    }
}

impl CellAccess for Transaction<'_> {
    fn has_size_limit(&self) -> bool {
        Transaction::has_size_limit(self)
    }

    fn put_chunk(&mut self, cell: Vec<u8>, record: &[u8], keys: i8) {
        self.put_companion(cell, record, keys);
    }

    fn range_view(&mut self, prefix: Vec<u8>) -> Option<RangeView> {
        Some(Transaction::range_view(self, prefix))
    }
}

impl ChunkReads for ExclusiveCells<'_> {
    fn read_chunk(&mut self, cell: &[u8], fetched: &[Fetched], visit: ReadFn<'_>) -> Result<Read, storage::Error> {
        self.lock.read(cell, Fetched::find(fetched, cell), visit)
    }
}

impl CellAccess for ExclusiveCells<'_> {
    fn is_exclusive(&self) -> bool {
        true
    }

    fn put_chunk(&mut self, cell: Vec<u8>, record: &[u8], keys: i8) {
        self.lock.put_companion(&cell, record, keys);
    }
}
