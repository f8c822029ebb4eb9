//! Cluster bootstrap on the founding node: accepts candidates until enough have arrived.
//!
//! This phase only counts them. Once the founder's ledger has the first topology, the founder serves as a member and
//! accepts the nodes in that topology. A candidate that is killed at any point therefore gets the same answer when it
//! returns.

use std::time::Duration;

use annulus_base::types::Epoch;
use annulus_env::Env;
use annulus_model::causality::Time;
use annulus_model::ring::Candidate;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::peer::{IncomingRequest, PeerService, RemoteNode, ResponseFuture, ServiceResponse};
use crate::topology::candidates::CandidateSet;
use crate::topology::{TopologyRequest, TopologyResponse};
use crate::wire::{PeerMessage, PeerRequest as WireRequest, Refusal, RefusalReason, RefusedFrame, topic};

/// How often the founder checks whether enough candidates have arrived.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A bootstrap that is waiting for candidates. It serves the node's peer connections until the cluster exists.
pub struct PendingBootstrap {
    candidates: Mutex<CandidateSet>,
    env: Env,
}

impl PendingBootstrap {
    /// Starts a bootstrap by `own` for `wanted` nodes, including itself, whose clocks may differ by at most `max_skew`.
    #[must_use]
    pub fn new(own: Candidate, wanted: u16, max_skew: Duration, env: Env) -> Self {
        PendingBootstrap { candidates: Mutex::new(CandidateSet::new(own, wanted, max_skew)), env }
    }

    /// Waits until all candidates have arrived. Calls `changed` with their number whenever it changes.
    pub async fn wait_for_candidates(&self, mut changed: impl FnMut(u16)) -> Vec<Candidate> {
        let mut last = 0;
        loop {
            let (present, complete) = {
                let mut set = self.candidates.lock();
                let complete = set.complete(self.env.clock.monotonic());
                (set.present(), complete)
            };
            if present != last {
                changed(present);
                last = present;
            }
            if let Some(candidates) = complete {
                return candidates;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn answer(&self, request: &IncomingRequest) -> PeerMessage {
        let now = self.env.clock.monotonic();
        let wall_ms = self.env.clock.wall_ms();
        match WireRequest::decode(&request.frame) {
            Ok(WireRequest::Cold { topic: topic::TOPOLOGY, bytes }) => match TopologyRequest::decode(bytes) {
                Some(TopologyRequest::Join(join) | TopologyRequest::JoinInDc(join))
                    if join.candidate.id == request.from.node =>
                {
                    TopologyResponse::Join(self.candidates.lock().receive(&join, now, wall_ms)).message()
                }
                _ => refused("this node is not a member of a cluster yet"),
            },
            _ => refused("this node is not a member of a cluster yet"),
        }
    }
}

fn refused(text: &str) -> PeerMessage {
    PeerMessage::refused(&RefusedFrame { refusal: Refusal { reason: RefusalReason::NotMember, text }, payload: &[] })
}

impl PeerService for PendingBootstrap {
    fn admit(&self, from: &RemoteNode) -> Result<(), String> {
        match from.cluster {
            None => Ok(()),
            Some(cluster) => {
                Err(format!("this node is bootstrapping a new cluster, but the joining node is in cluster {cluster}"))
            }
        }
    }

    fn serve(&self, request: IncomingRequest) -> ResponseFuture<'_> {
        let message = self.answer(&request);
        Box::pin(async move { ServiceResponse { message, epoch: Epoch(0), time: Time::ZERO } })
    }
}
