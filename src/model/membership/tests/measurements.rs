//! The measurements behind this module's constants. Run these tests with `--nocapture` to print them.

use std::time::Duration;

use annulus_base::types::{Incarnation, NodeId};
use tokio::time::Instant;

use crate::membership::tests::sim::{GossipSim, INTERVAL, JITTERY, NetworkModel, id};
use crate::membership::{
    FAN_OUT, GossipDelta, Key, Liveness, MAX_MESSAGE_BYTES, Membership, NodeDelta, Options, VersionedValue, ZonedMember,
};

const MINUTE: Duration = Duration::from_secs(60);

/// A cluster in which all nodes know each other.
fn converged(seed: u64, count: usize, network: NetworkModel) -> GossipSim {
    let mut cluster = GossipSim::new(seed, count, network);
    cluster.run(12 * INTERVAL);
    cluster
}

/// Seconds until all nodes know of a change at node `at`.
fn propagation_seconds(cluster: &mut GossipSim, at: usize, text: &[u8]) -> f64 {
    cluster.nodes[at].set(Key::LOAD, text).expect("small");
    cluster.run_until(MINUTE, |cluster| cluster.nodes.iter().all(|node| node.value(id(at), Key::LOAD) == Some(text)))
}

#[test]
fn change_reaches_a_hundred_nodes_in_seconds() {
    for fan_out in 1..=FAN_OUT {
        let mut cluster = converged(1, 100, NetworkModel { fan_out, ..JITTERY });
        let (began, messages, bytes) = (cluster.now, cluster.messages, cluster.bytes);
        let times = [b"one", b"two"].map(|text| propagation_seconds(&mut cluster, 7, text));
        let node_seconds = (cluster.now - began).as_secs_f64() * 100.0;
        let messages = (cluster.messages - messages) as f64 / node_seconds;
        let bytes = (cluster.bytes - bytes) as f64 / node_seconds;
        println!(
            "fan-out {fan_out}: all know after {times:.1?} s; {messages:.1} messages, {:.1} KB per node per second, \
             longest {:.1} KB",
            bytes / 1e3,
            cluster.longest as f64 / 1e3
        );
        assert!(cluster.longest <= MAX_MESSAGE_BYTES);
        if fan_out == FAN_OUT {
            assert!(
                times.iter().all(|seconds| *seconds <= 5.0) && messages < 9.0 && bytes < 20e3,
                "{times:?} {messages} {bytes}"
            );
        }
    }
}

#[test]
fn a_dead_node_is_down_everywhere_in_seconds() {
    let mut cluster = converged(2, 100, JITTERY);
    cluster.kill(17);
    let silent = cluster.run_until(MINUTE, |cluster| cluster.is_down_for_all(17, 0));
    cluster.kill(40);
    cluster.close_connections(40);
    let closed = cluster.run_until(MINUTE, |cluster| cluster.is_down_for_all(40, 0));
    println!("100 nodes: a dead node is down everywhere after {silent:.1} s, with closed connections {closed:.1} s");
    assert!(silent < 9.0 && closed < silent);
    assert_eq!(cluster.false_alarms(), 0);
}

#[test]
fn three_nodes_notice_a_dead_one_soon() {
    let mut silent = Vec::new();
    let mut closed = Vec::new();
    for seed in 0..20 {
        let mut cluster = converged(seed, 3, JITTERY);
        cluster.kill(0);
        silent.push(cluster.run_until(MINUTE, |cluster| cluster.is_down_for_all(0, 0)));
        cluster.restart(0, 2);
        cluster.run(20 * INTERVAL);
        cluster.kill(0);
        cluster.close_connections(0);
        closed.push(cluster.run_until(MINUTE, |cluster| cluster.is_down_for_all(0, 0)));
    }
    silent.sort_by(f64::total_cmp);
    closed.sort_by(f64::total_cmp);
    println!(
        "3 nodes: median {:.1} s, last {:.1} s; connections closed {:.1} s, {:.1} s",
        silent[10], silent[19], closed[10], closed[19]
    );
    assert!(silent[19] < 10.0 && closed[19] < 6.0);
}

#[test]
fn an_hour_of_loss_and_jitter_raises_no_false_alarm() {
    for count in [3, 8] {
        let mut cluster = converged(3, count, JITTERY);
        let mut alarms = 0;
        for _ in 0..3600 {
            cluster.run(INTERVAL);
            alarms += cluster.false_alarms();
        }
        println!("{count} nodes: {alarms} false alarms in an hour");
        assert_eq!(alarms, 0);
    }
}

/// The limit allows for a debug build on a busy machine. It guards against decoding accusations for each pair of nodes,
/// which takes ten times as long.
#[test]
fn liveness_of_a_hundred_nodes_takes_milliseconds() {
    let ids: Vec<NodeId> = (0..100).map(id).collect();
    let (dead, alive) = ids.split_at(50);
    let options = Options { me: alive[0], incarnation: Incarnation(1), interval: INTERVAL };
    let mut node = Membership { full_digest_members: usize::MAX, ..Membership::new(options, Duration::ZERO) };
    let zone = |id: &NodeId| ZonedMember { id: *id, zone: id.to_string() };
    node.set_members(&ids.iter().map(zone).collect::<Vec<_>>(), &[], Duration::ZERO);
    let accusations: Vec<(NodeId, Incarnation, u64)> = dead.iter().map(|id| (*id, Incarnation(1), 1)).collect();
    let value = postcard::to_vec(&accusations).expect("plain values");
    let delta = |id: &NodeId| {
        let is_dead = dead.contains(id);
        let entries = Some(VersionedValue { key: Key::SUSPECTS, version: 1, value: value.clone().into() });
        let entries = entries.filter(|_| !is_dead).into_iter().collect();
        let heartbeat = if is_dead { 1 } else { 20 };
        NodeDelta { node: *id, incarnation: Incarnation(1), heartbeat, since: 0, entries }
    };
    let now = Duration::from_secs(20);
    node.apply(&GossipDelta { nodes: dead.iter().map(delta).collect() }, Duration::from_secs(1));
    node.apply(&GossipDelta { nodes: alive.iter().map(delta).collect() }, now);
    let mut best = Duration::MAX;
    for _ in 0..5 {
        let begun = Instant::now();
        let down = ids.iter().filter(|id| matches!(node.liveness(**id, now), Liveness::Down(_))).count();
        best = best.min(begun.elapsed());
        assert_eq!(down, dead.len());
    }
    println!("100 nodes, 50 of them down: all standings in {best:?}");
    assert!(best < Duration::from_millis(100), "{best:?}");
}
