//! Tests of gossip under network partitions, crashes and restarts.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{ClusterId, Epoch, Incarnation, NodeId, PartitionLayout};
use annulus_kv::gossip::{
    DiskUsage, Gossip, GossipContext, GossipEvent, GossipListener, GossipParts, NodeMeasurements,
};
use annulus_kv::ledger::Secret;
use annulus_kv::peer::{
    self, IncomingRequest, LocalIdentity, Options, PeerAcceptor, PeerIdentity, Peers, RemoteNode, ResponseFuture,
    ServiceResponse,
};
use annulus_kv::replica::TimeSource;
use annulus_kv::wire::PeerRequest;
use annulus_model::causality::Time;
use annulus_model::membership::Liveness;
use annulus_model::ring::{Candidate, Topology};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::sim::machine::CrashKind;
use crate::sim::world::{EventLog, Host, World};

const PORT: u16 = 16_379;
const SECOND: Duration = Duration::from_secs(1);
const NAMES: [&str; 3] = ["one", "two", "three"];

/// The nodes' addresses. Filled in once all hosts exist, before any of them runs.
type Addresses = Rc<RefCell<Vec<SocketAddr>>>;

fn id(index: usize) -> NodeId {
    NodeId([index as u8 + 1; 20])
}

fn topology(addresses: &[SocketAddr]) -> Topology {
    let candidate = |(index, peer): (usize, &SocketAddr)| Candidate {
        id: id(index),
        name: NAMES[index].into(),
        dc: "dc".into(),
        zone: NAMES[index].into(),
        weight: 100,
        peer: *peer,
        clients: SocketAddr::new(peer.ip(), 6379),
        http: None,
    };
    let candidates = addresses.iter().enumerate().map(candidate).collect();
    Topology::bootstrap(ClusterId([1; 20]), PartitionLayout::new(256).unwrap(), 3, candidates).unwrap()
}

/// Reports a fixed disk usage and records gossip events.
#[derive(Default)]
struct RecordingOwner {
    used_bytes: u64,
    events: Mutex<Vec<GossipEvent>>,
}

impl GossipListener for RecordingOwner {
    fn measure(&self) -> NodeMeasurements {
        NodeMeasurements {
            disk: Some(DiskUsage { used_bytes: self.used_bytes, free_bytes: 0 }),
            ..NodeMeasurements::default()
        }
    }

    fn on_newer_topology(&self, node: NodeId) {
        unreachable!("{node} goes by the same topology");
    }

    fn on_event(&self, event: &GossipEvent) {
        self.events.lock().push(event.clone());
    }
}

/// Serves gossip and nothing else.
struct GossipService(Arc<Gossip>);

impl peer::PeerService for GossipService {
    fn admit(&self, _from: &RemoteNode) -> Result<(), String> {
        Ok(())
    }

    fn serve(&self, request: IncomingRequest) -> ResponseFuture<'_> {
        let Ok(PeerRequest::Cold { bytes, .. }) = PeerRequest::decode(&request.frame) else {
            panic!("only gossip is served")
        };
        let message = self.0.handle_request(bytes).unwrap();
        Box::pin(async move { ServiceResponse { message, epoch: Epoch(1), time: Time::ZERO } })
    }
}

/// Runs the connections and the gossip of one incarnation of node `index`, for the lifetime of its host.
async fn run_gossip(host: Host, (index, incarnation): (usize, u64), addresses: Addresses) {
    let env = host.boot.env.clone();
    let addresses = addresses.borrow().clone();
    let topology = topology(&addresses);
    let owner = RecordingOwner { used_bytes: incarnation * 100, ..RecordingOwner::default() };
    let time = Arc::new(TimeSource::fresh(Arc::clone(&env.clock)));
    let parts = GossipParts {
        has_met_members: false,
        me: id(index),
        incarnation: Incarnation(incarnation),
        env: env.clone(),
        time,
        max_skew: SECOND / 2,
    };
    let gossip = Arc::new(Gossip::new(parts));
    let identity = PeerIdentity {
        node: id(index),
        cluster: Some(topology.cluster()),
        secret: Secret([1; 32]),
        join_secret: Secret([2; 32]),
    };
    let (local, observing) = (Arc::new(LocalIdentity::new(identity)), Arc::clone(&gossip));
    let peers = Peers::new(peer::PeerParts {
        net: Arc::clone(&env.net),
        random: Arc::clone(&env.random),
        local: Arc::clone(&local),
        options: Options::default(),
        observer: Arc::new(move |event: &peer::PeerEvent| observing.observe(event)),
    });
    let listener = env.net.listen(addresses[index]).await.unwrap();
    let service = Rc::new(GossipService(Arc::clone(&gossip)));
    let acceptor = Rc::new(PeerAcceptor::new(service, local, Arc::clone(&env.random), Options::default()));
    peers.set_targets(&topology.members().iter().map(|member| (member.id, member.peer)).collect());
    let (stopping, changes) = (CancellationToken::new(), watch::Sender::new(Arc::new(topology)));
    let around = GossipContext { owner: &owner, peers: &peers, topologies: changes.subscribe() };
    tokio::join!(
        acceptor.run(listener, stopping.clone()),
        gossip.run(around, stopping),
        log_gossip(&host, &gossip, &owner)
    );
}

/// Logs gossip events and every change of the gossip view.
async fn log_gossip(host: &Host, gossip: &Gossip, owner: &RecordingOwner) {
    let name = |node: NodeId| NAMES[usize::from(node.0[0]) - 1];
    let names = |nodes: &[NodeId]| nodes.iter().map(|node| name(*node)).collect::<Vec<_>>().join("+");
    let mut shown = [const { String::new() }; NAMES.len()];
    loop {
        for event in owner.events.lock().drain(..) {
            match event {
                GossipEvent::Down { node, accusers } => {
                    host.log(&format!("says {} down by {}", name(node), names(&accusers)))
                }
                GossipEvent::Back { node } => host.log(&format!("says {} back", name(node))),
                GossipEvent::Reachable { .. } | GossipEvent::NoPassword { .. } => continue,
                GossipEvent::DuplicateId { .. } => host.log("says twin"),
                GossipEvent::ClockSkewed { .. }
                | GossipEvent::ClockRecovered
                | GossipEvent::ClocksDiverged { .. }
                | GossipEvent::ClocksAgree => {
                    host.log("says clock");
                }
            }
        }
        let view = gossip.view();
        for ((node, known), shown) in view.nodes().zip(&mut shown) {
            let member_state = match &known.liveness {
                Liveness::Up => "up".into(),
                Liveness::Suspected(by) => format!("suspected by {}", names(by)),
                Liveness::Down(by) => format!("down by {}", names(by)),
            };
            let used = known.measurements.disk.map_or(0, |disk| disk.used_bytes);
            let (incarnation, reach) = (
                known.incarnation.map_or(0, |incarnation| incarnation.0),
                if known.is_reachable { "in" } else { "out of" },
            );
            let now = format!("sees {} {member_state}, {reach} reach, life {incarnation}, used {used}", name(node));
            if now != *shown {
                host.log(&now);
                *shown = now;
            }
        }
        sleep(Duration::from_millis(10)).await;
    }
}

/// Three nodes that know each other.
fn three_nodes(seed: u64) -> World {
    let mut world = World::new(seed);
    let addresses = Addresses::default();
    for (index, name) in NAMES.into_iter().enumerate() {
        let (incarnations, known) = (Cell::new(0), Rc::clone(&addresses));
        world.add_host(name, move |host| {
            incarnations.set(incarnations.get() + 1);
            run_gossip(host, (index, incarnations.get()), Rc::clone(&known))
        });
    }
    *addresses.borrow_mut() = NAMES.map(|name| world.address(name, PORT)).to_vec();
    let sees = |events: &EventLog, by: &str, node: &str| {
        events.count(by, &format!("sees {node} up, in reach, life 1, used 100")) > 0
    };
    world.advance_until(3 * SECOND, |events| NAMES.iter().all(|by| NAMES.iter().all(|node| sees(events, by, node))));
    world
}

fn cut_off_three(world: &mut World) {
    world.partition("one", "three");
    world.partition("two", "three");
}

fn heal_three(world: &mut World) {
    world.heal("one", "three");
    world.heal("two", "three");
}

#[test]
fn isolated_node_is_marked_down_and_returns() {
    let mut world = three_nodes(1);
    world.advance(20 * SECOND);
    assert_eq!(NAMES.map(|name| world.events.count(name, "says")), [0; 3], "{}", world.events.text());
    cut_off_three(&mut world);
    let both_say =
        |what: &'static str| move |events: &EventLog| ["one", "two"].iter().all(|by| events.count(by, what) == 1);
    let took = world.advance_until(10 * SECOND, both_say("says three down by one+two"));
    assert!(took > 2 * SECOND, "{took:?}");
    world.advance(20 * SECOND);
    let silence = |world: &World| ["one", "two"].map(|by| world.events.count(by, "says"));
    assert_eq!(silence(&world), [1, 1], "said once: {}", world.events.text());
    // An isolated node has no other opinions, so its own suspicion suffices.
    assert_eq!(world.events.count("three", "says one down by three"), 1, "{}", world.events.text());
    heal_three(&mut world);
    // A connection attempt in progress times out (3 s), and then the longest backoff (5 s) may follow.
    world.advance_until(12 * SECOND, both_say("says three back"));
    world.advance_until(12 * SECOND, |events| events.count("three", "back") == 2);
    world.advance(20 * SECOND);
    assert_eq!(silence(&world), [2, 2], "{}", world.events.text());
}

#[test]
fn node_reachable_by_another_is_not_down() {
    let mut world = three_nodes(2);
    world.partition("one", "three");
    world.advance_until(6 * SECOND, |events| events.count("one", "sees three up, out of reach, life 1") > 0);
    world.advance(60 * SECOND);
    assert_eq!(NAMES.map(|name| world.events.count(name, "says")), [0; 3], "{}", world.events.text());
    assert_eq!(world.events.count("one", "sees three suspected"), 0, "{}", world.events.text());
    assert_eq!(world.events.count("two", "out of reach, life 1"), 0, "{}", world.events.text());
}

#[test]
fn new_incarnation_is_seen_at_once() {
    let mut world = three_nodes(3);
    // Halfway between two gossip rounds.
    world.advance(SECOND / 2);
    world.crash("three", CrashKind::Kill);
    let lost = "sees three up, out of reach, life 1";
    let reroutes =
        world.advance_until(SECOND, |events| events.count("one", lost) == 1 && events.count("two", lost) == 1);
    assert!(reroutes < Duration::from_millis(100), "{reroutes:?}");
    world.advance_until(10 * SECOND, |events| events.count("one", "says three down by one+two") == 1);
    world.restart("three");
    let back = |events: &EventLog| {
        ["one", "two"].iter().all(|by| {
            events.count(by, "says three back") == 1
                && events.count(by, "sees three up, in reach, life 2, used 200") == 1
        })
    };
    // The longest reconnect backoff is 5 s.
    world.advance_until(8 * SECOND, back);
    assert_eq!(world.events.count("three", "twin"), 0, "{}", world.events.text());
}

#[test]
fn quick_restart_is_not_a_failure() {
    let mut world = three_nodes(4);
    world.crash("three", CrashKind::Kill);
    world.advance(SECOND / 2);
    world.restart("three");
    world.advance_until(6 * SECOND, |events| events.count("one", "sees three up, in reach, life 2, used 200") == 1);
    assert_eq!(NAMES.map(|name| world.events.count(name, "says")), [0; 3], "{}", world.events.text());
}

#[test]
fn gossip_is_deterministic() {
    let run = |seed| {
        let mut world = three_nodes(seed);
        cut_off_three(&mut world);
        world.advance(12 * SECOND);
        heal_three(&mut world);
        world.advance(12 * SECOND);
        (world.events.digest(), world.events.text())
    };
    let (first, again) = (run(11), run(11));
    assert_eq!(first, again);
    assert_ne!(first.0, run(12).0);
}
