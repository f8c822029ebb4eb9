//! Tracks a batch's in-flight requests to replicas. Requests that become due together go to each member in at most one
//! message at a time.

use std::future::poll_fn;
use std::task::Poll;

use annulus_base::types::{Database, Epoch, NodeNumber};
use annulus_model::causality::Time;
use annulus_model::quorum::ResponseForm;
use smallvec::SmallVec;
use tokio::time::Instant;

use crate::coordinator::cluster::{Cluster, PendingResponse};
use crate::peer::{CallContext, CallError};
use crate::thresholds::Threshold;
use crate::wire::{
    Frame, ITEMS_LIMIT, MessageBuilder, MessageItems, MessageKind, PeerMessage, PeerResponse, ReadAnswer,
    RefusalReason, WriteAnswer, first_database,
};

/// A request to one replica for one job of the batch. It becomes one item of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReplicaRequest {
    pub(super) node: NodeNumber,
    /// The index of the read or write that the answer belongs to.
    pub(super) job: usize,
    pub(super) op: ReplicaOp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReplicaOp {
    /// Read the job's cell.
    Read(ResponseForm),
    /// Merge the job's record.
    Write,
    /// Merge the job's record, and relay it to the other replicas in the same data centre.
    Relay,
}

/// Requests to several replicas.
pub(super) type ReplicaRequests = SmallVec<ReplicaRequest, 4>;

/// A message in flight.
pub(super) struct SentMessage {
    pub(super) node: NodeNumber,
    pub(super) requests: ReplicaRequests,
    pub(super) sent_at: Instant,
    /// How many of its requests have been hedged because it is unanswered.
    pub(super) hedged: usize,
    epoch: Epoch,
    /// The epoch that the message carries; see `coordinator/epochs.rs`.
    sent_epoch: Epoch,
    answering: PendingResponse,
}

/// A message that was answered or has failed.
pub(super) struct CompletedMessage {
    pub(super) node: NodeNumber,
    pub(super) requests: ReplicaRequests,
    /// The epoch in which it was sent.
    epoch: Epoch,
    /// Whether the answer came from another epoch.
    has_epoch_mismatch: bool,
    /// Whether it was not sent because the connection's queue is full.
    pub(super) is_queue_full: bool,
    /// The answer, or `None` if the request failed.
    pub(super) frame: Option<Frame>,
}

/// A replica's decoded response.
pub(super) enum ReplicaResponse<'a> {
    /// The replica's clock, and its answer to each read.
    Read(Time, MessageItems<'a, ReadAnswer<'a>>),
    /// The result of each write.
    Write(MessageItems<'a, WriteAnswer<'a>>),
    /// The replica uses another topology, which is included if it is newer. The request has to be sent again.
    EpochMismatch(&'a [u8]),
    /// No usable answer.
    Failed,
    /// The response to a request from an older epoch, which has since been sent again.
    Stale,
}

impl CompletedMessage {
    /// Whether it has failed for lack of a connection or of room, so that it is worth sending again.
    pub(super) fn may_be_repeated(&self) -> bool {
        self.frame.as_ref().is_none_or(|frame| {
            matches!(PeerResponse::decode(frame), Ok(PeerResponse::Refused(it)) if it.refusal.reason == RefusalReason::Busy)
        })
    }

    /// Decodes the response for a round that is now in `epoch`.
    pub(super) fn response(&self, epoch: Epoch) -> ReplicaResponse<'_> {
        if self.epoch != epoch {
            return ReplicaResponse::Stale;
        }
        let Some(frame) = &self.frame else { return ReplicaResponse::Failed };
        match PeerResponse::decode(frame) {
            Ok(PeerResponse::Refused(refused))
                if self.has_epoch_mismatch || refused.refusal.reason == RefusalReason::OtherEpoch =>
            {
                ReplicaResponse::EpochMismatch(refused.payload)
            }
            Ok(_) if self.has_epoch_mismatch => ReplicaResponse::EpochMismatch(&[]),
            Ok(PeerResponse::Read(items)) if items.len() == self.requests.len() => {
                ReplicaResponse::Read(frame.header.time, items)
            }
            Ok(PeerResponse::Write(items)) if items.len() == self.requests.len() => ReplicaResponse::Write(items),
            _ => ReplicaResponse::Failed,
        }
    }
}

/// The in-flight requests of one batch.
pub(super) struct InFlight<'a> {
    cluster: &'a Cluster,
    pub(super) terms: CallContext,
    /// Whether the requests belong to several callers, so that replicas refuse those for locked keys.
    pub(super) is_shared: bool,
    /// Whether members may not know the topology yet, and none has refused an older epoch so far.
    has_recent_topology: bool,
    sent: Vec<SentMessage>,
    /// Messages that could not be sent.
    unsent: Vec<CompletedMessage>,
}

impl<'a> InFlight<'a> {
    pub(super) fn new(cluster: &'a Cluster, terms: CallContext) -> Self {
        InFlight {
            cluster,
            terms,
            is_shared: false,
            has_recent_topology: cluster.topology_is_recent(terms.now),
            sent: Vec::new(),
            unsent: Vec::new(),
        }
    }

    /// Sends requests in as few messages as possible; `put` encodes each one. Identical messages to several members are
    /// encoded once.
    pub(super) fn send(&mut self, mut requests: ReplicaRequests, put: impl Fn(ReplicaRequest, &mut MessageBuilder)) {
        requests.sort_by_key(|request| (request.node, request.op.kind() as u8));
        let sent_at = Instant::now();
        let mut before: &[ReplicaRequest] = &[];
        let mut encoded = Vec::new();
        for group in requests.chunk_by(|one, next| one.node == next.node && one.op.kind() == next.op.kind()) {
            let is_same = group.iter().map(ReplicaRequest::content).eq(before.iter().map(ReplicaRequest::content));
            if !is_same {
                (before, encoded) = (group, encode_messages(group, self.is_shared, &put));
            }
            let mut rest = group;
            for (count, message) in &encoded {
                let requests;
                (requests, rest) = rest.split_at(*count);
                self.dispatch(message, requests, sent_at);
            }
        }
    }

    /// Sends one message to one member.
    fn dispatch(&mut self, message: &PeerMessage, requests: &[ReplicaRequest], sent_at: Instant) {
        let node = requests[0].node;
        let epoch = self.terms.epoch;
        let requests = ReplicaRequests::from(requests);
        let sent_epoch = if self.has_recent_topology { self.cluster.epoch_to_send(message, epoch) } else { epoch };
        // A replica learns from the time left whether a read starves. Other messages keep a whole timeout without progress.
        let now = if message.is_timed_by_progress() { self.terms.now } else { sent_at };
        match self.cluster.members().request(node, message, &CallContext { epoch: sent_epoch, now, ..self.terms }) {
            Ok(answering) => {
                self.sent.push(SentMessage { node, requests, sent_at, hedged: 0, epoch, sent_epoch, answering })
            }
            Err(error) => {
                let has_epoch_mismatch = false;
                let is_queue_full = matches!(error, CallError::Overloaded);
                self.unsent.push(CompletedMessage {
                    node,
                    requests,
                    epoch,
                    has_epoch_mismatch,
                    is_queue_full,
                    frame: None,
                })
            }
        }
    }

    /// Returns the next answered or failed message. Returns `None` at `until` or, without it, if nothing is in flight.
    /// Requests time out by themselves, so that needs no timer here.
    pub(super) async fn next_completed(&mut self, until: Option<Instant>) -> Option<CompletedMessage> {
        if let Some(lost) = self.unsent.pop() {
            return Some(lost);
        }
        let completed = match until {
            Some(until) => tokio::time::timeout_at(until, next_completed_of(&mut self.sent)).await.ok(),
            None if self.sent.is_empty() => None,
            None => Some(next_completed_of(&mut self.sent).await),
        };
        self.has_recent_topology &= !completed.as_ref().is_some_and(|completed| completed.has_epoch_mismatch);
        completed
    }

    /// The messages in flight, oldest first.
    pub(super) fn sent(&self) -> &[SentMessage] {
        &self.sent
    }

    /// The messages in flight, for recording hedges.
    pub(super) fn sent_mut(&mut self) -> &mut [SentMessage] {
        &mut self.sent
    }

    /// Returns the messages that are still in flight when the round ends.
    pub(super) fn into_sent(self) -> Vec<SentMessage> {
        self.sent
    }
}

/// Removes and returns the next message of `sent` that completes. Never resolves if `sent` is empty.
pub(super) async fn next_completed_of(sent: &mut Vec<SentMessage>) -> CompletedMessage {
    poll_fn(|context| {
        for index in 0..sent.len() {
            if let Poll::Ready(result) = sent[index].answering.as_mut().poll(context) {
                let SentMessage { node, requests, epoch, sent_epoch, .. } = sent.remove(index);
                let has_epoch_mismatch = result.as_ref().is_ok_and(|frame| frame.header.epoch != sent_epoch);
                let is_queue_full = false;
                let frame = result.ok();
                return Poll::Ready(CompletedMessage {
                    node,
                    requests,
                    epoch,
                    has_epoch_mismatch,
                    is_queue_full,
                    frame,
                });
            }
        }
        Poll::Pending
    })
    .await
}

/// Encodes requests of one kind into messages, each with its number of requests.
fn encode_messages(
    requests: &[ReplicaRequest],
    is_shared: bool,
    put: &impl Fn(ReplicaRequest, &mut MessageBuilder),
) -> Vec<(usize, PeerMessage)> {
    let mut messages = Vec::with_capacity(1);
    let mut batch: Option<MessageBuilder> = None;
    for request in requests {
        let message = batch.get_or_insert_with(|| MessageBuilder::new(request.op.kind()));
        message.set_shared(is_shared);
        put(*request, message);
        if message.count() >= ITEMS_LIMIT || message.body_bytes() >= Threshold::FrameBytes.get() {
            messages.extend(batch.take().map(finish_message));
        }
    }
    messages.extend(batch.map(finish_message));
    messages
}

/// Returns the message with its number of requests.
fn finish_message(builder: MessageBuilder) -> (usize, PeerMessage) {
    let count = builder.count();
    let message = builder.finish();
    // After a timeout, a hint would repeat a write, and the next executor the read of a log. They would take as long.
    let is_repeated = message.kind() == MessageKind::Write
        || first_database(message.kind(), message.body()) == Some(Database::TXN_LOGS);
    (count, if is_repeated { message.timed_by_progress() } else { message })
}

impl ReplicaRequest {
    /// The request without its destination.
    fn content(&self) -> (usize, ReplicaOp) {
        (self.job, self.op)
    }
}

impl ReplicaOp {
    /// The kind of message that carries this request.
    fn kind(self) -> MessageKind {
        match self {
            ReplicaOp::Read(_) => MessageKind::Read,
            ReplicaOp::Write | ReplicaOp::Relay => MessageKind::Write,
        }
    }
}
