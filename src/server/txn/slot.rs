//! The `Slot` scope: all keys are in one slot, and the transaction runs on that slot's leader, which serialises all updates of these
//! keys. The coordinator reads them from a quorum, locks them, and replicates the writes atomically.

use std::collections::BTreeSet;

use annulus_kv::replica::{Failure, KeySet, LockedKeys};
use annulus_model::quorum::ConsistencyLevel;

use crate::server::pipeline::command::{ExecContext, NO_LIMIT};
use crate::server::txn::keys::{OwnedKey, command_keys, share_slot, txn_keys};
use crate::server::txn::local;
use crate::server::txn::runner::{Abort, Txn, TxnOutcome};

/// What runs in the `Slot` scope. The kinds differ in their keys, limits and fallbacks.
#[derive(Clone, Copy)]
pub(super) enum SlotTxn {
    /// One multi-key command. If it `must_be_atomic` (LMOVE, SMOVE), it fails rather than run without locks.
    Command { must_be_atomic: bool },
    /// One script. Unless it `may_forward`, another node has sent it here, and it does not travel further.
    Script { may_forward: bool },
    /// The commands of an `EXEC`.
    Exec,
}

pub(super) async fn attempt(stage: &mut ExecContext<'_>, txn: &Txn<'_>, kind: SlotTxn) -> Result<TxnOutcome, Abort> {
    match kind {
        SlotTxn::Command { .. } => attempt_command(stage, txn).await,
        SlotTxn::Script { may_forward } => attempt_script(stage, txn, may_forward).await,
        SlotTxn::Exec => attempt_exec(stage, txn).await,
    }
}

/// Plans the command before locking: an invalid one then costs no round trip, and the plan has its consistency levels.
async fn attempt_command(stage: &mut ExecContext<'_>, txn: &Txn<'_>) -> Result<TxnOutcome, Abort> {
    let (command, first) = (&txn.commands[0], stage.batch.len());
    stage.is_isolated = true;
    let planned = stage.begin(command, NO_LIMIT);
    stage.is_isolated = false;
    let Some(run) = planned else { return Ok(TxnOutcome::Done) };
    let keys = command_keys(stage.session.database, command.resolved.command, command.args);
    let keys: Vec<OwnedKey> = keys.map(|(database, key)| (database, key.to_vec())).collect();
    let result = with_locks(stage, command.args.buffer(), &keys, |stage, locked| {
        stage.resume_locked(locked, run, command, NO_LIMIT);
        Ok(TxnOutcome::Done)
    });
    let result = result.await;
    if stage.batch.done() <= first || matches!(result, Err(Abort::Restart)) {
        stage.batch.discard_from(first);
    }
    result
}

/// Checks slot and leader on every attempt, because a script that declares no key has neither until it uses one.
async fn attempt_script(stage: &mut ExecContext<'_>, txn: &Txn<'_>, may_forward: bool) -> Result<TxnOutcome, Abort> {
    let (script, database, coordinator) = (&txn.commands[0], stage.session.database, &stage.services.coordinator);
    let declared = script.resolved.command.key_indexes(script.args);
    let declared = declared.map(|index| (database, script.args.get(index).to_vec()));
    let keys = Vec::from_iter(declared.chain(txn.discovered.iter().cloned()).collect::<BTreeSet<OwnedKey>>());
    let run = |stage: &mut ExecContext<'_>, locked: &mut LockedKeys<'_>| {
        stage.run_script(locked, script, &txn.scripts).map(|()| TxnOutcome::Done)
    };
    let Some(first) = keys.first().map(|(database, key)| (*database, &key[..])) else {
        let no_keys = KeySet::default();
        let Ok(Some(mut locked)) = coordinator.lock(&no_keys).await else { return Err(Abort::NeedsExclusive) };
        let ExecContext { session, services, batch, output, is_counted, .. } = stage;
        let mut isolated = ExecContext { session, services, batch, output, is_isolated: true, is_counted: *is_counted };
        return run(&mut isolated, &mut locked);
    };
    require_one_slot(&keys)?;
    let (me, candidates) = (coordinator.cluster().map(|cluster| cluster.me()), coordinator.leader_candidates(first));
    if may_forward && candidates.first() != me.as_ref() {
        return Ok(TxnOutcome::NotLeader(candidates));
    }
    if !coordinator.coordinates_key(first) {
        return Err(Abort::Failure(Failure::NotFirst));
    }
    with_locks(stage, script.args.buffer(), &keys, run).await
}

async fn attempt_exec(stage: &mut ExecContext<'_>, txn: &Txn<'_>) -> Result<TxnOutcome, Abort> {
    let (database, levels) = (stage.session.database, stage.session_levels());
    let declared = txn_keys(database, txn.commands, txn.watched);
    let declared = declared.into_iter().map(|(database, key)| (database, key.to_vec()));
    let keys: Vec<OwnedKey> = declared.chain(txn.discovered.iter().cloned()).collect();
    // The client's node has checked the declared keys.
    if !txn.discovered.is_empty() {
        require_one_slot(&keys)?;
    }
    stage.batch.set_levels(levels);
    let result = with_locks(stage, &[], &keys, |stage, locked| local::run_locked(stage, txn, locked)).await;
    // A sequential fallback checks the watched keys at a quorum, whatever the session's level.
    stage.batch.reset_levels();
    // The client's node repeats each SELECT for the connection.
    stage.session.select(database);
    let needs_majority =
        matches!(levels.write, ConsistencyLevel::Quorum | ConsistencyLevel::EachQuorum | ConsistencyLevel::All);
    match result {
        // At a level that needs no majority, the commands may still succeed one by one.
        Err(Abort::Failure(Failure::Unavailable(_))) if !needs_majority => Ok(TxnOutcome::NeedsSequential),
        Err(Abort::Failure(Failure::NotFirst | Failure::Deposed | Failure::Moved)) => {
            Ok(TxnOutcome::NotLeader(Vec::new()))
        }
        result => result,
    }
}

fn require_one_slot(keys: &[OwnedKey]) -> Result<(), Abort> {
    share_slot(keys.iter().map(|(database, key)| (*database, &key[..]))).then_some(()).ok_or(Abort::CrossSlot)
}

/// Runs `body` under the locks of `keys`, and replicates its writes if it returns `Done`. `input` has the arguments of operations
/// that are already planned.
async fn with_locks(
    stage: &mut ExecContext<'_>,
    input: &[u8],
    keys: &[OwnedKey],
    body: impl FnOnce(&mut ExecContext<'_>, &mut LockedKeys<'_>) -> Result<TxnOutcome, Abort>,
) -> Result<TxnOutcome, Abort> {
    let ExecContext { session, services, batch, output, is_counted, .. } = stage;
    let (services, is_counted, mut result) = (*services, *is_counted, Ok(TxnOutcome::Done));
    let replicated = services.coordinator.run_slot_txn(batch, input, keys, |locked, batch| {
        result = body(&mut ExecContext { session, services, batch, output, is_isolated: true, is_counted }, locked);
        matches!(result, Ok(TxnOutcome::Done))
    });
    match replicated.await {
        Ok(true) => result,
        Ok(false) => Err(Abort::TooLarge),
        Err(Failure::Retry(_) | Failure::ReadTooLarge) => Err(Abort::Restart),
        Err(failure) => Err(Abort::Failure(failure)),
    }
}
