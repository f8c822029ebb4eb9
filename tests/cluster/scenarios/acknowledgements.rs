//! WAIT and WAITAOF: a write is on at least as many replicas as they report.

use std::time::Duration;

use annulus_base::types::PartitionLayout;

use crate::scenarios::random_registers::env_number;
use crate::sim::cluster::{Cluster, with_reactors};
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::{Fault, Rng, node_name};
use crate::sim::machine::CrashKind;

const ROUNDS: usize = 3;
const DELAYS_MS: [u64; 3] = [1, 5, 40];
const WRITES: [&str; 4] = ["SET @ 1", "INCR @", "HSET @ field 1", "MSET @ 1 {@}other 1"];

fn seeds() -> std::ops::Range<u64> {
    let first = env_number("ANNULUS_CLUSTER_SEED", 0);
    first..first + env_number("ANNULUS_CLUSTER_SEEDS", 1)
}

/// Three nodes or five, whose links have different latencies.
fn uneven_cluster(seed: u64, rng: &mut Rng) -> Cluster {
    let settings = with_reactors(seed, &[("durability", "everysec")]);
    let mut cluster = Cluster::with_nodes(if seed.is_multiple_of(2) { 3 } else { 5 }, seed, settings);
    cluster.world.advance(SETTLE_TIME);
    for one in cluster.nodes() {
        (0..one).for_each(|other| cluster.inject(Fault::Delay(one, other, rng.pick(&DELAYS_MS))));
    }
    cluster
}

/// In leader order.
fn replicas_of(cluster: &mut Cluster, key: &str) -> Vec<usize> {
    let placement = cluster.ask(0, &format!("RING KEY {key}"));
    let position = |node: &usize| placement.find(&format!("\r\n{}\r\n", node_name(*node)));
    let mut replicas = Vec::from_iter(cluster.nodes().into_iter().filter(|node| position(node).is_some()));
    replicas.sort_by_key(position);
    replicas
}

/// Writes `key` through `node`, and returns the last number in the reply to `wait`.
fn write_and_wait(cluster: &mut Cluster, rng: &mut Rng, node: usize, key: &str, wait: &str) -> usize {
    let level = rng.pick(&["ONE", "QUORUM"]);
    let write = rng.pick(&WRITES).replace('@', key);
    let reply = cluster.ask(node, &format!("CONSISTENCY WRITE {level}\n{write}\n{wait}"));
    let count = reply.lines().last().and_then(|line| line.strip_prefix(':')?.parse().ok());
    count.filter(|_| !reply.contains("\n-")).unwrap_or_else(|| panic!("{write} at {level}, {wait}: {reply}"))
}

/// Counts the replicas that store `key`. It holds all messages between nodes meanwhile, so that none catches up.
fn count_copies(cluster: &mut Cluster, key: &str, replicas: &[usize]) -> usize {
    let nodes = cluster.nodes();
    let pairs = Vec::from_iter(nodes.iter().flat_map(|one| (0..*one).map(move |other| (*one, other))));
    pairs.iter().for_each(|(one, other)| cluster.inject(Fault::Hold(*one, *other)));
    let copies =
        replicas.iter().filter(|node| cluster.ask_at(**node, "ONE", &format!("EXISTS {key}")) == ":1\r\n").count();
    pairs.iter().for_each(|(one, other)| cluster.inject(Fault::Release(*one, *other)));
    copies
}

/// Waits for the end of the quarantines that follow a power loss.
fn await_repair(cluster: &mut Cluster) {
    // Two nodes compare one partition after another, each in a round trip, and again if the third is found quarantined meanwhile.
    let round_trips = 2 * Duration::from_millis(2 * DELAYS_MS[2]) * PartitionLayout::default().partitions().into();
    let deadline = cluster.world.elapsed() + round_trips + Duration::from_secs(20);
    for node in cluster.nodes() {
        while !cluster.ask(node, "INFO persistence").contains("data_setback:none") {
            assert!(cluster.world.elapsed() < deadline, "still quarantined:\n{}", cluster.world.events.text());
            cluster.world.advance(Duration::from_millis(500));
        }
    }
    cluster.world.advance(Duration::from_secs(1));
}

#[test]
fn wait_reports_only_replicas_that_store_the_write() {
    for seed in seeds() {
        let mut rng = Rng(seed);
        let mut cluster = uneven_cluster(seed, &mut rng);
        for round in 0..2 * ROUNDS {
            let key = format!("key{round}");
            let replicas = replicas_of(&mut cluster, &key);
            let held = (round % 2 == 1).then_some(replicas[2]);
            let others = Vec::from_iter(cluster.nodes().into_iter().filter(|other| Some(*other) != held));
            let node = rng.pick(&others);
            held.iter().for_each(|held| others.iter().for_each(|other| cluster.inject(Fault::Hold(*held, *other))));
            let count = write_and_wait(&mut cluster, &mut rng, node, &key, "WAIT 2 600");
            let copies = count_copies(&mut cluster, &key, &replicas);
            let events = cluster.world.events.text();
            assert!(count == 0 || copies > count, "seed {seed}: WAIT returns {count} for {copies} copies:\n{events}");
            assert_eq!(count == 2, held.is_none(), "seed {seed}: WAIT returns {count}:\n{events}");
            cluster.world.advance(Duration::from_secs(1));
        }
    }
}

#[test]
fn write_survives_power_loss_on_all_nodes_after_waitaof() {
    for seed in seeds() {
        let mut rng = Rng(seed);
        let mut cluster = uneven_cluster(seed, &mut rng);
        for round in 0..ROUNDS {
            let key = format!("key{round}");
            let node = rng.pick(&cluster.nodes());
            let count = write_and_wait(&mut cluster, &mut rng, node, &key, "WAITAOF 1 2 5000");
            assert_eq!(count, 2, "seed {seed}:\n{}", cluster.world.events.text());
            cluster.nodes().into_iter().for_each(|node| cluster.inject(Fault::Die(node, CrashKind::Power)));
            cluster.nodes().into_iter().for_each(|node| cluster.inject(Fault::Start(node)));
            cluster.wait_for_all();
            assert_eq!(
                cluster.retry_until_ok(node, "QUORUM", &format!("EXISTS {key}")),
                ":1\r\n",
                "seed {seed}: {key}"
            );
            await_repair(&mut cluster);
        }
    }
}
