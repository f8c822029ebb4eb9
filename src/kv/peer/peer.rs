//! One peer: maintains the outbound connection to it and accepts requests for it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_base::types::{Epoch, Incarnation, NodeId};
use annulus_env::{Net, Random};
use annulus_model::causality::Time;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::peer::backoff::ReconnectBackoff;
use crate::peer::connect::connect;
use crate::peer::outbound::OutboundLink;
use crate::peer::send_queue::SendQueue;
use crate::peer::{
    CallContext, CallError, HandshakeError, HandshakeFault, LocalIdentity, Options, PeerCounters, PeerEvent,
    PeerObserver, PendingCall, RemoteNode, Responsiveness,
};
use crate::wire::PeerMessage;

/// How long a connected process has to answer a ping when another one connects with its ID. Less than the handshake
/// timeout.
const DUPLICATE_PING_TIMEOUT: Duration = Duration::from_secs(2);

/// The dependencies that all peers of a node share.
#[derive(Clone)]
pub struct PeerParts {
    /// The network.
    pub net: Arc<dyn Net>,
    /// The source of nonces and backoff jitter.
    pub random: Arc<dyn Random>,
    /// This node's identity.
    pub local: Arc<LocalIdentity>,
    /// Limits and timeouts.
    pub options: Options,
    /// Receives connection events.
    pub observer: PeerObserver,
}

/// A peer's address and expected ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerTarget {
    /// The expected node, or `None` if only the address is known, as when joining.
    pub node: Option<NodeId>,
    /// Its peer address.
    pub address: SocketAddr,
}

/// A snapshot of a peer's connection and counters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// The peer's address and expected ID.
    pub target: PeerTarget,
    /// The authenticated node, while connected.
    pub connected: Option<RemoteNode>,
    /// Why the last connection attempt failed, until one succeeds. While the peer is connected, that attempt was a probe.
    pub failure: Option<HandshakeError>,
    /// Bytes waiting to be sent.
    pub queued_bytes: usize,
    /// Requests in flight.
    pub in_flight: usize,
    /// Median of recent round trips.
    pub p50: Option<Duration>,
    /// 99th percentile of recent round trips.
    pub p99: Option<Duration>,
    /// The connection's counters.
    pub counters: PeerCounters,
}

impl PeerStatus {
    /// Returns why handshakes fail, unless the peer is merely down or a retry will succeed.
    #[must_use]
    pub fn lasting_failure(&self) -> Option<&HandshakeError> {
        self.failure.as_ref().filter(|failure| self.connected.is_some() || failure.fault.needs_operator())
    }
}

/// A connection that a peer has made to this node.
#[derive(Clone, Copy, Debug)]
pub struct Inbound {
    /// The peer's process.
    pub incarnation: Option<Incarnation>,
    /// When its handshake ended.
    pub at: Instant,
}

/// A node that this one sends requests to. Dropping it closes the connection and fails its requests.
pub struct Peer {
    shared: Arc<Shared>,
    _running: DropGuard,
}

struct Shared {
    target: PeerTarget,
    queue: Arc<SendQueue>,
    connection: Mutex<ConnectionState>,
    /// Whether the peer has connected to this node since this node started connecting to it.
    has_inbound: AtomicBool,
    last_inbound: Mutex<Option<Inbound>>,
    /// Whether the peer has connected to this node, and the connection back is still being attempted.
    is_connecting_back: AtomicBool,
    /// Cuts the backoff delay short, or an attempt that takes long.
    reconnect: Notify,
}

#[derive(Default)]
struct ConnectionState {
    connected: Option<RemoteNode>,
    failure: Option<HandshakeError>,
}

impl Peer {
    /// Starts connecting. Must be called on the runtime that will serve the connection.
    #[must_use]
    pub fn start(parts: PeerParts, target: PeerTarget) -> Peer {
        let queue = Arc::new(SendQueue::new(&parts.options, Arc::clone(&parts.local)));
        let connection = Mutex::default();
        let (has_inbound, last_inbound) = Default::default();
        let reconnect = Notify::new();
        let is_connecting_back = AtomicBool::default();
        let shared =
            Arc::new(Shared { target, queue, connection, has_inbound, last_inbound, is_connecting_back, reconnect });
        let stop = CancellationToken::new();
        let task = Arc::clone(&shared);
        let stopped = stop.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = stopped.cancelled() => (),
                () = keep_connected(&parts, &task) => (),
            }
            task.on_disconnected(&parts);
        });
        Peer { shared, _running: stop.drop_guard() }
    }

    /// Queues a request without waiting, and returns a future for the response.
    ///
    /// # Errors
    /// [`CallError::NotConnected`] or [`CallError::Overloaded`], immediately; nothing was sent.
    pub fn call(&self, message: &PeerMessage, context: &CallContext) -> Result<PendingCall, CallError> {
        self.shared.queue.call(message, context)
    }

    /// Returns the peer's address and expected ID.
    #[must_use]
    pub fn target(&self) -> PeerTarget {
        self.shared.target
    }

    /// Whether requests can be sent.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.shared.queue.is_open()
    }

    /// Returns the authenticated node, while it is connected.
    #[must_use]
    pub fn remote(&self) -> Option<RemoteNode> {
        if self.is_connected() { self.shared.connection.lock().connected } else { None }
    }

    /// Treats the peer as disconnected until the next connection, but still awaits the requests in flight.
    pub fn stop_sending(&self) {
        self.shared.queue.stop_admitting();
    }

    /// Records that the peer has connected to this node. It is evidently up, so the backoff delay is skipped.
    pub(crate) fn on_inbound(&self, incarnation: Option<Incarnation>) {
        *self.shared.last_inbound.lock() = Some(Inbound { incarnation, at: Instant::now() });
        self.shared.has_inbound.store(true, Ordering::Relaxed);
        // Set before the check, because another thread may be completing the connection.
        self.shared.is_connecting_back.store(true, Ordering::Relaxed);
        self.shared.is_connecting_back.fetch_and(!self.is_connected(), Ordering::Relaxed);
        self.reconnect();
    }

    /// Connects without delay, unless connected, because the peer is known to be up.
    pub fn reconnect(&self) {
        self.shared.reconnect.notify_one();
    }

    /// The peer's last connection to this node.
    #[must_use]
    pub fn last_inbound(&self) -> Option<Inbound> {
        *self.shared.last_inbound.lock()
    }

    /// Whether the peer has just connected to this node, and the connection back is still being attempted.
    #[must_use]
    pub fn is_connecting_back(&self) -> bool {
        self.shared.is_connecting_back.load(Ordering::Relaxed)
    }

    /// Refuses `from` if this node is connected to another process with the same ID.
    ///
    /// The connection may be left over from before a reboot, so only a reply to a fresh ping proves a duplicate.
    /// Without a reply, `from` must retry until the old connection has timed out.
    pub(super) async fn refuse_duplicate(&self, from: &RemoteNode) -> Result<(), HandshakeError> {
        let connected = self.shared.connection.lock().connected;
        if connected.is_none_or(|connected| connected.incarnation == from.incarnation) {
            return Ok(());
        }
        let node = from.node;
        let address = self.shared.target.address;
        match self.ping(DUPLICATE_PING_TIMEOUT).await {
            Ok(()) => {
                // Older releases send no incarnation and do not know this fault.
                let fault =
                    if from.incarnation.is_some() { HandshakeFault::Duplicate } else { HandshakeFault::NotAdmitted };
                Err(HandshakeError::new(fault, format!("node {node} is already running at {address}")))
            }
            Err(CallError::NotConnected | CallError::Closed { .. }) => Ok(()),
            Err(CallError::TimedOut | CallError::Overloaded) => {
                Err(HandshakeError::new(HandshakeFault::Slow, format!("node {node} may still be running at {address}")))
            }
        }
    }

    async fn ping(&self, limit: Duration) -> Result<(), CallError> {
        let now = Instant::now();
        let context = CallContext { epoch: Epoch(0), time: Time::ZERO, now, deadline: now + limit };
        let pong = self.call(&PeerMessage::ping(), &context)?;
        pong.await.map(drop)
    }

    /// Makes a handshake on a second connection, and closes that. Returns `None` if the peer does not answer on the first
    /// connection either, because then a failure would say nothing new.
    pub(super) async fn probe(&self, parts: &PeerParts) -> Option<Result<(), HandshakeError>> {
        let limit = self.responsiveness().liveness_timeout();
        self.ping(limit).await.ok()?;
        let outcome = connect(parts, self.shared.target).await.map(drop);
        if outcome.as_ref().is_err_and(|error| !error.fault.needs_operator()) {
            self.ping(limit).await.ok()?;
        }
        Some(outcome)
    }

    /// Stores the outcome of a probe with this node's own credentials.
    pub(super) fn record_probe(&self, outcome: Result<(), HandshakeError>) {
        let mut connection = self.shared.connection.lock();
        if connection.connected.is_some() {
            connection.failure = outcome.err();
        }
    }

    /// Whether the connection state is known: the peer is unreachable, or both directions are connected.
    #[must_use]
    pub fn is_state_known(&self) -> bool {
        let has_inbound = self.shared.has_inbound.load(Ordering::Relaxed);
        (has_inbound && self.is_connected()) || self.shared.connection.lock().failure.is_some()
    }

    /// Returns the time since anything arrived from the peer, or `None` if it is not connected. A healthy peer is never
    /// silent for much longer than [`Options::ping_after`].
    #[must_use]
    #[cfg(test)]
    pub(crate) fn silence(&self) -> Option<Duration> {
        self.shared.queue.silence()
    }

    /// Returns how quickly the peer responds.
    #[must_use]
    pub fn responsiveness(&self) -> Responsiveness {
        self.shared.queue.responsiveness()
    }

    /// Returns the bytes sent to the peer, on all connections so far.
    #[must_use]
    pub fn sent_bytes(&self) -> u64 {
        self.shared.queue.stats.sent_bytes.load(Ordering::Relaxed)
    }

    /// Returns the quantile `permille` of recent round trips, or `None` before the first.
    #[must_use]
    #[cfg(test)]
    pub(crate) fn round_trip(&self, permille: u32) -> Option<Duration> {
        self.shared.queue.quantile(permille)
    }

    /// Returns a snapshot of the connection and its counters.
    #[must_use]
    pub fn status(&self) -> PeerStatus {
        let queue = &self.shared.queue;
        let (queued_bytes, in_flight) = queue.load();
        let p50 = queue.quantile(500);
        let p99 = queue.quantile(990);
        let counters = queue.stats.counters();
        let connection = self.shared.connection.lock();
        let connected = connection.connected;
        let failure = connection.failure.clone();
        PeerStatus { target: self.shared.target, connected, failure, queued_bytes, in_flight, p50, p99, counters }
    }
}

/// Connects, serves the connection until it ends, and reconnects after a backoff, forever.
async fn keep_connected(parts: &PeerParts, shared: &Shared) {
    let mut backoff = ReconnectBackoff::new(&parts.options);
    loop {
        let is_connecting_back = shared.is_connecting_back.load(Ordering::Relaxed);
        // After a cut, an attempt whose packets were lost would hold up the next until its timeout. Its replacement runs to
        // the end, or two distant nodes would keep cancelling each other's handshakes.
        let is_outdated = async {
            sleep(parts.options.connect_timeout / 4).await;
            shared.reconnect.notified().await;
        };
        let attempt = tokio::select! {
            biased;
            attempt = connect(parts, shared.target) => attempt,
            () = is_outdated => connect(parts, shared.target).await,
        };
        match attempt {
            Ok((stream, remote)) => {
                let since = Instant::now();
                // The responder to a node without a cluster may have proved nothing.
                let is_member = parts.local.identity().cluster.is_some();
                let frame_bytes = if is_member { parts.options.frame_bytes } else { parts.options.welcome_bytes };
                let options = Options { frame_bytes, ..parts.options.clone() };
                let link = OutboundLink::new(&shared.queue, stream, &options);
                let broken = tokio::select! {
                    biased;
                    outdated = parts.local.outdated(remote) => outdated,
                    broken = link.run(|| shared.on_connected(parts, remote)) => broken,
                };
                let name = parts.local.name_of(remote.node);
                tracing::info!(name, peer = %remote.node, reason = %broken, "outbound peer connection closed");
                shared.on_disconnected(parts);
                backoff.on_disconnect(since.elapsed());
            }
            Err(error) => {
                shared.on_failure(error);
                // An attempt that began before the flag was set does not clear it.
                shared.is_connecting_back.fetch_and(!is_connecting_back, Ordering::Relaxed);
            }
        }
        tokio::select! {
            biased;
            () = shared.reconnect.notified() => backoff.reset(),
            () = sleep(backoff.next_delay(&*parts.random)) => {}
        }
    }
}

impl Shared {
    fn on_connected(&self, parts: &PeerParts, remote: RemoteNode) {
        *self.connection.lock() = ConnectionState { connected: Some(remote), failure: None };
        let name = parts.local.name_of(remote.node);
        tracing::info!(name, peer = %remote.node, address = %self.target.address, "connected to a peer");
        (parts.observer)(&PeerEvent::Connected(remote));
        self.is_connecting_back.store(false, Ordering::Relaxed);
    }

    fn on_disconnected(&self, parts: &PeerParts) {
        let connected = self.connection.lock().connected.take();
        if let Some(remote) = connected {
            (parts.observer)(&PeerEvent::Disconnected(remote));
        }
    }

    /// Records a failure. It is logged only if it differs from the previous one, because attempts continue forever.
    fn on_failure(&self, error: HandshakeError) {
        self.queue.stats.count_fault(error.fault);
        let mut connection = self.connection.lock();
        let differs =
            |last: &HandshakeError| last.fault != error.fault || error.fault == HandshakeFault::Tls && *last != error;
        if connection.failure.as_ref().is_none_or(differs) {
            tracing::warn!(address = %self.target.address, reason = %error, "cannot connect to a peer");
        }
        connection.failure = Some(error);
    }
}
