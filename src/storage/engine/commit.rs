//! Group commit: the commit thread, and the calls that write the WAL or wait until it is durable.
//!
//! In `sync` mode the thread writes and fsyncs the buffered records, then waits briefly for the clients of the last
//! group (`commit_delay.rs`), unless the WAL buffer is full. In the other modes the reactors write the WAL themselves,
//! because a wake-up costs more than the write, and the thread fsyncs every second or 4 MB, or never.
//!
//! Invariant: only this thread fsyncs the WAL, and only it and those reactors write to it. Others send it a [`WalTask`]
//! and wait. *Breaks otherwise:* a thread of low priority holds a lock that commits need until it gets a core again. In
//! a simulation no thread can wait for another, so there the caller runs the task.
//!
//! Invariant: a record appended before `request_sync` is never left waiting. The thread publishes the record count at
//! which it wants to be woken and checks once more before it sleeps; both sides put a fence between their store and
//! their load.

use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::time::Duration;

use annulus_base::types::Lsn;
use annulus_env::{Step, Wake};

use crate::engine::commit_delay::{CommitDelay, CommitGroup};
use crate::engine::{DurableHook, Engine, EngineShared, RETRY};
use crate::error::Error;
use crate::options::Durability;
use crate::wal::ZeroFill;

/// Maximum time between fsyncs in `everysec` mode.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// Unsynced bytes that trigger an fsync in `everysec` mode.
const SYNC_BYTES: u64 = 4 << 20;
/// Requests that may wait for the commit thread. Further callers block until there is room.
const MAX_REQUESTS: usize = 256;

/// IO on the WAL that another thread needs.
#[derive(Clone, Copy)]
pub(super) enum WalTask {
    /// Write all appended records.
    Write,
    /// Fsync up to this LSN.
    Sync(u64),
    ZeroFill(ZeroFill),
}

/// A task, and where to send the position that it has reached.
pub(super) struct WalRequest {
    task: WalTask,
    reply: Option<SyncSender<Result<u64, Error>>>,
}

pub(super) fn request_queue() -> (SyncSender<WalRequest>, Receiver<WalRequest>) {
    mpsc::sync_channel(MAX_REQUESTS)
}

impl Engine {
    /// Writes all appended records to the operating system. Reactors call this in modes other than `Sync`, where it writes
    /// on the calling thread. With `Sync` it is [`Engine::await_written`].
    ///
    /// # Errors
    /// `Full`: the records stay buffered and are written once there is space. `Io`, `Poisoned`: writes have stopped
    /// permanently.
    pub fn write_out(&self) -> Result<Lsn, Error> {
        if self.durability() == Durability::Sync {
            return self.await_written();
        }
        self.shared.write_wal().map(Lsn)
    }

    /// Has the commit thread write all appended records, for a caller that clients must not wait for. Blocks, so call it
    /// only on the pool.
    ///
    /// # Errors
    /// As [`Engine::write_out`].
    pub fn await_written(&self) -> Result<Lsn, Error> {
        self.shared.on_commit_thread(WalTask::Write).map(Lsn)
    }

    /// Like [`Engine::await_written`], but does not wait. A later wait or fsync reports any failure.
    pub fn request_write(&self) {
        let shared = &*self.shared;
        let Some(thread) = shared.commit_thread() else { return drop(shared.write_wal()) };
        // If the queue is full, the requests in it write the records.
        drop(shared.wal_requests.try_send(WalRequest { task: WalTask::Write, reply: None }));
        thread.wake();
    }

    /// Returns an error if appended records cannot be written because the disk is full. They stay buffered and are
    /// written once there is space.
    #[must_use]
    pub fn refusal(&self) -> Option<Error> {
        self.shared.wal.is_out_of_space().then(|| self.shared.wal.full_error())
    }

    /// Requests an fsync of all appended records on behalf of `writers` more writers. The hook reports completion. For
    /// durability `Sync`.
    #[inline]
    pub fn request_sync(&self, writers: u64) {
        if writers > 0 {
            self.shared.tables.context().queue.load().record_client_io();
        }
        self.shared.writers.fetch_add(writers, Ordering::Relaxed);
        self.shared.requested.fetch_max(self.shared.wal.records(), Ordering::SeqCst);
        fence(Ordering::SeqCst);
        let target = self.shared.commit_target.load(Ordering::SeqCst);
        if self.shared.wal.records() >= target || target != u64::MAX && self.shared.is_expedited() {
            self.shared.wake_commit();
        }
    }

    /// Makes the next requested fsync start without the group commit delay, unless `lsn` is synced by then. It is for a
    /// writer that has gathered a group itself.
    pub fn expedite(&self, lsn: Lsn) {
        self.shared.expedited.fetch_max(lsn.0, Ordering::SeqCst);
    }

    /// Sets the hook that the commit thread calls after each fsync. It is also called after a failed one, and
    /// [`Engine::writable`] then returns the error.
    pub fn on_durable(&self, hook: DurableHook) {
        *self.shared.hook.write() = Some(hook);
    }

    /// When writes are fsynced.
    #[must_use]
    pub fn durability(&self) -> Durability {
        self.shared.options.durability
    }

    /// Whether `lsn` is on stable storage.
    #[must_use]
    pub fn is_synced(&self, lsn: Lsn) -> bool {
        self.shared.wal.synced() >= lsn.0
    }

    /// Waits until `lsn` is on stable storage, in every mode. Blocks, so call it only on the pool.
    ///
    /// # Errors
    /// As [`Engine::write_out`].
    pub fn sync_to(&self, lsn: Lsn) -> Result<(), Error> {
        if !self.is_synced(lsn) {
            self.shared.on_commit_thread(WalTask::Sync(lsn.0))?;
        }
        Ok(())
    }
}

/// The commit thread's state.
pub(crate) struct Committer {
    shared: Arc<EngineShared>,
    requests: Receiver<WalRequest>,
    /// When the next commit is due, unless a writer asks for one earlier.
    due_at: Option<Duration>,
    /// The record count at the end of the last group.
    committed: u64,
    /// The writer count at the start of the last group.
    writers: u64,
    delay: CommitDelay,
    /// Whether the last step was an expedited fsync.
    was_expedited: bool,
}

impl EngineShared {
    fn is_expedited(&self) -> bool {
        self.expedited.load(Ordering::SeqCst) > self.wal.synced()
    }

    /// Waits until all appended records are on stable storage, and returns the synced position.
    pub(super) fn sync_wal(&self) -> Result<u64, Error> {
        self.on_commit_thread(WalTask::Sync(self.wal.appended()))
    }

    /// Has the commit thread run `task`, and waits for the result.
    pub(super) fn on_commit_thread(&self, task: WalTask) -> Result<u64, Error> {
        let Some(thread) = self.commit_thread() else { return self.run_task(task) };
        let (reply, result) = mpsc::sync_channel(1);
        // The thread drops all requests when it ends.
        drop(self.wal_requests.send(WalRequest { task, reply: Some(reply) }));
        thread.wake();
        result.recv().unwrap_or_else(|_| Err(self.wal.poisoned()))
    }

    /// The commit thread, if the caller can wait for it.
    fn commit_thread(&self) -> Option<&dyn Wake> {
        self.wakers.get().map(|wakers| &*wakers.commit).filter(|thread| thread.is_other_thread())
    }

    fn run_task(&self, task: WalTask) -> Result<u64, Error> {
        match task {
            WalTask::Write => self.write_wal(),
            WalTask::Sync(lsn) => self.wal.sync_to(lsn),
            WalTask::ZeroFill(space) => self.wal.zero_fill(space),
        }
    }

    fn write_wal(&self) -> Result<u64, Error> {
        let written = self.wal.write_out().inspect_err(|_| self.wake_flush())?;
        self.preallocate_if_needed();
        // Another thread may have written and synced more since.
        let unsynced = written.saturating_sub(self.wal.synced());
        if self.options.durability == Durability::EverySec && unsynced >= SYNC_BYTES {
            self.wake_commit();
        }
        Ok(written)
    }
}

impl Committer {
    pub(super) fn new(shared: Arc<EngineShared>, requests: Receiver<WalRequest>) -> Self {
        Committer {
            shared,
            requests,
            due_at: Some(Duration::ZERO),
            committed: 0,
            writers: 0,
            delay: CommitDelay::default(),
            was_expedited: false,
        }
    }

    /// Serves the requests of other threads, and then commits one group or decides to wait.
    pub(crate) fn step(&mut self) -> Step {
        if self.shared.is_closing() {
            return Step::Done;
        }
        self.serve_requests();
        let now = self.shared.env.clock.monotonic();
        // A request to write must neither cause an fsync nor postpone one.
        if !self.shared.is_commit_wanted.swap(false, Ordering::AcqRel) && self.due_at.is_none_or(|at| now < at) {
            return self.due_at.map_or(Step::Idle, |at| Step::After(at - now));
        }
        let next = match self.shared.options.durability {
            Durability::Sync => self.group_step(now),
            Durability::EverySec => self.interval_step(),
            Durability::None => self.leftover_step(),
        };
        self.due_at = match next {
            Step::Again => Some(now),
            Step::After(pause) => Some(now + pause),
            Step::Idle | Step::Done => None,
        };
        next
    }

    fn serve_requests(&mut self) {
        // Later ones wait for the next step, so that commits get their turn.
        let requests: Vec<WalRequest> = self.requests.try_iter().collect();
        for WalRequest { task, reply } in requests {
            let shared = &*self.shared;
            let (records, writers) = (shared.wal.records(), shared.writers.load(Ordering::Relaxed));
            let synced = shared.wal.synced();
            let result = shared.run_task(task);
            let has_synced = shared.wal.synced() > synced;
            if has_synced {
                (self.committed, self.writers) = (records, writers);
                shared.preallocate_if_needed();
            }
            if has_synced || result.is_err() {
                self.call_hook();
            }
            if let Some(reply) = reply {
                drop(reply.send(result));
            }
        }
    }

    fn group_step(&mut self, now: Duration) -> Step {
        let log = &self.shared.wal;
        let follows_expedited = std::mem::take(&mut self.was_expedited);
        // While the WAL admits no writes, waiting for more is pointless.
        let wanted = if log.is_open() && !follows_expedited { self.delay.wanted(now) } else { 1 };
        let pending = self.pending_with_target(wanted);
        // What that writer has appended since can wait for its next fsync.
        if follows_expedited && log.is_open() && self.shared.requested.load(Ordering::SeqCst) <= self.committed {
            return Step::Idle;
        }
        self.delay.observe_pending(pending);
        self.was_expedited = pending > 0 && self.shared.is_expedited();
        if pending < wanted && !self.was_expedited {
            // While a group is expected, a timer runs and its first record need not wake this thread. Otherwise the
            // very next record does.
            return if wanted > 1 { Step::After(self.delay.wait(now)) } else { Step::Idle };
        }
        // Writers need not wake the thread, because it checks again after this fsync.
        self.shared.commit_target.store(u64::MAX, Ordering::SeqCst);
        let (records, writers) = (log.records(), self.shared.writers.load(Ordering::Relaxed));
        if !self.sync() {
            self.was_expedited = false;
            return Step::After(RETRY);
        }
        let group = CommitGroup { records: records - self.committed, writers: writers - self.writers };
        if !self.was_expedited {
            self.delay.record_commit(group, (now, self.shared.env.clock.monotonic()));
        }
        (self.committed, self.writers) = (records, writers);
        Step::Again
    }

    /// Asks to be woken once `wanted` records are pending, and returns the number pending now.
    fn pending_with_target(&self, wanted: u64) -> u64 {
        self.shared.commit_target.store(self.committed + wanted, Ordering::SeqCst);
        fence(Ordering::SeqCst);
        self.shared.wal.records() - self.committed
    }

    fn interval_step(&mut self) -> Step {
        if self.shared.wal.synced() == self.shared.wal.appended() || self.sync() {
            return Step::After(SYNC_INTERVAL);
        }
        Step::After(RETRY)
    }

    /// Writes records that no reactor wrote, or that found no space.
    fn leftover_step(&mut self) -> Step {
        match self.shared.wal.write_out() {
            Ok(_) => {
                // Reactors whose writes failed for lack of space are waiting for this.
                self.call_hook();
                Step::After(SYNC_INTERVAL)
            }
            Err(error) => {
                self.shared.record_error(&error);
                Step::After(RETRY)
            }
        }
    }

    fn sync(&self) -> bool {
        let synced = self.shared.wal.sync();
        if let Err(error) = &synced {
            self.shared.record_error(error);
            self.shared.wake_flush();
        }
        self.shared.preallocate_if_needed();
        self.call_hook();
        synced.is_ok()
    }

    fn call_hook(&self) {
        let hook = self.shared.hook.read().clone();
        if let Some(hook) = hook {
            hook(self.shared.durable());
        }
    }
}
