//! Shrinks the disk space that read views take.
//!
//! Compaction rewrites about ten bytes for each that is written, so a view would soon hold a second copy of the store.
//! While space is short, each range of a view whose tables were replaced is therefore compared with the current ones.
//! It then holds those, and new tables with only the entries that differ. So a view takes the space of what has been
//! overwritten.
//!
//! A range holds only the one run that has most of its data. The tables of the upper runs span many ranges and are
//! soon replaced, so that together the ranges would hold every table that was ever flushed.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use annulus_base::types::Lsn;
use parking_lot::Mutex;

use crate::error::Error;
use crate::range_drop::TableAge;
use crate::run::Run;
use crate::table::{Compression, KeyBounds, ReadPattern, RunWriter, Table, TableFile};
use crate::table_set::TableSetShared;
use crate::table_set::differences::{CursorPair, DIFFERENCES_LEVEL, encode};
use crate::table_set::held::{HeldRange, HeldTables, cursor_of};
use crate::view::{LEVELS, TableView};

/// The size of a range, in tables.
const RANGE_TABLES: u64 = 2;
/// The limits of a step, as for compaction.
const STEP_BYTES: usize = 256 << 10;
const STEP_TIME: Duration = Duration::from_micros(250);
const CLOCK_ENTRIES: usize = 8;

/// Shrinks views one range at a time. It runs between compactions, so that they cannot outrun it.
#[derive(Default)]
pub(crate) struct ViewShrinker {
    job: Option<ShrinkJob>,
}

impl ViewShrinker {
    /// Runs one step, and returns the bytes of entries that it has processed. Returns `None` if there is nothing to do.
    ///
    /// # Errors
    /// The disk has failed a write.
    pub(crate) fn step(&mut self, shared: &TableSetShared) -> Result<Option<u64>, Error> {
        let Some(mut job) = self.job.take().or_else(|| ShrinkJob::choose(shared)) else {
            // The flush thread checks the reserve only as clients write, and compactions may fill the disk in between.
            let is_full = || shared.free_bytes() < shared.options.disk_reserve_bytes();
            if !shared.views.list().is_empty() && is_full() && shared.views.oldest_that_takes_space().is_some() {
                shared.views.wants_space_check.store(true, Ordering::Relaxed);
            }
            return Ok(None);
        };
        let Some(view) = job.view.upgrade().filter(|view| !view.lock().ranges.is_empty()) else { return Ok(Some(0)) };
        let range = match job.compare(shared) {
            Ok(Some(bytes)) => {
                self.job = Some(job);
                return Ok(Some(bytes));
            }
            Ok(None) => HeldRange {
                to: job.old.to.clone(),
                tables: job.base,
                differences: open_differences(shared, job.writer)?,
                is_stuck: false,
                in_use: Arc::clone(&job.old.in_use),
            },
            Err(error) if job.is_harmless(&error) => {
                tracing::warn!(%error, "cannot reduce the disk space that a range of a snapshot takes");
                HeldRange { is_stuck: true, ..job.old.within(KeyBounds { from: &job.from, to: job.old.to.as_deref() }) }
            }
            Err(error) => return Err(error),
        };
        replace(&mut view.lock(), &job.from, &range);
        Ok(Some(0))
    }
}

/// The comparison of one range. Dropping it removes its output.
struct ShrinkJob {
    view: Weak<Mutex<HeldTables>>,
    from: Vec<u8>,
    /// The current tables that the range will hold.
    base: TableView,
    /// The entries of `old` and of `base`.
    entries: CursorPair,
    writer: RunWriter,
    /// The last field, so that the view counts as in use until all files are free.
    old: Arc<HeldRange>,
}

impl ShrinkJob {
    fn choose(shared: &TableSetShared) -> Option<ShrinkJob> {
        let (views, current) = (shared.views.list(), shared.view());
        if views.is_empty() || !is_due(shared, &current) {
            return None;
        }
        let (view, (from, old)) = views.iter().find_map(|view| {
            let mut held = view.lock();
            divide(&mut held, RANGE_TABLES.saturating_mul(shared.options.table_bytes));
            let (from, range) = held.ranges.iter().find(|(_, range)| is_replaced(range))?;
            Some((Arc::downgrade(view), (from.clone(), Arc::clone(range))))
        })?;
        let span = KeyBounds { from: &from, to: old.to.as_deref() };
        let base = view_of(main_run(&current.within(span)).cloned());
        let entries = CursorPair::new(old.cursor(span, ReadPattern::Once), cursor_of(&base, span, ReadPattern::Once));
        let age = TableAge { max_lsn: Lsn(0), cleaned: 0 };
        let writer = shared.run_writer((DIFFERENCES_LEVEL, Compression::Zstd(1)), age);
        Some(ShrinkJob { view, from, base, entries, writer, old })
    }

    /// Returns the bytes of entries that it has processed, or `None` once all differences are written.
    fn compare(&mut self, shared: &TableSetShared) -> Result<Option<u64>, Error> {
        let end = shared.clock.monotonic() + STEP_TIME;
        let mut difference = Vec::new();
        let mut bytes = 0;
        for count in 1_usize.. {
            if !self.entries.advance()? {
                return self.writer.end_table().map(|()| None);
            }
            let (old, current) = (self.entries.left(), self.entries.right());
            if old != current {
                encode(old, &mut difference);
                self.writer.add(self.entries.key(), &difference)?;
            }
            bytes += self.entries.key().len() + old.or(current).map_or(0, <[u8]>::len);
            if bytes >= STEP_BYTES || (count.is_multiple_of(CLOCK_ENTRIES) && shared.clock.monotonic() >= end) {
                break;
            }
        }
        Ok(Some(bytes as u64))
    }

    /// Whether the engine can go on after `error`: the disk is full, or an input is unreadable.
    fn is_harmless(&self, error: &Error) -> bool {
        let mut inputs = self.old.runs().chain(self.base.runs()).flat_map(Run::tables);
        matches!(error, Error::Full { .. }) || inputs.any(|table| error.unreadable_path() == Some(table.file.path()))
    }
}

/// Space is short once a copy of half of the store would reach the reserve. Compactions that writes wait for go first, as
/// long as there is room to merge the longest backlog of level 0.
fn is_due(shared: &TableSetShared, current: &TableView) -> bool {
    let options = &shared.options;
    let reserve = options.reserved_disk_bytes();
    let mut margin = reserve.max(current.bytes() / 2);
    if current.level0_runs() >= options.slowdown_runs() {
        let backlog = options.memtable_bytes.saturating_mul(options.stop_runs as u64);
        margin = margin.min(reserve.saturating_add(backlog));
    }
    shared.free_bytes() < reserve.saturating_add(margin)
}

/// The run that has the most tables, and of several the oldest.
fn main_run(view: &TableView) -> Option<&Run> {
    view.runs().max_by_key(|run| run.len())
}

/// Whether shrinking frees space. Before the main run is replaced, it would only copy the entries of the other runs.
fn is_replaced(range: &HeldRange) -> bool {
    let is_retired = |run: &Run| run.tables().iter().any(|table| table.file.is_retired());
    !range.is_stuck && main_run(&range.tables).is_some_and(is_retired)
}

fn view_of(run: Option<Run>) -> TableView {
    let mut view = TableView::default();
    view.levels[LEVELS - 1].extend(run);
    view
}

fn open_differences(shared: &TableSetShared, writer: RunWriter) -> Result<TableView, Error> {
    let mut tables = Vec::new();
    for info in writer.finish()? {
        let file = Arc::new(TableFile::new(&shared.context, info.number, info.bytes));
        // It is removed with the last range that holds it.
        file.retire();
        tables.push(Arc::new(Table { info, file }));
    }
    Ok(view_of((!tables.is_empty()).then(|| Run::new(0, &tables))))
}

/// Splits the ranges at the ends of tables, into parts of about `part_bytes`.
fn divide(held: &mut HeldTables, part_bytes: u64) {
    if std::mem::replace(&mut held.is_divided, true) {
        return;
    }
    let mut parts = BTreeMap::new();
    for (first, range) in &held.ranges {
        let mut tables = Vec::from_iter(range.runs().flat_map(Run::tables).map(|table| &table.info));
        tables.sort_by(|one, other| one.last.cmp(&other.last));
        let mut from = first.clone();
        let mut bytes = 0;
        for info in tables {
            bytes += info.bytes;
            let to = [&info.last[..], &[0]].concat();
            if bytes >= part_bytes && from < to && range.ends_after(&to) {
                let part = range.within(KeyBounds { from: &from, to: Some(&to) });
                parts.insert(std::mem::replace(&mut from, to), Arc::new(part));
                bytes = 0;
            }
        }
        let rest = range.within(KeyBounds { from: &from, to: range.to.as_deref() });
        parts.insert(from, Arc::new(rest));
    }
    held.ranges = parts;
}

/// Puts `new`, which begins at `from`, in the place of those parts of it that have not been released meanwhile.
fn replace(held: &mut HeldTables, from: &[u8], new: &HeldRange) {
    let end = new.to.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
    for (from, range) in held.ranges.range_mut::<[u8], _>((Bound::Included(from), end)) {
        *range = Arc::new(new.within(KeyBounds { from, to: range.to.as_deref() }));
    }
}
