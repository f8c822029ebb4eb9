//! Preserves what a shard's active entries in one key range were at one moment, for a [`crate::RangeView`].
//!
//! Nothing is copied at first. An entry is saved when it is about to change, and once the active tree is frozen, that
//! tree is kept instead.

use std::sync::{Arc, Weak};

use foldhash::HashMap;
use parking_lot::Mutex;

use crate::memtable::tree::{ENTRY_OVERHEAD, MemtableEntry, MemtableTree};

/// The earlier state of the keys that start with a prefix.
#[derive(Debug)]
pub(crate) struct SavedRange {
    prefix: Vec<u8>,
    /// A leaf lock, taken under the shard's.
    pub(crate) state: Mutex<SavedState>,
}

#[derive(Debug, Default)]
pub(crate) struct SavedState {
    /// The records of the keys that have changed since. `None` if the active tree had no entry. Ranges share records.
    pub(crate) records: HashMap<Vec<u8>, Option<Arc<[u8]>>>,
    /// The memory that `records` uses, apart from the shared records.
    pub(crate) own_bytes: u64,
    /// The tree that was active, once it is frozen.
    pub(crate) frozen: Option<Arc<MemtableTree>>,
}

/// The ranges that are being preserved in a shard's active tree.
#[derive(Debug, Default)]
pub(crate) struct SavedRanges(Vec<Weak<SavedRange>>);

impl SavedRanges {
    /// Starts to preserve the keys with `prefix`, until the result is dropped.
    pub(crate) fn add(&mut self, prefix: Vec<u8>) -> Arc<SavedRange> {
        let range = Arc::new(SavedRange { prefix, state: Mutex::default() });
        self.0.retain(|other| other.strong_count() > 0);
        self.0.push(Arc::downgrade(&range));
        range
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Saves `old`, the active entry of `key`, before it is replaced or removed.
    #[cold]
    pub(super) fn save(&mut self, key: &[u8], old: Option<&MemtableEntry>) {
        let mut shared: Option<Arc<[u8]>> = None;
        self.0.retain(|range| {
            let Some(range) = range.upgrade() else { return false };
            if key.starts_with(&range.prefix) {
                let mut state = range.state.lock();
                if !state.records.contains_key(key) {
                    let record = old.map(|old| Arc::clone(shared.get_or_insert_with(|| old.value().into())));
                    state.own_bytes += key.len() as u64 + ENTRY_OVERHEAD;
                    state.records.insert(key.to_vec(), record);
                }
            }
            true
        });
    }

    /// Hands over the active tree, which has just been frozen.
    pub(super) fn freeze(&mut self, tree: &Arc<MemtableTree>) {
        for range in self.0.drain(..).filter_map(|range| range.upgrade()) {
            range.state.lock().frozen = Some(Arc::clone(tree));
        }
    }
}
