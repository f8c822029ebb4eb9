//! Merges received records that contain large collections, by applying their deltas to the local chunks or storing all
//! their elements.

use std::collections::BTreeSet;
use std::sync::Arc;

use annulus_base::codec::{Reader, put_item};
use annulus_base::types::ValueKind;
use annulus_model::causality::{Dot, PurgeBounds, Record, RecordDraft, RecordView, Version};
use annulus_model::collection::chunks::{ChunkAccess, MissingChunk};
use annulus_model::collection::edits::{CollectionEdit, removed_indexes};
use annulus_model::collection::stream::StreamChanges;
use annulus_model::collection::{Hash, chunk_set_id, has_chunks, update_ttl_header};
use annulus_storage::{Access, Begin, Fetched, Read, Transaction};

use crate::replica::cell_op::{raw_view, view};
use crate::replica::key::key_head;
use crate::replica::large::chunk_store::ChunkStore;
use crate::replica::large::delta::{Delta, DeltaBase, is_delta, is_large};
use crate::replica::large::edit_log::EditStep;
use crate::replica::large::omitted::OmittedString;
use crate::replica::large::replaced::ReplacedValue;
use crate::replica::large::replicate::ChunkSupply;
use crate::replica::large::value::{EMPTY_VALUE, ElementQuery, LargeValue};
use crate::replica::large::write::{ChunkCell, chunk_cells};
use crate::replica::large::{CellAccess, LargeError, LargeOps, strings};
use crate::replica::operation::{Inputs, Reach};
use crate::replica::replication::MergeResult;
use crate::replica::{Committed, Failure, LargeStore, MAX_TXN_BYTES, Moment};

/// The result of converting a received record to its local form.
pub(in crate::replica) enum Localized {
    /// The record has no deltas.
    Unchanged,
    /// The chunks were written, and this record refers to them.
    Record(Record),
    /// A delta's base version is not stored here.
    MissingBase,
}

/// What to do about a delta whose base is missing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::replica) enum OnMissingBase {
    /// Refuse its record.
    Refuse,
    /// Discard its version if another one in the record hides it. A lock holder cannot catch up first, and must not lose the
    /// visible value of a committed record.
    DiscardIfHidden,
}

/// A received version with its delta, and the local record that it will be merged into.
struct IncomingVersion<'a, 'b> {
    version: Version<'a>,
    delta: Delta<'a>,
    mine: &'b RecordView<'b>,
}

impl LargeOps<'_> {
    /// Converts `theirs` to a record that can be stored here, by applying its deltas to the local chunks.
    ///
    /// # Errors
    /// Fails if chunks must be fetched first or cannot be read.
    pub(in crate::replica) fn localize_record<S: CellAccess>(
        &self,
        access: &mut S,
        key: &[u8],
        theirs: &RecordView<'_>,
        ChunkSupply { fetched, missing }: ChunkSupply<'_>,
        now: Moment,
        on_missing: OnMissingBase,
    ) -> Result<Localized, LargeError> {
        if !theirs.versions().any(|version| is_delta(&version)) {
            return Ok(Localized::Unchanged);
        }
        let flushed = self.replica.flush_time(key_head(key).unwrap_or_default().1);
        let mut bytes = Vec::new();
        if access.read(key, &mut |record| bytes.extend_from_slice(record.unwrap_or_default()))? == Read::Cold {
            return Err(LargeError::Cold);
        }
        let mine = view(Some(&bytes[..]).filter(|bytes| !bytes.is_empty()), flushed)?;
        let mut made: Vec<(Dot, Vec<u8>)> = Vec::new();
        let mut strings: Vec<(Dot, Arc<ReplacedValue>)> = Vec::new();
        let mut plan = RecordDraft::from_record(theirs);
        for version in theirs.versions() {
            let Some(delta) = Delta::parse(version.kind, version.payload) else { continue };
            // A version that the merge drops needs no elements. It stays in the record, so that its ballot is checked.
            if theirs.after_flush(flushed).versions().all(|left| left.dot != version.dot) {
                plan.mark_deleted(version.dot);
                continue;
            }
            if let Some(omitted) = OmittedString::of_version(&version) {
                let own = OmittedString { dot: version.dot, ..omitted };
                if let Some(value) = own.find_in(&mine).or_else(|| omitted.find_in(&mine)) {
                    plan.replace_with_string(version.dot, value);
                    continue;
                }
                let replaced = self.large_store.replaced.find(key, omitted.dot);
                if let Some(replaced) = replaced.filter(|it| omitted.value_of(&it.version()).is_some()) {
                    strings.push((version.dot, replaced));
                    continue;
                }
            } else {
                let incoming = IncomingVersion { version, delta: delta?, mine: &mine };
                let supply = ChunkSupply { fetched, missing: &mut *missing };
                if let Some(payload) = self.large_store.localize_version(&mut *access, key, &incoming, supply, now)? {
                    made.push((version.dot, payload));
                    continue;
                }
                if let Some(prepared) = self.large_store.targets.prepared(key, version.dot, &mine) {
                    // A trimmed context does not cover the base, whose chunks change here.
                    if let Some(base) = prepared.replaced_base() {
                        plan.supersede(base).map_err(Failure::from)?;
                    }
                    self.large_store.put_chunks(&mut *access, prepared.cells.clone());
                    made.push((version.dot, prepared.header.clone()));
                    continue;
                }
            }
            let is_hidden = theirs.greatest().is_some_and(|greatest| greatest.dot != version.dot);
            let is_discarded = is_hidden && on_missing == OnMissingBase::DiscardIfHidden;
            if !is_discarded && is_gained(&version, &mine, theirs) {
                return Ok(Localized::MissingBase);
            }
            plan.mark_deleted(version.dot);
        }
        if have_common_chunks(theirs, &mine, &made) {
            return Ok(Localized::MissingBase);
        }
        made.iter().for_each(|(dot, payload)| plan.replace_payload(*dot, payload));
        strings.iter().for_each(|(dot, replaced)| plan.replace_with_string(*dot, replaced.version().payload));
        Ok(Localized::Record(plan.to_record()))
    }

    /// Applies the deltas of `theirs` to the chunks at `cell`, and calls `merge` with the localized record.
    ///
    /// # Errors
    /// See `Replica::merge_record`.
    pub(in crate::replica) fn merge_large(
        &self,
        cell: &[u8],
        theirs: &RecordView<'_>,
        commit: Option<Committed>,
        fetched: &[Fetched],
        merge: impl FnOnce(&mut Transaction<'_>, &RecordView<'_>) -> Result<MergeResult, Failure>,
    ) -> Result<MergeResult, Failure> {
        let keys = [cell];
        let mut missing = Vec::new();
        // A lock holder that refused a committed record could never unlock. The executor has bounded its size.
        let must_accept = commit.is_some_and(|commit| commit.is_locked);
        let room = if must_accept { usize::MAX } else { MAX_TXN_BYTES };
        let mut transaction = match self.replica.engine.begin(&keys, fetched, (Access::Change, room))? {
            Begin::Ready(transaction) => transaction,
            Begin::Cold => return Ok(MergeResult::Cold),
            Begin::Stalled => return Ok(MergeResult::Busy),
            Begin::Large => return Err(Failure::ReadTooLarge),
        };
        if must_accept {
            transaction.remove_size_limit();
        }
        let on_missing = if must_accept { OnMissingBase::DiscardIfHidden } else { OnMissingBase::Refuse };
        let supply = ChunkSupply { fetched, missing: &mut missing };
        let record =
            match self.localize_record(&mut transaction, cell, theirs, supply, self.replica.clock.now(), on_missing) {
                Ok(Localized::Record(record)) => record,
                Ok(Localized::Unchanged) => RecordDraft::from_record(theirs).to_record(),
                Ok(Localized::MissingBase) => return Ok(MergeResult::MissingBase),
                Err(LargeError::Failed(failure)) => return Err(failure),
                Err(LargeError::Cold) => {
                    self.large_store.missing.record(cell, missing);
                    return Ok(MergeResult::Cold);
                }
            };
        // The versions for which chunks were changed here.
        let has_value =
            |dot: &Dot| record.view().versions().any(|version| version.dot == *dot && !version.is_delete_marker());
        let mut fresh: Vec<Dot> =
            theirs.versions().filter(is_delta).map(|version| version.dot).filter(has_value).collect();
        transaction.read(cell, &mut |bytes| fresh.retain(|dot| raw_view(bytes).is_ok_and(|mine| !mine.covers(*dot))));
        let result = merge(&mut transaction, &record.view())?;
        let (MergeResult::Stored(position) | MergeResult::Fenced(position)) = result else { return Ok(result) };
        // Report a storage rejection as such. Reporting a missing base would have all elements sent in vain.
        transaction.check()?;
        // Commit chunk changes only together with the version that refers to them.
        let mut is_merged = false;
        transaction.read(cell, &mut |bytes| {
            is_merged = raw_view(bytes)
                .is_ok_and(|own| fresh.iter().all(|dot| own.versions().any(|version| version.dot == *dot)));
        });
        if !is_merged {
            return Ok(if matches!(result, MergeResult::Stored(_)) { MergeResult::MissingBase } else { result });
        }
        let position = position.max(transaction.commit()?);
        Ok(if matches!(result, MergeResult::Stored(_)) {
            MergeResult::Stored(position)
        } else {
            MergeResult::Fenced(position)
        })
    }
}

/// Whether two new versions in `made` have edited the chunks of one base. One of them needs a copy.
fn have_common_chunks(theirs: &RecordView<'_>, mine: &RecordView<'_>, made: &[(Dot, Vec<u8>)]) -> bool {
    if made.len() < 2 {
        return false;
    }
    let mut chunk_sets = BTreeSet::new();
    theirs.versions().filter(|version| !mine.covers(version.dot)).any(|version| {
        let header = made.iter().find(|(dot, header)| *dot == version.dot && has_chunks(version.kind, header));
        header.and_then(|(_, header)| chunk_set_id(version.kind, header).ok()).is_some_and(|id| !chunk_sets.insert(id))
    })
}

impl LargeStore {
    /// Returns the local payload of a version, or `None` if its base is not stored here.
    fn localize_version<S: CellAccess>(
        &self,
        access: &mut S,
        key: &[u8],
        IncomingVersion { version, delta, mine }: &IncomingVersion<'_, '_>,
        ChunkSupply { fetched, missing }: ChunkSupply<'_>,
        now: Moment,
    ) -> Result<Option<Vec<u8>>, LargeError> {
        if let Some(own) = mine.versions().find(|own| own.dot == version.dot) {
            return Ok(Some(own.payload.to_vec()));
        }
        if mine.covers(version.dot) {
            // The merge drops this version.
            return Ok(Some(EMPTY_VALUE.to_vec()));
        }
        if let Some(header) = self.staged.use_header(key, version.dot) {
            return Ok(Some(header));
        }
        if let Some(header) = self.put_prepared(&mut *access, key, version, delta, mine) {
            return Ok(Some(header));
        }
        let kind = version.kind;
        let room = if access.has_size_limit() { MAX_TXN_BYTES + self.max_pair_bytes } else { usize::MAX };
        let replaced = match delta.base {
            DeltaBase::Version(dot) if mine.versions().all(|own| own.dot != dot) => self.replaced.find(key, dot),
            _ => None,
        };
        let mut bases = mine.versions().chain(replaced.as_deref().map(ReplacedValue::version));
        let (mut value, inline_limit) = match delta.base {
            DeltaBase::Full(value) => (value.to_vec(), self.inline_limit(kind) / 2),
            DeltaBase::Version(dot) => match bases.find(|own| own.dot == dot && own.kind == kind) {
                Some(own) if is_large(&own) => {
                    let edits = ChunkEdits { base: own.payload, edits: delta.edits };
                    let supply = ChunkSupply { fetched, missing };
                    let (header, cells) = match self.edit_chunks(&mut *access, key, version, edits, supply, room) {
                        Err(LargeError::Failed(_)) if refers_to_external(kind, delta.edits) => return Ok(None),
                        edited => edited?,
                    };
                    replaced.iter().for_each(|base| base.mark_reused());
                    self.put_chunks(access, cells);
                    self.edit_log.record(key, EditStep { dot: version.dot, base: dot, edits: delta.edits.into() });
                    return Ok(Some(header));
                }
                Some(own) if !refers_to_external(kind, delta.edits) => (own.payload.to_vec(), self.inline_limit(kind)),
                _ => return Ok(None),
            },
        };
        // Each edit of an inline value rewrites all of it, so the later ones are applied to its chunks.
        let mut edits = Reader::new(delta.edits);
        while !edits.is_empty() && value.len() <= self.inline_limit(kind) {
            value = CollectionEdit::decode(&mut edits)?.apply(kind, &value, 0)?;
        }
        if value.len() <= inline_limit {
            if kind == ValueKind::Hash {
                update_ttl_header(&mut value, version.expiry);
            }
            return Ok(Some(value));
        }
        let newest = mine.newest_time().max(version.dot.time);
        let mut store = ChunkStore::new(&mut *access, fetched, &mut *missing, key, 0, room);
        let large = self.start_large(&mut store, kind, &value, now, newest)?;
        let (header, cells) = finish_edits(large, version, edits.rest(), store)?;
        self.put_chunks(access, cells);
        Ok(Some(header))
    }

    /// Applies `edits` to the collection with the header `base`, reading up to `room` bytes. Returns the payload of the
    /// resulting `version` and the chunks to write.
    pub(super) fn edit_chunks<S: CellAccess>(
        &self,
        access: &mut S,
        key: &[u8],
        version: &Version<'_>,
        ChunkEdits { base, edits }: ChunkEdits<'_>,
        ChunkSupply { fetched, missing }: ChunkSupply<'_>,
        room: usize,
    ) -> Result<(Vec<u8>, Vec<ChunkCell>), LargeError> {
        let store = ChunkStore::new(access, fetched, missing, key, chunk_set_id(version.kind, base)?, room);
        finish_edits(self.open_large(version.kind, base)?, version, edits, store)
    }
}

/// Edits to a collection that is stored in chunks.
#[derive(Clone, Copy)]
pub(super) struct ChunkEdits<'a> {
    /// The header of the collection that they apply to.
    pub(super) base: &'a [u8],
    pub(super) edits: &'a [u8],
}

/// Whether `edits` keep a field with an external value. A replica that has removed the field as expired lacks their base.
fn refers_to_external(kind: ValueKind, edits: &[u8]) -> bool {
    let has_external = |fields| {
        Hash::decode_or_empty(Some(fields)).is_ok_and(|hash| hash.elements().flatten().any(|it| it.external.is_some()))
    };
    let added = |edit| if let Ok(CollectionEdit::Named { added, .. }) = edit { Some(added) } else { None };
    kind == ValueKind::Hash && decode_edits(edits).map_while(added).any(has_external)
}

/// Applies `edits` to an open collection. Returns the payload of the resulting version and the chunks to write.
pub(super) fn finish_edits(
    mut large: LargeValue,
    &Version { kind, expiry, .. }: &Version<'_>,
    edits: &[u8],
    mut store: ChunkStore<'_>,
) -> Result<(Vec<u8>, Vec<ChunkCell>), LargeError> {
    let header = apply_edits(&mut large, kind, edits, &mut store).and_then(|()| large.encode(0, &mut store));
    let mut header = header.map_err(|miss| store.error_for(miss))?;
    if kind == ValueKind::Hash
        && let Some(value) = header.as_mut()
    {
        update_ttl_header(value, expiry);
    }
    Ok((header.unwrap_or_else(|| EMPTY_VALUE.to_vec()), chunk_cells(store.key, store.finish(kind))))
}

/// Whether merging `theirs` into `mine` adds `version`. It does not if that is known, superseded, or the result of a deposed leader.
fn is_gained(version: &Version<'_>, mine: &RecordView<'_>, theirs: &RecordView<'_>) -> bool {
    // The merge itself reports an error.
    let is_merged = || {
        let merged = annulus_model::causality::merge(mine, theirs, PurgeBounds::default()).ok();
        merged.is_none_or(|merged| merged.plan.versions().iter().any(|kept| kept.dot == version.dot))
    };
    !mine.covers(version.dot) && is_merged()
}

/// Returns the versions of which `theirs` has only the header, and whose elements the replica that stores `mine` needs.
pub(crate) fn missing_versions<'a>(
    mine: &RecordView<'_>,
    theirs: &RecordView<'a>,
) -> impl Iterator<Item = Version<'a>> {
    let is_missing = move |version: &Version<'_>| {
        let delta = Delta::parse(version.kind, version.payload);
        matches!(delta, Some(Ok(Delta { base: DeltaBase::Version(_), .. }))) && is_gained(version, mine, theirs)
    };
    theirs.versions().filter(is_missing)
}

/// Decodes a sequence of edits.
pub(super) fn decode_edits(
    bytes: &[u8],
) -> impl Iterator<Item = Result<CollectionEdit<'_>, annulus_model::collection::Unreadable>> {
    let mut reader = Reader::new(bytes);
    std::iter::from_fn(move || {
        if reader.is_empty() {
            return None;
        }
        let edit = CollectionEdit::decode(&mut reader);
        if edit.is_err() {
            reader.rest();
        }
        Some(edit)
    })
}

/// Applies received edits to a large collection.
fn apply_edits(
    large: &mut LargeValue,
    kind: ValueKind,
    incoming: &[u8],
    chunks: &mut impl ChunkAccess,
) -> Result<(), MissingChunk> {
    if let LargeValue::String(string) = large {
        return strings::apply_edits(string, incoming, chunks);
    }
    for edit in decode_edits(incoming) {
        let edit = edit?;
        let mut names = Vec::new();
        let (reach, numbers) = match edit {
            CollectionEdit::End { end, removed: 0, .. } => (Reach::Edge { end }, [0; 3]),
            CollectionEdit::End { end, removed, .. } => (Reach::End { end }, [0, removed as i64, 0]),
            CollectionEdit::SetIndex(index, _) => (Reach::Index, [index as i64, 0, 0]),
            CollectionEdit::Trim(start, stop) => (Reach::Trim, [start, stop, 0]),
            CollectionEdit::Remove(gaps) => {
                let LargeValue::List(list) = large else { return Err(MissingChunk::Unreadable) };
                list.remove(&removed_indexes(gaps)?, chunks)?;
                continue;
            }
            CollectionEdit::Insert(index, element) => {
                let LargeValue::List(list) = large else { return Err(MissingChunk::Unreadable) };
                list.insert(index, element, chunks)?;
                continue;
            }
            CollectionEdit::Stream(changes) => {
                let LargeValue::Stream(stream) = large else { return Err(MissingChunk::Unreadable) };
                stream.apply(&StreamChanges::read(changes)?, chunks)?;
                continue;
            }
            CollectionEdit::Overwrite(..) | CollectionEdit::Extend(_) => return Err(MissingChunk::Unreadable),
            CollectionEdit::Named { .. } => {
                edit.names(kind)?.into_iter().for_each(|name| put_item(&mut names, name));
                (Reach::Names, [0; 3])
            }
        };
        let inputs = Inputs { numbers, operand: &names, ..Inputs::default() };
        // Treat nothing as expired, because fields that the sender removed must be removed here too.
        let query = ElementQuery { reach, inputs, own_ms: 0 };
        if large.run_native(&query, &mut Vec::new(), chunks)?.is_none() {
            let window = large.open(&query, chunks)?;
            let part = edit.apply(kind, &window.value, window.before)?;
            large.close(&query, &window, &part, chunks)?;
        }
    }
    Ok(())
}
