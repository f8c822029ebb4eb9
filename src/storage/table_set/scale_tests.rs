//! Tests of how the cost of bookkeeping and lookups grows with the number of tables.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use annulus_base::types::{Lsn, SLOTS};
use annulus_env::Disk;

use crate::manifest::{ManifestEdit, ManifestFile, ManifestState, PlacedTable};
use crate::options::{Durability, Options};
use crate::range_drop::TableAge;
use crate::run::Run;
use crate::table::{Compression, TableInfo, table_path};
use crate::table_set::tests::{Map, Store, live_entries};
use crate::table_set::{JobProgress, RangeDrop};
use crate::view::TableLookup;
use crate::visits;

/// The key at `index` of `count` evenly spaced ones.
fn spaced_key(index: u64, count: u64) -> u64 {
    ((u128::from(index) * u128::from(SLOTS)) << 48).div_ceil(u128::from(count)) as u64
}

/// A store with `count` tables in level 5, an eighth as many in level 4, and so on. Level 4 is a little too large.
/// The manifest gives them bounds and sizes; the files are links to one small table.
fn hollow_store(count: u64) -> Store {
    let store = Store::new(1);
    store.flush(&Map::from([(vec![0], vec![0])]), 1).expect("sound");
    let (mut state, view) = store.tables.state_and_view();
    let template = Arc::clone(&view.levels[0][0].tables()[0]);
    let dir = store.options.dir.clone();
    state.tables.clear();
    for (level, count) in [(5, count), (4, count / 7), (3, count / 80), (2, count / 800)] {
        for index in 0..count {
            let first = spaced_key(index, count).to_be_bytes().to_vec();
            let last = (spaced_key(index + 1, count) - 1).to_be_bytes().to_vec();
            let info = TableInfo { number: state.next_number, bytes: 32 << 20, first, last, ..template.info.clone() };
            store.disk.link(template.file.path(), &table_path(&dir, info.number)).expect("sound");
            state.tables.insert(info.number, PlacedTable { level, run: 0, info });
            state.next_number += 1;
        }
    }
    replace_manifest(&store, &dir, state);
    Store::open(store.disk, Options::new(dir, Durability::Sync)).expect("sound")
}

fn replace_manifest(store: &Store, dir: &Path, mut state: ManifestState) {
    let disk: Arc<dyn Disk> = Arc::new(store.disk.clone());
    state.next_number += 1;
    ManifestFile::create(&disk, dir, (state.next_number - 1, &state)).expect("sound");
}

/// Drops `database` in every `stride`th slot, as FLUSHDB does.
fn flush_database(store: &Store, database: u8, stride: usize) {
    let key = |slot: u16, database: u8| [&slot.to_be_bytes()[..], &[database]].concat();
    let drop = |slot| RangeDrop { from: key(slot, database), to: key(slot, database + 1), lsn: Lsn(2) };
    store.tables.drop_ranges(&(0..SLOTS).step_by(stride).map(drop).collect::<Vec<_>>()).expect("sound");
}

#[test]
fn planning_grows_linearly() {
    for count in [3_000, 30_000] {
        let mut store = hollow_store(count);
        let visits = visits::during(|| assert_eq!(store.compactor.step().expect("sound"), JobProgress::Again));
        assert!((count / 7..2 * count).contains(&(visits as u64)), "{visits} visits for {count} tables");
    }
}

#[test]
fn edits_after_flushdb_grow_linearly() {
    for (count, stride) in [(3_000, 10), (30_000, 1)] {
        let store = hollow_store(count);
        let limit = 20 * count as usize;
        flush_database(&store, 1, stride);
        let visits = visits::during(|| flush_database(&store, 2, stride));
        assert!(visits < limit, "FLUSHDB: {visits} visits for {count} tables");
        let before = store.tables.view();
        assert_eq!(before.drops.ranges().len(), 2 * usize::from(SLOTS).div_ceil(stride));
        let edit = ManifestEdit { removed: vec![before.levels[4][0].tables()[9].info.number], ..Default::default() };
        let visits = visits::during(|| assert!(store.tables.shared.commit(edit).expect("sound")));
        assert!(visits < limit, "edit: {visits} visits for {count} tables");
        let after = store.tables.view();
        let address = |runs: &[Run]| runs[0].tables().as_ptr();
        assert_eq!(address(&before.levels[5]), address(&after.levels[5]), "an unchanged run is shared");
        assert!(Arc::ptr_eq(&before.levels[4][0].tables()[10], &after.levels[4][0].tables()[9]));
    }
}

/// A store with about `count` tables in three levels, of which eight may be open. Its keys are the multiples of 4.
fn store_of_real_tables(count: u32, cache_bytes: u64) -> Store {
    let Store { disk, options, .. } = Store::new(1);
    let options = Options { block_bytes: 256, open_tables: 8, cache_bytes, ..options };
    let store = Store::open(disk, options).expect("sound");
    let shared = &store.tables.shared;
    for (level, stride) in [(4, 4), (3, 32), (2, 256)] {
        let mut writer = shared.run_writer((level, Compression::Raw), TableAge { max_lsn: Lsn(0), cleaned: 0 });
        (0..count * 256).step_by(stride).for_each(|key| writer.add(&key.to_be_bytes(), &[7; 54]).expect("sound"));
        let added = writer.finish().expect("sound").into_iter().map(|info| PlacedTable { level, run: 0, info });
        assert!(shared.commit(ManifestEdit { added: added.collect(), ..Default::default() }).expect("sound"));
    }
    store.reopen()
}

#[test]
fn missing_keys_rarely_read_a_file() {
    for count in [100, 1000] {
        // Room for the filters, but not for the indexes.
        let store = store_of_real_tables(count, u64::from(count) * 600);
        let view = store.tables.view();
        assert!(view.stats().iter().map(|level| level.tables).sum::<usize>() >= count as usize);
        // A scan comes first, and would take all the room for indexes.
        assert!(live_entries(&view).len() >= 64 * count as usize);
        let lookups = 10 * count;
        let look_up = |remainder: u32| {
            let keys = (0..lookups).map(|index| index * 7919 % (count * 64) * 4 + remainder);
            keys.for_each(|key| assert!(view.get(&key.to_be_bytes()).expect("sound").is_none()));
        };
        look_up(1);
        let reads = store.count_reads();
        look_up(2);
        let reads = reads.load(Ordering::Relaxed);
        assert!((1..lookups / 10).contains(&reads), "{reads} reads for {lookups} keys");
        assert_eq!(store.tables.open_tables().count(), 8);
    }
}

#[test]
fn missing_keys_rarely_search_a_run_beyond_its_filter() {
    for count in [100, 1000] {
        let store = store_of_real_tables(count, u64::from(count) * 600);
        let (view, lookups) = (store.tables.view(), 10 * count);
        let contains = |key: u32| view.get(&key.to_be_bytes()).expect("sound").is_some();
        // This loads all filters.
        assert!((0..count * 256).step_by(36).all(contains));
        let mut missing = (0..lookups).map(|index| index * 7919 % (count * 64) * 4 + 1);
        let searches = visits::during(|| assert!(!missing.any(contains)));
        assert!((1..lookups as usize / 10).contains(&searches), "{searches} searches for {lookups} keys");
    }
}

#[test]
fn block_lists_stay_within_the_cache() {
    for count in [100, 1000] {
        // The lists of a hundred tables take about 10 KB.
        let store = store_of_real_tables(count, 8 << 10);
        let view = store.tables.view();
        assert_eq!(live_entries(&view).len(), 64 * count as usize);
        for key in (0..count * 256).step_by(62) {
            assert_eq!(view.get(&key.to_be_bytes()).expect("sound").is_some(), key % 4 == 0);
            let cached = view.get_cached(&key.to_be_bytes()).expect("sound");
            assert!(key % 4 > 0 || !matches!(cached, TableLookup::Absent), "key {key}");
        }
        let (used, limit) = store.tables.cache_bytes();
        assert!(used <= limit, "{used} bytes of {limit} for {count} tables");
    }
}

#[test]
fn filter_memory_shows_whether_the_filters_fit() {
    let memory = |cache_bytes| store_of_real_tables(100, cache_bytes).tables.filter_memory();
    let (small, large) = (memory(8 << 10), memory(64 << 10));
    let bits = (6400 + 800 + 100) * 21 / 16;
    assert!((bits..bits + 150 * 80).contains(&small.needed_bytes), "{small:?}");
    assert!(small.needed_bytes > small.limit_bytes && large.needed_bytes < large.limit_bytes, "{small:?} {large:?}");
}

#[test]
fn search_for_dropped_data_grows_linearly() {
    for count in [100, 1000] {
        let Store { disk, options, .. } = store_of_real_tables(count, 1 << 20);
        // No level is full.
        let mut store = Store::open(disk, Options { memtable_bytes: 1 << 30, ..options }).expect("sound");
        let drop =
            |key: u32| RangeDrop { from: key.to_be_bytes().into(), to: (key + 1).to_be_bytes().into(), lsn: Lsn(1) };
        let drops: Vec<_> = (0..count).map(|index| drop(index * 256 + 4)).collect();
        store.tables.drop_ranges(&drops).expect("sound");
        let visits = visits::during(|| store.compact().expect("sound"));
        assert!((count..30 * count).contains(&(visits as u32)), "{visits} visits for {count} tables");
        assert_eq!(store.tables.background_stats().compactions, 0);
    }
}
