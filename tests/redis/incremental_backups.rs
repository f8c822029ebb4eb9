//! Tests of `annulus backup` when it reads only what has changed.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::backup_tools::{delaying_proxy, run_at};
use crate::server::Server;

const PROBES: [&str; 8] = [
    "MGET key:0 key:1 key:2 key:3 key:4 key:5 added",
    "PEXPIRETIME key:3",
    "LRANGE edited 0 -1",
    "LRANGE {edited}untouched 0 -1",
    "LRANGE untouched 0 -1",
    "HGETALL fields",
    "SELECT 1",
    "MGET a b",
];

fn run(node: &Server, lines: &[&str]) -> Vec<String> {
    let mut client = node.connect();
    let replies = Vec::from_iter(lines.iter().map(|line| client.line(line)));
    assert!(!replies.iter().any(|reply| reply.starts_with('-')), "{lines:?}");
    replies
}

fn with_strings(keys: usize) -> Server {
    let node = Server::start();
    for first in (0..keys).step_by(500) {
        let pairs = Vec::from_iter((first..first + 500).map(|number| format!("key:{number} {number:0100}")));
        run(&node, &[&format!("MSET {}", pairs.join(" "))]);
    }
    node
}

/// Takes a backup, deletes the earlier ones, and returns the bytes that the node has read for it.
fn back_up(node: &Server, location: &Path, flags: &[&str]) -> u64 {
    let read_bytes = || -> u64 {
        let metrics = node.http("/metrics");
        let value = metrics.lines().find_map(|line| line.strip_prefix("annulus_backup_read_bytes_total "));
        value.and_then(|value| value.parse().ok()).expect("a counter")
    };
    let before = read_bytes();
    let words = ["backup", "--to", location.to_str().expect("a short path"), "--keep", "1"];
    run_at(node, &[&words[..], flags].concat());
    read_bytes() - before
}

#[track_caller]
fn check_restore(node: &Server, location: &Path, keys: usize) {
    let target = Server::start();
    let output = run_at(&target, &["restore", "--from", location.to_str().expect("a short path")]);
    assert!(run(&target, &PROBES) == run(node, &PROBES), "{output}");
    assert_eq!(target.connect().number("DBSIZE"), keys as i64, "{output}");
}

#[test]
fn bytes_read_follow_the_changes_and_not_the_size() {
    for keys in [1000, 10_000] {
        let (node, location) = (with_strings(keys), tempfile::tempdir().expect("a temporary directory"));
        let full = back_up(&node, location.path(), &[]);
        assert!(full > 100 * keys as u64, "{full} for {keys}");
        let unchanged = back_up(&node, location.path(), &[]);
        assert!(unchanged < 1000, "{unchanged} for {keys}");
        run(&node, &["MSET key:0 a key:1 b added c", "DEL key:2"]);
        let changed = back_up(&node, location.path(), &[]);
        assert!((unchanged + 1..3000).contains(&changed), "{changed} for {keys}");
        check_restore(&node, location.path(), keys);
        assert!(back_up(&node, location.path(), &["--full"]) > full * 9 / 10);
    }
}

#[test]
fn interrupted_backup_has_released_and_later_reuses_what_it_has_stored() {
    const KEYS: usize = 2000;
    for signal in [Signal::KILL, Signal::TERM] {
        let (node, location) = (with_strings(KEYS), tempfile::tempdir().expect("a temporary directory"));
        // The first slot of the seventh of eight ranges.
        let (address, delayed) = delaying_proxy(&node, "\r\n12288\r\n");
        let mut command = Command::new(env!("CARGO_BIN_EXE_annulus"));
        command.args(["backup", "--jobs", "1", "--at", &address, "--to"]).arg(location.path()).stderr(Stdio::null());
        let mut tool = command.spawn().expect("the binary exists");
        let _request = delayed.recv_timeout(Duration::from_secs(60)).expect("the tool gets there");

        let checkpoints = || Vec::from_iter(location.path().join("unfinished").read_dir().expect("a folder").flatten());
        let checkpoint = std::fs::read_to_string(checkpoints()[0].path()).expect("a text file");
        let token =
            checkpoint.split("\"snapshot\":\"").nth(1).and_then(|rest| rest.split('"').next()).expect("a token");
        let read = |slot: &[u8]| node.connect().call(&[b"BACKUP", b"READ", token.as_bytes(), slot, slot, b""]);
        assert!(read(b"12287").starts_with(b"-NOBACKUP") && read(b"12288").starts_with(b"*3"));

        kill_process(Pid::from_child(&tool), signal).expect("it runs");
        assert!(!tool.wait().expect("it has run").success());
        run(&node, &["MSET key:0 a key:1 b added c", "DEL key:2 key:4"]);
        let resumed = back_up(&node, location.path(), &[]);
        assert!(checkpoints().is_empty());
        check_restore(&node, location.path(), KEYS - 1);
        let full = back_up(&node, location.path(), &["--full"]);
        assert!(resumed < full / 3, "{resumed} of {full}");
    }
}

#[test]
fn every_kind_of_change_reaches_the_next_backup() {
    let (mut node, location) = (with_strings(500), tempfile::tempdir().expect("a temporary directory"));
    let elements = Vec::from_iter((0..1000).map(|number| format!("{number:0100}"))).join(" ");
    for key in ["edited", "{edited}untouched", "untouched"] {
        run(&node, &[&format!("RPUSH {key} {elements}")]);
    }
    run(&node, &["HSET fields a 1 b 2", "SELECT 1", "MSET a 1 b 2"]);
    let full = back_up(&node, location.path(), &[]);
    let changes: [(&[&str], usize); 4] = [
        (&["LSET edited 500 x", "PEXPIREAT key:3 4102444800000", "DEL key:1"], 503),
        (&["PEXPIRE key:4 1", "HPEXPIRE fields 1 FIELDS 1 a", "PERSIST key:3"], 502),
        (&["SELECT 1", "FLUSHDB", "SET b 3"], 502),
        (&["MULTI", "RENAME key:5 added", "DEL edited", "EXEC"], 501),
    ];
    for (lines, keys) in changes {
        run(&node, lines);
        let read = back_up(&node, location.path(), &[]);
        assert!(read < full - 100_000, "{read} of {full} after {lines:?}");
        check_restore(&node, location.path(), keys);
    }
    run(&node, &["DEL key:0"]);
    node.signal(Signal::TERM);
    node.wait_until_it_ends();
    node.start_again(&[]);
    back_up(&node, location.path(), &[]);
    check_restore(&node, location.path(), 500);
    run(&node, &["FLUSHALL", "SET added 1"]);
    back_up(&node, location.path(), &[]);
    check_restore(&node, location.path(), 1);
}
