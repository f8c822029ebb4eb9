//! The disk reserve: space kept for recovering from a full disk. Deletes, drops, flushes and compactions all write
//! before they free anything.
//!
//! The last [`RESERVE_MEMTABLES`] memtables' worth of free space is not available to client values. It serves the
//! ledger, the WAL records of deletes, the manifest, a flush and one compaction at a time. A placeholder file keeps one
//! more memtable's worth in case another process fills the disk; it is removed when any of those writes finds no space
//! at all.
//!
//! A disk may accept less than it reports as free, or report nothing, because of a quota or its filesystem. Once that
//! has happened, free space is found by trial allocation, and the file occupies the whole reserve. Client values are
//! admitted again when the file and one more memtable fit.
//!
//! The file is not made durable; it is recreated after a crash.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use annulus_env::{Disk, File, OpenMode};

use crate::options::Options;
use crate::table_set::TableSet;
use crate::wal::{DiskSpace, Wal};

/// Name of the placeholder file.
pub(crate) const NAME: &str = "spare";
/// Size of the reserve in memtables: enough for a level 0 compaction, plus a margin.
pub(crate) const RESERVE_MEMTABLES: u64 = 6;

/// Number of space checks between two trial allocations, on a disk that misreports its free space.
const CHECKS_PER_PROBE: u32 = 8;

/// Size of each write when space can only be allocated by writing zeros.
const ZERO_CHUNK_BYTES: usize = 1 << 20;

/// Space that both manifest copies need to record a WAL segment, even if they have to roll over. The segment takes all
/// the rest.
const MANIFEST_BYTES: u64 = 24 << 10;

/// Total bytes available to the store: free space plus its own files. The files are not counted if free space alone
/// suffices.
pub(crate) fn room(disk: &dyn Disk, options: &Options) -> u64 {
    let dir = &options.dir;
    let free = disk.free_bytes(dir).unwrap_or(u64::MAX);
    if options.fits(free) {
        return free;
    }
    let len = |name: &String| disk.open(&dir.join(name), OpenMode::Read).and_then(|file| file.len());
    let names = disk.list(dir).unwrap_or_default();
    names.iter().filter_map(|name| len(name).ok()).fold(free, u64::saturating_add)
}

/// Removes the placeholder file of the store in `dir`, to make space for writes that precede opening the store. The
/// caller must hold the lock of the data directory.
pub fn release_reserve(disk: &dyn Disk, dir: &Path) {
    // The file is missing if there was no space to create it.
    let _ = disk.remove(&dir.join(NAME));
}

/// Free bytes required before client values are admitted again, if a flush takes `unit_bytes`.
pub(crate) fn resume_free_bytes(unit_bytes: u64) -> u64 {
    unit_bytes.saturating_mul(RESERVE_MEMTABLES) / 4 * 5
}

impl Options {
    /// The free space below which client values are refused.
    pub(crate) fn disk_reserve_bytes(&self) -> u64 {
        self.unit_bytes().saturating_mul(RESERVE_MEMTABLES)
    }

    /// The free space that other files on the store's disk should leave: its reserve, and the margin with which it admits
    /// values again.
    #[must_use]
    pub fn reserved_disk_bytes(&self) -> u64 {
        resume_free_bytes(self.unit_bytes())
    }
}

/// Tracks free disk space and owns the placeholder file.
pub(crate) struct DiskReserve {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// Disk space for one flush.
    unit_bytes: u64,
    /// Size of the placeholder file.
    file_bytes: u64,
    space: DiskSpace,
    /// Checks since the disk accepted less than it reported as free; `None` while its reports are accurate.
    checks_since_misreport: Option<u32>,
}

impl DiskReserve {
    /// Removes the file left by the previous run, so that startup has space. The first check recreates it.
    pub(crate) fn new(disk: Arc<dyn Disk>, dir: PathBuf, bytes: u64) -> Self {
        let mut reserve = DiskReserve {
            disk,
            dir,
            unit_bytes: bytes,
            file_bytes: 0,
            space: DiskSpace::Ample,
            checks_since_misreport: None,
        };
        reserve.release();
        reserve
    }

    /// Removes the placeholder file and returns whether it existed.
    pub(crate) fn release(&mut self) -> bool {
        let removed = self.disk.remove(&self.dir.join(NAME)).is_ok();
        self.file_bytes = 0;
        removed
    }

    /// Handles an out-of-space error: removes the placeholder file and returns whether it existed.
    pub(crate) fn on_disk_full(&mut self) -> bool {
        if self.space == DiskSpace::Ample {
            self.checks_since_misreport = Some(0);
            self.space = DiskSpace::Critical;
        }
        self.release()
    }

    /// The state that the reported free space calls for.
    fn measure(&self) -> DiskSpace {
        // If the disk does not report free space, a failed write will show that it is full.
        let free = self.disk.free_bytes(&self.dir).unwrap_or(u64::MAX);
        // The part of the reserve that the file occupies counts as free.
        let free = free.saturating_add(self.file_bytes.saturating_sub(self.unit_bytes));
        let reserve = self.unit_bytes.saturating_mul(RESERVE_MEMTABLES);
        // Hysteresis: after a shortage require extra space, so that admission does not flap.
        let wanted = if self.space == DiskSpace::Ample { reserve } else { resume_free_bytes(self.unit_bytes) };
        match free {
            _ if free >= wanted => DiskSpace::Ample,
            _ if free >= reserve / 2 => DiskSpace::Reserve,
            _ => DiskSpace::Critical,
        }
    }

    /// Checks the free space, and recreates the placeholder file if there is enough. While there is too little, it removes
    /// obsolete tables and retained WAL segments, and then drops read views.
    pub(crate) fn refresh(&mut self, tables: &TableSet, wal: &Wal) -> DiskSpace {
        let was_ample = self.space == DiskSpace::Ample;
        self.space = loop {
            // Before the measurement, so that a file is either gone by then or noticed here.
            let is_freeing = tables.is_freeing_space();
            let mut space = self.measure();
            if space == DiskSpace::Ample && self.checks_since_misreport.is_none() {
                break space;
            }
            if tables.context().remove_obsolete_table() || wal.release_oldest_retained() {
                continue;
            }
            // The space that is on its way may suffice. Until the next check, writes use the upper half of the reserve.
            if is_freeing && was_ample && space == DiskSpace::Reserve {
                return DiskSpace::Ample;
            }
            let view = tables.read_views().oldest_that_takes_space().filter(|_| was_ample || !is_freeing);
            if space == DiskSpace::Ample {
                if !self.still_misreports(view.is_some()) {
                    break space;
                }
                space = DiskSpace::Critical;
            }
            let Some(view) = view else { break space };
            tables.read_views().drop_view(&view);
        };
        if self.space == DiskSpace::Ample && self.file_bytes == 0 {
            self.allocate_file((self.unit_bytes + MANIFEST_BYTES, 0));
        }
        self.space
    }

    /// The result of the last check.
    pub(crate) fn space(&self) -> DiskSpace {
        self.space
    }

    /// Whether the disk still accepts less than it reports. Tests this by allocating, periodically or if `is_urgent`.
    fn still_misreports(&mut self, is_urgent: bool) -> bool {
        let Some(checks) = &mut self.checks_since_misreport else { return false };
        *checks += 1;
        if is_urgent || checks.is_multiple_of(CHECKS_PER_PROBE) {
            self.release();
            self.allocate_file((self.unit_bytes.saturating_mul(RESERVE_MEMTABLES) + MANIFEST_BYTES, self.unit_bytes));
            if self.file_bytes > 0 {
                self.checks_since_misreport = None;
            }
        }
        self.checks_since_misreport.is_some()
    }

    /// Allocates the file with `bytes`, if there is space for that plus `more`. A failure is not an error; it matters
    /// only when the file is needed.
    fn allocate_file(&mut self, (bytes, more): (u64, u64)) {
        let path = self.dir.join(NAME);
        let made = self.disk.open(&path, OpenMode::CreateNew).and_then(|file| match file.reserve(bytes + more) {
            Err(error) if error.kind() == ErrorKind::Unsupported => {
                let least = self.unit_bytes + MANIFEST_BYTES;
                write_zeros(&*file, least).map(|()| least)
            }
            Ok(()) if more > 0 => file.truncate(bytes).map(|()| bytes),
            other => other.map(|()| bytes),
        });
        match made {
            Ok(bytes) => self.file_bytes = bytes,
            Err(_) => drop(self.release()),
        }
    }
}

/// Fills the empty `file` with `bytes` zeros, on a filesystem that cannot preallocate.
fn write_zeros(file: &dyn File, bytes: u64) -> io::Result<()> {
    let zeros = vec![0; ZERO_CHUNK_BYTES.min(bytes as usize)];
    let mut starts = (0..bytes).step_by(ZERO_CHUNK_BYTES);
    starts.try_for_each(|at| file.write_at(&zeros[..zeros.len().min((bytes - at) as usize)], at))
}
