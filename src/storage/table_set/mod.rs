//! The table set: all SSTables of a store, their current view, and the operations that change it (flush, compaction,
//! ingests, range drops).
//!
//! Invariant: every change is one manifest edit, durable before the new view is installed. The manifest lock orders the
//! edits.
//!
//! Invariant: a file that the newest view does not reference is removed once no older view references it. Compaction
//! and range drops remove files; readers never do.
//!
//! Opening is in `open`. `held` has the tables of read views, and `shrink` limits their disk space.
//! The engine owns the memtables, the WAL and the directory lock.

mod differences;
mod held;
mod image;
mod ingest;
mod next_view;
mod open;
mod rewrite;
mod shrink;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_base::types::Lsn;
use annulus_env::Clock;
use arc_swap::{ArcSwap, Guard};
use parking_lot::FairMutex;

use crate::background_stats::{BackgroundCounters, WorkDone};
use crate::cache::{CacheStats, FilterMemory};
use crate::compaction::{PlanLimits, backlog_bytes};
use crate::cursor::Cursor;
use crate::error::Error;
use crate::filter::Filter;
use crate::manifest::{ManifestFile, ManifestState, counts_path, read_counts, write_counts};
use crate::options::Options;
use crate::range_drop::{NumberedDrop, RangeDrops, TableAge};
use crate::run::Run;
use crate::saved_hashes::{HashesFile, SavedHashes, hashes_path};
use crate::table::{
    Compression, OpenTables, RunOptions, RunWriter, Table, TableContext, TableFile, TableOptions, table_path,
};
use crate::table_set::next_view::{ChangedTables, next_view};
use crate::view::TableView;

pub(crate) use crate::compaction::{Compactor, PartQueue, PartStep};
pub(crate) use crate::flush::{Flush, FlushInfo};
pub(crate) use crate::manifest::ManifestEdit;
pub(crate) use crate::range_drop::RangeDrop;
pub(crate) use crate::table_set::differences::DIFFERENCES_LEVEL;
pub use crate::table_set::held::ViewLoss;
pub(crate) use crate::table_set::held::{HeldRange, HeldTables, OpenViews};
pub(crate) use crate::table_set::next_view::build_view;
pub(crate) use crate::table_set::open::LoadedTables;
pub(crate) use crate::table_set::rewrite::RewrittenTables;
pub(crate) use crate::table_set::shrink::ViewShrinker;

/// The result of one step of an incremental job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JobProgress {
    /// More steps are needed.
    Again,
    /// Nothing is left to do.
    Done,
}

/// A cheaply cloned handle to all SSTables of a store.
#[derive(Clone)]
pub(crate) struct TableSet {
    shared: Arc<TableSetShared>,
}

/// State shared by flush, compaction and readers.
pub(crate) struct TableSetShared {
    options: Options,
    clock: Arc<dyn Clock>,
    context: Arc<TableContext>,
    numbers: Arc<AtomicU64>,
    view: ArcSwap<TableView>,
    views: OpenViews,
    counters: BackgroundCounters,
    manifest: FairMutex<LiveManifest>,
}

struct LiveManifest {
    file: ManifestFile,
    state: ManifestState,
    /// Active range drops that are only in the WAL, because the manifest could not grow on a full disk.
    pending_drops: Vec<NumberedDrop>,
    /// Numbers of the corrupt tables that a repair is replacing or has replaced.
    repaired: BTreeSet<u64>,
}

impl TableSet {
    pub(crate) fn context(&self) -> &Arc<TableContext> {
        &self.shared.context
    }

    /// The current view.
    #[inline]
    pub(crate) fn view(&self) -> Arc<TableView> {
        self.shared.view.load_full()
    }

    /// Every WAL record below this LSN has been flushed.
    pub(crate) fn flushed_to(&self) -> Lsn {
        self.shared.flushed_to()
    }

    /// The read views that are open.
    pub(crate) fn read_views(&self) -> &OpenViews {
        &self.shared.views
    }

    /// The current manifest state and the matching view.
    pub(crate) fn state_and_view(&self) -> (ManifestState, Arc<TableView>) {
        let manifest = self.shared.manifest.lock();
        let next_number = self.shared.numbers.load(Ordering::Relaxed);
        (ManifestState { next_number, ..manifest.state.clone() }, self.shared.view())
    }

    /// The range hashes of the tables as of the last flush, for the partitions that it could save.
    pub(crate) fn saved_hashes(&self) -> SavedHashes {
        let TableContext { disk, dir, .. } = &*self.shared.context;
        let manifest = self.shared.manifest.lock();
        let (number, flushed_to) = (manifest.state.key_counts, manifest.state.flushed_to);
        drop(manifest);
        let saved = number.and_then(|number| {
            let counts = read_counts(&**disk, &counts_path(dir, number)).ok()?;
            HashesFile { dir, number, counts: &counts }.read(&**disk, self.shared.options.layout)
        });
        saved.filter(|saved| saved.lsn == flushed_to).unwrap_or_default()
    }

    /// The current view, for a short read that ends before the caller does anything else.
    #[inline]
    pub(crate) fn borrow_view(&self) -> Guard<Arc<TableView>> {
        self.shared.view.load()
    }

    /// Starts flushing entries (newest per key, ascending) to level 0. Only one flush may run at a time. An empty
    /// cursor writes only the manifest edit.
    pub(crate) fn flush(&self, entries: (Box<dyn Cursor>, &Arc<dyn Filter>), end: FlushInfo) -> Flush {
        Flush::new(&self.shared, entries, end)
    }

    /// Drops the ranges durably and atomically. A drop's LSN must be above that of every entry in the tables, and not
    /// below that of any earlier drop.
    pub(crate) fn drop_ranges(&self, ranges: &[RangeDrop]) -> Result<(), Error> {
        if ranges.is_empty() {
            return Ok(());
        }
        let numbered = |drop: &RangeDrop| NumberedDrop { number: self.shared.next_number(), drop: drop.clone() };
        let new: Vec<_> = ranges.iter().map(numbered).collect();
        let mut drops = RangeDrops::default();
        drops.extend(new.iter().cloned());
        let view = self.view();
        let is_covered = |table: &&Arc<Table>| drops.covers((&table.info.first, &table.info.last), table.info.age());
        let covered = view.runs().flat_map(Run::tables).filter(is_covered);
        let removed = covered.map(|table| table.info.number).collect();
        // Holding the view would keep the removed tables' files alive.
        std::mem::drop(view);
        if !self.shared.commit(ManifestEdit { removed, drops: new.clone(), ..ManifestEdit::default() })? {
            // Compaction replaced one of the tables meanwhile. It removes the hidden tables when it next looks for
            // work.
            self.shared.commit(ManifestEdit { drops: new, ..ManifestEdit::default() })?;
        }
        Ok(())
    }

    /// Frees the space of the tables that no view references. Each can take tens of milliseconds.
    pub(crate) fn remove_obsolete_tables(&self) {
        while self.shared.remove_obsolete_table() {}
    }

    /// Whether files are about to be removed: obsolete tables, or those of a dropped read view.
    pub(crate) fn is_freeing_space(&self) -> bool {
        // In the order in which a table passes these states.
        self.shared.views.is_dropping() || self.shared.context.unremoved_tables.load(Ordering::Acquire) > 0
    }

    /// Like [`TableSet::drop_ranges`], for drops that are already durable in the WAL. If the disk is full, they are
    /// added to the next manifest edit, which always precedes the removal of their WAL segment.
    pub(crate) fn drop_logged(&self, ranges: &[RangeDrop]) -> Result<(), Error> {
        match self.drop_ranges(ranges) {
            Err(Error::Full { .. }) => {}
            Ok(()) if !ranges.is_empty() => {
                self.remove_obsolete_tables();
                return Ok(());
            }
            done => return done,
        }
        let numbered = |drop: &RangeDrop| NumberedDrop { number: self.shared.next_number(), drop: drop.clone() };
        let drops: Vec<_> = ranges.iter().map(numbered).collect();
        let mut manifest = self.shared.manifest.lock();
        manifest.pending_drops.extend_from_slice(&drops);
        manifest.install(
            &ManifestEdit { drops, ..ManifestEdit::default() },
            &self.shared.context,
            (&self.shared.view, HashMap::new()),
        )
    }

    /// Durably records an edit that concerns only the WAL.
    pub(crate) fn record_wal_edit(&self, edit: &ManifestEdit) -> Result<(), Error> {
        let mut manifest = self.shared.manifest.lock();
        manifest.file.append(edit)?;
        manifest.state.apply(edit).map_err(|what| Error::corrupt(&self.shared.context.dir, 0, what))
    }

    /// Records that the WAL is durable up to `end`, unless already recorded. A full disk is not an error, but a lost
    /// WAL tail may then be mistaken for one that was never written.
    pub(crate) fn record_wal_end(&self, end: Lsn) -> Result<(), Error> {
        if self.shared.manifest.lock().state.logged_to >= end {
            return Ok(());
        }
        match self.record_wal_edit(&ManifestEdit { logged_to: Some(end), ..ManifestEdit::default() }) {
            Err(Error::Full { .. }) => Ok(()),
            noted => noted,
        }
    }

    /// Creates the compactor. At most one may exist at a time.
    pub(crate) fn compactor(&self, filter: Arc<dyn Filter>) -> Compactor {
        Compactor::new(&self.shared, filter)
    }

    /// Bytes of tables that lie in levels which are to be compacted.
    pub(crate) fn compaction_bytes(&self) -> u64 {
        backlog_bytes(&self.shared.view(), self.shared.plan_limits(u64::MAX))
    }

    pub(crate) fn open_tables(&self) -> &OpenTables {
        &self.shared.context.open_tables
    }

    pub(crate) fn filter_memory(&self) -> FilterMemory {
        self.shared.context.cache.filter_memory()
    }

    /// Bytes in the block cache, and its limit.
    pub(crate) fn cache_bytes(&self) -> (u64, u64) {
        (self.shared.context.cache.used_bytes(), self.shared.context.cache.limit_bytes())
    }

    pub(crate) fn cache_stats(&self) -> CacheStats {
        self.shared.context.cache.stats()
    }

    /// Flush and compaction totals.
    pub(crate) fn background_stats(&self) -> WorkDone {
        self.shared.counters.stats()
    }
}

impl TableSetShared {
    pub(crate) fn context(&self) -> &Arc<TableContext> {
        &self.context
    }

    pub(crate) fn options(&self) -> &Options {
        &self.options
    }

    pub(crate) fn counters(&self) -> &BackgroundCounters {
        &self.counters
    }

    /// The limits for a compaction that may write `room` bytes.
    pub(crate) fn plan_limits(&self, room: u64) -> PlanLimits<'_> {
        let flush_bytes = self.counters.flush_bytes(self.options.memtable_bytes);
        PlanLimits { options: &self.options, flush_bytes, room }
    }

    /// Free space that a compaction of `bytes` must leave: none if it clearly fits, otherwise a quarter. A full disk
    /// needs that space for logging deletes and for flushes, without which nothing would ever be freed.
    pub(crate) fn min_free(&self, bytes: u64) -> u64 {
        let free = self.free_bytes();
        if free / 2 > bytes { 0 } else { free / 4 }
    }

    /// Bytes that a compaction may write: three quarters of the free space.
    pub(crate) fn compaction_budget(&self) -> u64 {
        let free = self.free_bytes();
        free - free / 4
    }

    /// Fails with `Full` if less than `min` bytes are free.
    pub(crate) fn check_free(&self, min: u64) -> Result<(), Error> {
        if min > 0 && self.free_bytes() < min {
            return Err(Error::Full { path: self.context.dir.clone() });
        }
        Ok(())
    }

    fn free_bytes(&self) -> u64 {
        self.context.disk.free_bytes(&self.context.dir).unwrap_or(u64::MAX)
    }

    /// The clock, used to bound the duration of steps.
    pub(crate) fn clock(&self) -> &dyn Clock {
        &*self.clock
    }

    pub(crate) fn view(&self) -> Arc<TableView> {
        self.view.load_full()
    }

    /// Every WAL record below this LSN has been flushed.
    pub(crate) fn flushed_to(&self) -> Lsn {
        self.manifest.lock().state.flushed_to
    }

    /// Allocates a unique number for a file, run or drop.
    pub(crate) fn next_number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed)
    }

    /// Creates a writer for a new run in `level`.
    pub(crate) fn run_writer(&self, (level, compression): (u8, Compression), age: TableAge) -> RunWriter {
        let Options { block_bytes, table_bytes, layout, .. } = self.options;
        let options = RunOptions { table: TableOptions { level, compression, block_bytes }, table_bytes, layout, age };
        RunWriter::new(Arc::clone(&self.context), Arc::clone(&self.numbers), options)
    }

    /// Makes `edit` durable and installs the resulting view. Returns `false` and changes nothing if a table that the
    /// edit removes or trims no longer exists, or if one that it adds would overlap another in its run.
    pub(crate) fn commit(&self, edit: ManifestEdit) -> Result<bool, Error> {
        self.commit_if(edit, &|_| true)
    }

    /// Like [`TableSetShared::commit`], for an edit that removes entries which the tables `superseding` hide. It also
    /// returns `false` if the repair of one has begun, because that counts the entries that reappear below lost ones.
    pub(crate) fn commit_unless_repaired(&self, edit: ManifestEdit, superseding: &[u64]) -> Result<bool, Error> {
        self.commit_if(edit, &|manifest| !superseding.iter().any(|number| manifest.repaired.contains(number)))
    }

    /// Like [`TableSetShared::commit`], but also returns `false` unless `is_valid` accepts the current state.
    fn commit_if(&self, edit: ManifestEdit, is_valid: &dyn Fn(&LiveManifest) -> bool) -> Result<bool, Error> {
        self.commit_or(edit, is_valid, &mut |edit| self.discard(edit))
    }

    /// Like [`TableSetShared::commit_if`], but leaves the new files to `abandon` if the edit is certain to have no effect.
    fn commit_or(
        &self,
        mut edit: ManifestEdit,
        is_valid: &dyn Fn(&LiveManifest) -> bool,
        abandon: &mut dyn FnMut(&ManifestEdit),
    ) -> Result<bool, Error> {
        let mut files: HashMap<u64, Arc<TableFile>> = HashMap::new();
        let ready = self.open_added(&edit, &mut files);
        let mut manifest = self.manifest.lock();
        let mut named = edit.removed.iter().chain(edit.trimmed.iter().map(|(number, _)| number));
        let is_current = named.all(|number| manifest.state.tables.contains_key(number));
        if ready.is_err() || !is_current || !self.has_room_for(&edit) || !is_valid(&manifest) {
            abandon(&edit);
            return ready.map(|()| false);
        }
        edit.next_number = self.numbers.load(Ordering::Relaxed);
        // Oldest first, because newer drops replace the parts of older ones that they cover.
        edit.drops.splice(0..0, manifest.pending_drops.iter().cloned());
        if let Err(error) = manifest.file.append(&edit) {
            if !manifest.file.is_failed() {
                abandon(&edit);
            }
            return Err(error);
        }
        manifest.pending_drops.clear();
        let old_counts = manifest.state.key_counts;
        manifest.install(&edit, &self.context, (&self.view, files))?;
        if let (Some(_), Some(old)) = (edit.key_counts, old_counts) {
            self.remove_counts(old);
        }
        if manifest.file.needs_rollover() {
            let LiveManifest { file, state, .. } = &mut *manifest;
            file.roll_over(self.next_number(), state)?;
            state.next_number = self.numbers.load(Ordering::Relaxed);
        }
        Ok(true)
    }

    /// Whether the tables that `edit` adds overlap none that stay in their runs. An ingest may fill the gap that a running
    /// compaction is about to span, or the reverse. The caller holds the manifest's lock.
    fn has_room_for(&self, edit: &ManifestEdit) -> bool {
        let view = self.view.load();
        let is_replaced = |table: &Arc<Table>| {
            let number = table.info.number;
            edit.removed.contains(&number) || edit.trimmed.iter().any(|(trimmed, _)| *trimmed == number)
        };
        edit.added.iter().all(|placed| {
            let run = view.levels[usize::from(placed.level)].iter().find(|run| run.number() == placed.run);
            run.is_none_or(|run| run.overlapping_table(&placed.info).iter().all(is_replaced))
        })
    }

    /// Removes the new files of an abandoned edit. A failure leaves orphans, which the next open removes.
    pub(crate) fn discard(&self, edit: &ManifestEdit) {
        let kept: Vec<u64> = edit.removed.clone();
        let tables = edit.added.iter().map(|placed| placed.info.number).filter(|number| !kept.contains(number));
        for number in tables {
            let _ = self.context.disk.remove(&table_path(&self.context.dir, number));
        }
        edit.key_counts.into_iter().for_each(|number| self.remove_counts(number));
    }

    /// Writes the key counts for an edit, and the range hashes that go with them.
    pub(crate) fn write_counts(&self, number: u64, counts: &[u8], hashes: &SavedHashes) -> Result<(), Error> {
        let TableContext { disk, dir, .. } = &**self.context();
        write_counts(&**disk, &counts_path(dir, number), counts)?;
        HashesFile { dir, number, counts }.write(self.context(), hashes)
    }

    fn remove_counts(&self, number: u64) {
        for path in [counts_path(&self.context.dir, number), hashes_path(&self.context.dir, number)] {
            let _ = self.context.disk.remove(&path);
        }
    }

    /// Removes one table file that no view references. Returns `false` if there is none.
    pub(crate) fn remove_obsolete_table(&self) -> bool {
        self.context.remove_obsolete_table()
    }

    /// Syncs the directory and opens the edit's new tables, so that the manifest never references an unreadable table.
    fn open_added(&self, edit: &ManifestEdit, files: &mut HashMap<u64, Arc<TableFile>>) -> Result<(), Error> {
        if !edit.added.is_empty() || edit.key_counts.is_some() {
            let dir = &self.context.dir;
            self.context.disk.sync_dir(dir).map_err(|source| Error::io(dir, source))?;
        }
        for placed in edit.added.iter().filter(|placed| !edit.removed.contains(&placed.info.number)) {
            let info = &placed.info;
            let file = Arc::new(TableFile::new(&self.context, info.number, info.bytes));
            file.properties()?;
            files.insert(info.number, file);
        }
        Ok(())
    }
}

impl LiveManifest {
    /// Applies a durable edit and installs the view.
    fn install(
        &mut self,
        edit: &ManifestEdit,
        context: &Arc<TableContext>,
        (view, mut files): (&ArcSwap<TableView>, HashMap<u64, Arc<TableFile>>),
    ) -> Result<(), Error> {
        let corrupt = |what| Error::corrupt(&context.dir, 0, what);
        self.state.apply(edit).map_err(corrupt)?;
        self.state.prune_drops();
        let mut changed: BTreeSet<u64> = self.state.shorten_bounds().into_iter().collect();
        changed.extend(&edit.removed);
        changed.extend(edit.trimmed.iter().map(|(number, _)| number));
        changed.extend(edit.added.iter().map(|placed| placed.info.number));
        let old = view.load_full();
        for table in old.runs().flat_map(Run::tables).filter(|table| changed.contains(&table.info.number)) {
            files.insert(table.info.number, Arc::clone(&table.file));
        }
        let new = next_view(&old, &self.state, context, &ChangedTables { numbers: &changed, files: &files })?;
        view.store(Arc::new(new));
        // Retire files only now: a table dropped while it is still referenced must keep its file.
        for number in edit.removed.iter().filter(|number| !self.state.tables.contains_key(number)) {
            if let Some(file) = files.get(number) {
                file.retire();
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[cfg(feature = "slow-tests")]
mod scale_tests;
#[cfg(test)]
pub(crate) mod tests;
