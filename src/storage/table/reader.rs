//! Reads SSTables: point lookups through filter, two-level index and data block, from the cache or the device.
//!
//! Invariant: without [`ReadMode::Blocking`] nothing waits for a device; a lookup that would returns `Cold`. Only
//! a blocking reader opens a table, because opening resolves a path.
//!
//! Invariant: a file is removed only after its last handle is dropped, and never by the reader thread that drops it: it
//! is queued in `garbage` for compaction to remove.
//!
//! A table's metadata stays in memory when its file is closed, so only a lookup that has to read needs a descriptor.
//! A lookup allocates only what it inserts into the cache.

use std::cell::RefCell;
use std::ops::ControlFlow::{self, Break, Continue};
use std::ops::{Deref, Range};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use annulus_env::{Disk, File, OpenMode, Priority};
use arc_swap::{ArcSwap, ArcSwapOption, Guard};
use parking_lot::Mutex;

use crate::cache::{BlockCache, BlockKey, CacheEntry};
use crate::disk_queue::DiskQueue;
use crate::error::Error;
use crate::prefetch::prefetch_block;
use crate::table::block;
use crate::table::block_list::{BlockList, ListRef, ListedBlock};
use crate::table::bloom::{Bloom, KeyHash};
use crate::table::entries::BlockEntries;
use crate::table::format::{
    BlockHandle, BlockKind, FOOTER_BYTES, FORMAT_VERSION, Footer, FooterError, TableProperties,
};
use crate::table::meta_block::{BlockRef, IndexBlock, MetaBlock};
use crate::table::obsolete::ObsoleteTable;
use crate::table::open_tables::OpenTables;
use crate::table::read_ahead::{ReadAhead, Source};

/// Shorter values are cached with their block: one read then serves many, and an entry's overhead would be a large share.
const MIN_CACHED_RECORD: usize = 512;

/// Whether a reader may wait for a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadMode {
    /// Use only the block cache and the OS page cache.
    Cached,
    /// Like `Cached`, after a lookup that was cold. A block that is found now came from the device.
    Retry,
    /// Read from the device if necessary. At low priority, that passes the disk queue and bypasses the page cache.
    Blocking,
}

/// A value inside a cached block.
#[derive(Clone, Debug)]
pub(crate) struct BlockValue {
    block: Arc<[u8]>,
    range: Range<usize>,
}

impl Deref for BlockValue {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        self.block.get(self.range.clone()).unwrap_or(&[])
    }
}

/// The result of a lookup in the tables.
#[derive(Debug)]
pub(crate) enum TableLookup {
    /// The newest value.
    Found(BlockValue),
    /// No table contains the key.
    Absent,
    /// A blocking read is needed. Never returned to a blocking reader.
    Cold,
}

/// The place of a pinned filter. It is empty until a lookup has loaded the filter and found room for it.
pub(crate) type FilterSlot = OnceLock<Arc<Bloom>>;

/// The data block that [`TableFile::contains`] read last.
#[derive(Default)]
pub(crate) struct LastBlock(Option<(BlockKey, Arc<[u8]>)>);

/// Receives each failure to read a table.
pub(crate) type DamageHook = Box<dyn Fn(&Error) + Send + Sync>;

/// State shared by all tables of an engine.
pub(crate) struct TableContext {
    pub(crate) disk: Arc<dyn Disk>,
    /// The directory of the files.
    pub(crate) dir: PathBuf,
    pub(crate) cache: BlockCache,
    pub(crate) open_tables: OpenTables,
    /// Tables waiting to be removed.
    pub(crate) obsolete_tables: Mutex<Vec<ObsoleteTable>>,
    /// The number of those, and of the tables that are being removed.
    pub(crate) unremoved_tables: AtomicUsize,
    /// Called where the error arises, so that damage is known whatever its reader does with the error.
    pub(crate) on_damage: OnceLock<DamageHook>,
    /// Shared by the stores of a node.
    pub(crate) queue: ArcSwap<DiskQueue>,
    /// Whether writes are waiting for flushes or compaction, whose rate then matters more than the latency of a commit.
    pub(crate) is_awaited: AtomicBool,
    read_ahead: ReadAhead,
}

impl TableContext {
    pub(crate) fn new(disk: Arc<dyn Disk>, dir: PathBuf, cache_bytes: u64, open_tables: usize) -> Arc<Self> {
        Arc::new(TableContext {
            disk,
            dir,
            cache: BlockCache::new(cache_bytes),
            open_tables: OpenTables::new(open_tables),
            obsolete_tables: Mutex::default(),
            unremoved_tables: AtomicUsize::new(0),
            on_damage: OnceLock::new(),
            queue: ArcSwap::default(),
            is_awaited: AtomicBool::new(false),
            read_ahead: ReadAhead::default(),
        })
    }
}

/// A table file, opened on demand.
pub(crate) struct TableFile {
    number: u64,
    bytes: u64,
    path: PathBuf,
    context: Arc<TableContext>,
    open: ArcSwapOption<OpenFile>,
    /// Reading it needs no locked instruction, which would keep the CPU from loading the filters of several tables at
    /// once.
    metadata: OnceLock<TableMetadata>,
    used: AtomicBool,
    obsolete: AtomicBool,
    has_cached_records: AtomicBool,
}

struct OpenFile(Box<dyn File>);

/// The lists of a table's blocks, with what is pinned of them.
struct TableMetadata {
    filters: BlockList<Bloom>,
    index: BlockList<IndexBlock>,
    /// Only the handle is kept, because the smallest and greatest key may be long.
    properties: BlockHandle,
}

thread_local! {
    static STORED: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

impl TableFile {
    /// A handle to table `number`, which is `bytes` long. Nothing is read yet.
    pub(crate) fn new(context: &Arc<TableContext>, number: u64, bytes: u64) -> Self {
        TableFile {
            number,
            bytes,
            path: table_path(&context.dir, number),
            context: Arc::clone(context),
            open: ArcSwapOption::empty(),
            metadata: OnceLock::new(),
            used: AtomicBool::new(false),
            obsolete: AtomicBool::new(false),
            has_cached_records: AtomicBool::new(false),
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Reads the table's properties; may block.
    pub(crate) fn properties(self: &Arc<Self>) -> Result<TableProperties, Error> {
        let handle = self.metadata_now()?.properties;
        let contents = self.read(handle, BlockKind::Properties, ReadMode::Blocking)?;
        let properties = contents.and_then(|contents| TableProperties::decode(&contents).ok());
        properties.ok_or_else(|| self.corrupt(handle.offset, "cannot decode the SSTable properties"))
    }

    /// Looks `key` up.
    pub(crate) fn get(self: &Arc<Self>, key: &[u8], hash: KeyHash, reads: ReadMode) -> Result<TableLookup, Error> {
        match self.locate(key, hash, reads)? {
            Continue(handle) => self.get_in_block(handle, (key, hash), reads),
            Break(lookup) => Ok(lookup),
        }
    }

    /// Where the filter that covers `key` is pinned, if it can be. It does not touch that memory yet.
    #[inline]
    pub(crate) fn filter_slot(&self, key: &[u8]) -> Option<&FilterSlot> {
        self.metadata.get()?.filters.slot_of(key)
    }

    /// Whether the table has `key`; may block. It is for compaction, and keeps data blocks out of the cache.
    pub(crate) fn contains(self: &Arc<Self>, key: &[u8], hash: KeyHash, last: &mut LastBlock) -> Result<bool, Error> {
        let Continue(handle) = self.locate(key, hash, ReadMode::Blocking)? else { return Ok(false) };
        let block_key = BlockKey { table: self.number, offset: handle.offset };
        if last.0.as_ref().is_none_or(|(last_key, _)| *last_key != block_key) {
            last.0 = self.read(handle, BlockKind::Data, ReadMode::Blocking)?.map(|block| (block_key, block));
        }
        let block = last.0.as_ref().map_or(&[][..], |(_, block)| block);
        Ok(self.find(handle, block, key)?.is_some())
    }

    /// The data block that may contain `key`, unless the filter or the index ends the lookup.
    #[inline]
    fn locate(
        self: &Arc<Self>,
        key: &[u8],
        hash: KeyHash,
        reads: ReadMode,
    ) -> Result<ControlFlow<TableLookup, BlockHandle>, Error> {
        let metadata = match (self.metadata.get(), reads) {
            (Some(metadata), _) => metadata,
            (None, ReadMode::Blocking) => self.load_metadata()?,
            (None, ReadMode::Cached | ReadMode::Retry) => return Ok(Break(TableLookup::Cold)),
        };
        let Some(filters) = self.list(&metadata.filters, reads)? else { return Ok(Break(TableLookup::Cold)) };
        if let Some(part) = filters.floor(key) {
            match self.meta_block(part, reads)? {
                None => return Ok(Break(TableLookup::Cold)),
                Some(filter) if !filter.may_contain(hash) => return Ok(Break(TableLookup::Absent)),
                Some(_) => {}
            }
        }
        let Some(index) = self.list(&metadata.index, reads)? else { return Ok(Break(TableLookup::Cold)) };
        let Some(part) = index.floor(key) else { return Ok(Break(TableLookup::Absent)) };
        let Some(index) = self.meta_block(part, reads)? else { return Ok(Break(TableLookup::Cold)) };
        Ok(index.floor(key).copied().map_or(Break(TableLookup::Absent), Continue))
    }

    /// The byte range of the value of `key` in `block`, which was read from `handle`.
    #[inline]
    fn find(&self, handle: BlockHandle, block: &[u8], key: &[u8]) -> Result<Option<Range<usize>>, Error> {
        let found = BlockEntries::new(block).and_then(|entries| entries.find(key));
        found.map_err(|_| self.corrupt(handle.offset, "empty data block"))
    }

    /// Starts an iteration over the table's data blocks.
    pub(crate) fn blocks(self: &Arc<Self>) -> BlockIter {
        BlockIter { table: Arc::clone(self), unpinned_list: None, next_index_block: 0, index_block: None, next: 0 }
    }

    /// Marks the file as obsolete, so that it is removed after its last handle is dropped.
    pub(crate) fn retire(&self) {
        self.obsolete.store(true, Ordering::Release);
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.obsolete.load(Ordering::Acquire)
    }

    /// Whether the file was read since the last call.
    pub(super) fn take_used(&self) -> bool {
        self.used.swap(false, Ordering::Relaxed)
    }

    #[cfg(test)]
    pub(super) fn is_open(&self) -> bool {
        self.open.load().is_some()
    }

    /// Closes the file. The next blocking reader reopens it.
    pub(super) fn close(&self) {
        self.open.store(None);
    }

    /// The open file; `None` if it is closed and the reader may not block.
    #[inline]
    fn file(self: &Arc<Self>, reads: ReadMode) -> Result<Guard<Option<Arc<OpenFile>>>, Error> {
        // Store only on change, so that cores reading the same table do not contend for the cache line.
        if !self.used.load(Ordering::Relaxed) {
            self.used.store(true, Ordering::Relaxed);
        }
        let open = self.open.load();
        match (&*open, reads) {
            (None, ReadMode::Blocking) => Ok(Guard::from_inner(Some(self.open_file()?))),
            _ => Ok(open),
        }
    }

    #[cold]
    fn open_file(self: &Arc<Self>) -> Result<Arc<OpenFile>, Error> {
        let file = self.context.disk.open(&self.path, OpenMode::Read).map_err(|source| self.io(source))?;
        let bytes = file.len().map_err(|source| self.io(source))?;
        if bytes != self.bytes {
            return Err(self.corrupt(bytes.min(self.bytes), "file size does not match the manifest"));
        }
        let open = Arc::new(OpenFile(file));
        // Another reader may have opened and registered it meanwhile.
        if self.open.swap(Some(Arc::clone(&open))).is_none() {
            self.context.open_tables.on_opened(self);
        }
        Ok(open)
    }

    /// Fills `bytes` from the file. Returns `false` if a non-blocking read would have to wait.
    fn read_at(self: &Arc<Self>, bytes: &mut [u8], offset: u64, reads: ReadMode) -> Result<bool, Error> {
        let open = self.file(reads)?;
        let Some(OpenFile(file)) = open.as_deref() else { return Ok(false) };
        let read = match reads {
            ReadMode::Blocking if Priority::current() == Priority::Low => {
                let queue = self.context.queue.load_full();
                let source = Source { number: self.number, bytes: self.bytes, file: &**file, queue: &queue };
                self.context.read_ahead.read(&source, bytes, offset).map(|()| true)
            }
            ReadMode::Blocking => file.read_at(bytes, offset).map(|()| true),
            ReadMode::Cached | ReadMode::Retry => file.read_if_cached(bytes, offset),
        };
        if matches!(read, Ok(false)) && Priority::current() == Priority::Normal {
            self.context.queue.load().record_client_io();
        }
        read.map_err(|source| self.io(source))
    }

    fn metadata_now(self: &Arc<Self>) -> Result<&TableMetadata, Error> {
        self.metadata.get().map_or_else(|| self.load_metadata(), Ok)
    }

    #[cold]
    fn load_metadata(self: &Arc<Self>) -> Result<&TableMetadata, Error> {
        let mut footer = [0; FOOTER_BYTES];
        let offset = self.bytes.checked_sub(FOOTER_BYTES as u64);
        let offset = offset.ok_or_else(|| self.corrupt(0, "the file is shorter than an SSTable footer"))?;
        self.read_at(&mut footer, offset, ReadMode::Blocking)?;
        let footer = Footer::decode(&footer).map_err(|bad| match bad {
            FooterError::Damaged(what) => self.corrupt(offset, what),
            FooterError::Future(version) => {
                self.report(Error::FutureFormat { path: self.path.clone(), version, supported: FORMAT_VERSION })
            }
        })?;
        let (filters, index) = (BlockList::new(footer.filters), BlockList::new(footer.index));
        self.list(&filters, ReadMode::Blocking)?;
        self.list(&index, ReadMode::Blocking)?;
        Ok(self.metadata.get_or_init(|| TableMetadata { filters, index, properties: footer.properties }))
    }

    #[inline]
    fn list<'a, T: MetaBlock>(
        self: &Arc<Self>,
        list: &'a BlockList<T>,
        reads: ReadMode,
    ) -> Result<Option<ListRef<'a, T>>, Error> {
        match list.pinned() {
            None => self.load_list(list, reads),
            pinned => Ok(pinned),
        }
    }

    /// Loads an unpinned list from the cache or the file. One read from the file is pinned if there is room.
    #[cold]
    fn load_list<'a, T: MetaBlock>(
        self: &Arc<Self>,
        list: &'a BlockList<T>,
        reads: ReadMode,
    ) -> Result<Option<ListRef<'a, T>>, Error> {
        let pin = |decoded: &Arc<IndexBlock>| list.pin(decoded, &self.context);
        let loaded = self.load(list.handle, BlockKind::Fence, reads, pin)?;
        Ok(list.pinned().or(loaded.map(ListRef::Shared)))
    }

    #[inline]
    fn meta_block<'a, T: MetaBlock>(
        self: &Arc<Self>,
        part: ListedBlock<'a, T>,
        reads: ReadMode,
    ) -> Result<Option<BlockRef<'a, T>>, Error> {
        match part.slot.and_then(OnceLock::get) {
            Some(pinned_block) => Ok(Some(BlockRef::Pinned(pinned_block))),
            None => Ok(self.load_meta_block(&part, reads)?.map(BlockRef::Shared)),
        }
    }

    /// Loads an unpinned filter or index block from the cache or the file. One read from the file is pinned if there is
    /// room.
    #[cold]
    fn load_meta_block<T: MetaBlock>(
        self: &Arc<Self>,
        part: &ListedBlock<'_, T>,
        reads: ReadMode,
    ) -> Result<Option<Arc<T>>, Error> {
        self.load(part.handle, T::KIND, reads, |decoded| part.slot.is_some_and(|slot| self.pin(slot, decoded)))
    }

    /// Returns a decoded block from the cache, or reads it. It is then cached unless `pin` keeps it.
    fn load<T: MetaBlock>(
        self: &Arc<Self>,
        handle: BlockHandle,
        kind: BlockKind,
        reads: ReadMode,
        pin: impl FnOnce(&Arc<T>) -> bool,
    ) -> Result<Option<Arc<T>>, Error> {
        let key = BlockKey { table: self.number, offset: handle.offset };
        if let Some(cached) = self.context.cache.get(&key).and_then(T::from_cached) {
            return Ok(Some(cached));
        }
        let Some(contents) = self.read(handle, kind, reads)? else { return Ok(None) };
        let decoded = Arc::new(T::decode(contents).map_err(|what| self.corrupt(handle.offset, what))?);
        if !pin(&decoded) {
            self.context.cache.insert(key, T::to_cached(&decoded));
        }
        Ok(Some(decoded))
    }

    /// Pins a block to its table. Returns `false` if too much is pinned already.
    fn pin<T: MetaBlock>(&self, slot: &OnceLock<Arc<T>>, decoded: &Arc<T>) -> bool {
        let bytes = decoded.bytes();
        let pinned = self.context.cache.pin(T::PIN, bytes);
        if pinned && slot.set(Arc::clone(decoded)).is_err() {
            // Another reader pinned it first.
            self.context.cache.unpin(T::PIN, bytes);
        }
        pinned
    }

    /// Looks `key` up in the data block at `handle`.
    #[inline]
    fn get_in_block(
        self: &Arc<Self>,
        handle: BlockHandle,
        (key, hash): (&[u8], KeyHash),
        reads: ReadMode,
    ) -> Result<TableLookup, Error> {
        let (cache, block_key) = (&self.context.cache, BlockKey { table: self.number, offset: handle.offset });
        let find = |block: &[u8]| self.find(handle, block, key);
        if let Some(CacheEntry::Block(block)) = cache.get(&block_key) {
            prefetch_block(&block);
            cache.record_hit();
            return Ok(
                find(&block)?.map_or(TableLookup::Absent, |range| TableLookup::Found(BlockValue { block, range }))
            );
        }
        let record_key = block_key.record(hash);
        let is_taken = match cache.get(&record_key) {
            Some(CacheEntry::Record { bytes, key_len }) if bytes.get(..key_len as usize) == Some(key) => {
                cache.record_hit();
                return Ok(TableLookup::Found(BlockValue { range: key.len()..bytes.len(), block: bytes }));
            }
            other => other.is_some(),
        };
        let Some(block) = self.read(handle, BlockKind::Data, reads)? else {
            return Ok(TableLookup::Cold);
        };
        cache.record_miss(reads != ReadMode::Cached);
        let found = find(&block)?;
        match found.clone().filter(|value| (MIN_CACHED_RECORD..=block.len() / 2).contains(&value.len())) {
            // Two records with one cache key would keep replacing each other, so their whole block is cached.
            Some(value) if !is_taken => {
                self.has_cached_records.store(true, Ordering::Relaxed);
                let bytes = [key, &block[value]].concat().into();
                cache.insert(record_key, CacheEntry::Record { bytes, key_len: key.len() as u32 });
            }
            _ => cache.insert(block_key, CacheEntry::Block(Arc::clone(&block))),
        }
        Ok(found.map_or(TableLookup::Absent, |range| TableLookup::Found(BlockValue { block, range })))
    }

    /// Reads a block from the file, bypassing the block cache. Returns `None` if a non-blocking read would have to
    /// wait.
    fn read(
        self: &Arc<Self>,
        handle: BlockHandle,
        kind: BlockKind,
        reads: ReadMode,
    ) -> Result<Option<Arc<[u8]>>, Error> {
        self.check_handle(handle)?;
        let contents = STORED.with_borrow_mut(|stored| {
            stored.resize(handle.bytes as usize, 0);
            if !self.read_at(stored, handle.offset, reads)? {
                return Ok(None);
            }
            block::open(stored, kind).map(Some).map_err(|what| self.corrupt(handle.offset, what))
        });
        STORED.with_borrow_mut(block::release_if_large);
        contents
    }

    /// Checks that a handle lies within the file; a valid checksum does not guarantee that.
    fn check_handle(&self, handle: BlockHandle) -> Result<(), Error> {
        match handle.offset.checked_add(u64::from(handle.bytes)) {
            Some(end) if end <= self.bytes => Ok(()),
            _ => Err(self.corrupt(handle.offset, "block extends past the end of the file")),
        }
    }

    #[cold]
    pub(super) fn corrupt(&self, offset: u64, what: &'static str) -> Error {
        self.report(Error::corrupt(&self.path, offset, what))
    }

    #[cold]
    fn io(&self, source: std::io::Error) -> Error {
        self.report(Error::io(&self.path, source))
    }

    fn report(&self, error: Error) -> Error {
        if let Some(on_damage) = self.context.on_damage.get() {
            on_damage(&error);
        }
        error
    }
}

impl Drop for TableFile {
    fn drop(&mut self) {
        // Close the file first, because removing an open file frees no space.
        if self.open.swap(None).is_some() {
            self.context.open_tables.on_dropped();
        }
        if *self.obsolete.get_mut() {
            let index = self.metadata.take().map_or_else(Vec::new, |it| it.index.pinned_blocks().cloned().collect());
            let has_cached_records = *self.has_cached_records.get_mut();
            self.context.unremoved_tables.fetch_add(1, Ordering::Release);
            self.context.obsolete_tables.lock().push(ObsoleteTable { number: self.number, index, has_cached_records });
        }
    }
}

/// Path of table `number` in `dir`.
pub(crate) fn table_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:012}.table"))
}

/// Iterates over the data blocks of a table in order.
pub(crate) struct BlockIter {
    table: Arc<TableFile>,
    /// Kept because a list that is too large for the cache would be read again for each index block.
    unpinned_list: Option<Arc<IndexBlock>>,
    next_index_block: usize,
    index_block: Option<Arc<IndexBlock>>,
    /// Index in `part` of the next data block.
    next: usize,
}

impl BlockIter {
    /// Positions the iterator before the block that would contain `from`.
    pub(crate) fn seek(&mut self, from: &[u8]) -> Result<(), Error> {
        self.next_index_block = Self::list(&self.table, &mut self.unpinned_list)?.floor_index(from).unwrap_or(0);
        self.open_index_block()?;
        self.next = self.index_block.as_ref().and_then(|part| part.floor_index(from)).unwrap_or(0);
        Ok(())
    }

    /// The last data block that begins at or before a file offset. Moves the iterator to an unspecified position.
    pub(crate) fn handle_at(&mut self, offset: u64) -> Result<Option<BlockHandle>, Error> {
        let (mut start, mut end) = (0, Self::list(&self.table, &mut self.unpinned_list)?.len());
        let mut found = None;
        while start < end {
            let middle = start.midpoint(end);
            self.next_index_block = middle;
            self.open_index_block()?;
            let handles = self.index_block.as_ref().map_or(&[][..], |block| block.items());
            match handles[..handles.partition_point(|handle| handle.offset <= offset)].last() {
                Some(handle) => {
                    found = Some(*handle);
                    start = middle + 1;
                }
                None => end = middle,
            }
        }
        Ok(found)
    }

    /// The handle of the next data block; `None` after the last.
    pub(crate) fn next_handle(&mut self) -> Result<Option<BlockHandle>, Error> {
        loop {
            let handle = self.index_block.as_ref().and_then(|part| part.items().get(self.next));
            if let Some(handle) = handle.copied() {
                self.next += 1;
                return Ok(Some(handle));
            }
            if !self.open_index_block()? {
                return Ok(None);
            }
        }
    }

    /// The table's list of index blocks.
    fn list<'a>(
        table: &'a Arc<TableFile>,
        unpinned: &mut Option<Arc<IndexBlock>>,
    ) -> Result<ListRef<'a, IndexBlock>, Error> {
        if let Some(list) = unpinned {
            return Ok(ListRef::Shared(Arc::clone(list)));
        }
        let list = table.list(&table.metadata_now()?.index, ReadMode::Blocking)?;
        let list = list.expect("a blocking read is never cold");
        if let ListRef::Shared(shared) = &list {
            *unpinned = Some(Arc::clone(shared));
        }
        Ok(list)
    }

    /// Moves to the start of the next index block. Returns `false` after the last.
    fn open_index_block(&mut self) -> Result<bool, Error> {
        (self.index_block, self.next) = (None, 0);
        let Some(part) = Self::list(&self.table, &mut self.unpinned_list)?.get(self.next_index_block) else {
            return Ok(false);
        };
        self.next_index_block += 1;
        self.index_block = match part.slot.and_then(OnceLock::get) {
            Some(pinned_block) => Some(Arc::clone(pinned_block)),
            None => self.table.load_meta_block(&part, ReadMode::Blocking)?,
        };
        Ok(self.index_block.is_some())
    }

    /// Returns a data block if it is cached.
    pub(crate) fn cached(&self, handle: BlockHandle) -> Option<Arc<[u8]>> {
        match self.table.context.cache.get(&BlockKey { table: self.table.number, offset: handle.offset }) {
            Some(CacheEntry::Block(block)) => Some(block),
            _ => None,
        }
    }

    /// Inserts a data block into the cache.
    pub(crate) fn cache(&self, handle: BlockHandle, block: &Arc<[u8]>) {
        let key = BlockKey { table: self.table.number, offset: handle.offset };
        self.table.context.cache.insert(key, CacheEntry::Block(Arc::clone(block)));
    }

    /// Reads a block into `stored`, with the following bytes up to the readahead size in total.
    pub(crate) fn read_ahead(&self, handle: BlockHandle, readahead: usize, stored: &mut Vec<u8>) -> Result<(), Error> {
        self.table.check_handle(handle)?;
        let left = self.table.bytes - handle.offset;
        let len = left.min(readahead.max(handle.bytes as usize) as u64);
        stored.resize(len as usize, 0);
        self.table.read_at(stored, handle.offset, ReadMode::Blocking).map(|_| ())
    }

    /// Validates and decompresses the stored bytes of a data block.
    pub(crate) fn contents(&self, handle: BlockHandle, stored: &[u8]) -> Result<Arc<[u8]>, Error> {
        block::open(stored, BlockKind::Data).map_err(|what| self.table.corrupt(handle.offset, what))
    }

    /// The error for a data block with malformed entries.
    pub(crate) fn malformed_error(&self, handle: BlockHandle) -> Error {
        self.table.corrupt(handle.offset, "empty data block")
    }
}
