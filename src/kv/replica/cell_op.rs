//! `CellOp`: an operation on one cell, with the steps that read and rewrite the cell's record.
//!
//! Invariant: a step reports its findings only through its result. A step that returns [`Applied::Cold`] or
//! [`Applied::Busy`] has changed nothing, not even the arena.

use annulus_base::types::{Database, Lsn, PartitionId, ValueKind};
use annulus_model::causality::{Context, FormatError, RecordDraft, RecordView, Time, Version, has_kinds, reap};
use annulus_model::collection::{has_chunks, has_field_ttls, is_smaller, update_ttl_header};
use annulus_model::quorum::CellDigest;
use annulus_storage as storage;
use annulus_storage::{Read, Update, Verdict};

use crate::planted::Bug;
use crate::replica::apply::{Applied, UpdateCall};
use crate::replica::cells::Cells;
use crate::replica::changes::{CellWrite, WriteTraces};
use crate::replica::expiry::fields::{field_expiry, needs_sweep, trimmed_hashes};
use crate::replica::in_place::{DetachedString, edit_string};
use crate::replica::key::{decode_key, key_head};
use crate::replica::large::CELL_OVERHEAD_BYTES;
use crate::replica::large::delta::put_written;
use crate::replica::leader::LeaderContext;
use crate::replica::operation::{Answer, Current, Draft, Effect, Examine, Existed, Inputs, Outcome, Reach};
use crate::replica::read::{
    BaseValue, base_value, fingerprint, fingerprint_of, found_size, found_string, found_value, run_examine,
};
use crate::replica::replication::{Replication, put_record};
use crate::replica::write::{NewValue, WriteContext};
use crate::replica::{Failure, Moment, Replica, Retry, Wakes};

/// An operation in progress on one cell.
pub(super) struct CellOp<'a, C> {
    replica: &'a Replica,
    cells: &'a mut C,
    key: &'a [u8],
    partition: PartitionId,
    database: Database,
    now: Moment,
    replication: Option<Replication<'a>>,
    leader: Option<LeaderContext<'a>>,
    /// Whether the caller changes chunks too, and therefore logs the edits itself.
    pub(super) changes_chunks: bool,
    /// Receives the trace of a client's write while the change feed is active.
    traces: Option<&'a mut WriteTraces>,
    /// The bytes that an update has copied, or an examination of a string may have scanned.
    pub(super) processed_bytes: usize,
}

type OpResult = Result<Applied, Failure>;
type Decision = Result<(Outcome, Verdict), Failure>;

impl<'a, C: Cells> CellOp<'a, C> {
    /// Starts an operation on the cell at the engine key `key`.
    #[inline]
    pub(super) fn new(replica: &'a Replica, cells: &'a mut C, key: &'a [u8], now: Moment) -> Self {
        let (slot, database) = key_head(key).unwrap_or_default();
        let partition = replica.options.layout.partition_of(slot);
        let replication = None;
        let leader = None;
        let traces = None;
        CellOp {
            replica,
            cells,
            key,
            partition,
            database,
            now,
            replication,
            leader,
            changes_chunks: false,
            traces,
            processed_bytes: 0,
        }
    }

    /// Sets where the operation's trace goes.
    #[inline]
    pub(super) fn with_traces(self, traces: &'a mut WriteTraces) -> Self {
        CellOp { traces: Some(traces), ..self }
    }

    /// Adds to the trace of the update that has just run; see [`Draft::has_side_effect`].
    fn trace_side_effect(&mut self, has_side_effect: bool) {
        if has_side_effect && let Some(traces) = self.traces.as_mut() {
            traces.mark_side_effect();
        }
    }

    /// Sets the inputs of a replicated write.
    #[inline]
    pub(super) fn with_replication(self, replication: Option<Replication<'a>>) -> Self {
        CellOp { replication, ..self }
    }

    /// Sets the leader's authority to compute from the existing value.
    #[inline]
    pub(super) fn with_leader(self, leader: Option<LeaderContext<'a>>) -> Self {
        CellOp { leader, ..self }
    }

    /// Returns the cell accessor and the engine key.
    pub(super) fn cells_and_key(&mut self) -> (&mut C, &'a [u8]) {
        (self.cells, self.key)
    }

    /// Merges the quorum's record with the local one, and reproposes it unless a majority stores it. The outcome is the
    /// fingerprint before the reproposal.
    pub(super) fn merge_quorum(&mut self) -> OpResult {
        let at_ms = self.at_ms();
        self.update(|ctx, old, _| Ok((fingerprint(old, at_ms, ctx.flushed), Verdict::Keep)))
    }

    /// Reads the winning string into the arena.
    #[inline]
    pub(super) fn read(&mut self, arena: &mut Vec<u8>) -> OpResult {
        let now = self.expiry_time();
        self.try_inspect(|record| found_string(record, now, arena))
    }

    /// Reads the winning value, of any type, into the arena.
    pub(super) fn read_any(&mut self, arena: &mut Vec<u8>) -> OpResult {
        let now = self.expiry_time();
        self.try_inspect(|record| found_value(record, now, arena))
    }

    /// Returns the winning value's metadata without copying the value.
    pub(super) fn stat(&mut self) -> OpResult {
        let now = self.expiry_time();
        self.inspect(|record| found_size(record, now))
    }

    /// Computes an answer from the winning value.
    pub(super) fn examine(
        &mut self,
        examine: Examine,
        kind: Option<ValueKind>,
        reach: Reach,
        inputs: &Inputs<'_>,
        arena: &mut Vec<u8>,
    ) -> OpResult {
        let now = self.expiry_time();
        let mut scanned_bytes = 0;
        let step = self.try_inspect(|record| {
            if C::IS_STAGED && kind == Some(ValueKind::String) && matches!(reach, Reach::All | Reach::ByteScan) {
                scanned_bytes = record.greatest().map_or(0, |version| version.payload.len());
            }
            run_examine(record, now, examine, kind, reach, inputs, arena)
        });
        self.processed_bytes = scanned_bytes;
        step
    }

    /// Returns the record's fingerprint.
    pub(super) fn fingerprint(&mut self) -> OpResult {
        let at_ms = self.at_ms();
        // Read before the record, so that a flush in between is detected by the next check.
        let flushed = self.replica.flush_time(self.database);
        self.inspect(|record| fingerprint(record, at_ms, flushed))
    }

    /// Returns the time at which this operation evaluates expiry.
    #[inline]
    fn expiry_time(&self) -> Moment {
        self.replica.clock.expiry_time(self.now)
    }

    /// Returns the time at which this operation evaluates expiry, in own time, in which expiries are stored.
    #[inline]
    pub(super) fn at_ms(&self) -> u64 {
        self.expiry_time().own_ms()
    }

    /// Converts a requested expiry from wall clock time to own time.
    #[inline]
    pub(super) fn to_own_time(&self, expiry: Option<u64>) -> Option<u64> {
        expiry.map(|expiry| self.now.slew.to_node_ms(expiry))
    }

    #[inline]
    pub(super) fn inspect(&mut self, mut visit: impl FnMut(&RecordView<'_>) -> Outcome) -> OpResult {
        self.try_inspect(|record| Ok(visit(record)))
    }

    #[inline]
    pub(super) fn try_inspect(
        &mut self,
        mut visit: impl FnMut(&RecordView<'_>) -> Result<Outcome, Failure>,
    ) -> OpResult {
        let flushed = self.replica.flush_time(self.database);
        let mut outcome = Ok(Outcome::Absent);
        let read =
            self.cells.read(self.key, &mut |bytes| outcome = view(bytes, flushed).and_then(|record| visit(&record)))?;
        Ok(match read {
            Read::Done(position) => applied(outcome, position),
            Read::Cold => Applied::Cold,
        })
    }

    /// A plain SET.
    #[inline]
    pub(super) fn write(&mut self, kind: ValueKind, value: &[u8], expiry: Option<u64>) -> OpResult {
        let at_ms = self.at_ms();
        let expiry = self.to_own_time(expiry);
        let step = self.update(|ctx, old, draft| {
            let verdict = ctx.store_version(NewValue { kind, payload: value, expiry }, at_ms, old, draft)?;
            Ok((Outcome::Written, verdict))
        });
        if kind.is_collection() {
            self.replica.waiting.signal(self.key, kind);
        }
        step
    }

    /// A plain write of a value of any type.
    pub(super) fn store_kind(&mut self, kind: ValueKind, value: &[u8], expiry: Option<u64>) -> OpResult {
        if kind != ValueKind::Hash || !has_field_ttls(value) {
            return self.write(kind, value, expiry);
        }
        let mut value = value.to_vec();
        let ends_at = update_ttl_header(&mut value, self.to_own_time(expiry));
        self.write(kind, &value, ends_at.map(|ends_at| self.now.slew.to_wall_ms(ends_at)))
    }

    /// A plain DEL.
    pub(super) fn delete(&mut self) -> OpResult {
        let at_ms = self.at_ms();
        self.update(|ctx, old, draft| {
            let outcome = Outcome::Deleted(ctx.existed(old, at_ms));
            let verdict = ctx.store_tombstone(old, draft)?;
            Ok((outcome, verdict))
        })
    }

    /// A read-modify-write.
    #[inline]
    pub(super) fn run_update(&mut self, mut call: UpdateCall<'_>, key_bytes: usize) -> OpResult {
        if C::IS_STAGED
            && let Some(step) = self.update_in_place(&mut call, key_bytes)
        {
            return step;
        }
        self.compute(&mut call, key_bytes, None)
    }

    /// Runs the update without copying the value, if that is a large string which the transaction has already written.
    fn update_in_place(&mut self, call: &mut UpdateCall<'_>, key_bytes: usize) -> Option<OpResult> {
        let CellOp { replica, key, now, leader, .. } = *self;
        let needs_whole_record = self.replication.is_some() || leader.is_some_and(|leader| leader.quorum.is_some());
        if needs_whole_record || call.params.kind.is_some_and(|kind| kind != ValueKind::String) {
            return None;
        }
        let mut step = None;
        let mut due_ms = None;
        self.cells.edit_staged(key, &mut |buffer, start| {
            let edited = edit_string::<C>(buffer, start, |header, string| {
                let mut op = CellOp::new(replica, header, key, now).with_leader(leader);
                op.traces = self.traces.as_deref_mut();
                step = Some(op.compute(call, key_bytes, Some(string)));
            })?;
            self.processed_bytes = edited.copied_bytes;
            due_ms = edited.due_ms;
            Some(edited.delta)
        });
        if due_ms.is_some() {
            // The record is staged, so this reads no table and cannot fail.
            drop(self.cells.update(key, &mut |_, draft| {
                draft.set_due_ms(due_ms);
                Verdict::Keep
            }));
        }
        step
    }

    /// Calls the update function and stores its result. With `detached`, the cell has only the header of that string.
    fn compute(
        &mut self,
        call: &mut UpdateCall<'_>,
        key_bytes: usize,
        mut detached: Option<&mut DetachedString<'_>>,
    ) -> OpResult {
        let now = self.expiry_time();
        let at_ms = now.own_ms();
        let UpdateCall { change, params, operand, meter, .. } = *call;
        let value = &mut *call.value;
        let arena = &mut *call.arena;
        let mut copied_bytes = 0;
        let mut written = ValueKind::String;
        let mut has_side_effect = false;
        let mut wakes = Wakes::All;
        let step = self.update(|ctx, old, draft| {
            let ctx = &ctx.for_update();
            let start = base_value(old, now, params.kind, params.reach, params.numbers)?;
            let mut current = start.as_ref().map(BaseValue::current);
            value.clear();
            let arena_len = arena.len();
            let inputs = Inputs::at(now, params.numbers, operand).with(meter);
            let expiry = current.and_then(|current| current.expiry);
            let mut next = Draft::new(params.kind.unwrap_or_default(), expiry, value, arena);
            if let (Some(current), Some(string)) = (&mut current, &mut detached) {
                current.value = string.bytes;
                next.patches = Some(&mut string.patches);
            }
            let effect = change(current, &inputs, &mut next);
            (has_side_effect, wakes) = (next.has_side_effect, next.wakes);
            let Draft { kind, answer, has_gap, .. } = next;
            let expiry = next.expiry.map(|expiry| now.slew.to_node_ms(expiry));
            inputs.check_steps().inspect_err(|_| arena.truncate(arena_len))?;
            let is_rebuilt = start.as_ref().is_some_and(BaseValue::is_rebuilt);
            let is_trimmed = is_rebuilt && params.reach == Reach::ExpiredFields;
            let effect = if is_trimmed && effect == Effect::Keep { Effect::Touch } else { effect };
            let (effect, kind, expiry) = seal_field_ttl(effect, kind, expiry, current, is_rebuilt, value);
            let patched_len = detached.as_mut().and_then(|string| {
                string.effect = effect;
                string.patched_len()
            });
            copied_bytes = value.len();
            let is_edit = params.reach == Reach::Bytes && effect == Effect::Write;
            let old_len = current.map_or(0, |it| it.value.len());
            let new_len = patched_len.unwrap_or(value.len());
            if is_edit && (has_gap || ctx.replica.large_store.should_split_string(old_len, new_len)) {
                arena.truncate(arena_len);
                return Err(Failure::Retry(Retry::Large));
            }
            let fits = ctx.check_fit(start.as_ref(), effect, kind, value, key_bytes + patched_len.unwrap_or(0));
            let effect = fits.inspect_err(|_| arena.truncate(arena_len))?;
            let effect = if current.is_none() && effect == Effect::Touch { Effect::Keep } else { effect };
            let is_emptied = current.is_some_and(|current| current.kind.is_collection());
            let new = NewValue { kind, payload: value, expiry };
            let verdict = ctx.store_effect(effect, is_emptied, new, at_ms, old, draft)?;
            if matches!(effect, Effect::Write | Effect::Replace) {
                written = kind;
            }
            if C::IS_STAGED {
                copied_bytes = draft.record().len();
            }
            Ok((Outcome::Changed(answer), verdict))
        });
        self.processed_bytes = copied_bytes;
        if written.is_collection() {
            self.replica.waiting.signal_update(self.key, written, wakes);
            self.trace_side_effect(has_side_effect);
        }
        step
    }

    /// Writes the new value, or replacement, that an update of a large collection produced. `has_shrunk` indicates that it
    /// has fewer elements than before.
    pub(super) fn write_large(
        &mut self,
        effect: Effect,
        has_shrunk: bool,
        NewValue { kind, payload, expiry }: NewValue<'_>,
        answer: Answer,
        has_side_effect: bool,
        wakes: Wakes,
    ) -> OpResult {
        let at_ms = self.at_ms();
        let mut value = payload.to_vec();
        let expiry = self.to_own_time(expiry);
        let (effect, kind, expiry) = seal_field_ttl(effect, kind, expiry, None, false, &mut value);
        if matches!(effect, Effect::Write | Effect::Replace) && !has_shrunk {
            let beside = if has_chunks(kind, &value) { CELL_OVERHEAD_BYTES } else { 0 };
            let key = if kind == ValueKind::String {
                decode_key(self.key).map_or(self.key, |cell| cell.key)
            } else {
                self.key
            };
            self.replica.check_pair_size((key.len() + value.len()).saturating_sub(beside))?;
        }
        let step = self.update(|ctx, old, draft| {
            let ctx = &ctx.for_update();
            let new = NewValue { kind, payload: &value, expiry };
            let verdict = ctx.store_effect(effect, true, new, at_ms, old, draft)?;
            Ok((
                Outcome::Changed(answer),
                if has_shrunk && verdict == Verdict::Put { Verdict::Relieve } else { verdict },
            ))
        });
        if matches!(effect, Effect::Write | Effect::Replace) && kind.is_collection() {
            self.replica.waiting.signal_update(self.key, kind, wakes);
        }
        self.trace_side_effect(has_side_effect);
        step
    }

    /// Stores a hash without its expired fields, or removes it if none remain. Each replica does this independently,
    /// because the version and its visible contents stay the same.
    pub(super) fn sweep(&mut self, effect: Effect, value: &[u8], answer: Answer) -> OpResult {
        let at_ms = self.at_ms();
        self.update(|ctx, old, draft| {
            let winner = if effect == Effect::Keep { None } else { old.winner(at_ms) };
            let Some(winner) = winner else {
                return Ok((Outcome::Changed(answer), Verdict::Keep));
            };
            // The version of a large hash expires with the key.
            let mut value = value.to_vec();
            update_ttl_header(&mut value, winner.expiry);
            let mut plan = RecordDraft::from_record(old);
            match effect {
                Effect::Remove => plan.mark_deleted(winner.dot),
                _ => plan.replace_payload(winner.dot, &value),
            }
            ctx.store(&plan, draft);
            Ok((Outcome::Changed(answer), Verdict::Put))
        })
    }

    /// Removes values and hash fields that were flushed or had expired by `until_ms`. Fails with `Retry::Large` if the
    /// fields are in chunks; see [`Replica::sweep_fields`].
    pub(super) fn reap(&mut self, until_ms: u64) -> OpResult {
        self.update(|ctx, old, draft| {
            // A transaction that has locked the key may have extended its TTL.
            if ctx.replica.locks.blockers(draft.key(), true).is_some() {
                return Err(Failure::Busy { waited_ms: 0 });
            }
            let is_flushed = old.versions().count() < ctx.raw.versions().count();
            let shorter = trimmed_hashes(old, until_ms);
            let mut plan = match reap(old, until_ms) {
                Some(plan) if ctx.replica.is_clustered() => plan,
                Some(plan) => plan.without_delete_markers(),
                None if is_flushed || !shorter.is_empty() => RecordDraft::from_record(old),
                None if needs_sweep(old, until_ms) => return Err(Failure::Retry(Retry::Large)),
                None => return Ok((Outcome::Absent, Verdict::Keep)),
            };
            shorter.iter().for_each(|(dot, value)| plan.replace_payload(*dot, value));
            ctx.store(&plan, draft);
            Ok((Outcome::Written, Verdict::Put))
        })
    }

    /// Calls `decide` under the key's lock to produce the next record.
    #[inline]
    pub(super) fn update(
        &mut self,
        decide: impl FnMut(&WriteContext<'_>, &RecordView<'_>, &mut storage::Draft<'_>) -> Decision,
    ) -> OpResult {
        if self.replication.is_some() || self.leader.is_some() {
            return out_of_line(move || self.update_as::<true>(decide));
        }
        self.update_as::<false>(decide)
    }

    /// The body of [`CellOp::update`]. `REPLICATED` is a constant so that the steps of replication are compiled out of a standalone write.
    #[inline]
    fn update_as<const REPLICATED: bool>(
        &mut self,
        mut decide: impl FnMut(&WriteContext<'_>, &RecordView<'_>, &mut storage::Draft<'_>) -> Decision,
    ) -> OpResult {
        let CellOp { replica, partition, now, database, .. } = *self;
        let at_ms = if REPLICATED { self.at_ms() } else { 0 };
        let before = if REPLICATED { self.replication.as_ref().map_or(0, |it| it.record.len()) } else { 0 };
        let args = &UpdateArgs { replica, partition, now, database, at_ms, before };
        let nothing = &Context::new();
        let mut decided = Ok(Outcome::Pending);
        let updated = self.cells.update(self.key, &mut |bytes, draft| {
            let UpdateArgs { replica, partition, database, at_ms, before, .. } = *args;
            let (mut replication, leader) =
                if REPLICATED { (self.replication.as_mut(), self.leader) } else { (None, None) };
            // A flush chooses its time while no update runs, so under the key's lock this update either sees the flush
            // time or precedes it.
            let flushed = replica.flush_time(database);
            let mut attempt = || {
                if let Some(replication) = &mut replication {
                    replication.record.truncate(before);
                    if replica.has_moved(partition, replication.epoch) {
                        return Err(Failure::Moved);
                    }
                }
                if replica.must_wait_for_lock(draft.key(), replication.as_deref(), leader.as_ref()) {
                    return Err(Failure::Locked);
                }
                let raw = &RecordView::decode_or_empty(bytes);
                let raw = raw.as_ref().map_err(|error| unreadable(*error))?;
                let (context, digest) = replication.as_ref().map_or((nothing, None), |it| (it.context, it.digest));
                let ctx = args.write_context::<C>(raw, flushed, context, digest, leader);
                let mut old = raw.after_flush(flushed);
                let merged = match &leader {
                    Some(leader) if !C::IS_OVERLAY => ctx.merge_quorum(leader, &old, draft.key())?,
                    _ => None,
                };
                merged.iter().for_each(|record| old = record.view());
                let expected = replication.as_ref().and_then(|replication| replication.expected);
                if expected.is_some_and(|context| fingerprint_of(&old, at_ms, flushed).has_changed_since(context)) {
                    return Err(Failure::Changed);
                }
                let decided = decide(&ctx, &old, draft);
                let has_written = matches!(decided, Ok((_, Verdict::Put | Verdict::Relieve)));
                let (outcome, verdict) = match (decided, &leader) {
                    (decided, Some(leader)) => ctx.repropose_if_needed(leader, &old, decided, draft)?,
                    (decided, None) => decided.map(|(outcome, verdict)| (Ok(outcome), verdict))?,
                };
                let verdict = allow_if_frees_space(verdict, database, &old, draft);
                if let Some(replication) = &mut replication {
                    put_for_replicas(replication, verdict, &old, draft, leader.is_some())?;
                    if !self.changes_chunks {
                        replica.large_store.edit_log.record_deltas(draft.key(), &replication.record[before..]);
                    }
                }
                if replica.changes.is_active() {
                    ctx.observe(&CellWrite { old: &old, draft, verdict, has_written }, self.traces.as_deref_mut());
                }
                Ok((outcome, verdict))
            };
            let (outcome, verdict) = attempt().unwrap_or_else(|failure| (Err(failure), Verdict::Keep));
            decided = outcome;
            verdict
        });
        if REPLICATED && let (Err(_), Some(replication)) = (&updated, &mut self.replication) {
            // A failed write is not replicated.
            replication.record.truncate(before);
        }
        Ok(after_update(updated?, decided))
    }
}

impl Replica {
    /// Whether a transaction's lock on the engine key `cell` keeps this update from running.
    #[inline]
    fn must_wait_for_lock(
        &self,
        cell: &[u8],
        replication: Option<&Replication<'_>>,
        leader: Option<&LeaderContext<'_>>,
    ) -> bool {
        // A transaction under the shard lock is checked once, when it merges the majority's record.
        let is_checked = replication.is_some() || leader.is_some_and(|leader| leader.quorum.is_some());
        let is_quorum = leader.is_some() || replication.is_some_and(|write| write.is_quorum);
        is_checked && !Bug::UpdateIgnoresLock.is_planted() && self.locks.blockers(cell, is_quorum).is_some()
    }
}

/// The values that the engine's callback reads. One struct, because each captured variable costs every write a pointer.
#[derive(Clone, Copy)]
struct UpdateArgs<'a> {
    replica: &'a Replica,
    partition: PartitionId,
    now: Moment,
    database: Database,
    /// The time at which a watched key's expiry is evaluated.
    at_ms: u64,
    /// The length of [`Replication::record`] before this write.
    before: usize,
}

impl<'a> UpdateArgs<'a> {
    #[inline]
    fn write_context<C: Cells>(
        &self,
        raw: &'a RecordView<'a>,
        flushed: Time,
        context: &'a Context,
        digest: Option<&'a CellDigest>,
        leader: Option<LeaderContext<'a>>,
    ) -> WriteContext<'a> {
        let UpdateArgs { replica, partition, now, database, .. } = *self;
        let has_read = leader.is_some();
        let is_overlay = C::IS_OVERLAY;
        WriteContext { replica, partition, database, now, raw, context, digest, flushed, has_read, is_overlay, leader }
    }
}

/// Keeps `run` out of its caller's code and stack frame.
#[inline(never)]
fn out_of_line<T>(run: impl FnOnce() -> T) -> T {
    run()
}

/// Appends the record that the other replicas have to store: `draft` if it is written, else `old` unless they have it.
#[inline]
fn put_for_replicas(
    replication: &mut Replication<'_>,
    verdict: Verdict,
    old: &RecordView<'_>,
    draft: &storage::Draft<'_>,
    is_leader: bool,
) -> Result<(), Failure> {
    let new = draft.record();
    // The key follows the record, which would otherwise be copied again.
    replication.record.reserve(new.len() + draft.key().len());
    match verdict {
        Verdict::Put | Verdict::Relieve if has_kinds(new) => {
            put_written(old, &raw_view(Some(new))?, replication.record)
        }
        Verdict::Put | Verdict::Relieve => replication.record.extend_from_slice(new),
        Verdict::Keep if is_leader || old.entries().all(|entry| replication.acknowledged.covers(entry)) => {}
        Verdict::Keep => put_record(old, replication.record),
    }
    Ok(())
}

/// Combines the engine's result with the decision, if the update ran.
#[inline]
fn after_update(update: Update, decided: Result<Outcome, Failure>) -> Applied {
    match update {
        Update::Done(position) => applied(decided, position),
        Update::Cold => Applied::Cold,
        Update::Stalled => Applied::Busy,
    }
}

/// Upgrades the verdict on `draft` so that it is admitted on a full disk if it frees space.
#[inline]
fn allow_if_frees_space(
    verdict: Verdict,
    database: Database,
    old: &RecordView<'_>,
    draft: &storage::Draft<'_>,
) -> Verdict {
    let is_shrinking = verdict == Verdict::Put && draft.is_disk_full() && frees_space(database, old, draft.record());
    if is_shrinking { Verdict::Relieve } else { verdict }
}

/// Adjusts an update that leaves a hash with field TTLs in `value`. Such a hash embeds its key's expiry and may end
/// earlier, so a new expiry requires a new value. The same applies if expired fields were filtered out (`is_rebuilt`),
/// because the record still has all fields and the old expiry.
fn seal_field_ttl(
    effect: Effect,
    kind: ValueKind,
    expiry: Option<u64>,
    current: Option<Current<'_>>,
    is_rebuilt: bool,
    value: &mut Vec<u8>,
) -> (Effect, ValueKind, Option<u64>) {
    match (effect, current) {
        (Effect::Write | Effect::Replace, _) if kind == ValueKind::Hash => {
            (effect, kind, update_ttl_header(value, expiry))
        }
        (Effect::Touch, Some(current))
            if current.kind == ValueKind::Hash && (is_rebuilt || has_field_ttls(current.value)) =>
        {
            value.clear();
            value.extend_from_slice(current.value);
            (Effect::Write, ValueKind::Hash, update_ttl_header(value, expiry))
        }
        _ => (effect, kind, expiry),
    }
}

/// Attaches the LSN of the record to a decision made from it.
#[inline]
pub(super) fn applied(decided: Result<Outcome, Failure>, position: Lsn) -> Applied {
    match decided {
        Ok(outcome) => Applied::Done { outcome, position },
        Err(failure) => Applied::Failed { failure, position },
    }
}

/// Whether the record `new` only removes values from `old` or shrinks its collections. Such writes are deletes or their
/// replicated copies, and are admitted on a full disk, as Redis admits them beyond `maxmemory`. A new expiry does not
/// qualify: it rewrites the value, and many of those would exhaust the reserve for deletes. Txn log writes always
/// qualify, because they may contain deletes. So does the confirmation of a field's expiry, for which reads wait.
#[cold]
fn frees_space(database: Database, old: &RecordView<'_>, new: &[u8]) -> bool {
    if database == Database::TXN_LOGS {
        return true;
    }
    let Ok(new) = raw_view(Some(new)) else { return false };
    let is_old = |version: Version<'_>| old.values().any(|other| other.has_same_value(&version));
    let is_shorter = |version: Version<'_>| {
        let mut same_kind = old.values().filter(|other| other.kind == version.kind);
        version.kind.is_collection() && same_kind.any(|other| is_smaller(version.kind, version.payload, other.payload))
    };
    let left = new.values().count();
    let before = old.values().count();
    left == 0
        || left < before && new.values().all(is_old)
        || left <= before
            && new.values().all(|version| is_old(version) || is_shorter(version))
            && new.values().any(|version| is_shorter(version) || field_expiry(&version).is_some())
}

/// Decodes a record from the engine, hiding flushed versions.
#[inline]
pub(super) fn view(bytes: Option<&[u8]>, flushed: Time) -> Result<RecordView<'_>, Failure> {
    raw_view(bytes).map(|record| record.after_flush(flushed))
}

#[inline]
pub(super) fn raw_view(bytes: Option<&[u8]>) -> Result<RecordView<'_>, Failure> {
    RecordView::decode_or_empty(bytes).map_err(unreadable)
}

#[cold]
fn unreadable(error: FormatError) -> Failure {
    Failure::Storage(format!("a stored record cannot be read: {error}").into())
}

pub(super) fn existed(record: &RecordView<'_>, at_ms: u64) -> Existed {
    if record.winner(at_ms).is_some() { Existed::Yes } else { Existed::No }
}
