//! Tests of `annulus recover` on clusters that have permanently lost their majority.

use std::path::Path;
use std::time::Duration;

use annulus::node::{SalvageMode, recover};

use crate::sim::cluster::Cluster;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;

const SECOND: Duration = Duration::from_secs(1);
/// How long it may take until every key has all its replicas.
const REFILL_TIMEOUT: Duration = Duration::from_secs(180);
const KEYS: usize = 100;

impl Cluster {
    /// Recovers a stopped node without the `lost` ones, and starts it.
    pub(super) fn recover(&mut self, survivor: usize, lost: &[usize]) {
        let lost: Vec<String> = lost.iter().map(|node| node_name(*node).to_owned()).collect();
        let env = self.world.machine(node_name(survivor)).start().env;
        let done = recover(&env, Path::new("/data"), &lost, SalvageMode::Write).unwrap();
        self.world.log(&done.text());
        self.inject(Fault::Start(survivor));
    }

    /// Waits until a node exits because it is no longer standalone, and restarts it.
    pub(super) fn restart_as_member(&mut self, node: usize) {
        self.world.advance_until(20 * SECOND, |events| events.count(node_name(node), "ended: Accompanied") == 1);
        self.inject(Fault::Die(node, CrashKind::Kill));
        self.inject(Fault::Start(node));
    }

    /// Waits until each of `nodes` reports the given number of keys.
    fn wait_for_key_count(&mut self, nodes: &[usize], keys: usize) {
        let end = self.world.elapsed() + REFILL_TIMEOUT;
        let expected = format!("keys={keys},");
        while !nodes
            .iter()
            .all(|node| self.try_ask(*node, "INFO keyspace").is_some_and(|info| info.contains(&expected)))
        {
            assert!(self.world.elapsed() < end, "{}", self.world.events.text());
            self.world.advance(SECOND);
        }
    }
}

fn filled(nodes: usize, seed: u64) -> Cluster {
    let mut cluster = Cluster::with_nodes(nodes, seed, &[]);
    cluster.world.advance(5 * SECOND);
    let sets: Vec<String> = (0..KEYS).map(|key| format!("SET k{key} {key}")).collect();
    assert_eq!(cluster.ask(0, &sets.join("\n")), "+OK\r\n".repeat(KEYS));
    cluster.world.advance(SECOND);
    cluster
}

#[test]
fn sole_survivor_recovers_and_refills_two_new_nodes() {
    let mut cluster = filled(3, 970);
    for node in 0..3 {
        cluster.inject(Fault::Die(node, CrashKind::Power));
    }
    cluster.recover(0, &[1, 2]);
    cluster.world.advance_until(20 * SECOND, |events| events.count("one", "serves") == 2);
    assert_eq!(cluster.get(0, "k7").as_deref(), Some("7"));
    cluster.expect_ok(0, "SET k7 new");
    // A lost node returns with the old value. No data moves to or from it.
    cluster.inject(Fault::Start(1));
    cluster.wait_until_ended(1, 30 * SECOND);
    assert_eq!(cluster.world.events.count("two", "ended: GivenUp"), 1, "{}", cluster.world.events.text());
    cluster.inject(Fault::Start(1));
    cluster.world.advance_until(10 * SECOND, |events| events.count("two", "was recovered without this node") == 1);
    let new = [cluster.join(0), cluster.join(0)];
    cluster.restart_as_member(0);
    cluster.wait_for_key_count(&[0, new[0], new[1]], KEYS);
    cluster.inject(Fault::Die(0, CrashKind::Power));
    cluster.world.advance(10 * SECOND);
    for key in 0..KEYS {
        let expected = if key == 7 { "new".to_owned() } else { key.to_string() };
        assert_eq!(cluster.get(new[key % 2], &format!("k{key}")), Some(expected), "k{key}");
    }
    assert_eq!(cluster.ask(new[0], "INCR k8"), ":9\r\n", "by lists that a recovery has changed");
}

/// Losing two of five nodes does not block consensus, but leaves some keys with one replica. Running nodes adopt the
/// recovered node's topology, and so does one that was down at the time.
#[test]
fn all_survivors_adopt_one_nodes_recovery() {
    let mut cluster = filled(5, 971);
    for lost in [3, 4] {
        cluster.inject(Fault::Die(lost, CrashKind::Power));
    }
    cluster.world.advance(10 * SECOND);
    let fails =
        |cluster: &mut Cluster| (0..KEYS).filter(|key| cluster.ask(0, &format!("GET k{key}")).starts_with('-')).count();
    assert!(fails(&mut cluster) > 0, "of some keys two copies are lost");
    for stopped in [1, 2] {
        cluster.inject(Fault::Die(stopped, CrashKind::Kill));
    }
    cluster.recover(1, &[3, 4]);
    let end = cluster.world.elapsed() + 60 * SECOND;
    while !(0..2).all(|node| cluster.ask(node, "INFO cluster").contains("cluster_nodes:3\r")) {
        assert!(cluster.world.elapsed() < end, "{}", cluster.world.events.text());
        cluster.world.advance(SECOND);
    }
    cluster.inject(Fault::Start(2));
    cluster.wait_for_key_count(&[0, 1, 2], KEYS);
    for key in 0..KEYS {
        assert_eq!(cluster.get(key % 3, &format!("k{key}")), Some(key.to_string()), "k{key}");
    }
}
