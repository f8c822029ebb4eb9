//! Limits the number of open table files.
//!
//! Invariant: at most `limit` files stay open, apart from those that a reader is using. Eviction is second-chance: a
//! file read since it was last considered stays open, and the first unused one is closed.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, MutexGuard};

use crate::table::reader::TableFile;

/// How many files a lower limit closes at a time. Readers that open a file wait meanwhile.
const CLOSE_BATCH: usize = 256;

/// The tables whose files are open.
pub(crate) struct OpenTables {
    limit: AtomicUsize,
    count: AtomicUsize,
    /// In eviction order. It also contains tables that were dropped while they were open.
    tables: Mutex<VecDeque<Weak<TableFile>>>,
}

impl OpenTables {
    /// Keeps at most `limit` files open.
    pub(crate) fn new(limit: usize) -> Self {
        OpenTables { limit: AtomicUsize::new(limit.max(1)), count: AtomicUsize::new(0), tables: Mutex::default() }
    }

    /// Notes that a table was dropped while it was open.
    pub(crate) fn on_dropped(&self) {
        self.count.fetch_sub(1, Ordering::Relaxed);
    }

    /// Registers a newly opened table, and closes another if the limit is exceeded.
    pub(crate) fn on_opened(&self, table: &Arc<TableFile>) {
        let mut tables = self.tables.lock();
        tables.push_back(Arc::downgrade(table));
        let count = self.count.fetch_add(1, Ordering::Relaxed) + 1;
        if tables.len() > 2 * count {
            tables.retain(|table| table.strong_count() > 0);
        }
        self.close_excess(&mut tables);
    }

    /// Lowers the limit to `limit`, unless it is lower already.
    pub(crate) fn lower_limit(&self, limit: usize) {
        let limit = limit.max(1);
        while self.limit() > limit {
            let mut tables = self.tables.lock();
            let next = self.count().min(self.limit()).saturating_sub(CLOSE_BATCH).max(limit);
            self.limit.fetch_min(next, Ordering::Relaxed);
            self.close_excess(&mut tables);
            MutexGuard::unlock_fair(tables);
        }
    }

    fn close_excess(&self, tables: &mut VecDeque<Weak<TableFile>>) {
        let mut chances = tables.len();
        while self.count() > self.limit() {
            let Some(next) = tables.pop_front() else { break };
            let Some(table) = next.upgrade() else { continue };
            if chances > 0 && table.take_used() {
                chances -= 1;
                tables.push_back(next);
            } else {
                table.close();
                self.count.fetch_sub(1, Ordering::Relaxed);
            }
        }
    }

    /// Number of open files.
    pub(crate) fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    pub(crate) fn limit(&self) -> usize {
        self.limit.load(Ordering::Relaxed)
    }
}
