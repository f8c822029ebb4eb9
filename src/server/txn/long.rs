//! Long commands. A command whose operation exceeds the work limit (`kv/replica/large/long.rs`) has had no effect. It runs
//! again as a transaction, on a thread of its own, and locks only its keys, so that other clients are served meanwhile.
//!
//! | node | locks | data |
//! | --- | --- | --- |
//! | standalone | the `Exclusive` scope, narrowed to its keys | staged writes |
//! | in a cluster | the `Locking` scope, in a batch of its own | the executor's overlay |

use std::slice;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use annulus_kv::coordinator::{ConsistencyLevels, TxnTurn};
use annulus_kv::thresholds::Threshold;
use annulus_model::quorum::ConsistencyLevel;
use parking_lot::Mutex;

use crate::command::{CommandFlags, CommandRole, OwnedArgs};
use crate::server::connection::Reactor;
use crate::server::forward::is_single_key;
use crate::server::pipeline::command::{ExecContext, NO_LIMIT, ParsedCommand};
use crate::server::txn::keys::touches_keys;
use crate::server::txn::policy::MAX_TXN_REPLY_BYTES;
use crate::server::txn::route::{ClusterTxn, TxnKind};
use crate::server::txn::runner::{Abort, Txn, TxnScope};
use crate::session::Session;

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
        if !is_weak {
            self.run_on_executor(stage, cluster, locking).await;
        } else if is_single_key(part.resolved.command, part.args.count()) {
            self.read_on_replica(stage, part).await;
        } else {
            stage.run(part, NO_LIMIT).await;
        }
    }

    /// Runs a read of one key without locks, on a replica of the key: no other node can read the chunks of a collection.
    async fn read_on_replica(&self, stage: &mut ExecContext<'_>, part: &ParsedCommand<'_>) {
        let Some(run) = stage.begin(part, NO_LIMIT) else { return };
        let coordinator = &self.services.coordinator;
        let epoch = coordinator.epoch();
        match coordinator.route(stage.batch, part.args.buffer(), run.operations()) {
            Some(members) => _ = self.forward_planned(stage, part, run, members, epoch).await,
            None => stage.resume(run, part, NO_LIMIT).await,
        }
    }
}

impl Txn<'_> {
    /// How many of the first commands of `rest` run together on another thread. Scripts have their own way to do that.
    pub(super) fn commands_for_thread(&self, rest: &[ParsedCommand<'_>]) -> usize {
        let needs_thread = |part: &ParsedCommand<'_>| !part.is_script() && touches_keys(part);
        // Other commands without keys may need the reactor.
        let may_join =
            |part: &ParsedCommand<'_>| matches!(part.resolved.command.role, CommandRole::Select | CommandRole::Publish);
        if !self.is_long || !rest.first().is_some_and(needs_thread) {
            return 0;
        }
        rest.iter().take_while(|part| needs_thread(part) || may_join(part)).count()
    }
}

impl ExecContext<'_> {
    /// Aborts the attempt if `next`, which is about to run, is long before its first operation.
    #[inline]
    pub(super) fn check_short_input(&self, next: &ParsedCommand<'_>) -> Result<(), Abort> {
        let decodes_much = || {
            next.resolved.command.role == CommandRole::Restore
                && next.args.get(3).len() > Threshold::ShortValueBytes.get()
        };
        if self.batch.limits_work() && decodes_much() { Err(Abort::Long) } else { Ok(()) }
    }

    /// Aborts the attempt if one of its operations was long.
    #[inline]
    pub(super) fn check_short_operations(&self) -> Result<(), Abort> {
        if self.batch.has_long_operation() { Err(Abort::Long) } else { Ok(()) }
    }

    /// Runs commands on a thread of their own: on `turn` if there is one, else under the exclusive lock that the batch owns.
    /// The thread takes over the session, the batch and the output meanwhile.
    pub(super) async fn run_on_thread(
        &mut self,
        parts: &[ParsedCommand<'_>],
        txn: &Txn<'_>,
        turn: &mut Option<TxnTurn>,
    ) -> Result<(), Abort> {
        let (services, is_counted) = (Arc::clone(txn.scripts.services()), self.is_counted);
        if !txn.has_used_thread.replace(true) {
            services.long_commands.fetch_add(1, Ordering::Relaxed);
        }
        let commands: Vec<(_, OwnedArgs, bool)> =
            parts.iter().map(|part| (part.resolved, part.args.iter().collect(), txn.starts_unit(part))).collect();
        let stand_in = Session::new(Arc::clone(&self.session.client), self.session.trust, self.session.levels);
        let (session, batch) = (std::mem::replace(self.session, stand_in), std::mem::take(self.batch));
        // Shared, so that it is not lost with the job if the thread cannot be started.
        let state = Arc::new(Mutex::new(Some((session, batch, std::mem::take(self.output), turn.take()))));
        let lent = Arc::clone(&state);
        let job = move || {
            let mut lent = lent.lock();
            let Some((session, batch, output, turn)) = &mut *lent else { return };
            let mut stage = ExecContext { session, services: &services, batch, output, is_isolated: true, is_counted };
            for (resolved, args, starts_unit) in &commands {
                if let Some(turn) = turn.as_mut().filter(|_| *starts_unit) {
                    stage.batch.begin_unit(turn);
                }
                let (part, arena) =
                    (ParsedCommand { resolved: *resolved, args: args.args() }, stage.batch.arena_bytes());
                match turn {
                    Some(turn) => stage.run_locked(turn, &part, MAX_TXN_REPLY_BYTES),
                    None => stage.run_exclusively(&part, MAX_TXN_REPLY_BYTES),
                }
                stage.batch.truncate_arena(arena);
            }
        };
        let ran = self.services.coordinator.run_on_own_thread("long-command", job).await;
        (*self.session, *self.batch, *self.output, *turn) =
            state.lock().take().expect("only this task takes the state");
        ran.map_err(Abort::Failure)
    }
}
