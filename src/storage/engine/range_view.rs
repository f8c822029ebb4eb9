//! A consistent, read-only view of the keys that start with one prefix and lie in one shard.
//!
//! Unlike a [`crate::ReadView`], it is opened in constant time under the shard's lock, and causes no flush. It keeps the
//! shard's frozen trees and the SSTables with these keys alive, and writers save the active entries that they replace.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::engine::{Engine, EngineShared};
use crate::error::Error;
use crate::memtable::{HashedKey, MemtableEntry, MemtableTree, SavedRange, Shard, TreePosition, covers};
use crate::table::KeyBounds;
use crate::table_set::RangeDrop;
use crate::view::TableView;

/// Some keys as they were at one moment.
pub struct RangeView {
    memory: ShardView,
    tables: TableView,
}

/// The entries that a shard had in memory at one moment.
pub(super) struct ShardView {
    shard: usize,
    active: Arc<SavedRange>,
    /// Newest first.
    frozen: Vec<Arc<MemtableTree>>,
    drops: Vec<Arc<RangeDrop>>,
}

impl ShardView {
    /// Opens a view of the keys with `prefix` in the shard with this index.
    pub(super) fn open(index: usize, shard: &mut Shard, prefix: Vec<u8>) -> ShardView {
        ShardView {
            shard: index,
            active: shard.saved.add(prefix),
            frozen: shard.frozen_trees().cloned().collect(),
            drops: shard.drops().cloned().collect(),
        }
    }

    /// Returns the record of `key`. The outer `None` defers to the tables.
    pub(super) fn get(&self, shared: &EngineShared, key: &[u8]) -> Option<Option<Vec<u8>>> {
        let probe = HashedKey::new(key);
        if let Some(record) = self.get_active(shared, &probe) {
            return Some(Some(record));
        }
        let entry = self.frozen.iter().find_map(|tree| tree.get(&probe))?;
        let is_dropped = self.drops.iter().any(|drop| covers(drop, key, entry.lsn()));
        Some((!is_dropped).then(|| entry.value().to_vec()))
    }

    fn get_active(&self, shared: &EngineShared, probe: &HashedKey<'_>) -> Option<Vec<u8>> {
        let shard = shared.shard(self.shard).lock();
        let state = self.active.state.lock();
        if let Some(saved) = state.records.get(probe.key()) {
            return saved.as_deref().map(<[u8]>::to_vec);
        }
        let tree = state.frozen.as_deref().or_else(|| shard.trees().next())?;
        tree.get(probe).map(|entry| entry.value().to_vec())
    }
}

impl RangeView {
    /// Opens a view of the keys with `prefix`, whose shard the caller has locked.
    pub(crate) fn open(shared: &EngineShared, shard: &mut Shard, prefix: Vec<u8>) -> RangeView {
        let end =
            prefix.iter().rposition(|byte| *byte < u8::MAX).map(|last| [&prefix[..last], &[prefix[last] + 1]].concat());
        let tables = shared.view().within(KeyBounds { from: &prefix, to: end.as_deref() });
        RangeView { memory: ShardView::open(shared.shard_index(&prefix), shard, prefix), tables }
    }

    /// Returns the record of `key`, which must have the view's prefix. Blocks, so call it only on the pool.
    ///
    /// # Errors
    /// A table could not be read.
    pub fn get(&self, engine: &Engine, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        match self.memory.get(&engine.shared, key) {
            Some(record) => Ok(record),
            None => Ok(self.tables.get(key)?.map(|value| value.to_vec())),
        }
    }

    /// Returns the memory that the engine would have freed without this view, and the addresses of its trees and
    /// records. Skips those in `counted`, because views share them. Takes time in proportion to what the view keeps.
    #[must_use]
    pub fn retained_bytes(&self, engine: &Engine, counted: &BTreeSet<usize>) -> (u64, Vec<usize>) {
        let (mut bytes, records, was_active) = {
            let state = self.memory.active.state.lock();
            let records = state.records.values().flatten().map(|record| (record.as_ptr().addr(), record.len()));
            (state.own_bytes, records.collect::<Vec<_>>(), state.frozen.clone())
        };
        let mut addresses = Vec::new();
        for (address, length) in records.into_iter().filter(|(address, _)| !counted.contains(address)) {
            bytes += length as u64;
            addresses.push(address);
        }
        let address = |tree: &Arc<MemtableTree>| Arc::as_ptr(tree).addr();
        let unflushed: Vec<_> = engine.shared.shard(self.memory.shard).lock().frozen_trees().map(address).collect();
        for tree in self.memory.frozen.iter().chain(&was_active) {
            if !counted.contains(&address(tree)) && !unflushed.contains(&address(tree)) {
                bytes += tree.iter_from(TreePosition::BEFORE.next()).map(MemtableEntry::footprint).sum::<u64>();
                addresses.push(address(tree));
            }
        }
        (bytes, addresses)
    }
}
