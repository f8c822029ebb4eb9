//! Which nodes may lead a log, and under which ballot this one does.

use annulus_base::types::{NodeNumber, PartitionId};
use annulus_model::causality::Ballot;
use annulus_model::ring::Topology;

use crate::coordinator::locking::store::votes::NodeList;
use crate::coordinator::{Cluster, Transactions};
use crate::replica::{LEVEL_1_GLOBAL_LOG, VOTER_LOGS, is_voter_log, voter_log_index};

impl Transactions {
    /// The reachable members that may lead `log`, in order of preference.
    #[must_use]
    pub fn log_leaders(&self, log: PartitionId) -> Vec<NodeNumber> {
        let cluster = &self.cluster;
        if !is_voter_log(log) {
            let is_valid = log.0 < self.replica.layout().partitions();
            return if is_valid {
                cluster.leader_candidates(cluster.view().placement(log)).into_vec()
            } else {
                Vec::new()
            };
        }
        let mut candidates = voter_log_candidates(&cluster.view().topology);
        let period = rotated_logs(&candidates);
        candidates.rotate_left(usize::from(voter_log_index(log)) % period);
        candidates.retain(|node| *node != cluster.me() || may_lead_voter_logs(cluster));
        cluster.rank_leaders(candidates.into_iter()).into_vec()
    }

    /// Whether `log` exists and this node may be its executor now.
    #[must_use]
    pub fn may_lead_log(&self, log: PartitionId) -> bool {
        if is_voter_log(log) { may_lead_voter_logs(&self.cluster) } else { self.leader.may_lead(log) }
    }

    /// This node's ballot for `log`, unless it has to take over or to recover again.
    pub(in crate::coordinator::locking) fn log_ballot(&self, log: PartitionId) -> Option<Ballot> {
        if !is_voter_log(log) {
            return self.leader.ballot(log);
        }
        let epoch = self.cluster.view().topology.global_log()?.changed;
        self.stores.voter_log(log).proposer.lock().ballot().filter(|ballot| ballot.epoch() == epoch)
    }

    /// Ends any lesser ballot of this node, and makes its next one greater.
    pub(in crate::coordinator::locking) fn observe_log_ballot(&self, log: PartitionId, ballot: Ballot) {
        match is_voter_log(log) {
            true => self.stores.voter_log(log).proposer.lock().observe(ballot, self.cluster.me()),
            false => self.replica.leadership().observe_ballot(log, ballot),
        }
    }

    /// Gives up `ballot`.
    pub(in crate::coordinator::locking) fn resign_log(&self, log: PartitionId, ballot: Ballot) {
        if let Some(next) = Ballot::after(Some(ballot), ballot.epoch(), ballot.node()) {
            self.observe_log_ballot(log, next);
        }
    }
}

/// The replicas of partition 0 come first. All members must agree on this order, whatever their release.
pub(in crate::coordinator::locking) fn voter_log_candidates(topology: &Topology) -> NodeList {
    let replicas = &topology.partition(LEVEL_1_GLOBAL_LOG).replicas;
    let mut candidates: NodeList = replicas.iter().map(|replica| replica.node).collect();
    let voters = topology.voters().iter().copied();
    candidates.extend(voters.filter(|voter| replicas.iter().all(|replica| replica.node != *voter)));
    candidates
}

/// How many of the voters' logs have different first `candidates`. The next one has those of the global log again.
pub(in crate::coordinator::locking) fn rotated_logs(candidates: &[NodeNumber]) -> usize {
    candidates.len().min(usize::from(VOTER_LOGS) - 1)
}

/// An executor needs its own replica's locks, so a quarantined node is the last resort.
fn may_lead_voter_logs(cluster: &Cluster) -> bool {
    let candidates = voter_log_candidates(&cluster.view().topology);
    let is_intact = |node: &NodeNumber| {
        *node != cluster.me() && cluster.is_responsive(*node) && !cluster.quarantine().suspects.contains_key(node)
    };
    cluster.is_ready()
        && !cluster.avoids_own_disk_among(&candidates)
        && candidates.contains(&cluster.me())
        && (cluster.counts_in_quorum() || !candidates.iter().any(is_intact))
}
