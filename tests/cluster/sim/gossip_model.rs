//! Many nodes that run the real gossip state machine and broadcast tree, without storage, sockets or consensus.
//! `bench/scale` includes this file and runs it with a thousand.
//!
//! Messages take 1 to 50 ms, and one in a hundred takes 400 ms more, as if TCP had sent it again. The work of the gossip driver and of the
//! connections is modelled: a round per second that is up to a tenth late, and a connection that closes three seconds
//! after a request to a silent node. A node judges its peers at its own rounds only.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use annulus_base::types::{Incarnation, NodeId};
use annulus_model::membership::{GossipMessage, Key, Liveness, Membership, Options, ZonedMember};
use annulus_model::ring::Topology;

const ROUND: Duration = Duration::from_secs(1);
const PING_TIMEOUT: Duration = Duration::from_millis(3050);
/// A node sends a topology at one gigabit per second.
const UPLINK_BYTES: u32 = 125_000_000;
/// Time to decode a topology and to fsync it.
const ADOPTION_TIME: Duration = Duration::from_millis(50);
const STEP: Duration = Duration::from_millis(100);
const LIMIT: Duration = Duration::from_secs(60);

enum Event {
    Round(usize),
    Message { from: usize, to: usize, message: GossipMessage },
    Timeout { node: usize, peer: usize },
    Adopted(usize),
}

struct Node {
    gossip: Membership,
    rounds: u32,
    is_alive: bool,
    /// Only nodes on the same side of a split can communicate.
    side: bool,
    closed: BTreeSet<usize>,
    /// The members that it considered down at its last round.
    down: BTreeSet<usize>,
    has_topology: bool,
    sent_bytes: usize,
    sent_messages: usize,
}

/// What a node sends per second.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Traffic {
    pub(crate) bytes: f64,
    pub(crate) messages: f64,
    /// The bytes of the node that sends the most.
    pub(crate) most_bytes: f64,
}

/// The gossip of a whole cluster.
pub(crate) struct GossipModel {
    topology: Topology,
    topology_bytes: usize,
    indexes: BTreeMap<NodeId, usize>,
    nodes: Vec<Node>,
    now: Duration,
    events: BTreeMap<(Duration, u64), Event>,
    scheduled: u64,
    seed: u64,
    is_split: bool,
    /// How often a node has judged a live member on its own side to be suspected or down.
    pub(crate) false_alarms: usize,
}

impl GossipModel {
    /// Connects the members of `topology` and lets them settle.
    pub(crate) fn new(topology: &Topology, seed: u64) -> GossipModel {
        let members = zoned_members(topology);
        let mut model = GossipModel {
            topology: topology.clone(),
            topology_bytes: topology.encode().len(),
            indexes: members.iter().map(|member| member.id).zip(0..).collect(),
            nodes: members.iter().map(|member| Node::new(member.id, &members)).collect(),
            now: Duration::ZERO,
            events: BTreeMap::new(),
            scheduled: 0,
            seed,
            is_split: false,
            false_alarms: 0,
        };
        for node in 0..members.len() {
            (0..node).for_each(|other| model.connect(node, other));
            model.nodes[node].rounds = model.random() as u32 % 1000;
            let first = Duration::from_millis(model.random() % 1000);
            model.schedule(first, Event::Round(node));
        }
        model.run(10 * ROUND);
        model
    }

    /// SplitMix64.
    fn random(&mut self) -> u64 {
        self.seed = self.seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.seed ^ (self.seed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn id(&self, node: usize) -> NodeId {
        self.topology.members()[node].id
    }

    fn latency(&mut self) -> Duration {
        Duration::from_millis(1 + self.random() % 50 + if self.random().is_multiple_of(100) { 400 } else { 0 })
    }

    fn schedule(&mut self, delay: Duration, event: Event) {
        self.scheduled += 1;
        self.events.insert((self.now + delay, self.scheduled), event);
    }

    fn can_reach(&self, from: usize, to: usize) -> bool {
        self.nodes[to].is_alive && (!self.is_split || self.nodes[from].side == self.nodes[to].side)
    }

    /// Opens the connections between two nodes, and runs the exchange that follows at once.
    fn connect(&mut self, one: usize, other: usize) {
        let (now, one_id, other_id) = (self.now, self.id(one), self.id(other));
        let [first, second] = self.nodes.get_disjoint_mut([one, other]).expect("two nodes");
        for (node, peer, id) in [(&mut *first, other, other_id), (&mut *second, one, one_id)] {
            node.closed.remove(&peer);
            node.gossip.connection_opened(id);
        }
        let reply = second.gossip.receive(&first.gossip.greeting(other_id, now), now).reply.expect("a reply");
        if let Some(close) = first.gossip.receive_response(other_id, &reply, now).reply {
            drop(second.gossip.receive(&close, now));
        }
    }

    fn close(&mut self, node: usize, peer: usize) {
        let id = self.id(peer);
        self.nodes[node].closed.insert(peer);
        self.nodes[node].gossip.connection_closed(id);
    }

    fn send(&mut self, from: usize, to: usize, message: GossipMessage) {
        if self.nodes[from].closed.contains(&to) {
            return;
        }
        self.nodes[from].sent_bytes += message.encode().len();
        self.nodes[from].sent_messages += 1;
        if !self.can_reach(from, to) {
            self.schedule(PING_TIMEOUT, Event::Timeout { node: from, peer: to });
        } else {
            let latency = self.latency();
            self.schedule(latency, Event::Message { from, to, message });
        }
    }

    fn round(&mut self, index: usize) {
        let (now, numbers) = (self.now, std::array::from_fn(|_| self.random()));
        let node = &mut self.nodes[index];
        node.rounds += 1;
        // The worst case: the load differs at every measurement.
        if node.rounds.is_multiple_of(node.gossip.report_rounds()) {
            node.gossip.set(Key::LOAD, &node.rounds.to_le_bytes()).expect("room");
        }
        node.gossip.tick(now);
        node.gossip.publish_formats();
        let (requests, accused) = (node.gossip.requests(&numbers, now), node.gossip.accused_members(now));
        let down = accused.iter().filter(|(_, liveness)| matches!(liveness, Liveness::Down(_)));
        node.down = down.map(|(id, _)| self.indexes[id]).collect();
        let is_healthy = |node: &&Node| node.is_alive && node.side == self.nodes[index].side;
        self.false_alarms += accused.keys().map(|id| &self.nodes[self.indexes[id]]).filter(is_healthy).count();
        for (to, request) in requests {
            self.send(index, self.indexes[&to], request);
        }
        let late = Duration::from_millis(self.random() % 100);
        self.schedule(ROUND + late, Event::Round(index));
    }

    /// Sends the topology to the members below `from` in the broadcast tree. A relay first notifies them, and they ask.
    fn pass_on(&mut self, from: usize, is_proposer: bool) {
        let is_live = |id| !self.nodes[from].closed.contains(&self.indexes[&id]);
        let targets = self.topology.broadcast_targets((!is_proposer).then(|| self.id(from)), is_live);
        let mut sending = Duration::ZERO;
        for id in targets {
            sending += Duration::from_secs(self.topology_bytes as u64) / UPLINK_BYTES;
            self.nodes[from].sent_bytes += self.topology_bytes;
            let trips: Duration = (0..if is_proposer { 1 } else { 3 }).map(|_| self.latency()).sum();
            self.schedule(trips + sending + ADOPTION_TIME, Event::Adopted(self.indexes[&id]));
        }
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Round(node) if self.nodes[node].is_alive => self.round(node),
            Event::Message { from, to, message } if self.can_reach(from, to) => {
                let (sender, gossip) = (self.id(from), &mut self.nodes[to].gossip);
                let received = match message.is_response() {
                    true => gossip.receive_response(sender, &message, self.now),
                    false => gossip.receive(&message, self.now),
                };
                received.reply.into_iter().for_each(|reply| self.send(to, from, reply));
            }
            Event::Timeout { node, peer } if !self.can_reach(node, peer) => self.close(node, peer),
            Event::Adopted(node) if self.nodes[node].is_alive && !self.nodes[node].has_topology => {
                self.nodes[node].has_topology = true;
                self.nodes[node].gossip.set(Key::EPOCH, &[2]).expect("room");
                self.pass_on(node, false);
            }
            _ => {}
        }
    }

    pub(crate) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(next) = self.events.first_entry().filter(|next| next.key().0 <= end) {
            let ((at, _), event) = next.remove_entry();
            self.now = at;
            self.handle(event);
        }
        self.now = end;
    }

    /// Runs until `is_done` holds for every live node, and returns how long that took.
    fn run_until(&mut self, is_done: impl Fn(&Node) -> bool) -> Duration {
        let begun = self.now;
        while !self.nodes.iter().filter(|node| node.is_alive).all(&is_done) {
            assert!(self.now < begun + LIMIT, "not within {LIMIT:?}");
            self.run(STEP);
        }
        self.now - begun
    }

    /// Runs without failures for `time`.
    pub(crate) fn idle(&mut self, time: Duration) -> Traffic {
        self.nodes.iter_mut().for_each(|node| (node.sent_bytes, node.sent_messages) = (0, 0));
        self.run(time);
        let mean = |total: usize| total as f64 / self.nodes.len() as f64 / time.as_secs_f64();
        let bytes = self.nodes.iter().map(|node| node.sent_bytes);
        Traffic {
            bytes: mean(bytes.clone().sum()),
            messages: mean(self.nodes.iter().map(|node| node.sent_messages).sum()),
            most_bytes: bytes.max().unwrap_or(0) as f64 / time.as_secs_f64(),
        }
    }

    /// Returns the time until all nodes have a topology that the last one has decided, and until all know that of it.
    pub(crate) fn change_topology(&mut self) -> (Duration, Duration) {
        let proposer = self.nodes.len() - 1;
        self.schedule(Duration::ZERO, Event::Adopted(proposer));
        self.pass_on(proposer, true);
        let (adopted, id) = (self.run_until(|node| node.has_topology), self.id(proposer));
        (adopted, adopted + self.run_until(|node| node.gossip.value(id, Key::EPOCH) == Some(&[2])))
    }

    /// Stops nodes, and returns the time until all others consider them down. A process that is killed closes its
    /// connections; a machine that fails does not.
    pub(crate) fn stop(&mut self, stopped: &[usize], closes_connections: bool) -> Duration {
        for &dead in stopped {
            self.nodes[dead].is_alive = false;
            (0..self.nodes.len()).filter(|_| closes_connections).for_each(|node| self.close(node, dead));
        }
        self.run_until(|node| stopped.iter().all(|dead| node.down.contains(dead)))
    }

    /// Cuts every `nth` node off from the rest until each side considers the other down. Returns how long that took, and
    /// how long it takes after they have reconnected until no live node is considered down.
    pub(crate) fn split_and_heal(&mut self, nth: usize) -> (Duration, Duration) {
        self.nodes.iter_mut().step_by(nth).for_each(|node| node.side = true);
        self.is_split = true;
        let live: Vec<usize> = (0..self.nodes.len()).filter(|node| self.nodes[*node].is_alive).collect();
        let (few, many): (Vec<usize>, Vec<usize>) = live.iter().partition(|node| self.nodes[**node].side);
        let split = self.run_until(|node| if node.side { &many } else { &few }.iter().all(|it| node.down.contains(it)));
        self.is_split = false;
        few.iter().for_each(|one| many.iter().for_each(|other| self.connect(*one, *other)));
        let healed = self.run_until(|node| live.iter().all(|it| !node.down.contains(it)));
        self.run(5 * ROUND);
        self.nodes.iter_mut().for_each(|node| node.side = false);
        (split, healed)
    }
}

fn zoned_members(topology: &Topology) -> Vec<ZonedMember> {
    topology.members().iter().map(|member| ZonedMember { id: member.id, zone: member.zone.clone() }).collect()
}

impl Node {
    /// A node that publishes values of about the sizes that a real one does.
    fn new(me: NodeId, members: &[ZonedMember]) -> Node {
        let options = Options { me, incarnation: Incarnation(1 << 40), interval: ROUND };
        let mut gossip = Membership::new(options, Duration::ZERO);
        gossip.set_members(members, &[], Duration::ZERO);
        gossip.publish_formats();
        let values = [(Key::EPOCH, 1), (Key::LOAD, 4), (Key::DISK, 12), (Key::HINTS, 3), (Key::ADDRESSES, 24)];
        let more = [(Key::PASSWORD, 1), (Key::REBALANCE, 4), (Key::SCALING, 8), (Key::SERVING_SINCE, 8)];
        for (key, bytes) in values.into_iter().chain(more) {
            gossip.set(key, &vec![1; bytes]).expect("room");
        }
        let (closed, down) = Default::default();
        Node {
            gossip,
            rounds: 0,
            is_alive: true,
            side: false,
            closed,
            down,
            has_topology: false,
            sent_bytes: 0,
            sent_messages: 0,
        }
    }
}
