//! Counters of reads and writes by consistency level and by whether their quorum was met.

use std::sync::atomic::{AtomicU64, Ordering};

use annulus_base::metrics::for_each_run;
use annulus_model::quorum::{ConsistencyLevel, QuorumOp};

use crate::coordinator::Batch;
use crate::replica::Failure;

/// Whether an operation met its quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuorumOutcome {
    /// As many replicas answered as the level requires.
    Met,
    /// Too few replicas were reachable, and nothing was done.
    Unavailable,
    /// Too few replicas answered in time.
    TimedOut,
}

impl QuorumOutcome {
    const ALL: [QuorumOutcome; 3] = [QuorumOutcome::Met, QuorumOutcome::Unavailable, QuorumOutcome::TimedOut];

    /// The user-visible label.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            QuorumOutcome::Met => "met",
            QuorumOutcome::Unavailable => "unavailable",
            QuorumOutcome::TimedOut => "timeout",
        }
    }

    /// Returns `None` for a failure that has nothing to do with the quorum.
    fn from_failure(failure: Option<&Failure>) -> Option<QuorumOutcome> {
        match failure {
            None => Some(QuorumOutcome::Met),
            Some(Failure::Unavailable(_)) => Some(QuorumOutcome::Unavailable),
            Some(Failure::TimedOut(_)) => Some(QuorumOutcome::TimedOut),
            Some(_) => None,
        }
    }
}

/// Counts of reads and writes, by level and outcome.
#[derive(Debug, Default)]
pub struct QuorumStats([[[AtomicU64; QuorumOutcome::ALL.len()]; ConsistencyLevel::LABELS.len()]; 2]);

impl QuorumStats {
    /// Counts the given executed operations of `batch`.
    pub(super) fn record(&self, batch: &Batch, operations: impl Iterator<Item = usize>) {
        let counted = operations.filter_map(|index| {
            let writes = batch.cell(index)?.action.is_write();
            let levels = batch.levels(index);
            let level = if writes { levels.write } else { levels.read };
            Some((writes, level.label_index(), QuorumOutcome::from_failure(batch.failure(index, index + 1))?))
        });
        for_each_run(counted, |(writes, place, outcome), times| {
            self.0[usize::from(writes)][place][outcome as usize].fetch_add(times, Ordering::Relaxed);
        });
    }

    /// Counts a read that has met its quorum for each of `levels`.
    pub(super) fn record_met_reads(&self, levels: impl Iterator<Item = ConsistencyLevel>) {
        for_each_run(levels.map(|level| level.label_index()), |place, times| {
            self.0[0][place][QuorumOutcome::Met as usize].fetch_add(times, Ordering::Relaxed);
        });
    }

    /// Returns all non-zero counts, and all counts of the default level given by `usual`.
    pub fn snapshot(
        &self,
        usual: impl Fn(QuorumOp) -> ConsistencyLevel,
    ) -> Vec<(QuorumOp, &'static str, QuorumOutcome, u64)> {
        let mut counted = Vec::new();
        for (purpose, levels) in [QuorumOp::Read, QuorumOp::Write].into_iter().zip(&self.0) {
            for (place, outcomes) in levels.iter().enumerate() {
                let counts = outcomes.iter().map(|count| count.load(Ordering::Relaxed));
                let outcomes = QuorumOutcome::ALL.into_iter().zip(counts);
                let is_usual = place == usual(purpose).label_index();
                let shown = outcomes.filter(|(_, count)| is_usual || *count > 0);
                counted
                    .extend(shown.map(|(outcome, count)| (purpose, ConsistencyLevel::LABELS[place], outcome, count)));
            }
        }
        counted
    }
}
