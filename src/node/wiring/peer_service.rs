//! Handles requests from peers: authorises each one and dispatches it, by kind and topic, to the responsible module.
//!
//! Invariant: authorisation is decided here, separately for every request, because a member may be removed while its
//! connection stays open.
//!
//! | request | node without a cluster | non-member of this cluster | member |
//! | --- | --- | --- | --- |
//! | join, under its own id | yes | yes | yes |
//! | a newer topology | no | yes: it learns that it was removed | yes |
//! | votes on the next topology; gossip; broadcasts, wake-ups, scripts | no | no | yes |
//! | records, keys, commands, anti-entropy | no | no | yes, with the same topology; for records and commands, the same replica lists suffice |
//!
//! A node without a cluster has proved only the join secret, which on loopback means nothing at all.

use std::sync::Arc;

use annulus_base::types::{Epoch, NodeId, NodeNumber};
use annulus_frontend::command::{ClusterPause, Services, answer_feed_request, encode_piece};
use annulus_frontend::server::ForwardedService;
use annulus_kv::coordinator::MemberService;
use annulus_kv::gossip::Gossip;
use annulus_kv::peer::{
    IncomingRequest, PeerService, Peers, RemoteNode, RequestClass, ResponseFuture, ServiceResponse,
};
use annulus_kv::repair::AntiEntropyService;
use annulus_kv::replica::Replica;
use annulus_kv::services::{AckCounter, Evictor, Wakeups};
use annulus_kv::topology::{Agreement, TopologyRequest, TopologyResponse};
use annulus_kv::wire::topic::{self, Access};
use annulus_kv::wire::{Frame, MessageKind, PeerMessage, PeerRequest as Asked, Refusal, RefusalReason, RefusedFrame};
use annulus_model::causality::Time;
use annulus_model::paxos::Decided;
use tokio::time::Instant;

use crate::rejoin;
use crate::wiring::departure;

/// The node's handler for peer requests.
pub(crate) struct NodeService {
    pub(crate) me: NodeId,
    pub(crate) agreement: Arc<Agreement>,
    pub(crate) gossip: Arc<Gossip>,
    pub(crate) peers: Arc<Peers>,
    /// Supplies the clock reading in every reply.
    pub(crate) replica: Arc<Replica>,
    /// Serves record reads and writes from other members. `None` on a standalone node.
    pub(crate) records: Option<MemberService>,
    /// Serves anti-entropy requests.
    pub(crate) anti_entropy: AntiEntropyService,
    /// Serves commands forwarded by other members.
    pub(crate) commands: ForwardedService,
    /// Serves wake-ups and shared scripts.
    pub(crate) services: Arc<Services>,
}

impl PeerService for NodeService {
    fn admit(&self, from: &RemoteNode) -> Result<(), String> {
        // A removed node is still admitted, so that it can fetch the topology that records its removal.
        if from.cluster.is_some() && !self.agreement.current().topology().was_removed(from.node) {
            self.peers.on_inbound(from);
        }
        Ok(())
    }

    fn prefetch(&self, from: &RemoteNode, requests: &[Frame]) {
        if let Some(records) = self.records.as_ref().filter(|_| from.cluster.is_some()) {
            records.prefetch(requests);
        }
    }

    fn classify(&self, request: &Frame) -> RequestClass {
        MemberService::classify(request)
    }

    fn stall_progress(&self) -> Option<Instant> {
        self.services.coordinator.cluster()?.stall_progress()
    }

    fn serve(&self, request: IncomingRequest) -> ResponseFuture<'_> {
        Box::pin(async move {
            let message = self.dispatch(&request).await;
            ServiceResponse { time: self.reply_time(&message), message, epoch: self.epoch_for(&request) }
        })
    }
}

/// The futures of rare requests are boxed, so that they do not enlarge the future of every request.
impl NodeService {
    async fn dispatch(&self, request: &IncomingRequest) -> PeerMessage {
        if matches!(
            request.frame.header.kind,
            MessageKind::Read | MessageKind::Write | MessageKind::Forward | MessageKind::Page | MessageKind::Count
        ) {
            // The handlers of these kinds validate the bytes themselves.
            return match self.check_access(request) {
                Some(refusal) => refusal,
                None => self.serve_records(request).await,
            };
        }
        let (topic, bytes) = match Asked::decode(&request.frame) {
            Ok(Asked::Cold { topic, bytes }) => (topic, bytes),
            Ok(Asked::Ping) => return PeerMessage::pong(),
            Ok(_) => return refused(RefusalReason::Malformed, "unexpected message type"),
            Err(error) => return refused(RefusalReason::Malformed, &error.to_string()),
        };
        let Some((access, name)) = topic::describe(topic) else { return refused_topic(topic) };
        let refusal = match access {
            Access::PerRequest => None,
            Access::Member => (!self.is_member(&request.from)).then(refused_non_member),
            Access::Hidden => (!self.is_member(&request.from)).then(|| refused_topic(topic)),
            Access::SameTopology => self.check_access(request),
        };
        if let Some(refusal) = refusal {
            return refusal;
        }
        let answer = self.serve_topic(request, topic, bytes).await;
        answer.unwrap_or_else(|| refused(RefusalReason::Malformed, &format!("malformed {name}")))
    }

    /// Answers a cold request that its sender may make. Returns `None` if it is malformed.
    async fn serve_topic(&self, request: &IncomingRequest, topic: u8, bytes: &[u8]) -> Option<PeerMessage> {
        let coordinator = &self.services.coordinator;
        let from = &request.from;
        match topic {
            topic::TOPOLOGY => Some(Box::pin(self.serve_topology(from, TopologyRequest::decode(bytes)?)).await),
            topic::GOSSIP => self.gossip.handle_request(bytes),
            topic::ANTI_ENTROPY => Some(match self.member_and_locality(from.node) {
                Some((node, is_local_dc)) => Box::pin(self.anti_entropy.answer(node, is_local_dc, bytes)).await,
                None => refused_non_member(),
            }),
            topic::IMAGE => {
                let (node, _) = self.member_and_locality(from.node)?;
                Box::pin(self.anti_entropy.answer_image_request(node, bytes)).await
            }
            topic::BROADCAST => self.commands.answer_broadcast(bytes),
            topic::LEADER | topic::TXN => Some(self.serve_records(request).await),
            topic::WAKEUP => Box::pin(Wakeups::new(coordinator)?.serve(from.node, bytes)).await,
            topic::SCRIPT => self.services.shared_scripts.answer(bytes),
            topic::BACKUP => Box::pin(self.services.backups.serve(bytes, encode_piece)).await,
            topic::EVICTION => Box::pin(Evictor::new(coordinator).serve(bytes)).await,
            topic::ACKS => Box::pin(AckCounter::new(coordinator)?.serve(bytes)).await,
            topic::CONTROL if bytes == departure::STOPPING => {
                Some(Box::pin(departure::answer(&self.peers, coordinator.cluster().map(Arc::as_ref), request)).await)
            }
            topic::CONTROL => Box::pin(ClusterPause::new(&self.services).answer(bytes)).await,
            topic::FEED => answer_feed_request(&self.services, from.node, bytes),
            topic::DIAGNOSTICS => self.services.answer_diagnostics(bytes),
            topic::WATCH => self.services.watches.serve(bytes),
            topic::SCRUB => self.services.scrubber.serve(from.node, bytes).await,
            topic::CHECK if bytes.is_empty() => Some(self.services.answer_check()),
            topic::CHECK => Box::pin(self.services.answer_probe(bytes)).await,
            _ => Some(refused_topic(topic)),
        }
    }

    async fn serve_records(&self, request: &IncomingRequest) -> PeerMessage {
        let Some(records) = &self.records else {
            return refused(RefusalReason::NotMember, "this node does not serve replica requests");
        };
        if let Some(answer) = records.serve(&request.frame).await {
            return answer;
        }
        let answer = self.commands.serve(request).await;
        answer.unwrap_or_else(|| refused(RefusalReason::Malformed, "neither a replica request nor a forwarded command"))
    }

    async fn serve_topology(&self, from: &RemoteNode, asked: TopologyRequest) -> PeerMessage {
        let may_ask = match &asked {
            TopologyRequest::Join(application) | TopologyRequest::JoinInDc(application) => {
                application.candidate.id == from.node
            }
            TopologyRequest::CopiesPages => true,
            // Any node of this cluster may learn a topology that is already decided.
            TopologyRequest::Vote(vote) if vote.instance() > self.agreement.current().epoch() => self.is_member(from),
            TopologyRequest::Vote(_)
            | TopologyRequest::Decided(_)
            | TopologyRequest::Newer(_)
            | TopologyRequest::Drained(_) => from.cluster.is_some(),
        };
        if !may_ask {
            return refused_non_member();
        }
        if let TopologyRequest::Join(application) = &asked
            && let topology = self.agreement.current().topology()
            && from.cluster.is_some()
            && topology.was_removed(from.node)
        {
            return TopologyResponse::Join(rejoin::answer_former_member(
                &self.gossip,
                &topology,
                &application.candidate.dc,
            ))
            .message();
        }
        match self.agreement.handle(from.node, asked).await {
            Ok(answer) => answer.message(),
            Err(error) => {
                let name = self.agreement.current().topology().member_by_id(from.node).map(|it| it.name.clone());
                tracing::error!(%error, name, peer = %from.node, "a peer's topology request failed");
                refused(RefusalReason::Failed, &error.to_string())
            }
        }
    }

    /// Returns the time for a reply's header. This is the local clock, except for two requests that ask for a specific
    /// time.
    fn reply_time(&self, answer: &PeerMessage) -> Time {
        match (answer.kind(), answer.body()) {
            (MessageKind::ColdAnswer, [topic::GOSSIP, ..]) => {
                self.replica.clock().time_source().confirmed_ms().map_or(Time::ZERO, Time::from_ms)
            }
            // An empty read comes from a flush, which needs the greatest timestamp that it must exceed.
            (MessageKind::ReadAnswer, [0, 0]) => self.replica.max_dot_time(),
            _ => self.replica.clock().hlc_now(),
        }
    }

    /// Returns this node's current epoch. The coordinator's epoch takes precedence: the coordinator adopts a topology
    /// before it is published, and from then on nothing may run under an older epoch.
    fn epoch(&self) -> Epoch {
        self.records.as_ref().map_or_else(|| self.agreement.current().epoch(), MemberService::epoch)
    }

    /// Returns the epoch for a reply: that of the request, if the current topology has changed nothing that the request
    /// concerns.
    fn epoch_for(&self, request: &IncomingRequest) -> Epoch {
        let (theirs, own) = (request.frame.header.epoch, self.epoch());
        if theirs < own && self.is_epoch_compatible(request) { theirs } else { own }
    }

    fn is_epoch_compatible(&self, request: &IncomingRequest) -> bool {
        self.records.as_ref().is_some_and(|records| records.is_epoch_compatible(&request.frame))
    }

    /// Returns whether `from` has proved this cluster's secret and is a member of the current topology.
    fn is_member(&self, from: &RemoteNode) -> bool {
        let is_member = || match &self.records {
            Some(records) => records.is_member(from.node),
            None => self.agreement.current().topology().is_member(from.node),
        };
        from.cluster.is_some() && is_member()
    }

    /// Returns the number of the member `id`, and whether it is in this node's data centre.
    fn member_and_locality(&self, id: NodeId) -> Option<(NodeNumber, bool)> {
        let topology = self.agreement.current().topology();
        let number = topology.member_by_id(id)?.number;
        Some((number, topology.member_by_id(self.me).is_some_and(|me| topology.in_same_dc(me.number, number))))
    }

    /// Returns a refusal if a record request comes from a non-member or uses another topology. The epoch is checked
    /// first, because two nodes agree on membership only under the same topology.
    fn check_access(&self, request: &IncomingRequest) -> Option<PeerMessage> {
        if request.from.cluster.is_none() {
            return Some(refused_non_member());
        }
        self.check_epoch(request).or_else(|| (!self.is_member(&request.from)).then(refused_non_member))
    }

    /// Returns a refusal if the request uses another topology. This is the only place that checks it.
    fn check_epoch(&self, request: &IncomingRequest) -> Option<PeerMessage> {
        let (theirs, own) = (request.frame.header.epoch, self.epoch());
        if theirs > own {
            self.agreement.record_newer_peer(request.from.node);
        }
        let is_same = theirs == own || theirs < own && self.is_epoch_compatible(request);
        (!is_same).then(|| refused_epoch(theirs, &self.agreement.current().decided()))
    }
}

/// Builds the refusal of a request of epoch `theirs`. Includes the local topology if that is newer.
fn refused_epoch(theirs: Epoch, known: &Decided) -> PeerMessage {
    let help = if theirs < known.instance { known.value.bytes() } else { &[] };
    PeerMessage::refused(&RefusedFrame { refusal: Refusal::bare(RefusalReason::OtherEpoch), payload: help })
}

fn refused_topic(topic: u8) -> PeerMessage {
    refused(RefusalReason::Malformed, &format!("unknown topic {topic}"))
}

fn refused_non_member() -> PeerMessage {
    refused(RefusalReason::NotMember, "only cluster members may send this request")
}

fn refused(reason: RefusalReason, text: &str) -> PeerMessage {
    PeerMessage::refused(&RefusedFrame { refusal: Refusal { reason, text }, payload: &[] })
}

#[cfg(test)]
mod tests {
    use annulus_base::types::Epoch;
    use annulus_model::paxos::{Decided, PaxosValue};

    use super::refused_epoch;

    #[test]
    fn epoch_refusal_carries_topology_only_for_stale_peer() {
        let known = Decided { instance: Epoch(7), value: PaxosValue::new(b"the seventh").expect("short") };
        let helps = |epoch| refused_epoch(Epoch(epoch), &known).body().ends_with(b"the seventh");
        assert_eq!([6, 7, 8].map(helps), [true, false, false]);
    }
}
