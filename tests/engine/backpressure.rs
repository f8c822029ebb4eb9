//! Backpressure tests. When background work falls behind, writes slow down before they stall and memory stays within
//! its budget. Writes return to normal once the work has caught up.

use std::path::Path;

use annulus_env::sim::{Fault, SimMachine};
use annulus_storage::{Durability, Error, Options, Update, Verdict};

use crate::history::{Dice, Work, keys};
use crate::store::{State, check, key, open, options, put, put_all, record, wait};

fn is_table(path: &Path) -> bool {
    path.extension().is_some_and(|kind| kind == "table")
}

#[test]
fn writes_are_slowed_down_before_they_stop() {
    let options = options(Durability::None);
    let machine = SimMachine::new(1);
    let engine = open(&machine, &options).unwrap();
    let mut pauses = Vec::new();
    // Flush manually, so that no compaction runs in between.
    for number in 0..options.stop_runs as u16 {
        put(&machine, &engine, (&key(number), &record(0, b"some"))).unwrap();
        engine.freeze().unwrap();
        pauses.push(engine.slow_down().map_or(0, |pause| pause.as_millis()));
        assert_eq!(engine.is_behind(), pauses.last() != Some(&0));
    }
    assert_eq!(pauses, [0, 0, 0, 0, 4, 32]);
    let stats = engine.stats();
    assert_eq!((stats.slow_downs, stats.debt_percent), (2, 100));
    assert!(stats.compaction_bytes > 0);
    let refused = engine.update(&key(1), None, &mut |_, _| Verdict::Keep).unwrap();
    assert_eq!((refused, engine.stats().stalls), (Update::Stalled, 1));
    while engine.stats().levels[0].runs > 0 && wait(&machine) {}
    assert_eq!((engine.slow_down(), engine.stats().debt_percent, engine.stats().compaction_bytes), (None, 0, 0));
    put(&machine, &engine, (&key(1), &record(0, b"more"))).unwrap();
}

#[test]
fn writes_continue_during_a_long_merge_and_never_reach_the_stall_limit() {
    let mut options = Options::new("/data".into(), Durability::None);
    (options.memtable_bytes, options.table_bytes, options.segment_bytes) = (1 << 20, 1 << 20, 2 << 20);
    let machine = SimMachine::new(6);
    let engine = open(&machine, &options).unwrap();
    let (value, mut number) = (record(0, &[7; 4000]), 0);
    // Writes as much as is admitted, up to a memtable, and flushes at once, so that only compaction is behind.
    let mut write = || {
        while engine.stats().memtable_bytes < options.memtable_bytes - 10_000 {
            if engine.is_stalled() {
                return;
            }
            put(&machine, &engine, (&key(number), &value)).unwrap();
            number += 1;
        }
        engine.freeze().unwrap();
    };
    let runs = || engine.stats().levels[0].runs;
    (0..8).for_each(|_| write());
    // Pacing begins with the first of the merge's thirty or so steps.
    (0..10).for_each(|_| assert!(wait(&machine)));
    let mut most = 0;
    while engine.stats().levels[1].runs == 0 {
        assert!(wait(&machine));
        write();
        most = most.max(runs());
    }
    assert!((9..12).contains(&most), "{most} runs");
}

#[test]
fn load_faster_than_disk_stays_within_memory_budget() {
    let options = options(Durability::None);
    let machine = SimMachine::new(2);
    let engine = open(&machine, &options).unwrap();
    let mut dice = Dice::new(2);
    // Limits may be exceeded by the size of the largest record.
    let slack = 300;
    for round in 0..4_000 {
        let payload = vec![round as u8; dice.roll(150) as usize];
        // Background tasks run only when a write stalls.
        put(&machine, &engine, (&key(dice.roll(400) as u16), &record(0, &payload))).unwrap();
        let stats = engine.stats();
        let memory = stats.memtable_bytes + stats.frozen_bytes + stats.kept_bytes;
        let budget = (options.memtable_bytes + slack) * (options.frozen_memtables as u64 + 1);
        assert!(memory <= budget, "round {round}: {memory} bytes of {budget}");
        assert!(stats.log_buffer_bytes <= options.log_buffer_bytes + slack as usize, "round {round}");
        assert!(stats.cache_bytes <= stats.cache_limit_bytes + slack, "round {round}");
        assert!(stats.levels[0].runs <= options.stop_runs + options.frozen_memtables, "round {round}");
    }
    assert!(engine.stats().stalls > 0, "the load never outran the disk");
}

#[test]
fn transactions_deletes_and_drops_stay_within_memory_budget() {
    let options = options(Durability::None);
    let machine = SimMachine::new(4);
    let engine = open(&machine, &options).unwrap();
    let mut dice = Dice::new(4);
    let mut state = State::new();
    // A transaction of five records may exceed the memtable limit and the WAL buffer.
    let slack = 5 * 300;
    for round in 0..6_000 {
        let work = Work::draw(&mut dice);
        // Background tasks run only when a write stalls.
        if matches!(work, Work::Steps(_) | Work::Freeze) {
            continue;
        }
        work.run(&machine, &engine).unwrap();
        work.apply(&mut state);
        engine.write_out().unwrap();
        let stats = engine.stats();
        assert!(stats.memtables_bytes() <= options.memtables_limit() + slack, "round {round}: {stats:?}");
        assert!(stats.log_buffer_bytes <= options.log_buffer_bytes + slack as usize, "round {round}: {stats:?}");
        assert_eq!(stats.staged_bytes, 0, "round {round}");
    }
    assert!(engine.stats().stalls > 0, "the load never outran the disk");
    check(&engine, &state, keys());
}

#[test]
fn oversized_transactions_wait_for_earlier_flushes() {
    let options = options(Durability::None);
    let machine = SimMachine::new(5);
    let engine = open(&machine, &options).unwrap();
    // Flushes fail, but the WAL still has space.
    machine.disk.fail_where(|operation| is_table(operation.path).then_some(Fault::Full));
    let (mut largest, mut refused) = (0, 0);
    for round in 0..60 {
        let records: Vec<_> = (0..50).map(|number| (key(round * 50 + number), record(0, &[7; 200]))).collect();
        match put_all(&machine, &engine, &records) {
            Ok(_) => {}
            Err(Error::Full { .. }) => refused += 1,
            Err(error) => panic!("{error}"),
        }
        engine.write_out().unwrap();
        (0..3).take_while(|_| machine.pool.step()).for_each(drop);
        let stats = engine.stats();
        largest = largest.max(stats.memtable_bytes);
        assert!(stats.memtables_bytes() <= options.memtables_limit() + largest, "round {round}: {stats:?}");
    }
    assert!(largest > 3 * options.memtable_bytes && refused > 30, "{largest} {refused}");
    machine.disk.heal();
    (0..500).take_while(|_| wait(&machine)).for_each(drop);
    put(&machine, &engine, (&key(1), &record(0, b"more"))).unwrap();
}

#[test]
fn unflushable_memtables_stay_within_memory_budget() {
    let options = options(Durability::None);
    let machine = SimMachine::new(3);
    let engine = open(&machine, &options).unwrap();
    // The WAL has space, but SSTables do not.
    machine.disk.fail_where(|operation| is_table(operation.path).then_some(Fault::Full));
    let mut refused = 0;
    for number in 0..400 {
        let write = engine.update(&key(number), None, &mut |_, draft| {
            draft.value(150).extend_from_slice(&record(0, &[7; 148]));
            Verdict::Put
        });
        match write {
            Ok(Update::Done(_)) => {}
            Ok(_) => drop(wait(&machine)),
            Err(error) => {
                assert!(matches!(error, Error::Full { .. }), "{error}");
                refused += 1;
                wait(&machine);
            }
        }
        engine.write_out().unwrap();
        (0..3).take_while(|_| machine.pool.step()).for_each(drop);
        let stats = engine.stats();
        let memory = stats.memtable_bytes + stats.frozen_bytes + stats.kept_bytes;
        let budget = (options.memtable_bytes + 300) * (options.frozen_memtables as u64 + 1);
        assert!(memory <= budget, "write {number}: {memory} bytes of {budget}");
    }
    assert!(refused > 50, "{refused}");
    machine.disk.heal();
    (0..500).take_while(|_| wait(&machine)).for_each(drop);
    put(&machine, &engine, (&key(1), &record(0, b"more"))).unwrap();
}
