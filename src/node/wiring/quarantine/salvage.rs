//! Decides when a node gives up damaged data, which the other replicas then supply again.
//!
//! Invariant: of several nodes that begin a salvage together, only one carries it out. *Breaks otherwise:* all replicas
//! forget the same collection.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use annulus_kv::replica::Replica;
use annulus_model::ring::{Member, Topology};
use tokio::time::{Instant, sleep};

use crate::node::wiring::quarantine::{MonitorState, POLL_MAX, QuarantineMonitor, REPLY_TIMEOUT, leave_no_majority};

/// How long the other members may take to gossip that they know of the quarantine.
const ACKNOWLEDGEMENT_TIMEOUT: Duration = Duration::from_secs(20);

impl QuarantineMonitor {
    /// Returns whether some data is damaged and all other members are available to supply it.
    pub(super) fn should_salvage(&self, topology: &Topology) -> bool {
        // A suspect whose quarantine was overridden may be waiting for this very repair.
        let is_healthy =
            |member: &Member| self.cluster.members().is_reachable(member.number) && !self.is_quarantined(member);
        (!self.replica.engine().damage().is_empty() || self.replica.damaged_collections().has_repairable())
            && self.replica.failure().is_none()
            && !topology.is_moving()
            && !leave_no_majority(topology, &BTreeSet::from([self.cluster.me()]))
            && topology.members().iter().all(|member| member.number == self.cluster.me() || is_healthy(member))
    }

    /// Quarantines this node and removes its damaged data. Returns whether that succeeded. Anti-entropy may find another
    /// corrupt table afterwards.
    pub(super) async fn salvage(&self, state: &mut MonitorState) -> bool {
        let was_suspect = self.replica.data_loss().is_some();
        let replica = Arc::clone(&self.replica);
        if !self.on_pool(move || replica.begin_salvage()).await {
            return false;
        }
        let replica = Arc::clone(&self.replica);
        let salvage = move || {
            let salvaged = replica.salvage();
            match &salvaged {
                Ok(is_lost) => tracing::warn!(is_lost, "removed damaged data; anti-entropy will restore it"),
                Err(error) => tracing::error!(%error, "cannot rewrite damaged SSTables"),
            }
            salvaged.map(|_| ())
        };
        let has_turn = self.wait_for_turn(state).await;
        let is_done = has_turn && self.on_pool(salvage).await;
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
    async fn wait_for_turn(&self, state: &mut MonitorState) -> bool {
        let me = self.cluster.me();
        self.refresh(state).await;
        let begun = Instant::now();
        while begun.elapsed() < ACKNOWLEDGEMENT_TIMEOUT {
            sleep(POLL_MAX).await;
            self.refresh(state).await;
            let topology = Arc::clone(&self.cluster.view().topology);
            let others = || topology.members().iter().filter(|member| member.number != me);
            let known = self.read_reports(&topology).known_suspects;
            let is_known = others().all(|member| known.get(&member.number).is_some_and(|nodes| nodes.contains(&me)));
            // Requests that began before the quarantine need time to finish reading.
            if is_known && begun.elapsed() >= REPLY_TIMEOUT {
                return others().all(|member| member.number > me || !self.is_quarantined(member));
            }
        }
        false
    }
}
