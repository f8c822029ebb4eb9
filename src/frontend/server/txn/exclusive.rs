//! The `Exclusive` scope: on a standalone node all other writers wait, reads go on, and the writes take effect together at the end.
//!
//! It takes what key locks cannot cover: commands on whole databases (DBSIZE, SCAN, FLUSHALL), and transactions that the `Local` scope
//! gave up on. Commands may wait for the disk here, and scripts run on a thread of their own without a time limit.
//!
//! A long transaction that names all its keys makes only their writers wait.

use annulus_kv::replica::Failure;

use crate::command::CommandFlags;
use crate::server::pipeline::command::{ExecContext, ParsedCommand};
use crate::server::txn::keys::needs_whole_store;
use crate::server::txn::local::lock_set;
use crate::server::txn::policy::MAX_TXN_REPLY_BYTES;
use crate::server::txn::runner::{Abort, Txn, TxnOutcome};
use crate::server::txn::watch;

pub(super) async fn attempt(stage: &mut ExecContext<'_>, txn: &Txn<'_>) -> Result<TxnOutcome, Abort> {
    let coordinator = &stage.services.coordinator;
    let mut _turn = None;
    if txn.is_long && txn.commands.iter().all(names_its_keys) {
        let keys = lock_set(txn, stage.session.database);
        _turn = Some(coordinator.lock_keys(stage.batch, &keys).await.map_err(Abort::Failure)?);
    } else {
        coordinator.lock_exclusive(stage.batch).await.map_err(Abort::Failure)?;
    }
    stage.batch.set_time(coordinator.replica().clock().txn_time());
    let result = run_commands(stage, txn).await;
    match result {
        Ok(TxnOutcome::Done) => commit(stage).await.map_err(Abort::Failure)?,
        _ => stage.batch.release_exclusive(),
    }
    result
}

async fn commit(exec: &mut ExecContext<'_>) -> Result<(), Failure> {
    // Keeps the lock until the messages have their place in the queue.
    let _lock = exec.batch.has_messages().then(|| exec.batch.sharing_lock());
    exec.services.coordinator.commit_exclusive(exec.batch).await?;
    let position = exec.batch.position();
    exec.services.pending_messages.commit(exec.batch, || Ok(position))
}

fn names_its_keys(part: &ParsedCommand<'_>) -> bool {
    !part.is_script() && !needs_whole_store(part) && !part.resolved.command.flags.has(CommandFlags::CHANGES_LIBRARIES)
}

async fn run_commands(stage: &mut ExecContext<'_>, txn: &Txn<'_>) -> Result<TxnOutcome, Abort> {
    if let Err(outcome) = watch::check(stage, txn.watched).await {
        return Ok(outcome);
    }
    let mut rest = txn.commands;
    while let Some(command) = rest.first() {
        let arena = stage.batch.arena_bytes();
        let count = txn.commands_for_thread(rest);
        let together = &rest[..count];
        rest = &rest[count.max(1)..];
        stage.check_short_input(command)?;
        match count {
            0 => stage.run(command, MAX_TXN_REPLY_BYTES).await,
            _ => stage.run_on_thread(together, txn, &mut None).await?,
        }
        stage.check_short_operations()?;
        stage.check_not_refused()?;
        if command.resolved.command.flags.has(CommandFlags::CHANGES_LIBRARIES) {
            txn.scripts.refresh_libraries();
        }
        stage.batch.truncate_arena(arena);
    }
    Ok(TxnOutcome::Done)
}
