//! The memtable: writes that are not flushed yet. It has one shard per partition, each with active and frozen entries.

mod hash_index;
mod saved_range;
mod shard;
mod tree;

pub(crate) use crate::memtable::hash_index::{EntryIndex, HashTag};
pub(crate) use crate::memtable::saved_range::SavedRange;
pub(crate) use crate::memtable::shard::{FrozenShard, KeepFlushed, MemtableLookup, Shard, covers};
pub(crate) use crate::memtable::tree::{
    ENTRY_OVERHEAD, HashedKey, MemtableEntry, MemtableTree, TreePosition, split_entry,
};
