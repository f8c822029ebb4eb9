//! Tests with threads racing for the same keys on a real disk, while flushes and compactions run. No update is lost and
//! the key counts are exact.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use annulus_base::types::{Database, Lsn, PartitionId, Slot};
use annulus_env::os;
use annulus_storage::{
    Access, Begin, CountDelta, Depth, Durability, Engine, Fetched, Filter, FilterDecision, Options, Read, ScanLimit,
    ScanRange, Update, Verdict,
};

const KEYS: u16 = 200;
const ROUNDS: u64 = 4_000;

struct KeepAll;

impl Filter for KeepAll {
    fn judge(&self, _key: &[u8], _value: &[u8], _depth: Depth) -> FilterDecision {
        FilterDecision::Keep
    }
}

fn key(number: u16) -> Vec<u8> {
    [&(number % 50 * 300).to_be_bytes()[..], &[0], format!("key {number}").as_bytes()].concat()
}

fn number(record: Option<&[u8]>) -> u64 {
    record.and_then(|record| record.first_chunk()).map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

fn increment(engine: &Engine, key: &[u8]) {
    let mut fetched: Vec<Fetched> = Vec::new();
    loop {
        let done = engine.update(key, fetched.first(), &mut |old, draft| {
            let value = draft.value(40);
            value.extend_from_slice(&number(old).wrapping_add(1).to_le_bytes());
            value.extend_from_slice(&[7; 32]);
            draft.note = CountDelta { keys: i8::from(old.is_none()), ..CountDelta::default() };
            Verdict::Put
        });
        match done.unwrap() {
            Update::Done(_) => return,
            Update::Cold => fetched = engine.fetch(&mut vec![key.to_vec()]).unwrap(),
            Update::Stalled => std::thread::yield_now(),
        }
    }
}

/// Transfers 1 from one key's counter to another's.
fn transfer(engine: &Engine, from: &[u8], to: &[u8]) {
    let mut fetched = Vec::new();
    let mut transaction = loop {
        match engine.begin(&[from, to], &fetched, (Access::Change, usize::MAX)).unwrap() {
            Begin::Ready(transaction) => break transaction,
            Begin::Cold => fetched = engine.fetch(&mut vec![from.to_vec(), to.to_vec()]).unwrap(),
            Begin::Stalled => std::thread::yield_now(),
            Begin::Large => unreachable!("the records are small"),
        }
    };
    for (key, change) in [(from, u64::MAX), (to, 1)] {
        transaction.update(key, &mut |old, draft| {
            draft.value(8).extend_from_slice(&number(old).wrapping_add(change).to_le_bytes());
            draft.note.keys = i8::from(old.is_none());
            Verdict::Put
        });
    }
    transaction.commit().unwrap();
}

fn total(engine: &Engine) -> (u64, u64) {
    let range = ScanRange { from: Vec::new(), to: vec![0xff] };
    let (mut keys, mut sum) = (0, 0u64);
    let next = engine
        .scan(&range, ScanLimit { entries: usize::MAX, bytes: usize::MAX }, &mut |_, record| {
            keys += 1;
            sum = sum.wrapping_add(number(Some(record)));
        })
        .unwrap();
    assert_eq!(next, None);
    (keys, sum)
}

fn small(dir: &Path, durability: Durability) -> Options {
    let mut options = Options::new(dir.to_owned(), durability);
    options.memtable_bytes = 64 << 10;
    options.table_bytes = 64 << 10;
    options.log_buffer_bytes = 16 << 10;
    options
}

fn race(durability: Durability) {
    let dir = tempfile::tempdir().unwrap();
    let options = small(dir.path(), durability);
    let env = os::env(&os::Options::new());
    let engine = Engine::open(&env, options.clone(), Arc::new(KeepAll)).unwrap();
    let working = AtomicBool::new(true);
    std::thread::scope(|scope| {
        let (engine, working) = (&engine, &working);
        let writer = move |offset: u64| {
            for round in 0..ROUNDS {
                increment(engine, &key(((round + offset) % u64::from(KEYS)) as u16));
                if round % 16 == 0 {
                    transfer(engine, &key((round % 200) as u16), &key(((round * 7 + 1) % 200) as u16));
                    engine.write_out().unwrap();
                    engine.request_sync(1);
                }
            }
        };
        let writers = [scope.spawn(move || writer(0)), scope.spawn(move || writer(3))];
        scope.spawn(move || {
            let mut last = 0;
            while working.load(Ordering::Relaxed) {
                // Key 199 is never the source of a transfer, so its value only grows.
                let mut seen = last;
                let read = engine.read(&key(199), None, &mut |record| seen = number(record)).unwrap();
                if matches!(read, Read::Done(_)) {
                    assert!(seen >= last, "{seen} after {last}");
                    last = seen;
                }
                std::thread::yield_now();
            }
        });
        let ended = writers.map(|writer| writer.join());
        working.store(false, Ordering::Relaxed);
        assert!(ended.iter().all(Result::is_ok));
    });
    let check = |engine: &Engine| {
        assert_eq!(total(engine), (u64::from(KEYS), 2 * ROUNDS));
        assert_eq!(engine.database_count(Database(0)), u64::from(KEYS));
        assert_eq!((0..50).map(|slot| engine.key_count(Slot(slot * 300), Database(0))).sum::<u64>(), u64::from(KEYS));
    };
    check(&engine);
    engine.close().unwrap();
    check(&Engine::open(&env, options, Arc::new(KeepAll)).unwrap());
}

#[test]
fn racing_updates_are_all_counted() {
    race(Durability::EverySec);
    race(Durability::Sync);
}

#[test]
fn parallel_compaction_keeps_every_update() {
    const KEY_COUNT: u64 = 4_000;
    let dir = tempfile::tempdir().unwrap();
    let options =
        Options { table_bytes: 8 << 10, level0_runs: 2, level1_runs: 2, ..small(dir.path(), Durability::None) };
    let env = os::env(&os::Options::new());
    let engine = Engine::open(&env, options.clone(), Arc::new(KeepAll)).unwrap();
    engine.add_compaction_threads(3);
    for number in 0..4 * KEY_COUNT {
        let hash = (number % KEY_COUNT).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        increment(&engine, &[&key((hash % 50) as u16)[..3], &hash.to_be_bytes()].concat());
        if number % 16 == 0 {
            engine.write_out().unwrap();
        }
    }
    assert!(engine.stats().work.compactions > 3);
    assert_eq!(total(&engine), (KEY_COUNT, 4 * KEY_COUNT));
    engine.close().unwrap();
    assert_eq!(total(&Engine::open(&env, options, Arc::new(KeepAll)).unwrap()), (KEY_COUNT, 4 * KEY_COUNT));
}

#[test]
fn snapshot_during_flushes_contains_all_earlier_writes() {
    let place = tempfile::tempdir().unwrap();
    let options = small(&place.path().join("store"), Durability::None);
    std::fs::create_dir(&options.dir).unwrap();
    let env = os::env(&os::Options::new());
    let engine = Engine::open(&env, options.clone(), Arc::new(KeepAll)).unwrap();
    let (working, written) = (AtomicBool::new(true), AtomicU64::new(0));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            // Write distinct keys, so that memtables keep filling and flushing.
            for number in (0..u64::MAX).take_while(|_| working.load(Ordering::Relaxed)) {
                increment(&engine, &[&key(0)[..], &number.to_be_bytes()].concat());
                written.store(number + 1, Ordering::Release);
                if number % 16 == 0 {
                    engine.write_out().unwrap();
                }
            }
        });
        let checked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            for number in 0..25 {
                let before = written.load(Ordering::Acquire);
                let snapshot = engine.snapshot().unwrap();
                let after = written.load(Ordering::Acquire) + 1;
                let copy = Options { dir: place.path().join(format!("copy-{number}")), ..options.clone() };
                std::fs::create_dir(&copy.dir).unwrap();
                snapshot.copy_to(&copy.dir).unwrap();
                let (keys, _) = total(&Engine::open(&env, copy, Arc::new(KeepAll)).unwrap());
                assert!((before..=after).contains(&keys), "{keys} keys, written {before} to {after}");
            }
        }));
        working.store(false, Ordering::Relaxed);
        assert!(checked.is_ok());
    });
}

#[test]
fn images_beside_writes_keep_every_other_update_and_exact_counts() {
    const COPIED_KEYS: u64 = 3_000;
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let env = os::env(&os::Options::new());
    let options = |index: usize| {
        let small = small(dirs[index].path(), Durability::None);
        Options { memtable_bytes: 16 << 10, table_bytes: 8 << 10, level0_runs: 2, level1_runs: 2, ..small }
    };
    let [source, target] = [0, 1].map(|index| Engine::open(&env, options(index), Arc::new(KeepAll)).unwrap());
    let write = |engine: &Engine, slot: u64, number: u64| {
        increment(engine, &[&(slot as u16).to_be_bytes()[..], &[0], &number.to_be_bytes()].concat());
        engine.write_out().unwrap();
    };
    // The image has the slots 160 to 319.
    (0..COPIED_KEYS).for_each(|number| write(&source, 160 + number % 160, number));
    let partitions = PartitionId(10)..PartitionId(20);
    let install = || {
        let mut export = source.export_image(partitions.clone(), Lsn(0)).unwrap();
        let mut import = target.begin_import(partitions.clone());
        while let Some(piece) = export.next_piece(4096).unwrap() {
            import = target.import_piece(import, &piece).unwrap();
        }
        target.install_images(vec![import.finish().unwrap()], &mut || true).unwrap();
    };
    let working = AtomicBool::new(true);
    let rounds = std::thread::scope(|scope| {
        let writer = |slots: [u64; 2]| {
            let numbers = (0..u64::MAX).take_while(|number| *number < ROUNDS || working.load(Ordering::Relaxed));
            numbers.inspect(|&number| write(&target, slots[number as usize % 2], number % 2_000)).count() as u64
        };
        let (outside, inside) = (scope.spawn(move || writer([159, 320])), scope.spawn(move || writer([160, 319])));
        let installed = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| (0..8).for_each(|_| install())));
        working.store(false, Ordering::Relaxed);
        assert!(installed.is_ok() && inside.join().is_ok());
        outside.join().unwrap()
    });
    assert_eq!(target.database_count(Database(0)), total(&target).0);
    install();
    target.close().unwrap();
    let target = Engine::open(&env, options(1), Arc::new(KeepAll)).unwrap();
    assert_eq!(total(&target), (2_000 + COPIED_KEYS, rounds + COPIED_KEYS));
    assert_eq!(target.database_count(Database(0)), 2_000 + COPIED_KEYS);
}
