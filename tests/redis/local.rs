//! A whole cluster by one command: started, looked at, damaged, stopped.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::command_line::annulus;

const PATIENCE: Duration = Duration::from_secs(30);
const NODES: u16 = 3;

/// `annulus local`, killed when it is dropped; its nodes end with it.
struct Local {
    process: Child,
    port: u16,
    directory: TempDir,
}

impl Local {
    fn start() -> Local {
        Local::of(NODES)
    }

    fn of(nodes: u16) -> Local {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let port = free_port();
        let process = launch(&directory, port, nodes);
        let local = Local { process, port, directory };
        local.until_it_says("is ready");
        local
    }

    fn has(&self, node: u16) -> bool {
        self.directory.path().join(format!("cluster/node-{node}")).is_dir()
    }

    fn said(&self) -> String {
        std::fs::read_to_string(self.directory.path().join("said")).unwrap_or_default()
    }

    #[track_caller]
    fn until_it_says(&self, words: &str) {
        until(|| self.said().contains(words), || self.said());
    }

    /// Raw reply of a node to a line.
    fn ask(&self, number: u16, line: &str) -> Option<String> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port + number - 1)).ok()?;
        stream.set_read_timeout(Some(PATIENCE)).ok()?;
        stream.write_all(format!("{line}\r\nQUIT\r\n").as_bytes()).ok()?;
        let mut reply = String::new();
        stream.read_to_string(&mut reply).ok()?;
        Some(reply)
    }

    fn pid_of(&self, number: u16) -> Pid {
        let info = self.ask(number, "INFO server").expect("it serves");
        let pid = info.lines().find_map(|line| line.strip_prefix("process_id:")).expect("it is told");
        Pid::from_raw(pid.trim().parse().expect("a number")).expect("above zero")
    }

    fn status(&self) -> String {
        self.status_from(1)
    }

    fn status_from(&self, number: u16) -> String {
        annulus(&["status", "--at", &format!("127.0.0.1:{}", self.port + number - 1)]).1
    }

    fn ends_with(&mut self, signal: Signal) -> Option<i32> {
        kill_process(Pid::from_child(&self.process), signal).expect("a child of this process");
        let deadline = Instant::now() + PATIENCE;
        loop {
            if let Some(status) = self.process.try_wait().expect("a child of this process") {
                return status.code();
            }
            assert!(Instant::now() < deadline, "it does not end: {}", self.said());
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    #[track_caller]
    fn until_no_node_serves(&self) {
        until(|| (1..=NODES).all(|number| self.ask(number, "PING").is_none()), || self.said());
    }
}

impl Drop for Local {
    fn drop(&mut self) {
        // It may have ended by itself; then there is nothing to stop.
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

fn launch(directory: &TempDir, port: u16, nodes: u16) -> Child {
    let said = std::fs::File::create(directory.path().join("said")).expect("a new file");
    Command::new(env!("CARGO_BIN_EXE_annulus"))
        .args(["local", "--port", &port.to_string(), "--data", "cluster"])
        .args(if nodes > 0 { vec!["--nodes".to_owned(), nodes.to_string()] } else { Vec::new() })
        .args(["--", "--durability", "none"])
        .current_dir(directory.path())
        .stdout(said.try_clone().expect("an open file"))
        .stderr(said)
        .spawn()
        .expect("the program was built")
}

/// A port that was free a moment ago, as were all that follow from it.
fn free_port() -> u16 {
    let are_free = |port: &u16| {
        let all = (0..NODES + 2).flat_map(|node| [0, 2_000, 10_000].map(|offset| port + node + offset));
        all.into_iter().all(|port| TcpListener::bind(("127.0.0.1", port)).is_ok())
    };
    let start = 12_000 + (std::process::id() as u16 % 1_000) * 8;
    let mut given = GIVEN.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
    let port = (start..22_000).step_by(8).find(|port| !given.contains(port) && are_free(port)).expect("a free port");
    given.push(port);
    port
}

static GIVEN: std::sync::Mutex<Vec<u16>> = std::sync::Mutex::new(Vec::new());

#[track_caller]
fn until(done: impl Fn() -> bool, told: impl Fn() -> String) {
    let deadline = Instant::now() + PATIENCE;
    while !done() {
        assert!(Instant::now() < deadline, "it never happens: {}", told());
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn one_command_runs_a_cluster_and_a_killed_node_comes_back_by_the_printed_one() {
    let mut local = Local::start();
    until(|| local.status().matches("  up").count() == 3, || local.status());
    let status = local.status();
    assert!(status.starts_with("3 nodes, epoch 1"), "{status}");
    assert!(status.contains("\nnode-1") && status.contains("100.0 %") && status.contains("asked"), "{status}");
    let (code, json) = annulus(&["status", "--json", "--at", &format!("localhost:{}", local.port)]);
    assert!(code == Some(0) && json.contains("\"members\"") && json.contains("\"name\": \"node-3\""), "{json}");

    kill_process(local.pid_of(2), Signal::KILL).expect("a node of this test");
    local.until_it_says("node-2 has ended");
    until(|| local.status().contains("unreachable"), || local.status());
    assert_eq!(local.ask(1, "SET a 1").as_deref(), Some("+OK\r\n+OK\r\n"));
    // The other two say so of it, and what it missed is seen through either.
    let is_down = |status: &str| {
        let row = status.lines().find(|line| line.starts_with("node-2")).unwrap_or_default();
        row.contains(" 1  ") && row.contains("down") && row.ends_with("not heard by node-1, node-3")
    };
    until(|| [1, 3].iter().all(|asked| is_down(&local.status_from(*asked))), || local.status_from(3));
    let nodes = local.ask(3, "CLUSTER NODES").expect("it serves");
    assert_eq!((nodes.matches("master,fail ").count(), nodes.matches(" disconnected").count()), (1, 1), "{nodes}");
    let shards = local.ask(3, "CLUSTER SHARDS").expect("it serves");
    assert!(shards.contains("\r\nfail\r\n") && shards.contains("online"), "{shards}");
    let info = local.ask(3, "INFO cluster").expect("it serves");
    assert!(info.contains("name=node-2,state=down,accusers=node-1|node-3,hints=1,hints_kept=0"), "{info}");
    let json = annulus(&["status", "--json", "--at", &format!("127.0.0.1:{}", local.port)]).1;
    assert!(json.replace(char::is_whitespace, "").contains(r#""accusers":["node-1","node-3"]"#), "{json}");
    let said = local.said();
    let command = said.lines().find(|line| line.contains("annulus serve --listen")).expect("it is printed");
    let words = command.split_whitespace().skip(1);
    let mut node = Command::new(env!("CARGO_BIN_EXE_annulus"))
        .args(words)
        .current_dir(local.directory.path())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("the program was built");
    until(|| local.status().matches("  up").count() == 3, || local.status());
    assert_eq!(local.ends_with(Signal::TERM), Some(0), "{}", local.said());
    assert!(local.said().contains("was started by hand and goes on"), "{}", local.said());
    node.kill().expect("a child of this process");
    node.wait().expect("a child of this process");
    local.until_no_node_serves();
    let (code, text) = annulus(&["status", "--at", &format!("127.0.0.1:{}", local.port)]);
    assert!(code == Some(1) && text.contains("cannot connect"), "{text}");

    local.process = launch(&local.directory, local.port, NODES);
    local.until_it_says("is ready");
}

#[test]
fn a_cluster_grows_and_shrinks_to_the_number_of_nodes_that_is_asked_for() {
    let mut local = Local::start();
    assert_eq!(local.ask(1, "SET a 1").as_deref(), Some("+OK\r\n+OK\r\n"));
    let mut with = |nodes: u16, end: &dyn Fn(&Local)| {
        assert_eq!(local.ends_with(Signal::TERM), Some(0), "{}", local.said());
        // As many as there are, if nobody says how many.
        local.process = launch(&local.directory, local.port, if nodes == 5 && local.has(5) { 0 } else { nodes });
        local.until_it_says(&format!("a cluster of {nodes} nodes is ready"));
        let count = |text: &str| text.lines().filter(|line| line.starts_with("node-")).count();
        assert_eq!(count(&local.status()), usize::from(nodes), "{}", local.status());
        assert_eq!(local.ask(nodes, "GET a").as_deref(), Some("$1\r\n1\r\n+OK\r\n"));
        end(&local);
    };
    with(4, &|local| {
        assert!(local.status().contains("under way:\n  node-4 has 0 of the 7"), "{}", local.status());
        let data = local.directory.path().join("cluster/node-4").display().to_string();
        let (code, text) = annulus(&["leave", "--data", &data]);
        assert!(code == Some(0) && text.ends_with("node-4 has left the cluster\n"), "{text}");
        local.until_it_says("node-4 has left the cluster");
        let (code, text) = annulus(&["serve", "--data", &data, "--listen", "127.0.0.1:0"]);
        assert!(code == Some(0) && text.contains("this node has left its cluster"), "{text}");
        let (code, text) = annulus(&["leave", "--data", &data]);
        assert!(code == Some(0) && text.contains("this node has left its cluster"), "{text}");
        let (code, text) = annulus(&["leave", "--at", &format!("127.0.0.1:{}", local.port)]);
        assert!(code == Some(1) && text.contains("add a node first"), "{text}");
    });
    with(5, &|local| {
        assert!(local.directory.path().join("cluster/node-4-left-1").is_dir(), "what it left behind is kept");
    });
    with(5, &|_| {});
    with(3, &|local| {
        assert!(local.said().contains("node-4, node-5 leave; 3 will be left"), "{}", local.said());
    });
}

#[test]
fn one_node_takes_two_others_in() {
    let mut local = Local::of(1);
    assert_eq!(local.ask(1, "SET a 1").as_deref(), Some("+OK\r\n+OK\r\n"));
    assert_eq!(local.ends_with(Signal::TERM), Some(0), "{}", local.said());
    local.process = launch(&local.directory, local.port, 3);
    local.until_it_says("a cluster of 3 nodes is ready");
    for node in 1..=3 {
        until(|| local.ask(node, "GET a").as_deref() == Some("$1\r\n1\r\n+OK\r\n"), || local.status());
    }
    let log = std::fs::read_to_string(local.directory.path().join("cluster/node-1.log")).expect("it was made");
    assert_eq!(log.matches("it begins anew, as one of several").count(), 1, "{log}");
}

#[test]
fn nodes_end_with_the_process_that_runs_them() {
    let mut local = Local::start();
    local.ends_with(Signal::KILL);
    local.until_no_node_serves();
}

#[test]
fn a_closed_terminal_stops_the_cluster_in_it() {
    let mut local = Local::start();
    assert_eq!(local.ends_with(Signal::HUP), Some(0), "{}", local.said());
    local.until_no_node_serves();
}

#[test]
fn a_node_that_does_not_start_ends_all_with_its_reason() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let port = free_port();
    let taken = TcpListener::bind(("127.0.0.1", port + 1)).expect("it was free");
    let mut process = launch(&directory, port, NODES);
    let status = process.wait().expect("a child of this process");
    let said = std::fs::read_to_string(directory.path().join("said")).expect("it was made");
    assert!(status.code() == Some(1) && said.contains("node-2 has ended") && said.contains("listen: "), "{said}");
    drop(taken);
}
