//! An immutable view of the SSTables at one moment: the runs of levels 0 and 1, one run per deeper level, and the
//! active range drops.
//!
//! Invariant: a view never changes, and its files exist as long as it does. Runs are searched newest first: levels 0
//! and 1 by descending run number, then each deeper level. The first run that contains a key has its newest entry.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use smallvec::SmallVec;

use crate::cursor::Cursor;
use crate::error::Error;
use crate::merge::MergeCursor;
use crate::range_drop::RangeDrops;
use crate::run::{Run, RunCursor, TableProbe};
use crate::table::{Bloom, KeyBounds, KeyHash, ReadMode, ReadPattern, Table};

pub(crate) use crate::table::{BlockValue, TableLookup};

/// Number of levels. With a fanout of 8, the deepest level holds more than any disk.
pub(crate) const LEVELS: usize = 8;

/// Number of runs that a lookup handles without a heap allocation.
const INLINE_RUNS: usize = 32;

/// The tables that take the place of others, by the numbers of those.
pub(crate) type Replacements = BTreeMap<u64, Vec<Arc<Table>>>;

/// The tables at one moment.
#[derive(Default)]
pub(crate) struct TableView {
    pub(crate) id: u64,
    /// Runs by level: newest first in levels 0 and 1, at most one in each deeper level.
    pub(crate) levels: [Vec<Run>; LEVELS],
    pub(crate) drops: Arc<RangeDrops>,
}

/// The position of a table in a view, as indexes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TablePlace {
    pub(crate) level: usize,
    pub(crate) run: usize,
    pub(crate) table: usize,
}

/// Size statistics of one level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LevelStats {
    /// Sorted runs.
    pub runs: usize,
    /// Table files.
    pub tables: usize,
    /// Bytes of the files.
    pub bytes: u64,
    /// Keys in the files, superseded ones included.
    pub keys: u64,
}

impl TableView {
    /// Unique among the views of this process.
    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// Looks `key` up without waiting for a device.
    #[inline]
    pub(crate) fn get_cached(&self, key: &[u8]) -> Result<TableLookup, Error> {
        self.lookup(&self.probe(key, ReadMode::Cached))
    }

    /// Like [`Self::get_cached`], for a key that was cold a moment ago.
    pub(crate) fn get_again(&self, key: &[u8]) -> Result<TableLookup, Error> {
        self.lookup(&self.probe(key, ReadMode::Retry))
    }

    /// Looks `key` up; may block on the device.
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<BlockValue>, Error> {
        match self.lookup(&self.probe(key, ReadMode::Blocking))? {
            TableLookup::Found(value) => Ok(Some(value)),
            TableLookup::Absent | TableLookup::Cold => Ok(None),
        }
    }

    /// A cursor over the newest entries of `[from, to)`, with range drops applied; may block on the device.
    pub(crate) fn cursor(&self, from: &[u8], to: &[u8]) -> Box<dyn Cursor> {
        self.cursor_replacing(from, to, &Replacements::new())
    }

    /// Like [`TableView::cursor`], as if some tables had been replaced.
    pub(crate) fn cursor_replacing(&self, from: &[u8], to: &[u8], replacements: &Replacements) -> Box<dyn Cursor> {
        let span = KeyBounds { from, to: Some(to) };
        let cursor = |run: &Run| -> Option<Box<dyn Cursor>> {
            let mut tables = Cow::Borrowed(run.overlapping(span));
            if !replacements.is_empty() {
                let replace = |old: &Arc<Table>| {
                    replacements.get(&old.info.number).cloned().unwrap_or_else(|| vec![Arc::clone(old)])
                };
                tables = tables.iter().flat_map(replace).collect();
            }
            (!tables.is_empty())
                .then(|| Box::new(RunCursor::new(&tables, &self.drops, (span, ReadPattern::Scan))) as Box<dyn Cursor>)
        };
        Box::new(MergeCursor::new(self.runs().filter_map(cursor).collect()))
    }

    /// A view that has the same entries in `span`, and holds only the tables that overlap it.
    pub(crate) fn within(&self, span: KeyBounds<'_>) -> TableView {
        let part = |run: &Run| {
            let tables = run.overlapping(span);
            (!tables.is_empty()).then(|| Run::new(run.number(), tables))
        };
        let levels = self.levels.each_ref().map(|runs| runs.iter().filter_map(part).collect());
        TableView { id: self.id, levels, drops: Arc::clone(&self.drops) }
    }

    /// Number of level 0 runs, which drives write throttling and stalls.
    pub(crate) fn level0_runs(&self) -> usize {
        self.levels[0].len()
    }

    /// All runs, newest first.
    pub(crate) fn runs(&self) -> impl Iterator<Item = &Run> {
        self.levels.iter().flatten()
    }

    /// The places of all tables, newest run first.
    pub(crate) fn places(&self) -> impl Iterator<Item = TablePlace> {
        self.levels.iter().enumerate().flat_map(|(level, runs)| {
            let counts = runs.iter().map(|run| run.tables().len()).enumerate();
            counts.flat_map(move |(run, count)| (0..count).map(move |table| TablePlace { level, run, table }))
        })
    }

    pub(crate) fn table(&self, place: TablePlace) -> &Arc<Table> {
        self.levels[place.level][place.run].table(place.table)
    }

    /// The runs that are searched before that of `place`.
    pub(crate) fn newer_runs(&self, place: TablePlace) -> Vec<Run> {
        self.levels[..place.level].iter().flatten().chain(&self.levels[place.level][..place.run]).cloned().collect()
    }

    /// The runs that are searched after that of `place`.
    pub(crate) fn older_runs(&self, place: TablePlace) -> Vec<Run> {
        self.levels[place.level..].iter().flatten().skip(place.run + 1).cloned().collect()
    }

    /// Total size of the table files.
    pub(crate) fn bytes(&self) -> u64 {
        self.runs().map(Run::bytes).sum()
    }

    pub(crate) fn stats(&self) -> [LevelStats; LEVELS] {
        self.levels.each_ref().map(|runs| LevelStats {
            runs: runs.len(),
            tables: runs.iter().map(|run| run.tables().len()).sum(),
            bytes: runs.iter().map(Run::bytes).sum(),
            keys: runs.iter().map(Run::keys).sum(),
        })
    }

    /// The size of the Bloom filters of all tables.
    pub(crate) fn filter_bytes(&self) -> u64 {
        let runs = (0..).zip(&self.levels).flat_map(|(level, runs)| runs.iter().map(move |run| (level, run)));
        runs.map(|(level, run)| Bloom::memory_for(run.keys(), run.len() as u64, level)).sum()
    }

    /// Prepares the lookup of `key` in any number of runs.
    #[inline]
    pub(crate) fn probe<'a>(&'a self, key: &'a [u8], reads: ReadMode) -> TableProbe<'a> {
        TableProbe { key, hash: KeyHash::of(key), drop: self.drops.containing(key), reads }
    }

    /// Each filter costs a cache miss, and in a large store so does finding it. Short loops over all runs let the CPU
    /// overlap those misses, which it would otherwise take one after another.
    #[inline]
    fn lookup(&self, probe: &TableProbe<'_>) -> Result<TableLookup, Error> {
        let mut slots = SmallVec::<_, INLINE_RUNS>::new();
        for run in self.runs() {
            slots.push(run.filter_slot(probe.key));
        }
        for slot in &slots {
            if let Some(filter) = slot.and_then(OnceLock::get) {
                filter.prefetch(probe.hash);
            }
        }
        for (run, slot) in self.runs().zip(&slots) {
            if slot.and_then(OnceLock::get).is_some_and(|filter| !filter.may_contain(probe.hash)) {
                continue;
            }
            match run.get(probe)? {
                TableLookup::Absent => {}
                found => return Ok(found),
            }
        }
        Ok(TableLookup::Absent)
    }
}
