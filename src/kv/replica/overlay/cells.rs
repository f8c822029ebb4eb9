//! Reads and writes the cells of an overlay, and reads the chunks of locked collections on the replica that has them.
//!
//! Invariant: chunks are read from the replica whose header the overlay has, and only while that header is unchanged. A
//! lock does not stop a plain write from replacing the collection.

use std::borrow::Cow;

use annulus_base::types::Lsn;
use annulus_model::causality::{RecordDraft, RecordView, Time};
use annulus_model::collection::chunk_set_id;
use annulus_storage as storage;
use annulus_storage::{Draft, EditStaged, Fetched, Read, Update, Verdict};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::replica::cell_op::raw_view;
use crate::replica::cells::{Cells, ReadFn, UpdateFn};
use crate::replica::key::{chunk_key, chunk_number, is_chunk_key, key_head, parse_chunk_key};
use crate::replica::large::blocking::BlockingCells;
use crate::replica::large::build::BuildScope;
use crate::replica::large::delta::is_large;
use crate::replica::large::{CellAccess, ChunkReads};
use crate::replica::overlay::Overlay;
use crate::replica::{FETCH_BYTES, Failure, MAX_TXN_BYTES, Replica};
use crate::thresholds::Threshold;

/// The most that a batch may read of a collection that it changes. A replica has to fetch the same elements at once to
/// apply the change, and [`Replica::fetch_batch`] stops at twice [`MAX_TXN_BYTES`].
const MAX_CHANGED_COLLECTION_READS: usize = MAX_TXN_BYTES + MAX_TXN_BYTES / 2;

/// Asks a replica for chunks of a locked collection.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ChunkRequest {
    /// The collection's engine key.
    pub cell: Vec<u8>,
    /// The [`large_versions_hash`] of its record.
    pub header: u64,
    /// The engine keys of the chunks, in ascending order.
    pub chunks: Vec<Vec<u8>>,
}

/// A hash of the large collections in a stored record, or `None` if it has none.
pub(crate) fn large_versions_hash(record: &RecordView<'_>) -> Option<u64> {
    let hashes = record.versions().filter(is_large).map(|large| xxh3_64_with_seed(large.payload, large.dot.time.0));
    hashes.reduce(u64::wrapping_add)
}

impl Overlay {
    /// The record of a key after the finished transactions.
    pub(crate) fn finished_record(&self, cell: &[u8]) -> Option<&[u8]> {
        self.finished_cell(cell).filter(|record| !record.is_empty())
    }

    fn finished_cell(&self, cell: &[u8]) -> Option<&[u8]> {
        if is_chunk_key(cell) {
            return self.batch.cells.get(cell).map(Vec::as_slice);
        }
        let row = self.keys.row(cell)?;
        row.written().or(row.key.as_ref().map(|key| &*key.record))
    }

    /// The contents of `cell` as the attempt sees them, or `None` if the overlay does not have it.
    pub(super) fn visible(&self, cell: &[u8]) -> Option<&[u8]> {
        let guessed = || self.speculative.cells.get(cell).map(Vec::as_slice);
        self.staged(cell).or_else(guessed).or_else(|| self.finished_cell(cell))
    }

    /// Like [`Overlay::visible`], and makes the attempt speculative if that is a guess of another.
    fn lookup(&mut self, cell: &[u8]) -> Option<&[u8]> {
        self.attempt.is_speculative |= self.speculative.cells.contains_key(cell) && self.staged(cell).is_none();
        self.visible(cell)
    }

    /// Like [`Overlay::lookup`] for a record, without the versions that the batch has flushed.
    pub(super) fn record(&mut self, cell: &[u8]) -> Option<Cow<'_, [u8]>> {
        let flushed = self.flush_time(key_head(cell).unwrap_or_default().1);
        let record = self.lookup(cell)?;
        Some(match (flushed > Time::ZERO).then(|| RecordView::decode(record)) {
            Some(Ok(view)) if view.after_flush(flushed).versions().count() < view.versions().count() => {
                Cow::Owned(RecordDraft::from_record(&view.after_flush(flushed)).to_record().into_bytes())
            }
            _ => Cow::Borrowed(record),
        })
    }

    /// Records that the attempt needs `chunks` of the collection at `cell`, if that is locked.
    pub(super) fn request_chunks(&mut self, cell: &[u8], mut chunks: Vec<Vec<u8>>) {
        if self.keys.is_locked(cell) {
            chunks.retain(|chunk| is_chunk_key(chunk) && !self.batch.cells.contains_key(chunk));
            self.attempt.missing_chunks.extend(chunks);
        }
    }

    /// Adds a chunk that was read from its replica, unless a transaction has changed it.
    pub(crate) fn add_chunk(&mut self, cell: Vec<u8>, chunk: Vec<u8>) {
        if let Some((key, _)) = parse_chunk_key(&cell)
            && !self.batch.cells.contains_key(&cell)
        {
            *self.chunk_reads.entry(key).or_default() += chunk.len();
            self.batch.put(cell, chunk);
        }
    }

    /// Fails if the overlay exceeds its memory limit.
    pub(crate) fn check_size(&self, max_pair_bytes: usize) -> Result<(), Failure> {
        let is_too_large = !self.is_sealed && self.bytes() > 3 * MAX_TXN_BYTES + 2 * max_pair_bytes;
        if is_too_large { Err(Failure::TxnTooLarge) } else { Ok(()) }
    }

    /// Fails if the replicas could not apply a change of the key at `cell`.
    pub(super) fn check_changeable(&self, cell: &[u8]) -> Result<(), Failure> {
        let bytes = self.chunk_reads.get(cell).copied().unwrap_or_default();
        if bytes > MAX_CHANGED_COLLECTION_READS { Err(Failure::TxnTooLarge) } else { Ok(()) }
    }
}

/// Access to the cells of an overlay.
pub(super) struct OverlayCells<'a> {
    pub(super) overlay: &'a mut Overlay,
    pub(super) replica: &'a Replica,
}

impl OverlayCells<'_> {
    fn stage(&mut self, cell: impl AsRef<[u8]> + Into<Vec<u8>>, value: &[u8]) {
        if self.has_room() {
            self.overlay.stage(cell, value.to_vec());
        }
    }

    /// Returns whether the overlay may grow, and refuses the attempt if not.
    fn has_room(&mut self) -> bool {
        let checked = self.overlay.check_size(self.replica.max_pair_bytes());
        checked.map_err(|failure| self.overlay.attempt.refusal = Some(failure)).is_ok()
    }

    /// A chunk as its replica stores it, or `None` if it has to be fetched.
    fn stored_chunk(&mut self, chunk: &[u8]) -> Option<Vec<u8>> {
        let (cell, chunk_set) = parse_chunk_key(chunk)?;
        let Some(key) = self.overlay.keys.get(&cell[..]) else { return self.replica.read_warm(chunk) };
        let record = RecordView::decode(&key.record).unwrap_or_default();
        let mut sets = record.versions().filter(is_large).map(|large| chunk_set_id(large.kind, large.payload));
        if !sets.any(|stored| stored.is_ok_and(|stored| stored == chunk_set)) {
            // The batch has created this chunk set.
            return Some(Vec::new());
        }
        let found = key.source.is_none().then(|| self.replica.read_warm(chunk))??;
        let current = self.replica.read_warm(&cell)?;
        (large_versions_hash(&RecordView::decode(&current).ok()?) == large_versions_hash(&record)).then_some(())?;
        if self.has_room() {
            self.overlay.add_chunk(chunk.to_vec(), found.clone());
        }
        Some(found)
    }
}

impl Cells for OverlayCells<'_> {
    const IS_OVERLAY: bool = true;
    const IS_STAGED: bool = true;

    fn edit_staged(&mut self, key: &[u8], edit: EditStaged<'_>) {
        let overlay = &mut *self.overlay;
        let before = overlay.staged(key).map_or(0, <[u8]>::len);
        if before < Threshold::InPlaceBytes.get() || overlay.keys.get(key).is_some_and(|key| key.disk_full.is_some()) {
            return;
        }
        let is_flushed = matches!(overlay.record(key), Some(Cow::Owned(_)));
        if is_flushed || overlay.check_size(self.replica.max_pair_bytes()).is_err() {
            return;
        }
        if let Some(record) = &mut overlay.attempt.entry(&mut overlay.keys, key).staged {
            edit(record, 0);
            let after = record.len();
            overlay.attempt.layer.bytes = overlay.attempt.layer.bytes + after - before;
        }
    }

    fn read(&mut self, key: &[u8], visit: ReadFn<'_>) -> Result<Read, storage::Error> {
        let Some(record) = self.overlay.record(key) else { return Ok(Read::Cold) };
        visit(Some(&*record).filter(|record| !record.is_empty()));
        Ok(Read::Done(Lsn(0)))
    }

    fn update(&mut self, key: &[u8], change: UpdateFn<'_>) -> Result<Update, storage::Error> {
        let disk_full = self.overlay.keys.get(key).and_then(|key| key.disk_full.clone());
        let Some(record) = self.overlay.record(key) else { return Ok(Update::Cold) };
        let mut draft = Draft::new(key, disk_full.is_some());
        let verdict = change(Some(&*record).filter(|record| !record.is_empty()), &mut draft);
        if let Some(error) = disk_full
            && verdict == Verdict::Put
        {
            self.overlay.attempt.refusal.get_or_insert(Failure::Storage(error));
        }
        if verdict != Verdict::Keep {
            self.stage(key, draft.record());
        }
        Ok(Update::Done(Lsn(0)))
    }
}

impl ChunkReads for OverlayCells<'_> {
    fn private_chunks(&self, cell: &[u8], chunk_set: u64) -> Option<Vec<i64>> {
        let Overlay { keys, attempt, speculative, batch, .. } = &*self.overlay;
        if self.overlay.has_built(cell, chunk_set) {
            return None;
        }
        let locked = keys.get(cell).filter(|key| key.source.is_none())?;
        let current = self.replica.read_warm(cell)?;
        let hash = |record: &[u8]| large_versions_hash(&RecordView::decode(record).ok()?);
        let cells = chunk_key(cell, chunk_set, i64::MIN)..=chunk_key(cell, chunk_set, i64::MAX);
        let chunks =
            [&attempt.layer, speculative, batch].into_iter().flat_map(|layer| layer.cells.range(cells.clone()));
        (hash(&current) == hash(&locked.record)).then(|| chunks.filter_map(|(chunk, _)| chunk_number(chunk)).collect())
    }

    fn read_chunk(&mut self, cell: &[u8], _: &[Fetched], visit: ReadFn<'_>) -> Result<Read, storage::Error> {
        let mut show = |chunk: &[u8]| visit(Some(chunk).filter(|chunk| !chunk.is_empty()));
        if let Some(chunk) = self.overlay.lookup(cell) {
            show(chunk);
            return Ok(Read::Done(Lsn(0)));
        }
        let is_built = |(key, chunk_set): (Vec<u8>, u64)| self.overlay.has_built(&key, chunk_set);
        if !self.overlay.attempt.built.is_empty() && parse_chunk_key(cell).is_some_and(is_built) {
            show(&BlockingCells(&self.replica.engine).get(cell)?.0.unwrap_or_default());
            return Ok(Read::Done(Lsn(0)));
        }
        Ok(self.stored_chunk(cell).map_or(Read::Cold, |chunk| {
            show(&chunk);
            Read::Done(Lsn(0))
        }))
    }
}

impl CellAccess for OverlayCells<'_> {
    fn build_scope(&mut self) -> Option<&mut dyn BuildScope> {
        Some(self)
    }

    fn put_chunk(&mut self, cell: Vec<u8>, record: &[u8], _: i8) {
        self.stage(cell, record);
    }
}

impl Replica {
    /// The stored contents of `cell`, empty if it has none, or `None` if they have to be read from disk.
    pub(in crate::replica) fn read_warm(&self, cell: &[u8]) -> Option<Vec<u8>> {
        self.read_cell(cell, &[]).ok().flatten()
    }

    fn read_cell(&self, cell: &[u8], fetched: &[Fetched]) -> Result<Option<Vec<u8>>, Failure> {
        let mut found = Vec::new();
        let visit = &mut |bytes: Option<&[u8]>| found.extend_from_slice(bytes.unwrap_or_default());
        Ok((self.engine.read(cell, Fetched::find(fetched, cell), visit)? != Read::Cold).then_some(found))
    }

    /// Reads a prefix of the requested chunks, at least one. Returns `None` if the collection has changed. Blocks on
    /// disk.
    ///
    /// # Errors
    /// Returns storage errors.
    pub(crate) fn read_chunks(&self, request: &ChunkRequest) -> Result<Option<Vec<Vec<u8>>>, Failure> {
        self.large().run_list_scans(&request.chunks);
        let mut chunks = Vec::new();
        let mut bytes = 0;
        let mut fetched = Vec::new();
        while let Some(cell) = request.chunks.get(chunks.len())
            && bytes < FETCH_BYTES
        {
            match self.read_cell(cell, &fetched)? {
                Some(chunk) => {
                    bytes += chunk.len();
                    chunks.push(chunk);
                }
                None => fetched = self.fetch_within(&request.chunks[chunks.len()..], FETCH_BYTES)?,
            }
        }
        // Every change to the chunks changes the header, so it suffices to check it afterwards.
        loop {
            if let Some(record) = self.read_cell(&request.cell, &fetched)? {
                let record = raw_view(Some(&record[..]).filter(|record| !record.is_empty()))?;
                return Ok((large_versions_hash(&record) == Some(request.header)).then_some(chunks));
            }
            fetched = self.fetch(vec![request.cell.clone()])?;
        }
    }
}
