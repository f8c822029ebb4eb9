//! Long streams: their edge, the tree of entries and that of groups are always those of one moment.

use std::ops::Range;

use crate::causality::Context;
use crate::collection::stream::{GroupRow, Id, View, entries};
use crate::replica::tests::life::Life;
use crate::replica::tests::member::member;
use crate::replica::{Action, Change, Effect, Outcome, Params, Reach};
use crate::types::Kind;

const GROUP: &[u8] = b"group";

/// Adds an entry, has a group come as far, and trims as many as the first number says.
const STEP: Change = |current, inputs, draft| {
    let view = current.map(|current| View::new(current.value, inputs.rows.map(|rows| (rows, current.before))));
    let stream = view.transpose().expect("a stream").unwrap_or_default();
    // What has to be fetched first is fetched, and all begins again.
    let Ok(group) = stream.group(GROUP) else { return Effect::Keep };
    let (mut changes, last) = (stream.unchanged(), Id { ms: stream.last().ms + 1, number: 0 });
    changes.add(last, [&b"field"[..], &[b'v'; 200]].into_iter());
    changes.group(group.as_ref(), &GroupRow { name: GROUP.to_vec(), last, read: None });
    changes.trimmed = inputs.numbers[0] as usize;
    stream.put(&changes, draft.value).expect("readable");
    Effect::Write
};

fn step(trimmed: u64) -> Action {
    let numbers = [trimmed as i64, 0, 0];
    Action::Change(STEP, Params { kind: Some(Kind::Stream), numbers, reach: Reach::Sought, ..Params::default() })
}

/// The ids of all entries, the last of which is where the group stands.
fn ids(life: &Life) -> Vec<u64> {
    let (outcome, arena) = life.apply(0, "stream", Action::ReadAny, b"");
    let Outcome::Found(found) = outcome else { return Vec::new() };
    let stream = View::new(found.value.of(&arena), None).expect("a stream");
    assert_eq!(stream.group(GROUP).expect("readable").map(|group| group.last), Some(stream.last()));
    let all = stream.range(Id::ALL, usize::MAX, false).expect("readable");
    entries(&all).map(|entry| entry.expect("readable").id.ms).collect()
}

#[test]
fn a_long_stream_outlives_a_loss_of_power_at_any_moment() {
    let mut losses = 0;
    for at in (0..).step_by(13) {
        let life = Life::first(at);
        life.machine.disk.crash_at(life.machine.disk.changes() + at);
        let (mut durable, mut stream) = (0, 1..1);
        let mut states = vec![stream.clone()];
        for number in 1..=200 {
            let trimmed = if number % 50 == 0 { 23 } else { 0 };
            if life.try_apply(0, "stream", step(trimmed), b"").is_err() {
                break;
            }
            stream = stream.start + trimmed..stream.end + 1;
            states.push(stream.clone());
            if number % 31 == 0 && life.replica.engine().sync_to(life.replica.shown()).is_ok() {
                durable = states.len() - 1;
            }
            if number % 67 == 0 && life.replica.engine().freeze().is_ok() {
                life.machine.pool.run_until_idle();
            }
        }
        let is_over = !life.machine.disk.is_dead();
        assert!(!is_over || stream.end == 201 && life.replica.elements() > 0);
        let next = life.machine.crash();
        drop(life);
        let found = ids(&Life::begin(next).expect("a sound machine"));
        let is_state = |stream: &Range<u64>| stream.clone().eq(found.iter().copied());
        assert!(states[durable..].iter().any(is_state), "at change {at}: {found:?}");
        losses += 1;
        if is_over {
            break;
        }
    }
    assert!(losses > 4, "{losses}");
}

#[test]
fn a_stream_stays_in_one_cell_until_all_members_know_long_ones() {
    let life = member(1);
    life.join_others();
    life.replica.read_references(true);
    let grow = |count| (0..count).for_each(|_| drop(life.replicate("stream", (step(0), b""), &Context::new())));
    grow(4);
    assert_eq!(life.replica.elements(), 0);
    life.replica.read_streams(true);
    grow(1);
    assert_eq!((ids(&life), life.replica.elements() > 0), (Vec::from_iter(1..=5), true));
}
