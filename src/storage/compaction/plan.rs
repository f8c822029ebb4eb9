//! Picks the next compaction, as a pure function of the view's shape and the space available on the disk.
//!
//! Levels 0 and 1 are tiered: their runs span all keys, and when a level has enough runs they are merged into one run
//! of the next. Deeper levels are leveled: each is one run, `fanout` times larger than the one above, and its excess
//! moves down one table at a time, merged with the tables it overlaps. Level 1 moves down in key slices, starting at
//! the smallest key, so that no job is long; so does a table with a large overlap. A slice ends at a partition boundary
//! unless the partition is large, and tables that straddle its end are trimmed rather than rewritten.
//!
//! The levels above the deepest are sized from the bottom up. Otherwise a deepest level that has only begun to fill
//! could have a second version of all its keys above it.
//!
//! Their limits follow the size of flushed runs, which is a third of the memtable with small keys. Each pass of level 1
//! rewrites level 2, so a limit that followed the memtable would make that three times as costly.
//!
//! Level 1 has one run fewer than level 0. With level 0 compressed, this writes no more than four runs would, uses a
//! tenth less disk on average under overwrites, and leaves fewer runs for lookups to search.
//!
//! Invariant: within a key range, a job takes everything in its input levels that is older than what it takes.
//!
//! Source: Dayan and Idreos, Dostoevsky (lazy leveling); O'Neil et al., the log-structured merge-tree.

use std::iter;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{PartitionLayout, SLOTS};

use crate::compaction::unreadable::UnreadableTables;
use crate::filter::Depth;
use crate::options::Options;
use crate::run::Run;
use crate::table::{KeyBounds, Table};
use crate::view::{LEVELS, TablePlace, TableView};

/// Size of a level 1 slice, in tables.
const SLICE_TABLES: u64 = 4;
/// The most level 1 runs that move down together. Each needs a read buffer.
const MAX_SLICE_RUNS: usize = 16;
/// The highest score of a level that only exceeds its target. Levels 0 and 1 go first before writes are paced.
const MAX_TARGET_SCORE: f64 = 1.5;

/// The sizes that a plan observes.
#[derive(Clone, Copy)]
pub(crate) struct PlanLimits<'a> {
    pub(crate) options: &'a Options,
    /// The size of the run that a full memtable becomes.
    pub(crate) flush_bytes: u64,
    /// Bytes that a compaction may write.
    pub(crate) room: u64,
}

/// What the compactor should do next.
pub(super) enum NextCompaction {
    /// Nothing until the next write.
    Idle,
    /// Ask again after this delay.
    Wait(Duration),
    /// Ask again immediately.
    Continue,
    /// Run this compaction.
    Compact(CompactionPlan),
}

impl NextCompaction {
    pub(super) fn is_work(&self) -> bool {
        matches!(self, NextCompaction::Continue | NextCompaction::Compact(_))
    }
}

/// A compaction to run.
pub(crate) enum CompactionPlan {
    /// Merge the inputs into tables of a level.
    Merge(MergePlan),
    /// A trivial move: assigns a table that overlaps nothing below to the next level, without rewriting it.
    Move { table: Arc<Table>, level: u8 },
}

impl CompactionPlan {
    /// Upper bound on the bytes it writes.
    pub(super) fn bytes(&self) -> u64 {
        match self {
            CompactionPlan::Merge(merge) => {
                merge.inputs.iter().flatten().map(|table| bytes_below(table, merge.to.as_deref())).sum()
            }
            CompactionPlan::Move { .. } => 0,
        }
    }
}

/// The inputs of a merge and the destination of its output.
pub(crate) struct MergePlan {
    /// Tables to merge, by run and ascending in it; newest run first.
    pub(crate) inputs: Vec<Vec<Arc<Table>>>,
    /// Exclusive upper bound of the keys to merge; `None` merges all.
    pub(crate) to: Option<Vec<u8>>,
    /// The level of the output.
    pub(crate) level: u8,
    /// The run of the output, `None` for a new one.
    pub(crate) run: Option<u64>,
    /// Runs that may hold older entries than the inputs.
    pub(crate) deeper: Vec<Run>,
    /// The runs above a table that is rewritten for its garbage. Each key is then looked up in those and in `deeper`.
    pub(crate) newer: Option<Vec<Run>>,
}

impl MergePlan {
    /// Whether a run below the inputs may hold `key`.
    #[inline]
    pub(super) fn depth_of(&self, key: &[u8]) -> Depth {
        if self.deeper.iter().all(|run| run.table_of(key).is_none()) { Depth::Deepest } else { Depth::Above }
    }
}

/// The most urgent compaction that avoids unreadable tables and, if possible, writes at most `room` bytes.
pub(crate) fn plan(view: &TableView, limits: PlanLimits<'_>, unreadable: &UnreadableTables) -> Option<CompactionPlan> {
    let PlanLimits { options, room, .. } = limits;
    let levels = (0..LEVELS - 1).map(|level| (level, score(view, limits, level)));
    let mut full: Vec<_> = levels.filter(|(_, score)| *score >= 1.0).collect();
    full.sort_by(|a, b| b.1.total_cmp(&a.1));
    let plans = full.into_iter().filter_map(|(level, _)| match level {
        0 => Some(CompactionPlan::Merge(merge_level0(view, room))),
        1 => {
            let slice =
                Some(CompactionPlan::Merge(slice_level1(view, limits))).filter(|slice| !unreadable.blocks(slice));
            slice.or_else(|| merge_above_unreadable(view, options, unreadable).map(CompactionPlan::Merge))
        }
        _ => move_down(view, limits, level, unreadable),
    });
    first_that_fits(plans.filter(|plan| !unreadable.blocks(plan)), view, (room, unreadable))
}

/// The first of `plans` that is certain to write at most `room` bytes. Failing that, the smallest plan, or a smaller
/// step that merges deletes with the values they hide: it writes less than it reads, so it may still fit.
fn first_that_fits(
    plans: impl IntoIterator<Item = CompactionPlan>,
    view: &TableView,
    (room, unreadable): (u64, &UnreadableTables),
) -> Option<CompactionPlan> {
    let mut long = Vec::new();
    for plan in plans {
        if plan.bytes() <= room {
            return Some(plan);
        }
        long.push(plan);
    }
    let step = plan_smallest(view, room)
        .map(CompactionPlan::Merge)
        .filter(|step| !long.is_empty() && !unreadable.blocks(step));
    step.into_iter().chain(long).min_by_key(CompactionPlan::bytes)
}

/// The smallest useful merge for a nearly full disk: a few of the upper runs become one.
fn plan_smallest(view: &TableView, room: u64) -> Option<MergePlan> {
    if !view.levels[0].is_empty() {
        return Some(merge_level0(view, room));
    }
    let runs = &view.levels[1];
    (runs.len() > 1).then(|| merge_newest_level1(view, count_within(runs.iter(), room).max(2)))
}

/// How many leading `runs` fit in `room` bytes together.
fn count_within<'a>(runs: impl Iterator<Item = &'a Run>, room: u64) -> usize {
    let sums = runs.scan(0_u64, |sum, run| {
        *sum += run.bytes();
        Some(*sum)
    });
    sums.take_while(|sum| *sum <= room).count()
}

/// How full a level is; at 1 it is compacted.
fn score(view: &TableView, limits: PlanLimits<'_>, level: usize) -> f64 {
    let options = limits.options;
    let Some(runs) = view.levels.get(level) else { return 0.0 };
    match level {
        0 => runs.len() as f64 / options.level0_runs.max(1) as f64,
        1 => runs.len() as f64 / options.level1_runs.max(1) as f64,
        _ => {
            let bytes = runs.iter().map(Run::bytes).sum::<u64>();
            if bytes <= target_bytes(view, limits, level) {
                return 0.0;
            }
            let fullness = |run_bytes| bytes as f64 / level_bytes(options, run_bytes, level) as f64;
            // The size of flushes can fall at once, and the levels must not adapt at the expense of writes.
            fullness(limits.flush_bytes).clamp(1.0, MAX_TARGET_SCORE).max(fullness(options.memtable_bytes))
        }
    }
}

/// Bytes awaiting compaction: all of a full level 0 or 1, and the excess of deeper levels.
pub(crate) fn backlog_bytes(view: &TableView, limits: PlanLimits<'_>) -> u64 {
    let of_level = |level: usize| -> u64 {
        let bytes = view.levels[level].iter().map(Run::bytes).sum::<u64>();
        match level {
            _ if score(view, limits, level) < 1.0 => 0,
            0 | 1 => bytes,
            _ => bytes.saturating_sub(target_bytes(view, limits, level)),
        }
    };
    (0..LEVELS - 1).map(of_level).sum()
}

/// Target size of a level from 2 down: `fanout` times smaller for each level between it and the deepest, but at least
/// as large as level 1.
fn target_bytes(view: &TableView, limits: PlanLimits<'_>, level: usize) -> u64 {
    let PlanLimits { options, flush_bytes, .. } = limits;
    let max_bytes = level_bytes(options, flush_bytes, level);
    let Some(deepest) = (level + 1..LEVELS).rfind(|deeper| !view.levels[*deeper].is_empty()) else { return max_bytes };
    let deepest_bytes = view.levels[deepest].iter().map(Run::bytes).sum::<u64>();
    let share = deepest_bytes / options.fanout.max(2).saturating_pow((deepest - level) as u32);
    share.max(level_bytes(options, flush_bytes, 1)).min(max_bytes)
}

/// Size limit of a level from 1 down, if each flush writes `run_bytes`.
fn level_bytes(options: &Options, run_bytes: u64, level: usize) -> u64 {
    let runs = options.level0_runs.max(1) as u64 * options.level1_runs.max(1) as u64;
    // A level that is smaller than one slice would save nothing.
    let least = SLICE_TABLES.saturating_mul(options.table_bytes);
    let flushes = runs.saturating_mul(options.fanout.max(2).saturating_pow(level as u32 - 1));
    run_bytes.saturating_mul(flushes).max(least).min(options.memtable_bytes.saturating_mul(flushes))
}

/// Merges all of level 0, or as many of its oldest runs as fit in `room`.
fn merge_level0(view: &TableView, room: u64) -> MergePlan {
    let runs = &view.levels[0];
    let first = runs.len().saturating_sub(count_within(runs.iter().rev(), room).max(1));
    let inputs = runs[first..].iter().map(|run| run.tables().to_vec()).collect();
    MergePlan { inputs, to: None, level: 1, run: None, deeper: deeper(view, 1), newer: None }
}

/// The level 1 runs that move down first. Each pass over the keys rewrites level 2, so after a burst of writes it takes
/// all waiting runs. Runs that appear during a pass wait for the next, because they would make it start again.
fn oldest<'a>(view: &'a TableView, options: &Options) -> &'a [Run] {
    let runs = &view.levels[1];
    let (newer, oldest) = runs.split_at(runs.len().saturating_sub(options.level1_runs));
    let from = oldest.iter().filter_map(|run| run.tables().first()).map(|table| &table.info.first[..]).min();
    let can_join = |run: &&Run| {
        let first = run.tables().first().map_or(&[][..], |table| &table.info.first);
        let passed = KeyBounds { from: first, to: from };
        // Two tables of level 2 may straddle the ends of even the shortest range.
        from.is_some_and(|from| first >= from) || view.levels[2].iter().all(|run| run.overlapping(passed).len() <= 2)
    };
    let joining = newer.iter().rev().take_while(can_join).take(MAX_SLICE_RUNS.saturating_sub(oldest.len())).count();
    &runs[newer.len() - joining..]
}

/// Merges a slice of the oldest level 1 runs with the level 2 tables it overlaps. The slice starts at their smallest
/// key and covers about [`SLICE_TABLES`] tables, or twice as many in level 2.
fn slice_level1(view: &TableView, limits: PlanLimits<'_>) -> MergePlan {
    let oldest = oldest(view, limits.options);
    let from = oldest.iter().filter_map(|run| run.tables().first()).map(|table| &table.info.first[..]).min();
    let from = from.unwrap_or(&[]);
    let end = oldest.iter().filter_map(|run| run.tables().last()).map(|table| &table.info.last).max();
    let below = view.levels[2].iter().flat_map(|run| run.overlapping(KeyBounds { from, to: None }));
    let below = below.filter(|table| end.is_some_and(|end| table.info.first <= *end));
    let to = slice_end((oldest.iter().flat_map(Run::tables), below), limits);
    let span = KeyBounds { from, to: to.as_deref() };
    let mut inputs: Vec<_> = oldest.iter().map(|run| run.overlapping(span).to_vec()).collect();
    inputs.extend(view.levels[2].iter().map(|run| run.overlapping(span).to_vec()));
    inputs.retain(|tables| !tables.is_empty());
    MergePlan { inputs, to, level: 2, run: Some(0), deeper: deeper(view, 3), newer: None }
}

/// Merges the level 1 runs that an unreadable table keeps from moving down. Otherwise lookups would search ever more
/// runs and superseded entries would stay. It waits until there are many, because each merge rewrites all of them.
fn merge_above_unreadable(view: &TableView, options: &Options, unreadable: &UnreadableTables) -> Option<MergePlan> {
    let is_readable = |run: &&Run| !run.tables().iter().any(|table| unreadable.contains(table));
    let readable = view.levels[1].iter().take_while(is_readable).count();
    (readable >= options.stop_runs).then(|| merge_newest_level1(view, readable))
}

/// Merges the `count` newest level 1 runs into one.
fn merge_newest_level1(view: &TableView, count: usize) -> MergePlan {
    let (newest, older) = view.levels[1].split_at(count);
    let inputs = newest.iter().map(|run| run.tables().to_vec()).collect();
    let deeper = older.iter().cloned().chain(deeper(view, 2)).collect();
    MergePlan { inputs, to: None, level: 1, run: None, deeper, newer: None }
}

/// The end key of a slice that merges the `upper` tables into those `below`. The lower tables count too: a few deletes
/// may overlap all of them, and a job larger than the reserve of a full disk would never free their space. Work in
/// progress when the disk filled has used part of that reserve, so a slice takes at most half of `room`, or one table's
/// size. The rest is for tables that straddle its end.
fn slice_end<'a>(
    (upper, below): (impl Iterator<Item = &'a Arc<Table>>, impl Iterator<Item = &'a Arc<Table>>),
    PlanLimits { options, room, .. }: PlanLimits<'_>,
) -> Option<Vec<u8>> {
    let slice_bytes = (2 * SLICE_TABLES.saturating_mul(options.table_bytes)).min(room / 2).max(options.table_bytes);
    let upper = upper.map(|table| (table, 2 * table.info.bytes));
    let mut tables: Vec<_> = upper.chain(below.map(|table| (table, table.info.bytes))).collect();
    tables.sort_by(|(a, _), (b, _)| a.info.last.cmp(&b.info.last));
    let mut left: u64 = tables.iter().map(|(_, bytes)| bytes).sum();
    let mut taken = 0;
    for (index, &(table, bytes)) in tables.iter().enumerate() {
        taken += bytes;
        left -= bytes;
        // Include a short remainder, so that runs that end together are removed together.
        if left < slice_bytes / 2 {
            return None;
        }
        if taken >= slice_bytes {
            let partition_end = next_partition(options.layout, &table.info.last);
            let is_inside = |other: &Table| partition_end.as_ref().is_none_or(|end| other.info.last < *end);
            let others = tables.iter().skip(index + 1).take_while(|(other, _)| is_inside(other));
            let is_large = others.map(|(_, bytes)| bytes).sum::<u64>() > slice_bytes / 2;
            return if is_large { Some([&table.info.last[..], &[0]].concat()) } else { partition_end };
        }
    }
    None
}

/// Estimates the bytes of `table` below `to`. Keys start with a slot and a hash, so they are evenly distributed.
pub(super) fn bytes_below(table: &Table, to: Option<&[u8]>) -> u64 {
    let head = |key: &[u8]| {
        let mut head = [0; 8];
        head.iter_mut().zip(key).for_each(|(to, from)| *to = *from);
        u128::from(u64::from_be_bytes(head))
    };
    let info = &table.info;
    let Some(to) = to.filter(|to| info.last[..] >= **to) else { return info.bytes };
    let (first, last) = (head(&info.first), head(&info.last));
    if first == last {
        // The table contains a single collection.
        return info.bytes;
    }
    (u128::from(info.bytes) * head(to).saturating_sub(first) / (last - first)) as u64
}

/// The first key of the partition after that of `key`; `None` for the last partition.
fn next_partition(layout: PartitionLayout, key: &[u8]) -> Option<Vec<u8>> {
    let slot = u16::from_be_bytes(*key.first_chunk::<2>()?);
    let next = (slot / layout.slots_per_partition() + 1).checked_mul(layout.slots_per_partition())?;
    (next < SLOTS).then(|| next.to_be_bytes().to_vec())
}

/// Moves down the cheapest table of a deep level, or only its first keys if its overlap is large.
pub(super) fn move_down(
    view: &TableView,
    limits: PlanLimits<'_>,
    level: usize,
    unreadable: &UnreadableTables,
) -> Option<CompactionPlan> {
    let run = view.levels.get(level)?.first()?;
    let below = view.levels.get(level + 1)?.first();
    let overlap = |table: &Table| below.map_or(&[][..], |run| run.overlapping_table(&table.info));
    let cost = |table: &Table| {
        let overlap = overlap(table);
        let can_move = !unreadable.contains(table) && !overlap.iter().any(|other| unreadable.contains(other));
        let bytes: u64 = overlap.iter().map(|other| other.info.bytes).sum();
        can_move.then(|| bytes as f64 / table.info.bytes.max(1) as f64)
    };
    let costs = run.tables().iter().filter_map(|table| Some((table, cost(table)?)));
    let (table, _) = costs.min_by(|(_, a), (_, b)| a.total_cmp(b))?;
    let mut overlapping = overlap(table).to_vec();
    let target = level as u8 + 1;
    if overlapping.is_empty() {
        return Some(CompactionPlan::Move { table: Arc::clone(table), level: target });
    }
    let to = slice_end((iter::once(table), overlapping.iter()), limits);
    overlapping.retain(|other| to.as_ref().is_none_or(|to| other.info.first < *to));
    let inputs = vec![vec![Arc::clone(table)], overlapping];
    let deeper = deeper(view, level + 2);
    Some(CompactionPlan::Merge(MergePlan { inputs, to, level: target, run: Some(0), deeper, newer: None }))
}

/// Rewrites a table without its garbage, within its level and run.
pub(super) fn rewrite(view: &TableView, place: TablePlace) -> MergePlan {
    MergePlan {
        inputs: vec![vec![Arc::clone(view.table(place))]],
        to: None,
        level: place.level as u8,
        run: Some(view.levels[place.level][place.run].number()),
        deeper: view.older_runs(place),
        newer: Some(view.newer_runs(place)),
    }
}

/// All runs of `level` and deeper levels.
fn deeper(view: &TableView, level: usize) -> Vec<Run> {
    view.levels.get(level..).unwrap_or(&[]).iter().flatten().cloned().collect()
}
