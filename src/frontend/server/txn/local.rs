//! The `Local` scope: a standalone node locks all keys, runs the commands without waiting, and logs their writes as one WAL frame, so
//! that a crash keeps all of them or none.

use annulus_base::types::{DATABASES, Database};
use annulus_kv::coordinator::TxnView;
use annulus_kv::replica::KeySet;
use annulus_storage::Access;

use crate::command::CommandFlags;
use crate::server::pipeline::command::{ExecContext, ParsedCommand};
use crate::server::txn::keys::{command_keys, selected_database};
use crate::server::txn::policy::MAX_TXN_REPLY_BYTES;
use crate::server::txn::runner::{Abort, Txn, TxnOutcome};
use crate::server::txn::watch;

pub(super) async fn attempt(stage: &mut ExecContext<'_>, txn: &Txn<'_>) -> Result<TxnOutcome, Abort> {
    let keys = lock_set(txn, stage.session.database);
    let services = stage.services;
    let mut locked = services.coordinator.lock(&keys).await.map_err(Abort::Failure)?.ok_or(Abort::TooLarge)?;
    let outcome = run_locked(stage, txn, &mut locked)?;
    if outcome == TxnOutcome::Done {
        services.pending_messages.commit(stage.batch, || locked.commit()).map_err(Abort::Failure)?;
    }
    Ok(outcome)
}

/// Runs the commands on locked keys, unless a watched key has changed. The caller commits. The scopes of a cluster use this too.
pub(super) fn run_locked(
    stage: &mut ExecContext<'_>,
    txn: &Txn<'_>,
    locked: &mut impl TxnView,
) -> Result<TxnOutcome, Abort> {
    stage.batch.set_time(locked.time(stage.services.coordinator.replica()));
    if watch::has_changed(stage, locked, txn.watched) {
        return Ok(TxnOutcome::WatchChanged);
    }
    run_commands(stage, txn, txn.commands, locked)
}

/// Runs some of the commands of `txn`.
pub(super) fn run_commands(
    stage: &mut ExecContext<'_>,
    txn: &Txn<'_>,
    commands: &[ParsedCommand<'_>],
    locked: &mut impl TxnView,
) -> Result<TxnOutcome, Abort> {
    let mut missing = Vec::new();
    for command in commands {
        let arena = stage.batch.arena_bytes();
        stage.check_short_input(command)?;
        txn.scripts.follow_libraries(command);
        if txn.starts_unit(command) {
            stage.batch.begin_unit(locked);
        }
        match command.is_script().then(|| stage.run_script(locked, command, &txn.scripts)) {
            None => stage.run_locked(locked, command, MAX_TXN_REPLY_BYTES),
            // Go on, to collect the keys of all scripts in one attempt: otherwise a hundred scripts would take a hundred attempts.
            Some(Err(Abort::MissingKeys(keys))) => missing.extend(keys),
            Some(result) => result?,
        }
        stage.check_short_operations()?;
        // In a cluster the remaining commands run too, so that all missing chunks are fetched together.
        if locked.has_missing_chunks() && stage.services.coordinator.is_standalone() {
            return Err(Abort::NeedsExclusive);
        }
        if missing.is_empty() && !locked.has_missing_chunks() && !locked.is_speculative() {
            stage.check_not_refused()?;
        }
        stage.batch.truncate_arena(arena);
    }
    if missing.is_empty() { Ok(TxnOutcome::Done) } else { Err(Abort::MissingKeys(missing)) }
}

/// Every key that the transaction may touch if it starts in `database`.
pub(super) fn lock_set(txn: &Txn<'_>, mut database: Database) -> KeySet {
    let is_read_only = txn.commands.iter().all(|part| part.resolved.command.flags.has(CommandFlags::READONLY));
    let mut keys = KeySet::new(if is_read_only { Access::Look } else { Access::Change });
    for watched in txn.watched {
        keys.add(watched.database, &watched.key);
    }
    for part @ ParsedCommand { resolved, args } in txn.commands {
        let command = resolved.command;
        for index in command.key_indexes(*args) {
            keys.add(database, args.get(index));
            // COPY may name another database for its destination.
            if command.flags.has(CommandFlags::ANY_DATABASE) && args.count() > 3 {
                (0..DATABASES).for_each(|other| keys.add(Database(other), args.get(index)));
            }
        }
        if command.flags.has(CommandFlags::CHANGES_DATABASE) {
            command_keys(database, command, *args).for_each(|(database, key)| keys.add(database, key));
        }
        database = selected_database(part).unwrap_or(database);
    }
    txn.discovered.iter().for_each(|(database, key)| keys.add(*database, key));
    keys
}
