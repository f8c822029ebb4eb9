//! `EXEC`: chooses the node and the scope for the queued commands, and assembles the reply.
//!
//! In a cluster, only its commands on keys go to the node that runs the transaction (`split.rs`).
//!
//! Invariant: the commands on keys run as one transaction, or not at all.
//! Invariant: the keyless commands run only if the commands on keys took effect.

use std::collections::BTreeSet;

use annulus_kv::coordinator::{Cluster, ConsistencyLevels, ForwardedReply};
use annulus_kv::replica::{Failure, GLOBAL_LOG};
use annulus_kv::wire::CommandVerdict;
use annulus_resp::split_replies;

use crate::command::{CommandError, CommandFlags, OwnedArgs, resolve, resolve_in_txn};
use crate::server::connection::Reactor;
use crate::server::pipeline::command::{ExecContext, NO_LIMIT, ParsedCommand};
use crate::server::scripts::{NO_SCRIPT, ScriptRuntime};
use crate::server::txn::encode::{Routing, decode_exec, encode_exec};
use crate::server::txn::keys::{touches_keys, txn_keys, uses_databases};
use crate::server::txn::policy::COMMAND_TOO_LARGE;
use crate::server::txn::publish::ChannelLookup;
use crate::server::txn::route::ClusterTxn;
use crate::server::txn::runner::{Txn, TxnOutcome, TxnScope};
use crate::server::txn::script::{for_forwarding, inline_sources, is_cached};
use crate::server::txn::split::SplitExec;
use crate::server::txn::watch;
use crate::session::{CommandQueue, ReplyMode, SessionLevels, Watched};

/// The reply to an `EXEC` if a command was refused while it was queued.
const QUEUE_BROKEN: CommandError = CommandError::text("EXECABORT Transaction discarded because of previous errors.");

/// The reply to an `EXEC` whose client may rely on a key that is not watched.
const WATCH_FAILED: CommandError = CommandError::text(
    "EXECABORT Transaction discarded because of: an earlier WATCH has failed; the transaction was not executed",
);

/// At a weak level, an executor of the previous release does not say why it could not lock the keys.
const NOT_LOCKED: CommandError = CommandError::text(
    "UNAVAILABLE no majority of the replicas is reachable, or the keys are too large to process atomically; the command was not executed",
);

/// The reply to each command of a forwarded transaction if one of them is of a later release.
const UNKNOWN_TO_LEADER: &str =
    "ERR the node that has to run this transaction does not know one of its commands; upgrade all nodes";

impl Reactor {
    /// Runs `EXEC` and writes its reply.
    pub(super) async fn run_exec(&self, stage: &mut ExecContext<'_>, exec: &ParsedCommand<'_>) {
        let Some(queue) = stage.session.queue.take() else {
            return stage.refuse(exec, &CommandError::text("ERR EXEC without MULTI"));
        };
        let is_guarded = stage.session.watched.is_complete();
        let mut watched = stage.session.watched.take();
        if !watched.is_empty() && !self.services.coordinator.is_standalone() {
            Box::pin(watch::skip_harmless_flushes(&self.services.coordinator, &mut watched)).await;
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
        let txn = ClusterTxn { commands, watched, levels: stage.session_levels(), routing: Routing::EXEC };
        if commands.iter().all(uses_data) {
            return self.run_on_executor(stage, cluster, txn).await;
        }
        let mut split = match SplitExec::new(stage, commands).await {
            Ok(split) => split,
            Err(error) => return stage.fail_all(commands, &error),
        };
        let subscriptions = split.listen(&self.services.channels, stage.session);
        let txn = ClusterTxn { commands: &split.for_executor(), levels: split.levels(), ..txn };
        let before = stage.output.len();
        let settings = stage.session.settings();
        stage.session.replies = ReplyMode::default();
        stage.session.levels = SessionLevels::new(txn.levels.read, txn.levels.write);
        let outcome = self.run_on_executor(stage, cluster, txn).await;
        stage.session.restore(settings);
        if matches!(outcome, TxnOutcome::Done | TxnOutcome::Failed) {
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

    /// The first call of each script carries its source. A call whose source is unknown or invalid is sent as it is, and the leader
    /// reports the error.
    pub(super) fn encode_with_sources<'a>(
        &self,
        commands: &[ParsedCommand<'a>],
        watched: &[Watched],
        routing: Routing,
        key: Option<&[u8]>,
    ) -> OwnedArgs {
        let mut sent = BTreeSet::new();
        let eval = |part: &ParsedCommand<'a>| {
            let is_first_call = part.is_function() || part.is_script() && sent.insert(part.args.get(1));
            if is_first_call { for_forwarding(part, &self.services).ok() } else { None }
        };
        let evals: Vec<Option<OwnedArgs>> = commands.iter().map(eval).collect();
        let commands = commands.iter().zip(&evals).map(|(part, eval)| eval.as_ref().map_or(part.args, OwnedArgs::args));
        encode_exec(commands, watched, routing, key)
    }
}

impl ExecContext<'_> {
    /// The consistency levels of the connection. The batch has none until a queued command is planned.
    pub(super) fn session_levels(&self) -> ConsistencyLevels {
        ConsistencyLevels { read: self.session.levels.read().0, write: self.session.levels.write().0 }
    }

    /// Runs a transaction that another node has forwarded. Its replies are concatenated; there are none if it did not run.
    /// Returns `None` if this node cannot decode it or lead its log, so that the next replica has to.
    pub(in crate::server) async fn run_forwarded_exec(
        &mut self,
        (routing, encoded): (Option<Routing>, &[u8]),
        scripting: &ScriptRuntime,
    ) -> Option<CommandVerdict> {
        let (queue, watched) = decode_exec(encoded)?;
        self.session.in_exec = routing.is_none_or(|routing| routing.is_exec);
        let mut commands = queued_commands(&queue);
        if commands.len() < queue.count() {
            (0..queue.count()).for_each(|_| self.reply().error(UNKNOWN_TO_LEADER));
            return Some(CommandVerdict::Failed);
        }
        if !self.session.in_exec && commands.iter().any(|part| is_cached(part, &self.services.scripts) == Some(false)) {
            return Some(CommandVerdict::UnknownScript);
        }
        let evals = inline_sources(&commands, &self.services.scripts);
        for (part, eval) in commands.iter_mut().zip(&evals) {
            if let Some(args) = eval.as_ref().map(OwnedArgs::args) {
                *part = resolve(args).map_or(*part, |resolved| ParsedCommand { resolved, args });
            }
        }
        let (commands, watched, levels) = (&commands[..], &watched[..], self.session_levels());
        let outcome = match routing {
            Some(routing) => {
                let (txn, coordinator) =
                    (ClusterTxn { commands, watched, levels, routing }, &self.services.coordinator);
                if txn
                    .log(coordinator, &txn_keys(self.session.database, commands, watched))
                    .is_some_and(|log| !coordinator.may_lead(log))
                {
                    return None;
                }
                let outcome = txn.run_here(self, scripting).await;
                if matches!(outcome, TxnOutcome::Done | TxnOutcome::Failed) {
                    self.attach_written_keys();
                }
                outcome
            }
            // This sender understands neither the written keys nor a request for the global log.
            None => {
                match (ClusterTxn { commands, watched, levels, routing: Routing::EXEC }).run_here(self, scripting).await
                {
                    TxnOutcome::Elsewhere(_) => TxnOutcome::NotLeader,
                    outcome => outcome,
                }
            }
        };
        Some(match outcome {
            TxnOutcome::Elsewhere(_) => CommandVerdict::NeedsGlobalLog,
            TxnOutcome::Done => CommandVerdict::Done,
            TxnOutcome::Failed => CommandVerdict::Failed,
            TxnOutcome::WatchChanged | TxnOutcome::WatchUnknown(_) => CommandVerdict::Changed,
            TxnOutcome::NotLeader => CommandVerdict::NotLeader,
        })
    }

    /// Takes over the leader's answer to [`ExecContext::run_forwarded_exec`].
    pub(super) fn accept_replies(
        &mut self,
        commands: &[ParsedCommand<'_>],
        levels: ConsistencyLevels,
        replied: Result<ForwardedReply, Failure>,
    ) -> TxnOutcome {
        match replied {
            Ok(ForwardedReply { verdict: CommandVerdict::Changed, .. }) => TxnOutcome::WatchChanged,
            Ok(ForwardedReply { verdict: CommandVerdict::Sequential, .. }) => {
                self.fail_all(commands, &if levels.write.has_query() { COMMAND_TOO_LARGE } else { NOT_LOCKED })
            }
            Ok(ForwardedReply { verdict: CommandVerdict::NeedsGlobalLog, .. }) => TxnOutcome::Elsewhere(GLOBAL_LOG),
            Ok(ForwardedReply { verdict: CommandVerdict::UnknownScript, .. }) => self.fail_all(commands, &NO_SCRIPT),
            Ok(ForwardedReply { verdict: CommandVerdict::NotLeader, .. }) | Err(Failure::NotFirst) => {
                TxnOutcome::NotLeader
            }
            Ok(ForwardedReply { verdict, bytes, node }) => {
                commands.iter().zip(split_replies(&bytes)).for_each(|(part, reply)| self.append_reply(part, reply));
                if commands.iter().any(|part| !part.resolved.command.flags.has(CommandFlags::READONLY)) {
                    self.session.record_write(levels.write);
                    self.session.record_executor(node);
                }
                if verdict.is_error() { TxnOutcome::Failed } else { TxnOutcome::Done }
            }
            Err(failure) => self.fail_all(commands, &CommandError::from(&failure)),
        }
    }

    pub(super) fn append_reply(&mut self, part: &ParsedCommand<'_>, reply: &[u8]) {
        let before = self.output.len();
        self.output.extend_from_slice(reply);
        self.end(before, Some(part.resolved));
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
fn queued_commands(queue: &CommandQueue) -> Vec<ParsedCommand<'_>> {
    (0..queue.count())
        .filter_map(|index| {
            let args = queue.command(index);
            resolve_in_txn(args).ok().map(|resolved| ParsedCommand { resolved, args })
        })
        .collect()
}
