//! Tests of `annulus import`, with dumps from real servers that have a key of each type. `compat/import --keep`
//! regenerates the newer dumps. Those of Redis 8.10 and Valkey 9.2 are built here, because conda-forge lacks these servers.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use annulus_base::types::hash_slot;

use crate::backup_tools::delaying_proxy;
use crate::bootstrap::{start_cluster, wait_until};
use crate::command_line::annulus;
use crate::everywhere::connected_cluster;
use crate::server::{Connection, Server};

const DUMP: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/redis-7.0.rdb");

/// Maximum size of one RESTORE payload.
const RESTORE_BYTES: usize = 16 << 20;

fn import(server: &Server, dump: &str) -> (Option<i32>, String) {
    let at = format!("127.0.0.1:{}", server.port());
    without_origin(annulus(&["import", dump, "--at", &at, "--requirepass", "secret"]))
}

fn without_origin((code, text): (Option<i32>, String)) -> (Option<i32>, String) {
    (code, text.split_inclusive('\n').filter(|line| !line.starts_with("the dump was saved by ")).collect())
}

#[test]
fn every_type_is_imported_idempotently() {
    let server = Server::with(&["--requirepass", "secret"]);
    let mut client = server.connect();
    client.check(&[("AUTH secret", "+OK\r\n"), ("RPUSH text other", ":1\r\n"), ("SET mine 1", "+OK\r\n")]);
    for _ in 0..2 {
        let (code, text) = import(&server, DUMP);
        assert_eq!((code, text.as_str()), (Some(0), "16 keys imported\n"));
        client.check(&[
            ("DBSIZE", ":16\r\n"),
            ("GET text", "$5\r\nhello\r\n"),
            ("GET 77", "$5\r\nseven\r\n"),
            ("GET number", "$5\r\n12345\r\n"),
            ("STRLEN packed", ":600\r\n"),
            ("PEXPIRETIME soon", ":4102444800123\r\n"),
            ("PEXPIRETIME text", ":-1\r\n"),
            ("LRANGE list 0 -1", "*3\r\n$1\r\na\r\n$1\r\nb\r\n$1\r\nc\r\n"),
            ("LINDEX long-list 1499", "$12\r\nelement 1499\r\n"),
            ("SMISMEMBER numbers 1 300000 3", "*3\r\n:1\r\n:1\r\n:0\r\n"),
            ("SCARD words", ":3\r\n"),
            ("HMGET hash a b", "*2\r\n$1\r\n1\r\n$1\r\n2\r\n"),
            ("HSTRLEN long-hash f", ":100\r\n"),
            (
                "ZRANGE scores 0 -1 WITHSCORES",
                "*6\r\n$1\r\nb\r\n$4\r\n-inf\r\n$1\r\na\r\n$3\r\n1.5\r\n$1\r\nc\r\n$1\r\n3\r\n",
            ),
            ("ZCARD long-scores", ":1\r\n"),
            ("XRANGE stream - + COUNT 1", "*1\r\n*2\r\n$3\r\n5-1\r\n*2\r\n$1\r\na\r\n$1\r\n1\r\n"),
            ("XPENDING stream g", "*4\r\n:1\r\n$3\r\n5-1\r\n$3\r\n5-1\r\n*1\r\n*2\r\n$3\r\nbob\r\n$1\r\n1\r\n"),
            ("PFCOUNT log", ":3\r\n"),
            ("SELECT 3", "+OK\r\n"),
            ("GET other", "$1\r\n1\r\n"),
            ("SELECT 0", "+OK\r\n"),
        ]);
    }
}

#[test]
fn invalid_dump_imports_nothing() {
    let server = Server::with(&["--requirepass", "secret"]);
    let whole = std::fs::read(DUMP).expect("the file is here");
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let path = file.path().to_str().expect("a short path");
    for (bytes, expected) in
        [(&whole[..whole.len() - 1], "is truncated: it ends after"), (&b"appendonly no\n"[..], "is not an RDB file")]
    {
        std::fs::write(path, bytes).expect("it can be written");
        let (code, text) = import(&server, path);
        assert!(code == Some(2) && text.contains(&format!("{path} {expected}")), "{text}");
    }
    let (code, text) = import(&server, "none.rdb");
    assert!(code == Some(2) && text.contains("none.rdb cannot be read: "), "{text}");
    let mut client = server.connect();
    client.check(&[("AUTH secret", "+OK\r\n"), ("DBSIZE", ":0\r\n")]);
}

#[test]
fn list_may_exceed_the_pair_limit_and_import_needs_auth() {
    let server = Server::with(&["--requirepass", "secret", "--max-pair-bytes", "1KB"]);
    let (code, text) = import(&server, DUMP);
    assert!(code == Some(0) && text.starts_with("16 keys imported\n"), "{text}");
    let (code, text) = annulus(&["import", DUMP, "--at", &format!("127.0.0.1:{}", server.port())]);
    assert!(code == Some(1) && text.contains("NOAUTH") && text.contains("--requirepass"), "{text}");
}

#[test]
fn invalid_live_flags_are_refused_without_showing_the_password() {
    for (flags, expected) in [
        ("--from 127.0.0.1:1", "expected redis://HOST:PORT"),
        ("--from redis://:hunter2@127.0.0.1:port", "the port is not a number"),
        ("--from redis://:hunter2%@127.0.0.1:1", "write a percent sign as %25"),
        ("--from redis://:hunter2@127.0.0.1:1/3", "cannot name a database"),
        ("--from redis://:hunter2@", "the URL has no host"),
        ("--from redis://127.0.0.1:1 --from-insecure", "need a rediss:// URL"),
        ("--from rediss://127.0.0.1:1 --from-key a.key", "pass --from-cert too"),
        ("--from redis://127.0.0.1:1 --from-pass-file none.txt", "none.txt"),
        ("--from redis://127.0.0.1:1 --spool-max lots", "expected a size"),
        ("--from redis://127.0.0.1:1 --verify --finish", "cannot be used with"),
        ("dump.rdb --from redis://127.0.0.1:1", "cannot be used with"),
        ("dump.rdb --allow-flush", "cannot be used with"),
        ("--verify", "--from <URL>"),
    ] {
        let words: Vec<&str> = ["import", "--at", "127.0.0.1:1"].into_iter().chain(flags.split(' ')).collect();
        let (code, text) = annulus(&words);
        assert!(code == Some(2) && text.contains(expected) && !text.contains("hunter2"), "{flags}: {text}");
    }
}

#[test]
fn invalid_library_is_refused_by_name() {
    let server = Server::start();
    let records = [[&[0xF5][..], &string(b"#!lua name=broken\nnot lua")].concat(), record(0, "a", &string(b"1"))];
    let (code, text) = import_bytes(server.port(), &dump_of("REDIS0010", &records));
    assert!(
        code == Some(1) && text.starts_with("1 key imported\nrefused: function library `#!lua name=broken`: ERR "),
        "{text}"
    );
}

fn import_bytes(port: u16, dump: &[u8]) -> (Option<i32>, String) {
    without_origin(import_with_origin(port, dump))
}

fn import_with_origin(port: u16, dump: &[u8]) -> (Option<i32>, String) {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(file.path(), dump).expect("it can be written");
    annulus(&["import", file.path().to_str().expect("a short path"), "--at", &format!("127.0.0.1:{port}")])
}

/// Builds a dump with this header and these records, without a checksum.
fn dump_of(header: &str, records: &[Vec<u8>]) -> Vec<u8> {
    [header.as_bytes(), &records.concat(), b"\xff", &[0; 8]].concat()
}

fn length(count: usize) -> Vec<u8> {
    [&[0x80][..], &(count as u32).to_be_bytes()].concat()
}

fn string(bytes: &[u8]) -> Vec<u8> {
    [&length(bytes.len()), bytes].concat()
}

fn record(code: u8, key: &str, value: &[u8]) -> Vec<u8> {
    [&[code][..], &string(key.as_bytes()), value].concat()
}

fn element(number: usize, bytes: usize) -> String {
    format!("{number:08}{}", ".".repeat(bytes - 8))
}

fn list(key: &str, count: usize, element_bytes: usize) -> Vec<u8> {
    let elements: Vec<_> = (0..count).map(|number| string(element(number, element_bytes).as_bytes())).collect();
    record(1, key, &[length(count), elements.concat()].concat())
}

/// Returns the type and value from a DUMP payload.
fn dumped(client: &mut Connection, key: &str) -> Vec<u8> {
    let reply = client.call(&[b"DUMP", key.as_bytes()]);
    let start = reply.iter().position(|byte| *byte == b'\n').expect("a bulk") + 1;
    reply[start..reply.len() - 12].to_vec()
}

fn sample(name: &str) -> Vec<u8> {
    std::fs::read(DUMP.replace("redis-7.0", name)).expect("the file is here")
}

#[test]
fn newer_dumps_import_except_unsupported_types() {
    const VECTORS: &str = "  vectors: values of the module vectorset are not supported [database 0, ";
    let server = Server::start();
    let mut client = server.connect();
    for (name, keys, refused, owner) in [
        ("redis-8.6", 15, &[VECTORS][..], "$3\r\nbob"),
        ("redis-8.8", 15, &[VECTORS, "  array: arrays are not supported [database 0, "], "$0\r\n"),
        ("valkey-9.1", 14, &[], "$3\r\nbob"),
    ] {
        client.line("FLUSHALL");
        let (code, text) = import_bytes(server.port(), &sample(name));
        assert_eq!(code, Some(i32::from(!refused.is_empty())), "{name}: {text}");
        assert!(text.starts_with(&format!("{keys} keys imported\n1 function library imported\n")), "{name}: {text}");
        assert!(refused.iter().all(|line| text.contains(line)), "{name}: {text}");
        client.check(&[
            ("DBSIZE", &format!(":{}\r\n", keys - 1)),
            ("FCALL one 0", ":1\r\n"),
            ("FUNCTION FLUSH", "+OK\r\n"),
            ("PEXPIRETIME soon", ":4102444800000\r\n"),
            ("LRANGE list 0 -1", "*3\r\n$1\r\na\r\n$1\r\nb\r\n$1\r\nc\r\n"),
            ("SMISMEMBER numbers 1 300000 3", "*3\r\n:1\r\n:1\r\n:0\r\n"),
            ("SINTER words long-set", "*1\r\n$1\r\na\r\n"),
            ("ZMSCORE scores a b", "*2\r\n$3\r\n1.5\r\n$4\r\n-inf\r\n"),
            ("ZCARD long-scores", ":2\r\n"),
            ("HMGET ttl a b", "*2\r\n$1\r\n1\r\n$1\r\n2\r\n"),
            ("HPEXPIRETIME ttl FIELDS 2 a b", "*2\r\n:4102444800000\r\n:-1\r\n"),
            ("HPEXPIRETIME long-ttl FIELDS 3 a b c", "*3\r\n:4102444800000\r\n:-1\r\n:4102444800005\r\n"),
            ("XLEN stream", ":2\r\n"),
            ("XPENDING stream h", "*4\r\n:0\r\n$-1\r\n$-1\r\n*-1\r\n"),
        ]);
        let pending = client.line("XPENDING stream g - + 10");
        assert!(pending.starts_with(&format!("*2\r\n*4\r\n$3\r\n1-1\r\n{owner}\r\n")), "{name}: {pending}");
    }
}

#[test]
fn header_decides_how_opcodes_and_types_are_read() {
    let server = Server::start();
    let mut client = server.connect();
    let (foo, bar) = (record(0, "foo", b"\x011"), record(0, "bar", b"\x012"));
    let metadata = b"\xf3\x01meta\x02\x07\x05\x01x\0".to_vec();
    let imported = import_bytes(server.port(), &dump_of("REDIS0013", &[metadata, foo.clone()]));
    assert_eq!(imported, (Some(0), "1 key imported\n".to_owned()));
    client.check(&[("GETDEL foo", "$1\r\n1\r\n")]);

    // `foo` is in slot 12182.
    let migration = [&b"\xf3\x03job\x01"[..], &length(12_000), &length(13_000)].concat();
    let (code, text) = import_bytes(server.port(), &dump_of("VALKEY080", &[migration, foo.clone(), bar]));
    assert!(code == Some(0) && text.starts_with("1 key imported\nskipped: keys of slots that"), "{text}");
    client.check(&[("KEYS *", "*1\r\n$3\r\nbar\r\n")]);

    for (header, code, expected) in [
        ("VALKEY080", 24, "contains key `new` of unknown type 24"),
        ("VALKEY081", 29, "contains key `new` of unknown type 29"),
        ("REDIS0016", 33, "contains key `new` of unknown type 33"),
        ("VALKEY081", 242, "contains the unknown opcode 242 at byte 20"),
        ("REDIS0015", 32, "is damaged: a hash refers to a missing template"),
        ("VCS\x01\x01\0\x01", 0, "is compressed as a whole"),
    ] {
        let (code, text) = import_bytes(server.port(), &dump_of(header, &[foo.clone(), record(code, "new", b"\0")]));
        assert!(code == Some(2) && text.contains(expected), "{text}");
    }
    client.check(&[("EXISTS foo", ":0\r\n")]);
}

#[test]
fn any_version_is_imported_and_path_hashes_are_listed() {
    let server = Server::start();
    let mut client = server.connect();
    let text = record(0, "text", &string(b"hello"));
    let hash = record(4, "hash", b"\x01\x01a\x011");
    for header in ["REDIS0015", "REDIS0023", "VALKEY081", "VALKEY095"] {
        let imported = import_bytes(server.port(), &dump_of(header, &[text.clone(), hash.clone()]));
        assert_eq!(imported, (Some(0), "2 keys imported\n".to_owned()), "{header}");
        client.check(&[("GET text", "$5\r\nhello\r\n"), ("HGET hash a", "$1\r\n1\r\n"), ("FLUSHALL", "+OK\r\n")]);
    }
    let paths = record(23, "paths", b"\x02\x02/a\x02\x01f\x011\x01g\xc0\x02\x02/b\x01\x01f\x013");
    let ttl = record(22, "ttl", &[&b"\x01\x01a\x011"[..], &4_102_444_800_000u64.to_le_bytes()].concat());
    let (code, text) = import_bytes(server.port(), &dump_of("VALKEY081", &[paths, ttl]));
    let expected = "1 key imported\n1 key refused:\n  paths: path hashes are not supported [database 0, 21 bytes]\n";
    assert_eq!((code, text.as_str()), (Some(1), expected));
    client.check(&[("HPEXPIRETIME ttl FIELDS 1 a", "*1\r\n:4102444800000\r\n"), ("DBSIZE", ":1\r\n")]);
}

/// A template of Redis 8.10.
fn template(id: usize, names: &[String]) -> Vec<u8> {
    let strings: Vec<_> = names.iter().map(|name| string(name.as_bytes())).collect();
    [vec![242], length(id), length(names.len()), strings.concat()].concat()
}

#[test]
fn template_hashes_are_imported() {
    const NAMES: &[u8] = b"\0\x12\x12\0\0\0\x02\0\x83age\x04\x84name\x05\xff";
    // The id 7, the number 42 and a name.
    const VALUES: &[u8] = b"\x10\x10\0\0\0\x03\0\x07\x01\x2a\x01\x83ada\x04\xff";
    const PLAIN_NAMES: &[u8] = b"\x01\x02\x03age\x04name";
    const PLAIN_VALUES: &[u8] = b"\xc0\x2a\x03ada";
    let server = Server::start();
    let mut client = server.connect();
    let records = [
        template(0, &["other".to_owned()]),
        template(7, &["age".to_owned(), "name".to_owned()]),
        record(29, "0", &[NAMES, VALUES].concat()),
        record(29, "1", &[PLAIN_NAMES, VALUES].concat()),
        record(30, "2", VALUES),
        record(31, "3", &[NAMES, PLAIN_VALUES].concat()),
        record(31, "4", &[PLAIN_NAMES, PLAIN_VALUES].concat()),
        [&b"\xfc"[..], &4_102_444_800_000u64.to_le_bytes()].concat(),
        record(32, "5", &[b"\x07", PLAIN_VALUES].concat()),
    ];
    let imported = import_bytes(server.port(), &dump_of("REDIS0015", &records));
    assert_eq!(imported, (Some(0), "6 keys imported\n".to_owned()));
    for key in 0..6 {
        let values = "*2\r\n$2\r\n42\r\n$3\r\nada\r\n";
        client.check(&[(&format!("HMGET {key} age name"), values), (&format!("HLEN {key}"), ":2\r\n")]);
    }
    client.check(&[("PEXPIRETIME 5", ":4102444800000\r\n"), ("FLUSHALL", "+OK\r\n")]);

    let records = [template(7, &["age".to_owned()]), record(0, "text", b"\x011"), record(30, "2", VALUES)];
    let (code, text) = import_bytes(server.port(), &dump_of("REDIS0015", &records));
    assert!(code == Some(2) && text.contains("does not have one value for each field"), "{text}");
    client.check(&[("DBSIZE", ":0\r\n")]);
}

#[test]
fn large_template_hashes_arrive_whole_or_in_parts() {
    let server = Server::with(&["--max-pair-bytes", "256KB", "--max-string-bytes", "2MB"]);
    let mut client = server.connect();
    // By key: the number of fields, and the size of each value.
    let hashes = [("whole", 300, 4000), ("parts", 1100, 16_000), ("long-field", 2, 300_000)];
    let mut records = Vec::new();
    for (id, (key, count, bytes)) in hashes.into_iter().enumerate() {
        let names: Vec<_> = (0..count).map(|number| format!("f{number}")).collect();
        let values: Vec<_> = (0..count).map(|number| string(element(number, bytes).as_bytes())).collect();
        records.extend([template(id, &names), record(32, key, &[length(id), values.concat()].concat())]);
    }
    let (code, text) = import_bytes(server.port(), &dump_of("REDIS0015", &records));
    assert!(code == Some(0) && text.ends_with("3 keys imported\n"), "{text}");
    for (key, count, bytes) in hashes {
        assert_eq!(client.number(&format!("HLEN {key}")), count as i64);
        for number in [0, count / 2, count - 1] {
            assert!(client.line(&format!("HGET {key} f{number}")).contains(&element(number, bytes)), "{key} {number}");
        }
    }
    let calls = client.line("INFO commandstats");
    assert!(calls.contains("cmdstat_restore:calls=1,"), "{calls}");
}

#[test]
fn output_of_redis_cli_is_imported_from_a_file_or_a_pipe() {
    let server = Server::start();
    let mut client = server.connect();
    let dump = sample("redis-8.8-piped");
    assert_eq!(import_bytes(server.port(), &dump), (Some(0), "2 keys imported\n".to_owned()));
    client.check(&[("GET text", "$5\r\nhello\r\n"), ("FLUSHALL", "+OK\r\n")]);

    let pipe = |name: &str, bytes: &[u8]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_annulus"));
        command.args(["import", name, "--at", &format!("127.0.0.1:{}", server.port())]);
        let mut process =
            command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("it starts");
        process.stdin.take().expect("a pipe").write_all(bytes).expect("it reads its input");
        let output = process.wait_with_output().expect("it ends");
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    for (bytes, expected) in [
        (&dump[..dump.len() - 50], "standard input is truncated"),
        (&dump.repeat(2)[..], "bytes of unknown data after the end marker"),
    ] {
        let (code, text) = pipe("-", bytes);
        assert!(code == Some(2) && text.contains(expected), "{text}");
    }
    client.check(&[("DBSIZE", ":0\r\n")]);
    assert!(pipe("/dev/null", &[]).1.contains("annulus import - < PIPE"));
    for name in ["-", "/dev/stdin"] {
        assert_eq!(pipe(name, &dump), (Some(0), String::new()));
        client.check(&[("GETDEL text", "$5\r\nhello\r\n")]);
    }
}

#[test]
fn listpack_element_of_16_383_bytes_is_read_with_and_without_padding() {
    let server = Server::start();
    let mut client = server.connect();
    let (code, text) = import_bytes(server.port(), &sample("valkey-9.1-cluster"));
    assert_eq!(code, Some(0), "{text}");
    let entries = client.line("XRANGE stream - +");
    assert!(entries.contains(&format!("$16378\r\n{}\r\n", "x".repeat(16_378))) && entries.ends_with("last\r\n"));
    // DUMP pads the length, as Redis 7 does.
    let value = dumped(&mut client, "stream");
    let (code, text) = import_bytes(server.port(), &dump_of("REDIS0010", &[record(value[0], "copy", &value[1..])]));
    assert_eq!(code, Some(0), "{text}");
    assert!(client.line("XRANGE copy - +") == entries);
}

#[test]
fn origin_and_age_are_printed() {
    let server = Server::start();
    let first_line = |dump: &[u8]| import_with_origin(server.port(), dump).1.lines().next().expect("a line").to_owned();
    for (name, origin, version) in [("redis-7.0", "Redis 7.0.", 10), ("valkey-9.1", "Valkey 9.1.0 ", 80)] {
        let line = first_line(&sample(name));
        assert!(line.starts_with(&format!("the dump was saved by {origin}")), "{line}");
        assert!(line.ends_with(&format!("(RDB version {version})")), "{line}");
    }
    let now = SystemTime::UNIX_EPOCH.elapsed().expect("it is after 1970").as_secs() as i64;
    let field = |name: &str, value: &str| [vec![250], string(name.as_bytes()), string(value.as_bytes())].concat();
    for (hours, age) in [(-80, "3 days ago"), (80, "3 days ahead of this machine's clock")] {
        let fields = [field("redis-ver", "8.10.0"), field("ctime", &(now + hours * 3600).to_string())];
        let expected = format!("the dump was saved by Redis 8.10.0 {age} (RDB version 15)");
        assert_eq!(first_line(&dump_of("REDIS0015", &fields)), expected);
    }
    let expected = "the dump was saved by an unnamed server at an unknown time (RDB version 6)";
    assert_eq!(first_line(&dump_of("REDIS0006", &[])), expected);
}

#[test]
fn partial_dumps_are_imported_with_a_warning() {
    let server = Server::start();
    let with_slots_below = |end: u16| {
        let keys = (0..1500).map(|number| format!("user:{number}")).filter(|key| hash_slot(key.as_bytes()).0 < end);
        dump_of("REDIS0010", &keys.map(|key| record(0, &key, b"\x011")).collect::<Vec<_>>())
    };
    for (dump, warning) in [
        (sample("redis-8.8-aof-base"), "warning: this is the base file of an AOF"),
        (sample("redis-8.8-cluster"), "warning: a node of a cluster saved this dump"),
        (sample("valkey-9.1-cluster"), "warning: a node of a cluster saved this dump"),
        (dump_of("REDIS0012", &[b"\xf4\x05\x01\0".to_vec()]), "warning: a node of a cluster saved this dump"),
        (with_slots_below(8192), "slots have no key, so a node of a cluster seems to have saved this dump"),
    ] {
        let (code, text) = import_bytes(server.port(), &dump);
        assert!(code == Some(0) && text.contains(warning) && text.ends_with("see the warning above\n"), "{text}");
    }
    let (code, text) = import_bytes(server.port(), &with_slots_below(16_384));
    assert!(code == Some(0) && text.ends_with("1500 keys imported\n") && !text.contains("warning"), "{text}");
}

#[test]
fn large_collections_of_every_type_arrive_in_parts() {
    let source = Server::start();
    let mut original = source.connect();
    for number in 1..=150 {
        let element = element(number, 116_000);
        for start in [
            "SADD set",
            &format!("HSET hash {number}"),
            &format!("ZADD zset {number}e-7"),
            &format!("XADD stream {number}-1 f"),
        ] {
            let words: Vec<_> = start.split(' ').chain([&element[..]]).map(str::as_bytes).collect();
            assert!(!original.call(&words).starts_with(b"-"));
        }
    }
    // The trim leaves pending entries that the stream no longer has.
    for line in [
        "HPEXPIREAT hash 4102444800000 FIELDS 2 1 150",
        "ZADD zset -inf first inf last",
        "XGROUP CREATE stream g 0",
        "XREADGROUP GROUP g bob COUNT 5 STREAMS stream >",
        "XTRIM stream MAXLEN 147",
        "XDEL stream 150-1",
    ] {
        assert!(!original.line(line).starts_with('-'), "{line}");
    }
    let values = ["set", "hash", "zset", "stream"].map(|key| (key, dumped(&mut original, key)));
    assert!(values.iter().all(|(_, value)| value.len() > RESTORE_BYTES));
    let mut records: Vec<_> = values.iter().map(|(key, value)| record(value[0], key, &value[1..])).collect();
    records.extend([[&b"\xfc"[..], &4_102_444_800_000u64.to_le_bytes()].concat(), list("list", 1100, 16_000)]);

    // Three nodes would take too long in a debug build; `compat/import` sends every type to them.
    let target = Server::start();
    let mut client = target.connect();
    client.check(&[("SET list old", "+OK\r\n"), ("SADD set old", ":1\r\n")]);
    let (code, text) = import_bytes(target.port(), &dump_of("REDIS0012", &records));
    assert!(code == Some(0) && text.ends_with("5 keys imported\n"), "{text}");
    client.check(&[("LLEN list", ":1100\r\n"), ("PEXPIRETIME list", ":4102444800000\r\n")]);
    for index in [0, 16, 17, 600, 1099] {
        assert!(client.line(&format!("LINDEX list {index}")).contains(&element(index, 16_000)), "{index}");
    }
    let fields: Vec<_> = (1..=150).map(|number| number.to_string()).collect();
    let expiries = format!("HPEXPIRETIME hash FIELDS 150 {}", fields.join(" "));
    for line in ["SORT_RO set ALPHA", &format!("HMGET hash {}", fields.join(" ")), &expiries] {
        assert!(client.line(line) == original.line(line), "{line}");
    }
    for (key, value) in &values[2..] {
        assert!(dumped(&mut client, key) == *value, "{key}");
    }
}

#[test]
fn every_refused_key_is_listed_with_its_size_and_the_limit() {
    let server = Server::with(&["--max-pair-bytes", "1KB"]);
    let mut client = server.connect();
    client.check(&[("MSET 0 old wide old", "+OK\r\n")]);
    let mut records: Vec<_> = (0..30).map(|number| record(0, &number.to_string(), &string(&[b'x'; 2000]))).collect();
    records.extend([
        record(0, "long", &string(&vec![b'x'; 2 << 20])),
        list("wide", 8400, 2000),
        list("fits", 1200, 1000),
    ]);
    let (code, text) = import_bytes(server.port(), &dump_of("REDIS0010", &records));
    assert!(code == Some(1) && text.contains("1 key imported\n32 keys refused:\n"), "{text}");
    assert_eq!(text.matches("max-pair-bytes (1024) [database 0, 2005 bytes]\n").count(), 30, "{text}");
    for line in [
        "  long: the string exceeds max-pair-bytes (1024) [database 0, 2097157 bytes]\n",
        "  wide: key and element of 2004 bytes exceed max-pair-bytes (1024) [database 0, 16842005 bytes]\n",
    ] {
        assert!(text.contains(line), "{text}");
    }
    client.check(&[
        ("MGET 0 wide", "*2\r\n$3\r\nold\r\n$3\r\nold\r\n"),
        ("LLEN fits", ":1200\r\n"),
        ("DBSIZE", ":3\r\n"),
    ]);
}

#[test]
fn hash_of_any_size_may_have_a_field_above_the_pair_limit() {
    const PAIR_BYTES: usize = 256 << 10;
    let server = Server::with(&["--max-pair-bytes", "256KB", "--max-string-bytes", "2MB"]);
    let mut client = server.connect();
    let hash = |key: &str, sizes: &[usize]| {
        let field = |(name, bytes): (usize, &usize)| [string(name.to_string().as_bytes()), string(&vec![b'x'; *bytes])];
        let fields: Vec<Vec<u8>> = sizes.iter().enumerate().flat_map(field).collect();
        record(4, key, &[length(sizes.len()), fields.concat()].concat())
    };
    let hashes: [(&str, &[usize]); 4] = [
        ("small", &[1, 300_000]),
        ("large", &[200_000, 200_000, 1_300_000]),
        ("edge", &[PAIR_BYTES - 5]),
        ("short", &[200_000, 200_000]),
    ];
    let mut records = hashes.map(|(key, sizes)| hash(key, sizes)).to_vec();
    records.push(hash("over", &[3 << 20]));
    client.check(&[("MSET small old over old", "+OK\r\n")]);
    let (code, text) = import_bytes(server.port(), &dump_of("REDIS0010", &records));
    assert!(code == Some(1) && text.contains("4 keys imported\n1 key refused:\n"), "{text}");
    assert!(text.contains("over: a value of 3145728 bytes exceeds max-string-bytes"), "{text}");
    for (key, sizes) in hashes {
        for (name, bytes) in sizes.iter().enumerate() {
            assert_eq!(client.number(&format!("HSTRLEN {key} {name}")), *bytes as i64, "{key}");
        }
    }
    client.check(&[("GET over", "$3\r\nold\r\n")]);
    let calls = client.line("INFO commandstats");
    assert!(calls.contains("cmdstat_restore:calls=1,"), "{calls}");

    client.check(&[("ACL SETUSER default -config", "+OK\r\n")]);
    let (code, text) = import_bytes(server.port(), &dump_of("REDIS0010", &records[3..4]));
    assert_eq!((code, text.as_str()), (Some(0), "1 key imported\n"));
}

/// Imports a large list and a string through a proxy that replaces the reply to the second RPUSH with this error.
fn import_with_error(server: &Server, error: &'static str) -> (Option<i32>, String) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let (port, node_port) = (listener.local_addr().expect("it is bound").port(), server.port());
    let has_replaced = Arc::new(AtomicBool::new(false));
    let replaced = Arc::clone(&has_replaced);
    let relay = move |mut importer: TcpStream| -> std::io::Result<()> {
        let mut node = TcpStream::connect(("127.0.0.1", node_port))?;
        let (mut requests, replies) = (importer.try_clone()?, node.try_clone()?);
        std::thread::spawn(move || {
            std::io::copy(&mut requests, &mut node).and_then(|_| node.shutdown(Shutdown::Write))
        });
        let mut previous = String::new();
        for line in BufReader::new(replies).lines().map_while(Result::ok) {
            // HELLO tells the id of the client.
            let is_replaced = line == ":34" && previous != "id" && !replaced.swap(true, Ordering::Relaxed);
            write!(importer, "{}\r\n", if is_replaced { error } else { line.as_str() })?;
            previous = line;
        }
        importer.shutdown(Shutdown::Both)
    };
    std::thread::spawn(move || {
        for importer in listener.incoming().flatten() {
            let relay = relay.clone();
            std::thread::spawn(move || relay(importer));
        }
    });
    let imported =
        import_bytes(port, &dump_of("REDIS0010", &[list("list", 1100, 16_000), record(0, "next", b"\x011")]));
    assert!(has_replaced.load(Ordering::Relaxed), "{imported:?}");
    imported
}

#[test]
fn parts_that_arrive_after_the_import_was_repeated_are_refused() {
    let server = Server::start();
    let dump = dump_of("REDIS0010", &[list("list", 1100, 16_000)]);
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(file.path(), &dump).expect("it can be written");
    let (proxy, delayed) = delaying_proxy(&server, "RPUSH");
    let mut command = Command::new(env!("CARGO_BIN_EXE_annulus"));
    let mut first = command.arg("import").arg(file.path()).args(["--at", proxy.as_str()]).spawn().expect("it starts");
    let part = delayed.recv_timeout(Duration::from_secs(60));
    let (code, text) = import_bytes(server.port(), &dump);
    first.kill().expect("it still waits for its reply");
    first.wait().expect("it ends");
    assert!(part.is_ok() && code == Some(0), "{text}");
    drop((delayed, part));
    let is_alone = || server.connect().line("INFO clients").contains("connected_clients:1\r\n");
    wait_until("that the node has closed the first import's connection", is_alone);
    server.connect().check(&[("LLEN list", ":1100\r\n"), ("KEYS *", "*1\r\n$4\r\nlist\r\n")]);
}

#[test]
fn parts_without_a_fence_are_not_sent_again() {
    let server = Server::start();
    server.connect().check(&[("ACL SETUSER default resetkeys ~list ~next", "+OK\r\n")]);
    let (code, text) = import_with_error(&server, "-TIMEOUT no majority");
    assert!(code == Some(1) && text.contains("list: TIMEOUT no majority; the key was deleted"), "{text}");
    let (code, text) = import_bytes(server.port(), &dump_of("REDIS0010", &[list("list", 1100, 16_000)]));
    assert_eq!(code, Some(0), "{text}");
    server.connect().check(&[("LLEN list", ":1100\r\n")]);
}

#[test]
fn a_collection_is_deleted_when_the_node_refuses_a_later_part() {
    let server = Server::start();
    let (code, text) = import_with_error(&server, "-MISCONF the disk is full");
    let line = "  list: MISCONF the disk is full; the key was deleted [database 0, 17605505 bytes]\n";
    assert!(code == Some(1) && text.ends_with(line), "{text}");
    server.connect().check(&[("KEYS *", "*1\r\n$4\r\nnext\r\n")]);
}

#[test]
fn a_part_that_timed_out_but_was_applied_is_not_doubled() {
    let nodes = start_cluster(&[]);
    let (code, text) = import_with_error(&nodes[0], "-TIMEOUT no majority");
    assert_eq!(code, Some(0), "{text}");
    nodes[1].connect().check(&[("LLEN list", ":1100\r\n")]);
}

#[test]
fn large_stream_keeps_pending_entries_and_max_deleted_id() {
    let (source, target) = (Server::start(), Server::start());
    let (mut original, mut client) = (source.connect(), target.connect());
    let script = "for n = 1, 1200 do redis.call('XADD', KEYS[1], n, 'f', string.rep('x', 14000)) end";
    assert_eq!(original.call(&[b"EVAL", script.as_bytes(), b"1", b"s"]), b"$-1\r\n");
    for line in [
        "XGROUP CREATE s g 0",
        "XREADGROUP GROUP g bob COUNT 1190 STREAMS s >",
        "XCLAIM s g eve 0 1100 1101 TIME 5000 RETRYCOUNT 7",
        "XADD s 9999999 f v",
        "XDEL s 1150 9999999",
        "XSETID s 1200",
    ] {
        assert!(!original.line(line).starts_with('-'), "{line}");
    }
    let value = dumped(&mut original, "s");
    assert!(value.len() > RESTORE_BYTES);
    let (code, text) = import_bytes(target.port(), &dump_of("REDIS0010", &[record(value[0], "s", &value[1..])]));
    assert_eq!(code, Some(0), "{text}");
    // Consumers come last, and their last-seen times differ.
    let up_to_consumers =
        |value: &[u8]| value[..value.windows(4).position(|name| name == b"\x03bob").expect("a consumer")].to_vec();
    assert!(up_to_consumers(&dumped(&mut client, "s")) == up_to_consumers(&value));
    assert_eq!(client.line("XPENDING s g"), original.line("XPENDING s g"));
}

/// A list of elements of 999,769 bytes, each of which LZF compresses to 11 KB.
fn compressed_list(key: &str, count: usize) -> Vec<u8> {
    let packed = [&b"\0x"[..], &b"\xe0\xff\0".repeat(3787)].concat();
    let element = [&b"\xc3"[..], &length(packed.len()), &length(1 + 3787 * 264), &packed].concat();
    record(1, key, &[length(count), element.repeat(count)].concat())
}

#[test]
fn only_collections_too_large_for_restore_are_split() {
    let server = Server::start();
    let mut client = server.connect();
    // With its type and count, the first list takes exactly 16 MB.
    assert_eq!(6 + 190 * (5 + 88_296) + 5 + 15, RESTORE_BYTES);
    let elements = [string(&vec![b'x'; 88_296]).repeat(190), string(&[b'x'; 15])].concat();
    let records = [record(1, "plain", &[length(191), elements].concat()), compressed_list("compressed", 18)];
    let (code, text) = import_bytes(server.port(), &dump_of("REDIS0010", &records));
    assert_eq!(code, Some(0), "{text}");
    let calls = client.line("INFO commandstats");
    assert!(calls.contains("cmdstat_restore:calls=2,") && !calls.contains("cmdstat_rpush"), "{calls}");

    // Small in the file, but RESTORE decodes at most 64 MB.
    let (code, text) = import_bytes(server.port(), &dump_of("REDIS0010", &[compressed_list("huge", 68)]));
    assert_eq!(code, Some(0), "{text}");
    client.check(&[("LLEN plain", ":191\r\n"), ("LLEN compressed", ":18\r\n"), ("LLEN huge", ":68\r\n")]);
}

#[test]
fn cluster_imports_collections_larger_than_32_mb() {
    let members: Vec<_> =
        (0..33_400).map(|number| [string(element(number, 1000).as_bytes()), vec![0; 8]].concat()).collect();
    let source = Server::start();
    let mut original = source.connect();
    let script = "for n = 1, 1000 do redis.call('XADD', KEYS[1], n, 'f', string.rep('x', 33460)) end";
    assert_eq!(original.call(&[b"EVAL", script.as_bytes(), b"1", b"s"]), b"$-1\r\n");
    let ids: Vec<_> = (1..=1000).map(|number| number.to_string()).collect();
    for group in ["g", "h"] {
        original.check(&[(&format!("XGROUP CREATE s {group} $"), "+OK\r\n")]);
        assert!(original.line(&format!("XCLAIM s {group} bob 0 {} FORCE JUSTID", ids.join(" "))).starts_with("*1000"));
    }
    let stream = dumped(&mut original, "s");
    let records = [
        record(5, "zset", &[length(members.len()), members.concat()].concat()),
        record(stream[0], "stream", &stream[1..]),
    ];

    let nodes = connected_cluster(&[]);
    let mut client = nodes[0].connect();
    let (code, text) = import_bytes(nodes[0].port(), &dump_of("REDIS0010", &records));
    assert_eq!(code, Some(0), "{text}");
    client.check(&[("ZCARD zset", ":33400\r\n"), ("XLEN stream", ":1000\r\n")]);
    assert!(client.line("XPENDING stream h").starts_with("*4\r\n:1000\r\n"));
}

#[test]
fn key_is_kept_if_stream_groups_are_refused() {
    let (source, target) = (Server::start(), Server::with(&["--max-pair-bytes", "64KB"]));
    let (mut original, mut client) = (source.connect(), target.connect());
    let script = "for n = 1, 300 do redis.call('XADD', KEYS[1], n, 'f', string.rep('x', 60000)) end";
    assert_eq!(original.call(&[b"EVAL", script.as_bytes(), b"1", b"s"]), b"$-1\r\n");
    assert_eq!(original.call(&[b"XGROUP", b"CREATE", b"s", &vec![b'g'; 70_000], b"0"]), b"+OK\r\n");
    let value = dumped(&mut original, "s");
    client.check(&[("SET s old", "+OK\r\n")]);
    let (code, text) = import_bytes(target.port(), &dump_of("REDIS0010", &[record(value[0], "s", &value[1..])]));
    assert!(code == Some(1) && text.contains("max-pair-bytes") && !text.contains("deleted"), "{text}");
    client.check(&[("GET s", "$3\r\nold\r\n")]);
}
