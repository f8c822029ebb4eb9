//! What a node stores, and which records it accepts.

use crate::early_commits::log::{Entry, Grant};
use crate::early_commits::small_set::SmallSet;
use crate::early_commits::version::{Ballot, Epoch, KEYS, Sequence, Version};

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Locks {
    /// The last lock request that was applied.
    pub(super) sequence: Sequence,
    pub(super) keys: SmallSet,
    /// The promise under which they were granted. They let the requests of that leader pass.
    pub(super) ballot: Ballot,
}

/// What a crash takes back to the last fsync. All else is fsynced as it is written.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Store {
    pub(super) records: [Version; 2],
    pub(super) locks: Locks,
    pub(super) mark: Mark,
    pub(super) entry: Entry,
}

/// The mark of E6, with the ballot of its term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Mark {
    #[default]
    None,
    Stored(Ballot),
    Restored(Ballot),
}

/// A replica's part in purge rounds.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct PurgeBounds {
    /// It is no earlier than the fence.
    pub(super) closed: u8,
    pub(super) fence: u8,
    pub(super) floor: u8,
    /// Whether it knows the round, and has learned no write up to its time since the close.
    pub(super) is_quiet: bool,
}

/// Who sends a record.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sender {
    Client,
    Repair,
    Log { is_locked: bool },
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(super) struct Replica {
    pub(super) memory: Store,
    pub(super) disk: Store,
    /// The keys whose records are not fsynced, but kept for this node by the log.
    pub(super) logged_keys: SmallSet,
    /// What it has granted with its locks, for as long as that can matter.
    pub(super) grant: Option<Grant>,
    /// Whether its grants meet the condition of the early request whose locks it holds.
    pub(super) agrees: bool,
    pub(super) epoch: Epoch,
    pub(super) promised: Ballot,
    /// Whether it leads the keys under that ballot.
    pub(super) is_leader: bool,
    /// A partition's log uses `promised` instead.
    pub(super) voter_promise: Ballot,
    /// Whether it has lost a voters' log, and has not stored it again.
    pub(super) is_suspect: bool,
    pub(super) is_quarantined: bool,
    /// The terms whose processes it knows to have ended, because it has served a sync to a later one.
    pub(super) ended_terms: SmallSet,
    /// The sources that it has synced with, while it is quarantined or pending.
    pub(super) synced: SmallSet,
    pub(super) purge: PurgeBounds,
}

impl Replica {
    pub(super) fn new(records: [Version; 2]) -> Replica {
        let store = Store { records, ..Store::default() };
        Replica { memory: store, disk: store, ..Replica::default() }
    }

    pub(super) fn record(&self, key: usize) -> Version {
        self.memory.records[key]
    }

    pub(super) fn entry(&self) -> Entry {
        self.memory.entry
    }

    /// Keeps the later of the two heads, without an fsync.
    pub(super) fn merge_entry(&mut self, entry: Entry) {
        if entry.sequence > self.entry().sequence {
            self.memory.entry = entry;
        }
    }

    pub(super) fn is_locked(&self, key: usize) -> bool {
        self.memory.locks.keys.contains(key)
    }

    pub(super) fn fsync(&mut self) {
        self.disk = self.memory;
        self.logged_keys = SmallSet::EMPTY;
    }

    pub(super) fn promise(&mut self, ballot: Ballot) {
        if ballot > self.promised {
            self.promised = ballot;
            self.is_leader = false;
        }
    }

    /// A change of the preference lists ends all older ballots.
    pub(super) fn adopt(&mut self, epoch: Epoch) {
        self.epoch = self.epoch.max(epoch);
        self.promise(Ballot::below(epoch, 0));
    }

    /// Whether a merge of `version` would change nothing.
    pub(super) fn covers(&self, key: usize, version: Version) -> bool {
        self.record(key).merged(version) == self.record(key) || version.is_purgeable(self.purge.floor)
    }

    pub(super) fn accepts(&self, key: usize, version: Version, sender: Sender) -> bool {
        let has_old_ballot = version.ballot != Ballot::NONE && version.ballot < self.promised;
        if has_old_ballot && version != self.record(key) && !matches!(sender, Sender::Log { .. }) {
            return false;
        }
        match sender {
            // A lesser version would be an unknown sibling.
            Sender::Client => version.time > self.purge.closed || version == self.record(key),
            Sender::Log { is_locked: false } => version.time > self.purge.closed || self.covers(key, version),
            Sender::Log { is_locked: true } | Sender::Repair => {
                version.time > self.purge.fence || self.covers(key, version)
            }
        }
    }

    /// Merges a record that it accepts, without an fsync.
    pub(super) fn merge(&mut self, key: usize, version: Version) {
        if !self.covers(key, version) {
            self.memory.records[key] = self.record(key).merged(version);
            self.logged_keys = self.logged_keys.without(key);
            self.purge.is_quiet &= version.time > self.purge.closed;
        }
    }

    pub(super) fn store(&mut self, key: usize, version: Version) {
        self.merge(key, version);
        self.fsync();
    }

    /// The records of `keys`. The others are absent.
    pub(super) fn records_of(&self, keys: SmallSet) -> [Version; 2] {
        KEYS.map(|key| if keys.contains(key) { self.record(key) } else { Version::ABSENT })
    }
}
