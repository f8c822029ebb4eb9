//! Drop compaction: rewrites a single table when range drops have made enough of it garbage.
//!
//! A database has keys in every slot, so dropping even a small one touches every table. Tables with little garbage keep
//! it, and the drops that hide it, until another compaction rewrites them.
//!
//! Garbage includes the entries that the filter now drops: the chunks of a collection lie outside the range of its key.
//!
//! Invariant: a table is examined once for each drop that hides some of it, and again if the disk runs low on space
//! and after each start.

use std::collections::BTreeMap;

use crate::compaction::garbage::{StoreState, TABLE_POINTS, min_table_share};
use crate::compaction::other_runs::OtherRuns;
use crate::compaction::plan::{CompactionPlan, NextCompaction, rewrite};
use crate::compaction::unreadable::UnreadableTables;
use crate::error::Error;
use crate::filter::Filter;
use crate::table::sample_points;
use crate::view::{TablePlace, TableView};

/// Progress of the search for tables to rewrite.
#[derive(Debug, Default)]
pub(super) struct DropCompaction {
    /// Bytes of entries that were sampled and not yet counted as work.
    pub(super) sampled_bytes: u64,
    /// The view and the least share of garbage for which `candidates` were listed.
    listed_for: Option<(u64, f64)>,
    /// The tables to examine, deepest last. Those go first, because the filter drops nothing that has a version below it.
    candidates: Vec<Candidate>,
    /// The tables that are not worth a rewrite, by number.
    spared: BTreeMap<u64, Examination>,
}

/// A table that range drops hide in part.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    place: TablePlace,
    newest_drop: u64,
}

/// The conditions under which a table was examined.
#[derive(Clone, Copy, Debug)]
struct Examination {
    newest_drop: u64,
    min_share: f64,
}

impl DropCompaction {
    /// Picks the next action. Examines at most one table.
    pub(super) fn next(
        &mut self,
        state: StoreState<'_>,
        filter: &dyn Filter,
        unreadable: &mut UnreadableTables,
    ) -> Result<NextCompaction, Error> {
        let (view, min_share) = (state.view, min_table_share(state.is_low_on_space));
        if self.listed_for != Some((view.id(), min_share)) {
            self.list_candidates(view, min_share);
        }
        let Some(index) = self.candidates.iter().rposition(|it| !unreadable.contains(view.table(it.place))) else {
            return Ok(NextCompaction::Idle);
        };
        let Candidate { place, newest_drop } = self.candidates[index];
        let plan = rewrite(view, place);
        let frees_enough = self.has_garbage(view, place, filter, min_share);
        if frees_enough.inspect_err(|error| unreadable.add(&plan, error, state.now))? {
            return Ok(NextCompaction::Compact(CompactionPlan::Merge(plan)));
        }
        self.candidates.remove(index);
        self.spared.insert(view.table(place).info.number, Examination { newest_drop, min_share });
        Ok(NextCompaction::Continue)
    }

    fn list_candidates(&mut self, view: &TableView, min_share: f64) {
        self.listed_for = Some((view.id(), min_share));
        self.candidates.clear();
        let mut still_spared = Vec::new();
        for place in view.places() {
            let info = &view.table(place).info;
            let Some(newest_drop) = view.drops.hiding(info).map(|(_, it)| it.number).max() else { continue };
            match self.spared.get(&info.number) {
                Some(done) if done.newest_drop >= newest_drop && done.min_share <= min_share => {
                    still_spared.push((info.number, *done));
                }
                _ => self.candidates.push(Candidate { place, newest_drop }),
            }
        }
        self.spared = still_spared.into_iter().collect();
    }

    /// Whether at least `min_share` of a table is garbage.
    fn has_garbage(
        &mut self,
        view: &TableView,
        place: TablePlace,
        filter: &dyn Filter,
        min_share: f64,
    ) -> Result<bool, Error> {
        let table = view.table(place);
        let info = &table.info;
        // A sample would count the trimmed entries in its first block as live.
        if view.drops.covers((&info.first, &info.last), info.age()) {
            return Ok(true);
        }
        let ranges = view.drops.hiding(info).map(|(_, it)| (&it.drop.from[..], &it.drop.to[..]));
        let upper_bound = table.share_of_blocks(ranges)? + info.expiring_bytes as f64 / info.bytes.max(1) as f64;
        if upper_bound < min_share {
            return Ok(false);
        }
        // Superseded entries do not count: full levels have enough of them for any drop to rewrite the store.
        let mut runs = OtherRuns::new(&[], &view.older_runs(place), &view.drops);
        let sample = runs.sample(table, &sample_points(TABLE_POINTS, 0), filter)?;
        self.sampled_bytes += sample.bytes;
        Ok(sample.share >= min_share)
    }
}
