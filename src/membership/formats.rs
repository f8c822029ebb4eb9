//! Which formats the members read: what lets a cluster be upgraded node by node.
//!
//! Each node tells under [`Key::FORMATS`] which of the formats below it reads. What such a format stands for is sent to others,
//! or kept where others read it, only once [`Membership::is_agreed`]: every member has told that it reads it. A member that
//! tells nothing, as all of the first release do, reads none.
//!
//! Whoever has seen that tells it too, so does whoever hears of it, and it is kept on disk. So it stays agreed when nodes start again,
//! without waiting for members that are away, or that never come back. A node that is started with an older release after that can no longer be talked to as
//! before; where it would do harm it is refused, with the reason (the handshake of `peer` does).
//!
//! To add a format: give it the next number here, and ask [`Membership::is_agreed`] where it is written. It is read from the
//! same release on.
//!
//! ```text
//! value   formats that are read | formats that are agreed     each a set of 64 bits, as postcard writes a u64; later
//!                                                             releases may add to the end
//! ```

use serde::{Deserialize, Serialize};

use crate::membership::{Key, Membership};
use crate::types::NodeId;

/// Something that not every release reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Format(u8);

impl Format {
    /// The greeting between nodes in which who asks proves himself first.
    pub const ASKER_FIRST: Format = Format(0);
    /// Deletes that are versions without a value ([`crate::causality::Version::grave`]). All releases read them; those that do not
    /// know them count them as keys for a moment.
    pub const GRAVES: Format = Format(1);
    /// Answers to gossip whose header tells the time that the node goes by, or zero while it is not sure of that.
    pub const TIME: Format = Format(2);
    /// Forwarded commands on several keys.
    pub const SEVERAL_KEYS: Format = Format(3);
    /// Forwarded commands whose replies come with a receipt.
    pub const RECEIPTS: Format = Format(4);
    /// Forwarded scripts.
    pub const SCRIPTS: Format = Format(5);
    /// Questions about whole arcs, by which members make their copies alike.
    pub const EXCHANGE: Format = Format(6);
    /// Topologies that only change the order of lists, and the question that comes before anybody goes by it.
    pub const ORDER: Format = Format(7);

    /// Records with values that are no strings.
    pub const KINDS: Format = Format(8);

    /// Topologies in which arcs move: what moves them, and what is told of it.
    pub const MOVES: Format = Format(9);

    /// Messages to the clients of all members, and the question who listens.
    pub const MESSAGES: Format = Format(10);
    /// Purge rounds.
    pub const PURGES: Format = Format(11);

    /// Questions about what copies add up to.
    pub const SUMS: Format = Format(12);

    /// Records that say which entries of their contexts will go.
    pub const FADED: Format = Format(13);

    /// Records that one member of a data centre takes for all of them.
    pub const RELAYS: Format = Format(14);

    /// Questions about whole arcs whose answers say whether the copies that they tell of count.
    pub const ASIDE: Format = Format(15);

    /// Requests that say the last epoch that changed what they are about, instead of the one that their sender goes by.
    pub const ARC_EPOCHS: Format = Format(16);

    /// Versions that were computed, and the ballots of those who compute them.
    pub const BALLOTS: Format = Format(17);

    /// Forwarded commands that come with what their sender holds of the key.
    pub const ENCLOSED: Format = Format(18);

    /// Records that tell what has become of a long collection, or bring all its elements.
    pub const REFERENCES: Format = Format(19);

    /// Databases whose keys all lie in one slot.
    pub const ONLY_SLOTS: Format = Format(20);

    /// Forwarded commands whose replies come with what came of them.
    pub const VERDICTS: Format = Format(21);

    /// The journals of arcs, and the question what they hold.
    pub const JOURNALS: Format = Format(22);

    /// Forwarded commands, and questions with a ballot, that say the last epoch that changed their keys' lists.
    pub const COMMAND_EPOCHS: Format = Format(23);

    /// Forwarded transactions with any commands on keys of one slot, scripts too, which name one of these keys.
    pub const QUEUES: Format = Format(24);

    /// Records that tell what has become of a long stream, or bring all of it.
    pub const STREAMS: Format = Format(25);

    /// Reads of a large collection's header alone, and transfers of its elements in pages.
    pub const TRANSFERS: Format = Format(26);

    /// All that this release reads.
    const ALL: [Format; 27] = [
        Format::ASKER_FIRST,
        Format::GRAVES,
        Format::TIME,
        Format::SEVERAL_KEYS,
        Format::RECEIPTS,
        Format::SCRIPTS,
        Format::EXCHANGE,
        Format::ORDER,
        Format::KINDS,
        Format::MOVES,
        Format::MESSAGES,
        Format::PURGES,
        Format::SUMS,
        Format::FADED,
        Format::RELAYS,
        Format::ASIDE,
        Format::ARC_EPOCHS,
        Format::BALLOTS,
        Format::ENCLOSED,
        Format::REFERENCES,
        Format::ONLY_SLOTS,
        Format::VERDICTS,
        Format::JOURNALS,
        Format::COMMAND_EPOCHS,
        Format::QUEUES,
        Format::STREAMS,
        Format::TRANSFERS,
    ];

    fn bit(self) -> u64 {
        1 << self.0
    }
}

/// What a node tells under [`Key::FORMATS`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Told {
    read: u64,
    agreed: u64,
}

impl Membership {
    /// Tells the others which formats this release reads, and takes note of those that all members read by now.
    pub fn tell_formats(&mut self) {
        let members = || self.members.keys().map(|node| self.formats(*node));
        let read = Format::ALL.into_iter().fold(0, |read, format| read | format.bit());
        // This node may not have told anything yet.
        let others = self.members.keys().filter(|node| **node != self.options.me).map(|node| self.formats(*node));
        let read_by_all = others.fold(read, |all, told| all & told.read);
        let agreed = members().fold(read_by_all | self.agreed, |agreed, told| agreed | told.agreed);
        let is_member = self.members.contains_key(&self.options.me);
        let told = Told { read, agreed: if is_member { agreed } else { 0 } };
        let value = postcard::to_allocvec(&told).expect("plain values are encoded into memory");
        // There is room: it is the first that a node tells, and its length hardly changes.
        let _ = self.set(Key::FORMATS, &value);
    }

    /// Begins with the formats that an earlier life knew to be agreed.
    pub fn remember_formats(&mut self, agreed: u64) {
        self.agreed = agreed;
    }

    /// The formats that are agreed, for the next life.
    #[must_use]
    pub fn agreed_formats(&self) -> u64 {
        self.formats(self.options.me).agreed
    }

    /// Whether every member reads `format`, so that it may be sent and kept in common. Once it is so it stays.
    #[must_use]
    pub fn is_agreed(&self, format: Format) -> bool {
        self.formats(self.options.me).agreed & format.bit() != 0
    }

    /// Whether `node` has told that it reads `format`.
    #[must_use]
    pub fn reads(&self, node: NodeId, format: Format) -> bool {
        self.formats(node).read & format.bit() != 0
    }

    /// Whether a member that was heard of does not know `format`: for what does little harm there. Who was not heard of yet, as
    /// after a start, is taken for one that does.
    #[must_use]
    pub fn is_unknown_to_some(&self, format: Format) -> bool {
        let others = self.members.keys().filter(|node| **node != self.options.me);
        let mut heard = others.filter(|node| self.value(**node, Key::EPOCH).is_some());
        heard.any(|node| self.formats(*node).read & format.bit() == 0)
    }

    fn formats(&self, node: NodeId) -> Told {
        let value = self.value(node, Key::FORMATS).unwrap_or_default();
        postcard::take_from_bytes(value).map(|(told, _)| told).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::Format;
    use crate::membership::{Key, Member, Membership, Options};
    use crate::types::{Incarnation, NodeId};
    use std::time::Duration;

    fn node(number: u8, life: u64) -> Membership {
        let (me, interval) = (NodeId([number; 20]), Duration::from_secs(1));
        let mut node = Membership::new(Options { me, incarnation: Incarnation(life), interval }, Duration::ZERO);
        let members = [1, 2, 3].map(|number| Member { id: NodeId([number; 20]), zone: "z".into() });
        node.set_members(&members, &[], Duration::ZERO);
        node
    }

    /// Two nodes tell each other all that they know.
    fn meet(one: &mut Membership, other: &mut Membership) {
        for _ in 0..2 {
            for node in [&mut *one, &mut *other] {
                node.tick(Duration::ZERO);
                node.tell_formats();
            }
            let reply = other.receive(&one.open(Duration::ZERO), Duration::ZERO).reply.expect("an answer");
            if let Some(close) = one.receive(&reply, Duration::ZERO).reply {
                assert!(other.receive(&close, Duration::ZERO).reply.is_none());
            }
        }
        [one, other].into_iter().for_each(Membership::tell_formats);
    }

    #[test]
    fn a_format_is_agreed_once_all_members_read_it_and_stays_so() {
        let (mut one, mut two, mut three) = (node(1, 1), node(2, 1), node(3, 1));
        meet(&mut one, &mut two);
        assert!(!one.is_agreed(Format::ASKER_FIRST), "of the third nothing was heard");
        // A node of the first release: it tells nothing of formats, and carries what it does not know.
        three.set(Key::EPOCH, b"1").expect("room");
        for _ in 0..2 {
            three.tick(Duration::ZERO);
            let reply = three.receive(&one.open(Duration::ZERO), Duration::ZERO).reply.expect("an answer");
            drop(one.receive(&reply, Duration::ZERO));
            one.tell_formats();
        }
        assert!(one.value(NodeId([3; 20]), Key::EPOCH).is_some() && !one.is_agreed(Format::ASKER_FIRST));
        assert!(one.is_unknown_to_some(Format::GRAVES) && !two.is_unknown_to_some(Format::GRAVES));
        let mut three = node(3, 2);
        meet(&mut three, &mut one);
        meet(&mut one, &mut two);
        assert!([&one, &two].into_iter().all(|node| node.is_agreed(Format::ASKER_FIRST)));
        // One that starts again hears it from any other, however long the rest is away.
        let mut two = node(2, 2);
        two.tell_formats();
        assert!(!two.is_agreed(Format::ASKER_FIRST));
        meet(&mut two, &mut one);
        assert!(two.is_agreed(Format::ASKER_FIRST));
        // And if all went down together, and one of them for good, from its disk.
        let mut again = node(2, 3);
        again.remember_formats(two.agreed_formats());
        again.tell_formats();
        assert!(again.is_agreed(Format::ASKER_FIRST));
    }
}
