//! The data that a transaction's commands run on, without waiting: locked keys of the local store, or an executor's
//! overlay.

use annulus_model::causality::Time;

use crate::coordinator::{Batch, Coordinator};
use crate::replica::{Failure, Moment, Replica, WatchState, WatchedKey};

/// Keys that no other command changes meanwhile.
pub trait TxnView {
    /// Applies the next operation of `batch`. Returns `false`, with nothing done, if it needs data that the view lacks.
    fn try_apply(&mut self, coordinator: &Coordinator, batch: &mut Batch, input: &[u8]) -> bool;

    /// The time of an attempt that starts now.
    fn time(&self, replica: &Replica) -> Moment {
        replica.clock().txn_time()
    }

    /// See [`Batch::begin_unit`].
    fn begin_unit(&mut self) {}

    /// Checks whether a watched key has changed.
    fn check_watched(&mut self, replica: &Replica, watched: WatchedKey<'_>, now: Moment) -> WatchState;

    /// Whether an operation needed chunks that are not in memory. The whole transaction must then be retried.
    fn has_missing_chunks(&self) -> bool;

    /// The latest time up to which tombstones of a watched key may be missing from the view.
    fn purge_bound(&self, replica: &Replica, watched: WatchedKey<'_>) -> Time {
        replica.purge_bound(watched.database, watched.key)
    }

    /// Whether the attempt goes on only to find out what it needs, and is then run again.
    fn is_speculative(&self) -> bool {
        false
    }
}

impl Coordinator {
    /// Runs the operations before `until` on `view`. An operation that the view does not cover fails.
    pub fn advance_locked(&self, view: &mut (impl TxnView + ?Sized), batch: &mut Batch, input: &[u8], until: usize) {
        while batch.done() < until {
            if !view.try_apply(self, batch, input) {
                batch.fail_operation(Failure::Refused("the operation cannot run under per-key locks".into()));
            }
        }
    }
}
