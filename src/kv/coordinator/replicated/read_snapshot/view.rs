//! Runs the operations of a read-only transaction on a snapshot.
//!
//! Invariant: the elements of a large collection come from the local replica, and only while it has the snapshot's version.

use annulus_base::types::Lsn;
use annulus_model::causality::Time;

use crate::coordinator::replicated::read_snapshot::{
    ReadSnapshot, ReadSnapshotError, SnapshotKey, key_hash, record_at,
};
use crate::coordinator::{Batch, Coordinator, TxnView};
use crate::replica::{
    Action, Applied, Failure, Fingerprint, Moment, Operation, Reach, Replica, Retry, WatchState, WatchedKey,
    chunked_string_len, has_delta, shows_unconfirmed_field,
};

/// The bytes that one command or script may copy or scan on the reactor.
const MAX_WORK_BYTES: usize = 64 << 20;

impl ReadSnapshot<'_> {
    /// Prepares for the next command or script.
    pub fn begin_command(&mut self) {
        self.cold_cells.clear();
        self.is_cold = false;
        self.work_bytes = 0;
    }

    /// Reads the chunks that the command has missed from disk into `batch`. The command then has to run again.
    ///
    /// # Errors
    /// Fails if they are unreadable here.
    pub async fn fetch_chunks(&mut self, batch: &mut Batch) -> Result<(), ReadSnapshotError> {
        let cells = self.cold_cells.iter().cloned().collect();
        batch.fetched = self.coordinator.io.fetch_first(cells).await.map_err(|_| ReadSnapshotError::NeedsLocks)?;
        self.is_cold = false;
        self.work_bytes = 0;
        Ok(())
    }

    /// Returns `None` if `operation` cannot run on a snapshot.
    fn apply(&mut self, operation: &Operation, batch: &mut Batch, input: &[u8]) -> Option<Applied> {
        let index = self.find_or_add(operation.database, batch.operand(operation.key, input))?;
        let key = &mut self.keys[index];
        if !key.needs_value && operation.action.needs_value() {
            key.needs_value = true;
            // Only such a record can be an outline.
            if has_delta(&record_at(key.record, &self.records)) {
                key.forget_record();
                self.has_unread_keys = true;
            }
        }
        let key = &self.keys[index];
        let record = record_at(key.record, &self.records);
        if let Action::Examine(_, params) = operation.action
            && (params.reach == Reach::All || params.reach == Reach::ByteScan && params.kind.is_some())
        {
            self.work_bytes += key.record.len as usize + chunked_string_len(&record);
        }
        // An executor confirms it.
        let operand = batch.operand(operation.action.params().operand, input);
        if record
            .greatest()
            .is_some_and(|it| shows_unconfirmed_field(&it, &operation.action, operand, self.time.own_ms()))
        {
            return None;
        }
        let replica = &self.coordinator.replica;
        match replica.read_outcome(operation, &record, batch.workspace(input))? {
            Ok(outcome) => return Some(Applied::Done { outcome, position: Lsn(0) }),
            Err(Failure::Retry(Retry::Large)) => {}
            Err(failure) => return Some(Applied::Failed { failure, position: Lsn(0) }),
        }
        // The local replica may have other siblings than the snapshot.
        if matches!(operation.action, Action::Versions)
            || !self.coordinator.coordinates_key(key.database, key.name.of(&self.cells))
        {
            return None;
        }
        let dot = record.greatest().map(|version| version.dot);
        let cell = key.cell.of(&self.cells);
        let applied = replica.large().apply_at_version(operation, cell, dot, true, batch.workspace(input))?;
        if matches!(applied, Applied::Failed { failure: Failure::Retry(Retry::Confirm), .. }) {
            return None;
        }
        // A flush hides the local version without replacing it.
        record.after_flush(replica.flush_time(key.database)).greatest().is_some().then_some(applied)
    }

    fn watched_key(&self, watched: WatchedKey<'_>) -> Option<&SnapshotKey> {
        self.indexes.get(&key_hash(watched.database, watched.key)).map(|index| &self.keys[*index])
    }
}

impl TxnView for ReadSnapshot<'_> {
    fn try_apply(&mut self, coordinator: &Coordinator, batch: &mut Batch, input: &[u8]) -> bool {
        if self.work_bytes > MAX_WORK_BYTES {
            self.error = Some(ReadSnapshotError::TooLarge);
        }
        let index = batch.done();
        let arena_bytes = batch.arena_bytes();
        let operation = if self.error.is_none() { batch.cell(index) } else { None };
        let Some(applied) = operation.and_then(|operation| self.apply(&operation, batch, input)) else {
            self.error.get_or_insert(ReadSnapshotError::NeedsLocks);
            return false;
        };
        self.work_bytes += batch.arena_bytes().saturating_sub(arena_bytes);
        if batch.record_applied(applied).is_none() {
            return true;
        }
        self.cold_cells.extend(batch.cold_keys(&coordinator.replica, input, index..index + 1));
        self.is_cold = true;
        false
    }

    fn time(&self, _: &Replica) -> Moment {
        self.time
    }

    fn check_watched(&mut self, replica: &Replica, watched: WatchedKey<'_>, now: Moment) -> WatchState {
        let has_changed = self.watched_key(watched).is_none_or(|key| {
            let record = record_at(key.record, &self.records);
            let newest = record.newest_time().max(replica.flush_time(key.database));
            Fingerprint { hash: record.fingerprint(now.own_ms()), newest }.has_changed_since(watched.fingerprint)
        });
        if has_changed { WatchState::Changed(Lsn(0)) } else { WatchState::Unchanged }
    }

    fn has_missing_chunks(&self) -> bool {
        self.is_cold
    }

    fn purge_bound(&self, _: &Replica, watched: WatchedKey<'_>) -> Time {
        self.watched_key(watched).map_or(Time::ZERO, |key| key.digest.floor)
    }

    fn is_speculative(&self) -> bool {
        self.has_unread_keys || self.is_cold || self.error.is_some()
    }
}
