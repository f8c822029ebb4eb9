//! Tests of which versions a write supersedes, and which replicas must have it before it is acknowledged.

use std::sync::atomic::Ordering;

use annulus_base::types::Span;
use annulus_model::quorum::ConsistencyLevel;

use super::{APPEND, TestCluster};
use crate::replica::{Action, Answer, Change, Effect, Existed, Operand, Outcome, Params};

/// Removes and returns the value, as `GETDEL` does.
const TAKE: Change = |current, _, draft| {
    let Some(current) = current else { return Effect::Keep };
    draft.answer_bytes(current.value);
    Effect::Remove
};

/// Sets an expiry, as `EXPIRE` does.
const EXPIRE: Change = |_, _, draft| {
    draft.expiry = Some(1 << 41);
    Effect::Touch
};

/// A `VDEL` of all versions on `node`, with its token.
fn delete_seen(trio: &TestCluster, node: u16) -> (Action, Vec<u8>) {
    let mut token = Vec::new();
    trio.local_record(node, "k").view().context().encode(&mut token);
    let place = Operand::Input(Span { start: 1, len: token.len() as u32 });
    (Action::RemoveCovered { token: place, signed: place }, token)
}

/// A delete through node 2 takes effect there but times out, and is then retried.
fn check_retried_delete(
    delete: impl FnOnce(&TestCluster) -> (Action, Vec<u8>),
    level: ConsistencyLevel,
    reads: ConsistencyLevel,
) {
    let trio = TestCluster::new();
    trio.set(1, "k", "v", ConsistencyLevel::All).expect("all are there");
    trio.quiesce();
    let (delete, input) = delete(&trio);
    trio.lossy.lock().extend([(2, 1), (2, 3)]);
    for _ in 0..2 {
        let error = trio.execute(2, "k", delete, &input, level).0.expect_err("the others are silent").to_string();
        assert!(error.ends_with("it may still take effect"), "{error}");
    }
    trio.heal();
    let repeated = trio.execute(2, "k", delete, &input, level).0.expect("all are there");
    assert!(matches!(repeated, Outcome::Deleted(Existed::No)), "{repeated:?}");
    trio.isolate(2);
    assert_eq!(trio.get(1, "k", reads).expect("enough are there"), None, "{delete:?} at {level}");
}

#[test]
fn retried_delete_meets_its_level() {
    check_retried_delete(|_| (Action::Delete, Vec::new()), ConsistencyLevel::Three, ConsistencyLevel::One);
    check_retried_delete(|trio| delete_seen(trio, 2), ConsistencyLevel::Quorum, ConsistencyLevel::Quorum);
}

#[test]
fn noop_update_replicates_the_delete_it_saw() {
    let trio = TestCluster::new();
    trio.set(1, "k", "v", ConsistencyLevel::All).expect("all are there");
    trio.quiesce();
    trio.isolate(2);
    trio.execute(2, "k", Action::Delete, b"", ConsistencyLevel::One).0.expect("held here");
    trio.quiesce();
    trio.heal();
    let take = |level| {
        let taken = trio.execute(2, "k", Action::Change(TAKE, Params::default()), b"", level).0;
        assert!(matches!(taken, Ok(Outcome::Changed(Answer::Nil))), "{taken:?}");
        trio.links[1].records.load(Ordering::Relaxed)
    };
    take(ConsistencyLevel::All);
    for node in [1, 3] {
        assert_eq!(trio.get(node, "k", ConsistencyLevel::One).expect("held here"), None, "at {node}");
    }
    assert_eq!(
        take(ConsistencyLevel::Quorum),
        take(ConsistencyLevel::Quorum),
        "a majority that knows is not told again"
    );
}

#[test]
fn unread_sibling_survives_update() {
    let trio = TestCluster::new();
    trio.isolate(1);
    trio.set(1, "k", "a", ConsistencyLevel::One).expect("held here");
    trio.set(2, "k", "b", ConsistencyLevel::One).expect("held here");
    trio.heal();
    let values = |node| -> Vec<(String, Option<u64>)> {
        let record = trio.local_record(node, "k");
        let values = record.view().versions().map(|version| (version.payload.to_vec(), version.expiry));
        let mut values: Vec<_> = values.map(|(value, expiry)| (String::from_utf8(value).unwrap(), expiry)).collect();
        values.sort();
        values
    };
    let shown = trio.get(1, "k", ConsistencyLevel::All).expect("all are there").expect("two values");
    let other = if shown == "a" { "b" } else { "a" };
    let check = |change, expected: [(&str, Option<u64>); 2]| {
        trio.execute(1, "k", Action::Change(change, Params::default()), b"+", ConsistencyLevel::All)
            .0
            .expect("all are there");
        let mut expected = expected.map(|(value, expiry)| (value.to_owned(), expiry));
        expected.sort();
        (1..=3).for_each(|node| assert_eq!(values(node), expected, "at {node}"));
    };
    let changed = format!("{shown}+");
    check(APPEND, [(other, None), (&changed, None)]);
    // The winning sibling still hides the other after it has expired.
    check(EXPIRE, [(other, None), (&changed, Some(1 << 41))]);
    assert_eq!(
        trio.get(2, "k", ConsistencyLevel::Quorum).expect("all are there"),
        Some(changed),
        "the latest stays the latest"
    );
    trio.set(3, "k", "c", ConsistencyLevel::All).expect("all are there");
    (1..=3).for_each(|node| assert_eq!(values(node), [("c".to_owned(), None)], "a SET replaces the key"));
}
