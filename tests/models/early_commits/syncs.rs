//! The syncs that fill a pending or a quarantined replica, and the repair of a partition's log (`docs/architecture/repair.md`).
//!
//! A sync waits for the locks that it finds, and is one step here. Anything that it copied later would only be newer.

use crate::early_commits::executor::{Phase, Term};
use crate::early_commits::replica::Sender;
use crate::early_commits::scope::{D, Mutant};
use crate::early_commits::small_set::SmallSet;
use crate::early_commits::state::{FIRST_THREE, State};
use crate::early_commits::version::{Ballot, Epoch, KEYS, Version};

impl State {
    pub(super) fn add_sync_steps(&self, next: &mut Vec<State>) {
        for (node, replica) in self.replicas.iter().enumerate() {
            let is_pending = node == D && self.epoch == Epoch::Moving;
            if is_pending || replica.is_quarantined {
                let sources = FIRST_THREE.without(node).iter().filter(|source| !replica.synced.contains(*source));
                next.extend(sources.filter_map(|source| self.fill(node, source)));
                next.extend(self.end_filling(node));
            }
            if self.scope().has_partition_log {
                next.extend(self.nodes().filter_map(|source| self.repair_head(node, source)));
            }
        }
    }

    pub(super) fn blocks_syncs(&self, node: usize) -> bool {
        let is_marked = self.is_locked_by_mark(node) && !self.has(Mutant::MarkAllowsSyncs);
        is_marked || !self.replicas[node].memory.locks.keys.is_empty()
    }

    /// Syncs `node` with `source`. It does not wait for its own locks, which may have been taken after the sync began.
    fn fill(&self, node: usize, source: usize) -> Option<State> {
        let own = &self.replicas[node];
        let theirs = &self.replicas[source];
        if theirs.is_quarantined {
            return None;
        }
        // Only the first source may send results of old ballots.
        let has_new_head = self.scope().has_partition_log && theirs.entry().sequence > own.entry().sequence;
        let is_refused =
            |key: usize| !own.covers(key, theirs.record(key)) && !own.accepts(key, theirs.record(key), Sender::Repair);
        let is_head_refused = has_new_head && theirs.entry().sequence.ballot < own.promised;
        if !own.synced.is_empty() && (is_head_refused || KEYS.into_iter().any(is_refused)) {
            return None;
        }
        let mut state = self.step(source, "serves a sync");
        state.replicas[source].adopt(own.epoch);
        if state.blocks_syncs(source) {
            return None;
        }
        state.replicas[source].fsync();
        if has_new_head {
            state.replicas[node].merge_entry(theirs.entry());
        }
        state.copy_partition(node, source);
        if own.is_quarantined {
            state.time_out_answers(node);
            state.replicas[source].ended_terms = theirs.ended_terms.union(self.ended_terms_of(node));
        }
        Some(state)
    }

    fn ended_terms_of(&self, node: usize) -> SmallSet {
        let has_ended = |term: &Term| term.ballot.node() == node && term.phase == Phase::Over;
        (0..self.terms.len()).filter(|term| has_ended(&self.terms[*term])).collect()
    }

    /// The replica defers to the complete `source` up to its floor, and adopts that.
    fn copy_partition(&mut self, node: usize, source: usize) {
        let theirs = self.replicas[source];
        let own = &mut self.replicas[node];
        let floor = theirs.purge.floor;
        for key in KEYS {
            let kept = if own.record(key).time <= floor { Version::ABSENT } else { own.record(key) };
            own.memory.records[key] = kept.merged(theirs.record(key));
        }
        own.purge.floor = own.purge.floor.max(floor);
        own.purge.fence = own.purge.fence.max(floor);
        own.purge.closed = own.purge.closed.max(floor);
        own.synced = own.synced.with(source);
        own.fsync();
    }

    /// A restored replica syncs only after the highest request timeout, when nobody counts its earlier answers any more.
    fn time_out_answers(&mut self, node: usize) {
        self.clients.iter_mut().for_each(|client| client.time_out(node));
        for term in &mut self.terms {
            if let Phase::Locking(batch) = &mut term.phase {
                batch.grants[node].take_if(|grant| !grant.is_quarantined);
            }
        }
    }

    /// A move needs a majority of the old list, and a quarantine both other replicas.
    fn end_filling(&self, node: usize) -> Option<State> {
        if self.replicas[node].synced.len() < 2 {
            return None;
        }
        let mut state = self.step(node, if node == D { "ends the move" } else { "ends its quarantine" });
        state.replicas[node].synced = SmallSet::EMPTY;
        state.replicas[node].is_quarantined = false;
        if node == D {
            state.epoch = Epoch::New;
        } else {
            state.replicas[node].promise(Ballot::below(self.epoch, self.ballots.len()));
        }
        Some(state)
    }

    /// The head is a key, so anti-entropy and read repair may carry it at any time.
    fn repair_head(&self, node: usize, source: usize) -> Option<State> {
        let own = &self.replicas[node];
        let theirs = &self.replicas[source];
        let sequence = theirs.entry().sequence;
        let is_replica = self.replicas_in(theirs.epoch).contains(node);
        if !is_replica || sequence <= own.entry().sequence || sequence.ballot < own.promised {
            return None;
        }
        let mut state = self.step(node, "gets the head by repair");
        state.replicas[node].adopt(sequence.ballot.epoch());
        state.replicas[node].merge_entry(theirs.entry());
        state.replicas[node].fsync();
        Some(state)
    }
}
