//! A replica's side of lock requests, and the mark (`src/kv/coordinator/locking/serve.rs`).

use crate::early_commits::executor::Phase;
use crate::early_commits::log::{Condition, Grant, LockRequest, RequestKind};
use crate::early_commits::replica::{Locks, Mark, Sender};
use crate::early_commits::scope::Mutant;
use crate::early_commits::small_set::SmallSet;
use crate::early_commits::state::{FIRST_THREE, State};
use crate::early_commits::version::{Ballot, Epoch, KEYS, Sequence, Version};

impl State {
    pub(super) fn add_lock_steps(&self, next: &mut Vec<State>) {
        for request in &self.lock_requests {
            self.nodes().for_each(|node| self.add_deliveries(request, node, next));
        }
    }

    /// A replica that is no lock holder may get a record or not.
    pub(super) fn add_deliveries(&self, request: &LockRequest, node: usize, next: &mut Vec<State>) {
        if !self.may_be_changed_by(request, node) {
            return;
        }
        let held: SmallSet = KEYS.into_iter().filter(|key| request.records[*key].holders.contains(node)).collect();
        next.push(self.serve_lock_request(request, node, held));
        let is_new = |key: &usize| !self.replicas[node].covers(*key, request.records[*key].version);
        let all = held.union(KEYS.into_iter().filter(is_new).collect());
        if all != held && self.replicas_in(request.epoch).contains(node) {
            next.push(self.serve_lock_request(request, node, all));
        }
    }

    pub(super) fn is_locked_by_mark(&self, node: usize) -> bool {
        let replica = &self.replicas[node];
        matches!(replica.memory.mark, Mark::Restored(_))
            && (replica.epoch == Epoch::Old || !self.has(Mutant::MarkFollowsTopology))
    }

    /// A call to the executor's own node ends with its process.
    pub(super) fn may_reach(&self, message: Sequence, node: usize) -> bool {
        node != message.ballot.node() || !matches!(self.terms[self.term_of(message)].phase, Phase::Over)
    }

    /// Whether `node` would serve `request`, and something could come of that.
    pub(super) fn may_be_changed_by(&self, request: &LockRequest, node: usize) -> bool {
        let replica = &self.replicas[node];
        let is_local = node == request.sequence.ballot.node();
        let is_recipient = match request.kind {
            RequestKind::Local => is_local,
            RequestKind::Ordinary => FIRST_THREE.union(self.replicas_in(request.epoch)).contains(node),
            RequestKind::Early(_) => !is_local && FIRST_THREE.contains(node),
        };
        if !is_recipient || replica.epoch > request.epoch && !is_local || !self.may_reach(request.sequence, node) {
            return false;
        }
        if self.has(Mutant::AnyMessageEndsMark) && replica.memory.mark != Mark::None {
            return true;
        }
        let applied = replica.disk.locks.sequence;
        if applied < request.sequence
            || KEYS.iter().any(|key| replica.disk.records[*key] < request.records[*key].version)
        {
            return true;
        }
        let term = &self.terms[self.term_of(request.sequence)];
        let awaits_grant = match request.kind {
            RequestKind::Early(_) => !replica.agrees,
            _ => matches!(&term.phase, Phase::Locking(batch) if batch.grants[node].is_none()),
        };
        applied == request.sequence && (awaits_grant || term.records.iter().any(|record| record.holders.contains(node)))
    }

    /// Applies `request` with the records of the `carried` keys.
    fn serve_lock_request(&self, request: &LockRequest, node: usize, carried: SmallSet) -> State {
        let mut state = self.step(node, if request.keys.is_empty() { "applies a release" } else { "locks" });
        state.replicas[node].adopt(request.epoch);
        carried.iter().for_each(|key| state.merge_committed(request, node, key));
        state.end_mark(node, request.sequence.ballot);
        state.replace_locks(request, node);
        if let RequestKind::Early(condition) = &request.kind
            && state.replicas[node].memory.locks.sequence == request.sequence
        {
            state.replicas[node].agrees |= state.meets(condition, request, node);
        }
        if !self.may_crash(node) {
            state.replicas[node].fsync();
        }
        let term = self.term_of(request.sequence);
        carried.iter().for_each(|key| state.acknowledge_record(term, node, key, request.records[key].version));
        state.report_grant(term, node, request.sequence);
        state.advance(term);
        state
    }

    /// E2 and E8 to E10. A repeated request compares again, which also stands for a comparison some time after the lock.
    fn meets(&self, condition: &Condition, request: &LockRequest, node: usize) -> bool {
        let replica = &self.replicas[node];
        let records = replica.records_of(request.keys);
        let has_ended = replica.ended_terms.contains(self.term_of(request.sequence));
        (records == condition.records || self.has(Mutant::IgnoresRecords))
            && (replica.promised == condition.promised || self.has(Mutant::IgnoresPromises))
            && (!replica.is_quarantined || self.has(Mutant::IgnoresQuarantine))
            && (replica.purge.closed < condition.first_dot || self.has(Mutant::IgnoresClosedTime))
            && (self.has_expired(records) == condition.has_expired || self.has(Mutant::IgnoresExpiry))
            && (!has_ended || self.has(Mutant::ServesEndedProcess))
    }

    pub(super) fn has_expired(&self, records: [Version; 2]) -> bool {
        records.iter().any(|record| record.value.at(self.clock) != record.value)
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
        let is_ended = match self.replicas[node].memory.mark {
            Mark::None => false,
            Mark::Stored(ballot) => sender > ballot,
            Mark::Restored(ballot) => sender > ballot || self.has(Mutant::AnyMessageEndsMark),
        };
        if is_ended {
            self.replicas[node].memory.mark = Mark::None;
        }
    }

    fn replace_locks(&mut self, request: &LockRequest, node: usize) {
        let sequence = request.sequence;
        let keys = if self.replicas_in(request.epoch).contains(node) { request.keys } else { SmallSet::EMPTY };
        let fsyncs_mark = !self.has(Mutant::MarkIsNotFsynced);
        let replica = &mut self.replicas[node];
        if sequence <= replica.memory.locks.sequence || matches!(replica.memory.mark, Mark::Restored(_)) {
            return;
        }
        replica.agrees = false;
        replica.grant = None;
        if keys.is_empty() {
            replica.memory.locks = Locks { sequence, ..Locks::default() };
            return;
        }
        replica.memory.locks = Locks { sequence, keys, ballot: replica.promised };
        if request.kind == RequestKind::Local && replica.memory.mark == Mark::None {
            replica.memory.mark = Mark::Stored(sequence.ballot);
            if fsyncs_mark {
                replica.fsync();
            }
        }
        replica.grant = Some(Grant {
            records: replica.records_of(keys),
            promised: replica.promised,
            is_leader: replica.is_leader,
            is_quarantined: replica.is_quarantined,
            closed: replica.purge.closed,
            floor: replica.purge.floor,
        });
    }

    /// The executor's replica has merged all committed records once it has applied the last release.
    pub(super) fn remove_mark(&self, term: usize) -> Option<State> {
        let own = &self.terms[term];
        let node = own.ballot.node();
        let store = &self.replicas[node].memory;
        let has_records = store.locks.keys.is_empty() || self.has(Mutant::RemovesMarkBeforeRecords);
        if own.phase != Phase::Idle || store.mark != Mark::Stored(own.ballot) || !has_records {
            return None;
        }
        let mut state = self.step(node, "removes its mark");
        state.replicas[node].memory.mark = Mark::None;
        Some(state)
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
        let is_ready = if is_executor {
            self.has(Mutant::GrantsUnsyncedRecords) || self.survives_crash(node, &grant)
        } else {
            replica.memory == replica.disk
        };
        if is_ready
            && replica.memory.locks.sequence == batch
            && let Phase::Locking(waiting) = &mut self.terms[term].phase
            && waiting.sequence == batch
        {
            waiting.grants[node] = Some(grant);
            self.replicas[node].grant = None;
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
