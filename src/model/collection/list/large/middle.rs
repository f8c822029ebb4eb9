//! Replaces, inserts and removes elements anywhere in a large list. Only the chunks that have them are rewritten.

use crate::collection::Unreadable;
use crate::collection::chunks::{ChunkAccess, MissingChunk};
use crate::collection::list::large::runs::Run;
use crate::collection::list::large::{LargeList, Located, decode_chunk, encode_chunk};
use crate::collection::list::{List, ListEnd, insert, remove_at};

impl LargeList {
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
        let chunk = self.locate(before - inner.start, chunks)?;
        self.rewrite(&chunk, List::read(&elements)?, chunks)
    }

    /// Inserts an element so that it has `index`. Implies [`LargeList::allow_index`].
    ///
    /// # Errors
    /// Fails if a chunk is unavailable, or the list is too short.
    pub fn insert(&mut self, index: usize, element: &[u8], chunks: &mut impl ChunkAccess) -> Result<(), MissingChunk> {
        self.allow_index();
        let inner = self.chunked_range()?;
        let with_element = |list: List<'_>, offset| -> Result<Vec<u8>, Unreadable> {
            let (mut value, (before, after)) = (Vec::new(), list.split_at(offset)?);
            insert(before, element, after, &mut value);
            if offset <= list.count() { Ok(value) } else { Err(Unreadable) }
        };
        if index <= inner.start || index >= inner.end {
            let (end, first) = if index <= inner.start { (ListEnd::Left, 0) } else { (ListEnd::Right, inner.end) };
            let value = with_element(self.edge(end)?, index - first)?;
            return self.write_end(end, value, chunks);
        }
        let chunk = self.locate(index - inner.start, chunks)?;
        let value = with_element(decode_chunk(&chunks.read(chunk.number)?)?.1, index - inner.start - chunk.first)?;
        self.rewrite(&chunk, List::read(&value)?, chunks)
    }

    /// Removes the elements at `indexes`, which must be ascending. Implies [`LargeList::allow_index`].
    ///
    /// # Errors
    /// Fails if a chunk is unavailable, or the list is too short.
    pub fn remove(&mut self, indexes: &[usize], chunks: &mut impl ChunkAccess) -> Result<(), MissingChunk> {
        self.allow_index();
        let inner = self.chunked_range()?;
        let (left, rest) = indexes.split_at(indexes.partition_point(|index| *index < inner.start));
        let (mut rest, right) = rest.split_at(rest.partition_point(|index| *index < inner.end));
        // From the right, so that the remaining indexes stay valid.
        while let Some(last) = rest.last() {
            let chunk = self.locate(last - inner.start, chunks);
            let chunk = chunk.inspect_err(|_| self.request_chunks_of((rest, inner.start), chunks))?;
            let (first, mut value) = (inner.start + chunk.first, Vec::new());
            let (earlier, here) = rest.split_at(rest.partition_point(|index| *index < first));
            remove_at(decode_chunk(&chunks.read(chunk.number)?)?.1, (here, first), &mut value)?;
            self.rewrite(&chunk, List::read(&value)?, chunks)?;
            rest = earlier;
        }
        for (end, indexes, first) in [(ListEnd::Left, left, 0), (ListEnd::Right, right, inner.end)] {
            if !indexes.is_empty() {
                let mut value = Vec::new();
                remove_at(self.edge(end)?, (indexes, first), &mut value)?;
                self.write_end(end, value, chunks)?;
            }
        }
        Ok(())
    }

    /// Looks for the chunks of all `indexes`, so that the missing ones are fetched together. The chunks start at the
    /// index `first`.
    fn request_chunks_of(&self, (indexes, first): (&[usize], usize), chunks: &mut impl ChunkAccess) {
        let (each, mut next) = (self.runs.count() / self.runs.chunk_count().max(1) as usize, 0);
        for index in indexes.iter().map(|index| index - first) {
            if index >= next {
                next = match self.locate(index, chunks) {
                    Ok(chunk) => chunk.first + chunk.count,
                    Err(MissingChunk::Missing) => index + each / 2,
                    Err(MissingChunk::Unreadable) => return,
                };
            }
        }
    }

    /// Replaces the elements of a chunk, which is deleted or split as needed.
    fn rewrite(
        &mut self,
        old: &Located,
        elements: List<'_>,
        chunks: &mut impl ChunkAccess,
    ) -> Result<(), MissingChunk> {
        let (mut parts, mut position) = (Vec::new(), old.run.position + old.offset as i64);
        self.halve_to_fit(elements, &mut parts)?;
        let chunks_before = old.number.abs_diff(old.run.chunks.start);
        let from_here = old.run.without(ListEnd::Left, (chunks_before, old.offset));
        let mut runs = vec![old.run.without(ListEnd::Right, (from_here.chunk_count(), from_here.count))];
        chunks.remove(old.number);
        if parts.is_empty() {
            self.runs.release(old.number..old.number + 1);
        }
        let added = self.runs.allocate(ListEnd::Right, parts.len().saturating_sub(1));
        for (number, part) in std::iter::once(old.number).chain(added).zip(&parts) {
            chunks.write(number, encode_chunk(&[*part], position));
            runs.push(Run { chunks: number..number + 1, position, count: part.count() });
            position += part.count() as i64;
        }
        self.count = self.count - old.count + elements.count();
        self.chunk_bytes = self.chunk_bytes.map(|bytes| (bytes + elements.bytes()).saturating_sub(old.bytes));
        if parts.len() == 1 && elements.count() == old.count {
            return Ok(());
        }
        runs.push(from_here.without(ListEnd::Left, (1, old.count)));
        self.runs.replace(old.first, &runs, chunks)
    }

    /// Appends the parts of `elements` that fit into one chunk each. Halves leave room for further insertions.
    fn halve_to_fit<'a>(&self, elements: List<'a>, parts: &mut Vec<List<'a>>) -> Result<(), Unreadable> {
        let (count, limits) = (elements.count(), self.limits());
        if count < 2 || !limits.has_index || limits.fits_chunk((count, elements.bytes())) {
            parts.extend((count > 0).then_some(elements));
            return Ok(());
        }
        let (front, back) = elements.split_at(count / 2)?;
        self.halve_to_fit(front, parts)?;
        self.halve_to_fit(back, parts)
    }
}
