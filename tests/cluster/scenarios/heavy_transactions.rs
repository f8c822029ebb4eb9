//! Tests that heavy transactions finish without starting again at each obstacle, and hold up only those that need their keys.

use std::collections::BTreeSet;
use std::time::Duration;

use allocation_counter::measure;
use annulus_env::sim::Cached;

use crate::scenarios::key_locks_cluster::{KEY_IN_FIRST_SLOT, MS, SECOND, find_key, incr_both, preference_list};
use crate::scenarios::ordering::statistic;
use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::node_name;

const SLOW_SCRIPT: &str = "\"for i = 1, 400000 do end return redis.call('incr', KEYS[1])\"";

/// Returns a cluster and the executor of its global log.
fn found(nodes: usize, overrides: Overrides) -> (Cluster, usize) {
    let mut cluster = Cluster::with_nodes(nodes, 6801, overrides);
    cluster.world.advance(SETTLE_TIME);
    let [executor, ..] = preference_list(&mut cluster, KEY_IN_FIRST_SLOT);
    (cluster, executor)
}

/// Moves all keys to the disks. A node keeps its last memtable for reads, so that takes two flushes.
pub(crate) fn make_cold(cluster: &mut Cluster) {
    for _ in 0..2 {
        (0..16).for_each(|filler| cluster.expect_ok(0, &format!("SET filler{filler} x")));
        cluster.world.advance(300 * MS);
        for node in cluster.nodes() {
            cluster.world.machine(node_name(node)).disk().set_cached(Cached::Never);
            cluster.world.run_in_node(node_name(node), |coordinator| drop(coordinator.replica().engine().freeze()));
        }
        cluster.world.advance(300 * MS);
    }
}

/// A script that runs `statement` for each `i` from 1 to `count`.
fn repeat(count: usize, statement: &str, keys: &[&str]) -> String {
    format!("EVAL \"for i = 1, {count} do {statement} end return 1\" {} {}", keys.len(), keys.join(" "))
}

#[test]
fn replicas_apply_many_changes_of_a_cold_hash_in_one_pass() {
    const FIELDS: usize = 1500;
    let (mut cluster, executor) = found(3, &[]);
    let fill = repeat(FIELDS, "redis.call('hset', KEYS[1], i, string.rep('x', 500))", &["users"]);
    assert_eq!(cluster.ask(executor, &fill), ":1\r\n");
    make_cold(&mut cluster);
    cluster.nodes().into_iter().for_each(|node| cluster.world.slow_down(node_name(node), 5 * MS));
    let change = repeat(FIELDS, "redis.call('hset', KEYS[1], i, 'new')", &["users", "version"]);
    let begun = cluster.world.events.now();
    assert_eq!(cluster.ask(executor, &change), ":1\r\n");
    assert_eq!(cluster.ask(executor, &format!("HGET users {FIELDS}")), "$3\r\nnew\r\n");
    let elapsed = cluster.world.events.now() - begun;
    assert!(elapsed < 400 * MS, "{elapsed:?}: a replica has waited for the pool once for each chunk");
}

#[test]
fn many_small_changes_of_a_large_hash_are_long() {
    const FIELDS: usize = 2500;
    let (mut cluster, executor) = found(3, &[]);
    let fill = repeat(FIELDS, "redis.call('hset', KEYS[1], i, string.rep('x', 2000))", &["users"]);
    assert_eq!(cluster.ask(executor, &fill), ":1\r\n");
    let before = statistic(&mut cluster, executor, "coordinated_txn_long");
    let changes = String::from_iter((1..=FIELDS).map(|field| format!("HSET users {field} new\n")));
    let replies = cluster.ask(executor, &format!("MULTI\n{changes}INCR version\nEXEC"));
    assert!(replies.ends_with(":0\r\n:1\r\n"));
    assert_eq!(statistic(&mut cluster, executor, "coordinated_txn_long") - before, 1);
    for node in cluster.nodes() {
        assert_eq!(cluster.ask_at(node, "ALL", &format!("HGET users {FIELDS}")), "$3\r\nnew\r\n");
    }
}

#[test]
fn script_that_pops_a_remote_queue_runs_a_logarithmic_number_of_times() {
    let (mut cluster, executor) = found(5, &[]);
    let queue = find_key(&mut cluster, |list| !list.contains(&executor));
    let mut reruns = Vec::new();
    for (jobs, pop) in [(100, "lpop"), (1000, "lpop"), (1000, "rpop")] {
        let fill = repeat(jobs, "redis.call('rpush', KEYS[1], string.rep('x', 1000) .. i)", &[&queue]);
        assert_eq!(cluster.ask(executor, &fill), ":1\r\n");
        let before = statistic(&mut cluster, executor, "coordinated_txn_reruns");
        let drain =
            repeat(jobs, &format!("redis.call('rpush', KEYS[2], redis.call('{pop}', KEYS[1]))"), &[&queue, "ready"]);
        assert_eq!(cluster.ask(executor, &drain), ":1\r\n");
        assert_eq!(cluster.ask(executor, "LLEN ready"), format!(":{jobs}\r\n"));
        reruns.push(statistic(&mut cluster, executor, "coordinated_txn_reruns") - before);
        assert_eq!(cluster.ask(executor, &format!("DEL {queue} ready")), ":1\r\n");
    }
    assert!(reruns.iter().all(|count| (1..20).contains(count)), "{reruns:?}");
}

#[test]
fn transactions_that_pop_one_remote_queue_share_their_fetches() {
    const CLIENTS: usize = 200;
    const JOB_BYTES: usize = 2000;
    let (mut cluster, executor) = found(5, &[]);
    let queue = find_key(&mut cluster, |list| !list.contains(&executor));
    let job = format!("redis.call('rpush', KEYS[1], string.rep('x', {JOB_BYTES}) .. i)");
    assert_eq!(cluster.ask(executor, &repeat(2 * CLIENTS, &job, &[&queue])), ":1\r\n");
    cluster.world.advance(SECOND);
    let before = cluster.world.network.sent_bytes();
    let pop = format!("EVAL \"return #redis.call('lpop', KEYS[1])\" 2 {queue} other");
    for pending in Vec::from_iter((0..CLIENTS).map(|_| cluster.send(executor, &pop))) {
        let reply = cluster.await_reply(&pending).unwrap();
        assert!(reply.starts_with(":200"), "{reply}");
    }
    let sent = cluster.world.network.sent_bytes() - before;
    assert_eq!(cluster.ask(executor, &format!("LLEN {queue}")), format!(":{CLIENTS}\r\n"));
    assert!(sent < 10 * CLIENTS * JOB_BYTES, "{sent} bytes");
}

/// Each pop needs the bucket of its member, which no read-ahead can guess.
#[test]
fn crowd_that_pops_a_remote_sorted_set_runs_a_few_times_each() {
    const CLIENTS: usize = 150;
    let (mut cluster, executor) = found(5, &[]);
    let set = find_key(&mut cluster, |list| !list.contains(&executor));
    let add = "redis.call('zadd', KEYS[1], i, string.rep('x', 1000) .. i)";
    assert_eq!(cluster.ask(executor, &repeat(10 * CLIENTS, add, &[&set])), ":1\r\n");
    let before = statistic(&mut cluster, executor, "coordinated_txn_reruns");
    let pop = format!("EVAL \"return 0 + redis.call('zpopmin', KEYS[1])[2]\" 2 {set} other");
    let pending = Vec::from_iter((0..CLIENTS).map(|_| cluster.send(executor, &pop)));
    let scores = BTreeSet::from_iter(pending.iter().map(|pending| cluster.await_reply(pending).unwrap()));
    assert_eq!(scores, BTreeSet::from_iter((1..=CLIENTS).map(|score| format!(":{score}\r\n"))));
    let reruns = statistic(&mut cluster, executor, "coordinated_txn_reruns") - before;
    assert!(reruns < 12 * CLIENTS, "{reruns}");
}

#[test]
fn scripts_of_a_batch_share_a_listing() {
    let (mut cluster, executor) = found(3, &[]);
    assert_eq!(cluster.ask(executor, &repeat(500, "redis.call('set', string.rep('k', 200) .. i, 1)", &[])), ":1\r\n");
    let sent = [1, 30].map(|clients| {
        cluster.world.advance(SECOND);
        let before = cluster.world.network.sent_bytes();
        let keys = "EVAL \"return #redis.call('keys', 'k*')\" 0";
        for pending in Vec::from_iter((0..clients).map(|_| cluster.send(executor, keys))) {
            assert_eq!(cluster.await_reply(&pending).unwrap(), ":500\r\n");
        }
        cluster.world.network.sent_bytes() - before
    });
    assert!(sent[1] < 8 * sent[0], "{sent:?}");
}

#[test]
fn buckets_of_a_remote_hash_that_split_or_merge_are_fetched_together() {
    let (mut cluster, executor) = found(5, &[]);
    let hash = find_key(&mut cluster, |list| !list.contains(&executor));
    let fill = repeat(50, "redis.call('hset', KEYS[1], i, string.rep('x', 2000))", &[&hash]);
    assert_eq!(cluster.ask(executor, &fill), ":1\r\n");
    let add = "for i = 51, 100 do table.insert(args, i) table.insert(args, string.rep('x', 2000)) end";
    let remove = "for i = 1, 90 do args[i] = i end";
    for (command, arguments, count) in [("hset", add, 50), ("hdel", remove, 90)] {
        let before = statistic(&mut cluster, executor, "coordinated_txn_reruns");
        let script = format!("local args = {{}} {arguments} return redis.call('{command}', KEYS[1], unpack(args))");
        assert_eq!(cluster.ask(executor, &format!("EVAL \"{script}\" 2 {hash} other")), format!(":{count}\r\n"));
        let reruns = statistic(&mut cluster, executor, "coordinated_txn_reruns") - before;
        assert!((1..8).contains(&reruns), "{command}: {reruns}");
    }
}

#[test]
fn scan_in_a_script_examines_about_as_many_keys_as_it_asks_for() {
    let (mut cluster, executor) = found(3, &[]);
    assert_eq!(cluster.ask(executor, &repeat(3000, "redis.call('set', 'key' .. i, i)", &[])), ":1\r\n");
    let cursor = cluster.ask(executor, "EVAL \"return redis.call('scan', 0, 'match', 'none*', 'count', 10)[1]\" 0");
    assert_ne!(cursor, "$1\r\n0\r\n", "one page has examined the whole database");
    let before = statistic(&mut cluster, executor, "coordinated_txn_reruns");
    let count_all = "EVAL \"local cursor, count = '0', 0 repeat local page = redis.call('scan', cursor) \
                     cursor, count = page[1], count + #page[2] until cursor == '0' return count\" 0";
    assert_eq!(cluster.ask(executor, count_all), ":3000\r\n");
    assert!(statistic(&mut cluster, executor, "coordinated_txn_reruns") - before < 8);
}

#[test]
fn one_slow_script_does_not_cost_each_script_of_its_transaction_a_thread() {
    const SCRIPTS: usize = 200;
    for nodes in [1, 3] {
        let mut cluster = Cluster::with_nodes(nodes, 6802, &[]);
        cluster.world.advance(SETTLE_TIME);
        for node in cluster.nodes() {
            cluster.world.machine(node_name(node)).cpu().set_script_time(30 * MS);
        }
        let quick = format!("{}\nINCR plain\n", incr_both("a", "b")).repeat(SCRIPTS);
        let begun = cluster.world.events.now();
        let replies = cluster.ask(0, &format!("MULTI\nEVAL {SLOW_SCRIPT} 1 a\n{quick}EXEC"));
        assert!(replies.ends_with(&format!(":{SCRIPTS}\r\n:{SCRIPTS}\r\n")), "{replies}");
        let elapsed = cluster.world.events.now() - begun;
        assert!(elapsed < SECOND, "{elapsed:?}: each thread takes 30 ms");
    }
}

/// Runs `command` through every node, again and again for `time`. Returns the longest wait.
fn longest_wait(cluster: &mut Cluster, command: &str, time: Duration) -> Duration {
    let end = cluster.world.events.now() + time;
    let mut longest = Duration::ZERO;
    while cluster.world.events.now() < end {
        for node in cluster.nodes() {
            let begun = cluster.world.events.now();
            let reply = cluster.ask(node, command);
            assert!(!reply.contains('-'), "{command}: {reply}");
            longest = longest.max(cluster.world.events.now() - begun);
        }
        cluster.world.advance(50 * MS);
    }
    longest
}

#[test]
fn long_script_delays_only_transactions_on_its_keys() {
    for nodes in [3, 5] {
        let (mut cluster, executor) = found(nodes, &[]);
        let tag = find_key(&mut cluster, |list| list[0] == executor);
        cluster.world.machine(node_name(executor)).cpu().set_script_time(3 * SECOND);
        // On the global log, and on that of a partition.
        for [a, b, c, d] in
            [["a", "b", "c", "d"].map(String::from), ["a", "b", "c", "d"].map(|key| format!("{tag}{key}"))]
        {
            let script = cluster.send((executor + 1) % nodes, &format!("EVAL {SLOW_SCRIPT} 2 {a} {b}"));
            cluster.world.advance(200 * MS);
            let waiting = cluster.send(executor, &format!("MULTI\nINCR {a}\nINCR {c}other\nEXEC"));
            let longest = longest_wait(&mut cluster, &format!("MSET {c} 1 {d} 1\nDEL {c}"), 2 * SECOND);
            assert!(
                longest < 100 * MS && !script.is_finished() && !waiting.is_finished(),
                "{longest:?} on {nodes} nodes"
            );
            assert_eq!(cluster.await_reply(&script).unwrap(), ":1\r\n");
            assert!(cluster.await_reply(&waiting).unwrap().ends_with("*2\r\n:2\r\n:1\r\n"));
        }
        assert_eq!(statistic(&mut cluster, executor, "coordinated_txn_long"), 2);
    }
}

#[test]
fn long_script_leaves_the_log_of_a_partition_that_shares_none() {
    for nodes in [3, 9] {
        let (mut cluster, executor) = found(nodes, &[]);
        cluster.world.machine(node_name(executor)).cpu().set_script_time(3 * SECOND);
        let [a, b, c] = ["a", "b", "c"].map(|key| format!("{{{KEY_IN_FIRST_SLOT}}}{key}"));
        let script = cluster.send(executor, &format!("EVAL {SLOW_SCRIPT} 1 {a}"));
        cluster.world.advance(200 * MS);
        let longest = longest_wait(&mut cluster, &format!("MSET {b} 1 {c} 1\nMSET c 1 d 1"), SECOND);
        assert!(longest < 100 * MS && !script.is_finished(), "{longest:?} on {nodes} nodes");
        assert_eq!(cluster.await_reply(&script).unwrap(), ":1\r\n");
    }
}

#[test]
fn crowd_of_slow_scripts_leaves_the_shared_log_together() {
    const SCRIPTS: usize = 40;
    let (mut cluster, executor) = found(3, &[]);
    cluster.world.machine(node_name(executor)).cpu().set_script_time(30 * MS);
    assert_eq!(cluster.ask(executor, "MSET c 1 d 1"), "+OK\r\n");
    let scripts =
        Vec::from_iter((0..SCRIPTS).map(|key| cluster.send(executor, &format!("EVAL {SLOW_SCRIPT} 2 a{key} b{key}"))));
    let longest = longest_wait(&mut cluster, "MSET c 1 d 1", SECOND);
    assert!(longest < 300 * MS, "{longest:?}");
    assert!(scripts.iter().all(|script| cluster.await_reply(script).unwrap() == ":1\r\n"));
}

#[test]
fn long_script_on_a_hot_key_delays_no_other_key() {
    let (mut cluster, executor) = found(3, &[]);
    cluster.world.machine(node_name(executor)).cpu().set_script_time(2 * SECOND);
    let mut updates = Vec::new();
    let mut script = None;
    for round in 0..200 {
        updates.push(cluster.send(round % 3, "MULTI\nINCR hot\nINCR other\nEXEC"));
        if round == 20 {
            script = Some(cluster.send(0, &format!("EVAL {SLOW_SCRIPT} 2 hot cold")));
        }
        cluster.world.advance(MS);
    }
    assert!(longest_wait(&mut cluster, "MSET c 1 d 1", SECOND) < 100 * MS);
    assert!(cluster.await_reply(&script.unwrap()).unwrap().starts_with(':'));
    assert!(updates.iter().all(|update| !cluster.await_reply(update).unwrap().contains('-')));
    assert_eq!(cluster.ask(0, "GET hot"), "$3\r\n201\r\n");
}

/// The executor allocates the key, the locked record, a draft and the new record. Each replica allocates its entry.
#[test]
fn overwritten_key_costs_few_allocations_on_all_nodes_together() {
    let (mut cluster, executor) = found(3, &[]);
    // The first run creates the keys, and has the leaders take over their partitions.
    let [_, few, many] = [1200, 200, 1200].map(|keys| {
        let pairs = Vec::from_iter((0..keys).map(|key| format!("key{key} value")));
        let pending = cluster.send_long(executor, &format!("MSET {}", pairs.join(" ")));
        let commit_and_release = || {
            assert_eq!(cluster.await_reply(&pending).unwrap(), "+OK\r\n");
            cluster.world.advance(20 * MS);
        };
        let allocations = measure(commit_and_release).count_total;
        cluster.world.advance(SECOND);
        allocations
    });
    let per_key = many.saturating_sub(few) / 1000;
    assert!((3..=12).contains(&per_key), "{few} allocations for 200 keys, and {many} for 1,200");
}
