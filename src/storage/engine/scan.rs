//! Range scans: one page of a range in key order, with the newest record of each key.
//!
//! The memtables are copied first, shard by shard and at most one page. The tables are then read for the copied part of
//! the range, without any lock. As in a point read, a key's memtables are thus checked before the view is taken. A
//! short page should not visit all shards, most of which lie far beyond its end, so the scan starts with a few and
//! quadruples their number as needed.

use std::cmp::Ordering;

use crate::cursor::Cursor;
use crate::engine::{Engine, EngineShared};
use crate::error::Error;
use crate::memtable::{HashedKey, MemtableEntry, Shard};
use crate::types::{ScanLimit, ScanRange};
use crate::view::{Replacements, TableView};

/// Minimum number of shards in the first pass of a page.
const FIRST_SHARDS: usize = 4;
/// The first pass covers one shard per this many entries of the page limit.
const SHARD_ENTRIES: usize = 64;

/// Maximum bytes copied from the memtables at a time. This bounds how long a shard stays locked, and keeps the copy
/// below the size for which the allocator maps new memory.
const COPY_BYTES: usize = 56 << 10;

/// A callback that receives a key and its record.
pub type VisitEntry<'a> = &'a mut dyn FnMut(&[u8], &[u8]);

/// Returns a cursor over the tables of a view, from one key to another.
pub(super) type TablesCursor<'a> = &'a dyn Fn(&TableView, &[u8], &[u8]) -> Box<dyn Cursor>;

impl Engine {
    /// Passes one page of the range to the callback, in key order. Returns the key to continue from, or `None` at the
    /// end of the range. A page may be empty although the range continues. Blocks, so call it only on the pool.
    ///
    /// # Errors
    /// A table could not be read.
    pub fn scan(&self, range: &ScanRange, limit: ScanLimit, visit: VisitEntry<'_>) -> Result<Option<Vec<u8>>, Error> {
        self.scan_replacing(range, limit, &Replacements::new(), visit)
    }

    /// Like [`Engine::scan`], as if some tables had been replaced.
    pub(super) fn scan_replacing(
        &self,
        range: &ScanRange,
        limit: ScanLimit,
        replacements: &Replacements,
        visit: VisitEntry<'_>,
    ) -> Result<Option<Vec<u8>>, Error> {
        self.scan_with(range, limit, &|view, from, to| view.cursor_replacing(from, to, replacements), visit)
    }

    /// Like [`Engine::scan`], with `tables` in place of all tables.
    pub(super) fn scan_with(
        &self,
        range: &ScanRange,
        limit: ScanLimit,
        tables: TablesCursor<'_>,
        visit: VisitEntry<'_>,
    ) -> Result<Option<Vec<u8>>, Error> {
        let mut page = Page { limit, entries: 0, bytes: 0 };
        let mut part = range.clone();
        let mut shards = FIRST_SHARDS.max(limit.entries / SHARD_ENTRIES);
        while part.from < part.to {
            let memory = self.shared.copy_memtables(&part, limit, shards);
            if let Some(next) = self.shared.visit_part(&part, &memory, tables, &mut page, visit)? {
                return Ok(Some(next));
            }
            part.from = memory.end;
            if page.is_full() && part.from < part.to {
                return Ok(Some(part.from));
            }
            shards = shards.saturating_mul(4);
        }
        Ok(None)
    }
}

/// The limit and current size of a page.
struct Page {
    limit: ScanLimit,
    entries: usize,
    bytes: usize,
}

impl Page {
    fn is_full(&self) -> bool {
        self.entries > 0 && (self.entries >= self.limit.entries || self.bytes >= self.limit.bytes)
    }
}

/// A copy of the newest memtable entries from the start of the range up to `end`.
struct MemtableCopy {
    bytes: Vec<u8>,
    /// Offsets of each entry: key start, value start and end.
    entries: Vec<(usize, usize, usize)>,
    end: Vec<u8>,
}

impl MemtableCopy {
    fn get(&self, index: usize) -> Option<(&[u8], &[u8])> {
        let (key, value, end) = *self.entries.get(index)?;
        Some((self.bytes.get(key..value)?, self.bytes.get(value..end)?))
    }

    fn push(&mut self, entry: &MemtableEntry) {
        let (key, value) = entry.parts();
        let start = self.bytes.len();
        if start > COPY_BYTES / 4 {
            // Doubling would overshoot.
            self.bytes.reserve_exact((COPY_BYTES + COPY_BYTES / 8).saturating_sub(start));
        }
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
        self.entries.push((start, start + key.len(), self.bytes.len()));
    }

    fn is_full(&self, limit: ScanLimit) -> bool {
        !self.entries.is_empty()
            && (self.entries.len() >= limit.entries || self.bytes.len() >= limit.bytes.min(COPY_BYTES))
    }
}

impl EngineShared {
    /// Copies from at most `shards` shards.
    fn copy_memtables(&self, range: &ScanRange, limit: ScanLimit, shards: usize) -> MemtableCopy {
        let mut copied = MemtableCopy { bytes: Vec::new(), entries: Vec::new(), end: range.to.clone() };
        let (first, last) = (self.shard_index(&range.from), self.shard_index(&range.to));
        let end = first.saturating_add(shards);
        if end <= last {
            // A shard's smallest key is its first slot.
            copied.end = ((end << self.slot_shift) as u16).to_be_bytes().to_vec();
        }
        for index in first..=last.min(end - 1) {
            if let Some(next) = copy_shard(&self.shard(index).lock(), range, limit, &mut copied) {
                copied.end = next;
                break;
            }
        }
        copied
    }

    /// Merges the memtable copy with the tables for its part of the range. Returns the next key if the page fills up.
    fn visit_part(
        &self,
        part: &ScanRange,
        memory: &MemtableCopy,
        tables: TablesCursor<'_>,
        page: &mut Page,
        visit: VisitEntry<'_>,
    ) -> Result<Option<Vec<u8>>, Error> {
        let tables = tables(&self.view(), &part.from, &memory.end);
        let mut merge = PageMerge { tables: PeekedCursor::begin(tables)?, memory, next: 0 };
        while let Some((key, value)) = merge.current() {
            if page.is_full() {
                return Ok(Some(key.to_vec()));
            }
            visit(key, value);
            page.entries += 1;
            page.bytes += key.len() + value.len();
            merge.advance()?;
        }
        Ok(None)
    }
}

/// Copies a shard's part of the range. If the page fills up first, returns the first key not copied.
fn copy_shard(shard: &Shard, range: &ScanRange, limit: ScanLimit, copied: &mut MemtableCopy) -> Option<Vec<u8>> {
    let start = HashedKey::new(&range.from);
    let in_range = |entry: &&MemtableEntry| entry.key() < range.to.as_slice();
    let mut iters: Vec<_> =
        shard.trees().map(|tree| tree.iter_from(tree.seek(&start)).take_while(in_range).peekable()).collect();
    loop {
        // Newest first: of equal keys, `min_by` keeps the first.
        let heads = iters.iter_mut().filter_map(|iter| iter.peek().copied());
        let entry = heads.min_by(|a, b| a.key().cmp(b.key()))?;
        if copied.is_full(limit) {
            return Some(entry.key().to_vec());
        }
        for iter in &mut iters {
            iter.next_if(|other| other.key() == entry.key());
        }
        copied.push_unless_dropped(shard, entry);
    }
}

impl MemtableCopy {
    /// Skips a dropped entry. The tables also hide everything older than the drop.
    fn push_unless_dropped(&mut self, shard: &Shard, entry: &MemtableEntry) {
        if !shard.is_dropped(entry) {
            self.push(entry);
        }
    }
}

/// A cursor that remembers whether it has a current entry.
struct PeekedCursor {
    cursor: Box<dyn Cursor>,
    has_entry: bool,
}

impl PeekedCursor {
    fn begin(mut cursor: Box<dyn Cursor>) -> Result<Self, Error> {
        let has_entry = cursor.advance()?;
        Ok(PeekedCursor { cursor, has_entry })
    }

    fn advance(&mut self) -> Result<(), Error> {
        self.has_entry = self.cursor.advance()?;
        Ok(())
    }
}

struct PageMerge<'a> {
    tables: PeekedCursor,
    memory: &'a MemtableCopy,
    next: usize,
}

impl PageMerge<'_> {
    /// Compares the next memtable key with the next table key.
    fn order(&self) -> Option<Ordering> {
        match (self.memory.get(self.next), self.tables.has_entry) {
            (Some((key, _)), true) => Some(key.cmp(self.tables.cursor.key())),
            (Some(_), false) => Some(Ordering::Less),
            (None, true) => Some(Ordering::Greater),
            (None, false) => None,
        }
    }

    fn current(&self) -> Option<(&[u8], &[u8])> {
        match self.order()? {
            Ordering::Greater => Some((self.tables.cursor.key(), self.tables.cursor.value())),
            _ => self.memory.get(self.next),
        }
    }

    fn advance(&mut self) -> Result<(), Error> {
        let Some(order) = self.order() else { return Ok(()) };
        if order != Ordering::Greater {
            self.next += 1;
        }
        if order != Ordering::Less {
            self.tables.advance()?;
        }
        Ok(())
    }
}
