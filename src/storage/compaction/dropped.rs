//! Drop compaction: rewrites a single table when range drops have made enough of it garbage.
//!
//! A database has keys in every slot, so dropping even a small one touches every table. Tables with little garbage keep
//! it, and the drops that hide it, until another compaction rewrites them.
//!
//! Garbage includes the entries that the filter now drops: the chunks of a collection lie outside the range of its key.
//!
//! Invariant: a table is examined once for each drop that hides some of it, and again if the disk runs low on space
//! and after each start.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::compaction::idle::{GARBAGE_DIVISOR, LOW_SPACE_GARBAGE_DIVISOR, NextCompaction};
use crate::compaction::plan::{CompactionPlan, MergePlan, rewrite};
use crate::compaction::unreadable::UnreadableTables;
use crate::error::Error;
use crate::filter::{Depth, Filter, FilterDecision};
use crate::table::Table;
use crate::view::TableView;

/// Progress of the search for tables to rewrite.
#[derive(Debug, Default)]
pub(crate) struct DropCompaction {
    pub(super) is_low_on_space: bool,
    /// Bytes of entries that were sampled and not yet charged to the throttle.
    pub(super) sampled_bytes: Cell<u64>,
    /// The view and the divisor for which `candidates` were listed.
    listed_for: Option<(u64, u64)>,
    /// The tables to examine, deepest last. Those go first, because the filter drops nothing that has a table below it.
    candidates: Vec<Candidate>,
    /// The tables that are not worth a rewrite, by number.
    spared: BTreeMap<u64, Examination>,
}

/// A table that range drops hide in part, by its position in the view.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    level: usize,
    run: usize,
    table: usize,
    newest_drop: u64,
}

/// The conditions under which a table was examined.
#[derive(Clone, Copy, Debug)]
struct Examination {
    newest_drop: u64,
    divisor: u64,
}

impl DropCompaction {
    /// Picks the next action when no level is full. Examines at most one table.
    pub(crate) fn next(
        &mut self,
        view: &TableView,
        filter: &dyn Filter,
        unreadable: &mut UnreadableTables,
        now: Duration,
    ) -> Result<NextCompaction, Error> {
        let divisor = if self.is_low_on_space { LOW_SPACE_GARBAGE_DIVISOR } else { GARBAGE_DIVISOR };
        if self.listed_for != Some((view.id(), divisor)) {
            self.list_candidates(view, divisor);
        }
        let Some(index) = self.candidates.iter().rposition(|it| !unreadable.contains(it.table_in(view))) else {
            return Ok(NextCompaction::Idle);
        };
        let candidate = self.candidates[index];
        let table = candidate.table_in(view);
        let runs = &view.levels[candidate.level];
        let older = runs[candidate.run + 1..].iter().chain(view.levels[candidate.level + 1..].iter().flatten());
        let plan = rewrite(table, (candidate.level, runs[candidate.run].number()), older.cloned().collect());
        let frees_enough = has_garbage(table, view, &plan, filter, 1.0 / divisor as f64, &self.sampled_bytes);
        if frees_enough.inspect_err(|error| unreadable.add(&plan, error, now))? {
            return Ok(NextCompaction::Compact(CompactionPlan::Merge(plan)));
        }
        self.candidates.remove(index);
        self.spared.insert(table.info.number, Examination { newest_drop: candidate.newest_drop, divisor });
        Ok(NextCompaction::Continue)
    }

    fn list_candidates(&mut self, view: &TableView, divisor: u64) {
        self.listed_for = Some((view.id(), divisor));
        self.candidates.clear();
        let mut still_spared = Vec::new();
        for (level, runs) in view.levels.iter().enumerate() {
            for (run, tables) in runs.iter().map(|run| run.tables()).enumerate() {
                for (table, info) in tables.iter().map(|table| &table.info).enumerate() {
                    let Some(newest_drop) = view.drops.hiding(info).map(|(_, it)| it.number).max() else { continue };
                    match self.spared.get(&info.number) {
                        Some(done) if done.newest_drop >= newest_drop && done.divisor >= divisor => {
                            still_spared.push((info.number, *done));
                        }
                        _ => self.candidates.push(Candidate { level, run, table, newest_drop }),
                    }
                }
            }
        }
        self.spared = still_spared.into_iter().collect();
    }
}

impl Candidate {
    fn table_in(self, view: &TableView) -> &Arc<Table> {
        view.levels[self.level][self.run].table(self.table)
    }
}

/// Whether rewriting `table` with `plan` would free at least `min_share` of it.
fn has_garbage(
    table: &Table,
    view: &TableView,
    plan: &MergePlan,
    filter: &dyn Filter,
    min_share: f64,
    sampled_bytes: &Cell<u64>,
) -> Result<bool, Error> {
    let info = &table.info;
    // A sample would count the trimmed entries in its first block as live.
    if view.drops.covers((&info.first, &info.last), info.age()) {
        return Ok(true);
    }
    let ranges = view.drops.hiding(info).map(|(_, it)| (&it.drop.from[..], &it.drop.to[..]));
    let upper_bound = table.share_of_blocks(ranges)? + info.expiring_bytes as f64 / info.bytes.max(1) as f64;
    let is_garbage = |key: &[u8], value: &[u8]| {
        sampled_bytes.set(sampled_bytes.get() + (key.len() + value.len()) as u64);
        view.drops.hides_key(key, info.age())
            || (filter.is_spent(value)
                && plan.depth_of(key) == Depth::Deepest
                && filter.judge(key, value, Depth::Deepest) == FilterDecision::Drop)
    };
    Ok(upper_bound >= min_share && table.sample_share(&is_garbage)? >= min_share)
}
