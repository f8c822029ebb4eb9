//! Tests of `annulus backup`, `export` and `restore` beside other tools. `compat/backup` tests them on clusters.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};
use std::{io, thread};

use crate::bootstrap::{all_are_connected, start_cluster, wait_until};
use crate::client_memory::metric;
use crate::command_line::annulus;
use crate::restore_live::run;
use crate::server::Server;

pub(crate) fn run_at(server: &Server, words: &[&str]) -> String {
    let (code, text) = annulus(&[words, &["--at", &format!("127.0.0.1:{}", server.port())]].concat());
    assert_eq!(code, Some(0), "{text}");
    text
}

#[test]
fn copies_taken_during_an_import_have_real_ttls() {
    const REAL: i64 = 4_102_444_800_000;
    const LATE: i64 = REAL + (6 << 43);
    let source = Server::start();
    let mut client = source.connect();
    client.line(&format!("SET string 1 PXAT {LATE}"));
    client.line(&format!("SET overdue 1 PXAT {}", LATE - REAL + 1000));
    for field in 0..40 {
        client.line(&format!("HSETEX large PXAT {LATE} FIELDS 1 {field} {}", "x".repeat(30_000)));
    }
    for key in ["small", "large"] {
        client.line(&format!("HSET {key} late 1 real 2 permanent 3"));
        client.line(&format!("HPEXPIREAT {key} {LATE} FIELDS 1 late"));
        client.line(&format!("HPEXPIREAT {key} {} FIELDS 1 real", REAL + 1));
    }
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let [backups, dump] = ["backups", "dump.rdb"].map(|name| temp_dir.path().join(name).display().to_string());
    let copies: [[&[&str]; 2]; 3] = [
        [&["backup", "--to", &backups], &["restore", "--from", &backups]],
        [&["export", &dump, "--field-ttls", "redis"], &["import", &dump]],
        [&["export", &dump, "--field-ttls", "valkey"], &["import", &dump]],
    ];
    let target = Server::start();
    let mut copy = target.connect();
    for is_importing in [false, true] {
        let expiry = if is_importing { REAL } else { LATE };
        for [save, load] in copies {
            assert_eq!(run_at(&source, save).contains("a live import is unfinished"), is_importing);
            run_at(&target, load);
            assert_eq!(copy.number("PEXPIRETIME string"), expiry, "{save:?}");
            assert_eq!(copy.number("EXISTS overdue annulus:unfinished-import"), i64::from(!is_importing));
            let fields = format!("*3\r\n:{expiry}\r\n:{}\r\n:-1\r\n", REAL + 1);
            copy.check(&[
                ("HPEXPIRETIME small FIELDS 3 late real permanent", &fields),
                ("HPEXPIRETIME large FIELDS 3 late real permanent", &fields),
                ("HLEN large", ":43\r\n"),
                ("FLUSHALL", "+OK\r\n"),
            ]);
        }
        client.line("SET annulus:unfinished-import {}");
    }
}

#[test]
fn a_copy_taken_during_a_restore_warns() {
    let (source, temp_dir) = (Server::start(), tempfile::tempdir().expect("a temporary directory"));
    let [backups, dump] = ["backups", "dump.rdb"].map(|name| temp_dir.path().join(name).display().to_string());
    for is_restoring in [false, true] {
        for save in [&["backup", "--to", &backups][..], &["export", &dump]] {
            assert_eq!(run_at(&source, save).contains("a restore is running or was interrupted"), is_restoring);
        }
        let restored = run_at(&Server::start(), &["restore", "--from", &backups]);
        assert_eq!(restored.contains("this backup was taken during a restore"), is_restoring, "{restored}");
        source.connect().line("SET annulus:unfinished-restore {}");
    }
}

/// Starts a proxy for `server` that stops a request just before `text`. Returns its address, and a channel with a handle
/// for each such request. Dropping the handle lets the rest pass, and dropping the channel all later requests.
pub(crate) fn delaying_proxy(server: &Server, text: &'static str) -> (String, Receiver<Sender<()>>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("it is bound").to_string();
    let port = server.port();
    let (report, delayed) = channel();
    let relay = move |mut client: TcpStream| -> io::Result<()> {
        let mut node = TcpStream::connect(("127.0.0.1", port))?;
        let (mut from, mut to) = (node.try_clone()?, client.try_clone()?);
        thread::spawn(move || {
            drop(io::copy(&mut from, &mut to));
            to.shutdown(Shutdown::Both)
        });
        let mut buffer = [0; 4096];
        while let Ok(length @ 1..) = client.read(&mut buffer) {
            let (handle, released) = channel();
            let found = buffer[..length].windows(text.len()).position(|bytes| bytes == text.as_bytes());
            let (head, rest) = buffer[..length].split_at(found.unwrap_or(length));
            node.write_all(head)?;
            if found.is_some() && report.send(handle).is_ok() {
                released.recv().expect_err("the handle is only dropped");
            }
            node.write_all(rest)?;
        }
        node.shutdown(Shutdown::Write)
    };
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let relay = relay.clone();
            thread::spawn(move || relay(client));
        }
    });
    (address, delayed)
}

fn fill(server: &Server, word: &str) {
    let mut client = server.connect();
    client.line(&format!("SET string {word}-string"));
    client.line(&format!("HSET hash field {word}-field"));
    let library = format!("#!lua name=l\nredis.register_function('f', function() return '{word}-code' end)");
    client.call(&[b"FUNCTION", b"LOAD", b"REPLACE", library.as_bytes()]);
}

fn check_filled(server: &Server, word: &str) {
    server.connect().check(&[
        ("GET string", &format!("$10\r\n{word}-string\r\n")),
        ("HGET hash field", &format!("$9\r\n{word}-field\r\n")),
        ("FCALL f 0", &format!("$8\r\n{word}-code\r\n")),
        ("EXISTS annulus:unfinished-restore", ":0\r\n"),
    ]);
}

fn wait_until_others_disconnect(server: &Server) {
    let begun = Instant::now();
    let mut client = server.connect();
    while !client.line("INFO clients").contains("connected_clients:1\r\n") {
        assert!(begun.elapsed() < Duration::from_secs(60), "a connection stays open");
        thread::sleep(Duration::from_millis(10));
    }
}

fn old_backup() -> tempfile::TempDir {
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let source = Server::start();
    fill(&source, "old");
    run_at(&source, &["backup", "--to", temp_dir.path().to_str().expect("a short path")]);
    temp_dir
}

#[test]
fn delayed_restore_writes_nothing_after_another_has_finished() {
    let temp_dir = old_backup();
    let backups = temp_dir.path().to_str().expect("a short path");
    thread::scope(|scope| {
        for text in ["\r\nNX\r\n", "FENCE", "IFEQ", "old-code", "old-string", "old-field"] {
            scope.spawn(move || {
                let target = Server::start();
                let (proxy, delayed) = delaying_proxy(&target, text);
                let first = scope.spawn(move || annulus(&["restore", "--from", backups, "--at", &proxy]));
                let request = delayed.recv_timeout(Duration::from_secs(60)).expect("the restore sends it");
                run_at(&target, &["restore", "--from", backups]);
                fill(&target, "new");
                drop((delayed, request));
                let (code, output) = first.join().expect("the restore ends");
                assert_eq!(code, Some(2), "{text}: {output}");
                wait_until_others_disconnect(&target);
                check_filled(&target, "new");
            });
        }
    });
}

#[test]
fn restore_needs_no_permission_for_its_fence() {
    let temp_dir = old_backup();
    let backups = temp_dir.path().to_str().expect("a short path");
    let target = Server::start();
    let user = "ACL SETUSER tool on >secret ~* +info +select +scan +type +get +set +del +restore +function|load";
    target.connect().check(&[(user, "+OK\r\n")]);
    let output = run_at(&target, &["restore", "--from", backups, "--user", "tool", "--requirepass", "secret"]);
    assert!(!output.contains("older release"), "{output}");
    check_filled(&target, "old");
}

/// The bytes that all `nodes` have appended to their WALs.
fn logged_bytes(nodes: &[Server]) -> u64 {
    nodes.iter().map(|node| metric(node, "annulus_log_bytes_total")).sum()
}

#[test]
fn restore_logs_each_string_once_and_needs_no_transactions_at_any_size() {
    for keys in [400, 4000] {
        let (source, temp_dir) = (Server::start(), tempfile::tempdir().expect("a temporary directory"));
        let backups = temp_dir.path().to_str().expect("a short path");
        // In a large backup, too, all keys of a batch have the same slot.
        let script = "for i = 1, ARGV[1] / 2 do local value = string.rep('x', 1000) .. i \
            redis.call('SET', '{a}' .. i, value) redis.call('SET', '{a}ttl' .. i, value, 'PXAT', '4102444800000') end";
        source.connect().call(&[b"EVAL", script.as_bytes(), b"0", keys.to_string().as_bytes()]);
        run_at(&source, &["backup", "--to", backups]);
        let nodes = start_cluster(&["--request-timeout", "5s"]);
        wait_until("that all are connected", || all_are_connected(&nodes));
        let before = logged_bytes(&nodes);
        let output = run_at(&nodes[0], &["restore", "--from", backups]);
        assert!(output.contains(&format!("{keys} keys")), "{output}");
        let per_key = (logged_bytes(&nodes) - before) / keys;
        println!("{per_key} bytes logged per key for {keys} keys");
        // Each value has 1,000 bytes and three replicas, one of which may still be behind.
        assert!((2000..4000).contains(&per_key), "{per_key} bytes logged per key for {keys} keys");
        let metrics = nodes[0].http("/metrics");
        let runs = metrics.lines().find_map(|line| line.strip_prefix("annulus_pipeline_runs_total "));
        assert!(matches!(runs, Some("0" | "1")), "{runs:?} transactions for {keys} keys");
        for line in ["MGET {a}1 {a}200 {a}ttl200", "PEXPIRETIME {a}ttl1", "PEXPIRETIME {a}1"] {
            assert_eq!(nodes[1].connect().line(line), source.connect().line(line), "{line}");
        }
    }
}

#[test]
fn fence_closes_a_connection_unless_its_user_can_read_the_prefix() {
    let server = Server::start();
    let mut admin = server.connect();
    for line in ["MSET claim mine:1 hidden mine:1", "RPUSH claims mine", "ACL SETUSER app on nopass ~c* +@all"] {
        admin.line(line);
    }
    for (fence, reply) in [
        ("claim mine", ":1"),
        ("claim yours", "-FENCED"),
        ("claimed ''", "-FENCED"),
        ("claims ''", "-FENCED"),
        ("hidden mine", "-NOPERM"),
        ("hidden yours", "-NOPERM"),
        ("claim yours FENCE claim mine", "-FENCED"),
        ("claim mine FENCE claim yours", "-FENCED"),
        ("hidden mine FENCE claim mine", "-NOPERM"),
    ] {
        let mut client = server.connect();
        assert!(client.line(&format!("HELLO 2 AUTH app any FENCE {fence}")).starts_with('*'));
        assert!(client.line("INCR count").starts_with(reply), "{fence}");
        assert!(reply == ":1" || client.is_closed(), "{fence}");
    }
    admin.check(&[
        ("GET count", "$1\r\n1\r\n"),
        ("MULTI", "+OK\r\n"),
        ("HELLO 2 FENCE claim yours", "+QUEUED\r\n"),
        ("EXEC", "*1\r\n-ERR Syntax error in HELLO option 'FENCE'\r\n"),
        ("CONFIG SET requirepass secret", "+OK\r\n"),
    ]);
    server.connect().check(&[("HELLO 2 FENCE claim", "-ERR Syntax error in HELLO option 'FENCE'\r\n")]);
    assert!(server.connect().line("HELLO 2 FENCE claim mine").starts_with("-NOAUTH"));
}

#[test]
fn keep_spares_the_last_backup_with_keys() {
    let node = Server::start();
    let directory = tempfile::tempdir().expect("a temporary directory");
    let backups = directory.path().to_str().expect("a short path");
    let back_up = |change: &str| {
        node.connect().line(change);
        let output = run_at(&node, &["backup", "--to", backups, "--keep", "2"]);
        let (_, listing) = annulus(&["backups", "--from", backups]);
        let keys: Vec<&str> = listing.lines().skip(1).filter_map(|row| row.split_whitespace().nth(1)).collect();
        (keys.join(" "), output.contains("is kept in spite of --keep"))
    };
    back_up("SET a 1");
    back_up("SET b 1");
    assert_eq!(back_up("FLUSHALL"), ("2 0".to_owned(), false));
    assert_eq!(back_up("PING"), ("2 0 0".to_owned(), true));
    assert_eq!(back_up("PING"), ("2 0 0".to_owned(), true));
    assert_eq!(back_up("SET c 1"), ("0 1".to_owned(), false));
}

#[test]
fn near_miss_of_a_url_gets_a_warning() {
    let node = Server::start();
    let is_warned = |to| run_at(&node, &["backup", "--to", to]).contains("is taken as a local directory");
    for to in ["s3:/bucket", "s3:bucket", "S3:/bucket/path", "s3//bucket", "me@host:/backups"] {
        assert!(is_warned(to), "{to}");
    }
    for to in ["./s3:/bucket", "s3/bucket", "s3", "daily-12:30"] {
        assert!(!is_warned(to), "{to}");
    }
    let (code, output) = annulus(&["backups", "--from", "s3:/bucket"]);
    assert!(code == Some(2) && output.contains("write s3://BUCKET/PATH"), "{output}");
}

#[test]
fn keep_does_not_count_backups_of_an_unfinished_restore() {
    let node = Server::start();
    let directory = tempfile::tempdir().expect("a temporary directory");
    let backups = directory.path().to_str().expect("a short path");
    let back_up = |changes: &str| {
        run(&node, changes);
        run_at(&node, &["backup", "--to", backups, "--keep", "2"]);
        let (_, listing) = annulus(&["backups", "--from", backups]);
        Vec::from_iter(listing.lines().skip(1).filter_map(|row| row.split_whitespace().nth(1))).join(" ")
    };
    back_up("MSET a 1 b 1 c 1");
    back_up("SET d 1");
    assert_eq!(back_up("FLUSHALL; SET annulus:unfinished-restore {}"), "3 4 1");
    assert_eq!(back_up("SET a 1"), "3 4 1 2");
    assert_eq!(back_up("FLUSHALL"), "4 1 2 0");
    // The partial backup may have writes that no other has.
    assert_eq!(back_up("PING"), "4 2 0 0");
    assert_eq!(back_up("SET a 1"), "0 1");
}

#[test]
fn export_refuses_what_is_not_a_file() {
    let node = Server::start();
    let at = format!("127.0.0.1:{}", node.port());
    for (to, hint) in [("-", "standard output"), ("s3://bucket/dump.rdb", "only a local file")] {
        let (code, output) = annulus(&["export", to, "--at", &at]);
        assert!(code == Some(2) && output.contains(hint), "{output}");
    }
}
