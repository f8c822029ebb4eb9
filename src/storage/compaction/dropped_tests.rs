//! Tests of how much compaction rewrites after a database is dropped, and how much space returns.

use std::sync::atomic::Ordering;

use annulus_base::types::Lsn;
use xxhash_rust::xxh3::xxh3_64;

use crate::options::Options;
use crate::run::Run;
use crate::table_set::RangeDrop;
use crate::table_set::tests::{Map, Store, TOMBSTONE, check_reads, live_entries};

/// Entries of database 0 in each slot.
const ENTRIES: u8 = 40;

/// `count` entries in each of `slots`, with values of 100 bytes that do not compress.
fn database(number: u8, slots: impl Iterator<Item = u16>, count: u8) -> Map {
    let keys = slots.flat_map(|slot| (0..count).map(move |index| [&slot.to_be_bytes()[..], &[number, index]].concat()));
    let noise = |key: &[u8]| (0..100).map(|at| xxh3_64(&[key, &[at]].concat()) as u8).collect();
    keys.map(|key| (key.clone(), noise(&key))).collect()
}

/// A store with one run of `entries`, in tables of about a hundred blocks.
fn store_of(entries: &Map) -> Store {
    let Store { disk, options, .. } = Store::new(1);
    let store = Store::open(disk, Options { table_bytes: 64 << 10, ..options }).expect("sound");
    store.flush(entries, 1).expect("sound");
    store
}

fn stored_bytes(store: &Store) -> u64 {
    store.tables.view().bytes()
}

/// Drops a database and compacts. Returns the bytes written and the bytes freed.
fn flush_database(store: &mut Store, number: u8, slots: u16) -> (u64, u64) {
    let (stored, written) = (stored_bytes(store), store.tables.background_stats().compaction_written_bytes);
    let key = |slot: u16, number: u8| [&slot.to_be_bytes()[..], &[number]].concat();
    let drop = |slot| RangeDrop { from: key(slot, number), to: key(slot, number + 1), lsn: Lsn(2) };
    store.tables.drop_ranges(&(0..slots).map(drop).collect::<Vec<_>>()).expect("sound");
    store.compact().expect("sound");
    (store.tables.background_stats().compaction_written_bytes - written, stored - stored_bytes(store))
}

#[test]
fn flushdb_rewrites_at_most_ten_times_what_it_frees() {
    for slots in [50, 500] {
        let kept = database(0, 0..slots, ENTRIES);
        let small = database(1, (0..slots).step_by(usize::from(slots) / 50), 2);
        let large = database(2, 0..slots, ENTRIES / 3);
        let all: Map = [kept.clone(), small, large].into_iter().flatten().collect();
        let mut store = store_of(&all);
        assert_eq!(flush_database(&mut store, 1, slots), (0, 0), "{slots} slots");
        let stored = stored_bytes(&store);
        let (written, freed) = flush_database(&mut store, 2, slots);
        assert!(freed > stored / 5 && written <= 10 * freed, "{written} bytes to free {freed} of {stored}");
        check_reads(&store.tables.view(), &kept, &all.into_keys().collect());
    }
}

#[test]
fn spared_table_is_examined_once_and_its_keys_stay_hidden() {
    let kept = database(0, 0..50, ENTRIES);
    let all: Map = [kept.clone(), database(1, 0..50, 1)].into_iter().flatten().collect();
    let keys = all.keys().cloned().collect();
    let mut store = store_of(&all);
    assert_eq!(flush_database(&mut store, 1, 50), (0, 0));
    store.flush(&Map::new(), 5).expect("sound");
    let operations = store.disk.operations();
    store.compact().expect("sound");
    assert!(store.disk.operations() - operations <= 2, "it only asks for the free space");
    let mut store = store.reopen();
    check_reads(&store.tables.view(), &kept, &keys);
    store.flush(&kept, 6).expect("sound");
    store.compact().expect("sound");
    assert!(store.tables.view().drops.ranges().is_empty(), "an ordinary merge has applied them");
    check_reads(&store.tables.view(), &kept, &keys);
}

#[test]
fn small_drops_add_up() {
    let small = (1..=8).map(|number| database(number, 0..50, 2));
    let mut store = store_of(&small.chain([database(0, 0..50, ENTRIES)]).flatten().collect());
    let stored = stored_bytes(&store);
    let work: Vec<_> = (1..=8).map(|number| flush_database(&mut store, number, 50)).collect();
    let (written, freed) = work.iter().fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
    assert!(work[0] == (0, 0) && freed > stored / 8 && written <= 10 * freed, "{work:?} of {stored}");
}

#[test]
fn low_space_rewrites_tables_with_little_garbage() {
    let kept = database(0, 0..50, ENTRIES);
    let mut store = store_of(&[kept.clone(), database(1, 0..50, 2)].into_iter().flatten().collect());
    assert_eq!(flush_database(&mut store, 1, 50), (0, 0));
    store.compactor.set_low_on_space(true);
    store.compact().expect("sound");
    assert_eq!(store.tables.view().runs().map(Run::keys).sum::<u64>(), kept.len() as u64);
    assert_eq!(live_entries(&store.tables.view()), kept);
}

#[test]
fn entries_that_the_filter_drops_count_as_garbage() {
    let chunks = database(64, 0..50, 250).into_keys().map(|key| (key, TOMBSTONE.to_vec()));
    let records = database(0, 0..50, 1).into_keys().map(|key| (key, vec![1]));
    let all: Map = chunks.chain(records).collect();
    for are_orphans in [false, true] {
        let mut store = store_of(&all);
        store.filter.keeps_tombstones.store(!are_orphans, Ordering::Relaxed);
        let stored = stored_bytes(&store);
        assert_eq!(flush_database(&mut store, 0, 50), (0, if are_orphans { stored } else { 0 }));
    }
}
