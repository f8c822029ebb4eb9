//! The set of peers that this node sends requests to, by node ID.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use annulus_base::types::NodeId;
use arc_swap::ArcSwap;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::peer::{HandshakeError, Peer, PeerParts, PeerSecurity, PeerStatus, PeerTarget, RemoteNode};

/// The most idle connections that a node of a large cluster pings per [`crate::peer::Options::ping_after`].
const PINGS_PER_INTERVAL: usize = 8;

/// The peers of a node. Every batch reads the set, and a new topology replaces it.
pub struct Peers {
    parts: PeerParts,
    known: ArcSwap<BTreeMap<NodeId, Arc<Peer>>>,
    /// Its lock also serialises updates of the set.
    placement: Mutex<Placement>,
}

/// Which runtime serves the connection to each node.
#[derive(Default)]
struct Placement {
    runtimes: Vec<Handle>,
    /// A node keeps its runtime when its address changes, so that the events of its connections stay in order.
    assigned: BTreeMap<NodeId, usize>,
}

impl Placement {
    fn runtime_for(&mut self, node: NodeId) -> Option<&Handle> {
        let connections = |index: &usize| self.assigned.values().filter(|other| *other == index).count();
        // From the last, because inbound connections start at the first.
        let least_used = (0..self.runtimes.len()).rev().min_by_key(connections)?;
        self.runtimes.get(*self.assigned.entry(node).or_insert(least_used))
    }
}

impl Peers {
    /// Creates an empty set.
    #[must_use]
    pub fn new(parts: PeerParts) -> Self {
        Peers { parts, known: ArcSwap::default(), placement: Mutex::default() }
    }

    /// Spreads the connections to future peers over `runtimes`.
    pub fn set_runtimes(&self, runtimes: Vec<Handle>) {
        self.placement.lock().runtimes = runtimes;
    }

    /// Returns the peer with the ID `node`, if any.
    #[must_use]
    pub fn get(&self, node: &NodeId) -> Option<Arc<Peer>> {
        self.known.load().get(node).map(Arc::clone)
    }

    /// Replaces the set of peers. Connections to unchanged targets are kept and the others closed. Without
    /// [`Peers::set_runtimes`], the caller's runtime serves them.
    pub fn set_targets(&self, targets: &BTreeMap<NodeId, std::net::SocketAddr>) {
        let mut placement = self.placement.lock();
        placement.assigned.retain(|node, _| targets.contains_key(node));
        let known = self.known.load_full();
        let own = self.parts.local.identity().node;
        let others = targets.iter().filter(|(node, _)| **node != own);
        let kept = others.map(|(node, address)| {
            let target = PeerTarget { node: Some(*node), address: *address };
            let existing = known.get(node).filter(|peer| peer.target() == target);
            let start = || {
                let _entered = placement.runtime_for(*node).map(Handle::enter);
                Arc::new(Peer::start(self.parts.clone(), target))
            };
            (*node, existing.map_or_else(start, Arc::clone))
        });
        self.known.store(Arc::new(kept.collect()));
    }

    /// Sets the names under which the log mentions connections.
    pub(crate) fn set_names(&self, names: BTreeMap<NodeId, String>) {
        *self.parts.local.names.lock() = names;
    }

    /// Sets whether the time between the pings of an idle connection grows with the number of peers. All members must
    /// allow for that, or they close the connection.
    pub(crate) fn set_pings_rarely(&self, is_rare: bool) {
        let factor = if is_rare { self.len().div_ceil(PINGS_PER_INTERVAL).max(1) } else { 1 };
        self.parts.local.set_idle_factor(factor as u32);
    }

    pub(super) fn len(&self) -> usize {
        self.known.load().len()
    }

    /// Records that `from` has connected to this node.
    pub fn on_inbound(&self, from: &RemoteNode) {
        if let Some(peer) = self.known.load().get(&from.node) {
            peer.on_inbound(from.incarnation);
        }
    }

    /// Makes a new handshake with each of `nodes` that is connected, and returns the failures. They stay in the peers' status.
    pub async fn probe(&self, nodes: &BTreeSet<NodeId>) -> BTreeMap<NodeId, HandshakeError> {
        let outcomes = self.run_probes(nodes, Arc::clone(&self.parts.local.security)).await;
        for (node, outcome) in outcomes {
            if let Some(peer) = self.get(&node) {
                peer.record_probe(outcome);
            }
        }
        // A peer that was too slow for this probe keeps the outcome of the last one.
        let statuses = nodes.iter().filter_map(|node| Some(self.get(node)?.status()));
        statuses.filter_map(|status| Some((status.connected?.node, status.failure?))).collect()
    }

    /// Like [`Peers::probe`], with credentials that are not in use. The peers' status does not change.
    pub async fn probe_with(
        &self,
        nodes: &BTreeSet<NodeId>,
        security: Arc<PeerSecurity>,
    ) -> BTreeMap<NodeId, HandshakeError> {
        let outcomes = self.run_probes(nodes, security).await;
        outcomes.into_iter().filter_map(|(node, outcome)| Some((node, outcome.err()?))).collect()
    }

    async fn run_probes(
        &self,
        nodes: &BTreeSet<NodeId>,
        security: Arc<PeerSecurity>,
    ) -> Vec<(NodeId, Result<(), HandshakeError>)> {
        let parts = &PeerParts { local: Arc::new(self.parts.local.for_probe(security)), ..self.parts.clone() };
        let mut probes = Vec::new();
        for node in nodes {
            probes.push(async move {
                let peer = self.get(node)?;
                let outcome = peer.probe(parts).await?;
                Some((*node, outcome))
            });
        }
        join_all(probes).await.into_iter().flatten().collect()
    }

    /// Returns the status of every peer.
    #[must_use]
    pub fn status(&self) -> Vec<PeerStatus> {
        self.known.load().values().map(|peer| peer.status()).collect()
    }
}
