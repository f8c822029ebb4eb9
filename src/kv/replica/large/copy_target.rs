//! The receiving side of a catch-up: prepares the versions of a large collection that this replica has missed.
//!
//! A version is prepared from a *base* and the edits since. The base is a stored version, or a copy whose pages were
//! written to a chunk set that no record refers to yet. Preparing takes no lock and changes nothing. The result is used
//! when a record with that version's header is merged, so the rules for accepting a record stay the same.
//!
//! Invariant: all edits of a catch-up are stored at once. *Breaks otherwise:* an intermediate version of an old ballot
//! reaches a majority, is read, and is then replaced by a version that never included it.
//! Invariant: a prepared version is used only while its base is unchanged. Its chunks would be wrong otherwise.
//! Invariant: storing a prepared version supersedes its base, even if the sender's context no longer covers that. *Breaks
//! otherwise:* the base stays as a sibling, whose header refers to the changed chunks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Lsn, NodeNumber};
use annulus_model::causality::{Context, Dot, Record, RecordView, Time, Version};
use annulus_model::collection::{chunk_set_id, has_chunks, set_chunk_set_id};
use annulus_storage::Access;
use parking_lot::Mutex;

use crate::replica::gc::chunks::SparedSet;
use crate::replica::key::{chunk_key, key_head};
use crate::replica::large::blocking::BlockingCells;
use crate::replica::large::chunk_store::ChunkStore;
use crate::replica::large::copy_source::ChunkPage;
use crate::replica::large::delta::{Delta, DeltaBase, is_large};
use crate::replica::large::edit_log::EditStep;
use crate::replica::large::merge::{ChunkEdits, finish_edits, missing_versions};
use crate::replica::large::replicate::ChunkSupply;
use crate::replica::large::write::ChunkCell;
use crate::replica::large::{CHUNK_TOMBSTONE, LargeError, LargeOps};
use crate::replica::{Failure, LargeStore};

/// How long copies and prepared versions are kept without being used.
const TTL: Duration = Duration::from_secs(60);
/// Copies, and earlier prepared versions, kept per key: one for each sibling.
const MAX_COPIES: usize = annulus_model::causality::MAX_VERSIONS;
/// The prepared versions of all keys may be as large as this many catch-ups.
const MAX_CATCH_UPS: usize = 4;

/// A version whose chunks are stored here.
#[derive(Clone)]
struct Base {
    dot: Dot,
    header: Vec<u8>,
    /// The chunk set, if no record refers to it.
    copy: Option<Arc<SparedSet>>,
}

impl Base {
    /// Whether its chunks are unchanged, given the local record.
    fn is_intact(&self, mine: &RecordView<'_>) -> bool {
        match &self.copy {
            // Removing expired fields changes the header, but not the dot.
            None => mine.versions().any(|own| own.dot == self.dot && own.payload == self.header),
            Some(copy) => {
                // Trimming may have removed the dot from the context since the copy was stored.
                let is_in_copy = |own: Version<'_>| chunk_set_id(own.kind, own.payload) == Ok(copy.id());
                copy.is_intact() && !mine.covers(self.dot) && !mine.versions().filter(is_large).any(is_in_copy)
            }
        }
    }
}

/// A version that can be stored by writing `cells` and a record with `header`.
pub(super) struct PreparedVersion {
    dot: Dot,
    base: Base,
    /// That of the record with which it came.
    context: Context,
    pub(super) header: Vec<u8>,
    pub(super) cells: Vec<ChunkCell>,
    bytes: usize,
}

impl PreparedVersion {
    /// The earlier version whose chunks it takes over, if there is one.
    pub(super) fn replaced_base(&self) -> Option<Dot> {
        (self.base.dot != self.dot).then_some(self.base.dot)
    }
}

fn cell_bytes(cells: &[ChunkCell]) -> usize {
    cells.iter().map(|(cell, _, chunk)| cell.len() + chunk.as_ref().map_or(0, Vec::len)).sum()
}

/// What was fetched for one key.
#[derive(Default)]
struct CopyTarget {
    copies: Vec<Base>,
    prepared: Vec<Arc<PreparedVersion>>,
    used: Duration,
}

impl CopyTarget {
    /// Adds the versions that were `prepared` for `theirs`, given the local record `mine`.
    fn add_prepared(&mut self, prepared: Vec<Arc<PreparedVersion>>, mine: &RecordView<'_>, theirs: &RecordView<'_>) {
        // A leader may need siblings from different replicas together.
        let earlier = std::mem::replace(&mut self.prepared, prepared);
        let is_useful = |old: &Arc<PreparedVersion>| old.base.is_intact(mine) && !theirs.covers(old.dot);
        self.prepared.extend(earlier.into_iter().filter(is_useful).take(MAX_COPIES));
    }
}

/// The copies and prepared versions, by engine key.
#[derive(Default)]
pub(super) struct CopyTargets(Mutex<BTreeMap<Vec<u8>, CopyTarget>>);

impl CopyTargets {
    /// Returns the version `dot` of `cell`, if it is prepared and can be merged into the local record `mine`.
    pub(super) fn prepared(&self, cell: &[u8], dot: Dot, mine: &RecordView<'_>) -> Option<Arc<PreparedVersion>> {
        let found = self.0.lock().get(cell)?.prepared.iter().find(|version| version.dot == dot).cloned();
        found.filter(|version| version.base.is_intact(mine))
    }

    fn bases(&self, cell: &[u8], mine: &RecordView<'_>) -> Vec<Base> {
        let mut bases = self.0.lock().get(cell).map(|target| target.copies.clone()).unwrap_or_default();
        bases.retain(|base| base.is_intact(mine));
        let stored = mine.versions().filter(is_large);
        bases.extend(stored.map(|own| Base { dot: own.dot, header: own.payload.to_vec(), copy: None }));
        bases
    }

    /// The bases whose chunks go to prepared siblings of the version `dot` in `theirs`.
    fn bases_of_siblings(&self, cell: &[u8], dot: Dot, theirs: &RecordView<'_>) -> Vec<Dot> {
        let all = self.0.lock();
        let prepared = all.get(cell).into_iter().flat_map(|target| &target.prepared);
        let siblings = prepared.filter(|other| !theirs.covers(other.dot) && !other.context.covers(dot));
        siblings.map(|other| other.base.dot).collect()
    }

    fn update(&self, cell: &[u8], now: Duration, change: impl FnOnce(&mut CopyTarget)) {
        let mut all = self.0.lock();
        let target = all.entry(cell.to_vec()).or_default();
        target.used = now;
        change(target);
    }

    /// Drops the prepared versions that were used least recently, until all fit into `limit` bytes.
    fn trim(&self, limit: usize) {
        let mut all = self.0.lock();
        let mut targets: Vec<&mut CopyTarget> = all.values_mut().collect();
        targets.sort_by_key(|target| std::cmp::Reverse(target.used));
        let mut bytes = 0;
        for target in targets {
            if bytes > limit {
                target.prepared.clear();
            }
            bytes += target.prepared.iter().map(|version| version.bytes).sum::<usize>();
        }
    }
}

/// The result of [`LargeOps::prepare_versions`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Preparation {
    /// The record can be merged. This many of its versions were missing.
    Done(usize),
    /// The steps do not lead to this version.
    NoPath(Dot),
    /// The steps to this version cannot be applied in one transaction.
    NeedsCopy(Dot),
}

/// A copy that is being received. Its chunks become garbage if it is dropped unfinished.
pub(crate) struct IncomingCopy {
    cell: Vec<u8>,
    set: Arc<SparedSet>,
}

impl LargeStore {
    /// The versions of `cell` that edits can be applied to, given its record.
    pub(crate) fn base_versions(&self, cell: &[u8], mine: &RecordView<'_>) -> Vec<Dot> {
        self.targets.bases(cell, mine).iter().map(|base| base.dot).collect()
    }

    /// Whether the version `dot` of `cell` is prepared, given the local record.
    pub(crate) fn is_prepared(&self, cell: &[u8], dot: Dot, mine: &RecordView<'_>) -> bool {
        self.targets.prepared(cell, dot, mine).is_some()
    }

    /// Drops the copies and prepared versions of `cell` that `stored` covers. A later catch-up may need the others.
    pub(crate) fn forget_stored(&self, cell: &[u8], stored: &RecordView<'_>) {
        if let Some(target) = self.targets.0.lock().get_mut(cell) {
            target.copies.retain(|copy| !stored.covers(copy.dot));
            target.prepared.retain(|version| !stored.covers(version.dot));
        }
    }

    /// Drops what was fetched for `cell`.
    pub(crate) fn forget_fetched(&self, cell: &[u8]) {
        let target = self.targets.0.lock().remove(cell);
        drop(target);
    }
}

impl LargeOps<'_> {
    /// Returns a version of `theirs`, the record that `node` has sent in a sync, whose elements have to be fetched for
    /// `cell`. Returns `None` if its ballot would be refused anyway. Blocks on disk.
    ///
    /// # Errors
    /// Fails if the local record cannot be read.
    pub(crate) fn version_to_fetch(
        &self,
        cell: &[u8],
        theirs: &RecordView<'_>,
        node: NodeNumber,
    ) -> Result<Option<Dot>, Failure> {
        let (bytes, _) = BlockingCells(&self.replica.engine).get(cell)?;
        let mine = self.visible_record(cell, bytes.as_deref())?;
        let theirs = theirs.after_flush(self.replica.flush_time(key_head(cell).unwrap_or_default().1));
        let missing: Vec<Version<'_>> = missing_versions(&mine, &theirs).collect();
        let is_refused = self.replica.has_stale_ballot(
            self.replica.partition_of_cell(cell),
            &mine,
            missing.iter().copied(),
            Some(node),
        );
        let is_unprepared = |dot: &Dot| !self.large_store.is_prepared(cell, *dot, &mine);
        Ok(if is_refused { None } else { missing.iter().map(|version| version.dot).find(is_unprepared) })
    }

    /// Prepares the versions that come with all their elements in `records`, which are by engine key. Blocks on disk.
    ///
    /// # Errors
    /// Fails if a local record cannot be read.
    pub(crate) fn prepare_whole(&self, records: &[(Vec<u8>, Record)]) -> Result<(), Failure> {
        let store = &self.large_store;
        for (cell, theirs) in records {
            let (bytes, _) = BlockingCells(&self.replica.engine).get(cell)?;
            let mine = self.visible_record(cell, bytes.as_deref())?;
            let theirs = theirs.view();
            let unknown = theirs.versions().filter(|version| !mine.covers(version.dot));
            let prepared =
                unknown.filter_map(|version| self.split_whole(cell, &version, &mine)).map(Arc::new).collect();
            store
                .targets
                .update(cell, self.replica.clock.monotonic(), |target| target.add_prepared(prepared, &mine, &theirs));
        }
        store.targets.trim(MAX_CATCH_UPS * store.edit_log.catch_up_limit());
        Ok(())
    }

    /// Prepares `version` in a new chunk set, if it has all its elements.
    fn split_whole(&self, cell: &[u8], version: &Version<'_>, mine: &RecordView<'_>) -> Option<PreparedVersion> {
        let delta = Delta::parse(version.kind, version.payload)?.ok()?;
        let DeltaBase::Full(value) = delta.base else { return None };
        let access = &mut BlockingCells(&self.replica.engine);
        let missing = &mut Vec::new();
        let mut store = ChunkStore::new(access, &[], missing, cell, 0, usize::MAX);
        let now = self.replica.clock.now();
        let newest = mine.newest_time().max(version.dot.time);
        let split = self.large_store.start_large(&mut store, version.kind, value, now, newest).ok()?;
        let (header, cells) = finish_edits(split, version, delta.edits, store).ok()?;
        if !has_chunks(version.kind, &header) {
            return None;
        }
        let chunk_set = chunk_set_id(version.kind, &header).ok()?;
        let set = self.replica.gc.floors.chunk_gc.spare(self.replica.partition_of_cell(cell), chunk_set);
        let base = Base { dot: version.dot, header: header.clone(), copy: Some(Arc::new(set)) };
        let context = Context::new();
        Some(PreparedVersion { dot: version.dot, base, context, header, bytes: cell_bytes(&cells), cells })
    }

    /// Prepares the versions of `theirs` that are missing at `cell`, from `steps` by their dots. Blocks on disk.
    ///
    /// # Errors
    /// Fails if the local record cannot be read.
    pub(crate) fn prepare_versions(
        &self,
        cell: &[u8],
        theirs: &RecordView<'_>,
        steps: &BTreeMap<Dot, EditStep>,
    ) -> Result<Preparation, Failure> {
        let store = &self.large_store;
        let (bytes, _) = BlockingCells(&self.replica.engine).get(cell)?;
        let mine = self.visible_record(cell, bytes.as_deref())?;
        let mut bases = store.targets.bases(cell, &mine);
        let mut prepared = Vec::new();
        for version in missing_versions(&mine, theirs) {
            let taken = store.targets.bases_of_siblings(cell, version.dot, theirs);
            let mut dot = version.dot;
            let mut path = Vec::new();
            let base = loop {
                // Two versions must not share a chunk set.
                if let Some(index) = bases.iter().position(|base| base.dot == dot && !taken.contains(&dot)) {
                    break bases.swap_remove(index);
                }
                let step = steps.get(&dot).filter(|step| step.base.time < dot.time);
                let Some(step) = step else { return Ok(Preparation::NoPath(version.dot)) };
                dot = step.base;
                path.push(&step.edits[..]);
            };
            path.reverse();
            let Some(ready) = self.prepare_version(cell, &version, theirs.context(), base, &path.concat()) else {
                return Ok(Preparation::NeedsCopy(version.dot));
            };
            prepared.push(Arc::new(ready));
        }
        // Another replica may be a few steps behind the sender, and ask here next.
        steps.values().for_each(|step| store.edit_log.record(cell, step.clone()));
        let count = prepared.len();
        store
            .targets
            .update(cell, self.replica.clock.monotonic(), |target| target.add_prepared(prepared, &mine, theirs));
        store.targets.trim(MAX_CATCH_UPS * store.edit_log.catch_up_limit());
        Ok(Preparation::Done(count))
    }

    /// Returns `None` if the changes are too large, or the base cannot be read. A copy helps in both cases.
    fn prepare_version(
        &self,
        cell: &[u8],
        version: &Version<'_>,
        context: Context,
        mut base: Base,
        edits: &[u8],
    ) -> Option<PreparedVersion> {
        let store = &self.large_store;
        let mut missing = Vec::new();
        if let Some(copy) = &base.copy {
            set_chunk_set_id(version.kind, &mut base.header, copy.id()).ok()?;
        }
        let limit = store.edit_log.catch_up_limit();
        let access = &mut BlockingCells(&self.replica.engine);
        let room = limit + store.max_pair_bytes;
        let edited: Result<_, LargeError> = store.edit_chunks(
            access,
            cell,
            version,
            ChunkEdits { base: &base.header, edits },
            ChunkSupply { fetched: &[], missing: &mut missing },
            room,
        );
        let (header, cells) = edited.ok()?;
        let bytes = cell_bytes(&cells);
        (bytes <= room).then_some(PreparedVersion { dot: version.dot, base, context, header, cells, bytes })
    }

    /// Begins to receive a copy of the collection at `cell`, into a new chunk set.
    pub(crate) fn begin_copy(&self, cell: &[u8]) -> IncomingCopy {
        IncomingCopy { cell: cell.to_vec(), set: Arc::new(self.new_chunk_set(cell, Time::ZERO)) }
    }

    /// Writes a page of a copy, and returns its LSN, or `None` during a write stall. After the last page, the copy is
    /// one of the [`LargeStore::base_versions`]. Blocks on disk.
    ///
    /// # Errors
    /// Fails if the disk is full, if the partition's data was dropped meanwhile, and on storage errors.
    pub(crate) fn write_chunk_page(&self, copy: &IncomingCopy, page: &ChunkPage) -> Result<Option<Lsn>, Failure> {
        // The engine admits chunks on a full disk, because they normally accompany their key's record.
        self.replica.engine.writable()?;
        let cells = BlockingCells(&self.replica.engine);
        let mut changes = Vec::with_capacity(page.chunks.len());
        for (number, chunk) in &page.chunks {
            let cell = chunk_key(&copy.cell, copy.set.id(), *number);
            let existed = cells.get(&cell)?.0.is_some_and(|old| old != CHUNK_TOMBSTONE);
            let exists = chunk != CHUNK_TOMBSTONE;
            if existed || exists {
                changes.push((cell, chunk, i8::from(exists) - i8::from(existed)));
            }
        }
        let Some(mut locked) = cells.lock(&copy.cell, Access::Change)? else { return Ok(None) };
        if !copy.set.is_intact() {
            return Err(Failure::Moved);
        }
        for (cell, chunk, keys) in changes {
            locked.put_companion(cell, chunk, keys);
        }
        let position = locked.commit()?;
        self.large_store.targets.update(&copy.cell, self.replica.clock.monotonic(), |target| {
            if let Some((dot, header)) = page.end.clone() {
                target.copies.insert(0, Base { dot, header, copy: Some(Arc::clone(&copy.set)) });
                target.copies.truncate(MAX_COPIES);
            }
        });
        Ok(Some(position))
    }

    /// Drops the copies, sent or received, the prepared versions, the replaced values and the audits that are no longer used.
    pub(crate) fn expire_copies(&self) {
        let now = self.replica.clock.monotonic();
        self.large_store.sources.expire(now);
        self.large_store.audits.expire(now);
        self.expire_replaced();
        self.large_store.targets.0.lock().retain(|_, target| now < target.used + TTL);
    }
}
