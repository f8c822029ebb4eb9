//! Chooses the node and the scope for a transaction in a cluster.
//!
//! | keys | node | scope |
//! | --- | --- | --- |
//! | none yet, as in a script that declares none | the client's | `Keyless`, until it uses a key |
//! | all in one partition | that partition's leader | `Locking` |
//! | of several partitions, on a busy node of a larger cluster | the leader of an auxiliary log | `Locking` |
//! | any others, or whole databases | the leader of the global log | `Locking` |
//!
//! A transaction that turns out to need more moves down the table, and a long one moves to the long log of its row. A forwarded one goes
//! back to its client's node for that.

use std::slice;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_base::types::PartitionId;
use annulus_kv::coordinator::{AcceptedAttempt, Cluster, ConsistencyLevels, ForwardRetry, LogRole};
use annulus_kv::replica::{Failure, GLOBAL_LOG};
use annulus_model::quorum::ConsistencyLevel;
use tokio::time::Instant;

use crate::command::{CommandError, CommandFlags, CommandGroup};
use crate::server::buffer_pool::ForwardRoute;
use crate::server::connection::Reactor;
use crate::server::forward::{Step, follow_leader};
use crate::server::pipeline::command::{ExecContext, NO_LIMIT, ParsedCommand};
use crate::server::scripts::ScriptRuntime;
use crate::server::txn::cause::{FailureCause, OnFailure};
use crate::server::txn::keys::{keys_by_command, needs_whole_store, txn_keys};
use crate::server::txn::log_route::LogRoute;
use crate::server::txn::read_only::is_read_only;
use crate::server::txn::runner::{Txn, TxnOutcome, TxnScope};
use crate::session::Watched;

/// How long an executor may hang before the origin looks its attempt up. That deposes the executor, so the time doubles with each lost
/// attempt, in case the transaction itself keeps its executor from answering.
const HANG_TIMEOUT: Duration = Duration::from_millis(300);
/// Further lost attempts do not extend the request timeout.
const MAX_LOST_ATTEMPTS: u32 = 4;

/// What a client has sent. The numbers are part of the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TxnKind {
    /// One command, or commands of a pipeline that cannot be grouped again.
    Command = 0,
    Exec = 1,
    /// Consecutive commands of a pipeline.
    Pipeline = 2,
}

/// Where a transaction comes from.
#[derive(Clone, Copy)]
pub(super) enum TxnSource {
    OwnClient,
    Peer(AcceptedAttempt),
}

/// Commands that run as one transaction in a cluster.
#[derive(Clone, Copy)]
pub(super) struct ClusterTxn<'a> {
    pub(super) commands: &'a [ParsedCommand<'a>],
    pub(super) watched: &'a [Watched],
    pub(super) levels: ConsistencyLevels,
    pub(super) kind: TxnKind,
    /// For each command of a pipeline, whether it begins an execution unit: a `MULTI` block, or a command outside one. Empty
    /// if all commands are one unit.
    pub(super) unit_starts: &'a [bool],
    /// What follows a failure, unless it is a pipeline that can be split.
    pub(super) on_lone_failure: OnFailure,
    /// That of its current attempt.
    pub(super) role: LogRole,
}

impl<'a> ClusterTxn<'a> {
    pub(super) fn new(commands: &'a [ParsedCommand<'a>], kind: TxnKind, levels: ConsistencyLevels) -> ClusterTxn<'a> {
        ClusterTxn {
            commands,
            watched: &[],
            levels,
            kind,
            unit_starts: &[],
            on_lone_failure: OnFailure::Reply,
            role: LogRole::Only,
        }
    }

    /// The state for attempts on this node.
    pub(super) fn begin(self, scripting: &'a ScriptRuntime) -> Txn<'a> {
        Txn { unit_starts: self.unit_starts, ..Txn::new(self.commands, self.watched, scripting) }
    }

    /// Runs the transaction on this node, which is to lead `log`. One without declared keys has no log yet.
    pub(super) async fn run_here(
        self,
        exec: &mut ExecContext<'_>,
        scripting: &'a ScriptRuntime,
        log: Option<PartitionId>,
        source: TxnSource,
    ) -> TxnOutcome {
        let is_keyless = log.is_none() && !self.commands.iter().any(needs_whole_store);
        let mut txn = self.begin(scripting);
        txn.levels = self.levels;
        txn.role = self.role;
        (txn.id, txn.label.client) = match source {
            TxnSource::OwnClient => {
                (None, exec.services.coordinator.cluster().map(|it| (it.me(), exec.session.client.id.0)))
            }
            TxnSource::Peer(attempt) => (Some(attempt.id), Some(attempt.client)),
        };
        txn.label.name = match (self.kind, self.commands) {
            (TxnKind::Exec, _) => "exec",
            (_, [only]) => only.resolved.command.name,
            _ => "a pipeline",
        };
        txn.on_failure = self.on_failure();
        txn.run(exec, if is_keyless { TxnScope::Keyless } else { TxnScope::Locking(log) }).await
    }

    pub(super) fn on_failure(self) -> OnFailure {
        match self.kind {
            TxnKind::Pipeline if self.commands.len() > 1 => OnFailure::Split,
            _ => self.on_lone_failure,
        }
    }

    /// Replies to each command with `error`. None has had an effect.
    pub(super) fn refuse(self, exec: &mut ExecContext<'_>, error: &CommandError, cause: FailureCause) -> TxnOutcome {
        exec.fail_without_effect(self.commands, error, cause, self.on_failure())
    }

    pub(super) fn fail(self, exec: &mut ExecContext<'_>, failure: &Failure) -> TxnOutcome {
        self.refuse(exec, &CommandError::from(failure), FailureCause::of_failure(failure))
    }
}

impl ExecContext<'_> {
    /// Replies to an invalid command, so that it costs no round trip. Returns whether the command still has to run.
    pub(super) fn validate(&mut self, command: &ParsedCommand<'_>) -> bool {
        let first = self.batch.len();
        let is_valid = self.begin(command, NO_LIMIT).is_some();
        if is_valid {
            self.batch.discard_from(first);
        }
        is_valid
    }
}

impl Reactor {
    /// Runs consecutive commands of a pipeline as one transaction.
    pub(in crate::server) async fn run_pipelined(
        &self,
        exec: &mut ExecContext<'_>,
        commands: &[ParsedCommand<'_>],
        unit_starts: &[bool],
        on_failure: OnFailure,
    ) -> TxnOutcome {
        let kind = if on_failure == OnFailure::Reply { TxnKind::Command } else { TxnKind::Pipeline };
        let mut txn = ClusterTxn {
            unit_starts,
            on_lone_failure: if on_failure == OnFailure::Split { OnFailure::Reply } else { on_failure },
            ..ClusterTxn::new(commands, kind, exec.session_levels())
        };
        if commands.iter().all(|command| command.resolved.command.flags.has(CommandFlags::READONLY)) {
            txn.levels.write = ConsistencyLevel::Quorum;
        }
        match self.services.coordinator.cluster() {
            Some(cluster) => self.run_in_cluster(exec, cluster, txn).await,
            None => txn.fail(exec, &Failure::Stopping),
        }
    }

    /// Runs a transaction without locks if it only reads, and otherwise on its executor.
    pub(super) async fn run_in_cluster(
        &self,
        exec: &mut ExecContext<'_>,
        cluster: &Cluster,
        txn: ClusterTxn<'_>,
    ) -> TxnOutcome {
        let database = exec.session.database;
        let read = if is_read_only(txn) { Box::pin(exec.run_read_only(txn, &self.scripting)).await } else { None };
        let threshold_ms = self.services.admin.tunables().busy_reply_ms.load(Ordering::Relaxed);
        let outcome = match read {
            Some(outcome) => outcome,
            None if threshold_ms > 0 && txn.commands.iter().any(is_keyless_script) => tokio::select! {
                biased;
                outcome = Box::pin(self.run_on_executor(exec, cluster, txn)) => outcome,
                never = Box::pin(self.services.shared_scripts.watch_call(cluster, threshold_ms)) => match never {},
            },
            None => Box::pin(self.run_on_executor(exec, cluster, txn)).await,
        };
        if let Some(receipt) = exec.batch.receipt() {
            receipt.attribute_keys(&keys_by_command(database, txn.commands));
        }
        outcome
    }

    /// Runs a transaction on the leader of its log, exactly once.
    pub(super) async fn run_on_executor(
        &self,
        exec: &mut ExecContext<'_>,
        cluster: &Cluster,
        txn: ClusterTxn<'_>,
    ) -> TxnOutcome {
        let coordinator = &self.services.coordinator;
        let database = exec.session.database;
        let keys = txn_keys(database, txn.commands, txn.watched);
        let Some(txns) = coordinator.transactions() else { return TxnOutcome::NotLeader };
        let mut logs = LogRoute::new(txns, txn.commands, &keys);
        let mut lost_attempts = 0;
        let attempt = async || {
            let epoch = coordinator.epoch();
            let begun = Instant::now();
            let log = logs.next_log();
            let txn = ClusterTxn { role: logs.role(), ..txn };
            let remote = log.map(|log| (log, txns.log_leaders(log)));
            let outcome = match remote.filter(|(_, members)| members.first() != Some(&cluster.me())) {
                None => Some(txn.run_here(exec, &self.scripting, log, TxnSource::OwnClient).await),
                Some((log, members)) => {
                    let hang_timeout = HANG_TIMEOUT * 2_u32.pow(lost_attempts);
                    let repeat = ForwardRetry::IfUnsentWhileAlive { hang_timeout };
                    let route = ForwardRoute { members, epoch, levels: txn.levels, repeat, database };
                    let is_log_of_keys = logs.is_chosen_by_keys() && log != GLOBAL_LOG;
                    let key = keys.first().filter(|(of, _)| *of == database && is_log_of_keys);
                    self.forward_txn(exec, txn, log, &route, key.map(|(_, key)| *key)).await
                }
            };
            if matches!(outcome, None | Some(TxnOutcome::NotLeader)) {
                logs.stop_spreading();
            }
            // A leader that was replaced while the attempt waited for its keys has not refused it for all that time.
            let is_lost = outcome.is_none()
                || matches!(outcome, Some(TxnOutcome::NotLeader)) && begun.elapsed() >= cluster.options().timeout;
            match outcome {
                _ if is_lost && lost_attempts < MAX_LOST_ATTEMPTS => {
                    lost_attempts += 1;
                    Step::Restart
                }
                Some(TxnOutcome::Elsewhere(next)) if log != Some(next) => {
                    logs.move_to(next);
                    Step::Restart
                }
                Some(TxnOutcome::TooLongFor(log)) => {
                    logs.move_to_long_log(log);
                    Step::Restart
                }
                None | Some(TxnOutcome::Elsewhere(_) | TxnOutcome::NotLeader) => Step::Retry,
                Some(outcome) => Step::Done(outcome),
            }
        };
        let outcome = follow_leader(coordinator, attempt).await;
        outcome.unwrap_or_else(|| txn.fail(exec, &Failure::NotFirst))
    }

    /// Runs one command as a transaction, unless it is a read that needs no locks.
    pub(super) async fn run_command_in_cluster(
        &self,
        stage: &mut ExecContext<'_>,
        cluster: &Cluster,
        part: &ParsedCommand<'_>,
    ) {
        let flags = part.resolved.command.flags;
        let mut levels = stage.session_levels();
        if flags.has(CommandFlags::READONLY) && !part.is_script() {
            let is_weak = matches!(levels.read, ConsistencyLevel::One | ConsistencyLevel::LocalOne);
            let is_plain_read = !needs_whole_store(part) && part.resolved.command.key_indexes(part.args).count() < 2;
            // A blocking XREAD goes on to wait for entries after the ids that it has found on this node.
            let blocks = flags.has(CommandFlags::BLOCKING) && part.resolved.command.blocking_spec(part.args).is_some();
            if (is_weak || is_plain_read) && part.resolved.command.group == CommandGroup::Json {
                return Box::pin(stage.read_documents(part)).await;
            }
            if (is_weak || is_plain_read || blocks) && stage.try_read_here(part).await {
                return;
            }
            if part.resolved.command.is_single_stream_read(part.args) {
                return self.read_on_replica(stage, part).await;
            }
            levels.write = ConsistencyLevel::Quorum;
        }
        if !stage.validate(part) {
            return;
        }
        let txn = ClusterTxn::new(slice::from_ref(part), TxnKind::Command, levels);
        self.run_in_cluster(stage, cluster, txn).await;
        // The ids of an XREAD could be those of an attempt that was rolled back.
        stage.batch.phase_state().bytes.clear();
    }
}

fn is_keyless_script(command: &ParsedCommand<'_>) -> bool {
    command.is_script() && command.resolved.command.key_indexes(command.args).next().is_none()
}
