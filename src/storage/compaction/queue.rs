//! The parts of the running compaction, which any number of threads merge.
//!
//! There is one job at a time, so plans cannot conflict. A thread takes a part, runs one step without the lock, and puts
//! it back. The [`Compactor`](super::Compactor) does so too, and alone starts and commits jobs.
//!
//! Invariant: a job has an outcome only when no thread holds a part. If one part fails, the outputs of all are removed.

use std::collections::VecDeque;
use std::sync::Arc;

use annulus_env::Wake;
use parking_lot::Mutex;

use crate::compaction::part::MergePart;
use crate::error::Error;
use crate::filter::Filter;
use crate::table::RunWriter;
use crate::table_set::TableSetShared;

/// The state that all compaction threads share.
pub(crate) struct PartQueue {
    shared: Arc<TableSetShared>,
    pub(super) filter: Arc<dyn Filter>,
    parts: Mutex<Parts>,
    /// The threads besides that of the compactor.
    helpers: Mutex<Vec<Arc<dyn Wake>>>,
}

#[derive(Default)]
struct Parts {
    waiting: VecDeque<MergePart>,
    running: usize,
    outcome: JobOutcome,
}

/// What the parts of a job have produced.
#[derive(Default)]
pub(super) struct JobOutcome {
    pub(super) outputs: Vec<RunWriter>,
    /// Bytes of entries processed.
    pub(super) bytes: u64,
    /// The first failure.
    pub(super) error: Option<Error>,
}

/// The result of [`PartQueue::step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PartStep {
    /// It processed this many bytes of entries, and put the part back.
    Merged(u64),
    /// The part is complete or abandoned, so the job may have an outcome.
    Ended,
    /// No part is waiting.
    Empty,
}

impl PartQueue {
    pub(super) fn new(shared: &Arc<TableSetShared>, filter: Arc<dyn Filter>) -> Self {
        let (parts, helpers) = Default::default();
        PartQueue { shared: Arc::clone(shared), filter, parts, helpers }
    }

    /// Adds a thread that calls [`PartQueue::step`] whenever it is woken, until the queue is empty. It must wake the
    /// compactor after [`PartStep::Ended`].
    pub(crate) fn add_helper(&self, helper: Arc<dyn Wake>) {
        self.helpers.lock().push(helper);
    }

    pub(crate) fn helpers(&self) -> Vec<Arc<dyn Wake>> {
        self.helpers.lock().clone()
    }

    /// Starts a job. The previous one must have had its outcome.
    pub(super) fn start(&self, parts: Vec<MergePart>) {
        let others = parts.len().saturating_sub(1);
        *self.parts.lock() = Parts { waiting: parts.into(), ..Parts::default() };
        self.helpers().iter().take(others).for_each(|helper| helper.wake());
    }

    /// Runs one step of a waiting part.
    pub(crate) fn step(&self) -> PartStep {
        let mut parts = self.parts.lock();
        let Some(mut part) = parts.waiting.pop_front() else { return PartStep::Empty };
        let is_abandoned = parts.outcome.error.is_some();
        parts.running += 1;
        drop(parts);
        let stepped = if is_abandoned { Ok(None) } else { part.step(&self.shared, &*self.filter) };
        if let Ok(Some(bytes)) = stepped {
            let mut parts = self.parts.lock();
            parts.running -= 1;
            parts.outcome.bytes += bytes;
            parts.waiting.push_back(part);
            return PartStep::Merged(bytes);
        }
        // Release the inputs first, so that the compactor finds their files unreferenced after its commit.
        let output = part.into_output();
        let mut parts = self.parts.lock();
        parts.running -= 1;
        parts.outcome.outputs.push(output);
        if let Err(error) = stepped {
            parts.outcome.error.get_or_insert(error);
        }
        PartStep::Ended
    }

    /// Takes the outcome of the job, if all its parts have ended.
    pub(super) fn take_outcome(&self) -> Option<JobOutcome> {
        let mut parts = self.parts.lock();
        (parts.running == 0 && parts.waiting.is_empty()).then(|| std::mem::take(&mut parts.outcome))
    }
}
