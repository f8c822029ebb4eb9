//! Commands wait behind a lock while its transaction makes progress. Otherwise their timeout names that transaction.

use crate::scenarios::anti_entropy::coordinator_counter;
use crate::scenarios::key_locks_cluster::{KEY_IN_FIRST_SLOT, MS, SECOND, find_key, incr_both, preference_list};
use crate::scenarios::large_transfers::is_error;
use crate::sim::cluster::Cluster;
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::{Fault, node_name};

const LONG_SCRIPT: &str = "\"for i = 1, 400000 do end return redis.call('incr', KEYS[1])\"";

/// Returns a cluster whose scripts never get `BUSY`, and the preference list of `k`.
fn found(nodes: usize, seed: u64) -> (Cluster, [usize; 3]) {
    let mut cluster = Cluster::with_nodes(nodes, seed, &[("busy-reply-threshold", "60000")]);
    cluster.world.advance(SETTLE_TIME);
    let replicas = preference_list(&mut cluster, "k");
    (cluster, replicas)
}

#[test]
fn commands_wait_for_a_transaction_that_makes_progress() {
    for nodes in [3, 5] {
        let (mut cluster, [executor, origin, _]) = found(nodes, 5530);
        let other = find_key(&mut cluster, |list| list[0] != executor);
        cluster.world.machine(node_name(executor)).cpu().set_script_time(6500 * MS);
        let script = cluster.send(origin, &format!("EVAL {LONG_SCRIPT} 2 k {{k}}plain"));
        cluster.world.advance(200 * MS);

        let (read_both, write_both) = (format!("MGET k {other}"), incr_both("k", &other));
        let by_slot = "CONSISTENCY ORDERING SLOT\nINCR k\nGET k\nINCR k";
        let mut waiting = Vec::new();
        for command in ["GET k", "SET {k}plain 7", "INCR k", &read_both, &write_both, by_slot] {
            waiting.extend((0..nodes).map(|node| (command, node, cluster.send(node, command))));
        }
        cluster.world.advance(6 * SECOND);
        for (command, node, pending) in &waiting {
            assert!(!pending.is_finished(), "{command} on {node} of {nodes}: {:?}", cluster.await_reply(pending));
        }
        assert_eq!(cluster.await_reply(&script).unwrap(), ":1\r\n");
        for (command, node, pending) in waiting {
            let reply = cluster.await_reply(&pending).unwrap();
            assert!(!is_error(&reply) && !reply.starts_with("$-1"), "{command} on {node} of {nodes}: {reply}");
        }
        assert_eq!(cluster.get(origin, "k"), Some((1 + 4 * nodes).to_string()));
        assert!((0..nodes).all(|node| coordinator_counter(&mut cluster, node, "timeouts") == 0));
    }
}

#[test]
fn listing_and_counting_keys_do_not_wait_for_a_running_script() {
    for nodes in [3, 5] {
        let (mut cluster, [executor, origin, _]) = found(nodes, 5531);
        cluster.expect_ok(origin, "SET old 1");
        cluster.world.machine(node_name(executor)).cpu().set_script_time(6500 * MS);
        let script = cluster.send(origin, &format!("EVAL {LONG_SCRIPT} 1 k"));
        cluster.world.advance(200 * MS);
        for node in 0..nodes {
            assert_eq!(cluster.ask(node, "DBSIZE"), ":1\r\n");
            assert_eq!(cluster.ask(node, "KEYS *"), "*1\r\n$3\r\nold\r\n");
        }
        assert!(!script.is_finished());
        assert_eq!(cluster.await_reply(&script).unwrap(), ":1\r\n");
        assert!((0..nodes).all(|node| cluster.ask(node, "DBSIZE") == ":2\r\n"));
    }
}

/// Some of the updates are stored when the lock arrives, and the timeouts of others end just as it is released.
#[test]
fn updates_of_a_hot_key_outlast_a_long_transaction_and_run_once() {
    for (seed, script_ms) in [(5534, 2100), (5535, 4000), (5536, 4500)] {
        let (mut cluster, replicas @ [executor, ..]) = found(3, seed);
        let other = find_key(&mut cluster, |list| list[0] != executor);
        cluster.ask(executor, &incr_both("k", &other));
        for node in replicas {
            cluster.inject(Fault::Delay(node, (node + 1) % 3, 5));
            cluster.world.machine(node_name(node)).cpu().set_script_time(script_ms * MS);
        }
        let mut sent = Vec::new();
        for round in 0..300 {
            sent.push(cluster.send(round % 3, "INCR k"));
            if round == 30 {
                sent.push(cluster.send(executor, &format!("EVAL {LONG_SCRIPT} 2 k {other}")));
            }
            cluster.world.advance(2 * MS);
        }
        let mut counts = Vec::new();
        for pending in sent {
            let reply = cluster.await_reply(&pending).unwrap();
            counts.push(reply[1..].trim().parse::<usize>().unwrap_or_else(|_| panic!("seed {seed}: {reply}")));
        }
        counts.sort_unstable();
        assert_eq!(counts, Vec::from_iter(2..303), "seed {seed}");
    }
}

/// No batch is long enough to count as progress, and a round trip misses the moment between two of them.
#[test]
fn commands_get_their_turn_on_keys_that_transactions_keep_locking() {
    for nodes in [3, 5] {
        let (mut cluster, [leader, ..]) = found(nodes, 5539);
        let other = find_key(&mut cluster, |list| list[0] != leader);
        for node in 0..nodes {
            (0..node).for_each(|peer| cluster.inject(Fault::Delay(node, peer, 8)));
            cluster.world.machine(node_name(node)).cpu().set_script_time(400 * MS);
        }
        let script = format!("EVAL {LONG_SCRIPT} 3 k {{k}}plain {other}");
        for command in ["INCR k", "GET k", "SET {k}plain 7", "INCR k\nINCR k"] {
            let scripts = Vec::from_iter((0..10).map(|client| cluster.send(client % nodes, &script)));
            cluster.world.advance(SECOND);
            let waiting = Vec::from_iter((0..nodes).map(|node| cluster.send(node, command)));
            cluster.world.advance(1600 * MS);
            for pending in waiting {
                assert!(pending.is_finished(), "{command} on {nodes} nodes: {:?}", cluster.await_reply(&pending));
                let reply = cluster.await_reply(&pending).unwrap();
                assert!(!is_error(&reply), "{command} on {nodes} nodes: {reply}");
            }
            assert!(scripts.iter().any(|pending| !pending.is_finished()), "the scripts have ended too soon");
            assert!(scripts.iter().all(|pending| !is_error(&cluster.await_reply(pending).unwrap())));
        }
        assert_eq!(cluster.get(leader, "k"), Some((40 + 3 * nodes).to_string()));
    }
}

/// A write at `TWO` has no query, so it is stored before it meets the lock.
#[test]
fn stored_write_waits_for_a_long_transaction_and_stays_one_version() {
    let (mut cluster, [executor, holder, unlocked]) = found(3, 5537);
    cluster.suppress_health_reports();
    cluster.inject(Fault::Hold(executor, unlocked));
    cluster.world.machine(node_name(executor)).cpu().set_script_time(6 * SECOND);
    let script = cluster.send(executor, "EVAL \"for i = 1, 400000 do end return redis.call('get', KEYS[1])\" 1 k");
    cluster.world.advance(SECOND / 2);
    let write = cluster.send_at_level(unlocked, "TWO", "SET k new");
    cluster.world.advance(5 * SECOND);
    assert!(!write.is_finished(), "{:?}", cluster.await_reply(&write));
    assert_eq!(cluster.local_get(holder, "k").as_deref(), Some("new"), "it is stored");
    assert_eq!(cluster.await_reply(&script).unwrap(), "$-1\r\n");
    assert_eq!(cluster.await_reply(&write).unwrap(), "+OK\r\n+OK\r\n");
    assert_eq!(cluster.ask(holder, "VGET k").matches("\r\nnew\r\n").count(), 1);
}

/// The query and the write each take less than a timeout, and together more.
#[test]
fn write_has_a_timeout_of_its_own_after_a_slow_query() {
    let (mut cluster, [coordinator, others @ ..]) = found(3, 5540);
    let set_links = |cluster: &mut Cluster, fault: fn(usize, usize) -> Fault| {
        others.iter().for_each(|other| cluster.inject(fault(coordinator, *other)));
    };
    set_links(&mut cluster, |one, other| Fault::Delay(one, other, 20));
    let write = cluster.send(coordinator, "SET k new");
    cluster.world.advance(10 * MS);
    for _ in 0..2 {
        set_links(&mut cluster, Fault::Hold);
        cluster.world.advance(1300 * MS);
        assert!(!write.is_finished(), "{:?}", cluster.await_reply(&write));
        set_links(&mut cluster, Fault::Release);
        while cluster.local_get(coordinator, "k").is_none() && !write.is_finished() {
            cluster.world.advance(MS);
        }
    }
    assert_eq!(cluster.await_reply(&write).unwrap(), "+OK\r\n");
}

#[test]
fn flush_waits_for_a_transaction_that_makes_progress() {
    let (mut cluster, _) = found(3, 5538);
    let [global, ..] = preference_list(&mut cluster, KEY_IN_FIRST_SLOT);
    let key = find_key(&mut cluster, |list| list[0] != global);
    let [executor, ..] = preference_list(&mut cluster, &key);
    cluster.world.machine(node_name(executor)).cpu().set_script_time(6500 * MS);
    let script = cluster.send(executor, &format!("EVAL {LONG_SCRIPT} 1 {key}"));
    cluster.world.advance(200 * MS);
    cluster.expect_ok(executor, "FLUSHDB");
    assert_eq!(cluster.await_reply(&script).unwrap(), ":1\r\n");
    assert_eq!(cluster.get(executor, &key), None);
}

#[test]
fn commands_time_out_and_name_the_script_once_no_progress_is_known() {
    for nodes in [3, 5] {
        let (mut cluster, _) = found(nodes, 5530);
        let [executor, origin, _] = preference_list(&mut cluster, "secret");
        let other = find_key(&mut cluster, |list| list[0] != executor);
        let loaded = cluster.ask(origin, &format!("SCRIPT LOAD {LONG_SCRIPT}"));
        let sha = loaded.lines().nth(1).unwrap();
        cluster.world.machine(node_name(executor)).cpu().set_script_time(20 * SECOND);
        cluster.send(origin, &format!("EVALSHA {sha} 1 secret"));
        cluster.world.advance(200 * MS);

        let read_both = format!("MGET secret {other}");
        let waiting = ["GET secret", "SET secret 7", &read_both].map(|it| (it, cluster.send(origin, it)));
        cluster.world.advance(3 * SECOND);
        (0..nodes).filter(|node| *node != origin).for_each(|node| cluster.inject(Fault::Hold(origin, node)));
        let begun = cluster.world.elapsed();
        let holder = format!(" ms, executor {}, running eval", node_name(executor));
        for (command, pending) in waiting {
            let reply = cluster.await_reply(&pending).unwrap();
            assert!(reply.starts_with("-TIMEOUT a transaction has held"), "{command} on {nodes} nodes: {reply}");
            assert!(reply.contains(&holder) && !reply.contains("secret"), "{command}: {reply}");
            assert!(reply.contains(&format!(" with script {sha} from client id=")), "{reply}");
            assert!(reply.contains(&format!(" on {})", node_name(origin))), "{reply}");
            assert!(!command.starts_with("SET") || reply.ends_with(" was not executed\r\n"), "{reply}");
            let limit = if command.ends_with("secret") || command.starts_with("SET") { 2200 * MS } else { 4200 * MS };
            assert!(cluster.world.elapsed() - begun < limit, "{command}: {:?}", cluster.world.elapsed() - begun);
        }
    }
}

#[test]
fn commands_behind_an_overdue_script_get_busy_and_have_no_effect() {
    for nodes in [3, 5] {
        let mut cluster = Cluster::with_nodes(nodes, 5532, &[("busy-reply-threshold", "500")]);
        cluster.world.advance(SETTLE_TIME);
        let [executor, origin, _] = preference_list(&mut cluster, "k");
        let other = find_key(&mut cluster, |list| list[0] != executor);
        cluster.world.machine(node_name(executor)).cpu().set_script_time(4 * SECOND);
        let script = cluster.send(origin, &format!("EVAL {LONG_SCRIPT} 1 k"));
        cluster.world.advance(200 * MS);

        let (read_both, write_both) = (format!("MGET k {other}"), incr_both("k", &other));
        let mut waiting = Vec::new();
        for command in ["GET k", "SET k 7", "INCR k", &read_both, &write_both] {
            waiting.extend((0..nodes).map(|node| (command, cluster.send(node, command))));
        }
        for (command, pending) in waiting {
            let reply = cluster.await_reply(&pending).unwrap();
            assert!(reply.starts_with("-BUSY Redis is busy running a script"), "{command}: {reply}");
        }
        assert_eq!(cluster.await_reply(&script).unwrap(), ":1\r\n");
        cluster.world.advance(SECOND);
        assert_eq!(cluster.ask(origin, &read_both), "*2\r\n$1\r\n1\r\n$-1\r\n");
    }
}

#[test]
fn locked_key_fails_no_other_command_of_its_forward_batch() {
    for nodes in [3, 5] {
        let mut cluster = Cluster::with_nodes(nodes, 5533, &[]);
        cluster.world.advance(SETTLE_TIME);
        let [executor, origin, _] = preference_list(&mut cluster, "k");
        let other = find_key(&mut cluster, |list| list[0] == executor);
        cluster.world.machine(node_name(executor)).cpu().set_script_time(4 * SECOND);
        let script = cluster.send(origin, &format!("EVAL {LONG_SCRIPT} 1 k"));
        cluster.world.advance(100 * MS);
        assert_eq!(cluster.ask(origin, &format!("INCR {other}")), ":1\r\n");

        let keys = Vec::from_iter((0..100).map(|client| if client % 10 == 0 { "k" } else { other.as_str() }));
        let sent = Vec::from_iter(keys.iter().map(|key| cluster.send(origin, &format!("INCR {key}"))));
        cluster.world.advance(100 * MS);
        assert!(keys.iter().zip(&sent).all(|(key, pending)| pending.is_finished() == (*key != "k")), "{nodes} nodes");
        for (key, pending) in keys.iter().zip(&sent) {
            let reply = cluster.await_reply(pending).unwrap();
            assert!(reply.starts_with(':'), "{key}: {reply}");
        }
        assert_eq!(cluster.await_reply(&script).unwrap(), ":1\r\n");
        assert_eq!(cluster.ask(origin, &format!("MGET k {other}")), "*2\r\n$2\r\n11\r\n$2\r\n91\r\n");
    }
}

#[test]
fn replica_without_the_lock_asks_the_others_about_its_holder() {
    let mut cluster = Cluster::with_nodes(3, 5531, &[]);
    cluster.world.advance(SETTLE_TIME);
    cluster.suppress_health_reports();
    let [executor, _, unlocked] = preference_list(&mut cluster, "k");
    cluster.inject(Fault::Hold(executor, unlocked));
    cluster.world.machine(node_name(executor)).cpu().set_script_time(4 * SECOND);
    let script = cluster.send(executor, &format!("EVAL {LONG_SCRIPT} 1 k"));
    cluster.world.advance(SECOND / 2);

    let waiting = ["GET k", "SET k 7"].map(|command| cluster.send(unlocked, command));
    cluster.world.advance(3 * SECOND);
    assert!(cluster.ask(unlocked, "INFO cluster").contains("cluster_lock_holders:0\r\n"));
    for pending in waiting {
        let reply = cluster.await_reply(&pending).unwrap();
        assert!(["$1\r\n1\r\n", "$1\r\n7\r\n", "+OK\r\n"].contains(&reply.as_str()), "{reply}");
    }
    assert_eq!(cluster.await_reply(&script).unwrap(), ":1\r\n");
}
