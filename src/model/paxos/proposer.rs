//! The Paxos proposer: makes attempts with increasing ballots until a majority of the voters accepts one.
//!
//! Invariant: answers are counted per voter, never per message, and answers from other nodes are not counted.
//!
//! Invariant: the proposer sends its own value only if no promise of the majority reports an accepted value, or
//! in round zero, below which nothing can have been accepted.

use std::collections::BTreeSet;
use std::time::Duration;

use annulus_base::types::{Epoch, NodeId};

use crate::paxos::{
    Accept, Accepted, Decided, MAX_VOTERS, Nack, PaxosBallot, PaxosRequest, PaxosResponse, PaxosValue, Prepare, Promise,
};

/// The maximum wait after the first failed attempt: a few round trips and fsyncs.
pub(crate) const MIN_BACK_OFF: Duration = Duration::from_millis(40);

/// The backoff window doubles with each attempt, up to this limit.
pub(crate) const MAX_BACK_OFF: Duration = Duration::from_secs(2);

/// The right to make one attempt in round zero of an instance, which needs no promises.
///
/// It goes to the proposer that found no accepted value in the previous instance, and then got a majority to accept.
/// There is at most one, because every higher ballot finds an accepted value. It is not stored, so a restarted proposer
/// cannot use it again.
#[derive(Debug)]
pub struct RoundZero {
    instance: Epoch,
}

/// A proposer of one value in one instance.
#[derive(Clone, Debug)]
pub struct Proposer {
    me: NodeId,
    instance: Epoch,
    voters: BTreeSet<NodeId>,
    own_value: PaxosValue,

    ballot: PaxosBallot,
    /// The highest round seen from any proposer.
    highest_round: u64,
    attempts: u32,
    refused: BTreeSet<NodeId>,
    phase: ProposerPhase,
    starts_in_round_zero: bool,
    has_earned_round_zero: bool,
}

#[derive(Clone, Debug)]
enum ProposerPhase {
    /// Not started, or the current attempt can no longer succeed.
    Idle,
    Preparing {
        promised: BTreeSet<NodeId>,
        highest: Option<(PaxosBallot, PaxosValue)>,
    },
    Accepting {
        value: PaxosValue,
        accepted: BTreeSet<NodeId>,
        /// Whether no value can have been chosen under a lower ballot.
        is_first: bool,
    },
    Finished,
}

/// What the driver must do after an answer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub enum ProposerAction {
    /// Wait for more answers.
    Wait,
    /// A majority has promised: send this request to all voters.
    Send(PaxosRequest),
    /// This attempt cannot succeed: wait for [`Proposer::back_off`], then [`Proposer::start`] again.
    Retry,
    /// The instance is decided. Returned only once.
    Decided {
        /// The decision, which the proposer must broadcast.
        decided: Decided,
        /// Whether this proposer's own value won. If not, the driver derives a new value from the decided one.
        is_own: bool,
    },
    /// A later instance is already decided, so this one is too. Returned only once.
    Overtaken(Decided),
}

impl Proposer {
    /// Creates a proposer of `own` for the instance whose voters are `voters`.
    ///
    /// # Panics
    /// If the number of voters is not 1, 3, 5 or 7.
    #[must_use]
    pub fn new(me: NodeId, instance: Epoch, voters: BTreeSet<NodeId>, own: PaxosValue) -> Self {
        assert!(voters.len() % 2 == 1 && voters.len() <= MAX_VOTERS, "{} voters", voters.len());
        Proposer {
            me,
            instance,
            voters,
            own_value: own,
            ballot: PaxosBallot { round: 0, proposer: me },
            highest_round: 0,
            attempts: 0,
            refused: BTreeSet::new(),
            phase: ProposerPhase::Idle,
            starts_in_round_zero: false,
            has_earned_round_zero: false,
        }
    }

    /// Makes the first attempt skip the prepare phase, if `right` is for this instance.
    #[must_use]
    pub fn with_round_zero(mut self, right: Option<RoundZero>) -> Self {
        self.starts_in_round_zero = right.is_some_and(|right| right.instance == self.instance);
        self
    }

    /// Returns the right to round zero of the next instance, if this proposer has earned it.
    #[must_use]
    pub fn into_round_zero(self) -> Option<RoundZero> {
        self.has_earned_round_zero.then_some(RoundZero { instance: Epoch(self.instance.0 + 1) })
    }

    /// The nodes that its requests are sent to.
    #[must_use]
    pub fn voters(&self) -> &BTreeSet<NodeId> {
        &self.voters
    }

    /// Starts an attempt with a round above all those seen, and returns the request to send to all voters. Answers to
    /// earlier attempts are ignored from now on.
    ///
    /// # Panics
    /// If the instance is already decided.
    #[must_use]
    pub fn start(&mut self) -> PaxosRequest {
        assert!(!matches!(self.phase, ProposerPhase::Finished), "a finished instance accepts no proposals");
        self.attempts = self.attempts.saturating_add(1);
        if self.starts_in_round_zero && self.attempts == 1 {
            return self.start_accepting(None);
        }
        self.highest_round = self.highest_round.saturating_add(1);
        self.ballot = PaxosBallot { round: self.highest_round, proposer: self.me };
        self.refused.clear();
        self.phase = ProposerPhase::Preparing { promised: BTreeSet::new(), highest: None };
        PaxosRequest::Prepare(Prepare { instance: self.instance, ballot: self.ballot })
    }

    /// Handles the answer of `from`.
    pub fn receive(&mut self, from: NodeId, answer: &PaxosResponse) -> ProposerAction {
        if matches!(self.phase, ProposerPhase::Finished) {
            return ProposerAction::Wait;
        }
        match answer {
            PaxosResponse::Decided(decided) => self.decided(decided),
            _ if !self.voters.contains(&from) => ProposerAction::Wait,
            PaxosResponse::Promise(promise) if self.is_current(promise.instance, promise.ballot) => {
                self.promised(from, promise)
            }
            PaxosResponse::Accepted(Accepted { instance, ballot }) if self.is_current(*instance, *ballot) => {
                self.accepted(from)
            }
            PaxosResponse::Nack(refused) if self.is_current(refused.instance, refused.ballot) => {
                self.refused(from, refused)
            }
            PaxosResponse::Promise(_) | PaxosResponse::Accepted(_) | PaxosResponse::Nack(_) => ProposerAction::Wait,
        }
    }

    /// Returns the delay before the next attempt. `random`, which may be any number, picks uniformly from a window that
    /// doubles with each attempt, so that one of two duelling proposers soon has enough time.
    #[must_use]
    pub fn back_off(&self, random: u64) -> Duration {
        let doublings = self.attempts.saturating_sub(1).min(16);
        let window = MIN_BACK_OFF.saturating_mul(1 << doublings).min(MAX_BACK_OFF);
        let nanos = (u128::from(random) * window.as_nanos()) >> u64::BITS;
        Duration::from_nanos(nanos as u64)
    }

    fn is_current(&self, instance: Epoch, ballot: PaxosBallot) -> bool {
        instance == self.instance && ballot == self.ballot
    }

    fn majority(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    fn promised(&mut self, from: NodeId, promise: &Promise) -> ProposerAction {
        let majority = self.majority();
        let ProposerPhase::Preparing { promised, highest } = &mut self.phase else { return ProposerAction::Wait };
        promised.insert(from);
        let is_higher =
            |(ballot, _): &&(PaxosBallot, PaxosValue)| highest.as_ref().is_none_or(|(best, _)| ballot > best);
        if let Some(accepted) = promise.accepted.as_ref().filter(is_higher) {
            *highest = Some(accepted.clone());
        }
        if promised.len() < majority {
            return ProposerAction::Wait;
        }
        let found = highest.take().map(|(_, value)| value);
        ProposerAction::Send(self.start_accepting(found))
    }

    /// Asks the voters to accept the value `found` under a lower ballot, or else this proposer's own.
    fn start_accepting(&mut self, found: Option<PaxosValue>) -> PaxosRequest {
        let is_first = found.is_none();
        let value = found.unwrap_or_else(|| self.own_value.clone());
        self.phase = ProposerPhase::Accepting { value: value.clone(), accepted: BTreeSet::new(), is_first };
        self.refused.clear();
        PaxosRequest::Accept(Accept { instance: self.instance, ballot: self.ballot, value })
    }

    fn accepted(&mut self, from: NodeId) -> ProposerAction {
        let majority = self.majority();
        let ProposerPhase::Accepting { value, accepted, is_first } = &mut self.phase else {
            return ProposerAction::Wait;
        };
        accepted.insert(from);
        if accepted.len() < majority {
            return ProposerAction::Wait;
        }
        self.has_earned_round_zero = *is_first;
        let decided = Decided { instance: self.instance, value: value.clone() };
        self.decided(&decided)
    }

    fn refused(&mut self, from: NodeId, refused: &Nack) -> ProposerAction {
        self.highest_round = self.highest_round.max(refused.promised.round);
        // A duplicated request is refused only for being a duplicate. The original got a different answer.
        if refused.promised <= self.ballot || matches!(self.phase, ProposerPhase::Idle) {
            return ProposerAction::Wait;
        }
        self.refused.insert(from);
        if self.voters.len() - self.refused.len() >= self.majority() {
            return ProposerAction::Wait;
        }
        self.phase = ProposerPhase::Idle;
        ProposerAction::Retry
    }

    fn decided(&mut self, decided: &Decided) -> ProposerAction {
        if decided.instance < self.instance {
            return ProposerAction::Wait;
        }
        self.phase = ProposerPhase::Finished;
        if decided.instance > self.instance {
            return ProposerAction::Overtaken(decided.clone());
        }
        ProposerAction::Decided { decided: decided.clone(), is_own: decided.value == self.own_value }
    }
}
