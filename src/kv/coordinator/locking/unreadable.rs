//! The large collections whose chunks this replica has failed to read for an executor.
//!
//! An executor that is no lock holder reads chunks from the key's leader, and repeats the attempt if that fails. So this replica leaves the
//! lead of such a key to the next one until its store is repaired.

use std::collections::BTreeSet;

use parking_lot::Mutex;

use crate::coordinator::Transactions;
use crate::replica::{ChunkRequest, Failure};
use crate::wire::Blob;

/// Beyond this, the collections are forgotten, and found again by their next transactions.
const MAX_COLLECTIONS: usize = 1024;

#[derive(Default)]
pub(super) struct UnreadableCollections(Mutex<BTreeSet<Vec<u8>>>);

impl UnreadableCollections {
    pub(super) fn add(&self, cell: Vec<u8>) {
        let mut cells = self.0.lock();
        if cells.len() >= MAX_COLLECTIONS {
            cells.clear();
        }
        cells.insert(cell);
    }
}

impl Transactions {
    /// Like [`Transactions::local_chunks`], for an executor on another node.
    pub(super) async fn serve_chunks(&self, request: ChunkRequest) -> Result<Option<Vec<Blob>>, Failure> {
        let cell = request.cell.clone();
        let chunks = self.local_chunks(request).await;
        if matches!(chunks, Err(Failure::Storage(_))) {
            self.unreadable.add(cell);
        }
        chunks
    }

    /// The engine keys of these collections.
    pub(super) fn unreadable_collections(&self) -> BTreeSet<Vec<u8>> {
        let cells = self.unreadable.0.lock().clone();
        let is_repaired = || {
            self.replica.engine().damage().is_empty() && self.replica.large_store().damaged_collections().count() == 0
        };
        if !cells.is_empty() && is_repaired() {
            self.unreadable.0.lock().clear();
            return BTreeSet::new();
        }
        cells
    }
}
