//! The write path under the key's lock: allocates a dot, builds the next record from the old one, and updates the
//! counts.
//!
//! Invariant: the key counts match [`RecordView::presence`] of each record as stored.

use std::sync::atomic::Ordering;

use annulus_base::types::{Database, PartitionId, ValueKind};
use annulus_model::causality::{
    Context, Derivation, Dot, PresenceChange, PurgeBounds, RecordDraft, RecordView, SingleVersion, Time, Version,
    delete, keep_hidden_results, overwrite, replace_greatest, replace_winner, set_expiry,
};
use annulus_model::quorum::{CellDigest, LiveDot};
use annulus_storage as storage;
use annulus_storage::{CountDelta, Verdict};

use crate::planted::Bug;
use crate::replica::cell_op::existed;
use crate::replica::expiry::fields::field_expiry;
use crate::replica::leader::LeaderContext;
use crate::replica::operation::{Current, Effect, Existed};
use crate::replica::read::BaseValue;
use crate::replica::{Failure, Moment, Replica, Retry, bucket_of};

/// The state of one write while the engine holds the key's lock.
pub(super) struct WriteContext<'a> {
    pub(super) replica: &'a Replica,
    pub(super) partition: PartitionId,
    pub(super) database: Database,
    pub(super) now: Moment,
    // The record as stored, including flushed versions, which the key counts still include.
    pub(super) raw: &'a RecordView<'a>,
    // The causal context of a majority, which the write supersedes.
    pub(super) context: &'a Context,
    pub(super) digest: Option<&'a CellDigest>,
    // The flush time of the key's database.
    pub(super) flushed: Time,
    // Whether the write's time depends on the value that was read.
    pub(super) has_read: bool,
    // Whether the write goes to an executor's private copy of the key.
    pub(super) is_overlay: bool,
    // The leader's authority, for a computed write.
    pub(super) leader: Option<LeaderContext<'a>>,
}

/// Writes that started up to this long before a command count as concurrent with it. A partition's closed time is
/// always earlier than that.
const CONCURRENCY_WINDOW_MS: u64 = 5_000;

/// The value that a write stores.
#[derive(Clone, Copy)]
pub(super) struct NewValue<'a> {
    pub(super) kind: ValueKind,
    pub(super) payload: &'a [u8],
    pub(super) expiry: Option<u64>,
}

impl WriteContext<'_> {
    /// Allocates a dot later than everything in `old` and in the majority's context. Call it under the key's lock.
    #[inline]
    pub(super) fn next_dot(&self, old: &RecordView<'_>) -> Dot {
        self.next_dot_after(old.newest_time().max(self.context.newest_time()))
    }

    /// Allocates a dot later than `covered`. Call it under the key's lock.
    #[inline]
    pub(super) fn next_dot_after(&self, covered: Time) -> Dot {
        let time = self.replica.clock.hlc().next(self.dot_clock_ms(), covered);
        self.raise_newest(time);
        let time = if self.has_read { self.update_time(covered) } else { time };
        Dot { actor: self.replica.actor(), time }
    }

    /// The own time for new dots. That of an overlay stands still for as long as its scripts run, and the hybrid clock would
    /// take itself to be too far ahead of it.
    #[inline]
    pub(super) fn dot_clock_ms(&self) -> u64 {
        if self.is_overlay && !Bug::FenceRejectsCommit.is_planted() {
            self.replica.clock.time_source().own_ms()
        } else {
            self.now.own_ms()
        }
    }

    /// Whether `old` and the quorum's digest together have an unexpired value. A value that either side knows to be
    /// superseded does not count.
    pub(super) fn existed(&self, old: &RecordView<'_>, at_ms: u64) -> Existed {
        let is_complete = || !self.replica.has_gaps(self.partition);
        let here = || CellDigest::from_record(old, self.purge_floor(), Time::ZERO).with_completeness(is_complete());
        let Some(merged) = self.digest.and_then(|digest| here().merge(digest)) else { return existed(old, at_ms) };
        let is_live = LiveDot::greatest(&merged.live).is_some_and(|live| !live.is_expired(at_ms));
        if is_live { Existed::Yes } else { Existed::No }
    }

    /// Returns this context for a write that depends on the value read.
    pub(super) fn for_update(&self) -> WriteContext<'_> {
        WriteContext { has_read: self.replica.is_clustered(), ..*self }
    }

    /// Returns the time of a write that depends on the value read. It is as early as possible, so that an unseen
    /// concurrent write is later and is neither hidden nor deleted. A leader's result is ordered by its base,
    /// regardless of its time.
    fn update_time(&self, covered: Time) -> Time {
        if let Some(leader) = &self.leader {
            let time =
                self.replica.clock.hlc().next(self.dot_clock_ms(), covered.max(self.deleted_until(leader).successor()));
            self.raise_newest(time);
            return time;
        }
        let before = Time::from_ms(self.now.own_ms().saturating_sub(CONCURRENCY_WINDOW_MS));
        before.max(covered.successor()).max(self.flushed.successor()).max(self.purge_floor().successor())
    }

    /// Raises the partition's upper bound on dots to `time`.
    #[inline]
    pub(super) fn raise_newest(&self, time: Time) {
        if let Some(newest) = self.replica.newest.get(usize::from(self.partition.0)) {
            newest.raise(self.database, time);
        }
    }

    /// Returns the bounds for merging a record whose sender has `fence`.
    pub(super) fn bounds(&self, fence: Time) -> PurgeBounds {
        let own = self.replica.gc.floors.fence(self.partition);
        PurgeBounds { fence: if fence >= own { Time::ZERO } else { own }, floor: self.purge_floor() }
    }

    #[inline]
    pub(super) fn purge_floor(&self) -> Time {
        self.replica.gc.floors.floor(self.partition)
    }

    /// Encodes the new record and sets its count delta.
    #[inline]
    pub(super) fn store(&self, plan: &RecordDraft<'_>, draft: &mut storage::Draft<'_>) {
        if self.replica.is_clustered() && self.replica.gc.watched_until(self.partition) > Time::ZERO {
            // A merge has already checked the result.
            let _ = self.replica.gc.admit_new_versions(self.partition, self.raw, plan);
        }
        if self.replica.is_clustered() && !self.is_overlay {
            self.replica.large().keep_replaced(draft.key(), &self.raw.after_flush(self.flushed), plan);
        }
        if plan.versions().len() > 1 || self.raw.may_have_siblings() {
            self.count_siblings(plan.value_count() > 1);
        }
        let delta = self.count(draft, plan.change_from(self.raw), plan.versions(), plan.context().len());
        draft.note = CountDelta { sum: self.replica.range_hash_delta(draft.key(), self.raw, plan), ..delta };
        plan.encode(draft.value(plan.encoded_len()));
    }

    /// Fast path that stores `version` without a plan, if it is the only remaining version and is not replicated.
    /// Returns whether it applied.
    #[inline]
    fn store_single_version(
        &self,
        version: &Version<'_>,
        old: &RecordView<'_>,
        draft: &mut storage::Draft<'_>,
    ) -> bool {
        let is_local_only =
            !self.replica.is_clustered() && !self.replica.keeps_range_hashes() && self.context.is_empty();
        let Some(single) = is_local_only.then(|| SingleVersion::try_write(old, version)).flatten() else {
            return false;
        };
        draft.note = self.count(draft, single.change_from(self.raw), std::slice::from_ref(version), 1);
        single.encode(draft.value(single.encoded_len()));
        true
    }

    /// Updates the statistics and the expiry schedule for a new record, and returns its count delta without the range hash.
    #[inline]
    fn count(
        &self,
        draft: &mut storage::Draft<'_>,
        change: PresenceChange,
        versions: &[Version<'_>],
        actors: usize,
    ) -> CountDelta {
        let key = draft.key();
        if self.replica.waiting.has_waiters() {
            self.wake_waiters(key, &change, versions);
        }
        let has_ttl = change.before.expiry.is_some() | change.after.expiry.is_some()
            || versions.iter().any(|version| field_expiry(version).is_some());
        draft.set_due_ms(if has_ttl { self.reschedule(key, versions) } else { None });
        // The maximum rarely changes, and a load avoids cache line contention.
        if actors as u64 > self.replica.actors.load(Ordering::Relaxed) {
            self.replica.actors.fetch_max(actors as u64, Ordering::Relaxed);
        }
        let expiry_out = bucket_of(change.before.expiry);
        let expiry_in = bucket_of(change.after.expiry);
        CountDelta { keys: change.key_delta(), expiry_out, expiry_in, ..CountDelta::default() }
    }

    /// Reports a record that may concern the clients registered with this node; local writes and merges all pass here.
    /// Also signals a blocked XREADGROUP if its stream goes away or gets another TTL.
    #[inline(never)]
    fn wake_waiters(&self, key: &[u8], change: &PresenceChange, versions: &[Version<'_>]) {
        let has = |kind| versions.iter().any(|version| version.kind == kind);
        let was_stream = self.raw.versions().any(|version| version.kind == ValueKind::Stream);
        if was_stream || has(ValueKind::List) || has(ValueKind::SortedSet) || has(ValueKind::Stream) {
            self.replica.waiting.record_stored(key);
        }
        if was_stream && (change.before.expiry != change.after.expiry || !has(ValueKind::Stream)) {
            self.replica.waiting.signal(key, ValueKind::Stream);
        }
    }

    /// Like [`WriteContext::store`], for the result of a local write. May mark context entries as prunable.
    #[inline]
    pub(super) fn store_written(&self, mut plan: RecordDraft<'_>, draft: &mut storage::Draft<'_>) {
        if plan.needs_pruning() {
            plan.mark_prunable(self.raw);
        }
        self.store(&plan, draft);
    }

    /// Counts a cell that gains or loses its siblings.
    #[cold]
    fn count_siblings(&self, will_have: bool) {
        match (self.raw.values().nth(1).is_some(), will_have) {
            (false, true) => self.replica.siblings.fetch_add(1, Ordering::Relaxed),
            (true, false) => self.replica.siblings_resolved.fetch_add(1, Ordering::Relaxed),
            _ => return,
        };
    }

    /// Replaces all of `old` with a new value. A value that has already expired is a delete, and leaves its dot even on
    /// an absent key so that WATCH notices it.
    #[inline]
    pub(super) fn store_version(
        &self,
        NewValue { kind, payload, expiry }: NewValue<'_>,
        at_ms: u64,
        old: &RecordView<'_>,
        draft: &mut storage::Draft<'_>,
    ) -> Result<Verdict, Failure> {
        if expiry.is_some_and(|expiry| expiry <= at_ms) {
            return self.store_delete(old, draft);
        }
        let dot = self.next_dot(old);
        let version = Version { dot, kind, payload, expiry, derivation: self.source(old, dot) };
        if !self.store_single_version(&version, old, draft) {
            self.store_written(overwrite(old, self.context, self.purge_floor(), version)?, draft);
        }
        Ok(Verdict::Put)
    }

    /// Deletes all versions.
    fn store_delete(&self, old: &RecordView<'_>, draft: &mut storage::Draft<'_>) -> Result<Verdict, Failure> {
        let dot = self.next_dot(old);
        let floor = self.purge_floor();
        let plan = if self.replica.is_clustered() && !Bug::DeleteLeavesNoMarker.is_planted() {
            overwrite(
                old,
                self.context,
                floor,
                Version { derivation: self.source(old, dot), ..Version::delete_marker(dot) },
            )?
        } else {
            delete(old, self.context, floor, dot)?
        };
        self.store_written(plan, draft);
        Ok(Verdict::Put)
    }

    /// Replaces the visible value with one that was computed from it.
    fn store_computed(
        &self,
        NewValue { kind, payload, expiry }: NewValue<'_>,
        at_ms: u64,
        old: &RecordView<'_>,
        draft: &mut storage::Draft<'_>,
    ) -> Result<Verdict, Failure> {
        let dot = self.next_dot(old);
        let version = Version { dot, kind, payload, expiry, derivation: self.source(old, dot) };
        if !self.store_single_version(&version, old, draft) {
            let plan = replace_winner(old, at_ms, self.purge_floor(), version)?;
            self.store_written(self.with_hidden_results(plan, old, version.derivation)?, draft);
        }
        Ok(Verdict::Put)
    }

    /// Completes the `plan` of an update, whose result has `source`, with the siblings that earlier updates have left in `old`.
    pub(super) fn with_hidden_results<'v>(
        &self,
        mut plan: RecordDraft<'v>,
        old: &RecordView<'v>,
        source: Option<Derivation>,
    ) -> Result<RecordDraft<'v>, Failure> {
        if old.may_have_siblings()
            && let Some(source) = source
        {
            keep_hidden_results(old, self.now.own_ms(), source, &mut plan, |covered| self.next_dot_after(covered))?;
        }
        Ok(plan)
    }

    /// Checks that an update's result `value` fits in the key's cell, and returns the effect to store.
    ///
    /// # Errors
    /// Fails if the result needs other cells or exceeds the size limit.
    #[inline]
    pub(super) fn check_fit(
        &self,
        start: Option<&BaseValue<'_>>,
        effect: Effect,
        kind: ValueKind,
        value: &mut Vec<u8>,
        key_bytes: usize,
    ) -> Result<Effect, Failure> {
        // The other replicas need a delta of the added and removed elements, and so does a follower.
        let needs_delta = || self.replica.is_clustered() || self.replica.large_store.logs_local_edits_of(self.raw);
        if matches!(effect, Effect::Write | Effect::Remove) && start.is_some_and(BaseValue::is_edge) && needs_delta() {
            return Err(Failure::Retry(Retry::Large));
        }
        if let Some(spliced) = start
            .and_then(|start| start.splice_edge(effect, self.replica.large_store.inline_limit(ValueKind::List), value))
        {
            return spliced;
        }
        if !matches!(effect, Effect::Write | Effect::Replace) {
            return Ok(effect);
        }
        if self.replica.large_store.should_split_result(kind, value, start.map_or(0, |it| it.current().value.len())) {
            return Err(Failure::Retry(Retry::Large));
        }
        // An update that shrinks a collection is allowed, however large the rest is.
        let has_shrunk = |current: Current<'_>| current.kind == kind && current.value.len() >= value.len();
        if !kind.is_collection() || !start.map(BaseValue::current).is_some_and(has_shrunk) {
            self.replica.check_pair_size(key_bytes + value.len())?;
        }
        Ok(effect)
    }

    /// Applies an update's effect to the cell. `is_emptied` indicates that the removed value was a collection.
    pub(super) fn store_effect(
        &self,
        effect: Effect,
        is_emptied: bool,
        value: NewValue<'_>,
        at_ms: u64,
        old: &RecordView<'_>,
        draft: &mut storage::Draft<'_>,
    ) -> Result<Verdict, Failure> {
        match effect {
            Effect::Keep => Ok(Verdict::Keep),
            Effect::Touch => self.store_expiry(value.expiry, at_ms, old, draft),
            Effect::Write => self.store_computed(value, at_ms, old, draft),
            Effect::Replace => self.store_version(value, at_ms, old, draft),
            Effect::Remove if is_emptied => self.store_delete(old, draft),
            Effect::Remove => self.store_tombstone(old, draft),
        }
    }

    /// Sets the expiry of every value.
    fn store_expiry(
        &self,
        expiry: Option<u64>,
        at_ms: u64,
        old: &RecordView<'_>,
        draft: &mut storage::Draft<'_>,
    ) -> Result<Verdict, Failure> {
        if let Some(greatest) = old.greatest()
            && self.leader.is_some()
        {
            let dot = self.next_dot(old);
            let version = Version { dot, expiry, derivation: self.source(old, dot), ..greatest };
            let plan = replace_greatest(old, self.purge_floor(), version)?;
            self.store_written(self.with_hidden_results(plan, old, version.derivation)?, draft);
            return Ok(Verdict::Put);
        }
        let plan = set_expiry(old, at_ms, self.purge_floor(), expiry, |covered| self.next_dot_after(covered))?;
        self.store_written(plan, draft);
        if self.replica.large_store.logs_local_edits_of(old) {
            let base = old.greatest().map(|version| version.dot);
            self.replica.large_store.log_local_version(draft.key(), draft.record(), base, &[]);
        }
        Ok(Verdict::Put)
    }

    /// Deletes the key. Writes nothing if the record is already a tombstone, unless the majority's context adds
    /// something.
    pub(super) fn store_tombstone(
        &self,
        old: &RecordView<'_>,
        draft: &mut storage::Draft<'_>,
    ) -> Result<Verdict, Failure> {
        if old.is_tombstone() && self.context.is_empty() {
            return Ok(Verdict::Keep);
        }
        self.store_delete(old, draft)
    }
}
