//! Tests of `unixsocket` and `unixsocketperm`.

use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;
use tempfile::TempDir;

use crate::command_line::annulus;
use crate::server::{Server, bulks};

fn new_path() -> (TempDir, String) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = format!("{}/a.sock", directory.path().display());
    (directory, path)
}

fn send(path: &str, lines: &[&str]) -> UnixStream {
    let mut stream = UnixStream::connect(path).expect("the server listens");
    stream.set_read_timeout(Some(Duration::from_secs(30))).expect("a duration above zero");
    stream.write_all(format!("{}\r\n", lines.join("\r\n")).as_bytes()).expect("the server reads");
    stream
}

/// Returns the replies to `lines`, on a new connection.
fn ask(path: &str, lines: &[&str]) -> String {
    let mut replies = String::new();
    send(path, &[lines, &["QUIT"]].concat()).read_to_string(&mut replies).expect("the server answers in time");
    replies.strip_suffix("+OK\r\n").expect("the reply to QUIT").to_owned()
}

fn stop(server: &mut Server, signal: Signal) {
    server.signal(signal);
    server.wait_until_it_ends();
}

#[track_caller]
fn assert_refused(flags: &[&str], code: i32, text: &str) {
    let (ended, log) = Server::begin(&[&["--found"], flags].concat()).wait_until_it_ends();
    assert!(ended == Some(code) && log.contains(text), "{ended:?} {log}");
}

#[test]
fn clients_of_the_socket_are_served_and_shown_as_in_redis() {
    let (_directory, path) = new_path();
    let server = Server::with(&["--unixsocket", &path, "--unixsocketperm", "0770", "--slowlog-log-slower-than", "0"]);
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o770);
    let (mut tcp, mut monitor) = (server.connect(), server.connect());
    monitor.check(&[("MONITOR", "+OK\r\n")]);
    assert_eq!(ask(&path, &["SET a 1"]), "+OK\r\n");
    let line = String::from_utf8(monitor.reply()).unwrap();
    assert!(line.contains(&format!(" [0 unix:{path}] \"SET\"")), "{line}");
    tcp.check(&[("GET a", "$1\r\n1\r\n")]);
    assert!(tcp.line("SLOWLOG GET 10").contains(&format!("\r\n{path}:0\r\n")));
    assert!(tcp.line("RING SLOWLOG").contains("\r\n127.0.0.1:0\r\n"));

    let info = ask(&path, &["CLIENT INFO"]);
    assert!(info.contains(&format!(" addr={path}:0 laddr={path}:0 ")) && info.contains(" flags=U "), "{info}");
    assert!(tcp.line("CLIENT INFO").contains(" flags=N "));
    assert_eq!(ask(&path, &["CLUSTER SLOTS"]), tcp.line("CLUSTER SLOTS"));
    assert!(tcp.line("INFO server").contains(&format!("\r\nlistener1:name=unix,bind={path}\r\n")));
    assert_eq!(bulks(&tcp.line("CONFIG GET unixsocket*")), ["unixsocket", path.as_str(), "unixsocketperm", "770"]);
    assert!(tcp.line("CONFIG SET unixsocketperm 700").contains("can't set immutable config"));

    let mut idle = send(&path, &["PING"]);
    idle.read_exact(&mut [0; 7]).unwrap();
    assert!(tcp.number(&format!("CLIENT KILL LADDR {path}:0")) >= 1);
    assert_eq!(idle.read(&mut [0]).unwrap(), 0);
}

#[test]
fn socket_needs_the_password() {
    let (_directory, path) = new_path();
    let _server = Server::with(&["--unixsocket", &path, "--requirepass", "secret"]);
    let replies = ask(&path, &["PING", "AUTH secret", "PING"]);
    assert!(replies.starts_with("-NOAUTH") && replies.ends_with("+OK\r\n+PONG\r\n"), "{replies}");
}

#[test]
fn stale_socket_is_replaced_and_live_socket_is_kept() {
    let (_directory, path) = new_path();
    let flags = ["--unixsocket", path.as_str()];
    let mut server = Server::with(&flags);
    assert_refused(&flags, 1, "another server is listening on it");
    assert_eq!(ask(&path, &["PING"]), "+PONG\r\n");
    stop(&mut server, Signal::KILL);
    assert!(Path::new(&path).exists());
    server.start_again(&flags);
    assert_eq!(ask(&path, &["PING"]), "+PONG\r\n");
    stop(&mut server, Signal::TERM);
    assert!(!Path::new(&path).exists());
}

#[test]
fn starting_node_answers_on_the_socket_and_removes_it() {
    let (_directory, path) = new_path();
    let mut server = Server::begin(&["--found", "2", "--unixsocket", &path]);
    server.wait_until_it_listens();
    assert!(ask(&path, &["PING"]).starts_with("-LOADING"));
    stop(&mut server, Signal::TERM);
    assert!(!Path::new(&path).exists());
}

#[test]
fn other_files_are_never_removed() {
    let (_directory, path) = new_path();
    let flags = ["--unixsocket", path.as_str()];
    let mut server = Server::with(&flags);
    std::fs::remove_file(&path).unwrap();
    std::fs::write(&path, "kept").unwrap();
    stop(&mut server, Signal::TERM);
    assert_refused(&flags, 1, "it exists and is not a socket");
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "kept");
}

#[test]
fn unusable_values_stop_the_start() {
    let (_directory, path) = new_path();
    assert_refused(&["--unixsocket", &format!("{path}{}", "x".repeat(108))], 1, "a socket may have at most");
    assert_refused(&["--unixsocket", &format!("{path}/missing")], 1, "unixsocket: cannot listen on");
    assert_refused(&["--unixsocket", &format!("{path}\n")], 2, "control characters");
    assert_refused(&["--unixsocket", &path, "--unixsocketperm", "680"], 2, "an octal number");
    assert_refused(&["--unixsocket", &path, "--unixsocketperm", &0o660.to_string()], 2, "omit the leading zero");
    let mut server = Server::start();
    stop(&mut server, Signal::TERM);
    let inside = format!("{}/a.sock", server.data().display());
    server.start_again_without_waiting(&["--unixsocket", &inside]);
    let (code, log) = server.wait_until_it_ends();
    assert!(code == Some(2) && log.contains("inside the data directory"), "{log}");
}

#[test]
fn tools_take_a_socket_or_a_url() {
    let (directory, path) = new_path();
    let server = Server::with(&["--unixsocket", &path, "--requirepass", "p@ss"]);
    let url = format!("redis://default:p%40ss@127.0.0.1:{}", server.port());
    let backups = directory.path().join("backups").display().to_string();
    for at in [&["--at", &path, "--pass", "p@ss"][..], &["--at", &url]] {
        for command in [&["status"][..], &["backup", "--to", &backups]] {
            let (code, text) = annulus(&[command, at].concat());
            assert!(code == Some(0) && !text.contains("p%40ss"), "{text}");
        }
    }
    let (code, text) = annulus(&["status", "--at", "redis://:hunter2@localhost:x"]);
    assert!(code == Some(2) && text.contains("port") && !text.contains("hunter2"), "{text}");
}
