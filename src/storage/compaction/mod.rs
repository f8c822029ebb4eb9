//! Compaction: limits the number of runs that a lookup has to search, and reclaims the space of superseded entries.
//!
//! `plan` picks the next required compaction, as a pure function of the view and the free space. `dropped` and
//! `garbage` pick optional ones, which rewrite one table to free space; they sample with `estimate` and `other_runs`.
//! `job` divides a compaction into parts at the keys that `split` chooses, `queue` hands them to threads, and `part` merges
//! one in small steps.
//! [`Compactor`] drives them all. Scheduling priority is up to the thread that calls [`Compactor::step`].

mod dropped;
mod estimate;
mod garbage;
mod job;
mod other_runs;
mod part;
mod plan;
mod queue;
mod split;
mod unreadable;

#[cfg(test)]
#[cfg(feature = "slow-tests")]
mod dropped_tests;
#[cfg(test)]
#[cfg(feature = "slow-tests")]
mod garbage_tests;
#[cfg(test)]
#[cfg(feature = "slow-tests")]
mod growth_tests;
#[cfg(test)]
#[cfg(feature = "slow-tests")]
mod parallel_tests;
#[cfg(test)]
mod tests;

use std::mem::take;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use annulus_env::Step;

use crate::compaction::dropped::DropCompaction;
use crate::compaction::garbage::{GarbageCompaction, StoreState};
use crate::compaction::plan::{CompactionPlan, MergePlan, NextCompaction, plan};
use crate::compaction::queue::JobOutcome;
use crate::compaction::unreadable::UnreadableTables;
use crate::error::Error;
use crate::filter::Filter;
use crate::manifest::{ManifestEdit, PlacedTable};
use crate::table::Table;
use crate::table_set::{JobProgress, TableSetShared, ViewShrinker};
use crate::view::TableView;

pub(crate) use crate::compaction::plan::{PlanLimits, backlog_bytes};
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
    garbage: GarbageCompaction,
    shrinker: ViewShrinker,
    /// Bytes that optional compactions may process before the next required one. They get as many as the last one
    /// took, so that space returns even if required ones never end.
    optional_bytes: u64,
    /// Whether the disk is low on space. Less garbage is then tolerated.
    is_low_on_space: bool,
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
            garbage: GarbageCompaction::default(),
            shrinker: ViewShrinker::default(),
            optional_bytes: 0,
            is_low_on_space: false,
            recheck_after: None,
            step_bytes: 0,
            max_job_bytes: u64::MAX,
        }
    }

    pub(crate) fn set_low_on_space(&mut self, is_low_on_space: bool) {
        self.is_low_on_space = is_low_on_space;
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
        if let Some(bytes) = self.shrinker.step(&self.shared)? {
            self.step_bytes = bytes;
            return Ok(JobProgress::Again);
        }
        // Order matters: conclusions about the view are cached until the next flush, so the view must not be older than
        // `flushed`.
        let (flushed, view) = (self.shared.flushed_to(), self.shared.view());
        match self.choose(StoreState { view: &view, flushed, is_low_on_space: self.is_low_on_space, now })? {
            NextCompaction::Compact(CompactionPlan::Merge(plan)) => self.start_job(&view, plan)?,
            NextCompaction::Compact(CompactionPlan::Move { table, level }) => self.move_table(&table, level)?,
            NextCompaction::Continue => {}
            NextCompaction::Idle => return Ok(JobProgress::Done),
            NextCompaction::Wait(pause) => {
                self.recheck_after = Some(pause);
                return Ok(JobProgress::Done);
            }
        }
        Ok(JobProgress::Again)
    }

    /// Picks the required compaction, unless it is the turn of an optional one or the required one may not fit.
    fn choose(&mut self, state: StoreState<'_>) -> Result<NextCompaction, Error> {
        if self.optional_bytes > 0
            && state.view.level0_runs() < self.shared.options().slowdown_runs()
            && let next = self.plan_optional(state)?
            && next.is_work()
        {
            return Ok(next);
        }
        let budget = self.shared.compaction_budget().min(self.max_job_bytes);
        let Some(required) = plan(state.view, self.shared.plan_limits(budget), &self.unreadable) else {
            return self.plan_optional(state);
        };
        self.optional_bytes = required.bytes();
        if self.optional_bytes > budget
            && let next = self.plan_optional(state)?
            && next.is_work()
        {
            return Ok(next);
        }
        Ok(NextCompaction::Compact(required))
    }

    fn start_job(&mut self, view: &TableView, plan: MergePlan) -> Result<(), Error> {
        // An image may have replaced the records that the filter has cached.
        self.queue.filter.settle()?;
        let plan = Arc::new(plan);
        self.queue.start(job::parts(&self.shared, view, &plan, 1 + self.queue.helpers().len()));
        self.job = Some(plan);
        Ok(())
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

    /// Picks a drop or garbage compaction, and charges its work to `optional_bytes`.
    fn plan_optional(&mut self, state: StoreState<'_>) -> Result<NextCompaction, Error> {
        let filter = &*self.queue.filter;
        // A sweep comes first, because it moves on from a table that does not fit on the disk.
        let mut next = self.garbage.next(state, filter, &self.unreadable);
        if !next.is_work() {
            next = Some(self.dropped.next(state, filter, &mut self.unreadable)?)
                .filter(NextCompaction::is_work)
                .unwrap_or(next);
        }
        self.step_bytes = take(&mut self.dropped.sampled_bytes) + take(&mut self.garbage.sampled_bytes);
        self.optional_bytes = match &next {
            NextCompaction::Compact(plan) => self.optional_bytes.saturating_sub(self.step_bytes + plan.bytes()),
            NextCompaction::Continue => self.optional_bytes.saturating_sub(self.step_bytes),
            NextCompaction::Idle | NextCompaction::Wait(_) => 0,
        };
        Ok(next)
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
