//! The task that gossips this node's rebalance progress and, while this node is the controller, proposes the topology
//! changes that [`Controller`] chooses.

use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{NodeId, NodeNumber};
use annulus_kv::gossip::Gossip;
use annulus_kv::peer::Peers;
use annulus_kv::topology::{Agreement, Controller, ControllerView};
use annulus_model::membership::Key;
use annulus_model::ring::{Topology, TopologyChange};
use tokio::time::{Instant, sleep};

use crate::admin::NodeAdmin;
use crate::autoscale::AutoscaleTask;
use crate::decommission::waits_for_clients;
use crate::wiring::rebalance::{RebalanceReport, collect_progress};

/// How often the local rebalance progress is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The number of polls between two runs of the controller.
const POLLS_PER_CONTROLLER_RUN: u32 = 5;
/// How long the members may take to agree.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The background task that drives the controller.
pub(crate) struct ControllerTask {
    pub(crate) me: NodeId,
    pub(crate) agreement: Arc<Agreement>,
    pub(crate) gossip: Arc<Gossip>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) admin: Arc<NodeAdmin>,
}

impl ControllerTask {
    /// Runs forever.
    pub(crate) async fn run(self) {
        tokio::join!(self.follow_topologies(), self.control());
    }

    /// A new topology may assign partitions that this node must fetch.
    async fn follow_topologies(&self) {
        let mut topologies = self.agreement.current().watch();
        topologies.mark_changed();
        while topologies.changed().await.is_ok() {
            self.admin.deliver_hints();
        }
    }

    async fn control(&self) {
        let mut controller = Controller::new(&self.agreement.current().topology());
        let (mut scale, begun) = (AutoscaleTask::default(), Instant::now());
        let mut published = None;
        for poll in (1..=u32::MAX).cycle() {
            sleep(POLL_INTERVAL).await;
            let topology = self.agreement.current().topology();
            let Some(me) = topology.member_by_id(self.me).map(|member| member.number) else { continue };
            self.publish_progress(&topology, &mut published);
            if poll.is_multiple_of(POLLS_PER_CONTROLLER_RUN) {
                let observation = self.observe(me, &topology, begun.elapsed());
                if let Some(change) = controller.next_change(me, &topology, &observation) {
                    self.propose(&change).await;
                }
                scale.poll(self, me, (&topology, &observation)).await;
            }
        }
    }

    /// Gossips the rebalance report if it differs from the last published one.
    fn publish_progress(&self, topology: &Topology, published: &mut Option<Vec<u8>>) {
        let Some(anti_entropy) = self.admin.anti_entropy_stats() else { return };
        let has_hints = self.admin.hints().is_some_and(|hints| hints.has_pending());
        let report = RebalanceReport::new(&anti_entropy.moves.lock(), has_hints);
        let value = report.with_clients(waits_for_clients(&self.admin, topology)).encode();
        if published.as_ref() != Some(&value) && self.gossip.set_value(Key::REBALANCE, &value).is_ok() {
            *published = Some(value);
        }
    }

    fn observe(&self, me: NodeNumber, topology: &Topology, now: Duration) -> ControllerView {
        let is_live = |id| id == self.me || self.peers.get(&id).is_some_and(|peer| peer.is_connected());
        let live = topology.members().iter().filter(|member| is_live(member.id));
        let live = live.map(|member| member.number).collect();
        let moves = topology
            .is_multi_node()
            .then(|| collect_progress(&self.gossip, topology, (me, self.admin.replica.stored_bytes())));
        ControllerView { now, live, moves }
    }

    /// Proposes a topology change. If the proposal fails, a later poll finds the need for it again.
    pub(crate) async fn propose(&self, change: &TopologyChange) {
        match self.agreement.propose(change, Instant::now() + PROPOSAL_TIMEOUT).await {
            Ok(topology) => {
                tracing::info!(epoch = topology.epoch().0, change = change.summary(), "topology changed")
            }
            Err(error) => tracing::warn!(%error, change = change.summary(), "topology change failed"),
        }
    }
}
