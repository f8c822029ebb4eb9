//! Tests of `annulus recover` and `annulus salvage --new-ledger` on clusters that have permanently lost their majority.

use std::path::Path;
use std::time::Duration;

use annulus::cli::{LostLedger, SalvageMode, recover, salvage};

use crate::scenarios::early_commits::GROUPS;
use crate::sim::cluster::Cluster;
use crate::sim::faults::{Fault, node_name, others};
use crate::sim::machine::CrashKind;
use crate::sim::trio::preference_list;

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

    /// Replaces the ledger of a stopped node, and starts it.
    fn replace_ledger(&mut self, node: usize) {
        let env = self.world.machine(node_name(node)).start().env;
        for path in ["/data/ledger", "/data/ledger.copy"] {
            env.disk.remove(Path::new(path)).unwrap();
        }
        let done = salvage(&env, Path::new("/data"), (SalvageMode::Write, LostLedger::Replace)).unwrap();
        for warning in ["a transaction may remain in part", "keys in a transaction log may reappear"] {
            assert!(done.text().contains(warning), "{}", done.text());
        }
        self.world.log(&done.text());
        self.inject(Fault::Start(node));
    }

    /// Gives a standalone node with this number of `keys` two peers.
    fn add_two_peers(&mut self, node: usize, keys: usize) {
        let new = [self.join(node), self.join(node)];
        self.restart_as_member(node);
        self.wait_for_key_count(&[node, new[0], new[1]], keys);
        self.world.advance(20 * SECOND);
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

/// Kills three nodes after a transaction on `x` and `y` is acknowledged, and before its release arrives. Then lets one of them
/// continue alone, by way of `restart`.
fn check_logged_transaction(seed: u64, [x, y]: [&str; 2], restart: impl FnOnce(&mut Cluster, usize)) {
    let mut cluster = Cluster::with_nodes(3, seed, GROUPS);
    cluster.world.advance(5 * SECOND);
    let incr_both = format!("MULTI\nINCR {x}\nINCR {y}\nEXEC");
    assert!(cluster.ask(0, &incr_both).ends_with(":1\r\n:1\r\n"));
    cluster.world.advance(SECOND);
    let executor = preference_list(&mut cluster, x)[0];
    let survivor = others(executor)[0];
    cluster.inject(Fault::Delay(executor, survivor, 60));
    cluster.inject(Fault::Die(others(executor)[1], CrashKind::Kill));
    assert!(cluster.ask(executor, &incr_both).ends_with(":2\r\n:2\r\n"));
    assert_eq!(cluster.local_get(survivor, x).as_deref(), Some("1"), "the release has arrived");
    for node in [survivor, executor] {
        cluster.inject(Fault::Die(node, CrashKind::Kill));
    }
    cluster.inject(Fault::Heal);
    restart(&mut cluster, survivor);
    cluster.world.advance_until(20 * SECOND, |events| events.count(node_name(survivor), "serves") == 2);
    assert_eq!([x, y].map(|key| cluster.get(survivor, key).unwrap()), ["2", "2"]);
    assert_eq!(cluster.ask(survivor, &format!("INCRBY {x} 1000")), ":1002\r\n");
    cluster.add_two_peers(survivor, 2);
    assert!(cluster.ask(survivor, &incr_both).ends_with(":1003\r\n:3\r\n"));
}

#[test]
fn sole_survivor_applies_its_logs_before_it_serves() {
    for keys in [["x", "y"], ["{a}x", "{a}y"]] {
        check_logged_transaction(972, keys, |cluster, survivor| cluster.recover(survivor, &others(survivor)));
    }
}

#[test]
fn node_with_a_new_ledger_applies_its_logs_before_it_serves() {
    for keys in [["x", "y"], ["{a}x", "{a}y"]] {
        check_logged_transaction(973, keys, Cluster::replace_ledger);
    }
}

#[test]
fn ballots_after_a_new_ledger_exceed_those_in_the_data() {
    let mut cluster = filled(2, 974);
    // Each flush takes an epoch, so the join changes all replica lists in a late one.
    for _ in 0..40 {
        assert_eq!(cluster.ask(0, "SELECT 5\nFLUSHDB"), "+OK\r\n+OK\r\n");
    }
    let third = cluster.join(0);
    cluster.wait_for_key_count(&[third], KEYS);
    cluster.world.advance(20 * SECOND);
    let updates = "INCR k1\nMULTI\nINCR k2\nINCR k3\nEXEC";
    let replies =
        |first: u64| format!(":{first}\r\n+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n:{}\r\n:{}\r\n", first + 1, first + 2);
    assert_eq!(cluster.ask(0, updates), replies(2));
    cluster.world.advance(SECOND);
    for node in 0..3 {
        cluster.inject(Fault::Die(node, CrashKind::Kill));
    }
    cluster.replace_ledger(0);
    cluster.world.advance_until(20 * SECOND, |events| events.count("one", "serves") == 2);
    cluster.add_two_peers(0, KEYS);
    assert_eq!(cluster.ask(0, updates), replies(3));
}
