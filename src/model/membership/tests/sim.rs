//! A deterministic simulation of gossiping nodes in virtual time, with seeded message delay and loss.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use annulus_base::types::{Incarnation, NodeId};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{Rng as _, SeedableRng as _};

use crate::membership::{FAN_OUT, GossipMessage, Key, Liveness, Membership, Options, ZonedMember};

pub(super) const INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn id(number: usize) -> NodeId {
    let mut bytes = [0; 20];
    // Real node ids are random, so scatter these to make their order meaningless.
    let scattered = (number as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    bytes[..8].copy_from_slice(&scattered.to_be_bytes());
    bytes[8..16].copy_from_slice(&(number as u64).to_be_bytes());
    NodeId(bytes)
}

/// Members `0..count`, spread over `zones` zones.
pub(super) fn members(count: usize, zones: usize) -> Vec<ZonedMember> {
    (0..count).map(|number| ZonedMember { id: id(number), zone: format!("zone-{}", number % zones) }).collect()
}

pub(super) fn node(number: usize, incarnation: u64, now: Duration) -> Membership {
    let options = Options { me: id(number), incarnation: Incarnation(incarnation), interval: INTERVAL };
    Membership { full_digest_members: usize::MAX, ..Membership::new(options, now) }
}

enum Event {
    Tick { node: usize, incarnation: u64 },
    Message { from: usize, to: usize, message: GossipMessage },
}

/// Message loss, delay and round jitter.
#[derive(Clone, Copy)]
pub(super) struct NetworkModel {
    pub(super) lost_per_mille: u64,
    pub(super) delay_ms: (u64, u64),
    /// Maximum delay of a round.
    pub(super) late_ms: u64,
    pub(super) fan_out: usize,
}

pub(super) const JITTERY: NetworkModel =
    NetworkModel { lost_per_mille: 10, delay_ms: (1, 50), late_ms: 100, fan_out: FAN_OUT };

pub(super) struct GossipSim {
    pub(super) now: Duration,
    pub(super) nodes: Vec<Membership>,
    pub(super) messages: u64,
    pub(super) bytes: u64,
    pub(super) longest: usize,
    pub(super) network: NetworkModel,
    members: Vec<ZonedMember>,
    /// The incarnation of each node; zero while it is dead.
    incarnations: Vec<u64>,
    /// Only nodes on the same side can communicate.
    sides: Vec<usize>,
    /// Two nodes that cannot communicate.
    cut: Option<(usize, usize)>,
    events: BinaryHeap<Reverse<(Duration, u64)>>,
    payloads: std::collections::BTreeMap<u64, Event>,
    next_event_id: u64,
    generator: Xoshiro256PlusPlus,
}

impl GossipSim {
    pub(super) fn new(seed: u64, count: usize, network: NetworkModel) -> Self {
        let members = members(count, 3);
        let mut cluster = GossipSim {
            now: Duration::ZERO,
            nodes: (0..count).map(|number| node(number, 1, Duration::ZERO)).collect(),
            messages: 0,
            bytes: 0,
            longest: 0,
            network,
            members,
            incarnations: vec![1; count],
            sides: vec![0; count],
            cut: None,
            events: BinaryHeap::new(),
            payloads: std::collections::BTreeMap::new(),
            next_event_id: 0,
            generator: Xoshiro256PlusPlus::seed_from_u64(seed),
        };
        for number in 0..count {
            cluster.nodes[number].set_members(&cluster.members, &[], Duration::ZERO);
            cluster.publish_typical_values(number);
            let first = Duration::from_millis(cluster.draw(1000));
            cluster.push(first, Event::Tick { node: number, incarnation: 1 });
        }
        cluster
    }

    /// Publishes values of about the size that nodes publish in production.
    fn publish_typical_values(&mut self, number: usize) {
        let texts = [(Key::EPOCH, 8), (Key::LOAD, 4), (Key::DISK, 16), (Key::HINTS, 4), (Key::ADDRESSES, 40)];
        for (key, bytes) in texts {
            self.nodes[number].set(key, &vec![number as u8; bytes]).expect("small");
        }
    }

    pub(super) fn draw(&mut self, below: u64) -> u64 {
        self.generator.next_u64() % below
    }

    fn push(&mut self, delay: Duration, event: Event) {
        self.next_event_id += 1;
        self.events.push(Reverse((self.now + delay, self.next_event_id)));
        self.payloads.insert(self.next_event_id, event);
    }

    fn send(&mut self, from: usize, to: usize, message: GossipMessage) {
        let bytes = message.bytes();
        self.messages += 1;
        self.bytes += bytes as u64;
        self.longest = self.longest.max(bytes);
        let (least, most) = self.network.delay_ms;
        let delay = least + self.draw(most - least + 1);
        let is_cut = self.sides[from] != self.sides[to] || [Some((from, to)), Some((to, from))].contains(&self.cut);
        if self.draw(1000) >= self.network.lost_per_mille && !is_cut {
            self.push(Duration::from_millis(delay), Event::Message { from, to, message });
        }
    }

    pub(super) fn is_alive(&self, number: usize) -> bool {
        self.incarnations[number] > 0
    }

    /// Runs the next event, unless it is after `until`.
    fn step(&mut self, until: Duration) -> bool {
        let Some(&Reverse((time, event_id))) = self.events.peek() else { return false };
        if time > until {
            return false;
        }
        self.events.pop();
        self.now = time;
        match self.payloads.remove(&event_id).expect("every event has one") {
            Event::Tick { node, incarnation } if self.incarnations[node] == incarnation => self.tick(node),
            Event::Message { from, to, message } if self.is_alive(to) => {
                if let Some(reply) = self.nodes[to].receive(&message, time).reply {
                    self.send(to, from, reply);
                }
            }
            _ => {}
        }
        true
    }

    fn tick(&mut self, number: usize) {
        self.nodes[number].tick(self.now);
        let numbers = std::array::from_fn(|_| self.generator.next_u64());
        let round = self.nodes[number].choose_targets(&numbers, 0, self.now);
        let fewer = FAN_OUT - self.network.fan_out;
        for peer in round.peers.into_iter().skip(fewer) {
            let to = self.members.iter().position(|member| member.id == peer).expect("peers are members");
            let open = self.nodes[number].open(self.now);
            self.send(number, to, open);
        }
        let delay = INTERVAL + Duration::from_millis(self.draw(self.network.late_ms + 1));
        let incarnation = self.incarnations[number];
        self.push(delay, Event::Tick { node: number, incarnation });
    }

    pub(super) fn run(&mut self, time: Duration) {
        let until = self.now + time;
        while self.step(until) {}
        self.now = until;
    }

    /// Runs until `is_done`, checking every 100 ms, and returns the elapsed seconds.
    #[track_caller]
    pub(super) fn run_until(&mut self, limit: Duration, is_done: impl Fn(&GossipSim) -> bool) -> f64 {
        let began = self.now;
        while !is_done(self) {
            assert!(self.now < began + limit, "not within {limit:?}");
            self.run(Duration::from_millis(100));
        }
        (self.now - began).as_secs_f64()
    }

    pub(super) fn kill(&mut self, number: usize) {
        self.incarnations[number] = 0;
    }

    /// Closes the other nodes' connections to `number`, as the operating system does when a process dies.
    pub(super) fn close_connections(&mut self, number: usize) {
        for other in (0..self.nodes.len()).filter(|other| *other != number) {
            self.nodes[other].connection_closed(id(number));
        }
    }

    /// Restarts a node in a new incarnation that knows only the member list.
    pub(super) fn restart(&mut self, number: usize, incarnation: u64) {
        self.incarnations[number] = incarnation;
        self.nodes[number] = node(number, incarnation, self.now);
        self.nodes[number].set_members(&self.members, &[], self.now);
        self.publish_typical_values(number);
        self.push(Duration::ZERO, Event::Tick { node: number, incarnation });
    }

    /// Splits the network: nodes communicate only with those for which `side` returns the same number.
    pub(super) fn split(&mut self, side: impl Fn(usize) -> usize) {
        self.sides = (0..self.nodes.len()).map(side).collect();
    }

    /// Cuts the link between two nodes.
    pub(super) fn cut(&mut self, one: usize, other: usize) {
        self.cut = Some((one, other));
    }

    pub(super) fn live(&self) -> impl Iterator<Item = usize> {
        (0..self.nodes.len()).filter(|number| self.is_alive(*number))
    }

    /// Whether every live node on `side` considers `target` down.
    pub(super) fn is_down_for_all(&self, target: usize, side: usize) -> bool {
        let is_down = |number: usize| matches!(self.nodes[number].liveness(id(target), self.now), Liveness::Down(accusers) if accusers.len() > 1);
        self.live().filter(|number| *number != target && self.sides[*number] == side).all(is_down)
    }

    /// Whether all live nodes consider each other up.
    pub(super) fn all_up(&self) -> bool {
        let up = |by: usize, of: usize| self.nodes[by].liveness(id(of), self.now) == Liveness::Up;
        self.live().all(|by| self.live().all(|of| up(by, of)))
    }

    /// Number of live nodes that suspect a live node.
    pub(super) fn false_alarms(&self) -> usize {
        let alarmed = |by: &usize| self.live().any(|of| self.nodes[*by].is_suspect(id(of), self.now));
        self.live().filter(alarmed).count()
    }
}
