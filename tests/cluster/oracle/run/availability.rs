//! Checks that no command has failed while it had a sound, reachable majority.

use std::collections::BTreeSet;

use annulus::types::{PartitionLayout, hash_slot};

use crate::oracle::clients::Round;
use crate::oracle::history::{Command, NEVER, Operation, PADDING};
use crate::oracle::impairments::{Conditions, Impairment};
use crate::oracle::mix::Feature;
use crate::oracle::run::Run;
use crate::oracle::run::replicas::names_node;

fn is_minority(count: usize, total: usize) -> bool {
    2 * count < total
}

impl Run {
    pub(super) fn impair(&mut self, impairments: impl IntoIterator<Item = Impairment>) {
        let now = self.now();
        impairments.into_iter().for_each(|impairment| self.impairments.begin(impairment, now));
    }

    /// Judges the failures since the last call. No request of the round may be in flight.
    pub(super) fn check_availability(&mut self, round: &Round) {
        let length = round.history.borrow().len();
        let recent = round.history.borrow()[round.judged.replace(length)..length].to_vec();
        for operation in recent.iter().filter(|operation| operation.outcome.is_failure()) {
            let conditions = self.impairments.during(operation);
            let is_excused = conditions.excuse(operation) || self.is_closed_by_other(operation, &recent);
            if !is_excused && self.has_majorities(round, &conditions) {
                let lines = Vec::from_iter(recent.iter().map(Operation::to_string)).join("\n");
                let problem = format!(
                    "a command has failed despite a sound majority:\n{operation}\nunder {conditions:?}\n{lines}"
                );
                self.fail(&problem.replace(PADDING, ""));
            }
        }
    }

    /// Whether `operation` has lost its reply because `redis-replies` has closed its connection at another request, which may fail.
    fn is_closed_by_other(&self, operation: &Operation, recent: &[Operation]) -> bool {
        let is_unanswered = |other: &Operation| other.connection == operation.connection && other.return_ms == NEVER;
        self.mix.has(Feature::RedisReplies)
            && is_unanswered(operation)
            && recent.iter().any(|other| is_unanswered(other) && self.impairments.during(other).excuse(other))
    }

    /// Whether the voters and all keys of the round had a sound majority. A command also depends on the keys of its
    /// pipeline, and on those of the transactions that have locked its own.
    fn has_majorities(&mut self, round: &Round, conditions: &Conditions) -> bool {
        let replicas = self.mix.replicas();
        if is_minority(conditions.unsound_nodes(|_| true).len(), replicas) {
            return true;
        }
        let voters = if self.cluster.nodes().len() < 5 { 3 } else { 5 };
        let history = round.history.borrow().clone();
        let commands = Vec::from_iter(history.iter().flat_map(|operation| &operation.request.commands));
        if conditions.have_moves()
            || !is_minority(conditions.unsound_nodes(|_| false).len(), voters)
            || commands.iter().any(|command| command.is_flush() || command.reads_any_key())
        {
            return false;
        }
        let keys: BTreeSet<String> = commands.into_iter().flat_map(Command::keys).map(str::to_owned).collect();
        let placements = self.ask_about(self.first_bystander(), "RING KEY", &keys);
        placements.iter().all(|(key, placement)| {
            let partition = PartitionLayout::default().partition_of(hash_slot(key.as_bytes()));
            let unsound = conditions.unsound_nodes(|damaged| damaged.contains(&partition));
            is_minority(unsound.into_iter().filter(|node| names_node(placement, *node)).count(), replicas)
        })
    }
}
