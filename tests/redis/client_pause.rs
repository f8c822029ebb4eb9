//! Tests of CLIENT PAUSE and UNPAUSE.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::bootstrap::{all_are_connected, start_cluster, wait_until};
use crate::server::{Connection, Server};

const OK: &str = "+OK\r\n";

/// Sends `requests` on a new connection, and waits until the node holds the one named `command`.
#[track_caller]
fn held(node: &Server, requests: &str, command: &str) -> Connection {
    let mut client = node.connect();
    let list = format!("CLIENT LIST ID {}", client.number("CLIENT ID"));
    client.send_bytes(requests.as_bytes());
    wait_until(requests, || {
        let line = node.connect().line(&list);
        line.contains("b db=") && line.contains(&format!(" cmd={command} "))
    });
    client
}

#[track_caller]
fn expect_replies(client: &mut Connection, replies: &[&str]) {
    replies.iter().for_each(|reply| assert_eq!(String::from_utf8_lossy(&client.reply()), *reply));
}

fn is_paused(node: &Server) -> bool {
    reports(node, "paused_actions:write")
}

fn check_write_pause(admin: &Server, node: &Server) {
    let mut reader = node.connect();
    admin.connect().check(&[("SET k before", OK), ("CLIENT PAUSE 600000 WRITE", OK)]);
    let mut pipeline = held(node, "GET k\r\nSET k after\r\nGET k\r\n", "set");
    expect_replies(&mut pipeline, &["$6\r\nbefore\r\n"]);
    let mut script = held(node, "EVAL \"return redis.call('INCR','a')\" 0\r\n", "eval");
    let mut publisher = held(node, "PUBLISH c m\r\n", "publish");
    let mut popper = held(node, "BLPOP list 0.01\r\n", "blpop");
    drop(held(node, "SET abandoned 1\r\n", "set"));
    wait_until("that the closed connection ends", || reports(node, "blocked_clients:4\r\n"));
    reader.check(&[("MULTI", OK), ("GET k", "+QUEUED\r\n"), ("EXEC", "*1\r\n$6\r\nbefore\r\n")]);
    assert_eq!(reader.call(&[b"EVAL_RO", b"return redis.call('EXISTS','a')", b"0"]), b":0\r\n");
    reader.check(&[("CLIENT UNPAUSE", OK)]);
    expect_replies(&mut pipeline, &[OK, "$5\r\nafter\r\n"]);
    expect_replies(&mut script, &[":1\r\n"]);
    expect_replies(&mut publisher, &[":0\r\n"]);
    expect_replies(&mut popper, &["*-1\r\n"]);
    reader.check(&[("EXISTS abandoned", ":0\r\n"), ("MULTI", OK), ("INCR a", "+QUEUED\r\n")]);
    admin.connect().check(&[("CLIENT PAUSE 600000 WRITE", OK)]);
    reader.send(&[b"EXEC"]);
    wait_until("that EXEC is held", || reports(node, "blocked_clients:1\r\n"));
    admin.connect().check(&[("GET a", "$1\r\n1\r\n"), ("CLIENT UNPAUSE", OK)]);
    expect_replies(&mut reader, &["*1\r\n:2\r\n"]);
}

fn reports(node: &Server, line: &str) -> bool {
    node.connect().line("INFO clients").contains(line)
}

#[test]
fn write_pause_holds_everything_that_may_write() {
    let server = Server::start();
    check_write_pause(&server, &server);
    let mut client = server.connect();
    client.check(&[
        ("CLIENT PAUSE x", "-ERR timeout is not an integer or out of range\r\n"),
        ("CLIENT PAUSE -1", "-ERR timeout is negative\r\n"),
        ("CLIENT PAUSE 1 READ", "-ERR CLIENT PAUSE mode must be WRITE or ALL\r\n"),
    ]);
    let mut pauser = held(&server, "MULTI\r\nCLIENT PAUSE 9223372036854775807 WRITE\r\nEXEC\r\nDEL k\r\n", "del");
    client.check(&[("CLIENT UNPAUSE", OK)]);
    expect_replies(&mut pauser, &[OK, "+QUEUED\r\n", "*1\r\n+OK\r\n", ":1\r\n"]);
}

#[test]
fn pause_of_all_commands_ends_by_time_or_by_unpause() {
    let server = Server::with(&["--requirepass", "word"]);
    let (mut client, begun) = (server.connect(), Instant::now());
    client.check(&[("AUTH word", OK), ("CLIENT PAUSE 300", OK), ("PING", "+PONG\r\n")]);
    assert!(begun.elapsed() >= Duration::from_millis(290));
    client.check(&[("CLIENT PAUSE 600000 ALL", OK)]);
    client.send(&[b"PING"]);
    let refused = "-NOAUTH Authentication required.\r\n";
    let mut other = server.connect();
    other.check(&[("CLIENT UNPAUSE", refused), ("AUTH word", OK), ("SELECT 1", OK)]);
    other.check(&[("CLIENT SETINFO LIB-NAME test", OK), ("CLIENT SETNAME admin", OK)]);
    assert!(other.line("ROLE").contains("master") && other.line("SENTINEL MASTERS").starts_with('*'));
    other.check(&[("CLIENT UNPAUSE", OK)]);
    expect_replies(&mut client, &["+PONG\r\n"]);
}

#[test]
fn pause_applies_to_all_nodes() {
    let mut nodes = start_cluster(&[]);
    wait_until("that all are connected", || all_are_connected(&nodes));
    wait_until("that all know the format", || nodes.iter().all(|node| node.connect().line("CLIENT PAUSE 0") == OK));
    check_write_pause(&nodes[0], &nodes[1]);

    // No write takes effect after the reply, and a node that restarts is still paused.
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for node in &nodes {
            let (mut writer, is_done) = (node.connect(), &is_done);
            scope.spawn(move || while !is_done.load(Ordering::Relaxed) && writer.number("HINCRBY h n 1") > 0 {});
        }
        let mut admin = nodes[2].connect();
        admin.until("EXISTS h", 1);
        admin.check(&[("CLIENT PAUSE 600000 WRITE", OK)]);
        let count = admin.line("HGET h n");
        wait_until("that all writers are held", || nodes.iter().all(|node| reports(node, "blocked_clients:1\r\n")));
        let later = admin.line("HGET h n");
        is_done.store(true, Ordering::Relaxed);
        admin.check(&[("CLIENT UNPAUSE", OK)]);
        assert_eq!(count, later);
    });
    nodes[0].connect().check(&[("CLIENT PAUSE 600000 WRITE", OK)]);
    nodes[0].signal(Signal::KILL);
    nodes[0].wait_until_it_ends();
    nodes[0].start_again(&[]);
    let mut writer = held(&nodes[0], "SET k last\r\n", "set");
    nodes[1].stand_still();
    nodes[2].connect().check(&[("CLIENT UNPAUSE", OK)]);
    nodes[1].signal(Signal::CONT);
    expect_replies(&mut writer, &[OK]);
    wait_until("that the pause has ended everywhere", || !nodes.iter().any(is_paused));
}

#[test]
fn paused_clients_that_fill_the_buffers_are_served_afterwards_unless_they_leave() {
    let server = Server::with(&["--connection-buffers-max", "4MB", "--query-buffer-max", "2MB"]);
    let mut admin = server.connect();
    admin.check(&[("CLIENT PAUSE 600000 WRITE", OK)]);
    let leaving = held(&server, "SET abandoned 1\r\nPING\r\n", "set");
    std::thread::scope(|scope| {
        for _ in 0..16 {
            let mut writer = server.connect();
            scope.spawn(move || assert_eq!(writer.call(&[b"SET", b"k", &vec![b'v'; 900_000]]), OK.as_bytes()));
        }
        // Gives the writers time to fill the buffers, and the paused connection time to notice.
        std::thread::sleep(Duration::from_millis(1200));
        drop(leaving);
        wait_until("that the closed connection ends", || {
            server.connect().line("CLIENT LIST").matches("qbuf=").count() == 18
        });
        admin.check(&[("CLIENT UNPAUSE", OK)]);
    });
    admin.check(&[("EXISTS abandoned", ":0\r\n")]);
}

#[test]
fn client_in_wait_receives_invalidations_and_does_not_delay_a_pause() {
    let mut nodes = start_cluster(&["--request-timeout", "5s"]);
    wait_until("that all are connected", || all_are_connected(&nodes));
    wait_until("that all know the format", || nodes.iter().all(|node| node.connect().line("CLIENT PAUSE 0") == OK));
    nodes[2].signal(Signal::KILL);
    nodes[2].wait_until_it_ends();
    let (mut admin, mut waiter) = (nodes[0].connect(), nodes[0].connect());
    wait_until("that writes succeed", || nodes[0].connect().line("SET written 1") == OK);
    waiter.check(&[("SET written 2", OK)]);
    waiter.line("HELLO 3");
    waiter.check(&[("CLIENT TRACKING ON", OK), ("GET k", "_\r\n")]);
    waiter.send(&[b"WAIT", b"2", b"0"]);
    wait_until("that it waits", || reports(&nodes[0], "blocked_clients:1\r\n"));
    admin.check(&[("SET k 1", OK)]);
    assert!(String::from_utf8_lossy(&waiter.reply()).contains("invalidate"));
    wait_until("a pause that takes less than the longest wait", || {
        let begun = Instant::now();
        nodes[0].connect().check(&[("CLIENT PAUSE 0 WRITE", OK)]);
        begun.elapsed() < Duration::from_millis(900)
    });
}
