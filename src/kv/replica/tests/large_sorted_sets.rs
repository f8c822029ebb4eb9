//! Tests that the member chunks and the order chunks of a large sorted set stay consistent across power loss.

use std::ops::Range;

use annulus_base::codec::put_item;
use annulus_base::types::ValueKind;
use annulus_model::collection::ElementSet;
use annulus_model::collection::list::ListEnd;
use annulus_model::collection::sorted::{AddOptions, Scored, SortedSet, add, remove_ranks};

use crate::replica::tests::harness::TestReplica;
use crate::replica::tests::power_loss::{PossibleStates, RangeShift, lose_power};
use crate::replica::{Action, Answer, Change, Current, Effect, Examine, Outcome, Params, Reach};

fn open(current: Option<Current<'_>>) -> SortedSet<'_> {
    current.map_or(SortedSet::EMPTY, |current| SortedSet::read(current.value).expect("a sorted set"))
}

const ADD: Change = |current, inputs, draft| {
    let mut items = inputs.items();
    let pair = || Some((items.next()??, items.next_bytes()));
    let pairs: Vec<Scored<'_>> = std::iter::from_fn(pair)
        .map(|(member, score)| (f64::from_le_bytes(score.try_into().expect("a score")), member))
        .collect();
    let added = add(&open(current), &pairs, AddOptions::default(), draft.value).expect("readable");
    if added.new + added.changed == 0 { Effect::Keep } else { Effect::Write }
};

/// Pops the count in the second number from the front.
const POP: Change = |current, inputs, draft| {
    let set = open(current);
    let gone = set.len().min(inputs.numbers[1] as usize);
    remove_ranks(&set, 0..gone, draft.value).expect("readable");
    if gone == set.len() { Effect::Remove } else { Effect::Write }
};

/// Answers with how many of the named members exist.
const COUNT: Examine = |current, inputs, _| {
    let found = open(current).find(&ElementSet::from_names(inputs.items().flatten())).expect("readable");
    Answer::Integer(found.iter().flatten().count() as i64)
};

fn params(numbers: [i64; 3], reach: Reach) -> Params {
    Params { kind: Some(ValueKind::SortedSet), numbers, reach, ..Params::default() }
}

fn member(number: usize) -> Vec<u8> {
    format!("member {}", number % 1000).into_bytes()
}

/// Encodes the members for a range of numbers, optionally with each number as its score.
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

/// Returns the scores in order, and checks that as many members can be found by name.
fn scores(node: &TestReplica) -> Vec<usize> {
    let (outcome, arena) = node.apply(0, "set", Action::ReadAny, b"");
    let Outcome::Found(found) = outcome else { return Vec::new() };
    let elements = SortedSet::read(found.value.of(&arena)).expect("a sorted set").elements();
    let scores: Vec<usize> = elements.map(|element| element.expect("readable").score as usize).collect();
    let known = Action::Examine(COUNT, params([0; 3], Reach::Names));
    let (outcome, _) = node.apply(0, "set", known, &operand(0..1000, false));
    assert!(matches!(outcome, Outcome::Examined(Answer::Integer(count), _) if count as usize == scores.len()));
    scores
}

#[test]
fn large_sorted_set_survives_power_loss_at_any_point() {
    let write = |node: &TestReplica, states: &mut PossibleStates<'_>| {
        let change = |change, numbers, reach, operand: &[u8]| {
            node.try_apply(0, "set", Action::Change(change, params(numbers, reach)), operand).is_ok()
        };
        for step in 0..16 {
            let end = states.last().end;
            if change(ADD, [0; 3], Reach::Pairs, &operand(end..end + 41, true)) {
                states.record(RangeShift { removed: 0, added: 41 });
            }
            if states.last().len() > 120 && change(POP, [0, 23, 0], Reach::End { end: ListEnd::Left }, b"") {
                states.record(RangeShift { removed: 23, added: 0 });
            }
            if step % 4 == 3 {
                states.sync();
            }
            if step % 5 == 4 {
                states.flush();
            }
        }
    };
    let losses = lose_power(29, write, scores);
    assert!(losses > 4, "{losses}");
}
