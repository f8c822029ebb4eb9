//! Executes a run of pipelined requests as one transaction. Redis may also run them with no other client in between.
//!
//! The client has not asked for a transaction, so one command must not fail the others. A run that has had no effect is split:
//!
//! | failure | what follows |
//! | --- | --- |
//! | a size limit, or a quick one such as `UNAVAILABLE` | the requests stay in the input, and the next run is half as long |
//! | slow, because some keys do not answer | their commands get the error, and the others run again |
//! | slow for any other reason, or the values are large | the requests stay in the input, and execute without sharing a transaction |
//! | a size limit of a lone `MGET`, `MSET`, `DEL` or the like | it stays in the input, and runs in parts |
//! | a limit or `BUSY`, of a lone command under `exactly-once-updates` | it stays in the input, and runs as without that setting |
//! | `SCRIPT KILL` | the scripts get the error, and the other commands run again |

use std::time::Duration;

use annulus_base::types::Database;
use annulus_kv::coordinator::{Batch, ConsistencyLevels, ExecMode};
use annulus_kv::replica::{Action, Failure};
use annulus_kv::wire::{ErrorClass, ErrorKind, ErrorReply};
use annulus_model::quorum::ConsistencyLevel;
use annulus_resp::split_replies;
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::command::{CommandError, CommandFlags};
use crate::server::buffer_pool::{BufferSet, RequestEntry, RequestStep};
use crate::server::connection::{Connection, ConnectionClosed, Reactor};
use crate::server::pipeline::command::{ExecContext, NO_LIMIT, ParsedCommand};
use crate::server::pipeline::group::has_independent_keys;
use crate::server::pipeline::lookahead::{Request, Run, Unit, UnitKind, key_count};
use crate::server::txn::{FailureCause, OnFailure, TxnOutcome};
use crate::session::{ReplyMode, SessionLevels};

/// A failure is slow if it takes this fraction of the request timeout. Ten halvings reach a single command.
const SLOW_FAILURE_DIVISOR: u32 = 10;
/// Other transactions wait for such a command for seconds. With more keys, one pass over them, such as a replica's release of
/// their locks, would also take so long that the node counts as hung.
pub(super) const MAX_COMMAND_KEYS: usize = 250_000;
const TOO_MANY_KEYS: CommandError =
    CommandError::new(ErrorKind::TxnLimit, "ERR a command on more than 250000 keys is too large to process atomically");
/// With more keys than this, their number is a likely cause of a timeout.
const MANY_KEYS: usize = 4096;
const SLOT_ADVICE: &[u8] =
    b"; send fewer keys at a time, or use CONSISTENCY ORDERING slot, under which keys of several slots run one by one";

/// The result of a run's transaction.
struct Attempt {
    outcome: TxnOutcome,
    on_failure: OnFailure,
    /// One for each of [`Run::commands`].
    replies: Vec<u8>,
    /// The class of their error, if the transaction has failed.
    error: Option<ErrorClass>,
}

impl Attempt {
    fn error(&self) -> CommandError {
        let reply = split_replies(&self.replies).next().unwrap_or_default();
        CommandError(ErrorReply::from_encoded(self.error.unwrap_or(ErrorClass::OTHER), reply))
    }

    fn is_repeated_without_txn(&self) -> bool {
        self.on_failure != OnFailure::Split
            && matches!(self.outcome, TxnOutcome::Failed(cause) if !self.on_failure.replies(cause))
    }

    /// Adds to the error of a command such as MSET how to do without atomicity, if its size is the cause.
    fn add_advice(&mut self, command: &ParsedCommand<'_>) {
        let is_too_large =
            self.outcome == TxnOutcome::Failed(FailureCause::Unavailable) && key_count(command) > MANY_KEYS;
        if is_too_large && has_independent_keys(command) {
            self.replies = [&b"-"[..], self.error().as_bytes(), SLOT_ADVICE, &b"\r\n"[..]].concat();
        }
    }
}

impl Connection {
    /// Executes `run` and writes its replies, or leaves its requests to be grouped again.
    pub(super) async fn execute_run(&mut self, work: &mut BufferSet, run: &mut Run) -> Result<(), ConnectionClosed> {
        let scripts = run.commands().filter(|request| request.has(CommandFlags::RUNS_SCRIPT));
        let scripts = scripts.map(|request| request.parsed(&work.input, &work.spans).args);
        if let Some(fetched) = self.reactor.services.shared_scripts.fetch_missing(scripts) {
            // A script that is still missing is reported by its command.
            drop(fetched.await);
        }
        let begun = Instant::now();
        let mut attempt = self.attempt_run(work, run).await?;
        if matches!(attempt.outcome, TxnOutcome::Failed(_) | TxnOutcome::Killed) {
            let first = run.requests[0].parsed(&work.input, &work.spans);
            if attempt.is_repeated_without_txn() {
                if attempt.on_failure == OnFailure::RunInParts {
                    self.reactor.services.stats.count_command_in_parts();
                }
                self.run_limits.is_next_without_txn = true;
                self.session.script_trace = None;
                return Ok(());
            } else if run.units.len() == 1 {
                attempt.add_advice(&first);
            } else if let Some(repeated) = self.split_run(work, run, attempt, begun.elapsed()).await? {
                attempt = repeated;
            } else {
                self.session.script_trace = None;
                return Ok(());
            }
        }
        self.session.levels.end_next();
        self.record_run(work, run, begun.elapsed());
        self.write_run_replies(work, run, &attempt.replies).await;
        work.scanned.drain(..run.requests.len());
        self.run_limits.record_executed(run.units.len());
        if work.output.len() > self.output_limit() {
            self.run_limits.max_units = (run.units.len() * self.output_limit() / work.output.len()).max(1);
        }
        Ok(())
    }

    async fn attempt_run(&mut self, work: &mut BufferSet, run: &Run) -> Result<Attempt, ConnectionClosed> {
        let writes = run.commands().any(|request| !request.has(CommandFlags::READONLY));
        if self.is_fence_due() {
            Box::pin(self.check_fence(work)).await?;
        }
        let was_paused = self.reactor.pause_detector.recently_paused(self.reactor.clock.monotonic());
        if writes && was_paused && self.is_closed(work).await {
            return Err(ConnectionClosed);
        }
        let on_failure = self.on_failure_of(work, run);
        let settings = self.session.settings();
        let read = self.session.levels.read().0;
        let write = if writes { self.session.levels.write().0 } else { ConsistencyLevel::Quorum };
        let reactor = &*self.reactor;
        self.session.levels = SessionLevels::new(read, write);
        self.session.replies = ReplyMode::default();
        self.session.script_trace = reactor.services.monitors.is_active().then(Box::default);
        let commands: Vec<_> = run.commands().map(|request| request.parsed(&work.input, &work.spans)).collect();
        let mut replies = Vec::new();
        let mut exec = ExecContext {
            session: &mut self.session,
            services: &reactor.services,
            batch: &mut work.batch,
            output: &mut replies,
            is_isolated: false,
            is_counted: true,
        };
        let outcome = match reactor.prepare_run(exec.session.database, &commands, read).await {
            Ok(()) => Box::pin(reactor.run_pipelined(&mut exec, &commands, &run.unit_starts(), on_failure)).await,
            Err((error, cause)) => {
                exec.is_counted = commands.len() == 1 && (on_failure == OnFailure::Split || on_failure.replies(cause));
                commands.iter().for_each(|command| exec.refuse(command, &error));
                TxnOutcome::Failed(cause)
            }
        };
        reactor.services.stats.count_run();
        self.session.restore(settings);
        self.session.remote_subscribers = None;
        self.time_slice.end();
        work.batch.discard_from(0);
        work.batch.set_levels(ConsistencyLevels { read, write });
        work.batch.record_written(writes && matches!(outcome, TxnOutcome::Done));
        Ok(Attempt { outcome, on_failure, replies, error: self.session.last_error })
    }

    fn on_failure_of(&self, work: &BufferSet, run: &Run) -> OnFailure {
        let [only] = &run.requests[..] else {
            return if run.was_killed { OnFailure::Reply } else { OnFailure::Split };
        };
        let command = only.parsed(&work.input, &work.spans);
        if !self.requires_txn(&command) {
            OnFailure::RunWithoutTxn
        } else if has_independent_keys(&command) {
            OnFailure::RunInParts
        } else {
            OnFailure::Split
        }
    }

    /// Follows an attempt that has had no effect. Returns the attempt without the units that are to blame, or `None` if the
    /// requests have to be grouped again.
    async fn split_run(
        &mut self,
        work: &mut BufferSet,
        run: &mut Run,
        mut attempt: Attempt,
        elapsed: Duration,
    ) -> Result<Option<Attempt>, ConnectionClosed> {
        self.reactor.services.stats.count_split();
        if let TxnOutcome::Failed(cause) = attempt.outcome {
            let error = attempt.error();
            let timeout = self.reactor.services.coordinator.cluster().map_or(Duration::ZERO, |it| it.options().timeout);
            let is_halved = match cause {
                // The replicas are not to blame for a limit, however long it took to reach it.
                FailureCause::TooLarge | FailureCause::Refused => true,
                FailureCause::Unavailable => elapsed < timeout / SLOW_FAILURE_DIVISOR,
                FailureCause::Busy => false,
                FailureCause::CheaperApart => {
                    self.run_limits.separate_units = run.units.len();
                    return Ok(None);
                }
            };
            if is_halved {
                self.run_limits.max_units = run.units.len() / 2;
                return Ok(None);
            }
            let are_blocked = self.find_blocked_units(work, run).await;
            if are_blocked.contains(&true) {
                attempt = self.attempt_without(work, run, &are_blocked, &error).await?;
            }
            if matches!(attempt.outcome, TxnOutcome::Failed(_)) {
                self.run_limits.separate_units = run.units.len();
                return Ok(None);
            }
        }
        if matches!(attempt.outcome, TxnOutcome::Killed) {
            let has_script = |unit: &Unit| run.commands_of(unit).iter().any(|it| it.has(CommandFlags::RUNS_SCRIPT));
            let have_scripts: Vec<bool> = run.units.iter().map(has_script).collect();
            let error = attempt.error();
            run.was_killed = true;
            attempt = self.attempt_without(work, run, &have_scripts, &error).await?;
        }
        Ok(Some(attempt))
    }

    /// Returns for each unit whether one of its keys cannot be read. All wait at once, so this takes one timeout.
    async fn find_blocked_units(&self, work: &BufferSet, run: &Run) -> Vec<bool> {
        let probes = run.units.iter().map(|unit| async move {
            let commands = run.commands_of(unit).iter().map(|request| request.parsed(&work.input, &work.spans));
            let commands: Vec<_> = commands.collect();
            let reads = run.commands_of(unit).iter().all(|request| request.has(CommandFlags::READONLY));
            let level = if reads { self.session.levels.read().0 } else { ConsistencyLevel::Quorum };
            let read = self.reactor.read_keys(self.session.database, &commands, level).await;
            matches!(
                read,
                Err(Failure::TimedOut(_) | Failure::Locked | Failure::ScriptBusy(_) | Failure::Unavailable(_))
            )
        });
        join_all(probes).await
    }

    async fn attempt_without(
        &mut self,
        work: &mut BufferSet,
        run: &mut Run,
        are_left_out: &[bool],
        error: &CommandError,
    ) -> Result<Attempt, ConnectionClosed> {
        for (unit, _) in run.units.iter_mut().zip(are_left_out).filter(|(_, is_left_out)| **is_left_out) {
            unit.error.get_or_insert_with(|| error.clone());
        }
        if run.units.iter().any(|unit| unit.has_keys() && unit.error.is_none()) {
            return self.attempt_run(work, run).await;
        }
        run.units.iter_mut().filter(|unit| !unit.has_keys()).for_each(|unit| unit.kind = UnitKind::Local);
        Ok(Attempt { outcome: TxnOutcome::Done, on_failure: OnFailure::Reply, replies: Vec::new(), error: None })
    }

    /// Records a run for MONITOR and the ACL log, and counts its queued commands. The others are counted by their entries.
    fn record_run(&mut self, work: &mut BufferSet, run: &Run, elapsed: Duration) {
        work.monitored = usize::MAX;
        let (mut exec, input, spans) = self.exec_context(work);
        exec.log_flushes();
        if let Some(script) = run.commands().find(|request| request.has(CommandFlags::RUNS_SCRIPT)) {
            exec.log_script_denials(script.resolved.command.name);
        }
        if exec.session.script_trace.is_some() {
            let executed = run.units.iter().filter(|unit| unit.error.is_none());
            let requests = executed.flat_map(|unit| &run.requests[unit.requests.clone()]);
            exec.feed_monitors(&requests.map(|request| request.parsed(input, spans)).collect::<Vec<_>>());
        }
        let queued =
            run.units.iter().filter(|unit| unit.kind == UnitKind::Multi).flat_map(|unit| run.commands_of(unit));
        let share_ns = elapsed.as_nanos() as u64 / run.requests.len() as u64;
        exec.services.stats.count_txn_commands(queued.map(|request| request.resolved.index), share_ns);
    }

    async fn write_run_replies(&mut self, work: &mut BufferSet, run: &Run, replies: &[u8]) {
        let mut replies = split_replies(replies);
        for unit in &run.units {
            let commands = run.commands_of(unit);
            let last = &run.requests[unit.requests.end - 1];
            if unit.kind == UnitKind::Multi {
                let multi = &run.requests[unit.requests.start];
                self.reply_status(work, multi, RequestStep::Finish(multi.resolved), "OK");
                commands.iter().for_each(|request| self.reply_status(work, request, RequestStep::Queued, "QUEUED"));
            }
            let before = work.output.len();
            let (mut exec, input, spans) = self.exec_context(work);
            match unit.kind {
                UnitKind::Local => Box::pin(exec.run(&last.parsed(input, spans), NO_LIMIT)).await,
                UnitKind::Multi => exec.reply().array(commands.len()),
                UnitKind::Command | UnitKind::Publish => {}
            }
            for request in commands {
                match &unit.error {
                    Some(error) => exec.refuse(&request.parsed(input, spans), error),
                    None => exec.output.extend_from_slice(replies.next().unwrap_or_default()),
                }
            }
            self.end_request(work, last, RequestStep::Finish(last.resolved), before);
        }
    }

    fn reply_status(&mut self, work: &mut BufferSet, request: &Request, step: RequestStep, status: &str) {
        let before = work.output.len();
        self.exec_context(work).0.reply().simple(status);
        self.end_request(work, request, step, before);
    }

    /// Finishes a request whose reply starts at offset `before`. Its errors have been counted.
    fn end_request(&mut self, work: &mut BufferSet, request: &Request, step: RequestStep, before: usize) {
        if self.session.replies.is_on() {
            work.replies += 1;
        } else {
            work.output.truncate(before);
        }
        self.session.replies.end_command();
        work.entries.push(RequestEntry { spans: request.spans.clone(), operations: 0..0, step });
    }
}

impl Reactor {
    /// Checks the size of a run. A transaction reads only a majority, so above `QUORUM` the keys of its reads are repaired first.
    async fn prepare_run(
        &self,
        database: Database,
        commands: &[ParsedCommand<'_>],
        level: ConsistencyLevel,
    ) -> Result<(), (CommandError, FailureCause)> {
        if commands.first().is_some_and(|first| has_independent_keys(first) && key_count(first) > MAX_COMMAND_KEYS) {
            return Err((TOO_MANY_KEYS, FailureCause::TooLarge));
        }
        if level == ConsistencyLevel::Quorum {
            return Ok(());
        }
        let mut reads = commands.to_vec();
        reads.retain(|command| command.resolved.command.flags.has(CommandFlags::READONLY));
        self.read_keys(database, &reads, level)
            .await
            .map_err(|failure| (CommandError::from(&failure), FailureCause::of_failure(&failure)))
    }

    /// Reads the keys of `commands` at `level`, and discards the values.
    async fn read_keys(
        &self,
        database: Database,
        commands: &[ParsedCommand<'_>],
        level: ConsistencyLevel,
    ) -> Result<(), Failure> {
        let coordinator = &self.services.coordinator;
        let mut batch = Box::<Batch>::default();
        batch.clear(coordinator.replica().clock().now_at(self.clock.monotonic()));
        batch.set_commit_queue(&self.commit);
        batch.use_client_memory();
        batch.set_levels(ConsistencyLevels { read: level, write: level });
        for command in commands.iter().filter(|command| !command.resolved.command.flags.has(CommandFlags::PUBSUB)) {
            for index in command.resolved.command.key_indexes(command.args) {
                let key = batch.store(command.args.get(index));
                batch.push(database, key, Action::Stat);
            }
        }
        let count = batch.len();
        coordinator.execute(ExecMode::Each, &mut batch, &[], count).await;
        batch.failure(0, count).cloned().map_or(Ok(()), Err)
    }
}
