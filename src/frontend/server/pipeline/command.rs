//! The steps of one command from plan to reply. They are the same whether it runs for a client, in a transaction or for
//! another node:
//!
//! ```text
//! plan     produces the command's first operations, or an error reply
//!          the caller executes them: directly, under key locks, under the exclusive lock, or in quorum rounds
//! step     writes the reply, or plans more operations, which are executed before the next step
//! end      counts errors, and drops the reply if the client has turned replies off
//! ```
//!
//! Invariant: if an operation fails, its error is the entire reply, even if part of a reply was already written.
//! Invariant: every error reply leaves its class in the session, so that no later step has to read its text.

use std::ops::Range;

use annulus_base::types::Args;
use annulus_kv::coordinator::{Batch, ExecMode, FREE_BYTES, ForwardedReply, ScriptView, TxnView};
use annulus_kv::replica::Failure;
use annulus_kv::wire::{CommandVerdict, ErrorClass, ErrorKind};
use annulus_resp::{Protocol, Reply};

use crate::command::{
    CommandError, CommandFlags, FinishContext, FinishResult, FinishedCommand, PlanContext, REPLY_FULL, ResolvedCommand,
    Services,
};
use crate::server::pipeline::partial;
use crate::session::Session;

/// The reply size limit for a command that terminates by itself and blocks no other client.
pub(crate) const NO_LIMIT: usize = usize::MAX;

/// The session, services and buffers with which commands are executed.
pub(crate) struct ExecContext<'a> {
    pub(crate) session: &'a mut Session,
    pub(crate) services: &'a Services,
    pub(crate) batch: &'a mut Batch,
    pub(crate) output: &'a mut Vec<u8>,
    /// Whether the commands' keys are protected from concurrent writes.
    pub(crate) is_isolated: bool,
    /// Whether the commands count in this node's statistics. Forwarded commands do not.
    pub(crate) is_counted: bool,
}

/// A planned command that has not finished its reply yet.
pub(crate) struct RunningCommand {
    resolved: ResolvedCommand,
    operations: Range<usize>,
    /// Offset of its reply in the output.
    reply_start: usize,
    /// Number of steps taken so far.
    phase: u32,
}

/// A resolved, well-formed command with its arguments.
#[derive(Clone, Copy)]
pub(crate) struct ParsedCommand<'a> {
    pub(crate) resolved: ResolvedCommand,
    pub(crate) args: Args<'a>,
}

impl RunningCommand {
    /// Creates a command with the given operations, whose reply starts at offset `before`.
    #[inline]
    pub(crate) fn new(resolved: ResolvedCommand, operations: Range<usize>, before: usize) -> RunningCommand {
        RunningCommand { resolved, operations, reply_start: before, phase: 0 }
    }

    /// Returns the operations planned so far. All must be executed before the next step.
    #[inline]
    pub(crate) fn operations(&self) -> Range<usize> {
        self.operations.clone()
    }

    /// Records that all output so far was sent, so the reply continues at offset 0.
    pub(crate) fn reset_reply_start(&mut self) {
        self.reply_start = 0;
    }

    /// The command, if one of its operations has failed because it would take long.
    #[inline]
    pub(crate) fn if_long(&self, batch: &Batch) -> Option<ResolvedCommand> {
        let is_long = |index| batch.failure(index, index + 1).is_some_and(Failure::is_long);
        (batch.has_long_operation() && self.operations().any(is_long)).then_some(self.resolved)
    }

    /// Whether one of its operations has failed.
    pub(crate) fn has_failed(&self, batch: &Batch) -> bool {
        batch.failure(self.operations.start, self.operations.end).is_some()
    }
}

impl ExecContext<'_> {
    /// Plans a command and returns the range of its operations.
    ///
    /// # Errors
    /// The command's error reply. No operations are planned in that case.
    #[inline]
    pub(crate) fn plan(&mut self, resolved: ResolvedCommand, args: Args<'_>) -> Result<Range<usize>, CommandError> {
        self.touch_keys(resolved, args);
        let first = self.batch.len();
        let is_isolated = self.is_isolated;
        let mut planning =
            PlanContext { session: self.session, batch: self.batch, services: self.services, is_isolated };
        match resolved.plan(&mut planning, args) {
            Ok(()) => Ok(first..self.batch.len()),
            Err(error) => {
                self.batch.discard_from(first);
                Err(error)
            }
        }
    }

    /// Takes the next step of `run`, which either completes its reply or plans more operations.
    #[inline]
    pub(crate) fn step(&mut self, run: &mut RunningCommand, args: Args<'_>) -> FinishResult {
        let next = match self.services.coordinator.replica().changes().is_active() {
            true => self.step_with_events(run, args),
            false => self.reply_or_plan(run, args),
        };
        if run.resolved.command.flags.has(CommandFlags::AUDITED) && next == FinishResult::Done {
            self.audit(&ParsedCommand { resolved: run.resolved, args }, run.reply_start);
        }
        next
    }

    /// Like [`ExecContext::step`], and records the command's keyspace events.
    #[cold]
    #[inline(never)]
    fn step_with_events(&mut self, run: &mut RunningCommand, args: Args<'_>) -> FinishResult {
        let command = run.resolved.command;
        let database = self.session.database;
        let record = |exec: &mut Self, run: &RunningCommand, has_failed| {
            let operations = run.operations.start..run.operations.end.min(exec.batch.done());
            exec.services
                .record_events(exec.batch, &FinishedCommand { command, args, database, operations, has_failed });
        };
        // Such a command drops the operations of each part.
        let is_chunked = command.flags.has(CommandFlags::CHUNKED);
        if is_chunked {
            record(self, run, false);
        }
        let next = self.reply_or_plan(run, args);
        if next == FinishResult::Done && !is_chunked {
            record(self, run, self.output.get(run.reply_start) == Some(&b'-'));
        } else if next == FinishResult::More {
            self.services.order_invalidations(self.batch, command);
        }
        next
    }

    #[inline]
    fn reply_or_plan(&mut self, run: &mut RunningCommand, args: Args<'_>) -> FinishResult {
        let Range { start: first, end } = run.operations;
        if let Some(failure) = self.batch.failure(first, end) {
            let flags = run.resolved.command.flags;
            let has_written = run.phase > 0 && flags.has(CommandFlags::CHUNKED) && flags.has(CommandFlags::WRITE);
            let error = match self.is_isolated {
                true => CommandError::from(failure),
                false => partial::command_error(self.batch, first..end, failure, has_written),
            };
            self.output.truncate(run.reply_start);
            self.fail(&error);
            return FinishResult::Done;
        }
        let protocol = protocol_of(self.session);
        let next = (run.resolved.command.finish)(&mut FinishContext {
            args,
            session: self.session,
            batch: self.batch,
            reply: Reply::new(self.output, protocol),
            services: self.services,
            first,
            end,
            phase: run.phase,
            is_isolated: self.is_isolated,
        });
        if next == FinishResult::More {
            run.operations.end = self.batch.len();
            run.phase += 1;
        }
        next
    }

    /// Counts the reply at offset `before` if it is an error, and drops it if the client has turned replies off.
    #[inline]
    pub(crate) fn end(&mut self, before: usize, blamed: Option<ResolvedCommand>) {
        if self.output.get(before) == Some(&b'-') && !self.will_roll_back() {
            self.count_error(before, blamed);
        }
        if !self.session.replies.is_on() {
            self.output.truncate(before);
        }
    }

    /// Counts the error at offset `start`, if it is a client's reply.
    #[cold]
    pub(crate) fn count_error(&mut self, start: usize, blamed: Option<ResolvedCommand>) {
        if !self.is_counted || self.session.hides_errors {
            return;
        }
        self.services.stats.count_errors(&self.output[start..], blamed.map(|resolved| resolved.index), 1);
        let kind = self.error_at(start).map(|class| class.kind);
        let is_read = blamed.is_some_and(|it| it.command.flags.has(CommandFlags::READONLY));
        if !is_read && kind == Some(ErrorKind::Timeout) {
            self.session.writes.add_timeout();
        }
        self.session.has_met_outage |= kind.is_some_and(ErrorKind::is_outage);
    }

    /// Whether the running attempt has met a long operation or an aborting error.
    #[inline]
    fn will_roll_back(&self) -> bool {
        self.is_isolated && (self.batch.has_long_operation() || self.session.txn_error.is_some())
    }

    /// Writes an error reply that aborts nothing.
    #[cold]
    pub(crate) fn write_error(&mut self, error: &CommandError) {
        self.session.last_error = Some(error.class());
        self.reply().error(error.as_bytes());
    }

    /// Writes a running command's error reply. One that Redis would not give aborts its transaction or script.
    #[cold]
    pub(crate) fn fail(&mut self, error: &CommandError) {
        self.session.record_error(&error.0, self.is_isolated);
        self.reply().error(error.as_bytes());
    }

    /// Writes `reply`, which is one of those in `forwarded`.
    #[inline]
    pub(crate) fn write_forwarded(&mut self, forwarded: &ForwardedReply, reply: &[u8]) {
        if let Some(class) = forwarded.class_of(reply) {
            self.session.last_error = Some(class);
        }
        self.output.extend_from_slice(reply);
    }

    /// The class of the last reply, which starts at offset `start`, if it is an error.
    #[inline]
    pub(crate) fn error_at(&self, start: usize) -> Option<ErrorClass> {
        (self.output.get(start) == Some(&b'-')).then(|| self.session.last_error.unwrap_or(ErrorClass::OTHER))
    }

    /// The verdict on the last reply, which starts at offset `start`.
    pub(crate) fn verdict_at(&self, start: usize) -> CommandVerdict {
        CommandVerdict::of_reply(self.output.get(start..).unwrap_or_default(), self.error_at(start))
    }

    /// Returns a writer for the next reply.
    pub(crate) fn reply(&mut self) -> Reply<'_> {
        Reply::new(self.output, protocol_of(self.session))
    }
}

/// Methods that run one command to completion at a time.
impl ExecContext<'_> {
    /// Runs a command under `locked`, which covers all its keys. Refuses it if the output already exceeds `max_bytes` bytes.
    pub(crate) fn run_locked(&mut self, locked: &mut impl TxnView, part: &ParsedCommand<'_>, max_bytes: usize) {
        if let Some(run) = self.begin(part, max_bytes) {
            self.resume_locked(locked, run, part, max_bytes);
        }
    }

    /// Runs an already planned command to completion under `locked`.
    pub(crate) fn resume_locked(
        &mut self,
        locked: &mut impl TxnView,
        mut run: RunningCommand,
        part: &ParsedCommand<'_>,
        max_bytes: usize,
    ) {
        let input = part.args.buffer();
        let services = self.services;
        loop {
            services.coordinator.advance_locked(locked, self.batch, input, run.operations.end);
            if self.step_within(&mut run, part, max_bytes) == FinishResult::Done {
                return self.finish(&run);
            }
        }
    }

    /// Like [`ExecContext::run_locked`], under the batch's exclusive lock. Blocks on disk.
    pub(crate) fn run_exclusively(&mut self, part: &ParsedCommand<'_>, max_bytes: usize) {
        let Some(mut run) = self.begin(part, max_bytes) else { return };
        loop {
            self.services.coordinator.advance_script(
                ScriptView::Exclusive,
                self.batch,
                part.args.buffer(),
                run.operations.end,
            );
            if self.step_within(&mut run, part, max_bytes) == FinishResult::Done {
                return self.finish(&run);
            }
        }
    }

    /// Runs a command without taking locks in advance. Refuses it if the output already exceeds `max_bytes` bytes.
    pub(crate) async fn run(&mut self, part: &ParsedCommand<'_>, max_bytes: usize) {
        if let Some(run) = self.begin(part, max_bytes) {
            self.resume(run, part, max_bytes).await;
        }
    }

    /// Like [`ExecContext::run`], for a read in a cluster. Returns `false`, without a reply, if it needs the chunks of a collection
    /// that this node does not store, or cannot read.
    pub(crate) async fn try_read_here(&mut self, command: &ParsedCommand<'_>) -> bool {
        let first = self.batch.len();
        let levels = self.session.levels;
        let Some(mut run) = self.begin(command, NO_LIMIT) else { return true };
        let services = self.services;
        loop {
            services.coordinator.execute(ExecMode::Each, self.batch, command.args.buffer(), run.operations.end).await;
            let failure = self.batch.failure(run.operations.start, run.operations.end);
            if matches!(failure, Some(Failure::NotFirst | Failure::Storage(_))) {
                self.output.truncate(run.reply_start);
                self.batch.discard_from(first);
                self.session.levels = levels;
                return false;
            }
            if self.step_within(&mut run, command, NO_LIMIT) == FinishResult::Done {
                self.finish(&run);
                return true;
            }
        }
    }

    /// Runs an already planned command to completion.
    pub(crate) async fn resume(&mut self, mut run: RunningCommand, part: &ParsedCommand<'_>, max_bytes: usize) {
        let input = part.args.buffer();
        let services = self.services;
        loop {
            services.coordinator.execute(ExecMode::Each, self.batch, input, run.operations.end).await;
            if self.step_within(&mut run, part, max_bytes) == FinishResult::Done {
                return self.finish(&run);
            }
        }
    }

    /// Plans a command. On an error, writes the reply and returns `None`.
    pub(crate) fn begin(&mut self, part: &ParsedCommand<'_>, max_bytes: usize) -> Option<RunningCommand> {
        let before = self.output.len();
        // Commands called by a script appear in the receipt under the script's name.
        if let Some(receipt) = self.batch.receipt()
            && self.is_counted
        {
            receipt.begin_command(part.args.get(0));
        }
        let planned = match before > max_bytes {
            true => Err(REPLY_FULL),
            false => self.plan(part.resolved, part.args),
        };
        match planned {
            Ok(operations) => Some(RunningCommand::new(part.resolved, operations, before)),
            Err(error) => {
                self.fail(&error);
                self.end(before, Some(part.resolved));
                None
            }
        }
    }

    /// Replies to a command with an error.
    pub(crate) fn refuse(&mut self, part: &ParsedCommand<'_>, error: &CommandError) {
        let before = self.output.len();
        self.write_error(error);
        self.end(before, Some(part.resolved));
    }

    /// Takes a step, and replaces the reply with an error if it grows beyond `max_bytes` bytes or its transaction gets no
    /// memory. Only reads such as MGET continue after starting their reply.
    pub(crate) fn step_within(
        &mut self,
        run: &mut RunningCommand,
        part: &ParsedCommand<'_>,
        max_bytes: usize,
    ) -> FinishResult {
        let next = self.step(run, part.args);
        let is_too_long = next == FinishResult::More && self.output.len() - run.reply_start > max_bytes;
        let Err(error) = (if is_too_long { Err(REPLY_FULL) } else { self.reserve_txn_memory() }) else { return next };
        if next == FinishResult::More {
            // Discard the operations that it has just planned.
            run.operations.end = self.batch.done();
            self.batch.discard_from(run.operations.end);
        }
        self.output.truncate(run.reply_start);
        self.fail(&error);
        FinishResult::Done
    }

    /// Reserves memory for the replies and messages of the running transaction, if any. It cannot wait here, because it has locks.
    #[inline]
    pub(crate) fn reserve_txn_memory(&mut self) -> Result<(), CommandError> {
        let bytes = self.output.len() + self.batch.deferred_bytes();
        if bytes <= FREE_BYTES || !self.is_isolated {
            return Ok(());
        }
        Ok(self.batch.reserve_for_txn(self.services.coordinator.client_memory(), bytes)?)
    }

    fn finish(&mut self, run: &RunningCommand) {
        if self.is_counted && run.resolved.command.flags.has(CommandFlags::READONLY) && !self.will_roll_back() {
            self.services.stats.count_lookups(self.batch.lookups(run.operations.start, run.operations.end));
        }
        self.end(run.reply_start, Some(run.resolved));
    }
}

/// Returns the RESP version of a connection's replies.
#[inline]
pub(crate) fn protocol_of(session: &Session) -> Protocol {
    if session.protocol == 3 { Protocol::Resp3 } else { Protocol::Resp2 }
}
