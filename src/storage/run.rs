//! A sorted run: tables whose ranges do not overlap.
//!
//! Invariant: tables are ascending by key and disjoint, so that at most one of them can hold a key.

use std::sync::Arc;

use crate::cursor::Cursor;
use crate::error::Error;
use crate::range_drop::{NumberedDrop, RangeDrops};
use crate::table::{
    Fence, FilterSlot, KeyBounds, KeyHash, ReadMode, ReadPattern, Table, TableCursor, TableInfo, TableLookup,
};
use crate::visits;

/// A sorted run. Clones share the list of tables.
#[derive(Clone)]
pub(crate) struct Run {
    number: u64,
    bytes: u64,
    keys: u64,
    tables: Arc<Fence<Arc<Table>>>,
}

impl Run {
    /// Creates a run of `tables`, which are in key order. Within a level, the run with the greater number is newer.
    pub(crate) fn new(number: u64, tables: &[Arc<Table>]) -> Self {
        debug_assert!(tables.is_sorted_by(|one, next| one.info.first <= next.info.first), "tables ascend by key");
        let mut fence = Fence::new();
        let (mut bytes, mut keys) = (0, 0);
        for table in tables {
            fence.push(&table.info.first, Arc::clone(table));
            bytes += table.info.bytes;
            keys += table.info.keys;
        }
        Run { number, bytes, keys, tables: Arc::new(fence) }
    }

    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    /// The tables in key order.
    pub(crate) fn tables(&self) -> &[Arc<Table>] {
        visits::record(self.tables.items().len());
        self.tables.items()
    }

    /// The table at `index` in key order.
    pub(crate) fn table(&self, index: usize) -> &Arc<Table> {
        &self.tables.items()[index]
    }

    /// Number of tables.
    pub(crate) fn len(&self) -> usize {
        self.tables.items().len()
    }

    /// Number of tables that begin at or before `key`.
    pub(crate) fn count_up_to(&self, key: &[u8]) -> usize {
        self.tables.floor_index(key).map_or(0, |last| last + 1)
    }

    /// Total size of the table files.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Total number of keys in the table files.
    pub(crate) fn keys(&self) -> u64 {
        self.keys
    }

    /// The only table that can contain `key`.
    #[inline]
    pub(crate) fn table_of(&self, key: &[u8]) -> Option<&Arc<Table>> {
        self.tables.floor(key).filter(|table| *key <= *table.info.last)
    }

    /// The place of the filter that has `key` if the run does.
    #[inline]
    pub(crate) fn filter_slot(&self, key: &[u8]) -> Option<&FilterSlot> {
        self.tables.floor(key)?.file.filter_slot(key)
    }

    /// Looks `key` up.
    #[inline]
    pub(crate) fn get(&self, probe: &TableProbe<'_>) -> Result<TableLookup, Error> {
        visits::record(1);
        match self.table_of(probe.key) {
            Some(table) if !probe.drop.is_some_and(|drop| drop.hides(table.info.age())) => {
                table.file.get(probe.key, probe.hash, probe.reads)
            }
            _ => Ok(TableLookup::Absent),
        }
    }

    /// The tables that overlap `span`, ascending.
    pub(crate) fn overlapping(&self, span: KeyBounds<'_>) -> &[Arc<Table>] {
        let tables = self.tables.items();
        let end = span.to.map_or(tables.len(), |to| tables.partition_point(|table| *table.info.first < *to));
        self.between(span.from, end)
    }

    /// The tables that overlap a table of another run, ascending.
    pub(crate) fn overlapping_table(&self, other: &TableInfo) -> &[Arc<Table>] {
        self.between(&other.first, self.count_up_to(&other.last))
    }

    /// Whether a table overlaps the keys from `first` to `last`.
    pub(crate) fn overlaps(&self, first: &[u8], last: &[u8]) -> bool {
        !self.between(first, self.count_up_to(last)).is_empty()
    }

    /// The tables before index `end` that reach `from`.
    fn between(&self, from: &[u8], end: usize) -> &[Arc<Table>] {
        let tables = self.tables.items();
        let start = self.tables.floor_index(from).map_or(0, |at| at + usize::from(*tables[at].info.last < *from));
        visits::record(1 + end.saturating_sub(start));
        tables.get(start..end).unwrap_or(&[])
    }
}

/// The arguments of a point lookup in the tables.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TableProbe<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) hash: KeyHash,
    /// The range drop that contains the key.
    pub(crate) drop: Option<&'a NumberedDrop>,
    /// Whether the lookup may block on the device.
    pub(crate) reads: ReadMode,
}

/// A cursor over the tables of one run that skips dropped keys. It opens tables lazily.
pub(crate) struct RunCursor {
    tables: Vec<Arc<Table>>,
    drops: Arc<RangeDrops>,
    access: ReadPattern,
    from: Vec<u8>,
    to: Option<Vec<u8>>,
    next: usize,
    current: Option<TableCursor>,
    /// Index of the first range drop that may end after the current key.
    next_drop: usize,
}

impl RunCursor {
    /// Creates a cursor before the first entry of `span` in `tables`, which are ascending and disjoint.
    pub(crate) fn new(tables: &[Arc<Table>], drops: &Arc<RangeDrops>, span: (KeyBounds<'_>, ReadPattern)) -> Self {
        RunCursor {
            tables: tables.to_vec(),
            drops: Arc::clone(drops),
            access: span.1,
            from: span.0.from.to_vec(),
            to: span.0.to.map(<[u8]>::to_vec),
            next: 0,
            current: None,
            next_drop: 0,
        }
    }

    fn open_next(&mut self) -> Result<bool, Error> {
        self.current = None;
        let Some(table) = self.tables.get(self.next) else { return Ok(false) };
        self.next += 1;
        let info = &table.info;
        let from = self.from.as_slice().max(&info.first);
        self.next_drop = self.drops.first_ending_after(from);
        let to = self.to.as_deref().filter(|to| *to <= &*info.last);
        self.current = Some(TableCursor::new(&table.file, KeyBounds { from, to }, self.access)?);
        Ok(true)
    }

    /// Whether a range drop hides the current entry.
    #[inline]
    fn is_hidden(&mut self) -> bool {
        let Some(cursor) = &self.current else { return false };
        while let Some(numbered) = self.drops.ranges().get(self.next_drop) {
            if *cursor.key() < *numbered.drop.to {
                return *numbered.drop.from <= *cursor.key() && numbered.hides(self.tables[self.next - 1].info.age());
            }
            self.next_drop += 1;
        }
        false
    }
}

impl Cursor for RunCursor {
    fn advance(&mut self) -> Result<bool, Error> {
        loop {
            let Some(cursor) = &mut self.current else {
                if self.open_next()? {
                    continue;
                }
                return Ok(false);
            };
            if !cursor.advance()? {
                self.current = None;
                continue;
            }
            if !self.is_hidden() {
                return Ok(true);
            }
        }
    }

    #[inline]
    fn key(&self) -> &[u8] {
        self.current.as_ref().map_or(&[], |cursor| cursor.key())
    }

    #[inline]
    fn value(&self) -> &[u8] {
        self.current.as_ref().map_or(&[], |cursor| cursor.value())
    }
}
