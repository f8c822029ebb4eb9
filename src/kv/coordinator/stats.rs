//! The coordinator's counters, including reads and writes by consistency level and by whether their quorum was met.

use std::sync::atomic::{AtomicU64, Ordering};

use annulus_base::metrics::for_each_run;
use annulus_model::quorum::{ConsistencyLevel, QuorumOp};
use parking_lot::Mutex;

use crate::coordinator::Batch;
use crate::coordinator::catch_up::CatchUpStats;
use crate::coordinator::leader::health::NodeHealth;
use crate::replica::Failure;

/// Counters since the node started.
#[derive(Debug, Default)]
pub struct ClusterStats {
    /// Reads that went through a quorum round.
    pub reads: AtomicU64,
    /// Writes that were sent to other members.
    pub writes: AtomicU64,
    /// Queries of a majority's causal context before a write.
    pub queries: AtomicU64,
    /// Writes that shared their messages with those of other connections.
    pub shared_writes: AtomicU64,
    /// Reads that joined a shared round.
    pub shared_reads: AtomicU64,
    /// Records that read repair sent to stale replicas.
    pub read_repairs: AtomicU64,
    /// Hedged requests, sent in addition to those to slow members.
    pub hedges: AtomicU64,
    /// Hints stored for members that had not acknowledged a write by its deadline.
    pub hinted: AtomicU64,
    /// Writes sent to one member of another data centre, to be relayed to the others there.
    pub relayed: AtomicU64,
    /// Commands forwarded to other members.
    pub forwarded: AtomicU64,
    /// Forwarded commands that shared a message with those of other connections.
    pub batch_forwarded: AtomicU64,
    /// Peer requests that a busy reactor passed to another.
    pub moved_requests: AtomicU64,
    /// Times that replies to writes waited for a replica that is behind.
    pub flow_control_waits: AtomicU64,
    /// Wake-ups sent for blocked clients, including this node's own.
    pub wakeups: AtomicU64,
    /// Times that the periodic check found something for a blocked client.
    pub late_wakeups: AtomicU64,
    /// Scripts looked for on other members.
    pub script_lookups: AtomicU64,
    /// Scripts received from other members as a result.
    pub scripts_fetched: AtomicU64,
    /// Times that this node took over the leadership of partitions.
    pub takeovers: AtomicU64,
    /// Keys reproposed under the current ballot so that every replica accepts them.
    pub reproposed: AtomicU64,
    /// Commands committed through a transaction log.
    pub txn_logged: AtomicU64,
    /// Keys written while recovering a previous leader's transaction log.
    pub txn_recovered: AtomicU64,
    /// Batches of transactions that were committed together.
    pub txn_batches: AtomicU64,
    /// Those of them that took one round trip.
    pub txn_early: AtomicU64,
    /// Batches that had to run again, because they could not commit early after all.
    pub txn_given_up: AtomicU64,
    /// Attempts at transactions that were repeated with more keys or data.
    pub txn_reruns: AtomicU64,
    /// Transactions that were sent to a log for long ones.
    pub txn_long: AtomicU64,
    /// Transactions that waited outside a batch while the replicas read their keys.
    pub txn_prefetches: AtomicU64,
    /// Forwarded transactions whose outcome had to be looked up.
    pub txn_lookups: AtomicU64,
    /// Replies that were found that way.
    pub txn_replayed: AtomicU64,
    /// Times that a command waited for a transaction's lock.
    pub lock_waits: AtomicU64,
    /// Read-only transactions that were answered without locks.
    pub read_only_txns: AtomicU64,
    /// Read-only transactions that went to an executor instead.
    pub read_only_fallbacks: AtomicU64,
    /// Operations refused because too few members could be reached.
    pub unavailable: AtomicU64,
    /// Operations that too few members answered in time.
    pub timeouts: AtomicU64,
    /// Reads and writes of keys, by consistency level and outcome.
    pub quorums: QuorumStats,
    /// Catch-ups with large collections.
    pub catch_ups: CatchUpStats,
    /// How fit this node is to lead now.
    pub health: Mutex<NodeHealth>,
}

impl ClusterStats {
    /// All counters, with their user-visible names.
    #[must_use]
    pub fn named_counters(&self) -> [(&'static str, u64); 34] {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        [
            ("reads", load(&self.reads)),
            ("writes", load(&self.writes)),
            ("queries", load(&self.queries)),
            ("shared_reads", load(&self.shared_reads)),
            ("shared_writes", load(&self.shared_writes)),
            ("write_backs", load(&self.read_repairs)),
            ("hedges", load(&self.hedges)),
            ("hinted", load(&self.hinted)),
            ("relayed", load(&self.relayed)),
            ("forwarded", load(&self.forwarded)),
            ("convoyed", load(&self.batch_forwarded)),
            ("moved_requests", load(&self.moved_requests)),
            ("flow_control_waits", load(&self.flow_control_waits)),
            ("wakeups", load(&self.wakeups)),
            ("late_wakeups", load(&self.late_wakeups)),
            ("script_lookups", load(&self.script_lookups)),
            ("scripts_fetched", load(&self.scripts_fetched)),
            ("takeovers", load(&self.takeovers)),
            ("settled", load(&self.reproposed)),
            ("journaled", load(&self.txn_logged)),
            ("completed", load(&self.txn_recovered)),
            ("unavailable", load(&self.unavailable)),
            ("timeouts", load(&self.timeouts)),
            ("txn_batches", load(&self.txn_batches)),
            ("txn_reruns", load(&self.txn_reruns)),
            ("txn_long", load(&self.txn_long)),
            ("txn_prefetches", load(&self.txn_prefetches)),
            ("lock_waits", load(&self.lock_waits)),
            ("read_only_txns", load(&self.read_only_txns)),
            ("read_only_fallbacks", load(&self.read_only_fallbacks)),
            ("txn_lookups", load(&self.txn_lookups)),
            ("txn_replayed", load(&self.txn_replayed)),
            ("txn_early", load(&self.txn_early)),
            ("txn_given_up", load(&self.txn_given_up)),
        ]
    }

    pub(crate) fn add(counter: &AtomicU64, count: u64) {
        counter.fetch_add(count, Ordering::Relaxed);
    }
}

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
