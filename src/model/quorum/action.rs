//! The actions that the read and query state machines return to their caller after each event.

use annulus_base::types::NodeNumber;
use smallvec::SmallVec;

use crate::causality::DraftError;

/// A short list of nodes.
pub type NodeList = SmallVec<NodeNumber, 4>;

/// The form of response that a member is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseForm {
    /// The full record.
    Record,
    /// The record's digest.
    Digest,
    /// Only the causal context: a digest without versions.
    Context,
}

/// A request to one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuorumRequest {
    /// The member to ask.
    pub node: NodeNumber,
    /// The form of response.
    pub form: ResponseForm,
}

/// The caller's next action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QuorumAction {
    /// Do nothing: responses are pending, or everything is done.
    Wait,
    /// Send these requests.
    Ask(SmallVec<QuorumRequest, 4>),
    /// Send the merged record to these members and wait for their acknowledgements.
    WriteBack(NodeList),
    /// The result is ready. Send the merged record to these members without waiting.
    Done(NodeList),
    /// Report a timeout, because the quorum is out of reach.
    GiveUp,
    /// Report this error: the members' records cannot be merged into one.
    Fail(DraftError),
}

impl QuorumAction {
    /// Builds a request for each of `nodes`, or returns `BlockingSpec` if there are none.
    pub(super) fn ask(
        nodes: impl IntoIterator<Item = NodeNumber>,
        ask: impl FnMut(NodeNumber) -> QuorumRequest,
    ) -> QuorumAction {
        let asks: SmallVec<QuorumRequest, 4> = nodes.into_iter().map(ask).collect();
        if asks.is_empty() { QuorumAction::Wait } else { QuorumAction::Ask(asks) }
    }
}
