//! Chooses the node and the scope for one atomic command (MSETNX, RENAME, COPY, RESTORE, BITOP, LMOVE, LMPOP, EVAL).
//!
//! In a cluster it is a transaction like any other (`route.rs`).

use std::slice;

use annulus_base::types::{Epoch, NodeNumber};
use annulus_kv::coordinator::ForwardRetry;
use annulus_kv::wire::CommandVerdict;

use crate::command::CommandError;
use crate::server::buffer_pool::ForwardRoute;
use crate::server::connection::Reactor;
use crate::server::pipeline::command::{ExecContext, ParsedCommand, RunningCommand};
use crate::server::pipeline::receipts::record_forward;
use crate::server::txn::runner::{Txn, TxnScope};

impl Reactor {
    /// Runs one atomic command and writes its reply.
    pub(in crate::server) async fn run_atomic_command(
        &self,
        stage: &mut ExecContext<'_>,
        part: &ParsedCommand<'_>,
    ) -> CommandVerdict {
        let before = stage.output.len();
        if let Some(cluster) = self.services.coordinator.cluster() {
            Box::pin(self.run_command_in_cluster(stage, cluster, part)).await;
        } else {
            let commands = slice::from_ref(part);
            Txn::new(commands, &[], &self.scripting).run(stage, TxnScope::standalone(commands)).await;
        }
        CommandVerdict::from_reply(stage.output.get(before..).unwrap_or_default())
    }

    /// Forwards a read that was planned here to one of `candidates`, which were chosen in `epoch`, and writes its reply.
    pub(in crate::server) async fn forward_planned(
        &self,
        stage: &mut ExecContext<'_>,
        part: &ParsedCommand<'_>,
        run: RunningCommand,
        candidates: Vec<NodeNumber>,
        epoch: Epoch,
    ) -> CommandVerdict {
        let first = run.operations().start;
        let (levels, database) = (stage.batch.levels(first), stage.session.database);
        stage.batch.discard_from(first);
        let target = ForwardRoute { members: candidates, epoch, levels, repeat: ForwardRetry::IfUnsent, database };
        let (before, receipt) = (stage.output.len(), stage.batch.receipt().cloned());
        if let Some(receipt) = &receipt {
            record_forward(receipt, part, &target);
        }
        let verdict = match self.forward_one(&target, stage.session, part.args, receipt.as_deref()).await {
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
