//! What is asked about one cell, and what was learned: the cores of [`crate::quorum`] behind one face.

use crate::causality::{Ballot, Dot, Record, Time};
use crate::coordinator::enclosed::Enclosed;
use crate::quorum::{Contexts, Digest, Names, QueryQuorum, ReadQuorum, Reading, Wish};
use crate::replica::{Failure, Lead, Majority, Operand, Operation, Settling, tells_of_elements};
use crate::types::{Database, Epoch, NodeNumber};

/// What is asked about one cell.
pub(super) struct Question {
    pub(super) database: Database,
    pub(super) key: Operand,
    core: Core,
    /// The greatest clock among the answers, once a read is decided.
    judged_at: Time,
    end: Option<Result<(), Failure>>,
    /// The least fence of those who have told their records: what was read may be a stray for whoever has purged further.
    fence: Option<Time>,
    /// Whether the record here has to hold what was read before the operation is carried out.
    pub(super) merges: bool,
    /// By which ballot something will be computed from the answer.
    pub(super) ballot: Option<Ballot>,
    /// Whether a member has refused what was read: it was computed by a ballot that is over, and has to be settled.
    pub(super) is_unsettled: bool,
    /// Versions of large collections that other replicas have answered with, each with the replica that sent it.
    pub(super) headers: Vec<(Dot, NodeNumber)>,
    /// Whether a read has found a version whose elements are missing here.
    pub(super) lacks_elements: bool,
    /// Why this node cannot tell: said if the others are not enough.
    pub(super) flaw: Option<Failure>,
}

pub(super) enum Core {
    /// What has a majority seen? For a write of the QUORUM family, which covers it.
    Query(Box<QueryQuorum>),
    /// What do members hold?
    Read(Box<ReadQuorum>),
}

/// What was learned.
#[derive(Clone, Copy)]
pub(super) enum Learned<'a> {
    /// What a majority has seen.
    Contexts(Contexts<'a>),
    /// What the members hold together, and when its expiry is judged.
    Record(&'a Record, Time),
}

impl Question {
    /// What `core` asks about the cell of `operation`.
    pub(super) fn new(operation: &Operation, core: Core) -> Self {
        let Operation { database, key, .. } = *operation;
        Question {
            database,
            key,
            core,
            judged_at: Time::ZERO,
            end: None,
            fence: None,
            merges: false,
            ballot: None,
            is_unsettled: false,
            headers: Vec::new(),
            lacks_elements: false,
            flaw: None,
        }
    }

    /// By what right something is computed from the answer; `None` if members need not have promised that.
    pub(super) fn lead(&self, settling: Settling) -> Option<Lead<'_>> {
        let (ballot, Core::Read(read)) = (self.ballot?, &self.core) else { return None };
        let found = Majority { record: read.merged()?, fence: self.fence(), is_alike: read.are_alike() };
        Some(Lead { ballot, floor: read.floor(), found: Some(found), settling })
    }

    /// Whether another ballot than that of whoever asked was promised.
    pub(super) fn is_deposed(&self) -> bool {
        matches!(self.end, Some(Err(Failure::Deposed)))
    }

    /// Asks for the dots of versions too: for what tells whether there was one.
    pub(super) fn ask_for_versions(&mut self) {
        if let Core::Query(query) = &mut self.core {
            query.ask_for_versions();
        }
    }

    /// What was learned; asked for once it has ended.
    pub(super) fn learned(&self) -> Result<Learned<'_>, Failure> {
        if let Some(Err(failure)) = &self.end {
            return Err(failure.clone());
        }
        Ok(match &self.core {
            Core::Query(query) => Learned::Contexts(query.contexts()),
            Core::Read(read) => {
                Learned::Record(read.merged().expect("a read that has ended well has a record"), self.judged_at)
            }
        })
    }

    /// Whether it has ended, one way or the other.
    pub(super) fn has_ended(&self) -> bool {
        self.end.is_some()
    }

    /// Whether too few members have answered.
    pub(super) fn gave_up(&self) -> bool {
        matches!(self.end, Some(Err(Failure::TimedOut(_))))
    }

    /// Ends it; the first end counts.
    pub(super) fn end(&mut self, result: Result<(), Failure>) {
        self.end.get_or_insert(result);
    }

    /// The record that a read has led to.
    pub(super) fn merged(&self) -> Option<&Record> {
        match &self.core {
            Core::Read(read) => read.merged(),
            Core::Query(_) => None,
        }
    }

    /// Whether `node` has shown that it holds that.
    pub(super) fn is_held_by(&self, node: NodeNumber) -> bool {
        matches!(&self.core, Core::Read(read) if read.is_held_by(node))
    }

    /// It is decided; a read by the clock `own` here and those of the answers.
    pub(super) fn judge(&mut self, own: impl FnOnce() -> Time) {
        if let Core::Read(read) = &self.core {
            self.judged_at = read.judged_at(own());
        }
    }

    /// Takes what a member has said with the command, if it goes by the ballot that would have been asked with.
    pub(super) fn take_enclosed(&mut self, enclosed: &Enclosed) {
        if let Core::Read(read) = &mut self.core
            && self.ballot == Some(enclosed.ballot)
        {
            read.tell_before(enclosed.node, enclosed.digest.clone());
        }
    }

    pub(super) fn begin(&mut self) -> Wish {
        match &mut self.core {
            Core::Query(query) => query.begin(),
            Core::Read(read) => read.begin(),
        }
    }

    pub(super) fn failed(&mut self, node: NodeNumber) -> Wish {
        match &mut self.core {
            Core::Query(query) => query.failed(node),
            Core::Read(read) => read.failed(node),
        }
    }

    /// The fence that what was read is passed on with.
    pub(super) fn fence(&self) -> Time {
        self.fence.unwrap_or_default()
    }

    /// A member has answered with its record, and its fence if that is more than nothing.
    pub(super) fn holds(&mut self, (node, fence): (NodeNumber, Option<Time>), epoch: Epoch, reading: Reading) -> Wish {
        self.fence = self.fence.into_iter().chain(fence).min();
        match &mut self.core {
            Core::Query(query) => {
                query.digest(node, epoch, &Digest::of(&reading.record.view(), reading.floor, reading.hlc))
            }
            Core::Read(read) => read.record(node, epoch, reading),
        }
    }

    /// The core of a read that wants the records of others, which would bring all elements of the long collection that `me` holds.
    pub(super) fn behind_with_elements(&mut self, me: NodeNumber) -> Option<&mut ReadQuorum> {
        let Core::Read(read) = &mut self.core else { return None };
        let is_long = read.compared(me).is_some_and(|own| tells_of_elements(&own.view()));
        (is_long && self.ballot.is_none() && !self.merges).then_some(&mut **read)
    }

    /// A member has answered with a digest, which is of its context alone if that was all that was asked for.
    pub(super) fn tells(&mut self, node: NodeNumber, epoch: Epoch, digest: Digest) -> Wish {
        match &mut self.core {
            Core::Query(query) => query.digest(node, epoch, &digest),
            Core::Read(read) => read.digest(node, epoch, digest),
        }
    }

    /// A member holds what it was sent.
    pub(super) fn stored(&mut self, node: NodeNumber, epoch: Epoch) -> Wish {
        match &mut self.core {
            Core::Read(read) => read.stored(node, epoch),
            Core::Query(_) => Wish::Wait,
        }
    }

    /// What to do beside, because `slow` has not answered yet.
    pub(super) fn hedge(&mut self, slow: NodeNumber) -> Wish {
        match &mut self.core {
            Core::Query(query) => query.hedge(),
            Core::Read(read) => read.hedge(slow),
        }
    }

    /// What is said when the time is over.
    pub(super) fn timeout(&self, waited_ms: u64, names: &dyn Names) -> Failure {
        let timeout = match &self.core {
            Core::Query(query) => query.timeout(waited_ms),
            Core::Read(read) => read.timeout(waited_ms),
        };
        Failure::TimedOut(timeout.told(names).into())
    }
}
