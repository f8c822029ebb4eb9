//! Reads a chunk set of the local store as a transaction sees it. Everything here blocks on disk.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use annulus_base::types::Lsn;
use annulus_storage as storage;
use annulus_storage::{Engine, Fetched, Read, ScanLimit, ScanRange};

use crate::replica::Failure;
use crate::replica::cells::ReadFn;
use crate::replica::key::{chunk_key, chunk_number};
use crate::replica::large::blocking::BlockingCells;
use crate::replica::large::{CHUNK_TOMBSTONE, ChunkReads};

/// What a chunk adds to a page besides its contents.
const CHUNK_OVERHEAD_BYTES: usize = 32;

/// The chunks of one collection.
pub(crate) struct ChunkSource {
    /// The collection's engine key.
    key: Vec<u8>,
    chunk_set: u64,
    /// What the transaction has in place of the stored chunks. An empty one is absent.
    changes: BTreeMap<i64, Vec<u8>>,
}

/// Consecutive chunks of a source.
#[derive(Default)]
pub(crate) struct SourcePage {
    pub chunks: Vec<(i64, Vec<u8>)>,
    /// The number at which the next page begins, if there is one.
    pub next: Option<i64>,
}

/// The engine keys of the chunks with these `numbers`.
pub(in crate::replica) fn chunk_range(key: &[u8], chunk_set: u64, numbers: RangeInclusive<i64>) -> ScanRange {
    let to = [chunk_key(key, chunk_set, *numbers.end()), vec![0]].concat();
    ScanRange { from: chunk_key(key, chunk_set, *numbers.start()), to }
}

impl ChunkSource {
    /// The stored chunks of a chunk set of the engine key `key`.
    pub(in crate::replica) fn new(key: &[u8], chunk_set: u64) -> ChunkSource {
        ChunkSource { key: key.to_vec(), chunk_set, changes: BTreeMap::new() }
    }

    /// Shows `chunk` in place of the one with the number of the engine key `cell`.
    pub(in crate::replica) fn replace(&mut self, cell: &[u8], chunk: &[u8]) {
        self.changes.extend(chunk_number(cell).map(|number| (number, chunk.to_vec())));
    }

    /// Whether it shows exactly what is stored.
    pub(crate) fn is_stored(&self) -> bool {
        self.changes.is_empty()
    }

    /// Returns about `max_bytes` of the chunks with these `numbers`.
    ///
    /// # Errors
    /// Returns storage errors.
    pub(crate) fn page(
        &self,
        engine: &Engine,
        numbers: RangeInclusive<i64>,
        max_bytes: usize,
    ) -> Result<SourcePage, Failure> {
        let first = *numbers.start();
        let end = *numbers.end();
        let limit = ScanLimit { entries: max_bytes.div_ceil(CHUNK_OVERHEAD_BYTES), bytes: max_bytes };
        let mut range = chunk_range(&self.key, self.chunk_set, numbers);
        let mut chunks = Vec::new();
        let mut last = end;
        while let Some(next) = engine.scan(&range, limit, &mut |cell, chunk| {
            chunks.extend(chunk_number(cell).map(|number| (number, chunk.to_vec())));
        })? {
            if let Some((number, _)) = chunks.last() {
                last = *number;
                break;
            }
            range.from = next;
        }
        let mut changed = Vec::new();
        let mut bytes = 0;
        for (number, chunk) in self.changes.range(first..=last) {
            changed.push((*number, chunk.clone()));
            bytes += CHUNK_OVERHEAD_BYTES + chunk.len();
            if bytes >= max_bytes {
                last = *number;
                break;
            }
        }
        if !changed.is_empty() {
            chunks.retain(|(number, _)| *number <= last && !self.changes.contains_key(number));
            chunks.append(&mut changed);
            chunks.sort_unstable_by_key(|(number, _)| *number);
        }
        chunks.retain(|(_, chunk)| chunk.len() > CHUNK_TOMBSTONE.len());
        Ok(SourcePage { chunks, next: (last < end).then(|| last + 1) })
    }

    /// Visits the chunks with these `numbers` in order.
    pub(in crate::replica) fn for_each(
        &self,
        engine: &Engine,
        numbers: RangeInclusive<i64>,
        visit: &mut dyn FnMut(i64, Vec<u8>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        const PAGE_BYTES: usize = 256 << 10;
        let mut next = (!numbers.is_empty()).then_some(*numbers.start());
        while let Some(first) = next {
            let page = self.page(engine, first..=*numbers.end(), PAGE_BYTES)?;
            page.chunks.into_iter().try_for_each(|(number, chunk)| visit(number, chunk))?;
            next = page.next;
        }
        Ok(())
    }
}

/// Reads single chunks of a source, whatever chunk set they are asked of.
pub(super) struct SourceReads<'a>(pub(super) &'a Engine, pub(super) &'a ChunkSource);

impl ChunkReads for SourceReads<'_> {
    fn read_chunk(&mut self, cell: &[u8], _: &[Fetched], visit: ReadFn<'_>) -> Result<Read, storage::Error> {
        let SourceReads(engine, source) = self;
        let number = chunk_number(cell).unwrap_or_default();
        let Some(chunk) = source.changes.get(&number) else {
            return BlockingCells(engine).read_chunk(&chunk_key(&source.key, source.chunk_set, number), &[], visit);
        };
        visit(Some(&chunk[..]).filter(|chunk| !chunk.is_empty()));
        Ok(Read::Done(Lsn(0)))
    }
}
