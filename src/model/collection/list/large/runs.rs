//! The index that orders the chunks of a large list. Its entries are *runs*: chunks with consecutive numbers, whose
//! elements have consecutive positions.
//!
//! Pushes and pops keep a list in one run. Removing or inserting an element in a chunk ends the run there, so the later
//! chunks keep their positions and are not rewritten. A few runs fit into the head. More form a counted B-tree, whose
//! nodes are stored like chunks.
//!
//! ```text
//! index  varint count of chunks | varint height | runs, to the end
//! node   0x80 | runs, to the end
//! run    zigzag varint first chunk | varint count of chunks | zigzag varint first position | varint count of elements
//! ```
//!
//! Above height 0, an entry is a run of one "chunk": the node below, with its count of elements.
//!
//! Invariant: no run and no node is empty. Nodes are not merged, so the height follows the most runs that there were.

use std::ops::Range;

use annulus_base::codec::{Reader, put_varint};

use crate::collection::Unreadable;
use crate::collection::chunks::{CHUNK_TAG, ChunkAccess, MissingChunk};
use crate::collection::list::ListEnd;
use crate::collection::list::large::{unzigzag, zigzag};

/// The most entries in a node, and in the head, which every change rewrites.
const FANOUT: usize = 16;
/// No list reaches this height. It bounds the recursion over corrupt nodes.
const MAX_HEIGHT: u64 = 32;

/// Chunks with consecutive numbers and positions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Run {
    pub(super) chunks: Range<i64>,
    /// The position of the first element.
    pub(super) position: i64,
    /// The number of elements.
    pub(super) count: usize,
}

impl Run {
    pub(super) fn chunk_count(&self) -> u64 {
        self.chunks.end.abs_diff(self.chunks.start)
    }

    /// Returns the numbers of the outermost `count` chunks at `end`, or of all if there are fewer.
    pub(super) fn outer_chunks(&self, end: ListEnd, count: u64) -> Range<i64> {
        let count = count.min(self.chunk_count()) as i64;
        match end {
            ListEnd::Left => self.chunks.start..self.chunks.start + count,
            ListEnd::Right => self.chunks.end - count..self.chunks.end,
        }
    }

    /// Returns the run without the `chunks` at `end`, which have `elements`.
    pub(super) fn without(&self, end: ListEnd, (chunks, elements): (u64, usize)) -> Run {
        let (removed, count) = (self.outer_chunks(end, chunks), self.count.saturating_sub(elements));
        match end {
            ListEnd::Left => {
                Run { chunks: removed.end..self.chunks.end, position: self.position + elements as i64, count }
            }
            ListEnd::Right => Run { chunks: self.chunks.start..removed.start, position: self.position, count },
        }
    }

    fn is_followed_by(&self, next: &Run) -> bool {
        self.chunks.end == next.chunks.start && self.position + self.count as i64 == next.position
    }
}

/// The runs of a list, in order. Indexes count only the elements in chunks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RunIndex {
    /// Includes the numbers of all chunks and nodes. New ones are numbered outwards from it.
    numbers: Range<i64>,
    chunk_count: u64,
    height: u32,
    root: Vec<Run>,
}

impl RunIndex {
    /// Creates the index of one run, which may be empty.
    pub(super) fn of(run: Run) -> RunIndex {
        if run.chunks.is_empty() {
            return RunIndex::default();
        }
        RunIndex { numbers: run.chunks.clone(), chunk_count: run.chunk_count(), height: 0, root: vec![run] }
    }

    /// Reads what [`RunIndex::encode`] wrote.
    pub(super) fn decode(numbers: Range<i64>, reader: &mut Reader<'_>) -> Result<RunIndex, Unreadable> {
        let (chunk_count, height) = (reader.varint()?, reader.varint()?);
        if height > MAX_HEIGHT {
            return Err(Unreadable);
        }
        Ok(RunIndex { numbers, chunk_count, height: height as u32, root: decode_runs(reader.rest())? })
    }

    /// Appends the index without its [`RunIndex::numbers`].
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.chunk_count);
        put_varint(out, u64::from(self.height));
        encode_runs(&self.root, out);
    }

    pub(super) fn numbers(&self) -> Range<i64> {
        self.numbers.clone()
    }

    pub(super) fn chunk_count(&self) -> u64 {
        self.chunk_count
    }

    /// The number of elements.
    pub(super) fn count(&self) -> usize {
        count_of(&self.root)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.root.is_empty()
    }

    /// Returns the run, if there is exactly one.
    pub(super) fn only_run(&self) -> Option<&Run> {
        self.root.first().filter(|_| self.height == 0 && self.root.len() == 1)
    }

    /// Returns the run of the element at `distance` from `end`, and the number of elements between that end and the run.
    pub(super) fn run_at(
        &self,
        end: ListEnd,
        distance: usize,
        chunks: &mut impl ChunkAccess,
    ) -> Result<(usize, Run), MissingChunk> {
        let (count, mut node) = (self.count(), None::<Vec<Run>>);
        let index = if end == ListEnd::Left { Some(distance) } else { count.checked_sub(distance + 1) };
        let (index, mut start, mut height) = (index.ok_or(Unreadable)?, 0, self.height);
        loop {
            let entries = node.as_deref().unwrap_or(&self.root);
            let (slot, before) = find_entry(entries, index - start)?;
            start += before;
            if height == 0 {
                let run = entries[slot].clone();
                return Ok((if end == ListEnd::Left { start } else { count - start - run.count }, run));
            }
            (node, height) = (Some(read_node(entries, slot, chunks)?), height - 1);
        }
    }

    /// Reserves the numbers of `count` new chunks, next to those in use at `end`.
    pub(super) fn allocate(&mut self, end: ListEnd, count: usize) -> Range<i64> {
        let Range { start: low, end: high } = self.numbers;
        let new = if end == ListEnd::Left { low - count as i64..low } else { high..high + count as i64 };
        self.numbers = low.min(new.start)..high.max(new.end);
        new
    }

    /// Makes the numbers of deleted chunks available again, so that a push after a pop continues the same run.
    pub(super) fn release(&mut self, numbers: Range<i64>) {
        if numbers.start == self.numbers.start {
            self.numbers.start = numbers.end;
        } else if numbers.end == self.numbers.end {
            self.numbers.end = numbers.start;
        }
    }

    /// Replaces the run of the element at `index` with the non-empty ones of `runs`.
    pub(super) fn replace(
        &mut self,
        index: usize,
        runs: &[Run],
        chunks: &mut impl ChunkAccess,
    ) -> Result<(), MissingChunk> {
        let mut root = std::mem::take(&mut self.root);
        self.replace_below((&mut root, self.height), index, runs, chunks)?;
        while root.len() > FANOUT {
            (root, self.height) = (self.write_nodes(None, &root, chunks), self.height + 1);
        }
        while self.height > 0 && root.len() == 1 {
            let below = read_node(&root, 0, chunks)?;
            chunks.remove(root[0].chunks.start);
            (root, self.height) = (below, self.height - 1);
        }
        self.root = root;
        if self.root.is_empty() {
            *self = RunIndex::default();
        } else if let Some(run) = self.only_run() {
            self.numbers = run.chunks.clone();
        }
        Ok(())
    }

    fn replace_below(
        &mut self,
        (entries, height): (&mut Vec<Run>, u32),
        index: usize,
        runs: &[Run],
        chunks: &mut impl ChunkAccess,
    ) -> Result<(), MissingChunk> {
        let (slot, before) = find_entry(entries, index)?;
        if height > 0 {
            let (number, mut below) = (entries[slot].chunks.start, read_node(entries, slot, chunks)?);
            self.replace_below((&mut below, height - 1), index - before, runs, chunks)?;
            chunks.remove(number);
            entries.splice(slot..=slot, self.write_nodes(Some(number), &below, chunks));
            return Ok(());
        }
        let added: u64 = runs.iter().map(Run::chunk_count).sum();
        self.chunk_count = (self.chunk_count + added).saturating_sub(entries[slot].chunk_count());
        entries.splice(slot..=slot, runs.iter().filter(|run| run.count > 0).cloned());
        entries.dedup_by(|next, run| {
            let is_joined = run.is_followed_by(next);
            if is_joined {
                (run.chunks.end, run.count) = (next.chunks.end, run.count + next.count);
            }
            is_joined
        });
        Ok(())
    }

    /// Writes `entries` into as few nodes as possible, the first of which reuses `number`. Returns their entries.
    fn write_nodes(&mut self, mut number: Option<i64>, entries: &[Run], chunks: &mut impl ChunkAccess) -> Vec<Run> {
        let each = entries.len().div_ceil(entries.len().div_ceil(FANOUT).max(1)).max(1);
        let write = |entries: &[Run]| {
            let number = number.take().unwrap_or_else(|| self.allocate(ListEnd::Right, 1).start);
            let mut cell = vec![CHUNK_TAG];
            encode_runs(entries, &mut cell);
            chunks.write(number, cell);
            Run { chunks: number..number + 1, position: 0, count: count_of(entries) }
        };
        entries.chunks(each).map(write).collect()
    }
}

fn count_of(runs: &[Run]) -> usize {
    runs.iter().map(|run| run.count).fold(0, usize::saturating_add)
}

/// Returns the entry that has the element at `index`, and the number of elements before it.
fn find_entry(entries: &[Run], index: usize) -> Result<(usize, usize), Unreadable> {
    let mut before = 0;
    for (slot, entry) in entries.iter().enumerate() {
        if index - before < entry.count {
            return Ok((slot, before));
        }
        before += entry.count;
    }
    Err(Unreadable)
}

/// Reads the node below an entry. If it is on disk, its siblings are requested too, because walks need them next.
fn read_node(entries: &[Run], slot: usize, chunks: &mut impl ChunkAccess) -> Result<Vec<Run>, MissingChunk> {
    let runs = match chunks.get(entries[slot].chunks.start) {
        Ok(Some([CHUNK_TAG, runs @ ..])) => decode_runs(runs)?,
        Err(MissingChunk::Missing) => {
            chunks.request(entries.iter().map(|entry| entry.chunks.start));
            return Err(MissingChunk::Missing);
        }
        _ => return Err(MissingChunk::Unreadable),
    };
    if count_of(&runs) == entries[slot].count { Ok(runs) } else { Err(MissingChunk::Unreadable) }
}

fn encode_runs(runs: &[Run], out: &mut Vec<u8>) {
    for run in runs {
        for field in [zigzag(run.chunks.start), run.chunk_count(), zigzag(run.position), run.count as u64] {
            put_varint(out, field);
        }
    }
}

fn decode_runs(bytes: &[u8]) -> Result<Vec<Run>, Unreadable> {
    let (mut reader, mut runs) = (Reader::new(bytes), Vec::new());
    while !reader.is_empty() {
        let (start, chunks) = (unzigzag(reader.varint()?), reader.varint()?);
        let (position, count) = (unzigzag(reader.varint()?), reader.varint()?);
        let end = start.checked_add_unsigned(chunks).filter(|_| (1..=count).contains(&chunks)).ok_or(Unreadable)?;
        position.checked_add_unsigned(count).ok_or(Unreadable)?;
        runs.push(Run { chunks: start..end, position, count: usize::try_from(count).map_err(|_| Unreadable)? });
    }
    Ok(runs)
}
