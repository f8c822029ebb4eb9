//! Tests of when transactions commit early, and of what that saves. The oracle checks that they are correct.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_env::sim::OperationKind;

use crate::scenarios::anti_entropy::coordinator_counter;
use crate::scenarios::round_trips::{move_apart, round_trips};
use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::faults::{Fault, node_name, others};
use crate::sim::machine::CrashKind;
use crate::sim::trio::preference_list;

pub(super) const GROUPS: Overrides = &[("placement", "groups")];
const TRANSFER: &str = "MULTI\nINCR x\nDECR y\nEXEC";
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// Returns three nodes that have committed a transaction, and their executor.
fn started(seed: u64) -> (Cluster, usize) {
    let mut cluster = Cluster::with_nodes(3, seed, GROUPS);
    cluster.world.advance(SETTLE_TIME);
    assert!(cluster.ask(0, TRANSFER).ends_with(":1\r\n:-1\r\n"));
    let executor = preference_list(&mut cluster, "x")[0];
    (cluster, executor)
}

fn total(cluster: &mut Cluster, counter: &str) -> u64 {
    cluster.nodes().into_iter().map(|node| coordinator_counter(cluster, node, counter)).sum()
}

/// Returns by how much `work` raises each of the `counters`, over all nodes.
fn growth<const N: usize>(cluster: &mut Cluster, counters: [&str; N], work: impl FnOnce(&mut Cluster)) -> [u64; N] {
    let before = counters.map(|counter| total(cluster, counter));
    work(cluster);
    std::array::from_fn(|index| total(cluster, counters[index]) - before[index])
}

fn leaders(cluster: &mut Cluster) -> Vec<usize> {
    let mut leaders = Vec::from_iter((0..20).map(|number| preference_list(cluster, &format!("key{number}"))[0]));
    leaders.sort_unstable();
    leaders.dedup();
    leaders
}

#[test]
fn one_client_takes_one_fsync_per_node_and_transaction() {
    const COUNT: u64 = 50;
    let (mut cluster, executor) = started(9401);
    let syncs = [0, 1, 2].map(|node| {
        let syncs = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&syncs);
        cluster.world.machine(node_name(node)).disk().fail_where(move |operation| {
            counted.fetch_add(u64::from(operation.kind == OperationKind::Sync), Ordering::Relaxed);
            None
        });
        syncs
    });
    let grown = growth(&mut cluster, ["txn_early", "txn_given_up"], |cluster| {
        (2..COUNT + 2).for_each(|sum| assert!(cluster.ask(executor, TRANSFER).ends_with(&format!(":-{sum}\r\n"))));
    });
    assert_eq!(grown, [COUNT, 0]);
    let syncs = syncs.map(|syncs| syncs.load(Ordering::Relaxed));
    // The client reconnects for each, so that some releases get an fsync of their own.
    assert!(syncs.iter().all(|syncs| *syncs < COUNT * 3 / 2), "{syncs:?}");
}

#[test]
fn transaction_within_a_partition_of_five_nodes_takes_one_round_trip() {
    let mut cluster = Cluster::with_nodes(5, 9402, GROUPS);
    move_apart(&mut cluster);
    for tag in ["a", "b", "c"] {
        let lines = format!("MULTI\nINCR {{{tag}}}x\nSET {{{tag}}}y 1\nEXEC");
        let mut counts = [0, 1, 2, 3, 4].map(|node| round_trips(&mut cluster, node, &lines, "+OK\r\n"));
        counts.sort_unstable();
        assert_eq!(counts, [1, 2, 2, 2, 2], "{tag}");
    }
}

#[test]
fn script_with_undeclared_keys_runs_once() {
    let (mut cluster, _) = started(9403);
    let script = "EVAL \"local id = redis.call('incr', 'id') redis.call('set', 'job' .. id, id) return id\" 0";
    // A leader's first use of a partition takes the ordinary path.
    cluster.expect_ok(0, &format!("MSET id 0{}", String::from_iter((1..=9).map(|id| format!(" job{id} -")))));
    let grown = growth(&mut cluster, ["txn_early", "txn_reruns"], |cluster| {
        (1..=9).for_each(|id| assert_eq!(cluster.ask(id % 3, script), format!(":{id}\r\n")));
    });
    assert_eq!(grown, [9, 0]);
    assert_eq!(cluster.get(0, "job9").as_deref(), Some("9"));
}

#[test]
fn transactions_commit_early_beside_a_dead_replica() {
    let (mut cluster, executor) = started(9404);
    cluster.inject(Fault::Die(others(executor)[0], CrashKind::Kill));
    let before = coordinator_counter(&mut cluster, executor, "txn_early");
    (2..12).for_each(|sum| assert!(cluster.ask(executor, TRANSFER).ends_with(&format!(":-{sum}\r\n"))));
    assert_eq!(coordinator_counter(&mut cluster, executor, "txn_early") - before, 10);
}

/// Writes x through the other two nodes, while their messages take long to reach the executor.
fn write_unseen(cluster: &mut Cluster, executor: usize, value: u64) {
    others(executor).into_iter().for_each(|node| cluster.inject(Fault::Delay(executor, node, 40)));
    cluster.expect_ok(others(executor)[0], &format!("SET x {value}"));
}

#[test]
fn batch_that_has_missed_a_set_runs_again_and_later_ones_back_off() {
    let (mut cluster, executor) = started(9405);
    let [given_up] = growth(&mut cluster, ["txn_given_up"], |cluster| {
        for round in 1..=30 {
            cluster.world.advance(Duration::from_millis(150));
            write_unseen(cluster, executor, 100 * round);
            let reply = cluster.ask(executor, TRANSFER);
            assert!(reply.ends_with(&format!(":{}\r\n:-{}\r\n", 100 * round + 1, round + 1)), "{reply}");
        }
    });
    assert!((1..=4).contains(&given_up), "{given_up}");
    cluster.inject(Fault::Heal);
    let [early] = growth(&mut cluster, ["txn_early"], |cluster| (0..100).for_each(|_| drop(cluster.ask(0, TRANSFER))));
    assert!(early > 0);
}

#[test]
fn transaction_that_only_reads_sees_a_set_that_its_executor_lacks() {
    let (mut cluster, executor) = started(9406);
    cluster.world.advance(SETTLE_TIME);
    write_unseen(&mut cluster, executor, 7);
    assert_eq!(cluster.ask(executor, "EVAL \"return redis.call('get', 'x')\" 0"), "$1\r\n7\r\n");
}

#[test]
fn executor_that_crashes_after_a_commit_hides_no_write() {
    for kind in [CrashKind::Kill, CrashKind::Power] {
        let (mut cluster, executor) = started(9407);
        let [near, far] = others(executor);
        cluster.inject(Fault::Cut(executor, far));
        assert!(cluster.ask(executor, TRANSFER).ends_with(":2\r\n:-2\r\n"));
        cluster.inject(Fault::Die(executor, kind));
        cluster.inject(Fault::Die(near, kind));
        cluster.inject(Fault::Heal);
        cluster.inject(Fault::Start(executor));
        assert_eq!(cluster.retry_until_ok(far, "QUORUM", "GET y"), "$2\r\n-2\r\n");
        assert_eq!(cluster.retry_until_ok(far, "QUORUM", "SET other 1"), "+OK\r\n");
    }
}

#[test]
fn executor_that_was_idle_restarts_without_locks() {
    let (mut cluster, executor) = started(9408);
    cluster.world.advance(SETTLE_TIME);
    cluster.nodes().into_iter().for_each(|node| cluster.inject(Fault::Die(node, CrashKind::Kill)));
    cluster.inject(Fault::Start(executor));
    cluster.world.advance(SETTLE_TIME);
    assert_eq!(cluster.ask_at(executor, "ONE", "GET x"), "$1\r\n1\r\n");
}

#[test]
fn executor_that_restarts_alone_with_its_mark_lists_keys_at_one() {
    let (mut cluster, executor) = started(9410);
    assert!(cluster.ask(executor, TRANSFER).ends_with(":2\r\n:-2\r\n"));
    cluster.nodes().into_iter().for_each(|node| cluster.inject(Fault::Die(node, CrashKind::Kill)));
    cluster.inject(Fault::Start(executor));
    cluster.world.advance(SETTLE_TIME);
    assert!(!cluster.ask(executor, "INFO cluster").contains("cluster_lock_holders:0"));
    for (command, start) in [("DBSIZE", ":"), ("KEYS *", "*"), ("SCAN 0", "*2"), ("RANDOMKEY", "$")] {
        let reply = cluster.ask_at(executor, "ONE", command);
        assert!(reply.starts_with(start), "{command}: {reply}");
    }
}

#[test]
fn held_cluster_gets_one_leader_and_early_commits_when_it_is_finalized() {
    let mut cluster = Cluster::with_nodes(3, 9409, &[("placement", "groups"), ("upgrade-hold", "yes")]);
    let early_commits = |cluster: &mut Cluster| {
        cluster.world.advance(3 * SETTLE_TIME);
        growth(cluster, ["txn_early"], |cluster| (0..20).for_each(|_| drop(cluster.ask(0, TRANSFER))))[0]
    };
    assert_eq!((early_commits(&mut cluster), leaders(&mut cluster).len()), (0, 3));
    cluster.expect_ok(0, "RING FINALIZE");
    assert!(early_commits(&mut cluster) >= 15);
    assert_eq!(leaders(&mut cluster).len(), 1);
    assert_eq!(cluster.get(1, "x").as_deref(), Some("40"));
}
