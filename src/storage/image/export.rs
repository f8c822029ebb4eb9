//! Produces the pieces of an image.
//!
//! | source | is sent as |
//! | --- | --- |
//! | a table within the range | its data and filter blocks |
//! | a table that reaches beyond the range | its data blocks, except for the entries of the two at the ends |
//! | a table in which a drop hides entries | the other entries |
//! | the memtables and level 0 | their merged entries, as one run of level 1 for the old tables, and one for the rest |

use std::collections::VecDeque;
use std::sync::Arc;

use crate::cursor::Cursor;
use crate::error::Error;
use crate::image::format::{Chain, Item, TableKeys};
use crate::image::memtables::{self, ShardCopy};
use crate::image::{ImageError, ImageScope, PartitionSummary};
use crate::merge::MergeCursor;
use crate::range_drop::RangeDrops;
use crate::run::{Run, RunCursor};
use crate::table::{KeyBounds, ReadPattern, StoredBlocks, Table, TableProperties};
use crate::types::ScanRange;
use crate::view::{Replacements, TableView};

/// The most that a piece allocates in advance, and the room for the block that ends it.
const MAX_RESERVED_BYTES: usize = 4 << 20;
const SPARE_BYTES: usize = 16 << 10;

/// An image that is being read from its store. It keeps the tables and memtables that it has yet to read.
pub struct ImageExport {
    range: ScanRange,
    drops: Arc<RangeDrops>,
    steps: VecDeque<Step>,
    chain: Chain,
    has_failed: bool,
}

/// What remains to be sent. A `bool` is whether the entries are recent.
enum Step {
    Item(Item<'static>),
    Summary(PartitionSummary),
    Unopened(Arc<Table>, bool),
    Entries(Box<dyn Cursor>, bool),
    Part(StoredBlocks, ScanRange, bool),
    TableData(StoredBlocks),
    TableFilters(StoredBlocks),
    TableEnd { properties: TableProperties, expiring_bytes: u64, is_recent: bool },
}

impl ImageExport {
    /// `old` are the tables of `view` that have no recent entries.
    pub(crate) fn new(scope: &ImageScope, view: &TableView, shards: Vec<ShardCopy>, old: &Replacements) -> Self {
        let range = scope.keys();
        let span = KeyBounds { from: &range.from, to: Some(&range.to) };
        // The range may be much shorter than the readahead of a compaction.
        let cursor = |run: &Run| -> Box<dyn Cursor> {
            Box::new(RunCursor::new(run.overlapping(span), &view.drops, (span, ReadPattern::Scan)))
        };
        let is_recent = |run: &Run| run.overlapping(span).iter().any(|table| !old.contains_key(&table.info.number));
        let (recent_runs, old_runs) =
            view.levels[0].split_at(view.levels[0].iter().rposition(is_recent).map_or(0, |last| last + 1));
        let mut newest = memtables::cursors(&shards, &range.to);
        newest.extend(recent_runs.iter().map(cursor));

        let partitions = &scope.partitions;
        let header = Item::Header { layout: scope.layout.partitions(), first: partitions.start, end: partitions.end };
        let mut steps = VecDeque::from([Step::Item(header)]);
        steps.extend(shards.into_iter().map(|shard| Step::Summary(shard.summary)));
        for (level, runs) in view.levels.iter().enumerate().skip(1).rev() {
            for tables in runs.iter().rev().map(|run| run.overlapping(span)) {
                steps.push_back(Step::Item(Item::Run { level: level as u8 }));
                steps
                    .extend(tables.iter().map(|it| Step::Unopened(Arc::clone(it), !old.contains_key(&it.info.number))));
            }
        }
        for (cursors, is_recent) in [(old_runs.iter().map(cursor).collect(), false), (newest, true)] {
            steps.push_back(Step::Item(Item::Run { level: 1 }));
            steps.push_back(Step::Entries(Box::new(MergeCursor::new(cursors)), is_recent));
        }
        steps.push_back(Step::Item(Item::End));
        ImageExport { range, drops: Arc::clone(&view.drops), steps, chain: Chain::default(), has_failed: false }
    }

    /// Returns the next piece, or `None` after the last. A piece ends once it has `bytes`, so it exceeds that by at most one
    /// block, one entry, or the counts and hashes of one partition. Blocks, so call it only on the pool.
    ///
    /// # Errors
    /// A table could not be read. The export cannot go on.
    pub fn next_piece(&mut self, bytes: usize) -> Result<Option<Vec<u8>>, ImageError> {
        if self.has_failed {
            return Err(ImageError::Invalid("its source could not read all of it"));
        }
        let mut piece = Vec::with_capacity(bytes.min(MAX_RESERVED_BYTES) + SPARE_BYTES);
        while piece.len() < bytes.max(1) && !self.steps.is_empty() {
            self.step(&mut piece).inspect_err(|_| {
                self.has_failed = true;
                self.steps.clear();
            })?;
        }
        if piece.is_empty() {
            return Ok(None);
        }
        self.chain.seal(&mut piece);
        Ok(Some(piece))
    }

    fn step(&mut self, out: &mut Vec<u8>) -> Result<(), Error> {
        let Some(step) = self.steps.front_mut() else { return Ok(()) };
        if let Step::Unopened(table, is_recent) = step {
            let opened = open(table, &self.range, &self.drops, *is_recent)?;
            self.steps.pop_front();
            opened.into_iter().rev().for_each(|step| self.steps.push_front(step));
        } else if !step.put_next(out)? {
            self.steps.pop_front();
        }
        Ok(())
    }
}

/// Returns the steps that send what `table` has of `range`.
fn open(table: &Arc<Table>, range: &ScanRange, drops: &Arc<RangeDrops>, is_recent: bool) -> Result<Vec<Step>, Error> {
    let Table { info, file } = &**table;
    let live = ScanRange { from: range.from.clone().max(info.first.clone()), to: range.to.clone() };
    if drops.hiding(info).any(|(_, it)| it.drop.from < live.to && live.from < it.drop.to) {
        let span = KeyBounds { from: &live.from, to: Some(&live.to) };
        let entries = RunCursor::new(std::slice::from_ref(table), drops, (span, ReadPattern::Scan));
        return Ok(vec![Step::Entries(Box::new(entries), is_recent)]);
    }
    let data = StoredBlocks::data(file, info.bytes, &live)?;
    let properties = file.properties()?;
    if properties.first < live.from || properties.last >= live.to {
        return Ok(vec![Step::Part(data, live, is_recent)]);
    }
    Ok(vec![
        Step::TableData(data),
        Step::TableFilters(StoredBlocks::filters(file, info.bytes)?),
        Step::TableEnd { properties, expiring_bytes: info.expiring_bytes, is_recent },
    ])
}

impl Step {
    /// Appends the step's next block or entry, and returns whether more may follow.
    fn put_next(&mut self, out: &mut Vec<u8>) -> Result<bool, Error> {
        let has_more = match self {
            Step::Entries(entries, _) => entries.advance()?,
            Step::Part(blocks, ..) | Step::TableData(blocks) | Step::TableFilters(blocks) => blocks.advance()?,
            Step::Item(_) | Step::Summary(_) | Step::Unopened(..) | Step::TableEnd { .. } => false,
        };
        match &*self {
            Step::Item(item) => item.encode(out),
            Step::Summary(summary) => summary.encode(out),
            Step::Entries(entries, _) if has_more => {
                Item::Entry { key: entries.key(), value: entries.value() }.encode(out)
            }
            Step::Part(blocks, range, _) if has_more => put_part(blocks, range, out)?,
            &Step::Entries(_, is_recent) | &Step::Part(_, _, is_recent) => Item::PartEnd { is_recent }.encode(out),
            Step::TableData(blocks) if has_more => {
                Item::TableData { separator: blocks.separator(), stored: blocks.stored() }.encode(out);
            }
            Step::TableFilters(blocks) if has_more => {
                Item::TableFilter { separator: blocks.separator(), stored: blocks.stored() }.encode(out);
            }
            &Step::TableEnd { ref properties, expiring_bytes, is_recent } => {
                let TableProperties { keys, first, last, .. } = properties;
                Item::TableEnd { is_recent, keys: TableKeys { count: *keys, expiring_bytes, first, last } }.encode(out);
            }
            Step::Unopened(..) | Step::TableData(_) | Step::TableFilters(_) => {}
        }
        Ok(has_more)
    }
}

/// Appends what the current block has of `range`.
fn put_part(blocks: &StoredBlocks, range: &ScanRange, out: &mut Vec<u8>) -> Result<(), Error> {
    if *blocks.separator() >= *range.from && !blocks.is_last() {
        Item::PartData { stored: blocks.stored() }.encode(out);
        return Ok(());
    }
    blocks.visit_entries(&mut |key, value| {
        if *range.from <= *key && *key < *range.to {
            Item::Entry { key, value }.encode(out);
        }
    })
}
