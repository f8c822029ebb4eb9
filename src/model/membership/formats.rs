//! Protocol levels: which wire and storage formats a cluster may use. Each release adds one level.
//!
//! Under [`Key::FORMATS`] each node publishes the level that it *offers*, and the level that it uses. It offers the
//! level of its release, unless it holds the upgrade. A node rises to a level that all members offer, or that another
//! member uses. The level never falls.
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

use crate::membership::{Key, Membership};

const FIRST_LEVEL_BITS: u8 = 44;

/// The wire and storage formats of one release, and of all before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProtocolLevel(pub u8);

impl ProtocolLevel {
    /// The level of 0.2.0. A cluster whose data is that old, or older, runs at this level until it rises.
    pub const OLDEST: ProtocolLevel = ProtocolLevel(1);
    /// The level of 0.4.0, the oldest release that may be a peer.
    pub const OLDEST_PEER: ProtocolLevel = ProtocolLevel(3);
    /// The level of this release.
    pub const LATEST: ProtocolLevel = ProtocolLevel(4);

    /// The commands and options that Redis 7.2 and 7.4 added, such as field TTLs.
    pub const REDIS_7_4: ProtocolLevel = ProtocolLevel(2);
    /// Strings in chunks, and stream consumers with two timestamps.
    pub const CHUNKED_STRINGS: ProtocolLevel = ProtocolLevel(2);
    /// The global and auxiliary transaction logs, which the voters store.
    pub const VOTER_LOGS: ProtocolLevel = ProtocolLevel(2);
    /// Forwarded transactions carry a number, and their replies are stored in the log.
    pub const NUMBERED_ATTEMPTS: ProtocolLevel = ProtocolLevel(2);
    /// Leaders announce takeovers, report their health, pause for a new topology, confirm expiries and run deletes.
    pub const LEADER_REQUESTS: ProtocolLevel = ProtocolLevel(2);
    /// Replicas answer the items of a read in order, and list tombstones in a scan.
    pub const ORDERED_READS: ProtocolLevel = ProtocolLevel(2);
    /// Members answer questions about their health, clients, scripts and lock holders.
    pub const DIAGNOSTICS: ProtocolLevel = ProtocolLevel(2);
    /// Backups contain siblings.
    pub const BACKUP_SIBLINGS: ProtocolLevel = ProtocolLevel(2);
    /// A running node raises its incarnation at intervals.
    pub const PERIODIC_INCARNATIONS: ProtocolLevel = ProtocolLevel(2);

    /// Errors between nodes carry their kind and effect.
    pub const TYPED_ERRORS: ProtocolLevel = ProtocolLevel(3);
    /// A blocked consumer's node asks a replica in one request whether its group has new entries.
    pub const GROUP_PROBE: ProtocolLevel = ProtocolLevel(3);
    /// An XREAD of one stream is forwarded to a replica.
    pub const FORWARDED_XREAD: ProtocolLevel = ProtocolLevel(3);
    /// A replica fetches several small collections with one request.
    pub const BATCHED_CATCH_UPS: ProtocolLevel = ProtocolLevel(3);
    /// A forwarded pipeline marks where each of its commands and `MULTI` blocks begins.
    pub const EXECUTION_UNITS: ProtocolLevel = ProtocolLevel(3);
    /// A message can carry the commands of several clients, and then none of them waits for a lock.
    pub const SHARED_MESSAGES: ProtocolLevel = ProtocolLevel(3);
    /// The receiver of a forwarded command times it out, and the sender waits while the receiver shows signs of life.
    pub const FORWARD_PROGRESS: ProtocolLevel = ProtocolLevel(3);
    /// A read can limit the size of the values that a replica sends.
    pub const LIMITED_READS: ProtocolLevel = ProtocolLevel(3);
    /// No member forwards a lone `DEL` as an update.
    pub const DELETES_IN_TXNS: ProtocolLevel = ProtocolLevel(3);
    /// A node saves its range hashes. An earlier release would not discard them when it replaces the store.
    pub const SAVED_RANGE_HASHES: ProtocolLevel = ProtocolLevel(3);
    /// The ledger and gossip name the partitions that a loss of data has spared, or that are repaired.
    pub const INTACT_PARTITIONS: ProtocolLevel = ProtocolLevel(3);
    /// A sync can skip the records up to the purge floor, whose LSN is in the ledger.
    pub const INCREMENTAL_SYNCS: ProtocolLevel = ProtocolLevel(3);
    /// Replicas tell a backup which key ranges have changed since an earlier one.
    pub const INCREMENTAL_BACKUPS: ProtocolLevel = ProtocolLevel(3);
    /// Replicas compare digests of the elements of large collections.
    pub const ELEMENT_DIGESTS: ProtocolLevel = ProtocolLevel(3);
    /// Every write maintains the expiry index, so a node may record that its index is complete.
    pub const EXPIRY_INDEX: ProtocolLevel = ProtocolLevel(3);
    /// An executor returns a long transaction to its origin, which sends it to a log of its own.
    pub const LONG_LOGS: ProtocolLevel = ProtocolLevel(3);
    /// A replica defers the grant of a key that is slow to read, and prefetches it on request.
    pub const DEFERRED_GRANTS: ProtocolLevel = ProtocolLevel(3);
    /// A transaction that only changes the TTL of a long string commits a record without it.
    pub const OMITTED_STRINGS: ProtocolLevel = ProtocolLevel(3);
    /// A replica may ask an executor to leave a key unlocked for a while.
    pub const KEY_PAUSES: ProtocolLevel = ProtocolLevel(3);
    /// The lock holders of a key store a large result before its transaction commits.
    pub const STAGED_VERSIONS: ProtocolLevel = ProtocolLevel(3);
    /// A chunked string may have gaps and 512 MB, a hash may have external values, and a command may refer to an upload.
    pub const LONG_VALUES: ProtocolLevel = ProtocolLevel(3);
    /// An executor reports the keys that a forwarded script has used, for client-side caching.
    pub const SCRIPT_KEYS: ProtocolLevel = ProtocolLevel(3);
    /// The topology may place partitions in groups.
    pub const GROUPS: ProtocolLevel = ProtocolLevel(3);
    /// A replica's response to a lock request names the keys for which it does not count, and counts for the others.
    pub const PARTIAL_GRANTS: ProtocolLevel = ProtocolLevel(4);

    /// Replicas tell a backup their purge floors.
    pub const BACKUP_FLOORS: ProtocolLevel = ProtocolLevel(4);
    /// Replicas tell the scrub when they began to store a large collection.
    pub const AUDITED_CHUNK_SETS: ProtocolLevel = ProtocolLevel(4);

    /// A replica answers a sync with what it can read of a damaged range, and marks that response.
    pub const PARTIAL_SYNCS: ProtocolLevel = ProtocolLevel(4);

    /// A leader confirms the expiry of hash fields.
    pub const CONFIRMED_FIELDS: ProtocolLevel = ProtocolLevel(4);

    /// A check has the other members make new handshakes, and report their advisories.
    pub const HANDSHAKE_CHECKS: ProtocolLevel = ProtocolLevel(4);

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

impl Membership {
    /// Publishes the levels that this node offers and uses.
    pub fn publish_formats(&mut self) {
        let offered = if self.holds_upgrade { self.protocol_level() } else { ProtocolLevel::LATEST };
        let published = PublishedFormats { offered: offered.formats(), used: self.stored_formats };
        let value = postcard::to_allocvec(&published).expect("encoding into memory cannot fail");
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
        postcard::take_from_bytes(self.value(node, Key::FORMATS)?).ok().map(|(published, _)| published)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use annulus_base::types::{Incarnation, NodeId};

    use super::ProtocolLevel;
    use crate::membership::{Key, Membership, Options};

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
            assert_eq!(node.protocol_level(), ProtocolLevel::OLDEST);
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
