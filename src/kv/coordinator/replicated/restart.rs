//! Lets a segment wait for as long as the work that it waits for makes progress.
//!
//! No round is extended, because its answers count only within one request timeout. Instead, an operation that has timed out
//! without effect starts again, and a write that is stored is sent again.
//!
//! Invariant: the new timeout counts from the last progress, so a command fails one request timeout after that.
//! Invariant: nothing starts again after a pause of this node, because its client may have given up.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::coordinator::batch::OnTransfer;
use crate::coordinator::locking::HolderQuery;
use crate::coordinator::replicated::write_round::{DeposedWrite, UnfinishedWrites};
use crate::coordinator::replicated::{SegmentRun, is_at_most_a_majority};
use crate::coordinator::{CommandProgress, TIMEOUT_MARGIN};
use crate::replica::{Replica, Repropose};

/// How often a result is reproposed when replicas refuse its ballot.
const MAX_REFUSALS: u8 = 8;
/// Reads are slow if they take this part of the request timeout.
const SLOW_READ_DIVISOR: u32 = 4;
/// How often a write that waits for a catch-up asks for its progress.
const PROGRESS_POLL: Duration = Duration::from_millis(200);

impl SegmentRun<'_> {
    /// Whether a client waits for this run without a deadline. A shared round leaves that to its callers.
    fn may_restart(&self) -> bool {
        let is_for_own_client = !self.batch.is_forwarded() && self.batch.commit_queue().is_some();
        (is_for_own_client || self.batch.progress.is_some()) && !self.is_shared && !self.has_given_up
    }

    /// What a batch that this run waits for needs in order to start again too.
    fn nested_progress(&self) -> Option<CommandProgress> {
        self.may_restart().then(|| self.batch.progress.clone().unwrap_or_else(CommandProgress::start))
    }

    /// Records that this run has made progress, or the list scan that it waits for.
    pub(super) fn record_own_progress(&mut self) {
        if self.may_restart() {
            let now = Instant::now();
            self.own_progress = Some(now);
            self.batch.progress.iter().for_each(|reported| reported.record(now));
        }
    }

    /// Gives the writes a request timeout of their own if the steps before them have used much of the first.
    pub(super) fn record_start_of_writes(&mut self) {
        if self.begun.elapsed() >= self.cluster.options().timeout / SLOW_READ_DIVISOR {
            self.record_own_progress();
        }
    }

    /// Starts a new request timeout if the work that `operations` have waited for has made progress, and returns whether it did.
    pub(super) async fn restart(&mut self, operations: impl Iterator<Item = usize>) -> bool {
        let Some(progress) = self.last_progress(operations).await else {
            self.has_given_up = true;
            return false;
        };
        let replica = &self.coordinator.replica;
        self.begun = progress;
        self.begun_ms = replica.clock().system_time_ms().saturating_sub(progress.elapsed().as_millis() as u64);
        if let Some(reported) = &self.batch.progress {
            reported.record(progress);
        }
        self.batch.piggybacks.clear();
        // Earlier operations may still be forwarded or planned again.
        self.batch.refresh_time_from(replica, 0);
        true
    }

    async fn last_progress(&mut self, operations: impl Iterator<Item = usize>) -> Option<Instant> {
        let options = self.cluster.options();
        let waited = self.begun.elapsed();
        let was_suspended = self.wall_elapsed() > waited + options.max_skew + TIMEOUT_MARGIN;
        if !self.may_restart() || was_suspended {
            return None;
        }
        if let Some(progress) = self.own_progress.take().filter(|progress| progress.elapsed() < options.timeout) {
            return Some(progress);
        }
        // The process has been paused.
        if waited >= options.timeout * 3 / 2 {
            return None;
        }
        // On a busy node this may run late. A forwarded command keeps the margin that the question needs.
        if let Some((reported, time)) = self.batch.progress.as_ref().zip(Instant::now().checked_sub(options.timeout)) {
            reported.record(time);
        }
        let operations = operations.filter_map(|index| self.batch.cell(index));
        let cells = operations.map(|it| Replica::cell(it.database, self.batch.operand(it.key, self.input)));
        let query = HolderQuery::of_cells(cells);
        self.coordinator.roles().txns.find_progress(query, self.begun).await
    }

    /// Reproposes a write that replicas have refused, and returns whether it has reached its level.
    pub(super) async fn repropose_write(&self, write: &DeposedWrite) -> bool {
        let mode = Repropose::IfStill(write.source);
        let refused = self.batch.refusals + 1;
        // A repair continues with the replicas that refused, and must not wait for itself.
        if refused > MAX_REFUSALS || self.batch.on_transfer == OnTransfer::Fetch {
            return false;
        }
        // A repair ends once a majority has the collection, so that it holds up no other writes.
        let may_wait = refused == 1 && !is_at_most_a_majority(write.level);
        loop {
            let keys = vec![write.key.clone()];
            let begun = Instant::now();
            match self
                .coordinator
                .retry_repropose(self.cluster, keys, mode, write.level, refused, self.nested_progress())
                .await
            {
                Err(failure) if failure.is_timeout() && may_wait && self.await_catch_up(write, begun).await => {}
                result => return result.is_ok(),
            }
        }
    }

    /// Waits until the work on the key of `write` makes no more progress. Returns whether it has made any `since` then.
    async fn await_catch_up(&self, write: &DeposedWrite, since: Instant) -> bool {
        let Some(reported) = self.nested_progress() else { return false };
        let query = HolderQuery::of_cells(std::iter::once(Replica::cell(write.key.0, &write.key.1)));
        let mut has_waited = false;
        while self.coordinator.roles().txns.find_progress(query.clone(), since).await.is_some() {
            has_waited = true;
            reported.record(Instant::now());
            sleep(PROGRESS_POLL).await;
        }
        has_waited
    }

    /// Sends the writes that have timed out again, for as long as the holder of their locks makes progress.
    pub(super) async fn resend_late_writes(&mut self, unfinished: &mut UnfinishedWrites) {
        while let Some(mut late) = unfinished.late.take() {
            let indexes = late.indexes();
            if !self.restart(indexes.clone().into_iter()).await {
                return;
            }
            late.terms.time = self.coordinator.replica.clock().hlc_now();
            late.terms.now = Instant::now();
            late.terms.deadline = self.deadline();
            let next = late.into_round(self.cluster).finish().await;
            unfinished.failed.retain(|(index, _)| !indexes.contains(index));
            unfinished.failed.extend(next.failed);
            unfinished.flushed.extend(next.flushed);
            unfinished.deposed.extend(next.deposed);
            unfinished.late = next.late;
        }
    }
}
