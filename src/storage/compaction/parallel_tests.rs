//! Tests of compactions that are divided among several threads.

use std::sync::Arc;

use annulus_env::sim::{Fault, OperationKind};
use parking_lot::Mutex;

use crate::compaction::plan::{CompactionPlan, plan};
use crate::compaction::split::split_keys;
use crate::compaction::tests::{fill, key, table_files};
use crate::compaction::unreadable::UnreadableTables;
use crate::compaction::{Compactor, PartStep};
use crate::error::Error;
use crate::table::BOUND_BYTES;
use crate::table_set::JobProgress;
use crate::table_set::tests::{Map, Store, check_reads, live_entries, options};

/// A store with four threads whose level 0 is full, and its contents. `key_of` gives the key for a number.
fn full_level0(seed: u64, count: u16, key_of: fn(u16) -> Vec<u8>) -> (Store, Map) {
    let store = Store::new(seed).with_threads(4);
    let mut model = Map::new();
    for round in 1..=2 {
        let numbers = (0..count).step_by(round.into());
        let batch: Map = numbers.clone().map(key_of).zip(fill(numbers, round).into_values()).collect();
        store.flush(&batch, round.into()).expect("sound");
        model.extend(batch);
    }
    (store, model)
}

fn merge_level0(store: &mut Store) -> Result<(), Error> {
    while store.tables.view().level0_runs() > 0 {
        store.compactor.step()?;
    }
    Ok(())
}

#[test]
fn parts_are_about_equal_and_committed_together() {
    let in_one_slot: fn(u16) -> Vec<u8> = |number| [&[0, 0][..], &number.to_be_bytes()].concat();
    let long: fn(u16) -> Vec<u8> = |number| [&number.to_be_bytes()[..], &[7; BOUND_BYTES + 9]].concat();
    for (count, key_of) in [(600, key as fn(u16) -> Vec<u8>), (6000, key), (600, in_one_slot), (600, long)] {
        let (mut store, model) = full_level0(1, count, key_of);
        let before = store.tables.view().id();
        let planned =
            plan(&store.tables.view(), store.compactor.shared.plan_limits(u64::MAX), &UnreadableTables::default());
        let Some(CompactionPlan::Merge(merge)) = planned else { panic!("level 0 is full") };
        let keys = split_keys(&merge, &store.options, 4);
        let percent: Vec<_> = keys.iter().map(|to| model.range(..to.clone()).count() * 100 / model.len()).collect();
        assert!(percent.len() == 3 && (1..).zip(&percent).all(|(n, at)| at.abs_diff(25 * n) < 8), "{percent:?}");
        merge_level0(&mut store).expect("sound");
        let view = store.tables.view();
        assert_eq!((view.id(), view.stats()[1].runs, view.stats()[1].keys), (before + 1, 1, u64::from(count)));
        check_reads(&view, &model, &model.keys().cloned().collect());
        store.compact().expect("sound");
        assert_eq!(live_entries(&store.reopen().tables.view()), model);
    }
}

#[test]
fn job_waits_for_a_part_that_another_thread_holds() {
    let (mut store, model) = full_level0(1, 600, key);
    let (queue, before) = (Arc::clone(store.compactor.queue()), store.tables.view().id());
    store.compactor.step().expect("sound");
    let idle = store.tables.compactor(Arc::clone(&store.filter) as _);
    let compactor: Arc<Mutex<Compactor>> = Arc::new(Mutex::new(std::mem::replace(&mut store.compactor, idle)));
    let (meanwhile, has_run) = (Arc::clone(&compactor), Arc::new(Mutex::new(false)));
    let hook_has_run = Arc::clone(&has_run);
    // It runs while the helper below writes its part.
    store.disk.meanwhile(move || {
        let Some(mut compactor) = meanwhile.try_lock() else { return };
        while !std::mem::replace(&mut *hook_has_run.lock(), compactor.is_waiting()) {
            assert_eq!(compactor.step().expect("sound"), JobProgress::Again);
        }
    });
    while queue.step() != PartStep::Ended {}
    assert!(*has_run.lock());
    assert_eq!((queue.step(), store.tables.view().id()), (PartStep::Empty, before));
    compactor.lock().step().expect("sound");
    assert_eq!((store.tables.view().id(), live_entries(&store.tables.view())), (before + 1, model));
}

#[test]
fn failure_of_one_part_discards_all() {
    for failing in 0..12 {
        let (mut store, model) = full_level0(1, 600, key);
        let (files, mut created) = (table_files(&store), 0..);
        store.disk.fail_where(move |operation| {
            (operation.kind == OperationKind::Create && created.next() == Some(failing)).then_some(Fault::Full)
        });
        assert!(matches!(merge_level0(&mut store), Err(Error::Full { .. })));
        assert_eq!((table_files(&store), store.tables.view().level0_runs()), (files, 2));
        store.compact().expect("space is back");
        assert_eq!(live_entries(&store.tables.view()), model);
    }
}

#[test]
fn crash_during_a_divided_job_loses_nothing() {
    let (mut store, _) = full_level0(1, 300, key);
    let begin = store.disk.changes();
    merge_level0(&mut store).expect("sound");
    for change in begin..store.disk.changes() {
        let (mut store, model) = full_level0(change, 300, key);
        store.disk.crash_at(change);
        assert!(merge_level0(&mut store).is_err(), "change {change}");
        let store = Store::open(store.disk.crash(), options()).expect("sound");
        assert_eq!(live_entries(&store.tables.view()), model, "change {change}");
    }
}
