//! Tests of the orderings `global` and `slot`, and of the transactions in which pipelines run.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::scenarios::key_locks_cluster::{find_key, replicas_first};
use crate::sim::cluster::{Cluster, Overrides, PORT};
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;
use crate::sim::net::ip;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const INCR_SCRIPT: &str = "EVAL \"return redis.call('incr', KEYS[1])\" 1";

/// Pipelines and MSET or DEL on keys of different slots then use no transaction. Such a DEL is a plain write.
pub(crate) const BY_SLOT: Overrides = &[("ordering", "slot")];

fn found(nodes: usize, overrides: Overrides) -> Cluster {
    let mut cluster = Cluster::with_nodes(nodes, 5300, overrides);
    cluster.world.advance(3 * SECOND);
    cluster
}

pub(crate) fn statistic(cluster: &mut Cluster, node: usize, name: &str) -> usize {
    let info = cluster.ask(node, "INFO stats cluster");
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok()).unwrap()
}

/// The lines of the replies, without the lengths of strings.
fn words(replies: &str) -> String {
    Vec::from_iter(replies.lines().filter(|line| !line.starts_with('$') || *line == "$-1")).join(" ")
}

/// Asserts the replies to a pipeline, and the number of runs that it takes.
#[track_caller]
fn check(cluster: &mut Cluster, node: usize, pipeline: &str, replies: &str, runs: usize) {
    let before = statistic(cluster, node, "pipeline_runs");
    assert_eq!(words(&cluster.ask(node, &pipeline.replace("; ", "\n"))), replies, "{pipeline}");
    assert_eq!(statistic(cluster, node, "pipeline_runs") - before, runs, "{pipeline}");
}

#[test]
fn mixed_pipeline_is_one_transaction() {
    let pipeline = format!(
        "SET a 1; PING; MULTI; INCR a; SADD s x; EXEC; {INCR_SCRIPT} a; SET b 1 PX 0; PUBLISH c x; MULTI; GET a; EXEC; DEL a s b"
    );
    let replies =
        "+OK +PONG +OK +QUEUED +QUEUED *2 :2 :1 :3 -ERR invalid expire time in 'set' command :0 +OK +QUEUED *1 3 :2";
    for nodes in [3, 5] {
        let mut cluster = found(nodes, &[]);
        for node in 0..nodes {
            check(&mut cluster, node, &pipeline, replies, 1);
            let calls = cluster.ask(node, "INFO commandstats");
            assert!(calls.contains("cmdstat_exec:calls=2,") && calls.contains("cmdstat_sadd:calls=1,"), "{calls}");
        }
    }
}

#[test]
fn ordering_and_levels_decide_what_is_a_transaction() {
    let mut cluster = found(3, &[]);
    for (pipeline, replies, runs) in [
        ("SET a 1; INCR a; GET a; GETDEL a", "+OK :2 2 2", 0),
        ("DEL a", ":0", 1),
        ("MSET a 1 b 2", "+OK", 1),
        ("GET a; GET b", "1 2", 1),
        ("CONSISTENCY ORDERING SLOT; SET a 1; INCR b; MSET a 1 b 2; MGET a b", "+OK +OK :3 +OK *2 1 2", 0),
        ("CONSISTENCY ORDERING SLOT; MSET {t}a 1 {t}b 2", "+OK +OK", 1),
        ("CONSISTENCY ORDERING SLOT; SET {t}a 1; SET {t}b 2", "+OK +OK +OK", 1),
        ("CONSISTENCY ORDERING SLOT; CONSISTENCY ORDERING; RESET; CONSISTENCY ORDERING", "+OK slot +RESET global", 0),
        ("CONSISTENCY ORDERING KEY; SET {t}a 3; SET {t}b 4; INCR {t}a; MGET {t}a {t}b", "+OK +OK +OK :4 *2 4 4", 0),
        ("CONSISTENCY ORDERING KEY; MSET {t}a 1 {t}b 2; GET {t}b; CONSISTENCY ORDERING", "+OK +OK 2 key", 0),
        ("CONSISTENCY WRITE LOCAL_QUORUM; SET a 1; SET b 2; MSET a 1 b 2", "+OK +OK +OK +OK", 0),
        ("CONSISTENCY NEXT WRITE ONE; MSET c 1 d 2; MSET e 1 f 2", "+OK +OK +OK", 1),
        ("GET a; GET b; SELECT 1; GET a; GET b", "1 2 +OK $-1 $-1", 2),
        ("WATCH a; SET a 1; MULTI; INCR b; EXEC; GET b", "+OK +OK +OK +QUEUED *-1 2", 0),
        ("SET a 1; BLPOP empty 0.01; SET b 2", "+OK *-1 +OK", 0),
        ("CONFIG SET exactly-once-updates yes; INCR a; INCR a", "+OK :2 :3", 1),
        ("SET a 1 EX 100", "+OK", 0),
        ("SET a 1 NX", "$-1", 1),
        ("GETDEL a", "1", 1),
        ("UNLINK a", ":0", 1),
    ] {
        check(&mut cluster, 0, pipeline, replies, runs);
    }
}

#[test]
fn delete_whose_locks_take_several_messages_is_atomic() {
    let absent = Vec::from_iter((0..33_000).map(|key| key.to_string())).join(" ");
    for nodes in [3, 5] {
        let mut cluster = found(nodes, &[]);
        cluster.expect_ok(0, "MSET first 1 last 1");
        let pending = cluster.send_long(1, &format!("DEL first {absent} last"));
        while !pending.is_finished() {
            let count = cluster.ask(2, "EXISTS first last");
            assert!(count == ":2\r\n" || count == ":0\r\n", "{count}");
        }
        assert_eq!(cluster.await_reply(&pending).as_deref(), Some(":2\r\n"));
    }
}

#[test]
fn long_command_is_a_transaction_or_runs_in_parts() {
    let mut cluster = found(3, &[]);
    cluster.expect_ok(0, "SET a 1");
    let pending = cluster.send_long(0, &format!("DEL{}", " a".repeat(250_001)));
    assert_eq!(cluster.await_reply(&pending).unwrap(), ":1\r\n");
    assert_eq!(statistic(&mut cluster, 0, "commands_in_parts"), 1);
    assert_eq!(statistic(&mut cluster, 0, "total_error_replies"), 0);
    cluster.expect_ok(0, "SET a 1");
    let keys = " a".repeat(17_000);
    check(&mut cluster, 0, &format!("EXISTS{keys}"), ":17000", 1);
    check(&mut cluster, 0, &format!("MGET{keys}"), &format!("*17000{}", " 1".repeat(17_000)), 1);
}

#[test]
fn commands_on_more_values_than_a_transaction_holds_are_atomic_if_they_read_none() {
    const KEYS: usize = 70;
    let mut cluster = found(3, &[]);
    let value = "x".repeat(1_000_000);
    let ask = |cluster: &mut Cluster, command: String| {
        let pending = cluster.send_long(1, &command);
        cluster.await_reply(&pending).unwrap()
    };
    (0..KEYS).for_each(|key| assert_eq!(ask(&mut cluster, format!("SET page{key} {value}")), "+OK\r\n"));
    let keys = String::from_iter((0..KEYS).map(|key| format!(" page{key}")));
    for command in ["EXISTS", "UNLINK"] {
        assert_eq!(ask(&mut cluster, format!("{command}{keys}")), format!(":{KEYS}\r\n"));
    }
    assert_eq!(statistic(&mut cluster, 1, "commands_in_parts"), 0);
    assert_eq!(cluster.ask(2, "DBSIZE"), ":0\r\n");
}

#[test]
fn pipelined_reads_at_all_share_their_timeouts() {
    let mut cluster = found(3, &[]);
    cluster.isolate(2);
    let begun = cluster.world.elapsed();
    let replies = cluster.ask(0, &format!("CONSISTENCY READ ALL{}", "\nGET a\nGET b".repeat(5)));
    assert_eq!(replies.lines().filter(|line| line.starts_with('-')).count(), 10, "{replies}");
    assert!(cluster.world.elapsed() - begun < 5 * SECOND);
}

#[test]
fn later_write_of_a_pipeline_is_never_seen_without_the_earlier() {
    for nodes in [3, 5] {
        let mut cluster = found(nodes, &[]);
        cluster.inject(Fault::Delay(0, 2, 50));
        for key in 0..12 {
            let pending = cluster.send(0, &format!("HSET data{key} f v\nHSET ready{key} f v"));
            while !pending.is_finished() && cluster.ask(1, &format!("HLEN ready{key}")) == ":0\r\n" {}
            assert_eq!(cluster.ask(1, &format!("HLEN data{key}")), ":1\r\n", "{key}");
        }
    }
}

#[test]
fn concurrent_msets_do_not_mix_and_one_delete_counts_the_key() {
    for nodes in [3, 5] {
        let mut cluster = found(nodes, &[]);
        for _ in 0..10 {
            let writes = [0, 1, 2].map(|node| cluster.send(node, &format!("MSET a {node} b {node} c {node}")));
            for pending in &writes {
                let values = words(&cluster.ask(0, "MGET a b c"));
                let values = Vec::from_iter(values.split(' '));
                assert!(values[0] == "*3" && values[1..] == [values[1]; 3], "{values:?}");
                assert_eq!(cluster.await_reply(pending).as_deref(), Some("+OK\r\n"));
            }
            let deletes = [0, 1, 2].map(|node| cluster.send(node, "DEL a"));
            let mut counts = deletes.map(|pending| cluster.await_reply(&pending).unwrap());
            counts.sort();
            assert_eq!(words(&counts.concat()), ":0 :0 :1");
            assert_eq!(cluster.ask(0, "DEL a b c"), ":2\r\n");
        }
    }
}

#[test]
fn command_beyond_a_limit_fails_no_other() {
    let mut cluster = found(3, &[("max-pair-bytes", "1KB")]);
    let replies = cluster.ask(0, "INCR a\nSETRANGE b 2000 x\nINCR a\nMULTI\nINCR a\nSETRANGE b 2000 x\nEXEC\nINCR a");
    let codes = Vec::from_iter(replies.lines().filter_map(|line| line.split(' ').next())).join(" ");
    assert_eq!(codes, ":1 -ERR :2 +OK +QUEUED +QUEUED *2 -ERR -ERR :3");
    assert!(statistic(&mut cluster, 0, "pipeline_splits") > 0);
    assert_eq!(statistic(&mut cluster, 0, "total_error_replies"), 3);
}

#[test]
fn unavailable_key_fails_no_other_command_and_costs_few_timeouts() {
    for is_killed in [true, false] {
        let mut cluster = found(5, &[]);
        let [_, second, third, outside, _] = replicas_first(&mut cluster, "lost");
        let tag = find_key(&mut cluster, |replicas| !(replicas.contains(&second) && replicas.contains(&third)));
        for node in [second, third] {
            if is_killed { cluster.inject(Fault::Die(node, CrashKind::Kill)) } else { cluster.isolate(node) }
        }
        cluster.world.advance(SECOND);
        let begun = cluster.world.elapsed();
        let replies = cluster.ask(outside, &format!("INCR {tag}\nSET lost v\n").repeat(20));
        assert!(cluster.world.elapsed() - begun < 8 * SECOND);
        for (count, pair) in (1..).zip(Vec::from_iter(replies.lines()).chunks(2)) {
            assert!(pair[0] == format!(":{count}") && pair[1].starts_with('-'), "{replies}");
        }
        assert!(cluster.ask(outside, &format!("MSET {tag} 0 lost v")).starts_with('-'));
        assert_eq!(cluster.get(outside, &tag).as_deref(), Some("20"));
    }
}

#[test]
fn exactly_once_update_is_answered_when_its_leader_dies() {
    for delay_ms in [15, 35, 55] {
        let mut cluster = found(5, &[("exactly-once-updates", "yes")]);
        let [leader, others @ ..] = replicas_first(&mut cluster, "n");
        assert_eq!(cluster.ask(others[2], "INCR n"), ":1\r\n");
        others.into_iter().for_each(|other| cluster.inject(Fault::Delay(leader, other, 10)));
        let pending = cluster.send(others[2], "INCR n");
        cluster.world.advance(MS * delay_ms);
        cluster.inject(Fault::Die(leader, CrashKind::Kill));
        assert_eq!(cluster.await_reply(&pending).as_deref(), Some(":2\r\n"), "after {delay_ms} ms");
        assert_eq!(cluster.get(others[2], "n").as_deref(), Some("2"));
    }
}

#[test]
fn pipelined_multi_is_answered_together_with_its_exec() {
    let mut cluster = found(3, &[]);
    [1, 2].into_iter().for_each(|other| cluster.inject(Fault::Delay(0, other, 50)));
    cluster.world.add_host("reader", |host| async move {
        let mut stream = host.boot.env.net.connect(SocketAddr::new(ip(node_name(0)), PORT)).await.unwrap();
        stream.write_all(b"MULTI\r\nINCR a\r\nINCR b\r\nEXEC\r\n").await.unwrap();
        stream.read_u8().await.unwrap();
        host.log("first byte");
    });
    cluster.world.advance(90 * MS);
    assert_eq!(cluster.world.events.count("reader", "first byte"), 0);
    cluster.world.advance_until(5 * SECOND, |events| events.count("reader", "first byte") == 1);
}
