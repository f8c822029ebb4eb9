//! Tests that commands on large lists cost in proportion to what they do, on one node and on three.

use crate::everywhere::connected_cluster;
use crate::server::{Connection, Server};

const JOB_BYTES: usize = 400;

fn job(number: usize) -> String {
    format!("{number:0JOB_BYTES$}")
}

fn push(client: &mut Connection, key: &str, elements: impl Iterator<Item = String>) {
    for some in elements.collect::<Vec<_>>().chunks(500) {
        let words = [b"RPUSH", key.as_bytes()].into_iter().chain(some.iter().map(String::as_bytes));
        assert!(client.call(&words.collect::<Vec<_>>()).starts_with(b":"));
    }
}

fn info(node: &Server, field: &str) -> usize {
    let info = node.connect().line("INFO everything");
    info.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')?.parse().ok()).expect("INFO has it")
}

/// Returns the most bytes that `work` adds to the WAL of any node.
pub(crate) fn logged(nodes: &[Server], work: impl FnOnce()) -> usize {
    let bytes = || nodes.iter().map(|node| info(node, "master_repl_offset")).collect::<Vec<_>>();
    let before = bytes();
    work();
    bytes().iter().zip(before).map(|(after, before)| after - before).max().unwrap_or_default()
}

fn assert_writes_are_small(nodes: &[Server]) {
    let mut client = nodes[0].connect();
    // A replica that lags would log an earlier write during a measurement.
    client.check(&[("CONSISTENCY WRITE ALL", "+OK\r\n")]);
    for length in [0, 1, 2, 10, 1000] {
        let key = format!("queue{length}");
        push(&mut client, &key, (0..length).map(job));
        let bytes = logged(nodes, || {
            for number in 0..50 {
                assert_eq!(client.number(&format!("LPUSH {key} {}", job(number))), length as i64 + 1);
                assert!(client.line(&format!("RPOP {key}")).starts_with("$400"));
            }
        });
        assert!(bytes / 50 < 1000, "{} bytes per job in a queue of {length}", bytes / 50);
    }
    push(&mut client, "jobs", (0..2000).map(job));
    let bytes = logged(nodes, || {
        client.check(&[
            (&format!("LREM jobs -1 {}", job(1990)), ":1\r\n"),
            (&format!("LREM jobs 0 {}", job(1000)), ":1\r\n"),
            (&format!("LINSERT jobs AFTER {} new", job(500)), ":1999\r\n"),
            ("LPOS jobs new RANK -1", ":501\r\n"),
            ("LREM jobs 0 absent", ":0\r\n"),
            ("LINSERT jobs BEFORE absent new", ":-1\r\n"),
            ("LTRIM jobs 1 -2", "+OK\r\n"),
        ]);
    });
    assert!(bytes < 3000, "{bytes} bytes");
}

#[test]
fn one_node_writes_little_more_than_the_changed_elements() {
    assert_writes_are_small(&[Server::start()]);
}

#[test]
fn three_nodes_write_little_more_than_the_changed_elements() {
    let nodes = connected_cluster(&[]);
    assert_writes_are_small(&nodes);

    // The replicas apply the later changes to the chunks of the new hash.
    let mut client = nodes[1].connect();
    client.check(&[("CONSISTENCY WRITE ALL", "+OK\r\n"), ("MULTI", "+OK\r\n")]);
    (0..600)
        .for_each(|number| assert_eq!(client.line(&format!("HSET hash field{number} value{number}")), "+QUEUED\r\n"));
    assert_eq!(client.line("EXEC"), format!("*600\r\n{}", ":1\r\n".repeat(600)));
    for node in &nodes {
        node.connect().check(&[
            ("CONSISTENCY READ ONE", "+OK\r\n"),
            ("HLEN hash", ":600\r\n"),
            ("HMGET hash field0 field599", "*2\r\n$6\r\nvalue0\r\n$8\r\nvalue599\r\n"),
        ]);
    }
}

#[test]
fn list_above_the_read_limit_is_searched() {
    let server = Server::with(&["--durability", "none"]);
    let mut client = server.connect();
    let element = |number: usize| if number % 1000 == 999 { format!("mark{number}") } else { "x".repeat(16 << 10) };
    push(&mut client, "l", (0..4400).map(element));
    client.check(&[
        ("LPOS l absent", "$-1\r\n"),
        ("LPOS l mark999 RANK -1", ":999\r\n"),
        ("LPOS l mark3999 MAXLEN 3999", "$-1\r\n"),
        ("LINSERT l BEFORE mark3999 new", ":4401\r\n"),
        // The earlier search has examined these chunks.
        ("LSET l 3000 absent", "+OK\r\n"),
        ("LPOS l absent", ":3000\r\n"),
        ("MULTI", "+OK\r\n"),
        ("LSET l 4000 twice", "+QUEUED\r\n"),
        ("LSET l 2000 twice", "+QUEUED\r\n"),
        ("LREM l 0 twice", "+QUEUED\r\n"),
        ("EXEC", "*3\r\n+OK\r\n+OK\r\n:2\r\n"),
        ("LREM l 0 new", ":1\r\n"),
        ("LLEN l", ":4398\r\n"),
    ]);
}

#[test]
fn search_of_a_few_large_elements_in_memory_ends() {
    let server = Server::start();
    let mut client = server.connect();
    for _ in 0..4 {
        push(&mut client, "l", std::iter::once("x".repeat(2 << 20)));
    }
    client.check(&[("LPOS l absent", "$-1\r\n"), ("LREM l 0 missing", ":0\r\n"), ("LINSERT l AFTER no x", ":-1\r\n")]);
}

#[test]
fn trim_to_a_small_part_does_not_delete_chunk_by_chunk() {
    let server = [Server::with(&["--collection-inline-max", "256"])];
    let mut client = server[0].connect();
    push(&mut client, "l", (0..17_000).map(|number| format!("{number:040}")));
    let bytes = logged(&server, || client.check(&[("LTRIM l 5000 5099", "+OK\r\n"), ("LLEN l", ":100\r\n")]));
    assert!(bytes < 20_000, "{bytes} bytes");
    assert_eq!(client.line("LINDEX l 0"), format!("$40\r\n{:040}\r\n", 5000));
    assert_eq!(client.line("LINDEX l -1"), format!("$40\r\n{:040}\r\n", 5099));
}
