//! The part of a sync job that stores a pending replica's records through [ingests](crate::repair::anti_entropy::ingester).
//!
//! Invariant: every buffered record is ingested or merged again before the job succeeds. A job that ends otherwise drops
//! its buffer, and the next one receives those records again.

use std::collections::VecDeque;

use annulus_base::types::PartitionId;
use annulus_model::causality::{RecordView, Time};
use annulus_storage::{IngestBuffer, IngestEntry, IngestedTables};
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use crate::repair::anti_entropy::sync_job::{
    FETCH_AHEAD, RETRY_DELAY, Received, STEP_LIMIT, SyncContext, SyncJob, SyncProgress, SyncStep,
};
use crate::replica::{Failure, MergeResult, Replica};
use crate::thresholds::Threshold;

/// Records above the purge floor are kept out of the ingests while they are at most this fraction of the others.
const RECENT_DIVISOR: usize = 4;

/// A job's share of an ingest.
pub(crate) struct IngestShare {
    pub(crate) buffer: IngestBuffer,
    /// Takes what is left in the buffer afterwards, and the tables that were written.
    pub(crate) result: oneshot::Sender<(IngestBuffer, IngestedTables)>,
}

/// The records of a job that are on their way through an ingest.
pub(super) struct JobIngest {
    buffer: IngestBuffer,
    /// The member's fence for all of them. `None` until a response is long enough to begin with.
    fence: Option<Time>,
    running: Option<oneshot::Receiver<(IngestBuffer, IngestedTables)>>,
    /// What the ingests have left, in key order.
    left: VecDeque<IngestEntry>,
    /// The tables that have the rest.
    pub(super) tables: IngestedTables,
    /// No buffered record has had a later dot.
    pub(super) newest: Time,
    /// The bytes of the records that were offered to the buffer, and of the recent ones that were not.
    offered_bytes: usize,
    recent_bytes: usize,
}

impl JobIngest {
    pub(super) fn new(partition: PartitionId) -> JobIngest {
        JobIngest {
            buffer: IngestBuffer::new(partition),
            fence: None,
            running: None,
            left: VecDeque::new(),
            tables: IngestedTables::default(),
            newest: Time::ZERO,
            offered_bytes: 0,
            recent_bytes: 0,
        }
    }

    /// Notes a response of `bytes`. A small partition is not worth a wait for the next ingest.
    pub(super) fn on_response(&mut self, bytes: usize, fence: Time) {
        if bytes >= Threshold::IngestedResponseBytes.get() {
            self.fence.get_or_insert(fence);
        }
    }

    /// Returns the buffer, if `received` may go there. Later syncs need not read the ingested tables if those have nothing
    /// above `floor`, so a few such records are better off in the memtable.
    pub(super) fn buffer_for(
        &mut self,
        replica: &Replica,
        received: &Received<'_>,
        floor: Time,
    ) -> Option<&mut IngestBuffer> {
        let Received { cell, record, fence, .. } = received;
        if self.fence != Some(*fence) || !replica.can_ingest(cell, record) {
            return None;
        }
        let bytes = cell.len() + record.versions().map(|version| version.payload.len()).sum::<usize>();
        let allowed = self.offered_bytes / RECENT_DIVISOR + Threshold::IngestedResponseBytes.get();
        let is_first_recent = floor > Time::ZERO && self.newest <= floor && record.newest_time() > floor;
        if is_first_recent && self.recent_bytes + bytes <= allowed {
            self.recent_bytes += bytes;
            return None;
        }
        self.offered_bytes += bytes;
        self.newest = self.newest.max(record.newest_time());
        Some(&mut self.buffer)
    }

    /// Whether some records are not stored yet.
    pub(super) fn is_pending(&self) -> bool {
        !self.buffer.is_empty() || self.running.is_some() || !self.left.is_empty()
    }

    /// Takes the result of an ingest that has ended. Returns `false` if it was lost with its records.
    fn collect(&mut self) -> bool {
        match self.running.as_mut().map(oneshot::Receiver::try_recv) {
            Some(Ok((left, tables))) => {
                self.left.extend(left.into_entries());
                self.tables.extend(&tables);
                self.running = None;
                true
            }
            Some(Err(TryRecvError::Closed)) => false,
            Some(Err(TryRecvError::Empty)) | None => true,
        }
    }
}

impl SyncJob {
    /// The memory of the records that wait for the next ingest.
    pub(crate) fn buffered_bytes(&self) -> u64 {
        self.ingest.as_ref().map_or(0, |ingest| ingest.buffer.bytes())
    }

    /// Whether the next step may add to them.
    pub(crate) fn is_buffering(&self) -> bool {
        self.is_merging() && self.ingest.as_ref().is_some_and(|ingest| ingest.fence.is_some())
    }

    /// Whether it has received everything, and cannot end before an ingest has.
    pub(crate) fn awaits_ingest(&self) -> bool {
        self.is_ending() && self.ingest.as_ref().is_some_and(JobIngest::is_pending)
    }

    /// Hands its buffer over. The share of a job that has yet to receive records is empty, and keeps room for them among the
    /// tables. Call it only if no ingest is running.
    pub(crate) fn take_share(&mut self) -> Option<IngestShare> {
        let is_ending = self.is_ending();
        let ingest = self.ingest.as_mut()?;
        // A lost result stays where it is, and fails the job at its next step.
        if !ingest.collect() || ingest.running.is_some() {
            return None;
        }
        let mut buffer = std::mem::replace(&mut ingest.buffer, IngestBuffer::new(self.partition));
        if is_ending {
            buffer.mark_last();
        }
        let (result, receiver) = oneshot::channel();
        ingest.running = (!buffer.is_empty()).then_some(receiver);
        Some(IngestShare { buffer, result })
    }

    /// Merges some of the records that an ingest has left. Returns `None` if there are none.
    pub(super) fn merge_left(&mut self, context: &SyncContext<'_>) -> Result<Option<SyncProgress>, Failure> {
        let Some(ingest) = &mut self.ingest else { return Ok(None) };
        if !ingest.collect() {
            return Ok(Some(SyncProgress::Failed));
        }
        if ingest.left.is_empty() {
            return Ok(None);
        }
        let fence = ingest.fence.unwrap_or_default();
        let mut left = std::mem::take(&mut ingest.left);
        let progress = self.merge_entries(&mut left, fence, context);
        if let Some(ingest) = &mut self.ingest {
            ingest.left = left;
        }
        if let SyncStep::Commit(committing) = &mut self.step {
            committing.position = context.replica.visible_lsn();
        }
        progress.map(Some)
    }

    fn merge_entries(
        &mut self,
        entries: &mut VecDeque<IngestEntry>,
        fence: Time,
        context: &SyncContext<'_>,
    ) -> Result<SyncProgress, Failure> {
        let replica = context.replica;
        let mut fetched = Vec::new();
        let mut bytes = 0;
        while let Some(entry) = entries.front()
            && bytes < STEP_LIMIT.bytes
        {
            let Ok(record) = RecordView::decode(entry.record()) else { return Ok(SyncProgress::Failed) };
            let received = Received { cell: entry.key(), record, fence, attempts: 0 };
            match self.merge_received(&received, &fetched, context)? {
                MergeResult::Cold => {
                    let ahead = entries.iter().skip(1).take(FETCH_AHEAD).map(|entry| entry.key().to_vec());
                    fetched = replica.fetch_batch(&replica.cold_cells(entry.key(), ahead))?;
                    continue;
                }
                MergeResult::Busy => return Ok(SyncProgress::Later(RETRY_DELAY)),
                MergeResult::Stored(_) => {}
                MergeResult::Fenced(_) => self.on_fenced(),
                MergeResult::Deposed | MergeResult::TooFarAhead | MergeResult::MissingBase => self.has_refused = true,
            }
            bytes += entry.key().len() + entry.record().len();
            entries.pop_front();
        }
        // They were charged to the bandwidth limit when they arrived.
        Ok(SyncProgress::Busy(0))
    }
}
