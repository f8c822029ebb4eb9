//! Tests that range hashes are right after any crash, and that they are recovered without a scan.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use annulus_base::types::{PartitionId, PartitionLayout, Slot};
use annulus_env::sim::{Fault, OperationKind, SimMachine};
use annulus_storage::{
    CountDelta, Depth, Durability, Engine, Error, Filter, FilterDecision, IngestBuffer, LEAVES, Options, SavedHashes,
    ScanLimit, Update,
};

use crate::history::{Dice, Work};
use crate::store::{HASHED_BYTES, MODES, contents, key, note, options, put, record, sum, write};

const PAGE: ScanLimit = ScanLimit { entries: 2, bytes: 4 << 10 };

/// Purges deleted keys and shortens records, neither of which changes a hash.
struct Purge;

impl Filter for Purge {
    fn judge(&self, _key: &[u8], value: &[u8], _depth: Depth) -> FilterDecision {
        match value.len() {
            0 => FilterDecision::Drop,
            1..=HASHED_BYTES => FilterDecision::Keep,
            _ => FilterDecision::Replace(value[..HASHED_BYTES].to_vec()),
        }
    }

    fn count(&self, _key: &[u8], value: &[u8]) -> CountDelta {
        note(None, value)
    }
}

fn layout() -> PartitionLayout {
    PartitionLayout::new(256).unwrap()
}

fn partition_of(key: &[u8]) -> PartitionId {
    layout().partition_of(Slot(u16::from_be_bytes([key[0], key[1]])))
}

fn partitions() -> impl Iterator<Item = PartitionId> {
    (0..layout().partitions()).map(PartitionId)
}

/// Opens the store as a node does.
fn start(machine: &SimMachine, options: &Options, saved: &SavedHashes) -> Result<Engine, Error> {
    let engine = Engine::open(&machine.env(), options.clone(), Arc::new(Purge))?;
    engine.enable_range_hashes();
    engine.restore_range_hashes(saved.clone());
    engine.recover_range_hashes(&|_, record| sum(record));
    Ok(engine)
}

/// Completes all hashes, and returns the number of records that this has read.
fn complete(engine: &Engine) -> u64 {
    let read = Cell::new(0);
    let hash = |_: &[u8], record: &[u8]| {
        read.set(read.get() + 1);
        sum(record)
    };
    partitions().for_each(|partition| while engine.hash_existing(partition, PAGE, &hash).unwrap().is_some() {});
    read.get()
}

/// Asserts that each partition that has hashes has those of its records.
#[track_caller]
fn check_hashes(engine: &Engine, what: &str) {
    let mut wanted: BTreeMap<PartitionId, BTreeMap<(u8, usize), u64>> = BTreeMap::new();
    for (key, record) in contents(engine, 50).unwrap() {
        let slot = u16::from_be_bytes([key[0], key[1]]) % layout().slots_per_partition();
        let leaf = (key[2], usize::from(slot) * LEAVES + usize::from(key[3] >> 4));
        *wanted.entry(partition_of(&key)).or_default().entry(leaf).or_default() ^= sum(&record);
    }
    for partition in partitions() {
        let Some(leaves) = engine.leaf_hashes(partition) else { continue };
        let mut wanted = wanted.remove(&partition).unwrap_or_default();
        wanted.retain(|_, hash| *hash != 0);
        let mut found = BTreeMap::new();
        for (database, leaves) in leaves {
            let filled = leaves.iter().enumerate().filter(|(_, hash)| **hash != 0);
            found.extend(filled.map(|(index, hash)| ((database, index), *hash)));
        }
        assert_eq!(found, wanted, "{what}, {partition:?}");
        assert_eq!(engine.range_hash(partition), Some(wanted.values().fold(0, |all, hash| all ^ hash)), "{what}");
    }
}

/// Ingests a few keys of one partition, as far as they are absent.
fn ingest(engine: &Engine, dice: &mut Dice) -> Result<(), Error> {
    let first = dice.roll(200) as u16;
    let mut keys: Vec<Vec<u8>> = (0..4).map(|step| key(first + 7 * step)).collect();
    let mut buffer = IngestBuffer::new(partition_of(&keys[0]));
    let fetched = engine.fetch(&mut keys)?;
    for (key, fetched) in keys.iter().zip(&fetched) {
        let new = record(0, &dice.roll(1 << 40).to_le_bytes());
        let _: Update = engine.update_or_buffer(key, Some(fetched), &mut buffer, &mut write(&new))?;
    }
    engine.ingest(&mut [buffer]).map(drop)
}

/// Runs random operations, between which the hashes are completed bit by bit and saved.
fn work(machine: &SimMachine, engine: &Engine, dice: &mut Dice, saved: &mut SavedHashes) -> Result<(), Error> {
    for _ in 0..60 {
        match dice.roll(30) {
            0 | 1 => ingest(engine, dice)?,
            2 => *saved = engine.save_range_hashes()?,
            3 => engine.flush_for_range_hashes(),
            4..=9 => drop(engine.hash_existing(partition_of(&key(dice.roll(7) as u16)), PAGE, &|_, it| sum(it))?),
            _ => drop(Work::draw(dice).run(machine, engine)?),
        }
        if machine.disk.is_dead() {
            break;
        }
    }
    Ok(())
}

/// Whether the last flush has saved hashes. No key is in this partition, so it needs no lookups.
fn is_recovered(engine: &Engine) -> bool {
    engine.range_hash(PartitionId(1)).is_some()
}

/// Crashes a store, and crashes its next run at disk change `at`. With an even seed, that run writes while it recovers its
/// hashes. Returns `false` if it made fewer changes.
fn crash_at(seed: u64, at: u64, options: &Options) -> bool {
    let what = format!("{:?}, seed {seed}, crash at change {at}", options.durability);
    let (mut dice, mut saved, machine) = (Dice::new(seed), SavedHashes::default(), SimMachine::new(seed));
    let engine = start(&machine, options, &saved).unwrap();
    complete(&engine);
    Work::Write(vec![(key(0), record(0, b"first"))]).run(&machine, &engine).unwrap();
    engine.freeze().unwrap();
    work(&machine, &engine, &mut dice, &mut saved).unwrap();
    drop(engine);

    let machine = machine.kill();
    machine.disk.crash_at(at);
    let is_overlapping = seed.is_multiple_of(2);
    let worked = start(&machine, options, &saved).and_then(|engine| {
        if !is_overlapping {
            complete(&engine);
        }
        work(&machine, &engine, &mut dice, &mut saved)
    });
    let has_died = machine.disk.is_dead();
    assert!(has_died || worked.is_ok(), "{what}: {worked:?}");

    let machine = machine.crash();
    if at.is_multiple_of(2) {
        saved = SavedHashes::default();
    }
    let engine = start(&machine, options, &saved).unwrap();
    assert!(is_overlapping || is_recovered(&engine), "{what}");
    check_hashes(&engine, &what);
    if is_overlapping {
        work(&machine, &engine, &mut dice, &mut saved).unwrap();
    }
    complete(&engine);
    check_hashes(&engine, &what);
    has_died
}

#[test]
fn hashes_match_the_records_after_a_crash_at_any_point() {
    for (seed, durability) in (1..=4).zip(MODES.into_iter().cycle()) {
        let crashes = (0..).take_while(|at| crash_at(seed, *at, &options(durability))).count();
        assert!(crashes > 50, "the history is too short: {crashes} changes");
    }
}

#[test]
fn hashes_stay_right_through_many_crashes_in_a_row() {
    for (seed, durability) in (10..22).zip(MODES.into_iter().cycle()) {
        let (mut dice, mut saved, mut machine) = (Dice::new(seed), SavedHashes::default(), SimMachine::new(seed));
        for run in 0..12 {
            let engine = start(&machine, &options(durability), &saved).unwrap();
            work(&machine, &engine, &mut dice, &mut saved).unwrap();
            check_hashes(&engine, &format!("seed {seed}, run {run}"));
            complete(&engine);
            work(&machine, &engine, &mut dice, &mut saved).unwrap();
            check_hashes(&engine, &format!("seed {seed}, run {run}, complete"));
            drop(engine);
            machine = if run % 2 == 0 { machine.crash() } else { machine.kill() };
        }
    }
}

const FLUSHED_KEYS: u16 = 300;
const UNFLUSHED_KEYS: u16 = 10;

fn roomy() -> Options {
    Options { memtable_bytes: 1 << 20, segment_bytes: 1 << 20, ..options(Durability::Sync) }
}

fn restart(machine: &SimMachine) -> Engine {
    start(machine, &roomy(), &SavedHashes::default()).unwrap()
}

fn overwrite(machine: &SimMachine, engine: &Engine, keys: u16, version: u16) {
    for number in 0..keys {
        put(machine, engine, (&key(number), &record(0, &[number, version].map(u16::to_le_bytes).concat()))).unwrap();
    }
    engine.sync_to(engine.appended()).unwrap();
}

/// A store that has lost power with a few overwrites in its WAL. `disturb` runs before its flush.
fn crashed_store(disturb: impl FnOnce(&SimMachine)) -> SimMachine {
    let machine = SimMachine::new(1);
    let engine = restart(&machine);
    complete(&engine);
    overwrite(&machine, &engine, FLUSHED_KEYS, 1);
    disturb(&machine);
    engine.freeze().unwrap();
    overwrite(&machine, &engine, UNFLUSHED_KEYS, 2);
    drop(engine);
    machine.crash()
}

fn files(machine: &SimMachine, kind: &str) -> Vec<PathBuf> {
    machine.disk.files().into_iter().filter(|path| path.extension().is_some_and(|found| found == kind)).collect()
}

/// Returns the number of records that are read for the hashes, which must then be right.
#[track_caller]
fn cost(engine: &Engine) -> u16 {
    let read = complete(engine);
    check_hashes(engine, "complete");
    read as u16
}

#[test]
fn recovery_reads_only_the_unflushed_keys_even_after_they_are_flushed_and_compacted() {
    let machine = crashed_store(|_| ());
    let engine = restart(&machine);
    for version in 3..9 {
        overwrite(&machine, &engine, FLUSHED_KEYS, version);
        engine.freeze().unwrap();
        machine.pool.run_until_idle();
    }
    let tables = || files(&machine, "table").len();
    let before = tables();
    assert_eq!(cost(&engine), UNFLUSHED_KEYS);
    machine.pool.run_until_idle();
    assert!(tables() < before, "the replaced tables are released");
    assert_eq!(files(&machine, "hashes").len(), 1);
}

#[test]
fn store_is_scanned_once_if_its_hashes_were_not_saved_or_are_damaged() {
    let without_space = crashed_store(|machine| {
        machine.disk.fail_where(|call| {
            let is_hashes = call.path.extension().is_some_and(|kind| kind == "hashes");
            (is_hashes && call.kind == OperationKind::Write).then_some(Fault::Full)
        });
    });
    assert_eq!(files(&without_space, "hashes").len(), 0);
    let damaged = crashed_store(|_| ());
    damaged.disk.flip_bit(&files(&damaged, "hashes")[0], 300);
    for machine in [without_space, damaged] {
        machine.disk.heal();
        let engine = restart(&machine);
        assert_eq!(cost(&engine), FLUSHED_KEYS);
        // The flush thread prepares the next WAL segment.
        machine.pool.run_until_idle();
        for _ in 0..2 {
            engine.flush_for_range_hashes();
            machine.pool.run_until_idle();
            assert_eq!(engine.stats().work.flushes, 1);
        }
        overwrite(&machine, &engine, UNFLUSHED_KEYS, 3);
        drop(engine);
        assert_eq!(cost(&restart(&machine.crash())), UNFLUSHED_KEYS);
    }
}

#[test]
fn recovery_releases_its_tables_before_the_disk_is_full() {
    let machine = crashed_store(|_| ());
    let engine = restart(&machine);
    machine.disk.set_capacity(Some(machine.disk.used_bytes() + roomy().reserved_disk_bytes() * 3 / 2));
    assert_eq!(cost(&engine), FLUSHED_KEYS);
}

#[test]
fn writes_of_a_run_without_hashes_are_not_missed() {
    for (flushes, wanted) in [(false, 2 * UNFLUSHED_KEYS), (true, FLUSHED_KEYS)] {
        let machine = crashed_store(|_| ());
        let engine = Engine::open(&machine.env(), roomy(), Arc::new(Purge)).unwrap();
        overwrite(&machine, &engine, 2 * UNFLUSHED_KEYS, 3);
        if flushes {
            engine.freeze().unwrap();
        }
        drop(engine);
        assert_eq!(cost(&restart(&machine.crash())), wanted);
    }
}

#[test]
fn hashes_leave_out_what_a_table_repair_loses_at_any_crash() {
    let repair =
        |engine: &Engine| contents(engine, 50).map(drop).or_else(|_| engine.rewrite_corrupt_tables().map(drop));
    for at in 0.. {
        let machine = crashed_store(|_| ());
        // Without unflushed entries, the hashes are complete when the repair begins.
        let engine = restart(&machine);
        complete(&engine);
        engine.freeze().unwrap();
        drop(engine);
        let machine = machine.kill();
        machine.disk.flip_bit(&files(&machine, "table")[0], 2400);
        let engine = restart(&machine);
        machine.disk.crash_at(machine.disk.changes() + at);
        let is_repaired = repair(&engine).is_ok() && !machine.disk.is_dead();
        drop(engine);
        let engine = restart(&machine.crash());
        repair(&engine).unwrap();
        assert!(contents(&engine, 50).unwrap().len() < usize::from(FLUSHED_KEYS), "entries were lost");
        assert!(cost(&engine) < FLUSHED_KEYS / 2, "only the damaged partitions are scanned");
        if is_repaired {
            assert!(at > 5, "a repair makes some changes");
            break;
        }
    }
}
