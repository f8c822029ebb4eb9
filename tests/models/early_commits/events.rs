//! The events of a scope, and what nodes do in the background: fsyncs, promises and the reaper.

use crate::early_commits::clients::Progress;
use crate::early_commits::replica::{Mark, Replica};
use crate::early_commits::scope::{A, Command, D, Event};
use crate::early_commits::small_set::SmallSet;
use crate::early_commits::state::State;
use crate::early_commits::version::{Ballot, Clock, Epoch, Value, Version, X};

impl State {
    pub(super) fn coming_events(&self) -> impl Iterator<Item = (usize, Event)> {
        self.scope().events.iter().copied().enumerate().filter(|(index, _)| !self.past_events.contains(*index))
    }

    pub(super) fn is_to_come(&self, event: Event) -> bool {
        self.coming_events().any(|(_, coming)| coming == event)
    }

    pub(super) fn submitted_clients(&self) -> impl Iterator<Item = usize> {
        (0..self.clients.len()).filter(|client| !self.is_to_come(Event::Submit(*client)))
    }

    /// A node that will not crash fsyncs everything at once, which saves states.
    pub(super) fn may_crash(&self, node: usize) -> bool {
        self.is_to_come(Event::Crash(node))
    }

    pub(super) fn add_event_steps(&self, next: &mut Vec<State>) {
        let choices = if self.scope().has_any_order { usize::MAX } else { 1 };
        for (index, event) in self.coming_events().take(choices) {
            let first = next.len();
            match event {
                Event::Crash(node) => next.push(self.crash(node)),
                Event::Restore(node) => next.push(self.restore(node)),
                Event::TakeOver(node) => self.add_takeovers(node, next),
                Event::Lead(node) => {
                    let mut state = self.step(node, "takes a ballot for the keys");
                    state.lead(node);
                    next.push(state);
                }
                Event::GiveUp => next.extend((0..self.terms.len()).filter_map(|term| self.give_up(term))),
                Event::RemoveMark => next.extend((0..self.terms.len()).filter_map(|term| self.remove_mark(term))),
                Event::ReproposeHead => (0..self.terms.len()).for_each(|term| self.add_reproposals(term, next)),
                Event::Replace(_) => {
                    let mut state = self.step(D, "becomes a pending replica");
                    state.epoch = Epoch::Moving;
                    state.replicas[D].adopt(Epoch::Moving);
                    next.push(state);
                }
                Event::Tick => next.extend(self.tick()),
                Event::Submit(_) => next.push(self.step(A, "lets a client begin")),
            }
            next[first..].iter_mut().for_each(|state| state.past_events = self.past_events.with(index));
        }
    }

    pub(super) fn lead(&mut self, node: usize) {
        let ballot = Ballot::new(self.epoch, self.ballots.len(), node);
        self.ballots.push(ballot);
        self.replicas[node].adopt(self.epoch);
        self.replicas[node].promise(ballot);
        self.replicas[node].is_leader = true;
    }

    /// An executor's own locks are lost even after an fsync, so only the mark can stand in for them.
    fn crash(&self, node: usize) -> State {
        let mut state = self.step(node, "crashes");
        let replica = &mut state.replicas[node];
        if let Mark::Stored(ballot) = replica.disk.mark {
            replica.disk.mark = Mark::Restored(ballot);
        }
        if !replica.disk.locks.keys.is_empty() && replica.disk.locks.sequence.ballot.node() == node {
            replica.disk.locks.keys = SmallSet::EMPTY;
        }
        replica.memory = replica.disk;
        replica.logged_keys = SmallSet::EMPTY;
        replica.grant = None;
        replica.agrees = false;
        replica.is_leader = false;
        replica.purge.is_quiet = false;
        state.end_terms(node);
        state
    }

    /// The replica refuses all ballots of a voters' log at once, and those of the keys when its quarantine ends.
    fn restore(&self, node: usize) -> State {
        let mut state = self.step(node, "is restored");
        state.replicas[node] = Replica {
            epoch: self.epoch,
            promised: self.ballots[0],
            voter_promise: Ballot::below(Epoch::Old, self.terms.len()),
            is_quarantined: true,
            is_suspect: !self.scope().has_partition_log,
            ..Replica::new(self.scope().initial_values().map(Version::initial))
        };
        state.end_terms(node);
        state
    }

    fn tick(&self) -> Option<State> {
        let is_reading = |(command, client): (&Command, usize)| {
            matches!(command, Command::Get(_)) && self.clients[client].progress == Progress::Reading
        };
        // A read times out in less than ten seconds.
        if self.clock == Clock::JustExpired && self.scope().commands.iter().zip(0..).any(is_reading) {
            return None;
        }
        let mut state = self.step(A, "sees the time pass");
        state.clock = if self.clock == Clock::BeforeExpiry { Clock::JustExpired } else { Clock::LongExpired };
        Some(state)
    }

    pub(super) fn add_background_steps(&self, next: &mut Vec<State>) {
        for (node, replica) in self.replicas.iter().enumerate() {
            if replica.memory != replica.disk {
                let mut state = self.step(node, "fsyncs");
                state.replicas[node].fsync();
                next.push(state);
            }
            let is_asked = |ballot: &&Ballot| self.replicas_in(ballot.epoch()).contains(node);
            for ballot in self.ballots.iter().filter(|ballot| **ballot > replica.promised).filter(is_asked) {
                let mut state = self.step(node, "promises a ballot for the keys");
                state.replicas[node].adopt(ballot.epoch());
                state.replicas[node].promise(*ballot);
                next.push(state);
            }
            let mut record = replica.record(X);
            let is_locked = replica.is_locked(X) || self.is_locked_by_mark(node);
            if self.clock == Clock::LongExpired && record.value == Value::Expiring && !is_locked {
                record.value = Value::Nothing;
                let mut state = self.step(node, "reaps");
                state.replicas[node].store(X, record);
                next.push(state);
            }
        }
    }
}
