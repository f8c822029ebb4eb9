//! The `Locking` scope: the leader of a transaction log locks the keys on their replicas, runs the commands on its copy of them, and
//! commits the writes through that log. The keys may be in any partitions, and scripts may run for any time.

use annulus_base::types::PartitionId;
use annulus_kv::coordinator::{
    LockError, LockingTxn, LogRole, Transactions, TurnEnd, TurnResult, TxnTurn, TxnView as _,
};
use annulus_kv::replica::{Failure, GLOBAL_LOG};
use annulus_kv::thresholds::Threshold;
use futures_util::FutureExt as _;

use crate::command::take_messages;
use crate::server::pipeline::command::{ExecContext, ParsedCommand};
use crate::server::txn::cause::OnFailure;
use crate::server::txn::keys::{reads_values, txn_keys};
use crate::server::txn::policy::MAX_TXN_REPLY_BYTES;
use crate::server::txn::publish::ChannelLookup;
use crate::server::txn::runner::{Abort, Txn, TxnOutcome, TxnScope};
use crate::server::txn::script::describe_script;
use crate::server::txn::{local, watch};

/// How many commands share one time slice for scripts.
const COMMANDS_PER_SLICE: usize = 32;
/// A run with fewer units may use as many bytes as one with this many, because giving up wastes a round of locking.
const MIN_COUNTED_UNITS: usize = 16;

/// Makes one attempt on the executor of `log`. Without a log, the transaction has outgrown another scope, and its keys decide.
pub(super) async fn attempt(
    stage: &mut ExecContext<'_>,
    txn: &mut Txn<'_>,
    log: Option<PartitionId>,
    channels: &mut ChannelLookup,
) -> Result<TxnOutcome, Abort> {
    let txns = stage.services.coordinator.transactions().ok_or(Abort::Failure(Failure::Stopping))?;
    let database = stage.session.database;
    let locks_first = txn.locking.is_none() && channels.overlaps_locking(stage.services);
    let mut state = match txn.locking.take() {
        Some(state) => state,
        None => {
            let mut keys = txn_keys(database, txn.commands, txn.watched);
            keys.extend(txn.discovered.iter().map(|(database, key)| (*database, &key[..])));
            let chosen = log.or_else(|| txns.log_for(&keys)).unwrap_or(GLOBAL_LOG);
            if log.is_none() && !txns.is_log_leader(chosen) {
                return Ok(TxnOutcome::Elsewhere(chosen));
            }
            txn.is_long |= txn.commands.len() == 1 && keys.len() > Threshold::ShortTxnKeys.get();
            let mut state = Box::new(LockingTxn::new(txns, chosen, txn.levels.write, keys));
            state.id = txn.id;
            state.role = txn.role;
            state.label = txn.label.clone();
            state.has_scripts = txn.commands.iter().any(ParsedCommand::is_script);
            state.reads_values = txn.commands.iter().any(reads_values);
            state
        }
    };
    if txn.is_long && !state.runs_alone() {
        state.run_alone();
    }
    // Short scripts are spared the hashing.
    if state.runs_alone() && state.label.script.is_none() {
        state.label.script = txn.commands.iter().find_map(describe_script);
    }
    let requested = if locks_first { request_locks(txns, stage, &mut state) } else { Ok(()) };
    let result = match requested {
        Ok(()) => take_turn(txns, stage, txn, &mut state, channels).await,
        Err(error) => Err(error),
    };
    // The client's node repeats each SELECT for the connection.
    stage.session.select(database);
    let result = match result {
        Ok(result) => result,
        // The origin of a numbered attempt looks for it only in the log that it has named. It also counts the
        // conflicts of a spread transaction.
        Err(LockError::NeedsGlobalLog)
            if txn.id.is_none()
                && !state.is_spread()
                && txn.role != LogRole::Long
                && txns.is_log_leader(GLOBAL_LOG) =>
        {
            txns.prefer_global_log(&txn_keys(database, txn.commands, txn.watched));
            state.move_to(GLOBAL_LOG);
            Err(Abort::Restart)
        }
        Err(LockError::NeedsGlobalLog) => Ok(TxnOutcome::Elsewhere(GLOBAL_LOG)),
        Err(LockError::NeedsLongLog) => Ok(TxnOutcome::TooLongFor(state.log())),
        Err(LockError::TooLarge) => Err(Abort::TooLarge),
        Err(LockError::Failed(Failure::NotFirst | Failure::Deposed | Failure::Moved)) => Ok(TxnOutcome::NotLeader),
        Err(LockError::Failed(failure)) => Err(Abort::Failure(failure)),
        Err(LockError::Unknown(failure)) => Err(Abort::Unknown(failure)),
    };
    txn.locking = matches!(result, Err(Abort::Restart)).then_some(state);
    result
}

/// Queues the first request for locks without waiting, so that the lookup of the channels takes place during that round.
fn request_locks(txns: &Transactions, exec: &ExecContext<'_>, state: &mut LockingTxn) -> Result<(), LockError> {
    // A turn that comes at once is taken again after the lookup. Until then it would keep the others from theirs.
    txns.await_turn(state, exec.batch).now_or_never().transpose().map(drop)
}

async fn take_turn(
    txns: &Transactions,
    stage: &mut ExecContext<'_>,
    txn: &Txn<'_>,
    state: &mut LockingTxn,
    channels: &mut ChannelLookup,
) -> Result<Result<TxnOutcome, Abort>, LockError> {
    channels.run(stage).await;
    let ExecContext { session, services, batch, output, is_counted, .. } = stage;
    let stage = &mut ExecContext { session, services, batch, output, is_isolated: true, is_counted: *is_counted };
    let mut turn = txns.await_turn(state, stage.batch).await?;
    let first = stage.batch.len();
    turn.set_time_of(stage.batch);
    let result = if watch::has_changed(stage, &mut turn, txn.watched) {
        Ok(TxnOutcome::WatchChanged)
    } else if state.runs_alone() {
        let mut lent = Some(turn);
        let result = Box::pin(run_slowly(stage, txn, &mut lent)).await;
        turn = lent.ok_or(Failure::Stopping)?;
        result
    } else {
        let result = run_in_slices(stage, txn, &mut turn).await;
        if state.has_scripts && txn.scripts.is_out_of_time() {
            turn.record_slow();
        }
        result
    };
    if matches!(result, Err(Abort::Killed)) {
        return Ok(result);
    }
    if is_cheaper_apart(txn, &turn, stage.output.len()) {
        stage.batch.discard_from(first);
        return Ok(Err(Abort::CheaperApart));
    }
    let result = result.and_then(|outcome| stage.check_receivers(outcome));
    let commits = matches!(result, Ok(TxnOutcome::Done));
    state.messages = if commits { take_messages(txn.scripts.services(), stage.batch) } else { None };
    if commits && txn.id.is_some() {
        state.reply = stage.written_keys();
        state.reply.extend_from_slice(stage.output);
    }
    let end = match result {
        _ if commits => TurnEnd::Commit,
        Ok(_) | Err(Abort::Refused(_)) => TurnEnd::Reply,
        Err(_) => TurnEnd::Repeat,
    };
    Ok(match txns.end_turn(state, turn, end, stage.batch).await? {
        TurnResult::Committed | TurnResult::RolledBack if end != TurnEnd::Repeat => result,
        _ => {
            stage.batch.discard_from(first);
            if txn.scripts.is_out_of_time() && !state.runs_alone() {
                state.run_alone();
            }
            if matches!(result, Err(Abort::Long)) { result } else { Err(Abort::Restart) }
        }
    })
}

/// Whether a run of a pipeline should give up its transaction. A value that it reads passes through the executor, and the reply
/// to another node is stored in the log. On its own, a read needs neither.
fn is_cheaper_apart(txn: &Txn<'_>, turn: &TxnTurn, reply_bytes: usize) -> bool {
    if txn.on_failure != OnFailure::Split {
        return false;
    }
    let units = txn.unit_starts.iter().filter(|starts| **starts).count();
    let logged_bytes = if txn.id.is_some() { reply_bytes } else { 0 };
    let max_bytes = units.max(MIN_COUNTED_UNITS) * Threshold::RunUnitBytes.get();
    units > 1 && logged_bytes + turn.missing_value_bytes() > max_bytes
}

/// Runs the commands on the reactor, and lets its other tasks run between groups of scripts. Gives up once they have read or
/// written so much that they are long.
async fn run_in_slices(exec: &mut ExecContext<'_>, txn: &Txn<'_>, turn: &mut TxnTurn) -> Result<TxnOutcome, Abort> {
    let mut result = Ok(TxnOutcome::Done);
    let max_bytes = turn.held_bytes() + Threshold::ShortTxnBytes.get();
    for (index, commands) in txn.commands.chunks(COMMANDS_PER_SLICE).enumerate() {
        if turn.held_bytes() > max_bytes {
            return Err(Abort::Long);
        }
        if index > 0 && !txn.scripts.is_out_of_time() && commands.iter().any(ParsedCommand::is_script) {
            tokio::task::yield_now().await;
            txn.scripts.set_time_left(TxnScope::Locking(None).limits().script_time);
        }
        match local::run_commands(exec, txn, commands, turn) {
            Ok(_) => {}
            // The later commands go on to find their keys too.
            missing @ Err(Abort::MissingKeys(_)) => result = missing,
            aborted => return aborted,
        }
    }
    result
}

/// Like [`local::run_commands`], with scripts and long commands on a thread of their own. `turn` is gone if that thread is.
async fn run_slowly(
    stage: &mut ExecContext<'_>,
    txn: &Txn<'_>,
    turn: &mut Option<TxnTurn>,
) -> Result<TxnOutcome, Abort> {
    let mut rest = txn.commands;
    while let Some(command) = rest.first() {
        let arena = stage.batch.arena_bytes();
        let count = txn.commands_for_thread(rest);
        let together = &rest[..count];
        rest = &rest[count.max(1)..];
        stage.check_short_input(command)?;
        txn.scripts.follow_libraries(command);
        if let Some(turn) = turn.as_mut()
            && count == 0
            && txn.starts_unit(command)
        {
            stage.batch.begin_unit(turn);
        }
        match turn {
            None => break,
            Some(_) if count > 0 => stage.run_on_thread(together, txn, turn).await?,
            Some(turn) => stage.run_locked(turn, command, MAX_TXN_REPLY_BYTES),
        }
        stage.check_short_operations()?;
        if turn.as_ref().is_some_and(|turn| !turn.is_speculative()) {
            stage.check_not_refused()?;
        }
        stage.batch.truncate_arena(arena);
    }
    Ok(TxnOutcome::Done)
}
