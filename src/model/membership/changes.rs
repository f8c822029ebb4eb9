//! Polls: a node asks the same members each round for the values that have changed since it last asked.
//!
//! Each node numbers the changes that it learns. A poll names the last number read, so its size and that of its answer
//! depend only on what has changed. The first poll of a member carries a complete digest instead.
//!
//! Invariant: a node has a cursor for a member only if it has every value that the member had at that position. After
//! an answer that was truncated or cannot be applied, it sends a complete digest again.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_base::types::NodeId;

use crate::membership::exchange::truncate_delta;
use crate::membership::message::{CURSOR_BYTES, ChangeCursor, FRAME_BYTES};
use crate::membership::node_state::EndpointState;
use crate::membership::{GossipDelta, GossipDigest, GossipMessage, MAX_MESSAGE_BYTES, Membership, NodeDelta};

/// The nodes in the order of their latest changes.
#[derive(Debug, Default)]
pub(super) struct ChangeIndex {
    /// The position of the latest change.
    position: u64,
    nodes: BTreeMap<u64, NodeId>,
}

impl ChangeIndex {
    /// Runs `change` on a node with the next position, which is used up if the node's values have changed.
    pub(super) fn record<T>(
        &mut self,
        (id, node): (NodeId, &mut EndpointState),
        change: impl FnOnce(&mut EndpointState, u64) -> T,
    ) -> T {
        let before = node.changed_at;
        let result = change(node, self.position + 1);
        if node.changed_at != before {
            self.position = node.changed_at;
            self.nodes.remove(&before);
            self.nodes.insert(self.position, id);
        }
        result
    }

    pub(super) fn retain(&mut self, is_known: impl Fn(&NodeId) -> bool) {
        self.nodes.retain(|_, id| is_known(id));
    }
}

impl Membership {
    /// A digest of all known nodes, which may take a whole message.
    pub(super) fn complete_digest(&self, now: Duration) -> GossipDigest {
        self.digest_within(MAX_MESSAGE_BYTES - FRAME_BYTES - CURSOR_BYTES, now)
    }

    pub(super) fn answer_poll(
        &self,
        digest: &GossipDigest,
        since: Option<ChangeCursor>,
        now: Duration,
    ) -> GossipMessage {
        let wants = self.wants(digest);
        let room = MAX_MESSAGE_BYTES - FRAME_BYTES - CURSOR_BYTES - wants.bytes();
        let incarnation = self.options.incarnation;
        let since = since.filter(|since| since.incarnation == incarnation);
        let mut updates = self.updates_for(digest, now);
        if let Some(ChangeCursor { position, .. }) = since {
            let changed = self.changes.nodes.range(position.saturating_add(1)..);
            let changed = changed.filter_map(|(_, id)| Some((*id, self.nodes.get(id)?)));
            let visible = changed.filter(|(id, node)| self.is_visible(*id, node, now));
            updates.extend(visible.map(|(id, node)| node.delta_after(id, position)));
        }
        let fits = updates.iter().map(NodeDelta::bytes).sum::<usize>() <= room;
        let until = ChangeCursor { incarnation, position: self.changes.position };
        let until = (fits && (since.is_some() || digest.is_complete)).then_some(until);
        let delta = if fits { GossipDelta { nodes: updates } } else { truncate_delta(&updates, self.turn, room) };
        GossipMessage::Changes { delta, wants, until }
    }

    /// Stores the cursor that `from` has answered with, after its `delta` was applied.
    pub(super) fn advance_cursor(&mut self, from: NodeId, delta: &GossipDelta, until: Option<ChangeCursor>) {
        let is_missed = |update: &NodeDelta| self.nodes.get(&update.node).is_some_and(|node| node.is_behind(update));
        let until = until.filter(|_| !delta.nodes.iter().any(is_missed));
        if let Some(cursor) = self.neighbourhood.as_mut().and_then(|hood| hood.cursors.get_mut(&from)) {
            *cursor = until;
        }
    }
}
