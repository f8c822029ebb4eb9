//! Decides whether a member is up, suspected or down, from the suspicions of several nodes.
//!
//! A node *suspects* a member whose phi has reached [`PHI_SILENT`], or [`PHI_CLOSED`] if its own connection to it is
//! closed. It publishes each suspect under [`Key::SUSPECTS`] as an *accusation*, with the incarnation and last
//! heartbeat it heard. An accusation is valid for nodes that have not heard a later heartbeat and void for those that
//! have, so it never has to be retracted. In a large cluster heartbeats do not spread, and an accusation is valid for
//! the nodes that suspect the member themselves; see `neighbours.rs`.
//!
//! Invariant: a node considers a member *down* if it sees valid accusations from min(2, live members) members that it
//! does not suspect itself, in min(2, zones of the live members) zones. If one zone loses contact with another, a
//! further zone must thus agree.
//!
//! A closed connection alone accuses nobody. It makes [`Membership::is_reachable`] false at once, and shortens the wait
//! for a relayed heartbeat.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use annulus_base::types::{Incarnation, NodeId};

use crate::membership::node_state::EndpointState;
use crate::membership::{Key, MAX_VALUE_BYTES, Membership};

/// The phi at which a member is suspected.
pub(crate) const PHI_SILENT: f64 = 10.0;

/// The phi at which a member is suspected if the connection to it is closed.
pub(crate) const PHI_CLOSED: f64 = 3.0;

/// The rounds in which an accused member of a large cluster must answer this node's probes.
pub(super) const PROBE_ROUNDS: u32 = 2;

/// Maximum number of accusations per node. If there are more suspects, the lowest ids are published.
pub(crate) const MAX_SUSPECTS: usize = 400;

/// Maximum encoded size of an accusation.
const ACCUSATION_BYTES: usize = 20 + 10 + 10;

const _: () = assert!(MAX_SUSPECTS * ACCUSATION_BYTES + 4 <= MAX_VALUE_BYTES, "all accusations fit into a value");

/// The accused node, its incarnation, and its last heartbeat that the accuser heard.
pub(super) type Accusation = (NodeId, Incarnation, u64);

/// The liveness of a member, as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Liveness {
    /// No live member accuses it.
    Up,
    /// Accused by these members, which are too few to declare it down.
    Suspected(Vec<NodeId>),
    /// Declared down by the accusations of these members.
    Down(Vec<NodeId>),
}

impl Membership {
    /// Records that the connection to `id` was closed or could not be opened.
    pub fn connection_closed(&mut self, id: NodeId) {
        if let Some(node) = self.nodes.get_mut(&id) {
            node.is_closed = true;
        }
    }

    /// Records that there is a connection to `id`.
    pub fn connection_opened(&mut self, id: NodeId) {
        if let Some(node) = self.nodes.get_mut(&id).filter(|node| node.is_closed) {
            (node.is_closed, node.probed_at) = (false, None);
        }
    }

    /// Whether to send to `id`: its connection is open and this node does not suspect it. Changes at once with
    /// [`Membership::connection_closed`], regardless of other nodes' opinions.
    #[must_use]
    pub fn is_reachable(&self, id: NodeId, now: Duration) -> bool {
        self.nodes.get(&id).is_some_and(|node| !node.is_closed && !self.is_suspect(id, now))
    }

    /// The suspicion level of `id`; zero for this node, for unknown nodes and for those that it does not watch.
    #[must_use]
    pub fn phi(&self, id: NodeId, now: Duration) -> f64 {
        let watched = self.nodes.get(&id).filter(|node| id != self.options.me && node.is_watched);
        watched.map_or(0.0, |node| node.detector.phi(now))
    }

    /// The liveness of member `id`, from this node's evidence and that of others.
    #[must_use]
    pub fn liveness(&self, id: NodeId, now: Duration) -> Liveness {
        let accusations = self.live_accusers(now).filter_map(|(by, accuser)| Some((by, accuser.accusation_of(id)?)));
        self.judge(accusations, now).remove(&id).unwrap_or(Liveness::Up)
    }

    /// The liveness of all members that are not up.
    #[must_use]
    pub fn accused_members(&self, now: Duration) -> BTreeMap<NodeId, Liveness> {
        let accusers = self.live_accusers(now);
        self.judge(accusers.flat_map(|(by, accuser)| accuser.accusations.iter().map(move |it| (by, it))), now)
    }

    /// The members that accuse any and that this node does not suspect, itself included.
    pub(super) fn live_accusers(&self, now: Duration) -> impl Iterator<Item = (NodeId, &EndpointState)> {
        let accusers = self.nodes.iter().filter(|(_, node)| !node.accusations.is_empty());
        accusers
            .map(|(id, node)| (*id, node))
            .filter(move |(id, _)| self.members.contains_key(id) && !self.is_suspect(*id, now))
    }

    /// The liveness of the members against which any of `accusations` is valid.
    fn judge<'a>(
        &self,
        accusations: impl Iterator<Item = (NodeId, &'a Accusation)>,
        now: Duration,
    ) -> BTreeMap<NodeId, Liveness> {
        let mut accused = BTreeMap::<NodeId, Vec<NodeId>>::new();
        for (by, (id, ..)) in accusations.filter(|(by, it)| *by != it.0 && self.is_valid(it, now)) {
            accused.entry(*id).or_default().push(by);
        }
        // The number of live members in each zone.
        let mut zones = BTreeMap::<&str, usize>::new();
        if !accused.is_empty() {
            let live = self.members.iter().filter(|(id, _)| !self.is_suspect(**id, now));
            live.for_each(|(_, zone)| *zones.entry(zone).or_default() += 1);
        }
        let live: usize = zones.values().sum();
        let verdict = |(id, accusers): (NodeId, Vec<NodeId>)| {
            // The accused does not count among the live members.
            let own_zone = self.members.get(&id).filter(|_| !self.is_suspect(id, now));
            let is_alone = own_zone.is_some_and(|zone| zones.get(zone.as_str()) == Some(&1));
            let is_enough = accusers.len() >= (live - usize::from(own_zone.is_some())).min(2);
            let spans_zones = self.zones(&accusers) >= (zones.len() - usize::from(is_alone)).min(2);
            (id, if is_enough && spans_zones { Liveness::Down(accusers) } else { Liveness::Suspected(accusers) })
        };
        accused.into_iter().map(verdict).collect()
    }

    fn is_valid(&self, &(id, incarnation, heartbeat): &Accusation, now: Duration) -> bool {
        let Some(accused) = self.nodes.get(&id).filter(|_| id != self.options.me) else { return false };
        if self.has_neighbours() {
            return self.is_suspect(id, now);
        }
        incarnation == accused.incarnation && heartbeat >= accused.heartbeat
    }

    fn zones(&self, nodes: &[NodeId]) -> usize {
        nodes.iter().filter_map(|id| self.members.get(id)).collect::<BTreeSet<_>>().len()
    }

    pub(super) fn is_suspect(&self, id: NodeId, now: Duration) -> bool {
        let Some(node) = self.nodes.get(&id).filter(|_| id != self.options.me) else { return false };
        let is_unanswered = |at| node.is_closed || now >= at + PROBE_ROUNDS * self.options.interval;
        is_silent(node, now) || node.probed_at.is_some_and(is_unanswered)
    }

    /// Publishes this node's current suspects.
    pub(super) fn publish_accusations(&mut self, now: Duration) {
        let silent = self.nodes.iter().filter(|(_, node)| is_silent(node, now));
        let suspects = silent.filter(|(id, _)| **id != self.options.me && self.members.contains_key(id));
        let accusations: Vec<Accusation> =
            suspects.map(|(id, node)| (*id, node.incarnation, node.heartbeat)).take(MAX_SUSPECTS).collect();
        if accusations.is_empty() && self.value(self.options.me, Key::SUSPECTS).is_none_or(<[u8]>::is_empty) {
            return;
        }
        let value = match accusations.is_empty() {
            true => Vec::new(),
            false => postcard::to_vec(&accusations).expect("encoding into memory cannot fail"),
        };
        // If its other values leave no room, this node accuses nobody new; other nodes will.
        let _ = self.set(Key::SUSPECTS, &value);
    }

    /// All members that this node considers down, with their accusers.
    #[must_use]
    #[cfg(test)]
    pub(crate) fn down(&self, now: Duration) -> BTreeMap<NodeId, Vec<NodeId>> {
        let down = |(id, liveness)| match liveness {
            Liveness::Down(accusers) => Some((id, accusers)),
            Liveness::Up | Liveness::Suspected(_) => None,
        };
        self.accused_members(now).into_iter().filter_map(down).collect()
    }
}

/// Whether the heartbeats that this node expects from `node` are overdue.
fn is_silent(node: &EndpointState, now: Duration) -> bool {
    node.is_watched && node.detector.phi(now) >= if node.is_closed { PHI_CLOSED } else { PHI_SILENT }
}

/// Decodes accusations, sorted by accused node and one per node. Malformed input yields none.
pub(super) fn decode_accusations(value: &[u8]) -> Vec<Accusation> {
    let published = Some(value).filter(|value| !value.is_empty());
    let mut accusations: Vec<Accusation> =
        published.and_then(|value| postcard::from_bytes(value).ok()).unwrap_or_default();
    // Of two accusations against the same node, keep the one that stays valid longer.
    accusations.sort_unstable_by(|one, other| (one.0, other.1, other.2).cmp(&(other.0, one.1, one.2)));
    accusations.dedup_by_key(|(id, ..)| *id);
    accusations
}
