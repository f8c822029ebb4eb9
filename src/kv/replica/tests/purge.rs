//! Tests of tombstone garbage collection on a standalone node: tombstones are dropped, contexts stay short, and no key
//! is resurrected.

use annulus_base::types::PartitionId;
use annulus_env::worker::Worker;
use annulus_model::causality::Time;

use crate::replica::tests::harness::{RawRecord, TestReplica};

fn raw(key: &str, entries: usize, versions: usize) -> RawRecord {
    RawRecord { key: key.to_owned(), entries, versions }
}

#[test]
fn old_tombstones_are_purged_and_keys_stay_deleted() {
    let mut node = TestReplica::fresh(3);
    // Spread versions of the same keys over SSTables of all ages.
    for round in 0..4 {
        (0..20).for_each(|index| node.set(0, &format!("k{index}"), &[round; 50]));
        node.compact();
    }
    (0..19).for_each(|index| assert!(node.delete(0, &format!("k{index}"))));
    node.advance(9_999);
    node.purge();
    node.compact_all();
    assert_eq!(node.raw().len(), 20, "too young");
    node.advance(2);
    node.purge();
    node.compact_all();
    assert_eq!(node.raw(), [raw("k19", 1, 1)]);
    for _ in 0..3 {
        (0..19).for_each(|index| assert_eq!(node.get(0, &format!("k{index}")), None));
        assert_eq!(node.count(0), 1);
        node = node.restart();
        node.compact_all();
    }
}

#[test]
fn reaped_keys_are_purged_like_deleted_ones() {
    let mut node = TestReplica::fresh(3);
    node.set_until(0, "k", b"v", Some(node.now_ms() + 1));
    node.compact();
    node.advance(20_000);
    node.purge();
    node.compact_all();
    assert_eq!(node.raw(), [raw("k", 1, 1)], "compaction does not reap: the key is counted");
    node.reap();
    node.compact_all();
    assert_eq!((node.raw(), node.count(0)), (vec![], 0));
}

#[cfg(feature = "slow-tests")]
#[test]
fn contexts_do_not_grow_over_a_thousand_restarts() {
    let mut node = TestReplica::fresh(3);
    node.set(0, "rare", b"v");
    for index in 0..1000_u32 {
        node = node.restart();
        node.purge();
        node.set(0, "often", &index.to_le_bytes());
        if index % 50 == 0 {
            node.set(0, "rare", b"w");
        }
        if index % 7 == 0 {
            node.compact();
        }
        assert!(node.raw().iter().all(|raw| raw.entries <= 2), "life {index}: {:?}", node.raw());
        node.advance(10_001);
    }
    node.purge();
    node.compact_all();
    assert_eq!(node.raw().iter().map(|raw| (raw.entries, raw.versions)).collect::<Vec<_>>(), [(1, 1), (1, 1)]);
    assert_eq!(node.get(0, "often"), Some((999_u32.to_le_bytes().into(), None)));
}

#[test]
fn round_covers_only_written_partitions() {
    let mut node = TestReplica::fresh(3);
    let purged = |node: &TestReplica| node.purger.status().iter().map(|field| field.value).collect::<Vec<_>>();
    node.set(0, "k", b"v");
    node.purge();
    assert_eq!(purged(&node), [1, 256, 0], "earlier lives may have left something anywhere");
    node.advance(20_000);
    node.purge();
    assert_eq!(purged(&node), [2, 512, 0], "this life's beginning is behind now");
    node.advance(20_000);
    node.purge();
    assert_eq!(purged(&node), [2, 512, 0], "nothing was written since");
    node.set(0, "k", b"v");
    node.purge();
    node.advance(20_000);
    node.purge();
    node.purge();
    assert_eq!(purged(&node), [4, 514, 0]);
}

#[test]
fn floors_persist_and_bound_later_dots() {
    let mut node = TestReplica::fresh(3);
    node.advance(60_000);
    node.set(0, "k", b"v");
    node.advance(60_000);
    let time = Time::from_ms(node.now_ms() - 10_000);
    node.purge();
    node.machine.clock.set_wall_ms(node.now_ms() - 3_600_000);
    node = node.restart();
    let facts = node.ledger.facts();
    let partition = facts.partition(PartitionId(9));
    assert_eq!((partition.closed, partition.fence, partition.floor, facts.hlc_floor), (time, time, time, time));
    assert_eq!(node.replica.gc.floors.floor(PartitionId(9)), time);
    node.set(0, "k", b"w");
    assert!(node.replica.clock.hlc().last() > time);
}

#[test]
fn ledger_failure_raises_no_floor() {
    let mut node = TestReplica::fresh(3);
    node.set(0, "k", b"v");
    node.advance(20_000);
    node.machine.disk.set_capacity(Some(0));
    node.purger.work();
    assert_eq!(node.replica.gc.floors.floor(PartitionId(0)), Time::ZERO);
    node.machine.disk.set_capacity(None);
    node.purge();
    assert!(node.replica.gc.floors.floor(PartitionId(0)) > Time::ZERO);
}
