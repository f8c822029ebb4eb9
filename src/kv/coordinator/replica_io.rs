//! The replica for tasks on a reactor: they wait here for the disk, and for a store whose flushes or compactions are behind.

use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::Lsn;
use annulus_env::{Pool, Priority};
use annulus_storage::{Engine, Fetched};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, sleep, timeout};

use crate::coordinator::in_flight_work::InFlightWork;
use crate::coordinator::{CommitQueue, cold_reads};
use crate::replica::{Failure, Replica, SparedSet, is_chunk_key};
use crate::wire::Blob;

/// How long a stalled write waits for flushes and compaction to make progress before it fails.
const BUSY_LIMIT: Duration = Duration::from_secs(10);
/// Pause before a stalled write is retried.
const BUSY_PAUSE: Duration = Duration::from_millis(2);
/// A write is retried this often during a stall. Other causes may hold it up too, and it may have become obsolete.
const STALL_RETRY: Duration = Duration::from_millis(100);
/// A page of a transfer waits this long at most for flushes and compaction.
pub(super) const MAX_PACE_PAUSE: Duration = Duration::from_secs(2);
/// Jobs of catch-ups that may run at once.
pub(super) const COPY_THREADS: usize = 8;
/// Long reads without locks that may run at once. Each has a thread, and builds a reply of unknown size.
const LONG_READS: usize = 4;

/// Limits the total time that a stalled operation is retried.
#[derive(Default)]
pub(super) struct StallTimer {
    waited: Duration,
    operation: usize,
    background_bytes: u64,
    /// Makes flow control wait for the operation.
    stalled_write: Option<Arc<()>>,
}

impl StallTimer {
    /// Restarts the timer if `operation` is a new one: each operation gets the full time.
    pub(super) fn reset_for(&mut self, operation: usize) {
        if self.operation != operation {
            *self = StallTimer { operation, ..StallTimer::default() };
        }
    }

    /// Restarts the timer if the store is stalled, and its background work has advanced.
    fn reset_on_progress(&mut self, engine: &Engine) {
        let done = engine.background_bytes();
        if std::mem::replace(&mut self.background_bytes, done) < done && engine.is_stalled() {
            self.waited = Duration::ZERO;
        }
    }

    /// Sleeps before the next retry, or fails once the time is used up.
    pub(super) async fn wait(&mut self) -> Result<(), Failure> {
        if self.waited >= BUSY_LIMIT {
            return Err(Failure::Busy { waited_ms: BUSY_LIMIT.as_millis() as u64 });
        }
        sleep(BUSY_PAUSE).await;
        self.waited += BUSY_PAUSE;
        Ok(())
    }
}

/// The replica, with the threads that block on its disk.
pub struct ReplicaIo {
    pub(crate) replica: Arc<Replica>,
    pub(crate) pool: Arc<dyn Pool>,
    /// Held by the one stalled write that polls the store.
    stall_poller: tokio::sync::Mutex<()>,
    /// The writes that wait for the store.
    pub(super) stalled_writes: InFlightWork,
    copy_threads: Arc<Semaphore>,
    long_reads: Arc<Semaphore>,
}

impl ReplicaIo {
    pub(super) fn new(replica: Arc<Replica>, pool: Arc<dyn Pool>) -> Self {
        ReplicaIo {
            replica,
            pool,
            stall_poller: Default::default(),
            stalled_writes: InFlightWork::default(),
            copy_threads: Arc::new(Semaphore::new(COPY_THREADS)),
            long_reads: Arc::new(Semaphore::new(LONG_READS)),
        }
    }

    /// Fetches the first key of `cold`, and as many of the others as fit the size limit. If there are chunks among them,
    /// one operation needs them all.
    pub(super) async fn fetch_first(&self, mut cold: Vec<Vec<u8>>) -> Result<Vec<Fetched>, Failure> {
        if !self.replica.large_store().has_list_scan_for(&cold)
            && let Some(fetched) = cold_reads::fetch_soon(self.replica.engine(), &cold).await
        {
            return Ok(fetched);
        }
        let fetched = self.fetch_some(cold.clone()).await;
        // With only a part of its cells, that operation would stay cold and fetch them again for ever.
        if fetched.is_ok() || cold.len() == 1 || cold.iter().any(|cell| is_chunk_key(cell)) {
            return fetched;
        }
        // The corruption may affect another key, whose own operation will report it.
        cold.truncate(1);
        self.fetch_some(cold).await
    }

    pub(super) async fn fetch_some(&self, keys: Vec<Vec<u8>>) -> Result<Vec<Fetched>, Failure> {
        let replica = Arc::clone(&self.replica);
        self.on_pool(move || replica.fetch_batch(&keys)).await
    }

    /// Waits until `position` is durable, in a reactor's `queue` if one is given, otherwise by an fsync on the pool.
    pub(crate) async fn await_durable(&self, position: Lsn, queue: Option<&Arc<CommitQueue>>) -> Result<(), Failure> {
        if let Some(queue) = queue {
            return queue.wait(position).await.map_err(|error| Failure::Storage(error.to_string().into()));
        }
        if self.replica.engine().durable() >= position {
            return Ok(());
        }
        let engine = Arc::clone(self.replica.engine());
        self.on_pool(move || Ok(engine.sync_to(position)?)).await
    }

    /// Fsyncs everything that this node has stored, whatever the durability mode.
    ///
    /// # Errors
    /// Returns storage errors.
    pub async fn sync_to_disk(&self) -> Result<(), Failure> {
        let replica = Arc::clone(&self.replica);
        self.on_pool(move || replica.sync_to_disk().map(drop)).await
    }

    /// Runs `job` on the blocking pool.
    ///
    /// # Errors
    /// Fails if the job does, or if the pool stays full.
    pub async fn on_pool<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        // The job is shared because a full queue drops the box that it was offered.
        let job = Arc::new(Mutex::new(Some(job)));
        let mut stall_timer = StallTimer::default();
        loop {
            let (sender, receiver) = oneshot::channel();
            let offered = Arc::clone(&job);
            let queued = self.pool.run(Box::new(move || {
                let run = offered.lock().take();
                if let Some(run) = run {
                    drop(sender.send(run()));
                }
            }));
            if queued.is_ok() {
                return receiver.await.unwrap_or_else(|_| Err(Failure::Stopping));
            }
            stall_timer.wait().await?;
        }
    }

    /// Runs `job` on a dedicated thread.
    ///
    /// # Errors
    /// Fails if the thread cannot be started, or exits without a result.
    pub async fn run_on_own_thread<T: Send + 'static>(
        &self,
        name: &'static str,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let (sender, receiver) = oneshot::channel();
        // The caller may be gone.
        let job = move || drop(sender.send(job()));
        let spawned = self.pool.run_apart(name, Priority::Normal, Box::new(job));
        spawned.map_err(|_| Failure::Refused("cannot start a thread".into()))?;
        receiver.await.map_err(|_| Failure::Stopping)
    }

    /// Waits for the turn of a long read without locks. The caller must have no reservation for values, because the reads
    /// ahead of it may wait for those.
    ///
    /// # Panics
    /// Never: the semaphore is not closed.
    pub async fn admit_long_read(&self) -> OwnedSemaphorePermit {
        Arc::clone(&self.long_reads).acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Runs a job of a catch-up. On the pool, the cold reads of clients would queue behind it.
    pub(super) async fn on_copy_thread<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        let permit = Arc::clone(&self.copy_threads).acquire_owned().await;
        let job = move || {
            let _running = permit;
            job()
        };
        self.run_on_own_thread("copy", job).await?
    }

    /// Like [`ReplicaIo::await_durable`], for a catch-up.
    pub(super) async fn await_copy_durable(&self, position: Lsn) -> Result<(), Failure> {
        if self.replica.engine().durable() >= position {
            return Ok(());
        }
        let engine = Arc::clone(self.replica.engine());
        self.on_copy_thread(move || Ok(engine.sync_to(position)?)).await
    }

    /// Pauses before a write is retried. Of the writes that wait for the end of a stall, only the first polls the store:
    /// their retries would take the CPU from the work that they wait for.
    pub(super) async fn await_store(&self, timer: &mut StallTimer) -> Result<(), Failure> {
        let engine = self.replica.engine();
        timer.reset_on_progress(engine);
        timer.wait().await?;
        if engine.is_stalled() {
            let begun = Instant::now();
            let poll = async {
                let _poller = self.stall_poller.lock().await;
                while engine.is_stalled() {
                    sleep(BUSY_PAUSE).await;
                }
            };
            _ = Box::pin(timeout(STALL_RETRY, poll)).await;
            timer.waited += begun.elapsed();
        }
        Ok(())
    }

    /// Waits for flushes and compaction after a transfer has written `bytes`, because a write stall would affect all keys.
    pub(super) async fn pace_transfer(&self, bytes: usize, latest: Instant) {
        let engine = self.replica.engine();
        let goal = engine.pace(bytes);
        while goal.is_some_and(|goal| engine.is_paced(goal)) && Instant::now() < latest {
            sleep(BUSY_PAUSE).await;
        }
    }

    /// If the store is stalled, makes flow control wait until `guard` is dropped.
    #[inline]
    pub(super) fn track_if_stalled(&self, guard: &mut Option<Arc<()>>) {
        if guard.is_none() && self.replica.engine().is_stalled() {
            *guard = Some(self.stalled_writes.begin());
        }
    }

    /// Pauses before a write that the store has not admitted is retried. It counts as stalled until `timer` is dropped.
    pub(super) async fn await_admission(&self, timer: &mut StallTimer) -> Result<(), Failure> {
        self.track_if_stalled(&mut timer.stalled_write);
        self.await_store(timer).await
    }

    /// Adds a page to a new chunk set, at the pace of the store.
    pub(super) async fn write_copied(
        &self,
        cell: &[u8],
        copy: &Arc<SparedSet>,
        chunks: Arc<Vec<(i64, Blob)>>,
    ) -> Result<(), Failure> {
        let mut stall_timer = StallTimer::default();
        loop {
            let replica = Arc::clone(&self.replica);
            let cell = cell.to_vec();
            let copy = Arc::clone(copy);
            let page = Arc::clone(&chunks);
            let write =
                move || replica.large().write_new_chunks(&cell, &copy, page.iter().map(|(at, it)| (*at, &*it.0)));
            if let Some(position) = self.on_pool(write).await? {
                // Keeps the fsyncs that clients wait for short.
                self.await_durable(position, None).await?;
                self.pace_page(&chunks).await;
                return Ok(());
            }
            self.await_admission(&mut stall_timer).await?;
        }
    }

    pub(super) async fn pace_page(&self, chunks: &[(i64, Blob)]) {
        self.pace_transfer(chunks.iter().map(|(_, chunk)| chunk.0.len()).sum(), Instant::now() + MAX_PACE_PAUSE).await;
    }
}
