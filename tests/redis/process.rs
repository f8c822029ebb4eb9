//! Tests of the process lifecycle: start, signals, SHUTDOWN, restart, and a second process on the same directory.

use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use rustix::process::Signal;

use crate::command_line::annulus;
use crate::server::Server;

#[test]
fn acknowledged_writes_survive_every_kind_of_exit() {
    let mut server = Server::start();
    for (round, signal) in [Some(Signal::TERM), Some(Signal::INT), Some(Signal::KILL), None].into_iter().enumerate() {
        let mut client = server.connect();
        let set = format!("SET key{round} value");
        client.check(&[(&set, "+OK\r\n")]);
        match signal {
            Some(signal) => server.signal(signal),
            // SHUTDOWN has no reply; clients see the connection close.
            None => assert!(std::panic::catch_unwind(move || client.line("SHUTDOWN")).is_err()),
        }
        let (code, log) = server.wait_until_it_ends();
        let expected = if signal == Some(Signal::KILL) { None } else { Some(0) };
        assert_eq!(code, expected, "{signal:?} {log}");
        server.start_again(&[]);
        assert_eq!(server.connect().number("DBSIZE"), round as i64 + 1);
    }
}

#[test]
fn found_is_ignored_on_an_existing_directory() {
    let mut server = Server::start();
    let id = server.connect().line("CLUSTER MYID");
    server.signal(Signal::TERM);
    server.wait_until_it_ends();
    server.start_again(&["--found"]);
    assert_eq!(server.connect().line("CLUSTER MYID"), id);
    server.signal(Signal::TERM);
    let (_, log) = server.wait_until_it_ends();
    assert!(log.contains("--found is ignored"), "{log}");
}

#[test]
fn only_a_debug_build_warns_against_benchmarks() {
    let log = Server::start().log();
    let warns = log.lines().any(|line| line.contains("WARN") && line.contains("not for benchmarks"));
    assert_eq!(warns, cfg!(debug_assertions), "{log}");
}

#[test]
fn a_second_process_on_the_same_directory_is_kept_out() {
    let server = Server::start();
    let data = server.data();
    let (code, error) = annulus(&["serve", "--listen", "127.0.0.1:0", "--data", data.to_str().expect("a short path")]);
    assert_eq!(code, Some(1), "{error}");
    assert!(error.contains("in use by another process"), "{error}");
    server.connect().check(&[("SET a 1", "+OK\r\n")]);
}

#[test]
fn a_port_in_use_is_named_and_nothing_is_founded() {
    let server = Server::start();
    let directory = tempfile::tempdir().expect("a temporary directory");
    let data = directory.path().join("data");
    let address = format!("127.0.0.1:{}", server.port());
    let found = ["serve", "--found", "--peer-listen", "127.0.0.1:1", "--http-listen", "off", "--listen", &address];
    let (code, error) = annulus(&[&found[..], &["--data", data.to_str().expect("a short path")]].concat());
    assert_eq!(code, Some(1), "{error}");
    assert!(error.contains(&format!("listen: cannot listen on {address}")), "{error}");
    assert!(!data.exists());
}

#[test]
#[cfg(all(target_os = "linux", not(annulus_portable)))]
fn transparent_huge_pages_are_disabled() {
    let status = Server::start().status();
    assert!(status.contains("THP_enabled:\t0\n"), "{status}");
}

#[test]
fn json_log_has_a_start_event_and_only_json() {
    let mut server = Server::with(&["--log-format", "json"]);
    let mut last = "none";
    for (signal, how) in [(Signal::TERM, "stopped by SIGTERM"), (Signal::KILL, "killed, or the machine went down")] {
        server.wait_until_it_logs("ready to accept connections");
        server.signal(signal);
        let (_, log) = server.wait_until_it_ends();
        let is_start = |line: &&str| line.contains("\"message\":\"ready to accept connections\"");
        let start = log.lines().find(is_start).expect("the start is logged");
        let clients = format!("\"clients\":\"127.0.0.1:{}\"", server.port());
        assert!(start.contains(&clients) && start.contains("\"version\":\""), "{start}");
        assert!(start.contains(&format!("\"last_life\":\"{last}\"")), "{start}");
        assert!(log.lines().all(|line| line.starts_with('{') && line.ends_with('}')), "{log}");
        last = how;
        server.start_again(&["--log-format", "json"]);
    }
    server.signal(Signal::KILL);
    server.wait_until_it_ends();
    server.start_again_without_waiting(&["--log-format", "json", "--dc", "elsewhere"]);
    let (code, log) = server.wait_until_it_ends();
    assert!(code == Some(2) && log.lines().all(|line| line.starts_with('{')), "{log}");
}

#[test]
fn requests_abandoned_during_a_pause_are_not_run() {
    let server = Server::start();
    let (mut first, mut patient) = (server.connect(), server.connect());
    first.check(&[("PING", "+PONG\r\n")]);
    patient.check(&[("SET k before", "+OK\r\n")]);
    server.stand_still();
    let mut second = server.connect();
    for client in [&mut first, &mut second] {
        client.send_bytes(b"SET k late\r\nSET other late\r\n");
    }
    patient.send_bytes(b"SET mine 1\r\n");
    // Close early: a process that another test is starting keeps a copy of the sockets open until its exec.
    drop((first, second));
    // A pause of less than a second is treated as ordinary load.
    std::thread::sleep(Duration::from_millis(1500));
    server.signal(Signal::CONT);
    assert_eq!(patient.reply(), b"+OK\r\n");
    while !patient.line("INFO clients").contains("connected_clients:1\r\n") {}
    patient.check(&[("GET k", "$6\r\nbefore\r\n"), ("EXISTS other", ":0\r\n")]);
}

#[test]
fn sighup_does_not_stop_a_node() {
    let mut server = Server::start();
    server.signal(Signal::HUP);
    // If SIGHUP had started a shutdown, this second signal would end the process at once.
    server.signal(Signal::TERM);
    let (code, log) = server.wait_until_it_ends();
    assert_eq!(code, Some(0), "{log}");
}

#[test]
fn a_node_serves_though_nobody_reads_its_log() {
    Server::unheard().connect().check(&[("SET a 1", "+OK\r\n"), ("GET a", "$1\r\n1\r\n")]);
}

#[test]
fn localhost_binds_ipv4_and_ipv6() {
    let server = Server::at_localhost();
    // Without IPv6 there is only one address, which is not an error.
    if TcpListener::bind("[::1]:0").is_ok() {
        for port in [server.port(), server.port() + 2_000] {
            assert!(TcpStream::connect(("::1", port)).is_ok(), "{}", server.log());
        }
    }
    server.connect().check(&[("PING", "+PONG\r\n")]);
}

#[test]
fn idle_http_connections_do_not_block_others() {
    let server = Server::start();
    let idle: Vec<_> = (0..100).map(|_| server.visit()).collect();
    assert!(server.http("/health").starts_with("HTTP/1.1 200"));
    drop(idle);
}
