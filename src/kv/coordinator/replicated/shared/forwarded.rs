//! Returns a forward batch to its sender if a long transaction has locked one of its keys. Each client's command is then sent
//! alone, so that only those on that key wait.

use std::future::pending;
use std::ops::Range;

use annulus_base::types::slot_of;
use futures_util::future::{Either, select};
use tokio::time::timeout_at;

use crate::coordinator::large_transfer::OnTransfer;
use crate::coordinator::replicated::SegmentRun;
use crate::coordinator::replicated::segment::BatchSegment;
use crate::coordinator::replicated::shared::SLOW_THRESHOLD;
use crate::replica::{Blockers, Failure, Replica};

impl<'a> SegmentRun<'a> {
    /// Whether these may be writes of several clients, none has run yet, and this node has any lock.
    #[inline]
    pub(in crate::coordinator::replicated) fn may_return_to_sender(&self) -> bool {
        self.batch.on_transfer == OnTransfer::Reroute
            && self.coordinator.lock_holders() > 0
            && self.batch.done() == 0
            // The parts of a multi-key command have no such limit, and would be sent together again.
            && self.batch.limits_work()
            && self.batch.cell(0).is_some_and(|operation| operation.action.is_write())
    }

    /// Runs the read round, which changes no value. If a lock outlasts the threshold meanwhile, refuses the first command
    /// instead, which also returns all later ones.
    pub(in crate::coordinator::replicated) async fn prepare_or_return(
        &mut self,
        operations: Range<usize>,
    ) -> Option<BatchSegment<'a>> {
        let blockers = self.blockers_across_slots();
        let threshold = SLOW_THRESHOLD.min(self.cluster.options().timeout / 2);
        let old_lock = async move {
            for locks in blockers {
                if timeout_at(locks.since + threshold, locks.released.cancelled()).await.is_err() {
                    return;
                }
            }
            pending::<()>().await;
        };
        if let Either::Left((segment, _)) = select(Box::pin(self.prepare(operations)), Box::pin(old_lock)).await {
            return Some(segment);
        }
        // A command may have several operations, all on one key.
        let key = |index: usize| self.batch.cell(index).map(|operation| self.batch.operand(operation.key, self.input));
        let count = (0..self.batch.len()).take_while(|index| key(*index) == key(0)).count();
        self.batch.fail_until(count, Failure::NotFirst);
        None
    }

    /// The locks on the batch's keys. None count if all keys are locked or in one slot, as in a single client's pipeline:
    /// sent one by one, each of its commands would take a request timeout.
    fn blockers_across_slots(&self) -> Blockers {
        let (mut blockers, mut first_slot) = (Blockers::new(), None);
        let (mut spans_slots, mut has_unlocked_key) = (false, false);
        for operation in (0..self.batch.len()).filter_map(|index| self.batch.cell(index)) {
            let key = self.batch.operand(operation.key, self.input);
            let slot = slot_of(operation.database, key);
            spans_slots |= *first_slot.get_or_insert(slot) != slot;
            match self.coordinator.blockers(&Replica::cell(operation.database, key)) {
                Some(found) => blockers.extend(found),
                None => has_unlocked_key = true,
            }
        }
        if spans_slots && has_unlocked_key { blockers } else { Blockers::new() }
    }
}
