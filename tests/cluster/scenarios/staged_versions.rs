//! Large results of transactions, which replicas store before the commit: RENAME while nodes lose power, with sources and
//! destinations on other nodes than the executor.

use std::time::Duration;

use crate::sim::cluster::Cluster;
use crate::sim::faults::Fault;
use crate::sim::machine::CrashKind;

const SECOND: Duration = Duration::from_secs(1);
/// The fields of a hash that takes several pages.
const COUNT: usize = 1200;

fn value(number: usize) -> String {
    format!("{number:0>1000}")
}

fn cluster_with_hash(nodes: usize, seed: u64) -> Cluster {
    let mut cluster = Cluster::with_nodes(nodes, seed, &[]);
    cluster.world.advance(10 * SECOND);
    for first in (0..COUNT).step_by(50) {
        let fields = Vec::from_iter((first..first + 50).map(|number| format!("f{number} {}", value(number))));
        assert_eq!(cluster.ask(0, &format!("HSET key0 {}", fields.join(" "))), ":50\r\n");
    }
    cluster
}

fn expect_hash(cluster: &mut Cluster, node: usize, key: &str, round: usize) {
    assert_eq!(
        cluster.retry_until_ok(node, "QUORUM", &format!("HLEN {key}")),
        format!(":{COUNT}\r\n"),
        "round {round}"
    );
    for number in (round % 97..COUNT).step_by(97) {
        let found = cluster.retry_until_ok(node, "QUORUM", &format!("HGET {key} f{number}"));
        assert_eq!(found, format!("$1000\r\n{}\r\n", value(number)), "round {round}");
    }
}

fn copies(cluster: &mut Cluster) -> usize {
    let of_node = |node| {
        let info = cluster.ask(node, "INFO everything");
        info.lines().find_map(|line| line.strip_prefix("collection_copies:")?.trim().parse::<usize>().ok()).unwrap()
    };
    (0..5).map(of_node).sum()
}

#[test]
fn all_replicas_of_the_destination_get_the_pages() {
    let mut cluster = cluster_with_hash(5, 7001);
    for round in 0..6 {
        let (from, to) = (format!("key{round}"), format!("key{}", round + 1));
        let commands = format!("MULTI\nHSET {from} early 1\nRENAME {from} {to}\nHDEL {to} early\nHGET {to} f7\nEXEC");
        let reply = cluster.ask(round % 5, &commands);
        assert!(reply.ends_with(&format!("*4\r\n:1\r\n+OK\r\n:1\r\n$1000\r\n{}\r\n", value(7))), "{reply}");
        assert_eq!(cluster.ask_at(round % 5, "ALL", &format!("EXISTS {from}")), ":0\r\n");
        cluster.world.advance(SECOND);
        expect_hash(&mut cluster, (round + 1) % 5, &to, round);
    }
    assert_eq!(copies(&mut cluster), 0, "no replica had to catch up");
}

/// Interrupts RENAME at ever later times, and then ever closer to its commit, until all three outcomes have occurred.
fn interrupt_renames(mut cluster: Cluster, victims: impl Fn(usize) -> Vec<usize>) {
    let (mut name, mut outcomes) = (0, [0; 3]);
    let begun = cluster.world.elapsed();
    cluster.ask(0, "COPY key0 timed");
    let length = cluster.world.elapsed() - begun;
    let (mut delay, mut step) = (length / 3, length / 16);
    for round in 0..60 {
        let (from, to, entry) = (format!("key{name}"), format!("key{}", name + 1), round % 3);
        let pending = cluster.send(entry, &format!("RENAME {from} {to}"));
        cluster.world.advance(delay);
        let is_acknowledged = pending.is_answered() && cluster.await_reply(&pending).as_deref() == Some("+OK\r\n");
        victims(round).into_iter().for_each(|node| cluster.inject(Fault::Die(node, CrashKind::Power)));
        cluster.world.advance(SECOND);
        victims(round).into_iter().for_each(|node| cluster.inject(Fault::Start(node)));
        cluster.wait_for_all();
        cluster.world.advance(10 * SECOND);
        let exists =
            [&from, &to].map(|key| cluster.retry_until_ok(entry, "QUORUM", &format!("EXISTS {key}")) == ":1\r\n");
        assert!(exists[0] != exists[1] && (exists[1] || !is_acknowledged), "round {round}: {exists:?}");
        name += usize::from(exists[1]);
        expect_hash(&mut cluster, entry, &format!("key{name}"), round);
        outcomes[usize::from(exists[1]) + usize::from(is_acknowledged)] += 1;
        if !outcomes.contains(&0) {
            return;
        }
        if is_acknowledged {
            step = (step / 2).max(length / 256);
        }
        delay = if is_acknowledged { delay - step } else { delay + step };
    }
    panic!("faults have to come before the commit, before the reply and after it: {outcomes:?}");
}

#[test]
fn rename_is_atomic_when_all_nodes_lose_power() {
    interrupt_renames(cluster_with_hash(3, 7002), |_| vec![0, 1, 2]);
}

#[test]
fn rename_is_atomic_when_two_of_five_nodes_lose_power() {
    interrupt_renames(cluster_with_hash(5, 7003), |round| vec![round % 5, (round + 2) % 5]);
}
