//! Builds a large result as a new chunk set, in steps of bounded size. An ordinary write then stores only its header.
//!
//! A build runs on the thread of a long command, and reads the local store. An executor first copies the sources that it
//! does not store, and afterwards sends the result to the lock holders (`large/staged.rs`).
//!
//! Invariant: a build changes no key, so it can fail or be abandoned at any point. Compaction then drops its chunks.

mod bits;
mod members;
mod range_delete;
mod sort;
mod source;
mod uploaded;
mod writer;

pub(in crate::replica) use source::chunk_range;
pub(crate) use source::{ChunkSource, SourcePage};
pub(super) use writer::{CHUNK_COST, OnBacklog, SetWriter};

use std::ops::Range;
use std::sync::Arc;

use annulus_base::codec::Items;
use annulus_base::types::{Database, Lsn, Span, ValueKind};
use annulus_model::collection::chunks::MissingChunk;
use annulus_model::collection::sorted::{Aggregate, Combination, LargeSortedSet, SortedSet, encode};
use annulus_model::collection::{
    BitOperator, Unreadable, chunk_set_id, element_bytes, has_chunks, large_count, set_chunk_set_id,
};
use annulus_storage::ExclusiveLock;

use crate::replica::apply::{Applied, Workspace, detached_operand, operand_bytes};
use crate::replica::cell_op::view;
use crate::replica::gc::chunks::SparedSet;
use crate::replica::large::build::bits::combine_bits;
use crate::replica::large::build::members::{Members, Selection};
use crate::replica::large::build::source::SourceReads;
use crate::replica::large::chunk_store::ChunkStore;
use crate::replica::large::replicate::ChunkSupply;
use crate::replica::large::sorted::selected_ranks;
use crate::replica::large::uploads::UploadId;
use crate::replica::large::value::{EMPTY_VALUE, ElementQuery};
use crate::replica::large::{CellAccess, InitialState, LargeError, LargeOps, UpdateResult};
use crate::replica::read::{OwnedValue, owned_value};
use crate::replica::{Change, Failure, Found, Inputs, Moment, Operation, Outcome, Params, Reach, Replica, Upload};
use crate::thresholds::Threshold;

/// Reading or changing a member by its name takes about this much memory besides twice the member, for its bucket.
const BUCKET_BYTES: usize = 256;
/// A command that would take more memory in that way builds its result.
const MAX_IN_MEMORY_BYTES: usize = 48 << 20;
/// So does one that needs this fraction of its inputs, because a build is then about as quick.
const BUILT_FRACTION: usize = 16;

/// How to build a value from the keys that follow the first item of the operand. The first number is their database.
#[derive(Clone, Copy, Debug)]
pub enum Recipe {
    /// A copy of the only key, with its expiry.
    Copy,
    /// The members of a sorted set that [`Reach::Range`] selects. The first item is the range.
    Range,
    /// A string from the bits of those of the keys.
    Bits(BitOperator),
    /// A set, or sorted set, from those of the keys. The first item has their weights, of 8 bytes in little endian.
    Combine {
        /// The type of the result. A sorted set may also be made of sets.
        kind: ValueKind,
        /// The operation.
        combination: Combination,
        /// How the scores of a member are combined.
        aggregate: Aggregate,
    },
}

/// The transaction in which a build runs.
pub(in crate::replica) trait BuildScope {
    /// Whether it can commit a chunk set that was written ahead.
    fn allows_builds(&self) -> bool;
    /// Fails if there is no space for another value of the engine key `cell`.
    fn check_space(&self, cell: &[u8]) -> Result<(), Failure>;
    /// Returns the record of a source, which is empty if there is none, and the LSN that it depends on.
    fn source_record(&mut self, cell: &[u8]) -> Result<(Vec<u8>, Lsn), LargeError>;
    /// Returns the chunks of a source, or `None` if the attempt has to run again.
    fn open_source(&mut self, cell: &[u8], chunk_set: u64) -> Option<ChunkSource>;
    /// Whether those chunks have stayed the same since. If not, the attempt has to run again.
    fn confirm_source(&mut self, _cell: &[u8], _chunk_set: u64) -> Result<bool, Failure> {
        Ok(true)
    }
    /// Returns an upload that another node has received for `cell`, or `None` if the attempt has to run again for it.
    fn remote_upload(&mut self, cell: &[u8], id: UploadId) -> Result<Option<Arc<Upload>>, Failure>;
    /// The exclusive lock, if it has that.
    fn exclusive_lock(&self) -> Option<&ExclusiveLock> {
        None
    }
    /// Keeps a new chunk set of `cell` until the end of the attempt.
    fn keep(&mut self, cell: &[u8], set: Arc<SparedSet>);
}

/// An update of a key, which may turn out to need a build.
#[derive(Clone, Copy)]
pub(super) struct LargeUpdate<'a> {
    pub(super) key: &'a [u8],
    pub(super) state: &'a InitialState,
    pub(super) change: Change,
    pub(super) params: Params,
    pub(super) query: &'a ElementQuery<'a>,
    pub(super) now: Moment,
}

/// A value that a build reads.
struct Input {
    cell: Vec<u8>,
    kind: ValueKind,
    /// Inline, or a header.
    value: Vec<u8>,
    expiry: Option<u64>,
    /// Those of a large collection, once it is opened.
    chunks: Option<ChunkSource>,
}

impl Input {
    fn new(cell: Vec<u8>, current: Option<OwnedValue>) -> Input {
        let absent = || (ValueKind::Set, EMPTY_VALUE.to_vec(), None);
        let (kind, value, expiry) = current.map_or_else(absent, |it| (it.kind, it.value, it.expiry));
        Input { cell, kind, value, expiry, chunks: None }
    }

    fn is_absent(&self) -> bool {
        self.kind == ValueKind::Set && self.value == EMPTY_VALUE
    }

    fn chunk_set(&self) -> Option<u64> {
        if has_chunks(self.kind, &self.value) { chunk_set_id(self.kind, &self.value).ok() } else { None }
    }

    /// The number and the size of its elements. Those of an inline value count as none.
    fn size(&self) -> (usize, usize) {
        large_count(self.kind, &self.value).map_or((0, 0), |count| (count, element_bytes(self.kind, &self.value)))
    }
}

/// The approximate size of `count` of `total` elements that have `bytes` together.
fn share(count: usize, total: usize, bytes: usize) -> usize {
    (bytes as u128 * count as u128 / total.max(1) as u128) as usize
}

/// Whether to build a result that depends on `count` members of `bytes`, although that reads `total_bytes`.
fn is_worth_building(count: usize, bytes: usize, total_bytes: usize) -> bool {
    bytes > Threshold::ShortValueBytes.get()
        && (bytes >= total_bytes / BUILT_FRACTION || count * BUCKET_BYTES + 2 * bytes > MAX_IN_MEMORY_BYTES)
}

/// Returns the members at both ends of `ranks`, which is not empty, as an inline value.
fn ends_of(set: &LargeSortedSet, ranks: &Range<usize>, store: &mut ChunkStore<'_>) -> Result<Vec<u8>, MissingChunk> {
    concat_slices(set, [ranks.start..ranks.start + 1, ranks.end - 1..ranks.end], store)
}

fn concat_slices(
    set: &LargeSortedSet,
    ranges: [Range<usize>; 2],
    store: &mut ChunkStore<'_>,
) -> Result<Vec<u8>, MissingChunk> {
    let slices = ranges.map(|ranks| if ranks.is_empty() { Ok(EMPTY_VALUE.to_vec()) } else { set.slice(ranks, store) });
    let mut members = Vec::new();
    let mut value = Vec::new();
    for slice in &slices {
        let elements = SortedSet::read(slice.as_ref().map_err(|miss| *miss)?)?.slice(0..usize::MAX)?;
        members.extend(elements.iter().map(|it| (it.score, it.member)));
    }
    encode(&members, &mut value);
    Ok(value)
}

impl LargeOps<'_> {
    /// Runs `update` if it has to build its result, or is better off with that. Otherwise returns `None`.
    pub(super) fn build_update<S: CellAccess>(
        &self,
        access: &mut S,
        update: LargeUpdate<'_>,
        supply: ChunkSupply<'_>,
        arena: &mut Vec<u8>,
    ) -> Result<Option<UpdateResult>, LargeError> {
        match update.params.has_uploads {
            true => self.store_uploads(access, update, supply, arena),
            false => self.delete_range(access, update, supply, arena),
        }
    }

    /// Runs an [`Action::Build`](crate::replica::Action::Build).
    pub(in crate::replica) fn apply_build(
        &self,
        scope: &mut dyn BuildScope,
        operation: &Operation,
        recipe: Recipe,
        params: Params,
        Workspace { input, arena, now, .. }: Workspace<'_>,
    ) -> Applied {
        let key = Replica::cell(operation.database, operand_bytes(operation.key, input, arena));
        let operand = detached_operand(params.operand, input, arena);
        let mut position = Lsn(0);
        let mut items = Items::new(&operand);
        let database = Database(params.numbers[0] as u8);
        let argument = items.next_bytes();
        let time = self.replica.clock.expiry_time(now);
        let read = |name: &[u8]| {
            let cell = Replica::cell(database, name);
            let (record, lsn) = scope.source_record(&cell)?;
            position = position.max(lsn);
            let record =
                view(Some(&record[..]).filter(|record| !record.is_empty()), self.replica.flush_time(database))?;
            Ok(Input::new(cell, owned_value(&record, time)?))
        };
        let inputs = items.flatten().map(read).collect::<Result<Vec<_>, LargeError>>();
        let query = ElementQuery { reach: params.reach, inputs: Inputs::at(now, params.numbers, argument), own_ms: 0 };
        match inputs.and_then(|inputs| self.follow_recipe(scope, &key, recipe, &query, inputs)) {
            Ok(None) => Applied::Done { outcome: Outcome::Absent, position },
            Ok(Some(OwnedValue { kind, value, expiry, written })) => {
                let span = Span::new(arena.len(), value.len());
                arena.extend_from_slice(&value);
                Applied::Done { outcome: Outcome::Found(Found { kind, value: span, expiry, written }), position }
            }
            Err(LargeError::Cold) => Applied::Cold,
            Err(LargeError::Failed(failure)) => Applied::Failed { failure, position },
        }
    }

    /// Returns `None` if the command should compute its result in memory, or has to report a wrong type.
    fn follow_recipe(
        &self,
        scope: &mut dyn BuildScope,
        key: &[u8],
        recipe: Recipe,
        query: &ElementQuery<'_>,
        mut inputs: Vec<Input>,
    ) -> Result<Option<OwnedValue>, LargeError> {
        let total_bytes = inputs.iter().map(|input| input.size().1).sum();
        let needs_build = inputs.iter().any(|input| self.large_store.needs_build(input.kind, &input.value));
        let is_large = needs_build || total_bytes > Threshold::ShortValueBytes.get();
        if !is_large || !scope.allows_builds() {
            return Ok(None);
        }
        let Some(first) = inputs.first() else { return Ok(None) };
        let mut kind = first.kind;
        let mut expiry = None;
        let value = match recipe {
            Recipe::Copy => {
                expiry = first.expiry;
                self.build(scope, key, &mut inputs, |inputs, writer| self.copy(&inputs[0], writer))?
            }
            Recipe::Range if kind == ValueKind::SortedSet => self.build_range(scope, key, query, &mut inputs)?,
            Recipe::Range => None,
            Recipe::Bits(operator) => {
                let are_strings = inputs.iter().all(|it| it.is_absent() || it.kind.visible() == ValueKind::String);
                if !needs_build || !are_strings {
                    return Ok(None);
                }
                kind = ValueKind::ChunkedString;
                self.build(scope, key, &mut inputs, |inputs, writer| {
                    combine_bits(&self.replica.engine, operator, inputs, writer).map(Some)
                })?
            }
            Recipe::Combine { kind: wanted, combination, aggregate } => {
                let (count, bytes) = match combination {
                    Combination::Union => (0, total_bytes),
                    Combination::Intersection => inputs.iter().map(Input::size).min().unwrap_or_default(),
                    Combination::Difference => first.size(),
                };
                let are_accepted = inputs.iter().all(|input| input.kind == wanted || input.kind == ValueKind::Set);
                if !are_accepted || !is_worth_building(count, bytes, total_bytes) {
                    return Ok(None);
                }
                let weights = query.inputs.operand.as_chunks().0.iter().map(|it| f64::from_le_bytes(*it)).collect();
                let selection = Selection::Combined { combination, aggregate, weights };
                kind = wanted;
                self.build(scope, key, &mut inputs, |inputs, writer| {
                    Members { engine: &self.replica.engine, inputs, selection }.write(kind, writer).map(Some)
                })?
            }
        };
        Ok(value.map(|value| OwnedValue { kind, value, expiry, written: self.replica.clock.hlc().last() }))
    }

    fn copy(&self, input: &Input, writer: &mut SetWriter<'_>) -> Result<Option<Vec<u8>>, LargeError> {
        let chunks = input.chunks.as_ref().ok_or(Unreadable)?;
        let mut header = input.value.clone();
        chunks.for_each(&self.replica.engine, i64::MIN..=i64::MAX, &mut |number, chunk| writer.add(number, chunk))?;
        set_chunk_set_id(input.kind, &mut header, writer.layout(input.kind).0)?;
        Ok(Some(header))
    }

    fn build_range(
        &self,
        scope: &mut dyn BuildScope,
        key: &[u8],
        query: &ElementQuery<'_>,
        inputs: &mut [Input],
    ) -> Result<Option<Vec<u8>>, LargeError> {
        debug_assert!(matches!(query.reach, Reach::Range { .. }));
        self.build(scope, key, inputs, |inputs, writer| {
            let input = &inputs[0];
            let missing = &mut Vec::new();
            let set = LargeSortedSet::read(&input.value, self.large_store.inline_limit(input.kind))?;
            let reads = &mut SourceReads(&self.replica.engine, input.chunks.as_ref().ok_or(Unreadable)?);
            let store = &mut ChunkStore::new(reads, &[], missing, &input.cell, 0, usize::MAX);
            let ranks = selected_ranks(&set, query, store).map_err(|miss| store.error_for(miss))?;
            let (total, bytes) = input.size();
            let is_large = |it: &Range<usize>| is_worth_building(it.len(), share(it.len(), total, bytes), bytes);
            let Some(ranks) = ranks.filter(is_large) else { return Ok(None) };
            let ends = ends_of(&set, &ranks, store).map_err(|miss| store.error_for(miss))?;
            let selection = Selection::Between { ends, is_inside: true };
            Members { engine: &self.replica.engine, inputs, selection }.write(input.kind, writer).map(Some)
        })
    }

    /// Opens `inputs`, and has `write` make a new chunk set of `key` from them.
    fn build<T>(
        &self,
        scope: &mut dyn BuildScope,
        key: &[u8],
        inputs: &mut [Input],
        write: impl FnOnce(&[Input], &mut SetWriter<'_>) -> Result<T, LargeError>,
    ) -> Result<T, LargeError> {
        scope.check_space(key)?;
        let mut is_missing = false;
        for input in inputs.iter_mut() {
            let Some(chunk_set) = input.chunk_set() else { continue };
            self.large_store.damaged.check(&input.cell, chunk_set)?;
            input.chunks = scope.open_source(&input.cell, chunk_set);
            is_missing |= input.chunks.is_none();
        }
        if is_missing {
            return Err(LargeError::Cold);
        }
        let mut writer = SetWriter::new(self.replica, key, scope.exclusive_lock(), OnBacklog::Wait);
        let result = write(inputs, &mut writer).and_then(|result| Ok((result, writer.finish()?)));
        // Also after an error, which a changed source would explain.
        for (cell, chunk_set) in inputs.iter().filter_map(|input| Some((&input.cell, input.chunk_set()?))) {
            if !scope.confirm_source(cell, chunk_set)? {
                return Err(LargeError::Cold);
            }
        }
        let (result, set) = result?;
        scope.keep(key, Arc::new(set));
        Ok(result)
    }
}
