//! What a new replica has copied of a partition in its first sync, so that its other syncs can be incremental.
//!
//! The source had every write up to its fence, so the new replica has them too. But it had no fence of its own during the
//! copy, and may have accepted a stale value whose tombstone is gone. A full sync would remove that. So it checks each
//! local record that it leaves out against the hashes of the source's records. The tables into which it has ingested the
//! copy need no such check, and are not even read unless they have a record above the floor.

use annulus_model::causality::{HashBounds, RecordView, Time, record_hash};
use annulus_storage::IngestedTables;

use crate::thresholds::Threshold;

/// A copy that is being received.
pub(crate) struct CopyRecorder {
    /// The lowest fence in the source's responses.
    fence: Time,
    hashes: Vec<u64>,
    buffer: Vec<u8>,
}

/// A complete copy.
pub(crate) struct PartitionCopy {
    fence: Time,
    /// The hashes of the source's records, sorted.
    hashes: Vec<u64>,
    /// Tables whose records of this partition are all from the source, and have no dot after `newest_ingested`.
    ingested: IngestedTables,
    newest_ingested: Time,
}

impl CopyRecorder {
    pub(crate) fn new() -> CopyRecorder {
        CopyRecorder { fence: Time(u64::MAX), hashes: Vec::new(), buffer: Vec::new() }
    }

    /// Notes the fence of a response, and the hashes of the local records that the source has too.
    pub(crate) fn add_response(&mut self, fence: Time, matched: impl Iterator<Item = u64>) {
        self.fence = self.fence.min(fence);
        self.hashes.extend(matched);
    }

    /// Notes a record that the source has sent.
    pub(crate) fn add_record(&mut self, cell: &[u8], record: &RecordView<'_>, bounds: HashBounds) {
        self.hashes.extend(record_hash(cell, record, bounds, &mut self.buffer));
    }

    /// Whether the source has vouched for any records, and there is room for their hashes.
    pub(crate) fn is_useful(&self) -> bool {
        self.fence > Time::ZERO && self.hashes.len() <= Threshold::CopiedRecords.get()
    }

    /// Call it once the sync has succeeded. No record in the tables that it has `ingested` is later than `newest_ingested`.
    pub(crate) fn finish(mut self, ingested: IngestedTables, newest_ingested: Time) -> PartitionCopy {
        self.hashes.sort_unstable();
        self.hashes.shrink_to_fit();
        PartitionCopy { fence: self.fence, hashes: self.hashes, ingested, newest_ingested }
    }
}

impl PartitionCopy {
    /// Whether it has every write up to `floor`, the purge floor of any replica.
    pub(crate) fn is_complete_until(&self, floor: Time) -> bool {
        floor > Time::ZERO && self.fence >= floor
    }

    /// Whether the source had a record with this hash.
    pub(crate) fn contains(&self, hash: u64) -> bool {
        self.hashes.binary_search(&hash).is_ok()
    }

    /// The tables that a sync need not read if it leaves out the records up to `floor`.
    pub(crate) fn tables_until(&self, floor: Time) -> Option<&IngestedTables> {
        (self.newest_ingested <= floor).then_some(&self.ingested)
    }

    pub(crate) fn records(&self) -> usize {
        self.hashes.len()
    }
}
