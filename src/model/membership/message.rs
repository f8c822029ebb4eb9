//! The gossip messages and their size limits.
//!
//! ```text
//! a -- Open { digest of all that a knows } ---------------------------> b   records its heartbeats
//! a <- Reply { delta: what a is missing, wants: where b is behind } --- b
//! a -- Close { delta: what b is missing } ----------------------------> b   omitted if b is up to date
//! ```
//!
//! In a large cluster, `Poll` and `Changes` take the places of `Open` and `Reply`; see `changes.rs`.
//!
//! Invariant: no message longer than [`MAX_MESSAGE_BYTES`] is sent or read. What does not fit is sent later: the start
//! of digests and deltas rotates each round, so that every node gets its turn.
//!
//! Invariant: the entries of a [`NodeDelta`] are ascending by version and have no gaps after `since`, so that even
//! after truncation the last one shows how far the receiver is up to date.

use std::sync::Arc;

use annulus_base::codec::varint_len;
use annulus_base::types::{Incarnation, NodeId};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// Maximum size of a message.
pub(crate) const MAX_MESSAGE_BYTES: usize = 64 << 10;
/// Maximum size of one value.
pub const MAX_VALUE_BYTES: usize = 16 << 10;
/// Maximum total size of one node's values.
pub(crate) const MAX_STATE_BYTES: usize = 48 << 10;
/// Maximum number of keys per node.
pub(crate) const MAX_KEYS: usize = 128;

/// Overhead of a message: tags and counts.
pub(super) const FRAME_BYTES: usize = 16;
/// Maximum encoded size of an optional [`ChangeCursor`].
pub(super) const CURSOR_BYTES: usize = 1 + 10 + 10;

const _: () = assert!(MAX_VALUE_BYTES <= MAX_STATE_BYTES, "a value fits into a state");
const _: () = assert!(MAX_VALUE_BYTES + 4 * FRAME_BYTES + 128 < MAX_MESSAGE_BYTES / 2, "any entry fits, beside wants");

/// The key of a value that a node publishes about itself. Nodes relay keys that they do not know, so that newer nodes
/// can communicate through older ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Key(pub u16);

impl Key {
    /// The members that the node suspects; written only by this module.
    pub const SUSPECTS: Key = Key(0);
    /// The epoch of its topology.
    pub const EPOCH: Key = Key(1);
    /// Its load.
    pub const LOAD: Key = Key(2);
    /// Its disk usage.
    pub const DISK: Key = Key(3);
    /// The hints that it stores.
    pub const HINTS: Key = Key(4);
    /// Its addresses.
    pub const ADDRESSES: Key = Key(5);
    /// Its request to join, with its properties.
    pub const CANDIDATE: Key = Key(6);

    /// By how many milliseconds its clock is ahead, while it considers it skewed.
    pub const CLOCK: Key = Key(7);
    /// The levels that it offers and uses; see [`crate::membership::ProtocolLevel`].
    pub(crate) const FORMATS: Key = Key(8);
    /// Whether it requires a password from clients.
    pub const PASSWORD: Key = Key(9);
    /// That it may have lost writes, until anti-entropy has compared it with all other replicas.
    pub const SUSPECT_DATA: Key = Key(10);
    /// How far its lost writes are repaired, and the members whose loss it knows of.
    pub const QUARANTINE: Key = Key(23);
    /// The incarnation that its process started with, and a later one that its ledger has reached.
    pub const INCARNATIONS: Key = Key(27);
    /// Why it is unfit to lead, while it is.
    pub const HEALTH: Key = Key(24);

    /// Its rebalance progress.
    pub const REBALANCE: Key = Key(11);
    /// Its load relative to its capacity and, on the controller, the desired number of nodes.
    pub const SCALING: Key = Key(12);
    // Nodes of 0.4.0 and earlier use key 13, so it must not get another meaning.
    /// The cluster-wide settings that it does not follow.
    pub const SETTINGS: Key = Key(14);

    /// Since when it has been serving clients, for the choice of the Sentinel master.
    pub const SERVING_SINCE: Key = Key(22);
    /// Its `sentinel-port`, as a little-endian `u16`.
    pub const SENTINEL_PORT: Key = Key(26);

    /// Its port for TLS clients, as a little-endian `u16`, if that is not its client port.
    pub const TLS_PORT: Key = Key(20);
    /// Its `max-data-bytes` and `maxmemory-policy`, if they would start cache mode.
    pub const CACHE_MODE: Key = Key(21);

    /// One part of its purge floors. They are split so that raising one does not resend all.
    #[must_use]
    pub const fn floors(part: u8) -> Key {
        Key(0x100 | part as u16)
    }
}

/// A digest's summary of one node: how recent the sender's knowledge of it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DigestEntry {
    /// The node.
    pub node: NodeId,
    /// Its incarnation; zero if it was never heard from.
    pub incarnation: Incarnation,
    /// Its heartbeat counter in that incarnation.
    pub heartbeat: u64,
    /// The greatest version of its values.
    pub version: u64,
}

/// A summary of a node's gossip state, without the values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GossipDigest {
    /// Whether the sender knows no nodes other than those listed.
    pub is_complete: bool,
    /// One entry per node.
    pub entries: Vec<DigestEntry>,
}

/// One versioned value of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionedValue {
    /// The value's key.
    pub key: Key,
    /// Its version. All values of a node share one version counter.
    pub version: u64,
    /// The value.
    #[serde(serialize_with = "write_value", deserialize_with = "read_value")]
    pub value: Arc<[u8]>,
}

/// The updates about one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeDelta {
    /// The node.
    pub node: NodeId,
    /// Its incarnation.
    pub incarnation: Incarnation,
    /// Its heartbeat counter in that incarnation.
    pub heartbeat: u64,
    /// The version after which the entries start.
    pub since: u64,
    /// The changed values, sorted by version.
    pub entries: Vec<VersionedValue>,
}

/// Updates about several nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GossipDelta {
    /// One per node.
    pub nodes: Vec<NodeDelta>,
}

/// A position in the changes that one node has learned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeCursor {
    /// The incarnation of that node. Each counts from zero.
    pub incarnation: Incarnation,
    /// The number of changes.
    pub position: u64,
}

/// One message of a gossip exchange.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GossipMessage {
    /// Starts an exchange.
    Open(GossipDigest),
    /// Answers [`GossipMessage::Open`].
    Reply {
        /// The updates that the receiver is missing.
        delta: GossipDelta,
        /// The nodes for which the sender wants newer values.
        wants: GossipDigest,
    },
    /// Answers [`GossipMessage::Reply`].
    Close(GossipDelta),
    /// Starts an exchange in a large cluster.
    Poll {
        /// A few nodes, or all if there is no cursor.
        digest: GossipDigest,
        /// How far the sender has read the receiver's changes.
        since: Option<ChangeCursor>,
    },
    /// Answers [`GossipMessage::Poll`].
    Changes {
        /// The updates that the receiver is missing.
        delta: GossipDelta,
        /// The nodes for which the sender wants newer values.
        wants: GossipDigest,
        /// The cursor for the next poll, unless updates were left out.
        until: Option<ChangeCursor>,
    },
}

/// An error from decoding a gossip message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GossipMessageError {
    /// Above [`MAX_MESSAGE_BYTES`].
    #[error("a message of {0} bytes is too long")]
    TooLong(usize),
    /// The bytes are not a valid message.
    #[error("invalid gossip message")]
    Malformed,
}

impl GossipMessage {
    /// Whether it is sent as a response, and not as a request.
    #[must_use]
    pub fn is_response(&self) -> bool {
        matches!(self, GossipMessage::Reply { .. } | GossipMessage::Changes { .. })
    }

    /// Encodes the message.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("encoding into memory cannot fail")
    }

    /// Decodes a message.
    ///
    /// # Errors
    /// [`GossipMessageError`] if the bytes are too long or malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, GossipMessageError> {
        if bytes.len() > MAX_MESSAGE_BYTES {
            return Err(GossipMessageError::TooLong(bytes.len()));
        }
        match postcard::take_from_bytes(bytes) {
            Ok((message, [])) => Ok(message),
            _ => Err(GossipMessageError::Malformed),
        }
    }

    /// An upper bound on the length of [`GossipMessage::encode`], accurate to a few bytes.
    #[must_use]
    #[cfg(test)]
    pub(crate) fn bytes(&self) -> usize {
        let body = match self {
            GossipMessage::Open(digest) => digest.bytes(),
            GossipMessage::Reply { delta, wants } => delta.bytes() + wants.bytes(),
            GossipMessage::Close(delta) => delta.bytes(),
            GossipMessage::Poll { digest, .. } => digest.bytes() + CURSOR_BYTES,
            GossipMessage::Changes { delta, wants, .. } => delta.bytes() + wants.bytes() + CURSOR_BYTES,
        };
        FRAME_BYTES + body
    }
}

impl GossipDigest {
    pub(super) fn bytes(&self) -> usize {
        self.entries.iter().map(DigestEntry::bytes).sum()
    }
}

impl DigestEntry {
    pub(super) fn bytes(&self) -> usize {
        let DigestEntry { node, incarnation, heartbeat, version } = self;
        node.0.len() + varint_len(incarnation.0) + varint_len(*heartbeat) + varint_len(*version)
    }
}

impl GossipDelta {
    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.nodes.iter().map(NodeDelta::bytes).sum()
    }
}

impl NodeDelta {
    pub(super) fn bytes(&self) -> usize {
        self.header_bytes() + self.entries.iter().map(VersionedValue::bytes).sum::<usize>()
    }

    /// Encoded size without the entries.
    pub(super) fn header_bytes(&self) -> usize {
        let NodeDelta { node, incarnation, heartbeat, since, entries: _ } = self;
        let count = varint_len(MAX_KEYS as u64);
        node.0.len() + varint_len(incarnation.0) + varint_len(*heartbeat) + varint_len(*since) + count
    }
}

impl VersionedValue {
    pub(super) fn bytes(&self) -> usize {
        let length = self.value.len();
        varint_len(u64::from(self.key.0)) + varint_len(self.version) + varint_len(length as u64) + length
    }
}

fn write_value<S: Serializer>(value: &Arc<[u8]>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(value)
}

/// Checks the length before copying anything.
fn read_value<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<[u8]>, D::Error> {
    let bytes = <&[u8]>::deserialize(deserializer)?;
    if bytes.len() > MAX_VALUE_BYTES {
        return Err(de::Error::invalid_length(bytes.len(), &"a shorter value"));
    }
    Ok(bytes.into())
}
