//! Tests of commands whose large result is built in chunks: copies, set operations and range deletes.

use std::ops::Range;

use rustix::process::Signal;

use crate::bootstrap::{all_are_connected, start_cluster_of, wait_until};
use crate::large_lists::logged;
use crate::server::{Connection, Server, bulks};

/// With [`name`]'s size, this many elements take two steps of a build.
const COUNT: usize = 6000;
/// This many elements of 1 MB exceed what a command may keep in memory.
const HUGE_COUNT: usize = 90;

fn name(number: usize) -> String {
    format!("{number:0>400}")
}

fn fill(client: &mut Connection, command: &str, numbers: Range<usize>, element: impl Fn(usize) -> String) {
    for part in Vec::from_iter(numbers).chunks(1000) {
        client.number(&format!("{command} {}", Vec::from_iter(part.iter().map(|it| element(*it))).join(" ")));
    }
}

fn exec(client: &mut Connection, lines: &[&str]) -> String {
    client.check(&[("MULTI", "+OK\r\n")]);
    lines.iter().for_each(|line| client.check(&[(line, "+QUEUED\r\n")]));
    client.line("EXEC")
}

fn sorted_bulks(client: &mut Connection, line: &str) -> Vec<String> {
    let mut all = bulks(&client.line(line));
    all.sort_unstable();
    all
}

/// Checks the tree of a sorted set against members with their scores, and a sample of its buckets against the tree.
#[track_caller]
fn check_sorted_set(client: &mut Connection, key: &str, expected: &[String]) {
    assert!(bulks(&client.line(&format!("ZRANGE {key} 0 -1 WITHSCORES"))) == expected, "{key}");
    for (rank, pair) in expected.chunks(2).enumerate().step_by(211) {
        assert_eq!(client.number(&format!("ZRANK {key} {}", pair[0])), rank as i64);
    }
}

fn check_set_operations(client: &mut Connection) {
    fill(client, "SADD one", 0..COUNT, name);
    fill(client, "SADD other", COUNT / 2..COUNT * 3 / 2, name);
    fill(client, "ZADD scored", COUNT / 3..COUNT, |number| format!("{}.1 {}", number % 977, name(number)));
    client.check(&[(&format!("SADD few extra {}", name(COUNT / 2)), ":2\r\n"), ("SET text x", "+OK\r\n")]);
    for (command, keys) in [("SUNION", "one few other absent"), ("SINTER", "one other"), ("SDIFF", "one few other")] {
        let expected = sorted_bulks(client, &format!("{command} {keys}"));
        assert_eq!(client.number(&format!("{command}STORE result {keys}")), expected.len() as i64);
        assert!(sorted_bulks(client, "SMEMBERS result") == expected, "{command}");
        assert_eq!(client.number(&format!("SISMEMBER result {}", expected[7])), 1);
    }
    for (command, rest) in [
        ("ZUNION", "4 one few scored other WEIGHTS 0.1 -inf 0.3 0.7"),
        ("ZINTER", "3 one scored other WEIGHTS 5 1 900 AGGREGATE MIN"),
        ("ZDIFF", "2 scored other"),
    ] {
        let expected = bulks(&client.line(&format!("{command} {rest} WITHSCORES")));
        assert_eq!(client.number(&format!("{command}STORE result {rest}")), expected.len() as i64 / 2);
        check_sorted_set(client, "result", &expected);
    }
    let expected = bulks(&client.line("ZRANGE scored (100.1 +inf BYSCORE LIMIT 3 3000 WITHSCORES"));
    client.check(&[("ZRANGESTORE result scored (100.1 +inf BYSCORE LIMIT 3 3000", ":3000\r\n")]);
    check_sorted_set(client, "result", &expected);
    assert!(client.line("SUNIONSTORE result one text other").starts_with("-WRONGTYPE"));
    client.check(&[
        ("ZCARD result", ":3000\r\n"),
        ("SDIFFSTORE result one one", ":0\r\n"),
        ("EXISTS result", ":0\r\n"),
    ]);
    client.check(&[("SDIFFSTORE one one other", &format!(":{}\r\n", COUNT / 2))]);

    let mut expected = bulks(&client.line("ZRANGE scored 0 -1 WITHSCORES"));
    expected.drain(2 * 500..2 * 2500);
    client.check(&[("EXPIRE scored 9999", ":1\r\n"), ("ZREMRANGEBYRANK scored 500 2499", ":2000\r\n")]);
    check_sorted_set(client, "scored", &expected);
    assert!(client.number("TTL scored") > 9000);
    client.check(&[("ZREMRANGEBYRANK scored 1 -21", ":1979\r\n"), ("ZCARD scored", ":21\r\n")]);
}

fn check_copies(client: &mut Connection) {
    fill(client, "HSET new", 0..COUNT, |number| format!("{number} {}", name(number)));
    client.check(&[
        ("HEXPIRE new 5000 FIELDS 1 7", "*1\r\n:1\r\n"),
        ("EXPIRE new 9999", ":1\r\n"),
        ("SET live x", "+OK\r\n"),
    ]);
    client.check(&[("RENAMENX new live", ":0\r\n"), ("COPY new live", ":0\r\n"), ("RENAME new new", "+OK\r\n")]);
    let swap = ["HDEL new 1", "DEL live", "RENAME new live", "HSET live 2 changed", "COPY live copy", "HMGET copy 1 2"];
    assert_eq!(exec(client, &swap), "*6\r\n:1\r\n:1\r\n+OK\r\n:0\r\n:1\r\n*2\r\n$-1\r\n$7\r\nchanged\r\n");
    assert!(sorted_bulks(client, "HGETALL copy") == sorted_bulks(client, "HGETALL live"));
    assert!(client.number("TTL copy") > 9000 && client.line("HTTL copy FIELDS 1 7").len() == "*1\r\n:5000\r\n".len());
    let script = b"redis.call('RENAME', 'copy', 'undeclared') return redis.call('HGET', 'undeclared', 2)";
    assert_eq!(client.call(&[b"EVAL", script, b"0"]), b"$7\r\nchanged\r\n");
    // The flush leaves no stored key, but must leave the chunks that were written for the other database.
    assert_eq!(exec(client, &["MOVE undeclared 1", "FLUSHDB"]), "*2\r\n:1\r\n+OK\r\n");
    client.check(&[("DBSIZE", ":0\r\n"), ("SELECT 1", "+OK\r\n")]);
    assert_eq!(sorted_bulks(client, "HKEYS undeclared").len(), COUNT - 1);
    client.check(&[("SELECT 0", "+OK\r\n")]);
}

fn huge_member(number: usize) -> Vec<u8> {
    let mut member = vec![b'x'; 1 << 20];
    member[..8].copy_from_slice(format!("{number:08}").as_bytes());
    member
}

fn check_huge(client: &mut Connection) {
    for number in 0..HUGE_COUNT {
        assert_eq!(client.call(&[b"ZADD", b"huge", number.to_string().as_bytes(), &huge_member(number)]), b":1\r\n");
    }
    client.check(&[("RENAME huge events", "+OK\r\n"), ("ZREMRANGEBYSCORE events 0 (85", ":85\r\n")]);
}

fn check_after_restart(client: &mut Connection) {
    client.check(&[("EXISTS huge", ":0\r\n"), ("ZCARD events", ":5\r\n")]);
    assert_eq!(client.call(&[b"ZRANK", b"events", &huge_member(87)]), b":2\r\n");
    assert_eq!(client.call(&[b"ZRANK", b"events", &huge_member(84)]), b"$-1\r\n");
}

#[test]
fn results_on_one_node_equal_those_in_memory() {
    let mut server = Server::with(&["--memtable-bytes", "8mb"]);
    let mut client = server.connect();
    check_set_operations(&mut client);
    check_copies(&mut client);
    check_huge(&mut client);
    server.signal(Signal::KILL);
    server.wait_until_it_ends();
    server.start_again(&[]);
    check_after_restart(&mut server.connect());
}

#[test]
fn results_on_five_nodes_equal_those_in_memory() {
    let nodes = start_cluster_of(5, &["--request-timeout", "5s"]);
    wait_until("the cluster's start", || all_are_connected(&nodes));
    check_set_operations(&mut nodes[1].connect());
    check_copies(&mut nodes[2].connect());
    check_huge(&mut nodes[3].connect());
    check_after_restart(&mut nodes[4].connect());
}

#[test]
fn a_small_range_delete_does_not_copy_the_sorted_set() {
    let cluster = start_cluster_of(3, &["--request-timeout", "5s"]);
    wait_until("the cluster's start", || all_are_connected(&cluster));
    for nodes in [&cluster[..], &[Server::start()]] {
        let mut client = nodes[0].connect();
        client.check(&[("CONSISTENCY WRITE ALL", "+OK\r\n")]);
        fill(&mut client, "ZADD events", 0..100_000, |number| format!("{number} {number:036}"));
        let bytes = logged(nodes, || {
            client.check(&[("ZREMRANGEBYSCORE events 0 4499", ":4500\r\n"), ("ZREM events absent", ":0\r\n")]);
        });
        assert!(bytes < 4 << 20, "{bytes} bytes on {} nodes", nodes.len());
    }
}
