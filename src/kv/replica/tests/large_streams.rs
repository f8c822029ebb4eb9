//! Tests that the edge, entry tree and group tree of a large stream stay consistent.

use annulus_base::types::ValueKind;
use annulus_model::collection::stream::{GroupRow, NameTag, StreamId, StreamView, entries};

use crate::replica::tests::harness::TestReplica;
use crate::replica::tests::power_loss::{PossibleStates, RangeShift, lose_power};
use crate::replica::{Action, Change, Effect, Outcome, Params, Reach};

const GROUP: &[u8] = b"group";

/// Adds an entry, advances a group to it, and trims the count in the first number.
const STEP: Change = |current, inputs, draft| {
    let view = current.map(|current| StreamView::new(current.value, inputs.rows.map(|rows| (rows, current.before))));
    let stream = view.transpose().expect("a stream").unwrap_or_default();
    // If a chunk is cold, it is fetched and the operation is retried.
    let Ok(group) = stream.group(GROUP) else { return Effect::Keep };
    let mut changes = stream.new_changes();
    let last = StreamId { ms: stream.last().ms + 1, seq: 0 };
    changes.add(last, [&b"field"[..], &[b'v'; 200]].into_iter());
    changes.set_group(group.as_ref(), &GroupRow { name: GROUP.to_vec(), last, read: None });
    changes.trimmed = inputs.numbers[0] as usize;
    stream.put(&changes, draft.value).expect("readable");
    Effect::Write
};

fn step(trimmed: u64) -> Action {
    let numbers = [trimmed as i64, 0, 0];
    Action::Change(
        STEP,
        Params { kind: Some(ValueKind::Stream), numbers, reach: Reach::StreamSeek, ..Params::default() },
    )
}

/// Returns the ids of all entries, and checks that the group is at the last one.
fn ids(node: &TestReplica) -> Vec<u64> {
    let (outcome, arena) = node.apply(0, "stream", Action::ReadAny, b"");
    let Outcome::Found(found) = outcome else { return Vec::new() };
    let stream = StreamView::new(found.value.of(&arena), None).expect("a stream");
    assert_eq!(stream.group(GROUP).expect("readable").map(|group| group.last), Some(stream.last()));
    ids_of(&stream)
}

fn ids_of(stream: &StreamView<'_>) -> Vec<u64> {
    let all = stream.range(StreamId::ALL, usize::MAX, false).expect("readable");
    entries(&all).map(|entry| entry.expect("readable").id.ms).collect()
}

#[test]
fn large_stream_survives_power_loss_at_any_point() {
    let write = |node: &TestReplica, states: &mut PossibleStates<'_>| {
        for number in 1..=200 {
            let gone = if number % 50 == 0 { 23 } else { 0 };
            if node.try_apply(0, "stream", step(gone as u64), b"").is_err() {
                break;
            }
            states.record(RangeShift { removed: gone, added: 1 });
            if number % 31 == 0 {
                states.sync();
            }
            if number % 67 == 0 {
                states.flush();
            }
        }
        assert!(node.machine.disk.is_dead() || states.last().end == 200);
    };
    let losses = lose_power(13, write, |node| ids(node).into_iter().map(|ms| ms as usize - 1).collect());
    assert!(losses > 4, "{losses}");
}

/// Returns three group names in the order of their rows.
fn names() -> [&'static [u8]; 3] {
    let mut names = [&b"one"[..], b"two", b"three"];
    names.sort_by_key(|name| NameTag::new(name));
    names
}

/// Creates the group with the index in the first number, or destroys it if it exists. The second number is the count of
/// consumers to add, and the third that of entries.
const REGROUP: Change = |current, inputs, draft| {
    let view = current.map(|current| StreamView::new(current.value, inputs.rows.map(|rows| (rows, current.before))));
    let stream = view.transpose().expect("a stream").unwrap_or_default();
    let [name, consumers, entries] = inputs.numbers;
    let name = names()[name as usize];
    let mut changes = stream.new_changes();
    match stream.group(name).expect("at hand") {
        Some(group) => changes.destroyed = Some(group.tag()),
        None => changes.set_group(None, &GroupRow { name: name.to_vec(), last: stream.last(), read: None }),
    }
    for consumer in (0..consumers).map(|number| format!("{number:200}")) {
        stream.touch_consumer((NameTag::new(name), consumer.as_bytes()), 0, &mut changes).expect("at hand");
    }
    for ms in (stream.last().ms + 1..).take(entries as usize) {
        changes.add(StreamId { ms, seq: 0 }, [&b"field"[..], &[b'v'; 200]].into_iter());
    }
    stream.put(&changes, draft.value).expect("readable");
    Effect::Write
};

/// Removing rows can create a chunk, because an oversized root is split at the next removal.
#[test]
fn destroying_a_group_keeps_all_entry_chunks() {
    for entries in [0, 8] {
        let node = TestReplica::fresh(2);
        let regroup = |numbers| {
            let params =
                Params { kind: Some(ValueKind::Stream), numbers, reach: Reach::StreamSeek, ..Params::default() };
            node.apply(0, "stream", Action::Change(REGROUP, params), b"");
            node.replica.large().chunk_count()
        };
        regroup([0, 0, 4]);
        // The last group fills two branches. The middle group goes into the first of them, which ends up as the root.
        regroup([2, 90, 0]);
        regroup([1, 90, 0]);
        let before = regroup([2, 0, 0]);
        assert!(regroup([0, 0, entries]) > before, "no chunk was made");
        let (Outcome::Found(found), arena) = node.apply(0, "stream", Action::ReadAny, b"") else {
            panic!("it is there")
        };
        let stream = StreamView::new(found.value.of(&arena), None).expect("a stream");
        assert_eq!(ids_of(&stream), Vec::from_iter(1..=4 + entries as u64));
        assert_eq!(names().map(|name| stream.consumer_count(NameTag::new(name))), [Ok(0), Ok(90), Ok(0)]);
    }
}
