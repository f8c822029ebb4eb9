//! Chooses the node and the scope for a transaction in a cluster, and forwards it there.
//!
//! | keys | node | scope |
//! | --- | --- | --- |
//! | none yet, as in a script that declares none | the client's | `Slot`, until it uses a key |
//! | one | the key's leader | `Slot`: it is an update like INCR |
//! | several in one partition | that partition's leader | `Locking` |
//! | any others, or whole databases | the leader of the global log | `Locking` |
//!
//! A transaction that turns out to need more moves down the table. A forwarded one goes back to its client's node for that, unless
//! it can stay where it is.

use std::slice;

use annulus_base::types::{Database, PartitionId};
use annulus_kv::coordinator::{Cluster, ConsistencyLevels, Coordinator, ForwardRetry};
use annulus_kv::replica::{Failure, GLOBAL_LOG};
use annulus_kv::wire::CommandVerdict;
use annulus_model::quorum::ConsistencyLevel;
use tokio::time::{Instant, sleep};

use crate::command::{CommandError, CommandFlags};
use crate::server::buffer_pool::ForwardRoute;
use crate::server::connection::Reactor;
use crate::server::pipeline::command::{ExecContext, NO_LIMIT, ParsedCommand};
use crate::server::scripts::ScriptRuntime;
use crate::server::txn::encode::{Routing, encode_exec};
use crate::server::txn::exec::REROUTE_DELAY;
use crate::server::txn::keys::{KeyRef, keys_by_command, log_of, needs_whole_store, txn_keys, uses_databases};
use crate::server::txn::runner::{Txn, TxnOutcome, TxnScope};
use crate::server::txn::script::is_cached;
use crate::server::txn::slot::SlotTxn;
use crate::session::Watched;

/// The commands of an `EXEC` that run under its locks, or one command.
#[derive(Clone, Copy)]
pub(super) struct ClusterTxn<'a> {
    pub(super) commands: &'a [ParsedCommand<'a>],
    pub(super) watched: &'a [Watched],
    pub(super) levels: ConsistencyLevels,
    pub(super) routing: Routing,
}

impl ClusterTxn<'_> {
    /// The log for its declared `keys`, or `None` if it has none.
    pub(super) fn log(self, coordinator: &Coordinator, keys: &[KeyRef<'_>]) -> Option<PartitionId> {
        if self.routing.is_global { Some(GLOBAL_LOG) } else { log_of(coordinator, keys) }
    }

    /// Runs the transaction on this node, which is to lead its log.
    pub(super) async fn run_here(self, stage: &mut ExecContext<'_>, scripting: &ScriptRuntime) -> TxnOutcome {
        let keys = txn_keys(stage.session.database, self.commands, self.watched);
        let scope = if self.routing.is_global {
            TxnScope::Locking(Some(GLOBAL_LOG))
        } else if keys.iter().all(|key| *key == keys[0]) && !self.commands.iter().any(needs_whole_store) {
            TxnScope::Slot(SlotTxn::OneKey)
        } else {
            TxnScope::Locking(log_of(&stage.services.coordinator, &keys))
        };
        let must_be_atomic =
            |part: &ParsedCommand<'_>| part.is_script() || part.resolved.command.flags.has(CommandFlags::ONE_SLOT);
        let mut txn = Txn::new(self.commands, self.watched, scripting);
        txn.may_run_sequentially = self.routing.is_exec || !self.commands.iter().any(must_be_atomic);
        txn.levels = self.levels;
        txn.run(stage, scope).await
    }
}

impl Reactor {
    /// Runs a transaction on the leader of its log, and follows changes of leader until the request times out.
    pub(super) async fn run_on_executor(
        &self,
        stage: &mut ExecContext<'_>,
        cluster: &Cluster,
        mut txn: ClusterTxn<'_>,
    ) -> TxnOutcome {
        let (coordinator, database) = (&self.services.coordinator, stage.session.database);
        let keys = txn_keys(database, txn.commands, txn.watched);
        txn.routing.is_global = txn.commands.iter().any(uses_databases);
        let mut log = txn.log(coordinator, &keys);
        let mut deadline = Instant::now() + cluster.options().timeout;
        loop {
            let (epoch, members) = (coordinator.epoch(), log.map(|log| coordinator.partition_leaders(log)));
            let outcome = match members.filter(|members| members.first() != Some(&cluster.me())) {
                None => txn.run_here(stage, &self.scripting).await,
                Some(members) => {
                    let repeat = ForwardRetry::IfUnsentWhileAlive;
                    let target = ForwardRoute { members, epoch, levels: txn.levels, repeat, database };
                    self.forward_txn(stage, txn, &target, routing_key(coordinator, (database, log), &keys)).await
                }
            };
            match outcome {
                TxnOutcome::Elsewhere(next) if log != Some(next) || next == GLOBAL_LOG && !txn.routing.is_global => {
                    (log, txn.routing.is_global) = (Some(next), next == GLOBAL_LOG);
                    deadline = Instant::now() + cluster.options().timeout;
                }
                TxnOutcome::Elsewhere(_) | TxnOutcome::NotLeader(_) if Instant::now() < deadline => {
                    sleep(REROUTE_DELAY).await;
                }
                TxnOutcome::Elsewhere(_) | TxnOutcome::NotLeader(_) => {
                    return stage.fail_all(txn.commands, &CommandError::from(&Failure::NotFirst));
                }
                outcome => {
                    if let Some(receipt) = stage.batch.receipt() {
                        receipt.attribute_keys(&keys_by_command(database, txn.commands));
                    }
                    return outcome;
                }
            }
        }
    }

    async fn forward_txn(
        &self,
        stage: &mut ExecContext<'_>,
        txn: ClusterTxn<'_>,
        target: &ForwardRoute,
        key: Option<&[u8]>,
    ) -> TxnOutcome {
        let (route, receipt) = ((Some(txn.routing), key), stage.batch.receipt().cloned());
        // The leader usually has the script too, and those of job queues have tens of kilobytes.
        let mut omits_source = !txn.routing.is_exec
            && txn.commands.iter().all(|part| is_cached(part, &self.services.scripts) == Some(true));
        let mut replied = loop {
            let encoded = match omits_source {
                true => encode_exec(txn.commands.iter().map(|part| part.args), txn.watched, route),
                false => self.encode_with_sources(txn.commands, txn.watched, route),
            };
            match self.forward_one(target, stage.session, encoded.args(), None, receipt.as_deref()).await {
                Ok(reply) if omits_source && reply.verdict == CommandVerdict::UnknownScript => omits_source = false,
                replied => break replied,
            }
        };
        match &mut replied {
            Ok(reply) => stage.detach_written_keys(reply),
            Err(Failure::NotFirst | Failure::Unavailable(_)) => {}
            Err(_) => stage.record_unanswered(txn),
        }
        stage.accept_replies(txn.commands, txn.levels, replied)
    }

    /// Runs one command as a transaction. Returns `false`, with nothing done, if it has to run without locks.
    pub(super) async fn run_command_on_executor(
        &self,
        stage: &mut ExecContext<'_>,
        cluster: &Cluster,
        part: &ParsedCommand<'_>,
    ) -> bool {
        let (flags, chosen, mut levels) = (part.resolved.command.flags, stage.session.levels, stage.session_levels());
        if flags.has(CommandFlags::READONLY) && !part.is_script() {
            let is_weak = matches!(levels.read, ConsistencyLevel::One | ConsistencyLevel::LocalOne);
            let is_plain_read = !needs_whole_store(part) && part.resolved.command.key_indexes(part.args).count() < 2;
            // A blocking XREAD goes on to wait for entries after the ids that it has found on this node.
            let blocks = flags.has(CommandFlags::BLOCKING) && part.resolved.command.blocking_spec(part.args).is_some();
            if is_weak || is_plain_read || blocks {
                return false;
            }
            levels.write = ConsistencyLevel::Quorum;
        }
        // An invalid command costs no round trip.
        let first = stage.batch.len();
        stage.is_isolated = true;
        let planned = stage.begin(part, NO_LIMIT);
        stage.is_isolated = false;
        if planned.is_none() {
            return true;
        }
        stage.batch.discard_from(first);
        let routing = Routing { is_exec: false, is_global: false };
        let txn = ClusterTxn { commands: slice::from_ref(part), watched: &[], levels, routing };
        let has_run = self.run_on_executor(stage, cluster, txn).await != TxnOutcome::NeedsSequential;
        if !has_run {
            stage.session.levels = chosen;
        }
        has_run
    }
}

/// A key that identifies the partition of `log` to the receiver of a command in `database`.
fn routing_key<'a>(
    coordinator: &Coordinator,
    (database, log): (Database, Option<PartitionId>),
    keys: &[KeyRef<'a>],
) -> Option<&'a [u8]> {
    let is_in_log =
        |(of, key): &&KeyRef<'_>| *of == database && Some(coordinator.replica().partition_of(*of, key)) == log;
    keys.first().filter(is_in_log).map(|(_, key)| *key)
}
