//! Tests that partitions move between nodes while clients read and write, without data loss or errors.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::sim::cluster::Cluster;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;

const SECOND: Duration = Duration::from_secs(1);
/// How long a rebalance may take.
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(120);
const KEYS: usize = 300;
const COUNTERS: usize = 10;

/// A cluster under client load, with the expected value of each key.
pub(crate) struct Workload {
    pub(crate) cluster: Cluster,
    expected: BTreeMap<usize, Option<usize>>,
    /// The nodes that the clients use.
    pub(crate) targets: Vec<usize>,
    step: usize,
}

impl Workload {
    fn with_nodes(nodes: usize, seed: u64) -> Workload {
        Workload::on_cluster(Cluster::with_nodes(nodes, seed, &[("purge-interval", "10s")]))
    }

    /// Wraps a running cluster and writes every key once.
    pub(crate) fn on_cluster(cluster: Cluster) -> Workload {
        let asked = cluster.nodes();
        let nodes = asked.len();
        let mut workload = Workload { cluster, expected: BTreeMap::new(), targets: asked, step: 0 };
        for first in (0..KEYS).step_by(50) {
            let sets: Vec<String> = (first..first + 50).map(|key| format!("SET k{key} 0")).collect();
            let answer = workload.cluster.ask(first / 50 % nodes, &sets.join("\n"));
            assert_eq!(answer, "+OK\r\n".repeat(50));
            workload.expected.extend((first..first + 50).map(|key| (key, Some(0))));
        }
        workload
    }

    /// Runs an increment and some multi-key commands through one of the nodes.
    fn increment(&mut self) {
        let (step, by) = (self.step, self.targets[self.step * 5 % self.targets.len()]);
        let (counter, count) = (step % COUNTERS, step / COUNTERS + 1);
        let commands = format!(
            "INCR counter{counter}\nHSET hash{counter} f{count} v\nMSET a{counter} {step} b{counter} {step}\nEXISTS a{counter} b{counter}"
        );
        let answer = self.cluster.ask(by, &commands);
        assert_eq!(answer, format!(":{count}\r\n:1\r\n+OK\r\n:2\r\n"), "{commands}\n{}", self.event_log());
    }

    /// Checks the number of keys that KEYS returns through one of the nodes.
    fn check_keys(&mut self) {
        let by = self.targets[self.step % self.targets.len()];
        let counted = 4 * COUNTERS.min(self.step);
        let keys = self.expected.values().flatten().count() + counted;
        let answer = self.cluster.ask(by, "KEYS *");
        assert!(answer.starts_with(&format!("*{keys}\r\n")), "{keys} keys: {}\n{}", &answer[..10], self.event_log());
    }

    /// Writes or deletes a key through one node, and reads it and another key through others.
    fn work(&mut self) {
        self.increment();
        self.step += 1;
        let (step, nodes) = (self.step, self.targets.clone());
        let (key, by) = (step * 7 % KEYS, nodes[step % nodes.len()]);
        let (command, value) = match step % 5 {
            0 => (format!("DEL k{key}"), None),
            _ => (format!("SET k{key} {step}"), Some(step)),
        };
        let answer = self.cluster.ask(by, &command);
        assert!(!answer.starts_with('-'), "{command}: {answer}\n{}", self.event_log());
        self.expected.insert(key, value);
        for (key, by) in [(key, step + 1), (step * 13 % KEYS, step / 2)] {
            self.check(key, nodes[by % nodes.len()]);
        }
    }

    fn check(&mut self, key: usize, by: usize) {
        let expected = self.expected[&key].map(|value| value.to_string());
        let found = self.cluster.get(by, &format!("k{key}"));
        assert_eq!(found, expected, "k{key} by way of {by}:\n{}", self.event_log());
    }

    pub(crate) fn check_all(&mut self) {
        let nodes = self.targets.clone();
        for key in 0..KEYS {
            self.check(key, nodes[key % nodes.len()]);
        }
    }

    /// The event log without the clients' requests.
    pub(crate) fn event_log(&self) -> String {
        let text = self.cluster.world.events.text();
        text.lines().filter(|line| !line.contains(" client: ")).collect::<Vec<_>>().join("\n")
    }

    /// Sends client requests to `node` too, once it serves.
    pub(crate) fn add_target(&mut self, node: usize) {
        self.work_until(|workload| {
            workload.cluster.try_ask(node, "PING").is_some_and(|answer| answer.contains("PONG"))
        });
        self.targets.push(node);
    }

    /// A numeric field of `RING`.
    pub(crate) fn ring_field(&mut self, by: usize, name: &str) -> usize {
        let answer = self.cluster.ask(by, "RING");
        let mut lines = answer.lines().skip_while(|line| *line != name);
        lines.nth(1).and_then(|line| line.strip_prefix(':')?.parse().ok()).unwrap_or_else(|| panic!("{answer}"))
    }

    /// Runs the workload until `is_over`, which is checked about once a second.
    pub(crate) fn work_until(&mut self, mut is_over: impl FnMut(&mut Workload) -> bool) {
        let end = self.cluster.world.elapsed() + REBALANCE_TIMEOUT;
        while !is_over(self) {
            assert!(self.cluster.world.elapsed() < end, "it takes too long:\n{}", self.event_log());
            self.check_keys();
            for _ in 0..20 {
                self.work();
                self.cluster.world.advance(SECOND / 20);
            }
        }
    }

    /// The number of keys stored on `node`.
    pub(crate) fn key_count(&mut self, node: usize) -> usize {
        let info = self.cluster.ask(node, "INFO keyspace");
        let keys = info.split("keys=").nth(1).and_then(|rest| rest.split(',').next()?.parse().ok());
        keys.unwrap_or(0)
    }
}

#[test]
fn three_nodes_become_five_while_clients_read_and_write() {
    let mut workload = Workload::with_nodes(3, 950);
    let new = [workload.cluster.join(0), workload.cluster.join(1)];
    new.into_iter().for_each(|node| workload.add_target(node));
    workload.work_until(|workload| workload.ring_field(0, "moving-arcs") > 0);
    workload.work_until(|workload| workload.ring_field(0, "moving-arcs") == 0);
    workload.check_all();
    workload.work_until(|workload| (0..5).all(|node| (120..=240).contains(&workload.key_count(node))));
    // The new replicas count: all keys remain available with any one node down.
    workload.cluster.inject(Fault::Die(0, CrashKind::Kill));
    workload.cluster.world.advance(10 * SECOND);
    for key in 0..KEYS {
        workload.check(key, 1 + key % 4);
    }
}

/// Each change of a partition's preference list ends its ballot, so the leader has to finish its updates first.
#[test]
fn concurrent_increments_are_exact_during_rebalance() {
    const AT_ONCE: usize = 6;
    let mut workload = Workload::on_cluster(Cluster::with_nodes(3, 955, &[]));
    workload.cluster.world.advance(3 * SECOND);
    for (one, other) in [(0, 1), (0, 2), (1, 2)] {
        workload.cluster.inject(Fault::Delay(one, other, 4));
    }
    let (new, mut asked) = (workload.cluster.join(0), Vec::new());
    // Partitions start to move ten seconds after a node joins.
    workload.cluster.world.advance(9 * SECOND);
    let end = workload.cluster.world.elapsed() + REBALANCE_TIMEOUT;
    while workload.ring_field(0, "moving-arcs") > 0 || workload.key_count(new) == 0 {
        assert!(workload.cluster.world.elapsed() < end, "it takes too long:\n{}", workload.event_log());
        for _ in 0..100 {
            asked.extend(
                (0..AT_ONCE)
                    .map(|key| (key, workload.cluster.send(asked.len() / AT_ONCE % 3, &format!("INCR n{key}"))))
                    .collect::<Vec<_>>(),
            );
            workload.cluster.world.advance(SECOND / 250);
        }
    }
    let mut numbers = BTreeSet::new();
    for (key, asked) in &asked {
        let answer = workload.cluster.await_reply(asked).unwrap_or_default();
        assert!(
            answer.starts_with(':') && numbers.insert((key, answer.clone())),
            "n{key}: {answer}\n{}",
            workload.event_log()
        );
    }
    for key in 0..AT_ONCE {
        assert_eq!(workload.cluster.get(0, &format!("n{key}")), Some((asked.len() / AT_ONCE).to_string()), "n{key}");
    }
}

#[test]
fn empty_node_replaces_a_lost_one() {
    let mut workload = Workload::with_nodes(3, 951);
    drop(workload.cluster.lose_disk(2, 0));
    workload.targets.pop();
    workload.cluster.inject(Fault::Start(2));
    workload.add_target(2);
    workload.work_until(|workload| workload.ring_field(0, "moving-arcs") == 0 && workload.key_count(2) > 200);
    workload.check_all();
    workload.cluster.inject(Fault::Die(0, CrashKind::Kill));
    workload.cluster.world.advance(10 * SECOND);
    for key in 0..KEYS {
        workload.check(key, 1 + key % 2);
    }
}

/// Whole partitions are read and merged, so at this rate the move takes minutes.
#[test]
fn rebalance_follows_its_bandwidth_limit() {
    let mut cluster = Cluster::with_nodes(3, 952, &[("move-bandwidth", "20KB")]);
    cluster.world.advance(3 * SECOND);
    let value = "x".repeat(10_000);
    (0..100).for_each(|key| cluster.expect_ok(key % 3, &format!("SET k{key} {value}")));
    let new = cluster.join(0);
    cluster.world.advance(40 * SECOND);
    let held =
        |cluster: &mut Cluster| (0..100).filter(|key| cluster.local_get(new, &format!("k{key}")).is_some()).count();
    let moved = |cluster: &mut Cluster| {
        let reply = cluster.ask(new, "INFO cluster");
        let bytes = reply.lines().find_map(|line| line.strip_prefix("moved_bytes:")?.parse::<u64>().ok());
        bytes.unwrap_or_else(|| panic!("{reply}"))
    };
    let bytes = moved(&mut cluster);
    assert!((300_000..900_000).contains(&bytes), "{bytes} in about 30 seconds");
    for node in 0..4 {
        cluster.expect_ok(node, "CONFIG SET move-bandwidth 0");
    }
    cluster.world.advance(10 * SECOND);
    assert!(held(&mut cluster) > 50 && moved(&mut cluster) > 700_000, "{}", cluster.world.events.text());
}

#[test]
fn clients_do_not_hold_a_rebalance_to_the_repair_bandwidth() {
    let mut cluster = Cluster::with_nodes(3, 954, &[("repair-bandwidth", "1MB")]);
    cluster.world.advance(3 * SECOND);
    let (value, gets) = ("x".repeat(50_000), ["GET none"; 50].join("\n"));
    (0..120).for_each(|key| cluster.expect_ok(key % 3, &format!("SET k{key} {value}")));
    let (new, end) = (cluster.join(0), cluster.world.elapsed() + REBALANCE_TIMEOUT);
    let mut moved = Vec::new();
    while moved.len() < 20 {
        assert!(cluster.world.elapsed() < end, "nothing moves:\n{}", cluster.world.events.text());
        cluster.ask(0, &gets);
        cluster.world.advance(SECOND / 10);
        let reply = cluster.try_ask(new, "INFO cluster").unwrap_or_default();
        let bytes = reply.lines().find_map(|line| line.strip_prefix("moved_bytes:")?.parse::<u64>().ok());
        moved.extend(bytes.filter(|bytes| *bytes > 0));
    }
    assert!(moved[19] > 5_000_000, "in two seconds: {moved:?}");
}

#[test]
fn unrelated_epoch_change_delays_no_reads_or_writes() {
    // A write either queries first or is forwarded with a piggybacked read.
    check_undisturbed(2, |count| if count % 4 == 0 { format!("SET k{count} v") } else { format!("GET k{count}") });
}

#[test]
fn unrelated_epoch_change_delays_no_updates() {
    check_undisturbed(2, |count| format!("INCR {{first{}}}{count}", count % 29));
}

/// Forwarding takes one round trip, the running batch up to two, and the transaction's own batch two.
#[test]
fn unrelated_epoch_change_delays_no_transactions() {
    check_undisturbed(5, |count| format!("MULTI\nINCR {{first{}}}{count}\nEXEC", count % 29));
}

/// The members are far apart and learn of a new topology one after another. It changes only the membership.
fn check_undisturbed(round_trips: u32, command: fn(usize) -> String) {
    const ROUND_TRIP: Duration = Duration::from_millis(100);
    let mut cluster = Cluster::with_nodes(3, 953, &[]);
    cluster.world.advance(8 * SECOND);
    // Each node takes over its partitions and recovers their transaction logs.
    (0..30).for_each(|key| drop(cluster.ask(0, &format!("INCR first{key}"))));
    (0..30).for_each(|count| drop(cluster.ask(0, &command(count))));
    for (one, other) in [(0, 1), (0, 2), (1, 2)] {
        cluster.inject(Fault::Delay(one, other, ROUND_TRIP.as_millis() as u64 / 2));
    }
    let (new, epoch) = (cluster.join(0), cluster.ask(0, "INFO cluster"));
    // A node that was not heard from recently is pinged before a write is forwarded to it.
    let lively = cluster.world.elapsed() + 4 * ROUND_TRIP;
    let (mut asked, mut slowest, mut count) = (Vec::new(), Duration::ZERO, 0);
    while cluster.world.events.count(node_name(new), "serves") == 0 || !asked.is_empty() {
        if cluster.world.events.count(node_name(new), "serves") == 0 {
            for node in 0..3 {
                asked.push((cluster.world.elapsed(), cluster.send(node, &command(count))));
                // Batches alone leave silences long enough for such a ping.
                drop(cluster.send(node, &format!("CONSISTENCY READ ALL\nGET absent{count}")));
                count += 1;
            }
        }
        cluster.world.advance(SECOND / 200);
        let now = cluster.world.elapsed();
        asked.retain(|(begun, answer)| {
            slowest = slowest.max(now.saturating_sub(lively.max(*begun)));
            !answer.is_answered()
        });
    }
    let epoch_of = |reply: &str| reply.lines().find(|line| line.starts_with("cluster_epoch:")).map(str::to_owned);
    assert_ne!(epoch_of(&epoch), epoch_of(&cluster.ask(0, "INFO cluster")));
    // A repeated request would cost a whole round trip more.
    assert!(slowest < round_trips * ROUND_TRIP + ROUND_TRIP * 3 / 4, "{slowest:?}\n{}", cluster.world.events.text());
}
