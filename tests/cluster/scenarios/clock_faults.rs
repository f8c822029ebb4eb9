//! Tests that wrong clocks are harmless. Whether one clock or all are stepped, before or while the nodes run, no write
//! is refused, no lock is granted twice, and no key expires early.

use std::time::Duration;

use crate::sim::faults::{Fault, NAMES, others};
use crate::sim::machine::CrashKind;
use crate::sim::trio::Trio;

const SECOND: Duration = Duration::from_secs(1);
const HOUR_MS: i64 = 3_600_000;

fn skew_all_nodes(trio: &mut Trio, ahead_ms: i64) {
    (0..3).for_each(|node| trio.inject(Fault::Skew(node, ahead_ms)));
}

/// Writes a lock and a session whose TTLs outlast the test's checks.
fn write_long_ttl_keys(trio: &mut Trio) {
    trio.expect_ok(0, "SET lock mine NX EX 120");
    trio.expect_ok(1, "SET session v EX 3000");
    trio.expect_ok(2, "SET k before");
}

/// Runs, on every node, the commands that a wrong clock might break.
#[track_caller]
fn check(trio: &mut Trio, when: &str) {
    for (node, name) in NAMES.into_iter().enumerate() {
        let tag = trio.world.elapsed().as_micros();
        for command in ["SET k after".to_owned(), format!("SET new{tag} v"), format!("SET short{tag} v EX 10")] {
            let answer = trio.ask(node, &command);
            assert_eq!(answer, "+OK\r\n", "{when}: {command} by way of {name}\n{}", trio.world.events.text());
        }
        assert_eq!(trio.ask(node, &format!("INCR count{tag}")), ":1\r\n", "{when}: {name}");
        assert_eq!(trio.ask_at(node, "ONE", &format!("SET one{tag} v")), "+OK\r\n", "{when}: {name}");
        assert_eq!(trio.ask(node, "SET lock other NX EX 120"), "$-1\r\n", "{when}: a lock is given twice by {name}");
        for key in ["session".to_owned(), format!("short{tag}")] {
            assert_eq!(trio.get((node + 1) % 3, &key).as_deref(), Some("v"), "{when}: {key} by way of {name}");
        }
    }
}

fn restart(trio: &mut Trio, node: usize) {
    trio.inject(Fault::Die(node, CrashKind::Kill));
    trio.inject(Fault::Start(node));
    trio.wait_for_all();
}

#[test]
fn stepping_all_clocks_is_harmless() {
    for (seed, ahead_ms) in (701..).zip([-2_000, -60_000, -HOUR_MS, 8 * HOUR_MS]) {
        let mut trio = Trio::found(seed);
        write_long_ttl_keys(&mut trio);
        trio.world.advance(5 * SECOND);
        skew_all_nodes(&mut trio, ahead_ms);
        for round in 0..8 {
            check(&mut trio, &format!("{ahead_ms} ms, round {round}"));
            trio.world.advance(SECOND / 4);
        }
        // An absolute expiry time refers to the clocks as they are now.
        let now: i64 = trio.ask(0, "TIME").split("\r\n").nth(2).unwrap().parse().unwrap();
        trio.expect_ok(0, &format!("SET named v EXAT {}", now + 100));
        let left: i64 = trio.ask(1, "TTL named").trim()[1..].parse().unwrap();
        assert!((98..=100).contains(&left), "{left}");
        restart(&mut trio, 1);
        check(&mut trio, "a node was started again");
        trio.world.advance(115 * SECOND);
        assert_eq!(trio.get(0, "lock"), None, "nor does it outlive its time");
    }
}

#[test]
fn node_without_data_joins_after_all_clocks_were_stepped() {
    for (seed, ahead_ms) in (705..).zip([-HOUR_MS, 8 * HOUR_MS]) {
        let mut trio = Trio::found(seed);
        write_long_ttl_keys(&mut trio);
        trio.world.advance(5 * SECOND);
        skew_all_nodes(&mut trio, ahead_ms);
        trio.world.advance(5 * SECOND);
        drop(trio.lose_disk(2, 0));
        trio.inject(Fault::Start(2));
        while trio.try_ask(2, "EXISTS lock").is_none_or(|reply| reply.starts_with('-')) {
            assert!(trio.world.elapsed() < 80 * SECOND, "{}", trio.world.events.text());
            trio.world.advance(SECOND / 50);
        }
        assert_eq!(trio.retry_until_ok(2, "QUORUM", "EXISTS lock"), ":1\r\n");
        trio.world.advance(20 * SECOND);
        check(&mut trio, &format!("{ahead_ms} ms"));
        let left: i64 = trio.ask(2, "TTL session").trim()[1..].parse().unwrap();
        assert!((2880..=3000).contains(&left), "{left}");
    }
}

#[test]
fn briefly_wrong_clock_is_harmless() {
    for (seed, wrong, ahead_ms) in [(711, 2, HOUR_MS), (712, 0, -HOUR_MS), (713, 1, 600)] {
        let mut trio = Trio::found(seed);
        write_long_ttl_keys(&mut trio);
        trio.world.advance(5 * SECOND);
        trio.inject(Fault::Skew(wrong, ahead_ms));
        trio.expect_ok(wrong, "SET k wrong");
        check(&mut trio, "while it is wrong");
        trio.inject(Fault::Skew(wrong, 0));
        check(&mut trio, "when it is right again");
        trio.world.advance(20 * SECOND);
        (0..3).for_each(|node| restart(&mut trio, node));
        check(&mut trio, "when all were started again");
    }
}

#[test]
fn starting_with_a_wrong_clock_is_harmless() {
    for (seed, wrong, ahead_ms) in [(721, 2, HOUR_MS), (722, 0, -HOUR_MS)] {
        let mut trio = Trio::found(seed);
        write_long_ttl_keys(&mut trio);
        trio.inject(Fault::Die(wrong, CrashKind::Kill));
        trio.inject(Fault::Skew(wrong, ahead_ms));
        trio.world.advance(5 * SECOND);
        // Learning the time takes longer than connecting.
        others(wrong).into_iter().for_each(|other| trio.inject(Fault::Delay(wrong, other, 40)));
        trio.inject(Fault::Start(wrong));
        let served = trio.world.events.count(NAMES[wrong], "serves");
        trio.world.advance_until(20 * SECOND, |events| events.count(NAMES[wrong], "serves") > served);
        trio.expect_ok(wrong, "SET k wrong");
        check(&mut trio, "as soon as it serves");
        trio.inject(Fault::Skew(wrong, 0));
        check(&mut trio, "when its clock is right");
    }
}

/// The other nodes are slow to report the time, or become reachable long after the node has begun to serve.
#[test]
fn wrong_clock_is_unused_once_peers_are_reachable() {
    for (seed, delay_ms, is_late) in [(723, 300, false), (724, 40, true)] {
        let mut trio = Trio::found(seed);
        write_long_ttl_keys(&mut trio);
        trio.inject(Fault::Die(2, CrashKind::Kill));
        trio.inject(Fault::Skew(2, HOUR_MS));
        others(2).into_iter().for_each(|other| trio.inject(Fault::Delay(2, other, delay_ms)));
        if is_late {
            trio.isolate(2);
        }
        let served = trio.world.events.count(NAMES[2], "serves");
        trio.inject(Fault::Start(2));
        trio.world.advance_until(20 * SECOND, |events| events.count(NAMES[2], "serves") > served);
        if is_late {
            trio.world.advance(3 * SECOND);
            others(2).into_iter().for_each(|other| trio.inject(Fault::Release(2, other)));
        }
        let begin = |trio: &mut Trio, round| {
            trio.world.advance(SECOND / 100);
            let session = trio.send(2, &format!("SET session{round} v EX 100"));
            (session, trio.send(2, "SET lock other NX EX 120"))
        };
        let asked: Vec<_> = (0..700).map(|round| begin(&mut trio, round)).collect();
        let mut given = 0;
        for (round, (session, lock)) in asked.into_iter().enumerate() {
            let lock = trio.await_reply(&lock);
            assert_ne!(lock.as_deref(), Some("+OK\r\n"), "round {round}: a lock is given twice");
            if trio.await_reply(&session).as_deref() == Some("+OK\r\n") {
                given += 1;
                let left = trio.ask(0, &format!("TTL session{round}"));
                let seconds: i64 = left.trim()[1..].parse().unwrap();
                assert!((80..=100).contains(&seconds), "round {round}: {left}");
            }
        }
        assert!(given > 100, "{given}");
    }
}

/// Has a node write the key `k` an hour ahead. A node without reachable peers has to use its own clock.
fn write_future_value(trio: &mut Trio) {
    trio.expect_ok(2, "SET k before");
    trio.world.advance(SECOND);
    (0..3).for_each(|node| trio.inject(Fault::Die(node, CrashKind::Kill)));
    trio.inject(Fault::Skew(2, HOUR_MS));
    trio.inject(Fault::Start(2));
    trio.world.advance(5 * SECOND);
    assert_eq!(trio.ask_at(2, "ONE", "SET k ahead"), "+OK\r\n");
    others(2).into_iter().for_each(|node| trio.inject(Fault::Start(node)));
    trio.wait_for_all();
}

#[test]
fn future_timestamp_blocks_no_write() {
    let mut trio = Trio::found(731);
    write_future_value(&mut trio);
    write_long_ttl_keys(&mut trio);
    for round in 0..3 {
        check(&mut trio, &format!("round {round}"));
        for node in 0..3 {
            trio.expect_ok(node, &format!("SET k {node}"));
            assert_eq!(trio.get((node + 1) % 3, "k"), Some(node.to_string()));
            assert_eq!(trio.ask((node + 2) % 3, "INCR k"), format!(":{}\r\n", node + 1));
            // Its token is valid like any other.
            let reply = trio.ask(node, "VGET k");
            let token = reply.split("\r\n").nth(2).unwrap().to_owned();
            assert!(!trio.ask(node, &format!("VSET k {token} v")).starts_with('-'), "{reply}");
        }
        trio.world.advance(5 * SECOND);
    }
}

#[test]
fn skewed_nodes_work_without_the_median_node() {
    let mut trio = Trio::found(741);
    write_long_ttl_keys(&mut trio);
    trio.inject(Fault::Skew(2, 350));
    trio.inject(Fault::Skew(1, -350));
    (0..3).for_each(|node| restart(&mut trio, node));
    trio.world.advance(5 * SECOND);
    for (node, name) in NAMES.into_iter().enumerate() {
        let reply = trio.ask(node, "INFO cluster");
        let skew = reply.lines().find_map(|line| line.strip_prefix("cluster_clocks_apart_ms:")).unwrap();
        assert!((650..=710).contains(&skew.parse().unwrap()) && reply.contains("cluster_clock_is_off:0"), "{reply}");
        assert!(trio.ask(node, "RING").contains("clocks of two nodes"), "{name}");
    }
    trio.inject(Fault::Die(0, CrashKind::Kill));
    for round in 0..20 {
        for node in [1, 2] {
            trio.expect_ok(node, &format!("SET k{round} {node}"));
            assert_eq!(trio.get(3 - node, &format!("k{round}")), Some(node.to_string()));
        }
        trio.world.advance(SECOND / 2);
    }
}

#[test]
fn flush_removes_everything_after_clock_steps() {
    for (seed, back_ms, started_again) in [(751, 5_000, 1), (752, 60_000, 2), (753, 5_000, 3)] {
        let mut trio = Trio::found(seed);
        (0..5).for_each(|key| trio.expect_ok(key % 3, &format!("SET k{key} v")));
        skew_all_nodes(&mut trio, -back_ms);
        (0..started_again).for_each(|node| restart(&mut trio, node));
        trio.expect_ok(0, "FLUSHALL");
        check_flushed(&mut trio, "k0");
    }
}

#[test]
fn flush_removes_values_with_future_timestamps() {
    let mut trio = Trio::found(761);
    write_future_value(&mut trio);
    trio.expect_ok(0, "SET other v");
    // Two replicas have it by now.
    assert_eq!(trio.get(0, "k").as_deref(), Some("ahead"));
    trio.expect_ok(1, "FLUSHALL");
    check_flushed(&mut trio, "k");
    trio.expect_ok(0, "SET k new");
    (0..3).for_each(|node| restart(&mut trio, node));
    assert_eq!(trio.get(1, "k").as_deref(), Some("new"));
    trio.expect_ok(2, "FLUSHDB");
    check_flushed(&mut trio, "k");
}

/// Asserts that the database is empty and that new writes persist.
#[track_caller]
fn check_flushed(trio: &mut Trio, key: &str) {
    // DBSIZE counts the keys of one replica, and values with future timestamps are flushed key by key.
    trio.world.advance(2 * SECOND);
    for (node, name) in NAMES.into_iter().enumerate() {
        assert_eq!((trio.get(node, key), trio.ask(node, "DBSIZE")), (None, ":0\r\n".into()), "{name}");
    }
    for node in 0..3 {
        trio.expect_ok(node, &format!("SET later {node}"));
        assert_eq!(trio.get((node + 1) % 3, "later"), Some(node.to_string()));
    }
    assert_eq!(trio.ask(0, "DEL later"), ":1\r\n");
}
