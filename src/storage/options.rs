//! The engine's options and durability modes.

use std::path::PathBuf;

use annulus_base::types::PartitionLayout;

/// When a write is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// Once it is on stable storage.
    Sync,
    /// Once it is written to the operating system; the WAL is fsynced every second.
    EverySec,
    /// Once it is written to the operating system.
    None,
}

/// The engine's options. Tests use tiny sizes.
#[derive(Clone, Debug)]
pub struct Options {
    /// The store's directory.
    pub dir: PathBuf,
    /// When a write is acknowledged.
    pub durability: Durability,
    /// How slots map to partitions. There is one memtable shard per partition.
    pub layout: PartitionLayout,
    /// Size at which the memtable is frozen.
    pub memtable_bytes: u64,
    /// Number of frozen memtables beyond which writes stall.
    pub frozen_memtables: usize,
    /// WAL segment size at which the memtable is also frozen.
    pub segment_bytes: u64,
    /// Size limit of the WAL buffer.
    pub log_buffer_bytes: usize,
    /// Uncompressed size of an SSTable block. A block of many small entries is cut at half this size.
    pub block_bytes: usize,
    /// Limit of the cache of decompressed blocks.
    pub cache_bytes: u64,
    /// Limit of open table files.
    pub open_tables: usize,
    /// Target size of an SSTable.
    pub table_bytes: u64,
    /// Number of level 0 runs that triggers its compaction.
    pub level0_runs: usize,
    /// Number of level 1 runs that triggers its compaction.
    pub level1_runs: usize,
    /// Size ratio between adjacent levels.
    pub fanout: u64,
    /// Runs of level 0 at which writes stall.
    pub stop_runs: usize,
}

/// Memtables shrink until at least this many fit on the disk.
const MIN_MEMTABLES_PER_DISK: u64 = 64;
/// Memtables never shrink below this size.
const MIN_MEMTABLE_BYTES: u64 = 256 << 10;

impl Options {
    /// The default options for `dir`.
    #[must_use]
    pub fn new(dir: PathBuf, durability: Durability) -> Self {
        Options {
            dir,
            durability,
            layout: PartitionLayout::default(),
            memtable_bytes: 64 << 20,
            frozen_memtables: 4,
            segment_bytes: 256 << 20,
            log_buffer_bytes: 8 << 20,
            block_bytes: 4096,
            cache_bytes: 128 << 20,
            open_tables: 1024,
            table_bytes: 32 << 20,
            level0_runs: 4,
            level1_runs: 3,
            fanout: 8,
            stop_runs: 24,
        }
    }

    /// Memory limit of the active and frozen memtables together.
    #[must_use]
    pub fn memtables_limit(&self) -> u64 {
        self.memtable_bytes * (self.frozen_memtables as u64 + 1)
    }

    /// Runs of level 0 from which on writes are throttled.
    pub(crate) fn slowdown_runs(&self) -> usize {
        self.level0_runs.midpoint(self.stop_runs).min(self.level0_runs.saturating_mul(2).max(8))
    }

    /// Whether these sizes suit a disk with `room` bytes for the store.
    pub(crate) fn fits(&self, room: u64) -> bool {
        let Options { memtable_bytes, table_bytes, segment_bytes, .. } = self.clone().shrink_to_fit(room);
        (memtable_bytes, table_bytes, segment_bytes) == (self.memtable_bytes, self.table_bytes, self.segment_bytes)
    }

    /// Shrinks the sizes for a disk with `room` bytes for the store, because flushes and compactions need free space.
    /// Memtables, tables and segments are each capped separately: small memtables with large tables would leave a full
    /// disk with compactions that do not fit.
    pub(crate) fn shrink_to_fit(self, room: u64) -> Self {
        let max_bytes = (room / MIN_MEMTABLES_PER_DISK).max(MIN_MEMTABLE_BYTES);
        Options {
            memtable_bytes: self.memtable_bytes.min(max_bytes),
            table_bytes: self.table_bytes.min(max_bytes / 2),
            segment_bytes: self.segment_bytes.min(max_bytes.saturating_mul(4)),
            ..self
        }
    }

    /// Disk space for one flush or one compaction step; the unit in which free space is reserved for them.
    pub(crate) fn unit_bytes(&self) -> u64 {
        self.memtable_bytes.max(self.table_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::{Durability, Options};

    #[test]
    fn every_size_fits_a_small_disk() {
        let sizes = |memtable_mb: u64, room_mb: u64| {
            let mut options = Options::new("data".into(), Durability::Sync);
            options.memtable_bytes = memtable_mb << 20;
            let fits = options.fits(room_mb << 20);
            let options = options.shrink_to_fit(room_mb << 20);
            assert!(options.fits(room_mb << 20));
            let sizes = [options.memtable_bytes, options.table_bytes, options.segment_bytes, options.unit_bytes()];
            (sizes.map(|bytes| bytes >> 20), fits)
        };
        assert_eq!(sizes(64, 4096), ([64, 32, 256, 64], true));
        assert_eq!(sizes(64, 512), ([8, 4, 32, 8], false));
        assert_eq!(sizes(4, 512), ([4, 4, 32, 4], false));
        assert_eq!(sizes(4, 4096), ([4, 32, 256, 32], true));
    }
}
