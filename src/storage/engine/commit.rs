//! Group commit: the commit thread, and the calls that write the WAL or wait until it is durable.
//!
//! In `sync` mode the thread writes and fsyncs the buffered records, then waits briefly for the clients of the last
//! group (`commit_delay.rs`), unless the WAL buffer is full. In the other modes the reactors write the WAL themselves,
//! because a wake-up costs more than the write, and the thread fsyncs every second or 4 MB, or never.
//!
//! Invariant: a record appended before `request_sync` is never left waiting. The thread publishes the record count at
//! which it wants to be woken and checks once more before it sleeps; both sides put a fence between their store and
//! their load.

use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};
use std::time::Duration;

use annulus_base::types::Lsn;
use annulus_env::Step;

use crate::engine::commit_delay::{CommitDelay, CommitGroup};
use crate::engine::{DurableHook, Engine, EngineShared, RETRY};
use crate::error::Error;
use crate::options::Durability;

/// Maximum time between fsyncs in `everysec` mode.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// Unsynced bytes that trigger an fsync in `everysec` mode.
const SYNC_BYTES: u64 = 4 << 20;

impl Engine {
    /// Writes all appended records to the operating system. Reactors call this in modes other than `Sync`.
    ///
    /// # Errors
    /// `Full`: the records stay buffered and are written once there is space. `Io`, `Poisoned`: writes have stopped
    /// permanently.
    pub fn write_out(&self) -> Result<Lsn, Error> {
        let shared = &*self.shared;
        let written = shared.wal.write_out().inspect_err(|_| shared.wake_flush())?;
        shared.preallocate_if_needed();
        // Another thread may have written and synced more since.
        let unsynced = written.saturating_sub(shared.wal.synced());
        if shared.options.durability == Durability::EverySec && unsynced >= SYNC_BYTES {
            shared.wake_commit();
        }
        Ok(Lsn(written))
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
            self.shared.wal.sync()?;
        }
        Ok(())
    }
}

/// The commit thread's state.
pub(crate) struct Committer {
    shared: Arc<EngineShared>,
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
}

impl Committer {
    pub(crate) fn new(shared: Arc<EngineShared>) -> Self {
        Committer { shared, committed: 0, writers: 0, delay: CommitDelay::default(), was_expedited: false }
    }

    /// Commits one group, or decides to wait.
    pub(crate) fn step(&mut self) -> Step {
        if self.shared.is_closing() {
            return Step::Done;
        }
        match self.shared.options.durability {
            Durability::Sync => self.group_step(),
            Durability::EverySec => self.interval_step(),
            Durability::None => self.leftover_step(),
        }
    }

    fn group_step(&mut self) -> Step {
        let log = &self.shared.wal;
        let now = self.shared.env.clock.monotonic();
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
