//! Read-only transactions in a cluster. They run on the client's node, on a [`ReadSnapshot`] of their keys, and need no lock, log
//! or fsync. Those that a snapshot cannot serve go to an executor.
//!
//! Invariant: a discarded attempt leaves no reply, event, denial or change of the session behind.

use std::time::Duration;

use annulus_kv::coordinator::{LookupCounts, ReadSnapshot, ReadSnapshotError, TxnView as _};
use tokio::task::yield_now;
use tokio::time::Instant;

use crate::command::{CommandFlags, CommandRole, ResolvedCommand};
use crate::server::pipeline::command::{ExecContext, ParsedCommand};
use crate::server::scripts::ScriptRuntime;
use crate::server::txn::cause::{FailureCause, OnFailure};
use crate::server::txn::keys::{command_keys, selected_database, touches_keys, uses_databases};
use crate::server::txn::policy::COMMAND_TOO_LARGE;
use crate::server::txn::route::ClusterTxn;
use crate::server::txn::runner::{Abort, OutputMark, Txn, TxnOutcome};
use crate::server::txn::{local, watch};
use crate::session::SessionSettings;

/// Each attempt reads the undeclared keys that the previous one has used.
const MAX_ATTEMPTS: usize = 8;
/// How often one command runs again with chunks from disk.
const MAX_FETCHES: usize = 8;
/// A pipeline with more bytes of records is split.
const MAX_PIPELINE_BYTES: usize = 16 << 20;
/// A script that needs longer goes to an executor, which gives it a thread.
const SCRIPT_TIME: Duration = Duration::from_millis(20);
/// After this long, other connections get a turn before the next command.
const TIME_SLICE: Duration = Duration::from_millis(1);

/// Whether the commands of `txn` only read, and none of them a whole database.
pub(super) fn is_read_only(txn: ClusterTxn<'_>) -> bool {
    txn.commands.iter().all(|command| match command.resolved.command.flags.has(CommandFlags::READONLY) {
        true => !uses_databases(command),
        false => matches!(command.resolved.command.role, CommandRole::Select | CommandRole::Time),
    })
}

impl<'a> ExecContext<'a> {
    /// Runs a read-only transaction without locks. Returns `None`, with nothing done, if an executor has to run it.
    pub(super) async fn run_read_only(&mut self, txn: ClusterTxn<'_>, scripting: &ScriptRuntime) -> Option<TxnOutcome> {
        let database = self.session.database;
        let mut reader = ReadOnlyTxn {
            snapshot: self.snapshot_for(txn)?,
            txn: txn.begin(scripting),
            counted_until: 0,
            lookups: LookupCounts::default(),
            errors: Vec::new(),
        };
        let result = reader.run(self).await;
        if result.is_err() {
            self.batch.release_read_memory();
        }
        let outcome = match result {
            Ok(outcome) => {
                reader.snapshot.count_success();
                // The caller repeats each SELECT for the connection.
                self.session.select(database);
                return Some(outcome);
            }
            Err(ReadSnapshotError::Failed(failure)) => txn.fail(self, &failure),
            // Its parts need no locks either, and can stream their replies.
            Err(ReadSnapshotError::TooLarge) if txn.on_failure() == OnFailure::Split => {
                txn.refuse(self, &COMMAND_TOO_LARGE, FailureCause::TooLarge)
            }
            Err(ReadSnapshotError::TooManyValues) if txn.on_failure() != OnFailure::Reply => {
                txn.refuse(self, &COMMAND_TOO_LARGE, FailureCause::TooLarge)
            }
            Err(ReadSnapshotError::TooLarge | ReadSnapshotError::TooManyValues | ReadSnapshotError::NeedsLocks) => {
                reader.snapshot.count_fallback();
                return None;
            }
        };
        self.session.levels.end_next();
        Some(outcome)
    }

    /// Returns a snapshot of the declared and the watched keys of `txn`.
    fn snapshot_for(&mut self, txn: ClusterTxn<'_>) -> Option<ReadSnapshot<'a>> {
        let mut with_values = Vec::with_capacity(txn.commands.len());
        let mut without_values = Vec::from_iter(txn.watched.iter().map(|watched| (watched.database, &*watched.key)));
        let mut database = self.session.database;
        let mut previous = None;
        for command in txn.commands {
            database = selected_database(command).unwrap_or(database);
            if !touches_keys(command) {
                continue;
            }
            // A wrong guess only costs another attempt, and pipelines mostly repeat one command.
            let needs_values = match previous {
                Some((index, needs_values)) if index == command.resolved.index => needs_values,
                _ => self.needs_values(command),
            };
            previous = Some((command.resolved.index, needs_values));
            let keys = if needs_values { &mut with_values } else { &mut without_values };
            keys.extend(command_keys(database, command.resolved.command, command.args));
        }
        let services = self.services;
        let mut snapshot = ReadSnapshot::new(&services.coordinator, txn.levels.read, &with_values)?;
        snapshot.add_without_values(&without_values);
        if txn.on_failure() == OnFailure::Split {
            snapshot.limit_records(MAX_PIPELINE_BYTES);
        }
        Some(snapshot)
    }

    /// Whether the first operations of `command` need the values of their keys.
    fn needs_values(&mut self, command: &ParsedCommand<'_>) -> bool {
        if command.is_script() {
            return true;
        }
        let start = Savepoint::new(self);
        let was_isolated = std::mem::replace(&mut self.is_isolated, true);
        let mut operations = self.plan(command.resolved, command.args).unwrap_or_default();
        self.is_isolated = was_isolated;
        let needs_values = operations.any(|index| self.batch.cell(index).is_some_and(|it| it.action.needs_value()));
        start.roll_back(self);
        needs_values
    }
}

/// A read-only transaction in progress.
struct ReadOnlyTxn<'a> {
    snapshot: ReadSnapshot<'a>,
    txn: Txn<'a>,
    /// Scripts count their own calls. Those before this index have done so.
    counted_until: usize,
    /// The hits and misses of the attempt's other commands.
    lookups: LookupCounts,
    /// Their errors: the offset in the output, and the command.
    errors: Vec<(usize, ResolvedCommand)>,
}

impl ReadOnlyTxn<'_> {
    async fn run(&mut self, exec: &mut ExecContext<'_>) -> Result<TxnOutcome, ReadSnapshotError> {
        let start = Savepoint::new(exec);
        for _ in 0..MAX_ATTEMPTS {
            self.snapshot.read(exec.batch).await?;
            // Errors count even if the client has turned replies off.
            let replies = std::mem::take(&mut exec.session.replies);
            let was_limited = exec.batch.limit_work(true);
            let attempted = self.attempt(exec).await;
            exec.batch.end_attempt(exec.services.coordinator.replica());
            exec.batch.limit_work(was_limited);
            exec.session.replies = replies;
            if attempted.is_ok() && !self.snapshot.has_unread_keys() {
                self.count(exec);
                if !replies.is_on() {
                    exec.output.truncate(start.output.output_bytes);
                }
                return attempted;
            }
            start.roll_back(exec);
            attempted?;
        }
        Err(ReadSnapshotError::NeedsLocks)
    }

    /// Runs all commands, even after one has used an unread key, so that one attempt finds many keys.
    async fn attempt(&mut self, exec: &mut ExecContext<'_>) -> Result<TxnOutcome, ReadSnapshotError> {
        self.lookups = LookupCounts::default();
        self.errors.clear();
        self.txn.scripts.begin_attempt();
        self.txn.scripts.speculates = true;
        exec.batch.set_time(self.snapshot.time(exec.services.coordinator.replica()));
        if watch::has_changed(exec, &mut self.snapshot, self.txn.watched) {
            return Ok(TxnOutcome::WatchChanged);
        }
        let mut yield_at = Instant::now() + TIME_SLICE;
        for (index, command) in self.txn.commands.iter().enumerate() {
            if Instant::now() >= yield_at {
                yield_now().await;
                yield_at = Instant::now() + TIME_SLICE;
            }
            let start = Savepoint::new(exec);
            self.snapshot.begin_command();
            self.run_command(exec, index)?;
            let mut fetches = 0;
            while self.snapshot.has_missing_chunks() {
                if fetches == MAX_FETCHES {
                    return Err(ReadSnapshotError::NeedsLocks);
                }
                fetches += 1;
                start.roll_back(exec);
                Box::pin(self.snapshot.fetch_chunks(exec.batch)).await?;
                self.run_command(exec, index)?;
            }
            if !command.is_script() {
                self.lookups += exec.batch.lookups(start.operations, exec.batch.done());
                if exec.output.get(start.output.output_bytes) == Some(&b'-') {
                    self.errors.push((start.output.output_bytes, command.resolved));
                }
            } else if !self.snapshot.has_unread_keys() {
                self.counted_until = self.counted_until.max(index + 1);
            }
        }
        Ok(TxnOutcome::Done)
    }

    /// Succeeds too if the command has lacked keys or chunks, and has to run again.
    fn run_command(&mut self, exec: &mut ExecContext<'_>, index: usize) -> Result<(), ReadSnapshotError> {
        let commands = &self.txn.commands[index..=index];
        let is_first_run = index >= self.counted_until && !self.snapshot.has_unread_keys();
        let is_counted = exec.is_counted && commands[0].is_script() && is_first_run;
        // With other random numbers, each run would need other chunks.
        exec.batch.begin_attempt(self.txn.scripts.seed().wrapping_add((index as u64) << 32));
        let ExecContext { session, services, batch, output, .. } = exec;
        let isolated = &mut ExecContext { session, services, batch, output, is_isolated: true, is_counted };
        self.txn.scripts.set_time_left(SCRIPT_TIME);
        isolated.session.txn_error = None;
        let result = local::run_commands(isolated, &self.txn, commands, &mut self.snapshot);
        isolated.session.txn_error = None;
        self.snapshot.check()?;
        match result {
            Ok(_) => Ok(()),
            Err(Abort::MissingKeys(_)) if self.snapshot.is_speculative() => Ok(()),
            Err(Abort::Long | Abort::Refused(_)) => Err(ReadSnapshotError::TooLarge),
            Err(_) => Err(ReadSnapshotError::NeedsLocks),
        }
    }

    fn count(&self, exec: &mut ExecContext<'_>) {
        if exec.is_counted {
            exec.services.stats.count_lookups(self.lookups);
        }
        self.errors.iter().for_each(|(offset, command)| exec.count_error(*offset, Some(*command)));
    }
}

/// What commands that only read can change.
struct Savepoint {
    output: OutputMark,
    operations: usize,
    settings: SessionSettings,
}

impl Savepoint {
    fn new(exec: &ExecContext<'_>) -> Savepoint {
        Savepoint { output: OutputMark::new(exec), operations: exec.batch.len(), settings: exec.session.settings() }
    }

    fn roll_back(&self, exec: &mut ExecContext<'_>) {
        self.output.roll_back(exec);
        exec.batch.discard_from(self.operations);
        exec.session.restore(self.settings);
    }
}
