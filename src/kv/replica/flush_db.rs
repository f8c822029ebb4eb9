//! FLUSHDB and FLUSHALL in a cluster. Each database has a flush time, which is by definition later than everything it
//! deletes. A standalone node flushes within a transaction instead; see `held`.
//!
//! With writes paused, the node advances its clock past the flush time T that the cluster chose, makes T durable and
//! publishes it to readers and writers. It then drops the key ranges with their counts. So every earlier write is gone,
//! every later write has a dot above T, and no write that read older data can finish after the flush.
//!
//! Versions at or below T are hidden even before they are dropped, but still counted. Where newer records share their range,
//! the flush stays marked as unfinished, and the reaper removes its records one by one. The mark of a finished flush is cleared
//! in the background; a restart before that costs only a scan.
//!
//! A restarted node does not know exactly when it last wrote. If that may have been after T, it reads its recent records to
//! find the slots that it can drop.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use annulus_base::types::{DATABASES, Database, Epoch, Lsn, PartitionId, SLOTS, Slot};
use annulus_model::causality::{RecordView, Time};
use annulus_model::ring::Topology;
use annulus_storage::{ScanLimit, ScanRange};

use crate::ledger::Flush;
use crate::replica::apply::Applied;
use crate::replica::cell_op::CellOp;
use crate::replica::cells::SingleKeyCells;
use crate::replica::changes::FeedItem;
use crate::replica::key::range_end;
use crate::replica::operation::Outcome;
use crate::replica::{Failure, Replica, Retry};

const PAGE: ScanLimit = ScanLimit { entries: 1024, bytes: 1 << 20 };

/// The time of each database's last flush that this process has dropped completely.
pub(super) type DroppedFlushes = BTreeMap<Database, Time>;

/// The first engine keys of ranges in which a flush supersedes every record of earlier processes.
type SupersededRanges = BTreeSet<Vec<u8>>;

/// A flush that was decided but not completed.
#[derive(Clone, Copy, Debug)]
pub(super) struct UnfinishedFlush {
    /// The flushed database.
    pub(super) database: Database,
    /// The flush time.
    pub(super) time: Time,
}

impl Replica {
    /// Applies the flushes of `topology`, before this node uses its epoch. Blocks on disk.
    ///
    /// # Errors
    /// Returns storage errors.
    pub fn adopt_flushes(&self, topology: &Topology) -> Result<(), Failure> {
        let flushes = || topology.flushes().iter().map(|(database, time)| (*database, Time(*time)));
        if flushes().any(|(database, time)| time > self.flush_time(database)) {
            self.flush_epoch.fetch_max(topology.epoch().0, Ordering::AcqRel);
        }
        for (database, time) in flushes() {
            self.agreed_flush_times[usize::from(database.0)].fetch_max(time.0, Ordering::AcqRel);
        }
        self.apply_flushes(flushes())
    }

    /// Whether the reads so far may have shown a flush that `epoch` lacks. They must not count towards a quorum of that epoch.
    ///
    /// *Breaks otherwise:* a and b have overwritten a value that c still has. b flushes first, and b and c return the old value.
    #[inline]
    pub(crate) fn has_flushed_after(&self, epoch: Epoch) -> bool {
        self.flush_epoch.load(Ordering::Acquire) > epoch.0
    }

    /// Applies the flushes that the cluster has agreed on, superseding all versions up to each database's flush time.
    /// Idempotent. Blocks on disk, so call it only on the blocking pool.
    ///
    /// Partitions without newer writes of that database are dropped as ranges. In the others the data is hidden at once, and the reaper
    /// removes it record by record.
    ///
    /// # Errors
    /// Returns storage errors. Once the flush time is durable, the data stays hidden even if a later step fails.
    pub(super) fn apply_flushes(&self, flushes: impl IntoIterator<Item = (Database, Time)>) -> Result<(), Failure> {
        let mut dropped = self.flushing.lock();
        let is_new = |(database, time): &(Database, Time)| *time > self.flush_time(*database);
        let flushes: Vec<(Database, Time)> = flushes.into_iter().filter(is_new).collect();
        if flushes.is_empty() {
            return Ok(());
        }
        self.drop_flushed(&flushes, &mut dropped, &|| self.publish_flush_times(&flushes))
    }

    /// Drops what it can of the flushes that an earlier process has stored but not finished, so that their keys are not
    /// counted. Call it at the start. Blocks on disk.
    ///
    /// # Errors
    /// Returns storage errors. The reaper then removes the data.
    pub fn resume_flushes(&self) -> Result<(), Failure> {
        let mut dropped = self.flushing.lock();
        let mut flushes = Vec::new();
        for (database, flush) in &self.ledger.facts().flushes {
            let is_published = flush.time <= self.flush_time(*database);
            if !flush.is_applied && is_published && dropped.get(database) != Some(&flush.time) {
                flushes.push((*database, flush.time));
            }
        }
        if flushes.is_empty() {
            return Ok(());
        }
        self.drop_flushed(&flushes, &mut dropped, &|| Ok(()))
    }

    /// Drops the ranges that have only flushed records, once `publish` has succeeded while writes are blocked.
    fn drop_flushed(
        &self,
        flushes: &[(Database, Time)],
        dropped: &mut DroppedFlushes,
        publish: &dyn Fn() -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let superseded = self.superseded_ranges(flushes);
        let mut published = Ok(());
        let mut needs_scan = BTreeSet::new();
        self.engine.drop_hidden_ranges(&mut || {
            published = publish();
            if published.is_ok() { self.droppable_ranges(flushes, &superseded, &mut needs_scan) } else { Vec::new() }
        })?;
        published?;
        dropped.extend(flushes.iter().copied().filter(|(database, _)| !needs_scan.contains(database)));
        Ok(())
    }

    /// Examines the partitions to which an earlier process may have written after a flush.
    fn superseded_ranges(&self, flushes: &[(Database, Time)]) -> SupersededRanges {
        let facts = self.ledger.facts();
        let mut superseded = SupersededRanges::new();
        for (partition, newest) in (0..self.options.layout.partitions()).map(PartitionId).zip(&self.newest) {
            for (database, time) in flushes {
                // No record up to the floor LSN is later than the floor. After a later floor, all would have to be read.
                if newest.recovered() <= *time || facts.partition(partition).floor > *time {
                    continue;
                }
                let mut ranges = self.nonempty_ranges_in(partition, &[*database]);
                ranges.retain(|range| !self.may_have_record_after(range.clone(), facts.floor_lsn(partition), *time));
                superseded.extend(ranges.into_iter().map(|range| range.from));
            }
        }
        superseded
    }

    /// Whether a record of `range` that was written after `lsn` is later than `time`, or cannot be read.
    fn may_have_record_after(&self, mut range: ScanRange, lsn: Lsn, time: Time) -> bool {
        loop {
            let mut is_found = false;
            let page = self.engine.scan_after(lsn, &range, PAGE, &mut |_, value| {
                is_found |= !RecordView::decode(value).is_ok_and(|record| record.newest_time() <= time);
            });
            match page {
                Ok(Some(next)) if !is_found => range.from = next,
                Ok(_) => return is_found,
                Err(_) => return true,
            }
        }
    }

    /// Marks the dropped flushes as complete in the ledger. Blocks on disk if there are new ones.
    pub(super) fn record_dropped_flushes(&self) -> Result<(), Failure> {
        let Some(mut dropped) = self.flushing.try_lock().map(|dropped| dropped.clone()) else { return Ok(()) };
        let facts = self.ledger.facts();
        dropped.retain(|database, time| facts.flush(*database) == Flush { time: *time, is_applied: false });
        if !dropped.is_empty() {
            self.ledger
                .update(|facts| dropped.iter().for_each(|(database, time)| facts.finish_flush(*database, *time)))?;
        }
        Ok(())
    }

    /// Advances the clock past the flush times, persists them, and then publishes them to readers. Runs while the
    /// engine blocks writes.
    fn publish_flush_times(&self, flushes: &[(Database, Time)]) -> Result<(), Failure> {
        flushes.iter().for_each(|(_, time)| self.clock.hlc().raise_floor(*time));
        // They are usually stored with their topology.
        let stored = self.ledger.facts();
        if flushes.iter().any(|(database, time)| *time > stored.flush(*database).time) {
            self.ledger
                .update(|facts| flushes.iter().for_each(|(database, time)| facts.start_flush(*database, *time)))?;
        }
        self.expiry.schedule.forget(|_, database| flushes.iter().any(|(flushed, _)| *flushed == database));
        for (database, time) in flushes {
            self.advance_watches(*database, self.flush_time(*database), *time, None);
            self.flush_times[usize::from(database.0)].store(time.0, Ordering::Release);
        }
        self.changes.append(&FeedItem::flushed());
        Ok(())
    }

    /// Returns the ranges of the flushed databases that have no newer writes. Adds databases that also have keys in other ranges
    /// to `needs_scan`.
    fn droppable_ranges(
        &self,
        flushes: &[(Database, Time)],
        superseded: &SupersededRanges,
        needs_scan: &mut BTreeSet<Database>,
    ) -> Vec<ScanRange> {
        let mut ranges = Vec::new();
        for (partition, newest) in (0..self.options.layout.partitions()).map(PartitionId).zip(&self.newest) {
            let stored = self.engine.databases_of(partition);
            for (database, time) in flushes.iter().filter(|(database, _)| stored.contains(database)) {
                if newest.of_database(*database) > *time {
                    needs_scan.insert(*database);
                    continue;
                }
                for range in self.nonempty_ranges_in(partition, &[*database]) {
                    if newest.recovered() <= *time || superseded.contains(&range.from) {
                        ranges.push(range);
                    } else {
                        needs_scan.insert(*database);
                    }
                }
            }
        }
        ranges.sort_unstable_by(|one, other| one.from.cmp(&other.from));
        ranges
    }

    /// Marks a flush as complete.
    pub(super) fn finish_flush(&self, databases: &[Database], time: Time) -> Result<(), Failure> {
        self.ledger.update(|facts| databases.iter().for_each(|database| facts.finish_flush(*database, time)))?;
        Ok(())
    }

    /// Returns a flush that a crash or a full disk interrupted, if any. Returns `None` while a flush is running.
    pub(super) fn unfinished_flush(&self) -> Option<UnfinishedFlush> {
        let dropped = self.flushing.try_lock()?;
        let facts = self.ledger.facts();
        let mut flushes = facts.flushes.iter().filter(|(database, flush)| {
            // Until its time is published, the reaper would find nothing to remove.
            let is_published = flush.time <= self.flush_time(**database);
            !flush.is_applied && is_published && dropped.get(*database) != Some(&flush.time)
        });
        flushes.next().map(|(database, flush)| UnfinishedFlush { database: *database, time: flush.time })
    }

    /// Returns ranges that cover `databases`, and whether they cover all chunks too. That is one range over all slots, unless another
    /// database has keys, or a build or an upload has chunks. Otherwise there is one per non-empty slot and database.
    pub(super) fn database_ranges(&self, databases: &[Database]) -> (Vec<ScanRange>, bool) {
        let others = (0..DATABASES).map(Database).filter(|database| !databases.contains(database));
        if !self.gc.floors.chunk_gc.spares_any() && others.map(|other| self.count(other)).sum::<u64>() == 0 {
            let bound = |slot: u16| slot.to_be_bytes().to_vec();
            return (vec![ScanRange { from: bound(0), to: bound(SLOTS) }], true);
        }
        let in_partition = |partition| {
            let mut stored = self.engine.databases_of(partition);
            stored.retain(|database| databases.contains(database));
            self.nonempty_ranges_in(partition, &stored)
        };
        ((0..self.options.layout.partitions()).map(PartitionId).flat_map(in_partition).collect(), false)
    }

    /// Returns the non-empty key ranges of `databases` in a partition.
    pub(super) fn nonempty_ranges_in(&self, partition: PartitionId, databases: &[Database]) -> Vec<ScanRange> {
        let layout = self.options.layout;
        let first = layout.first_slot(partition).0;
        let mut ranges = Vec::new();
        for slot in (first..first + layout.slots_per_partition()).map(Slot) {
            for database in databases.iter().filter(|database| self.engine.key_count(slot, **database) > 0) {
                let from = [&slot.0.to_be_bytes()[..], &[database.0]].concat();
                ranges.push(ScanRange { from, to: range_end(slot.0, *database) });
            }
        }
        ranges
    }

    /// Removes expired and flushed versions from the records at the engine keys `keys`, popping each key when it is
    /// done. May block on disk.
    ///
    /// # Errors
    /// Returns [`Failure::Busy`] under backpressure, leaving the remaining keys in `keys`, or a storage error.
    pub(super) fn reap_keys(&self, keys: &mut Vec<Vec<u8>>, until_ms: u64) -> Result<(), Failure> {
        let mut fetched = Vec::new();
        while let Some(key) = keys.last() {
            let mut cells = SingleKeyCells { engine: &self.engine, fetched: &fetched };
            match CellOp::new(self, &mut cells, key, self.clock.now()).reap(until_ms)? {
                Applied::Done { outcome, .. } => {
                    self.expiry.reaped.fetch_add(u64::from(matches!(outcome, Outcome::Written)), Ordering::Relaxed);
                    keys.pop();
                }
                Applied::Cold => fetched = self.fetch(keys.clone())?,
                Applied::Failed { failure: Failure::Retry(Retry::Large), .. } => {
                    self.sweep_fields(key, until_ms)?;
                    keys.pop();
                }
                Applied::Failed { failure, .. } => return Err(failure),
                Applied::Busy => return Err(Failure::Busy { waited_ms: 0 }),
            }
        }
        Ok(())
    }
}
