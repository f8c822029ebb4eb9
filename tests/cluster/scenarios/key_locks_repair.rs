//! Tests of key locks during tombstone collection, restores, flushes and expiry.

use std::path::Path;
use std::sync::Arc;

use annulus_kv::ledger::Ledger;

use crate::scenarios::key_locks_cluster::{KEY_IN_FIRST_SLOT, LockCluster, MS, SECOND, STEP, incr_both};
use crate::scenarios::tombstone_gc::{now_ms, parse_purge_floor};
use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;
use crate::sim::trio::Trio;

const FREQUENT_PURGES: Overrides = &[("purge-interval", "1s")];

/// Whether `node` has purged the partition of `key` beyond the second that starts at `time_ms`.
fn is_purged(test: &mut LockCluster, node: usize, key: &str, time_ms: u64) -> bool {
    parse_purge_floor(&test.cluster.ask(node, &format!("RING KEY {key}"))).unwrap() >= time_ms + 1000
}

/// Only replica a stays locked. It starts the syncs of the partition of x, and answers those of the partition of y.
#[test]
fn partition_is_not_purged_while_a_replica_has_a_lock_in_it() {
    let mut test = LockCluster::found(FREQUENT_PURGES);
    let ([a, b, c], keys) = (test.replicas, [test.x.clone(), test.y.clone()]);
    assert_eq!(test.commit_without_release(&test.incr_both(), &[a]), ":2\r\n");
    let committed = now_ms(&mut test.cluster);
    test.advance(STEP);
    // Otherwise one of them would take over the log, and release a.
    let log = test.log;
    test.between(&log, &[b, c], Fault::Hold);
    test.advance(SECOND);
    for key in &keys {
        test.cluster.expect_ok(b, &format!("SET {key}deleted v"));
        assert_eq!(test.cluster.ask(b, &format!("DEL {key}deleted")), ":1\r\n");
    }
    test.advance(15 * SECOND);
    assert!(test.has_locks(a));
    assert_eq!(keys.each_ref().map(|key| is_purged(&mut test, b, key, committed)), [false; 2]);
    test.heal();
    test.wait_until(SECOND, |test| keys.iter().all(|key| is_purged(test, b, key, committed)));
    assert_eq!(test.read_both(a), [Some(2); 2]);
}

/// The executor dies after the release, but before it removes the records from the log.
#[test]
fn recovery_does_not_bring_back_a_purged_key() {
    let mut test = LockCluster::found(FREQUENT_PURGES);
    let ([executor, successor, _], replicas, x) = (test.log, test.replicas, test.x.clone());
    assert_eq!(test.cluster.ask(executor, &test.incr_both()), ":2\r\n");
    test.advance(STEP);
    let committed = now_ms(&mut test.cluster);
    test.kill(executor);
    test.advance(SECOND);
    assert_eq!(test.cluster.ask(replicas[0], &format!("DEL {x}")), ":1\r\n");
    // The purge floor rises no further than the partition's newest write.
    test.advance(2 * SECOND);
    test.cluster.expect_ok(replicas[0], &format!("SET {x}later v"));
    assert_eq!(test.cluster.ask(replicas[0], &format!("DEL {x}later")), ":1\r\n");
    test.wait_until(SECOND, |test| replicas.iter().all(|node| is_purged(test, *node, &x, committed + 2000)));
    assert_eq!(test.cluster.ask(successor, &incr_both(&test.y, &x)), ":1\r\n");
}

/// Restarts `node` from a snapshot of its current data.
fn restore(cluster: &mut Cluster, node: usize) {
    let snapshot = cluster.world.machine(node_name(node)).copy_disk();
    Ledger::open(Arc::new(snapshot.clone()), Path::new("/data")).unwrap().mark_restored(1).unwrap();
    cluster.inject(Fault::Die(node, CrashKind::Kill));
    cluster.world.machine(node_name(node)).set_disk(snapshot);
    cluster.inject(Fault::Start(node));
}

/// Replica b stays quarantined because it cannot sync with c, and without c every majority needs b.
#[test]
fn quarantined_replica_grants_no_lock_and_acknowledges_no_write() {
    let mut test = LockCluster::found(&[("request-timeout", "500ms")]);
    let ([a, b, c], x) = (test.replicas, test.x.clone());
    test.kill(c);
    restore(&mut test.cluster, b);
    test.advance(2 * SECOND);
    let reply = test.cluster.ask(test.log[0], &incr_both(&x, KEY_IN_FIRST_SLOT));
    assert!(reply.starts_with('-'), "the lock counted: {reply}");
    // At this level no query precedes the write.
    let reply = test.cluster.ask_at(a, "TWO", &format!("SET {x} 7"));
    assert!(reply.starts_with('-'), "the write counted: {reply}");
    assert_eq!(test.cluster.local_get(b, &x).as_deref(), Some("7"));
}

/// The leader's fsync takes longer than the request timeout. The second transaction is still waiting when it ends.
#[test]
fn grant_after_the_request_timeout_does_not_count() {
    let mut test = LockCluster::found(&[("request-timeout", "500ms")]);
    let (executor, leader) = (test.log[0], test.replicas[0]);
    test.cluster.world.slow_down(node_name(leader), 650 * MS);
    test.advance(STEP);
    drop(test.cluster.send(executor, &test.incr_both()));
    test.advance(300 * MS);
    let second = test.cluster.send(executor, &test.incr_both());
    test.advance(150 * MS);
    // The first request has been granted by these replicas, and a second one cannot be.
    test.between(&[executor], &[test.replicas[1], test.replicas[2]], Fault::Hold);
    let reply = test.reply(&second);
    assert!(reply.starts_with("-TIMEOUT"), "{reply}");
}

#[test]
fn restored_replica_waits_for_the_highest_request_timeout_before_it_syncs() {
    let mut trio = Trio::found_with(1301, &[("request-timeout", "1s")]);
    trio.expect_ok(0, "CONFIG SET request-timeout 5s");
    trio.world.advance(SETTLE_TIME);
    trio.expect_ok(0, "SET k v");
    restore(&mut trio, 1);
    let start = trio.world.elapsed();
    while !trio.try_ask(1, "INFO persistence").is_some_and(|info| info.contains("data_setback:none")) {
        assert!(trio.world.elapsed() < start + 60 * SECOND, "{}", trio.world.events.text());
        trio.world.advance(SECOND / 10);
    }
    let waited = trio.world.elapsed() - start;
    assert!(waited >= 5 * SECOND, "{waited:?}");
}

/// Throughout a slow flush, pairs of keys are incremented: one that was set before the flush, and one just set.
#[test]
fn flush_removes_all_of_a_transaction_or_nothing() {
    let mut test = LockCluster::found(&[]);
    let (executor, leader, x) = (test.log[0], test.replicas[0], test.x.clone());
    let pairs: Vec<_> = (0..40).map(|pair| [format!("{x}old{pair}"), format!("{x}new{pair}")]).collect();
    pairs.iter().for_each(|[old, _]| test.cluster.expect_ok(leader, &format!("SET {old} 10")));
    let others: Vec<usize> = test.cluster.nodes().into_iter().filter(|node| *node != executor).collect();
    test.between(&[executor], &others, |one, other| Fault::Delay(one, other, 40));
    let flush = test.cluster.send(executor, "FLUSHDB");
    let mut txns = Vec::new();
    for [old, new] in &pairs {
        // SELECT keeps the SET out of the transaction.
        txns.push(test.cluster.send(leader, &format!("SET {new} 0\nSELECT 0\n{}", incr_both(old, new))));
        test.advance(20 * MS);
    }
    assert_eq!(test.reply(&flush), "+OK\r\n");
    txns.iter().for_each(|txn| assert_eq!(test.reply(txn), "+OK\r\n+OK\r\n:1\r\n"));
    let mut results: Vec<_> = pairs.iter().map(|pair| pair.each_ref().map(|key| test.read(leader, key))).collect();
    results.sort_unstable();
    results.dedup();
    assert_eq!(results, [[None; 2], [Some(1); 2]]);
}

/// The record is a delta, which is useless once the reaper has removed the list.
#[test]
fn reaper_spares_a_locked_list_whose_ttl_a_transaction_has_removed() {
    let mut test = LockCluster::found(&[]);
    let (replicas, list) = (test.replicas, format!("{}list", test.x));
    let elements: Vec<String> = (0..200).map(|element| format!("{element:040}")).collect();
    assert_eq!(test.cluster.ask(replicas[0], &format!("RPUSH {list} {}", elements.join(" "))), ":200\r\n");
    assert_eq!(test.cluster.ask(replicas[0], &format!("PEXPIRE {list} 500")), ":1\r\n");
    test.advance(STEP);
    let reply = test.commit_without_release(&format!("MULTI\nPERSIST {list}\nINCR {}\nEXEC", test.y), &replicas);
    assert!(reply.ends_with("*2\r\n:1\r\n:2\r\n"), "{reply}");
    test.advance(14 * SECOND);
    test.heal();
    assert_eq!(test.cluster.retry_until_ok(replicas[0], "QUORUM", &format!("LLEN {list}")), ":200\r\n");
}
