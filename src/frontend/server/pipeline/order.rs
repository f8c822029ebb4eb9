//! Decides which commands of a pipeline may share a batch in a cluster.
//!
//! The operations of a batch share their quorum rounds, which order only those on the same key. The next batch starts when
//! this one is complete and durable.
//!
//! *Breaks otherwise:* in `SET lock me NX`, `GET count`, the count is read before the lock is taken. In `SET count 1`,
//! `DEL lock`, the lock's next owner reads the old count.

use std::collections::HashMap;

use annulus_base::types::{Database, Slot, Span, slot_of};
use annulus_kv::planted::Bug;
use foldhash::fast::FixedState;

use crate::server::pipeline::command::ParsedCommand;
use crate::session::CommandOrdering;

/// Growing the table of slots from nothing would cost as much as filling it.
const INITIAL_SLOTS: usize = 16;

/// What the commands of a batch have in common.
pub(super) struct BatchOrder {
    /// `None` at weak levels, where consecutive calls of one command run concurrently.
    ordering: Option<CommandOrdering>,
    database: Database,
    is_empty: bool,
    /// The index of the command in the table.
    command: Option<usize>,
    key: Option<Span>,
    /// The key that is used in each slot; `None` if one command has used several.
    slots: HashMap<Slot, Option<Span>, FixedState>,
}

impl BatchOrder {
    pub(super) fn new(ordering: Option<CommandOrdering>, database: Database) -> BatchOrder {
        let capacity = if ordering == Some(CommandOrdering::Slot) { INITIAL_SLOTS } else { 0 };
        let slots = HashMap::with_capacity_and_hasher(capacity, FixedState::default());
        BatchOrder { ordering, database, is_empty: true, command: None, key: None, slots }
    }

    /// Adds a command, and returns `false` if it has to start the next batch instead.
    pub(super) fn admit(&mut self, command: &ParsedCommand<'_>) -> bool {
        let ParsedCommand { resolved, args } = *command;
        let is_first = std::mem::take(&mut self.is_empty);
        self.command = (is_first || self.command == Some(resolved.index)).then_some(resolved.index);
        let mut keys = resolved.command.key_indexes(args);
        let Some(first) = keys.next() else { return true };
        let is_same_key = is_first || self.key.is_some_and(|key| key.of(args.buffer()) == args.get(first));
        self.key = (is_same_key && keys.next().is_none()).then(|| args.span(first));
        let is_in_order = match self.ordering {
            Some(CommandOrdering::Global) => self.key.is_some(),
            Some(CommandOrdering::Slot) => self.add_slots(command),
            Some(CommandOrdering::Key) => true,
            None => self.key.is_some() || self.command.is_some(),
        };
        is_in_order || Bug::ReadOvertakesWrite.is_planted()
    }

    /// Returns whether no earlier command has used another key in one of the command's slots.
    fn add_slots(&mut self, command: &ParsedCommand<'_>) -> bool {
        let ParsedCommand { resolved, args } = *command;
        let is_first = self.slots.is_empty();
        let mut is_free = true;
        for index in resolved.command.key_indexes(args) {
            let key = args.get(index);
            let used = self.slots.entry(slot_of(self.database, key)).or_insert(Some(args.span(index)));
            *used = used.filter(|other| other.of(args.buffer()) == key);
            is_free &= used.is_some();
        }
        is_first || is_free
    }
}
