//! Which updates may be ordered by their own time, and so hide a `SET` that they have not seen
//! (`docs/architecture/versions.md`).
//!
//! One key has three replicas, each of which keeps only its greatest version. Steps interleave freely, and a `SET` or a leader's
//! update can be abandoned after reaching any replicas. Clocks are exact, which favours the rejected rules.

use crate::search::{Model, find_violation};

const NOT_LINEARIZABLE: &str = "no order of the operations explains their replies";
const UNDONE_BY_SET: &str = "an abandoned SET hides a later write that replaces the value";
const UNDONE_BY_UPDATE: &str = "an abandoned update hides a later update";

const REPLICAS: usize = 3;
const MAX_COMMANDS: usize = 4;
const ABSENT: u8 = 0;
const INITIAL: u8 = u8::MAX;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Command {
    Set,
    /// A `SET` whose value has expired by the time it arrives.
    SetExpired,
    Get,
    /// A transaction that writes without reading.
    Replace,
    /// A transaction that deletes, and replies whether it has found the key.
    Delete,
    /// Like `Delete`, and then writes the key.
    DeleteAndWrite,
    /// A transaction that computes from the value.
    Increment,
    /// Like `Delete`, on a leader with a new ballot and without locks.
    LeaderDelete,
    /// Like `Increment`, on such a leader.
    LeaderIncrement,
}

/// The base that an update takes.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Rule {
    /// Its own if it is a `Replace`, or a `Delete` that finds the key. Otherwise that of the version it has read.
    Product,
    /// Always that of the version it has read.
    Inherit,
    /// Its own, unless it is a `LeaderIncrement`.
    Own,
    /// One above every `SET` that was abandoned before it began, as a bound on the age of writes would give.
    AgeBound,
}

/// The fields are in the order in which versions compare.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Version {
    base: u8,
    ballot: u8,
    time: u8,
    value: u8,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Replica {
    version: Version,
    promised: u8,
    locked_by: Option<u8>,
    /// Whether it has answered each operation in its current phase.
    has_answered: [bool; MAX_COMMANDS],
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    Waiting,
    Reading,
    Writing,
    Replied,
    Abandoned,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Operation {
    phase: Phase,
    ballot: u8,
    read: Version,
    written: Version,
    /// The operations that had replied when it began, as bits.
    follows: u8,
    /// Those that had been abandoned by then.
    follows_abandoned: u8,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct State {
    rule: Rule,
    commands: &'static [Command],
    operations: [Operation; MAX_COMMANDS],
    replicas: [Replica; REPLICAS],
    initial: u8,
    clock: u8,
}

impl Command {
    fn is_set(self) -> bool {
        matches!(self, Command::Set | Command::SetExpired)
    }

    fn is_on_leader(self) -> bool {
        matches!(self, Command::LeaderDelete | Command::LeaderIncrement)
    }

    fn locks(self) -> bool {
        !self.is_set() && !self.is_on_leader() && self != Command::Get
    }

    /// Whether the reply of a command that has read `read` is right for a key that has `value`.
    fn is_explained(self, read: u8, value: u8) -> bool {
        match self {
            Command::Set | Command::SetExpired | Command::Replace => true,
            Command::Delete | Command::DeleteAndWrite | Command::LeaderDelete => (read == ABSENT) == (value == ABSENT),
            Command::Get | Command::Increment | Command::LeaderIncrement => read == value,
        }
    }

    fn result(self, index: usize, value: u8) -> u8 {
        match self {
            Command::Get => value,
            Command::SetExpired | Command::Delete | Command::LeaderDelete => ABSENT,
            _ => index as u8 + 1,
        }
    }

    fn replaces(self, read: Version) -> bool {
        self == Command::Replace || self == Command::Delete && read.value != ABSENT
    }
}

impl State {
    fn new(rule: Rule, initial: u8, commands: &'static [Command]) -> State {
        let replica = Replica { version: Version { value: initial, ..Version::default() }, ..Replica::default() };
        State { rule, commands, operations: Default::default(), replicas: [replica; REPLICAS], initial, clock: 0 }
    }

    fn in_phase(&self, phase: Phase) -> u8 {
        (0..self.commands.len()).filter(|index| self.operations[*index].phase == phase).map(|index| 1 << index).sum()
    }

    fn among(&self, bits: u8) -> impl Iterator<Item = usize> + use<> {
        (0..self.commands.len()).filter(move |index| bits >> index & 1 == 1)
    }

    fn begin(&mut self, index: usize) {
        let ballot = if self.commands[index].is_on_leader() { index as u8 + 1 } else { 0 };
        let follows = self.in_phase(Phase::Replied);
        let follows_abandoned = self.in_phase(Phase::Abandoned);
        self.operations[index] =
            Operation { phase: Phase::Reading, ballot, follows, follows_abandoned, ..Operation::default() };
    }

    fn enter(&mut self, index: usize, phase: Phase) {
        self.operations[index].phase = phase;
        self.replicas.iter_mut().for_each(|replica| replica.has_answered[index] = false);
    }

    fn completes_majority(&mut self, index: usize, node: usize) -> bool {
        self.replicas[node].has_answered[index] = true;
        2 * self.replicas.iter().filter(|replica| replica.has_answered[index]).count() > REPLICAS
    }

    /// Asks a replica, which does not answer while it is locked.
    fn read(mut self, index: usize, node: usize) -> Option<State> {
        if self.operations[index].phase == Phase::Waiting {
            // The fourth command only observes the outcome, which keeps the search short.
            if index == MAX_COMMANDS - 1
                && (self.in_phase(Phase::Replied) | self.in_phase(Phase::Abandoned)).count_ones() < 3
            {
                return None;
            }
            self.begin(index);
        }
        let command = self.commands[index];
        let (operation, replica) = (&mut self.operations[index], &mut self.replicas[node]);
        if replica.locked_by.is_some() || command.is_on_leader() && operation.ballot < replica.promised {
            return None;
        }
        replica.promised = replica.promised.max(operation.ballot);
        replica.locked_by = command.locks().then_some(index as u8);
        operation.read = operation.read.max(replica.version);
        if self.completes_majority(index, node) {
            // The log makes a transaction's result certain before any replica has it.
            self.enter(index, if command.locks() { Phase::Replied } else { Phase::Writing });
            self.operations[index].written = self.compute(index);
        }
        Some(self)
    }

    fn compute(&mut self, index: usize) -> Version {
        let command = self.commands[index];
        let Operation { read, ballot, follows_abandoned, .. } = self.operations[index];
        if command == Command::Get {
            return read;
        }
        self.clock += 1;
        let base = match self.rule {
            _ if command.is_set() => self.clock,
            Rule::Own if command != Command::LeaderIncrement => self.clock,
            Rule::Product if command.replaces(read) => self.clock,
            Rule::Product | Rule::Inherit | Rule::Own => read.base,
            Rule::AgeBound => {
                self.among(follows_abandoned).map(|other| self.operations[other].written.base).fold(read.base, u8::max)
            }
        };
        Version { base, ballot, time: self.clock, value: command.result(index, read.value) }
    }

    /// Sends a replica the result, or the value that a read has found. A locked replica stores it without acknowledging.
    fn write(mut self, index: usize, node: usize) -> Option<State> {
        let (operation, replica) = (&mut self.operations[index], &mut self.replicas[node]);
        if self.commands[index].is_on_leader() && operation.ballot < replica.promised {
            return None;
        }
        replica.version = replica.version.max(operation.written);
        replica.locked_by = replica.locked_by.filter(|holder| usize::from(*holder) != index);
        if operation.phase == Phase::Writing && replica.locked_by.is_none() && self.completes_majority(index, node) {
            self.enter(index, Phase::Replied);
        }
        Some(self)
    }

    fn abandon(mut self, index: usize) -> Option<State> {
        if self.operations[index].phase != Phase::Writing || self.commands[index] == Command::Get {
            return None;
        }
        self.enter(index, Phase::Abandoned);
        Some(self)
    }

    /// Whether the replies can be explained by appending operations to those in `placed`, which have left `value`.
    fn is_linearizable(&self, placed: u8, value: u8) -> bool {
        let replied = self.in_phase(Phase::Replied);
        let possible = replied | self.in_phase(Phase::Writing) | self.in_phase(Phase::Abandoned);
        replied & !placed == 0
            || self.among(possible & !placed).any(|index| {
                let (command, operation) = (self.commands[index], self.operations[index]);
                operation.follows & !placed == 0
                    && (operation.phase != Phase::Replied || command.is_explained(operation.read.value, value))
                    && self.is_linearizable(placed | 1 << index, command.result(index, value))
            })
    }
}

impl Model for State {
    fn successors(&self) -> Vec<State> {
        let mut next = Vec::new();
        for (index, operation) in self.operations.iter().enumerate().take(self.commands.len()) {
            for node in (0..REPLICAS).filter(|node| !self.replicas[*node].has_answered[index]) {
                next.extend(match operation.phase {
                    Phase::Waiting | Phase::Reading => self.clone().read(index, node),
                    // Later writes stand for hints and anti-entropy.
                    Phase::Writing | Phase::Replied | Phase::Abandoned => self.clone().write(index, node),
                });
            }
            next.extend(self.clone().abandon(index));
        }
        // The replicas are interchangeable.
        next.iter_mut().for_each(|state| state.replicas.sort_unstable());
        next
    }

    fn violation(&self) -> Option<&'static str> {
        for index in self.among(self.in_phase(Phase::Replied)) {
            let (command, operation) = (self.commands[index], self.operations[index]);
            let earlier = self.among(operation.follows_abandoned);
            for other in earlier.filter(|other| self.operations[*other].written > operation.written) {
                if self.commands[other].is_set() && command.replaces(operation.read) {
                    return Some(UNDONE_BY_SET);
                }
                if self.commands[other].is_on_leader() && other < index && command.is_on_leader() {
                    return Some(UNDONE_BY_UPDATE);
                }
            }
        }
        (!self.is_linearizable(0, self.initial)).then_some(NOT_LINEARIZABLE)
    }
}

/// Checks that the product's rule holds for `commands`, and returns what `rule` violates instead.
fn violation_with(rule: Rule, initial: u8, commands: &'static [Command]) -> Option<&'static str> {
    assert_eq!(find_violation(State::new(Rule::Product, initial, commands)), None);
    find_violation(State::new(rule, initial, commands))
}

#[test]
fn replacing_write_needs_its_own_base() {
    let schedules: [&[Command]; 4] = [
        &[Command::Set, Command::Replace, Command::Get, Command::Get],
        &[Command::Set, Command::Delete, Command::Get, Command::Get],
        &[Command::Set, Command::Delete, Command::Delete, Command::Get],
        &[Command::SetExpired, Command::Delete, Command::Increment, Command::Get],
    ];
    for commands in schedules {
        assert_eq!(violation_with(Rule::Inherit, INITIAL, commands), Some(UNDONE_BY_SET));
    }
}

#[test]
fn update_that_uses_the_value_may_not_have_its_own_base() {
    let commands = &[Command::Set, Command::Increment, Command::Get];
    assert_eq!(violation_with(Rule::Own, INITIAL, commands), Some(NOT_LINEARIZABLE));
}

#[test]
fn delete_that_finds_no_key_may_not_have_its_own_base() {
    let commands = &[Command::Set, Command::Delete, Command::Get];
    assert_eq!(violation_with(Rule::Own, ABSENT, commands), Some(NOT_LINEARIZABLE));
}

#[test]
fn write_after_a_delete_in_one_transaction_may_not_have_its_own_base() {
    let commands = &[Command::SetExpired, Command::DeleteAndWrite, Command::Get];
    assert_eq!(violation_with(Rule::Own, INITIAL, commands), Some(NOT_LINEARIZABLE));
}

/// This is why a lone `DEL` is a transaction.
#[test]
fn delete_without_a_log_may_not_have_its_own_base() {
    let commands = &[Command::LeaderDelete, Command::LeaderIncrement];
    assert_eq!(violation_with(Rule::Own, INITIAL, commands), Some(UNDONE_BY_UPDATE));
}

/// A read can be returning the abandoned value while the update runs, however old that value is.
#[test]
fn age_of_an_abandoned_set_is_no_reason_to_hide_it() {
    let commands = &[Command::Set, Command::Get, Command::Increment, Command::Get];
    assert_eq!(violation_with(Rule::AgeBound, INITIAL, commands), Some(NOT_LINEARIZABLE));
}
