//! Tests of the rounds that concurrent commands of several connections share.

use crate::scenarios::anti_entropy::coordinator_counter;
use crate::scenarios::key_locks_cluster::{
    KEY_IN_FIRST_SLOT, LockCluster, MS, SECOND, STEP, find_key, preference_list,
};
use crate::sim::client::PendingReply;
use crate::sim::cluster::Cluster;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::{CrashKind, PauseKind};
use crate::sim::trio::Trio;

const CLIENTS: usize = 100;

fn send_all(cluster: &mut Cluster, node: usize, command: impl Fn(usize) -> String) -> Vec<PendingReply> {
    (0..CLIENTS).map(|client| cluster.send(node, &command(client))).collect()
}

/// Sends a command from each client at once. Returns the replies and the number of writes that shared a round.
fn ask_all(trio: &mut Trio, command: impl Fn(usize) -> String) -> (Vec<String>, u64) {
    let before = coordinator_counter(trio, 0, "shared_writes");
    let replies = send_all(trio, 0, command).iter().map(|pending| trio.await_reply(pending).unwrap()).collect();
    (replies, coordinator_counter(trio, 0, "shared_writes") - before)
}

#[test]
fn shared_writes_are_durable_and_fail_without_a_quorum() {
    let mut trio = Trio::found(1900);
    trio.world.advance(10 * SECOND);
    let (replies, shared) = ask_all(&mut trio, |client| match client % 3 {
        0 => format!("SET same {client}"),
        1 => format!("SET k{client} {client} EX 1000"),
        _ => format!("SET k{client} {client}"),
    });
    assert!(replies == ["+OK\r\n"; CLIENTS] && shared > CLIENTS as u64 / 4, "{shared} {replies:?}");
    (0..3).for_each(|node| trio.inject(Fault::Die(node, CrashKind::Power)));
    (0..3).for_each(|node| trio.inject(Fault::Start(node)));
    trio.wait_for_all();
    trio.world.advance(12 * SECOND);
    assert!(trio.get(1, "same").unwrap().parse::<usize>().unwrap().is_multiple_of(3));
    for client in (0..CLIENTS).filter(|client| client % 3 > 0) {
        assert_eq!(trio.get(1, &format!("k{client}")), Some(client.to_string()));
        assert_eq!(trio.ask(2, &format!("TTL k{client}")) == ":-1\r\n", client % 3 == 2, "k{client}");
    }
    let large = "x".repeat(3000);
    assert_eq!(ask_all(&mut trio, |client| format!("SET large{client} {large}")).1, 0);
    [1, 2].into_iter().for_each(|node| trio.inject(Fault::Hold(0, node)));
    let (replies, shared) = ask_all(&mut trio, |client| format!("SET new{client} 1"));
    assert!(shared > 0 && replies.iter().all(|reply| reply.starts_with("-TIMEOUT")), "{shared} {replies:?}");
}

/// One query serves all writes of a round.
#[test]
fn shared_write_supersedes_a_value_that_its_coordinator_missed() {
    let mut trio = Trio::found(1901);
    trio.world.advance(10 * SECOND);
    trio.inject(Fault::Hold(0, 1));
    (0..CLIENTS).for_each(|client| trio.expect_ok(1, &format!("SET k{client} old")));
    assert_eq!(trio.local_get(0, "k0"), None);
    trio.world.advance(SECOND);
    let (replies, shared) = ask_all(&mut trio, |client| format!("SET k{client} new"));
    assert!(replies == ["+OK\r\n"; CLIENTS] && shared > 0, "{shared} {replies:?}");
    for client in 0..CLIENTS {
        let versions = trio.ask(2, &format!("VGET k{client}"));
        assert!(versions.contains("new") && !versions.contains("old"), "{versions}");
    }
}

/// Locks `x` on two of its replicas and sends SETs, every tenth of them for `x`. Asserts that all the others succeed
/// while it is locked, and returns those that wait.
fn write_beside_a_lock(test: &mut LockCluster) -> Vec<PendingReply> {
    let (log, [a, b, c], x) = (test.log, test.replicas, test.x.clone());
    test.between(&log, &[c], Fault::Hold);
    assert_eq!(test.commit_without_release(&test.incr_both(), &[a, b]), ":2\r\n");
    let is_locked = |client: usize| client.is_multiple_of(10);
    let command = |client| if is_locked(client) { format!("SET {x} 7") } else { format!("SET {x}{client} 1") };
    let mut locked = Vec::new();
    // Replica c has no lock, and learns of it only from the others.
    for (node, time) in [(a, 3 * STEP), (c, 3 * STEP), (c, 3 * STEP)] {
        let pending = send_all(&mut test.cluster, node, command);
        test.advance(time);
        let waiting: Vec<usize> = (0..CLIENTS).filter(|client| !pending[*client].is_finished()).collect();
        assert_eq!(waiting, Vec::from_iter((0..CLIENTS).step_by(10)), "on {node} after {time:?}");
        for (client, pending) in pending.into_iter().enumerate() {
            if is_locked(client) {
                locked.push(pending);
            } else {
                assert_eq!(test.reply(&pending), "+OK\r\n", "client {client} on {node}");
            }
        }
    }
    locked
}

#[test]
fn locked_key_holds_up_no_other_write() {
    let mut test = LockCluster::found(&[]);
    let locked = write_beside_a_lock(&mut test);
    test.heal();
    locked.iter().for_each(|pending| assert_eq!(test.reply(pending), "+OK\r\n"));
    assert_eq!(test.cluster.get(test.replicas[1], &test.x).as_deref(), Some("7"));
}

#[test]
fn lock_that_outlasts_the_request_timeout_fails_only_the_writes_of_its_key() {
    let mut test = LockCluster::found(&[]);
    for pending in write_beside_a_lock(&mut test) {
        let reply = test.reply(&pending);
        assert!(reply.starts_with("-TIMEOUT"), "{reply}");
    }
}

/// A write at `TWO` has no query, so it meets the lock only once it is stored.
#[test]
fn write_that_meets_a_lock_waits_alone_and_stays_one_version() {
    let mut trio = Trio::found_with(1903, &[("write-consistency", "TWO")]);
    trio.world.advance(10 * SECOND);
    trio.suppress_health_reports();
    let key = KEY_IN_FIRST_SLOT;
    let [executor, holder, unlocked] = preference_list(&mut trio, key);
    trio.inject(Fault::Hold(executor, unlocked));
    trio.world.machine(node_name(executor)).cpu().set_script_time(SECOND * 3 / 2);
    let source = "for i = 1, 400000 do end return redis.call('get', KEYS[1])";
    let script = trio.send(executor, &format!("EVAL \"{source}\" 1 {key}"));
    trio.world.advance(SECOND);
    assert!(!trio.ask(holder, "INFO cluster").contains("cluster_lock_holders:0\r\n"), "the key is not locked yet");
    let before = coordinator_counter(&mut trio, unlocked, "shared_writes");
    let command = |client| if client == 50 { format!("SET {key} new") } else { format!("SET k{client} 1") };
    let pending = send_all(&mut trio, unlocked, command);
    trio.world.advance(3 * STEP);
    assert_eq!(Vec::from_iter((0..CLIENTS).filter(|client| !pending[*client].is_finished())), [50]);
    assert!(coordinator_counter(&mut trio, unlocked, "shared_writes") - before > CLIENTS as u64 / 4);
    assert_eq!(trio.local_get(holder, key).as_deref(), Some("new"), "it is stored");
    pending.iter().for_each(|pending| assert_eq!(trio.await_reply(pending).unwrap(), "+OK\r\n"));
    assert_eq!(trio.await_reply(&script).unwrap(), "$-1\r\n");
    assert_eq!(trio.ask(holder, &format!("VGET {key}")).matches("\r\nnew\r\n").count(), 1);
}

#[test]
fn writes_share_rounds_right_after_a_stall() {
    let mut trio = Trio::found(1904);
    trio.world.advance(10 * SECOND);
    let set = |client| format!("SET k{client} 1");
    let usual = ask_all(&mut trio, set).1;
    [1, 2].into_iter().for_each(|node| trio.inject(Fault::Pause(node, PauseKind::Process)));
    let stalled = send_all(&mut trio, 0, set);
    trio.world.advance(350 * MS);
    [1, 2].into_iter().for_each(|node| trio.inject(Fault::GoOn(node)));
    stalled.iter().for_each(|pending| assert_eq!(trio.await_reply(pending).unwrap(), "+OK\r\n"));
    let (replies, shared) = ask_all(&mut trio, set);
    assert!(replies == ["+OK\r\n"; CLIENTS] && shared > usual / 2, "{shared} instead of {usual}");
}

#[test]
fn hung_replicas_of_one_key_fail_no_other_write() {
    let mut cluster = Cluster::with_nodes(5, 1905, &[]);
    cluster.world.advance(10 * SECOND);
    let stuck = find_key(&mut cluster, |list| list.iter().all(|node| [0, 1, 2].contains(node)));
    let healthy = find_key(&mut cluster, |list| list.iter().all(|node| [0, 3, 4].contains(node)));
    [1, 2].into_iter().for_each(|node| cluster.inject(Fault::Pause(node, PauseKind::Process)));
    let is_stuck = |client: usize| client.is_multiple_of(10);
    let command = |client| format!("SET {}{client} 1", if is_stuck(client) { &stuck } else { &healthy });
    for time in [SECOND / 2, 3 * STEP] {
        let pending = send_all(&mut cluster, 0, command);
        cluster.world.advance(time);
        for (client, pending) in pending.iter().enumerate().filter(|(client, _)| !is_stuck(*client)) {
            assert!(pending.is_finished(), "client {client} after {time:?}");
            assert_eq!(cluster.await_reply(pending).unwrap(), "+OK\r\n");
        }
    }
}

/// Sends a command from each client at once, through all of `nodes` in turn.
fn ask_through(cluster: &mut Cluster, nodes: usize, command: impl Fn(usize) -> String) -> Vec<String> {
    let sent = Vec::from_iter((0..3 * CLIENTS).map(|client| cluster.send(client % nodes, &command(client))));
    sent.iter().map(|pending| cluster.await_reply(pending).unwrap()).collect()
}

fn total(cluster: &mut Cluster, nodes: usize, counter: &str) -> u64 {
    (0..nodes).map(|node| coordinator_counter(cluster, node, counter)).sum()
}

#[test]
fn shared_reads_and_updates_return_each_client_its_own_result() {
    for nodes in [3, 5] {
        let mut cluster = Cluster::with_nodes(nodes, 1902, &[]);
        cluster.world.advance(10 * SECOND);
        ask_through(&mut cluster, nodes, |client| format!("APPEND s{client} a{client:03}"));
        cluster.world.advance(11 * SECOND);
        let steps = [
            ("GETSET s# b#", "$4\r\na#\r\n"),
            ("GET s#", "$4\r\nb#\r\n"),
            ("RPUSH l# x y#", ":2\r\n"),
            ("LRANGE l# 1 1", "*1\r\n$4\r\ny#\r\n"),
            ("STRLEN s#", ":4\r\n"),
            ("EXPIRE s# 100", ":1\r\n"),
            ("TTL s#", ":100\r\n"),
            ("GET l#", "-WRONGTYPE"),
        ];
        for (command, expected) in steps {
            let command =
                |client: usize| command.replacen('#', &client.to_string(), 1).replace('#', &format!("{client:03}"));
            for (client, reply) in ask_through(&mut cluster, nodes, command).iter().enumerate() {
                assert!(
                    reply.starts_with(&expected.replace('#', &format!("{client:03}"))),
                    "{}: {reply}",
                    command(client)
                );
            }
        }
        let counts = ask_through(&mut cluster, nodes, |_| "INCR hot".to_owned());
        assert!((1..=counts.len()).all(|count| counts.contains(&format!(":{count}\r\n"))), "{counts:?}");
        assert!(total(&mut cluster, nodes, "shared_reads") > CLIENTS as u64);
        assert_eq!(total(&mut cluster, nodes, "shared_writes") > CLIENTS as u64, nodes == 5);
        let forwarded = total(&mut cluster, nodes, "forwarded");
        ask_through(&mut cluster, nodes, |client| format!("GET s{client}"));
        assert_eq!(total(&mut cluster, nodes, "forwarded"), forwarded, "GET asks the replicas itself");
    }
}
