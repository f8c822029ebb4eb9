//! Builds on an overlay. Their sources and results lie in the executor's own store, whether or not it is a replica of the keys.

use std::sync::Arc;

use annulus_base::types::{Lsn, NodeNumber, ValueKind};
use annulus_model::causality::{Dot, RecordView, Version};
use annulus_model::collection::chunk_set_id;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::replica::gc::chunks::SparedSet;
use crate::replica::large::LargeError;
use crate::replica::large::blocking::BlockingCells;
use crate::replica::large::build::{BuildScope, ChunkSource, SourcePage, chunk_range};
use crate::replica::large::delta::is_large;
use crate::replica::large::uploads::UploadId;
use crate::replica::overlay::cells::{OverlayCells, large_versions_hash};
use crate::replica::overlay::{LockedKey, Overlay};
use crate::replica::{Failure, Replica, Upload, upload_lost};
use crate::thresholds::Threshold;

/// An engine key and one of its chunk sets.
pub(crate) type ChunkSetKey = (Vec<u8>, u64);

/// Asks a replica for a page of a locked collection, or a node for a page of an upload.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SourceRequest {
    pub cell: Vec<u8>,
    pub chunk_set: u64,
    /// The [`large_versions_hash`] of its record, or `None` if `chunk_set` is the number of an upload.
    pub header: Option<u64>,
    /// The least chunk number.
    pub from: i64,
}

/// A version of the attempt whose chunks its replicas do not have.
pub(crate) struct BuiltVersion {
    pub cell: Vec<u8>,
    pub dot: Dot,
    pub kind: ValueKind,
    pub header: Vec<u8>,
    /// The set as it was built, and with the changes since.
    pub set: Arc<SparedSet>,
    pub chunks: ChunkSource,
    pub holders: SmallVec<NodeNumber, 4>,
}

impl LockedKey {
    /// The [`large_versions_hash`] of its record, if that refers to `chunk_set`.
    fn header_with(&self, chunk_set: u64) -> Option<u64> {
        let record = RecordView::decode(&self.record).unwrap_or_default();
        let has_set = record.versions().filter(is_large).any(|it| chunk_set_id(it.kind, it.payload) == Ok(chunk_set));
        if has_set { large_versions_hash(&record) } else { None }
    }
}

impl Overlay {
    /// The chunk set of `version`, if the attempt has built it for `cell`.
    pub(super) fn built_set(&self, cell: &[u8], version: &Version<'_>) -> Option<&Arc<SparedSet>> {
        if !is_large(version) {
            return None;
        }
        let chunk_set = chunk_set_id(version.kind, version.payload).ok()?;
        self.attempt.built.get(cell)?.iter().find(|set| set.id() == chunk_set)
    }

    /// Whether the attempt has built this chunk set of `cell`.
    pub(super) fn has_built(&self, cell: &[u8], chunk_set: u64) -> bool {
        self.attempt.built.get(cell).is_some_and(|sets| sets.iter().any(|set| set.id() == chunk_set))
    }

    /// The chunks that lie in the local set `stored`, with the changes that the overlay has for `chunk_set`.
    fn chunks_with_changes(&self, cell: &[u8], chunk_set: u64, stored: u64) -> ChunkSource {
        let mut source = ChunkSource::new(cell, stored);
        let range = chunk_range(cell, chunk_set, i64::MIN..=i64::MAX);
        for layer in [&self.batch, &self.attempt.layer] {
            let cells = layer.cells.range(range.from.clone()..range.to.clone());
            cells.for_each(|(cell, chunk)| source.replace(cell, chunk));
        }
        source
    }

    /// The versions that have to be staged before the attempt commits.
    pub(crate) fn built_versions(&self) -> Vec<BuiltVersion> {
        let mut versions = Vec::new();
        for cell in self.attempt.built.keys().filter(|cell| self.is_written(cell)) {
            let Some((record, key)) = self.staged(cell).zip(self.key(cell)) else { continue };
            for version in RecordView::decode(record).unwrap_or_default().versions() {
                versions.extend(self.built_set(cell, &version).map(|set| BuiltVersion {
                    cell: cell.clone(),
                    dot: version.dot,
                    kind: version.kind,
                    header: version.payload.to_vec(),
                    set: Arc::clone(set),
                    chunks: self.chunks_with_changes(cell, set.id(), set.id()),
                    holders: key.holders.clone(),
                }));
            }
        }
        versions
    }

    /// Returns the replica that has a missing source, and the request for its first page. Returns `None` if the local replica has
    /// lost the version that the batch has locked.
    pub(crate) fn source_request(
        &self,
        (cell, chunk_set): ChunkSetKey,
        uploader: Option<NodeNumber>,
    ) -> Option<(NodeNumber, SourceRequest)> {
        let (node, header) = match uploader {
            Some(node) => (node, None),
            None => self.key(&cell).and_then(|key| Some((key.source?, Some(key.header_with(chunk_set)?))))?,
        };
        Some((node, SourceRequest { header, cell, chunk_set, from: i64::MIN }))
    }

    /// Records that `copy` has the chunks of a source.
    pub(crate) fn add_source(&mut self, source: ChunkSetKey, copy: Arc<SparedSet>) {
        self.copied_sources.insert(source, copy);
    }
}

impl BuildScope for OverlayCells<'_> {
    fn allows_builds(&self) -> bool {
        true
    }

    fn check_space(&self, cell: &[u8]) -> Result<(), Failure> {
        self.replica.engine.check_space()?;
        self.overlay.key(cell).and_then(|key| key.disk_full.clone()).map_or(Ok(()), |it| Err(Failure::Storage(it)))
    }

    fn source_record(&mut self, cell: &[u8]) -> Result<(Vec<u8>, Lsn), LargeError> {
        self.replica.use_key(self.overlay, cell);
        self.replica.supply_value(self.overlay, cell);
        Ok((self.overlay.record(cell).ok_or(LargeError::Cold)?.into_owned(), Lsn(0)))
    }

    fn open_source(&mut self, cell: &[u8], chunk_set: u64) -> Option<ChunkSource> {
        let overlay = &mut *self.overlay;
        let key = overlay.key(cell)?;
        let mut stored = chunk_set;
        if key.source.is_some() && key.header_with(chunk_set).is_some() {
            let source = (cell.to_vec(), chunk_set);
            match overlay.copied_sources.get(&source) {
                Some(copy) => stored = copy.id(),
                None => _ = overlay.attempt.missing_sources.insert(source, None),
            }
        }
        // The result would be discarded.
        let is_valid = !overlay.attempt.is_speculative && !overlay.attempt.has_missing_data();
        is_valid.then(|| overlay.chunks_with_changes(cell, chunk_set, stored))
    }

    fn confirm_source(&mut self, cell: &[u8], chunk_set: u64) -> Result<bool, Failure> {
        let overlay = &mut *self.overlay;
        let source = (cell.to_vec(), chunk_set);
        let is_unchanged = match (overlay.copied_sources.get(&source), overlay.key(cell)) {
            (Some(copy), _) => copy.is_intact(),
            (None, key) => match key.and_then(|key| key.header_with(chunk_set)) {
                Some(header) => self.replica.has_header(cell, header)?,
                None => overlay.attempt.built.get(cell).is_none_or(|sets| sets.iter().all(|set| set.is_intact())),
            },
        };
        if !is_unchanged {
            overlay.copied_sources.remove(&source);
            overlay.attempt.missing_sources.insert(source, None);
        }
        Ok(is_unchanged)
    }

    fn remote_upload(&mut self, cell: &[u8], id: UploadId) -> Result<Option<Arc<Upload>>, Failure> {
        if id.node == self.replica.ledger().facts().node_number {
            return Err(upload_lost());
        }
        let source = (cell.to_vec(), id.number);
        let copy = self.overlay.copied_sources.get(&source).filter(|copy| copy.is_intact()).cloned();
        if copy.is_none() {
            self.overlay.attempt.missing_sources.insert(source, Some(id.node));
        }
        Ok(copy.map(|set| Arc::new(Upload { cell: cell.to_vec(), set })))
    }

    fn keep(&mut self, cell: &[u8], set: Arc<SparedSet>) {
        self.overlay.attempt.built.entry(cell.to_vec()).or_default().push(set);
    }
}

impl Replica {
    /// Whether the record of `cell` has this [`large_versions_hash`]. Blocks on disk.
    fn has_header(&self, cell: &[u8], header: u64) -> Result<bool, Failure> {
        let (record, _) = BlockingCells(&self.engine).get(cell)?;
        Ok(large_versions_hash(&self.large().visible_record(cell, record.as_deref())?) == Some(header))
    }

    /// Reads a page of a source, or returns `None` if the collection has changed. Blocks on disk.
    ///
    /// # Errors
    /// Fails if the collection is damaged, and on storage errors.
    pub(crate) fn read_source(&self, request: &SourceRequest) -> Result<Option<SourcePage>, Failure> {
        let SourceRequest { cell, chunk_set, header, from } = request;
        let read = |cell: &[u8], chunk_set| {
            ChunkSource::new(cell, chunk_set).page(&self.engine, *from..=i64::MAX, Threshold::CatchUpPageBytes.get())
        };
        let Some(header) = header else {
            let Some(upload) = self.large_store.uploads.get(*chunk_set) else { return Ok(None) };
            let page = read(&upload.cell, upload.set.id())?;
            return Ok(upload.set.is_intact().then_some(page));
        };
        self.large_store.damaged_collections().check(cell, *chunk_set)?;
        let page = read(cell, *chunk_set)?;
        // Every change to the chunks changes the header, so it suffices to check it afterwards.
        Ok(self.has_header(cell, *header)?.then_some(page))
    }
}
