//! Tests how many file reads a command takes when the keys exceed the cache and the memtables.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_env::sim::{Cached, OperationKind};

use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::faults::{Rng, node_name};

const SETTINGS: Overrides =
    &[("scrub-interval", "0s"), ("cache-bytes", "1MB"), ("memtable-bytes", "1MB"), ("max-pair-bytes", "256KB")];
/// The percentage of SETs in the YCSB workloads C, B and A, and in one without reads.
const WRITE_PERCENTAGES: [u64; 4] = [0, 5, 50, 100];
const COMMANDS: u64 = 3000;
const PIPELINE: usize = 50;

/// A SET or GET of 1,000 bytes, and its reply. The values compress well, so compaction adds few reads.
fn exchange(key: u64, is_write: bool) -> (String, String) {
    match is_write {
        true => (format!("SET k{key} {key:01000}"), "+OK\r\n".to_owned()),
        false => (format!("GET k{key}"), format!("$1000\r\n{key:01000}\r\n")),
    }
}

fn run(node: &mut Cluster, mut exchanges: impl Iterator<Item = (String, String)>) {
    loop {
        let (commands, replies): (Vec<_>, String) = exchanges.by_ref().take(PIPELINE).unzip();
        if commands.is_empty() {
            return;
        }
        assert_eq!(node.ask(0, &commands.join("\n")), replies);
    }
}

/// Returns the reads of SSTables per hundred commands of each workload. Keys are chosen uniformly, which is the worst case.
fn reads_per_hundred(keys: u64) -> [u64; 4] {
    let mut node = Cluster::with_nodes(1, 6910, SETTINGS);
    let disk = node.world.machine(node_name(0)).disk();
    // Otherwise a lookup would try again after a read that would block.
    disk.set_cached(Cached::Always);
    run(&mut node, (0..keys).map(|key| exchange(key, true)));
    let reads = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&reads);
    disk.fail_where(move |operation| {
        let is_read = matches!(operation.kind, OperationKind::Read | OperationKind::ReadIfCached);
        let is_table = operation.path.extension().is_some_and(|extension| extension == "table");
        counter.fetch_add(u64::from(is_read && is_table), Ordering::Relaxed);
        None
    });
    let mut rng = Rng(keys);
    WRITE_PERCENTAGES.map(|percentage| {
        run(&mut node, (0..COMMANDS).map(|_| exchange(rng.below(keys), rng.below(100) < percentage)));
        100 * reads.swap(0, Ordering::Relaxed) / COMMANDS
    })
}

#[test]
fn cold_get_and_set_read_one_block_at_any_size() {
    let [small, large] = [5_000, 50_000].map(reads_per_hundred);
    println!(
        "reads per 100 commands with {WRITE_PERCENTAGES:?} % SETs: {small:?}, and {large:?} on ten times the keys"
    );
    assert!(small.iter().chain(&large).all(|reads| *reads <= 120), "{small:?} {large:?}");
    assert!(large.iter().all(|reads| *reads >= 80), "the keys were not cold: {large:?}");
}
