//! Writes a large change of a collection to a new chunk set, a page at a time, so that its commit needs only the header.
//!
//! No record refers to the new set until then, so readers do not see it, and a crash leaves it as garbage. The pages
//! precede the header in the WAL.
//!
//! Everything here blocks on disk.

use annulus_base::types::ValueKind;
use annulus_model::collection::{chunk_set_id, has_chunks, large_bytes, set_chunk_set_id};
use annulus_storage as storage;
use annulus_storage::{Access, Durability, EditStaged, ExclusiveLock, Fetched, Read, ScanLimit, ScanRange, Update};
use parking_lot::Mutex;

use crate::replica::cells::{Cells, ExclusiveCells, ReadFn, UpdateFn};
use crate::replica::gc::chunks::SparedSet;
use crate::replica::key::{chunk_key, chunk_number};
use crate::replica::large::blocking::BlockingCells;
use crate::replica::large::chunk_store::ChunkWrites;
use crate::replica::large::{CHUNK_TOMBSTONE, CellAccess, ChunkReads};
use crate::replica::{Failure, Replica};

/// What writing a chunk costs besides its contents, in bytes that take as long.
const CHUNK_COST: usize = 300;
/// The cost of one page, which is written under the shard's lock.
const PAGE_COST: usize = 128 << 10;
/// A change that costs less is written in place.
const MIN_COST: usize = 1 << 20;
/// So is one that costs less than this fraction of the collection, all of which would have to be copied.
const MIN_FRACTION: usize = 16;
/// At durability `sync`, other writers wait for the fsync of at most this many pages.
const PAGES_PER_SYNC: usize = 16;

/// A changed chunk's number and its new contents, unless it is removed.
pub(super) type ChangedChunk<'a> = (i64, Option<&'a [u8]>);

/// How the changed chunks of a collection are stored.
pub(super) enum Rewrite {
    /// They have to be written together with the header.
    InPlace,
    /// They are not needed, because the header no longer refers to chunks.
    Unneeded,
    /// The header now refers to this set, which has them. Keep it until the header is committed.
    Done(SparedSet),
}

impl Replica {
    /// Copies the chunks that `header` refers to, with `changes` in ascending order, to a new chunk set if that is
    /// worth it. `staged` has earlier changes that are not committed yet.
    pub(super) fn rewrite(
        &self,
        (key, staged): (&[u8], Option<&ExclusiveLock>),
        (kind, header): (ValueKind, &mut [u8]),
        changes: &[ChangedChunk<'_>],
    ) -> Rewrite {
        let sizes = || changes.iter().map(|(_, chunk)| chunk.map_or(0, <[u8]>::len));
        let cost = sizes().sum::<usize>() + changes.len() * CHUNK_COST;
        if cost < MIN_COST {
            return Rewrite::InPlace;
        }
        let Some(old_set) = chunk_set_id(kind, header).ok().filter(|_| has_chunks(kind, header)) else {
            return Rewrite::Unneeded;
        };
        // The write in place decides whether such a chunk is allowed.
        let is_oversized = sizes().any(|bytes| key.len() + bytes > self.max_pair_bytes());
        if is_oversized || cost < large_bytes(kind, header) / MIN_FRACTION {
            return Rewrite::InPlace;
        }
        let hlc = &self.large_store.hlc;
        let id = hlc.next(self.clock.now().own_ms(), hlc.last()).0;
        let set = self.gc.floors.chunk_gc.spare(self.partition_of_cell(key), id);
        let mut pages = PageWriter { replica: self, key, set: &set, chunks: Vec::new(), cost: 0, count: 0 };
        // A write in place reports a failure again, or waits for the end of a stall.
        match pages.copy((old_set, staged), changes).and_then(|()| Ok(set_chunk_set_id(kind, header, id)?)) {
            Ok(()) => Rewrite::Done(set),
            Err(_) => Rewrite::InPlace,
        }
    }
}

struct PageWriter<'a> {
    replica: &'a Replica,
    key: &'a [u8],
    set: &'a SparedSet,
    /// The next page, by engine key.
    chunks: Vec<(Vec<u8>, Vec<u8>)>,
    cost: usize,
    /// The pages written so far.
    count: usize,
}

impl PageWriter<'_> {
    fn copy(
        &mut self,
        (old_set, staged): (u64, Option<&ExclusiveLock>),
        changes: &[ChangedChunk<'_>],
    ) -> Result<(), Failure> {
        let to = [chunk_key(self.key, old_set, i64::MAX), vec![0]].concat();
        let limit = ScanLimit { entries: PAGE_COST / CHUNK_COST, bytes: PAGE_COST };
        let (mut next, mut changes) = (Some(chunk_key(self.key, old_set, i64::MIN)), changes.iter().peekable());
        while let Some(from) = next {
            let (range, mut found) = (ScanRange { from, to: to.clone() }, Vec::new());
            let visit = &mut |cell: &[u8], chunk: &[u8]| {
                found.extend(chunk_number(cell).filter(|_| chunk != CHUNK_TOMBSTONE).map(|it| (it, chunk.to_vec())));
            };
            next = match staged {
                Some(staged) => staged.scan(&range, limit, visit)?,
                None => self.replica.engine.scan(&range, limit, visit)?,
            };
            for (number, chunk) in found {
                let mut is_changed = false;
                while let Some((changed, contents)) = changes.next_if(|(changed, _)| *changed <= number) {
                    is_changed = *changed == number;
                    self.add(*changed, contents.map(<[u8]>::to_vec))?;
                }
                self.add(number, Some(chunk).filter(|_| !is_changed))?;
            }
        }
        changes.try_for_each(|(number, contents)| self.add(*number, contents.map(<[u8]>::to_vec)))?;
        self.write_page()
    }

    fn add(&mut self, number: i64, chunk: Option<Vec<u8>>) -> Result<(), Failure> {
        let Some(chunk) = chunk else { return Ok(()) };
        self.cost += chunk.len() + CHUNK_COST;
        self.chunks.push((chunk_key(self.key, self.set.id(), number), chunk));
        if self.cost >= PAGE_COST { self.write_page() } else { Ok(()) }
    }

    fn write_page(&mut self) -> Result<(), Failure> {
        let engine = &self.replica.engine;
        // The engine admits chunks on a full disk, because they normally accompany their key's record.
        engine.check_space()?;
        // Any cell of the shard will do. The key itself may be closed to writers.
        let cell = chunk_key(self.key, self.set.id(), i64::MAX);
        let mut locked = BlockingCells(engine).lock(&cell, Access::Change)?.ok_or(Failure::Busy { waited_ms: 0 })?;
        if !self.set.is_intact() {
            return Err(Failure::Moved);
        }
        self.chunks.drain(..).for_each(|(cell, chunk)| locked.put_companion(cell, &chunk, 1));
        let position = locked.commit()?;
        (self.cost, self.count) = (0, self.count + 1);
        // Otherwise a reactor would write all pages, as part of its next commit.
        engine.write_out()?;
        if engine.durability() == Durability::Sync && self.count.is_multiple_of(PAGES_PER_SYNC) {
            engine.sync_to(position)?;
        }
        Ok(())
    }
}

/// Access to keys that a long command has locked, from its own thread.
pub(in crate::replica) struct LongCells<'a> {
    pub(in crate::replica) replica: &'a Replica,
    pub(in crate::replica) cells: ExclusiveCells<'a>,
    /// Receives the new chunk sets.
    pub(in crate::replica) spared: &'a Mutex<Vec<SparedSet>>,
}

impl Cells for LongCells<'_> {
    const IS_STAGED: bool = true;

    fn edit_staged(&mut self, key: &[u8], edit: EditStaged<'_>) {
        self.cells.edit_staged(key, edit);
    }

    fn read(&mut self, key: &[u8], visit: ReadFn<'_>) -> Result<Read, storage::Error> {
        self.cells.read(key, visit)
    }

    fn update(&mut self, key: &[u8], change: UpdateFn<'_>) -> Result<Update, storage::Error> {
        self.cells.update(key, change)
    }
}

impl ChunkReads for LongCells<'_> {
    /// Waits for the disk, because the operation would have to start again after a fetch.
    fn read_chunk(&mut self, cell: &[u8], _: &[Fetched], visit: ReadFn<'_>) -> Result<Read, storage::Error> {
        let mut fetched = Vec::new();
        loop {
            match self.cells.read_chunk(cell, &fetched, visit)? {
                Read::Cold => fetched = self.replica.engine.fetch(&mut vec![cell.to_vec()])?,
                done => return Ok(done),
            }
        }
    }
}

impl CellAccess for LongCells<'_> {
    fn is_exclusive(&self) -> bool {
        self.cells.is_exclusive()
    }

    fn put_chunk(&mut self, cell: Vec<u8>, record: &[u8], keys: i8) {
        self.cells.put_chunk(cell, record, keys);
    }

    fn write_ahead(&mut self, key: &[u8], header: &mut [u8], chunks: &mut ChunkWrites) {
        let changes: Vec<_> = chunks.changed.iter().map(|(number, (_, chunk))| (*number, chunk.as_deref())).collect();
        match self.replica.rewrite((key, Some(self.cells.lock)), (chunks.kind, header), &changes) {
            Rewrite::InPlace => return,
            Rewrite::Unneeded => {}
            Rewrite::Done(set) => self.spared.lock().push(set),
        }
        chunks.changed.clear();
    }
}
