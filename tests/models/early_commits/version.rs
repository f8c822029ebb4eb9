//! Ballots, values and the order of versions (`docs/architecture/versions.md`).

use std::hash::{Hash, Hasher};

/// The keys. They share a partition.
pub(super) const X: usize = 0;
pub(super) const Y: usize = 1;
pub(super) const KEYS: [usize; 2] = [X, Y];

pub(super) fn to_byte(index: usize) -> u8 {
    u8::try_from(index).expect("scopes are small")
}

/// The epochs of the partition: before, during and after its move.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Epoch {
    #[default]
    Old,
    Moving,
    New,
}

impl Epoch {
    pub(super) const ALL: [Epoch; 3] = [Epoch::Old, Epoch::Moving, Epoch::New];
}

/// An epoch, a round and a node, in two, three and three bits. A plain write has the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Ballot(u8);

impl Ballot {
    pub(super) const NONE: Ballot = Ballot(0);

    /// Belongs to no node, and is less than the ballots of all nodes in `round`.
    pub(super) fn below(epoch: Epoch, round: usize) -> Ballot {
        Ballot((epoch as u8) << 6 | to_byte(round) << 3)
    }

    pub(super) fn new(epoch: Epoch, round: usize, node: usize) -> Ballot {
        Ballot(Ballot::below(epoch, round).0 | (to_byte(node) + 1))
    }

    pub(super) fn epoch(self) -> Epoch {
        Epoch::ALL[usize::from(self.0 >> 6)]
    }

    pub(super) fn node(self) -> usize {
        usize::from(self.0 & 0b111) - 1
    }
}

/// Orders the messages of a log's executors. A batch has the sequence of its lock request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Sequence {
    pub(super) ballot: Ballot,
    pub(super) number: u8,
}

/// The time, which all nodes agree on, relative to the end of the only TTL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Clock {
    #[default]
    BeforeExpiry,
    /// For ten seconds, a read has the leader confirm the expiry.
    JustExpired,
    LongExpired,
}

/// What a client reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Value {
    Initial,
    /// The initial value with a TTL. Every write removes that.
    Expiring,
    /// It follows `Expiring`, so that a merge spreads what the reaper has done.
    #[default]
    Nothing,
    WrittenBy(u8),
}

impl Value {
    pub(super) fn at(self, clock: Clock) -> Value {
        if self == Value::Expiring && clock > Clock::BeforeExpiry { Value::Nothing } else { self }
    }

    fn encode(self) -> u8 {
        match self {
            Value::Initial => 0,
            Value::Expiring => 1,
            Value::Nothing => 2,
            Value::WrittenBy(client) => 3 + client,
        }
    }
}

impl Hash for Value {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u8(self.encode());
    }
}

/// A record with one version. The default is an absent record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Version {
    base_time: u8,
    base_writer: u8,
    pub(super) ballot: Ballot,
    /// The time of its dot. Clocks are as slow as the protocol lets them be.
    pub(super) time: u8,
    pub(super) value: Value,
}

impl Version {
    pub(super) const ABSENT: Version =
        Version { base_time: 0, base_writer: 0, ballot: Ballot::NONE, time: 0, value: Value::Nothing };

    pub(super) fn initial(value: Value) -> Version {
        Version::plain(0, 0, value)
    }

    /// A plain write with a time after `latest`.
    pub(super) fn plain(client: usize, latest: u8, value: Value) -> Version {
        Version { base_time: latest + 1, base_writer: to_byte(client), ballot: Ballot::NONE, time: latest + 1, value }
    }

    /// An update of this version with a time after `latest`. That of an absent key has its base just above the purge `floor`.
    pub(super) fn updated(self, ballot: Ballot, latest: u8, floor: u8, value: Value) -> Version {
        let base =
            if self == Version::ABSENT { Version { base_time: floor, base_writer: u8::MAX, ..self } } else { self };
        Version { ballot, time: latest.max(self.time) + 1, value, ..base }
    }

    /// A result that a concurrent `DEL` hides would stay as a sibling, whose dot keeps the record from being purged.
    pub(super) fn merged(self, other: Version) -> Version {
        let greater = self.max(other);
        let is_plain_delete = greater.value == Value::Nothing && greater.ballot == Ballot::NONE;
        if is_plain_delete { Version { time: self.time.max(other.time), ..greater } } else { greater }
    }

    pub(super) fn is_purgeable(self, floor: u8) -> bool {
        self.value == Value::Nothing && self.time <= floor
    }
}

/// Hashing takes most of a search's time, and versions are most of a state.
impl Hash for Version {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let bytes = [self.base_time, self.base_writer, self.ballot.0, self.time, self.value.encode(), 0, 0, 0];
        hasher.write_u128(u64::from_le_bytes(bytes).into());
    }
}
