//! Tests of one node's gossip service, with bare state machines as its peers. Tests that need a network are in
//! `tests/cluster`.

use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{ClusterId, Epoch, Incarnation, NodeId, NodeNumber, PartitionLayout};
use annulus_env::sim::SimMachine;
use annulus_model::membership::{self, GossipMessage, Key, Liveness, Membership, Options, ProtocolLevel};
use annulus_model::ring::{Candidate, Topology, TopologyChange};
use parking_lot::Mutex;

use crate::gossip::{
    DiskUsage, Gossip, GossipEvent, GossipListener, GossipParts, HintBacklog, HintsForNode, NodeLoad, NodeMeasurements,
    UpgradeReadiness, values,
};
use crate::replica::TimeSource;
use crate::wire::topic;
use crate::{peer, wire};

const INCARNATION: Incarnation = Incarnation(7);
const MEASURED: NodeMeasurements = NodeMeasurements {
    load: Some(NodeLoad { commands_per_second: 100, connections: 9 }),
    disk: Some(DiskUsage { used_bytes: 1 << 30, free_bytes: 1 << 33 }),
    hints: None,
    asks_password: Some(true),
};

#[derive(Default)]
struct RecordingListener {
    events: Mutex<Vec<GossipEvent>>,
    ahead: Mutex<Vec<NodeId>>,
}

impl GossipListener for RecordingListener {
    fn measure(&self) -> NodeMeasurements {
        MEASURED
    }

    fn on_newer_topology(&self, node: NodeId) {
        self.ahead.lock().push(node);
    }

    fn on_event(&self, event: &GossipEvent) {
        self.events.lock().push(event.clone());
    }
}

fn id(number: u8) -> NodeId {
    NodeId([number; 20])
}

fn candidate(number: u8) -> Candidate {
    let address = |port: u16| ([10, 0, 0, number], port).into();
    Candidate {
        id: id(number),
        name: format!("node-{number}"),
        dc: "one".into(),
        zone: format!("zone-{number}"),
        weight: 100,
        peer: address(16_379),
        clients: address(6379),
        http: None,
    }
}

fn topology() -> Topology {
    let candidates = [1, 2, 3].map(candidate).to_vec();
    Topology::bootstrap(ClusterId([1; 20]), PartitionLayout::new(256).unwrap(), 3, candidates).unwrap()
}

/// Node 1 of three.
fn node_one() -> (Gossip, Arc<RecordingListener>) {
    let listener = Arc::<RecordingListener>::default();
    let env = SimMachine::new(1).env();
    let time = Arc::new(TimeSource::fresh(Arc::clone(&env.clock)));
    let parts = GossipParts {
        me: id(1),
        incarnation: INCARNATION,
        has_met_members: false,
        env,
        time,
        max_skew: Duration::from_millis(500),
    };
    let gossip = Gossip::new(parts);
    gossip.set_topology(&topology());
    (gossip, listener)
}

/// The state machine of a peer that has just started.
fn peer_state(number: u8, incarnation: u64) -> Membership {
    let options = Options { me: id(number), incarnation: Incarnation(incarnation), interval: crate::gossip::INTERVAL };
    let mut other = Membership::new(options, Duration::ZERO);
    let members = [1, 2, 3].map(|number| membership::ZonedMember { id: id(number), zone: number.to_string() });
    other.set_members(&members, &[], Duration::ZERO);
    other.tick(Duration::ZERO);
    other
}

/// The encoded response to `message`.
fn answer(gossip: &Gossip, message: &GossipMessage) -> Vec<u8> {
    let answer = gossip.handle_request(&message.encode()).unwrap();
    assert_eq!((answer.kind(), answer.body()[0]), (wire::MessageKind::ColdAnswer, topic::GOSSIP));
    // Skip the topic and the clock.
    answer.body()[1 + 8..].to_vec()
}

/// Runs a full exchange started by `peer_state`.
fn exchange(gossip: &Gossip, other: &mut Membership) {
    let reply = GossipMessage::decode(&answer(gossip, &other.open(Duration::ZERO))).unwrap();
    if let Some(close) = other.receive(&reply, Duration::ZERO).reply {
        assert_eq!(answer(gossip, &close), b"");
    }
}

#[test]
fn exchange_synchronises_both_sides() {
    let (gossip, listener) = node_one();
    gossip.set_value(Key::floors(1), b"floor").unwrap();
    gossip.set_measurements(MEASURED);
    let mut two = peer_state(2, 3);
    let hints = HintBacklog { records: 5, bytes: 500, waiting: vec![HintsForNode { node: NodeNumber(1), records: 5 }] };
    two.set(Key::HINTS, &values::encode(Some(&hints))).unwrap();
    two.set(Key::EPOCH, &values::encode(Some(&Epoch(1)))).unwrap();
    exchange(&gossip, &mut two);
    assert_eq!(two.incarnation(id(1)), Some(INCARNATION));
    assert_eq!(two.value(id(1), Key::floors(1)), Some(&b"floor"[..]));
    assert_eq!(two.value(id(1), Key::EPOCH).and_then(values::decode), Some(Epoch(1)));
    assert_eq!(two.value(id(1), Key::LOAD).and_then(values::decode), MEASURED.load);
    assert_eq!(gossip.value(id(2), Key::HINTS), Some(values::encode(Some(&hints))));
    gossip.publish(&*listener);
    let view = gossip.view();
    let known = view.node(id(2)).unwrap();
    assert_eq!((known.incarnation, known.epoch), (Some(Incarnation(3)), Some(Epoch(1))));
    assert_eq!(known.measurements, NodeMeasurements { hints: Some(hints), ..NodeMeasurements::default() });
    assert_eq!(view.node(id(1)).unwrap().measurements, MEASURED);
    assert!(listener.events.lock().is_empty() && listener.ahead.lock().is_empty());
}

#[test]
fn invalid_requests_get_no_response() {
    let (gossip, _) = node_one();
    let mut two = peer_state(2, 1);
    let reply = two.receive(&peer_state(3, 1).open(Duration::ZERO), Duration::ZERO).reply.unwrap();
    let before = gossip.value(id(2), Key::EPOCH);
    for bytes in [&b""[..], b"\xff\xff\xff", &reply.encode()] {
        assert_eq!(gossip.handle_request(bytes), None);
    }
    assert_eq!(gossip.value(id(2), Key::EPOCH), before);
    let counted = gossip.metrics().stats;
    assert_eq!((counted.received, counted.unreadable, counted.sent), (3, 3, 0));
}

#[test]
fn upgrade_relies_only_on_current_reports_of_the_connected_process() {
    let (gossip, _listener) = node_one();
    let remote = |incarnation, level| peer::RemoteNode {
        node: id(2),
        cluster: Some(ClusterId([1; 20])),
        incarnation: Some(Incarnation(incarnation)),
        level: ProtocolLevel(level),
    };
    let report = |mut two: Membership, epoch| {
        two.publish_formats();
        two.set(Key::EPOCH, &values::encode(Some(&Epoch(epoch)))).unwrap();
        exchange(&gossip, &mut two);
    };
    let readiness = |remote| gossip.upgrade_readiness(remote, Epoch(1));
    gossip.observe(&peer::PeerEvent::Connected(remote(1, 4)));
    assert_eq!(readiness(remote(1, 4)), UpgradeReadiness::Unknown);
    report(peer_state(2, 1), 1);
    assert_eq!(readiness(remote(1, 4)), UpgradeReadiness::Ready);
    assert_eq!(readiness(remote(2, 3)), UpgradeReadiness::Old, "it was rolled back");
    assert_eq!(readiness(remote(3, 4)), UpgradeReadiness::Unknown, "it may have been restarted with the hold");
    let mut holding = peer_state(2, 3);
    holding.hold_upgrade();
    report(holding, 1);
    assert_eq!(readiness(remote(3, 4)), UpgradeReadiness::Holding);
    report(peer_state(2, 4), 2);
    assert_eq!(readiness(remote(4, 4)), UpgradeReadiness::Unknown, "an old node may have joined");
}

#[test]
fn newer_topology_is_reported_until_adopted() {
    let (gossip, listener) = node_one();
    let mut two = peer_state(2, 1);
    two.set(Key::EPOCH, &values::encode(Some(&Epoch(2)))).unwrap();
    exchange(&gossip, &mut two);
    gossip.publish(&*listener);
    assert_eq!(*listener.ahead.lock(), [], "it cannot be asked yet");
    gossip.observe(&peer::PeerEvent::Connected(peer::RemoteNode {
        node: id(2),
        cluster: Some(ClusterId([1; 20])),
        incarnation: None,
        level: ProtocolLevel::LATEST,
    }));
    gossip.publish(&*listener);
    gossip.publish(&*listener);
    assert_eq!(*listener.ahead.lock(), [id(2), id(2)]);
    let newer = topology().apply(&TopologyChange::Weight(topology().members()[0].number, 50)).unwrap();
    assert_eq!(newer.epoch(), Epoch(2));
    gossip.set_topology(&newer);
    gossip.publish(&*listener);
    assert_eq!(listener.ahead.lock().len(), 2);
}

#[test]
fn down_node_is_reported_once() {
    let (gossip, listener) = node_one();
    let publish = |member_state: &Liveness| {
        let mut view = (*gossip.view()).clone();
        view.nodes.get_mut(&id(3)).unwrap().liveness = member_state.clone();
        gossip.state.lock().new_events(&view)
    };
    let accusers = vec![id(1), id(2)];
    let down = Liveness::Down(accusers.clone());
    let suspected = Liveness::Suspected(vec![id(1)]);
    assert_eq!(publish(&suspected), []);
    assert_eq!(publish(&down), [GossipEvent::Down { node: id(3), accusers }]);
    assert_eq!(publish(&down), []);
    assert_eq!(publish(&suspected), [], "not back as long as anybody accuses it");
    assert_eq!(publish(&down), []);
    assert_eq!(publish(&Liveness::Up), [GossipEvent::Back { node: id(3) }]);
    assert_eq!(publish(&Liveness::Up), []);
    assert!(listener.events.lock().is_empty());
}

#[test]
fn a_copied_data_directory_is_noticed() {
    let (gossip, listener) = node_one();
    exchange(&gossip, &mut peer_state(1, INCARNATION.0 + 1));
    gossip.publish(&*listener);
    gossip.publish(&*listener);
    assert_eq!(*listener.events.lock(), [GossipEvent::DuplicateId { incarnation: Incarnation(INCARNATION.0 + 1) }]);
    assert_eq!(gossip.view().duplicate(), Some(Incarnation(INCARNATION.0 + 1)));
}

#[test]
fn connection_events_change_reachability_at_once() {
    let (gossip, listener) = node_one();
    let remote = peer::RemoteNode {
        node: id(2),
        cluster: Some(ClusterId([1; 20])),
        incarnation: None,
        level: ProtocolLevel::LATEST,
    };
    let seen = |event: &peer::PeerEvent| {
        gossip.observe(event);
        gossip.publish(&*listener);
        (gossip.is_reachable(id(2)), gossip.metrics().reachable, gossip.view().liveness(id(2)).cloned())
    };
    assert!(!gossip.is_reachable(id(2)) && gossip.is_reachable(id(1)));
    let events = || std::mem::take(&mut *listener.events.lock());
    for _ in 0..2 {
        assert_eq!(seen(&peer::PeerEvent::Connected(remote)), (true, 2, Some(Liveness::Up)));
        assert_eq!(seen(&peer::PeerEvent::Connected(remote)), (true, 2, Some(Liveness::Up)));
        assert_eq!(events(), [GossipEvent::Reachable { node: id(2) }], "once each time");
        assert_eq!(seen(&peer::PeerEvent::Disconnected(remote)), (false, 1, Some(Liveness::Up)));
        assert_eq!(events(), []);
    }
}

#[test]
fn view_drops_removed_members_and_lists_candidates() {
    let (gossip, listener) = node_one();
    let mut nine = peer_state(9, 1);
    nine.set(Key::CANDIDATE, b"I am nine").unwrap();
    exchange(&gossip, &mut nine);
    let without = topology().apply(&TopologyChange::Absent(id(3))).unwrap();
    gossip.set_topology(&without);
    gossip.publish(&*listener);
    let view = gossip.view();
    assert_eq!(view.candidates().collect::<Vec<_>>(), [(id(9), &b"I am nine"[..])]);
    assert_eq!(view.node(id(9)), None);
    let shown = view.nodes().map(|(node, _)| node).collect::<Vec<_>>();
    let members = without.members().iter().map(|member| member.id).collect::<Vec<_>>();
    assert_eq!(shown, members);
}

#[test]
fn passwordless_member_is_reported_once() {
    let (gossip, listener) = node_one();
    let mut two = peer_state(2, 1);
    let mut reported = |asks: bool| {
        two.set(Key::PASSWORD, &values::encode(Some(&asks))).unwrap();
        exchange(&gossip, &mut two);
        gossip.publish(&*listener);
        gossip.publish(&*listener);
        std::mem::take(&mut *listener.events.lock())
    };
    assert_eq!(reported(false), [], "nobody is known to ask for one");
    gossip.set_measurements(MEASURED);
    assert_eq!(reported(false), [GossipEvent::NoPassword { node: id(2) }]);
    assert_eq!(reported(true), []);
    assert_eq!(reported(false), [GossipEvent::NoPassword { node: id(2) }], "it is news again");
}
