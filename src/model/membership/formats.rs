//! Protocol levels: which wire and storage formats a cluster may use. Each release adds one level.
//!
//! Under [`Key::FORMATS`] each node publishes the level that it *offers*, and the level that it uses. It offers the
//! level of its release, unless it holds the upgrade. A node rises to a level that all members offer, or that another
//! member uses. The level never falls. A node with data of a level below [`ProtocolLevel::OLDEST`] rises to
//! that before it opens its store, so no writer checks for those levels.
//!
//! To add a format, write it only if [`Membership::protocol_level`] has reached a constant that is named after it, never
//! [`ProtocolLevel::LATEST`]. Read it at any level, because members do not rise at the same moment.
//!
//! ```text
//! value   offered | used     each a set of 64 bits, as postcard writes a u64; later releases may add to the end
//! ```
//!
//! Level 1 is bits 0 to 43, which its release negotiates one by one. They are published as used only once they are
//! stored: its nodes adopt them, which would cut off a member of an older release. Each later level adds one bit.

use std::fmt;

use annulus_base::types::NodeId;
use serde::{Deserialize, Serialize};

use crate::membership::{GossipDigest, GossipMessage, Key, Membership};

const FIRST_LEVEL_BITS: u8 = 44;

/// The wire and storage formats of one release, and of all before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProtocolLevel(pub u8);

impl ProtocolLevel {
    /// The level of 0.4.0: the lowest at which a node serves, and the oldest release that may be a peer.
    pub const OLDEST: ProtocolLevel = ProtocolLevel(3);
    /// The level of this release.
    pub const LATEST: ProtocolLevel = ProtocolLevel(4);

    /// A replica's response to a lock request names the keys for which it does not count, and counts for the others.
    pub const PARTIAL_GRANTS: ProtocolLevel = ProtocolLevel(4);

    /// Replicas tell a backup their purge floors.
    pub const BACKUP_FLOORS: ProtocolLevel = ProtocolLevel(4);
    /// Replicas release the ranges that a backup has read, and tell it why they no longer have a range.
    pub const BACKUP_RELEASES: ProtocolLevel = ProtocolLevel(4);
    /// Replicas encode several collections for a backup in one request.
    pub const BACKUP_COLLECTIONS: ProtocolLevel = ProtocolLevel(4);
    /// Replicas list the keys in their WALs for a step.
    pub const BACKUP_STEPS: ProtocolLevel = ProtocolLevel(4);
    /// Replicas tell the scrub when they began to store a large collection.
    pub const AUDITED_CHUNK_SETS: ProtocolLevel = ProtocolLevel(4);

    /// A replica answers a sync with what it can read of a damaged range, and marks that response.
    pub const PARTIAL_SYNCS: ProtocolLevel = ProtocolLevel(4);

    /// A leader confirms the expiry of hash fields.
    pub const CONFIRMED_FIELDS: ProtocolLevel = ProtocolLevel(4);

    /// A check has the other members make new handshakes, and report their advisories.
    pub const HANDSHAKE_CHECKS: ProtocolLevel = ProtocolLevel(4);

    /// A lock request may carry the log's entry, and one node leads all partitions of three nodes.
    pub const EARLY_COMMITS: ProtocolLevel = ProtocolLevel(4);

    /// A member probes its disk for another that compares its own.
    pub const DISK_PROBES: ProtocolLevel = ProtocolLevel(4);

    /// A new replica copies the SSTables of its partitions, and its ledger says when it has finished that.
    pub const IMAGES: ProtocolLevel = ProtocolLevel(4);

    /// Records may contain JSON documents, and every member runs the commands for those and for Bloom filters.
    pub const JSON_AND_BLOOM: ProtocolLevel = ProtocolLevel(4);

    /// Members tell how long a key or a consumer has been idle, and whether XREADGROUP could claim an entry.
    pub const IDLE_TIMES: ProtocolLevel = ProtocolLevel(4);

    /// A member tells a joining node the cluster's level, so that the node never serves below it.
    pub const JOINS_AT_LEVEL: ProtocolLevel = ProtocolLevel(4);

    /// The level as gossip and the ledger store it.
    #[must_use]
    pub fn formats(self) -> u64 {
        (1 << (FIRST_LEVEL_BITS - 1 + self.0)) - 1
    }

    /// The highest level in `formats` that this release supports.
    #[must_use]
    pub fn from_formats(formats: u64) -> ProtocolLevel {
        ProtocolLevel(1 + (formats >> FIRST_LEVEL_BITS).trailing_ones() as u8).min(ProtocolLevel::LATEST)
    }
}

impl fmt::Display for ProtocolLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The value that a node publishes under [`Key::FORMATS`].
#[derive(Serialize, Deserialize)]
struct PublishedFormats {
    offered: u64,
    used: u64,
}

impl PublishedFormats {
    fn decode(value: &[u8]) -> Option<PublishedFormats> {
        postcard::take_from_bytes(value).ok().map(|(published, _)| published)
    }
}

impl GossipMessage {
    /// Asks for all that a node knows, and tells it nothing.
    #[must_use]
    pub fn query() -> GossipMessage {
        GossipMessage::Open(GossipDigest { is_complete: true, entries: Vec::new() })
    }

    /// The highest level that a node in this reply uses. One that has just joined has stored none yet, and does not count.
    #[must_use]
    pub fn highest_level(&self) -> Option<ProtocolLevel> {
        let GossipMessage::Reply { delta, .. } = self else { return None };
        let values = delta.nodes.iter().flat_map(|node| &node.entries).filter(|entry| entry.key == Key::FORMATS);
        let used = values.filter_map(|entry| PublishedFormats::decode(&entry.value)).map(|published| published.used);
        used.filter(|used| *used != 0).map(ProtocolLevel::from_formats).max()
    }
}

impl Membership {
    /// Publishes the levels that this node offers and uses.
    pub fn publish_formats(&mut self) {
        let offered = if self.holds_upgrade { self.protocol_level() } else { ProtocolLevel::LATEST };
        let published = PublishedFormats { offered: offered.formats(), used: self.stored_formats };
        let value = postcard::to_vec(&published).expect("encoding into memory cannot fail");
        // Cannot fail: this is the first value that a node publishes, and its length barely changes.
        let _ = self.set(Key::FORMATS, &value);
    }

    /// Rises to the level of `agreed`, which must be on disk.
    pub fn restore_formats(&mut self, agreed: u64) {
        self.stored_formats |= agreed & ProtocolLevel::LATEST.formats();
    }

    /// Offers no higher level than the one in use. Call it before anything is published.
    pub fn hold_upgrade(&mut self) {
        self.holds_upgrade = true;
    }

    /// The level whose formats this node may send and store.
    #[must_use]
    pub fn protocol_level(&self) -> ProtocolLevel {
        ProtocolLevel::from_formats(self.stored_formats)
    }

    /// The level that the last known incarnation of `node` offers.
    #[must_use]
    pub fn offered_level(&self, node: NodeId) -> Option<ProtocolLevel> {
        self.formats(node).map(|published| ProtocolLevel::from_formats(published.offered))
    }

    /// The level that each member is known to have reached.
    pub fn member_levels(&self) -> impl Iterator<Item = ProtocolLevel> {
        let used = |node: &NodeId| self.formats(*node).map_or(0, |published| published.used);
        self.members.keys().map(used).map(ProtocolLevel::from_formats)
    }

    fn formats(&self, node: NodeId) -> Option<PublishedFormats> {
        PublishedFormats::decode(self.value(node, Key::FORMATS)?)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use annulus_base::types::{Incarnation, NodeId};

    use super::ProtocolLevel;
    use crate::membership::{GossipMessage, Key, Membership, Options};

    const ME: NodeId = NodeId([1; 20]);
    const FIRST: u64 = 0x0fff_ffff_ffff;
    const SECOND: u64 = 0x1fff_ffff_ffff;
    const FOURTH: u64 = 0x7fff_ffff_ffff;

    fn node() -> Membership {
        let options = Options { me: ME, incarnation: Incarnation(1), interval: Duration::from_secs(1) };
        Membership::new(options, Duration::ZERO)
    }

    /// The node's value as 0.4.0 decodes it: the formats that are read, and those that are agreed.
    fn published(node: &mut Membership) -> (u64, u64) {
        node.publish_formats();
        postcard::from_bytes(node.value(ME, Key::FORMATS).unwrap()).unwrap()
    }

    #[test]
    fn only_stored_formats_are_published_as_used() {
        for stored in [0, 0x03ff_ffff, FIRST] {
            let mut node = node();
            node.restore_formats(stored);
            assert_eq!(published(&mut node), (FOURTH, stored));
            assert_eq!(node.protocol_level(), ProtocolLevel(1));
        }
    }

    #[test]
    fn query_reveals_the_level_in_use() {
        for (stored, level) in [(0, None), (FIRST, Some(1)), (SECOND, Some(2)), (FOURTH, Some(4))] {
            let mut node = node();
            node.restore_formats(stored);
            node.publish_formats();
            let reply = node.receive(&GossipMessage::query(), Duration::ZERO).reply.unwrap();
            assert_eq!(reply.highest_level(), level.map(ProtocolLevel));
        }
    }

    #[test]
    fn holding_node_offers_the_level_in_use_which_never_falls() {
        let mut node = node();
        node.hold_upgrade();
        assert_eq!(published(&mut node), (FIRST, 0));
        for (stored, used, level) in [(SECOND, SECOND, 2), (FIRST, SECOND, 2), (u64::MAX, FOURTH, 4)] {
            node.restore_formats(stored);
            assert_eq!(published(&mut node), (used, used));
            assert_eq!(node.protocol_level(), ProtocolLevel(level));
        }
    }
}
