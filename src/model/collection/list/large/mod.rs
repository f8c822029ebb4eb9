//! Large lists: an inline *edge* at each end, stored in the key's cell, and a sequence of chunks between them.
//!
//! ```text
//! varint 2 * count + 1 | chunk set id u64 | position of the first element | first chunk, both zigzag varints
//!                      | varint count of chunks | varint length, left edge | right edge, to the end
//! with an index: varint 2 * count + 1 | chunk set id u64 | 0 | zigzag varint lowest number in use
//!                      | varint count of numbers up to the highest | 0, which is no length of an edge
//!                      | varint length, (varint approximate bytes in chunks | index) | the edges, as above
//! a chunk: zigzag varint position of its first element | list
//! ```
//!
//! Edges and chunks are inline lists. A push or pop changes only the edge at that end. An edge that grows too large
//! keeps its newest element, and the others fill up the outermost chunk or become a new one. An empty edge takes the
//! outer elements of that chunk. Positions are numbered continuously within a run of chunks (`runs.rs`), so an element
//! is found by index in a few lookups.
//!
//! The head has an index only if the list has several runs or large elements. Those bypass the edges, so that each is
//! written once. Older releases stored lists without an index; without [`LargeList::allow_index`] a list gets none.
//!
//! Invariant: edges are small whatever the size of the elements, because every change rewrites the key's cell.

mod head;
mod middle;
mod runs;
mod search;

use std::ops::Range;

use annulus_base::codec::{Reader, put_bytes, put_varint, varint_len};

use crate::collection::Unreadable;
use crate::collection::chunks::{CHUNK_TAG, ChunkAccess, MissingChunk};
use crate::collection::list::large::head::{Limits, estimate_chunk_bytes, put_head};
use crate::collection::list::large::runs::{Run, RunIndex};
use crate::collection::list::{List, ListEnd, concat, push};

pub use head::{EdgeWindow, ListHead, has_large_elements};
pub(crate) use head::{large_list_len, list_chunk_set};
pub use search::{SearchProgress, count_in_chunk};

/// The number of interpolation steps before the chunk search falls back to bisection.
const INTERPOLATION_STEPS: usize = 4;

/// The last change at an end, which predicts the next one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trend {
    Growing,
    Shrinking,
}

/// An owned, mutable [`ListHead`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LargeList {
    /// The size above which a list is stored in chunks. A chunk has at most three quarters of it. Chunks and edges with
    /// few elements may be twice their usual size, and a larger element gets its own chunk. A list without chunks
    /// becomes inline again at half of it.
    inline_max: usize,
    chunk_set: u64,
    count: usize,
    runs: RunIndex,
    /// The approximate size of the elements in chunks. `None` unless the head may have an index.
    chunk_bytes: Option<usize>,
    left: Vec<u8>,
    right: Vec<u8>,
}

/// A chunk and its place in the list. Indexes count only the elements in chunks.
struct Located {
    run: Run,
    number: i64,
    /// The index of its first element.
    first: usize,
    /// The number of elements before it in its run.
    offset: usize,
    count: usize,
    bytes: usize,
}

/// A range of a large list as an inline list, with the number of elements before and after it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListWindow {
    /// The encoded elements.
    pub value: Vec<u8>,
    /// The number of elements before them.
    pub before: usize,
    /// The number of elements after them.
    pub after: usize,
}

impl LargeList {
    /// Converts the inline list `elements` to a large list in a new chunk set.
    ///
    /// # Errors
    /// Fails if the list cannot be decoded.
    pub fn from_inline(
        (chunk_set, inline_max): (u64, usize),
        elements: List<'_>,
        chunks: &mut impl ChunkAccess,
    ) -> Result<LargeList, MissingChunk> {
        let mut whole = Vec::new();
        concat(&[elements], &mut whole);
        let (runs, left, right) = (RunIndex::default(), vec![0], vec![0]);
        let mut list = LargeList { inline_max, chunk_set, count: 0, runs, chunk_bytes: None, left, right };
        list.write_end(ListEnd::Right, whole, chunks)?;
        Ok(list)
    }

    /// Decodes the value in the key's cell.
    ///
    /// # Errors
    /// Fails if it is not a large list.
    pub fn read(value: &[u8], inline_max: usize) -> Result<LargeList, Unreadable> {
        let ListHead { count, chunk_set, first, chunks, index, left, right } = ListHead::read(value)?;
        let inside = count - count_of(left)? - count_of(right)?;
        let (chunk_bytes, runs) = match index.map(Reader::new) {
            Some(mut reader) => (Some(reader.varint()? as usize), RunIndex::decode(chunks, &mut reader)?),
            None => {
                let position = first.wrapping_add(count_of(left)? as i64);
                (None, RunIndex::of(Run { chunks, position, count: inside }))
            }
        };
        if runs.count() != inside {
            return Err(Unreadable);
        }
        Ok(LargeList { inline_max, chunk_set, count, runs, chunk_bytes, left: left.to_vec(), right: right.to_vec() })
    }

    /// Whether the head may have an index.
    #[must_use]
    fn is_index_allowed(&self) -> bool {
        self.chunk_bytes.is_some()
    }

    /// Lets the head have an index from now on.
    pub fn allow_index(&mut self) {
        self.chunk_bytes = Some(self.chunk_sizes().0);
    }

    /// Returns the approximate size of the elements in chunks, and the number of chunks.
    #[must_use]
    pub fn chunk_sizes(&self) -> (usize, u64) {
        let (edges, inside) = (self.left.len() + self.right.len(), (self.runs.count(), self.runs.chunk_count()));
        (self.chunk_bytes.unwrap_or_else(|| estimate_chunk_bytes((self.count - inside.0, edges), inside)), inside.1)
    }

    fn limits(&self) -> Limits {
        Limits { inline_max: self.inline_max, has_index: self.is_index_allowed() }
    }

    /// Appends the value for the key's cell, as an inline list if it has become small.
    ///
    /// # Errors
    /// Fails if an edge cannot be decoded.
    pub fn encode(&self, out: &mut Vec<u8>) -> Result<(), Unreadable> {
        let LargeList { chunk_set, count, ref runs, ref left, ref right, .. } = *self;
        if runs.is_empty() && self.limits().fits_inline(left.len() + right.len()) {
            concat(&[self.edge(ListEnd::Left)?, self.edge(ListEnd::Right)?], out);
            return Ok(());
        }
        let (mut index, mut first) = (Vec::new(), 0);
        let is_needed = |bytes| runs.only_run().is_none() || self.limits().are_large((runs.count(), bytes));
        if let Some(bytes) = self.chunk_bytes.filter(|bytes| !runs.is_empty() && is_needed(*bytes)) {
            put_varint(&mut index, bytes as u64);
            runs.encode(&mut index);
        } else if let Some(run) = runs.only_run() {
            first = run.position - count_of(left)? as i64;
        }
        let index = Some(&index[..]).filter(|index| !index.is_empty());
        put_head(&ListHead { count, chunk_set, first, chunks: runs.numbers(), index, left, right }, out);
        put_bytes(out, left);
        out.extend_from_slice(right);
        Ok(())
    }

    /// The id of the chunk set.
    #[must_use]
    pub fn chunk_set(&self) -> u64 {
        self.chunk_set
    }

    /// Number of elements.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    fn edge(&self, end: ListEnd) -> Result<List<'_>, Unreadable> {
        List::read(if end == ListEnd::Left { &self.left } else { &self.right })
    }

    fn edge_mut(&mut self, end: ListEnd) -> &mut Vec<u8> {
        if end == ListEnd::Left { &mut self.left } else { &mut self.right }
    }

    /// Visits the elements of one edge or chunk, and returns the place of the next. A place is an index and a chunk
    /// number. The first is `(0, 0)`.
    ///
    /// # Errors
    /// Fails if a chunk is unavailable.
    pub fn visit_part(
        &self,
        (index, mut number): (usize, i64),
        chunks: &mut impl ChunkAccess,
        mut visit: impl FnMut(&[u8]),
    ) -> Result<Option<(usize, i64)>, MissingChunk> {
        let (inner, cell) = (self.chunked_range()?, &mut Vec::new());
        let list = if inner.contains(&index) {
            let (passed, run) = self.runs.run_at(ListEnd::Left, index - inner.start, chunks)?;
            number = if inner.start + passed == index { run.chunks.start } else { number };
            *cell = chunks.read(number)?;
            decode_chunk(cell)?.1
        } else {
            self.edge(if index < inner.start { ListEnd::Left } else { ListEnd::Right })?
        };
        list.elements().try_for_each(|element| element.map(&mut visit))?;
        Ok(Some((index + list.count(), number.wrapping_add(1))).filter(|(next, _)| *next < self.count))
    }

    /// Returns at least the outermost `wanted` elements at `end`, or all if there are fewer.
    ///
    /// # Errors
    /// Fails if a chunk is unavailable.
    pub fn read_end(
        &mut self,
        end: ListEnd,
        wanted: usize,
        chunks: &mut impl ChunkAccess,
    ) -> Result<ListWindow, MissingChunk> {
        if self.edge(end)?.count() < wanted {
            self.widen(end, wanted, chunks)?;
        }
        let value = if end == ListEnd::Left { self.left.clone() } else { self.right.clone() };
        let hidden = self.count.saturating_sub(count_of(&value)?);
        let (before, after) = if end == ListEnd::Left { (0, hidden) } else { (hidden, 0) };
        Ok(ListWindow { value, before, after })
    }

    /// Prefetches about the chunks that `count` pops at `end` will read.
    pub fn prefetch_end(&self, end: ListEnd, count: usize, chunks: &mut impl ChunkAccess) {
        if !self.runs.is_empty()
            && let Ok((_, run)) = self.runs.run_at(end, 0, chunks)
        {
            let wanted = run.chunk_count().saturating_mul(count as u64) / run.count.max(1) as u64;
            chunks.prefetch(run.outer_chunks(end, wanted));
        }
    }

    /// Moves chunks into the edge at `end` until it has `wanted` elements, or the whole list.
    fn widen(&mut self, end: ListEnd, wanted: usize, chunks: &mut impl ChunkAccess) -> Result<(), MissingChunk> {
        let mut parts = vec![std::mem::replace(self.edge_mut(end), vec![0])];
        let mut found = count_of(&parts[0])?;
        while found < wanted {
            if self.runs.is_empty() {
                // All remaining elements are in the other edge.
                parts.push(std::mem::replace(self.edge_mut(end.opposite()), vec![0]));
                break;
            }
            let (_, run) = self.runs.run_at(end, 0, chunks)?;
            let cell = chunks.read(run.outer_chunks(end, 1).start);
            let cell = cell.inspect_err(|_| self.request_ahead(end, (0, run.clone()), wanted - found, chunks))?;
            let (_, part) = decode_chunk(&cell)?;
            self.remove_chunks(end, &run, (1, part.count()), chunks)?;
            found += part.count();
            parts.push(encode_parts(&[part]));
        }
        if end == ListEnd::Right {
            parts.reverse();
        }
        *self.edge_mut(end) = concat_encoded(&parts)?;
        Ok(())
    }

    /// Requests about as many chunks as have the next `wanted` elements. They start with `run`, which is what remains of
    /// a run after `passed` elements from `end`.
    fn request_ahead(
        &self,
        end: ListEnd,
        (mut passed, mut run): (usize, Run),
        wanted: usize,
        chunks: &mut impl ChunkAccess,
    ) {
        let until = passed.saturating_add(wanted).min(self.runs.count());
        while passed < until {
            let each = (run.count as u64 / run.chunk_count().max(1)).max(1);
            let numbers = run.outer_chunks(end, ((until - passed) as u64).div_ceil(each));
            if end == ListEnd::Left {
                chunks.request(numbers)
            } else {
                chunks.request(numbers.rev())
            }
            passed += run.count;
            let Some(Ok((_, next))) = (passed < until).then(|| self.runs.run_at(end, passed, chunks)) else { return };
            run = next;
        }
    }

    /// Deletes the outermost `count` chunks at `end`, which have `elements` and belong to `run`.
    fn remove_chunks(
        &mut self,
        end: ListEnd,
        run: &Run,
        (count, elements): (u64, usize),
        chunks: &mut impl ChunkAccess,
    ) -> Result<(), MissingChunk> {
        let (numbers, inside) = (run.outer_chunks(end, count), self.runs.count());
        let remaining = inside.checked_sub(elements).ok_or(Unreadable)?;
        // In proportion, because the chunks may not have been read. This also wears off the error of an estimate.
        self.chunk_bytes = self.chunk_bytes.map(|bytes| (bytes as u128 * remaining as u128 / inside as u128) as usize);
        numbers.clone().for_each(|number| chunks.remove(number));
        self.runs.release(numbers);
        let index = if end == ListEnd::Left { 0 } else { inside - 1 };
        self.runs.replace(index, &[run.without(end, (count, elements))], chunks)
    }

    /// Adds `elements` in new chunks at `end`.
    fn add_chunks(
        &mut self,
        end: ListEnd,
        elements: List<'_>,
        chunks: &mut impl ChunkAccess,
    ) -> Result<(), MissingChunk> {
        let (count, inside) = (elements.count(), self.runs.count());
        let outer = if inside > 0 { Some(self.runs.run_at(end, 0, chunks)?.1) } else { None };
        let position = outer.as_ref().map_or(0, |outer| match end {
            ListEnd::Left => outer.position - count as i64,
            ListEnd::Right => outer.position + outer.count as i64,
        });
        let cells = encode_chunks(elements, position, self.limits())?;
        let new = Run { chunks: self.runs.allocate(end, cells.len()), position, count };
        new.chunks.clone().zip(cells).for_each(|(number, cell)| chunks.write(number, cell));
        self.chunk_bytes = self.chunk_bytes.map(|bytes| bytes + elements.bytes());
        match (outer, end) {
            (None, _) => self.runs = RunIndex::of(new),
            (Some(outer), ListEnd::Left) => self.runs.replace(0, &[new, outer], chunks)?,
            (Some(outer), ListEnd::Right) => self.runs.replace(inside - 1, &[outer, new], chunks)?,
        }
        Ok(())
    }

    /// Replaces the edge at `end` with `elements`.
    ///
    /// # Errors
    /// Fails if an edge cannot be decoded, or a node of the index is unavailable.
    pub fn write_end(
        &mut self,
        end: ListEnd,
        elements: Vec<u8>,
        chunks: &mut impl ChunkAccess,
    ) -> Result<(), MissingChunk> {
        let (before, now) = (self.edge(end)?.count(), count_of(&elements)?);
        self.count = self.count - before + now;
        if self.limits().fits_edge((now, elements.len())) {
            *self.edge_mut(end) = elements;
            return Ok(());
        }
        let trend = if now > before { Trend::Growing } else { Trend::Shrinking };
        let (kept, rest) = split_edge((List::read(&elements)?, elements.len()), (end, trend), self.limits())?;
        *self.edge_mut(end) = kept;
        let filled = if trend == Trend::Growing { self.take_chunk_with_room(end, rest, chunks)? } else { None };
        let Some(cell) = filled else { return self.add_chunks(end, rest, chunks) };
        let part = decode_chunk(&cell)?.1;
        let both = encode_parts(&if end == ListEnd::Left { [rest, part] } else { [part, rest] });
        self.add_chunks(end, List::read(&both)?, chunks)
    }

    /// Removes and returns the outermost chunk at `end` if it has room for `more`. A chunk that is not in memory counts
    /// as full, so that a push does not wait for the disk.
    fn take_chunk_with_room(
        &mut self,
        end: ListEnd,
        more: List<'_>,
        chunks: &mut impl ChunkAccess,
    ) -> Result<Option<Vec<u8>>, MissingChunk> {
        let (limits, bytes) = (self.limits(), more.bytes());
        // A chunk is rarely smaller than what an edge spills.
        if self.runs.is_empty() || 2 * bytes > limits.chunk_bytes() || limits.are_large((more.count(), bytes)) {
            return Ok(None);
        }
        let (_, run) = self.runs.run_at(end, 0, chunks)?;
        let cell = match chunks.read(run.outer_chunks(end, 1).start) {
            Err(MissingChunk::Missing) => return Ok(None),
            cell => cell?,
        };
        let (_, part) = decode_chunk(&cell)?;
        if part.bytes() + bytes >= limits.chunk_bytes() {
            return Ok(None);
        }
        self.remove_chunks(end, &run, (1, part.count()), chunks)?;
        Ok(Some(cell))
    }

    /// Returns the range of indexes that is stored in chunks.
    fn chunked_range(&self) -> Result<Range<usize>, Unreadable> {
        Ok(self.edge(ListEnd::Left)?.count()..self.count - self.edge(ListEnd::Right)?.count())
    }

    /// Returns a window that contains the given range of indexes, and possibly neighbouring elements.
    ///
    /// # Errors
    /// Fails if a chunk is unavailable.
    pub fn read_range(&self, range: Range<usize>, chunks: &mut impl ChunkAccess) -> Result<ListWindow, MissingChunk> {
        let inner = self.chunked_range()?;
        let (mut cells, mut before) = (Vec::new(), (range.start < inner.start).then_some(0));
        let inside = range.start.max(inner.start)..range.end.min(inner.end);
        if !inside.is_empty() {
            let first = self.read_chunks(inside.start - inner.start..inside.end - inner.start, &mut cells, chunks)?;
            before.get_or_insert(inner.start + first);
        }
        let left = (range.start < inner.start).then(|| self.edge(ListEnd::Left));
        let right = (range.end > inner.end).then(|| self.edge(ListEnd::Right));
        let before = before.unwrap_or(if right.is_some() { inner.end } else { self.count });
        let parts = left.into_iter().chain(cells.iter().map(|cell| Ok(decode_chunk(cell)?.1))).chain(right);
        let value = encode_parts(&parts.collect::<Result<Vec<_>, _>>()?);
        let after = self.count.saturating_sub(before + count_of(&value)?);
        Ok(ListWindow { value, before, after })
    }

    /// Appends the chunks that have a range of the elements in chunks, and returns the index at which they start.
    fn read_chunks(
        &self,
        range: Range<usize>,
        cells: &mut Vec<Vec<u8>>,
        chunks: &mut impl ChunkAccess,
    ) -> Result<usize, MissingChunk> {
        let Located { run, number, first, offset, .. } = self.locate(range.start, chunks)?;
        let (mut run, mut index) = (run.without(ListEnd::Left, (number.abs_diff(run.chunks.start), offset)), first);
        while index < range.end {
            if run.chunks.is_empty() {
                run = self.runs.run_at(ListEnd::Left, index, chunks)?.1;
            }
            let cell = chunks
                .read(run.chunks.start)
                .inspect_err(|_| self.request_ahead(ListEnd::Left, (index, run.clone()), range.end - index, chunks))?;
            let count = decode_chunk(&cell)?.1.count();
            (run, index) = (run.without(ListEnd::Left, (1, count)), index + count);
            cells.push(cell);
        }
        Ok(first)
    }

    /// Finds the chunk of an element. `index` counts only the elements in chunks.
    fn locate(&self, index: usize, chunks: &mut impl ChunkAccess) -> Result<Located, MissingChunk> {
        let (passed, run) = self.runs.run_at(ListEnd::Left, index, chunks)?;
        let (index, mut numbers, mut range, mut guesses) = (index - passed, run.chunks.clone(), 0..run.count, 0);
        while !numbers.is_empty() {
            let count = numbers.end - numbers.start;
            let share = match guesses {
                0..INTERPOLATION_STEPS => {
                    ((index - range.start) as i128 * i128::from(count) / range.len().max(1) as i128) as i64
                }
                _ => count / 2,
            };
            let number = numbers.start + share.min(count - 1);
            let (position, part) = decode_chunk(chunks.get(number)?.ok_or(Unreadable)?)?;
            let offset = usize::try_from(position.wrapping_sub(run.position)).map_err(|_| Unreadable)?;
            let (count, bytes) = (part.count(), part.bytes());
            if index < offset {
                (numbers.end, range.end) = (number, offset);
            } else if index >= offset + count {
                (numbers.start, range.start) = (number + 1, offset + count);
            } else {
                return Ok(Located { run, number, first: passed + offset, offset, count, bytes });
            }
            guesses += 1;
        }
        Err(MissingChunk::Unreadable)
    }

    /// Keeps only the elements in a non-empty range of indexes.
    ///
    /// # Errors
    /// Fails if a chunk is unavailable.
    pub fn trim(&mut self, range: Range<usize>, chunks: &mut impl ChunkAccess) -> Result<(), MissingChunk> {
        self.discard(ListEnd::Right, self.count.saturating_sub(range.end), chunks)?;
        self.discard(ListEnd::Left, range.start, chunks)
    }

    /// Removes the outermost `count` elements at `end`. Chunks that go entirely are not read.
    fn discard(&mut self, end: ListEnd, mut count: usize, chunks: &mut impl ChunkAccess) -> Result<(), MissingChunk> {
        let in_edge = self.edge(end)?.count();
        if count > in_edge {
            self.write_end(end, vec![0], chunks)?;
            count -= in_edge;
            while count > 0 && !self.runs.is_empty() {
                let (_, run) = self.runs.run_at(end, 0, chunks)?;
                let outside = if count >= run.count {
                    (run.chunk_count(), run.count)
                } else if end == ListEnd::Left {
                    let kept = self.locate(count, chunks)?;
                    (kept.number.abs_diff(run.chunks.start), kept.offset)
                } else {
                    let kept = self.locate(self.runs.count() - count - 1, chunks)?;
                    (run.chunks.end.abs_diff(kept.number + 1), run.count.saturating_sub(kept.offset + kept.count))
                };
                if outside.1 == 0 {
                    break;
                }
                self.remove_chunks(end, &run, outside, chunks)?;
                (self.count, count) = (self.count - outside.1, count.saturating_sub(outside.1));
            }
        }
        if count == 0 {
            return Ok(());
        }
        let window = self.read_end(end, count, chunks)?.value;
        let list = List::read(&window)?;
        let rest = if end == ListEnd::Left { count..list.count() } else { 0..list.count().saturating_sub(count) };
        self.write_end(end, encode_parts(&[list.slice(rest)?]), chunks)
    }

    /// Empties the list. Its chunks become garbage.
    pub fn clear(&mut self) {
        (self.count, self.runs, self.left, self.right) = (0, RunIndex::default(), vec![0], vec![0]);
        self.chunk_bytes = self.chunk_bytes.map(|_| 0);
    }
}

fn count_of(value: &[u8]) -> Result<usize, Unreadable> {
    Ok(List::read(value)?.count())
}

fn concat_encoded(parts: &[Vec<u8>]) -> Result<Vec<u8>, Unreadable> {
    let lists = parts.iter().map(|part| List::read(part)).collect::<Result<Vec<_>, _>>()?;
    Ok(encode_parts(&lists))
}

fn encode_parts(parts: &[List<'_>]) -> Vec<u8> {
    let mut value = Vec::new();
    concat(parts, &mut value);
    value
}

/// Splits an oversized edge of `bytes` into the part that stays and the part that spills.
fn split_edge(
    (edge, bytes): (List<'_>, usize),
    (end, trend): (ListEnd, Trend),
    limits: Limits,
) -> Result<(Vec<u8>, List<'_>), Unreadable> {
    let mut count = if trend == Trend::Growing { 1 } else { limits.edge_count((edge.count(), bytes)) };
    loop {
        let (outer, rest) = match end {
            ListEnd::Left => edge.split_at(count)?,
            ListEnd::Right => edge.split_at(edge.count().saturating_sub(count)).map(|(rest, outer)| (outer, rest))?,
        };
        let kept = encode_parts(&[outer]);
        let size = (outer.count(), kept.len());
        let fits = match trend {
            Trend::Growing => kept.len() <= limits.inline_max / 2 && !limits.are_large(size),
            Trend::Shrinking => limits.fits_edge(size),
        };
        if fits || count == 0 {
            return Ok((kept, rest));
        }
        count = count * 7 / 8;
    }
}

/// Encodes one chunk with all elements of `parts`, the first of which is at `position`.
fn encode_chunk(parts: &[List<'_>], position: i64) -> Vec<u8> {
    let mut cell = vec![CHUNK_TAG];
    put_varint(&mut cell, zigzag(position));
    concat(parts, &mut cell);
    cell
}

/// Encodes `elements` into as many chunks as needed. The first element is at `position`.
fn encode_chunks(elements: List<'_>, mut position: i64, limits: Limits) -> Result<Vec<Vec<u8>>, Unreadable> {
    let (mut cells, mut gathered, mut bytes) = (Vec::new(), Vec::new(), 1);
    let mut finish = |gathered: &mut Vec<&[u8]>| {
        let mut cell = vec![CHUNK_TAG];
        put_varint(&mut cell, zigzag(position));
        position += gathered.len() as i64;
        push(List::default(), ListEnd::Right, gathered.drain(..), &mut cell);
        cells.push(cell);
    };
    for element in elements.elements() {
        let element = element?;
        let len = varint_len(element.len() as u64) + element.len();
        if !gathered.is_empty() && !limits.fits_chunk((gathered.len() + 1, bytes + len)) {
            finish(&mut gathered);
            bytes = 1;
        }
        gathered.push(element);
        bytes += len;
    }
    if !gathered.is_empty() {
        finish(&mut gathered);
    }
    Ok(cells)
}

/// Returns the position of a chunk's first element, and its elements.
fn decode_chunk(cell: &[u8]) -> Result<(i64, List<'_>), Unreadable> {
    let mut reader = Reader::new(cell);
    if reader.u8()? != CHUNK_TAG {
        return Err(Unreadable);
    }
    Ok((unzigzag(reader.varint()?), List::read(reader.rest())?))
}

fn zigzag(number: i64) -> u64 {
    (number << 1 ^ number >> 63) as u64
}

fn unzigzag(number: u64) -> i64 {
    (number >> 1) as i64 ^ -((number & 1) as i64)
}

#[cfg(test)]
mod tests;
