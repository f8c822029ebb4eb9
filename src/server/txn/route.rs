//! Chooses the node and the scope for a transaction in a cluster, and forwards it there.
//!
//! | keys | node | scope |
//! | --- | --- | --- |
//! | none yet, as in a script that declares none | the client's | `Slot`, until it uses a key |
//! | one | the key's leader | `Slot`: it is an update like INCR. With VSET, VDEL or PUBLISH, `Locking` |
//! | several in one partition | that partition's leader | `Locking` |
//! | any others, or whole databases | the leader of the global log | `Locking` |
//!
//! A transaction that turns out to need more moves down the table. A forwarded one goes back to its client's node for that, unless
//! it can stay where it is.

use std::slice;
use std::time::Duration;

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
use crate::server::txn::keys::{
    KeyRef, is_single_slot, keys_by_command, log_of, needs_whole_store, txn_keys, uses_databases,
};
use crate::server::txn::publish::is_publish;
use crate::server::txn::runner::{Txn, TxnOutcome, TxnScope};
use crate::server::txn::script::is_cached;
use crate::session::Watched;

/// The delay before a transaction is routed again during a change of leader.
const REROUTE_DELAY: Duration = Duration::from_millis(5);

/// The commands of an `EXEC` that run under its locks, or one command.
#[derive(Clone, Copy)]
pub(super) struct ClusterTxn<'a> {
    pub(super) commands: &'a [ParsedCommand<'a>],
    pub(super) watched: &'a [Watched],
    pub(super) levels: ConsistencyLevels,
    pub(super) routing: Routing,
}

impl<'a> ClusterTxn<'a> {
    /// The log for its declared `keys`, or `None` if it has none.
    pub(super) fn log(self, coordinator: &Coordinator, keys: &[KeyRef<'_>]) -> Option<PartitionId> {
        if self.routing.is_global { Some(GLOBAL_LOG) } else { log_of(coordinator, keys) }
    }

    /// Runs the transaction on this node, which is to lead its log.
    pub(super) async fn run_here(self, exec: &mut ExecContext<'_>, scripting: &'a ScriptRuntime) -> TxnOutcome {
        let scope = self.first_scope(exec);
        self.to_txn(scripting).run(exec, scope).await
    }

    fn first_scope(self, exec: &ExecContext<'_>) -> TxnScope {
        let keys = txn_keys(exec.session.database, self.commands, self.watched);
        let needs_locking =
            |command: &ParsedCommand<'_>| needs_whole_store(command) || !keys.is_empty() && is_publish(command);
        if self.routing.is_global {
            TxnScope::Locking(Some(GLOBAL_LOG))
        } else if keys.iter().all(|key| *key == keys[0]) && !self.commands.iter().any(needs_locking) {
            TxnScope::Slot
        } else {
            TxnScope::Locking(log_of(&exec.services.coordinator, &keys))
        }
    }

    fn to_txn(self, scripting: &'a ScriptRuntime) -> Txn<'a> {
        let mut txn = Txn::new(self.commands, self.watched, scripting);
        txn.levels = self.levels;
        txn
    }
}

impl ExecContext<'_> {
    /// Runs one command as a transaction on this node. A node of the previous release has forwarded it as it is, and cannot take it
    /// to another log.
    pub(in crate::server) async fn run_as_leader(&mut self, command: &ParsedCommand<'_>, scripting: &ScriptRuntime) {
        let commands = slice::from_ref(command);
        let routed = ClusterTxn { commands, watched: &[], levels: self.session_levels(), routing: Routing::COMMAND };
        if !self.validate(command) {
            return;
        }
        let timeout = self.services.coordinator.cluster().map_or(Duration::ZERO, |cluster| cluster.options().timeout);
        let deadline = Instant::now() + timeout;
        let scope = match is_single_slot(self.session.database, command.resolved.command, command.args) {
            true => routed.first_scope(self),
            false => TxnScope::Locking(None),
        };
        loop {
            match routed.to_txn(scripting).run(self, scope).await {
                // The global log may only have locked one of the keys for a moment.
                TxnOutcome::Elsewhere(_) if Instant::now() + REROUTE_DELAY < deadline => sleep(REROUTE_DELAY).await,
                TxnOutcome::Elsewhere(_) | TxnOutcome::NotLeader => {
                    return self.refuse(command, &CommandError::from(&Failure::NotFirst));
                }
                _ => return,
            }
        }
    }

    /// Replies to an invalid command, so that it costs no round trip. Returns whether the command still has to run.
    fn validate(&mut self, command: &ParsedCommand<'_>) -> bool {
        let first = self.batch.len();
        let is_valid = self.begin(command, NO_LIMIT).is_some();
        if is_valid {
            self.batch.discard_from(first);
        }
        is_valid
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
                TxnOutcome::Elsewhere(_) | TxnOutcome::NotLeader if Instant::now() < deadline => {
                    sleep(REROUTE_DELAY).await;
                }
                TxnOutcome::Elsewhere(_) | TxnOutcome::NotLeader => {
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
        let receipt = stage.batch.receipt().cloned();
        // The leader usually has the script too, and those of job queues have tens of kilobytes.
        let mut omits_source = !txn.routing.is_exec
            && txn.commands.iter().all(|part| is_cached(part, &self.services.scripts) == Some(true));
        let mut replied = loop {
            let encoded = match omits_source {
                true => encode_exec(txn.commands.iter().map(|part| part.args), txn.watched, txn.routing, key),
                false => self.encode_with_sources(txn.commands, txn.watched, txn.routing, key),
            };
            match self.forward_one(target, stage.session, encoded.args(), receipt.as_deref()).await {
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
            if is_weak || is_plain_read || blocks {
                return stage.run(part, NO_LIMIT).await;
            }
            levels.write = ConsistencyLevel::Quorum;
        }
        if !stage.validate(part) {
            return;
        }
        let txn = ClusterTxn { commands: slice::from_ref(part), watched: &[], levels, routing: Routing::COMMAND };
        self.run_on_executor(stage, cluster, txn).await;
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
