//! Tests for a disk that fails or fills up at any call. The fault is either returned as an error or harmless, reads
//! keep working, no acknowledged write is lost, and the engine recovers from a full disk.

use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use annulus_env::sim::{Fault, SimMachine};
use annulus_storage::{Durability, Engine, Error, ScanRange, Update, Verdict};
use parking_lot::Mutex;
use tracing::level_filters::LevelFilter;

use crate::history::{Dice, Run, keys};
use crate::store::{MODES, State, check, get, key, open, options, put, record, wait};

/// Runs one history in which disk call `at` fails with `fault`. Returns `false` if that call was never reached.
fn fail_at(seed: u64, at: u64, fault: Fault) -> bool {
    let what = format!("seed {seed}, {fault:?} at call {at}");
    let options = options(Durability::Sync);
    let mut dice = Dice::new(seed);
    let machine = SimMachine::new(seed);
    machine.disk.fail_at(at, fault);
    let Ok(engine) = open(&machine, &options) else {
        // A failed open leaves nothing behind that blocks the next one.
        drop(open(&machine, &options).unwrap_or_else(|error| panic!("{what}: {error}")));
        return true;
    };
    let mut run = Run::new(State::new());
    run.run(&machine, &engine, &mut dice, 80);
    let reached = machine.disk.operations() > at;
    machine.disk.heal();
    // Reads from memtables and SSTables still return correct data.
    run.verify(&engine, &what);
    if engine.failure().is_some() {
        let refused =
            engine.update(&keys().next().unwrap(), None, &mut |_, _| panic!("a poisoned engine runs no change"));
        assert!(matches!(refused, Err(Error::Poisoned { .. })), "{refused:?}");
        assert!(engine.close().is_err());
    } else if engine.close().is_ok() && run.error.is_none() {
        run.settle();
    }
    let machine = machine.kill();
    let engine = open(&machine, &options).unwrap_or_else(|error| panic!("{what}: {error}"));
    run.verify(&engine, &what);
    reached
}

#[test]
fn fault_at_any_call_is_reported_and_contained() {
    for fault in [Fault::Io, Fault::Full] {
        let mut at = 0;
        while fail_at(5, at, fault) {
            at += 1;
        }
        assert!(at > 200, "the history is too short: {at} calls");
        let _ = writeln!(std::io::stderr(), "fault matrix: {at} calls failed with {fault:?}");
    }
}

/// Opens a killed store while disk call `at` fails with `fault`, then again on a healthy disk. Returns `false` if that
/// call was never reached.
fn fail_open_at(seed: u64, at: u64, fault: Fault) -> bool {
    let what = format!("seed {seed}, {fault:?} at call {at} of the open");
    let options = options(Durability::Sync);
    let mut dice = Dice::new(seed);
    let machine = SimMachine::new(seed);
    let mut run = Run::new(State::new());
    run.run(&machine, &open(&machine, &options).unwrap(), &mut dice, 90);
    assert!(run.error.is_none(), "{what}: {:?}", run.error);
    // Even seeds lose power, which leaves a torn tail to truncate.
    let machine = if seed.is_multiple_of(2) { machine.crash() } else { machine.kill() };
    machine.disk.fail_at(at, fault);
    let opened = open(&machine, &options);
    let reached = machine.disk.operations() > at;
    machine.disk.heal();
    let state = match &opened {
        Ok(engine) => Some(run.verify(engine, &what)),
        Err(_) => None,
    };
    drop(opened);
    let machine = machine.kill();
    let engine = open(&machine, &options).unwrap_or_else(|error| panic!("{what}, healed: {error}"));
    let found = run.verify(&engine, &what);
    assert!(state.is_none_or(|state| state == found), "{what}: what was shown is there");
    drop(engine);
    let engine = open(&machine.crash(), &options).unwrap_or_else(|error| panic!("{what}, after power loss: {error}"));
    run.verify(&engine, &what);
    reached
}

#[test]
fn fault_at_any_call_during_open_loses_nothing() {
    for (seed, fault) in (1..=4).flat_map(|seed| [(seed, Fault::Io), (seed, Fault::Full)]) {
        let calls = (0..).take_while(|at| fail_open_at(seed, *at, fault)).count();
        assert!(calls > 20, "an open makes more than {calls} calls");
        let _ = writeln!(std::io::stderr(), "faults of an open: {calls} calls failed with {fault:?}");
    }
}

#[test]
fn full_disk_is_detected_before_an_append_fails() {
    let mut options = options(Durability::EverySec);
    // Large enough that space is preallocated several times within one segment.
    (options.memtable_bytes, options.segment_bytes, options.log_buffer_bytes) = (4 << 20, 8 << 20, 1 << 20);
    let machine = SimMachine::new(8);
    let engine = open(&machine, &options).unwrap();
    machine.pool.run_until_idle();
    // The disk reserve for deletes and background work, plus one megabyte.
    machine.disk.set_capacity(Some(machine.disk.used_bytes() + (24 << 20) + 1_000_000));
    let mut numbers = 0..;
    let error = loop {
        let key = key(numbers.next().expect("without end"));
        let done = engine.update(&key, None, &mut |_, draft| {
            draft.value(10_000).extend_from_slice(&record(0, &[7; 10_000]));
            Verdict::Put
        });
        match done {
            Ok(done) => assert!(matches!(done, Update::Done(_)), "{done:?}"),
            Err(error) => break error,
        }
        engine.write_out().unwrap_or_else(|error| panic!("what was let in found no space: {error}"));
        machine.pool.run_until_idle();
    };
    assert!(matches!(error, Error::Full { .. }), "{error}");
    assert!(numbers.start > 20, "{numbers:?}");
    assert!(engine.refusal().is_none() && engine.durable() == engine.appended());
    machine.disk.set_capacity(None);
    wait_for_room(&machine, &engine, "the limit is lifted");
    put(&machine, &engine, (&key(1), &record(0, b"again"))).unwrap();
}

#[test]
fn full_disk_rejects_writes_until_space_is_freed() {
    for (seed, durability) in (0..72).zip(MODES.into_iter().cycle()) {
        let options = options(durability);
        let mut dice = Dice::new(seed);
        let machine = SimMachine::new(seed);
        let engine = open(&machine, &options).unwrap();
        let mut run = Run::new(State::new());
        run.run(&machine, &engine, &mut dice, 80);
        assert!(run.error.is_none());
        machine.disk.set_capacity(Some(machine.disk.used_bytes() + 500 * seed));
        run.run(&machine, &engine, &mut dice, 4_000);
        assert!(matches!(run.error, Some(Error::Full { .. })), "seed {seed}: {:?}", run.error);
        assert_eq!(engine.failure(), None);
        let found = run.verify(&engine, &format!("seed {seed}"));
        for key in keys() {
            assert_eq!(get(&engine, &key).unwrap().as_ref(), found.get(&key));
        }
        machine.disk.set_capacity(None);
        // The background tasks find space on their next retries.
        (0..2_000).take_while(|_| wait(&machine)).for_each(drop);
        engine.writable().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        let mut run = Run::new(found);
        run.run(&machine, &engine, &mut dice, 200);
        assert!(run.error.is_none(), "seed {seed}: {:?}", run.error);
        check(&engine, run.last(), keys());
        engine.close().unwrap();
        let engine = open(&machine, &options).unwrap();
        check(&engine, run.last(), keys());
    }
}

/// Writes new keys until the disk is full. Returns the accepted records.
fn fill(machine: &SimMachine, engine: &Engine, dice: &mut Dice) -> State {
    let mut state = State::new();
    for number in 0..u16::MAX {
        let payload: Vec<u8> = (0..1_000).map(|_| dice.roll(256) as u8).collect();
        let (key, record) = (key(number), record(0, &payload));
        if let Err(error) = put(machine, engine, (&key, &record)) {
            assert!(matches!(error, Error::Full { .. }), "{error}");
            break;
        }
        engine.write_out().unwrap();
        (0..3).take_while(|_| machine.pool.step()).for_each(drop);
        state.insert(key, record);
    }
    state
}

/// Asserts that background work frees space for new values within a minute.
fn wait_for_room(machine: &SimMachine, engine: &Engine, what: &str) {
    let end = machine.env().clock.monotonic() + Duration::from_secs(60);
    while engine.writable().is_err() {
        let is_time = machine.env().clock.monotonic() < end && wait(machine);
        assert!(
            is_time,
            "{what}: no room after a minute: {} bytes are taken, {:?}",
            machine.disk.used_bytes(),
            engine.stats()
        );
    }
}

/// Captures log output.
#[derive(Clone, Default)]
struct Lines(Arc<Mutex<Vec<u8>>>);

impl std::io::Write for Lines {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

fn fill_and_free_the_disk() {
    let machine = SimMachine::new(3);
    let engine = open(&machine, &options(Durability::EverySec)).unwrap();
    machine.pool.run_until_idle();
    engine.writable().unwrap();
    machine.disk.set_capacity(Some(machine.disk.used_bytes() + 5_000));
    fill(&machine, &engine, &mut Dice::new(3));
    for _ in 0..200 {
        assert!(matches!(engine.writable(), Err(Error::Full { .. })));
        wait(&machine);
    }
    machine.disk.set_capacity(None);
    (0..200).take_while(|_| wait(&machine)).for_each(drop);
    engine.writable().unwrap();
}

#[test]
fn full_disk_is_reported_and_logged_once_per_transition() {
    // While only one subscriber exists, `tracing` disables a log statement for all threads if a thread without that
    // subscriber reaches it first.
    let _second = tracing::Dispatch::new(tracing_subscriber::fmt().with_max_level(LevelFilter::OFF).finish());
    let lines = Lines::default();
    let written = lines.clone();
    let log = tracing_subscriber::fmt().with_writer(move || written.clone()).with_ansi(false).finish();
    tracing::subscriber::with_default(log, || {
        // Another test may do this at any time.
        std::thread::scope(|scope| scope.spawn(fill_and_free_the_disk).join().unwrap());
        fill_and_free_the_disk();
    });
    let lines = String::from_utf8(lines.0.lock().clone()).unwrap();
    let lines: Vec<_> = lines.lines().collect();
    assert_eq!(lines.len(), 2, "{lines:#?}");
    assert!(
        lines[0].contains("WARN") && lines[0].contains("new values are refused: no space left for /data"),
        "{}",
        lines[0]
    );
    assert!(lines[1].contains("INFO") && lines[1].contains("new values are accepted again"), "{}", lines[1]);
}

#[test]
fn exceeded_quota_acts_as_full_disk_until_deletes() {
    for (seed, durability) in (0..6).zip(MODES.into_iter().cycle()) {
        let what = format!("{durability:?}, seed {seed}");
        let mut options = options(durability);
        (options.memtable_bytes, options.segment_bytes) = (16 << 10, 16 << 10);
        let machine = SimMachine::new(seed);
        let engine = open(&machine, &options).unwrap();
        let mut dice = Dice::new(seed);
        machine.disk.set_quota(Some(300_000));
        fill(&machine, &engine, &mut dice);
        assert!(matches!(engine.writable(), Err(Error::Full { .. })), "{what}");
        // The engine now knows that the disk's reported free space is unreliable, and keeps the reserve as a file.
        machine.disk.set_quota(Some(900_000));
        wait_for_room(&machine, &engine, &what);
        let mut state = fill(&machine, &engine, &mut dice);
        delete_most(&machine, &engine, &mut state, &what);
        wait_for_room(&machine, &engine, &what);
        state.insert(key(1), record(0, b"new"));
        put(&machine, &engine, (&key(1), &record(0, b"new"))).unwrap_or_else(|error| panic!("{what}: {error}"));
        check(&engine, &state, [].into_iter());
        assert_eq!(engine.failure(), None, "{what}");
    }
}

/// Fills a disk three times, each time deleting data and writing again. With even seeds, another user of the disk takes
/// all remaining space.
fn free_by(seed: u64, durability: Durability, delete: impl Fn(&SimMachine, &Engine, &mut State, &str)) {
    let mut options = options(durability);
    (options.memtable_bytes, options.segment_bytes) = (16 << 10, 16 << 10);
    let mut dice = Dice::new(seed);
    let machine = SimMachine::new(seed);
    machine.disk.set_capacity(Some(600_000));
    let engine = open(&machine, &options).unwrap();
    for round in 0..3 {
        let what = format!("{durability:?}, seed {seed}, round {round}");
        let mut state = fill(&machine, &engine, &mut dice);
        assert!(state.len() > 200, "{what}: only {} keys went on the disk", state.len());
        if seed.is_multiple_of(2) {
            machine.disk.set_capacity(Some(machine.disk.used_bytes()));
        }
        delete(&machine, &engine, &mut state, &what);
        machine.disk.set_capacity(Some(600_000));
        wait_for_room(&machine, &engine, &what);
        state.insert(key(1), record(0, b"new"));
        put(&machine, &engine, (&key(1), &record(0, b"new"))).unwrap_or_else(|error| panic!("{what}: {error}"));
        check(&engine, &state, [].into_iter());
        engine.drop_ranges(&mut || vec![ScanRange { from: vec![0], to: vec![0xff] }]).unwrap();
    }
    assert_eq!(engine.failure(), None);
    engine.close().unwrap();
    check(&open(&machine, &options).unwrap(), &State::new(), keys());
}

#[test]
fn deletes_succeed_on_full_disk_and_free_space() {
    for (seed, durability) in (0..6).zip(MODES.into_iter().cycle()) {
        free_by(seed, durability, delete_most);
    }
}

/// Deletes two of every three keys. None of the deletes may be rejected.
fn delete_most(machine: &SimMachine, engine: &Engine, state: &mut State, what: &str) {
    let gone = state.iter_mut().enumerate().filter(|(index, _)| index % 3 > 0);
    for (_, (key, record)) in gone {
        put(machine, engine, (key, &[])).unwrap_or_else(|error| panic!("{what}: a delete: {error}"));
        record.clear();
    }
    engine.sync_to(engine.appended()).unwrap_or_else(|error| panic!("{what}: {error}"));
}

#[test]
fn delete_of_long_key_is_admitted_on_full_disk() {
    let mut options = options(Durability::EverySec);
    (options.memtable_bytes, options.segment_bytes) = (16 << 10, 16 << 10);
    let machine = SimMachine::new(1);
    machine.disk.set_capacity(Some(600_000));
    let engine = open(&machine, &options).unwrap();
    let long = [key(1), vec![b'k'; 5_000]].concat();
    put(&machine, &engine, (&long, &record(0, b"value"))).unwrap();
    fill(&machine, &engine, &mut Dice::new(1));
    // Less than half of the reserve for deletes.
    machine.disk.set_capacity(Some(machine.disk.used_bytes() + 30_000));
    (0..20).take_while(|_| wait(&machine)).for_each(drop);
    assert!(matches!(put(&machine, &engine, (&long, &record(0, b"other"))), Err(Error::Full { .. })));
    put(&machine, &engine, (&long, &[])).expect("a delete");
}

#[test]
fn range_drops_succeed_on_full_disk_and_free_space() {
    for (seed, durability) in (0..6).zip(MODES.into_iter().cycle()) {
        free_by(seed, durability, |_, engine, state, what| {
            let all = ScanRange { from: vec![0], to: vec![0xff] };
            engine.drop_ranges(&mut || vec![all.clone()]).unwrap_or_else(|error| panic!("{what}: {error}"));
            state.clear();
        });
    }
}
