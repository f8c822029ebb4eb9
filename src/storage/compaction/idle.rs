//! Idle compaction: once writes pause, merges runs that overwrite or delete entries in older runs.
//!
//! Levels 0 and 1 keep their runs until there are enough to merge, and deeper levels until they are full. A store that
//! is not much larger than its upper levels may therefore contain each key several times, and deleted values stay on
//! disk. Under load that is the price of low write amplification. When writes pause, everything is merged into one run,
//! which frees space and speeds up lookups.
//!
//! It waits about as long as the merge will take, so a workload that resumes after every pause pays for at most one
//! merge per pause. Superseded bytes are estimated by looking up the first and last keys of sampled tables in older
//! runs; each table records its expiring bytes. If keys are only added, nothing is merged.

use std::time::Duration;

use annulus_base::types::Lsn;

use crate::compaction::plan::{CompactionPlan, plan_full_merge};
use crate::compaction::unreadable::UnreadableTables;
use crate::error::Error;
use crate::options::Options;
use crate::run::Run;
use crate::table::{ReadMode, Table, TableLookup};
use crate::view::TableView;

/// One second of idle time is required per this many bytes of tables.
const BYTES_PER_SECOND: u64 = 128 << 20;
/// The shortest write pause that counts as idle.
const MIN_IDLE: Duration = Duration::from_secs(1);
/// One in this many bytes may be garbage without triggering a merge. Full levels with a fanout of 8 have about a ninth.
pub(super) const GARBAGE_DIVISOR: u64 = 8;
/// The tolerated fraction of garbage when the disk is low on space and writes are rejected.
pub(super) const LOW_SPACE_GARBAGE_DIVISOR: u64 = 64;
/// Number of tables sampled per run.
const SAMPLE_TABLES: usize = 32;

/// What the compactor should do when no compaction is required.
pub(crate) enum NextCompaction {
    /// Nothing until the next write.
    Idle,
    /// Ask again after this delay.
    Wait(Duration),
    /// Ask again immediately.
    Continue,
    /// Run this compaction.
    Compact(CompactionPlan),
}

/// State of idle compaction since the last flush.
#[derive(Debug, Default)]
pub(crate) struct IdleCompaction {
    /// The end LSN of the last flush, and when it was first observed.
    last_flush: Option<(Lsn, Duration)>,
    /// Whether a merge is worthwhile; `None` until writes have paused long enough.
    is_worthwhile: Option<bool>,
    /// Cached result of the low-space check: the flush it was made after, and whether a merge would free space.
    frees: Option<(Lsn, bool)>,
}

impl IdleCompaction {
    /// Picks the next action when no level is full and everything up to `flushed` is in tables.
    pub(crate) fn next(
        &mut self,
        view: &TableView,
        (room, unreadable): ((&Options, u64), &UnreadableTables),
        (flushed, now): (Lsn, Duration),
    ) -> NextCompaction {
        let since = match self.last_flush {
            Some((newest, since)) if newest == flushed => since,
            _ => {
                *self = IdleCompaction { last_flush: Some((flushed, now)), is_worthwhile: None, frees: self.frees };
                now
            }
        };
        let bytes = view.runs().map(Run::bytes).sum::<u64>();
        let pause = Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND as f64);
        let begin = since + pause.max(MIN_IDLE);
        if now < begin {
            return NextCompaction::Wait(begin - now);
        }
        // A read error is ignored here; reads that need the table report it.
        let estimate = || {
            superseded_bytes(view).is_ok_and(|superseded| superseded + expiring_bytes(view) > bytes / GARBAGE_DIVISOR)
        };
        let is_worthwhile = *self.is_worthwhile.get_or_insert_with(estimate);
        plan_full_merge(view, room, unreadable)
            .filter(|_| is_worthwhile)
            .map_or(NextCompaction::Idle, NextCompaction::Compact)
    }

    /// Whether a merge would free enough space on a nearly full disk. Cached until `flushed` changes.
    pub(crate) fn would_free_space(&mut self, view: &TableView, flushed: Lsn) -> bool {
        if let Some((_, frees)) = self.frees.filter(|(checked_at, _)| *checked_at == flushed) {
            return frees;
        }
        let bytes = view.runs().map(Run::bytes).sum::<u64>();
        let frees = superseded_bytes(view).is_ok_and(|superseded| superseded > bytes / LOW_SPACE_GARBAGE_DIVISOR);
        self.frees = Some((flushed, frees));
        frees
    }

    /// Discards the estimate. The store is shrinking, so garbage that was a small share may soon be most of it.
    pub(crate) fn reset_estimate(&mut self) {
        self.is_worthwhile = None;
    }
}

/// Bytes of expiring entries that a merge with deeper levels would remove sooner. Once they are in the bottom level and
/// below level 1, TTL compaction takes over.
fn expiring_bytes(view: &TableView) -> u64 {
    let deepest = view.levels.iter().rposition(|runs| !runs.is_empty()).unwrap_or(0);
    let above = view.levels.iter().take(deepest.max(2)).flatten();
    above.flat_map(Run::tables).map(|table| table.info.expiring_bytes).sum()
}

/// Estimates the bytes that newer runs supersede.
fn superseded_bytes(view: &TableView) -> Result<u64, Error> {
    let runs: Vec<_> = view.runs().collect();
    let mut bytes = 0;
    for (index, run) in runs.iter().enumerate() {
        let older = runs.get(index + 1..).unwrap_or(&[]);
        let stride = run.tables().len().div_ceil(SAMPLE_TABLES).max(1);
        for table in run.tables().iter().step_by(stride) {
            bytes += table.info.keys * stride as u64 * superseded_entry_bytes(table, older, view)?;
        }
    }
    Ok(bytes)
}

/// Estimates the bytes in `older` that an entry of `table` supersedes, from its first and last keys; 0 if neither is
/// found. One key would be too small a sample in a small store, where the value deleted last may never have been
/// flushed.
fn superseded_entry_bytes(table: &Table, older: &[&Run], view: &TableView) -> Result<u64, Error> {
    let mut bytes = 0;
    for key in [&table.info.first[..], &table.info.last[..]] {
        let probe = view.probe(key, ReadMode::Blocking);
        for run in older {
            if !matches!(run.get(&probe)?, TableLookup::Absent) {
                bytes += run.bytes() / run.keys().max(1) / 2;
                break;
            }
        }
    }
    Ok(bytes)
}
