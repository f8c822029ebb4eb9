//! Long streams: their edge, the tree of entries and that of groups are always those of one moment.

use crate::causality::Context;
use crate::collection::stream::{GroupRow, Id, View, entries};
use crate::replica::tests::life::Life;
use crate::replica::tests::member::member;
use crate::replica::tests::power::{Moments, Moved, lose_power};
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
    let write = |life: &Life, moments: &mut Moments<'_>| {
        for number in 1..=200 {
            let gone = if number % 50 == 0 { 23 } else { 0 };
            if life.try_apply(0, "stream", step(gone as u64), b"").is_err() {
                break;
            }
            moments.note(Moved { gone, come: 1 });
            if number % 31 == 0 {
                moments.sync();
            }
            if number % 67 == 0 {
                moments.flush();
            }
        }
        assert!(life.machine.disk.is_dead() || moments.last().end == 200);
    };
    let losses = lose_power(13, write, |life| ids(life).into_iter().map(|ms| ms as usize - 1).collect());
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
