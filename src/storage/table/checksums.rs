//! Verifies the checksums of a live SSTable, a few blocks at a time and without changing any cache.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};

use annulus_env::{Disk, File};

use crate::disk_queue::DiskQueue;
use crate::error::Error;
use crate::table::block;
use crate::table::format::BlockHandle;
use crate::table::verify::verify_metadata;

/// The data blocks of a table that remain to be verified.
pub(crate) struct ChecksumScan {
    path: PathBuf,
    file: Box<dyn File>,
    blocks: VecDeque<BlockHandle>,
}

impl ChecksumScan {
    /// Opens the table at `path`, and verifies its footer, index and filters.
    pub(crate) fn open(disk: &dyn Disk, queue: &DiskQueue, path: &Path) -> Result<ChecksumScan, Error> {
        let (file, blocks) = verify_metadata(disk, queue, path)?;
        Ok(ChecksumScan { path: path.to_owned(), file, blocks: blocks.into() })
    }

    /// Verifies the blocks that start within the next `max_bytes`. Returns their size, or `None` at the end.
    pub(crate) fn step(&mut self, queue: &DiskQueue, max_bytes: u64) -> Result<Option<u64>, Error> {
        let Some(start) = self.blocks.front().map(|first| first.offset) else { return Ok(None) };
        let count = self.blocks.partition_point(|block| block.offset - start < max_bytes).max(1);
        let blocks: Vec<BlockHandle> = self.blocks.drain(..count).collect();
        let end_of = |block: &BlockHandle| (block.offset - start) as usize + block.bytes as usize;
        let mut stored = vec![0; blocks.iter().map(end_of).max().unwrap_or(0)];
        queue.read(&*self.file, &mut stored, start).map_err(|source| Error::io(&self.path, source))?;
        for handle in &blocks {
            let checked = block::check(&stored[(handle.offset - start) as usize..end_of(handle)]);
            checked.map_err(|what| Error::corrupt(&self.path, handle.offset, what))?;
        }
        Ok(Some(stored.len() as u64))
    }
}
