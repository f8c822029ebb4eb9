//! Data centres: cut off and back, lost and back, added and removed, while clients go on.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::cluster::{Chosen, Cluster};
use crate::faults::{Fault, name};
use crate::machine::Death;
use crate::registers::wanted;

const SECOND: Duration = Duration::from_secs(1);
/// How long a data centre may take to get all that it missed.
const WHOLE: Duration = Duration::from_secs(120);

const TWO: [&str; 6] = ["east", "east", "east", "west", "west", "west"];

/// A cluster in these data centres. Another seed than the usual one: `ANNULUS_CLUSTER_SEED=7`.
fn found(sites: &[&'static str], seed: u64, chosen: Chosen) -> Cluster {
    Cluster::in_sites(sites, seed + 1000 * wanted("ANNULUS_CLUSTER_SEED", 0), chosen)
}

/// Waits until each node holds `value` under each of `keys`, by its own copy.
fn wait_until_all_hold(cluster: &mut Cluster, keys: &[String], value: &str) {
    let (end, nodes) = (cluster.world.elapsed() + WHOLE, cluster.nodes());
    for node in nodes {
        for key in keys {
            while cluster.held(node, key).as_deref() != Some(value) {
                assert!(cluster.world.elapsed() < end, "{key} at {}:\n{}", name(node), cluster.world.events.text());
                cluster.world.pass(SECOND);
            }
        }
    }
}

/// More is written than hints are kept for: the rest is compared.
#[test]
fn two_sites_that_lose_each_other_go_on_at_local_levels_and_lack_nothing_afterwards() {
    let mut cluster = found(&TWO, 980, &[("hints-max-bytes", "1MB")]);
    cluster.world.pass(5 * SECOND);
    cluster.tell(0, "SET before v");
    cluster.isolate_site("west");
    cluster.world.pass(8 * SECOND);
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
    cluster.strike(Fault::Heal);
    cluster.wait_for_all();
    wait_until_all_hold(&mut cluster, &keys, &value);
}

/// Whoever computes from the old value, and it may be a node of the other data centre, answers once it is found here.
#[test]
fn a_counter_is_found_at_once_in_the_data_centre_that_has_counted() {
    let mut cluster = found(&TWO, 984, &[]);
    for (east, west) in (0..3).flat_map(|east| (3..6).map(move |west| (east, west))) {
        cluster.strike(Fault::Delay(east, west, 25));
    }
    cluster.world.pass(5 * SECOND);
    for count in 1..=24 {
        let (by, next) = (count % 6, count % 6 / 3 * 3 + (count + 1) % 3);
        assert_eq!(cluster.ask_at(by, "LOCAL_QUORUM", "INCR counter"), format!(":{count}\r\n"));
        let found = cluster.ask_at(next, "LOCAL_QUORUM", "GET counter");
        assert_eq!(found.lines().last(), Some(&*count.to_string()), "by way of {} after {}", name(next), name(by));
    }
}

/// The value of a line of `INFO cluster`.
fn fact(cluster: &mut Cluster, node: usize, name: &str) -> u64 {
    let told = cluster.ask(node, "INFO cluster");
    let value = told.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok());
    value.unwrap_or_else(|| panic!("no {name} in {told}"))
}

#[test]
fn a_far_site_gets_one_copy_of_a_write_and_one_is_kept_for_it() {
    let mut cluster = found(&TWO, 983, &[]);
    cluster.world.pass(5 * SECOND);
    let write = "CONSISTENCY RECEIPTS ON\nSET k v\nCONSISTENCY LAST";
    for by in 0..6 {
        let told = cluster.ask(by, write);
        assert_eq!((told.matches("relayed").count(), told.matches("stored").count() >= 3), (2, true), "{told}");
    }
    wait_until_all_hold(&mut cluster, &["k".to_owned()], "v");
    // To a level that wants more answers from there all of them give one.
    let told = cluster.ask(0, &format!("CONSISTENCY WRITE ALL\n{write}"));
    assert_eq!(told.matches("stored").count(), 6, "{told}");
    cluster.isolate_site("west");
    cluster.world.pass(8 * SECOND);
    let keys: Vec<String> = (0..30).map(|key| format!("k{key}")).collect();
    let kept = fact(&mut cluster, 0, "hints_kept");
    keys.iter().for_each(|key| assert_eq!(cluster.ask_at(0, "LOCAL_QUORUM", &format!("SET {key} v")), "+OK\r\n"));
    cluster.world.pass(3 * SECOND);
    assert_eq!(fact(&mut cluster, 0, "hints_kept") - kept, 30);
    cluster.strike(Fault::Heal);
    // Whichever of them is back takes it for the others.
    let first = cluster.nodes_in("west")[0];
    cluster.strike(Fault::Die(first, Death::Kill));
    cluster.world.pass(15 * SECOND);
    let others: Vec<usize> = cluster.nodes().into_iter().filter(|node| *node != first).collect();
    for (node, key) in others.iter().flat_map(|node| keys.iter().map(move |key| (*node, key))) {
        assert_eq!(cluster.held(node, key).as_deref(), Some("v"), "{key} at {}", name(node));
    }
    cluster.strike(Fault::Start(first));
    cluster.wait_for_all();
    wait_until_all_hold(&mut cluster, &keys, "v");
}

/// Clients of some nodes, who write, delete and read at one level, each with keys of its own, and are told no error.
struct Clients {
    cluster: Cluster,
    level: &'static str,
    /// The nodes that they ask.
    asked: Vec<usize>,
    expected: BTreeMap<String, Option<usize>>,
    step: usize,
}

impl Clients {
    fn of(cluster: Cluster, level: &'static str) -> Clients {
        let asked = cluster.nodes();
        Clients { cluster, level, asked, expected: BTreeMap::new(), step: 0 }
    }

    /// One write by way of each node, which others of its data centre show.
    fn work(&mut self) {
        self.step += 1;
        for node in self.asked.clone() {
            let (key, value) =
                (format!("{}:{}", name(node), self.step % 12), (!self.step.is_multiple_of(5)).then_some(self.step));
            let command = value.map_or_else(|| format!("DEL {key}"), |value| format!("SET {key} {value}"));
            let told = self.cluster.ask_at(node, self.level, &command);
            assert!(!told.starts_with('-'), "{command} by way of {}: {told}", name(node));
            self.expected.insert(key.clone(), value);
            let near = self.cluster.nodes_beside(node).into_iter().find(|near| self.asked.contains(near));
            self.check(&key, near.unwrap_or(node));
        }
    }

    fn check(&mut self, key: &str, by: usize) {
        let found = self.cluster.ask_at(by, self.level, &format!("GET {key}"));
        let expected = self.expected[key].map_or_else(|| "$-1\r\n".to_owned(), |value| bulk(&value.to_string()));
        assert_eq!(found, expected, "{key} by way of {}:\n{}", name(by), self.cluster.world.events.text());
    }

    /// Reads all that was ever written, by way of all of them.
    fn check_all(&mut self) {
        let keys: Vec<String> = self.expected.keys().cloned().collect();
        for (index, key) in keys.iter().enumerate() {
            self.check(key, self.asked[index % self.asked.len()]);
        }
    }

    /// Works until `is_over`.
    fn work_until(&mut self, is_over: impl Fn(&mut Cluster) -> bool) {
        let end = self.cluster.world.elapsed() + WHOLE;
        while !is_over(&mut self.cluster) {
            assert!(self.cluster.world.elapsed() < end, "it takes too long:\n{}", self.cluster.world.events.text());
            self.work();
            self.cluster.world.pass(SECOND / 2);
        }
    }
}

fn bulk(value: &str) -> String {
    format!("${}\r\n{value}\r\n", value.len())
}

/// A number that `RING` tells.
fn told(cluster: &mut Cluster, by: usize, name: &str) -> Option<u64> {
    let answer = cluster.try_ask(by, "RING")?;
    answer.lines().skip_while(|line| *line != name).nth(1)?.strip_prefix(':')?.parse().ok()
}

#[test]
fn a_site_that_loses_power_is_missed_by_nobody_and_whole_when_it_is_back() {
    let sites = ["east", "east", "north", "north", "west", "west"];
    let mut clients = Clients::of(found(&sites, 981, &[("replicas", "2")]), "QUORUM");
    clients.work_until(|cluster| cluster.world.elapsed() > 6 * SECOND);
    let lost = clients.cluster.nodes_in("north");
    lost.iter().for_each(|node| clients.cluster.strike(Fault::Die(*node, Death::Power)));
    clients.asked.retain(|node| !lost.contains(node));
    // Until it is noticed some wait too long.
    clients.cluster.world.pass(8 * SECOND);
    let back_at = clients.cluster.world.elapsed() + 10 * SECOND;
    clients.work_until(|cluster| cluster.world.elapsed() > back_at);
    lost.iter().for_each(|node| clients.cluster.strike(Fault::Start(*node)));
    clients.cluster.wait_for_all();
    clients.asked.extend(&lost);
    clients.work();
    // Each holds all of it by itself.
    clients.level = "ONE";
    clients.cluster.world.pass(WHOLE / 2);
    clients.check_all();
}

/// All of it under load, with no error for any client, and each finds what others of its data centre have written.
#[test]
fn a_cluster_moves_from_one_site_to_another() {
    let mut clients = Clients::of(found(&["east"; 3], 982, &[]), "LOCAL_QUORUM");
    clients.work_until(|cluster| cluster.world.elapsed() > 3 * SECOND);
    let new = [0, 1, 2].map(|by| clients.cluster.join_in(by, "west"));
    for node in new {
        clients.work_until(|cluster| cluster.try_ask(node, "PING").is_some_and(|answer| answer.contains("PONG")));
        clients.asked.push(node);
    }
    clients.work_until(|cluster| told(cluster, 0, "moving-arcs").is_some_and(|arcs| arcs > 0));
    clients.work_until(|cluster| told(cluster, 0, "moving-arcs") == Some(0));
    clients.check_all();
    let refused = clients.cluster.ask(0, "RING REMOVE DC north");
    assert!(refused.starts_with("-ERR no data centre is called north; there are east, west"), "{refused}");
    let plan = clients.cluster.ask(0, "RING PLAN REMOVE DC east");
    assert!(plan.contains("of all keys"), "{plan}");
    clients.cluster.tell(4, "RING REMOVE DC east");
    clients.work_until(|cluster| told(cluster, 3, "moving-arcs").is_some_and(|arcs| arcs > 0));
    clients.asked.retain(|node| *node > 2);
    clients.work_until(|cluster| told(cluster, 3, "nodes") == Some(3));
    for node in 0..3 {
        clients.cluster.wait_until_ended(node, 30 * SECOND);
        let story = clients.cluster.world.events.text();
        assert_eq!(clients.cluster.world.events.count(name(node), "ended: Left"), 1, "{story}");
    }
    clients.check_all();
}

/// The field `remedy` that RING shows for the loss of `site`.
fn remedy(cluster: &mut Cluster, site: &str) -> String {
    let ring = cluster.ask(0, "RING");
    let loss = ring.lines().skip_while(|line| *line != "data-centre-loss").skip_while(|line| *line != site);
    loss.skip_while(|line| *line != "remedy").nth(2).unwrap_or_else(|| panic!("{ring}")).to_owned()
}

/// Kills the nodes of `site`, and returns a survivor and its reply to the removal.
fn lose_and_remove(cluster: &mut Cluster, site: &str) -> (usize, String) {
    cluster.world.pass(5 * SECOND);
    let lost = cluster.nodes_in(site);
    lost.iter().for_each(|node| cluster.strike(Fault::Die(*node, Death::Power)));
    cluster.world.pass(15 * SECOND);
    let survivor = cluster.nodes().into_iter().find(|node| !lost.contains(node)).unwrap();
    (survivor, cluster.ask(survivor, &format!("RING REMOVE DC {site}")))
}

/// Five voters in two data centres: one of them has three, and which one depends on the random ids of the nodes.
#[test]
fn ring_predicts_whether_a_lost_data_centre_can_be_removed() {
    let mut removed = 0;
    for site in ["east", "west"] {
        let mut cluster = found(&TWO, 985, &[]);
        cluster.tell(0, "SET k v");
        let remedy = remedy(&mut cluster, site);
        let (survivor, reply) = lose_and_remove(&mut cluster, site);
        if remedy == "annulus recover" {
            assert!(reply.starts_with("-UNAVAILABLE") && reply.contains("`annulus recover --data"), "{reply}");
            continue;
        }
        assert_eq!((remedy, reply.as_str()), (format!("RING REMOVE DC {site}"), "+OK\r\n"));
        let end = cluster.world.elapsed() + WHOLE;
        while told(&mut cluster, survivor, "nodes") != Some(3) {
            assert!(cluster.world.elapsed() < end, "{}", cluster.ask(survivor, "RING"));
            cluster.world.pass(SECOND);
        }
        assert_eq!(cluster.get(survivor, "k").as_deref(), Some("v"));
        removed += 1;
    }
    assert_eq!(removed, 1);
}

/// East has two of five voters, but three of five replicas.
#[test]
fn a_removal_that_lacks_replicas_says_what_to_do() {
    let mut cluster = found(&["east", "east", "east", "north", "west", "south"], 986, &[]);
    cluster.world.pass(5 * SECOND);
    cluster.tell(0, "RING WEIGHT six 0 FORCE");
    cluster.world.pass(20 * SECOND);
    assert_eq!(remedy(&mut cluster, "east"), "annulus recover");
    let (survivor, reply) = lose_and_remove(&mut cluster, "east");
    assert_eq!(reply, "+OK\r\n");
    cluster.world.pass(10 * SECOND);
    let ring = cluster.ask(survivor, "RING");
    assert!(ring.contains("arcs cannot move because most of their replicas are down"), "{ring}");
}
