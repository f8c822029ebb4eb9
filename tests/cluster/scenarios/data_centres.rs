//! Tests of data centres that are isolated, lost, added and removed while clients continue.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::scenarios::random_registers::env_number;
use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;

const SECOND: Duration = Duration::from_secs(1);
/// How long a data centre may take to receive everything that it missed.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);

const TWO_DATA_CENTRES: [&str; 6] = ["east", "east", "east", "west", "west", "west"];

/// Founds a cluster in these data centres. Set `ANNULUS_CLUSTER_SEED=7` to vary the seed.
fn found(data_centres: &[&'static str], seed: u64, overrides: Overrides) -> Cluster {
    Cluster::in_data_centres(data_centres, seed + 1000 * env_number("ANNULUS_CLUSTER_SEED", 0), overrides)
}

/// Waits until each node's own replica has `value` under each of `keys`.
fn wait_until_all_hold(cluster: &mut Cluster, keys: &[String], value: &str) {
    let (end, nodes) = (cluster.world.elapsed() + CATCH_UP_TIMEOUT, cluster.nodes());
    for node in nodes {
        for key in keys {
            while cluster.local_get(node, key).as_deref() != Some(value) {
                assert!(
                    cluster.world.elapsed() < end,
                    "{key} at {}:\n{}",
                    node_name(node),
                    cluster.world.events.text()
                );
                cluster.world.advance(SECOND);
            }
        }
    }
}

/// More is written than the hints can store; anti-entropy repairs the rest.
#[test]
fn split_data_centres_serve_locally_and_converge() {
    let mut cluster = found(&TWO_DATA_CENTRES, 980, &[("hints-max-bytes", "1MB")]);
    cluster.world.advance(5 * SECOND);
    cluster.expect_ok(0, "SET before v");
    cluster.isolate_data_centre("west");
    cluster.world.advance(8 * SECOND);
    let value = "x".repeat(20_000);
    let keys: Vec<String> = (0..60).map(|key| format!("k{key}")).collect();
    for (index, key) in keys.iter().enumerate() {
        let (by, next) =
            if index % 2 == 0 { (index % 3, (index + 1) % 3) } else { (3 + index % 3, 3 + (index + 1) % 3) };
        assert_eq!(cluster.ask_at(by, "LOCAL_QUORUM", &format!("SET {key} {value}")), "+OK\r\n");
        let read = cluster.ask_at(next, "LOCAL_QUORUM", &format!("GET {key}"));
        assert!(read.starts_with("$20000\r\n"), "{key}: {read:.100}");
    }
    assert!(cluster.ask(0, "GET before").starts_with("-UNAVAILABLE read needs 4 of 6 replicas"));
    for node in 0..6 {
        let refused = cluster.ask_at(node, "LOCAL_QUORUM", "MULTI\nSET a 1\nSET b 1\nEXEC\nEXISTS a b");
        assert!(refused.contains("-UNAVAILABLE ") && refused.ends_with(":0\r\n"), "it cannot be atomic: {refused}");
    }
    cluster.inject(Fault::Heal);
    cluster.wait_for_all();
    wait_until_all_hold(&mut cluster, &keys, &value);
}

/// The leader, which may be in the other data centre, replies only once the result is readable in the client's.
#[test]
fn increment_is_visible_at_once_in_its_data_centre() {
    let mut cluster = found(&TWO_DATA_CENTRES, 984, &[]);
    for (east, west) in (0..3).flat_map(|east| (3..6).map(move |west| (east, west))) {
        cluster.inject(Fault::Delay(east, west, 25));
    }
    cluster.world.advance(5 * SECOND);
    for count in 1..=24 {
        let (by, next) = (count % 6, count % 6 / 3 * 3 + (count + 1) % 3);
        assert_eq!(cluster.ask_at(by, "LOCAL_QUORUM", "INCR counter"), format!(":{count}\r\n"));
        let found = cluster.ask_at(next, "LOCAL_QUORUM", "GET counter");
        assert_eq!(
            found.lines().last(),
            Some(&*count.to_string()),
            "by way of {} after {}",
            node_name(next),
            node_name(by)
        );
    }
}

/// The value of a field of `INFO cluster`.
fn cluster_field(cluster: &mut Cluster, node: usize, name: &str) -> u64 {
    let reply = cluster.ask(node, "INFO cluster");
    let value = reply.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok());
    value.unwrap_or_else(|| panic!("no {name} in {reply}"))
}

#[test]
fn remote_data_centre_gets_one_copy_and_one_hint() {
    let mut cluster = found(&TWO_DATA_CENTRES, 983, &[]);
    cluster.world.advance(5 * SECOND);
    let write = "CONSISTENCY RECEIPTS ON\nSET k v\nCONSISTENCY LAST";
    for by in 0..6 {
        let reply = cluster.ask(by, write);
        assert_eq!((reply.matches("relayed").count(), reply.matches("stored").count() >= 3), (2, true), "{reply}");
    }
    wait_until_all_hold(&mut cluster, &["k".to_owned()], "v");
    // At a level that needs more acknowledgements from there, all replicas are written directly.
    let reply = cluster.ask(0, &format!("CONSISTENCY WRITE ALL\n{write}"));
    assert_eq!(reply.matches("stored").count(), 6, "{reply}");
    cluster.isolate_data_centre("west");
    cluster.world.advance(8 * SECOND);
    let keys: Vec<String> = (0..30).map(|key| format!("k{key}")).collect();
    let kept = cluster_field(&mut cluster, 0, "hints_kept");
    keys.iter().for_each(|key| assert_eq!(cluster.ask_at(0, "LOCAL_QUORUM", &format!("SET {key} v")), "+OK\r\n"));
    cluster.world.advance(3 * SECOND);
    assert_eq!(cluster_field(&mut cluster, 0, "hints_kept") - kept, 30);
    cluster.inject(Fault::Heal);
    // Whichever of them is back relays the hints to the others.
    let first = cluster.nodes_in("west")[0];
    cluster.inject(Fault::Die(first, CrashKind::Kill));
    cluster.world.advance(15 * SECOND);
    let others: Vec<usize> = cluster.nodes().into_iter().filter(|node| *node != first).collect();
    for (node, key) in others.iter().flat_map(|node| keys.iter().map(move |key| (*node, key))) {
        assert_eq!(cluster.local_get(node, key).as_deref(), Some("v"), "{key} at {}", node_name(node));
    }
    cluster.inject(Fault::Start(first));
    cluster.wait_for_all();
    wait_until_all_hold(&mut cluster, &keys, "v");
}

/// Clients that write, delete and read their own keys at one level, and must get no errors.
struct Clients {
    cluster: Cluster,
    level: &'static str,
    /// The nodes that they use.
    targets: Vec<usize>,
    expected: BTreeMap<String, Option<usize>>,
    step: usize,
}

impl Clients {
    fn new(cluster: Cluster, level: &'static str) -> Clients {
        let asked = cluster.nodes();
        Clients { cluster, level, targets: asked, expected: BTreeMap::new(), step: 0 }
    }

    /// Writes once through each node, and reads the key through another node in its data centre.
    fn work(&mut self) {
        self.step += 1;
        for node in self.targets.clone() {
            let (key, value) = (
                format!("{}:{}", node_name(node), self.step % 12),
                (!self.step.is_multiple_of(5)).then_some(self.step),
            );
            let command = value.map_or_else(|| format!("DEL {key}"), |value| format!("SET {key} {value}"));
            let reply = self.cluster.ask_at(node, self.level, &command);
            assert!(!reply.starts_with('-'), "{command} by way of {}: {reply}", node_name(node));
            self.expected.insert(key.clone(), value);
            let near = self.cluster.local_peers(node).into_iter().find(|near| self.targets.contains(near));
            self.check(&key, near.unwrap_or(node));
        }
    }

    fn check(&mut self, key: &str, by: usize) {
        let found = self.cluster.ask_at(by, self.level, &format!("GET {key}"));
        let expected = self.expected[key].map_or_else(|| "$-1\r\n".to_owned(), |value| bulk(&value.to_string()));
        assert_eq!(found, expected, "{key} by way of {}:\n{}", node_name(by), self.cluster.world.events.text());
    }

    /// Reads every key ever written, spread over all nodes.
    fn check_all(&mut self) {
        let keys: Vec<String> = self.expected.keys().cloned().collect();
        for (index, key) in keys.iter().enumerate() {
            self.check(key, self.targets[index % self.targets.len()]);
        }
    }

    /// Runs the workload until `is_over`.
    fn work_until(&mut self, is_over: impl Fn(&mut Cluster) -> bool) {
        let end = self.cluster.world.elapsed() + CATCH_UP_TIMEOUT;
        while !is_over(&mut self.cluster) {
            assert!(self.cluster.world.elapsed() < end, "it takes too long:\n{}", self.cluster.world.events.text());
            self.work();
            self.cluster.world.advance(SECOND / 2);
        }
    }
}

fn bulk(value: &str) -> String {
    format!("${}\r\n{value}\r\n", value.len())
}

/// A numeric field of `RING`.
fn ring_field(cluster: &mut Cluster, by: usize, name: &str) -> Option<u64> {
    let answer = cluster.try_ask(by, "RING")?;
    answer.lines().skip_while(|line| *line != name).nth(1)?.strip_prefix(':')?.parse().ok()
}

#[test]
fn data_centre_outage_causes_no_errors_or_loss() {
    let data_centres = ["east", "east", "north", "north", "west", "west"];
    let mut clients = Clients::new(found(&data_centres, 981, &[("replicas", "2")]), "QUORUM");
    clients.work_until(|cluster| cluster.world.elapsed() > 6 * SECOND);
    let lost = clients.cluster.nodes_in("north");
    lost.iter().for_each(|node| clients.cluster.inject(Fault::Die(*node, CrashKind::Power)));
    clients.targets.retain(|node| !lost.contains(node));
    // Some commands time out until the failure is detected.
    clients.cluster.world.advance(8 * SECOND);
    let back_at = clients.cluster.world.elapsed() + 10 * SECOND;
    clients.work_until(|cluster| cluster.world.elapsed() > back_at);
    lost.iter().for_each(|node| clients.cluster.inject(Fault::Start(*node)));
    clients.cluster.wait_for_all();
    clients.targets.extend(&lost);
    clients.work();
    // Each node has all keys in its own replica.
    clients.level = "ONE";
    clients.cluster.world.advance(CATCH_UP_TIMEOUT / 2);
    clients.check_all();
}

/// Runs under load, without client errors; each client sees the writes of others in its data centre.
#[test]
fn cluster_migrates_between_data_centres() {
    let mut clients = Clients::new(found(&["east"; 3], 982, &[]), "LOCAL_QUORUM");
    clients.work_until(|cluster| cluster.world.elapsed() > 3 * SECOND);
    let new = [0, 1, 2].map(|by| clients.cluster.join_in(by, "west"));
    for node in new {
        clients.work_until(|cluster| cluster.try_ask(node, "PING").is_some_and(|answer| answer.contains("PONG")));
        clients.targets.push(node);
    }
    clients.work_until(|cluster| ring_field(cluster, 0, "moving-arcs").is_some_and(|partitions| partitions > 0));
    clients.work_until(|cluster| ring_field(cluster, 0, "moving-arcs") == Some(0));
    clients.check_all();
    let refused = clients.cluster.ask(0, "RING REMOVE DC north");
    assert!(refused.starts_with("-ERR no data centre is called north; there are east, west"), "{refused}");
    let plan = clients.cluster.ask(0, "RING PLAN REMOVE DC east");
    assert!(plan.contains("of all keys"), "{plan}");
    clients.cluster.expect_ok(4, "RING REMOVE DC east");
    clients.work_until(|cluster| ring_field(cluster, 3, "moving-arcs").is_some_and(|partitions| partitions > 0));
    clients.targets.retain(|node| *node > 2);
    clients.work_until(|cluster| ring_field(cluster, 3, "nodes") == Some(3));
    for node in 0..3 {
        clients.cluster.wait_until_ended(node, 30 * SECOND);
        let log = clients.cluster.world.events.text();
        assert_eq!(clients.cluster.world.events.count(node_name(node), "ended: Left"), 1, "{log}");
    }
    clients.check_all();
}

/// The `remedy` field that RING shows for the loss of a data centre.
fn remedy(cluster: &mut Cluster, dc: &str) -> String {
    let ring = cluster.ask(0, "RING");
    let loss = ring.lines().skip_while(|line| *line != "data-centre-loss").skip_while(|line| *line != dc);
    loss.skip_while(|line| *line != "remedy").nth(2).unwrap_or_else(|| panic!("{ring}")).to_owned()
}

/// Kills the nodes of a data centre, and returns a survivor and its reply to the removal.
fn lose_and_remove(cluster: &mut Cluster, dc: &str) -> (usize, String) {
    cluster.world.advance(5 * SECOND);
    let lost = cluster.nodes_in(dc);
    lost.iter().for_each(|node| cluster.inject(Fault::Die(*node, CrashKind::Power)));
    cluster.world.advance(15 * SECOND);
    let survivor = cluster.nodes().into_iter().find(|node| !lost.contains(node)).unwrap();
    (survivor, cluster.ask(survivor, &format!("RING REMOVE DC {dc}")))
}

/// Five voters in two data centres: one of them has three, and which one depends on the random ids of the nodes.
#[test]
fn ring_predicts_whether_a_lost_data_centre_can_be_removed() {
    let mut removed = 0;
    for dc in ["east", "west"] {
        let mut cluster = found(&TWO_DATA_CENTRES, 985, &[]);
        cluster.expect_ok(0, "SET k v");
        let remedy = remedy(&mut cluster, dc);
        let (survivor, reply) = lose_and_remove(&mut cluster, dc);
        if remedy == "annulus recover" {
            assert!(reply.starts_with("-UNAVAILABLE") && reply.contains("`annulus recover --data"), "{reply}");
            continue;
        }
        assert_eq!((remedy, reply.as_str()), (format!("RING REMOVE DC {dc}"), "+OK\r\n"));
        let end = cluster.world.elapsed() + CATCH_UP_TIMEOUT;
        while ring_field(&mut cluster, survivor, "nodes") != Some(3) {
            assert!(cluster.world.elapsed() < end, "{}", cluster.ask(survivor, "RING"));
            cluster.world.advance(SECOND);
        }
        assert_eq!(cluster.get(survivor, "k").as_deref(), Some("v"));
        removed += 1;
    }
    assert_eq!(removed, 1);
}

/// East has two of five voters, but three of five replicas.
#[test]
fn removal_without_enough_replicas_gives_advice() {
    let mut cluster = found(&["east", "east", "east", "north", "west", "south"], 986, &[]);
    cluster.world.advance(5 * SECOND);
    cluster.expect_ok(0, "RING WEIGHT six 0 FORCE");
    cluster.world.advance(20 * SECOND);
    assert_eq!(remedy(&mut cluster, "east"), "annulus recover");
    let (survivor, reply) = lose_and_remove(&mut cluster, "east");
    assert_eq!(reply, "+OK\r\n");
    cluster.world.advance(10 * SECOND);
    let ring = cluster.ask(survivor, "RING");
    assert!(ring.contains("partitions cannot move because most of their replicas are down"), "{ring}");
}
