//! Long commands. A command whose operation exceeds the work limit (`kv/replica/large/long.rs`) has had no effect. It runs
//! again as a transaction, on a thread of its own, and locks only its keys, so that other clients are served meanwhile.
//!
//! | node | locks | data |
//! | --- | --- | --- |
//! | standalone | the `Exclusive` scope, narrowed to its keys | staged writes |
//! | in a cluster | the `Locking` scope, in a batch of its own on the long log | the executor's overlay |

use std::slice;

use annulus_kv::coordinator::ConsistencyLevels;
use annulus_kv::thresholds::Threshold;
use annulus_model::quorum::ConsistencyLevel;

use crate::command::{CommandFlags, CommandGroup, CommandRole, payload};
use crate::server::connection::Reactor;
use crate::server::forward::is_single_key;
use crate::server::pipeline::command::{ExecContext, NO_LIMIT, ParsedCommand};
use crate::server::txn::route::{ClusterTxn, TxnKind};
use crate::server::txn::runner::{Abort, Txn, TxnScope};

impl Reactor {
    /// Runs a command that is not atomic by its flags and has turned out to be long, at its `levels`.
    pub(in crate::server) async fn run_long_command(
        &self,
        stage: &mut ExecContext<'_>,
        part: &ParsedCommand<'_>,
        mut levels: ConsistencyLevels,
    ) {
        let commands = slice::from_ref(part);
        let mut txn = Txn::new(commands, &[], &self.scripting);
        txn.is_long = true;
        let Some(cluster) = self.services.coordinator.cluster() else {
            txn.run(stage, TxnScope::Exclusive).await;
            return;
        };
        let is_read = part.resolved.command.flags.has(CommandFlags::READONLY);
        if is_read {
            levels.write = ConsistencyLevel::Quorum;
        }
        // Locks need a majority, which a read at these levels must not depend on.
        let is_weak = is_read && matches!(levels.read, ConsistencyLevel::One | ConsistencyLevel::LocalOne);
        let locking = ClusterTxn::new(commands, TxnKind::Command, levels);
        if is_weak && part.resolved.command.group == CommandGroup::Json {
            stage.read_documents_on_thread(part).await;
        } else if is_weak && is_single_key(part.resolved.command, part.args.count()) {
            self.read_on_replica(stage, part).await;
        } else if !is_weak || !stage.try_read_here(part).await {
            // It may wait for all long commands before it, and the transaction reserves its own memory.
            stage.batch.release_read_memory();
            self.run_on_executor(stage, cluster, locking).await;
        }
    }

    /// Runs a read of one key without locks, on a replica of the key: no other node can read the chunks of a collection.
    pub(super) async fn read_on_replica(&self, stage: &mut ExecContext<'_>, part: &ParsedCommand<'_>) {
        let Some(run) = stage.begin(part, NO_LIMIT) else { return };
        let coordinator = &self.services.coordinator;
        let epoch = coordinator.epoch();
        match coordinator.route(stage.batch, part.args.buffer(), run.operations()) {
            Some(members) => _ = self.forward_planned(stage, part, run, members, epoch).await,
            None => stage.resume(run, part, NO_LIMIT).await,
        }
    }
}

impl ExecContext<'_> {
    /// Aborts the attempt if `next`, which is about to run, is long before its first operation.
    #[inline]
    pub(super) fn check_short_input(&self, next: &ParsedCommand<'_>) -> Result<(), Abort> {
        let decodes_much = || {
            next.resolved.command.role == CommandRole::Restore
                && payload::decoding_cost(next.args.get(3)) > Threshold::ShortValueBytes.get()
        };
        if self.batch.limits_work() && decodes_much() { Err(Abort::Long) } else { Ok(()) }
    }

    /// Aborts the attempt if one of its operations was long.
    #[inline]
    pub(super) fn check_short_operations(&self) -> Result<(), Abort> {
        if self.batch.has_long_operation() { Err(Abort::Long) } else { Ok(()) }
    }
}
