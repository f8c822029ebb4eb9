//! One scatter-gather round of a scan or count: sends a message to each member and collects the answers. A member that
//! is silent is not asked again. One that refuses is asked for the next part of a scan, because damage ends somewhere.

use annulus_base::types::{Epoch, NodeNumber, Span};
use annulus_model::quorum::QuorumUnavailable;
use annulus_model::ring::PartitionPlacement;
use tokio::time::{Instant, timeout};

use crate::coordinator::cluster::{ClusterStats, EPOCH_PAUSE, ReachabilityCache};
use crate::coordinator::peer_calls::LIVENESS_INTERVAL;
use crate::coordinator::{Cluster, ClusterView, Coordinator, PendingResponse};
use crate::peer::CallContext;
use crate::replica::{Failure, Page};
use crate::wire::{Frame, KeyPageResponse, PeerMessage, PeerResponse, RefusalReason};

/// The page that one member returned.
#[derive(Debug, Default)]
pub(super) struct MemberPage {
    pub(super) node: NodeNumber,
    pub(super) keys: Vec<Span>,
    pub(super) bytes: Vec<u8>,
    pub(super) hashes: Vec<u64>,
    pub(super) examined: usize,
    /// The member's next cursor, or 0 if it reached the end of the requested range.
    pub(super) next: u64,
}

impl MemberPage {
    pub(super) fn from_local(node: NodeNumber, page: Page) -> MemberPage {
        let Page { keys, bytes, hashes: marks, examined, cursor } = page;
        MemberPage { node, keys, bytes, hashes: marks, examined, next: cursor }
    }

    /// Decodes a member's answer. Returns `None` if it is invalid or does not advance past `cursor`.
    fn from_answer(node: NodeNumber, answer: KeyPageResponse<'_>, cursor: u64) -> Option<MemberPage> {
        let KeyPageResponse { next, examined, keys } = answer;
        if next != 0 && next <= cursor {
            return None;
        }
        let mut page = MemberPage { node, next, examined: usize::try_from(examined).ok()?, ..MemberPage::default() };
        for (hash, key) in keys {
            page.keys.push(Span { start: u32::try_from(page.bytes.len()).ok()?, len: u32::try_from(key.len()).ok()? });
            page.bytes.extend_from_slice(key);
            page.hashes.push(hash);
        }
        Some(page)
    }
}

/// Requests in flight.
pub(super) struct PendingRequests {
    epoch: Epoch,
    sent: Vec<(NodeNumber, Option<PendingResponse>)>,
}

/// Sends requests to members, and remembers which of them failed.
pub(super) struct ScanRound<'a> {
    coordinator: &'a Coordinator,
    cluster: &'a Cluster,
    begun: Instant,
    failed: Vec<NodeNumber>,
    /// Those of them that have failed only the current part.
    refused: Vec<NodeNumber>,
    own_failure: Option<Failure>,
    /// Whether any member answered from another topology.
    has_epoch_mismatch: bool,
}

impl<'a> ScanRound<'a> {
    pub(super) fn new(coordinator: &'a Coordinator, cluster: &'a Cluster) -> Self {
        ScanRound {
            coordinator,
            cluster,
            begun: Instant::now(),
            failed: Vec::new(),
            refused: Vec::new(),
            own_failure: None,
            has_epoch_mismatch: false,
        }
    }

    /// Restarts the timeout for the next part of a scan.
    pub(super) fn begin_part(&mut self) {
        self.begun = Instant::now();
        self.failed.retain(|node| !self.refused.contains(node));
        self.refused.clear();
        self.own_failure = None;
    }

    /// Does without this node's replica for the current part, which it cannot read.
    pub(super) fn fail_locally(&mut self, failure: Failure) {
        self.failed.push(self.cluster.me());
        self.refused.push(self.cluster.me());
        self.own_failure = Some(failure);
    }

    /// Returns a function that lists the usable replicas of a partition, this node first.
    pub(super) fn order(&self) -> impl FnMut(&PartitionPlacement) -> Vec<NodeNumber> + use<'a> {
        let mut reached = ReachabilityCache::new(self.cluster);
        let failed = self.failed.clone();
        move |placement| {
            let mut order = reached.order(placement);
            order.retain(|node| !failed.contains(node));
            order.into_vec()
        }
    }

    /// Sends each member other than this node its message.
    ///
    /// # Errors
    /// Fails if the deadline has passed.
    pub(super) fn send(
        &self,
        view: &ClusterView,
        asks: Vec<(NodeNumber, PeerMessage)>,
    ) -> Result<PendingRequests, Failure> {
        let now = Instant::now();
        let limit = self.cluster.options().timeout;
        let deadline = self.begun + limit;
        if now >= deadline {
            return Err(self.timeout_error());
        }
        // Leaves time to try other members if one stays silent.
        let deadline = deadline.min(now + limit / 2);
        let epoch = view.topology.epoch();
        let time = self.coordinator.replica.clock().hlc_now();
        let terms = CallContext { epoch, time, now, deadline };
        let others = asks.into_iter().filter(|(node, _)| *node != self.cluster.me());
        let ask = |(node, message): (NodeNumber, PeerMessage)| {
            (node, self.cluster.members().request(node, &message, &terms).ok())
        };
        Ok(PendingRequests { epoch, sent: others.map(ask).collect() })
    }

    /// Returns the pages if all members answered, or `None` if others have to be tried.
    ///
    /// # Errors
    /// Fails if the deadline has passed.
    pub(super) async fn collect_pages(
        &mut self,
        pending: PendingRequests,
        cursor: u64,
    ) -> Result<Option<Vec<MemberPage>>, Failure> {
        self.collect_answers(pending, &mut |node, answer| match answer {
            PeerResponse::Page(page) => MemberPage::from_answer(node, page, cursor),
            _ => None,
        })
        .await
    }

    /// Returns the answers, parsed by `read`, if all members answered, or `None` if others have to be tried.
    ///
    /// # Errors
    /// Fails if the deadline has passed.
    pub(super) async fn collect_answers<T>(
        &mut self,
        pending: PendingRequests,
        read: &mut (dyn FnMut(NodeNumber, PeerResponse<'_>) -> Option<T> + Send),
    ) -> Result<Option<Vec<T>>, Failure> {
        let PendingRequests { epoch, sent } = pending;
        let asked = sent.len();
        let mut answers = Vec::with_capacity(asked);
        self.has_epoch_mismatch = false;
        for (node, answering) in sent {
            let frame = match answering {
                Some(answering) => self.await_while_alive(node, answering).await,
                None => None,
            };
            let answer = frame.as_ref().and_then(|frame| self.validate_answer(node, epoch, frame));
            match answer.map(|answer| read(node, answer)) {
                Some(Some(answer)) => answers.push(answer),
                None if self.has_epoch_mismatch => {}
                _ => self.failed.push(node),
            }
        }
        if self.has_epoch_mismatch {
            if self.begun.elapsed() + EPOCH_PAUSE >= self.cluster.options().timeout {
                return Err(self.timeout_error());
            }
            self.cluster.await_view_after(epoch).await;
        }
        Ok(Some(answers).filter(|answers| answers.len() == asked))
    }

    /// Waits for the answer of `node` while it shows signs of life. A page may take long, so slowness alone is no
    /// reason to give up.
    async fn await_while_alive(&self, node: NodeNumber, mut answering: PendingResponse) -> Option<Frame> {
        loop {
            match timeout(LIVENESS_INTERVAL, &mut answering).await {
                Ok(answer) => return answer.ok(),
                Err(_) if self.cluster.members().pace(node).is_unresponsive() => return None,
                Err(_) => {}
            }
        }
    }

    /// Decodes an answer. Returns `None` for a refusal or an answer from another epoch.
    fn validate_answer<'f>(&mut self, node: NodeNumber, epoch: Epoch, frame: &'f Frame) -> Option<PeerResponse<'f>> {
        self.coordinator.replica.clock().observe(frame.header.time, self.cluster.options().max_skew);
        let answer = PeerResponse::decode(frame).ok()?;
        let help = match &answer {
            PeerResponse::Refused(refused) if refused.refusal.reason == RefusalReason::OtherEpoch => refused.payload,
            PeerResponse::Refused(refused) => {
                self.refused.extend((refused.refusal.reason == RefusalReason::Failed).then_some(node));
                return None;
            }
            _ if frame.header.epoch == epoch => return Some(answer),
            _ => &[],
        };
        self.has_epoch_mismatch = true;
        self.cluster.members().on_topology_mismatch(node, help);
        None
    }

    /// The error when too few members remain: this node's own failure, a timeout if some were silent, or else unavailability.
    pub(super) fn shortfall_error(&self, view: &ClusterView, short: &QuorumUnavailable) -> Failure {
        if let Some(failure) = &self.own_failure {
            return failure.clone();
        }
        if self.failed.iter().any(|node| self.cluster.is_reachable(*node)) {
            return self.timeout_error();
        }
        ClusterStats::add(&self.cluster.stats().unavailable, 1);
        Failure::Unavailable(short.describe(&view.quorum_topology).into())
    }

    fn timeout_error(&self) -> Failure {
        let names: Vec<String> = self.failed.iter().map(|node| self.cluster.node_name(*node)).collect();
        let silent = if names.is_empty() { String::new() } else { format!(" from {}", names.join(", ")) };
        let waited = self.begun.elapsed().as_millis();
        Failure::TimedOut(format!("read got no answer{silent} in {waited} ms").into())
    }
}
