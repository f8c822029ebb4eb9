//! Decides when a node gives up damaged data, which the other replicas then supply again.
//!
//! Invariant: a node removes data only from partitions for which no other replica is quarantined. Of several that begin
//! to salvage a partition together, only one carries that out. *Breaks otherwise:* all replicas forget the same collection.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{NodeNumber, PartitionId};
use annulus_kv::replica::{Failure, Replica};
use annulus_model::ring::{Member, Topology};
use tokio::time::{Instant, sleep};

use crate::wiring::quarantine::{MonitorState, POLL_MAX, QuarantineMonitor, REPLY_TIMEOUT, leave_no_majority};

/// How long the other members may take to gossip that they know of the quarantine.
const ACKNOWLEDGEMENT_TIMEOUT: Duration = Duration::from_secs(20);

impl QuarantineMonitor {
    /// Returns whether some data is damaged and all other members are reachable.
    pub(super) fn should_salvage(&self, topology: &Topology) -> bool {
        let is_reachable = |member: &Member| self.cluster.members().is_reachable(member.number);
        (!self.replica.engine().damage().is_empty() || self.replica.damaged_collections().has_repairable())
            && self.replica.failure().is_none()
            && !leave_no_majority(topology, &BTreeSet::from([self.cluster.me()]))
            && topology.members().iter().all(|member| member.number == self.cluster.me() || is_reachable(member))
    }

    /// The other members whose quarantine holds up a salvage of `partitions`: those that are quarantined for one of them,
    /// or all if no node would stay ready. A suspect whose quarantine was overridden is not quarantined, and may be waiting
    /// for this very repair.
    fn quarantined_for(&self, partitions: &BTreeSet<PartitionId>) -> Vec<NodeNumber> {
        let topology = Arc::clone(&self.cluster.view().topology);
        let quarantine = self.read_reports(&topology, None);
        let mut nodes: Vec<NodeNumber> = quarantine.suspects.keys().copied().collect();
        nodes.retain(|node| topology.partitions().iter().any(|placement| quarantine.contains(*node, placement)));
        if partitions.is_empty() || nodes.len() + 1 < topology.members().len() {
            nodes.retain(|node| partitions.iter().any(|it| quarantine.contains(*node, topology.partition(*it))));
        }
        nodes
    }

    /// Quarantines the damaged partitions and removes the damaged data, unless another member is quarantined for one of
    /// them. Returns `false` if it has failed. Anti-entropy may find another corrupt table afterwards.
    pub(super) async fn salvage(&self, state: &mut MonitorState) -> bool {
        // Finding the partitions reads the corrupt tables, so it is not repeated at every poll.
        if !self.quarantined_for(&state.damaged).is_empty() {
            return true;
        }
        let log = |error: &Failure| tracing::error!(%error, "cannot rewrite damaged SSTables");
        let replica = Arc::clone(&self.replica);
        let found = self.result_on_pool(move || replica.damaged_partitions().inspect_err(log)).await;
        let Some(damaged) = found else { return false };
        if !self.quarantined_for(&damaged).is_empty() {
            state.damaged = damaged;
            return true;
        }
        state.damaged.clear();
        let was_suspect = self.replica.data_loss().is_some();
        let (replica, marked) = (Arc::clone(&self.replica), damaged.clone());
        if !self.on_pool(move || replica.begin_salvage(&marked)).await {
            return false;
        }
        let has_turn = self.wait_for_turn(&damaged, state).await;
        let replica = Arc::clone(&self.replica);
        // If it finds further damage, the next attempt includes that.
        let is_done =
            has_turn && self.result_on_pool(move || replica.salvage(&damaged).inspect_err(log)).await.is_some();
        // A node that has lost nothing must count again: its damage may keep anti-entropy from ending the quarantine.
        let finish = if has_turn || was_suspect { Replica::end_salvage } else { Replica::cancel_salvage };
        loop {
            let replica = Arc::clone(&self.replica);
            if self.on_pool(move || finish(&replica)).await {
                return is_done;
            }
            sleep(REPLY_TIMEOUT).await;
            self.refresh(state).await;
        }
    }

    /// Waits until all other members know of this node's quarantine, and returns whether it may go on. Any member that
    /// has begun a salvage before learning of this one has gossiped its own quarantine by then. The lowest number wins.
    async fn wait_for_turn(&self, damaged: &BTreeSet<PartitionId>, state: &mut MonitorState) -> bool {
        let me = self.cluster.me();
        self.refresh(state).await;
        let begun = Instant::now();
        while begun.elapsed() < ACKNOWLEDGEMENT_TIMEOUT {
            sleep(POLL_MAX).await;
            self.refresh(state).await;
            let topology = Arc::clone(&self.cluster.view().topology);
            let others = || topology.members().iter().filter(|member| member.number != me);
            let known = self.read_reports(&topology, self.replica.data_loss()).known_suspects;
            let is_known = others().all(|member| known.get(&member.number).is_some_and(|nodes| nodes.contains(&me)));
            // Requests that began before the quarantine need time to finish reading.
            if is_known && begun.elapsed() >= REPLY_TIMEOUT {
                return self.quarantined_for(damaged).iter().all(|node| *node > me);
            }
        }
        false
    }
}
