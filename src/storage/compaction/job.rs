//! Runs one compaction: divides it into parts, and commits their outputs together.
//!
//! Invariant: one manifest edit adds the outputs and removes the inputs. A job whose inputs were removed meanwhile by a
//! range drop is discarded, and so is one whose output would overlap a table that was ingested meanwhile.
//! Output tables take the age of the newest input, and have all active drops applied.

use std::iter;
use std::sync::Arc;

use annulus_base::types::Lsn;

use crate::compaction::part::MergePart;
use crate::compaction::plan::MergePlan;
use crate::compaction::split::split_keys;
use crate::cursor::Cursor;
use crate::error::Error;
use crate::filter::Filter;
use crate::manifest::{ManifestEdit, PlacedTable};
use crate::merge::MergeCursor;
use crate::range_drop::TableAge;
use crate::run::{Run, RunCursor};
use crate::table::{Compression, KeyBounds, ReadPattern, RunWriter, Table};
use crate::table_set::TableSetShared;
use crate::view::TableView;

/// Divides `plan` into at most `max_parts` parts, whose key ranges are disjoint and cover it.
pub(super) fn parts(
    shared: &TableSetShared,
    view: &TableView,
    plan: &Arc<MergePlan>,
    max_parts: usize,
) -> Vec<MergePart> {
    let inputs = || plan.inputs.iter().flatten().map(|table| &table.info);
    let age =
        TableAge { max_lsn: inputs().map(|info| info.max_lsn).max().unwrap_or(Lsn(0)), cleaned: view.drops.newest() };
    let min_free = shared.min_free(inputs().map(|info| info.bytes).sum());
    let part = |(from, to): (&[u8], Option<&[u8]>)| {
        let cursor = |tables: &Vec<Arc<Table>>| -> Box<dyn Cursor> {
            let start = tables.partition_point(|table| *table.info.last < *from);
            let end = tables.partition_point(|table| to.is_none_or(|to| *table.info.first < *to));
            Box::new(RunCursor::new(&tables[start..end], &view.drops, (KeyBounds { from, to }, ReadPattern::Once)))
        };
        let entries = MergeCursor::new(plan.inputs.iter().map(cursor).collect());
        MergePart::new(plan, &view.drops, entries, shared.run_writer((plan.level, compression(plan)), age), min_free)
    };
    let keys = split_keys(plan, shared.options(), max_parts);
    let starts = iter::once(&[][..]).chain(keys.iter().map(Vec::as_slice));
    let ends = keys.iter().map(|key| Some(&key[..])).chain([plan.to.as_deref()]);
    starts.zip(ends).map(part).collect()
}

/// Replaces the inputs of `plan` with the outputs of all its parts, unless the view has changed so that it cannot.
pub(super) fn commit(
    shared: &TableSetShared,
    filter: &dyn Filter,
    plan: &MergePlan,
    outputs: Vec<RunWriter>,
) -> Result<(), Error> {
    let run = plan.run.unwrap_or_else(|| shared.next_number());
    let mut edit = ManifestEdit::default();
    for writer in outputs {
        edit.added.extend(writer.finish()?.into_iter().map(|info| PlacedTable { level: plan.level, run, info }));
    }
    let written = edit.added.iter().map(|placed| placed.info.bytes).sum();
    let mut replaced = 0;
    for table in plan.inputs.iter().flatten() {
        match &plan.to {
            Some(to) if table.info.last >= *to => edit.trimmed.push((table.info.number, to.clone())),
            _ => {
                replaced += table.info.bytes;
                edit.removed.push(table.info.number);
            }
        }
    }
    filter.settle()?;
    let newer = plan.newer.iter().flatten();
    let inputs = plan.inputs.iter().flatten();
    let superseding = newer.flat_map(|run| inputs.clone().flat_map(move |table| run.overlapping_table(&table.info)));
    shared.commit_unless_repaired(edit, &superseding.map(|table| table.info.number).collect::<Vec<_>>())?;
    shared.counters().record_compaction(replaced, written);
    Ok(())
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
