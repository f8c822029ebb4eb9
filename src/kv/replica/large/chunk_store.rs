//! Reads the chunks of one chunk set from their cells, and buffers an operation's changes to them.

use annulus_base::types::ValueKind;
use annulus_model::collection::Unreadable;
use annulus_model::collection::chunks::{ChunkAccess, MissingChunk};
use annulus_storage::{Fetched, Read};

use crate::replica::key::{chunk_key, renumber};
use crate::replica::large::chunk_changes::{ChunkChange, ChunkChanges};
use crate::replica::large::number_ranges::NumberRanges;
use crate::replica::large::{CHUNK_TOMBSTONE, ChunkReads, LargeError};
use crate::replica::{Failure, Retry};

/// Maximum number of chunks fetched together.
const MAX_FETCH_CHUNKS: usize = 1 << 18;
/// What a chunk that is not in memory counts against the read budget.
const MIN_CHUNK_BYTES: usize = 128;
/// Maximum number of cached chunks.
const MAX_CACHED_CHUNKS: usize = 128;

/// The chunks that an operation works on.
pub(super) struct ChunkStore<'a> {
    pub(super) access: &'a mut dyn ChunkReads,
    fetched: &'a [Fetched],
    /// The chunks to fetch before the operation is retried, including previously fetched ones that it has used.
    missing: &'a mut Vec<Vec<u8>>,
    pub(super) key: &'a [u8],
    chunk_set: u64,
    /// The engine key of the last requested chunk.
    cell: Vec<u8>,
    /// Recently read chunks, which are often read again or changed.
    cache: Vec<(i64, Option<Vec<u8>>)>,
    changed: ChunkChanges,
    /// If set, it takes the removed chunks in place of `changed`. Such a result can only be copied to a new chunk set.
    pub(super) removed: Option<Box<NumberRanges>>,
    /// Bytes that may still be read.
    read_budget: usize,
    /// Bytes of a string or of external values that may still be read before the operation is long.
    pub(super) short_bytes: usize,
    /// With more changed chunks the operation is long, and will be refused. It then buffers no removal, and reads nothing.
    pub(super) short_changes: usize,
    /// A read fails if it would hide a hash field that has expired after this time.
    pub(super) confirmed_ms: Option<u64>,
    failure: Option<Failure>,
}

/// The chunk changes to write for one collection.
#[derive(Default)]
pub(in crate::replica) struct ChunkWrites {
    pub(super) kind: ValueKind,
    pub(super) chunk_set: u64,
    /// In ascending order of chunk numbers.
    pub(super) changed: Vec<(i64, ChunkChange)>,
}

impl<'a> ChunkStore<'a> {
    /// Opens the chunks of the collection at `key`, with a read budget of `read_budget` bytes.
    pub(super) fn new(
        access: &'a mut impl ChunkReads,
        fetched: &'a [Fetched],
        missing: &'a mut Vec<Vec<u8>>,
        key: &'a [u8],
        chunk_set: u64,
        read_budget: usize,
    ) -> Self {
        let cell = chunk_key(key, chunk_set, 0);
        let cached = Vec::new();
        let changed = ChunkChanges::default();
        ChunkStore {
            access,
            fetched,
            missing,
            key,
            chunk_set,
            cell,
            cache: cached,
            changed,
            removed: None,
            read_budget,
            short_bytes: usize::MAX,
            short_changes: usize::MAX,
            confirmed_ms: None,
            failure: None,
        }
    }

    /// Switches to a new, empty chunk set.
    pub(super) fn start_chunk_set(&mut self, chunk_set: u64) {
        self.changed = ChunkChanges::default();
        self.removed = None;
        self.cache.clear();
        (self.cell, self.chunk_set) = (chunk_key(self.key, chunk_set, 0), chunk_set);
    }

    /// Returns the remaining read budget, in bytes.
    pub(super) fn read_budget(&self) -> usize {
        self.read_budget
    }

    pub(super) fn set_read_budget(&mut self, bytes: usize) {
        self.read_budget = bytes;
    }

    /// Takes the buffered changes.
    pub(super) fn finish(&mut self, kind: ValueKind) -> ChunkWrites {
        ChunkWrites { kind, chunk_set: self.chunk_set, changed: std::mem::take(&mut self.changed).into_sorted() }
    }

    /// Returns the error behind a failed chunk access.
    pub(super) fn error_for(&mut self, miss: MissingChunk) -> LargeError {
        match (miss, self.failure.take()) {
            (MissingChunk::Missing, _) => LargeError::Cold,
            (MissingChunk::Unreadable, Some(failure)) => LargeError::Failed(failure),
            (MissingChunk::Unreadable, None) => LargeError::Failed(Unreadable.into()),
        }
    }

    fn fail(&mut self, failure: Failure) -> MissingChunk {
        self.failure = Some(failure);
        MissingChunk::Unreadable
    }

    #[inline]
    fn check_changes(&mut self) -> Result<(), MissingChunk> {
        if self.changed.len() > self.short_changes { Err(self.fail(Failure::Retry(Retry::Long))) } else { Ok(()) }
    }

    /// Reads a chunk as stored, ignoring buffered changes.
    fn fetch(&mut self, number: i64) -> Result<Option<Vec<u8>>, MissingChunk> {
        if self.removed.as_ref().is_some_and(|removed| removed.contains(number)) {
            return Ok(None);
        }
        renumber(&mut self.cell, number);
        let mut found = None;
        let visit =
            &mut |record: Option<&[u8]>| found = record.filter(|record| *record != CHUNK_TOMBSTONE).map(<[u8]>::to_vec);
        match self.access.read_chunk(&self.cell, self.fetched, visit) {
            Ok(Read::Done(_)) => {
                if Fetched::find(self.fetched, &self.cell).is_some() {
                    self.missing.push(self.cell.clone());
                }
                let read_budget = self.read_budget.checked_sub(found.as_ref().map_or(0, Vec::len));
                self.read_budget = read_budget.ok_or_else(|| self.fail(Failure::ReadTooLarge))?;
                Ok(found)
            }
            Ok(Read::Cold) => {
                let read_budget = self.read_budget.checked_sub(MIN_CHUNK_BYTES);
                self.read_budget = read_budget.ok_or_else(|| self.fail(Failure::ReadTooLarge))?;
                self.missing.push(self.cell.clone());
                Err(MissingChunk::Missing)
            }
            Err(error) => Err(self.fail(error.into())),
        }
    }
}

impl ChunkAccess for ChunkStore<'_> {
    fn get(&mut self, number: i64) -> Result<Option<&[u8]>, MissingChunk> {
        self.check_changes()?;
        if self.changed.get(number).is_some() {
            return Ok(self.changed.get(number).flatten());
        }
        if let Some(index) = self.cache.iter().position(|(cached, _)| *cached == number) {
            return Ok(self.cache[index].1.as_deref());
        }
        let cell = self.fetch(number)?;
        self.cache.truncate(MAX_CACHED_CHUNKS - 1);
        self.cache.push((number, cell));
        Ok(self.cache.last().and_then(|(_, cell)| cell.as_deref()))
    }

    fn get_owned(&mut self, number: i64) -> Result<Option<Vec<u8>>, MissingChunk> {
        self.check_changes()?;
        if let Some(cell) = self.changed.get(number) {
            return Ok(cell.map(<[u8]>::to_vec));
        }
        match self.cache.iter().position(|(cached, _)| *cached == number) {
            Some(index) => Ok(self.cache.swap_remove(index).1),
            None => self.fetch(number),
        }
    }

    fn check_room(&mut self, bytes: usize) -> Result<(), MissingChunk> {
        self.short_bytes = self.short_bytes.checked_sub(bytes).ok_or_else(|| self.fail(Failure::Retry(Retry::Long)))?;
        if bytes > self.read_budget { Err(self.fail(Failure::ReadTooLarge)) } else { Ok(()) }
    }

    fn request(&mut self, numbers: impl Iterator<Item = i64>) {
        // A list search repeats until the chunk that it has requested is fetched, so the first is never left out.
        let count = (self.read_budget / MIN_CHUNK_BYTES).clamp(1, MAX_FETCH_CHUNKS);
        let cells = numbers.take(count).map(|number| chunk_key(self.key, self.chunk_set, number));
        self.missing.extend(cells);
    }

    fn prefetch(&mut self, numbers: impl Iterator<Item = i64>) {
        let prefetch_index = |number| {
            renumber(&mut self.cell, number);
            self.access.prefetch_index(&self.cell)
        };
        let ahead: Vec<_> = numbers.take(MAX_CACHED_CHUNKS).map(prefetch_index).collect();
        ahead.into_iter().flatten().for_each(|ahead| self.access.prefetch_entry(ahead));
    }

    fn write(&mut self, number: i64, cell: Vec<u8>) {
        self.changed.set(number, false, Some(cell));
    }

    fn remove(&mut self, number: i64) {
        if let Some(removed) = &mut self.removed {
            self.changed.discard(number);
            self.cache.retain(|(cached, _)| *cached != number);
            return removed.insert(number);
        }
        if self.changed.len() <= self.short_changes {
            self.changed.set(number, true, None);
        }
    }

    fn replace(&mut self, number: i64, cell: Vec<u8>) {
        self.changed.set(number, true, Some(cell));
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{Database, ValueKind};
    use annulus_model::collection::chunks::ChunkAccess;
    use annulus_storage::{Error, Fetched, Read};

    use super::ChunkStore;
    use crate::replica::cells::ReadFn;
    use crate::replica::large::{ChunkReads, LargeError};
    use crate::replica::{Failure, Replica, Retry};

    struct ColdChunks;

    impl ChunkReads for ColdChunks {
        fn read_chunk(&mut self, _: &[u8], _: &[Fetched], _: ReadFn<'_>) -> Result<Read, Error> {
            Ok(Read::Cold)
        }
    }

    #[test]
    fn long_removal_is_neither_buffered_nor_retried_after_a_fetch() {
        let key = Replica::cell(Database(0), b"list");
        let mut reads = ColdChunks;
        let mut missing = Vec::new();
        let mut store = ChunkStore::new(&mut reads, &[], &mut missing, &key, 1, usize::MAX);
        store.short_changes = 10;
        (0..1000).for_each(|number| store.remove(number));
        let miss = store.get(1000).expect_err("it is not in memory");
        assert!(matches!(store.error_for(miss), LargeError::Failed(Failure::Retry(Retry::Long))));
        assert_eq!(store.finish(ValueKind::List).changed.len(), 11);
        assert!(missing.is_empty());
    }
}
