//! The identities of this node and of its authenticated peers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use annulus_base::types::{ClusterId, Incarnation, NodeId};
use annulus_model::membership::ProtocolLevel;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::ledger::Secret;
use crate::peer::PeerSecurity;
use crate::peer::error::LinkError;

/// The ID under which a node tests a handshake. Under its own, the connection would supersede the one in use.
pub(super) const PROBE_ID: NodeId = NodeId(*b"annulus-health-check");

/// What a node announces and proves in a handshake.
#[derive(Clone, Copy)]
pub struct PeerIdentity {
    /// The node's ID.
    pub node: NodeId,
    /// Its cluster, or `None` before it has founded or joined one.
    pub cluster: Option<ClusterId>,
    /// The shared secret when both ends are in a cluster.
    pub secret: Secret,
    /// The shared secret when one end has no cluster yet. Founding hands out the cluster's secret, so a new node cannot
    /// have that.
    pub join_secret: Secret,
}

impl PeerIdentity {
    /// Returns this identity with a configured secret, which serves both members and joining nodes.
    pub(super) fn with_secret(self, secret: Secret) -> PeerIdentity {
        PeerIdentity { secret, join_secret: secret, ..self }
    }

    /// Returns the secret that this node and `other` must prove they know.
    pub(super) fn secret_for(&self, other: &RemoteNode) -> Secret {
        if self.cluster.is_some() && other.cluster.is_some() { self.secret } else { self.join_secret }
    }
}

/// This node's identity, which changes once: when it founds or joins a cluster.
pub struct LocalIdentity {
    identity: Mutex<PeerIdentity>,
    pub(super) incarnation: Option<Incarnation>,
    pub(super) security: Arc<PeerSecurity>,
    /// The level that every peer must support.
    level: watch::Sender<ProtocolLevel>,
    /// How many times longer than `ping_after` a connection may be idle before it is pinged.
    idle_factor: AtomicU32,
    /// The names of the members, for the log.
    pub(super) names: Mutex<BTreeMap<NodeId, String>>,
}

impl LocalIdentity {
    /// Creates the local identity, without an incarnation.
    #[must_use]
    pub fn new(identity: PeerIdentity) -> Self {
        LocalIdentity {
            identity: Mutex::new(identity),
            incarnation: None,
            security: Arc::default(),
            level: watch::Sender::new(ProtocolLevel::OLDEST),
            idle_factor: AtomicU32::new(1),
            names: Mutex::default(),
        }
    }

    /// Sends `incarnation` in each handshake, so that peers can distinguish two processes with the same node ID.
    #[must_use]
    pub fn with_incarnation(self, incarnation: Incarnation) -> Self {
        LocalIdentity { incarnation: Some(incarnation), ..self }
    }

    /// Uses the TLS configuration and the secrets of `security`.
    #[must_use]
    pub fn with_security(self, security: Arc<PeerSecurity>) -> Self {
        LocalIdentity { security, ..self }
    }

    /// Returns the identity that tests a handshake of this node with `security`.
    pub(super) fn for_probe(&self, security: Arc<PeerSecurity>) -> LocalIdentity {
        let identity = PeerIdentity { node: PROBE_ID, ..*self.identity.lock() };
        let probe = LocalIdentity::new(identity).with_security(security);
        probe.require_level(self.required_level());
        probe
    }

    /// Refuses releases below `level` from now on, and closes their connections.
    pub fn require_level(&self, level: ProtocolLevel) {
        self.level.send_modify(|required| *required = level.max(*required));
    }

    pub(super) fn name_of(&self, node: NodeId) -> Option<String> {
        self.names.lock().get(&node).cloned()
    }

    pub(super) fn required_level(&self) -> ProtocolLevel {
        *self.level.borrow()
    }

    /// Completes when the required level has risen above that of `remote`.
    pub(super) async fn outdated(&self, remote: RemoteNode) -> LinkError {
        if remote.level >= ProtocolLevel::LATEST {
            // This is polled whenever the connection is, so the usual case must cost nothing.
            return std::future::pending().await;
        }
        drop(self.level.subscribe().wait_for(|required| *required > remote.level).await);
        LinkError::Outdated
    }

    pub(super) fn set_idle_factor(&self, factor: u32) {
        self.idle_factor.store(factor, Ordering::Relaxed);
    }

    pub(super) fn idle_factor(&self) -> u32 {
        self.idle_factor.load(Ordering::Relaxed)
    }

    /// Returns the current identity.
    #[must_use]
    pub fn identity(&self) -> PeerIdentity {
        self.with_previous_secret().0
    }

    /// Returns the current identity, and the secret that is being rotated out, if there is one.
    pub(super) fn with_previous_secret(&self) -> (PeerIdentity, Option<Secret>) {
        let identity = *self.identity.lock();
        self.security
            .secrets()
            .map_or((identity, None), |secrets| (identity.with_secret(secrets.current), secrets.previous))
    }
}

/// The authenticated other end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemoteNode {
    /// The node's ID.
    pub node: NodeId,
    /// Its cluster, or `None` if it has not founded or joined one yet.
    pub cluster: Option<ClusterId>,
    /// The incarnation that its process started with; `None` while it is joining or starting.
    pub incarnation: Option<Incarnation>,
    /// The highest level that its release supports.
    pub level: ProtocolLevel,
}
