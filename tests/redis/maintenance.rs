//! Tests of `annulus check`, `salvage` and `snapshot`, and of the SNAPSHOT command.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use annulus::cli::{LostLedger, SalvageMode, salvage};
use annulus_env::Env;
use annulus_env::os::OsDisk;
use annulus_env::sim::SimMachine;
use redis::FromRedisValue as _;
use rustix::process::Signal;

use crate::backup_command::{call, connect};
use crate::command_line::annulus;
use crate::server::{Connection, Server};

fn run_on(data: &Path, command: &str, flags: &[&str]) -> (Option<i32>, String) {
    annulus(&[&[command, "--data", data.to_str().expect("a short path")], flags].concat())
}

/// Returns the WAL segment with the most data.
fn largest_wal_segment(data: &Path) -> PathBuf {
    let entries = std::fs::read_dir(data.join("store")).expect("it is there");
    let logs = entries.filter_map(|entry| Some(entry.ok()?.path()));
    let used = |path: &PathBuf| {
        let bytes = std::fs::read(path).expect("a file");
        bytes.len() - bytes.iter().rev().take_while(|byte| **byte == 0).count()
    };
    let logs = logs.filter(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("log-")));
    logs.max_by_key(used).expect("there is a log")
}

fn stop(server: &mut Server) {
    server.signal(Signal::TERM);
    assert_eq!(server.wait_until_it_ends().0, Some(0));
}

#[test]
fn damaged_wal_is_reported_and_salvaged() {
    let mut server = Server::with(&["--durability", "sync"]);
    let data = server.data();
    let mut client = server.connect();
    for number in 0..20 {
        client.check(&[(&format!("SET key{number} value{number} EX 1000"), "+OK\r\n")]);
    }
    let (code, text) = run_on(&data, "check", &[]);
    assert_eq!(code, Some(1));
    assert!(text.contains(&format!("the data directory {} is in use by another process", data.display())), "{text}");
    stop(&mut server);
    let (code, text) = run_on(&data, "check", &[]);
    assert!(code == Some(0) && text.contains("sound"), "{text}");
    assert!(run_on(&data, "salvage", &["--write"]).1.contains("nothing was changed"));

    let log = largest_wal_segment(&data);
    let mut bytes = std::fs::read(&log).expect("a file");
    let value = bytes.windows(6).position(|piece| piece == b"value3").expect("it was acknowledged");
    bytes[value] ^= 4;
    std::fs::write(&log, &bytes).expect("a file");
    let name = log.file_name().expect("it has a name").to_string_lossy().into_owned();
    let (code, text) = run_on(&data, "check", &["--json"]);
    assert!(code == Some(1) && text.contains(&name) && text.contains("\"sound\":false"), "{text}");
    let (code, text) = run_on(&data, "salvage", &[]);
    assert!(code == Some(1) && text.contains("pass --write") && text.contains(&name), "{text}");
    assert_eq!(std::fs::read(&log).expect("a file"), bytes, "nothing was changed");
    server.start_again_without_waiting(&[]);
    let (code, output) = server.wait_until_it_ends();
    let remedy = format!("`annulus salvage --data {}`", data.display());
    assert!(code == Some(1) && output.contains(&name) && output.contains(&remedy), "{output}");
    let (code, text) = run_on(&data, "salvage", &["--write"]);
    assert!(code == Some(0) && text.contains("bytes of writes and deletes"), "{text}");
    assert_eq!(std::fs::read(data.join("salvage-1").join(&name)).expect("a copy"), bytes);
    assert_eq!(run_on(&data, "check", &[]).0, Some(0));

    server.start_again(&[]);
    let mut client = server.connect();
    assert!(client.line("INFO persistence").contains("data_setback:salvaged"));
    assert_eq!(client.number("DBSIZE"), 19, "one frame with one write is lost");
    client.check(&[("GET key19", "$7\r\nvalue19\r\n"), ("SET key0 again", "+OK\r\n"), ("GET key0", "$5\r\nagain\r\n")]);
}

/// Salvages `data` while `path` has this mode, and asserts that it fails and changes nothing.
fn assert_salvage_is_denied(data: &Path, path: &Path, mode: u32) {
    let ledger = || std::fs::read(data.join("ledger")).expect("a file");
    let before = ledger();
    std::fs::set_permissions(path, Permissions::from_mode(mode)).expect("it is ours");
    let attempt = || {
        // Permissions bind root only on a thread without capabilities.
        #[cfg(target_os = "linux")]
        {
            use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities};
            let own = capabilities(None).expect("they can be read");
            set_capabilities(None, CapabilitySets { effective: CapabilitySet::empty(), ..own })
                .expect("they can be dropped");
        }
        let env = Env { disk: Arc::new(OsDisk), ..SimMachine::new(1).env() };
        salvage(&env, data, (SalvageMode::Write, LostLedger::Replace)).expect_err("it is denied").to_string()
    };
    let error = std::thread::scope(|scope| scope.spawn(attempt).join()).expect("it is denied");
    std::fs::set_permissions(path, Permissions::from_mode(0o700)).expect("it is ours");
    assert!(error.contains("Permission denied") && error.contains(&path.display().to_string()), "{error}");
    assert!(ledger() == before && !data.join("salvage-1").exists(), "{error}");
}

#[test]
fn permission_error_stops_salvage_with_nothing_changed() {
    let mut server = Server::start();
    let data = server.data();
    server.connect().check(&[("SET key value", "+OK\r\n")]);
    stop(&mut server);
    let current = data.join("store/CURRENT");
    for path in [&largest_wal_segment(&data), &current, &data.join("ledger")] {
        assert_salvage_is_denied(&data, path, 0o000);
    }
    let intact = std::fs::read(&current).expect("a file");
    std::fs::write(&current, "damaged").expect("a file");
    for name in ["store", "store/lock", "ledger.lock"] {
        assert_salvage_is_denied(&data, &data.join(name), 0o500);
    }
    std::fs::write(&current, intact).expect("a file");
    server.start_again(&[]);
    server.connect().check(&[("GET key", "$5\r\nvalue\r\n")]);
}

#[test]
fn node_with_a_damaged_sstable_serves_the_rest() {
    let small = ["--memtable-bytes", "4MB"];
    let mut server = Server::with(&small);
    let mut client = server.connect();
    let fill = |client: &mut Connection, keys: std::ops::Range<u32>| {
        for number in keys {
            let key = format!("k{number}");
            assert_eq!(client.call(&[b"SET", key.as_bytes(), &[b'x'; 10_000]]), b"+OK\r\n", "{key}");
        }
    };
    fill(&mut client, 0..1_000);
    while client.line("INFO persistence").contains("\r\ntables:0\r\n") {
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
    stop(&mut server);
    let entries = std::fs::read_dir(server.data().join("store")).expect("it is there");
    let paths = entries.filter_map(|entry| Some(entry.ok()?.path()));
    let table = paths.filter(|path| path.extension().is_some_and(|kind| kind == "table")).min().expect("a flush");
    let mut bytes = std::fs::read(&table).expect("a file");
    bytes[100] ^= 4;
    std::fs::write(&table, &bytes).expect("a file");

    server.start_again(&small);
    let mut client = server.connect();
    let replies: Vec<_> = (0..1_000).map(|number| client.line(&format!("STRLEN k{number}"))).collect();
    let refused = replies.iter().filter(|reply| reply.starts_with("-MISCONF")).count();
    assert!((1..10).contains(&refused), "{refused} values of 10 KB in one block");
    let mut reader = connect(&server);
    let started: BTreeMap<String, redis::Value> = call(&mut reader, "BACKUP START");
    let token = String::from_redis_value_ref(&started["token"]).expect("a token");
    let mut cursor = Vec::new();
    let error = loop {
        let page = redis::cmd("BACKUP").arg(&["READ", &token, "0", "16383"]).arg(&cursor).query(&mut reader);
        (cursor, _, _) = match page {
            Ok::<(Vec<u8>, redis::Value, i64), _>(page) => page,
            Err(error) => break error,
        };
        assert!(!cursor.is_empty(), "the backup has passed the damage");
    };
    assert_eq!(error.code(), Some("NOBACKUP"), "{error}");
    call::<()>(&mut reader, &format!("BACKUP END {token}"));
    // Enough for several compactions.
    fill(&mut client, 1_000..4_000);
    let health = server.http("/health");
    assert!(health.starts_with("HTTP/1.1 200") && health.contains("\"status\":\"degraded\""), "{health}");
    assert!(client.line("INFO persistence").contains("tables_damaged:1\r\n"));
    // The damage is logged within a second of its discovery.
    let begun = std::time::Instant::now();
    while !server.log().contains("annulus salvage") && begun.elapsed().as_secs() < 10 {
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
    stop(&mut server);
    let log = server.log();
    let mentions = log.matches("annulus salvage --data").count();
    assert!(mentions == 1 && log.contains(&*table.file_name().expect("a name").to_string_lossy()), "{log}");
}

#[test]
fn salvage_without_manifest_restores_no_flushed_keys() {
    let mut server = Server::start();
    let data = server.data();
    let mut client = server.connect();
    for number in 0..100 {
        client.check(&[(&format!("SET key{number} value"), "+OK\r\n")]);
    }
    client.check(&[("FLUSHALL", "+OK\r\n"), ("SET later value", "+OK\r\n")]);
    stop(&mut server);
    let entries = std::fs::read_dir(data.join("store")).expect("it is there");
    let paths = entries.filter_map(|entry| Some(entry.ok()?.path()));
    for manifest in paths.filter(|path| path.extension().is_some_and(|kind| kind == "manifest" || kind == "mirror")) {
        std::fs::remove_file(manifest).expect("a file");
    }
    server.start_again_without_waiting(&[]);
    let (code, output) = server.wait_until_it_ends();
    assert!(code == Some(1) && output.contains("annulus salvage --data"), "{output}");
    assert_eq!(run_on(&data, "check", &[]).0, Some(1));
    let (code, text) = run_on(&data, "salvage", &["--write"]);
    assert_eq!(code, Some(0), "{text}");
    server.start_again(&[]);
    let mut client = server.connect();
    assert_eq!(client.number("DBSIZE"), 1);
    client.check(&[("GET later", "$5\r\nvalue\r\n"), ("EXISTS key1", ":0\r\n")]);
}

#[test]
fn a_lost_ledger_is_replaced_only_when_asked() {
    let mut server = Server::start();
    let data = server.data();
    server.connect().check(&[("SET key value", "+OK\r\n")]);
    let id = server.connect().line("CLUSTER MYID");
    stop(&mut server);
    std::fs::write(data.join("ledger"), b"annulus").expect("a file");
    let (code, text) = run_on(&data, "check", &[]);
    assert!(code == Some(0) && text.contains("note: ") && text.contains("ledger at 0"), "{text}");
    std::fs::write(data.join("ledger.copy"), b"annulus").expect("a file");
    let (code, text) = run_on(&data, "check", &[]);
    assert!(code == Some(1) && text.contains("damage: ") && text.contains("ledger at 0"), "{text}");
    server.start_again_without_waiting(&[]);
    let (code, output) = server.wait_until_it_ends();
    assert!(code == Some(1) && output.contains("--new-ledger"), "{output}");
    let (code, text) = run_on(&data, "salvage", &["--write"]);
    assert!(code == Some(1) && text.contains("--new-ledger"), "{text}");
    let (code, text) = run_on(&data, "salvage", &["--write", "--new-ledger"]);
    assert!(code == Some(0) && text.contains("salvaged"), "{text}");
    assert_eq!(std::fs::read(data.join("salvage-1/ledger")).expect("a copy"), b"annulus");
    server.start_again(&[]);
    assert_ne!(server.connect().line("CLUSTER MYID"), id);
    server.connect().check(&[("GET key", "$5\r\nvalue\r\n")]);
}

#[test]
fn a_new_ledger_keeps_the_number_of_partitions() {
    let mut server = Server::with(&["--partitions", "4096", "--memtable-bytes", "4MB"]);
    let (data, mut client) = (server.data(), server.connect());
    // Many times the memtable, so that key counts have been flushed.
    for number in 0..300 {
        client.check(&[(&format!("SETRANGE key{number} 0 {}", "x".repeat(100_000)), ":100000\r\n")]);
    }
    drop(client);
    stop(&mut server);
    for name in ["ledger", "ledger.copy"] {
        std::fs::write(data.join(name), b"annulus").expect("a file");
    }
    let (code, text) = run_on(&data, "salvage", &["--write", "--new-ledger"]);
    assert!(code == Some(0) && text.contains("salvaged"), "{text}");
    server.start_again(&[]);
    server.connect().check(&[("DBSIZE", ":300\r\n"), ("STRLEN key0", ":100000\r\n")]);
}

#[test]
fn node_refuses_to_start_without_its_store() {
    let mut server = Server::start();
    let data = server.data();
    server.connect().check(&[("SET key value", "+OK\r\n")]);
    stop(&mut server);
    std::fs::rename(data.join("store"), data.join("elsewhere")).expect("a name");
    for is_there in [false, true] {
        if is_there {
            std::fs::create_dir(data.join("store")).expect("an empty place to mount a disk at");
        }
        let (code, text) = run_on(&data, "check", &[]);
        assert!(code == Some(1) && text.contains("is its disk mounted?"), "{text}");
        server.start_again_without_waiting(&[]);
        let (code, output) = server.wait_until_it_ends();
        assert!(
            code == Some(1) && output.contains("is its disk mounted?") && output.contains("annulus salvage"),
            "{output}"
        );
    }
    assert!(std::fs::read_dir(data.join("store")).expect("it is there").next().is_none(), "nothing was made there");
    std::fs::remove_dir(data.join("store")).expect("it is empty");
    std::fs::rename(data.join("elsewhere"), data.join("store")).expect("a name");
    server.start_again(&[]);
    server.connect().check(&[("GET key", "$5\r\nvalue\r\n")]);
    stop(&mut server);

    std::fs::remove_dir_all(data.join("store")).expect("it is there");
    assert!(run_on(&data, "salvage", &[]).1.contains("the whole store"));
    let (code, text) = run_on(&data, "salvage", &["--write"]);
    assert!(
        code == Some(0) && text.ends_with("\nsalvaged; nothing had to be removed\n") && !text.contains("backup: "),
        "{text}"
    );
    server.start_again(&[]);
    let mut client = server.connect();
    assert!(client.line("INFO persistence").contains("data_setback:salvaged"));
    client.check(&[("GET key", "$-1\r\n"), ("SET key again", "+OK\r\n")]);
}

#[test]
fn read_only_tools_leave_the_data_directory_unchanged() {
    let mut server = Server::start();
    let data = server.data();
    server.connect().check(&[("SET key value", "+OK\r\n")]);
    stop(&mut server);
    // Simulate a copy, or a mount on which no files can be created.
    for lock in ["ledger.lock", "store/lock"] {
        std::fs::remove_file(data.join(lock)).expect("a node locks it");
    }
    let names = |dir: &Path| {
        let entries = std::fs::read_dir(dir).expect("it is there");
        let mut names: Vec<_> = entries.map(|entry| entry.expect("an entry").file_name()).collect();
        names.sort();
        names
    };
    let before = [names(&data), names(&data.join("store"))];
    let inside = data.join("ledger.next");
    let (code, text) = run_on(&data, "snapshot", &["--to", inside.to_str().expect("a short path")]);
    assert!(code == Some(1) && text.contains("cannot be written inside its own data directory"), "{text}");
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let to = temp_dir.path().join("copy");
    for (command, flags) in
        [("check", &[][..]), ("salvage", &[]), ("snapshot", &["--to", to.to_str().expect("a short path")])]
    {
        let (code, text) = run_on(&data, command, flags);
        assert_eq!(code, Some(0), "{command}: {text}");
        assert_eq!([names(&data), names(&data.join("store"))], before, "{command}");
    }
}

#[test]
fn snapshot_under_load_is_a_consistent_prefix() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let dir = temp_dir.path().to_str().expect("a short path");
    let mut server = Server::with(&["--snapshot-dir", dir, "--memtable-bytes", "4MB"]);
    let (mut writer, mut client) = (server.connect(), server.connect());
    let value = vec![b'x'; 10_000];
    let set = |number: u32| [b"SET".to_vec(), format!("k{number}").into_bytes(), value.clone()];
    let mut write = |numbers: std::ops::Range<u32>| {
        for number in numbers {
            let words = set(number);
            writer.send(&[&words[0], &words[1], &words[2]]);
            assert_eq!(writer.reply(), b"+OK\r\n");
        }
    };
    write(0..1000);
    std::thread::scope(|scope| {
        scope.spawn(|| write(1000..2500));
        assert_eq!(client.line("SNAPSHOT one"), "+OK\r\n");
    });
    assert!(server.log().contains("snapshot created"), "{}", server.log());
    let again = client.line("SNAPSHOT one");
    assert!(again.starts_with("-ERR ") && again.contains("is not empty"), "{again}");
    for name in ["../two", "a/b", ".", ""] {
        assert!(
            String::from_utf8_lossy(&client.call(&[b"SNAPSHOT", name.as_bytes()]))
                .starts_with("-ERR invalid snapshot name")
        );
    }
    let id = client.line("CLUSTER MYID");
    assert!(client.line("INFO persistence").contains("data_setback:none\r\ndata_setback_time:0\r\n"));
    stop(&mut server);
    // Snapshot the stopped node too, then restore each snapshot in its place.
    let two = temp_dir.path().join("two");
    let (code, text) = run_on(&server.data(), "snapshot", &["--to", two.to_str().expect("a short path")]);
    assert_eq!(code, Some(0), "{text}");
    for (copy, least) in [(temp_dir.path().join("one"), 1000), (two, 2500)] {
        assert_eq!(run_on(&copy, "check", &[]).0, Some(0));
        std::fs::rename(server.data(), temp_dir.path().join(format!("old-{least}"))).expect("a name");
        std::fs::rename(&copy, server.data()).expect("a name");
        server.start_again(&[]);
        let mut client = server.connect();
        assert_eq!(client.line("CLUSTER MYID"), id);
        assert!(client.line("INFO persistence").contains("data_setback:restored\r\ndata_setback_time:1"));
        let count = client.number("DBSIZE") as u32;
        assert!((least..=2500).contains(&count), "{count}");
        for number in [0, 500, 999, count - 1] {
            assert_eq!(client.number(&format!("STRLEN k{number}")), 10_000, "k{number} of {count}");
        }
        assert_eq!(client.number(&format!("EXISTS k{count}")), 0);
        client.check(&[("SET after 1", "+OK\r\n")]);
        stop(&mut server);
    }
}

#[test]
fn snapshot_command_needs_snapshot_dir() {
    let server = Server::start();
    assert!(server.connect().line("SNAPSHOT one").starts_with("-ERR SNAPSHOT is disabled: set snapshot-dir"));
    let (code, text) = run_on(&server.data(), "snapshot", &["--to", "elsewhere"]);
    assert!(code == Some(1) && text.contains("in use by another process") && text.contains("SNAPSHOT"), "{text}");
}

#[test]
fn invalid_data_directory_is_reported() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    for command in ["check", "salvage"] {
        let (code, text) = run_on(directory.path(), command, &[]);
        assert!(code == Some(2) && text.contains("is empty") && !text.contains("--found"), "{text}");
        assert_eq!(run_on(&directory.path().join("none"), command, &[]).0, Some(1));
    }
}
