//! An insertion-ordered set of the elements that a command names, with constant-time lookup by name.

use std::collections::HashMap;

use foldhash::fast::RandomState;
use smallvec::SmallVec;

use crate::collection::Element;

/// Up to this many names are searched linearly.
pub(super) const LINEAR_SEARCH_MAX: usize = 8;

/// Elements with distinct names, in order of first mention.
#[derive(Clone, Debug, Default)]
pub struct ElementSet<'a> {
    /// The inline capacity is small, because each command moves this struct several times.
    elements: SmallVec<Element<'a>, 2>,
    /// The position of each name, once there are more than [`LINEAR_SEARCH_MAX`]. Clients choose the names, so the
    /// hasher is randomly seeded.
    index: Option<HashMap<&'a [u8], usize, RandomState>>,
}

impl<'a> ElementSet<'a> {
    /// Creates a set of names without values.
    #[inline]
    #[must_use]
    pub fn from_names(names: impl Iterator<Item = &'a [u8]>) -> Self {
        names.map(Element::named).collect()
    }

    /// Returns the number of distinct names.
    #[inline]
    #[must_use]
    pub fn len(&self) -> usize {
        self.elements.len()
    }

    /// Returns whether the set is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.elements.is_empty()
    }

    /// Returns the elements in order.
    #[inline]
    #[must_use]
    pub fn elements(&self) -> &[Element<'a>] {
        &self.elements
    }

    /// Returns the position of the element with this name.
    #[inline]
    #[must_use]
    pub fn index_of(&self, name: &[u8]) -> Option<usize> {
        match &self.index {
            None => self.elements.iter().position(|element| element.name == name),
            Some(index) => index.get(name).copied(),
        }
    }

    /// Returns the position of the element with this name, adding it if it is absent.
    #[inline]
    pub(super) fn index_or_insert(&mut self, name: &'a [u8]) -> usize {
        self.index_of(name).unwrap_or_else(|| {
            self.push(Element::named(name));
            self.elements.len() - 1
        })
    }

    /// Adds an element. It replaces an existing one of the same name, at that one's position.
    #[inline]
    fn add(&mut self, element: Element<'a>) {
        match self.index_of(element.name).and_then(|position| self.elements.get_mut(position)) {
            Some(known) => *known = element,
            None => self.push(element),
        }
    }

    #[inline]
    fn push(&mut self, element: Element<'a>) {
        let position = self.elements.len();
        self.elements.push(element);
        match &mut self.index {
            Some(index) => {
                index.insert(element.name, position);
            }
            None if position < LINEAR_SEARCH_MAX => {}
            None => {
                let names = self.elements.iter().enumerate().map(|(position, element)| (element.name, position));
                self.index = Some(names.collect());
            }
        }
    }
}

impl<'a> FromIterator<Element<'a>> for ElementSet<'a> {
    #[inline]
    fn from_iter<I: IntoIterator<Item = Element<'a>>>(elements: I) -> Self {
        let mut set = ElementSet::default();
        elements.into_iter().for_each(|element| set.add(element));
        set
    }
}

#[cfg(test)]
mod tests {
    use super::{ElementSet, LINEAR_SEARCH_MAX};
    use crate::collection::Element;

    #[test]
    fn duplicate_name_keeps_first_position_and_last_value() {
        for count in [3, LINEAR_SEARCH_MAX, LINEAR_SEARCH_MAX + 1, 100] {
            let names: Vec<String> = (0..count).map(|number| number.to_string()).collect();
            let of = |value: &'static [u8]| {
                names.iter().map(move |name| Element { value, ..Element::named(name.as_bytes()) })
            };
            let set: ElementSet<'_> = of(b"old").chain(of(b"new").skip(1)).collect();
            assert_eq!(set.len(), count);
            for (position, element) in set.elements().iter().enumerate() {
                assert_eq!(element.name, names[position].as_bytes());
                assert_eq!(element.value, if position == 0 { b"old" } else { b"new" });
                assert_eq!(set.index_of(element.name), Some(position));
            }
            assert_eq!(set.index_of(b"none"), None);
        }
    }
}
