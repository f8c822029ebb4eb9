//! `EXEC`: chooses the node and the scope for the queued commands, and assembles the reply.
//!
//! In a cluster, only its commands on keys go to the node that runs the transaction (`split.rs`).
//!
//! Invariant: the commands on keys run as one transaction, or not at all.
//! Invariant: the keyless commands run only if the commands on keys took effect.

use annulus_kv::coordinator::{Cluster, ConsistencyLevels};

use crate::command::{CommandError, resolve_in_txn};
use crate::server::connection::Reactor;
use crate::server::pipeline::command::{ExecContext, NO_LIMIT, ParsedCommand};
use crate::server::txn::cause::FailureCause;
use crate::server::txn::keys::{touches_keys, uses_databases};
use crate::server::txn::publish::ChannelLookup;
use crate::server::txn::route::{ClusterTxn, TxnKind};
use crate::server::txn::runner::{Txn, TxnOutcome, TxnScope};
use crate::server::txn::split::SplitExec;
use crate::server::txn::watch;
use crate::session::{CommandQueue, ReplyMode, SessionLevels, Watched};

/// The reply to an `EXEC` if a command was refused while it was queued.
const QUEUE_BROKEN: CommandError = CommandError::text("EXECABORT Transaction discarded because of previous errors.");

/// The reply to an `EXEC` whose client may rely on a key that is not watched.
const WATCH_FAILED: CommandError = CommandError::text(
    "EXECABORT Transaction discarded because of: an earlier WATCH has failed; the transaction was not executed",
);

impl Reactor {
    /// Runs `EXEC` and writes its reply.
    pub(super) async fn run_exec(&self, stage: &mut ExecContext<'_>, exec: &ParsedCommand<'_>) {
        let Some(queue) = stage.session.queue.take() else {
            return stage.refuse(exec, &CommandError::text("ERR EXEC without MULTI"));
        };
        let is_guarded = stage.session.watched.is_complete();
        let mut watched = stage.session.watched.take();
        if !watched.is_empty() && !self.services.coordinator.is_standalone() {
            Box::pin(watch::skip_harmless_flushes(&self.services.watches, &mut watched)).await;
        }
        stage.session.sync_txn_counts();
        stage.session.levels.begin_exec();
        stage.session.in_exec = true;
        match queue.aborted {
            true => stage.refuse(exec, &QUEUE_BROKEN),
            false if !is_guarded => stage.refuse(exec, &WATCH_FAILED),
            false => self.run_queue(stage, exec, &queue, &watched).await,
        }
        stage.session.levels.end_exec();
        stage.session.in_exec = false;
    }

    async fn run_queue(
        &self,
        stage: &mut ExecContext<'_>,
        exec: &ParsedCommand<'_>,
        queue: &CommandQueue,
        watched: &[Watched],
    ) {
        let mut commands = queued_commands(queue);
        let before = stage.output.len();
        stage.reply().array(queue.count());
        stage.end(before, Some(exec.resolved));
        stage.recheck_queue(&mut commands);
        let started = self.clock.monotonic();
        let outcome = match self.services.coordinator.cluster() {
            None => Txn::new(&commands, watched, &self.scripting).run(stage, TxnScope::standalone(&commands)).await,
            Some(cluster) => Box::pin(self.run_queue_in_cluster(stage, cluster, &commands, watched)).await,
        };
        match outcome {
            TxnOutcome::WatchChanged => {
                stage.output.truncate(before);
                stage.reply().null_array();
                return stage.end(before, Some(exec.resolved));
            }
            TxnOutcome::WatchUnknown(error) => {
                stage.output.truncate(before);
                return stage.refuse(exec, &error.as_exec_abort());
            }
            _ => {}
        }
        if self.services.monitors.is_active() {
            stage.feed_monitors(&commands);
        }
        let elapsed = self.clock.monotonic().saturating_sub(started);
        let share_ns = elapsed.as_nanos() as u64 / commands.len().max(1) as u64;
        self.services.stats.count_txn_commands(commands.iter().map(|part| part.resolved.index), share_ns);
    }

    /// Runs the commands on keys on their executor, then the others here.
    async fn run_queue_in_cluster(
        &self,
        stage: &mut ExecContext<'_>,
        cluster: &Cluster,
        commands: &[ParsedCommand<'_>],
        watched: &[Watched],
    ) -> TxnOutcome {
        let uses_data = |part: &ParsedCommand<'_>| touches_keys(part) || uses_databases(part);
        if !commands.iter().any(uses_data) {
            let outcome = stage.run_without_data(commands, watched).await;
            stage.publish_now(&self.services).await;
            return outcome;
        }
        let txn = ClusterTxn { watched, ..ClusterTxn::new(commands, TxnKind::Exec, stage.session_levels()) };
        if commands.iter().all(uses_data) {
            return self.run_in_cluster(stage, cluster, txn).await;
        }
        let mut split = match SplitExec::new(stage, commands).await {
            Ok(split) => split,
            Err(error) => return txn.refuse(stage, &error, FailureCause::Refused),
        };
        let subscriptions = split.listen(&self.services.channels, stage.session);
        let txn = ClusterTxn { commands: &split.for_executor(), levels: split.levels(), ..txn };
        let before = stage.output.len();
        let settings = stage.session.settings();
        stage.session.replies = ReplyMode::default();
        stage.session.levels = SessionLevels::new(txn.levels.read, txn.levels.write);
        let outcome = self.run_in_cluster(stage, cluster, txn).await;
        stage.session.restore(settings);
        if outcome.has_replies() {
            let replies = stage.output.split_off(before);
            split.finish(stage, &replies, outcome == TxnOutcome::Done).await;
        }
        match subscriptions {
            Some(subscriptions) if outcome == TxnOutcome::Done => subscriptions.commit(stage.session),
            Some(subscriptions) => subscriptions.roll_back(stage.session),
            None => {}
        }
        outcome
    }
}

impl ExecContext<'_> {
    /// The consistency levels of the connection. The batch has none until a queued command is planned.
    pub(super) fn session_levels(&self) -> ConsistencyLevels {
        ConsistencyLevels { read: self.session.levels.read().0, write: self.session.levels.write().0 }
    }

    /// Runs a transaction that has nothing to lock, because none of its commands uses a key.
    async fn run_without_data(&mut self, commands: &[ParsedCommand<'_>], watched: &[Watched]) -> TxnOutcome {
        if let Err(outcome) = watch::check(self, watched).await {
            return outcome;
        }
        ChannelLookup::new(self, commands).run(self).await;
        for command in commands {
            self.run(command, NO_LIMIT).await;
        }
        TxnOutcome::Done
    }
}

/// Omits commands that do not resolve. Only a queue from another node can have any.
pub(super) fn queued_commands(queue: &CommandQueue) -> Vec<ParsedCommand<'_>> {
    (0..queue.count())
        .filter_map(|index| {
            let args = queue.command(index);
            resolve_in_txn(args).ok().map(|resolved| ParsedCommand { resolved, args })
        })
        .collect()
}
