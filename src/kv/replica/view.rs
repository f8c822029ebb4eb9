//! A read-only view of this replica's records and chunks at one moment, from which a cluster backup reads.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{ControlFlow, Range, RangeInclusive};

use annulus_base::types::{DATABASES, Database, SLOTS};
use annulus_model::causality::{RecordDraft, Time};
use annulus_model::collection::chunks::{ChunkAccess, MissingChunk};
use annulus_model::collection::{element_bytes, has_chunks};
use annulus_storage::{ChangedRanges, Error, ReadView, ScanLimit, ScanRange};

use crate::replica::cell_op::view;
use crate::replica::key::{chunk_key, chunk_number, key_head, renumber};
use crate::replica::large::CHUNK_TOMBSTONE;
use crate::replica::{Failure, Replica};

/// The number of chunks that a reader keeps. They are mostly the upper nodes of a tree.
const CACHED_CHUNKS: usize = 256;
/// A page also ends after this many ranges, or slots with large collections, each of which needs a new cursor.
const MAX_SEEKS: usize = 256;
/// A reader of a whole collection scans this many bytes of chunks at a time.
const SCAN_BYTES: usize = 64 << 10;
/// It looks chunks up once it has scanned this much. That bounds the waste if it needs them in another order, as in an old tree.
const MAX_SCANNED_BYTES: usize = 512 << 10;

/// The replica as it was at one moment.
pub(crate) struct ReplicaView {
    store: ReadView,
    flush_times: Vec<Time>,
}

impl Replica {
    /// Opens a view. One that has no [pages](ReplicaView::page) causes no flush. Blocks, so call it only on the pool.
    pub(crate) fn open_view(&self, has_pages: bool) -> Result<ReplicaView, Failure> {
        let flush_times = || Vec::from_iter((0..DATABASES).map(|database| self.flush_time(Database(database))));
        loop {
            let before = flush_times();
            let store = if has_pages { self.engine.read_view()? } else { self.engine.lookup_view() };
            // A flush in between might be in only one of the two.
            if flush_times() == before {
                // The global transaction log and the expiry index are not read.
                store.release(&ScanRange { from: SLOTS.to_be_bytes().to_vec(), to: vec![u8::MAX] });
                return Ok(ReplicaView { store, flush_times: before });
            }
        }
    }

    /// See [`annulus_storage::Engine::changed_ranges`].
    pub(crate) fn changed_ranges(
        &self,
        view: u64,
        whole: &[Database],
        range: ScanRange,
        limit: usize,
    ) -> ChangedRanges {
        self.engine.changed_ranges(view, whole, range, limit)
    }
}

impl ReplicaView {
    /// See [`ReadView::number`].
    pub(crate) fn number(&self) -> u64 {
        self.store.number()
    }

    /// See [`ReadView::is_scannable`].
    pub(crate) fn is_scannable(&self) -> bool {
        self.store.is_scannable()
    }

    /// See [`ReadView::release`].
    pub(crate) fn release(&self, range: &ScanRange) {
        self.store.release(range);
    }

    /// The time of each database's last flush.
    pub(crate) fn flush_times(&self) -> &[Time] {
        &self.flush_times
    }

    /// Encodes a stored record without its flushed versions. Also returns the approximate size of the key's chunks.
    fn visible(&self, database: Database, stored: &[u8]) -> Result<(Vec<u8>, usize), Failure> {
        let flushed = self.flush_times.get(usize::from(database.0)).copied().unwrap_or_default();
        let record = view(Some(stored), flushed)?;
        let mut bytes = Vec::with_capacity(stored.len());
        if record.entries().len() > 0 {
            RecordDraft::from_record(&record).encode(&mut bytes);
        }
        let large = record.versions().filter(|version| has_chunks(version.kind, version.payload));
        Ok((bytes, large.map(|version| element_bytes(version.kind, version.payload)).max().unwrap_or(0)))
    }

    /// Returns the record at the engine key `cell`, which is empty if there is none, and the approximate size of its chunks.
    pub(crate) fn record(&self, cell: &[u8]) -> Result<(Vec<u8>, usize), Failure> {
        let (_, database) = key_head(cell).unwrap_or_default();
        self.store
            .get(cell)
            .map_err(read_failure)?
            .map_or(Ok((Vec::new(), 0)), |stored| self.visible(database, &stored))
    }

    /// Passes a page of clients' engine keys and their records in the sorted `ranges` to `visit`, including tombstones.
    /// Returns the key to continue from, which is finally the end of the last range.
    ///
    /// Chunks count towards the limit. A reader stops when its own page is full of them, and drops the remaining records.
    pub(crate) fn page(
        &self,
        mut ranges: VecDeque<ScanRange>,
        limit: ScanLimit,
        mut visit: impl FnMut(&[u8], &[u8]),
    ) -> Result<Vec<u8>, Failure> {
        let mut entries = 0;
        let mut bytes = 0_usize;
        let is_full = |entries, bytes| entries >= limit.entries || bytes >= limit.bytes;
        let mut reached = Vec::new();
        for _ in 0..MAX_SEEKS {
            let Some(range) = ranges.front_mut() else { break };
            let stopped = self.store.scan(range, |cell, stored| {
                let (slot, database) = key_head(cell).unwrap_or_default();
                if database.0 >= DATABASES {
                    // The rest of the slot has only transaction logs, locks and chunks.
                    return ControlFlow::Break(Ok((slot.0 + 1).to_be_bytes().to_vec()));
                }
                if is_full(entries, bytes) {
                    return ControlFlow::Break(Ok(cell.to_vec()));
                }
                let (record, chunk_bytes) = match self.visible(database, stored) {
                    Ok(visible) => visible,
                    Err(failure) => return ControlFlow::Break(Err(failure)),
                };
                (entries, bytes) = (entries + 1, chunk_bytes.saturating_add(bytes + cell.len() + stored.len()));
                if !record.is_empty() {
                    visit(cell, &record);
                }
                ControlFlow::Continue(())
            });
            reached = match stopped.map_err(read_failure)? {
                ControlFlow::Break(next) => next?.min(range.to.clone()),
                ControlFlow::Continue(()) => range.to.clone(),
            };
            range.from.clone_from(&reached);
            if range.from == range.to {
                ranges.pop_front();
            }
            if is_full(entries, bytes) {
                break;
            }
        }
        Ok(reached)
    }

    /// Returns a reader for the chunks of the collection at the engine key `cell`. It expects mostly ascending numbers.
    pub(crate) fn chunks(&self, cell: &[u8], chunk_set: u64) -> ViewChunks<'_> {
        let chunks = ViewChunks::new(chunk_key(cell, chunk_set, 0), |cell| self.store.get(cell).map_err(read_failure));
        ViewChunks { scanned: self.is_scannable().then(|| ScannedChunks::new(&self.store)), ..chunks }
    }
}

/// A view keeps a corrupt table even after a salvage, so its reader must not try again.
fn read_failure(error: Error) -> Failure {
    match error {
        Error::Corrupt { .. } => Failure::BackupLost(error.to_string().into()),
        error => error.into(),
    }
}

/// Chunks that were read ahead. A lookup of each would search all runs, and decompress a block for every chunk in it.
struct ScannedChunks<'a> {
    store: &'a ReadView,
    /// A chunk in one of these ranges exists only if it has a place.
    ranges: Vec<RangeInclusive<i64>>,
    /// Where each chunk is in `bytes`.
    places: BTreeMap<i64, Range<usize>>,
    bytes: Vec<u8>,
    /// With the keys, so that tombstones count too.
    scanned_bytes: usize,
}

impl<'a> ScannedChunks<'a> {
    fn new(store: &'a ReadView) -> Self {
        ScannedChunks { store, ranges: Vec::new(), places: BTreeMap::new(), bytes: Vec::new(), scanned_bytes: 0 }
    }

    /// Scans from the chunk `number` on, unless that is known already. Returns whether it is known now. `cell` is the engine key
    /// of any chunk in the set.
    fn load(&mut self, cell: &[u8], number: i64) -> Result<bool, Failure> {
        if self.ranges.iter().any(|range| range.contains(&number)) {
            return Ok(true);
        }
        if self.scanned_bytes >= MAX_SCANNED_BYTES {
            return Ok(false);
        }
        let next_known = self.ranges.iter().map(|range| *range.start()).filter(|start| *start > number).min();
        let last = next_known.map_or(i64::MAX, |start| start - 1);
        let mut range = ScanRange { from: cell.to_vec(), to: cell.to_vec() };
        renumber(&mut range.from, number);
        renumber(&mut range.to, last);
        range.to.push(0);
        let limit = self.scanned_bytes + SCAN_BYTES;
        let stopped = self.store.scan(&range, |cell, chunk| {
            let Some(number) = chunk_number(cell) else { return ControlFlow::Continue(()) };
            self.places.insert(number, self.bytes.len()..self.bytes.len() + chunk.len());
            self.bytes.extend_from_slice(chunk);
            self.scanned_bytes += cell.len() + chunk.len();
            if self.scanned_bytes >= limit { ControlFlow::Break(number) } else { ControlFlow::Continue(()) }
        });
        self.ranges.push(number..=stopped.map_err(read_failure)?.break_value().unwrap_or(last));
        Ok(true)
    }

    fn get(&self, number: i64) -> Option<&[u8]> {
        let chunk = &self.bytes[self.places.get(&number)?.clone()];
        (chunk != CHUNK_TOMBSTONE).then_some(chunk)
    }
}

/// Returns the contents of a cell.
type ReadCell<'a> = Box<dyn FnMut(&[u8]) -> Result<Option<Vec<u8>>, Failure> + 'a>;

/// Reads the chunks of one large collection from a view. It blocks on the disk instead of reporting a missing chunk.
pub struct ViewChunks<'a> {
    get: ReadCell<'a>,
    cell: Vec<u8>,
    cache: BTreeMap<i64, Option<Vec<u8>>>,
    scanned: Option<ScannedChunks<'a>>,
    /// The reason why a chunk was unreadable.
    pub(crate) failure: Option<Failure>,
}

impl<'a> ViewChunks<'a> {
    /// Reads the chunk set that has the chunk `cell` with `get`.
    pub(super) fn new(cell: Vec<u8>, get: impl FnMut(&[u8]) -> Result<Option<Vec<u8>>, Failure> + 'a) -> Self {
        ViewChunks { get: Box::new(get), cell, cache: BTreeMap::new(), scanned: None, failure: None }
    }

    fn record_failure(&mut self, failure: Failure) -> MissingChunk {
        self.failure = Some(failure);
        MissingChunk::Unreadable
    }

    fn fetch(&mut self, number: i64) -> Result<Option<Vec<u8>>, MissingChunk> {
        renumber(&mut self.cell, number);
        let found = (self.get)(&self.cell).map_err(|failure| self.record_failure(failure))?;
        Ok(found.filter(|chunk| chunk != CHUNK_TOMBSTONE))
    }
}

impl ChunkAccess for ViewChunks<'_> {
    fn get(&mut self, number: i64) -> Result<Option<&[u8]>, MissingChunk> {
        let is_scanned = self.scanned.as_mut().map_or(Ok(false), |scanned| scanned.load(&self.cell, number));
        if is_scanned.map_err(|failure| self.record_failure(failure))? {
            return Ok(self.scanned.as_ref().and_then(|scanned| scanned.get(number)));
        }
        if !self.cache.contains_key(&number) {
            if self.cache.len() >= CACHED_CHUNKS {
                self.cache.clear();
            }
            let chunk = self.fetch(number)?;
            self.cache.insert(number, chunk);
        }
        Ok(self.cache.get(&number).and_then(Option::as_deref))
    }

    fn get_owned(&mut self, number: i64) -> Result<Option<Vec<u8>>, MissingChunk> {
        Ok(self.get(number)?.map(<[u8]>::to_vec))
    }

    fn request(&mut self, _: impl Iterator<Item = i64>) {}

    fn write(&mut self, _: i64, _: Vec<u8>) {
        debug_assert!(false, "a view is read-only");
    }

    fn remove(&mut self, _: i64) {
        debug_assert!(false, "a view is read-only");
    }
}
