//! Clients that send the requests of `transaction_workload.rs` and record their history.
//!
//! Keys come in groups, each with its own history. Clients write to one group and sometimes read the others. They move
//! to a new group when the current one has as many operations or indeterminate writes as the oracle's search handles
//! quickly.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use annulus_env::Stream;
use futures_util::future::join_all;
use tokio::sync::Notify;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use crate::oracle::history::{NEVER, Operation, Outcome};
use crate::sim::cluster::PORT;
use crate::sim::faults::Rng;
use crate::sim::net::ip;
use crate::sim::resp_value::{RespValue, ask};
use crate::sim::transaction_workload::{Generator, KEYS, Kind, Request, decode, encode_line, read_command};
use crate::sim::world::Host;

const CLIENTS: u64 = 6;
const MAX_OPERATIONS: usize = 1000;
const MAX_INDETERMINATE: usize = 8;
/// Slightly longer than `request-timeout`, so that a paused node does not hold a client for the rest of the run.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(2500);
/// The errors that a fault or the workload can cause.
const EXPECTED_ERRORS: [&str; 5] = ["UNAVAILABLE", "LOADING", "EXECABORT", "TIMEOUT", "ERR no such key"];

/// How often the clients send requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pace {
    Stopped,
    /// A short burst twice a second, which is cheap enough for long waits.
    Slow,
    /// Five bursts a second.
    Medium,
    Fast,
}

/// The history of one group of keys.
#[derive(Default)]
pub(crate) struct Group {
    pub(crate) history: Vec<Operation>,
    indeterminate: usize,
}

impl Group {
    fn is_full(&self) -> bool {
        self.history.len() >= MAX_OPERATIONS || self.indeterminate >= MAX_INDETERMINATE
    }
}

/// The requests of one kind, by outcome. An EXEC that WATCH aborted is in neither count.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Outcomes {
    pub(crate) succeeded: u64,
    pub(crate) failed: u64,
}

/// The state that the clients share with the test.
pub(crate) struct Clients {
    generator: Generator,
    /// The start of every key.
    prefix: String,
    /// The nodes that clients connect to.
    pub(crate) nodes: RefCell<Vec<&'static str>>,
    pub(crate) pace: Cell<Pace>,
    pub(crate) groups: RefCell<Vec<Group>>,
    /// The group that clients write to.
    pub(crate) current: Cell<usize>,
    connections: Cell<usize>,
    pub(crate) outcomes: RefCell<BTreeMap<String, Outcomes>>,
    /// The first error that is wrong under any fault.
    pub(crate) unexpected_error: RefCell<Option<String>>,
    /// The last request that failed, and why.
    pub(crate) last_failure: RefCell<String>,
    probes: RefCell<Vec<Probe>>,
    probe_added: Notify,
}

/// A one-off job for a client, through the given node. It sets its flag if all its requests succeed.
pub(crate) struct Probe {
    pub(crate) node: &'static str,
    pub(crate) job: ProbeJob,
    pub(crate) has_passed: Rc<Cell<bool>>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum ProbeJob {
    /// Reads every key of every group, writes all in one transaction, then writes each.
    UseAllKeys,
    /// Writes the keys of the current group, because a missing one gets no tombstone. Then deletes them in one transaction.
    DeleteAllKeys,
}

struct Connection<'a> {
    host: &'a Host,
    number: usize,
    node: &'static str,
    stream: Box<dyn Stream>,
}

impl<'a> Connection<'a> {
    async fn open(host: &'a Host, node: &'static str, number: usize) -> Option<Connection<'a>> {
        let connecting = host.boot.env.net.connect(SocketAddr::new(ip(node), PORT));
        let stream = timeout(Duration::from_millis(300), connecting).await.ok()?.ok()?;
        Some(Connection { host, number, node, stream })
    }

    fn now_ms(&self) -> i64 {
        self.host.events.now().as_millis() as i64
    }

    /// The operation for a request that is sent now.
    fn begin(&self, request: &Request) -> Operation {
        Operation {
            connection: self.number,
            node: self.node,
            request: request.modelled(),
            outcome: Outcome::Unknown("no reply".to_owned()),
            call_ms: self.now_ms(),
            return_ms: NEVER,
        }
    }

    async fn ask(&mut self, request: &[u8], replies: usize) -> Option<Vec<RespValue>> {
        timeout(CLIENT_TIMEOUT, ask(&mut *self.stream, request, replies)).await.ok()?
    }
}

impl Clients {
    pub(crate) fn new(generator: Generator, prefix: String, nodes: Vec<&'static str>) -> Clients {
        Clients {
            generator,
            prefix,
            nodes: RefCell::new(nodes),
            pace: Cell::new(Pace::Stopped),
            groups: RefCell::new(vec![Group::default()]),
            current: Cell::new(0),
            connections: Cell::new(0),
            outcomes: RefCell::default(),
            unexpected_error: RefCell::default(),
            last_failure: RefCell::default(),
            probes: RefCell::default(),
            probe_added: Notify::new(),
        }
    }

    /// Runs all clients and probes on one host.
    pub(crate) async fn run(self: Rc<Self>, host: Host, seed: u64) {
        let host = Rc::new(host);
        for number in 0..CLIENTS {
            let (clients, host, rng) = (Rc::clone(&self), Rc::clone(&host), Rng(seed.wrapping_mul(59) + number));
            spawn_local(async move { clients.run_client(&host, number % 2 == 0, rng).await });
        }
        loop {
            self.probe_added.notified().await;
            for probe in self.probes.take() {
                let (clients, host) = (Rc::clone(&self), Rc::clone(&host));
                spawn_local(async move { clients.run_probe(&host, probe).await });
            }
        }
    }

    pub(crate) fn start_probe(&self, probe: Probe) {
        self.probes.borrow_mut().push(probe);
        self.probe_added.notify_one();
    }

    /// Moves the clients to a new group of keys.
    pub(crate) fn start_group(&self) {
        let mut groups = self.groups.borrow_mut();
        self.current.set(groups.len());
        groups.push(Group::default());
    }

    /// The last requests on the current group, for reports.
    pub(crate) fn recent_requests(&self) -> String {
        let history = &self.groups.borrow()[self.current.get()].history;
        let recent = history.iter().skip(history.len().saturating_sub(15));
        recent.map(Operation::to_string).collect::<Vec<_>>().join("\n")
    }

    /// The start of the keys of a group.
    pub(crate) fn prefix(&self, group: usize) -> String {
        format!("{}g{group}:", self.prefix)
    }

    /// A client that `stays` changes nodes only after a failure, so not all clients end up waiting for a paused node.
    async fn run_client(&self, host: &Host, stays: bool, mut rng: Rng) {
        loop {
            sleep(Duration::from_millis(10)).await;
            let nodes = self.nodes.borrow().clone();
            let node = nodes[rng.below(nodes.len() as u64) as usize];
            let Some(mut connection) = Connection::open(host, node, self.next_connection()).await else { continue };
            while stays || rng.below(20) > 0 {
                sleep(Duration::from_millis(if rng.below(8) == 0 { rng.below(60) } else { 0 })).await;
                while !self.is_due(host) {
                    sleep(Duration::from_millis(10)).await;
                }
                if self.send_random(&mut connection, &mut rng).await.is_none() {
                    break;
                }
            }
        }
    }

    fn is_due(&self, host: &Host) -> bool {
        match self.pace.get() {
            Pace::Stopped => false,
            Pace::Slow => host.events.now().subsec_millis() % 500 < 30,
            Pace::Medium => host.events.now().subsec_millis() % 200 < 60,
            Pace::Fast => true,
        }
    }

    /// Returns `None` if the request failed.
    async fn send_random(&self, connection: &mut Connection<'_>, rng: &mut Rng) -> Option<()> {
        if self.groups.borrow()[self.current.get()].is_full() {
            self.start_group();
        }
        let (group, other) = (self.current.get(), rng.below(self.groups.borrow().len() as u64) as usize);
        if other != group && rng.below(8) == 0 {
            let read = read_command(KEYS[rng.below(KEYS.len() as u64) as usize]);
            return self.send(connection, other, &self.generator.single(read)).await;
        }
        let request = self.generator.draw(rng);
        if request.kind == Kind::Watch {
            let key = KEYS[rng.below(3) as usize];
            self.watch(connection, group, key).await?;
        }
        self.send(connection, group, &request).await
    }

    /// Watches and reads a key. A failed WATCH is not recorded, because its connection is not used again.
    async fn watch(&self, connection: &mut Connection<'_>, group: usize, key: &str) -> Option<()> {
        let request = Request { kind: Kind::Plain, commands: vec![format!("WATCH {key}")] };
        let begun = connection.begin(&request);
        let reply = connection.ask(&encode_line(&self.prefix(group), &request.commands[0]), 1).await?.pop()?;
        if let RespValue::Error(text) = &reply {
            self.note_error(text, "WATCH");
            return None;
        }
        let operation = Operation { outcome: Outcome::Replied(reply), return_ms: connection.now_ms(), ..begun };
        self.groups.borrow_mut()[group].history.push(operation);
        // MULTI would end the WATCH.
        let kind = if self.generator.has(Kind::Plain) { Kind::Plain } else { Kind::Script };
        self.send(connection, group, &Request { kind, commands: vec![read_command(key)] }).await
    }

    fn next_connection(&self) -> usize {
        self.connections.update(|count| count + 1);
        self.connections.get()
    }

    /// Sends a request and records it. Returns `None` if it failed.
    async fn send(&self, connection: &mut Connection<'_>, group: usize, request: &Request) -> Option<()> {
        let index = self.groups.borrow()[group].history.len();
        self.groups.borrow_mut()[group].history.push(connection.begin(request));
        let (bytes, count) = request.encode(&self.prefix(group));
        let mut replies = connection.ask(&bytes, count).await.unwrap_or_default();
        let (mut groups, mut outcomes) = (self.groups.borrow_mut(), self.outcomes.borrow_mut());
        let (group, outcomes) = (&mut groups[group], outcomes.entry(format!("{:?}", request.kind)).or_default());
        let operation = &mut group.history[index];
        replies.iter().for_each(|reply| self.note_errors(reply, operation));
        if let Some(reply) = replies.pop() {
            operation.outcome = Outcome::of(operation.request.form, decode(reply));
            operation.return_ms = connection.now_ms();
        }
        if operation.outcome.is_failure() {
            outcomes.failed += 1;
            group.indeterminate += usize::from(operation.is_unknown_write());
            self.last_failure.replace(operation.to_string());
            return None;
        }
        outcomes.succeeded += u64::from(operation.reply().is_some());
        Some(())
    }

    fn note_errors(&self, reply: &RespValue, operation: &Operation) {
        match reply {
            RespValue::Error(text) => self.note_error(text, &operation.to_string()),
            RespValue::Array(list) => list.iter().for_each(|reply| self.note_errors(reply, operation)),
            _ => {}
        }
    }

    /// Records any error that faults do not explain, such as CROSSSLOT.
    fn note_error(&self, text: &str, request: &str) {
        if !EXPECTED_ERRORS.iter().any(|code| text.starts_with(code)) {
            self.unexpected_error.borrow_mut().get_or_insert_with(|| format!("-{text}\nin reply to {request}"));
        }
    }

    async fn run_probe(&self, host: &Host, probe: Probe) {
        let groups = match probe.job {
            ProbeJob::UseAllKeys => 0..self.groups.borrow().len(),
            ProbeJob::DeleteAllKeys => self.current.get()..self.current.get() + 1,
        };
        let run = async |group: usize| {
            let mut connection = Connection::open(host, probe.node, self.next_connection()).await?;
            for request in self.probe_requests(probe.job) {
                self.send(&mut connection, group, &request).await?;
            }
            Some(())
        };
        if join_all(groups.map(run)).await.iter().all(Option::is_some) {
            probe.has_passed.set(true);
        }
    }

    fn probe_requests(&self, job: ProbeJob) -> Vec<Request> {
        let multi = |commands: Vec<String>| Request { kind: Kind::Multi, commands };
        let writes = || KEYS.map(|key| self.generator.write_command(key));
        let single = |command: String| self.generator.single(command);
        match job {
            ProbeJob::UseAllKeys => {
                let reads = KEYS.map(read_command).map(single).into_iter();
                reads.chain([multi(writes().into())]).chain(writes().map(single)).collect()
            }
            ProbeJob::DeleteAllKeys => vec![multi(writes().into()), multi(vec![format!("DEL {}", KEYS.join(" "))])],
        }
    }
}
