//! A set of chunk numbers that is small if most of them are consecutive.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The last number of each range, by its first.
#[derive(Default)]
pub(super) struct NumberRanges(BTreeMap<i64, i64>);

impl NumberRanges {
    pub(super) fn contains(&self, number: i64) -> bool {
        self.0.range(..=number).next_back().is_some_and(|(_, last)| number <= *last)
    }

    pub(super) fn insert(&mut self, number: i64) {
        if self.contains(number) {
            return;
        }
        let last = number.checked_add(1).and_then(|next| self.0.remove(&next)).unwrap_or(number);
        match self.0.range_mut(..number).next_back() {
            Some((_, end)) if *end == number - 1 => *end = last,
            _ => _ = self.0.insert(number, last),
        }
    }

    /// All other numbers, in ascending order.
    pub(super) fn gaps(&self) -> Vec<RangeInclusive<i64>> {
        let mut gaps = Vec::new();
        let mut next = Some(i64::MIN);
        for (first, last) in &self.0 {
            gaps.extend(next.filter(|next| next < first).map(|next| next..=first - 1));
            next = last.checked_add(1);
        }
        gaps.extend(next.map(|next| next..=i64::MAX));
        gaps
    }
}

#[cfg(test)]
mod tests {
    use super::NumberRanges;

    #[test]
    fn neighbours_share_a_range() {
        let mut ranges = NumberRanges::default();
        [5, 3, 4, 4, 9, i64::MIN, i64::MAX, 2].into_iter().for_each(|number| ranges.insert(number));
        assert_eq!(ranges.gaps(), [i64::MIN + 1..=1, 6..=8, 10..=i64::MAX - 1]);
        assert!((-1..12).all(|number| ranges.contains(number) == [2, 3, 4, 5, 9].contains(&number)));
    }
}
