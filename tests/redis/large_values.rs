//! Tests that values of 16 MB work with the default settings, on every path through a cluster.

use std::time::Duration;

use rustix::process::Signal;

use crate::bootstrap::{all_are_connected, start_cluster, wait_at_most, wait_until};
use crate::command_line::annulus;
use crate::server::{Connection, Server, bulks};

const BYTES: usize = 16 << 20;
const OK: &str = "+OK\r\n";
/// Unoptimised nodes on a busy machine need more than the default.
const FLAGS: &[&str] = &["--request-timeout", "5s"];

fn value(seed: u8) -> Vec<u8> {
    value_of(seed, BYTES)
}

/// Returns a value in which a misplaced part would be noticed.
pub(crate) fn value_of(seed: u8, bytes: usize) -> Vec<u8> {
    let period: Vec<u8> = (0..65_521_u32).map(|index| (index.wrapping_mul(2_654_435_761) >> 24) as u8 ^ seed).collect();
    let mut value = period.repeat(bytes / period.len() + 1);
    value.truncate(bytes);
    value
}

#[track_caller]
pub(crate) fn expect(client: &mut Connection, words: &[&[u8]], expected: &str) {
    let reply = client.call(words);
    assert_eq!(String::from_utf8_lossy(&reply[..reply.len().min(200)]), expected);
}

fn is_bulk(reply: &[u8], value: &[u8]) -> bool {
    reply.strip_prefix(format!("${}\r\n", value.len()).as_bytes()).and_then(|rest| rest.strip_suffix(b"\r\n"))
        == Some(value)
}

#[track_caller]
pub(crate) fn expect_value(client: &mut Connection, words: &[&[u8]], value: &[u8]) {
    let reply = client.call(words);
    assert!(is_bulk(&reply, value), "{}", reply[..reply.len().min(200)].escape_ascii());
}

fn cluster(flags: &[&str]) -> Vec<Server> {
    let nodes = start_cluster(&[FLAGS, flags].concat());
    wait_until("that all are connected", || all_are_connected(&nodes));
    for node in &nodes {
        wait_until("that it knows its peers' releases", || {
            node.connect().line("SETRANGE {a} 2000000 x").starts_with(':')
        });
    }
    nodes[0].connect().check(&[("DEL {a}", ":1\r\n")]);
    nodes
}

/// Waits until the node itself stores `value`. A read at ONE repairs nothing.
fn wait_for_replica(node: &Server, words: &[&[u8]], value: &[u8]) {
    wait_at_most(Duration::from_secs(120), "that the replica has the value", || {
        let mut client = node.connect();
        client.check(&[("CONSISTENCY READ ONE", OK)]);
        is_bulk(&client.call(words), value)
    });
}

#[test]
fn commands_accept_16_mb_through_any_node() {
    let nodes = cluster(&[]);
    let mut clients: Vec<Connection> = nodes.iter().map(Server::connect).collect();
    let (one, two) = (value(1), value(2));
    expect(&mut clients[0], &[b"SET", b"pages:index", &one], OK);
    expect_value(&mut clients[1], &[b"GET", b"pages:index"], &one);
    // At least one of two nodes is not the leader, and forwards both the command and its reply.
    expect_value(&mut clients[1], &[b"GETSET", b"pages:index", &two], &one);
    expect_value(&mut clients[2], &[b"GETSET", b"pages:index", &one[1..]], &two);
    clients[0].check(&[
        ("APPEND pages:index x", ":16777216\r\n"),
        ("SETRANGE pages:index 16842752 x", ":16842753\r\n"),
        ("DEL pages:index", ":1\r\n"),
    ]);
    // On a busy machine a transaction with such values can exceed its timeout. All of these may be repeated.
    let succeeds = |what, attempt: &dyn Fn() -> bool| wait_at_most(Duration::from_secs(120), what, attempt);
    succeeds("EXEC", &|| {
        let mut client = nodes[0].connect();
        client.check(&[("MULTI", OK), ("SET small 1", "+QUEUED\r\n")]);
        expect(&mut client, &[b"SET", b"a", &one], "+QUEUED\r\n");
        client.line("EXEC") == "*2\r\n+OK\r\n+OK\r\n"
    });
    let script = b"local old = redis.call('GET', KEYS[1]) redis.call('SET', KEYS[2], ARGV[1]) return old";
    succeeds("EVAL", &|| is_bulk(&nodes[1].connect().call(&[b"EVAL", script, b"2", b"a", b"c", &two]), &one));
    expect_value(&mut clients[0], &[b"GET", b"c"], &two);
    assert!(clients[1].call(&[b"VSET", b"c", b"", &one]).ends_with(b":2\r\n"));
    assert!(clients[2].call(&[b"VGET", b"c"]).len() > 2 * BYTES);
    clients[0].check(&[("DEL c", ":1\r\n")]);
    expect(&mut clients[2], &[b"RPUSH", b"list", &two], ":1\r\n");
    backup_and_export_keep(&nodes[0], &one, &two);
}

fn backup_and_export_keep(node: &Server, string: &[u8], element: &[u8]) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let [backups, dump] = ["backups", "dump.rdb"].map(|name| directory.path().join(name).display().to_string());
    let (restored, imported) = (Server::start(), Server::start());
    let [source, restored_at, imported_at] = [node, &restored, &imported].map(|it| format!("127.0.0.1:{}", it.port()));
    for arguments in [
        &["backup", "--at", &source, "--to", &backups][..],
        &["restore", "--from", &backups, "--at", &restored_at],
        &["export", &dump, "--at", &source],
        &["import", &dump, "--at", &imported_at],
    ] {
        let (code, text) = annulus(arguments);
        assert_eq!(code, Some(0), "{arguments:?}: {text}");
    }
    for target in [restored, imported] {
        expect_value(&mut target.connect(), &[b"GET", b"a"], string);
        expect_value(&mut target.connect(), &[b"LPOP", b"list"], element);
    }
}

#[test]
fn nodes_with_little_memory_receive_large_values() {
    let small = [FLAGS, &["--memtable-bytes", "4MB"]].concat();
    let mut nodes = cluster(&[]);
    let (one, two) = (value(1), value(2));
    nodes[2].signal(Signal::KILL);
    nodes[2].wait_until_it_ends();
    let mut client = nodes[0].connect();
    expect(&mut client, &[b"SET", b"string", &one], OK);
    expect(&mut client, &[b"HSET", b"hash", b"field", &two], ":1\r\n");
    expect(&mut client, &[b"RPUSH", b"list", &one[..3 << 20]], ":1\r\n");
    nodes[2].start_again(&small);
    assert_eq!(bulks(&nodes[2].connect().line("CONFIG GET max-pair-bytes")), ["max-pair-bytes", "1MB"]);
    let has_all = |node: &Server| {
        wait_for_replica(node, &[b"GET", b"string"], &one);
        wait_for_replica(node, &[b"HGET", b"hash", b"field"], &two);
        wait_for_replica(node, &[b"LINDEX", b"list", b"0"], &one[..3 << 20]);
    };
    has_all(&nodes[2]);
    // The new node gets every partition by rebalancing, which compares replicas as anti-entropy does.
    let seed = format!("127.0.0.1:{}", nodes[0].peer_port());
    let mut joined = Server::begin(&[&small[..], &["--join", &seed]].concat());
    joined.wait_until_it_answers();
    client.check(&[("RING REPLICAS 4", OK)]);
    wait_at_most(Duration::from_secs(120), "that it has all keys", || {
        joined.connect().line("INFO keyspace").contains("db0:keys=3,")
    });
    has_all(&joined);
}

#[test]
fn a_single_node_uploads_a_string_above_4_mb() {
    let (node, value) = (Server::with(&[]), value_of(1, (4 << 20) + 1));
    let mut client = node.connect();
    let has_uploaded = |client: &mut Connection, bytes: usize| {
        assert!(client.line("INFO everything").contains(&format!("uploaded_bytes:{bytes}\r\n")));
    };
    expect(&mut client, &[b"SET", b"a", &value[1..]], OK);
    expect(&mut client, &[b"HSET", b"b", b"field", &value], ":1\r\n");
    has_uploaded(&mut client, 0);
    expect(&mut client, &[b"SET", b"a", &value], OK);
    has_uploaded(&mut client, value.len());
    expect_value(&mut client, &[b"GET", b"a"], &value);
}

#[test]
fn a_string_above_4_mb_remains_as_a_sibling() {
    let (single, nodes) = (Server::with(&[]), cluster(&[]));
    let value = value_of(1, (4 << 20) + 1);
    for server in [&single, &nodes[0]] {
        let mut client = server.connect();
        expect(&mut client, &[b"SET", b"a", &value], OK);
        assert!(client.call(&[b"VSET", b"a", b"", b"small"]).ends_with(b":2\r\n"));
        client.check(&[("APPEND a er", ":7\r\n"), ("EXPIRE a 1000", ":1\r\n")]);
        assert!(client.call(&[b"VGET", b"a"]).ends_with(&[&value[..], b"\r\n"].concat()));
    }
}

#[test]
fn forwarded_script_takes_more_arguments_than_a_multi() {
    let nodes = cluster(&["--query-buffer-max", "64MB", "--connection-buffers-max", "128MB"]);
    let argument = &value(1)[..12 << 20];
    let script = b"return redis.call('incrby','total',#ARGV)";
    for (index, node) in nodes.iter().enumerate() {
        let total = format!(":{}\r\n", 3 * (index + 1));
        expect(&mut node.connect(), &[b"EVAL", script, b"0", argument, argument, argument], &total);
    }
}

#[test]
fn only_the_values_that_a_transaction_reads_count_towards_its_limit() {
    let nodes = cluster(&[]);
    let mut client = nodes[0].connect();
    let keys = Vec::from_iter((0..6).map(|key| format!("{{t}}{key}")));
    let large = value(1);
    keys.iter().for_each(|key| expect(&mut client, &[b"MSET", key.as_bytes(), &large], OK));
    let refused = "-ERR the keys are too large to process atomically\r\n";
    let read = "for i = 1, 6 do redis.call('getrange', KEYS[i], 0, 0) end return redis.call('incr', 'n')";
    let command =
        Vec::from_iter(["EVAL", read, "6"].into_iter().chain(keys.iter().map(String::as_str)).map(str::as_bytes));
    expect(&mut client, &command, refused);
    client.check(&[("EXISTS n", ":0\r\n"), (&format!("MSETNX {} x", keys.join(" x ")), ":0\r\n"), ("MULTI", OK)]);
    keys.iter().for_each(|key| client.check(&[(&format!("EXPIRE {key} 1000"), "+QUEUED\r\n")]));
    client.check(&[("EXEC", &format!("*6\r\n{}", ":1\r\n".repeat(6))), ("PERSIST {t}0", ":1\r\n")]);
    assert!(client.call(&[b"GET", b"{t}5"]).len() > large.len());
    client.check(&[("MULTI", OK), ("INCR n", "+QUEUED\r\n"), (&format!("DEL {}", keys.join(" ")), "+QUEUED\r\n")]);
    client.check(&[("EXEC", "*2\r\n:1\r\n:6\r\n"), ("EXISTS {t}0", ":0\r\n")]);
}
