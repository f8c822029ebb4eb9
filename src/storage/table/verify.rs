//! Verifies an SSTable and extracts its readable entries: checks every block's checksum, the filters, the index, key
//! order and counts.
//!
//! Data blocks are located through the index. Those that no valid index block lists are read one after another from the
//! last known boundary, as long as their checksums match. Blocks are never searched for, because a value may contain
//! bytes that look like one.
//!
//! Invariant: entries are reported in ascending order, and only from blocks with a valid checksum.

use std::io;
use std::path::Path;
use std::sync::Arc;

use annulus_base::codec::Reader;
use annulus_env::{Disk, File, OpenMode};

use crate::disk_queue::DiskQueue;
use crate::error::Error;
use crate::finding::Corruption;
use crate::table::block;
use crate::table::bloom::{Bloom, KeyHash};
use crate::table::entries::BlockCursor;
use crate::table::format::{
    BLOCK_HEADER_BYTES, BlockHandle, BlockKind, FOOTER_BYTES, FORMAT_VERSION, Footer, FooterError, MAX_CONTENT_BYTES,
    TableProperties,
};
use crate::table::info::TableInfo;
use crate::types::ScanRange;

/// Largest file accepted as a table; far above what any writer produces.
const MAX_TABLE_BYTES: u64 = 1 << 40;

/// The result of verifying a table.
#[derive(Debug, Default)]
pub(crate) struct TableReport {
    /// Length of the file.
    pub(crate) bytes: u64,
    /// Empty if the table is intact.
    pub(crate) corruptions: Vec<Corruption>,
    /// Whether the footer, the index or a filter is among them, so that a read may fail outside the lost ranges.
    pub(crate) is_metadata_corrupt: bool,
    /// The table's properties, if they are readable.
    pub(crate) properties: Option<TableProperties>,
    /// Number of valid data blocks.
    pub(crate) blocks: u64,
    /// Number of entries in them.
    pub(crate) keys: u64,
    /// The key ranges that are lost.
    pub(crate) lost: Vec<LostKeys>,
    /// The last readable key.
    last: Option<Vec<u8>>,
}

impl TableReport {
    /// Returns key ranges that contain all lost entries of the table with the metadata `info`.
    pub(crate) fn lost_ranges(&self, info: &TableInfo) -> Vec<ScanRange> {
        let mut gaps = self.lost.clone();
        // A truncated file may end without an unreadable block.
        if self.keys < info.keys && (gaps.is_empty() || self.last.as_ref() != Some(&info.last)) {
            gaps.push(LostKeys { after: self.last.clone().filter(|last| *last != info.last), before: None });
        }
        let range = |gap: LostKeys| ScanRange {
            from: gap.after.unwrap_or_default().max(info.first.clone()),
            to: [gap.before.as_deref().unwrap_or(&info.last), &[0]].concat(),
        };
        gaps.into_iter().map(range).filter(|range| range.from < range.to).collect()
    }
}

/// A range of engine keys whose entries are lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostKeys {
    /// The last readable key before the range; `None` at the start of the table.
    pub after: Option<Vec<u8>>,
    /// The first readable key after the range; `None` at the end of the table.
    pub before: Option<Vec<u8>>,
}

/// A callback that receives each readable entry.
pub(crate) type StoredEntryVisitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<(), Error>;

/// Reads the whole table at `path` and passes its readable entries to the callback.
///
/// # Errors
/// If the file cannot be opened, or a later release wrote it. Unreadable parts are reported as corruption instead.
pub(crate) fn verify(disk: &dyn Disk, path: &Path, visit: StoredEntryVisitor<'_>) -> Result<TableReport, Error> {
    let mut verifier = Verifier::open(disk, path, visit)?;
    if verifier.found.bytes > MAX_TABLE_BYTES {
        verifier.report(0, "SSTable is too large");
    } else {
        let layout = verifier.read_layout(path)?;
        verifier.found.is_metadata_corrupt = !verifier.found.corruptions.is_empty();
        verifier.check_data(&layout)?;
        verifier.check_totals(&layout);
    }
    verifier.close_gap(None);
    verifier.found.corruptions.sort_by_key(|corruption| corruption.offset);
    Ok(TableReport { last: verifier.last, ..verifier.found })
}

/// Verifies everything but the data blocks of the table at `path`. Returns its file and those blocks, in order.
pub(super) fn verify_metadata(
    disk: &dyn Disk,
    queue: &DiskQueue,
    path: &Path,
) -> Result<(Box<dyn File>, Vec<BlockHandle>), Error> {
    let visit: StoredEntryVisitor<'_> = &mut |_, _| Ok(());
    let mut verifier = Verifier { queue: Some(queue), ..Verifier::open(disk, path, visit)? };
    let layout = verifier.read_layout(path)?;
    match verifier.found.corruptions.first() {
        Some(corruption) => Err(Error::corrupt(path, corruption.offset, corruption.what)),
        None => Ok((verifier.file, layout.data.iter().map(|indexed| indexed.handle).collect())),
    }
}

/// A data block listed in the index.
struct IndexedBlock {
    handle: BlockHandle,
    /// A key above all keys of earlier blocks, and at most the block's first key.
    separator: Vec<u8>,
}

/// The block locations, as far as they are readable.
#[derive(Default)]
struct Layout {
    /// Data blocks listed in valid index blocks, sorted by offset.
    data: Vec<IndexedBlock>,
    /// All other blocks.
    others: Vec<BlockHandle>,
    /// Whether the index lists every data block.
    is_index_complete: bool,
}

struct Verifier<'a> {
    file: Box<dyn File>,
    /// Set for the scrub.
    queue: Option<&'a DiskQueue>,
    visit: StoredEntryVisitor<'a>,
    found: TableReport,
    filters: Vec<(Vec<u8>, Option<Bloom>)>,
    /// Number of filters whose first key has been reached.
    filters_passed: usize,
    last: Option<Vec<u8>>,
    is_in_gap: bool,
}

impl<'a> Verifier<'a> {
    fn open(disk: &dyn Disk, path: &Path, visit: StoredEntryVisitor<'a>) -> Result<Self, Error> {
        let io = |source| Error::io(path, source);
        let file = disk.open(path, OpenMode::Read).map_err(io)?;
        let found = TableReport { bytes: file.len().map_err(io)?, ..TableReport::default() };
        Ok(Verifier {
            file,
            queue: None,
            visit,
            found,
            filters: Vec::new(),
            filters_passed: 0,
            last: None,
            is_in_gap: false,
        })
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        match self.queue {
            Some(queue) => queue.read(&*self.file, bytes, offset),
            None => self.file.read_at(bytes, offset),
        }
    }

    fn report(&mut self, offset: u64, what: &'static str) {
        self.found.corruptions.push(Corruption { offset, what });
    }

    // ---- Footer, properties, index, filters ----

    fn read_layout(&mut self, path: &Path) -> Result<Layout, Error> {
        let mut layout = Layout::default();
        let Some(footer) = self.footer(path)? else { return Ok(layout) };
        layout.others = vec![footer.filters, footer.index, footer.properties];
        if let Some(contents) = self.block(footer.properties, BlockKind::Properties) {
            match TableProperties::decode(&contents) {
                Ok(properties) => self.found.properties = Some(properties),
                Err(_) => self.report(footer.properties.offset, "cannot decode the SSTable properties"),
            }
        }
        for (first, handle) in self.entries(footer.filters, BlockKind::Fence).unwrap_or_default() {
            layout.others.push(handle);
            let filter = self.block(handle, BlockKind::Filter).map(|contents| Bloom::decode(&contents));
            if let Some(Err(what)) = &filter {
                self.report(handle.offset, what);
            }
            self.filters.push((first, filter.and_then(Result::ok)));
        }
        let fence = self.entries(footer.index, BlockKind::Fence);
        layout.is_index_complete = fence.is_some();
        for (_, handle) in fence.unwrap_or_default() {
            layout.others.push(handle);
            let indexed = self.entries(handle, BlockKind::Index);
            layout.is_index_complete &= indexed.is_some();
            let indexed = indexed.unwrap_or_default().into_iter();
            layout.data.extend(indexed.map(|(separator, handle)| IndexedBlock { handle, separator }));
        }
        layout.data.sort_by_key(|indexed| indexed.handle.offset);
        Ok(layout)
    }

    fn footer(&mut self, path: &Path) -> Result<Option<Footer>, Error> {
        let Some(offset) = self.found.bytes.checked_sub(FOOTER_BYTES as u64) else {
            self.report(0, "the file is shorter than an SSTable footer");
            return Ok(None);
        };
        let mut bytes = [0; FOOTER_BYTES];
        if self.read_at(&mut bytes, offset).is_err() {
            self.report(offset, "I/O error reading the footer");
            return Ok(None);
        }
        match Footer::decode(&bytes) {
            Ok(footer) => Ok(Some(footer)),
            Err(FooterError::Damaged(what)) => {
                self.report(offset, what);
                Ok(None)
            }
            Err(FooterError::Future(version)) => {
                Err(Error::FutureFormat { path: path.to_owned(), version, supported: FORMAT_VERSION })
            }
        }
    }

    /// The keys and handles of a fence or index block. If it is unreadable, reports that and returns `None`.
    fn entries(&mut self, handle: BlockHandle, kind: BlockKind) -> Option<Vec<(Vec<u8>, BlockHandle)>> {
        let contents = self.block(handle, kind)?;
        let entries = decode_handles(contents);
        if entries.is_none() {
            self.report(handle.offset, "cannot decode an index block");
        }
        entries
    }

    /// The contents of a block. If it is unreadable, reports that and returns `None`.
    fn block(&mut self, handle: BlockHandle, kind: BlockKind) -> Option<Arc<[u8]>> {
        let opened = self.stored(handle).and_then(|stored| block::open(&stored, kind));
        opened.map_err(|what| self.report(handle.offset, what)).ok()
    }

    fn stored(&self, handle: BlockHandle) -> Result<Vec<u8>, &'static str> {
        let end = handle.offset.checked_add(u64::from(handle.bytes));
        if end.is_none_or(|end| end > self.found.bytes) {
            return Err("block extends past the end of the file");
        }
        let mut stored = vec![0; handle.bytes as usize];
        self.read_at(&mut stored, handle.offset).map_err(|_| "I/O error reading a block")?;
        Ok(stored)
    }

    // ---- Data ----

    fn check_data(&mut self, layout: &Layout) -> Result<(), Error> {
        let mut position = 0;
        for indexed in &layout.data {
            if indexed.handle.offset > position {
                self.scan_unindexed((position, indexed.handle.offset), layout)?;
            }
            match self.block(indexed.handle, BlockKind::Data) {
                Some(contents) => self.check_block(contents, (indexed.handle.offset, Some(&indexed.separator)))?,
                None => self.is_in_gap = true,
            }
            position = position.max(indexed.handle.offset.saturating_add(u64::from(indexed.handle.bytes)));
        }
        let end = layout.others.iter().map(|handle| handle.offset).filter(|offset| *offset >= position).min();
        let end = end.unwrap_or_else(|| self.found.bytes.saturating_sub(FOOTER_BYTES as u64));
        if end > position {
            self.scan_unindexed((position, end), layout)?;
        }
        Ok(())
    }

    /// Reads the blocks of a byte range that no index block lists, one after another.
    fn scan_unindexed(&mut self, (mut position, end): (u64, u64), layout: &Layout) -> Result<(), Error> {
        if layout.is_index_complete {
            self.report(position, "bytes that belong to no block");
            return Ok(());
        }
        while position < end {
            let Some((contents, bytes)) = self.block_at(position, end) else {
                // Filter and index blocks follow the data. If neither fence is readable, their start is unknown.
                if !self.is_meta_block(position, end) {
                    self.report(position, "no valid block, and no index to locate the next one");
                    self.is_in_gap = true;
                }
                return Ok(());
            };
            self.check_block(contents, (position, None))?;
            position += bytes;
        }
        Ok(())
    }

    /// The data block at `position` and its stored length.
    fn block_at(&self, position: u64, end: u64) -> Option<(Arc<[u8]>, u64)> {
        let stored = self.stored(self.handle_at(position, end)?).ok()?;
        block::open(&stored, BlockKind::Data).ok().map(|contents| (contents, stored.len() as u64))
    }

    /// The handle of the block at `position`, derived from its header.
    fn handle_at(&self, position: u64, end: u64) -> Option<BlockHandle> {
        let mut header = [0; BLOCK_HEADER_BYTES];
        self.read_at(&mut header, position).ok()?;
        let mut reader = Reader::new(&header);
        let (_crc, _kind, compression, len) =
            (reader.u64().ok()?, reader.u8().ok()?, reader.u8().ok()?, reader.u32().ok()?);
        let limit = (len as usize).min(MAX_CONTENT_BYTES) as u64 + BLOCK_HEADER_BYTES as u64;
        let bytes = u32::try_from(limit.min(end - position)).ok()?;
        let stored = self.stored(BlockHandle { offset: position, bytes }).ok()?;
        let bytes = block::stored_len(compression, len, stored.get(BLOCK_HEADER_BYTES..)?)?;
        Some(BlockHandle { offset: position, bytes })
    }

    /// Whether a valid filter, index or fence block starts at `position`, which marks the end of the data.
    fn is_meta_block(&self, position: u64, end: u64) -> bool {
        let stored = self.handle_at(position, end).and_then(|handle| self.stored(handle).ok());
        stored.is_some_and(|stored| {
            [BlockKind::Filter, BlockKind::Index, BlockKind::Fence]
                .into_iter()
                .any(|kind| block::open(&stored, kind).is_ok())
        })
    }

    /// Checks the entries of a valid data block and passes them to the callback.
    fn check_block(&mut self, contents: Arc<[u8]>, (offset, separator): (u64, Option<&[u8]>)) -> Result<(), Error> {
        let mut cursor = BlockCursor::default();
        let mut more = cursor.open(contents).and_then(|()| cursor.advance());
        if let (Ok(true), Some(separator)) = (more, separator)
            && (separator > cursor.key() || self.last.as_deref().is_some_and(|last| last >= separator))
        {
            self.report(offset, "index key does not match its block");
        }
        self.found.blocks += 1;
        while let Ok(true) = more {
            if self.last.as_deref().is_some_and(|last| last >= cursor.key()) {
                self.report(offset, "keys out of order");
                return Ok(());
            }
            self.check_entry(cursor.key(), cursor.value(), offset)?;
            more = cursor.advance();
        }
        if more.is_err() {
            self.report(offset, "empty data block");
            self.is_in_gap = true;
        }
        Ok(())
    }

    fn check_entry(&mut self, key: &[u8], value: &[u8], offset: u64) -> Result<(), Error> {
        self.close_gap(Some(key));
        while self.filters.get(self.filters_passed).is_some_and(|(first, _)| first.as_slice() <= key) {
            self.filters_passed += 1;
        }
        let filter = self.filters_passed.checked_sub(1).and_then(|index| self.filters.get(index));
        if let Some((_, Some(filter))) = filter
            && !filter.may_contain(KeyHash::of(key))
        {
            self.report(offset, "Bloom filter is missing a key of the block");
        }
        (self.visit)(key, value)?;
        self.found.keys += 1;
        let last = self.last.get_or_insert_default();
        last.clear();
        last.extend_from_slice(key);
        Ok(())
    }

    fn close_gap(&mut self, before: Option<&[u8]>) {
        if std::mem::take(&mut self.is_in_gap) {
            self.found.lost.push(LostKeys { after: self.last.clone(), before: before.map(<[u8]>::to_vec) });
        }
    }

    // ---- The whole file ----

    /// Checks that the blocks tile the file and that the properties match the entries. Skipped if other corruption was
    /// found.
    fn check_totals(&mut self, layout: &Layout) {
        if !self.found.corruptions.is_empty() {
            return;
        }
        let mut handles: Vec<_> =
            layout.data.iter().map(|indexed| indexed.handle).chain(layout.others.clone()).collect();
        handles.sort_by_key(|handle| handle.offset);
        let mut end = 0;
        for handle in handles {
            if handle.offset != end {
                self.report(end, "bytes that belong to no block, or to two");
                return;
            }
            end += u64::from(handle.bytes);
        }
        let properties = self.found.properties.as_ref();
        let fits = properties
            .is_some_and(|own| own.keys == self.found.keys && Some(own.last.as_slice()) == self.last.as_deref());
        if !fits {
            self.report(end, "SSTable properties do not match its entries");
        }
    }
}

fn decode_handles(contents: Arc<[u8]>) -> Option<Vec<(Vec<u8>, BlockHandle)>> {
    let mut cursor = BlockCursor::default();
    cursor.open(contents).ok()?;
    let mut handles = Vec::new();
    while cursor.advance().ok()? {
        handles.push((cursor.key().to_vec(), BlockHandle::decode(cursor.value()).ok()?));
    }
    Some(handles)
}
