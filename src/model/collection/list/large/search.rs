//! Searches a large list from one end, chunk by chunk, and stops as soon as it has enough matches.

use std::ops::Range;

use crate::collection::Unreadable;
use crate::collection::chunks::{ChunkAccess, MissingChunk};
use crate::collection::list::large::{LargeList, decode_chunk};
use crate::collection::list::{List, ListEnd, ListSearch};

/// A search, and how far it has got.
#[derive(Debug)]
pub struct SearchProgress<'a> {
    search: ListSearch<'a>,
    /// The number of elements that are behind it.
    scanned: usize,
    skipped: usize,
    /// The indexes of the matches, in the order found.
    pub matches: Vec<usize>,
}

impl<'a> SearchProgress<'a> {
    /// Begins a search.
    #[must_use]
    pub fn new(search: ListSearch<'a>) -> Self {
        SearchProgress { search, scanned: 0, skipped: 0, matches: Vec::new() }
    }

    /// Returns the most matches, and the most elements, that the search may still come across.
    #[must_use]
    pub fn remaining(&self) -> (usize, usize) {
        let ListSearch { skip, max_matches, max_scanned, .. } = self.search;
        (
            (skip - self.skipped).saturating_add(max_matches - self.matches.len()),
            max_scanned.saturating_sub(self.scanned),
        )
    }

    fn is_done(&self) -> bool {
        self.matches.len() >= self.search.max_matches || self.scanned >= self.search.max_scanned
    }

    /// Searches `part`, which lies `distance` elements from where the search began, in a list of `count` elements.
    fn scan(&mut self, part: List<'_>, distance: usize, count: usize) -> Result<(), Unreadable> {
        self.scanned = distance;
        let (max_matches, max_scanned) = self.remaining();
        let first = match self.search.from {
            ListEnd::Left => distance,
            ListEnd::Right => count.checked_sub(distance + part.count()).ok_or(Unreadable)?,
        };
        let found = part.find(ListSearch { skip: 0, max_matches, max_scanned, ..self.search })?;
        let skipped = found.len().min(self.search.skip - self.skipped);
        self.matches.extend(found[skipped..].iter().map(|offset| first + offset));
        (self.scanned, self.skipped) = (distance + part.count(), self.skipped + skipped);
        Ok(())
    }
}

impl LargeList {
    /// Runs a search. `read_next` is given chunk numbers, and returns the first chunk among them, from the end where the
    /// search began, that may contain the element.
    ///
    /// # Errors
    /// Fails if a chunk is unavailable.
    pub fn find<C: ChunkAccess>(
        &self,
        progress: &mut SearchProgress<'_>,
        chunks: &mut C,
        mut read_next: impl FnMut(Range<i64>, &mut C) -> Result<Option<(i64, Vec<u8>)>, MissingChunk>,
    ) -> Result<(), MissingChunk> {
        let from = progress.search.from;
        progress.scan(self.edge(from)?, 0, self.count)?;
        let in_edge = progress.scanned;
        while !progress.is_done() && progress.scanned < in_edge + self.runs.count() {
            let (passed, run) = self.runs.run_at(from, progress.scanned - in_edge, chunks)?;
            let mut numbers = run.chunks.clone();
            while !numbers.is_empty() && !progress.is_done() {
                let Some((number, cell)) = read_next(numbers.clone(), chunks)? else { break };
                let (position, part) = decode_chunk(&cell)?;
                let before = usize::try_from(position.wrapping_sub(run.position)).map_err(|_| Unreadable)?;
                let after = run.count.checked_sub(before + part.count()).ok_or(Unreadable)?;
                let offset = if from == ListEnd::Left { before } else { after };
                numbers = if from == ListEnd::Left { number + 1..numbers.end } else { numbers.start..number };
                progress.scan(part, in_edge + passed + offset, self.count)?;
            }
            progress.scanned = in_edge + passed + run.count;
        }
        Ok(progress.scan(self.edge(from.opposite())?, in_edge + self.runs.count(), self.count)?)
    }

    /// Returns the chunk numbers of up to `max_runs` runs after the one in which a search was interrupted, as far as
    /// the index is in memory.
    pub fn later_chunks(
        &self,
        progress: &SearchProgress<'_>,
        max_runs: usize,
        chunks: &mut impl ChunkAccess,
    ) -> Vec<Range<i64>> {
        let from = progress.search.from;
        let mut distance = progress.scanned.saturating_sub(self.edge(from).map_or(0, |edge| edge.count()));
        let runs = std::iter::from_fn(|| {
            let (passed, run) = self.runs.run_at(from, distance, chunks).ok()?;
            distance = passed + run.count;
            Some(run.chunks)
        });
        runs.skip(1).take(max_runs).collect()
    }
}

/// Returns how often a chunk contains `element`, and how many elements it has.
///
/// # Errors
/// Fails if the cell is not a chunk of a list.
pub fn count_in_chunk(cell: &[u8], element: &[u8]) -> Result<(usize, usize), Unreadable> {
    let part = decode_chunk(cell)?.1;
    let matches = part.elements().try_fold(0, |matches, found| found.map(|it| matches + usize::from(it == element)))?;
    Ok((matches, part.count()))
}
