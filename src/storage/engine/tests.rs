//! Tests of the engine's API, mostly on the real disk. Tests that need a failing disk are in `tests/engine`.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_base::types::{Database, Lsn, PartitionId, PartitionLayout, Slot};
use annulus_env::sim::{Cached, SimMachine};
use annulus_env::{Advice, Clock as _, Env, OpenMode, Priority, os};

use crate::{
    Access, Begin, Bucket, CountDelta, Depth, Draft, Durability, Engine, Error, Filter, FilterDecision, Options, Read,
    STAGED_BYTES, ScanLimit, ScanRange, Transaction, Update, Verdict,
};

struct KeepAll;

impl Filter for KeepAll {
    fn judge(&self, _key: &[u8], _value: &[u8], _depth: Depth) -> FilterDecision {
        FilterDecision::Keep
    }
}

fn open(dir: &Path, durability: Durability) -> Result<Engine, Error> {
    let mut options = Options::new(dir.to_owned(), durability);
    options.memtable_bytes = 1 << 20;
    Engine::open(&environment(), options, Arc::new(KeepAll))
}

fn key(slot: u16, database: u8, name: &str) -> Vec<u8> {
    [&slot.to_be_bytes()[..], &[database], name.as_bytes()].concat()
}

fn put(engine: &Engine, key: &[u8], value: &[u8]) -> Lsn {
    let mut change = |old: Option<&[u8]>, draft: &mut Draft<'_>| {
        draft.value(value.len()).extend_from_slice(value);
        draft.note = CountDelta {
            keys: i8::from(old.is_none()),
            expiry_in: Bucket(u16::from(old.is_none())),
            ..CountDelta::default()
        };
        Verdict::Put
    };
    match engine.update(key, None, &mut change).unwrap() {
        Update::Done(lsn) => lsn,
        other => panic!("{other:?}"),
    }
}

fn get(engine: &Engine, key: &[u8]) -> Option<Vec<u8>> {
    let mut seen = None;
    let read = engine.read(key, None, &mut |value| seen = value.map(<[u8]>::to_vec)).unwrap();
    assert!(matches!(read, Read::Done(_)));
    seen
}

fn page(engine: &Engine, from: &[u8], entries: usize) -> (Vec<Vec<u8>>, Option<Vec<u8>>) {
    let range = ScanRange { from: from.to_vec(), to: vec![0xff] };
    let mut keys = Vec::new();
    let next =
        engine.scan(&range, ScanLimit { entries, bytes: 1 << 20 }, &mut |key, _| keys.push(key.to_vec())).unwrap();
    (keys, next)
}

#[test]
fn writes_survive_a_reopen() {
    for durability in [Durability::Sync, Durability::EverySec, Durability::None] {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path(), durability).unwrap();
        let (one, two) = (key(1, 0, "one"), key(9_000, 3, "two"));
        let first = put(&engine, &one, b"1");
        assert!(put(&engine, &two, b"2") > first);
        put(&engine, &one, b"3");
        engine.sync_to(engine.appended()).unwrap();
        assert_eq!(engine.durable(), engine.appended());
        assert!(matches!(open(dir.path(), durability), Err(Error::Locked { .. })));
        drop(engine);
        // The threads of a dropped engine end by themselves.
        let engine = loop {
            match open(dir.path(), durability) {
                Err(Error::Locked { .. }) => std::thread::yield_now(),
                other => break other.unwrap(),
            }
        };
        assert_eq!((get(&engine, &one), get(&engine, &two)), (Some(b"3".to_vec()), Some(b"2".to_vec())));
        assert_eq!((engine.key_count(Slot(1), Database(0)), engine.database_count(Database(3))), (1, 1));
        assert_eq!(engine.expiry_counts(PartitionId(0), Database(0)), [(Bucket(1), 1)]);
        assert_eq!(engine.databases_of(PartitionId(9_000 / 16)), [Database(3)]);
        put(&engine, &two, b"4");
        engine.close().unwrap();
        assert_eq!(get(&open(dir.path(), durability).unwrap(), &two), Some(b"4".to_vec()));
    }
}

#[test]
fn background_reads_leave_the_page_cache_as_it_was() {
    const PAGE_BYTES: u64 = 4096;
    let dir = tempfile::tempdir().unwrap();
    let env = environment();
    let engine = Engine::open(&env, Options::new(dir.path().to_owned(), Durability::None), Arc::new(KeepAll)).unwrap();
    let mut value = [0; 4000];
    for number in 0..800 {
        env.random.fill(&mut value);
        put(&engine, &key(number, 0, "key"), &value);
    }
    engine.freeze().unwrap();
    let number = engine.table_numbers()[0];
    let file = env.disk.open(&crate::table::table_path(dir.path(), number), OpenMode::Read).unwrap();
    // Neither end is that of a unit.
    file.advise(200_000, 2_000_000, Advice::DontNeed);
    let pages = (0..file.len().unwrap()).step_by(PAGE_BYTES as usize);
    let cached = || Vec::from_iter(pages.clone().filter(|offset| file.is_cached(*offset, 1)));
    let before = cached();
    Priority::Low.for_io(|| {
        let (mut from, mut count) = (Some(Vec::new()), 0);
        while let Some((keys, next)) = from.map(|from| page(&engine, &from, 50)) {
            count += keys.len();
            from = next;
        }
        assert_eq!(count, 800);
        let mut scrub = engine.scrub_table(number).unwrap();
        while scrub.step(&engine, 256 << 10).is_some() {}
    });
    assert_eq!((cached(), engine.damage()), (before, Vec::new()));
    engine.close().unwrap();
}

#[test]
fn scan_pages_through_all_shards() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), Durability::None).unwrap();
    let mut keys: Vec<_> =
        (0..500u16).map(|index| key(index.wrapping_mul(37) % 16_384, 0, &index.to_string())).collect();
    for key in &keys {
        put(&engine, key, b"v");
    }
    keys.sort();
    let (mut from, mut seen) = (Some(Vec::new()), Vec::new());
    while let Some(next) = from {
        let (mut keys, next) = page(&engine, &next, 7);
        assert!(keys.len() <= 7);
        seen.append(&mut keys);
        from = next;
    }
    assert_eq!(seen, keys);
}

#[test]
fn transaction_is_atomic() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), Durability::None).unwrap();
    let (one, two) = (key(1, 0, "one"), key(2, 0, "two"));
    put(&engine, &one, b"1");
    for commit in [false, true] {
        let Begin::Ready(mut transaction) = engine.begin(&[&two, &one, &two], &[], (Access::Change, 100)).unwrap()
        else {
            panic!("not ready")
        };
        transaction.update(&one, &mut |old, draft| {
            assert_eq!(old, Some(&b"1"[..]));
            draft.value(1).push(b'x');
            Verdict::Put
        });
        transaction.update(&two, &mut |old, draft| {
            assert_eq!(old, None);
            draft.value(1).push(b'y');
            Verdict::Put
        });
        transaction.read(&one, &mut |seen| assert_eq!(seen, Some(&b"x"[..])));
        if commit {
            assert_eq!(transaction.commit().unwrap(), engine.appended());
        } else {
            drop(transaction);
            assert_eq!((get(&engine, &one), get(&engine, &two)), (Some(b"1".to_vec()), None));
        }
    }
    assert_eq!((get(&engine, &one), get(&engine, &two)), (Some(b"x".to_vec()), Some(b"y".to_vec())));
}

#[test]
fn a_transaction_finds_its_keys_in_any_order() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), Durability::None).unwrap();
    let keys: Vec<_> = (0..600u16).map(|index| key(index % 7, 0, &index.to_string())).collect();
    let mut model = std::collections::BTreeMap::new();
    for round in 0..8u8 {
        // Some keys are in the memtable, some were flushed and many are new, so entries move during the commit.
        let named: Vec<&[u8]> = (0..150 * usize::from(round % 4 + 1)).map(|at| &*keys[at * 7 % 600]).collect();
        let Begin::Ready(mut transaction) = engine.begin(&named, &[], (Access::Change, 100)).unwrap() else {
            panic!("not ready")
        };
        let in_order = named.iter().enumerate();
        let some_twice = named.iter().enumerate().rev().step_by(usize::from(round) + 1);
        for (at, key) in in_order.chain(some_twice) {
            let value = vec![round, at as u8];
            transaction.read(key, &mut |seen| assert_eq!(seen, model.get(*key).map(Vec::as_slice)));
            transaction.update(key, &mut |old, draft| {
                assert_eq!(old, model.get(*key).map(Vec::as_slice));
                draft.value(2).extend_from_slice(&value);
                Verdict::Put
            });
            model.insert(key.to_vec(), value);
        }
        assert_eq!(transaction.commit().unwrap(), engine.appended());
        assert!(keys.iter().all(|key| get(&engine, key) == model.get(key).cloned()), "round {round}");
        if round % 3 == 1 {
            engine.freeze().unwrap();
        }
    }
}

#[test]
fn last_flushed_memtable_serves_reads() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), Durability::None).unwrap();
    let (one, two) = (key(1, 0, "one"), key(2, 0, "two"));
    put(&engine, &one, b"1");
    engine.freeze().unwrap();
    assert!(engine.stats().kept_bytes > 0);
    let fences = engine.stats().cache_bytes;
    assert_eq!((get(&engine, &one), engine.stats().cache_bytes), (Some(b"1".to_vec()), fences));
    // A drop also removes it from the kept memtable, which the next flush replaces.
    engine.drop_ranges(&mut || vec![ScanRange { from: key(1, 0, ""), to: key(1, 1, "") }]).unwrap();
    assert_eq!(get(&engine, &one), None);
    put(&engine, &two, b"2");
    engine.freeze().unwrap();
    assert_eq!((get(&engine, &one), get(&engine, &two)), (None, Some(b"2".to_vec())));
}

#[test]
fn flushed_segments_are_closed_without_fsync() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), Durability::None).unwrap();
    for round in 0..5u8 {
        put(&engine, &key(1, 0, "one"), &[round]);
        engine.write_out().unwrap();
        engine.freeze().unwrap();
    }
    assert_eq!((engine.shared().wal.unsynced(), engine.shared().wal.syncs().count()), (0, 0));
    assert_eq!(get(&engine, &key(1, 0, "one")), Some(vec![4]));
}

#[test]
fn zero_fill_never_overwrites_frames() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), Durability::Sync).unwrap();
    // One frame that is longer than the segment's initial allocation.
    let value = |number: u8| vec![number; 100 << 10];
    for number in 1..=6 {
        put(&engine, &key(1, 0, &number.to_string()), &value(number));
    }
    engine.write_out().unwrap();
    while engine.shared().wal.wants_preallocation() {
        std::thread::yield_now();
    }
    let copy = tempfile::tempdir().unwrap();
    engine.snapshot().unwrap().copy_to(copy.path()).unwrap();
    let copy = open(copy.path(), Durability::Sync).unwrap();
    (1..=6).for_each(|number| assert!(get(&copy, &key(1, 0, &number.to_string())) == Some(value(number)), "{number}"));
}

#[test]
fn commit_thread_serves_sync_requests() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), Durability::Sync).unwrap();
    let (send, receive) = std::sync::mpsc::channel();
    let send = parking_lot::Mutex::new(send);
    engine.on_durable(Arc::new(move |lsn| send.lock().send(lsn).unwrap()));
    for round in 0..20u8 {
        let lsn = put(&engine, &key(1, 0, "k"), &[round]);
        if round % 3 != 0 {
            engine.expedite(lsn);
        }
        engine.request_sync(1);
        while receive.recv().unwrap() < lsn {}
        assert!(engine.durable() >= lsn);
    }
    assert!(engine.stats().syncs.count() >= 20);
}

fn environment() -> Env {
    os::env(&os::Options::new())
}

#[test]
fn exclusive_lock_writes_during_a_stall() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Arc::new(open(dir.path(), Durability::None).unwrap());
    let lock = engine.lock_exclusive().unwrap();
    engine.shared.wal.with_buffer(|buffer| buffer.stall_causes().tables_behind = true);
    let mut change = |_: Option<&[u8]>, draft: &mut Draft<'_>| {
        draft.value(1).push(b'v');
        Verdict::Put
    };
    let one = key(1, 0, "one");
    assert!(matches!(engine.update(&one, None, &mut change), Ok(Update::Stalled)));
    assert!(matches!(lock.update(&one, None, &mut change), Ok(Update::Done(_))));
    lock.commit(&mut || ()).unwrap();
    assert_eq!(get(&engine, &one).as_deref(), Some(&b"v"[..]));
}

#[test]
fn exclusive_lock_writes_companion_without_reading_tables() {
    let (dir, cell) = (tempfile::tempdir().unwrap(), key(1, 0, "cell"));
    let engine = open(dir.path(), Durability::None).unwrap();
    put(&engine, &cell, b"old");
    engine.freeze().unwrap();
    engine.close().unwrap();
    let engine = Arc::new(open(dir.path(), Durability::None).unwrap());
    let lock = engine.lock_exclusive().unwrap();
    lock.put_companion(&cell, b"new", 0);
    lock.commit(&mut || ()).unwrap();
    assert_eq!(get(&engine, &cell).as_deref(), Some(&b"new"[..]));
    assert_eq!(engine.stats().reading, Default::default(), "a block may be gone from the cache at any moment");
}

#[test]
fn writes_resume_before_dropped_tables_are_deleted() {
    let machine = SimMachine::new(1);
    let options = Options::new("data".into(), Durability::None);
    let engine = Arc::new(Engine::open(&machine.env(), options, Arc::new(KeepAll)).unwrap());
    let _ = engine.update(&key(1, 0, "old"), None, &mut fill(&[1])).unwrap();
    engine.freeze().unwrap();
    let (writer, (sender, updates)) = (Arc::downgrade(&engine), std::sync::mpsc::channel());
    machine.disk.fail_where(move |operation| {
        if operation.path.extension().is_some_and(|kind| kind == "table") {
            sender.send(writer.upgrade()?.update(&key(9, 0, "new"), None, &mut fill(&[2])).unwrap()).ok()?;
        }
        None
    });
    engine.drop_ranges(&mut || vec![ScanRange { from: vec![0, 1, 0], to: vec![0, 2, 0] }]).unwrap();
    assert!(matches!(updates.try_recv(), Ok(Update::Done(_))));
}

#[test]
fn companion_of_unchanged_length_is_logged_once_per_frame() {
    let (machine, owner, cell) = (SimMachine::new(1), key(1, 0, "owner"), key(1, 0, "cell"));
    let options = Options::new("data".into(), Durability::None);
    let reopen = || Engine::open(&machine.env(), options.clone(), Arc::new(KeepAll)).unwrap();
    let engine = reopen();
    let is_appended = |record: &[u8], keys: i8| {
        let before = engine.appended();
        let mut transaction = begin(&machine, &engine, &[owner.as_slice()]);
        transaction.update(&owner, &mut fill(&record[..1]));
        transaction.put_companion(cell.clone(), record, keys);
        assert_eq!(transaction.commit().unwrap(), engine.appended());
        assert_eq!(get(&engine, &cell).as_deref(), Some(record));
        engine.appended().0 - before.0 > record.len() as u64
    };
    assert!(is_appended(&[1; 200], 0));
    assert!(!is_appended(&[2; 200], 0));
    assert!(is_appended(&[3; 200], 1), "the count changes");
    assert!(is_appended(&[4; 199], 0), "the length changes");
    engine.write_out().unwrap();
    assert!(is_appended(&[5; 199], 0), "the frame is written");
    assert!(!is_appended(&[6; 199], 0));
    assert!(!is_appended(&[7; 199], 0));
    engine.close().unwrap();
    let engine = reopen();
    assert_eq!((get(&engine, &owner), get(&engine, &cell)), (Some(vec![7]), Some(vec![7; 199])));
}

#[test]
fn companions_replace_their_own_entries_while_the_memtable_grows_and_rotates() {
    let (machine, owner) = (SimMachine::new(1), key(1, 0, "owner"));
    let mut options = Options::new("data".into(), Durability::None);
    (options.memtable_bytes, options.segment_bytes) = (16 << 10, 64 << 10);
    options.layout = PartitionLayout::new(256).unwrap();
    let engine = Engine::open(&machine.env(), options, Arc::new(KeepAll)).unwrap();
    let cell = |number: u8| key(1, 0, &format!("{number:03}"));
    for round in 0..40_u8 {
        // The new cells sort first, so they are inserted before the others are replaced.
        let (numbers, record) = (200 - 5 * round..=200, |number: u8| [number, round].repeat(50));
        let mut transaction = begin(&machine, &engine, &[owner.as_slice()]);
        numbers.clone().for_each(|number| transaction.put_companion(cell(number), &record(number), 0));
        transaction.commit().unwrap();
        numbers.for_each(|number| assert_eq!(get(&engine, &cell(number)), Some(record(number))));
    }
}

/// Begins a transaction on `keys`, running fetches and background work until it can.
fn begin<'a>(machine: &SimMachine, engine: &'a Engine, keys: &[&'a [u8]]) -> Transaction<'a> {
    let mut fetched = Vec::new();
    loop {
        match engine.begin(keys, &fetched, (Access::Change, usize::MAX)).unwrap() {
            Begin::Ready(transaction) => return transaction,
            Begin::Cold => fetched = engine.fetch(&mut keys.iter().map(|key| key.to_vec()).collect()).unwrap(),
            Begin::Stalled if machine.pool.step() => {}
            Begin::Stalled => {
                let due = machine.pool.next_due().expect("a stalled engine has work to do");
                machine.clock.advance(due.saturating_sub(machine.clock.monotonic()));
            }
            Begin::Large => unreachable!("there is room for everything"),
        }
    }
}

fn fill(value: &[u8]) -> impl FnMut(Option<&[u8]>, &mut Draft<'_>) -> Verdict {
    move |_, draft| {
        draft.value(value.len()).extend_from_slice(value);
        if value.is_empty() { Verdict::Relieve } else { Verdict::Put }
    }
}

#[cfg(feature = "slow-tests")]
#[test]
fn memory_accounting_matches_the_entries() {
    let machine = SimMachine::new(1);
    let mut options = Options::new("data".into(), Durability::None);
    (options.memtable_bytes, options.segment_bytes) = (16 << 10, 64 << 10);
    options.layout = PartitionLayout::new(256).unwrap();
    let engine = Arc::new(Engine::open(&machine.env(), options.clone(), Arc::new(KeepAll)).unwrap());
    let keys: Vec<_> = (0..900u16).map(|number| key(number % 9 * 1_800, 0, &number.to_string())).collect();
    let mut most = 0;
    for round in 0..6_000usize {
        // The first key is one of a few hot keys.
        let some = (0..round % 5 + 1).map(|at| (round * 7 + at * 13) % if at == 0 { 9 } else { 900 });
        let some: Vec<&[u8]> = some.map(|number| &*keys[number]).collect();
        let value = vec![round as u8; round * 31 % 700];
        if round % 50 == 49 {
            // The exclusive lock sometimes clears the database, and then writes.
            drop(begin(&machine, &engine, &some));
            let lock = engine.lock_exclusive().unwrap();
            if round % 100 == 99 {
                lock.empty(&[Database(0)], vec![ScanRange { from: key(0, 0, ""), to: key(16_383, 1, "") }]);
            }
            for key in [some[0], some[0], &keys[round % 900]] {
                let fetched = engine.fetch(&mut vec![key.to_vec()]).unwrap();
                assert!(matches!(lock.update(key, fetched.first(), &mut fill(&value)), Ok(Update::Done(_))));
            }
            lock.commit(&mut || ()).unwrap();
        } else if round % 70 == 69 {
            let slot = round as u16 % 9 * 1_800;
            engine.drop_ranges(&mut || vec![ScanRange { from: key(slot, 0, ""), to: key(slot, 1, "") }]).unwrap();
        } else {
            let mut transaction = begin(&machine, &engine, &some);
            for key in &some {
                transaction.update(key, &mut fill(&value));
                // Delete and rewrite: only the final state counts.
                transaction.update(key, &mut fill(b""));
                transaction.update(key, &mut fill(&value[..value.len() / 2]));
            }
            transaction.commit().unwrap();
        }
        engine.write_out().unwrap();
        (0..round % 9 / 8).take_while(|_| machine.pool.step()).for_each(drop);
        let stats = engine.stats();
        let held: u64 = engine.shared.shards.iter().map(|shard| shard.0.lock().footprint()).sum();
        assert_eq!(stats.memtables_bytes(), held, "round {round}: {stats:?}");
        most = most.max(held);
    }
    let one_transaction = 5 * 900;
    assert!(most <= options.memtables_limit() + one_transaction, "{most}");
    assert!(most > options.memtables_limit() / 2, "{most}: memory was never short");
}

#[test]
fn repeated_updates_of_a_key_are_staged_once() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Arc::new(open(dir.path(), Durability::None).unwrap());
    let (one, value) = (key(1, 0, "one"), vec![7; 300 << 10]);
    let is_one = |bytes: usize| (300 << 10..301 << 10).contains(&bytes);
    let Begin::Ready(mut transaction) = engine.begin(&[&one], &[], (Access::Change, 0)).unwrap() else {
        panic!("not ready")
    };
    (0..500).for_each(|_| _ = transaction.update(&one, &mut fill(&value)));
    assert!(is_one(engine.stats().staged_bytes));
    transaction.commit().unwrap();
    let stats = engine.stats();
    assert!(is_one(stats.log_buffer_bytes) && is_one(stats.memtable_bytes as usize), "{stats:?}");
    assert_eq!(stats.staged_bytes, 0);
    engine.write_out().unwrap();
    let lock = engine.lock_exclusive().unwrap();
    (0..500).for_each(|_| _ = lock.update(&one, None, &mut fill(&value)).unwrap());
    assert!(is_one(engine.stats().staged_bytes));
    lock.commit(&mut || ()).unwrap();
    let stats = engine.stats();
    assert!(is_one(stats.log_buffer_bytes) && is_one(stats.memtable_bytes as usize), "{stats:?}");
    assert_eq!(stats.staged_bytes, 0);
}

#[test]
fn transactions_respect_the_staging_limit() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), Durability::None).unwrap();
    let (value, count) = (vec![7; 1 << 20], STAGED_BYTES >> 20);
    let keys: Vec<_> = (0..=count).map(|number| key(1, 0, &number.to_string())).collect();
    let named: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
    for (changes, is_admitted) in [(count + 1, false), (count - 1, true)] {
        let Begin::Ready(mut transaction) = engine.begin(&named, &[], (Access::Change, 0)).unwrap() else {
            panic!("not ready")
        };
        keys[..changes].iter().for_each(|key| _ = transaction.update(key, &mut fill(&value)));
        match transaction.commit() {
            Ok(_) => assert!(is_admitted),
            Err(error) => assert!(!is_admitted && matches!(error, Error::TooMuch { .. }), "{error}"),
        }
        assert_eq!((get(&engine, &keys[0]).is_some(), engine.stats().staged_bytes), (is_admitted, 0));
    }
}

#[test]
fn nonblocking_begin_neither_waits_for_nor_keeps_locks() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), Durability::None).unwrap();
    let (one, two, mode) = (key(1, 0, "one"), key(9000, 0, "two"), (Access::Change, 0));
    let other = engine.begin(&[&two], &[], mode).unwrap();
    assert!(matches!(engine.begin_at_once(&[&one, &two], mode), Ok(Begin::Stalled)));
    assert!(matches!(engine.begin_at_once(&[&one], mode), Ok(Begin::Ready(_))));
    drop(other);
    assert!(matches!(engine.begin_at_once(&[&one, &two], mode), Ok(Begin::Ready(_))));
}

#[test]
fn read_view_is_unchanged_by_later_writes_drops_and_flushes() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), Durability::None).unwrap();
    let drop_slot = |slot: u16| {
        let range = ScanRange { from: slot.to_be_bytes().to_vec(), to: (slot + 1).to_be_bytes().to_vec() };
        engine.drop_ranges(&mut || vec![range.clone()]).unwrap();
    };
    let [flushed, replaced, dropped, fresh] = [1, 20, 300, 16_383].map(|slot| key(slot, 0, "k"));
    for key in [&flushed, &replaced, &dropped] {
        put(&engine, key, b"old");
    }
    engine.freeze().unwrap();
    let write = |key: &[u8], value: &[u8]| {
        let fetched = engine.fetch(&mut vec![key.to_vec()]).unwrap();
        let mut change = |_: Option<&[u8]>, draft: &mut Draft<'_>| {
            draft.value(value.len()).extend_from_slice(value);
            Verdict::Put
        };
        assert!(matches!(engine.update(key, fetched.first(), &mut change).unwrap(), Update::Done(_)));
    };
    for key in [&replaced, &dropped, &fresh] {
        write(key, b"new");
    }
    drop_slot(300);
    let view = engine.read_view().unwrap();
    for key in [&replaced, &dropped, &key(2, 0, "later")] {
        write(key, b"later");
    }
    drop_slot(1);
    engine.freeze().unwrap();

    let scan = |from: &[u8], to: &[u8]| {
        let (range, mut seen) = (ScanRange { from: from.to_vec(), to: to.to_vec() }, Vec::new());
        let visit = |key: &[u8], value: &[u8]| {
            seen.push((key.to_vec(), value.to_vec()));
            std::ops::ControlFlow::<()>::Continue(())
        };
        assert!(view.scan(&range, visit).unwrap().is_continue());
        seen
    };
    let expected = [(flushed, b"old".to_vec()), (replaced, b"new".to_vec()), (fresh, b"new".to_vec())];
    assert_eq!(scan(&[], &[0xff]), expected);
    assert_eq!(scan(&expected[1].0, &expected[2].0), expected[1..2]);
    for (key, value) in expected {
        assert_eq!(view.get(&key).unwrap(), Some(value));
    }
    assert_eq!(view.get(&dropped).unwrap(), None);
}

#[test]
fn writes_drops_and_repairs_count_as_changes_since_a_view() {
    let machine = SimMachine::new(1);
    let engine =
        Engine::open(&machine.env(), Options::new("data".into(), Durability::None), Arc::new(KeepAll)).unwrap();
    let range = |from: &[u8], to: &[u8]| ScanRange { from: from.to_vec(), to: to.to_vec() };
    let all = range(&[0, 0], &[0x40, 0]);
    let changes = |view, limit| engine.changed_ranges(view, &[], all.clone(), limit);
    assert_eq!(changes(1, 9).ranges, std::slice::from_ref(&all), "no view is known");
    put(&engine, &key(1, 0, "before"), b"1");
    let view = engine.read_view().unwrap().number();
    engine.freeze().unwrap();
    assert_eq!(changes(view, 9).ranges, []);
    put(&engine, &key(2, 3, "after"), b"1");
    engine.drop_ranges(&mut || vec![range(&[0, 1, 0], &[0, 1, 1])]).unwrap();
    assert_eq!(changes(view, 9).ranges, [range(&[0, 1, 0], &[0, 1, 1]), range(&[0, 2, 3], &[0, 2, 4])]);
    assert_eq!((changes(view, 1).ranges.len(), changes(view, 1).end), (1, vec![0, 2, 3]));
    let view = engine.read_view().unwrap().number();
    engine.begin_repair().unwrap().add_lost(range(&[0, 40], &[0, 41]));
    let lost = changes(view, 1000).ranges;
    assert!(lost.contains(&range(&[0, 40, 0], &[0, 40, 1])) && lost[0].from == [0, 32, 0], "{lost:?}");
}

#[test]
fn try_fetch_succeeds_once_the_blocks_are_in_the_page_cache() {
    let machine = SimMachine::new(1);
    // With so few memtables, none is kept for lookups.
    let options = Options { frozen_memtables: 2, ..Options::new("data".into(), Durability::None) };
    let engine = Engine::open(&machine.env(), options, Arc::new(KeepAll)).unwrap();
    let keys = [key(2, 0, "two"), key(1, 0, "one"), key(1, 0, "other")];
    put(&engine, &keys[0], &[2; 5000]);
    put(&engine, &keys[1], &[1; 5000]);
    engine.freeze().unwrap();
    machine.disk.set_cached(Cached::Never);
    assert!(engine.try_fetch(&keys, usize::MAX).is_none());
    machine.disk.set_cached(Cached::Always);
    let fetched = engine.try_fetch(&keys, usize::MAX).unwrap();
    let values: Vec<_> = fetched.iter().map(|one| (one.key(), one.value.clone())).collect();
    assert_eq!(values, [(&keys[1][..], Some(vec![1; 5000])), (&keys[2], None), (&keys[0], Some(vec![2; 5000]))]);
    assert_eq!(engine.stats().reading.waits, 2, "both blocks came from the device");
    assert!(engine.try_fetch(&keys, 5000).is_none() && engine.try_fetch(&keys[..1], 1).is_some());
}

/// Returns how many slow disk calls `call` makes while a writer fills every memtable that it can during each of them.
fn disk_calls_beside_a_writer(call: impl Fn(&Engine)) -> u64 {
    const WRITER_LIMIT: u64 = 1_000;
    let machine = SimMachine::new(1);
    let mut options = Options::new("/data".into(), Durability::None);
    options.memtable_bytes = 4 << 10;
    options.stop_runs = WRITER_LIMIT as usize;
    let engine = Arc::new(Engine::open(&machine.env(), options, Arc::new(KeepAll)).unwrap());
    let mut written = 0;
    let mut fill = move |engine: &Engine| {
        for _ in 0..20 {
            written += 1;
            let mut change = |_: Option<&[u8]>, draft: &mut Draft<'_>| {
                draft.value(1_000).extend_from_slice(&[7; 1_000]);
                Verdict::Put
            };
            // It may stall.
            let _ = engine.update(&key(1, 0, &written.to_string()), None, &mut change).unwrap();
        }
    };
    let calls = Arc::new(AtomicU64::new(0));
    fill(&engine);
    let counted = Arc::clone(&calls);
    let writer = Arc::downgrade(&engine);
    machine.disk.meanwhile(move || {
        if counted.fetch_add(1, Ordering::Relaxed) < WRITER_LIMIT {
            writer.upgrade().inspect(|engine| fill(engine));
        }
    });
    // These use up the places for frozen memtables.
    (0..8).for_each(|_| drop(engine.read_view().unwrap()));
    assert!(calls.load(Ordering::Relaxed) > 0);
    call(&engine);
    calls.load(Ordering::Relaxed)
}

#[test]
fn writers_do_not_keep_a_flush_a_view_or_an_export_from_ending() {
    let calls = [
        disk_calls_beside_a_writer(|engine| engine.freeze().unwrap()),
        disk_calls_beside_a_writer(|engine| drop(engine.read_view().unwrap())),
        disk_calls_beside_a_writer(|engine| drop(engine.export_image(PartitionId(0)..PartitionId(1), Lsn(0)).unwrap())),
    ];
    assert!(calls.iter().all(|calls| *calls < 300), "{calls:?}");
}
