//! Checks that the keys of `WATCH` are unchanged.

use annulus_kv::coordinator::{ExecMode, TxnView};
use annulus_kv::replica::{Action, Outcome, WatchState};
use annulus_kv::services::Watches;

use crate::command::CommandError;
use crate::server::pipeline::command::ExecContext;
use crate::server::txn::runner::TxnOutcome;
use crate::session::Watched;

/// Whether any of the `watched` keys, all of which are locked, has changed.
pub(super) fn has_changed(stage: &mut ExecContext<'_>, locked: &mut impl TxnView, watched: &[Watched]) -> bool {
    let now = stage.batch.now();
    let replica = stage.services.coordinator.replica();
    for watched in watched {
        let key = watched.as_key();
        if let WatchState::Changed(position) = locked.check_watched(replica, key, now) {
            stage.batch.raise_position(position);
            return true;
        }
        if watched.checked_until.is_some_and(|time| locked.purge_bound(replica, key) > time) {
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
    // MULTI may have left the session's levels in the batch.
    stage.batch.reset_levels();
    for key in watched {
        let name = stage.batch.store(&key.key);
        let index = stage.batch.push(key.database, name, Action::Fingerprint);
        let until = stage.batch.len();
        stage.services.coordinator.execute(ExecMode::Each, stage.batch, &[], until).await;
        let replica = stage.services.coordinator.replica();
        let may_be_purged = key.checked_until.is_some_and(|time| replica.purge_bound(key.database, &key.key) > time);
        match stage.batch.outcome(index) {
            Outcome::Fingerprint(now) if !may_be_purged && !now.has_changed_since(key.fingerprint) => {}
            Outcome::Failed(_) => {
                let error = stage.batch.failure(index, until).map(CommandError::from);
                return Err(error.map_or(TxnOutcome::WatchChanged, TxnOutcome::WatchUnknown));
            }
            _ => return Err(TxnOutcome::WatchChanged),
        }
    }
    Ok(())
}

/// In a cluster, moves the watches of absent keys past the flushes that have not affected them.
pub(super) async fn skip_harmless_flushes(watches: &Watches, watched: &mut [Watched]) {
    for key in watched {
        let Some(fingerprint) = watches.fingerprint_after_flushes(key.as_key()).await else { return };
        key.fingerprint = fingerprint;
    }
}
