//! Writes to replicated large collections. Each replica stores its own chunks, and the replica that changes them sends
//! a delta to the others (`delta.rs`).
//!
//! ```text
//! merge    the quorum's record into the local one
//! update   the local chunks
//! send     the delta; on a reproposal, only the header
//! ```

use std::cell::Cell;

use annulus_base::types::{Lsn, ValueKind};
use annulus_model::causality::{Dot, RecordView, Version};
use annulus_model::collection::edits::{self, CollectionEdit};
use annulus_model::collection::list::large::ListWindow;
use annulus_model::collection::list::{List, ListEnd, push};
use annulus_storage::{Fetched, Read, Transaction};
use xxhash_rust::xxh3::xxh3_64;

use crate::grace::GRACE_MS;
use crate::replica::apply::{Applied, Workspace, needs_chunks};
use crate::replica::cell_op::{CellOp, raw_view};
use crate::replica::cells::{Cells, SingleKeyCells};
use crate::replica::expiry::fields::{confirmed_until, field_expiry};
use crate::replica::key::key_head;
use crate::replica::large::delta::{DeltaChain, ElementChange, KeyState, has_delta, is_large, put_replicated};
use crate::replica::large::merge::{Localized, OnMissingBase, missing_versions};
use crate::replica::large::value::{EMPTY_VALUE, ElementQuery};
use crate::replica::large::{CellAccess, LargeError, LargeOps};
use crate::replica::leader::{LeaderContext, MajorityRead, Repropose};
use crate::replica::operation::{Answer, Operation, Outcome, Reach};
use crate::replica::replication::Replication;
use crate::replica::{Failure, LargeStore, Moment, Retry};

/// The records that were fetched, and the keys that are still missing.
pub(in crate::replica) struct ChunkSupply<'a> {
    pub(in crate::replica) fetched: &'a [Fetched],
    pub(in crate::replica) missing: &'a mut Vec<Vec<u8>>,
}

impl LargeStore {
    /// Appends the record of the locked `cell` in its replication encoding, and adds its delta to the edit log.
    pub(in crate::replica) fn put_logged(
        &self,
        cell: &[u8],
        record: &RecordView<'_>,
        chain: Option<&DeltaChain>,
        out: &mut Vec<u8>,
    ) {
        let start = out.len();
        put_replicated(record, chain, out);
        self.edit_log.record_deltas(cell, &out[start..]);
    }

    /// Returns the change to replicate for a collection that was rewritten.
    pub(super) fn full_change(&self, value: &[u8]) -> ElementChange {
        if self.is_replicated() { ElementChange::Replaced(value.to_vec()) } else { ElementChange::Nothing }
    }

    /// Returns the change to replicate or log for an update that replaced `window` with `part`.
    pub(super) fn edit_change(
        &self,
        kind: ValueKind,
        query: &ElementQuery<'_>,
        window: &ListWindow,
        part: &[u8],
    ) -> Result<ElementChange, Failure> {
        if !self.is_replicated() && !self.logs_local_edits() {
            return Ok(ElementChange::Nothing);
        }
        let values = (&window.value[..], part);
        let mut out = Vec::new();
        match (kind, query.reach.end()) {
            (ValueKind::List, None) => edits::diff_indexes(window.before, values, &mut out)?,
            (ValueKind::List, Some(end)) => edits::diff_end(end, values, &mut out)?,
            (ValueKind::Stream, _) => CollectionEdit::Stream(part).encode(&mut out),
            (
                ValueKind::String
                | ValueKind::ChunkedString
                | ValueKind::Json
                | ValueKind::Set
                | ValueKind::Hash
                | ValueKind::SortedSet,
                _,
            ) => edits::diff_named(kind, values, &mut out)?,
        }
        Ok(ElementChange::Edits(out))
    }

    /// Appends the record at `key` with the delta of `chain`.
    fn put_changed(&self, transaction: &mut Transaction<'_>, key: &[u8], chain: &DeltaChain, out: &mut Vec<u8>) {
        transaction.read(key, &mut |bytes| {
            if let Ok(found) = raw_view(bytes) {
                self.put_logged(key, &found, Some(chain), out);
            }
        });
    }
}

impl LargeOps<'_> {
    /// Like `Replica::apply` for a read-only operation, but returns `None` unless `version` is the greatest version
    /// at `cell`. With `confirms_fields`, it fails with [`Retry::Confirm`] rather than show an unconfirmed expiry of a hash field.
    pub(crate) fn apply_at_version(
        &self,
        operation: &Operation,
        cell: &[u8],
        version: Option<Dot>,
        confirms_fields: bool,
        work: Workspace<'_>,
    ) -> Option<Applied> {
        let fetched = work.fetched;
        let first_expiry = Cell::new(None);
        let is_greatest = || {
            let mut cells = SingleKeyCells { engine: &self.replica.engine, fetched };
            let mut is_match = false;
            let visit = &mut |bytes: Option<&[u8]>| {
                let greatest = raw_view(bytes).ok().and_then(|record| record.greatest());
                is_match = greatest.map(|greatest| greatest.dot) == version;
                first_expiry.set(greatest.as_ref().and_then(field_expiry));
            };
            cells.read(cell, visit).is_ok_and(|read| read != Read::Cold).then_some(is_match)
        };
        let Some(is_match) = is_greatest() else { return Some(Applied::Cold) };
        if !is_match {
            return None;
        }
        let scratch = work.scratch;
        scratch.base_dot = None;
        let mut now = work.now;
        if confirms_fields && let Some((dot, first_ms)) = version.zip(first_expiry.get()) {
            // If time went on, each confirmation could be followed by another expiry.
            now = self.replica.clock.expiry_time_at(now, dot.time).fixed();
            let confirmed_ms = confirmed_until(dot, now.own_ms(), GRACE_MS);
            scratch.confirmed_ms = (first_ms <= now.own_ms() && confirmed_ms < now.own_ms()).then_some(confirmed_ms);
        }
        let applied = self.replica.apply(operation, Workspace { scratch: &mut *scratch, now, ..work });
        scratch.confirmed_ms = None;
        // A superseded version never returns. A long read may have delayed a write that has completed by now.
        let still_matches = || scratch.base_dot.is_some_and(|dot| Some(dot) == version) || is_greatest() == Some(true);
        (matches!(applied, Applied::Cold | Applied::Busy) || still_matches()).then_some(applied)
    }

    /// Like [`LargeOps::apply_large_locked`], for a write that is replicated.
    pub(super) fn apply_large_replicated(
        &self,
        transaction: &mut Transaction<'_>,
        key: &[u8],
        operation: &Operation,
        work: Workspace<'_>,
    ) -> Applied {
        let Workspace { input, arena, scratch, fetched, now, replication, leader } = work;
        let Some(mut replication) = replication else {
            return Applied::Failed { failure: Failure::Retry(Retry::Large), position: Lsn(0) };
        };
        // The record written to this buffer refers to local chunks, so it is not sent.
        let mut own = Vec::new();
        let mut chain = DeltaChain::default();
        let mut joined_lsn = Lsn(0);
        let mut missing = Vec::new();
        let initial = key_state(transaction, key);
        let mut before = initial.clone();
        if let Some(leader) = leader.filter(|leader| leader.quorum.is_some()) {
            let others = Replication { record: &mut own, expected: replication.expected.take(), ..replication };
            match self.merge_quorum_large(
                transaction,
                key,
                leader,
                Some(others),
                ChunkSupply { fetched, missing: &mut missing },
                now,
            ) {
                Ok(Applied::Done { position, .. }) => joined_lsn = position,
                Ok(applied) => return applied,
                Err(error) => return scratch.abort(error, key, missing),
            }
            before = key_state(transaction, key);
            match DeltaChain::from_written(&own) {
                // The chain starts at the quorum's version, which the others have even if this replica did not.
                Some(written) => chain = written,
                None => chain.extend(&initial, &before, ElementChange::Nothing),
            }
            chain.add_rewritten(&own);
        }
        if leader.is_some_and(|leader| leader.repropose != Repropose::IfNeeded) {
            self.large_store.put_changed(transaction, key, &chain, replication.record);
            return Applied::Done { outcome: Outcome::Changed(Answer::Nil), position: joined_lsn };
        }
        scratch.delta = ElementChange::Nothing;
        let leader = leader.map(|leader| LeaderContext { quorum: None, repropose: Repropose::IfNeeded, ..leader });
        let others = Replication { record: &mut own, ..replication };
        let work = Workspace { input, arena, scratch: &mut *scratch, fetched, now, replication: None, leader: None };
        let applied = match self.apply_with_fallback(transaction, key, operation, work, others, leader) {
            Applied::Done { outcome, position } => Applied::Done { outcome, position: position.max(joined_lsn) },
            Applied::Failed { failure: Failure::WrongKind, position } => {
                Applied::Failed { failure: Failure::WrongKind, position: position.max(joined_lsn) }
            }
            applied => return applied,
        };
        let ended = key_state(transaction, key);
        chain.extend(&before, &ended, std::mem::take(&mut scratch.delta));
        if ended.newest != initial.newest {
            self.large_store.put_changed(transaction, key, &chain, replication.record);
        }
        applied
    }

    /// Applies an operation to the key's cell, and falls back on its chunks if necessary.
    fn apply_with_fallback(
        &self,
        transaction: &mut Transaction<'_>,
        key: &[u8],
        operation: &Operation,
        work: Workspace<'_>,
        mut others: Replication<'_>,
        leader: Option<LeaderContext<'_>>,
    ) -> Applied {
        let Workspace { input, arena, scratch, fetched, now, .. } = work;
        let replication = Some(others.reborrow());
        let first = Workspace { input, arena: &mut *arena, scratch: &mut *scratch, fetched, now, replication, leader };
        let applied = self.replica.apply_at_key(&mut *transaction, key, operation, first);
        if !needs_chunks(&applied) {
            return applied;
        }
        let work = Workspace { input, arena, scratch, fetched, now, replication: Some(others), leader };
        self.apply_large_locked(transaction, key, operation, work)
    }

    /// Like [`CellOp::merge_quorum`], including large collections.
    pub(in crate::replica) fn merge_quorum_large<S: CellAccess>(
        &self,
        access: &mut S,
        key: &[u8],
        leader: LeaderContext<'_>,
        others: Option<Replication<'_>>,
        supply: ChunkSupply<'_>,
        now: Moment,
    ) -> Result<Applied, LargeError> {
        let Some(MajorityRead { record, fence, is_in_sync: is_equal }) = leader.quorum else {
            return Err(Failure::Moved.into());
        };
        if others.is_none() && has_delta(&record.view()) {
            // The caller derives its delta from the headers before and after, which a catch-up may leave equal.
            let mut is_behind = false;
            let flushed = self.replica.flush_time(key_head(key).unwrap_or_default().1);
            let mut check = |mine: RecordView<'_>| {
                is_behind = missing_versions(&mine, &record.view().after_flush(flushed)).next().is_some()
            };
            _ = access.read(key, &mut |bytes| self.visible_record(key, bytes).map_or((), &mut check))?;
            if is_behind {
                return Err(Failure::Moved.into());
            }
        }
        let local = match self.localize_record(&mut *access, key, &record.view(), supply, now, OnMissingBase::Refuse)? {
            Localized::Unchanged => None,
            Localized::Record(record) => Some(record),
            Localized::MissingBase => return Err(Failure::Moved.into()),
        };
        let found = MajorityRead { record: local.as_ref().unwrap_or(record), fence, is_in_sync: is_equal };
        let leader = LeaderContext { quorum: Some(found), ..leader };
        Ok(CellOp::new(self.replica, access, key, now)
            .with_replication(others)
            .with_leader(Some(leader))
            .merge_quorum()?)
    }
}

/// Returns the state of the record at `key`, for detecting changes that must be replicated.
pub(in crate::replica) fn key_state(cells: &mut impl Cells, key: &[u8]) -> KeyState {
    let mut state = KeyState::default();
    let visit = |record: RecordView<'_>| {
        let summary = |version: Version<'_>| (version.dot, header_hash(&version));
        let version = record.greatest().map(summary);
        let is_hidden = |other: &Version<'_>| version.is_some_and(|(dot, _)| dot != other.dot) && is_large(other);
        KeyState {
            newest: record.newest_time(),
            version,
            hidden: record.versions().filter(is_hidden).map(summary).collect(),
        }
    };
    // If the record is unreadable, the update reports the error.
    let _ = cells.read(key, &mut |bytes| state = raw_view(bytes).map(visit).unwrap_or_default());
    state
}

/// Returns a hash of a large collection's header, or 0 for other values.
fn header_hash(version: &Version<'_>) -> u64 {
    if is_large(version) { xxh3_64(version.payload) } else { 0 }
}

/// Encodes the edits of an operation that the collection ran directly.
pub(super) fn native_edits(query: &ElementQuery<'_>, answer: Answer, arena: &[u8]) -> Vec<u8> {
    let [start, stop, _] = query.inputs.numbers;
    let mut out = Vec::new();
    match (query.reach, answer) {
        (Reach::Trim, _) => CollectionEdit::Trim(start, stop).encode(&mut out),
        (Reach::Rotate { from, to }, Answer::Bytes(span)) => {
            let mut turned = Vec::new();
            push(List::default(), ListEnd::Right, std::iter::once(span.of(arena)), &mut turned);
            CollectionEdit::End { end: from, removed: 1, added: EMPTY_VALUE }.encode(&mut out);
            CollectionEdit::End { end: to, removed: 0, added: &turned }.encode(&mut out);
        }
        _ => {}
    }
    out
}
