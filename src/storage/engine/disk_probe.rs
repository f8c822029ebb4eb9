//! Measures the latency of the store's disk with the same small operations on every node, whatever its load.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_env::{Advice, Clock, File, OpenMode};

use crate::engine::Engine;
use crate::options::Durability;

/// The file is removed as soon as it is open.
const NAME: &str = "probe";
const PAGE_BYTES: usize = 4096;

/// An open file on the store's disk, whose one page is overwritten and read.
pub struct DiskProbe {
    file: Box<dyn File>,
    clock: Arc<dyn Clock>,
}

impl DiskProbe {
    /// Times the write and fsync of the page. Blocks, so call it only on the pool.
    ///
    /// # Errors
    /// Returns the errors of the disk.
    pub fn time_sync(&self) -> io::Result<Duration> {
        self.time(|| self.file.write_at(&[u8::MAX; PAGE_BYTES], 0).and_then(|()| self.file.sync()))
    }

    /// Times a read of the page, after dropping it from the page cache. Blocks, so call it only on the pool.
    ///
    /// # Errors
    /// Returns the errors of the disk.
    pub fn time_read(&self) -> io::Result<Duration> {
        self.file.advise(0, PAGE_BYTES as u64, Advice::DontNeed);
        self.time(|| self.file.read_at(&mut [0; PAGE_BYTES], 0))
    }

    fn time(&self, call: impl FnOnce() -> io::Result<()>) -> io::Result<Duration> {
        let begun = self.clock.monotonic();
        call().map(|()| self.clock.monotonic().saturating_sub(begun))
    }
}

impl Engine {
    /// Creates a probe. Blocks, so call it only on the pool.
    ///
    /// # Errors
    /// Returns the errors of the disk.
    pub fn open_disk_probe(&self) -> io::Result<DiskProbe> {
        let env = &self.shared.env;
        let path = self.shared.options.dir.join(NAME);
        // A crash may have left one.
        _ = env.disk.remove(&path);
        let probe = DiskProbe { file: env.disk.open(&path, OpenMode::CreateNew)?, clock: Arc::clone(&env.clock) };
        env.disk.remove(&path)?;
        probe.time_sync().map(|_| probe)
    }

    /// The longest fetch since the last call, or the longest fsync of the WAL if writers wait for those.
    #[must_use]
    pub fn take_longest_disk_wait(&self) -> Duration {
        let fetch = Duration::from_micros(self.shared.longest_fetch_us.swap(0, Ordering::Relaxed));
        let sync = self.shared.wal.take_longest_sync();
        if self.durability() == Durability::Sync { fetch.max(sync) } else { fetch }
    }
}
