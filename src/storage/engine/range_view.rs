//! A consistent, read-only view of the keys that start with one prefix and lie in one shard.
//!
//! Unlike a [`crate::ReadView`], it is opened in constant time under the shard's lock, and causes no flush. It keeps the
//! shard's frozen trees and the SSTables alive, and writers save the active entries that they replace.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::engine::{Engine, EngineShared};
use crate::error::Error;
use crate::memtable::{HashedKey, MemtableEntry, MemtableTree, SavedRange, Shard, TreePosition, covers};
use crate::table_set::RangeDrop;
use crate::view::TableView;

/// Some keys as they were at one moment.
pub struct RangeView {
    shard: usize,
    active: Arc<SavedRange>,
    /// Newest first.
    frozen: Vec<Arc<MemtableTree>>,
    drops: Vec<Arc<RangeDrop>>,
    tables: Arc<TableView>,
}

impl RangeView {
    /// Opens a view of the keys with `prefix`, whose shard the caller has locked.
    pub(crate) fn open(shared: &EngineShared, shard: &mut Shard, prefix: Vec<u8>) -> RangeView {
        RangeView {
            shard: shared.shard_index(&prefix),
            active: shard.saved.add(prefix),
            frozen: shard.frozen_trees().cloned().collect(),
            drops: shard.drops().cloned().collect(),
            tables: shared.view(),
        }
    }

    /// Returns the record of `key`, which must have the view's prefix. Blocks, so call it only on the pool.
    ///
    /// # Errors
    /// A table could not be read.
    pub fn get(&self, engine: &Engine, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let probe = HashedKey::new(key);
        if let Some(record) = self.get_active(engine, &probe) {
            return Ok(Some(record));
        }
        if let Some(entry) = self.frozen.iter().find_map(|tree| tree.get(&probe)) {
            let is_dropped = self.drops.iter().any(|drop| covers(drop, key, entry.lsn()));
            return Ok((!is_dropped).then(|| entry.value().to_vec()));
        }
        let found = self.tables.get(key).inspect_err(|error| engine.shared.record_corruption(error))?;
        Ok(found.map(|value| value.to_vec()))
    }

    fn get_active(&self, engine: &Engine, probe: &HashedKey<'_>) -> Option<Vec<u8>> {
        let shard = engine.shared.shard(self.shard).lock();
        let state = self.active.state.lock();
        if let Some(saved) = state.records.get(probe.key()) {
            return saved.clone();
        }
        let tree = state.frozen.as_deref().or_else(|| shard.trees().next())?;
        tree.get(probe).map(|entry| entry.value().to_vec())
    }

    /// Returns the memory that the engine would have freed without this view. Skips the trees whose addresses are in
    /// `counted`, and adds the others, because views share trees. Takes time in proportion to the result.
    pub fn retained_bytes(&self, engine: &Engine, counted: &mut BTreeSet<usize>) -> u64 {
        let (saved_bytes, was_active) = {
            let state = self.active.state.lock();
            (state.bytes, state.frozen.clone())
        };
        let address = |tree: &Arc<MemtableTree>| Arc::as_ptr(tree).addr();
        counted.extend(engine.shared.shard(self.shard).lock().frozen_trees().map(address));
        let trees = self.frozen.iter().chain(&was_active).filter(|tree| counted.insert(address(tree)));
        let entries = trees.flat_map(|tree| tree.iter_from(TreePosition::BEFORE.next()));
        saved_bytes + entries.map(MemtableEntry::footprint).sum::<u64>()
    }
}
