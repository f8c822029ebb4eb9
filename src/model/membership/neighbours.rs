//! Gossip in a large cluster: each node talks to a fixed number of members, so idle traffic does not depend on the size.
//!
//! The members form a ring in the order of their ids. Each round a node polls its *neighbours* on that ring and a few
//! random members for changed values (`changes.rs`). Heartbeats are not spread: only the neighbours of a member run a
//! failure detector for it, and only they accuse it. Every other node *probes* a member while it is accused, and
//! suspects it if it does not answer within two rounds.
//!
//! Invariant: a node suspects only members that have failed to answer that node itself. *Breaks otherwise:* a split
//! cluster reunites, and each side believes the other's outdated accusations.
//!
//! Invariant: a member has live neighbours in two zones, if the other live members are in two zones.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use annulus_base::types::NodeId;

use crate::membership::detector::PhiDetector;
use crate::membership::message::ChangeCursor;
use crate::membership::round::scale;
use crate::membership::suspicion::{Accusation, PROBE_ROUNDS};
use crate::membership::{FAN_OUT, GossipDigest, GossipMessage, Membership, RoundRandomness};

/// The most members that gossip all heartbeats and keep all their connections under watch.
pub const SMALL_CLUSTER_MEMBERS: usize = 16;

/// Live neighbours on each side of a node.
const NEIGHBOURS_PER_SIDE: usize = 3;

/// The most neighbours whose heartbeats one poll asks for because they are late.
const MAX_LATE_NEIGHBOURS: usize = 8;

/// With this many new suspects a node probes all members, so that it need not find the dead ones six at a time.
const MASS_FAILURE_SUSPECTS: usize = 3;

/// Extra rounds that heartbeats get to spread again when the cluster returns to full digests.
const RESUME_ROUNDS: u32 = 3;

/// The members that a node of a large cluster talks to.
#[derive(Debug, Default)]
pub(super) struct Neighbourhood {
    /// The members that this node watches, including the dead ones between its live neighbours.
    neighbours: BTreeSet<NodeId>,
    /// The neighbours that it polls. It only probes the others, which are all members if it is alone in its zone.
    nearest: BTreeSet<NodeId>,
    /// The random members that it polls too, so that a change needs few hops.
    distant: Vec<NodeId>,
    /// How far it has read the changes of each member that it polls.
    pub(super) cursors: BTreeMap<NodeId, Option<ChangeCursor>>,
    /// The members that others accuse.
    accused: BTreeSet<NodeId>,
    /// The last member that was probed for a sample of its clock.
    sampled: Option<NodeId>,
    /// The fewest suspects among the neighbours since all members were last probed.
    known_suspects: usize,
}

impl Membership {
    /// Whether this node gossips with neighbours, as it does in a large cluster.
    #[must_use]
    pub fn has_neighbours(&self) -> bool {
        self.neighbourhood.is_some()
    }

    /// The message for a member that has just connected.
    #[must_use]
    pub fn greeting(&self, id: NodeId, now: Duration) -> GossipMessage {
        if self.members.len() > SMALL_CLUSTER_MEMBERS { self.probe(id) } else { self.open(now) }
    }

    /// Starts an exchange of only this node's state and that of `id`.
    fn probe(&self, id: NodeId) -> GossipMessage {
        GossipMessage::Open(self.digest_of([self.options.me, id]))
    }

    fn digest_of(&self, ids: impl IntoIterator<Item = NodeId>) -> GossipDigest {
        let entries = ids.into_iter().filter_map(|id| Some(self.nodes.get(&id)?.digest_entry(id)));
        GossipDigest { is_complete: false, entries: entries.collect() }
    }

    /// Switches between full digests and neighbours, and chooses whom to watch and to probe in this round.
    pub(super) fn update_neighbourhood(&mut self, now: Duration) {
        let Some(mut hood) = self.take_neighbourhood(now) else { return };
        let neighbours = self.find_neighbours(true, now);
        for id in hood.neighbours.symmetric_difference(&neighbours) {
            if let Some(node) = self.nodes.get_mut(id) {
                node.is_watched = neighbours.contains(id);
                node.detector = PhiDetector::new(self.options.interval, now);
            }
        }
        let accused = self.accused_by_others(now);
        for id in hood.accused.union(&accused) {
            if let Some(node) = self.nodes.get_mut(id) {
                node.probed_at = accused.contains(id).then(|| node.probed_at.unwrap_or(now));
            }
        }
        (hood.neighbours, hood.accused) = (neighbours, accused);
        hood.nearest = self.find_neighbours(false, now);
        self.neighbourhood = Some(hood);
    }

    /// Takes the neighbourhood if there is to be one, and switches the nodes' detectors if that has changed.
    fn take_neighbourhood(&mut self, now: Duration) -> Option<Neighbourhood> {
        let is_wanted = self.members.len() > self.full_digest_members;
        if is_wanted == self.has_neighbours() {
            return self.neighbourhood.take();
        }
        let suspects: BTreeSet<NodeId> = self.nodes.keys().copied().filter(|id| self.is_suspect(*id, now)).collect();
        let interval = self.options.interval;
        for (id, node) in &mut self.nodes {
            // A suspect stays one, or a dead node would be up again for some seconds.
            let is_suspect = suspects.contains(id);
            if !is_suspect {
                node.detector = PhiDetector::new(interval, now + RESUME_ROUNDS * interval);
            } else if !node.is_watched {
                node.detector = PhiDetector::new(interval, node.last_heartbeat);
            }
            node.is_watched = is_suspect || !is_wanted;
            node.probed_at = (is_suspect && is_wanted).then(|| now.saturating_sub(PROBE_ROUNDS * interval));
        }
        self.neighbourhood = None;
        is_wanted.then(|| Neighbourhood { neighbours: suspects.clone(), accused: suspects, ..Neighbourhood::default() })
    }

    /// The other members with their zones, in ring order after `id`.
    fn ring_after(&self, id: NodeId) -> impl DoubleEndedIterator<Item = (NodeId, &str)> {
        let ring = self.members.range((Excluded(id), Unbounded)).chain(self.members.range(..=id));
        ring.map(|(id, zone)| (*id, zone.as_str())).filter(|(id, _)| *id != self.options.me)
    }

    /// Walks the ring in both directions until it has passed enough live members. If it `seeks_zones`, it goes on
    /// forwards while all of them are in one other zone, because those beyond may have no neighbour in a second zone.
    fn find_neighbours(&self, seeks_zones: bool, now: Duration) -> BTreeSet<NodeId> {
        let me = self.options.me;
        let own_zone = self.members.get(&me).map(String::as_str);
        let mut found = BTreeSet::new();
        let mut walk = |ring: &mut dyn Iterator<Item = (NodeId, &str)>, seeks_zones: bool| {
            let (mut live, mut zones) = (0, BTreeSet::new());
            for (id, zone) in ring {
                found.insert(id);
                if self.is_reachable(id, now) {
                    live += 1;
                    zones.insert(zone);
                }
                let is_one_other_zone = zones.len() == 1 && zones.first().copied() != own_zone;
                if live >= NEIGHBOURS_PER_SIDE && !(seeks_zones && is_one_other_zone) {
                    break;
                }
            }
        };
        walk(&mut self.ring_after(me), seeks_zones);
        walk(&mut self.ring_after(me).rev(), false);
        found
    }

    /// The other members whose current incarnation is accused by members that this node does not suspect.
    fn accused_by_others(&self, now: Duration) -> BTreeSet<NodeId> {
        let me = self.options.me;
        let accusers = self.live_accusers(now).filter(|(id, _)| *id != me);
        let is_current = |(id, incarnation, _): &&Accusation| self.incarnation(*id) <= Some(*incarnation);
        let accused = accusers.flat_map(|(_, accuser)| &accuser.accusations).filter(is_current).map(|(id, ..)| *id);
        accused.filter(|id| *id != me && self.members.contains_key(id)).collect()
    }

    /// The polls and probes of one round, or `None` if this node gossips full digests.
    pub(super) fn polls_and_probes(
        &mut self,
        numbers: &RoundRandomness,
        now: Duration,
    ) -> Option<Vec<(NodeId, GossipMessage)>> {
        let mut hood = self.neighbourhood.take()?;
        self.choose_distant(&mut hood, numbers, now);
        let polled = hood.nearest.iter().chain(&hood.distant).filter(|id| self.is_reachable(**id, now));
        hood.cursors = polled.map(|id| (*id, hood.cursors.get(id).copied().flatten())).collect();

        // Other neighbours relay these heartbeats, so that a broken link accuses nobody.
        let is_late =
            |id: &NodeId| self.nodes.get(id).is_some_and(|it| now > it.last_heartbeat + self.options.interval);
        let mut late: Vec<NodeId> = hood.neighbours.iter().copied().filter(is_late).collect();
        late.sort_by_key(|id| self.is_suspect(*id, now));
        late.truncate(MAX_LATE_NEIGHBOURS);
        let poll = |(id, since): (&NodeId, &Option<ChangeCursor>)| {
            let digest = match since {
                Some(_) => self.digest_of([self.options.me, *id].into_iter().chain(late.iter().copied())),
                None => self.complete_digest(now),
            };
            (*id, GossipMessage::Poll { digest, since: *since })
        };
        let mut requests: Vec<_> = hood.cursors.iter().map(poll).collect();
        let probed = self.choose_probed(&mut hood, now);
        requests.extend(probed.into_iter().filter(|id| !hood.cursors.contains_key(id)).map(|id| (id, self.probe(id))));
        self.neighbourhood = Some(hood);
        Some(requests)
    }

    /// Replaces the distant members that are unreachable. Now and then it replaces one more, because they may all have
    /// been chosen on one side of a split.
    fn choose_distant(&self, hood: &mut Neighbourhood, numbers: &RoundRandomness, now: Duration) {
        let fits = |id: &NodeId| *id != self.options.me && self.members.contains_key(id) && self.is_reachable(*id, now);
        hood.distant.retain(fits);
        let [for_members @ .., _, for_replacing] = numbers;
        if hood.distant.len() == FAN_OUT && scale(*for_replacing, self.members.len()) == 0 {
            hood.distant.remove(0);
        }
        for number in for_members.iter().take(FAN_OUT - hood.distant.len()) {
            let chosen = self.members.keys().nth(scale(*number, self.members.len())).copied();
            let is_new = |id: &NodeId| !hood.neighbours.contains(id) && !hood.distant.contains(id);
            let chosen = chosen.filter(|id| fits(id) && is_new(id));
            hood.distant.extend(chosen);
        }
    }

    /// The connected members to probe: the neighbours, the accused, and the next one in turn for a clock sample.
    fn choose_probed(&self, hood: &mut Neighbourhood, now: Duration) -> BTreeSet<NodeId> {
        let me = self.options.me;
        let is_connected = |id: &NodeId| self.nodes.get(id).is_some_and(|node| !node.is_closed);
        let connected_after = |id| self.ring_after(id).map(|(id, _)| id).filter(is_connected);
        let suspects = hood.neighbours.iter().filter(|id| self.is_suspect(**id, now)).count();
        if suspects >= hood.known_suspects + MASS_FAILURE_SUSPECTS {
            hood.known_suspects = suspects;
            return connected_after(me).collect();
        }
        hood.known_suspects = hood.known_suspects.min(suspects);
        hood.sampled = connected_after(hood.sampled.unwrap_or(me)).next();
        hood.neighbours.iter().chain(&hood.accused).copied().filter(is_connected).chain(hood.sampled).collect()
    }
}
