//! Tests `RING CHECK`, and the limits that change at run time.

use std::time::Duration;

use crate::sim::cluster::Cluster;
use crate::sim::faults::{Fault, FaultKind, random_script_of};
use crate::sim::machine::CrashKind;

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

#[test]
fn replacement_is_unready_until_it_has_its_data() {
    let mut cluster = Cluster::with_nodes(3, 5502, &[("move-bandwidth", "20KB")]);
    let value = "x".repeat(10_000);
    (0..40).for_each(|key| cluster.expect_ok(0, &format!("SET k{key} {value}")));
    cluster.lose_disk(2, 0);
    cluster.inject(Fault::Start(2));
    wait_for(&mut cluster, 0, "RING CHECK STOP", "three: the node replaces a lost one");
    cluster.expect_ok(0, "RING CONFIG SET move-bandwidth 1GB");
    wait_for(&mut cluster, 0, "RING CHECK STOP", PASSED);
    assert!(cluster.ask(2, "INFO keyspace").contains("keys=40,"));
}

#[test]
fn check_passes_again_after_random_faults() {
    for seed in 5503..5505 {
        let mut cluster = Cluster::with_nodes(3, seed, &[]);
        let script = random_script_of(seed, 10 * SECOND, &[FaultKind::Deaths, FaultKind::Links, FaultKind::Stops]);
        cluster.play(&script);
        cluster.heal_all(&script);
        wait_for(&mut cluster, 0, "RING CHECK", PASSED);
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
