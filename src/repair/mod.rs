//! What makes replicas alike again.
//!
//! `handoff`: members that were away get what was kept for them. `flight`: its messages, under way.
//!
//! `exchange`: arcs are compared with other members, and each side gets what it lacks. Read `stretch` first, which decides what that
//! is, then `message`, `errand` (one arc) and `copies` (the member that is asked). `moving` says which arcs change hands: they are
//! exchanged before all others. `purging` has deletes forgotten that all members know. `mail` carries the requests of all, `brake` bounds
//! them.
//! `sums` finds out within seconds where copies differ; that is compared then. `near` has what a data centre lacks go there once.
//!
//! Left out: which arcs move, and when they have ([`crate::ring`], [`crate::topology`]).

mod brake;
mod copies;
mod doubts;
mod errand;
mod exchange;
mod flight;
mod handoff;
mod lane;
mod mail;
mod message;
mod moving;
mod near;
mod purging;
mod stretch;
mod sums;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;

use crate::peer::{CallError, Terms};
use crate::ring::ArcPlacement;
use crate::types::{ArcId, Epoch, NodeNumber};
use crate::wire::{Frame, Message};

pub use copies::Copies;
pub use doubts::Doubts;
pub use exchange::{Exchange, ExchangeParts, ExchangeStats};
pub use handoff::{Handoff, HandoffParts, HandoffStats};
pub use mail::Bell;
pub use message::{TOPIC, ask_life, told_life};
pub use moving::Moves;
pub use purging::{Purging, PurgingParts};
pub use sums::{Sums, SumsParts, SumsStats, Synced};

/// An answer on its way.
pub type Answering = Pin<Box<dyn Future<Output = Result<Frame, CallError>> + Send>>;

/// Brings messages to other members.
pub trait Courier: Send + Sync {
    /// Whether a request can be sent to `node` now.
    fn is_reachable(&self, node: NodeNumber) -> bool;
    /// Whether members take records for all of their data centre.
    fn can_relay(&self) -> bool {
        false
    }
    /// The arcs on their way to `node` of which it has everything, by the epoch that began their move, as far as it has told.
    fn copied(&self, _node: NodeNumber) -> BTreeSet<(Epoch, ArcId)> {
        BTreeSet::new()
    }
    /// Sends a request. The answer comes, or an error, at the deadline at the latest.
    ///
    /// # Errors
    /// It cannot be sent now.
    fn ask(&self, node: NodeNumber, message: &Message, terms: &Terms) -> Result<Answering, CallError>;
    /// Whether `node` is known to know how to compare arcs.
    fn can_compare(&self, node: NodeNumber) -> bool;
    /// Whether `node` is known to say of its copies whether they count.
    fn can_tell_doubt(&self, node: NodeNumber) -> bool;
    /// Whether `node` is known to know how to take part in a purge round.
    fn can_purge(&self, node: NodeNumber) -> bool;
    /// Whether `node` is known to tell what its copies add up to.
    fn can_sum(&self, node: NodeNumber) -> bool;
    /// Whether several members take `node` for down.
    fn is_down(&self, node: NodeNumber) -> bool;
    /// A member goes by another topology; what it sent of a newer one, if it did.
    fn meets_topology(&self, node: NodeNumber, encoded: &[u8]);
}

/// Whether these two members both answer for an arc.
fn is_shared(placement: &ArcPlacement, (one, other): (NodeNumber, NodeNumber)) -> bool {
    let answers = |node| placement.holds(node) && !placement.is_pending(node);
    answers(one) && answers(other)
}
