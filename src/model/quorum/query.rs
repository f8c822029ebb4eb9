//! The query round of a write at QUORUM and similar levels: collects the causal contexts of a majority, so that the
//! write supersedes everything they have seen.
//!
//! *Breaks otherwise:* `SET k 1` is acknowledged by a and c. Then `DEL k` goes via b, which missed it. The tombstone
//! does not cover the value, and k reads 1 for ever.

use std::sync::Arc;

use annulus_base::types::{Epoch, NodeNumber};

use crate::causality::{Context, ContextFull};
use crate::quorum::{
    CellDigest, LiveDot, MemberSet, NodeList, QuorumAction, QuorumRequest, QuorumRequirement, QuorumStage,
    QuorumStatus, QuorumTimeout, ResponseForm,
};

/// Asks members for their contexts until a majority, including the coordinator itself, has responded. Later responses
/// are ignored.
#[derive(Clone, Debug)]
pub struct QueryQuorum {
    requirement: Arc<QuorumRequirement>,
    epoch: Epoch,
    /// The reachable members, nearest first.
    order: NodeList,
    /// The form of response requested.
    form: ResponseForm,
    asked: MemberSet,
    answered: MemberSet,
    failed: MemberSet,
    complete: MemberSet,
    context: Context,
    /// The merge of all digests, which determines the live versions. Unlike `seen`, it is cut at the greatest purge
    /// floor.
    merged: CellDigest,
    /// Whether all digests matched.
    is_unanimous: bool,
}

/// The result of a query round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueryResult<'a> {
    /// The context that the write has to cover.
    pub context: &'a Context,
    /// The merged digest of the responders, if versions were requested. It determines the reply to DEL.
    pub merged: &'a CellDigest,
    /// Whether all responders agree that the key is absent or deleted, so that a DEL need not write. Every earlier
    /// acknowledged write is superseded at one of them, hence at all of them, and every majority includes one of them.
    pub is_already_deleted: bool,
}

impl QueryQuorum {
    /// Creates a query for a `requirement` from [`QuorumRequirement::for_query`]. `order` lists the reachable members,
    /// nearest first.
    #[must_use]
    pub fn new(requirement: impl Into<Arc<QuorumRequirement>>, epoch: Epoch, order: &[NodeNumber]) -> Self {
        let none = MemberSet::EMPTY;
        QueryQuorum {
            requirement: requirement.into(),
            epoch,
            order: NodeList::from(order),
            form: ResponseForm::Context,
            asked: none,
            answered: none,
            failed: none,
            complete: none,
            context: Context::new(),
            merged: CellDigest::default(),
            is_unanimous: true,
        }
    }

    /// Names the members whose purge floors show which versions are stale; see [`crate::causality::combine`].
    #[must_use]
    pub fn with_complete(self, complete: MemberSet) -> Self {
        QueryQuorum { complete, ..self }
    }

    /// Also requests the versions' dots, for a write whose reply depends on whether the key existed.
    pub fn ask_for_versions(&mut self) {
        self.form = ResponseForm::Digest;
    }

    /// Returns the initial requests.
    pub fn begin(&mut self) -> QuorumAction {
        self.ask()
    }

    /// Hedges against a slow member by asking the nearest one that could replace it.
    pub fn hedge(&mut self) -> QuorumAction {
        let node = self.requirement.substitute((self.answered, self.asked.union(self.failed)), &self.order);
        self.asked = self.asked.union(self.requirement.set_of(node));
        let form = self.form;
        QuorumAction::ask(node, |node| QuorumRequest { node, form })
    }

    /// Handles a member's response in `epoch`. The digest has only a context if versions were not requested.
    pub fn on_digest(&mut self, from: NodeNumber, epoch: Epoch, digest: &CellDigest) -> QuorumAction {
        if self.next() != QuorumAction::Wait {
            return QuorumAction::Wait;
        }
        let index = self.requirement.index_of(from).filter(|_| epoch == self.epoch);
        if let Some(index) = index.filter(|index| !self.answered.contains(*index)) {
            if self.context.join(&digest.context).is_err() || !self.merge_digest(index, digest) {
                return QuorumAction::Fail(ContextFull.into());
            }
            self.answered.insert(index);
        }
        self.next()
    }

    /// Merges the versions of `digest`. Returns `false` if the context overflows.
    fn merge_digest(&mut self, index: usize, digest: &CellDigest) -> bool {
        if self.form == ResponseForm::Context {
            self.is_unanimous = false;
            return true;
        }
        let digest = &digest.clone().with_completeness(self.complete.contains(index));
        let Some(merged) = self.merged.merge(digest) else { return false };
        self.is_unanimous &= self.answered.is_empty() || self.merged.matches(digest);
        self.merged = merged;
        true
    }

    /// Handles a member that will not respond.
    pub fn failed(&mut self, from: NodeNumber) -> QuorumAction {
        if self.next() != QuorumAction::Wait {
            return QuorumAction::Wait;
        }
        if let Some(index) = self.requirement.index_of(from).filter(|index| !self.answered.contains(*index)) {
            self.failed.insert(index);
        }
        match self.next() {
            QuorumAction::Wait => self.ask(),
            action => action,
        }
    }

    /// The combined responses so far.
    #[must_use]
    pub fn result(&self) -> QueryResult<'_> {
        let is_already_deleted =
            self.is_unanimous && LiveDot::greatest(&self.merged.live).is_none_or(LiveDot::is_delete_marker);
        QueryResult { context: &self.context, merged: &self.merged, is_already_deleted }
    }

    /// The error to report on timeout.
    #[must_use]
    pub fn timeout(&self, waited_ms: u64) -> QuorumTimeout {
        self.requirement.timeout(QuorumStage::Query, self.answered, waited_ms)
    }

    /// Asks as many more members as are needed, besides those that were asked and have not failed.
    fn ask(&mut self) -> QuorumAction {
        let has_failed =
            |node: &NodeNumber| self.requirement.index_of(*node).is_some_and(|index| self.failed.contains(index));
        let order: NodeList = self.order.iter().copied().filter(|node| !has_failed(node)).collect();
        let chosen = self.requirement.choose(self.asked.without(self.failed), &order);
        self.asked = self.asked.union(chosen);
        let form = self.form;
        QuorumAction::ask(self.requirement.nodes_of(chosen), |node| QuorumRequest { node, form })
    }

    fn next(&self) -> QuorumAction {
        match self.requirement.status(self.answered, self.failed) {
            QuorumStatus::Pending => QuorumAction::Wait,
            QuorumStatus::Met => QuorumAction::Done(NodeList::new()),
            QuorumStatus::OutOfReach => QuorumAction::GiveUp,
        }
    }
}
