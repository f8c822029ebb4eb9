//! Tests that JSON documents and Bloom filters work wherever other types do.

use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::thread;

use crate::backup_tools::run_at;
use crate::bloom::items;
use crate::bootstrap::wait_until;
use crate::command_line::annulus;
use crate::everywhere::connected_cluster;
use crate::json::expect;
use crate::server::{Connection, Server};

const WRONG_TYPE: &str = "-WRONGTYPE Operation against a key holding the wrong kind of value";

/// Commands on the key `k`.
struct Sample {
    create: &'static str,
    update: &'static str,
    read: &'static str,
    event: &'static str,
    category: &'static str,
}

const SAMPLES: [Sample; 4] = [
    Sample {
        create: r#"JSON.SET k $ {"n":1}"#,
        update: "JSON.NUMINCRBY k n 1",
        read: "JSON.GET k",
        event: "json.numincrby",
        category: "json",
    },
    Sample { create: "BF.ADD k a", update: "BF.ADD k b", read: "BF.MEXISTS k a b", event: "bf.add", category: "bloom" },
    Sample {
        create: "BF.INSERT k CAPACITY 300000 ITEMS a",
        update: "BF.ADD k b",
        read: "BF.MEXISTS k a b",
        event: "bf.add",
        category: "bloom",
    },
    Sample {
        create: "BF.INSERT k CAPACITY 300000 SEED the-seed-of-a-filter-from-valkey ITEMS a",
        update: "BF.ADD k b",
        read: "BF.MEXISTS k a b",
        event: "bf.add",
        category: "bloom",
    },
];

fn run_cases(nodes: &[Server]) {
    let cases: [fn(&Sample, &mut Connection, &mut Connection); 5] = [
        key_commands_keep_value_and_ttl,
        updates_abort_watches,
        scripts_update,
        updates_are_announced,
        categories_apply,
    ];
    for (turn, sample) in SAMPLES.iter().enumerate() {
        for case in cases {
            let [mut client, mut other] = [0, 1].map(|next| nodes[(turn + next) % nodes.len()].connect());
            client.line("DEL k copy moved");
            assert!(!client.line(sample.create).starts_with('-'));
            case(sample, &mut client, &mut other);
        }
    }
    documents_are_no_other_type(&mut nodes[0].connect());
}

#[test]
fn on_one_node() {
    run_cases(&[Server::start()]);
}

#[test]
fn through_any_node_of_three() {
    run_cases(&connected_cluster(&["--request-timeout", "20s"]));
}

fn dump(client: &mut Connection, key: &str) -> Vec<u8> {
    let reply = client.call(&[b"DUMP", key.as_bytes()]);
    let start = reply.iter().position(|byte| *byte == b'\n').expect("a bulk string") + 1;
    reply[start..reply.len() - 2].to_vec()
}

fn key_commands_keep_value_and_ttl(sample: &Sample, client: &mut Connection, other: &mut Connection) {
    expect(client, &[("PEXPIREAT k 4102444800123", ":1")]);
    client.line(sample.update);
    let value = client.line(sample.read);
    let payload = dump(client, "k");
    assert_eq!(payload[0], 7, "the type of a module's value");
    expect(client, &[("COPY k copy", ":1"), ("DEL k", ":1"), ("RENAME copy moved", "+OK"), ("RENAME moved k", "+OK")]);
    other.check(&[(sample.read, &value), ("PEXPIRETIME k", ":4102444800123\r\n"), ("PEXPIRE k 1", ":1\r\n")]);
    other.until("EXISTS k", 0);
    assert_eq!(other.call(&[b"RESTORE", b"k", b"0", &payload]), b"+OK\r\n");
    client.check(&[(sample.read, &value)]);
    assert!(dump(client, "k") == payload);
}

fn updates_abort_watches(sample: &Sample, client: &mut Connection, other: &mut Connection) {
    expect(other, &[("WATCH k", "+OK"), ("MULTI", "+OK"), (sample.read, "+QUEUED")]);
    expect(client, &[("MULTI", "+OK"), (sample.update, "+QUEUED"), (sample.read, "+QUEUED")]);
    let replies = client.line("EXEC");
    expect(other, &[("EXEC", "*-1")]);
    assert!(replies.starts_with("*2") && replies.ends_with(&other.line(sample.read)), "{replies}");
}

fn scripts_update(sample: &Sample, client: &mut Connection, other: &mut Connection) {
    let call = |line: &str| format!("redis.call('{}')", line.replace(' ', "','"));
    let before = other.line(sample.read);
    let after = client.line(&format!("EVAL {};return({}) 1 k", call(sample.update), call(sample.read)));
    assert_ne!(after, before);
    other.check(&[(sample.read, &after)]);
}

fn updates_are_announced(sample: &Sample, client: &mut Connection, other: &mut Connection) {
    expect(client, &[("CONFIG SET notify-keyspace-events Kd", "+OK")]);
    other.line("HELLO 3");
    expect(other, &[("SUBSCRIBE __keyspace@0__:k", ">3 subscribe __keyspace@0__:k :1"), ("CLIENT TRACKING ON", "+OK")]);
    other.line(sample.read);
    client.line(sample.update);
    let mut missing = vec![format!("\r\n{}\r\n", sample.event), "invalidate\r\n*1\r\n$1\r\nk\r\n".to_owned()];
    while !missing.is_empty() {
        let push = String::from_utf8(other.reply()).expect("text");
        missing.retain(|end| !push.ends_with(end));
    }
    expect(client, &[("CONFIG SET notify-keyspace-events ''", "+OK")]);
}

fn categories_apply(sample: &Sample, client: &mut Connection, other: &mut Connection) {
    let rules = format!("ACL SETUSER reader reset on nopass ~k +@{} -@write", sample.category);
    expect(client, &[(&rules, "+OK")]);
    expect(other, &[("AUTH reader x", "+OK")]);
    other.check(&[(sample.read, &client.line(sample.read))]);
    for denied in [sample.update, "GET k", "JSON.MGET k copy $"] {
        assert!(other.line(denied).starts_with("-NOPERM"), "{denied}");
    }
}

fn documents_are_no_other_type(client: &mut Connection) {
    // Its text is long enough to be left out of a read that needs no value.
    let document = format!("[{}0]", "1,".repeat(40_000));
    expect(client, &[("DEL k", ":1"), (&format!("JSON.SET k $ {document}"), "+OK"), ("SET text 1", "+OK")]);
    for line in [
        "GET k",
        "APPEND k x",
        "STRLEN k",
        "LLEN k",
        "SUNION k",
        "SORT k",
        "VGET k",
        "JSON.GET text",
        "JSON.SET text $ 1",
    ] {
        expect(client, &[(line, WRONG_TYPE)]);
    }
    expect(
        client,
        &[
            ("TYPE k", "+ReJSON-RL"),
            ("MULTI", "+OK"),
            ("TYPE k", "+QUEUED"),
            ("EXISTS k text", "+QUEUED"),
            ("JSON.ARRLEN k", "+QUEUED"),
            ("EXEC", "*3 +ReJSON-RL :2 :40001"),
            ("MGET k text", "*2 $-1 1"),
            ("OBJECT ENCODING k", "raw"),
            ("SCAN 0 COUNT 100000 TYPE rejson-rl", "*2 0 *1 k"),
        ],
    );
    assert!(client.number("MEMORY USAGE k") > 80_000);
    expect(client, &[("SET k text", "+OK"), ("GET k", "text")]);
}

#[test]
fn clients_find_the_modules() {
    let server = Server::start();
    let mut client = server.connect();
    expect(
        &mut client,
        &[("MODULE LIST", "*2 *8 name ReJSON ver :20800 path  args *0 *8 name bf ver :20800 path  args *0")],
    );
    assert!(client.line("HELLO 2").ends_with(&client.line("MODULE LIST")));
    assert!(client.line("INFO").contains("\r\nmodule:name=bf,ver=20800,"));
    assert!(client.line("COMMAND LIST FILTERBY MODULE bf").starts_with("*11\r\n"));
}

#[test]
fn both_are_refused_until_the_upgrade_is_finished() {
    let upgraded = Server::start();
    let mut source = upgraded.connect();
    let held = Server::with(&["--upgrade-hold", "yes"]);
    let mut client = held.connect();
    for sample in SAMPLES {
        source.line("DEL k");
        source.line(sample.create);
        let restored =
            String::from_utf8(client.call(&[b"RESTORE", b"k", b"0", &dump(&mut source, "k")])).expect("text");
        for reply in [client.line(sample.create), client.line("JSON.MSET k $ 1"), restored] {
            assert!(reply.contains("need protocol level 4"), "{reply}");
        }
    }
    expect(&mut client, &[("EXISTS k", ":0"), ("RING FINALIZE", "+OK"), ("JSON.SET k $ 1", "+OK")]);
}

#[test]
fn modules_are_listed_only_once_their_commands_work() {
    let held = Server::with(&["--upgrade-hold", "yes"]);
    let mut client = held.connect();
    let commands = ["MODULE LIST", "HELLO 2", "INFO modules"];
    assert_eq!(commands.map(|command| client.line(command).contains("ReJSON")), [false; 3]);
    expect(&mut client, &[("RING FINALIZE", "+OK")]);
    assert_eq!(commands.map(|command| client.line(command).contains("ReJSON")), [true; 3]);
}

#[test]
fn documents_are_evicted() {
    let server = Server::with(&["--max-data-bytes", "1MB", "--maxmemory-policy", "allkeys-random"]);
    let mut client = server.connect();
    for key in 0..100 {
        client.line(&format!("JSON.SET {key} $ \"{}\"", "x".repeat(20_000)));
    }
    wait_until("that half are evicted", || server.connect().number("DBSIZE") < 60);
}

/// Returns the port of a proxy that hides from INFO that the server is Annulus, which an import refuses as its source.
fn disguised_as_redis(port: u16) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let own_port = listener.local_addr().expect("an address").port();
    thread::spawn(move || -> io::Result<()> {
        loop {
            let (mut client, _) = listener.accept()?;
            let mut server = TcpStream::connect(("127.0.0.1", port))?;
            let [mut requests, mut forwarded] = [client.try_clone()?, server.try_clone()?];
            thread::spawn(move || io::copy(&mut requests, &mut forwarded));
            thread::spawn(move || -> io::Result<()> {
                let mut buffer = vec![0; 64 << 10];
                while let count @ 1.. = server.read(&mut buffer)? {
                    if let Some(at) =
                        buffer[..count.min(4096)].windows(20).position(|name| name == b"collection_max_bytes")
                    {
                        buffer[at] = b'_';
                    }
                    client.write_all(&buffer[..count])?;
                }
                Ok(())
            });
        }
    });
    own_port
}

#[test]
fn both_survive_backups_and_exports() {
    let source = Server::start();
    let mut client = source.connect();
    expect(
        &mut client,
        &[
            (r#"JSON.SET small $ {"z":0.1,"a":[18446744073709551615,"é"]}"#, "+OK"),
            (&format!("JSON.SET large $ \"{}\"", "x".repeat(1_200_000)), "+OK"),
            ("BF.RESERVE chunked 0.01 100000", "+OK"),
            // Above the limit for pairs of the target, so that RESTORE cannot carry it.
            ("BF.RESERVE huge 0.01 1600000", "+OK"),
            ("BF.INSERT seeded CAPACITY 50 SEED the-seed-of-a-filter-from-valkey", "*0"),
            ("PEXPIREAT large 4102444800123", ":1"),
            ("PEXPIREAT huge 4102444800123", ":1"),
        ],
    );
    for key in ["scaled", "chunked", "huge", "seeded"] {
        client.line(&format!("BF.MADD {key}{}", items(0..400)));
    }
    let directory = tempfile::tempdir().expect("a temporary directory");
    let [backups, file] = ["backups", "dump.rdb"].map(|name| directory.path().join(name).display().to_string());
    let target = Server::with(&["--max-pair-bytes", "2MB", "--max-string-bytes", "8MB"]);
    let mut copy = target.connect();
    let from = format!("redis://127.0.0.1:{}", disguised_as_redis(source.port()));
    let copies: [[&[&str]; 2]; 2] =
        [[&["backup", "--to", &backups], &["restore", "--from", &backups]], [&["export", &file], &["import", &file]]];
    for [save, load] in copies {
        expect(&mut copy, &[("FLUSHALL", "+OK")]);
        run_at(&source, save);
        run_at(&target, load);
        for key in ["small", "large", "scaled", "chunked", "huge", "seeded"] {
            assert!(dump(&mut client, key) == dump(&mut copy, key), "{key} after {load:?}");
            let expiry = format!("PEXPIRETIME {key}");
            assert_eq!(client.number(&expiry), copy.number(&expiry), "{key}");
        }
    }
    run_at(&target, &["import", "--from", &from, "--verify"]);
    expect(&mut copy, &[("JSON.NUMINCRBY small z 1", "1.1"), ("BF.ADD huge new", ":1"), ("BF.ADD seeded new", ":1")]);
    let (code, report) =
        annulus(&["import", "--from", &from, "--verify", "--at", &format!("127.0.0.1:{}", target.port())]);
    assert!(code == Some(1) && report.matches("different value").count() == 3, "{report}");
}
