//! The transaction runner: the one loop that attempts a transaction, rolls it back and retries it.
//!
//! Invariant: an aborted attempt leaves neither a reply nor a pub/sub message behind.
//! Invariant: an attempt in which a command has met an error that Redis would not give is never committed.
//! Invariant: only an attempt that has written nothing is retried. After [`Abort::Unknown`] the writes may still take effect,
//! so it is final.

use std::cell::Cell;
use std::collections::BTreeSet;

use annulus_base::types::PartitionId;
use annulus_kv::coordinator::{AttemptId, ConsistencyLevels, LockingTxn, LogRole, TxnLabel};
use annulus_kv::replica::Failure;
use annulus_kv::wire::ErrorReply;

use crate::command::{CommandError, CommandFlags};
use crate::server::pipeline::command::{ExecContext, ParsedCommand};
use crate::server::scripts::{ScriptContext, ScriptRuntime};
use crate::server::txn::cause::{FailureCause, OnFailure};
use crate::server::txn::keys::{OwnedKey, needs_whole_store};
use crate::server::txn::policy::{AfterAbort, RetryCounts};
use crate::server::txn::publish::ChannelLookup;
use crate::server::txn::{exclusive, keyless, local, locking};
use crate::session::{Flushes, Watched};

/// How a transaction is isolated and committed.
#[derive(Clone, Copy)]
pub(super) enum TxnScope {
    /// On a standalone node, under the locks of its keys.
    Local,
    /// On a standalone node, under the exclusive lock of the store.
    Exclusive,
    /// On any node of a cluster, as long as it uses no key.
    Keyless,
    /// On the leader of this transaction log, under locks on the keys' replicas. Without a log, the keys choose one.
    Locking(Option<PartitionId>),
}

impl TxnScope {
    /// The scope in which a standalone node starts `commands`.
    pub(super) fn standalone(commands: &[ParsedCommand<'_>]) -> Self {
        let waits = |part: &ParsedCommand<'_>| part.resolved.command.flags.has(CommandFlags::CHANGES_LIBRARIES);
        if commands.iter().any(|part| needs_whole_store(part) || waits(part)) {
            TxnScope::Exclusive
        } else {
            TxnScope::Local
        }
    }
}

/// How a transaction ended.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::server) enum TxnOutcome {
    /// The commands ran. Some of them may have replied with an error.
    Done,
    /// Every reply is the same error. In a cluster, it has certainly had no effect.
    Failed(FailureCause),
    /// Like `Failed`, by `SCRIPT KILL`.
    Killed,
    /// Every reply is the same error, but it may take effect.
    Unknown,
    /// A watched key has changed.
    WatchChanged,
    /// A watched key could not be read.
    WatchUnknown(CommandError),
    /// Another node has to run it.
    NotLeader,
    /// It has turned out to need this transaction log, which another node leads.
    Elsewhere(PartitionId),
    /// It would hold up the other transactions of this log, and has to run on the long one.
    TooLongFor(PartitionId),
}

impl TxnOutcome {
    /// Whether the output has one reply for each command. Otherwise it has none.
    pub(super) fn has_replies(&self) -> bool {
        matches!(self, TxnOutcome::Done | TxnOutcome::Failed(_) | TxnOutcome::Killed | TxnOutcome::Unknown)
    }
}

/// Why an attempt did not commit. `policy` decides what follows.
#[derive(Clone, Debug)]
pub(in crate::server) enum Abort {
    /// A script used these keys, which were not locked.
    MissingKeys(Vec<OwnedKey>),
    /// Chunks or numbers of subscribers had to be fetched, more keys had to be locked on their replicas, or the leader has changed.
    Restart,
    /// The values of the keys are too large to keep under locks.
    TooLarge,
    /// The units of a pipeline use such large values that they cost less one by one.
    CheaperApart,
    /// Key locks do not suffice: a script ran out of time or used a whole database, or a standalone node has to read chunks from disk.
    NeedsExclusive,
    /// A command would keep other clients waiting, and has to run on a thread of its own.
    Long,
    /// `SCRIPT KILL` stopped a script.
    Killed,
    /// A command has met an error that Redis would not give, such as a size limit.
    Refused(CommandError),
    /// The store or the cluster failed.
    Failure(Failure),
    /// The cluster failed, and may commit the attempt nonetheless.
    Unknown(Failure),
}

/// A transaction, with the state that its attempts share.
pub(super) struct Txn<'a> {
    pub(super) commands: &'a [ParsedCommand<'a>],
    pub(super) watched: &'a [Watched],
    /// See [`ClusterTxn::unit_starts`](crate::server::txn::route::ClusterTxn::unit_starts).
    pub(super) unit_starts: &'a [bool],
    /// Keys that scripts used without declaring them. Later attempts lock them too.
    pub(super) discovered: BTreeSet<OwnedKey>,
    pub(super) scripts: ScriptContext<'a>,
    /// The consistency levels of all its commands, in a cluster.
    pub(super) levels: ConsistencyLevels,
    pub(super) locking: Option<Box<LockingTxn>>,
    /// Set if another node has forwarded it and may look it up.
    pub(super) id: Option<AttemptId>,
    pub(super) role: LogRole,
    pub(super) label: TxnLabel,
    pub(super) on_failure: OnFailure,
    /// Whether it becomes long if it needs the `Exclusive` scope, so that only the writers of its keys wait.
    pub(super) avoids_store_lock: bool,
    /// Whether an attempt has ended in [`Abort::Long`].
    pub(super) is_long: bool,
    /// Whether it has been counted in `long_commands`.
    pub(super) has_used_thread: Cell<bool>,
}

impl<'a> Txn<'a> {
    pub(super) fn new(
        commands: &'a [ParsedCommand<'a>],
        watched: &'a [Watched],
        scripting: &'a ScriptRuntime,
    ) -> Txn<'a> {
        let discovered = BTreeSet::new();
        let scripts = ScriptContext::new(scripting);
        let levels = ConsistencyLevels::default();
        Txn {
            commands,
            watched,
            unit_starts: &[],
            discovered,
            scripts,
            levels,
            locking: None,
            id: None,
            role: LogRole::Only,
            label: TxnLabel::default(),
            on_failure: OnFailure::Reply,
            avoids_store_lock: false,
            is_long: false,
            has_used_thread: Cell::new(false),
        }
    }

    /// Whether an execution unit of a pipeline begins with `command`, which is an element of [`Txn::commands`].
    #[inline]
    pub(super) fn starts_unit(&self, command: &ParsedCommand<'_>) -> bool {
        !self.unit_starts.is_empty()
            && self.commands.element_offset(command).and_then(|index| self.unit_starts.get(index)) == Some(&true)
    }

    fn fail(&self, exec: &mut ExecContext<'_>, abort: &Abort, error: &CommandError) -> TxnOutcome {
        let outcome = match abort {
            Abort::Killed => TxnOutcome::Killed,
            Abort::Unknown(_) => TxnOutcome::Unknown,
            _ => {
                return exec.fail_without_effect(self.commands, error, FailureCause::of_abort(abort), self.on_failure);
            }
        };
        exec.fail_all(self.commands, error);
        outcome
    }

    /// Runs the transaction, starting in `scope`, and appends its replies to the output.
    pub(super) async fn run(&mut self, stage: &mut ExecContext<'_>, mut scope: TxnScope) -> TxnOutcome {
        let start = OutputMark::new(stage);
        let settings = stage.session.settings();
        let mut retries = RetryCounts::default();
        stage.session.txn_error = None;
        stage.session.remote_subscribers = None;
        let mut channels = ChannelLookup::new(stage, self.commands);
        loop {
            let limits = scope.limits();
            if retries.is_first_attempt() || limits.script_time_is_per_attempt {
                self.scripts.set_time_left(limits.script_time);
            }
            self.scripts.begin_attempt();
            stage.batch.begin_attempt(self.scripts.seed());
            stage.batch.clear_missing_txn_memory();
            self.scripts.speculates = retries.should_speculate(&limits);
            let was_limited = stage.batch.limit_txn_work(!self.is_long);
            // Boxing keeps the rarer scopes out of every connection's future.
            let attempted = match scope {
                TxnScope::Local => local::attempt(stage, self).await,
                TxnScope::Exclusive => Box::pin(exclusive::attempt(stage, self)).await,
                TxnScope::Keyless => Box::pin(keyless::attempt(stage, self, &mut channels)).await,
                TxnScope::Locking(log) => Box::pin(locking::attempt(stage, self, log, &mut channels)).await,
            };
            self.is_long |= matches!(attempted, Err(Abort::Long));
            stage.batch.limit_work(was_limited);
            stage.batch.end_attempt(stage.services.coordinator.replica());
            let error = stage.session.txn_error.take();
            if matches!(attempted, Ok(TxnOutcome::Done)) {
                debug_assert!(error.is_none(), "a transaction has committed although one of its commands was refused");
            } else {
                channels.add_attempt(stage);
                start.roll_back(stage);
                stage.batch.traces().roll_back();
                match attempted {
                    Err(Abort::Unknown(_)) => stage.session.flushes.mark_uncertain(),
                    _ => stage.session.flushes = Flushes::default(),
                }
            }
            let abort = match attempted {
                Ok(outcome) => return outcome,
                Err(abort) => abort,
            };
            stage.session.restore(settings);
            if matches!(abort, Abort::Refused(_)) && Box::pin(stage.await_missing_memory()).await {
                continue;
            }
            match retries.recover(scope, &abort) {
                AfterAbort::Retry => {}
                AfterAbort::RetryExclusive => {
                    scope = TxnScope::Exclusive;
                    self.is_long |= self.avoids_store_lock;
                }
                AfterAbort::RetryLocking => (scope, retries) = (TxnScope::Locking(None), RetryCounts::default()),
                AfterAbort::Fail(error) => {
                    stage.session.levels.end_next();
                    return self.fail(stage, &abort, &error);
                }
            }
            if let Abort::MissingKeys(keys) = abort {
                self.discovered.extend(keys);
            }
        }
    }
}

/// The end of the replies, values, messages, denials, trace and script keys before an attempt.
pub(super) struct OutputMark {
    pub(super) output_bytes: usize,
    arena_bytes: usize,
    deferred_bytes: usize,
    denials: usize,
    trace_bytes: usize,
    script_keys: usize,
}

impl OutputMark {
    pub(super) fn new(exec: &ExecContext<'_>) -> OutputMark {
        OutputMark {
            output_bytes: exec.output.len(),
            arena_bytes: exec.batch.arena_bytes(),
            deferred_bytes: exec.batch.deferred_bytes(),
            denials: exec.session.script_denials.len(),
            trace_bytes: exec.session.script_trace.as_ref().map_or(0, |trace| trace.as_bytes().len()),
            script_keys: exec.session.script_keys.as_ref().map_or(0, |keys| keys.len()),
        }
    }

    pub(super) fn roll_back(&self, exec: &mut ExecContext<'_>) {
        exec.output.truncate(self.output_bytes);
        // Nothing accounts for its values while the transaction waits for memory.
        exec.batch.truncate_arena(self.arena_bytes);
        exec.batch.truncate_deferred(self.deferred_bytes);
        exec.session.script_denials.truncate(self.denials);
        exec.session.script_trace.iter_mut().for_each(|trace| trace.truncate(self.trace_bytes));
        exec.session.script_keys.iter_mut().for_each(|keys| keys.truncate(self.script_keys));
    }
}

impl ExecContext<'_> {
    /// Returns whether the aborted attempt has lacked memory, and has got it now.
    async fn await_missing_memory(&mut self) -> bool {
        if !self.batch.lacks_txn_memory() {
            return false;
        }
        self.output.shrink_to_fit();
        self.batch.await_txn_memory(self.services.coordinator.client_memory()).await.is_ok()
    }

    /// Aborts the attempt if a command has met an error that Redis would not give. Call it only if the attempt has had all its data.
    #[inline]
    pub(super) fn check_not_refused(&self) -> Result<(), Abort> {
        match &self.session.txn_error {
            Some(error) => Err(Abort::Refused(CommandError(ErrorReply::clone(error)))),
            None => Ok(()),
        }
    }

    /// Like [`ExecContext::fail_all`]. The errors are counted only if the client sees them.
    pub(super) fn fail_without_effect(
        &mut self,
        commands: &[ParsedCommand<'_>],
        error: &CommandError,
        cause: FailureCause,
        on_failure: OnFailure,
    ) -> TxnOutcome {
        let was_counted = self.is_counted;
        self.is_counted &= on_failure.replies(cause);
        self.fail_all(commands, error);
        self.is_counted = was_counted;
        TxnOutcome::Failed(cause)
    }

    /// Replies to each of `commands` with `error`.
    pub(super) fn fail_all(&mut self, commands: &[ParsedCommand<'_>], error: &CommandError) {
        commands.iter().for_each(|command| self.refuse(command, error));
    }
}
