//! Tests of the tools under settings that change what a node tells its clients, and on a node that fails.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread;
use std::time::Duration;

use rustix::process::Signal;

use crate::backup_tools::delaying_proxy;
use crate::bootstrap::{all_are_connected, start_cluster_of, wait_until};
use crate::command_line::annulus;
use crate::restore_live::{back_up, path, run};
use crate::server::Server;

const SMALL_KEYS: usize = 200;

#[track_caller]
fn tool(node: &Server, line: &str) -> String {
    let line = format!("{line} --at 127.0.0.1:{}", node.port());
    let (code, output) = annulus(&line.split(' ').collect::<Vec<_>>());
    assert_eq!(code, Some(0), "{line}: {output}");
    output
}

/// Writes small keys, and a list and a string that are too large for a batch.
fn fill(node: &Server, string_bytes: usize) {
    let hashes: Vec<String> = (0..SMALL_KEYS).map(|key| format!("HSET hash{key} field {key}")).collect();
    run(node, &hashes.join("; "));
    run(node, &vec![format!("RPUSH list {}", "x".repeat(100_000)); 25].join("; "));
    run(node, &format!("SET string {}; SELECT 5; SET other 1 EX 10000", "y".repeat(string_bytes)));
}

#[track_caller]
fn check_and_flush(node: &Server, string_bytes: usize) {
    check(node, string_bytes);
    node.connect().check(&[("FLUSHALL", "+OK\r\n")]);
}

#[track_caller]
fn check(node: &Server, string_bytes: usize) {
    let mut client = node.connect();
    client.check(&[("CONSISTENCY READ QUORUM", "+OK\r\n")]);
    let hashes: Vec<String> = (0..SMALL_KEYS).map(|key| format!("hash{key}")).collect();
    assert_eq!(client.number(&format!("EXISTS {}", hashes.join(" "))), SMALL_KEYS as i64);
    assert_eq!(client.number("STRLEN string"), string_bytes as i64);
    client.check(&[("LLEN list", ":25\r\n"), ("SELECT 5", "+OK\r\n"), ("EXISTS other", ":1\r\n")]);
}

/// Takes data through every tool, on a cluster of `size` nodes with `flags`.
fn use_every_tool(size: usize, flags: &str, string_bytes: usize) {
    let flags: Vec<&str> = flags.split(' ').chain(["--request-timeout", "5s", "--reactors", "4"]).collect();
    let nodes = start_cluster_of(size, &flags);
    wait_until("that all are connected", || all_are_connected(&nodes));
    let node = &nodes[0];
    tool(node, "status --check --wait 60");
    assert!(tool(node, "status").starts_with(&format!("{size} nodes")));
    if size > 1 {
        tool(node, "status --can-stop --wait 60");
    }

    let source = Server::start();
    fill(&source, string_bytes);
    let (foreign, _) = back_up(&source, &[]);
    tool(node, &format!("restore --from {}", path(&foreign)));
    let (own, _) = back_up(node, &[]);
    let (code, output) = annulus(&["verify", "--from", path(&own)]);
    assert!(code == Some(0) && output.contains(&format!("{} keys", SMALL_KEYS + 3)), "{output}");
    let dump = format!("{}/dump.rdb", path(&own));
    tool(node, &format!("export {dump}"));
    check_and_flush(node, string_bytes);

    tool(node, &format!("import {dump}"));
    tool(node, "import --finish");
    check_and_flush(node, string_bytes);
    tool(node, &format!("restore --from {} --existing replace", path(&own)));
    check_and_flush(node, string_bytes);
}

#[test]
fn tools_work_without_cluster_mode() {
    use_every_tool(1, "--cluster-mode no", 1_500_000);
    use_every_tool(3, "--cluster-mode no", 1_500_000);
}

#[test]
fn tools_work_in_sharded_mode() {
    use_every_tool(5, "--cluster-mode sharded --ordering slot", 1_500_000);
}

#[test]
fn tools_work_with_small_buffers() {
    use_every_tool(3, "--query-buffer-max 2MB --connection-buffers-max 4MB --memtable-bytes 4MB", 900_000);
}

#[test]
fn tools_work_with_weak_default_levels() {
    use_every_tool(5, "--read-consistency ONE --write-consistency ONE", 1_500_000);
}

/// Runs a tool through one of three nodes, and kills that node when the tool first sends `text`. Returns all nodes.
fn run_while_node_dies(prepare: impl FnOnce(&Server), line: &str, text: &'static str) -> Vec<Server> {
    let nodes = start_cluster_of(3, &["--request-timeout", "5s"]);
    wait_until("that all are connected", || all_are_connected(&nodes));
    tool(&nodes[0], "status --check --wait 60");
    prepare(&nodes[0]);
    let (proxy, delayed) = delaying_proxy(&nodes[0], text);
    let command = format!("{line} --at {proxy}");
    let running = thread::spawn(move || annulus(&command.split(' ').collect::<Vec<_>>()));
    let request = delayed.recv_timeout(Duration::from_secs(60)).expect("the tool sends it");
    nodes[0].signal(Signal::KILL);
    drop((delayed, request));
    let (code, output) = running.join().expect("the tool ends");
    assert_eq!(code, Some(0), "{line}: {output}");
    nodes
}

#[test]
fn backup_and_restore_outlive_their_node() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let backups = path(&directory);
    drop(run_while_node_dies(|node| fill(node, 1_500_000), &format!("backup --to {backups}"), "SIBLINGS"));
    let nodes = run_while_node_dies(|_| {}, &format!("restore --from {backups}"), "RESTORE");
    assert_eq!(nodes[1].connect().number("EXISTS annulus:unfinished-restore"), 0);
    check(&nodes[1], 1_500_000);
}

#[test]
fn export_and_import_outlive_their_node() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let dump = format!("{}/dump.rdb", path(&directory));
    drop(run_while_node_dies(|node| fill(node, 1_500_000), &format!("export {dump}"), "16383"));
    let nodes = run_while_node_dies(|_| {}, &format!("import {dump}"), "RESTORE");
    check(&nodes[1], 1_500_000);
}

/// Starts a proxy for `node` that closes the tool's connection at an RPUSH, until the receiver is dropped. It reports the
/// connection to the node, which stays open.
fn abandoning_proxy(node: &Server) -> (String, Receiver<TcpStream>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("it is bound").to_string();
    let (port, (report, abandoned)) = (node.port(), sync_channel(0));
    let relay = move |mut client: TcpStream| -> io::Result<()> {
        let mut node = TcpStream::connect(("127.0.0.1", port))?;
        let (mut from, mut to) = (node.try_clone()?, client.try_clone()?);
        thread::spawn(move || io::copy(&mut from, &mut to));
        let mut buffer = [0; 4096];
        while let Ok(length @ 1..) = client.read(&mut buffer) {
            let has_part = buffer[..length].windows(5).any(|bytes| bytes == b"RPUSH");
            if has_part && report.send(node.try_clone()?).is_ok() {
                return client.shutdown(Shutdown::Both);
            }
            node.write_all(&buffer[..length])?;
        }
        node.shutdown(Shutdown::Both)
    };
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let relay = relay.clone();
            thread::spawn(move || relay(client));
        }
    });
    (address, abandoned)
}

#[test]
fn part_on_an_abandoned_connection_is_refused_while_the_restore_goes_on() {
    let source = Server::start();
    for _ in 0..170 {
        run(&source, &format!("RPUSH list {}", "x".repeat(100_000)));
    }
    let (backup, _) = back_up(&source, &[]);
    let target = Server::start();
    let (proxy, abandoned) = abandoning_proxy(&target);
    let command = format!("restore --from {} --at {proxy}", path(&backup));
    let running = thread::spawn(move || annulus(&command.split(' ').collect::<Vec<_>>()));
    let mut hung = abandoned.recv_timeout(Duration::from_secs(60)).expect("the tool sends a part");
    drop(abandoned);
    wait_until("that the second attempt has begun", || target.connect().number("LLEN list") > 0);
    hung.write_all(b"SET late 1\r\n").expect("the node has kept the connection");
    let (code, output) = running.join().expect("the tool ends");
    assert_eq!(code, Some(0), "{output}");
    target.connect().check(&[("LLEN list", ":170\r\n"), ("KEYS *", "*1\r\n$4\r\nlist\r\n")]);
}

/// Starts a proxy for `node` that holds back the first reply with `text` until the node has closed that connection.
fn stalling_proxy(node: &Server, text: &'static [u8]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("it is bound").to_string();
    let port = node.port();
    let relay = move |mut client: TcpStream| -> io::Result<()> {
        let mut node = TcpStream::connect(("127.0.0.1", port))?;
        let (mut from, mut to) = (client.try_clone()?, node.try_clone()?);
        thread::spawn(move || io::copy(&mut from, &mut to));
        let mut buffer = [0; 4096];
        while let Ok(length @ 1..) = node.read(&mut buffer) {
            if buffer[..length].windows(text.len()).any(|bytes| bytes == text) {
                node.set_read_timeout(Some(Duration::from_secs(30)))?;
                node.peek(&mut [0])?;
                client.write_all(&buffer[..length])?;
                break;
            }
            client.write_all(&buffer[..length])?;
        }
        client.shutdown(Shutdown::Both)
    };
    thread::spawn(move || listener.incoming().flatten().for_each(|client| drop(thread::spawn(move || relay(client)))));
    address
}

#[test]
fn import_replaces_a_connection_that_the_node_has_closed_as_idle() {
    let source = Server::start();
    fill(&source, 1_500_000);
    let directory = tempfile::tempdir().expect("a temporary directory");
    let dump = format!("{}/dump.rdb", path(&directory));
    tool(&source, &format!("export {dump}"));
    let target = Server::with(&["--timeout", "1"]);
    let (code, output) = annulus(&["import", &dump, "--at", &stalling_proxy(&target, b"max-pair-bytes")]);
    assert_eq!(code, Some(0), "{output}");
    check_and_flush(&target, 1_500_000);
}
