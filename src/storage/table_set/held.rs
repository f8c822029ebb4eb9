//! The SSTables that read views hold, by key range, so that a view can give them up one range at a time.
//!
//! Invariant: a range has the same entries until it is released or its view is dropped, however `shrink` stores them.
//! After that, reading it is an error.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::cursor::Cursor;
use crate::error::Error;
use crate::merge::MergeCursor;
use crate::run::{Run, RunCursor};
use crate::table::{KeyBounds, ReadPattern};
use crate::table_set::differences::{Patched, decode};
use crate::view::TableView;

/// Why a [`ReadView`](crate::ReadView) no longer has a key. It is the source of an [`Error::Io`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ViewLoss {
    /// Its owner has released the key's range.
    #[error("this range of the snapshot has been released")]
    Released,
    /// The engine needed the disk space for writes.
    #[error("the snapshot was dropped, because the disk was nearly full and writes would have been refused")]
    Dropped,
    /// The view was opened for lookups only.
    #[error("this snapshot cannot be scanned; a step needs READABLE for that")]
    NotScannable,
    /// The WAL no longer has the records before the view.
    #[error("the WAL since the previous step was removed, because it was too large or the disk was nearly full")]
    WalRemoved,
    /// Those records are damaged.
    #[error("the WAL since the previous step is unreadable")]
    WalUnreadable,
}

impl ViewLoss {
    /// Returns the loss that has caused `error`, if any.
    #[must_use]
    pub fn of(error: &Error) -> Option<ViewLoss> {
        let Error::Io { source, .. } = error else { return None };
        source.get_ref()?.downcast_ref().copied()
    }
}

/// The entries of one key range. Its tables may extend beyond it.
pub(crate) struct HeldRange {
    /// Exclusive; `None` for no bound.
    pub(crate) to: Option<Vec<u8>>,
    pub(super) tables: TableView,
    /// The keys whose entries are not as in `tables`.
    pub(super) differences: TableView,
    /// Whether an attempt to shrink it has failed.
    pub(super) is_stuck: bool,
    /// Shared by all ranges of a view. It is the last field, so that it outlives the tables.
    pub(super) in_use: Arc<()>,
}

impl HeldRange {
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        match self.differences.get(key)? {
            Some(difference) => Ok(decode(&difference).map(<[u8]>::to_vec)),
            None => Ok(self.tables.get(key)?.map(|value| value.to_vec())),
        }
    }

    /// `span` must lie within the range.
    pub(crate) fn cursor(&self, span: KeyBounds<'_>, pattern: ReadPattern) -> Box<dyn Cursor> {
        let entries = cursor_of(&self.tables, span, pattern);
        if self.differences.runs().next().is_none() {
            return entries;
        }
        Box::new(Patched::new(cursor_of(&self.differences, span, pattern), entries))
    }

    pub(super) fn runs(&self) -> impl Iterator<Item = &Run> {
        self.tables.runs().chain(self.differences.runs())
    }

    /// The part in `span`, without the tables that it does not need.
    pub(super) fn within(&self, span: KeyBounds<'_>) -> HeldRange {
        HeldRange {
            to: span.to.map(<[u8]>::to_vec),
            tables: self.tables.within(span),
            differences: self.differences.within(span),
            is_stuck: self.is_stuck,
            in_use: Arc::clone(&self.in_use),
        }
    }

    pub(super) fn ends_after(&self, key: &[u8]) -> bool {
        self.to.as_deref().is_none_or(|to| key < to)
    }
}

pub(super) fn cursor_of(view: &TableView, span: KeyBounds<'_>, pattern: ReadPattern) -> Box<dyn Cursor> {
    let runs = view.runs().map(|run| run.overlapping(span)).filter(|tables| !tables.is_empty());
    let cursor = |tables| -> Box<dyn Cursor> { Box::new(RunCursor::new(tables, &view.drops, (span, pattern))) };
    Box::new(MergeCursor::new(runs.map(cursor).collect()))
}

/// The tables of one view.
pub(crate) struct HeldTables {
    /// By first key. Keys in no range are lost.
    pub(super) ranges: BTreeMap<Vec<u8>, Arc<HeldRange>>,
    /// Whether the ranges are small enough to be shrunk one at a time.
    pub(super) is_divided: bool,
    loss: ViewLoss,
    /// Alive while any range is. A read or a comparison may still have one that the view has given up.
    in_use: Weak<()>,
}

impl HeldTables {
    pub(crate) fn range_of(&self, key: &[u8]) -> Result<Arc<HeldRange>, ViewLoss> {
        let last = self.ranges.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back();
        last.map(|(_, range)| Arc::clone(range)).filter(|range| range.ends_after(key)).ok_or(self.loss)
    }

    /// Gives up the keys from `from` up to `to`.
    pub(crate) fn release(&mut self, from: &[u8], to: &[u8]) {
        if from < to {
            self.split_at(from);
            self.split_at(to);
            self.ranges.retain(|first, _| !(from..to).contains(&first.as_slice()));
        }
    }

    pub(crate) fn release_all(&mut self) {
        self.ranges.clear();
    }

    fn split_at(&mut self, key: &[u8]) {
        let before = self.ranges.range_mut::<[u8], _>((Bound::Unbounded, Bound::Excluded(key))).next_back();
        let Some((from, range)) = before.filter(|(_, range)| range.ends_after(key)) else { return };
        let upper = range.within(KeyBounds { from: key, to: range.to.as_deref() });
        *range = Arc::new(range.within(KeyBounds { from, to: Some(key) }));
        self.ranges.insert(key.to_vec(), Arc::new(upper));
    }

    /// Whether it keeps files on the disk that the store does not need.
    fn takes_space(&self) -> bool {
        self.ranges.values().flat_map(|range| range.runs()).flat_map(Run::tables).any(|table| table.file.is_retired())
    }
}

/// The open views of a store.
#[derive(Default)]
pub(crate) struct OpenViews {
    /// Oldest first. This lock and that of each view are leaf locks.
    views: Mutex<Vec<Weak<Mutex<HeldTables>>>>,
    dropped: AtomicU64,
    /// Whether the compaction thread has found the disk at its reserve. Only the holder of the flusher's lock drops
    /// views, because two threads would each drop one for the same shortage.
    pub(crate) wants_space_check: AtomicBool,
}

impl OpenViews {
    pub(crate) fn open(&self, view: &TableView) -> Arc<Mutex<HeldTables>> {
        let tables = TableView { id: view.id, levels: view.levels.clone(), drops: Arc::clone(&view.drops) };
        let all =
            HeldRange { to: None, tables, differences: TableView::default(), is_stuck: false, in_use: Arc::new(()) };
        let in_use = Arc::downgrade(&all.in_use);
        let ranges = BTreeMap::from([(Vec::new(), Arc::new(all))]);
        let held = Arc::new(Mutex::new(HeldTables { ranges, is_divided: false, loss: ViewLoss::Released, in_use }));
        self.views.lock().push(Arc::downgrade(&held));
        held
    }

    pub(crate) fn list(&self) -> Vec<Arc<Mutex<HeldTables>>> {
        let mut views = self.views.lock();
        views.retain(|view| view.strong_count() > 0);
        views.iter().filter_map(Weak::upgrade).collect()
    }

    pub(crate) fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Whether tables of a dropped view are still in use. That ends with the current read or step.
    pub(super) fn is_dropping(&self) -> bool {
        self.list().iter().any(|view| {
            let held = view.lock();
            held.loss == ViewLoss::Dropped && held.in_use.strong_count() > 0
        })
    }

    pub(crate) fn oldest_that_takes_space(&self) -> Option<Arc<Mutex<HeldTables>>> {
        self.list().into_iter().find(|view| view.lock().takes_space())
    }

    pub(crate) fn drop_view(&self, view: &Mutex<HeldTables>) {
        let mut held = view.lock();
        held.loss = ViewLoss::Dropped;
        held.release_all();
        self.dropped.fetch_add(1, Ordering::Relaxed);
        tracing::warn!("dropped the snapshot of a backup, because the disk is nearly full");
    }
}
