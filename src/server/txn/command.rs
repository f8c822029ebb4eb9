//! Chooses the node and the scope for one atomic command (MSETNX, RENAME, COPY, RESTORE, BITOP, LMOVE, LMPOP, EVAL).
//!
//! In a cluster it is a transaction like any other (`route.rs`). The rest of this file serves commands that could not lock their keys,
//! and those that a starting node of the previous release forwards as they are. If the keys share a slot, its leader tries to lock
//! them. Otherwise other commands may come between the steps:
//!
//! - RENAME runs on the leader of its source, where other updates of the source wait for it;
//! - a command that writes a key only if it is absent runs on the leader of that key;
//! - a script, or a command that changes two keys which belong together (LMOVE, SMOVE), is refused;
//! - a command that pops from the first non-empty key (LMPOP) tries one key after the other.

use std::slice;

use annulus_base::types::{Epoch, NodeNumber};
use annulus_kv::coordinator::{ForwardRetry, ForwardedReply};
use annulus_kv::replica::Fingerprint;
use annulus_kv::wire::CommandVerdict;

use crate::command::{CommandError, CommandFlags, OwnedArgs};
use crate::server::buffer_pool::ForwardRoute;
use crate::server::connection::Reactor;
use crate::server::pipeline::command::{ExecContext, NO_LIMIT, ParsedCommand, RunningCommand};
use crate::server::pipeline::receipts::record_forward;
use crate::server::scripts::ScriptRuntime;
use crate::server::txn::keys::{is_single_slot, routing_key};
use crate::server::txn::policy::COMMAND_TOO_LARGE;
use crate::server::txn::route::must_be_atomic;
use crate::server::txn::runner::{Txn, TxnScope};
use crate::server::txn::script::for_forwarding;

impl Reactor {
    /// Runs one atomic command and writes its reply.
    pub(in crate::server) async fn run_atomic_command(
        &self,
        stage: &mut ExecContext<'_>,
        part: &ParsedCommand<'_>,
    ) -> CommandVerdict {
        if !self.services.coordinator.is_standalone() {
            return Box::pin(self.run_in_cluster(stage, part)).await;
        }
        let (before, commands) = (stage.output.len(), slice::from_ref(part));
        Txn::new(commands, &[], &self.scripting).run(stage, TxnScope::standalone(commands)).await;
        CommandVerdict::from_reply(stage.output.get(before..).unwrap_or_default())
    }

    /// [`Reactor::run_atomic_command`] on a member of a cluster.
    pub(in crate::server) async fn run_in_cluster(
        &self,
        stage: &mut ExecContext<'_>,
        part: &ParsedCommand<'_>,
    ) -> CommandVerdict {
        let before = stage.output.len();
        let verdict = self.route_command(stage, part).await;
        verdict.unwrap_or_else(|| CommandVerdict::from_reply(stage.output.get(before..).unwrap_or_default()))
    }

    /// Runs the command here or forwards it. Returns no verdict if the reply has to supply it.
    async fn route_command(&self, stage: &mut ExecContext<'_>, part: &ParsedCommand<'_>) -> Option<CommandVerdict> {
        if let Some(cluster) = self.services.coordinator.cluster()
            && self.run_command_on_executor(stage, cluster, part).await
        {
            return None;
        }
        let (coordinator, command, database) =
            (&self.services.coordinator, part.resolved.command, stage.session.database);
        let key = routing_key(database, command, part.args);
        if must_be_atomic(part) && (key.is_none() || !is_single_slot(database, command, part.args)) {
            stage.refuse(part, &COMMAND_TOO_LARGE);
            return None;
        }
        if command.flags.has(CommandFlags::FIRST_NON_EMPTY) && !is_single_slot(database, command, part.args) {
            return Some(self.run_key_by_key(stage, part).await);
        }
        let only_reads = command.flags.has(CommandFlags::READONLY) && !part.is_script();
        let (Some(key), Some(cluster)) = (key.filter(|_| !only_reads), coordinator.cluster()) else {
            stage.run(part, NO_LIMIT).await;
            return None;
        };
        let (epoch, candidates) = (coordinator.epoch(), coordinator.leader_candidates(key));
        if candidates.first() == Some(&cluster.me()) {
            stage.run_as_leader(part, &self.scripting).await;
            return None;
        }
        let run = stage.begin(part, NO_LIMIT)?;
        let with_source = part.is_script().then(|| for_forwarding(part, &self.services).ok()).flatten();
        let part = &ParsedCommand { args: with_source.as_ref().map_or(part.args, OwnedArgs::args), ..*part };
        Some(self.forward_planned(stage, part, run, candidates, epoch, None).await)
    }

    /// Forwards a command that was planned here to one of `candidates`, which were chosen in `epoch`, and writes its reply. If its key
    /// no longer has the `expected` fingerprint, returns `Changed` and writes no reply.
    pub(in crate::server) async fn forward_planned(
        &self,
        stage: &mut ExecContext<'_>,
        part: &ParsedCommand<'_>,
        run: RunningCommand,
        candidates: Vec<NodeNumber>,
        epoch: Epoch,
        expected: Option<Fingerprint>,
    ) -> CommandVerdict {
        let first = run.operations().start;
        let (levels, database) = (stage.batch.levels(first), stage.session.database);
        stage.batch.discard_from(first);
        let target = ForwardRoute { members: candidates, epoch, levels, repeat: ForwardRetry::IfUnsent, database };
        let (before, receipt) = (stage.output.len(), stage.batch.receipt().cloned());
        if let Some(receipt) = &receipt {
            record_forward(receipt, part, &target);
        }
        let verdict = match self.forward_one(&target, stage.session, part.args, expected, receipt.as_deref()).await {
            Ok(ForwardedReply { verdict: CommandVerdict::Changed, .. }) if expected.is_some() => {
                return CommandVerdict::Changed;
            }
            Ok(reply) => {
                stage.session.record_executor(reply.node);
                stage.output.extend_from_slice(&reply.bytes);
                reply.verdict
            }
            Err(failure) => {
                stage.reply().error(&*CommandError::from(&failure).0);
                CommandVerdict::from_reply(&stage.output[before..])
            }
        };
        stage.end(before, Some(part.resolved));
        verdict
    }
}

impl ExecContext<'_> {
    /// Runs an atomic command that was routed to this node, by itself or by another one.
    pub(in crate::server) async fn run_as_leader(&mut self, part: &ParsedCommand<'_>, scripting: &ScriptRuntime) {
        let may_lock = must_be_atomic(part) || is_single_slot(self.session.database, part.resolved.command, part.args);
        if !may_lock || !self.run_command_here(part, scripting).await {
            self.run_unlocked(part).await;
        }
    }

    /// Runs a command step by step, without locks. If it removes its source key, other updates of that key wait meanwhile.
    async fn run_unlocked(&mut self, part: &ParsedCommand<'_>) {
        let (command, services) = (part.resolved.command, self.services);
        let source = routing_key(self.session.database, command, part.args)
            .filter(|_| command.flags.has(CommandFlags::MOVES_KEY));
        let _reservation = match source {
            Some((database, key)) => Some(services.coordinator.reserve(database, key).await),
            None => None,
        };
        self.run(part, NO_LIMIT).await;
    }
}
