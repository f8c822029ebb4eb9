//! Edits: the encoded changes to a large collection, for replicas that store its previous version.
//!
//! An edit refers to elements, never to chunks, because each replica may chunk the collection differently.
//!
//! ```text
//! 0   list end: varint 2 * removed count + 1 if at the right end | list of added elements, prefixed
//! 1   list index: varint | list with the new element, prefixed
//! 2   list trim: zigzag varints of the first and last index to keep, as commands give them
//! 3   named: collection of removed elements, prefixed | collection of added or changed elements, prefixed
//! 4   stream: its changes, prefixed
//! 5   list removal: for each element, a varint count of those kept since the previous one; all prefixed
//! 6   list insertion: varint index | the element, prefixed
//! 7   string: varint offset | the new bytes, prefixed
//! 8   string: varint of the length up to which it is padded without chunks
//! ```

use annulus_base::codec::{Reader, put_bytes, put_varint};
use annulus_base::types::ValueKind;

use crate::collection::list::{List, ListEnd, concat, insert, push, remove_at};
use crate::collection::sorted::{self, Scored, SortedSet};
use crate::collection::stream::{Stream, StreamChanges};
use crate::collection::{Element, ElementCodec, ElementSet, HashCodec, MapView, SetCodec, Unreadable};

const TAG_END: u8 = 0;
const TAG_SET_INDEX: u8 = 1;
const TAG_TRIM: u8 = 2;
const TAG_NAMED: u8 = 3;
const TAG_STREAM: u8 = 4;
const TAG_REMOVE: u8 = 5;
const TAG_INSERT: u8 = 6;
const TAG_OVERWRITE: u8 = 7;
const TAG_EXTEND: u8 = 8;

/// One change to a collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CollectionEdit<'a> {
    /// Removes elements from one end of a list, then adds elements there.
    End {
        /// The end of the list.
        end: ListEnd,
        /// The number of elements removed.
        removed: usize,
        /// The added elements, as an encoded list.
        added: &'a [u8],
    },
    /// Replaces the list element at an index with the only element of an encoded list.
    SetIndex(usize, &'a [u8]),
    /// Keeps only the list elements between two indexes.
    Trim(i64, i64),
    /// Removes the list elements at these indexes; see [`put_removal`] and [`removed_indexes`].
    Remove(&'a [u8]),
    /// Inserts a list element so that it has this index.
    Insert(usize, &'a [u8]),
    /// Changes elements of a set, hash or sorted set.
    Named {
        /// The removed elements.
        removed: &'a [u8],
        /// The added or changed elements.
        added: &'a [u8],
    },
    /// The [`StreamChanges`] of a stream.
    Stream(&'a [u8]),
    /// Writes bytes at an offset of a chunked string.
    Overwrite(usize, &'a [u8]),
    /// Pads a chunked string with zeros up to this length, and leaves a gap in its chunks.
    Extend(usize),
}

impl<'a> CollectionEdit<'a> {
    /// Appends the encoded edit.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match *self {
            CollectionEdit::End { end, removed, added } => {
                out.push(TAG_END);
                put_varint(out, 2 * removed as u64 + u64::from(end == ListEnd::Right));
                put_bytes(out, added);
            }
            CollectionEdit::SetIndex(index, element) => {
                out.push(TAG_SET_INDEX);
                put_varint(out, index as u64);
                put_bytes(out, element);
            }
            CollectionEdit::Trim(start, stop) => {
                out.push(TAG_TRIM);
                [start, stop].into_iter().for_each(|index| put_varint(out, (index << 1 ^ index >> 63) as u64));
            }
            CollectionEdit::Remove(gaps) => {
                out.push(TAG_REMOVE);
                put_bytes(out, gaps);
            }
            CollectionEdit::Insert(index, element) => {
                out.push(TAG_INSERT);
                put_varint(out, index as u64);
                put_bytes(out, element);
            }
            CollectionEdit::Named { removed, added } => {
                out.push(TAG_NAMED);
                put_bytes(out, removed);
                put_bytes(out, added);
            }
            CollectionEdit::Overwrite(offset, bytes) => {
                out.push(TAG_OVERWRITE);
                put_varint(out, offset as u64);
                put_bytes(out, bytes);
            }
            CollectionEdit::Extend(len) => {
                out.push(TAG_EXTEND);
                put_varint(out, len as u64);
            }
            CollectionEdit::Stream(changes) => {
                out.push(TAG_STREAM);
                put_bytes(out, changes);
            }
        }
    }

    /// Reads the next edit.
    ///
    /// # Errors
    /// Fails if the bytes are not a valid edit.
    pub fn decode(reader: &mut Reader<'a>) -> Result<Self, Unreadable> {
        let size = |number: u64| usize::try_from(number).map_err(|_| Unreadable);
        Ok(match reader.u8()? {
            TAG_END => {
                let number = reader.varint()?;
                let end = if number % 2 == 1 { ListEnd::Right } else { ListEnd::Left };
                CollectionEdit::End { end, removed: size(number / 2)?, added: reader.prefixed()? }
            }
            TAG_SET_INDEX => CollectionEdit::SetIndex(size(reader.varint()?)?, reader.prefixed()?),
            TAG_TRIM => {
                let mut index = || reader.varint().map(|number| (number >> 1) as i64 ^ -((number & 1) as i64));
                CollectionEdit::Trim(index()?, index()?)
            }
            TAG_REMOVE => CollectionEdit::Remove(reader.prefixed()?),
            TAG_INSERT => CollectionEdit::Insert(size(reader.varint()?)?, reader.prefixed()?),
            TAG_NAMED => CollectionEdit::Named { removed: reader.prefixed()?, added: reader.prefixed()? },
            TAG_OVERWRITE => CollectionEdit::Overwrite(size(reader.varint()?)?, reader.prefixed()?),
            TAG_EXTEND => CollectionEdit::Extend(size(reader.varint()?)?),
            TAG_STREAM => CollectionEdit::Stream(reader.prefixed()?),
            _ => return Err(Unreadable),
        })
    }

    /// Applies the edit to `value` and returns the result. `value` is an inline collection, or a part of a collection
    /// that is preceded by `before` elements.
    ///
    /// # Errors
    /// Fails if the edit does not match the value.
    pub fn apply(&self, kind: ValueKind, value: &[u8], before: usize) -> Result<Vec<u8>, Unreadable> {
        let mut out = Vec::with_capacity(value.len());
        match (*self, kind) {
            (CollectionEdit::End { end, removed, added }, ValueKind::List) => {
                let (list, added) = (List::read(value)?, List::read(added)?);
                match end {
                    ListEnd::Left => concat(&[added, list.split_at(removed)?.1], &mut out),
                    ListEnd::Right => {
                        concat(&[list.split_at(list.count().saturating_sub(removed))?.0, added], &mut out)
                    }
                }
            }
            (CollectionEdit::SetIndex(index, element), ValueKind::List) => {
                let (list, element) = (List::read(value)?, List::read(element)?);
                let index = index.checked_sub(before).filter(|index| *index < list.count()).ok_or(Unreadable)?;
                let (front, rest) = list.split_at(index)?;
                concat(&[front, element, rest.split_at(1)?.1], &mut out);
            }
            (CollectionEdit::Trim(start, stop), ValueKind::List) => {
                let list = List::read(value)?;
                concat(&[list.slice(list.index_range(start, stop))?], &mut out);
            }
            (CollectionEdit::Remove(gaps), ValueKind::List) => {
                remove_at(List::read(value)?, (&removed_indexes(gaps)?, before), &mut out)?
            }
            (CollectionEdit::Insert(index, element), ValueKind::List) => {
                let list = List::read(value)?;
                let index = index.checked_sub(before).filter(|index| *index <= list.count()).ok_or(Unreadable)?;
                let (front, back) = list.split_at(index)?;
                insert(front, element, back, &mut out);
            }
            (CollectionEdit::Named { removed, added }, ValueKind::Set) => {
                apply_named::<SetCodec>(value, (removed, added), &mut out)?
            }
            (CollectionEdit::Named { removed, added }, ValueKind::Hash) => {
                apply_named::<HashCodec>(value, (removed, added), &mut out)?
            }
            (CollectionEdit::Named { removed, added }, ValueKind::SortedSet) => {
                let (removed, added) = (scored(removed)?, scored(added)?);
                let named: ElementSet<'_> =
                    removed.iter().chain(&added).map(|(_, name)| Element::named(name)).collect();
                let mut elements = scored(value)?;
                elements.retain(|(_, name)| named.index_of(name).is_none());
                elements.extend(added);
                elements.sort_by(|one, another| sorted::order(*one, *another));
                sorted::encode(&elements, &mut out);
            }
            (CollectionEdit::Stream(changes), ValueKind::Stream) => {
                StreamChanges::read(changes)?.apply(&Stream::read(value)?, &mut out)?
            }
            _ => return Err(Unreadable),
        }
        Ok(out)
    }

    /// Returns the names of the affected elements, if the collection's elements have names.
    ///
    /// # Errors
    /// Fails if the elements cannot be decoded.
    pub fn names(&self, kind: ValueKind) -> Result<Vec<&'a [u8]>, Unreadable> {
        let CollectionEdit::Named { removed, added } = *self else { return Ok(Vec::new()) };
        let mut names = Vec::new();
        for value in [removed, added] {
            match kind {
                ValueKind::Set => names.extend(elements::<SetCodec>(value)?.iter().map(|element| element.name)),
                ValueKind::Hash => names.extend(elements::<HashCodec>(value)?.iter().map(|element| element.name)),
                ValueKind::SortedSet => names.extend(scored(value)?.iter().map(|(_, name)| *name)),
                ValueKind::String
                | ValueKind::ChunkedString
                | ValueKind::Json
                | ValueKind::List
                | ValueKind::Stream => {
                    return Err(Unreadable);
                }
            }
        }
        Ok(names)
    }
}

/// Appends the edit that removes the list elements at `indexes`, which must be ascending.
pub fn put_removal(indexes: &[usize], out: &mut Vec<u8>) {
    let (mut gaps, mut next) = (Vec::new(), 0);
    for index in indexes {
        put_varint(&mut gaps, (index - next) as u64);
        next = index + 1;
    }
    CollectionEdit::Remove(&gaps).encode(out);
}

/// Returns the ascending indexes of a [`CollectionEdit::Remove`].
///
/// # Errors
/// Fails if they cannot be decoded.
pub fn removed_indexes(gaps: &[u8]) -> Result<Vec<usize>, Unreadable> {
    let (mut reader, mut indexes, mut next) = (Reader::new(gaps), Vec::new(), 0_usize);
    while !reader.is_empty() {
        let gap = usize::try_from(reader.varint()?).map_err(|_| Unreadable)?;
        next = next.checked_add(gap).and_then(|index| index.checked_add(1)).ok_or(Unreadable)?;
        indexes.push(next - 1);
    }
    Ok(indexes)
}

/// Appends the edit that turns `before` into `after`, two parts of a list that both lie at `end`.
///
/// # Errors
/// Fails if either cannot be decoded.
pub fn diff_end(end: ListEnd, (before, after): (&[u8], &[u8]), out: &mut Vec<u8>) -> Result<(), Unreadable> {
    let all = |value| List::read(value)?.elements().collect::<Result<Vec<_>, _>>();
    let (old, new): (Vec<&[u8]>, Vec<&[u8]>) = (all(before)?, all(after)?);
    // The common inner elements are unchanged.
    let same = match end {
        ListEnd::Left => old.iter().rev().zip(new.iter().rev()).take_while(|(old, new)| old == new).count(),
        ListEnd::Right => old.iter().zip(&new).take_while(|(old, new)| old == new).count(),
    };
    let added = match end {
        ListEnd::Left => &new[..new.len() - same],
        ListEnd::Right => &new[same..],
    };
    let mut list = Vec::new();
    push(List::default(), ListEnd::Right, added.iter().copied(), &mut list);
    CollectionEdit::End { end, removed: old.len() - same, added: &list }.encode(out);
    Ok(())
}

/// Appends the edits that turn `before` into `after`, two equally long parts of a list that start at the index `first`.
///
/// # Errors
/// Fails if either cannot be decoded.
pub fn diff_indexes(first: usize, (before, after): (&[u8], &[u8]), out: &mut Vec<u8>) -> Result<(), Unreadable> {
    let mut old = List::read(before)?.elements();
    for (index, new) in (first..).zip(List::read(after)?.elements()) {
        let (old, new) = (old.next().transpose()?, new?);
        if old != Some(new) {
            let mut element = Vec::new();
            push(List::default(), ListEnd::Right, std::iter::once(new), &mut element);
            CollectionEdit::SetIndex(index, &element).encode(out);
        }
    }
    Ok(())
}

/// Appends the edit that turns `before` into `after`, which are sets, hashes or sorted sets.
///
/// # Errors
/// Fails if either cannot be decoded.
pub fn diff_named(kind: ValueKind, (before, after): (&[u8], &[u8]), out: &mut Vec<u8>) -> Result<(), Unreadable> {
    let (mut removed, mut added) = (Vec::new(), Vec::new());
    match kind {
        ValueKind::Set => diff_map::<SetCodec>((before, after), (&mut removed, &mut added))?,
        ValueKind::Hash => diff_map::<HashCodec>((before, after), (&mut removed, &mut added))?,
        ValueKind::SortedSet => {
            let (old, new) = (scored(before)?, scored(after)?);
            let names =
                |elements: &[Scored<'_>]| -> Vec<Vec<u8>> { elements.iter().map(|one| one.1.to_vec()).collect() };
            let (old_names, new_names) = (names(&old), names(&new));
            let (known, left) = (element_set(&old_names), element_set(&new_names));
            let removed_elements: Vec<_> =
                old.iter().copied().filter(|(_, name)| left.index_of(name).is_none()).collect();
            let is_old = |one: &Scored<'_>| known.index_of(one.1).and_then(|index| old.get(index)) == Some(one);
            let added_elements: Vec<_> = new.iter().copied().filter(|one| !is_old(one)).collect();
            sorted::encode(&removed_elements, &mut removed);
            sorted::encode(&added_elements, &mut added);
        }
        ValueKind::String | ValueKind::ChunkedString | ValueKind::Json | ValueKind::List | ValueKind::Stream => {
            return Err(Unreadable);
        }
    }
    CollectionEdit::Named { removed: &removed, added: &added }.encode(out);
    Ok(())
}

fn element_set(names: &[Vec<u8>]) -> ElementSet<'_> {
    ElementSet::from_names(names.iter().map(|name| &name[..]))
}

fn elements<F: ElementCodec>(value: &[u8]) -> Result<Vec<Element<'_>>, Unreadable> {
    MapView::<F>::decode_or_empty(Some(value))?.elements().collect()
}

fn scored(value: &[u8]) -> Result<Vec<Scored<'_>>, Unreadable> {
    SortedSet::read(value)?.elements().map(|element| element.map(|element| (element.score, element.member))).collect()
}

fn apply_named<F: ElementCodec>(
    value: &[u8],
    (removed, added): (&[u8], &[u8]),
    out: &mut Vec<u8>,
) -> Result<(), Unreadable> {
    let (removed, added): (ElementSet<'_>, ElementSet<'_>) =
        (elements::<F>(removed)?.into_iter().collect(), elements::<F>(added)?.into_iter().collect());
    let mut rest = Vec::with_capacity(value.len());
    MapView::<F>::decode_or_empty(Some(value))?.remove_all(&removed, &mut rest)?;
    MapView::<F>::decode_or_empty(Some(&rest))?.insert_all(&added, out)?;
    Ok(())
}

fn diff_map<F: ElementCodec>(
    (before, after): (&[u8], &[u8]),
    (removed, added): (&mut Vec<u8>, &mut Vec<u8>),
) -> Result<(), Unreadable> {
    let (old, new): (ElementSet<'_>, ElementSet<'_>) =
        (elements::<F>(before)?.into_iter().collect(), elements::<F>(after)?.into_iter().collect());
    let removed_elements = old.elements().iter().filter(|element| new.index_of(element.name).is_none());
    let removed_elements: Vec<_> = removed_elements.map(|element| Element::named(element.name)).collect();
    let is_old = |element: &Element<'_>| {
        old.index_of(element.name).and_then(|index| old.elements().get(index)).is_some_and(|old| old == element)
    };
    let added_elements: Vec<_> = new.elements().iter().copied().filter(|element| !is_old(element)).collect();
    MapView::<F>::put_all(removed, &removed_elements);
    MapView::<F>::put_all(added, &added_elements);
    Ok(())
}

#[cfg(test)]
mod tests {
    use annulus_base::codec::{Reader, any_bytes};
    use annulus_base::types::ValueKind;
    use proptest::collection::vec;
    use proptest::prelude::{ProptestConfig, Strategy, any, prop_assert, prop_assert_eq, proptest};

    use super::{CollectionEdit, diff_end, diff_indexes, diff_named, put_removal};
    use crate::collection::list::{List, ListEnd, push};
    use crate::collection::{Element, Hash, Set, sorted};

    fn list(elements: &[u8]) -> Vec<u8> {
        let mut value = Vec::new();
        push(List::default(), ListEnd::Right, elements.iter().map(std::slice::from_ref), &mut value);
        value
    }

    fn applied(kind: ValueKind, bytes: &[u8], value: &[u8], before: usize) -> Vec<u8> {
        let (mut reader, mut value) = (Reader::new(bytes), value.to_vec());
        while !reader.is_empty() {
            value =
                CollectionEdit::decode(&mut reader).and_then(|edit| edit.apply(kind, &value, before)).expect("it fits");
        }
        value
    }

    /// Uses few distinct names, so that they collide.
    fn named(kind: ValueKind) -> impl Strategy<Value = Vec<u8>> {
        vec((0..12_u8, 0..3_u8), 0..12).prop_map(move |mut pairs| {
            pairs.sort_unstable();
            pairs.dedup_by_key(|pair| pair.0);
            let mut value = Vec::new();
            let element = |(name, value): &'static (u8, u8)| (std::slice::from_ref(name), std::slice::from_ref(value));
            let pairs: &'static [(u8, u8)] = pairs.leak();
            match kind {
                ValueKind::SortedSet => {
                    let mut scored: Vec<_> = pairs.iter().map(|pair| (f64::from(pair.1), element(pair).0)).collect();
                    scored.sort_by(|one, other| sorted::order(*one, *other));
                    sorted::encode(&scored, &mut value);
                }
                ValueKind::Set => Set::put_all(
                    &mut value,
                    &pairs.iter().map(|pair| Element::named(element(pair).0)).collect::<Vec<_>>(),
                ),
                _ => {
                    let field = |pair| Element { value: element(pair).1, ..Element::named(element(pair).0) };
                    Hash::put_all(&mut value, &pairs.iter().map(field).collect::<Vec<_>>());
                }
            }
            value
        })
    }

    /// Returns the names in sorted order, independent of insertion order.
    fn contents(kind: ValueKind, value: &[u8]) -> Vec<Vec<u8>> {
        let edit = CollectionEdit::Named { removed: &[0], added: value };
        let mut names: Vec<_> = edit.names(kind).expect("readable").into_iter().map(<[u8]>::to_vec).collect();
        names.sort_unstable();
        names
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(300))]

        #[test]
        fn an_end_is_what_it_was_made(front in vec(0..3_u8, 0..6), old in vec(0..3_u8, 0..6), new in vec(0..3_u8, 0..6)) {
            // The replica that applies the edit may see more of the list.
            for end in [ListEnd::Left, ListEnd::Right] {
                let whole = |part: &[u8]| match end {
                    ListEnd::Left => list(&[part, &front].concat()),
                    ListEnd::Right => list(&[&front, part].concat()),
                };
                let mut bytes = Vec::new();
                diff_end(end, (&list(&old), &list(&new)), &mut bytes).expect("lists");
                prop_assert_eq!(applied(ValueKind::List, &bytes, &whole(&old), 0), whole(&new));
            }
        }

        #[test]
        fn places_are_what_they_were_made(old in vec(any::<u8>(), 1..6), new in vec(any::<u8>(), 6), first in 0..4_usize) {
            let (new, mut bytes) = (&new[..old.len()], Vec::new());
            diff_indexes(first, (&list(&old), &list(new)), &mut bytes).expect("lists");
            prop_assert_eq!(applied(ValueKind::List, &bytes, &list(&old), first), list(new));
        }

        #[test]
        fn named_elements_are_what_they_were_made(
            sets in (named(ValueKind::Set), named(ValueKind::Set)),
            hashes in (named(ValueKind::Hash), named(ValueKind::Hash)),
            scored in (named(ValueKind::SortedSet), named(ValueKind::SortedSet)),
        ) {
            for (kind, (old, new)) in [(ValueKind::Set, sets), (ValueKind::Hash, hashes), (ValueKind::SortedSet, scored)] {
                let mut bytes = Vec::new();
                diff_named(kind, (&old, &new), &mut bytes).expect("collections");
                let made = applied(kind, &bytes, &old, 0);
                prop_assert_eq!(contents(kind, &made), contents(kind, &new));
                let mut nothing = Vec::new();
                diff_named(kind, (&made, &new), &mut nothing).expect("collections");
                let rest = CollectionEdit::decode(&mut Reader::new(&nothing)).expect("an edit");
                prop_assert!(rest.names(kind).expect("readable").is_empty(), "values and scores too");
            }
        }
    }

    #[test]
    fn trim_uses_command_style_indexes() {
        let mut bytes = Vec::new();
        CollectionEdit::Trim(-3, -2).encode(&mut bytes);
        assert_eq!(applied(ValueKind::List, &bytes, &list(b"abcd"), 0), list(b"bc"));
    }

    #[test]
    fn removal_and_insertion_have_a_stable_encoding() {
        let mut bytes = Vec::new();
        put_removal(&[0, 2, 3], &mut bytes);
        CollectionEdit::Insert(2, b"x").encode(&mut bytes);
        assert_eq!(bytes, b"\x05\x03\x00\x01\x00\x06\x02\x01x");
        assert_eq!(applied(ValueKind::List, &bytes, &list(b"abcde"), 0), list(b"bex"));
        for beyond in [CollectionEdit::Remove(&[2]), CollectionEdit::Insert(3, b"x")] {
            assert!(beyond.apply(ValueKind::List, &list(b"ab"), 0).is_err(), "{beyond:?}");
        }
    }

    #[test]
    fn any_bytes_are_read_without_a_panic() {
        let mut bytes = Vec::new();
        diff_end(ListEnd::Left, (&list(b"ab"), &list(b"xb")), &mut bytes).expect("lists");
        CollectionEdit::SetIndex(1, &list(b"y")).encode(&mut bytes);
        CollectionEdit::Trim(0, 4).encode(&mut bytes);
        put_removal(&[0, 2], &mut bytes);
        CollectionEdit::Insert(1, b"z").encode(&mut bytes);
        diff_named(ValueKind::Set, (&[0], &[0]), &mut bytes).expect("sets");
        any_bytes::check(vec![bytes], |bytes| {
            let mut reader = Reader::new(bytes);
            while let Ok(edit) = CollectionEdit::decode(&mut reader) {
                for kind in ValueKind::ALL {
                    let _ = (edit.apply(kind, bytes, 0), edit.names(kind));
                }
            }
        });
    }
}
