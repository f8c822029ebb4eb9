//! Hash field TTL: removes expired fields from hashes. Until the reaper has removed them, each read rebuilds the hash
//! without them.
//!
//! Each replica independently rewrites the remaining fields under the version's existing dot. Every replica exposes
//! only those fields from then on anyway, so replicas agree whether or not they have reaped.
//!
//! Field deadlines are kept only in memory, and cover only the hashes written or read since startup.
//!
//! Large hashes, which are stored in chunks, are swept incrementally.

use annulus_base::types::{Database, PartitionId, ValueKind};
use annulus_model::causality::{Dot, RecordView, Version};
use annulus_model::collection::{first_expiry, large_count, without_expired};

use crate::replica::apply::{Applied, Scratch, Workspace};
use crate::replica::operation::{Action, Answer, Change, Effect, Operand, Operation, Outcome, Params, Reach};
use crate::replica::{ExpiryTracker, Failure, Replica};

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
    /// Schedules the reaper to scan `partition` when the first field of these versions expires.
    pub(crate) fn schedule_field_expiry<'a>(
        &self,
        partition: PartitionId,
        versions: impl Iterator<Item = Version<'a>>,
    ) {
        if let Some(at_ms) = first_field_expiry(versions) {
            self.field_deadlines.lower(partition, at_ms);
        }
    }
}
