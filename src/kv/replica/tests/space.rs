//! Tests that background work reclaims disk space, with and without further writes.

use annulus_model::collection::list::ListEnd;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::replica::tests::harness::TestReplica;
use crate::replica::tests::large_lists::{POP, PUSH, params};
use crate::replica::{Action, Reach};

/// Runs ten minutes of background work only.
fn idle(node: &mut TestReplica) {
    for _ in 0..60 {
        node.advance(10_000);
        node.purge();
        node.reap();
        node.machine.pool.run_until_idle();
    }
}

#[test]
fn disk_space_is_reclaimed_after_deletes_and_expiry() {
    let mut empty = TestReplica::fresh(3);
    idle(&mut empty);
    let least = empty.machine.disk.used_bytes();
    for expires in [false, true] {
        let mut node = TestReplica::fresh(3);
        let keys: Vec<String> = (0..3000).map(|index| format!("k{index}")).collect();
        let expiry = expires.then(|| node.now_ms() + 60_000);
        keys.iter().for_each(|key| node.set_until(0, key, key.repeat(30).as_bytes(), expiry));
        node.machine.pool.run_until_idle();
        let full = node.machine.disk.used_bytes();
        if !expires {
            keys.iter().for_each(|key| assert!(node.delete(0, key)));
        }
        idle(&mut node);
        let left = node.machine.disk.used_bytes();
        assert_eq!(node.count(0), 0);
        // The manifest, which has two copies, is compacted only once it reaches a megabyte.
        assert!(
            left < least + full / 5,
            "{left} bytes of {full} are left, expiry {expires}; an empty store has {least}"
        );
        let stats = node.replica.engine().stats();
        assert_eq!(stats.levels.iter().map(|level| level.keys).sum::<u64>(), 1, "only the expiry index's progress");
    }
}

#[test]
fn idle_flush_is_for_overwritten_values_and_not_for_new_keys_with_a_ttl() {
    for (second, is_flushed) in [("new", false), ("old", true)] {
        let mut node = TestReplica::fresh(3);
        let set_keys = |prefix: &str| {
            let expiry = Some(node.now_ms() + 3_600_000);
            (0..8).for_each(|index| node.set_until(0, &format!("{prefix}{index}"), &noise(index), expiry));
        };
        set_keys("old");
        node.compact();
        set_keys(second);
        idle(&mut node);
        let stats = node.replica.engine().stats();
        assert_eq!(stats.memtable_bytes < 8 * 800, is_flushed, "{second}: {} bytes", stats.memtable_bytes);
    }
}

/// 800 bytes that do not compress.
fn noise(seed: u64) -> Vec<u8> {
    (0..100_u64).flat_map(|word| xxh3_64_with_seed(&word.to_le_bytes(), seed).to_le_bytes()).collect()
}

fn push(node: &TestReplica, key: &str, seed: u64) {
    node.apply(0, key, Action::Change(PUSH, params([1, 0, 0], Reach::Edge { end: ListEnd::Right })), &noise(seed));
}

fn table_bytes(node: &TestReplica) -> u64 {
    node.compact();
    node.replica.engine().stats().levels.iter().map(|level| level.bytes).sum()
}

/// Stores `count` values with `add`, and removes nine tenths of them with `remove`. Their space must return while
/// another key is flushed every two seconds.
fn check_space_returns(add: fn(&TestReplica, u64), remove: fn(&TestReplica, u64)) {
    for count in [200, 2000] {
        let mut node = TestReplica::fresh(3);
        (0..count).for_each(|index| add(&node, index));
        let full = table_bytes(&node);
        (0..count / 10 * 9).for_each(|index| remove(&node, index));
        for round in 0..40 {
            node.set(0, "hot", &[round]);
            node.advance(2000);
            node.purge();
            node.reap();
            node.compact();
        }
        let left = table_bytes(&node);
        assert!((full / 12..full / 5).contains(&left), "{left} bytes of {full} are left for {count} values");
    }
}

#[test]
fn space_of_expired_keys_returns_while_writes_go_on() {
    check_space_returns(
        |node, index| {
            let expiry = (index % 10 > 0).then(|| node.now_ms() + 10_000);
            node.set_until(0, &format!("k{index}"), &noise(index), expiry);
        },
        |_, _| {},
    );
}

#[test]
fn space_of_deleted_collections_returns_while_writes_go_on() {
    check_space_returns(
        |node, index| push(node, &format!("list{}", index / 20), index),
        |node, index| assert_eq!(node.delete(0, &format!("list{}", index / 20)), index % 20 == 0),
    );
}

#[test]
fn space_of_a_queue_returns_while_writes_go_on() {
    check_space_returns(
        |node, index| push(node, "queue", index),
        |node, _| {
            node.apply(0, "queue", Action::Change(POP, params([0, 1, 0], Reach::End { end: ListEnd::Left })), b"");
        },
    );
}
