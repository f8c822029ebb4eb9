//! Hand-written schedules on whole nodes, one for each replication rule: the faults and message order that lose or
//! resurrect data if the rule is removed. A rule that lives in one module is tested there; the table in
//! `tests/cluster/main.rs` lists all of them.
//!
//! To make a node miss a write, a test isolates it and kills the coordinator before healing the network, so that the
//! coordinator's hints come too late.

use std::time::Duration;

use crate::scenarios::ordering::BY_SLOT;
use crate::sim::faults::{Fault, NAMES, others};
use crate::sim::machine::CrashKind;
use crate::sim::trio::{Trio, preference_list};

const SECOND: Duration = Duration::from_secs(1);
/// Longer than a node takes to give up a silent connection.
const DETECTION_TIME: Duration = Duration::from_secs(5);
/// Longer than nodes take to reconnect: an attempt in progress (3 s), then the longest backoff (5 s).
const RECONNECT_TIME: Duration = Duration::from_secs(9);

/// Has two nodes acknowledge `write` while the third misses it. The coordinator then dies and the third node
/// reconnects.
fn write_missed_by(trio: &mut Trio, missing: usize, write: &str) {
    let coordinator = others(missing)[0];
    hold_anti_entropy(trio);
    trio.isolate(missing);
    trio.world.advance(DETECTION_TIME);
    trio.expect_ok(coordinator, write);
    trio.inject(Fault::Die(coordinator, CrashKind::Kill));
    trio.inject(Fault::Heal);
    trio.world.advance(RECONNECT_TIME);
}

/// Keeps anti-entropy from repairing a stale replica before the test has used it.
pub(crate) fn hold_anti_entropy(trio: &mut Trio) {
    NAMES.into_iter().for_each(|name| trio.world.machine(name).cpu().stop_hash_checks());
}

/// The token and all values that VGET returns for a key.
fn versions(trio: &mut Trio, node: usize, key: &str) -> (String, Vec<String>) {
    let answer = trio.ask(node, &format!("VGET {key}"));
    let mut words = answer.split("\r\n").skip(2).step_by(2).map(str::to_owned);
    (words.next().unwrap(), words.collect())
}

// Section 1: actors and clocks.

#[test]
fn each_incarnation_has_a_new_actor() {
    let mut trio = Trio::found(1);
    let mut names = Vec::new();
    for incarnation in 0..4 {
        trio.ask_at(0, "ONE", &format!("SET k {incarnation}"));
        let reply = trio.ask(0, "SIBLINGS k");
        let dot = reply.split("\r\n").nth(9).unwrap().to_owned();
        names.push(dot.split('@').next().unwrap().to_owned());
        trio.inject(Fault::Die(0, if incarnation % 2 == 0 { CrashKind::Power } else { CrashKind::Kill }));
        trio.inject(Fault::Skew(0, -3_600_000 * (incarnation + 1)));
        trio.inject(Fault::Start(0));
        trio.wait_for_all();
    }
    let mut different = names.clone();
    different.sort();
    different.dedup();
    assert_eq!(different.len(), 4, "{names:?}");
}

// A node that returns.

#[test]
fn restarted_node_counts_as_soon_as_it_serves() {
    let mut trio = Trio::found(61);
    trio.inject(Fault::Die(1, CrashKind::Kill));
    // By now the others retry their connections only every few seconds.
    trio.world.advance(30 * SECOND);
    trio.inject(Fault::Start(1));
    trio.world.advance_until(10 * SECOND, |events| events.count(NAMES[1], "serves") == 2);
    trio.inject(Fault::Die(2, CrashKind::Kill));
    trio.expect_ok(0, "SET k v");
    assert_eq!(trio.ask(1, "INCR n"), ":1\r\n");
}

// Section 3: writes.

#[test]
fn delete_through_stale_node_is_final() {
    let mut trio = Trio::found_with(3, BY_SLOT);
    write_missed_by(&mut trio, 1, "SET k 1");
    assert_eq!(trio.local_get(1, "k"), None);
    assert_eq!(trio.ask(1, "DEL k absent"), ":1\r\n");
    trio.inject(Fault::Start(others(1)[0]));
    trio.wait_for_all();
    for (node, name) in (0..).zip(NAMES) {
        assert_eq!(trio.get(node, "k"), None, "{}", name);
    }
}

#[test]
fn overwritten_slow_write_does_not_reappear() {
    let mut trio = Trio::found(4);
    trio.expect_ok(1, "SET k before");
    trio.world.advance(SECOND);
    trio.inject(Fault::Hold(0, 2));
    let slow = trio.send_at_level(0, "ALL", "SET k x");
    trio.world.advance(SECOND / 10);
    assert_eq!(trio.get(1, "k").as_deref(), Some("x"), "it is read while it runs");
    trio.expect_ok(1, "SET k z");
    trio.inject(Fault::Release(0, 2));
    assert_eq!(trio.await_reply(&slow).as_deref(), Some("+OK\r\n+OK\r\n"));
    for node in [2, 0, 1] {
        assert_eq!(trio.get(node, "k").as_deref(), Some("z"), "{}", NAMES[node]);
        assert_eq!(versions(&mut trio, node, "k").1, ["z"]);
    }
}

#[test]
fn pipelined_writes_apply_in_order() {
    let mut trio = Trio::found(5);
    for (node, name) in (0..).zip(NAMES) {
        let answer = trio.ask(node, "SET k 1\nSET k 2\nGET k\nDEL k\nGET k\nSET k 3\nINCR k\nSET k 5\nINCR k\nGET k");
        assert_eq!(answer, "+OK\r\n+OK\r\n$1\r\n2\r\n:1\r\n$-1\r\n+OK\r\n:4\r\n+OK\r\n:6\r\n$1\r\n6\r\n", "{}", name);
        for reader in 0..3 {
            assert_eq!(trio.get(reader, "k").as_deref(), Some("6"));
        }
    }
}

/// A key whose updates node 1 leads.
fn key_led_by_node_1(trio: &mut Trio) -> String {
    (0..).map(|number| format!("k{number}")).find(|key| preference_list(trio, key)[0] == 1).unwrap()
}

#[test]
fn forwarded_pipeline_takes_few_rounds() {
    let mut trio = Trio::found(21);
    let key = key_led_by_node_1(&mut trio);
    let begun = trio.world.elapsed();
    let answer = trio.ask(0, &vec![format!("INCR {key}"); 500].join("\n"));
    let took = trio.world.elapsed() - begun;
    assert_eq!(answer, (1..=500).map(|number| format!(":{number}\r\n")).collect::<String>());
    // A single command takes two rounds of up to 4 ms, plus the forwarding round trip.
    assert!(took < SECOND / 10, "{took:?}");
}

#[test]
fn large_forwarded_replies_arrive_in_parts() {
    const LAST: usize = 700_000;
    let mut trio = Trio::found_with(22, BY_SLOT);
    let key = key_led_by_node_1(&mut trio);
    assert_eq!(trio.ask(0, &format!("SETRANGE {key} {LAST} x")), format!(":{}\r\n", LAST + 1));
    let answer = trio.ask(0, &format!("{}INCR other", format!("GETEX {key} PERSIST\n").repeat(8)));
    let value = format!("${}\r\n{}x\r\n", LAST + 1, "\0".repeat(LAST));
    assert!(answer == value.repeat(8) + ":1\r\n", "{} bytes", answer.len());
}

#[test]
fn late_forwarded_command_is_not_executed() {
    let mut trio = Trio::found(23);
    let key = key_led_by_node_1(&mut trio);
    // A node that was heard from recently is not pinged first.
    assert_eq!(trio.ask(0, &format!("INCR {key}")), ":1\r\n");
    trio.inject(Fault::Hold(0, 1));
    let answer = trio.ask(0, &format!("INCR {key}"));
    assert!(answer.starts_with("-TIMEOUT"), "{answer}");
    trio.inject(Fault::Release(0, 1));
    trio.world.advance(SECOND);
    assert_eq!(trio.get(1, &key).as_deref(), Some("1"));
    assert_eq!(trio.ask(0, &format!("INCR {key}")), ":2\r\n");
}

#[test]
fn update_through_stale_node_keeps_latest_write() {
    let mut trio = Trio::found(6);
    let key = (0..).map(|number| format!("k{number}")).find(|key| preference_list(&mut trio, key)[0] == 1).unwrap();
    trio.expect_ok(0, &format!("SET {key} old"));
    trio.world.advance(SECOND);
    write_missed_by(&mut trio, 1, &format!("SET {key} new"));
    assert_eq!(trio.local_get(1, &key).as_deref(), Some("old"));
    assert_eq!(trio.ask(1, &format!("EXPIRE {key} 1000")), ":1\r\n");
    trio.inject(Fault::Start(others(1)[0]));
    trio.wait_for_all();
    for (node, name) in (0..).zip(NAMES) {
        assert_eq!(trio.get(node, &key).as_deref(), Some("new"), "{}", name);
        assert_eq!(versions(&mut trio, node, &key).1, ["new"], "nothing is left beside it");
        let left: i64 = trio.ask(node, &format!("PTTL {key}")).trim()[1..].parse().unwrap();
        assert!((980_000..1_000_000).contains(&left), "{left}:\n{}", trio.world.events.text());
    }
}

#[test]
fn concurrent_updates_through_all_nodes_lose_nothing() {
    let mut trio = Trio::found_with(7, BY_SLOT);
    let asked: Vec<_> = (0..60).map(|index| trio.send(index % 3, "INCR n\nAPPEND text x")).collect();
    let answers: Vec<_> = asked.iter().map(|asked| trio.await_reply(asked).unwrap()).collect();
    let mut counts: Vec<u64> =
        answers.iter().map(|answer| answer.split("\r\n").next().unwrap()[1..].parse().unwrap()).collect();
    counts.sort_unstable();
    assert_eq!(counts, (1..=60).collect::<Vec<_>>());
    for node in 0..3 {
        assert_eq!(trio.get(node, "n").as_deref(), Some("60"));
        assert_eq!(trio.ask(node, "STRLEN text"), ":60\r\n");
    }
}

#[test]
fn flushed_keys_do_not_return_with_absent_node() {
    for (seed, is_dead) in [(8, true), (9, false)] {
        let mut trio = Trio::found(seed);
        for key in 0..20 {
            trio.expect_ok(key % 3, &format!("SET k{key} old"));
        }
        trio.world.advance(SECOND);
        if is_dead {
            trio.inject(Fault::Die(2, CrashKind::Power));
        } else {
            trio.isolate(2);
            trio.world.advance(DETECTION_TIME);
        }
        // Hints that the two nodes store for the third are flushed too.
        trio.ask_at(0, "ONE", "SET late old");
        assert_eq!(trio.ask(1, "FLUSHALL"), "+OK\r\n");
        trio.expect_ok(1, "SET k0 new");
        trio.inject(if is_dead { Fault::Start(2) } else { Fault::Heal });
        trio.wait_for_all();
        trio.world.advance(3 * SECOND);
        for (node, name) in (0..).zip(NAMES) {
            for key in 1..20 {
                assert_eq!(trio.local_get(node, &format!("k{key}")), None, "k{key} at {}", name);
            }
            assert_eq!((trio.get(node, "late"), trio.get(node, "k0").as_deref()), (None, Some("new")));
            assert_eq!(trio.ask(node, "DBSIZE"), ":1\r\n");
        }
    }
}

#[test]
fn undecided_flush_is_not_reported_as_refused() {
    let (mut refused, mut undecided) = (0, 0);
    for cut_after_ms in (0..240).step_by(20) {
        let mut trio = Trio::found(9);
        trio.expect_ok(0, "SET k v");
        [(0, 1), (0, 2), (1, 2)].into_iter().for_each(|(one, other)| trio.inject(Fault::Delay(one, other, 10)));
        let flush = trio.send(0, "FLUSHALL");
        trio.world.advance(Duration::from_millis(cut_after_ms));
        trio.isolate(0);
        let reply = trio.await_reply(&flush).unwrap();
        trio.inject(Fault::Heal);
        trio.wait_for_all();
        trio.world.advance(3 * SECOND);
        let is_kept = trio.get(1, "k").is_some();
        if reply.contains("may still take effect") || reply.contains("is committed") {
            assert!(reply.starts_with("-TIMEOUT"), "{reply}");
            undecided += 1;
        } else {
            assert_eq!(is_kept, reply.starts_with('-'), "cut after {cut_after_ms} ms: {reply}");
            refused += usize::from(is_kept);
        }
    }
    assert!(refused > 0 && undecided > 0, "{refused} refused, {undecided} undecided");
}

#[test]
fn flush_without_a_majority_is_refused() {
    let mut trio = Trio::found(9);
    trio.isolate(0);
    trio.world.advance(DETECTION_TIME);
    let reply = trio.ask(0, "FLUSHALL");
    assert!(reply.starts_with("-UNAVAILABLE") && reply.contains("1 is reachable (two, three down)"), "{reply}");
}

#[test]
fn flush_covers_writes_of_dead_fast_clock_node() {
    let mut trio = Trio::found_with(15, BY_SLOT);
    trio.inject(Fault::Skew(2, 400));
    // The last of several pipelined writes is a little later than the clock in their messages.
    trio.ask(2, "SET a v\nSET b v\nSET c v\nSET d v\nSET k v");
    trio.inject(Fault::Die(2, CrashKind::Kill));
    assert_eq!(trio.ask(0, "FLUSHALL"), "+OK\r\n");
    assert_eq!((trio.get(0, "k"), trio.get(1, "k")), (None, None));
    trio.inject(Fault::Start(2));
    trio.wait_for_all();
    assert_eq!((trio.local_get(2, "k"), trio.get(2, "k")), (None, None));
}

/// A flush of another database is decided shortly before a write's query or record is sent.
#[test]
fn write_resent_in_newer_epoch_stays_one_version() {
    let mut resent = 0;
    for earlier_ms in (20..1200).step_by(80) {
        let mut trio = Trio::found(10);
        trio.expect_ok(0, "SET k before");
        for other in [1, 2] {
            trio.inject(Fault::Delay(0, other, 100));
        }
        let flush = trio.send(1, "SELECT 5\nFLUSHDB");
        trio.world.advance(Duration::from_millis(earlier_ms));
        let begun = trio.world.elapsed();
        let asked = trio.send(0, "SET k v");
        assert_eq!(trio.await_reply(&asked).as_deref(), Some("+OK\r\n"));
        let took = trio.world.elapsed() - begun;
        // Without an epoch change it takes two round trips.
        resent += usize::from(took > Duration::from_millis(550));
        assert!(took < SECOND, "{took:?}");
        assert_eq!(trio.await_reply(&flush).as_deref(), Some("+OK\r\n+OK\r\n"));
        trio.inject(Fault::Heal);
        for (node, name) in (0..).zip(NAMES) {
            assert_eq!(versions(&mut trio, node, "k").1, ["v"], "{}", name);
        }
    }
    assert!(resent >= 2, "{resent} writes met the new epoch");
}

/// Node 2 has not learned of the flush, and its clock is behind the flush time.
#[test]
fn write_after_flush_survives_on_any_coordinator() {
    for (seed, level, command) in [(18, "QUORUM", "VSET k '' new"), (19, "TWO", "SET k new")] {
        let mut trio = Trio::found(seed);
        trio.expect_ok(0, "SET k old");
        trio.inject(Fault::Skew(2, -400));
        trio.world.advance(SECOND);
        trio.inject(Fault::Delay(0, 2, 300));
        trio.inject(Fault::Delay(1, 2, 300));
        assert_eq!(trio.ask(0, "FLUSHALL"), "+OK\r\n");
        let answer = trio.ask_at(2, level, command);
        assert!(!answer.starts_with('-'), "{command}: {answer}");
        trio.inject(Fault::Heal);
        trio.world.advance(SECOND);
        for (node, name) in (0..).zip(NAMES) {
            assert_eq!(trio.get(node, "k").as_deref(), Some("new"), "{command}, asked by way of {name}");
        }
    }
}

// Section 4: reads.

#[test]
fn value_once_read_survives_its_writer() {
    // Otherwise anti-entropy, which follows every crash, would repair the key before any read.
    let mut trio = Trio::found_with(11, &[("repair-bandwidth", "10KB")]);
    trio.expect_ok(0, "SET k before");
    trio.world.advance(SECOND);
    // Only node one has the write: it dies before it stores hints.
    trio.inject(Fault::CutOneWay(0, 1));
    trio.inject(Fault::CutOneWay(0, 2));
    assert_eq!(trio.ask_at(0, "ONE", "SET k new"), "+OK\r\n");
    trio.inject(Fault::Die(0, CrashKind::Kill));
    trio.inject(Fault::Heal);
    trio.inject(Fault::Start(0));
    trio.wait_for_all();
    assert_eq!(
        (trio.local_get(1, "k").as_deref(), trio.local_get(2, "k").as_deref()),
        (Some("before"), Some("before"))
    );
    for other in [1, 2] {
        trio.inject(Fault::Delay(0, other, 100));
    }
    assert_eq!(trio.get(0, "k").as_deref(), Some("new"));
    let held = [1, 2].map(|node| trio.local_get(node, "k"));
    assert!(held.contains(&Some("new".into())), "one of them holds what is shown: {held:?}");
    trio.inject(Fault::Die(0, CrashKind::Power));
    assert_eq!(trio.get(1, "k").as_deref(), Some("new"));
    assert_eq!(trio.get(2, "k").as_deref(), Some("new"));
}

// Section 5: durability.

/// All three nodes lose power the moment a write is acknowledged by nodes one and two. One of those has a slow disk; it
/// is restarted together with three, which did not get the write.
#[test]
fn acknowledged_write_survives_total_power_loss() {
    for (seed, slow) in [(12, 0), (17, 1)] {
        let mut trio = Trio::found(seed);
        trio.world.slow_down(NAMES[slow], Duration::from_millis(25));
        for round in 0..5 {
            trio.isolate(2);
            trio.world.advance(DETECTION_TIME);
            let key = format!("k{round}");
            trio.expect_ok(0, &format!("SET {key} v"));
            (0..3).for_each(|node| trio.inject(Fault::Die(node, CrashKind::Power)));
            trio.inject(Fault::Heal);
            trio.inject(Fault::Start(2));
            trio.inject(Fault::Start(slow));
            trio.world.advance(RECONNECT_TIME);
            assert_eq!(trio.get(2, &key).as_deref(), Some("v"), "round {round}, {} is slow", NAMES[slow]);
            trio.inject(Fault::Start(1 - slow));
            trio.wait_for_all();
        }
    }
}

// Section 6: hints.

#[test]
fn hints_restore_node_after_a_minute_down() {
    let mut trio = Trio::found(13);
    for key in 0..30 {
        trio.expect_ok(key % 3, &format!("SET k{key} before"));
    }
    trio.world.advance(SECOND);
    trio.inject(Fault::Die(2, CrashKind::Power));
    for key in 0..30 {
        trio.expect_ok(key % 2, &format!("SET k{key} after"));
    }
    trio.ask(0, "DEL k0");
    trio.world.advance(30 * SECOND);
    // The node with the hints restarts meanwhile.
    trio.inject(Fault::Die(1, CrashKind::Kill));
    trio.inject(Fault::Start(1));
    trio.world.advance(30 * SECOND);
    trio.inject(Fault::Start(2));
    trio.wait_for_all();
    trio.world.advance(10 * SECOND);
    for key in 0..30 {
        let expected = (key > 0).then_some("after");
        assert_eq!(trio.local_get(2, &format!("k{key}")).as_deref(), expected, "k{key}");
    }
}

// Section 8: topology.

#[test]
fn founder_with_empty_disk_does_not_start() {
    let mut trio = Trio::found(14);
    trio.expect_ok(0, "SET k v");
    trio.inject(Fault::Die(0, CrashKind::Power));
    trio.world.machine(NAMES[0]).replace_disk();
    trio.inject(Fault::Start(0));
    trio.world.advance(5 * SECOND);
    let reply = trio.world.events.text();
    assert_eq!(trio.world.events.count(NAMES[0], "serves"), 1, "{reply}");
    assert!(trio.world.events.count(NAMES[0], "does not start") == 1 && reply.contains("--join"), "{reply}");
    assert_eq!(trio.try_ask(0, "GET k"), None);
    assert_eq!((trio.get(1, "k").as_deref(), trio.get(2, "k").as_deref()), (Some("v"), Some("v")));
}
