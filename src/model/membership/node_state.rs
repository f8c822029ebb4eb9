//! The gossip state of one node: its incarnation, heartbeat and versioned values.
//!
//! Invariant: `version` is the greatest version in `entries`, and no earlier version is missing unless a later one
//! replaced it.
//!
//! Invariant: a newer incarnation starts with empty state, and an older one changes nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Incarnation, NodeId};

use crate::membership::detector::PhiDetector;
use crate::membership::suspicion::{Accusation, decode_accusations};
use crate::membership::{DigestEntry, Key, MAX_KEYS, MAX_STATE_BYTES, MAX_VALUE_BYTES, NodeDelta, VersionedValue};

#[derive(Clone, Debug)]
struct StoredValue {
    version: u64,
    /// Its position among the changes that this node has learned.
    position: u64,
    value: Arc<[u8]>,
}

/// The state of one node: authoritative for this node, and as last received for others.
#[derive(Clone, Debug)]
pub(super) struct EndpointState {
    pub(super) incarnation: Incarnation,
    pub(super) heartbeat: u64,
    version: u64,
    entries: BTreeMap<Key, StoredValue>,
    /// The position of its latest change among those that this node has learned.
    pub(super) changed_at: u64,
    /// The decoded value of [`Key::SUSPECTS`], sorted by accused node. Cached, because each liveness check consults all
    /// members.
    pub(super) accusations: Vec<Accusation>,
    /// Total size of all values.
    bytes: usize,

    /// Whether this node expects its heartbeats. In a large cluster it expects only those of its neighbours.
    pub(super) is_watched: bool,
    pub(super) detector: PhiDetector,
    /// Since when it has been accused by others and has not answered this node.
    pub(super) probed_at: Option<Duration>,
    /// When its last new heartbeat arrived.
    pub(super) last_heartbeat: Duration,
    /// Whether this node's connection to it is closed.
    pub(super) is_closed: bool,
}

impl EndpointState {
    /// The state of a node that was never heard from.
    pub(super) fn unknown(interval: Duration, now: Duration) -> Self {
        EndpointState {
            incarnation: Incarnation(0),
            heartbeat: 0,
            version: 0,
            entries: BTreeMap::new(),
            changed_at: 0,
            accusations: Vec::new(),
            bytes: 0,
            is_watched: true,
            detector: PhiDetector::new(interval, now),
            probed_at: None,
            last_heartbeat: now,
            is_closed: false,
        }
    }

    pub(super) fn digest_entry(&self, node: NodeId) -> DigestEntry {
        DigestEntry { node, incarnation: self.incarnation, heartbeat: self.heartbeat, version: self.version }
    }

    /// Its accusation of `id`, if any.
    pub(super) fn accusation_of(&self, id: NodeId) -> Option<&Accusation> {
        self.accusations.get(self.accusations.binary_search_by_key(&id, |(id, ..)| *id).ok()?)
    }

    pub(super) fn value(&self, key: Key) -> Option<&[u8]> {
        self.entries.get(&key).map(|stored| &stored.value[..])
    }

    /// Records a heartbeat and returns whether it is new. A newer incarnation resets all state except this node's
    /// own bookkeeping.
    pub(super) fn observe_heartbeat(&mut self, line: &DigestEntry, (interval, now): (Duration, Duration)) -> bool {
        if line.incarnation > self.incarnation {
            let heartbeat = line.heartbeat;
            *self = EndpointState {
                incarnation: line.incarnation,
                heartbeat,
                changed_at: self.changed_at,
                is_watched: self.is_watched,
                is_closed: self.is_closed,
                ..EndpointState::unknown(interval, now)
            };
            return true;
        }
        let is_newer = line.incarnation == self.incarnation && line.heartbeat > self.heartbeat;
        if is_newer {
            self.heartbeat = line.heartbeat;
            self.last_heartbeat = now;
            if self.is_watched {
                self.detector.on_heartbeat(now);
            }
        }
        is_newer
    }

    /// The updates missing at a peer whose digest has `line`; `None` if there are none.
    pub(super) fn delta_for(&self, node: NodeId, line: Option<&DigestEntry>) -> Option<NodeDelta> {
        let same_incarnation = line.filter(|line| line.incarnation == self.incarnation);
        let since = same_incarnation.map_or(0, |line| line.version);
        let is_older = line.is_some_and(|line| line.incarnation > self.incarnation);
        let is_known =
            same_incarnation.is_some_and(|line| line.heartbeat >= self.heartbeat && line.version >= self.version);
        if is_older || is_known || self.incarnation == Incarnation(0) {
            return None;
        }
        Some(self.delta_since(node, since))
    }

    /// The values that this node has learned after `position`.
    pub(super) fn delta_after(&self, node: NodeId, position: u64) -> NodeDelta {
        let earlier = self.entries.values().filter(|stored| stored.position <= position);
        self.delta_since(node, earlier.map(|stored| stored.version).max().unwrap_or(0))
    }

    fn delta_since(&self, node: NodeId, since: u64) -> NodeDelta {
        let newer = self.entries.iter().filter(|(_, stored)| stored.version > since);
        let mut entries: Vec<VersionedValue> = newer
            .map(|(&key, stored)| VersionedValue { key, version: stored.version, value: stored.value.clone() })
            .collect();
        entries.sort_by_key(|entry| entry.version);
        NodeDelta { node, incarnation: self.incarnation, heartbeat: self.heartbeat, since, entries }
    }

    /// Whether `delta` has values that are missing here.
    pub(super) fn is_behind(&self, delta: &NodeDelta) -> bool {
        delta.incarnation == self.incarnation && delta.entries.last().is_some_and(|last| last.version > self.version)
    }

    /// Applies entries of the current incarnation and returns the changed keys. Stops at a gap or a limit.
    pub(super) fn apply(&mut self, delta: &NodeDelta, position: u64) -> Vec<Key> {
        let mut changed = Vec::new();
        if delta.incarnation != self.incarnation || delta.since > self.version {
            return changed;
        }
        for entry in delta.entries.iter().filter(|entry| entry.version > delta.since) {
            if entry.version <= self.version {
                continue;
            }
            if !self.has_room(entry.key, entry.value.len()) {
                break;
            }
            self.put(entry.key, StoredValue { version: entry.version, position, value: entry.value.clone() });
            changed.push(entry.key);
        }
        changed
    }

    /// Whether a value of `bytes` fits under `key`.
    pub(super) fn has_room(&self, key: Key, bytes: usize) -> bool {
        let old = self.value(key).map(<[u8]>::len);
        let keys = self.entries.len() + usize::from(old.is_none());
        bytes <= MAX_VALUE_BYTES && self.bytes - old.unwrap_or(0) + bytes <= MAX_STATE_BYTES && keys <= MAX_KEYS
    }

    /// Sets `key` with the next version.
    pub(super) fn set(&mut self, key: Key, value: &[u8], position: u64) {
        self.put(key, StoredValue { version: self.version + 1, position, value: value.into() });
    }

    fn put(&mut self, key: Key, stored: StoredValue) {
        if key == Key::SUSPECTS {
            self.accusations = decode_accusations(&stored.value);
        }
        self.bytes += stored.value.len();
        (self.version, self.changed_at) = (stored.version, stored.position);
        if let Some(old) = self.entries.insert(key, stored) {
            self.bytes -= old.value.len();
        }
    }
}
