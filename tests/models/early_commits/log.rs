//! The log's entries and the executor's messages. A message stays in the network, so it may arrive late, again or never.

use crate::early_commits::small_set::SmallSet;
use crate::early_commits::version::{Ballot, Epoch, Sequence, Version};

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
    pub(super) floor: u8,
}

/// Delivers committed records, ends all earlier locks, and locks `keys`. Without keys, it is a release.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct LockRequest {
    pub(super) sequence: Sequence,
    pub(super) epoch: Epoch,
    pub(super) records: [LoggedRecord; 2],
    pub(super) keys: SmallSet,
    pub(super) kind: RequestKind,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum RequestKind {
    /// Only the executor's own replica gets it.
    Local,
    Ordinary,
    /// Only the other replicas get it.
    Early(Condition),
}

/// What a replica compares with its own grants. The product sends a hash of the first three.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Condition {
    pub(super) records: [Version; 2],
    pub(super) promised: Ballot,
    pub(super) has_expired: bool,
    /// The earliest time of the batch's dots.
    pub(super) first_dot: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct LogWrite {
    pub(super) entry: Entry,
    /// The early request that it is part of. A replica stores it in a later step than that in which it locks.
    pub(super) request: Option<Sequence>,
}
