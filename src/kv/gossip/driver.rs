//! The gossip task: runs a round every second, handles peers' messages, and follows connection and topology changes.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU8;
use std::time::Duration;

use annulus_base::types::{Epoch, Incarnation, NodeId};
use annulus_env::Env;
use annulus_model::causality::Time;
use annulus_model::membership::{
    ClockReading, FAN_OUT, GossipMessage, GossipStateFull, Key, ProtocolLevel, RoundRandomness, ValueChange,
};
use annulus_model::ring::Topology;
use arc_swap::ArcSwap;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::gossip::publish::GossipState;
use crate::gossip::stats::GossipCounters;
use crate::gossip::{GossipListener, GossipMetrics, GossipView, NodeAddresses, NodeMeasurements, values};
use crate::peer::{self, CallContext, Peer, Peers};
use crate::replica::TimeSource;
use crate::wire::{self, topic};

/// Time between two rounds. Each is delayed by up to a tenth, so that nodes do not synchronise.
pub(crate) const INTERVAL: Duration = Duration::from_secs(1);

/// How long to wait for a response.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// How long after its start a node of a new cluster waits for the others.
const FOUNDERS_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A running exchange with one peer, which handles its own failures.
type Exchange<'a> = Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

/// The dependencies of a [`Gossip`].
pub struct GossipParts {
    /// This node.
    pub me: NodeId,
    /// This node's incarnation.
    pub incarnation: Incarnation,
    /// Whether an earlier incarnation knew other members.
    pub has_met_members: bool,
    /// The environment.
    pub env: Env,
    /// The node's clock, which gossip adjusts to the cluster time.
    pub time: Arc<TimeSource>,
    /// The allowed skew between wall clocks.
    pub max_skew: Duration,
}

/// The collaborators that the gossip task needs while it runs.
pub struct GossipContext<'a> {
    /// The callbacks into this node.
    pub owner: &'a dyn GossipListener,
    /// The connections to the others.
    pub peers: &'a Peers,
    /// The topology and its changes.
    pub topologies: watch::Receiver<Arc<Topology>>,
}

/// This node's gossip service.
pub struct Gossip {
    env: Env,
    pub(super) time: Arc<TimeSource>,
    started: Instant,
    has_met_members: bool,
    pub(super) max_skew: Duration,

    stats: GossipCounters,
    pub(super) view: ArcSwap<GossipView>,
    /// Signals a change that must be published before the next round.
    changed: Notify,

    /// A copy of the protocol level in `state`, because most requests read it.
    pub(super) level: AtomicU8,
    pub(super) state: Mutex<GossipState>,
}

impl Gossip {
    /// Creates a service that knows no members until [`Gossip::set_topology`].
    #[must_use]
    pub fn new(parts: GossipParts) -> Self {
        let GossipParts { me, incarnation, has_met_members, env, time, max_skew } = parts;
        let options = annulus_model::membership::Options { me, incarnation, interval: INTERVAL };
        Gossip {
            has_met_members,
            env,
            time,
            started: Instant::now(),
            max_skew,
            stats: GossipCounters::default(),
            view: ArcSwap::default(),
            changed: Notify::new(),
            level: AtomicU8::new(ProtocolLevel::OLDEST.0),
            state: Mutex::new(GossipState::new(options)),
        }
    }

    /// Gossips until `stopping`. Must run exactly once.
    pub async fn run(&self, context: GossipContext<'_>, stopping: CancellationToken) {
        let GossipContext { owner, peers, mut topologies } = context;
        self.set_topology(&topologies.borrow_and_update().clone());
        let mut exchanges = FuturesUnordered::<Exchange<'_>>::new();
        let mut next = Instant::now();
        loop {
            tokio::select! {
                biased;
                () = stopping.cancelled() => return,
                () = sleep_until(next) => {
                    let late = self.env.random.next_u64() % (INTERVAL.as_nanos() as u64 / 10);
                    next = Instant::now() + INTERVAL + Duration::from_nanos(late);
                    exchanges.extend(self.begin_round(owner, peers));
                    self.publish(owner);
                }
                Ok(()) = topologies.changed() => self.set_topology(&topologies.borrow_and_update().clone()),
                () = self.changed.notified() => {
                    exchanges.extend(self.exchange_with_new_peers(peers));
                    self.publish(owner);
                }
                Some(()) = exchanges.next() => (),
            }
        }
    }

    /// Handles a cold message of [`topic::GOSSIP`] from an authenticated node of this cluster. Returns `None` if it is not a
    /// gossip request.
    #[must_use]
    pub fn handle_request(&self, bytes: &[u8]) -> Option<wire::PeerMessage> {
        let message = match self.decode(bytes)? {
            response if response.is_response() => return self.unreadable(),
            request => request,
        };
        let reply = self.receive(&message, None);
        let mut bytes = self.time.system_time_ms().to_le_bytes().to_vec();
        bytes.extend(reply.map_or_else(Vec::new, |reply| self.encode(&reply)));
        Some(wire::PeerMessage::cold_answer(topic::GOSSIP, &bytes))
    }

    /// Records a connection event immediately.
    pub fn observe(&self, event: &peer::PeerEvent) {
        let mut state = self.state.lock();
        match event {
            peer::PeerEvent::Connected(remote) => {
                state.membership.connection_opened(remote.node);
                state.newly_connected.insert(remote.node);
            }
            peer::PeerEvent::Disconnected(remote) => state.membership.connection_closed(remote.node),
        }
        drop(state);
        self.changed.notify_one();
    }

    /// Adopts the members of `topology` and publishes its epoch. New members count as up until their silence shows
    /// otherwise, and as disconnected until a connection is observed.
    pub fn set_topology(&self, topology: &Topology) {
        let mut state = self.state.lock();
        let now = self.now();
        state.set_topology(topology, now);
        self.store_view(&state, now);
        drop(state);
        self.changed.notify_one();
    }

    /// Publishes `value` under `key`; an empty value retracts it. For values with their own schedule, such as purge
    /// floors; gossip polls the [`NodeMeasurements`] ones itself.
    ///
    /// # Errors
    /// If the value exceeds the limits of the gossip state.
    pub fn set_value(&self, key: Key, value: &[u8]) -> Result<(), GossipStateFull> {
        self.state.lock().membership.set(key, value)
    }

    /// Exchanges state with `nodes` before the next round.
    pub fn exchange_soon(&self, nodes: impl IntoIterator<Item = NodeId>) {
        self.state.lock().newly_connected.extend(nodes);
        self.changed.notify_one();
    }

    /// Publishes the addresses of this incarnation.
    pub fn set_addresses(&self, addresses: &NodeAddresses) {
        if let Err(error) = self.set_value(Key::ADDRESSES, &values::encode(Some(addresses))) {
            tracing::warn!(%error, "cannot gossip this node's address");
        }
    }

    /// The value that `node` publishes under `key`.
    #[must_use]
    pub fn value(&self, node: NodeId, key: Key) -> Option<Vec<u8>> {
        self.state.lock().membership.value(node, key).map(<[u8]>::to_vec)
    }

    /// Whether this node has received the gossip state of `node` since it started.
    #[must_use]
    pub fn has_state_of(&self, node: NodeId) -> bool {
        self.state.lock().membership.value(node, Key::EPOCH).is_some()
    }

    /// In the first seconds of a new cluster, waits until all its members have started and gossiped.
    pub async fn wait_for_founders(&self, topology: &Topology) {
        let have_started = || topology.members().iter().all(|member| self.has_state_of(member.id));
        let is_new = !self.has_met_members && topology.epoch() <= Epoch(1);
        while is_new && self.now() < FOUNDERS_TIMEOUT && !have_started() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The current view. Never blocks.
    #[must_use]
    pub fn view(&self) -> Arc<GossipView> {
        self.view.load_full()
    }

    /// Whether `node` is a reachable member. Like [`GossipView::is_reachable`], without retaining the view.
    #[must_use]
    pub fn is_reachable(&self, node: NodeId) -> bool {
        self.view.load().is_reachable(node)
    }

    /// The time between two routine updates of a value, such as the load. It grows with the cluster.
    #[must_use]
    pub fn report_interval(&self) -> Duration {
        INTERVAL * self.report_rounds()
    }

    fn report_rounds(&self) -> u32 {
        self.state.lock().membership.report_rounds()
    }

    /// Gossip metrics.
    #[must_use]
    pub fn metrics(&self) -> GossipMetrics {
        self.view.load().metrics(self.stats.snapshot())
    }

    /// The monotonic time used by the state machine.
    pub(super) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Starts a round: advances the heartbeat, updates suspicions, and starts exchanges with the chosen peers.
    fn begin_round<'a>(&'a self, owner: &dyn GossipListener, peers: &Peers) -> Vec<Exchange<'a>> {
        let round = self.stats.begin_round();
        if round.is_multiple_of(self.report_rounds().into()) {
            self.set_measurements(owner.measure());
        }
        // Connection events may have raced, so read the actual state. The lock keeps it from replacing a later event.
        let mut state = self.state.lock();
        let is_connected = |node: &NodeId| peers.get(node).is_some_and(|peer| peer.is_connected());
        let connected: Vec<(NodeId, bool)> =
            self.view.load().nodes().map(|(node, _)| (node, is_connected(&node))).collect();
        let numbers: RoundRandomness = [(); FAN_OUT + 2].map(|()| self.env.random.next_u64());
        let now = self.now();
        state.set_connections(&connected);
        state.membership.tick(now);
        let requests = state.membership.requests(&numbers, now);
        // Probes of the accused find the dead connections, so that idle ones need few pings.
        peers.set_pings_rarely(state.membership.has_neighbours());
        drop(state);
        self.start_exchanges(requests, peers)
    }

    /// Starts exchanges with newly connected members at once, because a starting node needs to learn the time.
    fn exchange_with_new_peers<'a>(&'a self, peers: &Peers) -> Vec<Exchange<'a>> {
        let mut state = self.state.lock();
        let newly_connected = std::mem::take(&mut state.newly_connected);
        let now = self.now();
        let greetings = newly_connected.into_iter().map(|node| (node, state.membership.greeting(node, now))).collect();
        drop(state);
        self.start_exchanges(greetings, peers)
    }

    fn start_exchanges<'a>(&'a self, requests: Vec<(NodeId, GossipMessage)>, peers: &Peers) -> Vec<Exchange<'a>> {
        let exchange = |(node, request): (NodeId, GossipMessage)| {
            Some(Box::pin(self.exchange(peers.get(&node)?, request.encode())) as Exchange<'_>)
        };
        requests.into_iter().filter_map(exchange).collect()
    }

    /// Runs one exchange: sends this node's digest, applies the peer's delta, and sends what the peer is missing.
    async fn exchange(&self, peer: Arc<Peer>, open: Vec<u8>) {
        let asked = self.time.uptime();
        let Some(call) = self.send(&peer, &open) else { return };
        let Ok(frame) = call.await else { return GossipCounters::add(&self.stats.unanswered) };
        let answered = self.time.uptime();
        let (clock, message) = match wire::PeerResponse::decode(&frame) {
            Ok(wire::PeerResponse::Cold { topic: topic::GOSSIP, bytes }) => match bytes.split_first_chunk() {
                Some((clock, bytes)) => (u64::from_le_bytes(*clock), self.decode(bytes)),
                None => return GossipCounters::add(&self.stats.unreadable),
            },
            // The peer cannot or will not gossip now.
            Ok(_) => return GossipCounters::add(&self.stats.unanswered),
            Err(_) => return GossipCounters::add(&self.stats.unreadable),
        };
        let close = match message {
            Some(response) if response.is_response() => self.receive(&response, peer.target().node),
            _ => None,
        };
        self.record_clocks(&peer, clock, frame.header.time, asked, answered);
        if let Some(close) = close {
            // The response is empty, so do not wait for it.
            drop(self.send(&peer, &close.encode()));
        }
    }

    /// Records a sample of the wall clock and cluster time of `peer`, taken between the two given moments.
    fn record_clocks(&self, peer: &Peer, wall_ms: u64, time: Time, asked: Duration, answered: Duration) {
        let Some(node) = peer.target().node else { return };
        let mut state = self.state.lock();
        let reports_time = time > Time::ZERO;
        let is_first = !state.clocks.knows(node);
        let read = ClockReading { wall_ms, time_ms: reports_time.then(|| time.wall_ms()) };
        state.clocks.record(node, read, (asked, answered));
        if is_first {
            self.changed.notify_one();
        }
    }

    /// Whether a majority of the members has confirmed the time.
    #[must_use]
    pub fn knows_time(&self) -> bool {
        self.time.confirmed_ms().is_some()
    }

    /// Whether this node knows the time as well as it can: from a majority of the members, or from all `connected` ones
    /// if they are too few.
    #[must_use]
    pub fn has_clock_samples(&self, connected: &[NodeId]) -> bool {
        let state = self.state.lock();
        let heard = connected.iter().filter(|node| state.clocks.knows(**node)).count();
        self.knows_time() || (heard == connected.len() && !state.is_majority(heard + 1))
    }

    /// Sends a request, if there is a connection with capacity for it.
    fn send(&self, peer: &Peer, bytes: &[u8]) -> Option<peer::PendingCall> {
        let now = Instant::now();
        let epoch = self.state.lock().epoch;
        // The time in a gossip request is never read.
        let terms = CallContext { epoch, time: Time::ZERO, now, deadline: now + REQUEST_TIMEOUT };
        let call = peer.call(&wire::PeerMessage::cold(topic::GOSSIP, bytes), &terms).ok()?;
        self.stats.count_sent(bytes.len());
        Some(call)
    }

    /// Handles a request, or the response of `responder`.
    fn receive(&self, message: &GossipMessage, responder: Option<NodeId>) -> Option<GossipMessage> {
        let mut state = self.state.lock();
        let received = match responder {
            Some(from) => state.membership.receive_response(from, message, self.now()),
            None => state.membership.receive(message, self.now()),
        };
        drop(state);
        if received.changes.iter().any(is_urgent) {
            self.changed.notify_one();
        }
        received.reply
    }

    fn decode(&self, bytes: &[u8]) -> Option<GossipMessage> {
        self.stats.count_received(bytes.len());
        GossipMessage::decode(bytes).ok().or_else(|| self.unreadable())
    }

    fn unreadable<T>(&self) -> Option<T> {
        GossipCounters::add(&self.stats.unreadable);
        None
    }

    fn encode(&self, message: &GossipMessage) -> Vec<u8> {
        let bytes = message.encode();
        self.stats.count_sent(bytes.len());
        bytes
    }

    pub(super) fn set_measurements(&self, measurements: NodeMeasurements) {
        let NodeMeasurements { load, disk, hints, asks_password } = measurements.rounded();
        let values = [
            (Key::LOAD, values::encode(load.as_ref())),
            (Key::DISK, values::encode(disk.as_ref())),
            (Key::HINTS, values::encode(hints.as_ref())),
            (Key::PASSWORD, values::encode(asks_password.as_ref())),
        ];
        for (key, value) in values {
            if let Err(error) = self.set_value(key, &value) {
                tracing::warn!(%error, "cannot gossip a statistic of this node");
            }
        }
    }
}

/// Whether a change must be published before the next round.
fn is_urgent(change: &ValueChange) -> bool {
    [Key::SUSPECTS, Key::EPOCH, Key::CANDIDATE].contains(&change.key)
}
