//! Broadcasts to all other members, for pub/sub: messages for their clients, and queries about their subscribers.
//!
//! A member that is unreachable or does not answer within its usual time is skipped.

use std::collections::BTreeMap;

use annulus_base::codec::put_item;
use annulus_base::types::{Lsn, NodeNumber, Span};
use annulus_model::causality::Time;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};

use crate::coordinator::{Batch, Cluster, Coordinator, PendingResponse};
use crate::peer::CallContext;
use crate::replica::{Answer, Failure, Operand, Outcome, WriteTraces};
use crate::thresholds::Threshold;
use crate::wire::{self, BODY_LIMIT, PeerMessage, topic};

/// What one transaction publishes when it commits.
pub struct TxnMessages {
    /// The request to the other members for each message.
    pub requests: Vec<Vec<u8>>,
    /// Serves such a request on this node.
    pub deliver: DeliverFn,
    /// Encoded keyspace events for this node's change feed.
    pub events: Vec<u8>,
    /// Keeps later events waiting for them.
    pub hold: WriteTraces,
}

type DeliverFn = Box<dyn Fn(&[u8]) + Send + Sync>;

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

impl Coordinator {
    /// Delivers the messages of `transactions` on all members, in order, and waits until the responsive ones have them.
    pub async fn publish(&self, transactions: Vec<TxnMessages>) {
        let Some(cluster) = self.cluster().filter(|_| !transactions.is_empty()) else { return };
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

    /// Sends `read` to all other members. The outcome is a list with one item per answer.
    pub(super) async fn scatter_gather(&self, batch: &mut Batch, input: &[u8], read: Operand) {
        let mut answers = Vec::new();
        if batch.operand(read, input).len() >= BODY_LIMIT {
            return batch.fail_operation(Failure::Refused("too much data to send to other nodes at once".into()));
        }
        if let Some(cluster) = self.cluster() {
            let message = PeerMessage::cold(topic::BROADCAST, batch.operand(read, input));
            let terms = self.broadcast_terms(cluster);
            let ask = |node| cluster.members().request(node, &message, &terms).ok();
            let mut asked: FuturesUnordered<_> = reachable_peers(cluster).filter_map(ask).collect();
            while let Ok(Some(answer)) = timeout_at(terms.deadline, asked.next()).await {
                let Ok(frame) = answer else { continue };
                if let Ok(wire::PeerResponse::Cold { topic: topic::BROADCAST, bytes }) =
                    wire::PeerResponse::decode(&frame)
                {
                    put_item(&mut answers, bytes);
                }
            }
        }
        let start = batch.arena.len();
        batch.arena.extend_from_slice(&answers);
        // The outcome depends on no local data.
        batch.finish_operation(Outcome::Changed(Answer::List(Span::new(start, answers.len()))), Lsn(0));
    }

    fn broadcast_terms(&self, cluster: &Cluster) -> CallContext {
        let now = Instant::now();
        let timeout = reachable_peers(cluster)
            .filter_map(|node| cluster.members().pace_if_reachable(node))
            .map(|pace| pace.liveness_timeout());
        let timeout = timeout.max().unwrap_or_default().min(cluster.options().timeout);
        let time = if cluster.trusts_clock() { self.replica.clock().hlc_now() } else { Time::ZERO };
        CallContext { epoch: cluster.view().topology.epoch(), time, now, deadline: now + timeout }
    }
}

fn reachable_peers(cluster: &Cluster) -> impl Iterator<Item = NodeNumber> {
    let view = cluster.view();
    let numbers: Vec<NodeNumber> = view.topology.members().iter().map(|member| member.number).collect();
    numbers.into_iter().filter(|node| *node != cluster.me() && cluster.members().is_reachable(*node))
}
