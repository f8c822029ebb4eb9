//! Gossip and failure detection as a pure state machine: which nodes are up, and the state that each publishes.
//!
//! Reading order: `message.rs` (messages and limits), `node_state.rs` (the state of one node), `exchange.rs` (digests and
//! deltas), `detector.rs` (phi accrual), `suspicion.rs` (from suspicion to down), `round.rs` (peer selection),
//! `neighbours.rs` and `changes.rs` (large clusters),
//! `clocks.rs` (cluster time and clock skew), `formats.rs` (protocol levels). Start with `formats.rs` before you
//! change anything that nodes exchange or store for each other.
//!
//! Once per [`Options::interval`] the driver calls [`Membership::tick`], passes random numbers to
//! [`Membership::requests`], and sends those. It passes requests to [`Membership::receive`] and responses to
//! [`Membership::receive_response`], which may return a reply, and reports at once when a connection opens or closes.
//!
//! Invariant: only the topology defines membership ([`Membership::set_members`]). Gossip adds no members. It carries
//! the state of non-members as long as they send heartbeats ([`NON_MEMBER_TTL`]), so that all nodes learn of one that
//! wants to join. An id that the topology has removed is ignored for ever.
//!
//! Invariant: a newer incarnation of a node replaces all its state, including suspicions, so it is up at once.
//!
//! Invariant: every message is bounded in size, whatever the number of nodes; see `message`.
//!
//! Invariant: while two nodes are alive, one node's suspicion never marks a member *down*; see `suspicion`.
//!
//! Heartbeats travel in the digests, and values only in deltas. In an idle cluster an exchange is thus one digest, plus
//! the nodes for which one side had a newer heartbeat. That grows with the cluster, so more than
//! [`SMALL_CLUSTER_MEMBERS`] members gossip with neighbours instead.
//!
//! The constants come from the measurements in `tests/measurements.rs` (100 nodes with full digests, one round per second, 1 to 50 ms latency,
//! 1 % message loss, rounds up to a tenth late):
//!
//! | peers per round | time until all know of a change | messages per node and second | KB per node and second |
//! | --- | --- | --- | --- |
//! | 1 | 4.7 s | 2.8 | 4.1 |
//! | 2 | 2.9 s | 4.0 | 6.3 |
//! | 3 = [`FAN_OUT`] | 2.7 s | 5.8 | 9.4 |
//!
//! A third peer costs 3 KB per second and halves the delay caused by a lost message; a fourth would gain little. A dead
//! node is down everywhere after 6.0 s, or 4.5 s if its connections were closed. With three nodes it takes 4.4 s (at
//! most 5.1 s in 20 runs) and 3.1 s (3.4 s). The two halves of a split 20-node cluster reunite 1.5 s after the network
//! heals, and a restarted node is up everywhere 1.0 s after its start.
//!
//! `PHI_SILENT` is 10 and the standard deviation is at least half an interval, because gossip delays have a longer
//! tail than the normal distribution. With a third of an interval, 100 nodes had four false alarms in 15 minutes at phi
//! 8; with half, none at phi 8 and one at phi 6. The one-hour tests with 3 and 8 nodes have none.
//!
//! The caller handles sending, timers, addresses, the meaning of values and the replacement of dead nodes. Nothing here
//! reads a clock, draws a random number or iterates a randomly seeded map.
//!
//! Sources: van Renesse, Dumitriu, Gough, Thomas, "Efficient Reconciliation and Flow Control for Anti-Entropy
//! Protocols" (2008), known as Scuttlebutt; Das, Gupta, Motivala, "SWIM" (2002) for refuting a suspicion by evidence;
//! and the paper named in `detector`.

mod changes;
mod clocks;
mod detector;
mod exchange;
mod formats;
mod message;
mod neighbours;
mod node_state;
mod round;
mod suspicion;

#[cfg(test)]
mod tests;

pub use clocks::{ClockEstimate, ClockReading, ClockSkew, PeerClocks};
pub use exchange::{ReceiveResult, ValueChange};
pub use formats::ProtocolLevel;
#[cfg(test)]
pub(crate) use message::GossipMessageError;
pub(crate) use message::{
    DigestEntry, GossipDelta, GossipDigest, MAX_KEYS, MAX_MESSAGE_BYTES, MAX_STATE_BYTES, NodeDelta, VersionedValue,
};
pub use message::{GossipMessage, Key, MAX_VALUE_BYTES};
pub use neighbours::SMALL_CLUSTER_MEMBERS;
pub use round::{FAN_OUT, GossipTargets, RoundRandomness};
pub use suspicion::Liveness;

#[cfg(test)]
pub(crate) use suspicion::PHI_SILENT;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use annulus_base::types::{Incarnation, NodeId};
use changes::ChangeIndex;
use neighbours::Neighbourhood;
use node_state::EndpointState;

/// A non-member is no longer gossiped after this long without a new heartbeat.
pub(crate) const NON_MEMBER_TTL: Duration = Duration::from_secs(60);

/// Maximum number of non-members whose state is carried.
pub(crate) const MAX_NON_MEMBERS: usize = 128;

/// If this node was paused for more than this many intervals, the pause does not count as silence of the others.
const SLEEP_INTERVALS: u32 = 3;

/// Settings that are fixed for one incarnation of a node.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// This node.
    pub me: NodeId,
    /// This node's incarnation.
    pub incarnation: Incarnation,
    /// Time between two rounds.
    pub interval: Duration,
}

/// A member and its failure zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZonedMember {
    /// Its id.
    pub id: NodeId,
    /// The zone of nodes that may fail together with it.
    pub zone: String,
}

/// A value cannot be published, because it exceeds a size or key count limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no room for {bytes} bytes under {key:?}")]
pub struct GossipStateFull {
    /// The value's key.
    pub key: Key,
    /// The value's length.
    pub bytes: usize,
}

/// One node's gossip state: everything it knows about itself and the other nodes.
///
/// Times are monotonic durations since an arbitrary fixed moment.
#[derive(Debug)]
pub struct Membership {
    options: Options,

    /// Members, with their zones.
    members: BTreeMap<NodeId, String>,
    removed: BTreeSet<NodeId>,
    /// This node, all other members, and known non-members.
    nodes: BTreeMap<NodeId, EndpointState>,
    changes: ChangeIndex,
    /// The members that this node talks to, unless it gossips full digests.
    neighbourhood: Option<Neighbourhood>,
    /// Number of rounds so far; it rotates the start of digests and deltas.
    turn: u64,
    ticked_at: Duration,
    /// The incarnation of another process that uses this node's id.
    duplicate: Option<Incarnation>,
    stored_formats: u64,
    holds_upgrade: bool,
    /// The most members that gossip full digests. Tests raise it, to measure those at any size.
    full_digest_members: usize,
}

impl Membership {
    /// Creates the state of a node that knows no others.
    #[must_use]
    pub fn new(options: Options, now: Duration) -> Self {
        let mut myself = EndpointState::unknown(options.interval, now);
        myself.incarnation = options.incarnation;
        Membership {
            options,
            members: BTreeMap::new(),
            removed: BTreeSet::new(),
            nodes: BTreeMap::from([(options.me, myself)]),
            changes: ChangeIndex::default(),
            neighbourhood: None,
            turn: 0,
            ticked_at: now,
            duplicate: None,
            stored_formats: 0,
            holds_upgrade: false,
            full_digest_members: SMALL_CLUSTER_MEMBERS,
        }
    }

    /// Adopts the members of a topology and the ids that it has removed permanently. Any other former member becomes a
    /// non-member.
    pub fn set_members(&mut self, members: &[ZonedMember], removed: &[NodeId], now: Duration) {
        self.members = members.iter().map(|member| (member.id, member.zone.clone())).collect();
        self.removed.extend(removed);
        let (me, removed, unknown) = (self.options.me, &self.removed, self.unknown_node(now));
        self.nodes.retain(|id, _| *id == me || !removed.contains(id));
        for &id in self.members.keys().filter(|id| !removed.contains(id)) {
            self.nodes.entry(id).or_insert_with(|| unknown.clone());
        }
        self.changes.retain(|id| self.nodes.contains_key(id));
    }

    fn unknown_node(&self, now: Duration) -> EndpointState {
        let mut node = EndpointState::unknown(self.options.interval, now);
        node.is_watched = !self.has_neighbours();
        node
    }

    /// Publishes `value` under `key`. An empty value retracts the previous one.
    ///
    /// # Errors
    /// [`GossipStateFull`] beyond [`MAX_VALUE_BYTES`], [`MAX_STATE_BYTES`] or [`MAX_KEYS`].
    pub fn set(&mut self, key: Key, value: &[u8]) -> Result<(), GossipStateFull> {
        let me = self.options.me;
        let myself = self.nodes.get_mut(&me).expect("a node never forgets itself");
        if myself.value(key) == Some(value) {
            return Ok(());
        }
        if !myself.has_room(key, value.len()) {
            return Err(GossipStateFull { key, bytes: value.len() });
        }
        self.changes.record((me, myself), |myself, position| myself.set(key, value, position));
        Ok(())
    }

    /// Starts a round: increments this node's heartbeat and updates its suspicions.
    pub fn tick(&mut self, now: Duration) {
        let gap = now.saturating_sub(self.ticked_at);
        if gap > self.options.interval * SLEEP_INTERVALS {
            for node in self.nodes.values_mut() {
                node.detector.discount_pause(gap);
                node.probed_at = node.probed_at.map(|at| at + gap);
            }
        }
        self.ticked_at = now;
        self.turn = self.turn.wrapping_add(1);
        self.myself().heartbeat += 1;
        self.expire_non_members(now);
        self.update_neighbourhood(now);
        self.publish_accusations(now);
    }

    /// The value that `id` publishes under `key`, if known.
    #[must_use]
    pub fn value(&self, id: NodeId, key: Key) -> Option<&[u8]> {
        self.nodes.get(&id)?.value(key)
    }

    /// The latest known incarnation of `id`.
    #[must_use]
    pub fn incarnation(&self, id: NodeId) -> Option<Incarnation> {
        self.nodes.get(&id).map(|node| node.incarnation).filter(|incarnation| incarnation.0 > 0)
    }

    /// Recently heard non-members that publish [`Key::CANDIDATE`], sorted by id.
    pub fn candidates(&self, now: Duration) -> impl Iterator<Item = (NodeId, &[u8])> {
        self.visible_nodes(now).filter(|(id, _)| !self.members.contains_key(id) && *id != self.options.me).filter_map(
            |(id, node)| node.value(Key::CANDIDATE).filter(|value| !value.is_empty()).map(|value| (id, value)),
        )
    }

    /// The incarnation of another process that uses this node's id, if one was detected. It indicates a copied data
    /// directory.
    #[must_use]
    pub fn duplicate(&self) -> Option<Incarnation> {
        self.duplicate
    }

    fn myself(&mut self) -> &mut EndpointState {
        self.nodes.get_mut(&self.options.me).expect("a node never forgets itself")
    }

    /// All nodes except non-members that were not heard from recently, sorted by id.
    fn visible_nodes(&self, now: Duration) -> impl Iterator<Item = (NodeId, &EndpointState)> {
        self.nodes.iter().map(|(&id, node)| (id, node)).filter(move |(id, node)| self.is_visible(*id, node, now))
    }

    fn is_visible(&self, id: NodeId, node: &EndpointState, now: Duration) -> bool {
        now <= node.last_heartbeat + NON_MEMBER_TTL || id == self.options.me || self.members.contains_key(&id)
    }

    /// Removes non-members after twice their TTL. During the second TTL nobody gossips them, and messages still in
    /// flight bring nothing new. If they were removed at once, two nodes would keep reintroducing them to each other.
    fn expire_non_members(&mut self, now: Duration) {
        if self.nodes.len() == self.members.len() {
            return;
        }
        let (me, members) = (self.options.me, &self.members);
        self.nodes.retain(|id, node| {
            *id == me || members.contains_key(id) || now <= node.last_heartbeat + 2 * NON_MEMBER_TTL
        });
        self.changes.retain(|id| self.nodes.contains_key(id));
    }

    fn non_members(&self) -> usize {
        let is_mine = usize::from(!self.members.contains_key(&self.options.me));
        self.nodes.len() - is_mine - self.members.keys().filter(|id| self.nodes.contains_key(id)).count()
    }
}
