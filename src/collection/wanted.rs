//! Elements that a command names: each name once, found in a step however many there are.

use std::collections::HashMap;

use foldhash::fast::RandomState;
use smallvec::SmallVec;

use crate::collection::Element;

/// So many names are compared one by one.
pub(super) const FEW: usize = 8;

/// Elements with different names, in the order in which they were named first.
#[derive(Clone, Debug, Default)]
pub struct Wanted<'a> {
    /// Few lie in place, for the whole is moved several times in each command.
    elements: SmallVec<[Element<'a>; 2]>,
    /// Where each name stands, once there are more than [`FEW`]. Clients choose the names, so nobody may know who meets whom in it.
    places: Option<HashMap<&'a [u8], usize, RandomState>>,
}

impl<'a> Wanted<'a> {
    /// Only names.
    #[inline]
    #[must_use]
    pub fn names(names: impl Iterator<Item = &'a [u8]>) -> Self {
        names.map(Element::named).collect()
    }

    /// How many different names there are.
    #[inline]
    #[must_use]
    pub fn len(&self) -> usize {
        self.elements.len()
    }

    /// Whether nothing is wanted.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.elements.is_empty()
    }

    /// All of them, in their order.
    #[inline]
    #[must_use]
    pub fn elements(&self) -> &[Element<'a>] {
        &self.elements
    }

    /// Where the element with this name stands among them.
    #[inline]
    #[must_use]
    pub fn place(&self, name: &[u8]) -> Option<usize> {
        match &self.places {
            None => self.elements.iter().position(|element| element.name == name),
            Some(places) => places.get(name).copied(),
        }
    }

    /// Where the element with this name stands; it is added if there is none.
    #[inline]
    pub(super) fn place_or_add(&mut self, name: &'a [u8]) -> usize {
        self.place(name).unwrap_or_else(|| {
            self.push(Element::named(name));
            self.elements.len() - 1
        })
    }

    /// Adds an element; of two with the same name the later counts, at the place of the first.
    #[inline]
    fn add(&mut self, element: Element<'a>) {
        match self.place(element.name).and_then(|place| self.elements.get_mut(place)) {
            Some(known) => *known = element,
            None => self.push(element),
        }
    }

    #[inline]
    fn push(&mut self, element: Element<'a>) {
        let place = self.elements.len();
        self.elements.push(element);
        match &mut self.places {
            Some(places) => {
                places.insert(element.name, place);
            }
            None if place < FEW => {}
            None => {
                let names = self.elements.iter().enumerate().map(|(place, element)| (element.name, place));
                self.places = Some(names.collect());
            }
        }
    }
}

impl<'a> FromIterator<Element<'a>> for Wanted<'a> {
    #[inline]
    fn from_iter<I: IntoIterator<Item = Element<'a>>>(elements: I) -> Self {
        let mut wanted = Wanted::default();
        elements.into_iter().for_each(|element| wanted.add(element));
        wanted
    }
}

#[cfg(test)]
mod tests {
    use super::{FEW, Wanted};
    use crate::collection::Element;

    #[test]
    fn of_two_with_one_name_the_later_counts_at_the_place_of_the_first() {
        for count in [3, FEW, FEW + 1, 100] {
            let names: Vec<String> = (0..count).map(|number| number.to_string()).collect();
            let of = |value: &'static [u8]| {
                names.iter().map(move |name| Element { value, ..Element::named(name.as_bytes()) })
            };
            let wanted: Wanted<'_> = of(b"old").chain(of(b"new").skip(1)).collect();
            assert_eq!(wanted.len(), count);
            for (place, element) in wanted.elements().iter().enumerate() {
                assert_eq!(element.name, names[place].as_bytes());
                assert_eq!(element.value, if place == 0 { b"old" } else { b"new" });
                assert_eq!(wanted.place(element.name), Some(place));
            }
            assert_eq!(wanted.place(b"none"), None);
        }
    }
}
