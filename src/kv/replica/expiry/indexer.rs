//! Keeps the [index](crate::replica::expiry::index) complete and small, while the timer has nothing else to do.
//!
//! It *scans* the partitions whose keys may have no entries: those written by earlier releases, salvaged or copied ones, and all after
//! damage to the index. A partition with damaged records is scanned again after their repair, which also removes the flushed ones.
//!
//! It *prunes* the index if that has far more entries than the store has keys. A key that is deleted, evicted, flushed or
//! moved away leaves its entry behind, which may not be due for years. Most entries are then outdated, so a pass reads at
//! most two records for each that it removes.

use std::time::Duration;

use annulus_base::types::{DATABASES, Database, PartitionId};
use annulus_model::causality::RecordView;
use annulus_storage::{DueTime, ScanLimit, ScanRange};

use crate::grace::GRACE_MS;
use crate::replica::expiry::deadlines::Deadlines;
use crate::replica::expiry::index::{AFTER_REPAIR, IndexCursor, NEAR_MS, growth};
use crate::replica::key::{is_chunk_key, key_head, skip_chunks};
use crate::replica::{Failure, Replica};

const SCAN_PAGE: ScanLimit = ScanLimit { entries: 2048, bytes: 512 << 10 };
/// The pause before a partition that could not be indexed completely is scanned again. Its expired keys are gone by then.
const RESCAN_DELAY: Duration = Duration::from_millis(2 * GRACE_MS);
/// The index may have this many entries on top of two per key.
const SPARE_ENTRIES: u64 = 4096;

/// The scan of one partition.
#[derive(Debug)]
pub(super) struct PartitionScan {
    pub(super) partition: PartitionId,
    rest: ScanRange,
    /// Whether the disk had no room for some entries.
    has_skipped_keys: bool,
    pub(super) has_met_damage: bool,
}

/// A pass over the entries that are not due soon.
struct PruningPass {
    cursor: IndexCursor,
    /// The size of the index at the start. Sliding TTLs keep moving entries ahead of the cursor.
    max_entries: u64,
    /// Its growth between startup and the start.
    growth: i64,
}

/// Adds missing entries to the index, and removes outdated ones.
#[derive(Default)]
pub(super) struct Indexer {
    pruning: Option<PruningPass>,
    /// Number of records read.
    pub(super) scanned: u64,
}

impl Indexer {
    /// Processes one page. Returns whether more may be waiting.
    pub(super) fn step(&mut self, replica: &Replica, now_ms: u64) -> Result<bool, Failure> {
        Ok(self.scan_page(replica, now_ms)? || self.prune_page(replica, now_ms)?)
    }

    fn scan_page(&mut self, replica: &Replica, now_ms: u64) -> Result<bool, Failure> {
        let progress = &mut *replica.expiry.index.progress.lock();
        replica.reindex_if_damaged(progress);
        let now = replica.clock.monotonic();
        if progress.scan.is_none() {
            let mut waiting = progress.unindexed.values_mut().filter(|from| **from == AFTER_REPAIR).peekable();
            if waiting.peek().is_some() && replica.engine.damage().is_empty() {
                waiting.for_each(|from| *from = Duration::ZERO);
            }
            let next = progress.unindexed.iter().filter(|(_, from)| **from <= now).min_by_key(|(_, from)| **from);
            progress.scan = next.map(|(&partition, _)| PartitionScan {
                partition,
                rest: replica.partition_range(partition),
                has_skipped_keys: false,
                has_met_damage: false,
            });
        }
        let Some(scan) = &mut progress.scan else { return Ok(false) };
        let indexed = scan.index_page(replica, now_ms, &mut self.scanned);
        if matches!(indexed, Ok(true) | Err(Failure::Busy { .. })) {
            return indexed;
        }
        if indexed.is_err() || scan.has_skipped_keys {
            progress.unindexed.insert(scan.partition, now + RESCAN_DELAY);
        } else if scan.has_met_damage {
            progress.unindexed.insert(scan.partition, AFTER_REPAIR);
        } else {
            progress.unindexed.remove(&scan.partition);
        }
        progress.scan = None;
        progress.partitions_read += 1;
        replica.expiry.index.publish(progress);
        indexed.map(|_| true)
    }

    fn prune_page(&mut self, replica: &Replica, now_ms: u64) -> Result<bool, Failure> {
        let engine = &*replica.engine;
        let progress = &replica.expiry.index.progress;
        // The reserve of a full disk is for deletes.
        if engine.check_space().is_err() {
            return Ok(false);
        }
        let keys: u64 = (0..DATABASES).map(|database| replica.count(Database(database))).sum();
        let entries = progress.lock().entries(engine);
        if self.pruning.is_none() && entries > 2 * keys + SPARE_ENTRIES {
            let cursor = IndexCursor::at(now_ms + NEAR_MS);
            self.pruning = Some(PruningPass { cursor, max_entries: entries, growth: growth(engine.due_changes()) });
        }
        let Some(pass) = &mut self.pruning else { return Ok(false) };
        let has_more = pass.cursor.advance(engine, u64::MAX, |entry| {
            self.scanned += 1;
            if replica.read_deadlines(&entry.key, |_, _| Ok(())).is_ok_and(|it| it.first == Some(entry.at_ms)) {
                return Ok(());
            }
            // A write may be adding this very entry again, so the timer has to read the record after the removal.
            replica.move_entry(&entry.key, Some(entry.at_ms), Some(DueTime::Unsealed(0)))
        })?;
        if !has_more || pass.cursor.visited >= pass.max_entries {
            progress.lock().base_entries = pass.cursor.visited.cast_signed() - pass.growth;
            self.pruning = None;
        }
        Ok(true)
    }
}

impl PartitionScan {
    /// Adds the entries for one page of records. Returns whether more follow.
    fn index_page(&mut self, replica: &Replica, now_ms: u64, scanned: &mut u64) -> Result<bool, Failure> {
        let mut found = Vec::new();
        let mut flushed = Vec::new();
        let page = replica.engine.scan_readable(&self.rest, SCAN_PAGE, &mut |cell, value| {
            *scanned += 1;
            // Skip an undecodable record; a read of it reports the error.
            let Some(record) = (!is_chunk_key(cell)).then(|| RecordView::decode(value).ok()).flatten() else { return };
            let flush_time = replica.flush_time(key_head(cell).unwrap_or_default().1);
            if record.versions().any(|version| version.dot.time <= flush_time) {
                flushed.push(cell.to_vec());
            }
            let first = Deadlines::of(record.after_flush(flush_time).versions()).first;
            found.extend(first.map(|at_ms| (cell.to_vec(), at_ms)));
        });
        self.has_met_damage |= page.has_gaps;
        replica.reap_flushed(&mut flushed, &mut |_| self.has_met_damage = true)?;
        // The reserve of a full disk is only for the keys that will free space.
        let has_space = replica.engine.check_space().is_ok();
        for (cell, at_ms) in found {
            if has_space || at_ms <= now_ms {
                replica.move_entry(&cell, None, Some(DueTime::Unsealed(at_ms)))?;
            } else {
                self.has_skipped_keys = true;
            }
            self.rest.from = cell;
        }
        self.rest.from = page.next.map_or_else(|| self.rest.to.clone(), skip_chunks);
        Ok(self.rest.from < self.rest.to)
    }
}
