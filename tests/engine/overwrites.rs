//! Tests how the cost of overwriting cold keys grows with their number.

use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::time::Duration;

use annulus_base::types::SLOTS;
use annulus_env::sim::SimMachine;
use annulus_storage::{Durability, Engine, Options};

use crate::store::{open, put, record};

/// About a hundred records fill it.
const MEMTABLE_BYTES: u64 = 28 << 10;
const OVERWRITES: u32 = 16_000;
const WRITES_PER_STEP: u32 = 10;
/// This makes one flush a second.
const STEP: Duration = Duration::from_millis(100);

/// Averages over the overwrites.
#[derive(Debug)]
struct Costs {
    /// Bytes written to the WAL and to SSTables per write.
    written_bytes: u64,
    /// Runs whose filters a lookup may have to probe.
    runs: f64,
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Writes a record of 200 bytes that do not compress. Keys are spread over all slots.
fn set(machine: &SimMachine, engine: &Engine, number: u32, sequence: u32) {
    let slot = hash(number) as u16 % SLOTS;
    let key = [&slot.to_be_bytes()[..], &[0], &number.to_be_bytes()].concat();
    let payload = Vec::from_iter((0..25_u32).flat_map(|word| hash((sequence, word)).to_le_bytes()));
    put(machine, engine, (&key, &record(0, &payload))).unwrap();
    if sequence.is_multiple_of(WRITES_PER_STEP) {
        machine.clock.advance(STEP);
        machine.pool.run_until_idle();
    }
}

fn written_bytes(engine: &Engine) -> u64 {
    let work = engine.stats().work;
    engine.appended().0 + work.flushed_bytes + work.compaction_written_bytes
}

fn costs(keys: u32) -> Costs {
    let machine = SimMachine::new(1);
    // The levels have their default shape.
    let defaults = Options::new("/data".into(), Durability::None);
    let options =
        Options { memtable_bytes: MEMTABLE_BYTES, table_bytes: MEMTABLE_BYTES / 2, block_bytes: 1024, ..defaults };
    let engine = open(&machine, &options).unwrap();
    (0..keys).for_each(|number| set(&machine, &engine, number, number));
    let (before, mut runs) = (written_bytes(&engine), Vec::new());
    for sequence in keys..keys + OVERWRITES {
        set(&machine, &engine, hash(sequence) as u32 % keys, sequence);
        if sequence.is_multiple_of(50) {
            runs.push(engine.stats().levels.iter().map(|level| level.runs).sum::<usize>());
        }
    }
    println!("{keys} keys: {:?} {:?}", engine.stats().work, engine.stats().levels);
    Costs {
        written_bytes: (written_bytes(&engine) - before) / u64::from(OVERWRITES),
        runs: runs.iter().sum::<usize>() as f64 / runs.len() as f64,
    }
}

#[test]
fn overwrites_cost_at_most_twice_as_much_among_ten_times_the_keys() {
    let [small, large] = [3_200, 32_000].map(costs);
    println!("{small:.1?}, and {large:.1?} on ten times the keys");
    assert!(small.written_bytes > 3 * 200, "compaction was not measured: {small:.1?}");
    assert!(large.written_bytes <= 2 * small.written_bytes, "{small:.1?} {large:.1?}");
    assert!(large.runs <= 1.5 * small.runs, "{small:.1?} {large:.1?}");
}
