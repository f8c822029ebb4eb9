//! Staged versions: the large results of a transaction, which its lock holders store before it commits. Its record then has only
//! the header. `tests/models/staged_versions.rs` checks the rules.
//!
//! Invariant: a staged version is as durable as the lock of its key, and lasts until the release is in the WAL. *Breaks otherwise:*
//! RENAME commits, all nodes lose power, and both keys are gone.
//! Invariant: a replica that has lost chunks of one is quarantined. It would otherwise unlock without the committed record.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use annulus_base::codec::{DecodeError, Reader, put_bytes, put_u64, put_varint};
use annulus_base::types::{Lsn, PartitionId, ValueKind};
use annulus_model::causality::{Actor, Dot, Time};
use annulus_model::collection::set_chunk_set_id;
use annulus_storage::{Engine, ScanLimit, ScanRange};
use parking_lot::Mutex;

use crate::replica::gc::chunks::SparedSet;
use crate::replica::large::blocking::BlockingCells;
use crate::replica::large::build::chunk_range;
use crate::replica::large::{CHUNK_TOMBSTONE, LargeOps};
use crate::replica::salvage::range_of_cell;
use crate::replica::{Failure, Sequence, Unmerged};

const PAGE: ScanLimit = ScanLimit { entries: 4096, bytes: 256 << 10 };

/// Names a staged version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StagedId {
    pub log: PartitionId,
    /// The batch that has locked its key.
    pub batch: Sequence,
    pub cell: Vec<u8>,
    pub dot: Dot,
}

struct StagedVersion {
    id: StagedId,
    set: Arc<SparedSet>,
    /// Locked while a page is written.
    received: Mutex<Received>,
    /// Set once it is complete.
    end: OnceLock<StagedEnd>,
    /// After a restart, an LSN up to which it was not merged.
    unmerged_at: OnceLock<Lsn>,
}

#[derive(Default)]
struct Received {
    pages: u64,
    chunks: u64,
}

/// What a complete version has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StagedEnd {
    pub header: Vec<u8>,
    /// The number of its chunks.
    pub chunks: u64,
}

/// A complete version as a lock cell stores it.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::replica) struct StoredVersion {
    pub cell: Vec<u8>,
    pub dot: Dot,
    pub chunk_set: u64,
    /// An LSN before all its chunks. It is 0 if that is unknown, or if the version may have been merged.
    pub written_after: Lsn,
    /// An LSN up to which it was not merged, or 0.
    pub unmerged_at: Lsn,
    pub end: StagedEnd,
}

impl StoredVersion {
    pub(in crate::replica) fn encode(&self, out: &mut Vec<u8>) {
        put_bytes(out, &self.cell);
        for word in [self.dot.actor.bits(), self.dot.time.0, self.chunk_set, self.written_after.0, self.unmerged_at.0] {
            put_u64(out, word);
        }
        put_varint(out, self.end.chunks);
        put_bytes(out, &self.end.header);
    }

    pub(in crate::replica) fn decode(reader: &mut Reader<'_>) -> Result<StoredVersion, DecodeError> {
        let cell = reader.prefixed()?.to_vec();
        let dot = Dot::new(Actor::from_bits(reader.u64()?), Time(reader.u64()?));
        let chunk_set = reader.u64()?;
        let written_after = Lsn(reader.u64()?);
        let unmerged_at = Lsn(reader.u64()?);
        let chunks = reader.varint()?;
        let header = reader.prefixed()?.to_vec();
        Ok(StoredVersion { cell, dot, chunk_set, written_after, unmerged_at, end: StagedEnd { header, chunks } })
    }
}

impl StagedVersion {
    /// Returns `None` unless it is complete. `position` is an LSN from before the call.
    fn to_stored(&self, position: Lsn) -> Option<StoredVersion> {
        let end = self.set.is_intact().then(|| self.end.get())??.clone();
        let StagedId { cell, dot, .. } = self.id.clone();
        let written_after = self.set.written_after();
        let unmerged_at = if written_after > Lsn(0) { position } else { Lsn(0) };
        Some(StoredVersion { cell, dot, chunk_set: self.set.id(), written_after, unmerged_at, end })
    }
}

/// What a salvage leaves of the staged versions.
#[derive(Default)]
pub(in crate::replica) struct StagedAfterLoss {
    /// The chunk sets that stay whole.
    pub kept: Vec<u64>,
    pub loses_any: bool,
}

/// The staged versions of this replica.
#[derive(Default)]
pub(crate) struct StagedVersions {
    all: Mutex<Vec<Arc<StagedVersion>>>,
    /// Lets merges and releases skip the lock.
    has_any: AtomicBool,
}

impl StagedVersions {
    fn update<T>(&self, change: impl FnOnce(&mut Vec<Arc<StagedVersion>>) -> T) -> T {
        let mut all = self.all.lock();
        let result = change(&mut all);
        self.has_any.store(!all.is_empty(), Ordering::Release);
        result
    }

    fn matching(&self, is_wanted: impl Fn(&StagedId) -> bool) -> Vec<Arc<StagedVersion>> {
        if !self.has_any.load(Ordering::Acquire) {
            return Vec::new();
        }
        self.all.lock().iter().filter(|version| is_wanted(&version.id)).cloned().collect()
    }

    /// Returns the version `id`, and adds it with the chunk set from `new` if it is unknown.
    fn get_or_add(&self, id: &StagedId, new: impl FnOnce() -> Arc<SparedSet>) -> Arc<StagedVersion> {
        self.update(|all| {
            all.iter().find(|version| version.id == *id).cloned().unwrap_or_else(|| {
                let (received, end, unmerged_at) = Default::default();
                let version = Arc::new(StagedVersion { id: id.clone(), set: new(), received, end, unmerged_at });
                all.push(Arc::clone(&version));
                version
            })
        })
    }

    /// Whether there is a version whose engine key `is_selected`.
    pub(in crate::replica) fn has_any_of(&self, is_selected: impl Fn(&[u8]) -> bool) -> bool {
        !self.matching(|id| is_selected(&id.cell)).is_empty()
    }

    /// Sorts the chunk sets by whether they survive the loss of the `affected` records in tables whose LSNs end at `max_lsn`.
    pub(in crate::replica) fn after_loss(&self, affected: &[ScanRange], max_lsn: Lsn) -> StagedAfterLoss {
        let mut result = StagedAfterLoss::default();
        for version in self.matching(|_| true).iter().filter(|version| version.set.is_intact()) {
            let is_affected = affected.iter().any(|range| (&range.from..&range.to).contains(&&version.id.cell));
            if is_affected && !version.set.is_newer_than(max_lsn) {
                result.loses_any = true;
            } else {
                result.kept.push(version.set.id());
            }
        }
        result
    }

    /// Returns the header of the version `dot` of `cell` for a merge, if that is staged.
    pub(super) fn use_header(&self, cell: &[u8], dot: Dot) -> Option<Vec<u8>> {
        let versions = self.matching(|id| id.dot == dot && id.cell == cell);
        let version = versions.iter().find(|version| version.set.is_intact() && version.end.get().is_some())?;
        // Later versions may edit the chunks, so a salvage that forgets the record must not keep them.
        version.set.set_written_after(Lsn(0));
        Some(version.end.get()?.header.clone())
    }

    /// The complete versions of a batch.
    pub(in crate::replica) fn stored(&self, log: PartitionId, batch: Sequence, engine: &Engine) -> Vec<StoredVersion> {
        let versions = self.matching(|id| id.log == log && id.batch == batch);
        versions.iter().filter_map(|version| version.to_stored(engine.appended())).collect()
    }

    /// The complete versions of `cell` that are known not to be merged, so that their chunks have not changed.
    pub(super) fn unmerged(&self, cell: &[u8]) -> impl Iterator<Item = StoredVersion> + use<> {
        let versions = self.matching(|id| id.cell == cell).into_iter();
        versions.filter_map(|version| version.to_stored(Lsn(0))).filter(|version| version.written_after > Lsn(0))
    }

    /// Gives the batch `next` the complete versions of the `unmerged` keys, whose locks it inherits.
    pub(crate) fn pass_on(&self, log: PartitionId, next: Sequence, unmerged: &Unmerged) {
        for version in self.matching(|id| id.log == log && unmerged.contains_key(&id.cell[..])) {
            let Some(end) = version.end.get() else { continue };
            let id = StagedId { batch: next, ..version.id.clone() };
            self.get_or_add(&id, || Arc::clone(&version.set)).end.get_or_init(|| end.clone());
        }
    }

    /// Drops those of `log` unless they belong to the batch `keep`. Call it once their locks are released in the WAL.
    pub(crate) fn release(&self, log: PartitionId, keep: Option<Sequence>) {
        if self.has_any.load(Ordering::Acquire) {
            self.update(|all| all.retain(|version| version.id.log != log || Some(version.id.batch) == keep));
        }
    }
}

impl LargeOps<'_> {
    /// Writes the page with this `number`, unless it is there already. Returns `None` during a write stall. Blocks on disk.
    ///
    /// # Errors
    /// Fails if an earlier page is missing, if the disk is full, and on storage errors.
    pub(crate) fn stage_page<'c>(
        &self,
        id: &StagedId,
        number: u64,
        chunks: impl ExactSizeIterator<Item = (i64, &'c [u8])>,
    ) -> Result<Option<Lsn>, Failure> {
        let version = self.large_store.staged.get_or_add(id, || Arc::new(self.new_chunk_set(&id.cell, id.dot.time)));
        let mut received = version.received.lock();
        let count = chunks.len() as u64;
        if number != received.pages {
            return if number < received.pages {
                Ok(Some(self.replica.engine.appended()))
            } else {
                Err(Failure::Changed)
            };
        }
        let position = self.write_new_chunks(&id.cell, &version.set, chunks)?;
        if position.is_some() {
            *received = Received { pages: number + 1, chunks: received.chunks + count };
        }
        Ok(position)
    }

    /// Completes a version, whose chunks are its pages or else those of `own`. The log's locks have to be stored afterwards.
    ///
    /// # Errors
    /// Fails if chunks are missing.
    pub(crate) fn complete_staged(
        &self,
        id: &StagedId,
        kind: ValueKind,
        mut end: StagedEnd,
        own: Option<&Arc<SparedSet>>,
    ) -> Result<(), Failure> {
        let new = || own.map_or_else(|| Arc::new(self.new_chunk_set(&id.cell, id.dot.time)), Arc::clone);
        let version = self.large_store.staged.get_or_add(id, new);
        let is_complete = own.is_some() || version.received.try_lock().is_some_and(|it| it.chunks == end.chunks);
        if !is_complete || !version.set.is_intact() {
            return Err(Failure::Changed);
        }
        set_chunk_set_id(kind, &mut end.header, version.set.id())?;
        version.end.get_or_init(|| end);
        Ok(())
    }

    /// Spares the chunks of a version that was staged when the node stopped.
    pub(in crate::replica) fn restore_staged(&self, log: PartitionId, batch: Sequence, stored: StoredVersion) {
        let StoredVersion { cell, dot, chunk_set, written_after, unmerged_at, end } = stored;
        let spare =
            || Arc::new(self.replica.gc.floors.chunk_gc.spare(self.replica.partition_of_cell(&cell), chunk_set));
        let id = StagedId { log, batch, cell: cell.clone(), dot };
        let version = self.large_store.staged.get_or_add(&id, spare);
        version.set.set_written_after(written_after);
        version.unmerged_at.get_or_init(|| unmerged_at);
        version.end.get_or_init(|| end);
    }

    /// Returns whether the restored versions have all their chunks, and drops those that have not. Blocks on disk.
    ///
    /// # Errors
    /// Fails if one cannot be read. It is dropped too.
    pub(crate) fn check_restored_versions(&self) -> Result<bool, Failure> {
        let staged = &self.large_store.staged;
        let mut result = Ok(true);
        for version in staged.matching(|_| true) {
            let checked = self.check_restored(&version);
            if !matches!(checked, Ok(true)) {
                staged.update(|all| all.retain(|other| other.id != version.id));
                result = result.and(checked);
            }
        }
        result
    }

    fn check_restored(&self, version: &StagedVersion) -> Result<bool, Failure> {
        let Some(stored) = version.to_stored(Lsn(0)) else { return Ok(false) };
        let is_merged = self.is_merged(version)?;
        if !is_merged && self.has_all_chunks(&stored)? {
            return Ok(true);
        }
        // Later versions may change the chunks of a merged one, and an offline salvage gives them other LSNs.
        version.set.set_written_after(Lsn(0));
        Ok(is_merged || self.has_all_chunks(&StoredVersion { written_after: Lsn(0), ..stored })?)
    }

    fn is_merged(&self, StagedVersion { id, unmerged_at, .. }: &StagedVersion) -> Result<bool, Failure> {
        let engine = &self.replica.engine;
        let mut record = None;
        match BlockingCells(engine).get(&id.cell) {
            Ok((found, _)) => record = found,
            // The damage may be why it is not merged. A merge would then be in a later table.
            Err(_) => {
                let position = unmerged_at.get().copied().unwrap_or(Lsn(0));
                engine.scan_after(position, &range_of_cell(&id.cell), PAGE, &mut |_, it| record = Some(it.to_vec()))?;
            }
        }
        Ok(self.visible_record(&id.cell, record.as_deref())?.covers(id.dot))
    }

    /// Whether all chunks of a version that is not merged can be read. It skips older tables, which may be corrupt.
    pub(super) fn has_all_chunks(&self, version: &StoredVersion) -> Result<bool, Failure> {
        let mut range = chunk_range(&version.cell, version.chunk_set, i64::MIN..=i64::MAX);
        let mut chunks = 0;
        let mut count = |_: &[u8], chunk: &[u8]| chunks += u64::from(chunk != CHUNK_TOMBSTONE);
        while let Some(next) = self.replica.engine.scan_after(version.written_after, &range, PAGE, &mut count)? {
            range.from = next;
        }
        Ok(chunks == version.end.chunks)
    }
}
