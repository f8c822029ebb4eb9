//! What a member answers to a node that wants to be in the cluster: whether it becomes one, and in whose place.
//!
//! | it comes | and | then |
//! | --- | --- | --- |
//! | as a member that lost touch before it heard of it | proves its claim to the id | it is welcome |
//! | with the name of a member that is away, or without one at its address | that is down, and all others of its arcs are up | it takes its place on every list |
//! | | one of that is not so | it waits, and is told for what |
//! | as a new one | all members know how to move arcs, and it can be reached | it is a member, and is given arcs later |
//! | | some do not, or have not told | it waits |
//! | to a node that is alone | that could be one of several | the same, and the other one begins anew |
//!
//! A replaced member that starts again on its data takes its place back if its replacement is down ([`Agreement::reclaim`]).
//!
//! Invariant: who comes decides nothing and costs nobody a majority until it holds something.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::ledger::Claim;
use crate::ring::{Candidate, Change, Member, Topology};
use crate::topology::gathering::skew_objection;
use crate::topology::{Agreement, Application, Error, Reception, Welcome};

/// How long the members may take to agree that a node is one of them. It asks again.
const AGREEMENT: Duration = Duration::from_secs(5);
/// How long it may take to connect to it.
const PATIENCE: Duration = Duration::from_secs(2);
/// How often a replaced member checks whether its replacement is down.
const RECLAIM_INTERVAL: Duration = Duration::from_millis(500);

impl Agreement {
    /// What a node hears that wants to be in this cluster. On loopback anybody may ask, so who says that it is a member has to show its
    /// claim to the id: what it is given makes one.
    pub async fn welcome(&self, application: &Application) -> Reception {
        let topology = self.current.topology();
        let candidate = &application.candidate;
        if topology.was_removed(candidate.id) {
            return refused(
                "this node was removed from the cluster for good; start it with an empty data directory, as a new node",
            );
        }
        if let Some(objection) = skew_objection(application, self.env.clock.wall_ms(), self.max_skew) {
            return Reception::Refused(objection);
        }
        if topology.is_member(candidate.id) {
            return self.welcome_back(application);
        }
        match self.adopter.solitude().map(|company| company.and_then(|()| self.adopter.is_whole())) {
            Some(Err(reason)) => {
                return Reception::Refused(format!(
                    "the cluster is a single node, which cannot take others in: {reason}"
                ));
            }
            Some(Ok(false)) => {
                return Reception::Later(
                    "its only member to find out whether its collections are short enough for several".into(),
                );
            }
            // It makes the other one a member, and begins anew as one of several.
            Some(Ok(true)) => {}
            None if !self.adopter.can_move_arcs() => return cannot_move(&topology),
            None => {}
        }
        let live = self.live(&topology);
        let mut away = topology.members().iter().filter(|member| !member.is_leaving && !live.contains(&member.number));
        let change = match away.find(|member| candidate.is_in_place_of(member)) {
            Some(lost) => {
                if let Some(reason) = self.awaits(&topology, lost) {
                    return Reception::Later(reason);
                }
                Change::Replaced { lost: lost.id, by: candidate.clone() }
            }
            None => Change::Present(candidate.clone()),
        };
        if let Some(objection) = self.unreachable(candidate.peer).await {
            return Reception::Refused(objection);
        }
        self.admit(&change, candidate).await
    }

    /// Proposes to reinstate this node if it was replaced and its replacement is down, as after a start on an unmounted volume.
    /// Never returns.
    ///
    /// A replacement that this process has seen up stays: both nodes exist then, and one of them may just be restarting.
    pub(super) async fn reclaim(&self) {
        let mut seen_up = None;
        loop {
            sleep(RECLAIM_INTERVAL).await;
            let topology = self.current.topology();
            let Some(replacement) = topology.replacement_of(self.me) else { continue };
            if self.live(&topology).contains(&replacement.number) {
                seen_up = Some(replacement.id);
            }
            if seen_up == Some(replacement.id) || !self.adopter.is_down(replacement.number) {
                continue;
            }
            let change = Change::Reinstated { member: self.me, replacement: replacement.id };
            match self.propose(&change, Instant::now() + AGREEMENT).await {
                Ok(_) => {
                    tracing::info!(name = replacement.name, "the replacement is down; this node has its place back")
                }
                Err(error) => tracing::warn!(%error, "this node could not take its place back from its replacement"),
            }
        }
    }

    /// What a member hears that asks to be one: it may have been killed before it heard of it.
    fn welcome_back(&self, application: &Application) -> Reception {
        let id = application.candidate.id;
        if Claim(application.claim).id() != id {
            return refused("only the node itself can come under its id");
        }
        if self.peers.get(&id).is_some_and(|peer| peer.is_connected()) {
            return refused("a member with this id is up: its data directory is a copy; give it an empty one");
        }
        self.welcomed()
    }

    fn welcomed(&self) -> Reception {
        Reception::Welcome(Welcome {
            cluster: self.current.topology().cluster(),
            secret: self.ledger.facts().secret.0,
            topology: self.current.decided(),
        })
    }

    async fn admit(&self, change: &Change, candidate: &Candidate) -> Reception {
        match self.propose(change, Instant::now() + AGREEMENT).await {
            Ok(topology) if topology.is_member(candidate.id) => {
                tracing::info!(name = candidate.name, peer = %candidate.peer, "a new member");
                self.welcomed()
            }
            Ok(_) => Reception::Later("the members have yet to agree on the new node".to_owned()),
            Err(Error::Refused(reason)) => Reception::Refused(reason.to_string()),
            Err(error) => Reception::Later(error.to_string()),
        }
    }

    /// What an empty node has to wait for that comes in the place of `lost`; nothing if it can have it. A dead member has no vote to lose,
    /// but one that only seems dead does.
    fn awaits(&self, topology: &Topology, lost: &Member) -> Option<String> {
        let live = self.live(topology);
        if !self.adopter.is_down(lost.number) {
            return Some(format!(
                "{} to be known as down by several members: then this node takes its place",
                lost.name
            ));
        }
        let others = topology.arcs_of(lost.number).flat_map(|arc| topology.arc(arc).nodes());
        let missing = others.filter(|node| *node != lost.number && !live.contains(node));
        // Who leaves and is away has been given up.
        let missing = missing.filter_map(|node| topology.member(node)).find(|member| !member.is_leaving)?;
        Some(format!("{}, which holds keys that {} held: they are copied from it", missing.name, lost.name))
    }

    /// Why nobody could talk to a node at `address`.
    async fn unreachable(&self, address: SocketAddr) -> Option<String> {
        let told = match timeout(PATIENCE, self.env.net.connect(address)).await {
            Ok(Ok(_)) => return None,
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no answer within {} seconds", PATIENCE.as_secs()),
        };
        Some(format!(
            "the members cannot reach this node where it says that it is, {address}: {told}; set announce-host, or open the port"
        ))
    }
}

/// Why no node can be added yet, or take the place of another.
fn cannot_move(topology: &Topology) -> Reception {
    let members = topology.members().len();
    Reception::Later(format!(
        "all {members} members to tell that their release can move data to a new node; any that is older has to be upgraded first"
    ))
}

fn refused(text: &str) -> Reception {
    Reception::Refused(text.to_owned())
}
