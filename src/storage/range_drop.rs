//! Range drops (range tombstones): a drop hides the keys in its range in all SSTables that are older than it.
//!
//! Invariant: ranges are ascending and disjoint. A newer drop, whose LSN is never below an older one's, replaces the
//! parts of older drops that it covers, because it hides everything they hide.
//!
//! Each table records the number of the last drop that was applied when it was written. An LSN would not be enough: two
//! drops have the same LSN if nothing was written between them.

use annulus_base::types::Lsn;

/// Hides all keys of `[from, to)` in tables whose newest entry is older than `lsn`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RangeDrop {
    /// First key of the range.
    pub(crate) from: Vec<u8>,
    /// End of the range (exclusive).
    pub(crate) to: Vec<u8>,
    /// Greater than the LSN of every entry to hide, and at most the LSN of any later entry.
    pub(crate) lsn: Lsn,
}

/// An active range drop with its sequence number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NumberedDrop {
    /// Greater than that of every older drop.
    pub(crate) number: u64,
    pub(crate) drop: RangeDrop,
}

/// The properties of a table that determine which drops apply to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TableAge {
    /// Upper bound on the LSNs of the table's entries.
    pub(crate) max_lsn: Lsn,
    /// Drops up to this number were already applied when the table was written.
    pub(crate) cleaned: u64,
}

impl NumberedDrop {
    /// Whether this drop applies to a table of the given age.
    #[inline]
    pub(crate) fn hides(&self, age: TableAge) -> bool {
        age.max_lsn < self.drop.lsn && age.cleaned < self.number
    }
}

/// The set of active range drops.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RangeDrops {
    ranges: Vec<NumberedDrop>,
}

impl RangeDrops {
    /// Adds a drop that is newer than all before it.
    pub(crate) fn insert(&mut self, new: NumberedDrop) {
        if new.drop.from >= new.drop.to {
            return;
        }
        let start = self.ranges.partition_point(|old| old.drop.to <= new.drop.from);
        let end = self.ranges.partition_point(|old| old.drop.from < new.drop.to);
        let covered = self.ranges.get(start..end).unwrap_or(&[]);
        let before = covered.first().filter(|old| old.drop.from < new.drop.from).cloned();
        let after = covered.last().filter(|old| old.drop.to > new.drop.to).cloned();
        let before = before.map(|mut old| {
            old.drop.to.clone_from(&new.drop.from);
            old
        });
        let after = after.map(|mut old| {
            old.drop.from.clone_from(&new.drop.to);
            old
        });
        self.ranges.splice(start..end, before.into_iter().chain([new]).chain(after));
        // Only the neighbours, because a flush inserts a drop for each slot.
        let changed = self.ranges.iter().skip(start.saturating_sub(1)).take(5);
        debug_assert!(changed.is_sorted_by(|one, next| one.drop.to <= next.drop.from), "ranges are disjoint");
    }

    /// Whether `key` is hidden in a table of the given age.
    #[inline]
    pub(crate) fn hides_key(&self, key: &[u8], age: TableAge) -> bool {
        if self.ranges.is_empty() {
            return false;
        }
        let index = self.ranges.partition_point(|old| *old.drop.to <= *key);
        self.ranges.get(index).is_some_and(|old| *old.drop.from <= *key && old.hides(age))
    }

    /// Whether any key in `first..=last` may be hidden in a table of the given age.
    pub(crate) fn overlaps(&self, (first, last): (&[u8], &[u8]), age: TableAge) -> bool {
        let start = self.ranges.partition_point(|old| *old.drop.to <= *first);
        let ranges = self.ranges.get(start..).unwrap_or(&[]);
        ranges.iter().take_while(|old| *old.drop.from <= *last).any(|old| old.hides(age))
    }

    /// Whether a single drop hides all keys in `first..=last` in a table of the given age.
    pub(crate) fn covers(&self, (first, last): (&[u8], &[u8]), age: TableAge) -> bool {
        let index = self.ranges.partition_point(|old| *old.drop.to <= *first);
        let contains = |old: &NumberedDrop| *old.drop.from <= *first && *last < *old.drop.to && old.hides(age);
        self.ranges.get(index).is_some_and(contains)
    }

    /// Removes the drops for which `needed` returns `false`.
    pub(crate) fn retain(&mut self, needed: impl FnMut(&NumberedDrop) -> bool) {
        self.ranges.retain(needed);
    }

    /// The drops in key order.
    pub(crate) fn ranges(&self) -> &[NumberedDrop] {
        &self.ranges
    }

    /// Number of the newest drop.
    pub(crate) fn newest(&self) -> u64 {
        self.ranges.iter().map(|old| old.number).max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::Lsn;
    use proptest::prelude::{ProptestConfig, prop_assert, prop_assert_eq, proptest};

    use super::{NumberedDrop, RangeDrop, RangeDrops, TableAge};

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(300))]

        #[test]
        fn merged_drops_hide_the_same_keys_as_separate_ones(ranges in proptest::collection::vec((0u8..20, 0u8..20), 0..12)) {
            let all: Vec<_> = ranges.iter().enumerate().map(|(index, (from, to))| {
                // Each pair of drops shares an LSN, as if nothing was written between them.
                let drop = RangeDrop { from: vec![*from], to: vec![*to], lsn: Lsn(index as u64 / 2 + 1) };
                NumberedDrop { number: index as u64 + 1, drop }
            }).collect();
            let mut drops = RangeDrops::default();
            all.iter().for_each(|drop| drops.insert(drop.clone()));
            prop_assert!(drops.ranges().windows(2).all(|pair| pair[0].drop.to <= pair[1].drop.from));
            for (key, max_lsn, cleaned) in (0..21u8).flat_map(|key| (0..60).map(move |age| (key, age % 8, age / 8 * 2))) {
                let age = TableAge { max_lsn: Lsn(max_lsn), cleaned };
                let key = vec![key];
                let wanted = all.iter().any(|old| old.drop.from <= key && old.drop.to > key && old.hides(age));
                prop_assert_eq!(drops.hides_key(&key, age), wanted);
                prop_assert_eq!(drops.overlaps((&key, &key), age), wanted);
                prop_assert_eq!(drops.covers((&key, &key), age), wanted);
            }
        }
    }
}
