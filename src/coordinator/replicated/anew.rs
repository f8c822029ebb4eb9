//! Writes that have come to nothing because the cluster has changed since they were planned: a flush has taken them of which this node
//! had not heard, or whoever they were passed on to holds their keys no more. They are planned again, by what holds now, until the time
//! of their command is over; what was done with them is not done again.

use crate::coordinator::replicated::plan::Planned;
use crate::coordinator::replicated::spread::Spread;
use crate::coordinator::replicated::{Replicating, Turn};
use crate::replica::Failure;
use crate::types::Epoch;

impl Replicating<'_> {
    /// Carries out operations that were planned by the topology of `epoch`.
    pub(super) async fn write_anew(&mut self, mut epoch: Epoch, mut operations: Vec<usize>) {
        while !operations.is_empty() {
            self.await_view_after(epoch).await;
            // Those on one key in their order.
            operations.sort_unstable();
            (epoch, operations) = self.write_by_view(operations).await;
        }
    }

    /// Plans them by the topology of now; its epoch, and those that still have to be carried out.
    async fn write_by_view(&mut self, mut operations: Vec<usize>) -> (Epoch, Vec<usize>) {
        let mut segment = self.prepare(operations.iter().copied()).await;
        let plans = std::mem::take(&mut segment.plans);
        // What there was no room to ask about.
        let mut again = operations.split_off(plans.len());
        let (mut spread, mut elsewhere) = (Spread::new(self.cluster, segment.terms), Vec::new());
        for (index, plan) in operations.into_iter().zip(plans) {
            let Some(operation) = self.batch.cell(index) else { continue };
            let outcome = match plan {
                Ok(Planned::Elsewhere(members)) if !self.is_late() => {
                    elsewhere.push((index, members));
                    continue;
                }
                Ok(Planned::Elsewhere(_)) => Err(Failure::Moved),
                Ok(Planned::Here(here)) => self.carry_out(&segment, Turn { index, operation, here }, &mut spread).await,
                Err(failure) => Err(failure),
            };
            match outcome {
                Err(Failure::Moved | Failure::Deposed) => self.put_off(index, &mut again),
                outcome => self.batch.settle(index, outcome),
            }
        }
        again.extend(self.spread(spread, elsewhere).await);
        (segment.terms.epoch, again)
    }

    /// Leaves an operation of which nothing was done to the next time, if there is time for one.
    pub(super) fn put_off(&mut self, index: usize, again: &mut Vec<usize>) {
        if self.is_late() {
            let failure = self.too_late();
            self.batch.settle(index, Err(failure));
        } else {
            again.push(index);
        }
    }
}
