//! The `Sequential` scope: an `EXEC` in a cluster that cannot be atomic, for a reason listed in `docs/consistency.md`. The commands run
//! one after the other, each at its own consistency level and on its own coordinator.
//!
//! Invariant: the first command that writes a watched key does so only if that key is unchanged. Nothing runs after a command that
//! found a change.

use std::ops::ControlFlow;

use annulus_kv::wire::CommandVerdict;

use crate::command::{CommandError, CommandFlags};
use crate::server::connection::Reactor;
use crate::server::pipeline::command::{ExecContext, NO_LIMIT, ParsedCommand};
use crate::server::txn::runner::{Txn, TxnOutcome};
use crate::server::txn::watch;
use crate::session::Watched;

/// The reply to the remaining commands if a watched key changes after the first write.
const CHANGED_MIDWAY: CommandError =
    CommandError::text("EXECABORT a watched key has changed while the transaction ran; this command was not run");

pub(super) async fn attempt(stage: &mut ExecContext<'_>, txn: &Txn<'_>, reactor: &Reactor) -> TxnOutcome {
    if let Err(outcome) = watch::check(stage, txn.watched).await {
        return outcome;
    }
    let mut unwritten: Vec<&Watched> = txn.watched.iter().collect();
    let mut has_written = false;
    for (index, command) in txn.commands.iter().enumerate() {
        let arena = stage.batch.arena_bytes();
        let traced = stage.session.script_trace.as_ref().map(|trace| trace.as_bytes().len());
        let flow = run_command(stage, reactor, command, &mut unwritten).await;
        // MONITOR matches traces to scripts by position, so a script that has failed needs an empty one.
        if let Some(trace) = &mut stage.session.script_trace
            && command.is_script()
            && traced == Some(trace.as_bytes().len())
        {
            trace.begin_script();
        }
        stage.batch.truncate_arena(arena);
        if flow.is_break() {
            if !has_written {
                return TxnOutcome::WatchChanged;
            }
            // The earlier writes cannot be undone.
            txn.commands[index..].iter().for_each(|command| stage.refuse(command, &CHANGED_MIDWAY));
            break;
        }
        // PUBLISH can still be rolled back: its message is only buffered.
        let flags = command.resolved.command.flags;
        has_written |= !flags.has(CommandFlags::READONLY) && !flags.has(CommandFlags::PUBSUB);
    }
    TxnOutcome::Done
}

/// Runs one command on its coordinator. Breaks, without a reply, if it writes one of the `unwritten` watched keys and finds it changed.
async fn run_command(
    stage: &mut ExecContext<'_>,
    reactor: &Reactor,
    part: &ParsedCommand<'_>,
    unwritten: &mut Vec<&Watched>,
) -> ControlFlow<()> {
    let (command, args, database) = (part.resolved.command, part.args, stage.session.database);
    let (is_atomic, is_read_only) =
        (command.flags.has(CommandFlags::ATOMIC), command.flags.has(CommandFlags::READONLY));
    let mut keys = command.key_indexes(args);
    let key = match (keys.next(), keys.next()) {
        (Some(key), None) if !is_atomic && !is_read_only => args.get(key),
        _ => {
            if is_atomic {
                reactor.run_in_cluster(stage, part).await;
            } else {
                stage.run(part, NO_LIMIT).await;
            }
            if !is_read_only {
                // The transaction's own write must not count as a change later.
                let written: Vec<_> = command.key_indexes(args).map(|key| args.get(key)).collect();
                unwritten.retain(|watched| watched.database != database || !written.contains(&&*watched.key));
            }
            return ControlFlow::Continue(());
        }
    };
    let Some(run) = stage.begin(part, NO_LIMIT) else { return ControlFlow::Continue(()) };
    let is_this_key = |watched: &&Watched| watched.database == database && watched.key == key;
    // A command without operations writes no key.
    let position = unwritten.iter().position(is_this_key).filter(|_| !run.operations().is_empty());
    let expected = position.map(|index| unwritten.swap_remove(index).fingerprint);
    let coordinator = &reactor.services.coordinator;
    let epoch = coordinator.epoch();
    let candidates = match expected {
        Some(_) => Some(coordinator.leader_candidates((database, key))),
        None => coordinator.route(stage.batch, args.buffer(), run.operations()),
    };
    let Some(candidates) = candidates else {
        stage.resume(run, part, NO_LIMIT).await;
        return ControlFlow::Continue(());
    };
    match reactor.forward_planned(stage, part, run, candidates, epoch, expected).await {
        CommandVerdict::Changed => ControlFlow::Break(()),
        _ => ControlFlow::Continue(()),
    }
}
