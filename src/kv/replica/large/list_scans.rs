//! Scans of large lists on the blocking pool, for searches that go far or reach chunks on disk.
//!
//! Such a search orders a scan and reports its next chunk as cold. The fetch of that chunk runs the scan, which takes no
//! lock and keeps only the numbers of the chunks that it has examined. The search is then retried, and skips those that
//! do not contain the element. Its memory and its time under the key's lock thus do not grow with the list.
//!
//! Invariant: a chunk is skipped only if no writer has changed it since before it was examined. Writers mark their chunks
//! when they stage them. A scan cannot read between that and the commit, except under the exclusive lock, whose chunks
//! are therefore remembered for the scans that begin meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use annulus_model::collection::list::ListEnd;
use annulus_model::collection::list::large::count_in_chunk;
use parking_lot::Mutex;

use crate::replica::LargeStore;
use crate::replica::key::{chunk_number, parse_chunk_key, renumber};
use crate::replica::large::LargeOps;
use crate::replica::large::blocking::BlockingCells;
use crate::replica::large::write::ChunkCell;
use crate::thresholds::Threshold;

/// The most scans at a time, and the most bytes in their elements.
const MAX_SCANS: usize = 64;
const MAX_ELEMENT_BYTES: usize = 64 << 20;
/// How long a scan is kept without being used. A finished one still serves a transaction that runs again.
const TTL_MS: u64 = 10_000;
/// Beyond this many changed chunks, a scan is abandoned. The scans of one list share them.
const MAX_MARKS: usize = 1 << 18;
/// The most bytes of chunks with matches that are found, or fetched, in one go.
pub(super) const MATCH_BYTES: usize = 16 << 20;

/// What is known about the chunks of one list and one element.
#[derive(Clone, Default)]
pub(super) struct Findings {
    /// The ends of the examined ranges of chunk numbers, by their starts. No two ranges touch.
    examined: BTreeMap<i64, i64>,
    /// The sizes of the chunks that cannot be skipped, because they contain the element or have changed.
    pub(super) required: BTreeMap<i64, usize>,
}

impl Findings {
    /// Returns the first of `numbers`, counted from `from`, that is required or not examined.
    pub(super) fn next(&self, numbers: &Range<i64>, from: ListEnd) -> Option<i64> {
        let first = if from == ListEnd::Left { numbers.start } else { numbers.end - 1 };
        let Some((start, end)) = self.examined.range(..=first).next_back().filter(|(_, end)| first < **end) else {
            return Some(first).filter(|first| numbers.contains(first));
        };
        let (required, unexamined) = match from {
            ListEnd::Left => (self.required.range(first..*end).next(), *end),
            ListEnd::Right => (self.required.range(*start..=first).next_back(), start - 1),
        };
        Some(required.map_or(unexamined, |(number, _)| *number)).filter(|number| numbers.contains(number))
    }

    fn add_examined(&mut self, number: i64) {
        let before = self.examined.range(..=number).next_back().map(|(start, end)| *start..*end);
        if before.as_ref().is_none_or(|before| !before.contains(&number)) {
            let start = before.filter(|before| before.end == number).map_or(number, |before| before.start);
            let end = self.examined.remove(&(number + 1)).unwrap_or(number + 1);
            self.examined.insert(start, end);
        }
    }
}

/// The chunks that a search wants examined.
pub(super) struct ScanOrder {
    /// The engine key of the first, whose fetch runs the scan.
    pub(super) first_cell: Vec<u8>,
    /// Their numbers, in the order of the search.
    pub(super) ranges: Vec<Range<i64>>,
    pub(super) from: ListEnd,
    /// The scan ends after this many matches or elements.
    pub(super) limits: (usize, usize),
}

struct Scan {
    chunk_set: u64,
    element: Vec<u8>,
    state: Mutex<ScanState>,
}

#[derive(Default)]
struct ScanState {
    findings: Findings,
    order: Option<ScanOrder>,
    marks: usize,
    used_ms: u64,
    is_finished: bool,
}

/// The scans of all lists.
#[derive(Default)]
pub(in crate::replica) struct ListScans {
    all: Mutex<Vec<Arc<Scan>>>,
    /// Lets writers and searches skip the lock.
    has_any: AtomicBool,
    examined_chunks: AtomicU64,
    /// The chunk sets and numbers of the chunks that were staged under the exclusive lock since its last commit.
    staged: Mutex<BTreeSet<(u64, i64)>>,
}

impl ListScans {
    #[inline]
    pub(super) fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Acquire)
    }

    fn find(&self, chunk_set: u64, element: &[u8]) -> Option<Arc<Scan>> {
        let all = self.has_any().then(|| self.all.lock())?;
        all.iter().find(|scan| scan.chunk_set == chunk_set && scan.element == element).cloned()
    }

    /// Returns what scans have found out about `element`.
    pub(super) fn findings(&self, chunk_set: u64, element: &[u8], now_ms: u64) -> Option<Findings> {
        let scan = self.find(chunk_set, element)?;
        let mut state = scan.state.lock();
        state.used_ms = now_ms;
        Some(state.findings.clone())
    }

    /// Lets other searches have the room of the scan for `element`.
    pub(super) fn finish(&self, chunk_set: u64, element: &[u8]) {
        self.find(chunk_set, element).into_iter().for_each(|scan| scan.state.lock().is_finished = true);
    }

    /// Has the next fetch run `order`. Returns `false` if there are too many scans.
    pub(super) fn order(&self, chunk_set: u64, element: &[u8], order: ScanOrder, now_ms: u64) -> bool {
        let Some(scan) = self.find(chunk_set, element).or_else(|| self.begin(chunk_set, element, now_ms)) else {
            return false;
        };
        let mut state = scan.state.lock();
        (state.order, state.used_ms, state.is_finished) = (Some(order), now_ms, false);
        true
    }

    fn begin(&self, chunk_set: u64, element: &[u8], now_ms: u64) -> Option<Arc<Scan>> {
        let mut all = self.all.lock();
        all.retain(|scan| now_ms < scan.state.lock().used_ms + TTL_MS);
        while all.len() >= MAX_SCANS || all.iter().map(|scan| scan.element.len()).sum::<usize>() > MAX_ELEMENT_BYTES {
            let oldest = all.iter().position(|scan| scan.state.lock().is_finished)?;
            all.remove(oldest);
        }
        self.has_any.store(true, Ordering::Release);
        let staged = self.staged.lock();
        let required = staged.range((chunk_set, i64::MIN)..=(chunk_set, i64::MAX)).map(|(_, number)| (*number, 0));
        let findings = Findings { required: required.collect(), ..Findings::default() };
        let state = Mutex::new(ScanState { findings, used_ms: now_ms, ..ScanState::default() });
        all.push(Arc::new(Scan { chunk_set, element: element.to_vec(), state }));
        all.last().cloned()
    }

    /// Marks chunks of one collection as changed, when they are staged.
    pub(super) fn mark(&self, cells: &[ChunkCell], now_ms: u64) {
        let Some(chunk_set) = chunk_set_of(cells) else { return };
        let mut all = self.all.lock();
        let max_marks = MAX_MARKS / all.iter().filter(|scan| scan.chunk_set == chunk_set).count().max(1);
        all.retain(|scan| {
            let mut state = scan.state.lock();
            if scan.chunk_set == chunk_set {
                state.marks += cells.len();
                if state.marks > max_marks {
                    return false;
                }
                let size =
                    |(cell, _, chunk): &ChunkCell| Some((chunk_number(cell)?, chunk.as_ref().map_or(0, Vec::len)));
                state.findings.required.extend(cells.iter().filter_map(size));
            }
            now_ms < state.used_ms + TTL_MS
        });
        self.has_any.store(!all.is_empty(), Ordering::Release);
    }

    /// Like [`ListScans::mark`], for chunks that are staged under the exclusive lock, and also for later scans.
    pub(super) fn mark_exclusive(&self, cells: &[ChunkCell], now_ms: u64) {
        let Some(chunk_set) = chunk_set_of(cells) else { return };
        self.staged.lock().extend(cells.iter().filter_map(|(cell, ..)| Some((chunk_set, chunk_number(cell)?))));
        self.mark(cells, now_ms);
    }

    /// Reports that the changes under the exclusive lock are committed.
    pub(in crate::replica) fn end_exclusive(&self) {
        self.staged.lock().clear();
    }
}

fn chunk_set_of(cells: &[ChunkCell]) -> Option<u64> {
    Some(parse_chunk_key(&cells.first()?.0)?.1)
}

impl LargeStore {
    /// Returns the time by which scans expire. Writers know only the HLC, which may be ahead of `own_ms`.
    pub(super) fn scan_time_ms(&self, own_ms: u64) -> u64 {
        own_ms.max(self.hlc.last().wall_ms())
    }

    /// The number of chunks that all scans have examined. They share the pool, so each of them waits for the others.
    pub(crate) fn scanned_list_chunks(&self) -> u64 {
        self.list_scans.examined_chunks.load(Ordering::Relaxed)
    }

    /// Whether a scan begins with one of the chunks `cells`. Only `Replica::fetch_batch` runs it, and its search repeats
    /// until then.
    pub(crate) fn has_list_scan_for(&self, cells: &[Vec<u8>]) -> bool {
        let scans = &self.list_scans;
        let is_ordered = |order: &ScanOrder| cells.contains(&order.first_cell);
        scans.has_any() && scans.all.lock().iter().any(|scan| scan.state.lock().order.as_ref().is_some_and(is_ordered))
    }
}

impl LargeOps<'_> {
    /// Runs the scans that begin with one of the chunks `cells`. Blocks on disk.
    pub(in crate::replica) fn run_list_scans(&self, cells: &[Vec<u8>]) {
        let scans = &self.large_store.list_scans;
        let all = if scans.has_any() { scans.all.lock().clone() } else { return };
        for scan in all {
            let order = scan.state.lock().order.take_if(|order| cells.contains(&order.first_cell));
            order.into_iter().for_each(|order| self.run_list_scan(&scan, order));
        }
    }

    fn run_list_scan(&self, scan: &Scan, ScanOrder { first_cell: mut cell, ranges, from, limits }: ScanOrder) {
        let (mut matches, mut elements) = limits;
        let mut bytes = 0;
        let mut match_bytes = 0;
        for mut numbers in ranges {
            while let Some(number) = if from == ListEnd::Left { numbers.next() } else { numbers.next_back() } {
                renumber(&mut cell, number);
                // If the chunk is gone or unreadable, the search has to find that out itself.
                let chunk = BlockingCells(&self.replica.engine)
                    .get(&cell)
                    .ok()
                    .and_then(|(chunk, _)| chunk)
                    .unwrap_or_default();
                let counts = count_in_chunk(&chunk, &scan.element).ok();
                self.large_store.list_scans.examined_chunks.fetch_add(1, Ordering::Relaxed);
                let mut state = scan.state.lock();
                state.findings.add_examined(number);
                if counts.is_none_or(|(found, _)| found > 0) {
                    state.findings.required.insert(number, chunk.len());
                    match_bytes += cell.len() + chunk.len();
                }
                state.used_ms = self.large_store.scan_time_ms(self.replica.clock.now().own_ms());
                let (found, count) = counts.unwrap_or_default();
                (matches, elements) = (matches.saturating_sub(found), elements.saturating_sub(count));
                bytes += cell.len() + chunk.len();
                if matches == 0
                    || elements == 0
                    || bytes >= Threshold::ListScanBytes.get()
                    || match_bytes >= MATCH_BYTES
                {
                    return;
                }
            }
        }
    }
}
