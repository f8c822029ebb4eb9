//! The engine's API for what has changed since a read view: see [`crate::change_map`].

use annulus_base::types::{DATABASES, Database, SLOTS};

use crate::change_map::{ChangeMap, bound};
use crate::engine::{Engine, EngineShared};
use crate::key_counts::SlotDb;
use crate::types::ScanRange;

/// A page of the key ranges that may have changed.
#[derive(Debug, PartialEq, Eq)]
pub struct ChangedRanges {
    /// Sorted, disjoint and not empty.
    pub ranges: Vec<ScanRange>,
    /// No other key of clients before this one has changed.
    pub end: Vec<u8>,
}

impl ChangedRanges {
    /// The page in which all of `range` has changed.
    #[must_use]
    pub fn all(range: ScanRange) -> ChangedRanges {
        ChangedRanges { end: range.to.clone(), ranges: vec![range] }
    }
}

impl EngineShared {
    /// Returns the number of the view that is about to be taken. The caller holds the drop lock.
    pub(super) fn number_view(&self) -> u64 {
        let slots = 1 << self.slot_shift;
        let mut number = 0;
        for (index, shard) in self.shards.iter().enumerate() {
            let mut shard = shard.0.lock();
            let counts = shard.key_counts().databases();
            let new = || Box::new(ChangeMap::new((index * slots) as u16..((index + 1) * slots) as u16));
            number = shard.changes.get_or_insert_with(new).next_view(counts);
        }
        number
    }
}

impl Engine {
    /// Returns up to `limit` parts of `range` that contain every key of clients that was written, dropped or lost since
    /// the [view](crate::ReadView::number) with this number, and all keys of the databases `whole`. Reads no table.
    #[must_use]
    pub fn changed_ranges(&self, view: u64, whole: &[Database], range: ScanRange, limit: usize) -> ChangedRanges {
        let mut ranges = Vec::new();
        for slot in SlotDb::from_key(&range.from).slot..=SlotDb::from_key(&range.to).slot.min(SLOTS - 1) {
            let shard = self.shared.shard(self.shared.shard_index(&slot.to_be_bytes())).lock();
            let Some(map) = shard.changes.as_ref().filter(|map| map.remembers(view)) else {
                return ChangedRanges::all(range);
            };
            for head in (0..DATABASES).map(|database| SlotDb { slot, database }) {
                let is_whole = whole.contains(&Database(head.database));
                let all = is_whole.then(|| ScanRange { from: bound(head, 0, 1), to: bound(head, 1, 1) });
                for changed in map.changes(view, head, &range.from).take_while(|_| !is_whole).chain(all) {
                    let from = changed.from.max(range.from.clone());
                    let to = changed.to.min(range.to.clone());
                    if from >= to {
                        continue;
                    }
                    if ranges.len() >= limit {
                        return ChangedRanges { ranges, end: from };
                    }
                    ranges.push(ScanRange { from, to });
                }
            }
        }
        ChangedRanges { ranges, end: range.to }
    }
}
