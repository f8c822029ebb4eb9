//! The state machine of a quorum read: fetches one record and the other replicas' digests, merges them if they differ,
//! and writes the result back (read repair) until a quorum stores it.
//!
//! ```text
//! asking    ask the nearest member for its record and others for digests, until the level is met
//! comparing all equal: use that record; else fetch and combine those that differ (only one, if it includes all others)
//! writing   send the merged record to stale responders, then to further members, until the level is met
//! done      repair the remaining stale members, and late responders, in the background
//! ```
//!
//! A member may answer with an *outline*: its record without the large values. That counts as a digest. It is the result only
//! if the read needs no value and all responses are equal; otherwise the member is asked again.
//!
//! Invariant: an outline is never merged or written back.
//! Invariant: the result is durably stored by as many members of each list as the level requires. A member that ignored
//! the write does not count.
//!
//! *Breaks otherwise:* a read returns a value that only one member has, and the next read, of other members, returns
//! the older value.

use std::sync::Arc;

use annulus_base::types::{Epoch, NodeNumber};
use smallvec::SmallVec;

use crate::causality::{DraftError, Record, ReplicaRecord, Time, combine};
use crate::quorum::{
    CellDigest, MemberSet, NodeList, QuorumAction, QuorumRequest, QuorumRequirement, QuorumStage, QuorumStatus,
    QuorumTimeout, ResponseForm,
};

/// A member's response to a request for its record.
#[derive(Clone, Debug)]
pub struct RecordResponse {
    /// The record; empty if the member has none.
    pub record: Record,
    /// The member's purge floor for the partition.
    pub floor: Time,
    /// The member's clock.
    pub hlc: Time,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadPhase {
    Asking,
    Comparing,
    Writing,
    Done,
}

/// The responses received from one member.
#[derive(Clone, Debug, Default)]
struct MemberResponse {
    digest: Option<CellDigest>,
    record: Option<Record>,
    outline: Option<Record>,
}

/// The state machine of one quorum read.
#[derive(Clone, Debug)]
pub struct ReadQuorum {
    requirement: Arc<QuorumRequirement>,
    epoch: Epoch,
    /// The reachable members, nearest first.
    order: NodeList,
    phase: ReadPhase,
    responses: SmallVec<MemberResponse, 3>,
    /// Members that were asked for a record or a digest and have not failed.
    asked: MemberSet,
    /// Members whose record is awaited.
    fetching: MemberSet,
    /// Members whose record is overdue, and for which no further member could be asked.
    overdue: MemberSet,
    failed: MemberSet,
    complete: MemberSet,
    /// Members whose responses form the quorum.
    responders: MemberSet,
    merged: Option<(Record, CellDigest)>,
    /// Members known to store the merged record.
    up_to_date: MemberSet,
    /// Members that were sent the merged record.
    sent: MemberSet,
    /// Whether the read only merges, without read repair.
    skips_repair: bool,
    /// Whether an outline may be the result.
    accepts_outline: bool,
}

impl ReadQuorum {
    /// Creates a read for `requirement`. `order` lists the reachable members, nearest first.
    #[must_use]
    pub fn new(requirement: impl Into<Arc<QuorumRequirement>>, epoch: Epoch, order: &[NodeNumber]) -> Self {
        let (none, requirement) = (MemberSet::EMPTY, requirement.into());
        let response = requirement.nodes().iter().map(|_| MemberResponse::default()).collect();
        ReadQuorum {
            requirement,
            epoch,
            order: SmallVec::from(order),
            phase: ReadPhase::Asking,
            responses: response,
            asked: none,
            fetching: none,
            overdue: none,
            failed: none,
            complete: none,
            responders: none,
            merged: None,
            up_to_date: none,
            sent: none,
            skips_repair: false,
            accepts_outline: false,
        }
    }

    /// Disables read repair, for a read whose result is about to be replaced by an update.
    #[must_use]
    pub fn without_repair(self) -> Self {
        ReadQuorum { skips_repair: true, ..self }
    }

    /// Names the members whose purge floors show which versions are stale; see [`combine`].
    #[must_use]
    pub fn with_complete(self, complete: MemberSet) -> Self {
        ReadQuorum { complete, ..self }
    }

    /// Lets an outline be the result, for a read that needs no value.
    pub fn accept_outline(&mut self) {
        self.accepts_outline = true;
    }

    /// Whether all members of the quorum store the merged record.
    #[must_use]
    pub fn are_in_sync(&self) -> bool {
        self.responders.without(self.up_to_date).is_empty()
    }

    /// The greatest purge floor among the members of the quorum.
    #[must_use]
    pub fn floor(&self) -> Time {
        self.merged.as_ref().map_or(Time::ZERO, |(_, digest)| digest.floor)
    }

    /// The time up to which the result has every version that is not stale, and no other.
    #[must_use]
    pub fn complete_until(&self) -> Time {
        self.complete_until_of(self.responders)
    }

    fn complete_until_of(&self, members: MemberSet) -> Time {
        self.digests(members).map(|(_, digest)| digest.complete_until).max().unwrap_or_default()
    }

    /// Adds a digest that a member sent unasked. Call it before any request is made.
    pub fn add_piggybacked(&mut self, from: NodeNumber, digest: CellDigest) {
        if let Some(index) = self.requirement.index_of(from) {
            self.asked.insert(index);
            self.responses[index].digest = Some(digest.with_completeness(self.complete.contains(index)));
        }
    }

    /// Returns the initial requests.
    pub fn begin(&mut self) -> QuorumAction {
        self.ask()
    }

    /// Handles a member's digest, sent in `epoch`.
    pub fn on_digest(&mut self, from: NodeNumber, epoch: Epoch, digest: CellDigest) -> QuorumAction {
        match self.requirement.index_of(from).filter(|_| epoch == self.epoch) {
            Some(index) if self.responses[index].digest.is_none() => self.add_response(index, digest, None),
            _ => QuorumAction::Wait,
        }
    }

    /// Handles a member's record, sent in `epoch`.
    pub fn on_record(&mut self, from: NodeNumber, epoch: Epoch, response_in: RecordResponse) -> QuorumAction {
        let Some(index) = self.requirement.index_of(from).filter(|_| epoch == self.epoch) else {
            return QuorumAction::Wait;
        };
        if self.responses[index].record.is_some() {
            return QuorumAction::Wait;
        }
        let digest = CellDigest::from_record(&response_in.record.view(), response_in.floor, response_in.hlc);
        self.add_response(index, digest, Some(response_in.record))
    }

    /// Handles a member's outline, sent in `epoch` instead of its record. Later requests for a record need the whole one.
    pub fn on_outline(&mut self, from: NodeNumber, epoch: Epoch, response: RecordResponse) -> QuorumAction {
        let is_new = |index: &usize| epoch == self.epoch && self.responses[*index].record.is_none();
        let Some(index) = self.requirement.index_of(from).filter(is_new) else { return QuorumAction::Wait };
        let digest = CellDigest::from_record(&response.record.view(), response.floor, response.hlc);
        self.responses[index].outline = Some(response.record);
        self.add_response(index, digest, None)
    }

    /// Offers a newer record of a member of the quorum. If it includes all responses, it replaces that member's
    /// response and nothing more is fetched. Otherwise returns `None`.
    pub fn refresh_record(&mut self, from: NodeNumber, response_in: RecordResponse) -> Option<QuorumAction> {
        let index = self.requirement.index_of(from).filter(|index| self.responders.contains(*index))?;
        let digest = CellDigest::from_record(&response_in.record.view(), response_in.floor, response_in.hlc);
        let digest = digest.with_completeness(self.complete.contains(index));
        if self.phase != ReadPhase::Comparing
            || !self.digests(self.responders).all(|(_, response)| digest.includes(response))
        {
            return None;
        }
        self.responses[index] =
            MemberResponse { digest: Some(digest), record: Some(response_in.record), outline: None };
        self.fetching = MemberSet::EMPTY;
        Some(self.compare())
    }

    /// The record that `node` sent, while the read is waiting for other records to compare it with.
    #[must_use]
    pub fn record_under_comparison(&self, node: NodeNumber) -> Option<&Record> {
        let index = self.requirement.index_of(node).filter(|_| self.phase == ReadPhase::Comparing)?;
        self.responses.get(index)?.record.as_ref()
    }

    /// Handles a member that will not answer its last request, or that rejected or ignored the write-back.
    pub fn failed(&mut self, from: NodeNumber) -> QuorumAction {
        let Some(index) = self.requirement.index_of(from) else { return QuorumAction::Wait };
        let is_awaited = match self.phase {
            ReadPhase::Asking | ReadPhase::Comparing => {
                self.fetching.contains(index) || self.responses[index].digest.is_none()
            }
            ReadPhase::Writing => !self.up_to_date.contains(index),
            ReadPhase::Done => false,
        };
        // A member that has failed before may have been asked for its record since.
        if self.failed.without(self.fetching).contains(index) || !is_awaited {
            return QuorumAction::Wait;
        }
        self.failed.insert(index);
        let gone = MemberSet::single(index);
        self.asked = self.asked.without(gone);
        self.fetching = self.fetching.without(gone);
        if self.phase == ReadPhase::Comparing && self.responders.contains(index) {
            // Its record cannot be fetched, so discard its digest.
            self.responses[index] = MemberResponse::default();
            self.responders = self.responders.without(gone);
            self.phase = ReadPhase::Asking;
        }
        self.advance()
    }

    /// Handles a member's acknowledgement, in `epoch`, that it durably stored the write-back.
    pub fn on_stored(&mut self, from: NodeNumber, epoch: Epoch) -> QuorumAction {
        match self.requirement.index_of(from).filter(|_| epoch == self.epoch && self.phase == ReadPhase::Writing) {
            Some(index) if self.sent.contains(index) && !self.up_to_date.contains(index) => {
                self.up_to_date.insert(index);
                self.advance()
            }
            _ => QuorumAction::Wait,
        }
    }

    /// Hedges against `slow`: asks the nearest member that could replace it, or sends that member the write-back.
    /// [`crate::quorum::HedgeBudget`] decides when to call this.
    pub fn hedge(&mut self, slow: NodeNumber) -> QuorumAction {
        let Some(index) = self.requirement.index_of(slow) else { return QuorumAction::Wait };
        match self.phase {
            ReadPhase::Asking => self.ask_one_more(),
            ReadPhase::Comparing if self.fetching.contains(index) => self.fetch_elsewhere(index),
            ReadPhase::Writing if self.sent.contains(index) && !self.up_to_date.contains(index) => {
                let out = self.sent.union(self.failed);
                let Some(node) = self.requirement.substitute((self.up_to_date, out), &self.order) else {
                    return QuorumAction::Wait;
                };
                self.sent = self.sent.union(self.requirement.set_of([node]));
                QuorumAction::WriteBack(SmallVec::from([node]))
            }
            ReadPhase::Comparing | ReadPhase::Writing | ReadPhase::Done => QuorumAction::Wait,
        }
    }

    /// Whether `node` is known to store the result.
    #[must_use]
    pub fn is_stored_at(&self, node: NodeNumber) -> bool {
        self.merged.is_some() && self.is_in(self.up_to_date, node)
    }

    /// The result of the read, once it is known.
    #[must_use]
    pub fn merged(&self) -> Option<&Record> {
        self.merged.as_ref().map(|(record, _)| record)
    }

    /// The time against which expiry is checked: the greatest of the responders' clocks and `own`.
    #[must_use]
    pub fn expiry_time(&self, own: Time) -> Time {
        let replies = self.responders.iter().filter_map(|index| self.responses.get(index)?.digest.as_ref());
        replies.fold(own, |latest, digest| latest.max(digest.hlc))
    }

    /// The error to report on timeout.
    #[must_use]
    pub fn timeout(&self, waited_ms: u64) -> QuorumTimeout {
        match self.phase {
            ReadPhase::Asking => self.requirement.timeout(QuorumStage::Read, self.answered(), waited_ms),
            ReadPhase::Comparing => {
                let here = self.responders.without(self.fetching);
                self.requirement.timeout(QuorumStage::Read, here, waited_ms)
            }
            ReadPhase::Writing | ReadPhase::Done => {
                self.requirement.timeout(QuorumStage::WriteBack, self.up_to_date, waited_ms)
            }
        }
    }

    fn add_response(&mut self, index: usize, digest: CellDigest, record: Option<Record>) -> QuorumAction {
        let digest = digest.with_completeness(self.complete.contains(index));
        let is_late = self.phase == ReadPhase::Done;
        let is_stale = self.merged.as_ref().is_some_and(|(_, merged)| !digest.includes(merged));
        self.fetching = self.fetching.without(MemberSet::single(index));
        let response = &mut self.responses[index];
        response.digest = Some(digest);
        response.record = record.or(response.record.take());
        if is_late {
            return if self.skips_repair { QuorumAction::Wait } else { self.repair_late(index, is_stale) };
        }
        if self.phase == ReadPhase::Writing && !is_stale {
            self.up_to_date.insert(index);
        }
        self.advance()
    }

    /// Repairs a member that responded late, if it is stale.
    fn repair_late(&mut self, index: usize, is_stale: bool) -> QuorumAction {
        let node = self.requirement.nodes().get(index).copied();
        match node.filter(|_| is_stale && !self.sent.contains(index)) {
            Some(node) => {
                self.sent.insert(index);
                QuorumAction::Done(SmallVec::from([node]))
            }
            None => QuorumAction::Wait,
        }
    }

    fn advance(&mut self) -> QuorumAction {
        match self.phase {
            ReadPhase::Asking => match self.requirement.status(self.answered(), self.failed) {
                QuorumStatus::OutOfReach => QuorumAction::GiveUp,
                QuorumStatus::Pending => self.ask(),
                QuorumStatus::Met => {
                    self.responders = self.answered();
                    self.phase = ReadPhase::Comparing;
                    self.compare()
                }
            },
            ReadPhase::Comparing => {
                self.replace_overdue_responders();
                self.compare()
            }
            ReadPhase::Writing => self.write_back(),
            ReadPhase::Done => QuorumAction::Wait,
        }
    }

    /// Forms the quorum without the members whose records are overdue, once later responses allow that.
    fn replace_overdue_responders(&mut self) {
        let overdue = self.overdue.intersection(self.fetching).intersection(self.responders);
        let others = self.answered().without(overdue);
        if !overdue.is_empty() && self.requirement.status(others, self.failed) == QuorumStatus::Met {
            self.responders = others;
        }
    }

    /// Asks as many more members as are needed: the first for its record, the others for digests.
    fn ask(&mut self) -> QuorumAction {
        let chosen = self.requirement.choose(self.asked, &self.reachable());
        let nodes: NodeList = self.order.iter().copied().filter(|node| self.is_in(chosen, *node)).collect();
        if nodes.is_empty() {
            return if self.asked.without(self.answered()).is_empty() {
                QuorumAction::GiveUp
            } else {
                QuorumAction::Wait
            };
        }
        QuorumAction::ask(nodes, |node| self.request(node))
    }

    /// Asks one member more than the quorum needs.
    fn ask_one_more(&mut self) -> QuorumAction {
        let out = self.asked.union(self.failed);
        match self.requirement.substitute((self.answered(), out), &self.order) {
            Some(node) => QuorumAction::Ask(SmallVec::from([self.request(node)])),
            None => QuorumAction::Wait,
        }
    }

    /// Fetches the record that `slow` has not sent from a member with a matching digest, or else asks a new member.
    fn fetch_elsewhere(&mut self, slow: usize) -> QuorumAction {
        let matches =
            |digest: &CellDigest| self.responses[slow].digest.as_ref().is_some_and(|slow| slow.matches(digest));
        let matching = self.digests(self.responders.without(self.fetching)).find(|(_, digest)| matches(digest));
        if let Some((index, _)) = matching {
            self.fetching.insert(index);
            return QuorumAction::Ask(SmallVec::from([QuorumRequest {
                node: self.requirement.nodes()[index],
                form: ResponseForm::Record,
            }]));
        }
        let others = self.answered().without(MemberSet::single(slow));
        if self.requirement.substitute((others, self.asked.union(self.failed)), &self.order).is_none() {
            self.overdue.insert(slow);
            return self.advance();
        }
        // Its digest is useless if its record never arrives.
        self.responses[slow] = MemberResponse::default();
        self.fetching = self.fetching.without(MemberSet::single(slow));
        self.phase = ReadPhase::Asking;
        self.ask_one_more()
    }

    fn request(&mut self, node: NodeNumber) -> QuorumRequest {
        let has_record = self.responses.iter().any(|response| response.record.is_some() || response.outline.is_some());
        let form = if has_record || !self.fetching.is_empty() { ResponseForm::Digest } else { ResponseForm::Record };
        if let Some(index) = self.requirement.index_of(node) {
            self.asked.insert(index);
            if form == ResponseForm::Record {
                self.fetching.insert(index);
            }
        }
        QuorumRequest { node, form }
    }

    /// Compares the responses, and merges the records once all needed ones have arrived.
    fn compare(&mut self) -> QuorumAction {
        let needed = self.records_needed();
        let mut asks = NodeList::new();
        let mut records = Vec::new();
        for class in &needed {
            if let Some(index) = class.iter().find(|index| self.responses[*index].record.is_some()) {
                records.push((index, self.complete_until_of(*class)));
                continue;
            }
            let outlined = class.iter().find(|index| self.responses[*index].outline.is_some());
            let is_enough = self.accepts_outline && *class == self.responders;
            if let Some(outline) = outlined.filter(|_| is_enough).and_then(|index| self.responses[index].outline.take())
            {
                self.skips_repair = true;
                return self.finish_merge(outline);
            }
            if class.intersection(self.fetching).is_empty() {
                // The sender of an outline was chosen as the nearest.
                let source = outlined.or_else(|| class.iter().next());
                asks.extend(source.and_then(|index| self.requirement.nodes().get(index).copied()));
            }
        }
        if records.len() < needed.len() {
            for index in asks.iter().filter_map(|node| self.requirement.index_of(*node)) {
                self.fetching.insert(index);
            }
            return QuorumAction::ask(asks, |node| QuorumRequest { node, form: ResponseForm::Record });
        }
        match self.combine_records(&records) {
            Ok(merged) => self.finish_merge(merged),
            Err(error) => QuorumAction::Fail(error),
        }
    }

    /// Groups the responders by matching digest. One record per group is needed; if one group includes all others, only
    /// that group is returned.
    fn records_needed(&self) -> Vec<MemberSet> {
        let mut classes: Vec<MemberSet> = Vec::with_capacity(1);
        for (index, digest) in self.digests(self.responders) {
            let matches = |class: &&mut MemberSet| self.digests(**class).all(|(_, other)| other.matches(digest));
            match classes.iter_mut().find(matches) {
                Some(class) => class.insert(index),
                None => classes.push(MemberSet::single(index)),
            }
        }
        if classes.len() > 1 {
            let includes_all = |one: &CellDigest| self.digests(self.responders).all(|(_, other)| one.includes(other));
            if let Some(class) = classes.iter().find(|class| self.digests(**class).any(|(_, one)| includes_all(one))) {
                return vec![*class];
            }
        }
        classes
    }

    fn digests(&self, members: MemberSet) -> impl Iterator<Item = (usize, &CellDigest)> {
        members.iter().filter_map(|index| Some((index, self.responses.get(index)?.digest.as_ref()?)))
    }

    /// Each of `records` is the index of a response, and the time up to which the members that match it are complete.
    fn combine_records(&self, records: &[(usize, Time)]) -> Result<Record, DraftError> {
        let record_at = |index: usize| self.responses[index].record.as_ref();
        if let [(index, _)] = records
            && let Some(only) = record_at(*index)
        {
            return Ok(only.clone());
        }
        let answers = records.iter().filter_map(|&(index, complete_until)| {
            Some(ReplicaRecord { record: record_at(index)?.view(), complete_until })
        });
        combine(&Vec::from_iter(answers))
    }

    fn finish_merge(&mut self, record: Record) -> QuorumAction {
        let floor = self.digests(self.responders).map(|(_, digest)| digest.floor).max().unwrap_or_default();
        let merged = CellDigest::from_record(&record.view(), floor, Time::ZERO);
        let everyone = self.requirement.all_members();
        let holding = self.digests(everyone).filter(|(_, digest)| digest.includes(&merged));
        let up_to_date = holding.fold(MemberSet::EMPTY, |set, (index, _)| set.union(MemberSet::single(index)));
        self.up_to_date = up_to_date;
        self.merged = Some((record, merged));
        if self.skips_repair {
            self.phase = ReadPhase::Done;
            return QuorumAction::Done(NodeList::new());
        }
        self.phase = ReadPhase::Writing;
        // A member that failed to respond may still accept the write-back, so give it another chance.
        self.failed = MemberSet::EMPTY;
        self.write_back()
    }

    fn write_back(&mut self) -> QuorumAction {
        let stale = self.answered().without(self.up_to_date).without(self.sent);
        match self.requirement.status(self.up_to_date, self.failed) {
            QuorumStatus::Met => {
                self.phase = ReadPhase::Done;
                self.sent = self.sent.union(stale);
                QuorumAction::Done(self.requirement.nodes_of(stale).collect())
            }
            QuorumStatus::OutOfReach => QuorumAction::GiveUp,
            QuorumStatus::Pending => {
                let under_way = self.up_to_date.union(self.sent.without(self.failed)).union(stale);
                let further = self.requirement.choose(under_way, &self.reachable());
                let to = stale.union(further).without(self.sent);
                self.sent = self.sent.union(to);
                if !to.is_empty() {
                    return QuorumAction::WriteBack(self.requirement.nodes_of(to).collect());
                }
                let awaited = self.sent.without(self.up_to_date).without(self.failed);
                if awaited.is_empty() { QuorumAction::GiveUp } else { QuorumAction::Wait }
            }
        }
    }

    fn answered(&self) -> MemberSet {
        let mut answered = MemberSet::EMPTY;
        for (index, _) in self.responses.iter().enumerate().filter(|(_, response)| response.digest.is_some()) {
            answered.insert(index);
        }
        answered
    }

    fn reachable(&self) -> NodeList {
        self.order.iter().copied().filter(|node| !self.is_in(self.failed, *node)).collect()
    }

    fn is_in(&self, set: MemberSet, node: NodeNumber) -> bool {
        self.requirement.index_of(node).is_some_and(|index| set.contains(index))
    }
}
