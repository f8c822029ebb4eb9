//! A model test that three nodes agree on the time. They read each other's clocks every second, while a seed steps
//! clocks, isolates nodes and restarts them.

use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::NodeId;
use annulus_env::sim::{ManualClock, SeededRandom};
use annulus_env::{Clock as _, Random as _};
use annulus_model::causality::{ClockSlew, Hlc, Time};
use annulus_model::membership::{ClockReading, PeerClocks};

use crate::replica::TimeSource;

const SKEW: Duration = Duration::from_millis(500);
const TICK_MS: u64 = 250;
const HOUR_MS: u64 = 3_600_000;
/// 2026-01-01.
const START_MS: u64 = 1_767_225_600_000;
/// How long nodes may need to converge after a fault.
const CONVERGE_MS: u64 = 2_500;

struct Node {
    clock: Arc<ManualClock>,
    time: TimeSource,
    clocks: PeerClocks,
    hlc: Hlc,
    /// The clock state that a restart would load.
    saved: (ClockSlew, u64),
    is_cut_off: bool,
    /// When the node started, or became reachable again.
    since_ms: u64,
}

struct Key {
    since_ms: u64,
    lifetime_ms: u64,
    expiry_ms: u64,
}

struct World {
    nodes: [Node; 3],
    passed_ms: u64,
    random: SeededRandom,
    keys: Vec<Key>,
}

impl Node {
    fn start(clock: Arc<ManualClock>, slew: ClockSlew, seen_ms: u64, since_ms: u64) -> Node {
        let time = TimeSource::new(Arc::<ManualClock>::clone(&clock), slew, seen_ms);
        let hlc = Hlc::new(Time::ZERO);
        hlc.set_max_skew(SKEW);
        Node { clock, time, clocks: PeerClocks::default(), hlc, saved: (slew, seen_ms), is_cut_off: false, since_ms }
    }

    fn read(&self) -> ClockReading {
        ClockReading { wall_ms: self.time.system_time_ms(), time_ms: self.time.confirmed_ms() }
    }

    /// Processes the other nodes' clock readings, as gossip does.
    fn observe(&mut self, others: &[(usize, ClockReading)]) {
        let at = self.time.uptime();
        for (number, read) in others {
            self.clocks.record(NodeId([*number as u8; 20]), *read, (at, at));
        }
        let judged = self.clocks.estimate((at, self.read()), SKEW);
        if judged.clocks >= 2 {
            self.time.apply_median(&judged, at);
            let now = self.time.now();
            self.saved = (now.slew, now.wall_ms);
        }
    }
}

impl World {
    fn new(seed: u64) -> World {
        let node = |_| Node::start(Arc::new(ManualClock::new(START_MS)), ClockSlew::default(), 0, 0);
        World { nodes: [0, 1, 2].map(node), passed_ms: 0, random: SeededRandom::new(seed), keys: Vec::new() }
    }

    fn below(&self, limit: u64) -> u64 {
        self.random.next_u64() % limit
    }

    fn set_clock(&self, node: usize, by_ms: i64) {
        let clock = &self.nodes[node].clock;
        clock.set_wall_ms(clock.wall_ms().saturating_add_signed(by_ms));
    }

    fn restart(&mut self, node: usize) {
        let Node { clock, saved: (slew, seen_ms), .. } = &self.nodes[node];
        let is_cut_off = self.nodes[node].is_cut_off;
        self.nodes[node] = Node { is_cut_off, ..Node::start(Arc::clone(clock), *slew, *seen_ms, self.passed_ms) };
    }

    /// Applies a random clock step, restart or partition, and describes it.
    fn inject_fault(&mut self) -> String {
        let node = self.below(3) as usize;
        let by_ms = self.below(8 * HOUR_MS) as i64 - 4 * HOUR_MS as i64;
        match self.below(8) {
            0 | 1 => {
                self.set_clock(node, by_ms);
                format!("{node} is set by {by_ms} ms")
            }
            2 | 3 => {
                (0..3).for_each(|node| self.set_clock(node, by_ms));
                format!("all are set by {by_ms} ms")
            }
            4 => {
                self.restart(node);
                format!("{node} starts again")
            }
            5 if self.nodes.iter().all(|node| !node.is_cut_off) => {
                (0..3).for_each(|node| self.restart(node));
                "all start again".into()
            }
            _ => {
                // Isolate at most one node at a time.
                let is_cut_off = |node: &Node| node.is_cut_off;
                let node = self.nodes.iter().position(is_cut_off).unwrap_or(node);
                let cut = &mut self.nodes[node];
                (cut.is_cut_off, cut.since_ms) = (!cut.is_cut_off, self.passed_ms);
                format!("{node} is cut off: {}", cut.is_cut_off)
            }
        }
    }

    fn tick(&mut self) {
        self.passed_ms += TICK_MS;
        self.nodes.iter().for_each(|node| node.clock.advance(Duration::from_millis(TICK_MS)));
        for index in 0..3 {
            // Each node gossips on a different tick.
            if self.nodes[index].is_cut_off || self.passed_ms / TICK_MS % 4 != index as u64 {
                continue;
            }
            let others = (0..3).filter(|other| *other != index && !self.nodes[*other].is_cut_off);
            let others: Vec<(usize, ClockReading)> = others.map(|other| (other, self.nodes[other].read())).collect();
            self.nodes[index].observe(&others);
        }
    }

    /// Returns the nodes that may coordinate: their time is confirmed and has had time to converge.
    fn coordinators(&self) -> impl Iterator<Item = &Node> + Clone {
        let has_heard = |node: &&Node| !node.is_cut_off && self.passed_ms >= node.since_ms + CONVERGE_MS;
        self.nodes.iter().filter(has_heard).filter(|node| node.time.confirmed_ms().is_some())
    }

    fn check(&mut self) -> Result<(), String> {
        let dots: Vec<Time> =
            self.coordinators().map(|node| node.hlc.next(node.time.now().own_ms(), Time::ZERO)).collect();
        for node in self.coordinators() {
            let now_ms = node.time.now().own_ms();
            if let Some(dot) = dots.iter().find(|dot| **dot > node.hlc.latest(now_ms, SKEW)) {
                return Err(format!("a write at {dot} is refused at {now_ms}"));
            }
            for Key { since_ms, lifetime_ms, expiry_ms } in &self.keys {
                let age_ms = self.passed_ms - since_ms;
                let is_gone = *expiry_ms <= now_ms;
                let slack_ms = lifetime_ms / 50 + 1_000;
                if is_gone && age_ms + slack_ms < *lifetime_ms || !is_gone && age_ms > lifetime_ms + slack_ms {
                    return Err(format!("after {age_ms} of {lifetime_ms} ms a key's end is {is_gone}"));
                }
            }
        }
        Ok(())
    }

    /// Sets a key with a TTL through a coordinating node.
    fn set_key(&mut self) {
        let lifetime_ms = 2_000 + self.below(2 * HOUR_MS);
        let Some(now) = self.coordinators().next().map(|node| node.time.now()) else { return };
        let expiry_ms = now.slew.to_node_ms(now.wall_ms + lifetime_ms);
        self.keys.push(Key { since_ms: self.passed_ms, lifetime_ms, expiry_ms });
    }
}

#[test]
fn nodes_agree_on_time_despite_clock_steps() {
    for seed in 0..24 {
        let mut world = World::new(seed);
        let mut faults = Vec::new();
        for _ in 0..60 {
            for _ in 0..12 + world.below(400) {
                world.tick();
                if let Err(what) = world.check() {
                    panic!("seed {seed}, {} ms: {what}, after {faults:#?}", world.passed_ms);
                }
            }
            world.set_key();
            let what = world.inject_fault();
            faults.push(format!("{}: {what}", world.passed_ms));
        }
    }
}
