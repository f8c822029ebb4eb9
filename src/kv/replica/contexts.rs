//! Lists the causal contexts of recently written records, by which `WAIT` finds out whether a replica has a write.
//!
//! Records are addressed by *position*: the slot, database and key hash at the start of an engine key, as a number.

use std::ops::Range;

use annulus_base::types::{DATABASES, Database, PartitionId, Slot, slot_of};
use annulus_model::causality::Time;
use annulus_storage::{ScanLimit, ScanRange};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::replica::cell_op::raw_view;
use crate::replica::key::{HEAD_BYTES, key_hash, key_head, skip_chunks};
use crate::replica::{Failure, Replica};

/// The slot is above this many bits of a position.
const SLOT_SHIFT: u32 = 40;
const SCAN_STEP: ScanLimit = ScanLimit { entries: 1024, bytes: 1 << 20 };
/// A page ends after about this many context entries, or this many bytes read.
const PAGE_ENTRIES: usize = 8192;
const PAGE_READ_BYTES: usize = 8 << 20;

/// Returns the position of a key.
#[inline]
pub(crate) fn key_position(database: Database, key: &[u8]) -> u64 {
    slot_position(slot_of(database, key)) | u64::from(database.0) << 32 | u64::from(key_hash(key))
}

/// Returns the first position of a slot.
pub(crate) const fn slot_position(slot: Slot) -> u64 {
    (slot.0 as u64) << SLOT_SHIFT
}

/// Returns the position of an engine key, or of a prefix of one.
fn cell_position(cell: &[u8]) -> u64 {
    (0..HEAD_BYTES).fold(0, |position, index| position << 8 | u64::from(cell.get(index).copied().unwrap_or(0)))
}

fn first_cell(position: u64) -> Vec<u8> {
    position.to_be_bytes()[8 - HEAD_BYTES..].to_vec()
}

/// Identifies one entry of one record's context.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ContextKey {
    pub(crate) position: u64,
    /// A hash of the whole engine key, because keys may share a position.
    cell: u64,
    actor: u64,
}

/// A replica's context entries in some ranges of positions.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct ContextPage {
    /// The partitions of which the replica has all data, in order, each with its purge floor.
    pub(crate) partitions: Vec<(u16, u64)>,
    /// The entries with their times, in order.
    pub(crate) entries: Vec<(ContextKey, u64)>,
    /// The page is complete below this position.
    pub(crate) end: u64,
}

impl Replica {
    /// Returns the partition of a position.
    pub(crate) fn partition_at(&self, position: u64) -> PartitionId {
        self.options.layout.partition_of(Slot((position >> SLOT_SHIFT) as u16))
    }

    /// Returns the position after the partition that `position` is in.
    pub(crate) fn partition_end(&self, position: u64) -> u64 {
        let layout = self.options.layout;
        slot_position(Slot(layout.first_slot(self.partition_at(position)).0 + layout.slots_per_partition()))
    }

    /// Lists the context entries later than `since` in `ranges`, which are in order and each within one partition. May
    /// block on disk, so call it only on the blocking pool.
    ///
    /// # Errors
    /// Fails on a storage error or an undecodable record.
    pub(crate) fn context_page(&self, ranges: &[Range<u64>], since: Time) -> Result<ContextPage, Failure> {
        let mut page = ContextPage { end: u64::MAX, ..ContextPage::default() };
        let mut bytes = 0;
        for range in ranges {
            let partition = self.partition_at(range.start);
            if !self.is_complete(partition) {
                continue;
            }
            let is_recent = self.newest[usize::from(partition.0)].of_keys() > since;
            if is_recent && let Some(end) = self.list_contexts(range, since, &mut page.entries, &mut bytes)? {
                page.end = end;
            }
            // Read last, so that it covers whatever was purged during the scan.
            page.partitions.pop_if(|(last, _)| *last == partition.0);
            page.partitions.push((partition.0, self.gc.floors.floor(partition).0));
            if page.end != u64::MAX {
                break;
            }
        }
        page.entries.sort_unstable();
        Ok(page)
    }

    /// Appends the entries of one range. Returns the position that it has reached if the page is full first.
    fn list_contexts(
        &self,
        range: &Range<u64>,
        since: Time,
        entries: &mut Vec<(ContextKey, u64)>,
        bytes: &mut usize,
    ) -> Result<Option<u64>, Failure> {
        let mut rest = ScanRange { from: first_cell(range.start), to: first_cell(range.end) };
        while rest.from < rest.to {
            let reached = cell_position(&rest.from);
            let is_full = entries.len() >= PAGE_ENTRIES || *bytes >= PAGE_READ_BYTES;
            if is_full && (reached > range.start || rest.from == first_cell(range.start)) {
                return Ok(Some(reached));
            }
            let mut listed = Ok(());
            let next = self.engine.scan(&rest, SCAN_STEP, &mut |cell, value| {
                *bytes += cell.len() + value.len();
                let database = key_head(cell).unwrap_or_default().1;
                if database.0 >= DATABASES {
                    return;
                }
                let record = raw_view(Some(value)).map_err(|failure| listed = Err(failure)).unwrap_or_default();
                // Each replica drops flushed records at its own pace.
                let since = since.max(self.flush_time(database));
                for dot in record.entries().filter(|dot| dot.time > since) {
                    let key =
                        ContextKey { position: cell_position(cell), cell: xxh3_64(cell), actor: dot.actor.bits() };
                    entries.push((key, dot.time.0));
                }
            })?;
            listed?;
            let Some(next) = next else { break };
            rest.from = skip_chunks(next);
        }
        Ok(None)
    }
}
