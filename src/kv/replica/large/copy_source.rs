//! The sending side of a catch-up: offers the logged edits of a large collection, or copies its chunks page by page while
//! writes continue.
//!
//! ```text
//! scan     the chunks in key order, without a lock; writers mark the chunks that they change
//! resend   the marked chunks
//! finish   under the key's lock: the last marked chunks and the header
//! ```
//!
//! A replica that cannot merge a [staged](super::staged) version, because the key's record is damaged, sends that version instead.
//!
//! Invariant: a chunk that changes after the copy has begun is sent after that change. The pages thus add up to the
//! version whose header the last one carries.
//! Invariant: writers are slowed once they mark more than half as many chunks as have been sent. *Breaks otherwise:* the
//! copy of a busy collection never ends.
//!
//! Reading a page blocks on disk.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_base::types::Lsn;
use annulus_model::causality::{Dot, RecordView, Version};
use annulus_model::collection::chunk_set_id;
use annulus_storage::{Access, Read, ScanLimit, ScanRange};
use parking_lot::Mutex;

use crate::replica::cell_op::view;
use crate::replica::key::{chunk_key, chunk_number, key_head};
use crate::replica::large::blocking::BlockingCells;
use crate::replica::large::build::chunk_range;
use crate::replica::large::delta::is_large;
use crate::replica::large::edit_log::EditStep;
use crate::replica::large::staged::StoredVersion;
use crate::replica::large::write::ChunkCell;
use crate::replica::large::{CHUNK_TOMBSTONE, LargeOps};
use crate::replica::salvage::range_of_cell;
use crate::replica::{Failure, Replica, put_record};
use crate::thresholds::Threshold;

/// What a chunk or a step adds to a page besides its contents.
const ITEM_BYTES: usize = 32;
/// Copies that a node sends at a time. Abandoned ones count until they expire, finished ones until room is needed.
const MAX_COPIES: usize = 64;
/// How long a copy is kept without a request for its next page.
const COPY_TTL: Duration = Duration::from_secs(30);
/// Writers do not wait for a copy whose last page was requested longer ago than this.
const STALLED_AFTER: Duration = Duration::from_secs(2);
/// The chunks that writers may mark before any is sent.
const FREE_MARKS: usize = 512;
/// Beyond this many marked chunks, they are resent before the scan continues.
const RESEND_MARKS: usize = 1 << 16;
/// Beyond this many marked chunks, a copy is abandoned.
const MAX_MARKS: usize = 1 << 20;

/// A replica's record of a key, with the next edits that lead to it.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct EditPage {
    /// In the replication encoding, with headers only.
    pub(crate) record: Vec<u8>,
    /// The chunk set of each large version, by which its copy is requested.
    pub(crate) chunk_sets: Vec<(Dot, u64)>,
    /// Oldest first.
    pub(crate) steps: Vec<EditStep>,
    /// Whether there are further steps.
    pub(crate) has_more: bool,
}

/// Some chunks of a collection.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ChunkPage {
    /// The cells by chunk number, including the tombstones of deleted chunks.
    pub(crate) chunks: BTreeMap<i64, Vec<u8>>,
    /// On the last page: the version that all pages add up to, and its header.
    pub(crate) end: Option<(Dot, Vec<u8>)>,
}

/// A copy that is being sent.
struct CopySource {
    cell: Vec<u8>,
    chunk_set: u64,
    /// The chunks that have changed since they were last sent.
    marked: BTreeSet<i64>,
    /// How many chunks were marked so far, and how many sent.
    marks: usize,
    sent: usize,
    used: Duration,
    /// `None` while a page is being read.
    cursor: Option<CopyCursor>,
    /// Whether the last page was read. The copy then stays only to repeat that page, and writers ignore it.
    is_finished: bool,
}

/// How far a copy has got.
struct CopyCursor {
    /// The chunks that remain to be scanned.
    unscanned: Option<ScanRange>,
    next_page: u64,
    /// Kept in case its answer is lost.
    previous: Arc<ChunkPage>,
}

/// The copies that this node sends, by a random number that the receiver chooses.
#[derive(Default)]
pub(crate) struct CopySources {
    all: Mutex<BTreeMap<u64, CopySource>>,
    /// Lets writers skip the lock.
    has_any: AtomicBool,
}

impl CopySources {
    /// Whether any copy is being sent.
    #[inline]
    pub(crate) fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Acquire)
    }

    /// Marks chunks of one collection as changed. Call it under the key's lock.
    #[inline]
    pub(super) fn mark(&self, cells: &[ChunkCell]) {
        if !self.has_any() {
            return;
        }
        let Some((first, ..)) = cells.first() else { return };
        self.retain(|_, copy| {
            let is_copied = |number| chunk_key(&copy.cell, copy.chunk_set, number) == *first;
            if !copy.is_finished && chunk_number(first).is_some_and(is_copied) {
                let numbers = cells.iter().filter_map(|(cell, ..)| chunk_number(cell));
                copy.marks += numbers.filter(|number| copy.marked.insert(*number)).count();
            }
            copy.marked.len() <= MAX_MARKS
        });
    }

    /// Whether writers will have to wait unless the copy `id` speeds up.
    pub(crate) fn is_urgent(&self, id: u64) -> bool {
        self.all.lock().get(&id).is_some_and(|copy| copy.marks > FREE_MARKS / 2 + copy.sent / 4)
    }

    /// Drops the copies that were abandoned or have finished.
    pub(super) fn expire(&self, now: Duration) {
        self.retain(|_, copy| now < copy.used + COPY_TTL);
    }

    fn retain(&self, mut keep: impl FnMut(u64, &mut CopySource) -> bool) {
        let mut all = self.all.lock();
        all.retain(|id, copy| keep(*id, copy));
        self.has_any.store(all.values().any(|copy| !copy.is_finished), Ordering::Release);
    }

    fn finish(&self, id: u64) {
        self.retain(|other, copy| {
            copy.is_finished |= other == id;
            true
        });
    }

    fn with<T>(&self, id: u64, visit: impl FnOnce(&mut CopySource) -> T) -> Result<T, Failure> {
        self.all.lock().get_mut(&id).map(visit).ok_or(Failure::Changed)
    }

    fn begin(&self, id: u64, cell: &[u8], chunk_set: u64, now: Duration) -> Result<(), Failure> {
        let mut all = self.all.lock();
        if all.contains_key(&id) {
            return Ok(());
        }
        if all.len() >= MAX_COPIES {
            let oldest = all.iter().filter(|(_, copy)| copy.is_finished).min_by_key(|(_, copy)| copy.used);
            let Some(oldest) = oldest.map(|(id, _)| *id) else {
                return Err(Failure::Unavailable("too many collections are being copied".into()));
            };
            all.remove(&oldest);
        }
        let unscanned = Some(chunk_range(cell, chunk_set, i64::MIN..=i64::MAX));
        let cursor = Some(CopyCursor { unscanned, next_page: 0, previous: Arc::default() });
        let cell = cell.to_vec();
        let marked = BTreeSet::new();
        all.insert(
            id,
            CopySource { cell, chunk_set, marked, marks: 0, sent: 0, used: now, cursor, is_finished: false },
        );
        self.has_any.store(true, Ordering::Release);
        Ok(())
    }
}

impl LargeOps<'_> {
    /// Whether writers of the engine key `cell` have to wait for a copy to make progress. Does not block.
    pub(crate) fn is_copy_outpaced(&self, cell: &[u8]) -> bool {
        let sources = &self.large_store.sources;
        if !sources.has_any() {
            return false;
        }
        let now = self.replica.clock.monotonic();
        let is_running = |copy: &CopySource| !copy.is_finished && now < copy.used + STALLED_AFTER;
        let is_outpaced = |copy: &CopySource| is_running(copy) && copy.marks > FREE_MARKS + copy.sent / 2;
        sources.all.lock().values().any(|copy| copy.cell == cell && is_outpaced(copy))
    }

    /// Returns the record at `cell`, with a page of the steps that lead to it from the `known` versions. It must not be
    /// revealed before the LSN is durable.
    ///
    /// # Errors
    /// Fails if the record cannot be read.
    pub(crate) fn edit_page(&self, cell: &[u8], known: &[Dot]) -> Result<(EditPage, Lsn), Failure> {
        let (bytes, position) = match BlockingCells(&self.replica.engine).get(cell) {
            Ok(found) => found,
            Err(error) => return Ok((self.staged_page(cell).ok_or(error)?, self.replica.engine.appended())),
        };
        let record = self.visible_record(cell, bytes.as_deref())?;
        let mut page = EditPage::default();
        let mut size = 0;
        put_record(&record, &mut page.record);
        for version in record.versions().filter(is_large) {
            page.chunk_sets.push((version.dot, chunk_set_id(version.kind, version.payload)?));
            for step in self.large_store.edit_log.path(cell, version.dot, known).unwrap_or_default() {
                page.has_more = size >= Threshold::CatchUpPageBytes.get();
                if page.has_more {
                    break;
                }
                size += ITEM_BYTES + step.edits.len();
                page.steps.push(step);
            }
        }
        Ok((page, position))
    }

    /// Offers a committed record that this replica cannot merge, if it has staged versions that can be read.
    fn staged_page(&self, cell: &[u8]) -> Option<EditPage> {
        let (_, unmerged) = self.replica.locks().first_unmerged(&range_of_cell(cell))?;
        let staged = self.large_store.staged.unmerged(cell);
        let readable = Vec::from_iter(staged.filter(|version| matches!(self.has_all_chunks(version), Ok(true))));
        unmerged.records.iter().rev().find_map(|bytes| {
            let record = RecordView::decode(bytes).ok()?;
            let staged = readable.iter().filter(|staged| record.versions().any(|version| version.dot == staged.dot));
            let chunk_sets = Vec::from_iter(staged.map(|version| (version.dot, version.chunk_set)));
            (!chunk_sets.is_empty()).then(|| EditPage { record: bytes.to_vec(), chunk_sets, ..EditPage::default() })
        })
    }

    /// Returns the page `number` of the copy `id` of a chunk set. Page 0 begins the copy. The previous page may be
    /// requested again.
    ///
    /// # Errors
    /// Fails if the copy has expired or the collection was replaced, and on storage errors.
    pub(crate) fn chunk_page(
        &self,
        cell: &[u8],
        chunk_set: u64,
        id: u64,
        number: u64,
    ) -> Result<Arc<ChunkPage>, Failure> {
        let sources = &self.large_store.sources;
        let now = self.replica.clock.monotonic();
        self.large_store.damaged.check(cell, chunk_set)?;
        if number == 0 {
            sources.begin(id, cell, chunk_set, now)?;
        }
        let is_expected = |cursor: &mut CopyCursor| matches!(cursor.next_page.checked_sub(number), Some(0 | 1));
        let mut cursor = sources.with(id, |copy| copy.cursor.take_if(is_expected))?.ok_or(Failure::Changed)?;
        let mut sent = 0;
        if cursor.next_page == number {
            let page = PageReader { replica: self.replica, cell, chunk_set, id, page: ChunkPage::default(), bytes: 0 };
            let page = page.read(&mut cursor.unscanned).inspect_err(|_| sources.retain(|other, _| other != id))?;
            sent = page.chunks.len();
            (cursor.previous, cursor.next_page) = (Arc::new(page), number + 1);
        }
        let page = Arc::clone(&cursor.previous);
        sources.with(id, |copy| (copy.cursor, copy.used, copy.sent) = (Some(cursor), now, copy.sent + sent))?;
        if page.end.is_some() {
            sources.finish(id);
        }
        Ok(page)
    }

    /// Decodes the stored record of `cell`, without flushed versions.
    pub(in crate::replica) fn visible_record<'a>(
        &self,
        cell: &[u8],
        bytes: Option<&'a [u8]>,
    ) -> Result<RecordView<'a>, Failure> {
        view(bytes, self.replica.flush_time(key_head(cell).unwrap_or_default().1))
    }
}

/// Reads the next page of a copy.
struct PageReader<'a> {
    replica: &'a Replica,
    cell: &'a [u8],
    chunk_set: u64,
    id: u64,
    page: ChunkPage,
    bytes: usize,
}

impl PageReader<'_> {
    fn read(mut self, unscanned: &mut Option<ScanRange>) -> Result<ChunkPage, Failure> {
        if let Some(staged) = self.staged() {
            *unscanned = unscanned.take().map(|range| self.scan(range, staged.written_after)).transpose()?.flatten();
            // It may have been merged and edited meanwhile.
            if unscanned.is_none() && self.staged().is_some() {
                self.page.end = Some((staged.dot, staged.end.header));
            }
            return Ok(self.page);
        }
        // Gives up early on a collection that was deleted or replaced.
        self.version_in(BlockingCells(&self.replica.engine).get(self.cell)?.0.as_deref())?;
        if self.with_marked(|marked| marked.len())? < RESEND_MARKS
            && let Some(range) = unscanned.take()
        {
            *unscanned = self.scan(range, Lsn(0))?;
        } else {
            self.resend()?;
        }
        if unscanned.is_none() && self.bytes < Threshold::CatchUpPageBytes.get() {
            self.finish()?;
        }
        Ok(self.page)
    }

    fn staged(&self) -> Option<StoredVersion> {
        self.replica.large_store.staged.unmerged(self.cell).find(|version| version.chunk_set == self.chunk_set)
    }

    /// Adds the first chunks of `range`, which were all `written_after` an LSN, and returns the rest of it.
    fn scan(&mut self, range: ScanRange, written_after: Lsn) -> Result<Option<ScanRange>, Failure> {
        let page_bytes = Threshold::CatchUpPageBytes.get();
        let limit = ScanLimit { entries: page_bytes / ITEM_BYTES, bytes: page_bytes };
        let mut found = Vec::new();
        let next = self.replica.engine.scan_after(written_after, &range, limit, &mut |cell, chunk| {
            if chunk != CHUNK_TOMBSTONE {
                found.extend(chunk_number(cell).map(|it| (it, chunk.to_vec())));
            }
        })?;
        self.with_marked(|marked| found.retain(|(number, _)| !marked.contains(number)))?;
        for (number, chunk) in found {
            self.add(number, Some(chunk));
        }
        Ok(next.map(|from| ScanRange { from, to: range.to }))
    }

    /// Adds marked chunks. A mark is removed before its chunk is read, so that a change in between renews it.
    fn resend(&mut self) -> Result<(), Failure> {
        for _ in 0..self.with_marked(|marked| marked.len())? {
            let Some(number) = self.next_marked()? else { break };
            let (chunk, _) = BlockingCells(&self.replica.engine).get(&chunk_key(self.cell, self.chunk_set, number))?;
            self.add(number, chunk);
        }
        Ok(())
    }

    /// Adds the remaining marked chunks and the header, if they fit and are in memory.
    fn finish(&mut self) -> Result<(), Failure> {
        let replica = self.replica;
        let cell = self.cell;
        let Some(mut locked) = BlockingCells(&replica.engine).lock(cell, Access::Look)? else { return Ok(()) };
        while let Some(number) = self.next_marked()? {
            let chunk_cell = chunk_key(cell, self.chunk_set, number);
            let mut chunk = None;
            if locked.read_companion(&chunk_cell, &[], &mut |found| chunk = found.map(<[u8]>::to_vec))? == Read::Cold {
                return self.with_marked(|marked| _ = marked.insert(number));
            }
            self.add(number, chunk);
        }
        if self.with_marked(|marked| marked.is_empty())? {
            let mut end = Err(Failure::Changed);
            locked.read(cell, &mut |bytes| end = self.version_in(bytes).map(|it| (it.dot, it.payload.to_vec())));
            self.page.end = Some(end?);
        }
        Ok(())
    }

    /// The version of a stored record that refers to the chunk set.
    fn version_in<'b>(&self, bytes: Option<&'b [u8]>) -> Result<Version<'b>, Failure> {
        let mut large = self.replica.large().visible_record(self.cell, bytes)?.versions().filter(is_large);
        large.find(|version| chunk_set_id(version.kind, version.payload) == Ok(self.chunk_set)).ok_or(Failure::Changed)
    }

    /// Takes the next marked chunk, unless the page is full.
    fn next_marked(&self) -> Result<Option<i64>, Failure> {
        if self.bytes < Threshold::CatchUpPageBytes.get() { self.with_marked(BTreeSet::pop_first) } else { Ok(None) }
    }

    fn with_marked<T>(&self, visit: impl FnOnce(&mut BTreeSet<i64>) -> T) -> Result<T, Failure> {
        self.replica.large_store.sources.with(self.id, |copy| visit(&mut copy.marked))
    }

    fn add(&mut self, number: i64, chunk: Option<Vec<u8>>) {
        let chunk = chunk.unwrap_or_else(|| CHUNK_TOMBSTONE.to_vec());
        self.bytes += ITEM_BYTES + chunk.len();
        self.page.chunks.insert(number, chunk);
    }
}
