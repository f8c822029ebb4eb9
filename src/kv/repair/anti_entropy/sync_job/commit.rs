//! The end of a sync job: it waits until the records that it has received are on disk, and then has the member do the same.

use std::time::Duration;

use annulus_base::types::Lsn;
use annulus_model::causality::Time;
use annulus_storage::{Durability, Engine};

use crate::repair::anti_entropy::range_diff::DiffProgress;
use crate::repair::anti_entropy::sync_job::{SendState, SyncContext, SyncJob, SyncProgress, SyncStep};
use crate::replica::{Failure, Replica};
use crate::thresholds::Threshold;

/// Delay between two checks whether the commit thread has fsynced the merged records, and the number of checks after
/// which the job fsyncs them itself.
const COMMIT_POLL: Duration = Duration::from_millis(1);
const MAX_COMMIT_POLLS: u32 = 20;
/// The checks before a move asks for that fsync. Other partitions are copied meanwhile, and share it.
const GROUP_COMMIT_POLLS: u32 = 10;

/// The end of a job whose ranges are all in sync.
pub(super) struct CommitState {
    /// The WAL position that must be on stable storage.
    position: Lsn,
    polls: u32,
    /// The member's purge floor and fence in its last response.
    floor: Time,
    fence: Time,
}

impl SyncJob {
    /// Moves past a range that is in sync, and closes the job after the last one.
    pub(super) fn next_range(
        &mut self,
        sending: &SendState,
        context: &SyncContext<'_>,
    ) -> Result<SyncProgress, Failure> {
        let engine = context.replica.engine();
        let waiting_bytes = engine.appended().0.saturating_sub(engine.durable().0);
        if !self.is_move() || waiting_bytes >= Threshold::MoveCommitBytes.get() as u64 {
            self.start_commit(engine);
        }
        if self.diff.advance(sending.floor, sending.next.as_deref()) != DiffProgress::Done {
            return Ok(SyncProgress::Busy(0));
        }
        // Even if this job merged nothing, an earlier one may have failed between merging and its fsync.
        let position = context.replica.visible_lsn();
        self.commit(CommitState { position, polls: 0, floor: sending.floor, fence: sending.fence }, context)
    }

    /// Ends the job once the merged records are on disk. An fsync on this thread would stop all other jobs meanwhile.
    pub(super) fn commit(
        &mut self,
        committing: CommitState,
        context: &SyncContext<'_>,
    ) -> Result<SyncProgress, Failure> {
        let CommitState { position, polls, floor, fence } = committing;
        let engine = context.replica.engine();
        let group_polls = if self.is_move() { GROUP_COMMIT_POLLS } else { 0 };
        let commit_polls = if engine.durability() == Durability::Sync { MAX_COMMIT_POLLS } else { 0 };
        if !engine.is_synced(position) && polls < group_polls + commit_polls {
            if self.is_move() && polls == group_polls {
                self.start_commit(engine);
            }
            self.step = SyncStep::Commit(CommitState { position, polls: polls + 1, floor, fence });
            return Ok(SyncProgress::Later(COMMIT_POLL));
        }
        engine.sync_to(position)?;
        // A member cannot store the keys that it cannot read. It fetches them after its salvage.
        if self.has_peer_failed && !self.peer.is_partial() {
            return Ok(SyncProgress::Failed);
        }
        if self.has_refused || self.peer.is_partial() && !self.accepts_partial {
            return Ok(SyncProgress::Refused);
        }
        if self.has_gaps && fence > Time::ZERO {
            self.adopt_floor(context.replica, floor)?;
        }
        if std::mem::take(&mut self.needs_remote_sync) {
            return Ok(self.request_diff(context, SyncStep::Close));
        }
        Ok(SyncProgress::Done)
    }

    /// A move stores the floors of many partitions together, because a write of the ledger takes three fsyncs. Its fence
    /// rises at once all the same.
    fn adopt_floor(&mut self, replica: &Replica, floor: Time) -> Result<(), Failure> {
        let gc = replica.gc();
        if !self.is_move() {
            return gc.adopt_floors(&[(self.partition, floor)]);
        }
        if floor > gc.floor(self.partition) {
            gc.floors.raise_fence(self.partition, floor);
            self.move_floor = Some(floor);
        }
        Ok(())
    }

    /// Starts writing the WAL, so that the disk works while the next records are transferred.
    fn start_commit(&self, engine: &Engine) {
        if engine.durability() != Durability::Sync {
            // The fsync at the end of the job reports a failure.
            return engine.request_write();
        }
        // Otherwise the commit thread would follow the copy with one small fsync after another.
        if self.is_move() {
            engine.expedite(engine.appended());
        }
        engine.request_sync(0);
    }
}
