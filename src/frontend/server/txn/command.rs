//! Chooses the node and the scope for one atomic command (MSETNX, RENAME, COPY, RESTORE, BITOP, LMOVE, LMPOP, EVAL).
//!
//! In a cluster it is a transaction like any other (`route.rs`). A blocking pop from one key can also be an update, which
//! is cheaper, but loses its element if the leader fails.

use std::ops::Range;
use std::slice;

use annulus_base::types::{Epoch, NodeNumber};
use annulus_kv::coordinator::{Cluster, ExecMode, ForwardRetry};
use annulus_kv::replica::Failure;
use annulus_kv::wire::CommandVerdict;

use crate::command::CommandError;
use crate::server::buffer_pool::ForwardRoute;
use crate::server::connection::Reactor;
use crate::server::pipeline::command::{ExecContext, NO_LIMIT, ParsedCommand, RunningCommand};
use crate::server::pipeline::group::has_independent_keys;
use crate::server::pipeline::receipts::record_forward;
use crate::server::txn::cause::{FailureCause, OnFailure};
use crate::server::txn::route::{ClusterTxn, TxnKind};
use crate::server::txn::runner::{Txn, TxnOutcome, TxnScope};

impl Reactor {
    /// Runs one atomic command and writes its reply.
    pub(in crate::server) async fn run_atomic_command(
        &self,
        stage: &mut ExecContext<'_>,
        part: &ParsedCommand<'_>,
    ) -> CommandVerdict {
        let before = stage.output.len();
        if let Some(cluster) = self.services.coordinator.cluster() {
            if !part.resolved.command.is_single_pop(part.args) {
                Box::pin(self.run_command_in_cluster(stage, cluster, part)).await;
            } else if !Box::pin(self.try_pop_as_txn(stage, cluster, part)).await {
                return Box::pin(self.run_single_pop(stage, part)).await;
            }
        } else {
            let commands = slice::from_ref(part);
            Txn::new(commands, &[], &self.scripting).run(stage, TxnScope::standalone(commands)).await;
        }
        stage.verdict_at(before)
    }

    /// Runs MGET, DEL, SINTER or the like as a transaction on a standalone node. Returns `false`, without effect or reply,
    /// if it exceeds a limit that running it in parts avoids.
    pub(in crate::server) async fn run_multi_key_command(
        &self,
        stage: &mut ExecContext<'_>,
        part: &ParsedCommand<'_>,
    ) -> bool {
        let before = stage.output.len();
        let mut txn = Txn::new(slice::from_ref(part), &[], &self.scripting);
        txn.on_failure = OnFailure::Split;
        txn.avoids_store_lock = true;
        let TxnOutcome::Failed(cause) = txn.run(stage, TxnScope::Local).await else { return true };
        if cause == FailureCause::TooLarge && has_independent_keys(part) {
            self.services.stats.count_command_in_parts();
            stage.output.truncate(before);
            return false;
        }
        // The client sees the error after all, so it is counted.
        stage.end(before, Some(part.resolved));
        true
    }

    /// Runs a blocking pop from one key exactly once. Returns `false`, without effect or reply, if it has to be an update instead.
    async fn try_pop_as_txn(&self, exec: &mut ExecContext<'_>, cluster: &Cluster, command: &ParsedCommand<'_>) -> bool {
        let levels = exec.session_levels();
        if !levels.write.is_global_quorum() {
            return false;
        }
        let before = exec.output.len();
        let first = exec.batch.len();
        let session_levels = exec.session.levels;
        if !exec.validate(command) {
            return true;
        }
        let mut txn = ClusterTxn::new(slice::from_ref(command), TxnKind::Command, levels);
        txn.on_lone_failure = OnFailure::RunWithoutTxn;
        match self.run_in_cluster(exec, cluster, txn).await {
            TxnOutcome::Failed(cause) if !txn.on_failure().replies(cause) => {
                exec.output.truncate(before);
                exec.batch.discard_from(first);
                exec.session.levels = session_levels;
                false
            }
            _ => true,
        }
    }

    /// Runs a blocking pop from one key on that key's leader, without a transaction log.
    async fn run_single_pop(&self, exec: &mut ExecContext<'_>, command: &ParsedCommand<'_>) -> CommandVerdict {
        let coordinator = &self.services.coordinator;
        let before = exec.output.len();
        let Some(mut run) = exec.begin(command, NO_LIMIT) else { return CommandVerdict::Failed };
        let Range { start, end } = run.operations();
        if coordinator.route(exec.batch, command.args.buffer(), start..end).is_none() {
            exec.batch.allow_rerouting();
            let was_limited = exec.batch.limit_work(false);
            coordinator.execute(ExecMode::Each, exec.batch, command.args.buffer(), end).await;
            exec.batch.limit_work(was_limited);
            if !matches!(exec.batch.failure(start, end), Some(Failure::NotFirst)) {
                _ = exec.step(&mut run, command.args);
                let verdict = exec.verdict_at(before);
                exec.end(before, Some(command.resolved));
                return verdict;
            }
        }
        let epoch = coordinator.epoch();
        let leaders = coordinator.leader_candidates(exec.session.database, command.args.get(1));
        self.forward_planned(exec, command, run, leaders, epoch).await
    }

    /// Forwards a command that was planned here to one of `candidates`, which were chosen in `epoch`, and writes its reply.
    pub(in crate::server) async fn forward_planned(
        &self,
        stage: &mut ExecContext<'_>,
        part: &ParsedCommand<'_>,
        run: RunningCommand,
        candidates: Vec<NodeNumber>,
        epoch: Epoch,
    ) -> CommandVerdict {
        let first = run.operations().start;
        let levels = stage.batch.levels(first);
        let database = stage.session.database;
        stage.batch.discard_from(first);
        let target = ForwardRoute { members: candidates, epoch, levels, repeat: ForwardRetry::IfUnsent, database };
        let before = stage.output.len();
        let receipt = stage.batch.receipt().cloned();
        if let Some(receipt) = &receipt {
            record_forward(receipt, part, &target);
        }
        let verdict = match self.forward_one(&target, stage.session, part.args, receipt.as_deref()).await {
            Ok(reply) => {
                stage.session.record_executor(reply.node);
                stage.write_forwarded(&reply, &reply.bytes);
                reply.verdict
            }
            Err(failure) => {
                stage.write_error(&CommandError::from(&failure));
                stage.verdict_at(before)
            }
        };
        stage.end(before, Some(part.resolved));
        verdict
    }
}
