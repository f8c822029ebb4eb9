//! Compaction: keeps the number of runs that a lookup asks small, and gives back the space of what was superseded.
//!
//! `plan` says what to do next (a pure function of the view and of how much room the disk has), `spent` and `lull` what else
//! once nothing presses, `job` does it in small units, `pace` says how fast; [`Compactor`] drives them. Left out: priority,
//! which belongs to the thread that calls [`Compactor::step`].

mod aside;
mod job;
mod lull;
mod pace;
mod plan;
mod spent;

#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::env::Step;
use crate::storage::compaction::aside::Aside;
use crate::storage::compaction::job::Job;
use crate::storage::compaction::lull::{Advice, Lull};
use crate::storage::compaction::pace::{Pace, rate};
use crate::storage::compaction::plan::{Plan, plan, reclaim};
use crate::storage::compaction::spent::Spent;
use crate::storage::error::Error;
use crate::storage::filter::Filter;
use crate::storage::manifest::{Edit, Placed};
use crate::storage::table::Table;
use crate::storage::tables::{Progress, Shared};
use crate::storage::view::View;
use crate::types::Stamp;

pub(crate) use crate::storage::compaction::plan::waiting_bytes;

/// What a job may write at least, however often none has found space: this, or a unit of a small store.
const LEAST_JOB: u64 = 1 << 20;

/// Compaction's driver: owned by one thread.
pub(crate) struct Compactor {
    shared: Arc<Shared>,
    filter: Arc<dyn Filter>,
    job: Option<Job>,
    pace: Pace,
    aside: Aside,
    spent: Spent,
    lull: Lull,
    /// Whether the disk is short of room: then what frees some comes first, at full speed.
    is_short: bool,
    /// How far `reclaim` has come.
    reclaimed: Option<u64>,
    /// When to look again if nothing is written.
    again: Option<Duration>,
    /// Bytes of entries that the last step passed.
    passed: u64,
    /// Bytes that the job has passed.
    written: u64,
    /// What a job may write since one found no space: the disk may take less than it says is free.
    most: u64,
}

impl Compactor {
    pub(crate) fn new(shared: &Arc<Shared>, filter: Arc<dyn Filter>) -> Self {
        Compactor {
            shared: Arc::clone(shared),
            filter,
            job: None,
            pace: Pace::default(),
            aside: Aside::default(),
            spent: Spent::default(),
            lull: Lull::default(),
            is_short: false,
            reclaimed: None,
            again: None,
            passed: 0,
            written: 0,
            most: u64::MAX,
        }
    }

    /// Says whether the disk is short of room.
    pub(crate) fn note_shortage(&mut self, is_short: bool) {
        self.is_short = is_short;
    }

    /// Does one bounded unit. `Done`: nothing needs compaction now.
    ///
    /// # Errors
    /// If the disk fails, is full or is damaged; the job is thrown away and the next call plans anew, around a table that
    /// could not be read.
    pub(crate) fn step(&mut self) -> Result<Progress, Error> {
        self.passed = 0;
        let Some(mut job) = self.job.take() else { return self.begin() };
        let now = self.shared.clock().monotonic();
        let stepped = job.step(&self.shared, &*self.filter);
        self.written += job.passed();
        if matches!(stepped, Err(Error::Full { .. })) {
            self.most = (self.written / 2).max(LEAST_JOB.min(self.shared.options().unit_bytes()));
        }
        let progress = stepped.inspect_err(|error| self.aside.add(job.plan(), error, now))?;
        self.passed = job.passed();
        if progress == Progress::Again {
            self.job = Some(job);
        } else {
            self.most = self.most.saturating_mul(2);
        }
        Ok(Progress::Again)
    }

    /// Whether only the table that `error` is about is in trouble: it is left alone, everything else can go on.
    pub(crate) fn goes_on_after(&self, error: &Error) -> bool {
        self.aside.explains(error)
    }

    /// A table that is left alone because it cannot be read.
    pub(crate) fn obstacle(&self) -> Option<&Path> {
        self.aside.first()
    }

    /// When to take the next step, by what the last one passed and how much is to do.
    pub(crate) fn next_step(&mut self) -> Step {
        let rate = rate(self.shared.view().level0_runs(), self.shared.options()).filter(|_| !self.is_short);
        self.pace.spend(self.passed, self.shared.clock().monotonic(), rate).map_or(Step::Again, Step::After)
    }

    /// What to do when a step had nothing to do.
    pub(crate) fn rest(&self) -> Step {
        self.again.map_or(Step::Idle, Step::After)
    }

    fn begin(&mut self) -> Result<Progress, Error> {
        let now = self.shared.clock().monotonic();
        self.aside.release(now);
        self.again = None;
        // One at a time: to remove a table takes the kernel milliseconds, in which nobody else gets this core.
        if self.shared.sweep() {
            return Ok(Progress::Again);
        }
        // In this order: what is found of the view is remembered until the next flush, so the view must not be the older one.
        let (flushed, view) = (self.shared.flushed_to(), self.shared.view());
        let room = self.shared.room().min(self.most);
        self.written = 0;
        let first = if self.is_short { self.reclaim((&view, flushed), room) } else { None };
        let plan = match first.or_else(|| plan(&view, (self.shared.options(), room), &self.aside)) {
            Some(plan) => plan,
            // Around a table that cannot be read, only what has to be done is done.
            None if self.aside.first().is_some() => return Ok(Progress::Done),
            None => match self.advise((&view, flushed), room, now)? {
                Advice::Compact(plan) => plan,
                Advice::GoOn => return Ok(Progress::Again),
                Advice::Rest => return Ok(Progress::Done),
                Advice::Wait(pause) => {
                    self.again = Some(pause);
                    return Ok(Progress::Done);
                }
            },
        };
        match plan {
            Plan::Merge(plan) => self.job = Some(Job::new(&self.shared, &view, plan)),
            Plan::Move { table, level } => self.move_table(&table, level)?,
        }
        Ok(Progress::Again)
    }

    /// What frees space, if that is worth the writing; around a table that cannot be read, only what has to be done is done.
    fn reclaim(&mut self, (view, flushed): (&View, Stamp), room: u64) -> Option<Plan> {
        let is_worth = self.reclaimed.is_some() || self.lull.frees_some(view, flushed);
        let can_begin = is_worth && self.aside.first().is_none();
        can_begin.then(|| reclaim(view, (self.shared.options(), room), &self.aside, &mut self.reclaimed)).flatten()
    }

    /// What to do where nothing has to be done.
    fn advise(&mut self, (view, flushed): (&View, Stamp), room: u64, now: Duration) -> Result<Advice, Error> {
        let first = self.spent.advise(view, (&*self.filter, &mut self.aside), now)?;
        if matches!(first, Advice::Compact(_)) {
            self.lull.judge_anew();
        }
        if matches!(first, Advice::Compact(_) | Advice::GoOn) {
            return Ok(first);
        }
        let second = self.lull.advise(view, ((self.shared.options(), room), &self.aside), (flushed, now));
        Ok(match (first, second) {
            (Advice::Wait(a), Advice::Wait(b)) => Advice::Wait(a.min(b)),
            (Advice::Wait(pause), Advice::Rest) => Advice::Wait(pause),
            (_, second) => second,
        })
    }

    fn move_table(&self, table: &Table, level: u8) -> Result<(), Error> {
        let info = table.info.clone();
        let edit = Edit { removed: vec![info.number], added: vec![Placed { level, run: 0, info }], ..Edit::default() };
        self.shared.commit(edit).map(|_| ())
    }
}
