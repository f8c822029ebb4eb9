//! Tests that a timeout behind a lock names the transaction that holds it.

use crate::scenarios::key_locks_cluster::{MS, SECOND, find_key, incr_both, preference_list};
use crate::sim::cluster::Cluster;
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::{Fault, node_name};

const LONG_SCRIPT: &str = "\"for i = 1, 400000 do end return redis.call('incr', KEYS[1])\"";

fn check_timeouts(nodes: usize) {
    let mut cluster = Cluster::with_nodes(nodes, 5530, &[]);
    cluster.world.advance(SETTLE_TIME);
    let [executor, origin, _] = preference_list(&mut cluster, "secret");
    let other = find_key(&mut cluster, |list| list[0] != executor);
    let loaded = cluster.ask(origin, &format!("SCRIPT LOAD {LONG_SCRIPT}"));
    let sha = loaded.lines().nth(1).unwrap();
    cluster.world.machine(node_name(executor)).cpu().set_script_time(4 * SECOND);
    let script = cluster.send(origin, &format!("EVALSHA {sha} 1 secret"));
    cluster.world.advance(200 * MS);

    let (read_both, write_both) = (format!("MGET secret {other}"), incr_both("secret", &other));
    let mut waiting = Vec::new();
    for command in ["GET secret", "SET secret 7", "INCR secret", "DBSIZE", &read_both, &write_both] {
        waiting.extend((0..nodes).map(|node| (command, cluster.send(node, command))));
    }
    let holder = format!(" ms, executor {}, running eval", node_name(executor));
    for (command, pending) in waiting {
        let reply = cluster.await_reply(&pending).unwrap();
        assert!(reply.starts_with("-TIMEOUT a transaction has held") && reply.contains(&holder), "{command}: {reply}");
        assert!(reply.contains(&format!(" on {})", node_name(origin))) && !reply.contains("secret"), "{reply}");
        assert!(reply.contains(&format!(" with script {sha} from client id=")), "{reply}");
        assert!(!command.starts_with("SET") || reply.ends_with(" was not executed\r\n"), "{reply}");
    }
    assert_eq!(cluster.await_reply(&script).unwrap(), ":1\r\n");
}

#[test]
fn timeouts_name_the_script_on_three_nodes() {
    check_timeouts(3);
}

#[test]
fn timeouts_name_the_script_on_five_nodes() {
    check_timeouts(5);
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
        for command in ["GET k", "SET k 7", "INCR k", "DBSIZE", &read_both, &write_both] {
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
            assert!(reply.starts_with(if *key == "k" { "-TIMEOUT a transaction" } else { ":" }), "{key}: {reply}");
        }
        assert_eq!(cluster.await_reply(&script).unwrap(), ":1\r\n");
        assert_eq!(cluster.ask(origin, &format!("MGET k {other}")), "*2\r\n$1\r\n1\r\n$2\r\n91\r\n");
    }
}

#[test]
fn replica_without_the_lock_asks_the_others_for_its_holder() {
    let mut cluster = Cluster::with_nodes(3, 5531, &[]);
    cluster.world.advance(SETTLE_TIME);
    cluster.suppress_health_reports();
    let [executor, _, unlocked] = preference_list(&mut cluster, "k");
    cluster.inject(Fault::Hold(executor, unlocked));
    cluster.world.machine(node_name(executor)).cpu().set_script_time(4 * SECOND);
    let script = cluster.send(executor, &format!("EVAL {LONG_SCRIPT} 1 k"));
    cluster.world.advance(SECOND / 2);

    let holder = format!(" ms, executor {}, running eval", node_name(executor));
    for pending in ["GET k", "SET k 7"].map(|command| cluster.send(unlocked, command)) {
        let reply = cluster.await_reply(&pending).unwrap();
        assert!(reply.starts_with("-TIMEOUT a transaction has held") && reply.contains(&holder), "{reply}");
    }
    assert!(cluster.ask(unlocked, "INFO cluster").contains("cluster_lock_holders:0\r\n"));
    assert_eq!(cluster.await_reply(&script).unwrap(), ":1\r\n");
}
