//! Writes a new chunk set a page at a time. Everything here blocks on disk.
//!
//! No record refers to the set until it is complete, so readers do not see it, and a crash leaves it as garbage. The pages
//! precede its header in the WAL.

use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_base::types::{Lsn, ValueKind};
use annulus_env::Clock;
use annulus_model::causality::Time;
use annulus_model::collection::chunks::MissingChunk;
use annulus_storage::{Durability, ExclusiveLock};

use crate::replica::gc::chunks::SparedSet;
use crate::replica::key::chunk_key;
use crate::replica::large::blocking::BlockingCells;
use crate::replica::large::build::ChunkSource;
use crate::replica::large::chunk_store::{ChunkStore, ChunkWrites};
use crate::replica::large::number_ranges::NumberRanges;
use crate::replica::large::write::{ChunkCell, chunk_cells};
use crate::replica::large::{CHUNK_TOMBSTONE, LargeError, LargeOps};
use crate::replica::{Failure, Replica};

/// What writing a chunk costs besides its contents, in bytes that take as long.
pub(in crate::replica::large) const CHUNK_COST: usize = 300;
/// The cost of one page, which is written under the shard's lock.
const PAGE_COST: usize = 128 << 10;
/// At durability `sync`, other writers wait for the fsync of at most this many pages.
const PAGES_PER_SYNC: usize = 16;
const PAUSE: Duration = Duration::from_millis(2);
/// A writer gives up if flushes and compaction make no progress for this long.
const MAX_WAIT: Duration = Duration::from_secs(10);

/// What a writer does while flushes or compaction are behind.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::replica::large) enum OnBacklog {
    /// It goes on, and fails at a write stall.
    Fail,
    /// It slows down, and waits for the end of a stall. That needs a thread of its own.
    Wait,
}

/// A chunk set that is being written.
pub(in crate::replica::large) struct SetWriter<'a> {
    replica: &'a Replica,
    key: &'a [u8],
    /// The exclusive lock, if the writer has it.
    lock: Option<&'a ExclusiveLock>,
    on_backlog: OnBacklog,
    set: SparedSet,
    page: Vec<ChunkCell>,
    cost: usize,
    /// The pages written so far.
    count: usize,
}

impl LargeOps<'_> {
    /// Begins a chunk set for the engine key `key`, whose record has no time after `newest`.
    pub(crate) fn new_chunk_set(&self, key: &[u8], newest: Time) -> SparedSet {
        let hlc = &self.large_store.hlc;
        let id = hlc.next(self.replica.clock.now().own_ms(), hlc.last().max(newest)).0;
        let set = self.replica.gc.floors.chunk_gc.spare(self.replica.partition_of_cell(key), id);
        set.set_written_after(self.replica.engine.appended());
        set
    }

    /// Adds `chunks` to a new chunk set of `key`, in one WAL frame. Returns `None` during a write stall.
    ///
    /// # Errors
    /// Fails if the disk is full, if the partition's data was dropped meanwhile, and on storage errors.
    pub(crate) fn write_new_chunks<'c>(
        &self,
        key: &[u8],
        set: &SparedSet,
        chunks: impl Iterator<Item = (i64, &'c [u8])>,
    ) -> Result<Option<Lsn>, Failure> {
        let cells = chunks.map(|(number, chunk)| (chunk_key(key, set.id(), number), 1, chunk));
        self.write_spared(key, set, None, cells)
    }

    fn write_spared<'c>(
        &self,
        key: &[u8],
        set: &SparedSet,
        lock: Option<&ExclusiveLock>,
        cells: impl Iterator<Item = (Vec<u8>, i8, &'c [u8])>,
    ) -> Result<Option<Lsn>, Failure> {
        // The engine admits chunks on a full disk, because they normally accompany their key's record.
        self.replica.engine.check_space()?;
        let Some(mut locked) = self.replica.engine.begin_companions(key, lock)? else { return Ok(None) };
        if !set.is_intact() {
            return Err(Failure::Moved);
        }
        cells.for_each(|(cell, keys, chunk)| locked.put_companion(cell, chunk, keys));
        Ok(Some(locked.commit()?))
    }
}

impl<'a> SetWriter<'a> {
    pub(in crate::replica::large) fn new(
        replica: &'a Replica,
        key: &'a [u8],
        lock: Option<&'a ExclusiveLock>,
        on_backlog: OnBacklog,
    ) -> SetWriter<'a> {
        let set = replica.large().new_chunk_set(key, Time::ZERO);
        SetWriter { replica, key, lock, on_backlog, set, page: Vec::new(), cost: 0, count: 0 }
    }

    /// Begins another chunk set of the same key.
    pub(super) fn sibling(&self) -> SetWriter<'a> {
        SetWriter::new(self.replica, self.key, self.lock, self.on_backlog)
    }

    /// The chunk set and the inline limit of a new collection.
    pub(super) fn layout(&self, kind: ValueKind) -> (u64, usize) {
        (self.set.id(), self.replica.large_store.inline_limit(kind))
    }

    /// Adds a chunk that the set does not have yet.
    pub(in crate::replica::large) fn add(&mut self, number: i64, chunk: Vec<u8>) -> Result<(), Failure> {
        self.add_cell((chunk_key(self.key, self.set.id(), number), 1, Some(chunk)))
    }

    /// Adds the chunks of `source` without those `removed`, and with the `changes` of an update.
    pub(super) fn add_edited(
        &mut self,
        source: &ChunkSource,
        removed: Option<Box<NumberRanges>>,
        ChunkWrites { changed, .. }: ChunkWrites,
    ) -> Result<(), Failure> {
        for numbers in removed.unwrap_or_default().gaps() {
            source.for_each(&self.replica.engine, numbers, &mut |number, chunk| {
                let is_changed = changed.binary_search_by_key(&number, |(other, _)| *other).is_ok();
                if is_changed { Ok(()) } else { self.add(number, chunk) }
            })?;
        }
        let mut written = changed.into_iter().filter_map(|(number, (_, chunk))| Some((number, chunk?)));
        written.try_for_each(|(number, chunk)| self.add(number, chunk))
    }

    /// Runs `edit` on the chunks, and adds its changes.
    pub(super) fn edit<T>(
        &mut self,
        edit: impl FnOnce(&mut ChunkStore<'_>) -> Result<T, MissingChunk>,
    ) -> Result<T, LargeError> {
        self.write_page()?;
        let access = &mut BlockingCells(&self.replica.engine);
        let missing = &mut Vec::new();
        let mut store = ChunkStore::new(access, &[], missing, self.key, self.set.id(), usize::MAX);
        let result = edit(&mut store).map_err(|miss| store.error_for(miss))?;
        chunk_cells(self.key, store.finish(ValueKind::default()))
            .into_iter()
            .try_for_each(|cell| self.add_cell(cell))?;
        Ok(result)
    }

    /// Returns the complete set. Keep it until its header is committed.
    pub(in crate::replica::large) fn finish(mut self) -> Result<SparedSet, Failure> {
        self.write_page().map(|()| self.set)
    }

    fn add_cell(&mut self, cell: ChunkCell) -> Result<(), Failure> {
        self.cost += cell.2.as_ref().map_or(0, Vec::len) + CHUNK_COST;
        self.page.push(cell);
        if self.cost >= PAGE_COST { self.write_page() } else { Ok(()) }
    }

    fn write_page(&mut self) -> Result<(), Failure> {
        if self.page.is_empty() {
            return Ok(());
        }
        let engine = &self.replica.engine;
        let page = std::mem::take(&mut self.page);
        let mut written = None;
        let is_written = self.wait_until(&mut || {
            let cells =
                page.iter().map(|(cell, keys, it)| (cell.clone(), *keys, it.as_deref().unwrap_or(CHUNK_TOMBSTONE)));
            written = self.replica.large().write_spared(self.key, &self.set, self.lock, cells)?;
            // Otherwise the next commit of a client would write all pages.
            match engine.durability() {
                Durability::Sync => engine.request_write(),
                Durability::EverySec | Durability::None => drop(engine.write_out()?),
            }
            Ok(written.is_some())
        })?;
        let position = match written {
            Some(position) if is_written => position,
            _ => return Err(Failure::Busy { waited_ms: MAX_WAIT.as_millis() as u64 }),
        };
        self.count += 1;
        if engine.durability() == Durability::Sync && self.count.is_multiple_of(PAGES_PER_SYNC) {
            engine.sync_to(position)?;
        }
        let cost = std::mem::take(&mut self.cost);
        let bytes = page.iter().filter_map(|(.., chunk)| chunk.as_ref()).map(Vec::len).sum::<usize>();
        self.replica.large_store.built_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        if self.on_backlog == OnBacklog::Wait
            && let Some(goal) = engine.pace(cost)
        {
            self.wait_until(&mut || Ok(!engine.is_paced(goal)))?;
        }
        Ok(())
    }

    /// Repeats `is_done` for as long as background work advances, and returns its last result.
    fn wait_until(&self, is_done: &mut dyn FnMut() -> Result<bool, Failure>) -> Result<bool, Failure> {
        let engine = &self.replica.engine;
        let clock = self.replica.clock.time_source();
        let mut progress = engine.background_bytes();
        let mut waited = Duration::ZERO;
        while !is_done()? {
            if self.on_backlog == OnBacklog::Fail || waited >= MAX_WAIT || !clock.block_for(PAUSE) {
                return Ok(false);
            }
            let before = std::mem::replace(&mut progress, engine.background_bytes());
            waited = if progress > before { Duration::ZERO } else { waited + PAUSE };
        }
        Ok(true)
    }
}
