//! Hash field TTL. Reads hide expired fields. The timer finds the hashes that have some, and their leaders remove them
//! (`coordinator/field_expiry.rs`). The reaper removes those that are left.
//!
//! Each replica's reaper rewrites the remaining fields under the version's existing dot. Every replica exposes
//! only those fields from then on anyway, so replicas agree whether or not they have reaped.
//!
//! Field deadlines are kept only in memory, and cover only the hashes written or read since startup.
//!
//! Large hashes, which are stored in chunks, are swept incrementally.

use std::collections::BTreeMap;

use annulus_base::types::{Database, PartitionId, ValueKind};
use annulus_model::causality::{Dot, RecordView, Version};
use annulus_model::collection::{first_expiry, large_bytes, large_count, without_expired};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::replica::apply::{Applied, Scratch, Workspace};
use crate::replica::expiry::reaper::{ClockJumps, PROBATION};
use crate::replica::expiry::schedule::HORIZON_MS;
use crate::replica::key::decode_key;
use crate::replica::operation::{Action, Answer, Change, Effect, Examine, Operand, Operation, Outcome, Params, Reach};
use crate::replica::write::WriteContext;
use crate::replica::{ExpiryTracker, Failure, Moment, Replica};
use crate::thresholds::Threshold;

/// How often the timer checks a hash that may still have expired fields.
const RECHECK_MS: u64 = 1000;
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
        if let Some(cell) = decode_key(cell).filter(|_| hashes.len() < MAX_DUE_HASHES) {
            hashes.insert((cell.database, cell.key.to_vec()), parts as u32);
            self.added.notify_one();
        }
    }
}

impl WriteContext<'_> {
    /// Schedules the next check of a hash with field TTLs. If it `may_remove` fields that had expired by `until_ms`, the hash is due.
    pub(super) fn check_fields(&self, cell: &[u8], until_ms: u64, may_remove: bool) {
        let record = self.raw.after_flush(self.flushed);
        let Some((hash, first_ms)) = record.winner(until_ms).zip(next_field_expiry(&record, until_ms)) else { return };
        let ExpiryTracker { schedule, due_hashes, .. } = &self.replica.expiry;
        // The clock may also have jumped while the process was down.
        let uptime = self.replica.clock.monotonic();
        let is_suspect = uptime < PROBATION && until_ms.saturating_sub(first_ms) > uptime.as_millis() as u64;
        if first_ms <= until_ms && may_remove && !is_suspect {
            due_hashes.add(cell, &hash);
        }
        let next_ms = if first_ms <= until_ms { until_ms + RECHECK_MS } else { first_ms };
        schedule.add(self.partition, (next_ms, cell), until_ms.saturating_add(schedule.horizon_ms()));
    }
}

/// Returns the earliest field expiry among the versions.
fn first_field_expiry<'a>(versions: impl Iterator<Item = Version<'a>>) -> Option<u64> {
    versions.filter(|version| version.kind == ValueKind::Hash).filter_map(|version| first_expiry(version.payload)).min()
}

/// The earliest field expiry of the hash that is visible at `at_ms`.
pub(crate) fn next_field_expiry(record: &RecordView<'_>, at_ms: u64) -> Option<u64> {
    first_field_expiry(record.winner(at_ms).into_iter())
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
        let (mut arena, mut scratch, mut fetched) = (Vec::new(), Scratch::default(), Vec::new());
        loop {
            let (arena, now) = (&mut arena, self.clock.now());
            let work = Workspace {
                input: &[],
                arena,
                scratch: &mut scratch,
                fetched: &fetched,
                now,
                replication: None,
                leader: None,
            };
            match self.apply_large(key, &operation, work) {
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

impl ExpiryTracker {
    /// Schedules the timer and the reaper for when the first field of the `versions` at `cell` expires.
    pub(crate) fn schedule_field_expiry<'a>(
        &self,
        partition: PartitionId,
        cell: &[u8],
        versions: impl Iterator<Item = Version<'a>>,
        now: Moment,
    ) {
        if let Some(at_ms) = first_field_expiry(versions) {
            self.field_deadlines.lower(partition, at_ms);
            self.schedule.add(partition, (at_ms, cell), now.own_ms().saturating_add(HORIZON_MS));
        }
    }
}
