//! Range drops (range tombstones): a drop hides the keys in its range in all SSTables that are older than it.
//!
//! Invariant: ranges are ascending and disjoint. A newer drop, whose LSN is never below an older one's, replaces the
//! parts of older drops that it covers, because it hides everything they hide.
//!
//! Each table records the number of the last drop that was applied when it was written. An LSN would not be enough: two
//! drops have the same LSN if nothing was written between them.

use annulus_base::types::Lsn;

use crate::table::TableInfo;
use crate::visits;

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
        visits::record(1);
        age.max_lsn < self.drop.lsn && age.cleaned < self.number
    }
}

/// The set of active range drops.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RangeDrops {
    ranges: Vec<NumberedDrop>,
}

impl RangeDrops {
    /// Adds `drops`, each of which is newer than all before it. Takes linear time if their ranges ascend.
    pub(crate) fn extend(&mut self, drops: impl IntoIterator<Item = NumberedDrop>) {
        // The drops behind the point of insertion, in descending order.
        let mut rest: Vec<NumberedDrop> = Vec::new();
        for new in drops.into_iter().filter(|new| new.drop.from < new.drop.to) {
            let RangeDrop { from, to, .. } = &new.drop;
            while let Some(old) = self.ranges.pop_if(|old| old.drop.to > *from) {
                visits::record(1);
                rest.push(old);
            }
            while let Some(mut old) = rest.pop_if(|old| old.drop.from < *to) {
                if old.drop.to > *to {
                    let mut after = old.clone();
                    after.drop.from.clone_from(to);
                    rest.push(after);
                }
                if old.drop.from < *from {
                    if old.drop.to > *from {
                        old.drop.to.clone_from(from);
                    }
                    self.ranges.push(old);
                }
            }
            self.ranges.push(new);
        }
        self.ranges.extend(rest.into_iter().rev());
    }

    /// Index of the first drop that ends after `key`.
    #[inline]
    pub(crate) fn first_ending_after(&self, key: &[u8]) -> usize {
        self.ranges.partition_point(|old| *old.drop.to <= *key)
    }

    /// The drop whose range contains `key`.
    #[inline]
    pub(crate) fn containing(&self, key: &[u8]) -> Option<&NumberedDrop> {
        self.ranges.get(self.first_ending_after(key)).filter(|old| *old.drop.from <= *key)
    }

    /// Whether `key` is hidden in a table of the given age.
    pub(crate) fn hides_key(&self, key: &[u8], age: TableAge) -> bool {
        self.containing(key).is_some_and(|old| old.hides(age))
    }

    /// The drops that may hide entries of `table`, in key order and with their indices.
    pub(crate) fn hiding<'a>(&'a self, table: &'a TableInfo) -> impl Iterator<Item = (usize, &'a NumberedDrop)> {
        let start = self.first_ending_after(&table.first);
        let overlapping = (start..).zip(&self.ranges[start..]).take_while(|(_, old)| old.drop.from <= table.last);
        overlapping.filter(|(_, old)| old.hides(table.age()))
    }

    /// Whether a single drop hides all keys in `first..=last` in a table of the given age.
    pub(crate) fn covers(&self, (first, last): (&[u8], &[u8]), age: TableAge) -> bool {
        self.containing(first).is_some_and(|old| *last < *old.drop.to && old.hides(age))
    }

    /// Removes the drops that can hide nothing in `tables`, nor in the WAL from `flushed_to` on.
    pub(crate) fn prune<'a>(&mut self, tables: impl Iterator<Item = &'a TableInfo>, flushed_to: Lsn) {
        if self.ranges.is_empty() {
            return;
        }
        let mut is_needed: Vec<bool> = self.ranges.iter().map(|old| old.drop.lsn > flushed_to).collect();
        for table in tables {
            self.hiding(table).for_each(|(index, _)| is_needed[index] = true);
        }
        let mut is_needed = is_needed.into_iter();
        self.ranges.retain(|_| is_needed.next() == Some(true));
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
    use crate::table::TableInfo;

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
            all.chunks(5).for_each(|edit| drops.extend(edit.iter().cloned()));
            prop_assert!(drops.ranges().iter().all(|old| old.drop.from < old.drop.to));
            prop_assert!(drops.ranges().windows(2).all(|pair| pair[0].drop.to <= pair[1].drop.from));
            for (key, max_lsn, cleaned) in (0..21u8).flat_map(|key| (0..60).map(move |age| (key, age % 8, age / 8 * 2))) {
                let age = TableAge { max_lsn: Lsn(max_lsn), cleaned };
                let key = vec![key];
                let wanted = all.iter().any(|old| old.drop.from <= key && old.drop.to > key && old.hides(age));
                prop_assert_eq!(drops.hides_key(&key, age), wanted);
                let (first, last) = (key.clone(), key.clone());
                let table = TableInfo { number: 1, bytes: 1, keys: 1, expiring_bytes: 0, max_lsn: age.max_lsn, cleaned, first, last };
                prop_assert_eq!(drops.hiding(&table).count(), usize::from(wanted));
                prop_assert_eq!(drops.covers((&key, &key), age), wanted);
            }
        }
    }
}
