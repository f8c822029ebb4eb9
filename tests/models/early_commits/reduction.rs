//! Removes from a state what can no longer have an effect, so that states which differ only in that count as one.

use crate::early_commits::executor::Phase;
use crate::early_commits::log::Entry;
use crate::early_commits::scope::Event;
use crate::early_commits::state::State;

impl State {
    pub(super) fn forget_unused_parts(&mut self) {
        // A restored replica would apply old messages again.
        if !self.coming_events().any(|(_, event)| matches!(event, Event::Restore(_))) {
            self.forget_messages();
        }
        for node in self.nodes() {
            let batch = self.replicas[node].memory.locks.sequence;
            self.replicas[node].agrees &= self.log_writes.iter().any(|write| write.request == Some(batch));
            if !self.terms.iter().any(|term| matches!(term.phase, Phase::Locking(waiting) if waiting.sequence == batch))
            {
                self.replicas[node].grant = None;
            }
        }
    }

    fn forget_messages(&mut self) {
        let mut lock_requests = std::mem::take(&mut self.lock_requests);
        lock_requests.retain(|request| self.nodes().any(|node| self.may_be_changed_by(request, node)));
        self.lock_requests = lock_requests;
        let may_be_read = self.may_read_log();
        if !may_be_read {
            for replica in &mut self.replicas {
                replica.memory.entry = Entry::default();
                replica.disk.entry = Entry::default();
            }
        }
        let mut log_writes = std::mem::take(&mut self.log_writes);
        log_writes.retain(|write| may_be_read || self.round_of(write).is_some());
        log_writes.retain(|write| self.nodes().any(|node| self.may_accept(write, node)));
        self.log_writes = log_writes;
    }

    /// Whether it still matters which entries the replicas store.
    fn may_read_log(&self) -> bool {
        self.scope().has_partition_log || self.coming_events().any(|(_, event)| matches!(event, Event::TakeOver(_)))
    }
}
