//! Decides whether an entry of one table is garbage, by looking its key up in the other runs.
//!
//! Sampling and rewriting share this test, so a rewrite removes what a sample has found.
//!
//! Invariant: an entry is kept if a lookup fails. The readers that need the unreadable table report it.

use std::sync::Arc;

use crate::error::Error;
use crate::filter::{Depth, Filter, FilterDecision};
use crate::range_drop::RangeDrops;
use crate::run::Run;
use crate::table::{KeyHash, LastBlock, Sample, Table};

/// The runs above and below a table. Lookups are cheapest in key order.
pub(super) struct OtherRuns {
    newer: Vec<RunReader>,
    older: Vec<RunReader>,
    drops: Arc<RangeDrops>,
}

struct RunReader {
    run: Run,
    last_block: LastBlock,
}

impl OtherRuns {
    pub(super) fn new(newer: &[Run], older: &[Run], drops: &Arc<RangeDrops>) -> Self {
        let readers = |runs: &[Run]| {
            runs.iter().map(|run| RunReader { run: run.clone(), last_block: LastBlock::default() }).collect()
        };
        OtherRuns { newer: readers(newer), older: readers(older), drops: Arc::clone(drops) }
    }

    /// Whether a newer run supersedes the entry, or the filter drops it and no older version would reappear.
    pub(super) fn is_garbage(&mut self, key: &[u8], value: &[u8], filter: &dyn Filter) -> bool {
        matches!(contain(&mut self.newer, key, &self.drops), Ok(true))
            || (filter.judge(key, value, Depth::Deepest) == FilterDecision::Drop
                && matches!(contain(&mut self.older, key, &self.drops), Ok(false)))
    }

    /// Estimates the share of garbage in `table`, including what range drops hide, from the blocks at `points`.
    pub(super) fn sample(&mut self, table: &Table, points: &[f64], filter: &dyn Filter) -> Result<Sample, Error> {
        let age = table.info.age();
        table.sample(points, &mut |key, value| self.drops.hides_key(key, age) || self.is_garbage(key, value, filter))
    }
}

fn contain(readers: &mut [RunReader], key: &[u8], drops: &RangeDrops) -> Result<bool, Error> {
    let hash = KeyHash::of(key);
    for RunReader { run, last_block } in readers {
        if let Some(table) = run.table_of(key)
            && table.file.contains(key, hash, last_block)?
            && !drops.hides_key(key, table.info.age())
        {
            return Ok(true);
        }
    }
    Ok(false)
}
