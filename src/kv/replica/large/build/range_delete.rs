//! Removes a long range of a list, sorted set or stream by building what remains. The removed chunks become garbage.

use std::ops::Range;

use annulus_base::types::ValueKind;
use annulus_model::collection::list::List;
use annulus_model::collection::sorted::LargeSortedSet;
use annulus_model::collection::stream::StreamChanges;
use annulus_model::collection::{Unreadable, has_chunks, set_chunk_set_id};

use crate::replica::large::build::members::{Members, Selection};
use crate::replica::large::build::source::SourceReads;
use crate::replica::large::build::{Input, LargeUpdate, SetWriter, concat_slices, ends_of, is_worth_building, share};
use crate::replica::large::chunk_store::{ChunkStore, ChunkWrites};
use crate::replica::large::delta::ElementChange;
use crate::replica::large::replicate::ChunkSupply;
use crate::replica::large::sorted::selected_ranks;
use crate::replica::large::value::{EMPTY_VALUE, LargeValue, with_inputs};
use crate::replica::large::{CellAccess, LargeError, LargeOps, UpdateResult, current_value, open_window};
use crate::replica::{Answer, Draft, Effect, Inputs, MAX_TXN_BYTES, Reach, Wakes};
use crate::thresholds::Threshold;

/// The least size of a chunk of a list or stream, unless it has a single element.
const CHUNK_BYTES: usize = 512;

/// How to remove the range.
enum Plan {
    /// So little remains of a sorted set that this result is known already.
    Done(Box<UpdateResult>),
    /// Filter a sorted set, given the ends of the range and its length.
    Filter(Vec<u8>, usize),
    /// Copy the chunks that the update leaves.
    Copy,
}

impl LargeOps<'_> {
    /// Runs the update if it removes so much that a build is better. Otherwise returns `None`.
    pub(super) fn delete_range<S: CellAccess>(
        &self,
        access: &mut S,
        delete: LargeUpdate<'_>,
        ChunkSupply { fetched, missing }: ChunkSupply<'_>,
        arena: &mut Vec<u8>,
    ) -> Result<Option<UpdateResult>, LargeError> {
        let LargeUpdate { key, state, query, .. } = delete;
        let may_remove = matches!(query.reach, Reach::Trim | Reach::Range { .. } | Reach::StreamSeek);
        let Some(current) = state.current.as_ref().filter(|current| may_remove && current.is_large()) else {
            return Ok(None);
        };
        let kind = current.kind;
        let value = current.value.clone();
        let expiry = current.expiry;
        let mut inputs = [Input { cell: key.to_vec(), kind, value, expiry, chunks: None }];
        // On a full disk, only a removal in place can free space.
        let can_build = access.build_scope().is_some_and(|it| it.allows_builds() && it.check_space(key).is_ok());
        if !can_build || inputs[0].size().1 <= Threshold::ShortValueBytes.get() {
            return Ok(None);
        }
        let room = MAX_TXN_BYTES + self.replica.options.max_pair_bytes;
        let mut store = ChunkStore::new(&mut *access, fetched, missing, key, state.chunk_set, room);
        let plan = self.plan_delete(delete, &inputs[0], &mut store)?;
        let Some((plan, scope)) = plan.zip(access.build_scope()) else { return Ok(None) };
        Ok(Some(match plan {
            Plan::Done(result) => *result,
            Plan::Filter(ends, removed) => self.build(scope, key, &mut inputs, |inputs, writer| {
                let selection = Selection::Between { ends, is_inside: false };
                let value = Members { engine: &self.replica.engine, inputs, selection }.write(kind, writer)?;
                Ok(sorted_result(value, expiry, removed))
            })?,
            Plan::Copy => self.build(scope, key, &mut inputs, |inputs, writer| {
                self.copy_remaining(delete, &inputs[0], writer, arena)
            })?,
        }))
    }

    fn plan_delete(
        &self,
        delete: LargeUpdate<'_>,
        input: &Input,
        store: &mut ChunkStore<'_>,
    ) -> Result<Option<Plan>, LargeError> {
        let query = delete.query;
        let mut large = self.large_store.open_large(input.kind, &input.value)?;
        let removed = match (&large, query.reach) {
            (LargeValue::SortedSet(set), Reach::Range { .. }) => {
                let ranks = selected_ranks(set, query, store).map_err(|miss| store.error_for(miss))?;
                return ranks.map_or(Ok(None), |ranks| self.plan_sorted_delete(delete, input, set, ranks, store));
            }
            (LargeValue::List(list), Reach::Trim) => {
                let [start, stop, _] = query.inputs.numbers;
                let kept = List::index_range_of(list.count(), start, stop).len();
                // An empty list leaves its chunks to compaction anyway.
                if kept == 0 { 0 } else { list.count() - kept }
            }
            (LargeValue::Stream(_), Reach::StreamSeek) => {
                let current = delete.state.current.as_ref();
                let window = open_window(current, Some(&mut large), query, store)?;
                let mut changes = Vec::new();
                let mut unused = Vec::new();
                let mut draft = Draft::new(input.kind, input.expiry, &mut changes, &mut unused);
                let run = |inputs: &Inputs<'_>| (delete.change)(current_value(current, &window), inputs, &mut draft);
                let effect = with_inputs(Some(&large), query, store, run).map_err(|miss| store.error_for(miss))?;
                if effect == Effect::Write { StreamChanges::read(&changes)?.trimmed } else { 0 }
            }
            _ => 0,
        };
        let (total, bytes) = input.size();
        let chunks = removed.min(share(removed, total, bytes).div_ceil(CHUNK_BYTES));
        Ok((chunks > Threshold::RemovedChunks.get()).then_some(Plan::Copy))
    }

    fn plan_sorted_delete(
        &self,
        LargeUpdate { state, now, .. }: LargeUpdate<'_>,
        input: &Input,
        set: &LargeSortedSet,
        ranks: Range<usize>,
        store: &mut ChunkStore<'_>,
    ) -> Result<Option<Plan>, LargeError> {
        let (total, bytes) = input.size();
        let removed = ranks.len();
        if !is_worth_building(removed, share(removed, total, bytes), bytes) {
            return Ok(None);
        }
        if share(set.len() - removed, total, bytes) > Threshold::ShortValueBytes.get() {
            return Ok(Some(Plan::Filter(ends_of(set, &ranks, store).map_err(|miss| store.error_for(miss))?, removed)));
        }
        let kept = concat_slices(set, [0..ranks.start, ranks.end..set.len()], store);
        let mut result = sorted_result(kept.map_err(|miss| store.error_for(miss))?, input.expiry, removed);
        if self.large_store.should_split(input.kind, result.value.len()) {
            let value = std::mem::take(&mut result.value);
            (result.value, result.chunks) =
                self.large_store.split_unchecked(store, input.kind, &value, now, state.newest)?;
            result.delta = ElementChange::Replaced(value);
        }
        Ok(Some(Plan::Done(Box::new(result))))
    }

    /// Runs the update without deleting chunks, and copies the others.
    fn copy_remaining(
        &self,
        update: LargeUpdate<'_>,
        input: &Input,
        writer: &mut SetWriter<'_>,
        arena: &mut Vec<u8>,
    ) -> Result<UpdateResult, LargeError> {
        let LargeUpdate { key, state, .. } = update;
        let source = input.chunks.as_ref().ok_or(Unreadable)?;
        let missing = &mut Vec::new();
        let reads = &mut SourceReads(&self.replica.engine, source);
        let mut store = ChunkStore::new(reads, &[], missing, key, state.chunk_set, usize::MAX);
        store.removed = Some(Box::default());
        let large = self.large_store.open_large(input.kind, &input.value)?;
        let mut result = self.large_store.update_large(update, Some(large), arena, &mut store)?;
        if matches!(result.delta, ElementChange::Replaced(_)) {
            return Ok(result);
        }
        let changed = std::mem::take(&mut result.chunks);
        result.delta = ElementChange::Nothing;
        if !has_chunks(input.kind, &result.value) {
            return Ok(result);
        }
        writer.add_edited(source, store.removed.take(), changed)?;
        set_chunk_set_id(input.kind, &mut result.value, writer.layout(input.kind).0)?;
        Ok(result)
    }
}

/// The result of an update that has left `value` of a sorted set.
fn sorted_result(value: Vec<u8>, expiry: Option<u64>, removed: usize) -> UpdateResult {
    UpdateResult {
        effect: if value == EMPTY_VALUE { Effect::Remove } else { Effect::Write },
        kind: ValueKind::SortedSet,
        value,
        expiry,
        answer: Answer::Integer(removed as i64),
        has_shrunk: true,
        has_side_effect: false,
        wakes: Wakes::All,
        chunks: ChunkWrites::default(),
        delta: ElementChange::Nothing,
    }
}
