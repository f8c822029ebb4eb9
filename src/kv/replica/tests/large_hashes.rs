//! Tests of large hashes, whose fields are stored in chunks that are dropped with the hash.

use std::collections::BTreeMap;

use annulus_base::codec::put_item;
use annulus_base::types::ValueKind;
use annulus_model::collection::{Element, ElementSet, Hash};

use crate::replica::tests::harness::{PAIR_BYTES, TestReplica};
use crate::replica::tests::power_loss::{PossibleStates, RangeShift, lose_power, number_in};
use crate::replica::{Action, Answer, Change, Current, Effect, Examine, Failure, Inputs, Outcome, Params, Reach};

fn open(current: Option<Current<'_>>) -> Hash<'_> {
    Hash::decode_or_empty(current.map(|current| current.value)).expect("a hash")
}

fn pairs<'a>(inputs: &Inputs<'a>) -> ElementSet<'a> {
    let mut items = inputs.items();
    let expiry = Some(inputs.numbers[0] as u64).filter(|expiry| *expiry > 0);
    let pair =
        || Some(Element { name: items.next()?.unwrap_or_default(), value: items.next_bytes(), expiry, external: None });
    std::iter::from_fn(pair).collect()
}

/// Sets fields that expire at the first number, and answers with how many are new.
const SET: Change = |current, inputs, draft| {
    draft.answer = Answer::Integer(open(current).insert_all(&pairs(inputs), draft.value).expect("a hash") as i64);
    Effect::Write
};

/// Deletes fields, and answers with how many existed.
const DELETE: Change = |current, inputs, draft| {
    let hash = open(current);
    let gone = hash.remove_all(&ElementSet::from_names(inputs.items().flatten()), draft.value).expect("a hash");
    draft.answer = Answer::Integer(gone as i64);
    if gone == hash.len() { Effect::Remove } else { Effect::Write }
};

const COUNT: Examine = |current, _, _| {
    Answer::Integer(
        current.map_or(0, |_| open(current).len()) as i64 + current.map_or(0, |current| current.before) as i64,
    )
};

fn params(numbers: [i64; 3], reach: Reach) -> Params {
    Params { kind: Some(ValueKind::Hash), numbers, reach, ..Params::default() }
}

fn items<'a>(items: impl IntoIterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut bytes = Vec::new();
    items.into_iter().for_each(|item| put_item(&mut bytes, item));
    bytes
}

fn name(number: usize) -> Vec<u8> {
    format!("field {number}").into_bytes()
}

fn changed(outcome: Outcome) -> i64 {
    match outcome {
        Outcome::Changed(Answer::Integer(number)) | Outcome::Examined(Answer::Integer(number), _) => number,
        other => panic!("{other:?}"),
    }
}

/// Sets the numbered fields to one value, and returns how many are new.
fn set(node: &TestReplica, numbers: std::ops::Range<usize>, value: &[u8], expiry: u64) -> i64 {
    let names: Vec<Vec<u8>> = numbers.map(name).collect();
    let operand = items(names.iter().flat_map(|name| [&name[..], value]));
    let action = Action::Change(SET, params([expiry as i64, 0, 0], Reach::Pairs));
    changed(node.apply(0, "hash", action, &operand).0)
}

fn delete(node: &TestReplica, numbers: std::ops::Range<usize>) -> i64 {
    let names: Vec<Vec<u8>> = numbers.map(name).collect();
    let operand = items(names.iter().map(|name| &name[..]));
    changed(node.apply(0, "hash", Action::Change(DELETE, params([0; 3], Reach::Names)), &operand).0)
}

fn count(node: &TestReplica) -> usize {
    changed(node.apply(0, "hash", Action::Examine(COUNT, params([0; 3], Reach::Nothing)), b"").0) as usize
}

fn read_all(node: &TestReplica) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let (outcome, arena) = node.apply(0, "hash", Action::ReadAny, b"");
    let Outcome::Found(found) = outcome else { return BTreeMap::new() };
    let fields = Hash::decode_or_empty(Some(found.value.of(&arena))).expect("a hash").elements();
    fields.map(|field| field.map(|field| (field.name.to_vec(), field.value.to_vec())).expect("readable")).collect()
}

#[test]
fn large_hash_survives_flushes_and_restarts() {
    let mut node = TestReplica::fresh(5);
    let mut model = BTreeMap::new();
    for round in 0..12 {
        for start in (round * 40..round * 40 + 200).step_by(20) {
            let value = vec![b'a' + round as u8; start % 50];
            let new = (start..start + 20).filter(|number| !model.contains_key(&name(*number))).count();
            assert_eq!(set(&node, start..start + 20, &value, 0), new as i64);
            model.extend((start..start + 20).map(|number| (name(number), value.clone())));
        }
        let gone = round * 30..round * 30 + 70;
        let known = gone.clone().filter(|number| model.remove(&name(*number)).is_some()).count();
        assert_eq!(delete(&node, gone), known as i64);
        match round % 3 {
            0 => node.compact(),
            1 => node = node.restart(),
            _ => node.compact_all(),
        }
        assert!(read_all(&node) == model && count(&node) == model.len(), "round {round}");
        assert!(node.chunks().len() > 20);
    }
    delete(&node, 0..640);
    assert_eq!((count(&node), node.count(0)), (0, 0));
    node.compact_all();
    assert_eq!(node.chunks().len(), 0, "what was taken out is gone for good");
}

#[test]
fn chunks_are_dropped_with_their_hash() {
    let node = TestReplica::fresh(6);
    set(&node, 0..300, b"value", 0);
    node.compact_all();
    assert!(node.chunks().len() > 5 && node.replica.large().chunk_count() > 5);
    node.delete(0, "hash");
    set(&node, 100..300, b"other", 0);
    node.compact_all();
    assert_eq!(read_all(&node).len(), 200);
    node.set(0, "hash", b"a string");
    node.compact_all();
    assert!(node.chunks().is_empty());
}

#[test]
fn pair_limit_applies_to_fields_not_the_hash() {
    let node = TestReplica::fresh(6);
    for number in 0..40 {
        assert_eq!(set(&node, number..number + 1, &[b'v'; PAIR_BYTES - 100], 0), 1);
    }
    let operand = items([&b"f"[..], &[b'v'; PAIR_BYTES]]);
    let long = node.try_apply(0, "hash", Action::Change(SET, params([0; 3], Reach::Pairs)), &operand);
    assert!(matches!(long, Err(Failure::PairTooLarge { .. })), "{long:?}");
    assert_eq!(count(&node), 40);
}

#[test]
fn expired_fields_of_a_large_hash_are_reaped() {
    let mut node = TestReplica::fresh(7);
    node.advance(10_000);
    let now_ms = node.replica.clock().now().own_ms();
    set(&node, 0..1000, b"value", 0);
    set(&node, 500..700, b"value", now_ms + 1000);
    set(&node, 700..1000, b"value", now_ms + 60_000);
    node.reap();
    assert_eq!((count(&node), read_all(&node).len()), (1000, 1000));
    node.advance(1000);
    assert_eq!(read_all(&node).len(), 800, "nobody sees them");
    assert_eq!(set(&node, 500..501, b"new", 0), 1);
    node.advance(10_001);
    node.reap();
    assert_eq!((count(&node), read_all(&node).len()), (801, 801));
    node = node.restart();
    assert_eq!(delete(&node, 0..501), 501);
    node.advance(80_000);
    assert_eq!(read_all(&node).len(), 0);
    node.reap();
    assert_eq!((count(&node), node.count(0)), (0, 0), "nothing is left of it");
}

#[test]
fn large_hash_survives_power_loss_at_any_point() {
    let write = |node: &TestReplica, states: &mut PossibleStates<'_>| {
        let change = |change, reach, operand: Vec<u8>| {
            node.try_apply(0, "hash", Action::Change(change, params([0; 3], reach)), &operand).is_ok()
        };
        for step in 0..20 {
            let more: Vec<Vec<u8>> = (states.last().end..).take(37).map(name).collect();
            if change(SET, Reach::Pairs, items(more.iter().flat_map(|name| [&name[..], b"value"]))) {
                states.record(RangeShift { removed: 0, added: 37 });
            }
            let less: Vec<Vec<u8>> = states.last().take(20).map(name).collect();
            if states.last().len() > 100 && change(DELETE, Reach::Names, items(less.iter().map(|name| &name[..]))) {
                states.record(RangeShift { removed: 20, added: 0 });
            }
            if step % 4 == 3 {
                states.sync();
            }
            if step % 5 == 4 {
                states.flush();
            }
        }
    };
    let read = |node: &TestReplica| {
        let mut numbers: Vec<usize> = read_all(node).keys().map(|field| number_in(field, name)).collect();
        assert_eq!(count(node), numbers.len());
        numbers.sort_unstable();
        numbers
    };
    let losses = lose_power(11, write, read);
    assert!(losses > 5, "{losses}");
}
