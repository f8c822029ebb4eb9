//! The `Slot` scope: the transaction runs on the leader of its key, which serialises all updates of that key. The coordinator reads
//! the key from a quorum, locks it locally, and replicates the result.
//!
//! Until all members support locks on replicas, this scope also runs transactions on several keys of one slot.

use std::collections::BTreeSet;

use annulus_kv::replica::{Failure, KeySet, LockedKeys};

use crate::server::pipeline::command::{ExecContext, NO_LIMIT};
use crate::server::txn::keys::{OwnedKey, command_keys, share_slot, txn_keys};
use crate::server::txn::local;
use crate::server::txn::locking::is_leader;
use crate::server::txn::runner::{Abort, Txn, TxnOutcome};

/// What runs in the `Slot` scope. The kinds differ in their keys, limits and fallbacks.
#[derive(Clone, Copy)]
pub(super) enum SlotTxn {
    /// Any transaction, as long as it uses at most one key. It moves to the `Locking` scope if it needs more.
    OneKey,
    /// One multi-key command. If it `must_be_atomic` (LMOVE, SMOVE), it fails rather than run without locks.
    Command { must_be_atomic: bool },
    /// One script. Unless it `may_forward`, another node has sent it here, and it does not travel further.
    Script { may_forward: bool },
    /// The commands of an `EXEC`.
    Exec,
}

pub(super) async fn attempt(
    stage: &mut ExecContext<'_>,
    txn: &mut Txn<'_>,
    kind: SlotTxn,
) -> Result<TxnOutcome, Abort> {
    match kind {
        SlotTxn::OneKey => attempt_one_key(stage, txn).await,
        SlotTxn::Command { .. } => attempt_command(stage, txn).await,
        SlotTxn::Script { may_forward } => attempt_script(stage, txn, may_forward).await,
        SlotTxn::Exec => {
            txn.levels = stage.session_levels();
            let keys = known_keys(stage, txn);
            // The client's node has checked the declared keys.
            if !txn.discovered.is_empty() {
                require_one_slot(&keys)?;
            }
            attempt_exec(stage, txn, &keys).await
        }
    }
}

async fn attempt_one_key(stage: &mut ExecContext<'_>, txn: &Txn<'_>) -> Result<TxnOutcome, Abort> {
    let (keys, coordinator) = (known_keys(stage, txn), &stage.services.coordinator);
    let Some((database, key)) = keys.first() else {
        let database = stage.session.database;
        let result = without_keys(stage, |stage, locked| local::run_locked(stage, txn, locked)).await;
        stage.session.select(database);
        return result;
    };
    if keys.iter().any(|other| *other != keys[0]) {
        return Err(Abort::CrossSlot);
    }
    let partition = coordinator.replica().partition_of(*database, key);
    if !txn.discovered.is_empty() && !is_leader(coordinator, partition) {
        return Ok(TxnOutcome::Elsewhere(partition));
    }
    attempt_exec(stage, txn, &keys).await
}

/// The declared, watched and discovered keys.
fn known_keys(stage: &ExecContext<'_>, txn: &Txn<'_>) -> Vec<OwnedKey> {
    let declared = txn_keys(stage.session.database, txn.commands, txn.watched);
    declared.into_iter().map(|(database, key)| (database, key.to_vec())).chain(txn.discovered.iter().cloned()).collect()
}

/// Runs `body` on any node, until it uses a key.
async fn without_keys(
    stage: &mut ExecContext<'_>,
    body: impl FnOnce(&mut ExecContext<'_>, &mut LockedKeys<'_>) -> Result<TxnOutcome, Abort>,
) -> Result<TxnOutcome, Abort> {
    let ExecContext { session, services, batch, output, is_counted, .. } = stage;
    let no_keys = KeySet::default();
    let Ok(Some(mut locked)) = services.coordinator.lock(&no_keys).await else { return Err(Abort::NeedsExclusive) };
    body(&mut ExecContext { session, services, batch, output, is_isolated: true, is_counted: *is_counted }, &mut locked)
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
        return without_keys(stage, run).await;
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

async fn attempt_exec(stage: &mut ExecContext<'_>, txn: &Txn<'_>, keys: &[OwnedKey]) -> Result<TxnOutcome, Abort> {
    let database = stage.session.database;
    stage.batch.set_levels(txn.levels);
    let result = with_locks(stage, &[], keys, |stage, locked| local::run_locked(stage, txn, locked)).await;
    // A sequential fallback checks the watched keys at a quorum, whatever the session's level.
    stage.batch.reset_levels();
    // The client's node repeats each SELECT for the connection.
    stage.session.select(database);
    match result {
        Err(Abort::Failure(failure)) => txn.after_failure(failure),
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
