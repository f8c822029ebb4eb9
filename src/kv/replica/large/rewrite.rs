//! Writes a large change of a collection to a new chunk set, a page at a time, so that its commit needs only the header.
//!
//! Everything here blocks on disk.

use annulus_base::types::ValueKind;
use annulus_model::collection::{chunk_set_id, has_chunks, large_bytes, set_chunk_set_id};
use annulus_storage::ExclusiveLock;

use crate::replica::gc::chunks::SparedSet;
use crate::replica::large::LargeOps;
use crate::replica::large::build::{CHUNK_COST, ChunkSource, OnBacklog, SetWriter, chunk_range};
use crate::thresholds::Threshold;

/// A change in place makes the shard's other commands wait. Up to this multiple of [`Threshold::RewriteCost`], that takes some
/// tens of milliseconds, which is preferred to a copy of more than twice the cost.
const BRIEF_COST_FACTOR: usize = 8;
/// No change is worth a copy of more than this multiple of its cost.
const MAX_COPY_FACTOR: usize = 16;

/// A changed chunk's number and its new contents, unless it is removed.
pub(super) type ChangedChunk<'a> = (i64, Option<&'a [u8]>);

/// How the changed chunks of a collection are stored.
pub(super) enum Rewrite {
    /// They have to be written together with the header.
    InPlace,
    /// They are not needed, because the header no longer refers to chunks.
    Unneeded,
    /// The header now refers to this set, which has them. Keep it until the header is committed.
    Done(SparedSet),
}

impl LargeOps<'_> {
    /// Copies the chunks that `header` refers to, with `changes` in ascending order, to a new chunk set if that is
    /// worth it. `staged` has earlier changes that are not committed yet.
    pub(super) fn rewrite(
        &self,
        key: &[u8],
        staged: Option<&ExclusiveLock>,
        kind: ValueKind,
        header: &mut [u8],
        changes: &[ChangedChunk<'_>],
    ) -> Rewrite {
        let sizes = || changes.iter().map(|(_, chunk)| chunk.map_or(0, <[u8]>::len));
        let cost = sizes().sum::<usize>() + changes.len() * CHUNK_COST;
        let min_cost = Threshold::RewriteCost.get();
        if cost < min_cost {
            return Rewrite::InPlace;
        }
        if !has_chunks(kind, header) {
            return Rewrite::Unneeded;
        }
        let Ok(old_set) = chunk_set_id(kind, header) else { return Rewrite::Unneeded };
        // The write in place decides whether such a chunk is allowed.
        let is_oversized = sizes().any(|bytes| key.len() + bytes > self.replica.max_pair_bytes());
        let copy_factor = if cost < BRIEF_COST_FACTOR * min_cost { 2 } else { MAX_COPY_FACTOR };
        if is_oversized || cost < large_bytes(kind, header) / copy_factor {
            return Rewrite::InPlace;
        }
        let mut source = ChunkSource::new(key, old_set);
        if let Some(lock) = staged {
            lock.scan_staged(&chunk_range(key, old_set, i64::MIN..=i64::MAX), &mut |cell, chunk| {
                source.replace(cell, chunk)
            });
        }
        let mut writer = SetWriter::new(self.replica, key, staged, OnBacklog::Fail);
        let is_changed = |number| changes.binary_search_by_key(&number, |(number, _)| *number).is_ok();
        let mut copy = || {
            let keep = &mut |number, chunk| if is_changed(number) { Ok(()) } else { writer.add(number, chunk) };
            source.for_each(&self.replica.engine, i64::MIN..=i64::MAX, keep)?;
            let mut written = changes.iter().filter_map(|(number, chunk)| Some((*number, (*chunk)?)));
            written.try_for_each(|(number, chunk)| writer.add(number, chunk.to_vec()))
        };
        // A write in place reports a failure again, or waits for the end of a stall.
        match copy().and_then(|()| writer.finish()) {
            Ok(set) if set_chunk_set_id(kind, header, set.id()).is_ok() => Rewrite::Done(set),
            _ => Rewrite::InPlace,
        }
    }
}
