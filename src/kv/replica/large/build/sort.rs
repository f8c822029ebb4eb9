//! An external merge sort of members by score. Its runs lie in a chunk set of their own, which becomes garbage afterwards.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::ops::Range;

use annulus_model::collection::Unreadable;
use annulus_model::collection::chunks::{CHUNK_TAG, ChunkAccess};
use annulus_model::collection::sorted::{Scored, SortedSet, encode, order};

use crate::replica::large::LargeError;
use crate::replica::large::build::writer::SetWriter;
use crate::thresholds::Threshold;

/// A run is stored in pages of this fraction of a step.
const PAGE_DIVISOR: usize = 128;
/// One merge keeps the pages of this many steps in memory, or two pages if that is more.
const MERGED_STEPS: usize = 8;
/// What a member takes in memory besides its name.
const MEMBER_OVERHEAD_BYTES: usize = 16;

/// Members in order.
#[derive(Default)]
struct Page {
    names: Vec<u8>,
    /// The score of each, and the end of its name.
    ends: Vec<(f64, usize)>,
}

impl Page {
    fn push(&mut self, (score, name): Scored<'_>) {
        self.names.extend_from_slice(name);
        self.ends.push((score, self.names.len()));
    }

    fn get(&self, index: usize) -> Scored<'_> {
        let start = index.checked_sub(1).map_or(0, |before| self.ends[before].1);
        let (score, end) = self.ends[index];
        (score, &self.names[start..end])
    }

    fn members(&self) -> Vec<Scored<'_>> {
        (0..self.ends.len()).map(|index| self.get(index)).collect()
    }

    fn bytes(&self) -> usize {
        self.names.len() + self.ends.len() * MEMBER_OVERHEAD_BYTES
    }
}

/// The chunk numbers of a run's pages, and the size of its largest.
struct Run {
    pages: Range<i64>,
    page_bytes: usize,
}

/// The next member of a run. The least one is the greatest cursor.
struct Cursor {
    page: Page,
    index: usize,
    later: Range<i64>,
}

impl Ord for Cursor {
    fn cmp(&self, other: &Cursor) -> Ordering {
        order(other.page.get(other.index), self.page.get(self.index))
    }
}

impl PartialOrd for Cursor {
    fn partial_cmp(&self, other: &Cursor) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Cursor {
    fn eq(&self, other: &Cursor) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Cursor {}

type Visit<'v, 'a> = &'v mut dyn FnMut(&mut Sorter<'a>, &[Scored<'_>]) -> Result<(), LargeError>;

/// Collects sorted runs, and merges them.
pub(super) struct Sorter<'a> {
    writer: SetWriter<'a>,
    runs: Vec<Run>,
    /// The run that is being written.
    open: Run,
}

impl<'a> Sorter<'a> {
    pub(super) fn new(writer: SetWriter<'a>) -> Sorter<'a> {
        Sorter { writer, runs: Vec::new(), open: Run { pages: 0..0, page_bytes: 0 } }
    }

    /// Adds members that are in order among themselves.
    pub(super) fn add_run(&mut self, members: &[Scored<'_>]) -> Result<(), LargeError> {
        self.extend_run(members).map(|()| self.end_run())
    }

    fn extend_run(&mut self, mut members: &[Scored<'_>]) -> Result<(), LargeError> {
        while !members.is_empty() {
            let mut count = 0;
            let mut bytes = 0;
            while count < members.len() && bytes <= Threshold::BuildStepBytes.get() / PAGE_DIVISOR {
                (count, bytes) = (count + 1, bytes + members[count].1.len() + MEMBER_OVERHEAD_BYTES);
            }
            let mut cell = vec![CHUNK_TAG];
            encode(&members[..count], &mut cell);
            self.writer.add(self.open.pages.end, cell)?;
            self.open.pages.end += 1;
            (self.open.page_bytes, members) = (self.open.page_bytes.max(bytes), &members[count..]);
        }
        Ok(())
    }

    fn end_run(&mut self) {
        let next = Run { pages: self.open.pages.end..self.open.pages.end, page_bytes: 0 };
        self.runs.extend(Some(std::mem::replace(&mut self.open, next)).filter(|run| !run.pages.is_empty()));
    }

    /// Visits all members in order, a part at a time.
    pub(super) fn finish(
        mut self,
        mut visit: impl FnMut(&[Scored<'_>]) -> Result<(), LargeError>,
    ) -> Result<(), LargeError> {
        loop {
            let mut bytes = 0;
            let fitting = self.runs.iter().take_while(|run| {
                bytes += run.page_bytes;
                bytes <= MERGED_STEPS * Threshold::BuildStepBytes.get()
            });
            let count = fitting.count().max(2).min(self.runs.len());
            let runs = Vec::from_iter(self.runs.drain(..count));
            if self.runs.is_empty() {
                return self.merge(runs, &mut |_, members| visit(members));
            }
            self.merge(runs, &mut Sorter::extend_run)?;
            self.end_run();
        }
    }

    fn merge(&mut self, runs: Vec<Run>, visit: Visit<'_, 'a>) -> Result<(), LargeError> {
        let mut heap = BinaryHeap::new();
        let mut merged = Page::default();
        for run in runs {
            heap.extend(self.open_page(run.pages)?);
        }
        while let Some(mut least) = heap.peek_mut() {
            merged.push(least.page.get(least.index));
            if least.index + 1 < least.page.ends.len() {
                least.index += 1;
            } else if let Some(next) = self.open_page(least.later.clone())? {
                *least = next;
            } else {
                PeekMut::pop(least);
            }
            if merged.bytes() >= Threshold::BuildStepBytes.get() / MERGED_STEPS {
                visit(self, &std::mem::take(&mut merged).members())?;
            }
        }
        visit(self, &merged.members())
    }

    /// Returns a cursor at the first of `pages`, if there is one.
    fn open_page(&mut self, mut pages: Range<i64>) -> Result<Option<Cursor>, LargeError> {
        let Some(number) = pages.next() else { return Ok(None) };
        let cell = self.writer.edit(|chunks| chunks.read(number))?;
        let mut page = Page::default();
        for member in SortedSet::read(cell.get(1..).unwrap_or_default())?.elements() {
            page.push(member.map(|it| (it.score, it.member))?);
        }
        if page.ends.is_empty() { Err(Unreadable.into()) } else { Ok(Some(Cursor { page, index: 0, later: pages })) }
    }
}
