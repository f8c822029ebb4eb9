//! Checks that the keys of `WATCH` are unchanged.

use annulus_kv::coordinator::{ExecMode, TxnView};
use annulus_kv::replica::{Action, Outcome, WatchState, WatchedKey};

use crate::command::CommandError;
use crate::server::pipeline::command::ExecContext;
use crate::server::txn::runner::TxnOutcome;
use crate::session::Watched;

/// Whether any of the `watched` keys, all of which are locked, has changed.
pub(super) fn has_changed(stage: &mut ExecContext<'_>, locked: &mut impl TxnView, watched: &[Watched]) -> bool {
    let (now, replica) = (stage.batch.now(), stage.services.coordinator.replica());
    for Watched { database, key, fingerprint: seen } in watched {
        let key = WatchedKey { database: *database, key, fingerprint: *seen };
        if let WatchState::Changed(position) = locked.check_watched(replica, key, now) {
            stage.batch.raise_position(position);
            return true;
        }
    }
    false
}

/// Checks the `watched` keys without locking them. In a cluster it reads a quorum: a lower level could miss a change.
///
/// # Errors
/// The outcome of the transaction, if a key has changed or cannot be read.
pub(super) async fn check(stage: &mut ExecContext<'_>, watched: &[Watched]) -> Result<(), TxnOutcome> {
    for key in watched {
        let name = stage.batch.store(&key.key);
        let index = stage.batch.push(key.database, name, Action::Fingerprint);
        let until = stage.batch.len();
        stage.services.coordinator.execute(ExecMode::Each, stage.batch, &[], until).await;
        match stage.batch.outcome(index) {
            Outcome::Fingerprint(now) if !now.has_changed_since(key.fingerprint) => {}
            Outcome::Failed(_) => {
                let error = stage.batch.failure(index, until).map(CommandError::from);
                return Err(error.map_or(TxnOutcome::WatchChanged, TxnOutcome::WatchUnknown));
            }
            _ => return Err(TxnOutcome::WatchChanged),
        }
    }
    Ok(())
}
