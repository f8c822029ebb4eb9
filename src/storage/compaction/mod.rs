//! Compaction: limits the number of runs that a lookup has to search, and reclaims the space of superseded entries.
//!
//! `plan` picks the next required compaction, as a pure function of the view and the free space. `dropped`, `ttl` and
//! `idle` pick optional ones when none is required. `job` runs a compaction in small steps, `throttle` limits its rate,
//! and [`Compactor`] drives them all. Scheduling priority is up to the thread that calls [`Compactor::step`].

mod dropped;
mod idle;
mod job;
mod plan;
mod throttle;
mod ttl;
mod unreadable;

#[cfg(test)]
mod dropped_tests;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::Lsn;
use annulus_env::Step;

use crate::compaction::dropped::DropCompaction;
use crate::compaction::idle::{IdleCompaction, NextCompaction};
use crate::compaction::job::MergeJob;
use crate::compaction::plan::{CompactionPlan, plan, reclaim};
use crate::compaction::throttle::{CompactionThrottle, rate};
use crate::compaction::ttl::TtlCompaction;
use crate::compaction::unreadable::UnreadableTables;
use crate::error::Error;
use crate::filter::Filter;
use crate::manifest::{ManifestEdit, PlacedTable};
use crate::table::Table;
use crate::table_set::{JobProgress, TableSetShared};
use crate::view::TableView;

pub(crate) use crate::compaction::plan::backlog_bytes;

/// Lower bound on a job's size limit after out-of-space failures. A small store uses its unit size instead.
const MIN_JOB_BYTES: u64 = 1 << 20;

/// Drives compaction. Owned by one thread.
pub(crate) struct Compactor {
    shared: Arc<TableSetShared>,
    filter: Arc<dyn Filter>,
    job: Option<MergeJob>,
    throttle: CompactionThrottle,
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
    /// Bytes processed by the current job.
    written: u64,
    /// Size limit for jobs after one ran out of space: the disk may accept less than it reports as free.
    max_job_bytes: u64,
}

impl Compactor {
    pub(crate) fn new(shared: &Arc<TableSetShared>, filter: Arc<dyn Filter>) -> Self {
        Compactor {
            shared: Arc::clone(shared),
            filter,
            job: None,
            throttle: CompactionThrottle::default(),
            unreadable: UnreadableTables::default(),
            dropped: DropCompaction::default(),
            ttl: TtlCompaction::default(),
            idle: IdleCompaction::default(),
            is_low_on_space: false,
            reclaimed: None,
            recheck_after: None,
            step_bytes: 0,
            written: 0,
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
        let Some(mut job) = self.job.take() else { return self.begin() };
        let now = self.shared.clock().monotonic();
        let stepped = job.step(&self.shared, &*self.filter);
        self.written += job.step_bytes();
        if matches!(stepped, Err(Error::Full { .. })) {
            self.max_job_bytes = (self.written / 2).max(MIN_JOB_BYTES.min(self.shared.options().unit_bytes()));
        }
        let progress = stepped.inspect_err(|error| self.unreadable.add(job.plan(), error, now))?;
        self.step_bytes = job.step_bytes();
        if progress == JobProgress::Again {
            self.job = Some(job);
        } else {
            self.max_job_bytes = self.max_job_bytes.saturating_mul(2);
        }
        Ok(JobProgress::Again)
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
    pub(crate) fn next_step(&mut self) -> Step {
        let rate = rate(self.shared.view().level0_runs(), self.shared.options()).filter(|_| !self.is_low_on_space);
        self.throttle.consume(self.step_bytes, self.shared.clock().monotonic(), rate).map_or(Step::Again, Step::After)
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
        self.written = 0;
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
            CompactionPlan::Merge(plan) => self.job = Some(MergeJob::new(&self.shared, &view, plan)),
            CompactionPlan::Move { table, level } => self.move_table(&table, level)?,
        }
        Ok(JobProgress::Again)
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
        let dropped = self.dropped.next(view, &*self.filter, &mut self.unreadable, now)?;
        // TTL and idle compaction wait while a table is unreadable.
        if !matches!(dropped, NextCompaction::Idle) || self.unreadable.first().is_some() {
            return Ok(dropped);
        }
        let first = self.ttl.next(view, (&*self.filter, &mut self.unreadable), now)?;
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
