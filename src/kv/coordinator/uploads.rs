//! Writes the [uploads](Upload) of this node's clients.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use annulus_base::types::Database;
use annulus_model::collection::string::chunks_of;

use crate::coordinator::Coordinator;
use crate::replica::{Failure, Upload, upload_lost};
use crate::wire::Blob;

impl Coordinator {
    /// Begins an upload of `bytes` for a key. Returns it with its handle, which may be used once all pages are written.
    #[must_use]
    pub fn begin_upload(&self, database: Database, key: &[u8], bytes: usize) -> (Arc<Upload>, Vec<u8>) {
        self.replica.large().begin_upload(self.replica.ledger().facts().node_number, database, key, bytes)
    }

    /// Writes the page of `upload` that starts at `offset`.
    ///
    /// # Errors
    /// Fails if the disk is full, if the partition was salvaged meanwhile, and on storage errors.
    pub async fn write_upload(&self, upload: &Upload, offset: usize, page: &[u8]) -> Result<(), Failure> {
        let chunks = chunks_of(offset, page).map(|(number, chunk)| (number, Blob(chunk.into()))).collect();
        self.replica.large_store().uploads.received_bytes.fetch_add(page.len() as u64, Ordering::Relaxed);
        match self.io.write_copied(&upload.cell, &upload.set, Arc::new(chunks)).await {
            Err(Failure::Moved) => Err(upload_lost()),
            written => written.map_err(|failure| self.attribute_stall(failure)),
        }
    }
}
