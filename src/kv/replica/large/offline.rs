//! The large collections of a store that no node has open, for `annulus check` and `annulus salvage`.

use std::collections::{BTreeMap, BTreeSet};

use annulus_base::types::{Lsn, ValueKind};
use annulus_model::causality::{RecordDraft, RecordView, Version};
use annulus_model::collection::{ElementDigest, chunk_set_id};
use annulus_storage::{Error, Fetched, Read, SalvagePlan, StoreContents};

use crate::replica::cells::ReadFn;
use crate::replica::expiry::index::PROGRESS_KEY;
use crate::replica::key::records_affected_by;
use crate::replica::large::chunk_store::ChunkStore;
use crate::replica::large::delta::is_large;
use crate::replica::large::merge::finish_edits;
use crate::replica::large::value::{EMPTY_VALUE, LargeValue};
use crate::replica::large::write::ChunkCell;
use crate::replica::large::{CHUNK_TOMBSTONE, ChunkReads, INLINE_BYTES};
use crate::replica::salvage::{forgotten_record, refers_to_chunks};

/// Reads chunks, and keeps a read error apart from the chunks being wrong.
struct StoredChunks<'a> {
    contents: &'a StoreContents,
    error: Option<Error>,
}

impl ChunkReads for StoredChunks<'_> {
    fn read_chunk(&mut self, cell: &[u8], _: &[Fetched], visit: ReadFn<'_>) -> Result<Read, Error> {
        match self.contents.get(cell) {
            Ok(chunk) => visit(chunk.as_deref()),
            Err(error) => {
                self.error = Some(error);
                return Ok(Read::Cold);
            }
        }
        Ok(Read::Done(Lsn(0)))
    }
}

/// Runs `read` on the chunks of a version of the key `cell`. Its result is `None` if they are wrong.
fn with_chunks<T>(
    contents: &StoreContents,
    cell: &[u8],
    version: &Version<'_>,
    read: impl FnOnce(ChunkStore<'_>) -> Option<T>,
) -> Result<Option<T>, Error> {
    let Ok(chunk_set) = chunk_set_id(version.kind, version.payload) else { return Ok(None) };
    let mut chunks = StoredChunks { contents, error: None };
    let result = read(ChunkStore::new(&mut chunks, &[], &mut Vec::new(), cell, chunk_set, usize::MAX));
    chunks.error.map_or(Ok(result), Err)
}

/// Returns the engine keys of the collections whose chunks do not match their headers.
///
/// # Errors
/// Returns storage errors.
pub fn inconsistent_collections(contents: &StoreContents) -> Result<BTreeSet<Vec<u8>>, Error> {
    let mut found = BTreeSet::new();
    contents.for_each(&mut |cell, value| {
        let Some(Ok(record)) = refers_to_chunks(cell, value).then(|| RecordView::decode(value)) else { return Ok(()) };
        for version in record.versions().filter(is_large) {
            let verified = with_chunks(contents, cell, &version, |mut chunks| {
                let mut digest = ElementDigest::new(version.kind, version.payload, 0).ok()?;
                while digest.step(&mut chunks).ok()?.is_none() {}
                Some(())
            })?;
            found.extend(verified.is_none().then(|| cell.to_vec()));
        }
        Ok(())
    })?;
    Ok(found)
}

/// Returns the engine keys of the collections that may lose their newest record or some chunks in a salvage.
///
/// # Errors
/// Returns storage errors.
pub fn affected_collections(plan: &SalvagePlan<'_>) -> Result<BTreeSet<Vec<u8>>, Error> {
    let ranges: Vec<_> = plan.lost().iter().flat_map(records_affected_by).collect();
    let mut found = BTreeSet::new();
    plan.visit_survivors(&ranges, &mut |cell, value| {
        if refers_to_chunks(cell, value) {
            found.insert(cell.to_vec());
        } else {
            found.remove(cell);
        }
    })?;
    Ok(found)
}

/// Returns the entries that make a salvaged store safe to use, given its damaged collections. One that `is_replicated`
/// is forgotten, so that it is copied again. Any other keeps what is left, and a hash or set gets a header that says so.
/// The expiry index is built again.
///
/// # Errors
/// Returns storage errors.
pub fn amend_collections(
    contents: &StoreContents,
    damaged: &BTreeSet<Vec<u8>>,
    is_replicated: &dyn Fn(&[u8]) -> bool,
) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, Error> {
    let mut entries = BTreeMap::new();
    if contents.get(&PROGRESS_KEY)?.is_some() {
        entries.insert(PROGRESS_KEY.to_vec(), CHUNK_TOMBSTONE.to_vec());
    }
    for cell in damaged {
        if is_replicated(cell) {
            entries.insert(cell.clone(), forgotten_record());
            continue;
        }
        let stored = contents.get(cell)?;
        let Ok(record) = RecordView::decode_or_empty(stored.as_deref()) else { continue };
        let mut headers = Vec::new();
        for version in record.versions().filter(is_large) {
            let Some((header, chunks)) = recount(contents, cell, &version)? else { continue };
            let entry = |(cell, _, chunk): ChunkCell| (cell, chunk.unwrap_or_else(|| CHUNK_TOMBSTONE.to_vec()));
            entries.extend(chunks.into_iter().map(entry));
            headers.push((version.dot, header));
        }
        let mut draft = RecordDraft::from_record(&record);
        for (dot, header) in &headers {
            if header == EMPTY_VALUE { draft.mark_deleted(*dot) } else { draft.replace_payload(*dot, header) }
        }
        entries.insert(cell.clone(), draft.to_record().into_bytes());
    }
    Ok(entries)
}

/// A new header, and the chunks that change with it.
type Recounted = (Vec<u8>, Vec<ChunkCell>);

/// Returns `None` unless the version is a hash or a set. The other types notice a missing chunk when they read it.
fn recount(contents: &StoreContents, cell: &[u8], version: &Version<'_>) -> Result<Option<Recounted>, Error> {
    if !matches!(version.kind, ValueKind::Hash | ValueKind::Set) {
        return Ok(None);
    }
    with_chunks(contents, cell, version, |mut chunks| {
        let mut large = LargeValue::read(version.kind, version.payload, INLINE_BYTES).ok()?;
        match &mut large {
            LargeValue::Hash(hash) => hash.recount(&mut chunks).ok()?,
            LargeValue::Set(set) => set.recount(&mut chunks).ok()?,
            _ => return None,
        }
        finish_edits(large, version, &[], chunks).ok()
    })
}
