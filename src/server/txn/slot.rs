//! The `Slot` scope: the transaction runs on the leader of its key, which serialises all updates of that key. The coordinator reads
//! the key from a quorum, locks it locally, and replicates the result.
//!
//! A transaction that needs more moves to the `Locking` scope.

use annulus_kv::replica::{Failure, KeySet, LockedKeys};

use crate::command::deferred_messages;
use crate::server::pipeline::command::ExecContext;
use crate::server::txn::keys::{OwnedKey, txn_keys};
use crate::server::txn::local;
use crate::server::txn::locking::is_leader;
use crate::server::txn::runner::{Abort, Txn, TxnOutcome};

pub(super) async fn attempt(stage: &mut ExecContext<'_>, txn: &Txn<'_>) -> Result<TxnOutcome, Abort> {
    let (keys, coordinator) = (known_keys(stage, txn), &stage.services.coordinator);
    let Some((database, key)) = keys.first() else {
        let database = stage.session.database;
        let result = without_keys(stage, |stage, locked| local::run_locked(stage, txn, locked)).await;
        stage.session.select(database);
        let outcome = stage.check_receivers(result?)?;
        stage.publish_now(txn.scripts.services()).await;
        return Ok(outcome);
    };
    if keys.iter().any(|other| *other != keys[0]) {
        return Err(Abort::NeedsLocking);
    }
    let partition = coordinator.replica().partition_of(*database, key);
    if !txn.discovered.is_empty() && !is_leader(coordinator, partition) {
        return Ok(TxnOutcome::Elsewhere(partition));
    }
    attempt_on_key(stage, txn, &keys[0]).await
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

async fn attempt_on_key(stage: &mut ExecContext<'_>, txn: &Txn<'_>, key: &OwnedKey) -> Result<TxnOutcome, Abort> {
    let database = stage.session.database;
    stage.batch.set_levels(txn.levels);
    let result = with_lock(stage, key, |stage, locked| {
        let outcome = local::run_locked(stage, txn, locked)?;
        // This lock ends before the commit, so it cannot order messages.
        if deferred_messages(stage.batch).next().is_some() { Err(Abort::NeedsLocking) } else { Ok(outcome) }
    })
    .await;
    stage.batch.reset_levels();
    // The client's node repeats each SELECT for the connection.
    stage.session.select(database);
    match result {
        Err(Abort::Failure(failure)) => Txn::after_failure(failure),
        result => result,
    }
}

/// Runs `body` under the lock of `key`, and replicates its writes if it returns `Done`.
async fn with_lock(
    stage: &mut ExecContext<'_>,
    key: &OwnedKey,
    body: impl FnOnce(&mut ExecContext<'_>, &mut LockedKeys<'_>) -> Result<TxnOutcome, Abort>,
) -> Result<TxnOutcome, Abort> {
    let ExecContext { session, services, batch, output, is_counted, .. } = stage;
    let (services, is_counted, mut result) = (*services, *is_counted, Ok(TxnOutcome::Done));
    let replicated = services.coordinator.run_slot_txn(batch, key, |locked, batch| {
        result = body(&mut ExecContext { session, services, batch, output, is_isolated: true, is_counted }, locked);
        matches!(result, Ok(TxnOutcome::Done))
    });
    match replicated.await {
        Ok(true) => result,
        Ok(false) => Err(Abort::NeedsLocking),
        Err(Failure::Retry(_) | Failure::ReadTooLarge) => Err(Abort::Restart),
        Err(failure) => Err(Abort::Failure(failure)),
    }
}
