//! A replica's side of the log's writes (`src/kv/coordinator/locking/store`).

use crate::early_commits::executor::{Phase, Round};
use crate::early_commits::log::{Condition, LogWrite};
use crate::early_commits::scope::Mutant;
use crate::early_commits::state::State;
use crate::early_commits::version::{Ballot, Clock};

impl State {
    pub(super) fn add_acceptor_steps(&self, next: &mut Vec<State>) {
        for write in &self.log_writes {
            for node in self.nodes().filter(|node| self.may_accept(write, *node)) {
                if write.condition.is_none_or(|condition| self.meets(write, &condition, node)) {
                    let stored = self.accept(write, node);
                    // The executor names the lock holders of an early batch by the answers that it hears.
                    let may_go_unheard = write.condition.is_some() && node != write.entry.sequence.ballot.node();
                    next.extend(may_go_unheard.then(|| stored.clone()));
                    next.push(stored.count_copy(write, node));
                } else if self.has(Mutant::HeadBecomesHint) && write.entry.sequence > self.replicas[node].entry.sequence {
                    let mut state = self.step(node, "stores a hint of the head");
                    state.replicas[node].entry = write.entry;
                    next.push(state);
                }
            }
        }
    }

    fn log_promise(&self, node: usize) -> Ballot {
        let replica = &self.replicas[node];
        if self.scope().has_partition_log { replica.promised } else { replica.voter_promise }
    }

    pub(super) fn promise_log(&mut self, node: usize, ballot: Ballot) {
        let has_partition_log = self.scope().has_partition_log;
        let replica = &mut self.replicas[node];
        if has_partition_log {
            replica.adopt(ballot.epoch());
            replica.promise(ballot);
        } else {
            replica.voter_promise = ballot;
        }
    }

    /// The round of `write`, if its executor still waits for that.
    pub(super) fn round_of(&self, write: &LogWrite) -> Option<&Round> {
        match &self.terms[self.term_of(write.entry.sequence)].phase {
            Phase::Writing(round) if round.entry.sequence == write.entry.sequence => Some(round),
            _ => None,
        }
    }

    /// Whether the promise of `node` allows `write`, and something could come of that.
    pub(super) fn may_accept(&self, write: &LogWrite, node: usize) -> bool {
        let sequence = write.entry.sequence;
        if !self.replicas_in(sequence.ballot.epoch()).contains(node) || self.log_promise(node) > sequence.ballot {
            return false;
        }
        let is_awaited = || self.round_of(write).is_some_and(|round| !round.copies.contains(node));
        (self.replicas[node].entry.sequence < sequence || is_awaited()) && self.may_reach(sequence, node)
    }

    fn meets(&self, write: &LogWrite, condition: &Condition, node: usize) -> bool {
        if node == write.entry.sequence.ballot.node() {
            // The first part of E3.
            let is_allowed = |round: &Round| !round.copies.is_empty() || self.has(Mutant::ExecutorStoresFirst);
            return self.round_of(write).is_some_and(is_allowed);
        }
        let replica = &self.replicas[node];
        // E10.
        if replica.ended_terms.contains(self.term_of(condition.batch)) && !self.has(Mutant::ServesEndedProcess) {
            return false;
        }
        if self.has(Mutant::AcknowledgesRepairedHead) && replica.entry == write.entry {
            return true;
        }
        if self.has(Mutant::NeedsNoLocks) {
            return replica.records_of(condition.keys) == condition.grant.records;
        }
        replica.memory.locks.sequence == condition.batch && self.has_same_grant(condition, node)
    }

    /// E2, E8 and E9.
    fn has_same_grant(&self, condition: &Condition, node: usize) -> bool {
        let replica = &self.replicas[node];
        let Some(own) = replica.grant else { return false };
        let theirs = condition.grant;
        let is_quarantined = if self.has(Mutant::ChecksQuarantineLate) { replica.is_quarantined } else { own.is_quarantined };
        let is_closed = match self.has(Mutant::ComparesFloorsAndFences) || self.has(Mutant::DotsIgnoreClosedTime) {
            true => own.floor > theirs.floor || own.fence > theirs.fence,
            false => own.closed >= condition.first_dot,
        };
        let has_expired = condition.needs_ttl && own.clock > Clock::BeforeExpiry;
        (own.records == theirs.records || self.has(Mutant::IgnoresRecords))
            && (own.promised == theirs.promised || self.has(Mutant::IgnoresPromises))
            && (!is_quarantined || self.has(Mutant::IgnoresQuarantine))
            && (!has_expired || self.has(Mutant::IgnoresExpiry))
            && !is_closed
    }

    /// The fsync of the entry makes the locks durable too. The head of a partition's log is merged like any record, without a promise.
    fn accept(&self, write: &LogWrite, node: usize) -> State {
        let sequence = write.entry.sequence;
        let has_partition_log = self.scope().has_partition_log;
        let mut state = self.step(node, if write.condition.is_some() { "stores the early entry" } else { "stores an entry" });
        let replica = &mut state.replicas[node];
        replica.adopt(sequence.ballot.epoch());
        if sequence > replica.entry.sequence {
            replica.entry = write.entry;
        }
        if !has_partition_log {
            replica.voter_promise = sequence.ballot;
            replica.is_suspect = false;
        }
        if sequence > replica.memory.locks.sequence {
            replica.grant = None;
        }
        replica.fsync();
        state
    }

    fn count_copy(mut self, write: &LogWrite, node: usize) -> State {
        let counts = !self.scope().has_partition_log || !self.replicas[node].is_quarantined;
        let term = self.term_of(write.entry.sequence);
        if let Phase::Writing(round) = &mut self.terms[term].phase
            && round.entry.sequence == write.entry.sequence
            && counts
        {
            round.copies = round.copies.with(node);
            self.advance(term);
        }
        self
    }
}
