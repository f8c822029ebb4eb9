//! Runs consecutive commands of a transaction on a thread of their own: its scripts, and all commands on keys if it is long.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use annulus_kv::coordinator::{TxnTurn, TxnView as _};
use parking_lot::Mutex;

use crate::command::{CommandRole, OwnedArgs, ResolvedCommand};
use crate::server::pipeline::command::{ExecContext, ParsedCommand};
use crate::server::scripts::{ScriptCall, ScriptThread};
use crate::server::txn::keys::touches_keys;
use crate::server::txn::policy::MAX_TXN_REPLY_BYTES;
use crate::server::txn::runner::{Abort, Txn};
use crate::session::Session;

/// A command with owned copies of all that it needs.
struct ThreadCommand {
    resolved: ResolvedCommand,
    args: OwnedArgs,
    starts_unit: bool,
    call: Option<ScriptCall>,
}

impl Txn<'_> {
    /// How many of the first commands of `rest` run together on another thread.
    pub(super) fn commands_for_thread(&self, rest: &[ParsedCommand<'_>]) -> usize {
        let needs_thread = |command: &ParsedCommand<'_>| command.is_script() || self.is_long && touches_keys(command);
        // Other commands without keys may need the reactor.
        let may_join = |command: &&ParsedCommand<'_>| {
            command.is_script()
                || touches_keys(command)
                || matches!(command.resolved.command.role, CommandRole::Select | CommandRole::Publish)
        };
        if !rest.first().is_some_and(needs_thread) {
            return 0;
        }
        let count = rest.iter().take_while(may_join).count();
        rest[..count].iter().rposition(needs_thread).map_or(0, |last| last + 1)
    }
}

impl ExecContext<'_> {
    /// Runs commands on a thread of their own: on `turn` if there is one, else under the exclusive lock that the batch owns.
    /// The thread takes over the session, the batch and the output meanwhile.
    pub(super) async fn run_on_thread(
        &mut self,
        parts: &[ParsedCommand<'_>],
        txn: &Txn<'_>,
        turn: &mut Option<TxnTurn>,
    ) -> Result<(), Abort> {
        let services = Arc::clone(txn.scripts.services());
        let is_counted = self.is_counted;
        if txn.is_long && !txn.has_used_thread.replace(true) {
            services.long_commands.fetch_add(1, Ordering::Relaxed);
        }
        let commands = Vec::from_iter(parts.iter().map(|part| ThreadCommand {
            resolved: part.resolved,
            args: part.args.iter().collect(),
            starts_unit: txn.starts_unit(part),
            call: part.is_script().then(|| txn.scripts.next_call(part)),
        }));
        let scripts = txn.scripts.new_thread();
        if let Some(call) = commands.first().and_then(|first| first.call.as_ref()) {
            scripts.begin(&parts[0], call);
        }
        let name = if parts.iter().any(ParsedCommand::is_script) { "script" } else { "long-command" };
        let was_limited = self.batch.limit_work(false);
        let stand_in = Session::new(Arc::clone(&self.session.client), self.session.trust, self.session.levels);
        let session = std::mem::replace(self.session, stand_in);
        let batch = std::mem::take(self.batch);
        // Shared, so that it is not lost with the job if the thread cannot be started.
        let state = Arc::new(Mutex::new(Some((session, batch, std::mem::take(self.output), turn.take()))));
        let lent = Arc::clone(&state);
        let thread = Arc::clone(&scripts);
        let job = move || {
            let mut lent = lent.lock();
            let Some((session, batch, output, turn)) = &mut *lent else { return Ok(()) };
            let mut exec = ExecContext { session, services: &services, batch, output, is_isolated: true, is_counted };
            exec.batch.allow_builds(true);
            let result = exec.run_thread_commands(&commands, &thread, turn);
            exec.batch.allow_builds(false);
            result
        };
        let ran = scripts.supervise(self.services.coordinator.io().run_on_own_thread(name, job)).await;
        (*self.session, *self.batch, *self.output, *turn) =
            state.lock().take().expect("only this task takes the state");
        self.batch.limit_txn_work(was_limited);
        ran.map_err(Abort::Failure)?
    }

    fn run_thread_commands(
        &mut self,
        commands: &[ThreadCommand],
        scripts: &ScriptThread,
        turn: &mut Option<TxnTurn>,
    ) -> Result<(), Abort> {
        let runtime = scripts.runtime();
        for ThreadCommand { resolved, args, starts_unit, call } in commands {
            if *starts_unit && let Some(turn) = turn.as_mut() {
                self.batch.begin_unit(turn);
            }
            let command = ParsedCommand { resolved: *resolved, args: args.args() };
            let arena = self.batch.arena_bytes();
            match (call, turn.as_mut()) {
                (Some(call), turn) => match scripts.run(&runtime, self, turn, &command, call) {
                    // The later commands go on to find their keys too.
                    Ok(()) | Err(Abort::MissingKeys(_)) => {}
                    Err(abort) => return Err(abort),
                },
                (None, Some(turn)) => self.run_locked(turn, &command, MAX_TXN_REPLY_BYTES),
                (None, None) => self.run_exclusively(&command, MAX_TXN_REPLY_BYTES),
            }
            if !turn.as_ref().is_some_and(TxnTurn::is_speculative) {
                self.check_not_refused()?;
            }
            self.batch.truncate_arena(arena);
        }
        Ok(())
    }
}
