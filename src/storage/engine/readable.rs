//! Scans that pass damage, for background work that must go on with the other keys.
//!
//! An older record may show in place of one that cannot be read. So what such a scan finds is never served or replicated. It only
//! says which keys to look at, and a read of a damaged one fails.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{slice, vec};

use crate::cursor::Cursor;
use crate::engine::{Engine, VisitEntry};
use crate::error::Error;
use crate::merge::MergeCursor;
use crate::range_drop::RangeDrops;
use crate::run::{Run, RunCursor};
use crate::table::{KeyBounds, ReadPattern, Table};
use crate::types::{ScanLimit, ScanRange};
use crate::view::TableView;

/// The end of a page of [`Engine::scan_readable`].
#[derive(Debug)]
pub struct ReadablePage {
    /// The key to continue from, or `None` at the end of the range.
    pub next: Option<Vec<u8>>,
    /// Whether entries of this page, or just behind it, could not be read.
    pub has_gaps: bool,
}

impl Engine {
    /// Like [`Engine::scan`], without the blocks and tables that cannot be read. [`Engine::damage`] then lists those.
    pub fn scan_readable(&self, range: &ScanRange, limit: ScanLimit, visit: VisitEntry<'_>) -> ReadablePage {
        let has_gaps = Arc::new(AtomicBool::new(false));
        let tables = |view: &TableView, from: &[u8], to: &[u8]| -> Box<dyn Cursor> {
            let cursor = |run: &Run| -> Box<dyn Cursor> {
                Box::new(ReadableCursor {
                    tables: Vec::from(run.overlapping(KeyBounds { from, to: Some(to) })).into_iter(),
                    drops: Arc::clone(&view.drops),
                    range: ScanRange { from: from.to_vec(), to: to.to_vec() },
                    current: None,
                    damaged_at: None,
                    has_gaps: Arc::clone(&has_gaps),
                })
            };
            Box::new(MergeCursor::new(view.runs().map(cursor).collect()))
        };
        let next = self.scan_with(range, limit, &tables, visit).unwrap_or_else(|_| unreachable!("no cursor fails"));
        ReadablePage { next, has_gaps: has_gaps.load(Ordering::Relaxed) }
    }
}

/// A cursor over the readable entries of one run.
struct ReadableCursor {
    tables: vec::IntoIter<Arc<Table>>,
    drops: Arc<RangeDrops>,
    range: ScanRange,
    /// Covers one table.
    current: Option<RunCursor>,
    /// The offset of the last damage in that table.
    damaged_at: Option<u64>,
    has_gaps: Arc<AtomicBool>,
}

impl Cursor for ReadableCursor {
    fn advance(&mut self) -> Result<bool, Error> {
        loop {
            match self.current.as_mut().map_or(Ok(false), RunCursor::advance) {
                Ok(true) => return Ok(true),
                Ok(false) => {}
                Err(error) => {
                    self.has_gaps.store(true, Ordering::Relaxed);
                    // A table's cursor has passed a data block when it fails to read it. Other errors repeat, and end the table.
                    if let Error::Corrupt { offset, .. } = error
                        && self.damaged_at.replace(offset) < Some(offset)
                    {
                        continue;
                    }
                }
            }
            let Some(table) = self.tables.next() else { return Ok(false) };
            let span = KeyBounds { from: &self.range.from, to: Some(&self.range.to) };
            self.current = Some(RunCursor::new(slice::from_ref(&table), &self.drops, (span, ReadPattern::Scan)));
            self.damaged_at = None;
        }
    }

    fn key(&self) -> &[u8] {
        self.current.as_ref().map_or(&[], RunCursor::key)
    }

    fn value(&self) -> &[u8] {
        self.current.as_ref().map_or(&[], RunCursor::value)
    }
}
