//! Runs consecutive multi-key writes of a pipeline, such as MSET and DEL, in one transaction on a standalone node.
//! Beginning and committing a transaction costs more than writing a few keys.
//!
//! Invariant: the outcomes are the same as if the commands ran one by one. On any obstacle, such as a cold key or a full
//! disk, nothing is done and the caller runs them that way.

use annulus_storage::Access;

use crate::coordinator::{Batch, Coordinator};
use crate::replica::{Action, LockResult};

impl Coordinator {
    /// Runs the operations before `until` atomically, if all are plain writes or deletes and none has to wait.
    pub fn try_coalesce_writes(&self, batch: &mut Batch, input: &[u8], until: usize) {
        let first = batch.done();
        let kept = batch.arena_bytes();
        let is_plain =
            |index| batch.cell(index).is_some_and(|it| matches!(it.action, Action::Write { .. } | Action::Delete));
        // The change feed would record the writes twice if they had to run again.
        if self.replica.changes().is_active() || batch.receipt().is_some() || !(first..until).all(is_plain) {
            return;
        }
        let keys = batch.take_keys(Access::Change, input, until);
        if let Ok(LockResult::Ready(mut locked)) = self.replica.lock(&keys, &[]) {
            self.advance_locked(&mut locked, batch, input, until);
            match locked.commit() {
                Ok(position) => batch.raise_position(position),
                Err(_) => batch.roll_back(first, kept),
            }
        }
        batch.recycle_keys(keys);
    }
}
