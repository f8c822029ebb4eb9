//! Ballots, which authorise one leader to perform read-modify-write updates, and the order of versions that follows
//! from them.
//!
//! One member at a time, the partition's *leader*, executes the updates that depend on old values. It is identified by
//! its *ballot*, which a majority has promised. A member that has promised a greater ballot accepts nothing more from
//! it. The leader produces *computed* versions. A computed version sorts directly after the plain write that it derives
//! from, its *base*, and never above a write that the leader had not read. A concurrent SET is therefore not hidden by
//! an INCR that did not see it.
//!
//! ```text
//! ballot   epoch of the partition's last change, u64 | round, 48 bits, and node, 16 bits    greater is later
//! order    base: time and actor | ballot | own time and actor       a plain write is its own base and has no ballot
//! ```
//!
//! Invariant: a node never uses a ballot twice: each incarnation takes a new round.

use std::num::NonZeroU64;

use annulus_base::types::{Epoch, NodeNumber};
use serde::{Deserialize, Serialize};

use crate::causality::{Actor, Dot, Time};

/// The number of low bits of the round word that store the node number.
const NODE_BITS: u32 = 16;

/// The right to lead a partition, or a promise to reject all lesser ballots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Ballot {
    epoch: NonZeroU64,
    round: u64,
}

impl Ballot {
    /// Returns the ballot implicitly promised by every member whose replica lists last changed in `epoch`. It belongs
    /// to no node and exceeds all ballots of earlier epochs. Returns `None` only for the invalid epoch 0.
    #[must_use]
    pub fn initial(epoch: Epoch) -> Option<Ballot> {
        Some(Ballot { epoch: NonZeroU64::new(epoch.0)?, round: 0 })
    }

    /// Returns the first ballot of `node` above `promised`, for a partition whose replica lists last changed in
    /// `epoch`. Returns `None` if they have changed since.
    #[must_use]
    pub fn after(promised: Option<Ballot>, epoch: Epoch, node: NodeNumber) -> Option<Ballot> {
        let first = Ballot::initial(epoch)?;
        let last = promised.max(Some(first)).filter(|last| last.epoch == first.epoch)?;
        let round = (last.round >> NODE_BITS) + 1;
        Some(Ballot { round: round << NODE_BITS | u64::from(node.0), ..last })
    }

    /// Returns a ballot that belongs to no node and exceeds all ballots of `epoch` issued until `now_ms`. This relies
    /// on rounds being started less often than once per millisecond.
    #[must_use]
    pub fn above_all(epoch: Epoch, now_ms: u64) -> Option<Ballot> {
        Some(Ballot { round: now_ms.min(u64::MAX >> (NODE_BITS + 1)) << NODE_BITS, ..Ballot::initial(epoch)? })
    }

    /// Returns the epoch of the replica lists under which the ballot was issued.
    #[must_use]
    pub fn epoch(self) -> Epoch {
        Epoch(self.epoch.get())
    }

    /// Returns the node that owns the ballot.
    #[must_use]
    pub fn node(self) -> NodeNumber {
        NodeNumber(self.round as u16)
    }

    /// Returns the stored representation.
    #[inline]
    #[must_use]
    pub fn to_words(self) -> [u64; 2] {
        [self.epoch.get(), self.round]
    }

    /// Decodes the stored representation. Returns `None` if the epoch is zero.
    #[inline]
    #[must_use]
    pub fn from_words([epoch, round]: [u64; 2]) -> Option<Ballot> {
        Some(Ballot { epoch: NonZeroU64::new(epoch)?, round })
    }
}

/// The origin of a computed version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Derivation {
    /// The plain or replacing write from which the version derives, through any number of computed versions. If the key
    /// was absent, the actor is zero and the time is just after everything purged or flushed.
    pub base: Dot,
    /// The leader's ballot.
    pub ballot: Ballot,
}

impl Derivation {
    /// Returns the origin of a version computed from an absent key, where everything up to `time` was purged or
    /// flushed.
    #[must_use]
    pub fn from_absent(time: Time, ballot: Ballot) -> Derivation {
        Derivation { base: Dot::new(Actor::from_bits(0), time.successor()), ballot }
    }

    /// Returns whether the version was computed from an absent key.
    #[must_use]
    pub fn is_from_absent(&self) -> bool {
        self.base.actor.bits() == 0
    }
}

/// The sort key of a version. Among siblings, the greatest is visible.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct VersionOrder {
    base: (Time, Actor),
    ballot: Option<Ballot>,
    own: (Time, Actor),
}

impl VersionOrder {
    /// Returns the sort key of the version `dot`. `source` is its origin if it was computed.
    #[inline]
    #[must_use]
    pub(crate) fn new(dot: Dot, source: Option<Derivation>) -> VersionOrder {
        VersionOrder {
            base: source.map_or(dot, |source| source.base).recency(),
            ballot: source.map(|source| source.ballot),
            own: dot.recency(),
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{Epoch, NodeNumber};

    use super::{Ballot, Derivation, VersionOrder};
    use crate::causality::Time;
    use crate::causality::tests::dot;

    #[test]
    fn later_rounds_and_epochs_give_greater_ballots() {
        let (one, two) = (NodeNumber(1), NodeNumber(2));
        let first = Ballot::after(None, Epoch(7), two).expect("a turn");
        assert!(Some(first) > Ballot::initial(Epoch(7)));
        let next = Ballot::after(Some(first), Epoch(7), one).expect("a turn");
        assert!(next > first);
        assert_eq!((next.node(), next.epoch()), (one, Epoch(7)));
        assert!(Ballot::initial(Epoch(8)) > Some(next));
        assert_eq!(Ballot::after(Ballot::initial(Epoch(8)), Epoch(7), one), None, "the lists have changed since");
        assert_eq!(Ballot::from_words(next.to_words()), Some(next));
        // An epoch such as cluster recovery produces.
        let late = Epoch((7 << 32) | (65_000 << 16));
        assert!(Ballot::after(Some(next), late, two) > Some(next));
    }

    #[test]
    fn computed_version_sorts_directly_after_its_base() {
        let ballot = |round| Ballot::from_words([1, round]).expect("a ballot");
        let (w, s) = (VersionOrder::new(dot(1, 5), None), VersionOrder::new(dot(2, 7), None));
        let computed =
            |round, time| VersionOrder::new(dot(3, time), Some(Derivation { base: dot(1, 5), ballot: ballot(round) }));
        assert!(w < computed(1, 9) && computed(1, 9) < s, "s was under way, and nobody had read it");
        assert!(computed(1, 9) < computed(1, 10) && computed(1, 99) < computed(2, 8), "a deposed one is ahead in vain");
        let made = |floor| VersionOrder::new(dot(3, 99), Some(Derivation::from_absent(Time(floor), ballot(1))));
        assert!(made(4) < w && made(5) > w && made(6) < s);
    }
}
