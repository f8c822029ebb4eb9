//! The set of peers that this node sends requests to, by node ID.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_base::types::NodeId;
use arc_swap::ArcSwap;
use parking_lot::Mutex;

use crate::peer::{Peer, PeerParts, PeerStatus, PeerTarget};

/// The most idle connections that a node of a large cluster pings per [`crate::peer::Options::ping_after`].
const PINGS_PER_INTERVAL: usize = 8;

/// The peers of a node. Every batch reads the set, and a new topology replaces it.
pub struct Peers {
    parts: PeerParts,
    known: ArcSwap<BTreeMap<NodeId, Arc<Peer>>>,
    /// Serialises updates of the set.
    update_lock: Mutex<()>,
}

impl Peers {
    /// Creates an empty set.
    #[must_use]
    pub fn new(parts: PeerParts) -> Self {
        Peers { parts, known: ArcSwap::default(), update_lock: Mutex::default() }
    }

    /// Returns the peer with the ID `node`, if any.
    #[must_use]
    pub fn get(&self, node: &NodeId) -> Option<Arc<Peer>> {
        self.known.load().get(node).map(Arc::clone)
    }

    /// Replaces the set of peers. Connections to unchanged targets are kept and the others closed. Must be called on
    /// the runtime that will serve the connections.
    pub fn set_targets(&self, targets: &BTreeMap<NodeId, std::net::SocketAddr>) {
        let _changing = self.update_lock.lock();
        let known = self.known.load_full();
        let own = self.parts.local.identity().node;
        let others = targets.iter().filter(|(node, _)| **node != own);
        let kept = others.map(|(node, address)| {
            let target = PeerTarget { node: Some(*node), address: *address };
            let existing = known.get(node).filter(|peer| peer.target() == target);
            let peer = existing.map_or_else(|| Arc::new(Peer::start(self.parts.clone(), target)), Arc::clone);
            (*node, peer)
        });
        self.known.store(Arc::new(kept.collect()));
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

    /// Records that `node` has connected to this node.
    pub fn on_inbound(&self, node: &NodeId) {
        if let Some(peer) = self.known.load().get(node) {
            peer.on_inbound();
        }
    }

    /// Returns the status of every peer.
    #[must_use]
    pub fn status(&self) -> Vec<PeerStatus> {
        self.known.load().values().map(|peer| peer.status()).collect()
    }
}
