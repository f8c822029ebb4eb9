//! The edit log: the recent deltas of all large collections, kept in memory for replicas that have missed them.
//!
//! A step states that a version is its base plus some edits. That holds on every replica and at all times, so a step may
//! be logged before its version is stored, and passed on by a replica that never stored it.
//!
//! Invariant: a step is logged before the key's lock is released. *Breaks otherwise:* a replica is offered a version
//! whose last step is still missing, and copies the whole collection.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_model::causality::{Actor, Dot, RecordView, Time, has_kinds};
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use crate::replica::large::delta::{Delta, DeltaBase};

/// The default and the greatest size of the log. One catch-up uses half of the log at most, because its changes are
/// written in one transaction.
pub const MAX_EDIT_LOG_BYTES: usize = 64 << 20;
/// The memory that a step takes besides its edits.
const STEP_OVERHEAD_BYTES: usize = 160;

/// The edits that turn the version `base` into the version `dot`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EditStep {
    pub(crate) dot: Dot,
    pub(crate) base: Dot,
    pub(crate) edits: Arc<[u8]>,
}

impl EditStep {
    /// The memory that the step takes.
    pub(crate) fn bytes(&self) -> usize {
        STEP_OVERHEAD_BYTES + self.edits.len()
    }
}

/// A version's dot and the hash of its engine key, ordered by age.
type StepKey = ((Time, Actor), u64);

#[derive(Default)]
struct Steps {
    all: BTreeMap<StepKey, EditStep>,
    bytes: usize,
}

/// The most recent steps.
pub(crate) struct EditLog {
    limit: usize,
    steps: Mutex<Steps>,
}

impl EditLog {
    pub(in crate::replica) fn new(limit: usize) -> EditLog {
        EditLog { limit: limit.min(MAX_EDIT_LOG_BYTES), steps: Mutex::default() }
    }

    /// The bytes in use, and their limit.
    pub(super) fn usage(&self) -> (usize, usize) {
        (self.steps.lock().bytes, self.limit)
    }

    /// The maximum size of the steps of one catch-up, and of the chunks that they change.
    pub(crate) fn catch_up_limit(&self) -> usize {
        self.limit / 2
    }

    /// Logs a step of the engine key `cell`, and evicts the oldest steps if the log is full.
    pub(super) fn record(&self, cell: &[u8], step: EditStep) {
        self.record_within(self.limit, cell, step);
    }

    /// Like [`EditLog::record`] on a standalone node, whose memory budget has no edit log. So it uses only a part.
    pub(super) fn record_local(&self, cell: &[u8], step: EditStep) {
        self.record_within(self.limit / 4, cell, step);
    }

    fn record_within(&self, limit: usize, cell: &[u8], step: EditStep) {
        // Also rules out cycles, and headers, which name their own version as the base.
        if step.base.time >= step.dot.time || step.bytes() > limit / 2 {
            return;
        }
        let key = (step.dot.recency(), xxh3_64(cell));
        let mut steps = self.steps.lock();
        steps.bytes += step.bytes();
        let replaced = steps.all.insert(key, step);
        steps.bytes -= replaced.map_or(0, |step| step.bytes());
        while steps.bytes > limit
            && let Some((_, oldest)) = steps.all.pop_first()
        {
            steps.bytes -= oldest.bytes();
        }
    }

    /// Logs the deltas of a record in its replication encoding.
    #[inline]
    pub(in crate::replica) fn record_deltas(&self, cell: &[u8], record: &[u8]) {
        if has_kinds(record) {
            self.record_versions(cell, &RecordView::decode(record).unwrap_or_default());
        }
    }

    fn record_versions(&self, cell: &[u8], record: &RecordView<'_>) {
        for version in record.versions() {
            if let Some(Ok(Delta { base: DeltaBase::Version(base), edits, .. })) =
                Delta::parse(version.kind, version.payload)
            {
                self.record(cell, EditStep { dot: version.dot, base, edits: edits.into() });
            }
        }
    }

    /// Returns the steps that lead from one of the `known` versions to the version `dot`, oldest first. Returns `None`
    /// if one is missing, or if they are too large for one catch-up.
    pub(crate) fn path(&self, cell: &[u8], mut dot: Dot, known: &[Dot]) -> Option<Vec<EditStep>> {
        let hash = xxh3_64(cell);
        let mut path = Vec::new();
        let mut room = self.catch_up_limit();
        while !known.contains(&dot) {
            // Locked per step, because writers log under their shard's lock.
            let step = self.steps.lock().all.get(&(dot.recency(), hash)).cloned()?;
            (dot, room) = (step.base, room.checked_sub(step.bytes())?);
            path.push(step);
        }
        path.reverse();
        Some(path)
    }
}

#[cfg(test)]
mod tests {
    use annulus_model::causality::{Actor, Dot, Time};

    use super::{EditLog, EditStep, STEP_OVERHEAD_BYTES};

    fn dot(time: u64) -> Dot {
        Dot::new(Actor::from_bits(1), Time(time))
    }

    fn step(time: u64) -> EditStep {
        EditStep { dot: dot(time), base: dot(time - 1), edits: [time as u8].into() }
    }

    #[test]
    fn log_is_bounded_and_a_path_takes_half_of_it_at_most() {
        let log = EditLog::new(10 * (STEP_OVERHEAD_BYTES + 1));
        (1..=30).chain(25..=30).for_each(|time| log.record(b"k", step(time)));
        assert_eq!(log.usage().0, log.usage().1);
        assert_eq!(log.path(b"k", dot(30), &[dot(25), dot(28)]), Some(vec![step(29), step(30)]));
        assert_eq!(log.path(b"k", dot(25), &[dot(20)]).map(|path| path.len()), Some(5));
        assert_eq!(log.path(b"k", dot(30), &[dot(24)]), None, "too large");
        assert_eq!(log.path(b"k", dot(22), &[dot(19)]), None, "evicted");
        assert_eq!(log.path(b"other", dot(30), &[dot(29)]), None);
    }
}
