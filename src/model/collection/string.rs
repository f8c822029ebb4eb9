//! A string that is stored in chunks, so that an edit writes only the chunks that it touches.
//!
//! ```text
//! header    1 | chunk set u64 | length, varint
//! chunk n   0x80 | the 4,000 bytes from offset 4,000 * n, or the rest of the string
//! ```
//!
//! Invariant: every chunk up to the length exists, even if it is all zeros, so a lost chunk is an error.

use std::ops::Range;

use annulus_base::codec::{Reader, put_u64, put_varint};

use crate::collection::Unreadable;
use crate::collection::chunks::{CHUNK_TAG, ChunkAccess, MissingChunk};
use crate::collection::map::large::LARGE_TAG;

/// With a short key, a chunk fits an allocation of 4 KB.
const CHUNK_BYTES: usize = 4000;
/// A longer string is stored whole, because one transaction must be able to read or write all chunks.
pub const MAX_CHUNKED_BYTES: usize = 32 << 20;

/// The header of a chunked string.
#[derive(Clone, Copy, Debug)]
pub struct ChunkedString {
    chunk_set: u64,
    len: usize,
}

impl ChunkedString {
    /// Decodes a header.
    ///
    /// # Errors
    /// Fails if it is invalid.
    pub fn read(header: &[u8]) -> Result<ChunkedString, Unreadable> {
        let mut reader = Reader::new(header.strip_prefix(&[LARGE_TAG]).ok_or(Unreadable)?);
        let chunk_set = reader.u64()?;
        let len = usize::try_from(reader.varint()?).ok().filter(|len| *len <= MAX_CHUNKED_BYTES).ok_or(Unreadable)?;
        Ok(ChunkedString { chunk_set, len })
    }

    /// Writes `value` to an empty chunk set.
    ///
    /// # Errors
    /// Fails if it is too long.
    pub fn split(chunk_set: u64, value: &[u8], chunks: &mut impl ChunkAccess) -> Result<ChunkedString, MissingChunk> {
        let mut string = ChunkedString { chunk_set, len: 0 };
        string.overwrite(0, value, chunks)?;
        Ok(string)
    }

    /// Appends the header.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(LARGE_TAG);
        put_u64(out, self.chunk_set);
        put_varint(out, self.len as u64);
    }

    /// The length of the string.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.len
    }

    /// The number of chunks. They are numbered from 0.
    #[must_use]
    pub fn chunk_count(&self) -> u64 {
        self.len.div_ceil(CHUNK_BYTES) as u64
    }

    /// Returns the bytes in `range`, as far as the string has them.
    ///
    /// # Errors
    /// Fails if a chunk is unavailable.
    pub fn slice(&self, range: Range<usize>, chunks: &mut impl ChunkAccess) -> Result<Vec<u8>, MissingChunk> {
        let range = range.start..range.end.min(self.len);
        let numbers = chunk_numbers(&range);
        let mut out = Vec::with_capacity(range.len());
        for number in numbers.clone() {
            match self.cell(number, chunks) {
                Ok(cell) => out.extend_from_slice(&cell[1..][within_chunk(&range, number)]),
                Err(MissingChunk::Missing) => {
                    chunks.request(numbers.map(|number| number as i64));
                    return Err(MissingChunk::Missing);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(out)
    }

    /// Writes `bytes` at `offset`, and pads the string with zeros up to there.
    ///
    /// # Errors
    /// Fails if a chunk is unavailable, or the result is too long.
    pub fn overwrite(
        &mut self,
        offset: usize,
        bytes: &[u8],
        chunks: &mut impl ChunkAccess,
    ) -> Result<(), MissingChunk> {
        let written = offset..checked_end(offset, bytes)?;
        let mut rest = bytes;
        for number in chunk_numbers(&(offset.min(self.len)..written.end)) {
            let target = within_chunk(&written, number);
            let exists = number * CHUNK_BYTES < self.len;
            let mut cell = if exists && target.len() < CHUNK_BYTES {
                self.cell(number, chunks)?.to_vec()
            } else {
                vec![CHUNK_TAG]
            };
            cell.resize(cell.len().max(1 + target.end), 0);
            let (part, after) = rest.split_at(target.len());
            cell[1..][target].copy_from_slice(part);
            rest = after;
            if exists {
                chunks.replace(number as i64, cell);
            } else {
                chunks.write(number as i64, cell);
            }
        }
        self.len = self.len.max(written.end);
        Ok(())
    }

    /// Announces the chunks that [`ChunkedString::overwrite`] would read.
    pub fn request_for_overwrite(&self, offset: usize, bytes: &[u8], chunks: &mut impl ChunkAccess) {
        let ends = [offset, offset.saturating_add(bytes.len().saturating_sub(1))];
        chunks.request(ends.into_iter().map(|end| (end.min(self.len.saturating_sub(1)) / CHUNK_BYTES) as i64));
    }

    fn cell<'c>(&self, number: usize, chunks: &'c mut impl ChunkAccess) -> Result<&'c [u8], MissingChunk> {
        let cell = chunks.get(number as i64)?.ok_or(Unreadable)?;
        let is_valid = cell.len() == 1 + within_chunk(&(0..self.len), number).len();
        if is_valid { Ok(cell) } else { Err(MissingChunk::Unreadable) }
    }
}

/// Like [`ChunkedString::overwrite`], for a whole string.
pub fn overwrite(value: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    let end = offset + bytes.len();
    value.resize(value.len().max(end), 0);
    value[offset..end].copy_from_slice(bytes);
}

/// Returns the end of `bytes` at `offset`, if a chunked string may be that long.
fn checked_end(offset: usize, bytes: &[u8]) -> Result<usize, Unreadable> {
    offset.checked_add(bytes.len()).filter(|end| *end <= MAX_CHUNKED_BYTES).ok_or(Unreadable)
}

fn chunk_numbers(range: &Range<usize>) -> Range<usize> {
    if range.is_empty() { 0..0 } else { range.start / CHUNK_BYTES..range.end.div_ceil(CHUNK_BYTES) }
}

/// Clamps a range of the string to one chunk, and makes it relative to that.
fn within_chunk(range: &Range<usize>, number: usize) -> Range<usize> {
    let relative = |offset: usize| offset.saturating_sub(number * CHUNK_BYTES).min(CHUNK_BYTES);
    relative(range.start)..relative(range.end)
}

#[cfg(test)]
mod tests {
    use annulus_base::codec::Reader;

    use super::{ChunkedString, MAX_CHUNKED_BYTES, overwrite};
    use crate::collection::chunks::tests::MemoryChunks;
    use crate::collection::edits::CollectionEdit;

    /// One encoding per line: a name, a space and the bytes in hex.
    const GOLDEN: &str = include_str!("../../../tests/data/chunked-string-1.txt");
    const EDGES: [usize; 7] = [0, 1, 3999, 4000, 4001, 8000, 12_345];

    #[test]
    fn edits_and_slices_match_a_whole_string() {
        let pairs = || EDGES.into_iter().flat_map(|one| EDGES.map(|other| (one, other)));
        let pattern: Vec<u8> = (1..=251).cycle().take(13_000).collect();
        for len in EDGES {
            for (offset, count) in pairs() {
                let chunks = &mut MemoryChunks::default();
                let mut whole = pattern[7..][..len].to_vec();
                let mut string = ChunkedString::split(1, &whole, chunks).unwrap();
                string.overwrite(offset, &pattern[..count], chunks).unwrap();
                overwrite(&mut whole, offset, &pattern[..count]);
                for (start, end) in pairs().chain([(0, usize::MAX)]) {
                    let expected = whole.get(start..end.min(whole.len())).unwrap_or_default();
                    assert!(string.slice(start..end, chunks).unwrap() == expected, "{len} {offset} {count}");
                }
            }
        }
    }

    fn golden(name: &str) -> Vec<u8> {
        let hex = GOLDEN.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim();
        (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
    }

    #[test]
    fn encodings_match_the_golden_file() {
        let chunks = &mut MemoryChunks::default();
        let mut string = ChunkedString::split(9, &[7; 4001], chunks).unwrap();
        string.overwrite(4002, b"hi", chunks).unwrap();
        assert_eq!(chunks.0[&1], golden("chunk-1"));

        let mut header = Vec::new();
        string.encode(&mut header);
        assert!(golden("record").ends_with(&header));
        let end = ChunkedString::read(&header).unwrap().slice(3999..5000, chunks).unwrap();
        assert_eq!(end, [7, 7, 0, b'h', b'i']);

        let mut encoded = Vec::new();
        let edit = CollectionEdit::Overwrite(4002, b"hi");
        edit.encode(&mut encoded);
        assert_eq!(encoded, golden("edit"));
        assert_eq!(CollectionEdit::decode(&mut Reader::new(&encoded)).unwrap(), edit);
    }

    #[test]
    fn damage_is_an_error() {
        let chunks = &mut MemoryChunks::default();
        let mut string = ChunkedString::split(9, &[7; 4001], chunks).unwrap();
        chunks.0.remove(&1);
        chunks.0.insert(0, vec![0x80, 7]);
        assert!(string.slice(0..1, chunks).is_err() && string.slice(4000..4001, chunks).is_err());
        assert!(string.overwrite(MAX_CHUNKED_BYTES, b"x", chunks).is_err());
    }
}
