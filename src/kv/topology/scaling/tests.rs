//! Tests of the autoscaling rules with scripted loads. Each test fails if its rule is removed.

use std::time::Duration;

use annulus_base::types::NodeNumber;
use annulus_model::ring::{Candidate, Topology, TopologyChange};

use crate::topology::scaling::{
    AutoscaleMode, AutoscaleRules, Autoscaler, ClientTraffic, ClusterObservation, NodeLoad, NodeObservation,
    ScaleInPolicy, ScalingDecision,
};

const TICK: Duration = Duration::from_secs(10);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
const RULES: AutoscaleRules = AutoscaleRules {
    mode: AutoscaleMode::On,
    min_nodes: 1,
    max_nodes: 9,
    scale_in: ScaleInPolicy::Last,
    window: Duration::from_secs(180),
};

/// The total load of all nodes as a function of time, in percent of one node's capacity.
type Demand = fn(Duration) -> u32;

/// A cluster of equal nodes, with a provisioner that supplies the wanted number.
struct Fixture {
    topology: Topology,
    autoscaler: Autoscaler,
    observed: ClusterObservation,
    rules: AutoscaleRules,
    disk: u32,
    /// Whether requested nodes arrive.
    has_nodes: bool,
    /// How long nodes take to arrive or leave.
    provision_time: Duration,
    /// Whether the members agree on a removal.
    removal_succeeds: bool,
    /// Since when the number of nodes has differed from the wanted one.
    since: Option<Duration>,
    /// Observations that replace the default for some nodes.
    overrides: Vec<(u16, NodeObservation)>,
    /// The reported decisions, with their times.
    log: Vec<(Duration, String)>,
    last: Vec<ScalingDecision>,
}

impl Fixture {
    fn new(nodes: u8) -> Fixture {
        Fixture {
            topology: Topology::uniform(nodes, 3),
            autoscaler: Autoscaler::default(),
            observed: ClusterObservation::default(),
            rules: RULES,
            disk: 10,
            has_nodes: true,
            provision_time: MINUTE,
            removal_succeeds: true,
            since: None,
            overrides: Vec::new(),
            log: Vec::new(),
            last: Vec::new(),
        }
    }

    fn nodes(&self) -> u32 {
        self.topology.members().len() as u32
    }

    fn advance(&mut self, time: Duration, demand: Demand) {
        let end = self.observed.now + time;
        while self.observed.now < end {
            self.observed.now += TICK;
            let load = demand(self.observed.now) / self.nodes();
            let node_load = Some(NodeLoad { reactor: load as u16, processor: load as u16 / 2, waits: 0 });
            let usual = NodeObservation { load: node_load, disk: self.disk, is_down: false };
            let seen = |node: NodeNumber| {
                self.overrides.iter().find(|(odd, _)| *odd == node.0).map_or(usual, |(_, seen)| *seen)
            };
            let numbers = self.topology.members().iter().map(|member| member.number);
            self.observed.nodes = numbers.map(|node| (node, seen(node))).collect();
            self.last = self.autoscaler.decide(&self.topology, &self.observed, &self.rules);
            for decision in self.last.clone() {
                if decision.is_new {
                    self.log.push((self.observed.now, decision.status.says));
                }
                if let Some(id) = decision.leaver
                    && self.removal_succeeds
                {
                    self.topology = self.topology.apply(&TopologyChange::Absent(id)).expect("it may leave");
                }
            }
            self.provision();
        }
    }

    /// Adds or removes nodes some time after the decision, with all partitions moved at once.
    fn provision(&mut self) {
        let nodes = self.nodes();
        let wanted = self.wanted();
        let leaving = self.topology.members().iter().filter(|member| member.is_leaving).count() as u32;
        let then = if wanted > nodes && self.has_nodes { wanted } else { nodes - leaving };
        if then == nodes {
            self.since = None;
        } else if self.observed.now >= *self.since.get_or_insert(self.observed.now) + self.provision_time {
            self.topology = Topology::uniform(then as u8, 3);
            self.since = None;
        }
    }

    fn wanted(&self) -> u32 {
        self.last[0].status.wanted.count(self.nodes())
    }

    fn message(&self) -> &str {
        &self.last[0].status.says
    }

    #[track_caller]
    fn assert_logged(&self, prefixes: &[&str]) {
        let matches = |((_, message), prefix): (&(Duration, String), &&str)| message.starts_with(prefix);
        assert!(
            self.log.len() == prefixes.len() && self.log.iter().zip(prefixes).all(matches),
            "{:#?}\nnow: {}",
            self.log,
            self.message()
        );
    }
}

#[test]
fn busy_cluster_gets_the_nodes_it_needs() {
    let mut fixture = Fixture::new(4);
    fixture.advance(3 * MINUTE, |_| 312);
    fixture.assert_logged(&[]);
    fixture.advance(TICK, |_| 312);
    fixture
        .assert_logged(&["add 1 node in dc: busiest reactor 78 % for 3 min averaged over 4 nodes, 5 would be at 62 %"]);
    assert_eq!((fixture.nodes(), fixture.wanted()), (4, 5));
    fixture.advance(3 * HOUR, |_| 312);
    assert_eq!((fixture.nodes(), fixture.log.len()), (5, 1), "{:?}", fixture.log);
    // At most 50 % more nodes at once. The rest follow after the cooldown.
    let mut fixture = Fixture::new(4);
    fixture.advance(HOUR, |_| 500);
    fixture.assert_logged(&[
        "add 2 nodes in dc: busiest reactor 125 %",
        "no node is added in dc: cooling down",
        "add 2 nodes in dc",
    ]);
    assert!(fixture.log[2].0 >= fixture.log[0].0 + 6 * MINUTE, "five minutes after a minute: {:?}", fixture.log);
    assert_eq!(fixture.nodes(), 8);
}

#[test]
fn busy_cluster_with_groups_completes_one() {
    // Nodes, their load, disk usage and limit, and the decision.
    for (nodes, load, disk, max_nodes, decision) in [
        (3, 80, 10, 9, "add 3 nodes"),
        (4, 80, 10, 9, "add 2 nodes"),
        (5, 75, 10, 9, "add 1 node"),
        (6, 75, 10, 9, "add 3 nodes"),
        (3, 80, 10, 4, "add 1 node"),
        (3, 20, 80, 9, "add 1 node"),
    ] {
        let mut fixture = Fixture { disk, ..Fixture::new(nodes) };
        fixture.topology = fixture.topology.apply(&TopologyChange::Grouped).expect("it is allowed");
        fixture.rules.max_nodes = max_nodes;
        let seen = NodeObservation { load: busy(load), disk, is_down: false };
        fixture.overrides = (1..=u16::from(nodes)).map(|node| (node, seen)).collect();
        fixture.advance(3 * MINUTE + TICK, |_| 0);
        fixture.assert_logged(&[decision]);
    }
}

#[test]
fn hot_key_adds_no_nodes() {
    let with_hot_rate = |rate: u64| {
        let mut fixture = Fixture::new(4);
        fixture.observed.traffic.extend([
            (NodeNumber(2), ClientTraffic { commands_per_second: rate, hot_key_percent: 90 }),
            (NodeNumber(3), ClientTraffic { commands_per_second: 1000, hot_key_percent: 1 }),
        ]);
        fixture
    };
    let hot = "no node is added in dc: one hot key is the limit";
    let mut fixture = with_hot_rate(9000);
    fixture.advance(HOUR, |_| 240);
    fixture.assert_logged(&[]);
    fixture.advance(HOUR, |_| 312);
    fixture.observed.traffic.clear();
    fixture.advance(2 * MINUTE, |_| 312);
    fixture.assert_logged(&[hot]);
    fixture.advance(2 * MINUTE, |_| 312);
    fixture.assert_logged(&[hot, "add 1 node"]);
    // Neither a key that is hot only on a quiet node, nor one beside full disks, prevents growth.
    for (rate, disk) in [(100, 10), (9000, 80)] {
        let mut fixture = Fixture { disk, ..with_hot_rate(rate) };
        fixture.advance(4 * MINUTE, |_| 312);
        fixture.assert_logged(&["add 1 node"]);
    }
}

#[test]
fn full_disks_trigger_scale_out() {
    let mut fixture = Fixture::new(4);
    fixture.disk = 80;
    fixture.advance(4 * MINUTE, |_| 100);
    fixture.assert_logged(&["add 1 node in dc: fullest disk 80 % for 3 min of 4 nodes, 5 would be at 64 %"]);
    // The load would fit on one node fewer, but the data would not.
    let mut fixture = Fixture::new(5);
    fixture.disk = 50;
    fixture.advance(HOUR, |_| 50);
    fixture.assert_logged(&[]);
}

#[test]
fn idle_cluster_removes_nodes_one_at_a_time() {
    let mut fixture = Fixture::new(5);
    fixture.advance(30 * MINUTE, |_| 100);
    fixture.assert_logged(&[]);
    fixture.advance(TICK, |_| 100);
    fixture.assert_logged(&[
        "remove node-5 from dc: busiest reactor 20 % for 30 min averaged over 5 nodes, 4 would be at 25 %",
    ]);
    fixture.advance(5 * HOUR, |_| 100);
    fixture.assert_logged(&["remove node-5", "remove node-4"]);
    assert!(fixture.log[1].0 >= fixture.log[0].0 + 31 * MINUTE, "{:?}", fixture.log);
    assert_eq!(fixture.nodes(), 3, "each key has three copies");
    // The cooldown is twice as long as the previous change took.
    let mut fixture = Fixture::new(5);
    fixture.provision_time = 20 * MINUTE;
    fixture.advance(3 * HOUR, |_| 100);
    fixture.assert_logged(&["remove node-5", "no node is removed from dc: cooling down", "remove node-4"]);
    assert!(fixture.log[2].0 >= fixture.log[0].0 + HOUR, "{:?}", fixture.log);
    // With one node fewer, the load would be 50 %.
    let mut fixture = Fixture::new(5);
    fixture.advance(HOUR, |_| 200);
    fixture.assert_logged(&[]);
}

#[test]
fn removal_is_retried_if_consensus_fails() {
    let mut fixture = Fixture::new(5);
    fixture.removal_succeeds = false;
    fixture.advance(30 * MINUTE + TICK, |_| 100);
    for _ in 0..3 {
        assert!(fixture.last[0].leaver.is_some(), "{}", fixture.message());
        fixture.advance(TICK, |_| 100);
    }
    fixture.assert_logged(&["remove node-5"]);
}

#[cfg(feature = "slow-tests")]
#[test]
fn oscillating_load_causes_no_flapping() {
    // Up and down every few minutes: neither phase lasts long enough.
    let mut fixture = Fixture::new(4);
    fixture.advance(12 * HOUR, |now| if now.as_secs() / 170 % 2 == 0 { 390 } else { 20 });
    fixture.assert_logged(&[]);
    // Up and down every half hour: the nodes added for the peak stay.
    let mut fixture = Fixture::new(4);
    fixture.advance(12 * HOUR, |now| if now.as_secs() / 1700 % 2 == 0 { 390 } else { 20 });
    fixture.assert_logged(&["add 2 nodes"]);
    // Ramps around each threshold: no change triggers the opposite one.
    for demand in [(270, 290), (190, 210), (240, 330), (140, 149)] {
        DEMAND.set(demand);
        let mut fixture = Fixture::new(4);
        fixture.advance(24 * HOUR, |now| {
            let (low, high) = DEMAND.get();
            low + (high - low) * (now.as_secs() / 600 % 10) as u32 / 10
        });
        let kinds =
            ["add", "remove"].map(|kind| fixture.log.iter().filter(|(_, message)| message.starts_with(kind)).count());
        assert!(kinds[0] == 0 || kinds[1] == 0, "{demand:?}: {:#?}", fixture.log);
        assert!(kinds[0] + kinds[1] <= 1, "{demand:?}: {:#?}", fixture.log);
    }
}

thread_local! {
    static DEMAND: std::cell::Cell<(u32, u32)> = const { std::cell::Cell::new((0, 0)) };
}

fn busy(percent: u16) -> Option<NodeLoad> {
    Some(NodeLoad { processor: percent, ..NodeLoad::default() })
}

#[test]
fn nothing_is_removed_while_a_node_is_down() {
    let mut fixture = Fixture::new(5);
    fixture.overrides = vec![(2, NodeObservation { load: busy(1), disk: 10, is_down: true })];
    fixture.rules.scale_in = ScaleInPolicy::Highest;
    fixture.advance(10 * HOUR, |_| 100);
    fixture.assert_logged(&["no node is removed from dc: node-2 is down"]);
    // Once the node is back, the half hour starts again.
    fixture.overrides.clear();
    fixture.advance(30 * MINUTE, |_| 100);
    assert_eq!((fixture.nodes(), fixture.log.len()), (5, 1));
    fixture.advance(TICK, |_| 100);
    assert!(fixture.message().starts_with("remove node-5"), "{}", fixture.message());
}

#[test]
fn moves_clock_skew_and_missing_reports_block_scaling() {
    let check = |disturb: &dyn Fn(&mut Fixture), why: &str| {
        for (demand, what) in [((|_| 500) as Demand, "added in"), (|_| 50, "removed from")] {
            let mut fixture = Fixture::new(5);
            disturb(&mut fixture);
            fixture.advance(HOUR, demand);
            fixture.assert_logged(&[&format!("no node is {what} dc: {why}")]);
            assert_eq!(fixture.wanted(), 5);
        }
    };
    check(&|fixture| fixture.observed.misplaced = 7, "rebalancing is in progress");
    check(&|fixture| fixture.observed.has_clock_skew = true, "the clocks of the nodes do not agree");
    check(&|fixture| fixture.overrides = vec![(3, NodeObservation::default())], "node-3 has not reported its load");
    let down = NodeObservation { load: None, disk: 0, is_down: true };
    check(
        &|fixture| (fixture.overrides, fixture.rules.scale_in) = (vec![(3, down)], ScaleInPolicy::Highest),
        "node-3 is down",
    );
}

#[test]
fn data_centre_stays_within_its_size_limits() {
    let mut fixture = Fixture::new(4);
    fixture.rules.max_nodes = 5;
    fixture.advance(HOUR, |_| 900);
    fixture.assert_logged(&["add 1 node", "no node is added in dc: autoscale-max is 5"]);
    assert_eq!((fixture.nodes(), fixture.last[0].status.is_notice), (5, true));
    let mut fixture = Fixture::new(5);
    fixture.rules.min_nodes = 4;
    fixture.advance(5 * HOUR, |_| 10);
    assert_eq!(fixture.nodes(), 4);
    // A cluster below the minimum grows without waiting.
    let mut fixture = Fixture::new(1);
    fixture.advance(TICK, |_| 0);
    fixture.assert_logged(&["add 2 nodes in dc: it has 1, and the minimum is 3"]);
    fixture.advance(10 * MINUTE, |_| 0);
    assert_eq!(fixture.nodes(), 3);
}

#[test]
fn cluster_smaller_than_replication_factor_ignores_load() {
    let mut fixture = Fixture::new(2);
    fixture.rules = AutoscaleRules { mode: AutoscaleMode::Advise, max_nodes: 0, ..RULES };
    fixture.advance(HOUR, |_| 200);
    fixture.assert_logged(&[]);
}

#[test]
fn unfulfilled_request_is_withdrawn_and_repeated() {
    let mut fixture = Fixture::new(4);
    fixture.has_nodes = false;
    fixture.advance(4 * MINUTE, |_| 350);
    assert_eq!((fixture.wanted(), fixture.last[0].status.is_notice), (6, false));
    fixture.advance(15 * MINUTE, |_| 350);
    fixture.assert_logged(&["add 2 nodes", "the nodes requested for dc did not join within 15 min"]);
    assert_eq!((fixture.wanted(), fixture.last[0].status.is_notice), (4, true));
    fixture.advance(5 * MINUTE, |_| 350);
    fixture.assert_logged(&["add 2 nodes", "the nodes requested", "add 2 nodes"]);
    assert_eq!((fixture.wanted(), fixture.last[0].status.is_notice), (6, true));
    fixture.has_nodes = true;
    fixture.advance(3 * MINUTE, |_| 350);
    assert_eq!((fixture.nodes(), fixture.last[0].status.is_notice), (6, false));
}

#[test]
fn advise_mode_reports_without_acting() {
    let mut fixture = Fixture::new(5);
    fixture.rules.mode = AutoscaleMode::Advise;
    fixture.advance(HOUR, |_| 450);
    fixture.assert_logged(&["add 2 nodes in dc"]);
    assert!(fixture.log[0].1.ends_with("(advice: autoscale is not on)") && fixture.wanted() == 5);
    fixture.advance(HOUR, |_| 50);
    assert!(fixture.log.len() == 2 && fixture.log[1].1.starts_with("remove node-5") && fixture.nodes() == 5);
    fixture.rules.mode = AutoscaleMode::Off;
    fixture.advance(HOUR, |_| 450);
    assert_eq!((fixture.log.len(), fixture.message(), fixture.wanted()), (2, "autoscale is off", 5));
}

/// Returns the cluster with one more node in this data centre and zone.
fn with_node(topology: &Topology, number: u8, dc: &str, zone: &str) -> Topology {
    let newcomer = Topology::uniform(number, 3).members().last().expect("there are some").to_candidate();
    let newcomer = Candidate { dc: dc.to_owned(), zone: zone.to_owned(), ..newcomer };
    topology.apply(&TopologyChange::Present(newcomer)).expect("it may come")
}

#[test]
fn newly_joined_node_replaces_a_lost_one() {
    let lost = |victim| {
        let mut fixture = Fixture::new(4);
        fixture.rules.scale_in = victim;
        fixture.overrides = vec![(2, NodeObservation { load: None, disk: 0, is_down: true })];
        fixture.advance(10 * MINUTE, |_| 200);
        // The orchestrator has started another node by itself.
        fixture.topology = with_node(&fixture.topology, 5, "dc", "zone-2");
        fixture
    };
    let mut fixture = lost(ScaleInPolicy::Last);
    fixture.advance(5 * MINUTE, |_| 200);
    fixture.assert_logged(&[]);
    assert_eq!((fixture.nodes(), fixture.wanted()), (5, 4), "one of them stands for two");
    fixture.advance(TICK, |_| 200);
    fixture.assert_logged(&["node-2 has been down for 15 min: node-5, which joined since, replaces it"]);
    assert!(fixture.topology.members()[1].is_leaving);
    fixture.observed.now += TICK;
    let next = fixture.autoscaler.decide(&fixture.topology, &fixture.observed, &fixture.rules);
    assert_eq!(next[0].status.wanted.count(5), 4);
    assert_eq!(next[0].status.wanted.count(4), 4, "once it is gone");
    // Where names are reused, the lost node comes back under its own name.
    let mut fixture = lost(ScaleInPolicy::Highest);
    fixture.advance(HOUR, |_| 200);
    assert!(fixture.log.is_empty() && fixture.wanted() == 5, "{:?}", fixture.log);
    // No replacement has joined, or two nodes are down.
    let down = NodeObservation { load: None, disk: 0, is_down: true };
    let missing = "node-2 has been down for 15 min: restart it, or start another node in its zone zone-2";
    for (zone, is_late) in [("zone-3", true), ("zone-2", false)] {
        let mut fixture = Fixture::new(4);
        fixture.overrides = vec![(2, down)];
        fixture.advance(if is_late { MINUTE } else { Duration::ZERO }, |_| 200);
        fixture.topology = with_node(&fixture.topology, 5, "dc", zone);
        fixture.advance(20 * MINUTE, |_| 200);
        fixture.assert_logged(&[missing]);
    }
    let mut fixture = Fixture::new(5);
    fixture.overrides = vec![(2, down), (3, down)];
    fixture.topology = with_node(&fixture.topology, 6, "dc", "zone-2");
    fixture.advance(20 * MINUTE, |_| 200);
    fixture.assert_logged(&[]);
}

#[test]
fn largest_zone_shrinks_and_only_one_node_leaves() {
    let three = Topology::uniform(3, 3);
    let more = [(4, "zone-1"), (5, "zone-1"), (6, "zone-2")];
    let topology = more.iter().fold(three, |topology, (number, zone)| with_node(&topology, *number, "dc", zone));
    let leaver = |topology: &Topology, victim| {
        let mut fixture = Fixture::new(3);
        (fixture.topology, fixture.rules.scale_in) = (topology.apply(&TopologyChange::Placed).expect("it may"), victim);
        fixture.topology = finish_moves(&fixture.topology);
        fixture.advance(30 * MINUTE + TICK, |_| 10);
        let leaving = fixture.topology.members().iter().filter(|member| member.is_leaving);
        leaving.map(|member| member.name.clone()).collect::<Vec<_>>()
    };
    assert_eq!(leaver(&topology, ScaleInPolicy::Last), ["node-5"]);
    assert_eq!(leaver(&topology, ScaleInPolicy::Highest), ["node-6"]);
    let both = (7..=10).fold(topology, |topology, number| with_node(&topology, number, "far", "zone"));
    assert_eq!(leaver(&both, ScaleInPolicy::Last).len(), 1);
}

/// Returns the topology with all moves completed.
fn finish_moves(topology: &Topology) -> Topology {
    let moving = (0..)
        .map(annulus_base::types::PartitionId)
        .zip(topology.partitions())
        .filter(|(_, partition)| partition.is_moving());
    let moves = moving
        .map(|(partition, placement)| annulus_model::ring::MoveId { partition, started: placement.changed })
        .collect();
    topology.apply(&TopologyChange::Moved(moves)).expect("it may")
}
