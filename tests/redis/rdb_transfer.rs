//! Tests of SYNC as `redis-cli --rdb` uses it. `compat/backup` runs the real `redis-cli`, and has Redis load the file.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use annulus_base::codec::crc64_redis;

use crate::backup_tools::run_at;
use crate::bootstrap::{all_are_connected, start_cluster, wait_until};
use crate::client_memory::metric;
use crate::server::Server;

const FAR: &str = "4102444800000";
const LIBRARY: &[u8] = b"#!lua name=kept\nredis.register_function('kept', function() return 7 end)";

/// A connection that has received the start of the reply to SYNC.
struct Transfer {
    socket: BufReader<TcpStream>,
    mark: Vec<u8>,
}

impl Transfer {
    /// Sends the `first` commands, and then those of `redis-cli --rdb`. Returns the error of SYNC if it is refused.
    fn start(server: &Server, first: &[&str]) -> Result<Transfer, String> {
        let stream = TcpStream::connect(("127.0.0.1", server.port())).expect("the server listens");
        stream.set_read_timeout(Some(Duration::from_secs(60))).expect("a duration above zero");
        let mut socket = BufReader::new(stream);
        let mut call = |command: &str| {
            socket.get_mut().write_all(format!("{command}\r\n").as_bytes()).expect("the server reads");
            let mut line = String::new();
            socket.read_line(&mut line).expect("a reply");
            line.trim_end().to_owned()
        };
        for command in first.iter().copied().chain(["REPLCONF capa eof", "REPLCONF rdb-only 1"]) {
            assert_eq!(call(command), "+OK", "{command}");
        }
        let reply = call("SYNC");
        let mark = reply.strip_prefix("$EOF:").ok_or_else(|| reply.clone())?.as_bytes().to_vec();
        assert_eq!(mark.len(), 40);
        Ok(Transfer { socket, mark })
    }

    /// Reads until the server closes the connection. Returns the file if the mark follows it.
    fn finish(mut self) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        self.socket.read_to_end(&mut bytes).expect("the server closes the connection");
        bytes.strip_suffix(self.mark.as_slice()).map(<[u8]>::to_vec)
    }
}

fn fetch(server: &Server, first: &[&str]) -> Vec<u8> {
    Transfer::start(server, first).expect("SYNC is served").finish().expect("a complete file")
}

fn with_checksum(body: &[u8]) -> Vec<u8> {
    [body, &crc64_redis(body).to_le_bytes()[..]].concat()
}

fn wait_for_release(nodes: &[Server]) {
    wait_until("the release of the snapshot", || nodes.iter().all(|node| metric(node, "annulus_backups_open") == 0));
}

/// Writes a library, a hash of several pages, and some small keys.
fn fill(server: &Server) {
    let mut client = server.connect();
    assert_eq!(client.call(&[b"FUNCTION", b"LOAD", LIBRARY]), b"$4\r\nkept\r\n");
    for field in 0..40 {
        assert_eq!(client.number(&format!("HSET large {field} {}", "x".repeat(30_000))), 1);
    }
    client.check(&[
        (&format!("SET string 12 PXAT {FAR}"), "+OK\r\n"),
        ("HSET small a 1 b 2", ":2\r\n"),
        ("SELECT 17", "+OK\r\n"),
        ("RPUSH list a b", ":2\r\n"),
    ]);
}

#[test]
fn any_node_sends_the_file_that_export_writes() {
    let nodes = start_cluster(&["--request-timeout", "5s"]);
    wait_until("that all are connected", || all_are_connected(&nodes));
    fill(&nodes[0]);
    nodes[0].connect().check(&[
        (&format!("HPEXPIREAT large {FAR} FIELDS 1 7"), "*1\r\n:1\r\n"),
        ("HPERSIST large FIELDS 1 7", "*1\r\n:1\r\n"),
    ]);
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = directory.path().join("dump.rdb").display().to_string();
    assert!(run_at(&nodes[0], &["export", &path]).contains("4 keys"));
    assert!(fetch(&nodes[0], &[]) == std::fs::read(&path).expect("the export"));
    wait_until("that the library has spread", || nodes[1].connect().line("FUNCTION LIST").contains("kept"));
    assert!(fetch(&nodes[1], &[]) == std::fs::read(&path).expect("the export"));
    wait_for_release(&nodes);
}

#[test]
fn field_ttls_are_kept_and_those_of_an_import_are_corrected() {
    const REAL: i64 = 4_102_444_800_000;
    const LATE: i64 = REAL + (6 << 43);
    let (source, target) = (Server::start(), Server::start());
    fill(&source);
    let (mut client, mut copy) = (source.connect(), target.connect());
    for (key, field) in [("large", "7"), ("small", "a")] {
        client.check(&[(&format!("HPEXPIREAT {key} {LATE} FIELDS 1 {field}"), "*1\r\n:1\r\n")]);
    }
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = directory.path().join("dump.rdb").display().to_string();
    for expiry in [LATE, REAL] {
        std::fs::write(&path, fetch(&source, &[])).expect("room for the file");
        run_at(&target, &["import", &path]);
        let fields = format!("*2\r\n:{expiry}\r\n:-1\r\n");
        copy.check(&[
            ("HPEXPIRETIME large FIELDS 2 7 8", &fields),
            ("HPEXPIRETIME small FIELDS 2 a b", &fields),
            ("HLEN large", ":40\r\n"),
            ("DBSIZE", ":3\r\n"),
            ("FCALL kept 0", ":7\r\n"),
            ("FLUSHALL", "+OK\r\n"),
        ]);
        client.check(&[("SET annulus:unfinished-import {}", "+OK\r\n")]);
    }
}

#[test]
fn functions_are_sent_without_keys_or_a_snapshot() {
    let server = Server::start();
    fill(&server);
    let mut client = server.connect();
    for _ in 0..4 {
        assert!(client.line("BACKUP START").starts_with('*'));
    }
    let refusal = Transfer::start(&server, &[]).err().expect("there is no room for a snapshot");
    assert!(refusal.starts_with("-ERR 4 backups are in progress"), "{refusal}");
    let body = [&b"REDIS0010\xf5\x40"[..], &[LIBRARY.len() as u8][..], LIBRARY, &b"\xff"[..]].concat();
    assert_eq!(fetch(&server, &["REPLCONF rdb-filter-only functions"]), with_checksum(&body));
    assert_eq!(fetch(&server, &["REPLCONF rdb-filter-only \"\""]), with_checksum(b"REDIS0010\xff"));
}

#[test]
fn user_must_be_allowed_sync_and_all_keys() {
    let server = Server::start();
    server.connect().check(&[
        ("ACL SETUSER some on >x +@all ~a*", "+OK\r\n"),
        ("ACL SETUSER plain on >x +@all -@admin +replconf ~*", "+OK\r\n"),
        ("ACL SETUSER dumper on >x +sync +replconf %R~*", "+OK\r\n"),
    ]);
    for login in ["AUTH some x", "AUTH plain x"] {
        let refusal = Transfer::start(&server, &[login]).err().expect("SYNC is refused");
        assert!(refusal.starts_with("-NOPERM "), "{refusal}");
    }
    assert_eq!(fetch(&server, &["AUTH dumper x"]), with_checksum(b"REDIS0010\xff"));
    server.wait_until_it_logs("user=\"dumper\"");
}

#[test]
fn replicas_and_bad_options_are_refused() {
    let server = Server::start();
    let mut client = server.connect();
    client.check(&[("REPLCONF capa eof capa psync2", "+OK\r\n")]);
    for line in ["REPLCONF listening-port 6380", "PSYNC ? -1", "SYNC"] {
        let reply = client.line(line);
        assert!(reply.starts_with("-ERR Annulus has no replication stream") && reply.contains("--rdb"), "{reply}");
    }
    client.check(&[
        ("REPLCONF rdb-only", "-ERR syntax error\r\n"),
        ("REPLCONF rdb-only 2", "-ERR value is out of range, must be between 0 and 1\r\n"),
        ("REPLCONF rdb-filter-only keys", "-ERR Unsupported rdb-filter-only option: keys\r\n"),
        ("REPLCONF other 1", "-ERR Unrecognized REPLCONF option: other\r\n"),
        ("REPLCONF rdb-only 1", "+OK\r\n"),
        ("MULTI", "+OK\r\n"),
        ("SYNC", "-ERR Command not allowed inside a transaction\r\n"),
        ("RESET", "+RESET\r\n"),
        ("REPLCONF rdb-only 1", "+OK\r\n"),
        ("SYNC", "-ERR the length of the file is not known in advance: send REPLCONF capa eof first\r\n"),
    ]);
    assert_eq!(metric(&server, "annulus_backups_open"), 0);
}

#[test]
fn interrupted_transfer_has_no_mark_and_releases_its_snapshot() {
    let server = Server::start();
    let mut client = server.connect();
    // A sparse string of 100 MB, which no socket buffer holds.
    assert_eq!(client.number("SETBIT big 800000000 1"), 0);
    let start = || Transfer::start(&server, &[]).expect("SYNC is served");

    let lost = start();
    server.wait_until_it_logs("backup started token=");
    let log = server.log();
    let token = log.split("backup started token=").nth(1).and_then(|rest| rest.split(' ').next()).expect("a token");
    client.check(&[(&format!("BACKUP END {token}"), "+OK\r\n")]);
    assert!(lost.finish().is_none());

    let vanished = start();
    assert_eq!(metric(&server, "annulus_backups_open"), 1);
    vanished.socket.get_ref().shutdown(Shutdown::Both).expect("a connected socket");
    drop(vanished);
    wait_for_release(std::slice::from_ref(&server));

    let stalled = start();
    assert!(client.number("CLIENT KILL TYPE normal") >= 1);
    wait_for_release(std::slice::from_ref(&server));
    assert!(stalled.finish().is_none());
}
