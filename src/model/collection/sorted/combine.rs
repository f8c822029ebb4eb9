//! Union, intersection and difference of sorted sets and sets.

use crate::collection::sorted::{Scored, SortedSet, order};
use crate::collection::{ElementSet, Set, Unreadable};

/// The set operation to perform.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Combination {
    /// Members of any input.
    Union,
    /// Members of all inputs.
    Intersection,
    /// Members of only the first input, with its scores.
    Difference,
}

/// How the scores of one member are combined.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Aggregate {
    /// The sum. Opposite infinities give 0.
    #[default]
    Sum,
    /// The minimum.
    Min,
    /// The maximum.
    Max,
}

impl Aggregate {
    fn apply(self, known: f64, score: f64) -> f64 {
        match self {
            Aggregate::Sum => nan_to_zero(known + score),
            Aggregate::Min if score < known => score,
            Aggregate::Max if score > known => score,
            Aggregate::Min | Aggregate::Max => known,
        }
    }
}

fn nan_to_zero(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// One input of a set operation.
#[derive(Clone, Copy, Debug)]
pub enum CombineInput<'a> {
    /// Members with their scores.
    SortedSet(SortedSet<'a>),
    /// Members, each with the score 1.
    Set(Set<'a>),
}

impl<'a> CombineInput<'a> {
    /// An empty input.
    pub const EMPTY: CombineInput<'static> = CombineInput::SortedSet(SortedSet::EMPTY);

    /// Number of members.
    #[must_use]
    pub fn len(&self) -> usize {
        match self {
            CombineInput::SortedSet(set) => set.len(),
            CombineInput::Set(set) => set.len(),
        }
    }

    /// Visits each member with its score.
    ///
    /// # Errors
    /// Fails if a member cannot be decoded.
    pub fn for_each(&self, mut take: impl FnMut(&'a [u8], f64)) -> Result<(), Unreadable> {
        match self {
            CombineInput::SortedSet(set) => {
                set.elements().try_for_each(|element| element.map(|element| take(element.member, element.score)))
            }
            CombineInput::Set(set) => set.elements().try_for_each(|member| member.map(|member| take(member.name, 1.0))),
        }
    }
}

/// Combines `sources`, each with its weight, and returns the elements in order. Scores are aggregated in the order of
/// the sources, on which floating-point sums depend.
///
/// # Errors
/// Fails if an input cannot be decoded.
pub fn combine<'a>(
    combination: Combination,
    sources: &[(CombineInput<'a>, f64)],
    aggregate: Aggregate,
) -> Result<Vec<Scored<'a>>, Unreadable> {
    let mut elements = match combination {
        Combination::Difference => subtract(sources)?,
        Combination::Union => union(sources, aggregate)?,
        Combination::Intersection => intersect(sources, aggregate)?,
    };
    elements.sort_unstable_by(|one, another| order(*one, *another));
    Ok(elements)
}

fn names<'a>(members: &ElementSet<'a>) -> impl Iterator<Item = &'a [u8]> {
    members.elements().iter().map(|member| member.name)
}

fn union<'a>(sources: &[(CombineInput<'a>, f64)], aggregate: Aggregate) -> Result<Vec<Scored<'a>>, Unreadable> {
    let mut members = ElementSet::default();
    let mut scores: Vec<f64> = Vec::new();
    for (source, weight) in sources {
        source.for_each(|member, score| {
            let score = nan_to_zero(weight * score);
            match scores.get_mut(members.index_or_insert(member)) {
                Some(known) => *known = aggregate.apply(*known, score),
                None => scores.push(score),
            }
        })?;
    }
    Ok(scores.into_iter().zip(names(&members)).collect())
}

fn intersect<'a>(sources: &[(CombineInput<'a>, f64)], aggregate: Aggregate) -> Result<Vec<Scored<'a>>, Unreadable> {
    let Some(((first, weight), others)) = sources.split_first() else { return Ok(Vec::new()) };
    let mut members = ElementSet::default();
    // Each score is paired with the number of other inputs that contained the member.
    let mut scores: Vec<(f64, usize)> = Vec::new();
    first.for_each(|member, score| {
        if members.index_or_insert(member) == scores.len() {
            scores.push((nan_to_zero(weight * score), 0));
        }
    })?;
    for (index, (source, weight)) in others.iter().enumerate() {
        source.for_each(|member, score| {
            let known = members.index_of(member).and_then(|place| scores.get_mut(place));
            if let Some((known, seen)) = known.filter(|(_, seen)| *seen == index) {
                (*known, *seen) = (aggregate.apply(*known, weight * score), index + 1);
            }
        })?;
    }
    let of_all = scores.into_iter().zip(names(&members)).filter(|((_, seen), _)| *seen == others.len());
    Ok(of_all.map(|((score, _), member)| (score, member)).collect())
}

fn subtract<'a>(sources: &[(CombineInput<'a>, f64)]) -> Result<Vec<Scored<'a>>, Unreadable> {
    let Some(((first, _), others)) = sources.split_first() else { return Ok(Vec::new()) };
    let mut members = ElementSet::default();
    let mut scores: Vec<Option<f64>> = Vec::new();
    first.for_each(|member, score| {
        if members.index_or_insert(member) == scores.len() {
            scores.push(Some(score));
        }
    })?;
    for (source, _) in others {
        source.for_each(|member, _| {
            if let Some(score) = members.index_of(member).and_then(|index| scores.get_mut(index)) {
                *score = None;
            }
        })?;
    }
    Ok(scores.into_iter().zip(names(&members)).filter_map(|(score, member)| Some((score?, member))).collect())
}

#[cfg(test)]
mod tests {
    use super::{Aggregate, Combination, CombineInput, combine};
    use crate::collection::sorted::{Scored, SortedSet, encode};
    use crate::collection::{Set, Unreadable};

    fn check(combination: Combination, aggregate: Aggregate, expected: &[Scored<'_>]) {
        let (mut one, mut another) = (Vec::new(), Vec::new());
        encode(&[(1.0, b"a"), (2.0, b"b"), (3.0, b"c"), (f64::INFINITY, b"i")], &mut one);
        encode(&[(1.5, b"b"), (5.0, b"d"), (f64::INFINITY, b"i")], &mut another);
        let source = |value| CombineInput::SortedSet(SortedSet::read(value).expect("a sorted set"));
        let set = CombineInput::Set(Set::decode_or_empty(Some(b"\x06\x01b\x01c\x01i")).expect("a set"));
        let sources = match combination {
            Combination::Difference => vec![(source(&one), 1.0), (source(&another), 1.0)],
            _ => vec![(source(&another), -1.0), (set, 10.0), (source(&one), 2.0)],
        };
        assert_eq!(
            combine(combination, &sources, aggregate).expect("readable"),
            expected,
            "{combination:?} {aggregate:?}"
        );
    }

    #[test]
    fn combinations_match_redis() {
        let most = f64::INFINITY;
        let union = Combination::Union;
        check(union, Aggregate::Sum, &[(-5.0, b"d"), (0.0, b"i"), (2.0, b"a"), (12.5, b"b"), (16.0, b"c")]);
        check(union, Aggregate::Min, &[(-most, b"i"), (-5.0, b"d"), (-1.5, b"b"), (2.0, b"a"), (6.0, b"c")]);
        check(union, Aggregate::Max, &[(-5.0, b"d"), (2.0, b"a"), (10.0, b"b"), (10.0, b"c"), (most, b"i")]);
        check(Combination::Intersection, Aggregate::Sum, &[(0.0, b"i"), (12.5, b"b")]);
        check(Combination::Intersection, Aggregate::Max, &[(10.0, b"b"), (most, b"i")]);
        check(Combination::Difference, Aggregate::Sum, &[(1.0, b"a"), (3.0, b"c")]);
    }

    #[test]
    fn corrupt_input_is_an_error() {
        let cut = Set::decode_or_empty(Some(b"\x04\x01b")).expect("that is seen later");
        let combined = combine(Combination::Union, &[(CombineInput::Set(cut), 1.0)], Aggregate::Sum);
        assert_eq!(combined, Err(Unreadable));
    }
}
