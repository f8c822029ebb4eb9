//! The scrub: a slow pass over all stored data, which finds damage that no read has met. Anti-entropy would not find it,
//! because it reads mostly recent records, and skips their chunks.
//!
//! A pass first audits the large collections (`compare.rs`), and then verifies the checksums of all SSTables. It only
//! records what it finds, and saves an outvoted copy (`set_aside.rs`); the node's quarantine monitor has it repaired.
//!
//! Invariant: the saved position never passes a collection that waits for its repair, because that list is not durable.

mod compare;
mod progress;
mod set_aside;
mod verdict;

pub use set_aside::{CollectionWriter, NewCollectionWriter, OutvotedKey};

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_base::types::{DATABASES, Database, SLOTS};
use annulus_env::{Pool, Priority};
use annulus_storage::ScanRange;
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use crate::coordinator::Cluster;
use crate::replica::{AUDIT_STEP_BYTES, Failure, Replica};
use crate::services::scrub::compare::MAX_COLLECTIONS;
use crate::services::scrub::progress::{KeyHead, ScrubPosition, ScrubProgress};

/// The bytes read per second, unless a pass would then take more than about half of its interval.
const MIN_BANDWIDTH: f64 = (8 << 20) as f64;
/// A pass reads about twice what is stored.
const READS_PER_INTERVAL: f64 = 4.0;
/// How often the scrub looks whether a pass is due, and whether damaged collections still exist.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// The least time between two passes that could not compare everything. It doubles each time.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(15);

const START: ScrubPosition = ScrubPosition::Collections { from: [0; 7] };

/// The counters of the scrub since the node started.
#[derive(Debug, Default)]
pub struct ScrubStats {
    /// Passes finished.
    pub passes: AtomicU64,
    /// Bytes read for this node's own passes.
    pub read_bytes: AtomicU64,
    /// Large collections that could not be compared with another replica.
    pub uncompared: AtomicU64,
    /// Large collections that the other replicas have outvoted, and that were set aside.
    pub outvoted: AtomicU64,
    /// When the last pass ended, even before the start, in milliseconds since the Unix epoch; 0 if none has.
    pub finished_ms: AtomicU64,
}

impl ScrubStats {
    fn add_uncompared(&self, count: usize) {
        self.uncompared.fetch_add(count as u64, Ordering::Relaxed);
    }
}

struct Scrub<'a> {
    scrubber: &'a Scrubber,
    stats: &'a ScrubStats,
    new_writer: NewCollectionWriter,
    interval: Duration,
    /// Bytes per second.
    bandwidth: f64,
    progress: ScrubProgress,
    saved: Option<ScrubProgress>,
    saved_at: Instant,
    pruned_at: Instant,
}

/// Runs this node's scrub, and answers the audits of other members.
pub struct Scrubber {
    replica: Arc<Replica>,
    pool: Arc<dyn Pool>,
    /// `None` on a standalone node.
    cluster: Option<Arc<Cluster>>,
    /// Whether the node has started without keys.
    was_empty: bool,
}

impl Scrubber {
    /// Call it before the node serves.
    #[must_use]
    pub fn new(replica: Arc<Replica>, pool: Arc<dyn Pool>, cluster: Option<Arc<Cluster>>) -> Self {
        let was_empty = (0..DATABASES).all(|database| replica.count(Database(database)) == 0);
        Scrubber { replica, pool, cluster, was_empty }
    }

    fn cluster(&self) -> Option<&Arc<Cluster>> {
        self.cluster.as_ref()
    }

    /// Begins a pass `interval` after the end of the last one, or none if that is zero. Never returns.
    pub fn run<'a>(
        &'a self,
        interval: Duration,
        stats: &'a ScrubStats,
        new_writer: NewCollectionWriter,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if interval.is_zero() {
                return std::future::pending().await;
            }
            let is_empty = self.was_empty;
            let load = |replica: &Replica| {
                let (disk, dir) = replica.ledger().place();
                ScrubProgress::load(&**disk, dir)
            };
            let saved = self.at_low_priority(load).await.ok().flatten();
            let progress = saved.unwrap_or(ScrubProgress {
                position: if is_empty { ScrubPosition::Finished } else { START },
                finished_ms: if is_empty { self.replica.clock().system_time_ms() } else { 0 },
                is_comparing: true,
                has_compared: is_empty,
            });
            let now = Instant::now();
            let bandwidth = MIN_BANDWIDTH;
            let scrub = Scrub {
                scrubber: self,
                stats,
                new_writer,
                interval,
                bandwidth,
                progress,
                saved,
                saved_at: now,
                pruned_at: now,
            };
            scrub.run().await;
        })
    }

    /// Runs `job` on a thread that no client waits for.
    async fn at_low_priority<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Replica) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let (sender, receiver) = oneshot::channel();
        let replica = Arc::clone(&self.replica);
        let queued = self.pool.run_apart("scrub", Priority::Low, Box::new(move || drop(sender.send(job(&replica)))));
        queued.map_err(|_| Failure::Busy { waited_ms: 0 })?;
        receiver.await.map_err(|_| Failure::Stopping)
    }
}

impl Scrub<'_> {
    async fn run(mut self) {
        let mut retry_delay = FIRST_RETRY_DELAY;
        loop {
            self.stats.finished_ms.store(self.progress.finished_ms, Ordering::Relaxed);
            self.do_upkeep().await;
            sleep(POLL_INTERVAL).await;
            if self.progress.position == ScrubPosition::Finished {
                let now_ms = self.scrubber.replica.clock().system_time_ms();
                // After the clock has gone back, a pass must not wait for it.
                let age = Duration::from_millis(now_ms.abs_diff(self.progress.finished_ms));
                if !self.progress.has_compared && age >= retry_delay && self.can_compare() {
                    retry_delay = retry_delay.saturating_mul(2);
                } else if age < self.interval {
                    continue;
                }
                self.progress = ScrubProgress { position: START, is_comparing: true, ..self.progress };
            }
            if let Err(failure) = self.finish_pass().await {
                tracing::debug!(%failure, "the scrub cannot continue now");
            }
        }
    }

    fn can_compare(&self) -> bool {
        self.scrubber
            .cluster()
            .is_some_and(|cluster| cluster.responsive_peers().len() + 1 == cluster.view().topology.members().len())
    }

    async fn finish_pass(&mut self) -> Result<(), Failure> {
        let stored = self.scrubber.replica.stored_bytes() as f64;
        self.bandwidth = MIN_BANDWIDTH.max(READS_PER_INTERVAL * stored / self.interval.as_secs_f64());
        if let ScrubPosition::Collections { from } = self.progress.position {
            self.audit_collections(from).await?;
            self.progress.position = ScrubPosition::Tables { from: 0 };
        }
        if let ScrubPosition::Tables { from } = self.progress.position {
            self.verify_tables(from).await?;
        }
        self.progress.position = ScrubPosition::Finished;
        self.progress.finished_ms = self.scrubber.replica.clock().system_time_ms();
        self.progress.has_compared |= self.progress.is_comparing;
        self.stats.passes.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    async fn audit_collections(&mut self, from: KeyHead) -> Result<(), Failure> {
        let scrubber = self.scrubber;
        let mut next = Some(from.to_vec());
        while let Some(from) = next {
            let mut head = KeyHead::default();
            head.iter_mut().zip(&from).for_each(|(byte, source)| *byte = *source);
            self.progress.position = ScrubPosition::Collections { from: head };
            let range = ScanRange { from, to: SLOTS.to_be_bytes().to_vec() };
            let Ok(page) = scrubber.at_low_priority(move |replica| replica.large().collection_page(&range)).await?
            else {
                // The engine reports the unreadable table.
                let slot = u16::from_be_bytes([head[0], head[1]]) + 1;
                next = (slot < SLOTS).then(|| slot.to_be_bytes().to_vec());
                self.progress.is_comparing = false;
                self.pace(AUDIT_STEP_BYTES).await;
                continue;
            };
            self.pace(page.bytes).await;
            let partition_of = |cell: &[u8]| scrubber.replica.partition_of_cell(cell);
            for same_partition in page.cells.chunk_by(|one, other| partition_of(one) == partition_of(other)) {
                for cells in same_partition.chunks(MAX_COLLECTIONS) {
                    self.audit(partition_of(&cells[0]), cells.to_vec()).await?;
                }
            }
            next = page.next;
        }
        Ok(())
    }

    /// Tables that are written meanwhile wait for the next pass.
    async fn verify_tables(&mut self, from: u64) -> Result<(), Failure> {
        let scrubber = self.scrubber;
        let numbers = scrubber.at_low_priority(|replica| replica.engine().table_numbers()).await?;
        for number in numbers.into_iter().filter(|number| *number >= from) {
            self.progress.position = ScrubPosition::Tables { from: number };
            let mut next = scrubber.at_low_priority(move |replica| replica.engine().scrub_table(number)).await?;
            while let Some(mut table) = next.take() {
                let step = move |replica: &Replica| {
                    table.step(replica.engine(), AUDIT_STEP_BYTES as u64).map(|bytes| (table, bytes))
                };
                if let Some((table, bytes)) = scrubber.at_low_priority(step).await? {
                    next = Some(table);
                    self.pace(bytes as usize).await;
                }
            }
        }
        Ok(())
    }

    /// Waits for the bandwidth of `bytes` that were read.
    async fn pace(&mut self, bytes: usize) {
        self.stats.read_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        sleep(Duration::from_secs_f64(bytes as f64 / self.bandwidth)).await;
        self.do_upkeep().await;
    }

    /// Prunes the list of damaged collections and saves the progress, when that is due.
    async fn do_upkeep(&mut self) {
        let scrubber = self.scrubber;
        let damaged = scrubber.replica.large_store().damaged_collections();
        if self.pruned_at.elapsed() >= POLL_INTERVAL && damaged.count() > 0 {
            self.pruned_at = Instant::now();
            drop(scrubber.at_low_priority(|replica| replica.large().prune_damaged_collections()).await);
        }
        let progress = self.progress;
        let is_due = progress.position == ScrubPosition::Finished || self.saved_at.elapsed() >= SAVE_INTERVAL;
        if is_due && self.saved != Some(progress) && !damaged.has_repairable() {
            let save = move |replica: &Replica| {
                let (disk, dir) = replica.ledger().place();
                progress.save(&**disk, dir)
            };
            self.saved_at = Instant::now();
            if let Ok(Ok(())) = scrubber.at_low_priority(save).await {
                self.saved = Some(progress);
            }
        }
    }
}
