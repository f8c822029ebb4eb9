//! Quorums: consistency levels, what they require of a partition's replicas, and the state machines of quorum reads and
//! writes.
//!
//! Reading order: `level.rs` (what a client asks for), `requirement.rs` (how many replicas of which preference list
//! must respond, and which to ask), `topology.rs` (derives that from a topology), `action.rs` (the actions that the state
//! machines return), `query.rs` and `write.rs` (the two rounds of a write), `digest.rs` and `read.rs` (a read and its
//! read repair), `hedge.rs` (when to ask one more replica), `error.rs` (errors).
//!
//! Each state machine is a plain value. The caller feeds it events (a response, a failure, a new epoch), and it returns
//! the next action and eventually a final one. [`QuorumStatus`] says whether a quorum is pending, met or out of reach.
//!
//! Invariant: quorums are counted on the preference list, never on the nodes that are up.
//!
//! Invariant: while a partition moves, every quorum must be met in both the old and the new list; a member of both
//! counts in both.
//!
//! Invariant: a member counts once however often it responds, and responses from another epoch are ignored.
//!
//! The caller handles sockets, deadlines and clocks, supplies node names through [`NodeNames`], and lists members
//! nearest first.
//!
//! Source: Gifford, "Weighted Voting for Replicated Data" (1979); Attiya, Bar-Noy, Dolev, "Sharing Memory Robustly in
//! Message-Passing Systems" (1995), in its multi-writer form: a write queries and then uses a greater tag, and reads
//! write back.

mod action;
mod digest;
mod error;
mod hedge;
mod level;
mod level_labels;
mod member_set;
mod outage;
mod query;
mod read;
mod requirement;
mod topology;
mod write;

#[cfg(test)]
mod tests;

pub use action::{NodeList, QuorumAction, QuorumRequest, ResponseForm};
pub use digest::{CellDigest, LiveDot};
pub use error::{NodeNames, NumberedNames, QuorumOp, QuorumUnavailable};
pub(crate) use error::{QuorumList, QuorumStage, QuorumTimeout, QuotaScope};
pub use hedge::HedgeBudget;

pub use level::ConsistencyLevel;

pub use member_set::MemberSet;

pub use outage::lost_quorums;
pub use query::{QueryQuorum, QueryResult};
pub use read::{ReadQuorum, RecordResponse};
pub use requirement::{DcIndex, ListMember, PreferenceLists, QuorumRequirement, QuorumStatus};
pub use topology::QuorumTopology;
pub use write::WriteQuorum;

#[cfg(test)]
pub(crate) use write::WriteAction;
