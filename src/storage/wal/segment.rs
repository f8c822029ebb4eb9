//! One WAL segment file. It is created ahead of its generation, and its space is preallocated in steps.
//!
//! Invariant: a segment's header and directory entry are durable before a frame is written to it.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_env::{Disk, File, OpenMode};

use crate::error::Error;
use crate::wal::format::{Salt, segment_header, segment_path};

/// How disk blocks are prepared before frames are written to them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Preallocation {
    /// Only preallocated. The next fsync also has to record which blocks now contain data.
    Reserved,
    /// Preallocated and zero-filled, so an fsync writes only the frame and takes a third less time. The WAL is written
    /// twice, but many commits share one write of zeros.
    ZeroFilled,
}

/// The result of a preallocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reserved {
    /// The space is allocated.
    All,
    /// The filesystem cannot preallocate, so only written blocks have space.
    Nothing,
}

/// An open WAL segment.
pub(crate) struct WalSegment {
    pub(crate) path: PathBuf,
    pub(crate) generation: u64,
    file: Box<dyn File>,
    reserved: AtomicU64,
    /// The offset up to which zeros have been written.
    zeroed: AtomicU64,
}

impl WalSegment {
    /// Creates the segment of `generation` with `reserve` bytes preallocated. Leaves no file behind on failure.
    pub(crate) fn create(
        disk: &dyn Disk,
        dir: &Path,
        (generation, salt): (u64, Salt),
        (reserve, preallocation): (u64, Preallocation),
    ) -> Result<Self, Error> {
        let path = segment_path(dir, generation);
        let file = disk.open(&path, OpenMode::CreateNew).map_err(|source| Error::io(&path, source))?;
        let mut bytes = segment_header(generation, salt);
        let filled = (|| {
            if reserve_space(&*file, reserve)? == Reserved::Nothing || preallocation == Preallocation::ZeroFilled {
                bytes.resize(bytes.len().max(reserve as usize), 0);
            }
            file.write_at(&bytes, 0)?;
            file.sync()?;
            disk.sync_dir(dir)
        })();
        match filled {
            Ok(()) => {
                let (reserved, zeroed) = (AtomicU64::new(reserve), AtomicU64::new(bytes.len() as u64));
                Ok(WalSegment { path, generation, file, reserved, zeroed })
            }
            Err(source) => {
                drop(file);
                let error = Error::io(&path, source);
                // Report the first error. A leftover file has no frames and counts as empty.
                let _ = disk.remove(&path);
                Err(error)
            }
        }
    }

    pub(crate) fn write(&self, bytes: &[u8], offset: u64) -> Result<(), Error> {
        self.file.write_at(bytes, offset).map_err(|source| Error::io(&self.path, source))
    }

    /// Truncates a partly written frame.
    pub(crate) fn truncate(&self, offset: u64) -> Result<(), Error> {
        self.reserved.store(offset, Ordering::Relaxed);
        self.zeroed.store(offset, Ordering::Relaxed);
        self.file.truncate(offset).map_err(|source| Error::io(&self.path, source))
    }

    pub(crate) fn sync(&self) -> Result<(), Error> {
        self.file.sync().map_err(|source| Error::io(&self.path, source))
    }

    /// Writes zeros to `range`, which must lie beyond the last frame. That also allocates it.
    pub(crate) fn write_zeros(&self, range: Range<u64>) -> Result<(), Error> {
        if !range.is_empty() {
            self.write(&vec![0; (range.end - range.start) as usize], range.start)?;
            self.zeroed.store(range.end, Ordering::Relaxed);
            self.reserved.fetch_max(range.end, Ordering::Relaxed);
        }
        Ok(())
    }

    pub(crate) fn zeroed(&self) -> u64 {
        self.zeroed.load(Ordering::Relaxed)
    }

    /// Preallocates the file up to `bytes`.
    pub(crate) fn reserve(&self, bytes: u64) -> Result<Reserved, Error> {
        let before = self.reserved();
        let reserved = reserve_space(&*self.file, bytes).map_err(|source| Error::io(&self.path, source))?;
        if reserved == Reserved::All {
            // Skip the update if a truncation has released this space meanwhile.
            let _ = self.reserved.compare_exchange(before, bytes, Ordering::Relaxed, Ordering::Relaxed);
        }
        Ok(reserved)
    }

    /// The preallocated size.
    pub(crate) fn reserved(&self) -> u64 {
        self.reserved.load(Ordering::Relaxed)
    }
}

fn reserve_space(file: &dyn File, bytes: u64) -> io::Result<Reserved> {
    match file.reserve(bytes) {
        Ok(()) => Ok(Reserved::All),
        Err(error) if error.kind() == ErrorKind::Unsupported => Ok(Reserved::Nothing),
        Err(error) => Err(error),
    }
}
