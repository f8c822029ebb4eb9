//! Tests that diverged replicas converge by anti-entropy, without any reads.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use annulus_env::{Disk as _, OpenMode};
use annulus_kv::ledger::Ledger;

use crate::sim::faults::{Fault, NAMES};
use crate::sim::machine::CrashKind;
use crate::sim::trio::{Trio, preference_list};

const SECOND: Duration = Duration::from_secs(1);

/// The value of a field of `INFO cluster`.
#[track_caller]
fn cluster_field(trio: &mut Trio, node: usize, name: &str) -> String {
    info_field(trio, node, "cluster", name)
}

/// One of a node's coordinator counters.
#[track_caller]
pub(crate) fn coordinator_counter(trio: &mut Trio, node: usize, name: &str) -> u64 {
    cluster_field(trio, node, &format!("coordinated_{name}")).parse().unwrap()
}

/// The value of a field in a section of INFO.
#[track_caller]
fn info_field(trio: &mut Trio, node: usize, section: &str, name: &str) -> String {
    let reply = trio.ask(node, &format!("INFO {section}"));
    let line = reply.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    line.unwrap_or_else(|| panic!("no {name} in {reply}")).to_owned()
}

/// Hints are limited in size; anti-entropy finds the writes that did not fit.
#[test]
fn writes_dropped_from_hints_still_arrive() {
    let mut trio = Trio::found_with(801, &[("hints-max-bytes", "1MB")]);
    trio.expect_ok(0, "SET gone v");
    trio.world.advance(SECOND);
    trio.isolate(2);
    trio.world.advance(5 * SECOND);
    assert_eq!(trio.ask(0, "DEL gone"), ":1\r\n");
    let value = "x".repeat(30_000);
    let keys: Vec<String> = (0..60).map(|key| format!("k{key}")).collect();
    for key in &keys {
        trio.expect_ok(0, &format!("SET {key} {value}"));
    }
    trio.world.advance(5 * SECOND);
    assert_ne!(cluster_field(&mut trio, 0, "hints_arcs_to_compare"), "0");
    // The node with the hints restarts: the list of partitions to compare is on disk.
    trio.inject(Fault::Die(0, CrashKind::Power));
    trio.inject(Fault::Start(0));
    trio.world.advance(2 * SECOND);
    trio.inject(Fault::Heal);
    trio.wait_for_all();
    trio.world.advance(20 * SECOND);
    let missing: Vec<&String> = keys.iter().filter(|key| trio.local_get(2, key).as_ref() != Some(&value)).collect();
    assert!(missing.is_empty(), "{missing:?}");
    assert_eq!(trio.local_get(2, "gone"), None);
    assert_eq!(cluster_field(&mut trio, 0, "hints_arcs_to_compare"), "0");
}

/// The keys whose value on a node's own replica differs from `expected`.
fn differing_keys(trio: &mut Trio, node: usize, keys: &[String], expected: Option<&str>) -> Vec<String> {
    keys.iter().filter(|key| trio.local_get(node, key).as_deref() != expected).cloned().collect()
}

/// Waits until no node is quarantined and no partition is left to compare.
#[track_caller]
fn wait_until_in_sync(trio: &mut Trio) {
    let end = trio.world.elapsed() + 90 * SECOND;
    loop {
        trio.world.advance(SECOND);
        let is_done = |trio: &mut Trio, node| {
            cluster_field(trio, node, "exchange_arcs_left") == "0"
                && trio.ask(node, "INFO persistence").contains("data_setback:none")
        };
        if (0..3).all(|node| is_done(trio, node)) {
            return;
        }
        if trio.world.elapsed() >= end {
            let reply = (0..3).map(|node| trio.ask(node, "INFO persistence") + &trio.ask(node, "INFO cluster"));
            panic!("they do not become alike:\n{}", reply.collect::<String>());
        }
    }
}

/// The node with the hint is killed right after its reply, so no other node knows which replica lacks the write.
#[test]
fn hints_lost_in_a_crash_still_arrive() {
    let mut trio = Trio::found(811);
    trio.world.advance(10 * SECOND);
    let keys: Vec<String> = (0..8).map(|key| format!("k{key}")).collect();
    for (index, key) in keys.iter().enumerate() {
        let (killed, away) = (index % 3, (index + 1) % 3);
        trio.isolate(away);
        trio.expect_ok(killed, &format!("SET {key} v"));
        trio.inject(Fault::Die(killed, CrashKind::Kill));
        trio.inject(Fault::Heal);
        trio.inject(Fault::Start(killed));
        trio.wait_for_all();
    }
    wait_until_in_sync(&mut trio);
    for node in 0..3 {
        assert_eq!(differing_keys(&mut trio, node, &keys, Some("v")), [""; 0], "{}", trio.world.events.text());
    }
}

/// Two replicas acknowledged a write and one of them lost it. No majority without the write may answer.
#[test]
fn restored_replica_is_quarantined_until_repaired() {
    let mut trio = Trio::found(821);
    let keys: Vec<String> = (0..10).map(|key| format!("k{key}")).collect();
    let gone: Vec<String> = (0..10).map(|key| format!("gone{key}")).collect();
    keys.iter().chain(&gone).for_each(|key| trio.expect_ok(0, &format!("SET {key} old")));
    trio.world.advance(2 * SECOND);
    trio.inject(Fault::Die(0, CrashKind::Kill));
    let copy = trio.world.machine(NAMES[0]).copy_disk();
    trio.inject(Fault::Start(0));
    trio.wait_for_all();
    trio.world.advance(2 * SECOND);
    // The third node misses these writes, and no hint will deliver them.
    trio.inject(Fault::Die(2, CrashKind::Kill));
    keys.iter().for_each(|key| trio.expect_ok(0, &format!("SET {key} new")));
    gone.iter().for_each(|key| assert_eq!(trio.ask(0, &format!("DEL {key}")), ":1\r\n"));
    trio.inject(Fault::Die(0, CrashKind::Kill));
    trio.world.machine(NAMES[0]).set_disk(copy);
    trio.inject(Fault::Hold(1, 0));
    trio.inject(Fault::Hold(1, 2));
    [0, 2].into_iter().for_each(|node| trio.inject(Fault::Start(node)));
    trio.world.advance(3 * SECOND);
    for node in [0, 2] {
        for key in keys[..2].iter().chain(&gone[..2]) {
            let reply = trio.try_ask(node, &format!("GET {key}"));
            assert!(
                !reply.as_deref().is_some_and(|reply| reply.contains("old")),
                "{key}: {reply:?}\n{}",
                trio.world.events.text()
            );
        }
    }
    trio.inject(Fault::Heal);
    trio.wait_for_all();
    for round in 0..20 {
        for (node, name) in (0..).zip(NAMES) {
            let (key, deleted) = (&keys[round % 10], &gone[round % 10]);
            let reply = trio.ask(node, &format!("GET {key}\nGET {deleted}"));
            assert_eq!(reply, "$3\r\nnew\r\n$-1\r\n", "round {round}, {name}\n{}", trio.world.events.text());
        }
    }
    wait_until_in_sync(&mut trio);
    for node in 0..3 {
        assert_eq!(differing_keys(&mut trio, node, &keys, Some("new")), [""; 0]);
        assert_eq!(differing_keys(&mut trio, node, &gone, None), [""; 0]);
    }
}

/// Two nodes cannot form a majority while one is quarantined, and the third, which never returns, cannot end the
/// quarantine.
#[test]
fn only_an_operator_ends_a_quarantine_while_a_replica_is_gone() {
    let mut trio = Trio::found(841);
    trio.expect_ok(0, "SET k v");
    trio.world.advance(2 * SECOND);
    trio.inject(Fault::Die(2, CrashKind::Kill));
    trio.inject(Fault::Die(1, CrashKind::Kill));
    lose_store(&mut trio, 1);
    trio.inject(Fault::Start(1));
    trio.world.advance(60 * SECOND);
    let reply = trio.try_ask(0, "GET k");
    assert!(reply.as_deref().is_none_or(|reply| reply.starts_with('-')), "{reply:?}");
    trio.world.advance(600 * SECOND);
    assert!(trio.ask(0, "GET k").starts_with("-UNAVAILABLE"));
    trio.expect_ok(1, "RING UNQUARANTINE");
    trio.world.advance(SECOND);
    assert_eq!(trio.get(0, "k").as_deref(), Some("v"), "{}", trio.world.events.text());
    assert_eq!(trio.get(1, "k").as_deref(), Some("v"));
}

/// The third node promises the second to refuse the first, and then forgets that promise; the first never learns of it.
#[test]
fn increment_survives_a_restore_that_forgot_a_promise() {
    let mut trio = Trio::found(842);
    trio.world.advance(5 * SECOND);
    let key = (0..200).map(|key| format!("n{key}")).find(|key| preference_list(&mut trio, key) == [0, 1, 2]).unwrap();
    assert_eq!(trio.ask(0, &format!("INCR {key}")), ":1\r\n");
    trio.world.advance(SECOND);
    trio.inject(Fault::Die(2, CrashKind::Kill));
    let copy = trio.world.machine(NAMES[2]).copy_disk();
    trio.inject(Fault::Start(2));
    trio.wait_for_all();
    trio.world.advance(2 * SECOND);
    trio.isolate(0);
    trio.world.advance(5 * SECOND);
    assert_eq!(trio.ask(1, &format!("INCR {{{key}}}other")), ":1\r\n");
    // The third node answers the read round, but the result does not reach it.
    trio.inject(Fault::Delay(1, 2, 20));
    drop(trio.send(1, &format!("DECRBY {key} 1000")));
    trio.world.advance(Duration::from_millis(55));
    [1, 2].into_iter().for_each(|node| trio.inject(Fault::Die(node, CrashKind::Kill)));
    trio.world.machine(NAMES[2]).set_disk(copy);
    trio.inject(Fault::Heal);
    trio.inject(Fault::Start(2));
    trio.world.advance(30 * SECOND);
    trio.expect_ok(2, "RING UNQUARANTINE");
    trio.world.advance(SECOND);
    assert_eq!(trio.ask(0, &format!("INCR {key}")), ":2\r\n");
    trio.inject(Fault::Start(1));
    trio.wait_for_all();
    wait_until_in_sync(&mut trio);
    assert_eq!(trio.ask_at(1, "ALL", &format!("GET {key}")), "$1\r\n2\r\n");
}

/// A replica that was not asked for the old value refuses the new one without naming its ballot.
#[test]
fn increment_at_all_works_with_restored_replica() {
    let mut trio = Trio::found(843);
    trio.world.advance(5 * SECOND);
    (0..12).for_each(|key| assert_eq!(trio.ask(0, &format!("INCR n{key}")), ":1\r\n"));
    trio.inject(Fault::Die(2, CrashKind::Kill));
    let copy = trio.world.machine(NAMES[2]).copy_disk();
    trio.inject(Fault::Start(2));
    trio.wait_for_all();
    trio.world.advance(2 * SECOND);
    trio.inject(Fault::Die(2, CrashKind::Kill));
    trio.world.machine(NAMES[2]).set_disk(copy);
    trio.inject(Fault::Start(2));
    trio.wait_for_all();
    [0, 1].into_iter().for_each(|node| trio.inject(Fault::Delay(node, 2, 5)));
    trio.world.advance(20 * SECOND);
    for key in 0..12 {
        let begun = trio.world.elapsed();
        assert_eq!(trio.ask_at(key % 2, "ALL", &format!("INCR n{key}")), ":2\r\n");
        let took = trio.world.elapsed().saturating_sub(begun);
        assert!(took < SECOND / 4, "n{key}: {took:?}");
    }
}

/// Deletes a dead node's store, as a salvage that recovers nothing would.
fn lose_store(trio: &mut Trio, node: usize) {
    let disk = trio.world.machine(NAMES[node]).disk();
    let ledger = Ledger::open(Arc::new(disk.clone()), Path::new("/data")).unwrap();
    disk.lose(Path::new("/data/store"));
    ledger.mark_store_lost(0).unwrap();
}

#[test]
fn salvaged_member_is_refilled() {
    let mut trio = Trio::found(831);
    let keys: Vec<String> = (0..50).map(|key| format!("k{key}")).collect();
    keys.iter().for_each(|key| trio.expect_ok(0, &format!("SET {key} v")));
    trio.world.advance(2 * SECOND);
    trio.inject(Fault::Die(1, CrashKind::Kill));
    lose_store(&mut trio, 1);
    trio.inject(Fault::Start(1));
    trio.wait_for_all();
    assert!(trio.ask(1, "RING").contains("joins no quorum"), "{}", trio.ask(1, "RING"));
    wait_until_in_sync(&mut trio);
    assert_eq!(differing_keys(&mut trio, 1, &keys, Some("v")), [""; 0]);
    assert!(!trio.ask(1, "RING").contains("joins no quorum"));
}

/// `SET` and `DEL` are acknowledged by nodes one and two; two loses its data and finds no value on the others. A late
/// copy of the value reaches three, which had seen neither.
#[test]
fn delete_reaches_member_that_never_saw_the_value() {
    let mut trio = Trio::found(841);
    trio.expect_ok(0, "SET other v");
    trio.world.advance(SECOND);
    trio.isolate(2);
    trio.world.advance(5 * SECOND);
    trio.expect_ok(0, "SET k v");
    let late = trio.ask(0, "VGET k");
    assert_eq!(trio.ask(0, "DEL k"), ":1\r\n");
    assert!(late.contains("$1\r\nv"));
    trio.inject(Fault::Die(1, CrashKind::Kill));
    lose_store(&mut trio, 1);
    trio.inject(Fault::Start(1));
    trio.world.advance(10 * SECOND);
    trio.inject(Fault::Heal);
    trio.wait_for_all();
    wait_until_in_sync(&mut trio);
    for (node, name) in (0..).zip(NAMES) {
        // The value is not merely absent: the replica knows of the delete.
        let reply = trio.ask_at(node, "ONE", "VGET k");
        assert!(reply.starts_with("*1\r\n$") && !reply.starts_with("*1\r\n$0"), "{name}: {reply}");
    }
}

/// With `everysec`, a power loss takes a write from one of the two replicas that acknowledged it.
#[test]
fn unsynced_power_loss_quarantines_until_repaired() {
    let mut trio = Trio::found_with(851, &[("durability", "everysec")]);
    trio.expect_ok(0, "SET k old");
    trio.world.advance(5 * SECOND);
    trio.inject(Fault::Die(2, CrashKind::Kill));
    // At least one of these is lost, whatever the disk retains.
    let values: Vec<String> = (0..8).map(|value| value.to_string()).collect();
    values.iter().for_each(|value| trio.expect_ok(0, &format!("SET k {value}")));
    trio.inject(Fault::Die(0, CrashKind::Power));
    trio.inject(Fault::Hold(1, 0));
    trio.inject(Fault::Hold(1, 2));
    [0, 2].into_iter().for_each(|node| trio.inject(Fault::Start(node)));
    trio.world.advance(3 * SECOND);
    let reply = trio.ask(0, "GET k");
    assert!(reply.starts_with('-'), "{reply}\n{}", trio.world.events.text());
    trio.inject(Fault::Heal);
    trio.wait_for_all();
    assert_eq!(trio.get(0, "k").as_deref(), Some("7"));
    wait_until_in_sync(&mut trio);
    assert_eq!(trio.local_get(0, "k").as_deref(), Some("7"));
    // When all lose power at once, their data is the best there is.
    (0..3).for_each(|node| trio.inject(Fault::Die(node, CrashKind::Power)));
    (0..3).for_each(|node| trio.inject(Fault::Start(node)));
    trio.wait_for_all();
    trio.world.advance(2 * SECOND);
    assert_eq!(trio.get(1, "k").as_deref(), Some("7"));
    wait_until_in_sync(&mut trio);
}

/// A disk returns different bytes than were written.
#[test]
fn corrupt_table_is_repaired_and_refilled() {
    let mut trio = Trio::found_with(861, &[("memtable-bytes", "4MB"), ("ordering", "slot")]);
    let value = "x".repeat(30_000);
    let keys: Vec<String> = (0..400).map(|key| format!("k{key}")).collect();
    for some in keys.chunks(20) {
        let sets: Vec<String> = some.iter().map(|key| format!("SET {key} {value}")).collect();
        assert_eq!(trio.ask(0, &sets.join("\n")), "+OK\r\n".repeat(some.len()));
    }
    trio.world.advance(5 * SECOND);
    let disk = trio.world.machine(NAMES[1]).disk();
    let store = Path::new("/data/store");
    let tables: Vec<_> = disk.list(store).unwrap().into_iter().filter(|name| name.ends_with(".table")).collect();
    assert!(!tables.is_empty());
    for name in tables {
        let file = disk.open(&store.join(name), OpenMode::ReadWrite).unwrap();
        file.write_at(&[0xEE; 100], file.len().unwrap() / 3).unwrap();
    }
    for key in &keys {
        assert_eq!(trio.get(1, key).as_ref(), Some(&value), "{key}");
    }
    trio.world.advance(5 * SECOND);
    wait_until_in_sync(&mut trio);
    assert_eq!(info_field(&mut trio, 1, "persistence", "tables_damaged"), "0", "{}", trio.world.events.text());
    assert_eq!(differing_keys(&mut trio, 1, &keys, Some(&value)), [""; 0], "{}", trio.world.events.text());
    assert!(trio.ask(1, "INFO keyspace").contains("keys=400,"), "{}", trio.ask(1, "INFO keyspace"));
}
