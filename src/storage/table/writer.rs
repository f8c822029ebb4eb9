//! Writes one SSTable from entries in ascending key order.
//!
//! Invariant: the file is not read before `finish` has synced it, and its name is durable only after the caller syncs
//! the directory.
//!
//! Beside clients, each unit is written back in a turn of the disk queue, so that a commit never waits for more. The file is
//! also synced every megabyte: a commit would otherwise have to flush all that has gathered in the device's cache.
//!
//! Index and filter blocks (about 2 % of the data) are buffered until the end, so that they are contiguous.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use annulus_base::types::Lsn;
use annulus_env::{File, OpenMode};

use crate::disk_queue::UNIT_BYTES;
use crate::error::Error;
use crate::table::block::{Compression, seal};
use crate::table::bloom::{Bloom, KeyHash};
use crate::table::compression_choice::CompressionChoice;
use crate::table::decoded_block::DecodedBlock;
use crate::table::entries::{BlockBuilder, common_len};
use crate::table::format::{BlockHandle, BlockKind, FILTER_KEYS, Footer, RESTART_ENTRIES, TableProperties};
use crate::table::reader::TableContext;

/// After this many incompressible blocks in a row, only one in [`RETRY_BLOCKS`] is tried, until one compresses.
const MAX_FAILED_COMPRESSIONS: u32 = 32;
const RETRY_BLOCKS: u32 = 16;
/// Bytes written between two fsyncs beside clients. That costs two fifths of the disk's rate.
const SYNC_BYTES: u64 = 1 << 20;
/// The same without clients.
const IDLE_SYNC_BYTES: u64 = 8 << 20;

/// Options for writing a table.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TableOptions {
    /// The level that the table is for.
    pub(crate) level: u8,
    /// How data and index blocks are compressed.
    pub(crate) compression: Compression,
    /// Approximate uncompressed size of a block. A data block with many entries is cut at half this size.
    pub(crate) block_bytes: usize,
}

/// The size and properties of a finished table.
#[derive(Debug)]
pub(crate) struct FinishedTable {
    /// Length of the file.
    pub(crate) bytes: u64,
    pub(crate) properties: TableProperties,
}

/// Writes one table.
pub(crate) struct TableWriter {
    path: PathBuf,
    options: TableOptions,
    out: Output,
    compression: CompressionChoice,
    data: BlockBuilder,
    data_first: Vec<u8>,
    index: BlockBuilder,
    index_first: Vec<u8>,
    hashes: Vec<KeyHash>,
    filter_first: Vec<u8>,
    index_blocks: Vec<DeferredBlock>,
    filter_blocks: Vec<DeferredBlock>,
    first: Vec<u8>,
    last: Vec<u8>,
    keys: u64,
    /// The number of data blocks since the last one that was compressed.
    raw_blocks: u32,
}

/// An index or filter block that is written after the data.
struct DeferredBlock {
    first: Vec<u8>,
    stored: Vec<u8>,
}

impl TableWriter {
    /// Creates the file `path`, which must not exist.
    pub(crate) fn create(context: &Arc<TableContext>, path: &Path, options: TableOptions) -> Result<Self, Error> {
        let buffer = Vec::with_capacity(UNIT_BYTES + 2 * options.block_bytes);
        Ok(TableWriter {
            path: path.to_owned(),
            options,
            out: Output::create(context, path, buffer).map_err(|source| Error::io(path, source))?,
            compression: CompressionChoice::default(),
            data: BlockBuilder::default(),
            data_first: Vec::new(),
            index: BlockBuilder::default(),
            index_first: Vec::new(),
            hashes: Vec::new(),
            filter_first: Vec::new(),
            index_blocks: Vec::new(),
            filter_blocks: Vec::new(),
            first: Vec::new(),
            last: Vec::new(),
            keys: 0,
            raw_blocks: 0,
        })
    }

    /// The file's current length, without index and filters.
    pub(crate) fn len(&self) -> u64 {
        self.out.position() + self.data.len() as u64
    }

    /// The key added last.
    pub(crate) fn last_key(&self) -> &[u8] {
        &self.last
    }

    /// Adds an entry. `key` must be greater than all earlier keys.
    pub(crate) fn add(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        if self.keys == 0 {
            self.first.extend_from_slice(key);
        } else {
            assert!(*key > *self.last, "keys of a table ascend");
        }
        if self.data.is_empty() {
            put_separator(&mut self.data_first, &self.last, key);
        }
        if self.hashes.is_empty() {
            put_separator(&mut self.filter_first, &self.last, key);
        }
        self.hashes.push(KeyHash::of(key));
        self.data.add(key, value);
        self.keys += 1;
        self.last.clear();
        self.last.extend_from_slice(key);
        if self.hashes.len() == FILTER_KEYS {
            self.close_filter();
        }
        if self.is_block_full() {
            self.close_data()?;
        }
        Ok(())
    }

    /// Adds the entries of a data block without encoding them again. Its keys must be greater than all earlier ones.
    pub(super) fn add_block(&mut self, block: &DecodedBlock<'_>) -> Result<(), Error> {
        assert!(block.first > self.last, "keys of a table ascend");
        self.close_data()?;
        if self.keys == 0 {
            self.first.clone_from(&block.first);
        }
        if self.hashes.is_empty() {
            put_separator(&mut self.filter_first, &self.last, &block.first);
        }
        self.hashes.extend_from_slice(&block.hashes);
        if self.hashes.len() >= FILTER_KEYS {
            self.close_filter();
        }
        self.keys += block.hashes.len() as u64;
        let before = std::mem::replace(&mut self.last, block.last.clone());
        self.copy_data(&block.first[..=common_len(&before, &block.first)], block.stored)
    }

    /// Adds a data block of a table that is copied whole. [`TableWriter::copy_keys`] must follow the last one.
    pub(crate) fn copy_data(&mut self, separator: &[u8], stored: &[u8]) -> Result<(), Error> {
        let handle = BlockHandle { offset: self.out.position(), bytes: stored.len() as u32 };
        self.out.buffer.extend_from_slice(stored);
        separator.clone_into(&mut self.data_first);
        self.index_data(handle)
    }

    /// Adds a filter block of a table that is copied whole.
    pub(crate) fn copy_filter(&mut self, separator: &[u8], stored: &[u8]) {
        self.filter_blocks.push(DeferredBlock { first: separator.to_vec(), stored: stored.to_vec() });
    }

    /// Sets the number of keys of a table that is copied whole, and its smallest and greatest one.
    pub(crate) fn copy_keys(&mut self, keys: u64, first: &[u8], last: &[u8]) {
        (self.keys, self.first, self.last) = (keys, first.to_vec(), last.to_vec());
    }

    /// Writes the remaining blocks and syncs the file.
    ///
    /// # Panics
    /// If no entry was added.
    pub(crate) fn finish(mut self, max_lsn: Lsn) -> Result<FinishedTable, Error> {
        assert!(self.keys > 0, "a table has at least one key");
        self.close_data()?;
        self.close_index();
        self.close_filter();
        let raw = |kind, contents: &[u8], out: &mut Output| out.block(kind, contents, Compression::Raw);
        let filters = write_deferred(&mut self.out, std::mem::take(&mut self.filter_blocks));
        let index = write_deferred(&mut self.out, std::mem::take(&mut self.index_blocks));
        let filters = raw(BlockKind::Fence, &filters, &mut self.out);
        let index = raw(BlockKind::Fence, &index, &mut self.out);
        let properties =
            TableProperties { level: self.options.level, keys: self.keys, max_lsn, first: self.first, last: self.last };
        let handle = raw(BlockKind::Properties, &properties.encode(), &mut self.out);
        let footer = Footer { filters, index, properties: handle };
        self.out.buffer.extend_from_slice(&footer.encode());
        self.out.finish().map_err(|source| Error::io(&self.path, source))?;
        Ok(FinishedTable { bytes: self.out.offset, properties })
    }

    /// A block of small entries is cut at half size. A lookup decompresses the whole block, which was half its cost
    /// with 100-byte entries, and sixteen entries are enough for good compression.
    fn is_block_full(&self) -> bool {
        let (bytes, limit) = (self.data.len(), self.options.block_bytes);
        bytes >= limit || (bytes >= limit / 2 && self.data.count() >= RESTART_ENTRIES)
    }

    fn close_data(&mut self) -> Result<(), Error> {
        if self.data.is_empty() {
            return Ok(());
        }
        let is_skipped = self.raw_blocks > MAX_FAILED_COMPRESSIONS && !self.raw_blocks.is_multiple_of(RETRY_BLOCKS);
        let contents = self.data.finish();
        let wanted = if is_skipped { Compression::Raw } else { self.options.compression };
        let handle = self.out.block(BlockKind::Data, contents, self.compression.choose(wanted, contents));
        self.raw_blocks = if (handle.bytes as usize) < contents.len() { 0 } else { self.raw_blocks + 1 };
        self.data.clear();
        self.index_data(handle)
    }

    /// Lists the data block that was just buffered under the separator `data_first`.
    fn index_data(&mut self, handle: BlockHandle) -> Result<(), Error> {
        if self.index.is_empty() {
            self.index_first.clear();
            self.index_first.extend_from_slice(&self.data_first);
        }
        let mut value = Vec::with_capacity(16);
        handle.encode(&mut value);
        self.index.add(&self.data_first, &value);
        if self.index.len() >= self.options.block_bytes {
            self.close_index();
        }
        self.out.write_units().map_err(|source| Error::io(&self.path, source))
    }

    fn close_index(&mut self) {
        if self.index.is_empty() {
            return;
        }
        let mut stored = Vec::new();
        seal(BlockKind::Index, self.index.finish(), self.options.compression, &mut stored);
        self.index.clear();
        self.index_blocks.push(DeferredBlock { first: self.index_first.clone(), stored });
    }

    fn close_filter(&mut self) {
        if self.hashes.is_empty() {
            return;
        }
        let mut stored = Vec::new();
        seal(BlockKind::Filter, &Bloom::encode(&self.hashes, self.options.level), Compression::Raw, &mut stored);
        self.hashes.clear();
        self.filter_blocks.push(DeferredBlock { first: self.filter_first.clone(), stored });
    }
}

/// Writes the deferred blocks and returns the contents of their fence.
fn write_deferred(out: &mut Output, blocks: Vec<DeferredBlock>) -> Vec<u8> {
    let mut fence = BlockBuilder::default();
    let mut value = Vec::with_capacity(16);
    for block in blocks {
        let handle = BlockHandle { offset: out.position(), bytes: block.stored.len() as u32 };
        out.buffer.extend_from_slice(&block.stored);
        value.clear();
        handle.encode(&mut value);
        fence.add(&block.first, &value);
    }
    fence.finish().to_vec()
}

/// Stores in `out` the shortest key above `before` and at most `key`.
fn put_separator(out: &mut Vec<u8>, before: &[u8], key: &[u8]) {
    let len = common_len(before, key) + 1;
    out.clear();
    out.extend_from_slice(key.get(..len).unwrap_or(key));
}

/// Creates and syncs a file that is no table, in the same units.
pub(crate) fn write_file(context: &Arc<TableContext>, path: &Path, bytes: Vec<u8>) -> Result<(), Error> {
    Output::create(context, path, bytes).and_then(|mut out| out.finish()).map_err(|source| Error::io(path, source))
}

/// The file and its write buffer.
struct Output {
    file: Box<dyn File>,
    context: Arc<TableContext>,
    buffer: Vec<u8>,
    offset: u64,
    written_back: u64,
    synced: u64,
}

impl Output {
    fn create(context: &Arc<TableContext>, path: &Path, buffer: Vec<u8>) -> io::Result<Output> {
        let file = context.disk.open(path, OpenMode::CreateNew)?;
        let context = Arc::clone(context);
        Ok(Output { file, context, buffer, offset: 0, written_back: 0, synced: 0 })
    }

    fn position(&self) -> u64 {
        self.offset + self.buffer.len() as u64
    }

    fn block(&mut self, kind: BlockKind, contents: &[u8], compression: Compression) -> BlockHandle {
        let offset = self.position();
        let bytes = seal(kind, contents, compression, &mut self.buffer);
        BlockHandle { offset, bytes }
    }

    /// Writes only whole units, so that no page goes to the device twice.
    fn write_units(&mut self) -> io::Result<()> {
        let bytes = self.buffer.len() / UNIT_BYTES * UNIT_BYTES;
        for start in (0..bytes).step_by(UNIT_BYTES) {
            self.file.write_at(&self.buffer[start..start + UNIT_BYTES], self.offset)?;
            self.offset += UNIT_BYTES as u64;
            let sync_bytes = if self.context.queue.load().has_clients() { SYNC_BYTES } else { IDLE_SYNC_BYTES };
            if self.offset - self.synced >= sync_bytes {
                self.sync()?;
            } else {
                self.write_back(self.offset)?;
            }
        }
        self.buffer.drain(..bytes);
        Ok(())
    }

    fn finish(&mut self) -> io::Result<()> {
        self.write_units()?;
        self.file.write_at(&self.buffer, self.offset)?;
        self.offset += self.buffer.len() as u64;
        self.sync()
    }

    /// Writes back the units that start before `end`, if clients gain by that.
    fn write_back(&mut self, end: u64) -> io::Result<()> {
        let queue = self.context.queue.load_full();
        while self.written_back < end && queue.has_clients() && !self.context.is_awaited.load(Ordering::Relaxed) {
            queue.run(UNIT_BYTES as u64, || self.file.write_back(self.written_back, UNIT_BYTES as u64))?;
            self.written_back += UNIT_BYTES as u64;
        }
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.write_back(self.offset.saturating_sub(UNIT_BYTES as u64))?;
        self.context.queue.load_full().run(self.offset - self.written_back, || self.file.sync())?;
        self.written_back = self.offset;
        self.synced = self.offset;
        Ok(())
    }
}
