//! What has become of a long collection, for those who have it as it was: which elements went, and which came.
//!
//! It is about elements, never about where they lie: each replica may have cut the collection in its own way.
//!
//! ```text
//! 0   an end: varint 2 * how many went there + 1 if it is the right one | list of those that came, prefixed
//! 1   a place: varint | list of the element that is there now, prefixed
//! 2   what is left: zigzag varints, the first place and the last, as commands count them
//! 3   names: collection of the elements that went, prefixed | collection of those that came or changed, prefixed
//! 4   a stream: its changes, prefixed
//! ```

use crate::codec::{Reader, put_bytes, put_varint};
use crate::collection::list::{End, List, join, push};
use crate::collection::sorted::{self, Scored, SortedSet};
use crate::collection::stream::{Changes, Stream};
use crate::collection::{Element, Fields, Form, Members, Named, Unreadable, Wanted};
use crate::types::Kind;

const OF_END: u8 = 0;
const OF_PLACE: u8 = 1;
const KEPT: u8 = 2;
const NAMED: u8 = 3;
const OF_STREAM: u8 = 4;

/// One change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Edit<'a> {
    /// At an end of a list so many went, and then those of a list came.
    End {
        /// Which.
        end: End,
        /// How many went.
        gone: usize,
        /// Those that came.
        come: &'a [u8],
    },
    /// In a list the element at a place is that of a list now.
    Place(usize, &'a [u8]),
    /// Of a list only the elements between two places are left.
    Kept(i64, i64),
    /// Elements of a collection that knows them by their names.
    Named {
        /// Those that went.
        gone: &'a [u8],
        /// Those that came, or changed.
        come: &'a [u8],
    },
    /// The [`Changes`] of a stream.
    Stream(&'a [u8]),
}

impl<'a> Edit<'a> {
    /// Appends the change.
    pub fn put(&self, out: &mut Vec<u8>) {
        match *self {
            Edit::End { end, gone, come } => {
                out.push(OF_END);
                put_varint(out, 2 * gone as u64 + u64::from(end == End::Right));
                put_bytes(out, come);
            }
            Edit::Place(place, element) => {
                out.push(OF_PLACE);
                put_varint(out, place as u64);
                put_bytes(out, element);
            }
            Edit::Kept(start, stop) => {
                out.push(KEPT);
                [start, stop].into_iter().for_each(|place| put_varint(out, (place << 1 ^ place >> 63) as u64));
            }
            Edit::Named { gone, come } => {
                out.push(NAMED);
                put_bytes(out, gone);
                put_bytes(out, come);
            }
            Edit::Stream(changes) => {
                out.push(OF_STREAM);
                put_bytes(out, changes);
            }
        }
    }

    /// The next change.
    ///
    /// # Errors
    /// There is none of this form.
    pub fn take(reader: &mut Reader<'a>) -> Result<Self, Unreadable> {
        let size = |number: u64| usize::try_from(number).map_err(|_| Unreadable);
        Ok(match reader.u8()? {
            OF_END => {
                let number = reader.varint()?;
                let end = if number % 2 == 1 { End::Right } else { End::Left };
                Edit::End { end, gone: size(number / 2)?, come: reader.prefixed()? }
            }
            OF_PLACE => Edit::Place(size(reader.varint()?)?, reader.prefixed()?),
            KEPT => {
                let mut place = || reader.varint().map(|number| (number >> 1) as i64 ^ -((number & 1) as i64));
                Edit::Kept(place()?, place()?)
            }
            NAMED => Edit::Named { gone: reader.prefixed()?, come: reader.prefixed()? },
            OF_STREAM => Edit::Stream(reader.prefixed()?),
            _ => return Err(Unreadable),
        })
    }

    /// What the change makes of `value`, a collection of the short form or a part of one, before which `before` elements lie.
    ///
    /// # Errors
    /// It does not fit.
    pub fn apply(&self, kind: Kind, value: &[u8], before: usize) -> Result<Vec<u8>, Unreadable> {
        let mut out = Vec::with_capacity(value.len());
        match (*self, kind) {
            (Edit::End { end, gone, come }, Kind::List) => {
                let (list, come) = (List::read(value)?, List::read(come)?);
                match end {
                    End::Left => join(&[come, list.split_at(gone)?.1], &mut out),
                    End::Right => join(&[list.split_at(list.count().saturating_sub(gone))?.0, come], &mut out),
                }
            }
            (Edit::Place(place, element), Kind::List) => {
                let (list, element) = (List::read(value)?, List::read(element)?);
                let place = place.checked_sub(before).filter(|place| *place < list.count()).ok_or(Unreadable)?;
                let (front, rest) = list.split_at(place)?;
                join(&[front, element, rest.split_at(1)?.1], &mut out);
            }
            (Edit::Kept(start, stop), Kind::List) => {
                let list = List::read(value)?;
                join(&[list.part(list.places(start, stop))?], &mut out);
            }
            (Edit::Named { gone, come }, Kind::Set) => amend::<Members>(value, (gone, come), &mut out)?,
            (Edit::Named { gone, come }, Kind::Hash) => amend::<Fields>(value, (gone, come), &mut out)?,
            (Edit::Named { gone, come }, Kind::SortedSet) => {
                let (gone, come) = (scored(gone)?, scored(come)?);
                let named: Wanted<'_> = gone.iter().chain(&come).map(|(_, name)| Element::named(name)).collect();
                let mut elements = scored(value)?;
                elements.retain(|(_, name)| named.place(name).is_none());
                elements.extend(come);
                elements.sort_by(|one, another| sorted::order(*one, *another));
                sorted::encode(&elements, &mut out);
            }
            (Edit::Stream(changes), Kind::Stream) => Changes::read(changes)?.apply(&Stream::read(value)?, &mut out)?,
            _ => return Err(Unreadable),
        }
        Ok(out)
    }

    /// The names of the elements that it is about, if those have names.
    ///
    /// # Errors
    /// They cannot be read.
    pub fn names(&self, kind: Kind) -> Result<Vec<&'a [u8]>, Unreadable> {
        let Edit::Named { gone, come } = *self else { return Ok(Vec::new()) };
        let mut names = Vec::new();
        for value in [gone, come] {
            match kind {
                Kind::Set => names.extend(elements::<Members>(value)?.iter().map(|element| element.name)),
                Kind::Hash => names.extend(elements::<Fields>(value)?.iter().map(|element| element.name)),
                Kind::SortedSet => names.extend(scored(value)?.iter().map(|(_, name)| *name)),
                _ => return Err(Unreadable),
            }
        }
        Ok(names)
    }
}

/// Appends what makes `after` of `before`, both of which begin at `end` of a list.
///
/// # Errors
/// One of them cannot be read.
pub fn put_end(end: End, (before, after): (&[u8], &[u8]), out: &mut Vec<u8>) -> Result<(), Unreadable> {
    let all = |value| List::read(value)?.elements().collect::<Result<Vec<_>, _>>();
    let (old, new): (Vec<&[u8]>, Vec<&[u8]>) = (all(before)?, all(after)?);
    // What lies further inside stays.
    let same = match end {
        End::Left => old.iter().rev().zip(new.iter().rev()).take_while(|(old, new)| old == new).count(),
        End::Right => old.iter().zip(&new).take_while(|(old, new)| old == new).count(),
    };
    let come = match end {
        End::Left => &new[..new.len() - same],
        End::Right => &new[same..],
    };
    let mut list = Vec::new();
    push(List::default(), End::Right, come.iter().copied(), &mut list);
    Edit::End { end, gone: old.len() - same, come: &list }.put(out);
    Ok(())
}

/// Appends what makes `after` of `before`, which has as many elements of a list, from the place `first` on.
///
/// # Errors
/// One of them cannot be read.
pub fn put_places(first: usize, (before, after): (&[u8], &[u8]), out: &mut Vec<u8>) -> Result<(), Unreadable> {
    let mut old = List::read(before)?.elements();
    for (place, new) in (first..).zip(List::read(after)?.elements()) {
        let (old, new) = (old.next().transpose()?, new?);
        if old != Some(new) {
            let mut element = Vec::new();
            push(List::default(), End::Right, std::iter::once(new), &mut element);
            Edit::Place(place, &element).put(out);
        }
    }
    Ok(())
}

/// Appends what makes `after` of `before`, which have elements with names.
///
/// # Errors
/// One of them cannot be read.
pub fn put_named(kind: Kind, (before, after): (&[u8], &[u8]), out: &mut Vec<u8>) -> Result<(), Unreadable> {
    let (mut gone, mut come) = (Vec::new(), Vec::new());
    match kind {
        Kind::Set => difference::<Members>((before, after), (&mut gone, &mut come))?,
        Kind::Hash => difference::<Fields>((before, after), (&mut gone, &mut come))?,
        Kind::SortedSet => {
            let (old, new) = (scored(before)?, scored(after)?);
            let names =
                |elements: &[Scored<'_>]| -> Vec<Vec<u8>> { elements.iter().map(|one| one.1.to_vec()).collect() };
            let (old_names, new_names) = (names(&old), names(&new));
            let (known, left) = (wanted(&old_names), wanted(&new_names));
            let went: Vec<_> = old.iter().copied().filter(|(_, name)| left.place(name).is_none()).collect();
            let is_old = |one: &Scored<'_>| known.place(one.1).and_then(|place| old.get(place)) == Some(one);
            let came: Vec<_> = new.iter().copied().filter(|one| !is_old(one)).collect();
            sorted::encode(&went, &mut gone);
            sorted::encode(&came, &mut come);
        }
        _ => return Err(Unreadable),
    }
    Edit::Named { gone: &gone, come: &come }.put(out);
    Ok(())
}

fn wanted(names: &[Vec<u8>]) -> Wanted<'_> {
    Wanted::names(names.iter().map(|name| &name[..]))
}

fn elements<F: Form>(value: &[u8]) -> Result<Vec<Element<'_>>, Unreadable> {
    Named::<F>::of(Some(value))?.elements().collect()
}

fn scored(value: &[u8]) -> Result<Vec<Scored<'_>>, Unreadable> {
    SortedSet::read(value)?.elements().map(|element| element.map(|element| (element.score, element.member))).collect()
}

fn amend<F: Form>(value: &[u8], (gone, come): (&[u8], &[u8]), out: &mut Vec<u8>) -> Result<(), Unreadable> {
    let (gone, come): (Wanted<'_>, Wanted<'_>) =
        (elements::<F>(gone)?.into_iter().collect(), elements::<F>(come)?.into_iter().collect());
    let mut rest = Vec::with_capacity(value.len());
    Named::<F>::of(Some(value))?.without(&gone, &mut rest)?;
    Named::<F>::of(Some(&rest))?.with(&come, out)?;
    Ok(())
}

fn difference<F: Form>(
    (before, after): (&[u8], &[u8]),
    (gone, come): (&mut Vec<u8>, &mut Vec<u8>),
) -> Result<(), Unreadable> {
    let (old, new): (Wanted<'_>, Wanted<'_>) =
        (elements::<F>(before)?.into_iter().collect(), elements::<F>(after)?.into_iter().collect());
    let went = old.elements().iter().filter(|element| new.place(element.name).is_none());
    let went: Vec<_> = went.map(|element| Element::named(element.name)).collect();
    let is_old = |element: &Element<'_>| {
        old.place(element.name).and_then(|place| old.elements().get(place)).is_some_and(|old| old == element)
    };
    let came: Vec<_> = new.elements().iter().copied().filter(|element| !is_old(element)).collect();
    Named::<F>::put_all(gone, &went);
    Named::<F>::put_all(come, &came);
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::{ProptestConfig, Strategy, any, prop_assert, prop_assert_eq, proptest};

    use super::{Edit, put_end, put_named, put_places};
    use crate::codec::{Reader, any_bytes};
    use crate::collection::list::{End, List, push};
    use crate::collection::{Element, Hash, Set, sorted};
    use crate::types::Kind;

    fn list(elements: &[u8]) -> Vec<u8> {
        let mut value = Vec::new();
        push(List::default(), End::Right, elements.iter().map(std::slice::from_ref), &mut value);
        value
    }

    fn applied(kind: Kind, bytes: &[u8], value: &[u8], before: usize) -> Vec<u8> {
        let (mut reader, mut value) = (Reader::new(bytes), value.to_vec());
        while !reader.is_empty() {
            value = Edit::take(&mut reader).and_then(|edit| edit.apply(kind, &value, before)).expect("it fits");
        }
        value
    }

    /// Few names, so that they meet.
    fn named(kind: Kind) -> impl Strategy<Value = Vec<u8>> {
        vec((0..12_u8, 0..3_u8), 0..12).prop_map(move |mut pairs| {
            pairs.sort_unstable();
            pairs.dedup_by_key(|pair| pair.0);
            let mut value = Vec::new();
            let element = |(name, value): &'static (u8, u8)| (std::slice::from_ref(name), std::slice::from_ref(value));
            let pairs: &'static [(u8, u8)] = pairs.leak();
            match kind {
                Kind::SortedSet => {
                    let mut scored: Vec<_> = pairs.iter().map(|pair| (f64::from(pair.1), element(pair).0)).collect();
                    scored.sort_by(|one, other| sorted::order(*one, *other));
                    sorted::encode(&scored, &mut value);
                }
                Kind::Set => Set::put_all(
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

    /// In an order that does not depend on who came when.
    fn contents(kind: Kind, value: &[u8]) -> Vec<Vec<u8>> {
        let edit = Edit::Named { gone: &[0], come: value };
        let mut names: Vec<_> = edit.names(kind).expect("readable").into_iter().map(<[u8]>::to_vec).collect();
        names.sort_unstable();
        names
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(300))]

        #[test]
        fn an_end_is_what_it_was_made(front in vec(0..3_u8, 0..6), old in vec(0..3_u8, 0..6), new in vec(0..3_u8, 0..6)) {
            // Whoever applies it may see more of the list.
            for end in [End::Left, End::Right] {
                let whole = |part: &[u8]| match end {
                    End::Left => list(&[part, &front].concat()),
                    End::Right => list(&[&front, part].concat()),
                };
                let mut bytes = Vec::new();
                put_end(end, (&list(&old), &list(&new)), &mut bytes).expect("lists");
                prop_assert_eq!(applied(Kind::List, &bytes, &whole(&old), 0), whole(&new));
            }
        }

        #[test]
        fn places_are_what_they_were_made(old in vec(any::<u8>(), 1..6), new in vec(any::<u8>(), 6), first in 0..4_usize) {
            let (new, mut bytes) = (&new[..old.len()], Vec::new());
            put_places(first, (&list(&old), &list(new)), &mut bytes).expect("lists");
            prop_assert_eq!(applied(Kind::List, &bytes, &list(&old), first), list(new));
        }

        #[test]
        fn named_elements_are_what_they_were_made(
            sets in (named(Kind::Set), named(Kind::Set)),
            hashes in (named(Kind::Hash), named(Kind::Hash)),
            scored in (named(Kind::SortedSet), named(Kind::SortedSet)),
        ) {
            for (kind, (old, new)) in [(Kind::Set, sets), (Kind::Hash, hashes), (Kind::SortedSet, scored)] {
                let mut bytes = Vec::new();
                put_named(kind, (&old, &new), &mut bytes).expect("collections");
                let made = applied(kind, &bytes, &old, 0);
                prop_assert_eq!(contents(kind, &made), contents(kind, &new));
                let mut nothing = Vec::new();
                put_named(kind, (&made, &new), &mut nothing).expect("collections");
                let rest = Edit::take(&mut Reader::new(&nothing)).expect("an edit");
                prop_assert!(rest.names(kind).expect("readable").is_empty(), "values and scores too");
            }
        }
    }

    #[test]
    fn what_is_left_is_counted_as_commands_do() {
        let mut bytes = Vec::new();
        Edit::Kept(-3, -2).put(&mut bytes);
        assert_eq!(applied(Kind::List, &bytes, &list(b"abcd"), 0), list(b"bc"));
    }

    #[test]
    fn any_bytes_are_read_without_a_panic() {
        let mut bytes = Vec::new();
        put_end(End::Left, (&list(b"ab"), &list(b"xb")), &mut bytes).expect("lists");
        Edit::Place(1, &list(b"y")).put(&mut bytes);
        Edit::Kept(0, 4).put(&mut bytes);
        put_named(Kind::Set, (&[0], &[0]), &mut bytes).expect("sets");
        any_bytes::check(vec![bytes], |bytes| {
            let mut reader = Reader::new(bytes);
            while let Ok(edit) = Edit::take(&mut reader) {
                for kind in Kind::ALL {
                    let _ = (edit.apply(kind, bytes, 0), edit.names(kind));
                }
            }
        });
    }
}
