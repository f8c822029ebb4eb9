//! Merges one key range of a compaction, in steps of a quarter of a millisecond, which bounds how long a lookup may
//! wait for the core.

use std::sync::Arc;
use std::time::Duration;

use crate::compaction::other_runs::OtherRuns;
use crate::compaction::plan::MergePlan;
use crate::cursor::Cursor;
use crate::error::Error;
use crate::filter::{Depth, Filter, FilterDecision};
use crate::merge::MergeCursor;
use crate::range_drop::RangeDrops;
use crate::table::RunWriter;
use crate::table_set::TableSetShared;

/// Maximum bytes of entries per step.
const STEP_BYTES: usize = 256 << 10;
/// Approximate maximum duration of a step.
const STEP_TIME: Duration = Duration::from_micros(250);
/// Entries between two clock reads.
const CLOCK_ENTRIES: usize = 8;

/// The merge of one key range. Dropping it removes its output.
pub(super) struct MergePart {
    plan: Arc<MergePlan>,
    entries: MergeCursor,
    other_runs: Option<OtherRuns>,
    writer: RunWriter,
    /// Free disk space that the job must leave.
    min_free: u64,
}

impl MergePart {
    pub(super) fn new(
        plan: &Arc<MergePlan>,
        drops: &Arc<RangeDrops>,
        entries: MergeCursor,
        writer: RunWriter,
        min_free: u64,
    ) -> Self {
        let other_runs = plan.newer.as_ref().map(|newer| OtherRuns::new(newer, &plan.deeper, drops));
        MergePart { plan: Arc::clone(plan), entries, other_runs, writer, min_free }
    }

    /// Runs one step. Returns the bytes of entries that it processed, or `None` once all output is written and synced.
    pub(super) fn step(&mut self, shared: &TableSetShared, filter: &dyn Filter) -> Result<Option<u64>, Error> {
        shared.check_free(self.min_free)?;
        let end = shared.clock().monotonic() + STEP_TIME;
        let writer = &mut self.writer;
        let (mut bytes, mut entries) = (0, 0);
        while bytes < STEP_BYTES && (entries % CLOCK_ENTRIES != 0 || entries == 0 || shared.clock().monotonic() < end) {
            if !self.entries.advance()? {
                return writer.end_table().map(|()| None);
            }
            let (key, value) = (self.entries.key(), self.entries.value());
            bytes += key.len() + value.len();
            entries += 1;
            if self.other_runs.as_mut().is_some_and(|runs| runs.is_garbage(key, value, filter)) {
                continue;
            }
            let depth = self.plan.depth_of(key);
            match filter.judge(key, value, depth) {
                FilterDecision::Drop if depth == Depth::Deepest => {}
                FilterDecision::Keep | FilterDecision::Drop => writer.add_counting_expiring(key, value, filter)?,
                FilterDecision::Replace(value) => writer.add_counting_expiring(key, &value, filter)?,
            }
        }
        Ok(Some(bytes as u64))
    }

    /// Releases the inputs and returns the output.
    pub(super) fn into_output(self) -> RunWriter {
        self.writer
    }
}
