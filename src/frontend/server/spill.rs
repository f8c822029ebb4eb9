//! The spill file: disk space for the bytes of connections that do not fit into memory (`connection-spill-max`).
//!
//! All connections share one file, so they need no further descriptors. It is divided into blocks, and loses its name
//! before the first is written: nobody else can open it, and its space is freed however the process ends.
//!
//! Invariant: the file takes at most half of the free space above the store's disk reserve.
//! Invariant: a block is allocated and the file is truncated only under the lock of the file, which no reactor takes.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_env::{Disk, File, OpenMode};
use annulus_kv::coordinator::Coordinator;
use annulus_kv::replica::Failure;
use parking_lot::Mutex;

use crate::status::SpillStatus;

/// The name of the file while it is being created.
const NAME: &str = "spill";
/// The size of a block. A connection that uses the file keeps about this much in memory for each direction.
pub(super) const BLOCK_BYTES: usize = 64 << 10;

/// Where the spill file is, and how large it may grow.
pub struct SpillOptions {
    pub dir: PathBuf,
    pub max_bytes: u64,
    /// Free space that the store needs.
    pub reserve_bytes: u64,
}

/// Why bytes could not be written to the spill file or read back.
#[derive(Debug, thiserror::Error)]
pub(super) enum SpillError {
    #[error("connection-spill-max is reached")]
    Limit,
    #[error("the disk has too little free space")]
    Reserve,
    #[error(transparent)]
    Disk(#[from] io::Error),
    #[error(transparent)]
    Pool(#[from] Failure),
}

/// Work on the spill file. It starts when it is first polled.
pub(super) type SpillJob<T> = Pin<Box<dyn Future<Output = Result<T, SpillError>>>>;

/// Runs `job` on the blocking pool.
pub(super) fn spill_job<T: Send + 'static>(
    coordinator: &Arc<Coordinator>,
    job: impl FnOnce() -> Result<T, SpillError> + Send + 'static,
) -> SpillJob<T> {
    let coordinator = Arc::clone(coordinator);
    Box::pin(async move { coordinator.io().on_pool(move || Ok(job())).await? })
}

/// A node's spill file, which is created when it is first needed.
pub struct SpillFile {
    disk: Arc<dyn Disk>,
    options: SpillOptions,
    file: Mutex<Option<Arc<dyn File>>>,
    space: Mutex<Space>,
    written_bytes: AtomicU64,
    closed: AtomicU64,
}

/// Which parts of the file are in use.
#[derive(Default)]
struct Space {
    /// The end of the last block in use.
    end: u64,
    /// The offsets of the free blocks before `end`.
    free: BTreeSet<u64>,
    /// The greatest `end` since the file was truncated.
    file_bytes: u64,
}

/// Some bytes in the spill file. Dropping it frees their space.
pub(super) struct SpillBlock {
    spill: Arc<SpillFile>,
    file: Arc<dyn File>,
    offset: u64,
    bytes: usize,
}

impl SpillFile {
    pub fn new(disk: Arc<dyn Disk>, options: SpillOptions) -> Arc<SpillFile> {
        let (file, space, written_bytes, closed) = Default::default();
        Arc::new(SpillFile { disk, options, file, space, written_bytes, closed })
    }

    pub fn status(&self) -> SpillStatus {
        let space = self.space.lock();
        SpillStatus {
            used_bytes: space.end - (space.free.len() * BLOCK_BYTES) as u64,
            written_bytes: self.written_bytes.load(Ordering::Relaxed),
            closed: self.closed.load(Ordering::Relaxed),
        }
    }

    /// Whether `bytes` of replies or slow requests may be written. They leave half of the limit to pipelines, which cannot do without it.
    pub(super) fn has_spare_room(&self, bytes: usize) -> bool {
        self.status().used_bytes + bytes as u64 <= self.options.max_bytes / 2
    }

    /// Counts a connection that is closed because of a [`SpillError`].
    pub(super) fn count_closed(&self) {
        self.closed.fetch_add(1, Ordering::Relaxed);
    }

    /// Writes all of `bytes`, or keeps none. Blocks on disk.
    pub(super) fn write(self: &Arc<Self>, bytes: &[u8]) -> Result<Vec<SpillBlock>, SpillError> {
        let write = |part: &[u8]| {
            let block = self.allocate(part.len())?;
            block.file.write_at(part, block.offset)?;
            self.written_bytes.fetch_add(part.len() as u64, Ordering::Relaxed);
            Ok(block)
        };
        bytes.chunks(BLOCK_BYTES).map(write).collect()
    }

    fn allocate(self: &Arc<Self>, bytes: usize) -> Result<SpillBlock, SpillError> {
        let mut open = self.file.lock();
        let file = match &*open {
            Some(file) => Arc::clone(file),
            None => Arc::clone(open.insert(self.create()?)),
        };
        // If the disk does not report its free space, a failed write shows that it is full.
        let free_bytes = self.disk.free_bytes(&self.options.dir).unwrap_or(u64::MAX);
        let offset = self.space.lock().allocate(&self.options, free_bytes)?;
        Ok(SpillBlock { spill: Arc::clone(self), file, offset, bytes })
    }

    fn create(&self) -> io::Result<Arc<dyn File>> {
        let path = self.options.dir.join(NAME);
        // A crash between the next two calls leaves an empty file.
        drop(self.disk.remove(&path));
        let file = self.disk.open(&path, OpenMode::CreateNew)?;
        self.disk.remove(&path)?;
        Ok(file.into())
    }

    /// Whether [`SpillFile::truncate`] would free space.
    pub fn has_unused_end(&self) -> bool {
        let space = self.space.lock();
        space.end < space.file_bytes
    }

    /// Returns the unused end of the file to the filesystem. Blocks on disk.
    pub fn truncate(&self) {
        let open = self.file.lock();
        let end = self.space.lock().end;
        // After a failure, the next call tries again.
        if open.as_ref().is_some_and(|file| file.truncate(end).is_ok()) {
            self.space.lock().file_bytes = end;
        }
    }
}

impl Space {
    /// Returns the lowest free offset, so that the end of the file becomes free first.
    fn allocate(&mut self, options: &SpillOptions, free_bytes: u64) -> Result<u64, SpillError> {
        if let Some(offset) = self.free.pop_first() {
            return Ok(offset);
        }
        let end = self.end + BLOCK_BYTES as u64;
        if end > options.max_bytes {
            return Err(SpillError::Limit);
        }
        if end > self.file_bytes && free_bytes < options.reserve_bytes + end + BLOCK_BYTES as u64 {
            return Err(SpillError::Reserve);
        }
        self.file_bytes = self.file_bytes.max(end);
        Ok(std::mem::replace(&mut self.end, end))
    }

    fn release(&mut self, offset: u64) {
        self.free.insert(offset);
        while let Some(last) = self.end.checked_sub(BLOCK_BYTES as u64)
            && self.free.remove(&last)
        {
            self.end = last;
        }
    }
}

impl SpillBlock {
    /// Returns its bytes. Blocks on disk.
    pub(super) fn read(self) -> Result<Vec<u8>, SpillError> {
        let mut bytes = vec![0; self.bytes];
        self.file.read_at(&mut bytes, self.offset)?;
        Ok(bytes)
    }
}

impl Drop for SpillBlock {
    fn drop(&mut self) {
        self.spill.space.lock().release(self.offset);
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use annulus_env::sim::SimDisk;
    use annulus_env::{Disk, OpenMode};

    use super::{BLOCK_BYTES, NAME, SpillError, SpillFile, SpillOptions};

    const BLOCK: u64 = BLOCK_BYTES as u64;
    const DIR: &str = "/data";

    fn spill_file(max_blocks: u64, reserve_blocks: u64) -> (Arc<SimDisk>, Arc<SpillFile>) {
        let disk = Arc::new(SimDisk::new(1));
        disk.make_dir(Path::new(DIR)).unwrap();
        let options =
            SpillOptions { dir: DIR.into(), max_bytes: max_blocks * BLOCK, reserve_bytes: reserve_blocks * BLOCK };
        (Arc::clone(&disk), SpillFile::new(disk, options))
    }

    #[test]
    fn blocks_keep_their_bytes_while_others_are_freed_and_reused() {
        let (_, spill) = spill_file(4, 0);
        let bytes: Vec<u8> = (0..2 * BLOCK_BYTES + 7).map(|index| (index % 251) as u8).collect();
        let first = spill.write(b"first").unwrap();
        let kept = spill.write(&bytes).unwrap();
        assert!(matches!(spill.write(b"more"), Err(SpillError::Limit)));
        drop(first);
        assert!(matches!(spill.write(&bytes), Err(SpillError::Limit)));
        assert_eq!(spill.status().used_bytes, 3 * BLOCK, "a failed write keeps nothing");
        let mut reused = spill.write(b"reused").unwrap();
        let read: Vec<u8> = kept.into_iter().flat_map(|block| block.read().unwrap()).collect();
        assert!(read == bytes && spill.has_unused_end());
        spill.truncate();
        assert!(!spill.has_unused_end());
        assert_eq!(spill.file.lock().as_ref().unwrap().len().unwrap(), BLOCK);
        assert_eq!(reused.remove(0).read().unwrap(), b"reused");
        assert_eq!(spill.status().used_bytes, 0);
    }

    #[test]
    fn file_has_no_name_and_replaces_one_left_by_a_crash() {
        let (disk, spill) = spill_file(1, 0);
        disk.open(&Path::new(DIR).join(NAME), OpenMode::CreateNew).unwrap();
        let _blocks = spill.write(b"secret").unwrap();
        assert_eq!(disk.list(Path::new(DIR)).unwrap(), [""; 0]);
    }

    #[test]
    fn file_takes_half_of_the_space_above_the_reserve() {
        let (_, spill) = spill_file(1000, 60);
        let mut space = spill.space.lock();
        let mut blocks = 0;
        while space.allocate(&spill.options, (100 - blocks) * BLOCK).is_ok() {
            blocks += 1;
        }
        assert_eq!(blocks, 20);
        drop(space);
        let (disk, spill) = spill_file(1000, 60);
        disk.set_capacity(Some(60 * BLOCK));
        assert!(matches!(spill.write(b"any"), Err(SpillError::Reserve)));
    }
}
