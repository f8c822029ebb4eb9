//! Coalesces consecutive pipelined operations on one collection into one transaction, so that the key's cell and each
//! changed chunk are read and written only once. The tree of a sorted set or stream is also edited once, at the end.
//!
//! Invariant: the outcomes are the same as if the operations ran one by one. On any obstacle, such as a cold chunk, a
//! rejection or a full disk, nothing is done and the caller falls back on running them one by one.
//!
//! Only standalone nodes coalesce, because replicas need a delta for each change.

use annulus_base::types::{Lsn, ValueKind};
use annulus_model::causality::Time;
use annulus_model::collection::chunks::{ChunkAccess, MissingChunk};
use annulus_model::collection::has_field_ttls;
use annulus_model::collection::list::large::ListWindow;
use annulus_model::collection::stream::StreamChanges;
use annulus_storage::{Access, Begin};
use smallvec::SmallVec;

use crate::replica::apply::{Applied, Workspace, operand_bytes};
use crate::replica::cell_op::CellOp;
use crate::replica::changes::FeedTopics;
use crate::replica::key::encode_key;
use crate::replica::large::chunk_store::{ChunkStore, ChunkWrites};
use crate::replica::large::delta::ElementChange;
use crate::replica::large::value::{EMPTY_VALUE, ElementQuery, LargeValue, with_inputs};
use crate::replica::large::{InitialState, LargeOps, UpdateResult, current_value};
use crate::replica::operation::{Action, Answer, Current, Draft, Effect, Existed, Inputs, Operation, Outcome, Reach};
use crate::replica::read::OwnedValue;
use crate::replica::write::NewValue;
use crate::replica::{Moment, Replica, Wakes};
use crate::thresholds::Threshold;

/// The read budget for chunks. Coalescing stops at half of it, so that the lock is not held for long.
const READ_BYTES: usize = 1 << 20;

/// A collection that stays open across consecutive operations.
struct CoalescedOps<'a> {
    replica: &'a Replica,
    current: Option<OwnedValue>,
    /// The current value, if it is stored in chunks.
    large: Option<LargeValue>,
    store: ChunkStore<'a>,
    now: Moment,
    own_ms: u64,
    /// The combined effect on the key.
    effect: Effect,
    /// The blocked clients that any of the operations concerns.
    wakes: Wakes,
    /// The edits of a large collection, while all of them are to be logged.
    edits: Option<Vec<u8>>,
}

impl Action {
    /// Whether the action can be coalesced with its neighbours.
    #[inline]
    #[must_use]
    pub fn can_coalesce(&self) -> bool {
        match self {
            Action::Change(_, params) => params.reach.writes_part() && !params.has_uploads,
            // A hash read must check the field expiries in the key's cell.
            Action::Examine(_, params) => {
                matches!(params.kind, Some(ValueKind::Set | ValueKind::SortedSet))
                    && matches!(params.reach, Reach::Name | Reach::Names | Reach::Rank | Reach::Range { .. })
            }
            _ => false,
        }
    }
}

impl LargeOps<'_> {
    /// Applies the longest coalescible prefix of `operations`, which may be empty, and appends its outcomes. Returns
    /// the LSN that must be durable before the replies.
    pub(crate) fn apply_coalesced<'o>(
        &self,
        mut operations: impl Iterator<Item = &'o Operation>,
        mut work: Workspace<'_>,
        outcomes: &mut Vec<Outcome>,
    ) -> Lsn {
        let Some(first) = operations.next().filter(|first| first.action.can_coalesce()) else { return Lsn(0) };
        let signature = |Operation { database, key, action }: &Operation| {
            (operand_bytes(*key, work.input, work.arena), *database, action.params().kind, action.is_write())
        };
        let mut matching =
            operations.take_while(|next| next.action.can_coalesce() && signature(next) == signature(first)).peekable();
        // Keyspace events need a trace of each operation.
        if matching.peek().is_none()
            || self.replica.is_clustered()
            || self.replica.changes.active().has(FeedTopics::EVENTS)
        {
            return Lsn(0);
        }
        let operations: SmallVec<&Operation, 16> = std::iter::once(first).chain(matching).collect();
        let arena_len = work.arena.len();
        let done = outcomes.len();
        self.try_coalesced(&operations, &mut work, outcomes).unwrap_or_else(|| {
            work.arena.truncate(arena_len);
            outcomes.truncate(done);
            Lsn(0)
        })
    }

    fn try_coalesced(
        &self,
        operations: &[&Operation],
        work: &mut Workspace<'_>,
        outcomes: &mut Vec<Outcome>,
    ) -> Option<Lsn> {
        let first = operations.first()?;
        let now = work.now;
        let expiry_time = self.replica.clock.expiry_time(work.now);
        let mut key = Vec::new();
        let mut missing = Vec::new();
        encode_key(first.database, operand_bytes(first.key, work.input, work.arena), &mut key);
        let access = if first.action.is_write() { Access::Change } else { Access::Look };
        let Ok(Begin::Ready(mut transaction)) = self.replica.engine.begin(&[&key], work.fetched, (access, READ_BYTES))
        else {
            return None;
        };
        let InitialState { current, large, chunk_set, greatest, position, .. } =
            self.load_initial_state(&mut transaction, &key, first, expiry_time).ok()?;
        let before = large.as_ref().map_or(0, LargeValue::len);
        let own_ms = expiry_time.own_ms();
        let store = ChunkStore::new(&mut transaction, work.fetched, &mut missing, &key, chunk_set, READ_BYTES);
        let effect = Effect::Keep;
        let wakes = Wakes::Nobody;
        let edits = (large.is_some() && self.large_store.logs_local_edits()).then(Vec::new);
        let replica = self.replica;
        let mut coalesced = CoalescedOps { replica, current, large, store, now, own_ms, effect, wakes, edits };
        coalesced.run(operations, work, outcomes)?;
        if coalesced.effect == Effect::Keep {
            return Some(position);
        }
        let edits = coalesced.edits.take();
        let UpdateResult { effect, kind, value, expiry, answer, has_shrunk, wakes, chunks, .. } =
            coalesced.finish(before)?;
        let op = CellOp::new(self.replica, &mut transaction, &key, now).with_traces(&mut work.scratch.traces);
        let stored = NewValue { kind, payload: &value, expiry };
        let conclude = |op: &mut CellOp<'_, _>| op.write_large(effect, has_shrunk, stored, answer, false, wakes);
        let Ok(Applied::Done { .. }) = self.large_store.write_large(op, chunks, conclude) else { return None };
        if let Some(edits) = edits {
            self.large_store.log_local_edits(&mut transaction, &key, greatest, &edits);
        }
        transaction.commit().ok()
    }
}

/// Whether an operation sees the staged edits of earlier ones, and may stage its own.
fn can_stage(reach: Reach) -> bool {
    matches!(reach, Reach::Name | Reach::Names | Reach::Pairs | Reach::StreamSeek)
}

impl CoalescedOps<'_> {
    fn run(&mut self, operations: &[&Operation], work: &mut Workspace<'_>, outcomes: &mut Vec<Outcome>) -> Option<()> {
        let first_chunk = |Operation { action, .. }: &&Operation| {
            self.large
                .as_ref()?
                .first_chunk(&self.query(action, operand_bytes(action.params().operand, work.input, work.arena)))
        };
        let numbers: SmallVec<i64, 16> = operations.iter().map_while(first_chunk).collect();
        self.store.prefetch(numbers.into_iter());
        let params = operations.first()?.action.params();
        if let (Some(LargeValue::List(list)), Reach::End { end }) = (&self.large, params.reach) {
            list.prefetch_end(end, operations.len(), &mut self.store);
        }
        let arena_limit = work.arena.len() + Threshold::CoalescedAnswerBytes.get();
        let mut operand = Vec::new();
        let mut value = Vec::new();
        for Operation { action, .. } in operations {
            operand.clear();
            operand.extend_from_slice(operand_bytes(action.params().operand, work.input, work.arena));
            outcomes.push(self.step(action, &operand, &mut value, work.arena)?);
            // Removing the last element removes the key and its expiry.
            if self.effect == Effect::Remove
                || work.arena.len() > arena_limit
                || self.store.read_budget() < READ_BYTES / 2
            {
                break;
            }
        }
        Some(())
    }

    fn query<'o>(&self, action: &Action, operand: &'o [u8]) -> ElementQuery<'o> {
        let params = action.params();
        ElementQuery { reach: params.reach, inputs: Inputs::at(self.now, params.numbers, operand), own_ms: self.own_ms }
    }

    /// Applies one operation. An update computes its result in `value`.
    fn step(&mut self, action: &Action, operand: &[u8], value: &mut Vec<u8>, arena: &mut Vec<u8>) -> Option<Outcome> {
        let query = self.query(action, operand);
        if !can_stage(query.reach) {
            self.flush().ok()?;
        }
        let window = self.large.as_mut().map(|large| large.open(&query, &mut self.store)).transpose().ok()?;
        let kind = action.params().kind?;
        let expiry = self.current.as_ref().and_then(|current| current.expiry);
        let current = match &window {
            Some(window) => current_value(self.current.as_ref(), window),
            None => self.current.as_ref().map(|OwnedValue { value, written, .. }| Current {
                written: *written,
                kind,
                value,
                expiry,
                before: 0,
                after: 0,
            }),
        };
        let change = match action {
            Action::Examine(examine, _) => {
                let existed = if current.is_some() { Existed::Yes } else { Existed::No };
                return Some(Outcome::Examined(examine(current, &query.inputs, arena), existed));
            }
            Action::Change(change, _) => change,
            _ => return None,
        };
        value.clear();
        let mut draft = Draft::new(kind, expiry, value, arena);
        let run = |inputs: &Inputs<'_>| change(current, inputs, &mut draft);
        let effect = with_inputs(self.large.as_ref(), &query, &mut self.store, run).ok()?;
        let outcome = ((draft.kind, draft.expiry) == (kind, expiry)).then_some(Outcome::Changed(draft.answer))?;
        if effect != Effect::Keep {
            self.wakes = self.wakes.and(draft.wakes);
        }
        self.effect = match (effect, window) {
            // Opening a list end moves chunks into its edge, and only a write trims the edge again.
            (Effect::Keep, Some(_)) if kind == ValueKind::List => return None,
            (Effect::Keep, _) => self.effect,
            (Effect::Write, None) => self.replace_whole(kind, value)?,
            (Effect::Remove, None) => Effect::Remove,
            (Effect::Write, Some(window)) => self.replace_part(&query, &window, kind, value)?,
            (Effect::Remove, Some(window)) => self.replace_part(&query, &window, kind, EMPTY_VALUE)?,
            (Effect::Touch | Effect::Replace, _) => return None,
        };
        Some(outcome)
    }

    /// Swaps `value` into an inline collection, unless it must be split or has field TTLs.
    fn replace_whole(&mut self, kind: ValueKind, value: &mut Vec<u8>) -> Option<Effect> {
        if self.replica.large_store.should_split(kind, value.len()) || kind == ValueKind::Hash && has_field_ttls(value)
        {
            return None;
        }
        self.replica.check_pair_size(self.store.key.len() + value.len()).ok()?;
        let new = || OwnedValue { kind, value: Vec::new(), expiry: None, written: Time::ZERO };
        std::mem::swap(&mut self.current.get_or_insert_with(new).value, value);
        Some(Effect::Write)
    }

    /// Replaces the opened window of a large collection with `part`.
    fn replace_part(
        &mut self,
        query: &ElementQuery<'_>,
        window: &ListWindow,
        kind: ValueKind,
        part: &[u8],
    ) -> Option<Effect> {
        self.replica.large_store.check_element_sizes(self.store.key, kind, part).ok()?;
        if let Some(edits) = &mut self.edits {
            match self.replica.large_store.edit_change(kind, query, window, part) {
                Ok(ElementChange::Edits(more)) => edits.extend(more),
                _ => self.edits = None,
            }
        }
        let large = self.large.as_mut()?;
        match large {
            LargeValue::Stream(stream) => {
                // A stream exists even without entries.
                return stream.stage(&StreamChanges::read(part).ok()?, &mut self.store).ok().map(|()| Effect::Write);
            }
            LargeValue::SortedSet(set) if can_stage(query.reach) => {
                set.stage_diff(&window.value, part, &mut self.store).ok()?;
            }
            _ => large.close(query, window, part, &mut self.store).ok()?,
        }
        Some(if large.len() == 0 { Effect::Remove } else { Effect::Write })
    }

    /// Applies the staged edits to the collection's tree.
    fn flush(&mut self) -> Result<(), MissingChunk> {
        match &mut self.large {
            Some(LargeValue::SortedSet(set)) => set.flush(&mut self.store),
            Some(LargeValue::Stream(stream)) => stream.flush(&mut self.store),
            _ => Ok(()),
        }
    }

    /// Returns the final state of the collection. `before` is its initial length, if it is large.
    fn finish(mut self, before: usize) -> Option<UpdateResult> {
        self.flush().ok()?;
        let OwnedValue { kind, expiry, value, .. } = self.current?;
        let effect = self.effect;
        let answer = Answer::Nil;
        let chunks = ChunkWrites::default();
        let delta = ElementChange::Nothing;
        let result = UpdateResult {
            has_side_effect: false,
            wakes: self.wakes,
            effect,
            kind,
            value,
            expiry,
            answer,
            has_shrunk: false,
            chunks,
            delta,
        };
        let Some(large) = &mut self.large else { return Some(result) };
        self.replica.large_store.finish_update(result, large, before, self.own_ms, &mut self.store).ok()
    }
}
