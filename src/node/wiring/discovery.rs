//! Rediscovers members whose addresses differ from those in the topology. All nodes of a cluster may get new addresses
//! while they are down, as when Kubernetes restarts every pod. No node can then announce its address to all others.
//!
//! There are two sources for a member's new address: what it gossips in its current incarnation, and the `--join`
//! seeds. One seed that still resolves to a member is enough, because gossip supplies the rest. A responding node
//! proves its membership as on any connection. Once a majority is connected again, each member updates its address in
//! the topology.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::NodeId;
use annulus_kv::gossip::Gossip;
use annulus_kv::peer::{CallContext, HandshakeFault, Peer, PeerParts, PeerStatus, PeerTarget, Peers};
use annulus_kv::topology::{Agreement, TopologyRequest};
use annulus_model::causality::Time;
use annulus_model::ring::Topology;
use tokio::time::{Instant, sleep, timeout};

/// How often to check for unreachable members.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const POLLS_PER_DNS_LOOKUP: u32 = 2;
/// Polls for which a member is tried at one of its two addresses before switching to the other.
const POLLS_PER_ADDRESS: u32 = 3;
const DNS_TIMEOUT: Duration = Duration::from_secs(2);
/// The most addresses listed in a warning.
const MAX_LISTED_ADDRESSES: usize = 5;

/// One node's discovery task.
pub(crate) struct Discovery {
    /// Addresses at which members may be found (`HOST:PORT`).
    pub(crate) seeds: Vec<String>,
    /// This node's address, which is among the seeds if all members are given the same list.
    pub(crate) own: SocketAddr,
    /// Parameters for probe connections, which only identify the remote node.
    pub(crate) parts: PeerParts,
    pub(crate) peers: Arc<Peers>,
    pub(crate) agreement: Arc<Agreement>,
    pub(crate) gossip: Arc<Gossip>,
}

impl Discovery {
    /// Runs forever. Must run on the runtime that will serve the connections.
    pub(crate) async fn run(self) {
        let mut probes = BTreeMap::new();
        let mut polls = 0;
        loop {
            sleep(POLL_INTERVAL).await;
            if self.missing().is_empty() {
                probes.clear();
                polls = 0;
                continue;
            }
            if polls % POLLS_PER_DNS_LOOKUP == 0 && !self.seeds.is_empty() {
                self.start_probes(&mut probes).await;
            }
            self.redirect_peers(&probes, polls).await;
            polls += 1;
        }
    }

    /// Returns the members that this node is not connected to.
    fn missing(&self) -> BTreeSet<NodeId> {
        let statuses = self.peers.status().into_iter().filter(|status| status.connected.is_none());
        statuses.filter_map(|status| status.target.node).collect()
    }

    /// Starts connecting to every address that the seeds currently resolve to, except the known addresses of members.
    async fn start_probes(&self, probes: &mut BTreeMap<SocketAddr, Peer>) {
        let mut addresses = BTreeSet::new();
        for seed in &self.seeds {
            // The name of a node that is down may not resolve.
            if let Ok(Ok(found)) = timeout(DNS_TIMEOUT, self.parts.net.resolve(seed)).await {
                addresses.extend(found);
            }
        }
        addresses.remove(&self.own);
        for status in self.peers.status() {
            // The regular connection already tries this address, unless it now belongs to another node.
            let is_elsewhere = status.failure.is_some_and(|failure| failure.fault == HandshakeFault::OtherNode);
            if status.connected.is_some() || !is_elsewhere {
                addresses.remove(&status.target.address);
            }
        }
        probes.retain(|address, _| addresses.contains(address));
        for address in addresses {
            let target = PeerTarget { node: None, address };
            probes.entry(address).or_insert_with(|| Peer::start(self.parts.clone(), target));
        }
    }

    /// Points the connections of missing members at their discovered or gossiped addresses. Sends the topology to the
    /// discovered members, so that one that is not searching itself learns where the others are.
    async fn redirect_peers(&self, probes: &BTreeMap<SocketAddr, Peer>, polls: u32) {
        let missing = self.missing();
        let met = probes.iter().filter_map(|(address, probe)| Some((probe.status().connected?.node, *address)));
        let found: BTreeMap<NodeId, SocketAddr> = met.filter(|(node, _)| missing.contains(node)).collect();
        let topology = self.agreement.current().topology();
        let targets = topology.members().iter().map(|member| {
            let connected = self.peers.get(&member.id).filter(|peer| peer.is_connected());
            let gossiped =
                || self.gossiped_address(member.id).filter(|_| (polls / POLLS_PER_ADDRESS).is_multiple_of(2));
            let address = match (connected, found.get(&member.id)) {
                (Some(peer), _) => peer.target().address,
                (None, Some(found)) => *found,
                (None, None) => gossiped().unwrap_or(member.peer),
            };
            (member.id, address)
        });
        self.peers.set_targets(&targets.collect());
        for (node, address) in &found {
            let name = topology.member_by_id(*node).map(|member| member.name.as_str());
            tracing::info!(name, %node, %address, "a member was found at another address");
        }
        let message = TopologyRequest::Decided(self.agreement.current().decided()).message();
        let now = Instant::now();
        let terms = CallContext { epoch: topology.epoch(), time: Time::ZERO, now, deadline: now + POLL_INTERVAL };
        for address in found.values() {
            // A member that misses the message is still missing at the next poll, and is sent it again.
            if let Some(Ok(call)) = probes.get(address).map(|probe| probe.call(&message, &terms)) {
                drop(call.await);
            }
        }
    }

    /// Returns the peer address that a member gossips.
    fn gossiped_address(&self, node: NodeId) -> Option<SocketAddr> {
        self.gossip.view().node(node)?.addresses.map(|addresses| addresses.peer)
    }
}

/// Returns a warning if so many members are unreachable at their recorded addresses that the rest cannot agree on new
/// ones.
pub(crate) fn unreachable_warning(topology: &Topology, peers: &[PeerStatus]) -> Option<String> {
    let away: Vec<&PeerStatus> = peers.iter().filter(|status| status.connected.is_none()).collect();
    let members = topology.members().len();
    if 2 * (members - away.len().min(members)) > members {
        return None;
    }
    let mut addresses: Vec<String> =
        away.iter().take(MAX_LISTED_ADDRESSES).map(|status| status.target.address.to_string()).collect();
    addresses.extend((away.len() > MAX_LISTED_ADDRESSES).then(|| "..".to_owned()));
    Some(format!(
        "{} of {members} members are unreachable at their last known addresses ({}); if they have moved, start this \
         node with --join HOST:PORT of any live member",
        away.len(),
        addresses.join(", ")
    ))
}
