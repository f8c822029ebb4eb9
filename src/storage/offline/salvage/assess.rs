//! The reading half of a salvage: determines what survives of a corrupt store and what is lost, without changing
//! anything.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::Path;

use annulus_base::types::Lsn;
use annulus_env::Disk;

use crate::error::Error;
use crate::key_counts;
use crate::manifest::{self, ManifestState, PlacedTable, SalvagedEdits, counts_path, read_counts};
use crate::offline::inspection::list_readable;
use crate::offline::salvage::{Loss, LossKind, Salvaged};
use crate::range_drop::{NumberedDrop, RangeDrop, RangeDrops};
use crate::table::{self, LostKeys, TableInfo, TableReport, table_path};
use crate::table_set::DIFFERENCES_LEVEL;
use crate::types::ScanRange;
use crate::wal::{self, ReplayedOp, WalMetadata, Write};

/// The surviving parts of a store.
#[derive(Debug, Default)]
pub(super) struct Assessment {
    /// The report for the operator.
    pub(super) salvaged: Salvaged,
    /// All tables with their levels and runs, including corrupt ones.
    pub(super) tables: Vec<PlacedTable>,
    /// Numbers of the corrupt tables.
    pub(super) damaged: BTreeSet<u64>,
    /// The active range drops.
    pub(super) drops: RangeDrops,
    /// Which part of the WAL is flushed.
    pub(super) wal: WalMetadata,
    /// Upper bound on the LSN of any record.
    pub(super) end: Lsn,
    /// No segment has a greater generation.
    pub(super) generation: u64,
    /// No file has this number or a greater one.
    pub(super) next_number: u64,
    /// Key ranges that contain all lost entries of tables, and all that may be in the wrong order.
    pub(super) lost: Vec<ScanRange>,
    /// The LSN from which WAL records may be lost, if any are.
    pub(super) wal_gap: Option<Lsn>,
}

/// Reads the whole store in `dir`.
pub(super) fn assess(disk: &dyn Disk, dir: &Path) -> Result<Assessment, Error> {
    let names = list_readable(disk, dir)?;
    let number_of = |name: &str| name.split_once('.').and_then(|(stem, _)| stem.parse::<u64>().ok());
    let mut found = Assessment { next_number: 2, ..Assessment::default() };
    found.next_number = names.iter().filter_map(|name| number_of(name)).max().map_or(2, |number| number + 1);
    let state = manifest::verify(disk, dir)?.state.filter(|state| manifest::overlapping(state).is_empty());
    let state = match state {
        Some(state) if !is_outdated(disk, dir, (&names, &state))? => Some(state),
        _ => None,
    };
    match state {
        Some(state) => found.assess_with_manifest(disk, dir, state)?,
        None => {
            let numbers = names.iter().filter(|name| name.ends_with(".table")).filter_map(|name| number_of(name));
            found.assess_without_manifest(disk, dir, &numbers.collect::<Vec<_>>())?;
        }
    }
    found.assess_wal(disk, dir)?;
    found.list_removed(dir, &names);
    Ok(found)
}

impl Assessment {
    /// Describes a store that was found to be intact, without reading its tables.
    pub(super) fn of_intact(disk: &dyn Disk, dir: &Path) -> Result<Assessment, Error> {
        let state = manifest::verify(disk, dir)?.state.unwrap_or_else(ManifestState::new);
        let wal = state.wal_metadata(saved_generation(disk, dir, &state)?);
        let tables = state.tables.into_values().collect();
        let mut found = Assessment { wal, drops: state.drops, tables, ..Assessment::default() };
        found.assess_wal(disk, dir)?;
        Ok(found)
    }

    /// Passes the writes in the WAL to `visit`, oldest first, except for those that were dropped with their range.
    pub(super) fn visit_wal(
        &self,
        disk: &dyn Disk,
        dir: &Path,
        visit: &mut dyn FnMut(&Write<'_>),
    ) -> Result<(), Error> {
        let report = wal::verify(disk, dir, &self.wal, &mut |_, op| {
            match op {
                ReplayedOp::Write(write) if !self.is_dropped(&write) => visit(&write),
                ReplayedOp::Write(_) | ReplayedOp::Drop(_) => {}
            }
            Ok(())
        });
        report.map(drop)
    }

    /// Whether a range containing the key was dropped after the write.
    pub(super) fn is_dropped(&self, write: &Write<'_>) -> bool {
        self.drops.containing(write.key).is_some_and(|it| it.drop.lsn > write.lsn)
    }

    fn record_loss(&mut self, path: &Path, what: LossKind) {
        self.salvaged.losses.push(Loss { path: path.to_owned(), what });
    }

    // ---- With a manifest ----

    fn assess_with_manifest(&mut self, disk: &dyn Disk, dir: &Path, state: ManifestState) -> Result<(), Error> {
        let generation = saved_generation(disk, dir, &state)?;
        if let (Some(number), None) = (state.key_counts, generation) {
            self.record_loss(&counts_path(dir, number), LossKind::Counters);
        }
        self.wal = state.wal_metadata(generation);
        self.drops = state.drops;
        self.next_number = self.next_number.max(state.next_number);
        for placed in state.tables.into_values() {
            let path = table_path(dir, placed.info.number);
            let Some(found) = read_table(disk, &path)? else {
                self.lost.extend(TableReport::default().lost_ranges(&placed.info));
                let keys = vec![LostKeys { after: Some(placed.info.first), before: Some(placed.info.last) }];
                self.record_loss(&path, LossKind::Entries { count: Some(placed.info.keys), keys });
                continue;
            };
            let placed = match (&found.properties, found.corruptions.is_empty()) {
                (Some(own), true) => PlacedTable { info: merge_info(&placed.info, own, found.bytes), ..placed },
                _ => placed,
            };
            self.add_table(&path, placed, &found);
        }
        Ok(())
    }

    fn add_table(&mut self, path: &Path, placed: PlacedTable, found: &TableReport) {
        self.end = self.end.max(placed.info.max_lsn);
        if found.corruptions.is_empty() {
            self.salvaged.sound_tables += 1;
        } else {
            self.damaged.insert(placed.info.number);
            self.salvaged.kept += found.keys;
            self.lost.extend(found.lost_ranges(&placed.info));
            let count = placed.info.keys.checked_sub(found.keys).filter(|_| placed.info.keys > 0);
            if count != Some(0) || !found.lost.is_empty() {
                self.record_loss(path, LossKind::Entries { count, keys: found.lost.clone() });
            }
        }
        self.tables.push(placed);
    }

    // ---- Without a manifest ----

    fn assess_without_manifest(&mut self, disk: &dyn Disk, dir: &Path, numbers: &[u64]) -> Result<(), Error> {
        self.record_loss(&dir.join("CURRENT"), LossKind::Manifest);
        self.lost.push(ScanRange { from: Vec::new(), to: unknown_info().last });
        let mut remains = manifest::salvage_edits(disk, dir)?;
        for number in numbers.iter().filter(|number| !remains.removed.contains(number)) {
            let path = table_path(dir, *number);
            let Some(found) = read_table(disk, &path)? else {
                self.record_loss(&path, LossKind::Entries { count: None, keys: Vec::new() });
                continue;
            };
            let info = match &found.properties {
                Some(own) if own.level == DIFFERENCES_LEVEL => continue,
                Some(own) => info_without_manifest((*number, found.bytes), own, &remains),
                // Its age and range are unknown, so its readable blocks go below all other tables.
                None => TableInfo { number: *number, bytes: found.bytes, ..unknown_info() },
            };
            // Its run is assigned once all tables are known.
            self.add_table(&path, PlacedTable { level: 0, run: 0, info }, &found);
        }
        remains.drops.sort_by_key(|drop| drop.number);
        self.drops.extend(remains.drops);
        self.next_number = self.next_number.max(remains.next_number);
        self.wal = WalMetadata::default();
        Ok(())
    }

    // ---- The WAL ----

    fn assess_wal(&mut self, disk: &dyn Disk, dir: &Path) -> Result<(), Error> {
        let (mut writes, mut drops) = (0, Vec::new());
        let report = wal::verify(disk, dir, &self.wal, &mut |_, op| {
            match op {
                ReplayedOp::Write(_) => writes += 1,
                ReplayedOp::Drop(drop) => drops.push(drop),
            }
            Ok(())
        })?;
        self.add_drops(drops);
        self.salvaged.kept += writes;
        for segment in &report.segments {
            for (from, to) in &segment.lost {
                self.record_loss(&segment.path, LossKind::Writes { bytes: to.map(|to| to - from) });
            }
            if segment.has_read_error && segment.lost.iter().all(|(_, to)| to.is_some()) {
                self.record_loss(&segment.path, LossKind::Writes { bytes: None });
            }
        }
        for (path, _) in &report.missing {
            self.record_loss(path, LossKind::Writes { bytes: None });
        }
        let gaps = report.segments.iter().flat_map(|segment| &segment.lost).map(|(from, _)| Lsn(*from));
        let is_unknown = !report.missing.is_empty() || report.segments.iter().any(|segment| segment.has_read_error);
        self.wal_gap = gaps.chain(is_unknown.then_some(Lsn(0))).min();
        let newest_drop = self.drops.ranges().iter().map(|drop| drop.drop.lsn).max();
        self.end = self.end.max(report.end).max(newest_drop.unwrap_or_default());
        self.generation = report.generation.max(self.wal.generation.unwrap_or(0));
        self.salvaged.removed = report.old;
        self.salvaged.removed.extend(report.segments.into_iter().map(|segment| segment.path));
        Ok(())
    }

    /// Merges the drops from the WAL with those from the manifest.
    fn add_drops(&mut self, logged: Vec<RangeDrop>) {
        let mut drops = self.drops.ranges().to_vec();
        let newest = self.drops.newest();
        drops.extend((newest + 1..).zip(logged).map(|(number, drop)| NumberedDrop { number, drop }));
        // A later drop replaces the parts of earlier ones that it covers. Of two equal drops the manifest's wins,
        // because its number determines which tables already have it applied.
        drops.sort_by_key(|numbered| (numbered.drop.lsn, Reverse(numbered.number)));
        self.drops = RangeDrops::default();
        self.drops.extend(drops);
    }

    fn list_removed(&mut self, dir: &Path, names: &[String]) {
        let stays: BTreeSet<_> = self
            .tables
            .iter()
            .map(|placed| placed.info.number)
            .filter(|number| !self.damaged.contains(number))
            .map(|number| table_path(dir, number))
            .collect();
        let goes = |name: &&String| {
            [".table", ".tally", ".hashes", ".manifest", ".mirror"].iter().any(|kind| name.ends_with(kind))
                || name.starts_with("CURRENT")
        };
        let paths = names.iter().filter(goes).map(|name| dir.join(name));
        self.salvaged.removed.extend(paths.filter(|path| !stays.contains(path)));
    }
}

/// Whether the manifest has lost its newest edits: files that it lists are gone, and unlisted tables exist.
fn is_outdated(disk: &dyn Disk, dir: &Path, (names, state): (&[String], &ManifestState)) -> Result<bool, Error> {
    let removed = manifest::salvage_edits(disk, dir)?.removed;
    let number = |name: &String| name.strip_suffix(".table").and_then(|stem| stem.parse::<u64>().ok());
    let there: BTreeSet<u64> = names.iter().filter_map(number).collect();
    if there.iter().all(|number| state.tables.contains_key(number) || removed.contains(number)) {
        return Ok(false);
    }
    // Each flush replaces the key counts file. A manifest of an older release has one copy, whose last edit may be
    // lost.
    let has_counts = |number| names.iter().any(|name| counts_path(dir, number).ends_with(name));
    let is_counts_missing = state.generation.is_none() && state.key_counts.is_some_and(|number| !has_counts(number));
    if is_counts_missing || state.tables.keys().any(|number| !there.contains(number)) {
        return Ok(true);
    }
    // Check whether an unrecorded flush removed the start of the WAL.
    let generation = saved_generation(disk, dir, state)?;
    let log = wal::verify(disk, dir, &state.wal_metadata(generation), &mut |_, _| Ok(()))?;
    let mut lost = log.segments.iter().flat_map(|segment| &segment.lost);
    Ok(!log.missing.is_empty() || lost.any(|(from, _)| *from == state.flushed_to.0))
}

/// The WAL generation recorded in the key counts file; `None` if that is unreadable.
fn saved_generation(disk: &dyn Disk, dir: &Path, state: &ManifestState) -> Result<Option<u64>, Error> {
    let Some(number) = state.key_counts else { return Ok(Some(0)) };
    match read_counts(disk, &counts_path(dir, number)) {
        Ok(bytes) => Ok(key_counts::decode(&bytes).map(|saved| saved.generation)),
        Err(error @ Error::FutureFormat { .. }) => Err(error),
        Err(_) => Ok(None),
    }
}

/// Verifies a table; `None` if the file is missing or cannot be opened.
fn read_table(disk: &dyn Disk, path: &Path) -> Result<Option<TableReport>, Error> {
    match table::verify(disk, path, &mut |_, _| Ok(())) {
        Ok(found) => Ok(Some(found)),
        Err(Error::Io { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Combines an intact table's own properties with the fields that only the manifest has.
fn merge_info(info: &TableInfo, own: &table::TableProperties, bytes: u64) -> TableInfo {
    TableInfo {
        number: info.number,
        bytes,
        keys: own.keys,
        expiring_bytes: info.expiring_bytes.min(bytes),
        max_lsn: own.max_lsn,
        cleaned: info.cleaned,
        first: own.first.clone().max(info.first.clone()),
        last: own.last.clone(),
    }
}

/// Combines a table's own properties with what was salvaged from the manifest.
fn info_without_manifest(
    (number, bytes): (u64, u64),
    own: &table::TableProperties,
    remains: &SalvagedEdits,
) -> TableInfo {
    let (first, cleaned) = remains.tables.get(&number).cloned().unwrap_or_default();
    let info = TableInfo { number, cleaned, first, ..unknown_info() };
    merge_info(&info, own, bytes)
}

fn unknown_info() -> TableInfo {
    let (first, last) = (Vec::new(), vec![u8::MAX; 3]);
    TableInfo { number: 0, bytes: 0, keys: 0, expiring_bytes: 0, max_lsn: Lsn(0), cleaned: 0, first, last }
}
