//! Scans a partition's records with their hashes, for comparison with another replica during anti-entropy.

use annulus_base::types::{Lsn, PartitionId};
use annulus_model::causality::{HashBounds, RecordView, Time, record_hash};
use annulus_storage as storage;
use annulus_storage::{ScanLimit, ScanRange, TableDamage, VisitEntry};

use crate::replica::cell_op::view;
use crate::replica::key::{is_chunk_key, key_head, skip_chunks, slot_at};
use crate::replica::{Failure, Replica};

/// The end of a page of [`Replica::scan_hashed`].
pub(crate) struct HashedPage {
    /// The key to resume from, if any.
    pub(crate) next: Option<Vec<u8>>,
    /// The bytes that an incremental scan has read and left out.
    pub(crate) skipped_bytes: usize,
}

impl Replica {
    /// Whether this replica is sure to have every write of `partition` up to `floor`, the purge floor of any replica, and
    /// may therefore leave those out of a sync. It is if it has fenced in that round, and has lost nothing since.
    #[must_use]
    pub(crate) fn is_complete_until(&self, partition: PartitionId, floor: Time) -> bool {
        floor > Time::ZERO && self.advertised_fence(partition) >= floor
    }

    /// Quarantines this node if its WAL ends before an LSN that was fsynced. Call it before any write. Blocks on disk.
    ///
    /// *Breaks otherwise:* new records get LSNs below a floor LSN, and no sync finds them.
    ///
    /// # Errors
    /// Fails if the ledger cannot be written.
    pub(crate) fn check_floor_lsns(&self) -> Result<(), Failure> {
        let end = self.visible_lsn();
        if self.ledger.facts().floor_lsns.values().any(|lsn| *lsn > end) {
            tracing::error!("the store is older than the ledger; this node is quarantined");
            self.mark_restored()?;
        }
        Ok(())
    }

    /// Calls `visit` with the engine key, record and record hash of each record in `range`, tombstones included, in key
    /// order. If `is_incremental`, the range must lie in one partition, and records without a dot above the floor of `common`
    /// are left out, as may be those without one above the local floor. May block on disk, so call it only on the blocking
    /// pool or from a worker.
    ///
    /// # Errors
    /// Fails on a storage error or an undecodable record.
    pub(crate) fn scan_hashed(
        &self,
        range: &ScanRange,
        limit: ScanLimit,
        common: HashBounds,
        is_incremental: bool,
        visit: &mut dyn FnMut(&[u8], &RecordView<'_>, u64),
    ) -> Result<HashedPage, Failure> {
        let lsn = if is_incremental {
            self.ledger.facts().floor_lsn(self.layout().partition_of(slot_at(&range.from)))
        } else {
            Lsn(0)
        };
        self.hash_page(range, common, is_incremental, visit, |each| self.engine.scan_after(lsn, range, limit, each))
    }

    /// Like [`Replica::scan_hashed`], for the readable records of a range that the `corrupt` tables have lost.
    ///
    /// # Errors
    /// Fails on an error in another table, or an undecodable record.
    pub(crate) fn scan_hashed_lost(
        &self,
        corrupt: &[TableDamage],
        range: &ScanRange,
        limit: ScanLimit,
        common: HashBounds,
        is_incremental: bool,
        visit: &mut dyn FnMut(&[u8], &RecordView<'_>, u64),
    ) -> Result<HashedPage, Failure> {
        let scan = |each: VisitEntry<'_>| self.engine.scan_lost_range(corrupt, range, limit, each);
        self.hash_page(range, common, is_incremental, visit, scan)
    }

    fn hash_page(
        &self,
        range: &ScanRange,
        common: HashBounds,
        is_incremental: bool,
        visit: &mut dyn FnMut(&[u8], &RecordView<'_>, u64),
        scan: impl FnOnce(VisitEntry<'_>) -> Result<Option<Vec<u8>>, storage::Error>,
    ) -> Result<HashedPage, Failure> {
        let mut bytes = Vec::new();
        let mut failure = None;
        let mut skipped_bytes = 0;
        let next = scan(&mut |key, value| {
            // Chunk layout is local to each replica.
            if is_chunk_key(key) {
                return;
            }
            let flushed = self.flush_time(key_head(key).unwrap_or_default().1);
            match view(Some(value), flushed) {
                Ok(record) if is_incremental && record.newest_time() <= common.floor => {
                    skipped_bytes += key.len() + value.len();
                }
                Ok(record) => {
                    if let Some(mark) = record_hash(key, &record, common, &mut bytes) {
                        visit(key, &record, mark);
                    }
                }
                Err(error) => failure = Some(error),
            }
        })?;
        failure
            .map_or(Ok(HashedPage { next: next.map(skip_chunks).filter(|next| *next < range.to), skipped_bytes }), Err)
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
