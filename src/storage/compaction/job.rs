//! Runs one compaction in steps of a quarter of a millisecond, which bounds how long a lookup may wait for the core.
//!
//! Invariant: one manifest edit adds the outputs and removes the inputs. A job whose inputs were removed meanwhile by a
//! range drop is discarded. Output tables take the age of the newest input, and have all active drops applied.

use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::Lsn;

use crate::compaction::plan::MergePlan;
use crate::cursor::Cursor;
use crate::error::Error;
use crate::filter::{Depth, Filter, FilterDecision};
use crate::manifest::{ManifestEdit, PlacedTable};
use crate::merge::MergeCursor;
use crate::range_drop::TableAge;
use crate::run::{Run, RunCursor};
use crate::table::{Compression, KeyBounds, ReadPattern, RunWriter, Table};
use crate::table_set::{JobProgress, TableSetShared};
use crate::view::TableView;

/// Maximum bytes of entries per step.
const STEP_BYTES: usize = 256 << 10;
/// Approximate maximum duration of a step.
const STEP_TIME: Duration = Duration::from_micros(250);
/// Entries between two clock reads.
const CLOCK_ENTRIES: usize = 8;

/// A merge in progress.
pub(crate) struct MergeJob {
    plan: MergePlan,
    merge: MergeCursor,
    writer: Option<RunWriter>,
    step_bytes: u64,
    /// Free disk space that the job must leave.
    min_free: u64,
}

impl MergeJob {
    pub(crate) fn new(shared: &TableSetShared, view: &TableView, plan: MergePlan) -> Self {
        let span = KeyBounds { from: &[], to: plan.to.as_deref() };
        let cursor = |tables: &Vec<Arc<Table>>| -> Box<dyn Cursor> {
            Box::new(RunCursor::new(tables, &view.drops, (span, ReadPattern::Once)))
        };
        let merge = MergeCursor::new(plan.inputs.iter().map(cursor).collect());
        let max_lsn = plan.inputs.iter().flatten().map(|table| table.info.max_lsn).max().unwrap_or(Lsn(0));
        let age = TableAge { max_lsn, cleaned: view.drops.newest() };
        let writer = shared.run_writer((plan.level, compression(&plan)), age);
        let bytes = plan.inputs.iter().flatten().map(|table| table.info.bytes).sum();
        MergeJob { plan, merge, writer: Some(writer), step_bytes: 0, min_free: shared.min_free(bytes) }
    }

    pub(crate) fn plan(&self) -> &MergePlan {
        &self.plan
    }

    /// Bytes of entries processed by the last step.
    pub(crate) fn step_bytes(&self) -> u64 {
        self.step_bytes
    }

    /// Runs one step. `Done` means that the outputs are durable and in the view, or were discarded because the view
    /// changed.
    pub(crate) fn step(&mut self, shared: &TableSetShared, filter: &dyn Filter) -> Result<JobProgress, Error> {
        shared.check_free(self.min_free)?;
        let end = shared.clock().monotonic() + STEP_TIME;
        let Some(writer) = &mut self.writer else { return Ok(JobProgress::Done) };
        let (mut bytes, mut entries) = (0, 0);
        self.step_bytes = 0;
        while bytes < STEP_BYTES && (entries % CLOCK_ENTRIES != 0 || entries == 0 || shared.clock().monotonic() < end) {
            if !self.merge.advance()? {
                return self.finish(shared, filter);
            }
            let (key, value) = (self.merge.key(), self.merge.value());
            let depth = self.plan.depth_of(key);
            match filter.judge(key, value, depth) {
                FilterDecision::Drop if depth == Depth::Deepest => {}
                FilterDecision::Keep | FilterDecision::Drop => writer.add_counting_expiring(key, value, filter)?,
                FilterDecision::Replace(value) => writer.add_counting_expiring(key, &value, filter)?,
            }
            bytes += key.len() + value.len();
            entries += 1;
        }
        self.step_bytes = bytes as u64;
        Ok(JobProgress::Again)
    }

    fn finish(&mut self, shared: &TableSetShared, filter: &dyn Filter) -> Result<JobProgress, Error> {
        let Some(writer) = self.writer.take() else { return Ok(JobProgress::Done) };
        let infos = writer.finish()?;
        let run = self.plan.run.unwrap_or_else(|| shared.next_number());
        let level = self.plan.level;
        let written = infos.iter().map(|info| info.bytes).sum();
        let mut replaced = 0;
        let mut edit = ManifestEdit {
            added: infos.into_iter().map(|info| PlacedTable { level, run, info }).collect(),
            ..ManifestEdit::default()
        };
        for table in self.plan.inputs.iter().flatten() {
            match &self.plan.to {
                Some(to) if table.info.last >= *to => edit.trimmed.push((table.info.number, to.clone())),
                _ => {
                    replaced += table.info.bytes;
                    edit.removed.push(table.info.number);
                }
            }
        }
        filter.settle()?;
        shared.commit(edit)?;
        shared.counters().record_compaction(replaced, written);
        Ok(JobProgress::Done)
    }
}

/// Chooses the compression. The bottom level gets the strongest, because it has the most bytes and is rewritten least.
fn compression(plan: &MergePlan) -> Compression {
    match plan.level {
        0 => Compression::FAST,
        1 => Compression::Zstd(1),
        _ if plan.deeper.iter().all(|run: &Run| run.tables().is_empty()) => Compression::Zstd(3),
        _ => Compression::Zstd(1),
    }
}
