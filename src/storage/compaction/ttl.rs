//! TTL compaction: rewrites a single table when many of its entries have become droppable.
//!
//! The filter keeps some entries only temporarily, such as a tombstone until every replica has stored it. These
//! *expiring* entries often survive a merge, and without writes no further merge follows. Each table therefore records
//! its expiring bytes. If they justify a rewrite, a sample of the entries is periodically passed to the filter, which
//! alone knows when they can be dropped.
//!
//! Levels 0 and 1 are left to regular and idle compaction; see `idle`. So is a table with others below it, because
//! dropping its entries would resurrect older versions.
//!
//! Invariant: a table is rewritten only after a droppable entry was found in it, so no table is rewritten repeatedly
//! for nothing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::compaction::idle::NextCompaction;
use crate::compaction::plan::{CompactionPlan, rewrite};
use crate::compaction::unreadable::UnreadableTables;
use crate::cursor::Cursor;
use crate::error::Error;
use crate::filter::{Depth, Filter, FilterDecision};
use crate::run::{Run, RunCursor};
use crate::table::{KeyBounds, ReadPattern, Table, TableInfo};
use crate::view::TableView;

/// A table is a candidate if more than one in this many of its bytes are expiring.
const EXPIRING_DIVISOR: u64 = 4;
/// Number of positions sampled in a table, and of entries read at each.
const SAMPLE_POINTS: u64 = 8;
const ENTRIES_PER_POINT: usize = 32;
/// The minimum pause after a round of sampling, and the pause per table sampled. A sample reads a few blocks, and an
/// absent replica may take days to receive a tombstone.
const PAUSE: Duration = Duration::from_secs(10);
const PAUSE_PER_TABLE: Duration = Duration::from_secs(1);

/// Progress of the search for tables to rewrite.
#[derive(Debug, Default)]
pub(crate) struct TtlCompaction {
    /// Numbers of the tables sampled in this round.
    sampled: BTreeSet<u64>,
    /// When the next round begins.
    next_round: Duration,
}

impl TtlCompaction {
    /// Picks the next action when no level is full. Samples at most one table.
    pub(crate) fn next(
        &mut self,
        view: &TableView,
        (filter, unreadable): (&dyn Filter, &mut UnreadableTables),
        now: Duration,
    ) -> Result<NextCompaction, Error> {
        let mut candidates = candidates(view).peekable();
        if candidates.peek().is_none() {
            *self = TtlCompaction::default();
            return Ok(NextCompaction::Idle);
        }
        if now < self.next_round {
            return Ok(NextCompaction::Wait(self.next_round - now));
        }
        let Some((level, table)) = candidates.find(|(_, table)| !self.sampled.contains(&table.info.number)) else {
            let pause = PAUSE.max(PAUSE_PER_TABLE * self.sampled.len() as u32);
            *self = TtlCompaction { sampled: BTreeSet::new(), next_round: now + pause };
            return Ok(NextCompaction::Wait(pause));
        };
        self.sampled.insert(table.info.number);
        let plan = rewrite(table, (level, 0), Vec::new());
        let is_droppable =
            is_mostly_droppable(table, view, filter).inspect_err(|error| unreadable.add(&plan, error, now))?;
        Ok(if is_droppable { NextCompaction::Compact(CompactionPlan::Merge(plan)) } else { NextCompaction::Continue })
    }
}

/// Tables that a rewrite may make much smaller, with their levels.
fn candidates(view: &TableView) -> impl Iterator<Item = (usize, &Arc<Table>)> {
    let deep = view.levels.iter().enumerate().skip(2);
    let tables = deep.flat_map(|(level, runs)| runs.iter().flat_map(Run::tables).map(move |table| (level, table)));
    tables.filter(|(level, table)| {
        table.info.expiring_bytes > table.info.bytes / EXPIRING_DIVISOR && is_deepest(view, *level, table)
    })
}

fn is_deepest(view: &TableView, level: usize, table: &Table) -> bool {
    view.levels.iter().skip(level + 1).flatten().all(|run| run.overlapping_table(&table.info).is_empty())
}

/// Whether at least half of the expiring entries in a sample of `table` can be dropped now.
fn is_mostly_droppable(table: &Arc<Table>, view: &TableView, filter: &dyn Filter) -> Result<bool, Error> {
    let (mut expiring, mut droppable) = (0, 0);
    for point in 0..SAMPLE_POINTS {
        let span = KeyBounds { from: &key_at(&table.info, point), to: None };
        let mut entries = RunCursor::new(std::slice::from_ref(table), &view.drops, (span, ReadPattern::Scan));
        for _ in 0..ENTRIES_PER_POINT {
            if !entries.advance()? {
                break;
            }
            if filter.is_spent(entries.value()) {
                expiring += 1;
                droppable +=
                    u32::from(filter.judge(entries.key(), entries.value(), Depth::Deepest) == FilterDecision::Drop);
            }
        }
    }
    Ok(droppable > 0 && droppable >= expiring / 2)
}

/// A key at about `point` / [`SAMPLE_POINTS`] of the table. Keys start with a slot and a hash, so they are evenly
/// distributed.
fn key_at(info: &TableInfo, point: u64) -> Vec<u8> {
    let head = |key: &[u8]| {
        let mut head = [0; 8];
        head.iter_mut().zip(key).for_each(|(to, from)| *to = *from);
        u64::from_be_bytes(head)
    };
    let (first, last) = (head(&info.first), head(&info.last));
    (first + (last - first) / SAMPLE_POINTS * point).to_be_bytes().to_vec()
}
