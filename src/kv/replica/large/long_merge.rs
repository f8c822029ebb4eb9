//! Applies a delta before its key is locked, so that merging its record takes little time. That suits the delta of a long command,
//! and one that needs many chunks from disk: here it can wait for each, while under the lock it would start again.
//!
//! Invariant: the result is used only while the version that it was computed from is unchanged. Otherwise the delta is
//! applied under the lock, as any other.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use annulus_model::causality::{Dot, RecordView, Version};
use annulus_model::collection::{chunk_set_id, has_chunks, large_count};
use annulus_storage::Fetched;
use parking_lot::Mutex;

use crate::replica::LargeStore;
use crate::replica::gc::chunks::SparedSet;
use crate::replica::key::chunk_number;
use crate::replica::large::blocking::BlockingCells;
use crate::replica::large::chunk_store::ChunkStore;
use crate::replica::large::delta::{Delta, DeltaBase, is_delta, is_large};
use crate::replica::large::edit_log::EditStep;
use crate::replica::large::merge::{ChunkEdits, decode_edits, finish_edits};
use crate::replica::large::replicate::ChunkSupply;
use crate::replica::large::rewrite::Rewrite;
use crate::replica::large::write::ChunkCell;
use crate::replica::large::{CellAccess, LargeOps};
use crate::thresholds::Threshold;

/// What storing one version takes. It is used if that version is merged while this value is alive.
pub(crate) struct PreparedMerge {
    key: Vec<u8>,
    dot: Dot,
    /// The version that it was computed from, with its header.
    base: Option<(Dot, Vec<u8>)>,
    header: Vec<u8>,
    cells: Vec<ChunkCell>,
    /// The chunk set of `header`, if it is new.
    set: Option<SparedSet>,
}

/// The merges that are prepared.
#[derive(Default)]
pub(super) struct PreparedMerges {
    all: Mutex<Vec<Weak<PreparedMerge>>>,
    /// Lets other merges skip the lock.
    has_any: AtomicBool,
}

impl PreparedMerges {
    fn update(&self, new: Option<&Arc<PreparedMerge>>) -> Vec<Arc<PreparedMerge>> {
        let mut all = self.all.lock();
        all.retain(|merge| merge.strong_count() > 0);
        all.extend(new.map(Arc::downgrade));
        self.has_any.store(!all.is_empty(), Ordering::Release);
        all.iter().filter_map(Weak::upgrade).collect()
    }
}

/// Returns the delta of `version`, unless the local record `mine` has that version.
fn new_delta<'a>(version: &Version<'a>, mine: &RecordView<'_>) -> Option<Delta<'a>> {
    let delta = Delta::parse(version.kind, version.payload)?.ok()?;
    (!mine.covers(version.dot)).then_some(delta)
}

/// Whether applying `delta` to the local record `mine` takes long even if all chunks are in memory.
fn is_long_delta(delta: &Delta<'_>, mine: &RecordView<'_>) -> bool {
    match delta.base {
        DeltaBase::Full(value) => value.len() + delta.edits.len() > Threshold::ShortValueBytes.get(),
        DeltaBase::Version(dot) => {
            let count =
                mine.versions().find(|own| own.dot == dot).and_then(|base| large_count(base.kind, base.payload));
            let max_edits = Threshold::ShortDeltaEdits.get();
            count > Some(delta.count.saturating_add(Threshold::ShortChangedChunks.get()))
                || delta.edits.len() > max_edits && decode_edits(delta.edits).nth(max_edits).is_some()
        }
    }
}

impl LargeStore {
    /// Writes the remaining chunks of `version` and returns its header, if it is prepared for the local record `mine`.
    #[inline]
    pub(super) fn put_prepared(
        &self,
        access: &mut impl CellAccess,
        key: &[u8],
        version: &Version<'_>,
        delta: &Delta<'_>,
        mine: &RecordView<'_>,
    ) -> Option<Vec<u8>> {
        if !self.merges.has_any.load(Ordering::Acquire) {
            return None;
        }
        let is_stored = |(dot, header): &(Dot, Vec<u8>)| {
            delta.base == DeltaBase::Version(*dot)
                && mine.versions().any(|own| own.dot == *dot && own.payload == header)
        };
        let prepared = self.merges.update(None).into_iter().find(|merge| {
            (&merge.key[..], merge.dot) == (key, version.dot)
                && merge.base.as_ref().is_none_or(is_stored)
                && merge.set.as_ref().is_none_or(SparedSet::is_intact)
        })?;
        self.put_chunks(access, prepared.cells.clone());
        if let Some((base, _)) = prepared.base {
            self.edit_log.record(key, EditStep { dot: version.dot, base, edits: delta.edits.into() });
        }
        Some(prepared.header.clone())
    }
}

impl LargeOps<'_> {
    /// Whether `theirs` should be prepared before it is merged at `cell`, after this many `fetches` for it. Never waits for the disk.
    #[inline]
    pub(crate) fn is_long_merge(
        &self,
        cell: &[u8],
        theirs: &RecordView<'_>,
        fetched: &[Fetched],
        fetches: usize,
    ) -> bool {
        let mut is_long = false;
        if theirs.versions().any(|version| is_delta(&version)) {
            let visit = &mut |mine: &RecordView<'_>| {
                let mut deltas = theirs.versions().filter_map(|version| new_delta(&version, mine));
                is_long = deltas.any(|delta| fetches > Threshold::MergeFetches.get() || is_long_delta(&delta, mine));
            };
            // The merge reports an unreadable record.
            drop(self.replica.read_record(cell, fetched, visit));
        }
        is_long
    }

    /// Prepares the deltas of `theirs`. Errors are ignored, since they recur in the merge. Blocks on disk.
    pub(crate) fn prepare_merge(&self, cell: &[u8], theirs: &RecordView<'_>) -> Vec<Arc<PreparedMerge>> {
        let Ok((bytes, _)) = BlockingCells(&self.replica.engine).get(cell) else { return Vec::new() };
        let Ok(mine) = self.visible_record(cell, bytes.as_deref()) else { return Vec::new() };
        let prepared = theirs.versions().filter_map(|version| self.prepare_delta(cell, &version, &mine));
        prepared.map(Arc::new).inspect(|merge| drop(self.large_store.merges.update(Some(merge)))).collect()
    }

    fn prepare_delta(&self, key: &[u8], version: &Version<'_>, mine: &RecordView<'_>) -> Option<PreparedMerge> {
        let delta = new_delta(version, mine)?;
        let kind = version.kind;
        let large = &self.large_store;
        let access = &mut BlockingCells(&self.replica.engine);
        let missing = &mut Vec::new();
        let (base, mut set, (mut header, mut cells)) = match delta.base {
            // A short value needs no stored chunks, and may stay inline.
            DeltaBase::Full(_) if !is_long_delta(&delta, mine) => return None,
            DeltaBase::Full(value) => {
                let mut store = ChunkStore::new(access, &[], missing, key, 0, usize::MAX);
                let now = self.replica.clock.now();
                let newest = mine.newest_time().max(version.dot.time);
                // Each edit of the inline value would copy all of it.
                let split = large.start_large(&mut store, kind, value, now, newest).ok()?;
                let (header, cells) = finish_edits(split, version, delta.edits, store).ok()?;
                if !has_chunks(kind, &header) {
                    return None;
                }
                let chunk_set = chunk_set_id(kind, &header).ok()?;
                let set = self.replica.gc.floors.chunk_gc.spare(self.replica.partition_of_cell(key), chunk_set);
                (None, Some(set), (header, cells))
            }
            DeltaBase::Version(dot) => {
                let base = mine.versions().find(|own| own.dot == dot && own.kind == kind && is_large(own))?;
                let edits = ChunkEdits { base: base.payload, edits: delta.edits };
                let supply = ChunkSupply { fetched: &[], missing };
                let edited = large.edit_chunks(access, key, version, edits, supply, usize::MAX).ok()?;
                (Some((dot, base.payload.to_vec())), None, edited)
            }
        };
        let changes = cells.iter().map(|(cell, _, chunk)| Some((chunk_number(cell)?, chunk.as_deref())));
        match self.rewrite(key, None, kind, &mut header, &changes.collect::<Option<Vec<_>>>()?) {
            Rewrite::InPlace => {}
            Rewrite::Unneeded => cells = Vec::new(),
            Rewrite::Done(new) => (set, cells) = (Some(new), Vec::new()),
        }
        Some(PreparedMerge { key: key.to_vec(), dot: version.dot, base, header, cells, set })
    }
}
