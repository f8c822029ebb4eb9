//! Tests of `annulus local`, which runs a whole cluster from one command: start, status, node failure, resizing and
//! shutdown.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::command_line::annulus;

const TIMEOUT: Duration = Duration::from_secs(30);
const NODES: u16 = 3;

/// A running `annulus local`. Dropping it kills the process, and its nodes exit too.
struct LocalCluster {
    process: Child,
    port: u16,
    directory: TempDir,
}

impl LocalCluster {
    fn start() -> LocalCluster {
        LocalCluster::with_nodes(NODES)
    }

    fn with_nodes(nodes: u16) -> LocalCluster {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let port = free_port();
        let process = launch(&directory, port, nodes);
        let local = LocalCluster { process, port, directory };
        local.wait_for_output("is ready");
        local
    }

    fn has_node(&self, node: u16) -> bool {
        self.directory.path().join(format!("cluster/node-{node}")).is_dir()
    }

    fn output(&self) -> String {
        std::fs::read_to_string(self.directory.path().join("said")).unwrap_or_default()
    }

    #[track_caller]
    fn wait_for_output(&self, words: &str) {
        wait_until(|| self.output().contains(words), || self.output());
    }

    /// Sends a command line to a node and returns the raw reply.
    fn ask(&self, number: u16, line: &str) -> Option<String> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port + number - 1)).ok()?;
        stream.set_read_timeout(Some(TIMEOUT)).ok()?;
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

    fn stop_with(&mut self, signal: Signal) -> Option<i32> {
        kill_process(Pid::from_child(&self.process), signal).expect("a child of this process");
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some(status) = self.process.try_wait().expect("a child of this process") {
                return status.code();
            }
            assert!(Instant::now() < deadline, "it does not end: {}", self.output());
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    #[track_caller]
    fn wait_until_stopped(&self) {
        wait_until(|| (1..=NODES).all(|number| self.ask(number, "PING").is_none()), || self.output());
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        // The process may have exited already.
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

fn launch(directory: &TempDir, port: u16, nodes: u16) -> Child {
    let output = std::fs::File::create(directory.path().join("said")).expect("a new file");
    Command::new(env!("CARGO_BIN_EXE_annulus"))
        .args(["local", "--port", &port.to_string(), "--data", "cluster"])
        .args(if nodes > 0 { vec!["--nodes".to_owned(), nodes.to_string()] } else { Vec::new() })
        .args(["--", "--durability", "none", "--reactors", "4"])
        .current_dir(directory.path())
        .stdout(output.try_clone().expect("an open file"))
        .stderr(output)
        .spawn()
        .expect("the program was built")
}

/// Returns a base port that was free a moment ago, as were all ports derived from it.
fn free_port() -> u16 {
    let are_free = |port: &u16| {
        let all = (0..NODES + 2).flat_map(|node| [0, 2_000, 10_000].map(|offset| port + node + offset));
        all.into_iter().all(|port| TcpListener::bind(("127.0.0.1", port)).is_ok())
    };
    let start = 12_000 + (std::process::id() as u16 % 1_000) * 8;
    let mut assigned = ASSIGNED_PORTS.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
    let port = (start..22_000).step_by(8).find(|port| !assigned.contains(port) && are_free(port)).expect("a free port");
    assigned.push(port);
    port
}

static ASSIGNED_PORTS: std::sync::Mutex<Vec<u16>> = std::sync::Mutex::new(Vec::new());

#[track_caller]
fn wait_until(done: impl Fn() -> bool, diagnostics: impl Fn() -> String) {
    let deadline = Instant::now() + TIMEOUT;
    while !done() {
        assert!(Instant::now() < deadline, "it never happens: {}", diagnostics());
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn killed_node_restarts_with_the_printed_command() {
    let mut local = LocalCluster::start();
    wait_until(|| local.status().matches("  up").count() == 3, || local.status());
    let status = local.status();
    assert!(status.starts_with("3 nodes, epoch 1"), "{status}");
    assert!(status.contains("\nnode-1") && status.contains("100.0 %") && status.contains("queried"), "{status}");
    let (code, json) = annulus(&["status", "--json", "--at", &format!("localhost:{}", local.port)]);
    assert!(code == Some(0) && json.contains("\"members\"") && json.contains("\"name\": \"node-3\""), "{json}");

    local.wait_for_output(&format!("status page: http://localhost:{}/", local.port + 2000));
    kill_process(local.pid_of(2), Signal::KILL).expect("a node of this test");
    local.wait_for_output("node-2 exited");
    wait_until(|| local.status().contains("unreachable"), || local.status());
    assert_eq!(local.ask(1, "SET a 1").as_deref(), Some("+OK\r\n+OK\r\n"));
    // Both other nodes report it as down, and show its pending hint.
    let is_down = |status: &str| {
        let row = status.lines().find(|line| line.starts_with("node-2")).unwrap_or_default();
        row.contains(" 1  ") && row.contains("down") && row.ends_with("heartbeats missed by node-1, node-3")
    };
    wait_until(|| [1, 3].iter().all(|asked| is_down(&local.status_from(*asked))), || local.status_from(3));
    let nodes = local.ask(3, "CLUSTER NODES").expect("it serves");
    assert_eq!((nodes.matches("master,fail ").count(), nodes.matches(" disconnected").count()), (1, 1), "{nodes}");
    let shards = local.ask(3, "CLUSTER SHARDS").expect("it serves");
    assert!(shards.contains("\r\nfail\r\n") && shards.contains("online"), "{shards}");
    let info = local.ask(3, "INFO cluster").expect("it serves");
    assert!(info.contains("name=node-2,state=down,accusers=node-1|node-3,hints=1,hints_kept=0"), "{info}");
    let json = annulus(&["status", "--json", "--at", &format!("127.0.0.1:{}", local.port)]).1;
    assert!(json.replace(char::is_whitespace, "").contains(r#""accusers":["node-1","node-3"]"#), "{json}");
    let output = local.output();
    let command = output.lines().find(|line| line.contains("annulus serve --listen")).expect("it is printed");
    let words = command.split_whitespace().skip(1);
    let mut node = Command::new(env!("CARGO_BIN_EXE_annulus"))
        .args(words)
        .current_dir(local.directory.path())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("the program was built");
    wait_until(|| local.status().matches("  up").count() == 3, || local.status());
    assert_eq!(local.stop_with(Signal::TERM), Some(0), "{}", local.output());
    assert!(local.output().contains("was started manually and is still running"), "{}", local.output());
    node.kill().expect("a child of this process");
    node.wait().expect("a child of this process");
    local.wait_until_stopped();
    let (code, text) = annulus(&["status", "--at", &format!("127.0.0.1:{}", local.port)]);
    assert!(code == Some(1) && text.contains("cannot connect"), "{text}");

    local.process = launch(&local.directory, local.port, NODES);
    local.wait_for_output("is ready");
}

#[test]
fn cluster_resizes_to_the_requested_node_count() {
    let mut local = LocalCluster::start();
    assert_eq!(local.ask(1, "SET a 1").as_deref(), Some("+OK\r\n+OK\r\n"));
    let mut with = |nodes: u16, end: &dyn Fn(&LocalCluster)| {
        assert_eq!(local.stop_with(Signal::TERM), Some(0), "{}", local.output());
        // Without `--nodes`, the existing node count is kept.
        local.process = launch(&local.directory, local.port, if nodes == 5 && local.has_node(5) { 0 } else { nodes });
        local.wait_for_output(&format!("a cluster of {nodes} nodes is ready"));
        let count = |text: &str| text.lines().filter(|line| line.starts_with("node-")).count();
        assert_eq!(count(&local.status()), usize::from(nodes), "{}", local.status());
        assert_eq!(local.ask(nodes, "GET a").as_deref(), Some("$1\r\n1\r\n+OK\r\n"));
        end(&local);
    };
    with(4, &|local| {
        assert!(local.status().contains("in progress:\n  node-4 has 0 of its 7"), "{}", local.status());
        let data = local.directory.path().join("cluster/node-4").display().to_string();
        let (code, text) = annulus(&["leave", "--data", &data]);
        assert!(code == Some(0) && text.ends_with("node-4 has left the cluster\n"), "{text}");
        local.wait_for_output("node-4 has left the cluster");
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
        assert!(local.output().contains("node-4, node-5 leave; 3 will remain"), "{}", local.output());
    });
}

#[test]
fn single_node_grows_to_three() {
    let mut local = LocalCluster::with_nodes(1);
    assert_eq!(local.ask(1, "SET a 1").as_deref(), Some("+OK\r\n+OK\r\n"));
    assert_eq!(local.stop_with(Signal::TERM), Some(0), "{}", local.output());
    local.process = launch(&local.directory, local.port, 3);
    local.wait_for_output("a cluster of 3 nodes is ready");
    for node in 1..=3 {
        wait_until(|| local.ask(node, "GET a").as_deref() == Some("$1\r\n1\r\n+OK\r\n"), || local.status());
    }
    let log = std::fs::read_to_string(local.directory.path().join("cluster/node-1.log")).expect("it was made");
    assert_eq!(log.matches("restarting in cluster mode").count(), 1, "{log}");
}

#[test]
fn only_a_debug_build_starts_with_a_warning_against_benchmarks() {
    let output = LocalCluster::with_nodes(1).output();
    assert_eq!(output.starts_with("this is a debug build, not for benchmarks"), cfg!(debug_assertions), "{output}");
}

#[test]
fn nodes_exit_with_their_supervisor() {
    let mut local = LocalCluster::start();
    local.stop_with(Signal::KILL);
    local.wait_until_stopped();
}

#[test]
fn sighup_stops_the_local_cluster() {
    let mut local = LocalCluster::start();
    assert_eq!(local.stop_with(Signal::HUP), Some(0), "{}", local.output());
    local.wait_until_stopped();
}

#[test]
fn failed_node_start_stops_all_and_reports_why() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let port = free_port();
    // A child that another test has just forked keeps the listener of `free_port` open until its `exec`.
    wait_until(|| TcpStream::connect(("127.0.0.1", port + 1)).is_err(), String::new);
    let taken = TcpListener::bind(("127.0.0.1", port + 1)).expect("it was free");
    let mut process = launch(&directory, port, NODES);
    let status = process.wait().expect("a child of this process");
    let output = std::fs::read_to_string(directory.path().join("said")).expect("it was made");
    assert!(status.code() == Some(1) && output.contains("node-2 exited") && output.contains("listen: "), "{output}");
    drop(taken);
}
