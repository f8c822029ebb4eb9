//! Keeps one slow key from holding up the other callers of a segment.
//!
//! Such a segment waits for no lock, here or on a replica. An operation whose read would have to wait fails with [`ALONE`], and its
//! caller runs it again. A write that is already stored is left to its caller, which sends the same record again.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::time::Instant;

use crate::coordinator::cluster::Cluster;
use crate::coordinator::replicated::SegmentRun;
use crate::coordinator::replicated::segment::BatchSegment;
use crate::coordinator::replicated::write_round::{PendingWrite, PendingWrites, WriteRound, slice_of};
use crate::peer::CallContext;
use crate::replica::{Failure, Retry};

pub(in crate::coordinator::replicated) const ALONE: Failure = Failure::Retry(Retry::Alone);

/// Writes that are stored, but lack the acknowledgements of replicas on which their keys are locked.
pub(in crate::coordinator::replicated) struct LockedWrites {
    writes: PendingWrites,
    pub(in crate::coordinator::replicated) terms: CallContext,
    /// The start of the first round that has sent them.
    begun: Instant,
    /// Makes a leader that steps down wait for the results among them.
    pub(in crate::coordinator::replicated) update_guard: Option<Arc<()>>,
}

impl LockedWrites {
    pub(in crate::coordinator::replicated) fn new(terms: CallContext, begun: Instant) -> LockedWrites {
        LockedWrites { writes: PendingWrites::default(), terms, begun, update_guard: None }
    }

    /// The operations that wait for them.
    pub(in crate::coordinator::replicated) fn indexes(&self) -> BTreeSet<usize> {
        self.writes.all.iter().flat_map(|write| &write.indexes).copied().collect()
    }

    /// Adds `write`, whose key and record lie in `bytes`.
    pub(in crate::coordinator::replicated) fn push(&mut self, mut write: PendingWrite, bytes: &[u8]) {
        for range in [&mut write.key, &mut write.record] {
            let start = self.writes.bytes.len();
            self.writes.bytes.extend_from_slice(slice_of(bytes, range));
            *range = start..self.writes.bytes.len();
        }
        self.writes.all.push(write);
    }

    /// Copies the writes of the `count` operations from `first` on, and numbers those from zero.
    pub(super) fn select(&self, first: usize, count: usize) -> Option<Box<LockedWrites>> {
        let mut selected = LockedWrites::new(self.terms, self.begun);
        selected.update_guard.clone_from(&self.update_guard);
        for write in &self.writes.all {
            let indexes = write.indexes.iter().filter_map(|index| index.checked_sub(first));
            let write = PendingWrite { indexes: indexes.filter(|index| *index < count).collect(), ..write.clone() };
            if !write.indexes.is_empty() {
                selected.push(write, &self.writes.bytes);
            }
        }
        (!selected.writes.all.is_empty()).then(|| Box::new(selected))
    }

    pub(in crate::coordinator::replicated) fn into_round(self, cluster: &Cluster) -> WriteRound<'_> {
        WriteRound::resume(cluster, self.terms, self.begun, self.writes)
    }
}

impl SegmentRun<'_> {
    /// Whether the operations of `segment` belong to several callers. One that is planned again waits like any other, because the
    /// later operations of its caller may have run.
    pub(in crate::coordinator::replicated) fn isolates(&self, segment: &BatchSegment<'_>) -> bool {
        self.batch.has_several_callers() && !segment.is_replan
    }

    /// If `segment` has several callers, leaves to them the keys that need more than this read round.
    pub(in crate::coordinator::replicated) fn isolate_slow_reads(&self, segment: &mut BatchSegment<'_>) {
        if !self.isolates(segment) {
            return;
        }
        for read in &mut segment.reads {
            let needs_more = read.has_missing_elements || read.has_timed_out();
            if (needs_more || read.confirms_expiry && self.is_unconfirmed(read)) && !self.is_past_deadline() {
                read.has_missing_elements = false;
                read.reject(ALONE);
            }
        }
    }

    /// Whether a write stall has lasted for so long that the segment might time out. Only a single caller can start again.
    pub(in crate::coordinator::replicated) fn leaves_stall_to_callers(&self) -> bool {
        self.stops_at_lock
            && self.batch.has_several_callers()
            && self.begun.elapsed() >= self.cluster.options().timeout / 2
    }

    /// Sends `locked` again, and waits for the locks this time.
    pub(in crate::coordinator::replicated) async fn finish_locked_writes(&mut self, mut locked: LockedWrites) {
        self.update_guard = locked.update_guard.take();
        let writes = locked.into_round(self.cluster);
        let epoch = writes.epoch();
        let unfinished = self.replicate_writes(writes, Vec::new()).await;
        self.replan_writes(epoch, unfinished).await;
        if self.batch.has_several_callers() {
            // The wait may have used up their time. Alone, each gets a new timeout.
            let count = self.batch.len();
            self.batch.fail_until(count, ALONE);
        }
    }
}
