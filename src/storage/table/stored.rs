//! The blocks of a table as they are stored, for copies that do not encode them again.
//!
//! Invariant: a block is returned only if its checksum matches. Damage is reported to the engine, as by any reader.
//!
//! The block cache is neither used nor filled.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;

use annulus_base::types::Lsn;
use annulus_env::{Disk, OpenMode};

use crate::error::Error;
use crate::table::block::{self, Compression};
use crate::table::entries::BlockCursor;
use crate::table::format::{BlockHandle, BlockKind, FOOTER_BYTES, Footer, TableProperties};
use crate::table::reader::TableFile;
use crate::types::ScanRange;

const READ_BYTES: u64 = 256 << 10;

/// A block's separator and location.
type Listed = (Vec<u8>, BlockHandle);

/// Verifies the checksum and the kind of a stored block, or describes its corruption.
pub(crate) fn check_stored(stored: &[u8], kind: BlockKind) -> Result<(), &'static str> {
    if block::check(stored)?.first() == Some(&(kind as u8)) { Ok(()) } else { Err("unexpected block type") }
}

/// Reads consecutive blocks of one kind.
pub(crate) struct StoredBlocks {
    table: Arc<TableFile>,
    kind: BlockKind,
    left: VecDeque<Listed>,
    current: Listed,
    buffer: Vec<u8>,
    buffer_offset: u64,
}

impl StoredBlocks {
    /// The data blocks that may have keys of `range`. The table's file is `bytes` long.
    pub(crate) fn data(table: &Arc<TableFile>, bytes: u64, range: &ScanRange) -> Result<Self, Error> {
        let mut blocks = Vec::new();
        for (_, handle) in overlapping(read_list(table, read_footer(table, bytes)?.index, BlockKind::Fence)?, range) {
            blocks.extend(read_list(table, handle, BlockKind::Index)?);
        }
        Ok(StoredBlocks::new(table, BlockKind::Data, overlapping(blocks, range)))
    }

    /// All filter blocks.
    pub(crate) fn filters(table: &Arc<TableFile>, bytes: u64) -> Result<Self, Error> {
        let blocks = read_list(table, read_footer(table, bytes)?.filters, BlockKind::Fence)?;
        Ok(StoredBlocks::new(table, BlockKind::Filter, blocks))
    }

    fn new(table: &Arc<TableFile>, kind: BlockKind, blocks: Vec<Listed>) -> Self {
        let current = (Vec::new(), BlockHandle { offset: 0, bytes: 0 });
        StoredBlocks {
            table: Arc::clone(table),
            kind,
            left: blocks.into(),
            current,
            buffer: Vec::new(),
            buffer_offset: 0,
        }
    }

    /// Moves to the next block, or returns `false` after the last.
    pub(crate) fn advance(&mut self) -> Result<bool, Error> {
        let Some(next) = self.left.pop_front() else { return Ok(false) };
        let handle = next.1;
        self.current = next;
        if self.buffered().is_none() {
            let end = self.left.back().map_or(0, |(_, last)| last.offset.saturating_add(last.bytes.into()));
            let bytes = end.saturating_sub(handle.offset).min(READ_BYTES) as usize;
            self.table.blocks().read_ahead(handle, bytes, &mut self.buffer)?;
            self.buffer_offset = handle.offset;
        }
        check_stored(self.stored(), self.kind).map_err(|what| self.table.corrupt(handle.offset, what))?;
        Ok(true)
    }

    pub(crate) fn is_last(&self) -> bool {
        self.left.is_empty()
    }

    /// A key above all keys of earlier blocks, and at most the first one of this block.
    pub(crate) fn separator(&self) -> &[u8] {
        &self.current.0
    }

    pub(crate) fn stored(&self) -> &[u8] {
        self.buffered().unwrap_or(&[])
    }

    /// Passes the entries of the current data block to `visit`.
    pub(crate) fn visit_entries(&self, visit: &mut dyn FnMut(&[u8], &[u8])) -> Result<(), Error> {
        visit_entries(self.stored(), self.kind, visit).map_err(|what| self.table.corrupt(self.current.1.offset, what))
    }

    fn buffered(&self) -> Option<&[u8]> {
        let handle = self.current.1;
        let start = usize::try_from(handle.offset.checked_sub(self.buffer_offset)?).ok()?;
        self.buffer.get(start..start.checked_add(handle.bytes as usize)?)
    }
}

fn visit_entries(stored: &[u8], kind: BlockKind, visit: &mut dyn FnMut(&[u8], &[u8])) -> Result<(), &'static str> {
    let malformed = |_| "a block is malformed";
    let mut cursor = BlockCursor::default();
    cursor.open(block::open(stored, kind)?).map_err(malformed)?;
    while cursor.advance().map_err(malformed)? {
        visit(cursor.key(), cursor.value());
    }
    Ok(())
}

fn read(table: &Arc<TableFile>, handle: BlockHandle) -> Result<Vec<u8>, Error> {
    let mut stored = Vec::new();
    table.blocks().read_ahead(handle, 0, &mut stored).map(|()| stored)
}

fn footer_handle(table_bytes: u64) -> BlockHandle {
    BlockHandle { offset: table_bytes.saturating_sub(FOOTER_BYTES as u64), bytes: FOOTER_BYTES as u32 }
}

fn read_footer(table: &Arc<TableFile>, bytes: u64) -> Result<Footer, Error> {
    let handle = footer_handle(bytes);
    let footer = read(table, handle)?.first_chunk().and_then(|stored| Footer::decode(stored).ok());
    footer.ok_or_else(|| table.corrupt(handle.offset, "cannot decode the SSTable footer"))
}

/// Reads a fence or an index block.
fn read_list(table: &Arc<TableFile>, handle: BlockHandle, kind: BlockKind) -> Result<Vec<Listed>, Error> {
    let corrupt = |what| table.corrupt(handle.offset, what);
    let mut list = Vec::new();
    let add = &mut |key: &[u8], value: &[u8]| list.push(BlockHandle::decode(value).map(|it| (key.to_vec(), it)));
    visit_entries(&read(table, handle)?, kind, add).map_err(corrupt)?;
    list.into_iter().collect::<Result<_, _>>().map_err(|_| corrupt("cannot decode an index entry"))
}

/// The blocks of `list` that may cover keys of `range`.
fn overlapping(mut list: Vec<Listed>, range: &ScanRange) -> Vec<Listed> {
    list.truncate(list.partition_point(|(separator, _)| *separator < range.to));
    list.drain(..list.partition_point(|(separator, _)| *separator <= range.from).saturating_sub(1));
    list
}

/// Durably replaces the LSN in the properties of a finished table of `bytes`, which no manifest names yet.
pub(crate) fn set_lsn(disk: &dyn Disk, path: &Path, bytes: u64, max_lsn: Lsn) -> Result<(), Error> {
    let io = |source| Error::io(path, source);
    let corrupt = || Error::corrupt(path, bytes, "cannot decode the SSTable properties");
    let file = disk.open(path, OpenMode::ReadWrite).map_err(io)?;
    let mut footer = [0; FOOTER_BYTES];
    file.read_at(&mut footer, footer_handle(bytes).offset).map_err(io)?;
    let handle = Footer::decode(&footer).map_err(|_| corrupt())?.properties;
    let mut stored = vec![0; handle.bytes as usize];
    file.read_at(&mut stored, handle.offset).map_err(io)?;
    let contents = block::open(&stored, BlockKind::Properties).map_err(|_| corrupt())?;
    let properties = TableProperties { max_lsn, ..TableProperties::decode(&contents).map_err(|_| corrupt())? };
    // An LSN has a fixed length, so the block keeps its place.
    stored.clear();
    block::seal(BlockKind::Properties, &properties.encode(), Compression::Raw, &mut stored);
    file.write_at(&stored, handle.offset).and_then(|()| file.sync()).map_err(io)
}
