//! The test harness: a server process and client connections to it.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use tempfile::TempDir;

/// The timeout of every wait in a test.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A running node, killed when it is dropped.
pub(crate) struct Server {
    process: Child,
    ports: [u16; 3],
    directory: TempDir,
    /// Whether it was started with other nodes, now or earlier.
    has_peers: bool,
}

impl Server {
    /// Starts a new single-node cluster and waits until it is ready.
    pub(crate) fn start() -> Server {
        Server::with(&[])
    }

    /// Starts a new single-node cluster with extra flags and waits until it is ready.
    pub(crate) fn with(flags: &[&str]) -> Server {
        let mut server = Server::begin(&[&["--found"], flags].concat());
        server.wait_until_it_answers();
        server
    }

    /// Starts a node without waiting, since it may need other nodes first.
    pub(crate) fn begin(flags: &[&str]) -> Server {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let ports = free_ports();
        let has_peers = names_peers(flags);
        let process = launch(&directory, ports, &with_reactors(flags, has_peers));
        Server { process, ports, directory, has_peers }
    }

    /// Starts a node whose log goes to a closed pipe, and waits until it is ready.
    pub(crate) fn unheard() -> Server {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let ports = free_ports();
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let process = launch_with_log(&directory, ports, &["--found"], [Stdio::null(), writer.into()]);
        let mut server = Server { process, ports, directory, has_peers: false };
        server.wait_until_it_answers();
        server
    }

    /// Starts a node that listens on `localhost`, with its other ports derived from the client port.
    pub(crate) fn at_localhost() -> Server {
        let is_free = |port: u16| {
            let mut all =
                [0, 2_000, 10_000].into_iter().flat_map(|above| ["127.0.0.1", "::1"].map(|ip| (ip, port + above)));
            all.all(|place| TcpStream::connect(place).is_err())
        };
        let [port, ..] = free_ports();
        let port = (12_000 + port % 8_000..22_000).find(|port| is_free(*port)).expect("a free port");
        let directory = tempfile::tempdir().expect("a temporary directory");
        let ports = [port, port + 10_000, port + 2_000];
        let log = std::fs::File::create(directory.path().join("log")).expect("a new file");
        let process = Command::new(env!("CARGO_BIN_EXE_annulus"))
            .args(["serve", "--found", "--durability", "none", "--listen", &format!("localhost:{port}"), "--data"])
            .arg(directory.path().join("data"))
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("the program was built");
        let mut server = Server { process, ports, directory, has_peers: false };
        server.wait_until_it_answers();
        server
    }

    /// Starts a node on new ports, with a copy of this stopped node's data.
    pub(crate) fn start_copy(&self) -> Server {
        let directory = tempfile::tempdir().expect("a temporary directory");
        copy(&self.data(), &directory.path().join("data"));
        let ports = free_ports();
        let process = launch(&directory, ports, &with_reactors(&[], self.has_peers));
        Server { process, ports, directory, has_peers: self.has_peers }
    }

    /// Restarts the stopped node and waits until it is ready.
    pub(crate) fn start_again(&mut self, flags: &[&str]) {
        self.start_again_without_waiting(flags);
        self.wait_until_it_answers();
    }

    /// Assigns new ports to the stopped node for its next start.
    pub(crate) fn move_away(&mut self) {
        self.ports = free_ports();
    }

    /// Restarts the stopped node without waiting, since it may need other nodes first.
    pub(crate) fn start_again_without_waiting(&mut self, flags: &[&str]) {
        self.assert_no_panic();
        self.has_peers |= names_peers(flags);
        self.process = launch(&self.directory, self.ports, &with_reactors(flags, self.has_peers));
    }

    /// A cluster tolerates the loss of a node, so a test's own checks can miss a panic.
    fn assert_no_panic(&self) {
        let log = self.log();
        assert!(!log.contains("panicked at"), "the server panicked: {log}");
    }

    /// Sends a signal.
    pub(crate) fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(self.process.id() as i32).expect("a child has a number");
        kill_process(pid, signal).expect("a child of this process");
    }

    /// Suspends the process until it receives [`Signal::CONT`]. Returns once all its threads have stopped.
    pub(crate) fn stand_still(&self) {
        self.signal(Signal::STOP);
        let pid = Pid::from_raw(self.process.id() as i32);
        let stopped = waitpid(pid, WaitOptions::UNTRACED).expect("a child of this process");
        assert!(stopped.is_some_and(|(_, status)| status.stopped()), "it ended: {}", self.log());
    }

    /// Returns the process's `/proc` status, as `NAME:\tVALUE` lines.
    #[cfg(all(target_os = "linux", not(annulus_portable)))]
    pub(crate) fn status(&self) -> String {
        std::fs::read_to_string(format!("/proc/{}/status", self.process.id())).expect("it runs")
    }

    /// Waits for the process to exit, and returns its exit code and the log of this run.
    pub(crate) fn wait_until_it_ends(&mut self) -> (Option<i32>, String) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some(status) = self.process.try_wait().expect("a child of this process") {
                return (status.code(), self.log());
            }
            assert!(Instant::now() < deadline, "the server does not end: {}", self.log());
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// The data directory.
    pub(crate) fn data(&self) -> PathBuf {
        self.directory.path().join("data")
    }

    /// The peer port.
    pub(crate) fn peer_port(&self) -> u16 {
        self.ports[1]
    }

    /// The client port.
    pub(crate) fn port(&self) -> u16 {
        self.ports[0]
    }

    /// Returns the full response to `GET path` on the HTTP port.
    pub(crate) fn http(&self, path: &str) -> String {
        let mut stream = TcpStream::connect(("127.0.0.1", self.ports[2])).expect("the HTTP port listens");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a duration above zero");
        let request = format!("GET {path} HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).expect("the server reads");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("the server answers in time");
        answer
    }

    /// Opens an idle connection to the HTTP port.
    pub(crate) fn visit(&self) -> TcpStream {
        TcpStream::connect(("127.0.0.1", self.ports[2])).expect("the HTTP port listens")
    }

    /// Returns the log of this run.
    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(self.directory.path().join("log")).unwrap_or_default()
    }

    /// Waits until the log of this run contains `text`.
    pub(crate) fn wait_until_it_logs(&self, text: &str) {
        let deadline = Instant::now() + TIMEOUT;
        while !self.log().contains(text) {
            assert!(Instant::now() < deadline, "the server does not log {text:?}: {}", self.log());
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Waits until the node serves clients.
    pub(crate) fn wait_until_it_answers(&mut self) {
        let deadline = Instant::now() + TIMEOUT;
        while !self.answers() {
            let ended = self.process.try_wait().expect("a child of this process");
            if ended.is_some() || Instant::now() > deadline {
                panic!("the server does not answer: {ended:?} {}", self.log());
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Whether the node serves clients. The port accepts connections earlier, and replies `-LOADING` until the data is
    /// open.
    fn answers(&self) -> bool {
        let Ok(mut stream) = TcpStream::connect(("127.0.0.1", self.port())) else { return false };
        stream.set_read_timeout(Some(TIMEOUT)).expect("a duration above zero");
        let mut beginning = [0; 3];
        stream.write_all(b"PING\r\n").is_ok() && stream.read_exact(&mut beginning).is_ok() && beginning != *b"-LO"
    }

    /// Waits until the node listens, even if it does not serve yet. The peer port is bound last.
    pub(crate) fn wait_until_it_listens(&mut self) {
        let deadline = Instant::now() + TIMEOUT;
        while TcpStream::connect(("127.0.0.1", self.peer_port())).is_err() {
            assert!(Instant::now() < deadline, "the server does not listen: {}", self.log());
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// A new connection.
    pub(crate) fn connect(&self) -> Connection {
        Connection::open(self.port())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // The process may have exited already.
        drop(self.process.kill());
        drop(self.process.wait());
        if !std::thread::panicking() {
            self.assert_no_panic();
        }
    }
}

/// Whether these flags join a cluster, or found one of several nodes.
fn names_peers(flags: &[&str]) -> bool {
    let founds_several = |pair: &[&str]| pair[0] == "--found" && pair[1].parse::<u16>().is_ok_and(|nodes| nodes > 1);
    flags.contains(&"--join") || flags.windows(2).any(founds_several)
}

/// Gives the nodes of a cluster four reactors, as on a production machine. On a small one, the default is one.
fn with_reactors<'a>(flags: &[&'a str], has_peers: bool) -> Vec<&'a str> {
    let reactors: &[&str] = if has_peers && !flags.contains(&"--reactors") { &["--reactors", "4"] } else { &[] };
    [reactors, flags].concat()
}

fn launch(directory: &TempDir, ports: [u16; 3], flags: &[&str]) -> Child {
    let log = std::fs::File::create(directory.path().join("log")).expect("a new file");
    let both = [log.try_clone().expect("an open file").into(), log.into()];
    launch_with_log(directory, ports, flags, both)
}

fn launch_with_log(directory: &TempDir, ports: [u16; 3], flags: &[&str], [output, log]: [Stdio; 2]) -> Child {
    let [address, peer, http] = ports.map(|port| format!("127.0.0.1:{port}"));
    Command::new(env!("CARGO_BIN_EXE_annulus"))
        .args(["serve", "--http-listen", &http])
        .args(if flags.contains(&"--listen") { vec![] } else { vec!["--listen", &address] })
        .args(if flags.contains(&"--peer-listen") { vec![] } else { vec!["--peer-listen", &peer] })
        .arg("--data")
        .arg(directory.path().join("data"))
        .args(if flags.contains(&"--durability") { &[][..] } else { &["--durability", "none"] })
        .args(flags)
        .stdout(output)
        .stderr(log)
        .spawn()
        .expect("the program was built")
}

/// Copies a directory recursively.
fn copy(from: &Path, to: &Path) {
    std::fs::create_dir(to).expect("a new directory");
    for entry in std::fs::read_dir(from).expect("a directory") {
        let entry = entry.expect("it stays");
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).expect("a file and room for it");
        }
    }
}

/// Returns ports that were free a moment ago and that no other test in this process has received. Outgoing connections
/// cannot take them, because Linux's ephemeral ports end at 60,999, and those of macOS start at 49,152.
/// The suites of `compat` use those from 63,500.
pub(crate) fn free_ports() -> [u16; 3] {
    const FIRST: u16 = if cfg!(target_os = "linux") { 61_000 } else { 44_000 };
    static GIVEN: AtomicU32 = AtomicU32::new(0);
    let start = std::process::id().wrapping_mul(37);
    [(); 3].map(|()| {
        loop {
            let index = start.wrapping_add(GIVEN.fetch_add(1, Ordering::Relaxed));
            let port = FIRST + (index % 2_500) as u16;
            if TcpListener::bind(("127.0.0.1", port)).is_ok() {
                return port;
            }
        }
    })
}

/// A client connection.
pub(crate) struct Connection {
    stream: TcpStream,
    received: Vec<u8>,
}

impl Connection {
    /// Connects to a port of this machine.
    pub(crate) fn open(port: u16) -> Connection {
        let stream = TcpStream::connect(("127.0.0.1", port)).expect("the server listens");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a duration above zero");
        Connection { stream, received: Vec::new() }
    }

    /// Closes the connection at once. Dropping it does not while a child that another test has just forked shares the socket.
    pub(crate) fn disconnect(self) {
        self.stream.shutdown(std::net::Shutdown::Both).expect("a connected socket");
    }

    /// Sends a command and returns the raw reply.
    pub(crate) fn call(&mut self, words: &[&[u8]]) -> Vec<u8> {
        self.send(words);
        self.reply()
    }

    /// Sends a command without reading its reply; see [`Connection::reply`].
    pub(crate) fn send(&mut self, words: &[&[u8]]) {
        let mut request = format!("*{}\r\n", words.len()).into_bytes();
        for word in words {
            request.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
            request.extend_from_slice(word);
            request.extend_from_slice(b"\r\n");
        }
        self.stream.write_all(&request).expect("the server reads");
    }

    /// Sends raw bytes.
    pub(crate) fn send_bytes(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).expect("the server reads");
    }

    /// Sends `bytes` until the server stops reading for a while.
    pub(crate) fn send_what_is_taken(&self, bytes: &[u8]) {
        self.stream.set_write_timeout(Some(Duration::from_millis(500))).expect("a duration above zero");
        // A timeout is expected here.
        drop((&self.stream).write_all(bytes));
    }

    /// Waits until the server closes the connection.
    pub(crate) fn read_to_the_end(&mut self) {
        // A connection reset also counts as closed.
        drop(self.stream.read_to_end(&mut self.received));
    }

    /// Returns everything that the server sends until it closes the connection, as text.
    pub(crate) fn rest(&mut self) -> String {
        self.read_to_the_end();
        String::from_utf8_lossy(&std::mem::take(&mut self.received)).into_owned()
    }

    /// Sends the words of `line` as a command and returns the raw reply as text. `''` is the empty word.
    pub(crate) fn line(&mut self, line: &str) -> String {
        let words: Vec<&[u8]> =
            line.split(' ').map(|word| if word == "''" { &[][..] } else { word.as_bytes() }).collect();
        String::from_utf8_lossy(&self.call(&words)).into_owned()
    }

    /// Sends lines and compares each raw reply.
    #[track_caller]
    pub(crate) fn check(&mut self, script: &[(&str, &str)]) {
        for (line, expected) in script {
            assert_eq!(self.line(line), *expected, "{line}");
        }
    }

    /// Sends `line` and returns its integer reply.
    #[track_caller]
    pub(crate) fn number(&mut self, line: &str) -> i64 {
        let reply = self.line(line);
        let digits = reply.strip_prefix(':').and_then(|rest| rest.strip_suffix("\r\n"));
        digits.and_then(|digits| digits.parse().ok()).unwrap_or_else(|| panic!("{line}: {reply:?} is no number"))
    }

    /// Waits for the next read, and returns whether the server has closed the connection.
    pub(crate) fn is_closed(&mut self) -> bool {
        matches!(self.stream.read(&mut [0]), Ok(0) | Err(_))
    }

    /// Repeats `line` until the reply is `number`.
    #[track_caller]
    pub(crate) fn until(&mut self, line: &str, number: i64) {
        let deadline = Instant::now() + TIMEOUT;
        while self.number(line) != number {
            assert!(Instant::now() < deadline, "{line} is never answered with {number}");
        }
    }

    /// Reads the next raw reply.
    pub(crate) fn reply(&mut self) -> Vec<u8> {
        loop {
            if let Some(end) = reply_end(&self.received) {
                return self.received.drain(..end).collect();
            }
            let mut piece = [0; 16 << 10];
            let count = self.stream.read(&mut piece).expect("the server answers in time");
            assert!(count > 0, "the server closed the connection after {:?}", self.received);
            self.received.extend_from_slice(&piece[..count]);
        }
    }
}

/// Length of the first reply in `bytes`, if it is complete.
fn reply_end(bytes: &[u8]) -> Option<usize> {
    let line = bytes.windows(2).position(|pair| pair == b"\r\n")?;
    let count = || std::str::from_utf8(&bytes[1..line]).ok().and_then(|text| text.parse::<i64>().ok()).unwrap_or(0);
    let end = line + 2;
    match bytes[0] {
        b'$' | b'=' if count() >= 0 => Some(end + count() as usize + 2).filter(|end| *end <= bytes.len()),
        b'*' | b'~' | b'>' => items_end(bytes, end, count()),
        b'%' => items_end(bytes, end, 2 * count()),
        _ => Some(end),
    }
}

fn items_end(bytes: &[u8], start: usize, count: i64) -> Option<usize> {
    (0..count).try_fold(start, |start, _| Some(start + reply_end(&bytes[start..])?))
}

/// The bulk strings of a flat array.
pub(crate) fn bulks(reply: &str) -> Vec<String> {
    let mut lines = reply.split("\r\n").skip(1);
    std::iter::from_fn(|| lines.next().filter(|line| line.starts_with('$')).and_then(|_| lines.next()))
        .map(str::to_owned)
        .collect()
}
