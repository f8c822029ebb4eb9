//! Tests of how much space returns after deletes and overwrites, and what that costs.

use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_base::types::SLOTS;
use annulus_env::Step;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::compaction::garbage::INTERVAL;
use crate::compaction::tests::{fill, idle_for, key, move_level, place};
use crate::options::Options;
use crate::run::Run;
use crate::table_set::RewrittenTables;
use crate::table_set::tests::{Map, Store, TOMBSTONE, live_entries};

const SIZES: [u32; 2] = [1_000, 10_000];
/// Number of keys that are overwritten all the time.
const HOT_KEYS: u32 = 10;

/// Keys in random order.
pub(super) fn spread_key(number: u32) -> Vec<u8> {
    let slot = xxh3_64_with_seed(&number.to_le_bytes(), 0) as u16 % SLOTS;
    [&slot.to_be_bytes()[..], &[0], &number.to_be_bytes()].concat()
}

/// Entries with values of `words` times eight bytes that do not compress.
pub(super) fn entries(numbers: impl Iterator<Item = u32>, words: u64) -> Map {
    let word = |number: u32, index| xxh3_64_with_seed(&number.to_le_bytes(), index).to_le_bytes();
    numbers.map(|number| (spread_key(number), (0..words).flat_map(|index| word(number, index)).collect())).collect()
}

fn tombstones(numbers: impl Iterator<Item = u32>) -> Map {
    numbers.map(|number| (spread_key(number), TOMBSTONE.to_vec())).collect()
}

fn nine_tenths(count: u32) -> impl Iterator<Item = u32> {
    (0..count).filter(|number| number % 10 > 0)
}

/// An empty store with the default shape of levels.
pub(super) fn store_with_memtable_of(memtable_bytes: u64) -> Store {
    let Store { disk, options, .. } = Store::new(1);
    let defaults = Options::new(options.dir, options.durability);
    let options = Options { memtable_bytes, table_bytes: memtable_bytes / 2, block_bytes: 1024, ..defaults };
    Store::open(disk, options).expect("sound")
}

/// A store whose level 3 has `entries`. No deletes of them fill level 2.
fn store_of(entries: &Map) -> Store {
    let store = store_with_memtable_of(64 << 10);
    store.flush(entries, 1).expect("sound");
    move_level(&store, (0, 3));
    store
}

fn stored_bytes(store: &Store) -> u64 {
    store.tables.view().bytes()
}

fn written_bytes(store: &Store) -> u64 {
    store.tables.background_stats().compaction_written_bytes
}

fn stored_keys(store: &Store) -> u64 {
    store.tables.view().runs().map(Run::keys).sum()
}

fn hot_entries() -> Map {
    entries(u32::MAX - HOT_KEYS..u32::MAX, 4)
}

fn flush_next(store: &Store, map: &Map) {
    store.flush(map, store.tables.flushed_to().0).expect("sound");
}

/// Flushes the hot keys twice a second.
fn write_for(store: &mut Store, seconds: u32) {
    for _ in 0..2 * seconds {
        flush_next(store, &hot_entries());
        store.compact().expect("sound");
        store.clock.advance(Duration::from_millis(500));
    }
}

/// Checks that the space of what `changes` replace in `loaded` returns while other keys are written.
fn check_space_returns(loaded: Map, changes: &Map) {
    let mut store = store_of(&loaded);
    let before = stored_bytes(&store);
    flush_next(&store, changes);
    write_for(&mut store, 45);
    let mut live: Map = loaded.into_iter().chain(changes.clone()).chain(hot_entries()).collect();
    live.retain(|_, value| value != TOMBSTONE);
    let live_bytes = stored_bytes(&store_of(&live));
    let (left, written) = (stored_bytes(&store), written_bytes(&store));
    assert!(left < 2 * live_bytes, "{left} bytes for {live_bytes}: {:?}", store.tables.view().stats());
    assert!(written < 4 * before, "{written} bytes were written for {before}");
    assert_eq!(live_entries(&store.reopen().tables.view()), live);
}

#[test]
fn deleted_space_returns_while_writes_go_on() {
    for count in SIZES {
        check_space_returns(entries(0..count, 40), &tombstones(nine_tenths(count)));
    }
}

#[test]
fn space_of_small_values_and_their_tombstones_returns() {
    for count in SIZES {
        check_space_returns(entries(0..4 * count, 1), &tombstones(nine_tenths(4 * count)));
    }
}

#[test]
fn space_of_values_that_smaller_ones_replace_returns() {
    for count in SIZES {
        check_space_returns(entries(0..count, 40), &entries(nine_tenths(count), 1));
    }
}

#[test]
fn space_returns_although_required_compactions_never_end() {
    let mut store = store_of(&entries(0..2000, 40));
    let before = stored_bytes(&store);
    flush_next(&store, &tombstones(nine_tenths(2000)));
    let hot = entries(10_000..10_100, 10);
    for _ in 0..1500 {
        while store.tables.view().level0_runs() < store.options.level0_runs {
            flush_next(&store, &hot);
        }
        store.compactor.step().expect("sound");
        store.clock.advance(Duration::from_millis(100));
    }
    let stats = store.tables.view().stats();
    assert!(stats[3].bytes < before / 5, "{before} bytes became {stats:?}");
}

#[test]
fn full_levels_are_not_rewritten_and_sampled_at_a_fixed_cost() {
    for count in SIZES {
        let mut store = store_of(&entries(0..count, 40));
        place(&store, 2, &entries((0..count).step_by(8), 40));
        idle_for(&mut store, 2 * INTERVAL);
        assert_eq!(store.compactor.idle_step(), Step::Idle);
        let reads = store.count_reads();
        for _ in 0..20 {
            flush_next(&store, &Map::new());
            idle_for(&mut store, 2 * INTERVAL);
        }
        let reads = reads.load(Ordering::Relaxed) / 20;
        assert!((16..100).contains(&reads) && written_bytes(&store) == 0, "{reads} reads per estimate of {count} keys");
    }
}

#[test]
fn overwrites_in_the_upper_levels_are_left_to_their_merges() {
    let written = |interval: Duration| {
        let mut store = store_with_memtable_of(64 << 10);
        for round in 0..40 {
            flush_next(&store, &entries((round % 2..300).step_by(2), 10));
            store.compact().expect("sound");
            store.clock.advance(interval);
        }
        written_bytes(&store)
    };
    assert_eq!(written(INTERVAL / 3), written(Duration::ZERO));
}

#[test]
fn overwritten_entries_go_once_flushes_pause() {
    let mut store = store_with_memtable_of(64 << 10);
    (1..4).for_each(|value| flush_next(&store, &fill(0..400, value)));
    idle_for(&mut store, 3 * INTERVAL);
    assert_eq!((stored_keys(&store), written_bytes(&store), store.compactor.idle_step()), (400, 0, Step::Idle));
    assert_eq!(live_entries(&store.tables.view()), fill(0..400, 3));
}

#[test]
fn tombstones_go_once_the_filter_allows_it() {
    let mut store = store_of(&entries(0..400, 10));
    flush_next(&store, &tombstones(0..400));
    store.filter.keeps_tombstones.store(true, Ordering::Relaxed);
    idle_for(&mut store, 3 * INTERVAL);
    assert_eq!(stored_keys(&store), 400, "the values are gone");
    // The expiring bytes are stored in the tables, so they survive a restart.
    store = store.reopen();
    store.filter.keeps_tombstones.store(true, Ordering::Relaxed);
    let before = store.tables.view().id();
    idle_for(&mut store, 60 * INTERVAL);
    assert_eq!(store.tables.view().id(), before, "nothing is written for nothing");
    store.filter.keeps_tombstones.store(false, Ordering::Relaxed);
    idle_for(&mut store, 3 * INTERVAL);
    assert_eq!((stored_keys(&store), store.compactor.idle_step()), (0, Step::Idle));
}

#[test]
fn tombstone_stays_above_a_value_that_stays() {
    let mut store = store_of(&entries(0..100, 1));
    // Nearly all hide nothing, and the others too little for a rewrite.
    flush_next(&store, &tombstones(98..2000));
    idle_for(&mut store, 6 * INTERVAL);
    assert_eq!((stored_keys(&store), live_entries(&store.tables.view())), (102, entries(0..98, 1)));
}

#[test]
fn tombstone_stays_above_an_unreadable_value() {
    let mut store = store_of(&fill(0..1, 1));
    let path = store.tables.view().levels[3][0].tables()[0].file.path().to_owned();
    store.disk.flip_bit(path.strip_prefix("/").expect("an absolute path"), 200);
    flush_next(&store, &(0..2000).map(|slot| (key(slot), TOMBSTONE.to_vec())).collect());
    idle_for(&mut store, 6 * INTERVAL);
    let view = store.tables.view();
    assert_eq!((stored_keys(&store), view.get(&key(0)).expect("sound").as_deref()), (2, Some(TOMBSTONE)));
}

#[test]
fn entries_stay_below_a_table_that_is_being_repaired() {
    let mut store = store_of(&fill(0..100, 1));
    flush_next(&store, &(0..100).map(|slot| (key(slot), vec![1])).collect());
    let path = store.tables.view().levels[0][0].tables()[0].file.path().to_owned();
    let mut repair = RewrittenTables::new(&store.tables);
    repair.add(&path).expect("sound");
    idle_for(&mut store, 3 * INTERVAL);
    assert_eq!(stored_keys(&store), 200);
    drop(repair);
    idle_for(&mut store, 3 * INTERVAL);
    assert_eq!(stored_keys(&store), 100);
}

#[test]
fn nearly_full_disk_frees_a_few_deletes_at_once() {
    let mut store = store_of(&entries(0..4000, 40));
    let before = stored_bytes(&store);
    flush_next(&store, &tombstones((0..4000).step_by(10)));
    store.disk.set_capacity(Some(store.disk.used_bytes() + 3 * store.options.table_bytes));
    store.compactor.set_low_on_space(true);
    store.compact().expect("one table fits");
    let left = stored_bytes(&store);
    assert!(left < before / 100 * 92, "{left} bytes of {before}");
    assert_eq!(live_entries(&store.tables.view()), entries((0..4000).filter(|number| number % 10 > 0), 40));
}
