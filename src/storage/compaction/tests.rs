//! Tests of which compactions are chosen, which entries they keep or drop, and the space they free.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use annulus_base::types::Lsn;
use annulus_env::{Clock as _, Step};
use xxhash_rust::xxh3::xxh3_64;

use crate::compaction::plan::{CompactionPlan, move_down, plan};
use crate::compaction::unreadable::UnreadableTables;
use crate::manifest::{ManifestEdit, PlacedTable};
use crate::options::Options;
use crate::range_drop::TableAge;
use crate::run::Run;
use crate::table::Compression;
use crate::table_set::JobProgress;
use crate::table_set::tests::{Map, Store, TOMBSTONE, check_reads, live_entries};

pub(super) fn key(slot: u16) -> Vec<u8> {
    [&slot.to_be_bytes()[..], b"key"].concat()
}

/// Values of 100 bytes that do not compress.
pub(super) fn fill(slots: impl Iterator<Item = u16>, value: u8) -> Map {
    let noise = |slot: u16| (0..100).map(|at| xxh3_64(&[slot as u8, (slot >> 8) as u8, value, at]) as u8).collect();
    slots.map(|slot| (key(slot), noise(slot))).collect()
}

fn runs_per_level(store: &Store) -> Vec<usize> {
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
        let shape = runs_per_level(&store);
        assert!(shape[0] < 2 && shape[1] < 2 && shape[2..].iter().all(|runs| *runs <= 1), "{shape:?}");
        check_reads(&store.tables.view(), &model, &keys);
    }
    let stats = store.tables.view().stats();
    assert!(stats[3].keys > 0, "the third level is in use: {stats:?}");
    assert!(stats.iter().map(|level| level.keys).sum::<u64>() < 800, "{stats:?}");
}

/// Compacts level 1 in slices, from runs whose tables have different ranges. Returns how often a table was trimmed.
fn count_trimmed_tables(key: fn(u16) -> Vec<u8>) -> usize {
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
        let more = store.compactor.step().expect("sound") == JobProgress::Again;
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
fn level1_slice_trims_straddling_tables() {
    assert!(count_trimmed_tables(key) > 0, "some slice ends inside of a table");
    // Otherwise one job would write the whole partition, more than a full disk has left.
    let in_one_slot = |number: u16| [&[0, 0][..], &number.to_be_bytes(), b"key"].concat();
    assert!(count_trimmed_tables(in_one_slot) > 0, "some slice ends inside a partition");
}

#[test]
fn tombstones_are_dropped_only_at_the_deepest_level() {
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
    assert_eq!(live_entries(&view).len(), 101);
}

#[test]
fn filter_replaces_values() {
    let mut store = Store::new(1);
    for lsn in 1..3 {
        store.flush(&Map::from([(key(lsn as u16), b"replace".to_vec())]), lsn).expect("sound");
    }
    store.compact().expect("sound");
    let all = live_entries(&store.tables.view());
    assert!(all.len() == 2 && all.values().all(|value| value == b"replaced"));
}

#[test]
fn range_drop_removes_covered_tables_and_rewrites_overlapping_ones() {
    let mut store = Store::new(1);
    store.flush(&fill(0..100, 1), 1).expect("sound");
    store.drop_range(&key(0), &key(1000), 2).expect("sound");
    assert_eq!(runs_per_level(&store)[0], 0, "the whole table was in the range");
    store.flush(&fill(0..100, 2), 3).expect("sound");
    store.drop_range(&key(10), &key(20), 4).expect("sound");
    store.drop_range(&key(30), &key(40), 4).expect("sound");
    assert_eq!(store.tables.view().drops.ranges().len(), 2);
    store.compact().expect("sound");
    let view = store.tables.view();
    assert_eq!(view.stats().iter().map(|level| level.keys).sum::<u64>(), 80, "what was dropped is gone from the file");
    // The WAL is flushed only up to LSN 4, so replay may still find older entries.
    assert_eq!(view.drops.ranges().len(), 0, "nothing older is left");
    store.drop_range(&key(50), &key(60), 4).expect("sound");
    assert_eq!(live_entries(&store.tables.view()).len(), 70, "a drop of the same stamp as one that was applied");
}

#[test]
fn a_drop_during_a_compaction_wins() {
    let mut store = Store::new(1);
    store.flush(&fill(0..400, 1), 1).expect("sound");
    store.flush(&fill(0..400, 2), 2).expect("sound");
    for _ in 0..2 {
        assert_eq!(store.compactor.step().expect("sound"), JobProgress::Again);
    }
    store.drop_range(&key(0), &key(1000), 3).expect("sound");
    store.compact().expect("sound");
    assert_eq!(live_entries(&store.tables.view()), Map::new());
    assert_eq!(runs_per_level(&store).iter().sum::<usize>(), 0);
}

pub(super) fn table_files(store: &Store) -> usize {
    let is_table = |path: &&std::path::PathBuf| path.extension().is_some_and(|kind| kind == "table");
    store.disk.files().iter().filter(is_table).count()
}

#[test]
fn no_step_removes_more_than_one_file() {
    let mut store = Store::new(1);
    store.flush(&fill(0..400, 1), 1).expect("sound");
    store.flush(&fill(0..400, 2), 2).expect("sound");
    let (mut before, mut removed) = (table_files(&store), 0);
    while store.compactor.step().expect("sound") == JobProgress::Again {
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
fn files_stay_while_a_view_references_them() {
    let mut store = Store::new(1);
    store.flush(&fill(0..100, 1), 1).expect("sound");
    let old = store.tables.view();
    store.flush(&fill(0..100, 2), 2).expect("sound");
    store.compact().expect("sound");
    let with_old = table_files(&store);
    assert_eq!(live_entries(&old), fill(0..100, 1));
    drop(old);
    store.compact().expect("sound");
    assert!(table_files(&store) < with_old);
    assert_eq!(live_entries(&store.tables.view()), fill(0..100, 2));
}

#[test]
fn a_plan_needs_a_full_level() {
    let store = Store::new(1);
    assert!(
        plan(&store.tables.view(), store.compactor.shared.plan_limits(u64::MAX), &UnreadableTables::default())
            .is_none()
    );
    store.flush(&fill(0..10, 1), 1).expect("sound");
    assert!(
        plan(&store.tables.view(), store.compactor.shared.plan_limits(u64::MAX), &UnreadableTables::default())
            .is_none()
    );
    store.flush(&fill(0..10, 1), 2).expect("sound");
    match plan(&store.tables.view(), store.compactor.shared.plan_limits(u64::MAX), &UnreadableTables::default()) {
        Some(CompactionPlan::Merge(merge)) => {
            assert_eq!((merge.level, merge.inputs.len(), merge.deeper.len()), (1, 2, 0))
        }
        _ => panic!("two runs of level 0 are merged"),
    }
}

#[test]
fn low_space_merges_oldest_runs_first() {
    let store = Store::new(1);
    for lsn in 1..6 {
        store.flush(&fill(0..100, lsn as u8), lsn).expect("sound");
    }
    let view = store.tables.view();
    let lsns = |room: u64| match plan(&view, store.compactor.shared.plan_limits(room), &UnreadableTables::default()) {
        Some(CompactionPlan::Merge(merge)) => merge.inputs.iter().map(|run| run[0].info.max_lsn.0).collect::<Vec<_>>(),
        _ => panic!("level 0 is full"),
    };
    let run = view.levels[0][0].bytes();
    assert_eq!((lsns(5 * run + run / 2), lsns(2 * run + run / 2)), (vec![5, 4, 3, 2, 1], vec![2, 1]));
    assert_eq!(lsns(0), [1], "the least that there is to do, for it may fit all the same");
}

#[test]
fn newest_level1_runs_merge_when_no_slice_fits() {
    let store = Store::new(1);
    for lsn in 1..6 {
        store.flush(&fill(0..if lsn >= 4 { 10 } else { 100 }, lsn as u8), lsn).expect("sound");
        move_level(&store, (0, 1));
    }
    let view = store.tables.view();
    let room = view.levels[1][..2].iter().map(Run::bytes).sum();
    match plan(&view, store.compactor.shared.plan_limits(room), &UnreadableTables::default()) {
        Some(CompactionPlan::Merge(merge)) => {
            let lsns: Vec<_> = merge.inputs.iter().map(|run| run[0].info.max_lsn.0).collect();
            assert_eq!((merge.level, lsns, merge.deeper.len()), (1, vec![5, 4], 3));
        }
        _ => panic!("level 1 is full"),
    }
}

#[test]
fn low_space_compacts_deletes_immediately() {
    let mut store = Store::new(1);
    for lsn in 1..4 {
        store.flush(&fill((lsn as u16..1200).step_by(3), 1), lsn).expect("sound");
        move_level(&store, (0, 1));
    }
    store.compact().expect("sound");
    let deleted: Map = (1..1200).step_by(2).map(|slot| (key(slot), TOMBSTONE.to_vec())).collect();
    store.flush(&deleted, 4).expect("sound");
    let keys = |store: &Store| store.tables.view().stats().iter().map(|level| level.keys).sum::<u64>();
    store.compact().expect("sound");
    assert_eq!(keys(&store), 1199 + 600, "with room they wait for the next estimate");
    store.compactor.set_low_on_space(true);
    store.compact().expect("sound");
    assert_eq!(keys(&store), 599);
    let before = store.tables.view().id();
    store.flush(&fill(2000..2001, 1), 5).expect("sound");
    store.compact().expect("sound");
    assert_eq!(store.tables.view().id(), before + 1, "nothing is merged that frees nothing");
}

/// Lets `time` pass without a write, compacting whenever it is due.
pub(super) fn idle_for(store: &mut Store, time: Duration) {
    let end = store.clock.monotonic() + time;
    loop {
        store.compact().expect("sound");
        let left = end.saturating_sub(store.clock.monotonic());
        match store.compactor.idle_step() {
            Step::After(pause) if pause < left => store.clock.advance(pause),
            _ => return store.clock.advance(left),
        }
    }
}

/// Moves all tables of one level to another.
pub(super) fn move_level(store: &Store, (from, to): (usize, u8)) {
    let mut edit = ManifestEdit::default();
    for table in store.tables.view().levels[from].iter().flat_map(Run::tables) {
        edit.removed.push(table.info.number);
        // Levels from 2 down have a single run.
        let run = if to > 1 { 0 } else { table.info.max_lsn.0 };
        edit.added.push(PlacedTable { level: to, run, info: table.info.clone() });
    }
    assert!(store.compactor.shared.commit(edit).expect("sound"));
}

#[test]
fn table_with_large_overlap_moves_down_in_slices() {
    let mut store = Store::new(1);
    store.options.memtable_bytes = 1 << 20;
    let mut store = store.reopen();
    store.flush(&fill(0..4000, 1), 1).expect("sound");
    move_level(&store, (0, 3));
    let deleted: Map = (0..4000).step_by(100).map(|slot| (key(slot), TOMBSTONE.to_vec())).collect();
    store.flush(&deleted, 2).expect("sound");
    move_level(&store, (0, 2));
    let mut jobs = 0;
    while let Some(plan) =
        move_down(&store.tables.view(), store.compactor.shared.plan_limits(u64::MAX), 2, &UnreadableTables::default())
    {
        let CompactionPlan::Merge(merge) = plan else { panic!("they overlap") };
        let bytes: u64 = merge.inputs.iter().flatten().map(|table| table.info.bytes).sum();
        assert!(bytes < 14 * store.options.table_bytes, "{bytes} bytes at once");
        store.compactor.start_job(&store.tables.view(), merge).expect("sound");
        store.compact().expect("sound");
        jobs += 1;
    }
    assert!(jobs > 5, "{jobs}");
    let left = fill((0..4000).filter(|slot| slot % 100 > 0), 1);
    assert_eq!((live_entries(&store.tables.view()), runs_per_level(&store)[..4].to_vec()), (left, vec![0, 0, 0, 1]));
}

#[test]
fn runs_stay_bounded_above_a_corrupt_table() {
    let mut store = Store::new(1);
    store.options.stop_runs = 4;
    let mut store = store.reopen();
    store.flush(&fill(0..100, 1), 1).expect("sound");
    move_level(&store, (0, 2));
    let path = store.tables.view().levels[2][0].tables()[0].file.path().to_owned();
    store.disk.flip_bit(path.strip_prefix("/").expect("an absolute path"), 100);
    for round in 2..40 {
        store.flush(&fill(0..100, round), u64::from(round)).expect("sound");
        while !matches!(store.compactor.step(), Ok(JobProgress::Done)) {}
        assert!(runs_per_level(&store)[0] < 2 && runs_per_level(&store)[1] <= 4, "{:?}", runs_per_level(&store));
    }
    assert_eq!(store.compactor.blocking_table(), Some(&*path));
    let (slot, value) = (key(99), fill(99..100, 39));
    assert_eq!(store.tables.view().get(&slot).expect("sound").as_deref(), value.get(&slot).map(Vec::as_slice));
}

#[test]
fn compaction_is_discarded_if_an_ingest_has_filled_its_gap() {
    let mut store = Store::new(69);
    let (mut all, ingested) = (fill((0..10).map(|slot| slot * 100), 2), fill(450..451, 3));
    place(&store, 3, &fill(0..1, 1));
    place(&store, 2, &all);
    let view = store.tables.view();
    let limits = store.compactor.shared.plan_limits(u64::MAX);
    let Some(CompactionPlan::Merge(merge)) = move_down(&view, limits, 2, &UnreadableTables::default()) else {
        panic!("the two tables overlap");
    };
    store.compactor.start_job(&view, merge).expect("sound");
    drop(view);
    place(&store, 3, &ingested);
    store.compact().expect("sound");
    all.extend(ingested);
    assert_eq!(live_entries(&store.reopen().tables.view()), all);
}

/// Adds `batch` as a new run of level 1, or as the only run of a deeper level.
pub(super) fn place(store: &Store, level: u8, batch: &Map) {
    let shared = &store.compactor.shared;
    let mut writer = shared.run_writer((level, Compression::Raw), TableAge { max_lsn: Lsn(0), cleaned: 0 });
    batch.iter().for_each(|(key, value)| writer.add(key, value).expect("sound"));
    let run = if level == 1 { shared.next_number() } else { 0 };
    let added = writer.finish().expect("sound").into_iter().map(|info| PlacedTable { level, run, info }).collect();
    assert!(shared.commit(ManifestEdit { added, ..ManifestEdit::default() }).expect("sound"));
}

/// A store whose level 2 may grow to `level2_bytes`, eight times the size of level 1.
fn store_with_level2_of(level2_bytes: u64) -> Store {
    let Store { disk, options, .. } = Store::new(1);
    Store::open(disk, Options { memtable_bytes: level2_bytes / 32, fanout: 8, ..options }).expect("sound")
}

#[test]
fn backlog_of_level1_rewrites_level2_once() {
    let mut store = store_with_level2_of(1 << 20);
    let mut model = fill(0..2000, 0);
    place(&store, 2, &model);
    let level2_bytes = store.tables.view().stats()[2].bytes;
    let mut add_run = |store: &Store, round: u8| {
        let batch = fill((u16::from(round)..2000).step_by(10), round);
        place(store, 1, &batch);
        model.extend(batch);
    };
    (1..=8).for_each(|round| add_run(&store, round));
    while store.tables.view().levels[1][0].tables()[0].info.first < key(500) {
        assert_eq!(store.compactor.step().expect("sound"), JobProgress::Again, "the newest run was left behind");
    }
    add_run(&store, 9);
    store.compact().expect("sound");
    assert_eq!(runs_per_level(&store)[1], 1, "a run that came during the pass waits for the next");
    let written = store.tables.background_stats().compaction_written_bytes;
    assert!(written < level2_bytes * 3 / 2, "{written} bytes for a level of {level2_bytes}");
    check_reads(&store.tables.view(), &model, &model.keys().cloned().collect());
}

#[test]
fn level_above_the_deepest_stays_a_fraction_of_it() {
    let mut store = store_with_level2_of(256 << 10);
    let newer = fill(0..2000, 1);
    place(&store, 3, &fill(0..2000, 0));
    place(&store, 2, &newer);
    store.compact().expect("sound");
    let view = store.tables.view();
    assert!(view.stats().iter().map(|level| level.keys).sum::<u64>() < 2400, "{:?}", view.stats());
    check_reads(&view, &newer, &newer.keys().cloned().collect());
}
