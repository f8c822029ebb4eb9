//! Group commit: a per-reactor queue in which replies wait until the data they show is durable.
//!
//! The first waiter of a reactor turn wakes that reactor's commit task, which runs after every ready connection has
//! appended to the WAL. With `everysec` and `none`, the task writes the WAL buffer to the OS once for all waiters; if
//! there are many, it first lets newly arrived requests join. With `sync`, it notifies the engine's commit thread,
//! which gathers writes before the fsync and so starts with a whole turn rather than its first write. That thread's
//! hook wakes one task per reactor, which wakes the connections, so no connection is woken across cores. A replicated
//! write starts its local commit before it is sent, so that all replicas write their WALs in parallel.
//!
//! Invariant: a waiter is woken only when `durable >= its position`, when the engine has failed (the caller checks), or
//! when the disk is full and appended data waits indefinitely for space.
//! Invariant: while there are waiters, the task polls periodically even without a signal.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Poll, Waker};
use std::time::Duration;

use annulus_base::types::Lsn;
use annulus_storage::{Durability, Engine};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use crate::coordinator::replicated::SharedRounds;
use crate::planted::Bug;

/// How long the task waits for a signal before it checks anyway.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// This many new waiters suggest that more are about to arrive.
const GATHER_THRESHOLD: usize = 4;
/// How often the task yields so that the reactor can poll its sockets for more writers.
const MAX_GATHER_YIELDS: usize = 2;

/// Why a WAL position did not become durable.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DurabilityError {
    /// The engine has failed. Nothing more is acknowledged, and the process is about to stop.
    #[error("{0}")]
    Failed(String),
    /// The disk is full. The write takes effect once there is space, unless the process ends first.
    #[error("{0}; the write is not durable yet")]
    Full(String),
}

/// The connections of one reactor that wait for durability.
pub struct CommitQueue {
    engine: Arc<Engine>,
    durability: Durability,
    // Wakes this reactor's commit task. Shared with the engine's hook.
    signal: Arc<Notify>,
    // Never contended, because the waiters and the task share a thread. It is a mutex because peer requests run in
    // futures that must be `Send`.
    waiters: Mutex<Vec<(Lsn, Waker)>>,
    // Whether the task was signalled since it last ran.
    is_signalled: AtomicBool,
    // The number of writers since the task last ran, and the greatest position requested.
    writers: AtomicU64,
    newest: AtomicU64,
    /// Group commit across nodes, for the same callers.
    pub(super) rounds: SharedRounds,
}

impl CommitQueue {
    /// Creates a queue for the reactor that will run [`CommitQueue::serve`]. The engine's hook notifies `signal`.
    #[must_use]
    pub fn new(engine: Arc<Engine>, durability: Durability, signal: Arc<Notify>) -> Arc<Self> {
        Arc::new(CommitQueue {
            engine,
            durability,
            signal,
            waiters: Mutex::default(),
            is_signalled: AtomicBool::new(false),
            writers: AtomicU64::new(0),
            newest: AtomicU64::new(0),
            rounds: SharedRounds::default(),
        })
    }

    /// Whether everything up to `position` is durable.
    #[must_use]
    pub fn is_durable(&self, position: Lsn) -> bool {
        self.engine.durable() >= position
    }

    /// Starts making everything up to `position` durable, without waiting.
    pub(crate) fn start_commit(&self, position: Lsn) {
        if self.engine.durable() < position {
            self.request_commit(position);
        }
    }

    /// Backpressure: delays a writer briefly if background work is behind, to avoid long stalls.
    pub async fn throttle(&self) {
        if let Some(pause) = self.engine.slow_down() {
            tokio::time::sleep(pause).await;
        }
    }

    /// Waits until everything up to `position` is durable.
    ///
    /// # Errors
    /// Fails if the engine has failed or the disk is full.
    pub async fn wait(&self, position: Lsn) -> Result<(), DurabilityError> {
        poll_fn(|context| {
            // Checked first: after a failed fsync, the OS may have dropped data that it had accepted.
            if let Some(failure) = self.engine.failure() {
                return Poll::Ready(Err(DurabilityError::Failed(failure)));
            }
            if self.engine.durable() >= position {
                return Poll::Ready(Ok(()));
            }
            if let Some(full) = self.engine.refusal() {
                return Poll::Ready(Err(DurabilityError::Full(full.to_string())));
            }
            self.waiters.lock().push((position, context.waker().clone()));
            self.request_commit(position);
            if Bug::AckBeforeFsync.is_planted() { Poll::Ready(Ok(())) } else { Poll::Pending }
        })
        .await
    }

    fn request_commit(&self, position: Lsn) {
        // A caller that starts a commit and then waits, or waits for another's write, is not an additional writer.
        if self.newest.fetch_max(position.0, Ordering::Relaxed) < position.0 {
            self.writers.fetch_add(1, Ordering::Relaxed);
        }
        // The first waiter of each turn signals, even if older waiters remain, as they do while the disk is full.
        if !self.is_signalled.swap(true, Ordering::Relaxed) {
            self.signal.notify_one();
        }
    }

    /// Runs the commit task for the lifetime of the reactor.
    pub async fn serve(self: Arc<Self>) {
        // One timer is reused, because each new one would wake the reactor just to be registered.
        let mut ticks = interval_at(Instant::now() + POLL_INTERVAL, POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            if self.waiters.lock().is_empty() {
                self.signal.notified().await;
            } else {
                // A tick is treated like a signal.
                tokio::select! {
                    biased;
                    () = self.signal.notified() => {}
                    _ = ticks.tick() => {}
                }
            }
            if self.durability != Durability::Sync {
                self.gather().await;
            }
            self.is_signalled.store(false, Ordering::Relaxed);
            match self.durability {
                // The hook's signal is no reason to sync what nobody waits for.
                Durability::Sync if self.is_durable(Lsn(self.newest.load(Ordering::Relaxed))) => {}
                // Also covers what was appended during the last fsync.
                Durability::Sync => self.engine.request_sync(self.writers.swap(0, Ordering::Relaxed)),
                // On a failure or a full disk, all waiters are woken below.
                Durability::EverySec | Durability::None => drop(self.engine.write_out()),
            }
            self.wake();
        }
    }

    /// Yields while many new writers keep arriving, so that they join this commit. A WAL write and waking a sleeping
    /// client each cost as much as several commands. A few writers are answered at once.
    async fn gather(&self) {
        let mut gathered = 0;
        for _ in 0..MAX_GATHER_YIELDS {
            let waiting = self.waiters.lock().len();
            if waiting < gathered + GATHER_THRESHOLD {
                return;
            }
            gathered = waiting;
            tokio::task::yield_now().await;
        }
    }

    fn wake(&self) {
        let durable = self.engine.durable();
        let failed = self.engine.failure().is_some() || self.engine.refusal().is_some();
        let mut waiters = self.waiters.lock();
        waiters.retain(|(position, waker)| {
            let ready = failed || durable >= *position;
            if ready {
                waker.wake_by_ref();
            }
            !ready
        });
    }
}
