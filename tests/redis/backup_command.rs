//! Tests of the BACKUP command, through which the tools read a snapshot.

use std::collections::BTreeMap;

use annulus_base::codec::crc64_redis;
use redis::{Connection, FromRedisValue, Value};
use rustix::process::Signal;

use crate::bootstrap::{all_are_connected, start_cluster, wait_until};
use crate::server::Server;

type Item = (Vec<u8>, i64, String, i64, usize, bool, Vec<u8>);

const FAR_FUTURE: &str = "4102444800000";
/// Each key, and the commands that show all of it.
const KEYS: [(&str, &[&str]); 9] = [
    ("bitmap", &["GET bitmap"]),
    ("string", &["GET string", "PEXPIRETIME string"]),
    ("small", &["HGETALL small", "HPEXPIRETIME small FIELDS 2 a b", "PEXPIRETIME small"]),
    ("list", &["LRANGE list 0 -1", "PEXPIRETIME list"]),
    ("set", &["SORT set ALPHA"]),
    ("hash", &["HLEN hash", "HMGET hash 0 7 5999", "HPEXPIRETIME hash FIELDS 2 7 8"]),
    ("zset", &["ZRANGE zset 0 -1 WITHSCORES"]),
    ("stream", &["XRANGE stream - +", "XINFO GROUPS stream", "XPENDING stream g", "XPENDING stream idle"]),
    ("drained", &["XLEN drained", "XINFO GROUPS drained"]),
];

pub(crate) fn connect(node: &Server) -> Connection {
    let client = redis::Client::open(("127.0.0.1", node.port())).expect("an address");
    client.get_connection().expect("the node listens")
}

pub(crate) fn try_call<T: FromRedisValue>(client: &mut Connection, line: &str) -> redis::RedisResult<T> {
    let mut command = redis::Cmd::new();
    command.arg(line.split(' ').collect::<Vec<_>>()).query(client)
}

pub(crate) fn call<T: FromRedisValue>(client: &mut Connection, line: &str) -> T {
    try_call(client, line).unwrap_or_else(|error| panic!("{line:.60}: {error}"))
}

/// Writes collections of all types, each of several pieces.
fn fill(client: &mut Connection) {
    for (key, first) in (1..2500).step_by(100).map(|first| ("stream", first)).chain([("drained", 1)]) {
        let mut entries = redis::pipe();
        for id in first..first + 100 {
            entries.cmd("XADD").arg(key).arg(format!("{id}-1")).arg(format!("f{}", id % 2)).arg(&[b'x'; 120]);
        }
        entries.exec(client).expect("the entries are added");
    }
    let mut run = |line: &str| call::<Value>(client, line);
    for first in (0..6000).step_by(500) {
        let words = |word: fn(usize) -> String| (first..first + 500).map(word).collect::<Vec<_>>().join(" ");
        run(&format!("RPUSH list {}", words(|index| format!("{index:0400}"))));
        run(&format!("SADD set {}", words(|index| format!("m{index:0100}"))));
        run(&format!("HSET hash {}", words(|index| format!("{index} {index:0100}"))));
        run(&format!("ZADD zset {}", words(|index| format!("{}.5 m{index:0100}", index % 97))));
    }
    for line in [
        format!("SET string 12 PXAT {FAR_FUTURE}"),
        "SETRANGE bitmap 300000 end".to_owned(),
        "SETBIT bitmap 9 1".to_owned(),
        "HSET small a 1 b 2".to_owned(),
        format!("HPEXPIREAT small {FAR_FUTURE} FIELDS 1 a"),
        format!("HPEXPIREAT hash {FAR_FUTURE} FIELDS 1 7"),
        format!("PEXPIREAT list {FAR_FUTURE}"),
    ] {
        run(&line);
    }
    let lines = "XTRIM stream MAXLEN 2489; XDEL stream 700-1; XGROUP CREATE stream g 0; XGROUP CREATE stream idle $; \
        XREADGROUP GROUP g one COUNT 2100 STREAMS stream >; XREADGROUP GROUP g two COUNT 5 STREAMS stream >; \
        XGROUP CREATECONSUMER stream g three; XGROUP CREATE drained g 0; XTRIM drained MAXLEN 0; \
        SET deleted 1; DEL deleted; SET expired 1 PXAT 1";
    lines.split("; ").for_each(|line| drop(run(line)));
}

fn contents(client: &mut Connection) -> Vec<Value> {
    KEYS.iter().flat_map(|(_, lines)| *lines).map(|line| call(client, line)).collect()
}

fn start(node: &Server) -> String {
    let reply: Vec<Value> = call(&mut connect(node), "BACKUP START");
    String::from_redis_value_ref(&reply[1]).expect("a token")
}

fn read(client: &mut Connection, token: &str, cursor: &[u8]) -> redis::RedisResult<(Vec<u8>, Vec<Item>)> {
    let page = redis::cmd("BACKUP").arg("READ").arg(token).arg(0).arg(16383).arg(cursor).query(client);
    page.map(|(next, items, _): (_, _, i64)| (next, items))
}

/// The expiry and encoded value of each key read so far.
#[derive(Default)]
struct Backup {
    values: BTreeMap<String, (i64, Vec<u8>)>,
    cursor: Vec<u8>,
    last_position: Vec<u8>,
    is_inside_a_value: bool,
    restarts: usize,
}

impl Backup {
    /// Reads one page, and returns whether there are more.
    fn read_page(&mut self, client: &mut Connection, token: &str) -> bool {
        let (next, items) = read(client, token, &self.cursor).expect("a page");
        for (position, _, key, expiry, offset, is_last, bytes) in items {
            assert!(position > self.last_position || self.is_inside_a_value && position == self.last_position);
            let (_, value) = self.values.entry(key).or_insert((expiry, Vec::new()));
            self.restarts += usize::from(offset == 0 && !value.is_empty());
            assert!(offset == 0 || offset == value.len());
            value.truncate(offset);
            value.extend(bytes);
            (self.last_position, self.is_inside_a_value) = (position, !is_last);
        }
        self.cursor = next;
        !self.cursor.is_empty()
    }

    fn restore(self, client: &mut Connection) {
        assert_eq!(self.values.len(), KEYS.len(), "{:?}", self.values.keys());
        for (key, (expiry, mut payload)) in self.values {
            payload.extend(12_u16.to_le_bytes());
            payload.extend(crc64_redis(&payload).to_le_bytes());
            let restored = redis::cmd("RESTORE").arg(&key).arg(expiry).arg(payload).arg("ABSTTL").exec(client);
            restored.unwrap_or_else(|error| panic!("{key}: {error}"));
        }
    }
}

const LARGE_PAYLOADS: &[&str] = &["--max-pair-bytes", "4MB"];

#[test]
fn snapshot_of_one_node_has_every_type_as_it_was_at_the_start() {
    let node = Server::with(LARGE_PAYLOADS);
    let mut client = connect(&node);
    fill(&mut client);
    let (before, token, mut backup) = (contents(&mut client), start(&node), Backup::default());
    assert!(node.http("/metrics").contains("annulus_backups_open 1"));
    call::<()>(&mut client, "FLUSHALL");
    call::<()>(&mut client, "SET later 1");
    while backup.read_page(&mut client, &token) {}
    backup.restore(&mut client);
    assert!(contents(&mut client) == before);
}

#[test]
fn backup_survives_the_replica_that_supplies_a_large_value() {
    let nodes = start_cluster(&["--request-timeout", "5s"]);
    wait_until("that all are connected", || all_are_connected(&nodes));
    let mut client = connect(&nodes[0]);
    fill(&mut client);
    let before = contents(&mut client);
    // At ALL, so that the node which is killed has the list.
    call::<()>(&mut client, "CONSISTENCY READ ALL");
    call::<i64>(&mut client, "LLEN list");
    let mut token = String::new();
    while token.matches('-').count() < nodes.len() {
        drop(try_call::<()>(&mut client, &format!("BACKUP END {token}")));
        token = start(&nodes[1]);
    }
    call::<()>(&mut client, "DEL list string");
    let mut backup = Backup::default();
    while !(backup.is_inside_a_value && backup.last_position.ends_with(b"list")) {
        assert!(backup.read_page(&mut client, &token));
    }
    nodes[0].signal(Signal::KILL);
    let mut client = connect(&nodes[1]);
    while backup.read_page(&mut client, &token) {}
    assert_eq!(backup.restarts, 1);
    let target = Server::with(LARGE_PAYLOADS);
    backup.restore(&mut connect(&target));
    assert!(contents(&mut connect(&target)) == before);

    nodes[2].signal(Signal::KILL);
    wait_until("that one replica is too few", || {
        read(&mut connect(&nodes[1]), &token, b"").is_err_and(|error| error.code() == Some("UNAVAILABLE"))
    });
}

#[test]
fn bad_requests_are_refused_and_open_snapshots_are_limited() {
    let node = Server::start();
    let tokens: Vec<String> = (0..4).map(|_| start(&node)).collect();
    let (mut client, token) = (node.connect(), &tokens[0]);
    client.check(&[
        ("BACKUP START", "-ERR 4 backups are in progress already; an abandoned one ends after 5 minutes\r\n"),
        ("BACKUP READ nonsense 0 1 x", "-ERR invalid backup token\r\n"),
        (&format!("BACKUP READ {token} 2 1 x"), "-ERR invalid range of slots\r\n"),
        (&format!("BACKUP READ {token} 0 16384 x"), "-ERR invalid range of slots\r\n"),
        (&format!("BACKUP READ {token} 0 1 x"), "-ERR invalid backup cursor\r\n"),
        (&format!("BACKUP READ {token} 0 1 x OTHER"), "-ERR syntax error\r\n"),
        (&format!("BACKUP READ {token} 0 1 x SINCE"), "-ERR syntax error\r\n"),
        (&format!("BACKUP READ {token} 0 1 x SINCE nonsense"), "-ERR invalid backup token\r\n"),
        ("BACKUP RELEASE nonsense 0 1", "-ERR invalid backup token\r\n"),
        (&format!("BACKUP RELEASE {token} 2 1"), "-ERR invalid range of slots\r\n"),
        (&format!("BACKUP RELEASE {token} 0 16383"), "+OK\r\n"),
        (&format!("BACKUP END {token}"), "+OK\r\n"),
    ]);
    assert_eq!(read(&mut connect(&node), token, b"").expect_err("it has ended").code(), Some("NOBACKUP"));
    assert!(client.line("BACKUP START").starts_with("*12\r\n"));
}
