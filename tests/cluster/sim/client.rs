//! The test client, which sends each request to a node on its own connection.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::Notify;

use crate::sim::cluster::{Cluster, PORT, RECONNECT_TIME};
use crate::sim::faults::node_name;
use crate::sim::net::ip;
use crate::sim::raw_replies::{self, CLIENT_TIMEOUT, bulk_value};
use crate::sim::world::Host;

const HTTP_PORT: u16 = PORT + 2_000;
/// Characters of a reply that are logged.
const LOGGED_CHARS: usize = 200;
/// Longest time until a request succeeds or fails.
const REPLY_TIMEOUT: Duration = Duration::from_secs(12);

/// A request for the client to send, and the slot for its reply.
struct QueuedRequest {
    node: usize,
    port: u16,
    request: String,
    replies: usize,
    reads_to_end: bool,
    limit: Duration,
    reply: PendingReply,
}

/// The reply slot of a request. The outer `None` means no reply yet; the inner one means that there will be none.
#[derive(Clone, Default)]
pub(crate) struct PendingReply(Rc<RefCell<Option<Option<String>>>>);

impl PendingReply {
    /// Whether the reply has arrived.
    pub(crate) fn is_answered(&self) -> bool {
        self.0.borrow().as_ref().is_some_and(Option::is_some)
    }

    /// Whether the reply has arrived or the request has failed.
    pub(crate) fn is_finished(&self) -> bool {
        self.0.borrow().is_some()
    }
}

/// Requests that wait for the client's host to send them.
#[derive(Clone, Default)]
pub(crate) struct RequestQueue {
    requests: Rc<RefCell<VecDeque<QueuedRequest>>>,
    wakeup: Rc<Notify>,
}

/// Sends queued requests, each on its own connection.
pub(crate) async fn run_client(host: Host, queue: RequestQueue) {
    let host = Rc::new(host);
    loop {
        let queued = queue.requests.borrow_mut().pop_front();
        match queued {
            Some(queued) => drop(tokio::task::spawn_local(execute(Rc::clone(&host), queued))),
            None => queue.wakeup.notified().await,
        }
    }
}

async fn execute(host: Rc<Host>, queued: QueuedRequest) {
    let address = SocketAddr::new(ip(node_name(queued.node)), queued.port);
    let answer = match host.boot.env.net.connect(address).await {
        Ok(mut stream) if queued.reads_to_end => raw_replies::ask_until_closed(&mut *stream, &queued.request).await,
        Ok(mut stream) => raw_replies::ask_within(queued.limit, &mut *stream, &queued.request, queued.replies).await,
        Err(_) => None,
    };
    let logged: String = answer.iter().flat_map(|answer| answer.chars().take(LOGGED_CHARS)).collect();
    host.log(&format!("{} {:?}: {logged:?}", node_name(queued.node), queued.request));
    *queued.reply.0.borrow_mut() = Some(answer);
}

impl Cluster {
    /// Sends `node` one command, or several on separate lines, without waiting.
    pub(crate) fn send(&mut self, node: usize, commands: &str) -> PendingReply {
        self.send_encoded(node, commands.lines().map(|line| format!("{line}\r\n")).collect(), commands.lines().count())
    }

    /// Sends a blocking command from a client that has no timeout of its own.
    pub(crate) fn send_blocking(&mut self, node: usize, command: &str) -> PendingReply {
        let pending = self.send(node, command);
        self.requests.requests.borrow_mut().back_mut().unwrap().limit = Duration::MAX;
        pending
    }

    /// Sends commands on separate lines. The reply is all that arrives until the node closes the connection.
    pub(crate) fn converse(&mut self, node: usize, commands: &str) -> PendingReply {
        let pending = self.send(node, commands);
        self.requests.requests.borrow_mut().back_mut().unwrap().reads_to_end = true;
        pending
    }

    /// Sends one command that may be too long for the inline protocol. Spaces separate its arguments.
    pub(crate) fn send_long(&mut self, node: usize, command: &str) -> PendingReply {
        let args = Vec::from_iter(command.split(' ').map(|arg| format!("${}\r\n{arg}\r\n", arg.len())));
        self.send_encoded(node, format!("*{}\r\n{}", args.len(), args.concat()), 1)
    }

    /// Returns the status code of a request to the HTTP port.
    pub(crate) fn http_status(&mut self, node: usize, path: &str) -> Option<u16> {
        let status_line = self.send_to_port(node, HTTP_PORT, format!("GET {path} HTTP/1.1\r\nhost: x\r\n\r\n"), 1);
        self.await_reply(&status_line)?.split(' ').nth(1)?.parse().ok()
    }

    fn send_encoded(&mut self, node: usize, request: String, replies: usize) -> PendingReply {
        self.send_to_port(node, PORT, request, replies)
    }

    fn send_to_port(&mut self, node: usize, port: u16, request: String, replies: usize) -> PendingReply {
        let pending = PendingReply::default();
        let queued = QueuedRequest {
            node,
            port,
            request,
            replies,
            reads_to_end: false,
            limit: CLIENT_TIMEOUT,
            reply: pending.clone(),
        };
        self.requests.requests.borrow_mut().push_back(queued);
        self.requests.wakeup.notify_one();
        pending
    }

    /// Waits for a reply. Returns `None` if there will be none.
    pub(crate) fn await_reply(&mut self, pending: &PendingReply) -> Option<String> {
        let end = self.world.elapsed() + REPLY_TIMEOUT;
        loop {
            if let Some(answer) = &*pending.0.borrow() {
                return answer.clone();
            }
            assert!(self.world.elapsed() < end, "no answer:\n{}", self.world.events.text());
            self.world.advance(Duration::from_millis(1));
        }
    }

    /// Returns the reply, or `None` if the node is unreachable.
    pub(crate) fn try_ask(&mut self, node: usize, commands: &str) -> Option<String> {
        let pending = self.send(node, commands);
        self.await_reply(&pending)
    }

    /// Returns the reply. Panics if the node is unreachable.
    #[track_caller]
    pub(crate) fn ask(&mut self, node: usize, commands: &str) -> String {
        match self.try_ask(node, commands) {
            Some(answer) => answer,
            None => panic!("{} does not answer {commands:?}:\n{}", node_name(node), self.world.events.text()),
        }
    }

    /// Returns the reply to one command at consistency `level`.
    #[track_caller]
    pub(crate) fn ask_at(&mut self, node: usize, level: &str, command: &str) -> String {
        let answer = self.ask(node, &with_level(level, command));
        answer.strip_prefix("+OK\r\n").unwrap().to_owned()
    }

    /// Repeats a command at `level` until it succeeds: a connection that was cut may still look healthy.
    pub(crate) fn retry_until_ok(&mut self, node: usize, level: &str, command: &str) -> String {
        let end = self.world.elapsed() + RECONNECT_TIME;
        loop {
            let answer = self.ask_at(node, level, command);
            if !answer.starts_with('-') {
                return answer;
            }
            assert!(self.world.elapsed() < end, "{command} never succeeds:\n{}", self.world.events.text());
        }
    }

    /// Sends a command at `level` without waiting. The reply starts with that of the CONSISTENCY command.
    pub(crate) fn send_at_level(&mut self, node: usize, level: &str, command: &str) -> PendingReply {
        self.send(node, &with_level(level, command))
    }

    /// Runs a command and asserts that it replies OK.
    #[track_caller]
    pub(crate) fn expect_ok(&mut self, node: usize, command: &str) {
        let answer = self.ask(node, command);
        assert_eq!(answer, "+OK\r\n", "{command} by way of {}:\n{}", node_name(node), self.world.events.text());
    }

    /// Reads a key through `node` at the default level.
    #[track_caller]
    pub(crate) fn get(&mut self, node: usize, key: &str) -> Option<String> {
        let answer = self.ask(node, &format!("GET {key}"));
        self.value_in(&answer)
    }

    /// Reads a key from the replica on `node` only, which triggers no read repair.
    #[track_caller]
    pub(crate) fn local_get(&mut self, node: usize, key: &str) -> Option<String> {
        let answer = self.ask_at(node, "ONE", &format!("GET {key}"));
        self.value_in(&answer)
    }

    #[track_caller]
    fn value_in(&self, answer: &str) -> Option<String> {
        match bulk_value(Some(answer)) {
            Ok(value) => value.map(str::to_owned),
            Err(error) => panic!("{error}\n{}", self.world.events.text()),
        }
    }
}

fn with_level(level: &str, command: &str) -> String {
    format!("CONSISTENCY READ {level} WRITE {level}\n{command}")
}
