//! Lists that are too long for one cell: an edge at each end, and between them chunks with cells of their own.
//!
//! ```text
//! varint 2 * count + 1 | edition u64 | position of the first element | first chunk, both zigzag varints | varint count of chunks
//!                      | varint length, left edge | right edge, to the end
//! a chunk: zigzag varint position of its first element | list
//! ```
//!
//! Edges and chunks are lists of the short form. What is put in or taken out at an end concerns the edge there; an edge that gets long
//! becomes a chunk but for its newest element, and the outermost chunk becomes the edge where that is empty. Positions count on from
//! end to end, so that an element is found by its place in a few looks.
//!
//! Invariant: edges are short, whatever elements are like: the key's cell is written with each change.
//! Invariant: a chunk keeps its first position and its number of elements. A list that was written anew has another edition.

mod head;

use std::ops::Range;

use crate::codec::{Reader, put_bytes, put_varint, varint_len};
use crate::collection::Unreadable;
use crate::collection::chunks::{CHUNK, Chunks, Lack};
use crate::collection::list::{End, List, join, push};
use crate::collection::long::head::{is_edge, is_short, put_head};

pub use head::{Head, Part, edition, long_count};

/// Guesses by the length of chunks before the search only halves.
const GUESSES: usize = 4;

/// A [`Head`] to be changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LongList {
    /// From what length on lists are split. Edges and chunks are half as long at most, and twice as long if they have few elements;
    /// a longer element is a chunk of its own. A list without chunks is short again at half of it.
    piece: usize,
    edition: u64,
    count: usize,
    first: i64,
    chunks: Range<i64>,
    left: Vec<u8>,
    right: Vec<u8>,
}

/// Some neighbouring elements of a long list, as a list of the short form, and how many lie before and behind them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Window {
    /// The elements.
    pub value: Vec<u8>,
    /// Those that lie before them.
    pub before: usize,
    /// Those that lie behind them.
    pub after: usize,
}

impl LongList {
    /// The edition with `elements` in it.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn split(
        (edition, piece): (u64, usize),
        elements: List<'_>,
        chunks: &mut impl Chunks,
    ) -> Result<LongList, Lack> {
        let mut whole = Vec::new();
        join(&[elements], &mut whole);
        let mut list = LongList { piece, edition, count: 0, first: 0, chunks: 0..0, left: vec![0], right: vec![0] };
        list.close(End::Right, whole, chunks)?;
        Ok(list)
    }

    /// The long list that a value holds.
    ///
    /// # Errors
    /// It is none.
    pub fn read(value: &[u8], piece: usize) -> Result<LongList, Unreadable> {
        let Head { count, edition, first, chunks, left, right } = Head::read(value)?;
        Ok(LongList { piece, edition, count, first, chunks, left: left.to_vec(), right: right.to_vec() })
    }

    /// Appends the value: short again if there is little left.
    ///
    /// # Errors
    /// An edge cannot be read.
    pub fn encode(&self, out: &mut Vec<u8>) -> Result<(), Unreadable> {
        if is_short(&self.chunks, self.left.len() + self.right.len(), self.piece) {
            join(&[self.edge(End::Left)?, self.edge(End::Right)?], out);
            return Ok(());
        }
        let LongList { edition, count, first, left, right, .. } = self;
        let (edition, count, first, chunks) = (*edition, *count, *first, self.chunks.clone());
        put_head(&Head { count, edition, first, chunks, left, right }, out);
        put_bytes(out, &self.left);
        out.extend_from_slice(&self.right);
        Ok(())
    }

    /// Number of elements.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    fn edge(&self, end: End) -> Result<List<'_>, Unreadable> {
        List::read(if end == End::Left { &self.left } else { &self.right })
    }

    /// At least the outermost `wanted` elements at an end, or all there are.
    ///
    /// # Errors
    /// A chunk cannot be had.
    pub fn open(&mut self, end: End, wanted: usize, chunks: &mut impl Chunks) -> Result<Window, Lack> {
        if self.edge(end)?.count() < wanted {
            self.widen(end, wanted, chunks)?;
        }
        let value = if end == End::Left { self.left.clone() } else { self.right.clone() };
        let hidden = self.count.saturating_sub(count_of(&value)?);
        let (before, after) = if end == End::Left { (0, hidden) } else { (hidden, 0) };
        Ok(Window { value, before, after })
    }

    /// Takes chunks into the edge at an end until it has `wanted` elements, or all there are.
    fn widen(&mut self, end: End, wanted: usize, chunks: &mut impl Chunks) -> Result<(), Lack> {
        let mut parts =
            vec![std::mem::replace(if end == End::Left { &mut self.left } else { &mut self.right }, vec![0])];
        let mut found = count_of(&parts[0])?;
        while found < wanted {
            if self.chunks.is_empty() {
                // All others lie at the other end.
                parts.push(std::mem::replace(if end == End::Left { &mut self.right } else { &mut self.left }, vec![0]));
                break;
            }
            let number = if end == End::Left { self.chunks.start } else { self.chunks.end - 1 };
            let cell = chunks.read(number).inspect_err(|_| {
                // Of those that follow about as many as are needed.
                let (inside, count) = (self.count - found.min(self.count), self.chunks.clone().count());
                let more = ((wanted - found) / (inside / count).max(1)).saturating_add(1);
                match end {
                    End::Left => chunks.expect(self.chunks.clone().take(more)),
                    End::Right => chunks.expect(self.chunks.clone().rev().take(more)),
                }
            })?;
            let (_, part) = decode(&cell)?;
            chunks.remove(number);
            if end == End::Left {
                self.chunks.start += 1
            } else {
                self.chunks.end -= 1
            }
            found += count_of(&part)?;
            parts.push(part);
        }
        if end == End::Right {
            parts.reverse();
        }
        *if end == End::Left { &mut self.left } else { &mut self.right } = joined(&parts)?;
        Ok(())
    }

    /// Puts `elements` in the place of the edge at an end.
    ///
    /// # Errors
    /// An edge cannot be read.
    pub fn close(&mut self, end: End, elements: Vec<u8>, chunks: &mut impl Chunks) -> Result<(), Lack> {
        let (before, now) = (self.edge(end)?.count(), count_of(&elements)?);
        self.count = self.count - before + now;
        if end == End::Left {
            self.first += before as i64 - now as i64;
            self.left = elements;
        } else {
            self.right = elements;
        }
        self.cut(end, chunks)
    }

    /// Makes chunks of an edge that is too long for one.
    fn cut(&mut self, end: End, chunks: &mut impl Chunks) -> Result<(), Lack> {
        let edge = self.edge(end)?;
        let bytes = if end == End::Left { self.left.len() } else { self.right.len() };
        if is_edge((edge.count(), bytes), self.piece) {
            return Ok(());
        }
        let (newest, mut rest) = match end {
            End::Left => edge.split_at(1)?,
            End::Right => edge.split_at(edge.count() - 1).map(|(rest, newest)| (newest, rest))?,
        };
        let mut kept = Vec::new();
        join(&[newest], &mut kept);
        if kept.len() > self.piece / 2 {
            (kept, rest) = (vec![0], edge);
        }
        let start = match end {
            End::Left => self.first + (edge.count() - rest.count()) as i64,
            End::Right => self.first + (self.count - edge.count()) as i64,
        };
        let cells = cells_of(rest, start, self.piece)?;
        let added = cells.len() as i64;
        let numbers = if end == End::Left { self.chunks.start - added.. } else { self.chunks.end.. };
        numbers.zip(cells).for_each(|(number, cell)| chunks.write(number, cell));
        if end == End::Left {
            (self.left, self.chunks.start) = (kept, self.chunks.start - added);
        } else {
            (self.right, self.chunks.end) = (kept, self.chunks.end + added);
        }
        Ok(())
    }

    /// Puts as many elements in the place of those that lie from `before` on, as [`LongList::part`] has shown them for one place.
    ///
    /// # Errors
    /// A chunk cannot be had.
    pub fn replace(&mut self, before: usize, elements: Vec<u8>, chunks: &mut impl Chunks) -> Result<(), Lack> {
        let inner = self.inner()?;
        if before < inner.start {
            return self.close(End::Left, elements, chunks);
        } else if before >= inner.end {
            return self.close(End::Right, elements, chunks);
        }
        let number = self.find(before, &inner, chunks)?;
        let mut cell = vec![CHUNK];
        put_varint(&mut cell, zigzag(self.first + before as i64));
        cell.extend_from_slice(&elements);
        chunks.remove(number);
        chunks.write(number, cell);
        Ok(())
    }

    /// The places that chunks have.
    fn inner(&self) -> Result<Range<usize>, Unreadable> {
        Ok(self.edge(End::Left)?.count()..self.count - self.edge(End::Right)?.count())
    }

    /// The elements in `places`, with some beside them.
    ///
    /// # Errors
    /// A chunk cannot be had.
    pub fn part(&self, places: Range<usize>, chunks: &mut impl Chunks) -> Result<Window, Lack> {
        let inner = self.inner()?;
        let (mut parts, mut before, mut found) = (Vec::new(), None, 0);
        let mut take = |place: usize, part: Vec<u8>| {
            before.get_or_insert(place);
            found = place + count_of(&part)?;
            parts.push(part);
            Ok::<usize, Lack>(found)
        };
        if places.start < inner.start {
            take(0, self.left.clone())?;
        }
        if places.start < inner.end && places.end > inner.start {
            let mut place = places.start.max(inner.start);
            let mut number = self.find(place, &inner, chunks)?;
            while place < places.end.min(inner.end) {
                let cell = chunks.read(number).inspect_err(|_| {
                    // Of those that follow about as many as are needed.
                    let each = (inner.len() / self.chunks.clone().count().max(1)).max(1);
                    let more = ((places.end.min(inner.end) - place) / each) as i64 + 1;
                    chunks.expect(number + 1..self.chunks.end.min(number.saturating_add(more)));
                })?;
                let (position, part) = decode(&cell)?;
                place = take((position - self.first) as usize, part)?;
                number += 1;
            }
        }
        if places.end > inner.end {
            take(inner.end, self.right.clone())?;
        }
        let (value, before) = (joined(&parts)?, before.unwrap_or(self.count));
        let after = self.count.saturating_sub(before + count_of(&value)?);
        Ok(Window { value, before, after })
    }

    /// The chunk in which the element at `place` lies; `inner` are the places that chunks have.
    fn find(&self, place: usize, inner: &Range<usize>, chunks: &mut impl Chunks) -> Result<i64, Lack> {
        let (mut numbers, mut places) = (self.chunks.clone(), inner.clone());
        for guess in 0.. {
            let count = numbers.end - numbers.start;
            if place <= places.start || count <= 1 {
                break;
            }
            let share = match guess {
                0..GUESSES => ((place - places.start) as i128 * i128::from(count) / places.len().max(1) as i128) as i64,
                _ => count / 2,
            };
            let number = numbers.start + share.min(count - 1);
            let (position, part) = decode(&chunks.read(number)?)?;
            let start = (position - self.first) as usize;
            let end = start + count_of(&part)?;
            if place < start {
                (numbers.end, places.end) = (number, start);
            } else if place >= end {
                (numbers.start, places.start) = (number + 1, end);
            } else {
                return Ok(number);
            }
        }
        Ok(numbers.start)
    }

    /// Leaves only the elements in `places`, of which there is one at least.
    ///
    /// # Errors
    /// A chunk cannot be had.
    pub fn keep(&mut self, places: Range<usize>, chunks: &mut impl Chunks) -> Result<(), Lack> {
        let inner = self.inner()?;
        // The chunks at both borders become the edges; where both are one, the left.
        let left = if places.start < inner.start { None } else { Some(self.find(places.start, &inner, chunks)?) };
        let right = if places.end > inner.end { None } else { Some(self.find(places.end - 1, &inner, chunks)?) };
        let window = |border: Range<usize>, list: &LongList, chunks: &mut _| -> Result<Vec<u8>, Lack> {
            let Window { value, before, .. } = list.part(border.clone(), chunks)?;
            let mut cut = Vec::new();
            join(&[List::read(&value)?.part(border.start - before..border.end - before)?], &mut cut);
            Ok(cut)
        };
        let start = match left {
            _ if places.start >= inner.end => self.chunks.end,
            Some(number) => number + 1,
            None => self.chunks.start,
        };
        let end = match right {
            _ if places.end <= inner.start => self.chunks.start,
            Some(number) => number,
            None => self.chunks.end,
        };
        let (old, now) = (self.chunks.clone(), start..end.max(start));
        if now.is_empty() {
            // What is left lies in two parts that touch.
            let rest = window(places.clone(), self, chunks)?;
            (self.left, self.right) = (rest, vec![0]);
        } else {
            let first = match left {
                Some(_) => self.place_of(now.start, chunks)?,
                None => inner.start,
            };
            let last = match right {
                Some(number) => self.place_of(number, chunks)?,
                None => inner.end,
            };
            let (left, right) = (window(places.start..first, self, chunks)?, window(last..places.end, self, chunks)?);
            (self.left, self.right) = (left, right);
        }
        old.filter(|number| !now.contains(number)).for_each(|number| chunks.remove(number));
        self.chunks = if now.is_empty() { 0..0 } else { now };
        self.first += places.start as i64;
        self.count = places.len();
        self.cut(End::Left, chunks)?;
        self.cut(End::Right, chunks)
    }

    /// Leaves nothing; what there was is garbage.
    pub fn clear(&mut self) {
        (self.count, self.chunks, self.left, self.right) = (0, 0..0, vec![0], vec![0]);
    }

    fn place_of(&self, number: i64, chunks: &mut impl Chunks) -> Result<usize, Lack> {
        Ok((decode(&chunks.read(number)?)?.0 - self.first) as usize)
    }
}

fn count_of(value: &[u8]) -> Result<usize, Unreadable> {
    Ok(List::read(value)?.count())
}

fn joined(parts: &[Vec<u8>]) -> Result<Vec<u8>, Unreadable> {
    let lists = parts.iter().map(|part| List::read(part)).collect::<Result<Vec<_>, _>>()?;
    let mut value = Vec::new();
    join(&lists, &mut value);
    Ok(value)
}

/// The cells of chunks that have all of `elements`, the first of which is at `position`. Each can become an edge as it is.
fn cells_of(elements: List<'_>, mut position: i64, piece: usize) -> Result<Vec<Vec<u8>>, Unreadable> {
    let (mut cells, mut gathered, mut bytes) = (Vec::new(), Vec::new(), 1);
    let mut finish = |gathered: &mut Vec<&[u8]>| {
        let mut cell = vec![CHUNK];
        put_varint(&mut cell, zigzag(position));
        position += gathered.len() as i64;
        push(List::default(), End::Right, gathered.drain(..), &mut cell);
        cells.push(cell);
    };
    for element in elements.elements() {
        let element = element?;
        let len = varint_len(element.len() as u64) + element.len();
        if !gathered.is_empty() && !is_edge((gathered.len() + 1, bytes + len), piece) {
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

/// The position of a chunk's first element, and its elements.
fn decode(cell: &[u8]) -> Result<(i64, Vec<u8>), Unreadable> {
    let mut reader = Reader::new(cell);
    if reader.u8()? != CHUNK {
        return Err(Unreadable);
    }
    Ok((unzigzag(reader.varint()?), reader.rest().to_vec()))
}

fn zigzag(number: i64) -> u64 {
    (number << 1 ^ number >> 63) as u64
}

fn unzigzag(number: u64) -> i64 {
    (number >> 1) as i64 ^ -((number & 1) as i64)
}

#[cfg(test)]
mod tests;
