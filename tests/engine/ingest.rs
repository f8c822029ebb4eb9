//! Ingest tests: the entries appear all at once, with their counts and hashes, and never replace a write.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use annulus_base::types::{PartitionId, PartitionLayout, Slot};
use annulus_env::sim::{SimMachine, Survival};
use annulus_storage::{
    Draft, DueEntry, Durability, Engine, Error, Fetched, IngestBuffer, IngestEntry, Options, ScanLimit, ScanRange,
    Update, Verdict,
};
use parking_lot::Mutex;

use crate::history::{Dice, Run};
use crate::store::{MODES, State, check, check_counters, contents, key, note, open, options, put, record, wait};

const ALL: ScanLimit = ScanLimit { entries: usize::MAX, bytes: usize::MAX };
/// The time at which the records of bucket 1 are due.
const DUE_MS: u64 = 7_000;

fn whole_store() -> ScanRange {
    ScanRange { from: Vec::new(), to: vec![0x40] }
}

fn partition_of(key: &[u8]) -> PartitionId {
    PartitionLayout::new(256).unwrap().partition_of(Slot(u16::from_be_bytes([key[0], key[1]])))
}

/// Records for keys that histories do not use if the numbers begin at 100.
fn records(numbers: Range<u16>) -> State {
    numbers.map(|number| (key(number), record(2 * (number % 2), &[number as u8; 40]))).collect()
}

/// Buffers `records`, whose keys must be absent.
fn buffer(machine: &SimMachine, engine: &Engine, records: &State) -> Vec<IngestBuffer> {
    let mut buffers = BTreeMap::new();
    for (key, new) in records {
        let buffer = buffers.entry(partition_of(key)).or_insert_with(|| IngestBuffer::new(partition_of(key)));
        let mut change = |old: Option<&[u8]>, draft: &mut Draft<'_>| {
            draft.value(new.len()).extend_from_slice(new);
            draft.note = note(old, new);
            draft.set_due_ms(new.starts_with(&[1]).then_some(DUE_MS));
            Verdict::Put
        };
        let mut fetched: Vec<Fetched> = Vec::new();
        loop {
            match engine.update_or_buffer(key, fetched.first(), buffer, &mut change).unwrap() {
                Update::Done(_) => break,
                Update::Cold => fetched = engine.fetch(&mut vec![key.clone()]).unwrap(),
                Update::Stalled => assert!(wait(machine), "a stalled engine has work to do"),
            }
        }
    }
    buffers.into_values().collect()
}

fn keys_left(buffers: Vec<IngestBuffer>) -> Vec<Vec<u8>> {
    buffers.into_iter().flat_map(IngestBuffer::into_entries).map(|entry: IngestEntry| entry.key().to_vec()).collect()
}

/// Ingests `records`, whose keys must be absent, and adds them to `state`.
fn ingest(machine: &SimMachine, engine: &Engine, records: State, state: &mut State) {
    let mut buffers = buffer(machine, engine, &records);
    engine.ingest(&mut buffers).unwrap();
    assert_eq!(keys_left(buffers), Vec::<Vec<u8>>::new());
    state.extend(records);
}

/// Checks the store, and what a power loss leaves of it after its WAL was fsynced.
fn check_before_and_after_a_crash(machine: SimMachine, engine: Engine, state: &State) {
    check(&engine, state, state.keys().cloned());
    engine.sync_to(engine.appended()).unwrap();
    drop(engine);
    let engine = open(&machine.crash(), &options(Durability::Sync)).unwrap();
    check(&engine, state, state.keys().cloned());
}

fn new_store(seed: u64) -> (SimMachine, Engine, State) {
    let machine = SimMachine::new(seed);
    let engine = open(&machine, &options(Durability::Sync)).unwrap();
    (machine, engine, State::new())
}

#[test]
fn ingested_entries_need_no_wal_and_no_compaction_at_any_size() {
    for count in [200, 2000] {
        let machine = SimMachine::new(1);
        let mut options = Options::new("/data".into(), Durability::Sync);
        options.layout = PartitionLayout::new(256).unwrap();
        let engine = open(&machine, &options).unwrap();
        // The hashes are complete from here on, so the ingests must maintain them.
        check_counters(&engine, &State::new());
        let (all, mut state) = (Vec::from_iter(records(0..count)), State::new());
        let (first, second) = all.split_at(all.len() / 2);
        // Each partition arrives in two parts, and the later partitions come first.
        for half in [second, first] {
            let by_partition = || half.chunk_by(|one, next| partition_of(&one.0) == partition_of(&next.0));
            let starts = by_partition().flat_map(|entries| &entries[..entries.len() / 2]);
            ingest(&machine, &engine, starts.cloned().collect(), &mut state);
            let ends = by_partition().flat_map(|entries| &entries[entries.len() / 2..]);
            ingest(&machine, &engine, ends.cloned().collect(), &mut state);
        }
        machine.pool.run_until_idle();
        let stats = engine.stats();
        assert!(engine.appended().0 < 10 && stats.work.flushes == 1 && stats.work.compactions == 0, "{stats:?}");
        assert_eq!(stats.levels[3].keys, u64::from(count), "{:?}", stats.levels);
        check(&engine, &state, state.keys().cloned());
    }
}

#[test]
fn key_that_was_written_since_it_was_buffered_is_left() {
    let (machine, engine, _) = new_store(2);
    let mut state = records(100..130);
    let mut buffers = buffer(&machine, &engine, &state);
    assert!(contents(&engine, 50).unwrap().is_empty());
    let written = [(key(101), record(3, b"flushed")), (key(102), Vec::new()), (key(103), record(0, b"in memory"))];
    for (index, (key, new)) in written.iter().enumerate() {
        put(&machine, &engine, (key, new)).unwrap();
        if index == 0 {
            engine.freeze().unwrap();
            // Otherwise the flushed memtable would still have the key.
            put(&machine, &engine, (&self::key(1), &record(0, b"other"))).unwrap();
            engine.freeze().unwrap();
        }
    }
    engine.ingest(&mut buffers).unwrap();
    assert_eq!(keys_left(buffers), State::from(written.clone()).into_keys().collect::<Vec<_>>());
    state.extend(written);
    state.insert(key(1), record(0, b"other"));
    check_before_and_after_a_crash(machine, engine, &state);
}

#[test]
fn only_writes_of_the_ingested_keys_wait() {
    let (machine, engine, mut state) = new_store(3);
    let engine = Arc::new(engine);
    ingest(&machine, &engine, records(100..110), &mut state);
    let mut buffers = buffer(&machine, &engine, &records(110..130));
    let stalls = Arc::new(Mutex::new(Vec::new()));
    let (seen, weak) = (Arc::clone(&stalls), Arc::downgrade(&engine));
    machine.disk.meanwhile(move || {
        let engine = weak.upgrade().unwrap();
        let stalls = |number| engine.update(&key(number), None, &mut |_, _| Verdict::Keep).unwrap() == Update::Stalled;
        // All three lie in one slot.
        seen.lock().push([112, 105, 133].map(stalls));
    });
    engine.ingest(&mut buffers).unwrap();
    machine.disk.heal();
    let stalls = stalls.lock();
    assert!(stalls.len() >= 4 && stalls.iter().all(|stalls| *stalls == [true, false, false]), "{stalls:?}");
    state.extend(records(110..130));
    put(&machine, &engine, (&key(112), &[])).unwrap();
    state.insert(key(112), Vec::new());
    check(&engine, &state, state.keys().cloned());
}

#[test]
fn drop_refuses_older_buffers_and_spares_later_ingests() {
    let (machine, engine, mut state) = new_store(4);
    ingest(&machine, &engine, records(100..120), &mut state);
    let mut buffers = buffer(&machine, &engine, &records(120..140));
    engine.drop_ranges(&mut || vec![whole_store()]).unwrap();
    state.clear();
    check(&engine, &state, records(100..120).into_keys());
    // The drop is not flushed yet, so a restart would replay it.
    ingest(&machine, &engine, records(110..115), &mut state);
    engine.ingest(&mut buffers).unwrap();
    assert_eq!(keys_left(buffers).len(), 20);
    check_before_and_after_a_crash(machine, engine, &state);
}

#[test]
fn ingest_is_noticed_by_whatever_follows_changes() {
    let (machine, engine, mut state) = new_store(5);
    ingest(&machine, &engine, records(100..110), &mut state);
    check_counters(&engine, &state);
    engine.enable_live_bytes(|_, record| record.len() as u64);
    let partition = partition_of(&key(112));
    while engine.measure_existing(partition, ALL).unwrap().is_some() {}
    let (view, saved) = (engine.read_view().unwrap(), engine.save_range_hashes().unwrap());
    let (lsn, new) = (engine.mark_lsn(), records(110..130));
    let mut buffers = buffer(&machine, &engine, &new);
    let tables = engine.ingest(&mut buffers).unwrap();

    let changed = engine.changed_ranges(view.number(), &[], whole_store(), usize::MAX).ranges;
    assert!(new.keys().all(|key| changed.iter().any(|range| range.from <= *key && *key < range.to)), "{changed:?}");
    assert_eq!(view.get(&key(112)).unwrap(), None);
    let (mut recent, mut others) = (State::new(), State::new());
    engine
        .scan_after(lsn, &whole_store(), ALL, &mut |key, record| drop(recent.insert(key.into(), record.into())))
        .unwrap();
    assert!(new.keys().all(|key| recent.contains_key(key)), "{} of {}", recent.len(), new.len());
    engine
        .scan_except(&tables, &whole_store(), ALL, &mut |key, record| drop(others.insert(key.into(), record.into())))
        .unwrap();
    assert_eq!(others, state);
    state.extend(new);
    let in_partition = state.iter().filter(|(key, _)| partition_of(key) == partition);
    assert_eq!(engine.live_bytes(partition), (in_partition.map(|(_, record)| record.len() as u64).sum(), true));

    drop((view, engine));
    let engine = open(&machine.kill(), &options(Durability::Sync)).unwrap();
    engine.restore_range_hashes(saved);
    check_counters(&engine, &state);
}

#[test]
fn due_entries_are_durable_with_their_records() {
    let (machine, engine, mut state) = new_store(6);
    ingest(&machine, &engine, (100..110).map(|number| (key(number), record(1, b"due"))).collect(), &mut state);
    drop(engine);
    let mut after = SimMachine::new(6);
    after.disk = machine.disk.crash_with(Survival::Nothing);
    let engine = open(&after, &options(Durability::Sync)).unwrap();
    let due = engine.due_page(&DueEntry::default(), u64::MAX, ALL).unwrap().entries;
    assert_eq!(due, Vec::from_iter(state.keys().map(|key| DueEntry { at_ms: DUE_MS, key: key.clone() })));
    check_counters(&engine, &state);
}

#[test]
fn full_disk_leaves_all_entries_and_no_files() {
    let (machine, engine, mut state) = new_store(7);
    ingest(&machine, &engine, records(100..110), &mut state);
    let (mut buffers, files) = (buffer(&machine, &engine, &records(110..200)), machine.disk.files());
    let mut failures = 0;
    loop {
        machine.disk.set_quota(Some(machine.disk.used_bytes() + 200 * failures));
        match engine.ingest(&mut buffers) {
            Ok(_) => break,
            Err(Error::Full { .. }) => failures += 1,
            Err(error) => panic!("{error}"),
        }
        assert_eq!((machine.disk.files(), engine.failure()), (files.clone(), None), "after {failures} failures");
        check_counters(&engine, &state);
    }
    assert!(failures > 3 && keys_left(buffers).is_empty(), "{failures} failures");
    machine.disk.set_quota(None);
    state.extend(records(110..200));
    check_before_and_after_a_crash(machine, engine, &state);
}

/// Ingests between two random histories, which leave flushes and compactions half done, and loses power at disk change `at`
/// from then on. Returns `false` if there were fewer.
fn crash_at(seed: u64, at: u64, options: &Options) -> bool {
    let (machine, mut dice) = (SimMachine::new(seed), Dice::new(seed));
    let (engine, mut state) = (open(&machine, options).unwrap(), State::new());
    for numbers in [100..120, 120..140] {
        ingest(&machine, &engine, records(numbers), &mut state);
        let mut run = Run::new(state);
        run.run(&machine, &engine, &mut dice, 40);
        state = run.last().clone();
    }
    let mut buffers = buffer(&machine, &engine, &records(140..170));
    engine.sync_to(engine.appended()).unwrap();
    machine.disk.crash_at(machine.disk.changes() + at);
    let mut after = state.clone();
    after.extend(records(140..170));
    let mut run = Run::new(after);
    match engine.ingest(&mut buffers) {
        Ok(_) => run.run(&machine, &engine, &mut dice, 40),
        Err(_) => run.states.push(state),
    }
    let is_dead = machine.disk.is_dead();
    if !is_dead {
        check(&engine, run.last(), run.last().keys().cloned());
    }
    run.lose_power(options.durability);
    drop(engine);
    let what = format!("{:?}, seed {seed}, crash at change {at}", options.durability);
    run.verify(&open(&machine.crash(), options).unwrap(), &what);
    is_dead
}

#[test]
fn power_loss_at_any_write_keeps_all_of_an_ingest_or_nothing() {
    for (seed, options) in (1..=6).zip(MODES.map(options).into_iter().cycle()) {
        let crashes = (0..).take_while(|at| crash_at(seed, *at, &options)).count();
        assert!(crashes > 10, "{crashes} changes with seed {seed}");
    }
}

#[test]
fn counts_stay_exact_beside_flushes_and_compactions() {
    for seed in 0..200 {
        assert!(!crash_at(seed, 1 << 32, &options(Durability::Sync)));
    }
}
