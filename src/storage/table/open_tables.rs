//! Limits the number of open table files.
//!
//! Invariant: at most `limit` files stay open, apart from those that a reader is using. Eviction is second-chance: a
//! table used since it was last considered stays open, and the first unused one is closed.
//!
//! Invariant: at most `limit` tables keep their filters in memory after being closed, so memory is bounded for any
//! amount of data.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::table::reader::TableFile;

/// The open tables, in eviction order.
pub(crate) struct OpenTables {
    limit: usize,
    resident_filters: AtomicUsize,
    /// Whether `tables` may contain dropped ones.
    has_dropped: AtomicBool,
    tables: Mutex<VecDeque<Weak<TableFile>>>,
}

impl OpenTables {
    /// Keeps at most `limit` tables open.
    pub(crate) fn new(limit: usize) -> Self {
        OpenTables {
            limit: limit.max(1),
            resident_filters: AtomicUsize::new(0),
            has_dropped: AtomicBool::new(false),
            tables: Mutex::new(VecDeque::new()),
        }
    }

    /// Notes that a table is gone, so that no other is closed in its place.
    pub(crate) fn on_dropped(&self) {
        self.has_dropped.store(true, Ordering::Release);
    }

    /// Registers a newly opened table, and closes another if the limit is exceeded.
    pub(crate) fn on_opened(&self, table: &Arc<TableFile>) {
        let mut tables = self.tables.lock();
        tables.push_back(Arc::downgrade(table));
        if tables.len() > self.limit && self.has_dropped.swap(false, Ordering::AcqRel) {
            tables.retain(|table| table.strong_count() > 0);
        }
        let mut chances = tables.len();
        while tables.len() > self.limit {
            let Some(next) = tables.pop_front() else { break };
            let Some(table) = next.upgrade() else { continue };
            if chances > 0 && table.take_used() {
                chances -= 1;
                tables.push_back(next);
            } else {
                table.close();
            }
        }
    }

    /// Returns whether one more table may keep its filters for its lifetime. If so, it is counted until
    /// [`Self::release_resident_filters`].
    pub(crate) fn acquire_resident_filters(&self) -> bool {
        let more = |count| (count < self.limit).then_some(count + 1);
        self.resident_filters.fetch_update(Ordering::Relaxed, Ordering::Relaxed, more).is_ok()
    }

    /// Releases the count of a table that kept its filters.
    pub(crate) fn release_resident_filters(&self) {
        self.resident_filters.fetch_sub(1, Ordering::Relaxed);
    }

    /// Number of open tables.
    pub(crate) fn count(&self) -> usize {
        self.tables.lock().iter().filter(|table| table.strong_count() > 0).count()
    }
}
