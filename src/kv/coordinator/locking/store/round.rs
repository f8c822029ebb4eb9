//! Sends a request to the nodes that store a log, and waits for a quorum. No timer runs out if a majority responds.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{NodeNumber, PartitionId};
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::coordinator::cluster::ClusterStats;
use crate::coordinator::locking::message::{NoAnswer, TxnRequest};
use crate::coordinator::locking::store::message::{PartId, StoreRequest, StoreResponse};
use crate::coordinator::locking::store::votes::{NodeList, Quorum, Votes};
use crate::coordinator::locking::store::{LogAccess, PARALLEL_PARTS};
use crate::coordinator::peer_calls::RECONNECT_WINDOW;
use crate::coordinator::replicated::add_majority_hint;
use crate::replica::{Failure, Sequence, is_voter_log};
use crate::wire::{Blob, PeerMessage};

/// The first pause before a request is sent again, usually because the two nodes were at different epochs.
const RESEND_PAUSE: Duration = Duration::from_millis(2);
/// The longest such pause, and how often a round looks whether the nodes that it waits for have stopped responding.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How many uploads an entry waits for: that of an earlier entry, its own, and one after a restart of the acceptor.
const MAX_UPLOADS: usize = 3;

/// A request, encoded once for all its receivers.
pub(super) struct Call {
    request: StoreRequest,
    message: PeerMessage,
}

impl Call {
    pub(super) fn new(log: PartitionId, request: StoreRequest) -> Call {
        let message = TxnRequest::Store(log, request.clone()).to_message().timed_by_progress();
        let is_part = matches!(request, StoreRequest::PutPart(..));
        Call { message: if is_part { message.in_fragments() } else { message }, request }
    }
}

impl<'a> LogAccess<'a> {
    /// Returns `quorum` if enough of its nodes are reachable.
    pub(super) fn if_reachable(self, quorum: Quorum) -> Result<Quorum, Failure> {
        let mut up = quorum.nodes.clone();
        up.retain(|node| self.cluster.is_reachable(*node));
        for set in &quorum.sets {
            let down: NodeList = set.iter().copied().filter(|node| !up.contains(node)).collect();
            let reachable = set.len() - down.len();
            let need = set.len() / 2 + 1;
            if reachable < need {
                ClusterStats::add(&self.cluster.stats().unavailable, 1);
                let are = if reachable == 1 { "is" } else { "are" };
                let down = self.names(&down);
                let text =
                    format!("write needs {need} of {} replicas, {reachable} {are} reachable ({down} down)", set.len());
                return Err(add_majority_hint(Failure::Unavailable(text.into())));
            }
        }
        Ok(quorum)
    }

    /// Returns once `quorum` has granted `request`. Acceptors are sent the parts of `pieces` that they need for that.
    pub(super) async fn gather(
        self,
        quorum: &Quorum,
        request: StoreRequest,
        pieces: &BTreeMap<u64, Blob>,
    ) -> Result<Votes, Failure> {
        let is_prepare = matches!(request, StoreRequest::Prepare(_));
        let is_write = matches!(request, StoreRequest::Accept(..));
        let call = &Call::new(self.log, request);
        let mut responses = FuturesUnordered::new();
        for &node in &quorum.nodes {
            responses.push(async move { (node, self.deliver(node, call, pieces).await) });
        }
        let mut votes = Votes { pending: quorum.nodes.clone(), ..Votes::default() };
        loop {
            let is_met = quorum.is_met(|node| votes.granted.contains(&node), &votes.suspects);
            if is_met && !(is_write && self.awaits_remote_copy(quorum, &votes)) {
                // A request is repeated under newer epochs, so this node may have learned of a move since the round began.
                if is_voter_log(self.log) {
                    self.check_acceptors(&quorum.sets)?;
                }
                return Ok(votes);
            }
            if is_prepare && votes.is_outbid || !self.may_be_met(quorum, &votes) {
                return Err(self.explain(quorum, &votes));
            }
            let next = match is_met || votes.is_outbid {
                true => timeout(POLL_INTERVAL, responses.next()).await.ok().flatten(),
                false => responses.next().await,
            };
            if let Some((node, response)) = next {
                votes.record(node, response);
            }
        }
    }

    fn awaits_remote_copy(self, quorum: &Quorum, votes: &Votes) -> bool {
        !quorum.remote.iter().any(|node| votes.granted.contains(node))
            && quorum.remote.iter().any(|node| votes.pending.contains(node) && self.cluster.is_responsive(*node))
    }

    /// A deposed executor does not wait for nodes that hang, because its successor knows the outcome.
    fn may_be_met(self, quorum: &Quorum, votes: &Votes) -> bool {
        let is_awaited = |node| votes.pending.contains(&node) && (!votes.is_outbid || self.cluster.is_responsive(node));
        quorum.is_met(|node| votes.granted.contains(&node) || is_awaited(node), &votes.suspects)
    }

    fn explain(self, quorum: &Quorum, votes: &Votes) -> Failure {
        if votes.is_outbid {
            return Failure::Deposed;
        }
        let mut silent = quorum.nodes.clone();
        silent.retain(|node| !votes.granted.contains(node));
        let silent = self.names(&silent);
        if !quorum.is_met(|node| votes.granted.contains(&node), &[]) {
            return Failure::TimedOut(format!("the transaction log has no majority without {silent}").into());
        }
        let suspects = self.names(&votes.suspects);
        let text = format!(
            "the transaction log on {suspects} is quarantined until it has been compared with {silent}; bring {silent} \
             back, or accept the loss of acknowledged writes with RING UNQUARANTINE on {suspects}"
        );
        Failure::Unavailable(text.into())
    }

    fn names(self, nodes: &[NodeNumber]) -> String {
        nodes.iter().map(|node| self.cluster.node_name(*node)).collect::<Vec<_>>().join(", ")
    }

    /// Like [`LogAccess::ask`], but first supplies the parts that an acceptor misses.
    pub(super) async fn deliver(
        self,
        node: NodeNumber,
        call: &Call,
        pieces: &BTreeMap<u64, Blob>,
    ) -> Option<StoreResponse> {
        let mut uploads = 0;
        loop {
            match (self.ask(node, call).await?, &call.request) {
                (StoreResponse::Missing(parts), StoreRequest::Accept(entry, _)) if uploads < MAX_UPLOADS => {
                    self.upload(node, entry.sequence, parts, pieces.clone()).await?;
                }
                (response, _) => return Some(response),
            }
            uploads += 1;
        }
    }

    /// Sends `parts` to `node`, or waits for an upload in progress. The task outlives the round, so that a slow acceptor
    /// gets each part once.
    fn upload(
        self,
        node: NodeNumber,
        sequence: Sequence,
        parts: Vec<PartId>,
        pieces: BTreeMap<u64, Blob>,
    ) -> BoxFuture<'a, Option<()>> {
        let mutex = Arc::clone(self.voter_log().uploads.lock().entry(node).or_default());
        Box::pin(async move {
            let Ok(guard) = Arc::clone(&mutex).try_lock_owned() else {
                drop(mutex.lock().await);
                return Some(());
            };
            let txns = self.txns.owned();
            let queue = self.queue.cloned();
            let log = self.log;
            let task = self.cluster.background().spawn(async move {
                let _guard = guard;
                let access = txns.log_access(log, queue.as_ref());
                for some in parts.chunks(PARALLEL_PARTS) {
                    let sent = join_all(some.iter().map(|id| access.send_part(node, sequence, *id, &pieces)));
                    sent.await.into_iter().collect::<Option<()>>()?;
                }
                Some(())
            });
            task.await.ok()?
        })
    }

    async fn send_part(
        self,
        node: NodeNumber,
        sequence: Sequence,
        id: PartId,
        pieces: &BTreeMap<u64, Blob>,
    ) -> Option<()> {
        let call = Call::new(self.log, StoreRequest::PutPart(sequence, id, id.bytes_in(pieces)?.into()));
        matches!(self.ask(node, &call).await?, StoreResponse::Done).then_some(())
    }

    /// Returns `None` if a request timeout has passed, since `begun` or since a write stall last made progress.
    async fn ask_locally(self, request: &StoreRequest, mut begun: Instant) -> Option<Result<StoreResponse, Failure>> {
        let mut response = pin!(self.respond(request));
        loop {
            match timeout_at(begun + self.cluster.options().timeout, &mut response).await {
                Ok(response) => return Some(response),
                Err(_) => begun = self.cluster.stall_progress().filter(|progress| *progress > begun)?,
            }
        }
    }

    /// Sends `call` to `node`, which may be this one, until it responds or one request timeout has passed without progress.
    pub(super) async fn ask(self, node: NodeNumber, call: &Call) -> Option<StoreResponse> {
        let mut begun = Instant::now();
        let mut pause = RESEND_PAUSE;
        loop {
            let limit = self.cluster.options().timeout.checked_sub(begun.elapsed())?;
            let response = if node == self.cluster.me() {
                self.ask_locally(&call.request, begun).await?.ok()
            } else if self.cluster.is_reachable(node) {
                let answer = self.txns.call_txn(node, self.cluster.epoch(), limit, &call.message).await;
                match answer.and_then(|bytes| postcard::from_bytes(&bytes).map_err(|_| NoAnswer::Unknown)) {
                    // Its connection is open, so it has timed out, whatever else is being transferred.
                    Err(NoAnswer::Unknown) if self.cluster.is_reachable(node) => return None,
                    answer => answer.ok(),
                }
            } else if begun.elapsed() < RECONNECT_WINDOW {
                None
            } else {
                return None;
            };
            if let Some(StoreResponse::Outbid(ballot)) = &response {
                self.txns.observe_log_ballot(self.log, *ballot);
            }
            if response.is_some() {
                return response;
            }
            if self.cluster.members().pace(node).is_transferring() {
                begun = Instant::now();
            }
            sleep(pause).await;
            pause = POLL_INTERVAL.min(2 * pause);
        }
    }
}
