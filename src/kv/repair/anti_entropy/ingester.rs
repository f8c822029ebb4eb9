//! Gathers the records that the jobs of moves have buffered, and has the engine ingest them on another thread.
//!
//! An ingest takes about six fsyncs and writes whole tables, so all jobs share it, as writes share a commit. One runs at a
//! time, while the jobs fill their next buffers.
//!
//! Invariant: while an ingest runs, the worker starts no job for its partitions, and adopts no topology that changes their
//! replica lists. *Breaks otherwise:* the records of a cancelled job appear after another has ended the move and raised the
//! fence, or in a partition that this node does not own and has found empty.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Wake;
use std::time::Duration;

use annulus_base::types::{Epoch, PartitionId};
use annulus_env::Priority;
use annulus_model::ring::Topology;
use annulus_storage::{Engine, IngestBuffer, IngestedTables};
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use crate::repair::ResponseWaker;
use crate::repair::anti_entropy::sync_job::{IngestShare, SyncJob};
use crate::repair::anti_entropy::{AntiEntropyParts, AntiEntropyStats};
use crate::thresholds::Threshold;

/// How long records stay buffered at most. A job that fails loses them, and one that has all of its records waits for them.
const MAX_DELAY: Duration = Duration::from_secs(2);

/// Decides when the buffers of the jobs are ingested.
pub(super) struct Ingester {
    stats: Arc<AntiEntropyStats>,
    waker: Arc<ResponseWaker>,
    /// Closed at the end of the running ingest.
    running: Option<oneshot::Receiver<()>>,
    /// Its partitions, each with the epoch of its replica lists.
    partitions: Vec<(PartitionId, Epoch)>,
    /// Since when there have been records for the next one.
    buffered_since: Option<Duration>,
    is_full: bool,
}

impl Ingester {
    pub(super) fn new(stats: Arc<AntiEntropyStats>, waker: Arc<ResponseWaker>) -> Ingester {
        Ingester { stats, waker, running: None, partitions: Vec::new(), buffered_since: None, is_full: false }
    }

    /// Notes the end of an ingest, and returns whether the worker may act on `topology`.
    pub(super) fn permits(&mut self, topology: &Topology) -> bool {
        if self.running.take_if(|running| running.try_recv() != Err(TryRecvError::Empty)).is_some() {
            self.partitions.clear();
        }
        self.partitions.iter().all(|(partition, changed)| topology.partition(*partition).changed == *changed)
    }

    /// The partitions of the running ingest.
    pub(super) fn partitions(&self) -> impl Iterator<Item = PartitionId> + '_ {
        self.partitions.iter().map(|(partition, _)| *partition)
    }

    /// Whether the jobs must buffer nothing more until the running ingest has ended.
    pub(super) fn is_full(&self) -> bool {
        self.is_full
    }

    /// Starts an ingest if one is due, and returns whether it has taken the buffers. `jobs` are those of all moves, and
    /// `is_busy` is whether the worker has more to do at once, which may be to start another.
    pub(super) fn step(
        &mut self,
        parts: &AntiEntropyParts,
        jobs: &mut [&mut SyncJob],
        is_busy: bool,
        now: Duration,
    ) -> bool {
        let limit = parts.replica.engine().ingest_bytes();
        let bytes: u64 = jobs.iter().map(|job| job.buffered_bytes()).sum();
        self.buffered_since = (bytes > 0).then(|| self.buffered_since.unwrap_or(now));
        self.is_full = bytes >= limit.max(1);
        let may_grow = is_busy || jobs.iter().any(|job| !job.awaits_ingest());
        let is_due = self.buffered_since.is_some_and(|since| self.is_full || !may_grow || now >= since + MAX_DELAY);
        if !is_due || self.running.is_some() {
            return false;
        }
        (self.buffered_since, self.is_full) = (None, false);
        let shares = jobs.iter_mut().filter_map(|job| Some(((job.partition, job.changed), job.take_share()?)));
        let shares: BTreeMap<_, _> = shares.collect();
        if bytes >= limit.min(Threshold::MinIngestBytes.get() as u64) {
            self.start(parts, shares);
        } else {
            // The jobs write so little themselves.
            shares.into_values().for_each(|share| drop(share.result.send((share.buffer, IngestedTables::default()))));
        }
        true
    }

    /// It runs at normal priority, because the writers of its keys wait. If it cannot start, its jobs fail.
    fn start(&mut self, parts: &AntiEntropyParts, shares: BTreeMap<(PartitionId, Epoch), IngestShare>) {
        self.partitions = shares.iter().filter(|(_, share)| !share.buffer.is_empty()).map(|(key, _)| *key).collect();
        let (end, running) = oneshot::channel();
        self.running = Some(running);
        let engine = Arc::clone(parts.replica.engine());
        let stats = Arc::clone(&self.stats);
        let waker = Arc::clone(&self.waker);
        let job = move || {
            stats.ingested_bytes.fetch_add(ingest(&engine, shares.into_values()), Ordering::Relaxed);
            drop(end);
            waker.wake();
        };
        if parts.pool.run_apart("ingest", Priority::Normal, Box::new(job)).is_err() {
            tracing::debug!("cannot start a thread for an ingest now");
        }
    }
}

/// Ingests the buffers, whose partitions ascend, and tells their jobs. Returns the bytes that were stored.
fn ingest(engine: &Engine, shares: impl Iterator<Item = IngestShare>) -> u64 {
    let (mut buffers, results): (Vec<_>, Vec<_>) = shares.map(|share| (share.buffer, share.result)).unzip();
    let total = |buffers: &[IngestBuffer]| buffers.iter().map(IngestBuffer::bytes).sum::<u64>();
    let before = total(&buffers);
    // The jobs meet the same error when they write the records themselves.
    let tables = engine.ingest(&mut buffers).unwrap_or_else(|error| {
        tracing::debug!(%error, "cannot ingest copied records now");
        IngestedTables::default()
    });
    let stored = before - total(&buffers);
    for (left, result) in buffers.into_iter().zip(results) {
        drop(result.send((left, tables.clone())));
    }
    stored
}
