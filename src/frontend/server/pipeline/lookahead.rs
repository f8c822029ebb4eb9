//! Looks at the requests that have arrived, and finds those that can share a transaction.
//!
//! Invariant: looking has no effect on the session or the statistics, so the same requests can be grouped again.

use std::ops::Range;

use annulus_base::types::{Args, Span};
use annulus_kv::thresholds::Threshold;
use annulus_resp::Scanned;

use crate::command::{CommandError, CommandFlags, CommandRole, ResolvedCommand, resolve};
use crate::server::buffer_pool::BufferSet;
use crate::server::connection::Connection;
use crate::server::pipeline::command::ParsedCommand;
use crate::server::txn::{needs_whole_store, touches_keys};

/// A valid and permitted request that has not been executed.
pub(super) struct Request {
    pub(super) resolved: ResolvedCommand,
    pub(super) spans: Range<usize>,
}

impl Request {
    pub(super) fn parsed<'a>(&self, input: &'a [u8], spans: &'a [Span]) -> ParsedCommand<'a> {
        ParsedCommand { resolved: self.resolved, args: Args::new(input, &spans[self.spans.clone()]) }
    }

    pub(super) fn has(&self, flags: CommandFlags) -> bool {
        self.resolved.command.flags.has(flags)
    }

    pub(super) fn is_multi(&self) -> bool {
        self.resolved.command.role == CommandRole::Multi
    }

    /// Whether its reply is the same whenever it runs.
    pub(super) fn is_constant(&self) -> bool {
        self.has(CommandFlags::CONSTANT)
    }

    fn is_publish(&self) -> bool {
        self.resolved.command.role == CommandRole::Publish
    }
}

/// Consecutive requests that execute as one transaction.
#[derive(Default)]
pub(super) struct Run {
    pub(super) requests: Vec<Request>,
    pub(super) units: Vec<Unit>,
    /// If so, it cannot be grouped again, because its scripts would start again.
    pub(super) was_killed: bool,
}

/// A part of a run that cannot be split.
pub(super) struct Unit {
    pub(super) kind: UnitKind,
    /// A range of [`Run::requests`].
    pub(super) requests: Range<usize>,
    /// The reply to its commands, if they are left out of the transaction.
    pub(super) error: Option<CommandError>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum UnitKind {
    /// A command on keys, or a script.
    Command,
    /// Everything from `MULTI` to `EXEC`.
    Multi,
    Publish,
    /// A command that the client's node runs after the transaction.
    Local,
}

impl Unit {
    pub(super) fn has_keys(&self) -> bool {
        matches!(self.kind, UnitKind::Command | UnitKind::Multi)
    }
}

impl Run {
    /// The requests of `unit` that belong in the transaction.
    pub(super) fn commands_of(&self, unit: &Unit) -> &[Request] {
        match unit.kind {
            UnitKind::Command | UnitKind::Publish => &self.requests[unit.requests.clone()],
            UnitKind::Multi => &self.requests[unit.requests.start + 1..unit.requests.end - 1],
            UnitKind::Local => &[],
        }
    }

    /// The commands of the transaction.
    pub(super) fn commands(&self) -> impl Iterator<Item = &Request> {
        self.units.iter().filter(|unit| unit.error.is_none()).flat_map(|unit| self.commands_of(unit))
    }

    /// For each of [`Run::commands`], whether it is the first of its unit. Empty if there is only one unit.
    pub(super) fn unit_starts(&self) -> Vec<bool> {
        let units = self.units.iter().filter(|unit| self.units.len() > 1 && unit.error.is_none());
        units.flat_map(|unit| (0..self.commands_of(unit).len()).map(|index| index == 0)).collect()
    }

    pub(super) fn truncate(&mut self, units: usize) {
        self.units.truncate(units);
        self.requests.truncate(self.units.last().map_or(0, |unit| unit.requests.end));
    }
}

impl Connection {
    /// Returns the request at `index` among those not executed yet, unless it is incomplete, is going to be refused, or lies
    /// beyond the limits of a batch. The caller has looked at all before it.
    pub(super) fn peek_request(&mut self, work: &mut BufferSet, index: usize) -> Option<Request> {
        if index >= Threshold::BatchCommands.get() || self.session.closing || self.session.is_subscribed_resp2() {
            return None;
        }
        if index == work.scanned.len() {
            self.scanner.set_auth(self.session.trust);
            // The scanner repeats a protocol error when its turn comes.
            let scanned = self.scanner.next(&mut work.input, &mut work.spans).ok();
            work.scanned.extend(scanned.filter(|scanned| *scanned != Scanned::Incomplete));
        }
        let Scanned::Request(first) = work.scanned.front()? else { return None };
        let Scanned::Request(spans) = work.scanned.get(index)? else { return None };
        if (work.spans[spans.start].start - work.spans[first.start].start) as usize >= Threshold::BatchBytes.get() {
            return None;
        }
        let args = Args::new(&work.input, &work.spans[spans.clone()]);
        let resolved = resolve(args).ok()?;
        let is_allowed = self.session.client.with_restricted_user(|user| user.check(resolved, args).is_ok());
        is_allowed.unwrap_or(true).then(|| Request { resolved, spans: spans.clone() })
    }

    /// Returns the longest run of at most `max_units` that starts at the next request.
    pub(super) fn peek_run(&mut self, work: &mut BufferSet, max_units: usize) -> Run {
        let mut run = Run::default();
        let mut keys = 0;
        while run.units.len() < max_units && keys < Threshold::RunKeys.get() {
            let first = run.requests.len();
            let Some(kind) = self.peek_unit(work, &mut run.requests) else {
                run.requests.truncate(first);
                break;
            };
            keys +=
                run.requests[first..].iter().map(|it| key_count(&it.parsed(&work.input, &work.spans))).sum::<usize>();
            run.units.push(Unit { kind, requests: first..run.requests.len(), error: None });
        }
        run
    }

    /// Appends the next unit to `requests`. Returns `None` if it cannot join them.
    fn peek_unit(&mut self, work: &mut BufferSet, requests: &mut Vec<Request>) -> Option<UnitKind> {
        let request = self.peek_request(work, requests.len())?;
        if request.is_multi() {
            requests.push(request);
            return self.peek_until_exec(work, requests);
        }
        let command = request.parsed(&work.input, &work.spans);
        let is_large = || {
            command.args.iter().map(<[u8]>::len).sum::<usize>() > Threshold::BatchBytes.get()
                || command.args.count() > Threshold::RunKeys.get() && key_count(&command) > Threshold::RunKeys.get()
        };
        if !requests.is_empty() && is_large() {
            return None;
        }
        let kind = if request.is_constant() {
            UnitKind::Local
        } else if request.is_publish() && self.ordering_of(request.resolved).is_some() {
            UnitKind::Publish
        } else if self.may_join_run(&command) && !may_block(&command) && !self.runs_key_by_key(&command) {
            UnitKind::Command
        } else {
            return None;
        };
        requests.push(request);
        Some(kind)
    }

    fn peek_until_exec(&mut self, work: &mut BufferSet, requests: &mut Vec<Request>) -> Option<UnitKind> {
        if self.session.watched.count() > 0 || !self.session.watched.is_complete() {
            return None;
        }
        let mut has_keys = false;
        loop {
            let request = self.peek_request(work, requests.len())?;
            if request.has(CommandFlags::RUNS_QUEUE) {
                requests.push(request);
                return has_keys.then_some(UnitKind::Multi);
            }
            if !request.is_publish() && !self.may_join_run(&request.parsed(&work.input, &work.spans)) {
                return None;
            }
            has_keys |= !request.is_publish();
            requests.push(request);
        }
    }

    fn may_join_run(&self, command: &ParsedCommand<'_>) -> bool {
        let flags = command.resolved.command.flags;
        touches_keys(command)
            && !needs_whole_store(command)
            && !flags.has(CommandFlags::NOT_QUEUED)
            && !flags.has(CommandFlags::NO_MULTI)
            && self.ordering_of(command.resolved).is_some()
    }
}

pub(super) fn key_count(command: &ParsedCommand<'_>) -> usize {
    command.resolved.command.key_indexes(command.args).count()
}

fn may_block(parsed: &ParsedCommand<'_>) -> bool {
    let command = parsed.resolved.command;
    command.flags.has(CommandFlags::BLOCKING)
        && (!command.flags.has(CommandFlags::STREAMS) || command.blocking_spec(parsed.args).is_some())
}
