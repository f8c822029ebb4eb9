//! How many keys each slot and database of an arc has.
//!
//! Every key that comes or goes is counted, in any of 16,384 slots, so its counter is seldom in the processor's cache. Counters of
//! neighbouring slots lie in one array, found without a search through memory: in a tree the count took a twentieth of a script
//! that deletes a key.

use smallvec::SmallVec;

use crate::storage::tally::Head;

/// Slots of one page: those of an arc, as a rule.
const PAGE: u16 = 16;

/// A counter for each head; most are zero.
#[derive(Clone, Debug, Default)]
pub(super) struct Census {
    /// By their first heads.
    pages: SmallVec<[(Head, [i64; PAGE as usize]); 1]>,
}

impl Census {
    /// The counter of `head`.
    pub(super) fn get(&self, head: Head) -> i64 {
        self.page(head).map_or(0, |page| self.pages[page].1[usize::from(head.slot % PAGE)])
    }

    /// The same, to be changed.
    #[inline]
    pub(super) fn counter(&mut self, head: Head) -> &mut i64 {
        let page = self.page(head).unwrap_or_else(|place| {
            self.pages.insert(place, (first_of(head), [0; PAGE as usize]));
            place
        });
        &mut self.pages[page].1[usize::from(head.slot % PAGE)]
    }

    /// Shows the counters that are not zero to `keep`, and zeroes those that it does not want. Pages without any go.
    pub(super) fn retain(&mut self, mut keep: impl FnMut(Head, i64) -> bool) {
        self.pages.retain(|(first, counts)| {
            for (place, count) in (0..).zip(counts.iter_mut()) {
                if *count != 0 && !keep(Head { slot: first.slot + place, ..*first }, *count) {
                    *count = 0;
                }
            }
            counts.iter().any(|count| *count != 0)
        });
    }

    /// The counters that are not zero, in no order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (Head, i64)> {
        let all = self.pages.iter().flat_map(|(first, counts)| {
            (0..).zip(counts.iter()).map(|(place, count)| (Head { slot: first.slot + place, ..*first }, *count))
        });
        all.filter(|(_, count)| *count != 0)
    }

    /// The same by their heads.
    pub(super) fn sorted(&self) -> Vec<(Head, i64)> {
        let mut all: Vec<_> = self.iter().collect();
        all.sort_unstable();
        all
    }

    #[inline]
    fn page(&self, head: Head) -> Result<usize, usize> {
        self.pages.binary_search_by_key(&first_of(head), |(first, _)| *first)
    }
}

impl PartialEq for Census {
    fn eq(&self, other: &Census) -> bool {
        self.sorted() == other.sorted()
    }
}

impl Eq for Census {}

#[inline]
fn first_of(head: Head) -> Head {
    Head { slot: head.slot - head.slot % PAGE, ..head }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::vec;
    use proptest::prelude::{prop_assert_eq, prop_oneof, proptest};

    use super::{Census, Head};

    proptest! {
        #[test]
        fn it_counts_as_a_map_does(changes in vec((prop_oneof![0..140_u16, 65_500..=u16::MAX], 0..3_u8, -1..2_i64), 0..200)) {
            let (mut census, mut map) = (Census::default(), BTreeMap::new());
            for (slot, database, change) in changes {
                let head = Head { slot, database };
                prop_assert_eq!(census.get(head), map.get(&head).copied().unwrap_or(0));
                *census.counter(head) += change;
                *map.entry(head).or_insert(0) += change;
            }
            map.retain(|_, count| *count != 0);
            prop_assert_eq!(census.sorted(), Vec::from_iter(map.clone()));
            map.retain(|head, _| head.slot > 20);
            census.retain(|head, _| head.slot > 20);
            prop_assert_eq!(census.pages.iter().find(|(first, _)| first.slot == 0), None);
            prop_assert_eq!(census.sorted(), Vec::from_iter(map));
        }
    }
}
