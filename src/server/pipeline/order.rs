//! Decides which commands of a pipeline may share a batch in a cluster.
//!
//! The operations of a batch share their quorum rounds, which order only those on the same key. So a batch has either
//! commands on one key, or consecutive calls of one command. The next batch starts when it is complete and durable.
//!
//! *Breaks otherwise:* in `SET lock me NX`, `GET count`, the count is read before the lock is taken. In `SET count 1`,
//! `DEL lock`, the lock's next owner reads the old count.

use annulus_base::types::{Args, Span};
use annulus_kv::planted::Bug;

use crate::command::ResolvedCommand;

/// What the commands on keys in a batch have in common.
#[derive(Default)]
pub(super) struct BatchOrder {
    has_keys: bool,
    command: Option<ResolvedCommand>,
    key: Option<Span>,
}

impl BatchOrder {
    /// Adds a command, and returns `false` if it has to start the next batch instead.
    pub(super) fn admit(&mut self, resolved: ResolvedCommand, args: Args<'_>) -> bool {
        let is_same_command = |other: &ResolvedCommand| other.index == resolved.index;
        if self.key.is_none() && self.command.as_ref().is_some_and(is_same_command) {
            return true;
        }
        let mut keys = resolved.command.key_indexes(args);
        let Some(first) = keys.next() else {
            // After SELECT, the same name is another key.
            (self.command, self.key) = (None, None);
            return true;
        };
        let is_single = keys.next().is_none();
        if self.has_keys {
            self.command = self.command.filter(is_same_command);
            self.key = self.key.filter(|key| is_single && key.of(args.buffer()) == args.get(first));
        } else {
            *self = BatchOrder { has_keys: true, command: Some(resolved), key: is_single.then(|| args.span(first)) };
        }
        self.command.is_some() || self.key.is_some() || Bug::ReadOvertakesWrite.is_planted()
    }
}
