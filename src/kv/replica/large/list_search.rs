//! Searches a large list for an element. The first chunks are read under the key's lock, and the rest is left to a scan
//! (`list_scans.rs`).

use std::ops::Range;

use annulus_model::collection::chunks::{ChunkAccess, MissingChunk};
use annulus_model::collection::list::large::{LargeList, SearchProgress};
use annulus_model::collection::list::{ListEnd, ListSearch};

use crate::replica::LargeStore;
use crate::replica::key::chunk_key;
use crate::replica::large::chunk_store::ChunkStore;
use crate::replica::large::list_scans::{Findings, MATCH_BYTES, ScanOrder};

/// A search reads at most this many chunks' worth under the key's lock, 4 MB by default, before it orders a scan.
const LOCKED_READ_FACTOR: usize = 4096;
/// The most runs of chunks in one order.
const MAX_ORDERED_RUNS: usize = 4096;
/// Without a scan, a search that has to wait for the disk requests this many times the chunks that it has read.
const READ_AHEAD_FACTOR: usize = 3;

/// Chooses and reads the chunks of one attempt at a search.
struct ChunkReader {
    from: ListEnd,
    findings: Findings,
    /// The bytes of unexamined chunks after which a scan takes over, and the bytes and chunks read so far.
    max_bytes: usize,
    bytes: usize,
    chunks: usize,
    /// The rest of the run in which the attempt stopped at an unexamined chunk.
    unexamined: Option<Range<i64>>,
}

impl ChunkReader {
    fn read_next(
        &mut self,
        numbers: Range<i64>,
        chunks: &mut impl ChunkAccess,
    ) -> Result<Option<(i64, Vec<u8>)>, MissingChunk> {
        let Some(number) = self.findings.next(&numbers, self.from) else { return Ok(None) };
        if self.findings.required.contains_key(&number) {
            return Ok(Some((number, chunks.read(number).inspect_err(|_| self.request_required(number, chunks))?)));
        }
        let cell = if self.bytes < self.max_bytes { chunks.read(number) } else { Err(MissingChunk::Missing) };
        let rest = if self.from == ListEnd::Left { number..numbers.end } else { numbers.start..number + 1 };
        let cell = cell.inspect_err(|_| self.unexamined = Some(rest))?;
        (self.bytes, self.chunks) = (self.bytes + cell.len(), self.chunks + 1);
        Ok(Some((number, cell)))
    }

    /// Requests the required chunks that follow `number`.
    fn request_required(&self, number: i64, chunks: &mut impl ChunkAccess) {
        let required = &self.findings.required;
        let mut bytes = 0;
        let fits = |(number, size): (&i64, &usize)| {
            bytes += size;
            (bytes <= MATCH_BYTES).then_some(*number)
        };
        match self.from {
            ListEnd::Left => chunks.request(required.range(number..).map_while(fits)),
            ListEnd::Right => chunks.request(required.range(..=number).rev().map_while(fits)),
        }
    }

    /// Requests the first chunks of `ranges`, and more the further the search has come.
    fn read_ahead(&self, ranges: Vec<Range<i64>>, chunks: &mut impl ChunkAccess) {
        let count = 1 + (READ_AHEAD_FACTOR * self.chunks).min(MATCH_BYTES / (self.bytes / self.chunks.max(1)).max(1));
        match self.from {
            ListEnd::Left => chunks.request(ranges.into_iter().flatten().take(count)),
            ListEnd::Right => chunks.request(ranges.into_iter().flat_map(Iterator::rev).take(count)),
        }
    }
}

impl LargeStore {
    /// Returns the indexes of the matches, in the order found. Leaves the read budget as it was, for the changes that
    /// follow.
    pub(super) fn search_list(
        &self,
        list: &LargeList,
        search: ListSearch<'_>,
        own_ms: u64,
        store: &mut ChunkStore<'_>,
    ) -> Result<Vec<usize>, MissingChunk> {
        let scans = &self.list_scans;
        let chunk_set = list.chunk_set();
        let budget = store.read_budget();
        let private = store.access.private_chunks(store.key, chunk_set);
        let now_ms = self.scan_time_ms(own_ms);
        let mut can_scan = private.is_some();
        let findings = can_scan.then(|| scans.findings(chunk_set, search.element, now_ms)).flatten();
        let mut findings = findings.unwrap_or_default();
        findings.required.extend(private.into_iter().flatten().map(|number| (number, 0)));
        loop {
            // A scan is cheaper than exceeding the budget, which would make the command long.
            let locked_bytes = (LOCKED_READ_FACTOR * self.chunk_limits.list).min(budget / 2);
            let max_bytes = if can_scan { locked_bytes } else { usize::MAX };
            let mut reader =
                ChunkReader { from: search.from, findings, max_bytes, bytes: 0, chunks: 0, unexamined: None };
            let mut progress = SearchProgress::new(search);
            let result = list.find(&mut progress, store, |numbers, store| reader.read_next(numbers, store));
            store.set_read_budget(budget);
            let numbers = match (result, reader.unexamined.take()) {
                (Err(MissingChunk::Missing), Some(numbers)) => numbers,
                _ => return result.map(|()| progress.matches).inspect(|_| scans.finish(chunk_set, search.element)),
            };
            let first = if search.from == ListEnd::Left { numbers.start } else { numbers.end - 1 };
            let ranges = [vec![numbers], list.later_chunks(&progress, MAX_ORDERED_RUNS, store)].concat();
            if !can_scan {
                reader.read_ahead(ranges, store);
                return Err(MissingChunk::Missing);
            }
            let first_cell = chunk_key(store.key, chunk_set, first);
            let order = ScanOrder { first_cell, ranges, from: search.from, limits: progress.remaining() };
            if scans.order(chunk_set, search.element, order, now_ms) {
                store.request(std::iter::once(first));
                return Err(MissingChunk::Missing);
            }
            (can_scan, findings) = (false, reader.findings);
        }
    }
}
