//! What a segment of a batch has to ask before it is carried out, and who carries its operations out.

use std::collections::HashMap;
use std::sync::Arc;

use foldhash::fast::FixedState;

use crate::causality::Ballot;
use crate::coordinator::cluster::{Cluster, ClusterStats, Order, Reached, View};
use crate::coordinator::replicated::question::{Core, Question};
use crate::coordinator::request::Request;
use crate::coordinator::{Batch, Coordinator, Levels};
use crate::peer::Terms;
use crate::quorum::{Level, Purpose, QueryQuorum, ReadQuorum, Requirement};
use crate::replica::{Action, Failure, Operand, Operation};
use crate::types::{ArcId, Database, NodeNumber, slot_of, spread_slot};

/// One segment under way.
pub(super) struct Segment<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) view: Arc<View>,
    pub(super) terms: Terms,
    /// What is asked about each cell.
    pub(super) questions: Vec<Question>,
    /// For each operation of the segment: how it is carried out, or why it is not.
    pub(super) plans: Vec<Result<Planned, Failure>>,
    /// Whether its time was over when all was known.
    pub(super) is_late: bool,
    /// Whether something depends on what is there.
    pub(super) computes: bool,
    /// The keys that are written in the place of what a token names.
    pub(super) by_token: Vec<(Database, Operand)>,
    /// An arc that this node has yet to lead to compute that.
    pub(super) lacks_lead: Option<ArcId>,
    /// Arcs whose journals it has yet to recover for that.
    pub(super) unrecovered: Vec<ArcId>,
    /// Whether it is a part of doing so.
    recovers: bool,
    /// Whether another ballot than that of this node was promised when it asked last.
    pub(super) was_deposed: bool,
    /// Held while it is computed.
    pub(super) under_way: Option<Arc<()>>,
    /// Whether the first write depends on what is there.
    is_conditional: bool,
    /// Whether what computes may go elsewhere.
    is_routed: bool,
    /// Whether what computes asks all members that it can.
    pub(super) asks_all: bool,
    /// Whether its operations had their turn before, and may be any of the batch instead of the next ones.
    pub(super) is_anew: bool,
}

/// How an operation is carried out.
#[derive(Clone, Debug)]
pub(super) enum Planned {
    /// Here.
    Here(Here),
    /// By one of these members, best first: a write whose key this node does not hold.
    Elsewhere(Order),
}

/// What is known of an operation that is carried out here.
#[derive(Clone, Copy, Debug)]
pub(super) struct Here {
    /// Operations of the segment on the same key have the same number.
    pub(super) cell: usize,
    pub(super) arc: ArcId,
    /// What has to be asked before, if anything.
    pub(super) question: Option<usize>,
}

/// An operation to be planned.
#[derive(Clone, Copy)]
struct New<'a> {
    operation: &'a Operation,
    arc: ArcId,
    levels: Levels,
}

/// What is known of a cell of the segment.
#[derive(Clone, Copy)]
struct Cell {
    number: usize,
    /// The last question of each kind, and its level: those of another level are others.
    query: Option<(Level, usize)>,
    read: Option<(Level, usize)>,
    merge: Option<(Level, usize)>,
}

/// What an operation has to know.
enum Wanted {
    Nothing,
    /// What a majority has seen.
    Query(Arc<Requirement>),
    /// What members hold.
    Read(Arc<Requirement>),
    /// What a majority holds, and this node has to hold it too.
    Merge(Arc<Requirement>),
}

impl<'a> Segment<'a> {
    /// Nothing is planned yet.
    pub(super) fn new(cluster: &'a Cluster, view: Arc<View>, terms: Terms) -> Self {
        let (questions, plans) = (Vec::new(), Vec::new());
        Segment {
            cluster,
            view,
            terms,
            questions,
            plans,
            is_late: false,
            computes: false,
            by_token: Vec::new(),
            lacks_lead: None,
            unrecovered: Vec::new(),
            recovers: false,
            was_deposed: false,
            under_way: None,
            is_conditional: false,
            is_routed: false,
            asks_all: false,
            is_anew: false,
        }
    }

    /// Says of each of the `operations` whom it has to ask, or why it cannot be carried out. Stops before a plain write to a key that
    /// an earlier one updates.
    pub(super) fn plan(
        &mut self,
        coordinator: &Coordinator,
        (batch, input): (&Batch, &[u8]),
        operations: impl ExactSizeIterator<Item = usize>,
    ) {
        let mut reached = Reached::new(self.cluster);
        let is_alone = operations.len() == 1;
        let room = if is_alone { 0 } else { operations.len() };
        let mut known: HashMap<(Database, &[u8]), Cell, _> =
            HashMap::with_capacity_and_hasher(room, FixedState::default());
        (self.is_conditional, self.is_routed) = (batch.expected.is_some(), batch.is_routed);
        self.recovers = batch.recovers;
        self.plans.reserve(operations.len());
        for index in operations {
            let Some(operation) = batch.requests.get(index).and_then(Request::cell) else { break };
            let key = batch.operand(operation.key, input);
            let unknown = Cell { number: index, query: None, read: None, merge: None };
            let mut alone = unknown;
            let cell = if is_alone { &mut alone } else { known.entry((operation.database, key)).or_insert(unknown) };
            // An update that replicas refuse, as after a move, can be reproposed only while no plain write has replaced it.
            let is_plain = !self.is_conditional && !matches!(operation.action, Action::Change(..));
            if cell.merge.is_some() && is_plain {
                break;
            }
            let arc = self.view.topology.layout().arc_of(slot_of(operation.database, key));
            coordinator.replica.head_for(arc);
            let new = New { operation, arc, levels: batch.levels(index) };
            let plan = self.plan_one(coordinator, &new, cell, &mut reached);
            self.plans.push(plan);
        }
    }

    /// Leaves the operations to a later segment that need another question than the first `count`.
    pub(super) fn keep(&mut self, count: usize) {
        let is_kept = |plan: &Result<Planned, Failure>| match plan {
            Ok(Planned::Here(here)) => here.question.is_none_or(|question| question < count),
            Ok(Planned::Elsewhere(_)) | Err(_) => true,
        };
        let kept = self.plans.iter().take_while(|plan| is_kept(plan)).count();
        self.plans.truncate(kept);
    }

    fn plan_one(
        &mut self,
        coordinator: &Coordinator,
        new: &New<'_>,
        cell: &mut Cell,
        reached: &mut Reached<'_>,
    ) -> Result<Planned, Failure> {
        let New { operation, arc, levels } = *new;
        if let Some(members) = self.elsewhere(operation, arc) {
            // Two kinds of writes can be made into commands of their own; all others go as they came.
            let is_plain =
                matches!(operation.action, Action::Write { .. } | Action::Delete | Action::RemoveCovered { .. });
            // What it depends on only the asker can say once more.
            let goes_back = self.is_routed && (!is_plain || self.is_conditional);
            return if goes_back { Err(Failure::NotFirst) } else { Ok(Planned::Elsewhere(members)) };
        }
        let wanted = self.wanted(new, reached)?;
        let mut ballot = None;
        if matches!(wanted, Wanted::Merge(_)) {
            self.computes = true;
            if self.is_routed && !self.cluster.is_first(&self.view, self.view.placement(arc), self.was_deposed) {
                return Err(Failure::NotFirst);
            }
            if self.cluster.has_ballots() {
                ballot = Some(self.ballot(coordinator, arc)?);
            }
        }
        let (last, level) = match &wanted {
            Wanted::Nothing => {
                if matches!(operation.action, Action::ReplaceCovered { .. } | Action::RemoveCovered { .. }) {
                    self.by_token.push((operation.database, operation.key));
                }
                return Ok(Planned::Here(Here { cell: cell.number, arc, question: None }));
            }
            Wanted::Query(_) => (&mut cell.query, levels.write),
            Wanted::Read(_) => (&mut cell.read, levels.read),
            Wanted::Merge(_) => (&mut cell.merge, Level::Quorum),
        };
        let question = match *last {
            Some((known, question)) if known == level => question,
            _ => {
                *last = Some((level, self.questions.len()));
                let order = reached.order(self.view.placement(arc));
                self.questions.extend(self.question(operation, (wanted, ballot), &order));
                self.questions.len() - 1
            }
        };
        if matches!(operation.action, Action::Delete) && !self.is_conditional {
            self.questions[question].ask_for_versions();
        }
        Ok(Planned::Here(Here { cell: cell.number, arc, question: Some(question) }))
    }

    /// The ballot by which this node may compute on `arc`; else it is noted what that takes.
    fn ballot(&mut self, coordinator: &Coordinator, arc: ArcId) -> Result<Ballot, Failure> {
        let cluster = self.cluster;
        match coordinator.ballot(cluster, arc) {
            None => self.lacks_lead = Some(arc),
            Some(ballot)
                if cluster.journals().is_recovered(arc, ballot) || self.recovers || !cluster.has_journals() =>
            {
                return Ok(ballot);
            }
            Some(_) => self.unrecovered.push(arc),
        }
        Err(Failure::Deposed)
    }

    /// What has to be asked of the members `order`, nearest first.
    fn question(
        &self,
        operation: &Operation,
        (wanted, ballot): (Wanted, Option<Ballot>),
        order: &[NodeNumber],
    ) -> Option<Question> {
        let (merges, epoch) = (matches!(wanted, Wanted::Merge(_)) && ballot.is_none(), self.terms.epoch);
        let core = match wanted {
            Wanted::Nothing => return None,
            Wanted::Query(requirement) => Core::Query(Box::new(QueryQuorum::new(requirement, epoch, order))),
            Wanted::Read(requirement) | Wanted::Merge(requirement) => {
                let read = ReadQuorum::new(requirement, epoch, order);
                Core::Read(Box::new(if ballot.is_some() { read.only_gathering() } else { read }))
            }
        };
        let mut question = Question::new(operation, core);
        (question.merges, question.ballot) = (merges, ballot);
        Some(question)
    }

    /// The members that have to carry out a write whose key this node does not hold.
    fn elsewhere(&self, operation: &Operation, arc: ArcId) -> Option<Order> {
        if self.cluster.coordinates_all(&self.view) || !operation.action.is_write() {
            return None;
        }
        let placement = self.view.placement(arc);
        (!self.cluster.coordinates(placement)).then(|| self.cluster.coordinators(placement))
    }

    /// What an operation has to know, if enough members can be reached.
    fn wanted(&self, new: &New<'_>, reached: &mut Reached<'_>) -> Result<Wanted, Failure> {
        let New { operation, arc, levels: Levels { read, write } } = *new;
        let mut check = |level, purpose| self.check(level, purpose, arc, reached);
        match operation.action {
            _ if self.is_conditional && operation.action.is_write() => {
                check(write, Purpose::Write)?;
                check(Level::Quorum, Purpose::Write).map(Wanted::Merge)
            }
            Action::Change(..) => {
                check(write, Purpose::Write)?;
                // What only one of them holds is settled too, if it can be asked.
                let all = if self.asks_all { check(Level::All, Purpose::Write).ok() } else { None };
                let asked = all.map_or_else(|| check(Level::Quorum, Purpose::Write), Ok);
                asked.map(Wanted::Merge).map_err(at_any_level)
            }
            // Covers all: of what there is, too.
            Action::Write { .. } | Action::Store { .. } | Action::Delete => {
                check(write, Purpose::Write)?;
                let query = self.view.query(write, arc);
                ClusterStats::add(&self.cluster.stats().queries, u64::from(query.is_some()));
                Ok(query.map_or(Wanted::Nothing, Wanted::Query))
            }
            // What a token names is what it covers: nobody is asked.
            _ if operation.action.is_write() => check(write, Purpose::Write).map(|_| Wanted::Nothing),
            _ => {
                let requirement = check(read, Purpose::Read)?;
                self.cluster.note_read();
                Ok(Wanted::Read(requirement))
            }
        }
    }

    /// What a level requires, if as many can be reached.
    fn check(
        &self,
        level: Level,
        purpose: Purpose,
        arc: ArcId,
        reached: &mut Reached<'_>,
    ) -> Result<Arc<Requirement>, Failure> {
        let requirement = self.view.requirement(level, arc);
        let up = requirement.set_of(requirement.nodes().iter().copied().filter(|node| reached.has(*node)));
        match requirement.shortfall(purpose, up) {
            None => Ok(requirement),
            Some(short) => {
                ClusterStats::add(&self.cluster.stats().unavailable, 1);
                Err(Failure::Unavailable(short.told(&self.view.seating).into()))
            }
        }
    }
}

/// Says that a lower level would not help.
fn at_any_level(failure: Failure) -> Failure {
    match failure {
        Failure::Unavailable(told) => {
            Failure::Unavailable(format!("{told}; what depends on the old value needs a majority at any level").into())
        }
        other => other,
    }
}

/// Where the segment that begins at the next operation ends: before a request about whole databases, and before an operation
/// that reads what another one of the segment writes.
pub(super) fn segment_end(batch: &Batch, input: &[u8], until: usize) -> usize {
    let mut written = 0_u64;
    for index in batch.done()..until {
        let Some(operation) = batch.cell(index) else { return index };
        if until == batch.done() + 1 {
            break;
        }
        let bit = 1 << (spread_slot(batch.operand(operation.key, input)).0 % 64);
        if operation.action.is_write() {
            written |= bit;
        } else if written & bit != 0 {
            return index;
        }
    }
    until
}
