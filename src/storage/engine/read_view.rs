//! `Engine::read_view`: a consistent, read-only view of the store at one position of the WAL.
//!
//! The active memtable is frozen, and the view keeps the frozen memtables and the SSTables alive. Nothing is copied,
//! unless disk space is short (see `table_set/shrink.rs`).
//!
//! `Engine::lookup_view` freezes nothing, and so causes no flush. Writers save the active entries that they replace, as for
//! a [`crate::RangeView`]. That ends when the memtable is frozen, which bounds its memory.
//!
//! Invariant: the tables are captured before the memtable is frozen. *Breaks otherwise:* a later write deletes a
//! collection, and a compaction drops its chunks before the tables are captured.

use std::io;
use std::ops::{ControlFlow, RangeInclusive};
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use annulus_env::Wake;
use parking_lot::Mutex;

use crate::cursor::Cursor;
use crate::engine::range_view::ShardView;
use crate::engine::{Engine, EngineShared};
use crate::error::Error;
use crate::key_counts::SlotDb;
use crate::memtable::{HashedKey, MemtableEntry, MemtableTree, TreePosition, covers};
use crate::merge::MergeCursor;
use crate::table::{KeyBounds, ReadPattern};
use crate::table_set::{HeldRange, HeldTables, RangeDrop, ViewLoss};
use crate::types::ScanRange;
use crate::view::TableView;

/// The store as it was at one moment. Until it is dropped, its memtables stay in memory and its entries on disk.
///
/// The engine takes that disk space back before it refuses a write. Reads then fail with a [`ViewLoss`](crate::ViewLoss).
pub struct ReadView {
    number: u64,
    /// Newest first.
    memtables: Vec<Arc<FrozenMemtable>>,
    /// In place of those, in a view for lookups.
    unfrozen: Option<(Weak<EngineShared>, Vec<ShardView>)>,
    tables: Arc<Mutex<HeldTables>>,
    dir: PathBuf,
    /// Removes the files that the view gives up.
    compaction: Option<Arc<dyn Wake>>,
    slot_shift: u32,
    shards: usize,
}

/// One generation of all shards.
#[derive(Default)]
struct FrozenMemtable {
    trees: Vec<Arc<MemtableTree>>,
    /// For each shard, the range drops that may hide its entries.
    drops: Vec<Vec<Arc<RangeDrop>>>,
}

impl FrozenMemtable {
    fn is_dropped(&self, shard: usize, entry: &MemtableEntry) -> bool {
        self.drops[shard].iter().any(|drop| covers(drop, entry.key(), entry.lsn()))
    }
}

impl Engine {
    /// Returns a view with every write that finished before the call, and with each transaction whole or not at all.
    /// Blocks, so call it only on the pool.
    ///
    /// # Errors
    /// The disk is full or failed.
    pub fn read_view(&self) -> Result<ReadView, Error> {
        let shared = &*self.shared;
        let _no_drop = shared.drop_lock.lock();
        let mut flusher = shared.flusher.lock();
        let number = shared.number_view();
        shared.end_generation(false, &mut flusher)?;
        let mut view = ReadView::of_tables(shared, &shared.view());
        view.number = number;
        let generations = shared.wal.with_buffer(|buffer| buffer.frozen_generations());
        view.memtables = generations.into_iter().rev().map(|generation| shared.frozen(generation)).collect();
        drop(flusher);
        shared.wake_flush();
        Ok(view)
    }

    /// Like [`Engine::read_view`], but causes no flush. The view cannot be scanned and has no number. Its lookups take the
    /// locks that writers need, so they must not run at low priority.
    #[must_use]
    pub fn lookup_view(&self) -> ReadView {
        let shared = &*self.shared;
        let _no_drop = shared.drop_lock.lock();
        let _no_flush = shared.flusher.lock();
        let mut view = ReadView::of_tables(shared, &shared.view());
        // All at once, because a transaction may span shards.
        let mut locked = Vec::from_iter(shared.shards.iter().map(|shard| shard.0.lock()));
        let shards = locked.iter_mut().enumerate().map(|(index, shard)| ShardView::open(index, shard, Vec::new()));
        view.unfrozen = Some((Arc::downgrade(&self.shared), shards.collect()));
        view
    }

    /// The number of views whose disk space the engine has taken back since it was opened.
    #[must_use]
    pub fn dropped_views(&self) -> u64 {
        self.shared.tables.read_views().dropped()
    }
}

impl EngineShared {
    /// Collects an unflushed generation. The caller holds the flusher's lock.
    fn frozen(&self, generation: u64) -> Arc<FrozenMemtable> {
        let mut memtable = FrozenMemtable::default();
        for index in 0..self.shards.len() {
            let mut shard = self.shard(index).lock();
            shard.rotate(generation + 1);
            let frozen = shard.frozen(generation).expect("a rotated shard has every unflushed generation");
            memtable.trees.push(Arc::clone(&frozen.tree));
            memtable.drops.push(shard.drops().cloned().collect());
        }
        Arc::new(memtable)
    }
}

impl ReadView {
    fn of_tables(shared: &EngineShared, tables: &TableView) -> ReadView {
        ReadView {
            number: 0,
            memtables: Vec::new(),
            unfrozen: None,
            tables: shared.tables.read_views().open(tables),
            dir: shared.options.dir.clone(),
            compaction: shared.wakers.get().map(|wakers| Arc::clone(&wakers.compaction)),
            slot_shift: shared.slot_shift,
            shards: shared.shards.len(),
        }
    }

    /// Whether it is from [`Engine::read_view`].
    #[must_use]
    pub fn is_scannable(&self) -> bool {
        self.unfrozen.is_none()
    }

    fn lost(&self, loss: ViewLoss) -> Error {
        Error::io(&self.dir, io::Error::other(loss))
    }

    /// Identifies the view for [`Engine::changed_ranges`], until the store is closed. Later views have greater numbers.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Gives up the keys of `range`, and the disk space that only they take. Blocks, so call it only on the pool.
    pub fn release(&self, range: &ScanRange) {
        self.tables.lock().release(&range.from, &range.to);
        self.compaction.iter().for_each(|thread| thread.wake());
    }

    fn range_of(&self, key: &[u8]) -> Result<Arc<HeldRange>, Error> {
        self.tables.lock().range_of(key).map_err(|loss| self.lost(loss))
    }

    fn shard_of(&self, key: &[u8]) -> usize {
        (usize::from(SlotDb::from_key(key).slot) >> self.slot_shift).min(self.shards - 1)
    }

    /// Returns the record of `key`. Blocks, so call it only on the pool.
    ///
    /// # Errors
    /// A table could not be read, or the view no longer has the key.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let tables = self.range_of(key)?;
        let (shard, probe) = (self.shard_of(key), HashedKey::new(key));
        if let Some((engine, shards)) = &self.unfrozen {
            let engine = engine.upgrade().ok_or_else(|| self.lost(ViewLoss::Released))?;
            if let Some(record) = shards[shard].get(&engine, key) {
                return Ok(record);
            }
        }
        for memtable in &self.memtables {
            if let Some(entry) = memtable.trees[shard].get(&probe) {
                return Ok((!memtable.is_dropped(shard, entry)).then(|| entry.value().to_vec()));
            }
        }
        tables.get(key)
    }

    /// Passes the keys of `range` and their records to `visit`, in order, until it breaks. Blocks, so call it only on
    /// the pool.
    ///
    /// # Errors
    /// A table could not be read, or the scan has reached keys that the view no longer has.
    pub fn scan<B>(
        &self,
        range: &ScanRange,
        mut visit: impl FnMut(&[u8], &[u8]) -> ControlFlow<B>,
    ) -> Result<ControlFlow<B>, Error> {
        if !self.is_scannable() {
            return Err(self.lost(ViewLoss::NotScannable));
        }
        let mut from = range.from.clone();
        while from < range.to {
            let tables = self.range_of(&from)?;
            let to = tables.to.as_ref().map_or(&range.to, |to| to.min(&range.to)).clone();
            let part = ScanRange { from, to };
            let mut entries = self.cursor(&part, &tables);
            while entries.advance()? {
                if let ControlFlow::Break(reason) = visit(entries.key(), entries.value()) {
                    return Ok(ControlFlow::Break(reason));
                }
            }
            from = part.to;
        }
        Ok(ControlFlow::Continue(()))
    }

    fn cursor(&self, range: &ScanRange, tables: &HeldRange) -> MergeCursor {
        let shards = self.shard_of(&range.from)..=self.shard_of(&range.to);
        let cursor = |memtable: &Arc<FrozenMemtable>| -> Box<dyn Cursor> {
            let position = memtable.trees[*shards.start()].seek(&HashedKey::new(&range.from));
            let (memtable, shards, to) = (Arc::clone(memtable), shards.clone(), range.to.clone());
            Box::new(MemtableCursor { memtable, shards, position, to, is_started: false })
        };
        let mut sources: Vec<_> = self.memtables.iter().map(cursor).collect();
        sources.push(tables.cursor(KeyBounds { from: &range.from, to: Some(&range.to) }, ReadPattern::Scan));
        MergeCursor::new(sources)
    }
}

impl Drop for ReadView {
    fn drop(&mut self) {
        self.tables.lock().release_all();
        self.compaction.iter().for_each(|thread| thread.wake());
    }
}

struct MemtableCursor {
    memtable: Arc<FrozenMemtable>,
    /// The current shard and the last one.
    shards: RangeInclusive<usize>,
    position: TreePosition,
    to: Vec<u8>,
    is_started: bool,
}

impl MemtableCursor {
    fn entry(&self) -> &MemtableEntry {
        let tree = &self.memtable.trees[*self.shards.start()];
        tree.at(&mut { self.position }).expect("the cursor points at an entry")
    }
}

impl Cursor for MemtableCursor {
    fn advance(&mut self) -> Result<bool, Error> {
        if std::mem::replace(&mut self.is_started, true) {
            self.position = self.position.next();
        }
        while !self.shards.is_empty() {
            let shard = *self.shards.start();
            match self.memtable.trees[shard].at(&mut self.position) {
                Some(entry) if entry.key() >= self.to.as_slice() => break,
                Some(entry) if self.memtable.is_dropped(shard, entry) => self.position = self.position.next(),
                Some(_) => return Ok(true),
                None => (self.shards, self.position) = (shard + 1..=*self.shards.end(), TreePosition::BEFORE.next()),
            }
        }
        Ok(false)
    }

    fn key(&self) -> &[u8] {
        self.entry().key()
    }

    fn value(&self) -> &[u8] {
        self.entry().value()
    }
}
