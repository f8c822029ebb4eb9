//! The state machine of a quorum write: counts acknowledgements and determines which members need a hint.

use std::sync::Arc;

use annulus_base::types::{Epoch, NodeNumber};

use crate::quorum::{MemberSet, QuorumRequirement, QuorumStage, QuorumStatus, QuorumTimeout};

/// Counts the members that have durably stored a write. The record is sent to all members, of both lists during a move.
#[derive(Clone, Debug)]
pub struct WriteQuorum {
    requirement: Arc<QuorumRequirement>,
    epoch: Epoch,
    acknowledged: MemberSet,
    failed: MemberSet,
    hinted: MemberSet,
    /// Whether the client has received its reply, success or failure.
    is_answered: bool,
}

/// The caller's next action for a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteAction {
    /// Do nothing: acknowledgements are pending, or everything is done.
    Wait,
    /// Reply to the client, because the level is met. More acknowledgements may arrive later.
    Reply,
    /// Report a timeout, because the level is out of reach. The write may still take effect.
    GiveUp,
    /// Drop the hint stored for this member, which now has the write.
    DropHint(NodeNumber),
}

impl WriteQuorum {
    /// Creates the state for a record that is about to be sent to all members in `epoch`.
    #[must_use]
    pub fn new(requirement: impl Into<Arc<QuorumRequirement>>, epoch: Epoch) -> Self {
        let none = MemberSet::EMPTY;
        let requirement = requirement.into();
        WriteQuorum { requirement, epoch, acknowledged: none, failed: none, hinted: none, is_answered: false }
    }

    /// Restarts the count in a newer epoch, in which the record is resent to all members. Earlier acknowledgements are
    /// discarded, because their members may have left the list or dropped the data.
    pub fn restart(&mut self, requirement: impl Into<Arc<QuorumRequirement>>, epoch: Epoch) {
        assert!(
            epoch > self.epoch,
            "a write can only continue in a newer epoch, not from {} in {}",
            self.epoch.0,
            epoch.0
        );
        *self = WriteQuorum { is_answered: self.is_answered, ..WriteQuorum::new(requirement, epoch) };
    }

    /// Handles a member's acknowledgement, in `epoch`, that it durably stored the write.
    pub fn acknowledged(&mut self, from: NodeNumber, epoch: Epoch) -> WriteAction {
        let index = self.requirement.index_of(from).filter(|_| epoch == self.epoch);
        let Some(index) = index.filter(|index| !self.acknowledged.contains(*index)) else { return WriteAction::Wait };
        self.acknowledged.insert(index);
        if self.hinted.contains(index) {
            return WriteAction::DropHint(from);
        }
        self.answer()
    }

    /// Handles a member that will not acknowledge: it is unreachable, or it rejected or ignored the record.
    pub fn failed(&mut self, from: NodeNumber) -> WriteAction {
        let index = self.requirement.index_of(from).filter(|index| !self.acknowledged.contains(*index));
        let Some(index) = index else { return WriteAction::Wait };
        self.failed.insert(index);
        self.answer()
    }

    /// Counts the members that `may_have_lost` the write as failed, even if they have acknowledged it.
    pub fn revoke(&mut self, may_have_lost: impl Fn(NodeNumber) -> bool) {
        let nodes = self.requirement.nodes_of(self.acknowledged).filter(|node| may_have_lost(*node));
        let revoked = self.requirement.set_of(nodes);
        self.acknowledged = self.acknowledged.without(revoked);
        self.failed = self.failed.union(revoked);
    }

    /// Clears the failures of `nodes`, to which the record is being resent.
    pub fn retry(&mut self, nodes: &[NodeNumber]) {
        self.failed = self.failed.without(self.requirement.set_of(nodes.iter().copied()));
        self.is_answered = false;
    }

    /// Records that another node is responsible for delivering the write to `node`, or storing a hint for it.
    pub fn delegate(&mut self, node: NodeNumber) {
        if let Some(index) = self.requirement.index_of(node) {
            self.hinted.insert(index);
        }
    }

    /// Whether acknowledgements from all of `nodes` would meet the level.
    #[must_use]
    pub fn would_suffice(&self, nodes: impl IntoIterator<Item = NodeNumber>) -> bool {
        self.requirement.status(self.requirement.set_of(nodes), MemberSet::EMPTY) == QuorumStatus::Met
    }

    /// All members that the record is sent to.
    #[must_use]
    pub fn members(&self) -> &[NodeNumber] {
        self.requirement.nodes()
    }

    /// Whether the level is met.
    #[must_use]
    pub fn status(&self) -> QuorumStatus {
        self.requirement.status(self.acknowledged, self.failed)
    }

    /// Returns the members that have not acknowledged and still need a hint. Call it after the client's reply or
    /// timeout. Hints are needed even after an error: some members may have the write, so all must get it.
    pub fn take_hint_targets(&mut self) -> Vec<NodeNumber> {
        self.is_answered = true;
        let missing = self.requirement.all_members().without(self.acknowledged).without(self.hinted);
        if missing.is_empty() {
            return Vec::new();
        }
        self.hinted = self.hinted.union(missing);
        self.requirement.nodes_of(missing).collect()
    }

    /// Members that have neither acknowledged nor failed.
    pub fn silent(&self) -> impl Iterator<Item = NodeNumber> + '_ {
        let heard = self.acknowledged.union(self.failed);
        self.requirement.nodes_of(self.requirement.all_members().without(heard))
    }

    /// The error to report on timeout.
    #[must_use]
    pub fn timeout(&self, waited_ms: u64) -> QuorumTimeout {
        self.requirement.timeout(QuorumStage::Write, self.acknowledged, waited_ms)
    }

    /// Returns the client's reply at most once, regardless of late responses.
    fn answer(&mut self) -> WriteAction {
        let action = match self.status() {
            QuorumStatus::Met if !self.is_answered => WriteAction::Reply,
            QuorumStatus::OutOfReach if !self.is_answered => WriteAction::GiveUp,
            _ => return WriteAction::Wait,
        };
        self.is_answered = true;
        action
    }
}
