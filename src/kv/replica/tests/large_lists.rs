//! Tests of large lists, whose elements are stored in chunks that are dropped with the list.

use annulus_base::types::ValueKind;
use annulus_model::collection::list::{List, ListEnd, concat, push};
use annulus_storage::{Depth, Filter, FilterDecision};

use crate::replica::tests::harness::TestReplica;
use crate::replica::tests::power_loss::{PossibleStates, RangeShift, lose_power, number_in};
use crate::replica::{Action, Answer, Change, Effect, Examine, Failure, Operand, Outcome, Params, Reach};

fn end(number: i64) -> ListEnd {
    if number == 0 { ListEnd::Left } else { ListEnd::Right }
}

/// Pushes the operand at the end in the first number, and answers with the new length.
pub(super) const PUSH: Change = |current, inputs, draft| {
    let list = current.map_or(List::default(), |current| List::read(current.value).expect("a list"));
    push(list, end(inputs.numbers[0]), std::iter::once(inputs.operand), draft.value);
    let hidden = current.map_or(0, |current| current.before + current.after);
    draft.answer = Answer::Integer((hidden + list.count() + 1) as i64);
    Effect::Write
};

/// Pops the count in the second number from one end.
pub(super) const POP: Change = |current, inputs, draft| {
    let Some(current) = current else { return Effect::Keep };
    let list = List::read(current.value).expect("a list");
    let wanted = inputs.numbers[1] as usize;
    let rest = match end(inputs.numbers[0]) {
        ListEnd::Left => list.split_at(wanted).expect("a list").1,
        ListEnd::Right => list.split_at(list.count().saturating_sub(wanted)).expect("a list").0,
    };
    concat(&[rest], draft.value);
    if rest.count() == 0 { Effect::Remove } else { Effect::Write }
};

/// Answers with the number of elements before the window, followed by the window's elements.
const READ_WINDOW: Examine = |current, _, arena| {
    let Some(current) = current else { return Answer::Nil };
    let before = [current.before as u8];
    let elements = List::read(current.value).expect("a list").elements().map(|element| element.expect("readable"));
    Answer::list(std::iter::once(&before[..]).chain(elements), arena)
};

const UNREACHABLE: Change = |_, _, _| panic!("nobody has to ask it");

pub(super) fn params(numbers: [i64; 3], reach: Reach) -> Params {
    Params { kind: Some(ValueKind::List), numbers, reach, ..Params::default() }
}

fn add(node: &TestReplica, to: i64, element: &[u8]) -> i64 {
    match node.apply(0, "list", Action::Change(PUSH, params([to, 0, 0], Reach::Edge { end: end(to) })), element).0 {
        Outcome::Changed(Answer::Integer(count)) => count,
        other => panic!("{other:?}"),
    }
}

fn take(node: &TestReplica, from: i64, count: i64) {
    node.apply(0, "list", Action::Change(POP, params([from, count, 0], Reach::End { end: end(from) })), b"");
}

fn read_all(node: &TestReplica) -> Vec<Vec<u8>> {
    let (outcome, arena) = node.apply(0, "list", Action::ReadAny, b"");
    let Outcome::Found(found) = outcome else { return Vec::new() };
    let list = List::read(found.value.of(&arena)).expect("a list");
    list.elements().map(|element| element.expect("readable").to_vec()).collect()
}

pub(super) fn element(number: usize) -> Vec<u8> {
    format!("element {number}").into_bytes()
}

#[test]
fn large_list_survives_flushes_and_restarts() {
    let mut node = TestReplica::fresh(5);
    let mut model: Vec<Vec<u8>> = Vec::new();
    for round in 0..12 {
        for number in 0..300 {
            let element = element(round * 1000 + number);
            let to = (number % 3 == 0) as i64;
            if to == 0 {
                model.insert(0, element.clone())
            } else {
                model.push(element.clone())
            }
            assert_eq!(add(&node, to, &element), model.len() as i64);
        }
        let gone = 40 + round * 7;
        take(&node, 1, gone as i64);
        model.truncate(model.len() - gone);
        take(&node, 0, 30);
        model.drain(..30);
        match round % 4 {
            0 => node.compact(),
            1 => node = node.restart(),
            2 => node.compact_all(),
            _ => {
                let kept = Action::Change(UNREACHABLE, params([20, -20, 0], Reach::Trim));
                assert!(matches!(node.apply(0, "list", kept, b"").0, Outcome::Changed(Answer::Ok)));
                model = model[20..model.len() - 19].to_vec();
            }
        }
        assert_eq!(read_all(&node), model, "round {round}");
        let part = Action::Examine(READ_WINDOW, params([100, 110, 0], Reach::IndexRange));
        let (Outcome::Examined(Answer::List(span), _), arena) = node.apply(0, "list", part, b"") else {
            panic!("it is there")
        };
        let shown: Vec<_> = annulus_base::codec::Items::new(span.of(&arena)).flatten().map(<[u8]>::to_vec).collect();
        let first = usize::from(shown[0][0]);
        assert!(first <= 100 && shown.len() < 200, "{first}: only a part is read");
        assert_eq!(shown[1 + 100 - first..][..11], model[100..111]);
    }
    take(&node, 0, i64::MAX);
    assert_eq!((read_all(&node), node.count(0)), (vec![], 0));
    node.compact_all();
    assert_eq!(node.chunks().len(), 0, "what was taken out is gone for good");
}

#[test]
fn chunks_are_dropped_with_their_list() {
    let node = TestReplica::fresh(6);
    (0..500).for_each(|number| assert!(add(&node, 1, &element(number)) > 0));
    node.compact_all();
    assert!(node.chunks().len() > 5 && node.replica.large().chunk_count() > 5);
    // A new list with the same key keeps its own chunks.
    node.delete(0, "list");
    (0..300).for_each(|number| assert!(add(&node, 0, &element(number)) > 0));
    node.compact_all();
    assert_eq!(read_all(&node), (0..300).rev().map(element).collect::<Vec<_>>());
    let kept = node.chunks().len();
    node.set(0, "list", b"a string");
    node.compact_all();
    assert!(kept > 5 && node.chunks().is_empty());
}

/// Dropping chunks before the delete is durable could leave a list without its elements.
#[test]
fn chunks_are_dropped_only_after_durable_delete() {
    for seed in 0..20 {
        let node = TestReplica::fresh(seed);
        (0..500).for_each(|number| assert!(add(&node, 1, &element(number)) > 0));
        node.sync();
        let judge = |(cell, value): &(Vec<u8>, Vec<u8>)| node.replica.gc.floors.judge(cell, value, Depth::Deepest);
        let elements = node.chunks();
        assert!(elements.len() > 5 && elements.iter().all(|element| judge(element) == FilterDecision::Keep));
        node.replica.gc.floors.settle().expect("a sound disk");
        node.delete(0, "list");
        assert!(elements.iter().all(|element| judge(element) == FilterDecision::Drop));
        node.replica.gc.floors.settle().expect("a sound disk");
        let next = node.machine.crash();
        drop(node);
        assert_eq!(read_all(&TestReplica::start(next).expect("a sound machine")), Vec::<Vec<u8>>::new(), "seed {seed}");
    }
}

/// A caller that only samples chunks never resets the cache.
#[test]
fn cached_chunk_lookup_expires() {
    let node = TestReplica::fresh(8);
    (0..500).for_each(|number| assert!(add(&node, 1, &element(number)) > 0));
    node.sync();
    let elements = node.chunks();
    let mut looks = elements.iter().cycle();
    let mut look = || looks.next().map(|(cell, value)| node.replica.gc.floors.judge(cell, value, Depth::Deepest));
    assert_eq!(look(), Some(FilterDecision::Keep));
    node.delete(0, "list");
    assert!((0..300).any(|_| look() == Some(FilterDecision::Drop)));
}

#[cfg(feature = "slow-tests")]
#[test]
fn large_list_survives_power_loss_at_any_point() {
    let write = |node: &TestReplica, moments: &mut PossibleStates<'_>| {
        let change = |change, numbers, reach, element: &[u8]| {
            node.try_apply(0, "list", Action::Change(change, params(numbers, reach)), element).is_ok()
        };
        for step in 0..24 {
            for _ in 0..40 {
                if change(PUSH, [1, 0, 0], Reach::Edge { end: ListEnd::Right }, &element(moments.last().end)) {
                    moments.record(RangeShift { removed: 0, added: 1 });
                }
            }
            if change(POP, [0, 30, 0], Reach::End { end: ListEnd::Left }, b"") {
                moments.record(RangeShift { removed: 30, added: 0 });
            }
            if step % 4 == 3 {
                moments.sync();
            }
            if step % 6 == 5 {
                moments.flush();
            }
        }
    };
    let losses = lose_power(9, write, |node| read_all(node).iter().map(|found| number_in(found, element)).collect());
    assert!(losses > 5, "{losses}");
}

#[test]
fn full_disk_admits_pops_but_not_pushes() {
    let node = TestReplica::fresh(1);
    // Uneven sizes make any estimate from a sample wrong.
    let element = |number: usize| vec![b'e'; [1, 1, 30, 2, 9][number % 5]];
    (0..600).for_each(|number| _ = add(&node, (number % 2) as i64, &element(number)));
    let push =
        |to| node.try_apply(0, "list", Action::Change(PUSH, params([to, 0, 0], Reach::Edge { end: end(to) })), b"");
    let is_full = |number: usize| {
        node.machine.disk.set_capacity(Some(node.machine.disk.used_bytes() + ((100 - number as u64) << 10)));
        let _ = node.replica.engine().freeze();
        node.try_apply(0, &number.to_string(), Action::Write { value: Operand::default(), expiry: None }, b"v").is_err()
    };
    assert!((0..100).any(is_full), "the disk never gets full");
    for end in [0, 1].repeat(20) {
        take(&node, end, 1);
        assert!(matches!(push(end), Err(Failure::Storage(_))));
    }
    assert_eq!(read_all(&node).len(), 560);
}
