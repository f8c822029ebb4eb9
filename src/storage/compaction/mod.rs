//! Compaction: limits the number of runs that a lookup has to search, and reclaims the space of superseded entries.
//!
//! `plan` picks the next required compaction, as a pure function of the view and the free space. `dropped`, `ttl` and
//! `idle` pick optional ones when none is required. `job` divides a compaction into parts at the keys that `split`
//! chooses, `queue` hands them to threads, `part` merges one in small steps, and `throttle` limits the rate.
//! [`Compactor`] drives them all. Scheduling priority is up to the thread that calls [`Compactor::step`].

mod dropped;
mod idle;
mod job;
mod part;
mod plan;
mod queue;
mod split;
mod throttle;
mod ttl;
mod unreadable;

#[cfg(test)]
mod dropped_tests;
#[cfg(test)]
mod parallel_tests;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::Lsn;
use annulus_env::Step;

use crate::compaction::dropped::DropCompaction;
use crate::compaction::idle::{IdleCompaction, NextCompaction};
use crate::compaction::plan::{CompactionPlan, MergePlan, plan, reclaim};
use crate::compaction::queue::JobOutcome;
use crate::compaction::ttl::TtlCompaction;
use crate::compaction::unreadable::UnreadableTables;
use crate::error::Error;
use crate::filter::Filter;
use crate::manifest::{ManifestEdit, PlacedTable};
use crate::table::Table;
use crate::table_set::{JobProgress, TableSetShared};
use crate::view::TableView;

pub(crate) use crate::compaction::plan::backlog_bytes;
pub(crate) use crate::compaction::queue::{PartQueue, PartStep};

/// Lower bound on a job's size limit after out-of-space failures. A small store uses its unit size instead.
const MIN_JOB_BYTES: u64 = 1 << 20;

/// Drives compaction. Owned by one thread.
pub(crate) struct Compactor {
    shared: Arc<TableSetShared>,
    queue: Arc<PartQueue>,
    /// The merge whose parts are in the queue.
    job: Option<Arc<MergePlan>>,
    /// Whether the last step found all remaining parts taken by other threads.
    is_waiting: bool,
    unreadable: UnreadableTables,
    dropped: DropCompaction,
    ttl: TtlCompaction,
    idle: IdleCompaction,
    /// Whether the disk is low on space. Compactions that free space then come first and are not throttled.
    is_low_on_space: bool,
    /// Progress of `reclaim`.
    reclaimed: Option<u64>,
    /// When to look for work again if nothing is written.
    recheck_after: Option<Duration>,
    /// Bytes of entries processed by the last step.
    step_bytes: u64,
    /// Size limit for jobs after one ran out of space: the disk may accept less than it reports as free.
    max_job_bytes: u64,
}

impl Compactor {
    pub(crate) fn new(shared: &Arc<TableSetShared>, filter: Arc<dyn Filter>) -> Self {
        Compactor {
            shared: Arc::clone(shared),
            queue: Arc::new(PartQueue::new(shared, filter)),
            job: None,
            is_waiting: false,
            unreadable: UnreadableTables::default(),
            dropped: DropCompaction::default(),
            ttl: TtlCompaction::default(),
            idle: IdleCompaction::default(),
            is_low_on_space: false,
            reclaimed: None,
            recheck_after: None,
            step_bytes: 0,
            max_job_bytes: u64::MAX,
        }
    }

    pub(crate) fn set_low_on_space(&mut self, is_low_on_space: bool) {
        self.is_low_on_space = is_low_on_space;
        self.dropped.is_low_on_space = is_low_on_space;
    }

    /// Runs one bounded step. Returns `Done` if nothing needs compaction now.
    ///
    /// # Errors
    /// If the disk fails, is full or is corrupt. The job is discarded, and the next call plans again, avoiding any
    /// table that could not be read.
    pub(crate) fn step(&mut self) -> Result<JobProgress, Error> {
        self.step_bytes = 0;
        self.is_waiting = false;
        if self.job.is_none() {
            return self.begin();
        }
        let stepped = self.queue.step();
        if let PartStep::Merged(bytes) = stepped {
            self.step_bytes = bytes;
        } else if let Some(outcome) = self.queue.take_outcome() {
            self.end_job(outcome)?;
        } else {
            self.is_waiting = stepped == PartStep::Empty;
        }
        Ok(JobProgress::Again)
    }

    pub(crate) fn queue(&self) -> &Arc<PartQueue> {
        &self.queue
    }

    /// Whether there is nothing to do until another thread has ended its part.
    pub(crate) fn is_waiting(&self) -> bool {
        self.is_waiting
    }

    /// Bytes of entries processed by the last step.
    pub(crate) fn step_bytes(&self) -> u64 {
        self.step_bytes
    }

    /// Whether `error` concerns only a table that is now being skipped, so that other compactions can continue.
    pub(crate) fn can_continue_after(&self, error: &Error) -> bool {
        self.unreadable.is_cause_of(error)
    }

    /// A table that is skipped because it cannot be read.
    pub(crate) fn blocking_table(&self) -> Option<&Path> {
        self.unreadable.first()
    }

    /// Schedules the next step from the size of the last one and the compaction backlog.
    pub(crate) fn next_step(&self) -> Step {
        self.queue.next_step(self.step_bytes, self.is_low_on_space)
    }

    /// Schedules the next step after one that found no work.
    pub(crate) fn idle_step(&self) -> Step {
        self.recheck_after.map_or(Step::Idle, Step::After)
    }

    fn begin(&mut self) -> Result<JobProgress, Error> {
        let now = self.shared.clock().monotonic();
        self.unreadable.expire(now);
        self.recheck_after = None;
        // One file per step: removing a table occupies this core in the kernel for milliseconds.
        if self.shared.remove_obsolete_table() {
            return Ok(JobProgress::Again);
        }
        // Order matters: conclusions about the view are cached until the next flush, so the view must not be older than
        // `flushed`.
        let (flushed, view) = (self.shared.flushed_to(), self.shared.view());
        let budget = self.shared.compaction_budget().min(self.max_job_bytes);
        let first = if self.is_low_on_space { self.reclaim((&view, flushed), budget) } else { None };
        let plan = match first.or_else(|| plan(&view, (self.shared.options(), budget), &self.unreadable)) {
            Some(plan) => plan,
            None => match self.plan_optional((&view, flushed), budget, now)? {
                NextCompaction::Compact(plan) => plan,
                NextCompaction::Continue => return Ok(JobProgress::Again),
                NextCompaction::Idle => return Ok(JobProgress::Done),
                NextCompaction::Wait(pause) => {
                    self.recheck_after = Some(pause);
                    return Ok(JobProgress::Done);
                }
            },
        };
        match plan {
            CompactionPlan::Merge(plan) => self.start_job(&view, plan),
            CompactionPlan::Move { table, level } => self.move_table(&table, level)?,
        }
        Ok(JobProgress::Again)
    }

    fn start_job(&mut self, view: &TableView, plan: MergePlan) {
        let plan = Arc::new(plan);
        self.queue.start(job::parts(&self.shared, view, &plan, 1 + self.queue.helpers().len()));
        self.job = Some(plan);
    }

    fn end_job(&mut self, JobOutcome { outputs, bytes, error }: JobOutcome) -> Result<(), Error> {
        let Some(plan) = self.job.take() else { return Ok(()) };
        let ended = error.map_or_else(|| job::commit(&self.shared, &*self.queue.filter, &plan, outputs), Err);
        match &ended {
            Ok(()) => self.max_job_bytes = self.max_job_bytes.saturating_mul(2),
            Err(Error::Full { .. }) => {
                self.max_job_bytes = (bytes / 2).max(MIN_JOB_BYTES.min(self.shared.options().unit_bytes()));
            }
            Err(error) => self.unreadable.add(&plan, error, self.shared.clock().monotonic()),
        }
        ended
    }

    /// Plans a compaction that frees space, if it is worth the writes and no table is unreadable.
    fn reclaim(&mut self, (view, flushed): (&TableView, Lsn), budget: u64) -> Option<CompactionPlan> {
        let is_worthwhile = self.reclaimed.is_some() || self.idle.would_free_space(view, flushed);
        let can_begin = is_worthwhile && self.unreadable.first().is_none();
        can_begin
            .then(|| reclaim(view, (self.shared.options(), budget), &self.unreadable, &mut self.reclaimed))
            .flatten()
    }

    /// Picks a drop, TTL or idle compaction when none is required.
    fn plan_optional(
        &mut self,
        (view, flushed): (&TableView, Lsn),
        budget: u64,
        now: Duration,
    ) -> Result<NextCompaction, Error> {
        let dropped = self.dropped.next(view, &*self.queue.filter, &mut self.unreadable, now)?;
        self.step_bytes = self.dropped.sampled_bytes.take();
        // TTL and idle compaction wait while a table is unreadable.
        if !matches!(dropped, NextCompaction::Idle) || self.unreadable.first().is_some() {
            return Ok(dropped);
        }
        let first = self.ttl.next(view, (&*self.queue.filter, &mut self.unreadable), now)?;
        if matches!(first, NextCompaction::Compact(_)) {
            self.idle.reset_estimate();
        }
        if matches!(first, NextCompaction::Compact(_) | NextCompaction::Continue) {
            return Ok(first);
        }
        let second = self.idle.next(view, ((self.shared.options(), budget), &self.unreadable), (flushed, now));
        Ok(match (first, second) {
            (NextCompaction::Wait(a), NextCompaction::Wait(b)) => NextCompaction::Wait(a.min(b)),
            (NextCompaction::Wait(pause), NextCompaction::Idle) => NextCompaction::Wait(pause),
            (_, second) => second,
        })
    }

    fn move_table(&self, table: &Table, level: u8) -> Result<(), Error> {
        let info = table.info.clone();
        let edit = ManifestEdit {
            removed: vec![info.number],
            added: vec![PlacedTable { level, run: 0, info }],
            ..ManifestEdit::default()
        };
        self.shared.commit(edit).map(|_| ())
    }
}
