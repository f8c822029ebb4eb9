//! Tests that commands for all members keep no client waiting for a frozen one, and lose nothing to one that only pauses.

use std::time::Duration;

use crate::scenarios::pubsub::subscriber;
use crate::sim::cluster::Cluster;
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::Fault;
use crate::sim::machine::PauseKind;
use crate::sim::trio::{Trio, preference_list};

const SECOND: Duration = Duration::from_secs(1);
const LIMIT: Duration = Duration::from_millis(50);

#[track_caller]
fn ask_quickly(trio: &mut Trio, node: usize, command: &str) -> String {
    let begun = trio.world.elapsed();
    let reply = trio.ask(node, command);
    let time = trio.world.elapsed() - begun;
    assert!(time < LIMIT, "{command} through node {node} took {time:?}");
    reply
}

/// Three nodes, of which the last two have a subscriber.
fn found_with_subscribers(seed: u64) -> Trio {
    let mut trio = Trio::found(seed);
    trio.world.add_host("first", |host| subscriber(host, 1));
    trio.world.add_host("second", |host| subscriber(host, 2));
    trio.world.advance(SETTLE_TIME);
    assert_eq!(trio.ask(0, "PUBLISH news start"), ":2\r\n");
    trio
}

#[test]
fn publish_does_not_wait_for_a_frozen_member() {
    let mut trio = found_with_subscribers(9420);
    trio.inject(Fault::Pause(2, PauseKind::Process));
    for round in 0..100 {
        assert_eq!(ask_quickly(&mut trio, round % 2, "PUBLISH news x"), ":1\r\n");
        trio.world.advance(LIMIT);
    }
    assert_eq!(trio.world.events.count("first", "heard $1 x "), 100);
}

#[test]
fn publish_waits_for_a_member_that_pauses_briefly() {
    let mut trio = found_with_subscribers(9425);
    trio.inject(Fault::Pause(2, PauseKind::Process));
    let pending = trio.send(0, "PUBLISH news x");
    trio.world.advance(LIMIT / 2);
    trio.inject(Fault::GoOn(2));
    assert_eq!(trio.await_reply(&pending).unwrap(), ":2\r\n");
}

#[test]
fn pubsub_waits_for_a_paused_member_but_only_once_for_a_frozen_one() {
    let mut trio = found_with_subscribers(9421);
    trio.inject(Fault::Pause(2, PauseKind::Process));
    let pending = trio.send(0, "PUBSUB NUMSUB news");
    trio.world.advance(SECOND / 5);
    trio.inject(Fault::GoOn(2));
    assert!(trio.await_reply(&pending).unwrap().ends_with(":2\r\n"));
    trio.inject(Fault::Pause(2, PauseKind::Process));
    trio.ask(0, "PUBSUB NUMSUB news");
    trio.world.advance(SECOND / 10);
    assert!(ask_quickly(&mut trio, 0, "PUBSUB NUMSUB news").ends_with(":1\r\n"));
}

#[test]
fn publish_counts_the_subscribers_of_a_distant_member() {
    let mut trio = found_with_subscribers(9422);
    trio.inject(Fault::Delay(0, 2, 60));
    trio.world.advance(20 * SECOND);
    assert!((0..20).all(|_| trio.ask(0, "PUBLISH news x") == ":2\r\n"));
}

/// The messages exceed the queue to that member, and the buffers of the connection.
#[test]
fn paused_member_gets_every_message() {
    const MESSAGES: usize = 400;
    let mut trio = found_with_subscribers(9423);
    trio.expect_ok(0, "RING CONFIG SET client-output-buffer-limit \"pubsub 0 0 0\"");
    trio.world.advance(SECOND);
    trio.inject(Fault::Pause(2, PauseKind::Process));
    let publish = format!("PUBLISH news {}\n", "x".repeat(60_000));
    let pending = Vec::from_iter((0..20).map(|_| trio.send(0, &publish.repeat(MESSAGES / 20))));
    trio.world.advance(SECOND / 4);
    trio.inject(Fault::GoOn(2));
    pending.iter().for_each(|pending| drop(trio.await_reply(pending).unwrap()));
    trio.world.advance(SECOND);
    assert_eq!(["first", "second"].map(|name| trio.world.events.count(name, "heard $60000 ")), [MESSAGES; 2]);
}

/// Starts a backup through `node`, and reads through it until the backup has its snapshot. Returns the number of nodes that keep it.
fn start_backup_beside_reads(trio: &mut Trio, node: usize, end_of_pause: Option<(usize, Duration)>) -> usize {
    let (begun, pending) = (trio.world.elapsed(), trio.send(node, "BACKUP START"));
    while !pending.is_finished() {
        assert_eq!(ask_quickly(trio, node, "GET k"), "$1\r\nv\r\n");
        if let Some((paused, _)) = end_of_pause.filter(|(_, time)| trio.world.elapsed() - begun > *time) {
            trio.inject(Fault::GoOn(paused));
        }
    }
    let reply = trio.await_reply(&pending).unwrap();
    let (_, nodes) = reply.split_once("nodes\r\n*").unwrap_or_else(|| panic!("{reply}"));
    nodes[..1].parse().unwrap()
}

#[test]
fn start_of_a_backup_delays_no_read_beside_a_frozen_member() {
    for frozen in 0..3 {
        for (end_of_pause, keeping_nodes) in [(None, 2), (Some((frozen, SECOND / 5)), 3)] {
            let mut trio = Trio::found(9424);
            trio.world.advance(SETTLE_TIME);
            trio.expect_ok(0, "MSET k v other v");
            trio.world.advance(SECOND / 10);
            trio.inject(Fault::Pause(frozen, PauseKind::Process));
            assert_eq!(start_backup_beside_reads(&mut trio, (frozen + 1) % 3, end_of_pause), keeping_nodes, "{frozen}");
        }
    }
}

/// Its successor sends it little while it leads, and much while it is frozen. So most of their round trips are long ones.
#[test]
fn leader_that_freezes_again_is_replaced_as_quickly_as_the_first_time() {
    let mut cluster = Cluster::with_nodes(3, 9426, &[("placement", "groups")]);
    cluster.world.advance(SETTLE_TIME);
    let increment = "MULTI\nINCR key\nINCR {key}other\nEXEC";
    cluster.ask(0, increment);
    let replicas = preference_list(&mut cluster, "key");
    for round in 0..3 {
        cluster.inject(Fault::Pause(replicas[0], PauseKind::Process));
        let frozen_at = cluster.world.elapsed();
        while cluster.world.elapsed() - frozen_at < 2 * SECOND {
            let begun = cluster.world.elapsed();
            let reply = cluster.ask(replicas[2], increment);
            let time = cluster.world.elapsed() - begun;
            assert!(!reply.contains('-') && time < SECOND, "round {round}: {reply:?} after {time:?}");
            cluster.world.advance(LIMIT / 5);
        }
        cluster.inject(Fault::GoOn(replicas[0]));
        cluster.world.advance(2 * SECOND);
        cluster.ask(replicas[2], increment);
    }
}

/// It would apply them one at a time when it returns, and the requests of current transactions would wait behind them.
#[test]
fn frozen_replica_finds_no_backlog_of_lock_requests() {
    const TRANSACTIONS: usize = 400;
    let mut cluster = Cluster::with_nodes(3, 9427, &[("placement", "groups")]);
    cluster.world.advance(SETTLE_TIME);
    let increment = "MULTI\nINCR key\nINCR {key}other\nEXEC";
    cluster.ask(0, increment);
    let replicas = preference_list(&mut cluster, "key");
    cluster.inject(Fault::Pause(replicas[2], PauseKind::Process));
    cluster.ask(replicas[0], increment);
    cluster.world.advance(SECOND / 2);
    let pending = Vec::from_iter((0..TRANSACTIONS).map(|_| {
        cluster.world.advance(Duration::from_millis(4));
        cluster.send(replicas[0], increment)
    }));
    pending.iter().for_each(|pending| drop(cluster.await_reply(pending).unwrap()));
    let before = cluster.world.network.sent_bytes();
    cluster.inject(Fault::GoOn(replicas[2]));
    cluster.world.advance(LIMIT);
    let sent = cluster.world.network.sent_bytes() - before;
    assert!(sent < 20 * TRANSACTIONS, "{sent} bytes");
    assert_eq!(cluster.ask_at(replicas[2], "ALL", "GET key"), format!("$3\r\n{}\r\n", TRANSACTIONS + 2));
}
