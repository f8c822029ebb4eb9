//! Adds, rescores and removes members of an inline sorted set. Unchanged elements are copied as bytes.

use std::cmp::Ordering;
use std::ops::Range;

use annulus_base::codec::put_varint;
use smallvec::SmallVec;

use crate::collection::sorted::{Scored, ScoredElement, SortedSet, order, put_element};
use crate::collection::{ElementSet, Unreadable};

/// An upper bound on the encoding overhead of an element or of the set's header.
const ENCODING_OVERHEAD: usize = 32;

/// The options of ZADD.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AddOptions {
    /// NX: only add new members.
    pub only_new: bool,
    /// XX: only update existing members.
    pub only_existing: bool,
    /// GT: update an existing member only if its score increases.
    pub only_greater: bool,
    /// LT: update an existing member only if its score decreases.
    pub only_less: bool,
    /// INCR: add to the existing score.
    pub increments: bool,
}

/// The result of an addition.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct AddOutcome {
    /// The number of new members.
    pub new: usize,
    /// The number of members whose score changed.
    pub changed: usize,
    /// The new score of the last member, unless the options skipped it.
    pub score: Option<f64>,
}

/// The reason why an addition failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddError {
    /// The sorted set cannot be decoded.
    Unreadable,
    /// An increment resulted in NaN.
    NotANumber,
}

impl From<Unreadable> for AddError {
    fn from(_: Unreadable) -> Self {
        AddError::Unreadable
    }
}

impl AddOptions {
    /// Returns the member's new score, or `None` if it is skipped.
    fn apply(self, known: Option<f64>, score: f64) -> Result<Option<f64>, AddError> {
        let Some(known) = known else { return Ok((!self.only_existing).then_some(score)) };
        if self.only_new {
            return Ok(None);
        }
        let score = if self.increments { known + score } else { score };
        if score.is_nan() {
            return Err(AddError::NotANumber);
        }
        let is_skipped = self.only_greater && score <= known || self.only_less && score >= known;
        Ok((!is_skipped).then_some(score))
    }
}

/// Applies the pairs in order and appends the resulting sorted set to `out`. Appends nothing if the set is unchanged.
///
/// # Errors
/// Fails if the set cannot be decoded or a score becomes NaN.
pub fn add<'a>(
    set: &SortedSet<'a>,
    pairs: &[Scored<'a>],
    options: AddOptions,
    out: &mut Vec<u8>,
) -> Result<AddOutcome, AddError> {
    let members = ElementSet::from_names(pairs.iter().map(|(_, member)| *member));
    let found = set.find(&members)?;
    let mut scores: SmallVec<Option<f64>, 4> = found.iter().map(|found| found.map(|element| element.score)).collect();
    let mut added = AddOutcome::default();
    for (score, member) in pairs {
        let Some(known) = members.index_of(member).and_then(|position| scores.get_mut(position)) else { continue };
        added.score = options.apply(*known, *score)?;
        let Some(score) = added.score else { continue };
        added.new += usize::from(known.is_none());
        added.changed += usize::from(known.is_some_and(|known| known != score));
        *known = Some(score);
    }
    if added.new + added.changed == 0 {
        return Ok(added);
    }
    let mut removed: SmallVec<Range<usize>, 4> = SmallVec::new();
    let mut new: SmallVec<Scored<'a>, 4> = SmallVec::new();
    for ((member, score), found) in members.elements().iter().zip(scores).zip(found) {
        let Some(score) = score.filter(|score| found.is_none_or(|element| element.score != *score)) else { continue };
        removed.extend(found.map(|element| element.start..element.end));
        new.push((score, member.name));
    }
    removed.sort_unstable_by_key(|range| range.start);
    new.sort_unstable_by(|one, another| order(*one, *another));
    rewrite(set, (&removed, removed.len()), &new, out)?;
    Ok(added)
}

/// Removes members and returns how many were present. Appends the remaining set to `out`, unless it is unchanged.
///
/// # Errors
/// Fails if the set cannot be decoded.
pub fn remove(set: &SortedSet<'_>, members: &ElementSet<'_>, out: &mut Vec<u8>) -> Result<usize, Unreadable> {
    let found = set.find(members)?;
    let mut removed: SmallVec<Range<usize>, 4> =
        found.iter().flatten().map(|element| element.start..element.end).collect();
    if !removed.is_empty() {
        removed.sort_unstable_by_key(|range| range.start);
        rewrite(set, (&removed, removed.len()), &[], out)?;
    }
    Ok(removed.len())
}

/// Removes the elements in a range of ranks, and appends the remaining set to `out`.
///
/// # Errors
/// Fails if the set cannot be decoded.
pub fn remove_ranks(set: &SortedSet<'_>, ranks: Range<usize>, out: &mut Vec<u8>) -> Result<(), Unreadable> {
    let Some(last) = ranks.len().checked_sub(1) else { return rewrite(set, (&[], 0), &[], out) };
    let mut elements = set.elements();
    let first = elements.nth(ranks.start).ok_or(Unreadable)??;
    let last = if last == 0 { first } else { elements.nth(last - 1).ok_or(Unreadable)?? };
    rewrite(set, (std::slice::from_ref(&(first.start..last.end)), ranks.len()), &[], out)
}

/// Appends the sorted set with one element inserted, or removed if the flag is `false`. Returns `false` and appends
/// nothing if that changes nothing.
///
/// # Errors
/// Fails if the set cannot be decoded.
pub(super) fn edit_one(
    set: &SortedSet<'_>,
    (scored, is_present): (Scored<'_>, bool),
    out: &mut Vec<u8>,
) -> Result<bool, Unreadable> {
    let mut position = set.elements.len()..set.elements.len();
    for element in set.elements() {
        let ScoredElement { member, score, start, end } = element?;
        match order((score, member), scored) {
            Ordering::Less => continue,
            Ordering::Equal => position = start..end,
            Ordering::Greater => position = start..start,
        }
        break;
    }
    if position.is_empty() != is_present {
        return Ok(false);
    }
    out.reserve(set.elements.len() + scored.1.len() + ENCODING_OVERHEAD);
    put_varint(out, 2 * if is_present { set.len() + 1 } else { set.len() - 1 } as u64);
    out.extend_from_slice(set.elements.get(..position.start).unwrap_or_default());
    if is_present {
        put_element(scored, out);
    }
    out.extend_from_slice(set.elements.get(position.end..).unwrap_or_default());
    Ok(true)
}

/// Appends the sorted set without the given byte ranges, which contain `count` elements, and with the `new` elements.
/// Both lists must be in order.
fn rewrite(
    set: &SortedSet<'_>,
    (removed, count): (&[Range<usize>], usize),
    new: &[Scored<'_>],
    out: &mut Vec<u8>,
) -> Result<(), Unreadable> {
    put_varint(out, 2 * (set.len() - count + new.len()) as u64);
    let mut copy = GapCopier { from: set.elements, done: 0, removed };
    let mut elements = set.elements();
    let mut next = None;
    for scored in new {
        let is_before = |element: &ScoredElement<'_>| order((element.score, element.member), *scored).is_lt();
        while next.as_ref().is_none_or(is_before) {
            match elements.next().transpose()? {
                Some(element) => next = Some(element),
                None => break,
            }
        }
        let position = next.filter(|element| !is_before(element)).map_or(set.elements.len(), |element| element.start);
        copy.up_to(position, out);
        put_element(*scored, out);
    }
    copy.up_to(set.elements.len(), out);
    Ok(())
}

/// Copies bytes, skipping the removed ranges.
struct GapCopier<'a> {
    from: &'a [u8],
    done: usize,
    removed: &'a [Range<usize>],
}

impl GapCopier<'_> {
    fn up_to(&mut self, end: usize, out: &mut Vec<u8>) {
        while let Some((first, rest)) = self.removed.split_first()
            && first.start < end
        {
            out.extend_from_slice(self.from.get(self.done..first.start).unwrap_or_default());
            (self.done, self.removed) = (first.end, rest);
        }
        out.extend_from_slice(self.from.get(self.done..end).unwrap_or_default());
        self.done = self.done.max(end);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{ProptestConfig, any, prop_assert_eq, proptest};

    use super::{AddError, AddOptions, add, remove, remove_ranks};
    use crate::collection::ElementSet;
    use crate::collection::sorted::tests::{Model, decoded, encoded, models};
    use crate::collection::sorted::{Scored, SortedSet};

    /// Checks an addition to the set {a: 1, b: 2}. `None` means that the set is unchanged.
    fn check(
        options: AddOptions,
        pairs: &[Scored<'_>],
        expected: Option<&[(&str, f64)]>,
        (new, changed): (usize, usize),
    ) {
        let value = encoded(&[(b"a".to_vec(), 1.0), (b"b".to_vec(), 2.0)].into());
        let set = SortedSet::read(&value).expect("a sorted set");
        let mut out = Vec::new();
        let added = add(&set, pairs, options, &mut out).expect("it can be done");
        assert_eq!((added.new, added.changed), (new, changed), "{options:?} {pairs:?}");
        let expected =
            expected.map(|pairs| pairs.iter().map(|(member, score)| (member.as_bytes().to_vec(), *score)).collect());
        assert_eq!((!out.is_empty()).then(|| decoded(&out)), expected, "{options:?} {pairs:?}");
    }

    #[test]
    fn add_options_select_members() {
        let options = AddOptions::default();
        check(options, &[(1.0, b"a")], None, (0, 0));
        check(options, &[(3.0, b"a"), (0.5, b"c")], Some(&[("a", 3.0), ("b", 2.0), ("c", 0.5)]), (1, 1));
        check(options, &[(3.0, b"c"), (4.0, b"c")], Some(&[("a", 1.0), ("b", 2.0), ("c", 4.0)]), (1, 1));
        check(
            AddOptions { only_new: true, ..options },
            &[(3.0, b"a"), (3.0, b"c")],
            Some(&[("a", 1.0), ("b", 2.0), ("c", 3.0)]),
            (1, 0),
        );
        check(
            AddOptions { only_existing: true, ..options },
            &[(3.0, b"a"), (3.0, b"c")],
            Some(&[("a", 3.0), ("b", 2.0)]),
            (0, 1),
        );
        check(
            AddOptions { only_greater: true, ..options },
            &[(0.0, b"a"), (3.0, b"b")],
            Some(&[("a", 1.0), ("b", 3.0)]),
            (0, 1),
        );
        check(
            AddOptions { only_less: true, ..options },
            &[(0.0, b"a"), (3.0, b"b")],
            Some(&[("a", 0.0), ("b", 2.0)]),
            (0, 1),
        );
        check(AddOptions { increments: true, ..options }, &[(2.5, b"a")], Some(&[("a", 3.5), ("b", 2.0)]), (0, 1));
        let value = encoded(&[(b"a".to_vec(), f64::INFINITY)].into());
        let set = SortedSet::read(&value).expect("a sorted set");
        let sum = add(&set, &[(f64::NEG_INFINITY, b"a")], AddOptions { increments: true, ..options }, &mut Vec::new());
        assert_eq!(sum, Err(AddError::NotANumber));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(512))]

        #[test]
        fn changes_agree_with_a_map(model in models(), pairs in models(), first in any::<usize>(), count in 0..9_usize) {
            let value = encoded(&model);
            let set = SortedSet::read(&value).expect("a sorted set");
            let scored: Vec<Scored<'_>> = pairs.iter().map(|(member, score)| (*score, &member[..])).collect();
            let mut out = Vec::new();
            let added = add(&set, &scored, AddOptions::default(), &mut out).expect("no sums");
            let mut expected = model.clone();
            expected.extend(pairs.clone());
            prop_assert_eq!(added.new, expected.len() - model.len());
            let after = if out.is_empty() { model.clone() } else { decoded(&out) };
            prop_assert_eq!(after, expected);

            out.clear();
            let members = ElementSet::from_names(pairs.keys().map(|member| &member[..]));
            let removed = remove(&set, &members, &mut out).expect("readable");
            let expected: Model = model.clone().into_iter().filter(|(member, _)| !pairs.contains_key(member)).collect();
            prop_assert_eq!(removed, model.len() - expected.len());
            prop_assert_eq!(if out.is_empty() { model.clone() } else { decoded(&out) }, expected);

            out.clear();
            let first = first % (model.len() + 1);
            let ranks = first..model.len().min(first + count);
            let gone = set.slice(ranks.clone()).expect("readable");
            remove_ranks(&set, ranks, &mut out).expect("readable");
            let mut left = decoded(&out);
            prop_assert_eq!(left.len() + gone.len(), model.len());
            left.extend(gone.iter().map(|element| (element.member.to_vec(), element.score)));
            prop_assert_eq!(left, model);
        }
    }
}
