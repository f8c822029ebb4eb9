//! Reads and merges the local replica's records for quorum rounds, transactions and catch-ups, waiting for the disk where needed.

use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Lsn, PartitionId};
use annulus_model::causality::{RecordDraft, RecordView, Time};
use annulus_storage::Fetched;
use tokio::time::{Instant, sleep};

use crate::coordinator::{Cluster, FETCH_KEYS, ReplicaIo, StallTimer};
use crate::replica::{Failure, MergeResult, ReadResult, RecordOrigin, put_limited};
use crate::thresholds::Threshold;
use crate::wire::{DigestEncoder, MessageBuilder, ReadAnswer, ReadExtent};

/// How often to poll for an earlier write of the same key.
pub(super) const POLLS_PER_KEY: usize = 20;
/// Limit on such polls for all items of one message.
const POLLS_PER_MESSAGE: usize = 1000;
const POLL_PAUSE: Duration = Duration::from_millis(1);

/// For this long after a write of a key, it is worth waiting for a delta that another has overtaken.
pub(super) const HOT_KEY_MS: u64 = 1000;

/// The reads of a round start no further fetch once they have waited this fraction of the request timeout for a node's disk.
const DISK_TIME_DIVISOR: u32 = 8;

/// Returns the cells that are needed next. On a cache miss, the cold ones among them are fetched too.
type UpcomingCells<'a> = &'a (dyn Fn() -> Vec<Vec<u8>> + Sync);

/// Reads and merges cells one at a time, fetching cold records from disk.
pub(super) struct CellLoader<'a> {
    io: &'a ReplicaIo,
    cluster: &'a Cluster,
    fetched: Vec<Fetched>,
    /// Remaining polls for overtaken deltas. Limited because other items wait for the same answer.
    polls_left: usize,
    /// The size of the values that its answers have left out.
    outlined_bytes: usize,
    disk_time: Duration,
    is_out_of_time: bool,
}

impl<'a> CellLoader<'a> {
    pub(super) fn new(io: &'a ReplicaIo, cluster: &'a Cluster) -> Self {
        let (fetched, outlined_bytes, disk_time, is_out_of_time) = Default::default();
        CellLoader { io, cluster, fetched, polls_left: POLLS_PER_MESSAGE, outlined_bytes, disk_time, is_out_of_time }
    }

    /// Whether the disk has taken so much of a round's time that it should be asked for nothing more.
    #[inline]
    pub(super) fn has_waited_long(&self) -> bool {
        !self.disk_time.is_zero() && self.disk_time >= self.cluster.options().timeout / DISK_TIME_DIVISOR
    }

    /// Whether `cell` and all after it are left to the next round, which has a timeout of its own.
    #[inline]
    pub(super) fn is_out_of_time(&mut self, cell: &[u8]) -> bool {
        self.is_out_of_time = self.is_out_of_time
            || self.has_waited_long() && matches!(self.try_read(cell, &mut |_| ()), Ok(ReadResult::Cold));
        self.is_out_of_time
    }

    /// Frees the records from disk unless they are small. Call it before a wait, because nobody has reserved memory for them.
    pub(super) fn drop_large_fetch(&mut self) {
        if self.fetched.iter().map(Fetched::value_bytes).sum::<usize>() > Threshold::FreeReadBytes.get() {
            self.fetched = Vec::new();
        }
    }

    /// Whether an answer of `bytes` takes no further item of this extent.
    pub(super) fn is_answer_full(&self, extent: ReadExtent, bytes: usize) -> bool {
        match extent {
            ReadExtent::Context | ReadExtent::RecordDigest => false,
            ReadExtent::Record | ReadExtent::Header => bytes >= Threshold::FrameBytes.get(),
            ReadExtent::Limited(limit) => {
                bytes >= limit.max(Threshold::UnreservedAnswerBytes.get()).min(Threshold::FrameBytes.get())
                    || self.outlined_bytes >= Threshold::OutlinedBytes.get()
            }
        }
    }

    /// Passes the record of `cell` to the callback. Returns the position that must be durable before the record is
    /// revealed.
    pub(super) async fn read(
        &mut self,
        cell: &[u8],
        upcoming: UpcomingCells<'_>,
        visit: &mut (dyn FnMut(&RecordView<'_>) + Send),
    ) -> Result<Lsn, Failure> {
        loop {
            match self.io.replica.read_record(cell, &self.fetched, visit)? {
                ReadResult::Done(position) => return Ok(position),
                ReadResult::Cold => self.fetch(cell, upcoming).await?,
            }
        }
    }

    /// Like [`CellLoader::read`], unless that would have to wait for the disk.
    pub(super) fn try_read(&self, cell: &[u8], visit: &mut dyn FnMut(&RecordView<'_>)) -> Result<ReadResult, Failure> {
        self.io.replica.read_record(cell, &self.fetched, visit)
    }

    /// Appends the answer to a read of `cell`. Returns the position that must be durable before it is sent.
    pub(super) async fn answer(
        &mut self,
        cell: &[u8],
        upcoming: UpcomingCells<'_>,
        extent: ReadExtent,
        partition: PartitionId,
        batch: &mut MessageBuilder,
    ) -> Result<Lsn, Failure> {
        let replica = &self.io.replica;
        let floor = replica.gc().floor(partition);
        let mut record = Vec::new();
        let mut value_bytes = 0;
        let position;
        match extent {
            ReadExtent::Record => (record, position) = self.read_with_elements(cell, upcoming).await?,
            ReadExtent::Header | ReadExtent::Limited(_) => {
                let limit = if let ReadExtent::Limited(limit) = extent { limit } else { usize::MAX };
                let put = &mut |found: &RecordView<'_>| value_bytes = put_limited(found, limit, &mut record);
                position = self.read(cell, upcoming, put).await?;
            }
            ReadExtent::Context | ReadExtent::RecordDigest => {
                let emit = &mut |record: &RecordView<'_>| batch.push(&DigestEncoder { record: *record, floor, extent });
                return self.read(cell, upcoming, emit).await;
            }
        }
        self.outlined_bytes += value_bytes;
        batch.push(&match value_bytes {
            0 => ReadAnswer::Record { floor, fence: replica.advertised_fence(partition), record: &record },
            _ => ReadAnswer::Outline { floor, value_bytes, record: &record },
        });
        Ok(position)
    }

    /// Returns the record of `cell` with all elements of large collections, and the position that must be durable
    /// before it is revealed.
    pub(super) async fn read_with_elements(
        &mut self,
        cell: &[u8],
        upcoming: UpcomingCells<'_>,
    ) -> Result<(Vec<u8>, Lsn), Failure> {
        let mut record = Vec::new();
        loop {
            match self.io.replica.large().read_full_record(cell, &self.fetched, &mut record)? {
                ReadResult::Done(position) => return Ok((record, position)),
                ReadResult::Cold => self.fetch(cell, upcoming).await?,
            }
        }
    }

    /// Merges `record` into the record of `cell`. Retries on [`MergeResult::Cold`], and for a limited time on
    /// [`MergeResult::Busy`]. A record whose elements are missing here and do not arrive shortly yields
    /// [`MergeResult::Deposed`], which is how senders learn that the key needs a repair.
    ///
    /// Advances the local clock past the merged record, within the allowed skew: a flush covers everything up to the
    /// greatest clock of the reachable members, which must include all that they store.
    pub(super) async fn merge(
        &mut self,
        cell: &[u8],
        upcoming: UpcomingCells<'_>,
        record: &RecordView<'_>,
        origin: RecordOrigin,
    ) -> Result<MergeResult, Failure> {
        let mut stall_timer = StallTimer::default();
        let mut polls = 0;
        let mut prepared = None;
        let mut fetches = 0;
        loop {
            if prepared.is_none() && self.io.replica.large().is_long_merge(cell, record, &self.fetched, fetches) {
                let replica = Arc::clone(&self.io.replica);
                let cell = cell.to_vec();
                let record = RecordDraft::from_record(record).to_record();
                let prepare = move || replica.large().prepare_merge(&cell, &record.view());
                prepared = Some(Box::pin(self.io.run_on_own_thread("long-merge", prepare)).await.unwrap_or_default());
            }
            match self.io.replica.merge_record(cell, record, origin, &self.fetched)? {
                MergeResult::Cold => {
                    fetches += 1;
                    self.fetch(cell, upcoming).await?;
                }
                MergeResult::Busy => self.io.await_admission(&mut stall_timer).await?,
                MergeResult::MissingBase if self.buffer_delta(cell, record, origin) => return Ok(MergeResult::Deposed),
                MergeResult::MissingBase if self.await_earlier_delta(cell, origin, polls).await => polls += 1,
                MergeResult::MissingBase => {
                    if origin.counts_for_quorum && origin.latest.is_none() {
                        self.io.replica.leadership().queue_reproposal(cell);
                    }
                    return Ok(MergeResult::Deposed);
                }
                taken => {
                    if matches!(taken, MergeResult::Stored(_) | MergeResult::Fenced(_)) {
                        self.io.replica.clock().observe(record.newest_time(), self.cluster.options().max_skew);
                    }
                    return Ok(taken);
                }
            }
        }
    }

    /// Buffers a delta if its collection is being fetched, and returns whether it is.
    fn buffer_delta(&self, cell: &[u8], record: &RecordView<'_>, origin: RecordOrigin) -> bool {
        // A quarantined replica gets fresh writes too, but they do not count towards a quorum.
        (origin.counts_for_quorum || origin.latest.is_some())
            && self.cluster.transfers().keep_delta(cell, record, origin.fence)
    }

    /// Pauses for an earlier delta that a record has overtaken, given the number of polls so far, and returns whether
    /// it paused. A fresh write always waits a few times, and longer while its key is hot. A read repair waits only a
    /// few times, and only if the key is hot.
    async fn await_earlier_delta(&mut self, cell: &[u8], origin: RecordOrigin, polls: usize) -> bool {
        match (origin.latest.is_some(), polls < POLLS_PER_KEY) {
            (true, true) => self.pause().await,
            (true, false) | (false, true) => origin.counts_for_quorum && self.await_next_delta(cell).await,
            (false, false) => false,
        }
    }

    /// Pauses if more deltas of `cell` are probably in flight, and returns whether it paused.
    pub(super) async fn await_next_delta(&mut self, cell: &[u8]) -> bool {
        self.is_hot(cell) && self.pause().await
    }

    /// Pauses unless the polls for this message are used up, and returns whether it paused.
    async fn pause(&mut self) -> bool {
        let Some(polls) = self.polls_left.checked_sub(1) else { return false };
        self.polls_left = polls;
        sleep(POLL_PAUSE).await;
        true
    }

    /// Whether `cell` was written very recently, so that more writes are probably in flight.
    fn is_hot(&self, cell: &[u8]) -> bool {
        let replica = &self.io.replica;
        let mut newest = Time::ZERO;
        let shown = replica.read_record(cell, &self.fetched, &mut |record| newest = record.newest_time());
        shown.is_ok() && replica.clock().now().own_ms() < newest.wall_ms() + HOT_KEY_MS
    }

    async fn fetch(&mut self, cell: &[u8], upcoming: UpcomingCells<'_>) -> Result<(), Failure> {
        let others = upcoming().into_iter().take(FETCH_KEYS);
        let cold = self.io.replica.cold_cells(cell, others);
        let begun = Instant::now();
        self.fetched = self.io.fetch_first(cold).await?;
        self.disk_time += begun.elapsed();
        Ok(())
    }
}
