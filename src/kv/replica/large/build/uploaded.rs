//! Runs an update that stores uploads. Its function sees their handles as values, and the result then gets the real ones.
//!
//! A string takes over the chunk set of its upload. A hash is copied to a new chunk set, together with its new external values.

use std::sync::Arc;

use annulus_base::types::ValueKind;
use annulus_model::collection::chunks::CHUNK_TAG;
use annulus_model::collection::string::{CHUNK_BYTES, ChunkedString};
use annulus_model::collection::{
    EXTERNAL_CHUNK_BYTES, Element, ExternalValue, Hash, HashCodec, LargeMap, Unreadable, set_chunk_set_id,
};

use crate::replica::large::build::source::SourceReads;
use crate::replica::large::build::{BuildScope, ChunkSource, Input, LargeUpdate, SetWriter};
use crate::replica::large::chunk_store::{ChunkStore, ChunkWrites};
use crate::replica::large::delta::ElementChange;
use crate::replica::large::replicate::ChunkSupply;
use crate::replica::large::uploads::{UploadId, upload_lost};
use crate::replica::large::value::{EMPTY_VALUE, with_inputs};
use crate::replica::large::{CellAccess, LargeError, LargeOps, UpdateResult, current_value, open_window};
use crate::replica::{Draft, Effect, Failure, Inputs, MAX_TXN_BYTES, Upload};

const _: () = assert!(EXTERNAL_CHUNK_BYTES.is_multiple_of(CHUNK_BYTES));

impl LargeOps<'_> {
    /// Returns `None` if the update stores none of its uploads.
    pub(super) fn store_uploads<S: CellAccess>(
        &self,
        access: &mut S,
        update: LargeUpdate<'_>,
        ChunkSupply { fetched, missing }: ChunkSupply<'_>,
        arena: &mut Vec<u8>,
    ) -> Result<Option<UpdateResult>, LargeError> {
        let LargeUpdate { key, state, .. } = update;
        let arena_len = arena.len();
        let room = MAX_TXN_BYTES + self.replica.options.max_pair_bytes;
        let mut store = ChunkStore::new(&mut *access, fetched, missing, key, state.chunk_set, room);
        let (before, result) = self.run_with_handles(update, &mut store, arena)?;
        let values = match (result.effect, result.kind) {
            (Effect::Replace, ValueKind::String) => vec![&result.value[..]],
            (Effect::Write, ValueKind::Hash) => fields_of(&result.value)?.iter().map(|field| field.value).collect(),
            _ => Vec::new(),
        };
        // A stored value is no handle, so only those of this command are found.
        let ids = Vec::from_iter(values.into_iter().filter_map(|value| self.large_store.uploads.parse(value)));
        if ids.is_empty() {
            arena.truncate(arena_len);
            return Ok(None);
        }
        let scope = access.build_scope().filter(|scope| scope.allows_builds()).ok_or_else(upload_lost)?;
        scope.check_space(key)?;
        let opened = ids.iter().map(|id| self.open_upload(scope, key, *id)).collect::<Result<Vec<_>, _>>()?;
        let uploads = opened.into_iter().collect::<Option<Vec<_>>>().ok_or(LargeError::Cold)?;
        if result.kind == ValueKind::String {
            let value = self.adopt(scope, key, &uploads[0], ids[0].bytes)?;
            return Ok(Some(UpdateResult { kind: ValueKind::ChunkedString, value, ..result }));
        }
        self.large_store.check_element_sizes(key, result.kind, &result.value)?;
        let value = state.current.as_ref().map_or(EMPTY_VALUE, |current| &current.value).to_vec();
        let mut inputs = [Input { cell: key.to_vec(), kind: result.kind, value, expiry: None, chunks: None }];
        let value = self.build(scope, key, &mut inputs, |inputs, writer| {
            let (header, added) = self.copy_hash(&inputs[0], &before, &result.value, writer)?;
            uploads.iter().zip(added).try_for_each(|(upload, value)| self.copy_external(upload, value, writer))?;
            Ok(header)
        })?;
        Ok(Some(UpdateResult { value, ..result }))
    }

    /// Returns the part of the value that the function has received, and its result as it is.
    fn run_with_handles(
        &self,
        LargeUpdate { state, change, params, query, .. }: LargeUpdate<'_>,
        store: &mut ChunkStore<'_>,
        arena: &mut Vec<u8>,
    ) -> Result<(Vec<u8>, UpdateResult), LargeError> {
        let current = state.current.as_ref();
        let large = current.filter(|it| it.is_large()).map(|it| self.large_store.open_large(it.kind, &it.value));
        let mut large = large.transpose()?;
        let mut value = Vec::new();
        let window = open_window(current, large.as_mut(), query, store)?;
        let mut draft =
            Draft::new(params.kind.unwrap_or_default(), current.and_then(|it| it.expiry), &mut value, arena);
        let run = |inputs: &Inputs<'_>| change(current_value(current, &window), inputs, &mut draft);
        let effect = with_inputs(large.as_ref(), query, store, run).map_err(|miss| store.error_for(miss))?;
        let Draft { kind, expiry, answer, has_side_effect, wakes, .. } = draft;
        let has_shrunk = false;
        let chunks = ChunkWrites::default();
        let delta = ElementChange::Nothing;
        let before = if current.is_some() { window.value } else { EMPTY_VALUE.to_vec() };
        Ok((
            before,
            UpdateResult { effect, kind, value, expiry, answer, has_shrunk, has_side_effect, wakes, chunks, delta },
        ))
    }

    fn open_upload(
        &self,
        scope: &mut dyn BuildScope,
        key: &[u8],
        id: UploadId,
    ) -> Result<Option<Arc<Upload>>, Failure> {
        self.large_store.uploads.get(id.number).map_or_else(|| scope.remote_upload(key, id), |it| Ok(Some(it)))
    }

    /// Makes an upload of `bytes` a string of `key`, and returns its header.
    fn adopt(
        &self,
        scope: &mut dyn BuildScope,
        key: &[u8],
        upload: &Upload,
        bytes: usize,
    ) -> Result<Vec<u8>, LargeError> {
        let chunk_set = if upload.cell == key {
            scope.keep(key, Arc::clone(&upload.set));
            upload.set.id()
        } else {
            // The node is in a cluster, or the transaction has selected another database.
            self.build(scope, key, &mut [], |_, writer| {
                self.visit_upload(upload, bytes, &mut |number, chunk| writer.add(number, chunk))?;
                Ok(writer.layout(ValueKind::ChunkedString).0)
            })?
        };
        let mut header = Vec::new();
        ChunkedString::of_full_set(chunk_set, bytes).encode(&mut header);
        Ok(header)
    }

    /// Copies a hash, with the fields `after` in place of those `before`. Returns its header, and the places of the uploads.
    fn copy_hash(
        &self,
        input: &Input,
        before: &[u8],
        after: &[u8],
        writer: &mut SetWriter<'_>,
    ) -> Result<(Vec<u8>, Vec<ExternalValue>), LargeError> {
        let layout = writer.layout(input.kind);
        let no_chunks = ChunkSource::new(&input.cell, layout.0);
        let source = input.chunks.as_ref().unwrap_or(&no_chunks);
        let missing = &mut Vec::new();
        let reads = &mut SourceReads(&self.replica.engine, source);
        let store = &mut ChunkStore::new(reads, &[], missing, &input.cell, 0, usize::MAX);
        store.removed = Some(Box::default());
        let mut hash = match input.chunks {
            Some(_) => LargeMap::<HashCodec>::read(&input.value, layout.1)?,
            None => LargeMap::from_inline(layout, &input.value, store).map_err(|miss| store.error_for(miss))?,
        };
        let mut fields = fields_of(after)?;
        let mut added = Vec::new();
        for field in &mut fields {
            let Some(id) = self.large_store.uploads.parse(field.value) else { continue };
            *field = Element { value: &[], external: Some(hash.add_external(id.bytes)?), ..*field };
            added.extend(field.external);
        }
        let mut after = Vec::new();
        let mut header = Vec::new();
        Hash::put_all(&mut after, &fields);
        hash.apply_diff(before, &after, store).map_err(|miss| store.error_for(miss))?;
        hash.encode(&mut header);
        set_chunk_set_id(input.kind, &mut header, layout.0)?;
        writer.add_edited(source, store.removed.take(), store.finish(input.kind))?;
        Ok((header, added))
    }

    fn copy_external(&self, upload: &Upload, value: ExternalValue, writer: &mut SetWriter<'_>) -> Result<(), Failure> {
        let mut cell = vec![CHUNK_TAG];
        let mut offset = 0;
        self.visit_upload(upload, value.bytes(), &mut |_, chunk| {
            cell.extend_from_slice(&chunk[1..]);
            offset += chunk.len() - 1;
            if offset.is_multiple_of(EXTERNAL_CHUNK_BYTES) || offset == value.bytes() {
                writer.add(value.chunk_at(offset - 1), std::mem::replace(&mut cell, vec![CHUNK_TAG]))?;
            }
            Ok(())
        })
    }

    /// Visits the chunks of an upload in order. Fails unless they add up to `bytes`.
    fn visit_upload(
        &self,
        upload: &Upload,
        bytes: usize,
        visit: &mut dyn FnMut(i64, Vec<u8>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut found = 0;
        ChunkSource::new(&upload.cell, upload.set.id()).for_each(
            &self.replica.engine,
            0..=i64::MAX,
            &mut |number, chunk| {
                found += chunk.len() - 1;
                visit(number, chunk)
            },
        )?;
        if found == bytes { Ok(()) } else { Err(upload_lost()) }
    }
}

fn fields_of(hash: &[u8]) -> Result<Vec<Element<'_>>, Unreadable> {
    Hash::decode_or_empty(Some(hash))?.elements().collect()
}
