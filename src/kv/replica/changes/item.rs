//! The items of the change feed, and their encoding.
//!
//! ```text
//! item   kind: u8 | database: u8 | actor: u64 | time: u64 | number: u64 | name, with its length | key, with its length
//! ```

use annulus_base::codec::{Reader, put_bytes, put_u64};
use annulus_base::types::Database;
use annulus_model::causality::{Actor, Dot, Time};

/// The kinds of items that a subscriber wants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FeedTopics(pub u8);

impl FeedTopics {
    /// None.
    pub const NONE: FeedTopics = FeedTopics(0);
    /// Changed keys, for client-side caching.
    pub const KEYS: FeedTopics = FeedTopics(1);
    /// Keyspace events.
    pub const EVENTS: FeedTopics = FeedTopics(2);

    /// Returns the union of both sets.
    #[must_use]
    pub const fn with(self, other: FeedTopics) -> FeedTopics {
        FeedTopics(self.0 | other.0)
    }

    /// Whether all of `other` is in this set.
    #[inline]
    #[must_use]
    pub const fn has(self, other: FeedTopics) -> bool {
        self.0 & other.0 == other.0
    }

    pub(super) const fn overlaps(self, other: FeedTopics) -> bool {
        self.0 & other.0 != 0
    }
}

/// What an item reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reported<'a> {
    /// The replica has stored another version of the key.
    Stored,
    /// The replica has applied a flush. The item has no key.
    Flushed,
    /// The version has expired on the replica.
    Expired {
        /// When, in milliseconds of cluster time.
        at_ms: u64,
        /// Whether a hash has lost its last field, as opposed to reaching its key's TTL.
        is_emptied: bool,
    },
    /// A write that has read a majority has replaced the expired version.
    ExpiredAndReplaced {
        /// When it expired, in milliseconds of cluster time.
        at_ms: u64,
        /// Whether a hash has lost its last field, as opposed to reaching its key's TTL.
        is_emptied: bool,
    },
    /// A command has taken effect.
    Event {
        /// The name of the keyspace event.
        name: &'a [u8],
    },
}

/// One item of the feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FeedItem<'a> {
    /// What has happened.
    pub reported: Reported<'a>,
    /// The key's database.
    pub database: Database,
    /// The key.
    pub key: &'a [u8],
    /// The version that it is about. Its time orders the events of a key.
    pub dot: Dot,
}

impl<'a> FeedItem<'a> {
    /// The report of a flush.
    pub(in crate::replica) fn flushed() -> FeedItem<'a> {
        FeedItem { reported: Reported::Flushed, database: Database(0), key: &[], dot: Dot::default() }
    }

    /// The topics that include this item.
    #[must_use]
    pub fn topics(&self) -> FeedTopics {
        match self.reported {
            Reported::Stored | Reported::Flushed => FeedTopics::KEYS,
            Reported::Expired { .. } => FeedTopics::KEYS.with(FeedTopics::EVENTS),
            Reported::ExpiredAndReplaced { .. } | Reported::Event { .. } => FeedTopics::EVENTS,
        }
    }

    /// Appends the encoded item.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let (kind, number, name): (u8, u64, &[u8]) = match self.reported {
            Reported::Stored => (0, 0, &[]),
            Reported::Flushed => (1, 0, &[]),
            Reported::Expired { at_ms, is_emptied } => (2, at_ms, emptied_flag(is_emptied)),
            Reported::ExpiredAndReplaced { at_ms, is_emptied } => (3, at_ms, emptied_flag(is_emptied)),
            Reported::Event { name } => (4, 0, name),
        };
        out.extend([kind, self.database.0]);
        [self.dot.actor.bits(), self.dot.time.0, number].into_iter().for_each(|number| put_u64(out, number));
        put_bytes(out, name);
        put_bytes(out, self.key);
    }

    /// Decodes consecutive items, up to the first malformed one. Each comes with the offset of its end.
    pub fn decode_all(bytes: &'a [u8]) -> impl Iterator<Item = (FeedItem<'a>, usize)> {
        let mut reader = Reader::new(bytes);
        std::iter::from_fn(move || Some((FeedItem::decode(&mut reader)?, reader.offset()))).fuse()
    }

    fn decode(reader: &mut Reader<'a>) -> Option<FeedItem<'a>> {
        let [kind, database] = reader.array().ok()?;
        let dot = Dot { actor: Actor::from_bits(reader.u64().ok()?), time: Time(reader.u64().ok()?) };
        let at_ms = reader.u64().ok()?;
        let name = reader.prefixed().ok()?;
        let key = reader.prefixed().ok()?;
        let reported = match kind {
            0 => Reported::Stored,
            1 => Reported::Flushed,
            2 => Reported::Expired { at_ms, is_emptied: !name.is_empty() },
            3 => Reported::ExpiredAndReplaced { at_ms, is_emptied: !name.is_empty() },
            4 => Reported::Event { name },
            _ => return None,
        };
        Some(FeedItem { reported, database: Database(database), key, dot })
    }
}

/// Takes the place of an expiry's name, which protocol level 1 ignores. An unknown kind would make it drop the rest of a page.
fn emptied_flag(is_emptied: bool) -> &'static [u8] {
    if is_emptied { &[1] } else { &[] }
}
