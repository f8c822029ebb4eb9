//! Tests of MOVE, conditional writes, key counts and WATCH that run on one node and then through every node of three.

use std::time::{Duration, Instant};

use crate::bootstrap::{all_are_connected, start_cluster, wait_until};
use crate::server::{Connection, Server, bulks};

const OK: &str = "+OK\r\n";
const QUEUED: &str = "+QUEUED\r\n";
const NIL: &str = "$-1\r\n";
const WRONG_TYPE: &str = "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n";

/// Starts three nodes and waits until they are connected.
pub(crate) fn connected_cluster(flags: &[&str]) -> Vec<Server> {
    let nodes = start_cluster(flags);
    wait_until("that all are connected", || all_are_connected(&nodes));
    nodes
}

/// Runs every case through each node, with a second client on the next node.
fn run_cases(nodes: &[Server]) {
    let cases: [fn(&Server, &Server); 7] = [
        move_keeps_every_type_and_its_ttl,
        move_runs_in_transactions_and_scripts,
        concurrent_moves_leave_one_copy,
        set_compares_the_old_value,
        deletes_compare_the_value,
        counts_leave_out_expired_keys,
        watch_notices_only_flushes_of_its_key,
    ];
    for (node, other) in nodes.iter().zip(nodes.iter().cycle().skip(1)) {
        for case in cases {
            // This is much faster than a flush.
            for mut client in [0, 1, 2, 20].map(|database| in_database(node, database)) {
                for key in bulks(&client.line("KEYS *")) {
                    client.check(&[(&format!("DEL {key}"), ":1\r\n")]);
                }
            }
            case(node, other);
        }
    }
}

#[test]
fn on_one_node() {
    run_cases(&[Server::start()]);
}

#[test]
fn through_any_node_of_three() {
    // A flush takes long in a debug build on a busy machine.
    run_cases(&connected_cluster(&["--request-timeout", "20s"]));
}

fn in_database(node: &Server, database: u8) -> Connection {
    let mut client = node.connect();
    client.check(&[(&format!("SELECT {database}"), OK)]);
    client
}

fn move_keeps_every_type_and_its_ttl(node: &Server, other: &Server) {
    let pairs: String = (0..600).map(|number| format!(" {number} {number:0>100}")).collect();
    let values = [
        ("SET k v".to_owned(), "GET k"),
        ("XADD k 1-1 a b".to_owned(), "XRANGE k - +"),
        ("SADD k a".to_owned(), "SMEMBERS k"),
        (format!("RPUSH k{pairs}"), "LRANGE k 0 -1"),
        (format!("HSET k{pairs}"), "HMGET k 0 300 599"),
        (format!("ZADD k{pairs}"), "ZRANGE k 0 -1 WITHSCORES"),
    ];
    for (write, read) in values {
        let mut client = node.connect();
        assert!(!client.line(&write).starts_with('-'));
        client.check(&[("PEXPIREAT k 4102444800123", ":1\r\n")]);
        let value = client.line(read);
        // Within the slot, into a single-slot database, and between two of those.
        for database in [1, 17, 18] {
            client.check(&[(&format!("MOVE k {database}"), ":1\r\n"), ("EXISTS k", ":0\r\n")]);
            client.check(&[(&format!("SELECT {database}"), OK)]);
            in_database(other, database).check(&[(read, &value), ("PEXPIRETIME k", ":4102444800123\r\n")]);
        }
        client.check(&[("DEL k", ":1\r\n")]);
    }
    in_database(other, 2).check(&[("SET k theirs", OK)]);
    node.connect().check(&[
        ("MOVE k 1", ":0\r\n"),
        ("SET k mine", OK),
        ("MOVE k 2", ":0\r\n"),
        ("MOVE k 0", "-ERR source and destination objects are the same\r\n"),
        ("MOVE k 32", "-ERR DB index is out of range\r\n"),
        ("MOVE k x", "-ERR value is not an integer or out of range\r\n"),
        ("GET k", "$4\r\nmine\r\n"),
        ("SELECT 2", OK),
        ("GET k", "$6\r\ntheirs\r\n"),
    ]);
}

fn move_runs_in_transactions_and_scripts(node: &Server, other: &Server) {
    let (mut client, mut blocked, mut watcher) = (node.connect(), in_database(other, 3), in_database(other, 1));
    watcher.check(&[("WATCH k", OK), ("MULTI", OK), ("PING", QUEUED)]);
    client.check(&[("MULTI", OK), ("RPUSH k a", QUEUED), ("MOVE k 1", QUEUED), ("SELECT 1", QUEUED)]);
    client.check(&[("MOVE k 16", QUEUED), ("SELECT 16", QUEUED), ("EXEC", "*5\r\n:1\r\n:1\r\n+OK\r\n:1\r\n+OK\r\n")]);
    watcher.check(&[("EXEC", "*-1\r\n")]);
    blocked.send(&[b"BLPOP", b"k", b"0"]);
    client.check(&[("EVAL return(redis.call('move',KEYS[1],3)) 1 k", ":1\r\n"), ("EXISTS k", ":0\r\n")]);
    assert_eq!(blocked.reply(), b"*2\r\n$1\r\nk\r\n$1\r\na\r\n");
    client.check(&[("ACL SETUSER mover reset on nopass ~mine:* %R~read:* +@keyspace +set", OK), ("AUTH mover x", OK)]);
    client.check(&[("SET mine:1 v", OK), ("MOVE mine:1 1", ":1\r\n")]);
    assert!(client.line("MOVE read:1 1").starts_with("-NOPERM"));
}

fn concurrent_moves_leave_one_copy(node: &Server, other: &Server) {
    let (mut first, mut second) = (node.connect(), other.connect());
    for key in (0..10).map(|number| format!("k{number}")) {
        first.check(&[(&format!("SET {key} v"), OK)]);
        first.send(&[b"MOVE", key.as_bytes(), b"1"]);
        second.send(&[b"MOVE", key.as_bytes(), b"20"]);
        let mut replies = [first.reply(), second.reply()];
        replies.sort();
        assert_eq!(replies, [b":0\r\n", b":1\r\n"]);
    }
    let count = |database| bulks(&in_database(node, database).line("KEYS *")).len();
    assert_eq!(count(1) + count(20), 10);
}

/// The replies are those of Valkey 9.1, and for IFNE of Redis 8.8.
fn set_compares_the_old_value(node: &Server, other: &Server) {
    let syntax = "-ERR syntax error\r\n";
    node.connect().check(&[
        ("SET k a IFEQ ''", NIL),
        ("SET k a IFEQ a GET", NIL),
        ("SET k a IFNE x PXAT 4102444800123", OK),
        ("SET k b IFEQ x", NIL),
        ("SET k b IFEQ x GET", "$1\r\na\r\n"),
        ("SET k b IFNE a", NIL),
        ("SET k '' ifeq a KEEPTTL GET", "$1\r\na\r\n"),
        ("PEXPIRETIME k", ":4102444800123\r\n"),
        ("SET k GET IFEQ ''", OK),
        ("SET k 0 IFEQ GET", OK),
        ("TTL k", ":-1\r\n"),
        ("SET k x IFEQ", syntax),
        ("SET k x IFEQ 0 NX", syntax),
        ("SET k x XX IFEQ 0", syntax),
        ("SET k x IFEQ 0 IFNE 1", syntax),
        ("RPUSH l a", ":1\r\n"),
        ("SET l x IFEQ a", WRONG_TYPE),
        ("SET l x IFNE a", WRONG_TYPE),
    ]);
    let mut clients = [node.connect(), other.connect()];
    for round in 0..10 {
        let (old, new) = (round.to_string(), (round + 1).to_string());
        clients.iter_mut().for_each(|client| client.send(&[b"SET", b"k", new.as_bytes(), b"IFEQ", old.as_bytes()]));
        assert_eq!(clients.iter_mut().map(Connection::reply).filter(|reply| reply == OK.as_bytes()).count(), 1);
    }
}

fn deletes_compare_the_value(node: &Server, other: &Server) {
    other.connect().check(&[("MSET a 1 b 2 c 3 d 4", OK), ("RPUSH l x", ":1\r\n")]);
    node.connect().check(&[
        ("DELIFEQ a 2", ":0\r\n"),
        ("DELIFEQ a 1", ":1\r\n"),
        ("DELIFEQ a 1", ":0\r\n"),
        ("DELIFEQ l x", WRONG_TYPE),
        ("DELEX a IFNE 1", ":0\r\n"),
        ("DELEX b IFNE 2", ":0\r\n"),
        ("DELEX b IFEQ 1", ":0\r\n"),
        ("DELEX b IFNE 1", ":1\r\n"),
        ("DELEX c ifeq 3", ":1\r\n"),
        ("DELEX d IFEQ", "-ERR wrong number of arguments for 'delex' command\r\n"),
        ("DELEX d IFDEQ 4", "-ERR must be exactly 16 hexadecimal characters\r\n"),
        ("DELEX l IFNE x", "-ERR Key should be of string type if conditions are specified\r\n"),
        ("MULTI", OK),
        ("SET d 5 IFEQ 4", QUEUED),
        ("DELIFEQ d 5", QUEUED),
        ("EXEC", "*2\r\n+OK\r\n:1\r\n"),
        ("DELEX l", ":1\r\n"),
        ("DELEX l", ":0\r\n"),
        ("DBSIZE", ":0\r\n"),
    ]);
}

fn counts_leave_out_expired_keys(node: &Server, other: &Server) {
    let (mut client, mut counter) = (node.connect(), other.connect());
    let begun = Instant::now();
    client.check(&[("SET stays v", OK), ("SET a v PX 100", OK), ("PSETEX b 100 v", OK), ("SET c v PX 100", OK)]);
    counter.until("DBSIZE", 1);
    let keyspace = |node: &Server| node.connect().line("INFO keyspace");
    wait_until("that INFO agrees", || {
        [node, other].into_iter().all(|it| keyspace(it).contains("db0:keys=1,expires=0,"))
    });
    // A transaction may run on the third node, which marks the keys at its own time.
    wait_until("that a transaction agrees", || {
        let mut client = node.connect();
        client.check(&[("MULTI", OK), ("DBSIZE", QUEUED)]);
        client.line("EXEC") == "*1\r\n:1\r\n"
    });
    assert!(begun.elapsed() < Duration::from_secs(8), "the reaper removes nothing for ten seconds");
    client.check(&[("SET a again", OK), ("DEL b", ":0\r\n"), ("DBSIZE", ":2\r\n")]);
    client.check(&[("MULTI", OK), ("DBSIZE", QUEUED), ("INCR c", QUEUED), ("DBSIZE", QUEUED)]);
    client.check(&[("EXEC", "*3\r\n:2\r\n:1\r\n:3\r\n"), ("SET d v PX 1", OK)]);
    counter.until("DBSIZE", 3);
    client.check(&[("FLUSHDB", OK), ("SET e v", OK), ("DBSIZE", ":1\r\n")]);
}

fn watch_notices_only_flushes_of_its_key(node: &Server, other: &Server) {
    for (before, between, runs) in [
        ("DEL k", &["FLUSHALL"][..], true),
        ("DEL k", &["SET {k}other 1", "FLUSHDB", "FLUSHDB"], true),
        ("SET k 1 PXAT 1", &["MULTI", "FLUSHDB", "SET other 1", "EXEC"], true),
        ("SET k 1", &["SELECT 1", "SET k 1", "FLUSHDB"], true),
        ("SET k 1", &["FLUSHDB"], false),
        ("DEL k", &["SET k 1", "FLUSHDB", "FLUSHDB"], false),
        ("DEL k", &["FLUSHDB", "SET k 1", "DEL k"], false),
    ] {
        let (mut watcher, mut client) = (node.connect(), other.connect());
        // At this level the watcher's node has every write before the flush.
        client.check(&[("CONSISTENCY WRITE ALL", OK)]);
        assert!(!client.line(before).starts_with('-'));
        watcher.check(&[("WATCH k", OK), ("MULTI", OK), ("DEL done", QUEUED)]);
        between.iter().for_each(|line| assert!(!client.line(line).starts_with('-'), "{line}"));
        // This waits until the watcher's node has applied the flush.
        assert_eq!(client.line("WAIT 2 0").len(), 4);
        assert_eq!(watcher.line("EXEC"), if runs { "*1\r\n:0\r\n" } else { "*-1\r\n" }, "{before} {between:?}");
    }
}
