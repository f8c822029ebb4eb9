//! What an application sees through one node while the others are stopped, started, added, removed, killed or frozen.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;

use crate::scenarios::replication_factor::is_placed;
use crate::sim::application::{Application, Call, assert_served};
use crate::sim::cluster::{Cluster, PORT};
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::{CrashKind, PauseKind};
use crate::sim::net::ip;
use crate::sim::raw_replies;
use crate::sim::world::Host;

const SECOND: Duration = Duration::from_secs(1);

/// Links of different latencies keep results in flight while the nodes learn of a change one after another.
fn found(nodes: usize, seed: u64) -> Cluster {
    let mut cluster = Cluster::with_nodes(nodes, seed, &[]);
    cluster.world.advance(SETTLE_TIME);
    for one in 0..nodes {
        for other in 0..one {
            cluster.inject(Fault::Delay(one, other, 2 + 2 * ((one + other) as u64 % 3)));
        }
    }
    cluster
}

fn wait_for_ring(cluster: &mut Cluster, node: usize, is_done: impl Fn(&str) -> bool) {
    let end = cluster.world.elapsed() + 60 * SECOND;
    while !is_done(&cluster.ask(node, "RING")) {
        assert!(cluster.world.elapsed() < end, "{}", cluster.ask(node, "RING"));
        cluster.world.advance(SECOND / 20);
    }
}

fn wait_for_moves(cluster: &mut Cluster, node: usize) {
    wait_for_ring(cluster, node, |ring| !ring.contains("moving-arcs\r\n:0\r\n"));
    wait_for_ring(cluster, node, is_placed);
    cluster.world.advance(SECOND / 2);
}

#[test]
fn rolling_restart_fails_no_call() {
    for (nodes, home) in [(3, 0), (3, 2), (5, 4)] {
        let mut cluster = found(nodes, 5330);
        let application = Application::start(&mut cluster, home);
        for node in (0..nodes).filter(|node| *node != home) {
            cluster.send(node, "SHUTDOWN");
            cluster.world.advance_until(2 * SECOND, |events| events.count(node_name(node), "ended") > 0);
            cluster.inject(Fault::Die(node, CrashKind::Kill));
            cluster.world.advance(SECOND / 2);
            cluster.inject(Fault::Start(node));
            cluster.wait_for_all();
            cluster.world.advance(SECOND);
        }
        assert_served(application.finish(&mut cluster), SECOND);
    }
}

#[test]
fn join_fails_no_call() {
    let mut cluster = found(3, 5331);
    cluster.join(0);
    // Partitions start to move ten seconds after a node joins.
    cluster.world.advance(8 * SECOND);
    let application = Application::start(&mut cluster, 2);
    wait_for_moves(&mut cluster, 2);
    assert_served(application.finish(&mut cluster), SECOND);
}

#[test]
fn decommission_fails_no_call() {
    let mut cluster = found(5, 5332);
    let application = Application::start(&mut cluster, 4);
    cluster.leave(4, &[0]);
    cluster.wait_until_ended(0, 60 * SECOND);
    cluster.world.advance(SECOND / 2);
    assert_served(application.finish(&mut cluster), SECOND);
}

/// Repeats `command` through the first node until that closes the connection. Logs each error, and each success.
async fn repeat_until_closed(host: &Host, command: &str) {
    let mut stream = host.boot.env.net.connect(SocketAddr::new(ip(node_name(0)), PORT)).await.unwrap();
    while let Some(reply) = raw_replies::ask(&mut *stream, &format!("{command}\r\n"), 1).await {
        host.log(&if reply.starts_with('-') { format!("failed: {reply}") } else { format!("done: {command}") });
        tokio::time::sleep(SECOND / 50).await;
    }
    host.log("closed");
}

#[test]
fn clients_of_a_decommissioned_node_are_disconnected_without_an_error() {
    const COMMANDS: [&str; 5] = ["INCR n", "SET k v", "GET k", "MSET a 1 b 2", "BLPOP empty 0.05"];
    for (nodes, seed) in [(4, 5340), (5, 5341)] {
        let mut cluster = found(nodes, seed);
        cluster.world.add_host("application", |host| async move {
            join_all(COMMANDS.map(|command| repeat_until_closed(&host, command))).await;
        });
        cluster.leave(1, &[0]);
        cluster.wait_until_ended(0, 60 * SECOND);
        let events = &cluster.world.events;
        let failures: Vec<String> = events.text().lines().filter(|it| it.contains("failed")).map(Into::into).collect();
        assert!(failures.is_empty(), "{failures:#?}");
        assert_eq!(events.count("application", "closed"), COMMANDS.len());
        let increments = events.count("application", "done: INCR");
        assert_eq!(cluster.get(1, "n"), Some(increments.to_string()), "every executed command has had its reply");
    }
}

#[test]
fn change_of_the_replication_factor_fails_no_call() {
    let mut cluster = found(3, 5333);
    let application = Application::start(&mut cluster, 2);
    for factor in [2, 3] {
        cluster.expect_ok(2, &format!("RING REPLICAS {factor}"));
        wait_for_moves(&mut cluster, 2);
    }
    assert_served(application.finish(&mut cluster), SECOND);
}

/// Only the single updates that were sent to the node before its failure was noticed may fail, and none at its return.
fn check_outage(nodes: usize, fault: Fault, length: Duration, repair: Fault, limit: Duration) {
    let mut cluster = Cluster::with_nodes(nodes, 5334, &[]);
    cluster.world.advance(SETTLE_TIME);
    let application = Application::start(&mut cluster, 2);
    let noticed = cluster.world.elapsed() + SECOND / 10;
    cluster.inject(fault);
    cluster.world.advance(length);
    cluster.inject(repair);
    cluster.wait_for_all();
    cluster.world.advance(SECOND);
    let is_lost = |call: &Call| {
        call.is_single_update()
            && call.begun < noticed
            && call.reply.starts_with("-TIMEOUT")
            && call.latency < limit + SECOND / 2
    };
    assert_served(application.finish(&mut cluster).into_iter().filter(|call| !is_lost(call)), limit);
}

#[test]
fn kill_and_restart_stall_calls_for_at_most_half_a_second() {
    for (nodes, node) in [(3, 0), (5, 1)] {
        check_outage(nodes, Fault::Die(node, CrashKind::Kill), SECOND, Fault::Start(node), SECOND / 2);
    }
}

/// The other nodes close their connections meanwhile.
#[test]
fn freeze_and_wake_up_stall_calls_for_at_most_two_seconds() {
    for (nodes, node) in [(3, 0), (5, 1)] {
        check_outage(nodes, Fault::Pause(node, PauseKind::Process), 4 * SECOND, Fault::GoOn(node), 2 * SECOND);
    }
}
