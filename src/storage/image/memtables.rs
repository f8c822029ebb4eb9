//! The entries that the partitions of an image have in memory.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::cursor::Cursor;
use crate::error::Error;
use crate::image::PartitionSummary;
use crate::memtable::{MemtableEntry, MemtableTree, Shard, TreePosition, covers};
use crate::range_hash::RangeHashes;
use crate::table_set::RangeDrop;

/// One partition's unflushed entries, with the counts and hashes of all its entries at that moment.
pub(crate) struct ShardCopy {
    /// Newest first.
    trees: Vec<Arc<MemtableTree>>,
    drops: Arc<[Arc<RangeDrop>]>,
    pub(super) summary: PartitionSummary,
}

fn active_entries(shard: &Shard) -> impl Iterator<Item = &MemtableEntry> {
    shard.trees().take(1).flat_map(|tree| tree.iter_from(TreePosition::BEFORE.next()))
}

impl ShardCopy {
    /// Whether [`ShardCopy::new`] would copy more than `bytes`.
    pub(crate) fn would_exceed(shard: &Shard, bytes: u64) -> bool {
        active_entries(shard).try_fold(bytes, |left, entry| left.checked_sub(entry.footprint())).is_none()
    }

    /// Copies the active entries and shares the frozen ones. The counts end at the key `end`.
    pub(crate) fn new(shard: &mut Shard, end: &[u8]) -> Self {
        let mut active = MemtableTree::default();
        for entry in active_entries(shard) {
            active.put(None, MemtableEntry::from_parts(entry.key(), entry.value(), entry.lsn()));
        }
        let mut counts = shard.key_counts().clone();
        counts.clear_range(end, &[u8::MAX; 4]);
        let hashes = shard.range_hashes().as_ref().and_then(RangeHashes::leaves);
        ShardCopy {
            trees: std::iter::once(Arc::new(active)).chain(shard.frozen_trees().cloned()).collect(),
            drops: shard.drops().cloned().collect(),
            summary: PartitionSummary { counts, hashes },
        }
    }
}

/// Returns cursors over the entries of `shards` before the key `end`, newest first.
pub(super) fn cursors(shards: &[ShardCopy], end: &[u8]) -> Vec<Box<dyn Cursor>> {
    let cursor = |age: usize| -> Box<dyn Cursor> {
        let trees =
            shards.iter().filter_map(|shard| Some((Arc::clone(shard.trees.get(age)?), Arc::clone(&shard.drops))));
        Box::new(ShardsCursor { trees: trees.collect(), position: TreePosition::BEFORE, end: end.to_vec() })
    };
    (0..shards.iter().map(|shard| shard.trees.len()).max().unwrap_or(0)).map(cursor).collect()
}

/// A tree, and the drops that may hide its entries.
type ShardTree = (Arc<MemtableTree>, Arc<[Arc<RangeDrop>]>);

/// A cursor over one tree of each shard.
struct ShardsCursor {
    trees: VecDeque<ShardTree>,
    position: TreePosition,
    end: Vec<u8>,
}

impl ShardsCursor {
    fn entry(&self) -> &MemtableEntry {
        let tree = self.trees.front();
        tree.and_then(|(tree, _)| tree.at(&mut { self.position })).expect("the cursor points at an entry")
    }
}

impl Cursor for ShardsCursor {
    fn advance(&mut self) -> Result<bool, Error> {
        while let Some((tree, drops)) = self.trees.front() {
            self.position = self.position.next();
            match tree.at(&mut self.position).filter(|entry| *entry.key() < *self.end) {
                Some(entry) if drops.iter().any(|drop| covers(drop, entry.key(), entry.lsn())) => {}
                Some(_) => return Ok(true),
                None => {
                    self.trees.pop_front();
                    self.position = TreePosition::BEFORE;
                }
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
