//! Tests for bit flips in the WAL and in SSTables. The result is either an error naming the file and offset, or a valid
//! final state of the WAL. It is never a wrong record, nor a state older than a later frame proves durable.

use std::ops::Range;
use std::path::{Path, PathBuf};

use annulus_base::codec::crc64;
use annulus_env::sim::SimMachine;
use annulus_env::{Disk as _, OpenMode};
use annulus_storage::{Durability, Engine, Error, Options};

use crate::check;
use crate::history::Dice;
use crate::store::{State, contents, get, key, open, options, put, put_all, record, wait};

/// Returns a closed store with several WAL frames in two segments, and the state after each frame.
pub(crate) fn closed_store() -> (SimMachine, Vec<State>) {
    let mut options = options(Durability::Sync);
    options.memtable_bytes = 1 << 20;
    let mut machine = SimMachine::new(3);
    let mut states = vec![State::new()];
    for run in 0..2u8 {
        let engine = open(&machine, &options).unwrap();
        for round in 0..6u16 {
            let (first, second) = (key(round), key(round + 1 + u16::from(run)));
            let records = vec![(first, record(1, &[run; 20])), (second, record(2, &[round as u8; 9]))];
            put_all(&machine, &engine, &records).unwrap();
            let mut state = states.last().unwrap().clone();
            state.extend(records);
            states.push(state);
            engine.sync_to(engine.appended()).unwrap();
        }
        if run == 1 {
            engine.close().unwrap();
        }
        machine = machine.kill();
    }
    (machine, states)
}

pub(crate) fn logs(machine: &SimMachine) -> Vec<PathBuf> {
    let is_log = |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("log-"));
    machine.disk.files().into_iter().filter(is_log).collect()
}

/// Returns the byte ranges of a segment's frames.
pub(crate) fn frames(machine: &SimMachine, log: &Path) -> Vec<Range<u64>> {
    let file = machine.disk.open(&Path::new("/").join(log), OpenMode::Read).unwrap();
    let (mut frames, mut start, mut length) = (Vec::new(), 40, [0; 4]);
    while file.read_at(&mut length, start).is_ok() && length != [0; 4] {
        let end = start + (28 + u64::from(u32::from_le_bytes(length))).next_multiple_of(8);
        frames.push(start..end);
        start = end;
    }
    frames
}

/// Opens a store after flipping bit `bit` of WAL segment `index`.
fn open_flipped(index: usize, bit: u64) -> Option<(Vec<State>, Result<State, Error>, PathBuf)> {
    let (machine, states) = closed_store();
    let mut options = options(Durability::Sync);
    options.memtable_bytes = 1 << 20;
    let path = logs(&machine)[index].clone();
    let disk = machine.env().disk;
    let len = disk.open(&Path::new("/").join(&path), OpenMode::Read).unwrap().len().unwrap();
    if bit >= len * 8 {
        return None;
    }
    machine.disk.flip_bit(&path, bit);
    let opened = open(&machine, &options).map(|engine| contents(&engine, 100).unwrap());
    Some((states, opened, path))
}

#[test]
fn flipped_wal_bit_is_reported_or_harmless() {
    let mut dice = Dice::new(11);
    let mut reported = 0;
    for round in 0..250 {
        let index = round % 2;
        // The frames are at the start. In the newest segment, preallocated zeros follow them.
        let Some((states, opened, path)) = open_flipped(index, dice.roll(1_100 * 8)) else { continue };
        match opened {
            Ok(state) => assert_eq!(Some(&state), states.last(), "{path:?} lost a frame silently"),
            Err(Error::Corrupt { path: reported_path, .. }) => {
                assert!(reported_path.ends_with(&path), "{reported_path:?} {path:?}");
                reported += 1;
            }
            Err(Error::FutureFormat { .. }) => {}
            Err(error) => panic!("{error}"),
        }
    }
    assert!(reported > 80, "{reported}");
}

#[test]
fn future_wal_format_is_rejected() {
    let (machine, _) = closed_store();
    let path = logs(&machine)[0].clone();
    // Flipping only the lowest bit of the format version is corruption. If the checksum differs too, it is a different
    // version.
    machine.disk.flip_bit(&path, 8 * 8);
    assert!(matches!(open(&machine, &options(Durability::Sync)), Err(Error::Corrupt { offset: 0, .. })));
    machine.disk.flip_bit(&path, 39 * 8);
    let opened = open(&machine, &options(Durability::Sync));
    assert!(matches!(opened, Err(Error::FutureFormat { version: 3, supported: 2, .. })));
}

/// Sets the newest SSTable's format version to 9, as a later release might have written it.
fn forge_table(machine: &SimMachine) -> PathBuf {
    let is_table = |path: &PathBuf| path.extension().is_some_and(|kind| kind == "table");
    let newest = machine.disk.files().into_iter().filter(is_table).max().unwrap();
    let path = Path::new("/").join(newest);
    let file = machine.disk.open(&path, OpenMode::ReadWrite).unwrap();
    let offset = file.len().unwrap() - 56;
    let mut footer = [0; 56];
    file.read_at(&mut footer, offset).unwrap();
    footer[44] = 9;
    let crc = crc64(&footer[8..]).to_le_bytes();
    footer[..8].copy_from_slice(&crc);
    file.write_at(&footer, offset).unwrap();
    path
}

#[test]
fn future_sstable_format_is_rejected() {
    let (machine, _) = check::closed_store(&check::usual());
    let path = forge_table(&machine);
    match open(&machine, &check::usual()) {
        Err(Error::FutureFormat { path: named, version: 9, .. }) => assert_eq!(named, path),
        other => panic!("{:?}", other.map(|_| "opened")),
    }
}

#[test]
fn missing_wal_segment_is_reported() {
    let (machine, _) = closed_store();
    let first = Path::new("/").join(&logs(&machine)[0]);
    machine.env().disk.remove(&first).unwrap();
    assert!(matches!(open(&machine, &options(Durability::Sync)), Err(Error::Corrupt { .. })));
}

#[test]
fn failed_open_leaves_corrupt_store_unchanged() {
    let (machine, states) = closed_store();
    let mut options = options(Durability::Sync);
    options.memtable_bytes = 1 << 20;
    let path = logs(&machine)[0].clone();
    machine.disk.flip_bit(&path, 100 * 8);
    assert!(matches!(open(&machine, &options), Err(Error::Corrupt { .. })));
    assert!(matches!(open(&machine, &options), Err(Error::Corrupt { .. })));
    machine.disk.flip_bit(&path, 100 * 8);
    let engine = open(&machine, &options).unwrap();
    assert_eq!(Some(&contents(&engine, 100).unwrap()), states.last());
    put(&machine, &engine, (&key(1), &record(0, b"more"))).unwrap();
}

#[test]
fn corrupt_segment_header_is_reported_with_one_frame() {
    for bit in 0..40 * 8 {
        let options = options(Durability::EverySec);
        let machine = SimMachine::new(6);
        let engine = open(&machine, &options).unwrap();
        put(&machine, &engine, (&key(1), &record(0, b"one"))).unwrap();
        engine.write_out().unwrap();
        drop(engine);
        let machine = machine.kill();
        machine.disk.flip_bit(&logs(&machine)[0], bit);
        let opened = open(&machine, &options).map(drop);
        assert!(matches!(opened, Err(Error::Corrupt { offset: 0, .. })), "bit {bit}: {opened:?}");
    }
}

/// Builds a frame with one record that only consumes an LSN, as a client could forge it without knowing the segment's
/// salt.
fn forged_frame(first: u64) -> Vec<u8> {
    let length = 4u32.to_le_bytes();
    let rest = [&first.to_le_bytes()[..], &first.to_le_bytes(), &[0x80; 4]].concat();
    let crc = crc64(&[&length[..], &rest].concat());
    [&length[..], &crc.to_le_bytes(), &rest].concat()
}

#[test]
fn value_resembling_a_wal_frame_does_not_block_open() {
    let mut options = options(Durability::Sync);
    (options.memtable_bytes, options.log_buffer_bytes) = (1 << 20, 1 << 20);
    let machine = SimMachine::new(5);
    let engine = open(&machine, &options).unwrap();
    put(&machine, &engine, (&key(1), &record(0, b"durable"))).unwrap();
    engine.sync_to(engine.appended()).unwrap();
    // Embed the frame at every alignment, with an LSN that the WAL would soon reach.
    let frame = forged_frame(engine.appended().0 + 100_000);
    let value: Vec<u8> = (0..8).flat_map(|_| [&frame[..], &[0; 9]].concat()).collect();
    put(&machine, &engine, (&key(2), &record(0, &value))).unwrap();
    engine.write_out().unwrap();
    drop(engine);
    let machine = machine.kill();
    // Simulate power loss before the frame containing the value was fully on disk.
    let log = logs(&machine)[0].clone();
    let torn = frames(&machine, &log)[1].clone();
    assert!(torn.end - torn.start > value.len() as u64);
    let file = machine.disk.open(&Path::new("/").join(&log), OpenMode::ReadWrite).unwrap();
    file.write_at(&[0; 30], torn.start).unwrap();
    let engine = open(&machine, &options).unwrap();
    assert_eq!(contents(&engine, 100).unwrap(), State::from([(key(1), record(0, b"durable"))]));
}

fn tables(machine: &SimMachine) -> Vec<PathBuf> {
    let is_table = |path: &PathBuf| path.extension().is_some_and(|kind| kind == "table");
    machine.disk.files().into_iter().filter(is_table).collect()
}

/// Writes 60 keys starting at `first`, then runs background tasks.
fn write_round(
    machine: &SimMachine,
    engine: &Engine,
    (state, first, round): (&mut State, u16, u16),
) -> Result<(), Error> {
    for number in 0..60 {
        let (key, record) = (key(first + number * 3), record(0, &[round as u8; 50]));
        put(machine, engine, (&key, &record))?;
        state.insert(key, record);
        // With `sync` durability, a background thread writes the WAL.
        wait(machine);
    }
    (0..200).take_while(|_| machine.pool.step()).for_each(drop);
    Ok(())
}

/// Options that let a few level 0 runs accumulate before compaction.
fn tiered() -> Options {
    let mut options = options(Durability::Sync);
    options.level0_runs = 4;
    options
}

/// Returns a store after `rounds` write rounds, with the first block of one SSTable corrupted while it was closed.
fn store_with_damaged_table(rounds: u16, choose: fn(&[PathBuf]) -> Option<&PathBuf>) -> (SimMachine, State) {
    let (machine, mut state) = (SimMachine::new(4), State::new());
    let engine = open(&machine, &tiered()).unwrap();
    // These keys reach level 2 and stay there, while the tables of each round become garbage with the next.
    for number in 500..508 {
        put(&machine, &engine, (&key(number), &record(0, b"cold"))).unwrap();
        state.insert(key(number), record(0, b"cold"));
        engine.freeze().unwrap();
        machine.pool.run_until_idle();
    }
    assert_eq!(engine.stats().levels[2].tables, 1);
    for round in 0..rounds {
        write_round(&machine, &engine, (&mut state, 0, round)).unwrap();
    }
    // The newest SSTable stays in level 0.
    put(&machine, &engine, (&key(0), &record(0, b"new"))).unwrap();
    state.insert(key(0), record(0, b"new"));
    engine.freeze().unwrap();
    engine.close().unwrap();
    let machine = machine.kill();
    machine.disk.flip_bit(choose(&tables(&machine)).unwrap(), 100);
    (machine, state)
}

/// Writes new keys for up to 14 rounds. Returns whether a write was rejected as blocked.
fn write_on(machine: &SimMachine, engine: &Engine, (state, run): (&mut State, u16)) -> bool {
    for round in 0..14 {
        match write_round(machine, engine, (state, 1_000 * (run + 1), round)) {
            Ok(()) => {}
            Err(Error::Blocked { path }) => {
                assert!(tables(machine).iter().any(|table| path.ends_with(table)), "{path:?}");
                return true;
            }
            Err(error) => panic!("{error}"),
        }
    }
    false
}

#[test]
fn corrupt_sstable_fails_reads_without_stopping_the_engine() {
    let (mut refused, mut incarnations) = (0, 0);
    for (rounds, choose) in [(0, <[_]>::first), (11, <[_]>::last), (12, <[_]>::last), (13, <[_]>::last)]
        as [(u16, fn(&[PathBuf]) -> Option<&PathBuf>); 4]
    {
        let (mut machine, mut state) = store_with_damaged_table(rounds, choose);
        // Each open detects the corruption again.
        for run in 0..2 {
            let what = format!("{rounds} rounds, life {run}");
            let engine = open(&machine, &tiered()).unwrap();
            refused += u32::from(write_on(&machine, &engine, (&mut state, run)));
            incarnations += 1;
            assert_eq!(engine.failure(), None, "{what}");
            for (key, record) in &state {
                match get(&engine, key) {
                    Ok(found) => assert_eq!(found.as_ref(), Some(record), "{what}: never a wrong value"),
                    Err(error) => assert!(matches!(error, Error::Corrupt { .. }), "{what}: {error}"),
                }
            }
            let reported = engine.damage();
            assert!(reported.len() == 1 && reported[0].contains(".table is damaged"), "{what}: {reported:?}");
            engine.close().unwrap();
            machine = machine.kill();
        }
    }
    assert!(
        refused > 0 && refused < incarnations,
        "{refused} of {incarnations}: damage is in the way of all compaction only in level 0"
    );
}
