//! Engine statistics for INFO and metrics.

use std::sync::atomic::Ordering;

use annulus_base::metrics::HistogramSnapshot;

use crate::background_stats::WorkDone;
use crate::cache::{CacheStats, FilterMemory};
use crate::disk_queue::BackgroundIo;
use crate::engine::Engine;
use crate::view::LevelStats;
use crate::wal::Stalled;

/// Engine statistics at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Memory used by the active memtable.
    pub memtable_bytes: u64,
    /// Number of memtables waiting to be flushed.
    pub frozen_memtables: usize,
    /// Memory used by the frozen memtables.
    pub frozen_bytes: u64,
    /// Memory used by the last flushed memtable, while it is kept for lookups.
    pub kept_bytes: u64,
    /// Unwritten bytes in the WAL buffer.
    pub log_buffer_bytes: usize,
    /// Bytes staged by running transactions, excluding small ones.
    pub staged_bytes: usize,
    /// Number of open table files.
    pub open_tables: usize,
    /// Number of WAL segment files.
    pub log_segments: usize,
    /// Count and durations of WAL fsyncs.
    pub syncs: HistogramSnapshot,
    /// Number of writes that were stalled.
    pub stalls: u64,
    /// Periods in which all writes were stalled.
    pub stalled: Stalled,
    /// Number of write batches that were delayed.
    pub slow_downs: u64,
    /// How far flush or compaction is behind: 0 while writes run at full speed, 100 when they stall.
    pub debt_percent: u64,
    /// Bytes of tables awaiting compaction.
    pub compaction_bytes: u64,
    /// Bytes of cached blocks.
    pub cache_bytes: u64,
    /// Limit of the cache.
    pub cache_limit_bytes: u64,
    /// Block cache hits and misses.
    pub reading: CacheStats,
    /// Flush and compaction totals.
    pub work: WorkDone,
    /// Totals of the disk queue, including the stores that share it.
    pub background_io: BackgroundIo,
    /// Statistics of each level.
    pub levels: Vec<LevelStats>,
    /// The last error from background work, an fsync or an unreadable table.
    pub last_error: Option<String>,
    /// See [`Engine::damage`].
    pub damage: Vec<String>,
}

impl Stats {
    /// Memory used by all memtables.
    #[must_use]
    pub fn memtables_bytes(&self) -> u64 {
        self.memtable_bytes + self.frozen_bytes + self.kept_bytes
    }
}

impl Engine {
    /// The memory that the Bloom filters need, and how much they may take.
    #[must_use]
    pub fn filter_memory(&self) -> FilterMemory {
        self.shared.tables.filter_memory()
    }

    /// The current limit of open table files.
    #[must_use]
    pub fn open_tables_limit(&self) -> usize {
        self.shared.tables.open_tables().limit()
    }

    /// Returns the current statistics.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let shared = &*self.shared;
        let (cache_bytes, cache_limit_bytes) = shared.tables.cache_bytes();
        let of_buffer = shared.wal.with_buffer(|buffer| Stats {
            memtable_bytes: buffer.memory(),
            frozen_memtables: buffer.frozen(),
            frozen_bytes: buffer.frozen_memory(),
            kept_bytes: buffer.kept(),
            log_buffer_bytes: buffer.pending(),
            ..Stats::default()
        });
        Stats {
            staged_bytes: shared.staged_bytes.load(Ordering::Relaxed),
            open_tables: shared.tables.open_tables().count(),
            log_segments: shared.wal.segments(),
            syncs: shared.wal.syncs(),
            stalls: shared.stalls.load(Ordering::Relaxed),
            stalled: shared.wal.stalled(),
            slow_downs: shared.slow_downs.load(Ordering::Relaxed),
            debt_percent: u64::from(shared.wal.debt().0) * 100 / u64::from(u8::MAX),
            compaction_bytes: shared.tables.compaction_bytes(),
            cache_bytes,
            cache_limit_bytes,
            reading: shared.tables.cache_stats(),
            work: shared.tables.background_stats(),
            background_io: shared.tables.context().queue.load().stats(),
            levels: shared.view().stats().to_vec(),
            last_error: shared.last_error.lock().clone(),
            damage: self.damage(),
            ..of_buffer
        }
    }
}
