//! The interface through which a large collection accesses its chunks, the cells that store its elements.
//!
//! ```text
//! a chunk's cell: 0x80 | the collection's data          0x80 alone: the chunk is deleted
//! ```

use crate::collection::Unreadable;

/// The first byte of a chunk's cell. No record starts with it.
pub const CHUNK_TAG: u8 = 0x80;

/// The reason why a chunk is unavailable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissingChunk {
    /// It must first be read from disk.
    Missing,
    /// It is corrupt, or absent although it is required.
    Unreadable,
}

impl From<Unreadable> for MissingChunk {
    fn from(_: Unreadable) -> Self {
        MissingChunk::Unreadable
    }
}

/// Access to the chunks of one chunk set, by chunk number.
pub trait ChunkAccess {
    /// Borrows a chunk's cell, if the chunk exists.
    ///
    /// # Errors
    /// Fails if the chunk is unavailable.
    fn get(&mut self, number: i64) -> Result<Option<&[u8]>, MissingChunk>;

    /// Returns a copy of a chunk's cell, if the chunk exists.
    ///
    /// # Errors
    /// Fails if the chunk is unavailable.
    fn get_owned(&mut self, number: i64) -> Result<Option<Vec<u8>>, MissingChunk>;

    /// Returns a copy of the cell of a chunk that must exist.
    ///
    /// # Errors
    /// Fails if the chunk is unavailable or absent.
    fn read(&mut self, number: i64) -> Result<Vec<u8>, MissingChunk> {
        self.get_owned(number)?.ok_or(MissingChunk::Unreadable)
    }

    /// Asks whether `bytes` of a string or an external value may be read into memory.
    ///
    /// # Errors
    /// Fails if that is too much.
    fn check_room(&mut self, _bytes: usize) -> Result<(), MissingChunk> {
        Ok(())
    }

    /// Announces further chunks that will be needed, so that they are read from disk together.
    fn request(&mut self, numbers: impl Iterator<Item = i64>);

    /// Hints that these chunks are accessed next, so that the CPU can prefetch them in parallel.
    fn prefetch(&mut self, _numbers: impl Iterator<Item = i64>) {}

    /// Creates a chunk that does not exist yet.
    fn write(&mut self, number: i64, cell: Vec<u8>);

    /// Deletes a chunk.
    fn remove(&mut self, number: i64);

    /// Replaces the cell of an existing chunk.
    fn replace(&mut self, number: i64, cell: Vec<u8>) {
        self.remove(number);
        self.write(number, cell);
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::BTreeMap;

    use super::{ChunkAccess, MissingChunk};

    /// In-memory chunks, which never need to be read from disk.
    #[derive(Debug, Default)]
    pub(in crate::collection) struct MemoryChunks(pub(in crate::collection) BTreeMap<i64, Vec<u8>>);

    impl ChunkAccess for MemoryChunks {
        fn get(&mut self, number: i64) -> Result<Option<&[u8]>, MissingChunk> {
            Ok(self.0.get(&number).map(|cell| &cell[..]))
        }

        fn get_owned(&mut self, number: i64) -> Result<Option<Vec<u8>>, MissingChunk> {
            Ok(self.0.get(&number).cloned())
        }

        fn request(&mut self, _: impl Iterator<Item = i64>) {
            panic!("all chunks are in memory");
        }

        fn write(&mut self, number: i64, cell: Vec<u8>) {
            assert!(self.0.insert(number, cell).is_none(), "chunk {number} already exists");
        }

        fn remove(&mut self, number: i64) {
            assert!(self.0.remove(&number).is_some(), "chunk {number} is already removed");
        }
    }
}
