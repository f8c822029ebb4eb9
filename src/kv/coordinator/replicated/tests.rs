//! Tests of replicated execution on a single-threaded cluster whose links can be cut. Every result is what a client
//! would get.

mod corruption;
mod flushes;
mod handoff;
mod hooks;
mod leaders;
mod pause;
mod pipelines;
mod receipts;
mod remote_writes;
mod supersede;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use annulus_base::types::{Database, NodeNumber, Span};
use annulus_env::Env;
use annulus_env::sim::SimMachine;
use annulus_model::causality::{Hlc, Record, Time};
use annulus_model::membership::ProtocolLevel;
use annulus_model::quorum::ConsistencyLevel;
use annulus_model::ring::Topology;
use annulus_storage::{Durability, Engine, Options};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::{LocalSet, yield_now};

use crate::coordinator::{
    Batch, Cluster, ClusterOptions, ClusterParts, CommitQueue, ConsistencyLevels, Coordinator, HintSink, MemberService,
    Members, PendingResponse,
};
use crate::hints;
use crate::ledger::Ledger;
use crate::peer::{CallContext, CallError, Responsiveness};
use crate::repair::{HandoffParts, HintedHandoff};
use crate::replica::{
    Action, Answer, Change, Effect, Existed, Failure, Operand, Outcome, Params, PurgeFloors, Replica, ReplicaOptions,
    ReplicaParts, put_record,
};
use crate::wire::{
    self, CommandVerdict, Frame, FrameDecoder, FrameHeader, KeyPageRequest, KeyPageResponse, MessageKind, PeerMessage,
    PeerRequest, Refusal, RefusalReason, put_frame,
};

const TIMEOUT: Duration = Duration::from_millis(500);

/// The cut links, as pairs of sender and receiver.
type CutLinks = Arc<Mutex<BTreeSet<(u16, u16)>>>;

pub(in crate::coordinator) struct TestMember {
    pub(in crate::coordinator) machine: SimMachine,
    pub(in crate::coordinator) coordinator: Arc<Coordinator>,
    service: Arc<MemberService>,
    queue: Arc<CommitQueue>,
    hints: Arc<RecordedHints>,
}

#[derive(Default)]
struct RecordedHints {
    kept: Mutex<Vec<(NodeNumber, Vec<u8>)>>,
    /// The hinted keys with their records.
    records: Mutex<Vec<(Vec<u8>, Vec<u8>)>>,
    /// The real hint store, if hints are to be delivered.
    store: OnceLock<Arc<hints::HintStore>>,
}

impl HintSink for RecordedHints {
    fn keep(&self, node: NodeNumber, database: Database, key: &[u8], record: &[u8]) {
        self.kept.lock().push((node, key.to_vec()));
        self.records.lock().push((key.to_vec(), record.to_vec()));
        if let Some(store) = self.store.get() {
            store.store(node, database, key, record);
        }
    }
}

/// The outgoing links of one member.
struct TestLinks {
    me: u16,
    cuts: CutLinks,
    others: OnceLock<BTreeMap<u16, Weak<MemberService>>>,
    /// The number of records sent to other members.
    records: AtomicUsize,
    /// The number of commands in each forwarded message.
    forwarded: Mutex<Vec<usize>>,
    /// The reply that members give to forwarded commands that they accept.
    replies: Mutex<(CommandVerdict, &'static [u8])>,
    /// The member whose disk fails when it runs forwarded commands.
    failing: Mutex<Option<NodeNumber>>,
    /// The keys of the accepted commands.
    accepted: Mutex<Vec<Vec<u8>>>,
    /// Links that appear connected but drop all messages.
    lossy: Arc<Mutex<BTreeSet<(u16, u16)>>>,
    /// How long answers to this member take.
    delay: Mutex<Duration>,
    /// How long they are reported as overdue.
    overdue: Mutex<Duration>,
    /// The member that answers no pings.
    hung: Mutex<Option<NodeNumber>>,
    /// Whether members answer a page request with one empty slot, as after many deletes.
    returns_empty_pages: AtomicBool,
}

impl Members for TestLinks {
    fn level(&self) -> ProtocolLevel {
        ProtocolLevel::LATEST
    }

    fn has_gossip_from(&self, _: NodeNumber) -> bool {
        true
    }

    fn is_clock_synced(&self) -> bool {
        true
    }

    fn pace_if_reachable(&self, node: NodeNumber) -> Option<Responsiveness> {
        let is_cut = self.cuts.lock().contains(&(self.me, node.0));
        (!is_cut).then(|| self.pace(node))
    }

    fn request(
        &self,
        node: NodeNumber,
        message: &PeerMessage,
        terms: &CallContext,
    ) -> Result<PendingResponse, CallError> {
        if !self.is_reachable(node) {
            return Err(CallError::NotConnected);
        }
        let service = self.others.get().and_then(|others| others.get(&node.0)?.upgrade()).expect("a member");
        let request = frame(message, terms);
        let deadline = terms.deadline;
        if let Ok(PeerRequest::Write(items)) = PeerRequest::decode(&request) {
            self.records.fetch_add(items.len(), Ordering::Relaxed);
        }
        let forwarded = match PeerRequest::decode(&request) {
            Ok(PeerRequest::Forward(_)) if *self.failing.lock() == Some(node) => {
                let mut answers = wire::MessageBuilder::new(MessageKind::ForwardAnswer);
                answers.push(&wire::Reply::Refused(Refusal::bare(RefusalReason::Failed)));
                Some(answers.finish())
            }
            Ok(PeerRequest::Forward(commands)) => Some(self.serve_forwarded(&service, commands)),
            _ => None,
        };
        let little = match PeerRequest::decode(&request) {
            Ok(PeerRequest::Page(ask)) if self.returns_empty_pages.load(Ordering::Relaxed) => {
                Some(empty_slot_page(&ask))
            }
            _ => None,
        };
        let is_lost = self.lossy.lock().contains(&(self.me, node.0));
        let terms = *terms;
        let delay = *self.delay.lock();
        Ok(Box::pin(async move {
            if is_lost {
                tokio::time::sleep_until(deadline).await;
                return Err(CallError::TimedOut);
            }
            let served = tokio::time::timeout_at(deadline, async {
                let answer = match (forwarded, little) {
                    (Some(answer), _) => answer,
                    (None, Some(page)) => page,
                    (None, None) => service.serve(&request).await.expect("a read or a write"),
                };
                tokio::time::sleep(delay).await;
                answer
            });
            let answer = served.await.map_err(|_| CallError::TimedOut)?;
            Ok(frame(&answer, &CallContext { now: deadline, ..terms }))
        }))
    }

    fn pace(&self, node: NodeNumber) -> Responsiveness {
        let ping_overdue = if *self.hung.lock() == Some(node) { TIMEOUT } else { Duration::ZERO };
        let overdue = ping_overdue.max(*self.overdue.lock());
        Responsiveness { p99: Some(Duration::from_millis(20)), overdue, ping_overdue, ..Responsiveness::default() }
    }

    fn flush(
        &self,
        _: Option<Database>,
        _: Time,
    ) -> std::pin::Pin<Box<dyn Future<Output = Result<(), Failure>> + Send>> {
        Box::pin(async { Err(Failure::Unavailable("nobody decides here".into())) })
    }

    fn propose(&self, _: annulus_model::ring::TopologyChange) -> crate::coordinator::ExternalFuture {
        self.flush(None, Time::ZERO)
    }

    fn is_down(&self, _: NodeNumber) -> bool {
        false
    }

    fn on_topology_mismatch(&self, _: NodeNumber, _: &[u8]) {}
}

impl TestLinks {
    /// Stands in for the server in answering forwarded SETs: a member accepts those whose keys it stores.
    fn serve_forwarded(
        &self,
        member: &MemberService,
        commands: wire::MessageItems<'_, wire::IncomingCommand<'_>>,
    ) -> PeerMessage {
        self.forwarded.lock().push(commands.len());
        let mut answers = wire::MessageBuilder::new(MessageKind::ForwardAnswer);
        let (verdict, reply) = *self.replies.lock();
        for command in commands {
            let key = command.arguments.iter().nth(1).expect("the key");
            answers.push(&match (member.coordinator().coordinates_key(command.database, key), command.wants_verdict) {
                (false, _) => wire::Reply::Refused(Refusal::bare(RefusalReason::NotMember)),
                (true, true) => wire::Reply::WithVerdict { verdict, reply, receipt: b"" },
                (true, false) => wire::Reply::Bytes(reply),
            });
            if member.coordinator().coordinates_key(command.database, key) {
                self.accepted.lock().push(key.to_vec());
            }
        }
        answers.finish()
    }
}

/// The page of a member that has scanned one slot and found nothing.
fn empty_slot_page(ask: &KeyPageRequest<'_>) -> PeerMessage {
    KeyPageResponse::message(((ask.cursor >> 32) + 1) << 32, 0, std::iter::empty())
}

fn frame(message: &PeerMessage, terms: &CallContext) -> Frame {
    let left = terms.deadline.saturating_duration_since(terms.now).as_millis() as u32;
    let header =
        FrameHeader { kind: message.kind(), request: 1, epoch: terms.epoch, time: terms.time, time_left_ms: left };
    let mut bytes = Vec::new();
    put_frame(&mut bytes, &header, message.body());
    let mut frames = FrameDecoder::new(4 << 20);
    frames.input().extend_from_slice(&bytes);
    frames.next_frame().expect("a frame").expect("whole")
}

/// An in-process cluster, of three members by default.
pub(in crate::coordinator) struct TestCluster {
    runtime: tokio::runtime::Runtime,
    pub(in crate::coordinator) members: Vec<TestMember>,
    links: Vec<Arc<TestLinks>>,
    cuts: CutLinks,
    pub(in crate::coordinator) lossy: Arc<Mutex<BTreeSet<(u16, u16)>>>,
}

impl TestCluster {
    pub(in crate::coordinator) fn new() -> TestCluster {
        TestCluster::with_size(3, 3)
    }

    /// Creates a cluster of `nodes` members with `replicas` copies of each key.
    pub(in crate::coordinator) fn with_size(nodes: u16, replicas: u8) -> TestCluster {
        let topology = Topology::uniform(u8::try_from(nodes).expect("few"), replicas);
        let topology = Arc::new(topology);
        let cuts = CutLinks::default();
        let lossy = Arc::default();
        let links: Vec<Arc<TestLinks>> = (1..=nodes)
            .map(|me| {
                let cuts = Arc::clone(&cuts);
                let lossy = Arc::clone(&lossy);
                let delay = Mutex::default();
                let records = AtomicUsize::new(0);
                let forwarded = Mutex::default();
                let others = OnceLock::new();
                let finds_little = AtomicBool::new(false);
                let replies = Mutex::new((CommandVerdict::Done, &b"+OK\r\n"[..]));
                let taken = Mutex::default();
                Arc::new(TestLinks {
                    me,
                    cuts,
                    lossy,
                    others,
                    delay,
                    records,
                    forwarded,
                    replies,
                    failing: Mutex::default(),
                    overdue: Mutex::default(),
                    hung: Mutex::default(),
                    accepted: taken,
                    returns_empty_pages: finds_little,
                })
            })
            .collect();
        let members: Vec<TestMember> = links.iter().map(|links| TestMember::new(links, &topology)).collect();
        for links in &links {
            let others = (1..).zip(&members).map(|(number, member)| (number, Arc::downgrade(&member.service)));
            assert!(links.others.set(others.collect()).is_ok());
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        TestCluster { runtime: runtime.expect("a runtime"), members, links, cuts, lossy }
    }

    /// Cuts all links to and from `node`.
    pub(in crate::coordinator) fn isolate(&self, node: u16) {
        let nodes = self.members.len() as u16;
        for other in (1..=nodes).filter(|other| *other != node) {
            self.cuts.lock().extend([(node, other), (other, node)]);
        }
    }

    /// Makes the members that `node` asks for pages return one empty slot at a time.
    pub(in crate::coordinator) fn return_empty_pages(&self, node: u16) {
        self.links[usize::from(node) - 1].returns_empty_pages.store(true, Ordering::Relaxed);
    }

    /// Makes `member` report a failure for the command that `node` forwards to it.
    pub(in crate::coordinator) fn fail_forwarded(&self, node: u16, member: u16) {
        *self.links[usize::from(node) - 1].failing.lock() = Some(NodeNumber(member));
    }

    /// Makes the other members answer `node` only after `delay`, and count as stalled.
    pub(in crate::coordinator) fn stall_answers(&self, node: u16, delay: Duration) {
        let links = &self.links[usize::from(node) - 1];
        *links.delay.lock() = delay;
        *links.overdue.lock() = delay;
    }

    pub(in crate::coordinator) fn heal(&self) {
        self.cuts.lock().clear();
        self.lossy.lock().clear();
    }

    /// Executes an operation through `node`, and returns its outcome and the bytes that it read.
    pub(in crate::coordinator) fn execute(
        &self,
        node: u16,
        key: &str,
        action: Action,
        operand: &[u8],
        level: ConsistencyLevel,
    ) -> (Result<Outcome, Failure>, Vec<u8>) {
        let member = &self.members[usize::from(node) - 1];
        let (mut batch, input) = self.batch(node, key, action, operand, level);
        self.run(async {
            member.coordinator.execute_until(&mut batch, &input, 1).await;
            member.queue.wait(batch.position()).await.expect("a sound disk");
        });
        let bytes = batch.value(0).unwrap_or_default().to_vec();
        (batch.failure(0, 1).cloned().map_or_else(|| Ok(batch.outcome(0)), Err), bytes)
    }

    /// Builds a batch of one operation for `node`, with its input.
    fn batch(&self, node: u16, key: &str, action: Action, operand: &[u8], level: ConsistencyLevel) -> (Batch, Vec<u8>) {
        let input = [key.as_bytes(), operand].concat();
        let span = |start: usize, len: usize| Operand::Input(Span { start: start as u32, len: len as u32 });
        let value = span(key.len(), operand.len());
        let action = match action {
            Action::Write { expiry, .. } => Action::Write { value, expiry },
            Action::Change(change, params) => Action::Change(change, Params { operand: value, ..params }),
            other => other,
        };
        let mut batch = Batch::default();
        let member = &self.members[usize::from(node) - 1];
        batch.clear(member.coordinator.replica().clock().now());
        batch.set_commit_queue(&member.queue);
        batch.set_levels(ConsistencyLevels { read: level, write: level });
        batch.push(Database(0), span(0, key.len()), action);
        (batch, input)
    }

    /// Executes a batch through `node`, each operation at its own level. Also returns whether it was locally durable
    /// when the other replicas had acknowledged it.
    fn pipeline(&self, node: u16, operations: &[(&str, Action, &str, ConsistencyLevel)]) -> (Batch, bool) {
        let member = &self.members[usize::from(node) - 1];
        let mut batch = self.batch_of(node, operations);
        self.run(async {
            member.coordinator.execute_until(&mut batch, b"", operations.len()).await;
        });
        assert_eq!(batch.failure(0, operations.len()).map(ToString::to_string), None);
        let is_durable = member.queue.is_durable(batch.position());
        (batch, is_durable)
    }

    /// Builds a batch of several operations for `node`.
    fn batch_of(&self, node: u16, operations: &[(&str, Action, &str, ConsistencyLevel)]) -> Batch {
        let member = &self.members[usize::from(node) - 1];
        let mut batch = Batch::default();
        batch.clear(member.coordinator.replica().clock().now());
        batch.set_commit_queue(&member.queue);
        for (key, action, operand, level) in operations {
            let key = batch.store(key.as_bytes());
            let value = batch.store(operand.as_bytes());
            let action = match *action {
                Action::Write { expiry, .. } => Action::Write { value, expiry },
                Action::Change(change, params) => Action::Change(change, Params { operand: value, ..params }),
                other => other,
            };
            batch.set_levels(ConsistencyLevels { read: *level, write: *level });
            batch.push(Database(0), key, action);
        }
        batch
    }

    pub(in crate::coordinator) fn set(
        &self,
        node: u16,
        key: &str,
        value: &str,
        level: ConsistencyLevel,
    ) -> Result<Outcome, Failure> {
        let write = Action::Write { value: Operand::default(), expiry: None };
        self.execute(node, key, write, value.as_bytes(), level).0
    }

    pub(in crate::coordinator) fn get(
        &self,
        node: u16,
        key: &str,
        level: ConsistencyLevel,
    ) -> Result<Option<String>, Failure> {
        let (outcome, bytes) = self.execute(node, key, Action::Read, b"", level);
        Ok(match outcome? {
            Outcome::Found(_) => Some(String::from_utf8(bytes).expect("text")),
            Outcome::Absent => None,
            other => panic!("{other:?}"),
        })
    }

    pub(in crate::coordinator) fn delete(&self, node: u16, key: &str) -> Existed {
        match self.execute(node, key, Action::Delete, b"", ConsistencyLevel::Quorum).0 {
            Ok(Outcome::Deleted(existed)) => existed,
            other => panic!("{other:?}"),
        }
    }

    fn append(&self, node: u16, key: &str, text: &str) -> Result<Outcome, Failure> {
        self.execute(node, key, Action::Change(APPEND, Params::default()), text.as_bytes(), ConsistencyLevel::Quorum).0
    }

    /// The record of `key` on `node`.
    fn local_record(&self, node: u16, key: &str) -> Record {
        let cell = Replica::cell(Database(0), key.as_bytes());
        let mut bytes = Vec::new();
        let replica = self.members[usize::from(node) - 1].coordinator.replica();
        replica.read_record(&cell, &[], &mut |record| put_record(record, &mut bytes)).expect("readable");
        Record::decode(bytes).expect("a record")
    }

    fn hints(&self, node: u16) -> Vec<(NodeNumber, Vec<u8>)> {
        self.members[usize::from(node) - 1].hints.kept.lock().clone()
    }

    /// Gives `node` a real hint store, and returns its handoff worker.
    fn enable_handoff(&self, node: u16) -> HintedHandoff {
        let member = &self.members[usize::from(node) - 1];
        let cluster = member.coordinator.cluster().expect("one of three");
        let (_, topology) = tokio::sync::watch::channel(Arc::clone(&cluster.view().topology));
        let settings = hints::HintSettings {
            dir: "data/hints".into(),
            durability: Durability::None,
            max_bytes: 1 << 20,
            max_age: Duration::from_secs(3600),
        };
        let env = member.machine.env();
        let parts = hints::HintStoreParts { env: env.clone(), topology: topology.clone(), settings };
        let store = hints::HintStore::open(parts).expect("a sound disk");
        assert!(member.hints.store.set(Arc::clone(&store)).is_ok());
        let members = Arc::clone(&self.links[usize::from(node) - 1]) as Arc<dyn Members>;
        HintedHandoff::new(HandoffParts {
            me: NodeNumber(node),
            hints: store,
            topology,
            transport: Arc::new(members),
            clock: env.clock,
            hlc: Arc::new(Hlc::new(Time::ZERO)),
            bandwidth: 1 << 20,
        })
    }

    /// Lets background work finish.
    pub(in crate::coordinator) fn quiesce(&self) {
        self.run(async { tokio::time::sleep(TIMEOUT * 2).await });
    }

    /// Runs `future` while stepping the simulated machines.
    pub(in crate::coordinator) fn run<T>(&self, future: impl Future<Output = T>) -> T {
        let local = LocalSet::new();
        for member in &self.members {
            local.spawn_local(Arc::clone(&member.queue).serve());
        }
        local.block_on(&self.runtime, async {
            let mut future = std::pin::pin!(future);
            let mut idle = 0;
            loop {
                tokio::select! {
                    biased;
                    done = &mut future => return done,
                    () = yield_now() => {}
                }
                let stepped = self.members.iter().filter(|member| member.machine.pool.step()).count();
                idle = if stepped > 0 { 0 } else { idle + 1 };
                if idle > 10 {
                    self.members.iter().for_each(|member| member.machine.clock.advance(Duration::from_millis(1)));
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            }
        })
    }
}

impl TestMember {
    fn new(links: &Arc<TestLinks>, topology: &Arc<Topology>) -> TestMember {
        let machine = SimMachine::new(u64::from(links.me));
        // Incarnations that start at different times get different actors.
        machine.clock.advance(Duration::from_millis(u64::from(links.me)));
        let Env { clock, random, disk, pool, .. } = machine.env();
        let dir = Path::new("data");
        let layout = topology.layout();
        let ledger = Ledger::found(disk, &*random, dir, layout).expect("an empty disk");
        let actor = ledger.raise(annulus_env::Clock::wall_ms(&*clock)).expect("a sound disk");
        let floors = PurgeFloors::new(&ledger.facts());
        let filter = Arc::<PurgeFloors>::clone(&floors);
        let options = Options::new(dir.into(), Durability::None);
        let engine = Arc::new(Engine::open(&machine.env(), options, filter).expect("an empty disk"));
        let signal = Arc::<Notify>::default();
        let queue = CommitQueue::new(Arc::clone(&engine), Durability::None, signal);
        let parts = ReplicaParts { engine, ledger, floors, hlc: Arc::new(Hlc::new(Time::ZERO)), clock, random };
        let replica = Arc::new(Replica::open(parts, ReplicaOptions { actor, layout, max_pair_bytes: 1 << 20 }));
        let hints = Arc::<RecordedHints>::default();
        let cluster = Cluster::new(ClusterParts {
            me: NodeNumber(links.me),
            dc: "dc".into(),
            topology: Arc::clone(topology),
            members: Arc::clone(links) as Arc<dyn Members>,
            hints: Arc::clone(&hints) as Arc<dyn HintSink>,
            options: ClusterOptions {
                timeout: TIMEOUT,
                max_skew: Duration::from_millis(500),
                copy_bandwidth: 32 << 20,
                keys_among: |_| Vec::new(),
            },
        });
        let coordinator = Coordinator::clustered(replica, pool, Arc::clone(&cluster), hooks::unused());
        let coordinator = Arc::new(coordinator.expect("a sound disk"));
        let service = Arc::new(MemberService::new(Arc::clone(&coordinator), cluster, Arc::clone(&queue)));
        TestMember { machine, coordinator, service, queue, hints }
    }
}

const WRITE: Action = Action::Write { value: Operand::Input(Span { start: 0, len: 0 }), expiry: None };

const APPEND: Change = |current, inputs, draft| {
    draft.value.extend_from_slice(current.map_or(b"", |current| current.value));
    draft.value.extend_from_slice(inputs.operand);
    draft.answer = Answer::Integer(draft.value.len() as i64);
    Effect::Write
};

/// The text of the error that a client gets.
fn error_text<T: std::fmt::Debug>(result: Result<T, Failure>) -> String {
    result.expect_err("too few replicas").to_string()
}

#[test]
fn write_on_one_node_is_read_on_another() {
    let trio = TestCluster::new();
    assert_eq!(trio.get(2, "k", ConsistencyLevel::Quorum).expect("all are there"), None);
    trio.set(1, "k", "one", ConsistencyLevel::Quorum).expect("all are there");
    for node in 1..=3 {
        assert_eq!(trio.get(node, "k", ConsistencyLevel::Quorum).expect("all are there").as_deref(), Some("one"));
    }
    trio.quiesce();
    for node in 1..=3 {
        assert_eq!(trio.local_record(node, "k"), trio.local_record(1, "k"), "the third gets it too, unasked");
        assert!(trio.hints(node).is_empty());
    }
    assert_eq!(trio.delete(3, "k"), Existed::Yes);
    assert_eq!((trio.get(1, "k", ConsistencyLevel::Quorum).expect("there"), trio.delete(2, "k")), (None, Existed::No));
}

#[test]
fn delete_works_on_node_that_missed_the_write() {
    let trio = TestCluster::new();
    trio.isolate(2);
    trio.set(1, "k", "1", ConsistencyLevel::Quorum).expect("acknowledged by 1 and 3");
    trio.heal();
    assert!(trio.local_record(2, "k").view().versions().next().is_none());
    assert_eq!(trio.delete(2, "k"), Existed::Yes, "a majority has it");
    for node in 1..=3 {
        assert_eq!(trio.get(node, "k", ConsistencyLevel::Quorum).expect("all are there"), None);
    }
}

#[test]
fn redundant_delete_replicates_nothing() {
    let trio = TestCluster::new();
    trio.set(1, "k", "1", ConsistencyLevel::Quorum).expect("all are there");
    assert_eq!(trio.delete(1, "k"), Existed::Yes);
    trio.quiesce();
    let before = trio.local_record(1, "k");
    let sent = || trio.links.iter().map(|links| links.records.load(Ordering::Relaxed)).sum::<usize>();
    let reported = sent();
    for node in 1..=3 {
        assert_eq!((trio.delete(node, "k"), trio.delete(node, "never")), (Existed::No, Existed::No));
    }
    trio.quiesce();
    assert_eq!(sent(), reported, "nor is anybody told again, who may be refilled just now and refuse what is old");
    assert_eq!((trio.local_record(1, "k"), trio.local_record(2, "k")), (before.clone(), before));
    // Here one of the queried replicas has missed the delete, so it has to be replicated for later reads to see it.
    trio.set(1, "k", "2", ConsistencyLevel::All).expect("all are there");
    trio.isolate(3);
    assert_eq!(trio.delete(1, "k"), Existed::Yes);
    trio.heal();
    trio.isolate(1);
    assert_eq!(trio.delete(3, "k"), Existed::No, "it is what 2 knows, though 3 has the value");
    trio.heal();
    trio.isolate(2);
    assert_eq!(trio.get(3, "k", ConsistencyLevel::Quorum).expect("1 and 3"), None);
    assert!(trio.local_record(3, "k").view().is_tombstone());
}

#[test]
fn quorum_reads_are_monotonic() {
    let trio = TestCluster::new();
    trio.set(1, "k", "old", ConsistencyLevel::Quorum).expect("all are there");
    trio.quiesce();
    trio.lossy.lock().extend([(1, 2), (1, 3)]);
    // The context query gets no answers either, so nothing is written at QUORUM; at ONE the write succeeds.
    let reported = error_text(trio.set(1, "k", "never", ConsistencyLevel::Quorum));
    assert!(
        reported.starts_with("write got 1 of 2 contexts in 5") && reported.ends_with("it was not executed"),
        "{reported}"
    );
    trio.set(1, "k", "new", ConsistencyLevel::One).expect("held here");
    trio.heal();
    trio.isolate(3);
    assert_eq!(trio.get(1, "k", ConsistencyLevel::Quorum).expect("1 and 2").as_deref(), Some("new"));
    assert_eq!(trio.local_record(2, "k"), trio.local_record(1, "k"), "what was shown is held by two");
    trio.heal();
    trio.isolate(1);
    assert_eq!(trio.get(3, "k", ConsistencyLevel::Quorum).expect("2 and 3").as_deref(), Some("new"));
}

#[test]
fn update_uses_majority_value() {
    let trio = TestCluster::new();
    trio.set(1, "k", "old", ConsistencyLevel::Quorum).expect("all are there");
    trio.quiesce();
    trio.isolate(2);
    trio.set(1, "k", "new", ConsistencyLevel::Quorum).expect("acknowledged by 1 and 3");
    trio.heal();
    let changed = trio.append(2, "k", "er").expect("all are there");
    assert!(matches!(changed, Outcome::Changed(Answer::Integer(5))), "{changed:?}");
    for node in 1..=3 {
        assert_eq!(trio.get(node, "k", ConsistencyLevel::Quorum).expect("all are there").as_deref(), Some("newer"));
        assert_eq!(trio.local_record(node, "k").view().versions().count(), 1, "nothing is left beside it");
    }
}

/// An `APPEND` through node 2 reads `old` from a majority; before the answer arrives, `SET k new` reaches node 2.
#[test]
fn update_sees_write_that_arrived_during_its_read() {
    let trio = TestCluster::new();
    trio.set(1, "k", "old", ConsistencyLevel::All).expect("all are there");
    *trio.links[1].delay.lock() = Duration::from_millis(100);
    let change = Action::Change(APPEND, Params::default());
    let write = Action::Write { value: Operand::default(), expiry: None };
    let (mut slow, slow_input) = trio.batch(2, "k", change, b"er", ConsistencyLevel::Quorum);
    let (mut quick, quick_input) = trio.batch(1, "k", write, b"new", ConsistencyLevel::All);
    let execute_until = async |node: usize, batch: &mut Batch, input: &[u8]| {
        trio.members[node - 1].coordinator.execute_until(batch, input, 1).await;
    };
    trio.run(async {
        tokio::join!(execute_until(2, &mut slow, &slow_input), async {
            tokio::time::sleep(Duration::from_millis(30)).await;
            execute_until(1, &mut quick, &quick_input).await;
            assert!(matches!(quick.outcome(0), Outcome::Written));
        });
    });
    assert!(matches!(slow.outcome(0), Outcome::Changed(Answer::Integer(5))), "{:?}", slow.outcome(0));
    trio.quiesce();
    for node in 1..=3 {
        assert_eq!(trio.get(node, "k", ConsistencyLevel::Quorum).expect("all are there").as_deref(), Some("newer"));
    }
}

#[test]
fn update_after_weaker_read_uses_majority_value() {
    let trio = TestCluster::new();
    trio.set(1, "k", "old", ConsistencyLevel::Quorum).expect("all are there");
    trio.quiesce();
    trio.isolate(2);
    trio.set(1, "k", "new", ConsistencyLevel::Quorum).expect("acknowledged by 1 and 3");
    trio.heal();
    let change = Action::Change(APPEND, Params::default());
    trio.pipeline(2, &[("k", Action::Read, "", ConsistencyLevel::One), ("k", change, "er", ConsistencyLevel::Quorum)]);
    assert_eq!(trio.get(1, "k", ConsistencyLevel::Quorum).expect("all are there").as_deref(), Some("newer"));
}

#[test]
fn local_commit_overlaps_replication() {
    let trio = TestCluster::new();
    let (_, is_durable) = trio.pipeline(1, &[("k", WRITE, "1", ConsistencyLevel::Quorum)]);
    assert!(is_durable, "it was begun before the others were asked");
}

#[test]
fn unavailable_error_names_counts_and_nodes() {
    let trio = TestCluster::new();
    trio.isolate(2);
    trio.cuts.lock().extend([(1, 3), (3, 1)]);
    let reported = error_text(trio.set(1, "k", "v", ConsistencyLevel::Quorum));
    assert!(reported.starts_with("write needs 2 of 3 replicas, 1 is reachable (node-"), "{reported}");
    let reported = error_text(trio.get(1, "k", ConsistencyLevel::All));
    assert!(reported.starts_with("read needs 3 of 3 replicas, 1 is reachable (node-"), "{reported}");
    assert!(reported.contains("node-2") && reported.contains("node-3") && !reported.contains("node-1"), "{reported}");
    trio.set(1, "k", "v", ConsistencyLevel::One).expect("held here");
    assert_eq!(trio.get(1, "k", ConsistencyLevel::One).expect("held here").as_deref(), Some("v"));
    trio.quiesce();
    let mut hinted: Vec<u16> = trio.hints(1).iter().map(|(node, _)| node.0).collect();
    hinted.sort_unstable();
    assert_eq!(hinted, [2, 3]);
}

#[test]
fn silent_replica_gets_hint_and_client_gets_reply() {
    let trio = TestCluster::new();
    trio.lossy.lock().insert((1, 3));
    trio.set(1, "k", "v", ConsistencyLevel::Two).expect("2 acknowledges");
    assert!(trio.hints(1).is_empty(), "the answer may still come");
    trio.quiesce();
    assert_eq!(trio.hints(1), [(NodeNumber(3), b"k".to_vec())]);
    let reported = error_text(trio.set(1, "k", "w", ConsistencyLevel::Three));
    assert!(reported.starts_with("write got 2 of 3 acknowledgements in 5"), "{reported}");
    assert!(reported.ends_with("it may still take effect"), "{reported}");
}

#[test]
fn cancelled_write_leaves_hints() {
    let trio = TestCluster::new();
    trio.set(1, "k", "old", ConsistencyLevel::All).expect("all are there");
    trio.quiesce();
    *trio.links[0].delay.lock() = Duration::from_millis(100);
    let (mut batch, input) = trio.batch(1, "k", WRITE, b"", ConsistencyLevel::Quorum);
    trio.run(async {
        let carried = trio.members[0].coordinator.execute_until(&mut batch, &input, 1);
        tokio::select! {
            biased;
            () = carried => panic!("the answers take longer"),
            () = async {
                tokio::time::sleep(Duration::from_millis(50)).await;
                trio.lossy.lock().extend([(1, 2), (1, 3)]);
                tokio::time::sleep(Duration::from_millis(100)).await;
            } => {}
        }
    });
    assert_ne!(trio.local_record(1, "k"), trio.local_record(2, "k"), "it was written here alone");
    let mut hinted: Vec<u16> = trio.hints(1).iter().map(|(node, _)| node.0).collect();
    hinted.sort_unstable();
    assert_eq!(hinted, [2, 3]);
}

#[test]
fn read_is_hedged_around_slow_replica() {
    let trio = TestCluster::new();
    for round in 0..100 {
        trio.set(1, "k", &round.to_string(), ConsistencyLevel::Quorum).expect("all are there");
        assert!(trio.get(1, "k", ConsistencyLevel::Quorum).is_ok());
    }
    trio.quiesce();
    let cluster = trio.members[0].coordinator.cluster().expect("one of three");
    let partition = trio.members[0].coordinator.replica().partition_of(Database(0), b"k");
    let nearest = cluster.order(cluster.view().placement(partition))[1];
    trio.lossy.lock().insert((1, nearest.0));
    let before = cluster.stats().hedges.load(std::sync::atomic::Ordering::Relaxed);
    assert_eq!(trio.get(1, "k", ConsistencyLevel::Quorum).expect("3 stands in").as_deref(), Some("99"));
    assert_eq!(cluster.stats().hedges.load(std::sync::atomic::Ordering::Relaxed), before + 1);
}

#[test]
fn concurrent_writes_become_siblings() {
    let trio = TestCluster::new();
    trio.isolate(1);
    trio.set(1, "k", "a", ConsistencyLevel::One).expect("held here");
    trio.set(2, "k", "b", ConsistencyLevel::One).expect("held here");
    trio.heal();
    assert!(trio.get(1, "k", ConsistencyLevel::All).expect("all are there").is_some());
    trio.quiesce();
    for node in 1..=3 {
        assert_eq!(trio.local_record(node, "k").view().versions().count(), 2, "siblings, on every replica");
    }
    trio.set(3, "k", "c", ConsistencyLevel::Quorum).expect("all are there");
    trio.quiesce();
    for node in 1..=3 {
        assert_eq!(trio.get(node, "k", ConsistencyLevel::Quorum).expect("there").as_deref(), Some("c"));
        assert_eq!(trio.local_record(node, "k").view().versions().count(), 1);
    }
}
