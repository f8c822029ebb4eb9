//! Implements the coordinator's access to other members: maps node numbers to peer connections, and flush requests to
//! topology proposals.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{DATABASES, Database, Epoch, Incarnation, NodeNumber, PartitionId};
use annulus_kv::coordinator::{ExternalFuture, Members, PendingResponse};
use annulus_kv::gossip::Gossip;
use annulus_kv::peer::{CallContext, CallError, Inbound, Peer, Peers, Responsiveness};
use annulus_kv::topology::Agreement;
use annulus_kv::wire::PeerMessage;
use annulus_model::causality::Time;
use annulus_model::membership::{Key, Liveness, ProtocolLevel};
use annulus_model::ring::TopologyChange;
use tokio::time::Instant;

use crate::wiring::rebalance::RebalanceReport;

/// How long the members may take to agree on a change.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// A shorter silence does not count against a member, because a ping has not been outstanding for long.
const SILENCE_GRACE: Duration = Duration::from_millis(1500);

/// The members of this node's cluster.
pub(crate) struct ClusterMembers {
    pub(crate) agreement: Arc<Agreement>,
    pub(crate) gossip: Arc<Gossip>,
    pub(crate) peers: Arc<Peers>,
}

impl ClusterMembers {
    fn peer(&self, node: NodeNumber) -> Option<Arc<Peer>> {
        self.peers.get(&self.agreement.current().topology().member(node)?.id)
    }
}

impl Members for ClusterMembers {
    fn pace_if_reachable(&self, node: NodeNumber) -> Option<Responsiveness> {
        let peer = self.peer(node)?;
        let pace = peer.responsiveness();
        let silence = peer.is_connected().then_some(pace.silence);
        let by_gossip = || peer.target().node.is_some_and(|id| self.gossip.is_reachable(id));
        is_usable(silence, by_gossip).then_some(pace)
    }

    fn request(
        &self,
        node: NodeNumber,
        message: &PeerMessage,
        terms: &CallContext,
    ) -> Result<PendingResponse, CallError> {
        let call = self.peer(node).ok_or(CallError::NotConnected)?.call(message, terms)?;
        Ok(Box::pin(call))
    }

    fn pace(&self, node: NodeNumber) -> Responsiveness {
        self.peer(node).map_or_else(Responsiveness::default, |peer| peer.responsiveness())
    }

    fn sent_bytes(&self, node: NodeNumber) -> u64 {
        self.peer(node).map_or(0, |peer| peer.sent_bytes())
    }

    fn flush(&self, database: Option<Database>, time: Time) -> ExternalFuture {
        let change = match database {
            Some(database) => TopologyChange::Flush(database, time.0),
            None => TopologyChange::FlushAll(DATABASES, time.0),
        };
        propose_all(Arc::clone(&self.agreement), vec![change])
    }

    fn propose(&self, change: TopologyChange) -> ExternalFuture {
        propose_all(Arc::clone(&self.agreement), vec![change])
    }

    fn level(&self) -> ProtocolLevel {
        self.gossip.protocol_level()
    }

    fn has_gossip_from(&self, node: NodeNumber) -> bool {
        let topology = self.agreement.current().topology();
        topology.member(node).is_some_and(|member| self.gossip.has_state_of(member.id))
    }

    fn is_level_rising(&self) -> bool {
        self.gossip.member_levels().into_iter().any(|level| level > self.level())
    }

    fn is_connecting_back(&self, node: NodeNumber) -> bool {
        self.peer(node).is_some_and(|peer| peer.is_connecting_back())
    }

    fn last_inbound(&self, node: NodeNumber) -> Option<Inbound> {
        self.peer(node)?.last_inbound()
    }

    fn is_clock_synced(&self) -> bool {
        self.gossip.knows_time()
    }

    fn is_down(&self, node: NodeNumber) -> bool {
        let topology = self.agreement.current().topology();
        let view = self.gossip.view();
        topology.member(node).is_some_and(|member| matches!(view.liveness(member.id), Some(Liveness::Down(_))))
    }

    fn incarnation(&self, node: NodeNumber) -> Option<Incarnation> {
        let id = self.agreement.current().topology().member(node)?.id;
        // The handshake shows a restart before gossip does.
        let connected = self.peers.get(&id).and_then(|peer| peer.remote()?.incarnation);
        connected.max(self.gossip.view().node(id).and_then(|view| view.incarnation))
    }

    fn copied_partitions(&self, node: NodeNumber) -> BTreeSet<(Epoch, PartitionId)> {
        let topology = self.agreement.current().topology();
        topology
            .member(node)
            .and_then(|member| RebalanceReport::from_gossip(&self.gossip, member.id))
            .map_or_else(BTreeSet::new, |report| report.copied())
    }

    fn publish_health(&self, report: &[u8]) {
        if let Err(error) = self.gossip.set_value(Key::HEALTH, report) {
            tracing::warn!(%error, "cannot gossip this node's health");
        }
        self.gossip.exchange_soon(self.agreement.current().topology().members().iter().map(|member| member.id));
    }

    fn health_report(&self, node: NodeNumber) -> Option<Vec<u8>> {
        self.gossip.value(self.agreement.current().topology().member(node)?.id, Key::HEALTH)
    }

    fn on_topology_mismatch(&self, node: NodeNumber, encoded: &[u8]) {
        if self.agreement.offer_topology(encoded) {
            return;
        }
        // A member that refused a message uses another topology. If that one is newer, fetch it from the member.
        if let Some(member) = self.agreement.current().topology().member(node) {
            self.agreement.record_newer_peer(member.id);
        }
    }
}

/// Proposes `changes` one at a time and waits for consensus on each.
pub(crate) fn propose_all(agreement: Arc<Agreement>, changes: Vec<TopologyChange>) -> ExternalFuture {
    Box::pin(async move {
        for change in &changes {
            agreement.check_majority()?;
            agreement.propose(change, Instant::now() + PROPOSAL_TIMEOUT).await?;
        }
        Ok(())
    })
}

/// Returns whether to send to a member. `silence` is how long its connection has been silent, or `None` if it is not
/// connected.
///
/// A disconnected member is never usable and a responsive one always is, whatever gossip says. For a connected but
/// silent member gossip decides, so that requests do not wait for a hung node.
fn is_usable(silence: Option<Duration>, by_gossip: impl FnOnce() -> bool) -> bool {
    silence.is_some_and(|silence| silence < SILENCE_GRACE || by_gossip())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{SILENCE_GRACE, is_usable};

    #[test]
    fn silent_member_is_usable_only_if_gossip_agrees() {
        let short = SILENCE_GRACE - Duration::from_millis(1);
        let cases = [
            (None, true, false),
            (None, false, false),
            (Some(short), false, true),
            (Some(SILENCE_GRACE), true, true),
            (Some(SILENCE_GRACE), false, false),
        ];
        for (silence, by_gossip, expected) in cases {
            assert_eq!(is_usable(silence, || by_gossip), expected, "{silence:?} {by_gossip}");
        }
    }
}
