//! Scans a partition's records with their hashes, for comparison with another replica during anti-entropy.

use annulus_base::types::Lsn;
use annulus_model::causality::{HashBounds, RecordView, record_hash};
use annulus_storage::{ScanLimit, ScanRange};

use crate::replica::cell_op::view;
use crate::replica::key::{is_chunk_key, key_head, skip_chunks};
use crate::replica::{Failure, Replica};

impl Replica {
    /// Calls `visit` with the engine key, record and record hash of each record in `range`, tombstones included, in key
    /// order. Returns the key to resume from, if any. May block on disk, so call it only on the blocking pool or from a
    /// worker.
    ///
    /// # Errors
    /// Fails on a storage error or an undecodable record.
    pub(crate) fn scan_hashed(
        &self,
        range: &ScanRange,
        (limit, common): (ScanLimit, HashBounds),
        visit: &mut dyn FnMut(&[u8], &RecordView<'_>, u64),
    ) -> Result<Option<Vec<u8>>, Failure> {
        let (mut bytes, mut failure) = (Vec::new(), None);
        let next = self.engine.scan(range, limit, &mut |key, value| {
            // Chunk layout is local to each replica.
            if is_chunk_key(key) {
                return;
            }
            let flushed = self.flush_time(key_head(key).unwrap_or_default().1);
            match view(Some(value), flushed) {
                Ok(record) => {
                    if let Some(mark) = record_hash(key, &record, common, &mut bytes) {
                        visit(key, &record, mark);
                    }
                }
                Err(error) => failure = Some(error),
            }
        })?;
        failure.map_or(Ok(next.map(skip_chunks).filter(|next| *next < range.to)), Err)
    }

    /// Waits until everything accepted or exposed here is on stable storage, regardless of the durability mode. Call it
    /// only on the blocking pool or from a worker.
    ///
    /// # Errors
    /// Returns storage errors.
    pub(crate) fn sync_to_disk(&self) -> Result<Lsn, Failure> {
        let position = self.visible_lsn();
        self.engine.sync_to(position)?;
        Ok(position)
    }
}
