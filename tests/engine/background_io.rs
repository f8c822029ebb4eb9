//! The sizes in which background work uses the disk, with and without clients.

use annulus_base::types::{PartitionId, PartitionLayout, SLOTS};
use annulus_env::sim::{Cached, SimMachine};
use annulus_env::{Disk as _, OpenMode, Priority};
use annulus_storage::{BackgroundIo, Durability, Engine, Options, ScanLimit};

use crate::store::{self, put};

const UNIT_BYTES: u64 = 128 << 10;
const RECORD_BYTES: u64 = 4000;
const RUN_RECORDS: u64 = 500;
const RUN_BYTES: u64 = RUN_RECORDS * RECORD_BYTES;

fn open(cached: Cached) -> (SimMachine, Engine) {
    let machine = SimMachine::new(1);
    machine.disk.set_cached(cached);
    let options = Options { cache_bytes: 256 << 10, ..Options::new("/data".into(), Durability::Sync) };
    let engine = store::open(&machine, &options).unwrap();
    (machine, engine)
}

fn key(number: u64) -> Vec<u8> {
    [&[0; 7][..], &number.to_be_bytes()].concat()
}

/// Writes incompressible records, whose keys lie between those of the three other runs.
fn write_run(machine: &SimMachine, engine: &Engine, run: u64) {
    for number in (0..RUN_RECORDS).map(|index| index * 4 + run) {
        let mut record = vec![0; RECORD_BYTES as usize];
        machine.env().random.fill(&mut record[2..]);
        put(machine, engine, (&key(number), &record)).unwrap();
    }
    engine.sync_to(engine.appended()).unwrap();
}

/// A store whose compaction is due, and has not begun.
fn with_four_runs(cached: Cached) -> (SimMachine, Engine) {
    let (machine, engine) = open(cached);
    for run in 0..4 {
        write_run(&machine, &engine, run);
        engine.freeze().unwrap();
    }
    assert_eq!(engine.stats().levels[0].runs, 4);
    (machine, engine)
}

fn io_of(engine: &Engine, work: impl FnOnce()) -> BackgroundIo {
    let before = engine.stats().background_io;
    work();
    let after = engine.stats().background_io;
    BackgroundIo { units: after.units - before.units, bytes: after.bytes - before.bytes }
}

#[test]
fn idle_store_compacts_in_large_units_and_without_pauses() {
    let (machine, engine) = with_four_runs(Cached::Always);
    // The clock stands still.
    let io = io_of(&engine, || _ = machine.pool.run_until_idle());
    assert_eq!(engine.stats().work.compactions, 1);
    assert!(io.bytes > 4 * RUN_BYTES && io.bytes / io.units > 4 * UNIT_BYTES, "{io:?}");
}

#[test]
fn compaction_beside_commits_uses_small_units() {
    for cached in [Cached::Always, Cached::Never] {
        let (machine, engine) = with_four_runs(cached);
        let mut bytes = 0;
        while engine.stats().work.compactions == 0 {
            engine.request_sync(1);
            let io = io_of(&engine, || assert!(machine.pool.step()));
            assert!(io.bytes <= io.units * UNIT_BYTES, "{io:?}");
            bytes += io.bytes;
        }
        assert!(bytes > 4 * RUN_BYTES, "{bytes}");
    }
}

#[test]
fn flush_uses_small_units_beside_clients_of_any_store_on_its_disk() {
    let ((machine, engine), (_other_machine, other)) = (open(Cached::Always), open(Cached::Always));
    engine.share_disk_queue(&other);
    write_run(&machine, &engine, 0);
    other.request_sync(1);
    let io = io_of(&other, || engine.freeze().unwrap());
    assert!(io.bytes > RUN_BYTES && io.units == io.bytes.div_ceil(UNIT_BYTES), "{io:?}");
}

#[test]
fn range_hashes_are_saved_in_small_units() {
    let (machine, engine) = open(Cached::Always);
    for partition in (0..PartitionLayout::default().partitions()).map(PartitionId) {
        while engine.hash_existing(partition, ScanLimit { entries: 1, bytes: 1 }, &|_, _| 0).unwrap().is_some() {}
    }
    for slot in 0..SLOTS {
        put(&machine, &engine, (&[&slot.to_be_bytes()[..], &[0; 5]].concat(), b"record")).unwrap();
    }
    engine.request_sync(1);
    let io = io_of(&engine, || engine.freeze().unwrap());
    let [table, hashes] = ["table", "hashes"].map(|kind| {
        let path = machine.disk.files().into_iter().find(|path| path.extension().is_some_and(|it| it == kind));
        machine.disk.open(&path.unwrap(), OpenMode::Read).unwrap().len().unwrap()
    });
    assert!(hashes > UNIT_BYTES, "{hashes}");
    assert_eq!(
        io,
        BackgroundIo { units: table.div_ceil(UNIT_BYTES) + hashes.div_ceil(UNIT_BYTES), bytes: table + hashes }
    );
}

#[test]
fn cold_read_counts_as_a_client() {
    let (machine, engine) = open(Cached::Always);
    write_run(&machine, &engine, 0);
    let idle = io_of(&engine, || engine.freeze().unwrap());
    write_run(&machine, &engine, 1);
    engine.freeze().unwrap();
    write_run(&machine, &engine, 2);
    machine.disk.set_cached(Cached::Never);
    assert!(store::get(&engine, &key(400)).unwrap().is_some());
    let busy = io_of(&engine, || engine.freeze().unwrap());
    assert_eq!((idle.units, busy.units), (1, busy.bytes.div_ceil(UNIT_BYTES)));
}

/// The kernel reports the error once, so the table's fsync would succeed.
#[test]
fn failed_write_back_fails_the_compaction() {
    let (machine, engine) = with_four_runs(Cached::Always);
    engine.request_sync(1);
    while io_of(&engine, || assert!(machine.pool.step())).units == 0 {}
    machine.disk.fail_write_back();
    machine.pool.run_until_idle();
    let error = engine.writable().unwrap_err().to_string();
    assert!(error.contains("write back") && engine.stats().work.compactions == 0, "{error}");
}

#[test]
fn background_scan_reads_cold_tables_once_in_whole_units() {
    let (_machine, engine) = with_four_runs(Cached::Always);
    let scan = || assert_eq!(store::contents(&engine, 50).unwrap().len() as u64, 4 * RUN_RECORDS);
    assert_eq!(io_of(&engine, || Priority::Low.for_io(scan)).units, 0, "cached tables need no turn");
    let (_machine, engine) = with_four_runs(Cached::Never);
    let scan = || assert_eq!(store::contents(&engine, 50).unwrap().len() as u64, 4 * RUN_RECORDS);
    assert_eq!(io_of(&engine, scan).units, 0, "a client's scan takes no turn");
    engine.request_sync(1);
    let io = io_of(&engine, || Priority::Low.for_io(scan));
    assert!((3 * RUN_BYTES..5 * RUN_BYTES).contains(&io.bytes), "{io:?}");
    assert!((UNIT_BYTES / 2..=UNIT_BYTES).contains(&(io.bytes / io.units)), "{io:?}");
}

#[test]
fn background_lookups_read_ahead_only_if_they_are_close_together() {
    let (_machine, engine) = with_four_runs(Cached::Never);
    let view = engine.read_view().unwrap();
    let get = |number| assert!(Priority::Low.for_io(|| view.get(&key(number))).unwrap().is_some());
    let scattered = io_of(&engine, || (0..4 * RUN_RECORDS).step_by(400).for_each(get));
    assert!(scattered.bytes < 2 * UNIT_BYTES, "{scattered:?}");
    let ascending = io_of(&engine, || (1..4 * RUN_RECORDS).step_by(4).for_each(get));
    assert!(ascending.bytes < RUN_BYTES * 5 / 4 && ascending.units < RUN_RECORDS / 16, "{ascending:?}");
}

#[test]
fn scrub_reads_cold_tables_in_units() {
    let (_machine, engine) = with_four_runs(Cached::Never);
    engine.request_sync(1);
    let mut scrub = engine.scrub_table(engine.table_numbers()[0]).unwrap();
    let io = io_of(&engine, || while scrub.step(&engine, 1 << 20).is_some() {});
    assert!(io.bytes > RUN_BYTES && io.bytes <= io.units * UNIT_BYTES, "{io:?}");
    assert!(engine.damage().is_empty());
}
