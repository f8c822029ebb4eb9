//! Tests of how the cost of writes and lookups grows with the number of small keys.

use crate::compaction::garbage_tests::{entries, spread_key, store_with_memtable_of};
use crate::options::Options;
use crate::table_set::JobProgress;
use crate::table_set::tests::Store;

/// Each takes 119 bytes in the memtable, and about 50 in a table.
const KEYS_PER_FLUSH: u32 = 100;
const MEMTABLE_BYTES: u64 = 119 * KEYS_PER_FLUSH as u64;
/// With default options, this many flushes of small keys are 15 million keys.
const SMALL_FLUSHES: u32 = 48;

/// Averages over some flushes.
#[derive(Clone, Copy, Debug)]
struct Costs {
    /// Bytes written by flushes and compactions per byte flushed.
    write_amplification: f64,
    /// Runs whose filter a lookup of a missing key probes.
    runs: f64,
}

/// Adds new keys. Compaction may write `speed` times the flushed bytes, and more if writes would be paced.
fn load(store: &mut Store, flushes: u32, speed: i64) -> Costs {
    let before = store.tables.background_stats();
    let mut runs = 0;
    let mut allowed = 0;
    for flush in (before.flushes as u32..).take(flushes as usize) {
        let batch = entries(flush * KEYS_PER_FLUSH..(flush + 1) * KEYS_PER_FLUSH, 5);
        store.flush(&batch, flush.into()).expect("sound");
        allowed += speed * store.tables.view().levels[0][0].bytes().cast_signed();
        while allowed > 0 || store.tables.view().level0_runs() > store.options.slowdown_runs() {
            let written = store.tables.background_stats().compaction_written_bytes;
            let progress = store.compactor.step().expect("sound");
            allowed -= (store.tables.background_stats().compaction_written_bytes - written).cast_signed();
            if progress == JobProgress::Done {
                allowed = 0;
            }
        }
        let (view, missing) = (store.tables.view(), spread_key(u32::MAX - flush));
        runs += view.runs().filter(|run| run.table_of(&missing).is_some()).count();
    }
    let after = store.tables.background_stats();
    let compacted = (after.compaction_written_bytes - before.compaction_written_bytes) as f64;
    Costs {
        write_amplification: 1.0 + compacted / (after.flushed_bytes - before.flushed_bytes) as f64,
        runs: runs as f64 / f64::from(flushes),
    }
}

/// The costs around each of the first ten multiples of [`SMALL_FLUSHES`].
fn costs_by_size(mut store: Store, speed: i64) -> Vec<Costs> {
    load(&mut store, SMALL_FLUSHES / 2, speed);
    (0..10).map(|_| load(&mut store, SMALL_FLUSHES, speed)).collect()
}

#[test]
fn ten_times_the_keys_take_at_most_twice_the_compaction() {
    let costs = costs_by_size(store_with_memtable_of(MEMTABLE_BYTES), 1000);
    assert!(costs.iter().all(|it| it.write_amplification < 2.0 * costs[0].write_amplification), "{costs:.1?}");
    assert!(costs.iter().all(|it| it.runs < 1.5 * costs[0].runs), "{costs:.1?}");
}

/// A node with little memory has small memtables, but tables of the usual size.
#[test]
fn ten_times_the_keys_take_at_most_twice_the_compaction_with_small_memtables() {
    let Store { disk, options, .. } = store_with_memtable_of(MEMTABLE_BYTES);
    let store = Store::open(disk, Options { table_bytes: 3 * MEMTABLE_BYTES, ..options }).expect("sound");
    let costs = costs_by_size(store, 1000);
    assert!(costs.iter().all(|it| it.write_amplification < 2.0 * costs[0].write_amplification), "{costs:.1?}");
}

#[test]
fn ten_times_the_keys_at_most_double_the_runs_when_compaction_is_slow() {
    let costs = costs_by_size(store_with_memtable_of(MEMTABLE_BYTES), 10);
    assert!(costs.iter().all(|it| it.runs < 2.0 * costs[0].runs), "{costs:.1?}");
}
