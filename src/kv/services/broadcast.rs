//! Broadcasts to all other members, for pub/sub: messages for their clients, and queries about their subscribers.
//!
//! A member that is unreachable is skipped. One that is silent gets its requests, in order, but is not awaited for long.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_base::codec::put_item;
use annulus_base::types::NodeNumber;
use annulus_model::causality::Time;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout, timeout_at};

use crate::coordinator::{BroadcastKind, Broadcaster, Cluster, PendingResponse, TIMER_RESOLUTION, TxnMessages};
use crate::peer::CallContext;
use crate::replica::Replica;
use crate::thresholds::Threshold;
use crate::wire::{self, BODY_LIMIT, Frame, PeerMessage, topic};

/// What a request takes of a window beside its bytes, so that a window of short ones fits into a peer's queue too.
const REQUEST_BYTES: usize = 256;

/// Messages that are sent without a wait. All those of a large transaction would overflow the queues to other members.
struct Window {
    context: CallContext,
    bytes: usize,
    /// A member serves these requests in order, so its last answer confirms all.
    last_answers: BTreeMap<NodeNumber, PendingResponse>,
}

impl Window {
    fn new(context: CallContext) -> Window {
        Window { context, bytes: 0, last_answers: BTreeMap::new() }
    }

    fn send(&mut self, cluster: &Cluster, request: &[u8]) {
        self.bytes += request.len() + REQUEST_BYTES;
        if request.len() >= BODY_LIMIT {
            return;
        }
        let message = PeerMessage::cold(topic::BROADCAST, request);
        for node in reachable_peers(cluster) {
            match cluster.members().request(node, &message, &self.context) {
                Ok(answer) => drop(self.last_answers.insert(node, answer)),
                Err(error) => tracing::debug!(%error, node = node.0, "dropped a pub/sub message for another node"),
            }
        }
    }

    /// Waits for the responsive members, except for `slow_nodes`, and adds to those the ones that do not answer in time.
    async fn await_answers(self, cluster: &Cluster, slow_nodes: &mut Vec<NodeNumber>) {
        for (node, answer) in self.last_answers {
            let is_awaited = cluster.is_responsive(node) && !slow_nodes.contains(&node);
            if is_awaited && !matches!(timeout_at(self.context.deadline, answer).await, Ok(Ok(_))) {
                slow_nodes.push(node);
            }
        }
    }
}

/// Sends this node's broadcasts. The frontend answers those of other members.
pub struct Broadcasts {
    replica: Arc<Replica>,
    cluster: Arc<Cluster>,
}

impl Broadcaster for Broadcasts {
    fn publish(&self, transactions: Vec<TxnMessages>) -> BoxFuture<'_, ()> {
        Box::pin(self.send_messages(transactions))
    }

    fn ask_all<'a>(&'a self, kind: BroadcastKind, request: &'a [u8]) -> BoxFuture<'a, Vec<u8>> {
        Box::pin(self.gather_answers(kind, request))
    }
}

impl Broadcasts {
    /// Broadcasts to the members of `cluster`.
    #[must_use]
    pub fn new(replica: Arc<Replica>, cluster: Arc<Cluster>) -> Self {
        Broadcasts { replica, cluster }
    }

    async fn send_messages(&self, transactions: Vec<TxnMessages>) {
        let cluster = &*self.cluster;
        let mut messages = Vec::with_capacity(transactions.len());
        for TxnMessages { requests, deliver, events, hold } in transactions {
            self.replica.changes().append_events(&events);
            drop(hold);
            messages.push((requests, deliver));
        }
        let mut window = Window::new(self.broadcast_terms(cluster));
        let mut slow_nodes = Vec::new();
        for (requests, deliver) in messages {
            for request in requests {
                if window.bytes >= Threshold::FrameBytes.get() {
                    window.await_answers(cluster, &mut slow_nodes).await;
                    yield_now().await;
                    window = Window::new(self.broadcast_terms(cluster));
                }
                deliver(&request);
                window.send(cluster, &request);
            }
        }
        window.await_answers(cluster, &mut slow_nodes).await;
    }

    async fn gather_answers(&self, kind: BroadcastKind, request: &[u8]) -> Vec<u8> {
        let cluster = &*self.cluster;
        let mut answers = Vec::new();
        let message = PeerMessage::cold(topic::BROADCAST, request);
        let terms = self.broadcast_terms(cluster);
        // A member is silent while it receives a long message.
        let is_brief = kind == BroadcastKind::Message && request.len() <= Threshold::FrameBytes.get();
        let ask = |node| {
            let answer = cluster.members().request(node, &message, &terms).ok()?;
            cluster.is_responsive(node).then_some(async move {
                if is_brief { await_unless_silent(cluster, node, answer).await } else { answer.await.ok() }
            })
        };
        let mut asked: FuturesUnordered<_> = reachable_peers(cluster).filter_map(ask).collect();
        while let Ok(Some(answer)) = timeout_at(terms.deadline, asked.next()).await {
            let Some(frame) = answer else { continue };
            if let Ok(wire::PeerResponse::Cold { topic: topic::BROADCAST, bytes }) = wire::PeerResponse::decode(&frame)
            {
                put_item(&mut answers, bytes);
            }
        }
        answers
    }

    fn broadcast_terms(&self, cluster: &Cluster) -> CallContext {
        let now = Instant::now();
        let timeout = reachable_peers(cluster)
            .filter_map(|node| cluster.members().pace_if_reachable(node))
            .map(|pace| pace.response_timeout());
        let timeout = timeout.max().unwrap_or_default().min(cluster.options().timeout);
        let time = if cluster.trusts_clock() { self.replica.clock().hlc_now() } else { Time::ZERO };
        CallContext { epoch: cluster.view().topology.epoch(), time, now, deadline: now + timeout }
    }
}

/// Waits for `answer` until `node` has sent nothing for twice the time after which it counts as stalled.
async fn await_unless_silent(cluster: &Cluster, node: NodeNumber, mut answer: PendingResponse) -> Option<Frame> {
    let begun = Instant::now();
    loop {
        let pace = cluster.members().pace(node);
        if pace.median.is_none() || pace.is_transferring() {
            return answer.await.ok();
        }
        let left = (2 * pace.stall_timeout()).saturating_sub(pace.silence.min(begun.elapsed()));
        // If this process was the one that paused, the last wait lets it read the answer.
        match timeout(left.max(TIMER_RESOLUTION), &mut answer).await {
            Ok(answer) => return answer.ok(),
            Err(_) if left.is_zero() => return None,
            Err(_) => {}
        }
    }
}

fn reachable_peers(cluster: &Cluster) -> impl Iterator<Item = NodeNumber> {
    let view = cluster.view();
    let numbers: Vec<NodeNumber> = view.topology.members().iter().map(|member| member.number).collect();
    numbers.into_iter().filter(|node| *node != cluster.me() && cluster.members().is_reachable(*node))
}
