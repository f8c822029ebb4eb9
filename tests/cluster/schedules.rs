//! The schedules of the rules, by hand, on whole nodes: for each, the faults and the order of messages that lose or revive
//! something if the rule is taken away. Those of rules that live in one module are tests of that module; the table in
//! `main.rs` says where.
//!
//! A node that has missed a write is made by cutting it off and killing the coordinator before the cut is healed, so that the
//! coordinator's hints come too late.

use std::time::Duration;

use crate::faults::{Fault, NAMES, others};
use crate::machine::Death;
use crate::trio::Trio;

const SECOND: Duration = Duration::from_secs(1);
/// Longer than a node listens to silence before it gives a connection up.
const NOTICED: Duration = Duration::from_secs(5);
/// Longer than it takes nodes to connect again after a cut: an attempt under way (3 s), then the longest pause (5 s).
const HEALED: Duration = Duration::from_secs(9);

/// Has `write` acknowledged by two nodes, the first of which dies, while the third misses it and is connected again: what is
/// left are the second and the third.
fn missed_by(trio: &mut Trio, missing: usize, write: &str) {
    let coordinator = others(missing)[0];
    trio.isolate(missing);
    trio.world.pass(NOTICED);
    trio.tell(coordinator, write);
    trio.strike(Fault::Die(coordinator, Death::Kill));
    trio.strike(Fault::Heal);
    trio.world.pass(HEALED);
}

/// The nodes that hold `key`, in the order of its list: the first that lives coordinates what depends on the old value.
pub(crate) fn list_of(trio: &mut Trio, key: &str) -> Vec<usize> {
    let told = trio.ask(0, &format!("RING KEY {key}"));
    let mut list: Vec<usize> = (0..3).collect();
    list.sort_by_key(|node| told.find(&format!("\r\n{}\r\n", NAMES[*node])));
    list
}

/// All values of a key, and what VGET answers before them.
fn versions(trio: &mut Trio, node: usize, key: &str) -> (String, Vec<String>) {
    let answer = trio.ask(node, &format!("VGET {key}"));
    let mut words = answer.split("\r\n").skip(2).step_by(2).map(str::to_owned);
    (words.next().unwrap(), words.collect())
}

// Section 1: names.

#[test]
fn a_node_has_another_name_in_each_life_whatever_its_clock_says() {
    let mut trio = Trio::found(1);
    let mut names = Vec::new();
    for life in 0..4 {
        trio.ask_at(0, "ONE", &format!("SET k {life}"));
        let told = trio.ask(0, "SIBLINGS k");
        let dot = told.split("\r\n").nth(9).unwrap().to_owned();
        names.push(dot.split('@').next().unwrap().to_owned());
        trio.strike(Fault::Die(0, if life % 2 == 0 { Death::Power } else { Death::Kill }));
        trio.strike(Fault::Skew(0, -3_600_000 * (life + 1)));
        trio.strike(Fault::Start(0));
        trio.wait_for_all();
    }
    let mut different = names.clone();
    different.sort();
    different.dedup();
    assert_eq!(different.len(), 4, "{names:?}");
}

// A node that is back.

#[test]
fn a_node_that_is_back_counts_for_the_others_as_soon_as_it_serves() {
    let mut trio = Trio::found(61);
    trio.strike(Fault::Die(1, Death::Kill));
    // By now the others try to reach it every few seconds.
    trio.world.pass(30 * SECOND);
    trio.strike(Fault::Start(1));
    trio.world.until(10 * SECOND, |events| events.count(NAMES[1], "serves") == 2);
    trio.strike(Fault::Die(2, Death::Kill));
    trio.tell(0, "SET k v");
    assert_eq!(trio.ask(1, "INCR n"), ":1\r\n");
}

// Section 3: writes.

#[test]
fn a_delete_by_way_of_a_node_that_missed_the_write_is_final() {
    let mut trio = Trio::found(3);
    missed_by(&mut trio, 1, "SET k 1");
    assert_eq!(trio.held(1, "k"), None);
    assert_eq!(trio.ask(1, "DEL k"), ":1\r\n");
    trio.strike(Fault::Start(others(1)[0]));
    trio.wait_for_all();
    for (node, name) in (0..).zip(NAMES) {
        assert_eq!(trio.get(node, "k"), None, "{}", name);
    }
}

#[test]
fn a_write_that_others_have_read_does_not_come_back_after_its_successor() {
    let mut trio = Trio::found(4);
    trio.tell(1, "SET k before");
    trio.world.pass(SECOND);
    trio.strike(Fault::Hold(0, 2));
    let slow = trio.begin_at(0, "ALL", "SET k x");
    trio.world.pass(SECOND / 10);
    assert_eq!(trio.get(1, "k").as_deref(), Some("x"), "it is read while it runs");
    trio.tell(1, "SET k z");
    trio.strike(Fault::Release(0, 2));
    assert_eq!(trio.end(&slow).as_deref(), Some("+OK\r\n+OK\r\n"));
    for node in [2, 0, 1] {
        assert_eq!(trio.get(node, "k").as_deref(), Some("z"), "{}", NAMES[node]);
        assert_eq!(versions(&mut trio, node, "k").1, ["z"]);
    }
}

#[test]
fn writes_of_a_pipeline_take_effect_in_its_order() {
    let mut trio = Trio::found(5);
    for (node, name) in (0..).zip(NAMES) {
        let answer = trio.ask(node, "SET k 1\nSET k 2\nGET k\nDEL k\nGET k\nSET k 3\nINCR k\nSET k 5\nINCR k\nGET k");
        assert_eq!(answer, "+OK\r\n+OK\r\n$1\r\n2\r\n:1\r\n$-1\r\n+OK\r\n:4\r\n+OK\r\n:6\r\n$1\r\n6\r\n", "{}", name);
        for reader in 0..3 {
            assert_eq!(trio.get(reader, "k").as_deref(), Some("6"));
        }
    }
}

/// A key whose changes node 1 coordinates.
fn key_of_the_second(trio: &mut Trio) -> String {
    (0..).map(|number| format!("k{number}")).find(|key| list_of(trio, key)[0] == 1).unwrap()
}

#[test]
fn a_pipeline_that_another_node_coordinates_goes_through_in_few_rounds() {
    let mut trio = Trio::found(21);
    let key = key_of_the_second(&mut trio);
    let begun = trio.world.elapsed();
    let answer = trio.ask(0, &vec![format!("INCR {key}"); 500].join("\n"));
    let took = trio.world.elapsed() - begun;
    assert_eq!(answer, (1..=500).map(|number| format!(":{number}\r\n")).collect::<String>());
    // A single one takes two rounds of up to 4 ms, and the way there and back.
    assert!(took < SECOND / 10, "{took:?}");
}

#[test]
fn long_replies_come_from_another_node_in_parts() {
    const LAST: usize = 700_000;
    let mut trio = Trio::found(22);
    let key = key_of_the_second(&mut trio);
    assert_eq!(trio.ask(0, &format!("SETRANGE {key} {LAST} x")), format!(":{}\r\n", LAST + 1));
    let answer = trio.ask(0, &format!("{}INCR other", format!("GETEX {key} PERSIST\n").repeat(8)));
    let value = format!("${}\r\n{}x\r\n", LAST + 1, "\0".repeat(LAST));
    assert!(answer == value.repeat(8) + ":1\r\n", "{} bytes", answer.len());
}

#[test]
fn a_command_that_reaches_its_coordinator_too_late_is_not_done() {
    let mut trio = Trio::found(23);
    let key = key_of_the_second(&mut trio);
    // From whom something was heard just now nothing is asked first.
    assert_eq!(trio.ask(0, &format!("INCR {key}")), ":1\r\n");
    trio.strike(Fault::Hold(0, 1));
    let answer = trio.ask(0, &format!("INCR {key}"));
    assert!(answer.starts_with("-TIMEOUT"), "{answer}");
    trio.strike(Fault::Release(0, 1));
    trio.world.pass(SECOND);
    assert_eq!(trio.get(1, &key).as_deref(), Some("1"));
    assert_eq!(trio.ask(0, &format!("INCR {key}")), ":2\r\n");
}

#[test]
fn a_change_by_way_of_a_node_that_missed_the_write_keeps_what_was_written() {
    let mut trio = Trio::found(6);
    let key = (0..).map(|number| format!("k{number}")).find(|key| list_of(&mut trio, key)[0] == 1).unwrap();
    trio.tell(0, &format!("SET {key} old"));
    trio.world.pass(SECOND);
    missed_by(&mut trio, 1, &format!("SET {key} new"));
    assert_eq!(trio.held(1, &key).as_deref(), Some("old"));
    assert_eq!(trio.ask(1, &format!("EXPIRE {key} 1000")), ":1\r\n");
    trio.strike(Fault::Start(others(1)[0]));
    trio.wait_for_all();
    for (node, name) in (0..).zip(NAMES) {
        assert_eq!(trio.get(node, &key).as_deref(), Some("new"), "{}", name);
        assert_eq!(versions(&mut trio, node, &key).1, ["new"], "nothing is left beside it");
        let left: i64 = trio.ask(node, &format!("PTTL {key}")).trim()[1..].parse().unwrap();
        assert!((980_000..1_000_000).contains(&left), "{left}:\n{}", trio.world.events.text());
    }
}

#[test]
fn changes_by_way_of_all_nodes_at_once_lose_none() {
    let mut trio = Trio::found(7);
    let asked: Vec<_> = (0..60).map(|index| trio.begin(index % 3, "INCR n\nAPPEND text x")).collect();
    let answers: Vec<_> = asked.iter().map(|asked| trio.end(asked).unwrap()).collect();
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
fn what_was_flushed_does_not_come_back_with_a_node_that_was_down() {
    for (seed, is_dead) in [(8, true), (9, false)] {
        let mut trio = Trio::found(seed);
        for key in 0..20 {
            trio.tell(key % 3, &format!("SET k{key} old"));
        }
        trio.world.pass(SECOND);
        if is_dead {
            trio.strike(Fault::Die(2, Death::Power));
        } else {
            trio.isolate(2);
            trio.world.pass(NOTICED);
        }
        // What two hold as a hint for the third is flushed too.
        trio.ask_at(0, "ONE", "SET late old");
        assert_eq!(trio.ask(1, "FLUSHALL"), "+OK\r\n");
        trio.tell(1, "SET k0 new");
        trio.strike(if is_dead { Fault::Start(2) } else { Fault::Heal });
        trio.wait_for_all();
        trio.world.pass(3 * SECOND);
        for (node, name) in (0..).zip(NAMES) {
            for key in 1..20 {
                assert_eq!(trio.held(node, &format!("k{key}")), None, "k{key} at {}", name);
            }
            assert_eq!((trio.get(node, "late"), trio.get(node, "k0").as_deref()), (None, Some("new")));
            assert_eq!(trio.ask(node, "DBSIZE"), ":1\r\n");
        }
    }
}

#[test]
fn a_flush_that_too_few_keepers_agree_to_is_not_called_refused() {
    let mut trio = Trio::found(9);
    trio.isolate(0);
    let told = trio.ask(0, "FLUSHALL");
    assert!(told.starts_with("-TIMEOUT") && told.contains("it may still be made"), "{told}");
    // Once it is known that too few can be reached nobody is asked any more.
    trio.world.pass(NOTICED);
    let told = trio.ask(0, "FLUSHALL");
    assert!(told.starts_with("-UNAVAILABLE") && told.contains("1 can be reached; start the nodes"), "{told}");
}

#[test]
fn a_flush_takes_what_a_node_with_a_fast_clock_wrote_before_it_died() {
    let mut trio = Trio::found(15);
    trio.strike(Fault::Skew(2, 400));
    // The last of several writes at once is a little later than the clock that their messages tell.
    trio.ask(2, "SET a v\nSET b v\nSET c v\nSET d v\nSET k v");
    trio.strike(Fault::Die(2, Death::Kill));
    assert_eq!(trio.ask(0, "FLUSHALL"), "+OK\r\n");
    assert_eq!((trio.get(0, "k"), trio.get(1, "k")), (None, None));
    trio.strike(Fault::Start(2));
    trio.wait_for_all();
    assert_eq!((trio.held(2, "k"), trio.get(2, "k")), (None, None));
}

/// A flush of another database is decided so long before the query or the record of a write is on its way.
#[test]
fn a_write_that_meets_a_newer_topology_is_sent_again_and_stays_one_write() {
    for (seed, earlier_ms, least_ms) in [(10, 20, 550), (16, 180, 550)] {
        let mut trio = Trio::found(seed);
        trio.tell(0, "SET k before");
        for other in [1, 2] {
            trio.strike(Fault::Delay(0, other, 100));
        }
        // Decided after it has heard of all clocks, which takes 200 ms.
        let flush = trio.begin(1, "SELECT 5\nFLUSHDB");
        trio.world.pass(Duration::from_millis(earlier_ms));
        let begun = trio.world.elapsed();
        let asked = trio.begin(0, "SET k v");
        assert_eq!(trio.end(&asked).as_deref(), Some("+OK\r\n"));
        let took = trio.world.elapsed() - begun;
        // Without meeting anything it takes two round trips.
        assert!(took > Duration::from_millis(least_ms) && took < SECOND, "{took:?}");
        assert!(flush.is_answered());
        trio.strike(Fault::Heal);
        for (node, name) in (0..).zip(NAMES) {
            assert_eq!(versions(&mut trio, node, "k").1, ["v"], "{}", name);
        }
    }
}

/// Node 2 has not heard of the flush, and its clock lies behind the flush's time.
#[test]
fn a_write_that_begins_after_a_flush_outlives_it_wherever_it_is_asked_for() {
    for (seed, level, command) in [(18, "QUORUM", "VSET k '' new"), (19, "TWO", "SET k new")] {
        let mut trio = Trio::found(seed);
        trio.tell(0, "SET k old");
        trio.strike(Fault::Skew(2, -400));
        trio.world.pass(SECOND);
        trio.strike(Fault::Delay(0, 2, 300));
        trio.strike(Fault::Delay(1, 2, 300));
        assert_eq!(trio.ask(0, "FLUSHALL"), "+OK\r\n");
        let answer = trio.ask_at(2, level, command);
        assert!(!answer.starts_with('-'), "{command}: {answer}");
        trio.strike(Fault::Heal);
        trio.world.pass(SECOND);
        for (node, name) in (0..).zip(NAMES) {
            assert_eq!(trio.get(node, "k").as_deref(), Some("new"), "{command}, asked by way of {name}");
        }
    }
}

// Section 4: reads.

#[test]
fn a_value_that_was_read_is_read_again_though_its_writer_is_gone() {
    // Else its copies are compared, as after each life that was cut short, before anybody has read the key.
    let mut trio = Trio::found_with(11, &[("repair-bandwidth", "10KB")]);
    trio.tell(0, "SET k before");
    trio.world.pass(SECOND);
    // One alone holds what it writes: it dies before it keeps hints.
    trio.strike(Fault::CutOneWay(0, 1));
    trio.strike(Fault::CutOneWay(0, 2));
    assert_eq!(trio.ask_at(0, "ONE", "SET k new"), "+OK\r\n");
    trio.strike(Fault::Die(0, Death::Kill));
    trio.strike(Fault::Heal);
    trio.strike(Fault::Start(0));
    trio.wait_for_all();
    assert_eq!((trio.held(1, "k").as_deref(), trio.held(2, "k").as_deref()), (Some("before"), Some("before")));
    for other in [1, 2] {
        trio.strike(Fault::Delay(0, other, 100));
    }
    assert_eq!(trio.get(0, "k").as_deref(), Some("new"));
    let held = [1, 2].map(|node| trio.held(node, "k"));
    assert!(held.contains(&Some("new".into())), "one of them holds what is shown: {held:?}");
    trio.strike(Fault::Die(0, Death::Power));
    assert_eq!(trio.get(1, "k").as_deref(), Some("new"));
    assert_eq!(trio.get(2, "k").as_deref(), Some("new"));
}

// Section 5: durable means.

/// All three lose power the moment that a write is acknowledged, which one and two have. One of the two has a slow disk; that
/// one is started again with three, which has not got the write.
#[test]
fn what_two_nodes_acknowledged_outlives_the_power_of_all_three() {
    for (seed, slow) in [(12, 0), (17, 1)] {
        let mut trio = Trio::found(seed);
        trio.world.slow_down(NAMES[slow], Duration::from_millis(25));
        for round in 0..5 {
            trio.isolate(2);
            trio.world.pass(NOTICED);
            let key = format!("k{round}");
            trio.tell(0, &format!("SET {key} v"));
            (0..3).for_each(|node| trio.strike(Fault::Die(node, Death::Power)));
            trio.strike(Fault::Heal);
            trio.strike(Fault::Start(2));
            trio.strike(Fault::Start(slow));
            trio.world.pass(HEALED);
            assert_eq!(trio.get(2, &key).as_deref(), Some("v"), "round {round}, {} is slow", NAMES[slow]);
            trio.strike(Fault::Start(1 - slow));
            trio.wait_for_all();
        }
    }
}

// Section 6: hints.

#[test]
fn a_node_that_was_down_for_a_minute_is_whole_again_without_any_read() {
    let mut trio = Trio::found(13);
    for key in 0..30 {
        trio.tell(key % 3, &format!("SET k{key} before"));
    }
    trio.world.pass(SECOND);
    trio.strike(Fault::Die(2, Death::Power));
    for key in 0..30 {
        trio.tell(key % 2, &format!("SET k{key} after"));
    }
    trio.ask(0, "DEL k0");
    trio.world.pass(30 * SECOND);
    // Who keeps the hints is started again meanwhile.
    trio.strike(Fault::Die(1, Death::Kill));
    trio.strike(Fault::Start(1));
    trio.world.pass(30 * SECOND);
    trio.strike(Fault::Start(2));
    trio.wait_for_all();
    trio.world.pass(10 * SECOND);
    for key in 0..30 {
        let expected = (key > 0).then_some("after");
        assert_eq!(trio.held(2, &format!("k{key}")).as_deref(), expected, "k{key}");
    }
}

// Section 8: topology.

#[test]
fn a_founder_with_an_empty_disk_is_no_cluster_of_its_own() {
    let mut trio = Trio::found(14);
    trio.tell(0, "SET k v");
    trio.strike(Fault::Die(0, Death::Power));
    trio.world.machine(NAMES[0]).replace_disk();
    trio.strike(Fault::Start(0));
    trio.world.pass(5 * SECOND);
    let told = trio.world.events.text();
    assert_eq!(trio.world.events.count(NAMES[0], "serves"), 1, "{told}");
    assert!(trio.world.events.count(NAMES[0], "does not start") == 1 && told.contains("--join"), "{told}");
    assert_eq!(trio.try_ask(0, "GET k"), None);
    assert_eq!((trio.get(1, "k").as_deref(), trio.get(2, "k").as_deref()), (Some("v"), Some("v")));
}
