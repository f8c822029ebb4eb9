//! The Scuttlebutt exchange: builds digests of what a node knows, and deltas of what its peer is missing.
//!
//! Deltas are truncated fairly: first the heartbeats of all nodes, then their values round-robin, oldest first,
//! starting with a different node each round. A node with many updates thus delays no other.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_base::types::NodeId;

use crate::membership::message::FRAME_BYTES;
use crate::membership::node_state::EndpointState;
use crate::membership::{
    DigestEntry, GossipDelta, GossipDigest, GossipMessage, Key, MAX_MESSAGE_BYTES, MAX_NON_MEMBERS, Membership,
    NodeDelta,
};

/// Identifies a value that changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValueChange {
    /// The node that published it.
    pub node: NodeId,
    /// Its key.
    pub key: Key,
}

/// The result of receiving a gossip message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct ReceiveResult {
    /// The message to send back, if any.
    pub reply: Option<GossipMessage>,
    /// The values that changed.
    pub changes: Vec<ValueChange>,
}

impl Membership {
    /// The message that begins an exchange.
    #[must_use]
    pub fn open(&self, now: Duration) -> GossipMessage {
        GossipMessage::Open(self.digest(now))
    }

    /// Handles a message from a peer.
    pub fn receive(&mut self, message: &GossipMessage, now: Duration) -> ReceiveResult {
        match message {
            GossipMessage::Open(digest) => {
                self.observe(digest, now);
                let wants = self.wants(digest);
                let delta = self.delta_for(digest, MAX_MESSAGE_BYTES - FRAME_BYTES - wants.bytes(), now);
                ReceiveResult { reply: Some(GossipMessage::Reply { delta, wants }), changes: Vec::new() }
            }
            GossipMessage::Poll { digest, since } => {
                self.observe(digest, now);
                ReceiveResult { reply: Some(self.answer_poll(digest, *since, now)), changes: Vec::new() }
            }
            GossipMessage::Reply { delta, wants } | GossipMessage::Changes { delta, wants, .. } => {
                let changes = self.apply(delta, now);
                let delta = self.delta_for(wants, MAX_MESSAGE_BYTES - FRAME_BYTES, now);
                ReceiveResult { reply: (!delta.nodes.is_empty()).then_some(GossipMessage::Close(delta)), changes }
            }
            GossipMessage::Close(delta) => ReceiveResult { reply: None, changes: self.apply(delta, now) },
        }
    }

    /// Handles the response of `from` to a request of this node.
    pub fn receive_response(&mut self, from: NodeId, message: &GossipMessage, now: Duration) -> ReceiveResult {
        let received = self.receive(message, now);
        if let Some(node) = self.nodes.get_mut(&from) {
            node.probed_at = None;
        }
        if let GossipMessage::Changes { delta, until, .. } = message {
            self.advance_cursor(from, delta, *until);
        }
        received
    }

    /// A digest of all known nodes, or of a rotating subset if that is too long. It takes at most half a message, which
    /// leaves the other half of the reply for the peer's requests.
    #[must_use]
    pub(crate) fn digest(&self, now: Duration) -> GossipDigest {
        self.digest_within(MAX_MESSAGE_BYTES / 2 - FRAME_BYTES, now)
    }

    pub(super) fn digest_within(&self, mut room: usize, now: Duration) -> GossipDigest {
        let all: Vec<DigestEntry> = self.visible_nodes(now).map(|(id, node)| node.digest_entry(id)).collect();
        let mut digest = GossipDigest { is_complete: true, entries: Vec::with_capacity(all.len()) };
        for line in rotated(&all, self.turn) {
            let bytes = line.bytes();
            if bytes > room {
                digest.is_complete = false;
                break;
            }
            room -= bytes;
            digest.entries.push(*line);
        }
        digest
    }

    /// The updates that the sender of `digest` is missing, truncated to `max_bytes`.
    #[must_use]
    pub(crate) fn delta_for(&self, digest: &GossipDigest, max_bytes: usize, now: Duration) -> GossipDelta {
        truncate_delta(&self.updates_for(digest, now), self.turn, max_bytes)
    }

    /// All updates that the sender of `digest` is missing. A partial digest asks only about the nodes in it.
    pub(super) fn updates_for(&self, digest: &GossipDigest, now: Duration) -> Vec<NodeDelta> {
        let lines: BTreeMap<NodeId, &DigestEntry> = digest.entries.iter().map(|line| (line.node, line)).collect();
        let update = |(id, node): (NodeId, &EndpointState)| node.delta_for(id, lines.get(&id).copied());
        if digest.is_complete {
            return self.visible_nodes(now).filter_map(update).collect();
        }
        let named = lines.keys().filter_map(|id| Some((*id, self.nodes.get(id)?)));
        named.filter(|(id, node)| self.is_visible(*id, node, now)).filter_map(update).collect()
    }

    /// Applies a delta and returns the values that changed.
    pub(crate) fn apply(&mut self, delta: &GossipDelta, now: Duration) -> Vec<ValueChange> {
        let mut changes = Vec::new();
        for update in &delta.nodes {
            let NodeDelta { node, incarnation, heartbeat, .. } = *update;
            self.observe_heartbeat(&DigestEntry { node, incarnation, heartbeat, version: 0 }, now);
            if let Some(known) = self.nodes.get_mut(&node).filter(|_| node != self.options.me) {
                let keys = self.changes.record((node, known), |known, position| known.apply(update, position));
                changes.extend(keys.into_iter().map(|key| ValueChange { node, key }));
            }
        }
        changes
    }

    /// Records the heartbeats in a digest.
    fn observe(&mut self, digest: &GossipDigest, now: Duration) {
        digest.entries.iter().for_each(|line| self.observe_heartbeat(line, now));
    }

    fn observe_heartbeat(&mut self, line: &DigestEntry, now: Duration) {
        if line.node == self.options.me {
            let myself = self.myself();
            if (line.incarnation, line.heartbeat) > (myself.incarnation, myself.heartbeat) {
                self.duplicate = Some(line.incarnation);
            }
            return;
        }
        let interval = self.options.interval;
        if let Some(node) = self.nodes.get_mut(&line.node) {
            node.observe_heartbeat(line, (interval, now));
        } else if !self.removed.contains(&line.node) && self.non_members() < MAX_NON_MEMBERS && line.incarnation.0 > 0 {
            let mut node = self.unknown_node(now);
            node.observe_heartbeat(line, (interval, now));
            self.nodes.insert(line.node, node);
        }
    }

    /// This node's versions of the nodes for which the sender of `digest` has newer values.
    pub(super) fn wants(&self, digest: &GossipDigest) -> GossipDigest {
        let is_behind = |line: &&DigestEntry| {
            let known = self.nodes.get(&line.node).filter(|_| line.node != self.options.me);
            known.is_some_and(|node| {
                let mine = node.digest_entry(line.node);
                mine.incarnation == line.incarnation && mine.version < line.version
            })
        };
        let mine = |line: &DigestEntry| self.nodes.get(&line.node).map(|node| node.digest_entry(line.node));
        let mut wants = GossipDigest { is_complete: false, entries: Vec::new() };
        let mut room = MAX_MESSAGE_BYTES / 2 - FRAME_BYTES;
        let behind: Vec<DigestEntry> = digest.entries.iter().filter(is_behind).filter_map(mine).collect();
        for line in rotated(&behind, self.turn) {
            room = room.saturating_sub(line.bytes());
            if room == 0 {
                break;
            }
            wants.entries.push(*line);
        }
        wants
    }
}

/// All `items`, rotated by a different offset each turn. Multiples of the golden ratio spread the offsets evenly over
/// any number of turns.
fn rotated<T>(items: &[T], turn: u64) -> impl Iterator<Item = &T> {
    let fraction = turn.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    let start = (fraction * items.len() as u64) >> 32;
    let (before, from) = items.split_at_checked(start as usize).unwrap_or((items, &[]));
    from.iter().chain(before)
}

/// As much of `all` as fits in `max_bytes`: the headers first, then one entry per node in turn.
pub(super) fn truncate_delta(all: &[NodeDelta], turn: u64, max_bytes: usize) -> GossipDelta {
    let all: Vec<&NodeDelta> = rotated(all, turn).collect();
    let mut room = max_bytes;
    let mut delta = GossipDelta::default();
    for &update in &all {
        if update.header_bytes() > room {
            break;
        }
        room -= update.header_bytes();
        delta.nodes.push(NodeDelta { entries: Vec::new(), ..*update });
    }
    let mut open: Vec<usize> = (0..delta.nodes.len()).collect();
    for rank in 0.. {
        open.retain(|&index| {
            let entry =
                all.get(index).and_then(|update| update.entries.get(rank)).filter(|entry| entry.bytes() <= room);
            if let (Some(entry), Some(node)) = (entry, delta.nodes.get_mut(index)) {
                room -= entry.bytes();
                node.entries.push(entry.clone());
            }
            entry.is_some()
        });
        if open.is_empty() {
            break;
        }
    }
    delta
}
