//! Format negotiation for rolling upgrades: tracks which wire and storage formats all members can read.
//!
//! Each node publishes the formats it reads under [`Key::FORMATS`]. A format is sent to other nodes, or stored where
//! they read it, only once [`Membership::is_agreed`]: every member has published that it reads it. A member that
//! publishes nothing, as in the first release, reads none.
//!
//! A node that observes an agreement publishes it too, as does every node that hears of it, and stores it on disk. A
//! format thus stays agreed across restarts, without waiting for members that are away or never return. A node that is
//! downgraded after that cannot take part as before; where that would do harm, the handshake in `peer` rejects it with
//! the reason.
//!
//! To add a format, give it the next number here and check [`Membership::is_agreed`] wherever it is written. The same
//! release must read it.
//!
//! ```text
//! value   formats that are read | formats that are agreed     each a set of 64 bits, as postcard writes a u64; later
//!                                                             releases may add to the end
//! ```

use annulus_base::types::NodeId;
use serde::{Deserialize, Serialize};

use crate::membership::{Key, Membership};

/// A wire or storage format that not every release reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WireFormat(u8);

impl WireFormat {
    /// The handshake in which the initiating node authenticates first.
    pub const INITIATOR_FIRST: WireFormat = WireFormat(0);
    /// Delete markers: deletes as versions without a value ([`crate::causality::Version::delete_marker`]). All releases
    /// read them, but those that do not know them briefly count them as keys.
    pub const DELETE_MARKERS: WireFormat = WireFormat(1);
    /// Gossip responses whose header contains the node's cluster time, or zero while it is unsure of it.
    pub const TIME: WireFormat = WireFormat(2);
    /// Forwarded commands on several keys.
    pub const SEVERAL_KEYS: WireFormat = WireFormat(3);
    /// Forwarded commands whose replies come with a receipt.
    pub const RECEIPTS: WireFormat = WireFormat(4);
    /// Forwarded scripts.
    pub const SCRIPTS: WireFormat = WireFormat(5);
    /// Anti-entropy requests about whole partitions.
    pub const ANTI_ENTROPY: WireFormat = WireFormat(6);
    /// Topologies that only reorder preference lists, and the request that precedes their adoption.
    pub const ORDER: WireFormat = WireFormat(7);

    /// Records with values other than strings.
    pub const KINDS: WireFormat = WireFormat(8);

    /// Topologies with moving partitions, and the messages that move them and report progress.
    pub const REBALANCE: WireFormat = WireFormat(9);

    /// Pub/sub messages between members, and queries for subscribers.
    pub const PUBSUB: WireFormat = WireFormat(10);
    /// Tombstone GC rounds.
    pub const PURGES: WireFormat = WireFormat(11);

    /// Requests for range hashes.
    pub const RANGE_HASHES: WireFormat = WireFormat(12);

    /// Records that mark their prunable context entries.
    pub const PRUNABLE: WireFormat = WireFormat(13);

    /// Records that one member of a data centre relays to the others.
    pub const RELAYS: WireFormat = WireFormat(14);

    /// Requests about whole partitions whose responses say whether the replica is quarantined.
    pub const QUARANTINE: WireFormat = WireFormat(15);

    /// Requests that carry the last epoch that changed their partition, instead of the sender's epoch.
    pub const PARTITION_EPOCHS: WireFormat = WireFormat(16);

    /// Versions computed by a leader, and leaders' ballots.
    pub const BALLOTS: WireFormat = WireFormat(17);

    /// Forwarded commands with the sender's piggybacked read of the key.
    pub const PIGGYBACK: WireFormat = WireFormat(18);

    /// Records that carry a delta of a large collection, or all its elements.
    pub const DELTAS: WireFormat = WireFormat(19);

    /// Databases whose keys are all in one slot.
    pub const SINGLE_SLOT_DATABASES: WireFormat = WireFormat(20);

    /// Forwarded commands whose replies include the command's outcome.
    pub const VERDICTS: WireFormat = WireFormat(21);

    /// Per-partition transaction logs, and requests for their contents.
    pub const TXN_LOGS: WireFormat = WireFormat(22);

    /// Forwarded commands and requests with a ballot that carry the last epoch that changed their keys' preference
    /// lists.
    pub const COMMAND_EPOCHS: WireFormat = WireFormat(23);

    /// Forwarded transactions on one slot with arbitrary commands, including scripts that name one of its keys.
    pub const QUEUES: WireFormat = WireFormat(24);

    /// Records that carry a delta of a large stream, or all of it.
    pub const STREAMS: WireFormat = WireFormat(25);

    /// Header-only reads of a large collection, and paged transfers of its elements.
    pub const TRANSFERS: WireFormat = WireFormat(26);

    /// Key locks on replicas, and transactions on keys of any partitions.
    pub const LOCKS: WireFormat = WireFormat(27);

    /// Copies of large collections of any size, in pages of chunks.
    pub const PAGED_COPIES: WireFormat = WireFormat(28);

    /// Registrations of blocked clients with a partition's leader, and its wake-ups.
    pub const WAKEUPS: WireFormat = WireFormat(29);

    /// Requests that share or flush the script cache.
    pub const SHARED_SCRIPTS: WireFormat = WireFormat(30);

    /// Topologies with cluster-wide settings, users and a replication factor per data centre.
    pub const CLUSTER_METADATA: WireFormat = WireFormat(31);

    /// Forwarded commands that name the user who sent them.
    pub const USERS: WireFormat = WireFormat(32);

    /// Requests that open, read and close the snapshots of a cluster backup.
    pub const BACKUPS: WireFormat = WireFormat(33);

    /// Function libraries, and forwarded function calls.
    pub const FUNCTIONS: WireFormat = WireFormat(34);

    /// Forwarded `MOVE`, `DELIFEQ` and `SET` with `IFEQ`.
    pub const MORE_COMMANDS: WireFormat = WireFormat(35);

    /// The settings and messages of cache mode.
    pub const EVICTION: WireFormat = WireFormat(36);

    /// Keyspace events and invalidations between members.
    pub const EVENTS: WireFormat = WireFormat(37);

    /// Values of up to 16 MB by default.
    pub const LARGE_VALUES: WireFormat = WireFormat(38);

    /// Requests that ask a replica whether it has a connection's writes.
    pub const WRITE_ACKS: WireFormat = WireFormat(39);

    /// Requests that pause the clients of all members, and the notice of a member that stops.
    pub const CLIENT_PAUSE: WireFormat = WireFormat(40);

    /// Large lists with an index, and deltas that remove or insert list elements.
    pub const LIST_INDEXES: WireFormat = WireFormat(41);

    /// Gossip polls, and peer connections that stay open while they are idle.
    pub const GOSSIP_POLLS: WireFormat = WireFormat(42);

    /// Answers that return a long command to its sender, and requests for the pages of a streamed reply.
    pub const LONG_COMMANDS: WireFormat = WireFormat(43);

    /// All formats that this release reads.
    const ALL: [WireFormat; 44] = [
        WireFormat::INITIATOR_FIRST,
        WireFormat::DELETE_MARKERS,
        WireFormat::TIME,
        WireFormat::SEVERAL_KEYS,
        WireFormat::RECEIPTS,
        WireFormat::SCRIPTS,
        WireFormat::ANTI_ENTROPY,
        WireFormat::ORDER,
        WireFormat::KINDS,
        WireFormat::REBALANCE,
        WireFormat::PUBSUB,
        WireFormat::PURGES,
        WireFormat::RANGE_HASHES,
        WireFormat::PRUNABLE,
        WireFormat::RELAYS,
        WireFormat::QUARANTINE,
        WireFormat::PARTITION_EPOCHS,
        WireFormat::BALLOTS,
        WireFormat::PIGGYBACK,
        WireFormat::DELTAS,
        WireFormat::SINGLE_SLOT_DATABASES,
        WireFormat::VERDICTS,
        WireFormat::TXN_LOGS,
        WireFormat::COMMAND_EPOCHS,
        WireFormat::QUEUES,
        WireFormat::STREAMS,
        WireFormat::TRANSFERS,
        WireFormat::LOCKS,
        WireFormat::PAGED_COPIES,
        WireFormat::WAKEUPS,
        WireFormat::SHARED_SCRIPTS,
        WireFormat::CLUSTER_METADATA,
        WireFormat::USERS,
        WireFormat::BACKUPS,
        WireFormat::FUNCTIONS,
        WireFormat::MORE_COMMANDS,
        WireFormat::EVICTION,
        WireFormat::EVENTS,
        WireFormat::LARGE_VALUES,
        WireFormat::WRITE_ACKS,
        WireFormat::CLIENT_PAUSE,
        WireFormat::LIST_INDEXES,
        WireFormat::GOSSIP_POLLS,
        WireFormat::LONG_COMMANDS,
    ];

    fn bit(self) -> u64 {
        1 << self.0
    }
}

/// The value that a node publishes under [`Key::FORMATS`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct PublishedFormats {
    read: u64,
    agreed: u64,
}

impl Membership {
    /// Publishes the formats that this release reads, and those that are agreed by now.
    pub fn publish_formats(&mut self) {
        if !std::mem::take(&mut self.has_new_formats) {
            return;
        }
        let members = || self.members.keys().map(|node| self.formats(*node));
        let read = WireFormat::ALL.into_iter().fold(0, |read, format| read | format.bit()) & !self.withheld;
        // This node may not have published anything yet.
        let others = self.members.keys().filter(|node| **node != self.options.me).map(|node| self.formats(*node));
        let read_by_all = others.fold(read, |all, published| all & published.read);
        let agreed = members().fold(read_by_all | self.agreed, |agreed, published| agreed | published.agreed);
        let is_member = self.members.contains_key(&self.options.me);
        let published = PublishedFormats { read, agreed: if is_member { agreed } else { 0 } };
        let value = postcard::to_allocvec(&published).expect("encoding into memory cannot fail");
        // Cannot fail: this is the first value that a node publishes, and its length barely changes.
        let _ = self.set(Key::FORMATS, &value);
        // A member of an older release may appear after the agreement, and needs everybody's heartbeats.
        let polls = WireFormat::GOSSIP_POLLS;
        let is_older = |node: &NodeId| self.value(*node, Key::FORMATS).is_some() && !self.reads(*node, polls);
        self.do_all_read_polls = self.is_agreed(polls) && !self.members.keys().any(is_older);
    }

    /// Restores the formats that an earlier incarnation knew to be agreed.
    pub fn restore_formats(&mut self, agreed: u64) {
        (self.agreed, self.has_new_formats) = (agreed, true);
    }

    /// Does not announce `formats`, like an older release. Call it before anything is published.
    pub fn withhold_formats(&mut self, formats: &[WireFormat]) {
        self.withheld = formats.iter().fold(0, |withheld, format| withheld | format.bit());
    }

    /// The agreed formats, to be saved for the next incarnation.
    #[must_use]
    pub fn agreed_formats(&self) -> u64 {
        self.formats(self.options.me).agreed
    }

    /// Whether every member reads `format`, so that it may be sent and stored. Once true, it stays true.
    #[must_use]
    pub fn is_agreed(&self, format: WireFormat) -> bool {
        self.formats(self.options.me).agreed & format.bit() != 0
    }

    /// Whether `node` has published that it reads `format`.
    #[must_use]
    pub fn reads(&self, node: NodeId, format: WireFormat) -> bool {
        self.formats(node).read & format.bit() != 0
    }

    /// Whether some member is known not to read `format`. A member not heard from yet, as after a start, is assumed to
    /// read it, so use this only for formats that do little harm.
    #[must_use]
    pub fn is_unknown_to_some(&self, format: WireFormat) -> bool {
        let others = self.members.keys().filter(|node| **node != self.options.me);
        let mut heard = others.filter(|node| self.value(**node, Key::EPOCH).is_some());
        heard.any(|node| self.formats(*node).read & format.bit() == 0)
    }

    fn formats(&self, node: NodeId) -> PublishedFormats {
        let value = self.value(node, Key::FORMATS).unwrap_or_default();
        postcard::take_from_bytes(value).map(|(published, _)| published).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use annulus_base::types::{Incarnation, NodeId};

    use super::WireFormat;
    use crate::membership::{Key, Membership, Options, ZonedMember};

    fn node(number: u8, incarnation: u64) -> Membership {
        let (me, interval) = (NodeId([number; 20]), Duration::from_secs(1));
        let mut node = Membership::new(Options { me, incarnation: Incarnation(incarnation), interval }, Duration::ZERO);
        let members = [1, 2, 3].map(|number| ZonedMember { id: NodeId([number; 20]), zone: "z".into() });
        node.set_members(&members, &[], Duration::ZERO);
        node
    }

    /// Runs gossip between two nodes until both know the same.
    fn meet(one: &mut Membership, other: &mut Membership) {
        for _ in 0..2 {
            for node in [&mut *one, &mut *other] {
                node.tick(Duration::ZERO);
                node.publish_formats();
            }
            let reply = other.receive(&one.open(Duration::ZERO), Duration::ZERO).reply.expect("an answer");
            if let Some(close) = one.receive(&reply, Duration::ZERO).reply {
                assert!(other.receive(&close, Duration::ZERO).reply.is_none());
            }
        }
        [one, other].into_iter().for_each(Membership::publish_formats);
    }

    #[test]
    fn format_is_agreed_permanently_once_all_members_read_it() {
        let (mut one, mut two, mut three) = (node(1, 1), node(2, 1), node(3, 1));
        meet(&mut one, &mut two);
        assert!(!one.is_agreed(WireFormat::INITIATOR_FIRST), "of the third nothing was heard");
        // A node of the first release publishes no formats, and relays keys that it does not know.
        three.set(Key::EPOCH, b"1").expect("room");
        for _ in 0..2 {
            three.tick(Duration::ZERO);
            let reply = three.receive(&one.open(Duration::ZERO), Duration::ZERO).reply.expect("an answer");
            drop(one.receive(&reply, Duration::ZERO));
            one.publish_formats();
        }
        assert!(one.value(NodeId([3; 20]), Key::EPOCH).is_some() && !one.is_agreed(WireFormat::INITIATOR_FIRST));
        assert!(
            one.is_unknown_to_some(WireFormat::DELETE_MARKERS) && !two.is_unknown_to_some(WireFormat::DELETE_MARKERS)
        );
        let mut three = node(3, 2);
        meet(&mut three, &mut one);
        meet(&mut one, &mut two);
        assert!([&one, &two].into_iter().all(|node| node.is_agreed(WireFormat::INITIATOR_FIRST)));
        // A restarted node learns of the agreement from any other, even if the rest are away.
        let mut two = node(2, 2);
        two.publish_formats();
        assert!(!two.is_agreed(WireFormat::INITIATOR_FIRST));
        meet(&mut two, &mut one);
        assert!(two.is_agreed(WireFormat::INITIATOR_FIRST));
        // If all nodes went down and one never returns, a node restores the agreement from its disk.
        let mut again = node(2, 3);
        again.restore_formats(two.agreed_formats());
        again.publish_formats();
        assert!(again.is_agreed(WireFormat::INITIATOR_FIRST));
    }
}
