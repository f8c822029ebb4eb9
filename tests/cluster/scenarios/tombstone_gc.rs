//! Tests that tombstones are purged once all replicas have them, and never before.

use std::time::Duration;

use crate::sim::faults::{Fault, NAMES};
use crate::sim::machine::CrashKind;
use crate::sim::trio::Trio;

const SECOND: Duration = Duration::from_secs(1);

/// The time up to which `node` has purged tombstones in a key's partition.
fn purge_floor(trio: &mut Trio, node: usize, key: &str) -> u64 {
    let reply = trio.ask(node, &format!("RING KEY {key}"));
    parse_purge_floor(&reply).unwrap_or_else(|| panic!("{reply}"))
}

/// Extracts that time from a reply to `RING KEY`.
pub(crate) fn parse_purge_floor(reply: &str) -> Option<u64> {
    let mut lines = reply.lines().skip_while(|line| *line != "purged-until");
    lines.nth(1)?.strip_prefix(':')?.parse().ok()
}

pub(crate) fn now_ms(trio: &mut Trio) -> u64 {
    let reply = trio.ask(0, "TIME");
    reply.lines().nth(2).and_then(|line| line.parse::<u64>().ok()).unwrap_or_else(|| panic!("{reply}")) * 1000
}

/// Waits until all three nodes have purged the partition of `key` up to `time`.
#[track_caller]
fn wait_until_purged(trio: &mut Trio, key: &str, time: u64) {
    let end = trio.world.elapsed() + 60 * SECOND;
    while (0..3).any(|node| purge_floor(trio, node, key) < time) {
        assert!(trio.world.elapsed() < end, "it is never forgotten:\n{}", trio.world.events.text());
        trio.world.advance(SECOND);
    }
}

#[test]
fn tombstones_are_purged_once_all_replicas_have_them() {
    let mut trio = Trio::found_with(960, &[("purge-interval", "1s")]);
    (0..20).for_each(|key| trio.expect_ok(key % 3, &format!("SET k{key} v")));
    trio.world.advance(SECOND);
    // A floor need not rise beyond the last write of its partition.
    let deleted = now_ms(&mut trio);
    (0..20).for_each(|key| assert_eq!(trio.ask((key + 1) % 3, &format!("DEL k{key}")), ":1\r\n"));
    (0..20).for_each(|key| wait_until_purged(&mut trio, &format!("k{key}"), deleted));
    for key in 0..20 {
        assert_eq!(trio.get(key % 3, &format!("k{key}")), None);
        trio.expect_ok(key % 3, &format!("SET k{key} again"));
    }
    assert_eq!(trio.get(0, "k7").as_deref(), Some("again"));
}

#[test]
fn absent_replica_delays_purge_and_resurrects_nothing() {
    let mut trio = Trio::found_with(961, &[("purge-interval", "1s")]);
    trio.expect_ok(0, "SET k v");
    trio.world.advance(SECOND);
    trio.isolate(2);
    trio.world.advance(2 * SECOND);
    assert_eq!(trio.ask(0, "DEL k"), ":1\r\n");
    let deleted = now_ms(&mut trio);
    trio.world.advance(40 * SECOND);
    assert!((0..2).all(|node| purge_floor(&mut trio, node, "k") < deleted), "the third still has the value");
    assert_eq!(trio.local_get(2, "k").as_deref(), Some("v"));
    trio.inject(Fault::Heal);
    trio.wait_for_all();
    wait_until_purged(&mut trio, "k", deleted);
    assert!((0..3).all(|node| trio.local_get(node, "k").is_none()));
}

#[test]
fn restored_node_resurrects_no_deleted_keys() {
    let mut trio = Trio::found_with(962, &[("purge-interval", "1s")]);
    (0..10).for_each(|key| trio.expect_ok(0, &format!("SET k{key} v")));
    trio.world.advance(2 * SECOND);
    trio.inject(Fault::Die(0, CrashKind::Kill));
    let copy = trio.world.machine(NAMES[0]).copy_disk();
    trio.inject(Fault::Start(0));
    trio.wait_for_all();
    (0..10).for_each(|key| assert_eq!(trio.ask(1, &format!("DEL k{key}")), ":1\r\n"));
    let deleted = now_ms(&mut trio);
    (0..10).for_each(|key| wait_until_purged(&mut trio, &format!("k{key}"), deleted));
    trio.inject(Fault::Die(0, CrashKind::Kill));
    trio.world.machine(NAMES[0]).set_disk(copy);
    trio.inject(Fault::Start(0));
    trio.wait_for_all();
    let end = trio.world.elapsed() + 60 * SECOND;
    while (0..10).any(|key| trio.local_get(0, &format!("k{key}")).is_some()) {
        assert!(trio.world.elapsed() < end, "it keeps them:\n{}", trio.world.events.text());
        for node in 0..3 {
            assert_eq!(trio.get(node, "k3"), None, "{}", trio.world.events.text());
        }
        trio.world.advance(SECOND);
    }
    assert!((0..3).all(|node| (0..10).all(|key| trio.local_get(node, &format!("k{key}")).is_none())));
}
