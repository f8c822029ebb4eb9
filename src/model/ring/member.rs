//! Cluster members, and the candidates that ask to become members.
//!
//! Invariant: a node number or id identifies the same node forever, even after the node has left.

use std::borrow::Cow;
use std::net::SocketAddr;

use annulus_base::types::{NodeId, NodeNumber, plain};
use serde::{Deserialize, Serialize};

use crate::ring::moves::replaced_name;

/// Maximum weight of a node.
pub(crate) const MAX_WEIGHT: u32 = 10_000;

/// Maximum length in bytes of a node, zone or data centre name.
pub const MAX_NAME_BYTES: usize = 64;

/// A node's description of itself when it asks to join the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidate {
    /// Its permanent id.
    pub id: NodeId,
    /// Its human-readable name, unique in the cluster.
    pub name: String,
    /// Its data centre. Never changes.
    pub dc: String,
    /// Its zone (rack, availability zone) in that data centre.
    pub zone: String,
    /// Its share of the ring relative to other nodes, up to [`MAX_WEIGHT`]. With 0 it stores no data.
    pub weight: u32,
    /// Its address for other nodes.
    pub peer: SocketAddr,
    /// Its address for clients.
    pub clients: SocketAddr,
    /// Its HTTP address, if it serves HTTP.
    pub http: Option<SocketAddr>,
}

/// A node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Its permanent short identifier.
    pub number: NodeNumber,
    /// Its permanent id.
    pub id: NodeId,
    /// Its human-readable name, unique in the cluster.
    pub name: String,
    /// Its data centre.
    pub dc: String,
    /// Its zone in that data centre. The same zone name in two data centres means two zones.
    pub zone: String,
    /// Its share of the ring relative to other nodes. With 0 it stores no data.
    pub weight: u32,
    /// Its address for other nodes.
    pub peer: SocketAddr,
    /// Its address for clients.
    pub clients: SocketAddr,
    /// Its HTTP address, if it serves HTTP.
    pub http: Option<SocketAddr>,
    /// Whether it is leaving. It gets no more partitions, and is removed once it has none.
    pub is_leaving: bool,
}

impl Candidate {
    /// The data centre of a node that is started without one.
    pub const DEFAULT_DC: &str = "dc1";

    /// Returns the name of node `id` if none was configured.
    #[must_use]
    pub fn default_name(id: NodeId) -> String {
        let short: String = id.to_string().chars().take(8).collect();
        format!("node-{short}")
    }

    /// Returns the reason why this candidate is invalid, or `None` if it is valid.
    #[must_use]
    pub fn validation_error(&self) -> Option<&'static str> {
        validation_error(&[&self.name, &self.dc, &self.zone], self.weight)
    }

    /// Returns whether this candidate has the name of `member` or, if it has no configured name, its address. Addresses
    /// are reused more often than names.
    #[must_use]
    pub fn replaces(&self, member: &Member) -> bool {
        member.name == self.name || self.name == Candidate::default_name(self.id) && member.peer == self.peer
    }

    pub(super) fn into_member(self, number: NodeNumber) -> Member {
        let Candidate { id, name, dc, zone, weight, peer, clients, http } = self;
        Member { number, id, name, dc, zone, weight, peer, clients, http, is_leaving: false }
    }
}

impl Member {
    /// Returns the member's description of itself.
    #[must_use]
    pub fn to_candidate(&self) -> Candidate {
        let Member { number: _, id, name, dc, zone, weight, peer, clients, http, is_leaving: _ } = self.clone();
        Candidate { id, name, dc, zone, weight, peer, clients, http }
    }

    /// Returns whether `name` has the suffix that this member gets when it is replaced.
    #[must_use]
    pub fn is_replaced_name(&self, name: &str) -> bool {
        name.ends_with(&replaced_name("", self.number))
    }

    /// The weight of a node that is started without one.
    pub(super) const DEFAULT_WEIGHT: u32 = 100;

    /// Returns the reason why this member is invalid, or `None` if it is valid.
    pub(super) fn validation_error(&self) -> Option<&'static str> {
        validation_error(&[&self.name, &self.dc, &self.zone], self.weight)
    }

    /// Copies the fields that a member may change itself: all but its id, data centre and weight.
    pub(super) fn update(&mut self, candidate: &Candidate) {
        self.name.clone_from(&candidate.name);
        self.zone.clone_from(&candidate.zone);
        (self.peer, self.clients, self.http) = (candidate.peer, candidate.clients, candidate.http);
    }

    /// The weight used for assigning partitions: 0 for a leaving member.
    pub(super) fn effective_weight(&self) -> u32 {
        if self.is_leaving { 0 } else { self.weight }
    }
}

/// Returns whether `name` may name a node, zone or data centre.
pub(super) fn is_valid_name(name: &str) -> bool {
    let is_plain = matches!(plain(name), Cow::Borrowed(_));
    (1..=MAX_NAME_BYTES).contains(&name.len()) && is_plain && !name.chars().any(char::is_whitespace)
}

fn validation_error(names: &[&String; 3], weight: u32) -> Option<&'static str> {
    if !names.iter().all(|name| is_valid_name(name)) {
        Some("a name, zone or data centre is empty, longer than 64 bytes or has white space in it")
    } else if weight > MAX_WEIGHT {
        Some("the weight is above 10000")
    } else {
        None
    }
}
