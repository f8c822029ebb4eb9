//! A string that is stored in chunks, so that an edit writes only the chunks that it touches.
//!
//! ```text
//! header      1 | chunk set u64 | length, varint
//! if sparse   .. | varints: leading chunks that all exist, chunks in all | one bit for each directory that exists
//! chunk n     0x80 | the 4,000 bytes from offset 4,000 * n, or the rest of the string
//! chunk -1-d  0x80 | a directory: one bit for each of the 1,024 chunks from 1,024 * d, set if it exists
//! ```
//!
//! Invariant: a chunk reads as zeros only if the header or a directory says that it does not exist, so a lost one is an error.

use std::ops::Range;

use annulus_base::codec::{Reader, put_u64, put_varint};

use crate::collection::Unreadable;
use crate::collection::chunks::{CHUNK_TAG, ChunkAccess, MissingChunk};
use crate::collection::map::large::LARGE_TAG;

/// With a short key, a chunk fits an allocation of 4 KB.
pub const CHUNK_BYTES: usize = 4000;
/// The longest string, as in Redis.
pub const MAX_STRING_BYTES: usize = 512 << 20;
/// The longest string that is split or joined in one transaction. Release 0.3.0 reads no longer chunked string.
pub const MAX_SPLIT_BYTES: usize = 32 << 20;
const DIRECTORY_CHUNKS: usize = 1024;
const DIRECTORIES: usize = MAX_STRING_BYTES.div_ceil(CHUNK_BYTES * DIRECTORY_CHUNKS);

/// The header of a chunked string.
#[derive(Clone, Copy, Debug)]
pub struct ChunkedString {
    chunk_set: u64,
    len: usize,
    sparse: Option<Sparse>,
}

/// Which chunks exist, in a string that has had a gap.
#[derive(Clone, Copy, Debug)]
struct Sparse {
    /// The chunks below this number need no directory.
    dense: usize,
    stored: usize,
    directories: [u8; DIRECTORIES.div_ceil(8)],
}

impl ChunkedString {
    /// Decodes a header.
    ///
    /// # Errors
    /// Fails if it is invalid.
    pub fn read(header: &[u8]) -> Result<ChunkedString, Unreadable> {
        let mut reader = Reader::new(header.strip_prefix(&[LARGE_TAG]).ok_or(Unreadable)?);
        let size = |number| usize::try_from(number).ok().filter(|size| *size <= MAX_STRING_BYTES).ok_or(Unreadable);
        let mut string = ChunkedString::of_full_set(reader.u64()?, size(reader.varint()?)?);
        if !reader.is_empty() {
            let (dense, stored) = (size(reader.varint()?)?, size(reader.varint()?)?);
            let directories = reader.rest().try_into().map_err(|_| Unreadable)?;
            string.sparse = Some(Sparse { dense, stored, directories });
        }
        Ok(string)
    }

    /// The string of `len` bytes in a chunk set that has all its chunks, as [`chunks_of`] makes them.
    #[must_use]
    pub fn of_full_set(chunk_set: u64, len: usize) -> ChunkedString {
        ChunkedString { chunk_set, len, sparse: None }
    }

    /// Writes `value` to an empty chunk set.
    ///
    /// # Errors
    /// Fails if it is too long.
    pub fn split(chunk_set: u64, value: &[u8], chunks: &mut impl ChunkAccess) -> Result<ChunkedString, MissingChunk> {
        let mut string = ChunkedString::of_full_set(chunk_set, 0);
        string.overwrite(0, value, chunks)?;
        Ok(string)
    }

    /// Appends the header.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(LARGE_TAG);
        put_u64(out, self.chunk_set);
        put_varint(out, self.len as u64);
        if let Some(Sparse { dense, stored, directories }) = &self.sparse {
            put_varint(out, *dense as u64);
            put_varint(out, *stored as u64);
            out.extend_from_slice(directories);
        }
    }

    /// The length of the string.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.len
    }

    /// The approximate size of the chunks that exist, and their number.
    #[must_use]
    pub fn stored(&self) -> (usize, u64) {
        let count = self.sparse.map_or(self.len.div_ceil(CHUNK_BYTES), |sparse| sparse.stored);
        (self.len.min(count * CHUNK_BYTES), count as u64)
    }

    /// Returns the bytes in `range`, as far as the string has them.
    ///
    /// # Errors
    /// Fails if a chunk is unavailable, or the result is too long for `chunks`.
    pub fn slice(&self, range: Range<usize>, chunks: &mut impl ChunkAccess) -> Result<Vec<u8>, MissingChunk> {
        let range = range.start..range.end.min(self.len);
        let numbers = chunk_numbers(&range);
        chunks.check_room(range.len())?;
        let mut out = Vec::with_capacity(range.len());
        for number in numbers.clone() {
            let part = within_chunk(&range, number);
            match self.cell(number, chunks) {
                Ok(Some(cell)) => out.extend_from_slice(&cell[1..][part]),
                Ok(None) => out.resize(out.len() + part.len(), 0),
                Err(MissingChunk::Missing) => {
                    self.request(numbers, chunks);
                    return Err(MissingChunk::Missing);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(out)
    }

    /// Writes `bytes` at `offset`, and pads the string with chunks of zeros up to there.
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
        let (len, mut rest) = (self.len.max(written.end), bytes);
        for number in chunk_numbers(&(offset.min(self.len)..written.end)) {
            let target = within_chunk(&written, number);
            let exists = self.exists(number, chunks)?;
            let old = if exists && target.len() < CHUNK_BYTES { self.cell(number, chunks)? } else { None };
            let mut cell = old.unwrap_or(&[CHUNK_TAG]).to_vec();
            cell.resize(1 + within_chunk(&(0..len), number).len(), 0);
            let (part, after) = rest.split_at(target.len());
            cell[1..][target].copy_from_slice(part);
            rest = after;
            if exists {
                chunks.replace(number as i64, cell);
            } else {
                self.add_to_directory(number, chunks)?;
                chunks.write(number as i64, cell);
            }
        }
        self.len = len;
        Ok(())
    }

    /// Pads the string with zeros up to `len`, and stores no chunks for them.
    ///
    /// # Errors
    /// Fails if a chunk is unavailable, or the result is too long.
    pub fn extend(&mut self, len: usize, chunks: &mut impl ChunkAccess) -> Result<(), MissingChunk> {
        let len = checked_end(len, &[])?.max(self.len);
        if self.exists(self.len / CHUNK_BYTES, chunks)? {
            self.overwrite(self.len.next_multiple_of(CHUNK_BYTES).min(len), &[], chunks)?;
        }
        let count = self.len.div_ceil(CHUNK_BYTES);
        self.sparse.get_or_insert(Sparse { dense: count, stored: count, directories: Default::default() });
        self.len = len;
        Ok(())
    }

    /// Announces the chunks that [`ChunkedString::overwrite`] would read.
    pub fn request_for_overwrite(&self, offset: usize, bytes: &[u8], chunks: &mut impl ChunkAccess) {
        for end in [offset, offset.saturating_add(bytes.len().saturating_sub(1))] {
            let number = end.min(self.len.saturating_sub(1)) / CHUNK_BYTES;
            self.request(number..number + 1, chunks);
        }
    }

    /// Announces the chunks with these `numbers` that may exist, and their directories.
    fn request(&self, numbers: Range<usize>, chunks: &mut impl ChunkAccess) {
        let Some(sparse) = &self.sparse else { return chunks.request(numbers.map(|number| number as i64)) };
        let directories = numbers.start / DIRECTORY_CHUNKS..numbers.end.div_ceil(DIRECTORY_CHUNKS);
        chunks.request(directories.filter(|index| has_bit(&sparse.directories, *index)).map(directory_number));
        let may_exist = |it: &usize| *it < sparse.dense || has_bit(&sparse.directories, it / DIRECTORY_CHUNKS);
        chunks.request(numbers.filter(may_exist).map(|number| number as i64));
    }

    fn exists(&self, number: usize, chunks: &mut impl ChunkAccess) -> Result<bool, MissingChunk> {
        Ok(match &self.sparse {
            _ if number * CHUNK_BYTES >= self.len => false,
            Some(sparse) if number >= sparse.dense => {
                sparse.directory(number, chunks)?.is_some_and(|cell| has_bit(&cell[1..], number % DIRECTORY_CHUNKS))
            }
            _ => true,
        })
    }

    fn add_to_directory(&mut self, number: usize, chunks: &mut impl ChunkAccess) -> Result<(), MissingChunk> {
        let Some(sparse) = &mut self.sparse else { return Ok(()) };
        let (index, old) = (number / DIRECTORY_CHUNKS, sparse.directory(number, chunks)?);
        let mut cell = old.unwrap_or(&[CHUNK_TAG]).to_vec();
        cell.resize(1 + DIRECTORY_CHUNKS / 8, 0);
        set_bit(&mut cell[1..], number % DIRECTORY_CHUNKS);
        if old.is_some() {
            chunks.replace(directory_number(index), cell);
        } else {
            chunks.write(directory_number(index), cell);
        }
        set_bit(&mut sparse.directories, index);
        sparse.stored += 1;
        Ok(())
    }

    /// Returns `None` for a chunk of zeros that is not stored.
    fn cell<'c>(&self, number: usize, chunks: &'c mut impl ChunkAccess) -> Result<Option<&'c [u8]>, MissingChunk> {
        if !self.exists(number, chunks)? {
            return Ok(None);
        }
        let len = 1 + within_chunk(&(0..self.len), number).len();
        Ok(Some(chunks.get(number as i64)?.filter(|cell| cell.len() == len).ok_or(Unreadable)?))
    }
}

impl Sparse {
    /// Returns the cell of the directory for the chunk `number`, if there is one.
    fn directory<'c>(&self, number: usize, chunks: &'c mut impl ChunkAccess) -> Result<Option<&'c [u8]>, MissingChunk> {
        let index = number / DIRECTORY_CHUNKS;
        if !has_bit(&self.directories, index) {
            return Ok(None);
        }
        let cell = chunks.get(directory_number(index))?;
        Ok(Some(cell.filter(|cell| cell.len() == 1 + DIRECTORY_CHUNKS / 8).ok_or(Unreadable)?))
    }
}

fn directory_number(index: usize) -> i64 {
    -1 - index as i64
}

fn has_bit(bits: &[u8], index: usize) -> bool {
    bits[index / 8] & 1 << (index % 8) != 0
}

fn set_bit(bits: &mut [u8], index: usize) {
    bits[index / 8] |= 1 << (index % 8);
}

/// Returns the chunks for the `bytes` of a string from `offset`, which is a multiple of [`CHUNK_BYTES`].
pub fn chunks_of(offset: usize, bytes: &[u8]) -> impl Iterator<Item = (i64, Vec<u8>)> {
    ((offset / CHUNK_BYTES) as i64..).zip(bytes.chunks(CHUNK_BYTES).map(|part| [&[CHUNK_TAG], part].concat()))
}

/// Like [`ChunkedString::overwrite`], for a whole string.
pub fn overwrite(value: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    let end = offset + bytes.len();
    value.resize(value.len().max(end), 0);
    value[offset..end].copy_from_slice(bytes);
}

/// Returns the end of `bytes` at `offset`, if a chunked string may be that long.
fn checked_end(offset: usize, bytes: &[u8]) -> Result<usize, Unreadable> {
    offset.checked_add(bytes.len()).filter(|end| *end <= MAX_STRING_BYTES).ok_or(Unreadable)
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
    use proptest::collection::vec;
    use proptest::prelude::{ProptestConfig, any, prop_assert, prop_assert_eq, proptest};

    use super::{ChunkedString, MAX_STRING_BYTES, overwrite};
    use crate::collection::chunks::tests::MemoryChunks;
    use crate::collection::edits::CollectionEdit;

    /// One encoding per line: a name, a space and the bytes in hex.
    const GOLDEN: [&str; 2] = [
        include_str!("../../../tests/data/chunked-string-1.txt"),
        include_str!("../../../tests/data/chunked-string-2.txt"),
    ];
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

    #[cfg(feature = "slow-tests")]
    #[test]
    fn edits_of_a_sparse_string_match_a_whole_string() {
        let offsets = [0, 3999, 4000, 12_345, 4_095_999, 4_096_000, 9_000_000];
        let edit = (0..offsets.len(), 0..EDGES.len(), any::<bool>());
        proptest!(ProptestConfig::with_cases(24), |(edits in vec(edit, 1..8))| {
            let (chunks, mut whole) = (&mut MemoryChunks::default(), Vec::new());
            let mut string = ChunkedString::split(1, &whole, chunks).unwrap();
            for (byte, (offset, count, is_sparse)) in (1..).zip(edits) {
                let (offset, bytes) = (offsets[offset], vec![byte; EDGES[count]]);
                if is_sparse {
                    string.extend(offset, chunks).unwrap();
                }
                string.overwrite(offset, &bytes, chunks).unwrap();
                overwrite(&mut whole, offset, &bytes);
                let mut header = Vec::new();
                string.encode(&mut header);
                string = ChunkedString::read(&header).unwrap();
            }
            prop_assert!(string.slice(0..usize::MAX, chunks).unwrap() == whole);
            prop_assert_eq!(string.stored().1, chunks.0.range(0..).count() as u64);
        });
    }

    #[test]
    fn gaps_take_no_chunks_and_lost_chunks_are_errors() {
        let chunks = &mut MemoryChunks::default();
        let mut string = ChunkedString::split(9, b"a", chunks).unwrap();
        let last = MAX_STRING_BYTES - 1;
        string.extend(last, chunks).unwrap();
        string.overwrite(last, b"z", chunks).unwrap();
        assert_eq!(Vec::from_iter(chunks.0.keys().copied()), [-132, 0, 134_217]);
        assert_eq!(string.slice(last - 5000..last + 1, chunks).unwrap(), [&[0; 5000][..], b"z"].concat());

        let (mut header, mut edit) = (Vec::new(), Vec::new());
        string.encode(&mut header);
        CollectionEdit::Extend(last).encode(&mut edit);
        let found = [header, chunks.0[&-132].clone(), edit];
        assert_eq!(found, ["sparse-header", "sparse-directory", "sparse-edit"].map(golden));
        assert_eq!(CollectionEdit::decode(&mut Reader::new(&found[2])).unwrap(), CollectionEdit::Extend(last));

        for lost in [-132, 134_217] {
            let mut left = MemoryChunks(chunks.0.clone());
            left.0.remove(&lost);
            assert!(string.slice(last..last + 1, &mut left).is_err(), "{lost}");
            assert!({ string }.overwrite(last, b"y", &mut left).is_err(), "{lost}");
        }
    }

    fn golden(name: &str) -> Vec<u8> {
        let hex = GOLDEN.into_iter().flat_map(str::lines).find_map(|line| line.strip_prefix(name)).unwrap().trim();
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
        assert!(string.overwrite(MAX_STRING_BYTES, b"x", chunks).is_err());
    }
}
