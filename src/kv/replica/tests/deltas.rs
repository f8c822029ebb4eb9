//! Tests of replicating large collections between two replicas with deltas.

use annulus_base::types::{Database, ValueKind};
use annulus_model::causality::{Context, Record, RecordDraft};
use annulus_model::collection::edits::CollectionEdit;
use annulus_model::collection::list::{List, ListEnd};
use annulus_model::collection::{Element, Hash, Set};

use crate::replica::large::delta::{Delta, DeltaBase};
use crate::replica::tests::harness::TestReplica;
use crate::replica::tests::large_lists::{POP, PUSH, element, params};
use crate::replica::tests::replication::{REPAIR, member, merge_record};
use crate::replica::{
    Action, Change, Coalesced, Effect, MergeResult, Operand, Outcome, Params, Reach, ReadResult, Replica, coalesce,
    without_elements,
};

/// Returns two replicas of one cluster.
pub(super) fn pair() -> (TestReplica, TestReplica) {
    let nodes = [1, 2].map(|seed| {
        let node = member(seed);
        node.join_cluster();
        node
    });
    nodes.into()
}

pub(super) fn push(node: &TestReplica, number: usize) -> Record {
    let action = Action::Change(PUSH, params([1, 0, 0], Reach::Edge { end: ListEnd::Right }));
    Record::decode(node.replicate("list", action, &element(number), &Context::new())).expect("a record")
}

pub(super) fn pop(node: &TestReplica, count: i64) -> Record {
    let action = Action::Change(POP, params([0, count, 0], Reach::End { end: ListEnd::Left }));
    Record::decode(node.replicate("list", action, b"", &Context::new())).expect("a record")
}

pub(super) fn list(node: &TestReplica) -> Vec<Vec<u8>> {
    let (outcome, arena) = node.apply(0, "list", Action::ReadAny, b"");
    let Outcome::Found(found) = outcome else { return Vec::new() };
    let list = List::read(found.value.of(&arena)).expect("a list");
    list.elements().map(|element| element.expect("readable").to_vec()).collect()
}

/// Returns the record with all elements, as sent to a replica that is missing them.
fn full_record(node: &TestReplica) -> Record {
    let cell = Replica::cell(Database(0), b"list");
    let mut record = Vec::new();
    let mut fetched = Vec::new();
    while matches!(node.replica.large().read_full_record(&cell, &fetched, &mut record), Ok(ReadResult::Cold)) {
        fetched = node.replica.fetch_batch(&node.replica.cold_cells(&cell, std::iter::empty())).expect("a sound disk");
    }
    Record::decode(record).expect("a record")
}

#[track_caller]
pub(super) fn assert_stored(node: &TestReplica, record: &Record) {
    let result = merge_record(node, "list", &record.view(), REPAIR);
    assert!(matches!(result, MergeResult::Stored(_)), "{result:?}");
}

#[test]
fn delta_without_a_base_is_obsolete_behind_the_fence() {
    let (one, other) = pair();
    let old = (0..400).map(|number| push(&one, number)).last().expect("there are records");
    let new = push(&one, 400);
    let merge = |record: &Record| merge_record(&other, "list", &record.view(), REPAIR);
    assert!(matches!(merge(&old), MergeResult::MissingBase));
    let partition = other.replica.partition_of(Database(0), b"list");
    other.replica.gc().floors.raise_fence(partition, old.view().newest_time());
    assert!(matches!(merge(&old), MergeResult::Fenced(_)));
    assert!(matches!(merge(&new), MergeResult::MissingBase));
    assert!(list(&other).is_empty());
}

#[test]
fn only_deltas_are_replicated() {
    let (one, other) = pair();
    for number in 0..400 {
        let record = push(&one, number);
        // The deltas are small once the list is large.
        assert!(number < 300 || record.as_bytes().len() < 200, "{} bytes", record.as_bytes().len());
        assert_stored(&other, &record);
    }
    assert_stored(&other, &pop(&one, 37));
    assert!(one.replica.large().chunk_count() > 0 && other.replica.large().chunk_count() > 0);
    assert_eq!((list(&one), list(&other)), ((37..400).map(element).collect(), (37..400).map(element).collect()));
}

#[test]
fn missed_delta_requires_the_base_or_all_elements() {
    let (one, other) = pair();
    (0..400).for_each(|number| assert_stored(&other, &push(&one, number)));
    other.compact();
    let missed = push(&one, 400);
    let late = push(&one, 401);
    assert_eq!(merge_record(&other, "list", &late.view(), REPAIR), MergeResult::MissingBase);
    assert_eq!(list(&other).len(), 400, "nothing was done");
    assert!(!other.replica.leadership().has_pending_reproposals(), "the caller decides whether to fetch or repropose");
    // The deltas apply in order, and duplicates are harmless.
    [&missed, &late, &late, &missed].into_iter().for_each(|record| assert_stored(&other, record));
    assert_eq!(list(&other), list(&one));

    (402..410).for_each(|number| drop(push(&one, number)));
    one.compact();
    assert_stored(&other, &full_record(&one));
    assert_eq!((list(&other), other.replica.large().chunk_count() > 0), (list(&one), true));
    assert_stored(&other, &push(&one, 410));
    assert_eq!(list(&other), list(&one));
}

#[test]
fn queued_deltas_merge_into_one_record() {
    let (one, other) = pair();
    (0..400).for_each(|number| assert_stored(&other, &push(&one, number)));
    let mut together = push(&one, 400).into_bytes();
    for next in [push(&one, 401), pop(&one, 3), push(&one, 402)] {
        let Coalesced::Merged(both) = coalesce(&together, next.as_bytes()) else {
            panic!("it begins with the one before")
        };
        together = both;
    }
    let kept = without_elements(&together).expect("it tells of elements");
    assert!(kept.len() < together.len());
    let kept = Record::decode(kept).expect("a record");
    assert_eq!(merge_record(&other, "list", &kept.view(), REPAIR), MergeResult::MissingBase);
    assert_stored(&other, &Record::decode(together).expect("a record"));
    assert_eq!(list(&other), list(&one));
    assert_stored(&other, &kept);
    let first = push(&one, 403);
    // Another node sends the version that arrived in between.
    push(&one, 404);
    let third = push(&one, 405);
    assert_eq!(coalesce(first.as_bytes(), third.as_bytes()), Coalesced::Append);
}

/// The hash may have become inline since its expired fields were found.
#[test]
fn inline_hash_is_not_swept() {
    let (one, _) = pair();
    let mut value = Vec::new();
    Hash::put_all(&mut value, &[Element { name: b"field", value: b"value", expiry: None, external: None }]);
    let store = Action::Store { kind: ValueKind::Hash, value: Operand::default(), expiry: None };
    one.apply(0, "hash", store, &value);
    one.replica.sweep_fields(&Replica::cell(Database(0), b"hash"), u64::MAX).expect("a sound store");
    let (outcome, arena) = one.apply(0, "hash", Action::ReadAny, b"");
    assert!(matches!(outcome, Outcome::Found(found) if found.value.of(&arena) == value));
}

/// The replica has removed the field as expired, and the edit has removed its TTL just in time.
#[test]
fn late_edit_of_a_reaped_external_value_has_no_base() {
    const ADD: Change = |current, inputs, draft| {
        let new = std::iter::once(Element { value: b"value", ..Element::named(inputs.operand) }).collect();
        Hash::decode_or_empty(current.map(|current| current.value))
            .and_then(|hash| hash.insert_all(&new, draft.value))
            .expect("a hash");
        Effect::Write
    };
    // Hashes with one field, whose value is the external one with number 0, or a short one.
    const EXTERNAL: &[u8] = b"\x02\x02f\x81\xe8\x87\x80\x04\0";
    const SHORT: &[u8] = b"\x02\x02f\x01v";
    for (count, is_large) in [(1, false), (600, true)] {
        let (one, other) = pair();
        let params = Params { kind: Some(ValueKind::Hash), reach: Reach::Name, ..Params::default() };
        let add = |number| {
            let record = one.replicate("list", Action::Change(ADD, params), &element(number), &Context::new());
            Record::decode(record).expect("a record")
        };
        let records = Vec::from_iter((0..=count).map(add));
        records[..count].iter().for_each(|record| assert_stored(&other, record));
        assert_eq!(other.replica.large().chunk_count() > 0, is_large);
        let [base, dot] = [count - 1, count].map(|index| records[index].view().greatest().expect("a version").dot);
        let edit_adding = |added: &[u8]| {
            let mut edits = Vec::new();
            CollectionEdit::Named { removed: &[0], added }.encode(&mut edits);
            let delta = Delta { count: count + 1, bytes: 0, base: DeltaBase::Version(base), edits: &edits }.encode();
            let view = records[count].view();
            let mut draft = RecordDraft::from_record(&view);
            draft.replace_payload(dot, &delta);
            draft.to_record()
        };
        assert_eq!(merge_record(&other, "list", &edit_adding(EXTERNAL).view(), REPAIR), MergeResult::MissingBase);
        assert_stored(&other, &edit_adding(SHORT));
    }
}

#[test]
fn full_replica_accepts_deltas_that_shrink_a_collection() {
    const ADD: Change = |current, inputs, draft| {
        let new = std::iter::once(Element::named(inputs.operand)).collect();
        Set::decode_or_empty(current.map(|current| current.value))
            .and_then(|set| set.insert_all(&new, draft.value))
            .expect("a set");
        Effect::Write
    };
    const REMOVE: Change = |_, _, _| Effect::Remove;
    let (one, other) = pair();
    let change = |change, number| {
        let action =
            Action::Change(change, Params { kind: Some(ValueKind::Set), reach: Reach::Name, ..Params::default() });
        Record::decode(one.replicate("list", action, &element(number), &Context::new())).expect("a record")
    };
    (0..600).for_each(|number| assert_stored(&other, &change(ADD, number)));
    assert!(other.replica.large().chunk_count() > 0);
    other.machine.disk.set_capacity(Some(other.machine.disk.used_bytes() + (90 << 10)));
    let fill = |number: usize| {
        let _ = other.replica.engine().freeze();
        other.try_apply(0, &number.to_string(), Action::Write { value: Operand::default(), expiry: None }, b"v")
    };
    assert!((0..100).any(|number| fill(number).is_err()), "the disk never gets full");
    (0..9).for_each(|number| assert_stored(&other, &change(REMOVE, number)));
    let cell = Replica::cell(Database(0), b"list");
    let longer = change(ADD, 8);
    assert!(other.replica.merge_record(&cell, &longer.view(), REPAIR, &[]).is_err(), "the disk is not full");
}
