//! A replica's side of the log's writes (`src/kv/coordinator/locking/store`).

use crate::early_commits::executor::{Phase, Round};
use crate::early_commits::log::LogWrite;
use crate::early_commits::scope::Mutant;
use crate::early_commits::state::State;
use crate::early_commits::version::Ballot;

impl State {
    pub(super) fn add_acceptor_steps(&self, next: &mut Vec<State>) {
        for write in &self.log_writes {
            for node in self.nodes().filter(|node| self.may_accept(write, *node)) {
                if self.meets_condition(write, node) {
                    let stored = self.accept(write, node);
                    // The executor names the lock holders of an early batch by the answer that it hears first.
                    let may_go_unheard = write.request.is_some() && node != write.entry.sequence.ballot.node();
                    next.extend(may_go_unheard.then(|| stored.clone()));
                    next.push(stored.count_copy(write, node));
                } else if self.has(Mutant::HeadBecomesHint) {
                    let mut state = self.step(node, "stores a hint of the head");
                    state.replicas[node].merge_entry(write.entry);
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
        replica.fsync();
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
        (self.replicas[node].entry().sequence < sequence || is_awaited()) && self.may_reach(sequence, node)
    }

    fn meets_condition(&self, write: &LogWrite, node: usize) -> bool {
        let Some(request) = write.request else { return true };
        if node == request.ballot.node() {
            // The first part of E3.
            let is_allowed = |round: &Round| !round.copies.is_empty() || self.has(Mutant::ExecutorStoresFirst);
            return self.round_of(write).is_some_and(is_allowed);
        }
        let replica = &self.replicas[node];
        replica.agrees && replica.memory.locks.sequence == request
            || self.has(Mutant::AcknowledgesRepairedHead) && replica.entry() == write.entry
    }

    /// The fsync makes the locks durable too. The head of a partition's log is merged like any record, without a promise.
    fn accept(&self, write: &LogWrite, node: usize) -> State {
        let ballot = write.entry.sequence.ballot;
        let mut state =
            self.step(node, if write.request.is_some() { "accepts the early batch" } else { "stores an entry" });
        let replica = &mut state.replicas[node];
        if write.request.is_none() || !self.scope().has_pieces {
            replica.adopt(ballot.epoch());
            replica.merge_entry(write.entry);
            if !self.scope().has_partition_log {
                replica.voter_promise = ballot;
                replica.is_suspect = false;
            }
        }
        replica.fsync();
        state
    }

    fn count_copy(mut self, write: &LogWrite, node: usize) -> State {
        let has_partition_log = self.scope().has_partition_log;
        let Some(mut round) = self.round_of(write).copied() else { return self };
        if has_partition_log && self.replicas[node].is_quarantined {
            return self;
        }
        let executor = write.entry.sequence.ballot.node();
        if write.request.is_some() && round.copies.is_empty() {
            round.first_copy = node;
            if has_partition_log && !self.scope().has_pieces {
                // The last part of E11. All that remains is to give the batch up.
                self.replicas[executor].merge_entry(write.entry);
                if self.replicas[executor].entry() != write.entry && !self.has(Mutant::CommitsSupersededHead) {
                    return self;
                }
            }
        }
        round.copies = round.copies.with(node);
        let term = self.term_of(write.entry.sequence);
        self.terms[term].phase = Phase::Writing(round);
        self.advance(term);
        self
    }
}
