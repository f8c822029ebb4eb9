//! Hash field TTL. Reads hide expired fields. The timer finds the hashes that have some, and their leaders remove them
//! (`services/field_expiry.rs`). The reaper removes those that are left.
//!
//! Each replica's reaper rewrites the remaining fields under the version's existing dot. Every replica exposes
//! only those fields from then on anyway, so replicas agree whether or not they have reaped.
//!
//! Large hashes, which are stored in chunks, are swept incrementally.

use std::collections::BTreeMap;

use annulus_base::types::{Database, ValueKind};
use annulus_model::causality::{Dot, RecordView, Version};
use annulus_model::collection::{first_expiry, has_field_expired, large_bytes, large_count, without_expired};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::grace::GRACE_MS;
use crate::replica::apply::{Applied, Scratch, Workspace};
use crate::replica::expiry::reaper::{ClockJumps, PROBATION};
use crate::replica::key::decode_key;
use crate::replica::operation::{
    Action, Answer, Change, Effect, Examine, Inputs, Operand, Operation, Outcome, Params, Reach,
};
use crate::replica::{Failure, Replica};
use crate::thresholds::Threshold;

/// Further hashes wait for their next check.
const MAX_DUE_HASHES: usize = 16_384;

/// Hashes by database and key, each with the number of parts in which it is searched.
type PartCounts = BTreeMap<(Database, Vec<u8>), u32>;

/// The hashes that may have expired fields.
#[derive(Debug, Default)]
pub(crate) struct DueHashes {
    hashes: Mutex<PartCounts>,
    added: Notify,
    jumps: Mutex<ClockJumps>,
}

impl DueHashes {
    pub(crate) fn take(&self) -> PartCounts {
        std::mem::take(&mut *self.hashes.lock())
    }

    /// Waits until there may be some.
    pub(crate) async fn wait(&self) {
        self.added.notified().await;
    }

    fn add(&self, cell: &[u8], hash: &Version<'_>) {
        let parts = large_count(hash.kind, hash.payload).map_or(1, |count| {
            large_bytes(hash.kind, hash.payload).div_ceil(Threshold::FieldExpiryBytes.get()).min(count).max(1)
        });
        let mut hashes = self.hashes.lock();
        if let Some(cell) = decode_key(cell)
            && hashes.len() < MAX_DUE_HASHES
        {
            hashes.insert((cell.database, cell.key.to_vec()), parts as u32);
            self.added.notify_one();
        }
    }
}

/// Returns a lower bound on the field expiries of a version, if it is a hash that has any.
#[inline]
pub(in crate::replica) fn field_expiry(version: &Version<'_>) -> Option<u64> {
    if version.kind == ValueKind::Hash { first_expiry(version.payload) } else { None }
}

/// Whether a field of `version` has expired within `window_ms` before `now_ms`, and an update may have found it alive. The header of a
/// large hash shows only that one may have, and a delta shows nothing.
#[inline]
pub(crate) fn has_unconfirmed_field(version: &Version<'_>, now_ms: u64, window_ms: u64) -> bool {
    if field_expiry(version).is_none_or(|first_ms| first_ms > now_ms) {
        return false;
    }
    let since_ms = confirmed_until(version.dot, now_ms, window_ms);
    let is_large = large_count(version.kind, version.payload).is_some();
    since_ms < now_ms && (is_large || has_field_expired(version.payload, since_ms, now_ms, &|_| true))
}

/// Whether the read `action`, with its `operand`, would show such an expiry in an inline hash.
#[inline]
pub(crate) fn shows_unconfirmed_field(version: &Version<'_>, action: &Action, operand: &[u8], now_ms: u64) -> bool {
    if version.kind != ValueKind::Hash || !action.needs_value() {
        return false;
    }
    let is_read = |name: &[u8]| match action {
        Action::Examine(_, Params { reach: Reach::Name, .. }) => name == operand,
        Action::Examine(_, Params { reach: Reach::Names, .. }) => {
            Inputs { operand, ..Inputs::default() }.items().flatten().any(|wanted| wanted == name)
        }
        _ => true,
    };
    has_field_expired(version.payload, confirmed_until(version.dot, now_ms, GRACE_MS), now_ms, &is_read)
}

/// The time up to which an expiry in the version `dot` is final: updates of that version run at its time, or later.
pub(in crate::replica) fn confirmed_until(dot: Dot, now_ms: u64, window_ms: u64) -> u64 {
    dot.time.wall_ms().max(now_ms.saturating_sub(window_ms))
}

/// Returns the dot and remaining fields of each hash version in which fields had expired by `until_ms`.
pub(crate) fn trimmed_hashes(record: &RecordView<'_>, until_ms: u64) -> Vec<(Dot, Vec<u8>)> {
    let hashes = record.unexpired(until_ms).filter(|version| version.kind == ValueKind::Hash);
    hashes.filter_map(|version| Some((version.dot, without_expired(version.payload, until_ms)?))).collect()
}

/// Whether the visible value is a large hash with fields that had expired by `until_ms`.
pub(crate) fn needs_sweep(record: &RecordView<'_>, until_ms: u64) -> bool {
    let is_due = |version: &Version<'_>| first_expiry(version.payload).is_some_and(|first| first <= until_ms);
    let hash = record.winner(until_ms).filter(|version| version.kind == ValueKind::Hash);
    hash.is_some_and(|version| large_count(version.kind, version.payload).is_some() && is_due(&version))
}

impl Replica {
    /// Makes the hash at `cell` due if it has fields that had expired by `until_ms`.
    pub(super) fn check_fields(&self, cell: &[u8], record: &RecordView<'_>, until_ms: u64) {
        let Some(hash) = record.winner(until_ms) else { return };
        let Some(overdue_ms) = field_expiry(&hash).and_then(|first_ms| until_ms.checked_sub(first_ms)) else { return };
        // The clock may also have jumped while the process was down.
        let uptime = self.clock.monotonic();
        if uptime >= PROBATION || overdue_ms <= uptime.as_millis() as u64 {
            self.expiry.due_hashes.add(cell, &hash);
        }
    }

    /// Whether the time is confirmed and has not just jumped.
    pub(crate) fn may_remove_fields(&self) -> bool {
        !self.expiry.due_hashes.jumps.lock().is_recent(self) && self.clock.is_time_confirmed()
    }

    /// Whether an update with [`Reach::ExpiredFields`] may find something in the due hash at `cell`. May block on disk.
    pub(crate) fn may_have_expired_fields(&self, cell: &[u8], params: Params) -> bool {
        // The header of an inline hash is exact. That of a large one stays due until the reaper's next sweep.
        const SEARCH: Examine = |current, _, _| match current {
            Some(current) if !current.is_partial() || current.value != [0] => Answer::Integer(1),
            _ => Answer::Nil,
        };
        !matches!(self.run_on_large(cell, Action::Examine(SEARCH, params)), Ok(Outcome::Examined(Answer::Nil, _)))
    }

    /// Removes the fields that had expired by `until_ms` from the large hash at the engine key `key`.
    pub(crate) fn sweep_fields(&self, key: &[u8], until_ms: u64) -> Result<(), Failure> {
        // The large hash performs the sweep itself. The function is a no-op, since the key may have a different value
        // by now.
        const NOTHING: Change = |_, _, _| Effect::Keep;
        let mut from = 0;
        loop {
            let numbers = [from, until_ms as i64, 0];
            let params =
                Params { kind: Some(ValueKind::Hash), numbers, reach: Reach::SweepExpired, ..Params::default() };
            match self.run_on_large(key, Action::Change(NOTHING, params)) {
                Ok(Outcome::Changed(Answer::Integer(next))) => from = next,
                Ok(_) | Err(Failure::WrongKind) => return Ok(()),
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Runs an action on the collection at the engine key `key`, fetching from disk as needed.
    pub(crate) fn run_on_large(&self, key: &[u8], action: Action) -> Result<Outcome, Failure> {
        let database = Database(key.get(2).copied().unwrap_or_default());
        let operation = Operation { database, key: Operand::default(), action };
        let mut arena = Vec::new();
        let mut scratch = Scratch::default();
        let mut fetched = Vec::new();
        loop {
            let arena = &mut arena;
            let now = self.clock.now();
            let work = Workspace {
                input: &[],
                arena,
                scratch: &mut scratch,
                fetched: &fetched,
                now,
                replication: None,
                leader: None,
            };
            match self.large().apply_large(key, &operation, work) {
                Applied::Done { outcome, .. } => return Ok(outcome),
                Applied::Failed { failure, .. } => return Err(failure),
                Applied::Busy => return Err(Failure::Busy { waited_ms: 0 }),
                Applied::Cold => {
                    let mut missing = scratch.take_missing();
                    if missing.is_empty() {
                        missing.push(key.to_vec());
                    }
                    fetched = self.fetch_batch(&missing)?;
                }
            }
        }
    }
}
