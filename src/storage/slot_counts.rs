//! Number of keys in each slot and database of a partition.
//!
//! Every key that is created or deleted updates the counter of one of 16,384 slots, so that counter is rarely in the
//! CPU cache. Counters of adjacent slots share an array, which avoids pointer chasing: with a tree, counting took a
//! twentieth of the time of a script that deletes a key.

use smallvec::SmallVec;

use crate::key_counts::SlotDb;

/// Slots per page; usually the slots of one partition.
const PAGE: u16 = 16;

/// A sparse map from (slot, database) to a key count.
#[derive(Clone, Debug, Default)]
pub(super) struct SlotCounts {
    /// Sorted by the first (slot, database) of each page.
    pages: SmallVec<(SlotDb, [i64; PAGE as usize]), 1>,
}

impl SlotCounts {
    pub(super) fn get(&self, head: SlotDb) -> i64 {
        self.page(head).map_or(0, |page| self.pages[page].1[usize::from(head.slot % PAGE)])
    }

    /// Returns the counter of `head`, creating its page if needed.
    #[inline]
    pub(super) fn get_mut(&mut self, head: SlotDb) -> &mut i64 {
        let page = self.page(head).unwrap_or_else(|place| {
            self.pages.insert(place, (page_start(head), [0; PAGE as usize]));
            place
        });
        &mut self.pages[page].1[usize::from(head.slot % PAGE)]
    }

    /// Zeroes the non-zero counters that `keep` rejects, and removes pages that are all zero.
    pub(super) fn retain(&mut self, mut keep: impl FnMut(SlotDb, i64) -> bool) {
        self.pages.retain_mut(|(first, counts)| {
            for (place, count) in (0..).zip(counts.iter_mut()) {
                if *count != 0 && !keep(SlotDb { slot: first.slot + place, ..*first }, *count) {
                    *count = 0;
                }
            }
            counts.iter().any(|count| *count != 0)
        });
    }

    /// The non-zero counters, unordered.
    pub(super) fn iter(&self) -> impl Iterator<Item = (SlotDb, i64)> {
        let all = self.pages.iter().flat_map(|(first, counts)| {
            (0..).zip(counts.iter()).map(|(place, count)| (SlotDb { slot: first.slot + place, ..*first }, *count))
        });
        all.filter(|(_, count)| *count != 0)
    }

    /// The non-zero counters, sorted by slot and database.
    pub(super) fn sorted(&self) -> Vec<(SlotDb, i64)> {
        let mut all: Vec<_> = self.iter().collect();
        all.sort_unstable();
        all
    }

    #[inline]
    fn page(&self, head: SlotDb) -> Result<usize, usize> {
        self.pages.binary_search_by_key(&page_start(head), |(first, _)| *first)
    }
}

impl PartialEq for SlotCounts {
    fn eq(&self, other: &SlotCounts) -> bool {
        self.sorted() == other.sorted()
    }
}

impl Eq for SlotCounts {}

#[inline]
fn page_start(head: SlotDb) -> SlotDb {
    SlotDb { slot: head.slot - head.slot % PAGE, ..head }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::vec;
    use proptest::prelude::{prop_assert_eq, prop_oneof, proptest};

    use super::{SlotCounts, SlotDb};

    proptest! {
        #[test]
        fn counts_match_a_map(changes in vec((prop_oneof![0..140_u16, 65_500..=u16::MAX], 0..3_u8, -1..2_i64), 0..200)) {
            let (mut slot_counts, mut map) = (SlotCounts::default(), BTreeMap::new());
            for (slot, database, change) in changes {
                let head = SlotDb { slot, database };
                prop_assert_eq!(slot_counts.get(head), map.get(&head).copied().unwrap_or(0));
                *slot_counts.get_mut(head) += change;
                *map.entry(head).or_insert(0) += change;
            }
            map.retain(|_, count| *count != 0);
            prop_assert_eq!(slot_counts.sorted(), Vec::from_iter(map.clone()));
            map.retain(|head, _| head.slot > 20);
            slot_counts.retain(|head, _| head.slot > 20);
            prop_assert_eq!(slot_counts.pages.iter().find(|(first, _)| first.slot == 0), None);
            prop_assert_eq!(slot_counts.sorted(), Vec::from_iter(map));
        }
    }
}
