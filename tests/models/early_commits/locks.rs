//! A replica's side of lock requests, and the mark (`src/kv/coordinator/locking/serve.rs`).

use crate::early_commits::executor::Phase;
use crate::early_commits::log::{Grant, LockRequest};
use crate::early_commits::replica::{Locks, Mark, Sender};
use crate::early_commits::scope::Mutant;
use crate::early_commits::small_set::SmallSet;
use crate::early_commits::state::{FIRST_THREE, State};
use crate::early_commits::version::{Ballot, Epoch, KEYS, Sequence, Version};

impl State {
    pub(super) fn add_lock_steps(&self, next: &mut Vec<State>) {
        for request in &self.lock_requests {
            for node in self.nodes().filter(|node| self.may_be_changed_by(request, *node)) {
                // A replica that is no lock holder may get a record or not.
                let held: SmallSet = KEYS.into_iter().filter(|key| request.records[*key].holders.contains(node)).collect();
                next.push(self.serve_lock_request(request, node, held));
                let is_new = |key: &usize| !self.replicas[node].covers(*key, request.records[*key].version);
                let all = held.union(KEYS.into_iter().filter(is_new).collect());
                if all != held && self.replicas_in(request.epoch).contains(node) {
                    next.push(self.serve_lock_request(request, node, all));
                }
            }
        }
    }

    pub(super) fn is_locked_by_mark(&self, node: usize) -> bool {
        let replica = &self.replicas[node];
        matches!(replica.mark, Mark::Restored(_)) && (replica.epoch == Epoch::Old || !self.has(Mutant::MarkFollowsTopology))
    }

    /// A call to the executor's own node ends with its process.
    pub(super) fn may_reach(&self, message: Sequence, node: usize) -> bool {
        node != message.ballot.node() || !matches!(self.terms[self.term_of(message)].phase, Phase::Over)
    }

    /// Whether `node` would serve `request`, and something could come of that.
    pub(super) fn may_be_changed_by(&self, request: &LockRequest, node: usize) -> bool {
        let replica = &self.replicas[node];
        let is_recipient = FIRST_THREE.union(self.replicas_in(request.epoch)).contains(node);
        let is_local = node == request.sequence.ballot.node();
        if !is_recipient || replica.epoch > request.epoch && !is_local || !self.may_reach(request.sequence, node) {
            return false;
        }
        if self.has(Mutant::AnyMessageEndsMark) && replica.mark != Mark::None {
            return true;
        }
        let applied = replica.disk.locks.sequence;
        if applied < request.sequence || KEYS.iter().any(|key| replica.disk.records[*key] < request.records[*key].version) {
            return true;
        }
        let term = &self.terms[self.term_of(request.sequence)];
        let awaits_grant = matches!(&term.phase, Phase::Locking(batch) if batch.grants[node].is_none());
        applied == request.sequence && (awaits_grant || term.records.iter().any(|record| record.holders.contains(node)))
    }

    /// Applies `request` with the records of the `carried` keys.
    fn serve_lock_request(&self, request: &LockRequest, node: usize, carried: SmallSet) -> State {
        let mut state = self.step(node, if request.keys.is_empty() { "applies a release" } else { "locks" });
        state.replicas[node].adopt(request.epoch);
        carried.iter().for_each(|key| state.merge_committed(request, node, key));
        state.end_mark(node, request.sequence.ballot);
        state.replace_locks(request, node);
        if state.replicas[node].mark != self.replicas[node].mark || !self.may_crash(node) {
            state.replicas[node].fsync();
        }
        let term = self.term_of(request.sequence);
        carried.iter().for_each(|key| state.acknowledge_record(term, node, key, request.records[key].version));
        state.report_grant(term, node, request.sequence);
        state.advance(term);
        state
    }

    /// A replica unlocks a key even if it has rejected the record, which it then takes to be superseded.
    fn merge_committed(&mut self, request: &LockRequest, node: usize, key: usize) {
        let is_marked = self.is_locked_by_mark(node) && !self.has(Mutant::MarkRejectsLateRecords);
        let record = request.records[key];
        let replica = &mut self.replicas[node];
        let sender = Sender::Log { is_locked: replica.is_locked(key) || is_marked };
        if !replica.covers(key, record.version) && replica.accepts(key, record.version, sender) {
            replica.merge(key, record.version);
            if record.holders.contains(node) {
                replica.logged_keys = replica.logged_keys.with(key);
            }
        }
    }

    fn end_mark(&mut self, node: usize, sender: Ballot) {
        let is_ended = match self.replicas[node].mark {
            Mark::None => false,
            Mark::Stored(ballot) => sender > ballot,
            Mark::Restored(ballot) => sender > ballot || self.has(Mutant::AnyMessageEndsMark),
        };
        if is_ended {
            self.replicas[node].mark = Mark::None;
        }
    }

    fn replace_locks(&mut self, request: &LockRequest, node: usize) {
        let sequence = request.sequence;
        let keys = if self.replicas_in(request.epoch).contains(node) { request.keys } else { SmallSet::EMPTY };
        let replica = &mut self.replicas[node];
        if sequence <= replica.memory.locks.sequence || matches!(replica.mark, Mark::Restored(_)) {
            return;
        }
        if node == sequence.ballot.node() {
            replica.mark = Mark::Stored(sequence.ballot);
        }
        if keys.is_empty() {
            replica.memory.locks = Locks { sequence, ..Locks::default() };
            replica.grant = None;
            return;
        }
        replica.memory.locks = Locks { sequence, keys, ballot: replica.promised };
        replica.grant = Some(Grant {
            records: replica.records_of(keys),
            promised: replica.promised,
            is_leader: replica.is_leader,
            is_quarantined: replica.is_quarantined,
            closed: replica.purge.closed,
            fence: replica.purge.fence,
            floor: replica.purge.floor,
            clock: self.clock,
        });
    }

    /// The second part of E7.
    fn acknowledge_record(&mut self, term: usize, node: usize, key: usize, version: Version) {
        let replica = &self.replicas[node];
        let is_unsynced = replica.disk.records[key] < version && replica.record(key) >= version;
        if replica.is_quarantined || is_unsynced && !self.has(Mutant::AcknowledgesUnsyncedRecords) {
            return;
        }
        let record = &mut self.terms[term].records[key];
        if record.version == version {
            record.retain_holders(record.holders.without(node));
        }
    }

    fn report_grant(&mut self, term: usize, node: usize, batch: Sequence) {
        let replica = &self.replicas[node];
        let Some(grant) = replica.grant else { return };
        let is_executor = node == batch.ballot.node();
        let is_ready = match is_executor {
            true => self.has(Mutant::GrantsUnsyncedRecords) || self.survives_crash(node, &grant),
            false => self.scope().has_ordinary_commits && replica.memory == replica.disk,
        };
        if is_ready
            && replica.memory.locks.sequence == batch
            && let Phase::Locking(waiting) = &mut self.terms[term].phase
            && waiting.sequence == batch
        {
            waiting.grants[node] = Some(grant);
            self.replicas[node].grant = if is_executor { None } else { Some(grant) };
        }
    }

    /// The first part of E7.
    fn survives_crash(&self, node: usize, grant: &Grant) -> bool {
        let replica = &self.replicas[node];
        KEYS.into_iter().all(|key| {
            let is_logged = replica.logged_keys.contains(key) && grant.records[key] == replica.record(key);
            grant.records[key] <= replica.disk.records[key] || is_logged
        })
    }
}
