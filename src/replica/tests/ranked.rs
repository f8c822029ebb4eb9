//! Large sorted sets: members with their scores lie in some cells, their order in others, and both are always those of one moment.

use std::ops::Range;

use crate::codec::put_item;
use crate::collection::Wanted;
use crate::collection::sorted::{Rule, Scored, SortedSet, add, remove_places};
use crate::replica::tests::life::Life;
use crate::replica::tests::power::{Moments, Moved, lose_power};
use crate::replica::{Action, Answer, Change, Current, Effect, Examine, Outcome, Params, Reach};
use crate::types::Kind;

fn open(current: Option<Current<'_>>) -> SortedSet<'_> {
    current.map_or(SortedSet::EMPTY, |current| SortedSet::read(current.value).expect("a sorted set"))
}

const ADD: Change = |current, inputs, draft| {
    let mut items = inputs.items();
    let pair = || Some((items.next()??, items.next_bytes()));
    let pairs: Vec<Scored<'_>> = std::iter::from_fn(pair)
        .map(|(member, score)| (f64::from_le_bytes(score.try_into().expect("a score")), member))
        .collect();
    let added = add(&open(current), &pairs, Rule::default(), draft.value).expect("readable");
    if added.new + added.changed == 0 { Effect::Keep } else { Effect::Write }
};

/// Takes as many from the beginning as the second number says.
const POP: Change = |current, inputs, draft| {
    let set = open(current);
    let gone = set.len().min(inputs.numbers[1] as usize);
    remove_places(&set, 0..gone, draft.value).expect("readable");
    if gone == set.len() { Effect::Remove } else { Effect::Write }
};

/// Answers how many of the members that are named are there.
const COUNT: Examine = |current, inputs, _| {
    let found = open(current).find(&Wanted::names(inputs.items().flatten())).expect("readable");
    Answer::Integer(found.iter().flatten().count() as i64)
};

fn params(numbers: [i64; 3], reach: Reach) -> Params {
    Params { kind: Some(Kind::SortedSet), numbers, reach, ..Params::default() }
}

fn member(number: usize) -> Vec<u8> {
    format!("member {}", number % 1000).into_bytes()
}

/// The members of the numbers in a range, each with its number as the score if that is wanted.
fn operand(numbers: Range<usize>, with_scores: bool) -> Vec<u8> {
    let mut operand = Vec::new();
    for number in numbers {
        put_item(&mut operand, &member(number));
        if with_scores {
            put_item(&mut operand, &(number as f64).to_le_bytes());
        }
    }
    operand
}

/// The scores, in their order; as many members have one.
fn scores(life: &Life) -> Vec<usize> {
    let (outcome, arena) = life.apply(0, "set", Action::ReadAny, b"");
    let Outcome::Found(found) = outcome else { return Vec::new() };
    let elements = SortedSet::read(found.value.of(&arena)).expect("a sorted set").elements();
    let scores: Vec<usize> = elements.map(|element| element.expect("readable").score as usize).collect();
    let known = Action::Examine(COUNT, params([0; 3], Reach::Names));
    let (outcome, _) = life.apply(0, "set", known, &operand(0..1000, false));
    assert!(matches!(outcome, Outcome::Examined(Answer::Integer(count), _) if count as usize == scores.len()));
    scores
}

#[test]
fn a_large_sorted_set_outlives_a_loss_of_power_at_any_moment() {
    let write = |life: &Life, moments: &mut Moments<'_>| {
        let change = |change, numbers, reach, operand: &[u8]| {
            life.try_apply(0, "set", Action::Change(change, params(numbers, reach)), operand).is_ok()
        };
        for step in 0..16 {
            let end = moments.last().end;
            if change(ADD, [0; 3], Reach::Pairs, &operand(end..end + 41, true)) {
                moments.note(Moved { gone: 0, come: 41 });
            }
            if moments.last().len() > 120 && change(POP, [0, 23, 0], Reach::End, b"") {
                moments.note(Moved { gone: 23, come: 0 });
            }
            if step % 4 == 3 {
                moments.sync();
            }
            if step % 5 == 4 {
                moments.flush();
            }
        }
    };
    let losses = lose_power(29, write, scores);
    assert!(losses > 4, "{losses}");
}
