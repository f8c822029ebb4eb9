//! Flush and compaction counters since the store was opened.

use std::sync::atomic::{AtomicU64, Ordering};

/// This many memtables count as flushed without shrinking, so that a few unusual flushes do not resize the levels.
const ASSUMED_FLUSHES: u64 = 2;

/// Live counters of finished flushes and compactions.
#[derive(Debug, Default)]
pub(crate) struct BackgroundCounters {
    flushes: AtomicU64,
    flushed_bytes: AtomicU64,
    /// What the flushed entries took in their memtables.
    flushed_memory_bytes: AtomicU64,
    compactions: AtomicU64,
    compaction_read_bytes: AtomicU64,
    compaction_written_bytes: AtomicU64,
}

/// Totals of finished flushes and compactions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WorkDone {
    /// Number of memtables flushed.
    pub flushes: u64,
    /// Bytes written by flushes.
    pub flushed_bytes: u64,
    /// Number of compactions.
    pub compactions: u64,
    /// Bytes of the tables that compactions replaced.
    pub compaction_read_bytes: u64,
    /// Bytes written by compactions.
    pub compaction_written_bytes: u64,
}

impl BackgroundCounters {
    /// Counts a flush that turned a memtable of `memory_bytes` into tables of `bytes`.
    pub(crate) fn record_flush(&self, memory_bytes: u64, bytes: u64) {
        self.flushes.fetch_add(1, Ordering::Relaxed);
        self.flushed_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.flushed_memory_bytes.fetch_add(memory_bytes, Ordering::Relaxed);
    }

    /// The size of the tables that a memtable of `memtable_bytes` becomes, judging by the flushes so far.
    pub(crate) fn flush_bytes(&self, memtable_bytes: u64) -> u64 {
        let total = |counter: &AtomicU64| {
            counter.load(Ordering::Relaxed) as f64 + ASSUMED_FLUSHES as f64 * memtable_bytes as f64
        };
        (memtable_bytes as f64 * total(&self.flushed_bytes) / total(&self.flushed_memory_bytes)) as u64
    }

    /// Counts a compaction that replaced tables of `read` bytes with tables of `written` bytes.
    pub(crate) fn record_compaction(&self, read: u64, written: u64) {
        self.compactions.fetch_add(1, Ordering::Relaxed);
        self.compaction_read_bytes.fetch_add(read, Ordering::Relaxed);
        self.compaction_written_bytes.fetch_add(written, Ordering::Relaxed);
    }

    pub(crate) fn stats(&self) -> WorkDone {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        WorkDone {
            flushes: load(&self.flushes),
            flushed_bytes: load(&self.flushed_bytes),
            compactions: load(&self.compactions),
            compaction_read_bytes: load(&self.compaction_read_bytes),
            compaction_written_bytes: load(&self.compaction_written_bytes),
        }
    }
}
