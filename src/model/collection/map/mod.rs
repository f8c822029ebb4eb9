//! The inline encoding shared by sets and hashes: named elements in insertion order.
//!
//! ```text
//! varint, twice the count of elements | element | element | ..
//! ```
//!
//! Only hashes have an odd number there, if some fields have a TTL (`collection/field_ttl.rs`). The number 1 marks a large
//! collection (`large/mod.rs`).
//!
//! A [`ElementCodec`] defines how one element is encoded. A changed element keeps its position, and new ones are
//! appended.
//!
//! Invariant: elements that a change does not name are copied as bytes, never decoded and re-encoded.

pub(crate) mod buckets;
pub(crate) mod builder;
pub(crate) mod large;

use std::marker::PhantomData;
use std::ops::Range;

use annulus_base::codec::{Reader, put_varint};
use smallvec::SmallVec;

use crate::collection::element_set::LINEAR_SEARCH_MAX;
use crate::collection::field_ttl::TTL_HEADER_BYTES;
use crate::collection::{ElementSet, ExternalValue, Unreadable};

/// An element: its name and, in a hash, its value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Element<'a> {
    /// The member or field name.
    pub name: &'a [u8],
    /// The field's value in a hash. Empty if that is external.
    pub value: &'a [u8],
    /// The field's expiry, in node time.
    pub expiry: Option<u64>,
    /// Where the value lies, if it is too long for a bucket.
    pub external: Option<ExternalValue>,
}

impl<'a> Element<'a> {
    /// An element with a name only.
    #[inline]
    #[must_use]
    pub fn named(name: &'a [u8]) -> Self {
        Element { name, value: &[], expiry: None, external: None }
    }

    /// The length of the value, wherever it lies.
    #[inline]
    #[must_use]
    pub fn value_len(&self) -> usize {
        self.external.map_or(self.value.len(), ExternalValue::bytes)
    }
}

/// The encoding of one element of a set or hash.
pub trait ElementCodec {
    /// Whether elements can have a TTL.
    const MAY_EXPIRE: bool;

    /// Reads the next element.
    ///
    /// # Errors
    /// Fails if the bytes are not a valid element.
    fn read<'a>(reader: &mut Reader<'a>) -> Result<Element<'a>, Unreadable>;

    /// Appends an element.
    fn put(out: &mut Vec<u8>, element: Element<'_>);
}

/// A set or a hash, read in place.
#[derive(Clone, Copy, Debug)]
pub struct MapView<'a, F> {
    count: usize,
    elements: &'a [u8],
    /// Whether some elements may have a TTL.
    has_field_ttls: bool,
    form: PhantomData<F>,
}

/// A match of a lookup.
struct Hit {
    /// Its index among the requested names.
    index: usize,
    /// Its byte range.
    bytes: Range<usize>,
}

type Hits = SmallVec<Hit, LINEAR_SEARCH_MAX>;

impl<'a, F: ElementCodec> MapView<'a, F> {
    /// Decodes a collection's header. `None` gives an empty collection.
    ///
    /// # Errors
    /// Fails if the value has another format.
    #[inline]
    pub fn decode_or_empty(value: Option<&'a [u8]>) -> Result<Self, Unreadable> {
        let nothing = MapView { count: 0, elements: &[], has_field_ttls: false, form: PhantomData };
        let Some(value) = value else { return Ok(nothing) };
        let mut reader = Reader::new(value);
        let number = reader.varint()?;
        // The number 1 marks a large collection.
        let has_field_ttls = F::MAY_EXPIRE && number % 2 == 1 && number > 1;
        if has_field_ttls {
            reader.bytes(TTL_HEADER_BYTES)?;
        }
        let count = decode_count(number - u64::from(has_field_ttls))?;
        let elements = reader.rest();
        // Every element takes at least one byte.
        if count <= elements.len() {
            Ok(MapView { count, elements, has_field_ttls, ..nothing })
        } else {
            Err(Unreadable)
        }
    }

    /// Returns the number of elements.
    #[inline]
    #[must_use]
    pub fn len(&self) -> usize {
        self.count
    }

    /// Iterates over the elements in order. An error ends the iteration.
    #[inline]
    #[must_use]
    pub fn elements(&self) -> MapIter<'a, F> {
        MapIter { left: self.count, reader: Reader::new(self.elements), form: PhantomData }
    }

    /// Returns the element with this name.
    ///
    /// # Errors
    /// Fails if an element before it cannot be decoded.
    #[inline]
    pub fn get(&self, name: &[u8]) -> Result<Option<Element<'a>>, Unreadable> {
        Ok(self.locate(name)?.map(|(element, _)| element))
    }

    /// Returns the element with this name and its byte range.
    #[inline]
    fn locate(&self, name: &[u8]) -> Result<Option<(Element<'a>, Range<usize>)>, Unreadable> {
        let mut reader = Reader::new(self.elements);
        for _ in 0..self.count {
            let (start, element) = (reader.offset(), F::read(&mut reader)?);
            // Names often share a prefix, so comparing the last byte first saves most `memcmp` calls.
            if element.name.last() == name.last() && element.name == name {
                return Ok(Some((element, start..reader.offset())));
            }
        }
        if reader.is_empty() { Ok(None) } else { Err(Unreadable) }
    }

    /// Appends the collection with the element `name` replaced by `next`, or removed if that is `None`. Returns the new
    /// element count.
    #[inline]
    pub(super) fn replace_one(
        &self,
        name: &[u8],
        next: Option<Element<'_>>,
        out: &mut Vec<u8>,
    ) -> Result<usize, Unreadable> {
        let range = self.locate(name)?.map(|(_, range)| range);
        let count = self.count - usize::from(range.is_some()) + usize::from(next.is_some());
        let range = range.unwrap_or(self.elements.len()..self.elements.len());
        put_header(out, count, self.has_field_ttls || has_field_ttls(next.as_slice()));
        out.extend_from_slice(self.elements.get(..range.start).unwrap_or_default());
        if let Some(next) = next {
            F::put(out, next);
        }
        out.extend_from_slice(self.elements.get(range.end..).unwrap_or_default());
        Ok(count)
    }

    /// Returns the stored element for each requested name.
    ///
    /// # Errors
    /// Fails if an element before one of them cannot be decoded.
    pub fn get_all(
        &self,
        wanted: &ElementSet<'_>,
    ) -> Result<SmallVec<Option<Element<'a>>, LINEAR_SEARCH_MAX>, Unreadable> {
        let mut found = SmallVec::from_elem(None, wanted.len());
        for Hit { index: wanted, bytes } in self.find(wanted)? {
            let element = F::read(&mut Reader::new(self.elements.get(bytes).unwrap_or_default()))?;
            found.get_mut(wanted).into_iter().for_each(|range| *range = Some(element));
        }
        Ok(found)
    }

    /// Appends the collection with `given` inserted to `out`, and returns how many of them were new.
    ///
    /// # Errors
    /// Fails if an element that must be examined cannot be decoded.
    pub fn insert_all(&self, given: &ElementSet<'_>, out: &mut Vec<u8>) -> Result<usize, Unreadable> {
        if let [only] = given.elements() {
            return Ok(self.replace_one(only.name, Some(*only), out)? - self.count);
        }
        let hits = self.find(given)?;
        let added = given.len() - hits.len();
        let mut is_known: SmallVec<bool, LINEAR_SEARCH_MAX> = SmallVec::from_elem(false, given.len());
        put_header(out, self.count + added, self.has_field_ttls || has_field_ttls(given.elements()));
        self.rewrite(&hits, out, |wanted, out| {
            is_known.get_mut(wanted).into_iter().for_each(|known| *known = true);
            given.elements().get(wanted).into_iter().for_each(|element| F::put(out, *element));
        });
        let new = given.elements().iter().zip(&is_known).filter(|(_, is_known)| !**is_known);
        new.for_each(|(element, _)| F::put(out, *element));
        Ok(added)
    }

    /// Appends the collection without `unwanted` to `out`, and returns how many of them were present.
    ///
    /// # Errors
    /// Fails if an element that must be examined cannot be decoded.
    pub fn remove_all(&self, unwanted: &ElementSet<'_>, out: &mut Vec<u8>) -> Result<usize, Unreadable> {
        let hits = self.find(unwanted)?;
        put_header(out, self.count - hits.len(), self.has_field_ttls);
        self.rewrite(&hits, out, |_, _| ());
        Ok(hits.len())
    }

    /// Appends a collection of these elements, whose names must be distinct.
    pub fn put_all(out: &mut Vec<u8>, elements: &[Element<'_>]) {
        put_header(out, elements.len(), has_field_ttls(elements));
        elements.iter().for_each(|element| F::put(out, *element));
    }

    /// Locates the requested names that are present, in storage order. Stops as soon as all are found.
    #[inline]
    fn find(&self, wanted: &ElementSet<'_>) -> Result<Hits, Unreadable> {
        let mut hits = Hits::new();
        let mut elements = self.elements();
        while hits.len() < wanted.len() {
            let start = elements.reader.offset();
            let Some(element) = elements.next().transpose()? else { break };
            if let Some(wanted) = wanted.index_of(element.name) {
                hits.push(Hit { index: wanted, bytes: start..elements.reader.offset() });
            }
        }
        Ok(hits)
    }

    /// Appends the elements, with the output of `replace` in place of each hit.
    #[inline]
    fn rewrite(&self, hits: &Hits, out: &mut Vec<u8>, mut replace: impl FnMut(usize, &mut Vec<u8>)) {
        let mut kept = 0;
        for Hit { index: wanted, bytes } in hits {
            out.extend_from_slice(self.elements.get(kept..bytes.start).unwrap_or_default());
            replace(*wanted, out);
            kept = bytes.end;
        }
        out.extend_from_slice(self.elements.get(kept..).unwrap_or_default());
    }
}

/// Returns whether any of `elements` has a TTL.
#[inline]
fn has_field_ttls(elements: &[Element<'_>]) -> bool {
    elements.iter().any(|element| element.expiry.is_some())
}

/// Appends the header for `count` elements. The expiry times are left zero, for
/// [`crate::collection::update_ttl_header`] to fill in.
#[inline]
pub(super) fn put_header(out: &mut Vec<u8>, count: usize, has_field_ttls: bool) {
    // With a count of zero the header would be 1, which marks a large collection.
    let has_field_ttls = has_field_ttls && count > 0;
    put_varint(out, 2 * count as u64 + u64::from(has_field_ttls));
    if has_field_ttls {
        out.extend_from_slice(&[0; TTL_HEADER_BYTES]);
    }
}

/// An iterator over the elements of a set or hash.
#[derive(Clone, Debug)]
pub struct MapIter<'a, F> {
    left: usize,
    reader: Reader<'a>,
    form: PhantomData<F>,
}

impl<'a, F: ElementCodec> Iterator for MapIter<'a, F> {
    type Item = Result<Element<'a>, Unreadable>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let element = match self.left.checked_sub(1) {
            Some(left) => {
                self.left = left;
                F::read(&mut self.reader)
            }
            None if self.reader.is_empty() => return None,
            // There are more elements than announced.
            None => Err(Unreadable),
        };
        if element.is_err() {
            self.left = 0;
            self.reader.rest();
        }
        Some(element)
    }
}

/// Halves the header number, which must be even because odd ones are reserved.
#[inline]
fn decode_count(number: u64) -> Result<usize, Unreadable> {
    if number.is_multiple_of(2) { usize::try_from(number / 2).map_err(|_| Unreadable) } else { Err(Unreadable) }
}

#[cfg(test)]
mod tests {
    use annulus_base::codec::any_bytes;
    use proptest::collection::vec;
    use proptest::prelude::{ProptestConfig, Strategy, any, prop_assert_eq, proptest};

    use super::{Element, MapView};
    use crate::collection::{ElementCodec, ElementSet, Hash, HashCodec, SetCodec, Unreadable};

    type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

    /// Uses few distinct names, so that they collide, but enough to make the lookup set build its index.
    fn pairs() -> impl Strategy<Value = Pairs> {
        let name = (0_u8..40).prop_map(|name| vec![name; usize::from(name % 3)]);
        vec((name, vec(any::<u8>(), 0..4)), 0..30)
    }

    fn element_set(pairs: &Pairs) -> ElementSet<'_> {
        pairs.iter().map(|(name, value)| element(name, value)).collect()
    }

    fn element<'a>(name: &'a [u8], value: &'a [u8]) -> Element<'a> {
        Element { name, value, expiry: None, external: None }
    }

    fn hash(pairs: &Pairs) -> Vec<u8> {
        let mut bytes = Vec::new();
        Hash::put_all(&mut bytes, element_set(pairs).elements());
        bytes
    }

    fn elements(bytes: &[u8]) -> Vec<Element<'_>> {
        Hash::decode_or_empty(Some(bytes)).and_then(|hash| hash.elements().collect()).expect("a hash")
    }

    /// Applies an insertion to the model, a plain list.
    fn set(model: &mut Pairs, name: &[u8], value: &[u8]) {
        match model.iter_mut().find(|(known, _)| known == name) {
            Some((_, old)) => *old = value.to_vec(),
            None => model.push((name.to_vec(), value.to_vec())),
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(400))]

        #[test]
        fn changes_are_those_of_a_plain_list(old in pairs(), given in pairs(), unwanted in pairs()) {
            let mut model = Pairs::new();
            old.iter().chain(&given).for_each(|(name, value)| set(&mut model, name, value));
            let (old, mut bytes, mut rest) = (hash(&old), Vec::new(), Vec::new());
            let before = Hash::decode_or_empty(Some(&old)).expect("a hash");
            let added = before.insert_all(&element_set(&given), &mut bytes).expect("a hash");
            prop_assert_eq!(before.len() + added, model.len());
            let expected: Vec<_> = model.iter().map(|(name, value)| element(name, value)).collect();
            prop_assert_eq!(elements(&bytes), expected);

            let after = Hash::decode_or_empty(Some(&bytes)).expect("a hash");
            let found = after.get_all(&element_set(&unwanted)).expect("a hash");
            for (element, found) in element_set(&unwanted).elements().iter().zip(found) {
                prop_assert_eq!(found, after.get(element.name).expect("a hash"));
                let known = model.iter().find(|(name, _)| name == element.name);
                prop_assert_eq!(found.map(|found| found.value), known.map(|(_, value)| &value[..]));
            }
            let removed = after.remove_all(&element_set(&unwanted), &mut rest).expect("a hash");
            model.retain(|(name, _)| unwanted.iter().all(|(unwanted, _)| unwanted != name));
            prop_assert_eq!(after.len() - removed, model.len());
            let expected: Vec<_> = model.iter().map(|(name, value)| element(name, value)).collect();
            prop_assert_eq!(elements(&rest), expected);
        }
    }

    #[test]
    fn unreadable_values_are_reported() {
        // A truncated second field; one field too many; a count and a field in a later format.
        let bad: [&[u8]; 5] =
            [b"\x04\x02a\x01x\x02b", b"\x02\x02a\x01x\x02b\x01y", b"\x03\x02a\x01x", b"\x02\x03a\x01x", b""];
        for bytes in bad {
            let all =
                Hash::decode_or_empty(Some(bytes)).and_then(|hash| hash.elements().collect::<Result<Vec<_>, _>>());
            assert_eq!(all, Err(Unreadable), "{bytes:?}");
        }
        assert_eq!(
            Hash::decode_or_empty(Some(b"\xfe\xff\xff\xff\x0f\x02a\x01x")).map(|hash| hash.len()),
            Err(Unreadable)
        );
    }

    #[cfg(feature = "slow-tests")]
    #[test]
    fn arbitrary_bytes_do_not_panic() {
        let sample = hash(&vec![(b"a".to_vec(), b"1".to_vec()), (b"bc".to_vec(), vec![7; 200])]);
        fn read<F: ElementCodec>(bytes: &[u8]) {
            let Ok(named) = MapView::<F>::decode_or_empty(Some(bytes)) else { return };
            let (wanted, mut out) = (ElementSet::from_names([&b"a"[..], b"new"].into_iter()), Vec::new());
            let _ = (named.elements().count(), named.get(b"bc"), named.get_all(&wanted));
            let _ = (named.insert_all(&wanted, &mut out), named.remove_all(&wanted, &mut out));
        }
        any_bytes::check(vec![sample.clone()], read::<HashCodec>);
        any_bytes::check(vec![sample], read::<SetCodec>);
    }
}
