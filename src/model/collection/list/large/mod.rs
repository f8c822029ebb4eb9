//! Large lists: an inline *edge* at each end, stored in the key's cell, and a sequence of chunks between them.
//!
//! ```text
//! varint 2 * count + 1 | chunk set id u64 | position of the first element | first chunk, both zigzag varints
//!                      | varint count of chunks | varint length, left edge | right edge, to the end
//! a chunk: zigzag varint position of its first element | list
//! ```
//!
//! Edges and chunks are inline lists. A push or pop changes only the edge at that end. An edge that grows too large
//! keeps its newest element, and the others fill up the outermost chunk or become a new one. An empty edge takes the
//! outer elements of that chunk. Positions are numbered continuously from end to end, so an element is found by index
//! in a few lookups.
//!
//! Invariant: edges are small whatever the size of the elements, because every change rewrites the key's cell.
//! Invariant: only the outermost chunks gain or lose elements. A list that is rewritten gets a new chunk set.

mod head;

use std::ops::Range;

use annulus_base::codec::{Reader, put_bytes, put_varint, varint_len};

use crate::collection::Unreadable;
use crate::collection::chunks::{CHUNK_TAG, ChunkAccess, MissingChunk};
use crate::collection::list::large::head::{chunk_bytes, edge_count, fits_chunk, fits_edge, fits_inline, put_head};
use crate::collection::list::{List, ListEnd, concat, push};

pub use head::{EdgeWindow, ListHead};
pub(crate) use head::{large_list_len, list_chunk_set};

/// The number of interpolation steps before the chunk search falls back to bisection.
const INTERPOLATION_STEPS: usize = 4;
/// The approximate size of a chunk's header.
const POSITION_BYTES: usize = 8;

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
    first: i64,
    chunks: Range<i64>,
    left: Vec<u8>,
    right: Vec<u8>,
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
        let mut list =
            LargeList { inline_max, chunk_set, count: 0, first: 0, chunks: 0..0, left: vec![0], right: vec![0] };
        list.write_end(ListEnd::Right, whole, chunks)?;
        Ok(list)
    }

    /// Decodes the value in the key's cell.
    ///
    /// # Errors
    /// Fails if it is not a large list.
    pub fn read(value: &[u8], inline_max: usize) -> Result<LargeList, Unreadable> {
        let ListHead { count, chunk_set, first, chunks, left, right } = ListHead::read(value)?;
        Ok(LargeList { inline_max, chunk_set, count, first, chunks, left: left.to_vec(), right: right.to_vec() })
    }

    /// Appends the value for the key's cell, as an inline list if it has become small.
    ///
    /// # Errors
    /// Fails if an edge cannot be decoded.
    pub fn encode(&self, out: &mut Vec<u8>) -> Result<(), Unreadable> {
        if fits_inline(&self.chunks, self.left.len() + self.right.len(), self.inline_max) {
            concat(&[self.edge(ListEnd::Left)?, self.edge(ListEnd::Right)?], out);
            return Ok(());
        }
        let LargeList { chunk_set, count, first, left, right, .. } = self;
        let (chunk_set, count, first, chunks) = (*chunk_set, *count, *first, self.chunks.clone());
        put_head(&ListHead { count, chunk_set, first, chunks, left, right }, out);
        put_bytes(out, &self.left);
        out.extend_from_slice(&self.right);
        Ok(())
    }

    /// Number of elements.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    fn edge(&self, end: ListEnd) -> Result<List<'_>, Unreadable> {
        List::read(if end == ListEnd::Left { &self.left } else { &self.right })
    }

    /// Visits the elements of one part, and returns the number of the next. The parts are the left edge, which is 0, the
    /// chunks and the right edge.
    ///
    /// # Errors
    /// Fails if a chunk is unavailable.
    pub fn visit_part(
        &self,
        part: u32,
        chunks: &mut impl ChunkAccess,
        mut visit: impl FnMut(&[u8]),
    ) -> Result<Option<u32>, MissingChunk> {
        let number = self.chunks.start + i64::from(part) - 1;
        let cell = if self.chunks.contains(&number) { Some(chunks.read(number)?) } else { None };
        let (list, next) = match &cell {
            Some(cell) => (decode_chunk(cell)?.1, part.checked_add(1)),
            None if part == 0 => (self.edge(ListEnd::Left)?, Some(1)),
            None => (self.edge(ListEnd::Right)?, None),
        };
        list.elements().try_for_each(|element| element.map(&mut visit))?;
        Ok(next)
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

    /// Moves chunks into the edge at `end` until it has `wanted` elements, or the whole list.
    fn widen(&mut self, end: ListEnd, wanted: usize, chunks: &mut impl ChunkAccess) -> Result<(), MissingChunk> {
        let mut parts =
            vec![std::mem::replace(if end == ListEnd::Left { &mut self.left } else { &mut self.right }, vec![0])];
        let mut found = count_of(&parts[0])?;
        while found < wanted {
            if self.chunks.is_empty() {
                // All remaining elements are in the other edge.
                parts.push(std::mem::replace(
                    if end == ListEnd::Left { &mut self.right } else { &mut self.left },
                    vec![0],
                ));
                break;
            }
            let number = self.outermost(end);
            let cell = chunks.read(number).inspect_err(|_| {
                // Request about as many of the following chunks as are needed.
                let (inside, count) = (self.count - found.min(self.count), self.chunks.clone().count());
                let more = ((wanted - found) / (inside / count).max(1)).saturating_add(1);
                match end {
                    ListEnd::Left => chunks.request(self.chunks.clone().take(more)),
                    ListEnd::Right => chunks.request(self.chunks.clone().rev().take(more)),
                }
            })?;
            let (_, part) = decode_chunk(&cell)?;
            chunks.remove(number);
            if end == ListEnd::Left {
                self.chunks.start += 1
            } else {
                self.chunks.end -= 1
            }
            found += part.count();
            parts.push(encode_parts(&[part]));
        }
        if end == ListEnd::Right {
            parts.reverse();
        }
        *if end == ListEnd::Left { &mut self.left } else { &mut self.right } = concat_encoded(&parts)?;
        Ok(())
    }

    /// Replaces the edge at `end` with `elements`.
    ///
    /// # Errors
    /// Fails if an edge cannot be decoded.
    pub fn write_end(
        &mut self,
        end: ListEnd,
        elements: Vec<u8>,
        chunks: &mut impl ChunkAccess,
    ) -> Result<(), MissingChunk> {
        let (before, now) = (self.edge(end)?.count(), count_of(&elements)?);
        self.count = self.count - before + now;
        if end == ListEnd::Left {
            self.first += before as i64 - now as i64;
            self.left = elements;
        } else {
            self.right = elements;
        }
        self.spill_edge(end, if now > before { Trend::Growing } else { Trend::Shrinking }, chunks)
    }

    /// Moves the excess of an oversized edge into chunks.
    fn spill_edge(&mut self, end: ListEnd, trend: Trend, chunks: &mut impl ChunkAccess) -> Result<(), MissingChunk> {
        let value = if end == ListEnd::Left { &self.left } else { &self.right };
        let edge = List::read(value)?;
        if fits_edge((edge.count(), value.len()), self.inline_max) {
            return Ok(());
        }
        let (kept, rest) = split_edge((edge, value.len()), (end, trend), self.inline_max)?;
        let mut start = match end {
            ListEnd::Left => self.first + (edge.count() - rest.count()) as i64,
            ListEnd::Right => self.first + (self.count - edge.count()) as i64,
        };
        let bytes = value.len().saturating_sub(kept.len());
        let filled = if trend == Trend::Growing { self.chunk_with_room(end, bytes, chunks)? } else { None };
        let cells = match filled {
            None => encode_chunks(rest, start, self.inline_max)?,
            Some(cell) => {
                let (_, part) = decode_chunk(&cell)?;
                chunks.remove(self.outermost(end));
                if end == ListEnd::Left {
                    self.chunks.start += 1;
                    vec![encode_chunk(&[rest, part], start)]
                } else {
                    self.chunks.end -= 1;
                    start -= part.count() as i64;
                    vec![encode_chunk(&[part, rest], start)]
                }
            }
        };
        let added = cells.len() as i64;
        let numbers = if end == ListEnd::Left { self.chunks.start - added.. } else { self.chunks.end.. };
        numbers.zip(cells).for_each(|(number, cell)| chunks.write(number, cell));
        if end == ListEnd::Left {
            (self.left, self.chunks.start) = (kept, self.chunks.start - added);
        } else {
            (self.right, self.chunks.end) = (kept, self.chunks.end + added);
        }
        Ok(())
    }

    /// Returns the outermost chunk at `end` if it has room for `bytes` more. A chunk that is not in memory counts as
    /// full, so that a push never waits for the disk.
    fn chunk_with_room(
        &self,
        end: ListEnd,
        bytes: usize,
        chunks: &mut impl ChunkAccess,
    ) -> Result<Option<Vec<u8>>, MissingChunk> {
        // A chunk is rarely smaller than what an edge spills.
        if self.chunks.is_empty() || 2 * bytes > chunk_bytes(self.inline_max) {
            return Ok(None);
        }
        match chunks.read(self.outermost(end)) {
            Ok(cell) => {
                Ok(Some(cell).filter(|cell| cell.len() + bytes <= chunk_bytes(self.inline_max) + POSITION_BYTES))
            }
            Err(MissingChunk::Missing) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the number of the outermost chunk at `end`. The list must have chunks.
    fn outermost(&self, end: ListEnd) -> i64 {
        if end == ListEnd::Left { self.chunks.start } else { self.chunks.end - 1 }
    }

    /// Replaces the window that [`LargeList::read_range`] returned for a single index, which starts at `before`, with
    /// equally many elements.
    ///
    /// # Errors
    /// Fails if a chunk is unavailable.
    pub fn replace(
        &mut self,
        before: usize,
        elements: Vec<u8>,
        chunks: &mut impl ChunkAccess,
    ) -> Result<(), MissingChunk> {
        let inner = self.chunked_range()?;
        if before < inner.start {
            return self.write_end(ListEnd::Left, elements, chunks);
        } else if before >= inner.end {
            return self.write_end(ListEnd::Right, elements, chunks);
        }
        let number = self.find_chunk(before, &inner, chunks)?;
        chunks.replace(number, encode_chunk(&[List::read(&elements)?], self.first + before as i64));
        Ok(())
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
        if range.start < inner.end && range.end > inner.start {
            let mut index = range.start.max(inner.start);
            let mut number = self.find_chunk(index, &inner, chunks)?;
            while index < range.end.min(inner.end) {
                let cell = chunks.read(number).inspect_err(|_| {
                    // Request about as many of the following chunks as are needed.
                    let each = (inner.len() / self.chunks.clone().count().max(1)).max(1);
                    let more = ((range.end.min(inner.end) - index) / each) as i64 + 1;
                    chunks.request(number + 1..self.chunks.end.min(number.saturating_add(more)));
                })?;
                let (position, part) = decode_chunk(&cell)?;
                let start = (position - self.first) as usize;
                before.get_or_insert(start);
                (index, number) = (start + part.count(), number + 1);
                cells.push(cell);
            }
        }
        let left = (range.start < inner.start).then(|| self.edge(ListEnd::Left));
        let right = (range.end > inner.end).then(|| self.edge(ListEnd::Right));
        let before = before.unwrap_or(if right.is_some() { inner.end } else { self.count });
        let parts = left.into_iter().chain(cells.iter().map(|cell| Ok(decode_chunk(cell)?.1))).chain(right);
        let value = encode_parts(&parts.collect::<Result<Vec<_>, _>>()?);
        let after = self.count.saturating_sub(before + count_of(&value)?);
        Ok(ListWindow { value, before, after })
    }

    /// Returns the number of the chunk that contains an index. `inner` is the range of indexes stored in chunks.
    fn find_chunk(
        &self,
        index: usize,
        inner: &Range<usize>,
        chunks: &mut impl ChunkAccess,
    ) -> Result<i64, MissingChunk> {
        let (mut numbers, mut range) = (self.chunks.clone(), inner.clone());
        for guess in 0.. {
            let count = numbers.end - numbers.start;
            if index <= range.start || count <= 1 {
                break;
            }
            let share = match guess {
                0..INTERPOLATION_STEPS => {
                    ((index - range.start) as i128 * i128::from(count) / range.len().max(1) as i128) as i64
                }
                _ => count / 2,
            };
            let number = numbers.start + share.min(count - 1);
            let (position, part) = decode_chunk(chunks.get(number)?.ok_or(Unreadable)?)?;
            let start = (position - self.first) as usize;
            let end = start + part.count();
            if index < start {
                (numbers.end, range.end) = (number, start);
            } else if index >= end {
                (numbers.start, range.start) = (number + 1, end);
            } else {
                return Ok(number);
            }
        }
        Ok(numbers.start)
    }

    /// Keeps only the elements in a non-empty range of indexes.
    ///
    /// # Errors
    /// Fails if a chunk is unavailable.
    pub fn trim(&mut self, range: Range<usize>, chunks: &mut impl ChunkAccess) -> Result<(), MissingChunk> {
        let inner = self.chunked_range()?;
        // The chunks at the two boundaries become the edges. If they are the same chunk, it becomes the left edge.
        let left = if range.start < inner.start { None } else { Some(self.find_chunk(range.start, &inner, chunks)?) };
        let right = if range.end > inner.end { None } else { Some(self.find_chunk(range.end - 1, &inner, chunks)?) };
        let window = |border: Range<usize>, list: &LargeList, chunks: &mut _| -> Result<Vec<u8>, MissingChunk> {
            let ListWindow { value, before, .. } = list.read_range(border.clone(), chunks)?;
            let mut cut = Vec::new();
            concat(&[List::read(&value)?.slice(border.start - before..border.end - before)?], &mut cut);
            Ok(cut)
        };
        let start = match left {
            _ if range.start >= inner.end => self.chunks.end,
            Some(number) => number + 1,
            None => self.chunks.start,
        };
        let end = match right {
            _ if range.end <= inner.start => self.chunks.start,
            Some(number) => number,
            None => self.chunks.end,
        };
        let (old, now) = (self.chunks.clone(), start..end.max(start));
        if now.is_empty() {
            // The remaining elements lie in two adjacent parts.
            let rest = window(range.clone(), self, chunks)?;
            (self.left, self.right) = (rest, vec![0]);
        } else {
            let first = match left {
                Some(_) => self.first_index_of(now.start, chunks)?,
                None => inner.start,
            };
            let last = match right {
                Some(number) => self.first_index_of(number, chunks)?,
                None => inner.end,
            };
            let (left, right) = (window(range.start..first, self, chunks)?, window(last..range.end, self, chunks)?);
            (self.left, self.right) = (left, right);
        }
        old.filter(|number| !now.contains(number)).for_each(|number| chunks.remove(number));
        self.chunks = if now.is_empty() { 0..0 } else { now };
        self.first += range.start as i64;
        self.count = range.len();
        self.spill_edge(ListEnd::Left, Trend::Shrinking, chunks)?;
        self.spill_edge(ListEnd::Right, Trend::Shrinking, chunks)
    }

    /// Empties the list. Its chunks become garbage.
    pub fn clear(&mut self) {
        (self.count, self.chunks, self.left, self.right) = (0, 0..0, vec![0], vec![0]);
    }

    fn first_index_of(&self, number: i64, chunks: &mut impl ChunkAccess) -> Result<usize, MissingChunk> {
        Ok((decode_chunk(&chunks.read(number)?)?.0 - self.first) as usize)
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
    inline_max: usize,
) -> Result<(Vec<u8>, List<'_>), Unreadable> {
    let mut count = if trend == Trend::Growing { 1 } else { edge_count((edge.count(), bytes), inline_max) };
    loop {
        let (outer, rest) = match end {
            ListEnd::Left => edge.split_at(count)?,
            ListEnd::Right => edge.split_at(edge.count().saturating_sub(count)).map(|(rest, outer)| (outer, rest))?,
        };
        let kept = encode_parts(&[outer]);
        let fits = match trend {
            Trend::Growing => kept.len() <= inline_max / 2,
            Trend::Shrinking => fits_edge((outer.count(), kept.len()), inline_max),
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
fn encode_chunks(elements: List<'_>, mut position: i64, inline_max: usize) -> Result<Vec<Vec<u8>>, Unreadable> {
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
        if !gathered.is_empty() && !fits_chunk((gathered.len() + 1, bytes + len), inline_max) {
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
