//! Tests `/ready`, `RING CHECK`, and the limits that change at run time.

use std::cell::Cell;
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use annulus_kv::ledger::Ledger;

use crate::sim::cluster::{Cluster, PORT};
use crate::sim::faults::{Fault, FaultKind, node_name, random_script_of};
use crate::sim::machine::CrashKind;
use crate::sim::net::ip;
use crate::sim::raw_replies;
use crate::sim::world::Host;

const SECOND: Duration = Duration::from_secs(1);
const PASSED: &str = "ok\r\n:1\r\n";
const PERMANENT: &str = "permanent\r\n:1\r\n";

#[track_caller]
fn wait_for(cluster: &mut Cluster, node: usize, command: &str, text: &str) {
    let end = cluster.world.elapsed() + 90 * SECOND;
    loop {
        let reply = cluster.try_ask(node, command).unwrap_or_default();
        if reply.contains(text) {
            return;
        }
        assert!(cluster.world.elapsed() < end, "{command}: {reply}");
        cluster.world.advance(SECOND / 4);
    }
}

#[test]
fn second_node_cannot_stop_until_the_first_is_back() {
    for count in [3, 5] {
        let mut cluster = Cluster::with_nodes(count, 5501, &[]);
        wait_for(&mut cluster, 0, "RING CHECK", PASSED);
        assert!(cluster.ask(0, "RING CHECK STOP").contains(PASSED));
        assert!(cluster.ask(0, "RING CHECK STOP one two").contains(PERMANENT));
        cluster.inject(Fault::Die(2, CrashKind::Kill));
        let reply = cluster.ask(0, "RING CHECK STOP");
        assert!(reply.contains("QUORUM would fail") && reply.contains("three: the node does not answer"), "{reply}");
        assert!(!reply.contains(PERMANENT), "{reply}");
        assert!(cluster.ask(0, "RING CHECK STOP three").contains(PASSED));
        cluster.inject(Fault::Start(2));
        wait_for(&mut cluster, 0, "RING CHECK STOP", PASSED);
        cluster.inject(Fault::Die(0, CrashKind::Kill));
        cluster.world.advance(SECOND);
        (0..20).for_each(|key| cluster.expect_ok(1, &format!("SET k{key} v")));
    }
}

/// All nodes ask for a reservation at once, and then again in turn. Expects that `allowed` of them get one.
fn race_for_reservations(mut cluster: Cluster, allowed: usize) {
    const RESERVE: &str = "RING RESERVE 600";
    wait_for(&mut cluster, 0, "RING CHECK", PASSED);
    let mut nodes = cluster.nodes();
    let pending: Vec<_> = nodes.iter().map(|node| cluster.send(*node, RESERVE)).collect();
    let replies: Vec<_> = pending.iter().map(|reply| cluster.await_reply(reply).unwrap()).collect();
    let passed = replies.iter().filter(|reply| reply.contains(PASSED)).count();
    assert!((1..=allowed).contains(&passed), "{replies:?}");
    cluster.world.advance(SECOND);
    nodes.retain(|node| cluster.ask(*node, RESERVE).contains(PASSED));
    assert_eq!(nodes.len(), allowed, "{replies:?}");
}

#[test]
fn concurrent_reservations_to_stop_keep_a_quorum() {
    for seed in 5510..5513 {
        race_for_reservations(Cluster::with_nodes(3, seed, &[]), 1);
    }
    race_for_reservations(Cluster::with_nodes(5, 5513, &[("replicas", "5")]), 2);
}

/// Each node is reserved through itself, and then through the node that is to stop next.
#[test]
fn reservation_to_stop_ends_when_its_node_is_back() {
    let mut cluster = Cluster::with_nodes(3, 5514, &[]);
    for turn in 0..6 {
        let (node, next) = (turn % 3, (turn + 1) % 3);
        let asked = if turn < 3 { node } else { next };
        wait_for(&mut cluster, asked, &format!("RING RESERVE 3600 {}", node_name(node)), PASSED);
        cluster.world.advance(3 * SECOND);
        let reply = cluster.ask(next, "RING CHECK STOP");
        assert!(reply.contains(&format!("{}: the node has a reservation", node_name(node))), "{reply}");
        cluster.inject(Fault::Die(node, CrashKind::Kill));
        assert!(!cluster.ask(next, "RING RESERVE 3600").contains(PASSED));
        cluster.inject(Fault::Start(node));
    }
    wait_for(&mut cluster, 0, "RING CHECK", PASSED);
}

#[test]
fn reservation_to_stop_outlasts_the_restart_of_another_node_and_expires() {
    let mut cluster = Cluster::with_nodes(3, 5515, &[]);
    wait_for(&mut cluster, 0, "RING RESERVE 60 two", PASSED);
    cluster.inject(Fault::Die(0, CrashKind::Kill));
    cluster.inject(Fault::Start(0));
    cluster.world.advance(45 * SECOND);
    for command in ["RING CHECK", "RING CHECK STOP", "RING RESERVE 60"] {
        let reply = cluster.ask(0, command);
        assert!(reply.contains("two: the node has a reservation") && !reply.contains(PERMANENT), "{command}: {reply}");
    }
    cluster.world.advance(20 * SECOND);
    assert!(cluster.ask(2, "RING RESERVE 60").contains(PASSED));
}

#[test]
fn replacement_is_unready_until_it_has_its_data() {
    let mut cluster = Cluster::with_nodes(3, 5502, &[("move-bandwidth", "20KB")]);
    let value = "x".repeat(10_000);
    (0..40).for_each(|key| cluster.expect_ok(0, &format!("SET k{key} {value}")));
    cluster.lose_disk(2, 0);
    cluster.inject(Fault::Start(2));
    wait_for(&mut cluster, 0, "RING CHECK STOP", "three: the node replaces a lost one");
    assert_eq!(cluster.http_status(2, "/ready"), Some(503));
    cluster.expect_ok(0, "RING CONFIG SET move-bandwidth 1GB");
    wait_for(&mut cluster, 0, "RING CHECK STOP", PASSED);
    assert!(cluster.ask(2, "INFO keyspace").contains("keys=40,"));
    assert_eq!(cluster.http_status(2, "/ready"), Some(200));
}

/// At the lower limit, the repair would take minutes.
#[test]
fn quarantined_node_is_unready_until_a_higher_repair_bandwidth_has_repaired_it() {
    let mut cluster = Cluster::with_nodes(3, 5506, &[]);
    wait_for(&mut cluster, 0, "RING CHECK", PASSED);
    cluster.expect_ok(0, "RING CONFIG SET repair-bandwidth 10KB");
    let snapshot = cluster.world.machine(node_name(2)).copy_disk();
    Ledger::open(Arc::new(snapshot.clone()), Path::new("/data")).unwrap().mark_restored(1).unwrap();
    let value = "x".repeat(40_000);
    (0..100).for_each(|key| cluster.expect_ok(0, &format!("SET k{key} {value}")));
    cluster.inject(Fault::Die(2, CrashKind::Kill));
    cluster.world.machine(node_name(2)).set_disk(snapshot);
    cluster.inject(Fault::Start(2));
    cluster.world.advance(20 * SECOND);
    let reply = cluster.ask(0, "RING CHECK STOP");
    assert!(reply.contains("three: the node is quarantined"), "{reply}");
    assert!(cluster.ask(2, "RING").contains("raise `repair-bandwidth`"));
    assert_eq!(["/ready", "/health"].map(|path| cluster.http_status(2, path)), [Some(503), Some(200)]);
    assert_eq!(cluster.http_status(0, "/ready"), Some(200));
    cluster.expect_ok(0, "RING CONFIG SET repair-bandwidth 1GB");
    wait_for(&mut cluster, 0, "RING CHECK STOP", PASSED);
    assert_eq!(cluster.http_status(2, "/ready"), Some(200));
}

/// Asks three nodes in turn for each report, and counts the answers.
async fn poll_reports(host: Host, answers: Rc<Cell<usize>>) {
    let commands = ["RING", "RING CHECK", "RING CHECK STOP", "RING HOTKEYS", "RING SLOWLOG"];
    for (turn, command) in commands.into_iter().cycle().enumerate() {
        let ask = async {
            let mut stream = host.boot.env.net.connect(SocketAddr::new(ip(node_name(turn % 3)), PORT)).await.ok()?;
            raw_replies::ask(&mut *stream, &format!("{command}\r\n"), 1).await
        };
        if let Ok(Some(reply)) = tokio::time::timeout(3 * SECOND, ask).await {
            assert!(reply.starts_with('*') || reply.starts_with("-LOADING"), "{command}: {reply}");
            answers.set(answers.get() + 1);
        }
        tokio::time::sleep(SECOND / 5).await;
    }
}

#[test]
fn reports_work_during_random_faults_and_are_complete_afterwards() {
    for (seed, count) in [(5503, 3), (5504, 5)] {
        let mut cluster = Cluster::with_nodes(count, seed, &[]);
        let answers = Rc::new(Cell::new(0));
        let shared = Rc::clone(&answers);
        cluster.world.add_host("application", move |host| poll_reports(host, Rc::clone(&shared)));
        let script = random_script_of(seed, 10 * SECOND, &[FaultKind::Deaths, FaultKind::Links, FaultKind::Stops]);
        cluster.play(&script);
        assert!(answers.get() > 0);
        cluster.heal_all(&script);
        wait_for(&mut cluster, 0, "RING CHECK", PASSED);
        for command in ["RING HOTKEYS", "RING SLOWLOG"] {
            wait_for(&mut cluster, 0, command, "missing-nodes\r\n*0\r\n");
        }
    }
}

#[test]
fn request_timeout_changes_at_run_time_and_survives_a_restart() {
    let mut cluster = Cluster::with_nodes(3, 5505, &[]);
    cluster.expect_ok(1, "RING CONFIG SET request-timeout 100ms repair-bandwidth 1MB");
    cluster.inject(Fault::Die(0, CrashKind::Kill));
    cluster.inject(Fault::Start(0));
    wait_for(&mut cluster, 0, "RING CHECK", PASSED);
    (1..3).for_each(|other| cluster.inject(Fault::Delay(0, other, 100)));
    let reply = cluster.ask(0, "SET k v");
    assert!(reply.starts_with("-TIMEOUT"), "{reply}");
    cluster.expect_ok(0, "CONFIG SET request-timeout 2s");
    cluster.expect_ok(0, "SET k v");
}
