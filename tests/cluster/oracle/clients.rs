//! The clients of one round, which send requests and record their history.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use annulus_env::Stream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

use crate::oracle::history::{Command, Form, NEVER, Operation, Outcome, Request};
use crate::oracle::workload::{Pipeline, Workload};
use crate::sim::cluster::PORT;
use crate::sim::faults::Rng;
use crate::sim::net::ip;
use crate::sim::resp_value::{RespValue, encode_command};
use crate::sim::world::Host;

/// Clients only read while this many writes of their round are in flight or unknown. The search is exponential in them.
const MAX_OPEN_WRITES: usize = 7;
const POLL_MS: i64 = 300;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Takes over 20 ms on a machine that charges for CPU time.
const SPIN: &str = "(function() for i = 1, 400000 do end return 0 end)()";
const SCRIPT_START: &str = "local r = {} \
    local function previous() local v = r[#r] return (type(v) == 'string' or type(v) == 'number') and v or 0 end";

pub(crate) struct Round {
    host: Rc<Host>,
    pub(crate) workload: RefCell<Workload>,
    pub(crate) history: RefCell<Vec<Operation>>,
    /// How many operations of the history have been checked for failures.
    pub(crate) judged: Cell<usize>,
    connections: Cell<usize>,
    declares_keys: bool,
    pub(crate) is_subscribed: Cell<bool>,
}

struct Connection {
    number: usize,
    node: &'static str,
    stream: Box<dyn Stream>,
    input: Vec<u8>,
}

impl Connection {
    async fn read(&mut self) -> Option<RespValue> {
        loop {
            if let Some((reply, length)) = RespValue::parse(&self.input) {
                self.input.drain(..length);
                return Some(reply);
            }
            self.stream.read_buf(&mut self.input).await.ok().filter(|count| *count > 0)?;
        }
    }

    async fn ask(&mut self, line: &str) -> Option<RespValue> {
        self.stream.write_all(format!("{line}\r\n").as_bytes()).await.ok()?;
        self.read().await
    }
}

impl Round {
    pub(crate) fn new(host: &Rc<Host>, workload: Workload, declares_keys: bool) -> Round {
        Round {
            host: Rc::clone(host),
            workload: RefCell::new(workload),
            history: RefCell::default(),
            judged: Cell::new(0),
            connections: Cell::new(0),
            declares_keys,
            is_subscribed: Cell::new(false),
        }
    }

    fn now_ms(&self) -> i64 {
        self.host.events.now().as_millis() as i64
    }

    fn may_write(&self) -> bool {
        self.history.borrow().iter().filter(|operation| operation.is_unknown_write()).count() < MAX_OPEN_WRITES
    }

    pub(crate) fn next_connection(&self) -> usize {
        self.connections.update(|count| count + 1);
        self.connections.get()
    }

    /// Fails while the node is starting, because it could refuse a MULTI and then run the commands after it.
    async fn connect(&self, node: &'static str) -> Option<Connection> {
        let connecting = async {
            let stream = self.host.boot.env.net.connect(SocketAddr::new(ip(node), PORT)).await.ok()?;
            let mut connection = Connection { number: self.next_connection(), node, stream, input: Vec::new() };
            matches!(connection.ask("PING").await?, RespValue::Simple(_)).then_some(connection)
        };
        timeout(CONNECT_TIMEOUT, connecting).await.ok()?
    }

    /// Returns whether all requests have succeeded, or `None` if the connection is lost.
    async fn send(&self, connection: &mut Connection, pipeline: &[Request]) -> Option<bool> {
        let first = self.history.borrow().len();
        self.history.borrow_mut().extend(pipeline.iter().map(|request| Operation {
            connection: connection.number,
            node: connection.node,
            request: request.clone(),
            outcome: Outcome::Unknown("no reply".to_owned()),
            call_ms: self.now_ms(),
            return_ms: NEVER,
        }));
        let encoded = Vec::from_iter(pipeline.iter().map(|request| self.encode(request)));
        connection.stream.write_all(&encoded.concat().concat()).await.ok()?;
        let mut has_succeeded = true;
        for (index, commands) in encoded.iter().enumerate() {
            let mut queue_errors = String::new();
            for _ in 1..commands.len() {
                if let RespValue::Error(text) = connection.read().await? {
                    queue_errors += &format!(" ({text})");
                }
            }
            let reply = connection.read().await?;
            let operation = &mut self.history.borrow_mut()[first + index];
            operation.outcome = Outcome::of(operation.request.form, reply);
            if let Outcome::Refused(text) = &mut operation.outcome {
                text.push_str(&queue_errors);
            }
            operation.return_ms = self.now_ms();
            has_succeeded &= !operation.outcome.is_failure();
        }
        Some(has_succeeded)
    }

    /// Sends random requests, until one fails. After each, reads one of its keys through `read_nodes` in turn.
    pub(crate) async fn work(
        self: Rc<Self>,
        node: &'static str,
        read_nodes: Vec<&'static str>,
        mut rng: Rng,
    ) -> Option<()> {
        let mut connection = self.connect(node).await?;
        let mut readers = Vec::new();
        for node in read_nodes {
            readers.extend(self.connect(node).await);
        }
        let longest_pause_ms = rng.pick(&[1, 4, 12]);
        for _ in 0..2 + rng.below(5) {
            sleep(Duration::from_millis(rng.below(longest_pause_ms))).await;
            let pipelines = match self.may_write() {
                true => self.workload.borrow_mut().next_pipelines(),
                false => vec![vec![rng.pick(&Vec::from_iter(&self.workload.borrow().reads())).clone()]],
            };
            let mut has_succeeded = true;
            for pipeline in &pipelines {
                has_succeeded &= self.send(&mut connection, pipeline).await?;
            }
            has_succeeded.then_some(())?;
            for reader in &mut readers {
                let keys = pipelines.last()?.last()?.commands.last()?.keys();
                let reads = self.workload.borrow().reads();
                if let Some(read) = reads.into_iter().find(|read| keys.contains(&read.commands[0].keys()[0])) {
                    self.send(reader, &[read]).await?.then_some(())?;
                }
            }
        }
        Some(())
    }

    /// Sends `read` through each of `nodes` in turn, for a while.
    pub(crate) async fn poll(self: Rc<Self>, nodes: Vec<&'static str>, read: Request) -> Option<()> {
        let mut connections = Vec::new();
        for node in nodes {
            connections.push(self.connect(node).await?);
        }
        let end_ms = self.now_ms() + POLL_MS;
        while self.now_ms() < end_ms {
            for connection in &mut connections {
                self.send(connection, std::slice::from_ref(&read)).await?;
            }
        }
        Some(())
    }

    pub(crate) async fn send_all(self: Rc<Self>, node: &'static str, pipelines: Vec<Pipeline>) -> Option<()> {
        let mut connection = self.connect(node).await?;
        for pipeline in &pipelines {
            self.send(&mut connection, pipeline).await?;
        }
        Some(())
    }

    /// Sends requests one by one, until one fails.
    pub(crate) async fn try_all(self: Rc<Self>, node: &'static str, requests: Vec<Request>) -> Option<()> {
        let mut connection = self.connect(node).await?;
        for request in requests.chunks(1).filter(|request| request[0].is_read_only() || self.may_write()) {
            self.send(&mut connection, request).await?.then_some(())?;
        }
        Some(())
    }

    /// Repeats each request until it succeeds.
    pub(crate) async fn retry_all(self: Rc<Self>, node: &'static str, requests: Vec<Request>) {
        let mut connection = self.connect_or_record(node).await;
        for request in requests.chunks(1) {
            while async { self.send(connection.as_mut()?, request).await }.await != Some(true) {
                sleep(RETRY_PAUSE).await;
                connection = self.connect_or_record(node).await;
            }
        }
    }

    /// Records a failure to connect as a refused PING.
    async fn connect_or_record(&self, node: &'static str) -> Option<Connection> {
        let call_ms = self.now_ms();
        let connection = self.connect(node).await;
        if connection.is_none() {
            self.history.borrow_mut().push(Operation {
                connection: 0,
                node,
                request: Request::parse(Form::Plain, "PING"),
                outcome: Outcome::Refused("no connection".to_owned()),
                call_ms,
                return_ms: self.now_ms(),
            });
        }
        connection
    }

    /// Sends commands at the read level ONE, outside the history.
    pub(crate) async fn ask_locally(self: Rc<Self>, node: &'static str, lines: Vec<String>) -> Option<Vec<RespValue>> {
        let mut connection = self.connect(node).await?;
        connection.ask("CONSISTENCY READ ONE").await?;
        let commands = Vec::from_iter(lines.iter().flat_map(|line| encode_words(line.split(' '))));
        connection.stream.write_all(&commands).await.ok()?;
        let mut replies = Vec::new();
        for _ in &lines {
            replies.push(connection.read().await?);
        }
        Some(replies)
    }

    /// Sends a command outside the history.
    pub(crate) async fn ask_once(self: Rc<Self>, node: &'static str, words: Vec<Vec<u8>>) -> Option<RespValue> {
        let mut connection = self.connect(node).await?;
        connection.stream.write_all(&encode_command(&words)).await.ok()?;
        connection.read().await
    }

    /// Records the messages of the round's channels, each channel as a connection of its own.
    pub(crate) async fn subscribe(self: Rc<Self>, node: &'static str) -> Option<()> {
        let mut connection = self.connect(node).await?;
        let channels = self.workload.borrow().channels();
        let numbers = [connection.number, self.next_connection()];
        for channel in &channels {
            connection.ask(&format!("SUBSCRIBE {channel}")).await?;
        }
        self.is_subscribed.set(true);
        loop {
            let RespValue::Array(parts) = connection.read().await? else { return None };
            let [_, RespValue::Bulk(channel), RespValue::Bulk(message)] = &parts[..] else { panic!("got {parts:?}") };
            let text = format!("RECEIVE {} {}", channel.escape_ascii(), message.escape_ascii());
            self.history.borrow_mut().push(Operation {
                connection: numbers[usize::from(channel == channels[1].as_bytes())],
                node,
                request: Request::parse(Form::Plain, &text),
                outcome: Outcome::Replied(RespValue::Simple("OK".to_owned())),
                call_ms: self.now_ms() - 1,
                return_ms: self.now_ms(),
            });
        }
    }

    /// Writes values of the given size, outside the history.
    pub(crate) async fn fill(self: Rc<Self>, node: &'static str, keys: Vec<String>, value_bytes: usize) -> Option<()> {
        let mut connection = self.connect(node).await?;
        // The MSET then runs key by key, and holds up no transaction.
        connection.ask("CONSISTENCY WRITE LOCAL_QUORUM").await?;
        let value = "x".repeat(value_bytes);
        let pairs = keys.iter().flat_map(|key| [key.as_str(), value.as_str()]);
        connection.stream.write_all(&encode_words(["MSET"].into_iter().chain(pairs))).await.ok()?;
        connection.read().await.map(drop)
    }

    /// Returns the commands to send. The reply to the last one is that of the request.
    fn encode(&self, request: &Request) -> Vec<Vec<u8>> {
        let commands = request.commands.iter().map(|command| match command.is_script {
            true => self.eval(&format!("return {}", lua_call(command, "pcall")), command.keys()),
            false => encode_words(command.words.iter().map(String::as_str)),
        });
        let function = match request.form {
            Form::Plain => return commands.collect(),
            Form::Multi | Form::Watched => {
                return [encode_words(["MULTI"])].into_iter().chain(commands).chain([encode_words(["EXEC"])]).collect();
            }
            Form::Call => "call",
            Form::Pcall => "pcall",
        };
        let calls = request.commands.iter().map(|command| format!("r[#r + 1] = {}", lua_call(command, function)));
        let known = request.commands.iter().filter(|command| !command.reads_any_key() && command.name() != "PUBLISH");
        let script = format!("{SCRIPT_START} {} return r", Vec::from_iter(calls).join(" "));
        vec![self.eval(&script, known.flat_map(Command::keys).collect())]
    }

    fn eval(&self, script: &str, mut keys: Vec<&str>) -> Vec<u8> {
        if !self.declares_keys {
            keys.truncate(keys.len() / 2);
        }
        encode_words(["EVAL", script, &keys.len().to_string()].into_iter().chain(keys))
    }
}

fn lua_call(command: &Command, function: &str) -> String {
    match command.name() {
        "RANDOM" => "math.random(0, 1)".to_owned(),
        "SPIN" => SPIN.to_owned(),
        _ => format!("redis.{function}('{}')", command.words.join("', '").replace('$', "' .. previous() .. '")),
    }
}

fn encode_words<'a>(words: impl IntoIterator<Item = &'a str>) -> Vec<u8> {
    encode_command(&Vec::from_iter(words.into_iter().map(Vec::from)))
}
