//! The listener for peer connections: accepts, authenticates and serves them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use annulus_base::types::NodeId;
use annulus_env::{Listener, Random, Stream, Unattached};
use annulus_model::membership::ProtocolLevel;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

#[cfg(test)]
use crate::peer::PeerCounters;
use crate::peer::handshake::{self, HandshakeSide};
use crate::peer::identity::PROBE_ID;
use crate::peer::inbound::InboundLink;
use crate::peer::security::Transport;
use crate::peer::unauthenticated::HandshakeSlots;
use crate::peer::{HandshakeError, HandshakeFault, LocalIdentity, Options, PeerService, Peers, RemoteNode, Stats};

/// Delay before the next accept attempt after an error.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How long a repeated refusal is not logged again. A refused node retries forever.
const LOG_SUPPRESSION: Duration = Duration::from_secs(600);
/// Maximum number of refusals logged in that time.
const MAX_LOGGED_REFUSALS: usize = 256;

/// Serves peer connections on one runtime.
pub struct PeerAcceptor {
    service: Rc<dyn PeerService>,
    state: Arc<AcceptorState>,
}

/// The identity, limits and counters that the acceptors of one port share.
pub struct AcceptorState {
    local: Arc<LocalIdentity>,
    random: Arc<dyn Random>,
    options: Options,
    /// This node's outgoing connections, if it is a member.
    peers: Option<Arc<Peers>>,
    stats: Arc<Stats>,
    /// Connections that have not completed the handshake.
    unauthenticated: Arc<HandshakeSlots>,
    /// The numbers of connections served, from members and from nodes without a cluster.
    served: [AtomicUsize; 2],
    /// For each node, the token that its next connection cancels.
    latest: Mutex<BTreeMap<NodeId, CancellationToken>>,
    /// When each refusal was last logged, by address and fault.
    logged: Mutex<BTreeMap<(IpAddr, HandshakeFault), Instant>>,
    lowest_level: Mutex<ProtocolLevel>,
}

impl AcceptorState {
    /// Creates the state of a port without connections.
    #[must_use]
    pub fn new(local: Arc<LocalIdentity>, random: Arc<dyn Random>, options: Options) -> Self {
        AcceptorState {
            unauthenticated: HandshakeSlots::new(options.unauthenticated_connections),
            local,
            random,
            options,
            peers: None,
            stats: Arc::default(),
            served: Default::default(),
            latest: Mutex::default(),
            logged: Mutex::default(),
            lowest_level: Mutex::new(ProtocolLevel::LATEST),
        }
    }

    /// Rejects a process that connects with the ID of one of `peers` while that peer is up.
    #[must_use]
    pub fn refusing_duplicates_of(self, peers: Arc<Peers>) -> Self {
        AcceptorState { peers: Some(peers), ..self }
    }

    fn record_level(&self, level: ProtocolLevel) {
        let mut lowest = self.lowest_level.lock();
        *lowest = level.min(*lowest);
    }
}

impl PeerAcceptor {
    /// Creates an acceptor that passes requests to `service`.
    #[must_use]
    pub fn new(
        service: Rc<dyn PeerService>,
        local: Arc<LocalIdentity>,
        random: Arc<dyn Random>,
        options: Options,
    ) -> Self {
        PeerAcceptor::with_state(service, Arc::new(AcceptorState::new(local, random, options)))
    }

    /// Creates one of several acceptors, each for its own runtime.
    #[must_use]
    pub fn with_state(service: Rc<dyn PeerService>, state: Arc<AcceptorState>) -> Self {
        PeerAcceptor { service, state }
    }

    /// The level of the oldest release among this node and all that it has admitted.
    #[must_use]
    pub fn lowest_level(&self) -> ProtocolLevel {
        *self.state.lowest_level.lock()
    }

    /// Returns a snapshot of its connections' counters.
    #[must_use]
    #[cfg(test)]
    pub(crate) fn counters(&self) -> PeerCounters {
        self.state.stats.counters()
    }

    /// Accepts connections until `stopping` is cancelled, then closes them all. Must run on a reactor.
    pub async fn run(self: Rc<Self>, listener: Box<dyn Listener>, stopping: CancellationToken) {
        let serving = TaskTracker::new();
        loop {
            let accepted = tokio::select! {
                biased;
                () = stopping.cancelled() => break,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok(connection) => {
                    serving.spawn_local(Rc::clone(&self).serve_until(connection, stopping.clone()));
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a peer connection");
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
        serving.close();
        serving.wait().await;
    }

    /// Authenticates and serves one connection on the calling runtime, until it ends or `stopping` is cancelled.
    pub async fn serve_until(self: Rc<Self>, connection: Box<dyn Unattached>, stopping: CancellationToken) {
        tokio::select! {
            biased;
            () = stopping.cancelled() => (),
            () = self.serve(connection) => (),
        }
    }

    async fn serve(&self, connection: Box<dyn Unattached>) {
        let address = connection.peer_address();
        match self.authenticate(connection).await {
            Ok((_, from)) if from.node == PROBE_ID => {}
            Ok((stream, from)) => {
                Stats::add(&self.state.stats.connected, 1);
                self.state.record_level(from.level);
                let served = self.served(&from);
                served.fetch_add(1, Ordering::Relaxed);
                let _leaving = ServedGuard(served);
                let inbound = InboundLink::new(
                    &*self.service,
                    &self.state.stats,
                    stream,
                    from,
                    &self.state.options,
                    &self.state.local,
                );
                let superseded = CancellationToken::new();
                self.state.latest.lock().insert(from.node, superseded.clone()).inspect(CancellationToken::cancel);
                let broken = tokio::select! {
                    biased;
                    outdated = self.state.local.outdated(from) => outdated,
                    broken = inbound.run(&superseded) => broken,
                };
                // A successor cancels the token under this lock.
                self.state.latest.lock().retain(|node, _| *node != from.node || superseded.is_cancelled());
                let name = self.state.local.name_of(from.node);
                tracing::info!(name, peer = %from.node, %address, reason = %broken, "inbound peer connection closed");
            }
            Err(error) => {
                self.state.stats.count_fault(error.fault);
                // A connection that closes without a handshake is only a port probe.
                if error.fault != HandshakeFault::Unreachable && self.should_log(address.ip(), error.fault) {
                    tracing::warn!(%address, reason = %error, "refused a peer connection");
                }
            }
        }
    }

    /// Whether to log a refusal, which is so unless the same one was logged recently.
    pub(super) fn should_log(&self, ip: IpAddr, fault: HandshakeFault) -> bool {
        let mut logged = self.state.logged.lock();
        let now = Instant::now();
        logged.retain(|_, at| now.duration_since(*at) < LOG_SUPPRESSION);
        let is_new = !logged.contains_key(&(ip, fault)) && logged.len() < MAX_LOGGED_REFUSALS;
        if is_new {
            logged.insert((ip, fault), now);
        }
        is_new
    }

    /// Returns the connection count that applies to `from`.
    fn served(&self, from: &RemoteNode) -> &AtomicUsize {
        let [members, others] = &self.state.served;
        if from.cluster.is_some() { members } else { others }
    }

    /// Admits an authenticated node if it is no duplicate, the limit allows it and the service agrees.
    async fn admit(&self, from: RemoteNode) -> Result<(), HandshakeError> {
        let peers = if from.cluster.is_some() { self.state.peers.as_ref() } else { None };
        if let Some(peer) = peers.and_then(|peers| peers.get(&from.node)) {
            peer.refuse_duplicate(&from).await?;
        }
        let refused = |text| HandshakeError::new(HandshakeFault::NotAdmitted, text);
        // After a network failure, each member may have a dead connection beside its new one.
        let limit = self.state.options.connections.max(peers.map_or(0, |peers| 2 * peers.len()));
        if self.served(&from).load(Ordering::Relaxed) >= limit {
            return Err(refused(format!("the limit of {limit} peer connections is reached")));
        }
        self.service.admit(&from).map_err(refused)
    }

    async fn authenticate(
        &self,
        connection: Box<dyn Unattached>,
    ) -> Result<(Box<dyn Stream>, RemoteNode), HandshakeError> {
        // All members connect at once to a node that has just started.
        self.state.unauthenticated.reserve(self.state.peers.as_ref().map_or(0, |peers| peers.len()));
        let slot = self.state.unauthenticated.acquire(connection.peer_address().ip());
        let handshaking = async {
            let Transport { mut stream, binding } = self.state.local.security.accept(connection.attach()?).await?;
            let (identity, previous_secret) = self.state.local.with_previous_secret();
            let side = HandshakeSide::new(identity, self.state.local.incarnation, &*self.state.random);
            let side = HandshakeSide { previous_secret, binding, ..side };
            let level = self.state.local.required_level();
            let from = handshake::respond(&mut *stream, &side, level, async |from| self.admit(from).await).await?;
            Ok((stream, from))
        };
        let limit = self.state.options.connect_timeout;
        let slow = |_| HandshakeError::new(HandshakeFault::Slow, format!("no handshake within {limit:?}"));
        tokio::select! {
            biased;
            () = slot.evicted() => Err(HandshakeError::new(HandshakeFault::Slow, "evicted before its handshake")),
            result = timeout(limit, handshaking) => result.unwrap_or_else(|elapsed| Err(slow(elapsed))),
        }
    }
}

/// Decrements the count of served connections on drop.
struct ServedGuard<'a>(&'a AtomicUsize);

impl Drop for ServedGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
