//! Online salvage: replaces damaged SSTables with their intact parts, so that anti-entropy can fetch the rest.
//!
//! Anti-entropy compares records, not chunks. So this replica *forgets* each large collection whose record or chunks may
//! be lost: it replaces the record, context included, with an empty one, and receives the collection like a new replica.
//!
//! Invariant: a collection is forgotten durably before the table is replaced. *Breaks otherwise:* a lost bucket of a
//! hash reads as empty, or as an older bucket from a lower level, and `HINCRBY` replicates a result computed from that.

use std::collections::BTreeSet;

use annulus_base::types::{PartitionId, PartitionLayout, SLOTS};
use annulus_model::causality::{RecordDraft, RecordView};
use annulus_storage::{ScanLimit, ScanRange, TableRepair};

use crate::replica::key::{is_chunk_key, records_affected_by, skip_chunks, slot_at};
use crate::replica::large::delta::is_large;
use crate::replica::{Damage, Failure, Replica};

const PAGE: ScanLimit = ScanLimit { entries: 4096, bytes: 1 << 20 };
/// The locks on the keys of all partitions and the voters' logs lie between the last slot and this one. From here on lies
/// the expiry index, which the node rebuilds from its own records.
const FIRST_DERIVED_SLOT: u16 = SLOTS + 255;

/// Whether the entry is a record with a version whose elements are in chunks.
pub(super) fn refers_to_chunks(key: &[u8], value: &[u8]) -> bool {
    !is_chunk_key(key) && RecordView::decode(value).is_ok_and(|record| record.versions().any(|it| is_large(&it)))
}

/// The record of a key about which a replica knows nothing.
pub(super) fn forgotten_record() -> Vec<u8> {
    RecordDraft::from_record(&RecordView::default()).to_record().into_bytes()
}

pub(super) fn range_of_cell(cell: &[u8]) -> ScanRange {
    ScanRange { from: cell.to_vec(), to: [cell, &[0]].concat() }
}

/// The partitions that may lose writes or locks with the `lost` ranges.
pub(super) fn affected_partitions(layout: PartitionLayout, lost: &[ScanRange]) -> BTreeSet<PartitionId> {
    let mut partitions = BTreeSet::new();
    for range in lost {
        if slot_at(&range.from).0 >= FIRST_DERIVED_SLOT {
            // The index shares the last partition's shard, which its repair blocks.
            partitions.insert(PartitionId(layout.partitions() - 1));
            continue;
        }
        let first = layout.partition_of(slot_at(&range.from));
        let last = layout.partition_of(slot_at(&range.to));
        if last.0 >= layout.partitions() {
            return (0..layout.partitions()).map(PartitionId).collect();
        }
        partitions.extend((first.0..=last.0).map(PartitionId));
    }
    partitions
}

impl Replica {
    pub(crate) fn all_partitions(&self) -> BTreeSet<PartitionId> {
        (0..self.layout().partitions()).map(PartitionId).collect()
    }

    /// Replaces damaged SSTables with their intact parts, and forgets damaged collections. Returns `false`, and removes
    /// nothing, if that would take other partitions or collections than `assessed`. Call it only between [`Replica::begin_salvage`]
    /// and [`Replica::end_salvage`]. Blocks on disk.
    ///
    /// # Errors
    /// Returns storage and ledger errors.
    pub fn salvage(&self, assessed: &Damage) -> Result<bool, Failure> {
        let quarantined = &assessed.partitions;
        let mut repair = self.engine.begin_repair()?;
        let damaged = self.large_store.damaged_collections().repairable();
        for cell in &damaged {
            repair.add_lost(range_of_cell(cell));
        }
        if !affected_partitions(self.layout(), repair.lost()).is_subset(quarantined) {
            return Ok(false);
        }
        let affected: Vec<ScanRange> = repair.lost().iter().flat_map(records_affected_by).collect();
        let staged = || self.large_store.staged.after_loss(&affected, repair.max_lsn());
        if !assessed.has_collections && (staged().loses_any || has_collections(&repair, &affected)?) {
            return Ok(false);
        }
        self.add_lost_records(&affected);
        let is_lost = !repair.lost().is_empty();
        let mut renewed = Ok(());
        // Other replicas may store versions that this node wrote and is losing.
        self.engine.drop_ranges(&mut || {
            renewed = self.renew_actor();
            // A staged version may be the last copy of a committed value.
            let kept = staged().kept;
            self.gc.floors.chunk_gc.abandon(|partition, set| quarantined.contains(&partition) && !kept.contains(&set));
            self.expiry.schedule.forget(|_, _| is_lost);
            Vec::new()
        })?;
        renewed?;
        affected.into_iter().try_for_each(|range| forget_collections(&mut repair, range))?;
        let _indexer_waits = self.reindex_after(&mut repair);
        repair.commit()?;
        self.large_store.damaged_collections().remove(&damaged);
        tracing::warn!(is_lost, "removed damaged data; anti-entropy will restore it");
        Ok(true)
    }
}

fn has_collections(repair: &TableRepair<'_>, ranges: &[ScanRange]) -> Result<bool, Failure> {
    let mut is_found = false;
    for mut range in ranges.iter().cloned() {
        while !is_found && range.from < range.to {
            let next = repair.scan(&range, PAGE, &mut |key, value| is_found |= refers_to_chunks(key, value))?;
            range.from = next.map_or_else(|| range.to.clone(), skip_chunks);
        }
    }
    Ok(is_found)
}

fn forget_collections(repair: &mut TableRepair<'_>, mut range: ScanRange) -> Result<(), Failure> {
    let forgotten = forgotten_record();
    while range.from < range.to {
        let mut found = Vec::new();
        let next = repair.scan(&range, PAGE, &mut |key, value| {
            found.extend(refers_to_chunks(key, value).then(|| (key.to_vec(), value.to_vec())));
        })?;
        found.iter().for_each(|(key, record)| repair.overwrite(key, record, &forgotten));
        range.from = next.map_or_else(|| range.to.clone(), skip_chunks);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{PartitionLayout, SLOTS};
    use annulus_storage::{DueEntry, ScanRange};

    use super::affected_partitions;

    #[test]
    fn lost_locks_affect_all_partitions_and_lost_index_entries_one() {
        let count = |range: ScanRange| affected_partitions(PartitionLayout::default(), &[range]).len();
        let slots = |from: u16, to: u16| ScanRange { from: from.to_be_bytes().into(), to: to.to_be_bytes().into() };
        let ranges =
            [slots(17, 18), slots(15, 32), slots(SLOTS - 1, SLOTS), slots(SLOTS, SLOTS + 256), DueEntry::range()];
        assert_eq!(ranges.map(count), [1, 3, 1024, 1024, 1]);
    }
}
