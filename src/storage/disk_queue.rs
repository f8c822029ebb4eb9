//! The queue that a node's background IO passes, one unit at a time.
//!
//! A commit or a cold read waits for whatever the disk already has to do, so the queue bounds that and not a rate. Low-priority
//! threads take turns. Flushes, and other work that clients wait for, start at once and only keep those from starting.
//!
//! Invariant: only a low-priority thread waits here, and at most [`MAX_WAIT`] for each unit. So neither a starved thread nor a
//! hung call holds up a flush, a commit or a shutdown, whatever locks the waiter has.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_env::{File, Priority};
use parking_lot::{ReentrantMutex, ReentrantMutexGuard};

/// The size of a unit beside clients. Common disks transfer it in about the time of an fsync, and not at half their rate.
pub(crate) const UNIT_BYTES: usize = 128 << 10;
/// The largest read without clients.
const LARGE_UNIT_BYTES: usize = 1 << 20;
/// Clients count as gone after this much background IO without any of theirs.
const QUIET_BYTES: u64 = 32 << 20;
/// Far above the time of a unit on a working disk.
const MAX_WAIT: Duration = Duration::from_millis(100);

/// The turns at one disk.
#[derive(Default)]
pub(crate) struct DiskQueue {
    /// Reentrant, because a simulation runs other tasks in the middle of an fsync.
    turn: ReentrantMutex<()>,
    bytes_until_quiet: AtomicU64,
    units: AtomicU64,
    bytes: AtomicU64,
}

/// Totals of the background IO that has reached the disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackgroundIo {
    /// Number of reads and writes.
    pub units: u64,
    /// Their bytes.
    pub bytes: u64,
}

impl DiskQueue {
    /// Records that a client is about to wait for the disk.
    #[inline]
    pub(crate) fn record_client_io(&self) {
        // Store only on change, so that reactors do not contend for the cache line.
        if self.bytes_until_quiet.load(Ordering::Relaxed) != QUIET_BYTES {
            self.bytes_until_quiet.store(QUIET_BYTES, Ordering::Relaxed);
        }
    }

    /// Whether units should have at most [`UNIT_BYTES`].
    pub(crate) fn has_clients(&self) -> bool {
        self.bytes_until_quiet.load(Ordering::Relaxed) > 0
    }

    /// Runs `io`, which returns when the disk has transferred `bytes`.
    pub(crate) fn run<T>(&self, bytes: u64, io: impl FnOnce() -> T) -> T {
        let turn = match Priority::current() {
            Priority::Normal => self.turn.try_lock(),
            Priority::Low => self.turn.try_lock_for(MAX_WAIT),
        };
        self.units.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        // If a client's store comes in between, its next one makes up for it.
        let left = self.bytes_until_quiet.load(Ordering::Relaxed);
        self.bytes_until_quiet.store(left.saturating_sub(bytes), Ordering::Relaxed);
        let result = io();
        // Otherwise this thread could take every turn.
        turn.into_iter().for_each(ReentrantMutexGuard::unlock_fair);
        result
    }

    /// The largest read that may start now.
    pub(crate) fn read_unit_bytes(&self) -> usize {
        if self.has_clients() { UNIT_BYTES } else { LARGE_UNIT_BYTES }
    }

    /// Fills `bytes` in units, and leaves the page cache as it is.
    pub(crate) fn read(&self, file: &dyn File, bytes: &mut [u8], mut offset: u64) -> io::Result<()> {
        for unit in bytes.chunks_mut(self.read_unit_bytes()) {
            match file.is_cached(offset, unit.len()) {
                true => file.read_at(unit, offset)?,
                false => self.run(unit.len() as u64, || file.read_uncached(unit, offset))?,
            }
            offset += unit.len() as u64;
        }
        Ok(())
    }

    pub(crate) fn stats(&self) -> BackgroundIo {
        BackgroundIo { units: self.units.load(Ordering::Relaxed), bytes: self.bytes.load(Ordering::Relaxed) }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::mpsc::channel;

    use annulus_env::{Priority, os};

    use super::{DiskQueue, MAX_WAIT, QUIET_BYTES};

    #[test]
    fn clients_count_until_enough_io_has_passed_without_them() {
        let queue = DiskQueue::default();
        assert!(!queue.has_clients());
        for _ in 0..3 {
            queue.record_client_io();
            queue.run(QUIET_BYTES - 1, || ());
            assert!(queue.has_clients());
        }
        queue.run(1, || ());
        assert!(!queue.has_clients());
    }

    #[test]
    fn hung_unit_delays_low_priority_units_but_stops_none() {
        let (env, queue) = (os::env(&os::Options::new()), Arc::new(DiskQueue::default()));
        let (started, has_started) = channel();
        let (release, released) = channel::<()>();
        let hung = Arc::clone(&queue);
        let job = move || hung.run(1, || _ = started.send(()).map(|()| released.recv()));
        env.pool.run_apart("hung", Priority::Low, Box::new(job)).unwrap();
        has_started.recv().unwrap();
        // If each of these waited, the test would take hours.
        (0..100_000).for_each(|_| queue.run(1, || ()));
        let begun = env.clock.monotonic();
        let waited = Priority::Low.for_io(|| queue.run(1, || env.clock.monotonic() - begun));
        assert!(waited >= MAX_WAIT, "{waited:?}");
        assert_eq!(queue.stats().units, 100_002);
        drop(release);
        env.pool.join();
    }
}
