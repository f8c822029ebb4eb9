//! Hand-written schedules that test that deleted values stay deleted, whatever arrives late.

use std::time::Duration;

use crate::scenarios::ordering::BY_SLOT;
use crate::sim::faults::{Fault, NAMES};
use crate::sim::trio::Trio;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// `SET k s` through node one is slow. `SET k w` through two has not seen it and is later. `DEL k` through three
/// queries two, which knows only w; that answer is slow. Meanwhile s reaches two and is acknowledged, and a read
/// returns w. Then the delete covers w.
#[test]
fn replaced_value_stays_hidden_after_concurrent_delete() {
    let mut trio = Trio::found_with(81, BY_SLOT);
    trio.inject(Fault::Delay(0, 1, 100));
    trio.inject(Fault::Delay(0, 2, 1500));
    // Waits until all nodes have measured their latencies.
    trio.world.advance(10 * SECOND);
    let s = trio.send(0, "SET k s");
    trio.world.advance(220 * MS);
    trio.expect_ok(1, "SET k w");
    assert!(!s.is_answered());
    trio.inject(Fault::Delay(1, 2, 20));
    let delete = trio.send(2, "DEL k absent");
    trio.world.advance(10 * MS);
    trio.inject(Fault::Delay(1, 2, 700));
    assert_eq!(trio.await_reply(&s).as_deref(), Some("+OK\r\n"));
    assert_eq!(trio.get(0, "k").as_deref(), Some("w"));
    assert!(!delete.is_answered(), "it would have covered both:\n{}", trio.world.events.text());
    trio.inject(Fault::Heal);
    assert_eq!(trio.await_reply(&delete).as_deref(), Some(":1\r\n"));
    // A DEL of a key that is not deleted everywhere would cover the late value too.
    trio.world.advance(10 * SECOND);
    for (node, name) in (0..).zip(NAMES) {
        assert_eq!((trio.get(node, "k"), trio.local_get(node, "k")), (None, None), "{name}");
        let reply = trio.ask(node, "EXISTS k\nDBSIZE\nTTL k\nRANDOMKEY\nDUMP k\nDEL k");
        assert_eq!(reply, ":0\r\n:0\r\n:-2\r\n$-1\r\n$-1\r\n:0\r\n", "{name}");
        assert!(trio.ask(node, "SCAN 0").ends_with("*0\r\n"), "{name}");
    }
    // A value that the delete had not seen is not lost.
    let left = trio.ask(1, "VGET k");
    assert!(left.ends_with("$1\r\ns\r\n") || left.starts_with("*1\r\n"), "{left}");
    trio.expect_ok(2, "SET k new");
    for (node, name) in (0..).zip(NAMES) {
        assert_eq!(trio.get(node, "k").as_deref(), Some("new"), "{name}");
        assert!(trio.ask(node, "VGET k").starts_with("*2\r\n"), "nothing is left beside it");
    }
}

/// Like the previous test, but the key is renamed before s arrives.
#[test]
fn replaced_value_stays_hidden_after_rename() {
    let mut trio = Trio::found(87);
    trio.suppress_health_reports();
    trio.inject(Fault::Delay(0, 1, 450));
    trio.inject(Fault::Delay(0, 2, 1500));
    trio.world.advance(10 * SECOND);
    // The keys' leaders take over now, because they wait for the slow node to step down.
    assert_eq!(trio.ask(2, "RENAME old new"), "-ERR no such key\r\n");
    trio.world.advance(5 * SECOND);
    let s = trio.send(0, "SET old s");
    trio.world.advance(910 * MS);
    trio.expect_ok(1, "SET old w");
    trio.expect_ok(2, "RENAME old new");
    assert!(!s.is_answered() && trio.local_get(1, "old").is_none(), "{}", trio.world.events.text());
    assert_eq!(trio.await_reply(&s).as_deref(), Some("+OK\r\n"));
    trio.inject(Fault::Heal);
    trio.world.advance(3 * SECOND);
    for (node, name) in (0..).zip(NAMES) {
        assert_eq!((trio.get(node, "old"), trio.get(node, "new").as_deref()), (None, Some("w")), "{name}");
        assert_eq!(trio.ask(node, "DBSIZE"), ":1\r\n", "{name}");
    }
    trio.expect_ok(2, "SET old new");
    assert_eq!(trio.get(0, "old").as_deref(), Some("new"));
}

/// Only node one has acknowledged s. The others' later write has expired and been reaped by the time they learn of s.
#[test]
fn replaced_value_stays_hidden_after_expiry() {
    let mut trio = Trio::found(82);
    trio.isolate(0);
    assert_eq!(trio.ask_at(0, "ONE", "SET k s"), "+OK\r\n");
    trio.world.advance(5 * SECOND);
    trio.expect_ok(1, "SET k w PX 1000");
    trio.world.advance(20 * SECOND);
    assert_eq!(trio.ask(1, "DBSIZE"), ":0\r\n");
    trio.inject(Fault::Heal);
    trio.wait_for_all();
    trio.world.advance(10 * SECOND);
    for (node, name) in (0..).zip(NAMES) {
        assert_eq!((trio.get(node, "k"), trio.local_get(node, "k")), (None, None), "{name}");
        assert_eq!(trio.ask(node, "DBSIZE"), ":0\r\n", "{name}");
    }
}
