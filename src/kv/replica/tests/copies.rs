//! Tests of catching up with a large collection from edits or a copy, between two replicas.

use std::collections::BTreeMap;

use annulus_base::types::Database;
use annulus_model::causality::{HashBounds, PurgeBounds, Record, merge};
use annulus_model::collection::list::ListEnd;
use annulus_storage::ScanLimit;

use crate::replica::large::copy_target::IncomingCopy;
use crate::replica::tests::deltas::{assert_stored, list, pair, pop, push};
use crate::replica::tests::harness::TestReplica;
use crate::replica::tests::large_lists::{PUSH, params};
use crate::replica::tests::replication::{REPAIR, member, merge_record, read_record};
use crate::replica::{Action, MergeResult, Preparation, Reach, RecordOrigin, Replica};

fn cell() -> Vec<u8> {
    Replica::cell(Database(0), b"list")
}

/// Returns two replicas, of which the first has a list of more than one page.
fn source_and_empty_target() -> (TestReplica, TestReplica) {
    let (source, target) = pair();
    for number in 0..700 {
        let action = Action::Change(PUSH, params([1, 0, 0], Reach::Edge { end: ListEnd::Right }));
        source.apply(0, "list", action, format!("{number:900}").as_bytes());
    }
    (source, target)
}

/// Copies the page `number` and returns whether it was the last.
fn copy_page(source: &TestReplica, target: &TestReplica, copy: &IncomingCopy, number: u64) -> bool {
    let (offer, _) = source.replica.large().edit_page(&cell(), &[]).expect("readable");
    let page = source.replica.large().chunk_page(&cell(), offer.chunk_sets[0].1, 1, number).expect("the next page");
    while target.replica.large().write_chunk_page(copy, &page).expect("room").is_none() {
        target.compact();
    }
    page.end.is_some()
}

fn copy_from_page(source: &TestReplica, target: &TestReplica, copy: &IncomingCopy, first: u64) {
    assert!((first..10).any(|number| copy_page(source, target, copy, number)));
}

/// Prepares the source's version from the steps that it offers, and returns its record.
fn prepare(source: &TestReplica, target: &TestReplica) -> (Preparation, Record) {
    let mut known = Vec::new();
    let cell = cell();
    let replica = &target.replica;
    let fetched = replica.fetch(vec![cell.clone()]).expect("a sound disk");
    replica
        .read_record(&cell, &fetched, &mut |mine| known = replica.large_store().base_versions(&cell, mine))
        .expect("readable");
    let (page, _) = source.replica.large().edit_page(&cell, &known).expect("readable");
    let steps: BTreeMap<_, _> = page.steps.into_iter().map(|step| (step.dot, step)).collect();
    let record = Record::decode(page.record).expect("a record");
    (replica.large().prepare_versions(&cell, &record.view(), &steps).expect("readable"), record)
}

#[test]
fn copy_includes_the_changes_made_between_its_pages() {
    let (source, target) = source_and_empty_target();
    let copy = target.replica.large().begin_copy(&cell());
    assert!(!copy_page(&source, &target, &copy, 0));
    drop(pop(&source, 30));
    for number in 0..40 {
        source.apply(
            0,
            "list",
            Action::Change(PUSH, params([0, 0, 0], Reach::Edge { end: ListEnd::Left })),
            &[number; 300],
        );
    }
    source.compact();
    copy_from_page(&source, &target, &copy, 1);
    drop(push(&source, 1));
    let (prepared, record) = prepare(&source, &target);
    assert_eq!((prepared, list(&target).len()), (Preparation::Done(1), 0), "nothing shows before the merge");
    assert_stored(&target, &record);
    assert!(list(&target) == list(&source));
    assert_eq!(target.replica.large().chunk_count(), source.replica.large().chunk_count());
}

#[test]
fn last_page_can_be_requested_again() {
    let (source, _) = source_and_empty_target();
    let chunk_set = source.replica.large().edit_page(&cell(), &[]).expect("readable").0.chunk_sets[0].1;
    let page = |id, number| source.replica.large().chunk_page(&cell(), chunk_set, id, number).expect("a page");
    // More copies than a node sends at a time.
    for id in 0..70 {
        let (number, last) = (0..10).map(|it| (it, page(id, it))).find(|(_, it)| it.end.is_some()).expect("an end");
        assert!(!source.replica.large_store().sources.has_any(), "writers still mark chunks");
        drop(pop(&source, 1));
        assert!(page(id, number) == last);
    }
}

#[test]
fn compaction_spares_a_copy_until_it_is_stored_or_abandoned() {
    for is_stored in [true, false] {
        let (source, target) = source_and_empty_target();
        let copy = target.replica.large().begin_copy(&cell());
        copy_from_page(&source, &target, &copy, 0);
        target.compact_all();
        if is_stored {
            assert_stored(&target, &prepare(&source, &target).1);
        }
        drop(copy);
        target.replica.large_store().forget_fetched(&cell());
        let (chunk, value) = target.chunks().swap_remove(0);
        let decision = target.replica.gc.floors.chunk_gc.judge(&chunk, &value, annulus_storage::Depth::Deepest);
        assert_eq!(decision == annulus_storage::FilterDecision::Keep, is_stored);
        assert_eq!(list(&target) == list(&source), is_stored);
    }
}

#[test]
fn copy_is_not_used_after_data_was_lost() {
    let (source, target) = source_and_empty_target();
    let copy = target.replica.large().begin_copy(&cell());
    copy_from_page(&source, &target, &copy, 0);
    let (_, record) = prepare(&source, &target);
    assert!(target.replica.salvage(&crate::replica::Damage::unknown(target.replica.layout())).expect("a sound disk"));
    assert_eq!(merge_record(&target, "list", &record.view(), REPAIR), MergeResult::MissingBase);
}

#[test]
fn prepared_version_is_not_used_after_its_base_has_changed() {
    let (source, target) = pair();
    (0..400).for_each(|number| assert_stored(&target, &push(&source, number)));
    let missed = pop(&source, 100);
    (400..500).for_each(|number| drop(push(&source, number)));
    let (prepared, record) = prepare(&source, &target);
    assert_eq!(prepared, Preparation::Done(1));
    assert_stored(&target, &missed);
    assert_eq!(merge_record(&target, "list", &record.view(), REPAIR), MergeResult::MissingBase);
    assert_stored(&target, &prepare(&source, &target).1);
    assert_eq!(
        (list(&target), read_record(&target, "list").view().context()),
        (list(&source), record.view().context())
    );
}

/// Returns two replicas of one list. The second has edited it since, as another actor.
fn outdated_and_current() -> (TestReplica, TestReplica) {
    let (outdated, current) = pair();
    (0..400).for_each(|number| assert_stored(&current, &push(&outdated, number)));
    drop(pop(&current, 3));
    drop(push(&current, 400));
    (outdated, current)
}

/// Returns a new replica that has copied the chunks of `source`, and has not stored a record yet.
fn with_copy_of(source: &TestReplica) -> TestReplica {
    let target = member(3);
    target.join_cluster();
    copy_from_page(source, &target, &target.replica.large().begin_copy(&cell()), 0);
    target
}

/// Returns `record` as it is once the purge floor has passed it, without the context entries of earlier writers.
fn trimmed(record: &Record) -> Record {
    let floor = record.view().newest_time();
    merge(&record.view(), &record.view(), PurgeBounds { fence: floor, floor }).expect("room").plan.to_record()
}

#[test]
fn stored_base_is_superseded_although_the_context_was_trimmed() {
    let (restored, current) = outdated_and_current();
    assert_stored(&restored, &trimmed(&prepare(&current, &restored).1));
    let new = with_copy_of(&restored);
    assert_stored(&new, &prepare(&current, &new).1);
    assert!(list(&new) == list(&current), "the edits were applied twice");
    assert_eq!(read_record(&restored, "list").view().versions().count(), 1);
}

#[test]
fn base_is_superseded_although_the_record_has_it_as_a_sibling() {
    let (restored, current) = outdated_and_current();
    let old = read_record(&restored, "list");
    let new = trimmed(&prepare(&current, &restored).1);
    let both = merge(&old.view(), &new.view(), PurgeBounds::default()).expect("room").plan.to_record();
    assert_eq!(both.view().versions().count(), 2);
    assert_stored(&restored, &both);
    assert_eq!(read_record(&restored, "list").view().versions().count(), 1);
    assert!(list(&restored) == list(&current));
}

/// Returns a replica of a list, and two that have each edited that version, with the records that they have sent.
fn base_and_siblings() -> (TestReplica, [(TestReplica, Record); 2]) {
    let (base, first) = pair();
    let second = member(3);
    second.join_cluster();
    for record in (0..400).map(|number| push(&base, number)) {
        assert_stored(&first, &record);
        assert_stored(&second, &record);
    }
    let popped = pop(&first, 3);
    let pushed = push(&second, 400);
    (base, [(first, popped), (second, pushed)])
}

#[test]
fn siblings_from_separate_catch_ups_do_not_share_a_base() {
    let (base, [(first, _), (second, _)]) = base_and_siblings();
    assert_eq!(prepare(&first, &base).0, Preparation::Done(1));
    assert!(matches!(prepare(&second, &base).0, Preparation::NoPath(_)), "it needs a copy");
}

#[test]
fn sibling_deltas_are_not_applied_to_one_base() {
    let (base, [(_, popped), (_, pushed)]) = base_and_siblings();
    let before = list(&base);
    let both = merge(&popped.view(), &pushed.view(), PurgeBounds::default()).expect("room").plan.to_record();
    assert_eq!(both.view().versions().count(), 2);
    assert!(matches!(merge_record(&base, "list", &both.view(), REPAIR), MergeResult::MissingBase));
    assert!(list(&base) == before);
}

#[test]
fn copy_is_no_base_once_a_record_refers_to_it() {
    for has_purged in [false, true] {
        let (restored, current) = outdated_and_current();
        let new = with_copy_of(&restored);
        let record = trimmed(&prepare(&current, &new).1);
        let fence = record.view().newest_time();
        if has_purged {
            new.replica.gc().floors.raise_floor(new.replica.partition_of_cell(&cell()), fence);
        }
        let merged = merge_record(&new, "list", &record.view(), RecordOrigin { fence, ..REPAIR });
        assert!(matches!(merged, MergeResult::Stored(_)), "{merged:?}");
        assert_ne!(prepare(&restored, &new).0, Preparation::Done(1), "the old header would get the new chunks");
        assert!(list(&new) == list(&current));
    }
}

#[test]
fn anti_entropy_skips_chunks() {
    let (source, _) = source_and_empty_target();
    let mut range = source.replica.partition_range(source.replica.partition_of_cell(&cell()));
    let limit = ScanLimit { entries: 10, bytes: 1 << 20 };
    let common = HashBounds::default();
    let mut pages = 1;
    while let Some(next) =
        source.replica.scan_hashed(&range, limit, common, false, &mut |_, _, _| ()).expect("readable").next
    {
        (range.from, pages) = (next, pages + 1);
    }
    assert!(pages <= 2, "{pages} pages");
}
