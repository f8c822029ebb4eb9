//! Chooses the log for a transaction. Any log may lock any key, so the choice affects only speed and availability.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_base::types::{Database, Epoch, PartitionId};
use annulus_model::quorum::ConsistencyLevel;
use annulus_model::ring::{PartitionPlacement, PreferenceList, Topology};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::coordinator::locking::delivery::Nodes;
use crate::coordinator::locking::store::{rotated_logs, voter_log_candidates};
use crate::coordinator::{ClusterView, Transactions};
use crate::replica::{GLOBAL_LOG, LEVEL_1_GLOBAL_LOG, is_voter_log, voter_logs};

/// How long a partition's transactions go straight to the global log after one of them has needed it.
const GLOBAL_PERIOD: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct LogChoice(Mutex<Choices>);

#[derive(Default)]
struct Choices {
    /// The topology that `logs` was derived from.
    epoch: Option<Epoch>,
    /// The log of each partition.
    logs: Vec<PartitionId>,
    global_until: BTreeMap<PartitionId, Instant>,
}

impl Choices {
    fn logs_in(&mut self, topology: &Topology) -> &[PartitionId] {
        if self.epoch < Some(topology.epoch()) {
            self.epoch = Some(topology.epoch());
            self.logs = shared_logs(topology);
        }
        &self.logs
    }
}

/// For each partition, the first one with the same leader and replicas. Their transactions can share batches, and are no less
/// available for it.
fn shared_logs(topology: &Topology) -> Vec<PartitionId> {
    let sorted = |list: &PreferenceList| {
        let mut nodes: Nodes = list.iter().map(|replica| replica.node).collect();
        nodes.sort_unstable();
        nodes
    };
    let sole_leader = topology.sole_leader();
    let mut first = BTreeMap::new();
    let log = |(partition, placement): (PartitionId, &PartitionPlacement)| {
        // Replicas queue that log behind other logs' locks, so no other partition shares it.
        let is_apart = partition == LEVEL_1_GLOBAL_LOG;
        // A sole leader has two logs. One would keep it to one core, and more would wait for each other's fsyncs.
        let leader = sole_leader.map_or((placement.nodes().next(), 0), |node| (Some(node), partition.0 % 2));
        let group = (is_apart, leader, sorted(&placement.replicas), placement.next.as_ref().map(sorted));
        *first.entry(group).or_insert(partition)
    };
    (0..).map(PartitionId).zip(topology.partitions()).map(log).collect()
}

impl Transactions {
    /// The log for a transaction on `keys`, or `None` if there are none.
    #[must_use]
    pub fn log_for(&self, keys: &[(Database, &[u8])]) -> Option<PartitionId> {
        let mut partitions = keys.iter().map(|(database, key)| self.replica.partition_of(*database, key));
        let partition = partitions.next()?;
        if partitions.any(|other| other != partition) {
            return Some(GLOBAL_LOG);
        }
        let view = self.cluster.view();
        let mut choices = self.choice.0.lock();
        if choices.global_until.get(&partition).is_some_and(|until| Instant::now() < *until) {
            return Some(GLOBAL_LOG);
        }
        let shared = *choices.logs_in(&view.topology).get(usize::from(partition.0))?;
        drop(choices);
        Some(if self.waits_for_quarantine(&view, shared) { partition } else { shared })
    }

    /// Whether the log of a partition lacks a majority because of a quarantine, which ends for each partition separately.
    fn waits_for_quarantine(&self, view: &ClusterView, log: PartitionId) -> bool {
        self.cluster.check_quarantine(view, ConsistencyLevel::Quorum, log).is_err()
    }

    /// The log for the long transactions of `log`, which no other transaction chooses. It has the same leader and is stored on the
    /// same nodes, or else it is that of the global log.
    #[must_use]
    pub fn long_log_for(&self, log: PartitionId) -> Option<PartitionId> {
        let view = self.cluster.view();
        let last = self.choice.0.lock().logs_in(&view.topology).iter().rposition(|shared| *shared == log);
        let spare = last
            .map(|last| PartitionId(last as u16))
            .filter(|last| *last != log && !self.waits_for_quarantine(&view, *last));
        spare.or_else(|| voter_logs().nth(rotated_logs(&voter_log_candidates(&view.topology))))
    }

    /// The inverse of [`Transactions::long_log_for`].
    pub(super) fn ordinary_log_for(&self, long_log: PartitionId) -> PartitionId {
        if is_voter_log(long_log) {
            return GLOBAL_LOG;
        }
        let view = self.cluster.view();
        let mut choices = self.choice.0.lock();
        choices.logs_in(&view.topology).get(usize::from(long_log.0)).copied().unwrap_or(long_log)
    }

    /// Records that a transaction on `keys` has had to move to the global log. The next ones probably would too.
    pub fn prefer_global_log(&self, keys: &[(Database, &[u8])]) {
        if let Some((database, key)) = keys.first() {
            let partition = self.replica.partition_of(*database, key);
            self.choice.0.lock().global_until.insert(partition, Instant::now() + GLOBAL_PERIOD);
        }
    }

    /// Whether this node is the first leader candidate of `log`.
    #[must_use]
    pub fn is_log_leader(&self, log: PartitionId) -> bool {
        self.log_leaders(log).first() == Some(&self.cluster.me())
    }
}
