//! The log's entries and the executor's messages. A message stays in the network, so it may arrive late, again or never.

use crate::early_commits::small_set::SmallSet;
use crate::early_commits::version::{Ballot, Clock, Epoch, Sequence, Version};

/// The last committed record of a key, and the lock holders that may lack it.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct LoggedRecord {
    pub(super) version: Version,
    pub(super) holders: SmallSet,
}

impl LoggedRecord {
    /// The record leaves the log with its last lock holder.
    pub(super) fn retain_holders(&mut self, nodes: SmallSet) {
        self.holders = self.holders.intersection(nodes);
        if self.holders.is_empty() {
            self.version = Version::ABSENT;
        }
    }
}

/// The log's head.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Entry {
    pub(super) sequence: Sequence,
    pub(super) records: [LoggedRecord; 2],
}

/// What a replica finds when it locks the keys of a batch.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Grant {
    pub(super) records: [Version; 2],
    pub(super) promised: Ballot,
    pub(super) is_leader: bool,
    pub(super) is_quarantined: bool,
    pub(super) closed: u8,
    pub(super) fence: u8,
    pub(super) floor: u8,
    pub(super) clock: Clock,
}

/// Delivers committed records, ends all earlier locks, and locks `keys`. Without keys, it is a release.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct LockRequest {
    pub(super) sequence: Sequence,
    pub(super) epoch: Epoch,
    pub(super) records: [LoggedRecord; 2],
    pub(super) keys: SmallSet,
}

/// What a replica checks before it stores the entry of an early batch.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Condition {
    pub(super) batch: Sequence,
    pub(super) keys: SmallSet,
    /// The executor's own.
    pub(super) grant: Grant,
    /// The earliest time of the batch's dots.
    pub(super) first_dot: u8,
    /// Whether the batch has found a key with a TTL alive.
    pub(super) needs_ttl: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct LogWrite {
    pub(super) entry: Entry,
    pub(super) condition: Option<Condition>,
}
