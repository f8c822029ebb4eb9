//! The `Keyless` scope: in a cluster, a script that declares no key runs on its client's node until it uses one.

use annulus_kv::replica::KeySet;

use crate::server::pipeline::command::ExecContext;
use crate::server::txn::local;
use crate::server::txn::publish::ChannelLookup;
use crate::server::txn::runner::{Abort, Txn, TxnOutcome};

pub(super) async fn attempt(
    exec: &mut ExecContext<'_>,
    txn: &Txn<'_>,
    channels: &mut ChannelLookup,
) -> Result<TxnOutcome, Abort> {
    channels.run(exec).await;
    let database = exec.session.database;
    let result = run(exec, txn).await;
    exec.session.select(database);
    let outcome = exec.check_receivers(result?)?;
    exec.publish_now(txn.scripts.services()).await;
    Ok(outcome)
}

async fn run(exec: &mut ExecContext<'_>, txn: &Txn<'_>) -> Result<TxnOutcome, Abort> {
    let ExecContext { session, services, batch, output, is_counted, .. } = exec;
    let no_keys = KeySet::default();
    let Ok(Some(mut locked)) = services.coordinator.lock(&no_keys).await else { return Err(Abort::NeedsExclusive) };
    let isolated = &mut ExecContext { session, services, batch, output, is_isolated: true, is_counted: *is_counted };
    local::run_locked(isolated, txn, &mut locked)
}
