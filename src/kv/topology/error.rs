//! Errors of proposing and adopting a topology.

use annulus_model::paxos::ValueTooLong;
use annulus_model::ring::{ChangeError, TopologyDecodeError};

use crate::ledger;
use crate::replica::Failure;

/// What an operator can do without a majority of the voters.
pub const NO_MAJORITY_REMEDY: &str = "start the nodes that `annulus status` shows as down or, if they are permanently \
                                      lost, stop one survivor and run `annulus recover --data DIR --lost NAME,..` on it";

/// The reason why a topology was not changed or not adopted.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The change is not allowed.
    #[error(transparent)]
    Refused(#[from] ChangeError),
    /// Too few voters answered in time. The change may still take effect: `open_rounds.rs` finishes the round.
    #[error(
        "a topology change needs {needed} of {voters} voters, {reached} reachable; it may still take effect, which is \
         decided within seconds once {needed} are reachable; {NO_MAJORITY_REMEDY}"
    )]
    NoMajority {
        /// The number of voters that must agree.
        needed: usize,
        /// The total number of voters.
        voters: usize,
        /// The number of connected voters, including this node if it is one.
        reached: usize,
    },
    /// Too few voters were reachable, so the change was not proposed.
    #[error("a topology change needs {needed} of {voters} voters, {reached} reachable; {NO_MAJORITY_REMEDY}")]
    NotProposed {
        /// The number of voters that must agree.
        needed: usize,
        /// The total number of voters.
        voters: usize,
        /// The number of connected voters, including this node if it is one.
        reached: usize,
    },
    /// The topology exceeds the maximum size of a consensus value.
    #[error("the topology is too large: {0}")]
    TooLarge(#[from] ValueTooLong),
    /// A topology from another node or from the ledger cannot be decoded.
    #[error(transparent)]
    Unreadable(#[from] TopologyDecodeError),
    /// The topology is missing, or has an unexpected cluster, epoch or layout.
    #[error("the topology is {0}")]
    Mismatch(&'static str),
    /// It could not be made durable.
    #[error(transparent)]
    Ledger(#[from] ledger::Error),
    /// The node failed to apply it.
    #[error("cannot apply the topology: {0}")]
    NotAdopted(String),
    /// The pool has shut down because the node is stopping.
    #[error("the node is stopping")]
    Stopping,
}

/// Once the voters have been asked, the outcome is unknown, which is reported to the client as a timeout.
impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        use Error::{Ledger, Mismatch, NoMajority, NotAdopted, NotProposed, Refused, Stopping, TooLarge, Unreadable};
        let report = error.to_string();
        match error {
            NotProposed { .. } | Refused(_) | TooLarge(_) | Unreadable(_) | Mismatch(_) => {
                Failure::Unavailable(report.into())
            }
            NoMajority { .. } | Ledger(_) | NotAdopted(_) | Stopping => Failure::TimedOut(report.into()),
        }
    }
}
