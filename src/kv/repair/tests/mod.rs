//! Tests of hinted handoff against scripted members. Sync jobs are tested in `anti_entropy.rs`, rebalancing in
//! `rebalance.rs`, and tombstone GC in `tombstone_gc.rs`.

mod anti_entropy;
#[cfg(feature = "slow-tests")]
mod rebalance;
#[cfg(feature = "slow-tests")]
mod tombstone_gc;

use std::collections::BTreeSet;
use std::future::{pending, ready};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_base::types::{Database, Epoch, NodeNumber};
use annulus_env::Clock;
use annulus_env::sim::SimMachine;
use annulus_env::worker::{WorkState, Worker};
use annulus_model::causality::{Actor, Context, Dot, Hlc, RecordView, Time, Version, overwrite};
use annulus_model::ring::Topology;
use annulus_storage::Durability;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::hints::{HintSettings, HintStore, HintStoreParts, HintWorker};
use crate::peer::{CallContext, CallError};
use crate::repair::handoff::recipients;
use crate::repair::{HandoffParts, HintedHandoff, PendingResponse, RepairTransport};
use crate::wire::{
    FrameDecoder, FrameHeader, MessageBuilder, MessageKind, PeerMessage, PeerRequest, Refusal, RefusalReason,
    RefusedFrame, WriteAnswer, WriteOrigin, put_frame,
};

const ME: NodeNumber = NodeNumber(1);
const AWAY: NodeNumber = NodeNumber(2);
const BANDWIDTH: u64 = 1 << 20;

/// How the fake members respond.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum PeerBehaviour {
    #[default]
    Accepts,
    /// Every record is answered as obsolete.
    Ignores,
    RefusesRecords,
    /// The record is a delta without its base, or a result of an old leader.
    CannotApply,
    RefusesAll,
    UsesOtherEpoch,
    IsSilent,
}

/// A transport to scripted members.
#[derive(Default)]
struct FakeTransport {
    reachable: Mutex<BTreeSet<NodeNumber>>,
    behaviour: Mutex<PeerBehaviour>,
    /// The target and key of each record sent, in order.
    sent: Mutex<Vec<(NodeNumber, String)>>,
    topologies: Mutex<Vec<(NodeNumber, Vec<u8>)>>,
}

impl RepairTransport for FakeTransport {
    fn is_reachable(&self, node: NodeNumber) -> bool {
        self.reachable.lock().contains(&node)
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
        let behaviour = *self.behaviour.lock();
        let frame = framed(message, terms.epoch);
        let Ok(PeerRequest::Write(items)) = PeerRequest::decode(&frame) else { panic!("{frame:?}") };
        let mut answers = MessageBuilder::new(MessageKind::WriteAnswer);
        for item in items {
            assert_eq!((item.origin, item.fence), (WriteOrigin::Hint, Time::ZERO));
            assert!(RecordView::decode(item.record).is_ok());
            self.sent.lock().push((node, String::from_utf8_lossy(item.key).into_owned()));
            answers.push(&match behaviour {
                PeerBehaviour::Ignores => WriteAnswer::Ignored,
                PeerBehaviour::RefusesRecords => WriteAnswer::Refused(Refusal::bare(RefusalReason::Busy)),
                PeerBehaviour::CannotApply => WriteAnswer::Refused(Refusal::bare(RefusalReason::Deposed)),
                _ => WriteAnswer::Merged,
            });
        }
        let refused =
            |reason| PeerMessage::refused(&RefusedFrame { refusal: Refusal::bare(reason), payload: b"newer" });
        let answer = match behaviour {
            PeerBehaviour::IsSilent => return Ok(Box::pin(pending())),
            PeerBehaviour::RefusesAll => refused(RefusalReason::OtherEpoch),
            _ => answers.finish(),
        };
        let epoch = if behaviour == PeerBehaviour::UsesOtherEpoch { Epoch(terms.epoch.0 + 1) } else { terms.epoch };
        Ok(Box::pin(ready(Ok(framed(&answer, epoch)))))
    }

    fn has_gossip_from(&self, _: NodeNumber) -> bool {
        true
    }

    fn is_down(&self, _: NodeNumber) -> bool {
        false
    }

    fn on_epoch_mismatch(&self, node: NodeNumber, encoded: &[u8]) {
        self.topologies.lock().push((node, encoded.to_vec()));
    }
}

fn framed(message: &PeerMessage, epoch: Epoch) -> crate::wire::Frame {
    framed_at(message, epoch, Time::ZERO)
}

/// Frames a message as it would arrive from a node whose clock shows `time`.
pub(super) fn framed_at(message: &PeerMessage, epoch: Epoch, time: Time) -> crate::wire::Frame {
    let time_left_ms = u32::from(!message.kind().is_answer());
    let header = FrameHeader { kind: message.kind(), request: 1, epoch, time, time_left_ms };
    let mut bytes = Vec::new();
    put_frame(&mut bytes, &header, message.body());
    let mut frames = FrameDecoder::new(1 << 20);
    frames.input().extend_from_slice(&bytes);
    frames.next_frame().expect("a frame").expect("whole")
}

fn topology(nodes: u8) -> Topology {
    Topology::uniform(nodes, 3)
}

/// A node with hints for others.
struct TestNode {
    machine: SimMachine,
    transport: Arc<FakeTransport>,
    hints: Arc<HintStore>,
    handoff: HintedHandoff,
    topology: watch::Sender<Arc<Topology>>,
}

impl TestNode {
    fn start(machine: SimMachine, transport: Arc<FakeTransport>, nodes: u8) -> TestNode {
        let (sender, topology) = watch::channel(Arc::new(topology(nodes)));
        let env = machine.env();
        let settings = HintSettings {
            dir: Path::new("data/hints").into(),
            durability: Durability::Sync,
            max_bytes: 8 << 20,
            max_age: Duration::from_secs(3600),
        };
        let parts = HintStoreParts { env: env.clone(), topology: topology.clone(), settings };
        let hints = HintStore::open(parts).expect("a sound disk");
        let mut worker = HintWorker::new(Arc::clone(&hints));
        while !matches!(worker.work(), WorkState::Idle(_)) {}
        let handoff = HintedHandoff::new(HandoffParts {
            me: ME,
            hints: Arc::clone(&hints),
            topology,
            transport: Arc::clone(&transport) as Arc<dyn RepairTransport>,
            clock: env.clock,
            hlc: Arc::new(Hlc::new(Time::ZERO)),
            bandwidth: BANDWIDTH,
        });
        TestNode { machine, transport, hints, handoff, topology: sender }
    }

    fn new(nodes: u8) -> TestNode {
        TestNode::start(SimMachine::new(1), Arc::default(), nodes)
    }

    fn store_hint(&self, node: NodeNumber, key: &str, bytes: usize) {
        let payload = vec![7; bytes];
        let version = Version {
            dot: Dot::new(Actor::from_bits(1), Time(5)),
            payload: &payload,
            expiry: None,
            ..Version::default()
        };
        let none = (RecordView::default(), Context::new());
        let record = overwrite(&none.0, &none.1, Time::ZERO, version).expect("room").to_record();
        self.hints.store(node, Database(0), key.as_bytes(), record.as_bytes());
        self.machine.pool.run_until_idle();
    }

    fn set_reachable(&self, nodes: &[NodeNumber]) {
        *self.transport.reachable.lock() = nodes.iter().copied().collect();
    }

    fn set_behaviour(&self, behaviour: PeerBehaviour) {
        *self.transport.behaviour.lock() = behaviour;
    }

    /// Runs the handoff worker for `time`.
    fn run_for(&mut self, time: Duration) {
        let until = self.machine.clock.monotonic() + time;
        loop {
            let WorkState::Idle(pause) = self.handoff.work() else { panic!("it rests between its looks") };
            assert!(pause >= Duration::from_millis(2));
            self.machine.pool.run_until_idle();
            if self.machine.clock.monotonic() + pause > until {
                return;
            }
            self.machine.clock.advance(pause);
        }
    }

    fn run_one_second(&mut self) {
        self.run_for(Duration::from_secs(1));
    }

    fn sent(&self) -> Vec<(NodeNumber, String)> {
        std::mem::take(&mut self.transport.sent.lock())
    }

    fn count(&self) -> u64 {
        self.hints.nodes().iter().map(|(_, held)| held.count).sum()
    }

    fn delivered(&self) -> u64 {
        self.handoff.stats().delivered.load(Ordering::Relaxed)
    }
}

#[test]
fn returning_member_receives_each_hint_once() {
    let mut local = TestNode::new(3);
    let keys: Vec<String> = (0..2000).map(|number| format!("key-{number:04}")).collect();
    keys.iter().for_each(|key| local.store_hint(AWAY, key, 10));
    local.store_hint(NodeNumber(3), "other", 10);
    local.run_one_second();
    assert_eq!((local.sent().len(), local.count()), (0, 2001));
    local.set_reachable(&[AWAY]);
    local.run_one_second();
    let sent = local.sent();
    assert!(sent.iter().all(|(node, _)| *node == AWAY));
    assert_eq!(sent.into_iter().map(|(_, key)| key).collect::<Vec<_>>(), keys);
    assert_eq!((local.count(), local.delivered()), (1, 2000));
    local.run_one_second();
    assert!(local.sent().is_empty());
}

#[test]
fn obsolete_hint_counts_as_delivered() {
    let mut local = TestNode::new(3);
    local.store_hint(AWAY, "k", 10);
    local.set_reachable(&[AWAY]);
    local.set_behaviour(PeerBehaviour::Ignores);
    local.run_one_second();
    assert_eq!((local.count(), local.delivered()), (0, 1));
}

#[test]
fn unacknowledged_hint_is_retried_with_backoff() {
    for behaviour in [
        PeerBehaviour::RefusesRecords,
        PeerBehaviour::RefusesAll,
        PeerBehaviour::UsesOtherEpoch,
        PeerBehaviour::IsSilent,
    ] {
        let mut local = TestNode::new(3);
        local.store_hint(AWAY, "k", 10);
        local.set_reachable(&[AWAY]);
        local.set_behaviour(behaviour);
        local.run_for(Duration::from_secs(60));
        let attempts = local.sent().len();
        assert!((2..10).contains(&attempts), "{behaviour:?}: it backs off, {attempts} attempts");
        assert_eq!((local.count(), local.delivered()), (1, 0), "{behaviour:?}");
        assert_eq!(local.transport.topologies.lock().is_empty(), behaviour != PeerBehaviour::RefusesAll);
        local.set_behaviour(PeerBehaviour::Accepts);
        local.run_for(Duration::from_secs(60));
        assert_eq!((local.count(), local.delivered()), (0, 1), "{behaviour:?}");
    }
}

#[test]
fn reconnect_resets_the_backoff() {
    let mut local = TestNode::new(3);
    local.store_hint(AWAY, "k", 10);
    local.set_reachable(&[AWAY]);
    local.set_behaviour(PeerBehaviour::RefusesAll);
    local.run_for(Duration::from_secs(300));
    local.set_reachable(&[]);
    local.run_one_second();
    local.set_reachable(&[AWAY]);
    local.set_behaviour(PeerBehaviour::Accepts);
    local.run_one_second();
    assert_eq!(local.count(), 0, "whatever it did before");
}

#[test]
fn delivery_resets_the_backoff() {
    let mut local = TestNode::new(3);
    (0..3000).for_each(|key| local.store_hint(AWAY, &key.to_string(), 10));
    local.set_reachable(&[AWAY]);
    local.set_behaviour(PeerBehaviour::RefusesRecords);
    local.run_for(Duration::from_secs(200));
    local.set_behaviour(PeerBehaviour::Accepts);
    while local.delivered() == 0 {
        local.machine.clock.advance(Duration::from_millis(100));
        local.handoff.work();
    }
    local.set_behaviour(PeerBehaviour::RefusesRecords);
    local.run_one_second();
    assert!(local.count() > 0);
    local.set_behaviour(PeerBehaviour::Accepts);
    local.run_for(Duration::from_secs(10));
    assert_eq!(local.count(), 0);
}

#[test]
fn crash_before_removal_delivers_again() {
    let mut local = TestNode::new(3);
    local.store_hint(AWAY, "k", 10);
    local.store_hint(AWAY, "l", 10);
    local.set_reachable(&[AWAY]);
    local.set_behaviour(PeerBehaviour::IsSilent);
    local.handoff.work();
    assert_eq!(local.sent().len(), 2);
    let mut local = TestNode::start(local.machine.crash(), Arc::clone(&local.transport), 3);
    local.set_behaviour(PeerBehaviour::Accepts);
    local.run_one_second();
    assert_eq!((local.sent().len(), local.count()), (2, 0));
    local.machine.pool.run_until_idle();
    let mut local = TestNode::start(local.machine.crash(), Arc::clone(&local.transport), 3);
    local.run_one_second();
    assert!(local.sent().is_empty(), "what was forgotten stays so");
}

#[test]
fn delivery_respects_the_bandwidth_limit() {
    let mut local = TestNode::new(3);
    let kept = 6 * BANDWIDTH as usize;
    (0..kept / 10_000).for_each(|number| local.store_hint(AWAY, &format!("key-{number}"), 10_000));
    local.set_reachable(&[AWAY]);
    local.run_for(Duration::from_secs(3));
    let sent = local.handoff.stats().sent_bytes.load(Ordering::Relaxed);
    assert!((2 * BANDWIDTH..4 * BANDWIDTH).contains(&sent), "{sent} bytes in 3 seconds");
    local.run_for(Duration::from_secs(5));
    assert_eq!(local.count(), 0);
}

#[test]
fn hint_targets_follow_the_current_topology() {
    // With five nodes and three replicas, node 2 does not own all keys.
    let mut local = TestNode::new(5);
    let topology = Arc::clone(&local.topology.borrow());
    let holds =
        |key: &str| topology.placement_at(annulus_base::types::slot_of(Database(0), key.as_bytes())).includes(AWAY);
    let keys: Vec<String> = (0..20).map(|number| format!("key-{number}")).collect();
    keys.iter().for_each(|key| local.store_hint(AWAY, key, 10));
    let (own, others): (Vec<&String>, Vec<&String>) = keys.iter().partition(|key| holds(key));
    assert!(own.len() > 5 && others.len() > 3);
    local.set_reachable(&[NodeNumber(3), NodeNumber(4), NodeNumber(5)]);
    local.run_one_second();
    let sent = local.sent();
    for key in &own {
        assert_eq!(recipients(&topology, ME, AWAY, Database(0), key.as_bytes()), [AWAY]);
        assert!(!sent.iter().any(|(_, of)| of == *key), "{key} waits for its node");
    }
    for key in &others {
        let placement = topology.placement_at(annulus_base::types::slot_of(Database(0), key.as_bytes()));
        let mut expected: Vec<NodeNumber> = placement.nodes().filter(|node| *node != ME).collect();
        expected.sort_unstable();
        let got: Vec<NodeNumber> = sent.iter().filter(|(_, of)| of == *key).map(|(node, _)| *node).collect();
        assert_eq!(got, expected, "each member once");
    }
    assert_eq!(local.count() as usize, own.len());
    local.run_one_second();
    assert!(local.sent().is_empty(), "the others are not read again and again");
    local.set_reachable(&[AWAY]);
    local.run_one_second();
    assert_eq!((local.sent().len(), local.count()), (own.len(), 0));
}

#[test]
fn hint_stays_until_all_targets_acknowledge() {
    let mut local = TestNode::new(5);
    let topology = Arc::clone(&local.topology.borrow());
    let named = |number: u32| format!("key-{number}");
    let away_from = |key: &String| {
        let nodes = recipients(&topology, ME, AWAY, Database(0), key.as_bytes());
        nodes.len() > 1 && nodes.contains(&NodeNumber(5))
    };
    let key = (0..).map(named).find(away_from).expect("some arc lies so");
    local.store_hint(AWAY, &key, 10);
    local.set_reachable(&[NodeNumber(3), NodeNumber(4)]);
    local.run_for(Duration::from_secs(10));
    assert_eq!(local.count(), 1);
    local.set_reachable(&[NodeNumber(3), NodeNumber(4), NodeNumber(5)]);
    local.run_for(Duration::from_secs(60));
    assert_eq!(local.count(), 0);
}

#[test]
fn skipped_hints_of_a_removed_node_are_delivered() {
    let mut local = TestNode::new(3);
    (0..6).for_each(|number| local.store_hint(AWAY, &format!("key-{number}"), 100_000));
    local.set_reachable(&[NodeNumber(3)]);
    // Reads the first of several pages, and skips it.
    local.run_for(Duration::ZERO);
    let without = local.topology.borrow().recover_without(&[AWAY].into(), ME).expect("two are left");
    local.topology.send_replace(Arc::new(without));
    local.run_for(Duration::from_secs(10));
    assert_eq!(local.count(), 0);
}

#[test]
fn only_a_replica_keeps_a_hint_that_cannot_be_applied() {
    let mut local = TestNode::new(5);
    let topology = Arc::clone(&local.topology.borrow());
    let keys: Vec<String> = (0..20).map(|number| format!("key-{number}")).collect();
    keys.iter().for_each(|key| local.store_hint(AWAY, key, 10));
    let is_held =
        |key: &&String| topology.placement_at(annulus_base::types::slot_of(Database(0), key.as_bytes())).includes(ME);
    let held = keys.iter().filter(is_held).count();
    assert!(0 < held && held < keys.len());
    local.set_reachable(&[2, 3, 4, 5].map(NodeNumber));
    local.set_behaviour(PeerBehaviour::CannotApply);
    local.run_one_second();
    assert_eq!(local.count() as usize, held);
}
