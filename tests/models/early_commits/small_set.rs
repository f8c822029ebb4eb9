//! Sets of nodes, keys, clients or events.

/// A set of indices below eight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct SmallSet(u8);

impl SmallSet {
    pub(super) const EMPTY: SmallSet = SmallSet(0);

    pub(super) const fn of(indices: &[usize]) -> SmallSet {
        match indices {
            [] => SmallSet::EMPTY,
            [first, rest @ ..] => SmallSet::of(rest).with(*first),
        }
    }

    pub(super) const fn with(self, index: usize) -> SmallSet {
        SmallSet(self.0 | 1 << index)
    }

    pub(super) fn without(self, index: usize) -> SmallSet {
        SmallSet(self.0 & !(1 << index))
    }

    pub(super) fn union(self, other: SmallSet) -> SmallSet {
        SmallSet(self.0 | other.0)
    }

    pub(super) fn intersection(self, other: SmallSet) -> SmallSet {
        SmallSet(self.0 & other.0)
    }

    pub(super) fn contains(self, index: usize) -> bool {
        self.0 >> index & 1 == 1
    }

    pub(super) fn includes(self, other: SmallSet) -> bool {
        self.union(other) == self
    }

    pub(super) fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    pub(super) fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(super) fn iter(mut self) -> impl Iterator<Item = usize> {
        std::iter::from_fn(move || {
            let first = (!self.is_empty()).then_some(self.0.trailing_zeros() as usize)?;
            self = self.without(first);
            Some(first)
        })
    }
}

impl FromIterator<usize> for SmallSet {
    fn from_iter<I: IntoIterator<Item = usize>>(indices: I) -> SmallSet {
        indices.into_iter().fold(SmallSet::EMPTY, SmallSet::with)
    }
}
