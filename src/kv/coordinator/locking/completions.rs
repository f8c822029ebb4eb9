//! What a log remembers of forwarded transactions, so that their origins can find out whether they have committed. No IO.
//!
//! Invariant: the reply to a committed attempt is in the log, unless its origin has acknowledged it or its serial is at most
//! [`OriginBounds::forgotten`].
//! Invariant: an attempt that was reported as not executed is fenced in the log, and no executor admits it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use annulus_base::types::NodeNumber;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::coordinator::encode;
use crate::coordinator::locking::log::Section;
use crate::wire::Blob;

/// Limits on the replies that no origin has acknowledged.
const MAX_AGE: Duration = Duration::from_secs(60);
const MAX_BYTES: usize = 256 << 20;
const MAX_SECTIONS: usize = 1024;

/// Orders the attempts of one origin, across its restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Serial {
    pub(super) incarnation: u64,
    pub(super) counter: u64,
}

/// Identifies one forwarding of a transaction. The origin is its client's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptId {
    pub(super) origin: NodeNumber,
    pub(super) serial: Serial,
}

/// The result of a committed attempt.
#[derive(Serialize, Deserialize)]
pub(super) struct Completion {
    pub(super) id: AttemptId,
    pub(super) reply: Blob,
    /// The engine keys that it has written, if its level requires more than a majority.
    pub(super) unconfirmed: Vec<Blob>,
}

/// The attempts that an origin will not ask about.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Acknowledgement {
    pub(super) origin: NodeNumber,
    /// All before this one. That covers the acknowledgements that were lost.
    pub(super) below: Serial,
    /// Later ones, in ascending order.
    pub(super) others: Vec<Serial>,
}

/// What an executor says of an attempt.
#[derive(Serialize, Deserialize)]
pub(super) enum Lookup {
    Committed(Completion),
    /// It has had no effect, and never will.
    NotExecuted,
    /// Its reply may have been dropped.
    Forgotten,
    /// A long batch has to end first.
    Pending,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct OriginBounds {
    /// No attempt up to this one is admitted.
    fence: Serial,
    /// The last attempt whose reply was dropped unacknowledged.
    forgotten: Serial,
}

/// The replies of one batch for one origin.
struct Replies {
    origin: NodeNumber,
    unacknowledged: Vec<Serial>,
    section: Section,
    since: Instant,
}

impl Replies {
    fn last(&self) -> AttemptId {
        AttemptId { origin: self.origin, serial: self.unacknowledged.iter().copied().max().unwrap_or_default() }
    }
}

#[derive(Default)]
pub(super) struct Completions {
    pub(super) bounds: BTreeMap<NodeNumber, OriginBounds>,
    replies: VecDeque<Replies>,
    /// Whether replies were removed since the log was written.
    pub(super) has_shrunk: bool,
}

impl Completions {
    /// Adds the completions of a batch.
    pub(super) fn add(&mut self, mut completions: Vec<Completion>) {
        completions.sort_by_key(|completion| completion.id.origin);
        for group in completions.chunk_by(|one, next| one.id.origin == next.id.origin) {
            self.push(group[0].id.origin, group, Section::new(&encode(&group)));
        }
    }

    /// Takes back what was added since there were this many [`Completions::sections`].
    pub(super) fn truncate(&mut self, sections: usize) {
        self.replies.truncate(sections);
    }

    /// Adds a recovered section, with its `last` unacknowledged attempt. Returns `None` if it is malformed.
    pub(super) fn restore(&mut self, last: AttemptId, section: Section) -> Option<()> {
        // A piece that was lost with its replicas.
        if section.bytes().is_empty() {
            self.forget(last);
            return Some(());
        }
        let completions: Vec<Completion> = postcard::from_bytes(section.bytes()).ok()?;
        self.push(last.origin, &completions, section);
        Some(())
    }

    fn push(&mut self, origin: NodeNumber, completions: &[Completion], section: Section) {
        let unacknowledged = completions.iter().map(|completion| completion.id.serial).collect();
        self.replies.push_back(Replies { origin, unacknowledged, section, since: Instant::now() });
    }

    /// Records that replies up to that of `last` are gone unacknowledged.
    fn forget(&mut self, last: AttemptId) {
        let bounds = self.bounds.entry(last.origin).or_default();
        bounds.forgotten = bounds.forgotten.max(last.serial);
        self.has_shrunk = true;
    }

    /// Each section with its last unacknowledged attempt.
    pub(super) fn sections(&mut self) -> impl Iterator<Item = (AttemptId, &mut Section)> {
        self.replies.iter_mut().map(|replies| (replies.last(), &mut replies.section))
    }

    pub(super) fn acknowledge(&mut self, Acknowledgement { origin, below, others }: &Acknowledgement) {
        self.replies.retain_mut(|replies| {
            if replies.origin == *origin {
                replies.unacknowledged.retain(|serial| serial >= below && others.binary_search(serial).is_err());
            }
            self.has_shrunk |= replies.unacknowledged.is_empty();
            !replies.unacknowledged.is_empty()
        });
    }

    /// When the oldest reply is dropped.
    pub(super) fn next_expiry(&self) -> Option<Instant> {
        self.replies.front().map(|replies| replies.since + MAX_AGE)
    }

    /// Drops the oldest replies that exceed a limit.
    pub(super) fn expire(&mut self, now: Instant) {
        let mut bytes: usize = self.replies.iter().map(|replies| replies.section.bytes().len()).sum();
        while (bytes > MAX_BYTES || self.replies.len() > MAX_SECTIONS || self.next_expiry().is_some_and(|at| at <= now))
            && let Some(oldest) = self.replies.pop_front()
        {
            bytes -= oldest.section.bytes().len();
            self.forget(oldest.last());
        }
    }

    pub(super) fn is_fenced(&self, id: AttemptId) -> bool {
        self.bounds.get(&id.origin).is_some_and(|bounds| id.serial <= bounds.fence)
    }

    /// Finds the reply to an attempt, or fences it. The answer holds once the log has been written.
    pub(super) fn look_up(&mut self, id: AttemptId) -> Lookup {
        let has_it = |replies: &&Replies| replies.origin == id.origin && replies.unacknowledged.contains(&id.serial);
        if let Some(replies) = self.replies.iter().find(has_it) {
            let completions: Vec<Completion> = postcard::from_bytes(replies.section.bytes()).unwrap_or_default();
            return completions.into_iter().find(|it| it.id == id).map_or(Lookup::Forgotten, Lookup::Committed);
        }
        let bounds = self.bounds.entry(id.origin).or_default();
        bounds.fence = bounds.fence.max(id.serial);
        if id.serial <= bounds.forgotten { Lookup::Forgotten } else { Lookup::NotExecuted }
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::NodeNumber;
    use tokio::time::Instant;

    use super::{Acknowledgement, AttemptId, Completion, Completions, Lookup, MAX_AGE, Serial};

    fn id(origin: u16, counter: u64) -> AttemptId {
        AttemptId { origin: NodeNumber(origin), serial: Serial { incarnation: 1, counter } }
    }

    fn committed(ids: &[AttemptId]) -> Completions {
        let completion = |id: &AttemptId| Completion { id: *id, reply: b"r"[..].into(), unconfirmed: Vec::new() };
        let mut completions = Completions::default();
        completions.add(ids.iter().map(completion).collect());
        completions
    }

    #[test]
    fn a_missing_attempt_is_fenced_for_its_origin_only() {
        let mut completions = committed(&[id(1, 3), id(2, 4)]);
        assert!(matches!(completions.look_up(id(1, 4)), Lookup::NotExecuted));
        assert_eq!([id(1, 4), id(1, 5), id(2, 1)].map(|id| completions.is_fenced(id)), [true, false, false]);
        assert!(matches!(completions.look_up(id(1, 3)), Lookup::Committed(found) if found.id == id(1, 3)));
    }

    #[test]
    fn a_reply_stays_until_its_origin_acknowledges_it() {
        let mut completions = committed(&[id(1, 1), id(1, 2), id(1, 3), id(2, 1)]);
        let below = |counter| Acknowledgement {
            origin: NodeNumber(1),
            below: id(1, counter).serial,
            others: vec![id(1, 3).serial],
        };
        completions.acknowledge(&below(2));
        assert!(matches!(completions.look_up(id(1, 2)), Lookup::Committed(_)));
        completions.acknowledge(&below(3));
        assert!(completions.sections().map(|(last, _)| last).eq([id(2, 1)]));
    }

    #[test]
    fn a_dropped_reply_is_not_taken_for_an_attempt_that_never_ran() {
        let mut completions = committed(&[id(1, 3)]);
        completions.expire(Instant::now() + MAX_AGE);
        assert!(matches!(completions.look_up(id(1, 3)), Lookup::Forgotten));
        assert!(matches!(completions.look_up(id(1, 4)), Lookup::NotExecuted));
    }
}
