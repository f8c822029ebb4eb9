//! The property: one serial order explains all replies, and whatever a `GET` of each key could reply now.

use crate::early_commits::clients::Progress;
use crate::early_commits::scope::Command;
use crate::early_commits::small_set::SmallSet;
use crate::early_commits::state::State;
use crate::early_commits::version::{Ballot, Clock, KEYS, Value, X, Y};

/// The beginning of a serial order, and its result.
#[derive(Clone, Copy)]
struct Prefix {
    clients: SmallSet,
    values: [Value; 2],
    clock: Clock,
}

impl State {
    pub(super) fn is_strictly_serializable(&self) -> bool {
        let start =
            Prefix { clients: SmallSet::EMPTY, values: self.scope().initial_values(), clock: Clock::BeforeExpiry };
        let replied = self.replied_clients();
        let values_of_y = self.readable_values(Y);
        self.readable_values(X).into_iter().all(|x| values_of_y.iter().all(|y| self.extends(start, replied, [x, *y])))
    }

    /// What a `GET` could reply now, after a read repair or a reproposal. Only `None` if it would have to wait.
    fn readable_values(&self, key: usize) -> Vec<Option<Value>> {
        let mut values = Vec::new();
        for epoch in self.epochs() {
            for quorum in self.quorums(epoch, self.readable_replicas(key, epoch, Ballot::NONE)) {
                let value = self.reported_value(self.merged_record(key, quorum));
                if value.is_some() && !values.contains(&value) {
                    values.push(value);
                }
            }
        }
        if values.is_empty() { vec![None] } else { values }
    }

    /// Whether `prefix` begins an order of all `replied` clients, and perhaps of others, that ends with the `last` values.
    fn extends(&self, prefix: Prefix, replied: SmallSet, last: [Option<Value>; 2]) -> bool {
        if prefix.clients.includes(replied) && prefix.matches(last) {
            return true;
        }
        let expired = Prefix { values: prefix.values.map(|value| value.at(self.clock)), clock: self.clock, ..prefix };
        let mut longer = (0..self.clients.len()).filter_map(|client| self.append(prefix, client));
        longer.any(|longer| self.extends(longer, replied, last))
            || prefix.clock < self.clock && self.extends(expired, replied, last)
    }

    /// Returns `None` unless the command of `client` can be the next.
    fn append(&self, prefix: Prefix, client: usize) -> Option<Prefix> {
        let own = &self.clients[client];
        let command = self.scope().commands[client];
        let is_due = own.progress >= Progress::Writing && prefix.clients.includes(own.predecessors);
        let is_early = command == Command::Time && prefix.clock == Clock::BeforeExpiry;
        if prefix.clients.contains(client) || !is_due || is_early || !prefix.matches(own.seen) {
            return None;
        }
        let values = KEYS.map(|key| command.written_value(client, key).unwrap_or(prefix.values[key]));
        Some(Prefix { clients: prefix.clients.with(client), values, ..prefix })
    }
}

impl Prefix {
    fn matches(self, seen: [Option<Value>; 2]) -> bool {
        KEYS.into_iter().all(|key| seen[key].is_none_or(|value| value == self.values[key]))
    }
}
