//! Spreads the transactions of a busy cluster over the auxiliary logs, so that several nodes execute them.
//!
//! Each node decides from its own clients' transactions. Nodes need not agree, because any log may lock any key.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_base::types::{Database, Epoch, NodeNumber, PartitionId, Slot, slot_of};
use annulus_model::ring::Topology;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::coordinator::locking::store::{rotated_logs, voter_log_candidates};
use crate::coordinator::{Cluster, Transactions};
use crate::planted::is_spreading_forced;
use crate::replica::voter_logs;

const NODES_PER_EXECUTOR: usize = 3;
/// A transaction on more keys is almost certain to meet a lock.
const MAX_KEYS: usize = 4096;
/// A node is busy once [`BUSY_TXNS`] transactions have ended with this many open, none over [`BUSY_GAP`] after the last.
const BUSY_OPEN: usize = 4;
const BUSY_TXNS: usize = 32;
const BUSY_GAP: Duration = Duration::from_secs(1);
/// A node uses one more log for each of this many open transactions.
const OPEN_PER_LOG: usize = 32;
/// Conflicts after which a transaction goes to the global log.
const MAX_CONFLICTS: usize = 3;
/// How long others follow it there, and for how many of its slots.
const HOT_PERIOD: Duration = Duration::from_secs(1);
const MAX_HOT_SLOTS: usize = 8;
/// A conflict adds this to the score and an attempt subtracts one, so it grows if over one attempt in this many conflicts.
const CONFLICT_WEIGHT: usize = 8;
/// At this score, a node stops spreading for [`CONTENDED_PERIOD`].
const CONTENDED_SCORE: usize = 128;
const CONTENDED_PERIOD: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Spreading(Mutex<SpreadState>);

#[derive(Default)]
struct SpreadState {
    /// The topology that `logs` was derived from.
    epoch: Option<Epoch>,
    /// In this node's order of preference, each with its first leader candidate.
    logs: Vec<(PartitionId, NodeNumber)>,
    open: usize,
    busy_txns: usize,
    busy_until: Option<Instant>,
    conflict_score: usize,
    contended_until: Option<Instant>,
    hot_until: BTreeMap<Slot, Instant>,
}

impl SpreadState {
    fn should_spread(&self, slots: &[Slot], now: Instant) -> bool {
        let lasts = |until: Option<Instant>| until > Some(now);
        self.busy_txns >= BUSY_TXNS
            && lasts(self.busy_until)
            && !lasts(self.contended_until)
            && !slots.iter().any(|slot| lasts(self.hot_until.get(slot).copied()))
    }

    fn on_attempt(&mut self) {
        self.conflict_score = self.conflict_score.saturating_sub(1);
    }

    fn on_conflict(&mut self, now: Instant) {
        if self.contended_until <= Some(now) {
            self.conflict_score += CONFLICT_WEIGHT;
        }
        if self.conflict_score >= CONTENDED_SCORE {
            self.conflict_score = 0;
            self.contended_until = Some(now + CONTENDED_PERIOD);
        }
    }

    fn on_end(&mut self, now: Instant) {
        if self.open >= BUSY_OPEN {
            self.busy_txns = if self.busy_until > Some(now) { self.busy_txns + 1 } else { 1 };
            self.busy_until = Some(now + BUSY_GAP);
        }
        self.open -= 1;
    }
}

/// Each batch reaches every node, so with k executors a node pays k / `nodes` for batches and an executor 1 / k for transactions.
/// The sum is least near a square root.
fn executor_count(nodes: usize) -> usize {
    nodes.div_ceil(NODES_PER_EXECUTOR).min((2 * nodes).isqrt())
}

/// Logs with different leaders, starting with that of `me`. Their leaders are in the data centre of the global log's, so that no
/// transaction travels further. That one is left out, because it runs the contended transactions.
fn choose_logs(topology: &Topology, me: NodeNumber) -> Option<Vec<(PartitionId, NodeNumber)>> {
    let candidates = voter_log_candidates(topology);
    let global = topology.member(*candidates.first()?)?;
    let is_suitable = |node: NodeNumber| {
        topology.member(node).is_some_and(|it| it.dc == global.dc && it.weight > 0 && !it.is_leaving)
    };
    let members = || topology.members().iter().map(|member| member.number);
    let rotated = voter_logs().take(rotated_logs(&candidates));
    let mut logs: Vec<_> = rotated.zip(candidates).skip(1).filter(|(_, leader)| is_suitable(*leader)).collect();
    logs.truncate(executor_count(members().filter(|node| is_suitable(*node)).count()));
    let count = Some(logs.len()).filter(|count| *count > 1)?;
    let leaders: Vec<NodeNumber> = logs.iter().map(|(_, leader)| *leader).collect();
    let others = members().filter(|node| !leaders.contains(node));
    let rank = leaders.iter().copied().chain(others).position(|node| node == me)?;
    logs.rotate_left(rank % count);
    Some(logs)
}

fn is_healthy(cluster: &Cluster, node: NodeNumber) -> bool {
    cluster.is_responsive(node) && !cluster.has_bad_disk(node) && !cluster.quarantine().suspects.contains_key(&node)
}

/// An open transaction of this node's clients that may run on any log.
pub struct SpreadTxn<'a> {
    txns: &'a Transactions,
    slots: Vec<Slot>,
    conflicts: usize,
}

impl SpreadTxn<'_> {
    /// The log for the next attempt, or `None` if [`Transactions::log_for`] decides.
    #[must_use]
    pub fn next_log(&self) -> Option<PartitionId> {
        let cluster = &self.txns.cluster;
        let mut state = self.txns.spreading.0.lock();
        let should_spread = state.should_spread(&self.slots, Instant::now()) || is_spreading_forced();
        if !should_spread || self.conflicts >= MAX_CONFLICTS {
            return None;
        }
        let view = cluster.view();
        if state.epoch < Some(view.topology.epoch()) {
            state.epoch = Some(view.topology.epoch());
            state.logs = choose_logs(&view.topology, cluster.me()).unwrap_or_default();
        }
        // The fewer executors a node talks to, the more transactions share a message.
        let width = state.open.div_ceil(OPEN_PER_LOG).min(state.logs.len());
        let (before, after) = state.logs.split_at(usize::from(self.slots.first()?.0).checked_rem(width)?);
        let (log, _) = after.iter().chain(before).copied().find(|(_, leader)| is_healthy(cluster, *leader))?;
        state.on_attempt();
        Some(log)
    }

    /// Records that an attempt has met another log's lock, or needs the global log for another reason.
    pub fn record_conflict(&mut self) {
        let now = Instant::now();
        let mut state = self.txns.spreading.0.lock();
        state.on_conflict(now);
        self.conflicts += 1;
        if self.conflicts == MAX_CONFLICTS {
            state.hot_until.retain(|_, until| *until > now);
            state.hot_until.extend(self.slots.iter().take(MAX_HOT_SLOTS).map(|slot| (*slot, now + HOT_PERIOD)));
        }
    }
}

impl Drop for SpreadTxn<'_> {
    fn drop(&mut self) {
        self.txns.spreading.0.lock().on_end(Instant::now());
    }
}

impl Transactions {
    /// Begins a transaction on `keys`. Returns `None` if it is never spread, as in a small cluster or within one partition.
    #[must_use]
    pub fn begin_spread(&self, keys: &[(Database, &[u8])]) -> Option<SpreadTxn<'_>> {
        if self.cluster.borrow_view().topology.members().len() <= NODES_PER_EXECUTOR || keys.len() > MAX_KEYS {
            return None;
        }
        // A transaction within one partition must not depend on the voters.
        let mut partitions = keys.iter().map(|(database, key)| self.replica.partition_of(*database, key));
        let first = partitions.next()?;
        if partitions.all(|partition| partition == first) {
            return None;
        }
        let slots: Vec<Slot> = keys.iter().map(|(database, key)| slot_of(*database, key)).collect();
        self.spreading.0.lock().open += 1;
        Some(SpreadTxn { txns: self, slots, conflicts: 0 })
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::{BUSY_GAP, BUSY_OPEN, SpreadState, executor_count};

    fn after_load(open: usize, attempts_per_conflict: usize, now: Instant) -> SpreadState {
        let mut state = SpreadState::default();
        for attempt in 0..1000_usize {
            state.open = open;
            state.on_attempt();
            if attempt.is_multiple_of(attempts_per_conflict) {
                state.on_conflict(now);
            }
            state.on_end(now);
        }
        state
    }

    #[test]
    fn only_a_busy_node_with_few_conflicts_spreads() {
        let now = Instant::now();
        assert!(after_load(BUSY_OPEN, 12, now).should_spread(&[], now));
        assert!(!after_load(BUSY_OPEN, 12, now).should_spread(&[], now + BUSY_GAP));
        assert!(!after_load(BUSY_OPEN - 1, 12, now).should_spread(&[], now));
        assert!(!after_load(BUSY_OPEN, 5, now).should_spread(&[], now));
    }

    #[test]
    fn executors_grow_more_slowly_than_nodes() {
        assert_eq!([3, 4, 6, 9, 24, 100].map(executor_count), [1, 2, 2, 3, 6, 14]);
    }
}
