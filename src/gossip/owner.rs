//! The node behind this gossip: what it is asked, and what it is told.

use crate::gossip::Measured;
use crate::types::{Incarnation, NodeId};

/// What people want to know of, and what others may wait for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A member is down.
    Down {
        /// Which.
        node: NodeId,
        /// The members that have not heard of it.
        accusers: Vec<NodeId>,
    },
    /// A member that was down is up.
    Back {
        /// Which.
        node: NodeId,
    },
    /// A member can be sent to that could not before.
    Reachable {
        /// Which.
        node: NodeId,
    },
    /// A member lets clients in without a password, though others ask for one.
    Open {
        /// Which.
        node: NodeId,
    },
    /// The others' clocks say that this node's is off by more than is allowed. It goes by theirs.
    ClockOff {
        /// Milliseconds by which it is ahead; negative if it is behind.
        ahead_ms: i64,
    },
    /// This node's clock, which was off, is right again.
    ClockRight,
    /// Two nodes' clocks are further apart than is allowed, whether or not one of them is off.
    ClocksApart {
        /// By how many milliseconds.
        apart_ms: u64,
    },
    /// The clocks, which were apart, agree again.
    ClocksClose,
    /// Another process goes by this node's name: one of the two runs on a copied data directory.
    Twin {
        /// Its life.
        incarnation: Incarnation,
    },
}

/// The node that gossip speaks for. Called by gossip's own task: nothing here may wait.
pub trait Owner: Send + Sync {
    /// What this node tells the others of itself; asked every few seconds.
    fn measure(&self) -> Measured;

    /// `node` goes by a newer topology than this node; said again each round until it goes by one that is as new.
    fn is_behind(&self, node: NodeId);

    /// Whether all members know [`crate::membership::Format::GRAVES`]; said again each round. Means nothing to who has no records.
    fn know_graves(&self, _do_all: bool) {}

    /// The same of [`crate::membership::Format::FADED`].
    fn read_faded(&self, _do_all: bool) {}

    /// The same of [`crate::membership::Format::REFERENCES`].
    fn read_references(&self, _do_all: bool) {}

    /// The same of [`crate::membership::Format::STREAMS`].
    fn read_streams(&self, _do_all: bool) {}

    /// Something happened; it has been logged.
    fn note(&self, event: &Event);
}
