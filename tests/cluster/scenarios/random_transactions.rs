//! Randomised tests that transactions, scripts and multi-key commands on any keys are strictly serializable together
//! with plain commands, and that the keys stay usable, on three and on seven nodes.
//!
//! They cover what the oracle's runs lack: sleeping machines, a node that leaves, changes of the replication factor in two
//! data centres, writes to purged keys, and recovery within two seconds. The oracle's model and search check the histories.
//!
//! | variable | effect |
//! | --- | --- |
//! | `ANNULUS_CLUSTER_SEED`, `ANNULUS_CLUSTER_SEEDS` | the first seed (0) and the number of seeds (1) |
//! | `ANNULUS_CLUSTER_NODES` | runs only on this many nodes |
//! | `ANNULUS_CLUSTER_KINDS` | sends only these kinds of requests, such as `Plain Multi`; see `sim/transaction_workload.rs` |
//! | `ANNULUS_CLUSTER_PREFIX` | starts every key with this, such as the hash tag `{t}` |

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use crate::oracle::history::Operation;
use crate::oracle::model::Tolerance;
use crate::oracle::search::{DeadEnd, Verdict, check};
use crate::scenarios::large_collections::has_logged_elements;
use crate::scenarios::random_registers::env_number;
use crate::scenarios::replication_factor::is_placed;
use crate::scenarios::tombstone_gc::{now_ms, parse_purge_floor};
use crate::sim::cluster::{Cluster, Overrides, with_reactors};
use crate::sim::faults::{Fault, Rng, node_name};
use crate::sim::machine::{CrashKind, PauseKind};
use crate::sim::transaction_clients::{Clients, Pace, Probe, ProbeJob};
use crate::sim::transaction_workload::{Generator, KEYS};

/// All keys must be usable this soon after a node has died, or after all nodes have reconnected.
const RECOVERY_LIMIT: Duration = Duration::from_secs(2);
const PROBE_INTERVAL: Duration = Duration::from_millis(400);
/// Longest time for a rebalance or a purge.
const BACKGROUND_LIMIT: Duration = Duration::from_secs(120);
/// A key in slot 0. The leader of its partition executes the transactions that span partitions.
const KEY_IN_FIRST_SLOT: &str = "06S";
const SEARCH_LIMIT: usize = 1_000_000;
/// How many operations a report shows, in addition to earlier writes of unknown outcome.
const REPORTED_OPERATIONS: usize = 60;

/// What distinguishes the tests, apart from their faults.
#[derive(Clone, Copy)]
struct Setup {
    sizes: &'static [usize],
    overrides: Overrides,
    /// The number of nodes, from the first on, that are in a second data centre.
    remote_nodes: usize,
}

const USUAL: Setup = Setup { sizes: &[3, 7], overrides: &[], remote_nodes: 0 };

/// A cluster with clients.
struct Run {
    cluster: Cluster,
    clients: Rc<Clients>,
    rng: Rng,
    seed: u64,
    size: usize,
    outages: u64,
}

impl Run {
    fn start(setup: Setup, size: usize, seed: u64) -> Run {
        let data_centres = Vec::from_iter((0..size).map(|node| if node < setup.remote_nodes { "dc2" } else { "dc1" }));
        let mut cluster = Cluster::in_data_centres(&data_centres, seed, with_reactors(seed, setup.overrides));
        let prefix = std::env::var("ANNULUS_CLUSTER_PREFIX").unwrap_or_default();
        let clients = Rc::new(Clients::new(Generator::new(), prefix, (0..size).map(node_name).collect()));
        let shared = Rc::clone(&clients);
        cluster.world.add_host("clients", move |host| Rc::clone(&shared).run(host, seed));
        Run { cluster, clients, rng: Rng(seed ^ ((size as u64) << 32)), seed, size, outages: seed }
    }

    /// Lets the clients work for a random time between the two bounds, in milliseconds.
    fn work(&mut self, pace: Pace, at_least: u64, at_most: u64) {
        self.clients.pace.set(pace);
        self.cluster.world.advance(Duration::from_millis(at_least + self.rng.below(at_most - at_least + 1)));
        if let Some(error) = self.clients.unexpected_error.take() {
            self.fail(&error);
        }
    }

    /// Lets the clients work during an outage. Most of their load goes into its start, when the failover happens.
    /// Of three outages, one is short, one outlasts the failover, and one lasts at least `longest` milliseconds.
    fn work_through_outage(&mut self, longest: u64) {
        self.outages += 1;
        let (at_least, at_most, tail) = [(20, 300, 0), (400, 600, 0), (400, 600, longest)][self.outages as usize % 3];
        self.work(Pace::Fast, at_least, at_most);
        self.work(Pace::Slow, tail, tail);
    }

    /// Lets the clients work until a node's reply to `command` satisfies `is_done`.
    fn work_until(&mut self, pace: Pace, (node, command): (usize, &str), is_done: impl Fn(&str) -> bool) {
        let end = self.cluster.world.elapsed() + BACKGROUND_LIMIT;
        loop {
            match self.cluster.try_ask(node, command) {
                Some(reply) if is_done(&reply) => return,
                reply if self.cluster.world.elapsed() > end => self.fail(&format!("{command} still returns {reply:?}")),
                _ => self.work(pace, 200, 200),
            }
        }
    }

    fn random_node_except(&mut self, excluded: Option<usize>) -> usize {
        let nodes: Vec<usize> = self.cluster.nodes().into_iter().filter(|node| Some(*node) != excluded).collect();
        nodes[self.rng.below(nodes.len() as u64) as usize]
    }

    /// The first replica of a key. All nodes must be up.
    fn first_replica(&mut self, key: &str) -> usize {
        let by = self.random_node_except(None);
        let reply = self.cluster.ask(by, &format!("RING KEY {key}"));
        let position = |node: usize| Some((reply.find(&format!("\r\n{}\r\n", node_name(node)))?, node));
        self.cluster.nodes().into_iter().filter_map(position).min().unwrap().1
    }

    /// Nodes to inject faults into, in random order: the executor of transactions across partitions, the leader of a
    /// busy key, and any node.
    fn victims(&mut self) -> [usize; 3] {
        let busy = self.clients.prefix(self.clients.current.get()) + KEYS[self.rng.below(3) as usize];
        let mut victims =
            [self.first_replica(KEY_IN_FIRST_SLOT), self.first_replica(&busy), self.random_node_except(None)];
        victims.rotate_left(self.rng.below(3) as usize);
        victims
    }

    fn kill(&mut self, node: usize) {
        let kind = if self.rng.below(2) == 0 { CrashKind::Kill } else { CrashKind::Power };
        self.cluster.inject(Fault::Die(node, kind));
    }

    /// Requires a job to succeed within [`RECOVERY_LIMIT`]. An attempt that hangs does not delay the next one.
    fn probe(&mut self, job: ProbeJob, dead: Option<usize>) {
        let (has_passed, start) = (Rc::new(Cell::new(false)), self.cluster.world.elapsed());
        let mut next_attempt = start;
        while !has_passed.get() {
            let now = self.cluster.world.elapsed();
            if now - start > RECOVERY_LIMIT {
                let (failure, recent) = (self.clients.last_failure.take(), self.clients.recent_requests());
                self.fail(&format!("{job:?} took over 2 s from {start:?}\n{recent}\nthe last failure was\n{failure}"));
            }
            if now >= next_attempt {
                let node = node_name(self.random_node_except(dead));
                self.clients.start_probe(Probe { node, job, has_passed: Rc::clone(&has_passed) });
                next_attempt += PROBE_INTERVAL;
            }
            self.work(self.clients.pace.get(), 10, 10);
        }
    }

    /// Waits for the nodes to reconnect, then checks that all keys are usable and that the histories are valid.
    fn finish(mut self) {
        self.work(Pace::Fast, 200, 200);
        self.clients.pace.set(Pace::Stopped);
        self.cluster.wait_for_all();
        self.probe(ProbeJob::UseAllKeys, None);
        self.check_histories();
        let outcomes = self.clients.outcomes.take();
        let counts = outcomes.iter().map(|(kind, count)| format!("{kind} {}/{}", count.succeeded, count.failed));
        let (counts, time) = (counts.collect::<Vec<_>>().join(", "), self.cluster.world.elapsed());
        println!("seed {}, {} nodes, {time:?}; succeeded/failed: {counts}", self.seed, self.size);
        if outcomes.values().map(|count| count.succeeded).sum::<u64>() < 100 {
            self.fail(&format!("too few requests succeeded: {counts}"));
        }
    }

    fn check_histories(&self) {
        let tolerance = Tolerance::default();
        for (number, group) in self.clients.groups.borrow().iter().enumerate() {
            let (problem, dead_end) = match check(&group.history, tolerance, SEARCH_LIMIT) {
                Verdict::Valid => continue,
                Verdict::Invalid(dead_end) => ("no serial order explains", dead_end),
                Verdict::Undecided(dead_end) => ("the search gave up explaining", dead_end),
            };
            let report = excerpt(&group.history, &dead_end);
            self.fail(&format!("on the keys {}*, {problem}\n{report}", self.clients.prefix(number)));
        }
    }

    fn fail(&self, problem: &str) -> ! {
        let text = self.cluster.world.events.text();
        let faults: Vec<&str> = text.lines().filter(|line| line.contains(" world: ")).collect();
        panic!(
            "{problem}\nfaults:\n{}\nreplay with ANNULUS_CLUSTER_SEED={} ANNULUS_CLUSTER_NODES={}",
            faults.join("\n"),
            self.seed,
            self.size
        );
    }
}

/// Describes a dead end. These histories are too long for the reduction in `oracle/report.rs`.
fn excerpt(history: &[Operation], DeadEnd { operation, state }: &DeadEnd) -> String {
    let called = Vec::from_iter(history.iter().filter(|other| other.call_ms < operation.return_ms));
    let (earlier, recent) = called.split_at(called.len().saturating_sub(REPORTED_OPERATIONS));
    let shown = earlier.iter().filter(|other| other.is_unknown_write()).chain(recent);
    let lines = Vec::from_iter(shown.map(ToString::to_string)).join("\n");
    format!("{operation}\nin the history\n{lines}\none possible state: {state:?}")
}

/// Runs `faults` for each seed and cluster size. It must leave all nodes running and all links open.
fn check_runs(setup: Setup, faults: impl Fn(&mut Run)) {
    let (first, count) = (env_number("ANNULUS_CLUSTER_SEED", 0), env_number("ANNULUS_CLUSTER_SEEDS", 1));
    let only = [env_number("ANNULUS_CLUSTER_NODES", 0) as usize];
    for seed in first..first + count {
        for size in if only == [0] { setup.sizes } else { &only } {
            let mut run = Run::start(setup, *size, seed);
            run.work(Pace::Fast, 200, 400);
            faults(&mut run);
            run.finish();
        }
    }
}

fn no_faults(run: &mut Run) {
    run.work(Pace::Fast, 1000, 1000);
    let outcomes = run.clients.outcomes.borrow().clone();
    if outcomes.values().any(|count| count.succeeded == 0 || count.failed * 50 > count.succeeded) {
        run.fail(&format!("too many requests failed: {outcomes:?}\nthe last was {}", run.clients.last_failure.take()));
    }
    let keys = ["b0", "b1"].map(|key| run.clients.prefix(0) + key);
    let is_chunked = |node: usize| keys.iter().any(|key| has_logged_elements(&mut run.cluster, node, key));
    assert!((0..run.size).any(is_chunked), "the large lists stayed inline");
}

#[test]
fn transactions_are_serializable_without_faults() {
    check_runs(USUAL, no_faults);
}

#[test]
fn transactions_are_serializable_under_pauses() {
    check_runs(USUAL, |run| {
        for node in run.victims() {
            let kind = if run.rng.below(3) == 0 { PauseKind::Sleep } else { PauseKind::Process };
            run.cluster.inject(Fault::Pause(node, kind));
            run.work_through_outage(2200);
            run.cluster.inject(Fault::GoOn(node));
            run.work(Pace::Fast, 100, 500);
        }
    });
}

#[test]
fn transactions_are_serializable_under_network_partitions() {
    check_runs(USUAL, |run| {
        for node in run.victims() {
            // The node loses either all its links or about half of them, so that the others disagree about it.
            let (shape, is_total) = (run.rng.below(5), run.rng.below(2) == 0);
            for other in (0..run.size).filter(|other| *other != node) {
                let fault = match shape {
                    0 => Fault::Cut(node, other),
                    1 => Fault::CutOneWay(node, other),
                    2 => Fault::CutOneWay(other, node),
                    3 => Fault::Hold(node, other),
                    _ => Fault::Delay(node, other, 20 + run.rng.below(400)),
                };
                if is_total || run.rng.below(2) == 0 {
                    run.cluster.inject(fault);
                }
            }
            run.work_through_outage(2200);
            run.cluster.inject(Fault::Heal);
            run.work(Pace::Fast, 100, 500);
        }
        // The simulator does not retransmit, so a connection that was cut looks healthy until its ping times out.
        run.work(Pace::Slow, 4100, 4100);
    });
}

#[test]
fn transactions_are_serializable_during_rebalancing() {
    let is_still = |ring: &str| ring.contains("moving-arcs\r\n:0\r\n");
    check_runs(USUAL, |run| {
        let leaver = run.first_replica(KEY_IN_FIRST_SLOT);
        let by = run.random_node_except(Some(leaver));
        let joiner = run.cluster.join(by);
        run.clients.nodes.borrow_mut().push(node_name(joiner));
        run.work_until(Pace::Slow, (by, "RING"), |ring| !is_still(ring));
        run.work(Pace::Fast, 300, 1000);
        run.cluster.leave(by, &[leaver]);
        let name = format!("\r\n{}\r\n", node_name(leaver));
        run.work_until(Pace::Medium, (by, "RING NODES"), |nodes| !nodes.contains(&name));
        run.clients.pace.set(Pace::Slow);
        run.cluster.wait_until_ended(leaver, BACKGROUND_LIMIT);
    });
}

/// A key has 2, 5, 7, 4 and then 3 replicas in two data centres. A node dies during each rebalance.
#[test]
fn transactions_are_serializable_while_the_replication_factor_changes() {
    check_runs(Setup { sizes: &[7], overrides: &[("replicas", "1")], remote_nodes: 2 }, |run| {
        for change in ["3", "5 DC dc1", "2", "1 DC dc2"] {
            let [victim, ..] = run.victims();
            let by = run.random_node_except(Some(victim));
            run.work_until(Pace::Slow, (by, &format!("RING REPLICAS {change}")), |reply| reply == "+OK\r\n");
            run.work_until(Pace::Slow, (by, "RING"), |ring| !ring.contains("moving-arcs\r\n:0\r\n"));
            run.work(Pace::Fast, 50, 400);
            run.kill(victim);
            run.work_through_outage(1000);
            run.cluster.inject(Fault::Start(victim));
            run.work_until(Pace::Medium, (by, "RING"), is_placed);
            run.work(Pace::Fast, 100, 300);
        }
    });
}

/// One group of keys is deleted and rests until its tombstones are purged. Meanwhile the purge rounds meet transactions
/// on another group, and a restart makes a successor recover old transactions.
#[test]
fn transactions_are_serializable_during_tombstone_collection() {
    check_runs(Setup { overrides: &[("purge-interval", "3s")], ..USUAL }, |run| {
        let (rested, [victim, ..]) = (run.clients.current.get(), run.victims());
        run.work(Pace::Stopped, 100, 100);
        let deleted_ms = now_ms(&mut run.cluster);
        run.probe(ProbeJob::DeleteAllKeys, None);
        run.clients.start_group();
        for key in KEYS.map(|key| run.clients.prefix(rested) + key) {
            let replica = run.first_replica(&key);
            let is_purged = |reply: &str| parse_purge_floor(reply) >= Some(deleted_ms);
            run.work_until(Pace::Slow, (replica, &format!("RING KEY {key}")), is_purged);
        }
        run.work(Pace::Slow, 2000, 2000);
        run.work(Pace::Fast, 300, 300);
        run.kill(victim);
        run.clients.current.set(rested);
        run.work(Pace::Fast, 300, 600);
        run.cluster.inject(Fault::Start(victim));
    });
}

/// The clients stop when the node dies, so only the probe's requests can trigger the release of its locks.
/// The repair of a large collection may still be waiting for that node when the locks are gone.
#[test]
fn locks_are_released_soon_after_a_node_hangs() {
    check_runs(USUAL, |run| {
        for node in run.victims() {
            run.work(Pace::Fast, 100, 200);
            run.clients.pace.set(Pace::Stopped);
            run.cluster.inject(Fault::Pause(node, PauseKind::Process));
            run.cluster.world.advance(RECOVERY_LIMIT);
            for other in (0..run.size).filter(|other| *other != node) {
                // Requests that were waiting may still run, so the locks of a new batch can show briefly.
                let mut is_unlocked = || run.cluster.ask(other, "INFO cluster").contains("cluster_lock_holders:0\r\n");
                if !(0..20).any(|_| is_unlocked()) {
                    run.fail(&format!("{} still has locks", node_name(other)));
                }
            }
            run.probe(ProbeJob::UseAllKeys, Some(node));
            run.cluster.inject(Fault::GoOn(node));
            run.cluster.wait_for_all();
        }
    });
}

#[test]
fn all_keys_are_usable_soon_after_any_node_dies() {
    check_runs(USUAL, |run| {
        for node in 0..run.size {
            run.clients.pace.set(Pace::Stopped);
            run.kill(node);
            run.probe(ProbeJob::UseAllKeys, Some(node));
            run.cluster.inject(Fault::Start(node));
            run.cluster.wait_for_all();
            run.work(Pace::Fast, 100, 200);
        }
    });
}
