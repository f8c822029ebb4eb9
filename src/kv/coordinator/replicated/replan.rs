//! Retries writes that had no effect because the cluster changed after they were planned.
//!
//! Either a flush unknown to this node superseded them, or the member that they were forwarded to no longer stores
//! their keys. They are planned again under the current topology until their command's deadline. Writes of the same
//! segment that succeeded are not repeated.

use annulus_base::types::Epoch;

use crate::coordinator::replicated::segment::OpPlan;
use crate::coordinator::replicated::write_round::WriteRound;
use crate::coordinator::replicated::{CurrentOp, SegmentRun};
use crate::replica::Failure;

impl SegmentRun<'_> {
    /// Retries operations that were planned in `epoch`.
    pub(super) async fn replan_writes(&mut self, mut epoch: Epoch, mut operations: Vec<usize>) {
        while !operations.is_empty() {
            self.cluster.await_view_after(epoch).await;
            // Preserves the order of operations on one key.
            operations.sort_unstable();
            (epoch, operations) = self.replan_once(operations).await;
        }
    }

    /// Plans and executes the operations under the current topology. Returns its epoch and the operations that remain.
    async fn replan_once(&mut self, mut operations: Vec<usize>) -> (Epoch, Vec<usize>) {
        let mut segment = self.prepare(operations.iter().copied()).await;
        let plans = std::mem::take(&mut segment.plans);
        // The operations that did not fit into the read round.
        let mut retry = operations.split_off(plans.len());
        let mut writes = WriteRound::new(self.cluster, segment.terms);
        let mut elsewhere = Vec::new();
        for (index, plan) in operations.into_iter().zip(plans) {
            let Some(operation) = self.batch.cell(index) else { continue };
            let outcome = match plan {
                Ok(OpPlan::Remote(members)) if !self.is_past_deadline() => {
                    elsewhere.push((index, members));
                    continue;
                }
                Ok(OpPlan::Remote(_)) => Err(Failure::Moved),
                Ok(OpPlan::Local(here)) => {
                    self.execute_op(&segment, CurrentOp { index, operation, local: here }, &mut writes).await
                }
                Err(failure) => Err(failure),
            };
            match outcome {
                Err(Failure::Moved | Failure::Deposed) => self.defer_retry(index, &mut retry),
                outcome => self.batch.set_outcome(index, outcome),
            }
        }
        retry.extend(self.replicate_writes(writes, elsewhere).await);
        (segment.terms.epoch, retry)
    }

    /// Queues an operation that had no effect for the next attempt, or fails it if the deadline has passed.
    pub(super) fn defer_retry(&mut self, index: usize, retry: &mut Vec<usize>) {
        if self.is_past_deadline() {
            let failure = self.deadline_error();
            self.batch.set_outcome(index, Err(failure));
        } else {
            retry.push(index);
        }
    }
}
