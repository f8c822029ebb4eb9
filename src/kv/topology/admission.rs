//! Admission: a member's answer to a join request. It decides whether the node becomes a member, and whether it
//! replaces one.
//!
//! | the node | condition | result |
//! | --- | --- | --- |
//! | is a member, but lost contact before it learned that | it proves its claim to the id | accepted |
//! | has a disconnected member's name or, if unnamed, its address | that member is down, and all other replicas of its partitions are up | replaces it on every list |
//! | | it names another data centre | refused |
//! | | otherwise | waits, and gets the reason |
//! | is new | it is reachable | becomes a member, and gets partitions later |
//! | asks a standalone node | that node can become part of a cluster | becomes a member, and the standalone node restarts |
//!
//! A replaced member that starts again on its data takes its place back if its replacement is down
//! ([`Agreement::reclaim_place`]).
//!
//! Invariant: until a new node stores data, it does not vote and its failure cannot break any majority.

use std::net::SocketAddr;
use std::time::Duration;

use annulus_model::membership::ProtocolLevel;
use annulus_model::ring::{Candidate, Member, Topology, TopologyChange};
use tokio::time::{Instant, sleep, timeout};

use crate::ledger::Claim;
use crate::topology::candidates::skew_error;
use crate::topology::{Agreement, Error, JoinGrant, JoinRequest, JoinResponse};

/// Timeout for the members to agree on admitting a node. The node then asks again.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for connecting to the joining node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a replaced member checks whether its replacement is down.
const RECLAIM_INTERVAL: Duration = Duration::from_millis(500);

impl Agreement {
    /// Answers a join request. On loopback anyone may ask, so a node that claims to be a member must prove its claim to
    /// the id: the answer contains everything needed to act as one.
    pub(crate) async fn handle_join(&self, request: &JoinRequest, is_dc_given: bool) -> JoinResponse {
        let topology = self.current.topology();
        let candidate = &request.candidate;
        if topology.was_removed(candidate.id) {
            return refused(
                "this node was permanently removed from the cluster; start it with an empty data directory to join as \
                 a new node",
            );
        }
        if let Some(objection) = skew_error(request, self.wall_clock.wall_ms(), self.max_skew) {
            return JoinResponse::Refused(objection);
        }
        if topology.is_member(candidate.id) {
            return self.handle_rejoin(request);
        }
        // A standalone node admits the candidate and then restarts in cluster mode.
        if let Some(Err(reason)) = self.adopter.standalone_status() {
            return JoinResponse::Refused(format!(
                "the cluster is a standalone node that cannot accept new members: {reason}"
            ));
        }
        let live = self.connected_members(&topology);
        let mut disconnected =
            topology.members().iter().filter(|member| !member.is_leaving && !live.contains(&member.number));
        // Older releases do not say whether it was given.
        let is_dc_given = is_dc_given || candidate.dc != Candidate::DEFAULT_DC;
        let change = match disconnected.find(|member| candidate.replaces(member)) {
            Some(Member { name, dc, .. }) if candidate.dc != *dc && is_dc_given => {
                return JoinResponse::Refused(format!(
                    "this node would replace {name}, which is in data centre {dc}: set dc to {dc}, or choose another \
                     name to join as a new node"
                ));
            }
            Some(lost) => {
                if let Some(reason) = self.replacement_blocker(&topology, lost) {
                    return JoinResponse::Later(reason);
                }
                TopologyChange::Replaced { lost: lost.id, by: candidate.clone() }
            }
            None => TopologyChange::Present(candidate.clone()),
        };
        if let Some(objection) = self.check_reachable(candidate.peer).await {
            return JoinResponse::Refused(objection);
        }
        self.admit(&change, candidate).await
    }

    /// Proposes to reinstate this node if it was replaced and its replacement is down, as after a start on an unmounted volume.
    /// Never returns.
    ///
    /// A replacement that this process has seen up stays: both nodes exist then, and one of them may just be restarting.
    pub(super) async fn reclaim_place(&self) {
        let mut seen_up = None;
        loop {
            sleep(RECLAIM_INTERVAL).await;
            let topology = self.current.topology();
            let Some(replacement) = topology.replacement_of(self.me) else { continue };
            if self.connected_members(&topology).contains(&replacement.number) {
                seen_up = Some(replacement.id);
            }
            if seen_up == Some(replacement.id) || !self.adopter.is_down(replacement.number) {
                continue;
            }
            let change = TopologyChange::Reinstated { member: self.me, replacement: replacement.id };
            match self.propose(&change, Instant::now() + PROPOSE_TIMEOUT).await {
                Ok(_) => {
                    tracing::info!(name = replacement.name, "the replacement is down; this node is reinstated")
                }
                Err(error) => tracing::warn!(%error, "cannot reinstate this node in place of its replacement"),
            }
        }
    }

    /// Answers a join request from an existing member, which may have been killed before it learned of its admission.
    fn handle_rejoin(&self, request: &JoinRequest) -> JoinResponse {
        let id = request.candidate.id;
        if Claim(request.claim).id() != id {
            return refused("the node cannot prove that it owns this id");
        }
        if self.peers.get(&id).is_some_and(|peer| peer.is_connected()) {
            return refused("a member with this id is up: its data directory is a copy; give it an empty one");
        }
        self.accepted()
    }

    fn accepted(&self) -> JoinResponse {
        let facts = self.ledger.facts();
        let grant = JoinGrant {
            cluster: self.current.topology().cluster(),
            secret: facts.secret.0,
            topology: self.current.decided(),
            formats: None,
        };
        if facts.level() >= ProtocolLevel::JOINS_AT_LEVEL {
            JoinResponse::AcceptedAtLevel(grant, facts.formats)
        } else {
            JoinResponse::Accepted(grant)
        }
    }

    async fn admit(&self, change: &TopologyChange, candidate: &Candidate) -> JoinResponse {
        match self.propose(change, Instant::now() + PROPOSE_TIMEOUT).await {
            Ok(topology) if topology.is_member(candidate.id) => {
                tracing::info!(name = candidate.name, peer = %candidate.peer, "a new member joined");
                self.accepted()
            }
            Ok(_) => JoinResponse::Later("the members have yet to agree on the new node".to_owned()),
            Err(Error::Refused(reason)) => JoinResponse::Refused(reason.to_string()),
            Err(error) => JoinResponse::Later(error.to_string()),
        }
    }

    /// Returns what an empty node must wait for before it can replace `lost`, or `None` if it can do so now. A dead
    /// member has no vote to lose, but one that only appears dead does.
    fn replacement_blocker(&self, topology: &Topology, lost: &Member) -> Option<String> {
        let live = self.connected_members(topology);
        if !self.adopter.is_down(lost.number) {
            return Some(format!(
                "{} to be marked down by several members, so that this node can replace it",
                lost.name
            ));
        }
        let others = topology.partitions_of(lost.number).flat_map(|partition| topology.partition(partition).nodes());
        let missing = others.filter(|node| *node != lost.number && !live.contains(node));
        // A member that is leaving and disconnected has been written off.
        let missing = missing.filter_map(|node| topology.member(node)).find(|member| !member.is_leaving)?;
        Some(format!("{}, which is needed to restore the keys of {}", missing.name, lost.name))
    }

    /// Tries to connect to `address`, and returns the reason if that fails.
    async fn check_reachable(&self, address: SocketAddr) -> Option<String> {
        let cause = match timeout(CONNECT_TIMEOUT, self.env.net.connect(address)).await {
            Ok(Ok(_)) => return None,
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no answer within {} seconds", CONNECT_TIMEOUT.as_secs()),
        };
        Some(format!(
            "the members cannot reach this node at its announced address {address}: {cause}; set announce-host, or \
             open the port"
        ))
    }
}

fn refused(text: &str) -> JoinResponse {
    JoinResponse::Refused(text.to_owned())
}
