//! Chooses how the next requests of a pipeline execute in a cluster: as a batch if that keeps their order (`order.rs`), and
//! otherwise as a run, which is one transaction (`run.rs`).
//!
//! Invariant: a command that changes the session shares neither with a command on keys.

use std::sync::atomic::Ordering;

use annulus_base::types::slot_of;
use annulus_kv::replica::FeedTopics;
use annulus_kv::thresholds::Threshold;

use crate::command::{CommandFlags, CommandRole, ResolvedCommand};
use crate::server::buffer_pool::BufferSet;
use crate::server::connection::Connection;
use crate::server::pipeline::command::ParsedCommand;
use crate::server::pipeline::lookahead::{Request, Run, Unit};
use crate::server::pipeline::order::BatchOrder;
use crate::server::txn::touches_keys;
use crate::session::CommandOrdering;

/// Under `slot` and `key`, a batch of this many commands is preferred to a longer run.
const MIN_SLOT_BATCH: usize = 16;
/// The longest run while the buffer budget is scarce. All replies of a run are in memory at once.
const SCARCE_RUN_UNITS: usize = 16;

pub(super) enum RequestGroup {
    /// A batch of this many requests, or one command that is planned on its own.
    Batch(usize),
    Run(Box<Run>),
}

/// What limits a connection's next run.
pub(in crate::server) struct RunLimits {
    /// Halved when a run fails, and doubled after each other group.
    pub(super) max_units: usize,
    /// How many more units execute without sharing a transaction.
    pub(super) separate_units: usize,
    /// Whether the next command has failed as a transaction, and runs without one.
    pub(super) is_next_without_txn: bool,
}

impl Default for RunLimits {
    fn default() -> Self {
        RunLimits { max_units: Threshold::BatchCommands.get(), separate_units: 0, is_next_without_txn: false }
    }
}

impl RunLimits {
    pub(super) fn record_executed(&mut self, units: usize) {
        self.max_units = (2 * self.max_units).min(Threshold::BatchCommands.get());
        self.separate_units = self.separate_units.saturating_sub(units);
    }
}

impl Connection {
    /// Groups at most `max_commands` of the next requests.
    #[inline(never)]
    pub(super) fn next_group(&mut self, work: &mut BufferSet, max_commands: usize) -> RequestGroup {
        if std::mem::take(&mut self.run_limits.is_next_without_txn) {
            return RequestGroup::Batch(1);
        }
        if !self.session.is_authenticated() || self.busy_script.is_some() || self.session.client.is_on_sentinel_port() {
            return RequestGroup::Batch(1);
        }
        if self.session.queue.is_some() {
            let count = self.count_while(work, max_commands, |_, request, _| !request.has(CommandFlags::NOT_QUEUED));
            return RequestGroup::Batch(count.max(1));
        }
        let Some(first) = self.peek_request(work, 0) else { return RequestGroup::Batch(1) };
        let group = if first.is_multi() || touches_keys(&first.parsed(&work.input, &work.spans)) {
            // CONSISTENCY NEXT and CLIENT CACHING apply to one command.
            let has_override =
                self.session.levels.has_next() || self.session.tracking.is_some_and(|it| it.has_caching_call);
            self.group_on_keys(work, &first, if has_override { 1 } else { max_commands })
        } else {
            let count =
                self.count_while(work, max_commands, |_, _, command| is_batchable(command) && !touches_keys(command));
            RequestGroup::Batch(count.max(1))
        };
        if let RequestGroup::Batch(count) = group {
            self.run_limits.record_executed(count);
        }
        group
    }

    fn group_on_keys(&mut self, work: &mut BufferSet, first: &Request, max_commands: usize) -> RequestGroup {
        let ordering = self.ordering_of(first.resolved);
        if ordering.is_some() {
            self.read_ahead(work, Threshold::BatchBytes.get());
        }
        if self.needs_txn(&first.parsed(&work.input, &work.spans)) {
            let run = self.next_run(work, max_commands);
            // It is empty if the command has just been forbidden.
            return if run.units.is_empty() { RequestGroup::Batch(1) } else { RequestGroup::Run(Box::new(run)) };
        }
        if self.peek_request(work, 1).is_none() {
            return RequestGroup::Batch(1);
        }
        let mut order = BatchOrder::new(ordering, self.session.database);
        let count = self.count_while(work, max_commands, |connection, request, command| {
            let is_similar = touches_keys(command) && connection.ordering_of(request.resolved) == ordering;
            (is_similar || request.is_constant())
                && is_batchable(command)
                && !connection.needs_txn(command)
                && order.admit(command)
        });
        let prefers_run = ordering.is_some_and(|it| it == CommandOrdering::Global || count < MIN_SLOT_BATCH);
        if prefers_run && self.peek_request(work, count).is_some() {
            let run = self.next_run(work, max_commands);
            if run.units.iter().skip(count.max(1)).any(Unit::has_keys) {
                return RequestGroup::Run(Box::new(run));
            }
        }
        RequestGroup::Batch(count.max(1))
    }

    /// Returns a run with at most one unit, or with several that have keys.
    fn next_run(&mut self, work: &mut BufferSet, max_commands: usize) -> Run {
        let mut max_units = self.run_limits.max_units.min(max_commands);
        if self.run_limits.separate_units > 0 {
            max_units = 1;
        } else if self.reactor.buffers.is_scarce() {
            max_units = max_units.min(SCARCE_RUN_UNITS);
        }
        let mut run = self.peek_run(work, max_units);
        if self.session.receipts.is_enabled() {
            // A receipt describes only the last command on keys.
            run.truncate(run.units.iter().rposition(Unit::has_keys).unwrap_or(0).max(1));
        }
        if !run.units.iter().skip(1).any(Unit::has_keys) {
            run.truncate(1);
        }
        run
    }

    fn count_while(
        &mut self,
        work: &mut BufferSet,
        max_commands: usize,
        mut joins: impl FnMut(&Connection, &Request, &ParsedCommand<'_>) -> bool,
    ) -> usize {
        let mut count = 0;
        while count < max_commands
            && let Some(request) = self.peek_request(work, count)
            && joins(self, &request, &request.parsed(&work.input, &work.spans))
        {
            count += 1;
        }
        count
    }

    /// The ordering that applies to a command. There is none at a level that must not depend on a majority of all replicas.
    pub(super) fn ordering_of(&self, resolved: ResolvedCommand) -> Option<CommandOrdering> {
        let levels = &self.session.levels;
        let (level, _) =
            if resolved.command.flags.has(CommandFlags::READONLY) { levels.read() } else { levels.write() };
        let services = &self.reactor.services;
        (!services.coordinator.is_standalone() && level.is_global_quorum()).then(|| services.ordering(&self.session))
    }

    /// Whether a command such as MSET is not atomic on this connection.
    pub(super) fn runs_key_by_key(&self, command: &ParsedCommand<'_>) -> bool {
        has_independent_keys(command) && !self.needs_txn(command)
    }

    /// Whether a command has to be a run even if it is alone.
    fn needs_txn(&self, command: &ParsedCommand<'_>) -> bool {
        self.requires_txn(command)
            || self.reactor.services.admin.tunables().exactly_once_updates.load(Ordering::Relaxed)
                && self.ordering_of(command.resolved).is_some()
                && self.may_lose_reply(command)
    }

    /// Whether a command gives the right result only as a transaction.
    pub(super) fn requires_txn(&self, command: &ParsedCommand<'_>) -> bool {
        let resolved = command.resolved;
        let Some(ordering) = self.ordering_of(resolved) else { return false };
        // Only a transaction reports the versions that another node has written, which NOLOOP has to know.
        if self.session.tracking.is_some_and(|it| it.skips_own_writes)
            && resolved.command.flags.has(CommandFlags::WRITE)
            && (has_independent_keys(command) || is_batchable(command) && touches_keys(command))
            && resolved.command.role != CommandRole::VersionedWrite
        {
            return true;
        }
        // On the leader it could not hide an earlier SET safely, and as a plain write it could not count the key exactly.
        if resolved.command.role == CommandRole::Delete && command.args.count() == 2 {
            return true;
        }
        has_independent_keys(command) && self.is_atomic_under(ordering, command)
    }

    /// Whether a command is a write whose outcome, without a transaction, another node's failure can leave unknown.
    fn may_lose_reply(&self, command: &ParsedCommand<'_>) -> bool {
        let ParsedCommand { resolved, args } = *command;
        let is_write = resolved.command.flags.has(CommandFlags::WRITE);
        if !is_write || !is_batchable(command) && !has_independent_keys(command) {
            return false;
        }
        let coordinator = &self.reactor.services.coordinator;
        let is_forwarded = |index| !coordinator.coordinates_key(self.session.database, args.get(index));
        // For keyspace events, plain writes go to their leaders too.
        !is_plain_write(command)
            || coordinator.replica().changes().active().has(FeedTopics::EVENTS)
            || resolved.command.key_indexes(args).any(is_forwarded)
    }

    /// Whether `ordering` promises that a command with independent keys is atomic.
    pub(super) fn is_atomic_under(&self, ordering: CommandOrdering, command: &ParsedCommand<'_>) -> bool {
        let ParsedCommand { resolved, args } = *command;
        let slot = |index| slot_of(self.session.database, args.get(index));
        let first = slot(1);
        match ordering {
            CommandOrdering::Global => true,
            CommandOrdering::Slot => resolved.command.key_indexes(args).all(|index| slot(index) == first),
            CommandOrdering::Key => false,
        }
    }
}

fn is_batchable(command: &ParsedCommand<'_>) -> bool {
    !command.resolved.command.is_unbatched(command.args.count(), || true)
}

/// Whether a command has several keys, and does the same to each.
pub(in crate::server) fn has_independent_keys(parsed: &ParsedCommand<'_>) -> bool {
    let command = parsed.resolved.command;
    (command.flags.has(CommandFlags::CHUNKED) || command.flags.has(CommandFlags::INDEPENDENT_KEYS))
        && command.key_indexes(parsed.args).nth(1).is_some()
}

/// Whether any replica can coordinate a write, because it does not depend on the old value.
fn is_plain_write(command: &ParsedCommand<'_>) -> bool {
    let ParsedCommand { resolved, args } = *command;
    let is_ttl_option = |word: &str| args.get(3).eq_ignore_ascii_case(word.as_bytes());
    match resolved.command.role {
        CommandRole::Set => {
            args.count() == 3 || args.count() == 5 && ["EX", "PX", "EXAT", "PXAT"].into_iter().any(is_ttl_option)
        }
        _ => resolved.command.flags.has(CommandFlags::PLAIN_WRITE),
    }
}
