//! Deletes are forgotten once all copies have them, and never before.

use std::time::Duration;

use crate::faults::{Fault, NAMES};
use crate::machine::Death;
use crate::trio::Trio;

const SECOND: Duration = Duration::from_secs(1);

/// Up to when `node` has forgotten deletes around a key.
fn purged(trio: &mut Trio, node: usize, key: &str) -> u64 {
    let told = trio.ask(node, &format!("RING KEY {key}"));
    purged_until(&told).unwrap_or_else(|| panic!("{told}"))
}

/// The same in an answer to `RING KEY`.
pub(crate) fn purged_until(told: &str) -> Option<u64> {
    let mut lines = told.lines().skip_while(|line| *line != "purged-until");
    lines.nth(1)?.strip_prefix(':')?.parse().ok()
}

pub(crate) fn now_ms(trio: &mut Trio) -> u64 {
    let told = trio.ask(0, "TIME");
    told.lines().nth(2).and_then(|line| line.parse::<u64>().ok()).unwrap_or_else(|| panic!("{told}")) * 1000
}

/// Waits until all three have forgotten what was deleted around `key` before `time`.
#[track_caller]
fn wait_until_purged(trio: &mut Trio, key: &str, time: u64) {
    let end = trio.world.elapsed() + 60 * SECOND;
    while (0..3).any(|node| purged(trio, node, key) < time) {
        assert!(trio.world.elapsed() < end, "it is never forgotten:\n{}", trio.world.events.text());
        trio.world.pass(SECOND);
    }
}

#[test]
fn deletes_are_forgotten_once_all_copies_have_them() {
    let mut trio = Trio::found_with(960, &[("purge-interval", "1s")]);
    for key in 0..20 {
        trio.tell(key % 3, &format!("SET k{key} v"));
        assert_eq!(trio.ask((key + 1) % 3, &format!("DEL k{key}")), ":1\r\n");
    }
    let deleted = now_ms(&mut trio);
    (0..20).for_each(|key| wait_until_purged(&mut trio, &format!("k{key}"), deleted));
    for key in 0..20 {
        assert_eq!(trio.get(key % 3, &format!("k{key}")), None);
        trio.tell(key % 3, &format!("SET k{key} again"));
    }
    assert_eq!(trio.get(0, "k7").as_deref(), Some("again"));
}

#[test]
fn who_is_away_holds_it_up_and_brings_nothing_back() {
    let mut trio = Trio::found_with(961, &[("purge-interval", "1s")]);
    trio.tell(0, "SET k v");
    trio.world.pass(SECOND);
    trio.isolate(2);
    trio.world.pass(2 * SECOND);
    assert_eq!(trio.ask(0, "DEL k"), ":1\r\n");
    let deleted = now_ms(&mut trio);
    trio.world.pass(40 * SECOND);
    assert!((0..2).all(|node| purged(&mut trio, node, "k") < deleted), "the third still has the value");
    assert_eq!(trio.held(2, "k").as_deref(), Some("v"));
    trio.strike(Fault::Heal);
    trio.wait_for_all();
    wait_until_purged(&mut trio, "k", deleted);
    assert!((0..3).all(|node| trio.held(node, "k").is_none()));
}

#[test]
fn a_node_that_is_put_back_on_an_old_copy_brings_no_deletes_back() {
    let mut trio = Trio::found_with(962, &[("purge-interval", "1s")]);
    (0..10).for_each(|key| trio.tell(0, &format!("SET k{key} v")));
    trio.world.pass(2 * SECOND);
    trio.strike(Fault::Die(0, Death::Kill));
    let copy = trio.world.machine(NAMES[0]).copy_disk();
    trio.strike(Fault::Start(0));
    trio.wait_for_all();
    (0..10).for_each(|key| assert_eq!(trio.ask(1, &format!("DEL k{key}")), ":1\r\n"));
    let deleted = now_ms(&mut trio);
    (0..10).for_each(|key| wait_until_purged(&mut trio, &format!("k{key}"), deleted));
    trio.strike(Fault::Die(0, Death::Kill));
    trio.world.machine(NAMES[0]).set_disk(copy);
    trio.strike(Fault::Start(0));
    trio.wait_for_all();
    let end = trio.world.elapsed() + 60 * SECOND;
    while (0..10).any(|key| trio.held(0, &format!("k{key}")).is_some()) {
        assert!(trio.world.elapsed() < end, "it keeps them:\n{}", trio.world.events.text());
        for node in 0..3 {
            assert_eq!(trio.get(node, "k3"), None, "{}", trio.world.events.text());
        }
        trio.world.pass(SECOND);
    }
    assert!((0..3).all(|node| (0..10).all(|key| trio.held(node, &format!("k{key}")).is_none())));
}
