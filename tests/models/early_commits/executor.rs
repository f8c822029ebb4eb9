//! The executor: recovers the log, locks, runs and commits batches of one transaction, and gives them up.
//!
//! It hears an answer at once or never, and acts at once when it has no choice. Its own messages may still be late, and an early
//! reply is the hardest to explain.

use crate::early_commits::clients::Progress;
use crate::early_commits::log::{Condition, Entry, Grant, LockRequest, LogWrite, LoggedRecord, RequestKind};
use crate::early_commits::scope::{Command, Event, Mutant};
use crate::early_commits::small_set::SmallSet;
use crate::early_commits::state::{FIRST_THREE, State};
use crate::early_commits::version::{Ballot, Epoch, KEYS, Sequence};

/// A batch that waits for its grants.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Batch {
    client: usize,
    keys: SmallSet,
    pub(super) sequence: Sequence,
    /// Whether the other replicas have been asked for their grants.
    is_ordinary: bool,
    pub(super) grants: [Option<Grant>; 4],
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Purpose {
    Recovery,
    EarlyCommit { client: usize },
    OrdinaryCommit { client: usize },
    GivingUp { client: usize },
}

/// A write of the log that waits for its quorum.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Round {
    pub(super) purpose: Purpose,
    pub(super) entry: Entry,
    /// The keys whose records are new in the entry.
    new_keys: SmallSet,
    pub(super) copies: SmallSet,
    /// The first replica that has accepted an early batch.
    pub(super) first_copy: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    Idle,
    Locking(Batch),
    Writing(Round),
    /// Its process has ended, or has begun another term.
    Over,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Term {
    pub(super) ballot: Ballot,
    /// The epoch of its lock requests.
    epoch: Epoch,
    last_number: u8,
    pub(super) records: [LoggedRecord; 2],
    pub(super) phase: Phase,
}

impl Term {
    pub(super) fn new(ballot: Ballot, epoch: Epoch) -> Term {
        Term { ballot, epoch, last_number: 0, records: Default::default(), phase: Phase::Idle }
    }

    pub(super) fn end(&mut self) {
        *self = Term { phase: Phase::Over, ..Term::new(self.ballot, Epoch::Old) };
    }

    fn next_sequence(&mut self) -> Sequence {
        self.last_number += 1;
        Sequence { ballot: self.ballot, number: self.last_number }
    }
}

impl State {
    /// The index of the term that has sent a message.
    pub(super) fn term_of(&self, message: Sequence) -> usize {
        self.terms.iter().position(|term| term.ballot == message.ballot).expect("every term is kept")
    }

    pub(super) fn add_executor_steps(&self, next: &mut Vec<State>) {
        for (term, own) in self.terms.iter().enumerate() {
            match &own.phase {
                Phase::Idle => self.submitted_clients().for_each(|client| self.add_batches(term, client, next)),
                Phase::Locking(batch) if self.scope().has_ordinary_commits => self.add_runs(term, batch, next),
                Phase::Writing(round) if self.is_complete(term, round) => {
                    let mut state = self.step(own.ballot.node(), "hears that the log is written");
                    state.end_round(term, round);
                    next.push(state);
                }
                _ => {}
            }
            next.extend(self.follow_topology(term));
        }
    }

    /// Takes the steps of `term` to which there is no alternative.
    pub(super) fn advance(&mut self, term: usize) {
        match self.terms[term].phase {
            Phase::Locking(batch) if !self.scope().has_ordinary_commits && self.may_run_early(&batch) => {
                self.run(term, &batch, SmallSet::of(&[batch.sequence.ballot.node()]));
            }
            Phase::Writing(round) if self.is_complete(term, &round) => {
                let may_give_up =
                    matches!(round.purpose, Purpose::EarlyCommit { .. }) && self.is_to_come(Event::GiveUp);
                if !may_give_up {
                    self.end_round(term, &round);
                }
            }
            _ => {}
        }
    }

    fn send_lock_request(&mut self, term: usize, keys: SmallSet, kind: RequestKind) -> LockRequest {
        let replicas = self.replicas_in(self.terms[term].epoch);
        let own = &mut self.terms[term];
        own.records.iter_mut().for_each(|record| record.retain_holders(replicas));
        let request = LockRequest { sequence: own.next_sequence(), epoch: own.epoch, records: own.records, keys, kind };
        self.lock_requests.push(request);
        self.lock_requests.sort_by_key(|request| request.sequence);
        request
    }

    /// Sends the lock request of `batch` to the other replicas.
    fn forward_lock_request(&mut self, term: usize, batch: &Batch, kind: RequestKind) {
        let Term { epoch, records, .. } = self.terms[term];
        self.lock_requests.retain(|request| request.sequence != batch.sequence);
        self.lock_requests.push(LockRequest { sequence: batch.sequence, epoch, records, keys: batch.keys, kind });
        self.lock_requests.sort_by_key(|request| request.sequence);
    }

    fn release(&mut self, term: usize) {
        self.terms[term].phase = Phase::Idle;
        self.send_lock_request(term, SmallSet::EMPTY, RequestKind::Ordinary);
    }

    fn write_log(&mut self, term: usize, purpose: Purpose, records: [LoggedRecord; 2], request: Option<Sequence>) {
        let own = &mut self.terms[term];
        let entry = Entry { sequence: own.next_sequence(), records };
        let new_keys = KEYS.into_iter().filter(|key| records[*key].version != own.records[*key].version).collect();
        own.phase = Phase::Writing(Round { purpose, entry, new_keys, copies: SmallSet::EMPTY, first_copy: 0 });
        self.send_entry(LogWrite { entry, request });
    }

    /// The leader of a partition's log stores each head before it sends it, except an early one.
    fn send_entry(&mut self, write: LogWrite) {
        let ballot = write.entry.sequence.ballot;
        if self.scope().has_partition_log && write.request.is_none() {
            let leader = &mut self.replicas[ballot.node()];
            if leader.promised != ballot {
                return;
            }
            leader.merge_entry(write.entry);
        }
        self.log_writes.push(write);
        self.log_writes.sort_by_key(|write| write.entry.sequence);
    }

    /// The result has a later dot than all heads that the leader has built. A peer's answer may be older than the leader's own copy.
    pub(super) fn add_reproposals(&self, term: usize, next: &mut Vec<State>) {
        let ballot = self.terms[term].ballot;
        let leader = &self.replicas[ballot.node()];
        let is_recovering = matches!(self.terms[term].phase, Phase::Writing(Round { purpose: Purpose::Recovery, .. }));
        if !leader.is_leader || leader.promised != ballot || is_recovering {
            return;
        }
        for peer in self.replicas.iter().filter(|peer| peer.promised == ballot) {
            let found = std::cmp::max_by_key(leader.entry(), peer.entry(), |entry| entry.sequence);
            let mut state = self.step(ballot.node(), "reproposes the head");
            let entry = Entry { sequence: state.terms[term].next_sequence(), ..found };
            state.send_entry(LogWrite { entry, request: None });
            next.push(state);
        }
    }

    fn abort(&mut self, term: usize, client: usize) {
        self.clients[client].progress = Progress::Aborted;
        self.clients[client].seen = [None; 2];
        self.release(term);
    }

    /// Begins a batch, and locks its keys on the executor's own replica.
    fn add_batches(&self, term: usize, client: usize, next: &mut Vec<State>) {
        let Command::Txn { reads: keys, .. } = self.scope().commands[client] else { return };
        let Term { ballot, epoch, .. } = self.terms[term];
        let leads = self.replicas[ballot.node()].is_leader || self.has(Mutant::AnotherNodeLeads);
        let may_run = leads && epoch == Epoch::Old || self.scope().has_ordinary_commits;
        if self.clients[client].progress > Progress::Aborted || !may_run {
            return;
        }
        let mut state = self.clone();
        state.begin(client);
        let request = state.send_lock_request(term, keys, RequestKind::Local);
        let batch = Batch { client, keys, sequence: request.sequence, is_ordinary: false, grants: [None; 4] };
        state.terms[term].phase = Phase::Locking(batch);
        state.add_deliveries(&request, request.sequence.ballot.node(), next);
    }

    /// The executor of a voters' log goes on in a new epoch, and asks the replicas again.
    fn follow_topology(&self, term: usize) -> Option<State> {
        let own = &self.terms[term];
        if own.epoch == self.epoch
            || self.scope().has_partition_log
            || matches!(own.phase, Phase::Writing(_) | Phase::Over)
        {
            return None;
        }
        let mut state = self.step(own.ballot.node(), "learns of the topology");
        state.replicas[own.ballot.node()].adopt(self.epoch);
        state.terms[term].epoch = self.epoch;
        match own.phase {
            Phase::Locking(batch) => state.abort(term, batch.client),
            _ => state.release(term),
        }
        Some(state)
    }

    /// E1.
    fn may_run_early(&self, batch: &Batch) -> bool {
        batch.grants[batch.sequence.ballot.node()].is_some_and(|grant| {
            (grant.is_leader || self.has(Mutant::AnotherNodeLeads))
                && (grant.promised.epoch() == Epoch::Old || self.has(Mutant::PartitionMoves))
                && (!grant.is_quarantined || self.has(Mutant::ExecutorIsQuarantined))
        })
    }

    /// An ordinary commit needs a quorum with the same promise, which includes the leader and any copy of the executor's own.
    fn add_runs(&self, term: usize, batch: &Batch, next: &mut Vec<State>) {
        let executor = batch.sequence.ballot.node();
        let epoch = self.terms[term].epoch;
        if !batch.is_ordinary {
            let mut state = self.step(executor, "asks for grants");
            state.terms[term].phase = Phase::Locking(Batch { is_ordinary: true, ..*batch });
            state.forward_lock_request(term, batch, RequestKind::Ordinary);
            next.push(state);
        }
        let mut run = |holders, action| {
            let mut state = self.step(executor, action);
            state.run(term, batch, holders);
            next.push(state);
        };
        if !batch.is_ordinary && self.may_run_early(batch) {
            run(SmallSet::of(&[executor]), "runs the batch early");
        }
        let counted = |node: usize| batch.grants[node].filter(|grant| !grant.is_quarantined);
        for leader in self.nodes() {
            let Some(grant) = counted(leader).filter(|grant| grant.is_leader && grant.promised.epoch() == epoch) else {
                continue;
            };
            let agrees = |node: &usize| counted(*node).is_some_and(|other| other.promised == grant.promised);
            let needed = SmallSet::of(&[leader, executor]).intersection(self.replicas_in(epoch));
            let agreeing: SmallSet = self.nodes().filter(agrees).collect();
            if agreeing.includes(needed) {
                self.quorums(epoch, agreeing).for_each(|quorum| run(quorum.union(needed), "runs the batch"));
            }
        }
    }

    /// Runs the transaction on the grants of `nodes`. A key that it only reads is written again if they differ, or if it has expired.
    fn run(&mut self, term: usize, batch: &Batch, nodes: SmallSet) {
        let Batch { client, keys, .. } = *batch;
        let grants: Vec<Grant> = nodes.iter().filter_map(|node| batch.grants[node]).collect();
        let ballot = grants[0].promised;
        if grants.iter().flat_map(|grant| grant.records).any(|record| record.ballot > ballot) {
            return;
        }
        let is_early = nodes.len() == 1;
        let holders = if is_early && !self.has(Mutant::ListsOnlyExecutor) { FIRST_THREE } else { nodes };
        let floor = grants.iter().map(|grant| grant.floor).max().unwrap_or_default();
        let closed = grants.iter().map(|grant| grant.closed).max().unwrap_or_default();
        let closed = if self.has(Mutant::IgnoresClosedTime) { 0 } else { closed };
        let mut records = self.terms[term].records;
        let mut first_dot = u8::MAX;
        for key in keys.iter() {
            let found = || grants.iter().map(|grant| grant.records[key]);
            let old = found().max().unwrap_or_default();
            let seen = old.value.at(self.clock);
            let written = self.scope().commands[client].written_value(client, key);
            self.clients[client].seen[key] = Some(seen);
            if written.is_some() || seen != old.value || found().any(|record| record != old) {
                let latest = found().map(|record| record.time).fold(closed, u8::max);
                let version = old.updated(ballot, latest, floor, written.unwrap_or(seen));
                records[key] = LoggedRecord { version, holders: records[key].holders.union(holders) };
                first_dot = first_dot.min(version.time);
            }
        }
        self.clients[client].progress = Progress::Writing;
        if is_early {
            let has_expired = self.has_expired(grants[0].records);
            let condition = Condition { records: grants[0].records, promised: ballot, has_expired, first_dot };
            self.forward_lock_request(term, batch, RequestKind::Early(condition));
            self.write_log(term, Purpose::EarlyCommit { client }, records, Some(batch.sequence));
        } else {
            self.write_log(term, Purpose::OrdinaryCommit { client }, records, None);
        }
    }

    /// The second part of E3.
    fn is_complete(&self, term: usize, round: &Round) -> bool {
        let needs_one = self.scope().has_pieces || self.has(Mutant::OneCopyCommits);
        if needs_one && matches!(round.purpose, Purpose::EarlyCommit { .. }) {
            return !round.copies.is_empty();
        }
        self.is_quorum(self.terms[term].ballot.epoch(), round.copies)
    }

    fn end_round(&mut self, term: usize, round: &Round) {
        let own = &self.terms[term];
        let mut records = own.records;
        for key in round.new_keys.iter() {
            records[key] = round.entry.records[key];
            if matches!(round.purpose, Purpose::EarlyCommit { .. }) {
                // The second part of E4.
                records[key].holders = own.records[key].holders.with(own.ballot.node()).with(round.first_copy);
            }
        }
        if let Purpose::EarlyCommit { client } = round.purpose
            && self.scope().has_pieces
        {
            return self.write_log(term, Purpose::OrdinaryCommit { client }, records, None);
        }
        self.terms[term].records = records;
        match round.purpose {
            Purpose::GivingUp { client } => return self.abort(term, client),
            Purpose::EarlyCommit { client } | Purpose::OrdinaryCommit { client } => self.clients[client].reply(),
            Purpose::Recovery => {}
        }
        self.release(term);
    }

    /// E5. It may happen at any time, so no refusal needs a message.
    pub(super) fn give_up(&self, term: usize) -> Option<State> {
        let own = &self.terms[term];
        let Phase::Writing(Round { purpose: Purpose::EarlyCommit { client }, .. }) = own.phase else { return None };
        let mut state = self.step(own.ballot.node(), "gives the batch up");
        if self.scope().has_pieces || self.has(Mutant::GivesUpWithoutWrite) {
            state.abort(term, client);
        } else {
            state.write_log(term, Purpose::GivingUp { client }, own.records, None);
        }
        Some(state)
    }

    /// Has a quorum promise a new ballot in one step, and writes its latest entry again.
    pub(super) fn add_takeovers(&self, node: usize, next: &mut Vec<State>) {
        let has_partition_log = self.scope().has_partition_log;
        let ballot = self.next_log_ballot(node);
        let counts = |node: &usize| {
            let replica = &self.replicas[*node];
            if has_partition_log { !replica.is_quarantined } else { !replica.is_suspect }
        };
        let quorums = self.quorums(ballot.epoch(), self.nodes().filter(counts).collect());
        for quorum in quorums.filter(|quorum| !has_partition_log || quorum.contains(node)) {
            let mut state = self.step(node, "takes the log over");
            state.end_terms(node);
            state.replicas[node].adopt(self.epoch);
            quorum.iter().for_each(|acceptor| state.promise_log(acceptor, ballot));
            if has_partition_log {
                state.lead(node);
            }
            let entries = quorum.iter().map(|acceptor| self.replicas[acceptor].entry());
            let records = entries.max_by_key(|entry| entry.sequence).unwrap_or_default().records;
            state.terms.push(Term { records, ..Term::new(ballot, self.epoch) });
            state.write_log(self.terms.len(), Purpose::Recovery, records, None);
            next.push(state);
        }
    }

    fn next_log_ballot(&self, node: usize) -> Ballot {
        if self.scope().has_partition_log {
            Ballot::new(self.epoch, self.ballots.len(), node)
        } else {
            Ballot::new(Epoch::Old, self.terms.len(), node)
        }
    }

    pub(super) fn end_terms(&mut self, node: usize) {
        self.terms.iter_mut().filter(|term| term.ballot.node() == node).for_each(Term::end);
    }
}
