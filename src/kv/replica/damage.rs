//! Finds out what a salvage would remove, which decides for whom it has to wait.

use std::collections::BTreeSet;

use annulus_base::types::{Lsn, PartitionId, PartitionLayout, SLOTS};
use annulus_model::membership::ProtocolLevel;
use annulus_storage::{ScanLimit, ScanRange, TableDamage};

use crate::replica::key::{records_affected_by, skip_chunks, slot_at};
use crate::replica::salvage::{affected_partitions, range_of_cell, refers_to_chunks};
use crate::replica::{Failure, Replica};

const PAGE: ScanLimit = ScanLimit { entries: 4096, bytes: 1 << 20 };

/// What a salvage would remove.
#[derive(Clone, Debug)]
pub struct Damage {
    /// The partitions that it has to quarantine.
    pub partitions: BTreeSet<PartitionId>,
    /// `None` if it may also remove locks or the voters' logs.
    pub records: Option<LostRecords>,
    /// Whether it may forget a large collection or a staged version, of which all or a part is still readable.
    pub has_collections: bool,
    /// Whether the syncs of other members fail on it, so that their repair cannot end first.
    pub blocks_syncs: bool,
}

/// A loss that is confined to known records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostRecords {
    /// Key ranges that contain them.
    pub ranges: Vec<ScanRange>,
    /// Whether they are all below the purge floor, so that every complete replica has them.
    pub is_below_floor: bool,
    /// The partitions whose repair needs all replicas nevertheless.
    pub(super) need_all_replicas: BTreeSet<PartitionId>,
}

impl LostRecords {
    /// Whether any one complete replica can repair `partition`.
    #[must_use]
    pub fn needs_one_replica(&self, partition: PartitionId) -> bool {
        self.is_below_floor && !self.need_all_replicas.contains(&partition)
    }

    /// The loss of both.
    pub(super) fn union(mut self, other: LostRecords) -> LostRecords {
        self.ranges.extend(other.ranges);
        self.is_below_floor &= other.is_below_floor;
        self.need_all_replicas.extend(other.need_all_replicas);
        self
    }
}

impl Damage {
    /// Damage that may concern anything.
    #[must_use]
    pub fn unknown(layout: PartitionLayout) -> Damage {
        let partitions = (0..layout.partitions()).map(PartitionId).collect();
        Damage { partitions, records: None, has_collections: true, blocks_syncs: true }
    }
}

impl Replica {
    /// Reads the corrupt tables, and remembers their lost ranges for the syncs of other members. Blocks on disk.
    ///
    /// # Errors
    /// Returns storage errors.
    pub fn assess_damage(&self) -> Result<Damage, Failure> {
        let level = self.ledger.facts().level();
        let mut collections = BTreeSet::<Vec<u8>>::new();
        let tables = self.engine.verify_corrupt_tables(&mut |key, value| {
            collections.extend(refers_to_chunks(key, value).then(|| key.to_vec()));
        })?;
        self.quarantine.lock().corrupt_tables = tables.clone();
        let mut lost =
            Vec::from_iter(self.large_store.damaged_collections().repairable().iter().map(|cell| range_of_cell(cell)));
        let mut has_collections = !lost.is_empty();
        lost.extend(tables.iter().flat_map(|table| table.lost.iter().cloned()));
        let ranges: Vec<ScanRange> = lost.iter().flat_map(records_affected_by).collect();
        let max_lsn = tables.iter().map(|table| table.max_lsn).max().unwrap_or(Lsn(0));
        has_collections |= self.large_store.staged.after_loss(&ranges, max_lsn).loses_any;
        for range in ranges.iter().filter(|range| range.from < range.to) {
            has_collections = has_collections
                || collections.range(range.from.clone()..range.to.clone()).next().is_some()
                || self.has_collection_outside(&tables, range.clone())?;
        }
        let partitions = affected_partitions(self.layout(), &lost);
        let is_below_floor = !has_collections && tables.iter().all(|table| self.is_below_floor(table));
        let is_confined = partitions.len() < usize::from(self.layout().partitions());
        Ok(Damage {
            partitions,
            records: is_confined.then_some(LostRecords { ranges, is_below_floor, need_all_replicas: BTreeSet::new() }),
            has_collections,
            blocks_syncs: level < ProtocolLevel::PARTIAL_SYNCS || tables.iter().any(|table| table.is_metadata_corrupt),
        })
    }

    /// Whether a memtable or a table that is not `corrupt` has the record of a large collection in `range`.
    fn has_collection_outside(&self, corrupt: &[TableDamage], mut range: ScanRange) -> Result<bool, Failure> {
        let mut is_found = false;
        while !is_found && range.from < range.to {
            let visit = &mut |key: &[u8], value: &[u8]| is_found |= refers_to_chunks(key, value);
            let next = self.engine.scan_without(corrupt, &range, PAGE, visit)?;
            range.from = next.map_or_else(|| range.to.clone(), skip_chunks);
        }
        Ok(is_found)
    }

    fn is_below_floor(&self, table: &TableDamage) -> bool {
        let facts = self.ledger.facts();
        let records = Vec::from_iter(table.lost.iter().filter(|lost| slot_at(&lost.from).0 < SLOTS).cloned());
        let is_old = |partition: PartitionId| {
            let is_owned = self.is_complete(partition) || self.has_gaps(partition);
            !is_owned || table.max_lsn <= facts.floor_lsn(partition)
        };
        affected_partitions(self.layout(), &records).into_iter().all(is_old)
    }

    /// Whether a response to a sync may be partial.
    pub(crate) fn has_partial_syncs(&self) -> bool {
        self.ledger.facts().level() >= ProtocolLevel::PARTIAL_SYNCS
    }

    /// Splits `range` at the first bound of a known lost range. Returns the part before that, and the corrupt tables that
    /// have lost it. Returns `None` if a sync cannot go on over damage in `range`.
    pub(crate) fn first_part_of_damaged(&self, range: &ScanRange) -> Option<(ScanRange, Vec<TableDamage>)> {
        if !self.has_partial_syncs() {
            return None;
        }
        let mut tables = self.quarantine.lock().corrupt_tables.clone();
        let lost = tables.iter().flat_map(|table| &table.lost).filter_map(|lost| lost.intersection(range));
        let to = lost.map(|lost| if lost.from > range.from { lost.from } else { lost.to }).min()?;
        let part = ScanRange { from: range.from.clone(), to };
        tables.retain(|table| table.lost.iter().any(|lost| lost.intersection(&part).is_some()));
        Some((part, tables))
    }
}
