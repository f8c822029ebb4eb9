//! What compaction chooses, keeps, drops and gives back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64;

use crate::env::{Clock as _, Step};
use crate::storage::compaction::aside::Aside;
use crate::storage::compaction::job::Job;
use crate::storage::compaction::plan::{Plan, gather, plan, reclaim};
use crate::storage::manifest::{Edit, Placed};
use crate::storage::run::Run;
use crate::storage::tables::Progress;
use crate::storage::tables::tests::{Map, Store, TOMBSTONE, check_reads, everything};

fn key(slot: u16) -> Vec<u8> {
    [&slot.to_be_bytes()[..], b"key"].concat()
}

/// Values of 100 bytes that do not compress.
fn fill(slots: impl Iterator<Item = u16>, value: u8) -> Map {
    let noise = |slot: u16| (0..100).map(|at| xxh3_64(&[slot as u8, (slot >> 8) as u8, value, at]) as u8).collect();
    slots.map(|slot| (key(slot), noise(slot))).collect()
}

fn shape(store: &Store) -> Vec<usize> {
    store.tables.view().levels.iter().map(Vec::len).collect()
}

#[test]
fn runs_move_down_level_by_level() {
    let mut store = Store::new(1);
    let mut model = Map::new();
    let keys: BTreeSet<_> = (0..400).map(key).collect();
    for round in 0..16u16 {
        let batch = fill((0..400).skip(usize::from(round) % 4).step_by(4), round as u8);
        store.flush(&batch, u64::from(round) + 1).expect("sound");
        model.extend(batch);
        store.compact().expect("sound");
        let shape = shape(&store);
        assert!(shape[0] < 2 && shape[1] < 2 && shape[2..].iter().all(|runs| *runs <= 1), "{shape:?}");
        check_reads(&store.tables.view(), &model, &keys);
    }
    let stats = store.tables.view().stats();
    assert!(stats[3].keys > 0, "the third level is in use: {stats:?}");
    assert!(stats.iter().map(|level| level.keys).sum::<u64>() < 800, "{stats:?}");
}

/// Has level 1 go down in slices, of runs that have tables of different ranges; how often a table was trimmed for it.
fn slices(key: fn(u16) -> Vec<u8>) -> usize {
    let mut store = Store::new(1);
    let mut model = Map::new();
    let keys: BTreeSet<_> = (0..2000).map(key).collect();
    for round in 0..4u16 {
        let batch = fill((0..2000).step_by(1 + usize::from(round) / 2 * 4), round as u8);
        let batch: Map =
            batch.into_iter().map(|(slot, value)| (key(u16::from_be_bytes([slot[0], slot[1]])), value)).collect();
        store.flush(&batch, u64::from(round) + 1).expect("sound");
        model.extend(batch);
        if round % 2 == 1 && round < 3 {
            store.compact().expect("sound");
        }
    }
    let (mut trimmed, mut firsts) = (0, BTreeMap::new());
    loop {
        let more = store.compactor.step().expect("sound") == Progress::Again;
        let view = store.tables.view();
        let before = trimmed;
        for info in view.levels[1].iter().flat_map(Run::tables).map(|table| &table.info) {
            let known = firsts.insert(info.number, info.first.clone());
            trimmed += usize::from(known.is_some_and(|first| first != info.first));
        }
        if before == 0 && trimmed > 0 {
            check_reads(&view, &model, &keys);
            store = store.reopen();
        }
        if !more {
            break;
        }
    }
    check_reads(&store.tables.view(), &model, &keys);
    trimmed
}

#[test]
fn a_slice_of_level_1_trims_what_straddles_it() {
    assert!(slices(key) > 0, "some slice ends inside of a table");
    // Otherwise one job would write all of it, more than a full disk has left.
    let in_one_slot = |number: u16| [&[0, 0][..], &number.to_be_bytes(), b"key"].concat();
    assert!(slices(in_one_slot) > 0, "some slice ends inside of an arc");
}

#[test]
fn tombstones_go_only_where_nothing_deeper_can_come_back() {
    let mut store = Store::new(1);
    store.flush(&fill(0..100, 1), 1).expect("sound");
    store.flush(&fill(100..200, 1), 2).expect("sound");
    store.compact().expect("sound");
    let deleted: Map = (0..100).map(|slot| (key(slot), TOMBSTONE.to_vec())).collect();
    store.flush(&deleted, 3).expect("sound");
    store.flush(&fill(300..301, 1), 4).expect("sound");
    while store.tables.view().levels[0].len() == 2 {
        store.compactor.step().expect("sound");
    }
    let view = store.tables.view();
    assert_eq!(view.get(&key(5)).expect("sound").as_deref(), Some(TOMBSTONE), "an older value lies in level 1 still");
    store.compact().expect("sound");
    let view = store.tables.view();
    assert!(view.get(&key(5)).expect("sound").is_none());
    assert_eq!(view.stats().iter().map(|level| level.keys).sum::<u64>(), 101);
    assert_eq!(everything(&view).len(), 101);
}

#[test]
fn values_are_replaced_on_the_way() {
    let mut store = Store::new(1);
    for stamp in 1..3 {
        store.flush(&Map::from([(key(stamp as u16), b"replace".to_vec())]), stamp).expect("sound");
    }
    store.compact().expect("sound");
    let all = everything(&store.tables.view());
    assert!(all.len() == 2 && all.values().all(|value| value == b"replaced"));
}

#[test]
fn dropped_tables_go_at_once_and_touched_ones_are_cleaned() {
    let mut store = Store::new(1);
    store.flush(&fill(0..100, 1), 1).expect("sound");
    store.drop_range(&key(0), &key(1000), 2).expect("sound");
    assert_eq!(shape(&store)[0], 0, "the whole table was in the range");
    store.flush(&fill(0..100, 2), 3).expect("sound");
    store.drop_range(&key(10), &key(20), 4).expect("sound");
    store.drop_range(&key(30), &key(40), 4).expect("sound");
    assert_eq!(store.tables.view().drops.ranges().len(), 2);
    store.compact().expect("sound");
    let view = store.tables.view();
    assert_eq!(view.stats().iter().map(|level| level.keys).sum::<u64>(), 80, "what was dropped is gone from the file");
    // The log is flushed up to stamp 4 only, so that a replay may still meet older entries.
    assert_eq!(view.drops.ranges().len(), 0, "nothing older is left");
    store.drop_range(&key(50), &key(60), 4).expect("sound");
    assert_eq!(everything(&store.tables.view()).len(), 70, "a drop of the same stamp as one that was applied");
}

#[test]
fn a_drop_during_a_compaction_wins() {
    let mut store = Store::new(1);
    store.flush(&fill(0..400, 1), 1).expect("sound");
    store.flush(&fill(0..400, 2), 2).expect("sound");
    for _ in 0..2 {
        assert_eq!(store.compactor.step().expect("sound"), Progress::Again);
    }
    store.drop_range(&key(0), &key(1000), 3).expect("sound");
    store.compact().expect("sound");
    assert_eq!(everything(&store.tables.view()), Map::new());
    assert_eq!(shape(&store).iter().sum::<usize>(), 0);
}

fn table_files(store: &Store) -> usize {
    let is_table = |path: &&std::path::PathBuf| path.extension().is_some_and(|kind| kind == "table");
    store.disk.files().iter().filter(is_table).count()
}

#[test]
fn no_step_removes_more_than_one_file() {
    let mut store = Store::new(1);
    store.flush(&fill(0..400, 1), 1).expect("sound");
    store.flush(&fill(0..400, 2), 2).expect("sound");
    let (mut before, mut removed) = (table_files(&store), 0);
    while store.compactor.step().expect("sound") == Progress::Again {
        let after = table_files(&store);
        assert!(after + 1 >= before, "{before} files became {after}");
        removed += usize::from(after < before);
        before = after;
    }
    assert!(removed > 10, "{removed}");
    let named: usize = store.tables.view().stats().iter().map(|level| level.tables).sum();
    assert_eq!(before, named, "nothing is left behind");
}

#[test]
fn files_stay_while_a_view_names_them() {
    let mut store = Store::new(1);
    store.flush(&fill(0..100, 1), 1).expect("sound");
    let old = store.tables.view();
    store.flush(&fill(0..100, 2), 2).expect("sound");
    store.compact().expect("sound");
    let with_old = table_files(&store);
    assert_eq!(everything(&old), fill(0..100, 1));
    drop(old);
    store.compact().expect("sound");
    assert!(table_files(&store) < with_old);
    assert_eq!(everything(&store.tables.view()), fill(0..100, 2));
}

#[test]
fn a_plan_needs_a_full_level() {
    let store = Store::new(1);
    assert!(plan(&store.tables.view(), (&store.options, u64::MAX), &Aside::default()).is_none());
    store.flush(&fill(0..10, 1), 1).expect("sound");
    assert!(plan(&store.tables.view(), (&store.options, u64::MAX), &Aside::default()).is_none());
    store.flush(&fill(0..10, 1), 2).expect("sound");
    match plan(&store.tables.view(), (&store.options, u64::MAX), &Aside::default()) {
        Some(Plan::Merge(merge)) => assert_eq!((merge.level, merge.inputs.len(), merge.deeper.len()), (1, 2, 0)),
        _ => panic!("two runs of level 0 are merged"),
    }
}

#[test]
fn where_little_is_free_the_oldest_runs_go_first() {
    let store = Store::new(1);
    for stamp in 1..6 {
        store.flush(&fill(0..100, stamp as u8), stamp).expect("sound");
    }
    let view = store.tables.view();
    let stamps = |room: u64| match plan(&view, (&store.options, room), &Aside::default()) {
        Some(Plan::Merge(merge)) => merge.inputs.iter().map(|run| run[0].info.max_stamp.0).collect::<Vec<_>>(),
        _ => panic!("level 0 is full"),
    };
    let run = view.levels[0][0].bytes();
    assert_eq!((stamps(5 * run + run / 2), stamps(2 * run + run / 2)), (vec![5, 4, 3, 2, 1], vec![2, 1]));
    assert_eq!(stamps(0), [1], "the least that there is to do, for it may fit all the same");
}

#[test]
fn where_no_slice_of_level_1_fits_its_newest_runs_become_one() {
    let store = Store::new(1);
    for stamp in 1..6 {
        store.flush(&fill(0..if stamp >= 4 { 10 } else { 100 }, stamp as u8), stamp).expect("sound");
        give(&store, (0, 1));
    }
    let view = store.tables.view();
    let room = view.levels[1][..2].iter().map(Run::bytes).sum();
    match plan(&view, (&store.options, room), &Aside::default()) {
        Some(Plan::Merge(merge)) => {
            let stamps: Vec<_> = merge.inputs.iter().map(|run| run[0].info.max_stamp.0).collect();
            assert_eq!((merge.level, stamps, merge.deeper.len()), (1, vec![5, 4], 3));
        }
        _ => panic!("level 1 is full"),
    }
}

#[test]
fn what_was_overwritten_goes_once_writes_have_paused() {
    let mut store = Store::new(1);
    store.options.level0_runs = 9;
    let mut store = store.reopen();
    let keys = |store: &Store| store.tables.view().stats().iter().map(|level| level.keys).sum::<u64>();
    let pause = |store: &mut Store| {
        store.compact().expect("sound");
        let Step::After(pause) = store.compactor.rest() else { panic!("it looks again") };
        pause
    };
    for stamp in 1..4 {
        store.flush(&fill(0..400, stamp as u8), stamp).expect("sound");
    }
    let first = pause(&mut store);
    store.clock.advance(first / 2);
    store.flush(&fill(0..400, 4), 4).expect("sound");
    let second = pause(&mut store);
    assert_eq!(second, first, "the wait begins anew");
    store.clock.advance(second - Duration::from_nanos(1));
    assert_eq!((pause(&mut store), keys(&store)), (Duration::from_nanos(1), 1600));
    store.clock.advance(Duration::from_nanos(1));
    store.compact().expect("sound");
    assert_eq!((keys(&store), store.compactor.rest()), (400, Step::Idle));
    assert_eq!(shape(&store)[..2], [0, 0]);
    assert_eq!(everything(&store.tables.view()), fill(0..400, 4));
}

#[test]
fn where_room_is_short_deletes_free_space_at_once_and_at_full_speed() {
    let mut store = Store::new(1);
    for stamp in 1..4 {
        store.flush(&fill((stamp as u16..1200).step_by(3), 1), stamp).expect("sound");
        give(&store, (0, 1));
    }
    store.compact().expect("sound");
    let deleted: Map = (1..1200).step_by(2).map(|slot| (key(slot), TOMBSTONE.to_vec())).collect();
    store.flush(&deleted, 4).expect("sound");
    let keys = |store: &Store| store.tables.view().stats().iter().map(|level| level.keys).sum::<u64>();
    store.compact().expect("sound");
    assert_eq!(keys(&store), 1199 + 600, "with room they wait for a pause of writes");
    store.compactor.note_shortage(true);
    store.compact().expect("sound");
    assert_eq!(keys(&store), 599);
    store.compactor.passed = 1 << 30;
    assert_eq!(store.compactor.next_step(), Step::Again);
    let before = store.tables.view().id();
    store.flush(&fill(2000..2001, 1), 5).expect("sound");
    store.compact().expect("sound");
    assert_eq!(store.tables.view().id(), before + 1, "nothing is merged that frees nothing");
}

#[test]
fn nothing_is_merged_in_a_pause_where_keys_were_only_added() {
    let mut store = Store::new(1);
    for stamp in 1..4 {
        store.flush(&fill((stamp as u16..1200).step_by(4), 1), stamp).expect("sound");
        store.compact().expect("sound");
    }
    let before = shape(&store);
    store.clock.advance(Duration::from_secs(60));
    store.compact().expect("sound");
    assert_eq!((shape(&store), store.compactor.rest()), (before, Step::Idle));
}

/// Lets `time` pass without a write.
fn rest(store: &mut Store, time: Duration) {
    let end = store.clock.monotonic() + time;
    loop {
        store.compact().expect("sound");
        let left = end.saturating_sub(store.clock.monotonic());
        match store.compactor.rest() {
            Step::After(pause) if pause < left => store.clock.advance(pause),
            _ => return store.clock.advance(left),
        }
    }
}

#[test]
fn what_had_to_stay_for_a_while_goes_by_itself_once_its_time_has_come() {
    let mut store = Store::new(1);
    let deleted: Map = (0..390).map(|slot| (key(slot), TOMBSTONE.to_vec())).collect();
    store.flush(&fill(0..400, 1), 1).expect("sound");
    store.flush(&deleted, 2).expect("sound");
    store.filter.waits.store(true, Ordering::Relaxed);
    rest(&mut store, Duration::from_secs(60));
    assert_eq!((shape(&store)[..2].to_vec(), everything(&store.tables.view())), (vec![0, 0], fill(390..400, 1)));
    // The tables know that there is something to wait for, not the compactor.
    store = store.reopen();
    store.filter.waits.store(true, Ordering::Relaxed);
    let before = store.tables.view().id();
    rest(&mut store, Duration::from_secs(600));
    assert_eq!(store.tables.view().id(), before, "nothing is written for nothing");
    store.filter.waits.store(false, Ordering::Relaxed);
    rest(&mut store, Duration::from_secs(60));
    let entries = store.tables.view().stats().iter().map(|level| level.keys).sum::<u64>();
    assert!(entries < 40, "{entries}: a few stay beside the values of their table");
    assert_eq!((everything(&store.tables.view()), store.compactor.rest()), (fill(390..400, 1), Step::Idle));
}

#[test]
fn deletes_of_keys_that_no_table_has_go_once_writes_have_paused() {
    let mut store = Store::new(1);
    let deleted: Map = (0..400).map(|slot| (key(slot), TOMBSTONE.to_vec())).collect();
    store.flush(&deleted, 1).expect("sound");
    rest(&mut store, Duration::from_secs(60));
    assert_eq!(shape(&store).iter().sum::<usize>(), 0);
}

#[test]
fn what_was_little_beside_the_rest_goes_too_once_that_is_gone() {
    let mut store = Store::new(1);
    let deleted = |slots: std::ops::Range<u16>| -> Map { slots.map(|slot| (key(slot), TOMBSTONE.to_vec())).collect() };
    store.filter.waits.store(true, Ordering::Relaxed);
    for (slots, stamp) in [(0..2000, 1), (0..50, 2)] {
        store.flush(&deleted(slots), stamp).expect("sound");
        rest(&mut store, Duration::from_secs(60));
    }
    assert_eq!(shape(&store)[0], 1, "a merge would not be worth it");
    store.filter.waits.store(false, Ordering::Relaxed);
    rest(&mut store, Duration::from_secs(60));
    assert_eq!(shape(&store).iter().sum::<usize>(), 0);
}

/// Gives all tables of a level to another one.
fn give(store: &Store, (from, to): (usize, u8)) {
    let mut edit = Edit::default();
    for table in store.tables.view().levels[from].iter().flat_map(Run::tables) {
        edit.removed.push(table.info.number);
        // From level 2 on there is one run.
        let run = if to > 1 { 0 } else { table.info.max_stamp.0 };
        edit.added.push(Placed { level: to, run, info: table.info.clone() });
    }
    assert!(store.compactor.shared.commit(edit).expect("sound"));
}

#[test]
fn a_table_that_overlaps_much_moves_down_in_slices_that_a_full_disk_has_room_for() {
    let mut store = Store::new(1);
    store.options.memtable_bytes = 1 << 20;
    let mut store = store.reopen();
    store.flush(&fill(0..4000, 1), 1).expect("sound");
    give(&store, (0, 3));
    let deleted: Map = (0..4000).step_by(100).map(|slot| (key(slot), TOMBSTONE.to_vec())).collect();
    store.flush(&deleted, 2).expect("sound");
    give(&store, (0, 2));
    let mut jobs = 0;
    while let Some(plan) = gather(&store.tables.view(), (&store.options, u64::MAX), &Aside::default()) {
        let Plan::Merge(merge) = plan else { panic!("they overlap") };
        let bytes: u64 = merge.inputs.iter().flatten().map(|table| table.info.bytes).sum();
        assert!(bytes < 14 * store.options.table_bytes, "{bytes} bytes at once");
        store.compactor.job = Some(Job::new(&store.compactor.shared, &store.tables.view(), merge));
        store.compact().expect("sound");
        jobs += 1;
    }
    assert!(jobs > 5, "{jobs}");
    let left = fill((0..4000).filter(|slot| slot % 100 > 0), 1);
    assert_eq!((everything(&store.tables.view()), shape(&store)[..4].to_vec()), (left, vec![0, 0, 0, 1]));
}

#[test]
fn deletes_free_space_where_there_is_no_room_for_a_usual_slice() {
    let mut store = Store::new(1);
    (store.options.memtable_bytes, store.options.level1_runs) = (1 << 20, 9);
    let mut store = store.reopen();
    let deleted: Map = (0..4000).step_by(2).map(|slot| (key(slot), TOMBSTONE.to_vec())).collect();
    for (stamp, entries, level) in [(1, fill(0..4000, 1), 2), (2, fill((1..4000).step_by(4), 1), 1), (3, deleted, 1)] {
        store.flush(&entries, stamp).expect("sound");
        give(&store, (0, level));
    }
    let (room, mut newest) = (5 * store.options.table_bytes, None);
    while let Some(plan) = reclaim(&store.tables.view(), (&store.options, room), &Aside::default(), &mut newest) {
        assert!(plan.bytes() <= room, "{} bytes would be tried for ever", plan.bytes());
        let Plan::Merge(merge) = plan else { panic!("they overlap") };
        store.compactor.job = Some(Job::new(&store.compactor.shared, &store.tables.view(), merge));
        store.compact().expect("sound");
    }
    let left = fill((1..4000).step_by(2), 1);
    assert_eq!((everything(&store.tables.view()), shape(&store)[..3].to_vec()), (left, vec![0, 0, 1]));
}

#[test]
fn runs_do_not_pile_up_without_end_behind_a_damaged_table() {
    let mut store = Store::new(1);
    store.options.stop_runs = 4;
    let mut store = store.reopen();
    store.flush(&fill(0..100, 1), 1).expect("sound");
    give(&store, (0, 2));
    let path = store.tables.view().levels[2][0].tables()[0].file.path().to_owned();
    store.disk.flip_bit(path.strip_prefix("/").expect("an absolute path"), 100);
    for round in 2..40 {
        store.flush(&fill(0..100, round), u64::from(round)).expect("sound");
        while !matches!(store.compactor.step(), Ok(Progress::Done)) {}
        assert!(shape(&store)[0] < 2 && shape(&store)[1] <= 4, "{:?}", shape(&store));
    }
    assert_eq!(store.compactor.obstacle(), Some(&*path));
    let (slot, value) = (key(99), fill(99..100, 39));
    assert_eq!(store.tables.view().get(&slot).expect("sound").as_deref(), value.get(&slot).map(Vec::as_slice));
}
