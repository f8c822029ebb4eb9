//! Tests of strings and hash fields above `max-pair-bytes`, and of sparse bitmaps.

use rustix::process::Signal;

use crate::bootstrap::{all_are_connected, start_cluster_of, wait_until};
use crate::command_line::annulus;
use crate::large_values::{expect, expect_value, value_of};
use crate::server::{Connection, Server};

const OK: &str = "+OK\r\n";
const QUEUED: &str = "+QUEUED\r\n";
const LIMITS: &[&str] = &["--max-pair-bytes", "256KB", "--max-string-bytes", "4MB", "--request-timeout", "5s"];
/// Ends within a page and within a chunk.
const BYTES: usize = 1_300_001;

fn bulk(value: &[u8]) -> Vec<u8> {
    [format!("${}\r\n", value.len()).as_bytes(), value, b"\r\n"].concat()
}

fn info(client: &mut Connection, name: &str) -> usize {
    let text = client.line("INFO everything");
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok()).expect(name)
}

fn check_strings(writer: &mut Connection, reader: &mut Connection) {
    let (mut one, two) = (value_of(1, BYTES), value_of(2, 256_000 * 2));
    expect(writer, &[b"SET", b"text", &two, b"EX", b"9000"], OK);
    expect_value(reader, &[b"GET", b"text"], &two);
    assert!(reader.number("TTL text") > 8000);
    expect(writer, &[b"SETNX", b"text", &one], ":0\r\n");
    expect(writer, &[b"SET", b"text", &one, b"PX", b"never"], "-ERR value is not an integer or out of range\r\n");
    expect_value(writer, &[b"GETSET", b"text", &one], &two);
    reader.check(&[
        ("TTL text", ":-1\r\n"),
        ("TYPE text", "+string\r\n"),
        ("SETRANGE text 3999 ab", &format!(":{BYTES}\r\n")),
        ("APPEND text z", &format!(":{}\r\n", BYTES + 1)),
        ("COPY text copy", ":1\r\n"),
        ("RENAME copy renamed", OK),
    ]);
    one[3999..4001].copy_from_slice(b"ab");
    one.push(b'z');
    expect_value(writer, &[b"GETRANGE", b"text", b"5", b"-7"], &one[5..one.len() - 6]);
    assert_eq!(writer.number("BITCOUNT text"), one.iter().map(|byte| i64::from(byte.count_ones())).sum::<i64>());
    assert!(reader.call(&[b"MGET", b"absent", b"text"]) == [b"*2\r\n$-1\r\n", &bulk(&one)[..]].concat());
    expect_value(reader, &[b"GETDEL", b"renamed"], &one);
    writer.check(&[("MULTI", OK), ("DEL text", QUEUED)]);
    expect(writer, &[b"SET", b"text", &two], QUEUED);
    writer.check(&[("SETRANGE text 0 x", QUEUED), ("SELECT 1", QUEUED)]);
    expect(writer, &[b"SETEX", b"text", b"9000", &one], QUEUED);
    writer.check(&[("EXEC", &format!("*5\r\n:1\r\n+OK\r\n:{}\r\n+OK\r\n+OK\r\n", two.len()))]);
    expect_value(writer, &[b"GET", b"text"], &one);
    writer.check(&[("FLUSHDB", OK), ("SELECT 0", OK)]);
    expect_value(reader, &[b"GET", b"text"], &[b"x", &two[1..]].concat());
    expect(writer, &[b"SET", b"text", &value_of(1, BYTES)], OK);
}

fn check_hashes(writer: &mut Connection, reader: &mut Connection) {
    let (one, two) = (value_of(1, BYTES), value_of(2, 64_000 * 5));
    expect(writer, &[b"HSET", b"hash", b"a", &two, b"n", b"1", b"b", &two], ":3\r\n");
    expect(writer, &[b"HSET", b"hash", b"a", &one], ":0\r\n");
    expect(writer, &[b"HSETNX", b"hash", b"b", &one], ":0\r\n");
    expect(writer, &[b"HSETEX", b"hash", b"EX", b"9000", b"FIELDS", b"1", b"c", &one], ":1\r\n");
    reader.check(&[
        ("HINCRBY hash n 1", ":2\r\n"),
        ("HINCRBY hash a 1", "-ERR hash value is not an integer\r\n"),
        ("HSTRLEN hash a", &format!(":{BYTES}\r\n")),
        ("HPERSIST hash FIELDS 1 c", "*1\r\n:1\r\n"),
        ("COPY hash single", ":1\r\n"),
        ("HDEL single a b n", ":3\r\n"),
        ("HSET hash c short", ":0\r\n"),
    ]);
    let expected = [&b"*4\r\n"[..], &bulk(&one), &bulk(b"short"), &bulk(&two), b"$-1\r\n"].concat();
    assert!(reader.call(&[b"HMGET", b"hash", b"a", b"c", b"b", b"d"]) == expected);
    assert!(writer.call(&[b"HGETALL", b"single"]) == [&b"*2\r\n"[..], &bulk(b"c"), &bulk(&one)].concat());
    expect_value(writer, &[b"EVAL", b"return redis.call('HGET', KEYS[1], 'b')", b"1", b"hash"], &two);
    let wrong_type = "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n";
    expect(writer, &[b"HSET", b"text", b"a", &one], wrong_type);
}

/// Checks that the reply to `line` is `head`, followed by `parts` in any order.
#[track_caller]
fn expect_parts(client: &mut Connection, line: &str, head: &str, parts: &[&[u8]]) {
    let reply = client.call(&Vec::from_iter(line.split(' ').map(str::as_bytes)));
    let (mut rest, mut left) = (reply.strip_prefix(head.as_bytes()).unwrap_or(b"?"), parts.to_vec());
    while let Some(index) = left.iter().position(|part| rest.starts_with(part)) {
        rest = &rest[left.swap_remove(index).len()..];
    }
    assert!(rest.is_empty() && left.is_empty(), "{line}: {}", reply[..reply.len().min(200)].escape_ascii());
}

fn check_field_replies(client: &mut Connection) {
    // The replies with all fields exceed what is read without streaming.
    let (one, two) = (value_of(1, BYTES), value_of(2, 64_000 * 5));
    let pairs: [(&[u8], &[u8]); 5] = [(b"a", &one), (b"b", &one), (b"c", &one), (b"d", &two), (b"n", b"1")];
    expect(client, &[b"HSET", b"hash", b"a", &one, b"b", &one, b"c", &one, b"d", &two, b"n", b"1"], ":5\r\n");
    let (values, fields) = (pairs.map(|it| bulk(it.1)), pairs.map(|(name, value)| [bulk(name), bulk(value)].concat()));
    let (values, fields) = (values.each_ref().map(Vec::as_slice), fields.each_ref().map(Vec::as_slice));
    let (first, fourth, nil) = (values[0], values[3], &b"$-1\r\n"[..]);
    expect_parts(client, "HVALS hash", "*5\r\n", &values);
    expect_parts(client, "HSCAN hash 0", "*2\r\n$1\r\n0\r\n*10\r\n", &fields);
    expect_parts(client, "HSCAN hash 0 MATCH a", "*2\r\n$1\r\n0\r\n*2\r\n", &fields[..1]);
    client.check(&[("HSCAN hash 0 MATCH a NOVALUES", "*2\r\n$1\r\n0\r\n*1\r\n$1\r\na\r\n")]);
    expect_parts(client, "HRANDFIELD hash 9 WITHVALUES", "*10\r\n", &fields);
    expect_parts(client, "HGETDEL hash FIELDS 4 b b c n", "*4\r\n", &[&[first, nil, first, values[4]].concat()]);
    expect_parts(client, "HGETEX hash EX 9000 FIELDS 2 a x", "*2\r\n", &[&[first, nil].concat()]);
    client.check(&[("HEXPIRE hash 9000 NX FIELDS 1 a", "*1\r\n:0\r\n")]);
    expect_parts(client, "HGETEX hash PERSIST FIELDS 1 a", "*1\r\n", &[first]);
    client.check(&[("HTTL hash FIELDS 1 a", "*1\r\n:-1\r\n")]);
    expect_parts(client, "HGETEX hash PXAT 1 FIELDS 1 a", "*1\r\n", &[first]);
    expect_parts(client, "HRANDFIELD hash -2 WITHVALUES", "*4\r\n", &[fields[3]; 2]);
    expect_parts(client, "HGETDEL hash FIELDS 1 d", "*1\r\n", &[fourth]);
    client.check(&[("EXISTS hash", ":0\r\n")]);
}

fn check_string_replies(client: &mut Connection) {
    let value = value_of(2, 64_000 * 5);
    expect(client, &[b"SET", b"text", &value], OK);
    expect_value(client, &[b"GETEX", b"text", b"EX", b"9000"], &value);
    assert!(client.number("TTL text") > 8000);
    expect_value(client, &[b"GETEX", b"text", b"PERSIST"], &value);
    client.check(&[("TTL text", ":-1\r\n")]);
    expect_value(client, &[b"GETSET", b"text", b"x"], &value);
    expect_value(client, &[b"GETSET", b"text", &value], b"x");
    expect_value(client, &[b"GETEX", b"text", b"PXAT", b"1"], &value);
    expect(client, &[b"SETNX", b"text", &value], ":1\r\n");
    expect_value(client, &[b"GETDEL", b"text"], &value);
    client.check(&[("EXISTS text", ":0\r\n")]);
}

fn check_stored(client: &mut Connection) {
    expect_value(client, &[b"GET", b"text"], &value_of(1, BYTES));
    expect_value(client, &[b"HGET", b"hash", b"a"], &value_of(1, BYTES));
    expect_value(client, &[b"HGET", b"hash", b"b"], &value_of(2, 64_000 * 5));
    client.check(&[("HLEN hash", ":4\r\n"), ("HLEN single", ":1\r\n")]);
}

fn check_tools(source: &Server) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let [backups, dump] = ["backups", "dump.rdb"].map(|name| directory.path().join(name).display().to_string());
    let (restored, imported) = (Server::with(LIMITS), Server::with(LIMITS));
    let [source, restored_at, imported_at] =
        [source, &restored, &imported].map(|it| format!("127.0.0.1:{}", it.port()));
    for arguments in [
        &["backup", "--at", &source, "--to", &backups][..],
        &["restore", "--from", &backups, "--at", &restored_at],
        &["export", &dump, "--at", &source],
        &["import", &dump, "--at", &imported_at],
    ] {
        let (code, text) = annulus(arguments);
        assert_eq!(code, Some(0), "{arguments:?}: {text}");
    }
    check_stored(&mut restored.connect());
    check_stored(&mut imported.connect());
}

#[test]
fn one_node_stores_long_values() {
    let mut server = Server::with(LIMITS);
    check_strings(&mut server.connect(), &mut server.connect());
    check_hashes(&mut server.connect(), &mut server.connect());
    server.signal(Signal::KILL);
    server.wait_until_it_ends();
    server.start_again(LIMITS);
    check_stored(&mut server.connect());
    check_tools(&server);
}

#[test]
fn any_node_stores_long_values() {
    for size in [3, 5] {
        let nodes = start_cluster_of(size, LIMITS);
        wait_until("the cluster's start", || all_are_connected(&nodes));
        for node in &nodes {
            wait_until("level 3", || node.connect().line("SETRANGE {a} 2000000 x").starts_with(':'));
        }
        for index in 0..size {
            let (mut writer, mut reader) = (nodes[index].connect(), nodes[(index + 1) % size].connect());
            writer.number("DEL text hash single");
            check_strings(&mut writer, &mut reader);
            check_hashes(&mut writer, &mut reader);
        }
        check_tools(&nodes[0]);
        nodes[0].signal(Signal::KILL);
        nodes[1..].iter().for_each(|node| check_stored(&mut node.connect()));
    }
}

#[test]
fn scans_and_updates_reply_with_long_values() {
    let (single, nodes) = (Server::with(LIMITS), start_cluster_of(5, LIMITS));
    wait_until("the cluster's start", || all_are_connected(&nodes));
    for node in &nodes {
        wait_until("level 3", || node.connect().line("SETRANGE {a} 2000000 x").starts_with(':'));
    }
    for node in nodes.iter().chain([&single]) {
        check_field_replies(&mut node.connect());
        check_string_replies(&mut node.connect());
    }
}

#[test]
fn default_limits_allow_20_mb_and_the_last_bit() {
    let server = Server::start();
    let (client, value) = (&mut server.connect(), value_of(3, 20 << 20));
    expect(client, &[b"SET", b"text", &value], OK);
    expect(client, &[b"HSET", b"hash", b"field", &value], ":1\r\n");
    expect_value(client, &[b"GET", b"text"], &value);
    expect_value(client, &[b"HGET", b"hash", b"field"], &value);
    let before = info(client, "log_bytes");
    client.check(&[
        ("SETBIT bits 1073741824 1", ":0\r\n"),
        ("SETBIT bits 4294967295 1", ":0\r\n"),
        ("BITFIELD bits SET u8 31996 255 GET u1 1073741824", "*2\r\n:0\r\n:1\r\n"),
        ("STRLEN bits", ":536870912\r\n"),
        ("GETBIT bits 2147483648", ":0\r\n"),
        ("BITCOUNT bits", ":10\r\n"),
        ("BITPOS bits 1 5000", ":1073741824\r\n"),
        ("GETRANGE bits -2 -1", "$2\r\n\0\x01\r\n"),
        ("APPEND bits x", "-ERR string exceeds maximum allowed size (proto-max-bulk-len)\r\n"),
    ]);
    assert!(info(client, "log_bytes") - before < 50_000);
}

#[test]
fn every_node_streams_a_long_string() {
    let nodes = start_cluster_of(5, &["--request-timeout", "5s"]);
    wait_until("the cluster's start", || all_are_connected(&nodes));
    wait_until("level 3", || nodes[0].connect().line("SETRANGE text 69999999 x").starts_with(':'));
    let mut value = vec![0; 69_999_999];
    value.push(b'x');
    nodes.iter().for_each(|node| expect_value(&mut node.connect(), &[b"GET", b"text"], &value));
}

#[test]
fn refused_values_are_not_stored() {
    let server = Server::with(&[LIMITS, &["--requirepass", "secret"]].concat());
    let (client, value) = (&mut server.connect(), value_of(1, BYTES));
    client.check(&[("AUTH secret", OK), ("ACL SETUSER reader on nopass ~* +@read +info", OK)]);
    let too_large = "-ERR value of 4194305 bytes exceeds max-string-bytes (4194304)\r\n";
    expect(client, &[b"SET", b"text", &value_of(1, (4 << 20) + 1), b"NX"], too_large);
    client.check(&[("SETRANGE text 4194304 x", too_large)]);
    let refused = "-ERR argument of 1300001 bytes exceeds max-pair-bytes (262144)\r\n";
    expect(client, &[b"RPUSH", b"text", &value], refused);
    expect(client, &[b"MSET", b"text", &value], refused);
    expect(client, &[b"HSET", b"text", &value, b"v"], refused);
    expect(client, &[b"SET", &[b'k'; 5000], &value], refused);
    client.check(&[("AUTH reader any", OK)]);
    assert!(client.call(&[b"SET", b"text", &value]).starts_with(b"-NOPERM "));
    assert_eq!((info(client, "uploaded_bytes"), client.number("DBSIZE")), (0, 0));
}

#[test]
fn monitor_and_slow_log_show_the_length_of_an_upload() {
    let server = Server::with(LIMITS);
    let (client, monitor) = (&mut server.connect(), &mut server.connect());
    client.check(&[("CONFIG SET slowlog-log-slower-than 0", OK)]);
    monitor.check(&[("MONITOR", OK)]);
    expect(client, &[b"SET", b"text", &value_of(1, BYTES)], OK);
    assert!(monitor.reply().ends_with(b"\"text\" \"(1300001 bytes)\"\r\n"));
    assert!(client.line("SLOWLOG GET").contains("(1300001 bytes)"));
}

#[test]
fn unfinished_upload_changes_nothing() {
    let server = Server::with(LIMITS);
    let (mut client, mut other, value) = (server.connect(), server.connect(), value_of(1, BYTES));
    client.check(&[("SET text old", OK), ("MULTI", OK)]);
    expect(&mut client, &[b"SET", b"text", &value], QUEUED);
    client.check(&[("DISCARD", OK)]);
    client.send_bytes(&[b"*3\r\n$3\r\nSET\r\n$4\r\ntext\r\n", &bulk(&value)[..BYTES / 2]].concat());
    wait_until("a second upload", || info(&mut server.connect(), "uploaded_bytes") > BYTES);
    other.check(&[("APPEND text er", ":5\r\n")]);
    client.disconnect();
    other.check(&[("GET text", "$5\r\nolder\r\n")]);
}
