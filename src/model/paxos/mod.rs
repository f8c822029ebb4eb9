//! Single-decree Paxos as plain values: one agreed value per epoch.
//!
//! An *instance* decides the value of one epoch. Its acceptors are the voters of the previous epoch, and any node that
//! wants a change can propose. Values are opaque bytes here. Reading order: `message.rs` (the messages), `acceptor.rs`
//! (a voter's durable state), `proposer.rs` (rounds, majorities and backoff), `format.rs` (an acceptor's encoding in
//! the ledger).
//!
//! How a driver uses them:
//!
//! - A voter passes each [`PaxosRequest`] of its instance to [`PaxosAcceptor::receive`]. [`AcceptorOutcome::Answer`]
//!   may be sent at once.
//!   [`AcceptorOutcome::Sync`] contains the acceptor's next state and an answer, and **the answer may be sent only
//!   after that state
//!   is fsynced**, in every durability mode. The acceptor itself is immutable, so it cannot run ahead of the disk.
//! - A node that knows an instance's decided value answers all its requests with [`Decided`], and never votes in it
//!   again.
//!   An instance's state is replaced by [`PaxosAcceptor::new`] for the next one only after the decided value is
//!   fsynced.
//! - A proposer sends the request from [`Proposer::start`] to all voters and passes their answers in. When it has to
//!   retry,
//!   or times out, it waits for [`Proposer::back_off`] and starts again.
//! - If the decided value is not its own, it derives a new value from the decided one and proposes that in the next
//!   instance.
//!
//! Invariant (agreement): no two values are decided in one instance, despite lost, duplicated or reordered messages and
//! crashes, provided that fsynced state survives a crash. An acceptor whose disk was replaced is a different acceptor
//! with a different id.
//!
//! Invariant (validity): only a proposed value is decided.
//!
//! Invariant: a proposer needs no durable state. An acceptor promises each ballot at most once, so a restarted proposer
//! that reuses a ballot gets no second majority of promises for it.
//!
//! Deliberately not in this module: who the voters are, which instance is current, networking, timers and the meaning
//! of the values. Nothing here draws random numbers or iterates over a randomly seeded map, so the same calls give the
//! same run.
//!
//! Source: Lamport, "Paxos Made Simple" (2001). The rules, and what breaks without each, were model-checked with two
//! epochs, two proposers, four acceptors, crashes and lost disks. `tests/schedules.rs` has a named test for each
//! classic failure.

mod acceptor;
mod format;
mod message;
mod proposer;

#[cfg(test)]
mod tests;

pub use acceptor::{AcceptorOutcome, PaxosAcceptor};

pub use message::{
    Accept, Decided, MAX_VALUE_BYTES, PaxosBallot, PaxosRequest, PaxosResponse, PaxosValue, Prepare, ValueTooLong,
};
pub(crate) use message::{Accepted, MAX_VOTERS, Nack, Promise};
pub use proposer::{Proposer, ProposerAction, RoundZero};

#[cfg(test)]
pub(crate) use proposer::{MAX_BACK_OFF, MIN_BACK_OFF};
