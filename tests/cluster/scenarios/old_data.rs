//! Tests of nodes whose ledger has a protocol level at which this version does not serve. `tests/redis/upgrade.rs` opens the real
//! data of such releases.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use annulus_kv::ledger::{Facts, Ledger};
use annulus_model::membership::ProtocolLevel;

use crate::scenarios::upgrade_hold::expect_level;
use crate::sim::cluster::Cluster;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;

const SECOND: Duration = Duration::from_secs(1);
const DATA: &str = "/data";
const TRANSFER: &str = "MULTI\nDECR from\nINCR to\nEXEC";

fn facts(cluster: &mut Cluster, node: usize) -> Facts {
    Ledger::peek(&cluster.world.machine(node_name(node)).disk(), Path::new(DATA)).unwrap()
}

/// Kills a node, and gives it the ledger of a release of `level`.
fn kill_at_level(cluster: &mut Cluster, node: usize, level: u8) {
    cluster.inject(Fault::Die(node, CrashKind::Kill));
    let ledger = Ledger::open(Arc::new(cluster.world.machine(node_name(node)).disk()), Path::new(DATA)).unwrap();
    let lower = |facts: &mut Facts| {
        facts.formats = ProtocolLevel(level).formats();
        facts.floor_lsns.clear();
    };
    ledger.update(lower).unwrap();
}

/// Three nodes that were killed `delay` after the start of their second transfer.
fn killed_cluster(level: u8, delay: Duration) -> Cluster {
    let mut cluster = Cluster::with_nodes(3, 9301, &[]);
    cluster.world.advance(3 * SECOND);
    assert!(cluster.ask(0, TRANSFER).ends_with(":-1\r\n:1\r\n"));
    for (one, other) in [(0, 1), (0, 2), (1, 2)] {
        cluster.inject(Fault::Delay(one, other, 5));
    }
    cluster.send(1, TRANSFER);
    cluster.world.advance(delay);
    (0..3).for_each(|node| kill_at_level(&mut cluster, node, level));
    cluster
}

fn start(cluster: &mut Cluster, nodes: &[usize]) {
    nodes.iter().for_each(|node| cluster.inject(Fault::Start(*node)));
    cluster.world.advance(10 * SECOND);
}

#[track_caller]
fn expect_whole_transfers(cluster: &mut Cluster, node: usize) {
    let reply = cluster.ask(node, TRANSFER);
    assert!(reply.ends_with(":-2\r\n:2\r\n") || reply.ends_with(":-3\r\n:3\r\n"), "{reply}");
}

#[test]
fn nodes_that_were_killed_in_a_transaction_load_until_all_have_started() {
    for (level, delay_ms) in [(1, 15), (2, 25), (2, 35)] {
        let mut cluster = killed_cluster(level, Duration::from_millis(delay_ms));
        let before = facts(&mut cluster, 0);
        start(&mut cluster, &[0, 1]);
        let reply = cluster.ask(0, "GET to");
        assert!(reply.starts_with("-LOADING"), "{reply}");
        assert_eq!(facts(&mut cluster, 0), before);
        start(&mut cluster, &[2]);
        expect_level(&mut cluster, &[0, 1, 2], ProtocolLevel::LATEST.0);
        expect_whole_transfers(&mut cluster, 2);
    }
}

#[test]
fn one_node_with_the_flag_continues_without_a_member_which_can_still_follow() {
    let mut cluster = killed_cluster(2, Duration::from_millis(25));
    start(&mut cluster, &[0, 1]);
    let info = cluster.ask(0, "INFO");
    assert!(info.contains(&format!("--upgrade-without {}\r", node_name(2))), "{info}");
    cluster.set_overrides(vec![("upgrade-without", node_name(2))].leak());
    cluster.inject(Fault::Die(0, CrashKind::Kill));
    start(&mut cluster, &[0]);
    expect_level(&mut cluster, &[0, 1], ProtocolLevel::OLDEST.0);
    expect_whole_transfers(&mut cluster, 1);
    cluster.set_overrides(&[]);
    start(&mut cluster, &[2]);
    expect_level(&mut cluster, &[0, 1, 2], ProtocolLevel::LATEST.0);
}

#[test]
fn member_that_has_stopped_again_is_waited_for() {
    let mut cluster = killed_cluster(2, SECOND);
    start(&mut cluster, &[0, 1]);
    cluster.inject(Fault::Die(1, CrashKind::Kill));
    cluster.world.advance(10 * SECOND);
    start(&mut cluster, &[2]);
    assert!(cluster.ask(0, "GET to").starts_with("-LOADING"));
}

#[test]
fn held_node_exits_unchanged_and_the_others_wait_for_it() {
    let mut cluster = killed_cluster(2, SECOND);
    let before = facts(&mut cluster, 2);
    start(&mut cluster, &[0, 1]);
    cluster.set_overrides(&[("upgrade-hold", "yes")]);
    start(&mut cluster, &[2]);
    let said = cluster.world.events.last_of(node_name(2));
    assert!(said.contains("upgrade-hold keeps it at level 2") && said.contains("RING FINALIZE"), "{said}");
    assert_eq!(facts(&mut cluster, 2), before);
    assert!(cluster.ask(0, "GET to").starts_with("-LOADING"));
}
