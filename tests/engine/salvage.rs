//! Tests for `salvage`. A store with corruption anywhere becomes a valid store that opens, contains only values that
//! its keys once had, and has correct key counts. Removed files are kept in a backup directory. After a crash during
//! salvage, the store can be salvaged again.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use annulus_base::types::Database;
use annulus_env::sim::{Fault, OperationKind, SimMachine};
use annulus_env::{Disk as _, OpenMode};
use annulus_storage::{CountDelta, Engine, Error, LossKind, Salvaged, ScanRange, Severity, plan_salvage, salvage};

use crate::check::{Past, closed_store, files, look, usual};
use crate::corruption;
use crate::history::Dice;
use crate::store::{State, check_counters, contents, key, note, open, put, record};

const KEEP: &str = "/keep";

fn recount(_: &[u8], value: &[u8]) -> CountDelta {
    note(None, value)
}

fn is_manifest((path, _): &(PathBuf, u64)) -> bool {
    path.extension().is_some_and(|kind| kind == "manifest" || kind == "mirror")
}

fn run(machine: &SimMachine) -> Result<Salvaged, Error> {
    machine.disk.make_dir(Path::new(KEEP)).unwrap();
    salvage(&machine.env(), &usual(), Path::new(KEEP), &recount)
}

/// Asserts that the store passes `check`, opens, and contains only values that its keys once had.
fn verify(machine: &SimMachine, past: &Past, what: &str) -> State {
    let found = look(machine).unwrap();
    assert!(found.findings.iter().all(|finding| finding.severity != Severity::Damage), "{what}: {found:?}");
    let engine: Engine = open(machine, &usual()).unwrap_or_else(|error| panic!("{what}: {error}"));
    let state = contents(&engine, 50).unwrap();
    for entry in &state {
        assert!(past.ever.contains(&(entry.0.clone(), entry.1.clone())), "{what}: {entry:?} was never written");
    }
    check_counters(&engine, &state);
    // The store accepts writes, and the newest write wins.
    put(machine, &engine, (&key(3), &record(0, b"after"))).unwrap();
    engine.freeze().unwrap();
    machine.pool.run_until_idle();
    let after = contents(&engine, 50).unwrap();
    assert_eq!(after.get(&key(3)), Some(&record(0, b"after")), "{what}");
    assert!(state.iter().all(|(other, value)| *other == key(3) || after.get(other) == Some(value)), "{what}");
    engine.close().unwrap();
    state
}

#[test]
fn single_corruption_is_salvaged_with_little_loss() {
    let mut dice = Dice::new(23);
    let (mut damaged, mut whole) = (0, 0);
    for round in 0..90 {
        let (machine, past) = closed_store(&usual());
        let files = files(&machine);
        let (path, len) = &files[round % files.len()];
        let bit = dice.roll(*len * 8);
        machine.disk.flip_bit(path, bit);
        let what = format!("{path:?} bit {bit} of {len} bytes");
        match look(&machine) {
            Ok(found) if found.damages().count() > 0 => {}
            _ => continue,
        }
        damaged += 1;
        let planned = plan_salvage(&machine.env(), &usual()).unwrap_or_else(|error| panic!("{what}: {error}"));
        let salvaged = run(&machine).unwrap_or_else(|error| panic!("{what}: {error}"));
        assert_eq!(planned, salvaged, "{what}");
        for gone in &salvaged.removed {
            let copy = Path::new(KEEP).join(gone.file_name().unwrap());
            assert!(machine.disk.open(&copy, OpenMode::Read).is_ok(), "{what}: {gone:?}");
        }
        let state = verify(&machine, &past, &what);
        let same = past.last.iter().filter(|(key, value)| state.get(*key) == Some(value)).count();
        assert!(same * 2 > past.last.len(), "{what}: {same} of {} keys", past.last.len());
        let is_kept = state == past.last;
        whole += u32::from(is_kept);
        assert!(is_kept || !salvaged.losses.is_empty(), "{what}: a loss that is not told");
    }
    assert!(damaged > 35 && whole > 5, "{damaged} {whole}");
}

#[test]
fn multiple_corruptions_are_salvaged() {
    let mut dice = Dice::new(29);
    for round in 0..30 {
        let (machine, past) = closed_store(&usual());
        let files = files(&machine);
        for _ in 0..2 + round % 5 {
            let (path, len) = &files[dice.roll(files.len() as u64) as usize];
            machine.disk.flip_bit(path, dice.roll(*len * 8));
        }
        match run(&machine) {
            Ok(_) => drop(verify(&machine, &past, &format!("round {round}"))),
            Err(Error::FutureFormat { .. }) => {}
            Err(error) => panic!("round {round}: {error}"),
        }
    }
}

#[test]
fn interrupted_salvage_can_be_rerun() {
    let damage = |machine: &SimMachine| {
        let is_table = |(path, _): &&(PathBuf, u64)| path.extension().is_some_and(|kind| kind == "table");
        let files = files(machine);
        let (path, _) = files.iter().find(is_table).unwrap();
        machine.disk.flip_bit(path, 8 * 100);
    };
    for at in 0.. {
        let (machine, past) = closed_store(&usual());
        damage(&machine);
        machine.disk.make_dir(Path::new(KEEP)).unwrap();
        machine.disk.sync_dir(Path::new("/")).unwrap();
        machine.disk.crash_at(machine.disk.changes() + at);
        let done = salvage(&machine.env(), &usual(), Path::new(KEEP), &recount).is_ok();
        let died = machine.disk.is_dead();
        let machine = machine.crash();
        let what = format!("crash at change {at}");
        if look(&machine).unwrap().damages().count() > 0 {
            let again = Path::new("/again");
            machine.disk.make_dir(again).unwrap();
            salvage(&machine.env(), &usual(), again, &recount).unwrap_or_else(|error| panic!("{what}: {error}"));
        }
        verify(&machine, &past, &what);
        if done && !died {
            assert!(at > 10, "{at}");
            break;
        }
    }
}

#[test]
fn valid_frames_after_a_corrupt_one_are_kept() {
    let (machine, states) = corruption::closed_store();
    let log = corruption::logs(&machine)[0].clone();
    // Corrupt the records of the second frame.
    machine.disk.flip_bit(&log, 8 * 206);
    assert_eq!(look(&machine).unwrap().damages().count(), 1);
    let salvaged = run(&machine).unwrap();
    assert!(matches!(salvaged.losses[..], [ref loss] if matches!(loss.what, LossKind::Writes { bytes: Some(1..) })));
    let engine = open(&machine, &usual()).unwrap();
    // Later frames overwrote the records of the second frame.
    assert_eq!(Some(&contents(&engine, 50).unwrap()), states.last());
}

#[test]
fn earlier_range_drop_survives_salvage() {
    let machine = SimMachine::new(3);
    let engine = open(&machine, &usual()).unwrap();
    for number in 0..14 {
        put(&machine, &engine, (&key(number), &record(0, b"some"))).unwrap();
        engine.sync_to(engine.appended()).unwrap();
    }
    // The WAL still contains the writes. Only the manifest records the drop.
    let range = ScanRange { from: key(3)[..2].to_vec(), to: key(4)[..2].to_vec() };
    engine.drop_ranges(&mut || vec![range.clone()]).unwrap();
    // A later write to the same segment makes the segment as a whole newer than the drop.
    put(&machine, &engine, (&key(4), &record(0, b"later"))).unwrap();
    engine.sync_to(engine.appended()).unwrap();
    let left = contents(&engine, 50).unwrap();
    assert!(!left.contains_key(&key(3)) && left.contains_key(&key(4)));
    drop(engine);
    let machine = machine.kill();
    let log = corruption::logs(&machine)[0].clone();
    machine.disk.flip_bit(&log, 8 * 86);
    assert_eq!(look(&machine).unwrap().damages().count(), 1);
    run(&machine).unwrap();
    let salvaged = contents(&open(&machine, &usual()).unwrap(), 50).unwrap();
    assert!(salvaged.len() + 2 >= left.len(), "{} of {}", salvaged.len(), left.len());
    assert!(salvaged.keys().all(|key| left.contains_key(key)), "a dropped key is back");
}

#[test]
fn newest_version_wins_without_a_manifest() {
    let (mut lost, mut kept) = (0, 0);
    for bit in (0..6_000).step_by(500) {
        let (machine, past) = closed_store(&usual());
        for (path, len) in files(&machine).into_iter().filter(is_manifest) {
            if bit == 0 {
                machine.disk.remove(&path).unwrap();
            } else {
                machine.disk.flip_bit(&path, bit % (len * 8));
            }
        }
        match run(&machine) {
            Ok(salvaged) if salvaged.losses.iter().any(|loss| loss.what == LossKind::Manifest) => lost += 1,
            _ => continue,
        }
        let state = contents(&open(&machine, &usual()).unwrap(), 50).unwrap();
        for (key, value) in &past.last {
            assert_eq!(state.get(key), Some(value), "bit {bit}, {key:?}");
            kept += 1;
        }
    }
    assert!(lost > 3 && kept > 100, "{lost} {kept}");
}

/// Returns a store that was closed or killed and then corrupted in several places, all chosen by the seed.
fn damaged_in_places(seed: u64) -> (SimMachine, Past) {
    let mut dice = Dice::new(seed);
    let (machine, past) = match seed % 3 {
        0 => closed_store(&usual()),
        1 => small_frames(40),
        _ => small_frames(250),
    };
    for _ in 0..1 + dice.roll(5) {
        let files = files(&machine);
        let (path, len) = &files[dice.roll(files.len() as u64) as usize];
        let file = machine.disk.open(&Path::new("/").join(path), OpenMode::ReadWrite).unwrap();
        // Written data is at the start of the file, followed by preallocated space.
        let most = if dice.roll(2) == 0 { 2_000 } else { u64::MAX };
        let place = dice.roll((*len).clamp(1, most));
        match dice.roll(5) {
            0 => {
                let from = place / 512 * 512;
                file.write_at(&vec![0; 512.min(len - from) as usize], from).unwrap();
            }
            1 => file.truncate(place).unwrap(),
            _ if *len > 0 => machine.disk.flip_bit(path, place * 8 + dice.roll(8)),
            _ => {}
        }
    }
    (machine, past)
}

/// Returns a killed store with `count` writes, each in its own durable frame.
fn small_frames(count: u16) -> (SimMachine, Past) {
    let mut options = usual();
    (options.memtable_bytes, options.segment_bytes) = (1 << 20, 1 << 20);
    let machine = SimMachine::new(7);
    let engine = open(&machine, &options).unwrap();
    let mut last = State::new();
    for number in 0..count {
        let record = record(0, &number.to_le_bytes());
        put(&machine, &engine, (&key(number), &record)).unwrap();
        engine.sync_to(engine.appended()).unwrap();
        last.insert(key(number), record);
    }
    // This creates the segment for the next generation.
    machine.pool.run_until_idle();
    drop(engine);
    (machine.kill(), Past { ever: last.clone().into_iter().collect(), last })
}

#[test]
fn check_reports_and_salvage_repairs_what_open_rejects() {
    let (mut refused, mut salvaged) = (0, 0);
    for seed in 0..150 {
        let (machine, _) = damaged_in_places(seed);
        let opened = open(&machine, &usual()).map(drop);
        let (machine, past) = damaged_in_places(seed);
        let found = match look(&machine) {
            Err(Error::FutureFormat { .. }) => continue,
            found => found.unwrap_or_else(|error| panic!("seed {seed}: {error}")),
        };
        if let Err(error) = &opened {
            assert!(found.damages().next().is_some(), "seed {seed}: {error}, but {found:?}");
            refused += 1;
        }
        if found.damages().next().is_some() {
            run(&machine).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
            verify(&machine, &past, &format!("seed {seed}"));
            salvaged += 1;
        }
    }
    assert!(refused > 30 && salvaged > refused, "{refused} {salvaged}");
}

#[test]
fn valid_frames_between_corruptions_and_torn_tail_are_kept() {
    // Cases: two offsets in the middle; one frame header; parts of the segment header, including the salt; the
    // segment's first block.
    let spots = [(&[2_000, 4_000][..], 100, 2), (&[2_000], 28, 1), (&[0], 8, 1), (&[24], 8, 1), (&[0], 512, 1)];
    for (places, count, damages) in spots {
        let (machine, past) = small_frames(100);
        let log = corruption::logs(&machine)[0].clone();
        let frames = corruption::frames(&machine, &log);
        assert_eq!(frames.len(), 100);
        let file = machine.disk.open(&Path::new("/").join(&log), OpenMode::ReadWrite).unwrap();
        places.iter().for_each(|place| file.write_at(&vec![0xa5; count], *place).unwrap());
        // Tear the tail as well.
        file.write_at(&[0xa5; 4], frames[99].start + 30).unwrap();
        let is_hit =
            |frame: &&Range<u64>| places.iter().any(|place| frame.start < place + count as u64 && *place < frame.end);
        let hit = frames.iter().filter(is_hit).count();
        let what = format!("{places:?} {count}");
        assert!(look(&machine).unwrap().damages().count() >= damages, "{what}");
        run(&machine).unwrap();
        assert_eq!(verify(&machine, &past, &what).len(), 99 - hit, "{what}");
    }
}

#[test]
fn range_drop_in_wal_survives_manifest_loss() {
    let machine = SimMachine::new(3);
    let engine = Arc::new(open(&machine, &usual()).unwrap());
    for number in 0..14 {
        put(&machine, &engine, (&key(number), &record(0, b"some"))).unwrap();
    }
    engine.freeze().unwrap();
    machine.pool.run_until_idle();
    let lock = engine.lock_exclusive().unwrap();
    let of_slot = |slot: u16| {
        let bound = |database| [&(slot * 2_000).to_be_bytes()[..], &[database]].concat();
        ScanRange { from: bound(0), to: bound(1) }
    };
    lock.empty(&[Database(0)], (0..7).map(of_slot).collect());
    lock.commit(&mut || {}).unwrap();
    drop(lock);
    put(&machine, &engine, (&key(3), &record(0, b"later"))).unwrap();
    engine.sync_to(engine.appended()).unwrap();
    let left = contents(&engine, 50).unwrap();
    assert_eq!(left.len(), 8, "those of the other database, and the later one");
    drop(engine);
    let machine = machine.kill();
    for (path, _) in files(&machine).into_iter().filter(is_manifest) {
        machine.disk.remove(&Path::new("/").join(path)).unwrap();
    }
    run(&machine).unwrap();
    let engine = open(&machine, &usual()).unwrap();
    assert_eq!(contents(&engine, 50).unwrap(), left);
    check_counters(&engine, &left);
}

/// Makes the reads of a file fail, after this many have succeeded.
fn fail_reads(machine: &SimMachine, path: &Path, successes: usize) {
    let name = path.file_name().unwrap().to_owned();
    let mut reads = 0;
    machine.disk.fail_where(move |operation| {
        let is_hit = operation.kind == OperationKind::Read && operation.path.ends_with(&name);
        reads += usize::from(is_hit);
        (is_hit && reads > successes).then_some(Fault::Io)
    });
}

#[test]
fn unreadable_wal_segment_is_never_lost_silently() {
    let mut outcomes = Vec::new();
    for successes in 0..6 {
        let (machine, past) = small_frames(100);
        let log = corruption::logs(&machine)[0].clone();
        fail_reads(&machine, &log, successes);
        let salvaged = run(&machine);
        machine.disk.heal();
        let is_reported = salvaged.as_ref().is_ok_and(|done| done.losses.iter().any(|loss| loss.path.ends_with(&log)));
        let what = format!("after {successes} reads: {salvaged:?}");
        assert!(verify(&machine, &past, &what) == past.last || is_reported, "{what}");
        outcomes.push(salvaged.ok().map(|_| is_reported));
    }
    assert!(outcomes[0] == Some(true) && outcomes.contains(&None), "{outcomes:?}");
}

#[test]
fn unreadable_table_is_reported_without_a_manifest() {
    let (machine, _) = closed_store(&usual());
    let (manifests, others): (Vec<_>, Vec<_>) = files(&machine).into_iter().partition(is_manifest);
    manifests.iter().for_each(|(path, _)| machine.disk.remove(path).unwrap());
    let is_table = |path: &Path| path.extension().is_some_and(|kind| kind == "table");
    machine.disk.fail_where(move |operation| is_table(operation.path).then_some(Fault::Io));
    let losses = plan_salvage(&machine.env(), &usual()).unwrap().losses;
    let tables = others.iter().filter(|(path, _)| is_table(path)).count();
    assert!(tables > 0 && losses.iter().filter(|loss| is_table(&loss.path)).count() == tables, "{losses:?}");
}
