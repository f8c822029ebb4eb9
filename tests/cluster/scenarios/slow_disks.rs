//! Tests that a disk that is much slower than its peers' is reported and avoided, unless a majority needs it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use annulus_env::sim::{Cached, OperationKind};
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::scenarios::unfit_leaders::{fill_disk, info_of_all};
use crate::sim::cluster::{Cluster, Overrides, PORT};
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::{Fault, Rng, node_name};
use crate::sim::machine::{CrashKind, PauseKind};
use crate::sim::net::ip;
use crate::sim::raw_replies;
use crate::sim::trio::preference_list;
use crate::sim::world::Host;

const SECOND: Duration = Duration::from_secs(1);
const MS: Duration = Duration::from_millis(1);
/// Most keys are in SSTables, and not in the cache.
const COLD: Overrides =
    &[("scrub-interval", "0s"), ("cache-bytes", "1MB"), ("memtable-bytes", "1MB"), ("max-pair-bytes", "256KB")];
const KEYS: u64 = 3000;
/// Each `#` is replaced by a random number.
const COMMANDS: [&str; 4] = ["MULTI\r\nINCR a#\r\nINCR b#\r\nEXEC", "INCR n#", "GET k#", "SET k# v"];

/// The calls of each command through each node, as their latency and reply.
type Calls = BTreeMap<(usize, &'static str), Vec<(Duration, String)>>;

/// A cluster whose nodes each have one client for each command.
struct Test {
    cluster: Cluster,
    calls: Rc<RefCell<Calls>>,
}

async fn repeat(host: &Host, node: usize, command: &'static str, calls: &RefCell<Calls>) {
    let mut rng = Rng((node * 100 + command.len()) as u64);
    let mut stream = host.boot.env.net.connect(SocketAddr::new(ip(node_name(node)), PORT)).await.unwrap();
    loop {
        sleep(MS * rng.below(40) as u32).await;
        let request = command.replace('#', &rng.below(KEYS).to_string()) + "\r\n";
        let begun = host.events.now();
        let Some(reply) = raw_replies::ask(&mut *stream, &request, request.lines().count()).await else { return };
        calls.borrow_mut().entry((node, command)).or_default().push((host.events.now() - begun, reply));
    }
}

impl Test {
    fn new(nodes: usize, seed: u64, overrides: Overrides) -> Test {
        let mut cluster = Cluster::with_nodes(nodes, seed, overrides);
        if overrides == COLD {
            for first in (0..KEYS).step_by(50) {
                cluster.ask(0, &String::from_iter((first..first + 50).map(|key| format!("SET k{key} {key:02000}\n"))));
            }
            (0..nodes).for_each(|node| cluster.world.machine(node_name(node)).disk().set_cached(Cached::Never));
        }
        cluster.world.advance(SETTLE_TIME);
        let calls = Rc::<RefCell<Calls>>::default();
        let shared = Rc::clone(&calls);
        cluster.world.add_host("application", move |host| {
            let calls = Rc::clone(&shared);
            async move {
                let clients = (0..nodes).flat_map(|node| COMMANDS.map(|command| repeat(&host, node, command, &calls)));
                join_all(clients).await;
            }
        });
        let mut test = Test { cluster, calls };
        test.run(SECOND);
        test
    }

    fn set_latency(&mut self, node: usize, kind: OperationKind, ms: u32) {
        self.cluster.world.machine(node_name(node)).set_disk_latency(kind, MS * ms);
    }

    /// Returns the 99th percentile of each command through each node. No call may fail.
    #[track_caller]
    fn run(&mut self, time: Duration) -> BTreeMap<(usize, &'static str), Duration> {
        self.cluster.world.advance(time);
        let mut percentiles = BTreeMap::new();
        for (client, mut calls) in self.calls.take() {
            let failed = calls.iter().find(|(_, reply)| reply.lines().any(|line| line.starts_with('-')));
            assert_eq!(failed, None, "{client:?}");
            calls.sort();
            percentiles.insert(client, calls[calls.len() * 99 / 100].0);
        }
        percentiles
    }

    fn states(&mut self) -> Vec<String> {
        info_of_all(&mut self.cluster, "cluster_disk_state")
    }

    fn takeovers(&mut self) -> Vec<String> {
        info_of_all(&mut self.cluster, "coordinated_takeovers")
    }

    fn slow_nodes(&mut self) -> Vec<usize> {
        self.states().iter().enumerate().filter(|(_, state)| *state == "slow").map(|(node, _)| node).collect()
    }
}

/// Slows down each node in turn, and lets it recover.
fn assert_avoided(mut test: Test, kind: OperationKind, ms: u32) {
    // Enough calls for a p99 that is not their maximum.
    let window = 9 * SECOND;
    let quiet = test.run(window);
    for slow in test.cluster.nodes() {
        test.set_latency(slow, kind, ms);
        test.run(5 * SECOND);
        let percentiles = test.run(window);
        for (client, before) in &quiet {
            let after = percentiles[client];
            assert!(after <= 2 * *before, "slow node {slow}, {client:?}: {after:?} after {before:?}");
        }
        assert_eq!(test.slow_nodes(), [slow]);
        test.set_latency(slow, kind, 0);
        test.run(11 * SECOND);
        assert_eq!(test.slow_nodes(), [0; 0]);
    }
}

#[test]
fn fsyncs_of_50_ms_on_one_node_at_most_double_the_latency() {
    assert_avoided(Test::new(3, 9401, &[]), OperationKind::Sync, 50);
}

#[test]
fn fsyncs_of_200_ms_on_one_node_at_most_double_the_latency() {
    assert_avoided(Test::new(3, 9402, &[]), OperationKind::Sync, 200);
}

#[test]
fn reads_of_20_ms_on_one_node_at_most_double_the_latency() {
    assert_avoided(Test::new(3, 9403, COLD), OperationKind::Read, 20);
}

#[test]
fn two_slow_disks_of_five_are_both_reported() {
    let mut test = Test::new(5, 9404, &[]);
    [0, 3].into_iter().for_each(|node| test.set_latency(node, OperationKind::Sync, 50));
    test.run(5 * SECOND);
    assert_eq!(test.slow_nodes(), [0, 3]);
    test.run(2 * SECOND);
}

#[test]
fn equally_slow_disks_move_no_leader() {
    for (kind, overrides, latencies) in [
        (OperationKind::Sync, &[][..], [50, 50, 50]),
        (OperationKind::Sync, &[], [60, 20, 20]),
        (OperationKind::Read, COLD, [20; 3]),
    ] {
        let mut test = Test::new(3, 9405, overrides);
        let takeovers = test.takeovers();
        latencies.into_iter().enumerate().for_each(|(node, ms)| test.set_latency(node, kind, ms));
        test.run(8 * SECOND);
        assert_eq!((test.slow_nodes(), test.takeovers()), (vec![], takeovers), "{kind:?} {latencies:?}");
    }
}

#[test]
fn short_delay_moves_no_leader_and_a_changing_one_moves_them_once() {
    let mut test = Test::new(3, 9406, &[]);
    let takeovers = test.takeovers();
    for ms in [100, 0, 0, 100, 0, 0] {
        test.set_latency(0, OperationKind::Sync, ms);
        test.run(SECOND);
    }
    assert_eq!((test.slow_nodes(), test.takeovers()), (vec![], takeovers));
    test.set_latency(0, OperationKind::Sync, 100);
    test.run(5 * SECOND);
    let takeovers = test.takeovers();
    for ms in [0, 0, 100, 9, 9, 9, 9, 0, 100] {
        test.set_latency(0, OperationKind::Sync, ms);
        test.run(3 * SECOND);
        assert_eq!((test.slow_nodes(), &test.takeovers()), (vec![0], &takeovers), "{ms} ms");
    }
}

#[test]
fn slow_disk_serves_whatever_needs_it() {
    for (slow, fault) in [(0, Fault::Die(1, CrashKind::Kill)), (1, Fault::Pause(2, PauseKind::Process))] {
        let mut test = Test::new(3, 9407, &[]);
        test.set_latency(slow, OperationKind::Sync, 50);
        test.run(5 * SECOND);
        assert_eq!(test.slow_nodes(), [slow]);
        for node in 0..3 {
            assert_eq!(test.cluster.ask_at(node, "ALL", "SET all 1"), "+OK\r\n");
            assert_eq!(test.cluster.ask_at(node, "ALL", "INCR all"), ":2\r\n");
            assert_eq!(test.cluster.ask_at(node, "ALL", "GET all"), "$1\r\n2\r\n");
            assert_eq!(test.cluster.ask(node, "SET all 3\nWAIT 2 1000"), "+OK\r\n:2\r\n");
        }
        test.cluster.inject(fault);
        // The calls that the failed node was running have an unknown outcome.
        test.cluster.world.advance(3 * SECOND);
        for ((_, command), calls) in test.calls.borrow_mut().iter_mut() {
            if command.starts_with("INCR") || command.starts_with("SET") {
                let first_error = calls.iter().position(|(_, reply)| reply.starts_with("-TIMEOUT"));
                first_error.map(|index| calls.remove(index));
            }
        }
        test.run(Duration::ZERO);
        assert_eq!(test.run(5 * SECOND).len(), 2 * COMMANDS.len(), "{fault:?}");
    }
}

#[test]
fn slow_disk_is_preferred_to_a_full_one() {
    for (slow, full) in [(0, 1), (1, 0)] {
        let mut test = Test::new(3, 9411, &[]);
        test.set_latency(slow, OperationKind::Sync, 50);
        test.run(5 * SECOND);
        fill_disk(&mut test.cluster, full);
        test.run(3 * SECOND);
        assert_eq!(test.states()[full], "full");
    }
}

#[test]
fn slow_disk_is_an_advisory_on_every_node() {
    let mut test = Test::new(3, 9408, &[]);
    test.set_latency(1, OperationKind::Sync, 50);
    test.run(5 * SECOND);
    let advisory = format!("{} has a slow disk", node_name(1));
    for node in 0..3 {
        let ring = test.cluster.ask(node, "RING");
        assert!(ring.split_once("advisories").unwrap().1.contains(&advisory), "{ring}");
        assert_eq!(test.cluster.http_status(node, "/ready"), Some(200));
    }
    test.cluster.world.crash("application", CrashKind::Kill);
    test.cluster.world.advance(5 * SECOND);
    let check = test.cluster.ask(0, "RING CHECK");
    assert!(check.contains("problems\r\n*0\r\n") && check.matches(&advisory).count() == 1, "{check}");
}

/// A node of the previous release would refuse the request for a probe.
#[test]
fn disks_are_not_compared_while_an_upgrade_is_held() {
    let mut test = Test::new(3, 9409, &[("upgrade-hold", "yes")]);
    test.set_latency(0, OperationKind::Sync, 50);
    test.run(6 * SECOND);
    assert_eq!(test.states(), ["ok"; 3]);
}

/// Forwarding to another data centre would take longer than the disk.
#[test]
fn slow_disk_is_not_left_for_distant_ones() {
    let mut test = Test::new(3, 9410, &[]);
    [1, 2].into_iter().for_each(|node| test.cluster.inject(Fault::Delay(0, node, 30)));
    test.run(10 * SECOND);
    test.set_latency(0, OperationKind::Sync, 30);
    test.run(6 * SECOND);
    assert_eq!(test.states(), ["ok"; 3]);
}

/// Writes until `node` reports its disk as slow.
fn slow_down(cluster: &mut Cluster, node: usize) {
    cluster.world.machine(node_name(node)).set_disk_latency(OperationKind::Sync, 25 * MS);
    for _ in 0..16 {
        cluster.expect_ok(node, "SET load 1");
        cluster.world.advance(SECOND / 4);
    }
    assert_eq!(info_of_all(cluster, "cluster_disk_state")[node], "slow");
}

/// While it is cut off, the node promises a ballot that the leader does not know. It refuses the leader's results until a
/// reproposal reads it too.
#[test]
fn slow_disk_is_repaired_after_a_failed_takeover() {
    let mut cluster = Cluster::with_nodes(3, 9412, &[]);
    cluster.world.advance(SETTLE_TIME);
    slow_down(&mut cluster, 2);
    assert_eq!(cluster.ask(0, "INCR {n}count"), ":1\r\n");
    let takeovers = info_of_all(&mut cluster, "coordinated_takeovers");
    cluster.isolate(2);
    for _ in 0..8 {
        drop(cluster.send(2, "INCR {n}other"));
        cluster.world.advance(SECOND / 4);
    }
    assert_eq!(cluster.ask(0, "INCR {n}count"), ":2\r\n");
    cluster.world.advance(3 * SECOND);
    assert_ne!(info_of_all(&mut cluster, "coordinated_takeovers")[2], takeovers[2]);
    assert_ne!(info_of_all(&mut cluster, "hints_bytes")[..2], ["0"; 2]);

    cluster.inject(Fault::Heal);
    cluster.world.advance(12 * SECOND);
    assert_eq!(info_of_all(&mut cluster, "cluster_disk_state"), ["ok", "ok", "slow"]);
    assert_eq!(info_of_all(&mut cluster, "hints_bytes"), ["0"; 3]);
    assert_eq!(cluster.ask_at(0, "ALL", "INCR {n}count"), ":3\r\n");
}

#[test]
fn slow_disk_is_preferred_to_a_hung_one() {
    for (slow, hung) in [(0, 1), (1, 0)] {
        let mut cluster = Cluster::with_nodes(3, 9413, &[]);
        cluster.world.advance(SETTLE_TIME);
        slow_down(&mut cluster, slow);
        cluster.world.slow_down(node_name(hung), 60 * SECOND);
        cluster.world.advance(10 * MS);
        cluster.expect_ok(2, "SET unsynced 1");
        cluster.world.advance(2 * SECOND);
        for (node, key) in cluster.nodes().into_iter().cycle().zip(0..9) {
            assert_eq!(cluster.ask(node, &format!("INCR n{key}")), ":1\r\n", "through node {node}");
            let reply = cluster.ask(node, &format!("MULTI\nINCR a{key}\nINCR b{key}\nEXEC"));
            assert!(reply.ends_with(":1\r\n:1\r\n"), "through node {node}: {reply}");
        }
    }
}

/// Each step of its takeover needs an fsync, and together they outlast the request timeout before the disk is reported.
#[test]
fn leader_that_returns_with_a_slow_disk_fails_no_command_of_the_others() {
    let mut test = Test::new(3, 9420, &[("placement", "groups"), ("exactly-once-updates", "yes")]);
    let leader = preference_list(&mut test.cluster, "key")[0];
    test.cluster.inject(Fault::Pause(leader, PauseKind::Process));
    test.cluster.world.advance(3 * SECOND);
    test.set_latency(leader, OperationKind::Sync, 400);
    test.cluster.inject(Fault::GoOn(leader));
    test.cluster.world.advance(10 * SECOND);
    test.calls.borrow_mut().retain(|(node, _), _| *node != leader);
    assert_eq!(test.run(Duration::ZERO).len(), 2 * COMMANDS.len());
}
