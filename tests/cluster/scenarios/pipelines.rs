//! Tests of pipelines: commands run in order, except that under `slot` different slots run concurrently, on their leaders.

use std::time::Duration;

use crate::scenarios::ordering::{BY_SLOT, statistic};
use crate::sim::cluster::Cluster;
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::NAMES;
use crate::sim::machine::PauseKind;
use crate::sim::trio::Trio;

const KEYS: usize = 40;

fn delay(trio: &mut Trio, pairs: &[(usize, usize)], time: Duration) {
    pairs.iter().for_each(|&(one, other)| trio.world.delay(NAMES[one], NAMES[other], Some(time)));
}

/// Returns the latency of the commands.
fn timed(trio: &mut Trio, commands: &str) -> Duration {
    let begun = trio.world.elapsed();
    let answer = trio.ask(0, commands);
    assert!(answer.lines().all(|line| line == ":1" || line == ":2"), "{answer}");
    trio.world.elapsed() - begun
}

#[test]
fn pipeline_on_many_keys_runs_concurrently() {
    let mut trio = Trio::found_with(611, BY_SLOT);
    let line = |command: &str, key| format!("{command} count{key}");
    let all = |command: &str| (0..KEYS).map(|key| line(command, key)).collect::<Vec<_>>().join("\n");
    // The leaders have to take over their partitions first.
    timed(&mut trio, &all("INCR"));
    delay(&mut trio, &[(0, 1), (0, 2), (1, 2)], Duration::from_millis(20));
    let longest = (0..KEYS).map(|key| timed(&mut trio, &format!("INCR other{key}")));
    let longest = longest.max().unwrap();
    let whole = timed(&mut trio, &all("INCR"));
    assert!(whole <= longest + longest / 4, "{whole:?} where one takes up to {longest:?}");
}

/// The client's node piggybacks its own read on the command, so the leader needs no read round.
#[test]
fn forwarded_update_takes_two_rounds() {
    let mut trio = Trio::found(613);
    let count =
        |trio: &mut Trio| -> Vec<Duration> { (0..KEYS).map(|key| timed(trio, &format!("INCR count{key}"))).collect() };
    count(&mut trio);
    delay(&mut trio, &[(0, 1), (0, 2), (1, 2)], Duration::from_millis(20));
    let taken = count(&mut trio);
    // Except when the key's last write has not reached the client's node yet.
    let longer = taken.iter().filter(|taken| **taken > Duration::from_millis(100)).count();
    assert!(longer < KEYS / 10, "{taken:?} where a round takes 40 ms");
}

#[test]
fn pipelined_unlock_waits_for_earlier_writes() {
    let mut trio = Trio::found(612);
    for key in 0..KEYS {
        trio.expect_ok(1, &format!("SET lock{key} held"));
        trio.ask(1, &format!("INCR count{key}"));
    }
    delay(&mut trio, &[(0, 2)], Duration::from_millis(150));
    for key in 0..KEYS {
        let pipeline = trio.send(0, &format!("INCR count{key}\nDEL lock{key}"));
        while trio.get(1, &format!("lock{key}")).is_some() {}
        assert_eq!(
            trio.get(1, &format!("count{key}")).as_deref(),
            Some("2"),
            "whoever takes lock{key} reads the older number"
        );
        assert_eq!(trio.await_reply(&pipeline).as_deref(), Some(":2\r\n:1\r\n"));
    }
}

/// The leader pauses, and takes over again when it resumes.
#[test]
fn commands_on_one_key_stay_ordered_across_failover() {
    let mut trio = Trio::found_with(614, BY_SLOT);
    let mut pipelines = Vec::new();
    for round in 0..1200 {
        match round % 200 {
            50 => trio.world.pause(NAMES[round / 200 % 3], PauseKind::Process),
            130 => trio.world.resume(NAMES[round / 200 % 3]),
            _ => {}
        }
        let key = |name| format!("INCR {name}{round}\n");
        let twice = ["a", "b", "c", "d"].map(key).concat().repeat(2);
        pipelines.push(trio.send((round / 200 + 1 + round % 2) % 3, &twice));
        trio.world.advance(Duration::from_millis(5));
    }
    let mut whole = 0;
    for pipeline in &pipelines {
        let answer = trio.await_reply(pipeline).unwrap();
        // Commands that were on the paused node may fail.
        if !answer.contains('-') {
            assert_eq!(answer, ":1\r\n".repeat(4) + &":2\r\n".repeat(4), "out of order");
            whole += 1;
        }
    }
    assert!(whole > 1100, "{whole}");
}

#[test]
fn pipelined_read_follows_a_write_of_another_key() {
    let mut trio = Trio::found(615);
    delay(&mut trio, &[(0, 1), (0, 2), (1, 2)], Duration::from_millis(5));
    let pairs = [("SET # 1", "GET #"), ("SET # 1 NX", "GET #"), ("SET # 1", "GETEX # PERSIST"), ("INCR #", "GETDEL #")];
    for (round, (write, read)) in pairs.into_iter().cycle().take(KEYS).enumerate() {
        let keys = [format!("a{round}"), format!("b{round}")];
        let pipeline =
            |node: usize| format!("{}\n{}", write.replace('#', &keys[node]), read.replace('#', &keys[1 - node]));
        let pending = [0, 1].map(|node| trio.send(node, &pipeline(node)));
        let replies = pending.map(|pending| trio.await_reply(&pending).unwrap());
        assert!(replies.iter().any(|reply| reply.ends_with("$1\r\n1\r\n")), "{write}, {read}: {replies:?}");
    }
}

#[test]
fn pipelined_expire_waits_for_a_write_of_another_key() {
    let mut trio = Trio::found(616);
    (0..KEYS).for_each(|key| trio.expect_ok(1, &format!("SET flag{key} v NX")));
    delay(&mut trio, &[(0, 2)], Duration::from_millis(50));
    for key in 0..KEYS {
        let pipeline = trio.send(0, &format!("INCR count{key}\nEXPIRE flag{key} 100"));
        while !pipeline.is_finished() && trio.ask(1, &format!("TTL flag{key}")) == ":-1\r\n" {}
        assert_eq!(trio.get(1, &format!("count{key}")).as_deref(), Some("1"), "count{key}");
        assert_eq!(trio.await_reply(&pipeline).as_deref(), Some(":1\r\n:1\r\n"));
    }
}

const LARGE_BYTES: usize = 4_200_000;

/// Returns a cluster with a string and a list of `LARGE_BYTES`.
fn with_large_values(nodes: usize) -> Cluster {
    let mut cluster = Cluster::with_nodes(nodes, 614, &[("reactors", "4"), ("memtable-bytes", "64MB")]);
    cluster.world.advance(SETTLE_TIME);
    let elements = vec!["e".repeat(LARGE_BYTES / 100); 100].join(" ");
    for command in [format!("SET string {}", "s".repeat(LARGE_BYTES)), format!("RPUSH list {elements}")] {
        let pending = cluster.send_long(0, &command);
        assert!(!cluster.await_reply(&pending).unwrap().starts_with('-'));
    }
    cluster.world.advance(Duration::from_secs(1));
    cluster
}

/// Returns the replies, and the bytes that the nodes and the client have sent for them.
fn ask_counting(cluster: &mut Cluster, node: usize, commands: &[&str]) -> (String, usize) {
    let before = cluster.world.network.sent_bytes();
    let replies = cluster.ask(node, &commands.join("\n"));
    cluster.world.advance(Duration::from_millis(500));
    (replies, cluster.world.network.sent_bytes() - before)
}

#[test]
fn large_replies_of_a_pipeline_stay_out_of_the_log() {
    for (nodes, read) in [(3, "LRANGE list 0 -1"), (5, "GET string")] {
        let mut cluster = with_large_values(nodes);
        for node in cluster.nodes() {
            let (value, alone) = ask_counting(&mut cluster, node, &[read]);
            let (replies, mixed) = ask_counting(&mut cluster, node, &["INCR count", read, "INCR count", read]);
            let expected = format!(":{}\r\n{value}:{}\r\n{value}", 2 * node + 1, 2 * node + 2);
            assert!(value.len() > LARGE_BYTES && replies == expected, "{read} through {node}: {replies:.100}");
            assert!(mixed < 3 * alone, "{read} through {node} takes {alone} bytes, and the pipeline {mixed}");
        }
    }
}

#[test]
fn many_small_commands_share_a_transaction_with_one_large_read() {
    let mut cluster = with_large_values(3);
    let commands = [vec!["GET string"], vec!["INCR count"; 200]].concat();
    for node in cluster.nodes() {
        let (replies, _) = ask_counting(&mut cluster, node, &commands);
        assert!(replies.ends_with(&format!(":{}\r\n", 200 * (node + 1))));
        assert_eq!(statistic(&mut cluster, node, "pipeline_splits"), 0);
    }
}
