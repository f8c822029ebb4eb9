//! Best-effort requests to other members that do not depend on the topology, such as wake-ups and script lookups.

use std::marker::PhantomData;
use std::pin::Pin;
use std::time::Duration;

use annulus_base::types::NodeNumber;
use annulus_model::causality::Time;
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout};

use crate::coordinator::Cluster;
use crate::peer::{CallContext, Responsiveness};
use crate::wire::{BODY_LIMIT, Frame, PeerMessage, PeerResponse};

/// For how long after its start a request waits for a connection to a replica.
pub(super) const RECONNECT_WINDOW: Duration = Duration::from_millis(500);
/// How often a caller looks whether the members that it waits for still show signs of life.
pub(super) const LIVENESS_INTERVAL: Duration = Duration::from_millis(50);

/// A little more than a small cluster waits before it pings an idle connection. A large one rarely pings them.
const IDLE_SILENCE: Duration = Duration::from_millis(1100);

type Call = Pin<Box<dyn Future<Output = (NodeNumber, Option<Frame>)> + Send>>;

/// A kind of request and its response, both encoded with postcard.
pub struct Rpc<Request, Response> {
    topic: u8,
    types: PhantomData<fn(Request) -> Response>,
}

impl<Request: Serialize, Response: Serialize + DeserializeOwned> Rpc<Request, Response> {
    /// Declares a request of `topic`.
    #[must_use]
    pub const fn new(topic: u8) -> Self {
        Rpc { topic, types: PhantomData }
    }

    /// Like [`Cluster::ask`]. A malformed response counts as a refusal.
    #[must_use]
    pub fn ask<'a>(self, cluster: &'a Cluster, nodes: &[NodeNumber], request: &Request) -> PeerCalls<'a, Response> {
        self.ask_within(cluster, nodes, request, cluster.options().timeout)
    }

    /// Like [`Rpc::ask`], with `limit` in place of the request timeout.
    #[must_use]
    pub fn ask_within<'a>(
        self,
        cluster: &'a Cluster,
        nodes: &[NodeNumber],
        request: &Request,
        limit: Duration,
    ) -> PeerCalls<'a, Response> {
        let PeerCalls { topic, unanswered, calls, .. } = cluster.ask_within(nodes, self.topic, &encode(request), limit);
        PeerCalls { cluster, topic, decode: |bytes| postcard::from_bytes(bytes).ok(), unanswered, calls }
    }

    /// Encodes the response.
    #[must_use]
    pub fn answer(self, response: &Response) -> PeerMessage {
        PeerMessage::cold_answer(self.topic, &encode(response))
    }
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("encoding into memory cannot fail")
}

/// Requests that were sent. Dropping this discards their answers.
pub struct PeerCalls<'a, Response> {
    cluster: &'a Cluster,
    topic: u8,
    decode: fn(&[u8]) -> Option<Response>,
    unanswered: Vec<NodeNumber>,
    calls: FuturesUnordered<Call>,
}

impl Cluster {
    /// The other members that can be reached and show signs of life.
    #[must_use]
    pub fn responsive_peers(&self) -> Vec<NodeNumber> {
        let view = self.view();
        let nodes = view.topology.members().iter().map(|member| member.number);
        nodes.filter(|node| *node != self.me() && self.is_responsive(*node)).collect()
    }

    /// Whether `node` can be expected to answer: it is this node, or it can be reached and shows signs of life.
    #[must_use]
    pub fn is_responsive(&self, node: NodeNumber) -> bool {
        node == self.me() || self.members().pace_if_reachable(node).is_some_and(|pace| !pace.is_unresponsive())
    }

    /// Pings a member whose connection is idle, so that this node soon notices if it hangs.
    pub(super) fn ping_if_idle(&self, node: NodeNumber, pace: &Responsiveness) {
        if pace.silence > IDLE_SILENCE && pace.ping_overdue.is_zero() {
            let epoch = self.view().topology.epoch();
            let now = Instant::now();
            let terms = CallContext { epoch, time: Time::ZERO, now, deadline: now + self.options().timeout };
            drop(self.members().request(node, &PeerMessage::ping(), &terms));
        }
    }

    /// Sends a cold request to each of `nodes` at once. Those to which it cannot be sent are skipped.
    #[must_use]
    pub fn ask(&self, nodes: &[NodeNumber], topic: u8, payload: &[u8]) -> PeerCalls<'_, Vec<u8>> {
        self.ask_within(nodes, topic, payload, self.options().timeout)
    }

    fn ask_within(&self, nodes: &[NodeNumber], topic: u8, payload: &[u8], limit: Duration) -> PeerCalls<'_, Vec<u8>> {
        let message = PeerMessage::cold(topic, payload);
        let now = Instant::now();
        let terms = CallContext { epoch: self.view().topology.epoch(), time: Time::ZERO, now, deadline: now + limit };
        let mut unanswered = Vec::new();
        let calls = FuturesUnordered::<Call>::new();
        if payload.len() < BODY_LIMIT {
            for node in nodes.iter().copied() {
                if let Ok(response) = self.members().request(node, &message, &terms) {
                    unanswered.push(node);
                    calls.push(Box::pin(async move { (node, response.await.ok()) }));
                }
            }
        }
        PeerCalls { cluster: self, topic, decode: |bytes| Some(bytes.to_vec()), unanswered, calls }
    }
}

/// Returns those of `nodes` that answer a ping. The others count as unresponsive afterwards.
pub(super) async fn ping_all(cluster: &Cluster, nodes: impl Iterator<Item = NodeNumber>) -> Vec<NodeNumber> {
    let ping = async |node| {
        let pace = cluster.members().pace_if_reachable(node).filter(|pace| !pace.is_unresponsive())?;
        let epoch = cluster.view().topology.epoch();
        let now = Instant::now();
        let context = CallContext { epoch, time: Time::ZERO, now, deadline: now + pace.liveness_timeout() };
        let pong = cluster.members().request(node, &PeerMessage::ping(), &context).ok()?;
        pong.await.is_ok().then_some(node)
    };
    join_all(nodes.map(ping)).await.into_iter().flatten().collect()
}

impl<Response> PeerCalls<'_, Response> {
    /// Waits until all members have answered, refused or timed out. Unresponsive members are awaited only for `grace`.
    pub async fn finish(mut self, grace: Duration) {
        let until = Instant::now() + grace;
        while self.next().await.is_some() || !self.calls.is_empty() && Instant::now() < until {}
    }

    /// Waits for the next answer. Returns `None` once all members have answered, refused, timed out or stopped showing
    /// signs of life.
    pub async fn next(&mut self) -> Option<(NodeNumber, Response)> {
        loop {
            let Ok(ended) = timeout(LIVENESS_INTERVAL, self.calls.next()).await else {
                self.unanswered.iter().find(|node| self.cluster.is_responsive(**node))?;
                continue;
            };
            let (node, frame) = ended?;
            self.unanswered.retain(|other| *other != node);
            if let Some(Ok(PeerResponse::Cold { topic, bytes })) = frame.as_ref().map(PeerResponse::decode)
                && topic == self.topic
                && let Some(response) = (self.decode)(bytes)
            {
                return Some((node, response));
            }
        }
    }
}
