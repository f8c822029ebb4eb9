//! Garbage compaction: bounds the space of entries that are superseded, or that the filter would drop.
//!
//! Levels are compacted by size, and deletes are small, so the values that they hide would stay. The store's garbage is
//! therefore estimated periodically. If it exceeds a third, a *sweep* samples every table, and rewrites in place those
//! with enough garbage. It begins with the oldest run, because a tombstone can go only after its value.
//!
//! A sweep writes only live entries, so at most about twice what it frees, and it needs the space of one table. Full
//! levels under overwrites have about an eighth of garbage, which never starts one.

use std::cmp::{Ordering, Reverse};
use std::time::Duration;

use annulus_base::types::Lsn;

use crate::compaction::estimate::StoreEstimate;
use crate::compaction::other_runs::OtherRuns;
use crate::compaction::plan::{CompactionPlan, NextCompaction, rewrite};
use crate::compaction::unreadable::UnreadableTables;
use crate::filter::Filter;
use crate::run::Run;
use crate::table::sample_points;
use crate::view::{LEVELS, TablePlace, TableView};

/// The share of garbage in the store above which a sweep begins.
const STORE_SHARE: f64 = 1.0 / 3.0;
/// The share of garbage from which a table is rewritten.
const TABLE_SHARE: f64 = 1.0 / 8.0;
/// Both shares while the disk is low on space and writes are rejected.
const LOW_SPACE_SHARE: f64 = 1.0 / 64.0;
/// Number of blocks sampled in a table.
pub(super) const TABLE_POINTS: u64 = 64;
/// The shortest time between two estimates.
pub(super) const INTERVAL: Duration = Duration::from_secs(10);
/// Limits the average rate of sampling that leads to no rewrite.
const SAMPLE_BYTES_PER_SECOND: u64 = 1 << 20;

/// The share of garbage that justifies rewriting a table.
pub(super) fn min_table_share(is_low_on_space: bool) -> f64 {
    if is_low_on_space { LOW_SPACE_SHARE } else { TABLE_SHARE }
}

/// The state of the store when the compactor looks for work.
#[derive(Clone, Copy)]
pub(super) struct StoreState<'a> {
    pub(super) view: &'a TableView,
    /// The end of the last flush. `view` is not older.
    pub(super) flushed: Lsn,
    pub(super) is_low_on_space: bool,
    pub(super) now: Duration,
}

/// Progress of the search for garbage.
#[derive(Debug, Default)]
pub(super) struct GarbageCompaction {
    phase: Phase,
    /// Bytes of entries that were sampled and not yet counted as work.
    pub(super) sampled_bytes: u64,
    /// Bytes of entries that were sampled since the last wait or rewrite.
    fruitless_bytes: u64,
    /// Number of samples so far, so that each reads other blocks.
    samples: u64,
    /// The last flush after which an estimate began, since the disk ran low on space.
    estimated_when_low: Option<Lsn>,
}

#[derive(Debug)]
enum Phase {
    /// This view cannot come to have too much garbage.
    Settled {
        view: u64,
    },
    /// `flushed` is the end of the last flush before the wait.
    Waiting {
        until: Duration,
        flushed: Lsn,
    },
    /// `view` is the one in which the estimate began.
    Estimating {
        estimate: StoreEstimate,
        view: u64,
        is_written: bool,
    },
    Sweeping(SweepPosition),
}

/// The end of the last table that a sweep has examined. It stays meaningful when the view changes.
#[derive(Debug)]
struct SweepPosition {
    level: usize,
    run: u64,
    last_key: Vec<u8>,
}

impl Default for Phase {
    fn default() -> Self {
        Phase::Settled { view: 0 }
    }
}

impl GarbageCompaction {
    /// Picks the next action. Samples at most one batch or one table.
    pub(super) fn next(
        &mut self,
        state: StoreState<'_>,
        filter: &dyn Filter,
        unreadable: &UnreadableTables,
    ) -> NextCompaction {
        if !state.is_low_on_space {
            self.estimated_when_low = None;
        }
        let is_urgent = state.is_low_on_space && self.estimated_when_low != Some(state.flushed);
        match &mut self.phase {
            Phase::Settled { .. } | Phase::Waiting { .. } if is_urgent => {
                self.estimated_when_low = Some(state.flushed);
                self.begin_estimate(state.view, filter, false)
            }
            Phase::Settled { view } if *view == state.view.id() => NextCompaction::Idle,
            Phase::Settled { .. } => self.wait(state),
            Phase::Waiting { until, .. } if state.now < *until => NextCompaction::Wait(*until - state.now),
            Phase::Waiting { flushed, .. } => {
                let is_written = *flushed != state.flushed;
                self.begin_estimate(state.view, filter, is_written)
            }
            Phase::Estimating { estimate, view, is_written } => {
                let (limit, is_unchanged) = (store_limit(state, *is_written), !*is_written && *view == state.view.id());
                if let Some(share) = estimate.share(limit) {
                    return self.end_estimate(state, limit - share, is_unchanged);
                }
                let bytes = estimate.add_batch(state.view, filter, self.samples);
                self.count_sample(bytes);
                NextCompaction::Continue
            }
            Phase::Sweeping(position) => match position.advance(state.view) {
                None => self.wait(state),
                Some(place) if unreadable.contains(state.view.table(place)) => NextCompaction::Continue,
                Some(place) => self.examine(state, place, filter),
            },
        }
    }

    fn wait(&mut self, state: StoreState<'_>) -> NextCompaction {
        let seconds = std::mem::take(&mut self.fruitless_bytes) / SAMPLE_BYTES_PER_SECOND;
        let pause = INTERVAL.max(Duration::from_secs(seconds));
        self.phase = Phase::Waiting { until: state.now + pause, flushed: state.flushed };
        NextCompaction::Wait(pause)
    }

    fn begin_estimate(&mut self, view: &TableView, filter: &dyn Filter, is_written: bool) -> NextCompaction {
        // The filter must not answer from what it cached for the last estimate. No decision depends on the result.
        let _ = filter.settle();
        self.phase = Phase::Estimating { estimate: StoreEstimate::default(), view: view.id(), is_written };
        NextCompaction::Continue
    }

    /// `margin` is the share of the store by which its garbage is below the limit.
    fn end_estimate(&mut self, state: StoreState<'_>, margin: f64, is_unchanged: bool) -> NextCompaction {
        if margin < 0.0 {
            self.phase = Phase::Sweeping(SweepPosition { level: LEVELS, run: 0, last_key: Vec::new() });
            return NextCompaction::Continue;
        }
        // Expiring entries become garbage without a flush.
        let expiring = || state.view.runs().flat_map(Run::tables).map(|table| table.info.expiring_bytes).sum::<u64>();
        if !is_unchanged || expiring() as f64 > margin * state.view.bytes() as f64 {
            return self.wait(state);
        }
        self.phase = Phase::Settled { view: state.view.id() };
        NextCompaction::Idle
    }

    fn examine(&mut self, state: StoreState<'_>, place: TablePlace, filter: &dyn Filter) -> NextCompaction {
        let view = state.view;
        let mut runs = OtherRuns::new(&view.newer_runs(place), &view.older_runs(place), &view.drops);
        // An unreadable table is left for its readers to report.
        let sample = runs.sample(view.table(place), &sample_points(TABLE_POINTS, self.samples), filter);
        let sample = sample.unwrap_or_default();
        self.count_sample(sample.bytes);
        if sample.share < min_table_share(state.is_low_on_space) {
            return NextCompaction::Continue;
        }
        self.fruitless_bytes = 0;
        NextCompaction::Compact(CompactionPlan::Merge(rewrite(view, place)))
    }

    fn count_sample(&mut self, bytes: u64) {
        self.samples += 1;
        self.sampled_bytes += bytes;
        self.fruitless_bytes += bytes;
    }
}

/// The share of garbage that the store may have. While flushes go on, levels 0 and 1 are soon merged with what they
/// overwrite, so their size is tolerated too.
fn store_limit(state: StoreState<'_>, is_written: bool) -> f64 {
    if state.is_low_on_space {
        return LOW_SPACE_SHARE;
    }
    let upper_bytes: u64 = state.view.levels[..2].iter().flatten().map(Run::bytes).sum();
    STORE_SHARE + if is_written { upper_bytes as f64 / state.view.bytes().max(1) as f64 } else { 0.0 }
}

impl SweepPosition {
    /// Moves to the next table, oldest run first and in key order.
    fn advance(&mut self, view: &TableView) -> Option<TablePlace> {
        for (level, runs) in view.levels.iter().enumerate().rev() {
            for (index, run) in runs.iter().enumerate().rev() {
                let table = match (Reverse(level), run.number()).cmp(&(Reverse(self.level), self.run)) {
                    Ordering::Less => continue,
                    Ordering::Equal => run.count_up_to(&self.last_key),
                    Ordering::Greater => 0,
                };
                if table < run.len() {
                    *self = SweepPosition { level, run: run.number(), last_key: run.table(table).info.last.clone() };
                    return Some(TablePlace { level, run: index, table });
                }
            }
        }
        None
    }
}
