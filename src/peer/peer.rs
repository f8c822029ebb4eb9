//! One peer: keeps a connection to it, and takes requests for it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::causality::Time;
use crate::env::{Net, Random, Stream};
use crate::peer::backoff::Backoff;
use crate::peer::handshake::{self, NONCE_BYTES, Side};
use crate::peer::link::Link;
use crate::peer::outlet::Outlet;
use crate::peer::{
    Call, CallError, Counted, Event, Fault, HandshakeError, Local, Observer, Options, Pace, Remote, Terms,
};
use crate::types::{Epoch, NodeId};
use crate::wire::Message;

/// How long a connected process has to answer when another one connects with its id. Below the handshake's timeout.
const DUPLICATE_PING_TIMEOUT: Duration = Duration::from_secs(2);

/// What all peers of a node share.
#[derive(Clone)]
pub struct Parts {
    /// Sockets.
    pub net: Arc<dyn Net>,
    /// Nonces and pauses.
    pub random: Arc<dyn Random>,
    /// Who this node is.
    pub local: Arc<Local>,
    /// Limits and times.
    pub options: Options,
    /// Is told of connections.
    pub observer: Observer,
}

/// Where a peer is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    /// Who should be there; none if only the address is known, as when joining.
    pub node: Option<NodeId>,
    /// Its address for peers.
    pub address: SocketAddr,
}

/// What can be told of a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// Where it is.
    pub target: Target,
    /// Who is there, while a connection stands.
    pub connected: Option<Remote>,
    /// What kept the last attempt to connect, until one succeeds.
    pub failure: Option<HandshakeError>,
    /// Bytes that wait to be sent.
    pub queued_bytes: usize,
    /// Requests under way.
    pub waiting: usize,
    /// Median of recent round trips.
    pub p50: Option<Duration>,
    /// What one in a hundred recent round trips exceeded.
    pub p99: Option<Duration>,
    /// What has been counted.
    pub counted: Counted,
}

/// A node that this one asks. Dropped, it ends its connection and its requests.
pub struct Peer {
    shared: Arc<Shared>,
    _running: DropGuard,
}

struct Shared {
    target: Target,
    outlet: Arc<Outlet>,
    standing: Mutex<Standing>,
    /// It has connected to this node since this one began to connect to it.
    has_come: AtomicBool,
    /// Ends the pause before the next attempt.
    came: Notify,
}

#[derive(Default)]
struct Standing {
    connected: Option<Remote>,
    failure: Option<HandshakeError>,
}

impl Peer {
    /// Begins to connect; must be called on the runtime that is to serve the connection.
    #[must_use]
    pub fn start(parts: Parts, target: Target) -> Peer {
        let outlet = Arc::new(Outlet::new(&parts.options));
        let (standing, has_come, came) = (Mutex::default(), AtomicBool::default(), Notify::new());
        let shared = Arc::new(Shared { target, outlet, standing, has_come, came });
        let stop = CancellationToken::new();
        let (task, stopped) = (Arc::clone(&shared), stop.clone());
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = stopped.cancelled() => (),
                () = keep_connected(&parts, &task) => (),
            }
            task.disconnected(&parts);
        });
        Peer { shared, _running: stop.drop_guard() }
    }

    /// Sends a request; nothing is waited for but the answer.
    ///
    /// # Errors
    /// [`CallError::NotConnected`] or [`CallError::Overloaded`] at once; then nothing was sent.
    pub fn call(&self, message: &Message, terms: &Terms) -> Result<Call, CallError> {
        self.shared.outlet.call(message, terms)
    }

    /// Where the peer is.
    #[must_use]
    pub fn target(&self) -> Target {
        self.shared.target
    }

    /// Whether requests can be sent.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.shared.outlet.is_open()
    }

    /// Takes note that it has connected to this node: it is there, so it is connected to without sitting out a pause.
    pub fn has_come(&self) {
        self.shared.has_come.store(true, Ordering::Relaxed);
        self.shared.came.notify_one();
    }

    /// Refuses `from` if this node is connected to another process with the same id.
    ///
    /// The connection may be a leftover from before a reboot, so only a reply to a fresh ping proves a duplicate. Without a
    /// reply `from` has to try again, until the connection has timed out.
    pub(super) async fn refuse_duplicate(&self, from: &Remote) -> Result<(), HandshakeError> {
        let connected = self.shared.standing.lock().connected;
        if connected.is_none_or(|connected| connected.incarnation == from.incarnation) {
            return Ok(());
        }
        let now = Instant::now();
        let terms = Terms { epoch: Epoch(0), time: Time::ZERO, now, deadline: now + DUPLICATE_PING_TIMEOUT };
        let (node, address) = (from.node, self.shared.target.address);
        match async { self.call(&Message::ping(), &terms)?.await }.await {
            Ok(_) => {
                // Older releases send no incarnation and do not know this fault.
                let fault = if from.incarnation.is_some() { Fault::Duplicate } else { Fault::NotAdmitted };
                Err(HandshakeError::new(fault, format!("node {node} is already running at {address}")))
            }
            Err(CallError::NotConnected | CallError::Closed { .. }) => Ok(()),
            Err(CallError::TimedOut | CallError::Overloaded) => {
                Err(HandshakeError::new(Fault::Slow, format!("node {node} may still be running at {address}")))
            }
        }
    }

    /// Whether it is known where this node stands with it: it cannot be reached, or each has connected to the other.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let has_come = self.shared.has_come.load(Ordering::Relaxed);
        (has_come && self.is_connected()) || self.shared.standing.lock().failure.is_some()
    }

    /// How long nothing has come from it while its connection stands; nothing if none does. A peer that is well is never
    /// silent for much longer than [`Options::ping_after`].
    #[must_use]
    pub fn silence(&self) -> Option<Duration> {
        self.shared.outlet.silence()
    }

    /// How it answers.
    #[must_use]
    pub fn pace(&self) -> Pace {
        self.shared.outlet.pace()
    }

    /// The time that this many of a thousand recent round trips did not exceed; nothing before the first.
    #[must_use]
    pub fn round_trip(&self, permille: u32) -> Option<Duration> {
        self.shared.outlet.quantile(permille)
    }

    /// All that can be told of it.
    #[must_use]
    pub fn status(&self) -> Status {
        let outlet = &self.shared.outlet;
        let (queued_bytes, waiting) = outlet.load();
        let (p50, p99, counted) = (outlet.quantile(500), outlet.quantile(990), outlet.stats.counted());
        let standing = self.shared.standing.lock();
        let (connected, failure) = (standing.connected, standing.failure.clone());
        Status { target: self.shared.target, connected, failure, queued_bytes, waiting, p50, p99, counted }
    }
}

/// Connects, serves the connection while it holds, and connects again after a pause, for ever.
async fn keep_connected(parts: &Parts, shared: &Shared) {
    let mut backoff = Backoff::new(&parts.options);
    loop {
        match connect(parts, shared.target).await {
            Ok((stream, remote)) => {
                let since = Instant::now();
                // Whoever answers a node without a cluster may have proved nothing.
                let is_member = parts.local.identity().cluster.is_some();
                let frame_bytes = if is_member { parts.options.frame_bytes } else { parts.options.welcome_bytes };
                let options = Options { frame_bytes, ..parts.options.clone() };
                let link = Link::new(&shared.outlet, stream, &options);
                let broken = link.run(|| shared.connected(parts, remote)).await;
                tracing::info!(peer = %remote.node, reason = %broken, "the connection to a peer ended");
                shared.disconnected(parts);
                backoff.held(since.elapsed());
            }
            Err(error) => shared.failed(error),
        }
        tokio::select! {
            biased;
            () = shared.came.notified() => backoff.begin_anew(),
            () = sleep(backoff.pause(&*parts.random)) => {}
        }
    }
}

async fn connect(parts: &Parts, target: Target) -> Result<(Box<dyn Stream>, Remote), HandshakeError> {
    let connecting = async {
        let mut stream = parts.net.connect(target.address).await?;
        let mut nonce = [0; NONCE_BYTES];
        parts.random.fill(&mut nonce);
        let side = Side { identity: parts.local.identity(), incarnation: parts.local.incarnation, nonce };
        let remote = handshake::ask(&mut *stream, &side, target.node).await?;
        Ok((stream, remote))
    };
    let limit = parts.options.connect_timeout;
    let slow = |_| HandshakeError::new(Fault::Slow, format!("{} did not answer within {limit:?}", target.address));
    timeout(limit, connecting).await.unwrap_or_else(|elapsed| Err(slow(elapsed)))
}

impl Shared {
    fn connected(&self, parts: &Parts, remote: Remote) {
        *self.standing.lock() = Standing { connected: Some(remote), failure: None };
        tracing::info!(peer = %remote.node, address = %self.target.address, "connected to a peer");
        (parts.observer)(&Event::Connected(remote));
    }

    fn disconnected(&self, parts: &Parts) {
        let connected = self.standing.lock().connected.take();
        if let Some(remote) = connected {
            (parts.observer)(&Event::Disconnected(remote));
        }
    }

    /// A failure is logged when it is another than the last one: attempts go on for ever.
    fn failed(&self, error: HandshakeError) {
        self.outlet.stats.count_fault(error.fault);
        let mut standing = self.standing.lock();
        if standing.failure.as_ref().is_none_or(|last| last.fault != error.fault) {
            tracing::warn!(address = %self.target.address, reason = %error, "a peer cannot be connected to");
        }
        standing.failure = Some(error);
    }
}
