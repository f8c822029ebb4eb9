//! The identities of this node and of its authenticated peers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use annulus_base::types::{ClusterId, Incarnation, NodeId};
use parking_lot::Mutex;

use crate::ledger::Secret;
use crate::peer::PeerSecurity;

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

/// Which handshake variants a node accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HandshakeMode {
    /// Also that of the first release, in which the responder proves itself first.
    All,
    /// Only those in which the initiator proves itself first.
    InitiatorFirst,
    /// Only those of releases that also honour key locks.
    Locks,
    /// Only those of releases that also have functions.
    Functions,
}

/// This node's identity, which changes once: when it founds or joins a cluster.
pub struct LocalIdentity {
    identity: Mutex<PeerIdentity>,
    pub(super) incarnation: Option<Incarnation>,
    pub(super) security: Arc<PeerSecurity>,
    /// Whether all members support functions.
    requires_functions: AtomicBool,
    /// Whether all members support the initiator-first handshake.
    initiator_first_only: AtomicBool,
    /// Whether all members support key locks.
    requires_locks: AtomicBool,
    /// Whether all members read messages in fragments.
    sends_fragments: AtomicBool,
    /// How many times longer than `ping_after` a connection may be idle before it is pinged.
    idle_factor: AtomicU32,
}

impl LocalIdentity {
    /// Creates the local identity, without an incarnation.
    #[must_use]
    pub fn new(identity: PeerIdentity) -> Self {
        LocalIdentity {
            identity: Mutex::new(identity),
            incarnation: None,
            security: Arc::default(),
            requires_functions: AtomicBool::new(false),
            initiator_first_only: AtomicBool::new(false),
            requires_locks: AtomicBool::new(false),
            sends_fragments: AtomicBool::new(false),
            idle_factor: AtomicU32::new(1),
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

    /// Refuses the old handshake from now on, because it lets any initiator guess the secret offline. Called once all
    /// members support the initiator-first one.
    pub(crate) fn refuse_old_handshake(&self) {
        self.initiator_first_only.store(true, Ordering::Relaxed);
    }

    /// Refuses releases without functions from now on. Called once all members support those.
    pub(crate) fn require_functions(&self) {
        self.requires_functions.store(true, Ordering::Relaxed);
    }

    /// Refuses releases without key locks from now on. Called once all members support those.
    pub(crate) fn require_locks(&self) {
        self.requires_locks.store(true, Ordering::Relaxed);
    }

    pub(super) fn set_sends_fragments(&self, do_all_read: bool) {
        self.sends_fragments.store(do_all_read, Ordering::Relaxed);
    }

    pub(super) fn sends_fragments(&self) -> bool {
        self.sends_fragments.load(Ordering::Relaxed)
    }

    pub(super) fn set_idle_factor(&self, factor: u32) {
        self.idle_factor.store(factor, Ordering::Relaxed);
    }

    pub(super) fn idle_factor(&self) -> u32 {
        self.idle_factor.load(Ordering::Relaxed)
    }

    pub(super) fn handshake_mode(&self) -> HandshakeMode {
        if self.requires_functions.load(Ordering::Relaxed) {
            HandshakeMode::Functions
        } else if self.requires_locks.load(Ordering::Relaxed) {
            HandshakeMode::Locks
        } else if self.initiator_first_only.load(Ordering::Relaxed) {
            HandshakeMode::InitiatorFirst
        } else {
            HandshakeMode::All
        }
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
    /// The incarnation that its process started with. Older releases send none.
    pub incarnation: Option<Incarnation>,
}
